//! Forwards containers' pings, if the machine allows the node's user to ping (`ping_group_range` in
//! icmp(7)). Each reply is built from its request, so no other data can enter this way.

use async_io::Timer;
use futures_lite::FutureExt;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use smol::Async;
use std::{
    io::{self, ErrorKind},
    net::{SocketAddr, UdpSocket},
    time::Duration,
};

const ECHO_REQUEST: u8 = 8;
pub(super) const ECHO_REPLY: u8 = 0;
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// An ICMP socket. The methods of `UdpSocket` fit it.
pub(super) fn socket(kind: SocketType) -> io::Result<UdpSocket> {
    Ok(socket_with(AddressFamily::INET, kind, SocketFlags::CLOEXEC, Some(ipproto::ICMP))?.into())
}

/// Whether the machine lets our user ping.
pub(in crate::container) fn can_ping() -> bool {
    socket(SocketType::DGRAM).is_ok()
}

/// An ICMP message that asks for an echo (RFC 792).
pub(super) struct EchoRequest(Vec<u8>);

impl EchoRequest {
    pub(super) fn in_packet(packet: &[u8]) -> Option<EchoRequest> {
        let message = packet.get(usize::from(packet.first()? & 0xf) * 4..)?;
        (message.len() >= 8 && message[0] == ECHO_REQUEST).then(|| EchoRequest(message.to_vec()))
    }

    pub(super) fn identifier(&self) -> [u8; 2] {
        [self.0[4], self.0[5]]
    }

    /// Sends this container's ping to `to` from the machine, and waits for a reply. Returns the
    /// reply for the container, which is built from the request so that no outside data can enter.
    pub(super) async fn forward(self, to: SocketAddr) -> io::Result<Vec<u8>> {
        let Self(packet) = self;
        let socket = Async::new(socket(SocketType::DGRAM)?)?;
        socket.send_to(&packet, to).await?;
        let timeout = async {
            Timer::after(REPLY_TIMEOUT).await;
            Err(ErrorKind::TimedOut.into())
        };
        socket.recv(&mut [0]).or(timeout).await?;
        let mut reply = packet;
        reply[0] = ECHO_REPLY;
        // Update the checksum (RFC 1624). The type byte has changed from 8 to 0, so add 0x0800, and
        // add any carry back in.
        let checksum = u16::from_be_bytes([reply[2], reply[3]]);
        let (sum, carry) = checksum.overflowing_add(u16::from(ECHO_REQUEST) << 8);
        reply[2..4].copy_from_slice(&(sum + u16::from(carry)).to_be_bytes());
        Ok(reply)
    }
}
