//! Stops the node after SIGTERM. A leader transfers leadership first. The node keeps its membership and identity. Its tasks keep running
//! unless the configuration says otherwise.

use super::Replica;
use crate::logic::raft::Consensus;
use disco_model::ids::MemberId;

impl Replica {
    pub(super) fn handle_shutdown(&mut self) {
        let ending_ms = if self.config.on_stop_end_tasks { self.end_tasks() } else { 0 };
        self.stop_within(ending_ms);
    }

    /// Transfers leadership, then stops. `ending_ms`: how long the node's tasks may take to end.
    pub(super) fn stop_within(&mut self, ending_ms: u64) {
        /// How long a leader waits for its successor.
        const TRANSFER_MS: u64 = 3_000;
        let successor = self.successor();
        if let (Some(consensus), Some(successor)) = (&mut self.consensus, successor) {
            consensus.transfer(successor);
        }
        let wait_ms = if successor.is_some() { TRANSFER_MS.max(ending_ms) } else { ending_ms };
        self.stopping_by = Some(self.now.mono + wait_ms);
        self.transferring_leadership = successor.is_some();
    }

    /// The best successor of this leader; `None` if no other node votes, or if this node does not lead.
    fn successor(&self) -> Option<MemberId> {
        let consensus = self.consensus.as_ref().filter(|c| c.is_leader())?;
        let others: Vec<MemberId> = consensus.membership().voters.into_iter().filter(|m| *m != consensus.member()).collect();
        consensus.most_caught_up(&others)
    }

    /// After an upgrade, a leader whose new program is not confirmed yet transfers leadership to another voter. Returns false if this
    /// node's program is confirmed or no other node can lead.
    pub(super) fn gives_up_leadership(&mut self) -> bool {
        let Some(successor) = self.successor().filter(|_| self.config.on_trial.is_some()) else { return false };
        if let Some(consensus) = self.consensus.as_mut().filter(|c| !c.is_transferring()) {
            consensus.transfer(successor);
        }
        true
    }

    pub(super) fn handle_confirmed(&mut self) {
        self.config.on_trial = None;
        if let Some(consensus) = &mut self.consensus {
            consensus.set_reluctant(false);
        }
    }

    /// Whether a node that was asked to stop must wait, because its successor has not taken over yet or its tasks have not ended yet.
    pub(super) fn has_to_wait(&self) -> bool {
        self.transferring_leadership && self.consensus.as_ref().is_some_and(Consensus::is_leader) || self.tasks_are_ending()
    }
}
