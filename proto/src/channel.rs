//! The client side: one connection to one address, through which tonic's generated clients call.
//!
//! A call opens the connection if there is none, and concurrent calls share the outcome of that
//! attempt. A call with bulk data (a *transfer*) gets a separate connection. If the other node
//! cannot be reached, it can be asked to open the TCP connection from its side (a *callback*).

use std::{
    future::Future,
    io,
    net::{SocketAddr, TcpStream},
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::PathBuf,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_lite::{AsyncRead, AsyncWrite, future::or};
use futures_rustls::{TlsConnector, client::TlsStream};
use http_body_util::BodyExt;
use hyper::client::conn::http2::SendRequest;
use rustls::{ClientConfig, pki_types::ServerName};
use smol::{Async, channel::Sender, lock::Mutex};
use tonic::{Status, body::Body};

use crate::{
    callback::{CallbackId, Callbacks},
    dial::dial,
    explain::{ConnectionFailure, TransportError, explain},
    io::{HyperIo, RejectionWatch, SmolTimer, Spawner, with_timeout},
    is_between_nodes, is_streaming, is_transfer,
    standby::{self, Signal},
    tls::{SERVER_NAME, Session, session_of},
    transfer,
    v1::{
        device_upgrade_client::DeviceUpgradeClient, disco_client::DiscoClient,
        fleet_client::FleetClient, join_client::JoinClient, peer_client::PeerClient,
    },
};
use disco_os::socket_path::SocketPath;

const WINDOW_BYTES: u32 = 64 * 1024;
const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// How long a failed call waits to see whether its connection ends too. If so, the connection's
/// error describes the cause better than the call's own error.
const CAUSE_WAIT: Duration = Duration::from_millis(100);

/// Limits of one channel.
#[derive(Clone, Debug)]
pub struct ChannelLimits {
    /// The time limit for name lookup, TCP and TLS together.
    pub connect_timeout: Duration,
    /// The time limit for a call that does not stream, including the time to connect. A call may
    /// set its own limit.
    pub request_timeout: Duration,
    /// While calls are open, ping the peer after this long without a frame.
    pub ping_interval: Duration,
    /// Close the connection if a ping is not answered within this time.
    pub ping_timeout: Duration,
    /// Replaces `ping_timeout` for transfers (calls with bulk data on a connection of their own),
    /// if it is longer. A transfer fails once the peer has been silent for this time plus
    /// `ping_interval`.
    pub transfer_patience: Duration,
    /// The largest gRPC message, in either direction.
    pub message_bytes_max: usize,
}

impl Default for ChannelLimits {
    fn default() -> ChannelLimits {
        ChannelLimits {
            connect_timeout: Duration::from_secs(3),
            request_timeout: Duration::from_secs(10),
            ping_interval: Duration::from_secs(2),
            ping_timeout: Duration::from_secs(3),
            transfer_patience: Duration::ZERO,
            message_bytes_max: disco_model::base::limits::LARGE_MESSAGE_BYTES_MAX,
        }
    }
}

/// A connection to one address. Clones are cheap and share the connection. The connection closes
/// once the last clone has been dropped and no call is open.
#[derive(Clone)]
pub struct Channel {
    shared: Arc<ChannelState>,
}

struct ChannelState {
    spawner: Spawner,
    address: Arc<str>,
    target: Target,
    limits: ChannelLimits,
    /// How many attempts to connect have failed so far. A call reads this number before and after
    /// it waits for the lock on `state`. If the number has changed, another call's attempt has just
    /// failed.
    failures: AtomicU64,
    state: Mutex<State>,
}

/// Opens a stream socket to an address through a tunnel, such as SSH, instead of directly. Returns
/// `None` if the address has no tunnel.
type Tunnel = fn(&str) -> Option<io::Result<OwnedFd>>;

#[derive(Clone)]
enum Target {
    Tcp(Arc<ClientConfig>, Tunnel),
    /// Sending an id through the `Sender` asks the other node to call back, that is, to open the
    /// connection.
    Callback(Arc<ClientConfig>, Callbacks, Sender<CallbackId>),
    Unix(PathBuf),
}

#[derive(Default)]
struct State {
    connection: Option<Connection>,
    last_failure: Option<ConnectionFailure>,
}

#[derive(Clone)]
struct Connection {
    sender: SendRequest<RequestBody>,
    /// `None` for a Unix domain socket.
    session: Option<Session>,
    /// `None` unless this is a TCP connection.
    peer: Option<SocketAddr>,
    /// Tells whether and why the connection has ended.
    ended: Arc<ConnectionEnd>,
}

struct ConnectionEnd {
    cause: OnceLock<ConnectionFailure>,
    /// Nothing is ever sent on this channel. It closes when `cause` is set, which wakes the
    /// receivers.
    end_receiver: smol::channel::Receiver<()>,
}

impl Channel {
    /// A channel to a node's port (`host:port`). It connects on the first call.
    pub fn tcp(
        spawner: Spawner,
        address: String,
        tls: Arc<ClientConfig>,
        limits: ChannelLimits,
    ) -> Channel {
        Channel::tcp_or_tunnel(spawner, address, tls, limits, |_| None)
    }

    /// Like [`Channel::tcp`], but calls `tunnel` before each connection, and uses the tunnel's
    /// socket if there is one. TLS is the same either way.
    pub fn tcp_or_tunnel(
        spawner: Spawner,
        address: String,
        tls: Arc<ClientConfig>,
        limits: ChannelLimits,
        tunnel: Tunnel,
    ) -> Channel {
        Channel::new(spawner, address.into(), Target::Tcp(tls, tunnel), limits)
    }

    /// A channel to a node that cannot accept connections, so it must connect to this process
    /// instead (a callback). `address` only names the node in errors.
    ///
    /// For each connection, the channel sends a random id to `requests`. The caller must deliver
    /// that id to the node, which then runs [`Callbacks::call_back`]. `callbacks` must be the value
    /// in the `ServerLimits` of this process's port, where the connection arrives.
    pub fn by_callback(
        spawner: Spawner,
        address: String,
        tls: Arc<ClientConfig>,
        callbacks: Callbacks,
        requests: Sender<CallbackId>,
    ) -> Channel {
        Channel::new(
            spawner,
            address.into(),
            Target::Callback(tls, callbacks, requests),
            ChannelLimits::default(),
        )
    }

    /// A channel to a node's `control.sock`.
    pub fn unix(spawner: Spawner, path: PathBuf, limits: ChannelLimits) -> Channel {
        Channel::new(spawner, path.display().to_string().into(), Target::Unix(path), limits)
    }

    fn new(spawner: Spawner, address: Arc<str>, target: Target, limits: ChannelLimits) -> Channel {
        let shared = ChannelState {
            spawner,
            address,
            target,
            limits,
            failures: AtomicU64::new(0),
            state: Mutex::default(),
        };
        Channel { shared: Arc::new(shared) }
    }

    /// The client for administrators, with limits on message size.
    pub fn admin_client(&self) -> DiscoClient<Channel> {
        let bytes = self.shared.limits.message_bytes_max;
        DiscoClient::new(self.clone())
            .max_decoding_message_size(bytes)
            .max_encoding_message_size(bytes)
    }

    /// The client for nodes that want to join, with limits on message size.
    pub fn join_client(&self) -> JoinClient<Channel> {
        let bytes = self.shared.limits.message_bytes_max;
        JoinClient::new(self.clone())
            .max_decoding_message_size(bytes)
            .max_encoding_message_size(bytes)
    }

    /// The client for devices that have missed a new CA or cluster, with a limit on message size.
    pub fn fleet_client(&self) -> FleetClient<Channel> {
        let bytes = self.shared.limits.message_bytes_max;
        FleetClient::new(self.clone()).max_decoding_message_size(bytes)
    }

    /// The client for calls between nodes, with limits on message size.
    pub fn peer_client(&self) -> PeerClient<Channel> {
        let bytes = self.shared.limits.message_bytes_max;
        PeerClient::new(self.clone())
            .max_decoding_message_size(bytes)
            .max_encoding_message_size(bytes)
    }

    /// Returns a client for the service through which devices get their program.
    pub fn device_upgrade_client(&self) -> DeviceUpgradeClient<Channel> {
        DeviceUpgradeClient::new(self.clone())
            .max_decoding_message_size(self.shared.limits.message_bytes_max)
    }

    /// Returns the value that identifies this TLS connection, and connects first if necessary. A
    /// signature that covers this value is valid only on this connection.
    ///
    /// # Errors
    /// The address cannot be reached, or the channel uses a Unix domain socket.
    pub async fn session(&self) -> Result<Session, Status> {
        // Box this future, as `call` does. It is large, and would otherwise inflate the caller's
        // future.
        let connection = Box::pin(self.shared.open_connection()).await?;
        connection
            .session
            .ok_or_else(|| Status::failed_precondition("a Unix domain socket has no TLS session"))
    }

    /// Returns the IP address and port at the other end of the last connection, if it used TCP.
    pub async fn peer_address(&self) -> Option<SocketAddr> {
        self.shared.state.lock().await.connection.as_ref()?.peer
    }

    /// Returns a separate channel to the same server, whose timeouts for connecting, for a ping and
    /// for a reply are all `timeout`. Used to give a slow server more time.
    pub fn with_patience(&self, timeout: Duration) -> Channel {
        let ChannelState { spawner, address, target, limits, .. } = &*self.shared;
        let limits = ChannelLimits {
            connect_timeout: timeout,
            request_timeout: timeout,
            ping_timeout: timeout,
            ..limits.clone()
        };
        Channel::new(spawner.clone(), address.clone(), target.clone(), limits)
    }

    /// Whether something accepts connections at the address. This tells a slow server from one that
    /// is down, because the kernel accepts a connection even if the server is too busy to answer.
    /// Always false for a channel that uses callbacks.
    pub async fn is_accepted(&self) -> bool {
        match &self.shared.target {
            Target::Tcp(..) => self.shared.open_socket().await.is_ok(),
            Target::Unix(_) => self.shared.connect().await.is_ok(),
            Target::Callback(..) => false,
        }
    }

    /// Opens a device's standby line to this channel's server, and passes each signal to
    /// `on_signal`. Runs until the line ends, and returns the reason.
    pub async fn keep_standby_line(&self, on_signal: impl FnMut(Signal)) -> ConnectionFailure {
        let Target::Tcp(tls, _) = &self.shared.target else {
            return "a standby line needs TCP".to_owned().into();
        };
        let mut tls = ClientConfig::clone(tls);
        tls.alpn_protocols = vec![standby::PROTOCOL.to_vec()];
        let connecting = Box::pin(self.shared.connect_tls(tls.into()));
        match with_timeout(self.shared.limits.connect_timeout, connecting).await {
            Some(Ok(stream)) => {
                let Err(error) = standby::keep(stream, on_signal, standby::TIMING).await;
                explain(&error)
            }
            Some(Err(failure)) => failure,
            None => self.shared.no_answer(),
        }
    }

    /// The address that this channel connects to.
    pub fn address(&self) -> &str {
        &self.shared.address
    }
}

impl tower_service::Service<http::Request<Body>> for Channel {
    type Response = http::Response<ResponseBody>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Status>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    /// Sends a gRPC request, and applies its deadline to the whole exchange, including the reply's
    /// body.
    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move {
            // Use the call's own timeout if it has one. Otherwise only non-streaming calls have a
            // timeout.
            let requested_timeout = request
                .headers()
                .get("grpc-timeout")
                .and_then(|text| parse_timeout(text.to_str().ok()?));
            let limit = requested_timeout
                .or((!is_streaming(request.uri().path())).then_some(shared.limits.request_timeout));
            let deadline =
                limit.map(|limit| Deadline { limit, timer: async_io::Timer::after(limit) });
            let Some(mut deadline) = deadline else { return shared.send(request).await };

            let deadline_passed = async {
                (&mut deadline.timer).await;
                None
            };
            let Some(sent) = or(async { Some(shared.send(request).await) }, deadline_passed).await
            else {
                return Err(deadline.error(&shared.address));
            };

            // The same deadline also applies to reading the reply's body.
            let mut response = sent?;
            response.body_mut().deadline = Some(deadline);
            Ok(response)
        })
    }
}

