//! Carries the devices of a backup over into a restored cluster, and readmits a device that has
//! missed a change of the CA or of the cluster.
//!
//! Devices outlive their server, and keep running. So a restore keeps their records, their tasks
//! and the numbers of their volumes, and fills nothing on them. What a device has got after the
//! backup is unknown: the restore leaves those numbers free, and the device names its volumes when
//! it returns.

use super::TAKE_OVER_FIRST;
use crate::logic::state::{ClusterBackup, NodeTable, State, apply::CommandOutcome};
use disco_model::{
    base::{
        ids::{NodeId, TaskNumber},
        per_node,
    },
    cluster::{
        fleet::{DeviceVolumes, FleetRecord},
        node::NodeState,
    },
    services::task::TaskRecord,
    volumes::volume::VolumeRecord,
};
use std::collections::BTreeSet;

/// A restore skips this many numbers of tasks and of volumes, which the old cluster may have given
/// out after the backup.
const NUMBERS_SKIPPED: u64 = 1 << 20;
/// It skips one more number for each such interval since the backup, so that a second restore of
/// the same backup also avoids the numbers of the first one.
const SKIP_ONE_EVERY_MS: u64 = 100;

impl ClusterBackup {
    /// Replaces the devices of this backup by those of a `newer` backup of the same cluster, with
    /// their volumes and the fleet key. An older list would lack new devices, and admit stolen ones
    /// again. A device's task stays if this backup declares its service in the same way.
    pub fn adopt_devices_of(&mut self, newer: &ClusterBackup) {
        let (state, newer) = (&mut self.state, &newer.state);
        state.fleet.clone_from(&newer.fleet);
        state.forget_devices();

        for (name, volume) in newer.volumes().filter(|(_, volume)| newer.is_on_device(volume)) {
            let by_name = &mut state.volumes.get_or_insert_default().by_name;
            by_name.entry(name.into()).or_insert_with(|| volume.clone());
        }
        if newer.devices().next().is_none() {
            return;
        }
        newer.devices().for_each(|device| state.nodes.insert(device.id, device.clone()));
        state.addresses.clone_from(&newer.addresses);
        state.last_task = state.last_task.max(newer.last_task);
        for task in newer.tasks.values().filter(|task| newer.is_device(task.node)) {
            if let Some(service) = state.services.get(&task.service)
                && newer.spec_of(task) == Some(service.spec())
            {
                state.tasks.insert(TaskRecord { version: service.version, ..task.clone() });
            }
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Drops the records of all devices, and of their tasks and volumes.
    fn forget_devices(&mut self) {
        let tasks = self.tasks.values().filter(|task| self.is_device(task.node));
        for number in Vec::<TaskNumber>::from_iter(tasks.map(|task| task.number)) {
            self.tasks.remove(number);
        }
        let volumes = self.volumes().filter(|(_, volume)| self.is_on_device(volume));
        let numbers = BTreeSet::from_iter(volumes.map(|(_, volume)| volume.number));
        if let Some(volumes) = &mut self.volumes {
            volumes.by_name.retain(|_, volume| !numbers.contains(&volume.number));
        }
        self.nodes.retain(|_, node| !node.is_device());
    }

    /// Takes the devices, their services and the fleet key out of a backup that is for a drill.
    pub(in crate::logic::state) fn leave_devices_out(&mut self) {
        let services = self.services.values();
        let for_devices = services.filter(|it| self.is_device_service(&it.name, it.spec()));
        let names = BTreeSet::from_iter(for_devices.map(|service| service.name.clone()));
        self.services.retain(|name, _| !names.contains(name));
        self.forget_devices();
        self.fleet = None;
    }

    /// Adds the devices among the `old_nodes` to a restored cluster, as absent ones. `age_ms` is
    /// the age of the backup. Call this once the state has the backup's tasks and volumes.
    pub(in crate::logic::state) fn restore_devices(
        &mut self,
        old_nodes: NodeTable,
        fleet: Option<Box<FleetRecord>>,
        age_ms: u64,
    ) {
        for mut device in old_nodes.servers_and_devices().filter(|node| node.is_device()).cloned() {
            if device.state != NodeState::Lost {
                (device.state, device.since_ms) = (NodeState::Lost, self.stamp_ms);
            }
            device.lost_reason = "it has not joined the restored cluster yet".into();
            device.certificate_status = Default::default();
            self.nodes.insert(device.id, device);
        }

        let returning = BTreeSet::from_iter(self.devices().map(|device| device.id));
        if !returning.is_empty() {
            let skipped = NUMBERS_SKIPPED + age_ms / SKIP_ONE_EVERY_MS;
            self.last_task += skipped;
            self.volumes.get_or_insert_default().last += skipped;
        }
        self.fleet = fleet.map(|fleet| {
            let awaits_take_over = !returning.is_empty();
            Box::new(FleetRecord { statements: Vec::new(), awaits_take_over, returning, ..*fleet })
        });
    }

    /// Checks that the holder of `public_key` may get a certificate without a token, as the device
    /// `node`. Otherwise returns the code and the text of the refusal.
    pub fn check_readmission(
        &self,
        node: NodeId,
        public_key: &[u8],
    ) -> Result<(), (&'static str, String)> {
        match self.nodes.get(&node) {
            _ if self.removed.contains(&node) => {
                Err(("removed", format!("node {node} was removed from the cluster")))
            }
            Some(record) if record.is_device() && record.public_key == public_key => {
                if self.awaits_take_over() {
                    return Err(("denied", TAKE_OVER_FIRST.into()));
                }
                Ok(())
            }
            _ => Err(("not_found", format!("node {node} is not a device of this cluster"))),
        }
    }

    /// Whether `node` is a device of the restored backup that has not joined this cluster yet.
    pub(crate) fn is_returning(&self, node: NodeId) -> bool {
        self.fleet.as_ref().is_some_and(|fleet| fleet.returning.contains(&node))
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Records that a device joins the restored cluster. Adds its `volumes` that the backup
    /// lacks, and lets those in use replace what the backup says. A task would otherwise start on an
    /// empty or outdated volume. A device can do that only once.
    pub(in crate::logic::state) fn device_return(
        &mut self,
        node: NodeId,
        volumes: DeviceVolumes,
    ) -> CommandOutcome {
        let is_first = self.fleet.as_mut().is_some_and(|fleet| fleet.returning.remove(&node));
        if is_first && let Some(device) = self.nodes.get(&node).map(|device| device.name.clone()) {
            for (name, number) in volumes.used {
                let is_per_node = per_node::is_per_node(&name);
                let name = if is_per_node { per_node::name_on(&name, &device) } else { name };
                self.claim_volume(node, name, number);
            }
            // A folder does not tell whether its service was global, so assume that it was.
            for (declared, number) in volumes.unused {
                let name = per_node::name_on(&declared, &device);
                let is_superseded = self.volume(&name).is_some()
                    || self.volume(&declared).is_some_and(|volume| volume.node == node);
                if !is_superseded {
                    self.claim_volume(node, name, number);
                }
            }
        }
        CommandOutcome::Joined { node, stamp_ms: self.stamp_ms }
    }

    fn claim_volume(&mut self, node: NodeId, name: String, number: u64) {
        if self.may_claim_volume(node, &name, number) {
            let mut record = VolumeRecord::new(node, self.stamp_ms, number);
            record.is_filled = Some(true);
            self.volumes.get_or_insert_default().by_name.insert(name.clone(), record);
            self.attach_backups_to_volume(&name, None);
            self.event("volume.created", &name, "found on its device after the restore");
        }
    }

    /// Whether a device's claim to a volume is news, and gives it nothing of another node: neither
    /// a volume nor its backups.
    fn may_claim_volume(&self, node: NodeId, name: &str, number: u64) -> bool {
        let Some(volumes) = &self.volumes else { return false };
        let is_own_name = match self.volume(name) {
            Some(known) => known.node == node,
            None if per_node::is_per_node(name) => true,
            None => self.repositories().all(|(_, backups)| backups.volume_name() != name),
        };
        let is_number_free = (1..=volumes.last).contains(&number)
            && volumes.by_name.values().all(|volume| volume.number != number)
            && !volumes.trashed.contains_key(&number)
            && self.repositories_of(number).all(|(_, backups)| backups.volume_name() == name);
        // A path of the node is not stored under a number.
        !name.starts_with('/') && is_own_name && is_number_free
    }
}
