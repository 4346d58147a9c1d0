//! Tests whether a node accepts connections at its address.
//!
//! Each test makes a new connection, because an existing connection would not prove that the port
//! is still reachable. The test runs every minute, also over metered links, so it sends little
//! data.

use super::Peers;
use disco_model::{
    base::ids::NodeId,
    io::{Input, UnreachableCause},
};
use disco_pki::ExpectedServer;
use proto::{Channel, RejectedSide, TransportError, v1::EchoData, wire::refusal::code_of};
use rustix::net::sockopt;
use std::{
    net::{SocketAddr, UdpSocket},
    time::Duration,
};
use tonic::{Code, Status};

/// The maximum size of the large test request. It fills several packets, even in a network with
/// jumbo frames of 9000 bytes.
const LARGE_BYTES_MAX: usize = 32 * 1024;
const WITHIN: Duration = Duration::from_secs(4);
const PROBED_WITHIN: Duration = Duration::from_secs(3);

impl Peers {
    /// Checks whether a node's port accepts TCP connections, and reports the result as `Probed`.
    /// Idle nodes do this regularly, so it sends no data: a TLS handshake would keep its code and
    /// its buffers in the memory of both nodes.
    pub(crate) fn probe(&self, node: NodeId, address: String) {
        let replica = self.0.replica.clone();
        self.spawn(async move {
            let dialed = proto::with_timeout(PROBED_WITHIN, proto::dial(&address)).await;
            replica.report(Input::Probed { node, is_open: matches!(dialed, Some(Ok(_))) });
        });
    }

    /// Checks on a new connection whether a node can be called at `address`, and reports the result
    /// as `ReachabilityTested`. A small request comes first. A large one follows, to detect a path
    /// that drops large packets because of a wrong MTU.
    pub fn test(&self, node: NodeId, address: String) {
        let channel = self.channel(&address, ExpectedServer::Node(node));
        let replica = self.0.replica.clone();
        self.spawn(async move {
            let obstacle = match echo(&channel, 0).await {
                Err(status) => obstacle_of(&status, UnreachableCause::NoConnection),
                Ok(()) => echo(&channel, large_bytes(channel.peer_address().await))
                    .await
                    .err()
                    .and_then(|status| obstacle_of(&status, UnreachableCause::LargePackets)),
            };
            if let Some(obstacle) = obstacle {
                log::debug!("node {node} cannot be called at {address}: {obstacle:?}");
            }
            replica.report(Input::ReachabilityTested { node, address, obstacle });
        });
    }
}

/// Returns the size of a request that fills two packets on the route to `peer`.
fn large_bytes(peer: Option<SocketAddr>) -> usize {
    peer.and_then(route_mtu).map_or(LARGE_BYTES_MAX, |mtu| (2 * mtu as usize).min(LARGE_BYTES_MAX))
}

/// Asks the kernel for the largest packet that it would send to `peer`. No packet is sent.
fn route_mtu(peer: SocketAddr) -> Option<u32> {
    let socket = UdpSocket::bind((if peer.is_ipv4() { "0.0.0.0" } else { "::" }, 0)).ok()?;
    socket.connect(peer).ok()?;
    let mtu = if peer.is_ipv4() { sockopt::ip_mtu(&socket) } else { sockopt::ipv6_mtu(&socket) };
    mtu.ok()
}

async fn echo(channel: &Channel, bytes: usize) -> Result<(), Status> {
    let mut request = tonic::Request::new(EchoData { data: vec![0; bytes] });
    request.set_timeout(WITHIN);
    channel.peer_client().echo(request).await.map(drop)
}

/// Returns why a node is unreachable, or `None` if it has answered. A refusal is not an obstacle,
/// because it shows that the request has arrived. For example, an older release refuses this
/// request because it does not have the `echo` method.
fn obstacle_of(status: &Status, if_silent: UnreachableCause) -> Option<UnreachableCause> {
    let is_answer = !code_of(status).is_empty()
        || !matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
    match is_answer {
        true => None,
        false if matches!(TransportError::rejected(status), Some(RejectedSide::Theirs(_))) => {
            Some(UnreachableCause::OtherNode)
        }
        false => Some(if_silent),
    }
}
