//! The hidden command `discod __copy`, which backs up a volume into a restic repository, or
//! restores a backup into a new volume. Moving a volume to another node uses the same two steps.
//!
//! The repository is on another node or in an S3 bucket. This process reads and writes its files
//! over the socket on standard input. Descriptor 3 is a socket to the runner, the parent process,
//! which pauses the volume's services on request so that the backup is consistent.

use super::{
    files::{REPLACED_FILES_TAG, RemoteRepository, SNAPSHOT_DATA_FOLDER, SNAPSHOT_REPLACED_FOLDER},
    fill::{restore_bind_mount, restore_volume},
    message::{BackupProcessRequest, FromChild},
    node_folder::{BindMountSource, SINGLE_FILE_TAG},
};
use crate::{
    container::volumes::{folders, replaced},
    copies::process::{PAUSE, RESUME, YES, enter_group},
    error::{RunnerError, cannot},
    storage::{
        VERIFICATION_JOURNAL, auxiliary_path, loop_volume, measure_volume, owners, presence,
        try_lock_for_backup,
    },
};
use disco_copies::{
    CheckSample, CopyOptions, RepositorySecret, RepositoryStorage, THINNABLE_TAG,
    VerificationJournal,
};
use disco_model::{
    base::{
        limits::{COPY_SPOOL_BYTES_MAX, COPY_UNASKED_BYTES_MAX},
        shell,
    },
    services::runner::VolumeData,
    volumes::{
        copies::{BackupDetails, BackupOutcome, BackupRecord},
        copy_progress::BackupStage,
    },
};
use disco_os::{
    frame::blocking::{receive, send},
    free_space, syscall,
};
use std::{
    ffi::OsString,
    fs::File,
    io::{self, Read, Write},
    os::{fd::AsFd, unix::net::UnixStream},
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

/// This process lowers its priority so that backups do not slow down services. The change is small,
/// because at a very low priority a backup would never finish on a node whose processors are always
/// busy.
const NICE: i32 = 5;

/// Runs the child process that backs up or restores a volume. It reads the request from the socket
/// on standard input, carries it out, and sends the outcome back on that socket.
///
/// `arguments` are:
/// 1. the volume's path;
/// 2. the path of a cgroup to enter, or an empty string;
/// 3. only for a bind mount: the mounted folder, and then the folders with Disco's own data, which
///    a backup must leave out.
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    syscall::tune_memory();
    let (Ok(repository_socket), Some(runner_socket), Some(path)) = (
        io::stdin().as_fd().try_clone_to_owned(),
        syscall::take_descriptor_3(),
        arguments.next().map(PathBuf::from),
    ) else {
        return ExitCode::FAILURE;
    };

    if let Some(group) = arguments.next().filter(|group| !group.is_empty()) {
        enter_group(Path::new(&group));
    }
    if let Err(error) = syscall::lower_priority(NICE) {
        log::warn!("cannot lower the priority of this process: {error}");
    }

    let mut stream = UnixStream::from(repository_socket);
    let mut runner = UnixStream::from(runner_socket);
    let Ok(Some(order)) = receive::<BackupProcessRequest>(&mut stream) else {
        return ExitCode::FAILURE;
    };
    // After the request, the same socket carries the repository's files, and finally the outcome.
    let mut repository = RemoteRepository::new(stream, order.reports_progress);

    let bind_mount = BindMountSource::from_arguments(arguments);
    let outcome = back_up_or_restore(&order, &path, bind_mount, &mut repository, &mut runner);

    let outcome =
        outcome.unwrap_or_else(|error| classify_failure(error.into(), &order, &repository));

    // `back_up_or_restore` has locked the volume, and stored the lock file in `repository`. Release
    // the lock now, because sending the outcome may block until earlier data has been read.
    repository.lock = None;
    if send(&mut repository.stream, &FromChild::Finished(outcome)).is_ok() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Chooses the outcome to report for a backup or restore that has failed with the message `reason`,
/// based on what was noticed while accessing the `repository`.
fn classify_failure(
    reason: String,
    order: &BackupProcessRequest,
    repository: &RemoteRepository,
) -> BackupOutcome {
    if repository.is_asked_to_stop() {
        // The runner has asked the backup to stop, because the volume must be resized or moved. So
        // report that the volume is busy, which does not count as a failure.
        BackupOutcome::Busy
    } else if repository.is_damaged && order.reports_damage {
        // A file of the repository is missing or corrupt. Older releases do not know this outcome,
        // so `reports_damage` says whether it may be used. `is_filled` would be true for a restore
        // that has finished despite the damage.
        BackupOutcome::Damaged { reason, is_filled: false }
    } else if repository.is_full {
        // The repository's storage has too little free space.
        BackupOutcome::Full(reason)
    } else {
        BackupOutcome::Failed(reason)
    }
}

/// Locks the volume at `path`, and then restores a snapshot into it if `order` names one, or else
/// backs it up. Returns `Busy` if another process holds the lock.
///
/// If `bind_mount` is set, the data is in that folder or file of the node, and `path` only locates
/// the lock file and temporary files. `runner` is the socket over which the volume's services are
/// paused.
fn back_up_or_restore(
    order: &BackupProcessRequest,
    path: &Path,
    bind_mount: Option<BindMountSource>,
    repository: &mut RemoteRepository,
    runner: &mut UnixStream,
) -> Result<BackupOutcome, RunnerError> {
    let secret_bytes = order.secret.as_bytes().try_into();
    let secret = RepositorySecret(
        secret_bytes.map_err(|_| "the secret of the repository has a wrong length")?,
    );
    let parent_folder = path.parent().ok_or("the volume has no folder")?;

    // Only one process at a time may work on a volume.
    let Some(lock) = try_lock_for_backup(path).map_err(cannot("lock the volume"))? else {
        return Ok(BackupOutcome::Busy);
    };
    repository.lock = Some(lock);

    let snapshot_to_restore = &order.snapshot_to_restore;
    match (snapshot_to_restore, bind_mount) {
        (Some(snapshot), Some(folder)) => {
            restore_bind_mount(&folder, snapshot, path, repository, &secret)
        }
        (Some(snapshot), None) => restore_volume(order, snapshot, path, repository, &secret),
        (None, bind_mount) => {
            repository.journal = open_journal(order, path);
            repository.shares_pause = order.shares_pause;
            let source = BackupSource::open(path, bind_mount)?;
            if order.reports_large && is_large(&source.measure()?) {
                return Ok(BackupOutcome::Large);
            }
            back_up(order, &source, parent_folder, repository, &secret, runner)
        }
    }
}

/// Opens the record of what earlier attempts at this backup of the volume at `path` have uploaded
/// and verified. If the file cannot be opened, as on a full disk, the backup does without it.
fn open_journal(order: &BackupProcessRequest, path: &Path) -> VerificationJournal {
    // A move verifies no sample. Nor do leaders of the earliest releases, which also send no parent
    // snapshot, so their backups could not be told apart.
    if order.sample_to_verify.is_none() {
        return VerificationJournal::default();
    }
    let path = auxiliary_path(path, VERIFICATION_JOURNAL);
    VerificationJournal::open(&path, order.parent_snapshot.as_deref(), order.at_ms)
        .unwrap_or_default()
}

/// The files that a backup reads.
struct BackupSource {
    folder: PathBuf,
    /// If a single file is bind-mounted, its name in `folder`.
    single_file: Option<OsString>,
    /// Patterns that exclude Disco's private folders below `folder`.
    excluded_paths: Vec<String>,
    /// The folder with the files that uploads have replaced in the volume, if there are any.
    replaced: Option<PathBuf>,
}

impl BackupSource {
    /// Gives this process access to the data to back up: that of `bind_mount` if it is set, and
    /// otherwise that of the volume at `path`. This may change the namespaces and the current
    /// directory of the process.
    fn open(path: &Path, bind_mount: Option<BindMountSource>) -> Result<BackupSource, RunnerError> {
        // An uncovered mount point must not be saved, or moved, in place of the disk's data.
        if let (Some(mounted), Some(runner)) = (&bind_mount, folders::runner_folder_of(path)) {
            presence::check_folder(runner, &mounted.path.to_string_lossy())?;
        }
        // On a node without root, the containers' files can be read only in a user namespace.
        owners::enter_namespace_for_backup(path)
            .map_err(cannot("get access to the files of containers"))?;

        let mut single_file = None;
        // `enter` makes a bind mount's folder the current directory. It returns the path to back
        // up, and the paths below it that must be left out because they hold Disco's own files.
        let (folder, excluded_paths) = match bind_mount {
            Some(mounted) => match mounted.split_if_single_file() {
                Some((parent_folder, name)) => {
                    single_file = Some(name);
                    parent_folder.enter()?
                }
                None => mounted.enter()?,
            },
            // Mount the volume if it has its own file system. `None` is the size for a new volume:
            // none is to be created here.
            None => (loop_volume::mount_if_needed(path, None)?, Vec::new()),
        };
        if !folder.exists() {
            return Err(format!(
                "its folder is gone, or no task has used it yet: there is no {}",
                folder.display()
            )
            .into());
        }
        Ok(BackupSource {
            folder,
            single_file,
            excluded_paths,
            replaced: replaced::folder_of(path),
        })
    }

    /// Counts the files and bytes to back up.
    fn measure(&self) -> io::Result<VolumeData> {
        let Some(name) = &self.single_file else { return measure_volume(&self.folder) };
        let bytes = self.folder.join(name).metadata()?.len();
        Ok(VolumeData { exists: true, files: 1, bytes, ..VolumeData::default() })
    }
}

/// Backs up `source` into `repository`, verifies the new snapshot, and returns its description.
/// Temporary files go into `temporary_folder`. `runner` is the socket over which the volume's
/// services are paused.
fn back_up(
    order: &BackupProcessRequest,
    source: &BackupSource,
    temporary_folder: &Path,
    repository: &mut RemoteRepository,
    secret: &RepositorySecret,
    runner: &mut UnixStream,
) -> Result<BackupOutcome, RunnerError> {
    let mut free_bytes = File::open(temporary_folder)
        .and_then(free_space::left)
        .map_err(cannot("check the free disk space"))?;
    // On the volume's own disk, temporary files count towards the same limit as the repository.
    if order.spares_disk {
        free_bytes = free_bytes.min(repository.free_bytes().map_err(cannot("reach the backups"))?);
    }
    // Measure the data's size, to check that it fits in the repository and to report progress.
    measure_if_needed(order, source, repository)?;

    let began = Instant::now();
    let mut paused_at = None;
    let mut set_paused = |should_pause: bool| {
        if should_pause {
            paused_at = Some(began.elapsed());
        }
        // Run at normal priority while the services are paused, because they are waiting for this
        // process. Ignore errors, because only root can raise its priority again.
        let _ = syscall::lower_priority(if should_pause { 0 } else { NICE });
        request_pause_or_resume(runner, should_pause, order.pause_ms)
    };

    // Create the repository if it is new, and write the snapshot.
    let options = backup_options(order, source, temporary_folder, free_bytes);
    let mut folders = vec![(SNAPSHOT_DATA_FOLDER, source.folder.as_path())];
    folders.extend(source.replaced.as_deref().map(|path| (SNAPSHOT_REPLACED_FOLDER, path)));
    disco_copies::create(repository, secret).map_err(|error| repository.record_error(&error))?;
    let backup = disco_copies::copy(repository, secret, &folders, &options, &mut set_paused)
        .map_err(|error| repository.record_error(&error))?;
    // `disco status` reports skipped device files of a backup. A move leaves no backup behind, so
    // log them.
    if order.is_move && backup.skipped_devices > 0 {
        log::warn!("the move of {} leaves out {} device files", order.name, backup.skipped_devices);
    }

    // Read data back from the repository. The order decides how much: it may ask for the whole
    // snapshot, or for a sample of the repository's pack files.
    let could_read_back = verify_backup(order, &backup.snapshot, repository, secret)?;

    // The backup holds the data as it was during the pause, so it is dated to that moment.
    let pause_offset_ms = paused_at.unwrap_or_default().as_millis() as u64;
    let was_whole_snapshot_read = order.verifies_whole_snapshot && could_read_back;
    let was_pack_sample_read = order.sample_to_verify.is_some() && could_read_back;
    Ok(BackupOutcome::BackedUp(BackupRecord {
        snapshot: backup.snapshot,
        at_ms: order.at_ms + pause_offset_ms,
        bytes: backup.bytes,
        is_verified: was_whole_snapshot_read,
        details: Some(BackupDetails {
            files: backup.files,
            paused_ms: backup.paused.as_millis() as u64,
            // Whether the files were cloned (reflinked) during the pause, which keeps it short.
            is_cloned: backup.is_cloned,
            has_verified_packs: was_pack_sample_read,
            is_unverified: (!could_read_back).then_some(true),
            is_file: source.single_file.is_some().then_some(true),
            lacks_devices: (backup.skipped_devices > 0).then_some(true),
            // The cluster's leader fills this in, to track how far the sampling has come.
            read_until_ms: None,
        }),
    }))
}

/// Measures `source` before a backup, if its size must be checked or is needed for progress
/// reports. Fails if the data is too large to back up. `order` has the options of this backup.
fn measure_if_needed(
    order: &BackupProcessRequest,
    source: &BackupSource,
    repository: &mut RemoteRepository,
) -> Result<(), RunnerError> {
    let is_scheduled = order.is_scheduled;
    let has_earlier_snapshot = order.parent_snapshot.is_some();
    // A first backup stores all the data, and could fill the repository's disk. So check the size
    // for a scheduled backup, and for one that is a step of moving the volume. A backup that the
    // user has started with `disco volume backup` is not checked.
    if (is_scheduled || order.is_move) && !has_earlier_snapshot {
        check_size(order, || source.measure(), repository)?;
    }

    // Progress reports need the total size. Skip this for a move, which takes several backups and
    // stops the services for the later ones: measuring would lengthen the downtime.
    if order.reports_progress
        && !order.is_move
        && let Ok(data) = source.measure()
    {
        repository.set_progress_total(&data);
    }
    Ok(())
}

/// Returns the options with which the backup library writes a snapshot of `source`. Its temporary
/// files go into `temporary_folder`, and may take up to a quarter of the `free_bytes` on that disk.
fn backup_options(
    order: &BackupProcessRequest,
    source: &BackupSource,
    temporary_folder: &Path,
    free_bytes: u64,
) -> CopyOptions {
    let mut tags = vec![order.name.clone()];
    // This tag tells a restore to recreate a single file instead of a folder.
    if source.single_file.is_some() {
        tags.push(SINGLE_FILE_TAG.into());
    }
    if source.replaced.is_some() {
        tags.push(REPLACED_FILES_TAG.into());
    }
    // Only snapshots with this tag may later be deleted to thin out old backups.
    if order.is_thinnable {
        tags.push(THINNABLE_TAG.into());
    }
    CopyOptions {
        spool: temporary_folder.to_owned(),
        spool_bytes_max: (free_bytes / 4).min(COPY_SPOOL_BYTES_MAX),
        host: "disco".into(),
        tags,
        only: source.single_file.clone(),
        skip: order.skip.iter().chain(&source.excluded_paths).cloned().collect(),
        pause_max: Duration::from_millis(order.pause_ms),
        parent: order.parent_snapshot.clone(),
    }
}

/// Verifies a finished backup by reading data back from the repository. `order` says whether to
/// read the whole new `snapshot`, and whether to read a sample of the repository.
///
/// Returns `false` if the storage refuses the download and `order` tolerates that. Any other
/// failure is an error.
fn verify_backup(
    order: &BackupProcessRequest,
    snapshot: &str,
    repository: &mut RemoteRepository,
    secret: &RepositorySecret,
) -> Result<bool, RunnerError> {
    // The journal records what has been verified, for the next attempt after an interruption.
    let mut journal = std::mem::take(&mut repository.journal);
    let snapshot_to_read = order.verifies_whole_snapshot.then_some(snapshot);
    // The sample has all files that this backup has written, and some older ones. Those are chosen
    // by a range (`first`, `count`) for the first 16 bits of their names, which are hashes.
    let sample = order.sample_to_verify.map(|(first, count)| CheckSample {
        first,
        count,
        written: std::mem::take(&mut repository.written),
    });
    repository.begin_progress_stage(BackupStage::Checking);
    match disco_copies::read_back(
        repository,
        secret,
        snapshot_to_read,
        sample.as_ref(),
        &mut journal,
    ) {
        Ok(_) => Ok(true),
        // `Error::Place` means that the storage has failed, not that the data is damaged. For
        // example, a bucket may refuse downloads after a daily limit.
        Err(error @ disco_copies::Error::Place { .. }) if order.may_stay_unverified => {
            log::warn!(
                "the backup of {} is not verified: {}",
                order.name,
                repository.record_error(&error)
            );
            Ok(false)
        }
        Err(error) => {
            Err(format!("the backup cannot be read back: {}", repository.record_error(&error))
                .into())
        }
    }
}

/// Checks that a volume is not too large to be copied into an empty repository. Does nothing if the
/// repository already has a snapshot. `measure` counts the volume's data.
///
/// # Errors
/// - The volume needs more than half of the storage's free space. This marks the repository as
///   full.
/// - The volume is large and has no backup in any repository, so the user must start this one.
fn check_size(
    order: &BackupProcessRequest,
    measure: impl Fn() -> io::Result<VolumeData>,
    repository: &mut RemoteRepository,
) -> Result<(), RunnerError> {
    let snapshots = repository.list("snapshots").map_err(cannot("reach the backups"))?;
    if !snapshots.is_empty() {
        return Ok(());
    }
    let data = measure()?;
    let mut free_bytes = repository.free_bytes().map_err(cannot("reach the backups"))?;
    // Ask for room, unless the backup would not start anyway.
    let needed_bytes = data.bytes.saturating_mul(2);
    if free_bytes < needed_bytes
        && !(order.is_first && is_large(&data))
        && repository.make_room(needed_bytes).is_ok()
    {
        free_bytes = needed_bytes;
    }
    // Progress reports use the measured size as their total.
    repository.set_progress_total(&data);
    match size_refusal(&order.name, &data, free_bytes, order.is_first) {
        None => Ok(()),
        Some(SizeRefusal::NoSpace(message)) => {
            repository.is_full = true;
            Err(message.into())
        }
        Some(SizeRefusal::NeedsManualStart(message)) => Err(message.into()),
    }
}

/// Why a volume is too large to back up, with the message for the user.
#[derive(Debug, PartialEq)]
enum SizeRefusal {
    NoSpace(String),
    NeedsManualStart(String),
}

/// Checks the size of the volume `name` before it is copied into an empty backup repository.
/// Returns `None` to allow the backup.
///
/// The volume may take at most half of `free_bytes`, the space that is free for backups. If it has
/// never been backed up (`is_first`), and is large or could not be measured in time, the user must
/// start the backup, because it takes long and may cost money.
fn size_refusal(
    name: &str,
    data: &VolumeData,
    free_bytes: u64,
    is_first: bool,
) -> Option<SizeRefusal> {
    let [volume_size, free_size] = [data.bytes, free_bytes].map(disco_model::base::units::size);
    if data.bytes > free_bytes / 2 {
        return Some(SizeRefusal::NoSpace(format!(
            "it contains {volume_size}, more than half of the {free_size} that is free for backups \
             (`disco node df`)"
        )));
    }
    if is_first && is_large(data) {
        return Some(SizeRefusal::NeedsManualStart(format!(
            "its first backup transfers {volume_size} or more: run `disco volume backup {}` to \
             start it",
            shell::word(&name)
        )));
    }
    None
}

/// Whether a full backup of this `data` would take long. That is assumed if even counting the files
/// took too long.
fn is_large(data: &VolumeData) -> bool {
    data.bytes > COPY_UNASKED_BYTES_MAX || data.is_partial
}

/// Asks the runner to pause the volume's services for at most `pause_ms`, or to resume them, and
/// waits for its answer. Resuming fails if the pause has run out already, because the services may
/// then have changed files while they were read.
fn request_pause_or_resume(
    runner: &mut UnixStream,
    should_pause: bool,
    pause_ms: u64,
) -> io::Result<()> {
    runner.write_all(&[if should_pause { PAUSE } else { RESUME }])?;
    if should_pause {
        runner.write_all(&pause_ms.to_le_bytes())?;
    }
    let mut answer = [0];
    runner.read_exact(&mut answer)?;
    match (answer[0], should_pause) {
        (YES, _) => Ok(()),
        (_, true) => Err(io::Error::other("the services of the volume cannot be paused")),
        (_, false) => Err(io::Error::other(
            "the services of the volume resumed before their data was backed up: set \
             `backup.pause` to a longer time",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_repository_needs_twice_its_size_and_a_large_first_copy_needs_a_person() {
        let refusal = |gib: u64, room_gib: u64, is_first| {
            size_refusal(
                "data",
                &VolumeData { bytes: gib << 30, ..VolumeData::default() },
                room_gib << 30,
                is_first,
            )
        };
        assert_eq!([refusal(10, 20, true), refusal(11, 22, false)], [None, None]);
        assert!(matches!(
            refusal(10, 19, false),
            Some(SizeRefusal::NoSpace(message)) if message.contains("more than half of the 19 GiB")
        ));
        assert!(matches!(
            refusal(11, 22, true),
            Some(SizeRefusal::NeedsManualStart(message))
                if message.contains("`disco volume backup data` to start it")
        ));
    }
}
