//! What the status and `disco plan` say about mirrors, and whether a person may choose a writer.

use super::{Pair, Steps, due_scan, may_take_over, nodes, takes_over_in_ms};
use crate::logic::{
    kinds,
    plan::{PlanInput, volumes::on_loss::needed_manager},
    state::{State, rough},
};
use disco_model::{
    base::{ids::NodeId, units::size},
    cluster::node::{NodeRecord, NodeState},
    problem::Problem,
    projects::{project::ProjectName, script::Declaration},
    services::service::ServiceSpec,
    volumes::{
        mirror::{MIRROR_LEASE_MS, MirrorLink, MirrorStage, MirrorState, MirrorStatus, MirrorView},
        mirror_support::check_support,
        volume::{VolumeChange, VolumeRecord},
    },
};

/// Returns the status of a volume's mirror. `input` is `None` on a node that does not lead, which
/// knows only the log.
pub(crate) fn view(
    state: &State,
    input: Option<&PlanInput>,
    name: &str,
    volume: &VolumeRecord,
) -> Option<MirrorView> {
    let record = state.mirror(volume.number);
    let is_postponed = state.is_mirror_postponed(volume.number);
    let (mirror_state, percent, why) = match (record, input) {
        (None, _) => {
            state.declared_mirror(name)?;
            let lack = match input {
                Some(input) if is_postponed => obstacle(input, volume.number),
                _ => state.check_writer(volume.number).err(),
            };
            (
                MirrorState::Alone,
                None,
                lack.unwrap_or_else(|| "it waits for two nodes to load the module `drbd`".into()),
            )
        }
        (Some(_), Some(input)) => judge(input, name, volume.number)?,
        (Some(record), None) if record.differs() => {
            (MirrorState::Differs, None, "only the leader has the details".into())
        }
        (Some(record), None) if record.in_step.is_some() => (MirrorState::InStep, None, "".into()),
        (Some(_), None) => (MirrorState::Alone, None, "only the leader has the details".into()),
    };

    Some(MirrorView {
        node: record.and_then(|record| record.mirror),
        state: mirror_state,
        percent,
        why,
        behind_since_ms: record.and_then(|record| record.behind_since_ms),
        is_moving: record.is_some_and(|record| record.is_moving || record.is_yielding),
        is_postponed,
        differs: match input {
            Some(input) => group(input, volume.number).iter().any(needs_choice),
            None => state.mirror_differs(volume.number),
        },
    })
}

/// Whether the files differ, or cannot be compared.
fn needs_choice(pair: &Pair) -> bool {
    pair.differs() || pair.scan.is_some_and(|scan| scan.failure.is_some())
}

/// Returns why the comparison cannot continue, and how to fix that.
fn unreadable(state: &State, name: &str, pair: &Pair) -> Option<String> {
    let (node, why) = pair.scan?.failure.as_ref()?;
    Some(format!(
        "{} cannot read it for a comparison: {why}; fix that, or choose which node's data to keep \
         with `disco volume promote {name} NODE`",
        name_of(state, *node)
    ))
}

/// Why a postponed mirror cannot begin.
fn obstacle(input: &PlanInput, number: u64) -> Option<String> {
    nodes::load_on_both(input, &Pair::group(input, number), &mut Steps::new()).err()
}

/// Whether a mirror is about to begin, so that an update of this service is not complete yet.
pub(in crate::logic::plan) fn is_about_to_restart(input: &PlanInput, spec: &ServiceSpec) -> bool {
    let mut volumes = spec.data().filter_map(|name| input.state.volume(name));
    volumes.any(|one| {
        input.state.is_mirror_postponed(one.number) && obstacle(input, one.number).is_none()
    })
}

fn last_status<'a>(input: &PlanInput<'a>, pair: &Pair, node: NodeId) -> Option<&'a MirrorStatus> {
    input.observed.mirrors.last_status(pair.number, node, input.now.mono)
}

