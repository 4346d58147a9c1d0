//! Places the tasks (replicas) of each service on nodes, and performs rolling updates.
//!
//! The leader calls this repeatedly. Each call, a *plan*, starts afresh from the cluster's state
//! and proposes commands such as "place a task" or "stop a task".

mod absent_nodes;
mod balance;
mod classify;
mod devices;
mod every_node;
mod memory;
mod outcome;
mod replica_count;
mod stop_first;
pub(super) mod turns;

use self::absent_nodes::AbsentTask;
use super::{
    migrations, one_off_tasks,
    placement::FreeCapacity,
    schedules,
    task_status::{
        at_most_one_wait_reason, has_failed, has_finished_for_good, reason_pinned_to_node,
    },
};
use crate::logic::{
    plan::{Decision, PlanInput},
    state::{Assessor, State},
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, NodeState},
    command::Command,
    services::{
        migration::service_of_migration_job,
        service::{Replicas, ServiceSpec, service_of_one_off},
        service_record::{LateStep, Rollout, ServiceRecord},
        task::TaskRecord,
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

/// Tasks move away from a node that has been lost for longer than this, if they fit on another node.
/// If the node returns earlier, it keeps its tasks.
pub(crate) const TASKS_MOVE_AFTER_MS: u64 = 5_000;

/// A plan ends after about this many commands, and the next one goes on. Managers send no
/// heartbeats while they apply them.
const COMMANDS_PER_PLAN: usize = 256;

/// As the argument `only_node`: does not limit a placement to one node.
const ANY_NODE: Option<NodeId> = None;

const PREDECESSOR_STILL_RUNS: &str = "the task that it replaces has not stopped yet";

/// For each service, why some of its replicas cannot be placed.
pub type UnplacedReplicas = BTreeMap<String, Vec<String>>;

/// Plans all services. Nothing is stored between plans, so a new leader continues where the last
/// one stopped.
pub(in crate::logic::plan) fn decide(
    input: &PlanInput,
    decisions: &mut Vec<Decision>,
) -> UnplacedReplicas {
    plan_services(input, decisions)
}

/// Returns, for each service, why some of its replicas cannot be placed. This runs the whole plan
/// for services, which is expensive.
pub fn unplaced(input: &PlanInput) -> UnplacedReplicas {
    plan_services(input, &mut Vec::new())
}

/// Plans all services, and adds to `decisions` the commands that place tasks, stop tasks, and
/// delete the records of ended tasks. Returns, for each service, why some of its replicas cannot be
/// placed.
///
/// Stops after about `COMMANDS_PER_PLAN` commands; the next plan does the rest.
fn plan_services(input: &PlanInput, decisions: &mut Vec<Decision>) -> UnplacedReplicas {
    let decisions_max = decisions.len() + COMMANDS_PER_PLAN;
    forget_old_tasks(input, decisions);
    decisions.truncate(decisions_max);
    // An update may move the files of one volume into another, which needs the first to be unused.
    stop_tasks_before_volume_merges(input.state, decisions);

    // The assessor judges whether a service is ready, and how long its update may take.
    let assessor = Assessor::new(input.state);
    let mut capacity = FreeCapacity::observed(input);
    let mut unplaced = UnplacedReplicas::new();
    let mut services_losing_a_task = BTreeSet::new();
    if input.state.destroying {
        return unplaced;
    }

    // Rebalance one task in the cluster at a time, and only while no task is starting or stopping.
    let mut may_rebalance = !is_any_task_starting_or_stopping(input);

    let fleets = turns::fleets(&assessor, input);
    let mut turns = turns::plan(input, &assessor, &fleets, &capacity);
    decisions.extend(turns.commands.into_iter().map(Decision::Propose));

    for service in input.state.services.values() {
        if decisions.len() >= decisions_max {
            break;
        }
        if turns.changed.contains(service.name.as_str()) {
            continue;
        }
        // A one-off service runs a single command, as for `disco run`. It needs the steps below
        // only when its task is ready to be placed.
        let is_one_off = service_of_one_off(&service.name).is_some();
        if is_one_off && plan_one_off(input, service, decisions, &mut unplaced).is_break() {
            continue;
        }
        // A service with a cron schedule has its own planner.
        if service.spec().schedule.is_some() {
            let mut commands = Vec::new();
            let obstacle = schedules::plan(input, service, &mut capacity, &mut commands);
            decisions.extend(commands.into_iter().map(Decision::Propose));
            unplaced.extend(obstacle.map(|reason| (service.name.clone(), vec![reason])));
            continue;
        }

        let fleet = fleets.get(service.name.as_str());
        if let Some(command) = absent_nodes::resume_command(input, service, fleet) {
            decisions.push(Decision::Propose(command));
            continue;
        }

        let mut plan = ServicePlan::new(input, &assessor, service, &capacity);
        // Services such as `etcd1`, `etcd2` and `etcd3` need a quorum among themselves, so one must
        // wait with its update while another is losing a task.
        if !plan.tasks_to_replace.is_empty() {
            plan.quorum_wait_reason =
                quorum_wait_message(input.state, service, &services_losing_a_task);
        }
        // An update may have to wait for other services, or run a database migration first.
        plan.plan_dependencies_and_migration();
        let obstacles = turns.obstacles.remove(service.name.as_str()).unwrap_or_default();
        if let Some(fleet) = fleet {
            plan.plan_devices(fleet, obstacles, &mut capacity);
        } else {
            plan.wait_reasons.extend(obstacles.into_values().take(1));
            plan.plan_replicas(&mut capacity);
            if may_rebalance && plan.try_rebalance(&mut capacity) {
                may_rebalance = false;
            }
            plan.check_progress();
        }

        if plan.commands.iter().any(|command| matches!(command, Command::TaskStop(_))) {
            services_losing_a_task.insert(service.name.as_str());
        }
        decisions.extend(plan.commands.into_iter().map(Decision::Propose));
        if !plan.wait_reasons.is_empty() {
            unplaced.insert(service.name.clone(), plan.wait_reasons);
        }
    }
    unplaced
}

/// Stops the tasks that use a volume which an update merges into another volume.
///
/// The merge needs the volume to be unused, so its users stop together; otherwise each service's
/// update would wait for the others. They keep running until their new images are downloaded.
fn stop_tasks_before_volume_merges(state: &State, decisions: &mut Vec<Decision>) {
    for tasks in state.tasks_before_merges() {
        if tasks.iter().any(|task| state.lacks_next_image(task)) {
            continue;
        }
        for task in tasks {
            decisions.push(Decision::Propose(Command::TaskStop(task.number)));
        }
    }
}

/// Returns whether any task is starting or stopping. Tasks on nodes that are down or cannot start
/// tasks are ignored, because they may never finish doing so.
fn is_any_task_starting_or_stopping(input: &PlanInput) -> bool {
    input.state.tasks.values().any(|task| {
        let is_starting =
            task.should_run && !task.started && task.last_report.error.is_empty() && !task.is_up();
        let is_stopping = !task.should_run && !task.last_report.state.ended();
        (is_starting || is_stopping)
            && input.is_node_alive(task.node)
            && !input.observed.conditions.is_broken(task.node)
    })
}

/// Plans a one-off service, which runs a single task for `disco run`, a build or a database
/// migration, and is then removed.
///
/// Returns `Continue` if the caller should place that task now, and `Break` if nothing is left to
/// do.
fn plan_one_off(
    input: &PlanInput,
    service: &ServiceRecord,
    decisions: &mut Vec<Decision>,
    unplaced: &mut UnplacedReplicas,
) -> ControlFlow<()> {
    let is_migration = service_of_migration_job(&service.name).is_some();
    let can_be_removed = if is_migration {
        migrations::can_remove_job(input, service)
    } else {
        one_off_tasks::can_remove_service(input, service)
    };
    if can_be_removed {
        decisions.push(Decision::Propose(Command::ServiceRemove(service.name.clone())));
        return ControlFlow::Break(());
    }

    // The task runs only once: it is never replaced or moved. A migration that can no longer
    // succeed does not get a task at all.
    let has_task = input.state.tasks_of(&service.name).next().is_some();
    if has_task || (is_migration && migrations::reason_job_cannot_succeed(input, service).is_some())
    {
        return ControlFlow::Break(());
    }
    // If the image is still being built, show that as the reason for the wait.
    if let Some(reason) = input.state.waits_for_build(service) {
        unplaced.insert(service.name.clone(), vec![reason]);
        return ControlFlow::Break(());
    }
    ControlFlow::Continue(())
}

/// Returns a message if the update of `service` must wait, because stopping its task could break a
/// quorum. For example, `etcd1`, `etcd2` and `etcd3` must not all restart at once.
///
/// `services_losing_a_task` names the services for which the current plan already stops a task.
fn quorum_wait_message(
    state: &State,
    service: &ServiceRecord,
    services_losing_a_task: &BTreeSet<&str>,
) -> Option<String> {
    if service.rollout != Rollout::InProgress {
        return None;
    }

    // The likely members of the quorum are the project's other stateful services that have the same
    // image, and can call this service or be called by it.
    let members = state.quorum_peers(service);
    // A member that gets one of this service's volumes cannot start until this service's old task
    // has stopped. Waiting for that member would be a deadlock.
    let independent_members = members.filter(|member| !takes_over_volume(state, member, service));
    let mut members_down = independent_members.filter(|member| {
        state.is_down_for_update(member) || services_losing_a_task.contains(member.name.as_str())
    });

    // Wait if as many members as `update.parallel` allows are down already.
    let down_max = service.spec().update.parallel.max(1) as usize;
    let awaited_member = members_down.nth(down_max - 1)?;
    Some(format!(
        "it waits for the update of {}, which has the same image and may be in a quorum with it",
        awaited_member.name
    ))
}

/// Returns whether `successor` needs a volume that the tasks of `service` still use, but that
/// `service` no longer declares. `successor` cannot start before those tasks stop, so `service`
/// must not wait for it.
fn takes_over_volume(state: &State, successor: &ServiceRecord, service: &ServiceRecord) -> bool {
    let declares = |user: &ServiceRecord, volume: &str| {
        user.spec().stateful_mounts().any(|name| name == volume)
    };
    let task_specs = state.tasks_of(&service.name).filter_map(|task| state.spec_of(task));
    let mut volumes_in_use = task_specs.flat_map(ServiceSpec::stateful_mounts);
    volumes_in_use.any(|volume| !declares(service, volume) && declares(successor, volume))
}

/// Proposes to delete the records of tasks that are gone, and to stop tasks that cannot go on, so
/// that they get replaced.
fn forget_old_tasks(input: &PlanInput, decisions: &mut Vec<Decision>) {
    for task in input.state.tasks.values() {
        if task.should_run && input.state.is_on_deselected_device(task) {
            decisions.push(Decision::Propose(Command::TaskStop(task.number)));
            continue;
        }
        // Keep the task of a one-off service, such as `disco run`. Otherwise the service would have
        // no task, and its command would run a second time.
        let is_one_off = service_of_one_off(&task.service).is_some()
            && input.state.services.contains_key(&task.service);
        if !is_one_off && let Some(command) = cleanup_command(input, task) {
            decisions.push(Decision::Propose(command));
        }
    }
}

/// Returns the command that deletes the record of `task` if the task is gone, or that stops it if
/// it cannot go on. Returns `None` if the task should be left alone.
fn cleanup_command(input: &PlanInput, task: &TaskRecord) -> Option<Command> {
    let state = input.state;
    let Some(node) = state.nodes.get(&task.node) else {
        // The node was removed. Keep the record of a finished task, so that it does not run again.
        let has_finished = task.should_run && has_finished_for_good(state, task);
        return if has_finished { None } else { Some(Command::TaskForget(task.number)) };
    };

    if !task.should_run {
        // A stopped task is kept as long as its replacement has yet to take over its files, or
        // its device may return to it.
        let is_kept = state.is_kept_for_successor(task) || state.is_way_back(task);
        let is_gone = !is_kept && task.last_report.state.ended();
        return is_gone.then_some(Command::TaskForget(task.number));
    }

    // A lost node that is not expected back loses its tasks, except those that need something there,
    // such as a volume. So does any lost node its scheduled run, if another node suits the next one.
    let is_rescheduled = || {
        state.spec_of(task).is_some_and(|spec| {
            spec.schedule.is_some()
                && state.nodes.servers_and_devices().any(|it| {
                    state.takes_tasks(it)
                        && state.admits(it, &task.service, spec)
                        && state.suits(it, spec)
                })
        })
    };
    if input.is_lost_too_long(node)
        && (!state.is_expected_back(node) || is_rescheduled())
        && !has_finished_for_good(state, task)
        && reason_pinned_to_node(state, task).is_none()
    {
        return Some(Command::TaskStop(task.number));
    }

    // A task that has joined another task's network namespace stops with that task.
    if state.has_lost_its_owner(task) && !has_finished_for_good(state, task) {
        return Some(Command::TaskStop(task.number));
    }
    None
}

/// Returns the old version to use for new tasks while the service's update has failed or must wait.
/// Returns `None` if there is no usable one, so that the newest version is used.
///
/// Suppose that the update from version 1 to 2 has failed, and then a node dies. Its replica should
/// come back with version 1, which is known to work.
///
/// `tasks` are the service's tasks that have not been told to stop. `assessor` tells whether the
/// service is a job, whose old version must not run again.
fn fallback_version(
    state: &State,
    assessor: &Assessor,
    service: &ServiceRecord,
    tasks: &[&TaskRecord],
) -> Option<u64> {
    // Prefer the newest old version that still has a task. Without one, try that of a late node on
    // which the update has failed, and then the last version that was fully rolled out.
    let of_failed_node =
        || service.node_failures().find_map(|(node, _)| state.version_to_return_to(service, node));
    let old_versions = tasks.iter().map(|task| task.version).filter(|it| *it != service.version);
    let version = match old_versions.max().or_else(of_failed_node) {
        Some(version) => version,
        None => completed_version_to_revive(state, assessor, service)?,
    };

    // The version's spec must still be stored. Also, once a user has stopped and resumed the
    // service, versions from before that stop no longer start.
    service.may_start(version).then_some(version)
}

/// Returns the last version of `service` that was fully rolled out, if starting it again is safe
/// and useful. The service's update has failed or must wait, and no old task is left.
fn completed_version_to_revive(
    state: &State,
    assessor: &Assessor,
    service: &ServiceRecord,
) -> Option<u64> {
    let version = service.last_completed?;

    // A job is a service that runs to completion. Its old version has done so, and must not run
    // again.
    if assessor.is_job(service) {
        return None;
    }

    // If the service has been ready with the same spec before, the update is merely a restart. The
    // old version then has the same spec, and is no better. So use it only while the restart waits
    // to begin. If the restart has failed, keep trying the new version.
    let is_restart = service.has_worked();
    let is_failed_restart = is_restart && !state.is_update_waiting(service);
    if is_failed_restart {
        return None;
    }

    // Do not go back if the new image may have changed the volumes, because old code may not work
    // on migrated data.
    let old_spec = service.completed_spec()?;
    let is_data_unchanged = state.changed_volumes(&service.name, old_spec).is_empty();
    is_data_unchanged.then_some(version)
}

/// Returns whether the service's old tasks must stop before their replacements start.
fn must_stop_first(state: &State, service: &ServiceRecord) -> bool {
    // The new container may inherit files from the old container's file system: all of them in a
    // restart, or those at a path where the update adds a volume. The old task is then marked as
    // "kept for its successor", and must stop before the files can be handed over.
    needs_stop_first(state, service, service.spec())
        || state.tasks_of(&service.name).any(|task| state.is_kept_for_successor(task))
}

/// Returns whether a task of `service` with this `spec` must not start beside the one that it replaces.
fn needs_stop_first(state: &State, service: &ServiceRecord, spec: &ServiceSpec) -> bool {
    // The options ask for it, or the leader has switched this update to that order because the
    // nodes lack the memory to run old and new tasks together.
    if !spec.update.start_first || service.stops_first_for_memory() {
        return true;
    }

    // In another service's network namespace, both tasks would need the same ports.
    if spec.network_owner().is_some() {
        return true;
    }

    // Two tasks may use the same per-node volume only if the service allows that.
    let may_share_data = spec.update.shares_data.is_some();
    if !may_share_data && spec.stateful_mounts().any(|volume| state.is_on_each_node(volume)) {
        return true;
    }

    // A global service has its data on the very node on which the new task starts.
    (!may_share_data && spec.has_per_node_volumes()) || state.has_exclusive_folders(spec)
}

impl PlanInput<'_> {
    /// Whether the node has been lost for so long that its tasks must move.
    fn is_lost_too_long(&self, node: &NodeRecord) -> bool {
        node.state == NodeState::Lost && self.in_state_ms(node) >= TASKS_MOVE_AFTER_MS
    }
}

