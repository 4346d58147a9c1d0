//! Records what each device runs, so that this outlasts its tasks and passes to its replacement.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{ids::NodeId, limits::LABELS_MAX},
    cluster::node::NodeRecord,
    services::{service::Replicas, service_record::ServiceRecord, task::TaskNumber},
};
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

/// What stays of a removed device, besides its volumes and its entries in
/// `ServiceRecord::on_devices`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RemovedDevice {
    #[n(0)]
    pub id: NodeId,
    #[n(1)]
    pub name: String,
    #[n(2)]
    pub labels: BTreeMap<String, String>,
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the version of `service` that has last worked on the device `node`.
    pub(crate) fn device_version(&self, service: &ServiceRecord, node: NodeId) -> Option<u64> {
        service.on_devices.as_ref()?.get(&node).copied()
    }

    /// Records the version of the task `number` for its device, if the task has worked there. A
    /// higher version stays, because the device has inherited it and has yet to get it.
    pub(in crate::logic::state) fn note_device_version(&mut self, number: TaskNumber) {
        let Some(task) = self.tasks.get(&number).filter(|task| self.needs_turns(task.node)) else {
            return;
        };
        let Some(service) = self.services.get(&task.service) else { return };
        let has_worked = task.should_run
            && task.open_part().is_none()
            && (task.started || task.has_passed_turn.is_some());
        if has_worked
            && service.spec().replicas == Replicas::EveryNode
            && self.device_version(service, task.node) < Some(task.version)
        {
            self.set_device_version(&task.service.clone(), task.node, Some(task.version));
        }
    }

    pub(in crate::logic::state) fn set_device_version(
        &mut self,
        service: &str,
        node: NodeId,
        version: Option<u64>,
    ) {
        let Some(service) = self.services.get_mut(service) else { return };
        let versions = service.on_devices.get_or_insert_default();
        _ = match version {
            Some(version) => versions.insert(node, version),
            None => versions.remove(&node),
        };
        service.on_devices.take_if(|versions| versions.is_empty());
    }

    /// Records the versions of the devices that 0.4.0 has updated.
    pub(in crate::logic::state) fn record_older_device_versions(&mut self) {
        for number in Vec::from_iter(self.tasks.keys().copied()) {
            self.note_device_version(number);
        }
    }

    /// Keeps the labels and the versions of a `device` that has just been removed. The oldest record
    /// makes room, as in `State::removed`.
    pub(in crate::logic::state) fn keep_record_of_removed(&mut self, device: &NodeRecord) {
        if !self.allows(levels::TURNS) {
            return;
        }
        let records_max = self.capacity().removed_nodes;
        let records = self.removed_devices.get_or_insert_default();
        records.push(RemovedDevice {
            id: device.id,
            name: device.name.clone(),
            labels: device.labels.clone(),
        });
        if records.len() > records_max {
            let oldest = records.remove(0);
            for service in Vec::from_iter(self.services.keys().cloned()) {
                self.set_device_version(&service, oldest.id, None);
            }
        }
    }

    /// Finds a lost or removed device by its id or its name. Of namesakes, the last removed one counts.
    fn former_device(&self, name_or_id: &str) -> Option<(NodeId, &BTreeMap<String, String>)> {
        let is_meant = |id: NodeId, name: &str| {
            name == name_or_id || name_or_id.parse().is_ok_and(|it: NodeId| it == id)
        };
        let removed = self.removed_devices.iter().flatten().rfind(|it| is_meant(it.id, &it.name));
        let lost = self.devices().find(|it| !self.is_present(it.id) && is_meant(it.id, &it.name));
        lost.map(|it| (it.id, &it.labels)).or(removed.map(|it| (it.id, &it.labels)))
    }

    /// For `disco node restore`: gives the device `to` the versions of the lost or removed device
    /// `from`, and those of its labels that it lacks. The outcome says whether there is such a device.
    pub(in crate::logic::state) fn inherit_device(
        &mut self,
        from: &str,
        to: NodeId,
    ) -> CommandOutcome {
        let Some(heir) = self.nodes.get(&to).filter(|node| node.is_device()) else {
            return CommandOutcome::refused("invalid", format!("node {to} is not a device"));
        };
        let Some((from, labels)) = self.former_device(from).filter(|(id, _)| *id != to) else {
            return CommandOutcome::Existed(false);
        };
        let lacking = labels.iter().filter(|(key, _)| !heir.labels.contains_key(*key));
        let room = (LABELS_MAX + 1).saturating_sub(heir.labels.len());
        let lacking = lacking.take(room).map(|(key, value)| (key.clone(), value.clone())).collect();
        let outcome = self.node_set(to, None, lacking);
        if outcome != CommandOutcome::Done {
            return outcome;
        }

        for versions in self.services.values_mut().filter_map(|it| it.on_devices.as_mut()) {
            if let Some(&inherited) = versions.get(&from) {
                versions
                    .entry(to)
                    .and_modify(|own| *own = inherited.max(*own))
                    .or_insert(inherited);
            }
        }
        CommandOutcome::Existed(true)
    }
}
