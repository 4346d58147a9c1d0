//! Records the release that devices must run, and decides each device's next step towards it.
//!
//! `disco upgrade` cannot wait for a device, so it leaves the programs' digests in the state. A
//! device asks for them whenever it returns.

use crate::logic::state::{State, apply::CommandOutcome, bounded};
use disco_model::{
    base::{ids::NodeId, limits::NAME_BYTES_MAX},
    cluster::{
        device_release::{
            DeviceProgram, DeviceRelease, ProgramOrder, ProgramReport, ProgramStep, Programs,
        },
        node::{NodeRecord, NodeState},
    },
    command::Command,
};

/// The most architectures in one release.
const ARCHITECTURES_MAX: usize = 8;
/// The most bytes that are stored of the reason why a release has failed on a device.
const FAILURE_BYTES_MAX: usize = 200;
/// How the version of the only release begins that has devices, but no turns.
const RELEASE_WITHOUT_TURNS: &str = "0.4.";

/// Frozen: replaying the log can call these methods.
impl State {
    /// Makes `programs` the release of the devices, under the new `number`. With `returns`, the
    /// other architectures get their previous programs.
    ///
    /// If one of the programs is in the current release, the command was repeated. Then the previous
    /// release stays, so that `--back` goes back exactly once.
    pub(in crate::logic::state) fn record_device_release(
        &mut self,
        number: u64,
        programs: Programs,
        within_s: u32,
        returns: bool,
    ) -> CommandOutcome {
        let is_valid = |(architecture, sha256): (&String, &String)| {
            architecture.len() <= NAME_BYTES_MAX && is_sha256(sha256)
        };
        if !(1..=ARCHITECTURES_MAX).contains(&programs.len()) || !programs.iter().all(is_valid) {
            let reason = format!("a release has 1 to {ARCHITECTURES_MAX} programs, by SHA-256");
            return CommandOutcome::refused("invalid", reason);
        }

        let release = self.device_release.get_or_insert_default();
        let is_repeated = programs.iter().any(|(it, new)| release.programs.get(it) == Some(new));
        if !is_repeated {
            let replaced = std::mem::take(&mut release.programs);
            if returns {
                release.programs = std::mem::take(&mut release.previous);
                release.withdrawn = replaced.into_values().collect();
            } else {
                release.previous = replaced;
                release.withdrawn.clear();
            }
        }
        release.programs.extend(programs);
        (release.number, release.within_s) = (number, within_s);

        for program in self.nodes.servers_and_devices_mut().filter_map(|node| node.program.as_mut())
        {
            program.failure = None;
            program.is_behind = release.is_behind(&program.architecture, &program.sha256);
        }
        CommandOutcome::Done
    }

    pub(in crate::logic::state) fn record_device_program(
        &mut self,
        id: NodeId,
        mut program: Box<DeviceProgram>,
    ) -> CommandOutcome {
        program.is_behind = self.is_behind(&program.architecture, &program.sha256);
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        node.program = Some(program);
        CommandOutcome::Done
    }

