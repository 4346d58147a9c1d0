//! /etc/hosts, /etc/hostname and /etc/resolv.conf of a container.

use super::resolv_conf::{self, NameServers, NodeResolvConf};
use crate::{
    container::{
        network::veth,
        plan::{Network, RootPlan},
    },
    error::{RunnerError, cannot},
};
use std::{
    fs,
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr},
};

/// What the files will contain.
pub(in crate::container) struct EtcFiles {
    host_name: String,
    hosts: String,
    resolv: String,
}

impl EtcFiles {
    /// Computes the container's /etc/hosts, /etc/hostname and /etc/resolv.conf from its network
    /// mode, its DNS options and the node's own files. Call this after the container's network is
    /// set up, and before `pivot_root` hides the node's files.
    pub(in crate::container) fn new(root: &RootPlan) -> EtcFiles {
        let options = root.options.network.clone().unwrap_or_default();
        let names = options
            .domain
            .as_ref()
            .map_or(root.host_name.clone(), |domain| format!("{0}.{domain} {0}", root.host_name));
        let own_hosts = |address, name: &str| default_hosts_file(address, name, has_ipv6_address());
        let mut hosts = match &root.network {
            Network::Cluster(address) => own_hosts(address.ip().into(), &names),
            Network::Off => own_hosts(Ipv4Addr::LOCALHOST.into(), &names),
            Network::Host => fs::read_to_string("/etc/hosts").unwrap_or_default(),
            Network::Veth { address, .. } => own_hosts(IpAddr::from(*address), &root.host_name),
            Network::RootlessSpare(address) => own_hosts(address.ip().into(), &root.host_name),
        };
        if !hosts.is_empty() && !hosts.ends_with('\n') {
            hosts.push('\n');
        }
        hosts.extend(root.hosts.iter().map(|(address, name)| format!("{address}\t{name}\n")));

        let servers = NameServers::of_planned(&root.network);
        let resolv = NodeResolvConf::read().unwrap_or_default().for_container(servers, &options);
        EtcFiles { host_name: root.host_name.clone(), hosts, resolv }
    }

    /// Writes the files and sets the host name. The new files replace those of the image, which are
    /// often broken links.
    pub(in crate::container) fn write(&self) -> Result<(), RunnerError> {
        fs::create_dir_all("/etc").map_err(cannot("make /etc"))?;
        let name = format!("{}\n", self.host_name);
        for (path, text) in [
            ("/etc/hosts", &self.hosts),
            ("/etc/hostname", &name),
            (resolv_conf::PATH, &self.resolv),
        ] {
            match fs::remove_file(path) {
                // Skip a path that cannot be removed, for example because the image has a folder
                // there.
                Err(error) if error.kind() != ErrorKind::NotFound => {}
                _ => fs::write(path, text).map_err(cannot(format!("write {path}")))?,
            }
        }
        rustix::system::sethostname(self.host_name.as_bytes()).map_err(cannot("set its host name"))
    }
}

/// Builds /etc/hosts for a container with its own network.
///
/// Without an IPv6 address, `localhost` means only 127.0.0.1. A server in such a container must
/// listen on IPv4, and clients such as Alpine's `wget` would try only `::1`.
fn default_hosts_file(address: IpAddr, name: &str, has_ipv6: bool) -> String {
    let localhost_6 = if has_ipv6 { "localhost " } else { "" };
    format!(
        "127.0.0.1\tlocalhost\n::1\t{localhost_6}ip6-localhost ip6-loopback\n\
         ff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n{address}\t{name}\n"
    )
}

/// Whether this process's network has an IPv6 address that is not only for outgoing connections.
fn has_ipv6_address() -> bool {
    veth::routable_addresses_6().any(|ip| !ip.segments().starts_with(&veth::OUTGOING_PREFIX_6))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn localhost_has_an_ipv6_address_only_if_the_container_has_one() {
        for (has_ipv6, expected) in [(false, &["127.0.0.1"][..]), (true, &["127.0.0.1", "::1"])] {
            let hosts = default_hosts_file([10, 77, 4, 2].into(), "web", has_ipv6);
            let addresses_of = |name| -> Vec<&str> {
                let lines = hosts.lines().filter_map(|line| line.split_once('\t'));
                let named = lines.filter(|(_, names)| names.split(' ').any(|it| it == name));
                named.map(|(address, _)| address).collect()
            };
            assert_eq!(addresses_of("localhost"), expected);
            assert_eq!(addresses_of("ip6-localhost"), ["::1"]);
        }
    }
}
