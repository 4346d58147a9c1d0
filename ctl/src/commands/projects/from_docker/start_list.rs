//! Chooses which of Docker's stopped containers start again when a Compose stack that was moved to
//! the cluster moves back to Docker. It does no I/O.
//!
//! When a service is renamed, Compose leaves its old container beside the new one, on the same
//! volume. A database's lock does not hold across containers, so only one of them may ever run.
//!
//! The containers of the stack's current services start. So do containers that ran before the move,
//! and whose service the cluster never had. If two duplicates write the same data, only one starts.

use super::{
    deployed::{Deployed, is_in_file},
    inventory::{Container, Inventory, text},
};
use crate::{
    cluster::taken_over::{FormerContainer, TakenOver, mounts},
    terminal::message::Failure,
};
use disco_compose::full_name;
use disco_model::{services::container::contains, volumes::neighbours::bare_image_name};
use serde_json::{Map, Value};

/// What happens to each container of the Compose project when the stack moves back to Docker.
#[derive(Default)]
pub struct StartList<'a> {
    /// The containers that get their restart policies back. They start if `saved_state.runs` is
    /// set.
    pub resumed: Vec<&'a Container>,
    /// The containers that stay stopped, because the stack no longer has their services.
    pub orphans: Vec<&'a Container>,
    /// Pairs of duplicates that would write the same data. The first stays stopped, and the second
    /// is resumed.
    pub second_writers: Vec<(&'a Container, &'a Container)>,
}

/// Sets `saved_state.runs` on the Docker containers that should run after the stack has moved back
/// to Docker. A later step removes duplicates. `record` describes the earlier move to the cluster,
/// and `deployed` is the stack as the cluster has it now.
///
/// Suppose that `web` ran in Docker before the move, and `worker` was stopped. The user has since
/// started `worker` in the cluster. Then both containers should run.
pub fn mark_wanted(inventory: &mut Inventory, deployed: &Deployed, record: &TakenOver) {
    // If the move failed early, the stack never ran in the cluster. Ignore the state of the
    // cluster's services in that case.
    let cluster_has_newest_data = record.has_data();
    for container in &mut inventory.containers {
        if container.label("project") != record.docker_project || container.is_from_compose_run() {
            continue;
        }
        let name = service_of(container, deployed);
        let recorded = record.container(&container.saved_state.id);

        let ran_before_move = container.saved_state.runs;
        // The user has created the container since the move, as with `docker compose create`.
        let is_new = recorded.is_none() && is_in_file(&deployed.stack, &name);
        let runs_in_cluster = cluster_has_newest_data
            && deployed.service(&name).is_some_and(|service| service.running + service.asleep > 0);
        let should_start = ran_before_move || is_new || runs_in_cluster;

        // The move back restores each container's `saved_state`, so put the decision there.
        container.saved_state.runs = should_start;

        // Set `is_added` if the move never saw this container, or if it starts now although it was
        // stopped then, like `worker`. A later step checks that such a container does not write to
        // the same data as another one.
        container.saved_state.is_added = match recorded {
            None => true,
            Some(recorded) => {
                let is_newly_started = should_start && !recorded.runs;
                recorded.is_added || is_newly_started
            }
        };
    }
}

impl<'a> StartList<'a> {
    /// Decides which of the Docker project's containers are resumed when the stack moves back, and
    /// which stay stopped. Call [`mark_wanted`] first.
    ///
    /// A container stays stopped if the stack no longer has its service, or if another container
    /// would write the same data. Compose leaves such duplicates behind when a service is renamed.
    ///
    /// # Errors
    /// A container outside of the stack would write the same data as one that starts.
    pub fn new(
        inventory: &'a Inventory,
        deployed: &Deployed,
        record: &TakenOver,
    ) -> Result<StartList<'a>, Failure> {
        // Once Docker has the data, the record lists the containers that go with it.
        let is_already_chosen = |candidate: &Container| {
            !record.has_data() && record.container(&candidate.saved_state.id).is_some()
        };

