//! Places and updates the tasks of a service that runs on every device.
//!
//! Devices take *turns*: one goes first, and after its success a tenth at a time. Each device
//! succeeds or fails by itself. `state/devices/fleet.rs` says how far each one has got.
//!
//! `turns/` replaces the tasks of devices. This file gives them their first tasks, and replaces those
//! of servers and of stopped services, step by step.

use super::{PREDECESSOR_STILL_RUNS, ServicePlan, late_command, turns::shuffled};
use crate::logic::{
    plan::{
        PlanInput,
        services::{first_starts, placement::FreeCapacity},
    },
    state::{Device, Fleet, Stage},
};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    services::{
        service_record::{LateStep, Rollout, ServiceRecord},
        task::{HandOver, TaskRecord},
        task_note::TaskNote,
    },
};
use std::collections::BTreeMap;

/// A plan tries to place tasks on at most this many devices of a service, because the time for
/// each attempt grows with the size of the cluster.
const ATTEMPTS_PER_PLAN: usize = 32;

/// A message names at most this many devices.
const NAMED_MAX: usize = 5;

/// Why a device's next task cannot be placed now, or its old task cannot stop.
type Obstacles = BTreeMap<NodeId, String>;

/// Whether the finished or stopped update of `service` must go on.
pub(super) fn must_resume(input: &PlanInput, service: &ServiceRecord, fleet: &Fleet) -> bool {
    let state = input.state;
    match service.rollout {
        // A device has returned, or has got the label of `update.only`. A device's first task is
        // no update.
        Rollout::Done => {
            let needs_update = |device: &Device| match device.stage {
                Stage::Trying if device.task.is_some_and(|it| it.open_part().is_some()) => true,
                Stage::Trying | Stage::Vacant => service.late_node(device.node.id).is_some(),
                stage => stage == Stage::Due,
            };
            fleet.present().any(needs_update) || fleet.must_stop(service)
        }
        // The failed devices have recovered, or were removed.
        Rollout::Stopped(_) => {
            let has_evidence = fleet.newest.updated > 0 || service.node_failures().next().is_some();
            has_evidence
                && !fleet.newest.is_halted()
                && !state.is_update_waiting(service)
                && state.missing_secret(&service.name, service.spec()).is_none()
        }
        Rollout::InProgress => false,
    }
}

impl<'a> ServicePlan<'a> {
    /// Plans the tasks of the service's devices, and decides how its update goes on. `obstacles` has
    /// the devices that cannot begin their turns.
    pub(super) fn plan_devices(
        &mut self,
        fleet: &Fleet<'a>,
        mut obstacles: Obstacles,
        capacity: &mut FreeCapacity<'a>,
    ) {
        let state = self.input.state;
        let service = self.service;
        let missing_secret = state.missing_secret(&service.name, service.spec());
        let is_waiting = missing_secret.is_some() || state.is_update_waiting(service);
        let may_update = service.rollout == Rollout::InProgress && !is_waiting;
        self.wait_reasons.extend(missing_secret);

        self.stop_superfluous_tasks(fleet);
        self.provide_tasks(fleet, is_waiting, &mut obstacles, capacity);
        self.target_version = service.version;
        if may_update {
            self.give_turns(fleet);
        }

        if service.manual_stop.is_some() || service.rollout == Rollout::Done {
            self.check_progress();
        } else if !is_waiting {
            self.judge_devices(fleet, &obstacles);
        } else if service.rollout == Rollout::InProgress {
            self.check_failure();
        }
    }

    /// Stops the tasks on present nodes that the service has left, and the other tasks of each
    /// updated device.
    fn stop_superfluous_tasks(&mut self, fleet: &Fleet<'a>) {
        let state = self.input.state;
        let service = self.service;
        let wanted = state.tasks_of(&service.name).filter(|task| task.should_run);
        for task in wanted.filter(|task| state.is_present(task.node)) {
            let node = &state.nodes[&task.node];
            let is_superfluous = match fleet.device(node.id) {
                Some(&Device { stage, task: current, .. }) => {
                    stage == Stage::Updated
                        && !state.is_in_open_turn(task)
                        && current.is_some_and(|it| it.number != task.number && it.is_up())
                }
                // `update.only` takes no task away.
                None => {
                    !state.takes_tasks(node) || !state.may_run(node, &service.name, service.spec())
                }
            };
            if is_superfluous {
                self.stop(task);
            }
        }
    }

