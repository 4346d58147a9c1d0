//! The guard's loop: it measures, asks `victim`, and carries the answer out.
//!
//! It runs beside the supervisor, which may be waiting for a disk just when memory runs out. On an
//! idle node only the daemon's question wakes it.

use super::{
    Notice,
    growth::Growth,
    kills::Kills,
    measure,
    pressure::{Sample, Stall},
    reserve::{self, Ceiling},
    victim::{self, Role},
    workload::{GRACE_MS, Workload},
};
use crate::cgroups::groups::OomCounts;
use async_channel::Receiver;
use async_io::Timer;
use disco_model::{
    base::limits::SELF_TEST_EVERY_MS,
    cluster::memory::{KillCause, MemoryReport},
    services::migration::awaits_program,
};
use disco_os::helpers;
use futures_lite::FutureExt;
use std::{
    collections::BTreeMap,
    future::pending,
    path::PathBuf,
    time::{Duration, Instant},
};

/// The pauses between two looks: at the ceiling or while a victim ends, when memory is tight and
/// something happens, while a task grows, and if the daemon does not ask.
const URGENT_MS: u64 = 100;
const TIGHT_MS: u64 = 500;
const CHANGING_MS: u64 = 2_000;
const IDLE_MS: u64 = SELF_TEST_EVERY_MS * 3 / 2;
/// A victim that outlives SIGKILL holds up the next decision for no longer than this.
const ENDS_WITHIN_MS: u64 = 10_000;

/// The victim that has got its stop signal.
struct Ending {
    pid: u32,
    since_ms: u64,
}

pub(super) struct Guard {
    began: Instant,
    /// If not, it only measures.
    is_on: bool,
    tasks_group: Option<PathBuf>,
    slice: Option<PathBuf>,
    ceiling: Option<Ceiling>,
    workloads: Vec<Workload>,
    /// All programs that are not tasks.
    others: Option<Growth>,
    sample: Sample,
    measured_ms: u64,
    stall: Stall,
    ending: Option<Ending>,
    kills: Kills,
}

impl Guard {
    pub(super) fn new(tasks_group: Option<PathBuf>) -> Guard {
        Guard {
            began: Instant::now(),
            is_on: false,
            tasks_group,
            slice: reserve::slice(),
            ceiling: None,
            workloads: Vec::new(),
            others: None,
            sample: Sample::default(),
            measured_ms: 0,
            stall: Stall::default(),
            ending: None,
            kills: Kills::default(),
        }
    }

    pub(super) async fn run(mut self, notices: Receiver<Notice>) {
        self.switch(false);
        loop {
            let due = async {
                self.until_due().await;
                Ok(None)
            };
            let Ok(notice) = async { notices.recv().await.map(Some) }.or(due).await else { return };
            // In a stall all helper threads may be taken. Only the reading of processes needs one.
            if self.workloads.iter().all(|workload| workload.has_controller) {
                self.handle(notice);
            } else {
                self = helpers::unblock(move || {
                    self.handle(notice);
                    self
                })
                .await;
            }
        }
    }

    async fn until_due(&self) {
        if self.workloads.is_empty() || !self.is_on && self.stall.is_over() {
            return pending().await;
        }
        let after = |ms| Timer::at(self.began + Duration::from_millis(self.sample.at_ms + ms));
        let at_ceiling = async {
            let Some(ceiling) = &self.ceiling else { return pending().await };
            ceiling.reached().await;
            after(URGENT_MS).await
        };
        at_ceiling.or(after(self.pause_ms())).await;
    }

    fn pause_ms(&self) -> u64 {
        let is_changing =
            self.workloads.iter().any(|one| one.candidate.growth.is_changing(self.sample.at_ms));
        if self.ending.is_some() {
            URGENT_MS
        } else if self.sample.is_tight() && (is_changing || !self.stall.is_over()) {
            TIGHT_MS
        } else if is_changing {
            CHANGING_MS
        } else {
            IDLE_MS
        }
    }

    fn handle(&mut self, notice: Option<Notice>) {
        self.sample = measure::sample(self.began.elapsed().as_millis() as u64);
        self.stall.note(&self.sample);
        let mut asker = None;
        match notice {
            Some(Notice::Switch(is_on)) => self.switch(is_on),
            Some(Notice::Started { workload, is_adopted }) => self.add(*workload, is_adopted),
            Some(Notice::Ended { pid, counts, is_killed }) => self.remove(pid, counts, is_killed),
            Some(Notice::Report(answer)) => asker = Some(answer),
            None => {}
        }
        self.kills.search(self.sample.kernel_kills, &mut self.workloads);
        // Page cache alone can keep the tasks at their ceiling. Such a look must be cheap.
        let is_stale = self.sample.at_ms - self.measured_ms >= CHANGING_MS;
        if asker.is_some() || is_stale || self.sample.is_tight() {
            self.measure();
        }
        if self.is_on {
            self.act();
        }
        if let Some(slice) = &self.slice
            && (is_stale || asker.is_some())
        {
            reserve::protect_units(slice);
        }
        if let Some(asker) = asker {
            let _ = asker.try_send(self.report());
        }
    }

