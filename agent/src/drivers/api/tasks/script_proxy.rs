//! Lets `fetch` in the user's script reach a service by its name, as `disco forward` would.
//!
//! The process that runs the script gets the URL of a temporary HTTP proxy (RFC 9110, CONNECT).
//! Each proxy leads to one port of one service. It exists until the daemon's current call of the
//! script, such as one run of a hook, has ended.

use super::tunnel::{self, PIECE};
use crate::drivers::api::Api;
use async_io::{Async, Timer};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use disco_model::query::Principal;
use futures_lite::{AsyncReadExt, AsyncWriteExt, FutureExt, StreamExt, stream};
use proto::v1;
use smol::Task;
use std::{
    io,
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    sync::Arc,
    time::Duration,
};

const HEAD_BYTES_MAX: usize = 2048;
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// How many connections one proxy serves at once. Further connections are closed.
const CONNECTIONS_MAX: usize = 64;

/// A running proxy to one port of one service. Dropping it stops the proxy and closes its
/// connections.
pub(crate) struct ServiceProxy {
    pub url: String,
    _accepting: Task<()>,
}

struct Target {
    api: Arc<Api>,
    principal: Principal,
    service: String,
    port: u32,
    /// What a request must have in `Proxy-Authorization`.
    credentials: String,
}

impl ServiceProxy {
    /// Starts an HTTP CONNECT proxy on the loopback address, through which a script's `fetch`
    /// reaches `port` of `service` with the rights of `principal`. The proxy's URL includes a
    /// random password, because other local programs can connect too. Dropping the result stops the
    /// proxy.
    pub(crate) fn open(
        api: &Arc<Api>,
        principal: Principal,
        service: String,
        port: u32,
    ) -> io::Result<ServiceProxy> {
        let listener = Async::<TcpListener>::bind((Ipv4Addr::LOCALHOST, 0))?;
        let login = format!("script:{:x}", u128::from_be_bytes(disco_pki::random_bytes()));
        let url = format!("http://{login}@{}", listener.get_ref().local_addr()?);
        let credentials = STANDARD.encode(login);
        let target = Arc::new(Target { api: api.clone(), principal, service, port, credentials });
        let accepting = api.peers.spawner().0.spawn(async move {
            let mut connections: Vec<Task<io::Result<()>>> = Vec::new();
            while let Ok((socket, _)) = listener.accept().await {
                connections.retain(|connection| !connection.is_finished());
                if connections.len() < CONNECTIONS_MAX {
                    let serving = target.clone().serve_connection(Arc::new(socket));
                    connections.push(target.api.peers.spawner().0.spawn(serving));
                }
            }
        });
        Ok(ServiceProxy { url, _accepting: accepting })
    }
}

impl Target {
    /// Serves one connection to the proxy: checks the password, opens a tunnel to the service, and
    /// copies data both ways. The host in the CONNECT request is ignored.
    async fn serve_connection(self: Arc<Self>, socket: Arc<Async<TcpStream>>) -> io::Result<()> {
        let timeout = async {
            Timer::after(HEAD_TIMEOUT).await;
            Err(io::ErrorKind::TimedOut.into())
        };
        let head = read_head(&socket).or(timeout).await?;
        if !String::from_utf8_lossy(&head).contains(&self.credentials) {
            return (&*socket)
                .write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
                .await;
        }
        let input = stream::unfold(socket.clone(), |socket| async move {
            let mut data = vec![0; PIECE];
            let bytes = (&*socket).read(&mut data).await.ok().filter(|bytes| *bytes > 0)?;
            data.truncate(bytes);
            Some((Ok(v1::TunnelPiece { data, ..Default::default() }), socket))
        });
        // The field `task` also accepts the name of a service.
        let start =
            v1::TunnelPiece { task: self.service.clone(), port: self.port, ..Default::default() };
        let opened = tunnel::open(&self.api, self.principal.clone(), start, Box::pin(input)).await;
        let Ok(mut output) = opened else {
            return (&*socket).write_all(b"HTTP/1.1 502 Bad Gateway\r\n\r\n").await;
        };
        (&*socket).write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
        while let Some(Ok(piece)) = output.next().await {
            // An empty piece means that the service has finished sending.
            if piece.data.is_empty() {
                break;
            }
            (&*socket).write_all(&piece.data).await?;
        }
        socket.get_ref().shutdown(Shutdown::Both)
    }
}

/// Reads the head of an HTTP request. The client sends nothing more until it has an answer.
async fn read_head(mut socket: &Async<TcpStream>) -> io::Result<Vec<u8>> {
    let mut head = vec![0; HEAD_BYTES_MAX];
    let mut length = 0;
    while !head[..length].ends_with(b"\r\n\r\n") {
        match socket.read(&mut head[length..]).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            bytes => length += bytes,
        }
    }
    Ok(head)
}
