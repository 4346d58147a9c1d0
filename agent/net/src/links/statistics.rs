//! Connection statistics that the process `discod links` keeps for each link from one service to
//! another. `disco link why` shows them.

use super::{messages::LinksSettings, transport::lanes::LaneError};
use disco_model::{
    base::ids::NodeId,
    network::{
        link::LinkTable,
        switch::ConnectionCounts,
        table::{Ipv4Address, NetworkService, NetworkTable},
    },
};
use minicbor::{Decode, Encode};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// Stands in for the name of the calling service if the caller is outside the cluster.
pub(super) const OUTSIDE_CLIENT: &str = "";

/// The message of a failure is truncated to this length.
const REASON_BYTES_MAX: usize = 200;

/// What one node knows about the connections from one service to another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LinkStatistics {
    /// `service` is the full name of the calling service, and `target` is the full name of the
    /// called service. `service` is empty for visitors of a public port.
    #[n(0)]
    pub service: String,
    #[n(1)]
    pub target: String,
    /// Connections that are open now.
    #[n(2)]
    pub open: u64,
    /// `opened` counts the connections that have reached a task since the process started. `failed`
    /// counts the connections that reached no task.
    #[n(3)]
    pub opened: u64,
    #[n(4)]
    pub failed: u64,
    /// The newest failure, and how long ago it was, in milliseconds.
    #[n(5)]
    pub last_failure: Option<(String, u64)>,
    /// How many tasks of the target accept connections now. `ports` lists their ports.
    #[n(6)]
    pub tasks: u32,
    #[n(7)]
    pub ports: Vec<u16>,
    /// For how many milliseconds all new connections have been failing. `None`: the latest
    /// connection reached a task.
    #[n(8)]
    pub failing_ms: Option<u64>,
}

#[derive(Clone, Default)]
struct Counts {
    open: u64,
    opened: u64,
    failed: u64,
    last_failure: Option<(String, Instant)>,
    failing_since: Option<Instant>,
}

/// What the proxy has seen. Only allowed pairs have an entry, so the number of entries is limited.
#[derive(Default)]
pub(super) struct ProxyStatistics(BTreeMap<(String, String), Counts>);

impl ProxyStatistics {
    fn counts_mut(&mut self, service: &str, target: &str) -> &mut Counts {
        self.0.entry((service.to_owned(), target.to_owned())).or_default()
    }

    pub(super) fn record_opened(&mut self, service: &str, target: &str) {
        let counts = self.counts_mut(service, target);
        (counts.open, counts.opened) = (counts.open + 1, counts.opened + 1);
        counts.failing_since = None;
    }

    pub(super) fn record_closed(&mut self, service: &str, target: &str) {
        let counts = self.counts_mut(service, target);
        counts.open = counts.open.saturating_sub(1);
    }

    /// Records a failed attempt to connect to a task. `is_last`: no other task was left to try.
    pub(super) fn record_failure(
        &mut self,
        service: &str,
        target: &str,
        reason: &str,
        is_last: bool,
    ) {
        let counts = self.counts_mut(service, target);
        counts.failed += u64::from(is_last);
        counts.failing_since = counts.failing_since.or(is_last.then(Instant::now));
        counts.note_failure(reason, Instant::now());
    }

    /// Forgets the links that do not exist any more.
    pub(super) fn retain_links(&mut self, exists: impl Fn(&str, &str) -> bool) {
        self.0.retain(|(service, target), counts| counts.open > 0 || exists(service, target));
    }

