//! Keeps tasks, backups and `disco cp` away from data that is missing, for example because its disk
//! is not mounted. This file collects the facts, and `model::volumes::presence` decides.
//!
//! The node remembers where it has seen each bind-mounted folder in one file for all tasks. All
//! functions here block, possibly for long if a network share does not answer.

use super::loop_volume;
use crate::{
    error::{RunnerError, cannot},
    record::{self, TaskFile, TaskRecords},
};
use disco_model::{
    base::{codec, shell},
    services::{container::contains, task::TaskOrder},
    volumes::{
        copies::{LATEST, restore_command},
        host_paths::survives_reboot,
        presence::{
            Absence, Content, FolderRecord, Found, Known, MountIdentity, Place, Presence, decide,
        },
    },
};
use disco_os::{disk, folder::mount_table, process, user_namespace::with_all_files};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::Path,
    sync::{Mutex, PoisonError},
    time::UNIX_EPOCH,
};

/// The file in the runner's folder that has the `Records`.
const RECORDS_FILE: &str = "folders";
/// A node does not learn that a record has ended until a task mounts its path again. So with more
/// records than this, it drops those that none of its tasks needs.
const UNUSED_RECORDS_MAX: usize = 1024;

type Records = BTreeMap<String, FolderRecord>;

/// Fails if the data of the task's volume `name`, which has this `number` and `path`, is missing.
pub(crate) fn check_volume(
    runner: &Path,
    order: &TaskOrder,
    name: &str,
    number: u64,
    path: &Path,
) -> Result<(), RunnerError> {
    let is_filled = order.filled_volumes.contains(&number);
    // A new volume inherits the backups of an earlier one with its name, but not their data.
    let needs_files = if is_filled { order.had_data.get(&number).copied() } else { None };
    let content = match fs::symlink_metadata(path) {
        Ok(_) if needs_files.is_some() => content_of_volume(path),
        Ok(_) => Content::Data,
        Err(error) if error.kind() == ErrorKind::NotFound => Content::Absent,
        Err(error) => {
            return Err(cannot(format!("use the volume {name}: {}", path.display()))(error));
        }
    };

    // The mount point of a volume with a disk of its own looks like a folder that was emptied.
    let place = Place { boot: None, inode: None, mount: mount_of(path) };
    let found = Found { content, place: Some(place) };
    let is_unmounted = content == Content::Emptied
        && read(runner)?.get(&*path.to_string_lossy()).is_some_and(|record| {
            record.presence(&found) == Presence::Missing(Absence::NotMounted)
        });
    let needs_files = needs_files.map(|needs_files| needs_files || is_unmounted);

    let known = Known { is_filled, needs_files, place: None };
    let restore = restore_command(name, LATEST);
    // The path comes last, because the status shortens long messages.
    Err(RunnerError::DataMissing(match decide(known, &found) {
        Presence::Existing | Presence::New => return remember_own_mount(runner, path, found.place),
        Presence::Missing(Absence::Empty) => format!(
            "volume {name} is empty, but its backup has data: put the files back, or run {restore} \
             or `disco volume backup {} --accept` (to start empty)",
            shell::word(&name)
        ),
        Presence::Missing(_) => format!(
            "the folder of volume {name} is gone: put it back, or run {restore} or `disco volume \
             rm {}` (to start empty); its path was {}",
            shell::word(&name),
            path.display()
        ),
    }))
}

/// Records the `place` of the volume at `path` if the volume is on another mount than the folder
/// around it. Otherwise drops its record.
fn remember_own_mount(runner: &Path, path: &Path, place: Option<Place>) -> Result<(), RunnerError> {
    let around = path.parent().and_then(mount_of);
    let place = place.filter(|place| place.mount.is_some() && place.mount != around);
    let key = path.to_string_lossy().into_owned();
    change(runner, |records| match place {
        Some(place) => records.entry(key).or_default().place = Some(place),
        None => _ = records.remove(&key),
    })
}