        // Of two containers that write the same data, the one that sorts first runs. Prefer one
        // that is already chosen, then one whose service is on in the cluster, then one that the
        // file asks for.
        let mut containers = inventory.of_project(&record.docker_project);

        containers.sort_by_key(|candidate| {
            let name = service_of(candidate, deployed);
            (
                !is_already_chosen(candidate),
                deployed.is_off(&name),
                !is_wanted_by_file(&name, deployed),
            )
        });

        // Two containers may share data if both ran before the move, or an earlier attempt has
        // chosen them.
        let is_vouched_for = |candidate: &Container| {
            if candidate.saved_state.is_added {
                is_already_chosen(candidate)
            } else {
                candidate.saved_state.runs && candidate.has_started()
            }
        };

        let mut list = StartList::default();
        for container in containers {
            let name = service_of(container, deployed);

            // A container whose service was never moved returns to its original state.
            let was_left_out = !record.services.contains_key(&name)
                && (!container.saved_state.is_added || container.saved_state.runs);
            if !(is_already_chosen(container) || deployed.options(&name).is_some() || was_left_out)
            {
                list.orphans.push(container);
                continue;
            }
            let mut already_resumed = list
                .resumed
                .iter()
                .copied()
                .filter(|other| !(is_vouched_for(container) && is_vouched_for(other)));
            match already_resumed
                .find(|other| is_second_writer(container, other, inventory, deployed))
            {
                Some(other) => list.second_writers.push((container, other)),
                None => list.resumed.push(container),
            }
        }