    /// Returns the statistics of each link (a calling service and its target), even an unused link.
    /// Two services that merely share a network are listed once one has called the other.
    ///
    /// A connection travels in one of two ways. Either this process proxies it and counts it in
    /// `self`, or the kernel routes its packets and counts it in `traffic`. Routed packets reach
    /// other nodes through tunnels, and `failure_of` returns the error of a node's tunnel ("lane")
    /// if it cannot be opened.
    pub(super) fn list(
        &self,
        setting: &LinksSettings,
        traffic: &[ConnectionCounts],
        failure_of: impl Fn(NodeId) -> Option<LaneError>,
    ) -> Vec<LinkStatistics> {
        // `setting` is the proxy's configuration: this node's id, and the table of links.
        let table = &setting.table;
        // Work on a copy of the counters, a map whose keys are `(calling service, target)`.
        let mut combined = ProxyStatistics(self.0.clone());
        combined.add_declared_links(setting);
        if let Some(network) = &table.network {
            combined.add_routed_connections(network, setting.node, traffic);
            for (link, counts) in &mut combined.0 {
                let (_, target) = link;
                let Some(target_service) = network.services.get(target) else { continue };
                if target_service.is_proxied {
                    // The kernel's counters may date from when the service was still routed. They
                    // must not hide a failure that the proxy sees now.
                    let proxy_failing_since = self.0.get(link).and_then(|own| own.failing_since);
                    counts.failing_since = proxy_failing_since.or(counts.failing_since);
                } else {
                    // Only services that are not proxied depend on the packet tunnels.
                    counts.add_tunnel_failures(target, target_service, &failure_of);
                }
            }
        }
        let links = combined.0.into_iter();
        links
            .map(|((service, target), counts)| counts.into_statistics(service, target, table))
            .collect()
    }

    /// Adds an empty entry for each declared link and each public service that has no entry yet.
    fn add_declared_links(&mut self, setting: &LinksSettings) {
        let table = &setting.table;
        // `counts_mut` creates a missing entry. Begin with the links that this proxy listens for.
        for link in &table.links {
            self.counts_mut(&link.service, &link.target);
        }
        // The links of services in the container network.
        if let Some(network) = &table.network {
            for (name, service) in local_services(network, setting.node) {
                for target in service.links.values() {
                    self.counts_mut(name, target);
                }
            }
        }
        // The services that are public through a port, or through the HTTP proxy (`ingress`).
        let port_targets = table.all_published().map(|port| &port.target);
        for target in port_targets.chain(&table.ingress) {
            self.counts_mut(OUTSIDE_CLIENT, target);
        }
    }

    /// Adds the connections that the kernel has routed without the proxy. They are counted by IP
    /// address, so this looks up the services that own the addresses.
    fn add_routed_connections(
        &mut self,
        network: &NetworkTable,
        local_node: NodeId,
        traffic: &[ConnectionCounts],
    ) {
        for connections in traffic {
            let caller = match connections.from {
                Some(address) => owner(local_services(network, local_node), address),
                None => Some(OUTSIDE_CLIENT),
            };
            let Some(caller) = caller else { continue };
            let Some(target) = owner(network.services.iter(), connections.to) else { continue };
            if caller == OUTSIDE_CLIENT || network.allows(caller, target) {
                self.counts_mut(caller, target).add_routed_traffic(connections, target);
            }
        }
    }
}

/// Returns the services that have a task on `local_node`, with their names.
fn local_services(
    network: &NetworkTable,
    local_node: NodeId,
) -> impl Iterator<Item = (&String, &NetworkService)> {
    network.services.iter().filter(move |(_, service)| {
        service.task_addresses.iter().any(|task| task.node == local_node)
    })
}

/// Returns the name of the service whose address blocks contain `address`.
fn owner<'a>(
    mut members: impl Iterator<Item = (&'a String, &'a NetworkService)>,
    address: Ipv4Address,
) -> Option<&'a str> {
    members
        .find(|(_, member)| member.blocks.contains(&address.block()))
        .map(|(name, _)| name.as_str())
}

impl Counts {
    fn note_failure(&mut self, reason: &str, at: Instant) {
        if self.last_failure.as_ref().is_none_or(|(_, last)| *last <= at) {
            self.last_failure =
                Some((reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned(), at));
        }
    }

