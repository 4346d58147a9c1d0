//! Records which node has which volume, and prevents the removal of a node that still has data.
//!
//! A volume is created when the first task (one replica of a service) that needs it is placed, and
//! it stays on that node. The replicated state itself refuses to remove a node that has volumes, or
//! to terminate its machine. So no script or older leader can lose data by mistake: a user must
//! first remove or move the volumes.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

use super::{
    content::FolderUses, copies::table::VolumeTable, first_starts::imports::import_of_copy,
    local_volumes::wanted::WantedUploads,
};
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{EVENT_TEXT_BYTES_MAX, NAME_BYTES_MAX},
        per_node, shell,
    },
    refusal::RefusalReason,
    services::{service::ServiceSpec, service_record::ServiceRecord},
    volumes::{
        copies::{Repository, StandbyVolume, VolumeMove},
        disk::DiskRecord,
        local_volumes::VolumeMerge,
        mirror::MirrorRecord,
        volume::{TrashedVolume, VolumeRecord},
    },
};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Volumes {
    /// The volumes by their full names. If a service writes to a plain folder of the node, that
    /// folder is listed here under its absolute path.
    #[n(0)]
    pub by_name: VolumeTable<String, VolumeRecord>,
    /// The number that was last given to a volume, a repository or a standby; the first one is 1.
    #[n(1)]
    pub last: u64,
    /// The volumes that were given up or are still being filled, by their numbers.
    #[n(2)]
    #[cbor(default)]
    pub trashed: BTreeMap<u64, TrashedVolume>,
    /// The repositories (folders that hold the backups of a volume), by their numbers. Repositories
    /// and volumes share one sequence of numbers.
    #[n(3)]
    #[cbor(default)]
    pub repositories: VolumeTable<u64, Repository>,
    /// The time zone rule of each node that has volumes. Nodes in UTC are left out.
    #[n(4)]
    #[cbor(default)]
    pub zones: BTreeMap<NodeId, String>,
    /// The move in progress. Only one move runs at a time, because a second one could slow it down
    /// and prolong the downtime of the affected services.
    #[n(5)]
    pub moving: Option<Box<VolumeMove>>,
    /// The disks of volumes, including given-up ones, by the volumes' numbers.
    #[n(6)]
    #[cbor(default)]
    pub disks: BTreeMap<u64, DiskRecord>,
    /// The nodes' folders that services mount, by their paths (feature level 14).
    #[n(10)]
    pub folders: Option<FolderUses>,
    /// For each volume that has the plain name of a path with letters outside ASCII: that path
    /// (feature level 15). See `FolderNames`.
    #[n(11)]
    pub plain_names: Option<BTreeMap<String, String>>,
    /// The volumes whose files have yet to be copied into another volume.
    #[n(20)]
    pub merges: Option<Vec<VolumeMerge>>,
    /// The uploads that the volumes of project folders must have (feature level 15).
    #[n(30)]
    pub uploads: Option<WantedUploads>,
    /// By the numbers of the volumes for which they stand by (feature level 8).
    #[n(21)]
    pub standbys: Option<BTreeMap<u64, StandbyVolume>>,
    /// By the volumes' numbers (feature level 9).
    #[n(22)]
    pub mirrors: Option<BTreeMap<u64, MirrorRecord>>,
}

/// Frozen: replaying the log can call these methods.
impl State {
    pub fn volume(&self, name: &str) -> Option<&VolumeRecord> {
        self.volumes.as_ref()?.by_name.get(name)
    }

    pub fn volumes(&self) -> impl Iterator<Item = (&str, &VolumeRecord)> {
        self.volumes
            .iter()
            .flat_map(|volumes| &volumes.by_name)
            .map(|(name, volume)| (name.as_str(), volume))
    }

    /// The volumes that would be lost with this node. This excludes volumes with a disk.
    pub fn volumes_on(&self, node: NodeId) -> impl Iterator<Item = &str> {
        self.volumes()
            .filter(move |(_, volume)| volume.node == node && self.disk(volume.number).is_none())
            .map(|(name, _)| name)
    }