impl ChannelState {
    /// Sends a request, and returns the response once its headers have arrived. Connects first if
    /// necessary. An error names the address and the cause.
    async fn send(
        &self,
        mut request: http::Request<Body>,
    ) -> Result<http::Response<ResponseBody>, Status> {
        // Bulk data gets a connection of its own, if the server supports transfers.
        if is_transfer(request.uri().path())
            && let Some(stream) = Box::pin(self.connect_for_transfer()).await?
        {
            let address = Arc::clone(&self.address);
            let lost_error = move |error| connection_lost(&address, explain(&error));
            let silence_max = self.limits.ping_interval
                + self.limits.ping_timeout.max(self.limits.transfer_patience);

            // Between nodes, limit the transfer's rate, so that it cannot delay their heartbeats.
            let socket_to_pace = if is_between_nodes(request.uri().path()) {
                stream.get_ref().0.get_ref().try_clone().ok()
            } else {
                None
            };
            let call = Box::pin(transfer::call(
                &self.spawner,
                stream,
                socket_to_pace,
                request,
                silence_max,
                lost_error,
            ));
            return Ok(call.await?.map(|body| self.response_body(body)));
        }

        *request.uri_mut() = self.absolute_uri(request.uri())?;

        let mut may_retry = true;
        let body_error = Arc::new(OnceLock::new());
        let mut request =
            request.map(|body| RequestBody { body, body_error: Arc::clone(&body_error) });
        loop {
            let mut connection = self.open_connection().await?;
            let mut error = match connection.sender.try_send_request(request).await {
                Ok(response) => {
                    let address = Arc::clone(&self.address);
                    let ended = connection.ended;
                    let failed = move |error| {
                        let cause = ended.cause.get().cloned().unwrap_or_else(|| explain(&error));
                        call_failed(&address, &ended, cause)
                    };
                    return Ok(
                        response.map(|body| self.response_body(Body::new(body.map_err(failed))))
                    );
                }
                Err(error) => error,
            };

            match error.take_message() {
                // The connection ended before the request was sent. The peer has not received it,
                // so send the request once more on a new connection.
                Some(unsent) if may_retry => {
                    may_retry = false;
                    request = unsent;
                    self.forget(&connection).await;
                }
                _ => {
                    // If the request's own body failed, for example on a message that is too large,
                    // report that instead of the stream reset that it caused.
                    if let Some(status) = body_error.get() {
                        return Err(status.clone());
                    }
                    let cause = connection.cause(error.error()).await;
                    self.forget_if_ended(&connection).await;
                    return Err(call_failed(&self.address, &connection.ended, cause));
                }
            }
        }
    }

