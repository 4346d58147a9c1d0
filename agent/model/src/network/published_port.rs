//! A public port, as a node opens it.

use crate::services::service_options::PortSpec;
use alloc::string::String;
use minicbor::{Decode, Encode};

/// A public port that leads to a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct PublishedPort {
    #[n(0)]
    pub public: u16,
    #[n(1)]
    pub target: String,
    /// The port that the service declares.
    #[n(2)]
    pub port: u16,
    #[n(3)]
    #[cbor(default)]
    pub udp: bool,
    /// See `PortSpec::at`.
    #[n(4)]
    pub at: Option<String>,
}

/// A public port that another program holds on a node. The node leaves the port alone until a user
/// asks for another attempt, because a server like sshd would otherwise lose its port at its next
/// restart.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PortInUse {
    #[n(0)]
    pub port: PublishedPort,
    /// The port is in use only for IPv6 (`LinkTable::published_6`).
    #[n(1)]
    pub only_ipv6: bool,
    /// The program that holds the port, like `sshd (process 12)`.
    #[n(2)]
    pub holder: String,
}

impl PublishedPort {
    /// Returns the public port that `port` of `service` declares, or `None` if it is not published.
    pub fn of(service: &str, port: &PortSpec) -> Option<PublishedPort> {
        Some(PublishedPort {
            public: port.public?,
            target: service.into(),
            port: port.port,
            udp: port.udp,
            at: port.at.clone(),
        })
    }

    /// Whether the service still declares this port. `ports` are the service's ports.
    pub fn is_among(&self, ports: &[PortSpec]) -> bool {
        ports.iter().any(|own| PublishedPort::of(&self.target, own).as_ref() == Some(self))
    }

    pub fn as_declared(&self) -> PortSpec {
        PortSpec {
            port: self.port,
            public: Some(self.public),
            udp: self.udp,
            at: self.at.clone(),
            scope: None,
        }
    }
}
