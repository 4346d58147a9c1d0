//! Opens public ports in the proxy process `discod links`. It does so in two cases: the port leads
//! to tasks on other nodes, or a container's port must also accept IPv6 clients. The daemon lists
//! these ports in the proxy's configuration, the *table*.
//!
//! If another program occupies a port, the cluster's leader is told and removes it from the table.

use super::listeners::{ACCEPT_RETRY_DELAY, accept_all, bind};
use crate::{
    lifecycle::runner,
    links::{messages::LinksSettings, state::LinksState, statistics::OUTSIDE_CLIENT},
    share,
};
use disco_model::{
    network::link::{LinkTable, PortInUse, PublishedPort},
    services::runner::{LinkAnswer, LinkRequest},
};
use disco_os::{
    datagrams, helpers,
    own_address::{is_foreign_address, own_address},
};
use rustix::net::{SocketType, sockopt};
use smol::{Async, Task};
use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    rc::Rc,
    time::{Duration, Instant},
};

/// How long to remember which program occupies a port. To find that program, the runner must read
/// all of /proc.
const HOLDER_CACHE_TIME: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(in crate::links) struct PublicPorts {
    /// The node's host, and its address on this machine.
    cached_host_address: Option<(String, IpAddr)>,
    /// For each port that failed to open, and whether only for IPv6: when the runner was last
    /// asked, and the program that occupies the port.
    holders: BTreeMap<(PublishedPort, bool), (Instant, Option<String>)>,
}

impl PublicPorts {
    /// Opens the public ports that the current link table lists and that are not open yet. Records
    /// each failure, and finds out which other programs occupy ports, so that the leader can be
    /// told.
    ///
    /// Returns whether any port failed to open.
    pub(in crate::links) async fn apply_table(&mut self, shared: &Rc<LinksState>) -> bool {
        let setting = shared.settings();
        let mut closed = BTreeMap::new();
        let mut failed = Vec::new();
        let table = &setting.table;

        let has_ports = table
            .all_published()
            .chain(&table.published_6)
            .chain(&table.ports_to_check)
            .next()
            .is_some();
        let default_address = if has_ports {
            self.default_listen_address(&setting.host).await
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };

        for (port, only_ipv6) in sockets_to_open(table, default_address) {
            let open = if only_ipv6 { &shared.published_ipv6 } else { &shared.published };
            let address = if only_ipv6 {
                Some(Ipv6Addr::UNSPECIFIED.into())
            } else {
                listen_address(port, default_address)
            };
            let Some(address) = address else { continue };
            if open.borrow().contains_key(port) {
                continue;
            }

            match Box::pin(publish(shared, port, address, only_ipv6)).await {
                // A newer table may have removed the port while it was being opened.
                Ok(_) if is_withdrawn(shared, &setting, port, only_ipv6) => {}
                Ok(holding) => {
                    open.borrow_mut().insert(port.clone(), (address, holding));
                    shared.switch.request_update();
                }

                // This machine lacks the address, or IPv6 altogether. That is no failure.
                Err(error) if (only_ipv6 || port.at.is_some()) && is_foreign_address(&error) => {}
                Err(error) => {
                    let (reason, failing_since) = record_open_failure(shared, port, &error);
                    closed.insert(reason, failing_since);
                    failed.push((port, only_ipv6, address));
                }
            }
        }
        shared.port_failures.replace(closed);

        // Report which programs occupy the ports that failed, or that tasks are waiting for.
        let task_address =
            |port: &PublishedPort| port.as_declared().address().unwrap_or(default_address);
        failed.extend(table.ports_to_check.iter().map(|port| (port, false, task_address(port))));
        let in_use = Box::pin(self.find_holders(shared, &failed)).await;
        let previously_in_use = shared.ports_in_use.replace(in_use);
        if previously_in_use != *shared.ports_in_use.borrow() {
            shared.request_limits_check();
        }

        !shared.port_failures.borrow().is_empty()
    }

