//! Reports in `disco status` all data that lacks a sound and recent backup. A *problem* is a fault
//! that needs the user's attention, and a *note* is a less urgent remark.
//!
//! A *repository* holds the backups of one volume, as in restic. It is in the bucket or local
//! folder that the project's configuration file, cluster.js, names. By default it is on another
//! node.

use super::{
    backup_schedule::{uses_own_disk, volumes_to_back_up},
    due_backups, on_loss, prune, standbys,
};
use crate::logic::{
    plan::PlanInput,
    state::{HOUR_MS, State, bounded, rough_duration},
};
use disco_model::{
    base::{limits::EVENT_TEXT_BYTES_MAX, shell, units::duration},
    problem::Problem,
    projects::secret::SecretName,
    services::service::service_of_one_off,
    volumes::{
        copies::{Repository, RepositoryLocation},
        volume::VolumeRecord,
    },
};
use std::collections::BTreeSet;

/// The status has at most this many notes in each of three groups: faults of single volumes'
/// backups, backups deleted for space, and standbys.
const NOTES_MAX: usize = 8;
/// How long the status mentions damaged backups after the volume has been backed up again.
const DAMAGE_NOTED_MS: u64 = 7 * 24 * HOUR_MS;
/// A pause of this length is noticed by the users of a service.
const LONG_PAUSE_MS: u64 = 2_000;
const TOO_MANY_REPOSITORIES: &str = "the cluster has reached its limit of backup repositories; `disco volume forget` deletes old ones";

/// Checks whether a volume that should be backed up every `every_ms` is overdue. Returns `None` if
/// it is not, `Some(None)` if it is overdue and has no backup at all, and otherwise the age of its
/// newest backup in milliseconds.
///
/// A delay of half a period is tolerated, but at least 1 hour and at most 12 hours. A failed backup
/// into a local folder is overdue at once, because the folder's disk is probably missing and needs
/// a person's attention.
fn overdue(
    input: &PlanInput,
    name: &str,
    volume: &VolumeRecord,
    every_ms: u64,
) -> Option<Option<u64>> {
    let newest = input
        .state
        .regular_backups(name, volume)
        .filter_map(Repository::current)
        .map(|backup| backup.at_ms)
        .max();
    // Measure the age with the cluster's clock. A timer kept by the leader would begin again at
    // zero when the leader restarts, which would hide the problem.
    let age_ms = input.cluster_time_ms().saturating_sub(newest.unwrap_or(volume.created_ms));
    let late_after_ms = every_ms.saturating_add((every_ms / 2).clamp(HOUR_MS, 12 * HOUR_MS));
    if input.state.is_on_device(volume) {
        return is_overdue_on_device(input, volume, late_after_ms).then(|| newest.map(|_| age_ms));
    }
    let has_folder_backup_failed = input.state.backup_folder_for(name).is_some()
        && input
            .state
            .last_attempted_repository(volume)
            .is_some_and(|last| last.is_in_folder() && last.failures > 0);
    let is_overdue = has_folder_backup_failed || age_ms >= late_after_ms;
    if !is_overdue {
        return None;
    }
    Some(if newest.is_some() { Some(age_ms) } else { None })
}

/// Whether the volume's device has been online for `late_after_ms` without a backup. A device that
/// has just returned first gets time for its turn, unless its last attempt has failed.
fn is_overdue_on_device(input: &PlanInput, volume: &VolumeRecord, late_after_ms: u64) -> bool {
    let state = input.state;
    let now_ms = input.cluster_time_ms();
    let has_just_returned =
        state.nodes.get(&volume.node).is_some_and(|device| now_ms < device.since_ms + HOUR_MS);
    let has_failed = state.last_attempted_repository(volume).is_some_and(|last| last.failures > 0);
    now_ms.saturating_sub(state.online_without_backup_since_ms(volume)) >= late_after_ms
        && (has_failed || !has_just_returned)
}

