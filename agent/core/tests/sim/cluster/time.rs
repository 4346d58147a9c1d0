//! Checks that time-based decisions stay correct while clocks are wrong. A machine must not be
//! replaced too early, an expired token must not admit a node, and the cluster's time must advance.
//!
//! The simulation knows the real time. When a log entry is first applied by any member, the checker
//! compares it with the real time.

use crate::{
    counts::Count,
    world::{
        World,
        calls::{Caller, shown},
        clock::wall,
        node::Body,
    },
};
use disco_model::{
    base::{
        ids::{MemberId, NodeId, OperationId},
        limits::SETUP_MS_MAX,
    },
    cluster::node::{NodeState, Role},
    command::{Command, Proposal},
    machines::instance::{EndReason, InstanceDesired, InstanceRecord, InstanceState},
    query::{Principal, Request, WriteOp},
};
use std::{collections::BTreeMap, rc::Rc};

/// From this feature level on, the cluster can set its time back, and it forgets clients by their
/// age.
pub const TIME_LEVEL: u32 = 6;
/// The longest time for which new entries are allowed to get the same time stamp.
const STILL_MS_MAX: u64 = 15_000;
/// Clocks that differ by at most this much are treated as equal. Messages and entries may be
/// delayed by the same amount.
const SAME_MS: u64 = 20_000;
/// The maximum time between the writing of an entry and its commit. It is long, because a leader
/// may lack a majority for a while.
const UNDECIDED_MS_MAX: u64 = 60_000;
/// A wait may have begun this much earlier than the checker noticed, because processes and disks
/// are slow.
const LATE_MS: u64 = 500;
/// Clocks run up to 5 % too fast, so a wait counts as long enough if it lasted at least this
/// percentage of the required time.
const ENOUGH: u64 = 94;
/// The lifetime of a short-lived token, and the extra time after which the token must certainly be
/// refused. The extra time is needed because some elapsed time may go uncounted if all nodes
/// restart.
const SHORT_TTL_MS: u64 = 1_000;
const EXPIRED_AFTER_MS: u64 = 9_000;
/// How often the simulation checks whether there is a leader.
pub const LED_MS: u64 = 500;

#[derive(Default)]
pub struct Times {
    /// The newest stamp, and when it was first seen.
    newest: Option<(u64, u64)>,
    /// The current term, and when the time stamps of its entries stopped advancing.
    still_since: Option<(u64, u64)>,
    /// Nodes that are lost or joining according to the log, and since when.
    away: BTreeMap<NodeId, u64>,
    /// The time of each launch, by its log index.
    launched: BTreeMap<u64, u64>,
    /// When the cluster last abandoned a launch, because the provider never answered or the node
    /// never joined.
    pub launch_abandoned_at: u64,
    /// The total time during which there was a leader.
    led_ms: u64,
    /// The secrets of short-lived tokens, and the value of `led_ms` when each was made.
    short: Vec<(String, u64)>,
}

impl Times {
    /// Forgets the time stamps seen so far, for example because the cluster continues with the log
    /// of a survivor.
    pub fn begin_again(&mut self) {
        (self.newest, self.still_since) = (None, None);
    }
}

pub fn expires_soon(op: &WriteOp) -> bool {
    matches!(op, WriteOp::TokenCreate { ttl_ms: SHORT_TTL_MS, .. })
}