/// Like `Pair::of`, but also uses answers from earlier turns, which are good enough for display.
fn last_seen<'a>(input: &PlanInput<'a>, number: u64) -> Option<Pair<'a>> {
    let pair = Pair::of(input, number)?;
    let status = |node| last_status(input, &pair, node);
    Some(Pair {
        writer: status(pair.volume.node),
        mirror: pair.record.mirror.and_then(status),
        ..pair
    })
}

fn group<'a>(input: &PlanInput<'a>, number: u64) -> Vec<Pair<'a>> {
    input.state.mirrored_with(number).into_iter().filter_map(|one| last_seen(input, one)).collect()
}

fn name_of(state: &State, node: NodeId) -> &str {
    state.nodes.get(&node).map_or("a removed node", |node| &node.name)
}

fn judge(input: &PlanInput, name: &str, number: u64) -> Option<(MirrorState, Option<u8>, String)> {
    let (state, pair) = (input.state, last_seen(input, number)?);
    let group = group(input, number);
    let failure = |node| {
        let why = input.observed.mirrors.failure(number, node, input.now.mono)?;
        Some(format!("{}: {why}", name_of(state, node)))
    };

    let waits = why_waiting(input, name, &pair, &group);
    let difference = difference(input, name, &pair, &group);
    if waits.is_some() && state.mirror_differs(number) {
        let writer = name_of(state, pair.volume.node);
        let cause = if pair.writer.is_some() { "has stopped writing" } else { "does not answer" };
        let why = difference
            .as_deref()
            .unwrap_or("another volume of its services differs from its mirror");
        return Some((MirrorState::Waiting, None, format!("{writer} {cause}, and {why}")));
    }
    if let Some(why) = difference {
        return Some((MirrorState::Differs, None, why));
    }
    if let Some(why) = waits {
        let failed =
            if state.is_present(pair.volume.node) { failure(pair.volume.node) } else { None };
        let why = failed.map_or(why.clone(), |failed| format!("{why} ({failed})"));
        return Some((MirrorState::Waiting, None, why));
    }

    let Some(mirror) = pair.record.mirror else {
        let why = nodes::choose(input, &group, None, &mut Steps::new()).err();
        return Some((MirrorState::Alone, None, why.unwrap_or_else(|| "its mirror begins".into())));
    };

    let is_joined = pair.writer.is_none_or(|writer| writer.is_peer_up_to_date);
    Some(match pair.writer {
        _ if pair.may_be_eligible() && is_joined => (MirrorState::InStep, None, String::new()),
        Some(writer) if writer.link == MirrorLink::Syncing || writer.is_peer_up_to_date => {
            let percent = writer.percent.min(99);
            let why =
                format!("its mirror on {} is catching up ({percent} %)", name_of(state, mirror));
            (MirrorState::CatchingUp, Some(percent), why)
        }
        _ if !state.is_present(mirror) => {
            let mut why = format!("its mirror is on {}", state.why_not_there(mirror));
            if pair.may_need_mirror(input) {
                why += "; the mirror has not been compared yet, so it moves to another node only \
                        after `disco node rm`";
            }
            (MirrorState::Alone, None, why)
        }
        _ if group.iter().any(needs_choice) => {
            let other = || {
                "another volume of its services is waiting for you to run `disco volume promote`"
                    .into()
            };
            (MirrorState::Alone, None, unreadable(state, name, &pair).unwrap_or_else(other))
        }
        _ if pair.mirror.is_some() && group.iter().any(|pair| pair.holds_resync(input)) => {
            let why = format!(
                "its mirror on {} is compared before it catches up",
                name_of(state, mirror)
            );
            (MirrorState::CatchingUp, Some(0), why)
        }
        _ => {
            let why = failure(mirror).or_else(|| failure(pair.volume.node));
            let connects =
                || format!("it is connecting to its mirror on {}", name_of(state, mirror));
            (MirrorState::Alone, None, why.unwrap_or_else(connects))
        }
    })
}