    fn is_behind(&self, architecture: &str, running: &str) -> bool {
        self.device_release.as_ref().is_some_and(|it| it.is_behind(architecture, running))
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the command to propose if `report` differs from the record of the `device`. A program
    /// on trial is not recorded.
    pub fn program_change(&self, device: &NodeRecord, report: &ProgramReport) -> Option<Command> {
        let failure = self.device_release.as_deref().and_then(|it| failure_of(it, report));
        let mut program = Box::new(DeviceProgram {
            sha256: printable(&report.sha256, 64),
            version: printable(&report.version, 2 * NAME_BYTES_MAX),
            architecture: printable(&report.architecture, NAME_BYTES_MAX),
            failure: failure.map(|text| printable(text, FAILURE_BYTES_MAX)),
            is_behind: false,
        });
        program.is_behind = self.is_behind(&program.architecture, &program.sha256);
        (!report.is_on_trial && device.program.as_ref() != Some(&program))
            .then_some(Command::DeviceProgram { node: device.id, program })
    }

    /// Decides what a `device` must do about its program. `server_program` is the leader's own.
    pub fn program_step(
        &self,
        device: &NodeRecord,
        report: &ProgramReport,
        server_program: &str,
    ) -> ProgramStep {
        let Some(release) = self.device_release.as_deref() else {
            return if report.is_on_trial { ProgramStep::GiveUp } else { ProgramStep::Keep };
        };
        let recorded = release.programs.get(&report.architecture);
        let was_ordered = report
            .last_order
            .as_ref()
            .is_some_and(|order| order.release == release.number && order.sha256 == report.sha256);
        if recorded.map_or(was_ordered, |program| *program == report.sha256) {
            let obstacle = report.is_on_trial.then(|| self.obstacle_to_trial(device, report));
            return obstacle.flatten().map_or(ProgramStep::Confirm, ProgramStep::Wait);
        }
        if report.is_on_trial {
            return ProgramStep::GiveUp;
        }

        // If the leader runs another program, the servers are being upgraded, or were upgraded by
        // hand. The record is then older than the cluster.
        let is_current = release.programs.values().any(|program| program == server_program);
        // The first upgrade does not know the earlier program of an architecture that no server has.
        // So after `--back`, such a device returns to the one that it has kept.
        let may_return = release.withdrawn.contains(&report.sha256) && is_sha256(&report.before);
        let wanted = recorded.or(may_return.then_some(&report.before));
        match wanted {
            Some(sha256) if is_current && failure_of(release, report).is_none() => {
                let tasks = self.tasks.values().filter(|task| task.node == device.id);
                let up = tasks.filter(|task| task.should_run && task.is_up());
                ProgramStep::Try(ProgramOrder {
                    sha256: sha256.clone(),
                    release: release.number,
                    within_s: release.within_s,
                    tasks: up.map(|task| task.number).collect(),
                })
            }
            _ => ProgramStep::Keep,
        }
    }

    /// Whether `device` runs a release that carries out turns. A program on trial is not recorded, and
    /// the device may still fall back from it to the one that is.
    pub(crate) fn can_take_turn(&self, device: &NodeRecord) -> bool {
        let may_fall_back =
            device.program.as_ref().is_some_and(|it| it.version.starts_with(RELEASE_WITHOUT_TURNS));
        !self.is_too_old_for_turns(device) && !may_fall_back
    }

    /// Returns why `device`, which is too old for turns, will not upgrade by itself.
    pub(crate) fn obstacle_to_upgrade(&self, device: &NodeRecord) -> Option<String> {
        let Some(release) = self.device_release.as_deref() else {
            return Some("`disco upgrade` has not given the cluster a `discod` for devices".into());
        };
        let program = device.program.as_deref()?;
        if let Some(why) = &program.failure {
            return Some(format!("its upgrade has failed ({why})"));
        }
        let has_newer =
            release.programs.get(&program.architecture).is_some_and(|it| *it != program.sha256);
        (!has_newer)
            .then(|| format!("the cluster has no newer `discod` for {}", program.architecture))
    }

    /// Returns why the program that a `device` has on trial cannot be confirmed yet.
    fn obstacle_to_trial(&self, device: &NodeRecord, report: &ProgramReport) -> Option<String> {
        if !report.has_orders || device.state == NodeState::Lost {
            return Some("the device gets no orders from the leader".into());
        }
        let numbers = report.last_order.iter().flat_map(|order| &order.tasks);
        let mut tasks = numbers.filter_map(|number| self.tasks.get(number));
        let down = tasks.find(|task| task.node == device.id && task.should_run && !task.is_up())?;
        Some(format!("the task of service {} is no longer up", down.service))
    }

    /// The programs that managers must store, so that any leader can upgrade a device or take its
    /// upgrade back. Empty while the cluster has no device, and no token for one.
    pub fn programs_for_devices(&self) -> Vec<String> {
        match &self.device_release {
            Some(release) if self.expects_devices() => {
                release.programs.values().chain(release.previous.values()).cloned().collect()
            }
            _ => Vec::new(),
        }
    }

    /// The number of the recorded release, if `node` is a device.
    pub(crate) fn release_number_for(&self, node: NodeId) -> Option<u64> {
        let release = self.device_release.as_ref()?;
        self.is_device(node).then_some(release.number)
    }

    /// Returns the status note about the devices on which the recorded release has failed.
    pub fn failed_upgrades_note(&self) -> Option<String> {
        let mut failures = self
            .devices()
            .filter_map(|node| Some((&node.name, node.program.as_ref()?.failure.as_ref()?)));
        let (name, reason) = failures.next()?;
        let others = match failures.count() {
            0 => String::new(),
            count => format!(", and on {count} more"),
        };
        Some(format!(
            "the upgrade has failed on device {name} ({reason}){others}; `disco upgrade` tries again"
        ))
    }
}

/// Returns why the device says that `release` has failed, unless its failure is of an earlier one.
fn failure_of<'a>(release: &DeviceRelease, report: &'a ProgramReport) -> Option<&'a str> {
    let order = report.last_order.as_ref()?;
    if order.release == release.number { report.failure.as_deref() } else { None }
}

fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Shortens a device's text, and removes what a terminal would interpret.
fn printable(text: &str, bytes_max: usize) -> String {
    bounded(text, bytes_max).replace(char::is_control, " ")
}
