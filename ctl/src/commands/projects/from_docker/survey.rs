//! Compares a stack with what Docker runs of it, and decides what moves where. It does no I/O.

use super::{
    inventory::{Container, Inventory, Origin, is_plain, label, text, variables},
    ports,
};
use crate::{
    cluster::taken_over::{
        CopiedVolume, TakenOver, TakenPorts, TakenService, list, mounts, portable, tag_of,
        written_ports,
    },
    compose::{Stack, full_name},
    terminal::message::Failure,
};
use disco_core::logic::state::FROM_DOCKER_REGISTRY;
use disco_model::{
    services::{container::contains, docker::is_socket, image},
    volumes::{image_volumes, neighbours::may_have_data},
};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};

/// Where a service mounts the empty volume that keeps it on the stack's node.
const ANCHOR: &str = "/.disco-node";

type Options = Map<String, Value>;

/// What would differ after a move, by the word with which `--accept` allows it.
#[derive(Debug, Default)]
pub struct Differences(pub BTreeSet<(&'static str, String)>);

impl Differences {
    pub fn add(&mut self, word: &'static str, what: String) {
        self.0.insert((word, what));
    }

    /// # Errors
    /// One of them is not accepted.
    pub fn check(&self, accepted: &[String]) -> Result<(), Failure> {
        let open = || self.0.iter().filter(|(word, _)| accepted.iter().all(|it| it != word));
        let flags: BTreeSet<String> = open().map(|(word, _)| format!("--accept {word}")).collect();
        if flags.is_empty() {
            return Ok(());
        }
        let failure = Failure::negative("nothing was moved: the stack would not run as before")
            .hint(format!("correct that, or go on with {}", Vec::from_iter(flags).join(" ")));
        Err(open().fold(failure, |failure, (_, what)| failure.because(what)))
    }
}

pub struct Survey<'a> {
    stack: &'a Stack,
    docker: &'a Inventory,
    pub record: TakenOver,
    /// See [`in_start_order`].
    pub groups: Vec<Vec<&'a Container>>,
    /// Docker's images, by the names that they get.
    pub images: BTreeMap<String, &'a Value>,
    /// The writable bind mounts, as the node has them.
    pub written: BTreeSet<&'a str>,
    /// The subject and the fate of all but volumes, for people.
    pub lines: BTreeSet<(String, String)>,
    pub differences: Differences,
}

/// The name of that empty volume.
pub fn anchor(stack: &str) -> String {
    full_name(stack, "-node")
}

/// The containers of each group need only those of earlier groups.
pub fn in_start_order<'a>(stack: &Stack, all: Vec<&'a Container>) -> Vec<Vec<&'a Container>> {
    let depths = depths(stack);
    let mut groups = BTreeMap::<usize, Vec<&Container>>::new();
    for container in all {
        let depth = depths.get(&*full_name(&stack.name, container.label("service")));
        groups.entry(depth.copied().unwrap_or(usize::MAX)).or_default().push(container);
    }
    groups.into_values().collect()
}

/// For each service, the length of the longest chain of services that it waits for.
fn depths(stack: &Stack) -> BTreeMap<&str, usize> {
    let mut depths = BTreeMap::new();
    for (name, options) in stack.services.iter().cycle().take(stack.services.len().pow(2)) {
        let after = options.get("after").and_then(Value::as_object).into_iter().flatten();
        let depth = after.filter_map(|(other, _)| Some(depths.get(other.as_str())? + 1)).max();
        depths.insert(name.as_str(), depth.unwrap_or(0));
    }
    depths
}

