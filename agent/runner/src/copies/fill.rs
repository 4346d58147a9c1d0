//! Restores a backup snapshot into a new volume, or into a bind-mounted folder or file of the node.
//!
//! The files are first written to a staging folder, and then renamed into place. The staging folder
//! is kept after most failures, so that the next attempt continues where this one stopped.

use super::{
    files::{REPLACED_FILES_TAG, RemoteRepository, SNAPSHOT_DATA_FOLDER, SNAPSHOT_REPLACED_FOLDER},
    message::BackupProcessRequest,
    node_folder::{BindMountSource, SINGLE_FILE_TAG},
};
use crate::{
    error::{RunnerError, cannot},
    storage::{
        SKIPPED_FILES_LIST, auxiliary_path, loop_volume, owners, paths::NOTES, prepare_unfinished,
    },
};
use disco_copies::{
    Error, RepositorySecret, RepositoryStorage, SnapshotOwner, UnfinishedRestore, is_name,
};
use disco_model::{
    base::{shell, units},
    volumes::{
        copies::{BackupOutcome, LATEST},
        copy_progress::BackupStage,
        local_files::PLACEHOLDERS,
        local_part::REPLACED,
    },
};
use disco_os::{
    folder, free_space,
    process::sync_folder_of,
    user_namespace::{IdMap, IdRanges, Owner, is_rootless},
};
use std::{
    fs::{self, DirBuilder, File},
    io::{self, BufRead, BufReader, ErrorKind, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, chown},
    path::{Path, PathBuf},
};

/// A message names at most this many of the files that a restore has left out.
const SKIPPED_NAMES_MAX: usize = 8;
/// The staging folder for restoring a bind mount. It is inside the mounted folder, because that may
/// be a disk of its own.
const STAGING_FOLDER_NAME: &str = ".disco-restore";
/// The suffix of the file that records that the restore of a bind mount has finished.
const FINISHED_MARKER_SUFFIX: &str = "new";

/// Restores `snapshot` into a new volume at `path`, and never overwrites an existing volume. The
/// caller must hold the volume's lock.
///
/// Returns `Restored` on success, or `Damaged` if `order` allows unreadable files to be skipped and
/// some were.
///
/// With `order.is_standby`, this prepares a spare copy that can take over quickly if the volume's
/// node fails. The files then stay in the staging folder, and the result is `Ready`.
pub(super) fn restore_volume(
    order: &BackupProcessRequest,
    snapshot: &str,
    path: &Path,
    repository: &mut RemoteRepository,
    secret: &RepositorySecret,
) -> Result<BackupOutcome, RunnerError> {
    let may_skip_damaged_files = order.may_lack_files && !order.is_standby;
    // The names of any skipped files are written to a file next to the volume.
    let skipped_list = may_skip_damaged_files.then(|| auxiliary_path(path, SKIPPED_FILES_LIST));

    let new_file_system_size = size_of_file_system_to_create(order, path);
    // A volume with a size limit has its own file system, which may exist before it has any data.
    // Mount that, if so. `data_path` is the folder for the volume's files: a folder in that file
    // system, or else `path`. It exists only once the volume has been filled.
    let data_path = &loop_volume::mount_if_needed(path, None)?;
    let staging = StagingFolder {
        folder: auxiliary_path(data_path, "new"),
        size: new_file_system_size,
        skipped_list: skipped_list.as_deref(),
        is_move: order.is_move,
    };

    // If the volume exists, the restore has finished before, and the leader is repeating its
    // request because it did not get the answer.
    let is_restored = data_path.exists();
    if is_restored && order.is_standby {
        return Err("the standby is now the live volume, so a backup may not overwrite it".into());
    }
    if !is_restored {
        // Without root, setting the files' owners needs a user namespace. Do not enter one if a
        // file system must be created. That needs real root, and the namespace would hide the lack
        // of it behind an obscure error.
        if is_rootless() && new_file_system_size.is_none() {
            let id_map = id_map_for_restore(repository, secret, snapshot)?;
            owners::enter_namespace_for_restore(data_path, id_map).map_err(write_error)?;
        }
        staging
            .restore_snapshot(repository, secret, snapshot)
            .map_err(|error| loop_volume::explain_size_limit(error.into(), order.size))?;
        // A standby that is up to date must take over without the repository, which may be lost.
        if staging.change_marker().exists() {
            let id = full_snapshot_id(repository, snapshot)?;
            if let Err(error) = restore_replaced_files(&id, path, repository, secret) {
                // A move must lose nothing, and a repository that did not answer is asked again.
                // Otherwise the service's data matters more than these files.
                if order.is_move || matches!(error, Error::Place { .. }) {
                    return Err(repository.record_error(&error).into());
                }
                let error = repository.record_error(&error);
                log::warn!("cannot restore the replaced files of {}: {error}", order.name);
            }
            fs::remove_file(staging.change_marker()).map_err(write_error)?;
        }
        if order.is_standby {
            return Ok(BackupOutcome::Ready);
        }
        fs::rename(staging.volume_path(), data_path).map_err(write_error)?;
    }
    sync_folder_of(data_path).and_then(|()| staging.delete()).map_err(write_error)?;

    let Some(skipped_list) = &skipped_list else { return Ok(BackupOutcome::Restored) };
    outcome_from_skipped_list(skipped_list)
        .map_err(|source| RunnerError::Failed { what: skipped_list.display().to_string(), source })
}

