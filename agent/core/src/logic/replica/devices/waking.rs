//! Answers the reports of devices, and wakes a device when the answer would be different.
//!
//! An idle device does not ask for its orders. So the leader remembers a fingerprint of each
//! device's last answer, and compares it after each change of the state. Most commands can concern any
//! device, so a *round* of checks goes through all of them, a few at a time. The commands that a
//! rollout makes for each device begin no round, or its work would grow with the square of the fleet.

use crate::logic::{replica::Replica, state::State};
use disco_model::{
    base::{codec, ids::NodeId},
    command::Command,
    io::Effect,
    query::{Answer, LogFacts},
    services::service_record::LateStep,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

/// The leader checks this many devices, and then does other work for `CHECK_PAUSE_MS`. A round over
/// a thousand devices takes about half a second.
const CHECKS_AT_ONCE: usize = 32;
const CHECK_PAUSE_MS: u64 = 15;
/// A command about one device may still affect others, for example by making a service ready. So a
/// round follows after this time.
const LATE_ROUND_AFTER_MS: u64 = 5_000;

/// What the leader has told the devices.
#[derive(Debug, Default)]
pub(in crate::logic::replica) struct DeviceAnswers {
    /// The last answer to each device that has not been woken since.
    told: BTreeMap<NodeId, Told>,
    /// The value of `NodeTasks::changes` up to which all changes are taken care of.
    changes: u64,
    /// The devices that commands were about, which are checked out of turn.
    concerned: BTreeSet<NodeId>,
    late_round_at: Option<u64>,
    /// How many checks remain in that round. A new round continues after `last_checked`, so that
    /// frequent changes cannot keep a device from its turn.
    checks_left: usize,
    last_checked: Option<NodeId>,
    next_check_at: u64,
}

#[derive(Clone, Copy, Debug)]
struct Told {
    fingerprint: u64,
    /// The log index at which the device first got this answer.
    index: u64,
}

impl DeviceAnswers {
    /// Returns when the round of checks continues, if one is under way.
    pub(in crate::logic::replica) fn deadline(&self) -> Option<u64> {
        (self.checks_left > 0).then_some(self.next_check_at)
    }

    /// Records that one change of the state was a command about just these `devices`.
    pub(in crate::logic::replica) fn record_change_of(&mut self, devices: Vec<NodeId>, now: u64) {
        self.changes += 1;
        self.concerned.extend(devices);
        self.late_round_at.get_or_insert(now + LATE_ROUND_AFTER_MS);
    }

    /// Returns the devices to check now.
    fn take_due(&mut self, changes: u64, now: u64) -> BTreeSet<NodeId> {
        let mut due = std::mem::take(&mut self.concerned);
        due.retain(|device| self.told.contains_key(device));
        due.extend(self.take_turns(changes, now));
        due
    }

    /// Returns the devices whose turn it is. Begins a new round if the state has changed.
    fn take_turns(&mut self, changes: u64, now: u64) -> Vec<NodeId> {
        if self.changes != changes || self.late_round_at.is_some_and(|at| at <= now) {
            (self.changes, self.checks_left, self.late_round_at) = (changes, self.told.len(), None);
        }
        if self.checks_left == 0 || now < self.next_check_at {
            return Vec::new();
        }
        let after = self.told.range((self.last_checked.map_or(Unbounded, Excluded), Unbounded));
        let count = self.checks_left.min(self.told.len()).min(CHECKS_AT_ONCE);
        let due = Vec::from_iter(after.chain(&self.told).take(count).map(|(device, _)| *device));
        self.checks_left = self.checks_left.saturating_sub(CHECKS_AT_ONCE);
        self.last_checked = due.last().copied();
        self.next_check_at = now + CHECK_PAUSE_MS;
        due
    }

    /// Records an answer with this `fingerprint`, made at the log index `applied`. Returns the
    /// index at which the device first got that answer.
    fn record(&mut self, device: NodeId, fingerprint: u64, applied: u64) -> u64 {
        let previous = self.told.get(&device).copied();
        // A further device must not take the turn of another one in the current round.
        if previous.is_none() && self.checks_left > 0 {
            self.checks_left += 1;
        }
        let unchanged = previous.filter(|told| told.fingerprint == fingerprint);
        let told = unchanged.unwrap_or(Told { fingerprint, index: applied });
        self.told.insert(device, told);
        told.index
    }
}

/// If `command` is only about certain devices or their tasks, returns these devices. `state` is the
/// state before the command.
pub(in crate::logic::replica) fn devices_concerned(
    command: &Command,
    state: &State,
) -> Option<Vec<NodeId>> {
    let nodes = match command {
        Command::TaskSeen { node, .. }
        | Command::TaskPlace { node, .. }
        | Command::NodeState { node, .. }
        | Command::NodeBoot { node, .. }
        | Command::DevicePort { node, .. }
        | Command::DeviceTurn { node, .. }
        | Command::DeviceProgram { node, .. } => vec![*node],
        Command::TaskStop(task) | Command::TaskForget(task) => vec![state.tasks.get(task)?.node],
        Command::ServiceLateUpdate { step: LateStep::Turn(nodes), .. } => nodes.clone(),
        _ => return None,
    };
    nodes.iter().all(|node| state.is_device(*node)).then_some(nodes)
}

impl Replica {
    /// Returns the answer to a device's report, and remembers that the device has it.
    pub(in crate::logic::replica) fn answer_device(&mut self, device: NodeId) -> Answer {
        let (mut answer, fingerprint) = self.device_answer(device);
        if let (Answer::Reported { orders, .. }, Some(leading)) = (&mut answer, &mut self.leading) {
            leading.observed.woken.remove(&device);
            orders.index = leading.devices.record(device, fingerprint, self.applied.index());
        }
        answer
    }

    /// Builds the answer for a device, and its fingerprint. Leaves out all that changes with other
    /// nodes, such as positions in the log.
    fn device_answer(&self, device: NodeId) -> (Answer, u64) {
        let mut answer = self.answer_to_report(device, None, None, None);
        let Answer::Reported { managers, removed, orders, authorities, calls_back, log, .. } =
            &mut answer
        else {
            return (answer, 0);
        };
        orders.index = 0;
        orders.links.is_device = true;
        *calls_back = false;
        *log = LogFacts { is_leader: true, ..LogFacts::default() };

        let managers = Vec::from_iter(managers.iter().map(|it| (it.node, &it.address)));
        let fingerprint = codec::fingerprint_of(&(managers, &*removed, &**orders, &*authorities));
        (answer, fingerprint)
    }

    /// Handles a heartbeat of a device. It counts as a sign of life only if the device has the
    /// current answer. Otherwise the device is woken, which also repeats a wake-up that was lost.
    pub(in crate::logic::replica) fn handle_device_heartbeat(&mut self, device: NodeId) {
        self.monitors.duplicate_processes.hear_heartbeat(device, self.now.mono);
        if self.is_up_to_date(device) {
            self.heard(device);
        } else {
            self.wake(device);
        }
    }

    /// On the leader, wakes the devices whose answers have changed, and those whose reports it had
    /// to ignore because of their rate.
    pub(in crate::logic::replica) fn wake_devices(&mut self) {
        let Some(leading) = &mut self.leading else { return };
        let throttled = leading.rate_limits.take_throttled_devices(self.now.mono);
        let mut due = leading.devices.take_due(self.tasks.changes(), self.now.mono);
        // A lost device is checked when it returns.
        due.retain(|device| !self.state.is_lost(*device) && !self.is_up_to_date(*device));
        for device in due.into_iter().chain(throttled) {
            self.wake(device);
        }
    }

    fn is_up_to_date(&self, device: NodeId) -> bool {
        let told = self.leading.as_ref().and_then(|leading| leading.devices.told.get(&device));
        self.state.is_device(device)
            && told.is_some_and(|told| told.fingerprint == self.device_answer(device).1)
    }

    fn wake(&mut self, device: NodeId) {
        if let Some(leading) = &mut self.leading {
            leading.devices.told.remove(&device);
            leading.observed.woken.entry(device).or_insert(self.now.mono);
        }
        self.outbox.push(Effect::WakeDevice(device));
    }
}
