//! Detects the kills of the kernel's OOM killer, and keeps a list of recent out-of-memory kills for
//! the daemon. A workload is a task, or an extra program that runs in a task's environment, such as
//! one of `disco exec`.

use super::{measure, workload::Workload};
use crate::cgroups::groups::OomCounts;
use disco_model::cluster::memory::{KILL_KEPT_MS, KILLS_MAX, KillCause, MemoryKill};
use disco_os::{syscall, wall_clock::wall_ms};

/// Which processes of a workload were killed.
pub(super) enum Killed {
    WholeWorkload,
    /// This many child processes. The workload's main process lives on.
    Children(u32),
}

#[derive(Default)]
pub(super) struct Kills {
    recent: Vec<MemoryKill>,
    /// The machine's count at the last search.
    last_machine_count: Option<u64>,
}

impl Kills {
    pub(super) fn recent(&mut self) -> Vec<MemoryKill> {
        self.recent.retain(|kill| wall_ms().abs_diff(kill.at_ms) < KILL_KEPT_MS);
        self.recent.clone()
    }

    /// Records an out-of-memory kill in `workload`, and drops the oldest record if the list is
    /// full.
    pub(super) fn add(&mut self, workload: &Workload, cause: KillCause, killed: Killed) {
        if self.recent.len() == KILLS_MAX {
            self.recent.remove(0);
        }
        // The time also serves as the record's id, so it must be later than the previous record's.
        let earliest_ms = self.recent.last().map_or(0, |last| last.at_ms + 1);
        // `workers` is the number of processes that were killed while the task itself survived. The
        // value 0 is reserved for a kill of the whole task.
        let workers = match killed {
            Killed::WholeWorkload => 0,
            Killed::Children(count) => count,
        };
        // A task survives the kill of an extra program, so that counts as a killed child process.
        let workers = if workload.is_extra_program { workers.max(1) } else { workers };
        self.recent.push(MemoryKill {
            at_ms: wall_ms().max(earliest_ms),
            task: workload.task,
            service: workload.service.clone(),
            cause,
            workers,
            used: workload.used(),
        });
    }

    /// Records a kill if `counts`, the current out-of-memory counters of the workload's cgroup,
    /// show a new one. `is_fatal` means that the workload's main process was killed.
    ///
    /// Disco also stops workloads itself when the node runs low on memory. Such a workload is
    /// skipped, because its kill has been recorded already.
    pub(super) fn record_from_counters(
        &mut self,
        workload: &mut Workload,
        counts: OomCounts,
        is_fatal: bool,
    ) {
        if let Some(cause) = counts.cause_since(workload.reported_oom_counts)
            && !workload.is_being_stopped
        {
            let killed = if is_fatal {
                Killed::WholeWorkload
            } else {
                Killed::Children((counts.kills - workload.reported_oom_counts.kills) as u32)
            };
            self.add(workload, cause, killed);
            workload.reported_oom_counts = counts;
        }
    }

    /// Finds out which `workloads` the kernel's OOM killer has hit, and records those kills.
    /// `kill_count` is the machine's count of such kills since boot. Does nothing unless it has
    /// risen since the last call.
    pub(super) fn detect_kernel_kills(&mut self, kill_count: u64, workloads: &mut [Workload]) {
        let previous_count = self.last_machine_count.replace(kill_count).unwrap_or(kill_count);
        if kill_count <= previous_count {
            return;
        }
        let mut logged_pids = None;
        for workload in workloads.iter_mut().filter(|workload| !workload.is_being_stopped) {
            if workload.has_memory_controller {
                let counts = OomCounts::of(workload.group.as_deref());
                // A process that no longer exists has no start time.
                let is_main_process_gone = syscall::process_started(workload.pid).is_none();
                self.record_from_counters(workload, counts, is_main_process_gone);
                continue;
            }

            // Without the cgroup memory controller, only the kernel's log names the victims.
            let killed_pids = logged_pids.get_or_insert_with(|| {
                measure::last_killed((kill_count - previous_count) as usize)
            });
            self.record_from_kernel_log(workload, killed_pids);
        }
    }

    /// Records a kill if `killed_pids`, the victims that the kernel's log names, include processes
    /// that `workload` had at its last measurement.
    fn record_from_kernel_log(&mut self, workload: &Workload, killed_pids: &[u32]) {
        let count = killed_pids.iter().filter(|pid| workload.last_seen_pids.contains(pid)).count();
        if count == 0 {
            return;
        }
        let killed = if killed_pids.contains(&workload.pid) {
            Killed::WholeWorkload
        } else {
            Killed::Children(count as u32)
        };
        // The workload has no cgroup limit, so the whole machine must have run out of memory.
        self.add(workload, KillCause::Machine, killed);
    }
}