/// Restores the files that uploads have replaced in the volume of the snapshot `id`, if it has any,
/// into the metadata folder of the new volume at `path`.
fn restore_replaced_files(
    id: &str,
    path: &Path,
    repository: &mut RemoteRepository,
    secret: &RepositorySecret,
) -> Result<(), Error> {
    let tags = disco_copies::snapshot_tags(repository, secret, id)?;
    if !tags.iter().any(|tag| tag == REPLACED_FILES_TAG) {
        return Ok(());
    }

    // No task has used the volume, so only an earlier attempt can have left something there.
    let notes = auxiliary_path(path, NOTES);
    let failed = |source| Error::File { action: "write", path: notes.clone(), source };
    folder::delete(&notes).and_then(|()| fs::create_dir(&notes)).map_err(failed)?;
    disco_copies::restore(repository, secret, id, SNAPSHOT_REPLACED_FOLDER, &notes.join(REPLACED))?;
    sync_folder_of(&notes).map_err(failed)
}

/// A volume with a size limit gets a file system of its own, usually on a loop device. Returns the
/// size of that file system if the restore must create it for the volume at `path`.
fn size_of_file_system_to_create(order: &BackupProcessRequest, path: &Path) -> Option<u64> {
    let size_limit = order.size?;
    let has_file_system = loop_volume::needs_mount(path);
    if has_file_system { None } else { Some(size_limit) }
}

/// Restores `snapshot` into `target`, a bind-mounted folder or file of the node. Refuses to
/// overwrite existing data. Can be repeated after a crash.
///
/// The restore keeps small state files in Disco's own folder. Their paths are derived from
/// `state_path_stem`.
pub(super) fn restore_bind_mount(
    target: &BindMountSource,
    snapshot: &str,
    state_path_stem: &Path,
    repository: &mut RemoteRepository,
    secret: &RepositorySecret,
) -> Result<BackupOutcome, RunnerError> {
    // The cluster's leader repeats its request if it did not get the answer, so a marker file
    // records that the restore has finished.
    let finished_marker = auxiliary_path(state_path_stem, FINISHED_MARKER_SUFFIX);
    if finished_marker.exists() {
        return Ok(BackupOutcome::Restored);
    }

    // Without root, setting the files' owners needs a user namespace with the right id map.
    if is_rootless() {
        let id_map = id_map_for_bind_mount(repository, secret, snapshot)?;
        owners::enter_namespace_for_restore(state_path_stem, id_map).map_err(write_error)?;
    }

    // A tag on the snapshot says whether it holds a single file. Ignore a failure to read the tags,
    // because the restore below reports a damaged snapshot.
    let id = full_snapshot_id(repository, snapshot)?;
    let tags = disco_copies::snapshot_tags(repository, secret, &id).unwrap_or_default();
    if tags.iter().any(|tag| tag == SINGLE_FILE_TAG) {
        restore_single_file(target, &id, repository, secret)?;
        fs::write(finished_marker, []).map_err(write_error)?;
    } else {
        restore_bind_mounted_folder(target, snapshot, &finished_marker, repository, secret)?;
    }
    Ok(BackupOutcome::Restored)
}

