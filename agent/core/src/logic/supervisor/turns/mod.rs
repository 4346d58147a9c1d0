//! Carries out a device's turns (`model::services::task::turn`): stops the former tasks, starts the
//! new ones, judges them, and returns to the former ones if one fails.
//!
//! The device acts on a stage only once that is on its disk. So after a power cut, it never starts a
//! former task that it had given up. All times are the device's own running time.

mod links;
mod roles;
mod verdict;

use super::TaskSupervisor;
use crate::logic::task::SupervisedTask;
use disco_model::services::task::{
    TaskNumber, TaskReport, TaskState,
    turn::{TurnOrder, TurnProgress, TurnReport, TurnStage},
};
use std::collections::BTreeMap;

/// The time that a part has spent is stored in steps of this length.
const STORE_TIME_EVERY_MS: u64 = 30_000;

/// The parts of all turns, by their new tasks.
#[derive(Default)]
pub(super) struct Turns {
    parts: BTreeMap<TaskNumber, Part>,
    /// A stage or a time has changed, and is not on the disk yet.
    is_unsaved: bool,
}

#[derive(Default)]
struct Part {
    /// What the device has decided, and stores.
    progress: TurnProgress,
    /// The stage that is on the disk.
    stage: TurnStage,
    /// Since when the part's clock has been running, which `progress` lacks so far.
    clock_since: Option<u64>,
    /// The new task's program has run, or may have run under an earlier daemon.
    may_have_run: bool,
}

impl Part {
    /// Goes on with a part that an earlier daemon has begun. The time that it has not stored is
    /// rounded up, so that a version which keeps rebooting the device still reaches its deadline.
    fn resume(mut progress: TurnProgress) -> Part {
        let stage = progress.report.stage;
        let has_begun = stage != TurnStage::Waiting;
        progress.report.is_disturbed |= has_begun;
        progress.spent_ms += if has_begun { STORE_TIME_EVERY_MS } else { 0 };
        Part { progress, stage, clock_since: None, may_have_run: has_begun }
    }

    fn spent_ms(&self, now: u64) -> u64 {
        self.progress.spent_ms + self.clock_since.map_or(0, |since| now - since)
    }
}

/// A part with its order and its tasks.
#[derive(Clone, Copy)]
struct PartView<'a> {
    number: TaskNumber,
    part: &'a Part,
    order: &'a TurnOrder,
    new: &'a SupervisedTask,
    /// `None`: there is no former task, or the leader has stopped it.
    former: Option<&'a SupervisedTask>,
}

impl TaskSupervisor {
    /// Takes over the turns that were stored with the orders.
    pub(crate) fn resume_turns(&mut self, stored: &BTreeMap<TaskNumber, TurnProgress>) {
        let parts =
            stored.iter().map(|(number, progress)| (*number, Part::resume(progress.clone())));
        self.turns.parts = parts.collect();
    }

    /// Adds the parts that new orders have brought, and drops those that they lack.
    pub(super) fn adopt_turns(&mut self) {
        let mut known = std::mem::take(&mut self.turns.parts);
        for order in self.orders.values().filter(|order| order.should_run) {
            let Some(turn) = &order.turn else { continue };
            let part = known.remove(&order.number).unwrap_or_else(|| {
                Part::resume(TurnProgress { report: turn.reported.clone(), spent_ms: 0 })
            });
            self.turns.parts.insert(order.number, part);
        }
    }

    /// Returns what must be stored with the orders.
    pub(crate) fn turn_progress(&self) -> BTreeMap<TaskNumber, TurnProgress> {
        self.turns.parts.iter().map(|(number, part)| (*number, part.progress.clone())).collect()
    }

    /// Records that `turn_progress` is on the disk, or cannot be written there.
    pub(crate) fn handle_turns_saved(&mut self) {
        self.turns.is_unsaved = false;
        for part in self.turns.parts.values_mut() {
            part.stage = part.progress.report.stage;
        }
    }

    /// Records that a report has not reached the leader.
    pub(crate) fn handle_lost_contact(&mut self) {
        for part in self.turns.parts.values_mut() {
            part.progress.report.is_disturbed = true;
        }
    }

    pub(crate) fn has_turns(&self) -> bool {
        !self.turns.parts.is_empty()
    }

    fn may_advance_turns(&self) -> bool {
        self.has_listed_tasks_on_disk && self.are_orders_trusted && !self.turns.is_unsaved
    }

