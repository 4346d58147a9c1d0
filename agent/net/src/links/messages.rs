//! The messages from the daemon to the process `discod links`, encoded as described in
//! `disco_os::frame`. Also the messages between the `discod links` processes of two nodes. These
//! travel over a reusable TLS connection that is called a carrier.

use disco_model::{
    base::{cow_arc::CowArc, ids::NodeId},
    network::link::LinkTable,
    services::task::TaskNumber,
};
use minicbor::{Decode, Encode};

/// A message from the daemon. The first message of a connection says what the connection is for.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Message {
    /// The newest table. More tables can follow on the same connection.
    #[n(0)]
    Table(#[n(0)] Box<LinksSettings>),
    /// Another node's process has connected to this node's port. The socket follows
    /// (`disco_os::descriptor`).
    #[n(1)]
    Carrier,
    /// Like `Carrier`, for a connection that has arrived at the port for devices.
    #[n(43)]
    DeviceCarrier,
    /// Asks for statistics about the links of this node. The answer is a list of
    /// [`super::LinkStatistics`].
    #[n(2)]
    Statistics,
    /// From now on, the process `discod ingress` sends [`UpstreamRequest`] messages on this
    /// connection to request connections to tasks.
    #[n(3)]
    IngressRequests,
    /// This process is a successor. The daemon sends this before the first table.
    #[n(4)]
    BeginTakeover,
    /// A listening socket of the predecessor follows. The process uses it if its first table asks
    /// for that address.
    #[n(5)]
    Listener,
    /// The process sends the list of the `NodeTrouble`s that are reached, whenever it changes.
    #[n(6)]
    Limits,
    /// From now on, the daemon sends each new `SleepStatus`, and the process each new `WakeDemand`.
    #[n(10)]
    Sleep,
    /// Wake this task, and keep it awake while the connection is open. The answer is an
    /// `Option<String>` with the reason for a failure.
    #[n(11)]
    KeepAwake(#[n(0)] TaskNumber),
    /// The process answers with this number once it and the kernel route by a table in which the
    /// task is leaving.
    #[n(12)]
    Release(#[n(0)] TaskNumber),
    /// The answer is [`crate::lifecycle::ProcessInfo`].
    #[n(16)]
    About,
    /// Asks for duplicates of the sockets that listen at addresses of the node.
    #[n(17)]
    Listeners,
}

/// Asks for a connection to a task of a public service. The socket for the answer is sent just
/// before this message (`descriptor::send_with`).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UpstreamRequest {
    /// The full name of the service.
    #[n(0)]
    pub target: String,
    /// The port that the service declares.
    #[n(1)]
    pub port: u16,
    /// The task to try first.
    #[n(2)]
    pub preferred_task: Option<TaskNumber>,
}

/// The answer to [`UpstreamRequest`]. `task` is `None` if the service is outside the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum UpstreamReply {
    /// The socket that is connected to the task is sent next (`disco_os::descriptor`).
    #[n(0)]
    Direct {
        #[n(0)]
        task: Option<TaskNumber>,
    },
    /// The bytes of the connection follow on this socket.
    #[n(1)]
    Relayed {
        #[n(0)]
        task: Option<TaskNumber>,
    },
    /// The connection failed. Contains the reason, as a message for the user.
    #[n(2)]
    Refused(#[n(0)] String),
    /// The connection would have to be relayed, but this node or the task's node has no free
    /// connection slot.
    #[n(3)]
    Full,
}

/// The configuration of `discod links`: this node's identity, and the table of links.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct LinksSettings {
    #[n(0)]
    pub node: NodeId,
    /// The host name or address at which others reach this node.
    #[n(1)]
    pub host: String,
    #[n(2)]
    pub table: CowArc<LinkTable>,
}

/// The type of a message on a carrier. It is sent as the first byte of the TLS record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrameKind {
    /// Data of the forwarded connection.
    Data = 0,
    /// The sender has no more data to send.
    End = 1,
    /// [`OpenRequest`] follows.
    Open = 2,
    /// The task has accepted the connection.
    Opened = 3,
    /// The connection failed. Contains the reason, as a message for the user.
    Refused = 4,
    /// Like `Refused`, because the sender has no free connection slot.
    Full = 16,
    /// The sender accepts no incoming connections, so it has opened this carrier for the receiver
    /// to use. The receiver may send `OpenRequest` on it.
    Offer = 5,
    /// A [`NodeId`] follows. That node accepts no incoming connections, so the sender wants to
    /// reach it through the receiver.
    RelayRequest = 6,
    /// From now on, the connection leads to another node. The two end nodes start a new TLS
    /// session, so the node between them cannot read the data.
    Join = 7,
    /// The number of a lane follows. From now on, the carrier has packets instead of messages.
    Lane = 8,
    /// Like `RelayRequest`, for a carrier that will be a lane.
    LaneRelayRequest = 9,
    /// The answer to `OpenRequest` takes longer, because the task is waking.
    Waking = 12,
}

impl FrameKind {
    /// Returns the kind of a message between two nodes, given the message's first byte. Returns
    /// `None` for an unknown kind.
    pub(super) fn from_byte(byte: u8) -> Option<FrameKind> {
        let all = [
            // The bytes of a forwarded connection.
            FrameKind::Data,
            FrameKind::End,
            // The request to connect to a task, and its possible answers.
            FrameKind::Open,
            FrameKind::Opened,
            FrameKind::Refused,
            FrameKind::Full,
            FrameKind::Waking,
            // Messages for reaching a node behind NAT.
            FrameKind::Offer,
            FrameKind::RelayRequest,
            FrameKind::Join,
            // Requests for a tunnel for IP packets (a lane).
            FrameKind::Lane,
            FrameKind::LaneRelayRequest,
        ];
        all.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// A value for `OpenRequest::port` that only wakes the task. No data follows `Opened`.
pub(super) const WAKE_ONLY_PORT: u16 = 0;

/// Asks the process on the other node for a connection to one of its tasks.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct OpenRequest {
    /// The full name of the service that calls; empty for a visitor of a public port.
    #[n(0)]
    pub calling_service: String,
    #[n(1)]
    pub target: String,
    #[n(2)]
    pub task: TaskNumber,
    /// The port to which the caller connected. The task may actually listen on a different port.
    #[n(3)]
    pub port: u16,
    /// Whether the socket may be passed to the ingress. Never true for another node's request.
    #[cbor(skip)]
    pub passes_socket_to_ingress: bool,
    /// Whether the caller is the ingress, of any node.
    #[n(4)]
    #[cbor(default)]
    pub is_from_ingress: bool,
}