/// The decisions about one service's tasks, while they are being made.
struct ServicePlan<'a> {
    input: &'a PlanInput<'a>,
    assessor: &'a Assessor<'a>,
    service: &'a ServiceRecord,
    /// The version that new tasks get. That is normally the newest, `service.version`, but an
    /// earlier one while the update has failed or must wait.
    target_version: u64,
    tasks_to_keep: Vec<&'a TaskRecord>,
    /// The tasks that have an old version or must move. They run until they are replaced.
    tasks_to_replace: Vec<&'a TaskRecord>,
    absent_tasks: Vec<AbsentTask<'a>>,
    /// For a service with a number of replicas: the tasks that their devices replace in turns.
    tasks_in_turns: Vec<&'a TaskRecord>,
    /// For a service that runs on every node: the available nodes on which its update has failed.
    failed_nodes: Vec<NodeId>,
    commands: Vec<Command>,
    /// Messages that tell the user why replicas cannot be placed or replaced now.
    wait_reasons: Vec<String>,
    /// The number of replicas, without those on absent nodes, in turns, and in `failed_nodes`.
    desired: usize,
    start_first: bool,
    /// The stopped tasks that must end before their successors are placed.
    stopping_predecessors: Vec<&'a TaskRecord>,
    /// The ended tasks whose successors get their files, and so their nodes.
    ended_predecessors: Vec<&'a TaskRecord>,
    /// Set if stopping a working task now could break a quorum with other services.
    quorum_wait_reason: Option<String>,
}

