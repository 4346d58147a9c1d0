//! For each service with a schedule, records when the next run is due, and how the newest runs
//! ended.
//!
//! The state stores the time of the next run. So if one or more scheduled times pass while there is
//! no leader, exactly one run starts once there is a leader again. The leader computes the time of
//! each run and writes it to the log. Members must not store times that they compute themselves,
//! because two releases may interpret a schedule differently. A node computes only the end of its
//! own task's retries, which is not part of the replicated state.

use super::declarations::no_service;
use crate::logic::{
    levels,
    state::{ClockSetBack, State, apply::CommandOutcome},
};
use disco_model::{
    base::{ids::NodeId, units::utc},
    cluster::node::NodeState,
    event::Importance,
    services::{
        schedule::ScheduledRuns,
        task::{TaskNumber, TaskRecord, TaskReport, TaskState},
    },
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Handles the scheduled run of the service `name` that is due at `due_ms`: starts it on
    /// `node`, or skips it if `node` is `None`. Then stores `next_ms` as the time of the next run.
    /// A `due_ms` of `None` only sets that time.
    ///
    /// Refuses the command unless `due_ms` is the stored time of the next run, so that no run
    /// starts twice.
    pub(in crate::logic::state) fn service_due(
        &mut self,
        name: &str,
        due_ms: Option<u64>,
        next_ms: u64,
        node: Option<NodeId>,
    ) -> CommandOutcome {
        let Some(service) = self.services.get(name) else { return no_service(name) };
        let stored_due_ms = service.runs.as_ref().and_then(|runs| runs.next_ms);
        if service.spec().schedule.is_none() || stored_due_ms != due_ms {
            return CommandOutcome::refused(
                "stale",
                format!("service `{name}` runs at another time now"),
            );
        }

        let version = service.version;
        let mut new_task = None;
        if due_ms.is_some()
            && let Some(node) = node
        {
            match self.task_place(name.to_owned(), version, node) {
                CommandOutcome::Done => new_task = Some(TaskNumber(self.last_task)),
                refused => return refused,
            }
        }

        let records_time = self.allows(levels::DEPLOY_RECORDS);
        let Some(service) = self.services.get_mut(name) else { return no_service(name) };
        let runs = service.runs.get_or_insert_default();
        runs.next_ms = Some(next_ms);
        let Some(due_ms) = due_ms else { return CommandOutcome::Done };
        let has_unfinished_run = runs.running_count() > 0;
        if let Some(task) = new_task {
            runs.begin(task, due_ms);
            if records_time {
                runs.record_time(task, self.stamp_ms);
            }
        } else if has_unfinished_run {
            let text = format!(
                "the run of {} is left out, because the one before has not ended",
                utc(due_ms)
            );
            self.event("service.updated", name, &text);
        }
        CommandOutcome::Done
    }

    /// Makes a run due at once, because a user asked for it.
    pub(super) fn run_now(&mut self, name: &str) -> CommandOutcome {
        let now = self.stamp_ms;
        let Some(service) = self.services.get_mut(name) else { return no_service(name) };
        let overlaps = service.spec().schedule.as_ref().is_some_and(|schedule| schedule.overlap);
        let runs = service.runs.get_or_insert_default();
        if runs.running_count() > 0 && !overlaps {
            return CommandOutcome::refused("invalid", format!("service `{name}` runs already"));
        }
        runs.next_ms = Some(now);
        let text = "a run begins now, because a person asked for it";
        self.event_with_importance(Some(Importance::Routine), "service.updated", name, text);
        CommandOutcome::Done
    }

    /// If the task belongs to a scheduled run and has ended, records the result of that run.
    pub(super) fn run_ended(&mut self, service: &str, seen: &TaskReport) {
        match seen.state {
            TaskState::Exited => self.end_run(service, seen.number, None),
            TaskState::Failed => self.end_run(service, seen.number, Some(&seen.error)),
            _ => {}
        }
    }

    /// If the task belongs to a scheduled run that has not ended, records that run as failed.
    pub(in crate::logic::state) fn fail_unfinished_run(
        &mut self,
        service: &str,
        task: TaskNumber,
        node: NodeId,
    ) {
        let reason = match self.nodes.get(&node) {
            None => "its node was removed".to_owned(),
            Some(node) if node.state == NodeState::Lost => format!("node {} was lost", node.name),
            Some(_) => "it was stopped".to_owned(),
        };
        self.end_run(service, task, Some(&reason));
    }

    fn end_run(&mut self, service: &str, task: TaskNumber, failure: Option<&str>) {
        let at_ms = self.stamp_ms;
        if let Some(runs) = self.services.get_mut(service).and_then(|service| service.runs.as_mut())
        {
            runs.end(task, at_ms, failure);
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the time until which a node may retry the failed task of a scheduled run: the first
    /// scheduled time after the task was placed. Returns `None` for other tasks.
    ///
    /// The task of an ended run is kept only for its log, and gets 0. Otherwise, a restarted daemon
    /// would find it failed and run it again.
    pub(super) fn retries_until_ms(&self, task: &TaskRecord) -> Option<u64> {
        let service = self.services.get(&task.service)?;
        let run = service.runs.as_ref()?.newest.iter().find(|run| run.task == task.number)?;
        if run.ended.is_some() {
            return Some(0);
        }

        // The stored time of the next run would not do, because it advances whenever a run is
        // skipped.
        service.spec().schedule.as_ref()?.next(task.placed_ms)
    }
}

impl ClockSetBack {
    /// Clears the time of the next run, so that the leader computes it again. The stored time came
    /// from a wrong clock and may be far in the future. Keeping it would skip all runs until then.
    pub(in crate::logic::state) fn correct_runs(self, runs: &mut ScheduledRuns) {
        runs.next_ms = None;
        runs.newest
            .iter_mut()
            .filter_map(|run| run.ended.as_mut())
            .for_each(|end| self.correct(&mut end.at_ms));
        runs.times.iter_mut().flatten().for_each(|time| self.correct(&mut time.began_ms));
    }
}
