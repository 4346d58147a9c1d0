//! Sends the writes of one command as a batch, so that nothing changes if a write is refused.

use super::{CallError, Client, projects::explained};
use proto::v1::{self, write_request::Op};

impl Client {
    /// Sends the writes as one batch, of which the cluster applies all, in order, or none.
    /// `WriteBatch` in disco.proto lists the writes that a batch may contain.
    ///
    /// If the cluster's release is too old for batches, sends the writes one at a time instead. A
    /// failure can then leave the earlier ones applied.
    pub async fn write_all(&mut self, ops: Vec<Op>) -> Result<v1::WriteReply, CallError> {
        if ops.len() > 1 {
            match self.write(Op::Batch(batch(&ops))).await.map_err(explained) {
                Err(CallError::Refused { coded, .. }) if coded.code == "too_old" => {}
                answer => return answer,
            }
        }
        self.write_each(ops).await
    }

    /// Checks with a dry run that the cluster would accept all of these writes. This is for
    /// commands that must wait between their writes, and so cannot send them as a batch. Always
    /// succeeds if the cluster's release is too old for dry runs.
    pub async fn check_all(&mut self, ops: &[Op]) -> Result<(), CallError> {
        match self.write(Op::DryRun(batch(ops))).await.map_err(explained) {
            Err(CallError::Refused { coded, .. }) if coded.code == "too_old" => Ok(()),
            answer => answer.map(drop),
        }
    }

    /// Makes the nodes examine their bind mounts again, and waits for that. An empty dry run has
    /// this effect.
    pub async fn refresh_paths(&mut self) -> Result<(), CallError> {
        self.check_all(&[]).await
    }

    /// Sends the writes one at a time. Several writes take this path only with release 88f832cc or
    /// earlier, or during an upgrade from such a release.
    async fn write_each(&mut self, ops: Vec<Op>) -> Result<v1::WriteReply, CallError> {
        // The writes before a node's removal give up data on that node, and nothing undoes them if
        // the removal is then refused. So try the removal alone first, and send the other writes
        // only if the node's volumes are what prevents it.
        if let [_, .., removal @ Op::NodeRemove(_)] = &ops[..] {
            match self.write(removal.clone()).await {
                Err(CallError::Refused { coded, .. }) if coded.code == "has_volumes" => {}
                answer => return answer,
            }
        }
        let mut reply = v1::WriteReply::default();
        for op in ops {
            reply = self.write(op).await.map_err(explained)?;
        }
        Ok(reply)
    }
}

fn batch(ops: &[Op]) -> v1::WriteBatch {
    let part = |op: &Op| v1::WriteRequest { op: Some(op.clone()), ..Default::default() };
    v1::WriteBatch { writes: ops.iter().map(part).collect() }
}
