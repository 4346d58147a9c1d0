//! Determines the cluster's time from this node's clock, the other nodes' clocks and the log.
//!
//! Every node sends its wall-clock time with its Raft messages or reports. The cluster's time
//! follows the leader's monotonic clock, so one wrong wall clock has no effect. If most voters'
//! clocks show a later time, for example because all machines were off for a week, the cluster's
//! time jumps to it at once. If they keep showing an earlier time for a while, a log entry sets the
//! cluster's time back. Setting the time back is delayed, because a machine whose clock has no
//! battery shows an old time until it reaches a time server.
//!
//! Setting the time back also shifts the dates of all backups. So a leader that has started with a
//! clock earlier than the newest time on its disk waits much longer, and delays scheduled backups
//! meanwhile. The wait has a limit, because the stored time may be the wrong one. A restart
//! does not begin the wait anew; see `OldDate`.

use super::own_seat::LocalRaft;
use crate::logic::{
    clock::ClusterClock,
    levels,
    replica::{Config, Replica, outbox::Outbox},
    state::{State, rough_duration},
};
use disco_model::{
    base::limits::DEVICE_REPORT_INTERVAL_MS,
    base::{
        codec,
        ids::{MemberId, NodeId, Now},
        limits::{CLOCK_TOLERANCE_MS, CLOCKS_SET_SINCE_MS},
    },
    command::{Command, Proposal},
    io::{ClockReadings, LogLevel},
    problem::Problem,
    query::WrongClock,
};
use std::collections::{BTreeMap, BTreeSet};

/// If a node has not sent its wall-clock time for this long, its clock counts as unknown.
const HEARD_WITHIN_MS: u64 = 10_000;
/// A node's clock shows an old date if it is this far behind the cluster's time. Mere drift must
/// not delay backups.
const OLD_DATE_MS: u64 = 300_000;

/// A start of the daemon at which the wall clock was earlier than the newest stored time. The
/// daemon keeps this on disk until the clock reaches that time, so that a machine that never runs
/// for long still gets over a stored time that lies in the future.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OldDate {
    pub wall_ms: u64,
    pub stored_ms: u64,
}

pub(in crate::logic::replica) struct ClockTracker {
    clock: ClusterClock,
    /// The time that each node's wall clock showed, when this node received it, and for how long
    /// that reading counts.
    heard: BTreeMap<NodeId, (u64, u64, u64)>,
    /// Since when most voters' clocks have shown an earlier time than the cluster's.
    early_since: Option<u64>,
    /// When this process started, if its wall clock was then earlier than the newest stored time.
    started_with_old_date: Option<u64>,
    /// The two times at that start.
    old_date: Option<OldDate>,
    /// How much of the wait for a time server had passed before this process started.
    waited_before_ms: u64,
    /// Since when this leader has seen each node's clock show an old date.
    old_date_since: BTreeMap<NodeId, u64>,
}

impl ClockTracker {
    pub(in crate::logic::replica) fn new(now: u64) -> ClockTracker {
        ClockTracker {
            clock: ClusterClock::new(0, 0, now),
            heard: BTreeMap::new(),
            early_since: None,
            started_with_old_date: None,
            old_date: None,
            waited_before_ms: 0,
            old_date_since: BTreeMap::new(),
        }
    }

    /// The cluster's time at the monotonic time `now`.
    pub(in crate::logic::replica) fn reading(&self, now: u64) -> u64 {
        self.clock.cluster_time_ms(now)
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
        readings: ClockReadings,
        state: &State,
        leads: bool,
        now: u64,
    ) {
        if readings.wall_ms > 0 && state.nodes.contains_key(&node) {
            // A device rarely reports, but does so whenever its clock jumps.
            let valid_ms =
                if state.is_device(node) { DEVICE_REPORT_INTERVAL_MS } else { HEARD_WITHIN_MS };
            if self.heard.insert(node, (readings.wall_ms, now, valid_ms)).is_none() {
                self.heard.retain(|node, _| state.nodes.contains_key(node));
            }
        }
        if readings.cluster_ms > 0 && !leads {
            self.clock.follow(readings.cluster_ms, now);
        }
    }

    /// Returns a problem for each node whose wall clock is wrong. Only the leader reports any.
    pub(in crate::logic::replica) fn clock_problems(
        &self,
        state: &State,
        config: &Config,
        raft: &LocalRaft,
        leads: bool,
        now: Now,
    ) -> Vec<Problem> {
        let to_problem = |clock: WrongClock| {
            let name =
                state.nodes.get(&clock.node).map_or_else(String::new, |node| node.name.clone());
            Problem::NodeClockWrong { node: name, ahead_ms: clock.ahead_ms }
        };
        self.wrong_clocks(state, config, raft, leads, now).into_iter().map(to_problem).collect()
    }

