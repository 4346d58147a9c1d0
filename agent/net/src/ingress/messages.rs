//! The messages from the daemon to the process `discod ingress`, encoded as described in
//! `disco_os::frame`.

use super::requests::RequestFilter;
use disco_model::{network::ingress::IngressTable, services::task::TaskNumber};
use minicbor::{Decode, Encode};
use std::net::{IpAddr, SocketAddr};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Message {
    /// The newest table of routes and certificates.
    #[n(0)]
    Table(#[n(0)] IngressTable),
    /// Announces that the daemon will next pass a connection to `discod links` (see
    /// `disco_os::descriptor`).
    #[n(1)]
    Links,
    /// Announces that the daemon will next pass a listening socket for visitors. `secure`: it is
    /// the socket for HTTPS.
    #[n(2)]
    Listener {
        #[n(0)]
        secure: bool,
    },
    /// Asks which sockets the process already has. The answer is [`ReceivedSockets`].
    #[n(3)]
    QuerySockets,
    /// Asks for the recent visitor requests. The process answers with a [`super::RequestPage`] and
    /// closes the connection.
    #[n(4)]
    Requests(#[n(0)] RequestFilter),
    /// Asks how many requests there were. The process answers with a list of
    /// [`super::RequestCount`] and closes the connection.
    #[n(5)]
    Counts,
    /// Tells the process that a successor has the listening sockets. The process closes its own,
    /// and exits when its last visitor has disconnected.
    #[n(6)]
    Retire,
    /// Asks for the `VisitorLoad`. With `follow`, the process sends it again whenever its limits
    /// or its failing sites change.
    #[n(7)]
    Load {
        #[n(0)]
        follow: bool,
    },
    /// Asks for the requests of the current or the previous minute, counted since 1970. The process
    /// answers with a [`super::MinuteTraffic`] and closes the connection.
    #[n(8)]
    Traffic {
        #[n(0)]
        minute: u64,
    },
    /// The process answers with this number once the task is leaving in its table, and it has no
    /// connection to the task. It then closes this connection.
    #[n(12)]
    Release(#[n(0)] TaskNumber),
    /// Asks for the requests that are not on the disk yet. The process sends
    /// [`super::RequestBatch`]es, and the daemon answers each with whether it has written it.
    /// With `follow`, the process sends them whenever they are due. Otherwise it sends them at once,
    /// and closes the connection.
    #[n(13)]
    Unwritten {
        #[n(0)]
        follow: bool,
    },
    /// Announces that the daemon will next pass the socket on which it takes the connections of
    /// devices. The process sends each as a descriptor, followed by an `EncodedAddress`.
    #[n(14)]
    DeviceChannel,
    /// The answer is [`crate::lifecycle::ProcessInfo`].
    #[n(16)]
    About,
    /// Asks for duplicates of the listening sockets.
    #[n(17)]
    Listeners,
}

/// The sockets that the process has received from the daemon. The daemon has to ask, because it may
/// have restarted since it sent them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ReceivedSockets {
    #[n(0)]
    pub has_links: bool,
    /// The address and port at which visitors arrive.
    #[n(1)]
    pub http: Option<String>,
    #[n(2)]
    pub https: Option<String>,
    /// Whether the daemon has yet to send [`Message::Unwritten`] with `follow`.
    #[n(4)]
    #[cbor(default)]
    pub lacks_writer: bool,
}

/// A caller's IPv6 or mapped IPv4 address, and its port. The size is fixed, so that the daemon
/// parses nothing of variable length from a process that faces the internet.
pub(super) type EncodedAddress = [u8; 18];

pub(super) fn encode_address(address: SocketAddr) -> EncodedAddress {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    let mut bytes = EncodedAddress::default();
    bytes[..16].copy_from_slice(&ip.octets());
    bytes[16..].copy_from_slice(&address.port().to_be_bytes());
    bytes
}

pub(super) fn decode_address([ip @ .., high, low]: EncodedAddress) -> SocketAddr {
    SocketAddr::new(IpAddr::from(ip).to_canonical(), u16::from_be_bytes([high, low]))
}