    /// Returns the names of the services that use the volume: in their newest version, or in an
    /// older version of which tasks still exist.
    pub fn users_of_volume<'a>(&'a self, volume: &'a str) -> impl Iterator<Item = &'a str> {
        self.services
            .values()
            .filter(move |service| self.service_uses_volume(service, volume))
            .map(|service| service.name.as_str())
    }

    /// Whether the service's newest version, or the version of any of its tasks, mounts the volume.
    fn service_uses_volume(&self, service: &ServiceRecord, volume: &str) -> bool {
        let mounts_volume = |spec: &ServiceSpec| spec.stateful_mounts().any(|name| name == volume);
        if mounts_volume(service.spec()) {
            return true;
        }

        // A global service uses a node's own volume if it runs there, or is meant to.
        if per_node::is_per_node(volume)
            && let Some(node) = self.volume(volume).and_then(|it| self.nodes.get(&it.node))
        {
            let mounts_here = |spec: &ServiceSpec| self.mounts_on(spec, node.id, volume);
            let is_meant_to_run = mounts_here(service.spec())
                && !node.drained
                && self.may_run(node, &service.name, service.spec());
            let tasks = self.tasks.on(node.id).filter(|task| task.service == service.name);
            return is_meant_to_run
                || tasks
                    .filter_map(|task| service.specs.get(&task.version))
                    .any(|it| mounts_here(it));
        }

        // Skip the search through the tasks if no stored version mounts the volume.
        if !service.specs.values().any(|spec| mounts_volume(spec)) {
            return false;
        }
        self.tasks_of(&service.name)
            .filter_map(|task| service.specs.get(&task.version))
            .any(|spec| mounts_volume(spec))
    }

    /// The volumes on this node that restored backups have replaced, and that may be newer than
    /// those backups.
    fn replaced_volumes_kept_on(&self, node: NodeId) -> impl Iterator<Item = &TrashedVolume> {
        let replaced = self
            .trashed_volumes()
            .filter(move |old| old.record.node == node && old.never_expires && !old.is_expired);
        replaced.filter(|old| self.disk(old.record.number).is_none())
    }

    /// Describes the data that would be lost with this node, like `n2 has the volume data (used by
    /// db)`. Returns `None` if it finds nothing that prevents the node's removal.
    pub fn describe_data_on(&self, node: NodeId) -> Option<String> {
        let name = self.nodes.get(&node).map_or("the node", |node| node.name.as_str());
        let volumes = self.describe_volumes_on(node);
        if volumes.is_empty() {
            return self.describe_other_data_on(node, name);
        }

        // If the list is too long, cut it after a complete entry. An entry like `data (used by db)`
        // ends in a parenthesis. Releases before `CODES` cut the list anywhere, and all managers
        // must produce the same text.
        let full_list = volumes.join(", ");
        let mut list = bounded(&full_list, EVENT_TEXT_BYTES_MAX);
        if list != full_list
            && self.allows(levels::CODES)
            && let Some((complete_entries, _)) = list.rsplit_once("), ")
        {
            list = format!("{complete_entries}), and more");
        }
        let noun = if volumes.len() == 1 { "the volume" } else { "the volumes" };
        Some(format!("{name} has {noun} {list}"))
    }

    /// Returns a short description of each volume on the node, including old volumes that restored
    /// backups have replaced.
    ///
    /// Describing a volume is slow, because it searches all services for its users. So this stops
    /// once there is more text than a message can hold.
    fn describe_volumes_on(&self, node: NodeId) -> Vec<String> {
        let current = self.volumes_on(node).map(|name| self.volume_text(name));
        // A replaced volume may have writes that the restored backup lacks.
        let replaced = self.replaced_volumes_kept_on(node).map(|old| {
            format!("{}.{} (may be newer than its backup)", old.name, old.record.number)
        });
        let mut descriptions = Vec::new();
        let mut total_bytes = 0;
        for text in current.chain(replaced) {
            // Go one entry past the limit, so that the caller can tell one long entry from several.
            // The caller cuts the text to length.
            let was_already_too_long = total_bytes > EVENT_TEXT_BYTES_MAX;
            total_bytes += text.len();
            descriptions.push(text);
            if was_already_too_long {
                break;
            }
        }
        descriptions
    }

