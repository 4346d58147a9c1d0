//! Reaches a node through SSH if its port is closed to this machine. The tunnel carries the same
//! mutual TLS as a direct connection.
//!
//! The client turns to SSH only after no node has answered, and only for servers that the folder
//! lists. The folder then remembers that, so that the next command need not wait for a timeout.
//! If sshd stops answering on a connection, as after a change of networks, the client logs in
//! again.

use super::{
    ConnectionHint,
    listed_hosts::{self, ListedServer},
    slow_nodes::TIMED_OUT_AFTER,
};
use crate::{
    folder::context::Context,
    install::{error::SshError, system_ssh::SharedConnection, target::SshClient},
};
use disco_model::cluster::node::PORT;
use proto::{Channel, ChannelLimits, Spawner, TransportError, with_timeout};
use rustls::ClientConfig;
use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    os::fd::OwnedFd,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// This file in `.disco/` exists if the last command has needed a tunnel.
const TUNNEL_MARKER_FILE: &str = "tunnel";
/// How long a port may take to accept a connection. The shorter `RECHECK_MAX` applies if the port
/// was closed for the previous command.
const PROBE_MAX: Duration = Duration::from_secs(1);
const RECHECK_MAX: Duration = Duration::from_millis(300);
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// The time for sshd to answer on an open connection. It is generous, because a second login may
/// ask the user for a password.
const SSHD_ANSWER_MAX: Duration = Duration::from_secs(8);
/// How long to wait before probing a failed route again: `NODE_AGAIN` if SSH works but the node
/// does not answer, and `SERVER_AGAIN` if SSH itself has failed. Either may still be starting.
const NODE_AGAIN: Duration = Duration::from_secs(1);
const SERVER_AGAIN: Duration = Duration::from_secs(10);

/// How this process reaches each node address. A command may have several clients.
static ROUTES: Mutex<BTreeMap<String, Route>> = Mutex::new(BTreeMap::new());
/// Held while a client looks for a route, so that the user is asked for a password only once.
static ROUTE_SEARCH_LOCK: smol::lock::Mutex<()> = smol::lock::Mutex::new(());

#[derive(Clone)]
enum Route {
    /// The port is open. If the node fails later, SSH would not help.
    Direct,
    Tunnel {
        connection: Arc<SharedConnection>,
        since: Instant,
    },
    Failed {
        why: String,
        again_at: Option<Instant>,
        /// The advice, if the failure shows that SSH is the obstacle.
        remedy: Option<ConnectionHint>,
    },
}

impl Route {
    fn failed(why: impl Into<String>, pause: Option<Duration>) -> Route {
        let again_at = pause.map(|pause| Instant::now() + pause);
        Route::Failed { why: why.into(), again_at, remedy: None }
    }

    /// Whether this is a working route that the calling client has not tried yet. That is
    /// so if the client has sent no request, or if another client has opened this tunnel
    /// after the caller's requests began to fail at `failed_since`.
    fn is_untried(&self, is_before_first_request: bool, failed_since: Instant) -> bool {
        match self {
            Route::Direct => is_before_first_request,
            Route::Tunnel { since, .. } => is_before_first_request || *since > failed_since,
            Route::Failed { .. } => false,
        }
    }

    /// Whether looking for another route to the node could help, after requests over this
    /// one have failed. `has_timed_out` says that they failed by a timeout.
    async fn needs_new_probe(&self, has_timed_out: bool) -> bool {
        match self {
            // The port is open, so the node itself has failed, and SSH would not help.
            Route::Direct => false,
            // After a timeout, a connection that looks open may be dead, so test it.
            Route::Tunnel { connection, .. } => {
                let works = connection.is_open().await
                    && (!has_timed_out || connection.answers_within(SSHD_ANSWER_MAX).await);
                !works
            }
            // A failure without a time for the next attempt is final.
            Route::Failed { again_at, .. } => again_at.is_some_and(|at| Instant::now() >= at),
        }
    }
}

fn routes() -> MutexGuard<'static, BTreeMap<String, Route>> {
    ROUTES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A channel to a node's port, which uses the tunnel to that address whenever there is one.
pub(super) fn channel(
    spawner: &Spawner,
    address: String,
    tls: Arc<ClientConfig>,
    limits: ChannelLimits,
) -> Channel {
    Channel::tcp_or_tunnel(spawner.clone(), address, tls, limits, open_socket)
}

