//! Works out how far each device has got in the update of a service that runs on all of them.
//!
//! The leader's plan, the service's condition and the status all read this one assessment.

use crate::logic::state::{Assessor, State, TRIES};
use disco_model::{
    cluster::node::{NodeRecord, NodeState},
    services::{
        health::WaitCondition,
        service::Replicas,
        service_record::{DeviceProgress, Rollout, ServiceRecord},
        task::{TaskRecord, TaskState},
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The device's version has worked there.
    Updated,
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
    pub failed: usize,
    pub trying: usize,
}

impl Tally {
    /// Whether more than a tenth of the devices that have finished their turn have failed.
    pub(crate) fn is_halted(&self) -> bool {
        self.failed * SHARE > self.failed + self.updated
    }

    /// Returns how many more devices may begin their turn. One goes first, and after its success a
    /// tenth at a time, or `parallel` if that is more.
    pub(crate) fn free_turns(&self, parallel: usize) -> usize {
        let at_once = if self.updated == 0 { 1 } else { parallel.max(self.devices / SHARE) };
        at_once.saturating_sub(self.trying)
    }
}

impl<'a> Fleet<'a> {
    pub(crate) fn present(&self) -> impl Iterator<Item = &Device<'a>> {
        self.devices.iter().filter(|device| device.is_present)
    }

    /// Whether a present device lacks its version, and its update is under way or can begin.
    pub(crate) fn has_work(&self) -> bool {
        self.present().any(|device| {
            matches!(
                device.stage,
                Stage::Trying | Stage::Due | Stage::Vacant | Stage::Waiting { is_brief: true }
            )
        })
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
        let mut fleet =
            Fleet { devices: Vec::new(), newest: Tally::default(), former: Tally::default() };
        for node in state.nodes.values() {
            let Some(device) = self.device(service, node) else { continue };
            let is_newest = device.version == service.version;
            let tally = if is_newest { &mut fleet.newest } else { &mut fleet.former };
            tally.devices += 1;
            tally.updated += usize::from(device.stage == Stage::Updated);
            tally.failed += usize::from(device.stage == Stage::Failed);
            tally.trying += usize::from(device.stage == Stage::Trying && device.is_present);
            fleet.devices.push(device);
        }

        for device in &mut fleet.devices {
            let tally = if device.version == service.version { fleet.newest } else { fleet.former };
            if device.stage == Stage::Due && tally.is_halted() {
                device.stage = Stage::Halted;
            } else if device.is_present
                && matches!(device.stage, Stage::Due | Stage::Vacant)
                && let Some(dependency) = state.awaited_on_device(service, device)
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
        let current = wanted().filter(|task| !state.is_outdated(service, task));
        let task = current.min_by_key(|task| !task.is_up());

        // A turn ends when the device goes absent.
        let late = service.late_node(node.id);
        let has_turn = is_present && late.is_some_and(|it| it.turn_ms >= Some(node.since_ms));
        // A task that breaks after its update is over says nothing about that update.
        let has_worked =
            |task: &TaskRecord| late.is_none() && task.started && !self.is_job(service);
        let has_failed = service.has_failed_on(node.id);
        let stage = match task {
            // A task that keeps crashing is up now and then, which is no recovery.
            Some(task) if has_failed && task.last_report.restarts >= TRIES => Stage::Failed,
            Some(task) if self.works(service, task) || has_worked(task) => Stage::Updated,
            _ if has_failed => Stage::Failed,
            Some(_) => Stage::Trying,
            None if has_turn => Stage::Trying,
            None if wanted().next().is_some() => Stage::Due,
            None => Stage::Vacant,
        };
        Some(Device { node, is_present, version, task, stage, dependency: None })
    }

    /// Like `does_its_work`, for one task.
    fn works(&self, service: &ServiceRecord, task: &TaskRecord) -> bool {
        if self.is_job(service) {
            return task.last_report.state == TaskState::Exited;
        }
        task.is_up() && self.state.closed_port_of(service, task).is_none()
    }

    /// Whether each present device runs what it should. A device on which the update has failed has
    /// a problem of its own, and so has the service that another device waits for.
    pub(in crate::logic::state) fn is_fleet_ready(
        &self,
        service: &ServiceRecord,
        fleet: &Fleet,
    ) -> bool {
        let state = self.state;
        let is_ready = |device: &Device| match (device.stage, device.task) {
            (Stage::Updated, Some(task)) => {
                let mut tasks = state.tasks_on(service, task.node);
                task.is_healthy(Some(device.node.state))
                    && tasks.all(|it| it.number == task.number || !state.is_alive(it))
            }
            (Stage::Failed | Stage::Halted | Stage::Waiting { is_brief: false }, _) => true,
            _ => false,
        };
        fleet.present().all(is_ready) && state.closed_port(service).is_none()
    }

    /// Returns which devices lack the newest version of `service`, or `None` if it is not placed on
    /// devices.
    pub(crate) fn device_progress(&self, service: &'a ServiceRecord) -> Option<DeviceProgress> {
        let state = self.state;
        let mut progress = DeviceProgress::default();
        let Some(fleet) = self.fleet(service) else {
            let wanted = state.tasks_of(&service.name).filter(|task| task.should_run);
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
            if device.stage == Stage::Updated && has_newest {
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
    /// Returns the dependency whose task on `device` must get ready before the next one of
    /// `service`. An update waits for the dependency's own update. A first task takes any version
    /// of it.
    fn awaited_on_device(
        &self,
        service: &ServiceRecord,
        device: &Device,
    ) -> Option<&ServiceRecord> {
        let spec = &service.specs[&device.version];
        let node = device.node;
        let declared = spec.after.iter().flatten().map(|(name, until)| (name.as_str(), *until));
        let owner = spec.network_owner().map(|name| (name, WaitCondition::Started));
        declared.chain(owner).find_map(|(name, until)| {
            let dependency = self.services.get(name)?;
            let is_local = dependency.spec().replicas == Replicas::EveryNode
                && self.may_run(node, name, dependency.spec())
                && self.version_for(dependency, node.id).is_some();
            if !is_local || (dependency.has_failed_on(node.id) && until.accepts_failure()) {
                return None;
            }
            let is_met = self.tasks_on(dependency, node.id).any(|task| {
                task.should_run
                    && (device.stage == Stage::Vacant || !self.is_outdated(dependency, task))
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
