//! The network protocol: gRPC over HTTP/2 over mutual TLS 1.3, on smol.
//!
//! tonic generates the clients and servers, hyper speaks HTTP/2, and rustls (with ring) speaks TLS.
//! tonic's own transport would need tokio's runtime and its memory, so this crate has its own
//! transport. `io` connects smol to hyper. `server` accepts connections, and `eviction` decides
//! which connections to close when there are too many. `channel` connects and reconnects. `routes`
//! finds the service for a request. `tls` has the TLS settings. This crate does not decide who may
//! connect: the code that uses it provides the certificate verifiers, and gets the caller's
//! certificate with each request.

#![warn(unreachable_pub)]

mod admission;
mod callback;
mod channel;
mod codec;
mod connection;
mod dial;
pub mod download;
mod eviction;
mod explain;
mod handshake;
pub mod http1;
mod io;
mod limits;
#[cfg(target_os = "linux")]
pub mod pacing;
mod plain;
mod request_timeout;
mod routes;
mod server;
mod source;
mod standby;
pub mod states;
mod tls;
mod transfer;
pub mod wire;

pub use admission::CallerStatusHandle;
pub use callback::{CallbackId, Callbacks};
pub use channel::{Channel, ChannelLimits};
pub use dial::dial;
pub use explain::{ConnectionFailure, RejectedSide, TransportError};
pub use handshake::{LINK_GREETING, MIRROR_GREETING, first_bytes::Opener};
pub use io::{HyperIo, SmolTimer, Spawner, poll_read_scratch, with_timeout};
pub use limits::{
    AcceptStandby, Caller, CheckFreeMemory, CountPeers, FreeMemory, IdentifyCaller, ServerLimits,
    TakeLink,
};
pub use prost::Message;
pub use request_timeout::request_timeout;
pub use routes::Routes;
pub use server::{Listener, TcpSockets, serve};
pub use source::SourceNetwork;
pub use standby::{Signal, StandbyLine};
pub use tls::{
    MANAGER_NAME, SERVER_NAME, Session, client_config, client_config_with, crypto_provider,
    server_config,
};
pub use transfer::{SILENCE_MAX, tolerated_silence, tolerating_silence};

/// Generated from `proto/disco.proto`: messages, clients and servers.
#[allow(missing_docs, clippy::all)]
pub mod v1 {
    tonic::include_proto!("disco.v1");
}

/// Generated from `proto/health.proto`.
#[allow(missing_docs, clippy::all)]
pub mod health {
    tonic::include_proto!("grpc.health.v1");
}

/// Paths of the methods that stream in at least one direction.
const STREAMING: &[&str] = include!(concat!(env!("OUT_DIR"), "/streaming.rs"));

/// Whether only nodes call the method at this path.
fn is_between_nodes(path: &str) -> bool {
    path.starts_with("/disco.v1.Peer/")
}

/// Whether this path may be called without a certificate. That is true for the methods of `Join`
/// and `Fleet`, and for paths outside `disco.v1`. The server checks this before it reads the body,
/// so that a caller without a certificate cannot fill the memory with a large message.
fn needs_no_certificate(path: &str) -> bool {
    !path.starts_with("/disco.v1.")
        || path.starts_with("/disco.v1.Join/")
        || path.starts_with("/disco.v1.Fleet/")
}

/// Whether the method at this path streams. Streaming calls have no overall deadline.
fn is_streaming(path: &str) -> bool {
    STREAMING.contains(&path)
}

/// Whether the method at this path may carry bulk data, and so gets a connection of its own (a
/// *transfer*). That applies to all streaming methods except the four named here, which stay on the
/// shared HTTP/2 connection.
fn is_transfer(path: &str) -> bool {
    let method = path.rsplit('/').next().unwrap_or_default();
    is_streaming(path) && !["Raft", "Watch", "Callbacks", "CopyImage"].contains(&method)
}

/// Whether the method at this path may take minutes: it runs a script on the leader, forwards a
/// request to do so, or sends a `discod` executable to another node.
fn takes_long(path: &str) -> bool {
    [
        "/disco.v1.Disco/Plan",
        "/disco.v1.Disco/Eval",
        "/disco.v1.Peer/Forward",
        "/disco.v1.Disco/Program",
        "/disco.v1.Peer/Program",
    ]
    .contains(&path)
}