    /// Merges the kernel's counters (`traffic`) into this link's statistics. A connection to the
    /// service `target` is either proxied or routed by the kernel, and so far `self` covers only
    /// the proxied ones.
    fn add_routed_traffic(&mut self, traffic: &ConnectionCounts, target: &str) {
        let instant_ago = |ms| Instant::now().checked_sub(Duration::from_millis(ms));
        if let Some((port, age_ms)) = traffic.last_refusal
            && let Some(refused_at) = instant_ago(age_ms)
        {
            let reason = format!("no task of {target} accepted the connection on port {port}");
            self.note_failure(&reason, refused_at);
        }
        // If the proxied connections work, the link is not failing. Otherwise the kernel's counters
        // alone decide: the link has been failing since its routed connections began to be refused.
        let proxied_connections_work = self.opened > 0 && self.failing_since.is_none();
        self.failing_since = if proxied_connections_work {
            None
        } else {
            traffic.refused_for_ms.and_then(instant_ago)
        };
        // `open` counts the current connections, and `opened` all connections so far.
        self.open += traffic.open;
        self.opened += traffic.opened;
        self.failed += traffic.refused;
    }

    /// Converts the counts of the link from `service` to `target` into the form that is sent to the
    /// daemon, and adds the target's current tasks and ports from `table`.
    fn into_statistics(self, service: String, target: String, table: &LinkTable) -> LinkStatistics {
        let age_max = Duration::from_secs(u32::MAX.into());
        let age_ms = |at: Instant| at.elapsed().min(age_max).as_millis() as u64;
        let endpoints = match table.targets.get(&target) {
            Some(destination) => &destination.endpoints[..],
            None => &[],
        };
        let ports: BTreeSet<u16> =
            endpoints.iter().flat_map(|endpoint| endpoint.ports.keys().copied()).collect();
        LinkStatistics {
            open: self.open,
            opened: self.opened,
            failed: self.failed,
            last_failure: self.last_failure.map(|(reason, at)| (reason, age_ms(at))),
            failing_ms: self.failing_since.map(age_ms),
            tasks: endpoints.len() as u32,
            ports: ports.into_iter().collect(),
            service,
            target,
        }
    }

    /// Records a failure for each task of the service `target` that is on an unreachable node.
    /// `failure_of` says why the packet tunnel to a node has failed. The kernel's connection counts
    /// cannot show such failures, because the packets are simply lost.
    fn add_tunnel_failures(
        &mut self,
        target: &str,
        service: &NetworkService,
        failure_of: impl Fn(NodeId) -> Option<LaneError>,
    ) {
        // Only the `backends` get new connections.
        let serving_tasks = service
            .task_addresses
            .iter()
            .filter(|task_address| service.backends.contains(&task_address.address));
        let failed: Vec<_> = serving_tasks
            .filter_map(|task_address| Some((task_address.task.0, failure_of(task_address.node)?)))
            .collect();
        for (task, failure) in &failed {
            self.note_failure(
                &format!("task {target}.{task}: cannot reach its node: {}", failure.reason),
                failure.last,
            );
        }

        // If all tasks are unreachable, the link has been failing since the last of them became so.
        if failed.len() == service.backends.len() {
            let all_failing_since = failed.iter().map(|(_, failure)| failure.since).max();
            self.failing_since = self.failing_since.or(all_failing_since);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routed_traffic_clears_a_failure_of_the_proxy_only_if_the_target_is_routed() {
        let block = Ipv4Address(0x0a00_0000).block();
        let traffic = [ConnectionCounts { to: block, opened: 7, ..ConnectionCounts::default() }];
        let mut statistics = ProxyStatistics::default();
        let is_last = true;
        statistics.record_failure(OUTSIDE_CLIENT, "web", "connection refused", is_last);

        for is_proxied in [true, false] {
            let web =
                NetworkService { blocks: vec![block], is_proxied, ..NetworkService::default() };
            let network = NetworkTable {
                services: [("web".to_owned(), web)].into(),
                ..NetworkTable::default()
            };
            let table = LinkTable { network: Some(network), ..LinkTable::default() }.into();
            let setting = LinksSettings { node: NodeId(1), host: String::new(), table };
            let links = statistics.list(&setting, &traffic, |_| None);
            assert_eq!((links[0].opened, links[0].failing_ms.is_some()), (7, is_proxied));
        }
    }
}
