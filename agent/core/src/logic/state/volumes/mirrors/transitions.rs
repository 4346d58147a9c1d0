//! Applies the leader's changes to the state of mirrored volumes. DRBD replicates such a volume
//! from its own node (the *writer*) to a second node (the *mirror*), which can take over while it
//! is in sync. The change `InStep` says that the mirror is in sync, and `Alone` that the writer
//! goes on without it.

use super::{assign_mirror_node, is_in_sync};
use crate::logic::state::{State, apply::CommandOutcome};
use disco_model::{
    base::ids::NodeId,
    volumes::mirror::{MirrorChange, MirrorRecord, MirrorStage},
};

/// A volume's number, and the `generation` (revision number) of its mirror record that the leader
/// has seen.
type VolumeAndGeneration = (u64, u64);

/// Frozen: replaying the log can call these methods.
impl State {
    /// Applies `change` to the mirrors of a whole `group` of volumes, or to none of them. Refuses
    /// if the change does not fit a mirror's state, or if a record's revision number (`generation`)
    /// has changed since the leader made the request.
    pub(in crate::logic::state::volumes) fn change_mirrors(
        &mut self,
        group: &[VolumeAndGeneration],
        change: MirrorChange,
    ) -> CommandOutcome {
        for &(number, seen_generation) in group {
            let is_valid = self.mirror_record(number).is_some_and(|record| {
                record.generation == seen_generation
                    && self.mirror_accepts(number, record, change, group)
            });
            if !is_valid {
                return CommandOutcome::refused(
                    "stale",
                    "the mirror's state has changed since this request was made".into(),
                );
            }
        }
        for &(number, _) in group {
            self.change_mirror(number, change);
        }
        CommandOutcome::Done
    }

    /// Whether the requested `change` is valid for `record`, the mirror of the volume `number`.
    /// `group` lists all volumes that the request changes.
    fn mirror_accepts(
        &self,
        number: u64,
        record: &MirrorRecord,
        change: MirrorChange,
        group: &[VolumeAndGeneration],
    ) -> bool {
        match change {
            // The mirror may become the writer, at once or in a planned handover (`Yield`), only if
            // it is in sync. Volumes that are used together must all switch together.
            MirrorChange::Takeover | MirrorChange::Yield => {
                let requested = group.iter().map(|(number, _)| number);
                is_in_sync(record) && self.mirror_group_of(number).iter().eq(requested)
            }
            // To get in sync (`InStep`), the mirror must have a node.
            MirrorChange::InStep(_) => record.mirror.is_some(),
            // The two copies are sometimes compared, to find damage. `Compared` reports the
            // progress, so a comparison must be under way.
            MirrorChange::Compared(_) => record.comparison.is_some(),
            // `Loaded` says that DRBD's kernel module has become available. A mirror that had to be
            // postponed without it can then start.
            MirrorChange::Loaded => {
                record.stage == MirrorStage::Postponed
                    && self.check_can_start_mirroring(number).is_ok()
            }
            // The setup of a mirror either succeeds, or is put off for lack of the kernel module.
            MirrorChange::Started | MirrorChange::Postpone => record.stage == MirrorStage::Starting,
            // A mirror that is no longer wanted has been taken down.
            MirrorChange::Ended => record.stage == MirrorStage::Ending,
            // The mirror must be on another node than the volume.
            MirrorChange::Assign(node) => {
                self.nodes.contains_key(&node)
                    && self.mirrored_volume(number).is_some_and(|volume| volume.node != node)
            }
            // These can happen in any stage: the writer loses its mirror (`Alone`), the writer's
            // data may be incomplete (`Doubt`), or a former mirror node has deleted its files
            // (`Deleted`).
            MirrorChange::Alone(_) | MirrorChange::Doubt | MirrorChange::Deleted(_) => true,
        }
    }

    /// Applies one `change`, which the caller has checked, to the mirror of the volume `number`.
    /// First updates the record, and then carries out the consequences.
    fn change_mirror(&mut self, number: u64, change: MirrorChange) {
        let was_in_sync = self.mirror(number).is_some_and(is_in_sync);
        self.edit_mirror_record(number, |record| update_record(record, change));

        let name = self.volume_by_number(number).map(|(name, _)| name.to_owned());
        match (change, name) {
            // The string completes the event's text: the volume has moved "to n2, its mirror".
            (MirrorChange::Takeover, _) => self.swap_writer_and_mirror(number, "its mirror"),
            // The volume must be unmounted for a planned handover (`Yield`), and to set up DRBD
            // once its kernel module has `Loaded`. So restart the tasks that use the volume.
            (MirrorChange::Yield | MirrorChange::Loaded, Some(name)) => {
                self.restart_users_of(&name)
            }
            // Tell the user when the mirror falls behind, and when it has caught up.
            (MirrorChange::Alone(_), Some(name)) if was_in_sync => {
                self.event("volume.alone", &name, "")
            }
            (MirrorChange::InStep(_), Some(name)) if !was_in_sync => {
                self.event("volume.in_step", &name, "")
            }
            _ => {}
        }
    }

