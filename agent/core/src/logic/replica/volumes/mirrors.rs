//! The leader sends orders about mirrors to nodes, and records their answers.

use super::copies::images_for;
use crate::logic::{
    plan::CallKey,
    replica::Replica,
    state::{State, bounded},
};
use disco_model::{
    base::{codec, ids::NodeId, limits::EVENT_TEXT_BYTES_MAX},
    io::{Effect, Keyring, LogLevel},
    volumes::mirror::{MirrorAnswer, MirrorOrder, MirrorPeer, MirrorStep},
};
use ring::hmac;

impl Replica {
    pub(in crate::logic::replica) fn order_mirror(&mut self, node: NodeId, order: MirrorOrder) {
        let (Some(leading), Some(record), Some(keyring)) =
            (&mut self.leading, self.state.nodes.get(&node), &self.config.keyring)
        else {
            return;
        };
        let (number, now) = (order.number, self.now.mono);
        let id = leading.observed.begin(CallKey::Mirror(number, node), now);
        leading.observed.mirrors.asked(node, &order, now);
        let is_mirror = self.state.mirror(number).is_some_and(|one| one.mirror == Some(node));
        let uses = |name: &str| self.state.volume(name).is_some_and(|one| one.number == number);
        let images = match is_mirror && leading.observed.mirrors.take_images_turn(number, node, now)
        {
            true => images_for(node, uses, &self.state, &self.config),
            false => Vec::new(),
        };
        self.outbox.push(Effect::OrderMirror {
            id: leading.call_id(id),
            to: (node, record.address.clone()),
            order: Box::new(MirrorOrder {
                peer: peer(&self.state, keyring, &order),
                images,
                ..order
            }),
        });
    }

    pub(in crate::logic::replica) fn handle_mirror_answer(
        &mut self,
        id: u64,
        answer: Result<MirrorAnswer, String>,
    ) {
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.has_made(id)) else {
            return;
        };
        let Some((CallKey::Mirror(number, node), _)) = leading.observed.end(id & 0xffff_ffff)
        else {
            return;
        };
        let short = |why: String| bounded(&why, EVENT_TEXT_BYTES_MAX);
        let answer = answer
            .map(|one| MirrorAnswer {
                failure: one.failure.map(short),
                checksums: one.checksums.map(|read| read.map_err(short)),
                ..one
            })
            .map_err(short);
        if let Ok(MirrorAnswer { failure: Some(why), .. }) = &answer {
            let text = format!("the mirror of volume {number} on node {node}: {why}");
            self.outbox.log(LogLevel::Warn, text);
        }
        if leading.observed.mirrors.answered(number, node, answer, self.now.mono) {
            self.plan_soon();
        }
    }
}

/// Returns the peer's address and the shared secret for a DRBD connection. Any user of a node can
/// connect to DRBD's port, so the secret is derived from a cluster key.
fn peer(state: &State, keyring: &Keyring, order: &MirrorOrder) -> Option<MirrorPeer> {
    let node = match order.step {
        MirrorStep::Listen => state.mirrored_volume(order.number)?.node,
        MirrorStep::Connect => state.mirror(order.number)?.mirror?,
        _ => return None,
    };
    let key = hmac::Key::new(hmac::HMAC_SHA256, &keyring.join_key);
    let tag = hmac::sign(&key, &codec::encode(&("mirror", order.number, order.turn)));
    let secret = hex::encode(&tag.as_ref()[..24]);
    Some(MirrorPeer { node, address: state.nodes.get(&node)?.address.clone(), secret })
}
