//! Names in a plan the servers' services that devices can reach, because the thief of a device can
//! reach them too.

use crate::logic::state::State;
use disco_model::{
    projects::{project::ProjectName, script::Declaration},
    services::service::ServiceSpec,
};
use std::collections::{BTreeMap, BTreeSet};

type Specs<'a> = BTreeMap<&'a str, &'a ServiceSpec>;

/// Returns a note if applying `declaration` lets devices reach more on the servers, and the service
/// `name` is the caller or the target.
pub(super) fn reach_note(
    state: &State,
    project: &ProjectName,
    declaration: &Declaration,
    name: &str,
) -> Option<String> {
    let deployed: Specs = state.services.iter().map(|(name, it)| (&**name, it.spec())).collect();
    let mut planned = deployed.clone();
    planned.retain(|name, _| !project.owns(name));
    planned.extend(declaration.services.iter().map(|(name, spec)| (&**name, spec)));

    let (before, after) = (reach(state, &deployed), reach(state, &planned));
    let list = |names: Vec<&str>| {
        Vec::from_iter(names.iter().map(|name| format!("`{}`", project.short_name(name))))
            .join(", ")
    };
    let gained = || after.difference(&before);
    if gained().any(|(caller, _)| *caller == name) {
        let targets = after.iter().filter(|(caller, _)| *caller == name).map(|(_, target)| *target);
        return Some(format!("its devices can reach {} on the servers", list(targets.collect())));
    }
    let callers = gained().filter(|(_, target)| *target == name).map(|(caller, _)| *caller);
    let callers = Vec::from_iter(callers);
    (!callers.is_empty()).then(|| format!("the devices that run {} can reach it", list(callers)))
}

/// Returns the pairs of a service of devices, and a service of servers that it may call.
fn reach<'a>(state: &State, specs: &Specs<'a>) -> BTreeSet<(&'a str, &'a str)> {
    // A service that shares another's network namespace has that one's address and connections.
    let owner =
        |name: &'a str| specs.get(name).and_then(|&spec| spec.network_owner()).unwrap_or(name);
    // No plan is shown when the first device enrols, so a service that waits for a node counts too.
    // The plan for a new cluster does not know its servers yet.
    let awaits_node = |name: &str, spec: &ServiceSpec| {
        !state.nodes.is_empty()
            && state.may_run_on_devices(name, spec)
            && !state.has_servers_for(name, spec)
    };
    let (of_devices, of_servers): (Specs, Specs) = specs
        .iter()
        .partition(|(name, spec)| state.is_device_service(name, spec) || awaits_node(name, spec));

    let mut pairs = BTreeSet::new();
    for (caller, spec) in of_devices {
        let shares_network = |other: &ServiceSpec| {
            other.network_names().any(|theirs| spec.network_names().any(|ours| ours == theirs))
        };
        // A device connects to an external address itself.
        for (&target, _) in of_servers.iter().filter(|(_, spec)| spec.external.is_none()) {
            if spec.link_targets().any(|linked| owner(linked) == owner(target))
                || specs.get(owner(target)).is_some_and(|spec| shares_network(spec))
            {
                pairs.insert((caller, target));
            }
        }
    }
    pairs
}
