//! Starts the jobs that back up, restore and move volumes, and deletes backup repositories that are
//! no longer needed. A *repository* holds the backups of one volume, either on a node or in an S3
//! bucket. A job occupies two nodes: the volume's node, and the node that serves the repository.
//! The leader serves the repositories in buckets.
//!
//! Reading a volume slows down the services of its node, so jobs run one after the other. But a job
//! can take hours, so there is a separate queue for each level of urgency.
//!
//! A device's job occupies only that device, so a thin link holds up no server. Instead, only a few
//! devices make a backup at a time.
//!
//! The backups of volumes that one service writes to start together, and share one pause. Otherwise
//! they would hold a state that the service never had.

use super::{moves, prune, standbys};
use crate::logic::{
    levels,
    plan::{Decision, PlanInput, PlannedCall, observations::CallKey},
    state::State,
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{
            COPY_OFTEN_MS, DEVICE_BACKUP_TURN_MS, DEVICE_BACKUPS_IN_ALL_MAX, DEVICE_BACKUPS_MAX,
        },
    },
    command::Command,
    volumes::{copies::Repository, volume::VolumeChange},
};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

/// A job for one volume. It occupies two nodes: the node of the volume, and the node that stores
/// the repository with the volume's backups. For a bucket, the leader acts as the repository's
/// node.
struct VolumeJob {
    repository: u64,
    volume: u64,
    nodes: [NodeId; 2],
    /// Set only if the job makes a backup. It determines the order in which the volumes of linked
    /// services are backed up, see `Repository::group_position`.
    group_and_position: Option<(u64, u32)>,
    queue: JobQueue,
}

impl VolumeJob {
    /// Returns the device that the job works for.
    fn device(&self, state: &State) -> Option<NodeId> {
        self.nodes.into_iter().find(|node| state.is_device(*node))
    }

    /// Returns the nodes on which the job takes its queue.
    fn occupied_nodes(&self, state: &State) -> [NodeId; 2] {
        self.device(state).map_or(self.nodes, |device| [device; 2])
    }
}

/// The devices that are making a backup.
#[derive(Default)]
struct DeviceTurns {
    all: BTreeSet<NodeId>,
    /// Those that have begun lately. A slow or hostile device cannot keep its turn for longer.
    recent: BTreeSet<NodeId>,
}

impl DeviceTurns {
    fn of(input: &PlanInput, jobs: &[VolumeJob]) -> DeviceTurns {
        let mut turns = DeviceTurns::default();
        for job in jobs.iter().filter(|job| job.group_and_position.is_some()) {
            if let Some(since) = input.observed.in_progress_since(CallKey::CopyVolume(job.volume))
                && let Some(device) = job.device(input.state)
            {
                turns.all.insert(device);
                if input.now.mono < since + DEVICE_BACKUP_TURN_MS {
                    turns.recent.insert(device);
                }
            }
        }
        turns
    }

    /// Whether a further device may begin a backup. `is_awaited` says that an update waits for it.
    fn has_room(&self, is_awaited: bool) -> bool {
        self.all.len() < DEVICE_BACKUPS_IN_ALL_MAX
            && (is_awaited || self.recent.len() < DEVICE_BACKUPS_MAX)
    }
}

/// A class of jobs that run one after the other. A node takes part in one job of each class at a
/// time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum JobQueue {
    Restore,
    Move,
    /// The backups between the old and the new task of an update.
    LastPass,
    /// Backups that an update waits for, or that are made every few minutes.
    UrgentBackup,
    Standby,
    RegularBackup,
}

impl JobQueue {
    /// Returns the queues whose running jobs keep a job of this queue from starting on the same
    /// node. Each queue lists itself, because a node runs only one job of each queue at a time.
    fn waits_for(self) -> &'static [JobQueue] {
        match self {
            // A user is waiting for the data, so a restore does not wait for any backup.
            JobQueue::Restore => &[JobQueue::Restore, JobQueue::Move],
            // A move lets running backups finish. No new ones start on its nodes meanwhile, see
            // `must_yield_to_move`.
            JobQueue::Move => &[
                JobQueue::Restore,
                JobQueue::Move,
                JobQueue::LastPass,
                JobQueue::UrgentBackup,
                JobQueue::RegularBackup,
            ],
            // A service is down until its backup ends.
            JobQueue::LastPass => &[JobQueue::LastPass],
            // These backups are needed within minutes, and the jobs of other queues can take hours.
            JobQueue::UrgentBackup => &[JobQueue::UrgentBackup],
            // These jobs unpack a volume's newest backup on a spare node, so that a failover is
            // quick. They must keep up with the backups.
            JobQueue::Standby => &[JobQueue::Standby],
            // Regular backups are the least urgent, so they yield to the jobs that users wait for.
            JobQueue::RegularBackup => {
                &[JobQueue::Restore, JobQueue::Move, JobQueue::RegularBackup]
            }
        }
    }
}

