//! Shows volumes: which node has which data, and who uses it.
//!
//! The API calls backups "copies". A volume's `copies` has one entry for each repository, a place
//! that stores its backups.

use super::services::name_of;
use crate::terminal::{
    local_time,
    meter::ProgressBar,
    table::Table,
    text::{Paint, age, short, size},
};
use disco_model::{
    base::{per_node, shell, units::duration},
    problem::Problem,
    volumes::{copies::restore_command, disk::DiskStep, mirror::MirrorState},
};
use proto::{states::NodeState, v1};

/// Shows the progress of the work on one of these volumes. Until the leader reports any, shows only
/// `verb` and the names.
pub fn show_progress(meter: &ProgressBar, status: &v1::Status, verb: &str, names: &[&str]) {
    match status.copying.iter().find(|work| names.contains(&work.volume.as_str())) {
        Some(v1::VolumeProgress { volume, stage, done_bytes, bytes }) => {
            let total =
                if bytes >= done_bytes { format!(" of {}", size(*bytes)) } else { String::new() };
            meter.show(
                &format!("{stage} {volume}: {}{total}", size(*done_bytes)),
                Some((*done_bytes, *bytes)),
            );
        }
        None => meter.show(&format!("{verb} {}", names.join(", ")), None),
    }
}

/// Renders `disco volume ls`: a row for each volume, then those in the trash, and then removed
/// volumes of which only backups remain.
pub fn table(status: &v1::Status, now_ms: u64, paint: Paint) -> String {
    let mut table =
        Table::new(&["VOLUME", "NODE", "USED BY", "AGE", "NEWEST BACKUP", "VERIFIED", "NOTE"]);

    for volume in &status.volumes {
        let users =
            if volume.used_by.is_empty() { "-".to_owned() } else { volume.used_by.join(" ") };
        // "VERIFIED" is the age of the newest backup that was read back and checked.
        let verified =
            volume.copies.iter().map(|backups| backups.proved_ms).max().filter(|at_ms| *at_ms > 0);
        let verified =
            verified.map_or("-".to_owned(), |at_ms| format!("{} ago", age(now_ms, at_ms)));
        table.row(&[
            &volume.name,
            node_of(volume, status),
            &users,
            &age(now_ms, volume.made_ms),
            &newest_backup_cell(volume, status, now_ms),
            &verified,
            &volume_note(volume, status),
        ]);
    }

    // Data that no service can use: volumes that are in the trash, have been replaced, or are still
    // being imported. Their names may repeat, so they are shown with a number, like `data.3`.
    for volume in &status.given_up_volumes {
        let note = disk(volume)
            .into_iter()
            .chain([trash_note(volume, now_ms)])
            .collect::<Vec<_>>()
            .join("; ");
        table.row(&[
            &numbered(volume),
            node_of(volume, status),
            "-",
            &age(now_ms, volume.made_ms),
            "-",
            "-",
            &note,
        ]);
    }

    // Removed volumes of which only backups remain.
    for removed in &status.left_copies {
        let note = format!(
            "removed; its backups are deleted in {}, or by `disco volume forget {}`",
            age(removed.deleted_ms, now_ms),
            shell::word(&removed.name)
        );
        let backup = newest_backup_cell(removed, status, now_ms);
        table.row(&[&removed.name, "-", "-", "-", &backup, "-", &note]);
    }

    table.render(|h| paint.dim(h), |_, cell| cell.to_owned())
}

/// Describes the age and location of the volume's newest backup. If the volume's node is lost or
/// removed, ignores the backups on that node.
fn newest_backup_cell(volume: &v1::Volume, status: &v1::Status, now_ms: u64) -> String {
    let is_node_present =
        status.nodes.iter().any(|node| node.id == volume.node && !node.is(NodeState::Lost));
    let newest = if is_node_present { latest(volume) } else { newest_off_node_backup(volume) };
    newest.map_or("-".into(), |backups| {
        format!("{} ago on {}", age(now_ms, backups.at_ms), keeper_of(backups, status))
    })
}

