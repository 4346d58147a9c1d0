//! Determines the cluster's time from this node's clock, the other nodes' clocks and the log.
//!
//! Every node sends its wall-clock time with its Raft messages or reports. The cluster's time
//! follows the leader's monotonic clock, so one wrong wall clock has no effect. If most voters'
//! clocks show a later time, for example because all machines were off for a week, the cluster's
//! time jumps to it at once. If they keep showing an earlier time for a while, a log entry sets the
//! cluster's time back. Setting the time back is delayed, because a machine whose clock has no
//! battery shows an old time until it reaches a time server.

use super::own_seat::OwnSeat;
use crate::logic::{
    clock::ClusterClock,
    kinds,
    replica::{Config, Replica, outbox::Outbox},
    state::{State, rough},
};
use disco_model::{
    base::{
        ids::{MemberId, NodeId, Now},
        limits::{CLOCK_TOLERANCE_MS, CLOCKS_SET_SINCE_MS},
    },
    command::Command,
    io::{ClockReadings, LogLevel},
    problem::Problem,
    query::WrongClock,
};
use std::collections::BTreeMap;

/// If a node has not sent its wall-clock time for this long, its clock counts as unknown.
const HEARD_WITHIN_MS: u64 = 10_000;

pub(in crate::logic::replica) struct ClockTracker {
    clock: ClusterClock,
    /// The time that each node's wall clock showed, and when this node received it.
    heard: BTreeMap<NodeId, (u64, u64)>,
    /// Since when most voters' clocks have shown an earlier time than the cluster's.
    early_since: Option<u64>,
}

impl ClockTracker {
    pub(in crate::logic::replica) fn new(now: u64) -> ClockTracker {
        ClockTracker {
            clock: ClusterClock::new(0, 0, now),
            heard: BTreeMap::new(),
            early_since: None,
        }
    }

    /// The cluster's time at the monotonic time `now`.
    pub(in crate::logic::replica) fn reading(&self, now: u64) -> u64 {
        self.clock.reading(now)
    }

    pub(in crate::logic::replica) fn clock(&self) -> &ClusterClock {
        &self.clock
    }

    pub(in crate::logic::replica) fn clock_mut(&mut self) -> &mut ClusterClock {
        &mut self.clock
    }

    /// Restarts the measurement of how long the voters' clocks have been behind the cluster's time.
    /// Called when a node begins to lead.
    pub(in crate::logic::replica) fn restart_measurement(&mut self) {
        self.early_since = None;
    }

    /// Handles another node's clock readings. Only the leader sends the cluster's time, because any
    /// other node may have just started and not know it yet.
    pub(in crate::logic::replica) fn hear_clocks(
        &mut self,
        node: NodeId,
        shown: ClockReadings,
        state: &State,
        leads: bool,
        now: u64,
    ) {
        if shown.wall_ms > 0 && state.nodes.contains_key(&node) {
            self.heard.retain(|node, _| state.nodes.contains_key(node));
            self.heard.insert(node, (shown.wall_ms, now));
        }
        if shown.cluster_ms > 0 && !leads {
            self.clock.follow(shown.cluster_ms, now);
        }
    }

    pub(in crate::logic::replica) fn clock_problems(
        &self,
        state: &State,
        config: &Config,
        seat: &OwnSeat,
        leads: bool,
        now: Now,
    ) -> Vec<Problem> {
        let sentence = |clock: WrongClock| {
            let name =
                state.nodes.get(&clock.node).map_or_else(String::new, |node| node.name.clone());
            Problem::NodeClockWrong { node: name, ahead_ms: clock.ahead_ms }
        };
        self.wrong_clocks(state, config, seat, leads, now).into_iter().map(sentence).collect()
    }

    /// The nodes with a wrong clock, and how far off each clock is, as far as this leader knows.
    pub(in crate::logic::replica) fn wrong_clocks(
        &self,
        state: &State,
        config: &Config,
        seat: &OwnSeat,
        leads: bool,
        now: Now,
    ) -> Vec<WrongClock> {
        if !leads {
            return Vec::new();
        }
        let right = self.agreed_ms(state, config, seat, now).unwrap_or(self.reading(now.mono));
        let ahead = |node: &NodeId| {
            Some(WrongClock {
                node: *node,
                ahead_ms: self.wall_of(*node, config, now)?.cast_signed() - right.cast_signed(),
            })
        };
        let is_wrong = |clock: &WrongClock| clock.ahead_ms.unsigned_abs() > CLOCK_TOLERANCE_MS;
        state.nodes.keys().filter_map(ahead).filter(is_wrong).collect()
    }

