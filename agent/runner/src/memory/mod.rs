//! The memory guard, a user-space OOM killer like earlyoom. It measures the memory that tasks use,
//! and stops one before the machine freezes. The modules `pressure` and `victim` make the
//! decisions, and the others talk to the kernel.

mod guard;
mod kills;
mod measure;
mod pressure;
mod reserve;
#[cfg(test)]
mod tests;
mod victim;
mod workload;

pub(crate) use workload::Workload;

use crate::cgroups::groups::{Cgroups, OomCounts};
use async_channel::Sender;
use disco_model::cluster::memory::MemoryReport;

enum GuardMessage {
    SetEnabled(bool),
    Started { workload: Box<Workload>, is_adopted: bool },
    Ended { pid: u32, counts: OomCounts, is_killed: bool },
    Report(Sender<MemoryReport>),
}

#[derive(Clone)]
pub(crate) struct GuardHandle(Sender<GuardMessage>);

impl GuardHandle {
    /// Returns a handle to a new memory guard, and the future that runs the guard.
    pub(crate) fn new(
        cgroups: Option<&Cgroups>,
    ) -> (GuardHandle, impl Future<Output = ()> + use<>) {
        let (notices, received) = async_channel::unbounded();
        let guard = guard::Guard::new(cgroups.map(|cgroups| cgroups.of_all_tasks().to_owned()));
        (GuardHandle(notices), guard.run(received))
    }

    /// Turns the memory guard on or off. The guard is off until a daemon sends the setting.
    pub(crate) fn switch(&self, is_on: bool) {
        self.send(GuardMessage::SetEnabled(is_on));
    }

    /// Returns when the guard is off, and has lifted the tasks' `memory.high` limit.
    pub(crate) async fn switch_off(&self) {
        self.switch(false);
        self.report().await;
    }

    /// Tells the guard to watch a workload. `is_adopted` means that an earlier runner started the
    /// workload.
    pub(crate) fn started(&self, workload: Box<Workload>, is_adopted: bool) {
        self.send(GuardMessage::Started { workload, is_adopted });
    }

    /// Tells the guard that a workload has exited. `counts` are its cgroup's final counters.
    /// `is_killed` means that the kernel killed its first process.
    pub(crate) fn ended(&self, pid: u32, counts: OomCounts, is_killed: bool) {
        self.send(GuardMessage::Ended { pid, counts, is_killed });
    }

    /// Like [`GuardHandle::ended`], for an extra program such as one of `disco exec`. Its task
    /// lives on, so a kill by the kernel is recorded as the kill of a child process.
    pub(crate) fn extra_program_ended(&self, pid: u32, counts: OomCounts) {
        self.send(GuardMessage::Ended { pid, counts, is_killed: false });
    }

    pub(crate) async fn report(&self) -> MemoryReport {
        let (answer, report) = async_channel::bounded(1);
        self.send(GuardMessage::Report(answer));
        report.recv().await.unwrap_or_default()
    }

    fn send(&self, notice: GuardMessage) {
        // This fails only while the runner ends.
        let _ = self.0.try_send(notice);
    }
}
