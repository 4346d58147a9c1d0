//! Describes mirrored volumes for `disco status` and `disco plan`, and checks users' requests.
//!
//! DRBD replicates a volume's disk image file from the node that uses it, the *writer*, to its
//! *mirror* node. A `MirroredVolume` (`pair`) has the volume's replicated `record`, and the nodes'
//! DRBD statuses (`writer`, `mirror`), which are `None` if the node has not answered. Volumes that
//! services use together fail over as a group.

use super::{MirroredVolume, Steps, due_comparison, may_take_over, nodes, takes_over_in_ms};
use crate::logic::{
    levels,
    plan::{PlanInput, volumes::on_loss::manager_needed_for_quorum},
    state::{State, rough_duration},
};
use disco_model::{
    base::{ids::NodeId, per_node, shell, units::size},
    cluster::node::{NodeRecord, NodeState},
    problem::Problem,
    projects::{project::ProjectName, script::Declaration},
    services::service::ServiceSpec,
    volumes::{
        backup_options::BackupOptions,
        mirror::{
            MIRROR_LEASE_MS, MirrorLink, MirrorRecord, MirrorStage, MirrorState, MirrorStatus,
            MirrorView,
        },
        mirror_support::check_support,
        volume::{VolumeChange, VolumeRecord},
    },
};

/// Returns the status of a volume's mirror for display, or `None` if the volume neither has nor
/// declares one. `input` is `None` on a node that does not lead, which knows only the replicated
/// state and so gives fewer details.
pub(crate) fn view(
    state: &State,
    input: Option<&PlanInput>,
    name: &str,
    volume: &VolumeRecord,
) -> Option<MirrorView> {
    let record = state.mirror(volume.number);

    // `Alone` means that no mirror protects the volume now.
    let (mirror_state, percent, reason) = match (record, input) {
        (None, _) => {
            state.declared_mirror(name)?;
            (MirrorState::Alone, None, explain_why_not_begun(state, input, volume.number))
        }
        (Some(_), Some(input)) => describe_mirror(input, name, volume.number)?,
        (Some(record), None) => {
            let (mirror_state, reason) = describe_from_record(record);
            (mirror_state, None, reason.into())
        }
    };

    Some(MirrorView {
        node: record.and_then(|record| record.mirror),
        state: mirror_state,
        percent,
        reason,
        behind_since_ms: record.and_then(|record| record.behind_since_ms),
        is_moving: record.is_some_and(|record| record.is_moving || record.is_switching_roles),
        // A mirror is postponed until two nodes have loaded the DRBD module.
        is_postponed: state.is_mirror_postponed(volume.number),
        // The user must choose which node's data to keep if the files of any volume in the group
        // differ. The same applies if they could not be compared, which only the leader knows.
        differs: match input {
            Some(input) => group(input, volume.number).iter().any(needs_user_to_choose_node),
            None => state.mirror_differs(volume.number),
        },
    })
}

/// Explains why the mirror that is declared for volume `number` has not begun. `input` is `None` on
/// a node that does not lead.
fn explain_why_not_begun(state: &State, input: Option<&PlanInput>, number: u64) -> String {
    let obstacle = match input {
        // The mirror is waiting for the DRBD module, and the leader knows the nodes' errors from
        // loading it.
        Some(input) if state.is_mirror_postponed(number) => {
            reason_mirror_cannot_begin(input, number)
        }
        // Otherwise, check only what the replicated state shows, such as a running move of the
        // volume.
        _ => state.check_can_start_mirroring(number).err(),
    };
    obstacle.unwrap_or_else(|| "it waits for two nodes to load the module `drbd`".into())
}

/// Returns a mirror's state and an explanation, as far as its replicated `record` shows them. This
/// is all that a node other than the leader knows.
fn describe_from_record(record: &MirrorRecord) -> (MirrorState, &'static str) {
    let is_in_sync = record.synced_attachment.is_some();
    if record.differs() {
        (MirrorState::Differs, "only the leader has the details")
    } else if is_in_sync {
        (MirrorState::InSync, "")
    } else {
        (MirrorState::Alone, "only the leader has the details")
    }
}

/// Whether the files differ, or cannot be compared.
fn needs_user_to_choose_node(pair: &MirroredVolume) -> bool {
    pair.files_differ() || pair.comparison.is_some_and(|scan| scan.failure.is_some())
}