    /// Moves the volume `number` to the node of its mirror, makes its old node the mirror, and
    /// replaces its tasks.
    ///
    /// `explanation` ends the text of the event, like `its mirror` in "to n2, its mirror".
    pub(super) fn swap_writer_and_mirror(&mut self, number: u64, explanation: &str) {
        let Some(to) = self.mirror(number).and_then(|record| record.mirror) else { return };
        let Some(from) = self.mirrored_volume(number).map(|volume| volume.node) else { return };
        self.edit_mirror_record(number, |record| {
            record.mirror = Some(from);
            // `synced_attachment` is set only while the mirror is in sync. The old writer must
            // catch up first.
            record.synced_attachment = None;
            record.is_moving = false;
            // This flag said that the old writer's data may be incomplete. It does not apply to the
            // new writer.
            record.may_lack_writes = false;
        });
        self.set_node_of_volume(number, to);
        if let Some(name) = self.volume_by_number(number).map(|(name, _)| name.to_owned()) {
            self.restart_users_of(&name);
            let to = self.nodes.get(&to).map(|node| format!("to {}, {explanation}", node.name));
            self.event("volume.moved", &name, &to.unwrap_or_default());
        }
    }

    /// Hands the trashed volumes of the `removed` node over to their mirrors, so that they can
    /// still be restored. They are marked as doubted, because a mirror may lack recent writes.
    pub(in crate::logic::state::volumes) fn keep_trashed_mirrors(&mut self, removed: NodeId) {
        let on_node = self.trashed_volumes().filter(|old| old.record.node == removed);
        for number in on_node.map(|old| old.record.number).collect::<Vec<_>>() {
            self.swap_writer_and_mirror(number, "its mirror");
            self.edit_mirror_record(number, |record| record.may_lack_writes = true);
        }
    }
}

/// Sets the fields of `record` that the `change` concerns.
fn update_record(record: &mut MirrorRecord, change: MirrorChange) {
    match change {
        // The writer has lost contact with the mirror.
        MirrorChange::Alone(status_id) => let_writer_continue_alone(record, status_id),
        // The mirror is in sync. It gets a new `attachment_id` whenever it reopens its data file.
        // Store the ID, so that the leader can tell later whether that has happened.
        MirrorChange::InStep(attachment_id) => record.synced_attachment = Some(attachment_id),
        // The caller swaps the roles.
        MirrorChange::Takeover => {}
        // The DRBD kernel module has loaded on two nodes.
        MirrorChange::Loaded => record.stage = MirrorStage::Starting,
        // The module has failed to load on the writer.
        MirrorChange::Postpone => record.stage = MirrorStage::Postponed,
        MirrorChange::Started => record.stage = MirrorStage::Active,
        MirrorChange::Ended => {
            assign_mirror_node(record, None);
            record.stage = MirrorStage::Off;
        }
        MirrorChange::Assign(node) => assign_mirror_node(record, Some(node)),
        // The writer begins a planned handover to the mirror.
        MirrorChange::Yield => record.is_switching_roles = true,
        // The writer's data is in doubt, for example because its disk has failed.
        MirrorChange::Doubt => record.may_lack_writes = true,
        MirrorChange::Compared(comparison) => {
            // The two copies are compared from start to end, and `offset` is how far that has got.
            // Forget the comparison once it reaches the end without a difference.
            let are_identical = comparison.offset >= record.bytes && comparison.differing == 0;
            record.comparison = if are_identical { None } else { Some(comparison) };
        }
        MirrorChange::Deleted(node) => record.former_mirrors.retain(|former| *former != node),
    }
}

/// Marks the mirror as out of sync, and permits the writer to continue without it. A writer that
/// loses its mirror blocks all writes until it has this permission.
///
/// `status_id` identifies the status in which the writer has reported the loss. The permission is
/// valid only for that status, and not for a later loss.
fn let_writer_continue_alone(record: &mut MirrorRecord, status_id: u64) {
    record.synced_attachment = None;
    record.released = Some(status_id);
    record.may_lack_writes = false;
}
