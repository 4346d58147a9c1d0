//! Works out how far each device has got in the update of a service that runs on all of them.
//!
//! The leader's plan, the service's condition and the status all read this one assessment.

use crate::logic::{
    levels,
    state::{Assessor, State, TRIES},
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, NodeState},
    projects::project::ProjectName,
    services::{
        health::WaitCondition,
        service::{Replicas, ServiceSpec},
        service_record::{DeviceProgress, Rollout, ServiceRecord},
        task::{TaskRecord, TaskState, turn::RestartCause},
    },
};

/// One in this many devices is updated at a time, and may fail without halting the update.
const SHARE: usize = 10;

/// The nodes of a service for which `State::is_fleet` holds. A server among them is treated like a
/// device.
pub(crate) struct Fleet<'a> {
    /// The devices that are present or expected back, in the order of their ids.
    pub devices: Vec<Device<'a>>,
    /// The devices that get the newest version.
    pub newest: Tally,
    /// The devices that `update.only` keeps on the former version.
    pub former: Tally,
}

#[derive(Clone, Copy)]
pub(crate) struct Device<'a> {
    pub node: &'a NodeRecord,
    pub is_present: bool,
    /// The version that is meant for the device.
    pub version: u64,
    /// The device's wanted task of that version.
    pub task: Option<&'a TaskRecord>,
    pub stage: Stage,
    /// For `Stage::Waiting`: the service for which the device waits.
    dependency: Option<&'a str>,
}

impl Device<'_> {
    /// Whether the device lacks its version, and its update is under way or can begin.
    pub(crate) fn has_work(&self) -> bool {
        matches!(
            self.stage,
            Stage::Trying | Stage::Due | Stage::Vacant | Stage::Waiting { is_brief: true }
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The device's version has worked there.
    Updated,
    /// The device has its version, but the task is down. That says nothing about the version.
    Down,
    /// The device's download makes no progress, or it must upgrade Disco first.
    Stalled,
    /// It is the device's turn, or its new task has yet to work.
    Trying,
    /// The device has an old task, and waits for its turn.
    Due,
    /// The device has no task, and gets one without waiting for a turn.
    Vacant,
    /// The device waits for its task of another service. `is_brief`: that service is being updated.
    Waiting {
        is_brief: bool,
    },
    /// The device keeps its old task, because too many others have failed.
    Halted,
    Failed,
}

/// The numbers of a group of devices. Only `trying` leaves out the absent devices.
#[derive(Clone, Copy, Default)]
pub(crate) struct Tally {
    pub devices: usize,
    pub updated: usize,
    /// Those of `updated` that are no servers.
    pub proven: usize,
    /// Without the failures that have an excuse.
    pub failed: usize,
    pub trying: usize,
    /// A single failure does not halt a version that works elsewhere.
    forgives_one: bool,
    /// The version has been rolled back, and the service keeps its image only because that has run on
    /// a volume. The devices that lack the image must not get it.
    pub is_kept_for_data: bool,
}

/// Whether `faulty` of these `devices` are too many for faults of their own: all of them, or more
/// than a tenth and at least two.
fn are_too_many(faulty: usize, devices: usize) -> bool {
    faulty * SHARE > devices && (faulty >= 2 || faulty == devices)
}

impl Tally {
    /// Whether too many of the devices that have finished their turn have failed, or the version has.
    pub(crate) fn is_halted(&self) -> bool {
        let tried = self.failed + self.updated;
        if self.is_kept_for_data {
            true
        } else if self.forgives_one {
            are_too_many(self.failed, tried)
        } else {
            self.failed * SHARE > tried
        }
    }

    /// Returns how many more devices may begin their turn. One goes first, and after its success a
    /// tenth at a time, or `parallel` if that is more. A server's success proves nothing `for_device`.
    pub(crate) fn free_turns(&self, parallel: usize, for_device: bool) -> usize {
        let successes = if for_device { self.proven } else { self.updated };
        let at_once = if successes == 0 { 1 } else { parallel.max(self.devices / SHARE) };
        at_once.saturating_sub(self.trying)
    }
}

impl<'a> Fleet<'a> {
    pub(crate) fn present(&self) -> impl Iterator<Item = &Device<'a>> {
        self.devices.iter().filter(|device| device.is_present)
    }

    pub(crate) fn device(&self, node: NodeId) -> Option<&Device<'a>> {
        self.devices.binary_search_by_key(&node, |it| it.node.id).ok().map(|at| &self.devices[at])
    }

    /// Returns the numbers of the devices for which `version` of `service` is meant.
    pub(crate) fn tally(&self, service: &ServiceRecord, version: u64) -> Tally {
        if version == service.version { self.newest } else { self.former }
    }

    /// Whether a present device lacks its version, and its update is under way or can begin.
    pub(crate) fn has_work(&self) -> bool {
        self.present().any(Device::has_work)
    }

    /// Returns the service whose update the devices wait for, if no device can go on without it.
    pub(in crate::logic::state) fn awaited_service(&self) -> Option<&'a str> {
        if self.present().any(|it| matches!(it.stage, Stage::Trying | Stage::Due | Stage::Vacant)) {
            return None;
        }
        self.present().find(|it| it.stage == Stage::Waiting { is_brief: true })?.dependency
    }

    /// Whether the update of `service` counts as stopped. Once the version is deployed and works
    /// somewhere, failures stop it only if they hold another device back.
    pub(crate) fn must_stop(&self, service: &ServiceRecord) -> bool {
        let is_deployed = service.rollout == Rollout::Done || service.has_resumed_rollout();
        let is_held = |it: &Device| it.stage == Stage::Halted && it.version == service.version;
        self.newest.is_halted()
            && self.newest.trying == 0
            && (!is_deployed || self.newest.updated == 0 || self.present().any(is_held))
    }
}