    /// Decides the next stage of each part. Returns whether `turn_progress` must be stored.
    pub(crate) fn advance_turns(&mut self, now: u64) -> bool {
        if !self.may_advance_turns() {
            return false;
        }
        self.wind_turn_clocks(now);
        let steps =
            Vec::from_iter(self.views().into_iter().flat_map(|it| verdict::decide(&it, now)));
        for verdict::Step { number, stage, failure } in steps {
            let part = self.turns.parts.get_mut(&number).expect("the step is for a part");
            if stage == TurnStage::Worked {
                (part.progress.spent_ms, part.clock_since) = (0, Some(now));
            }
            part.progress.report.stage = stage;
            part.progress.report.failure = failure;
            self.turns.is_unsaved = true;
            if stage == TurnStage::Trying {
                self.inherit_stability(number);
            }
        }
        self.turns.is_unsaved
    }

    fn inherit_stability(&mut self, number: TaskNumber) {
        let Some(view) = self.view(number).filter(|view| view.order.part.was_down) else { return };
        let Some(former) = view.former.map(|task| task.stability.clone()) else { return };
        self.tasks.entry(number).and_modify(|task| task.stability.inherit(&former));
    }

    /// Starts and stops the parts' clocks.
    fn wind_turn_clocks(&mut self, now: u64) {
        let views = self.views().into_iter().flatten();
        let clocks =
            Vec::from_iter(views.map(|it| (it.number, it.is_clock_running(), it.has_run())));
        for (number, is_running, has_run) in clocks {
            let part = self.turns.parts.get_mut(&number).expect("the view is of a part");
            let spent_ms = part.spent_ms(now);
            let is_due =
                spent_ms / STORE_TIME_EVERY_MS > part.progress.spent_ms / STORE_TIME_EVERY_MS;
            if is_due || !is_running {
                (part.progress.spent_ms, part.clock_since) = (spent_ms, None);
            }
            if is_running {
                part.clock_since.get_or_insert(now);
            }
            part.may_have_run = has_run;
            self.turns.is_unsaved |= is_due;
        }
    }

    /// Returns when `advance_turns` must look again, even without an event. `now` is the time of its
    /// last look.
    pub(super) fn turns_change_at(&self, now: u64) -> Option<u64> {
        if !self.may_advance_turns() {
            return None;
        }
        let times = self.views().into_iter().flatten().flat_map(|view| {
            let stored_ms = view.part.progress.spent_ms;
            let next_store_ms = (stored_ms / STORE_TIME_EVERY_MS + 1) * STORE_TIME_EVERY_MS;
            let limits = view.limits_ms().into_iter().chain([next_store_ms]);
            let of_clock = limits
                .filter_map(move |ms| Some(view.part.clock_since? + ms.checked_sub(stored_ms)?));
            of_clock.chain(view.watch_ends_at())
        });
        times.filter(|at| *at > now).min()
    }

    fn view(&self, number: TaskNumber) -> Option<PartView<'_>> {
        let order = self.orders.get(&number)?.turn.as_deref()?;
        let is_wanted =
            |former: &TaskNumber| self.orders.get(former).is_some_and(|it| it.should_run);
        let former = order.part.replaces.filter(is_wanted).and_then(|it| self.tasks.get(&it));
        Some(PartView {
            number,
            part: self.turns.parts.get(&number)?,
            order,
            new: self.tasks.get(&number)?,
            former: former.map(Box::as_ref),
        })
    }

    /// Returns the parts of each turn. A project has one turn at a time.
    fn views(&self) -> Vec<Vec<PartView<'_>>> {
        let mut by_project = BTreeMap::<_, Vec<_>>::new();
        for view in self.turns.parts.keys().filter_map(|number| self.view(*number)) {
            by_project.entry(view.project()).or_default().push(view);
        }
        by_project.into_values().collect()
    }

    /// Adds the stage of its part to the `report` about a task, and shows a task that a turn has
    /// given up as ended.
    pub(super) fn add_turn_to_report(&self, task: &SupervisedTask, report: &mut TaskReport) {
        let stage_of_part = |number: &TaskNumber| Some(self.turns.parts.get(number)?.stage);
        if !task.runs()
            && task
                .role
                .replaced_by
                .as_ref()
                .and_then(stage_of_part)
                .is_some_and(TurnStage::has_worked)
        {
            report.state = TaskState::Exited;
        }

        let Some(part) = self.turns.parts.get(&report.number) else { return };
        let mut stage = part.stage;
        // The leader ends the turn when it hears of the outcome, and its orders then no longer say
        // that the former task must wait for the new one, or take its files back.
        if stage == TurnStage::Returned {
            if self.view(report.number).is_some_and(|view| view.has_returned()) {
                report.state = TaskState::Failed;
                report.error = part.progress.report.failure.clone().unwrap_or_default();
            } else {
                stage = TurnStage::Trying;
            }
        }
        let outcome =
            if stage.has_failed() { part.progress.report.clone() } else { TurnReport::default() };
        report.turn = Some(Box::new(TurnReport { stage, ..outcome }));
    }
}
