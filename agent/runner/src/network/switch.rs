//! Keeps the node's switch up to date. The switch is the network namespace that routes the
//! containers' packets. Its routing tables come from `discod links`, the process that forwards
//! connections between services. The loops in this file also restore firewall rules that a reload
//! has deleted.

use crate::{
    container::{
        network::{
            relay,
            switch::{SharedSwitch, Switch},
        },
        reconnect,
    },
    message::Message,
};
use async_channel::Sender;
use async_io::Timer;
use disco_model::{
    network::{switch::SwitchOrder, table::Ipv4Address},
    services::runner::LinkAnswer,
};
use disco_os::{
    descriptor, frame,
    own_address::own_address,
    user_namespace::{forbidden, in_new_user_namespace, is_rootless},
};
use futures_lite::FutureExt;
use rustix::{
    io::Errno,
    net::{
        self, AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType,
        netlink::{NETFILTER, SocketAddrNetlink},
    },
};
use smol::Async;
use std::{
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::PathBuf,
    time::Duration,
};

/// A firewall's reload takes several steps.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// The kernel does not report all changes that end a trouble, like those of legacy iptables.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// The kernel forgets a connection 120 s after it seems closed.
const HALF_CLOSED_INTERVAL: Duration = Duration::from_secs(50);

/// Serves the connection over which `discod links` configures the switch, the network namespace
/// that routes the containers' packets. The switch counts as used while the connection is open.
pub(crate) async fn serve(
    stream: &Async<UnixStream>,
    switch_address: Ipv4Address,
    host: String,
    switch: &SharedSwitch,
    messages: &Sender<Message>,
) -> io::Result<()> {
    switch.add_user();
    let result = apply_routing_updates(stream, switch_address, host, switch, messages).await;
    switch.remove_user();
    let _ = messages.send(Message::SwitchReleased).await;
    result
}

/// Serves a connection (`stream`) from `discod links`. First creates the switch unless it exists,
/// and sends the descriptors of its sockets and devices. Then receives routing tables
/// (`SwitchOrder`) until the connection closes, and applies and answers each one.
///
/// `switch_address` is this node's address in the containers' network, and `host` is its address
/// outside.
async fn apply_routing_updates(
    mut stream: &Async<UnixStream>,
    switch_address: Ipv4Address,
    host: String,
    switch: &SharedSwitch,
    messages: &Sender<Message>,
) -> io::Result<()> {
    let open = move |switch: &mut Switch| {
        // `descriptors` also creates the switch if necessary.
        let descriptors = switch.descriptors(switch_address, own_address(&host))?;
        io::Result::Ok((LinkAnswer::Switch { has_tun: switch.has_tun() }, descriptors))
    };
    let (answer, descriptors) = match switch.with(open).await {
        Ok(opened) => opened,
        // A node that may not create namespaces runs only programs without an image, which need no
        // switch.
        Err(_) if cannot_create_namespaces() => {
            return frame::send(&mut stream, &LinkAnswer::Done).await;
        }
        Err(error) => {
            return frame::send(&mut stream, &LinkAnswer::Refused(error.to_string())).await;
        }
    };

    frame::send(&mut stream, &answer).await?;
    for owned_fd in descriptors {
        descriptor::send(stream, owned_fd).await?;
    }

    while let Some(order) = frame::receive::<SwitchOrder>(&mut stream).await? {
        // A new task's program starts only once the switch can route its packets. So tell the main
        // loop which of this node's tasks are in the routing table. `order.node` is this node's id,
        // and each `member` is one service.
        let entries = order.table.services.values().flat_map(|member| &member.task_addresses);
        let local_tasks =
            entries.filter(|entry| entry.node == order.node).map(|entry| entry.task).collect();
        match switch.with(move |switch| switch.apply_config(&order)).await {
            Ok(()) => {
                frame::send(&mut stream, &LinkAnswer::Done).await?;
                let _ = messages.send(Message::NetworkReady(local_tasks)).await;
            }
            Err(error) => frame::send(&mut stream, &LinkAnswer::Refused(error.to_string())).await?,
        }
    }
    Ok(())
}

/// Returns whether this node runs without root, and is not allowed to create user namespaces.
fn cannot_create_namespaces() -> bool {
    let trial_fails = || in_new_user_namespace(|| Ok(())).is_err();
    is_rootless() && (forbidden().is_some() || trial_fails())
}

