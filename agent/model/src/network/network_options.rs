//! What a container declares about its own network.

use crate::base::units::option;
use alloc::{
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use minicbor::{Decode, Encode};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NetworkOptions {
    /// `None`: the container has a network of its own, or uses the node's network
    /// (`ContainerSpec::host_network`).
    #[n(0)]
    pub mode: Option<NetworkMode>,
    /// The IP addresses of the name servers for outside names. Empty: the node's name servers.
    #[n(1)]
    pub dns: Vec<String>,
    /// `search` in resolv.conf. Empty: the node's search domains. `.` stands for no search domain.
    #[n(2)]
    pub dns_search: Vec<String>,
    /// `options` in resolv.conf, in addition to those of the node.
    #[n(3)]
    pub dns_options: Vec<String>,
    /// The domain name that completes the host name.
    #[n(4)]
    pub domain: Option<String>,
    #[n(5)]
    pub mtu: Option<u16>,
    /// The container reaches only other services.
    #[n(6)]
    pub internal: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NetworkMode {
    /// The container has only loopback.
    #[n(0)]
    Off,
    /// The container shares the network of a task of this service.
    #[n(1)]
    Service(#[n(0)] String),
}

impl NetworkOptions {
    /// See `ServiceSpec::options`. `mode` is left out, because `ContainerSpec::options` shows it
    /// together with `host_network`.
    pub(crate) fn options(&self) -> Vec<(String, Vec<String>)> {
        let NetworkOptions { mode: _, dns, dns_search, dns_options, domain, mtu, internal } = self;
        vec![
            option("dns", dns.clone()),
            option("dns_search", dns_search.clone()),
            option("dns_options", dns_options.clone()),
            option("domainname", domain.clone()),
            option("mtu", mtu.map(|mtu| mtu.to_string())),
            option("internal", internal.then(|| "true".into())),
        ]
    }
}

impl NetworkMode {
    /// The value of `network` in cluster.js.
    pub(crate) fn as_declared(&self) -> String {
        match self {
            NetworkMode::Off => "none".into(),
            NetworkMode::Service(service) => format!("service:{service}"),
        }
    }
}