/// Returns the NOTE column for a volume: the most important fact about its state.
///
/// The helpers return pieces of text. `disk`, `mirror` and `moves` describe the volume's cloud
/// disk, its live replica and its move to another node. `shrunk` warns that the volume has lost
/// most of its data, which is more urgent than a failed backup.
fn volume_note(volume: &v1::Volume, status: &v1::Status) -> String {
    let is_moving = !volume.moves_to.is_empty();
    let backup_error = problem(volume).map(|reason| format!("no new backup: {reason}"));

    // A volume with a cloud disk or a mirror does not depend on a single node.
    if volume.disk.is_some() {
        if is_moving {
            return moves(volume, status);
        }
        return disk(volume).into_iter().chain(backup_error).collect::<Vec<_>>().join("; ");
    }
    if volume.mirror.is_some() {
        let notes = mirror(volume, status).into_iter().chain(shrunk(volume).or(backup_error));
        return notes.collect::<Vec<_>>().join("; ");
    }

    let can_restore = newest_off_node_backup(volume).is_some();
    match status.nodes.iter().find(|node| node.id == volume.node) {
        None if can_restore && !volume.removed_device.is_empty() => format!(
            "`disco node restore {} --to NODE` restores the backup",
            shell::word(&volume.removed_device)
        ),
        // Being off is normal for a device.
        Some(node) if node.is(NodeState::Lost) && node.is_device() => {
            format!("{} is absent", node.name)
        }
        Some(node)
            if node.is(NodeState::Lost) && can_restore && per_node::is_per_node(&volume.name) =>
        {
            let name = shell::word(&node.name);
            format!("{name} is lost; `disco node restore {name} --to NODE` restores the backup")
        }
        None if can_restore => {
            format!(
                "its node is gone; `disco volume restore {}` restores the backup",
                shell::word(&volume.name)
            )
        }
        None => "its node was removed".to_owned(),
        Some(node) if node.is(NodeState::Lost) && can_restore => {
            format!(
                "{} is lost; `disco volume restore {}` restores the backup",
                node.name,
                shell::word(&volume.name)
            )
        }
        Some(node) if node.is(NodeState::Lost) => format!("{} is lost", node.name),
        Some(_) if is_moving => moves(volume, status),
        Some(_) => shrunk(volume).or(backup_error).unwrap_or_else(|| backup_note(volume, status)),
    }
}

/// Says why the volume's data is not safely backed up. If it is, names the standby node, if any.
fn backup_note(volume: &v1::Volume, status: &v1::Status) -> String {
    match latest(volume) {
        _ if volume.left_out => "not backed up, except by `disco volume backup`".into(),
        None => "its data has no backup yet".into(),
        Some(backups) if backups.of_other_data => "its data was replaced after this backup".into(),
        Some(backups) if backups.unverified_ms > 0 => "this backup is not verified".into(),
        Some(backups) if is_on_own_disk(volume, backups) => {
            "this backup would be lost with the volume's disk".into()
        }
        Some(_) => {
            standby(volume, status).map(|standby| format!("standby {standby}")).unwrap_or_default()
        }
    }
}

/// Says what happens next to a volume that is in the trash, was replaced, or is being imported.
/// `deleted_ms` is the time at which its data will be deleted, or 0 if no deletion is scheduled.
fn trash_note(volume: &v1::Volume, now_ms: u64) -> String {
    // `Some` is the time left until the deletion. `None` means that it is overdue or not scheduled.
    match volume.deleted_ms.checked_sub(now_ms) {
        Some(_) if volume.import.is_some() => "its data is still arriving".to_owned(),
        // Data that a backup has replaced is kept indefinitely, because it may be the newer one.
        None if volume.deleted_ms == 0 => format!(
            "replaced by a backup, which may be older; `disco volume restore {0}` brings this \
             data back, and `disco volume rm {0}` deletes it",
            shell::word(&numbered(volume))
        ),
        None => "its data is being deleted".to_owned(),
        // `age(remaining, 0)` formats the remaining time as a duration.
        Some(remaining) if volume.replaced => {
            format!("moved or replaced; this old data is deleted in {}", age(remaining, 0))
        }
        Some(remaining) => format!(
            "in the trash, deleted in {}; `disco volume restore {}`",
            age(remaining, 0),
            shell::word(&numbered(volume))
        ),
    }
}

