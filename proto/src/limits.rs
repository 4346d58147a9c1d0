//! Types that the server shares with the services: the limits of a listening socket, and the
//! identity of a caller.

use std::{fmt, net::TcpStream, sync::Arc, time::Duration};

use crate::{callback::Callbacks, standby::StandbyLine, tls::Session};

/// Limits of one listening socket.
#[derive(Clone, Debug)]
pub struct ServerLimits {
    /// The maximum number of connections from known callers (see `identify_caller`).
    pub connections_max: usize,
    /// Counts the other nodes. For each of them, the server allows extra connections on top of
    /// `connections_max` or `connections_max_on_low_memory`.
    pub peers: CountPeers,
    /// The maximum number of connections that have not sent a complete ClientHello yet.
    pub awaiting_client_hello_max: usize,
    /// The maximum number of concurrent TLS handshakes.
    pub handshakes_max: usize,
    /// The maximum number of connections from unknown callers, counted after the handshake.
    pub unknown_callers_max: usize,
    /// Decides whether a caller is known.
    pub identify_caller: IdentifyCaller,
    /// Takes over the connections that are not for gRPC: traffic between services
    /// (`LINK_GREETING`), and the replication of volumes (`MIRROR_GREETING`).
    pub take_link: TakeLink,
    /// Used to request callbacks and to answer such requests. A callback is the way to reach a node
    /// that cannot accept incoming connections.
    pub callbacks: Callbacks,
    /// Takes the standby lines of devices.
    pub accept_standby: AcceptStandby,
    /// The time limit from accept(2) to the end of the TLS handshake.
    pub handshake_timeout: Duration,
    /// The maximum number of open requests on one connection. A lower, fixed limit applies to
    /// callers without a certificate.
    pub streams_per_connection_max: u32,
    /// The largest gRPC request. `Routes` allows larger requests for deploys, and larger replies
    /// from the services `Disco` and `Peer`. It allows only smaller requests to join.
    pub message_bytes_max: usize,
    /// The idle timeout for connections that have never sent a request, and for connections of
    /// unknown callers. A connection is idle while it has no open request.
    pub first_request_timeout: Duration,
    /// Like `first_request_timeout`, for known callers that have sent a request.
    pub idle_timeout: Duration,
    /// The time limit for a non-streaming request. When it passes, the server answers with
    /// DEADLINE_EXCEEDED.
    pub request_timeout: Duration,
    /// Like `request_timeout`, for requests that may take minutes, for example because they run a
    /// script.
    pub script_timeout: Duration,
    /// Ping the peer after this long without a frame.
    pub ping_interval: Duration,
    /// Close the connection if a ping is not answered within this time.
    pub ping_timeout: Duration,
    /// Says how much memory is free. The less there is, the fewer connections and requests the
    /// server accepts.
    pub free_memory: CheckFreeMemory,
    /// Replaces `connections_max` while memory is short. `awaiting_client_hello_max`,
    /// `handshakes_max` and `unknown_callers_max` are then reduced to a quarter.
    pub connections_max_on_low_memory: usize,
}

type Number = dyn Fn(&Caller) -> Option<u64> + Send + Sync;

/// Returns a number that identifies an authenticated (*known*) caller, or `None` for any other
/// caller. Connections with the same number are counted together when the server must close some.
/// Called once per TLS connection, after the handshake.
#[derive(Clone)]
pub struct IdentifyCaller(pub Arc<Number>);

impl fmt::Debug for IdentifyCaller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("IdentifyCaller")
    }
}

/// By default, no caller is known until a service says otherwise (`CallerStatusHandle`).
impl Default for IdentifyCaller {
    fn default() -> IdentifyCaller {
        IdentifyCaller(Arc::new(|_| None))
    }
}

/// Takes over a connection that carries traffic between services (a link) or replicates a volume (a
/// mirror), rather than requests. The first byte, which tells these apart, has not been read from
/// the socket yet.
#[derive(Clone)]
pub struct TakeLink(pub Arc<dyn Fn(TcpStream) + Send + Sync>);

impl fmt::Debug for TakeLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TakeLink")
    }
}

/// By default, these connections are closed.
impl Default for TakeLink {
    fn default() -> TakeLink {
        TakeLink(Arc::new(drop))
    }
}

/// How much memory there is for more connections and requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FreeMemory {
    /// There is memory for as many connections and requests as the limits allow.
    Enough,
    /// There is memory for only a few connections.
    Short,
    /// There is memory for only a few connections, and only requests between nodes are accepted.
    None,
}

/// Says how many other nodes this node knows.
#[derive(Clone)]
pub struct CountPeers(pub Arc<dyn Fn() -> usize + Send + Sync>);

impl fmt::Debug for CountPeers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CountPeers({})", (self.0)())
    }
}

/// Says how much memory is free. It is called often, so it has to be fast.
#[derive(Clone)]
pub struct CheckFreeMemory(pub Arc<dyn Fn() -> FreeMemory + Send + Sync>);

impl fmt::Debug for CheckFreeMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CheckFreeMemory({:?})", (self.0)())
    }
}

impl Default for CheckFreeMemory {
    fn default() -> CheckFreeMemory {
        CheckFreeMemory(Arc::new(|| FreeMemory::Enough))
    }
}

impl Default for ServerLimits {
    fn default() -> ServerLimits {
        ServerLimits {
            connections_max: 64,
            // Each other node of the cluster raises the limit on connections. By default there are
            // none.
            peers: CountPeers(Arc::new(|| 0)),
            awaiting_client_hello_max: 128,
            handshakes_max: 96,
            unknown_callers_max: 16,
            identify_caller: IdentifyCaller::default(),
            // The handler for connections that share this port but are not gRPC, such as traffic
            // between services.
            take_link: TakeLink::default(),
            callbacks: Callbacks::default(),
            accept_standby: AcceptStandby::default(),
            handshake_timeout: Duration::from_secs(5),
            streams_per_connection_max: 32,
            message_bytes_max: 512 * 1024,
            first_request_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(120),
            request_timeout: Duration::from_secs(30),
            // Requests that run the user's cluster.js may take minutes.
            script_timeout: Duration::from_secs(330),
            ping_interval: Duration::from_secs(15),
            ping_timeout: Duration::from_secs(5),
            free_memory: CheckFreeMemory::default(),
            // Replaces `connections_max` while memory is short.
            connections_max_on_low_memory: 16,
        }
    }
}

type Accept = dyn Fn(&Caller) -> Option<StandbyLine> + Send + Sync;

/// Decides whether a caller may have a standby line. By default, none may.
#[derive(Clone)]
pub struct AcceptStandby(pub Arc<Accept>);

impl fmt::Debug for AcceptStandby {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AcceptStandby")
    }
}

impl Default for AcceptStandby {
    fn default() -> AcceptStandby {
        AcceptStandby(Arc::new(|_| None))
    }
}

/// Who sent a request. Every request has a `Caller` in its extensions.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The caller's certificate (DER). The caller has proved that it has the private key. `None`:
    /// the caller showed no certificate, or used a Unix domain socket.
    pub certificate: Option<Arc<[u8]>>,
    /// `host:port`, or `control.sock`.
    pub address: String,
    /// The user at the other end of a Unix domain socket.
    pub uid: Option<u32>,
    /// Identifies the connection of a caller without a certificate. Such a caller signs this value
    /// to prove its identity.
    pub session: Option<Session>,
    /// The caller has come through the port that admits only devices.
    pub is_at_device_port: bool,
}