/// Starts the jobs that copy volume data, if they are due and may run now. Also starts the pruning
/// of old backups, and deletes the repositories that are no longer needed.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    end_overdue_waits(input, decisions);
    let mut jobs = due_jobs(input);

    // A node runs one job of each queue at a time, so find the queues that are occupied.
    let mut busy: BTreeSet<(JobQueue, NodeId)> = BTreeSet::new();
    for job in jobs.iter().filter(|job| is_being_copied(input, job.volume)) {
        busy.extend(job.occupied_nodes(input.state).map(|node| (job.queue, node)));
    }
    let mut turns = DeviceTurns::of(input, &jobs);

    // A repository cannot be pruned while a job uses it, including a backup of the volume whose
    // data has since been replaced. Nor may pruning delay the last pass of an update.
    let is_used = |repository| {
        let Some(backups) = input.state.repository(repository) else { return false };
        backups.replaced_volume.is_some_and(|volume| is_being_copied(input, volume))
            || input.state.expects_last_pass(backups.volume_name())
            || jobs
                .iter()
                .any(|job| job.repository == repository && is_being_copied(input, job.volume))
    };
    let being_pruned = prune::decide(input, is_used, decisions);

    jobs.retain(|job| job.nodes.iter().all(|node| input.is_node_alive(*node)));
    let (of_servers, of_devices) = split_by_device(input, &jobs);
    start(input, &of_servers, None, being_pruned, &mut busy, decisions);
    for DeviceBackups { device, is_awaited, jobs } in of_devices {
        if (turns.all.contains(&device) || turns.has_room(is_awaited))
            && start(input, &jobs, Some(device), being_pruned, &mut busy, decisions)
        {
            turns.all.insert(device);
            turns.recent.insert(device);
        }
    }
    delete_obsolete_repositories(input, being_pruned, decisions);
}

/// The backups that are due on one device.
struct DeviceBackups<'a> {
    device: NodeId,
    /// An update waits for one of them.
    is_awaited: bool,
    jobs: Vec<&'a VolumeJob>,
}

/// Separates the backups of each device from all other `jobs`. The devices whose updates wait come
/// first, and then those that have waited longest.
fn split_by_device<'a>(
    input: &PlanInput,
    jobs: &'a [VolumeJob],
) -> (Vec<&'a VolumeJob>, Vec<DeviceBackups<'a>>) {
    let state = input.state;
    let (mut others, mut of_devices) = (Vec::new(), Vec::new());
    let mut positions = BTreeMap::new();
    let awaited_volumes = state.awaited_volumes();
    for job in jobs {
        let Some(device) = job.group_and_position.and_then(|_| job.device(state)) else {
            others.push(job);
            continue;
        };
        let position = *positions.entry(device).or_insert_with(|| {
            of_devices.push(DeviceBackups { device, is_awaited: false, jobs: Vec::new() });
            of_devices.len() - 1
        });
        let backups = &mut of_devices[position];
        backups.jobs.push(job);
        backups.is_awaited |= state.volume_by_number(job.volume).is_some_and(|(name, _)| {
            awaited_volumes.contains(name)
                || state.is_awaited_in_turn(name, input.cluster_time_ms())
        });
    }
    of_devices.sort_by_key(|backups| !backups.is_awaited);
    (others, of_devices)
}