/// Returns why the comparison cannot continue, and how to fix that.
fn comparison_failure(state: &State, name: &str, pair: &MirroredVolume) -> Option<String> {
    let (node, reason) = pair.comparison?.failure.as_ref()?;
    Some(format!(
        "{} cannot read it for a comparison: {reason}; fix that, or choose which node's data to keep \
         with `disco volume promote {} NODE`",
        name_of(state, *node),
        shell::word(&name)
    ))
}

/// Why a postponed mirror cannot begin.
fn reason_mirror_cannot_begin(input: &PlanInput, number: u64) -> Option<String> {
    nodes::load_drbd_on_both_nodes(input, &MirroredVolume::group(input, number), &mut Steps::new())
        .err()
}

/// Returns whether the service is about to be restarted because a postponed mirror of one of its
/// volumes can begin. Its update does not count as complete until then.
pub(in crate::logic::plan) fn is_about_to_restart(input: &PlanInput, spec: &ServiceSpec) -> bool {
    let mut volumes = spec.stateful_mounts().filter_map(|name| input.state.volume(name));
    volumes.any(|volume| {
        input.state.is_mirror_postponed(volume.number)
            && reason_mirror_cannot_begin(input, volume.number).is_none()
    })
}

fn last_status<'a>(
    input: &PlanInput<'a>,
    pair: &MirroredVolume,
    node: NodeId,
) -> Option<&'a MirrorStatus> {
    input.observed.mirrors.last_status(pair.number, node, input.now.mono)
}

/// Like `MirroredVolume::of`, but also uses answers from before the record last changed, which are
/// good enough for display.
fn last_seen<'a>(input: &PlanInput<'a>, number: u64) -> Option<MirroredVolume<'a>> {
    let pair = MirroredVolume::of(input, number)?;
    let status = |node| last_status(input, &pair, node);
    Some(MirroredVolume {
        writer: status(pair.volume.node),
        mirror: pair.record.mirror.and_then(status),
        ..pair
    })
}

fn group<'a>(input: &PlanInput<'a>, number: u64) -> Vec<MirroredVolume<'a>> {
    input
        .state
        .mirror_group_of(number)
        .into_iter()
        .filter_map(|member| last_seen(input, member))
        .collect()
}

fn name_of(state: &State, node: NodeId) -> &str {
    state.nodes.get(&node).map_or("a removed node", |node| &node.name)
}

/// Describes the mirror of the volume `name`, whose number is `number`, from the nodes' latest
/// answers. Returns its state, the percentage of a resync, and an explanation for the user, which
/// is empty if the mirror is in sync. Returns `None` if the volume has no mirror record.
fn describe_mirror(
    input: &PlanInput,
    name: &str,
    number: u64,
) -> Option<(MirrorState, Option<u8>, String)> {
    // For display, even answers from before the record's last change are good enough.
    let pair = last_seen(input, number)?;
    let group = group(input, number);
    if let Some((mirror_state, reason)) = describe_serious_fault(input, name, &pair, &group) {
        return Some((mirror_state, None, reason));
    }
    if let Some(mirror) = pair.record.mirror {
        return Some(describe_replication(input, name, &pair, &group, mirror));
    }

    // No node has the mirror yet. Run the choice of a node only for its error message, and discard
    // the steps that it plans.
    let reason = match nodes::choose(input, &group, None, &mut Steps::new()) {
        Ok(_) => "its mirror begins".into(),
        Err(reason) => reason,
    };
    Some((MirrorState::Alone, None, reason))
}

