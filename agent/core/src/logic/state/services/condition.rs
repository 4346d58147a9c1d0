//! Computes each service's *condition*, which `disco status` shows: ready, progressing, blocked,
//! failed or stopped, with a reason. A *job* is a service that is meant to run to its end.
//!
//! These rules read only the replicated state. Whether a wait has lasted too long needs the
//! leader's clock, so `plan/services/conditions.rs` adds that.

use crate::logic::{
    levels,
    state::{State, TurnBackup},
};
use disco_model::{
    base::units::duration,
    cluster::node::NodeState,
    projects::project::ProjectName,
    services::{
        condition::{Cause, Condition, Reason},
        health::WaitCondition,
        migration::{migration_name, service_of_migration_job},
        service::{RestartPolicy, is_detached, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
        task::{TaskRecord, TaskState},
    },
    volumes::{disk::DiskStep, ties::PlacementConstraint},
};
use std::collections::BTreeMap;

/// A task that has ended this many times and is not up has failed. With the default `backoff`, that
/// takes 8 s. This gives some time to a program that exits because its database is not ready yet,
/// but a broken program is still noticed soon.
pub(crate) const TRIES: u32 = 5;

/// Whether the task has failed for good, or is down after so many restarts that an update no
/// longer waits for it.
pub(crate) fn is_out_of_tries(task: &TaskRecord) -> bool {
    let is_crash_looping = task.last_report.restarts >= TRIES && !task.is_up();
    task.last_report.state == TaskState::Failed || is_crash_looping
}

/// Computes the conditions of services from the replicated state.
pub(crate) struct Assessor<'a> {
    pub(in crate::logic::state) state: &'a State,
    /// The services whose end others wait for, with the longest deadline among those others.
    jobs: BTreeMap<&'a str, u64>,
}

/// The result of assessing one service: its own condition, or another service that it waits for.
pub(crate) enum Finding<'a> {
    Own(Condition),
    /// The service waits for this other service, and shows its reason. The text describes the wait.
    Waits(&'a ServiceRecord, String),
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// The condition, as far as the state alone shows it.
    pub fn condition(&self, service: &ServiceRecord) -> Condition {
        Assessor::new(self).condition(service, &|_, own| own)
    }
}

