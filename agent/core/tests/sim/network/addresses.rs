//! Checks the addresses of containers, and each node's table of the network, against the processes
//! that really run.

use crate::{counts::Count, mutants::Mutant, world::World};
use disco_core::logic::state::State;
use disco_model::{
    base::ids::NodeId,
    command::{Command, ProjectChange},
    network::table::{Ipv4Address, NetworkAttachment},
    services::task::{TaskNumber, TaskOrder},
};
use std::collections::BTreeSet;

/// Every fourth machine lacks a TUN device.
pub fn attachment(host: usize, order: &TaskOrder) -> Option<NetworkAttachment> {
    order
        .address
        .map(|_| if host % 4 == 3 { NetworkAttachment::Proxied } else { NetworkAttachment::Routed })
}

/// If the command changes only links: the service's attached tasks that no update is replacing. The
/// command must keep all of them, unless it adds a link, whose variables only a new task can get.
pub fn relinked(state: &State, command: &Command) -> Vec<TaskNumber> {
    let Command::Project { change: ProjectChange::Links { service, links }, .. } = command else {
        return Vec::new();
    };
    let is_new = |name: &str| {
        state.services.get(service).is_some_and(|service| {
            service.spec().links.iter().flatten().all(|(link, _)| link != name)
        })
    };
    if links.iter().any(|(name, target)| target.is_some() && is_new(name)) {
        return Vec::new();
    }
    let attached = state
        .tasks_of(service)
        .filter(|task| task.should_run && task.last_report.attachment.is_some());
    attached
        .filter(|task| task.version == state.services[service].version)
        .map(|task| task.number)
        .collect()
}

impl World {
    fn running_on(&self, host: usize) -> impl Iterator<Item = &TaskOrder> {
        let runtime = &self.machines[host].runtime;
        runtime.running.keys().filter_map(|number| runtime.records.get(number))
    }

    /// Checks that no process on any machine has the address of a starting task, whether or not the
    /// cluster still knows that machine.
    pub fn check_address(&mut self, host: usize, order: &TaskOrder) {
        let Some((mut address, state)) = order.address.zip(self.checkers.machines.state()) else {
            return;
        };
        // Managers that have lost log entries do not know what these have given out.
        if state.epoch > 0 || self.options.forks {
            return;
        }
        if self.mutant == Some(Mutant::AddressOfLostTask) {
            let mut lost = state
                .tasks_of(&order.service)
                .filter(|task| !task.should_run && !state.is_alive(task));
            address = lost.find_map(|task| task.address).unwrap_or(address);
        }
        for other in 0..self.machines.len() {
            let holder = self
                .running_on(other)
                .find(|task| task.address == Some(address) && task.number != order.number);
            let new = order.number.0;
            let holder = holder.map(|task| task.number.0);
            assert!(
                holder.is_none(),
                "violation: task {new} on n{host} gets the address {address} of task {holder:?}, \
                 which runs on n{other}"
            );
        }
        self.counts.add(Count::TasksAddressed);
    }

    /// The first difference between the nodes' tables and the containers that run.
    pub fn missing_network(&self, state: &State) -> Option<String> {
        let hosts = || {
            state
                .nodes
                .ids_of_servers_and_devices()
                .filter_map(|node| Some((*node, self.host_of(*node)?)))
        };
        let all = || {
            hosts()
                .flat_map(|(node, host)| self.running_on(host).map(move |task| (node, host, task)))
        };
        // Runs of a schedule come and go.
        let lasting =
            || all().filter(|(_, _, task)| task.address.is_some() && task.spec.schedule.is_none());
        for ((from_node, from_host, from), (to_node, to_host, to)) in
            lasting().flat_map(|from| lasting().map(move |to| (from, to)))
        {
            let specs = |task: &TaskOrder| {
                let alike = all().filter(|(_, _, other)| other.service == task.service);
                alike
                    .filter_map(|(_, _, other)| state.spec_of(state.tasks.get(&other.number)?))
                    .collect::<Vec<_>>()
            };
            let networks = |task| {
                specs(task)
                    .into_iter()
                    .flat_map(|spec| spec.network_names())
                    .collect::<BTreeSet<_>>()
            };
            let is_linked = specs(from)
                .iter()
                .flat_map(|spec| spec.link_targets())
                .any(|target| target == to.service);
            let is_declared = from.service == to.service
                || is_linked
                || !networks(from).is_disjoint(&networks(to));
            for (host, node, other) in
                [(from_host, from_node, to_node), (to_host, to_node, from_node)]
            {
                let Some(table) = &self.machines[host].runtime.links.network else {
                    return Some(format!("n{host} has no network"));
                };
                if table.allows(&from.service, &to.service) != is_declared {
                    return Some(format!(
                        "n{host} is wrong about calls from {} to {}: {table:?}",
                        from.service, to.service
                    ));
                }
                if !is_declared {
                    continue;
                }
                let has_seat = |task: &TaskOrder, node: NodeId| {
                    table.services[&task.service].task_addresses.iter().any(|seat| {
                        (seat.task, seat.node, Some(seat.address))
                            == (task.number, node, task.address)
                    })
                };
                let routed = all().filter(|(_, host, task)| {
                    task.service == to.service
                        && attachment(*host, task) == Some(NetworkAttachment::Routed)
                });
                let takers: BTreeSet<Ipv4Address> =
                    routed.filter_map(|(_, _, task)| task.address).collect();
                let leads_there =
                    takers == table.services[&to.service].backends.iter().copied().collect();
                if !(leads_there
                    && has_seat(from, from_node)
                    && has_seat(to, to_node)
                    && (node == other || table.peers.contains_key(&other)))
                {
                    return Some(format!(
                        "n{host} has no way from task {} to task {}: {table:?}",
                        from.number.0, to.number.0
                    ));
                }
            }
        }
        None
    }
}