/// Describes the volume's disk, if it has one: `disk vol-0a1b of 10GiB in eu-central-1a, attached`.
fn disk(volume: &v1::Volume) -> Option<String> {
    let v1::Disk { id, bytes, zone, state } = volume.disk.as_ref()?;
    let id = if id.is_empty() { String::new() } else { format!(" {id}") };
    Some(format!("disk{id} of {} in {zone}, {state}", size(*bytes)))
}

/// Whether a second node holds a mirror of the volume. Declaring `mirrors` is not enough.
pub fn has_mirror(volume: &v1::Volume) -> bool {
    volume.mirror.as_ref().is_some_and(|mirror| !mirror.node.is_empty())
}

/// Describes the mirror's state, like `in sync with n2`. `None` if the volume has no `mirrors`.
pub fn mirror(volume: &v1::Volume, status: &v1::Status) -> Option<String> {
    let v1::Mirror { node, state, percent, why: reason, .. } = volume.mirror.as_ref()?;
    let node = name_of(node, &status.nodes);
    Some(match percent {
        _ if state == MirrorState::InSync.as_str() => format!("in sync with {node}"),
        Some(percent) => format!("{node} is catching up ({percent} %)"),
        None => format!("{state}: {reason}"),
    })
}

/// Whether the volume can be read on its node. Does not check that the node answers.
pub fn is_usable(volume: &v1::Volume) -> bool {
    volume.disk.as_ref().is_none_or(|disk| disk.state == DiskStep::Ready.as_str())
        && volume.mirror.as_ref().is_none_or(|mirror| mirror.state != MirrorState::Waiting.as_str())
}

/// One backup of a volume.
pub struct ListedBackup<'a> {
    pub at_ms: u64,
    /// The id of the backup's snapshot, or the beginning of that id.
    pub snapshot: &'a str,
    pub place: &'a v1::VolumeCopies,
}

impl ListedBackup<'_> {
    /// Whether `id` names this backup. Either `id` or the listed id may be abbreviated.
    pub fn has_id(&self, id: &str) -> bool {
        self.snapshot.starts_with(id) || id.starts_with(self.snapshot)
    }

    /// Whether this backup is stored but not verified. The repository's `unverified_ms` is the time
    /// from which that applies, or 0 if it applies to no backup.
    pub fn is_unverified(&self) -> bool {
        (1..=self.at_ms).contains(&self.place.unverified_ms)
    }

    /// Names the backup in a message, like `the backup 4f1c09aa of 2026-12-21 03:12:40.518`.
    pub fn describe(&self) -> String {
        let time = local_time::written(self.at_ms, local_time::zone(self.at_ms));
        match self.snapshot {
            // A restored cluster knows only the backups that its cluster backup lists.
            disco_model::volumes::copies::LATEST => format!("a backup of {time} or later"),
            id => format!("the backup {} of {time}", short(id)),
        }
    }
}

/// Returns the last backup from before the volume lost most of its data. The cluster holds that
/// backup until the user accepts the loss.
pub fn backup_before_data_loss(volume: &v1::Volume) -> Option<ListedBackup<'_>> {
    copies(volume).into_iter().find(|backup| backup.at_ms == backup.place.held_ms)
}

