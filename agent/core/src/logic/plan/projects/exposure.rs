//! Writes the security-relevant parts of `disco plan`: what a service can access on its node, what
//! it exposes to the network, and which secrets change. Also warns of options that have no effect.
//!
//! A `Declaration` lists the services that a project wants. A `ModuleSet` is one version of the
//! project's files. A `Note` has a full text, and a short one for terminals.

use super::summary::Note;
use crate::logic::{
    levels,
    state::{SecretChanges, SecretOrigin, State},
};
use disco_model::{
    cluster::node::ROLE_LABEL,
    network::open_port::{OpenPort, PortRange},
    projects::{
        deploy::DeploySource,
        permissions::Permission,
        plan_line::PlannedChange,
        project::ProjectName,
        script::{Declaration, ModuleSet},
    },
    services::{
        container::contains,
        privileges::NodePrivilege,
        service::{Replicas, ServiceSpec},
    },
    volumes::ties::ConstraintKind,
};
use std::collections::{BTreeMap, BTreeSet};

/// Returns notes on the access and exposure that a service gains with its new spec, beyond those of
/// an ordinary container in its stack.
pub(super) fn gained_access_notes(
    project: &ProjectName,
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
    set: &ModuleSet,
) -> Vec<Note> {
    let had = old.map(|old| access_notes(project, old, set)).unwrap_or_default();
    let mut notes = access_notes(project, new, set);
    notes.retain(|note| had.iter().all(|old| old.full != note.full));
    notes
}

/// Returns a note for each way in which a service reaches beyond an ordinary container, so that the
/// user can review it before applying `files`, the new version of the project.
fn access_notes(project: &ProjectName, spec: &ServiceSpec, files: &ModuleSet) -> Vec<Note> {
    let mut notes = Vec::new();
    // A service with `deploy` deploys another project from a Git repository.
    notes.extend(spec.deploy.as_deref().map(deploy_note));
    for privilege in spec.node_privileges() {
        notes.push(privilege_note(spec, privilege));
    }
    add_port_notes(spec, &mut notes);
    notes.extend(public_names_note(spec));
    add_cross_project_notes(project, spec, &mut notes);

    // Mention only the secrets that the project's files do not supply themselves.
    let is_supplied =
        |name: &str| files.secrets.as_ref().is_some_and(|supplied| supplied.contains_key(name));
    let secrets: BTreeSet<_> = spec.secrets().filter(|name| !is_supplied(name)).collect();
    notes
        .extend(list_note("reads the secret", secrets.into_iter().map(|name| format!("`{name}`"))));
    notes
}

/// Returns the note "it PHRASE a, b, c", or `None` if there are no `items`.
fn list_note(phrase: &str, items: impl Iterator<Item = String>) -> Option<Note> {
    let items = Vec::from_iter(items);
    (!items.is_empty()).then(|| Note::from(format!("it {phrase} {}", items.join(", "))))
}

/// Returns the warning for a service that deploys another project from a Git repository.
fn deploy_note(source: &DeploySource) -> Note {
    let DeploySource { project, git, allow, previews, .. } = source;
    let previews_text = match previews {
        Some(previews) => format!(", with previews of {},", previews.branches),
        None => String::new(),
    };
    Note::from(format!(
        "it deploys project `{project}` from {git}{previews_text} and grants it {allow}: whoever \
         can push there runs code on the node that builds, possibly as its root"
    ))
}

/// Describes a privilege that a service has on its node. For Docker's socket, the short form says
/// what the socket allows.
fn privilege_note(spec: &ServiceSpec, privilege: NodePrivilege) -> Note {
    let full = format!("it {privilege}");
    let short = match privilege {
        NodePrivilege::DockerSocket(path) if spec.chooses_docker_api() => {
            format!("has read-only access to all containers through {path}")
        }
        NodePrivilege::DockerSocket(path) => {
            format!("{path} gives it root access on a node that runs Docker")
        }
        _ => full.clone(),
    };
    Note::new(full, short)
}