    /// Returns the nodes whose wall clocks differ from the right time by more than the tolerance,
    /// each with its offset. The right time is what most voters' clocks show, or else the cluster's
    /// time. The result is empty unless this node `leads`.
    pub(in crate::logic::replica) fn wrong_clocks(
        &self,
        state: &State,
        config: &Config,
        raft: &LocalRaft,
        leads: bool,
        now: Now,
    ) -> Vec<WrongClock> {
        if !leads {
            return Vec::new();
        }

        // A machine may boot with an old date, but a time server usually corrects that soon. If the
        // old date persists, compare with the cluster's time, so that it is reported.
        let is_still_old = self.awaits_time_server(state, config, raft, now)
            && self
                .started_with_old_date
                .is_some_and(|at| at + config.timings.set_back_after_ms <= now.mono);
        let reference_ms = match self.agreed_ms(state, config, raft, now) {
            Some(agreed) if !is_still_old => agreed,
            _ => self.reading(now.mono),
        };
        let offset_of = |node: &NodeId| {
            Some(WrongClock {
                node: *node,
                ahead_ms: self.wall_of(*node, config, now)?.cast_signed()
                    - reference_ms.cast_signed(),
            })
        };
        let is_wrong = |clock: &WrongClock| clock.ahead_ms.unsigned_abs() > CLOCK_TOLERANCE_MS;
        state.nodes.ids_of_servers_and_devices().filter_map(offset_of).filter(is_wrong).collect()
    }

    /// Aligns the cluster's time with the wall clocks of most voters. Runs on the leader before it
    /// plans.
    ///
    /// If those clocks are ahead, the cluster's time catches up at once. If they have been behind
    /// for long enough, returns the command that sets it back. The delay gives a machine that
    /// booted with an old date time to reach a time server.
    pub(in crate::logic::replica) fn correct_clock(
        &mut self,
        state: &State,
        config: &Config,
        raft: &LocalRaft,
        now: Now,
        outbox: &mut Outbox,
    ) -> Option<Command> {
        // Taking the value restarts the delay, unless the clocks are still behind below.
        let behind_since = self.early_since.take();
        let majority_ms = self.agreed_ms(state, config, raft, now)?;
        let awaits_time_server = self.awaits_time_server(state, config, raft, now);
        let now = now.mono;
        self.clock.catch_up(majority_ms, now);
        // The time can be set back only once the whole cluster runs a release that supports it.
        let is_ahead = self.reading(now) > majority_ms + CLOCK_TOLERANCE_MS;
        if !is_ahead || !state.allows(levels::CLOCKS) {
            return None;
        }
        let since = behind_since.unwrap_or(now);
        self.early_since = Some(since);
        if awaits_time_server || now < since + config.timings.set_back_after_ms {
            return None;
        }
        let ahead = rough_duration(self.reading(now) - majority_ms);
        outbox.log(
            LogLevel::Warn,
            format!(
                "the cluster's time is {ahead} ahead of most managers' clocks, so it is being set \
                 back"
            ),
        );
        Some(Command::ClockSetBack(majority_ms))
    }

    /// Whether this node has recently started with an old date, its clock is still behind the
    /// cluster's time, and no majority of clocks confirms the cluster's time.
    pub(in crate::logic::replica) fn awaits_time_server(
        &self,
        state: &State,
        config: &Config,
        raft: &LocalRaft,
        now: Now,
    ) -> bool {
        let is_behind = |wall_ms: u64| wall_ms + CLOCK_TOLERANCE_MS < self.reading(now.mono);
        let wait_ms = config.timings.old_date_wait_ms.saturating_sub(self.waited_before_ms);
        self.started_with_old_date.is_some_and(|at| now.mono < at + wait_ms)
            && is_behind(now.wall)
            && self.agreed_ms(state, config, raft, now).is_none_or(is_behind)
    }