/// Returns the state and an explanation if no node may write to the volume `name`, or if the
/// writer's and the mirror's files differ.
fn describe_serious_fault(
    input: &PlanInput,
    name: &str,
    pair: &MirroredVolume,
    group: &[MirroredVolume],
) -> Option<(MirrorState, String)> {
    let state = input.state;
    let writer_node = pair.volume.node;
    let reason_writes_are_blocked = why_writes_are_blocked(input, name, pair, group);
    let difference_in_this_volume = difference(input, name, pair, group);

    // The mirror cannot take over if the two files differ for any volume in the group.
    // `mirror_differs` checks the whole group.
    let has_difference_in_group = state.mirror_differs(pair.number);
    if reason_writes_are_blocked.is_some() && has_difference_in_group {
        let writer = name_of(state, writer_node);
        let has_writer_answered = pair.writer.is_some();
        let cause = if has_writer_answered { "has stopped writing" } else { "does not answer" };
        let reason = difference_in_this_volume
            .as_deref()
            .unwrap_or("another volume of its services differs from its mirror");
        return Some((MirrorState::Waiting, format!("{writer} {cause}, and {reason}")));
    }
    if let Some(reason) = difference_in_this_volume {
        return Some((MirrorState::Differs, reason));
    }

    // This volume's files agree, but writes may be blocked.
    // If the writer's node is online, add its error.
    let mut reason = reason_writes_are_blocked?;
    if state.is_present(writer_node)
        && let Some(error) = recent_error(input, pair, writer_node)
    {
        reason = format!("{reason} ({error})");
    }
    Some((MirrorState::Waiting, reason))
}

/// Returns the node's name and its error, if `node` has recently failed a step for this volume.
fn recent_error(input: &PlanInput, pair: &MirroredVolume, node: NodeId) -> Option<String> {
    let reason = input.observed.mirrors.failure(pair.number, node, input.now.mono)?;
    Some(format!("{}: {reason}", name_of(input.state, node)))
}

/// Describes how far the node `mirror` has caught up with the working writer of the volume `name`.
/// Returns the state, the percentage of a running resync, and an explanation for the user.
///
/// The state is `InSync` if the mirror could take over now, `CatchingUp` if it is on its way there,
/// and `Alone` if the writer has to work without it.
fn describe_replication(
    input: &PlanInput,
    name: &str,
    pair: &MirroredVolume,
    group: &[MirroredVolume],
    mirror: NodeId,
) -> (MirrorState, Option<u8>, String) {
    let mirror_name = name_of(input.state, mirror);
    // The mirror is in sync if the cluster's record says so, and the writer's DRBD status does not
    // contradict it. A writer that has not reported contradicts nothing.
    let writer_agrees = pair.writer.is_none_or(|writer| writer.is_peer_up_to_date);
    if pair.may_mirror_take_over() && writer_agrees {
        return (MirrorState::InSync, None, String::new());
    }
    // Either a resync is running, or DRBD has finished it but the cluster does not count the mirror
    // as in sync yet. It cannot take over until then, so show at most 99 %.
    if let Some(writer) = pair.writer
        && (writer.link == MirrorLink::Syncing || writer.is_peer_up_to_date)
    {
        let percent = writer.percent.min(99);
        let reason = format!("its mirror on {mirror_name} is catching up ({percent} %)");
        return (MirrorState::CatchingUp, Some(percent), reason);
    }

    explain_why_not_resyncing(input, name, pair, group, mirror)
}

/// Explains why the node `mirror` is not catching up with the writer of the volume `name`. Returns
/// the mirror's state, a percentage to show if any, and the explanation for the user.
///
/// A bug in an earlier release could damage either node's file. So a mirror from that release is
/// neither overwritten nor replaced until the two files have been compared by checksums.
fn explain_why_not_resyncing(
    input: &PlanInput,
    name: &str,
    pair: &MirroredVolume,
    group: &[MirroredVolume],
    mirror: NodeId,
) -> (MirrorState, Option<u8>, String) {
    let mirror_name = name_of(input.state, mirror);
    // `Alone` means that no mirror protects the volume now.
    let unprotected = |reason: String| (MirrorState::Alone, None, reason);
    if !input.state.is_present(mirror) {
        let mut reason =
            format!("its mirror is on {}", input.state.describe_unavailable_node(mirror));
        // An unavailable mirror is normally replaced automatically. This one is kept until the user
        // removes its node from the cluster, so tell them that.
        if pair.may_have_only_good_copy_on_mirror(input) {
            reason += "; the mirror has not been compared yet, so it moves to another node only \
                       after `disco node rm`";
        }
        return unprotected(reason);
    }
    // The user must choose which node's data to keep, because the files of a volume in the group
    // differ or cannot be read. That may be this volume, or another one that its services use.
    if group.iter().any(needs_user_to_choose_node) {
        let other_volume =
            "another volume of its services is waiting for you to run `disco volume promote`";
        return unprotected(
            comparison_failure(input.state, name, pair).unwrap_or_else(|| other_volume.into()),
        );
    }
    // The resync waits for the comparison, which can run only if the mirror answers. Users see this
    // as the first part of catching up, at 0 %.
    let has_mirror_answered = pair.mirror.is_some();
    if has_mirror_answered && group.iter().any(|member| member.must_postpone_resync(input)) {
        let reason = format!("its mirror on {mirror_name} is compared before it catches up");
        return (MirrorState::CatchingUp, Some(0), reason);
    }
    let error =
        recent_error(input, pair, mirror).or_else(|| recent_error(input, pair, pair.volume.node));
    unprotected(error.unwrap_or_else(|| format!("it is connecting to its mirror on {mirror_name}")))
}