/// Returns the error of the latest attempt to back up the volume, if that attempt has failed.
///
/// Without a bucket or folder, the first automatic backup of a volume has a size limit. So a large
/// volume also has an error here, until an administrator requests its first backup.
fn last_failure<'a>(input: &'a PlanInput, volume: &VolumeRecord) -> Option<&'a str> {
    input
        .state
        .last_attempted_repository(volume)
        .filter(|last| last.failures > 0)
        .map(|last| last.problem.as_str())
        .filter(|reason| !reason.is_empty())
}

/// Returns a status note if the volume's newest backup is in a damaged repository, or if damage to
/// older backups was found recently.
fn damage(input: &PlanInput, name: &str, volume: &VolumeRecord) -> Option<String> {
    let repositories = || {
        input
            .state
            .repositories_of(volume.number)
            .map(|(_, backups)| backups)
            .filter(|backups| backups.newest.is_some())
    };
    let found_ms = repositories().filter_map(|backups| backups.damaged_ms).max()?;
    let with_newest_backup = repositories().max_by_key(|backups| backups.at_ms())?;
    if with_newest_backup.damaged_ms.is_some() {
        return Some(format!(
            "the newest backup of volume {name} may be damaged: `disco volume backup {}` \
             makes a new one",
            shell::word(&name)
        ));
    }
    let is_recent = input.cluster_time_ms() < found_ms.saturating_add(DAMAGE_NOTED_MS);
    is_recent.then(|| {
        format!(
            "older backups of volume {name} may be damaged: `disco volume backups {}` shows \
             which",
            shell::word(&name)
        )
    })
}

fn unverified(state: &State, name: &str, volume: &VolumeRecord) -> Option<String> {
    state.unverified_since_ms(volume.number)?;
    Some(format!(
        "the newest backup of volume {name} is not verified, because it could not be read back \
         from its bucket: run `disco volume backup {}` to read all of it",
        shell::word(&name)
    ))
}

/// Whether the cluster has another server, a folder or a bucket for the volume's backups, even if
/// that cannot accept backups now.
fn has_backup_destination(input: &PlanInput, name: &str) -> bool {
    let state = input.state;
    state.volume(name).is_some_and(|volume| state.is_on_device(volume))
        || !state.has_one_server()
        || state.configured_backup_location(name).is_some()
}

/// Adds a problem for each volume whose backup is overdue, for each volume whose newest backup has
/// lost most of the data, and for each backup bucket whose access key is missing.
pub(in crate::logic::plan) fn problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    add_overdue_backups(input, problems);
    add_overdue_backups_on_own_disk(input, problems);
    problems.extend(shrunken_volumes(input.state, false));
    add_missing_bucket_keys(input.state, problems);
}

/// Adds a problem for each volume whose backup is overdue, with the reason if it is known.
fn add_overdue_backups(input: &PlanInput, problems: &mut Vec<Problem>) {
    let state = input.state;
    for (name, volume, every_ms) in
        volumes_to_back_up(input).filter(|(name, ..)| has_backup_destination(input, name))
    {
        let Some(age_ms) = overdue(input, name, volume, every_ms) else { continue };

        // Explain the delay. `location` is the node, folder or bucket that should store the backup.
        let runs_tasks_without_backups =
            |node| state.takes_tasks(node) && !state.takes_backups(node);
        // A device's own failure is the usual reason, and needs no search through all nodes.
        if state.is_on_device(volume)
            && let Some(failure) = last_failure(input, volume)
        {
            problems.push(Problem::CopyOverdue {
                volume: name.into(),
                age_ms,
                why: Some(failure.into()),
            });
            continue;
        }
        let reason = match state.next_backup_location(name, volume) {
            Some(location) if state.has_or_can_create_repository(volume, &location) => {
                last_failure(input, volume)
            }
            Some(_) => Some(TOO_MANY_REPOSITORIES),
            // Two kinds of nodes run tasks but get no backups. A volunteer is a machine lent by an
            // outsider, who must not see the data. A node with a `disk` share gives the cluster
            // only a part of its disk, which backups could fill.
            None if state.servers().any(runs_tasks_without_backups) => Some(
                "no other node is ready, and volunteers and nodes with a `disk` share do not \
                     store backups",
            ),
            None => Some("no other node is ready"),
        };
        problems.push(Problem::CopyOverdue {
            volume: name.into(),
            age_ms,
            why: reason.map(str::to_owned),
        });
    }
}