    /// Returns the nodes whose scheduled backups must wait, because they would get a wrong date. A
    /// backup's record has the cluster's time, and its snapshot has the time of the volume's node.
    pub(in crate::logic::replica) fn nodes_with_old_date(
        &mut self,
        state: &State,
        config: &Config,
        raft: &LocalRaft,
        now: Now,
    ) -> BTreeSet<NodeId> {
        self.old_date_since.retain(|node, _| state.nodes.contains_key(node));
        for node in state.nodes.ids_of_servers_and_devices() {
            let Some(wall_ms) = self.wall_of(*node, config, now) else { continue };
            if wall_ms.saturating_add(OLD_DATE_MS) < self.reading(now.mono) {
                self.old_date_since.entry(*node).or_insert(now.mono);
            } else {
                self.old_date_since.remove(node);
            }
        }

        if self.awaits_time_server(state, config, raft, now) {
            return state.nodes.ids_of_servers_and_devices().copied().collect();
        }
        let is_recent = |since: u64| now.mono < since + config.timings.old_date_wait_ms;
        let recent = self.old_date_since.iter().filter(|(_, since)| is_recent(**since));
        recent.map(|(node, _)| *node).collect()
    }

    /// The time that most voters' clocks show, if most agree.
    fn agreed_ms(&self, state: &State, config: &Config, raft: &LocalRaft, now: Now) -> Option<u64> {
        let voters = raft.consensus()?.membership().voters;
        let wall = |member: &MemberId| self.wall_of(state.node_of_member(*member)?.id, config, now);
        let clocks =
            voters.iter().filter_map(wall).filter(|wall| *wall >= CLOCKS_SET_SINCE_MS).collect();
        agreement(clocks, voters.len() / 2 + 1)
    }

    /// The time that a node's wall clock shows now, if it is known.
    fn wall_of(&self, node: NodeId, config: &Config, now: Now) -> Option<u64> {
        if node == config.node {
            return Some(now.wall);
        }
        let (wall, at, valid_ms) = self.heard.get(&node)?;
        let ago = now.mono - at;
        (ago < *valid_ms).then_some(wall + ago)
    }
}

impl Replica {
    /// Compares the wall clock with the newest time in the store. Called when the process starts,
    /// before the stored log is applied.
    pub(in crate::logic::replica) fn check_date_at_start(&mut self) {
        let Some(consensus) = self.raft.consensus() else { return };

        // The last entry need not have the newest time: a new leader stamps its first entry before
        // it has applied the earlier ones.
        let mut stored_ms = self.state.stamp_ms;
        for entry in consensus.commands_after(self.applied.index()) {
            match codec::decode::<Proposal>(&entry.bytes) {
                Ok(Proposal { command: Command::ClockSetBack(to), .. }) => stored_ms = to,
                Ok(proposal) => stored_ms = stored_ms.max(proposal.stamp_ms),
                Err(_) => {}
            }
        }

        if self.now.wall + CLOCK_TOLERANCE_MS < stored_ms {
            self.time.started_with_old_date = Some(self.now.mono);
            self.time.old_date = Some(OldDate { wall_ms: self.now.wall, stored_ms });
        }
    }

    /// Continues the wait for a time server that an `earlier` process began. Call this right after
    /// `new`. Returns what the next process must pass, or `None` if the date is not old.
    pub fn continue_old_date_wait(&mut self, earlier: Option<OldDate>) -> Option<OldDate> {
        let current = self.time.old_date?;
        let Some(earlier) = earlier else { return Some(current) };
        let is_still_behind = (earlier.wall_ms..earlier.stored_ms).contains(&current.wall_ms);
        let was_time_set_back = current.stored_ms < earlier.stored_ms;
        if !is_still_behind || was_time_set_back {
            return Some(current);
        }
        self.time.waited_before_ms = current.wall_ms - earlier.wall_ms;
        Some(earlier)
    }

    /// This node's clock readings, to be sent to other nodes.
    pub(in crate::logic::replica) fn clocks(&self) -> ClockReadings {
        let leads = self.leading.is_some();
        ClockReadings {
            is_departing: self.departs(),
            boot: self.config.boot,
            state: self.state_facts(),
            wall_ms: self.now.wall,
            cluster_ms: if leads { self.time.reading(self.now.mono) } else { 0 },
            disk_slowest_ms: self.monitors.disks.slowest_ms(self.now.mono),
        }
    }
}

/// Returns the time on which `majority` of the `clocks` agree: the median of the group of that size
/// whose readings are closest together. `None` if no such group is within the tolerance.
fn agreement(mut clocks: Vec<u64>, majority: usize) -> Option<u64> {
    clocks.sort_unstable();
    let spread = |window: &&[u64]| window[majority - 1] - window[0];
    let closest = clocks.windows(majority).min_by_key(spread)?;
    (spread(&closest) <= CLOCK_TOLERANCE_MS).then_some(closest[majority / 2])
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
