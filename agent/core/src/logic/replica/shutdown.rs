//! Stops the node after SIGTERM. A leader transfers leadership first. The node keeps its membership and identity. Its tasks keep running
//! unless the configuration says otherwise.

use super::{Replica, own_seat::OwnSeat};
use crate::logic::raft::Consensus;

/// A request to stop that has not been carried out yet.
pub(super) struct Stopping {
    /// The time at which this node stops, even if no other leader has taken over or some of its tasks still run.
    by: u64,
    transfers_leadership: bool,
}

impl Stopping {
    pub(super) fn deadline(&self) -> u64 {
        self.by
    }

    /// Whether the node may stop now. Until the deadline, it waits for its successor to take over and for its tasks to end.
    pub(super) fn is_due(&self, seat: &OwnSeat, tasks_are_ending: bool, now: u64) -> bool {
        let still_leads = self.transfers_leadership && seat.consensus().is_some_and(Consensus::is_leader);
        now >= self.by || !still_leads && !tasks_are_ending
    }
}

impl Replica {
    pub(super) fn handle_shutdown(&mut self) {
        let ending_ms = if self.config.on_stop_end_tasks { self.tasks.end_all() } else { 0 };
        self.stop_within(ending_ms);
    }

    /// Transfers leadership, then stops. `ending_ms`: how long the node's tasks may take to end.
    pub(super) fn stop_within(&mut self, ending_ms: u64) {
        /// How long a leader waits for its successor.
        const TRANSFER_MS: u64 = 3_000;
        let successor = self.seat.successor();
        if let (Some(consensus), Some(successor)) = (self.seat.consensus_mut(), successor) {
            consensus.transfer(successor);
        }
        let wait_ms = if successor.is_some() { TRANSFER_MS.max(ending_ms) } else { ending_ms };
        self.stopping = Some(Stopping { by: self.now.mono + wait_ms, transfers_leadership: successor.is_some() });
    }

    pub(super) fn handle_confirmed(&mut self) {
        self.config.on_trial = None;
        if let Some(consensus) = self.seat.consensus_mut() {
            consensus.set_reluctant(false);
        }
    }
}