impl World {
    /// Checks entries that `host` was the first to apply.
    pub fn check_times(&mut self, host: usize, entries: &[Proposal]) {
        let keeps_time = self.keeps_time(host);
        if !keeps_time {
            self.times.begin_again();
        }
        for entry in entries {
            if keeps_time {
                self.check_stamp(entry);
            }
            match &entry.command {
                Command::ClockSetBack(to) => self.time_goes_back(*to),
                Command::NodeState {
                    node, state: NodeState::Lost | NodeState::Joining, ..
                } => {
                    self.times.away.entry(*node).or_insert(self.now);
                }
                Command::NodeState { node, .. } => {
                    self.times.away.remove(node);
                }
                Command::Join { node, .. } => {
                    self.times.away.entry(node.id).or_insert(self.now);
                }
                Command::InstanceSeen {
                    id: None, state: InstanceState::Failed, problem, ..
                } if problem.is_empty() => {
                    self.times.launch_abandoned_at = self.now;
                }
                Command::InstanceEnd {
                    operation,
                    why: why @ (EndReason::Lost | EndReason::NeverJoined),
                } => {
                    if *why == EndReason::NeverJoined {
                        self.times.launch_abandoned_at = self.now;
                    }
                    self.check_replacement(host, *operation)
                }
                _ => {}
            }
        }
        let Some(replica) = self.replica(host) else { return };
        let new: Vec<u64> =
            replica.state().instances.keys().map(|operation| operation.index).collect();
        // The state ignores the time stamp of a repeated request, so later stamps may be lower than
        // that stamp. Use the state's own stamp.
        let stamp_ms = replica.state().stamp_ms;
        if !entries.is_empty()
            && let Some((newest, _)) = self.times.newest.as_mut()
        {
            *newest = stamp_ms.min(*newest);
        }
        for index in new {
            self.times.launched.entry(index).or_insert(self.now);
        }
    }

    /// Whether the cluster's time is protected against wrong clocks. Until its upgrade is finished,
    /// a cluster of an earlier release simply follows its leader's clock.
    fn keeps_time(&self, host: usize) -> bool {
        !self.options.older_build
            || self.replica(host).is_some_and(|replica| replica.state().allows(TIME_LEVEL))
    }

    /// Checks that time stamps advance, and that they jump ahead only to a time shown by the clocks
    /// of most voters.
    fn check_stamp(&mut self, entry: &Proposal) {
        let stamp = entry.stamp_ms;
        let now = self.now;
        let leader = self.leader().and_then(|leader| self.consensus(leader));
        // An entry of an earlier leader may be committed much later.
        let is_late = leader.is_none_or(|leader| leader.term() != entry.term);
        let Some((newest, since)) = self.times.newest else {
            self.times.newest = (!is_late).then_some((stamp, now));
            return;
        };
        if stamp <= newest {
            if is_late {
                return;
            }
            self.times.still_since.take_if(|(term, _)| *term != entry.term);
            let (_, since) = *self.times.still_since.get_or_insert((entry.term, now));
            let still_ms = now - since;
            assert!(
                still_ms <= STILL_MS_MAX,
                "violation: all stamps have been {newest} for {} s",
                still_ms / 1000
            );
            return;
        }
        let ahead = stamp - newest > now - since + SAME_MS;
        assert!(
            !ahead || self.most_show(stamp),
            "violation: time jumped from {newest} to {stamp}, which most voters' clocks do not \
             show"
        );
        (self.times.newest, self.times.still_since) =
            (Some((stamp, if is_late { since } else { now })), None);
    }

    fn time_goes_back(&mut self, to: u64) {
        assert!(
            self.most_show(to),
            "violation: time went back to {to}, which most voters' clocks do not show"
        );
        (self.times.newest, self.times.still_since) = (Some((to, self.now)), None);
        self.checkers.time_went_back = true;
    }

    /// If all clocks are right but the cluster's time is still ahead of them, returns a description
    /// of this problem.
    pub fn missing_time(&self, leader: usize) -> Option<String> {
        if !self.keeps_time(leader) {
            return None;
        }
        let stamp = self.replica(leader)?.state().stamp_ms;
        let right = wall(self.now, 0);
        let all_right = self.machines.iter().all(|machine| machine.skew_ms == 0);
        (all_right && stamp > right + SAME_MS).then(|| {
            format!("the cluster's time is {} s ahead of all clocks", (stamp - right) / 1000)
        })
    }