/// Adds a problem for each volume of a single server whose backup on that server's own disk has
/// been due for days. Nobody has asked for these backups, so the problem says how to end them.
fn add_overdue_backups_on_own_disk(input: &PlanInput, problems: &mut Vec<Problem>) {
    let state = input.state;
    for (name, volume, every_ms) in volumes_to_back_up(input) {
        if !due_backups::is_overdue(input, name, volume, every_ms) {
            continue;
        }
        let cause = match state.last_attempted_repository(volume) {
            _ if let Some(failure) = last_failure(input, volume) => failure,
            Some(last) if last.is_due && last.failures > 0 => {
                "the last attempt has failed, and the next one has not finished"
            }
            Some(last) if last.is_due => "the next backup has not finished",
            _ if !state
                .has_or_can_create_repository(volume, &RepositoryLocation::Node(volume.node)) =>
            {
                TOO_MANY_REPOSITORIES
            }
            _ => "the next backup has not begun",
        };
        let newest = state.current_backup(volume.number);
        problems.push(Problem::CopyOverdue {
            volume: name.into(),
            age_ms: newest.map(|(_, backup)| input.cluster_time_ms().saturating_sub(backup.at_ms)),
            why: Some(format!("{cause}; if the volume needs no backups, give it `backup: false`")),
        });
    }
}

/// Reports each volume that has lost most of its data, for example through an accidental deletion.
/// A repository remembers the last backup before such a loss, and protects it from pruning. The
/// report lasts while the newest backup is much smaller than that one.
///
/// What only the scheduled backups on a server's own disk have noticed is a note, and not a
/// problem. `as_notes` selects these volumes, or else all others.
fn shrunken_volumes(state: &State, as_notes: bool) -> impl Iterator<Item = Problem> {
    let active = state.repositories().filter(|(_, backups)| !backups.is_obsolete);
    active.filter_map(move |(_, backups)| {
        let before_shrinking = backups.last_before_data_loss.as_ref()?;
        let (number, backup) = state.current_backup(backups.volume)?;
        let is_note = state.repository(number)?.unscheduled_bytes.is_some();
        (is_note == as_notes && backup.has_lost_most_of(before_shrinking)).then(|| {
            Problem::VolumeShrunk {
                volume: backups.volume_name().into(),
                bytes: backup.bytes,
                had_bytes: before_shrinking.bytes,
                snapshot: before_shrinking.snapshot.clone(),
            }
        })
    })
}

/// Adds a problem for each project whose backup bucket needs an access key that is not among
/// the cluster's secrets.
fn add_missing_bucket_keys(state: &State, problems: &mut Vec<Problem>) {
    for project in state.projects() {
        let Some(bucket) =
            state.script_of(project).and_then(|script| script.backups.as_ref()?.bucket.as_ref())
        else {
            continue;
        };
        let key = SecretName::new(project.clone(), &bucket.key);
        // A bucket needs no key if the nodes access it with their AWS role.
        if !bucket.uses_role()
            && !state.secrets.as_ref().is_some_and(|secrets| secrets.contains_key(&key))
        {
            problems.push(Problem::BucketKeyMissing {
                bucket: bucket.path.clone(),
                // This message tells the user how to set the secret.
                why: key.missing(),
            });
        }
    }
}