/// Returns a warning if the volume has lost most of its data. The text is meant to follow the
/// volume's name.
pub fn shrunk(volume: &v1::Volume) -> Option<String> {
    // Warn only if a later backup of the same data exists, which shows the loss.
    let held = backup_before_data_loss(volume).filter(|held| {
        latest(volume).is_some_and(|newest| !newest.of_other_data && newest.at_ms > held.at_ms)
    })?;
    Some(format!(
        "has lost most of its data: if that is intended, as after a compaction, run `disco volume \
         accept {}`; otherwise {} brings it back",
        shell::word(&volume.name),
        restore_command(&volume.name, held.snapshot)
    ))
}

/// Returns a warning if the newest backup may not be the one that the user wants back: the volume
/// has lost most of its data, or its data was replaced after that backup.
pub fn doubt(volume: &v1::Volume) -> Option<String> {
    let replaced = format!(
        "has data that has since been replaced: `disco volume backups {}` lists all backups",
        shell::word(&volume.name)
    );
    let doubt = shrunk(volume).or(latest(volume)?.of_other_data.then_some(replaced))?;
    Some(format!("warning: the newest backup of {} {doubt}", volume.name))
}

/// How long the newest backup has paused the services.
pub fn pause(volume: &v1::Volume) -> Option<String> {
    latest(volume)?.paused_ms.map(duration)
}

/// Describes the volume's standby node, like `n3 is ready`.
fn standby(volume: &v1::Volume, status: &v1::Status) -> Option<String> {
    let state =
        if volume.standby_ready { "is ready" } else { "lacks the newest backup or an image" };
    (!volume.standby.is_empty())
        .then(|| format!("{} {state}", name_of(&volume.standby, &status.nodes)))
}

/// Says when the volume's backups would be deleted, for the prompt before its removal. The text is
/// empty or begins with `; `.
pub fn fate_of_backups(volume: &v1::Volume) -> String {
    let stay = volume.kept_ms > 0 && !copies(volume).is_empty();
    if stay {
        format!("; its backups are deleted after {}", age(volume.kept_ms, 0))
    } else {
        String::new()
    }
}

/// Describes, for each volume, the backups that would be lost with `node`, like `ALL backups of
/// volume data` or `some backups of volume data`.
pub fn backups_on<'a>(status: &'a v1::Status, node: &'a str) -> impl Iterator<Item = String> {
    let removed_volumes = &status.left_copies;
    status.volumes.iter().chain(removed_volumes).filter_map(move |volume| {
        let holders = || used_repositories(volume).map(|repository| repository.node.as_str());
        if !holders().any(|holder| holder == node) {
            return None;
        }
        let which = if holders().all(|holder| holder == node) { "ALL" } else { "some" };
        Some(format!("{which} backups of volume {}", volume.name))
    })
}

/// Returns the volume's backup repositories that contain a backup. `at_ms` is the time of a
/// repository's newest backup, or 0 if it has none.
fn used_repositories(volume: &v1::Volume) -> impl Iterator<Item = &v1::VolumeCopies> {
    volume.copies.iter().filter(|repository| repository.at_ms > 0)
}

/// Returns all of the volume's backups that the cluster lists, oldest first.
pub fn copies(volume: &v1::Volume) -> Vec<ListedBackup<'_>> {
    let mut all = Vec::new();
    for repository in used_repositories(volume) {
        // Each repository here has at least one backup. Its `at_ms` and `snapshot` describe the
        // newest one, and `earlier` lists the others. In a restored cluster, `earlier` may have the
        // newest one too, so filter it out to avoid listing it twice.
        let earlier = repository.earlier.iter().filter(|backup| backup.at_ms != repository.at_ms);
        all.extend(earlier.map(|backup| ListedBackup {
            at_ms: backup.at_ms,
            snapshot: &backup.snapshot,
            place: repository,
        }));
        all.push(ListedBackup {
            at_ms: repository.at_ms,
            snapshot: &repository.snapshot,
            place: repository,
        });
    }
    all.sort_by_key(|backup| backup.at_ms);
    all
}

