//! Stops the node after SIGTERM. A leader transfers leadership first. The node keeps its membership
//! and identity. Its tasks keep running unless the configuration says otherwise.
//!
//! With `OnStop::Leave` the node also waits until it no longer votes, so that the others do not
//! need it for a majority, and until another manager has its pushed images.
//!
//! In a cluster with `on_loss`, the node first announces its shutdown, and waits until the cluster
//! has recorded it. See `state/cluster/shutdowns.rs`.

use super::own_seat::LocalRaft;
use crate::logic::{plan, raft::RaftNode, replica::Replica};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{OnStop, PlannedShutdown},
    command::Command,
    io::LogLevel,
};

/// Without a leader for this long, nobody can take a departing node's vote.
const LEADERLESS_MS: u64 = 2_500;
/// If a departing leader misses this many heartbeats, assume that all managers are stopping.
/// Further elections would only delay the shutdown.
const LAST_HEARTBEATS: u64 = 4;
/// How long a node tries to announce its shutdown. This leaves time for an election.
const ANNOUNCE_WITHIN_MS: u64 = 10_000;

/// A request to stop that has not been carried out yet.
pub(in crate::logic::replica) struct PendingShutdown {
    /// The time at which this node stops, even if no other leader has taken over or some of its
    /// tasks still run.
    by: u64,
    transfers_leadership: bool,
    departs: bool,
    /// When this node has last heard its leader, if that departs too.
    leader_departs_at: Option<u64>,
    /// Until when the node tries to announce its shutdown. `None`: it restarts for an upgrade.
    announces_until: Option<u64>,
}

impl PendingShutdown {
    pub(in crate::logic::replica) fn deadline(&self, now: u64) -> u64 {
        let times = [self.by, self.announces_until.unwrap_or(self.by)];
        times.into_iter().filter(|at| *at > now).min().unwrap_or(self.by)
    }

    /// Whether the node may stop now. Until the deadline, it waits for its successor to take over
    /// and while it `is_busy`.
    fn is_due(&self, raft: &LocalRaft, is_busy: bool, now: u64) -> bool {
        let still_leads =
            self.transfers_leadership && raft.consensus().is_some_and(RaftNode::is_leader);
        now >= self.by || !still_leads && !is_busy
    }
}

impl Replica {
    /// Begins to stop this node after SIGTERM. If the cluster could mistake its absence for a crash
    /// and restore volumes elsewhere, the node first announces the shutdown to the leader.
    pub(in crate::logic::replica) fn handle_shutdown(&mut self) {
        self.begin_shutdown();

        if let Some(stopping) = &mut self.stopping {
            stopping.announces_until = Some(self.now.mono + ANNOUNCE_WITHIN_MS);
        }
        if self.must_announce_shutdown() {
            self.contact.report_at_once();
            self.plan_soon();
        }
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        self.stopping.as_ref().is_some_and(|stopping| stopping.announces_until.is_some())
    }

    /// `State::shutdown_change` for this node.
    pub(in crate::logic::replica) fn own_shutdown_change(&self) -> Option<Command> {
        self.state.shutdown_change(self.config.node, self.config.boot, self.is_shutting_down())
    }

    /// Whether the cluster needs to know of this shutdown, and has not recorded it yet.
    fn must_announce_shutdown(&self) -> bool {
        // A member consults its own state. A worker has none, and relies on the leader's orders.
        let order = if self.raft.is_member() && self.state.nodes.contains_key(&self.config.node) {
            self.state.shutdown_order(self.config.node)
        } else {
            self.tasks.shutdown_order()
        };
        let announcement = PlannedShutdown::Announced(self.config.boot);
        self.is_shutting_down() && order.is_some_and(|order| order.recorded != Some(announcement))
    }

    /// Starts the shutdown as the option `on_stop` says. Tasks are stopped unless it is `Keep`.
    /// With `Leave`, the node also waits for another node to take over its vote; otherwise it only
    /// hands over leadership.
    fn begin_shutdown(&mut self) {
        let ending_ms = if self.config.on_stop == OnStop::Keep { 0 } else { self.tasks.end_all() };
        if self.config.on_stop != OnStop::Leave {
            return self.stop_within(ending_ms);
        }
        self.stopping = Some(PendingShutdown {
            by: self.now.mono + ending_ms,
            transfers_leadership: false,
            departs: true,
            leader_departs_at: None,
            announces_until: None,
        });
        self.plan_soon();
    }

    pub(in crate::logic::replica) fn departs(&self) -> bool {
        self.stopping.as_ref().is_some_and(|stopping| stopping.departs)
    }

