//! Links between two nodes that cannot be called, for example because each is behind a router. Both have connected to a third node, which
//! joins the two connections.
//!
//! The caller asks for the other node (`Through`). The third node takes a carrier that the other node has offered, and announces the change
//! on it (`Join`). When both ends have been told, they begin TLS with each other on the joined connection. So the third node copies bytes
//! that it cannot read, and the called node checks the caller as always.

use super::{
    carrier::{Carrier, OPENED, within},
    messages::Kind,
    relay,
    shared::{Counted, Shared},
};
use crate::model::{codec, ids::NodeId, link::Relay};
use std::{
    io::{self, ErrorKind},
    rc::Rc,
};

/// Connects to a node over a third one.
///
/// # Errors
/// One of the two nodes does not answer, or the third one refuses.
pub async fn connect(shared: &Shared, third: &Relay, node: NodeId) -> io::Result<Carrier> {
    let carrier = Carrier::connect(&shared.keys, third.node, &third.address).await?;
    carrier.tell(&shared.buffers, Kind::Through, &codec::encode(&node)).await?;
    match within(OPENED, carrier.next(&shared.buffers)).await? {
        (Kind::Opened, _) => Carrier::begin(&shared.keys, node, carrier.into_socket()?).await,
        (Kind::Refused, why) => Err(io::Error::other(String::from_utf8_lossy(&why).into_owned())),
        _ => Err(ErrorKind::InvalidData.into()),
    }
}

/// On the third node: copies bytes between the caller's connection and a connection from the wanted node, until both have ended. `wanted`:
/// the content of `Through`.
///
/// # Errors
/// The caller's connection is broken.
pub async fn serve(shared: &Rc<Shared>, caller: Carrier, wanted: &[u8]) -> io::Result<()> {
    let counted = Counted::new(shared, true);
    let wanted: NodeId = codec::decode(wanted).map_err(|_| ErrorKind::InvalidData)?;
    let found = if counted.is_none() {
        Err(io::Error::other("the node between the two carries as many connections as it can"))
    } else if [caller.node, wanted].iter().all(|node| shared.setting().table.connects.contains(node)) {
        take(shared, wanted).await
    } else {
        Err(io::Error::other("this node does not connect the two nodes"))
    };
    match found {
        Ok(called) => {
            caller.tell(&shared.buffers, Kind::Opened, &[]).await?;
            let (caller, called) = (caller.into_socket()?, called.into_socket()?);
            relay::between_sockets(&shared.buffers, &caller, &called).await
        }
        Err(error) => caller.tell(&shared.buffers, Kind::Refused, error.to_string().as_bytes()).await,
    }
}

/// Takes a carrier that the node has offered, and prepares it for another node.
async fn take(shared: &Shared, node: NodeId) -> io::Result<Carrier> {
    while let Some(carrier) = shared.existing(node).await.and_then(Rc::into_inner) {
        let announced = async {
            carrier.tell(&shared.buffers, Kind::Join, &[]).await?;
            within(OPENED, carrier.next(&shared.buffers)).await
        };
        // A kept carrier may have broken while it was idle. Then try the next carrier.
        if let Ok((Kind::Opened, _)) = announced.await {
            return Ok(carrier);
        }
    }
    Err(io::Error::new(ErrorKind::NotConnected, "the called node has not connected to the node between the two"))
}
