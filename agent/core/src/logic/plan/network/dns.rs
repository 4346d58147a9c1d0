//! Maintains DNS records for the cluster. With the option `dns`, the public host names of services
//! point to the nodes that serve public traffic. The name in the option `seeds`, through which
//! nodes and clients find the cluster, points to the managers.
//!
//! A new leader sets all records. It then sets those that change, and repeats each once an hour.
//! The replicated state lists every name that has records, so that even a later leader can delete
//! them when the name is no longer public.

use crate::logic::plan::{Decision, PlanInput, PlannedCall, observations::CallKey};
use core::net::IpAddr;
use disco_model::{
    cluster::node::{NodeRecord, NodeState},
    command::Command,
    problem::Problem,
};
use std::collections::{BTreeMap, BTreeSet};

/// Takes one step towards the desired DNS records, unless the cluster manages none or a DNS call is
/// in progress.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let state = input.state;
    let manages_records = state.sets_dns() || state.published_name().is_some();
    if state.destroying
        || !manages_records
        || !input.observed.may_call(CallKey::Dns, input.now.mono)
    {
        return;
    }
    if let Some(desired) = DesiredRecords::new(input) {
        decisions.extend(next_step(input, &desired));
    }
}

/// The names that should have DNS records, and the addresses for them.
struct DesiredRecords<'a> {
    names: BTreeSet<&'a str>,
    /// The one of `names` that points to the managers. All others point to the ingress nodes.
    seeds_name: Option<&'a str>,
    ingress_addresses: Vec<IpAddr>,
    manager_addresses: Vec<IpAddr>,
}

impl<'a> DesiredRecords<'a> {
    /// Returns `None` until the provider has reported the addresses of all nodes concerned.
    fn new(input: &PlanInput<'a>) -> Option<DesiredRecords<'a>> {
        let state = input.state;
        let ingress_addresses = addresses(input)?;
        let manager_addresses = addresses_of(input, published_managers(input))?;
        let seeds_name = state.published_name();
        let mut names = if state.sets_dns() { state.public_hosts() } else { BTreeSet::new() };
        names.extend(seeds_name);
        Some(DesiredRecords { names, seeds_name, ingress_addresses, manager_addresses })
    }

    /// Returns the addresses to which `name` should point. An obsolete name gets none.
    fn addresses_for(&self, name: &str) -> &[IpAddr] {
        if !self.names.contains(name) {
            &[]
        } else if self.seeds_name == Some(name) {
            &self.manager_addresses
        } else {
            &self.ingress_addresses
        }
    }
}

/// Returns the next step towards the `desired` records. A step sets the records of one name, or
/// updates the replicated list of names that have records.
fn next_step(input: &PlanInput, desired: &DesiredRecords) -> Option<Decision> {
    let (state, dns, now) = (input.state, &input.observed.dns, input.now.mono);
    // The replicated state lists the names that have records. Ignore that list if the option `dns`
    // has been removed, because the records can then no longer be deleted.
    let no_names = BTreeSet::new();
    let listed_names =
        if state.sets_dns() { state.dns_names.as_ref().unwrap_or(&no_names) } else { &no_names };
    let all_names: BTreeSet<&str> =
        desired.names.iter().copied().chain(listed_names.iter().map(String::as_str)).collect();
    let (up_to_date, outdated): (Vec<&str>, Vec<&str>) = all_names
        .into_iter()
        .partition(|name| dns.is_up_to_date(name, desired.addresses_for(name), now));
    let is_obsolete = |name: &str| !desired.names.contains(name);

    // An obsolete name is up to date once its records are deleted. Then drop it from the list.
    let deleted_name = up_to_date.into_iter().find(|name| is_obsolete(name));
    if let Some(name) = deleted_name {
        return Some(Decision::Propose(Command::DnsName { name: name.to_owned(), is_set: false }));
    }

    // If a desired name has no address now, keep its old records, which are better than none. Of
    // the other names, take the one that has waited longest, so that a failing name cannot starve
    // the rest.
    let name = outdated
        .into_iter()
        .filter(|name| is_obsolete(name) || !desired.addresses_for(name).is_empty())
        .filter(|name| dns.next_attempt_at(name) <= now)
        .min_by_key(|name| dns.next_attempt_at(name))?;

    // Add the name to the list before creating its records, so that a later leader can delete them.
    // The exception is a name that the user's own function (`seeds.publish`) publishes.
    if !listed_names.contains(name) && !state.is_published_by_function(name) {
        return Some(Decision::Propose(Command::DnsName { name: name.to_owned(), is_set: true }));
    }
    let addresses = desired.addresses_for(name).to_vec();
    Some(Decision::Call(PlannedCall::Dns { name: name.to_owned(), addresses }))
}

/// Whether this name's records are about to be set. If so, callers should wait, because a resolver
/// that looks up the name too early caches the negative answer for minutes.
pub(super) fn is_about_to_be_set(input: &PlanInput, name: &str) -> bool {
    if !input.state.sets_dns() || input.observed.dns.were_tried(name) {
        return false;
    }
    match addresses(input) {
        Some(addresses) => !addresses.is_empty(),
        // The provider has not described the machines yet. A renewal does not wait for that: its
        // name has records, and the provider's API may be down for long.
        None => input.state.certificate(name).is_none_or(|record| record.issued.is_none()),
    }
}

/// Returns the IP addresses at which clients reach the cluster's public services, or `None` if the
/// provider has not reported all of them yet. Behind a home router these are private, so the user's
/// DNS function must publish the router's address instead.
fn addresses(input: &PlanInput) -> Option<Vec<IpAddr>> {
    addresses_of(input, ingress_nodes(input))
}

/// The live members of the Raft group, if the cluster publishes them. Learners count: they admit
/// nodes and answer `disco`, too.
fn published_managers<'a>(input: &'a PlanInput) -> impl Iterator<Item = &'a NodeRecord> {
    let nodes = input.state.published_name().into_iter().flat_map(|_| input.state.servers());
    nodes.filter(|node| {
        input.is_alive_and_reachable(node)
            && node.member.is_some_and(|seat| input.membership.contains(seat))
    })
}

