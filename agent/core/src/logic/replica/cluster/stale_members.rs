//! Protects the cluster from a Raft member that restarts with outdated data, for example because
//! its disk was restored from an old copy (`docs/decisions/0012`).
//!
//! A restarted member first asks its peers about their logs, and does not vote until they have
//! answered. From then on, it votes only for candidates whose logs are as long as the peers said.

use super::own_seat::{LocalRaft, OldRaftData};
use crate::logic::{
    raft::{RaftNode, SupportedCandidates},
    replica::{Config, Replica},
    state::State,
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, NodeState, Role},
    io::LogLevel,
    query::{LogFacts, LogPosition, ManagerAddress},
};
use std::collections::BTreeSet;

/// How long a member waits for other members that do not answer.
const SILENT_MEMBER_TIMEOUT_MS: u64 = 3_000;
/// How long the member waits if it has not yet tried all addresses, or if it cannot reach the node
/// that the others name as the leader.
const TOTAL_TIMEOUT_MS: u64 = 10_000;
/// How long a voter with a longer log is preferred. The preference is temporary, because that
/// voter's last entries may not be committed, and the voter may fail.
const PREFER_LONGEST_LOG_MS: u64 = 8_000;

/// What a restarted member has learned about its peers' logs. It asks them in *reports*, the status
/// messages that nodes send to the managers.
///
/// The wait for answers is limited, because a majority must be able to start without the rest. So
/// an outdated member may still be elected. To detect this later, a leader keeps sending reports
/// to the nodes that are marked as lost (unreachable).
#[derive(Debug, Default)]
pub(in crate::logic::replica) struct StaleMemberCheck {
    asking: Option<PendingStaleCheck>,
    /// The newest entry that another member has reported as committed. Every legitimate leader has
    /// this entry.
    required_log: LogPosition,
    /// The end of the newest log among the other voters. Until `preferred_until`, this member
    /// supports only candidates whose logs reach that position.
    preferred_log: LogPosition,
    preferred_until: u64,
    /// The highest term that another voter has reported. This member may have voted in it.
    highest_peer_term: u64,
}

#[derive(Debug)]
struct PendingStaleCheck {
    /// The time from which the two timeouts are measured. This time may be in the future.
    since: u64,
    answered: BTreeSet<NodeId>,
    /// When the last report began. Set only if all addresses were tried and no leader was found.
    tried_at: Option<u64>,
}

impl StaleMemberCheck {
    /// Begins to ask the other nodes where their logs end. Before the time `since`, only an answer
    /// from a leader ends the asking.
    pub(in crate::logic::replica) fn start_asking_peers(&mut self, since: u64) {
        let since = self.asking.as_ref().map_or(since, |asking| asking.since.max(since));
        self.asking = Some(PendingStaleCheck { since, answered: BTreeSet::new(), tried_at: None });
    }

    pub(super) fn is_asking(&self) -> bool {
        self.asking.is_some()
    }

    pub(super) fn report_ended(&mut self, began: Option<u64>, has_leader: bool) {
        if let Some(asking) = &mut self.asking {
            asking.tried_at = if has_leader { None } else { began };
        }
    }

    /// Returns a message for the user if this member cannot lead because its log is behind.
    pub(in crate::logic::replica) fn why_behind(
        &self,
        config: &Config,
        raft: &LocalRaft,
        leaderless_ms: u64,
    ) -> Option<String> {
        let name = &config.name;
        let needed = self.required_log.index;
        // Report this only after some time without a leader, because a leader would send the
        // missing entries at once.
        (self.is_behind(raft) && leaderless_ms >= SILENT_MEMBER_TIMEOUT_MS).then(|| {
            format!(
                "{name} lacks the committed log entry {needed}, so it cannot lead. If the data \
                 folders of managers are old copies, stop these managers and run `disco recover`"
            )
        })
    }

    /// Whether another member has committed entries that this member lacks.
    pub(super) fn is_behind(&self, raft: &LocalRaft) -> bool {
        raft.consensus().is_some_and(|consensus| consensus.last_position() < self.required_log)
    }

    /// Returns which candidates this member may vote for: none while it is still asking the other
    /// nodes where their logs end, and afterwards only those whose logs reach what the others have
    /// reported.
    fn supported(&self, now: u64) -> SupportedCandidates {
        let log = if now < self.preferred_until {
            self.required_log.max(self.preferred_log)
        } else {
            self.required_log
        };
        if self.is_asking() {
            SupportedCandidates::NONE
        } else {
            SupportedCandidates { log, after_term: self.highest_peer_term }
        }
    }

