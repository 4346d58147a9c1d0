//! Decides what the *writer* of a mirrored volume does next. The writer is the node that uses the
//! volume. DRBD replicates its writes to a second node, the *mirror*, which can take over.
//!
//! When the link is lost, the kernel freezes the writes. They may resume only after the volume's
//! record in the Raft log says that the mirror is out of sync, so that it can no longer take over.

use super::MirroredVolume;
use crate::logic::{levels, plan::PlanInput};
use disco_model::volumes::mirror::{
    MirrorChange, MirrorDisk, MirrorLink, MirrorRecord, MirrorStage, MirrorStatus, MirrorStep,
};

pub(super) enum Next {
    /// Tell the writer to take this step.
    Step(MirrorStep),
    /// Change the mirror's record in the Raft log.
    Change(MirrorChange),
}

/// Checks the latest status of a volume's `writer` for faults, the most urgent first. Returns a
/// step for the node, a change to the record, or `None` to wait.
///
/// `can_mirror_take_over` says whether the mirror still counts as in sync.
pub(super) fn next_for_writer(
    input: &PlanInput,
    pair: &MirroredVolume,
    writer: &MirrorStatus,
    can_mirror_take_over: bool,
) -> Option<Next> {
    let record = pair.record;
    if writer.disk == MirrorDisk::Failed {
        return Some(next_after_disk_failure(pair, writer));
    }
    // Drop a DRBD link that does not replicate the writes to the current mirror.
    if has_useless_link(record, writer) {
        return Some(Next::Step(MirrorStep::Disconnect));
    }
    // The record says that the writer may have lost acknowledged writes, as after a disk failure.
    // It must not continue until a user decides.
    if record.may_lack_writes {
        return next_for_writer_that_may_lack_writes(writer);
    }

    // A writer that has rebooted is no longer DRBD's primary. It must not resume that role if the
    // mirror can take over instead, or is writing.
    if !writer.is_primary && (can_mirror_take_over || is_mirror_writing(input, pair)) {
        return None;
    }

    // If the writer's file is gone, the mirror may have the only copy. `Doubt` sets
    // `may_lack_writes` in the record, which keeps the mirror's data from being discarded.
    if writer.lacks_file && record.mirror.is_some() {
        return Some(Next::Change(MirrorChange::Doubt));
    }
    next_for_writer_with_good_data(input, pair, writer)
}

/// Returns what to do about a writer that might lack acknowledged writes, for example after a disk
/// failure. Normally nothing happens until a user chooses which node's data to keep.
///
/// But if the writer is accepting writes right now, no other node can have newer data. So it
/// continues without its mirror.
fn next_for_writer_that_may_lack_writes(writer: &MirrorStatus) -> Option<Next> {
    writer.may_write().then_some(record_writing_alone(writer))
}

/// Returns whether the mirror's node still writes, as it can just after a user has chosen a new
/// writer.
fn is_mirror_writing(input: &PlanInput, pair: &MirroredVolume) -> bool {
    let Some(node) = pair.record.mirror else { return false };
    let status = input.observed.mirrors.last_status(pair.number, node, input.now.mono);
    status.is_some_and(MirrorStatus::may_write)
}

/// Returns the change that marks the mirror as out of sync, and permits `writer` to write without
/// it. The permission names the writer's present status by its `stamp`, which changes with each
/// freeze. So a later freeze needs a new permission.
fn record_writing_alone(writer: &MirrorStatus) -> Next {
    Next::Change(MirrorChange::Alone(writer.stamp))
}

/// Returns whether the record has the permission from `record_writing_alone` for the present status
/// of `writer`.
fn is_permitted_to_write_alone(record: &MirrorRecord, writer: &MirrorStatus) -> bool {
    record.released == Some(writer.stamp)
}

/// Returns what to do when the writer's disk has failed, so that later writes have reached only the
/// mirror. First records that the mirror is in sync, if it has just caught up. Then records that
/// the writer may lack writes, if it is still DRBD's primary. Finally detaches the writer.
fn next_after_disk_failure(pair: &MirroredVolume, writer: &MirrorStatus) -> Next {
    if let Some(change) = change_if_newly_in_sync(pair) {
        Next::Change(change)
    } else if writer.is_primary && !pair.record.may_lack_writes {
        Next::Change(MirrorChange::Doubt)
    } else {
        Next::Step(MirrorStep::Detach)
    }
}

/// Returns the change that records the mirror as in sync, if it is in sync and the record does not
/// say so yet.
fn change_if_newly_in_sync(pair: &MirroredVolume) -> Option<MirrorChange> {
    let attachment = pair.attachment_if_in_sync()?;
    let is_recorded = pair.record.synced_attachment == Some(attachment);
    if is_recorded { None } else { Some(MirrorChange::InStep(attachment)) }
}

/// Returns whether the writer has a DRBD link that does not replicate its writes to the current
/// mirror, and should therefore be dropped.
fn has_useless_link(record: &MirrorRecord, writer: &MirrorStatus) -> bool {
    let is_replicating = match writer.link {
        MirrorLink::StandAlone => return false,
        MirrorLink::Syncing => true,
        link => link == MirrorLink::Connected && writer.is_peer_up_to_date,
    };
    let is_to_current_mirror = writer.pairing == record.pairing;
    !(is_replicating && writer.may_write() && is_to_current_mirror)
}

