//! Plans mirrored volumes. DRBD replicates such a volume's disk image file from the node that uses
//! it, the *writer*, to a second node, the *mirror*, which can take over.
//!
//! A `MirroredVolume` (often `pair`) has the volume's `record` from the Raft log, which names the
//! mirror's node, and the DRBD statuses that both nodes have last reported (`writer`, `mirror`).

// A bug in an earlier release could damage either file. So the two files of a mirror from that
// release are compared by checksums before one may overwrite the other. If they differ, the user
// must choose which to keep.
//
// The safety rules in full:
// 1. A frozen writer resumes only after its `Alone` is in the log.
// 2. Only a mirror that is in sync takes over, and it disconnects from the writer first.
// 3. Each freeze needs its own `Alone`, so that a late `InStep` ("in sync") cannot follow it.
// 4. Changes and steps for an earlier generation (revision) of the mirror's record fail.
// 5. Nodes connect only while the mirror is not in sync, because it is inconsistent in a resync.
// 6. A mirror that has attached its file again is not in sync, whatever DRBD says.
// 7. A writer that has restarted or lost its disk yields to a mirror that may be in sync.
// 8. A resync counts only when it is on the mirror's disk. If the mirror restarts before that, all
//    blocks are compared. The runner sees to this.
// 9. Of two files that are known to differ, none replaces the other until a person has chosen. Nor
//    does one that is not compared yet, unless it has no zeros in place of the other's data.

mod nodes;
pub(crate) mod report;
mod writer;

use self::writer::{Next, next_for_writer};
use super::mirror_comparison::FileComparison;
use crate::logic::plan::{CallKey, Decision, PlanInput, PlannedCall};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    services::task::TaskRecord,
    volumes::{
        mirror::{
            MIRROR_LEASE_MS, MirrorChange, MirrorComparison, MirrorDisk, MirrorLink, MirrorOrder,
            MirrorRecord, MirrorStage, MirrorStatus, MirrorStep,
        },
        volume::{VolumeChange, VolumeRecord},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// A mirrored volume, and the statuses that its two nodes have reported since its record last
/// changed.
#[derive(Clone, Copy)]
struct MirroredVolume<'a> {
    number: u64,
    volume: &'a VolumeRecord,
    record: &'a MirrorRecord,
    writer: Option<&'a MirrorStatus>,
    mirror: Option<&'a MirrorStatus>,
    comparison: Option<&'a FileComparison>,
}

/// The steps of one plan, by volume and node.
type Steps = BTreeMap<(u64, NodeId), MirrorStep>;