impl<'a> ServicePlan<'a> {
    /// Begins the plan for one service. Chooses the version for new tasks, and decides for each
    /// existing task whether it is kept, replaced, or stopped at once.
    ///
    /// `assessor` is stored for later steps, which ask it whether the service is ready. `capacity`
    /// is used only to test where a task could move; nothing is reserved in it.
    fn new(
        input: &'a PlanInput<'a>,
        assessor: &'a Assessor<'a>,
        service: &'a ServiceRecord,
        capacity: &FreeCapacity<'a>,
    ) -> ServicePlan<'a> {
        let state = input.state;
        let tasks: Vec<&TaskRecord> =
            state.tasks_of(&service.name).filter(|task| task.should_run).collect();

        // While an update has failed or waits for something, the old version keeps running.
        let has_update_failed = matches!(service.rollout, Rollout::Stopped(_));
        let is_update_stalled = has_update_failed || state.is_update_waiting(service);
        let fallback = if is_update_stalled {
            fallback_version(state, assessor, service, &tasks)
        } else {
            None
        };
        // Unless the old task must stop first, the new one starts beside it. Two tasks cannot run
        // at once if the spec needs something exclusively, such as a host port.
        let stops_first = must_stop_first(state, service);
        let can_run_twice = || service.spec().may_start_first();

