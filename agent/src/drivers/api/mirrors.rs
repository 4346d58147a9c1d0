//! Carries the leader's orders about mirrors to a node, and brings the answers back. A mirror is a
//! live copy of a volume on a second node. The orders are carried out by the node's *runner*, the
//! root process that manages its containers and volumes.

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

/// How long to wait for a step. The runner continues a step that takes longer, and later status
/// requests show its result.
const STEP_TIMEOUT: Duration = Duration::from_secs(25);
const STATUS_TIMEOUT: Duration = Duration::from_secs(4);

/// Sends the leader's order about a mirror to the runner of `node`, in the background. Reports the
/// answer or the error as `MirrorAnswered`, under the same `id`, to this node's decision logic
/// (`api.replica`).
pub(crate) fn order(
    api: &Arc<Api>,
    id: u64,
    (node, address): (NodeId, String),
    order: MirrorOrder,
) {
    let task_api = api.clone();
    let work = async move {
        let timeout =
            if order.step == MirrorStep::ReportStatus { STATUS_TIMEOUT } else { STEP_TIMEOUT };
        // `MirrorCall` is only an envelope for CBOR bytes, used for both the order and the reply.
        let call = v1::MirrorCall { cbor: codec::encode(&order) };
        let reply = if node == task_api.node {
            // The order is for this node, so `here` passes it directly to the local runner.
            let timeout_error = || Err(refuse("unavailable", "the node's runner does not answer"));
            with_timeout(timeout, here(&task_api, &call)).await.unwrap_or_else(timeout_error)
        } else {
            task_api.peers.mirror(node, &address, call, timeout).await
        };
        let decode = |reply: v1::MirrorCall| codec::decode(&reply.cbor).map_err(|_| wrong_reply());
        let answer: Result<MirrorAnswer, Status> = reply.and_then(decode);
        // The daemon returns freed memory to the kernel after each activity, so record this one.
        task_api.activity.note(ActivityKind::Routine);
        task_api
            .replica
            .report(Input::MirrorAnswered { id, answer: answer.map_err(|e| e.message().into()) });
    };
    api.peers.spawner().0.spawn(work).detach();
}

/// Passes the leader's order about a mirror (a volume's live replica) to this node's runner, and
/// returns its answer. Also starts fetching the images that the order lists.
///
/// # Errors
/// The order cannot be decoded, or the runner refuses it or does not answer.
pub(super) async fn here(api: &Api, call: &v1::MirrorCall) -> Result<v1::MirrorCall, Status> {
    let mut order: MirrorOrder =
        codec::decode(&call.cbor).map_err(|error| refuse("invalid", error.to_string()))?;
    (api.prefetch)(std::mem::take(&mut order.images));
    let folder = api.links.folder().to_string_lossy().into_owned();
    match api.runner.mirror(folder, order).await {
        Ok(Ok(answer)) => Ok(v1::MirrorCall { cbor: codec::encode(&answer) }),
        Ok(Err(reason)) => Err(refuse("invalid", reason)),
        Err(error) => {
            Err(refuse("unavailable", format!("the node's runner does not answer: {error}")))
        }
    }
}