/// Returns the status notes about backups: findings that users should know of, but that are not
/// urgent enough to be problems.
pub fn notes(input: &PlanInput) -> Vec<String> {
    let state = input.state;
    let (with_destination, without_destination): (Vec<_>, Vec<_>) =
        volumes_to_back_up(input).partition(|(name, ..)| has_backup_destination(input, name));

    // Damaged or unverified backups, and failed ones that are not urgent yet.
    let mut notes = notes_about_single_volumes(input);
    notes.extend(prune::space_notes(input).take(NOTES_MAX));
    // What would prevent or slow down an automatic restore after the loss of a node.
    notes.extend(on_loss::notes(input));
    notes.extend(standbys::notes(input).take(NOTES_MAX));
    // Volumes whose backups have nowhere to go, protect less than it seems, or have not begun.
    note_missing_destinations(state, &without_destination, &mut notes);
    note_weak_destinations(state, &with_destination, &mut notes);
    note_pending_first_backups(input, &with_destination, &mut notes);
    // Files and folders that the backups leave out.
    note_omitted_files(state, &mut notes);
    note_bind_mounts(state, &mut notes);
    notes
}

/// A volume that should be backed up: its name, its record, and the milliseconds between backups.
type ScheduledVolume<'a> = (&'a str, &'a VolumeRecord, u64);

/// Returns at most `NOTES_MAX` notes, each about one volume: it has shrunk, or its backup has
/// failed, is damaged or unverified, cannot be pruned, or pauses its services for long.
fn notes_about_single_volumes(input: &PlanInput) -> Vec<String> {
    let state = input.state;
    let scheduled = Vec::from_iter(volumes_to_back_up(input).filter(|(name, volume, _)| {
        has_backup_destination(input, name) || uses_own_disk(input, name, volume)
    }));

    // Skip overdue backups, which are already reported as problems.
    let not_overdue = scheduled.iter().filter(|(name, volume, every_ms)| {
        if has_backup_destination(input, name) {
            overdue(input, name, volume, *every_ms).is_none()
        } else {
            !due_backups::is_overdue(input, name, volume, *every_ms)
        }
    });
    let failed = not_overdue.filter_map(|(name, volume, _)| {
        Some(format!("volume {name} was not backed up: {}", last_failure(input, volume)?))
    });
    let damaged = state.volumes().filter_map(|(name, volume)| damage(input, name, volume));
    let unverified = state.volumes().filter_map(|(name, volume)| unverified(state, name, volume));
    let paused = scheduled
        .iter()
        .filter_map(|(name, volume, every_ms)| long_pause(state, name, volume, *every_ms));
    shrunken_volumes(state, true)
        .map(|shrunken| shrunken.to_string())
        .chain(failed)
        .chain(damaged)
        .chain(unverified)
        .chain(prune::notes(input))
        .chain(paused)
        .take(NOTES_MAX)
        .collect()
}

/// Adds one note that lists all volumes or paths in `names`, unless there are none.
fn add_list_note(notes: &mut Vec<String>, names: &[&str], finding: &str, advice: &str) {
    if !names.is_empty() {
        let names = bounded(&names.join(", "), EVENT_TEXT_BYTES_MAX);
        notes.push(format!("{finding} ({names}): {advice}"));
    }
}

/// Adds notes about `volumes`, which have no second node, folder or bucket to be backed up to.
///
/// Several projects can share a cluster. The one that created the cluster is the "first project",
/// and the backup destination in its cluster.js is the default for the others. If such a default
/// exists but is not in effect yet, the note advises applying that file again. Otherwise it advises
/// adding a destination.
fn note_missing_destinations(state: &State, volumes: &[ScheduledVolume], notes: &mut Vec<String>) {
    let first_project_options = state.script.backups.as_deref();
    let has_cluster_default = |name: &&str| {
        let project = state.project_of_volume(name);
        state
            .inherited_backup_location(
                &project,
                state.project_backup_options(name),
                first_project_options,
            )
            .is_some()
    };
    let (with_default, without_default): (Vec<_>, Vec<_>) =
        volumes.iter().map(|(name, ..)| *name).partition(has_cluster_default);
    add_list_note(
        notes,
        &with_default,
        "some volumes do not use the cluster's backup destination yet",
        "run `disco apply` in the first project's folder to start using it",
    );
    add_list_note(
        notes,
        &without_default,
        "some volumes have no backup outside their server",
        "add a node, or name a bucket or a second disk in the project's cluster.js, as in \
         `cluster.backups({ to: \"s3://BUCKET\" })`",
    );
}