    /// Adds a scheme and the node's TLS name to `uri`. Tonic's clients leave these empty, but
    /// HTTP/2 requires them (RFC 9113, 8.3.1).
    fn absolute_uri(&self, uri: &http::Uri) -> Result<http::Uri, Status> {
        let path =
            uri.path_and_query().cloned().unwrap_or(http::uri::PathAndQuery::from_static("/"));
        http::Uri::builder()
            .scheme(if matches!(self.target, Target::Unix(_)) { "http" } else { "https" })
            .authority(SERVER_NAME)
            .path_and_query(path)
            .build()
            .map_err(|error| Status::internal(error.to_string()))
    }

    fn response_body(&self, body: Body) -> ResponseBody {
        ResponseBody { body, address: Arc::clone(&self.address), deadline: None }
    }

    /// Opens a separate TLS connection for a transfer. This avoids HTTP/2's flow control, which
    /// slows down bulk data on links with a high latency.
    ///
    /// Returns `None` if the call must use HTTP/2 instead: the target is a local Unix socket, or
    /// the server's release (88f832cc or earlier) does not support transfers.
    async fn connect_for_transfer(
        &self,
    ) -> Result<Option<Box<TlsStream<Async<TcpStream>>>>, Status> {
        let (Target::Tcp(tls, _) | Target::Callback(tls, ..)) = &self.target else {
            return Ok(None);
        };

        let mut tls = ClientConfig::clone(tls);
        tls.alpn_protocols.insert(0, transfer::PROTOCOL.to_vec());
        let connected =
            with_timeout(self.limits.connect_timeout, self.connect_tls(tls.into())).await;
        let stream = connected
            .unwrap_or_else(|| Err(self.no_answer()))
            .map_err(|cause| self.unreachable(cause))?;

        let (_, tls_connection) = stream.get_ref();
        let supports_transfers = tls_connection.alpn_protocol() == Some(transfer::PROTOCOL);
        Ok(supports_transfers.then(|| Box::new(stream)))
    }

