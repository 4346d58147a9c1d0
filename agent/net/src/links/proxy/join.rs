//! Connects two nodes when neither accepts incoming connections, as behind NAT routers.
//!
//! Both nodes open a TLS connection (a *carrier*) to a third node, the relay. The called node does
//! so in advance. When the caller sends `RelayRequest`, the relay sends `Join` to the called node,
//! and then copies bytes between the two carriers. The end nodes start a new TLS session with each
//! other, so they authenticate each other as usual, and the relay cannot read the data.

use crate::links::{
    messages::FrameKind,
    state::LinksState,
    transport::{
        carrier::{Carrier, REPLY_TIMEOUT, tolerate_paused_reader, with_timeout},
        relay,
    },
};
use disco_model::{
    base::{codec, ids::NodeId},
    network::link::RelayNode,
};
use futures_lite::future::or;
use std::{
    io::{self, ErrorKind},
    rc::Rc,
};

/// Opens a carrier (a TLS connection between two nodes' proxies) to `node`, whose daemon listens at
/// `address`. Goes through a relay node if the daemon has configured one for `node`, and otherwise
/// connects directly.
///
/// `for_lane` says that the carrier will be a "lane", a tunnel for IP packets. The relay node is
/// told so, because it does not count lanes against its connection limit.
///
/// # Errors
/// As [`connect`].
pub(super) async fn new_carrier(
    shared: &LinksState,
    node: NodeId,
    address: &str,
    for_lane: bool,
) -> io::Result<Carrier> {
    let relay_node =
        shared.settings().table.relay.clone().filter(|relay| relay.leads_to.contains(&node));
    let Some(relay_node) = relay_node else {
        // A device has no address. It is reached only over the carriers that it offers.
        if address.is_empty() {
            let reason = "the device has not connected to this node";
            return Err(io::Error::new(ErrorKind::NotConnected, reason));
        }
        return Carrier::connect(&shared.keys, node, address).await;
    };

    let through = |kind| Box::pin(connect(shared, &relay_node, node, kind));
    let request_kind = if for_lane { FrameKind::LaneRelayRequest } else { FrameKind::RelayRequest };
    match through(request_kind).await {
        // A relay node with an older release closes the connection if it does not know the request
        // for a packet tunnel. Fall back to the ordinary request.
        Err(error) if for_lane && error.kind() == ErrorKind::UnexpectedEof => {
            through(FrameKind::RelayRequest).await
        }
        connected => connected,
    }
}

/// Reaches `node` through `relay_node`: asks the relay to forward a new connection to `node`, and
/// then starts an end-to-end TLS session over that connection.
///
/// `kind` is `RelayRequest` for a proxied connection, or `LaneRelayRequest` for a packet tunnel.
///
/// # Errors
/// `node` or `relay_node` does not answer, or `relay_node` refuses.
async fn connect(
    shared: &LinksState,
    relay_node: &RelayNode,
    node: NodeId,
    kind: FrameKind,
) -> io::Result<Carrier> {
    let carrier = Carrier::connect(&shared.keys, relay_node.node, &relay_node.address).await?;
    carrier.send_control(&shared.buffers, kind, &codec::encode(&node)).await?;
    match with_timeout(REPLY_TIMEOUT, carrier.next_message(&shared.buffers)).await? {
        (FrameKind::Opened, _) => {
            Carrier::handshake_as_client(&shared.keys, node, carrier.into_socket()?).await
        }
        (FrameKind::Refused, reason) => {
            Err(io::Error::other(String::from_utf8_lossy(&reason).into_owned()))
        }
        _ => Err(ErrorKind::InvalidData.into()),
    }
}

/// Acts as the relay between two nodes that cannot dial each other. Copies bytes between the
/// `caller` and a connection that the destination node has opened to this node in advance, until
/// both have closed. `message` is the encoded id of the destination. `for_lane` says that the
/// connection will be a lane, a long-lived tunnel for packets.
///
/// # Errors
/// The caller's connection is broken.
pub(in crate::links) async fn serve(
    shared: &Rc<LinksState>,
    caller: Carrier,
    message: &[u8],
    for_lane: bool,
) -> io::Result<()> {
    let destination: NodeId = codec::decode(message).map_err(|_| ErrorKind::InvalidData)?;

    // A lane takes none of the limited connection slots. It never closes by itself, so its slot
    // would keep this process running after an upgrade, and a broken lane is simply reopened. The
    // empty service names stand for traffic between two other nodes.
    let slot = if for_lane { None } else { Some(shared.connection_slots.take("", "")) };
    let is_relay = shared.settings().table.relays_between(caller.node, destination);
    let offered = if matches!(slot, Some(Err(_))) {
        Err(io::Error::other("the relay node has reached its connection limit"))
    } else if is_relay {
        take_offered_carrier(shared, destination).await
    } else {
        Err(io::Error::other("this node is not a relay for these two nodes"))
    };

    match offered {
        Ok(called) => {
            caller.send_control(&shared.buffers, FrameKind::Opened, &[]).await?;
            let caller = caller.into_socket()?;
            let called = called.into_socket()?;
            or(
                relay::between_sockets(&shared.buffers, &caller, &called),
                or(tolerate_paused_reader(&caller), tolerate_paused_reader(&called)),
            )
            .await
        }
        Err(error) => {
            caller
                .send_control(&shared.buffers, FrameKind::Refused, error.to_string().as_bytes())
                .await
        }
    }
}

/// Runs on the node in the middle. Takes an idle carrier that the called `node` has opened in
/// advance, and sends `Join` on it, to announce that the calling node will speak next. Returns the
/// carrier once `node` has confirmed.
async fn take_offered_carrier(shared: &LinksState, node: NodeId) -> io::Result<Carrier> {
    // The carrier is given away, so `Rc::into_inner` requires that nothing else refers to it.
    while let Some(carrier) =
        shared.take_idle_or_offered_carrier(node).await.and_then(Rc::into_inner)
    {
        let announced = async {
            carrier.send_control(&shared.buffers, FrameKind::Join, &[]).await?;
            with_timeout(REPLY_TIMEOUT, carrier.next_message(&shared.buffers)).await
        };
        // A kept carrier may have broken while it was idle. In that case, try the next carrier.
        if let Ok((FrameKind::Opened, _)) = announced.await {
            return Ok(carrier);
        }
    }
    Err(io::Error::new(
        ErrorKind::NotConnected,
        "the called node has not connected to the relay node",
    ))
}
