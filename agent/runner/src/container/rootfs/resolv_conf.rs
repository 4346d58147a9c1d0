//! Computes a container's /etc/resolv.conf from the node's, and updates it while the container runs.
//!
//! The file is in the container's writable layer, and belongs to the container: a VPN client may
//! write its own name server there. So the task's folder has a copy of what Disco wrote last, and a
//! file that differs from this copy is left alone.

use super::mounts::open_in_writable_layer;
use crate::{
    container::{
        netlink::namespace::{inside, network_of},
        network::{
            attachment::options_of,
            veth::{self, GATEWAY},
        },
        plan::Network,
    },
    record::{TaskFile, all_in},
};
use disco_model::network::{network_options::NetworkOptions, table::NAME_SERVER};
use disco_os::{process, user_namespace::with_all_files};
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read},
    net::IpAddr,
    os::{fd::AsRawFd, unix::fs::FileExt},
    path::Path,
    sync::{Mutex, PoisonError},
};

pub(in crate::container) const PATH: &str = "/etc/resolv.conf";
/// This file lists the upstream name servers of systemd-resolved. On a machine with
/// systemd-resolved, /etc/resolv.conf names only a loopback address, which a container cannot
/// reach.
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";
/// Public name servers, used if a container cannot reach any of the node's name servers. Docker has
/// the same fallback.
const PUBLIC: [&str; 2] = ["8.8.8.8", "8.8.4.4"];
const PUBLIC_6: [&str; 2] = ["2001:4860:4860::8888", "2001:4860:4860::8844"];
/// The name of the file in a task's folder that has the text which Disco wrote last.
const LAST_WRITTEN: &str = "resolv.conf";

/// Held while the node's files are read and a container's file is written, so that an older text
/// never replaces a newer one.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());

/// Where a container gets its name servers.
#[derive(Clone, Copy)]
pub(super) enum NameServers {
    /// The cluster's name server, which forwards outside names.
    Cluster,
    /// The service's `dns`, or else all servers of the node.
    Node,
    /// Those servers of the node that another network namespace can reach.
    Reachable { has_ipv6: bool },
    /// A rootless node's relay, which forwards the queries to the node's name server. This works even
    /// if only the node can reach that server.
    Relay,
    /// The container has no network.
    None,
}

impl NameServers {
    pub(super) fn of_planned(network: &Network) -> NameServers {
        match network {
            Network::Cluster(_) => NameServers::Cluster,
            Network::Host => NameServers::Node,
            Network::Veth { address_6, .. } => {
                NameServers::Reachable { has_ipv6: address_6.is_some() }
            }
            Network::RootlessSpare(_) => NameServers::Relay,
            Network::Off => NameServers::None,
        }
    }

    /// Returns `None` if the task has no file to update: it is no container, has no network, or
    /// uses the file of the task whose network it shares.
    fn of_running(task: &TaskFile) -> Option<NameServers> {
        let container = task.order.spec.container.as_ref()?;
        if container.host_network {
            Some(NameServers::Node)
        } else if task.order.shares_network_with.is_some() {
            None
        } else if task.network.is_some() {
            let has_address = || Ok(veth::routable_addresses_6().next().is_some());
            let has_ipv6 = inside(&network_of(task.pid).ok()?, has_address).ok()?;
            Some(NameServers::Reachable { has_ipv6 })
        } else if task.switch_attachment.is_none() {
            None
        } else if task.order.address.is_some() {
            Some(NameServers::Cluster)
        } else {
            Some(NameServers::Relay)
        }
    }
}

/// Returns the node's files whose changes concern containers.
pub(crate) fn node_files() -> Vec<&'static Path> {
    let mut files = vec![Path::new(PATH)];
    if Path::new(SYSTEMD_RESOLV_CONF).exists() {
        files.push(Path::new(SYSTEMD_RESOLV_CONF));
    }
    files
}

/// The texts of the node's files. A missing file is empty.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct NodeResolvConf {
    text: String,
    /// See `SYSTEMD_RESOLV_CONF`.
    upstream_text: String,
}