/// Adds notes on the ports of a service, grouped by who can reach them: everyone, only the node
/// itself, or private networks.
fn add_port_notes(spec: &ServiceSpec, notes: &mut Vec<Note>) {
    let (mut public, mut loopback, mut private) = (Vec::new(), Vec::new(), Vec::new());
    let closed = spec.closed_ports();
    for port in &spec.ports {
        let udp = port.udp;
        match port.public {
            Some(published) if port.is_local() => loopback.push(OpenPort { port: published, udp }),
            Some(published) => public.push(OpenPort { port: published, udp }),
            // An unpublished port is reachable from private networks, unless the service closes it.
            None if spec.has_own_network() && !closed.contains(&port.port) => {
                private.push(OpenPort { port: port.port, udp })
            }
            None => {}
        }
    }

    let as_text = |ports: Vec<OpenPort>| ranges(ports.into_iter()).join(", ");
    let (public, loopback, private) = (as_text(public), as_text(loopback), as_text(private));
    if !public.is_empty() {
        notes.push(Note::new(format!("it opens {public}"), format!("publishes {public}")));
    }
    if !loopback.is_empty() {
        let address = loopback_address(spec).unwrap_or(format!("localhost, {loopback}"));
        notes.push(Note::new(
            format!("it opens {loopback} to its nodes only"),
            format!("listens on {address}"),
        ));
    }
    if !private.is_empty() {
        notes.push(Note::new(
            format!("it opens {private} to nodes and private addresses only"),
            format!("publishes {private} to private networks"),
        ));
    }
}

/// Returns a note that lists the host names at which the service is public, if there are any.
fn public_names_note(spec: &ServiceSpec) -> Option<Note> {
    let names = spec.public.as_ref()?.names.iter().map(|name| {
        if name.host.is_empty() && !name.is_webhook() {
            "the nodes' addresses".to_owned()
        } else {
            name.to_string()
        }
    });
    list_note("is public at", names)
}

/// Adds notes on the services and networks of other projects to which a service connects.
fn add_cross_project_notes(project: &ProjectName, spec: &ServiceSpec, notes: &mut Vec<Note>) {
    let is_foreign = |name: &str| !project.owns(name);
    let display = |name: &str| project.short_name(name).into_owned();

    let link_targets = spec.links.iter().flatten().map(|(_, target)| target.as_str());
    notes.extend(list_note(
        "links to another project's",
        link_targets.filter(|name| is_foreign(name)).map(display),
    ));

    let auth_services: BTreeSet<&str> =
        spec.auth_services().filter(|name| is_foreign(name)).collect();
    notes.extend(list_note(
        "authenticates its clients with another project's",
        auth_services.into_iter().map(display),
    ));

    // Some networks have a global name, as in Docker, which `owns` does not recognize. For example,
    // `blog_default` belongs to the project `blog`.
    let prefix = format!("{}_", project.name());
    let networks =
        spec.network_names().filter(|name| is_foreign(name) && !name.starts_with(&prefix));
    notes.extend(list_note("is in another project's network", networks.map(display)));
}

/// Returns an address like `127.0.0.1:8080`, if the service has exactly one port on loopback.
fn loopback_address(spec: &ServiceSpec) -> Option<String> {
    let [port] = Vec::from_iter(spec.ports.iter().filter(|port| port.is_local()))[..] else {
        return None;
    };
    let address = core::net::SocketAddr::new(port.address()?, port.public?);
    Some(format!("{address}{}", if port.udp { "/udp" } else { "" }))
}

fn docker_socket(spec: &ServiceSpec) -> Option<String> {
    spec.node_privileges().into_iter().find_map(|privilege| match privilege {
        NodePrivilege::DockerSocket(path) => Some(path),
        _ => None,
    })
}