impl<'a> Assessor<'a> {
    /// Assesses the devices of `service`. Returns `None` unless `State::is_fleet` holds.
    pub(crate) fn fleet(&self, service: &'a ServiceRecord) -> Option<Fleet<'a>> {
        let state = self.state;
        if !state.is_fleet(service) {
            return None;
        }
        let forgives_one =
            state.allows(levels::TURNS) && state.has_devices_for(&service.name, service.spec());
        let empty = Tally { forgives_one, ..Tally::default() };
        let mut fleet = Fleet { devices: Vec::new(), newest: empty, former: empty };
        for node in state.nodes.servers_and_devices() {
            let Some(device) = self.device(service, node) else { continue };
            let is_newest = device.version == service.version;
            let tally = if is_newest { &mut fleet.newest } else { &mut fleet.former };
            tally.devices += 1;
            tally.updated += usize::from(device.stage == Stage::Updated);
            tally.proven += usize::from(device.stage == Stage::Updated && node.is_device());
            let is_excused = || service.late_node(node.id).is_some_and(|it| it.excuse.is_some());
            tally.failed += usize::from(device.stage == Stage::Failed && !is_excused());
            tally.trying += usize::from(device.stage == Stage::Trying && device.is_present);
            fleet.devices.push(device);
        }

        let script = state.script_of(&ProjectName::from_full_name(&service.name));
        fleet.newest.is_kept_for_data = forgives_one
            && service.changed_data.is_some()
            && script.is_some_and(|script| script.failed.is_some())
            && fleet.devices.iter().any(|it| it.stage != Stage::Updated && it.task.is_none());

        for device in &mut fleet.devices {
            let tally = if device.version == service.version { fleet.newest } else { fleet.former };
            if device.stage == Stage::Due && tally.is_halted() {
                device.stage = Stage::Halted;
            } else if device.is_present
                && matches!(device.stage, Stage::Due | Stage::Vacant)
                && let Some(dependency) = state
                    .awaited_on_device(
                        &service.specs[&device.version],
                        device.node,
                        device.stage == Stage::Vacant,
                        |_| false,
                    )
                    .or_else(|| self.awaited_by_turn(service, device.node))
            {
                let is_brief =
                    dependency.is_updating() && !dependency.has_failed_on(device.node.id);
                device.stage = Stage::Waiting { is_brief };
                device.dependency = Some(&dependency.name);
            }
        }
        Some(fleet)
    }

    /// Assesses one node by itself. Returns `None` if no version of `service` is meant for it.
    fn device(&self, service: &'a ServiceRecord, node: &'a NodeRecord) -> Option<Device<'a>> {
        let state = self.state;
        let is_present = state.takes_tasks(node);
        let is_absent = node.state == NodeState::Lost && state.is_expected_back(node);
        if !(is_present || is_absent) || !state.may_run(node, &service.name, service.spec()) {
            return None;
        }
        let version = state.version_for(service, node.id)?;
        let wanted = || state.tasks_on(service, node.id).filter(|task| task.should_run);
        if let Some(task) = wanted().find(|task| task.open_part().is_some_and(|it| !it.is_restart))
        {
            let is_stalled = self
                .tasks_in_project(service, node)
                .any(|it| it.open_part().is_some() && state.stalled_download(it).is_some());
            let (task, stage) =
                (Some(task), if is_stalled { Stage::Stalled } else { Stage::Trying });
            return Some(Device { node, is_present, version, task, stage, dependency: None });
        }
        let current =
            wanted().filter(|task| !state.is_outdated(service, task) && task.open_part().is_none());
        let task = current.min_by_key(|task| !task.is_up());

        // A turn ends when the device goes absent.
        let late = service.late_node(node.id);
        let has_turn = is_present && late.is_some_and(|it| it.turn_ms >= Some(node.since_ms));
        // A task that breaks after its update is over says nothing about that update.
        let has_failed = service.has_failed_on(node.id);
        let has_worked = |task: &TaskRecord| {
            (late.is_none() && task.started && !self.is_job(service))
                || (task.has_passed_turn.is_some() && !has_failed)
        };
        let is_deployed = service.rollout == Rollout::Done || service.has_resumed_rollout();
        let is_stalled = || {
            let holds_turn_up = |other: &TaskRecord| {
                state.stalled_download(other).is_some()
                    || (state.is_too_old_for_turns(node) && self.awaits_turn(other).is_some())
            };
            match task {
                Some(task) => state.stalled_download(task).is_some(),
                None => self.tasks_in_project(service, node).any(holds_turn_up),
            }
        };
        let stage = match task {
            Some(task) if task.down_since_ms.is_some() && has_failed => Stage::Failed,
            Some(task) if task.down_since_ms.is_some() && (is_deployed || has_worked(task)) => {
                Stage::Down
            }
            // A task that keeps crashing is up now and then, which is no recovery.
            Some(task) if has_failed && task.last_report.restarts >= TRIES => Stage::Failed,
            Some(task) if self.works(service, task) || has_worked(task) => Stage::Updated,
            _ if has_failed => Stage::Failed,
            _ if is_stalled() => Stage::Stalled,
            Some(_) => Stage::Trying,
            None if has_turn => Stage::Trying,
            None if wanted().next().is_some() => Stage::Due,
            None => Stage::Vacant,
        };
        Some(Device { node, is_present, version, task, stage, dependency: None })
    }

