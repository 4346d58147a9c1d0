//! Applies the leader's changes to the state of mirrored volumes. DRBD replicates such a volume
//! from its own node (the *writer*) to a second node (the *mirror*), which can take over while it
//! is in sync.

use super::assign_mirror_node;
use crate::logic::state::{State, apply::CommandOutcome};
use disco_model::{
    base::ids::NodeId,
    volumes::mirror::{MirrorChange, MirrorRecord, MirrorStage},
};

impl State {
    /// Applies `change` to the mirrors of a group of volumes, or to none of them. `group` has each
    /// volume's number, and the sequence number of its mirror record that the leader saw. Refuses
    /// if any record has changed since, or if the change does not fit its state.
    pub(in crate::logic::state::volumes) fn change_mirrors(
        &mut self,
        group: &[(u64, u64)],
        change: MirrorChange,
    ) -> CommandOutcome {
        for &(number, seen_sequence) in group {
            let is_valid = self.mirror_record(number).is_some_and(|record| {
                record.generation == seen_sequence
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

    /// Whether the requested `change` makes sense for `record`, the mirror of the volume `number`.
    /// For example, a mirror that is not in sync cannot take over.
    ///
    /// `group` lists all volumes that the request changes, as pairs of volume number and
    /// generation.
    fn mirror_accepts(
        &self,
        number: u64,
        record: &MirrorRecord,
        change: MirrorChange,
        group: &[(u64, u64)],
    ) -> bool {
        match change {
            // In a `Takeover`, the mirror becomes the writer. With `Yield`, the writer prepares a
            // planned handover to it. Both need a mirror that is in sync, and must include all
            // volumes that are used together.
            MirrorChange::Takeover | MirrorChange::Yield => {
                let requested = group.iter().map(|(number, _)| number);
                record.synced_attachment.is_some()
                    && self.mirror_group_of(number).iter().eq(requested)
            }
            // The mirror has caught up, and is now in sync.
            MirrorChange::InStep(_) => record.mirror.is_some(),
            // The comparison of the two copies has made progress.
            MirrorChange::Compared(_) => record.comparison.is_some(),
            // The DRBD kernel module has loaded, so a mirror that was postponed for lack of it can
            // begin.
            MirrorChange::Loaded => {
                record.stage == MirrorStage::Postponed
                    && self.check_can_start_mirroring(number).is_ok()
            }
            // The setup ends: either DRBD is running (`Started`), or its module did not load
            // (`Postpone`).
            MirrorChange::Started | MirrorChange::Postpone => record.stage == MirrorStage::Starting,
            // The writer has finished removing DRBD from the volume.
            MirrorChange::Ended => record.stage == MirrorStage::Ending,
            // The mirror must be on another node than the volume.
            MirrorChange::Assign(node) => {
                self.nodes.contains_key(&node)
                    && self.mirrored_volume(number).is_some_and(|volume| volume.node != node)
            }
            // These can happen in any stage:
            // - `Alone`: the writer continues without its mirror.
            // - `Doubt`: the writer's data is in doubt, for example because its disk has failed.
            // - `Deleted`: a former mirror node has deleted its files.
            MirrorChange::Alone(_) | MirrorChange::Doubt | MirrorChange::Deleted(_) => true,
        }
    }

    /// Applies one `change`, which the caller has checked, to the mirror of the volume `number`.
    /// First updates the record, and then carries out the consequences: a swap of roles, a restart
    /// of the volume's tasks, or an event.
    fn change_mirror(&mut self, number: u64, change: MirrorChange) {
        let was_in_step =
            self.mirror(number).is_some_and(|record| record.synced_attachment.is_some());
        self.edit_mirror_record(number, |record| match change {
            // The writer has lost its mirror, and stays frozen until the record permits it to
            // continue alone. Mark the mirror as out of sync, and store that permission in
            // `released`. `stamp` is the ID of the writer's status report, so the permission cannot
            // end a later freeze.
            MirrorChange::Alone(stamp) => {
                record.synced_attachment = None;
                record.released = Some(stamp);
                record.may_lack_writes = false;
            }
            // The mirror has caught up, and is now in sync. `attachment` is an ID that changes when
            // the mirror reopens its file with DRBD, which reveals later that it may have lost
            // writes.
            MirrorChange::InStep(attachment) => record.synced_attachment = Some(attachment),
            // The roles are swapped below.
            MirrorChange::Takeover => {}
            // The DRBD kernel module has loaded on two nodes, or has failed to load on the writer.
            MirrorChange::Loaded => record.stage = MirrorStage::Starting,
            MirrorChange::Postpone => record.stage = MirrorStage::Postponed,
            MirrorChange::Started => record.stage = MirrorStage::Active,
            MirrorChange::Ended => {
                assign_mirror_node(record, None);
                record.stage = MirrorStage::Off;
            }
            MirrorChange::Assign(node) => assign_mirror_node(record, Some(node)),
            // The writer yields its role: it begins a planned handover to the mirror.
            MirrorChange::Yield => record.is_switching_roles = true,
            // The writer's data is in doubt, for example because its disk has failed.
            MirrorChange::Doubt => record.may_lack_writes = true,
            MirrorChange::Compared(comparison) => {
                let are_identical = comparison.offset >= record.bytes && comparison.differing == 0;
                record.comparison = if are_identical { None } else { Some(comparison) };
            }
            MirrorChange::Deleted(node) => record.former_mirrors.retain(|former| *former != node),
        });

        let name = self.volume_by_number(number).map(|(name, _)| name.to_owned());
        match (change, name) {
            (MirrorChange::Takeover, _) => {
                // This text ends the event that tells the user which node has taken over.
                let event_suffix = "its mirror";
                self.swap_writer_and_mirror(number, event_suffix)
            }
            // The volume must be unmounted for a handover (`Yield`), and also to set up DRBD on it
            // (`Loaded`). So restart the tasks that use it.
            (MirrorChange::Yield | MirrorChange::Loaded, Some(name)) => {
                self.restart_users_of(&name)
            }
            (MirrorChange::Alone(_), Some(name)) if was_in_step => {
                self.event("volume.alone", &name, "")
            }
            (MirrorChange::InStep(_), Some(name)) if !was_in_step => {
                self.event("volume.in_step", &name, "")
            }
            _ => {}
        }
    }

    /// Moves the volume `number` to the node of its mirror, makes its old node the mirror, and
    /// replaces its tasks. `how` ends the text of the event.
    pub(super) fn swap_writer_and_mirror(&mut self, number: u64, how: &str) {
        let Some(to) = self.mirror(number).and_then(|record| record.mirror) else { return };
        let Some(from) = self.mirrored_volume(number).map(|volume| volume.node) else { return };
        self.edit_mirror_record(number, |record| {
            record.mirror = Some(from);
            // The new mirror counts as out of sync until it has caught up.
            record.synced_attachment = None;
            record.is_moving = false;
            record.may_lack_writes = false;
        });
        self.set_node_of_volume(number, to);
        if let Some(name) = self.volume_by_number(number).map(|(name, _)| name.to_owned()) {
            self.restart_users_of(&name);
            let to = self.nodes.get(&to).map(|node| format!("to {}, {how}", node.name));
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
