//! Simulates health checks. Programs need some time after their start before they work, and some
//! programs stop working while they run.
//!
//! The cluster knows only the results of the health checks, but the simulation knows when a program
//! really worked. So the simulation can verify two rules. If a service waits for another, it must
//! not start until the other one has begun to work. An update must not stop a copy before the
//! copy's replacement works.
//!
//! A *history* is one run of the simulator with one seed. A *mutant* is a deliberate bug that the
//! checkers must find (`mutants.rs`).

use crate::{
    counts::Count,
    mutants::Mutant,
    services::{changes::suits, tasks::TaskStep},
    world::{Event, World},
};
use disco_core::logic::state::State;
use disco_model::{
    cluster::node::NodeState,
    command::Command,
    io::Input,
    projects::script::Declaration,
    services::{
        health::{HealthCheck, HealthLimits, HealthPlan, HealthSpec, WaitCondition},
        service::{Replicas, ServiceSpec},
        service_record::{Rollout, ServiceRecord},
        task::{TaskEvent, TaskNumber, TaskRecord, TaskState},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// The services that have health checks. In some histories, the first service waits for the second.
const CHECKED: [&str; 2] = ["web", "db"];
/// The time that a program needs before it works. Most starts are quick, and some are slow.
const QUICK_MS: (u64, u64) = (10, 500);
const SLOW_MS: (u64, u64) = (1_000, 3_000);
/// Longer than the slowest start.
const GRACE_MS: u64 = 8_000;

/// A running program that has a health check.
pub struct Patient {
    pid: u32,
    limits: HealthLimits,
    works_from: u64,
    /// True if the program has stopped working. Only a restart repairs it.
    is_stuck: bool,
    /// `passed`: whether any check has passed. `fails`: whether the latest check failed.
    pub passed: bool,
    fails: bool,
}

/// The facts against which the simulation verifies the cluster's decisions.
#[derive(Default)]
pub struct Truth {
    /// All tasks that have worked at some point, and their services.
    tasks: BTreeSet<TaskNumber>,
    pub services: BTreeSet<String>,
    /// For each running task: the time stamp at which the state recorded it as running.
    runs_since: BTreeMap<TaskNumber, u64>,
    /// For each service: how many copies an update must keep, over time. The key is the time stamp
    /// of each change. The number is 0 if old copies are allowed to stop first.
    desired: BTreeMap<String, BTreeMap<u64, usize>>,
}

/// When a command is applied, the state on which the leader based it is at most this old.
const PLAN_IS_LATE_MS: u64 = 5_000;

/// Adds health checks to the services in `CHECKED`. If `waits` is set, also makes the first service
/// wait for the second.
pub fn declare(declaration: &mut Declaration, waits: bool, mutant: Option<Mutant>) {
    for name in CHECKED {
        if let Some(spec) = declaration.services.get_mut(name) {
            let check = Some(HealthCheck::Tcp(80));
            spec.health = Some(HealthSpec {
                check,
                failures: Some(2),
                grace_ms: Some(GRACE_MS),
                ..HealthSpec::default()
            });
        }
    }
    if !waits {
        return;
    }
    // Make sure that the awaited service fits on every node. Otherwise it might never run, and the
    // waiting service could never be updated.
    let awaited =
        declaration.services.get_mut(CHECKED[1]).filter(|spec| spec.replicas != Replicas::Count(0));
    let Some(awaited) = awaited else { return };
    awaited.labels.clear();
    (awaited.memory, awaited.cpus_milli) = (None, None);
    awaited.container.iter_mut().for_each(|container| container.mounts.clear());
    if let Some(spec) = declaration.services.get_mut(CHECKED[0]) {
        let milestone = if mutant == Some(Mutant::GateOpensAtStart) {
            WaitCondition::Started
        } else {
            WaitCondition::Healthy
        };
        spec.after = Some(BTreeMap::from([(CHECKED[1].into(), milestone)]));
    }
}

/// Whether an update of the service starts a new copy before it stops an old one, on any node.
fn starts_first(service: &ServiceRecord) -> bool {
    service.spec().update.start_first
        && !service.stops_first_for_memory()
        && service.spec().may_overlap()
        && service.spec().replicas != Replicas::EveryNode
}

impl Truth {
    /// Checks a command against the state before it is applied. `asked` is true if a user or a
    /// script requested the command, and false if the leader's plan proposed it.
    pub fn check(&mut self, state: &State, command: &Command, asked: bool) {
        for service in state.services.values() {
            let desired =
                if starts_first(service) { state.desired_replicas(service) as usize } else { 0 };
            let numbers = self.desired.entry(service.name.clone()).or_default();
            if numbers.last_key_value().is_none_or(|(_, last)| *last != desired) {
                numbers.insert(state.stamp_ms, desired);
            }
        }
        match command {
            Command::TaskSeen { tasks, .. } => {
                for task in tasks {
                    match task.state {
                        TaskState::Running => {
                            _ = self.runs_since.entry(task.number).or_insert(state.stamp_ms);
                        }
                        _ => drop(self.runs_since.remove(&task.number)),
                    }
                }
            }
            _ if asked => {}
            Command::TaskPlace { service, version, .. } => {
                let Some(record) = state
                    .services
                    .get(service)
                    .filter(|record| record.version == *version && record.rollout != Rollout::Done)
                else {
                    return;
                };
                for other in record.spec().after.iter().flatten().map(|(other, _)| other) {
                    assert!(
                        self.services.contains(other),
                        "violation: a task of {service} is placed, but {other} has never worked"
                    );
                }
            }
            Command::TaskStop(number) => self.check_stop(state, *number),
            _ => {}
        }
    }

    /// Checks that an update with `start_first` does not stop a copy before its replacement works.
    /// The rule applies only if there is room for both copies at the same time.
    fn check_stop(&self, state: &State, number: TaskNumber) {
        let Some(task) = state
            .tasks
            .get(&number)
            .filter(|task| task.should_run && task.last_report.state == TaskState::Running)
        else {
            return;
        };
        let Some(service) = state.services.get(&task.service) else { return };
        let is_update = service.rollout == Rollout::InProgress && task.version != service.version;
        // The leader may have had another reason to stop the task: the task was not running a
        // moment ago, its node was lost a moment ago, or its node is leaving. Skip the check in
        // these cases.
        let is_old = |since_ms: u64| since_ms + PLAN_IS_LATE_MS < state.stamp_ms;
        let node = state.nodes.get(&task.node).filter(|node| {
            node.state == NodeState::Ready && !state.is_leaving(node) && is_old(node.since_ms)
        });
        let is_steady =
            node.is_some() && self.runs_since.get(&number).is_some_and(|since| is_old(*since));
        // Without room for old and new copies side by side, an old one stops first.
        let has_room = state.nodes.servers_and_devices().any(|node| {
            is_old(node.since_ms) && !state.is_leaving(node) && suits(state, service, node, None)
        });
        if !is_update || !is_steady || !has_room {
            return;
        }
        // Count a new copy if it has ever worked. If it failed later, the update is not to blame.
        let counts = |other: &&TaskRecord| {
            other.version != service.version || self.tasks.contains(&other.number)
        };
        let others = state
            .tasks_of(&service.name)
            .filter(|other| other.number != number && other.should_run);
        let left = others.filter(|other| service.spec().health.is_none() || counts(other)).count();
        let numbers = &self.desired[&service.name];
        let lately = numbers
            .range(state.stamp_ms.saturating_sub(PLAN_IS_LATE_MS)..)
            .map(|(_, desired)| *desired);
        let before = numbers
            .range(..state.stamp_ms.saturating_sub(PLAN_IS_LATE_MS))
            .next_back()
            .map(|(_, desired)| *desired);
        let desired = lately.chain(before).min().unwrap_or_default();
        assert!(
            left >= desired,
            "violation: an update stops task {}, and {left} of {desired} replicas of {} work",
            number.0,
            service.name
        );
    }
}

impl World {
    /// Starts the health checks of a task whose process has just started. Returns the limits that
    /// the runtime reports, or `None` if the runtime does not check the task.
    pub fn begins_to_check(
        &mut self,
        host: usize,
        number: TaskNumber,
        pid: u32,
        spec: &ServiceSpec,
    ) -> Option<HealthLimits> {
        let plan = HealthPlan::resolve(spec.health.as_ref(), None)?;
        let (low, high) = if self.rng.chance(200) { SLOW_MS } else { QUICK_MS };
        let works_from = self.now + self.rng.between(low, high);
        let patient = Patient {
            pid,
            limits: plan.limits,
            works_from,
            is_stuck: false,
            passed: false,
            fails: true,
        };
        self.machines[host].runtime.patients.insert(number, patient);
        self.later((50, 300), Event::Task { host, step: TaskStep::Checks(number, pid) });
        if self.mutant == Some(Mutant::HealthyTooEarly) {
            let input = Input::Task { number, event: TaskEvent::Checked { failure: None } };
            self.later((1, 1), Event::Tell { host, life: Some(self.machines[host].life), input });
        }
        // The mutant acts like an older runtime, which checks nothing.
        if self.mutant == Some(Mutant::NotChecked) { None } else { Some(plan.limits) }
    }

    /// Returns what the runtime tells a restarted daemon about the health checks of a running task:
    /// the limits, and whether a check has passed.
    pub fn found_checks(&self, host: usize, number: TaskNumber) -> (Option<HealthLimits>, bool) {
        if self.machines[host].runtime.servers.get(&number).is_some_and(|it| it.is_watched) {
            return (Some(HealthLimits::OF_PORTS), false);
        }
        self.machines[host]
            .runtime
            .patients
            .get(&number)
            .map_or((None, true), |patient| (Some(patient.limits), patient.passed))
    }

    pub fn check_health(&mut self, host: usize, number: TaskNumber, pid: u32) {
        let now = self.now;
        let patient_world = self.workload.patient;
        let trouble = self.options.task_trouble;
        let gets_stuck = !patient_world && self.rng.chance(trouble / 8);
        let hiccup = !patient_world && self.rng.chance(trouble);
        // No health checks run while the daemon is down or the task is paused.
        let rests = !self.is_up(host) || self.machines[host].runtime.paused.contains(&number);
        let imports = self.import_fails_check(number);
        let Some(patient) = self.machines[host]
            .runtime
            .patients
            .get_mut(&number)
            .filter(|patient| patient.pid == pid)
        else {
            return;
        };
        let mut result = None;
        if !rests {
            patient.is_stuck |= gets_stuck && patient.passed;
            let works = now >= patient.works_from && !patient.is_stuck;
            let passes = works && !hiccup && !imports;
            if patient.fails || !passes {
                result = Some(if passes { None } else { Some("no answer".to_owned()) });
            }
            // During a first start, the runner forgets a pass when a later check fails.
            (patient.passed, patient.fails) = (patient.passed && !imports || passes, !passes);
            if works {
                let service = self.machines[host]
                    .runtime
                    .records
                    .get(&number)
                    .map(|order| order.service.clone());
                self.checkers.machines.health.tasks.insert(number);
                self.checkers.machines.health.services.extend(service);
            }
        }
        if let Some(failure) = result {
            self.counts.add(if failure.is_some() {
                Count::ChecksFailed
            } else {
                Count::ChecksPassed
            });
            self.note(46, number.0, || {
                format!("n{host} task {} is checked: {failure:?}", number.0)
            });
            let input = Input::Task { number, event: TaskEvent::Checked { failure } };
            self.at(self.now, Event::Tell { host, life: Some(self.machines[host].life), input });
        }
        self.later((300, 900), Event::Task { host, step: TaskStep::Checks(number, pid) });
    }
}