/// Warns of services that newly mount Docker's socket although no node is known to run Docker.
///
/// Such a service gets Disco's read-only emulation of the Docker API instead. There is no warning
/// if the user has already made a choice with the option `docker_api`.
pub(crate) fn missing_docker(
    state: &State,
    project: &ProjectName,
    declaration: &Declaration,
) -> Vec<String> {
    if state.nodes.servers_and_devices().any(|node| node.docker.is_some()) {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    for (name, spec) in &declaration.services {
        let Some(path) = docker_socket(spec) else { continue };
        let is_new = state.services.get(name).is_none_or(|old| docker_socket(old.spec()).is_none());
        if is_new && !spec.chooses_docker_api() {
            warnings.push(format!(
                "service `{}` mounts {path}, but no node reports that it runs Docker; without \
                 Docker, the service gets read-only access to Disco's containers (`docker_api: \
                 true` accepts that)",
                project.short_name(name)
            ));
        }
    }
    warnings
}

/// Warns of each negative `oom_score_adj` that this version may not set.
pub(crate) fn ignored_oom_scores(
    project: &ProjectName,
    set: &ModuleSet,
    declaration: &Declaration,
) -> Vec<String> {
    let Some(permissions) = set.permissions else { return Vec::new() };
    let ignored =
        declaration.services.iter().filter(|(_, spec)| permissions.ignores_oom_score(spec));
    ignored
        .map(|(name, _)| project.short_name(name))
        .map(|name| format!("the negative `oom_score_adj` of service `{name}` is ignored"))
        .map(|what| Permission::Node.missing(&what))
        .collect()
}

/// Formats ports as ranges, like `port 80` or `ports 5000-5099/udp`.
fn ranges(ports: impl Iterator<Item = OpenPort>) -> Vec<String> {
    let text = |PortRange { first, last, udp }| {
        let udp = if udp { "/udp" } else { "" };
        if first == last {
            format!("port {first}{udp}")
        } else {
            format!("ports {first}-{last}{udp}")
        }
    };
    PortRange::merge(&ports.collect()).into_iter().map(text).collect()
}

/// Returns one plan entry for each Compose stack whose secrets this apply changes. `changes` has
/// the values that `files`, the new version of the project, would store.
pub(in crate::logic::plan) fn secrets(
    state: &State,
    project: &ProjectName,
    declaration: &Declaration,
    files: &ModuleSet,
    changes: &SecretChanges,
) -> Vec<PlannedChange> {
    let mut by_stack: BTreeMap<&String, StackSecrets> = BTreeMap::new();
    let value_if_changed =
        |name: &str| changes.set.get(name).filter(|new| state.changes_secret(project, name, new));

    // Find the added and changed secrets.
    for name in changes.set.keys() {
        let Some(secret) = value_if_changed(name) else { continue };
        let stack = by_stack.entry(&secret.stack).or_default();
        let Some(stored) = state.secret(project, name) else {
            stack.added.push(name.clone());
            continue;
        };
        stack.changed.push(name.clone());
        // The user may have set the secret, or Compose variables in it, with `disco secret set`.
        stack.overwritten.extend(state.ended_overrides(project, stored, secret));
        if stored.set_by == Some(SecretOrigin::User) {
            stack.overwritten.insert(name.clone());
        }
    }

    // A deployed service restarts if one of its secrets changes, unless it runs on a schedule.
    for (name, spec) in &declaration.services {
        if !state.services.contains_key(name) || spec.schedule.is_some() {
            continue;
        }
        for secret in spec.secrets().filter_map(value_if_changed) {
            let stack = by_stack.entry(&secret.stack).or_default();
            stack.restarts.insert(project.short_name(name).into_owned());
        }
    }

    // Say once that the devices which `update.only` leaves out keep the former values.
    let limited_change = declaration.services.iter().find_map(|(name, spec)| {
        let label = spec.update.only.as_ref().filter(|_| state.services.contains_key(name))?;
        let mut stored = spec.secrets().filter(|secret| state.secret(project, secret).is_some());
        Some((stored.find_map(value_if_changed)?, label))
    });
    if let Some((secret, label)) = limited_change
        && state.allows(levels::TURNS)
    {
        by_stack.entry(&secret.stack).or_default().only = Some(label.clone());
    }

    add_removed_secrets(state, project, declaration, files, &mut by_stack);
    by_stack.into_iter().map(|(stack, secrets)| secrets.into_change(stack)).collect()
}

/// The changes to the secrets of one Compose stack.
#[derive(Default)]
struct StackSecrets {
    added: Vec<String>,
    changed: Vec<String>,
    /// The values from `disco secret set` that are overwritten.
    overwritten: BTreeSet<String>,
    removed: Vec<String>,
    /// The services that restart.
    restarts: BTreeSet<String>,
    /// The label of `update.only`, if devices without it do not get a changed value.
    only: Option<String>,
}

impl StackSecrets {
    fn into_change(self, stack: &str) -> PlannedChange {
        PlannedChange::SecretsChanged {
            stack: stack.to_owned(),
            added: self.added,
            changed: self.changed,
            by_hand: self.overwritten.into_iter().collect(),
            removed: self.removed,
            restarts: self.restarts.into_iter().collect(),
            only: self.only,
        }
    }
}

/// Finds the secrets that the deployed version of the project has, but its new version `files`
/// lacks. Adds them to `by_stack`, which groups the changes by the Compose application (stack) that
/// each secret belongs to.
fn add_removed_secrets<'a>(
    state: &'a State,
    project: &ProjectName,
    declaration: &Declaration,
    files: &ModuleSet,
    by_stack: &mut BTreeMap<&'a String, StackSecrets>,
) {
    let deployed_files = state.script_of(project).and_then(|script| script.deployed());
    let Some(old_secrets) = deployed_files.and_then(|old| old.secrets.as_ref()) else { return };
    let Some(new_secrets) = &files.secrets else { return };
    // If the user applies only some named services, a secret that is missing from `files` may
    // belong to one of the others, so it is not reported as removed.
    let is_limited_to_some_services = !files.scope().only.is_empty();
    if is_limited_to_some_services {
        return;
    }

    // Even a full apply leaves some deployed services untouched, such as orphans. They still need
    // their secrets.
    let untouched = declaration.services.iter().filter(|(name, _)| declaration.is_untouched(name));
    let still_used: BTreeSet<&str> = untouched.flat_map(|(_, spec)| spec.secrets()).collect();
    for (name, secret) in old_secrets {
        if !still_used.contains(name.as_str()) && !new_secrets.contains_key(name) {
            by_stack.entry(&secret.stack).or_default().removed.push(name.clone());
        }
    }
}

