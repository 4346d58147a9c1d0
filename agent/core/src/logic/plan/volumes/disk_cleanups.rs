//! Judges each shortage of disk space that a node reports, and remembers the cleanups in progress.
//!
//! Nothing goes unless that can end most of the shortage. The node measures what the versions take.
//! Only the leader can read backups, so it measures how much deleting them would free.

use crate::logic::{
    disk_order::first_to_yield,
    levels,
    state::{SpareBackups, State},
};
use disco_model::{
    base::{codec::fingerprint_of, ids::NodeId, limits::WAITING_BACKUPS_MAX},
    cluster::{
        condition::{DiskCleanupStep, NodeCondition},
        disk_space::{
            MeasurementId, RepositorySize, RepositorySizes, Shortage, ShortageCause, ShortageReport,
        },
    },
    volumes::copies::{Repository, RepositoryLocation, Retention},
};
use std::collections::BTreeMap;

/// Backups are measured again no sooner than this, however often they change.
const MEASURED_AGAIN_AFTER_MS: u64 = 60_000;
/// A measurement that lacks a repository is repeated after this time.
const FAILURE_RETRIED_AFTER_MS: u64 = 10 * 60_000;
/// The repositories that free least keep their backups. Together they have at most this fraction
/// (1/10) of the bytes that could be freed.
const NEGLIGIBLE_DIVISOR: u64 = 10;

/// What the leader remembers about the nodes that ask for disk space.
#[derive(Clone, Debug, Default)]
pub struct DiskCleanups(pub(super) BTreeMap<NodeId, Cleanup>);

#[derive(Clone, Debug, Default)]
pub(super) struct Cleanup {
    /// The node's count of measurements when the last step was still at work.
    pub(super) last_busy_round: Option<u64>,
    /// Set from the first step until nothing more helps: what the old versions took at that step.
    /// The sizes are not updated meanwhile. Otherwise a cleanup that can free most of the shortage
    /// would stop halfway, when its rest can no longer free most of what is then missing.
    version_bytes_at_start: Option<u64>,
    measurements: BTreeMap<ShortageCause, Measurement>,
}

#[derive(Clone, Debug)]
struct Measurement {
    /// See [`MeasurementId::backups`].
    backups: u64,
    at: u64,
    sizes: RepositorySizes,
}

/// What the leader does next about one shortage.
pub(super) enum Verdict {
    Delete(DiskCleanupStep),
    Measure(MeasurementId),
    /// The backups have changed since they were measured a moment ago.
    Wait,
    Hopeless,
}

impl DiskCleanups {
    /// Tracks when each node's last cleanup step was still deleting data, so that the next step
    /// waits for a newer measurement of the disk. Forgets the cleanups that are over.
    pub(in crate::logic::plan) fn watch<'a>(
        &mut self,
        state: &State,
        conditions_of: impl Fn(NodeId) -> &'a [NodeCondition],
        now: u64,
    ) {
        // Forget a node that no longer asks for space, or whose count has dropped because its
        // daemon restarted.
        self.0.retain(|node, cleanup| {
            let round = round_of(conditions_of(*node));
            round.is_some() && round >= cleanup.last_busy_round
        });
        for node in state.nodes.ids_of_servers_and_devices().copied() {
            let conditions = conditions_of(node);
            let Some(round) = round_of(conditions) else { continue };
            let cleanup = self.0.entry(node).or_default();
            if is_deleting_backups(state, node) {
                cleanup.last_busy_round = Some(round);
            }
            let Some(report) = report_of(conditions) else { continue };
            cleanup.measurements.retain(|cause, _| shortages(report).any(|it| it.cause == *cause));
            let is_hopeless = |shortage| {
                matches!(cleanup.verdict(state, node, report, shortage, now), Verdict::Hopeless)
            };
            if cleanup.version_bytes_at_start.is_some() && shortages(report).all(is_hopeless) {
                cleanup.version_bytes_at_start = None;
                cleanup.measurements.clear();
            }
        }
    }

    /// Notes that the leader has proposed a step for `node`, which has these `conditions`.
    pub(in crate::logic::plan) fn taken(&mut self, node: NodeId, conditions: &[NodeCondition]) {
        let cleanup = self.0.entry(node).or_default();
        cleanup.last_busy_round = round_of(conditions);
        let version_bytes = report_of(conditions).map_or(0, |report| report.version_bytes);
        cleanup.version_bytes_at_start.get_or_insert(version_bytes);
    }

    /// Records the answer to `PlannedCall::MeasureBackups`.
    pub fn measured(&mut self, id: MeasurementId, sizes: RepositorySizes, now: u64) {
        let measurement = Measurement { backups: id.backups, at: now, sizes };
        self.0.entry(id.node).or_default().measurements.insert(id.cause, measurement);
    }
}