/// Fails if the data of one of the task's bind mounts is missing. `builder` is the pid of the
/// process that will mount them, and `runner` is the runner's folder.
pub(crate) fn check_folders(
    runner: &Path,
    order: &TaskOrder,
    builder: u32,
) -> Result<(), RunnerError> {
    let mounts = order.spec.stateful_mounts().zip(&order.volumes);
    let backups: BTreeMap<&str, bool> = mounts
        .filter(|(name, _)| name.starts_with('/'))
        .filter_map(|(path, number)| Some((path, *order.had_data.get(number)?)))
        .collect();
    let mut paths: BTreeSet<&str> =
        order.spec.lasting_folders().chain(backups.keys().copied()).collect();
    if paths.is_empty() {
        return Ok(());
    }
    paths.extend(overlapping_folders(order, &read(runner)?));

    // Record the refusal of each folder, so that the user can accept them all at once.
    let mut refusal = None;
    for path in paths {
        let found = examine(path);
        let folder_order = order.folders.as_ref().and_then(|it| it.get(path)).copied();
        let (presence, then) = change(runner, |records| {
            let record = records.entry(path.into()).or_default();
            let backup = backups.get(path).copied();
            (record.admit(folder_order.unwrap_or_default(), backup, &found), record.place.clone())
        })?;
        if let Presence::Missing(absence) = presence {
            let trouble = describe(path, absence, then.as_ref());
            let first =
                if order.folders.is_none() { "finish `disco upgrade` and run" } else { "run" };
            refusal.get_or_insert(format!(
                "{trouble}, or {first} `disco volume accept {}` to go on without its data",
                shell::quoted(path)
            ));
        } else if then.is_some() && !has_mount(builder, &found) {
            refusal.get_or_insert(format!("{path} was mounted too late for this attempt"));
        }
    }
    refusal.map_or(Ok(()), |message| Err(RunnerError::DataMissing(message)))
}

/// Fails if the data of the node's folder `path` is missing, for a backup, a move or `disco cp`.
pub(crate) fn check_folder(runner: &Path, path: &str) -> Result<(), RunnerError> {
    let Some(record) = read(runner)?.remove(path) else { return Ok(()) };
    match record.presence(&examine(path)) {
        Presence::Missing(absence) => Err(describe(path, absence, record.place.as_ref()).into()),
        Presence::Existing | Presence::New => Ok(()),
    }
}

/// Says what is wrong with the folder `path`, which was last seen at `then`, and how to mend it.
fn describe(path: &str, absence: Absence, then: Option<&Place>) -> String {
    match (absence, then.and_then(|then| then.mount.as_ref())) {
        (Absence::NotMounted, Some(mount)) => {
            format!("the disk of {path} is not mounted: mount it at {}", mount.point)
        }
        (Absence::Empty, _) => {
            format!("{path} is missing or empty, but its backup has data: put the files back")
        }
        _ => format!("{path} is missing or empty: mount its disk, put the files back"),
    }
}

/// Returns the folders of other services whose data the task would see through a bind mount that
/// has no record yet. That mount is inside such a folder, or around it on the same separate disk.
fn overlapping_folders<'a>(order: &'a TaskOrder, records: &Records) -> Vec<&'a str> {
    let place_of = |path: &str| records.get(path)?.place.as_ref();
    let overlaps = |other: &&str| {
        let Some(place) = place_of(other) else { return false };
        let disk = place.mount.as_ref().filter(|mount| mount.point != "/");
        order.spec.lasting_folders().filter(|own| place_of(own).is_none()).any(|own| {
            let is_on_disk = disk.is_some_and(|disk| contains(&disk.point, own));
            contains(other, own) || (contains(own, other) && is_on_disk)
        })
    };
    order.folders.iter().flatten().map(|(path, _)| path.as_str()).filter(overlaps).collect()
}

/// Records where the folders of a task are. Call this once the task has started, and so has created
/// the new ones.
pub(crate) fn remember(runner: &Path, order: &TaskOrder) {
    for path in order.spec.lasting_folders() {
        update(runner, path, |_, _| true);
    }
}

