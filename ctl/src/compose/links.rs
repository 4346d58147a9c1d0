//! Computes the links between the services of a stack (a Compose file). As with Docker, services on a common network find each other by
//! name.

use super::service::{Member, Network};
use std::collections::BTreeMap;

/// The host names that one service can use. Maps each name to the service that it refers to.
pub type Links = BTreeMap<String, String>;

/// The networks that other stacks can join. Maps network name to service name to the service's host names in that network.
pub type SharedNetworks = BTreeMap<String, BTreeMap<String, Vec<String>>>;

/// The links of each service. `members`: the services' names inside the stack, and their networks.
pub fn between(members: &[(&str, &Member)], full_name: &dyn Fn(&str) -> String) -> Vec<Links> {
    let links_of = |(name, member): &(&str, &Member)| {
        let mut links = Links::new();
        let calls = member.calls.iter().map(|(alias, target)| (alias.clone(), full_name(target)));
        let common = |network: &Network| member.networks.iter().any(|own| own.name == network.name);
        let others = members.iter().filter(|(other, _)| other != name);
        let reachable = others
            .flat_map(|(other, member)| member.networks.iter().filter(|network| common(network)).map(move |network| (other, network)));
        let reachable: Vec<(&&str, &Network)> = reachable.collect();
        // The name of a service takes precedence over the alias of another service.
        let names = reachable.iter().map(|(other, _)| ((**other).to_owned(), full_name(other)));
        let aliases = reachable.iter().flat_map(|(other, network)| network.names.iter().map(|alias| (alias.clone(), full_name(other))));
        for (alias, service) in calls.chain(names).chain(aliases).filter(|(alias, _)| alias != name) {
            links.entry(alias).or_insert(service);
        }
        links
    };
    members.iter().map(links_of).collect()
}

pub fn shared(members: &[(&str, &Member)], full_name: &dyn Fn(&str) -> String) -> SharedNetworks {
    let mut shared = SharedNetworks::new();
    for (name, member) in members {
        for network in member.networks.iter().filter(|network| network.is_shared) {
            shared.entry(network.name.clone()).or_default().insert(full_name(name), network.names.clone());
        }
    }
    shared
}
