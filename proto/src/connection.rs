//! One connection of the server: passes requests to the service, and the replies back. It carries
//! either HTTP/2, or a *transfer*, which is a single call with bulk data.
//!
//! A request counts as open until the last byte of its reply is sent or the caller is gone. A
//! connection with an open request is never closed as idle.

use std::{
    convert::Infallible,
    future::Future,
    net::TcpStream,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_lite::{
    AsyncRead, AsyncWrite, FutureExt,
    future::{Boxed, or},
};
use http_body_util::BodyExt;
use tonic::{Status, body::Body, metadata::MetadataValue};
use tower_service::Service;

use crate::{
    admission::{ConnectionSlot, OpenRequest},
    io::{HyperIo, SmolTimer, Spawner, with_timeout},
    is_between_nodes, is_streaming,
    limits::{Caller, CheckFreeMemory, FreeMemory, ServerLimits},
    needs_no_certificate, request_timeout, takes_long, transfer,
};

/// Limits on the memory that HTTP/2 may use for one connection.
struct Http2Limits {
    /// The flow-control window of each stream and of the connection: the most bytes that the peer
    /// may have sent but this process has not yet read.
    window_bytes: u32,
    send_buffer_bytes: usize,
    header_bytes_max: u32,
    streams_max: u32,
}

const ANONYMOUS_LIMITS: Http2Limits = Http2Limits {
    window_bytes: 16 * 1024,
    send_buffer_bytes: 16 * 1024,
    header_bytes_max: 4 * 1024,
    streams_max: 8,
};
/// The maximum number of open requests on a connection without a certificate; further requests are
/// refused. A joining node sends one request at a time.
const ANONYMOUS_REQUESTS_MAX: u32 = 4;
/// The time limit for the graceful shutdown of a connection that has been idle for too long.
const SHUTDOWN_MAX: Duration = Duration::from_secs(1);

/// Serves requests until the peer closes the connection, the connection is idle for too long, or
/// the server evicts it to make room for another connection.
pub(crate) async fn serve_connection<IO, S>(
    spawner: Spawner,
    io: IO,
    service: S,
    caller: Caller,
    slot: Arc<ConnectionSlot>,
    limits: ServerLimits,
) where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send + Unpin + 'static,
{
    let address = caller.address.clone();
    let http2 = match is_anonymous(&caller) {
        true => ANONYMOUS_LIMITS,
        false => Http2Limits {
            window_bytes: 64 * 1024,
            send_buffer_bytes: 64 * 1024,
            header_bytes_max: 16 * 1024,
            streams_max: limits.streams_per_connection_max,
        },
    };

    let answerer = Answerer::new(service, caller, &slot, &limits);
    let mut connection = pin!(
        hyper::server::conn::http2::Builder::new(spawner)
            .timer(SmolTimer)
            .max_concurrent_streams(http2.streams_max)
            .initial_stream_window_size(http2.window_bytes)
            .initial_connection_window_size(http2.window_bytes)
            .max_send_buf_size(http2.send_buffer_bytes)
            .max_header_list_size(http2.header_bytes_max)
            .keep_alive_interval(limits.ping_interval)
            .keep_alive_timeout(limits.ping_timeout)
            .serve_connection(HyperIo::new(io), answerer)
    );

    // Each of these futures yields whether to shut the connection down gracefully.
    let served = async {
        if let Err(error) = connection.as_mut().await {
            log::debug!("{address}: {}", crate::explain::explain(&error));
        }
        false
    };
    let evicted = async {
        slot.evicted().await;
        log::debug!("{address}: closed to make room for another connection");
        false
    };
    let idle = async {
        slot.idle_too_long().await;
        true
    };
    if or(served, or(evicted, idle)).await {
        connection.as_mut().graceful_shutdown();
        let _ = with_timeout(SHUTDOWN_MAX, connection).await;
    }
}

/// Serves a transfer: a connection that carries a single call with bulk data. A caller without a
/// certificate is refused. `socket` is the TCP socket below `io`, with which the sending rate can
/// be limited.
pub(crate) async fn serve_transfer<S>(
    io: impl AsyncRead + AsyncWrite + Unpin,
    socket: Option<TcpStream>,
    service: S,
    caller: Caller,
    slot: Arc<ConnectionSlot>,
    limits: ServerLimits,
) where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible> + Clone,
    S::Future: Unpin,
{
    let address = caller.address.clone();
    let served = async {
        // Holds a guard that counts the request as open, so that the connection is not closed as
        // idle. Keep the guard until the connection ends: even after the whole reply is written,
        // part of it may still be in the kernel's send buffer.
        let mut open_request = None;
        // Both branches run until the connection ends, and always return the reason as an error.
        let Err(error) = if is_anonymous(&caller) {
            transfer::refuse(io, Refusal::NoCertificate.status()).await
        } else {
            let answerer = Answerer::new(service, caller, &slot, &limits);
            let open_request = &mut open_request;
            let answer = move |request| {
                // Store the guard in the outer variable, so that it outlives this closure.
                *open_request = Some(answerer.slot.request());
                let answering = answerer.answer(request);
                async {
                    let Ok(reply) = answering.await;
                    reply.map(Body::new)
                }
            };

            // A transfer is slowed down so that it does not delay heartbeats, which exist only if
            // the cluster has other nodes. `limits.peers` wraps a function that counts them. Even
            // if it says 0, a call that only nodes make shows that the caller is another node.
            let count_other_nodes = &limits.peers.0;
            let has_peers = count_other_nodes() > 0;
            let socket_to_pace =
                |path: &str| if has_peers || is_between_nodes(path) { socket } else { None };
            let silence_max = limits.ping_interval + limits.ping_timeout;
            Box::pin(transfer::serve(io, socket_to_pace, silence_max, answer)).await
        };
        log::debug!("{address}: {}", crate::explain::explain(&error));
    };
    // Stop early if the server needs room for other connections, or if this one stays idle.
    or(served, or(slot.evicted(), slot.idle_too_long())).await;
}

/// Whether the caller has no certificate and is not a local user (on `control.sock`).
fn is_anonymous(caller: &Caller) -> bool {
    caller.certificate.is_none() && caller.uid.is_none()
}

/// Passes the requests of one connection to the service, and applies the server's limits to them.
struct Answerer<S> {
    service: S,
    caller: Caller,
    slot: Arc<ConnectionSlot>,
    request_timeout: Duration,
    script_timeout: Duration,
    free_memory: CheckFreeMemory,
}

impl<S> hyper::service::Service<http::Request<hyper::body::Incoming>> for Answerer<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible> + Clone,
    S::Future: Unpin,
{
    type Response = http::Response<ReplyBody>;
    type Error = Infallible;
    type Future = Answering<S::Future>;

    fn call(&self, request: http::Request<hyper::body::Incoming>) -> Self::Future {
        self.answer(request.map(|body| Body::new(body.map_err(|_| transfer::cancelled()))))
    }
}

impl<S: Service<http::Request<Body>> + Clone> Answerer<S> {
    fn new(service: S, caller: Caller, slot: &Arc<ConnectionSlot>, limits: &ServerLimits) -> Self {
        Answerer {
            service,
            caller,
            slot: Arc::clone(slot),
            request_timeout: limits.request_timeout,
            script_timeout: limits.script_timeout,
            free_memory: limits.free_memory.clone(),
        }
    }

    /// Starts to answer a request: refuses it, or passes it to the service with the caller's
    /// identity. Non-streaming requests get a timeout.
    fn answer(&self, mut request: http::Request<Body>) -> Answering<S::Future> {
        // This guard counts the request as open until it is dropped.
        let open = self.slot.request();
        if let Some(refusal) = self.refusal(request.uri().path()) {
            return Answering { reply: Reply::Refused(refusal), timer: None, open: Some(open) };
        }

        let time_limit = match is_streaming(request.uri().path()) {
            true => None,
            // Some methods may take minutes, for example because they run a script.
            false if takes_long(request.uri().path()) => Some(self.script_timeout),
            false => Some(self.request_timeout),
        };
        let timer = time_limit.map(|limit| request_timeout(limit).boxed());

        request.extensions_mut().insert(self.caller.clone());
        // Through this handle, the service reports whether it knows the caller.
        request.extensions_mut().insert(self.slot.caller_status());
        Answering {
            reply: Reply::Coming(self.service.clone().call(request)),
            timer,
            open: Some(open),
        }
    }

    /// Returns the reason to refuse this request, or `None` to accept it. The server checks this
    /// before it reads the body, because the body is what takes memory.
    /// Requests between nodes are accepted even if no memory is left.
    fn refusal(&self, path: &str) -> Option<Refusal> {
        let is_anonymous = is_anonymous(&self.caller);
        if is_anonymous && !needs_no_certificate(path) {
            return Some(Refusal::NoCertificate);
        }
        if is_anonymous && self.slot.requests_open() > ANONYMOUS_REQUESTS_MAX {
            return Some(Refusal::TooMany);
        }
        (!is_between_nodes(path) && (self.free_memory.0)() == FreeMemory::None)
            .then_some(Refusal::NoMemory)
    }
}

enum Reply<F> {
    Coming(F),
    Refused(Refusal),
}

#[derive(Clone, Copy)]
enum Refusal {
    NoMemory,
    NoCertificate,
    TooMany,
}

impl Refusal {
    /// Builds the gRPC status. The metadata field `disco-code` holds a machine-readable error code.
    /// A client that gets the code `busy` tries again or asks another node.
    fn status(self) -> Status {
        let (mut status, code) = match self {
            Refusal::NoMemory => (
                Status::resource_exhausted(
                    "this node has too little memory to accept requests now",
                ),
                "busy",
            ),
            Refusal::NoCertificate => (
                Status::unauthenticated("this request needs a certificate of this cluster"),
                "unauthenticated",
            ),
            Refusal::TooMany => (
                Status::resource_exhausted(
                    "too many requests at once from a caller without a certificate",
                ),
                "busy",
            ),
        };
        status.metadata_mut().insert("disco-code", MetadataValue::from_static(code));
        status
    }
}

/// A reply that is not ready yet, or a refusal.
struct Answering<F> {
    reply: Reply<F>,
    timer: Option<Boxed<()>>,
    open: Option<OpenRequest>,
}

impl<F> Future for Answering<F>
where
    F: Future<Output = Result<http::Response<Body>, Infallible>> + Unpin,
{
    type Output = Result<http::Response<ReplyBody>, Infallible>;

    /// Waits for the service's reply, or produces the refusal or a timeout error. The reply's body
    /// takes over the guard that counts the request as open.
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let reply = match &mut this.reply {
            Reply::Coming(reply) => reply.poll(cx),
            Reply::Refused(refusal) => Poll::Ready(Ok(refusal.status().into_http())),
        };
        let response = match reply {
            Poll::Ready(Ok(response)) => response,
            Poll::Pending => match this.timer.as_mut().map(|timer| timer.poll(cx)) {
                Some(Poll::Ready(())) => {
                    Status::deadline_exceeded("the request took too long").into_http()
                }
                _ => return Poll::Pending,
            },
        };

        let open = this.open.take();
        Poll::Ready(Ok(response.map(|body| ReplyBody { body, _open: open })))
    }
}

/// The body of a reply. The request counts as open until this body is dropped.
struct ReplyBody {
    body: Body,
    _open: Option<OpenRequest>,
}

impl http_body::Body for ReplyBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<bytes::Bytes>, Status>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}