/// Describes how the two files differ, and how to resolve the difference.
fn difference(input: &PlanInput, name: &str, pair: &Pair, group: &[Pair]) -> Option<String> {
    if !pair.differs() {
        return None;
    }

    let found = pair.found()?;
    let [writer, mirror] =
        [pair.volume.node, pair.record.mirror?].map(|node| name_of(input.state, node));
    let mut why = format!("its files on {writer} and {mirror} differ in {}", size(found.differing));
    if found.offset < pair.record.bytes {
        why += &format!(" of the first {}", size(found.offset));
    }
    for (node, zeros) in [(writer, found.writer_zeros), (mirror, found.mirror_zeros)] {
        if zeros > 0 {
            why += &format!("; {node} has {} of zeros in place of data", size(zeros));
        }
    }
    if pair.record.in_step.is_none() {
        why += &format!("; {mirror} LACKS all writes since its link was lost");
    }

    // The choice holds for the whole group.
    let all = || group.iter().filter_map(Pair::found);
    let goes_on = |pair: &Pair| {
        pair.writer.is_some_and(MirrorStatus::may_write)
            && pair.mirror.is_some()
            && (pair.caught_up().is_some() || pair.holds_resync(input))
            && pair.scan.is_some_and(|scan| !scan.has_ended() && scan.failure.is_none())
    };
    let advice = match (all().any(|it| it.writer_zeros > 0), all().any(|it| it.mirror_zeros > 0)) {
        _ if group.iter().any(goes_on) => {
            "wait until the comparison finishes, and then choose a node"
        }
        (true, true) => "both nodes have zeros, so copy their files before you choose",
        (true, false) if pair.record.in_step.is_none() => {
            "each may have data that the other lacks, so copy both files before you choose"
        }
        (false, false) => {
            "neither file has zeros in place of data, so the volume's own node is the usual \
             choice; select it"
        }
        _ => "choose the node with the intact data",
    };
    Some(format!(
        "{why}. The mirror does not take over: {advice} with `disco volume promote {name} NODE`"
    ))
}

/// A note for each volume whose comparison has not ended.
pub(crate) fn notes(input: &PlanInput) -> Vec<String> {
    let due = due_scan(input).map(|(number, _)| number);
    let notes = input.observed.mirrors.scans.iter().filter_map(|(number, scan)| {
        let (name, _) = input.state.volume_by_number(*number)?;
        // One that has cleared the writer begins again after the resync.
        let percent = if scan.has_ended() { 0 } else { scan.percent() };
        let verb = if due == Some(*number) { "is being" } else { "waits to be" };
        Some(format!("volume {name} {verb} compared with its mirror ({percent} %)"))
    });
    notes.collect()
}

/// Why no node may write now.
fn why_waiting(input: &PlanInput, name: &str, pair: &Pair, group: &[Pair]) -> Option<String> {
    let (state, record) = (input.state, pair.record);
    let writer = name_of(state, pair.volume.node);
    let mirror = record.mirror.map_or("no node", |node| name_of(state, node));
    let promote = |node: &str| format!("`disco volume promote {name} {node}`");
    let is_whole =
        |node: &NodeId| last_status(input, pair, *node).is_some_and(|one| one.is_whole());
    let way_out = match record.mirror.iter().chain(&record.former).copied().find(is_whole) {
        Some(node) => {
            format!("run {} to continue with that node's data", promote(name_of(state, node)))
        }
        None => format!("run `disco volume restore {name}` to continue from its backup"),
    };

    let takeover_ms = if pair.writer.is_none() { takes_over_in_ms(input, pair) } else { None };
    let is_away = takeover_ms.is_some();
    let is_down = pair.writer.is_some_and(|writer| !writer.is_primary);

    Some(
        if may_take_over(group)
            && (is_away || is_down && (!record.is_yielding || pair.mirror.is_none()))
        {
            match takeover_ms {
                Some(ms) if pair.mirror.is_some() => {
                    format!("{writer} does not answer, and {mirror} takes over in {}", rough(ms))
                }
                None if pair.mirror.is_some() => format!("{mirror} takes over"),
                Some(_) => format!("neither {writer} nor its mirror on {mirror} answers"),
                None => format!(
                    "{writer} has stopped writing, and its mirror on {mirror} may have newer data: bring \
                 that node back, or run {}",
                    promote(writer)
                ),
            }
        } else if is_away {
            format!(
                "{writer} does not answer, and no mirror is known to have all writes: bring it back, \
             or {way_out}"
            )
        } else if record.is_doubted && pair.writer.is_some_and(|writer| writer.lacks_file) {
            format!("its file on {writer} is gone, and the mirror may lack writes: {way_out}")
        } else if record.is_doubted && record.mirror.is_none() {
            format!(
                "{writer} may lack writes: run {} to continue with its data anyway",
                promote(writer)
            )
        } else if record.is_doubted {
            format!(
                "{writer} may lack writes, because its disk has failed or the cluster was recovered: \
             choose it or its mirror on {mirror} with {}",
                promote("NODE")
            )
        } else if record.is_yielding {
            format!("it is moving to {mirror}")
        } else if record.stage != MirrorStage::Active {
            let verb = if record.stage == MirrorStage::Starting { "gets" } else { "loses" };
            format!("it {verb} its mirror or changes its size, so its services are restarting")
        } else {
            if pair.writer?.may_write() {
                return None;
            }
            format!("{writer} is about to continue without the mirror")
        },
    )
}

