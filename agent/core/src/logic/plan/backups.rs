//! Asks for a copy of each volume every night, or as often as cluster.js says, and reports the volumes that lack a recent copy.

use super::{Decision, PlanInput, losses};
use crate::logic::{
    kinds,
    state::{HOUR_MS, bounded},
};
use disco_model::{
    codec::fingerprint,
    command::Command,
    copies::{Keeper, Repository},
    limits::EVENT_TEXT_BYTES_MAX,
    node::NodeRecord,
    problem::Problem,
    schedule::Zone,
    secret::SecretName,
    volume::{VolumeChange, VolumeRecord},
};

const MINUTE_MS: i64 = 60_000;
/// A volume is copied once in each period. Its periods are aligned to 03:00 in the time zone of its node.
const NIGHT_MS: i64 = 180 * MINUTE_MS;
/// A failed copy is tried again after this time.
const AGAIN_MS: u64 = HOUR_MS;
/// After this many failures, a failed copy is not retried until the next period. Each attempt can pause the services, and further attempts
/// would happen during the day.
const FAILURES_MAX: u32 = 3;
/// The status has at most this many notes about failed copies.
const NOTES_MAX: usize = 8;
/// How long the status mentions damaged copies after the volume has been copied again.
const DAMAGE_NOTED_MS: u64 = 7 * 24 * HOUR_MS;

/// Requests at most one copy per plan, because one request also covers the volumes of linked services.
pub(super) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    if input.state.allows(kinds::VOLUMES) && !input.state.destroying {
        let mut due = wanted(input).filter(|(name, volume, every_ms)| is_due(input, name, volume, *every_ms));
        decisions.extend(due.find_map(|(name, volume, _)| request(input, name, volume)).map(Decision::Propose));
    }
}

/// Returns the command that requests a copy, if the state would accept the command. Normally the state chooses the node that stores the
/// copy. But only the leader knows which nodes are unreachable. If the state would choose an unreachable node, the command names a
/// different node.
fn request(input: &PlanInput, name: &str, volume: &VolumeRecord) -> Option<Command> {
    let state = input.state;
    let keeper = state.keeper_for(name, volume)?;
    let fits = |node: &&NodeRecord| node.id != volume.node && state.takes_tasks(node) && input.can_take_part(node);
    let node = match keeper {
        Keeper::Node(usual) => {
            let from_usual = state.nodes.range(usual..).chain(&state.nodes).map(|(_, node)| node);
            from_usual.filter(fits).map(|node| node.id).next().filter(|node| *node != usual)
        }
        Keeper::Bucket(_) => None,
    };
    let copy = Command::Volume(VolumeChange::Copy { name: name.to_owned(), node, is_planned: true });
    state.has_repository_for(volume, &node.map_or(keeper, Keeper::Node)).then_some(copy)
}

/// The volumes that should be copied and whose nodes are alive, each with the time between two copies.
fn wanted<'a>(input: &'a PlanInput) -> impl Iterator<Item = (&'a str, &'a VolumeRecord, u64)> {
    let volumes = input.state.volumes().filter(|(name, volume)| !name.starts_with('/') && input.has_alive(volume.node));
    let volumes = volumes.filter(|(_, volume)| input.state.is_usable(volume.number));
    volumes.filter_map(|(name, volume)| Some((name, volume, input.state.backup_of(name).every_ms?)))
}

fn is_due(input: &PlanInput, name: &str, volume: &VolumeRecord, every_ms: u64) -> bool {
    let (state, now) = (input.state, input.stamp_ms());
    // Each volume's period has its own offset, so that the copies do not all start at once.
    let spread = fingerprint(name.as_bytes()) % (every_ms / 4).clamp(1, HOUR_MS);
    let begin = period_begin(now.saturating_sub(spread), every_ms, &state.zone_of(volume.node));
    // A volume that was created in this period is first copied in the next period. The exception is a volume that was restored from a copy,
    // because it already has data that is worth copying.
    let is_new = volume.made_ms >= begin && state.repositories_of(volume.number).all(|(_, copies)| copies.newest.is_none());
    let is_coming = |copies: &Repository| copies.is_due && copies.node().is_none_or(|node| input.has_alive(node));
    let mut sound = state.copies_elsewhere(volume).filter(|copies| copies.damaged_ms.is_none());
    let is_done = sound.any(|copies| is_coming(copies) || copies.at_ms() >= Some(begin));
    let failed = state.last_tried(volume).filter(|last| !last.problem.is_empty() && last.changed_ms >= begin);
    // Damage that a restore has found is no reason to wait.
    let failed = failed.filter(|last| last.failures > 0 || last.damaged_ms.is_none());
    let rests = failed.is_some_and(|last| last.failures >= FAILURES_MAX || now < last.changed_ms.saturating_add(AGAIN_MS));
    !is_new && !is_done && !rests
}

