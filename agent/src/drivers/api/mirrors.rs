//! Brings the leader's orders about mirrors to a node's runner, and the answers back.

use super::{Api, activity::ActivityKind};
use disco_model::{
    base::{codec, ids::NodeId},
    io::Input,
    volumes::mirror::{MirrorAnswer, MirrorOrder, MirrorStep},
};
use proto::{
    v1,
    wire::refusal::{refuse, wrong_reply},
    with_timeout,
};
use std::{sync::Arc, time::Duration};
use tonic::Status;

/// A step that takes longer goes on, and later looks show its result.
const STEP_WITHIN: Duration = Duration::from_secs(25);
const LOOK_WITHIN: Duration = Duration::from_secs(4);

/// Carries out `Effect::OrderMirror`.
pub(crate) fn order(
    api: &Arc<Api>,
    id: u64,
    (node, address): (NodeId, String),
    order: MirrorOrder,
) {
    let own = api.clone();
    let work = async move {
        let within = if order.step == MirrorStep::Look { LOOK_WITHIN } else { STEP_WITHIN };
        let call = v1::MirrorCall { cbor: codec::encode(&order) };
        let reply = if node == own.node {
            let late = || Err(refuse("unavailable", "the node's runner does not answer"));
            with_timeout(within, here(&own, &call)).await.unwrap_or_else(late)
        } else {
            own.peers.mirror(node, &address, call, within).await
        };
        let read = |reply: v1::MirrorCall| codec::decode(&reply.cbor).map_err(|_| wrong_reply());
        let answer: Result<MirrorAnswer, Status> = reply.and_then(read);
        own.activity.note(ActivityKind::Routine);
        own.replica.report(Input::Mirrored { id, answer: answer.map_err(|e| e.message().into()) });
    };
    api.peers.spawner().0.spawn(work).detach();
}

/// # Errors
/// The runner cannot report the status.
pub(super) async fn here(api: &Api, call: &v1::MirrorCall) -> Result<v1::MirrorCall, Status> {
    let mut order: MirrorOrder =
        codec::decode(&call.cbor).map_err(|error| refuse("invalid", error.to_string()))?;
    (api.prefetch)(std::mem::take(&mut order.images));
    let folder = api.links.folder().to_string_lossy().into_owned();
    match api.runner.mirror(folder, order).await {
        Ok(Ok(answer)) => Ok(v1::MirrorCall { cbor: codec::encode(&answer) }),
        Ok(Err(why)) => Err(refuse("invalid", why)),
        Err(error) => {
            Err(refuse("unavailable", format!("the node's runner does not answer: {error}")))
        }
    }
}