impl NodeResolvConf {
    /// # Errors
    /// The node's resolv.conf exists, but cannot be read.
    pub(crate) fn read() -> io::Result<NodeResolvConf> {
        let read = |path| match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
            bytes => io::Result::Ok(String::from_utf8_lossy(&bytes?).into_owned()),
        };
        let upstream_text = read(SYSTEMD_RESOLV_CONF).unwrap_or_default();
        Ok(NodeResolvConf { text: read(PATH)?, upstream_text })
    }

    /// Returns the resolv.conf for a container with these name `servers` and DNS `options`.
    pub(super) fn for_container(&self, servers: NameServers, options: &NetworkOptions) -> String {
        let with_servers = |servers: &[String]| resolv_with_servers(servers, &self.text);
        let text = match servers {
            // With `ndots:0`, the name of a service is tried before the search list.
            NameServers::Cluster => with_servers(&[NAME_SERVER.to_string()]) + "options ndots:0\n",
            NameServers::Node if options.dns.is_empty() => self.text.clone(),
            NameServers::Node => with_servers(&options.dns),
            NameServers::Reachable { has_ipv6 } => {
                resolv_with_reachable_servers(&self.text, &self.upstream_text, has_ipv6)
            }
            NameServers::Relay => with_servers(&[GATEWAY.to_string()]),
            NameServers::None => String::new(),
        };
        apply_dns_options(text, options)
    }
}

/// Updates the file of each running container that has not edited it. `runner_folder` has the task
/// records.
///
/// # Errors
/// The last error, after all containers have been tried.
pub(crate) fn update_all(runner_folder: &Path) -> io::Result<()> {
    let mut result = Ok(());
    for task in all_in(runner_folder)? {
        if task.process().alive().unwrap_or(false) {
            let folder = runner_folder.join(task.number().0.to_string());
            let has_run = true;
            result = update(&task, &folder, has_run).and(result);
        }
    }
    result
}

/// Updates the file of a container whose program is about to start, because the node's file may have
/// changed while the container was being built. `folder` is the task's folder.
pub(in crate::container) fn update_before_start(task: &TaskFile, folder: &Path) {
    let has_run = false;
    if let Err(error) = update(task, folder, has_run) {
        log::warn!("the resolv.conf of task {} will not follow the node's: {error}", task.id());
    }
}

/// Writes the current text into the container's file, unless its program `has_run` and has edited
/// the file. `folder` is the task's folder.
fn update(task: &TaskFile, folder: &Path, has_run: bool) -> io::Result<()> {
    let Some(servers) = NameServers::of_running(task) else { return Ok(()) };
    let _lock = UPDATE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let desired = NodeResolvConf::read()?.for_container(servers, &options_of(&task.order));
    let last_written = fs::read(folder.join(LAST_WRITTEN)).ok();

    // The container may have deleted the file, or replaced it with a link or a device.
    let Some(file) = with_all_files(|| open_for_writing(folder))? else { return Ok(()) };
    let length_max = desired.len().max(last_written.as_ref().map_or(0, Vec::len));
    let mut current = Vec::new();
    (&file).take(length_max as u64 + 1).read_to_end(&mut current)?;

    if current != desired.as_bytes() {
        if has_run && last_written.as_ref() != Some(&current) {
            return Ok(());
        }
        // Write in place, because containers that share the task's network have mounted this file.
        file.write_all_at(desired.as_bytes(), 0)?;
        file.set_len(desired.len() as u64)?;
    }
    // A file with the current text counts as unedited, also if the copy is missing or outdated.
    if last_written.as_deref() != Some(desired.as_bytes()) {
        process::replace_unsynced(&folder.join(LAST_WRITTEN), desired.as_bytes(), 0o600)?;
    }
    Ok(())
}