/// Waits until it is time to retry a repair of the switch, or forever if it reports no problem.
/// Polling is needed because the kernel does not report every change that ends a problem.
async fn until_retry(switch: &SharedSwitch) {
    let has_problem = switch.trouble().is_some();
    let timer = if has_problem { Timer::after(RETRY_INTERVAL) } else { Timer::never() };
    timer.await;
}

/// Regularly keeps the kernel from forgetting the containers' half-closed TCP connections. Never
/// returns.
pub(crate) async fn watch_half_closed(switch: SharedSwitch) {
    loop {
        Timer::after(HALF_CLOSED_INTERVAL).await;
        if let Err(error) = switch.with(|switch| switch.keep_half_closed()).await {
            log::warn!("cannot keep half-closed connections open: {error}");
        }
    }
}

/// Keeps the relay running: the process that connects the containers of a node without root to the
/// machine's network. Replaces it whenever it has ended, and retries the ports that it could not
/// open.
///
/// Never returns. The result type matches that of [`watch_firewall`], which a node with root runs
/// instead.
pub(crate) async fn watch_relay(switch: SharedSwitch) -> io::Result<()> {
    // On a node without root, repairing the switch means starting the relay if it is not running,
    // and sending it its ports.
    let start_and_configure_relay = Switch::repair_rules;
    loop {
        if let Err(error) = switch.with(start_and_configure_relay).await {
            log::warn!("cannot connect the containers with this machine: {error}");
        }

        let pidfd = switch.with(|switch| switch.relay_process()).await;
        let relay_exited = async {
            match pidfd.map(Async::new_nonblocking) {
                Some(Ok(pidfd)) => drop(pidfd.readable().await),
                _ => std::future::pending().await,
            }
        };
        // Other code in the runner also starts and configures the relay. `until_changed` completes
        // when a relay has been started, has begun to fail, or has recovered.
        relay_exited.or(relay::until_changed()).or(until_retry(&switch)).await;
        // Let a burst of changes finish.
        Timer::after(DEBOUNCE).await;
    }
}

/// Restores the machine's firewall rules for containers now, and whenever its nftables rules or its
/// IP forwarding change, because a firewall's reload can delete them. `folder` is the runner's
/// folder.
///
/// # Errors
/// The kernel does not report such changes to this process.
pub(crate) async fn watch_firewall(switch: SharedSwitch, folder: PathBuf) -> io::Result<()> {
    const CHANGES_OF_NFTABLES: u32 = 1 << 6;
    /// RTNLGRP_IPV4_NETCONF and RTNLGRP_IPV6_NETCONF.
    const CHANGES_OF_FORWARDING: u32 = 1 << 23 | 1 << 24;

    let sockets =
        [subscribe(Some(NETFILTER), CHANGES_OF_NFTABLES)?, subscribe(None, CHANGES_OF_FORWARDING)?];

    // The first pass rewrites all rules, because an earlier release may have made different ones.
    let mut is_first = true;
    loop {
        let folder = folder.clone();
        let rewrites_all = std::mem::take(&mut is_first);
        // Most containers are behind the switch. Others bypass it and have firewall rules of their
        // own, which `reconnect` restores.
        let restore_rules =
            move |switch: &mut Switch| switch.repair_rules().and(reconnect(&folder, rewrites_all));
        if let Err(error) = switch.with(restore_rules).await {
            log::warn!("cannot restore the nftables rules for containers on this machine: {error}");
        }

        // Wait for the next change, or for the time to retry a failed repair.
        let retry = async {
            until_retry(&switch).await;
            Ok(())
        };
        sockets[0].readable().or(sockets[1].readable()).or(retry).await?;
        debounce_and_drain(&sockets).await;
    }
}

/// Opens a netlink socket that gets the kernel's notifications for these groups.
pub(super) fn subscribe(protocol: Option<Protocol>, groups: u32) -> io::Result<Async<OwnedFd>> {
    let socket =
        net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    net::bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    Async::new(socket)
}

/// Lets a burst of changes finish, and discards its notifications.
pub(super) async fn debounce_and_drain(sockets: &[Async<OwnedFd>]) {
    Timer::after(DEBOUNCE).await;
    for socket in sockets {
        while matches!(
            net::recv(socket, &mut [0; 16], RecvFlags::empty()),
            Ok(_) | Err(Errno::NOBUFS)
        ) {}
    }
}