    /// Returns the wanted tasks on `node` that would share a turn with those of `service`.
    fn tasks_in_project(
        &self,
        service: &ServiceRecord,
        node: &NodeRecord,
    ) -> impl Iterator<Item = &'a TaskRecord> + use<'a> {
        let (state, project) = (self.state, ProjectName::from_full_name(&service.name));
        let tasks = state.tasks.on(node.id);
        tasks.filter(move |it| {
            it.should_run && state.needs_turns(it.node) && project.owns(&it.service)
        })
    }

    /// Returns the service of `task` if the task is outdated.
    fn awaits_turn(&self, task: &TaskRecord) -> Option<&'a ServiceRecord> {
        self.state.services.get(&task.service).filter(|it| self.state.is_outdated(it, task))
    }

    /// Returns a dependency outside the next turn of `node` for which a service of that turn waits.
    fn awaited_by_turn(
        &self,
        service: &ServiceRecord,
        node: &NodeRecord,
    ) -> Option<&'a ServiceRecord> {
        let state = self.state;
        let due = Vec::from_iter(
            self.tasks_in_project(service, node).filter_map(|it| self.awaits_turn(it)),
        );
        let is_in_turn = |name: &str| due.iter().any(|it| it.name == name) || name == service.name;
        due.iter().find_map(|it| state.awaited_on_device(it.spec(), node, false, is_in_turn))
    }

    /// Like `does_its_work`, for one task.
    fn works(&self, service: &ServiceRecord, task: &TaskRecord) -> bool {
        if self.is_job(service) {
            return task.last_report.state == TaskState::Exited;
        }
        task.is_up() && self.state.closed_port_of(service, task).is_none()
    }

    /// Whether each present device runs what it should. A device on which the update has failed has
    /// a problem of its own, as has one whose task is down, or the service that another one waits for.
    pub(in crate::logic::state) fn is_fleet_ready(
        &self,
        service: &ServiceRecord,
        fleet: &Fleet,
    ) -> bool {
        let state = self.state;
        let is_ready = |device: &Device| match (device.stage, device.task) {
            _ if self.is_restarting(service, device) => false,
            (Stage::Updated, Some(task)) => {
                let mut tasks = state.tasks_on(service, task.node);
                task.is_healthy(Some(device.node.state))
                    && tasks.all(|it| it.number == task.number || !state.is_alive(it))
            }
            (Stage::Down | Stage::Stalled | Stage::Failed | Stage::Halted, _) => true,
            (stage, _) => stage == Stage::Waiting { is_brief: false },
        };
        fleet.present().all(is_ready)
            && state.closed_port(service).is_none()
            && self.fleet_failure(service, fleet).is_none()
    }

    /// Whether a user has restarted the task of `service` on `device`, and its turn is not over.
    fn is_restarting(&self, service: &ServiceRecord, device: &Device) -> bool {
        let is_restarted = |task: &TaskRecord| {
            task.restart_cause == Some(RestartCause::Request)
                || task.open_part().is_some_and(|it| it.is_restart)
        };
        self.state
            .tasks_on(service, device.node.id)
            .any(|task| task.should_run && is_restarted(task))
    }

    /// Returns the task of `service` that is down on a present `device`, unless a turn is at work on it.
    fn down_task(&self, service: &'a ServiceRecord, device: &Device) -> Option<&'a TaskRecord> {
        let is_settled = device.is_present
            && device.stage != Stage::Trying
            && !self.is_restarting(service, device);
        let mut tasks = self.state.tasks_on(service, device.node.id);
        tasks.find(|task| is_settled && task.should_run && task.down_since_ms.is_some())
    }

    /// Returns a message if `service` is down on too many of its present devices.
    pub(in crate::logic::state) fn fleet_failure(
        &self,
        service: &ServiceRecord,
        fleet: &Fleet,
    ) -> Option<String> {
        let service = self.state.services.get(&service.name)?;
        let down = Vec::from_iter(
            fleet.present().filter_map(|it| Some((it.node, self.down_task(service, it)?))),
        );
        let (present, (node, task)) = (fleet.present().count(), down.first()?);
        let why = task.last_report.down.as_deref().unwrap_or_default();
        are_too_many(down.len(), present).then(|| {
            format!(
                "it is down on {} of {present} present devices, such as {}: {why}",
                down.len(),
                node.name
            )
        })
    }

    /// Returns which devices lack the newest version of `service`, or `None` if it is not placed on
    /// devices.
    pub(crate) fn device_progress(&self, service: &'a ServiceRecord) -> Option<DeviceProgress> {
        let state = self.state;
        let mut progress = DeviceProgress::default();
        let Some(fleet) = self.fleet(service) else {
            let wanted = state
                .tasks_of(&service.name)
                .filter(|it| it.should_run && it.open_part().is_none());
            for task in wanted.filter(|task| state.is_device(task.node)) {
                if task.version == service.version {
                    progress.updated += 1;
                } else if !progress.behind.contains(&task.node) {
                    progress.behind.push(task.node);
                    progress.absent += u32::from(!state.is_present(task.node));
                }
            }
            return state.has_devices_for(&service.name, service.spec()).then_some(progress);
        };

        for device in &fleet.devices {
            let is_excluded = device.version != service.version;
            let has_newest = device.task.is_some_and(|task| task.version == service.version);
            progress.down.extend(self.down_task(service, device).map(|task| task.node));
            if matches!(device.stage, Stage::Updated | Stage::Down) && has_newest {
                progress.updated += u32::from(!is_excluded);
                continue;
            }
            progress.behind.push(device.node.id);
            if device.stage == Stage::Failed {
                progress.failed.push(device.node.id);
            } else if is_excluded {
                progress.excluded += 1;
            } else if !device.is_present {
                progress.absent += 1;
            } else if device.stage == Stage::Stalled {
                progress.stalled.push(device.node.id);
            }
        }
        // Without a former version, the devices that `update.only` excludes run nothing.
        for node in state.devices() {
            if state.version_for(service, node.id).is_none()
                && state.may_run(node, &service.name, service.spec())
            {
                progress.behind.push(node.id);
                progress.excluded += 1;
            }
        }
        Some(progress)
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the dependency whose task on `node` must get ready before one with `spec`. An update
    /// waits for the dependency's own update. A first task (`is_first`) takes any version of it. The
    /// services for which `is_ignored` holds are not awaited.
    pub(crate) fn awaited_on_device(
        &self,
        spec: &ServiceSpec,
        node: &NodeRecord,
        is_first: bool,
        is_ignored: impl Fn(&str) -> bool,
    ) -> Option<&ServiceRecord> {
        let declared = spec.after.iter().flatten().map(|(name, until)| (name.as_str(), *until));
        let owner = spec.network_owner().map(|name| (name, WaitCondition::Started));
        declared.chain(owner).find_map(|(name, until)| {
            let dependency = self.services.get(name)?;
            let is_local = dependency.spec().replicas == Replicas::EveryNode
                && self.may_run(node, name, dependency.spec())
                && self.version_for(dependency, node.id).is_some();
            if !is_local
                || is_ignored(name)
                || (dependency.has_failed_on(node.id) && until.accepts_failure())
            {
                return None;
            }
            let is_met = self.tasks_on(dependency, node.id).any(|task| {
                task.should_run
                    && (is_first || !self.is_outdated(dependency, task))
                    && has_reached(task, until)
            });
            (!is_met).then_some(dependency)
        })
    }
}

/// Whether a `task` on a present node ends the wait of its device's other tasks.
fn has_reached(task: &TaskRecord, until: WaitCondition) -> bool {
    let report = &task.last_report;
    let has_failed = report.restarts > 0 || report.state.ended();
    let is_met = match until {
        WaitCondition::Started => task.started || report.pid != 0 || task.is_up(),
        WaitCondition::Healthy | WaitCondition::HealthyOrFailed => {
            report.state == TaskState::Running
        }
        WaitCondition::Done | WaitCondition::DoneOrFailed => report.state == TaskState::Exited,
    };
    is_met || (has_failed && until.accepts_failure())
}