impl<'a> MirroredVolume<'a> {
    fn of(input: &PlanInput<'a>, number: u64) -> Option<MirroredVolume<'a>> {
        let (record, volume) =
            input.state.mirror_record(number).zip(input.state.mirrored_volume(number))?;
        let status =
            |node| input.observed.mirrors.status(number, node, record.generation, input.now.mono);
        let (writer, mirror) = (status(volume.node), record.mirror.and_then(status));
        let comparison = input
            .observed
            .mirrors
            .comparisons
            .get(&number)
            .filter(|comparison| comparison.generation == record.generation);
        Some(MirroredVolume { number, volume, record, writer, mirror, comparison })
    }

    /// This volume and those that change roles, or begin their mirrors, together with it.
    fn group(input: &PlanInput<'a>, number: u64) -> Vec<MirroredVolume<'a>> {
        let numbers = if input.state.is_mirror_postponed(number) {
            input.state.postponed_with(number)
        } else {
            input.state.mirror_group_of(number)
        };
        numbers.into_iter().filter_map(|number| MirroredVolume::of(input, number)).collect()
    }

    /// Returns whether the mirror may be allowed to take over from the writer. The log must record
    /// it as in sync, and it must not have attached its file again since, because it may then have
    /// lost writes. A mirror that has not answered gets the benefit of the doubt.
    fn may_mirror_take_over(&self) -> bool {
        let is_still_in_sync = |mirror: &MirrorStatus| {
            mirror.attachment == self.record.synced_attachment
                && mirror.disk == MirrorDisk::UpToDate
        };
        self.record.synced_attachment.is_some() && self.mirror.is_none_or(is_still_in_sync)
    }

    /// Returns the id of the mirror's current DRBD attachment if both nodes report that they are
    /// connected to each other and that the mirror is up to date. Otherwise returns `None`.
    fn attachment_if_in_sync(&self) -> Option<u64> {
        let is_connected = |status: &&MirrorStatus| {
            status.link == MirrorLink::Connected && status.pairing == self.record.pairing
        };
        let writer = self.writer.filter(is_connected)?;
        let mirror = self.mirror.filter(is_connected)?;
        if writer.is_peer_up_to_date && mirror.disk == MirrorDisk::UpToDate {
            mirror.attachment
        } else {
            None
        }
    }

    /// Returns the comparison's result so far. Until the upgrade is finished, only the leader knows
    /// it.
    fn comparison_result(&self) -> Option<MirrorComparison> {
        self.record.comparison.or(self.comparison.map(|comparison| comparison.result))
    }

    fn files_differ(&self) -> bool {
        self.record.stage == MirrorStage::Active
            && self.comparison_result().is_some_and(|it| it.differing > 0)
    }

    /// Returns whether the mirror's file must be preserved, because it may hold the only good copy
    /// of some blocks. An earlier release could leave zeros in place of data, so this holds for
    /// such a pair until a comparison finds no difference.
    fn may_have_only_good_copy_on_mirror(&self, input: &PlanInput) -> bool {
        // The mirror has nothing to save if it has no file, or has not connected in the current
        // pairing, which begins with a new mirror or when a user chooses the writer.
        let has_nothing =
            |status: &MirrorStatus| status.lacks_file || status.pairing != self.record.pairing;
        let clears_writer = |comparison: &FileComparison| {
            comparison.has_ended() && comparison.result.differing == 0
        };
        input.state.needs_mirror_comparison(self.record)
            && !self.mirror.is_some_and(has_nothing)
            && !self.comparison.is_some_and(clears_writer)
    }

    /// Returns whether the mirror must not resync yet.
    ///
    /// A bug in an earlier release could damage the writer's file. A resync overwrites the mirror,
    /// which may have the only good copy of those blocks. So the two files are compared first.
    fn must_postpone_resync(&self, input: &PlanInput) -> bool {
        // If the two files are known to differ, the user must choose one.
        if self.files_differ() {
            return true;
        }
        if !self.may_have_only_good_copy_on_mirror(input) {
            return false;
        }

        !self.would_resync_only_new_writes(input) && !self.has_resync_begun()
    }

    /// Returns whether a resync would send only the writes that the mirror has missed, which is
    /// harmless. DRBD knows these writes only if the mirror still has its data, and the writer has
    /// run without interruption since the two were last in sync. Otherwise it overwrites all blocks
    /// that differ.
    fn would_resync_only_new_writes(&self, input: &PlanInput) -> bool {
        self.mirror.is_some_and(MirrorStatus::has_usable_data)
            && input.observed.mirrors.has_kept_writing(self.number, self.volume.node)
    }

    /// Returns whether it is too late to postpone the resync, because it is running or has
    /// finished.
    fn has_resync_begun(&self) -> bool {
        let is_linked = |status: &MirrorStatus| {
            matches!(status.link, MirrorLink::Syncing | MirrorLink::Connected)
        };
        self.is_recorded_in_sync() || self.writer.is_some_and(is_linked)
    }

    /// Returns whether the record says that the mirror has every acknowledged write.
    fn is_recorded_in_sync(&self) -> bool {
        self.record.synced_attachment.is_some()
    }

    /// Returns whether both nodes report that they are connected, and that the mirror is up to
    /// date.
    fn is_reported_in_sync(&self) -> bool {
        self.attachment_if_in_sync().is_some()
    }

    /// Returns whether a task that is stopping on the writer may still use the volume.
    fn is_in_use(&self, input: &PlanInput) -> bool {
        let state = input.state;
        let name = state.volume_by_number(self.number).map_or(&*self.record.name, |(name, _)| name);
        let is_this_volume = |used: &str| used == name || self.volume.had_name(used);
        let uses = |task: &TaskRecord| {
            state.spec_of(task).is_some_and(|spec| spec.stateful_mounts().any(is_this_volume))
        };
        // Tasks that should run do not count. They are new, and their node is not told to start
        // them until the volume is usable again.
        state
            .tasks
            .on(self.volume.node)
            .any(|t| !t.should_run && !t.last_report.state.ended() && uses(t))
    }
}

/// Plans all mirrored volumes: proposes changes to their records, and sends each node involved its
/// next step or a status poll.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let mut steps = Steps::new();
    let mut planned = BTreeSet::new();
    for (number, record) in input.state.mirrors() {
        // Volumes that are used together are planned once, as a group. A postponed mirror begins
        // only when two nodes have loaded the DRBD module.
        if record.stage != MirrorStage::Off && !planned.contains(&number) {
            let group = MirroredVolume::group(input, number);
            planned.extend(group.iter().map(|member| member.number));
            if record.stage != MirrorStage::Postponed {
                plan_group(input, &group, &mut steps, decisions);
            } else if nodes::load_drbd_on_both_nodes(input, &group, &mut steps) == Ok(true) {
                decisions.push(propose(current_revisions(&group), MirrorChange::Loaded));
            }
        }
        clean_up_former_mirrors(input, number, record, &mut steps, decisions);
    }
    send_steps(input, steps, decisions);
}

/// Plans the removal of volume `number`'s data from the nodes that used to be its mirror: first
/// detach the DRBD device, then delete the file, and finally record that it is gone.
fn clean_up_former_mirrors(
    input: &PlanInput,
    number: u64,
    record: &MirrorRecord,
    steps: &mut Steps,
    decisions: &mut Vec<Decision>,
) {
    // Keep the old data until a new mirror is in sync (`synced_attachment` is set), or mirroring
    // has ended.
    let may_delete = record.synced_attachment.is_some() || record.stage == MirrorStage::Off;
    for node in record.former_mirrors.iter().copied().filter(|node| input.is_node_alive(*node)) {
        let status = input.observed.mirrors.status(number, node, record.generation, input.now.mono);
        let step = match status {
            // The file is still attached to DRBD.
            Some(status) if status.attachment.is_some() => MirrorStep::Detach,
            // The file is gone. Record that, for this revision (`generation`) of the record.
            Some(status) if status.disk == MirrorDisk::Missing => {
                decisions
                    .push(propose(vec![(number, record.generation)], MirrorChange::Deleted(node)));
                continue;
            }
            Some(_) if may_delete => MirrorStep::Delete,
            // Poll the node's status, unless it already has a step to take.
            _ => steps.get(&(number, node)).copied().unwrap_or(MirrorStep::ReportStatus),
        };
        steps.insert((number, node), step);
    }
}

/// Sends the nodes their planned `steps`, which are keyed by volume number and node.
///
/// The leader may be comparing one volume's file on the writer with that on the mirror. If so, the
/// messages for that volume also ask for checksums, and any result goes into the Raft log.
fn send_steps(input: &PlanInput, steps: Steps, decisions: &mut Vec<Decision>) {
    let compared = due_comparison(input);
    if let Some((number, comparison)) = compared
        && comparison.has_result_to_log()
    {
        decisions.push(propose_comparison_result(number, comparison));
    }
    for ((number, node), step) in steps {
        let comparison = match compared {
            Some((compared_volume, comparison)) if compared_volume == number => Some(comparison),
            _ => None,
        };
        if let Some(order) = order_if_due(input, number, node, step, comparison) {
            decisions.push(Decision::Call(PlannedCall::OrderMirror(node, order)));
        }
    }
}

/// Proposes to save the progress of the `comparison` of volume `number` in the Raft log. That has
/// no effect if the mirror's record has changed in the meantime.
fn propose_comparison_result(number: u64, comparison: &FileComparison) -> Decision {
    propose(vec![(number, comparison.generation)], MirrorChange::Compared(comparison.result))
}

/// Returns the number of the volume whose two files should be compared now, and its comparison.
/// Only one volume is compared at a time.
fn due_comparison<'a>(input: &PlanInput<'a>) -> Option<(u64, &'a FileComparison)> {
    let numbers = input.observed.mirrors.comparisons.keys();
    let runnable =
        numbers.filter_map(|&number| Some((number, runnable_comparison(input, number)?)));

    // Prefer a mirror that is behind. It may not resync until the comparison has ended, so its
    // volume is unprotected meanwhile.
    runnable.min_by_key(|(_, comparison)| if comparison.is_mirror_behind { 0 } else { 1 })
}