    fn no_answer(&self) -> ConnectionFailure {
        format!("no answer within {} s", self.limits.connect_timeout.as_secs_f32()).into()
    }

    /// Returns the open connection, or connects if there is none.
    async fn open_connection(&self) -> Result<Connection, Status> {
        let failures_before = self.failures.load(Ordering::Acquire);
        let mut state = self.state.lock().await;
        if let Some(connection) =
            state.connection.as_ref().filter(|connection| !connection.sender.is_closed())
        {
            return Ok(connection.clone());
        }

        // Another call tried to connect and failed while this call was waiting for the lock. Return
        // the same error instead of trying again.
        if let Some(cause) = &state.last_failure
            && self.failures.load(Ordering::Acquire) != failures_before
        {
            return Err(self.unreachable(cause.clone()));
        }

        let connected = with_timeout(self.limits.connect_timeout, self.connect()).await;
        match connected.unwrap_or_else(|| Err(self.no_answer())) {
            Ok(connection) => {
                state.connection = Some(connection.clone());
                Ok(connection)
            }
            Err(failure) => {
                state.connection = None;
                state.last_failure = Some(failure.clone());
                self.failures.fetch_add(1, Ordering::AcqRel);
                Err(self.unreachable(failure))
            }
        }
    }

    /// Builds the error for a call that was never sent, because no connection could be made.
    fn unreachable(&self, cause: ConnectionFailure) -> Status {
        TransportError { is_unsent: true, cause }
            .into_status(format_args!("cannot reach {}", self.address))
    }

