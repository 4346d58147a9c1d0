//! Accepts the connections of visitors (HTTP clients outside the cluster) in the ingress, which is
//! the cluster's reverse proxy. Reads the PROXY protocol header and completes the TLS handshake.

pub(super) mod device_channel;
mod devices;

use super::{
    capacity::{CapacityPermit, ResourceCost},
    connection,
    protocol::{proxy_header, proxy_header::ProxyHeader, responder::Responder},
    proxy::ConnectionContext,
    reply::Reply,
    routing::ClientPeer,
    state::IngressState,
    wire::{
        WireStream,
        events::{Socket, now_ms, pause, poll_with_timeout},
    },
};
use devices::Arrival;
use disco_model::network::ingress::VisitorLimit;
use http::StatusCode;
use rustix::{io::Errno, net::sockopt};
use rustls::{Connection, ServerConnection};
use std::{
    future::poll_fn,
    io,
    net::{IpAddr, SocketAddr, TcpListener},
    os::fd::OwnedFd,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

const HANDSHAKE_TIMEOUT_MS: u64 = 30_000;
/// How long to wait after accept(2) has failed for lack of resources.
const ACCEPT_RETRY_DELAY_MS: u64 = 100;
/// If a visitor sends nothing for this long, the kernel checks whether the connection still exists
/// (TCP keepalive).
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// The kernel closes a connection whose visitor accepts no data for this long. Otherwise a stalled
/// connection would keep using memory here, and occupy a worker of the application that serves it.
const STALLED_MS: u32 = 15 * 60_000;

/// Sets the options that connections inherit from their listener.
///
/// # Errors
/// `listener` is not a listening socket.
pub(super) fn prepare(listener: TcpListener) -> io::Result<Socket> {
    listener.set_nonblocking(true)?;
    sockopt::set_tcp_nodelay(&listener, true)?;
    // Without keepalive, an idle WebSocket whose visitor has gone offline would stay open for ever.
    sockopt::set_socket_keepalive(&listener, true)?;
    sockopt::set_tcp_keepidle(&listener, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_user_timeout(&listener, STALLED_MS)?;
    // The kernel shortens the queue to `net.core.somaxconn`.
    rustix::net::listen(&listener, i32::MAX)?;
    Socket::new(listener.into())
}

/// Accepts connections for ever, and serves each in an async task of its own. A connection that
/// exceeds the node's capacity is closed at once.
pub(super) async fn accept(shared: Rc<IngressState>, listener: Rc<Socket>, is_secure: bool) {
    loop {
        match poll_fn(|cx| listener.poll_accept(cx)).await {
            Ok((socket, Some(mut peer_address))) => {
                peer_address.set_ip(peer_address.ip().to_canonical());
                if let Some(permit) =
                    shared.reserve_capacity(ResourceCost::CONNECTION, peer_address.ip())
                {
                    shared.connections.set(shared.connections.get() + 1);
                    shared
                        .executor
                        .spawn(serve(shared.clone(), socket, peer_address, permit, is_secure))
                        .detach();
                }
            }

            // A connection that its client aborted is simply skipped. Other errors, such as a lack
            // of file descriptors, would recur at once, so pause before the next attempt.
            Err(error) if error.kind() != io::ErrorKind::ConnectionAborted => {
                if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)) {
                    shared.capacity().note_refusal(&VisitorLimit::Files, now_ms());
                }
                pause(ACCEPT_RETRY_DELAY_MS).await;
            }
            _ => {}
        }
    }
}

/// Serves one connection from a visitor (a client outside the cluster), from the handshake until it
/// closes. `permit` reserves the connection's memory and file descriptor for that time.
async fn serve(
    shared: Rc<IngressState>,
    socket: OwnedFd,
    peer_address: SocketAddr,
    permit: CapacityPermit,
    is_secure: bool,
) {
    if let Some((context, wire)) =
        set_up_connection(&shared, socket, peer_address, permit, is_secure).await
    {
        // Each future is boxed. Otherwise every connection would need as much memory as the largest
        // future.
        if speaks_http2(&wire) {
            Box::pin(connection::serve_http2(&context, &wire)).await;
        } else {
            Box::pin(connection::serve_http1(&context, &wire)).await;
        }
    }
    shared.connections.set(shared.connections.get() - 1);
}

/// Returns whether the visitor speaks HTTP/2. With TLS, ALPN says so. Without TLS, gRPC clients
/// simply start with the HTTP/2 preface (RFC 9113, 3.3).
fn speaks_http2(wire: &WireStream) -> bool {
    wire.tls.as_ref().map_or_else(
        || wire.input.borrow().starts_with(b"PRI "),
        |tls| tls.borrow().alpn_protocol() == Some(b"h2"),
    )
}