/// Records where the folder `path` is, if it has data. Call this after a restore or a move, because
/// the node may boot before a task has used the folder here.
pub(crate) fn remember_filled(runner: &Path, path: &str) {
    if survives_reboot(path) && examine(path).content == Content::Data {
        update(runner, path, |_, _| true);
    }
}

/// Records where the folders that tasks have used since the boot are now. Call this before a
/// shutdown, so that a folder that its owner has deleted does not seem lost in the boot.
pub(crate) fn refresh(runner: &Path) {
    let boot = process::boot().ok();
    for (path, record) in read(runner).unwrap_or_default() {
        if record.place.is_some_and(|place| place.boot == boot) {
            // If a record from 0.3.0 has no mount yet, another inode may be an uncovered folder.
            update(runner, &path, |then, now| then.mount.is_some() || then.inode == now.inode);
        }
    }
}

/// Prepares the records when the runner starts. Returns whether it has taken some over from 0.3.0,
/// in which case `refresh` can add their mounts.
pub(crate) fn open(tasks: &TaskRecords) -> bool {
    let Ok(mut all) = record::all_in(tasks.runner_folder()) else { return false };
    all.sort_by_key(TaskFile::number);

    // 0.3.0 kept a boot and the inodes in the folder of each task. The newest task counts.
    let mut older = Records::new();
    for task in &all {
        let bytes = fs::read(tasks.folder(task.number()).join("host-paths")).unwrap_or_default();
        let decoded = codec::decode::<(String, BTreeMap<String, u64>)>(&bytes);
        let Ok((boot, inodes)) = decoded else { continue };
        for (path, inode) in inodes {
            let place = Some(Place { boot: Some(boot.clone()), inode: Some(inode), mount: None });
            older.insert(path, FolderRecord { place, ..FolderRecord::default() });
        }
    }

    let (used, boot) = (folders_of(&all), process::boot().ok());
    let prepare = |records: &mut Records| {
        for (path, record) in records.iter_mut() {
            if let Some(place) = &mut record.place
                && place.mount.is_some()
                && place.boot != boot
                && record.refused_at.is_none()
                && !used.contains(path.as_str())
            {
                place.boot = None;
            }
        }
        older.retain(|path, _| !records.contains_key(path));
        let has_older = !older.is_empty();
        records.extend(older);
        has_older
    };
    change(tasks.runner_folder(), prepare).unwrap_or(false)
}

fn folders_of(tasks: &[TaskFile]) -> BTreeSet<&str> {
    tasks.iter().flat_map(|task| task.order.spec.data_folders()).collect()
}

/// Records where the folder `path` is now, if `may_replace` allows that for its former and its
/// present place.
fn update(runner: &Path, path: &str, may_replace: impl Fn(&Place, &Place) -> bool) {
    let found = examine(path);
    let updated = change(runner, |records| {
        let record = records.entry(path.into()).or_default();
        let places = record.place.as_ref().zip(found.place.as_ref());
        if places.is_none_or(|(then, now)| may_replace(then, now)) {
            record.update(found);
        }
        // A boot empties a folder in memory.
        record.place.take_if(|place| place.mount.as_ref().is_some_and(is_in_memory));
    });
    if let Err(error) = updated {
        log::warn!("{}", String::from(error));
    }
}

fn is_in_memory(mount: &MountIdentity) -> bool {
    ["tmpfs", "ramfs", "zram"].contains(&mount.file_system.as_str())
}

fn read(runner: &Path) -> Result<Records, RunnerError> {
    let file = runner.join(RECORDS_FILE);
    match fs::read(&file) {
        Ok(bytes) => Ok(codec::decode(&bytes).unwrap_or_else(|error| {
            log::warn!("ignoring {}, which is damaged: {error}", file.display());
            Records::new()
        })),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Records::new()),
        Err(error) => Err(cannot(format!("read {}", file.display()))(error)),
    }
}