    /// Drops the cached connection, so that the next call reconnects. Does nothing if another call
    /// has already replaced `connection`.
    async fn forget(&self, connection: &Connection) {
        let mut state = self.state.lock().await;
        if state
            .connection
            .as_ref()
            .is_some_and(|current| Arc::ptr_eq(&current.ended, &connection.ended))
        {
            state.connection = None;
        }
    }

    async fn forget_if_ended(&self, connection: &Connection) {
        if connection.ended.cause.get().is_some() || connection.sender.is_closed() {
            self.forget(connection).await;
        }
    }

    /// Opens a new HTTP/2 connection: over TLS for a node's port, or without it for a Unix socket.
    async fn connect(&self) -> Result<Connection, ConnectionFailure> {
        match &self.target {
            Target::Tcp(tls, _) | Target::Callback(tls, ..) => {
                let stream = self.connect_tls(Arc::clone(tls)).await?;
                let (session, peer) = {
                    let (socket, tls_connection) = stream.get_ref();
                    (session_of(tls_connection), socket.get_ref().peer_addr().ok())
                };
                Ok(Connection { peer, ..self.start_http2(stream, Some(session)).await? })
            }
            Target::Unix(path) => {
                let path = SocketPath::of(path).map_err(|error| explain(&error))?;
                let socket = Async::<UnixStream>::connect(path.as_path())
                    .await
                    .map_err(|error| explain(&error))?;
                self.start_http2(socket, None).await
            }
        }
    }

    /// Gets a TCP connection to the other node, and performs the TLS handshake on it as the client.
    async fn connect_tls(
        &self,
        tls: Arc<ClientConfig>,
    ) -> Result<TlsStream<Async<TcpStream>>, ConnectionFailure> {
        let socket = if let Target::Callback(_, callbacks, requests) = &self.target {
            // Send the node a random id through `requests`, and wait until the node connects to
            // this one and presents that id.
            let mut id = CallbackId::default();
            tls.crypto_provider()
                .secure_random
                .fill(&mut id)
                .map_err(|_| "cannot get random numbers from the kernel".to_owned())?;
            callbacks.request(requests, id).await?
        } else {
            self.open_socket().await?
        };

        let name = ServerName::try_from(SERVER_NAME).expect("node.disco is a DNS name");
        TlsConnector::from(tls).connect(name, socket).await.map_err(|error| explain(&error))
    }

    /// Opens a socket through the address's tunnel if it has one, or else a direct TCP connection.
    async fn open_socket(&self) -> Result<Async<TcpStream>, ConnectionFailure> {
        if let Target::Tcp(_, tunnel) = &self.target
            && let Some(socket) = tunnel(&self.address)
        {
            // Treat the tunnel's socket as a `TcpStream`. TLS only reads and writes, which works
            // alike for all stream sockets. A second type would compile TLS and HTTP/2 into the
            // daemon once more.
            return socket.map(TcpStream::from).and_then(Async::new).map_err(|e| explain(&e));
        }
        dial(&self.address).await
    }

