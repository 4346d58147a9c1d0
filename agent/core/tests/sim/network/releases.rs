//! Simulates when each node's ingress stops sending requests to a leaving task, and checks that no
//! drain ends early before all of them have.

use crate::{
    counts::Count,
    mutants::Mutant,
    world::{Event, World},
};
use disco_model::{
    base::limits::DRAIN_MS, io::Input, network::ingress::IngressTable, services::task::TaskNumber,
};
use std::collections::BTreeMap;

/// The tasks that a machine's ingress has called, and the machine's view of their drains.
#[derive(Default)]
pub struct Calls {
    has_routes: bool,
    /// When the last request ends, for each task that has been leaving.
    ends_at: BTreeMap<TaskNumber, u64>,
    /// When this machine's state first said that a task must stop.
    unwanted_since: BTreeMap<TaskNumber, u64>,
}

impl World {
    /// Gives the ingress a table. It may take a while to install it, and to finish its requests.
    pub fn ingress_ordered(&mut self, host: usize, table: &IngressTable) {
        let calls = &mut self.machines[host].runtime.calls;
        for task in &table.leaving_tasks {
            calls.ends_at.entry(*task).or_insert_with(|| {
                let longest_ms = if self.rng.chance(100) { 2 * DRAIN_MS } else { 200 };
                self.now + if calls.has_routes { self.rng.below(longest_ms) } else { 0 }
            });
        }
        calls.has_routes = !table.routes.is_empty();
    }

    /// Carries out `Effect::AwaitRelease`.
    pub fn await_release(&mut self, host: usize, life: u64, task: TaskNumber) {
        let at = match self.machines[host].runtime.calls.ends_at.get(&task) {
            _ if self.mutant == Some(Mutant::ReleasedWithOpenRequests) => self.now,
            Some(ends_at) => self.now.max(*ends_at),
            None => return,
        };
        if at < self.now + DRAIN_MS {
            self.at(at, Event::Tell { host, life: Some(life), input: Input::Released(task) });
        }
    }

    /// Notes the tasks that must stop by the newest state of `host`. No drain begins earlier.
    pub fn note_drains(&mut self, host: usize) {
        let Some(replica) = self.replica(host) else { return };
        let unwanted = replica.state().tasks.values().filter(|task| !task.should_run);
        let unwanted = Vec::from_iter(unwanted.map(|task| task.number));
        for task in unwanted {
            self.machines[host].runtime.calls.unwanted_since.entry(task).or_insert(self.now);
        }
    }

    /// Checks the stop of a task that has not failed: if its drain has been short, then the ingress
    /// of each node in the cluster has finished its requests to it.
    pub fn check_release(&mut self, host: usize, task: TaskNumber) {
        let calls = || self.machines.iter().map(|machine| &machine.runtime.calls);
        let began = calls().filter_map(|it| it.unwanted_since.get(&task)).min();
        // A simulated clock may run fast.
        let is_early = began.is_some_and(|began| self.now < began + DRAIN_MS * 2 / 3);
        if !is_early || !self.machines[host].runtime.links.leaving_tasks.contains(&task) {
            return;
        }
        let Some(state) = self.checkers.machines.state() else { return };
        for caller in
            state.nodes.ids_of_servers_and_devices().filter_map(|node| self.host_of(*node))
        {
            let Calls { has_routes, ends_at, .. } = &self.machines[caller].runtime.calls;
            let is_calling = ends_at.get(&task).map_or(*has_routes, |at| self.now < *at);
            assert!(
                !is_calling,
                "violation: n{host} ends the drain of task {}, which n{caller} still calls",
                task.0
            );
        }
        self.counts.add(Count::DrainsEndedEarly);
    }
}
