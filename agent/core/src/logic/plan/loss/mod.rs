//! What the loss of a node would cost, and what keeps services from surviving it.

pub(super) mod forecast;
pub(super) mod obstacles;
mod rehearsal;

use crate::logic::state::State;
use disco_model::{
    services::service::ServiceSpec,
    volumes::ties::{ConstraintKind, PlacementConstraint},
};
use std::collections::{BTreeMap, BTreeSet};

type Specs<'a> = BTreeMap<&'a str, &'a ServiceSpec>;

/// Returns the names of the services that `spec` cannot work without, directly or indirectly: those
/// it waits for, links to, or authenticates its clients with. `all` has the known services by name.
fn dependencies<'a>(spec: &'a ServiceSpec, all: &Specs<'a>) -> BTreeSet<&'a str> {
    let mut pending = vec![spec];
    let mut needed = BTreeSet::new();
    while let Some(spec) = pending.pop() {
        for name in spec.start_dependencies().chain(spec.link_targets()).chain(spec.auth_services())
        {
            if needed.insert(name) {
                pending.extend(all.get(name).copied());
            }
        }
    }

    // Many Compose files name their database only in an environment variable. So if a public
    // service names no stateful service, assume that it needs all those in its networks.
    let names_a_database = needed
        .iter()
        .filter_map(|name| all.get(name))
        .any(|dependency| looks_like_database(dependency));
    if spec.public.is_some() && !names_a_database {
        needed.extend(databases_in_same_network(spec, all));
    }
    needed
}

fn looks_like_database(spec: &ServiceSpec) -> bool {
    spec.public.is_none() && spec.schedule.is_none() && spec.stateful_mounts().next().is_some()
}

/// Returns the services that share a network with `spec` and look like a database: they have data,
/// are not public, and have no schedule.
fn databases_in_same_network<'a>(spec: &ServiceSpec, all: &Specs<'a>) -> Vec<&'a str> {
    let is_shared = |network: &str| spec.network_names().any(|joined| joined == network);
    let stores = all.iter().filter(|(_, candidate)| {
        looks_like_database(candidate) && candidate.network_names().any(is_shared)
    });
    stores.map(|(name, _)| *name).collect()
}

/// Returns the service's placement constraints that no second node could satisfy, such as a bind
/// mount or a device that only one node has. If that node is lost, the service either stays down,
/// or starts elsewhere without the thing that it needs.
fn irreplaceable_constraints(
    state: &State,
    service: &str,
    spec: &ServiceSpec,
) -> Vec<PlacementConstraint> {
    // `ties` returns all constraints. Each lists the nodes that have what the service needs.
    let mut constraints = state.ties(service, spec);

    // Users copy bind-mounted folders between nodes themselves, and a copy may be unfinished. Count
    // only the nodes with a complete copy, if there are any.
    for folder in constraints.iter_mut().filter(|it| it.kind == ConstraintKind::Folder) {
        let complete_copies = state.nodes_with_complete_copy(&folder.name, &folder.nodes);
        if !complete_copies.is_empty() {
            folder.nodes = complete_copies;
        }
    }
    constraints.retain(|constraint| match constraint.kind {
        // Volumes may fail over, so they are checked separately. `Home` only says which node the
        // service prefers, and does not keep it from running elsewhere.
        ConstraintKind::Volume | ConstraintKind::Home => false,
        // Each replica writes its own files to this folder. So even if several nodes have the
        // folder, none of them has the files of another.
        ConstraintKind::WrittenFolder => true,
        _ => constraint.nodes.len() == 1,
    });
    constraints
}
