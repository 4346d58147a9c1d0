//! Detects when a manager's disk is slow, so that administrators learn why elections fail.
//!
//! A manager must store a vote or an entry before it answers. So a slow disk delays elections and
//! writes.

use super::own_seat::OwnSeat;
use crate::logic::{replica::Config, state::State};
use disco_model::{base::ids::NodeId, problem::Problem};
use std::collections::BTreeMap;

/// The duration of the slowest write is remembered for at least this long, and for at most twice as
/// long.
const WINDOW_MS: u64 = 30_000;
/// If a manager has not sent anything for this long, nothing is known about the speed of its disk.
const HEARD_WITHIN_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(in crate::logic::replica) struct DiskLatencies {
    /// When the current write began; `None` if no write is in progress.
    begun: Option<u64>,
    /// The duration of the slowest write in the current and in the previous time window, in
    /// milliseconds.
    slowest: [u64; 2],
    window_since: u64,
    /// The slowest write of each other manager.
    heard: BTreeMap<NodeId, ReportedLatency>,
}

#[derive(Debug)]
struct ReportedLatency {
    slowest_ms: u64,
    heard_at: u64,
}

impl DiskLatencies {
    pub(in crate::logic::replica) fn write_begins(&mut self, now: u64) {
        self.begun.get_or_insert(now);
    }

    pub(in crate::logic::replica) fn write_ends(&mut self, now: u64) {
        let took = self.begun.take().map_or(0, |begun| now - begun);
        if now - self.window_since >= WINDOW_MS {
            let is_next = now - self.window_since < 2 * WINDOW_MS;
            self.slowest = [0, if is_next { self.slowest[0] } else { 0 }];
            self.window_since = now;
        }
        self.slowest[0] = self.slowest[0].max(took);
    }

    /// The duration of this node's slowest recent write. One that is still in progress counts, too.
    pub(super) fn slowest_ms(&self, now: u64) -> u64 {
        let age = now - self.window_since;
        let counted = self.slowest.iter().take(2_usize.saturating_sub((age / WINDOW_MS) as usize));
        counted.copied().chain(self.begun.map(|begun| now - begun)).max().unwrap_or_default()
    }

    /// Returns a problem for each manager with a slow disk. The leader knows about all managers;
    /// any other node knows only about itself.
    pub(in crate::logic::replica) fn slow_disks(
        &self,
        state: &State,
        config: &Config,
        seat: &OwnSeat,
        leads: bool,
        now: u64,
    ) -> Vec<Problem> {
        // A vote and its answer must arrive within the shortest election timeout.
        let max_ms = config.timings.election_min_ms / 2;
        let others = self
            .heard
            .iter()
            .filter(|(_, latency)| leads && now - latency.heard_at < HEARD_WITHIN_MS)
            .map(|(node, latency)| (*node, latency.slowest_ms));
        let slow = others
            .chain(seat.is_member().then(|| (config.node, self.slowest_ms(now))))
            .filter(|(_, ms)| *ms >= max_ms);
        slow.filter_map(|(node, took_ms)| {
            Some(Problem::NodeDiskSlow {
                node: state.nodes.get(&node)?.name.clone(),
                took_ms,
                max_ms,
            })
        })
        .collect()
    }

    pub(in crate::logic::replica) fn hear(
        &mut self,
        node: NodeId,
        slowest_ms: u64,
        state: &State,
        now: u64,
    ) {
        if state.nodes.contains_key(&node) {
            self.heard.retain(|node, _| state.nodes.contains_key(node));
            self.heard.insert(node, ReportedLatency { slowest_ms, heard_at: now });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_write_counts_for_a_while() {
        let mut disks = DiskLatencies::default();
        let mut write = |begin, end| {
            disks.write_begins(begin);
            let during = disks.slowest_ms(end);
            disks.write_ends(end);
            (during, disks.slowest_ms(end))
        };
        assert_eq!(write(1_000, 1_700), (700, 700), "a write that has not ended counts, too");
        assert_eq!(write(2_000, 2_001), (700, 700));
        assert_eq!(write(31_000, 31_010), (700, 700));
        assert_eq!(write(62_000, 62_005), (10, 10));
        assert_eq!(disks.slowest_ms(200_000), 0, "an idle disk is not slow");
    }
}