/// When the period that contains `at_ms` began. Never later than `at_ms`.
pub(crate) fn period_begin(at_ms: u64, every_ms: u64, zone: &Zone) -> u64 {
    let ahead = |at: i64| zone.minutes_ahead(at / MINUTE_MS) * MINUTE_MS;
    let [at, every] = [at_ms, every_ms].map(|ms| ms.clamp(1, 1 << 60).cast_signed());
    let begin = at - (at + ahead(at) - NIGHT_MS).rem_euclid(every);
    // Daylight saving time may have ended since the period began. Use the earlier of the two possible beginnings, so that a copy that was
    // already made still belongs to this period.
    begin.min(begin + ahead(at) - ahead(begin)).try_into().unwrap_or(0)
}

/// If the volume's next copy is overdue, returns the age of its newest copy, if it has one. A delay of half a period is tolerated, but the
/// tolerance is at least 1 hour and at most 12 hours.
fn overdue(input: &PlanInput, volume: &VolumeRecord, every_ms: u64) -> Option<Option<u64>> {
    let newest = input.state.copies_elsewhere(volume).filter_map(Repository::at_ms).max();
    // Do not use `waited_ms` here. It begins again at zero when the leader restarts, which would hide the problem.
    let age = input.stamp_ms().saturating_sub(newest.unwrap_or(volume.made_ms));
    (age >= every_ms.saturating_add((every_ms / 2).clamp(HOUR_MS, 12 * HOUR_MS))).then(|| newest.map(|_| age))
}

fn last_failure<'a>(input: &'a PlanInput, volume: &VolumeRecord) -> Option<&'a str> {
    input.state.last_tried(volume).filter(|last| last.failures > 0).map(|last| last.problem.as_str()).filter(|why| !why.is_empty())
}

/// A note if the volume's newest copy is in a damaged repository, or if damage was found recently.
fn damage(input: &PlanInput, name: &str, volume: &VolumeRecord) -> Option<String> {
    let copied = || input.state.repositories_of(volume.number).map(|(_, copies)| copies).filter(|copies| copies.newest.is_some());
    let found_ms = copied().filter_map(|copies| copies.damaged_ms).max()?;
    if copied().max_by_key(|copies| copies.at_ms())?.damaged_ms.is_some() {
        return Some(format!("the newest copy of volume {name} may be damaged: `disco volume backup {name}` makes a new one"));
    }
    let is_recent = input.stamp_ms() < found_ms.saturating_add(DAMAGE_NOTED_MS);
    is_recent.then(|| format!("older copies of volume {name} may be damaged: `disco volume copies {name}` shows which"))
}

/// Whether the cluster has a second node or a bucket for the volume's copies, even if that node or bucket cannot accept copies now.
fn has_second_disk(input: &PlanInput, name: &str) -> bool {
    input.state.nodes.len() > 1 || input.state.backups_of(name).is_some_and(|backups| backups.bucket.is_some())
}

/// Adds a problem for each volume whose newest copy is too old, and for each bucket whose access key is missing.
pub(super) fn problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    let state = input.state;
    for (name, volume, every_ms) in wanted(input).filter(|(name, ..)| has_second_disk(input, name)) {
        let Some(age_ms) = overdue(input, volume, every_ms) else { continue };
        let why = if state.keeper_for(name, volume).is_some() { last_failure(input, volume) } else { Some("no other node is ready") };
        problems.push(Problem::CopyOverdue { volume: name.into(), age_ms, why: why.map(str::to_owned) });
    }
    for project in state.projects() {
        let Some(bucket) = state.script_of(project).and_then(|script| script.backups.as_ref()?.bucket.as_ref()) else { continue };
        let key = SecretName::new(project.clone(), &bucket.key);
        if !state.secrets.as_ref().is_some_and(|secrets| secrets.contains_key(&key)) {
            problems.push(Problem::BucketKeyMissing { bucket: bucket.path.clone(), why: key.missing() });
        }
    }
}

/// Returns status notes about volumes that have no second node or bucket for their copies, and about failed copies that are not overdue
/// yet. The first copy of a large volume does not start until an administrator requests it. Until then, that copy is listed as failed.
pub fn notes(input: &PlanInput) -> Vec<String> {
    let (copied, alone): (Vec<_>, Vec<_>) = wanted(input).partition(|(name, ..)| has_second_disk(input, name));
    let recent = copied.into_iter().filter(|(_, volume, every_ms)| overdue(input, volume, *every_ms).is_none());
    let failed = recent.filter_map(|(name, volume, _)| Some(format!("volume {name} was not copied: {}", last_failure(input, volume)?)));
    let damaged = input.state.volumes().filter_map(|(name, volume)| damage(input, name, volume));
    let mut notes: Vec<String> = failed.chain(damaged).take(NOTES_MAX).chain(losses::notes(input)).collect();
    if !alone.is_empty() {
        let names = bounded(&alone.iter().map(|(name, ..)| *name).collect::<Vec<_>>().join(", "), EVENT_TEXT_BYTES_MAX);
        notes.push(format!(
            "there is no second disk for copies of volumes ({names}): add a node, or name a bucket with `cluster.backups()`"
        ));
    }
    notes
}