/// A table with one line for each backup. The times have milliseconds, so that passing one to
/// `--at` selects exactly that backup.
pub fn copies_table(volume: &v1::Volume, status: &v1::Status, now_ms: u64, paint: Paint) -> String {
    let mut table = Table::new(&["TIME", "AGE", "ON", "ID"]);
    for backup @ ListedBackup { at_ms, snapshot, place } in copies(volume) {
        // `place` is the backup's repository. Add a warning if the backup may be unusable.
        let doubt = if place.damaged {
            " (may be damaged)"
        } else if backup.is_unverified() {
            " (not verified)"
        } else {
            ""
        };
        let snapshot = format!("{}{doubt}", short(snapshot));
        table.row(&[
            &local_time::written(at_ms, local_time::zone(at_ms)),
            &age(now_ms, at_ms),
            // Where the repository is: a node, a folder, or S3.
            &keeper_of(place, status),
            &snapshot,
        ]);
    }
    table.render(|h| paint.dim(h), |_, cell| cell.to_owned())
}

/// Returns where the backups are stored: a node (`n3`), a folder (`n3:/mnt/usb/disco`, or only the
/// path if no node is named), or `S3` for a bucket.
pub fn keeper_of(backups: &v1::VolumeCopies, status: &v1::Status) -> String {
    let node = name_of(&backups.node, &status.nodes);
    // The path ends with the cluster's id and the repository's number.
    match backups.folder.rsplitn(3, '/').nth(2) {
        Some(folder) if backups.node.is_empty() => folder.into(),
        Some(folder) => format!("{node}:{folder}"),
        None if backups.node.is_empty() => "S3".into(),
        None => node.into(),
    }
}

/// Whether `backups` are stored on the volume's own node, and not in a folder that the user has
/// chosen, so that they would be lost with the volume's disk.
pub fn is_on_own_disk(volume: &v1::Volume, backups: &v1::VolumeCopies) -> bool {
    !backups.node.is_empty() && backups.node == volume.node && backups.folder.is_empty()
}

/// Why the last move of the volume, or of its backups, has failed.
pub fn why_not_moved<'a>(status: &'a v1::Status, name: &str) -> &'a str {
    let ends = status
        .events
        .iter()
        .filter(|event| event.name == "volume.not_moved" && event.subject == name);
    ends.max_by_key(|event| event.id).map_or("`disco events` shows the reason", |event| &event.text)
}

/// Describes the progress of the volume's move.
pub fn moves(volume: &v1::Volume, status: &v1::Status) -> String {
    if has_mirror(volume) {
        return "switches roles with its mirror, which restarts its services".into();
    }
    let step = match volume.move_step.as_str() {
        _ if volume.disk.is_some() => &disk(volume).unwrap_or_default(),
        "early" => "copying while its services run",
        "last" => "its services stop, and the rest is copied",
        _ => "unpacking",
    };
    format!("moves to {}: {step}", name_of(&volume.moves_to, &status.nodes))
}

/// Returns the repository with the newest backup, even if it is on the volume's own node. Backups
/// of the current data take precedence over those of data that has been replaced.
fn latest(volume: &v1::Volume) -> Option<&v1::VolumeCopies> {
    let made = volume.copies.iter().filter(|backups| backups.at_ms > 0);
    made.max_by_key(|backups| (!backups.of_other_data, backups.at_ms))
}

/// Returns the repository with the newest backup that would survive the loss of the volume's node.
pub fn newest_off_node_backup(volume: &v1::Volume) -> Option<&v1::VolumeCopies> {
    // Ignore backups on the volume's own node, because they would be lost together with the volume.
    volume
        .copies
        .iter()
        .filter(|backups| {
            backups.at_ms > 0 && (backups.node.is_empty() || backups.node != volume.node)
        })
        .max_by_key(|backups| (!backups.of_other_data, backups.at_ms))
}

/// Whether the volume has backups, but all of them on its own disk.
pub fn has_only_own_disk(volume: &v1::Volume) -> bool {
    let is_beside = |one: &v1::VolumeCopies| one.node == volume.node && one.folder.is_empty();
    !volume.copies.is_empty() && volume.copies.iter().all(is_beside)
}

