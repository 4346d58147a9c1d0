//! Computes the links between the services of a stack (a Compose file). As with Docker, services on a common network find each other by
//! name.

use super::service::{Member, Network};
use std::collections::BTreeMap;

/// The host names that one service can use. Maps each name to the service that it refers to.
pub type Links = BTreeMap<String, String>;

/// The networks that other stacks can join. The outer key is the network's name and the inner key is a service's name. The value lists that
/// service's host names in the network.
pub type SharedNetworks = BTreeMap<String, BTreeMap<String, Vec<String>>>;

/// Returns the links of each service. `members`: each service's name inside the stack, with the service's networks.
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
