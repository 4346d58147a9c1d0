//! Plans the move of a Compose stack from Docker to the cluster, or back to Docker. It does no I/O.
//!
//! A `Survey` compares the stack's services with Docker's containers. It produces the `record` of
//! what moves where, the `lines` of the plan that the user sees, and the `differences`: ways in
//! which the stack would behave differently afterwards, which the user must allow with `--accept`.

mod data;
mod images;
mod published;
mod settings;

use super::{
    deployed::{Deployed, is_in_file, services_in_file},
    inventory::{Container, Inventory, Origin, is_plain, label, text},
    start_list::StartList,
};
use crate::{
    cluster::taken_over::{TakenOver, TakenService},
    terminal::message::Failure,
};
use disco_compose::{Stack, full_name};
use disco_model::services::container::contains;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};

/// Where a service mounts the empty volume that keeps it on the stack's node.
const PINNING_VOLUME_TARGET: &str = "/.disco-node";

/// The hint for creating containers that match the stack, without starting them.
pub const COMPOSE_CREATE_HINT: &str =
    "run `docker compose create` with the current files on Docker's machine";

type Options = Map<String, Value>;

/// The ways in which the stack would behave differently after a move. Each has a category, like
/// `data`, with which `--accept` allows it, and a description.
#[derive(Debug, Default)]
pub struct Differences(pub BTreeSet<(&'static str, String)>);

impl Differences {
    pub fn add(&mut self, word: &'static str, what: String) {
        self.0.insert((word, what));
    }

    /// Checks that the user has allowed each difference. A difference has a category, like `data`,
    /// and `accepted` lists the categories that the user has passed with `--accept`.
    ///
    /// # Errors
    /// One of them is not accepted.
    pub fn check(&self, accepted: &[String]) -> Result<(), Failure> {
        let is_accepted = |category: &str| accepted.iter().any(|name| name == category);
        let unaccepted = || self.0.iter().filter(|(category, _)| !is_accepted(category));
        let flags: BTreeSet<String> =
            unaccepted().map(|(category, _)| format!("--accept {category}")).collect();
        if flags.is_empty() {
            return Ok(());
        }
        let flags = Vec::from_iter(flags).join(" ");
        let mut failure = Failure::negative("nothing was moved: the stack would not run as before")
            .hint(format!("fix these differences, or accept them with {flags}"));
        for (_, description) in unaccepted() {
            failure = failure.because(description);
        }
        Err(failure)
    }
}

#[derive(Clone, Copy)]
pub enum Direction<'a> {
    ToCluster { has_other_nodes: bool },
    ToDocker { deployed: &'a Deployed, list: &'a StartList<'a> },
}

/// The plan for moving one stack, which results from comparing its services with Docker's
/// containers.
pub struct Survey<'a> {
    direction: Direction<'a>,
    stack: &'a Stack,
    docker: &'a Inventory,
    pub record: TakenOver,
    /// The containers that the move concerns, in start order: each group depends only on earlier
    /// groups.
    pub groups: Vec<Vec<&'a Container>>,
    /// The `docker inspect` output of each image to copy, keyed by its new name in the cluster.
    pub images: BTreeMap<String, &'a Value>,
    /// The host paths of the bind mounts that the services may write to.
    pub writable_paths: BTreeSet<&'a str>,
    /// The plan's lines: a subject, and what happens to it. The caller adds those for the volumes
    /// that are copied.
    pub lines: BTreeSet<(String, String)>,
    pub differences: Differences,
}

/// Returns the name of the empty volume that keeps a stack's services on its node.
pub fn anchor(stack: &str) -> String {
    full_name(stack, "-node")
}

/// Groups containers in start order: each group depends only on earlier groups.
pub fn in_start_order<'a>(stack: &Stack, all: Vec<&'a Container>) -> Vec<Vec<&'a Container>> {
    let depths = depths(stack);
    let mut groups = BTreeMap::<usize, Vec<&Container>>::new();
    for container in all {
        let depth = depths.get(&*full_name(&stack.name, container.label("service")));
        groups.entry(depth.copied().unwrap_or(usize::MAX)).or_default().push(container);
    }
    groups.into_values().collect()
}

