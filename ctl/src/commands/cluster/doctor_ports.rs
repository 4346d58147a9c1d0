//! The part of `disco doctor` that tries the nodes' TCP ports from this machine, as a visitor or a
//! stranger would.

use crate::{
    project::intent::Finding,
    render::status::is_ready,
    terminal::{message::Failure, text::host_of},
};
use disco_model::base::address_range::is_private_caller;
use proto::{Spawner, states::TaskState, v1, with_timeout};
use smol::Async;
use std::{
    collections::BTreeMap,
    net::{IpAddr, TcpStream, ToSocketAddrs as _},
};

const CONNECT_MAX: std::time::Duration = std::time::Duration::from_secs(3);
/// How many ports are probed at once. Each probe needs a socket, and macOS allows a process only
/// 256 open files by default.
const AT_ONCE: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Expected {
    /// The port must be reachable. The text says what needs it.
    Open(String),
    /// The port must not be reachable. The text is the name of the service behind it.
    Closed(String),
}

/// Connects from this machine to the TCP ports of the ready nodes. Returns a finding for each port
/// that must be open but does not answer, and for each port that is exposed although it is not
/// declared public.
pub(in crate::commands) async fn check(
    status: &v1::Status,
    usage: &v1::UsageReply,
    spawner: &Spawner,
) -> Vec<Finding> {
    let mut probes = Vec::new();
    for node in status.servers().filter(|node| is_ready(node) && !node.cannot_be_called) {
        let host = host_of(status.public_node_addresses.get(&node.id).unwrap_or(&node.address))
            .trim_matches(['[', ']'])
            .to_owned();
        let resolved = smol::unblock(move || {
            (host, 0)
                .to_socket_addrs()
                .ok()?
                .map(|address| address.ip())
                .min_by_key(IpAddr::is_ipv6)
        })
        .await;
        let Some(ip) = resolved.filter(|ip| !ip.is_loopback()) else { continue };

        // This machine may be unable to reach a private address, as in a cloud. So check the ports
        // of such an address only if the node's own port answers there.
        let node_port =
            node.address.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or_default();
        if !is_private_caller(ip) || answers(ip, node_port).await {
            // A private port may rightly answer within a private network or on the node's own
            // machine, so from there, check only the ports that must be open.
            let is_outsider = !is_private_caller(ip) && !disco_os::own_address::is_own(ip);
            let ports = expected(status, usage, node)
                .into_iter()
                .filter(|(_, expectation)| is_outsider || matches!(expectation, Expected::Open(_)));
            probes.extend(ports.map(|(port, expectation)| (node, ip, port, expectation)));
        }
    }

    // Probe the ports concurrently, in batches.
    let mut findings = Vec::new();
    for batch in probes.chunks(AT_ONCE) {
        let attempts: Vec<_> =
            batch.iter().map(|(_, ip, port, _)| spawner.0.spawn(answers(*ip, *port))).collect();
        for ((node, ip, port, expectation), answer) in batch.iter().zip(attempts) {
            findings.extend(judge(
                &format!("port {port} of node {} ({ip})", node.name),
                *port,
                expectation,
                answer.await,
            ));
        }
    }
    findings
}

async fn answers(ip: IpAddr, port: u16) -> bool {
    with_timeout(CONNECT_MAX, Async::<TcpStream>::connect((ip, port)))
        .await
        .is_some_and(|connected| connected.is_ok())
}