    fn switch(&mut self, is_on: bool) {
        self.is_on = is_on;
        self.ending = None;
        if let Some(group) = &self.tasks_group {
            reserve::lift_ceiling(group);
            self.ceiling = if is_on { Ceiling::new(group) } else { None };
        }
    }

    fn add(&mut self, mut workload: Workload, is_adopted: bool) {
        let mut used = 0;
        let counts = OomCounts::of(workload.group.as_deref());
        if is_adopted {
            // Its size is no growth, and an earlier runner has reported its kills.
            used = workload.measure();
        } else {
            self.kills.count(&mut workload, counts, false);
        }
        workload.candidate.growth = Growth::new(self.sample.at_ms, used);
        workload.counts = counts;
        self.workloads.push(workload);
    }

    fn remove(&mut self, pid: u32, counts: OomCounts, is_killed: bool) {
        let Some(index) = self.workloads.iter().position(|one| one.pid == pid) else { return };
        self.kills.count(&mut self.workloads[index], counts, is_killed);
        self.kills.search(self.sample.kernel_kills, &mut self.workloads);
        let ended = self.workloads.swap_remove(index);
        if !ended.is_ending {
            return;
        }
        self.ending = None;
        self.stall = Stall::default();
        // A second victim needs new evidence. But a build goes first even if it is not the cause,
        // and a program beside a task may have left its files in that task's tmpfs.
        if ended.candidate.role != Role::Build {
            for workload in self.workloads.iter_mut().filter(|one| one.task != ended.task) {
                workload.candidate.growth.settle();
            }
        }
    }

    fn measure(&mut self) {
        let now_ms = self.sample.at_ms;
        let is_stalling = !self.stall.is_over();
        let mut rest = self.sample.anonymous;
        for workload in &mut self.workloads {
            let used = workload.measure();
            workload.candidate.growth.note(now_ms, used, is_stalling);
            rest = rest.saturating_sub(used);
        }
        let others = self.others.get_or_insert_with(|| Growth::new(now_ms, rest));
        others.note(now_ms, rest, is_stalling);
        self.measured_ms = now_ms;
    }

    fn act(&mut self) {
        if self.sample.memory.swap_free > 0 {
            let pinned = self.workloads.iter().filter(|one| !one.may_swap());
            self.sample = self.sample.with_usable_swap(pinned.map(Workload::used).sum());
        }
        let now_ms = self.sample.at_ms;
        self.ending.take_if(|ending| now_ms - ending.since_ms > ENDS_WITHIN_MS);
        if let Some(Ending { pid, since_ms }) = self.ending
            && let Some(victim) = self.workloads.iter().find(|one| one.pid == pid)
        {
            let grows_on = victim.candidate.growth.rose_ms > since_ms;
            if now_ms - since_ms >= GRACE_MS || grows_on && self.sample.is_at_end() {
                victim.kill();
            }
        } else if let Some(pid) = self.stop_victim() {
            self.ending = Some(Ending { pid, since_ms: now_ms });
        } else if let Some(ceiling) = &self.ceiling {
            ceiling.adjust(&self.sample);
        }
    }

    fn stop_victim(&mut self) -> Option<u32> {
        let mut running: Vec<_> = self.workloads.iter_mut().filter(|one| !one.is_ending).collect();
        let candidates: Vec<_> = running.iter().map(|one| &one.candidate).collect();
        let stall_ms = self.stall.length_ms();
        let index = victim::choose(&self.sample, stall_ms, &candidates, self.others.as_ref()?)?;
        let victim = running.swap_remove(index);
        victim.stop();
        self.kills.add(victim, KillCause::Guard, 0);
        log::warn!(
            "stopping {}.{}, which uses {} MiB: {} MiB of memory are left, after a stall of \
             {stall_ms} ms",
            victim.service,
            victim.task.0,
            victim.used() >> 20,
            self.sample.left() >> 20
        );
        Some(victim.pid)
    }

    fn report(&mut self) -> MemoryReport {
        let mut tasks = BTreeMap::new();
        // A program of `disco exec` says nothing about what the next task will need.
        let counts = |one: &&Workload| !one.is_beside || awaits_program(&one.service);
        for workload in self.workloads.iter().filter(counts) {
            *tasks.entry(workload.task).or_default() += workload.used();
        }
        MemoryReport {
            tasks: tasks.into_iter().collect(),
            is_stalling: self.stall.is_reported(self.sample.at_ms),
            kills: self.kills.recent(),
        }
    }
}