pub(in crate::logic::plan) fn problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    for (name, record) in input.state.volumes() {
        let Some(view) = view(input.state, Some(input), name, record) else { continue };
        let (volume, why) = (name.to_owned(), view.why);
        if view.state == MirrorState::InStep
            && let Some(pair) = Pair::of(input, record.number)
            && let Some(why) = unreadable(input.state, name, &pair)
        {
            problems.push(Problem::VolumeDiffers { volume: volume.clone(), why });
        }
        problems.extend(match view.state {
            MirrorState::Waiting => Some(Problem::VolumeWaits { volume, why }),
            MirrorState::Differs => Some(Problem::VolumeDiffers { volume, why }),
            MirrorState::Alone | MirrorState::CatchingUp => {
                Some(Problem::VolumeAlone { volume, why })
            }
            MirrorState::InStep => (view.node.and_then(|node| input.state.nodes.get(&node)))
                .and_then(|mirror| lacks_failover(input, record, mirror))
                .map(|why| Problem::VolumeLacksFailover { volume, why }),
        });
    }
}

/// Why a mirror that is in step could not take over.
fn lacks_failover(input: &PlanInput, volume: &VolumeRecord, mirror: &NodeRecord) -> Option<String> {
    if needed_manager(input, volume.node).is_some() {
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

/// # Errors
/// Why a person may not make this change to a mirrored volume now.
pub(crate) fn check_request(input: &PlanInput, change: &VolumeChange) -> Result<(), String> {
    match change {
        VolumeChange::Promote { name, node } => check_promotion(input, name, *node),
        // The present mirror is given up for the new one.
        VolumeChange::Move { name, node } | VolumeChange::MoveMirror { name, node } => {
            let group = group_of(input, name);
            let is_new =
                |pair: &Pair| pair.volume.node != *node && pair.record.mirror != Some(*node);
            if group.iter().any(|pair| is_new(pair) && pair.may_need_mirror(input)) {
                return Err(input.state.why_mirror_stays(group[0].number).into());
            }
            if !group.iter().any(is_new) {
                return Ok(());
            }
            let new = input.state.nodes.get(node);
            new.map_or(Ok(()), |node| nodes::check(input.state, &group, node))
        }
        _ => Ok(()),
    }
}

fn group_of<'a>(input: &PlanInput<'a>, name: &str) -> Vec<Pair<'a>> {
    input.state.volume(name).map(|volume| group(input, volume.number)).unwrap_or_default()
}

