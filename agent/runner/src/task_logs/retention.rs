//! Decides how long the log of a task stays after the cluster has dropped the task from its state.
//!
//! Each service keeps a few logs for each way in which a task can end: success, stop or failure. So
//! the log of a crash is not pushed out by other services, nor by successful runs. Only the limit
//! on disk space is shared by all services.

use disco_model::{
    base::limits::{
        TASK_LOG_BYTES_MIN, TASK_LOGS_BYTES_MAX, TASK_LOGS_BYTES_MIN, TASK_LOGS_DISK_PART,
        TASK_LOGS_KEPT, TASK_LOGS_KEPT_MS,
    },
    services::{migration::service_of_migration_job, service::service_of_one_off},
};
use std::{cmp::Reverse, collections::BTreeMap};

/// How a task has ended. When room is short, the logs of a service go in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ending {
    /// By itself, with exit code 0.
    Succeeded,
    /// The cluster has stopped it, or nobody knows.
    Stopped,
    /// At least one of its processes has failed.
    Failed,
}

impl Ending {
    /// A log with a higher importance is kept longer when space is short.
    fn importance(self) -> u8 {
        match self {
            Ending::Succeeded => 0,
            Ending::Stopped => 1,
            Ending::Failed => 2,
        }
    }
}

pub(super) struct EndedLog<'a> {
    pub service: &'a str,
    pub ending: Ending,
    pub age_ms: u64,
    pub bytes: u64,
}

impl<'a> EndedLog<'a> {
    /// Returns the key by which logs are counted together: the service's name, and whether the task
    /// came from `disco run`. Each `disco run` is a separate one-off service, but all runs of one
    /// service are counted together.
    fn owner(&self) -> (&'a str, bool) {
        let is_migration = service_of_migration_job(self.service).is_some();
        match service_of_one_off(self.service) {
            Some(original_service) if !is_migration => (original_service, true),
            _ => (self.service, false),
        }
    }

    /// Returns the disk space charged to this log. There is a minimum, because even an empty log
    /// needs a folder and files.
    fn charged_bytes(&self) -> u64 {
        self.bytes.max(TASK_LOG_BYTES_MIN)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Keep,
    /// Only this many of its newest bytes stay.
    Shorten(u64),
    Delete,
}

/// How much all logs of forgotten tasks may take on a disk of this size.
pub(super) fn space_budget(disk_bytes: u64) -> u64 {
    (disk_bytes / TASK_LOGS_DISK_PART).clamp(TASK_LOGS_BYTES_MIN, TASK_LOGS_BYTES_MAX)
}

/// Decides whether to keep, shorten or delete each log of an ended task. `logs` begins with the
/// oldest task, and the verdicts have the same order.
///
/// Each service keeps its newest few logs for each way in which a task can end, up to a maximum
/// age. If those take more than `bytes_max` together, some of them are shortened or deleted too.
pub(super) fn decide_retention(logs: &[EndedLog<'_>], bytes_max: u64) -> Vec<Verdict> {
    let mut groups = retain_newest(logs);
    let mut verdicts = vec![Verdict::Delete; logs.len()];
    for group in groups.values() {
        for index in &group.indexes {
            verdicts[*index] = Verdict::Keep;
        }
    }

    let total_bytes: u64 = groups.values().map(|group| group.bytes).sum();
    let mut excess_bytes = total_bytes.saturating_sub(bytes_max);
    while excess_bytes > 0 {
        let Some(index) = take_least_valuable(&mut groups, logs) else { break };
        let log_bytes = logs[index].charged_bytes();

        // Shorten the log instead of deleting it, if that frees enough and leaves a useful rest.
        let remaining_bytes = log_bytes.saturating_sub(excess_bytes);
        verdicts[index] = if remaining_bytes >= TASK_LOG_BYTES_MIN {
            Verdict::Shorten(remaining_bytes)
        } else {
            Verdict::Delete
        };
        excess_bytes = excess_bytes.saturating_sub(log_bytes);
    }
    verdicts
}

/// The retained logs of one service's successful tasks, or those of its other tasks.
#[derive(Default)]
struct LogGroup {
    bytes: u64,
    /// Indexes into the list of all logs. The log to delete first is at the end.
    indexes: Vec<usize>,
}

/// The key is whether the tasks have succeeded, and their `EndedLog::owner`.
type LogGroups<'a> = BTreeMap<(bool, (&'a str, bool)), LogGroup>;

