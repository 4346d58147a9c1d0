//! `discod __mirror` tunnels a mirrored volume's DRBD connection to the other node. The runner (the
//! root process that manages this node's containers and volumes) starts it as root, and it
//! continues in the background as the daemon's user.

use super::process::detach::{Detached, detach_helper};
use disco_model::base::codec;
use disco_net::links::mirror_tunnel::{self, KernelEnd};
use disco_os::syscall;
use disco_runner::mirror::TunnelOrder;
use smol::Async;
use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener},
    os::unix::net::UnixStream,
    process::ExitCode,
};

/// Runs a mirror's tunnel process. The runner sends its order over descriptor 3. This process
/// closes that descriptor when the tunnel is ready, or writes an error to it.
pub(super) fn main() -> ExitCode {
    syscall::tune_memory();
    let mut runner = syscall::take_descriptor_3().map(UnixStream::from);
    if let (Err(error), Some(mut runner)) = (run(&mut runner), runner) {
        // The runner may be gone.
        let _ = write!(runner, "{error}");
    }
    ExitCode::SUCCESS
}

/// Reads the tunnel's configuration from the `runner` socket, detaches, and tunnels a mirrored
/// volume's DRBD connection between the local kernel and the other node. Closes `runner` when the
/// tunnel is ready.
fn run(runner: &mut Option<UnixStream>) -> io::Result<()> {
    let mut bytes = Vec::new();
    runner.as_ref().ok_or(io::ErrorKind::NotConnected)?.read_to_end(&mut bytes)?;
    let config: TunnelOrder = codec::decode(&bytes).map_err(io::Error::other)?;
    if detach_helper()? != Detached::Background {
        return Ok(());
    }
    // `config.kernel` is the local address of the connection between DRBD and this process.
    let drbd_address: SocketAddr = config.kernel.parse().map_err(io::Error::other)?;

    // On the node that writes, the kernel connects to this process. On the other, this process
    // connects to the kernel.
    let listener = if config.is_writer { Some(TcpListener::bind(drbd_address)?) } else { None };

    // Mark this process as an I/O flusher, and then drop root. Writes to the volume wait for this
    // process, so it could deadlock if its memory allocations waited for those writes.
    let (uid, gid) = config.user;
    syscall::become_io_flusher(uid, gid)?;
    let kernel_end = match listener {
        Some(listener) => KernelEnd::Accepts(Async::new(listener)?),
        None => KernelEnd::Dials(drbd_address),
    };
    let data_dir = config.folder.as_ref();
    let volume_number = config.number;
    let on_ready = || drop(runner.take());
    let tunnel = mirror_tunnel::run(data_dir, volume_number, &config.peer, kernel_end, on_ready);
    // This `block_on` polls the sockets itself, which saves waking a second thread for each packet.
    async_io::block_on(tunnel)
}