        if record.has_data() || list.has_new(record) {
            list.check_outsiders(inventory, record)?;
        }
        Ok(list)
    }

    /// Returns whether a container would start that is not listed in `record`, the record of the
    /// move.
    pub fn has_new(&self, record: &TakenOver) -> bool {
        self.starting().any(|container| record.container(&container.saved_state.id).is_none())
    }

    pub fn starting(&self) -> impl Iterator<Item = &'a Container> {
        self.resumed.iter().copied().filter(|container| container.saved_state.runs)
    }

    /// Returns the state of all containers, to store in the move's record while the data is copied.
    /// Once they are stopped, only the record has their restart policies. It also tells a repeated
    /// command which of two duplicate containers must stay stopped.
    pub fn to_record(&self) -> Vec<FormerContainer> {
        let others =
            self.resumed.iter().chain(&self.orphans).map(|container| container.saved_state.clone());
        let second_writers = self.second_writers.iter().map(|(container, _)| FormerContainer {
            runs: false,
            restart: "no".into(),
            ..container.saved_state.clone()
        });
        others.chain(second_writers).collect()
    }

    pub fn stopped(&self) -> Vec<&'a Container> {
        self.orphans.iter().copied().chain(self.second_writers.iter().map(|(it, _)| *it)).collect()
    }

    /// Describes what will happen to each container, for the plan that the user confirms. Each line
    /// is a subject and an outcome, like "container db-1" and "starts again".
    pub fn lines(&self) -> Vec<(String, String)> {
        let mut lines = Vec::new();
        let mut add = |subject: &Container, outcome: &str| {
            lines.push((format!("container {}", subject.name()), outcome.into()))
        };
        for container in &self.resumed {
            let will_start = container.saved_state.runs;
            add(container, if will_start { "starts again" } else { "stays stopped, as it was" });
        }
        for container in &self.orphans {
            add(container, "stays stopped, because its service is not part of the stack now");
        }
        for (container, other) in &self.second_writers {
            add(container, &format!("stays stopped, because {} uses its data", other.name()));
        }
        lines
    }

    /// Fails if an active container outside the stack runs the same program on the same data as a
    /// container that would start. Two database servers on one volume would corrupt it.
    fn check_outsiders(&self, inventory: &Inventory, record: &TakenOver) -> Result<(), Failure> {
        for outsider in inventory.outsiders(&record.docker_project) {
            let is_duplicate = |starting: &&Container| {
                has_same_program(starting, outsider)
                    && !inventory.written_by_both(starting, outsider).is_empty()
            };
            if let Some(starting) = self.starting().find(is_duplicate) {
                let outsider = outsider.name();
                return Err(Failure::negative(
                    "nothing was moved: a second writer can destroy the data",
                )
                .because(format!("{outsider} uses the same image and data as {}", starting.name()))
                .hint(format!(
                    "run `docker update --restart no {outsider}` and `docker stop {outsider}`"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the name that the container's service has in Disco's project.
fn service_of(container: &Container, deployed: &Deployed) -> String {
    full_name(&deployed.stack.name, container.label("service"))
}

/// Returns whether the Compose file declares `service` in an active profile, and the service is not
/// scaled to zero.
fn is_wanted_by_file(service: &str, deployed: &Deployed) -> bool {
    let is_wanted = |options: &Map<String, Value>| options.get("replicas").is_none_or(|it| it != 0);
    is_in_file(&deployed.stack, service) && deployed.options(service).is_some_and(is_wanted)
}

/// Whether the Compose file declares the service, in any profile.
fn is_declared(service: &String, deployed: &Deployed) -> bool {
    is_in_file(&deployed.stack, service) || deployed.stack.inactive.contains(service)
}

/// Returns whether two active containers are duplicates of one service that would write the same
/// data. Different services may share data on purpose, so this requires the same program or the
/// same mount path, and excludes sharing that the stack itself declares.
fn is_second_writer(
    first: &Container,
    second: &Container,
    inventory: &Inventory,
    deployed: &Deployed,
) -> bool {
    if !first.is_active() || !second.is_active() {
        return false;
    }
    inventory.written_by_both(first, second).into_iter().any(|(first_target, second_target)| {
        (first_target == second_target || has_same_program(first, second))
            && !is_sharing_intended([(first, first_target), (second, second_target)], deployed)
    })
}

/// Returns whether two containers have the same image, or images whose names differ only in their
/// registry path and tag, like `postgres:16` and `postgres:17`.
fn has_same_program(one: &Container, other: &Container) -> bool {
    let [own, others] = [one, other].map(|it| bare_image_name(text(&it.json["Config"]["Image"])));
    own == others || one.json["Image"] == other.json["Image"]
}

/// Returns whether two containers share data on purpose, according to the stack's services in the
/// cluster. If not, one of them is a leftover duplicate of the other. Each container comes with the
/// path at which it mounts the shared data.
fn is_sharing_intended(pair: [(&Container, &str); 2], deployed: &Deployed) -> bool {
    let [(first, first_target), (second, second_target)] = pair;
    let first_name = service_of(first, deployed);
    let second_name = service_of(second, deployed);

    // Both services must still exist, in the cluster's stack (`options`) and in the Compose file
    // (`is_still_intended`).
    let Some(first_options) = deployed.options(&first_name) else { return false };
    let Some(second_options) = deployed.options(&second_name) else { return false };
    if !is_still_intended(&first_name, deployed) || !is_still_intended(&second_name, deployed) {
        return false;
    }

    // If just one of the services is stopped or not deployed, the other has probably replaced it.
    if deployed.is_off(&first_name) != deployed.is_off(&second_name) {
        return false;
    }

    // Two containers of one service are intended only if it has several replicas.
    if first_name == second_name {
        return first_options.get("replicas").is_some_and(|replicas| replicas != 1);
    }
    let first_mount = mounts(first_options).find(|mount| mount.target == first_target);
    let second_mount = mounts(second_options).find(|mount| mount.target == second_target);
    match (first_mount, second_mount) {
        // Both declare the same volume or path, or one path lies inside the other.
        (Some(a), Some(b)) => contains(a.source, b.source) || contains(b.source, a.source),
        // A mount without a declared source may come from `volumes_from`.
        _ => {
            first_options.contains_key("volumes_from")
                || second_options.contains_key("volumes_from")
        }
    }
}

/// Returns whether the Compose file shows that the user still wants `service`.
fn is_still_intended(service: &String, deployed: &Deployed) -> bool {
    if deployed.is_off(service) {
        // It is stopped or not deployed, so it must be in an active profile, and have replicas.
        is_wanted_by_file(service, deployed)
    } else {
        // It is on in the cluster, so it is enough that any profile declares it.
        is_declared(service, deployed)
    }
}
