//! The listening sockets of one TCP port, which may have one socket for each IP family.

use futures_lite::future;
use smol::Async;
use std::{
    io,
    net::{SocketAddr, TcpListener, TcpStream},
    sync::atomic::{AtomicBool, Ordering},
};

/// One socket, or one for IPv4 and one for IPv6.
pub struct TcpSockets {
    first: Async<TcpListener>,
    second: Option<Async<TcpListener>>,
    /// Alternates, so that a flood of connections at one socket cannot starve the other.
    prefers_second: AtomicBool,
}

impl TcpSockets {
    /// # Errors
    /// A socket cannot be registered with the event loop.
    pub fn new(first: TcpListener, second: Option<TcpListener>) -> io::Result<TcpSockets> {
        Ok(TcpSockets {
            first: Async::new(first)?,
            second: second.map(Async::new).transpose()?,
            prefers_second: AtomicBool::new(false),
        })
    }

    /// The first socket.
    pub(super) fn get_ref(&self) -> &TcpListener {
        self.first.get_ref()
    }

    /// Waits for a connection at either socket. An IPv4 caller has its IPv4 address, also if a socket
    /// at `[::]` has accepted it.
    pub(super) async fn accept(&self) -> io::Result<(Async<TcpStream>, SocketAddr)> {
        let (stream, mut caller) = self.accept_at_either().await?;
        caller.set_ip(caller.ip().to_canonical());
        Ok((stream, caller))
    }

    async fn accept_at_either(&self) -> io::Result<(Async<TcpStream>, SocketAddr)> {
        let Some(second) = &self.second else { return self.first.accept().await };
        let mut sockets = [&self.first, second];
        if self.prefers_second.fetch_not(Ordering::Relaxed) {
            sockets.reverse();
        }
        future::or(sockets[0].accept(), sockets[1].accept()).await
    }
}
