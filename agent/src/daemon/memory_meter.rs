//! Measures how much memory the machine has left and how much each task uses, and reports this to
//! the node's decision logic (the *replica*). The tasks' figures come from the *runner*, the
//! separate process that runs the containers.

use crate::drivers::{inbox::ReplicaHandle, runtime::exec::RunnerHandle};
use async_io::Timer;
use disco_model::{
    cluster::{
        memory::{KILL_KEPT_MS, KILLS_MAX, MemoryKill, MemoryReport},
        node_memory::NodeMemory,
    },
    io::Input,
    services::{runner::TaskUsage, task::TaskNumber},
};
use disco_os::{machine, wall_clock};
use proto::with_timeout;
use smol::channel::Receiver;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// How many measurements are taken in quick succession after a task has started.
const QUICK_MEASUREMENTS: u32 = 8;
const QUICK_EVERY: Duration = Duration::from_secs(1);
const ANSWERS_WITHIN: Duration = Duration::from_secs(2);
/// How long to wait before repeating a request that the runner has rejected. An older runner logs
/// each request that it does not know.
const OLD_RUNNER_ASKED_EVERY: Duration = Duration::from_secs(60);

pub(super) struct MemoryMeter {
    runner: Arc<RunnerHandle>,
    replica: ReplicaHandle,
    task_starts: Receiver<()>,
    quick_left: u32,
    refused_at: Option<Instant>,
    /// The runner's last report, which is used again while the runner does not answer.
    last: MemoryReport,
}

impl MemoryMeter {
    pub(super) fn new(
        runner: Arc<RunnerHandle>,
        replica: ReplicaHandle,
        task_starts: Receiver<()>,
    ) -> MemoryMeter {
        MemoryMeter {
            runner,
            replica,
            task_starts,
            quick_left: 0,
            refused_at: None,
            last: MemoryReport::default(),
        }
    }

    /// Reports the memory of the machine and of each task to this node's cluster logic. If the
    /// runner (the process that runs tasks) does not answer, its last report is used again.
    pub(super) async fn measure(&mut self) {
        let answer = with_timeout(ANSWERS_WITHIN, self.ask_runner()).await;
        let machine = machine::memory_state();
        match answer {
            // Keep the recent out-of-memory kills, which the runner forgets when it restarts.
            Some(Some(report)) => {
                self.last = with_earlier_kills(report, &self.last.kills, wall_clock::wall_ms())
            }
            // The request failed, so the last report stays.
            Some(None) => {}

            // The runner timed out. If no memory is left, assume that the machine is stalling.
            None => self.last.is_stalling = machine.usable_bytes() == 0,
        }
        if machine.total > 0 {
            let memory = NodeMemory { machine, runner: self.last.clone() };
            self.replica.report(Input::Memory(Box::new(memory)));
        }
    }

    /// Measures the memory several times in quick succession after each start of a task, because
    /// the next step of an update may soon need the figures. Never returns, and may be dropped at
    /// any time.
    pub(super) async fn follow_starts(&mut self) {
        loop {
            if self.quick_left == 0 || !self.task_starts.is_empty() {
                if self.task_starts.recv().await.is_err() {
                    return std::future::pending().await;
                }
                self.quick_left = QUICK_MEASUREMENTS;
            }
            Timer::after(QUICK_EVERY).await;
            self.quick_left -= 1;
            self.measure().await;
        }
    }

    /// Gets the tasks' memory use from the runner. If the runner rejects that request, as older
    /// ones do, falls back to the figures of `disco top`, and does not try again for a while.
    /// Returns `None` if the fallback fails too.
    async fn ask_runner(&mut self) -> Option<MemoryReport> {
        let should_ask = self.refused_at.is_none_or(|at| at.elapsed() >= OLD_RUNNER_ASKED_EVERY);
        if should_ask {
            // Try twice, because a current runner also drops a connection while it is being
            // upgraded.
            for _ in 0..2 {
                if let Ok(report) = self.runner.memory().await {
                    return Some(report);
                }
            }
            self.refused_at = Some(Instant::now());
        }
        // An old runner (up to commit 5608299a) has only the usage figures that `disco top` shows.
        // They name each task as `SERVICE.NUMBER`.
        let memory_by_number = |usage: &TaskUsage| {
            Some((TaskNumber(usage.task.rsplit_once('.')?.1.parse().ok()?), usage.memory))
        };
        let tasks =
            self.runner.usage().await.ok()?.tasks.iter().filter_map(memory_by_number).collect();
        Some(MemoryReport { tasks, ..MemoryReport::default() })
    }
}

/// Adds the recent out-of-memory kills from `earlier` that the report lacks. The runner forgets its
/// kills when it exits or restarts.
fn with_earlier_kills(
    mut report: MemoryReport,
    earlier: &[MemoryKill],
    wall_ms: u64,
) -> MemoryReport {
    let is_forgotten = |kill: &&MemoryKill| {
        wall_ms.abs_diff(kill.at_ms) < KILL_KEPT_MS
            && report.kills.iter().all(|known| known.at_ms != kill.at_ms)
    };
    let mut kills: Vec<MemoryKill> = earlier.iter().filter(is_forgotten).cloned().collect();
    kills.append(&mut report.kills);
    report.kills = kills.split_off(kills.len().saturating_sub(KILLS_MAX));
    report
}
