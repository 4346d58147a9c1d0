//! Reads the published ports of a Docker container, and converts them to a service's `ports`
//! option.
//!
//! When a Compose stack is migrated from Docker to the cluster, each service publishes the ports
//! that its container really had, even if the Compose file says something else.

use super::inventory::text;
use crate::cluster::taken_over::list;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv6Addr},
};

/// A port of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostPort {
    pub number: u16,
    pub is_udp: bool,
    pub at: IpAddr,
}

impl HostPort {
    /// Returns the host ports in Docker's `Ports` or `PortBindings`, except those that Docker
    /// assigns at startup.
    pub fn all_in(bindings: &Value) -> Vec<HostPort> {
        let mut all = Vec::new();
        for (port, bound) in bindings.as_object().into_iter().flatten() {
            for binding in list(Some(bound)) {
                if let Ok(number @ 1..) = text(&binding["HostPort"]).parse::<u16>() {
                    let at = address(&binding["HostIp"]);
                    all.push(HostPort { number, is_udp: port.ends_with("/udp"), at });
                }
            }
        }
        all
    }

    /// Returns the host port that an entry of the option `ports` publishes.
    pub fn of_option(entry: &Value) -> Option<HostPort> {
        let number = entry["public"].as_u64()?.try_into().ok()?;
        Some(HostPort { number, is_udp: entry["protocol"] == "udp", at: address(&entry["at"]) })
    }

    pub fn is_http_or_https(self) -> bool {
        !self.is_udp && [80, 443].contains(&self.number)
    }

    /// Returns whether this is the same port as `other`, and listens on every address that `other`
    /// does. For example, `0.0.0.0:80` covers `127.0.0.1:80`.
    pub fn covers(self, other: HostPort) -> bool {
        (self.number, self.is_udp) == (other.number, other.is_udp)
            && (self.at.is_unspecified() || self.at == other.at)
    }

    pub fn collides_with(self, other: HostPort) -> bool {
        self.covers(other) || other.covers(self)
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, if self.is_udp { "udp" } else { "tcp" })
    }
}

/// Parses the address at which a port is published. An empty or invalid one means all addresses.
fn address(written: &Value) -> IpAddr {
    text(written).parse().unwrap_or(Ipv6Addr::UNSPECIFIED.into())
}

/// Builds a service's `ports` option so that it publishes exactly what its Docker container does.
/// `declared` is the option from the Compose file, and `bindings` is Docker's `Ports`.
///
/// With `has_other_nodes`, the ports are opened only on the node that runs the service.
/// `ingress_has_port_80` means that the cluster's reverse proxy serves that port instead.
pub fn as_in_docker(
    declared: &[Value],
    bindings: &Value,
    has_other_nodes: bool,
    ingress_has_port_80: bool,
) -> Vec<Value> {
    let mut entries = Vec::new();
    for ((container_port, protocol, host_port), mut host_ips) in group_host_ips(bindings) {
        if ingress_has_port_80 && (host_port, protocol) == (80, "tcp") {
            continue;
        }

        // A binding to all addresses makes the other bindings of that port redundant.
        if host_ips.contains("") || host_ips.contains("::") {
            host_ips = ["::"].into();
        }
        for ip in host_ips {
            let mut entry = json!({
                "port": container_port, "public": host_port, "protocol": protocol, "at": ip
            });
            if has_other_nodes {
                entry["mode"] = "host".into();
            }
            entries.push(entry);
        }
    }

    // Keep the declared ports that Docker does not publish. By default, they would be opened on the
    // node's private address, which `"private": false` turns off.
    for port in declared.iter().map(container_port_of) {
        if !entries.iter().any(|entry| container_port_of(entry) == port) {
            entries.push(json!({ "port": port, "private": false }));
        }
    }

    // The reverse proxy sends a domain's requests to the service's first port, so keep the declared
    // first port in front.
    let first_port = declared.first().map(container_port_of);
    entries.sort_by_key(|entry| Some(container_port_of(entry)) != first_port);
    entries
}

/// Groups the host addresses in Docker's `Ports` by container port, protocol and host port. A range
/// of host ports counts as its first port, and bindings without a fixed host port are skipped.
fn group_host_ips(bindings: &Value) -> BTreeMap<(u16, &str, u16), BTreeSet<&str>> {
    let mut groups = BTreeMap::<_, BTreeSet<&str>>::new();
    for (port_and_protocol, port_bindings) in bindings.as_object().into_iter().flatten() {
        let (port, protocol) =
            port_and_protocol.split_once('/').unwrap_or((port_and_protocol, "tcp"));
        for binding in list(Some(port_bindings)) {
            let host_port = text(&binding["HostPort"]).split('-').next().unwrap_or_default();
            if let (Ok(port), Ok(host_port @ 1..)) = (port.parse(), host_port.parse()) {
                let host_ips = groups.entry((port, protocol, host_port)).or_default();
                host_ips.insert(text(&binding["HostIp"]));
            }
        }
    }
    groups
}

/// Converts Docker's `Ports` to entries of a service's `ports` option, without any adjustments for
/// the Compose file or the cluster.
pub fn published_by_container(bindings: &Value) -> Vec<Value> {
    let (has_other_nodes, ingress_has_port_80) = (false, false);
    as_in_docker(&[], bindings, has_other_nodes, ingress_has_port_80)
}

/// The published ports that are open at all addresses of IPv6, but not of IPv4.
pub fn only_over_ipv6(bindings: &Value) -> impl Iterator<Item = &String> {
    let has = |bound: &Value, at: &str| list(Some(bound)).iter().any(|it| it["HostIp"] == at);
    let all = bindings.as_object().into_iter().flatten();
    all.filter(move |(_, bound)| has(bound, "::") && !has(bound, "0.0.0.0")).map(|(port, _)| port)
}

/// Returns the container port of an entry of the `ports` option, which is a number or an object.
fn container_port_of(port: &Value) -> &Value {
    port.get("port").unwrap_or(port)
}

/// Describes a published port for the move's plan, as a subject and what happens to it.
pub fn line(service: &str, port: &Value) -> Option<(String, String)> {
    let protocol = port["protocol"].as_str().unwrap_or("tcp");
    let reach = match port["at"].as_str() {
        None | Some("::") => "at all addresses".to_owned(),
        Some("0.0.0.0") => "at all IPv4 addresses".to_owned(),
        Some(at) => format!("only at {at}"),
    };
    Some((
        format!("port {}/{protocol}", port.get("public")?),
        format!("leads to {service}, {reach}"),
    ))
}