/// Returns why the last attempt to back up the volume failed, or `None` if it did not fail.
pub fn problem(volume: &v1::Volume) -> Option<&str> {
    // Skip a damaged repository that a newer one has replaced: its problem concerns a restore.
    let newest_ms = latest(volume).map_or(0, |backups| backups.at_ms);
    let last = volume
        .copies
        .iter()
        .filter(|backups| !backups.damaged || backups.at_ms == 0 || backups.at_ms >= newest_ms)
        .max_by_key(|backups| backups.changed_ms)?;
    Some(last.problem.as_str()).filter(|reason| !reason.is_empty())
}

/// Returns a name like `data.3` for a given-up volume (a removed volume whose data still exists).
/// The number is needed because several such volumes can have the same name.
pub fn numbered(volume: &v1::Volume) -> String {
    format!("{}.{}", volume.name, volume.number)
}

pub fn node_of<'a>(volume: &'a v1::Volume, status: &'a v1::Status) -> &'a str {
    if !volume.removed_device.is_empty() {
        return "a removed device";
    }
    if is_detached(volume) { "-" } else { name_of(&volume.node, &status.nodes) }
}

fn is_detached(volume: &v1::Volume) -> bool {
    volume.disk.as_ref().is_some_and(|disk| disk.state == DiskStep::Free.as_str())
}

/// Formats the amount of data, like `1.2GiB in 3120 files`.
pub fn amount(data: &v1::VolumeData) -> String {
    let more = if data.partial { "more than " } else { "" };
    let files = if data.files == 1 { "file" } else { "files" };
    format!("{more}{} in {} {files}", size(data.bytes), data.files)
}

/// Renders `disco volume inspect`, with a line for each fact. `data` is the node's measurement of
/// the volume's files, if there is one.
pub fn details(
    volume: &v1::Volume,
    data: Option<&v1::VolumeData>,
    status: &v1::Status,
    now_ms: u64,
) -> String {
    let mut lines =
        vec![("volume", volume.name.clone()), ("node", node_of(volume, status).to_owned())];
    if let Some(data) = data {
        lines.push(("path", data.path.clone()));
        lines.push((
            "data",
            if data.exists {
                amount(data)
            } else {
                "none: its folder is gone, or no task has used it yet".into()
            },
        ));
    }
    lines.extend(volume.size.map(|bytes| ("size", size(bytes))));
    lines.extend(disk(volume).map(|text| ("stored on", text)));
    lines.extend(mirror(volume, status).map(|text| ("mirror", text)));
    lines.push(("age", age(now_ms, volume.made_ms)));
    lines.push((
        "used by",
        if volume.used_by.is_empty() { "-".into() } else { volume.used_by.join(" ") },
    ));

    if let Some(backups) = latest(volume) {
        let age = age(now_ms, backups.at_ms);
        let node = keeper_of(backups, status);
        lines.push((
            "newest backup",
            format!("{age} ago on {node}, {}; id {}", size(backups.bytes), backups.snapshot),
        ));
    }
    // A backup pauses the volume's services while it copies the changed files. That is quick if the
    // file system can make copy-on-write clones (reflinks) of them.
    let clone_note = if latest(volume).is_some_and(|backups| backups.cloned) {
        "with clones"
    } else {
        "without clones, so the pause grows with the data"
    };
    lines.extend(pause(volume).map(|pause| ("last pause", format!("{pause}, {clone_note}"))));
    // The standby is a node that is prepared to take the volume over if its node is lost.
    lines.extend(standby(volume, status).map(|standby| ("standby", standby)));
    if volume.deleted_ms > now_ms {
        lines.push(("deleted in", age(volume.deleted_ms, now_ms)));
    }

    lines.into_iter().map(|(name, value)| format!("{name:<11}  {value}\n")).collect()
}