/// Opens a socket to the node at `address` through its SSH tunnel. Returns `None` if there is no
/// tunnel, so that the channel connects directly.
fn open_socket(address: &str) -> Option<io::Result<OwnedFd>> {
    let Route::Tunnel { connection, .. } = routes().get(address)?.clone() else { return None };
    // A node listens on all addresses of its machine, unless it has a loopback address.
    let loopback = address.parse().ok().filter(|it: &SocketAddr| it.ip().is_loopback());
    let on_server = loopback.unwrap_or(([127, 0, 0, 1], PORT).into());
    Some(connection.tunnel(&on_server.to_string()).map(OwnedFd::from))
}

/// Records that the node at this address has answered.
pub(super) fn note_answer(address: &str) {
    let mut routes = routes();
    if matches!(routes.get(address), None | Some(Route::Failed { .. })) {
        routes.insert(address.to_owned(), Route::Direct);
    }
}

/// If the attempt to reach `address` through SSH has failed, returns the reason and any advice.
pub(super) fn failure(address: &str) -> Option<(String, Option<ConnectionHint>)> {
    match routes().get(address)? {
        Route::Failed { why, remedy, .. } => Some((why.clone(), *remedy)),
        _ => None,
    }
}

/// The SSH logins of a folder.
pub(super) struct SshAccess {
    context: Context,
    /// Read when they are first needed, because that may run client.js.
    servers: Option<Vec<ListedServer>>,
    /// The last command has needed a tunnel, and this client has not looked for one yet.
    pub(super) expects_tunnel: bool,
}

impl SshAccess {
    /// Returns the folder's SSH access. `None` if the cluster is on this machine or in a cloud,
    /// where tunnels are not used.
    pub(super) fn of(context: &Context) -> Option<SshAccess> {
        if context.remote_cluster()?.is_elsewhere() {
            return None;
        }
        let expects_tunnel = context.file(TUNNEL_MARKER_FILE).exists();
        Some(SshAccess { context: context.clone(), servers: None, expects_tunnel })
    }

    /// Returns the same logins for a further client.
    pub(super) fn fork(&self) -> SshAccess {
        SshAccess { context: self.context.clone(), servers: None, ..*self }
    }

    /// Looks for a new route to one of the nodes: directly to its port, or through an SSH tunnel if
    /// the port is closed. Returns the index of the channel that is worth another attempt, or
    /// `None` if no route has changed.
    ///
    /// This is called in two situations. Usually, requests have been failing since `failed_since`.
    /// But if the previous command needed a tunnel, it is also called before the first request, and
    /// then any working route will do.
    pub(super) async fn find_route(
        &mut self,
        channels: &[Channel],
        failed_since: Instant,
    ) -> Option<usize> {
        let has_timed_out = failed_since.elapsed() >= TIMED_OUT_AFTER;
        // A command may have several clients, which share their routes. Only one searches at a
        // time, so that the user is asked for a password only once.
        let _lock = ROUTE_SEARCH_LOCK.lock().await;
        // `expects_tunnel` is set only in a new client whose previous command needed a tunnel.
        let is_before_first_request = std::mem::take(&mut self.expects_tunnel);

        for (index, channel) in channels.iter().enumerate() {
            let known_route = routes().get(channel.address()).cloned();
            if let Some(route) = &known_route {
                // Use a working route that this client has not tried, such as a tunnel that another
                // client has just opened.
                if route.is_untried(is_before_first_request, failed_since) {
                    return Some(index);
                }
                // This node was probed before. Probe it again only if its tunnel has died, or if
                // the earlier probe failed and is due for a retry.
                if !route.needs_new_probe(has_timed_out).await {
                    continue;
                }
            }
            let had_tunnel = matches!(known_route, Some(Route::Tunnel { .. }));

            // Try the node's port, and then SSH.
            let Some(route) = self.probe_route(channel, is_before_first_request).await else {
                continue;
            };
            let is_tunnel = matches!(route, Route::Tunnel { .. });
            let was_port_closed = is_before_first_request || had_tunnel;
            let has_port_reopened = was_port_closed && matches!(route, Route::Direct);
            routes().insert(channel.address().to_owned(), route);
            // Another attempt is worthwhile with a new tunnel, or if a formerly closed port is open
            // again. Any other direct route is the one over which the requests have just failed.
            if is_tunnel || has_port_reopened {
                // A marker file tells the next command whether to begin with a tunnel. If it cannot
                // be written, that command is only slower.
                let _ = self.context.set_mark(TUNNEL_MARKER_FILE, is_tunnel);
                return Some(index);
            }
        }
        None
    }