/// Warns of links that lead to no service. They are no error, because the service may be added
/// later, by another project or by a function in cluster.js that the cluster calls.
pub(crate) fn dead_links(
    state: &State,
    project: &ProjectName,
    declaration: &Declaration,
) -> Vec<String> {
    let exists = |target: &String| {
        if project.owns(target) {
            declaration.services.contains_key(target)
        } else {
            state.services.contains_key(target)
        }
    };
    let mut warnings = Vec::new();
    for (name, spec) in &declaration.services {
        let targets: BTreeSet<&String> = spec
            .links
            .iter()
            .flatten()
            .map(|(_, target)| target)
            .filter(|target| !exists(target))
            .collect();
        for target in targets {
            warnings.push(format!(
                "service `{}` links to `{}`, but there is no such service",
                project.short_name(name),
                project.short_name(target)
            ));
        }
    }
    warnings
}

/// Warns of each service whose option `place.node`, which names the node to run on, has no effect.
pub fn ignored_nodes(
    state: &State,
    project: &ProjectName,
    declaration: &Declaration,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, spec) in &declaration.services {
        if let Some(requested) = spec.named_node()
            && let Some(reason) = why_node_is_ignored(state, name, spec)
        {
            let name = project.short_name(name);
            warnings.push(format!(
                "service `{name}` asks for the node `{requested}`, which is ignored: {reason}"
            ));
        }
    }
    warnings
}

/// If the option `place.node` of the service `name` is ignored, returns the reason for the user: no
/// node has that name, or something else, such as a volume, binds the service to another node.
fn why_node_is_ignored(state: &State, name: &str, spec: &ServiceSpec) -> Option<String> {
    let matching_nodes = state.named_nodes(name, spec);
    // A name that selects devices is not ignored for lack of such a node: the service waits for it.
    let is_global = spec.replicas == Replicas::EveryNode;
    if state.may_run_on_devices(name, spec) && (matching_nodes.is_empty() || is_global) {
        return None;
    }
    // A "tie" is a placement constraint in effect, with the nodes that it allows. There is no tie
    // for `place.node` if that option is ignored.
    let constraints = state.ties(name, spec);
    let is_honoured =
        constraints.iter().any(|constraint| constraint.kind == ConstraintKind::NamedNode);
    if state.nodes.is_empty() || is_honoured {
        return None;
    }
    let Some(requested_node) = matching_nodes.first() else {
        if state.find_node(spec.named_node()?).is_some() {
            return Some(format!(
                "that is a device, and the service was placed on servers; the label \
                 {ROLE_LABEL}=device in its placement selects devices"
            ));
        }
        return Some(
            "no node has that name or host name; `disco node ls` lists the names".to_owned(),
        );
    };

    // Blame a constraint that excludes the requested node. If there is none, blame a bind-mounted
    // folder that the replicas have written to. The requested node then has some of those files,
    // but so do other nodes, and `place.node` is honoured only if one node has them all.
    let excluding =
        constraints.iter().find(|constraint| !constraint.nodes.contains(requested_node));
    let written_folder =
        constraints.iter().find(|constraint| constraint.kind == ConstraintKind::WrittenFolder);
    Some(state.describe_constraint_with_advice(excluding.or(written_folder)?))
}

