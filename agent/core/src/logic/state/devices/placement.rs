//! Decides which services a device may run, and so which secrets, images and volumes it gets.
//!
//! A service's *placement* is its options `place.node` and `place.labels`. Whether a placement
//! selects devices depends on the nodes, so that is decided once, when the placement is applied, and
//! is stored in `ServiceRecord::device_versions`. Otherwise the loss of the server with the label
//! `disk=ssd` would send its database to a device that claims that label.
//!
//! Three predicates tell whether a service concerns devices. Each implies the one before it:
//!
//! - `may_run_on_devices`: may a device ever get it? This stored decision guards the secrets. It is
//!   also true for a service that was placed before the server with its label joined.
//! - `is_device_service`: is it meant for devices, even if none has enrolled yet? This decides its
//!   ports, the plan's warnings, and what a drill or the wait after a restore leaves out.
//! - `has_devices_for`: does one of the present devices admit it? This decides the rules for its
//!   tasks and their data, as in a rollout, a failover or a restore.

use crate::logic::{
    levels,
    state::{State, has_labels},
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, ROLE_LABEL, Role},
    services::{
        service::{Replicas, ServiceSpec, service_of_one_off},
        service_record::ServiceRecord,
        task::TaskRecord,
    },
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether devices may run the service with this stored or planned `spec`. A placement that the
    /// service has already keeps its decision. A one-off task shares those of its service.
    pub(crate) fn may_run_on_devices(&self, service: &str, spec: &ServiceSpec) -> bool {
        // A deploy service has a certificate that changes a project, and a build's image runs on
        // other nodes.
        let is_placed = spec.named_node().is_some() || !spec.labels.is_empty();
        if !is_placed || spec.deploy.is_some() || spec.builds_on.is_some() {
            return false;
        }
        let own = self.services.get(service);
        let owner = service_of_one_off(service).and_then(|name| self.services.get(name));
        let stored = own.into_iter().chain(owner).find_map(|it| it.device_decision(spec));
        stored.unwrap_or_else(|| self.selects_devices(spec, own.or(owner)))
    }

    /// Decides whether a new placement selects devices. `service` is `None` for a new service.
    fn selects_devices(&self, spec: &ServiceSpec, service: Option<&ServiceRecord>) -> bool {
        if !self.allows(levels::DEVICES) {
            return false;
        }
        let Some(name) = spec.named_node() else { return self.label_of_no_server(spec).is_some() };
        if !self.servers_named(name).is_empty() {
            return false;
        }

        // An unknown name may be that of a device which is yet to enrol, so the service waits for
        // it. But a misspelt name must not stop a service that runs on a server.
        let is_on_servers = service.is_some_and(|it| it.device_decision(it.spec()) != Some(true));
        self.find_node(name).is_some()
            || spec.labels.get(ROLE_LABEL).is_some_and(|role| role == Role::Device.as_str())
            || (self.devices().next().is_some() && !is_on_servers)
    }

    /// Returns a label that `spec` requires, and that no server has, not even a lost one.
    pub(crate) fn label_of_no_server<'a>(
        &self,
        spec: &'a ServiceSpec,
    ) -> Option<(&'a String, &'a String)> {
        let mut labels = spec.labels.iter();
        labels.find(|(key, value)| self.servers().all(|node| node.labels.get(*key) != Some(*value)))
    }

    /// Whether the service's placement admits `node`. This is the one check that keeps services off
    /// devices. It says nothing about a server's labels or abilities: see `may_run`.
    pub fn admits(&self, node: &NodeRecord, service: &str, spec: &ServiceSpec) -> bool {
        if node.is_device() {
            let is_named = |name: &str| {
                node.name == name || name.parse().is_ok_and(|id: NodeId| id == node.id)
            };
            return spec.named_node().is_none_or(is_named)
                && has_labels(node, spec)
                && self.may_run_on_devices(service, spec);
        }
        if spec.named_node().is_none() {
            return true;
        }
        let named = self.named_nodes(service, spec);
        if named.contains(&node.id) {
            return true;
        }

        // A service that names a device runs nowhere else, unless its data has yet to move there.
        if self.may_run_on_devices(service, spec) {
            let mut volumes = self.node_bound_data(spec).filter_map(|name| self.volume(name));
            return volumes.any(|volume| volume.node == node.id);
        }
        // The name of a server excludes all others only for a service with one replica per node.
        // For other services, the scheduler overrides it if their data is on another node.
        named.is_empty() || spec.replicas != Replicas::EveryNode
    }

    /// Whether the service may run on `node` at all, whatever resources are free there.
    pub(crate) fn may_run(&self, node: &NodeRecord, service: &str, spec: &ServiceSpec) -> bool {
        self.admits(node, service, spec) && self.is_eligible(node, spec)
    }

    /// Whether the cluster has a device that may run the service.
    pub(crate) fn has_devices_for(&self, service: &str, spec: &ServiceSpec) -> bool {
        self.may_run_on_devices(service, spec)
            && self.devices().any(|node| self.admits(node, service, spec))
    }

    /// Whether the cluster has a server that may run the service.
    pub(crate) fn has_servers_for(&self, service: &str, spec: &ServiceSpec) -> bool {
        self.indexed_servers().any(|node| self.may_run(node, service, spec))
    }

    /// Whether the service with this stored or planned `spec` is one of devices. The ports that it
    /// publishes then open only where its tasks run, and not in a cloud's firewall.
    pub fn is_device_service(&self, service: &str, spec: &ServiceSpec) -> bool {
        self.expects_devices_for(service, spec)
            && (!self.has_servers_for(service, spec) || self.has_devices_for(service, spec))
    }

    /// Whether devices may run the service, and are to be expected. In a cluster that expects none,
    /// a placement is meant for a future server, unless it requires the role of a device.
    pub(in crate::logic::state) fn expects_devices_for(
        &self,
        service: &str,
        spec: &ServiceSpec,
    ) -> bool {
        self.may_run_on_devices(service, spec)
            && (spec.labels.contains_key(ROLE_LABEL) || self.expects_devices())
    }

    /// Whether the cluster has a device, or a token for one.
    pub(super) fn expects_devices(&self) -> bool {
        self.devices().next().is_some() || self.tokens.values().any(|it| it.role == Role::Device)
    }

    /// Decides the placements of the services from before feature level 14. A service that has
    /// tasks or data has run on a server, and stays with the servers even if the one with its label
    /// is gone.
    pub(in crate::logic::state) fn decide_older_placements(&mut self) {
        let selects_devices = |service: &&ServiceRecord| {
            let spec = service.spec();
            spec.named_node().is_none()
                && self.label_of_no_server(spec).is_some()
                && self.tasks_of(&service.name).next().is_none()
                && spec.stateful_mounts().all(|name| self.volume(name).is_none())
        };
        let selected = self.services.values().filter(selects_devices);
        for name in Vec::from_iter(selected.map(|service| service.name.clone())) {
            let service = self.services.get_mut(&name).expect("just seen");
            service.device_versions = Some(vec![service.version]);
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Whether the task's node is a device that has lost the name or the label which selected it.
    /// Such a task must stop even if it has finished, because its order has the service's secrets.
    pub(crate) fn is_on_deselected_device(&self, task: &TaskRecord) -> bool {
        let device = self.nodes.get(&task.node).filter(|node| node.is_device());
        device.is_some_and(|node| {
            self.spec_of(task).is_some_and(|spec| !self.admits(node, &task.service, spec))
        })
    }

    /// Tells the user why the service's placement admits none of the nodes that have its labels.
    pub(crate) fn why_no_node_is_admitted(&self, service: &str, spec: &ServiceSpec) -> String {
        let named = self.named_nodes(service, spec);
        match (spec.named_node(), named.first()) {
            (Some(_), Some(node)) if !self.takes_tasks(&self.nodes[node]) => {
                format!("it names {}", self.describe_unavailable_node(*node))
            }
            (Some(name), Some(_)) => format!("it may run only on {name}"),
            (Some(name), None) if self.may_run_on_devices(service, spec) => {
                format!("it waits for a node named {name}")
            }
            _ => format!(
                "only devices are suitable, and it was placed on servers: the label \
                 {ROLE_LABEL}=device in its placement selects devices"
            ),
        }
    }
}
