//! Scores how suitable a node is as a manager, which is a node that votes in Raft. The leader
//! replaces a voter with another node if that gains enough points.

use crate::logic::plan::PlanInput;
use disco_model::cluster::node::NodeRecord;

/// The minimum gain that justifies a swap: as many points as a node gets for twice the memory. It
/// is high enough that neither time in the cluster nor small fluctuations cause a swap. Each swap
/// raises the voters' total score, so swapping cannot go on for ever.
pub(crate) const CLEARLY_BETTER: i64 = 16;
/// The minimum gain once the better node has a seat. It is set lower so that a small change does
/// not stop a swap that has begun.
pub(crate) const STILL_BETTER: i64 = 8;
/// Nodes that have the same value for this label are likely to fail together.
pub const ZONE: &str = "zone";

/// A manager needs a few megabytes: memory above this value adds no points.
const MEMORY_COUNTED_MAX: u64 = 4 << 30;
const PER_MEMORY_DOUBLING: u64 = 16;
const PER_MINUTES_DOUBLING: u32 = 2;
const MINUTES_COUNTED_MAX: u64 = 64;
const PER_LATENCY_DOUBLING: u32 = 4;
const ROUND_TRIP_GOOD_MS: u32 = 8;
const SAME_ZONE: i64 = 24;

/// Returns the score of one node, without the penalty for sharing a zone.
///
/// Managers hold the cluster's keys, so a node must not gain much by lying about itself. The memory
/// size that the node reports therefore counts only if the provider reports none, and only once it
/// has been stable for ten minutes.
pub fn points(input: &PlanInput, node: &NodeRecord) -> i64 {
    let memory = provided_memory(input, node)
        .or_else(|| input.observed.claimed_memory(node.id, input.now.mono));
    score_with(input, node, memory.unwrap_or(0), input.observed.round_trip_ms(node.id).unwrap_or(0))
}

/// Returns how many points the set of Raft `voters` gains if `candidate` replaces the voter at
/// `index`. The result is negative if the candidate is worse.
pub(crate) fn gain(
    input: &PlanInput,
    voters: &[&NodeRecord],
    index: usize,
    candidate: &NodeRecord,
) -> i64 {
    let replaced = voters[index];
    let others: Vec<&NodeRecord> =
        voters.iter().filter(|voter| voter.id != replaced.id).copied().collect();
    let zone_gain = same_zone_penalty(replaced, &others) - same_zone_penalty(candidate, &others);
    let total_gain = score_difference(input, replaced, candidate) + zone_gain;

    // Nodes also earn points for uptime, but a longer uptime alone must not cause a swap.
    let uptime_gain = time_points(input, candidate) - time_points(input, replaced);
    let gains_only_by_uptime = total_gain > 0 && total_gain <= uptime_gain;
    if gains_only_by_uptime { 0 } else { total_gain }
}

/// Returns the score of `candidate` minus that of the voter `replaced`, ignoring their zones.
///
/// The candidate could lie to obtain a manager's keys. So a memory size or round-trip time that it
/// reports itself never counts as better than the voter's.
fn score_difference(input: &PlanInput, replaced: &NodeRecord, candidate: &NodeRecord) -> i64 {
    let round_trip_of = |node: &NodeRecord| input.observed.round_trip_ms(node.id).unwrap_or(0);
    let old_memory = provided_memory(input, replaced).unwrap_or(replaced.memory);
    let old_round_trip = round_trip_of(replaced);
    let new_memory = provided_memory(input, candidate).unwrap_or(candidate.memory.min(old_memory));
    let new_round_trip = round_trip_of(candidate).max(old_round_trip);
    score_with(input, candidate, new_memory, new_round_trip)
        - score_with(input, replaced, old_memory, old_round_trip)
}

/// The memory of the node's machine, as its provider reports it.
fn provided_memory(input: &PlanInput, node: &NodeRecord) -> Option<u64> {
    let instance = input.state.instance_of(node.id)?;
    input.observed.found(instance.operation)?.memory
}

/// Returns the score of `node` for the given `memory` (in bytes) and round-trip time. It gets:
/// - 16 points for each doubling of its memory, from 1 MiB to 4 GiB;
/// - 2 for each doubling of the minutes since its state last changed, 12 at most;
/// - minus 4 for each doubling of its round-trip time beyond 8 ms.
fn score_with(input: &PlanInput, node: &NodeRecord, memory: u64, round_trip_ms: u32) -> i64 {
    let slow = PER_LATENCY_DOUBLING * (round_trip_ms / ROUND_TRIP_GOOD_MS).max(1).ilog2();
    memory_points(memory) + time_points(input, node) - i64::from(slow)
}

fn time_points(input: &PlanInput, node: &NodeRecord) -> i64 {
    let minutes = input.cluster_time_ms().saturating_sub(node.since_ms) / 60_000;
    i64::from(PER_MINUTES_DOUBLING * minutes.clamp(1, MINUTES_COUNTED_MAX).ilog2())
}

/// The points for memory: logarithmic, but linear between two powers of two.
fn memory_points(bytes: u64) -> i64 {
    let mib = (bytes.min(MEMORY_COUNTED_MAX) >> 20).max(1);
    let doublings = mib.ilog2();
    let beyond = ((mib * PER_MEMORY_DOUBLING) >> doublings) - PER_MEMORY_DOUBLING;
    i64::from(doublings) * PER_MEMORY_DOUBLING as i64 + beyond as i64
}

/// Returns the penalty for making `node` a voter. It grows with each voter in `others` that has the
/// same `zone` label. A node can set that label itself if its join token allows labels.
pub(crate) fn same_zone_penalty(node: &NodeRecord, others: &[&NodeRecord]) -> i64 {
    let Some(zone) = node.labels.get(ZONE) else { return 0 };
    let same =
        others.iter().filter(|o| o.id != node.id && o.labels.get(ZONE) == Some(zone)).count();
    same as i64 * SAME_ZONE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_counts_by_its_logarithm() {
        let gib = 1u64 << 30;
        assert_eq!(memory_points(2 * gib) - memory_points(gib), 16);
        assert_eq!(memory_points(gib + gib / 2) - memory_points(gib), 8);
        assert_eq!([0, 1 << 20].map(memory_points), [0, 0]);
        assert_eq!(
            [4 * gib, 64 * gib, u64::MAX].map(memory_points),
            [192; 3],
            "above 4 GiB all are equal"
        );
    }
}