/// Returns the id map of the user namespace in which a node without root must restore `snapshot`
/// into a bind mount, so that the files get the right owners.
fn id_map_for_bind_mount(
    repository: &mut RemoteRepository,
    secret: &RepositorySecret,
    snapshot: &str,
) -> Result<IdMap, RunnerError> {
    let id = full_snapshot_id(repository, snapshot)?;
    match disco_copies::snapshot_owner(repository, secret, (&id, SNAPSHOT_DATA_FOLDER)) {
        // The containers run with the id of the node's user, who must own the files again.
        Ok(SnapshotOwner::OfContainer(uid)) if uid == Owner::current().uid => Ok(IdMap::KeepId),
        _ => id_map_for_restore(repository, secret, snapshot),
    }
}

/// Restores `snapshot` into the bind-mounted folder `target`, which must have no data, and then
/// creates the file `finished_marker`.
///
/// The staging folder is inside `target`, because that may be a separate disk. The files are moved
/// up into `target` only when all have arrived.
fn restore_bind_mounted_folder(
    target: &BindMountSource,
    snapshot: &str,
    finished_marker: &Path,
    repository: &mut RemoteRepository,
    secret: &RepositorySecret,
) -> Result<(), RunnerError> {
    let shown = target.path.display();
    fs::create_dir_all(&target.path).map_err(cannot(format!("make the folder {shown}")))?;
    let (target_folder, _) = target.enter()?;
    let staging = StagingFolder::inside(&target_folder, STAGING_FOLDER_NAME, &target.path)?;

    // If this folder exists, an earlier attempt has downloaded everything, and was interrupted
    // while it moved the files up.
    let complete = staging.folder.join("complete");
    if !complete.exists() {
        if contains_user_data(&target_folder).map_err(write_error)? {
            return Err(format!(
                "the folder has files, and a restore never overwrites them: move them away, or \
                 keep them with `disco volume accept {}`",
                shell::word(&shown)
            )
            .into());
        }
        staging.restore_snapshot(repository, secret, snapshot)?;
        fs::rename(staging.volume_path(), &complete).map_err(write_error)?;
    }
    move_content(&complete, &target_folder).map_err(write_error)?;
    fs::write(finished_marker, []).map_err(write_error)?;
    staging.delete().map_err(write_error)
}

