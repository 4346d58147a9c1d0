//! Passes the connections of devices from port 443 on to the daemon.
//!
//! The ingress only peeks at the first bytes, and then hands over the socket itself. So it neither
//! decrypts nor carries a device's traffic, and the connection outlives this process.

use crate::ingress::{
    messages::encode_address,
    protocol::{proxy_header, proxy_header::ProxyHeader},
    wire::events::{Socket, poll_with_timeout},
};
use disco_os::descriptor;
use proto::Opener;
use rustix::net::{RecvFlags, recv, sockopt};
use smol::Async;
use std::{
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    os::unix::net::UnixStream,
    pin::pin,
};

/// How many bytes may be needed to recognize a device. Its ClientHello has about 250.
const PEEKED_BYTES_MAX: usize = 4096;
/// How long a busy daemon may take to accept a connection.
const HAND_OVER_TIMEOUT_MS: u64 = 5_000;

/// What a connection's first bytes say about its caller.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    Visitor,
    Device(ProxyPrefix),
}

/// The PROXY header with which a load balancer has begun a connection. Empty if there is none.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ProxyPrefix {
    bytes: usize,
    caller: Option<IpAddr>,
}

/// Waits until the first bytes show who is calling, and leaves them in the socket. `is_proxy` says
/// that the peer may send a PROXY header. Returns `None` after a timeout or an error.
pub(super) async fn recognize(socket: &Socket, is_proxy: bool, timeout_ms: u64) -> Option<Arrival> {
    let recognized = poll_with_timeout(timeout_ms, |cx| {
        socket.poll_peek(cx, &mut [0; PEEKED_BYTES_MAX], |bytes| arrival_of(bytes, is_proxy))
    });
    Some(recognized.await?.ok()?.unwrap_or(Arrival::Visitor))
}

/// Returns `None` if more bytes are needed.
fn arrival_of(bytes: &[u8], is_proxy: bool) -> Option<Arrival> {
    let mut prefix = ProxyPrefix::default();
    if is_proxy {
        prefix = match proxy_header::read(bytes) {
            ProxyHeader::Partial => return None,
            ProxyHeader::Malformed => return Some(Arrival::Visitor),
            ProxyHeader::Complete(bytes, caller) => ProxyPrefix { bytes, caller },
        };
    }
    Some(match Opener::of(&bytes[prefix.bytes..])? {
        Opener::Node => Arrival::Device(prefix),
        Opener::Visitor => Arrival::Visitor,
    })
}

/// Sends a device's `socket` and address to the `daemon`, without the PROXY header.
///
/// # Errors
/// The daemon is not running or is too busy. The device then tries again.
pub(super) async fn hand_over(
    daemon: &Async<UnixStream>,
    socket: &Socket,
    peer: SocketAddr,
    prefix: ProxyPrefix,
) -> io::Result<()> {
    if prefix.bytes > 0 {
        recv(socket, &mut vec![0; prefix.bytes][..], RecvFlags::DONTWAIT)?;
    }
    // Undo the options for visitors. A device has its own heartbeat, and may pay for each packet.
    sockopt::set_socket_keepalive(socket, false)?;
    sockopt::set_tcp_user_timeout(socket, 0)?;

    let address = encode_address(SocketAddr::new(prefix.caller.unwrap_or(peer.ip()), peer.port()));
    let mut sending = pin!(descriptor::send_with(daemon, socket, &address));
    let sent = poll_with_timeout(HAND_OVER_TIMEOUT_MS, |cx| sending.as_mut().poll(cx)).await;
    sent.ok_or(ErrorKind::TimedOut)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_trusted_proxy_can_name_a_devices_address() {
        let header = b"PROXY TCP4 192.0.2.7 10.0.0.1 5000 443\r\n";
        let callback = [&b"C"[..], &[200; 16]].concat();
        let proxied = [&header[..], &callback].concat();
        let prefix = ProxyPrefix { bytes: header.len(), caller: Some([192, 0, 2, 7].into()) };

        assert_eq!(arrival_of(&proxied, true), Some(Arrival::Device(prefix)));
        assert_eq!(arrival_of(&proxied, false), Some(Arrival::Visitor));
        assert_eq!(arrival_of(header, true), None);
        assert_eq!(arrival_of(&callback, true), Some(Arrival::Device(ProxyPrefix::default())));
    }
}
