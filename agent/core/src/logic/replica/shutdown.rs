//! Stops the node after SIGTERM. A leader transfers leadership first. The node keeps its membership and identity. Its tasks keep running
//! unless the configuration says otherwise.
//!
//! With `OnStop::Leave` the node also waits until it no longer votes, so that the others do not need it for a majority.

use super::{Replica, own_seat::OwnSeat};
use crate::logic::{plan, raft::Consensus};
use disco_model::{io::Level, node::OnStop};

/// Without a leader for this long, nobody can take a departing node's vote.
const LEADERLESS_MS: u64 = 2_500;

/// A request to stop that has not been carried out yet.
pub(super) struct Stopping {
    /// The time at which this node stops, even if no other leader has taken over or some of its tasks still run.
    by: u64,
    transfers_leadership: bool,
    departs: bool,
}

impl Stopping {
    pub(super) fn deadline(&self) -> u64 {
        self.by
    }

    /// Whether the node may stop now. Until the deadline, it waits for its successor to take over and while it `is_busy`.
    fn is_due(&self, seat: &OwnSeat, is_busy: bool, now: u64) -> bool {
        let still_leads = self.transfers_leadership && seat.consensus().is_some_and(Consensus::is_leader);
        now >= self.by || !still_leads && !is_busy
    }
}

impl Replica {
    pub(super) fn handle_shutdown(&mut self) {
        let ending_ms = if self.config.on_stop == OnStop::Keep { 0 } else { self.tasks.end_all() };
        if self.config.on_stop != OnStop::Leave {
            return self.stop_within(ending_ms);
        }
        self.stopping = Some(Stopping { by: self.now.mono + ending_ms, transfers_leadership: false, departs: true });
        self.contact.report_at_once();
        self.plan_soon();
    }

    pub(super) fn departs(&self) -> bool {
        self.stopping.as_ref().is_some_and(|stopping| stopping.departs)
    }

    pub(super) fn stop_if_due(&mut self) {
        let Some(stopping) = self.stopping.as_ref().filter(|_| !self.outbox.has_stopped()) else { return };
        let group = self.seat.group();
        let votes = self.seat.member().is_some_and(|own| group.voters.contains(&own) || group.outgoing.contains(&own));
        let is_unsettled = || group.pending || group.is_joint() || votes && self.with_plan_input(plan::nobody_stays) != Some(true);
        let hands_over = stopping.departs && self.contact.leaderless_for_ms(self.now.mono) < LEADERLESS_MS && is_unsettled();
        if !stopping.is_due(&self.seat, hands_over || self.tasks.are_ending(), self.now.mono) {
            return;
        }
        if stopping.departs && votes {
            self.outbox.log(Level::Warn, "no node has taken this node's vote: keep its data, because the cluster may need it".into());
        }
        self.outbox.stop(false, "asked to stop".into());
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
        self.stopping = Some(Stopping { by: self.now.mono + wait_ms, transfers_leadership: successor.is_some(), departs: false });
    }

    pub(super) fn handle_confirmed(&mut self) {
        self.config.on_trial = None;
        if let Some(consensus) = self.seat.consensus_mut() {
            consensus.set_reluctant(false);
        }
    }
}