/// Adds notes about those `volumes` whose backups protect less than the user may think.
fn note_weak_destinations(state: &State, volumes: &[ScheduledVolume], notes: &mut Vec<String>) {
    note_backups_on_own_node(state, volumes, notes);
    note_abandoned_backup_folders(state, volumes, notes);
}

/// Adds a note about those `volumes` whose backups would be lost with their node, because
/// `cluster.backups({ to: FOLDER })` sends them to a local folder. The note advises removing `to`,
/// which sends the backups to another node.
fn note_backups_on_own_node(state: &State, volumes: &[ScheduledVolume], notes: &mut Vec<String>) {
    let has_other_node = !state.has_one_server();
    let mut names = Vec::new();
    for &(name, volume, _) in volumes {
        if has_other_node && !state.is_on_device(volume) && state.backup_folder_for(name).is_some()
        {
            names.push(name);
        }
    }
    add_list_note(
        notes,
        &names,
        "some volumes are backed up only on their own node",
        "without `to` in `cluster.backups()`, their backups survive the loss of that node",
    );
}

/// Adds a note about those `volumes` that used to be backed up to a local folder, and are now
/// backed up to another node. The folder gets no new backups, and the new backups would be lost
/// with the whole cluster. So the note recommends a bucket.
fn note_abandoned_backup_folders(
    state: &State,
    volumes: &[ScheduledVolume],
    notes: &mut Vec<String>,
) {
    let mut names = Vec::new();
    for &(name, volume, _) in volumes {
        let goes_to_other_node = state.configured_backup_location(name).is_none();
        if goes_to_other_node
            && state.repositories_of(volume.number).any(|(_, backups)| backups.is_in_folder())
        {
            names.push(name);
        }
    }
    add_list_note(
        notes,
        &names,
        "some volumes are now backed up to another node, so their backups in a folder are no \
         longer updated",
        "only a bucket survives both the loss of one node and the loss of all nodes",
    );
}

/// Adds a note about those `volumes` whose first backup is still to come. Overdue and failed
/// backups are reported elsewhere.
fn note_pending_first_backups(
    input: &PlanInput,
    volumes: &[ScheduledVolume],
    notes: &mut Vec<String>,
) {
    let mut pending = Vec::new();
    for &(name, volume, every_ms) in volumes {
        let has_backup =
            input.state.regular_backups(name, volume).any(|backups| backups.current().is_some());
        if !has_backup
            && overdue(input, name, volume, every_ms).is_none()
            && last_failure(input, volume).is_none()
        {
            pending.push(name);
        }
    }
    add_list_note(
        notes,
        &pending,
        "the data of some volumes has no backup yet",
        "wait for the scheduled backup, or run `disco volume backup NAME` now",
    );
}

/// Adds notes about files that backups leave out: device files, and data that was not taken over
/// when the user migrated a Docker Compose stack to this cluster.
fn note_omitted_files(state: &State, notes: &mut Vec<String>) {
    // A volume contains device files if its backup had to skip some (`lacks_devices`).
    let with_devices = state.volumes().filter(|(_, volume)| {
        let facts = state.current_backup(volume.number).and_then(|(_, backup)| backup.details);
        facts.is_some_and(|facts| facts.lacks_devices.is_some())
    });
    add_list_note(
        notes,
        &Vec::from_iter(with_devices.map(|(name, _)| name)),
        "some volumes contain device files, which backups and moves leave out",
        "`find PATH -type b -o -type c` in the container lists them, and naming them in \
         `backup.skip` hides this note",
    );
    // During a migration from Docker, or after a return to it, Docker has a volume's current data.
    // The cluster's copy is then outdated, and gets no backups.
    let newer_in_docker = state.volumes_outdated_by_docker();
    add_list_note(
        notes,
        &Vec::from_iter(newer_in_docker.iter().map(String::as_str)),
        "Docker has newer data than some volumes, so these get no backups",
        "back it up by other means, or take it over with `disco up --from-docker`",
    );
    // `disco up --from-docker` (also called a "move") leaves read-only bind mounts, such as
    // `./nginx.conf`, on the former Docker host. They are in no volume, so no backup has them.
    let left_on_docker_host = state.paths_left_by_moves();
    add_list_note(
        notes,
        &left_on_docker_host.into_iter().collect::<Vec<_>>(),
        "a restore would lack files that a move from Docker has left on their server",
        "`disco up --send-files ./PATH` uploads yours in their place, and `cluster.volume(PATH, { \
         backup: false })` hides this note",
    );
}