    /// Whether the clocks of a majority of the voters showed approximately `stamp`. The exact
    /// moment when the entry was written is unknown, so recent sets of voters and recent clock
    /// settings also count.
    fn most_show(&self, stamp: u64) -> bool {
        let shows = |member: &&MemberId| {
            let Some(machine) =
                self.machines.iter().find(|machine| machine.disk.durable.member == Some(**member))
            else {
                return true;
            };
            let lately = machine
                .skews
                .iter()
                .filter(|(until, _)| until + UNDECIDED_MS_MAX > self.now)
                .map(|(_, skew)| *skew);
            lately
                .chain([machine.skew_ms])
                .any(|skew| wall(self.now, skew).abs_diff(stamp) <= UNDECIDED_MS_MAX)
        };
        self.checkers
            .latest_voters()
            .any(|voters| 2 * voters.iter().filter(shows).count() > voters.len())
    }

    /// Checks that a replaced machine was absent for at least `replace_after`.
    fn check_replacement(&self, host: usize, operation: OperationId) {
        let Some(state) = self.replica(host).map(|replica| replica.state()) else { return };
        let (Some(after_ms), Some(instance)) =
            (state.settings.replace_after_ms, state.instances.get(&operation))
        else {
            return;
        };
        if instance.desired != InstanceDesired::Terminated {
            // `apply` refused the command, because the node had returned or a user had asked for
            // more nodes.
            return;
        }
        // The node may have joined just when the leader decided to replace its machine. In that
        // case, measure the wait from the launch.
        let node = instance
            .node
            .and_then(|node| state.nodes.get(&node))
            .filter(|node| node.state != NodeState::Joining);
        let since = match node {
            Some(node) => self.times.away.get(&node.id),
            None => self.times.launched.get(&instance.operation.index),
        };
        let Some(waited_ms) = since.map(|since| self.now - since) else { return };
        let allowed_ms = after_ms + if is_booting(instance) { SETUP_MS_MAX } else { 0 };
        let enough = waited_ms + LATE_MS >= allowed_ms * ENOUGH / 100;
        assert!(
            enough,
            "violation: {operation} was replaced after {waited_ms} ms, but replace_after is \
             {after_ms} ms, which allows it {allowed_ms} ms"
        );
    }

    /// Called every `LED_MS`.
    pub fn look_who_leads(&mut self) {
        if self.leader().is_some() {
            self.times.led_ms += LED_MS;
        }
    }

    // ---- tokens that expire

    pub fn ask_for_short_token(&mut self) {
        self.workload.admin.todo.push_back(WriteOp::TokenCreate {
            role: Role::Worker,
            ttl_ms: SHORT_TTL_MS,
            uses: 9,
            labels: None,
            opens_device_port: false,
        });
    }

    pub fn short_token_made(&mut self, token: &str) {
        let secret = token.splitn(3, '-').nth(2).expect("a token has three parts").to_string();
        self.times.short.push((secret, self.times.led_ms));
    }

    /// Tries to join with a token that expired long ago.
    pub fn come_too_late(&mut self) {
        let led_ms = self.times.led_ms;
        let expired = self
            .times
            .short
            .iter()
            .find(|(_, made)| made + SHORT_TTL_MS + EXPIRED_AFTER_MS < led_ms);
        let Some((secret, _)) = expired.cloned() else { return };
        self.counts.add(Count::ExpiredTokensTried);
        let mut node = self.joiner(0);
        (node.id, node.public_key, node.instance) =
            (NodeId(self.rng.next()), self.rng.bytes(32), None);
        let to = self.any_host();
        let body = Rc::new(Body::Ask(Request::Join { token: shown(&secret), node }));
        self.call(Caller::TooLate, to, Principal::Joiner, body, 3_000);
    }
}

/// Whether the provider has launched the machine, and its node has yet to join.
pub fn is_booting(instance: &InstanceRecord) -> bool {
    instance.id.is_some() && instance.node.is_none()
}
