//! Finds the published ports that bypass the protection of a route.
//!
//! A route's `password`, `allow` or `auth` applies only in the ingress. If the route's port is also
//! published at all addresses, everybody reaches the service without it. A port that names one
//! address is open on purpose, and is no bypass.

use crate::logic::state::State;
use disco_model::{
    network::public::PublicName,
    problem::Problem,
    projects::{project::ProjectName, script::Declaration},
    refusal::RefusalReason,
    services::service::{PortSpec, ServiceSpec, service_of_one_off},
};
use std::collections::BTreeMap;

/// Specs by the full names of their services.
pub(crate) type Specs = BTreeMap<String, ServiceSpec>;

struct Bypass {
    /// The service that publishes the port.
    service: String,
    /// The name of the protected route.
    route: PublicName,
    /// The published port.
    port: u16,
    /// The port on which the task listens.
    target: u16,
    has_own_network: bool,
}

impl Bypass {
    fn into_reason(self) -> RefusalReason {
        let Bypass { service, route, port, target, has_own_network } = self;
        let route = route.to_string();
        RefusalReason::PortBypassesRoute { service, route, port, target, has_own_network }
    }
}

/// Returns the first bypass that `services` would add. `deployed` supplies the services that the
/// project has had so far.
///
/// A bypass is not new if the same published port already bypasses the protection of that path. So
/// such a site can still change its domain, or the names of its services.
pub(crate) fn new_bypass(
    state: &State,
    services: &Specs,
    deployed: impl FnOnce() -> Specs,
) -> Option<RefusalReason> {
    let found = of_all(state, services);
    if found.is_empty() {
        return None;
    }
    let existing = of_all(state, &deployed());
    let is_new = |new: &Bypass| {
        !existing.iter().any(|old| old.port == new.port && old.route.covers(&new.route.path))
    };
    found.into_iter().find(is_new).map(Bypass::into_reason)
}

/// Returns a problem for each port that bypasses a route now.
pub(crate) fn bypass_problems(state: &State) -> Vec<Problem> {
    let running = state.services.values().filter(|service| {
        service.manual_stop.is_none() && service_of_one_off(&service.name).is_none()
    });
    let mut by_port = BTreeMap::new();
    for service in running {
        for bypass in of_service(state, &Specs::new(), &service.name, service.spec()) {
            by_port.entry((bypass.service.clone(), bypass.port)).or_insert(bypass);
        }
    }
    let problem = |Bypass { service, route, port, target, has_own_network }| {
        let route = route.to_string();
        Problem::PortBypassesRoute { service, route, port, target, has_own_network }
    };
    by_port.into_values().map(problem).collect()
}

/// Warns of each service that listens in the node's network behind a protected route. Only the
/// node's firewall can close such a port, and Disco does not know its rules.
pub(crate) fn ports_in_node_network(
    project: &ProjectName,
    declaration: &Declaration,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, spec) in &declaration.services {
        if spec.has_own_network() || spec.network_owner().is_some() {
            continue;
        }
        let protected = spec.protected_ports();
        if spec.ports.iter().any(|port| !port.udp && protected.contains(&port.port)) {
            warnings.push(format!(
                "service `{}` protects its route, but it uses the node's network: close its port \
                 in the firewall",
                project.short_name(name)
            ));
        }
    }
    warnings
}

fn of_all(state: &State, services: &Specs) -> Vec<Bypass> {
    services.iter().flat_map(|(name, spec)| of_service(state, services, name, spec)).collect()
}

/// Returns the bypasses of the routes of the service `name`. The specs in `declared` take precedence
/// over those in the state.
fn of_service(state: &State, declared: &Specs, name: &str, spec: &ServiceSpec) -> Vec<Bypass> {
    let Some(public) = &spec.public else { return Vec::new() };

    // A service in another service's network is also reached at the ports of that service.
    let network_owner = spec.network_owner().and_then(|owner| {
        let deployed = || Some(state.services.get(owner)?.spec());
        Some((owner, declared.get(owner).or_else(deployed)?))
    });
    let first_port = spec.ports.iter().find(|port| !port.udp).map(|port| port.port);

    let mut found = Vec::new();
    for route in public.all_routes().iter().filter(|route| route.is_protected()) {
        let Some(target) = route.port.or(first_port) else { continue };
        for (service, publisher) in [(name, spec)].into_iter().chain(network_owner) {
            let to_target = publisher.ports.iter().filter(|port| port.port == target);
            for port in to_target.filter_map(|port| open_to_everybody(state, port)) {
                found.extend(route.names.iter().map(|route| Bypass {
                    service: service.to_owned(),
                    route: route.clone(),
                    port,
                    target,
                    has_own_network: publisher.has_own_network(),
                }));
            }
        }
    }
    found
}

/// Returns the published number of a TCP `port`, if it opens at all addresses.
fn open_to_everybody(state: &State, port: &PortSpec) -> Option<u16> {
    let is_at_all_addresses = match port.address() {
        Some(address) => address.is_unspecified(),
        // A node on the user's own machine opens such a port only at its loopback address.
        None => state.has_non_loopback_nodes(),
    };
    if is_at_all_addresses && !port.udp { port.public } else { None }
}