    /// Finds out how a node can be reached: tries its port, and then an SSH tunnel. Returns the
    /// route, which may be `Route::Failed`, or `None` if the folder has no SSH login for this
    /// address. `was_tunnel_expected` says that the previous command needed a tunnel, so the port
    /// gets less time.
    async fn probe_route(&mut self, channel: &Channel, was_tunnel_expected: bool) -> Option<Route> {
        if self.servers.is_none() {
            self.servers = Some(listed_hosts::servers(&self.context).await);
        }
        let address = channel.address();
        let target = &self.servers.as_ref()?.iter().find(|it| it.node_address == address)?.login;

        let limit = if was_tunnel_expected { RECHECK_MAX } else { PROBE_MAX };
        let is_port_refused = match with_timeout(limit, proto::dial(address)).await {
            Some(Ok(_)) => return Some(Route::Direct),
            Some(Err(failure)) => failure.is_refused,
            None => false,
        };

        // Decide whether an SSH failure deserves advice about SSH. If the port refuses connections
        // and the folder does not normally use a tunnel, the node is simply down. Otherwise the
        // node may be healthy, and SSH is the obstacle.
        let needs_ssh = !is_port_refused || self.context.file(TUNNEL_MARKER_FILE).exists();
        let ssh_failure = |reason, again_at, remedy| Route::Failed {
            why: reason,
            again_at,
            remedy: needs_ssh.then_some(remedy),
        };
        let refused = || {
            let reason = format!("{} refuses the connection", target.shown());
            ssh_failure(reason, Some(Instant::now() + SERVER_AGAIN), ConnectionHint::SshRefused)
        };

        let SshClient::System(ssh) = &target.client else {
            return Some(Route::failed("a tunnel needs `ssh` of OpenSSH 8.5 or later", None));
        };
        // Probe the SSH port first, which detects a server that is off sooner than a login would.
        // Skip that if SSH has worked before, or if it goes through a proxy.
        let is_unproven = !was_tunnel_expected && !SharedConnection::was_made(target);
        if is_unproven && !ssh.has_proxy {
            match target.probe(PROBE_MAX).await {
                Ok(()) => {}
                Err(failure) if failure.is_refused => return Some(refused()),
                Err(_) => return Some(Route::failed("no connection", Some(SERVER_AGAIN))),
            }
        }

        // The connection must outlast every outage that a program in the tunnel survives.
        let connection = match SharedConnection::to(target, ssh, proto::SILENCE_MAX).await {
            Ok(connection) => connection,
            // A refused login is not tried again, because the server might block this machine.
            Err(error @ SshError::Denied { .. }) => {
                return Some(ssh_failure(error.to_string(), None, ConnectionHint::SshLogin));
            }
            Err(SshError::Connect { source, .. })
                if source.kind() == io::ErrorKind::ConnectionRefused =>
            {
                return Some(refused());
            }
            Err(error) => {
                return Some(Route::failed(
                    error.to_string(),
                    error.may_pass().then_some(SERVER_AGAIN),
                ));
            }
        };

        // Only a TLS handshake shows that the tunnel leads to a node. If it takes long, something
        // has accepted the connection, and the client treats it like any slow node. The channel
        // keeps the connection for the next request.
        let tunnel = Route::Tunnel { connection, since: Instant::now() };
        routes().insert(address.to_owned(), tunnel.clone());
        let began = Instant::now();
        let handshake = with_timeout(HANDSHAKE_MAX, channel.session()).await;
        let is_slow = began.elapsed() >= TIMED_OUT_AFTER;
        Some(match handshake {
            Some(Err(status)) if !is_slow && TransportError::rejected(&status).is_none() => {
                Route::failed(
                    "the node does not answer there, or sshd does not allow TCP forwarding",
                    Some(NODE_AGAIN),
                )
            }
            _ => tunnel,
        })
    }
}