/// Returns, for each service, the length of the longest chain of services that it waits for.
fn depths(stack: &Stack) -> BTreeMap<&str, usize> {
    let mut depths = BTreeMap::new();

    // No chain is longer than the number of services, so that many passes settle all depths.
    for (name, options) in stack.services.iter().cycle().take(stack.services.len().pow(2)) {
        let after = options.get("after").and_then(Value::as_object).into_iter().flatten();
        let depth =
            after.filter_map(|(dependency, _)| Some(depths.get(dependency.as_str())? + 1)).max();
        depths.insert(name.as_str(), depth.unwrap_or(0));
    }
    depths
}

impl<'a> Survey<'a> {
    /// Compares the stack with Docker's containers, to plan a move in `direction`: which volumes,
    /// folders, images and ports belong together, and what would differ afterwards.
    ///
    /// When moving to the cluster, a service adopts the image, folders and ports of its container.
    /// When moving back, the containers cannot be changed, so any mismatch is a difference.
    ///
    /// `record` is the stored description of the move. It may come from an earlier move of this
    /// stack, so its lists of volumes, folders, services and containers are rebuilt.
    ///
    /// # Errors
    /// Stopping one of the containers would be irreversible, as with `docker run --rm`.
    pub fn new(
        stack: &'a Stack,
        docker: &'a Inventory,
        mut record: TakenOver,
        direction: Direction<'a>,
    ) -> Result<Survey<'a>, Failure> {
        // A move to the cluster concerns all containers of the Compose project. A move back
        // concerns only the `resumed` ones, which are started or at least get their restart policy
        // back.
        let containers = match direction {
            Direction::ToCluster { .. } => docker.of_project(&record.docker_project),
            Direction::ToDocker { list: start_list, .. } => start_list.resumed.clone(),
        };

        // Remember which volumes the earlier move copied. A move back must also handle those that
        // no service mounts any more.
        let copied_before = std::mem::take(&mut record.volumes);
        record.folders.clear();
        record.services.clear();

        containers.iter().try_for_each(|container| check_may_stop(container))?;

        // Sort the containers into groups, in the order in which they must start.
        let groups = in_start_order(stack, containers.clone());
        // Record each container's restart policy, ports and running state, to restore them later.
        record.containers =
            groups.iter().flatten().map(|container| container.saved_state.clone()).collect();
        let mut survey = Survey {
            direction,
            stack,
            docker,
            record,
            groups,
            images: BTreeMap::new(),
            writable_paths: BTreeSet::new(),
            lines: BTreeSet::new(),
            differences: Differences::default(),
        };
        survey.compare_services(&containers);