    /// Replaces the old tasks of the devices whose turn it is, and gives a task to each device that
    /// has none. `is_waiting` says that the newest version cannot start yet.
    fn provide_tasks(
        &mut self,
        fleet: &Fleet<'a>,
        is_waiting: bool,
        obstacles: &mut Obstacles,
        capacity: &mut FreeCapacity<'a>,
    ) {
        let PlanInput { state, now, .. } = *self.input;
        let service = self.service;
        let may_replace = service.rollout == Rollout::InProgress && !is_waiting;
        let mut attempts = Vec::new();
        for device in fleet.present().filter(|device| device.task.is_none()) {
            let tasks = || state.tasks_on(service, device.node.id);
            let old_task = tasks().find(|task| task.should_run);
            let needs_task = match old_task {
                Some(_) => {
                    device.stage == Stage::Trying && may_replace && !self.takes_turns(device)
                }
                None => {
                    !matches!(device.stage, Stage::Waiting { .. })
                        && !state.is_added_in_turn(service, device.node)
                }
            };
            if needs_task && tasks().any(|task| !task.should_run && state.is_alive(task)) {
                obstacles.insert(device.node.id, PREDECESSOR_STILL_RUNS.into());
            } else if needs_task {
                attempts.push((device, old_task));
            }
        }

        // Begin elsewhere each second, so that devices without room cannot use up all attempts.
        if attempts.len() > ATTEMPTS_PER_PLAN {
            let first = (now.mono / 1000) as usize * ATTEMPTS_PER_PLAN % attempts.len();
            attempts.rotate_left(first);
        }
        for (device, old_task) in attempts.into_iter().take(ATTEMPTS_PER_PLAN) {
            let earlier_reasons = std::mem::take(&mut self.wait_reasons);
            if let Some(old_task) = old_task {
                self.target_version = device.version;
                self.tasks_to_replace.push(old_task);
                self.replace_on_same_node(old_task, capacity);
            } else if let Some(version) = self.version_for_vacancy(fleet, device, is_waiting) {
                self.place_first_task(device, version, capacity);
            } else {
                let spec = &service.specs[&device.version];
                self.wait_reasons.extend(state.missing_secret(&service.name, spec));
            }
            let mut reasons = std::mem::replace(&mut self.wait_reasons, earlier_reasons);
            obstacles.extend(reasons.pop().map(|reason| (device.node.id, reason)));
        }
        self.wait_reasons.extend(obstacles.values().take(NAMED_MAX).cloned());
        self.wait_reasons.dedup();
    }

    fn takes_turns(&self, device: &Device) -> bool {
        self.input.state.is_updated_in_turns(self.service, device.node)
    }

    /// Places a task with `version` on a `device` that has none. An earlier version must not start on
    /// data that a newer image has used, as in a volume that was restored from another device.
    fn place_first_task(&mut self, device: &Device, version: u64, capacity: &mut FreeCapacity<'a>) {
        let (state, service, node) = (self.input.state, self.service, device.node);
        let is_return =
            device.stage == Stage::Failed || service.spec().update.written_rollback == Some(true);
        if version != service.version
            && !is_return
            && state.needs_turns(node.id)
            && let Some(volume) =
                state.volume_with_newer_data(&service.name, &service.specs[&version], node.id)
        {
            return self.wait_reasons.push(format!(
                "a newer image has used the volume {volume}, so the version that is meant for {} does \
                 not start on it; let the device have the newest version, or restore an earlier backup",
                node.name
            ));
        }
        self.target_version = version;
        self.place(capacity, Some(node.id));
    }