    /// Describes the first thing other than a volume that prevents the removal of the node, such as
    /// a mirror or an irreplaceable backup. `name` is the node's name.
    fn describe_other_data_on(&self, node: NodeId, name: &str) -> Option<String> {
        // The only copy of a mounted folder, or a socket, network or device that a task needs.
        if let Some(obstacle) = self.obstacle_to_removal(node) {
            return Some(format!("{name} has {}", obstacle.what));
        }
        if let Some(volume) = self.mirrors_on(node).next() {
            return Some(format!("{name} has the mirror of the volume {volume}"));
        }
        // Backups of data that exists nowhere else, because the volume was removed, or lost most of
        // its files after the backup was made.
        if let Some(repository) = self.irreplaceable_backups_on(node).next() {
            let volume = repository.volume_name();
            let has_volume_lost_data = repository.last_before_data_loss.is_some();
            return Some(if has_volume_lost_data {
                format!("{name} has the last backup of the data that the volume {volume} has lost")
            } else {
                format!(
                    "{name} has backups of the removed volume {volume}, until `disco volume \
                     forget {}`",
                    shell::word(&volume)
                )
            });
        }
        // The newest backup of a volume that still exists, but on a lost node.
        let lost_volume = self.lost_volumes_backed_up_on(node).next()?;
        Some(format!(
            "{name} has the newest backup of the volume {lost_volume}, whose node is lost"
        ))
    }

    /// The result of `describe_data_on` for each machine that has data which prevents its removal.
    pub fn machines_with_data(&self) -> impl Iterator<Item = String> {
        self.machines().filter_map(|machine| self.describe_data_on(machine.node?))
    }

    /// Describes a volume for the user, like `data (used by db)`.
    fn volume_text(&self, name: &str) -> String {
        let users: Vec<&str> = self.users_of_volume(name).collect();
        if users.is_empty() {
            format!("{name} (not used)")
        } else {
            format!("{name} (used by {})", users.join(", "))
        }
    }

    /// Checks that a node may be removed, or its machine terminated, without losing data. `disco
    /// destroy` is an exception, because it gives up all data.
    ///
    /// # Errors
    /// Returns a refusal that names the node's volumes or other data, and says what the user can
    /// do.
    pub(in crate::logic::state) fn check_removal_loses_no_data(
        &self,
        node: NodeId,
    ) -> Result<(), CommandOutcome> {
        // A stolen device must go at once. Its volumes' records and backups stay.
        if self.destroying || self.is_device(node) {
            return Ok(());
        }
        let Some(reason) = self.describe_data_on(node) else { return Ok(()) };
        // Draining is the usual remedy. For a node without volumes, there may be more specific
        // advice, which older releases did not give.
        let has_volumes = self.volumes_on(node).next().is_some();
        let wants_specific_advice = !has_volumes && self.allows(levels::TIES);
        let advice = if wants_specific_advice
            && let Some(old) = self.replaced_volumes_kept_on(node).next()
        {
            format!(
                "`disco volume rm {}.{}` deletes that data",
                shell::word(&old.name),
                old.record.number
            )
        } else if wants_specific_advice && let Some(obstacle) = self.obstacle_to_removal(node) {
            obstacle.way_out
        } else if has_volumes && self.volumes_on(node).all(per_node::is_per_node) {
            "the volumes of global services do not move, and `disco volume rm` removes them".into()
        } else {
            "`disco node drain NODE --volumes` moves volumes and backups away".into()
        };
        Err(CommandOutcome::refused("has_volumes", format!("{reason}; {advice}")))
    }

    /// Makes sure that the volumes of `spec` are on `node`, where a task is being placed, and
    /// creates those that do not exist yet.
    ///
    /// # Errors
    /// One of them is on another node or is not ready, there would be too many volumes, or the node
    /// cannot take their disks.
    pub(in crate::logic::state) fn place_volumes(
        &mut self,
        spec: &ServiceSpec,
        node: NodeId,
    ) -> Result<(), CommandOutcome> {
        let spec = &*self.spec_on(spec, node);
        if let Some(name) = self.needed_volume_on_other_node(spec, node) {
            return Err(CommandOutcome::refused(
                "stale",
                format!("volume {name} is on another node"),
            ));
        }
        if let Some((_, reason)) = self.wait_for_volumes(spec) {
            return Err(CommandOutcome::refused("stale", reason));
        }

        // A bind mount of a path that exists on every node is simply recorded on the task's node.
        for name in spec.stateful_mounts() {
            self.reassign_node_local_path(name, node);
        }
        self.create_missing_volumes(spec, node)
    }