impl Cleanup {
    pub(super) fn verdict(
        &self,
        state: &State,
        node: NodeId,
        report: &ShortageReport,
        Shortage { cause, bytes: missing_bytes }: Shortage,
        now: u64,
    ) -> Verdict {
        // A node goes on asking for a while after its backup was made or has failed.
        let is_waiting = |number| {
            state.repository(number).is_some_and(|it| it.is_due && it.node() == Some(node))
        };
        if !cause.repository().is_none_or(is_waiting) {
            return Verdict::Hopeless;
        }

        // Measuring backups takes time, so do without it if the versions suffice.
        let version_bytes = self.version_bytes_at_start.unwrap_or(report.version_bytes);
        let version = version_step(state, node, cause).map(|step| (step, version_bytes));
        let mut in_order = Vec::from_iter(version);
        if let Some(step) = first_to_yield(missing_bytes, in_order.clone()) {
            return Verdict::Delete(step);
        }
        let spare = state.spare_backups(node, cause);
        if spare.is_empty() {
            return Verdict::Hopeless;
        }

        let id = MeasurementId { node, cause, backups: fingerprint_of(&retentions(state, &spare)) };
        let Some(measurement) = self.measurements.get(&cause) else { return Verdict::Measure(id) };
        if self.version_bytes_at_start.is_none() {
            let age_ms = now.saturating_sub(measurement.at);
            let has_changed = measurement.backups != id.backups;
            if has_changed && age_ms < MEASURED_AGAIN_AFTER_MS {
                return Verdict::Wait;
            }
            let has_failed = measurement.sizes.len() < spare.len();
            if has_changed || (has_failed && age_ms >= FAILURE_RETRIED_AFTER_MS) {
                return Verdict::Measure(id);
            }
        }

        in_order.extend(backup_steps(node, &spare, &measurement.sizes));
        match first_to_yield(missing_bytes, in_order) {
            Some(step) if state.allows(step.feature_level()) => Verdict::Delete(step),
            // Until an upgrade is finished, the state chooses the backups: in this step, or else
            // when it records the backup's failure.
            Some(_) if may_cost_any_backup(state, cause) => {
                Verdict::Delete(DiskCleanupStep::Backups)
            }
            _ => Verdict::Hopeless,
        }
    }
}

pub(super) fn report_of(conditions: &[NodeCondition]) -> Option<&ShortageReport> {
    conditions.iter().find_map(|condition| {
        if let NodeCondition::DiskShort(report) = condition { Some(report) } else { None }
    })
}

/// Returns the shortages of a report, but no more than a sound node has.
pub(super) fn shortages(report: &ShortageReport) -> impl Iterator<Item = Shortage> {
    report.shortages.iter().copied().take(WAITING_BACKUPS_MAX + 2)
}

/// If a node's `conditions` ask for free disk space, returns how often the node has measured its
/// disk.
pub(super) fn round_of(conditions: &[NodeCondition]) -> Option<u64> {
    conditions.iter().find_map(|condition| match condition {
        NodeCondition::DiskShort(report) => Some(report.round),
        NodeCondition::SpaceNeeded(round) => Some(*round),
        _ => None,
    })
}

/// Whether backups on the node are off their lists, but their data is still there.
pub(super) fn is_deleting_backups(state: &State, node: NodeId) -> bool {
    let mut on_node = state.repositories().filter(|(_, it)| it.node() == Some(node));
    // A folder whose disk is missing cannot be pruned, which must not hold up the node's own disk.
    on_node.any(|(_, repository)| {
        (repository.is_obsolete || repository.pruning.is_some())
            && (!repository.is_in_folder() || is_awaited_in_folder(state, repository))
    })
}

/// Whether a backup waits for the folder that has `repository`.
fn is_awaited_in_folder(state: &State, repository: &Repository) -> bool {
    state.repositories().any(|(_, other)| other.is_due && other.location == repository.location)
}

