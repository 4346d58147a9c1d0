//! The server's side of a TLS handshake, with limits on the memory that an unknown client can use.
//!
//! If a connection's first byte fits none of Disco's protocols, as with plain HTTP, the server
//! closes it before allocating anything for TLS. The expensive part of the handshake begins only
//! when the whole ClientHello has arrived, and the connection has got one of a limited number of
//! slots.

pub(crate) mod first_bytes;

use std::{
    io,
    net::TcpStream,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Instant,
};

use futures_lite::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, future::or};
use futures_rustls::{LazyConfigAcceptor, server::TlsStream};
use rustls::{ServerConfig, server::Acceptor};
use smol::Async;

use crate::{admission::ConnectionSlot, callback::CALLBACK_GREETING};

/// RFC 8446, 5.1: content type of the record that begins a handshake.
const TLS_HANDSHAKE: u8 = 22;
/// The first byte of a connection that carries traffic between services on different nodes (a
/// *link*). A TLS handshake follows this byte, but the daemon does not perform it: it passes the
/// connection to the process that proxies links. No TLS record begins with this byte.
pub const LINK_GREETING: u8 = b'L';
/// Like [`LINK_GREETING`], for a connection that replicates a volume to another node (a *mirror*).
/// The volume's number follows this byte, and then the TLS handshake.
pub const MIRROR_GREETING: u8 = b'M';
/// How much a client may send during its handshake. A ClientHello takes 230 bytes, or 2 KiB with
/// post-quantum keys; the certificate and signature of a node or an administrator take 1 KiB.
const HANDSHAKE_BYTES_MAX: usize = 6 * 1024;
/// How much is read and discarded after a failed handshake.
const DRAIN_BYTES_MAX: usize = 64 * 1024;

/// The value of `Bounded::left` that turns the limit off.
const UNLIMITED: usize = usize::MAX;

/// A socket from which at most `left` bytes can be read.
pub(crate) struct Bounded<S> {
    pub(crate) inner: S,
    left: usize,
}

/// Runs `work` until `deadline`, or until this connection loses its slot to another connection (see
/// `admission`).
pub(crate) fn until_evicted<T>(
    slot: &ConnectionSlot,
    deadline: Instant,
    work: impl Future<Output = io::Result<T>>,
) -> impl Future<Output = io::Result<T>> {
    let timeout = async move {
        async_io::Timer::at(deadline).await;
        Err(io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake took too long"))
    };
    let evicted = async {
        slot.evicted().await;
        Err(io::Error::other("closed to make room for another connection"))
    };
    or(work, or(timeout, evicted))
}

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionPurpose {
    /// gRPC over TLS.
    Requests,
    /// Traffic between services, or the replication of a volume. Another process serves it.
    Link,
    /// A node that cannot accept connections has connected at this process's request.
    Callback,
}

/// Waits for the first byte of a connection, and returns the purpose that this byte indicates. The
/// byte stays in the socket.
pub(crate) async fn purpose_of(socket: &Async<TcpStream>) -> io::Result<ConnectionPurpose> {
    let mut first = [0];
    match socket.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ if first[0] == TLS_HANDSHAKE => Ok(ConnectionPurpose::Requests),
        _ if [LINK_GREETING, MIRROR_GREETING].contains(&first[0]) => Ok(ConnectionPurpose::Link),
        _ if first[0] == CALLBACK_GREETING => Ok(ConnectionPurpose::Callback),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "not TLS")),
    }
}

/// Performs the server's side of the TLS handshake. The client may send at most
/// `HANDSHAKE_BYTES_MAX` until the handshake is complete.
pub(crate) async fn finish_handshake(
    socket: Async<TcpStream>,
    tls: Arc<ServerConfig>,
    slot: &ConnectionSlot,
) -> io::Result<TlsStream<Bounded<Async<TcpStream>>>> {
    let client_hello = LazyConfigAcceptor::new(
        Acceptor::default(),
        Bounded { inner: socket, left: HANDSHAKE_BYTES_MAX },
    )
    .await?;

    // Take a slot before the expensive part begins.
    if !slot.begin_handshake() {
        return Err(io::Error::other("too many TLS handshakes at once"));
    }

    match client_hello.into_stream(tls).into_fallible().await {
        Ok(mut stream) => {
            let (socket, _) = stream.get_mut();
            socket.left = UNLIMITED;
            Ok(stream)
        }
        Err((error, socket)) => {
            drain(socket.inner).await;
            Err(error)
        }
    }
}

/// Reads and discards what the client still sends. Closing a socket with unread bytes resets the
/// connection, and the client could then lose the TLS alert that says why it was refused. The
/// handshake's deadline also applies to this function.
async fn drain(mut socket: Async<TcpStream>) {
    let _ = socket.close().await;
    let mut rest = [0; 512];
    let mut left = DRAIN_BYTES_MAX;
    while let Ok(count) = socket.read(&mut rest).await {
        left = left.saturating_sub(count);
        if count == 0 || left == 0 {
            break;
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Bounded<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if self.left == 0 {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the client sent too many bytes during the TLS handshake",
            )));
        }

        let read_limit = buf.len().min(self.left);
        let count = ready!(Pin::new(&mut self.inner).poll_read(cx, &mut buf[..read_limit]))?;
        if self.left != UNLIMITED {
            self.left -= count;
        }
        Poll::Ready(Ok(count))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Bounded<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}