    /// Returns a volume that a task of `spec` needs, and that is not on `node`. The task also
    /// needs the volumes whose files it must first copy into its own.
    fn needed_volume_on_other_node<'a>(
        &'a self,
        spec: &'a ServiceSpec,
        node: NodeId,
    ) -> Option<&'a str> {
        let mounted = self.node_bound_data(spec);
        let to_copy = self.merges_into(spec).map(|merge| merge.from.as_str());
        let is_elsewhere =
            |name: &&str| self.volume(name).is_some_and(|volume| volume.node != node);
        mounted.chain(to_copy).find(is_elsewhere)
    }

    /// Creates the volumes of `spec` that do not exist yet, on `node`.
    ///
    /// # Errors
    /// The node cannot attach the cloud disks that they declare, or there would be too many
    /// volumes.
    fn create_missing_volumes(
        &mut self,
        spec: &ServiceSpec,
        node: NodeId,
    ) -> Result<(), CommandOutcome> {
        let volumes_max = self.capacity().volumes;
        let new_volumes: BTreeSet<&str> =
            spec.stateful_mounts().filter(|name| self.volume(name).is_none()).collect();
        if new_volumes.is_empty() {
            return Ok(());
        }

        let new_disks =
            new_volumes.iter().filter(|name| self.declared_disk(name).is_some()).count();
        if new_disks > 0 {
            self.check_takes_disks(node, new_disks)
                .map_err(|reason| CommandOutcome::refused("stale", reason))?;
        }
        if self.volumes().count() + new_volumes.len() > volumes_max {
            return Err(CommandOutcome::refused("limit", self.too_many_volumes()));
        }
        new_volumes.into_iter().for_each(|name| self.create_volume_if_missing(name, node));
        Ok(())
    }

    /// If `name` is a bind mount that every node has, assigns its volume record to `node`. No data
    /// needs to move for that. Returns whether `name` is such a path.
    pub(super) fn reassign_node_local_path(&mut self, name: &str, node: NodeId) -> bool {
        let is_on_each_node = self.is_on_each_node(name);
        if is_on_each_node
            && let Some(volume) = self.volume(name).filter(|volume| volume.node != node)
        {
            self.set_node_of_volume(volume.number, node);
        }
        is_on_each_node
    }

    /// Creates the volume `name` on `node`, unless it exists. The volume inherits the backups of
    /// earlier volumes with that name, and gets its declared disk or mirror.
    pub(super) fn create_volume_if_missing(&mut self, name: &str, node: NodeId) {
        if self.volume(name).is_some() {
            return;
        }
        // `is_new` records that the volume has yet to be used for the first time. The flag stays
        // unset until the whole cluster runs a release that knows it.
        let is_new = self.new_flag_if_supported();
        let volumes = self.volumes.get_or_insert_default();
        volumes.last += 1;
        let number = volumes.last;
        let record = VolumeRecord { is_new, ..VolumeRecord::new(node, self.stamp_ms, number) };
        volumes.by_name.insert(name.to_owned(), record);
        // Give the volume the existing backups under its name. `None` says that it starts empty,
        // and was not restored from a backup.
        self.attach_backups_to_volume(name, None);
        self.add_disk(name, number, node);
        let node_name =
            self.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone());
        self.event("volume.created", name, &format!("on {node_name}"));
        self.update_mirrors();
    }

    /// Records that the data of the volume with this number is on another node now.
    pub(super) fn set_node_of_volume(&mut self, number: u64, node: NodeId) {
        let volumes = self.volumes.get_or_insert_default();
        let records = volumes
            .by_name
            .values_mut()
            .chain(volumes.trashed.values_mut().map(|old| &mut old.record));
        for volume in records.filter(|volume| volume.number == number && volume.node != node) {
            volume.node = node;
            volume.first_import = import_of_copy(volume);
        }

        // A backup must be on another node than its volume, so cancel pending backups to the new
        // node.
        let on_same_node = volumes
            .repositories
            .values_mut()
            .filter(|repository| repository.volume == number && repository.node() == Some(node));
        on_same_node.for_each(|repository| repository.is_due = false);
    }

    /// Removes the volume `name` at a user's request. Its data goes into the trash, and its backups
    /// stay for their retention period.
    ///
    /// Refuses if services use the volume, unless `even_if_used` is set. These services then
    /// restart with an empty volume.
    pub(in crate::logic::state) fn volume_remove(
        &mut self,
        name: &str,
        even_if_used: bool,
    ) -> CommandOutcome {
        // The former name of a renamed volume has no data. Removing it only frees the name.
        if self.renamed_to(name).is_some() {
            self.free_name(name);
            return CommandOutcome::Done;
        }
        let Some(number) = self.volume(name).map(|volume| volume.number) else {
            return CommandOutcome::because(RefusalReason::NoVolume {
                volume: bounded(name, NAME_BYTES_MAX),
            });
        };
        let users: Vec<&str> = self.users_of_volume(name).collect();
        if !users.is_empty() && !even_if_used {
            let text = bounded(&users.join(", "), EVENT_TEXT_BYTES_MAX);
            return CommandOutcome::because(RefusalReason::VolumeInUse {
                volume: name.to_owned(),
                services: text,
            });
        }
        if let Err(refused) = self.move_volume_to_trash(name) {
            return refused;
        }
        self.free_name(name);
        self.forget_folder(name);
        self.orphan_backups(number);
        let text = self.trash_text(number).map(|text| format!("its {text}"));
        self.event("volume.removed", name, &text.unwrap_or_default());
        CommandOutcome::Done
    }

    /// Names a node and says why it takes no tasks, like `n2, which is lost`. Callers use the text
    /// to end a sentence.
    pub(crate) fn describe_unavailable_node(&self, node: NodeId) -> String {
        match self.nodes.get(&node) {
            None if self.origin.is_some() => "a node of the cluster before the restore".into(),
            None => "a node that was removed".into(),
            Some(node) if self.is_leaving(node) => {
                format!("{}, whose machine has ended", node.name)
            }
            Some(node) => format!("{}, which is {}", node.name, node.state.as_str()),
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns [`State::users_of_volume`] for each existing volume that has users, in one pass.
    pub(crate) fn users_by_volume(&self) -> BTreeMap<&str, BTreeSet<&str>> {
        let mut users = BTreeMap::<&str, BTreeSet<&str>>::new();
        for service in self.services.values() {
            let mounts = service.specs.values().flat_map(|spec| spec.stateful_mounts());
            let mounts: BTreeSet<&str> = mounts.collect();
            for (volume, _) in mounts.into_iter().flat_map(|mount| self.volumes_for(mount)) {
                if self.service_uses_volume(service, volume) {
                    users.entry(volume).or_default().insert(&service.name);
                }
            }
        }
        users
    }

    /// The numbers of a service's volumes, in the order of `ServiceSpec::stateful_mounts`. A volume
    /// that does not exist gets 0.
    pub(in crate::logic::state) fn volume_numbers(&self, spec: &ServiceSpec) -> Vec<u64> {
        spec.stateful_mounts()
            .map(|name| self.volume(name).map_or(0, |volume| volume.number))
            .collect()
    }

    /// Whether this node and its machine must not be removed, because they hold needed data. Needed
    /// data is a volume, a mirror, an old volume that was replaced by a restored backup, or the
    /// last backup of data that is on a lost node, has vanished or was removed.
    pub(crate) fn holds_data(&self, node: NodeId) -> bool {
        let mut names = self
            .volumes_on(node)
            .chain(self.mirrors_on(node))
            .chain(self.lost_volumes_backed_up_on(node))
            .chain(self.irreplaceable_backups_on(node).map(Repository::volume_name));
        names.next().is_some()
            || self.replaced_volumes_kept_on(node).next().is_some()
            || self.has_uncompared_mirror(node)
            || self.obstacle_to_removal(node).is_some()
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    pub(crate) fn too_many_volumes(&self) -> String {
        format!(
            "there are {} volumes already, the most a cluster keeps{}",
            self.capacity().volumes,
            self.way_out("`disco volume rm` removes one")
        )
    }
}