/// Returns the checksum comparison of the two files of volume `number`, if it has work left and
/// both nodes are in a state in which it can go on.
fn runnable_comparison<'a>(input: &PlanInput<'a>, number: u64) -> Option<&'a FileComparison> {
    let pair = MirroredVolume::of(input, number)?;
    let comparison = pair.comparison?;
    let is_writer_ready = pair.writer.is_some_and(MirrorStatus::may_write);
    if !is_mirror_ready_for_comparison(input, &pair)
        || !is_writer_ready
        || !input.state.is_volume_usable(number)
    {
        return None;
    }

    // A comparison pauses for a while after a read error.
    if comparison.is_paused(input.now.mono) {
        return None;
    }
    let has_work_left = !comparison.has_ended() || comparison.has_result_to_log();
    has_work_left.then_some(comparison)
}

/// Returns whether the mirror's file can be compared with the writer's now.
fn is_mirror_ready_for_comparison(input: &PlanInput, pair: &MirroredVolume) -> bool {
    // If the record says "in sync", the nodes must confirm that this is still so, in the same DRBD
    // session. Otherwise, missed writes would look like damage.
    if let Some(recorded_session) = pair.record.synced_attachment {
        return pair.attachment_if_in_sync() == Some(recorded_session);
    }

    // The mirror is behind. Compare only if its resync has to wait for the result, and not while it
    // is still DRBD's primary, as a former writer can be after a failover.
    let is_secondary = pair.mirror.is_some_and(|status| !status.is_primary);
    is_secondary && pair.must_postpone_resync(input)
}

