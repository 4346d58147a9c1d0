//! Notices the kernel's kills for lack of memory, and keeps the recent ones for the daemon.

use super::{measure, workload::Workload};
use crate::cgroups::groups::OomCounts;
use disco_model::cluster::memory::{KILL_KEPT_MS, KILLS_MAX, KillCause, MemoryKill};
use disco_os::{syscall, wall_clock::wall_ms};

#[derive(Default)]
pub(super) struct Kills {
    recent: Vec<MemoryKill>,
    /// The machine's count at the last search.
    of_machine: Option<u64>,
}

impl Kills {
    pub(super) fn recent(&mut self) -> Vec<MemoryKill> {
        self.recent.retain(|kill| wall_ms().abs_diff(kill.at_ms) < KILL_KEPT_MS);
        self.recent.clone()
    }

    /// Records an out-of-memory kill. `workers` is the number of killed worker processes, or 0 if
    /// the whole workload is killed.
    pub(super) fn add(&mut self, workload: &Workload, cause: KillCause, workers: u32) {
        if self.recent.len() == KILLS_MAX {
            self.recent.remove(0);
        }
        self.recent.push(MemoryKill {
            at_ms: wall_ms().max(self.recent.last().map_or(0, |last| last.at_ms + 1)),
            task: workload.task,
            service: workload.service.clone(),
            cause,
            workers: workers.max(workload.is_beside.into()),
            used: workload.used(),
        });
    }

    /// Adds what is new in the counts of a workload's group. `is_fatal`: its first process is among
    /// the victims.
    pub(super) fn count(&mut self, workload: &mut Workload, counts: OomCounts, is_fatal: bool) {
        if let Some(cause) = counts.cause_since(workload.counts)
            && !workload.is_ending
        {
            let workers = if is_fatal { 0 } else { counts.kills - workload.counts.kills };
            self.add(workload, cause, workers as u32);
            workload.counts = counts;
        }
    }

    /// Finds the victims, if the machine's count of kills has risen.
    pub(super) fn search(&mut self, of_machine: u64, workloads: &mut [Workload]) {
        let before = self.of_machine.replace(of_machine).unwrap_or(of_machine);
        if of_machine <= before {
            return;
        }
        let mut logged = None;
        for workload in workloads.iter_mut().filter(|workload| !workload.is_ending) {
            if workload.has_controller {
                let counts = OomCounts::of(workload.group.as_deref());
                let is_fatal = syscall::process_started(workload.pid).is_none();
                self.count(workload, counts, is_fatal);
                continue;
            }
            let killed =
                logged.get_or_insert_with(|| measure::last_killed((of_machine - before) as usize));
            let own = killed.iter().filter(|pid| workload.seen.contains(pid)).count();
            if own > 0 {
                let workers = if killed.contains(&workload.pid) { 0 } else { own as u32 };
                self.add(workload, KillCause::Machine, workers);
            }
        }
    }
}
