//! Volumes that are stored on a cloud disk (an AWS EBS volume). Such a disk outlives its machine,
//! so it can follow its services to another node, and does not prevent a node's removal.
//!
//! Each disk goes through steps (`DiskStep`): it is created, attached and mounted ("opened"), and
//! only once it is `Ready` may tasks use it. A closed and detached disk is `Free`. The counter
//! `generation` rises with each step, so that outdated requests are refused.

use super::{backup_schedule::reachable, records::Volumes};
use crate::logic::state::{State, apply::CommandOutcome, events::bounded};
use disco_model::{
    base::{
        ids::{NodeId, OperationId},
        limits::{EVENT_TEXT_BYTES_MAX, NAME_BYTES_MAX},
        shell,
    },
    projects::{project::ProjectName, script::Declaration},
    services::{condition::Reason, service::ServiceSpec},
    volumes::{
        disk::{
            DEVICES_MAX, DISKS_PER_NODE_MAX, DiskAttachment, DiskChange, DiskRecord, DiskSite,
            DiskStep, device_name,
        },
        mirror::MirrorStage,
        volume::{TrashedVolume, VolumeRecord},
    },
};
use std::collections::BTreeSet;

/// A volume together with its disk.
#[derive(Clone, Copy)]
pub struct DiskVolume<'a> {
    /// The volume's full name.
    pub name: &'a str,
    pub volume: &'a VolumeRecord,
    pub disk: &'a DiskRecord,
    /// Whether the volume has its name. If not, it was given up, or its data is still arriving.
    pub is_named: bool,
}