/// Plans a `group` of mirrored volumes that must change nodes together. Adds changes of their
/// records to `decisions`, and each node's next step to `steps`.
fn plan_group(
    input: &PlanInput,
    group: &[MirroredVolume],
    steps: &mut Steps,
    decisions: &mut Vec<Decision>,
) {
    // A node with nothing else to do gets a status poll.
    for member in group {
        steps.insert((member.number, member.volume.node), MirrorStep::ReportStatus);
        if let Some(mirror_node) = member.record.mirror {
            steps.insert((member.number, mirror_node), MirrorStep::ReportStatus);
        }
    }

    // If the mirror is in sync and answers, it can become the writer. That takes precedence over
    // all other steps.
    if is_ready_to_take_over(group) {
        if has_writer_stopped(input, group) {
            plan_takeover(group, steps, decisions);
            return;
        }
        // For a planned handover, `Yield` makes the writer stop its services and step down. Each
        // proposal names the records' current revisions, so that it is void if they change first.
        if nodes::is_time_to_hand_over(input, group) {
            decisions.push(propose(current_revisions(group), MirrorChange::Yield));
            return;
        }
    }

    // Assign a new mirror node if one is needed. But if a writer's file was found to differ from
    // its mirror's, keep both until the user has chosen one.
    let awaits_user = group.iter().any(MirroredVolume::files_differ);
    if !awaits_user && let Some((volumes, node)) = nodes::new_mirror(input, group, steps) {
        decisions.push(propose(current_revisions(&volumes), MirrorChange::Assign(node)));
        return;
    }

    // Plan each volume's two nodes. A writer that has stepped down must not resume while the mirror
    // is recorded as in sync. Even a mirror that is silent now may yet take over.
    let is_mirror_recorded_in_sync = may_take_over(group);
    for member in group {
        match member
            .writer
            .and_then(|status| next_for_writer(input, member, status, is_mirror_recorded_in_sync))
        {
            Some(Next::Change(change)) => {
                decisions.push(propose(current_revisions(&[*member]), change))
            }
            Some(Next::Step(step)) => _ = steps.insert((member.number, member.volume.node), step),
            None => {}
        }
        if let Some(node) = member.record.mirror
            && let Some(step) = next_step_for_mirror(input, member, group)
        {
            steps.insert((member.number, node), step);
        }
    }
}

/// Makes the mirror take over the volumes of `group`. It must disconnect first, so that the old
/// writer cannot complete any more writes. The takeover is proposed once no link is left.
fn plan_takeover(group: &[MirroredVolume], steps: &mut Steps, decisions: &mut Vec<Decision>) {
    let mut is_disconnected = true;
    for member in group {
        let is_linked = member.mirror.is_some_and(|status| status.link != MirrorLink::StandAlone);
        if is_linked && let Some(mirror_node) = member.record.mirror {
            steps.insert((member.number, mirror_node), MirrorStep::Disconnect);
            is_disconnected = false;
        }
    }
    if is_disconnected {
        decisions.push(propose(current_revisions(group), MirrorChange::Takeover));
    }
}