/// Returns a message that describes how the writer's file differs from the mirror's, and advises
/// the user which to keep. Returns `None` if no difference is known.
///
/// A bug in an earlier release could leave zeros in place of data in either file. The user chooses
/// a node's data with `disco volume promote`, which makes that node the writer.
fn difference(
    input: &PlanInput,
    name: &str,
    pair: &MirroredVolume,
    group: &[MirroredVolume],
) -> Option<String> {
    if !pair.files_differ() {
        return None;
    }

    let comparison = pair.comparison_result()?;
    let [writer, mirror] =
        [pair.volume.node, pair.record.mirror?].map(|node| name_of(input.state, node));
    let mut message =
        format!("its files on {writer} and {mirror} differ in {}", size(comparison.differing));
    // If the comparison has not reached the end of the file, say how far it has got.
    if comparison.offset < pair.record.bytes {
        message += &format!(" of the first {}", size(comparison.offset));
    }
    for (node, zeros) in [(writer, comparison.writer_zeros), (mirror, comparison.mirror_zeros)] {
        if zeros > 0 {
            message += &format!("; {node} has {} of zeros in place of data", size(zeros));
        }
    }
    // The mirror is not recorded as in sync, so choosing it would also lose the newest writes.
    if !pair.is_recorded_in_sync() {
        message += &format!("; {mirror} LACKS all writes since its link was lost");
    }

    let advice = advise_which_file_to_keep(input, pair, group);
    Some(format!(
        "{message}. The mirror does not take over: {advice} with `disco volume promote {} NODE`",
        shell::word(&name)
    ))
}

/// Advises the user whether to keep the writer's or the mirror's file, when they differ. The
/// user chooses one node for all volumes in `group`, so the advice considers them all.
fn advise_which_file_to_keep(
    input: &PlanInput,
    pair: &MirroredVolume,
    group: &[MirroredVolume],
) -> &'static str {
    if group.iter().any(|member| is_still_comparing(input, member)) {
        return "wait until the comparison finishes, and then choose a node";
    }

    // A bug in an earlier release could zero blocks. So a file counts as damaged if it has zeros
    // where the other file has data.
    let results = || group.iter().filter_map(MirroredVolume::comparison_result);
    let is_writer_damaged = results().any(|it| it.writer_zeros > 0);
    let is_mirror_damaged = results().any(|it| it.mirror_zeros > 0);
    let is_mirror_behind = !pair.is_recorded_in_sync();
    match (is_writer_damaged, is_mirror_damaged) {
        (true, true) => "both nodes have zeros, so copy their files before you choose",
        (true, false) if is_mirror_behind => {
            "each may have data that the other lacks, so copy both files before you choose"
        }
        // Nothing speaks against the writer, which the message calls the volume's own node.
        (false, false) => {
            "neither file has zeros in place of data, so the volume's own node is the usual \
             choice; select it"
        }
        _ => "choose the node with the intact data",
    }
}

/// Returns whether the comparison of the volume's two files is unfinished and can go on, so that it
/// is worth waiting for its result.
fn is_still_comparing(input: &PlanInput, pair: &MirroredVolume) -> bool {
    let are_both_nodes_up =
        pair.writer.is_some_and(MirrorStatus::may_write) && pair.mirror.is_some();
    if !are_both_nodes_up {
        return false;
    }

    // Files are compared while they are in sync, or while the mirror's resync waits for the result.
    let can_compare = pair.is_reported_in_sync() || pair.must_postpone_resync(input);
    can_compare && pair.comparison.is_some_and(|it| !it.has_ended() && it.failure.is_none())
}