/// Adds notes about writable bind mounts without backups. A bind mount is recorded as a volume, and
/// can be backed up, only if a single task writes to it.
fn note_bind_mounts(state: &State, notes: &mut Vec<String>) {
    let (with_one_writer, with_several_writers): (Vec<_>, Vec<_>) =
        bind_mounts_without_backup(state)
            .into_iter()
            .partition(|path| state.volume(path).is_some());
    add_list_note(
        notes,
        &with_one_writer,
        "bind mounts are not backed up",
        "`cluster.volume(PATH, { backup: true })` backs one up, and `false` hides this note",
    );
    add_list_note(
        notes,
        &with_several_writers,
        "folders that several tasks write to cannot be backed up",
        "`cluster.volume(PATH, { backup: false })` hides this note",
    );
}

/// Returns the writable bind mounts that are not backed up, except those for which cluster.js turns
/// backups off. Ignores one-off services, and services without tasks.
fn bind_mounts_without_backup(state: &State) -> BTreeSet<&str> {
    let mut folders = BTreeSet::new();
    for service in state.services.values() {
        let is_one_off = service_of_one_off(&service.name).is_some();
        if is_one_off || state.tasks_of(&service.name).next().is_none() {
            continue;
        }
        for (path, is_writable) in service.spec().host_paths() {
            if is_writable
                && !turns_backups_off(state, &service.name, path)
                && !is_backed_up(state, path)
            {
                folders.insert(path);
            }
        }
    }
    folders
}

/// Returns whether the project of `service` declares the bind mount `path` without a backup
/// interval, as in `cluster.volume(PATH, { backup: false })`.
fn turns_backups_off(state: &State, service: &str, path: &str) -> bool {
    let declared = state.project_backup_options(service).and_then(|options| options.declared(path));
    declared.is_some_and(|settings| settings.every_ms.is_none())
}

/// Returns whether the bind mount `path` is registered as a volume, and has a backup interval.
fn is_backed_up(state: &State, path: &str) -> bool {
    state.volume(path).is_some() && state.volume_backup_options(path).every_ms.is_some()
}

/// Returns a status note if the volume's newest backup paused its services for long enough that
/// users notice.
///
/// The leader spaces out backups that cause long pauses. `actual_interval_ms` is the resulting time
/// between two backups.
fn long_pause(
    state: &State,
    name: &str,
    volume: &VolumeRecord,
    actual_interval_ms: u64,
) -> Option<String> {
    let (_repository, backup) = state.current_backup(volume.number)?;
    let details = backup.details?;
    if details.paused_ms < LONG_PAUSE_MS {
        return None;
    }
    let settings = state.volume_backup_options(name);
    let whole_seconds_ms = details.paused_ms / 1000 * 1000;
    let pause = duration(whole_seconds_ms);
    let limit = duration(settings.pause_ms);
    // Mention the actual interval, unless the user has asked for one at least as long.
    let interval_remark = match settings.every_ms {
        Some(declared_interval_ms) if declared_interval_ms >= actual_interval_ms => String::new(),
        _ => format!(", so it is made only every {}", rough_duration(actual_interval_ms)),
    };
    let has_used_reflinks = details.is_cloned;
    let remedy = if has_used_reflinks {
        ""
    } else {
        "; on XFS or btrfs, the pause does not grow with the data"
    };
    Some(format!(
        "a backup of volume {name} pauses its services for about {pause} (`backup.pause` allows \
         {limit}){interval_remark}{remedy}"
    ))
}