        let mut plan = ServicePlan {
            input,
            assessor,
            service,
            target_version: fallback.unwrap_or(service.version),
            tasks_to_keep: vec![],
            tasks_to_replace: vec![],
            absent_tasks: vec![],
            tasks_in_turns: vec![],
            failed_nodes: vec![],
            commands: vec![],
            wait_reasons: vec![],
            desired: state.desired_replicas(service) as usize,
            start_first: !stops_first && can_run_twice(),
            stopping_predecessors: vec![],
            // Tasks that have ended, but whose container files a new task has yet to inherit.
            ended_predecessors: state.predecessors(&service.name).collect(),
            // The caller sets this if the update must wait for another service. For example,
            // `etcd2` must not stop while `etcd1` is down, or etcd would lose its quorum.
            quorum_wait_reason: None,
        };

        // `plan_devices` looks at each device by itself.
        if state.is_fleet(service) {
            return plan;
        }

        // Find the stopping tasks that must exit before their replacements may start: all of them
        // if the update stops old tasks first, and otherwise those whose node lacks the memory for
        // both.
        for task in state.tasks_of(&service.name) {
            let is_stopping = !task.should_run && state.is_alive(task);
            if is_stopping && (stops_first || plan.holds_needed_memory(task, capacity)) {
                plan.stopping_predecessors.push(task);
            }
        }
        if plan.runs_on_every_node() {
            plan.failed_nodes.extend(state.failed_nodes(service).iter().map(|(node, _)| node.id));
        }
        plan.classify_tasks(tasks, is_update_stalled, capacity);
        plan.discount_tasks_set_aside();
        plan
    }

    /// Returns whether `task` has another version than new tasks get, and runs on a working node
    /// that has too little free memory for a new task beside it.
    fn holds_needed_memory(&self, task: &TaskRecord, capacity: &FreeCapacity<'a>) -> bool {
        task.version != self.target_version
            && capacity.measured_memory.lacks_memory_for_task(
                &self.service.name,
                self.spec(),
                task.node,
            )
            && !self.input.observed.conditions.is_broken(task.node)
    }

    /// Records for the user which other services or database migrations the update is waiting for,
    /// and starts the service's own migration (`update.before`) if it is due.
    fn plan_dependencies_and_migration(&mut self) {
        let state = self.input.state;
        let service = self.service;
        if let Some(reason) = state.waits_for_others(service) {
            self.wait_reasons.push(reason);
        } else if let Some(reason) = state.migration_out_of_reach(service) {
            self.wait_reasons.push(reason);
        }
        self.wait_reasons.extend(migrations::wait_for_other_migration(state, service));
        if state.may_migrate(service) {
            self.commands.push(Command::ServiceMigrate(service.name.clone()));
        }
    }

    /// Places, replaces and stops the service's tasks, unless no new task could start now.
    fn plan_replicas(&mut self, capacity: &mut FreeCapacity<'a>) {
        let state = self.input.state;
        let service = self.service;
        // The update must resume first, which requests its backups. That waits for `disco start`.
        if service.is_suspended() && service.manual_stop.is_some() {
            return;
        }
        if let Some(reason) = state.missing_secret(&service.name, self.spec()) {
            // New tasks would be unable to start, so keep the running ones.
            self.wait_reasons.push(reason);
            return;
        }

        // While the newest version waits for a dependency, a backup or a database migration, new
        // tasks can start only with an older version. `target_version` is the version that new
        // tasks get. It is still the newest one if no older version is usable.
        let has_no_fallback = self.target_version == service.version;
        let newest_version_must_wait = state.is_update_waiting(service);
        if newest_version_must_wait && has_no_fallback {
            return;
        }
        match service.spec().replicas {
            Replicas::Count(_) | Replicas::Range(_) => self.plan_count(capacity),
            Replicas::EveryNode => self.plan_every_node(capacity),
        }
    }

    /// Returns whether a task that is not up may still come up: it has not failed, and was placed
    /// within the update's deadline.
    fn may_still_come_up(&self, task: &TaskRecord) -> bool {
        !has_failed(task)
            && self.input.waited_ms(task.placed_ms) <= self.spec().update_deadline_ms()
    }

    fn stop(&mut self, task: &TaskRecord) {
        self.commands.push(Command::TaskStop(task.number));
    }

    /// Returns the spec with which missing replicas are started.
    fn spec(&self) -> &'a ServiceSpec {
        &self.service.specs[&self.target_version]
    }

    /// Adds the command that places one new task, on `only_node` if that is set, and reserves its
    /// resources in `capacity`. If the task cannot be placed, records the reason and returns false.
    fn place(&mut self, capacity: &mut FreeCapacity<'a>, only_node: Option<NodeId>) -> bool {
        if let Some(node) = only_node {
            let is_old = |task: &&TaskRecord| task.should_run && task.service == self.service.name;
            let old_task = self.input.state.tasks.on(node).find(is_old);
            if self.waits_for_backup_in_turn(node, old_task) {
                return false;
            }
        }
        let node = match self.reserve_node(capacity, only_node) {
            Ok(node) => node,
            Err(reason) => {
                self.wait_reasons.push(reason);
                return false;
            }
        };

        // A new task inherits the container files of an ended task on the same node. Remove that
        // ended task from the list, because its files can be inherited only once.
        if let Some(index) = self.ended_predecessors.iter().position(|task| task.node == node) {
            self.ended_predecessors.remove(index);
        }
        self.commands.push(Command::TaskPlace {
            service: self.service.name.clone(),
            version: self.target_version,
            node,
        });
        true
    }

    /// Chooses the node for one new task, and reserves resources there. `only_node` limits the
    /// choice to that node.
    ///
    /// # Errors
    /// Why the task cannot be placed now.
    fn reserve_node(
        &self,
        capacity: &mut FreeCapacity<'a>,
        only_node: Option<NodeId>,
    ) -> Result<NodeId, String> {
        let name = &self.service.name;

        // A service with the option `place.at_most_one` must never run twice. So it waits while an
        // earlier task may still be running, for example on an unreachable node.
        if let Some(reason) = at_most_one_wait_reason(self.input, self.service) {
            return Err(reason);
        }

        // After a restart, for example, the new container inherits the files of the ended one,
        // which requires the same node. So try that node first. If it has filled up meanwhile, the
        // task starts elsewhere without those files.
        let is_allowed = |node: NodeId| only_node.is_none() || only_node == Some(node);
        if let Some(predecessor) = self.ended_predecessors.iter().find(|task| is_allowed(task.node))
            && let Ok(node) =
                capacity.place(name, self.target_version, self.spec(), Some(predecessor.node))
        {
            return Ok(node);
        }
        capacity.place(name, self.target_version, self.spec(), only_node)
    }

    /// Whether one more replica fits. If so, reserves its resources in `capacity`.
    fn try_reserve_replica(&self, capacity: &mut FreeCapacity<'a>) -> bool {
        capacity.place(&self.service.name, self.target_version, self.spec(), ANY_NODE).is_ok()
    }

    fn max_parallel_replacements(&self) -> usize {
        self.service.spec().update.parallel.max(1) as usize
    }
}

/// Returns the command that makes `step` in the late update of the service's newest version.
fn late_command(service: &ServiceRecord, step: LateStep) -> Command {
    Command::ServiceLateUpdate { service: service.name.clone(), version: service.version, step }
}