/// Returns a status note for each volume that is being compared with its mirror, or waits to be.
pub(crate) fn notes(input: &PlanInput) -> Vec<String> {
    let due = due_comparison(input).map(|(number, _)| number);
    let notes = input.observed.mirrors.comparisons.iter().filter_map(|(number, scan)| {
        let (name, _) = input.state.volume_by_number(*number)?;
        // While the mirror is behind, a comparison checks only the writer's file. If it finds no
        // damage, it begins again after the resync, so show 0 %.
        let percent = if scan.has_ended() { 0 } else { scan.percent() };
        let verb = if due == Some(*number) { "is being" } else { "waits to be" };
        Some(format!("volume {name} {verb} compared with its mirror ({percent} %)"))
    });
    notes.collect()
}

/// Returns why no node may write to the mirrored volume `name` now, with advice if the user must
/// act. Returns `None` if the writer is writing, or if there is no sign that it has stopped.
fn why_writes_are_blocked(
    input: &PlanInput,
    name: &str,
    pair: &MirroredVolume,
    group: &[MirroredVolume],
) -> Option<String> {
    if let Some(reason) = describe_writer_outage(input, name, pair, group) {
        return Some(reason);
    }
    let record = pair.record;
    if record.may_lack_writes {
        return Some(describe_possibly_lost_writes(input, name, pair));
    }

    // The remaining causes are temporary, so their messages give no advice.
    let (writer, mirror) = node_names(input.state, pair);
    if record.is_switching_roles {
        return Some(format!("it is moving to {mirror}"));
    }
    // Mirroring is being switched on (`Starting`) or off. Resizing a volume ends its mirror and
    // begins a new one, so the message names that cause too.
    if record.stage != MirrorStage::Active {
        let verb = if record.stage == MirrorStage::Starting { "gets" } else { "loses" };
        return Some(format!(
            "it {verb} its mirror or changes its size, so its services are restarting"
        ));
    }
    if pair.writer?.may_write() {
        return None;
    }
    Some(format!("{writer} is about to continue without the mirror"))
}

/// Returns the names of the volume's writer and mirror, for messages.
fn node_names<'a>(state: &'a State, pair: &MirroredVolume) -> (&'a str, &'a str) {
    let mirror = pair.record.mirror.map_or("no node", |node| name_of(state, node));
    (name_of(state, pair.volume.node), mirror)
}

/// Returns a message about a writer of the volume `name` that has not answered the leader's polls.
/// Returns `None` if the writer seems to work all the same, or has not been polled yet.
fn describe_silent_writer(
    input: &PlanInput,
    name: &str,
    pair: &MirroredVolume,
    group: &[MirroredVolume],
) -> Option<String> {
    // There is no countdown to a takeover if the writer seems to work, or was never polled.
    let takeover_in_ms = takes_over_in_ms(input, pair)?;
    let (writer, mirror) = node_names(input.state, pair);
    let mirror_answers = pair.mirror.is_some();
    Some(if !may_take_over(group) {
        let advice = recovery_advice(input, name, pair);
        format!(
            "{writer} does not answer, and no mirror is known to have all writes: bring it back, \
             or {advice}"
        )
    } else if mirror_answers {
        format!(
            "{writer} does not answer, and {mirror} takes over in {}",
            rough_duration(takeover_in_ms)
        )
    } else {
        format!("neither {writer} nor its mirror on {mirror} answers")
    })
}

/// Returns a message if the writer of the volume `name` does not answer, or has stopped writing
/// while its mirror could take over. The message says whether and when the mirror does so.
fn describe_writer_outage(
    input: &PlanInput,
    name: &str,
    pair: &MirroredVolume,
    group: &[MirroredVolume],
) -> Option<String> {
    let Some(writer_status) = pair.writer else {
        return describe_silent_writer(input, name, pair, group);
    };
    let (writer, mirror) = node_names(input.state, pair);
    let mirror_answers = pair.mirror.is_some();

    // It is no outage if the writer is still DRBD's primary, or has given up that role on purpose.
    let is_planned_handover = pair.record.is_switching_roles && mirror_answers;
    if writer_status.is_primary || is_planned_handover {
        return None;
    }
    // If the mirror is out of sync, there is no takeover to describe.
    if !may_take_over(group) {
        return None;
    }
    if mirror_answers {
        return Some(format!("{mirror} takes over"));
    }
    Some(format!(
        "{writer} has stopped writing, and its mirror on {mirror} may have newer data: bring that \
         node back, or run {}",
        promote_command(name, writer)
    ))
}

