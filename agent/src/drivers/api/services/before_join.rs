//! The API of a node that does not belong to a cluster yet. It has one method, `join`, which
//! refuses every caller. The refusal contains this node's id, so that new nodes that start together
//! can agree that the one with the lowest id creates the cluster.

use disco_model::base::ids::NodeId;
use proto::{Routes, ServerLimits, v1, wire::refusal::unformed};
use std::sync::Arc;
use tonic::{Request, Response, Status};

struct Unformed(NodeId);

/// The only service that a node without a cluster offers.
pub(crate) fn routes(node: NodeId, limits: &ServerLimits) -> Routes {
    Routes::new(limits).join(Arc::new(Unformed(node)))
}

#[tonic::async_trait]
impl v1::join_server::Join for Unformed {
    async fn join(&self, _: Request<v1::JoinRequest>) -> Result<Response<v1::JoinReply>, Status> {
        Err(unformed(self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::wire::refusal::unformed_id;

    #[test]
    fn the_answer_contains_the_id_of_the_node() {
        let answer = smol::block_on(v1::join_server::Join::join(
            &Unformed(NodeId(0xab)),
            Request::new(v1::JoinRequest::default()),
        ));
        assert_eq!(
            unformed_id(&answer.expect_err("a node without a cluster refuses callers")),
            Some(NodeId(0xab))
        );
    }
}
