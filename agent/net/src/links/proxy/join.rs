//! Connects two nodes when neither accepts incoming connections, for example because each is behind
//! a NAT router. Both nodes connect to a third node, which joins the two connections. Each
//! connection to the third node is a carrier, a TLS connection between two `discod links`
//! processes.
//!
//! The calling node sends `Through` to the third node, naming the node that it wants to reach. The
//! called node has already opened an idle carrier to the third node (see `offers`). The third node
//! takes this carrier and sends `Join` on it. Then the two end nodes start a new TLS session with
//! each other over the joined connection. So the third node only copies bytes that it cannot
//! decrypt, and the called node authenticates the caller as usual.

use crate::links::{
    messages::FrameKind,
    state::LinksState,
    transport::{
        carrier::{Carrier, OPENED, bear_with_pauses, within},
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

/// Opens a carrier to `node`, whose daemon listens at `address`: through a third node if the table
/// says so, and otherwise directly.
///
/// # Errors
/// As [`connect`].
pub(super) async fn new_carrier(
    shared: &LinksState,
    node: NodeId,
    address: &str,
    for_lane: bool,
) -> io::Result<Carrier> {
    let third = shared.setting().table.relay.clone().filter(|relay| relay.leads_to.contains(&node));
    let Some(third) = third else { return Carrier::connect(&shared.keys, node, address).await };

    let through = |kind| Box::pin(connect(shared, &third, node, kind));
    match through(if for_lane { FrameKind::LaneThrough } else { FrameKind::Through }).await {
        // The third node's process may be older than lanes.
        Err(error) if for_lane && error.kind() == ErrorKind::UnexpectedEof => {
            through(FrameKind::Through).await
        }
        connected => connected,
    }
}

/// Connects to `node` through the node `third`.
///
/// # Errors
/// `node` or `third` does not answer, or `third` refuses.
async fn connect(
    shared: &LinksState,
    third: &RelayNode,
    node: NodeId,
    kind: FrameKind,
) -> io::Result<Carrier> {
    let carrier = Carrier::connect(&shared.keys, third.node, &third.address).await?;
    carrier.tell(&shared.buffers, kind, &codec::encode(&node)).await?;
    match within(OPENED, carrier.next(&shared.buffers)).await? {
        (FrameKind::Opened, _) => Carrier::begin(&shared.keys, node, carrier.into_socket()?).await,
        (FrameKind::Refused, why) => {
            Err(io::Error::other(String::from_utf8_lossy(&why).into_owned()))
        }
        _ => Err(ErrorKind::InvalidData.into()),
    }
}

/// On the third node: copies bytes between the caller's connection and a connection from the wanted
/// node, until both have closed. `message` is the content of `Through`.
///
/// # Errors
/// The caller's connection is broken.
pub(in crate::links) async fn serve(
    shared: &Rc<LinksState>,
    caller: Carrier,
    message: &[u8],
    for_lane: bool,
) -> io::Result<()> {
    let wanted: NodeId = codec::decode(message).map_err(|_| ErrorKind::InvalidData)?;

    // A lane takes no connection slot. A lane never closes by itself, so its slot would keep a
    // predecessor running, and another lane can replace it.
    let place = (!for_lane).then(|| shared.places.take("", ""));
    let found = if matches!(place, Some(Err(_))) {
        Err(io::Error::other("the relay node has reached its connection limit"))
    } else if [caller.node, wanted]
        .iter()
        .all(|node| shared.setting().table.connects.contains(node))
    {
        take(shared, wanted).await
    } else {
        Err(io::Error::other("this node is not a relay for these two nodes"))
    };

    match found {
        Ok(called) => {
            caller.tell(&shared.buffers, FrameKind::Opened, &[]).await?;
            let caller = caller.into_socket()?;
            let called = called.into_socket()?;
            or(
                relay::between_sockets(&shared.buffers, &caller, &called),
                or(bear_with_pauses(&caller), bear_with_pauses(&called)),
            )
            .await
        }
        Err(error) => {
            caller.tell(&shared.buffers, FrameKind::Refused, error.to_string().as_bytes()).await
        }
    }
}

/// Takes an idle carrier that `node` has offered, and tells `node` that another node will take over
/// the connection.
async fn take(shared: &LinksState, node: NodeId) -> io::Result<Carrier> {
    while let Some(carrier) = shared.existing(node).await.and_then(Rc::into_inner) {
        let announced = async {
            carrier.tell(&shared.buffers, FrameKind::Join, &[]).await?;
            within(OPENED, carrier.next(&shared.buffers)).await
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