/// Explains that the writer of the volume `name` may lack some writes, and how the user can choose
/// the data to continue with.
fn describe_possibly_lost_writes(input: &PlanInput, name: &str, pair: &MirroredVolume) -> String {
    let (writer, mirror) = node_names(input.state, pair);
    if pair.writer.is_some_and(|status| status.lacks_file) {
        let advice = recovery_advice(input, name, pair);
        format!("its file on {writer} is gone, and the mirror may lack writes: {advice}")
    } else if pair.record.mirror.is_none() {
        format!(
            "{writer} may lack writes: run {} to continue with its data anyway",
            promote_command(name, writer)
        )
    } else {
        format!(
            "{writer} may lack writes, because its disk has failed or the cluster was recovered: \
             choose it or its mirror on {mirror} with {}",
            promote_command(name, "NODE")
        )
    }
}

/// Advises how to recover the volume `name` if its writer does not come back: from a present or
/// former mirror that has a usable file system, or else from the backup.
fn recovery_advice(input: &PlanInput, name: &str, pair: &MirroredVolume) -> String {
    let has_usable_copy = |node: &NodeId| {
        last_status(input, pair, *node).is_some_and(|status| status.has_usable_data())
    };
    let mut mirrors = pair.record.mirror.iter().chain(&pair.record.former_mirrors).copied();
    match mirrors.find(has_usable_copy) {
        Some(node) => {
            let command = promote_command(name, name_of(input.state, node));
            format!("run {command} to continue with that node's data")
        }
        None => {
            format!("run `disco volume restore {}` to continue from its backup", shell::word(&name))
        }
    }
}

fn promote_command(volume: &str, node: &str) -> String {
    format!("`disco volume promote {} {node}`", shell::word(&volume))
}

/// Adds a problem for each mirrored volume that is not fully protected: no node may write, the
/// files differ or cannot be compared, the mirror is missing or behind, or it could not take over.
pub(in crate::logic::plan) fn problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    for (name, record) in input.state.volumes() {
        let Some(view) = view(input.state, Some(input), name, record) else { continue };
        let (volume, reason) = (name.to_owned(), view.reason);
        if view.state == MirrorState::InSync
            && let Some(pair) = MirroredVolume::of(input, record.number)
            && let Some(reason) = comparison_failure(input.state, name, &pair)
        {
            problems.push(Problem::VolumeDiffers { volume: volume.clone(), why: reason });
        }
        problems.extend(match view.state {
            MirrorState::Waiting => Some(Problem::VolumeWaits { volume, why: reason }),
            MirrorState::Differs => Some(Problem::VolumeDiffers { volume, why: reason }),
            MirrorState::Alone | MirrorState::CatchingUp => {
                Some(Problem::VolumeAlone { volume, why: reason })
            }
            // The mirror is in sync, but something else may prevent a failover.
            MirrorState::InSync => {
                let mirror = view.node.and_then(|node| input.state.nodes.get(&node));
                let obstacle = mirror.and_then(|mirror| lacks_failover(input, record, mirror));
                obstacle.map(|why| Problem::VolumeLacksFailover { volume, why })
            }
        });
    }
}

/// Returns why the node `mirror` could not take over `volume` although it is in sync: the cluster
/// would lose its majority, the node is draining, or the services do not fit there.
fn lacks_failover(input: &PlanInput, volume: &VolumeRecord, mirror: &NodeRecord) -> Option<String> {
    if manager_needed_for_quorum(input, volume.node).is_some() {
        return Some(
            "the loss of a manager would leave no majority; failover needs three managers".into(),
        );
    }
    if mirror.state == NodeState::Draining {
        let name = &mirror.name;
        return Some(format!("{name} is draining, until `disco node drain {name} --off`"));
    }
    nodes::check_services(input.state, &group(input, volume.number), mirror).err()
}