impl<'a> Survey<'a> {
    /// `record` names the stack, its project in Docker and its node.
    ///
    /// # Errors
    /// A container must not be stopped.
    pub fn new(
        stack: &'a Stack,
        docker: &'a Inventory,
        mut record: TakenOver,
        has_other_nodes: bool,
    ) -> Result<Survey<'a>, Failure> {
        let members = docker.of_project(&record.docker_project);
        members.iter().try_for_each(|container| check_may_stop(container))?;
        let groups = in_start_order(stack, members.clone());
        record.containers = groups.iter().flatten().map(|it| it.former.clone()).collect();
        let mut survey = Survey {
            stack,
            docker,
            record,
            groups,
            images: BTreeMap::new(),
            written: BTreeSet::new(),
            lines: BTreeSet::new(),
            differences: Differences::default(),
        };
        // A service with `volumes_from` comes after the one that names the volumes.
        let depths = depths(stack);
        let mut services = Vec::from_iter(&stack.services);
        services.sort_by_key(|(name, _)| depths[name.as_str()]);
        for (name, options) in &services {
            let mut own = members.clone();
            own.retain(|it| full_name(&stack.name, it.label("service")) == *name);
            own.sort_by_key(|it| !it.former.runs);
            survey.add_service(name, options, &own, has_other_nodes);
        }
        for (name, options) in services {
            survey.add_unmounted(name, options);
        }
        survey.find_left_out(&members);
        survey.find_outsiders(&members);
        Ok(survey)
    }

    fn add_service(
        &mut self,
        name: &str,
        options: &Options,
        containers: &[&'a Container],
        has_other_nodes: bool,
    ) {
        let mut service = TakenService::default();
        let first = containers.first().copied();
        let image = self.add_image(name, first, &mut service);
        if containers.is_empty() {
            let fate = "has no container in Docker, so its nameless volumes begin empty";
            self.lines.insert((format!("service {name}"), fate.into()));
        }
        for container in containers {
            self.add_mounts(name, options, container, image, &mut service);
            self.compare_variables(name, options, container, image);
            self.compare_process(name, options, container, image);
        }
        let replicas = options.get("replicas").and_then(Value::as_u64).unwrap_or(1);
        let running = containers.iter().filter(|it| it.former.runs).count();
        if running as u64 > replicas {
            let what = format!("{name} has {running} containers, but its file asks for {replicas}");
            self.differences.add("services", what);
        }
        let mut opened = list(options.get("ports")).to_vec();
        if let Some(container) = first
            && !options.contains_key("network")
        {
            for port in ports::only_over_ipv6(&container.former.ports) {
                let what = format!("port {port} of {name} would be open over IPv4 too");
                self.differences.add("networks", what);
            }
            if containers
                .iter()
                .any(|it| it.former.runs && it.former.ports != container.former.ports)
            {
                let what = format!("{name} would have only the ports of {}", container.name());
                self.differences.add("networks", what);
            }
            let declared = opened;
            opened = ports::as_in_docker(&declared, &container.former.ports, has_other_nodes);
            let written = written_ports(self.stack, name).to_vec();
            service.ports = Some(TakenPorts { written, declared, opened: opened.clone() });
        }
        self.lines.extend(opened.iter().filter_map(|port| ports::line(name, port)));
        let needs_machine = !opened.is_empty()
            || options.contains_key("volumes")
            || options.contains_key("network");
        let has_volume = self.record.volumes.iter().any(|volume| volume.service == name);
        if has_other_nodes && needs_machine && !has_volume {
            let anchor = anchor(&self.stack.name);
            service.mounts.push(format!("{anchor}:{ANCHOR}:ro"));
            let fate = "is empty, and keeps the services on this node".into();
            self.lines.insert((format!("volume {anchor}"), fate));
        }
        self.record.services.insert(name.into(), service);
    }

    /// Returns Docker's image, or null.
    fn add_image(
        &mut self,
        name: &str,
        container: Option<&Container>,
        service: &mut TakenService,
    ) -> &'a Value {
        let declared = tag_of(self.stack, name);
        let ran = container.map(|it| text(&it.json["Config"]["Image"])).or(declared);
        let ran = image::full_name(ran.unwrap_or(name).split('@').next().unwrap_or_default());
        let found = self.docker.images.iter().find(|image| match container {
            Some(container) => image["Id"] == container.json["Image"],
            None => list(image.get("RepoTags")).iter().any(|tag| *tag == ran),
        });
        let subject = format!("image of {name}");
        let Some(image) = found else {
            if container.is_some() {
                self.differences.add("images", format!("Docker no longer has the {subject}"));
            }
            self.lines.insert((subject, "is not in Docker, so it is fetched or built".into()));
            return &Value::Null;
        };
        let id: String =
            text(&image["Id"]).trim_start_matches("sha256:").chars().take(12).collect();
        let pushed =
            format!("{FROM_DOCKER_REGISTRY}/{id}/{}", ran.rsplit('/').next().unwrap_or(&ran));
        let until = if declared.is_some() { "`disco pull`" } else { "the next `up` builds it" };
        self.lines.insert((subject, format!("stays Docker's {ran} until {until}")));
        self.images.insert(pushed.clone(), image);
        service.image = Some(pushed);
        service.stands_for = declared.map(str::to_owned);
        image
    }

    fn add_mounts(
        &mut self,
        name: &str,
        options: &Options,
        container: &'a Container,
        image: &Value,
        service: &mut TakenService,
    ) {
        let all = self.docker.mounts(container);
        for (&target, &origin) in &all {
            let declared = mounts(options).find(|(_, path, _)| *path == target);
            let is_borrowed = options.contains_key("volumes_from")
                && self.groups.iter().flatten().any(|other| {
                    other.label("service") != container.label("service")
                        && self.docker.mounts(other).get(target) == Some(&origin)
                });
            let has_one_task = options.get("replicas").is_none_or(|replicas| replicas == 1);
            let is_placed = match (origin, declared) {
                (Origin::Folder(path), _) if !may_have_data(path) || is_socket(path) => true,
                (Origin::Folder(path), Some((source, _, is_written))) if is_path(source) => {
                    self.written.extend(is_written.then_some(path));
                    self.lines.insert((format!("folder {path}"), "is used where it is".into()));
                    let source = source.strip_suffix(container.subpath(target)).unwrap_or(source);
                    *self.record.folders.entry(portable(source)).or_insert(path.into()) == path
                }
                (Origin::Volume(volume), Some((source, ..))) if !is_path(source) => {
                    self.add_volume(source, volume, name, target)
                }
                (_, None) if is_borrowed => true,
                (Origin::Folder(_), None) => file_of(options, target).is_some(),
                (Origin::Volume(volume), None) if has_one_task && is_of_image(image, target) => {
                    let own = image_volumes::volume_name(name, target);
                    // Unlike Docker, a node makes no volume for a `VOLUME` below another mount.
                    if all.keys().any(|outer| *outer != target && contains(outer, target)) {
                        service.mounts.push(format!("{own}:{target}"));
                    }
                    self.add_volume(&own, volume, name, target)
                }
                _ => false,
            };
            if !is_placed {
                let (Origin::Volume(from) | Origin::Folder(from)) = origin;
                let container = container.name();
                let what =
                    format!("{container} has {from} at {target}, which {name} would not get");
                self.differences.add("data", what);
            }
        }
    }

    /// Returns false if one of the two volumes has another partner, or if Docker's is a share.
    fn add_volume(&mut self, name: &str, in_docker: &str, service: &str, target: &str) -> bool {
        if !self.docker.volume(in_docker).is_some_and(is_plain) {
            let what =
                format!("{in_docker} is not on Docker's own disk, so {name} would begin empty");
            self.differences.add("data", what);
            return false;
        }
        let volumes = &mut self.record.volumes;
        if let Some(known) = volumes.iter().find(|it| it.name == name || it.in_docker == in_docker)
        {
            return known.name == name && known.in_docker == in_docker;
        }
        let [name, in_docker, service, target] = [name, in_docker, service, target].map(Into::into);
        volumes.push(CopiedVolume { name, in_docker, service, target });
        true
    }

    /// The mounts that no container has, as after `docker compose down`.
    fn add_unmounted(&mut self, name: &str, options: &Options) {
        for (source, target, is_written) in mounts(options) {
            if is_path(source) {
                let is_known = self.record.is_local || self.record.folder_for(source).is_some();
                if is_written && !is_known && !portable(source).starts_with('/') {
                    let what = format!(
                        "no container shows where the server has {} of {name}; `docker compose \
                         create` there makes one",
                        portable(source)
                    );
                    self.differences.add("data", what);
                }
            } else if self.record.volumes.iter().all(|volume| volume.name != source) {
                let found = self.docker.volumes.iter().find(|volume| {
                    label(volume, "project") == self.record.docker_project
                        && full_name(&self.stack.name, label(volume, "volume")) == source
                        || text(&volume["Name"]).replace('.', "-") == source
                });
                if !found.is_some_and(|it| self.add_volume(source, text(&it["Name"]), name, target))
                {
                    self.lines
                        .insert((format!("volume {source}"), "gets nothing from Docker".into()));
                }
            }
        }
    }

    /// Names what differs, but shows no value.
    fn compare_variables(
        &mut self,
        name: &str,
        options: &Options,
        container: &Container,
        image: &Value,
    ) {
        let mut wanted = variables(image);
        for (variable, value) in options.get("env").and_then(Value::as_object).into_iter().flatten()
        {
            match self.content(value) {
                Some(value) => wanted.insert(variable, value),
                None => wanted.remove(variable.as_str()),
            };
        }
        wanted.retain(|variable, _| list(options.get("unset_env")).iter().all(|it| it != variable));
        let present = variables(&container.json);
        let all: BTreeSet<&str> = wanted.keys().chain(present.keys()).copied().collect();
        let mut differing = Vec::from_iter(all);
        differing.retain(|variable| wanted.get(variable) != present.get(variable));
        for (target, origin) in self.docker.mounts(container) {
            if let (Origin::Folder(path), Some(file)) = (origin, file_of(options, target))
                && let Some(digest) = self.docker.digests.get(path)
                && self.content(file).is_none_or(|it| hex::encode(disco_pki::sha256(it)) != *digest)
            {
                differing.push(target);
            }
        }
        if !differing.is_empty() {
            let differing = differing.join(", ");
            let what =
                format!("{name} would get other values than {}: {differing}", container.name());
            self.differences.add("variables", what);
        }
    }

    /// Docker may have read a further Compose file.
    fn compare_process(
        &mut self,
        name: &str,
        options: &Options,
        container: &Container,
        image: &Value,
    ) {
        let (present, usual) = (&container.json["Config"], &image["Config"]);
        let mut differing = Vec::new();
        let usual_command =
            if options.contains_key("entrypoint") { None } else { usual.get("Cmd") };
        // As one line, because a secret moves words from the entrypoint to the command.
        let line = |entrypoint: Option<&Value>, command: Option<&Value>| {
            let words = list(entrypoint).iter().chain(list(command));
            let words = words.filter_map(|word| self.content(word)).filter(|word| !word.is_empty());
            Vec::from_iter(words.map(<[u8]>::to_vec))
        };
        let wanted = line(
            options.get("entrypoint").or(usual.get("Entrypoint")),
            options.get("command").or(usual_command),
        );
        if wanted != line(present.get("Entrypoint"), present.get("Cmd")) {
            differing.push("command");
        }
        if text(options.get("user").unwrap_or(&usual["User"])) != text(&present["User"]) {
            differing.push("user");
        }
        for mount in list(container.json.get("Mounts")).iter().filter(|it| it["RW"] == false) {
            if mounts(options)
                .any(|(_, target, is_written)| is_written && mount["Destination"] == target)
            {
                differing.push("right to write");
            }
        }
        differing.dedup();
        if !differing.is_empty() && !image.is_null() {
            let what = format!(
                "{name} would have another {} than {}; name all of Compose's files with -f: {}",
                differing.join(" and "),
                container.name(),
                container.label("project.config_files")
            );
            self.differences.add("services", what);
        }
    }

    /// The bytes of a text or a secret.
    fn content<'v>(&self, value: &'v Value) -> Option<&'v [u8]>
    where
        'a: 'v,
    {
        let secret = || Some(self.stack.secrets.get(value["secret"].as_str()?)?.as_slice());
        value.as_str().map(str::as_bytes).or_else(secret)
    }

    fn find_left_out(&mut self, members: &[&Container]) {
        let in_file = self.stack.document["services"].as_object().into_iter().flatten();
        let active = members.iter().filter(|it| it.is_active()).map(|it| it.label("service"));
        for service in in_file.map(|(name, _)| name.as_str()).chain(active) {
            if !self.record.services.contains_key(&full_name(&self.stack.name, service)) {
                let what = format!("`{service}` would be left out, with its ports and volumes");
                self.differences.add("services", what);
            }
        }
        for volume in &self.docker.volumes {
            let name = text(&volume["Name"]);
            if label(volume, "project") == self.record.docker_project
                && is_plain(volume)
                && self.record.volumes.iter().all(|copied| copied.in_docker != name)
            {
                let fate = "is not copied, because no service mounts it".into();
                self.lines.insert((format!("volume {name}"), fate));
            }
        }
    }

    fn find_outsiders(&mut self, members: &[&Container]) {
        let project = &self.record.docker_project;
        let others = self.docker.containers.iter().filter(|it| it.label("project") != project);
        for other in others.filter(|other| other.is_active()) {
            let name = other.name();
            let mode = text(&other.json["HostConfig"]["NetworkMode"]).strip_prefix("container:");
            for member in members {
                let shared = other.networks().find(|it| member.networks().any(|own| own == *it));
                let is_inside =
                    mode.is_some_and(|it| it == member.former.id || it == member.name());
                if let Some(network) = shared.or(is_inside.then_some(member.name())) {
                    let what = format!("{name} and the stack would lose each other in {network}");
                    self.differences.add("networks", what);
                }
            }
            for origin in self.docker.mounts(other).into_values() {
                if let Origin::Volume(volume) = origin
                    && self.record.volumes.iter().any(|copied| copied.in_docker == volume)
                {
                    let what = format!("{name} and the stack would no longer share {volume}");
                    self.differences.add("data", what);
                }
            }
        }
    }
}

pub fn check_may_stop(container: &Container) -> Result<(), Failure> {
    let why = if container.json["HostConfig"]["AutoRemove"] == true {
        "it has `--rm`, so a stop would delete it with its nameless volumes"
    } else if container.is_of_run() {
        "it is of `docker compose run`, and could not go on afterwards"
    } else {
        return Ok(());
    };
    Err(Failure::negative(format!("nothing was moved: cannot stop {}", container.name()))
        .because(why)
        .hint("let it end, or save its data and remove it"))
}

/// The content of the secret or config at this path.
pub fn file_of<'a>(options: &'a Options, target: &str) -> Option<&'a Value> {
    let file = options.get("files")?.get(target)?;
    Some(file.get("content").unwrap_or(file))
}

fn is_of_image(image: &Value, target: &str) -> bool {
    let declared = image["Config"]["Volumes"].as_object().into_iter().flat_map(Map::keys);
    image_volumes::plain(&Vec::from_iter(declared.cloned())).iter().any(|path| path == target)
}

fn is_path(source: &str) -> bool {
    source.starts_with(['.', '/'])
}