    /// Records whether `node` says that it is stopping and wants to give up its vote (`departs`).
    /// The leader then looks for a replacement. A node that is itself stopping notes whether its
    /// leader departs too, because then all managers may be stopping.
    pub(in crate::logic::replica) fn hear_departure(&mut self, node: NodeId, departs: bool) {
        let member = self.state.nodes.get(&node).and_then(|node| node.member);
        if let Some(leading) = &mut self.leading {
            // Only members count, so that no worker can delay changes of the voters.
            let counts = member.is_some() || leading.observed.departures.contains(node);
            leading.observed.hear_departure(node, departs && counts, self.now.mono);
        }
        let is_leader =
            member.is_some() && member == self.raft.consensus().and_then(RaftNode::leader);
        if (is_leader || self.leading.is_some())
            && let Some(stopping) = self.stopping.as_mut()
        {
            stopping.leader_departs_at = (is_leader && departs).then_some(self.now.mono);
        }
    }

    /// Ends the process if a shutdown was requested and nothing is left to wait for, or the time
    /// for waiting is over. Warns about whatever has remained undone.
    ///
    /// The node waits until its shutdown is recorded, its tasks have ended and it no longer leads.
    /// A node that leaves the Raft group also waits until its vote is handed over, and another
    /// manager has its pushed images.
    pub(in crate::logic::replica) fn stop_if_due(&mut self) {
        if self.outbox.has_stopped() {
            return;
        }
        let Some(stopping) = self.stopping.as_ref() else {
            return;
        };

        let is_unannounced = self.must_announce_shutdown();
        if is_unannounced && Some(self.now.mono) < stopping.announces_until {
            return;
        }

        // A departing node waits for the membership change that takes its vote, unless that is
        // hopeless: no node stays, its departing leader has fallen silent, or there is no leader.
        let group = self.raft.group();
        let is_voter = self.raft.member().is_some_and(|member| {
            group.voters.contains(&member) || group.outgoing.contains(&member)
        });
        let has_pending_handover = || {
            group.pending
                || is_voter
                    && (group.is_joint()
                        || self.with_plan_input(plan::has_no_successor) != Some(true))
        };
        let all_are_stopping = stopping.leader_departs_at.is_some_and(|heard_at| {
            heard_at + LAST_HEARTBEATS * self.config.timings.heartbeat_ms < self.now.mono
        });
        let hands_over = stopping.departs
            && !all_are_stopping
            && self.contact.leaderless_for_ms(self.now.mono) < LEADERLESS_MS
            && has_pending_handover();
        let sends_images = stopping.departs && self.tasks.images.are_awaited;
        if !stopping.is_due(
            &self.raft,
            hands_over || sends_images || self.tasks.are_ending(),
            self.now.mono,
        ) {
            return;
        }

        if is_unannounced {
            self.outbox.log(
                LogLevel::Warn,
                "no leader has confirmed this shutdown, so `on_loss` may treat it as a crash"
                    .into(),
            );
        }
        if sends_images {
            self.outbox.log(
                LogLevel::Warn,
                "no other manager has this node's pushed images yet: start this node again, or \
                 push the images again"
                    .into(),
            );
        }
        if stopping.departs && is_voter {
            self.outbox.log(
                LogLevel::Warn,
                "no node has replaced this node as a manager: keep this node's data, because the \
                 cluster may need it"
                    .into(),
            );
        }
        self.outbox.stop(false, "asked to stop".into());
    }

    /// Schedules the stop of this node. A leader first transfers leadership, if it has a successor.
    /// `ending_ms` is how long the node's tasks may take to end.
    pub(in crate::logic::replica) fn stop_within(&mut self, ending_ms: u64) {
        /// How long a leader waits for its successor.
        const TRANSFER_MS: u64 = 3_000;
        let successor = self.raft.successor();
        if let (Some(consensus), Some(successor)) = (self.raft.consensus_mut(), successor) {
            consensus.transfer(successor);
        }
        let wait_ms = if successor.is_some() { TRANSFER_MS.max(ending_ms) } else { ending_ms };
        self.stopping = Some(PendingShutdown {
            by: self.now.mono + wait_ms,
            transfers_leadership: successor.is_some(),
            departs: false,
            leader_departs_at: None,
            announces_until: None,
        });
    }

    /// Ends the trial of a new program, after the upgrade has confirmed that it works.
    pub(in crate::logic::replica) fn handle_confirmed(&mut self) {
        self.config.rollback_feature_level = None;
        if let Some(consensus) = self.raft.consensus_mut() {
            consensus.set_reluctant(false);
        }
    }
}