    /// Returns the address at which to open public ports that do not name an address themselves.
    /// `host` is this node's host name or address.
    ///
    /// The result is normally `0.0.0.0`, or `::` (which accepts IPv4 too) if the node has an IPv6
    /// address. A node with a loopback address listens only there, because several such nodes share
    /// a machine.
    async fn default_listen_address(&mut self, host: &str) -> IpAddr {
        let local_address =
            match self.cached_host_address.take().filter(|(cached_host, _)| cached_host == host) {
                Some((_, local_address)) => local_address,
                None => {
                    let name = host.to_owned();
                    helpers::unblock(move || own_address(&name)).await
                }
            };
        self.cached_host_address = Some((host.to_owned(), local_address));

        match local_address {
            local_address if local_address.is_loopback() => local_address,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        }
    }

    /// Asks the runner which programs occupy the `failed` ports. Each entry has the port, whether
    /// it is only for IPv6, and the address to listen at. Ports without a known holder are left out
    /// of the result. Answers are cached for `HOLDER_CACHE_TIME`, because the runner must read all
    /// of /proc.
    async fn find_holders(
        &mut self,
        shared: &LinksState,
        failed: &[(&PublishedPort, bool, IpAddr)],
    ) -> Vec<PortInUse> {
        let mut cached = std::mem::take(&mut self.holders);
        let mut in_use = Vec::new();
        for &(port, only_ipv6, address) in failed {
            let key = (port.clone(), only_ipv6);
            let (queried_at, holder) = match cached.remove(&key) {
                Some((queried_at, holder)) if queried_at.elapsed() < HOLDER_CACHE_TIME => {
                    (queried_at, holder)
                }
                _ => {
                    let address = SocketAddr::new(address, port.public);
                    let holder = find_holder(shared, address, port.udp).await;
                    (Instant::now(), holder)
                }
            };
            if let Some(holder) = &holder {
                in_use.push(PortInUse { port: port.clone(), only_ipv6, holder: holder.clone() });
            }
            self.holders.insert(key, (queried_at, holder));
        }
        in_use
    }
}

/// Lists the sockets that the table's public ports need, each with whether it is only for IPv6. If
/// the node listens on IPv4 by default, a port can need a second socket for IPv6.
fn sockets_to_open(
    table: &LinkTable,
    default_address: IpAddr,
) -> impl Iterator<Item = (&PublishedPort, bool)> {
    let needs_ipv6_socket = move |port: &&PublishedPort| {
        let has_explicit_address = port.at.is_some();
        default_address.is_ipv4() && (default_address.is_unspecified() || has_explicit_address)
    };
    let main_sockets = table.all_published().map(|port| (port, false));
    let ipv6_sockets = table.published_6.iter().filter(needs_ipv6_socket).map(|port| (port, true));
    main_sockets.chain(ipv6_sockets)
}

/// Records in the statistics that `port` could not be opened. Returns the message for the user, and
/// the time since which the port has been failing with that message.
fn record_open_failure(
    shared: &LinksState,
    port: &PublishedPort,
    error: &io::Error,
) -> (String, Instant) {
    let reason = format!("cannot open the public port {}: {error}", port.public);
    // With this flag, the statistics count a failed connection and mark the path from outside
    // clients to the service as failing. Without it, they would only store the message.
    let is_last_attempt = true;
    shared.statistics.borrow_mut().record_failure(
        OUTSIDE_CLIENT,
        &port.target,
        &reason,
        is_last_attempt,
    );
    let earlier_failure = shared.port_failures.borrow().get(&reason).copied();
    (reason, earlier_failure.unwrap_or_else(Instant::now))
}

/// Asks the runner, the process that starts tasks, which program occupies a port.
async fn find_holder(shared: &LinksState, address: SocketAddr, udp: bool) -> Option<String> {
    let request = LinkRequest::Holder { address: address.to_string(), udp };
    match runner::ask(&shared.runner, request).await {
        Ok((LinkAnswer::Holder(holder), _)) => Some(holder),
        _ => None,
    }
}