/// Decides what comes next for a writer whose data is known to be good. Returns an instruction for
/// the node (`Next::Step`), a change to the record in the Raft log (`Next::Change`), or `None` to
/// wait.
///
/// There are three cases: mirroring is being switched on for the volume, is being switched off, or
/// is in normal operation.
fn next_for_writer_with_good_data(
    input: &PlanInput,
    pair: &MirroredVolume,
    writer: &MirrorStatus,
) -> Option<Next> {
    let record = pair.record;

    // DRBD's disk counts as `Missing` while the volume is a plain file without DRBD's metadata, as
    // it is before mirroring starts and after it ends.
    let lacks_drbd_metadata = writer.disk == MirrorDisk::Missing;

    // Switching on: the node must first load the DRBD kernel module. If that has failed, postpone
    // mirroring. While some nodes run a release that cannot postpone, keep trying instead.
    let is_about_to_start = record.stage == MirrorStage::Starting && lacks_drbd_metadata;
    if is_about_to_start && writer.is_loaded == Some(false) {
        let failure = input.observed.mirrors.failure(pair.number, pair.volume.node, input.now.mono);
        let should_postpone = failure.is_some() && input.state.allows(levels::POSTPONED_MIRRORS);
        return Some(if should_postpone {
            Next::Change(MirrorChange::Postpone)
        } else {
            Next::Step(MirrorStep::Load)
        });
    }

    // Switching off: wait until the writer no longer depends on the mirror. The link must be
    // closed, the record must say that the mirror is out of sync, and no frozen writes may be
    // pending.
    let is_linked = writer.link != MirrorLink::StandAlone;
    let is_independent = !is_linked && !pair.is_recorded_in_sync() && !writer.is_frozen;
    if record.stage == MirrorStage::Ending && is_independent {
        let is_attached_to_drbd = writer.attachment.is_some();
        return if lacks_drbd_metadata && !is_attached_to_drbd {
            Some(Next::Change(MirrorChange::Ended))
        } else {
            // Once no task uses the volume, have the node turn it back into a plain file.
            step_if_volume_unused(input, pair, MirrorStep::Release)
        };
    }

    // Normal operation, which also covers the unfinished parts of switching on or off. If the
    // writer cannot write, or has lost the link to a mirror that is still recorded as in sync,
    // getting it to write again comes first.
    let has_lost_mirror = pair.is_recorded_in_sync() && !is_linked;
    if !writer.may_write() || has_lost_mirror {
        next_to_enable_writes(input, pair, writer)
    } else {
        next_while_writing(input, pair, is_linked)
    }
}

/// Returns what comes next for a writer that cannot write yet, or that has lost its mirror.
///
/// There are two steps. First the Raft log records that the writer continues without its mirror, so
/// that the outdated mirror can no longer take over. Then the writer is told to write.
fn next_to_enable_writes(
    input: &PlanInput,
    pair: &MirroredVolume,
    writer: &MirrorStatus,
) -> Option<Next> {
    // When mirroring is first turned on (`Starting`), the volume may still be a plain folder, whose
    // files must be copied into a disk image. So wait until the tasks that were using it have
    // stopped.
    let is_starting = pair.record.stage == MirrorStage::Starting;
    if is_starting && pair.is_in_use(input) {
        return None;
    }

    if !is_permitted_to_write_alone(pair.record, writer) {
        return Some(record_writing_alone(writer));
    }
    let has_data = pair.volume.is_filled == Some(true);
    Some(Next::Step(if !is_starting {
        // Become DRBD's primary, and resume any frozen writes.
        MirrorStep::Write
    } else if has_data {
        // Start mirroring a volume that has data: put that data under DRBD, and begin to write.
        MirrorStep::Adopt
    } else {
        // Start mirroring an empty volume: create its disk image if needed, and begin to write.
        MirrorStep::Create
    }))
}

/// Returns what comes next for a writer that is writing normally: an instruction for the node
/// (`Next::Step`), a change to the record in the Raft log (`Next::Change`), or `None` to wait.
/// `is_linked` says whether the writer has a link to its mirror.
fn next_while_writing(input: &PlanInput, pair: &MirroredVolume, is_linked: bool) -> Option<Next> {
    let record = pair.record;
    // Mirroring was being switched on. The writer works now, so record that this stage is over.
    if record.stage == MirrorStage::Starting {
        return Some(Next::Change(MirrorChange::Started));
    }
    // Mirroring is being switched off. Disconnect as soon as no task uses the volume.
    if record.stage == MirrorStage::Ending {
        return step_if_volume_unused(input, pair, MirrorStep::Disconnect);
    }
    // In a planned handover to the mirror, the writer gives up DRBD's primary role.
    if record.is_switching_roles {
        return step_if_volume_unused(input, pair, MirrorStep::Demote);
    }
    // With a link, all that is left is to record when the mirror has caught up.
    if is_linked {
        return change_if_newly_in_sync(pair).map(Next::Change);
    }

    // Connect as soon as the mirror's node has reported a status (`pair.mirror`) and is listening.
    let mirror_node = record.mirror?;
    let is_listening = pair.mirror.is_some()
        && input.observed.mirrors.listens(pair.number, mirror_node, input.now.mono);
    is_listening.then_some(Next::Step(MirrorStep::Connect))
}

/// Returns `step`, or `None` as long as a stopping task still uses the volume.
fn step_if_volume_unused(
    input: &PlanInput,
    pair: &MirroredVolume,
    step: MirrorStep,
) -> Option<Next> {
    if pair.is_in_use(input) { None } else { Some(Next::Step(step)) }
}