fn check_promotion(input: &PlanInput, name: &str, node: NodeId) -> Result<(), String> {
    let (state, now) = (input.state, input.now.mono);
    let group = group_of(input, name);
    let works = group.iter().all(|pair| pair.writer.is_some_and(MirrorStatus::may_write));
    let differs = group.iter().any(needs_choice);
    for pair in group {
        let writer = pair.volume.node;
        let chosen = last_status(input, &pair, node);
        let silent_ms =
            now - input.observed.mirrors.silent_since(pair.number, writer).unwrap_or(now);
        let [writer_name, chosen_name] = [writer, node].map(|node| name_of(state, node));
        let why = match (pair.writer, chosen) {
            _ if node != writer && !pair.record.has_file_on(node) => {
                format!("{chosen_name} has neither the volume nor its mirror")
            }
            _ if works && !differs => {
                format!(
                    "{writer_name} is writing to the volume normally; to change the volume's node, \
                     use `disco volume move`"
                )
            }
            (_, None) => format!("{chosen_name} does not answer"),
            (_, Some(one)) if !one.is_whole() => format!(
                "{chosen_name} has no complete copy of the volume; run `disco volume restore \
                 {name}` to continue from its backup"
            ),
            (None, _) if silent_ms < MIRROR_LEASE_MS => format!(
                "{writer_name} may still write to it; try again in {}",
                rough(MIRROR_LEASE_MS - silent_ms)
            ),
            _ => continue,
        };
        return Err(why);
    }
    Ok(())
}

/// Returns a warning if a change to the volume's mirror or size is unsafe or must wait. `bytes` is
/// the size that is about to be declared with `mirrors`.
fn risk_of_change(state: &State, number: u64, bytes: Option<u64>) -> Option<&'static str> {
    let record = state.mirror(number);
    if record.map(|record| record.bytes) == bytes {
        None
    } else if !state.allows(kinds::COMPARED_MIRRORS) {
        Some("changes its mirror without this release's checks: first run `disco upgrade --finish`")
    } else if state.mirror_differs(number) {
        Some("keeps its mirror and its size until you choose a node: see `disco status`")
    } else {
        record?.comparison.map(|_| "keeps its mirror and its size until the two files are compared")
    }
}

/// What the cluster lacks for the mirrors of a declaration.
pub(crate) fn warnings(
    state: &State,
    project: &ProjectName,
    declared: &Declaration,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, volume) in state.volumes().filter(|(name, _)| project.owns(name)) {
        let all = declared.backups.as_ref().filter(|all| all.of(name).mirrors.is_some());
        let bytes = all.and_then(|all| all.sizes.get(name)).copied();
        if let Some(risk) = risk_of_change(state, volume.number, bytes) {
            warnings.push(format!("volume {} {risk}", project.short_name(name)));
        }
    }

    let Some(all) = &declared.backups else { return warnings };
    for (name, bytes) in all.sizes.iter().filter(|(name, _)| all.of(name).mirrors.is_some()) {
        let check = |node: &NodeRecord| {
            check_support(node)?;
            // The other volumes of this declaration may change their sizes too.
            let others = state.volumes_on(node.id).chain(state.mirrors_on(node.id));
            let theirs: u64 = others.filter(|n| n != name).filter_map(|n| all.sizes.get(n)).sum();
            state.check_room_for_mirror(node, bytes + theirs, |n| all.sizes.contains_key(n))
        };

        let writer = state.volume(name).and_then(|volume| state.nodes.get(&volume.node));
        let mut lacks = Vec::from_iter(writer.and_then(|node| check(node).err()));
        if lacks.is_empty() && state.nodes.values().filter(|node| check(node).is_ok()).count() < 2 {
            lacks.push("it needs two nodes that can mirror".into());
            lacks.extend(state.nodes.values().filter_map(|node| check(node).err()).take(3));
        }
        if state.nodes.values().filter(|node| node.member.is_some()).count() < 3 {
            lacks.push("a takeover needs three managers".into());
        }
        if !lacks.is_empty() {
            let name = project.short_name(name);
            warnings
                .push(format!("volume {name} lacks what `mirrors` needs: {}", lacks.join("; ")));
        }
    }
    warnings
}
