//! Forecasts which services would be down if a node failed.
//!
//! The leader makes the forecast. This module adds DNS lookups of the services' public domain
//! names, because a name that resolves only to the failed node would be unreachable. The lookups
//! run on the user's machine, since a node's resolver may give other answers than the public DNS.

use crate::{
    cluster::client::Client,
    render::losses::{self, DnsTarget, Loss},
    terminal::text::host_of,
};
use proto::v1;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, ToSocketAddrs as _},
    time::{Duration, Instant},
};

/// How often `disco ui` requests a new forecast.
pub(super) const REFRESH: Duration = Duration::from_secs(10);
const FORECAST_TIMEOUT: Duration = Duration::from_secs(5);
const DNS_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of DNS lookups for one forecast, because each lookup takes a thread.
const DNS_THREADS_MAX: usize = 64;

/// Returns the notes for `disco status` about what the loss of a node would break. A cluster with a
/// single node gets none.
pub(super) async fn notes(client: &mut Client, status: &v1::Status) -> Vec<String> {
    if status.servers().count() < 2 {
        return Vec::new();
    }
    match proto::with_timeout(FORECAST_TIMEOUT, ask(client, status, None)).await {
        Some(forecasts) => {
            forecasts.map(|forecasts| losses::notes(status, &forecasts)).unwrap_or_default()
        }
        None => {
            vec!["timed out waiting for the leader to report the impact of losing a node".into()]
        }
    }
}

/// Asks the leader for a forecast of what would break if `node` failed. If `node` is `None`, asks
/// for one forecast per node.
///
/// Each returned `Loss` holds a forecast and the results of DNS lookups. Those show whether a
/// public domain name points to the node that would fail.
///
/// Returns `None` if no leader answers, the leader runs an earlier release, or the user lacks the
/// permission.
pub(super) async fn ask(
    client: &mut Client,
    status: &v1::Status,
    node: Option<&v1::Node>,
) -> Option<Vec<Loss>> {
    status.leader.as_ref()?;
    let forecasts = client.losses(node).await.ok()?;

    // Resolve the public names and the nodes' addresses, to see which nodes each name points to.
    let host = |node: &v1::Node| {
        let address = status.public_node_addresses.get(&node.id).unwrap_or(&node.address);
        host_of(address).trim_matches(['[', ']']).to_owned()
    };
    let hosts: BTreeMap<String, String> =
        status.nodes.iter().map(|node| (node.id.clone(), host(node))).collect();
    // `fixed_names` are the domain names that the cluster would not repoint to another node.
    let names: BTreeSet<&String> =
        forecasts.iter().flat_map(|forecast_entry| &forecast_entry.fixed_names).collect();
    // Public DNS is irrelevant for a cluster that runs entirely on this machine.
    let is_local = hosts.values().all(|host| host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()));
    if names.is_empty() || is_local {
        return Some(
            forecasts.into_iter().map(|forecast| Loss { forecast, names: Vec::new() }).collect(),
        );
    }
    let resolved = look_up(hosts.values().chain(names).cloned().collect()).await;
    let points_to =
        |name: &String, node: &v1::Node| match (resolved.get(name), resolved.get(&hosts[&node.id]))
        {
            (Some(name_ips), Some(node_ips)) => !name_ips.is_disjoint(node_ips),
            _ => false,
        };

    let mut losses = Vec::new();
    for forecast in forecasts {
        let failing_id = forecast.node.to_string();
        let names = forecast.fixed_names.iter().map(|name| {
            (name.clone(), dns_target(status, &failing_id, |node| points_to(name, node)))
        });
        losses.push(Loss { names: names.collect(), forecast });
    }
    Some(losses)
}

/// Says whether a domain name would still work if the node `failing_id` failed. `points_to` tells
/// whether the name resolves to a given node.
fn dns_target(
    status: &v1::Status,
    failing_id: &str,
    points_to: impl Fn(&v1::Node) -> bool,
) -> DnsTarget {
    let targets = || status.nodes.iter().filter(|node| points_to(node));
    let reaches_failing_node = targets().any(|node| node.id == failing_id);
    // A node that is lost already cannot take over.
    let reaches_survivor =
        targets().any(|node| node.id != failing_id && !node.is(proto::states::NodeState::Lost));
    match (reaches_failing_node, reaches_survivor) {
        (true, false) => DnsTarget::OnlyThisNode,
        (true, true) => DnsTarget::AlsoHere,
        (false, true) => DnsTarget::Elsewhere,
        (false, false) => DnsTarget::Unknown,
    }
}

/// Resolves the hosts concurrently. Omits the names that are not resolved in time, and all names
/// after the first `DNS_THREADS_MAX`.
async fn look_up(hosts: Vec<String>) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let mut resolved = BTreeMap::new();
    let mut lookups = Vec::new();
    for host in hosts {
        if let Ok(ip) = host.parse::<IpAddr>() {
            resolved.insert(host, BTreeSet::from([ip]));
        } else if lookups.len() < DNS_THREADS_MAX {
            lookups.push((host.clone(), smol::unblock(move || (host, 0).to_socket_addrs())));
        }
    }
    let began = Instant::now();
    for (host, lookup) in lookups {
        let time_left = DNS_TIMEOUT.saturating_sub(began.elapsed());
        if let Some(Ok(addresses)) = proto::with_timeout(time_left, lookup).await {
            resolved.insert(host, addresses.map(|address| address.ip()).collect());
        }
    }
    resolved
}
