//! Backs off while the provider accepts launches and then terminates the machines.
//!
//! EC2 does that if it may not use the key that encrypts a machine's disk. Such launches succeed as
//! calls and count towards `max_launches_per_hour`, so without a pause they would use up that limit
//! within seconds.

use crate::logic::state::State;
use disco_model::{base::ids::OperationId, cluster::node::NodeState};

/// The pauses after consecutive aborts; the last one repeats. They allow seven launches in the
/// first hour, which is below the default limit.
const PAUSES_MS: [u64; 4] = [15_000, 60_000, 240_000, 900_000];

#[derive(Clone, Debug, Default)]
pub(in crate::logic::plan) struct AbortedLaunches {
    /// The newest aborted launch and the provider's reason; `None` once launches work again.
    last: Option<(OperationId, String)>,
    pauses: usize,
    not_before: u64,
}

impl AbortedLaunches {
    /// Records an abort. Machines that are aborted during a pause were launched before that pause,
    /// so they do not lengthen it.
    pub(in crate::logic::plan) fn record(&mut self, launch: OperationId, reason: String, now: u64) {
        self.last = Some((launch, reason));
        if now >= self.not_before {
            self.not_before = now + PAUSES_MS[self.pauses.min(PAUSES_MS.len() - 1)];
            self.pauses += 1;
        }
    }

    pub(in crate::logic::plan) fn reason(&self) -> Option<&str> {
        self.last.as_ref().map(|(_, reason)| reason.as_str())
    }

    pub(in crate::logic::plan) fn may_launch(&self, now: u64) -> bool {
        self.not_before <= now
    }

    /// Forgets the aborts once a later machine has joined, or no machine is needed any more.
    pub(in crate::logic::plan) fn watch(&mut self, state: &State) {
        let Some((aborted, _)) = &self.last else { return };
        let later_has_joined =
            state.machines().any(|it| it.operation > *aborted && it.node.is_some());
        let present = state.servers().filter(|node| node.state != NodeState::Lost).count();
        let is_complete =
            present >= state.desired_nodes as usize && state.machines().all(|it| it.node.is_some());
        if later_has_joined || is_complete {
            *self = AbortedLaunches::default();
        }
    }
}
