//! The server side: accepts connections, checks that callers speak TLS, and limits the memory that
//! they can use.
//!
//! A caller sends its ClientHello, finishes the TLS handshake, and then sends requests. `eviction`
//! decides which connections stay open at each of these stages. Each request carries its
//! [`Caller`], so that the services can decide what this caller may do.

mod tcp_sockets;

pub use tcp_sockets::TcpSockets;

use std::{
    convert::Infallible,
    io,
    net::{SocketAddr, TcpListener, TcpStream},
    os::unix::{
        fs::PermissionsExt,
        net::{UnixListener, UnixStream},
    },
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_lite::future::{or, yield_now};
use rustls::ServerConfig;
use smol::{Async, channel::Receiver};
use tonic::body::Body;
use tower_service::Service;

use crate::{
    admission::{Admission, ConnectionSlot},
    connection::{serve_connection, serve_transfer},
    eviction::ConnectionGroup,
    explain::explain,
    handshake::{ConnectionPurpose, finish_handshake, purpose_of, until_evicted},
    io::Spawner,
    limits::{Caller, ServerLimits},
    source::SourceNetwork,
    standby,
    tls::session_of,
    transfer,
};
use disco_os::socket_path::SocketPath;

/// How long to pause after accept(2) fails. Without the pause, the loop would use all processor
/// time while there are no free file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// How many connections to accept before yielding to the executor's other tasks.
const ACCEPTS_IN_A_ROW: usize = 16;

/// A socket that callers connect to.
pub enum Listener {
    /// The node's port, with mutual TLS.
    Tcp(TcpSockets, Arc<ServerConfig>),
    /// The connections that the ingress has accepted at the port for devices, each with its caller's
    /// address. They are served like those of `Tcp`, with `Caller::is_at_device_port` set.
    DevicePort(Receiver<(Async<TcpStream>, SocketAddr)>, Arc<ServerConfig>),
    /// A socket file, without TLS: the kernel says which user connects.
    Unix(Async<UnixListener>),
}

impl Listener {
    /// Listens on `address`.
    ///
    /// # Errors
    /// The address is already in use or belongs to another machine, or permission to bind it is
    /// denied.
    pub fn tcp(address: SocketAddr, tls: Arc<ServerConfig>) -> io::Result<Listener> {
        Ok(Listener::Tcp(TcpSockets::new(TcpListener::bind(address)?, None)?, tls))
    }

    /// Listens on a socket file that only its owner may use. This deletes any socket file that an
    /// earlier process has left behind. The caller must therefore hold the folder's lock, which
    /// proves that the earlier process has exited.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn unix(path: &Path) -> io::Result<Listener> {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        let listener = Async::<UnixListener>::bind(SocketPath::of(path)?.as_path())?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
        Ok(Listener::Unix(listener))
    }

    /// The address of a TCP listener. If the caller asked for port 0, the address has the port that
    /// the system chose.
    pub fn address(&self) -> Option<SocketAddr> {
        match self {
            Listener::Tcp(listener, _) => listener.get_ref().local_addr().ok(),
            Listener::DevicePort(..) | Listener::Unix(_) => None,
        }
    }
}

/// Accepts connections until the future is dropped. Open connections run on `spawner`, and outlive
/// the future. `limits` also has the functions through which the server asks the rest of the
/// node, for example who a caller is.
///
/// # Errors
/// The listening socket itself is broken.
pub async fn serve<S>(
    spawner: Spawner,
    listener: Listener,
    service: S,
    limits: ServerLimits,
) -> io::Result<()>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send + Unpin + 'static,
{
    let admission = Admission::new(limits.clone());
    let is_device_port = matches!(listener, Listener::DevicePort(..));
    let acceptor = Acceptor { spawner, service, admission, limits, is_device_port };
    match listener {
        Listener::Tcp(listener, tls) => loop {
            for _ in 0..ACCEPTS_IN_A_ROW {
                // A node behind a router cannot be reached. So when a peer asks, the node calls
                // that peer back, and serves the connection as if it had accepted it.
                // `next_callback` waits for such a socket. These come first, so that a flood of
                // other connections cannot delay them.
                let dialed_out = next_callback(&acceptor.limits);
                match or(dialed_out, listener.accept()).await {
                    Ok((socket, address)) => acceptor.admit_tcp(socket, address, Arc::clone(&tls)),
                    Err(error) => accept_failed(error).await?,
                }
            }
            // Yield explicitly, so that other tasks can run. During a flood of connections,
            // accept(2) never has to wait, so this loop would never yield by itself.
            yield_now().await;
        },
        Listener::DevicePort(connections, tls) => loop {
            let (socket, address) = connections.recv().await.map_err(io::Error::other)?;
            acceptor.admit_tcp(socket, address, Arc::clone(&tls));
        },
        Listener::Unix(listener) => loop {
            match listener.accept().await {
                Ok((socket, _)) => acceptor.admit_unix(socket),
                Err(error) => accept_failed(error).await?,
            }
        },
    }
}