/// Opens the container's file in the task's `folder`. Returns `None` unless it is a regular file
/// that is reached without a symbolic link.
fn open_for_writing(folder: &Path) -> io::Result<Option<File>> {
    let Ok(checked) = open_in_writable_layer(folder, PATH) else { return Ok(None) };
    // Reopen the descriptor, and not the path, which the container can change at any moment.
    let path = format!("/proc/self/fd/{}", checked.as_raw_fd());
    File::options().read(true).write(true).open(path).map(Some)
}

/// Applies the service's `dns_search` and `dns_options` to the text of a resolv.conf. The search
/// list is replaced. The options are appended, because resolvers take the last value of an option.
fn apply_dns_options(mut resolv: String, options: &NetworkOptions) -> String {
    if !options.dns_search.is_empty() {
        let other_lines = resolv
            .lines()
            .filter(|line| !line.starts_with("search") && !line.starts_with("domain"));
        resolv = format!(
            "{}\nsearch {}\n",
            other_lines.collect::<Vec<_>>().join("\n"),
            options.dns_search.join(" ")
        );
    }
    if options.dns_options.is_empty() {
        resolv
    } else {
        format!("{}\noptions {}\n", resolv.trim_end(), options.dns_options.join(" "))
    }
}

/// Builds a resolv.conf from the node's, without the name servers that a container cannot reach:
/// those at loopback addresses, and IPv6 servers unless the container `has_ipv6`. If none remains,
/// uses those in `upstream_resolv`, the file of systemd-resolved, or else public name servers.
fn resolv_with_reachable_servers(
    node_resolv: &str,
    upstream_resolv: &str,
    has_ipv6: bool,
) -> String {
    let server =
        |line: &str| line.strip_prefix("nameserver").map(|address| address.trim().to_owned());
    let is_reachable = |address: &String| {
        address
            .parse()
            .is_ok_and(|address: IpAddr| (has_ipv6 || address.is_ipv4()) && !address.is_loopback())
    };
    let servers_of =
        |text: &str| text.lines().filter_map(server).filter(is_reachable).collect::<Vec<_>>();
    let mut servers = servers_of(node_resolv);
    if servers.is_empty() {
        servers = servers_of(upstream_resolv);
    }
    if servers.is_empty() {
        servers = if has_ipv6 { PUBLIC_6 } else { PUBLIC }.map(str::to_owned).to_vec();
    }
    resolv_with_servers(&servers, node_resolv)
}

/// Builds a resolv.conf with these name servers and the other settings from the node's resolv.conf.
fn resolv_with_servers(servers: &[String], node: &str) -> String {
    let others = node.lines().filter(|line| {
        line.starts_with("search") || line.starts_with("options") || line.starts_with("domain")
    });
    let servers = servers.iter().map(|address| format!("nameserver {address}\n"));
    servers.chain(others.map(|line| format!("{line}\n"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_gets_the_name_servers_that_it_can_reach() {
        let stub = "# made by a program\nnameserver 127.0.0.53\noptions edns0 trust-ad\nsearch \
                    example.org\n";
        let rest = "options edns0 trust-ad\nsearch example.org\n";
        let cases = [
            (
                stub,
                "nameserver 10.0.0.2\nnameserver fd00::1\n",
                format!("nameserver 10.0.0.2\n{rest}"),
            ),
            (stub, "", format!("nameserver 8.8.8.8\nnameserver 8.8.4.4\n{rest}")),
            (
                "nameserver\t192.0.2.1\nnameserver ::1\n",
                "nameserver 10.0.0.2\n",
                "nameserver 192.0.2.1\n".to_owned(),
            ),
            ("", "", "nameserver 8.8.8.8\nnameserver 8.8.4.4\n".to_owned()),
        ];
        for (node, upstream, expected) in cases {
            assert_eq!(
                resolv_with_reachable_servers(node, upstream, false),
                expected,
                "{node:?}, {upstream:?}"
            );
        }
        assert_eq!(
            resolv_with_reachable_servers(
                "nameserver ::1\nnameserver fd00::1\nnameserver fe80::1%eth0\n",
                "",
                true
            ),
            "nameserver fd00::1\n"
        );
    }
}