/// Checks a user's request to choose the writer of a mirrored volume (`Promote`), or to move the
/// volume or its mirror. Accepts all other changes. These checks run on the leader before the
/// change is proposed, because they need the nodes' latest DRBD statuses, which are not replicated.
///
/// # Errors
/// Why the change is not allowed now.
pub(crate) fn check_request(input: &PlanInput, change: &VolumeChange) -> Result<(), String> {
    match change {
        VolumeChange::Promote { name, node } => check_promotion(input, name, *node),
        VolumeChange::Move { name, node } | VolumeChange::MoveMirror { name, node } => {
            let group = group_of(input, name);

            // If the target is neither the writer nor the mirror, it replaces the present mirror.
            let replaces_mirror = |pair: &MirroredVolume| {
                pair.volume.node != *node && pair.record.mirror != Some(*node)
            };

            // A bug in an earlier release could damage the writer's file. Until its checksums have
            // been compared with the mirror's, the mirror may have the only good copy, and must
            // stay.
            let risks_data = |pair: &MirroredVolume| {
                replaces_mirror(pair) && pair.may_have_only_good_copy_on_mirror(input)
            };
            if group.iter().any(risks_data) {
                return Err(input.state.reason_mirror_cannot_change(group[0].number).into());
            }
            if !group.iter().any(replaces_mirror) {
                return Ok(());
            }

            // The target must be suitable as a mirror.
            let target = input.state.nodes.get(node);
            target.map_or(Ok(()), |target| nodes::check(input.state, &group, target))
        }
        _ => Ok(()),
    }
}

fn group_of<'a>(input: &PlanInput<'a>, name: &str) -> Vec<MirroredVolume<'a>> {
    input.state.volume(name).map(|volume| group(input, volume.number)).unwrap_or_default()
}

/// Checks that `disco volume promote` may make `node` the writer of the mirrored volume `name`, and
/// of all volumes that fail over with it.
///
/// # Errors
/// The node has no usable copy or does not answer, the volumes work normally and need no promotion,
/// or the silent writer's lease has not expired yet.
fn check_promotion(input: &PlanInput, name: &str, node: NodeId) -> Result<(), String> {
    let (state, now) = (input.state, input.now.mono);
    let group = group_of(input, name);
    let is_writing_normally =
        group.iter().all(|pair| pair.writer.is_some_and(MirrorStatus::may_write));
    // If the two nodes' files differ, promotion is how the user chooses one, even while all works.
    let differs = group.iter().any(needs_user_to_choose_node);
    for pair in group {
        let writer = pair.volume.node;
        let chosen = last_status(input, &pair, node);
        let silent_ms =
            now - input.observed.mirrors.silent_since(pair.number, writer).unwrap_or(now);
        let [writer_name, chosen_name] = [writer, node].map(|node| name_of(state, node));
        // Match on the DRBD statuses of the current writer and the chosen node, where `None` means
        // no answer. The first obstacle wins. A silent writer may still be running the volume's
        // tasks, until its time-limited permission to do so (its lease) has expired.
        let reason = match (pair.writer, chosen) {
            _ if node != writer && !pair.record.has_file_on(node) => {
                format!("{chosen_name} has neither the volume nor its mirror")
            }
            _ if is_writing_normally && !differs => {
                format!(
                    "{writer_name} is writing to the volume normally; to change the volume's node, \
                     use `disco volume move`"
                )
            }
            (_, None) => format!("{chosen_name} does not answer"),
            (_, Some(status)) if !status.has_usable_data() => format!(
                "{chosen_name} has no complete copy of the volume; run `disco volume restore \
                 {}` to continue from its backup",
                shell::word(&name)
            ),
            (None, _) if silent_ms < MIRROR_LEASE_MS => format!(
                "{writer_name} may still write to it; try again in {}",
                rough_duration(MIRROR_LEASE_MS - silent_ms)
            ),
            _ => continue,
        };
        return Err(reason);
    }
    Ok(())
}

/// Returns a warning if a change to the mirror or the size of volume `number` is unsafe or must
/// wait. The caller puts "volume NAME" in front of the text. `bytes` is the size that is about to
/// be declared, or `None` if the new declaration has no mirror.
///
/// Such a change can discard the mirror's file. So the cluster first compares that file with the
/// writer's, in case only the mirror has good data.
fn risk_of_change(state: &State, number: u64, bytes: Option<u64>) -> Option<&'static str> {
    let record = state.mirror(number);
    let is_unchanged = record.map(|record| record.bytes) == bytes;
    if is_unchanged {
        None
    } else if !state.allows(levels::COMPARED_MIRRORS) {
        // Files are compared only once the whole cluster has been upgraded.
        Some("changes its mirror without this release's checks: first run `disco upgrade --finish`")
    } else if state.mirror_differs(number) {
        // The writer's and the mirror's files differ, and the user must choose which one to keep.
        Some("keeps its mirror and its size until you choose a node: see `disco status`")
    } else if record.is_some_and(|record| record.comparison.is_some()) {
        // The comparison is still pending or running.
        Some("keeps its mirror and its size until the two files are compared")
    } else {
        None
    }
}