/// Waits for the next callback: a connection that this process has opened because a caller asked
/// for it (see `callback`). Returns the connection and the caller's address.
async fn next_callback(limits: &ServerLimits) -> io::Result<(Async<TcpStream>, SocketAddr)> {
    loop {
        let socket = limits.callbacks.next_made().await;
        // If the socket has no peer address, the connection has already ended.
        if let Ok(address) = socket.get_ref().peer_addr() {
            return Ok((socket, address));
        }
    }
}

/// Handles an error from accept(2). Returns the error only if the listening socket itself is
/// broken. Other errors concern only the new connection, or mean that there are no free file
/// descriptors, as during an attack. After these errors, the server pauses and continues to listen.
async fn accept_failed(error: io::Error) -> io::Result<()> {
    if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::NotConnected) {
        return Err(error);
    }
    log::debug!("accept: {error}");
    async_io::Timer::after(ACCEPT_BACKOFF).await;
    Ok(())
}

struct Acceptor<S> {
    spawner: Spawner,
    service: S,
    admission: Arc<Admission>,
    limits: ServerLimits,
    is_device_port: bool,
}

impl<S> Acceptor<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send + Unpin + 'static,
{
    /// Gives a new TCP connection one of the server's limited slots, or closes it if there is none.
    /// Spawns a task that handles the connection according to its first byte.
    fn admit_tcp(&self, socket: Async<TcpStream>, address: SocketAddr, tls: Arc<ServerConfig>) {
        let source = SourceNetwork::of(address.ip());
        // The client is not identified yet, so count the connection under its source network.
        let Some(slot) = self.admission.accept(Some(source), ConnectionGroup::Source(source))
        else {
            return log::debug!("{address}: closed: too many connections");
        };

        // Both sides send small frames. Waiting to fill packets (Nagle) would only add latency.
        let _ = socket.get_ref().set_nodelay(true);
        let spawner = self.spawner.clone();
        let service = self.service.clone();
        let limits = self.limits.clone();
        let deadline = Instant::now() + limits.handshake_timeout;
        let is_at_device_port = self.is_device_port;

        let serving = async move {
            // A future takes as much memory as its largest state. During an attack, most
            // connections never get past this first step. So the later steps are boxed, and take
            // memory only when they begin.
            // `until_evicted` fails if the deadline passes, or another connection takes the slot.
            match until_evicted(&slot, deadline, purpose_of(&socket)).await {
                Ok(ConnectionPurpose::Requests) => {}
                // Traffic between two services. `take_link` wraps a function that hands the socket
                // to the process that proxies such traffic.
                Ok(ConnectionPurpose::Link) => {
                    if let Ok(socket) = socket.into_inner() {
                        (limits.take_link.0)(socket);
                    }
                    return;
                }
                // We could not reach another node, and have asked it to connect to us instead.
                // `callbacks` hands the socket to the task that waits for it.
                Ok(ConnectionPurpose::Callback) => {
                    let accepted =
                        Box::pin(until_evicted(&slot, deadline, limits.callbacks.accept(socket)))
                            .await;
                    return accepted
                        .unwrap_or_else(|error| log::debug!("{address}: {}", explain(&error)));
                }
                Err(error) => return log::debug!("{address}: {}", explain(&error)),
            }
            let arrival = Arrival { socket, address, is_at_device_port };
            Box::pin(serve_tls(spawner, arrival, tls, service, slot, deadline, limits)).await;
        };
        self.spawner.0.spawn(serving).detach();
    }

