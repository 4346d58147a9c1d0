//! Decides which task must end so that the machine lives. This module has no I/O.

use super::{growth::Growth, pressure::Sample};

/// How long the machine must have stalled: for a task that is growing into the reserve, for one
/// that has grown up to the stall, and for one that leaks over minutes or hours.
const GROWING_STALL_MS: u64 = 3_000;
const GROWN_STALL_MS: u64 = 8_000;
const LEAKING_STALL_MS: u64 = 20_000;
/// As for the kernel, this `oom_score_adj` means never.
const EXEMPT: i16 = -1000;

/// The greatest goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    WithData,
    Stateless,
    Build,
}

#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub role: Role,
    pub oom_score_adj: i16,
    pub growth: Growth,
}

impl Candidate {
    /// A build is never part of the machine's steady load.
    fn recent(&self) -> u64 {
        if self.role == Role::Build { self.growth.used } else { self.growth.recent() }
    }

    fn grown(&self) -> u64 {
        self.recent().max(self.growth.lasting())
    }

    /// How much it must have grown to be the cause. Any heap swings by a few MiB, and so does a
    /// server whose clients pile up in a stall. So little growth counts only with more evidence.
    fn growth_min(
        &self,
        sample: &Sample,
        stall_ms: u64,
        tasks: &[&Candidate],
        others: &Growth,
    ) -> u64 {
        let much = sample.reserve() / 2;
        let little = sample.reserve() / 10;
        let stateless = tasks.iter().filter(|task| task.role != Role::WithData);
        let net_max = stateless.map(|task| task.growth.net()).fold(others.net(), u64::max);
        let has_filled_machine =
            self.role != Role::WithData && self.growth.net() >= net_max.max(much);
        let grows_on_alone = self.growth.net() >= net_max
            && self.growth.is_changing(sample.at_ms)
            && stall_ms >= LEAKING_STALL_MS;
        if has_filled_machine || grows_on_alone { little } else { much }
    }

    fn is_due(&self, sample: &Sample, stall_ms: u64, growth_min: u64) -> bool {
        let is_growing = sample.at_ms - self.growth.rose_ms < GROWING_STALL_MS / 2;
        let has_grown = self.recent() >= growth_min;
        if sample.is_exhausted() && (is_growing || has_grown) {
            true
        } else if !has_grown {
            stall_ms >= LEAKING_STALL_MS
        } else if is_growing && sample.left() < sample.reserve() {
            stall_ms >= GROWING_STALL_MS
        } else {
            stall_ms >= GROWN_STALL_MS
        }
    }
}

/// The index of the task to end now. `others`: the memory of all programs that are not tasks.
pub(super) fn choose(
    sample: &Sample,
    stall_ms: u64,
    tasks: &[&Candidate],
    others: &Growth,
) -> Option<usize> {
    if !sample.is_tight() || sample.left() >= 2 * sample.reserve() {
        return None;
    }
    // What has just taken much memory is the cause, whatever has leaked over the hours before.
    let recent: u64 = tasks.iter().map(|task| task.recent()).sum();
    let is_sudden = recent + others.recent() >= sample.reserve();
    let blame = |task: &Candidate| if is_sudden { task.recent() } else { task.grown() };
    let of_others = if is_sudden { others.recent() } else { others.recent().max(others.lasting()) };
    if of_others > tasks.iter().map(|task| blame(task)).sum() {
        return None;
    }
    let most = tasks.iter().map(|task| blame(task)).max()?;
    let growth_min = |task: &Candidate| task.growth_min(sample, stall_ms, tasks, others);
    let build = tasks.iter().position(|task| task.role == Role::Build);
    let is_cause = |task: &Candidate| {
        blame(task) >= growth_min(task).max(most / 2)
            && task.growth.used >= sample.reserve() / 2
            && (task.oom_score_adj != EXEMPT || build.is_some())
    };
    let (index, cause) = tasks
        .iter()
        .enumerate()
        .filter(|(_, task)| is_cause(task))
        .max_by_key(|(_, task)| (task.role, task.oom_score_adj, blame(task)))?;
    cause.is_due(sample, stall_ms, growth_min(cause)).then_some(build.unwrap_or(index))
}