    /// Returns the version for a device without a task. While the newest version has failed or must
    /// wait, that is an older one, if one is safe.
    fn version_for_vacancy(&self, fleet: &Fleet, device: &Device, is_waiting: bool) -> Option<u64> {
        let state = self.input.state;
        let service = self.service;
        let node = device.node.id;
        let can_start =
            |version: &u64| state.missing_secret(&service.name, &service.specs[version]).is_none();

        // A restart of a single task is no update, and never goes back to an older version.
        let restarted = state.tasks_on(service, node).find(|task| {
            task.files_for_successor == Some(HandOver::All) && state.is_kept_for_successor(task)
        });
        if let Some(task) = restarted
            && service.specs.contains_key(&task.version)
            && (device.stage != Stage::Trying || task.version >= device.version)
        {
            return Some(task.version).filter(can_start);
        }
        if device.stage == Stage::Failed
            && let Some(version) = state.version_to_return_to(service, node).filter(can_start)
        {
            return Some(version);
        }
        if device.version != service.version {
            return Some(device.version).filter(can_start);
        }

        let has_failed = matches!(service.rollout, Rollout::Stopped(_))
            || (fleet.newest.is_halted() && device.stage != Stage::Trying);
        let old_version = service.late_node(node).and_then(|late| late.old_version);
        let own = state
            .device_version(service, node)
            .filter(|it| *it < service.version && service.specs.contains_key(it));
        let fallback = old_version.or(own).or_else(|| state.former_version_for(service, node));
        let fallback = fallback.filter(|version| {
            (has_failed || is_waiting)
                && state.is_safe_to_return_to(service, *version)
                && can_start(version)
        });
        fallback.or((!is_waiting).then_some(service.version))
    }

    /// Gives the free turns to nodes that are updated step by step and have the new image, so that a
    /// slow line holds up nobody. A server does not go before the first device.
    fn give_turns(&mut self, fleet: &Fleet<'a>) {
        let service = self.service;
        let mut turns = Vec::new();
        for (tally, is_newest) in [(fleet.newest, true), (fleet.former, false)] {
            let group =
                || fleet.present().filter(|it| (it.version == service.version) == is_newest);
            let may_go_first = |it: &Device| self.takes_turns(it) && it.has_work();
            if tally.proven == 0 && group().any(may_go_first) {
                continue;
            }
            let due = group().filter(|device| {
                device.stage == Stage::Due
                    && !self.takes_turns(device)
                    && self.task_without_next_image(device).is_none()
            });
            // Each version has another order, so that one broken device cannot fail them all.
            let mut due: Vec<NodeId> = due.map(|device| device.node.id).collect();
            due.sort_by_cached_key(|node| shuffled(*node, service.version));
            turns.extend(
                due.into_iter().take(tally.free_turns(self.max_parallel_replacements(), false)),
            );
        }
        if !turns.is_empty() {
            self.commands.push(late_command(service, LateStep::Turn(turns)));
        }
    }

