//! What the loss of a node would cost, and what keeps services from surviving it.

pub(super) mod forecast;
pub(super) mod obstacles;
mod rehearsal;

use crate::logic::state::State;
use disco_model::{
    services::service::ServiceSpec,
    volumes::ties::{Tie, TieKind},
};
use std::collections::{BTreeMap, BTreeSet};

type Specs<'a> = BTreeMap<&'a str, &'a ServiceSpec>;

/// The services that this one cannot work without, also through further services.
fn dependencies<'a>(spec: &'a ServiceSpec, all: &Specs<'a>) -> BTreeSet<&'a str> {
    let mut open = vec![spec];
    let mut found = BTreeSet::new();
    while let Some(spec) = open.pop() {
        for name in spec.awaited().chain(spec.linked()).chain(spec.auth_services()) {
            if found.insert(name) {
                open.extend(all.get(name).copied());
            }
        }
    }
    // Many Compose files name their database only in a variable.
    let names_a_store = found.iter().filter_map(|name| all.get(name)).any(|other| is_store(other));
    if spec.public.is_some() && !names_a_store {
        found.extend(stores_beside(spec, all));
    }
    found
}

fn is_store(spec: &ServiceSpec) -> bool {
    spec.public.is_none() && spec.schedule.is_none() && spec.data().next().is_some()
}

/// The services with data that this one can call through its networks.
fn stores_beside<'a>(spec: &ServiceSpec, all: &Specs<'a>) -> Vec<&'a str> {
    let is_own = |network: &str| spec.network_names().any(|own| own == network);
    let stores =
        all.iter().filter(|(_, other)| is_store(other) && other.network_names().any(is_own));
    stores.map(|(name, _)| *name).collect()
}

/// What the service has on certain nodes besides volumes, and would lack on any other. If such a tie
/// is not firm, the service starts there all the same.
fn irreplaceable(state: &State, service: &str, spec: &ServiceSpec) -> Vec<Tie> {
    let mut ties = state.ties(service, spec);
    for tie in ties.iter_mut().filter(|tie| tie.kind == TieKind::Folder) {
        let whole = state.whole_copies(&tie.name, &tie.nodes);
        if !whole.is_empty() {
            tie.nodes = whole;
        }
    }
    ties.retain(|tie| match tie.kind {
        TieKind::Volume | TieKind::Home => false,
        // Each of its nodes has other files.
        TieKind::WrittenFolder => true,
        _ => tie.nodes.len() == 1,
    });
    ties
}