        // Report what the comparison of single services cannot show.
        match direction {
            Direction::ToCluster { .. } => survey.report_unmoved_services_and_volumes(&containers),
            Direction::ToDocker { deployed, list: start_list } => {
                survey.add_volumes_no_longer_mounted(deployed, copied_before);
                survey.report_services_that_would_not_run(start_list);
                start_list
                    .starting()
                    .for_each(|container| survey.report_missing_host_paths(container));
            }
        }
        survey.report_effects_on_other_containers(&containers);
        Ok(survey)
    }

    /// Compares each of the stack's services with those of the `containers` that belong to it, and
    /// then handles the mounts that none of the containers has.
    fn compare_services(&mut self, containers: &[&'a Container]) {
        // Go through the services in start order, so that one with `volumes_from` comes after the
        // one that declares the volumes.
        let stack = self.stack;
        let dependency_depths = depths(stack);
        let mut services = Vec::from_iter(&stack.services);
        services.sort_by_key(|(name, _)| dependency_depths[name.as_str()]);
        for (name, options) in &services {
            let mut service_containers = containers.to_vec();
            service_containers
                .retain(|container| full_name(&stack.name, container.label("service")) == *name);

            // Put running containers first, because the first one supplies the image and the ports.
            service_containers.sort_by_key(|container| !container.saved_state.runs);
            self.add_service(name, options, &service_containers);
        }
        for (name, options) in services {
            self.add_mounts_without_container(name, options);
        }
    }

    /// Returns the deployed stack when moving back to Docker, and `None` when moving to Disco.
    fn deployed_if_moving_back(&self) -> Option<&'a Deployed> {
        match self.direction {
            Direction::ToCluster { .. } => None,
            Direction::ToDocker { deployed, .. } => Some(deployed),
        }
    }

    /// Compares the service `name` with its Docker `containers`, and adds it to the record. When
    /// moving to the cluster, the service adopts their image and ports. When moving back, the
    /// containers cannot be changed, so mismatches are reported as differences.
    fn add_service(&mut self, name: &str, options: &Options, containers: &[&'a Container]) {
        let mut service = TakenService::default();
        match self.direction {
            Direction::ToCluster { has_other_nodes } => {
                let image = self.add_image(name, containers.first().copied(), &mut service);
                for container in containers {
                    self.compare(name, options, container, image, &mut service);
                }
                self.add_placement(name, options, containers, has_other_nodes, &mut service);
            }
            Direction::ToDocker { deployed, .. } => {
                for container in containers {
                    let image = self.compare_image(name, options, container, deployed);
                    self.compare(name, options, container, image, &mut service);
                    self.compare_ports(name, options, container, deployed);
                }
            }
        }
        self.record.services.insert(name.into(), service);
    }

    /// Compares a service with one of its containers, which was created from `image`: their mounts
    /// and, if the Compose file still declares the service, their variables and command.
    fn compare(
        &mut self,
        name: &str,
        options: &Options,
        container: &'a Container,
        image: &Value,
        service: &mut TakenService,
    ) {
        self.add_mounts(name, options, container, image, service);
        if is_in_file(self.stack, name) {
            self.compare_variables(name, options, container, image);
            self.compare_process(name, options, container, image);
        }
    }

    /// For a move to the cluster, makes the service run on the machine where its Docker
    /// `containers` did, with their ports. Reports if it would have fewer replicas than there are
    /// running containers.
    ///
    /// The results go into `service`, the service's entry in the record of the move.
    fn add_placement(
        &mut self,
        name: &str,
        options: &Options,
        containers: &[&Container],
        has_other_nodes: bool,
        service: &mut TakenService,
    ) {
        if containers.is_empty() {
            let outcome = "has no container in Docker, so its anonymous volumes begin empty";
            self.lines.insert((format!("service {name}"), outcome.into()));
        }
        let replicas = options.get("replicas").and_then(Value::as_u64).unwrap_or(1);
        let running = containers.iter().filter(|container| container.saved_state.runs).count();
        if running as u64 > replicas {
            let difference =
                format!("{name} has {running} containers, but its file asks for {replicas}");
            self.differences.add("services", difference);
        }
        let has_ports = self.add_ports(name, options, containers, has_other_nodes, service);

        // If the service uses this machine's ports, files or network, it must stay here. The
        // cluster always runs a service on the node that has its volume. So if the service has no
        // volume, pin it by mounting an empty one, the `anchor`.
        let needs_machine =
            has_ports || options.contains_key("volumes") || options.contains_key("network");
        let has_volume = self.record.volumes.iter().any(|volume| volume.service == name);
        if has_other_nodes && needs_machine && !has_volume {
            let anchor = anchor(&self.stack.name);
            service.mounts.push(format!("{anchor}:{PINNING_VOLUME_TARGET}:ro"));
            let outcome = "is empty, and keeps the services on this node".into();
            self.lines.insert((format!("volume {anchor}"), outcome));
        }
    }

    /// For a move back to Docker, reports the services that would then run nowhere: those without a
    /// container, and those whose container stays stopped because another one uses its data.
    fn report_services_that_would_not_run(&mut self, list: &StartList<'_>) {
        let stack = self.stack;
        let service_of = |container: &Container| full_name(&stack.name, container.label("service"));
        let mut missing = BTreeSet::from_iter(services_in_file(stack));
        missing.extend(stack.services.iter().map(|(name, _)| name.clone()));
        for container in &list.resumed {
            missing.remove(&service_of(container));
        }
        for (container, other) in &list.second_writers {
            missing.remove(&service_of(container));
            let difference = format!(
                "{} stays stopped, because {} uses its data",
                container.name(),
                other.name()
            );
            self.differences.add("services", difference);
        }
        for name in missing {
            self.differences.add(
                "services",
                format!("Docker has no container for {name}; {COMPOSE_CREATE_HINT}"),
            );
        }
    }

    /// For a move to the cluster, reports the services and volumes that stay behind in Docker.
    /// `containers` are all containers of the Compose project.
    fn report_unmoved_services_and_volumes(&mut self, containers: &[&Container]) {
        // Check each service that is in the Compose file, or has an active container.
        let in_file = self.stack.document["services"].as_object().into_iter().flatten();
        let active = containers
            .iter()
            .filter(|container| container.is_active())
            .map(|container| container.label("service"));
        for service in in_file.map(|(name, _)| name.as_str()).chain(active) {
            if !self.record.services.contains_key(&full_name(&self.stack.name, service)) {
                let difference =
                    format!("`{service}` would not be moved, nor would its ports and volumes");
                self.differences.add("services", difference);
            }
        }

        // Check each of the project's volumes that is stored in Docker's own folder (`is_plain`).
        for volume in &self.docker.volumes {
            let name = text(&volume["Name"]);
            if label(volume, "project") == self.record.docker_project
                && is_plain(volume)
                && self.record.volumes.iter().all(|copied| copied.in_docker != name)
            {
                let outcome = "is not copied, because no service mounts it".into();
                self.lines.insert((format!("volume {name}"), outcome));
            }
        }
    }

    /// Reports how the move affects Docker's containers outside the stack: they may lose a network
    /// that they share with the stack's containers (`members`), or use a volume that is copied.
    fn report_effects_on_other_containers(&mut self, members: &[&Container]) {
        // This is true for a move from Docker to the cluster, and false for a move back.
        let moves_to_disco = self.deployed_if_moving_back().is_none();
        for outsider in self.docker.outsiders(&self.record.docker_project) {
            let name = outsider.name();
            let mode = text(&outsider.json["HostConfig"]["NetworkMode"]).strip_prefix("container:");
            for member in members {
                let shared_network = outsider.networks().find(|name_or_id| {
                    member.networks().any(|member_network| member_network == *name_or_id)
                });
                let shares_namespace = mode.is_some_and(|name_or_id| {
                    name_or_id == member.saved_state.id || name_or_id == member.name()
                });
                // For the message, take the shared network's name. With `--network container:NAME`,
                // take that container's name instead.
                if let Some(network) = shared_network.or(shares_namespace.then_some(member.name()))
                    && moves_to_disco
                {
                    let difference = format!(
                        "{name} and the stack could no longer reach each other in {network}"
                    );
                    self.differences.add("networks", difference);
                }
            }
            for origin in self.docker.mounts(outsider).into_values() {
                let (Origin::Volume(volume) | Origin::BindMount(volume)) = origin;
                if self.record.volumes.iter().any(|copied| contains(&copied.in_docker, volume)) {
                    let difference = if moves_to_disco {
                        format!("{name} and the stack would no longer share {volume}")
                    } else {
                        format!("{name} uses {volume}, whose files are replaced")
                    };
                    self.differences.add("data", difference);
                }
            }
        }
    }
}

/// Fails if a move must not stop this container, because it could not be started again afterwards.
pub fn check_may_stop(container: &Container) -> Result<(), Failure> {
    let reason = if container.json["HostConfig"]["AutoRemove"] == true {
        "it has `--rm`, so a stop would delete it with its anonymous volumes"
    } else if container.is_from_compose_run() {
        "it was started by `docker compose run`, and could not be resumed afterwards"
    } else {
        return Ok(());
    };
    Err(Failure::negative(format!("nothing was moved: cannot stop {}", container.name()))
        .because(reason)
        .hint("wait for it to exit, or save its data and remove it"))
}

/// Returns the secret or config that a service's `options` mount at `target`: a text, or a
/// reference to a secret.
pub fn file_of<'a>(options: &'a Options, target: &str) -> Option<&'a Value> {
    let file = options.get("files")?.get(target)?;
    Some(file.get("content").unwrap_or(file))
}