impl<'a> Assessor<'a> {
    /// Creates an assessor, and collects the jobs: the services whose exit another service waits
    /// for with `after`.
    pub(crate) fn new(state: &'a State) -> Assessor<'a> {
        let mut jobs = BTreeMap::new();
        for spec in state.services.values().map(ServiceRecord::spec) {
            for (name, wait_condition) in spec.after.iter().flatten() {
                if matches!(wait_condition, WaitCondition::Done | WaitCondition::DoneOrFailed) {
                    let deadline_ms = jobs.entry(name.as_str()).or_insert(0);
                    *deadline_ms = spec.update_deadline_ms().max(*deadline_ms);
                }
            }
        }
        Assessor { state, jobs }
    }

    /// Whether the service is a job, which is ready only once it has exited with code 0.
    pub(crate) fn is_job(&self, service: &ServiceRecord) -> bool {
        let can_end = service.spec().restart.policy != RestartPolicy::Always;
        let is_migration = service_of_migration_job(&service.name).is_some();
        is_migration || (can_end && self.jobs.contains_key(&*service.name))
    }

    /// Returns how long the service may take to get ready. A job gets at least as long as the
    /// services that wait for its exit.
    pub(crate) fn deadline_ms(&self, service: &ServiceRecord) -> u64 {
        let dependents_deadline_ms = self.jobs.get(&*service.name).copied().unwrap_or(0);
        service.spec().update_deadline_ms().max(dependents_deadline_ms)
            + self.state.first_check_delay_ms(service)
    }

    /// Whether a service whose tasks are all up also fulfils its purpose. A job must have exited.
    /// Any other service must listen on the published ports on which it listened before.
    pub(crate) fn does_its_work(&self, service: &ServiceRecord) -> bool {
        let mut wanted_tasks = self.state.judged_tasks(service).filter(|task| task.should_run);
        if self.is_job(service) {
            wanted_tasks.all(|task| task.last_report.state == TaskState::Exited)
        } else {
            self.state.closed_port(service).is_none()
        }
    }

    /// Returns the service's condition: ready, progressing, blocked, failed or stopped. A service
    /// that waits for another shows the cause of the last service in that chain of waits. It is
    /// blocked if that service is blocked or has failed.
    ///
    /// `refine` adjusts the condition of the last service in the chain, for example with what only
    /// the leader knows.
    pub(crate) fn condition(
        &self,
        service: &'a ServiceRecord,
        refine: &dyn Fn(&'a ServiceRecord, Condition) -> Condition,
    ) -> Condition {
        let (mut dependency, wait_text) = match self.assess(service) {
            Finding::Own(condition) => return refine(service, condition),
            Finding::Waits(dependency, wait_text) => (dependency, wait_text),
        };

        // Follow the chain. Only a cycle can be longer than the number of services.
        for _ in 0..self.state.services.len() {
            let dependency_condition = match self.assess(dependency) {
                Finding::Own(condition) => refine(dependency, condition),
                Finding::Waits(next, _) => {
                    dependency = next;
                    continue;
                }
            };
            let Some(mut cause) = dependency_condition.cause().cloned() else { break };
            let short_name =
                ProjectName::from_full_name(&service.name).short_name(&dependency.name);
            cause.message = match cause.message.as_str() {
                "" => wait_text,
                detail => format!("{wait_text}; {short_name}: {detail}"),
            };
            return match dependency_condition.blocking_cause() {
                Some(_) => Condition::Blocked(cause),
                None => Condition::Progressing(cause),
            };
        }

        // Rollbacks of single services can create a cycle of waits, which never ends by itself.
        Condition::Blocked(cause(service, Reason::DependencyIdle, wait_text))
    }

    /// Assesses one service, without following its dependencies. Returns its own condition, or the
    /// service that it waits for, whose cause the caller should show.
    pub(crate) fn assess(&self, service: &'a ServiceRecord) -> Finding<'a> {
        if service.is_stopped() {
            return Finding::Own(Condition::Stopped);
        }
        // A drill is a trial restore of the cluster, in which some services must not run.
        if let Some(message) = self.state.excluded_from_drill(service.spec()) {
            return Finding::Own(Condition::Blocked(cause(service, Reason::Drill, message)));
        }
        if self.is_ready(service) {
            return Finding::Own(Condition::Ready);
        }
        if let Some((reason, message)) = self.failure(service) {
            return Finding::Own(Condition::Failed(cause(service, reason, message)));
        }
        if let Some((reason, message)) = self.state.restore_obstacle(&service.name, service.spec())
        {
            return Finding::Own(Condition::Blocked(cause(service, reason, message)));
        }
        // In an update of devices, missing data fails only the device that lacks it.
        if let Some(task) = self
            .current_tasks(service)
            .find(|task| task.last_report.lacks_data() && !self.is_fault_of_device(service, task))
            && !(service.is_updating() && self.state.is_fleet(service))
        {
            let message = task.last_report.error.clone();
            return Finding::Own(Condition::Blocked(cause(service, Reason::DataMissing, message)));
        }

        // The service is still progressing. Find out what it is waiting for.
        if let Some((dependency, message)) = self.awaited_service(service) {
            return self.assess_wait(service, dependency, message);
        }
        let (reason, message) =
            self.missing_prerequisite(service).unwrap_or_else(|| self.current_activity(service));
        Finding::Own(Condition::Progressing(cause(service, reason, message)))
    }

    /// Whether `task` is down on one device of a fleet, which has a problem of its own then.
    fn is_fault_of_device(&self, service: &ServiceRecord, task: &TaskRecord) -> bool {
        task.down_since_ms.is_some() && self.state.is_fleet(service)
    }

    /// Assesses a `service` that waits for `dependency`; `message` describes that wait.
    ///
    /// If the dependency is not ready, returns `Finding::Waits`, and the caller looks for the cause
    /// in the dependency. Otherwise returns the service's own condition. That is always
    /// `Progressing` here, because only the leader can tell whether a wait has lasted too long.
    fn assess_wait(
        &self,
        service: &ServiceRecord,
        dependency: &str,
        message: String,
    ) -> Finding<'a> {
        let (reason, message) = match self.state.services.get(dependency) {
            Some(dependency) if dependency.is_stopped() => (
                Reason::DependencyIdle,
                format!("{message}, which needs `disco start {}`", dependency.name),
            ),
            Some(dependency) if !self.is_ready(dependency) => {
                return Finding::Waits(dependency, message);
            }
            // The dependency is a migration job (`update.before`). For a job, "ready" means ended,
            // so the cluster only has yet to record its result or to remove it.
            Some(dependency) if service_of_migration_job(&dependency.name).is_some() => {
                (Reason::Migrating, message)
            }
            // Nothing is under way that would end the wait. For example, the dependency does not
            // exist, or has zero replicas.
            _ => (Reason::DependencyIdle, message),
        };
        Finding::Own(Condition::Progressing(cause(service, reason, message)))
    }

    /// Whether the service runs as declared: its update is complete, enough tasks of the newest
    /// version are healthy, and no outdated task is still alive. A scheduled service needs no
    /// tasks. A service is not ready while it is stopped, or still has to migrate or restart after
    /// a failover.
    ///
    /// The event `service.healthy` depends on this result, and all managers must add the same
    /// events. So any new rule here must apply only once the whole cluster is upgraded (see
    /// `levels.rs`).
    pub(in crate::logic::state) fn is_ready(&self, service: &ServiceRecord) -> bool {
        // The task of `disco run`, of a build or of a migration is never rolled out.
        let is_rolled_out =
            service.rollout == Rollout::Done || service_of_one_off(&service.name).is_some();
        if service.manual_stop.is_some() || !is_rolled_out || service.is_catching_up() {
            return false;
        }
        if service.spec().schedule.is_some() {
            return true;
        }
        if let Some(fleet) = self.fleet(service) {
            return self.is_fleet_ready(service, &fleet);
        }
        let mut healthy = 0;
        let tasks = self.state.judged_tasks(service);
        for task in tasks.filter(|task| !self.state.is_absent_device(task.node)) {
            // A node on which the update has failed keeps its old task, and has a problem of its own.
            if is_current(service, task) || (task.should_run && service.has_failed_on(task.node)) {
                healthy += u32::from(task.is_healthy(self.node_state_of(task)));
            } else if self.state.is_alive(task) {
                return false;
            }
        }
        let desired = self.state.expected_replicas(service);

        // Autoscaling may ask for more tasks than the nodes can hold, so its minimum is enough.
        let min_healthy = match service.spec().replica_range() {
            Some(range) if service.manual_replicas.is_none() => range.min.min(desired),
            _ => desired,
        };
        (min_healthy..=desired).contains(&healthy) && self.does_its_work(service)
    }

    /// Returns the reason and a message if the service has failed, because its update has stopped
    /// or one of its current tasks has failed for good. A service that a user has stopped never
    /// counts as failed.
    fn failure(&self, service: &'a ServiceRecord) -> Option<(Reason, String)> {
        if service.manual_stop.is_some() {
            return None;
        }
        match &service.rollout {
            Rollout::Done => self.task_failure(service),
            // The temporary service of a background `disco run` has this status without being
            // updated, so judge it by its task.
            Rollout::InProgress if is_detached(&service.name) => self.task_failure(service),
            // Only the leader decides that an update has failed, by setting `Rollout::Stopped`.
            Rollout::InProgress => None,
            Rollout::Stopped(message) => {
                Some((self.stopped_update_reason(service), message.clone()))
            }
        }
    }

    /// Returns the reason to show for a stopped update. A job that is still working gets a reason
    /// of its own, which tells the user that the job may yet succeed.
    fn stopped_update_reason(&self, service: &ServiceRecord) -> Reason {
        let is_still_working = |task: &TaskRecord| {
            let has_tries_left = task.last_report.restarts < TRIES;
            task.last_report.state == TaskState::Running && has_tries_left
        };
        if self.is_job(service) && self.current_tasks(service).any(is_still_working) {
            Reason::JobRuns
        } else {
            Reason::UpdateStopped
        }
    }

    /// Returns the reason and a message if one of the service's current tasks has failed for good.
    fn task_failure(&self, service: &'a ServiceRecord) -> Option<(Reason, String)> {
        if let Some(message) = self.fleet(service).and_then(|it| self.fleet_failure(service, &it)) {
            return Some((Reason::Crashing, message));
        }
        // One device of a fleet has a problem of its own, and an open turn has yet to be judged.
        let is_excepted = |task: &TaskRecord| {
            self.state.is_absent_device(task.node)
                || self.is_fault_of_device(service, task)
                || task.restart_cause.is_some()
                || self.state.is_in_open_turn(task)
        };
        let task = self
            .current_tasks(service)
            .find(|task| task.last_report.state == TaskState::Failed && !is_excepted(task))?;
        let message = task.problem().unwrap_or("it exited");
        Some((Reason::Exited, format!("task {} has failed: {message}", task_display_name(task))))
    }

    /// Returns the name of the service that this service waits for, and a message that describes
    /// the wait. A migration (the option `update.before`) runs as a temporary service, so it counts
    /// too.
    fn awaited_service(&self, service: &'a ServiceRecord) -> Option<(&'a str, String)> {
        let state = self.state;
        let short_name =
            |dependency| ProjectName::from_full_name(&service.name).short_name(dependency);

        if let Some(dependency) = self.fleet(service).and_then(|fleet| fleet.awaited_service()) {
            let message = format!("its devices wait for {}", short_name(dependency));
            return Some((dependency, message));
        }

        // Outside an update, a service waits only after `disco start`, or to restart after a
        // failover.
        if service.rollout == Rollout::Done {
            if let Some(wait) = state.waits_to_start(service) {
                return Some(wait);
            }
            let dependency = state.awaited_before_restart(service)?;
            let message = format!(
                "it must restart after a failover, and waits for {}",
                short_name(dependency)
            );
            return Some((dependency, message));
        }

        // An update first waits for its dependencies.
        if let Some(wait) = state.first_unmet_dependency(service) {
            return Some(wait);
        }
        // Then it waits for its own migration. One on a lost node is reported elsewhere.
        if service.migration.is_some()
            && state.migration_out_of_reach(service).is_none()
            && let Some(job) = state.services.get(&migration_name(&service.name))
        {
            return Some((job.name.as_str(), "it waits for `update.before`".into()));
        }
        // Finally, it waits for the migration of another service with the same image.
        let other = state.awaited_migration(service)?;
        Some((other, format!("it waits for `update.before` of {}", short_name(other))))
    }

    /// Returns the reason and a message if the service's new tasks must wait for something: enough
    /// nodes, a secret, a lost node, or the service's volumes. Returns `None` if it is none of
    /// these.
    fn missing_prerequisite(&self, service: &ServiceRecord) -> Option<(Reason, String)> {
        let state = self.state;
        let spec = service.spec();
        if state.hold_for_too_few_nodes().is_some() {
            return Some((Reason::TooFewNodes, "fewer than `min_nodes` nodes are alive".into()));
        }
        if let Some(message) = state.missing_secret(&service.name, spec) {
            return Some((Reason::SecretMissing, message));
        }
        // The service's migration may still be running on a lost node.
        if let Some(message) = state.migration_out_of_reach(service) {
            return Some((Reason::NodeLost, message));
        }
        // A failed update has changed the data, and the user has restored only some of the volumes
        // so far. The tasks get no node until then, so they are reported as unplaced.
        if service.changed_data.as_ref().is_some_and(|data| data.is_being_restored) {
            return Some((Reason::Unplaced, "it waits until all its volumes are restored".into()));
        }
        if let Some(problem) = self.volume_on_lost_node(service) {
            return Some(problem);
        }
        // Something else, such as a mounted folder or socket, restricts the service to a lost node.
        if let Some(constraint) = self.constraint_to_lost_node(service) {
            let description_of_constraint = state.describe_placement_constraint(&constraint);
            return Some((Reason::NodeLost, description_of_constraint));
        }

        // Finally, a volume may be in the middle of a backup or a move.
        self.busy_volume(service)
    }

    /// Returns the reason and a message if the service waits for an operation on one of its
    /// volumes, such as a backup or a move to another node.
    fn busy_volume(&self, service: &ServiceRecord) -> Option<(Reason, String)> {
        let state = self.state;
        let spec = service.spec();
        // An update of the service may wait until its volumes are backed up.
        if let Some(message) = service.backups_before_update().waiting_note() {
            return Some((Reason::VolumeBusy, message));
        }
        if let Some((volume, node)) = state.node_awaited_for_backup(service) {
            let node = state.describe_unavailable_node(node);
            return Some((Reason::NodeLost, format!("the backup of {volume} waits for {node}")));
        }
        // A missing volume, as after a rename, is not busy: that wait does not end by itself.
        let all_volumes_exist = spec.stateful_mounts().all(|name| state.volume(name).is_some());
        if !all_volumes_exist {
            return None;
        }
        state.wait_for_volumes(spec).or_else(|| {
            let is_attaching =
                |name: &&str| state.disk_of(name).is_some_and(|disk| disk.step != DiskStep::Ready);
            let name = spec.stateful_mounts().find(is_attaching)?;
            Some((Reason::Attaching, format!("the disk of its volume {name} is not attached yet")))
        })
    }

    /// Returns the reason and a message if one of the service's volumes is on a lost node.
    fn volume_on_lost_node(&self, service: &ServiceRecord) -> Option<(Reason, String)> {
        let state = self.state;
        for name in service.spec().stateful_mounts() {
            let Some(volume) = state.volume(name) else { continue };
            let is_lost =
                state.nodes.get(&volume.node).is_some_and(|node| node.state == NodeState::Lost);
            let is_needed = || !state.allows(levels::LATE_UPDATES) || !state.is_on_each_node(name);
            if !is_lost || !is_needed() {
                continue;
            }
            // A standby is a backup that is already unpacked on another node, and normally takes
            // over. During a planned reboot it does not, so the service must wait for the node, as
            // if it had no standby. Releases before `PLANNED_REBOOTS` made no such exception.
            let waits_for_reboot =
                state.allows(levels::PLANNED_REBOOTS) && state.is_absence_planned(volume.node);
            let uses_standby = state.standby_of(volume.number).is_some() && !waits_for_reboot;
            let has_mirror = state.mirror(volume.number).is_some();
            let is_on_cloud_disk = state.disk(volume.number).is_some();

            let reason = if has_mirror || uses_standby || is_on_cloud_disk {
                Reason::FailingOver
            } else {
                Reason::NodeLost
            };
            return Some((
                reason,
                format!("its volume {name} is on {}", state.describe_unavailable_node(volume.node)),
            ));
        }
        None
    }

    /// Returns the placement constraint that keeps one of the service's tasks on a lost node. Such
    /// a task is not replaced, so it would otherwise appear to be starting.
    fn constraint_to_lost_node(&self, service: &ServiceRecord) -> Option<PlacementConstraint> {
        let state = self.state;
        let task = self.current_tasks(service).find(|task| state.is_lost(task.node))?;
        state.constraint_pinning_to_node(&service.name, service.spec(), task.node)
    }

    /// Returns what the cluster is currently doing for a service that is neither ready nor blocked,
    /// such as downloading an image or starting a task. The first activity that applies is
    /// reported. The text adds details, and may be empty.
    fn current_activity(&self, service: &ServiceRecord) -> (Reason, String) {
        let state = self.state;
        // A task is alive if it has not ended and its node is not lost. It may be of an old
        // version.
        let alive_tasks = || state.judged_tasks(service).filter(|task| state.is_alive(task));
        // A task on an absent node is not starting. It counts as missing.
        let is_counted = |task: &&TaskRecord| {
            !state.allows(levels::LATE_UPDATES)
                || state.is_present(task.node)
                || task.last_report.state.ended()
        };
        let current_tasks = || self.current_tasks(service).filter(is_counted);

        // A node downloads the image of a task, or of that task's replacement.
        let mut first_attempts =
            alive_tasks().filter(|task| task.should_run && is_first_attempt(task));
        if let Some(progress) = first_attempts.find_map(download_progress) {
            return (Reason::Fetching, progress);
        }
        // A database migration is due, or a restart that repeats one after a failover restored
        // older data.
        if let Some(step) = pending_migration_or_restart(service) {
            return (Reason::Migrating, step.into());
        }
        // Look for a task of the current version that is not healthy yet. Prefer one that reports
        // an error. It goes before a stopping old task, whose time must not hide that of a new one.
        let unhealthy = current_tasks().filter(|task| {
            !task.is_healthy(self.node_state_of(task)) && !self.is_fault_of_device(service, task)
        });
        if let Some(task) = unhealthy.max_by_key(|task| task.problem().is_some()) {
            return (Reason::Starting, progress_or_error(task));
        }
        if alive_tasks().any(|task| !task.should_run) {
            return (Reason::Ending, String::new());
        }
        // An old task keeps running until its node has the image for the task's replacement.
        let awaits_image =
            |task: &&TaskRecord| self.awaits_next_image(task) || download_progress(task).is_some();
        if let Some(task) = alive_tasks().filter(awaits_image).min_by_key(|it| is_first_attempt(it))
        {
            let reason = if is_first_attempt(task) { Reason::Fetching } else { Reason::Starting };
            return (reason, progress_or_error(task));
        }
        // A node's own volumes are backed up when its turn has come. That wait has a limit of its
        // own.
        for task in alive_tasks().filter(|task| task.should_run && task.version != service.version)
        {
            let backups = state.backups_in_turn(service, service.version, task.node, Some(task));
            if let Some((name, _)) =
                backups.iter().find(|it| matches!(it.1, TurnBackup::Running(_)))
            {
                return (Reason::Starting, format!("volume {name} is being backed up first"));
            }
        }
        // The first device of an update runs the new task for a while before the others get it.
        if let Some((task, part)) = current_tasks().find_map(|it| Some((it, it.open_part()?))) {
            let watch =
                format!("{} is watched for {}", task_display_name(task), duration(part.watch_ms));
            return (Reason::Starting, if part.watch_ms > 0 { watch } else { String::new() });
        }
        // One device that has no room blocks no version that works on others.
        if self.fleet(service).is_some_and(|fleet| fleet.newest.updated > 0 || !fleet.has_work()) {
            return (Reason::Starting, String::new());
        }
        let failed_nodes = state.failed_nodes(service).len();
        let lacks_tasks =
            current_tasks().count() + failed_nodes < state.desired_replicas(service) as usize;
        if lacks_tasks {
            // `Queued` tasks wait for an earlier step, such as the image's build. `Unplaced` tasks
            // wait for a node.
            let reason = if self.is_queued(service) { Reason::Queued } else { Reason::Unplaced };
            return (reason, String::new());
        }

        // All tasks exist and are healthy. If this service is itself the temporary job that runs a
        // migration, or is another job, it has yet to exit.
        let is_migration = service_of_migration_job(&service.name).is_some();
        if is_migration {
            (Reason::Migrating, String::new())
        } else if self.is_job(service) {
            (Reason::JobRuns, String::new())
        } else if let Some(message) = state.closed_port(service) {
            (Reason::NotListening, message)
        } else {
            (Reason::Starting, String::new())
        }
    }

    /// Whether an update leaves this old task running until its node has downloaded the new image.
    fn awaits_next_image(&self, task: &TaskRecord) -> bool {
        let Some(next) = self.state.next_image(task) else { return false };
        // A node whose runner (the process that starts tasks) is too old for the next version will
        // not get ready by waiting.
        let is_runner_too_old = next.needs_newer_runner && !task.last_report.error.is_empty();
        !is_runner_too_old && self.state.lacks_next_image(task)
    }

    /// Whether the service's tasks are not placed yet because something else goes first: a build, a
    /// service that fills a shared new volume, or the update of another member of its quorum.
    fn is_queued(&self, service: &ServiceRecord) -> bool {
        let state = self.state;
        state.waits_for_build(service).is_some()
            || state.service_filling_shared_volume(&service.name, service.spec()).is_some()
            || (service.rollout == Rollout::InProgress
                && state.awaited_quorum_peer(service).is_some())
    }

    fn current_tasks(&self, service: &'a ServiceRecord) -> impl Iterator<Item = &'a TaskRecord> {
        self.state.judged_tasks(service).filter(|task| is_current(service, task))
    }

    fn node_state_of(&self, task: &TaskRecord) -> Option<NodeState> {
        self.state.nodes.get(&task.node).map(|node| node.state)
    }
}

fn is_current(service: &ServiceRecord, task: &TaskRecord) -> bool {
    task.should_run && task.version == service.version
}

fn cause(service: &ServiceRecord, reason: Reason, message: String) -> Cause {
    Cause { service: service.name.clone(), reason, message }
}

/// Returns the name by which users know a task, like `web.7`.
fn task_display_name(task: &TaskRecord) -> String {
    format!("{}.{}", task.service, task.number.0)
}

/// Returns the task's name with the progress of its download or with its error, or an empty text if
/// it reports neither.
fn progress_or_error(task: &TaskRecord) -> String {
    let error = || Some(format!("{}: {}", task_display_name(task), task.problem()?));
    download_progress(task).or_else(error).unwrap_or_default()
}

/// Whether a download for this task would be the first attempt. A task downloads again after each
/// failure, and before each restart.
fn is_first_attempt(task: &TaskRecord) -> bool {
    let report = &task.last_report;
    report.error.is_empty() && (report.restarts == 0 || report.state == TaskState::Running)
}

/// Describes the progress of the task's image download, if one is under way.
fn download_progress(task: &TaskRecord) -> Option<String> {
    let percent = task.last_report.pull_percent?;
    // Every restart checks the image first. For a failing task, that does not count as a download.
    if percent == 0 && task.problem().is_some() {
        return None;
    }
    Some(format!("{} fetches the image: {percent} %", task_display_name(task)))
}

/// Describes the migration that the service still has to run, or the restart that it needs after a
/// failover.
fn pending_migration_or_restart(service: &ServiceRecord) -> Option<&'static str> {
    let is_update_complete = service.rollout == Rollout::Done;
    if service.migration.is_some() {
        Some("`update.before` runs first")
    } else if is_update_complete && service.rerun.is_some() {
        Some("its migration must run again after a failover")
    } else if is_update_complete && service.pending_restart().is_some() {
        Some("it must restart after a failover")
    } else {
        None
    }
}