    /// A restarted member may have outdated data, so it asks the other nodes where their logs end
    /// before it takes part in elections. Returns whether it may stop asking: all members have
    /// answered, it has waited long enough for the rest, or it `knows_no_node` to ask.
    fn has_asked_enough(
        &self,
        knows_no_node: impl Fn() -> bool,
        state: &State,
        config: &Config,
        raft: &LocalRaft,
        applied: u64,
        now: u64,
    ) -> bool {
        let Some(asking) = &self.asking else { return false };
        let Some(waited_ms) = now.checked_sub(asking.since) else { return false };
        // Wait until the stored log is applied, because only then does the state list all nodes
        // that this member must ask.
        if raft.consensus().is_none_or(|consensus| applied < consensus.commit_index()) {
            return false;
        }
        let mut members =
            state.servers().filter(|node| node.member.is_some() && node.id != config.node);
        // This member tries all addresses in turn, again and again. `tried_at` is the start time of
        // its last full round. Silent members may still be booting, so give up on them only if
        // they were tried again after the timeout.
        let is_complete = asking.tried_at.is_some_and(|tried_at| {
            tried_at >= asking.since + SILENT_MEMBER_TIMEOUT_MS
                || members.all(|node| asking.answered.contains(&node.id))
        });
        // A round may never finish, so there is a second timeout for the whole wait.
        is_complete || waited_ms >= TOTAL_TIMEOUT_MS || knows_no_node()
    }

    fn stop_asking(&mut self) {
        self.asking = None;
    }

    /// Records what `node` says about its `log`, in answer to this member's question.
    ///
    /// Suppose that this member restarts from an old disk with 100 entries, and `node` answers that
    /// 150 are committed. From now on, this member votes only for candidates that have those 150.
    fn record_peer_log(
        &mut self,
        node: NodeId,
        log: &LogFacts,
        state: &State,
        consensus: &mut RaftNode,
        now: u64,
    ) {
        // That node knows that its state differs from most managers', so its log proves nothing.
        if log.is_outvoted {
            return self.disregard_log(node, log, consensus, now);
        }

        // Require candidates to have what `node` has committed, in two cases:
        // - This member is still checking its data after a restart.
        // - `disco recover` has built a new Raft group without this member. No candidate of the old
        //   group has the new group's entries, so this member cannot help elect a second leader.
        if self.is_asking() || is_from_rebuilt_group(log, state) {
            self.required_log = self.required_log.max(log.committed);
        }

        let Some(asking) = &mut self.asking else { return };
        asking.answered.insert(node);
        if log.is_leader || is_voter(node, state, consensus) {
            // Do not vote in that node's term or before, in case this member has forgotten a vote.
            self.record_term(log, state, consensus);
            // For a while, also require candidates to have that node's uncommitted entries.
            self.prefer_uncommitted_entries(log, now);
        }

        // A leader has every entry that this member can have lost, so no other answer is needed.
        if is_from_current_leader(log, state) {
            self.stop_asking();
        }
    }

    /// Handles the answer of a `node` whose state differs from that of most managers. Its log may
    /// be wrong, so candidates must not be required to have its entries.
    fn disregard_log(&mut self, node: NodeId, log: &LogFacts, consensus: &RaftNode, now: u64) {
        // This member votes only for candidates whose logs reach `required_log`. That position may
        // come from an earlier answer of `node`, and so may be wrong. If this member's own log does
        // not reach it either, drop the requirement and ask all peers again.
        let lacks_required_entry = consensus.last_position() < self.required_log;
        let may_be_its_source = self.required_log <= log.committed;
        if lacks_required_entry && may_be_its_source {
            self.required_log = LogPosition::default();
            // `preferred_log` is a second, temporary minimum for candidates, from the same answers.
            self.preferred_log = LogPosition::default();
            self.preferred_until = 0;
            self.start_asking_peers(now);
        }
        if let Some(asking) = &mut self.asking {
            asking.answered.insert(node);
        }
    }

    /// Keeps this restarted member from voting in the term of a peer's `log`, or in earlier terms.
    /// This member may already have voted there, and have lost the record of that vote.
    fn record_term(&mut self, log: &LogFacts, state: &State, consensus: &mut RaftNode) {
        self.highest_peer_term = self.highest_peer_term.max(log.term);

        // Become a follower in the peer's term, unless that term belongs to another Raft group.
        if log.term > consensus.term() && !is_from_rebuilt_group(log, state) {
            consensus.follow_in(log.term);
        }
    }

    /// For a while, votes only for candidates that have all entries of another voter's `log`, even
    /// the uncommitted ones. The rule expires, because the only voter with these entries may fail.
    fn prefer_uncommitted_entries(&mut self, log: &LogFacts, now: u64) {
        // If that voter already leads, no election is needed.
        if !log.is_leader {
            self.preferred_log = self.preferred_log.max(log.last);
            self.preferred_until = now + PREFER_LONGEST_LOG_MS;
        }
    }
}