/// Describes a volume for a confirmation prompt, for example `volume data on n2 (used by db)`.
pub fn describe_for_prompt(volume: &v1::Volume, status: &v1::Status) -> String {
    let users = if volume.used_by.is_empty() {
        "not used".to_owned()
    } else {
        format!("used by {}", volume.used_by.join(", "))
    };
    format!("volume {} on {} ({users})", volume.name, place_of(volume, status))
}

/// Where the data is: `n2`, or `a disk of 10GiB`.
pub fn place_of(volume: &v1::Volume, status: &v1::Status) -> String {
    volume.disk.as_ref().map_or_else(
        || node_of(volume, status).to_owned(),
        |disk| format!("a disk of {}", size(disk.bytes)),
    )
}

/// The volumes that would be lost with a node. This excludes volumes with a disk.
pub fn on<'a>(status: &'a v1::Status, node: &'a str) -> impl Iterator<Item = &'a v1::Volume> {
    status.volumes.iter().filter(move |volume| volume.node == node && volume.disk.is_none())
}

/// Returns this node's volumes that restored backups have replaced. Their data stays until an
/// administrator deletes it.
pub fn replaced_volumes_on<'a>(
    status: &'a v1::Status,
    node: &'a str,
) -> impl Iterator<Item = &'a v1::Volume> {
    status.given_up_volumes.iter().filter(move |volume| {
        volume.node == node && volume.deleted_ms == 0 && volume.disk.is_none()
    })
}

/// Returns the text of the problem that the status reports for the cloud disk of `volume`, if there
/// is one.
pub fn disk_problem<'a>(status: &'a v1::Status, volume: &str) -> Option<&'a String> {
    let is_about = |coded: &v1::Coded| {
        Problem::read(&coded.into()).is_some_and(|problem| problem.volume_of_disk() == Some(volume))
    };
    status.problems.get(status.problem_codes.iter().position(is_about)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    #[test]
    fn a_volume_is_a_line_with_its_node_and_its_services() {
        let mut status = samples::status();
        let volume = |name: &str, node: u64, used_by: &[&str]| v1::Volume {
            name: name.into(),
            node: format!("{node:016x}"),
            made_ms: 1_000,
            used_by: used_by.iter().map(|name| (*name).to_owned()).collect(),
            number: 3,
            ..Default::default()
        };
        let backups = v1::VolumeCopies {
            node: format!("{:016x}", 1),
            at_ms: 31_000,
            proved_ms: 1_000,
            ..Default::default()
        };
        let failed = v1::VolumeCopies {
            problem: "the disk is full".into(),
            node: format!("{:016x}", 2),
            ..backups.clone()
        };
        let [lost, full] = [(2, backups), (1, failed)].map(|(node, backups)| v1::Volume {
            copies: vec![backups],
            ..volume("data", node, &["db"])
        });
        status.volumes = vec![
            lost,
            v1::Volume { name: "shop/data".into(), ..full },
            volume("/mnt/photos", 1, &[]),
        ];
        status.given_up_volumes =
            vec![v1::Volume { deleted_ms: 61_000 + 3 * 86_400_000, ..volume("data", 1, &[]) }];
        let expected = "\
VOLUME       NODE  USED BY  AGE  NEWEST BACKUP  VERIFIED  NOTE
data         n2    db       60s  30s ago on n1  60s ago   n2 is lost; `disco volume restore data` restores the backup
shop/data    n1    db       60s  30s ago on n2  60s ago   no new backup: the disk is full
/mnt/photos  n1    -        60s  -              -         its data has no backup yet
data.3       n1    -        60s  -              -         in the trash, deleted in 3d; `disco volume restore data.3`
";
        let squeeze = |text: &str| {
            text.lines()
                .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
                .collect::<Vec<_>>()
        };
        assert_eq!(squeeze(&table(&status, 61_000, Paint::off())), squeeze(expected));
        assert_eq!(
            describe_for_prompt(&status.volumes[0], &status),
            "volume data on n2 (used by db)"
        );
    }
}