/// Returns the takeovers by mirrors that would follow if the node `writer` fell silent now, one for
/// each group of volumes that fail over together.
pub(in crate::logic::plan) fn takeovers(input: &PlanInput, writer: NodeId) -> Vec<Decision> {
    let mut decisions = Vec::new();
    for (number, _) in input.state.mirrors() {
        let group = MirroredVolume::group(input, number);
        let is_first = |pair: &MirroredVolume| pair.number == number && pair.volume.node == writer;
        if group.first().is_some_and(is_first) && is_ready_to_take_over(&group) {
            decisions.push(propose(current_revisions(&group), MirrorChange::Takeover));
        }
    }
    decisions
}

/// Returns whether the mirror could take over all volumes of `group` now: it is eligible, has
/// answered for each volume, and no files are known to differ.
fn is_ready_to_take_over(group: &[MirroredVolume]) -> bool {
    may_take_over(group) && group.iter().all(|pair| pair.mirror.is_some() && !pair.files_differ())
}

fn may_take_over(group: &[MirroredVolume]) -> bool {
    group
        .iter()
        .all(|pair| pair.may_mirror_take_over() && pair.record.mirror == group[0].record.mirror)
}

/// Returns whether the mirror must take over the volumes of `group`, because their writer is no
/// longer DRBD's primary, or has been silent until its lease expired.
fn has_writer_stopped(input: &PlanInput, group: &[MirroredVolume]) -> bool {
    let is_down = |pair: &MirroredVolume| pair.writer.is_some_and(|writer| !writer.is_primary);

    // In a planned move, wait until the writer has unmounted every volume. Otherwise, one volume
    // that is down is enough.
    let has_yielded = match group.iter().any(|pair| pair.record.is_switching_roles) {
        true => group.iter().all(is_down),
        false => group.iter().any(is_down),
    };
    has_yielded || group.iter().any(|pair| takes_over_in_ms(input, pair) == Some(0))
}

/// Returns how much longer the mirror must wait before it takes over from a silent writer. Returns
/// `None` if the writer seems to work, or if the leader has not polled it yet.
///
/// The writer's tasks stop by themselves if the leader has not renewed their lease, a time-limited
/// permission to run, for `MIRROR_LEASE_MS`. The data would be safe without this wait, but the
/// services must not run on both nodes at once.
fn takes_over_in_ms(input: &PlanInput, pair: &MirroredVolume) -> Option<u64> {
    let silent_since = writer_silent_since(input, pair)?;
    Some((silent_since + MIRROR_LEASE_MS).saturating_sub(input.now.mono))
}

/// Returns the time from which the writer's silence counts towards a takeover. Returns `None` if
/// the writer seems to work, or if the leader has not polled it yet.
fn writer_silent_since(input: &PlanInput, pair: &MirroredVolume) -> Option<u64> {
    let writer = pair.volume.node;
    let last_answer_at = input.observed.mirrors.silent_since(pair.number, writer)?;
    if input.state.is_lost(writer) {
        let last_heartbeat_at = input.observed.heard_at(writer);
        return Some(last_heartbeat_at.max(last_answer_at));
    }

    // The writer's node sends heartbeats, but may not answer the polls about this volume. That is
    // harmless while the link is up. Without a link, DRBD freezes the writes, and the leader cannot
    // tell a node that does not answer to resume them.
    let is_link_up = pair.mirror?.link == MirrorLink::Connected;
    if is_link_up { None } else { Some(last_answer_at) }
}

/// Returns the next step for the mirror node of a volume, or `None` if it has nothing to do.
/// Mostly, this tells a mirror that is behind to listen for the writer's connection, which starts a
/// resync.
///
/// `group` has all the volumes that fail over together with this one.
fn next_step_for_mirror(
    input: &PlanInput,
    pair: &MirroredVolume,
    group: &[MirroredVolume],
) -> Option<MirrorStep> {
    let (record, answers, now) = (pair.record, &input.observed.mirrors, input.now.mono);
    let mirror_node = record.mirror?;
    let mirror_status = pair.mirror?;

    // A former writer may still be DRBD's primary after a failover. Neither it nor a node whose
    // disk has failed can receive a resync, so it must first detach its file from DRBD.
    if mirror_status.is_primary || mirror_status.disk == MirrorDisk::Failed {
        return Some(MirrorStep::Detach);
    }
    let is_behind = record.stage == MirrorStage::Active && !pair.is_recorded_in_sync();
    if !is_behind {
        return None;
    }

    // A resync overwrites the mirror's file. So hold it back if the writer may lack acknowledged
    // writes, or if any file of the group may be damaged. The user may yet choose to keep the
    // mirror's files, and that choice covers the whole group.
    if record.may_lack_writes || group.iter().any(|member| member.must_postpone_resync(input)) {
        return None;
    }

    // The mirror listens only for a short time, so wait until the writer can connect. The writer
    // must be writing with no DRBD connection, have no other step in progress, and not be backing
    // off after an earlier attempt.
    let writes_alone =
        |status: &MirrorStatus| status.may_write() && status.link == MirrorLink::StandAlone;
    let is_writer_busy =
        input.observed.is_in_progress(CallKey::Mirror(pair.number, pair.volume.node));
    let can_writer_connect = pair.writer.is_some_and(writes_alone)
        && !is_writer_busy
        && answers.may_try(pair.number, pair.volume.node, MirrorStep::Connect, now);
    let is_listening = answers.listens(pair.number, mirror_node, now);
    (can_writer_connect && !is_listening).then_some(MirrorStep::Listen)
}