    /// Performs the HTTP/2 handshake on `io`, and spawns a task that drives the connection and
    /// records why it closes.
    async fn start_http2<IO>(
        &self,
        io: IO,
        session: Option<Session>,
    ) -> Result<Connection, ConnectionFailure>
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (end_signal, end_receiver) = smol::channel::bounded(1);
        let ended = Arc::new(ConnectionEnd { cause: OnceLock::new(), end_receiver });
        // The server may reject our certificate after the TLS handshake. Record that as the cause,
        // because the HTTP/2 library would pass on only its text.
        let io = RejectionWatch {
            stream: io,
            report: {
                let ended = Arc::clone(&ended);
                move |cause: ConnectionFailure| drop(ended.cause.set(cause))
            },
        };

        let (sender, connection) = hyper::client::conn::http2::Builder::new(self.spawner.clone())
            .timer(SmolTimer)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .keep_alive_interval(self.limits.ping_interval)
            .keep_alive_timeout(self.limits.ping_timeout)
            .keep_alive_while_idle(false)
            .handshake(HyperIo::new(io))
            .await
            .map_err(|error| ended.cause.get().cloned().unwrap_or_else(|| explain(&error)))?;

        let connection_end = Arc::clone(&ended);
        self.spawner
            .0
            .spawn(async move {
                let cause = match connection.await {
                    Ok(()) => "the other side closed the connection".to_owned().into(),
                    Err(error) => explain(&error),
                };
                let _ = connection_end.cause.set(cause);
                drop(end_signal);
            })
            .detach();
        Ok(Connection { sender, session, peer: None, ended })
    }
}

impl Connection {
    /// Returns why a call failed. If the connection has ended, this is the error that ended it.
    /// Otherwise it is the call's own error.
    async fn cause(&self, error: &hyper::Error) -> ConnectionFailure {
        let _ = with_timeout(CAUSE_WAIT, self.ended.end_receiver.recv()).await;
        self.ended.cause.get().cloned().unwrap_or_else(|| explain(error))
    }
}

/// Builds the error for a failed call. The message says whether the connection was lost or only
/// this call failed.
fn call_failed(address: &str, end: &ConnectionEnd, cause: ConnectionFailure) -> Status {
    if end.cause.get().is_some() {
        return connection_lost(address, cause);
    }
    TransportError { is_unsent: false, cause }
        .into_status(format_args!("the call to {address} failed"))
}

fn connection_lost(address: &str, cause: ConnectionFailure) -> Status {
    TransportError { is_unsent: false, cause }
        .into_status(format_args!("lost the connection to {address}"))
}

struct Deadline {
    limit: Duration,
    timer: async_io::Timer,
}

impl Deadline {
    fn error(&self, address: &str) -> Status {
        Status::deadline_exceeded(format!(
            "{address} did not answer within {} s",
            self.limit.as_secs_f32()
        ))
    }
}

/// Parses `grpc-timeout`: at most 8 digits and a unit, as gRPC over HTTP/2 defines it.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(amount * 3600),
        "M" => Duration::from_secs(amount * 60),
        "S" => Duration::from_secs(amount),
        "m" => Duration::from_millis(amount),
        "u" => Duration::from_micros(amount),
        "n" => Duration::from_nanos(amount),
        _ => return None,
    })
}

/// The body of a request. If producing the body fails, for example because a message exceeds the
/// size limit, this wrapper stores the error for the caller. hyper itself would report only that
/// the stream was reset.
struct RequestBody {
    body: Body,
    body_error: Arc<OnceLock<Status>>,
}

impl http_body::Body for RequestBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<bytes::Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Err(status)) = &frame {
            let _ = self.body_error.set(status.clone());
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}

/// The body of a reply. Its errors name the address.
pub struct ResponseBody {
    body: Body,
    address: Arc<str>,
    deadline: Option<Deadline>,
}

impl http_body::Body for ResponseBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<bytes::Bytes>, Status>>> {
        let this = &mut *self;
        match Pin::new(&mut this.body).poll_frame(cx) {
            Poll::Ready(frame) => Poll::Ready(frame),
            Poll::Pending => {
                let Some(deadline) = this.deadline.as_mut() else { return Poll::Pending };
                ready!(Pin::new(&mut deadline.timer).poll(cx));
                Poll::Ready(Some(Err(deadline.error(&this.address))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}
