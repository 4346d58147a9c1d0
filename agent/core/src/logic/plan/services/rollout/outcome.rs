//! Decides whether the rolling update of a service has succeeded or failed. A task (replica) is
//! *up* if it is running and healthy, has finished successfully, or is paused.

use super::ServicePlan;
use crate::logic::{
    levels,
    plan::{
        PlanInput,
        services::{
            first_starts, migrations,
            task_status::{fails_slowly, has_failed},
        },
    },
    state::{bounded, is_out_of_tries},
};
use disco_model::{
    base::limits::EVENT_TEXT_BYTES_MAX,
    command::Command,
    services::{
        service_record::Rollout,
        task::{TaskRecord, TaskState},
        task_note::TaskNote,
    },
};

impl<'a> ServicePlan<'a> {
    /// Checks whether the service's rollout has succeeded or failed. Skips the check if the service
    /// is stopped or about to restart, or if its tasks are only just resuming after a shortage of
    /// nodes. Also tells the user what a starting service waits for.
    pub(super) fn check_progress(&mut self) {
        let state = self.input.state;
        let service = self.service;

        // After `disco start`, a service may wait for a dependency. Report that only outside an
        // update, because an update's waits are reported by an earlier step.
        if service.rollout == Rollout::Done
            && let Some((_dependency, reason)) = state.waits_to_start(service)
        {
            self.wait_reasons.push(reason);
        }

        let is_stopped_by_user = service.manual_stop.is_some();
        if is_stopped_by_user {
            return;
        }

        // To begin replicating a volume to a second node (mirroring), the service must restart once
        // more. The rollout is not complete before that.
        if crate::logic::plan::mirrors::is_about_to_restart(self.input, service.spec()) {
            return;
        }

        // A cluster can be configured to put all tasks on hold while too few nodes are alive. When
        // such a hold has just ended, give the tasks time to resume.
        let is_on_hold = |task: &&TaskRecord| task.last_report.state == TaskState::Held;
        let is_hold_over = state.hold_for_too_few_nodes().is_none();
        let is_resuming = is_hold_over && self.tasks_to_keep.iter().any(is_on_hold);
        if is_resuming {
            return;
        }
        self.check_rollout();
    }

    /// Decides whether the rollout of the newest version has succeeded (`Done`) or failed
    /// (`Stopped`), and if so, adds the command that records the result. A failed rollout can still
    /// succeed later, if all its tasks come up.
    fn check_rollout(&mut self) {
        let service = self.service;
        if service.rollout == Rollout::Done {
            return;
        }
        let is_complete = self.is_rollout_complete();
        let has_run_nowhere = self.postpone_absent_nodes();
        if is_complete && !has_run_nowhere {
            return self.end_rollout(Rollout::Done);
        }
        if service.rollout != Rollout::InProgress {
            return;
        }
        self.check_failure();
    }

    /// Fails the update that is in progress, or suspends it, if there is a reason to.
    pub(super) fn check_failure(&mut self) {
        let service = self.service;

        // An update can require a backup of its volumes and a database migration. It fails if one of
        // those fails, or if its own tasks do.
        let backup_failure = service.backups_before_update().required_backup_failure();
        let failure = match backup_failure.or_else(|| migrations::failure(self.input, service)) {
            Some(reason) => Some((reason, None)),
            None if self.follow_turns() => return,
            None => self.failure(),
        };
        match failure {
            // A rollback must not interrupt a database that is initializing a new volume.
            Some(_) if first_starts::postpones_failure(self.input, service) => {}
            Some((reason, on_late_node)) => self.fail_rollout(&reason, on_late_node),
            None => self.suspend_if_idle(),
        }
    }

