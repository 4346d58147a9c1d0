//! Produces the warnings that `disco plan` shows if a project has configured failover, but some of
//! its services would still not survive the loss of a node.
//!
//! Two options let a volume fail over. With `mirrors`, a second node has a live replica of the
//! volume, and takes over. With `on_loss`, the volume's backup is restored on another node.

use super::{Specs, databases_in_same_network, dependencies, irreplaceable_constraints};
use crate::logic::plan::{PlanInput, volumes::on_loss};
use disco_model::{
    base::{duration::DAY_MS, shell},
    projects::{project::ProjectName, script::Declaration},
    services::service::ServiceSpec,
    volumes::{
        backup_options::BackupOptions,
        ties::{ConstraintKind, PlacementConstraint},
    },
};
use std::collections::BTreeSet;

/// Returns the warnings for a plan about services that would not survive the loss of their node,
/// although the project declares volumes that fail over (`on_loss` or `mirrors`).
pub fn warnings(input: &PlanInput, project: &ProjectName, declared: &Declaration) -> Vec<String> {
    let Some(options) = &declared.backups else { return Vec::new() };
    let specs: Specs = declared.services.iter().map(|(name, spec)| (name.as_str(), spec)).collect();
    let fails_over = |(service, spec): (&String, &ServiceSpec)| {
        spec.stateful_mounts().any(|name| has_failover_option(options, name))
            && input.state.may_fail_over_with(service, spec)
    };
    if !declared.services.iter().any(fails_over) {
        return Vec::new();
    }

    // Collect the services to check. For example, if an app depends on a database and a cache, the
    // database's failover is useless while the app or the cache stays down. So if a service or any
    // of its dependencies can fail over, check all of them.
    let mut affected = BTreeSet::new();
    for (name, spec) in &declared.services {
        let mut group = dependencies(spec, &specs);
        group.extend(databases_in_same_network(spec, &specs));
        group.insert(name.as_str());
        if group.iter().filter_map(|name| declared.services.get_key_value(*name)).any(fails_over) {
            affected.extend(group);
        }
    }

    let mut warnings = Vec::new();

    // Check the number of managers only for `on_loss`, because mirrors have their own warning.
    let uses_on_loss = options.volumes.values().any(|settings| settings.restore_after_ms.is_some());
    if uses_on_loss && input.membership.voters.len() < 3 {
        warnings.push("`on_loss` needs three managers: add servers".to_owned());
    }

    for (name, spec) in affected.into_iter().filter_map(|name| Some((name, *specs.get(name)?))) {
        let obstacles = failover_obstacles(input, project, options, name, spec);
        if !obstacles.is_empty() {
            warnings.push(format!(
                "service {} would not survive the loss of its node: {}",
                project.short_name(name),
                obstacles.join("; ")
            ));
        }
    }
    warnings
}

/// Returns whether `options` give the volume `name` either `mirrors` or `on_loss`.
fn has_failover_option(options: &BackupOptions, name: &str) -> bool {
    // `lease_ms` is how long a failover waits for a silent node. Only these two options set it.
    options.for_volume(name).lease_ms().is_some()
}

/// Lists everything that would keep `service` from starting on another node: volumes that do not
/// fail over, the lack of a second eligible node, and things that only its present node has.
/// `options` are the backup options that `project` is about to declare.
fn failover_obstacles(
    input: &PlanInput,
    project: &ProjectName,
    options: &BackupOptions,
    service: &str,
    spec: &ServiceSpec,
) -> Vec<String> {
    // Check the volumes and writable bind mounts, unless every node has its own instance of them.
    let single_node_volumes: BTreeSet<&str> =
        input.state.node_bound_data(spec).filter(|name| !spec.is_on_each_node(name)).collect();
    let mut obstacles = Vec::new();
    for volume in single_node_volumes {
        obstacles.extend(volume_obstacle(input, project, options, volume));
    }
    obstacles.extend(placement_obstacle(input, service, spec));
    // Add each thing that only one node has, such as a bind mount or a device.
    for constraint in irreplaceable_constraints(input.state, service, spec) {
        obstacles.push(describe_with_remedy(input, &constraint));
    }
    obstacles
}

/// Describes a `constraint` that ties a service to one node, and says how to get rid of it.
fn describe_with_remedy(input: &PlanInput, constraint: &PlacementConstraint) -> String {
    let remedy = match constraint.kind {
        // Both are bind-mounted folders that the service's replicas write to.
        ConstraintKind::WrittenFolder | ConstraintKind::NewFolder => "make it a volume".into(),
        ConstraintKind::NamedNode => "remove `place.node` or `node.hostname`".into(),
        kind => kind.removal_hint(&constraint.name),
    };
    let description = input.state.describe_placement_constraint(constraint);
    format!("{description} ({remedy})")
}

/// Returns why the volume `name` would keep its service from surviving the loss of its node.
/// `options` are the backup options that `project` is about to declare.
///
/// Returns `None` if the volume can fail over: it has a mirror, it is on a cloud disk that another
/// machine can attach, or it has `on_loss` and a backup to restore.
fn volume_obstacle(
    input: &PlanInput,
    project: &ProjectName,
    options: &BackupOptions,
    name: &str,
) -> Option<String> {
    if name.starts_with('/') {
        return Some(format!("it writes to the bind mount {name}, which must become a volume"));
    }
    let short = project.short_name(name);
    let settings = if project.owns(name) {
        options.for_volume(name)
    } else {
        input.state.volume_backup_options(name)
    };
    if settings.mirrors.is_some() || options.disks.contains_key(name) {
        return None;
    }
    let has_on_loss = settings.restore_after_ms.is_some();
    if !has_on_loss {
        return Some(format!("volume {short} has neither `on_loss` nor `mirrors`"));
    }
    let age_ms = input.state.volume(name).and_then(|volume| on_loss::backup_age_ms(input, volume));

    // A missing backup is no concern if backups are less than an hour apart.
    let comes_soon = settings.every_ms.is_some_and(|every_ms| every_ms < DAY_MS / 24);
    if age_ms.is_some() || comes_soon {
        return None;
    }
    Some(format!(
        "volume {short} has no backup yet (run `disco volume backup {}`)",
        shell::word(&short)
    ))
}

/// Returns an obstacle if the cluster has several nodes, but only one of them is eligible for
/// `spec`.
fn placement_obstacle(input: &PlanInput, service: &str, spec: &ServiceSpec) -> Option<String> {
    let state = input.state;
    let mut eligible = state.servers().filter(|node| state.may_run(node, service, spec));
    match (eligible.next(), eligible.next()) {
        (Some(only), None) if !state.has_one_server() => {
            Some(format!("only {} may run it", only.name))
        }
        _ => None,
    }
}