/// Returns whether the daemon has removed `port` since the caller took `setting`, its snapshot of
/// the configuration.
///
/// `only_ipv6` says that the port is open only for IPv6. The table lists such ports in
/// `published_6`, and the other ports in `all_published()`.
fn is_withdrawn(
    shared: &LinksState,
    setting: &Rc<LinksSettings>,
    port: &PublishedPort,
    only_ipv6: bool,
) -> bool {
    let newest = shared.settings();
    if Rc::ptr_eq(&newest, setting) {
        false
    } else if only_ipv6 {
        !newest.table.published_6.contains(port)
    } else {
        newest.table.all_published().all(|listed| listed != port)
    }
}

/// Returns the address at which to open the public `port`, or `None` if this node must not open it.
/// `usual` is the node's default listening address, and `port.at` is the address that the user has
/// chosen for the port, if any.
fn listen_address(port: &PublishedPort, usual: IpAddr) -> Option<IpAddr> {
    match &port.at {
        None => Some(usual),
        // Nodes with loopback addresses share a machine, and the node with the task needs the port.
        Some(_) if usual.is_loopback() => None,
        Some(_) if port.as_declared().has_both_families() => Some(usual),
        Some(at) => at.trim_matches(['[', ']']).parse().ok(),
    }
}

/// Opens a public port at the address `at`, and returns the async task that holds and serves the
/// socket. With `only_ipv6`, the socket does not accept IPv4.
///
/// For a service `web` with the mapping `80:8080`, `port.target` is `web`, `port.public` is 80, and
/// `port.port` is 8080.
async fn publish(
    shared: &Rc<LinksState>,
    port: &PublishedPort,
    at: IpAddr,
    only_ipv6: bool,
) -> io::Result<Task<()>> {
    let address = SocketAddr::new(at, port.public);
    let serving = shared.clone();
    let port = port.clone();

    if !port.udp {
        let socket = bind(shared, address, SocketType::STREAM, only_ipv6).await?;
        // Proxy each TCP connection to the target service, as a call from outside the cluster.
        return Ok(shared.executor.spawn(accept_all(
            serving,
            socket,
            OUTSIDE_CLIENT.to_owned(),
            port.target,
            port.port,
        )));
    }

    let socket = bind(shared, address, SocketType::DGRAM, only_ipv6).await?;
    // NAT rules forward IPv4 datagrams, so this socket only reserves the port. If a datagram does
    // arrive here, forwarding is not working, and that is recorded as a failure.
    if !only_ipv6 {
        return Ok(shared.executor.spawn(report_datagrams(serving, socket, port)));
    }

    // Relay IPv6 datagrams to the same IPv4 port, which the kernel forwards to a task. Each sender
    // needs a file descriptor.
    let ipv4_address = SocketAddr::from((Ipv4Addr::LOCALHOST, port.public));
    // Let them use at most an eighth of this process's descriptors, to leave enough for other work.
    let max_open_files = share::open_files_limit() as usize;
    let senders_max = max_open_files / 8;
    Ok(shared.executor.spawn(async move {
        datagrams::pass_on(
            socket,
            |_| datagrams::connect(ipv4_address),
            senders_max,
            &serving.executor,
        )
        .await
    }))
}

/// Keeps a public UDP port reserved, and reports when its forwarding does not work.
///
/// Normally, NAT rules redirect each datagram to a task, and this socket receives nothing. A
/// datagram that arrives here was not redirected, so it is discarded and recorded in the
/// statistics.
async fn report_datagrams(
    shared: Rc<LinksState>,
    socket: Rc<Async<UdpSocket>>,
    port: PublishedPort,
) {
    // The datagrams are discarded anyway, so let the kernel queue as few as possible.
    let _ = sockopt::set_socket_recv_buffer_size(&socket, 0);
    loop {
        if socket.recv_from(&mut [0]).await.is_ok() {
            let reason = format!(
                "a UDP datagram to port {} was lost: UDP is forwarded only over IPv4, between \
                 nodes that have root and a TUN device",
                port.public
            );
            // Only store the message. With `true`, the statistics would also count a failed
            // connection.
            let is_last_attempt = false;
            shared.statistics.borrow_mut().record_failure(
                OUTSIDE_CLIENT,
                &port.target,
                &reason,
                is_last_attempt,
            );
        }
        // Pause, so that a flood of datagrams costs little processor time.
        async_io::Timer::after(ACCEPT_RETRY_DELAY).await;
    }
}
