//! Remembers which nodes the leader can connect to, and which nodes can connect to the leader's
//! advertised address.
//!
//! An attempt to connect also fails if the node has just stopped. So a failure counts only if the
//! node sent a message shortly before. A node is considered unreachable only after the second
//! failure that counts, unless it has just joined.

use crate::logic::state::State;
use disco_model::{base::ids::NodeId, cluster::node::NodeRecord, io::UnreachableCause};
use std::collections::BTreeMap;

/// How long the leader waits before it tests a node again after a successful connection attempt.
const TEST_AGAIN_MS: u64 = 60_000;
/// How long the leader waits before it tests a node again after a failed connection attempt.
const RETRY_MS: u64 = 2_000;
/// A node that has sent a message within this time counts as alive. Every node sends a report each
/// second if it hears nothing from the leader.
pub(super) const ALIVE_WITHIN_MS: u64 = 2_500;
/// A node that has failed to reach the leader's address for this long counts as unreachable. Nodes
/// try that address again every 10 s.
const NO_WAY_BACK_MS: u64 = 15_000;

/// Which nodes this leader can connect to, and which of them can connect back.
#[derive(Clone, Debug, Default)]
pub struct Reachability {
    known: BTreeMap<NodeId, NodeReachability>,
    /// The nodes that cannot reach the leader at its address, and since when.
    no_way_back: BTreeMap<NodeId, u64>,
}

#[derive(Clone, Debug)]
struct NodeReachability {
    /// The tested address.
    address: String,
    tested_at: u64,
    /// True if an attempt succeeded, and at most one failure has been recorded since then.
    is_reached: bool,
    /// The time of the first failure that was recorded after the last success.
    failed_since: Option<u64>,
    failure: Option<UnreachableCause>,
    /// True if some other call to the node has failed since the last attempt to connect.
    needs_early_test: bool,
}

impl NodeReachability {
    fn forget_failures(&mut self) {
        self.failed_since = None;
        self.failure = None;
    }
}

/// The result of an attempt to connect to a node.
#[derive(Clone, Debug)]
pub struct ConnectAttempt {
    pub address: String,
    /// `None`: the attempt has succeeded.
    pub obstacle: Option<UnreachableCause>,
    /// Whether the node has just joined. One failure is then enough; otherwise the status would
    /// show the node as healthy until the second attempt.
    pub is_new: bool,
}

impl Reachability {
    /// Records the result of the leader's attempt to connect to `node`. `heard_at` is when the node
    /// last sent a message.
    ///
    /// The node counts as unreachable after the second failure in a row, or after the first if it
    /// has just joined.
    pub fn tested(&mut self, node: NodeId, attempt: ConnectAttempt, heard_at: u64, now: u64) {
        let ConnectAttempt { address, obstacle: error, is_new: has_just_joined } = attempt;
        let fresh_record = || NodeReachability {
            address: address.clone(),
            tested_at: now,
            is_reached: false,
            failed_since: None,
            failure: None,
            needs_early_test: false,
        };
        let record = self.known.entry(node).or_insert_with(fresh_record);
        if record.address != address {
            *record = fresh_record();
        }
        record.tested_at = now;
        record.needs_early_test = false;

        let Some(cause) = error else {
            record.is_reached = true;
            record.forget_failures();
            return;
        };
        // If the node is silent too, it may simply have stopped. That is no network problem.
        if heard_at + ALIVE_WITHIN_MS < now {
            record.forget_failures();
            return;
        }

        let has_failed_before = record.failed_since.is_some();
        record.failed_since.get_or_insert(now);
        if has_failed_before || has_just_joined {
            record.is_reached = false;
            record.failure = Some(cause);
        }
    }

    /// Records that a call to the node has failed, so that the node is tested again after
    /// `RETRY_MS` instead of a minute.
    pub(crate) fn doubt(&mut self, node: NodeId) {
        if let Some(record) = self.known.get_mut(&node) {
            record.needs_early_test = true;
        }
    }