/// Returns the sorted IP addresses to publish for `nodes`, or `None` if the provider has not
/// reported all of them yet. Nodes that have a host name instead of an address are omitted.
fn addresses_of<'a>(
    input: &PlanInput<'a>,
    nodes: impl Iterator<Item = &'a NodeRecord>,
) -> Option<Vec<IpAddr>> {
    let hosts: Vec<(&str, bool)> = nodes.map(|node| host_of(input, node)).collect::<Option<_>>()?;
    // Visitors from the internet cannot reach private addresses. So private addresses are used only
    // if no node has a public address.
    let has_public = hosts.iter().any(|(_, is_public)| *is_public);
    let reachable = hosts.into_iter().filter(|(_, is_public)| *is_public || !has_public);
    let mut addresses: Vec<IpAddr> = reachable.filter_map(|(host, _)| host.parse().ok()).collect();
    addresses.sort();
    addresses.dedup();
    Some(addresses)
}

/// The ready nodes that serve public names. Omits nodes that the leader cannot call, because
/// visitors probably cannot reach them either.
fn ingress_nodes<'a>(input: &'a PlanInput) -> impl Iterator<Item = &'a NodeRecord> {
    let is_ready =
        |node: &&NodeRecord| node.state == NodeState::Ready && input.unreachable_ms(node).is_none();
    input.state.servers().filter(is_ready).filter(|node| input.state.serves_public_names(node.id))
}

/// Whether this is a private address, which is not routed on the internet (RFC 1918, 3927, 4193,
/// 6598).
fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => {
            v4.is_loopback()
                || v4.is_private()
                || v4.is_link_local()
                || matches!(v4.octets(), [100, 64..128, ..])
        }
        IpAddr::V6(v6) => v6.is_loopback() || v6.is_unique_local() || v6.is_unicast_link_local(),
    }
}

/// Returns the host name or address at which clients reach `node`, without a port, and whether it
/// is public. For a provider's machine, prefers its public address, and returns `None` until the
/// provider has described it.
fn host_of<'a>(input: &PlanInput<'a>, node: &'a NodeRecord) -> Option<(&'a str, bool)> {
    let (address, is_public) = match input.state.instance_of(node.id) {
        Some(instance) if input.has_provider => {
            // Look the machine up in the provider's latest answers.
            let listed = input.observed.found(instance.operation)?;
            // `None` means not described yet. An empty string means that it has no public address.
            let public = listed.public_address.as_deref()?;
            if public.is_empty() { (listed.address.as_str(), false) } else { (public, true) }
        }
        _ => (node.address.as_str(), false),
    };
    // Remove the port, and the brackets around an IPv6 address.
    let without_port = address.rsplit_once(':').map_or(address, |(host, _port)| host);
    let host = without_port.trim_matches(['[', ']']);
    let is_public_ip = host.parse().is_ok_and(|address| !is_private(address));
    Some((host, is_public || is_public_ip))
}

/// Adds a problem for each name whose DNS records could not be set, and for each node that cannot
/// be listed in the records because it has a host name instead of an IP address.
pub(in crate::logic::plan) fn problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    let manages_records = input.state.sets_dns() || input.state.published_name().is_some();
    if !manages_records {
        return;
    }
    for (name, reason) in input.observed.dns.failures() {
        problems.push(Problem::DnsFails { name: name.into(), why: reason.into() });
    }

    let mut nodes_in_records = Vec::new();
    if input.state.sets_dns() {
        nodes_in_records.extend(ingress_nodes(input));
    }
    nodes_in_records.extend(published_managers(input));

    // A manager may also be an ingress node, so use a map to report each node once.
    let mut problem_by_node = BTreeMap::new();
    for node in nodes_in_records {
        if let Some((host, _is_public)) = host_of(input, node)
            && host.parse::<IpAddr>().is_err()
        {
            problem_by_node.insert(node.id, Problem::DnsNeedsAddress { node: node.name.clone() });
        }
    }
    problems.extend(problem_by_node.into_values());
}
