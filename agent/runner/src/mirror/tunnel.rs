//! Starts the helper process `discod __mirror`. For a volume that DRBD replicates between two
//! nodes, it tunnels DRBD's connection from a loopback address to the other node.

use disco_model::{base::codec, volumes::mirror::MirrorPeer};
use disco_os::syscall::{self, ChildSetup};
use minicbor::{Decode, Encode};
use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, Shutdown, SocketAddrV4},
    os::unix::{net::UnixStream, process::CommandExt},
    process::{Command, Stdio},
    time::Duration,
};

const READY_WITHIN: Duration = Duration::from_secs(20);

#[derive(Debug, Encode, Decode)]
pub struct TunnelOrder {
    /// The daemon's data dir.
    #[n(0)]
    pub folder: String,
    /// The daemon's user and group.
    #[n(1)]
    pub user: (u32, u32),
    #[n(2)]
    pub number: u64,
    #[n(3)]
    pub peer: MirrorPeer,
    /// The address that the writer's kernel connects to, or at which the mirror's listens.
    #[n(4)]
    pub kernel: String,
    #[n(5)]
    pub is_writer: bool,
}

/// Returns the loopback address at which DRBD listens for the device `minor`, and the one to which
/// it connects. Only root may listen at these ports. The address changes with each `attempt`, so
/// that the tunnel of an earlier attempt cannot take or reach it.
pub(super) fn addresses(minor: u32, attempt: u64) -> (SocketAddrV4, SocketAddrV4) {
    let [.., high, low] = minor.to_be_bytes();
    let ip = Ipv4Addr::new(127, 128 + (attempt % 127) as u8, high, low);
    (SocketAddrV4::new(ip, 788), SocketAddrV4::new(ip, 789))
}

/// Starts `discod __mirror`, the process that carries DRBD's connection between the two nodes of a
/// mirrored volume. On DRBD's secondary node, returns when the tunnel listens. On the primary node,
/// returns when the tunnel has reached the secondary.
pub(super) fn start(order: &TunnelOrder) -> io::Result<()> {
    // The child reads its settings from a socket, which it gets as descriptor 3.
    let (mut ours, theirs) = UnixStream::pair()?;
    ours.write_all(&codec::encode(order))?;
    ours.shutdown(Shutdown::Write)?;
    ours.set_read_timeout(Some(READY_WITHIN))?;
    let mut command = Command::new(syscall::this_program());
    command.arg0("discod").arg("__mirror").current_dir("/").stdin(Stdio::null());
    command.stdout(Stdio::null());
    let setup = ChildSetup { descriptor_3: Some(theirs.into()), own_session: false };
    syscall::prepare_child(&mut command, setup);

    // The child forks into the background and exits, so `status` returns at once. The background
    // process closes the socket when it is ready, or writes an error to it first.
    command.status()?;
    // `command` still holds `theirs`. Close that, or the read below would never reach EOF.
    drop(command);
    let mut reason = String::new();
    match ours.read_to_string(&mut reason)? {
        0 => Ok(()),
        _ => Err(io::Error::other(format!(
            "cannot open the mirror's tunnel to {}: {reason}",
            order.peer.address
        ))),
    }
}
