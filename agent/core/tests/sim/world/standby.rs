//! The simulated standby lines between the devices and the leader, as `drivers/peers/standby.rs`
//! keeps them.

use crate::world::{Event, World, network::Endpoint};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{DEVICE_HEARTBEAT_MS, REQUEST_TIMEOUT_MS},
    },
    io::Input,
};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct StandbyLines {
    /// The line of each device, by machine.
    open: BTreeMap<usize, Line>,
    /// How many reports of each device have been answered with orders.
    pub answers: BTreeMap<usize, u64>,
}

#[derive(Clone, Copy)]
struct Line {
    id: u64,
    leader: usize,
}

impl World {
    pub fn has_devices(&self) -> bool {
        !self.standby.answers.is_empty()
    }

    /// Opens the line of a device whose report `leader` has answered, unless it is open.
    pub fn keep_standby_line(&mut self, device: usize, leader: NodeId) {
        *self.standby.answers.entry(device).or_default() += 1;
        let Some(leader) = self.host_of(leader) else { return };
        if self.standby.open.get(&device).is_none_or(|line| line.leader != leader) {
            let id = self.id();
            self.standby.open.insert(device, Line { id, leader });
            self.later(self.options.delay_ms, Event::Heartbeat { device, line: id });
        }
    }

    /// Sends a heartbeat on the line with this `id`. Without an answer, the device gives it up.
    pub fn send_heartbeat(&mut self, device: usize, id: u64) {
        let Some(&line) = self.standby.open.get(&device).filter(|line| line.id == id) else {
            return;
        };
        let leads = self.consensus(line.leader).is_some_and(|it| it.is_leader());
        if leads && !self.is_line_cut(device, line) {
            let input = Input::DeviceHeartbeat(self.machines[device].identity.node);
            self.tell_after(line.leader, 1, input);
            self.at(self.now + DEVICE_HEARTBEAT_MS, Event::Heartbeat { device, line: id });
        } else {
            self.standby.open.remove(&device);
            self.tell_after(device, REQUEST_TIMEOUT_MS, Input::Woken);
        }
    }

    /// Carries out `Effect::WakeDevice`.
    pub fn wake_device(&mut self, leader: usize, device: NodeId) {
        let Some(device) = self.host_of(device) else { return };
        let line = self.standby.open.get(&device);
        if line.is_some_and(|line| line.leader == leader && !self.is_line_cut(device, *line)) {
            self.tell_after(device, self.options.delay_ms.1, Input::Woken);
        }
    }

    /// Closes the lines of a process that has ended. The devices that it can reach notice at once.
    pub fn close_standby_lines(&mut self, host: usize) {
        self.standby.open.remove(&host);
        for (device, line) in self.standby.open.clone() {
            if line.leader == host && !self.is_line_cut(device, line) {
                self.standby.open.remove(&device);
                self.tell_after(device, self.options.delay_ms.1, Input::Woken);
            }
        }
    }

    fn is_line_cut(&self, device: usize, line: Line) -> bool {
        let (device, leader) = (Endpoint::Host(device), Endpoint::Host(line.leader));
        self.network.is_cut(device, leader) || self.network.is_cut(leader, device)
    }

    fn tell_after(&mut self, host: usize, delay_ms: u64, input: Input) {
        let life = Some(self.machines[host].life);
        self.at(self.now + delay_ms, Event::Tell { host, life, input });
    }
}