/// Warns of each path in a service's option `place.on_each_node` that has no effect.
///
/// A bind mount of `/srv/media` normally restricts a service to the nodes that have those files.
/// Listing the path in `on_each_node` lifts the restriction, by declaring that every node has them.
/// That is pointless if nothing mounts the path or anything below it.
pub fn unmounted_paths(project: &ProjectName, declaration: &Declaration) -> Vec<String> {
    // Consider the mounts of all services, because a user may give the same list to several
    // services, of which each mounts only some of the paths.
    let mounts = || declaration.services.values().flat_map(|spec| spec.bind_mounts());
    let mut warnings = Vec::new();
    for (name, spec) in &declaration.services {
        for path in spec.placement.iter().flat_map(|placement| &placement.on_each_node) {
            // The list can also name things other than paths, which are not checked here.
            if path.starts_with('/') && !mounts().any(|(mount, _)| contains(path, mount)) {
                warnings.push(format!(
                    "`{path}` in `place.on_each_node` of service `{}` has no effect: no service \
                     mounts that path of the node, or one below it",
                    project.short_name(name)
                ));
            }
        }
    }
    warnings
}

/// Warns of each service that stays on a volunteer's node because its volume is there. Such a node
/// is a machine that someone else has lent to the cluster. It normally gets no volumes, unless the
/// service allows that with `place.volunteers`.
pub(crate) fn volunteer_node_warnings(
    state: &State,
    project: &ProjectName,
    declaration: &Declaration,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, spec) in &declaration.services {
        if spec.on_volunteers == Some(true) {
            continue;
        }
        for volume in spec.stateful_mounts() {
            if let Some(record) = state.volume(volume)
                && let Some(node) = state.nodes.get(&record.node)
                && node.is_volunteer()
            {
                warnings.push(format!(
                    "service `{}` stays on the volunteer's node {}, which has its volume {}: move \
                     the volume with `disco volume move`, or allow this with `place: {{ \
                     volunteers: true }}`",
                    project.short_name(name),
                    node.name,
                    project.short_name(volume)
                ));
                // One warning per service is enough.
                break;
            }
        }
    }
    warnings
}

/// Warns of what a rollback does not bring back: secrets that the user changed by hand, secrets
/// that were not stored, and images that the cluster no longer has. `set` is the stored version of
/// the project's files to which the rollback returns.
pub(crate) fn rollback_warnings(
    state: &State,
    project: &ProjectName,
    declaration: &Declaration,
    set: &ModuleSet,
    secrets: &SecretChanges,
) -> Vec<String> {
    let mut warnings: Vec<String> = secrets
        .not_rolled_back
        .iter()
        .map(|name| format!("the secret `{name}` keeps the value from `disco secret set`"))
        .collect();
    // A version stores the secrets from its Compose files, but earlier releases did not store them.
    // Warn of that only if the project has such secrets, for which `stack()` is `Some`.
    let has_compose_secrets =
        || state.secrets_of(project).any(|(_, secret)| secret.stack().is_some());
    if set.secrets.is_none() && has_compose_secrets() {
        warnings.push(
            "an earlier release has stored this version without its secrets, so they keep their \
             present values"
                .into(),
        );
    }
    let is_stored =
        |image: &str| set.images.as_ref().is_some_and(|images| images.contains_key(image));
    let mut missing_images = BTreeSet::new();
    for (name, spec) in &declaration.services {
        // A rollback can be limited to certain services. The others are untouched.
        let is_untouched = declaration.is_untouched(name);
        if !is_untouched
            && let Some(container) = &spec.container
            && !is_stored(&container.image.name)
        {
            missing_images.insert(&container.image.name);
        }
    }
    warnings.extend(missing_images.into_iter().map(|name| {
        format!(
            "the cluster no longer has the image {name} of this version, so it uses the newest \
             image with that name"
        )
    }));
    warnings
}