/// Returns the warnings that a plan shows about the mirrors in a project's new declaration: changes
/// that are unsafe or must wait, and what the cluster lacks for a mirror to work.
pub(crate) fn warnings(
    state: &State,
    project: &ProjectName,
    declared: &Declaration,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, volume) in state.volumes().filter(|(name, _)| project.owns(name)) {
        // `backups` has all the declared volume options, including mirrors and sizes. `bytes` is
        // the volume's new size, or `None` if the declaration gives it no mirror.
        let settings = declared
            .backups
            .as_ref()
            .filter(|settings| settings.for_volume(name).mirrors.is_some());
        let bytes = settings.and_then(|settings| settings.sizes.get(name)).copied();
        if let Some(risk) = risk_of_change(state, volume.number, bytes) {
            warnings.push(format!("volume {} {risk}", project.short_name(name)));
        }
    }

    let Some(settings) = &declared.backups else { return warnings };
    for (name, bytes) in
        settings.sizes.iter().filter(|(name, _)| settings.for_volume(name).mirrors.is_some())
    {
        // `ignored_failover_options` reports the volumes to which the option does not apply.
        let is_ignored = declared.services.iter().any(|(service, spec)| {
            spec.stateful_mounts().any(|mount| per_node::declared_name(mount) == name)
                && !state.may_fail_over_with(service, spec)
        });
        if is_ignored {
            continue;
        }
        let missing = unmet_mirror_requirements(state, settings, name, *bytes);
        if !missing.is_empty() {
            let name = project.short_name(name);
            warnings
                .push(format!("volume {name} lacks what `mirrors` needs: {}", missing.join("; ")));
        }
    }
    warnings
}

/// Lists what the cluster lacks to mirror the volume `name`, of size `bytes`, under the
/// newly declared `settings`. It needs two suitable nodes, one of them its current node,
/// and three managers.
fn unmet_mirror_requirements(
    state: &State,
    settings: &BackupOptions,
    name: &str,
    bytes: u64,
) -> Vec<String> {
    let check = |node: &NodeRecord| check_can_hold_copy(state, settings, node, name, bytes);

    let writer = state.volume(name).and_then(|volume| state.nodes.get(&volume.node));
    let mut missing = Vec::from_iter(writer.and_then(|node| check(node).err()));
    if missing.is_empty() && state.servers().filter(|node| check(node).is_ok()).count() < 2 {
        missing.push("it needs two nodes that can mirror".into());
        missing.extend(state.servers().filter_map(|node| check(node).err()).take(3));
    }
    // Managers are the members of the Raft group. With fewer than three, the loss of one leaves no
    // majority that could decide on a takeover.
    let manager_count = state.servers().filter(|node| node.member.is_some()).count();
    if manager_count < 3 {
        missing.push("a takeover needs three managers".into());
    }
    missing
}

/// Checks that `node` supports mirroring, and has room for `bytes` of the volume `name` beside its
/// other volumes and mirrors. `settings` are the volume options that are about to be applied.
fn check_can_hold_copy(
    state: &State,
    settings: &BackupOptions,
    node: &NodeRecord,
    name: &str,
    bytes: u64,
) -> Result<(), String> {
    check_support(node)?;
    // Each other volume counts with its new size if `settings` has one. Add those up here.
    let volumes_on_node = state.volumes_on(node.id).chain(state.mirrors_on(node.id));
    let newly_declared_bytes: u64 = volumes_on_node
        .filter(|other| *other != name)
        .filter_map(|other| settings.sizes.get(other))
        .sum();

    // The rest count with their present sizes, which `check_room_for_mirror` adds.
    let is_already_counted = |other: &str| settings.sizes.contains_key(other);
    state.check_room_for_mirror(node, bytes + newly_declared_bytes, is_already_counted)
}
