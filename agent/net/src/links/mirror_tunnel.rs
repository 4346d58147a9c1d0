//! `discod __mirror` tunnels the DRBD replication traffic of one mirrored volume between two nodes,
//! over two TLS connections (carriers). The kernel on each node talks to its local end over
//! loopback.
//!
//! The volume's writes wait for this process, so it is separate from the node's general proxy,
//! writes no file, and keeps its memory locked. The process exits when the connection closes. So
//! the kernel cannot reconnect by itself, which would start a resync that the leader does not know
//! of.

use super::{
    messages::FrameKind,
    transport::{
        buffers::Buffers,
        carrier::{Carrier, dial, with_nodelay, with_timeout},
        keys::Keys,
        relay,
    },
};
use disco_model::volumes::mirror::{MIRROR_LISTENS_MS, MirrorPeer};
use disco_os::{descriptor, resident, syscall};
use futures_lite::{AsyncWriteExt, FutureExt};
use proto::MIRROR_GREETING;
use smol::Async;
use std::{
    cell::RefCell,
    fs,
    io::{self, Read},
    net::{SocketAddr, TcpListener, TcpStream},
    os::unix::net::UnixListener,
    path::{Path, PathBuf},
    time::Duration,
};

const SETUP_TIMEOUT: Duration = Duration::from_millis(MIRROR_LISTENS_MS);

/// How the tunnel reaches this node's kernel.
pub enum KernelEnd {
    /// On the writer, whose kernel connects.
    Accepts(Async<TcpListener>),
    /// On the mirror, whose kernel listens.
    Dials(SocketAddr),
}

/// Runs the tunnel that carries DRBD's replication traffic for the volume with this `number`, until
/// the connection closes. It relays between this node's kernel and two carriers (TLS connections)
/// to `peer`. The "writer" is the node that has the volume in use, and the "mirror" receives the
/// writes.
///
/// `folder` is the daemon's data dir. `ready` is called when the tunnel is set up: on the mirror
/// once it listens, and on the writer once both carriers are open.
///
/// # Errors
/// The connection could not be established, or is broken.
pub async fn run(
    folder: &Path,
    number: u64,
    peer: &MirrorPeer,
    kernel: KernelEnd,
    ready: impl FnOnce(),
) -> io::Result<()> {
    let keys = Keys::new(folder);

    // DRBD needs two connections, so get two carriers. The writer opens them, and the mirror
    // accepts them.
    let (first, second) = if let KernelEnd::Accepts(_) = kernel {
        // This is the writer. (There, the kernel connects to the tunnel, which "accepts".)
        let carriers = (
            connect_to_peer(&keys, number, peer).await?,
            connect_to_peer(&keys, number, peer).await?,
        );
        ready();
        carriers
    } else {
        // This is the mirror. The writer connects to the daemon's port, and the daemon passes each
        // socket on through this Unix socket.
        let path = tunnel_socket_path(folder, number);
        let listener = Async::new(resident::listen(&path, None)?)?;
        ready();
        let accept_carrier = || accept_from_peer(&listener, &keys, peer);
        let carriers = with_timeout(SETUP_TIMEOUT, async {
            Ok((accept_carrier().await?, accept_carrier().await?))
        })
        .await?;
        // If this fails, the next tunnel replaces the socket file.
        let _ = fs::remove_file(path);
        carriers
    };

    // The volume's writes wait for this process, so its memory must not be paged out.
    let buffers = RefCell::new(Buffers::default());
    syscall::lock_used_memory()?;

    let relay_one = async |carrier: &Carrier| {
        let socket =
            with_timeout(SETUP_TIMEOUT, connect_kernel(&kernel, &buffers, carrier)).await?;
        relay::over_carrier(&buffers, &with_nodelay(socket)?, carrier).await
    };
    relay_one(&first).or(relay_one(&second)).await
}

/// Accepts the next TLS connection from `peer`, whose socket the daemon passes over `listener`.
/// Skips connections that fail the handshake or come from another node.
async fn accept_from_peer(
    listener: &Async<UnixListener>,
    keys: &Keys,
    peer: &MirrorPeer,
) -> io::Result<Carrier> {
    loop {
        let socket = descriptor::receive(&listener.accept().await?.0).await?;
        let handshake =
            Carrier::handshake_as_server(keys, Async::new(TcpStream::from(socket))?).await;
        if let Ok(carrier) = handshake
            && carrier.node == peer.node
        {
            return Ok(carrier);
        }
    }
}

/// Opens a carrier to the peer's tunnel for the volume with this `number`.
async fn connect_to_peer(keys: &Keys, number: u64, peer: &MirrorPeer) -> io::Result<Carrier> {
    let socket = dial(&peer.address).await?;
    (&socket).write_all(&[&[MIRROR_GREETING], &number.to_be_bytes()[..]].concat()).await?;
    Carrier::handshake_as_client(keys, peer.node, socket).await
}

/// Opens the loopback connection between this process and the local DRBD, for the traffic of one
/// TLS connection (`carrier`). DRBD expects the writer to connect first, so the mirror waits for a
/// message from the writer's end of the tunnel.
async fn connect_kernel(
    kernel: &KernelEnd,
    buffers: &RefCell<Buffers>,
    carrier: &Carrier,
) -> io::Result<Async<TcpStream>> {
    match kernel {
        // On the writer, this process accepts DRBD's connection, and then tells the other node.
        KernelEnd::Accepts(listener) => {
            let (socket, _) = listener.accept().await?;
            carrier.send_control(buffers, FrameKind::Open, &[]).await.map(|()| socket)
        }
        // On the mirror, this process waits for that message, and then connects to DRBD.
        KernelEnd::Dials(address) => {
            carrier.next_message(buffers).await?;
            Async::<TcpStream>::connect(*address).await
        }
    }
}

fn tunnel_socket_path(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("mirror-{number}.sock"))
}

/// Passes a connection that has arrived at the daemon's port to the tunnel that waits for it.
pub(super) async fn pass_on(folder: &Path, mut connection: TcpStream) -> io::Result<()> {
    // The greeting and the volume's number come in one segment, so this need not wait.
    let mut head = [0; 9];
    connection.read_exact(&mut head)?;
    let [_, number @ ..] = head;
    let tunnel = resident::connect(&tunnel_socket_path(folder, u64::from_be_bytes(number))).await?;
    descriptor::send(&tunnel, connection).await
}
