//! Lets a device's link, power or sensor fail, and records what really happens on the devices.
//!
//! An outage strikes after a chosen number of the device's *steps*: its reports, its writes of orders
//! and its calls to the runtime. So it can fall between any two steps of an update.

use super::project::{DB, READER, TOKEN, image_of};
use crate::{
    mutants::Mutant,
    services::tasks::{BROKEN, TaskStep},
    world::{Event, World},
};
use disco_core::logic::supervisor::HELD;
use disco_model::{
    io::Effect,
    services::task::{NodeOrders, ProcessExit, TaskEvent, TaskNumber, TaskOrder, turn::TurnStage},
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub const SERVER: usize = 0;
const BOOT_MS: (u64, u64) = (100, 8_000);

#[derive(Clone, Copy, Debug)]
pub enum Outage {
    /// Lasts until `World::end_outages`.
    Link,
    /// Lasts until `World::end_outages`.
    Power,
    Reboot,
    /// The daemon is killed, and its tasks go on.
    Daemon,
}

/// The devices are named by their machines.
#[derive(Default)]
pub struct Shops {
    /// The outages to come, each after a number of further steps.
    pub planned: BTreeMap<usize, VecDeque<(u64, Outage)>>,
    pub cut_off: BTreeSet<usize>,
    /// The devices on which an outage has begun or ended since the user last looked.
    pub disturbed: BTreeSet<usize>,
    pub broken_sensor: Option<usize>,
    /// The device and the service of each process that has started since the user last looked.
    pub starts: Vec<(usize, String)>,
    /// The newest task that has had a process, by device and service.
    pub last_started: BTreeMap<(usize, String), TaskOrder>,
    /// The images that a device has decided to keep although their turns had failed.
    pub kept_images: BTreeSet<(usize, String)>,
    /// The services that the user has stopped or removed, each with the log index of that command.
    pub stopped: BTreeMap<&'static str, u64>,
    /// The services of `stopped` whose stop has been in orders that a device has written.
    pub heard_stops: BTreeSet<(usize, &'static str)>,
    /// The tasks whose last process the daemon has stopped for the time being.
    held: BTreeSet<TaskNumber>,
}

impl Shops {
    pub fn forget_stops(&mut self) {
        self.stopped.clear();
        self.heard_stops.clear();
    }
}

impl World {
    /// Counts a step of `host`, which is about to carry out `effect`. Returns whether an outage has
    /// ended its daemon.
    pub fn is_struck_before(&mut self, host: usize, effect: &Effect) -> bool {
        let is_step =
            matches!(effect, Effect::Report { .. } | Effect::SaveOrders(_) | Effect::Task(_));
        let Some(planned) = self.shops.planned.get_mut(&host).filter(|_| is_step) else {
            return false;
        };
        match planned.pop_front() {
            Some((0, outage)) => self.begin_outage(host, outage),
            Some((steps, outage)) => planned.push_front((steps - 1, outage)),
            None => {}
        }
        !self.is_up(host)
    }

    pub fn begin_outage(&mut self, host: usize, outage: Outage) {
        self.note(80, host as u64, || format!("n{host} has an outage: {outage:?}"));
        self.shops.disturbed.insert(host);
        if matches!(outage, Outage::Link) {
            self.shops.cut_off.insert(host);
            return self.network.isolate(host, &[SERVER]);
        }
        self.stop_process(host);
        if !matches!(outage, Outage::Daemon) {
            self.tasks_end(host);
        }
        self.machines[host].is_switched_off |= matches!(outage, Outage::Power);
        self.later(BOOT_MS, Event::Boot { host });
    }

    /// Gives a device its power back, and also its link if `with_link` is set.
    pub fn end_outages(&mut self, host: usize, with_link: bool) {
        self.note(81, host as u64, || format!("n{host} has power (and its link: {with_link})"));
        self.shops.disturbed.insert(host);
        if std::mem::take(&mut self.machines[host].is_switched_off) {
            self.boot_later(host);
        }
        if with_link {
            self.shops.cut_off.remove(&host);
        } else {
            self.shops.cut_off.insert(host);
        }
        self.network.heal();
        for host in &self.shops.cut_off {
            self.network.isolate(*host, &[SERVER]);
        }
    }

    pub fn break_sensor(&mut self, host: usize) {
        self.note(82, host as u64, || format!("the sensor of n{host} breaks"));
        self.shops.broken_sensor = Some(host);
        self.shops.disturbed.insert(host);
        for (task, pid) in self.machines[host].runtime.running.clone() {
            if self.machines[host].runtime.records[&task].service == READER {
                self.crash_soon(host, task, pid);
            }
        }
    }

    fn crash_soon(&mut self, host: usize, task: TaskNumber, pid: u32) {
        let step = TaskStep::Ends(task, pid, ProcessExit::Code(1));
        self.later((1, 700), Event::Task { host, step });
    }

    /// Returns the value of `TOKEN` with which the task has last started, if it needs one.
    pub fn token_of(&self, host: usize, task: TaskNumber) -> Option<&str> {
        self.machines[host].runtime.secrets.get(&task)?.get(TOKEN)?.as_text()
    }

    /// Checks that a device starts no service of whose stop it has heard.
    pub fn check_is_not_stopped(&self, host: usize, order: &TaskOrder) {
        assert!(
            !self.shops.heard_stops.contains(&(host, order.service.as_str())),
            "violation: n{host} starts {}, although it has heard of its stop",
            order.service
        );
    }

    /// Called when a process has started. It crashes if its sensor or its token is broken.
    pub fn shop_starts(&mut self, host: usize, order: &TaskOrder, pid: u32) {
        if !self.options.turns {
            return;
        }
        self.shops.held.remove(&order.number);
        self.shops.starts.push((host, order.service.clone()));
        self.shops.last_started.insert((host, order.service.clone()), order.clone());
        let lacks_sensor = order.service == READER && self.shops.broken_sensor == Some(host);
        if lacks_sensor || self.token_of(host, order.number).is_some_and(|it| it.contains(BROKEN)) {
            self.crash_soon(host, order.number, pid);
        }
    }

    /// Called when a process has ended that the daemon had stopped for this `reason`.
    pub fn shop_task_ends(&mut self, task: TaskNumber, reason: &str) {
        if self.options.turns && reason == HELD {
            self.shops.held.insert(task);
        }
    }

    /// What the runner tells a new daemon about a task that is held.
    pub fn found_held(&self, task: TaskNumber) -> Option<TaskEvent> {
        let event = || TaskEvent::Failed { exit: ProcessExit::Signal(15), reason: HELD.into() };
        self.shops.held.contains(&task).then(event)
    }

    /// Called when `orders` reach the disk of `host`.
    pub fn shop_stores(&mut self, host: usize, orders: &mut NodeOrders) {
        if !self.options.turns {
            return;
        }
        for (name, index) in &self.shops.stopped {
            // The leader orders the stop of `DB` only when the tasks that need it have ended.
            let mut wanted = orders.tasks.iter().filter(|it| it.should_run && it.service == *name);
            let is_postponed = *name == DB
                && wanted.clone().next().is_some()
                && wanted.all(|order| order.hold.is_none());
            if orders.index >= *index && !is_postponed {
                self.shops.heard_stops.insert((host, name));
            }
        }
        for order in &mut orders.tasks {
            let progress = orders.turns.get(&order.number);
            if progress.is_some_and(|it| it.report.stage == TurnStage::Stayed) {
                self.shops.kept_images.insert((host, image_of(&order.spec).into()));
            }
            if self.mutant == Some(Mutant::StopNotStored) {
                order.hold = None;
            }
        }
    }
}
