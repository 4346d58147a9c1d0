//! Standbys, which speed up the automatic restore (`on_loss`) of a volume whose node is lost.
//!
//! A standby is the volume's newest backup, already unpacked on the node that would take over, so
//! the downtime does not grow with the data. It has a volume number of its own, which names its
//! folder. That node also keeps the images of the volume's services, because their registry may be
//! unavailable at the time of the loss.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

// The manual has the rules for users: docs/reference/backups.md#without-a-person.
//
// After each backup, the standby downloads the changed parts of files, and renamed files in full.
// The cluster picks another standby after four failures, or when the standby has been lost for ten
// minutes. A project's volumes on one node share a standby, if their services fit there. When a
// volume changes its standby for this reason, the old one remains usable until the new one is
// ready.
//
// The standby also pulls the images of the project's stateless services that may call the volume's
// services. A failover does not wait for these, nor for those of stopped services and finished
// jobs.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{
        digest::Digest,
        ids::NodeId,
        limits::{EVENT_TEXT_BYTES_MAX, NAME_BYTES_MAX},
    },
    cluster::node::NodeRecord,
    projects::project::ProjectName,
    refusal::RefusalReason,
    services::{
        container::ContainerSpec,
        service::service_of_one_off,
        service_record::{Rollout, ServiceRecord},
    },
    volumes::{
        copies::{BackupRecord, StandbyVolume},
        volume::{TrashedVolume, VolumeRecord},
    },
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Each standby, with the number of the volume for which it stands by.
    pub fn standbys(&self) -> impl Iterator<Item = (u64, &StandbyVolume)> {
        self.volumes
            .iter()
            .flat_map(|volumes| volumes.standbys.iter().flatten())
            .map(|(volume, standby)| (*volume, standby))
    }

    pub fn standby_of(&self, volume: u64) -> Option<&StandbyVolume> {
        self.volumes.as_ref()?.standbys.as_ref()?.get(&volume)
    }

    pub fn standby_by_number(&self, number: u64) -> Option<(u64, &StandbyVolume)> {
        self.standbys().find(|(_, standby)| standby.number == number)
    }

    /// The backup that `on_loss` would restore, and the number of its repository.
    pub(crate) fn backup_for_loss(&self, volume: &VolumeRecord) -> Option<(u64, &BackupRecord)> {
        let elsewhere = self
            .repositories_of(volume.number)
            .filter(|(_, repository)| repository.node() != Some(volume.node));
        elsewhere
            .filter_map(|(number, repository)| Some((number, repository.current()?)))
            .max_by_key(|(_, backup)| backup.at_ms)
    }

    /// Makes `node` the standby of the volume `name`, and of the volumes that services use with it.
    /// A standby keeps the newest backup unpacked, so that it can take over quickly. `None` ends
    /// the standby of this volume. Refuses the volume's own node, and a node that takes no tasks.
    pub(in crate::logic::state::volumes) fn set_standby(
        &mut self,
        name: &str,
        node: Option<NodeId>,
    ) -> CommandOutcome {
        let Some(volume) = self.volume(name) else {
            return CommandOutcome::because(RefusalReason::NoVolume {
                volume: bounded(name, NAME_BYTES_MAX),
            });
        };
        let Some(node) = node else {
            self.end_standby(volume.number);
            return CommandOutcome::Done;
        };
        let is_suitable =
            self.nodes.get(&node).is_some_and(|it| self.takes_tasks(it) && !it.is_device());
        if node == volume.node || !is_suitable {
            return CommandOutcome::refused("stale", format!("node {node} cannot stand by"));
        }
        let mut volumes_to_assign = Vec::new();
        for (name, volume) in self.volumes_used_with(name, volume.node) {
            let is_already_there =
                self.standby_of(volume.number).is_some_and(|standby| standby.node == node);
            if !is_already_there {
                volumes_to_assign.push((name.to_owned(), volume.number));
            }
        }
        for (name, volume) in volumes_to_assign {
            self.move_standby(name, volume, node);
        }
        CommandOutcome::Done
    }

    /// Gives the volume a standby on `node`.
    ///
    /// Suppose that the standby moves from n2 to n3. Unpacking the backup on n3 takes time, so the
    /// copy on n2 is kept meanwhile, in the new standby's field `previous`. A failover can still
    /// use it.
    fn move_standby(&mut self, name: String, volume: u64, node: NodeId) {
        let current = self.standby_of(volume);
        let failures = current.map_or(0, |current| current.failures);
        let has_failed = current.is_some_and(|current| !current.problem.is_empty());

        // The cluster normally gathers the standbys of one application's volumes on one node. That
        // could send this one back to a node on which it has failed. So after a failure, pin it to
        // its new node. Releases before `STACK_FAILOVER` lack this flag.
        let is_pinned = (self.allows(levels::STACK_FAILOVER) && has_failed).then_some(true);
        let usable_standby = self.take_usable_standby(volume);

        let volumes = self.volumes.get_or_insert_default();
        let standby = match usable_standby {
            // The node already has a usable standby, so reuse it.
            Some(usable) if usable.node == node => StandbyVolume { is_pinned, ..usable },
            on_other_node => {
                // A new standby gets the next free volume number.
                volumes.last += 1;
                StandbyVolume {
                    number: volumes.last,
                    node,
                    name,
                    snapshot: None,
                    failures,
                    problem: String::new(),
                    changed_ms: self.stamp_ms,
                    images: None,
                    previous: on_other_node.map(Box::new),
                    is_pinned,
                }
            }
        };
        volumes.standbys.get_or_insert_default().insert(volume, standby);
    }

    /// Removes the volume's standbys from the state, so that the caller can set up a new one.
    /// Returns the one that a failover could still use, if any, and deletes the others.
    ///
    /// While a standby moves to another node, the volume has both an old and a new one. At most one
    /// is usable, because the old one is dropped as soon as the new one is ready.
    fn take_usable_standby(&mut self, volume: u64) -> Option<StandbyVolume> {
        // Older releases always delete the old standby. Do the same until the cluster is upgraded.
        let may_keep = self.allows(levels::STACK_FAILOVER);
        let mut usable = None;
        for standby in self.take_standbys(volume) {
            let is_usable = standby.snapshot.is_some()
                && standby.problem.is_empty()
                && self.nodes.get(&standby.node).is_some_and(|node| self.takes_tasks(node));
            if may_keep && is_usable {
                usable = Some(standby);
            } else {
                self.delete_standby(standby);
            }
        }
        usable
    }

    /// Records a node's attempt to unpack the backup `snapshot` into the standby with this
    /// `number`. An empty `problem` means success, and `images` then lists the images that the node
    /// has. Success also deletes the previous standby, which was kept only until this one was
    /// ready.
    pub(in crate::logic::state::volumes) fn standby_unpacked(
        &mut self,
        number: u64,
        snapshot: String,
        problem: &str,
        images: Option<Vec<Digest>>,
    ) -> CommandOutcome {
        let mut standbys =
            self.volumes.iter_mut().flat_map(|volumes| volumes.standbys.iter_mut().flatten());
        let Some((_, standby)) = standbys.find(|(_, standby)| standby.number == number) else {
            return CommandOutcome::Done;
        };

        standby.problem = bounded(problem, EVENT_TEXT_BYTES_MAX);
        standby.changed_ms = self.stamp_ms;
        if !problem.is_empty() {
            standby.failures = standby.failures.saturating_add(1);
            return CommandOutcome::Done;
        }

        standby.snapshot = Some(snapshot);
        standby.images = images;
        standby.failures = 0;
        if let Some(previous) = standby.previous.take() {
            self.delete_standby(*previous);
        }
        CommandOutcome::Done
    }

    /// Lets the restore into the new volume `number` continue from a standby, a backup that is
    /// already unpacked, if the replaced volume has one on the same node. The new volume then takes
    /// the standby's number, and with it the standby's folder. Returns that number, or `None` if no
    /// standby can be used.
    pub(in crate::logic::state::volumes) fn use_standby(&mut self, number: u64) -> Option<u64> {
        let new = self.trashed_volume(number).ok()?;
        let lost_volume = new.restore_source.as_ref()?.replaces;
        let standby = self.standby_of(lost_volume)?.active();
        // Without a snapshot, the node may have an old runner, which has finished the folder with
        // an older backup.
        if standby.node != new.record.node || standby.snapshot.is_none() {
            return None;
        }

        let standby_number = standby.number;
        for other in self
            .take_standbys(lost_volume)
            .into_iter()
            .filter(|other| other.number != standby_number)
        {
            self.delete_standby(other);
        }

        let trashed = &mut self.volumes.as_mut()?.trashed;
        let mut new = trashed.remove(&number)?;
        new.record.number = standby_number;
        trashed.insert(standby_number, new);
        Some(standby_number)
    }

    /// Ends the standbys whose volume was removed, replaced or renamed, and those of removed nodes.
    pub(in crate::logic::state::volumes) fn check_standbys(&mut self) {
        let is_needed = |(volume, standby): &(u64, &StandbyVolume)| {
            self.volume(&standby.name).is_some_and(|named| named.number == *volume)
                && self.nodes.contains_key(&standby.node)
        };
        let needless: Vec<u64> =
            self.standbys().filter(|entry| !is_needed(entry)).map(|(volume, _)| volume).collect();
        needless.into_iter().for_each(|volume| self.end_standby(volume));
    }

    fn end_standby(&mut self, volume: u64) {
        for standby in self.take_standbys(volume) {
            self.delete_standby(standby);
        }
    }

    /// Marks the standby's folder for deletion, by listing it in the trash like an interrupted
    /// import.
    fn delete_standby(&mut self, standby: StandbyVolume) {
        if self.nodes.contains_key(&standby.node) {
            let number = standby.number;
            let folder = self.trash_entry_for_standby(standby);
            self.volumes
                .get_or_insert_default()
                .trashed
                .insert(number, TrashedVolume { is_expired: true, import: Some(number), ..folder });
        }
    }

    /// Removes the records of the volume's standby and of the standby that it replaces.
    fn take_standbys(&mut self, volume: u64) -> Vec<StandbyVolume> {
        let standbys = self.volumes.as_mut().and_then(|volumes| volumes.standbys.as_mut());
        let Some(mut standby) = standbys.and_then(|standbys| standbys.remove(&volume)) else {
            return Vec::new();
        };
        match standby.previous.take() {
            Some(previous) if self.nodes.contains_key(&previous.node) => vec![standby, *previous],
            _ => vec![standby],
        }
    }

    fn trash_entry_for_standby(&self, standby: StandbyVolume) -> TrashedVolume {
        let record = VolumeRecord {
            is_filled: Some(true),
            ..VolumeRecord::new(standby.node, self.stamp_ms, standby.number)
        };
        TrashedVolume::new(standby.name, record, self.stamp_ms)
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the backup that this standby must unpack next, and the number of its repository. A
    /// standby keeps a volume's newest backup unpacked on the node that would take over. Returns
    /// `None` if there is no backup, or if the standby already has that backup and all images.
    pub fn backup_to_unpack(&self, standby: &StandbyVolume) -> Option<(u64, &BackupRecord)> {
        let (repository, backup) = self.backup_for_loss(self.volume(&standby.name)?)?;
        let is_ready =
            standby.snapshot.as_ref() == Some(&backup.snapshot) && !self.lacks_image(standby);
        (!is_ready).then_some((repository, backup))
    }

    /// Whether the standby's node has yet to download an image that a failover of its volume would
    /// need.
    fn lacks_image(&self, standby: &StandbyVolume) -> bool {
        let fetched = standby.images.as_deref().unwrap_or_default();
        self.all_members_support(levels::STACK_FAILOVER)
            && self
                .failover_containers(&standby.name)
                .flat_map(|(_, container)| container.digests())
                .any(|digest| !fetched.contains(&digest))
    }

    /// Returns the containers that must start after a failover of this volume, each with the name
    /// of its service.
    pub(crate) fn failover_containers<'a>(
        &'a self,
        volume: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a ContainerSpec)> {
        self.users_of_volume(volume).filter_map(|name| Some((name, self.failover_container(name)?)))
    }

    /// Returns the container that the service `name` must start after a failover. Returns `None` if
    /// the service is not meant to be running, so that its missing image cannot block the failover.
    fn failover_container<'a>(&'a self, name: &'a str) -> Option<&'a ContainerSpec> {
        let service = &self.services[name];
        let task = self.tasks_of(name).find(|task| task.should_run);
        let is_stopped = service.manual_stop.is_some() || self.desired_replicas(service) == 0;
        let has_finished = task.is_some_and(|task| task.last_report.state.ended());
        let is_scheduled = service.spec().schedule.is_some();
        let is_one_off_run = service_of_one_off(name).is_some();
        if is_stopped || has_finished || is_scheduled || is_one_off_run {
            return None;
        }

        let spec = match service.rollout {
            // The image of a failed update may not exist at all, so use the version that has run.
            Rollout::Stopped(_) => self.spec_of(task.filter(|task| task.has_run())?)?,
            Rollout::InProgress | Rollout::Done => service.spec(),
        };
        spec.container.as_deref()
    }

    /// Returns the services whose images this node keeps, so that it can start them quickly after a
    /// failover.
    ///
    /// These are the services that mount a volume with a standby on this node, and the stateless
    /// services of the same project that depend on such a volume.
    pub fn standby_services(&self, node: &NodeRecord) -> Vec<&ServiceRecord> {
        // While a standby moves, `standby.node` is its new node, and `standby.active().node` is the
        // old one, which a failover would still use. Both nodes need the images.
        let standbys_here = self
            .standbys()
            .filter(|(_, standby)| [standby.node, standby.active().node].contains(&node.id));
        let volumes: Vec<&str> = standbys_here.map(|(_, standby)| standby.name.as_str()).collect();
        // A volunteer's node is a machine that an outsider contributes, and is not trusted.
        if volumes.is_empty() || node.is_volunteer() {
            return Vec::new();
        }

        let is_needed = |service: &&ServiceRecord| {
            let spec = service.spec();
            if spec.stateful_mounts().next().is_some() {
                return spec.stateful_mounts().any(|name| volumes.contains(&name));
            }
            let project = ProjectName::from_full_name(&service.name);
            let has_required_labels_and_cpu = self.suits(node, spec);
            has_required_labels_and_cpu
                && volumes
                    .iter()
                    .any(|name| project.owns(name) && self.depends_on_volume(service, name))
        };
        // Leave out the temporary services that run a one-off command.
        let declared =
            self.services.values().filter(|service| service_of_one_off(&service.name).is_none());
        declared.filter(is_needed).collect()
    }

    /// Moves all standbys (unpacked backups that are ready to take over) to the trash, and keeps
    /// their data. Called after the cluster was recovered from the loss of most managers. A standby
    /// may have taken over through log entries that only the lost managers had, and then has the
    /// newest data.
    pub(in crate::logic::state) fn recover_standbys(&mut self) {
        let volumes: Vec<u64> = self.standbys().map(|(volume, _)| volume).collect();
        let standbys: Vec<_> =
            volumes.into_iter().flat_map(|volume| self.take_standbys(volume)).collect();

        for standby in standbys {
            let folder = self.trash_entry_for_standby(standby);
            let message = format!(
                "the cluster was recovered; if {}.{} had taken over, it has newer data",
                folder.name, folder.record.number
            );
            self.event("volume.not_restored", &folder.name, &message);
            self.volumes
                .get_or_insert_default()
                .trashed
                .insert(folder.record.number, TrashedVolume { never_expires: true, ..folder });
        }
    }
}
