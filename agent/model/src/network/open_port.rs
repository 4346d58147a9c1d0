//! The ports that must be reachable for visitors from anywhere. On a cloud with a firewall, `disco`
//! opens them.

use crate::{
    cluster::node::{DEVICE_PORT, PORT},
    services::service::ServiceSpec,
};
use alloc::{collections::BTreeSet, vec::Vec};
use core::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpenPort {
    pub port: u16,
    pub udp: bool,
}

impl OpenPort {
    pub const fn tcp(port: u16) -> OpenPort {
        OpenPort { port, udp: false }
    }

    pub fn protocol(self) -> &'static str {
        if self.udp { "udp" } else { "tcp" }
    }

    /// Whether a service may have this port opened. The ports of the nodes and of SSH belong to the
    /// machines themselves.
    pub fn is_for_services(&self) -> bool {
        ![PORT, 22].contains(&self.port)
    }
}

/// `port 8081/tcp`
impl fmt::Display for OpenPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "port {}/{}", self.port, self.protocol())
    }
}

/// Consecutive ports of one protocol, from `first` up to and including `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortRange {
    pub first: u16,
    pub last: u16,
    pub udp: bool,
}

impl PortRange {
    /// Merges neighbouring ports into as few ranges as possible. The TCP ranges come first.
    pub fn merge(ports: &BTreeSet<OpenPort>) -> Vec<PortRange> {
        let mut ranges: Vec<PortRange> = Vec::new();
        for udp in [false, true] {
            for open in ports.iter().filter(|open| open.udp == udp) {
                match ranges.last_mut() {
                    Some(range) if range.udp == udp && range.last + 1 == open.port => {
                        range.last = open.port
                    }
                    _ => ranges.push(PortRange::from(*open)),
                }
            }
        }
        ranges
    }

    pub fn ports(self) -> impl Iterator<Item = OpenPort> {
        (self.first..=self.last).map(move |port| OpenPort { port, udp: self.udp })
    }
}

impl From<OpenPort> for PortRange {
    fn from(OpenPort { port, udp }: OpenPort) -> PortRange {
        PortRange { first: port, last: port, udp }
    }
}

/// How many rules a cloud's firewall needs for some ports, and how many it has room for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RuleCount {
    pub needed: usize,
    pub room: usize,
}

/// Returns the ports that a cloud's firewall must open for these services: 80 and 443 if a service
/// has a public name, and each published port that is not bound to a loopback address.
///
/// Each spec comes with whether it is that of a service of devices, whose published ports open only
/// there.
pub fn open_ports<'a>(
    services: impl IntoIterator<Item = (&'a ServiceSpec, bool)>,
) -> BTreeSet<OpenPort> {
    let ports_of_service = |(spec, is_on_devices): (&'a ServiceSpec, bool)| {
        let web_ports = spec.public.iter().flat_map(|_| [80, 443]).map(OpenPort::tcp);
        web_ports.chain(
            spec.ports
                .iter()
                .filter(move |port| !is_on_devices && !port.is_local())
                .filter_map(|port| Some(OpenPort { port: port.public?, udp: port.udp })),
        )
    };
    services.into_iter().flat_map(ports_of_service).collect()
}

/// Adds the port for devices to the services' `ports`, if the cluster has opened it.
pub fn with_device_port(mut ports: BTreeSet<OpenPort>, is_open: bool) -> BTreeSet<OpenPort> {
    if is_open {
        ports.insert(OpenPort::tcp(DEVICE_PORT));
    }
    ports
}
