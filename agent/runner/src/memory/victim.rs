//! Decides what to stop when the machine runs out of memory. This module has no I/O.
//!
//! The choice looks at how large a task is, not at how fast it grows. Growth would mislead: a leak
//! takes days, and the last megabytes then go to whichever task does ordinary work.

use super::pressure::Sample;

/// As for the kernel, a task with this `oom_score_adj` is never chosen.
pub(super) const EXEMPT: i16 = -1000;
/// The longest time between the stop signal and SIGKILL, except for a stateful task.
pub(super) const GRACE_MS: u64 = 3_000;
/// A smaller increase in the use of memory is noise.
pub(super) const NOISE_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Stateful,
    Stateless,
    Build,
}

impl Role {
    /// Returns how long a victim may take to exit. A stateful task gets its whole stop timeout,
    /// because it may have data to save.
    pub(super) fn grace_ms(self, stop_timeout_ms: u64) -> u64 {
        if self == Role::Stateful { stop_timeout_ms } else { stop_timeout_ms.min(GRACE_MS) }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub role: Role,
    pub oom_score_adj: i16,
    /// Bytes in memory and in swap, without cache.
    pub used: u64,
}

impl Candidate {
    /// Returns the size by which tasks are compared. A stateful task counts half, because a
    /// database is large by design, and its restart affects all its clients.
    fn weighted_size(&self) -> u64 {
        if self.role == Role::Stateful { self.used / 2 } else { self.used }
    }

    /// Adds `oom_score_adj` to the size. As in the kernel, each point is a thousandth of all memory
    /// and swap.
    fn oom_score(&self, sample: &Sample) -> i64 {
        let point = (sample.memory.total + sample.memory.swap_total) / 1000;
        self.weighted_size().cast_signed() + i64::from(self.oom_score_adj) * point.cast_signed()
    }
}

/// Returns the index of the task to stop for lack of memory, or `None` if the machine is not out of
/// memory or no task should be stopped. `stall_ms` is how long the machine has been thrashing.
///
/// A build is chosen first. Otherwise the largest task is chosen, where a stateful task counts
/// half, and `oom_score_adj` shifts the size as in the kernel.
pub(super) fn choose(sample: &Sample, stall_ms: u64, tasks: &[Candidate]) -> Option<usize> {
    if !sample.is_out_of_memory(stall_ms) {
        return None;
    }

    let is_eligible = |task: &Candidate| is_worth_stopping(task, sample);
    let build = tasks.iter().position(|task| task.role == Role::Build && is_eligible(task));
    if build.is_some() {
        return build;
    }

    // Do not punish a service for memory that something else has taken.
    if !can_stop_largest_consumer(tasks, sample) {
        return None;
    }

    let eligible = tasks.iter().enumerate().filter(|(_, task)| is_eligible(task));
    eligible.max_by_key(|(_, task)| task.oom_score(sample)).map(|(index, _)| index)
}

/// Returns whether `task` may be stopped, and is large enough for that to help. It must use at
/// least half of the reserve, the memory that should stay free for the system.
fn is_worth_stopping(task: &Candidate, sample: &Sample) -> bool {
    task.oom_score_adj != EXEMPT && task.used >= sample.reserve() / 2
}

/// Returns whether the largest consumer of memory is a task that may be stopped. All programs
/// outside of Disco count as one consumer.
fn can_stop_largest_consumer(tasks: &[Candidate], sample: &Sample) -> bool {
    let Some(largest) = tasks.iter().max_by_key(|task| task.weighted_size()) else { return false };
    let used_by_tasks = tasks.iter().map(|task| task.used).sum();
    let used_by_other_programs = sample.anonymous.saturating_sub(used_by_tasks);
    largest.oom_score_adj != EXEMPT && largest.weighted_size() >= used_by_other_programs
}

/// The memory of one process, including the pages that it shares with other processes.
pub(super) struct ProcessUse {
    pub pid: u32,
    pub used: u64,
}

/// Returns the child process that holds most of a stateless task's memory, if there is one.
///
/// Two processes of that size share their pages after a fork, so killing one would free little.
pub(super) fn oversized_child(
    task: &Candidate,
    main_pid: u32,
    processes: impl Iterator<Item = ProcessUse>,
) -> Option<u32> {
    if task.role != Role::Stateless {
        return None;
    }

    let mut large = processes.filter(|process| process.used > task.used / 2);
    let pid = large.next()?.pid;
    (pid != main_pid && large.next().is_none()).then_some(pid)
}

/// Whether a victim that got its stop signal at `stopped` must be killed now: its time is up, or
/// programs have gone on to take the last memory.
pub(super) fn is_grace_over(stopped: &Sample, now: &Sample, grace_ms: u64) -> bool {
    let has_grown = now.anonymous >= stopped.anonymous + NOISE_BYTES;
    let is_time_up = now.at_ms - stopped.at_ms >= grace_ms;
    is_time_up || (has_grown && now.is_critical())
}
