//! Tracks which launch calls may still be on their way to the provider.
//!
//! One launch can cause several calls, because a call without an answer is repeated. The provider
//! may refuse one of these calls and carry out another. If the leader recorded the launch as failed
//! after the refusal, the machine from the other call would have no record, and the cluster could
//! exceed `max_nodes`. So while another call may still be on its way, the leader repeats the launch
//! after a refusal.

use crate::logic::state::State;
use disco_model::base::ids::OperationId;
use std::collections::BTreeMap;

/// The provider's driver repeats a request for at most this long.
const CALL_ARRIVES_WITHIN_MS: u64 = 30_000;

/// The launches by their log index. A launch that an earlier leader proposed has no entry until a
/// call for it fails.
#[derive(Clone, Debug, Default)]
pub struct Launches(BTreeMap<u64, Calls>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Calls {
    None,
    /// All calls so far were made by this leader, and each has received a definite answer or is
    /// still under way.
    Known,
    /// A call ended at this time without a definite answer.
    Unanswered(u64),
}

impl Launches {
    /// Records that this leader has proposed a launch at this log index.
    pub fn proposed(&mut self, index: u64) {
        self.0.insert(index, Calls::None);
    }

    pub(in crate::logic::plan) fn called(&mut self, operation: OperationId) {
        if self.is_new(operation) {
            self.0.insert(operation.index, Calls::Known);
        }
    }

    /// Records that a call has ended without a definite answer.
    pub fn unanswered(&mut self, operation: OperationId, now: u64) {
        self.0.insert(operation.index, Calls::Unanswered(now));
    }

    /// Returns true if no leader has called the provider for this launch yet.
    pub(in crate::logic::plan) fn is_new(&self, operation: OperationId) -> bool {
        self.0.get(&operation.index) == Some(&Calls::None)
    }

    /// Whether all earlier calls for this launch are certain to have reached the provider before
    /// the latest call began (at `began`). `leads_since` is the time at which this node became the
    /// leader.
    pub(crate) fn is_last_call(
        &self,
        operation: OperationId,
        began: u64,
        leads_since: u64,
    ) -> bool {
        match self.0.get(&operation.index) {
            Some(Calls::None | Calls::Known) => true,
            Some(Calls::Unanswered(at)) => at + CALL_ARRIVES_WITHIN_MS <= began,
            None => leads_since + CALL_ARRIVES_WITHIN_MS <= began,
        }
    }

    /// Forgets the launches that have a machine, or have ended.
    pub(in crate::logic::plan) fn watch(&mut self, state: &State) {
        self.0.retain(|index, _| {
            state
                .instances
                .values()
                .any(|i| i.operation.index == *index && i.id.is_none() && !i.ended())
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::base::ids::ClusterId;

    #[test]
    fn a_refusal_ends_a_launch_only_if_no_other_call_may_still_arrive() {
        let operation = OperationId { cluster: ClusterId(1), epoch: 0, index: 7 };
        let mut launches = Launches::default();
        assert!(!launches.is_new(operation), "an earlier leader may have called");
        assert!(!launches.is_last_call(operation, 30_999, 1_000));
        assert!(launches.is_last_call(operation, 31_000, 1_000));
        launches.proposed(7);
        assert!(launches.is_new(operation));
        launches.called(operation);
        assert!(!launches.is_new(operation) && launches.is_last_call(operation, 1_000, 1_000));
        launches.unanswered(operation, 5_000);
        launches.called(operation);
        assert!(!launches.is_last_call(operation, 34_999, 1_000));
        assert!(launches.is_last_call(operation, 35_000, 1_000));
    }
}