/// Returns whether `folder` contains anything besides the staging folder and placeholder files.
fn contains_user_data(folder: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(folder)?.flatten() {
        let name = entry.file_name();
        let is_placeholder = PLACEHOLDERS.iter().any(|placeholder| name == *placeholder);
        if !is_placeholder && name != STAGING_FOLDER_NAME {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Restores a snapshot of a single bind-mounted file to `target`. The file is written to a staging
/// folder next to the target, and then renamed. Only an empty file or an empty folder may be
/// replaced.
fn restore_single_file(
    target: &BindMountSource,
    snapshot: &str,
    repository: &mut RemoteRepository,
    secret: &RepositorySecret,
) -> Result<(), RunnerError> {
    let shown = target.path.display();
    let (parent, name) =
        target.path.parent().zip(target.path.file_name()).ok_or("the path has no file name")?;
    fs::create_dir_all(parent).map_err(cannot(format!("make the folder of {shown}")))?;

    // Make `parent` the current directory, and access it only as such. Nobody can then redirect the
    // restore by changing a symbolic link on the path.
    let (current_dir, _skip_patterns) = target.with_path(parent.to_owned()).enter()?;
    let staging = StagingFolder::inside(
        &current_dir,
        &format!("{STAGING_FOLDER_NAME}-{}", name.display()),
        parent,
    )?;

    let destination = current_dir.join(name);
    // Docker leaves an empty folder in the place of a missing file.
    let _ = fs::remove_dir(&destination);
    let is_occupied = fs::symlink_metadata(&destination)
        .is_ok_and(|metadata| !metadata.is_file() || metadata.len() > 0);
    if is_occupied {
        return Err(format!(
            "the file exists, and a restore never overwrites it: move it away, or keep it with \
             `disco volume accept {}`",
            shell::word(&shown)
        )
        .into());
    }

    // The snapshot is restored as a folder that contains only the one file. Move it into place.
    staging.restore_snapshot(repository, secret, snapshot)?;
    let restored = fs::read_dir(staging.volume_path()).map_err(write_error)?.next();
    let restored = restored.ok_or("the backup lacks the file")?.map_err(write_error)?;
    fs::rename(restored.path(), &destination)
        .and_then(|()| File::open(&current_dir)?.sync_all())
        .and_then(|()| staging.delete())
        .map_err(write_error)
}

/// Moves the entries of the folder `from` into `to`, and gives `to` the owner and the mode of
/// `from`. It can be repeated after a crash.
fn move_content(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_name() != STAGING_FOLDER_NAME {
            fs::rename(entry.path(), to.join(entry.file_name()))?;
        }
    }
    let metadata = fs::metadata(from)?;
    chown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    fs::set_permissions(to, metadata.permissions())?;
    File::open(to)?.sync_all()
}

/// Returns the id map of the user namespace in which a node without root must restore `snapshot`,
/// so that the files get the right owners.
///
/// Usually a snapshot stores owners as a container sees them. The map is then `Root`, which maps
/// the node's user to root, as in a container. An older snapshot may store the host's ids instead,
/// such as 100999 for a container's user 1000. The map is then `Identity`, which changes no id.
fn id_map_for_restore(
    repository: &mut RemoteRepository,
    secret: &RepositorySecret,
    snapshot: &str,
) -> Result<IdMap, RunnerError> {
    let id = full_snapshot_id(repository, snapshot)?;
    let Ok(ranges) = IdRanges::find() else { return Ok(IdMap::Root) };
    // Whether the id is one of those that the host provides for this user's containers.
    let is_subordinate_id = |host_uid| ranges.inside(host_uid).is_some();
    // Decide by the owner of the snapshot's top folder.
    match disco_copies::snapshot_owner(repository, secret, (&id, SNAPSHOT_DATA_FOLDER)) {
        Ok(SnapshotOwner::OfMachine(host_uid)) if is_subordinate_id(host_uid) => {
            Ok(IdMap::Identity)
        }
        Ok(_) => Ok(IdMap::Root),
        Err(error) => {
            repository.is_damaged |= matches!(error, Error::Missing(_));
            Err(repository.record_error(&error).into())
        }
    }
}

struct StagingFolder<'a> {
    folder: PathBuf,
    size: Option<u64>,
    /// If set, damaged files are left out, and listed in this file.
    skipped_list: Option<&'a Path>,
    is_move: bool,
}

impl StagingFolder<'_> {
    /// Describes a staging folder called `name` inside `top`, a folder of the node. Fails if that
    /// name is taken by anything but a folder of the current user. `shown` is the path of `top` in
    /// error messages.
    fn inside(top: &Path, name: &str, shown: &Path) -> Result<StagingFolder<'static>, RunnerError> {
        let folder = top.join(name);
        // Someone who may write to the folder could have prepared a link that leads elsewhere.
        if fs::symlink_metadata(&folder)
            .is_ok_and(|metadata| !metadata.is_dir() || metadata.uid() != Owner::current().uid)
        {
            return Err(format!("{}/{name} is in the way: remove it", shown.display()).into());
        }
        Ok(StagingFolder { folder, size: None, skipped_list: None, is_move: false })
    }

    fn volume_path(&self) -> PathBuf {
        self.folder.join(SNAPSHOT_DATA_FOLDER)
    }

    /// Deletes the staging folder with the unfinished volume.
    fn delete(&self) -> io::Result<()> {
        // The lists of restored files go first. After a crash, they must not vouch for half-deleted
        // data.
        folder::delete(&self.file_lists_folder())?;
        File::open(&self.folder).map_or(Ok(()), |folder| folder.sync_all())?;
        folder::delete(&self.folder)
    }

    fn file_lists_folder(&self) -> PathBuf {
        self.folder.join("lists")
    }

    /// Returns the path of a file that exists from the first change of the unfinished volume until
    /// its replaced files have been restored too. It tells a repeated request that they are still due.
    fn change_marker(&self) -> PathBuf {
        self.folder.join("changed")
    }

    /// Gives the unfinished volume its size, and mounts it if it has one.
    fn open(&self) -> io::Result<Option<loop_volume::DetachedMount>> {
        DirBuilder::new().recursive(true).mode(0o700).create(self.file_lists_folder())?;
        prepare_unfinished(&self.volume_path(), self.size)?;
        self.size.map(|_| loop_volume::mount(&self.volume_path())).transpose()
    }

    /// Brings the unfinished volume in the staging folder to the state of `snapshot`, and creates
    /// it if necessary. Files from earlier calls are reused, which is how an interrupted restore
    /// continues and a standby stays up to date.
    fn restore_snapshot(
        &self,
        repository: &mut RemoteRepository,
        secret: &RepositorySecret,
        snapshot: &str,
    ) -> Result<(), RunnerError> {
        let mounted = self.open_or_start_over().map_err(write_error)?;
        let data = mounted
            .as_ref()
            .map_or_else(|| self.volume_path(), loop_volume::DetachedMount::data_folder);
        let file_lists = self.file_lists_folder();

        // The data must fit both on the node's disk and into the volume's own file system.
        let node_free_bytes =
            File::open(&self.folder).and_then(free_space::left).map_err(write_error)?;
        let (_, volume_free_bytes) =
            free_space::size(data.parent().unwrap_or(&data)).map_err(write_error)?;
        let limiting_size = if volume_free_bytes < node_free_bytes { self.size } else { None };
        let unfinished = UnfinishedRestore {
            data: &data,
            notes: &file_lists,
            room: node_free_bytes.min(volume_free_bytes),
        };
        let skipped_list = self.skipped_list.map(File::create).transpose().map_err(write_error)?;

        // A move to another node must go through all files, to count those whose owner cannot be
        // set. So delete the lists of the files that earlier calls have restored.
        if self.is_move {
            folder::delete(&file_lists)
                .and_then(|()| fs::create_dir(&file_lists))
                .map_err(write_error)?;
        }
        let is_up_to_date = unfinished.snapshot().is_some_and(|id| id.starts_with(snapshot));
        if is_up_to_date {
            return Ok(());
        }
        let marker = self.change_marker();
        let was_changed = marker.exists();
        File::create(&marker).and_then(|_| sync_folder_of(&marker)).map_err(write_error)?;

        let source = (&*full_snapshot_id(repository, snapshot)?, SNAPSHOT_DATA_FOLDER);
        repository.begin_progress_stage(BackupStage::Writing);
        let result = match skipped_list.as_ref() {
            // Skip damaged files, and list them. `{:?}` escapes line breaks in their names.
            Some(mut list) => unfinished.catch_up(
                repository,
                secret,
                source,
                Some(&mut |name| writeln!(list, "{name:?}")),
            ),
            // Without a callback for damaged files, the first one fails the restore.
            None => unfinished.catch_up(repository, secret, source, None),
        };
        // A failed attempt either leaves the earlier state whole, or makes the next one start here.
        if result.is_err() && !was_changed {
            fs::remove_file(&marker).map_err(write_error)?;
        }
        match result {
            Ok(restored) => {
                self.check_owners_restored(restored.without_owner, &data)?;
                skipped_list.map_or(Ok(()), |list| list.sync_all()).map_err(write_error)
            }
            Err(Error::NoRoom { needed, room: free_bytes }) => {
                Err(does_not_fit_message(needed, free_bytes, limiting_size).into())
            }
            Err(error) => Err(self.clean_up_after(&error, repository)),
        }
    }

    /// Opens the unfinished volume. If that fails, deletes it and starts again, because the data
    /// can be downloaded again. For example, it may be too large for a new size, or its file system
    /// may be damaged.
    fn open_or_start_over(&self) -> io::Result<Option<loop_volume::DetachedMount>> {
        if let Ok(mounted) = self.open() {
            return Ok(mounted);
        }
        self.delete()?;
        self.open()
    }

    /// Reports that `incomplete_files` files in the folder `data` were restored without their owner
    /// or attributes. That fails the move of a volume to another node, whereas other restores only
    /// log a warning.
    fn check_owners_restored(&self, incomplete_files: u64, data: &Path) -> Result<(), RunnerError> {
        if incomplete_files == 0 {
            return Ok(());
        }
        if self.is_move {
            return Err(format!(
                "the new node cannot set the owners or extended attributes of {incomplete_files} \
                 files, or cannot create them as overlay whiteouts"
            )
            .into());
        }
        log::warn!(
            "{incomplete_files} files in {} lack their owner or extended attributes, or are \
             overlay whiteouts that this file system refuses",
            data.display()
        );
        Ok(())
    }

    /// Handles the `error` of a failed restore, and returns the error to report. If the disk is
    /// full, deletes the unfinished volume, because other services need the space.
    fn clean_up_after(&self, error: &Error, repository: &mut RemoteRepository) -> RunnerError {
        repository.is_damaged |= matches!(error, Error::Missing(_));
        let is_disk_full =
            matches!(error, Error::File { source, .. } if source.kind() == ErrorKind::StorageFull);
        if is_disk_full && let Err(delete_error) = self.delete() {
            return write_error(delete_error);
        }
        repository.record_error(error).into()
    }
}