/// Returns the node's TCP ports, and whether each should be reachable. A public port is expected
/// only on the nodes that run its service, because other nodes may keep it closed on purpose.
///
/// `Open` holds a description of what needs the port, and `Closed` the name of the private service
/// behind it.
fn expected(
    status: &v1::Status,
    usage: &v1::UsageReply,
    node: &v1::Node,
) -> BTreeMap<u16, Expected> {
    let mut ports = BTreeMap::new();
    for service in &status.services {
        let runs_here = |task: &&v1::Task| task.node == node.id && task.is(TaskState::Running);
        for task in service.tasks.iter().filter(runs_here) {
            for (container_port, host_port) in &task.ports {
                // `ports_at` lists the ports that are open at another address than the node's.
                if task.ports_at.contains_key(container_port)
                    || is_udp_only(service, *container_port)
                {
                    continue;
                }
                let Ok(port) = u16::try_from(*host_port) else { continue };
                let expectation = if is_declared_public(status, *host_port) {
                    Expected::Open(format!("service {}", service.name))
                } else {
                    Expected::Closed(service.name.clone())
                };
                ports.insert(port, expectation);
            }
        }
    }

    // The HTTP and HTTPS ports of the ingress must be reachable too, because public domain names
    // lead there, or devices call there.
    let of_node = usage.nodes.iter().filter(|node_usage| node_usage.node == node.id);
    for ingress in of_node.flat_map(|node_usage| &node_usage.public) {
        let needed_by = caller_of(status, ingress);
        ports.extend([&ingress.http, &ingress.https].into_iter().filter_map(|address| {
            Some((address.rsplit_once(':')?.1.parse().ok()?, Expected::Open(needed_by.into())))
        }));
    }
    ports
}

/// Says for whom a node's `ingress` listens. For devices alone, it opens only its HTTPS port.
fn caller_of(status: &v1::Status, ingress: &v1::PublicPorts) -> &'static str {
    // The HTTP port is also missing if another program holds it.
    let has_names = status.services.iter().any(|service| !service.public.is_empty());
    let has_devices = status.nodes.iter().any(|node| node.uses_device_port);
    let is_for_devices = ingress.http.is_empty() && (has_devices || !has_names);
    if is_for_devices { "a device" } else { "a public name" }
}

/// Whether `service` declares this port, and only for UDP.
fn is_udp_only(service: &v1::Service, container_port: u32) -> bool {
    let declared = || service.ports.iter().filter(|it| it.port == container_port);
    declared().next().is_some() && declared().all(|it| it.protocol == "udp")
}

/// Whether the cluster opens this port of its nodes to the outside.
fn is_declared_public(status: &v1::Status, host_port: u32) -> bool {
    status.open_ports.iter().flat_map(|list| &list.ports).any(|it| it.port == host_port)
}

/// Returns a finding if the outcome of a connection attempt (`answers`) contradicts `expected`.
/// `port_label` names the port and its node in the message.
fn judge(port_label: &str, port: u16, expected: &Expected, answers: bool) -> Option<Finding> {
    match expected {
        Expected::Open(needed_by) if !answers => {
            let hint = format!(
                "check that the task listens, and that the firewalls of the machine and its \
                 provider allow the port (`ufw allow {port}/tcp`)"
            );
            Some(Finding::stop(
                "port_closed",
                Failure::negative(format!(
                    "{port_label} does not answer, but {needed_by} needs it"
                ))
                .hint(hint),
            ))
        }
        Expected::Closed(service) if answers => {
            let hint = "close it in the machine's firewall, or let the program listen at a private \
                        address; if the port should be open, set `public` in `ports`";
            Some(Finding::stop(
                "port_open",
                Failure::negative(format!(
                    "{port_label} exposes {service}, but is not declared public"
                ))
                .hint(hint),
            ))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_for_devices_is_not_blamed_on_a_public_name() {
        let only_https = v1::PublicPorts { https: "0.0.0.0:443".into(), ..Default::default() };
        let both = v1::PublicPorts { http: "0.0.0.0:80".into(), ..only_https.clone() };
        let mut status = v1::Status::default();
        assert_eq!(caller_of(&status, &only_https), "a device");

        status.services.push(v1::Service { public: vec!["a.org".into()], ..Default::default() });
        assert_eq!(caller_of(&status, &only_https), "a public name");
        status.nodes.push(v1::Node { uses_device_port: true, ..Default::default() });
        assert_eq!(caller_of(&status, &only_https), "a device");
        assert_eq!(caller_of(&status, &both), "a public name");
    }
}