    pub(crate) fn record_reaches_leader(&mut self, node: NodeId, is_there: bool, now: u64) {
        if is_there {
            self.no_way_back.remove(&node);
        } else {
            self.no_way_back.entry(node).or_insert(now);
        }
    }

    /// Whether this leader has connected to the node, and the node also reaches the leader.
    pub(crate) fn is_reached(&self, node: NodeId) -> bool {
        self.known.get(&node).is_some_and(|record| record.is_reached)
            && !self.no_way_back.contains_key(&node)
    }

    /// Returns the time since which the node has failed to reach the leader's address. Returns
    /// `None` until the failure has lasted for `NO_WAY_BACK_MS`.
    pub(super) fn no_way_back(&self, node: NodeId, now: u64) -> Option<u64> {
        self.no_way_back.get(&node).copied().filter(|since| since + NO_WAY_BACK_MS <= now)
    }

    /// Why the leader cannot connect to the node, and since when; `None` if no such failure is
    /// known.
    pub fn obstacle(&self, node: &NodeRecord) -> Option<(UnreachableCause, u64)> {
        let record = self.known.get(&node.id).filter(|record| record.address == node.address)?;
        Some((record.failure?, record.failed_since?))
    }

    /// Forgets the nodes that no longer exist.
    pub fn watch(&mut self, state: &State) {
        self.known.retain(|node, _| state.nodes.contains_key(node));
        self.no_way_back.retain(|node, _| state.nodes.contains_key(node));
    }

    /// Returns whether the leader should test its connection to `node` now: at once for a new node
    /// or address, rarely while all is well, and soon after a failure.
    pub(in crate::logic::plan) fn is_due(&self, node: &NodeRecord, now: u64) -> bool {
        let Some(record) = self.known.get(&node.id) else { return true };
        if record.address != node.address {
            return true;
        }
        let is_healthy =
            record.is_reached && record.failed_since.is_none() && !record.needs_early_test;
        let wait_ms = if is_healthy { TEST_AGAIN_MS } else { RETRY_MS };
        record.tested_at + wait_ms <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(2);

    fn attempt(obstacle: Option<UnreachableCause>) -> ConnectAttempt {
        ConnectAttempt { address: "a:1".into(), obstacle, is_new: false }
    }

    fn failures(reach: &mut Reachability, times: &[(u64, u64)]) {
        for (now, heard_at) in times {
            reach.tested(NODE, attempt(Some(UnreachableCause::NoConnection)), *heard_at, *now);
        }
    }

    #[test]
    fn a_node_counts_as_unreachable_only_after_two_failures() {
        let mut reach = Reachability::default();
        reach.tested(NODE, attempt(None), 0, 0);
        failures(&mut reach, &[(10_000, 9_500)]);
        assert!(reach.is_reached(NODE));
        failures(&mut reach, &[(12_000, 11_500)]);
        assert!(!reach.is_reached(NODE));
        reach.tested(NODE, attempt(None), 13_000, 14_000);
        assert!(reach.is_reached(NODE));
    }

    #[test]
    fn a_new_leader_does_not_trust_its_first_failure() {
        let mut reach = Reachability::default();
        failures(&mut reach, &[(10_000, 9_990)]);
        assert_eq!(reach.known[&NODE].failure, None);
    }

    #[test]
    fn a_new_node_counts_as_unreachable_after_one_failure() {
        let mut reach = Reachability::default();
        reach.tested(
            NODE,
            ConnectAttempt { is_new: true, ..attempt(Some(UnreachableCause::NoConnection)) },
            9_990,
            10_000,
        );
        assert_eq!(reach.known[&NODE].failure, Some(UnreachableCause::NoConnection));
    }

    #[test]
    fn a_node_that_has_stopped_does_not_count_as_unreachable() {
        let mut reach = Reachability::default();
        reach.tested(NODE, attempt(None), 0, 0);
        failures(
            &mut reach,
            &[(10_000, 9_000), (12_000, 9_000), (14_000, 9_000), (16_000, 15_900)],
        );
        assert!(
            reach.is_reached(NODE),
            "a node that has just returned should still count as reached"
        );
    }
}
