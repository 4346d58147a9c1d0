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
};
use disco_os::{machine, wall_clock};
use proto::with_timeout;
use smol::channel::Receiver;
use std::{sync::Arc, time::Duration};

/// How many measurements are taken in quick succession after a task has started.
const QUICK_MEASUREMENTS: u32 = 8;
const QUICK_EVERY: Duration = Duration::from_secs(1);
const ANSWERS_WITHIN: Duration = Duration::from_secs(2);

pub(super) struct MemoryMeter {
    runner: Arc<RunnerHandle>,
    replica: ReplicaHandle,
    task_starts: Receiver<()>,
    quick_left: u32,
    /// The runner's last report, which is used again while the runner does not answer.
    last: MemoryReport,
}

impl MemoryMeter {
    pub(super) fn new(
        runner: Arc<RunnerHandle>,
        replica: ReplicaHandle,
        task_starts: Receiver<()>,
    ) -> MemoryMeter {
        MemoryMeter { runner, replica, task_starts, quick_left: 0, last: MemoryReport::default() }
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

    /// Gets the tasks' memory use from the runner. Tries twice, because a runner drops its
    /// connections while it is being upgraded.
    async fn ask_runner(&self) -> Option<MemoryReport> {
        match self.runner.memory().await {
            Ok(report) => Some(report),
            Err(_) => self.runner.memory().await.ok(),
        }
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