    fn task_without_next_image(&self, device: &Device) -> Option<&'a TaskRecord> {
        let state = self.input.state;
        state.tasks_on(self.service, device.node.id).find(|task| state.lacks_next_image(task))
    }

    /// Records the devices on which the update has failed, and ends the update if nothing is left
    /// to do or too many have failed.
    fn judge_devices(&mut self, fleet: &Fleet<'a>, obstacles: &Obstacles) {
        let service = self.service;
        let is_in_progress = service.rollout == Rollout::InProgress;
        let deadline_ms = self.assessor.deadline_ms(service);
        let failure = |it| self.failure_on(it, fleet, obstacles, deadline_ms);
        let failures: Vec<(&Device, String)> =
            fleet.present().filter_map(|it| Some((it, failure(it)?))).collect();

        // Until a device has succeeded, the version is to blame. The command that has deployed it
        // is still waiting, unless the update has resumed.
        let may_roll_back = is_in_progress
            && fleet.newest.updated == 0
            && !service.has_resumed_rollout()
            && service.node_failures().next().is_none();
        let of_version = || failures.iter().filter(|(it, _)| it.version == service.version);
        if may_roll_back && let Some((_, reason)) = of_version().next() {
            if of_version().count() >= fleet.newest.trying
                && !first_starts::postpones_failure(self.input, service)
            {
                self.fail_rollout(reason, None);
            }
        } else if !failures.is_empty() {
            // The next plan gives out turns and tasks, when it knows of these failures.
            self.commands.retain(|command| matches!(command, Command::TaskStop(_)));
            for (device, reason) in failures.into_iter().take(ATTEMPTS_PER_PLAN) {
                self.commands.push(late_command(service, LateStep::Fail(device.node.id, reason)));
            }
        } else if is_in_progress && fleet.must_stop(service) {
            self.end_rollout(Rollout::Stopped(halt_reason(service, fleet)));
        } else if is_in_progress && !fleet.has_work() && self.commands.is_empty() {
            self.end_rollout(Rollout::Done);
        }
    }

    /// Returns why the update has failed on a present `device`, if it has.
    fn failure_on(
        &self,
        device: &Device<'a>,
        fleet: &Fleet,
        obstacles: &Obstacles,
        deadline_ms: u64,
    ) -> Option<String> {
        let PlanInput { state, observed, now, .. } = *self.input;
        let service = self.service;
        let node = device.node;
        let obstacle = obstacles.get(&node.id);
        let old_task = match device.stage {
            // The device judges its turn, and a download that fails is no failure of the version.
            Stage::Trying if device.task.is_some_and(|it| it.open_part().is_some()) => return None,
            Stage::Trying
                if self.takes_turns(device)
                    && obstacle.is_none()
                    && device.task.is_none_or(is_downloading) =>
            {
                return None;
            }
            Stage::Due if self.takes_turns(device) => {
                obstacle.filter(|_| fleet.newest.trying == 0)?;
                None
            }
            Stage::Trying => None,
            Stage::Vacant if obstacle.is_some() => None,
            Stage::Due if fleet.newest.trying == 0 => Some(self.task_without_next_image(device)?),
            _ => return None,
        };
        // The old version must not interrupt the initialization of a new volume.
        let has_old_version = service.late_node(node.id).is_some_and(|it| it.old_version.is_some());
        if has_old_version && device.task.is_some_and(|task| state.may_be_importing(task)) {
            return None;
        }

        // The service's clock runs while no device gets on. A process that does not get ready is
        // late regardless of the others.
        let turn_ms = service.late_node(node.id).and_then(|late| late.turn_ms);
        let placed_ms = device.task.map(|task| task.placed_ms);
        let waited_ms =
            self.input.waited_ms(node.since_ms.max(turn_ms.max(placed_ms).unwrap_or(0)));
        let started_ms = device.task.and_then(|task| task.started_ms);
        let running_ms = started_ms.map_or(0, |at_ms| self.input.waited_ms(at_ms));
        let spent_ms = waited_ms.min(running_ms.max(observed.progress.spent_ms(state, service)));

        if let Some(task) = device.task
            && (self.fails_update(task, spent_ms) || task.last_report.lacks_data())
        {
            return Some(self.describe_failed_task(task));
        }
        // A device that has been silent since its deadline may be off, which is no failure.
        let silent_ms = now.mono.saturating_sub(observed.heard_at(node.id));
        // An old task may use its stop timeout twice: to drain its connections, and to exit.
        let is_making_room = device.stage == Stage::Trying && device.task.is_none();
        let extra_ms = if is_making_room { 2 * service.spec().stop_timeout_ms } else { 0 };
        if spent_ms <= deadline_ms + extra_ms + silent_ms {
            return None;
        }
        let problem = device.task.or(old_task).and_then(TaskRecord::problem).map(String::from);
        let closed_port = || state.closed_port_of(service, device.task?);
        let cause = problem.or_else(|| obstacle.cloned()).or_else(closed_port);
        Some(format!(
            "it was not complete on {} after {} s (`update.deadline`){}",
            node.name,
            deadline_ms / 1000,
            cause.map(|cause| format!(": {cause}")).unwrap_or_default()
        ))
    }
}

fn is_downloading(task: &TaskRecord) -> bool {
    task.last_report.note == Some(TaskNote::ImageNotFetched)
}

/// Tells the user which devices have halted the update, and how to go on without them.
fn halt_reason(service: &ServiceRecord, fleet: &Fleet) -> String {
    if fleet.newest.is_kept_for_data {
        return "its version has been rolled back, so only the devices whose data its image has used \
                keep that image"
            .into();
    }
    let is_failed = |it: &&Device| it.stage == Stage::Failed && it.version == service.version;
    let failed = || fleet.devices.iter().filter(is_failed).map(|device| device.node);
    let names = Vec::from_iter(failed().take(NAMED_MAX).map(|node| node.name.as_str())).join(", ");
    let more = if fleet.newest.failed > NAMED_MAX { ", …" } else { "" };
    let cause = failed().find_map(|node| service.late_node(node.id)?.failure.as_deref());
    format!(
        "it has failed on {} of {} devices tried ({names}{more}), so no further one is updated; if \
         those are broken, `disco node drain` or `disco node rm` lets it go on: {}",
        fleet.newest.failed,
        fleet.newest.failed + fleet.newest.updated,
        cause.unwrap_or_default()
    )
}