    /// Returns whether enough tasks of the newest version are up and working, and no old task or
    /// pending database migration is left.
    fn is_rollout_complete(&self) -> bool {
        let service = self.service;

        // The cluster counts as full if some replicas cannot be placed (each has a wait reason),
        // this round of scheduling has found nothing to do, and no task is about to free resources.
        let has_waiting_replicas = !self.wait_reasons.is_empty();
        let is_plan_idle = self.commands.is_empty();
        let is_no_task_stopping =
            || self.input.state.tasks_of(&service.name).all(|task| task.should_run);
        let is_cluster_full = has_waiting_replicas && is_plan_idle && is_no_task_stopping();

        // Autoscaling may ask for more tasks than fit. That is not a failure of the new version, so
        // in a full cluster the minimum of the range is enough.
        let replicas_min = match service.spec().replica_range() {
            Some(range) if is_cluster_full => self.desired.min(range.min as usize),
            _ => self.desired,
        };
        let has_right_count = (replicas_min..=self.desired).contains(&self.tasks_to_keep.len());

        // Being up is not enough. A run-to-completion job must have exited, and a server must
        // listen on the published ports on which it listened before.
        let has_finished_or_listens = || self.assessor.does_its_work(service);
        self.tasks_to_replace.is_empty()
            && self.tasks_in_turns.is_empty()
            && has_right_count
            && self.tasks_to_keep.iter().all(|task| task.is_up() && task.version == service.version)
            && service.migration.is_none()
            && has_finished_or_listens()
    }

    /// Adds the command that records the failure of the update, with `reason` for the user, and
    /// withdraws the planned commands that would start more of its tasks. `on_late_node` is the
    /// command to add instead if the failure concerns only one node.
    pub(super) fn fail_rollout(&mut self, reason: &str, on_late_node: Option<Command>) {
        let service = self.service;
        self.commands.retain(|command| {
            !matches!(command, Command::TaskPlace { .. } | Command::ServiceMigrate(_))
        });
        if let Some(command) = on_late_node {
            return self.commands.push(command);
        }
        // If volumes were backed up before the update, tell the user how to restore them.
        let restore_advice = self.input.state.restore_advice(service);
        self.end_rollout(Rollout::Stopped(bounded(reason, EVENT_TEXT_BYTES_MAX) + &restore_advice));

        // Recording the failure normally triggers the rollback. Until the whole cluster has been
        // upgraded to a release that does so, a separate command is needed.
        let rolls_back_by_itself = self.input.state.allows(levels::FAILED_UPDATES);

        // An update can leave the spec as it was at the last successful rollout, for example if it
        // only resizes a volume. That spec is known to work, so a rollback would not help.
        let has_new_spec = service.completed_spec() != Some(service.spec());
        if !rolls_back_by_itself
            && service.spec().update.rollback
            && has_new_spec
            && service.rollback_target().is_some()
        {
            self.commands.push(Command::ServiceRollback(service.name.clone()));
        }
    }

    /// Returns why the current update has failed: a task of the new version does not stay up, or
    /// the deadline has passed. Also returns the result of `failure_on_late_node`. Returns `None` if
    /// the update may still succeed.
    fn failure(&self) -> Option<(String, Option<Command>)> {
        let PlanInput { state, observed, .. } = *self.input;
        let spent_ms = observed.progress.spent_ms(state, self.service);
        let deadline_ms = self.assessor.deadline_ms(self.service);

        let failed_task =
            self.tasks_of_newest_version().find(|task| self.fails_update(task, spent_ms));
        let reason = if let Some(task) = failed_task {
            self.describe_failed_task(task)
        } else if spent_ms > deadline_ms {
            let detail =
                self.cause_of_delay().map(|cause| format!(": {cause}")).unwrap_or_default();
            format!(
                "it was not complete after {} s (`update.deadline`){detail}",
                deadline_ms / 1000
            )
        } else {
            return None;
        };
        let on_late_node = self.failure_on_late_node(failed_task, &reason);
        Some((reason, on_late_node))
    }

