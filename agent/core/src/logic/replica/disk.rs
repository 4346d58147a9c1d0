//! Detects when a manager's disk is slow or full, so that administrators learn why elections fail or a node stops.
//!
//! A manager must store a vote or an entry before it answers. So a slow disk delays elections and writes.

use super::{Config, own_seat::OwnSeat};
use crate::logic::state::State;
use disco_model::{ids::NodeId, io::DiskFacts, problem::Problem};
use std::collections::BTreeMap;

/// The duration of the slowest write is remembered for at least this long, and for at most twice as long.
const WINDOW_MS: u64 = 30_000;
/// If a manager has not sent anything for this long, nothing is known about the speed of its disk. Its last report of a full disk is still
/// shown, because the full disk may be the reason for the silence.
const HEARD_WITHIN_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct Disks {
    /// When the current write began; `None` if no write is in progress.
    begun: Option<u64>,
    /// The duration of the slowest write in the current and in the previous time window, in milliseconds.
    slowest: [u64; 2],
    window_since: u64,
    /// The number of free bytes. Set only if the disk is almost full.
    free: Option<u64>,
    /// What each other manager has sent, and when.
    heard: BTreeMap<NodeId, (DiskFacts, u64)>,
}

impl Disks {
    pub(super) fn write_begins(&mut self, now: u64) {
        self.begun.get_or_insert(now);
    }

    pub(super) fn write_ends(&mut self, now: u64) {
        let took = self.begun.take().map_or(0, |begun| now - begun);
        if now - self.window_since >= WINDOW_MS {
            let is_next = now - self.window_since < 2 * WINDOW_MS;
            self.slowest = [0, if is_next { self.slowest[0] } else { 0 }];
            self.window_since = now;
        }
        self.slowest[0] = self.slowest[0].max(took);
    }

    pub(super) fn has_free(&mut self, bytes: Option<u64>) {
        self.free = bytes;
    }

    /// What this node knows about its own disk. A write that is still in progress counts, too.
    pub(super) fn facts(&self, now: u64) -> DiskFacts {
        let age = now - self.window_since;
        let counted = self.slowest.iter().take(2_usize.saturating_sub((age / WINDOW_MS) as usize));
        let slowest = counted.copied().chain(self.begun.map(|begun| now - begun)).max().unwrap_or_default();
        DiskFacts { slowest_ms: slowest, free: self.free }
    }

    /// The disks that are almost full.
    pub(super) fn full_disks(&self, state: &State, config: &Config, seat: &OwnSeat, leads: bool, now: u64) -> Vec<Problem> {
        let problem = |(name, facts): (&str, DiskFacts)| Some(Problem::NodeDiskFull { node: name.into(), free: facts.free? });
        self.known(state, config, seat, leads, now).filter_map(problem).collect()
    }

    /// One sentence for each slow disk.
    pub(super) fn slow_disks(&self, state: &State, config: &Config, seat: &OwnSeat, leads: bool, now: u64) -> Vec<Problem> {
        // A vote and its answer must arrive within the shortest election timeout.
        let slow_ms = config.timings.election_min_ms / 2;
        let problem =
            |(name, facts): (&str, DiskFacts)| Problem::NodeDiskSlow { node: name.into(), took_ms: facts.slowest_ms, max_ms: slow_ms };
        self.known(state, config, seat, leads, now).filter(|(_, facts)| facts.slowest_ms >= slow_ms).map(problem).collect()
    }

    /// The names of managers, and their disks as far as this node knows. The leader knows about all managers; any other node knows only
    /// about itself.
    fn known<'a>(
        &'a self,
        state: &'a State,
        config: &'a Config,
        seat: &'a OwnSeat,
        leads: bool,
        now: u64,
    ) -> impl Iterator<Item = (&'a str, DiskFacts)> {
        let others = self.heard.iter().filter(move |_| leads);
        let others = others.map(move |(node, (facts, at))| match now - at < HEARD_WITHIN_MS {
            true => (*node, *facts),
            false => (*node, DiskFacts { slowest_ms: 0, ..*facts }),
        });
        let own = seat.is_member().then(|| (config.node, self.facts(now)));
        others.chain(own).filter_map(|(node, facts)| Some((state.nodes.get(&node)?.name.as_str(), facts)))
    }

    pub(super) fn hear(&mut self, node: NodeId, facts: DiskFacts, state: &State, now: u64) {
        if state.nodes.contains_key(&node) {
            self.heard.retain(|node, _| state.nodes.contains_key(node));
            self.heard.insert(node, (facts, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_write_counts_for_a_while() {
        let mut disks = Disks::default();
        let mut write = |begin, end| {
            disks.write_begins(begin);
            let during = disks.facts(end).slowest_ms;
            disks.write_ends(end);
            (during, disks.facts(end).slowest_ms)
        };
        assert_eq!(write(1_000, 1_700), (700, 700), "a write that has not ended counts, too");
        assert_eq!(write(2_000, 2_001), (700, 700));
        assert_eq!(write(31_000, 31_010), (700, 700));
        assert_eq!(write(62_000, 62_005), (10, 10));
        assert_eq!(disks.facts(200_000).slowest_ms, 0, "an idle disk is not slow");
    }
}
