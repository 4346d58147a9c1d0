//! Makes running containers follow the node's network, which may come up after them or change
//! later, as on a device that boots before its router. No task restarts for that.
//!
//! A container's start uses these facts, and `follow` reads them again after each change:
//!
//! | fact | what changes |
//! |---|---|
//! | name servers, search domains and options in resolv.conf | the container's resolv.conf |
//! | the machine's addresses | the ports that are bound to one address |
//! | the address at which other nodes reach the node | the address of private ports |
//! | whether the node depends on IPv6 | the container gets IPv6, until the node has IPv4 again |
//!
//! Nothing else needs an update. `discod links` and a rootless node's relay look the name servers
//! up for each query. The MTU is never read: the kernel limits each new TCP connection to what its
//! route carries. The machine's /etc/hosts is its owner's list, and is copied only at the start.

use super::{
    file_watch::FileWatch,
    switch::{debounce_and_drain, subscribe},
};
use crate::container::{
    self,
    network::switch::SharedSwitch,
    resolv_conf::{self, NodeResolvConf},
};
use async_channel::Receiver;
use async_io::Timer;
use disco_os::{helpers, user_namespace::is_rootless};
use futures_lite::FutureExt;
use std::{
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// How long a node must depend on IPv6 before its containers get it. A machine with both families
/// often has its IPv6 route a few seconds before its IPv4 lease. If the lease takes longer, its
/// arrival turns the machine's IPv6 forwarding off again.
const IPV6_DELAY: Duration = Duration::from_secs(10);

/// Updates the running containers now, and whenever the machine's addresses, routes or resolv.conf
/// change. `folder` has the task records. `node_hosts` gets the name or address at which other
/// nodes reach this node, each time that the daemon connects.
///
/// # Errors
/// The kernel does not report changes of the network to this process.
pub(crate) async fn follow(
    switch: SharedSwitch,
    folder: PathBuf,
    node_hosts: Receiver<String>,
) -> io::Result<()> {
    /// RTNLGRP_IPV4_IFADDR and RTNLGRP_IPV6_IFADDR.
    const CHANGES_OF_ADDRESSES: u32 = 1 << 4 | 1 << 8;
    /// RTNLGRP_IPV4_ROUTE and RTNLGRP_IPV6_ROUTE.
    const CHANGES_OF_ROUTES: u32 = 1 << 6 | 1 << 10;

    let sockets = [subscribe(None, CHANGES_OF_ADDRESSES | CHANGES_OF_ROUTES)?];
    let mut files = FileWatch::new();
    let mut followed = FollowedNetwork::default();
    loop {
        // Watch the files before reading them, so that no change is missed.
        let (switch, folder) = (switch.clone(), folder.clone());
        (files, followed) = helpers::unblock(move || {
            files.watch(&resolv_conf::node_files());
            followed.update_containers(&switch, &folder);
            (files, followed)
        })
        .await;

        let ipv6_due = followed.ipv6.due;
        let machine_changed = async {
            let file_changed = async {
                files.until_changed().await;
                Ok(())
            };
            let is_due = async {
                ipv6_due.map_or_else(Timer::never, Timer::at).await;
                Ok(())
            };
            sockets[0].readable().or(file_changed).or(is_due).await.map(|()| None)
        };
        let daemon_connected =
            async { node_hosts.recv().await.map(Some).map_err(io::Error::other) };
        if let Some(host) = daemon_connected.or(machine_changed).await? {
            // A name is the owner's fixed setting, so only an IP address is followed.
            followed.node_address = host.trim_matches(['[', ']']).parse().ok();
        }
        debounce_and_drain(&sockets).await;
    }
}

/// What `follow` remembers between two changes.
#[derive(Default)]
struct FollowedNetwork {
    /// The address at which other nodes reach this node, if the daemon has named one.
    node_address: Option<IpAddr>,
    /// The node's resolv.conf, as all running containers have got it.
    resolv_conf: Option<NodeResolvConf>,
    ipv6: Ipv6Fallback,
}

/// Decides when the containers get IPv6, and when they lose it again.
#[derive(Default)]
struct Ipv6Fallback {
    /// When the containers get IPv6, if the node still depends on it then.
    due: Option<Instant>,
    /// The machine's IPv6 forwarding was off until the containers got IPv6 in this way.
    has_enabled_forwarding: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Ipv6Step {
    Keep,
    Add,
    Remove,
}

impl Ipv6Fallback {
    fn next_step(&mut self, depends_on_ipv6: bool, has_ipv4_route: bool, now: Instant) -> Ipv6Step {
        if !depends_on_ipv6 {
            self.due = None;
            // A node without any network may get the same one back.
            let is_over = self.has_enabled_forwarding && has_ipv4_route;
            return if is_over { Ipv6Step::Remove } else { Ipv6Step::Keep };
        }
        if now < *self.due.get_or_insert(now + IPV6_DELAY) {
            return Ipv6Step::Keep;
        }
        self.due = None;
        Ipv6Step::Add
    }
}

impl FollowedNetwork {
    /// Reads the facts again, and applies them. A failed step is repeated after the next change.
    fn update_containers(&mut self, switch: &SharedSwitch, folder: &Path) {
        if let Err(error) = self.update_ipv6(switch, folder) {
            log::warn!("cannot update the IPv6 of the running containers: {error}");
        }
        if let Err(error) = self.update_resolv_conf(folder) {
            log::warn!("cannot update the resolv.conf of the running containers: {error}");
        }
        if let Err(error) = switch.lock().follow_addresses(self.node_address) {
            log::warn!("cannot open the containers' ports at this machine's addresses: {error}");
        }
    }

    fn update_resolv_conf(&mut self, folder: &Path) -> io::Result<()> {
        let current = NodeResolvConf::read()?;
        if self.resolv_conf.as_ref() != Some(&current) {
            self.resolv_conf = None;
            resolv_conf::update_all(folder)?;
            self.resolv_conf = Some(current);
        }
        Ok(())
    }

    /// Gives the containers IPv6 once the node has depended on it for `IPV6_DELAY`. If that has
    /// turned the machine's IPv6 forwarding on, undoes both when the node has IPv4 again.
    fn update_ipv6(&mut self, switch: &SharedSwitch, folder: &Path) -> io::Result<()> {
        // A node without root carries only IPv4.
        if is_rootless() {
            return Ok(());
        }
        let has_ipv6_address = self.node_address.is_some_and(|address| address.is_ipv6());
        let depends_on_ipv6 = has_ipv6_address || container::has_only_ipv6_route();
        match self.ipv6.next_step(depends_on_ipv6, container::has_ipv4_route(), Instant::now()) {
            Ipv6Step::Keep => Ok(()),
            Ipv6Step::Add => {
                let mut switch = switch.lock();
                let was_forwarding = container::is_forwarding_ipv6();
                let in_switch = switch.add_ipv6_to_containers(has_ipv6_address);
                let outside = container::add_ipv6_outside_switch(folder);
                self.ipv6.has_enabled_forwarding |=
                    !was_forwarding && container::is_forwarding_ipv6();
                in_switch.and(outside)
            }
            Ipv6Step::Remove => {
                // The lock keeps a starting container from relying on the forwarding meanwhile.
                let mut switch = switch.lock();
                if !container::has_containers_outside_switch(folder)? && switch.remove_ipv6()? {
                    container::stop_forwarding_ipv6()?;
                    self.ipv6.has_enabled_forwarding = false;
                }
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Ipv6Step::*, *};

    #[test]
    fn a_lease_within_the_delay_changes_nothing() {
        let (mut ipv6, boot) = (Ipv6Fallback::default(), Instant::now());
        assert_eq!(ipv6.next_step(true, false, boot), Keep);
        assert_eq!(ipv6.next_step(false, true, boot + IPV6_DELAY / 2), Keep);
        assert_eq!(ipv6.next_step(true, false, boot + IPV6_DELAY), Keep);
    }

    #[test]
    fn a_late_lease_ends_only_the_forwarding_that_the_runner_has_enabled() {
        let (mut ipv6, boot) = (Ipv6Fallback::default(), Instant::now());
        let later = boot + IPV6_DELAY;
        assert_eq!(ipv6.next_step(true, false, boot), Keep);
        assert_eq!(ipv6.next_step(true, false, later), Add);
        assert_eq!(ipv6.next_step(false, true, later), Keep);

        ipv6.has_enabled_forwarding = true;
        assert_eq!(ipv6.next_step(false, false, later), Keep, "the node has no network");
        assert_eq!(ipv6.next_step(false, true, later), Remove);
    }
}