/// Applies `edit` to the records, and saves them if they have changed. A failure to save is only
/// logged, so that tasks still start on a full disk.
fn change<T>(runner: &Path, edit: impl FnOnce(&mut Records) -> T) -> Result<T, RunnerError> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _lock = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let before = read(runner)?;
    let mut records = before.clone();
    let result = edit(&mut records);
    if records == before {
        return Ok(result);
    }

    if records.len() > UNUSED_RECORDS_MAX
        && let Ok(tasks) = record::all_in(runner)
    {
        let used = folders_of(&tasks);
        records.retain(|path, _| used.contains(path.as_str()));
    }
    let file = runner.join(RECORDS_FILE);
    let saved = process::replace(&file, &codec::encode(&records), 0o600)
        .and_then(|()| process::sync_folder_of(&file));
    if let Err(error) = saved {
        log::warn!("cannot write {}: {error}", file.display());
    }
    Ok(result)
}

/// Looks at the node's folder `path`.
fn examine(path: &str) -> Found {
    // Read the folder first, because that makes an automounter mount its disk.
    let content = content_of(Path::new(path), Path::new(path));
    let place = survives_reboot(path).then(|| Place {
        boot: process::boot().ok(),
        inode: fs::metadata(path).ok().map(|metadata| metadata.ino()),
        mount: Path::new(path).ancestors().find_map(mount_of),
    });
    Found { content, place }
}

/// Returns the mount on which `path` is, or `None` if the path cannot be opened.
fn mount_of(path: &Path) -> Option<MountIdentity> {
    let table = mount_table::read("self").ok()?;
    let mount = mount_table::find(&table, path)?;

    let created = fs::metadata(&mount.point).and_then(|top| top.created()).ok();
    Some(MountIdentity {
        file_system: if mount.is_on_zram() { "zram" } else { mount.file_system }.into(),
        created: created.and_then(|at| at.duration_since(UNIX_EPOCH).ok()).map(|at| at.as_secs()),
        point: mount.point,
        root: mount.root,
    })
}

/// Whether the process `pid` has the mount of the folder that was `found`. The process has got a
/// copy of the node's mounts at its fork, which may lack a disk that has arrived since.
fn has_mount(pid: u32, found: &Found) -> bool {
    let Some(wanted) = found.place.as_ref().and_then(|place| place.mount.as_ref()) else {
        return true;
    };
    let Ok(table) = mount_table::read(pid) else { return true };
    let is_wanted = |mount: &mount_table::Mount| {
        mount.point == wanted.point && mount.root == wanted.root && mount.file_system != "autofs"
    };
    wanted.file_system == "autofs" || mount_table::parse(&table).iter().any(is_wanted)
}

/// Returns what the volume at `path` contains. If it has its own file system that cannot be
/// mounted, it counts as data, so that the task's own attempt reports the error.
fn content_of_volume(path: &Path) -> Content {
    let mounted = if loop_volume::needs_mount(path) { loop_volume::mount(path).ok() } else { None };
    let data =
        mounted.as_ref().map_or_else(|| path.into(), loop_volume::DetachedMount::data_folder);
    // The path of a volume with a cloud disk is a link that leads nowhere: see `storage::disk`.
    let path = if path.is_symlink() { &data } else { path };
    if data.is_dir() { content_of(path, &data) } else { Content::Data }
}

/// Returns what is in `data`, the folder with the files of the volume or bind mount at `path`.
fn content_of(path: &Path, data: &Path) -> Content {
    let has = |test: fn(&Path) -> io::Result<bool>| {
        test(data).or_else(|_| with_all_files(|| test(data))).unwrap_or(true)
    };
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Content::Data,
        // Other errors come from a share that is not connected, or from a failed automount.
        Err(_) => return Content::Absent,
    };
    if has(disk::has_data) {
        Content::Data
    } else if has(disk::is_filled) {
        Content::Placeholders
    } else if metadata.created().is_ok_and(|created| metadata.modified().ok() == Some(created)) {
        Content::Untouched
    } else {
        Content::Emptied
    }
}