/// Starts those of `jobs` that may run now, and adds their queues to `busy`. The jobs are the
/// backups of `device`, or else all other jobs. Returns whether any has started.
fn start(
    input: &PlanInput,
    jobs: &[&VolumeJob],
    device: Option<NodeId>,
    being_pruned: Option<u64>,
    busy: &mut BTreeSet<(JobQueue, NodeId)>,
    decisions: &mut Vec<Decision>,
) -> bool {
    let decisions_before = decisions.len();
    let may_start = |job: &&VolumeJob| {
        let is_backup = job.group_and_position.is_some();
        let may_be_pruned = being_pruned == Some(job.repository)
            || (is_backup && prune::may_old_leader_be_pruning(input, job.repository));
        !may_be_pruned
            && !must_yield_to_move(input.state, job)
            && input.observed.may_call(CallKey::CopyVolume(job.volume), input.now.mono)
    };
    let batches = batches(input, jobs, device);
    for batch in &batches {
        // The most urgent job of a batch takes the others along.
        let Some(queue) = batch.iter().map(|job| job.queue).min() else { continue };
        let nodes = || batch.iter().flat_map(|job| job.occupied_nodes(input.state));
        let is_blocked =
            nodes().any(|node| queue.waits_for().iter().any(|it| busy.contains(&(*it, node))));
        if is_blocked || must_wait_for_group(batch, &batches) || !batch.iter().all(may_start) {
            continue;
        }
        busy.extend(nodes().map(|node| (queue, node)));
        decisions.push(Decision::Call(match batch[..] {
            [&VolumeJob { repository, volume, .. }] => {
                PlannedCall::CopyVolume { repository, volume }
            }
            _ => PlannedCall::BackUpTogether(
                batch.iter().map(|job| (job.repository, job.volume)).collect(),
            ),
        }));
    }
    decisions.len() > decisions_before
}

/// Lets the updates continue that have waited for a best-effort backup as long as they may.
fn end_overdue_waits(input: &PlanInput, decisions: &mut Vec<Decision>) {
    for backup in input.state.update_backups() {
        if let Some((since_ms, limit_ms)) = input.state.limited_wait_ms(backup)
            && input.waited_ms(since_ms) >= limit_ms
        {
            let change = VolumeChange::BackupOverdue { name: backup.volume.clone(), since_ms };
            decisions.push(Decision::Propose(Command::Volume(change)));
        }
    }
}

/// Divides `jobs` into batches that start together, in the order of their first jobs. Backups are
/// in one batch if a service writes to both volumes, or if a chain of such services connects them.
/// Every other job is alone. `device` is set if the jobs are the backups of that device.
fn batches<'a>(
    input: &PlanInput,
    jobs: &[&'a VolumeJob],
    device: Option<NodeId>,
) -> Vec<Vec<&'a VolumeJob>> {
    let state = input.state;
    let mut batches: Vec<Vec<&VolumeJob>> = jobs.iter().map(|job| vec![*job]).collect();
    if jobs.len() < 2 || !state.allows(levels::SHARED_PAUSES) {
        return batches;
    }
    // Without a pause there is nothing to share, and nothing may wait for a backup that is already
    // running, or for a large first one.
    let may_share_pause = |job: &VolumeJob, name: &str| {
        job.group_and_position.is_some()
            && !is_being_copied(input, job.volume)
            && state.volume_backup_options(name).pause_ms > 0
            && state.repository(job.repository).is_some_and(|it| it.is_large.is_none())
    };
    // Older versions count too, because they still run during the backup before an update.
    let nodes = match device {
        Some(device) => vec![device],
        None => state.servers().map(|it| it.id).collect(),
    };
    let running = nodes
        .into_iter()
        .flat_map(|node| state.tasks.on(node))
        .filter_map(|task| state.spec_on_node_of(task));
    for spec in state.services.values().map(|service| Cow::Borrowed(service.spec())).chain(running)
    {
        let written = spec.writable_mounts();
        let is_written = |job: &&VolumeJob| {
            written.iter().any(|name| {
                state.volume(name).is_some_and(|volume| volume.number == job.volume)
                    && may_share_pause(job, name)
            })
        };
        let Some(first) = batches.iter().position(|it| it.iter().any(is_written)) else { continue };
        let others = batches.extract_if(first + 1.., |batch| batch.iter().any(is_written));
        let others = Vec::from_iter(others.flatten());
        batches[first].extend(others);
    }
    batches
}

fn is_being_copied(input: &PlanInput, volume: u64) -> bool {
    input.observed.is_in_progress(CallKey::CopyVolume(volume))
}