pub(super) fn retentions(state: &State, spare: &[SpareBackups]) -> Vec<(u64, Retention)> {
    spare.iter().map(|spare| (spare.number, state.retention_without(spare))).collect()
}

/// Whether all backups in the node's data dir that are not protected may go for `cause`.
fn may_cost_any_backup(state: &State, cause: ShortageCause) -> bool {
    cause.repository().and_then(|number| state.repository(number)).is_none_or(|waiting| {
        waiting.newest.is_some()
            && waiting.device.is_none()
            && waiting.is_scheduled_on_own_disk.is_none()
            && !waiting.is_in_folder()
    })
}

/// Returns the step that deletes the oldest spare version, if that may be done for `cause`. Only a
/// member of the Raft group stores the images of old versions.
pub(super) fn version_step(
    state: &State,
    node: NodeId,
    cause: ShortageCause,
) -> Option<DiskCleanupStep> {
    let waiting = cause.repository().and_then(|number| state.repository(number));
    if state.nodes.get(&node)?.member.is_none()
        || waiting.is_some_and(|it| it.is_in_folder() || it.device.is_some())
    {
        return None;
    }
    let (project, number) = state.oldest_spare_version()?;
    if state.allows(levels::DISK_ORDER) {
        return Some(DiskCleanupStep::VersionOf { project, number });
    }
    (state.oldest_deletable_version() == Some((project, number)))
        .then_some(DiskCleanupStep::Version)
}

/// Returns the next step for each kind of the `spare` backups on `node`, and how much that kind
/// frees. Devices come before servers, and of each the older backups before the newest ones.
fn backup_steps(
    node: NodeId,
    spare: &[SpareBackups],
    sizes: &RepositorySizes,
) -> Vec<(DiskCleanupStep, u64)> {
    let size_of = |spare: &SpareBackups| sizes.get(&spare.number).copied().unwrap_or_default();
    let newest_bytes = |spare: &SpareBackups| {
        let RepositorySize { deletable, total } = size_of(spare);
        if spare.is_expendable { total.saturating_sub(deletable) } else { 0 }
    };
    let older_bytes = || sizes.values().map(|size| size.deletable);
    let total = older_bytes().chain(spare.iter().map(newest_bytes)).fold(0, u64::saturating_add);
    let negligible = total / NEGLIGIBLE_DIVISOR / sizes.len().max(1) as u64;
    // The older backups of all repositories count once, with the first step that deletes some.
    let mut uncounted_bytes =
        older_bytes().filter(|it| *it > negligible).fold(0, u64::saturating_add);

    let (of_devices, of_servers): (Vec<_>, Vec<_>) =
        spare.iter().partition(|spare| spare.repository.device.is_some());
    let has_many_devices = of_devices.len() > 1;
    let mut steps = Vec::new();
    for (repositories, are_of_devices) in [(of_devices, true), (of_servers, false)] {
        let helpful = repositories.iter().filter(|spare| size_of(spare).deletable > negligible);
        let with_times = helpful.filter_map(|spare| Some((spare, spare.oldest.first()?.at_ms)));
        if let Some((spare, _)) = with_times.min_by_key(|(_, at_ms)| *at_ms) {
            // The step `Backups` deletes from all devices in the data dir at once, with one event.
            let is_in_data_dir = spare.repository.location == RepositoryLocation::Node(node);
            let step = if are_of_devices && has_many_devices && is_in_data_dir {
                DiskCleanupStep::Backups
            } else {
                let times_ms = spare.oldest.iter().map(|backup| backup.at_ms).collect();
                DiskCleanupStep::BackupsOf { repository: spare.number, times_ms }
            };
            steps.push((step, std::mem::take(&mut uncounted_bytes)));
        }

        let expendable = repositories.iter().filter(|spare| newest_bytes(spare) > negligible);
        if let Some(largest) = expendable.clone().max_by_key(|spare| newest_bytes(spare)) {
            let step = match are_of_devices {
                true => DiskCleanupStep::Backups,
                false => DiskCleanupStep::Repository(largest.number),
            };
            steps.push((step, expendable.map(|it| newest_bytes(it)).fold(0, u64::saturating_add)));
        }
    }
    steps
}
