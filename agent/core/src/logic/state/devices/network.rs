//! Limits a device's network to its own tasks and to the servers' services that concern them.
//!
//! A device's tables are computed like a server's, but from its *view*: a small copy of the state
//! that has no other device and no unrelated service. So the tables cannot name another device, do
//! not change with other devices, and take no longer to compute in a large fleet.

use crate::logic::state::{NodeTable, State, TaskTable};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, NodeState},
    network::link::LinkTable,
    services::{
        service::{Replicas, ServiceSpec},
        service_record::ServiceRecord,
        task::TaskState,
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Builds the link table of a device.
    pub(in crate::logic::state) fn link_table_of_device(&self, device: &NodeRecord) -> LinkTable {
        let view = self.view_of(device);
        let mut table = view.build_link_table(device.id);
        for (name, service) in table.network.iter_mut().flat_map(|network| &mut network.services) {
            // The view lacks the addresses of former tasks, so callers must not remember those. DNS
            // answers with the address of the service instead, which never changes.
            service.dns_answers.clear();

            // The device may have to use this table for weeks, so the table must lead to its own
            // task even if that was not ready at its last report.
            if service.backends.is_empty() {
                let own = view.tasks_of(name).filter(|task| task.node == device.id);
                let wanted = own.filter(|task| task.should_run && task.is_routed());
                service.backends = wanted.filter_map(|it| view.current_task_address(it)).collect();
            }
        }
        table
    }

    /// Returns the state with only the servers, `device`, and the services and tasks that concern
    /// that device. It has just the fields from which link tables are computed.
    fn view_of(&self, device: &NodeRecord) -> State {
        let services = self.services_around(device);
        let mut tasks = TaskTable::default();
        for task in self.tasks.on(device.id) {
            let mut task = task.clone();
            // The device may run either task of a turn before it gets its next table.
            if task.turn.is_some() && task.should_run || self.successor_in_turn(&task).is_some() {
                task.should_run = true;
                if task.last_report.state.ended() {
                    task.last_report.state = TaskState::Held;
                }
            }
            tasks.insert(task);
        }

        let mut nodes = NodeTable::default();
        for server in self.indexed_servers() {
            nodes.insert(server.id, server.clone());
            for task in self.tasks.on(server.id) {
                let Some(service) = services.get(&task.service) else { continue };
                let mut task = task.clone();
                // A call to a service of the device stays there. A stopping task gets no calls, but
                // may still make some.
                if self.is_placed_on(service, device) && !task.last_report.state.ended() {
                    (task.should_run, task.last_report.state) = (false, TaskState::Stopping);
                }
                tasks.insert(task);
            }
        }
        // The device is lost until its report is recorded, but its tasks have run all along.
        nodes.insert(device.id, NodeRecord { state: NodeState::Ready, ..device.clone() });

        let addresses = (self.addresses.as_ref())
            .map(|book| Box::new(book.part_for(device.id, services.keys(), &tasks)));
        State {
            nodes,
            services,
            tasks,
            addresses,
            feature_level: self.feature_level,
            drill: self.drill,
            ..State::default()
        }
    }

    /// Returns the services of the device's tasks, and those that may call these tasks or be called
    /// by them. Omits the services that only other devices run.
    fn services_around(&self, device: &NodeRecord) -> BTreeMap<String, ServiceRecord> {
        let own_tasks = || self.tasks.on(device.id);
        let own_specs = || own_tasks().filter_map(|task| self.spec_of(task));
        let own: BTreeSet<&str> = own_tasks().map(|task| task.service.as_str()).collect();
        let networks: BTreeSet<&str> = own_specs().flat_map(ServiceSpec::network_names).collect();
        let targets: BTreeSet<&str> = own_specs()
            .flat_map(ServiceSpec::link_targets)
            .flat_map(|target| [target, self.network_owner_or_self(target)])
            .collect();
        let is_caller = |spec: &ServiceSpec| {
            let mut called = spec.link_targets().chain(spec.auth_services());
            spec.network_names().any(|name| networks.contains(name))
                || called.any(|name| own.contains(self.network_owner_or_self(name)))
        };
        let on_servers: BTreeSet<&str> = self
            .indexed_servers()
            .flat_map(|server| self.tasks.on(server.id))
            .map(|task| task.service.as_str())
            .collect();

        let is_in_view = |service: &&ServiceRecord| {
            let (name, spec) = (service.name.as_str(), service.spec());
            let is_related =
                targets.contains(name) || service.specs.values().any(|spec| is_caller(spec));
            let is_only_for_others = || {
                self.may_run_on_devices(name, spec)
                    && !on_servers.contains(name)
                    && !self.admits(device, name, spec)
            };
            own.contains(name) || (is_related && !is_only_for_others())
        };
        let outline = |service: &ServiceRecord| (service.name.clone(), service.outline(device.id));
        self.services.values().filter(is_in_view).map(outline).collect()
    }

    /// Whether the device has a task of the service, or gets one because the service is global.
    fn is_placed_on(&self, service: &ServiceRecord, device: &NodeRecord) -> bool {
        let (name, spec) = (&service.name, service.spec());
        self.tasks.on(device.id).any(|task| task.should_run && task.service == *name)
            || (spec.replicas == Replicas::EveryNode && self.admits(device, name, spec))
    }

    /// Returns the address at which others connect to `node`. That of a device is empty, because a
    /// device makes all its connections itself, and many have the same private address.
    pub(in crate::logic::state) fn address_to_dial(&self, node: NodeId) -> Option<String> {
        let node = self.nodes.get(&node)?;
        Some(if node.is_device() { String::new() } else { node.address.clone() })
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the servers like `servers`, but without looking at each device. Only servers have an
    /// entry in the address book.
    pub(crate) fn indexed_servers(&self) -> impl Iterator<Item = &NodeRecord> {
        let indexed = self.addresses.iter().flat_map(|book| book.nodes());
        let unindexed =
            self.addresses.is_none().then(|| self.nodes.ids_of_servers_and_devices().copied());
        let ids = indexed.chain(unindexed.into_iter().flatten());
        ids.filter_map(|id| self.nodes.get(&id)).filter(|node| !node.is_device())
    }
}