/// Returns whether the backups in `batch` must let another of the `batches` go first.
///
/// The volumes of linked services form a group, and are backed up in the order of their positions
/// in it. A batch has the position of its earliest job. Jobs other than backups have none.
fn must_wait_for_group(batch: &[&VolumeJob], batches: &[Vec<&VolumeJob>]) -> bool {
    let position_of =
        |batch: &[&VolumeJob]| batch.iter().filter_map(|job| job.group_and_position).min();
    let Some((group, position)) = position_of(batch) else { return false };
    let mut positions = batches.iter().filter_map(|other| position_of(other));
    positions.any(|(other_group, other_position)| other_group == group && other_position < position)
}

/// Returns whether `job` is a backup on either node of a volume move. It would delay the move's
/// next step, and the services might be down until the move ends.
fn must_yield_to_move(state: &State, job: &VolumeJob) -> bool {
    let Some(moving) = state.moving() else { return false };
    let is_backup = job.group_and_position.is_some();
    is_backup && (job.nodes.contains(&moving.from) || job.nodes.contains(&moving.to))
}

/// Deletes the backup repositories that are marked as obsolete, once no job can be writing to them.
/// `under_maintenance` is the repository that is being pruned or moved to another node, if any.
fn delete_obsolete_repositories(
    input: &PlanInput,
    under_maintenance: Option<u64>,
    decisions: &mut Vec<Decision>,
) {
    for (number, repository) in input.state.repositories() {
        if !repository.is_obsolete
            || under_maintenance == Some(number)
            || is_being_copied(input, repository.volume)
        {
            continue;
        }
        // Moving a repository copies it into a new one that has no name yet. The copying may go on
        // after the move was cancelled, so keep the new one until all maintenance has ended.
        let is_destination_of_move = repository.name.is_empty();
        if is_destination_of_move && under_maintenance.is_some() {
            continue;
        }
        let call = match repository.node() {
            // A node deletes a repository with the same call as a volume, and needs only its
            // number.
            Some(node) if input.is_node_alive(node) => {
                PlannedCall::DeleteVolume { node, name: None, number }
            }
            Some(_) => continue,
            None => PlannedCall::DeleteFromBucket(number),
        };
        if input.observed.may_call(call.key(), input.now.mono) {
            decisions.push(Decision::Call(call));
        }
    }
}

/// Returns all jobs that are due, the most urgent first: the next step of a volume move, restores,
/// updates of standby copies, and then backups. Users are waiting for the first two.
fn due_jobs(input: &PlanInput) -> Vec<VolumeJob> {
    let jobs = move_job(input)
        .into_iter()
        .chain(restore_jobs(input))
        .chain(standby_jobs(input))
        .chain(backup_jobs(input));
    jobs.filter(|job| input.state.is_volume_usable(job.volume)).collect()
}

/// Returns the job for the next step of the running volume move, if that step may begin.
fn move_job(input: &PlanInput) -> Option<VolumeJob> {
    let moving = input.state.moving()?;
    if !moves::is_ready(input.state, moving) {
        return None;
    }
    let next_volume = moving.next_volume()?;
    Some(VolumeJob {
        repository: next_volume.repository,
        volume: next_volume.new,
        nodes: moves::nodes_for_current_step(moving),
        group_and_position: None,
        queue: JobQueue::Move,
    })
}

/// Returns a job for each new volume that has yet to be filled from a backup.
///
/// A restore writes into a new volume, which gets the old volume's name only once it is complete.
/// Until then, `trashed_volumes` lists it among the deleted volumes, but with a `restore_source`.
fn restore_jobs(input: &PlanInput) -> impl Iterator<Item = VolumeJob> {
    let state = input.state;
    let leader = input.me;
    state.trashed_volumes().filter(|volume| !volume.is_expired).filter_map(move |volume| {
        // `is_filled` means that the data has been restored already.
        let repository =
            volume.restore_source.as_ref().filter(|source| !source.is_filled)?.repository;
        let nodes = [volume.record.node, state.repository(repository)?.node().unwrap_or(leader)];
        Some(VolumeJob {
            repository,
            volume: volume.record.number,
            nodes,
            // This field orders the backups of related volumes. Restores need no order.
            group_and_position: None,
            queue: JobQueue::Restore,
        })
    })
}

