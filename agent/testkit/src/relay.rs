//! A TCP relay that can delay data and connect from a chosen source address.
//!
//! The tests need this relay because they run on kernels without netem (Linux's network delay
//! emulator). A relay delays both directions of the connections that others make to a node.
//! Connections that the node makes itself are not delayed. So Raft messages are slow in one
//! direction only, which is harder for the cluster than equal delays in both directions.

use rustix::net::{AddressFamily, SocketType, bind, connect, socket};
use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use async_io::{Async, Timer};
use futures_lite::{AsyncReadExt, AsyncWriteExt, future};
use smol::net::{TcpListener, TcpStream};

const CHUNK_BYTES: usize = 16 * 1024;
/// How many delayed chunks the relay buffers for each direction of a connection. When the buffer is
/// full, the relay stops reading from the sender.
const CHUNKS_MAX: usize = 64;

/// A relay. It keeps listening for as long as the test runs.
pub struct Relay {
    /// The address on which the relay listens.
    pub address: String,
    delay_ms: Arc<AtomicU64>,
}

impl Relay {
    /// Starts a relay that listens on `from` and forwards connections to `to`.
    pub fn start(from: &str, to: &str) -> Relay {
        Relay::start_with(from, to, None)
    }

    /// Starts a relay that forwards connections to `to`. The server at `to` sees them as coming
    /// from the loopback address `source`.
    pub fn coming_from(source: IpAddr, to: &str) -> Relay {
        Relay::start_with(&format!("{source}:0"), to, Some(source))
    }

    fn start_with(from: &str, to: &str, source: Option<IpAddr>) -> Relay {
        let delay_ms = Arc::new(AtomicU64::new(0));
        let listener = std::net::TcpListener::bind(from).expect("the address is free");
        let address = listener.local_addr().expect("the socket is bound").to_string();
        let listener =
            TcpListener::from(Async::new(listener).expect("the socket accepts connections"));
        let to = to.parse().expect("a valid address");
        let delay = delay_ms.clone();
        std::thread::spawn(move || {
            let executor = smol::LocalExecutor::new();
            future::block_on(executor.run(async {
                // This loop ends only if the process has no free file descriptors. In that case the
                // test fails too.
                while let Ok((near, _)) = listener.accept().await {
                    executor.spawn(pass(near, source, to, delay.clone())).detach();
                }
            }));
        });
        Relay { address, delay_ms }
    }

    /// From now on, delays all data by `ms` milliseconds.
    pub fn delay(&self, ms: u64) {
        self.delay_ms.store(ms, Ordering::Relaxed);
    }
}

/// Connects to `to` from the source address `source`. std has no function that sets the source
/// address. This call blocks the thread, but on the loopback interface only for microseconds.
///
/// # Errors
/// Nothing listens at `to`.
pub fn connect_from(source: IpAddr, to: SocketAddr) -> io::Result<std::net::TcpStream> {
    let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket(family, SocketType::STREAM, None)?;
    bind(&socket, &SocketAddr::new(source, 0))?;
    connect(&socket, &to)?;
    Ok(socket.into())
}

async fn pass(near: TcpStream, source: Option<IpAddr>, to: SocketAddr, delay: Arc<AtomicU64>) {
    let connected = match source {
        Some(source) => connect_from(source, to).and_then(Async::new).map(TcpStream::from),
        None => TcpStream::connect(to).await,
    };
    // If nothing listens at the target address, close the caller's connection, as would happen
    // without the relay.
    let Ok(far) = connected else { return };
    let (_, _) = (near.set_nodelay(true), far.set_nodelay(true));
    // When one side closes its connection, close the other one too.
    future::or(way(near.clone(), far.clone(), &delay), way(far, near, &delay)).await;
}

async fn way(mut from: TcpStream, mut to: TcpStream, delay: &AtomicU64) {
    let (send, receive) = async_channel::bounded::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let reading = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(read @ 1..) = from.read(&mut buffer).await {
            let due = Instant::now() + Duration::from_millis(delay.load(Ordering::Relaxed));
            if send.send((due, buffer[..read].to_vec())).await.is_err() {
                break;
            }
        }
    };
    let writing = async move {
        while let Ok((due, bytes)) = receive.recv().await {
            Timer::at(due).await;
            if to.write_all(&bytes).await.is_err() {
                break;
            }
        }
    };
    // Deliver everything that was read before the connection closed.
    future::zip(reading, writing).await;
}