/// Returns each volume's number and the current revision of its mirror record. A proposed change
/// includes these, so that it has no effect if a record has changed in the meantime.
fn current_revisions(pairs: &[MirroredVolume]) -> Vec<(u64, u64)> {
    pairs.iter().map(|pair| (pair.number, pair.record.generation)).collect()
}

fn propose(parts: Vec<(u64, u64)>, change: MirrorChange) -> Decision {
    Decision::Propose(Command::Volume(VolumeChange::Mirror { parts, change }))
}

/// Builds the message that tells `node` to take `step` for the mirrored volume `number`. Returns
/// `None` if nothing needs to be sent now, or an earlier message is still unanswered.
///
/// `comparison` is set while the volume's two files are being compared. A status poll
/// (`ReportStatus`) then also asks for the next checksums.
fn order_if_due(
    input: &PlanInput,
    number: u64,
    node: NodeId,
    step: MirrorStep,
    comparison: Option<&FileComparison>,
) -> Option<MirrorOrder> {
    let (answers, now) = (&input.observed.mirrors, input.now.mono);
    let record = input.state.mirror_record(number)?;
    let checksum_offset = match comparison {
        Some(comparison) if step == MirrorStep::ReportStatus => comparison.next_offset_for(node),
        _ => None,
    };

    // A resync overwrites the mirror's file, so a mirror that is behind may have to wait for the
    // comparison. Request the checksums without pauses in that case. `synced_attachment` is `None`
    // while the mirror is behind.
    let is_mirror_behind = record.synced_attachment.is_none();
    let is_urgent = checksum_offset.is_some() && is_mirror_behind;
    // While a failed step waits for its retry, only poll the status.
    let step =
        if answers.may_try(number, node, step, now) { step } else { MirrorStep::ReportStatus };
    // A real step is sent at once. A poll is sent at intervals, or for a new revision of the
    // record.
    let is_due = step != MirrorStep::ReportStatus
        || is_urgent
        || answers.is_poll_due(number, node, record.generation, now);
    if !is_due || !input.observed.may_call(CallKey::Mirror(number, node), now) {
        return None;
    }
    let last_status = answers.status(number, node, record.generation, now);
    Some(new_order(number, record, step, last_status, checksum_offset))
}

/// Builds the message that tells a node to take `step` for the mirrored volume `number`.
/// `last_status` is that node's status on which `step` is based. If `checksum_offset` is set, the
/// node also returns the block checksums at that offset of its file.
fn new_order(
    number: u64,
    record: &MirrorRecord,
    step: MirrorStep,
    last_status: Option<&MirrorStatus>,
    checksum_offset: Option<u64>,
) -> MirrorOrder {
    MirrorOrder {
        name: record.name.clone(),
        number,
        // The record's revision, which lets the node reject an outdated order.
        generation: record.generation,
        // Identifies this pair of writer and mirror. When it changes, DRBD's list of the blocks
        // that the mirror lacks is no longer valid.
        pairing: record.pairing,
        bytes: record.bytes,
        // DRBD freezes a node's writes when its link is lost, and each freeze gets a new stamp.
        // Sending the stamp back keeps a delayed order to resume from ending a later freeze.
        stamp: last_status.map_or(0, |status| status.stamp),
        step,
        // The sender fills these in: how to reach the other node, and which container images the
        // mirror's node should fetch for the volume's services.
        peer: None,
        images: Vec::new(),
        checksums_at: checksum_offset,
    }
}