/// Whether `node` is a voter, or is one that a membership change in progress is removing.
fn is_voter(node: NodeId, state: &State, consensus: &RaftNode) -> bool {
    let group = consensus.membership();
    let Some(member) = state.nodes.get(&node).and_then(|node| node.member) else { return false };
    group.voters.contains(&member) || group.outgoing.contains(&member)
}

/// Whether a peer's `log` belongs to a Raft group that was built without this member. After the
/// loss of a majority, `disco recover` builds a new group and increments the epoch.
fn is_from_rebuilt_group(log: &LogFacts, state: &State) -> bool {
    log.epoch > state.epoch
}

/// Whether `log` is that of a leader, other than one from before a `disco recover`. That command
/// builds a new Raft group and increments the epoch.
fn is_from_current_leader(log: &LogFacts, state: &State) -> bool {
    // An older release sends neither term nor epoch, so its answer is accepted.
    let is_older_release = log.term == 0;
    log.is_leader && (log.epoch >= state.epoch || is_older_release)
}

impl Replica {
    /// Handles what another node says about its `log`, in answer to this member's report. A leader
    /// steps down if the cluster was recovered without it, and otherwise notes if the other node
    /// claims to lead too.
    pub(in crate::logic::replica) fn handle_log_seen(&mut self, node: NodeId, log: LogFacts) {
        let Some(consensus) = self.raft.consensus_mut() else { return };
        // The answer may say that this member was removed from the Raft group, and that its log has
        // entries which the cluster lacks. Then leave, but save a copy of that data.
        if log.diverged_member == Some(consensus.member()) {
            return self.leave_group(None, OldRaftData::BackUp);
        }

        // The epoch counts the runs of `disco recover`.
        let was_recovered = log.epoch > self.state.epoch;
        self.monitors.stale_data_check.record_peer_log(
            node,
            &log,
            &self.state,
            consensus,
            self.now.mono,
        );
        if was_recovered && consensus.is_leader() {
            consensus.follow_in(0);
            self.outbox.log(
                LogLevel::Warn,
                format!("node {node} says that the cluster was recovered without this node"),
            );
        } else if log.is_leader
            && let Some(leading) = self.leading.as_mut()
        {
            leading.old_data.hear_other_leader(node, self.now.mono);
        }
    }

    /// Tells Raft which candidates this member may vote for now, and returns whether that has
    /// changed. After a restart, it supports none until it has asked the other nodes where their
    /// logs end, because its own data may be outdated. A node that was removed from the cluster
    /// supports none, and steps down if it leads.
    pub(in crate::logic::replica) fn restrict_elections(&mut self) -> bool {
        let knows_no_node = || {
            self.contact
                .report_addresses(
                    &self.state,
                    &self.config,
                    &self.monitors.moved_managers,
                    &self.monitors.stale_data_check,
                )
                .is_empty()
                && possible_managers(&self.state, &self.config, self.leading.is_some())
                    .next()
                    .is_none()
        };
        if self.monitors.stale_data_check.has_asked_enough(
            knows_no_node,
            &self.state,
            &self.config,
            &self.raft,
            self.applied.index(),
            self.now.mono,
        ) {
            self.monitors.stale_data_check.stop_asking();
        }

        let is_removed = self.tasks.is_removed();
        let Some(consensus) = self.raft.consensus_mut() else { return false };
        if is_removed && consensus.is_leader() {
            consensus.follow_in(0);
        }

        let supported = if is_removed {
            SupportedCandidates::NONE
        } else {
            self.monitors.stale_data_check.supported(self.now.mono)
        };
        let has_changed = consensus.supported() != supported;
        consensus.support(supported);
        has_changed
    }
}

/// Returns the nodes that may be acting as managers without this node's knowledge, so that it can
/// ask them about their logs. There are two situations:
/// - This node has restarted, perhaps with old data (`leads` is false). A node that it knows as a
///   worker may have become a manager since.
/// - This node is the leader (`leads` is true). The nodes that it considers lost may have elected
///   another leader.
pub(super) fn possible_managers<'a>(
    state: &'a State,
    config: &'a Config,
    leads: bool,
) -> impl Iterator<Item = ManagerAddress> {
    let is_eligible = |node: &&NodeRecord| {
        let joined_as_manager = node.admitted_role == Role::Manager;
        let was_promoted_by_admin = node.preference == Some(Role::Manager);
        joined_as_manager || was_promoted_by_admin
    };
    let needs_asking = move |node: &&NodeRecord| {
        if leads {
            // A node that this leader does not hear from may be following another leader.
            node.state == NodeState::Lost
        } else {
            // Nodes with a Raft member id are asked anyway.
            node.member.is_none()
        }
    };
    let other_nodes = state.servers().filter(|node| node.id != config.node);
    let nodes = other_nodes.filter(is_eligible).filter(needs_asking);
    nodes.map(|node| ManagerAddress::to(node.id, node.address.clone()))
}
