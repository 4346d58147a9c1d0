//! Tells the replica what the machine has left of its memory, and what each task uses.

use crate::drivers::{inbox::ReplicaHandle, runtime::exec::RunnerHandle};
use async_io::Timer;
use disco_model::{
    cluster::{memory::MemoryReport, node_memory::NodeMemory},
    io::Input,
    services::{runner::TaskUsage, task::TaskNumber},
};
use disco_os::machine;
use proto::with_timeout;
use smol::channel::Receiver;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// After a task has started, so many measurements follow quickly. The next update may come soon.
const QUICK_MEASUREMENTS: u32 = 8;
const QUICK_EVERY: Duration = Duration::from_secs(1);
const ANSWERS_WITHIN: Duration = Duration::from_secs(2);
/// An older runner logs each request that it does not know.
const OLD_RUNNER_ASKED_EVERY: Duration = Duration::from_secs(60);

pub(super) struct MemoryMeter {
    runner: Arc<RunnerHandle>,
    replica: ReplicaHandle,
    task_starts: Receiver<()>,
    quick_left: u32,
    refused_at: Option<Instant>,
    /// It stands in while the runner does not answer.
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

    pub(super) async fn measure(&mut self) {
        if let Some(Some(report)) = with_timeout(ANSWERS_WITHIN, self.ask_runner()).await {
            self.last = report;
        }
        let machine = machine::memory_state();
        if machine.total > 0 {
            let memory = NodeMemory { machine, runner: self.last.clone() };
            self.replica.report(Input::Memory(Box::new(memory)));
        }
    }

    /// Measures after each start of a task. It never returns, and may be dropped at any time.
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

    async fn ask_runner(&mut self) -> Option<MemoryReport> {
        if self.refused_at.is_none_or(|at| at.elapsed() >= OLD_RUNNER_ASKED_EVERY) {
            match self.runner.memory().await {
                Ok(report) => return Some(report),
                Err(_) => self.refused_at = Some(Instant::now()),
            }
        }
        // The runner of 5608299a and earlier has only the figures of `disco top`.
        let numbered = |usage: &TaskUsage| {
            Some((TaskNumber(usage.task.rsplit_once('.')?.1.parse().ok()?), usage.memory))
        };
        let tasks = self.runner.usage().await.ok()?.tasks.iter().filter_map(numbered).collect();
        Some(MemoryReport { tasks, ..MemoryReport::default() })
    }
}