/// Builds the error message for data that does not fit. `size` is set if the limit is the volume's
/// size rather than the node's disk.
fn does_not_fit_message(needed: u64, free_bytes: u64, size: Option<u64>) -> String {
    let destination = size.map_or_else(
        || "on the node's disk".into(),
        |bytes| format!("into the volume's `size` of {}", units::size(bytes)),
    );
    let needed = units::size(needed);
    let free_bytes = units::size(free_bytes);
    let hint = if size.is_none() { " (`disco node df`)" } else { "" };
    format!(
        "the data does not fit {destination}: it needs at least {needed}, perhaps much more, but only \
         {free_bytes} is available{hint}"
    )
}

fn write_error(error: io::Error) -> RunnerError {
    cannot("write the volume")(error)
}

/// Returns the outcome of a restore that was allowed to skip unreadable files. `skipped_list` names
/// the skipped files, one on each line. The outcome is `Restored` if there are none, and otherwise
/// `Damaged`, with their count and the first few names.
fn outcome_from_skipped_list(skipped_list: &Path) -> io::Result<BackupOutcome> {
    let mut lines = match File::open(skipped_list) {
        // An earlier attempt has restored the volume, and skipped nothing.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BackupOutcome::Restored),
        list => BufReader::new(list?).lines(),
    };
    let names = lines.by_ref().take(SKIPPED_NAMES_MAX).collect::<io::Result<Vec<_>>>()?;
    if names.is_empty() {
        return fs::remove_file(skipped_list).map(|()| BackupOutcome::Restored);
    }
    let mut count = names.len();
    for line in lines {
        line?;
        count += 1;
    }
    let more = if count > names.len() { ", …" } else { "" };
    let reason = format!(
        "{count} of the backup's files or folders cannot be read: {}{more}",
        names.join(", ")
    );
    // Despite the damage, the volume has been filled with all other files.
    Ok(BackupOutcome::Damaged { reason, is_filled: true })
}

/// A full id is a SHA-256 digest, and is also the name of the snapshot's file in the repository.
fn is_full_snapshot_id(id: &str) -> bool {
    is_name(&format!("snapshots/{id}"))
}

/// Returns the full id of the snapshot whose id begins with `prefix`. For older snapshots, the
/// cluster keeps only a prefix. A full id and `LATEST` are returned unchanged.
///
/// If no snapshot matches, a file that should exist is missing. This function then marks the
/// repository as damaged, and fails.
fn full_snapshot_id(
    repository: &mut RemoteRepository,
    prefix: &str,
) -> Result<String, RunnerError> {
    if prefix == LATEST || is_full_snapshot_id(prefix) {
        return Ok(prefix.to_owned());
    }
    let names = repository.list("snapshots").map_err(cannot("reach the backups"))?;
    let id = names
        .iter()
        .filter_map(|(name, _)| name.strip_prefix("snapshots/"))
        .find(|id| id.starts_with(prefix));
    repository.is_damaged |= id.is_none();
    id.map(str::to_owned).ok_or_else(|| format!("the repository has no snapshot {prefix}").into())
}