    /// Identifies the local user of a new connection to the socket file, and spawns a task that
    /// serves the connection if it gets a slot.
    fn admit_unix(&self, socket: Async<UnixStream>) {
        let uid = match disco_os::syscall::peer_uid(socket.get_ref()) {
            Ok(uid) => uid,
            Err(error) => return log::debug!("control.sock: cannot identify the caller: {error}"),
        };
        let Some(slot) = self.admission.accept(None, ConnectionGroup::Caller(uid.into())) else {
            return;
        };

        let caller = Caller {
            certificate: None,
            address: "control.sock".into(),
            uid: Some(uid),
            session: None,
            is_at_device_port: false,
        };
        let serving = serve_connection(
            self.spawner.clone(),
            socket,
            self.service.clone(),
            caller,
            Arc::new(slot),
            self.limits.clone(),
        );
        self.spawner.0.spawn(serving).detach();
    }
}

/// A TCP connection before its TLS handshake.
struct Arrival {
    socket: Async<TcpStream>,
    /// The caller's address. Behind a load balancer, it may differ from the socket's peer.
    address: SocketAddr,
    is_at_device_port: bool,
}

/// Performs the TLS handshake, identifies the caller, and serves the connection with the protocol
/// that was negotiated by ALPN. That is HTTP/2, or one of Disco's own: a transfer, which carries a
/// single call with bulk data, or the standby line of a device.
async fn serve_tls<S>(
    spawner: Spawner,
    Arrival { socket, address, is_at_device_port }: Arrival,
    tls: Arc<ServerConfig>,
    service: S,
    slot: ConnectionSlot,
    deadline: Instant,
    limits: ServerLimits,
) where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send + Unpin + 'static,
{
    let address = address.to_string();
    let stream = match Box::pin(until_evicted(
        &slot,
        deadline,
        finish_handshake(socket, tls, &slot),
    ))
    .await
    {
        Ok(stream) => stream,
        Err(error) => return log::debug!("{address}: {}", explain(&error)),
    };

    // `connection` is the TLS state. A caller without a certificate can later prove its identity by
    // signing `session`, a value that both sides derive from this connection's keys.
    let connection = stream.get_ref().1;
    let certificate = connection
        .peer_certificates()
        .and_then(|chain| chain.first())
        .map(|leaf| Arc::from(leaf.as_ref()));
    let session = certificate.is_none().then(|| session_of(connection));
    let caller = Caller { certificate, address, uid: None, session, is_at_device_port };

    // From now on, count the connection under the caller's identity instead of its network. This
    // fails if there is no slot for another known caller.
    if !slot.begin_serving((limits.identify_caller.0)(&caller)) {
        return log::debug!("{}: closed: too many callers", caller.address);
    }

    if connection.alpn_protocol() == Some(standby::PROTOCOL) {
        let Some(line) = (limits.accept_standby.0)(&caller) else { return };
        // A line lasts for days, so it gets a task of its own, which holds less memory than this
        // one.
        let (stream, slot) = (Box::new(stream), Arc::new(slot));
        let serving = async move {
            let _open = slot.request();
            let served = async {
                let Err(error) = standby::serve(stream, line, standby::TIMING).await;
                log::debug!("a standby line has ended: {}", explain(&error));
            };
            or(served, slot.evicted()).await;
        };
        return spawner.0.spawn(serving).detach();
    }
    if connection.alpn_protocol() == Some(transfer::PROTOCOL) {
        // `stream` owns the TCP socket. Get a second handle to it, for limiting the transfer's
        // rate.
        let socket = stream.get_ref().0.inner.get_ref().try_clone().ok();
        let slot = Arc::new(slot);
        return Box::pin(serve_transfer(stream, socket, service, caller, slot, limits)).await;
    }
    Box::pin(serve_connection(spawner, stream, service, caller, Arc::new(slot), limits)).await;
}
