//! What the guard measures and may end as a whole: a task, or a program that runs beside one.
//! A program of `disco exec` that takes all memory must not cost its task's life.

use super::{
    growth::Growth,
    measure,
    victim::{Candidate, Role},
};
use crate::{
    cgroups::groups::{self, OomCounts},
    record::{StopRequest, TaskFile},
};
use async_channel::Sender;
use disco_model::{base::units, services::task::TaskNumber};
use disco_os::syscall::{self, ProcessHandle, SIGKILL, SIGTERM};
use std::{fs, path::PathBuf};

/// The most time between the stop signal and SIGKILL.
pub(crate) const GRACE_MS: u64 = 3_000;

pub(crate) struct Workload {
    pub(super) task: TaskNumber,
    pub(super) service: String,
    /// Its first process.
    pub(super) pid: u32,
    pub(super) is_beside: bool,
    pub(super) candidate: Candidate,
    /// The kills that have been reported.
    pub(super) counts: OomCounts,
    /// Without the memory controller: its processes at the last measurement.
    pub(super) seen: Vec<u32>,
    /// The guard has told it to stop.
    pub(super) is_ending: bool,
    pub(super) has_controller: bool,
    pub(super) group: Option<PathBuf>,
    tmpfs: Vec<String>,
    signal: u32,
    grace_ms: u64,
    stop: Sender<StopRequest>,
}

impl Workload {
    pub(crate) fn of_task(task: &TaskFile, stop: Sender<StopRequest>) -> Workload {
        let spec = &task.order.spec;
        let group = task.cgroup.as_ref().map(PathBuf::from);
        let mut workload = Workload::beside(task, task.pid, group, stop);
        workload.is_beside = false;
        workload.candidate.oom_score_adj = spec.oom_score_adj().unwrap_or(0);
        workload.signal = spec.stop_signal;
        workload.grace_ms = spec.stop_timeout_ms.min(GRACE_MS);
        workload.candidate.role =
            if spec.data().next().is_some() { Role::WithData } else { Role::Stateless };
        if let Some(container) = &spec.container {
            let is_own = |path: &String| container.mounts.iter().all(|mount| mount.path != *path);
            let others = container.tmpfs.iter().filter(|path| *path != "/dev/shm").cloned();
            workload.tmpfs = others.chain(["/dev/shm".into()]).filter(is_own).collect();
        }
        workload
    }

    /// A build, or a program of `disco exec` or `disco run`.
    pub(crate) fn beside(
        task: &TaskFile,
        pid: u32,
        group: Option<PathBuf>,
        stop: Sender<StopRequest>,
    ) -> Workload {
        let spec = &task.order.spec;
        Workload {
            task: task.number(),
            service: task.order.service.clone(),
            pid,
            is_beside: true,
            candidate: Candidate {
                role: if spec.builds_on.is_some() { Role::Build } else { Role::Stateless },
                oom_score_adj: 0,
                growth: Growth::new(0, 0),
            },
            counts: OomCounts::default(),
            seen: vec![pid],
            is_ending: false,
            has_controller: group.as_ref().is_some_and(|group| group.join("memory.stat").exists()),
            group,
            tmpfs: Vec::new(),
            signal: SIGTERM as u32,
            grace_ms: GRACE_MS,
            stop,
        }
    }

    pub(super) fn used(&self) -> u64 {
        self.candidate.growth.used
    }

    pub(super) fn measure(&mut self) -> u64 {
        let files = self.tmpfs.iter().map(|path| measure::of_tmpfs(self.pid, path)).sum();
        match &self.group {
            Some(group) if self.has_controller => measure::of_group(group, files),
            _ => {
                self.seen = self.processes();
                measure::of_processes(&self.seen) + files
            }
        }
    }

    pub(super) fn may_swap(&self) -> bool {
        self.group.as_deref().is_none_or(measure::may_swap)
    }

    fn processes(&self) -> Vec<u32> {
        self.group.as_deref().map_or_else(|| measure::family(self.pid), groups::members)
    }

    pub(super) fn stop(&mut self) {
        self.is_ending = true;
        // If the kernel cannot wait for the end of the grace, it must make the same choice.
        for pid in self.processes() {
            let _ = fs::write(format!("/proc/{pid}/oom_score_adj"), "1000");
        }
        let used = units::size(self.used() >> 20 << 20);
        let why =
            format!("stopped: the machine was running out of memory, and it had grown to {used}");
        // If the channel is full, it is being stopped already.
        let _ = self.stop.try_send(StopRequest {
            signal: self.signal,
            timeout_ms: self.grace_ms,
            failure: Some(why),
            drains: false,
        });
    }

    /// Unlike an ordinary stop, this does not wait for a disk.
    pub(super) fn kill(&self) {
        if self.group.as_deref().is_none_or(|group| groups::kill(group).is_err()) {
            let open = |pid| ProcessHandle::open(pid, syscall::process_started(pid)?).ok()?;
            for process in self.processes().into_iter().filter_map(open) {
                let _ = process.signal(SIGKILL);
            }
        }
    }
}