/// Returns the size in GiB of the disk that `declaration` gives the volume, if it gives it one.
fn disk_gib_in(declaration: &Declaration, volume: &str) -> Option<u32> {
    declaration.backups.as_ref()?.disks.get(volume).copied()
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// The disk of the volume with this number; `None`: the volume is in its node's own storage.
    pub fn disk(&self, number: u64) -> Option<&DiskRecord> {
        self.volumes.as_ref()?.disks.get(&number)
    }

    /// The disk of the volume with this full name.
    pub fn disk_of(&self, name: &str) -> Option<&DiskRecord> {
        self.disk(self.volume(name)?.number)
    }

    /// Returns the volume with this number together with its cloud disk, or `None` if it has no
    /// disk. The volume may be in the trash. Services cannot mount it by its name then, so
    /// `is_named` is false.
    pub(crate) fn disk_volume(&self, number: u64) -> Option<DiskVolume<'_>> {
        let disk = self.disk(number)?;
        let volumes = self.volumes.as_ref()?;
        match volumes.trashed.get(&number) {
            Some(old) => {
                Some(DiskVolume { name: &old.name, volume: &old.record, disk, is_named: false })
            }
            None => self.volume_by_number(number).map(|(name, volume)| DiskVolume {
                name,
                volume,
                disk,
                is_named: true,
            }),
        }
    }

    /// All volumes with disks, including given-up ones, by their numbers.
    pub fn disk_volumes(&self) -> impl Iterator<Item = DiskVolume<'_>> {
        self.volumes
            .iter()
            .flat_map(|volumes| volumes.disks.keys())
            .filter_map(|number| self.disk_volume(*number))
    }

    /// Whether the volume with this number can be read and written on its node now.
    pub(crate) fn is_volume_usable(&self, number: u64) -> bool {
        self.disk(number).is_none_or(|disk| disk.step == DiskStep::Ready)
            && self.mirror(number).is_none_or(|mirror| {
                mirror.stage == MirrorStage::Active && !mirror.is_switching_roles
            })
    }

    /// The disk size in GiB that cluster.js declares for the volume with this full name; `None`: it
    /// declares no disk.
    pub fn declared_disk(&self, name: &str) -> Option<u32> {
        self.project_backup_options(name)?.disks.get(name).copied()
    }

    /// The provider's zone of the node's machine. The state has it only if the cluster needs disks.
    pub(crate) fn disk_zone(&self, node: NodeId) -> Option<&str> {
        Some(&self.instance_of(node)?.site.as_ref()?.zone)
    }

    /// Checks that the node's machine can take `count` more disks.
    ///
    /// # Errors
    /// The machine cannot take them. The message is meant for the user.
    pub(crate) fn check_takes_disks(&self, node: NodeId, count: usize) -> Result<(), String> {
        let name = self.nodes.get(&node).map_or("the node", |node| node.name.as_str());
        // `site` has what AWS has reported about the machine, such as its availability zone.
        let Some(site) = self
            .instance_of(node)
            .filter(|machine| machine.id.is_some())
            .and_then(|machine| machine.site.as_ref())
        else {
            return Err(format!(
                "AWS has not reported a zone for {name}; a disk needs a machine that the cluster \
                 has launched there"
            ));
        };
        let attached = self
            .disk_volumes()
            .filter(|with_disk| {
                with_disk.volume.node == node && with_disk.disk.step != DiskStep::Free
            })
            .count();
        if attached + count > DISKS_PER_NODE_MAX {
            return Err(format!("{name} takes at most {DISKS_PER_NODE_MAX} disks"));
        }
        // Each attachment takes the machine's next device name. So a machine can run out of names
        // even if few disks are attached now.
        if site.devices_used as usize + count > DEVICES_MAX as usize {
            return Err(format!(
                "{name} has used up its device names; `disco node rm {name}` replaces its machine"
            ));
        }
        Ok(())
    }

    /// This volume and all volumes that services use together with it, on any node. Some of them
    /// may not exist yet.
    pub fn used_together<'a>(&'a self, name: &'a str) -> BTreeSet<&'a str> {
        let specs = || self.services.values().map(|service| service.spec());
        reachable([name], |volume| {
            specs()
                .filter(|spec| spec.stateful_mounts().any(|used| used == volume))
                .flat_map(|spec| self.node_bound_data(spec))
                .collect()
        })
    }

    /// Returns the reason and a message if no task with this spec may be placed now, because one of
    /// its disks is between two nodes.
    pub(super) fn waits_for_disk(&self, spec: &ServiceSpec) -> Option<(Reason, String)> {
        spec.stateful_mounts().find_map(|name| {
            let disk = self.disk_of(name).filter(|disk| !disk.step.is_held())?;
            // A free disk without a destination may never find a node.
            let is_moving = disk.step != DiskStep::Free || disk.moves_to.is_some();
            let reason = if is_moving { Reason::VolumeBusy } else { Reason::VolumeNotReady };
            Some((reason, format!("the disk of its volume {name} waits for another node")))
        })
    }

    /// Gives the new volume with this number a disk, if cluster.js declares one.
    /// `check_takes_disks` must have accepted the node.
    pub(super) fn add_disk(&mut self, name: &str, number: u64, node: NodeId) {
        let (Some(gib), Some(zone)) =
            (self.declared_disk(name), self.disk_zone(node).map(str::to_owned))
        else {
            return;
        };
        let Some(attachment) = self.allocate_device_name(node) else { return };
        let step = DiskStep::Create;
        let since_ms = self.stamp_ms;
        let disk = DiskRecord {
            gib,
            zone,
            id: None,
            attachment,
            step,
            generation: 1,
            since_ms,
            is_formatted: false,
            moves_to: None,
        };
        self.volumes.get_or_insert_default().disks.insert(number, disk);
    }

    /// Uses up the next device name of the node's machine.
    fn allocate_device_name(&mut self, node: NodeId) -> Option<DiskAttachment> {
        let instance = self.instances.values_mut().find(|instance| instance.node == Some(node))?;
        let machine = instance.id.clone()?;
        let site = instance.site.as_mut()?;
        site.devices_used += 1;
        Some(DiskAttachment { machine, device: device_name(site.devices_used - 1) })
    }

    /// Records the provider's zone of the machine that `operation` has launched, unless it is known
    /// already. A disk can be attached only within its zone.
    pub(super) fn record_machine_zone(
        &mut self,
        operation: OperationId,
        zone: &str,
    ) -> CommandOutcome {
        let Some(instance) = self.instances.get_mut(&operation) else {
            return CommandOutcome::refused("not_found", format!("no operation {operation}"));
        };
        instance.site.get_or_insert_with(|| DiskSite {
            zone: bounded(zone, NAME_BYTES_MAX),
            devices_used: 0,
        });
        CommandOutcome::Done
    }

    /// The node of the machine with this id, if that node is in the cluster.
    pub(crate) fn node_of_machine(&self, id: &str) -> Option<NodeId> {
        self.instances
            .values()
            .find(|instance| instance.id.as_deref() == Some(id))?
            .node
            .filter(|node| self.nodes.contains_key(node))
    }

    /// Advances the cloud disk of the volume `number` by one step, according to `change`.
    ///
    /// `seen_generation` is the disk's `generation` at the time when the change was planned.
    /// Refuses if the disk has advanced since, or if the change does not fit its step.
    pub(super) fn change_disk(
        &mut self,
        number: u64,
        seen_generation: u64,
        change: DiskChange,
    ) -> CommandOutcome {
        let stale =
            || CommandOutcome::refused("stale", format!("disk {number} is in another step"));
        let Some(current) =
            self.disk_volume(number).filter(|current| current.disk.generation == seen_generation)
        else {
            return stale();
        };
        let name = current.name.to_owned();
        // A removed volume gives up its name, but stays in the trash for a while with its disk.
        let is_in_trash = !current.is_named;
        let mut node = current.volume.node;
        let mut disk = current.disk.clone();

        // The leader has abandoned a move that a user requested. Drop the request, and leave the
        // disk in its step.
        if let DiskChange::NotMoved(reason) = &change {
            let disks = &mut self.volumes.get_or_insert_default().disks;
            disks.entry(number).and_modify(|disk| disk.moves_to = None);
            self.event("volume.not_moved", &name, &bounded(reason, EVENT_TEXT_BYTES_MAX));
            return CommandOutcome::Done;
        }

        // This call also updates `disk`, and sets `node` if the disk goes to another node.
        let Some(step) = self.next_disk_step(&name, is_in_trash, &mut disk, &mut node, change)
        else {
            return stale();
        };
        disk.step = step;
        disk.generation = seen_generation + 1;
        disk.since_ms = self.stamp_ms;

        let is_on_node_or_arriving = step.is_held();
        if is_in_trash {
            // Nothing uses a removed volume, so cancel any move to another node.
            disk.moves_to = None;
        } else if !is_on_node_or_arriving {
            // Tasks must stop as soon as the disk begins to leave its node.
            self.stop_users_of(&name);
        }
        self.volumes.get_or_insert_default().disks.insert(number, disk);
        self.set_node_of_volume(number, node);
        CommandOutcome::Done
    }

    /// The state machine of the cloud disk of the volume `name`. Returns the step that `change`
    /// leads to, or `None` if the change is not possible now. Also updates `disk`, and sets `node`
    /// if the disk goes to another node. `is_in_trash` says that a user has removed the volume.
    ///
    /// A step is work to do, such as `Open`. Most changes report that work as done, such as
    /// `Opened`. The exceptions are `Leave` (take the disk from its node), `Assign` (give a free
    /// disk to a node), and `Found` (the disk has turned up on an unexpected machine).
    fn next_disk_step(
        &mut self,
        name: &str,
        is_in_trash: bool,
        disk: &mut DiskRecord,
        node: &mut NodeId,
        change: DiskChange,
    ) -> Option<DiskStep> {
        use DiskStep::{Attach, Close, Create, Detach, Free, Open, Ready};
        let exists_at_provider = disk.id.is_some();
        match (disk.step, change) {
            (Create, DiskChange::Created(id)) => {
                disk.id = Some(bounded(&id, NAME_BYTES_MAX));
                Some(Attach)
            }
            (Attach, DiskChange::Attached) => Some(Open),
            (Open, DiskChange::Opened) => {
                // A disk that was formatted before has come from another node.
                if disk.is_formatted && !is_in_trash {
                    let destination = self.nodes.get(node).map(|node| format!("to {}", node.name));
                    self.event("volume.moved", name, &destination.unwrap_or_default());
                }
                disk.is_formatted = true;
                // The disk has reached the node to which a user asked to move it.
                if disk.moves_to == Some(*node) {
                    disk.moves_to = None;
                }
                Some(Ready)
            }
            (Create, DiskChange::Leave) | (Close | Detach, DiskChange::Detached) => Some(Free),
            (Attach | Open | Ready, DiskChange::Leave) => Some(Close),
            (Close, DiskChange::Closed) => Some(Detach),
            // The provider has found the disk on an unexpected machine. That node may have it
            // mounted, so it must close the disk first.
            (Attach | Close | Detach | Free, DiskChange::Found(attachment))
                if exists_at_provider =>
            {
                *node = self.node_of_machine(&attachment.machine)?;
                let device = bounded(&attachment.device, NAME_BYTES_MAX);
                disk.attachment = DiskAttachment { device, ..attachment };
                Some(Close)
            }
            (Free, DiskChange::Assign(to)) if !is_in_trash => {
                self.check_disk_can_move_to(disk, to).ok()?;
                // The new node's machine must have room for one more disk.
                self.check_takes_disks(to, 1).ok()?;
                disk.attachment = self.allocate_device_name(to)?;
                *node = to;
                Some(if exists_at_provider { Attach } else { Create })
            }
            _ => None,
        }
    }

    /// Checks that the node takes tasks and is in the disk's zone.
    ///
    /// # Errors
    /// The disk cannot move to the node. The message is meant for the user.
    pub(crate) fn check_disk_can_move_to(
        &self,
        disk: &DiskRecord,
        to: NodeId,
    ) -> Result<(), String> {
        match self.nodes.get(&to).filter(|node| self.takes_tasks(node)) {
            None => Err(format!("it cannot move to {}", self.describe_unavailable_node(to))),
            Some(node) if self.disk_zone(to) != Some(&disk.zone) => {
                Err(format!("its disk is in zone {}, and {} is not", disk.zone, node.name))
            }
            Some(_) => Ok(()),
        }
    }

    /// Records a user's request to move the volume `name`, which has a cloud disk, and all volumes
    /// that are used with it, to the node `to`. The leader's plan carries out the steps. Refuses,
    /// and changes nothing, if one of them has no disk or cannot be attached there.
    pub(super) fn disk_move(&mut self, name: &str, to: NodeId) -> CommandOutcome {
        let mut targets = Vec::new();
        for member in self.used_together(name) {
            let Some(volume) = self.volume(member) else { continue };
            let Some(disk) = self.disk(volume.number) else {
                return CommandOutcome::refused(
                    "invalid",
                    format!("its services use volumes with `disk`, and {member} without"),
                );
            };
            let has_arrived = volume.node == to && disk.step == DiskStep::Ready;
            if !has_arrived && let Err(reason) = self.check_disk_can_move_to(disk, to) {
                let advice = format!(
                    "; `disco volume backup {}` and `disco volume restore {} --to NODE` \
                     make a disk in another zone",
                    shell::word(&member),
                    shell::word(&member)
                );
                let is_in_other_zone = self.disk_zone(to).is_some_and(|zone| zone != disk.zone);
                return CommandOutcome::refused(
                    "invalid",
                    if is_in_other_zone { reason + &advice } else { reason },
                );
            }
            let destination = if has_arrived { None } else { Some(to) };
            targets.push((volume.number, destination));
        }

        for (number, target) in targets {
            self.volumes
                .get_or_insert_default()
                .disks
                .entry(number)
                .and_modify(|disk| disk.moves_to = target);
        }
        CommandOutcome::Done
    }

    /// Checks the `disk` options of a project's declaration. Its volumes must already have their
    /// full names.
    ///
    /// # Errors
    /// The declaration would add, remove or resize the disk of an existing volume, or a service
    /// mixes volumes with and without a disk.
    pub(crate) fn check_disks(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Result<(), String> {
        for (name, volume) in self.volumes().filter(|(name, _)| project.owns(name)) {
            self.check_disk_unchanged(project, declaration, name, volume)?;
        }

        // A disk can follow its service to another node, but the service's other volumes cannot.
        let has_disk =
            |name: &&str| disk_gib_in(declaration, name).is_some() || self.disk_of(name).is_some();
        for (service, spec) in &declaration.services {
            if let Some(with_disk) = spec.stateful_mounts().find(has_disk)
                && let Some(without_disk) = spec.stateful_mounts().find(|name| !has_disk(name))
            {
                return Err(format!(
                    "service `{service}` could not follow the disk of volume `{with_disk}`, because \
                     `{without_disk}` stays on its node: use only volumes with `disk`, and mount \
                     folders read-only"
                ));
            }
        }
        Ok(())
    }

    /// Checks that a project's new configuration, `declaration`, does not add, remove or resize the
    /// cloud disk of the existing volume `name`. The error tells the user how to copy the data into
    /// a new volume instead.
    fn check_disk_unchanged(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        name: &str,
        volume: &VolumeRecord,
    ) -> Result<(), String> {
        let current_gib = self.disk(volume.number).map(|disk| disk.gib);
        let requested_gib = disk_gib_in(declaration, name);

        // A volume with neither a disk nor an existing node has no data, so any change is fine.
        // This happens after the cluster's state was restored from a backup onto new machines.
        let has_data = current_gib.is_some() || self.nodes.contains_key(&volume.node);
        // Do not refuse a size that the configuration in effect already declares, even if the
        // actual disk differs from it.
        let is_new_difference =
            requested_gib != current_gib && requested_gib != self.declared_disk(name);
        if !has_data || !is_new_difference {
            return Ok(());
        }

        // Dropping the option for an unused volume is fine.
        let is_used = declaration
            .services
            .values()
            .any(|spec| spec.stateful_mounts().any(|used| used == name));
        if requested_gib.is_none() && !is_used {
            return Ok(());
        }

        let short = project.short_name(name);
        let current = current_gib.map_or("no disk".into(), |gib| format!("a disk of {gib} GiB"));
        Err(format!(
            "volume `{short}` has {current}, and `disk` cannot change: declare a volume NEW, \
             fill it with `disco volume backup {}` and `disco volume restore {} \
             --as NEW`, then let the services use it",
            shell::word(&short),
            shell::word(&short)
        ))
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// The size in GiB of the largest disk that a volume has or a project declares; 0: there is
    /// none.
    pub fn largest_disk(&self) -> u32 {
        let declared = self.projects().filter_map(|project| {
            self.script_of(project)?.backups.as_ref()?.disks.values().copied().max()
        });
        declared.chain(self.disk_volumes().map(|one| one.disk.gib)).max().unwrap_or(0)
    }

    /// Whether any project declares a disk, or any volume has one.
    pub(crate) fn needs_disks(&self) -> bool {
        let declares = |project| {
            self.script_of(project)
                .and_then(|script| script.backups.as_ref())
                .is_some_and(|all| !all.disks.is_empty())
        };
        self.volumes.as_ref().is_some_and(|volumes| !volumes.disks.is_empty())
            || self.projects().any(declares)
    }

    /// Takes each cloud disk from its node, after the cluster was recovered from the loss of most
    /// managers. Log entries that only those managers had may have moved the disk. The provider
    /// then reports where it really is.
    ///
    /// Those entries may also have used more device names, and raised a disk's `generation`. So
    /// both skip ahead, the latter by `jump`.
    pub(in crate::logic::state) fn recover_disks(&mut self, jump: u64) {
        let sites = self.instances.values_mut().filter_map(|instance| instance.site.as_mut());
        sites.for_each(|site| site.devices_used += DISKS_PER_NODE_MAX as u32);

        // The lost entries may also have completed an import, after which services wrote to the
        // disk.
        let is_arriving = |new: &&TrashedVolume| {
            new.import.is_some() && !new.is_expired && self.disk(new.record.number).is_some()
        };
        for new in self.trashed_volumes().filter(is_arriving).cloned().collect::<Vec<_>>() {
            let name = new.name.clone();
            let number = new.record.number;
            self.event(
                "volume.not_restored",
                &name,
                &format!(
                    "the cluster was recovered; {name}.{number} is incomplete or has newer data"
                ),
            );
            self.volumes
                .get_or_insert_default()
                .trashed
                .insert(number, TrashedVolume { import: None, restore_source: None, ..new });
        }

        // The lost entries may also have restored a volume from the trash. So only a user may
        // delete any of these disks.
        let Volumes { trashed, disks, .. } = self.volumes.get_or_insert_default();
        trashed
            .iter_mut()
            .for_each(|(number, old)| old.never_expires |= disks.contains_key(number));

        let disk_turns: Vec<(u64, u64)> = self
            .disk_volumes()
            .map(|with_disk| (with_disk.volume.number, with_disk.disk.generation + jump))
            .collect();
        for (number, turn) in disk_turns {
            self.volumes
                .get_or_insert_default()
                .disks
                .entry(number)
                .and_modify(|disk| disk.generation = turn);
            self.change_disk(number, turn, DiskChange::Leave);
        }
    }
}
