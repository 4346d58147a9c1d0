//! Restricts the `fetch` of a user's script that runs on a node without the permission `run`, which
//! would give it full access to that node. Such a script must not reach addresses that only nodes
//! can reach.
//!
//! The check is in the name resolver, because the resolver sees the actual addresses of each
//! connection: behind any name, in any notation, and after each redirect.

use super::channel::Event;
use disco_model::projects::permissions::{Permission, is_node_only_address};
use disco_os::own_address::is_own;
use serde::Deserialize;
use std::{
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    sync::mpsc::Sender,
};
use ureq::{
    config::Config,
    http::Uri,
    unversioned::{
        resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver},
        transport::NextTimeout,
    },
};

/// A name resolver for `ureq` that refuses the forbidden addresses.
#[derive(Clone, Debug)]
pub(super) struct Confinement {
    pub private: PrivatePorts,
    /// Receives an `Event::Refused` for each refused request.
    pub events: Sender<Event>,
}

/// The ports of the nodes that lead to tasks of other projects, and are not public.
#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct PrivatePorts {
    ports: Vec<u16>,
    /// The nodes' host names and IP addresses.
    hosts: Vec<String>,
}

impl Resolver for Confinement {
    /// Resolves the host of `uri`, and fails if the script may not connect to one of its addresses.
    /// The refusal is also sent as an event, because the script may catch the error.
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let addresses = DefaultResolver::default().resolve(uri, config, timeout)?;

        if let Err(reason) = self.private.check(addresses.iter().copied()) {
            let _ = self.events.send(Event::Refused(reason.clone()));
            return Err(ureq::Error::Io(io::Error::other(reason)));
        }
        Ok(addresses)
    }
}

impl PrivatePorts {
    /// Checks that a script without the permission `run` may connect to all these addresses. It may
    /// not reach what only the node itself can reach, such as loopback or a cloud's metadata
    /// service, nor a node's ports that lead to private services of other projects. The error names
    /// the missing permission.
    fn check(&self, addresses: impl Iterator<Item = SocketAddr>) -> Result<(), String> {
        for address in addresses {
            let ip = address.ip();
            if is_node_only_address(ip) {
                return Err(Permission::Run
                    .missing(&format!("{ip} is reachable only from the leader itself")));
            }
            if self.ports.contains(&address.port()) && self.is_node(ip.to_canonical()) {
                let description = format!("{address} is a private port of another project");
                return Err(Permission::Projects.missing(&description));
            }
        }
        Ok(())
    }

    /// Returns whether `ip` belongs to this machine or another node. May query a name server.
    fn is_node(&self, ip: IpAddr) -> bool {
        let resolved = self.hosts.iter().flat_map(|host| (host.as_str(), 0).to_socket_addrs());
        is_own(ip) || resolved.flatten().any(|node| node.ip() == ip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_closed_address_among_those_of_a_name_is_enough_to_refuse_it() {
        let private = PrivatePorts { ports: vec![4000], hosts: vec!["203.0.113.11".into()] };
        let check = |second: &str| {
            let addresses = ["10.0.0.9:80", second].map(|text| text.parse().expect("an address"));
            private.check(addresses.into_iter())
        };

        for open in ["203.0.113.11:443", "203.0.113.7:4000"] {
            assert_eq!(check(open), Ok(()));
        }
        for (closed, reason) in [
            ("[::1]:80", "::1 is reachable only from the leader itself"),
            ("203.0.113.11:4000", "--allow projects"),
            ("[::ffff:203.0.113.11]:4000", "--allow projects"),
        ] {
            assert!(check(closed).is_err_and(|why| why.contains(reason)), "{closed}");
        }
    }
}