/// Selects the logs to keep: each service's newest few successes, stops and failures, except logs
/// that are too old.
///
/// The three endings are counted separately, but returned in two groups for each service: one for
/// successes, and one for both stops and failures. When space is short, the logs of successful
/// tasks are deleted first.
fn retain_newest<'a>(logs: &[EndedLog<'a>]) -> LogGroups<'a> {
    let mut groups = LogGroups::new();
    for index in indexes_newest_first(logs) {
        let log = &logs[index];
        let is_success = log.ending == Ending::Succeeded;
        // `owner` is the log's service. All runs of `disco run` for one service count as one owner.
        let group = groups.entry((is_success, log.owner())).or_default();
        let newer_with_same_ending =
            group.indexes.iter().filter(|newer| logs[**newer].ending == log.ending).count();
        if log.age_ms <= TASK_LOGS_KEPT_MS && newer_with_same_ending < TASK_LOGS_KEPT {
            // This is the log's size, but at least a minimum for its folder and files.
            group.bytes += log.charged_bytes();
            group.indexes.push(index);
        }
    }

    // Space is freed from the end of each list, so put the failures first. The sort is stable, so
    // among logs with the same ending, the newest stays first.
    for group in groups.values_mut() {
        group.indexes.sort_by_key(|index| Reverse(logs[*index].ending.importance()));
    }
    groups
}

/// Returns the indexes of `logs`, sorted by age. Of two logs of the same age, the later one in
/// `logs` comes first, because it belongs to the newer task.
fn indexes_newest_first(logs: &[EndedLog<'_>]) -> Vec<usize> {
    let mut indexes: Vec<usize> = (0..logs.len()).rev().collect();
    indexes.sort_by_key(|index| logs[*index].age_ms);
    indexes
}

/// Removes from `groups` the log that should give up its disk space next, and returns its index in
/// `logs`. Logs of successful tasks go first. Then the largest group loses its last log, and
/// between groups of equal size, the older log goes.
fn take_least_valuable(groups: &mut LogGroups<'_>, logs: &[EndedLog<'_>]) -> Option<usize> {
    let candidates = groups.iter_mut().filter_map(|((is_success, _owner), group)| {
        let last_log = &logs[*group.indexes.last()?];
        let priority = (*is_success, group.bytes, last_log.age_ms);
        Some((priority, group))
    });
    let (_, group) = candidates.max_by_key(|(priority, _)| *priority)?;
    let index = group.indexes.pop()?;
    group.bytes -= logs[index].charged_bytes();
    Some(index)
}

#[cfg(test)]
mod tests {
    use super::{Ending::*, Verdict::*, *};

    const MIB: u64 = 1 << 20;

    fn log(service: &str, ending: Ending, age_ms: u64, mib: u64) -> EndedLog<'_> {
        EndedLog { service, ending, age_ms, bytes: mib * MIB }
    }

    #[test]
    fn a_flood_of_logs_displaces_only_its_own_kind() {
        let runs: Vec<String> = (0..100).map(|number| format!("job~{number}")).collect();
        let floods: [Vec<EndedLog<'_>>; 4] = [
            (0..100).map(|_| log("job", Succeeded, 5, 0)).collect(),
            (0..100).map(|_| log("app", Stopped, 5, 0)).collect(),
            (0..100).map(|_| log("loop", Failed, 5, 0)).collect(),
            runs.iter().map(|run| log(run, Failed, 5, 0)).collect(),
        ];
        for flood in floods {
            let mut logs = vec![log("app", Failed, 9, 1), log("job", Failed, 9, 1)];
            logs.extend(flood);
            let mut expected = vec![Keep; logs.len()];
            expected[2..logs.len() - TASK_LOGS_KEPT].fill(Delete);
            assert_eq!(decide_retention(&logs, 64 * MIB), expected, "{}", logs[2].service);
        }
    }

    #[test]
    fn a_log_goes_when_it_is_too_old() {
        let logs = [TASK_LOGS_KEPT_MS + 1, TASK_LOGS_KEPT_MS].map(|age| log("app", Failed, age, 0));
        assert_eq!(decide_retention(&logs, MIB), [Delete, Keep]);
    }

    #[test]
    fn room_is_taken_from_successful_runs_and_then_from_the_largest_service() {
        let logs = [
            log("small", Stopped, 9, 2),
            log("large", Failed, 8, 10),
            log("large", Stopped, 7, 4),
            log("large", Stopped, 6, 4),
            log("job", Succeeded, 1, 1),
        ];
        for (room, expected) in [
            (21, [Keep, Keep, Keep, Keep, Keep]),
            (20, [Keep, Keep, Keep, Keep, Delete]),
            (16, [Keep, Keep, Delete, Keep, Delete]),
            (5, [Keep, Shorten(3 * MIB), Delete, Delete, Delete]),
        ] {
            assert_eq!(decide_retention(&logs, room * MIB), expected, "{room} MiB");
        }
        assert_eq!(
            [500, 50_000, 4_000_000].map(|mib| space_budget(mib * MIB) / MIB),
            [64, 1000, 2048]
        );
    }
}
