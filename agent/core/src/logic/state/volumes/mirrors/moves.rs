//! Lets a user choose the nodes of a mirrored volume. DRBD replicates such a volume from its own
//! node (the *writer*) to a second node (the *mirror*).

use super::{assign_mirror_node, force_full_resync, is_in_sync};
use crate::logic::state::{State, apply::CommandOutcome, events::bounded};
use disco_model::{
    base::{ids::NodeId, limits::NAME_BYTES_MAX},
    refusal::RefusalReason,
    volumes::{
        mirror::{MirrorRecord, MirrorStage},
        mirror_support::check_support,
    },
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the numbers of the mirrored volumes among the volume `name` and those that services
    /// use with it.
    ///
    /// # Errors
    /// There is no such volume, or none of them has a mirror.
    pub(crate) fn mirrored_by_name(&self, name: &str) -> Result<Vec<u64>, CommandOutcome> {
        let volume = bounded(name, NAME_BYTES_MAX);
        match self.volume(name).map(|volume| self.mirror_group_of(volume.number)) {
            None => Err(CommandOutcome::because(RefusalReason::NoVolume { volume })),
            Some(group) if group.is_empty() => {
                Err(CommandOutcome::refused("invalid", format!("volume {volume} has no mirror")))
            }
            Some(group) => Ok(group),
        }
    }

    /// Makes `node`, which a user has chosen, the writer of the mirrored volume `name` and of the
    /// volumes that are used with it. The leader has checked that no other node writes.
    ///
    /// A user must choose when the cluster cannot tell which copy is good, for example after a disk
    /// error on the writer. Choosing the current writer lets it continue with the data that it has.
    pub(in crate::logic::state::volumes) fn promote_mirror(
        &mut self,
        name: &str,
        node: NodeId,
    ) -> CommandOutcome {
        let group = match self.mirrored_by_name(name) {
            Ok(group) => group,
            Err(refused) => return refused,
        };
        let is_writer = self.volume(name).is_some_and(|volume| volume.node == node);
        let has_file =
            |number: &u64| self.mirror(*number).is_some_and(|mirror| mirror.has_file_on(node));
        if !is_writer && !group.iter().all(has_file) {
            return CommandOutcome::refused(
                "invalid",
                "the chosen node does not have the volume's mirror".into(),
            );
        }
        for number in group {
            if is_writer {
                // The services could not start until the user chose, so their restart back-off has
                // grown long. Restart them now.
                let name = self.volume_by_number(number).map(|(name, _)| name.to_owned());
                name.iter().for_each(|name| self.restart_users_of(name));
            } else {
                // The chosen node may be a former mirror. Make it the current one, and then swap.
                self.edit_mirror_record(number, |record| assign_mirror_node(record, Some(node)));
                self.swap_writer_and_mirror(number, "as chosen by a user");
            }
            self.edit_mirror_record(number, |record| {
                // The copies may differ in blocks that DRBD has not tracked.
                force_full_resync(record);
                // The user has accepted the chosen node's data as complete.
                record.may_lack_writes = false;
            });
        }
        CommandOutcome::Done
    }

    /// Moves the mirror of the volume `name`, and of the volumes that are used with it, to the node
    /// `to`. With `becomes_writer`, the volumes themselves move: `to` takes over once its mirror is
    /// in sync.
    pub(in crate::logic::state::volumes) fn move_mirror(
        &mut self,
        name: &str,
        to: NodeId,
        becomes_writer: bool,
    ) -> CommandOutcome {
        let group = match self.mirrored_by_name(name) {
            Ok(group) => group,
            Err(refused) => return refused,
        };
        let writer = self.volume(name).map_or(to, |volume| volume.node);

        // Moving the volumes to the node where they are cancels a move in progress.
        if becomes_writer && to == writer {
            for number in group {
                self.edit_mirror_record(number, |record| {
                    record.is_moving = false;
                    record.is_switching_roles = false;
                });
            }
            return CommandOutcome::Done;
        }

        if let Err(reason) = self.check_mirror_move(&group, writer, to) {
            return CommandOutcome::refused("invalid", reason);
        }
        for number in group {
            self.edit_mirror_record(number, |record| {
                if record.mirror != Some(to) {
                    assign_mirror_node(record, Some(to));
                }
                record.is_moving = becomes_writer;
            });
        }
        CommandOutcome::Done
    }

    /// Checks that the mirrors of `group`, volumes that are used together, may move to the node
    /// `to`. The volumes themselves are on the node `writer`. Moving a mirror discards its data,
    /// and copies everything from the writer again.
    ///
    /// # Errors
    /// Returns a message for the user if `to` is unsuitable, or if a mirror must stay for now.
    fn check_mirror_move(&self, group: &[u64], writer: NodeId, to: NodeId) -> Result<(), String> {
        let Some(target) = self.nodes.get(&to).filter(|node| self.takes_tasks(node)) else {
            return Err(format!("it cannot move to {}", self.describe_unavailable_node(to)));
        };
        if to == writer {
            return Err(format!(
                "the volume itself is on {}, so its mirror must be on another node",
                target.name
            ));
        }
        let records = || group.iter().filter_map(|number| self.mirror(*number));
        // A bug in an old release may have damaged the writer's copy. Do not discard a mirror that
        // may be the only undamaged copy.
        if records().any(|record| Self::may_lose_undamaged_copy(record, to)) {
            return Err(self.reason_mirror_cannot_change(group[0]).into());
        }
        // The new mirror needs a working writer to copy from.
        if !self.is_present(writer) || records().any(|record| Self::is_writer_paused(record, to)) {
            return Err("no node writes to it now; `disco status` says why".into());
        }
        check_support(target)
    }

    /// Whether moving the mirror to the node `to` might discard the only undamaged copy. A bug in
    /// release 88f832cc may have damaged either copy, so the two must first be proved identical.
    fn may_lose_undamaged_copy(record: &MirrorRecord, to: NodeId) -> bool {
        let changes_node = record.mirror != Some(to);
        let is_being_compared = record.comparison.is_some() && is_in_sync(record);
        record.differs() || (is_being_compared && changes_node)
    }

    /// Whether the writer cannot supply the data for a mirror on the node `to` now.
    fn is_writer_paused(record: &MirrorRecord, to: NodeId) -> bool {
        let is_drbd_running = record.stage == MirrorStage::Active;
        // After a fault such as a failed disk, a user must choose which copy to keep.
        let awaits_user_choice = record.may_lack_writes;
        let is_handing_over_to_other_node = record.is_switching_roles && record.mirror != Some(to);
        !is_drbd_running || awaits_user_choice || is_handing_over_to_other_node
    }
}