    /// Runs on the leader before it plans. Returns the correction to propose, if one is due.
    pub(in crate::logic::replica) fn correct_clock(
        &mut self,
        state: &State,
        config: &Config,
        seat: &OwnSeat,
        now: Now,
        outbox: &mut Outbox,
    ) -> Option<Command> {
        let early_since = self.early_since.take();
        let agreed = self.agreed_ms(state, config, seat, now)?;
        let now = now.mono;
        self.clock.catch_up(agreed, now);
        if self.reading(now) <= agreed + CLOCK_TOLERANCE_MS || !state.allows(kinds::CLOCKS) {
            return None;
        }
        let since = early_since.unwrap_or(now);
        self.early_since = Some(since);
        if now < since + config.timings.set_back_after_ms {
            return None;
        }
        let ahead = rough(self.reading(now) - agreed);
        outbox.log(
            LogLevel::Warn,
            format!(
                "the cluster's time is {ahead} ahead of most managers' clocks, so it is being set \
                 back"
            ),
        );
        Some(Command::ClockSetBack(agreed))
    }

    /// The time that most voters' clocks show, if most agree. Voters with older builds do not send
    /// their time, so they count as if they agreed with this node.
    fn agreed_ms(&self, state: &State, config: &Config, seat: &OwnSeat, now: Now) -> Option<u64> {
        let voters = seat.consensus()?.membership().voters;
        let wall = |member: &MemberId| {
            let node = state.node_of_member(*member)?;
            if node.commands_known < kinds::CLOCKS {
                Some(now.wall)
            } else {
                self.wall_of(node.id, config, now)
            }
        };
        let clocks =
            voters.iter().filter_map(wall).filter(|wall| *wall >= CLOCKS_SET_SINCE_MS).collect();
        agreement(clocks, voters.len() / 2 + 1)
    }

    /// The time that a node's wall clock shows now, if it is known.
    fn wall_of(&self, node: NodeId, config: &Config, now: Now) -> Option<u64> {
        if node == config.node {
            return Some(now.wall);
        }
        let (wall, at) = self.heard.get(&node)?;
        let ago = now.mono - at;
        (ago < HEARD_WITHIN_MS).then_some(wall + ago)
    }
}

impl Replica {
    /// This node's clock readings, to be sent to other nodes.
    pub(in crate::logic::replica) fn clocks(&self) -> ClockReadings {
        let leads = self.leading.is_some();
        ClockReadings {
            departs: self.departs(),
            boot: self.config.boot,
            state: self.state_facts(),
            wall_ms: self.now.wall,
            cluster_ms: if leads { self.time.reading(self.now.mono) } else { 0 },
            disk_slowest_ms: self.monitors.disks.slowest_ms(self.now.mono),
        }
    }
}

/// Picks the group of clocks that are closest together, where `most` is the size of the group.
/// Returns the group's median if its clocks show about the same time.
fn agreement(mut clocks: Vec<u64>, most: usize) -> Option<u64> {
    clocks.sort_unstable();
    let spread = |window: &&[u64]| window[most - 1] - window[0];
    let closest = clocks.windows(most).min_by_key(spread)?;
    (spread(&closest) <= CLOCK_TOLERANCE_MS).then_some(closest[most / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_of_clocks_can_agree() {
        let now = 1_800_000_000_000;
        let hour = 3_600_000;
        assert_eq!(agreement(vec![now], 1), Some(now), "one voter is a majority");
        assert_eq!(agreement(vec![now + hour, now, now + 5], 2), Some(now + 5));
        assert_eq!(
            agreement(vec![now + hour, now, now + hour + 1], 2),
            Some(now + hour + 1),
            "a majority with the same wrong time wins"
        );
        assert_eq!(agreement(vec![now, now + hour, now + 2 * hour], 2), None);
        assert_eq!(agreement(vec![now, now], 3), None, "silent voters do not count as agreeing");
        assert_eq!(agreement(vec![], 2), None);
    }
}