/// Prepares a new connection for its first request: reads the PROXY header of a trusted proxy, and
/// completes the TLS handshake if `is_secure`. If the PROXY header names a client, `permit` is
/// replaced by a capacity reservation that is charged to that client's address.
///
/// Returns the context that the connection's requests share, and the stream to read them from.
/// Returns `None` if the connection must be closed, or was a device's and has gone to the daemon.
async fn set_up_connection(
    shared: &Rc<IngressState>,
    socket: OwnedFd,
    peer_address: SocketAddr,
    mut permit: CapacityPermit,
    is_secure: bool,
) -> Option<(Rc<ConnectionContext>, Rc<WireStream>)> {
    let mut wire = WireStream::new(socket).ok()?;
    let mut peer = ClientPeer {
        address: peer_address.ip(),
        is_proxy: shared.routing_table.current().is_trusted_proxy(peer_address.ip()),
        tls_server_name: None,
    };
    let first_bytes_timeout_ms =
        if peer.is_proxy { connection::IDLE_MS } else { HANDSHAKE_TIMEOUT_MS };

    // Devices may share the port for HTTPS.
    if is_secure
        && shared.routing_table.current().admits_devices
        && let Arrival::Device(prefix) =
            devices::recognize(&wire.socket, peer.is_proxy, first_bytes_timeout_ms).await?
    {
        let daemon = shared.device_channel.borrow().clone()?;
        let passing = Box::pin(devices::hand_over(&daemon, &wire.socket, peer_address, prefix));
        if let Err(error) = passing.await {
            log::debug!("{peer_address}: cannot pass a device on to the daemon: {error}");
        }
        return None;
    }

    // A trusted proxy may name the visitor in a PROXY header. Wait as long as for an idle
    // connection, because load balancers open connections before they need them.
    if peer.is_proxy
        && let Some(visitor) =
            poll_with_timeout(connection::IDLE_MS, |cx| poll_proxy_header(&wire, cx)).await??
    {
        peer.address = visitor.to_canonical();
        permit = shared.reserve_capacity(ResourceCost::CONNECTION, peer.address)?;
    }

    // Wait for the first bytes of TLS or HTTP.
    if wire.input.borrow().is_empty() {
        poll_with_timeout(first_bytes_timeout_ms, |cx| wire.poll_fill(cx)).await?.ok()?;
    }

    // An HTTP method starts with an uppercase letter, and a TLS record never does.
    if is_secure && wire.input.borrow().first().is_some_and(u8::is_ascii_uppercase) {
        Box::pin(refuse_plain(Rc::new(wire))).await;
        return None;
    }

    if is_secure {
        wire.start_tls(ServerConnection::new(shared.tls.clone()).ok()?.into()).ok()?;
        poll_with_timeout(HANDSHAKE_TIMEOUT_MS, |cx| wire.poll_handshake(cx)).await?.ok()?;
        if let Connection::Server(session) = &*wire.tls.as_ref()?.borrow() {
            peer.tls_server_name =
                Some(session.server_name().unwrap_or_default().to_ascii_lowercase().into());
        }
    }

    let address = peer.address.to_string().into();
    Some((
        Rc::new(ConnectionContext {
            shared: shared.clone(),
            peer,
            address,
            permit: permit.into(),
            must_close: false.into(),
        }),
        Rc::new(wire),
    ))
}

/// Answers a plain HTTP request on the HTTPS port with status 400, and closes the connection.
async fn refuse_plain(wire: Rc<WireStream>) {
    Reply::text(StatusCode::BAD_REQUEST, "this is the port for HTTPS: use https://")
        .send(&mut Responder::http1(&wire, None))
        .await;
    wire.close(true).await;
}

/// Reads the PROXY header, if there is one, and returns the visitor's address from it.
///
/// Returns `Some(None)` if the proxy names no visitor, and `None` if the header is malformed or the
/// connection has closed.
fn poll_proxy_header(wire: &WireStream, cx: &Context<'_>) -> Poll<Option<Option<IpAddr>>> {
    while ready!(wire.poll_fill(cx)).unwrap_or(false) {
        let mut input = wire.input.borrow_mut();
        match proxy_header::read(&input) {
            ProxyHeader::Partial => {}
            ProxyHeader::Malformed => break,
            ProxyHeader::Complete(bytes, visitor) => {
                input.skip(bytes);
                return Poll::Ready(Some(visitor));
            }
        }
    }
    Poll::Ready(None)
}
