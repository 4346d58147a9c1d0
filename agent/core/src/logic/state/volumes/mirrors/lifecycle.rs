//! Begins and ends mirrors, which are live copies of volumes that DRBD keeps on a second node.
//!
//! A mirror's stage goes from `Starting` (DRBD is being set up) to `Active`, `Ending` and `Off`. A
//! mirror that cannot start yet, for example without the DRBD kernel module, is `Postponed`.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

use super::assign_mirror_node;
use crate::logic::{levels, state::State};
use disco_model::{
    base::ids::NodeId,
    services::task::TaskRecord,
    volumes::{
        mirror::{MirrorComparison, MirrorRecord, MirrorStage},
        volume::VolumeRecord,
    },
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Brings the mirror records in line with the declarations, the volumes and the nodes: updates
    /// or ends existing mirrors, and begins those that are newly declared.
    pub(in crate::logic::state) fn update_mirrors(&mut self) {
        for number in self.mirrors().map(|(number, _)| number).collect::<Vec<_>>() {
            self.update_mirror(number);
        }
        let to_begin = |(name, volume): (&str, &VolumeRecord)| {
            let bytes = self.declared_mirror(name)?;
            Some((name.to_owned(), volume.number, bytes, self.initial_mirror_stage(name, volume)?))
        };
        for (name, number, bytes, stage) in self.volumes().filter_map(to_begin).collect::<Vec<_>>()
        {
            self.begin_mirror(name, number, bytes, stage);
        }
    }

    /// Creates the mirror record for the volume with this `name`, `number` and size. `stage` is
    /// `Starting` or `Postponed`. The node that gets the mirror is chosen later.
    fn begin_mirror(&mut self, name: String, number: u64, bytes: u64, stage: MirrorStage) {
        // The tasks must stop, so that the node can put DRBD between them and the volume's file. A
        // postponed mirror does not touch the volume yet.
        if stage == MirrorStage::Starting {
            self.restart_users_of(&name);
        }
        let mirrors = self.volumes.get_or_insert_default().mirrors.get_or_insert_default();

        // If the volume has had a mirror before, continue its revision number (`generation`), and
        // remember which nodes still have its files.
        let (last_generation, former_mirrors) = mirrors
            .remove(&number)
            .map(|old| (old.generation, old.former_mirrors))
            .unwrap_or_default();
        let record = MirrorRecord {
            name,
            stage,
            generation: last_generation + 1,
            bytes,
            mirror: None,
            // This number changes with each new pair of nodes, which makes DRBD copy the whole
            // volume. The new generation serves as an unused value.
            pairing: last_generation + 1,
            // The mirror is not in sync yet.
            synced_attachment: None,
            // The volume's node has no permission yet to write without the mirror.
            released: None,
            behind_since_ms: None,
            is_moving: false,
            is_switching_roles: false,
            may_lack_writes: false,
            former_mirrors,
            comparison: None,
        };
        mirrors.insert(number, record);
    }

    /// Returns the first stage for the mirror that a user has declared for this volume: `Starting`
    /// if it can be set up at once, or else `Postponed`. Returns `None` if the mirror's record
    /// should stay as it is.
    fn initial_mirror_stage(&self, name: &str, volume: &VolumeRecord) -> Option<MirrorStage> {
        let has_begun =
            self.mirror_record(volume.number).is_some_and(|old| old.stage != MirrorStage::Off);
        if has_begun {
            return None;
        }
        let can_mirror = self.check_can_start_mirroring(volume.number).is_ok();
        // Older releases do not know the stage `Postponed`, so there the mirror starts or nothing
        // happens.
        if !self.allows(levels::POSTPONED_MIRRORS) {
            return can_mirror.then_some(MirrorStage::Starting);
        }

        // Putting DRBD under a volume restarts the tasks that use it. If one is running, postpone
        // that until the nodes have shown that they can load DRBD. A task that has not started yet
        // is no reason to postpone: it simply waits for DRBD.
        let would_be_interrupted = |task: &TaskRecord| {
            let uses = self
                .spec_of(task)
                .is_some_and(|spec| spec.stateful_mounts().any(|used| used == name));
            uses && task.should_run && task.has_run() && !task.last_report.state.ended()
        };

        let begins = can_mirror && !self.tasks.on(volume.node).any(would_be_interrupted);
        Some(if begins { MirrorStage::Starting } else { MirrorStage::Postponed })
    }

    /// Brings the mirror record of the volume `number` up to date, after a node has left the
    /// cluster, the volume was deleted, or the project's configuration has changed.
    ///
    /// Makes the first change that is due, and then calls itself for the next.
    fn update_mirror(&mut self, number: u64) {
        let Some(record) = self.mirror_record(number) else { return };
        // `former_mirrors` are earlier mirror nodes that have yet to delete their files.
        let is_removed = |node: &NodeId| !self.nodes.contains_key(node);
        let refers_to_removed_node =
            record.mirror.iter().chain(&record.former_mirrors).any(is_removed);
        let are_files_deleted = record.former_mirrors.is_empty();
        let is_volume_deleted = self.mirrored_volume(number).is_none();
        // A mirror cannot be resized. If its size changes, it ends, and a new mirror begins.
        let is_wanted = self.declared_mirror_size(number) == Some(record.bytes);

        // The order of the arms matters: removed nodes are forgotten first, in every stage.
        match record.stage {
            _ if refers_to_removed_node => self.forget_removed_mirror_nodes(number),
            MirrorStage::Postponed if !is_wanted => self.cancel_postponed_mirror(number),
            MirrorStage::Off => {
                if is_volume_deleted && are_files_deleted {
                    self.remove_mirror_record(number);
                }
                return;
            }
            _ if is_volume_deleted => self.end_mirror_of_deleted_volume(number),
            MirrorStage::Starting | MirrorStage::Active if !is_wanted => {
                // The two copies may still have to be compared, because a bug in an old release may
                // have damaged either. Keep the mirror until that is done for all volumes that are
                // used together: it may be the only undamaged copy.
                if self.group_awaits_comparison(number) {
                    return;
                }
                self.begin_ending_mirror(number);
            }
            _ => return,
        }
        self.update_mirror(number);
    }

    fn remove_mirror_record(&mut self, number: u64) {
        let mirrors = &mut self.volumes.get_or_insert_default().mirrors;
        if let Some(mirrors) = mirrors {
            mirrors.remove(&number);
        }
        mirrors.take_if(|mirrors| mirrors.is_empty());
    }

    /// Returns the size of the volume `number`, if cluster.js declares a mirror for it. After a
    /// rename, cluster.js may still use a former name.
    fn declared_mirror_size(&self, number: u64) -> Option<u64> {
        let (name, volume) = self.volume_by_number(number)?;
        let former_names = volume.former_names.iter().flatten().map(String::as_str);
        [name].into_iter().chain(former_names).find_map(|name| self.declared_mirror(name))
    }

    /// Whether this volume, or one that fails over with it, has yet to be proved identical to its
    /// mirror. The mirror must not end until then, even if the volume is in the trash, because its
    /// file may be the undamaged one.
    fn group_awaits_comparison(&self, number: u64) -> bool {
        let group = self.mirror_group_of(number).into_iter();
        group.filter_map(|member| self.mirror(member)).any(|record| record.comparison.is_some())
    }

    /// Removes the nodes that have left the cluster from the mirror record of the volume `number`.
    /// Such a node may be the current mirror, or one of the `former_mirrors`, which are earlier
    /// mirror nodes that have yet to delete their files.
    fn forget_removed_mirror_nodes(&mut self, number: u64) {
        let Some(record) = self.mirror_record(number) else { return };
        let exists = |node: &NodeId| self.nodes.contains_key(node);
        let former_mirrors: Vec<NodeId> =
            record.former_mirrors.iter().copied().filter(exists).collect();
        let is_mirror_removed = record.mirror.is_some_and(|node| !exists(&node));
        self.edit_mirror_record(number, |record| {
            record.former_mirrors = former_mirrors;
            if is_mirror_removed {
                forget_mirror_node(record);
            }
        });
    }

    /// Turns off a mirror that was still waiting to begin.
    fn cancel_postponed_mirror(&mut self, number: u64) {
        self.edit_mirror_record(number, |record| record.stage = MirrorStage::Off);

        // `on_loss` relies on the tasks' leases, and the tasks may have started without one.
        if let Some(name) = self.volume_by_number(number).map(|(name, _)| name.to_owned())
            && self.volume_backup_options(&name).restore_after_ms.is_some()
        {
            self.restart_users_of(&name);
        }
    }

    /// Turns off the mirror of a deleted volume, and lets both nodes delete their mirror files.
    fn end_mirror_of_deleted_volume(&mut self, number: u64) {
        let trashed = self.trashed_volumes().find(|old| old.record.number == number);
        let writer = trashed.map(|old| old.record.node);
        self.edit_mirror_record(number, |record| {
            assign_mirror_node(record, None);
            record.stage = MirrorStage::Off;
            record.former_mirrors.extend(writer);
        });
    }

    /// Begins to shut down a running mirror, and restarts the volume's tasks.
    fn begin_ending_mirror(&mut self, number: u64) {
        self.edit_mirror_record(number, |record| {
            record.stage = MirrorStage::Ending;
            record.is_moving = false;
            record.is_switching_roles = false;
        });
        if let Some(name) = self.volume_by_number(number).map(|(name, _)| name.to_owned()) {
            self.restart_users_of(&name);
        }
    }

    /// Schedules a comparison of each mirror with its volume, because a bug in an earlier release
    /// may have made them differ. This happens once, when comparisons are turned on.
    pub(in crate::logic::state) fn mark_older_mirrors(&mut self) {
        let mirrors =
            self.volumes.iter_mut().flat_map(|volumes| volumes.mirrors.iter_mut().flatten());
        for (_, record) in mirrors.filter(|(_, record)| record.mirror.is_some()) {
            record.comparison = Some(MirrorComparison::default());
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Marks the roles of all mirrors as uncertain, after the cluster was recovered from the loss
    /// of most managers. Log entries that only those managers had may have swapped the roles. Each
    /// record's `generation` advances by `jump`, past any number that such entries used.
    pub(in crate::logic::state) fn recover_mirrors(&mut self, jump: u64) {
        for number in self.mirrors().map(|(number, _)| number).collect::<Vec<_>>() {
            self.edit_mirror_record(number, |record| {
                record.generation += jump;
                (record.synced_attachment, record.may_lack_writes) =
                    (None, record.mirror.is_some());

                // Do not let former mirrors delete their files: one of them may have become the
                // writer.
                record.former_mirrors.clear();
            });
        }
    }
}

/// Removes the mirror node from the record, without waiting for that node to delete its files.
fn forget_mirror_node(record: &mut MirrorRecord) {
    // Clear the field first, so that the node is not added to `former_mirrors`.
    record.mirror = None;
    assign_mirror_node(record, None);
}