/// Returns a job for each standby that should unpack a newer backup. A standby is a spare volume
/// on another node. It has the newest backup already unpacked, so that a failover is quick.
fn standby_jobs(input: &PlanInput) -> impl Iterator<Item = VolumeJob> {
    let state = input.state;
    let leader = input.me;
    state.standbys().filter_map(move |(_, standby)| {
        let repository = standbys::repository_to_unpack(input, standby)?;
        let nodes = [standby.node, state.repository(repository)?.node().unwrap_or(leader)];
        Some(VolumeJob {
            repository,
            volume: standby.number,
            nodes,
            group_and_position: None,
            queue: JobQueue::Standby,
        })
    })
}

/// Returns a job for each backup that has been requested and can be written now, in the order
/// in which they should run.
fn backup_jobs(input: &PlanInput) -> impl Iterator<Item = VolumeJob> {
    let state = input.state;
    let leader = input.me;
    let now_ms = input.cluster_time_ms();
    let repositories = repositories_due_for_backup(input);

    // The volumes of related services form a group, and are backed up in a fixed order. Collect
    // (group, position in that order) for each backup that a service update is waiting for.
    let awaited_volumes = state.awaited_volumes();
    let awaited_positions: Vec<_> = repositories
        .iter()
        .filter(|(_, repository)| awaited_volumes.contains(repository.volume_name()))
        .map(|(_, repository)| repository.group_position)
        .collect();

    // `number` is the repository's id.
    repositories.into_iter().filter_map(move |(number, repository)| {
        let (name, volume) = state.volume_by_number(repository.volume)?;
        // A request may be left from before the volume came to this node.
        if !state.may_add_to(volume, repository) {
            return None;
        }

        // A backup that is made every few minutes cannot wait behind a job that takes hours. But
        // the first backup copies all data and may take long itself, so it does not count.
        let has_earlier_backup = repository.newest.is_some();
        let is_frequent = has_earlier_backup && is_backed_up_often(state, name);

        // A large first backup takes hours, so it leaves its group, and the others do not wait for
        // it. The repository's number is that of no volume, and so of no other group.
        let (group, position) =
            if repository.is_large.is_some() { (number, 0) } else { repository.group_position };

        // An update waits for this backup, or for a later one in the same group.
        let delays_update = awaited_positions.iter().any(|&(awaited_group, awaited_position)| {
            awaited_group == group && awaited_position >= position
        });
        let queue = if state.is_in_last_pass(name) {
            JobQueue::LastPass
        } else if is_frequent || delays_update || state.is_awaited_in_turn(name, now_ms) {
            JobQueue::UrgentBackup
        } else {
            JobQueue::RegularBackup
        };

        // A repository in a bucket has no node, so the leader serves it.
        let nodes = [volume.node, repository.node().unwrap_or(leader)];
        Some(VolumeJob {
            repository: number,
            volume: volume.number,
            nodes,
            group_and_position: Some((group, position)),
            queue,
        })
    })
}

/// Returns whether the volume `name` is scheduled for a backup at least every `COPY_OFTEN_MS`.
fn is_backed_up_often(state: &State, name: &str) -> bool {
    state.volume_backup_options(name).every_ms.is_some_and(|every| every <= COPY_OFTEN_MS)
}

/// Returns the repositories, with their numbers, in which a backup has been requested and can be
/// written now.
fn repositories_due_for_backup<'a>(input: &PlanInput<'a>) -> Vec<(u64, &'a Repository)> {
    // Skip the repositories that are being deleted or moved.
    let mut due: Vec<_> = input
        .state
        .repositories()
        .filter(|(_, it)| it.is_due && !it.is_obsolete && it.moves_to.is_none())
        .collect();

    // A repository allows only one writer. If the volume's data was replaced, for example by a
    // restore, a backup of the old data may still be writing to it.
    due.retain(|(_, repository)| {
        !repository
            .replaced_volume
            .is_some_and(|replaced_volume| is_being_copied(input, replaced_volume))
    });

    // Serve the longest waiting first, so that frequent backups of one volume cannot starve the
    // others.
    due.sort_by_key(|(_, repository)| repository.changed_ms);
    due
}