    pub(super) fn describe_failed_task(&self, task: &TaskRecord) -> String {
        let node = self.input.state.nodes.get(&task.node).map_or("a node", |it| it.name.as_str());
        let error = task.last_report.error.as_str();
        let detail = if error.is_empty() { "it exited" } else { error };
        format!("task {}.{} on {node} did not stay up: {detail}", task.service, task.number.0)
    }

    /// Returns the kept tasks by which an update is judged. Older tasks are kept while the update
    /// waits for another service, and may have failed long ago.
    pub(super) fn tasks_of_newest_version(&self) -> impl Iterator<Item = &'a TaskRecord> {
        self.tasks_to_keep.iter().copied().filter(|task| task.version == self.service.version)
    }

    /// Returns whether a task of the new version has crashed so often that the update, which has
    /// used `spent_ms` of its deadline, counts as failed.
    pub(super) fn fails_update(&self, task: &TaskRecord, spent_ms: u64) -> bool {
        !self.may_crash_after_failover(task)
            && (self.has_used_up_its_attempts(task) || self.is_too_slow_to_retry(task, spent_ms))
    }

    /// Returns whether crashes of `task` are expected. Disco restarts a service when its database
    /// has been restored on another node. The program may then crash while the database recovers.
    fn may_crash_after_failover(&self, task: &TaskRecord) -> bool {
        let restart = self.service.failover_restart.as_ref();
        restart.is_some_and(|restart| restart.has_begun) && !task.last_report.state.ended()
    }

    /// Returns whether `task` has failed for good, or has crashed too often without ever working.
    fn has_used_up_its_attempts(&self, task: &TaskRecord) -> bool {
        // For most tasks, having been up once counts as working.
        if has_failed(task) {
            return true;
        }
        // That proves nothing for a job, which must finish, or for a server, which must listen on
        // its ports. For them, only the number of crashes matters.
        let is_job = self.assessor.is_job(self.service);
        let is_server = self.service.served_ports.is_some();
        (is_job || is_server) && is_out_of_tries(task)
    }

    /// Returns whether to give up on a crashing `task` before it has used up its attempts. If each
    /// attempt takes long, waiting for all of them would delay the rollback.
    fn is_too_slow_to_retry(&self, task: &TaskRecord, spent_ms: u64) -> bool {
        let can_roll_back =
            self.service.last_completed.is_some() && self.service.spec().rolls_back_on_failure();
        if !can_roll_back {
            return false;
        }
        // A missing disk may stay away for long, and the previous version may not need it.
        if task.last_report.lacks_data() {
            return self.service.completed_spec() != Some(self.service.spec());
        }
        // Count only the time in which the task existed.
        let trying_ms = spent_ms.min(self.input.waited_ms(task.placed_ms));
        fails_slowly(task, trying_ms)
    }

    /// Returns the most likely reason why the update has missed its deadline, for the user.
    fn cause_of_delay(&self) -> Option<String> {
        // A node downloads the new image while the old task still runs, so that task has the error.
        let lacks_new_image = |task: &TaskRecord| {
            matches!(task.last_report.note, Some(TaskNote::NextImageNotFetched { .. }))
        };
        if let Some(old_task) = self.tasks_to_replace.iter().find(|task| lacks_new_image(task))
            && let Some(error) = old_task.problem()
        {
            return Some(error.to_owned());
        }
        if let Some(reason) = self.wait_reasons.first() {
            return Some(reason.clone());
        }
        let mut tasks_not_up = self.tasks_of_newest_version().filter(|task| !task.is_up());
        if let Some(error) = tasks_not_up.find_map(TaskRecord::problem) {
            return Some(error.to_owned());
        }
        self.input.state.closed_port(self.service)
    }

    pub(super) fn end_rollout(&mut self, roll: Rollout) {
        self.commands.push(Command::RolloutEnded {
            service: self.service.name.clone(),
            version: self.service.version,
            roll,
        });
    }
}
