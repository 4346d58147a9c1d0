//! Stores the `discod` binaries (*programs*) that upgrades send to this node, and chooses which one
//! runs. In the data dir, `programs/SHA256/discod` is a program, and `programs/record` is the
//! choice.
//!
//! A new program first runs on *trial*. Unless the upgrade confirms it in time, an alarm signal
//! kills the process, and the node returns to the previous program.

#![allow(
    clippy::disallowed_methods,
    reason = "runs on helper threads, or while the node does not serve"
)]

use super::artifacts::Artifacts;
use async_channel::Receiver;
use disco_model::{
    base::codec,
    cluster::program::{InstalledPrograms, StartupProgram, UpgradeTrial},
};
use disco_os::{
    digest::{Digest, Hasher},
    plain_file,
    probe::answer_of,
    process, syscall,
};
use std::{
    ffi::OsStr,
    fs::{self, File, OpenOptions, Permissions},
    io::{self, Error, ErrorKind, Read as _, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::SystemTime,
};

/// The file name of every program: scripts and administrators look for this name.
const NAME: &str = "discod";
/// The prefix of a program's file name while the file is being written.
const UNFINISHED: &str = ".new-";
/// The prefix of a program's file name during a download that can be resumed.
const PARTIAL: &str = "partial-";
/// The most bytes of a program in one compressed piece.
pub(crate) const PIECE_BYTES_MAX: usize = 64 * 1024;
const RECORD_BYTES_MAX: u64 = 64 * 1024;
/// How many programs stay on disk. The oldest ones are deleted first, except those that the node
/// may still have to start.
const PROGRAMS_KEPT: usize = 8;
/// This many bytes must still be free after a program has been received, because the node needs
/// disk space for its own data.
const DISK_RESERVE: u64 = 32 * 1024 * 1024;

/// The programs in `programs/`. Clones share their state.
#[derive(Clone)]
pub struct ProgramStore(Arc<ProgramStoreState>);

struct ProgramStoreState {
    folder: PathBuf,
    artifacts: Artifacts,
    record: Mutex<InstalledPrograms>,
    /// Held while the record is written. Readers lock only `record`, so they never wait for the
    /// disk.
    record_write_lock: Mutex<()>,
    switches_program_after_stop: AtomicBool,
    /// Whether the running program must restart after it has stopped its work.
    reruns_same_program_after_stop: AtomicBool,
    feature_level: u32,
    /// Counts the files written so far, so that each unfinished file has its own name.
    files_written: AtomicU32,
    /// The programs that this manager must store for devices.
    for_devices: Mutex<Vec<String>>,
}

/// What a program reports about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProgramInfo {
    pub version: String,
    pub feature_level: u32,
}

impl ProgramInfo {
    /// The output of `discod --check`.
    pub fn text(&self) -> String {
        format!("{}\ncommands {}\n", self.version, self.feature_level)
    }

    fn parse(text: &str) -> Option<ProgramInfo> {
        let (version, commands) = text.trim_end().split_once("\ncommands ")?;
        Some(ProgramInfo { version: version.to_owned(), feature_level: commands.parse().ok()? })
    }
}

impl ProgramStore {
    /// Opens the store of programs, and deletes unfinished files. `feature_level` is that of the
    /// running program.
    ///
    /// # Errors
    /// The record exists, but it cannot be read.
    pub fn open(data_dir: &Path, feature_level: u32) -> io::Result<ProgramStore> {
        let folder = data_dir.join("programs");
        let record = match plain_file::read(&folder.join("record"), RECORD_BYTES_MAX) {
            Ok(bytes) => match codec::decode(&bytes) {
                Ok(record) => record,
                Err(error) => {
                    let aside = folder.join("record.damaged");
                    log::error!(
                        "the list of this node's discod binaries is damaged ({error}); it was \
                         moved to {}, and the installed binary runs",
                        aside.display()
                    );
                    fs::rename(folder.join("record"), &aside)?;
                    InstalledPrograms::default()
                }
            },
            Err(error) if error.kind() == ErrorKind::NotFound => InstalledPrograms::default(),
            Err(error) => return Err(error),
        };

        // This serves `discod` binaries to other machines that download them from this node.
        let artifacts = Artifacts::new(data_dir);
        for unfinished in fs::read_dir(&folder).into_iter().flatten().flatten() {
            if unfinished.file_name().to_string_lossy().starts_with(UNFINISHED) {
                fs::remove_file(unfinished.path())?;
            }
        }

        Ok(ProgramStore(Arc::new(ProgramStoreState {
            folder,
            artifacts,
            record: Mutex::new(record),
            record_write_lock: Mutex::default(),
            switches_program_after_stop: AtomicBool::new(false),
            reruns_same_program_after_stop: AtomicBool::new(false),
            feature_level,
            files_written: AtomicU32::new(0),
            for_devices: Mutex::default(),
        })))
    }

    /// The folder with all data of this node.
    pub(crate) fn data_dir(&self) -> &Path {
        self.0.folder.parent().unwrap_or(&self.0.folder)
    }

    /// The path of the running program, if it is in this folder.
    pub fn running_upgrade_path(&self) -> Option<PathBuf> {
        std::env::current_exe().ok().filter(|path| path.starts_with(&self.0.folder))
    }

    /// The digest of the running program.
    ///
    /// # Errors
    /// The program cannot be read.
    pub fn digest_of_running_program(&self) -> io::Result<Digest> {
        self.0.artifacts.own()
    }

    /// The programs that other machines may download.
    pub(crate) fn artifacts(&self) -> Artifacts {
        self.0.artifacts.clone()
    }

    pub fn record(&self) -> InstalledPrograms {
        self.lock().clone()
    }

    /// Returns the trial of the running program, or `None` if the program is not on trial.
    pub(crate) fn trial(&self) -> Option<UpgradeTrial> {
        let trial = self.lock().trial.clone().filter(|trial| trial.begun)?;
        self.digest_of_running_program()
            .is_ok_and(|own| own.as_str() == trial.program)
            .then_some(trial)
    }

    /// Decides at startup which binary must run. The service manager always starts the installed
    /// binary, so if an upgrade has chosen another, this returns it. Returns `None` if the running
    /// binary should continue. A trial that had begun but was never confirmed is rolled back here.
    ///
    /// # Errors
    /// The running program cannot be read, or the record cannot be written.
    pub(crate) fn at_start(&self) -> io::Result<Option<StartupProgram>> {
        // If this binary is in `programs/`, the installed one has already chosen and started it.
        if self.running_upgrade_path().is_some() {
            return Ok(None);
        }
        // The first upgrade fills in `installed`. Until then, there is no other binary to choose.
        if self.lock().installed.is_empty() {
            return Ok(None);
        }
        let running_digest = self.digest_of_running_program()?;
        let earlier_trial = self.lock().trial.clone();
        let start = self.change(|record| {
            // Record which binary is installed. If an administrator has replaced it by hand, this
            // discards the choices of earlier upgrades.
            record.installed_is(running_digest.as_str());
            record.next_start()
        })?;
        if let Some(earlier_trial) = earlier_trial.filter(|earlier_trial| earlier_trial.begun) {
            log::warn!(
                "discod binary {} exited before the upgrade was confirmed: this node rolls back \
                 to {}",
                short(&earlier_trial.program),
                short(&start.program)
            );
        }
        Ok(Some(start).filter(|start| start.program != running_digest.as_str()))
    }

    /// Cancels any planned execve(2) of this or another program, so that the process really exits.
    /// Must be called when the process is asked to shut down.
    ///
    /// Also cancels a trial that has not begun yet. Otherwise the trial would begin at the next
    /// start, when the administrator who requested it may no longer be available to confirm it.
    pub fn cancel_pending_restart(&self) {
        self.0.switches_program_after_stop.store(false, Ordering::Relaxed);
        self.0.reruns_same_program_after_stop.store(false, Ordering::Relaxed);
        if self.lock().trial.is_none() {
            return;
        }
        let ended = self.change(|record| match &record.trial {
            Some(trial) if !trial.begun => {
                record.fail_trial("the node was stopped before it tried the new binary")
            }
            _ => {}
        });
        if let Err(error) = ended {
            log::error!("cannot record that the trial of the new binary was cancelled: {error}");
        }
    }

    /// Requests a restart of the running program once it has stopped its work. The process keeps
    /// its id.
    pub(crate) fn start_again(&self) {
        self.0.reruns_same_program_after_stop.store(true, Ordering::Relaxed);
    }

    pub(crate) fn starts_again(&self) -> bool {
        self.0.reruns_same_program_after_stop.load(Ordering::Relaxed)
    }

    /// The program to run after this process has stopped its work. `None`: the process was not
    /// stopped to start another program.
    pub(crate) fn after_stop(&self) -> Option<StartupProgram> {
        if !self.0.switches_program_after_stop.load(Ordering::Relaxed) {
            return None;
        }
        self.change(InstalledPrograms::next_start)
            .inspect_err(|error| log::error!("cannot switch to another discod binary: {error}"))
            .ok()
    }

    /// Replaces this process with another program. Returns only if that fails. If the program was
    /// on trial, the trial is then recorded as failed.
    ///
    /// The service manager always starts the originally installed program, which then calls this.
    /// execve(2) keeps the pid, so the tasks keep running. It also keeps the trial's alarm, which
    /// thus kills even a program that hangs at its first instruction.
    pub fn start(
        &self,
        start: &StartupProgram,
        arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> Error {
        let path = self.path(&start.program);
        // Only a trial has a time limit, within which the upgrade must be confirmed.
        let is_trial = start.within_s.is_some();
        log::info!(
            "starting program {}{}",
            short(&start.program),
            if is_trial { ", on trial" } else { "" }
        );
        log::logger().flush();

        // If this very process has set up the trial, it has just verified the binary's checksum. Do
        // not hash the file again: the node's port is closed until the new program runs, and
        // clients wait for only 2 s.
        let has_accepted_upgrade = self.0.switches_program_after_stop.load(Ordering::Relaxed);
        let is_verified = is_trial && has_accepted_upgrade;
        let error = if is_verified || self.has_intact(&start.program) {
            // 0 means no time limit.
            process::execute(Command::new(&path).args(arguments), start.within_s.unwrap_or(0))
        } else {
            Error::new(ErrorKind::InvalidData, "it is missing or damaged")
        };
        let error = Error::new(error.kind(), format!("cannot start {}: {error}", path.display()));
        if is_trial
            && let Err(write_error) = self.change(|record| record.fail_trial(&error.to_string()))
        {
            log::error!("cannot record that the trial of the new binary has failed: {write_error}");
        }
        error
    }

    /// Chooses the binary `digest` for a trial of `within_s` seconds at the next restart. First
    /// saves a copy of the running binary, so that the node can return to it.
    ///
    /// `is_rollback` says that the user is going back to the binary from before the last upgrade.
    ///
    /// # Errors
    /// `NotFound`: this node does not have the program. `InvalidInput`: it does not run on this
    /// machine, or cannot read the log. Other errors: a file cannot be read or written.
    pub fn try_next(
        &self,
        digest: &Digest,
        within_s: u32,
        cluster_feature_level: u32,
        is_rollback: bool,
    ) -> io::Result<()> {
        if std::process::id() == 1 {
            // Process 1 receives only signals for which it has a handler (signal(7),
            // pid_namespaces(7)), so the trial's alarm could not kill it.
            let message = "discod is process 1 of a container, so the kernel could not kill a new \
                binary that hangs: replace the container's image";
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }

        let running_digest = self.digest_of_running_program()?;
        self.store_running_program(&running_digest)?;
        if !self.has(digest) {
            return Err(Error::new(
                ErrorKind::NotFound,
                "this node does not have the requested discod binary",
            ));
        }

        let info = check(&self.path(digest.as_str()))?;
        // After a finished upgrade, the log may have commands that are too new for an older binary.
        let readable_level = info.feature_level;
        if readable_level < cluster_feature_level {
            let message = format!(
                "{} cannot read this cluster's log any more: the upgrade from that version is \
                 finished",
                info.version
            );
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }

        // If the running binary did not come from an upgrade, it is the installed one, which the
        // service manager starts. Record its digest as such.
        let is_installed = self.running_upgrade_path().is_none();
        self.change(|record| {
            if is_installed {
                record.installed_is(running_digest.as_str());
            }
            // Record the trial, together with the feature level of the running binary.
            record.try_next(digest.as_str(), within_s, self.0.feature_level, is_rollback);
        })?;
        // When the daemon has stopped its work, it must start the chosen binary.
        self.0.switches_program_after_stop.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Confirms that the running program works, which ends its trial.
    ///
    /// # Errors
    /// The record cannot be written. The trial then continues.
    pub(crate) fn confirm(&self) -> io::Result<()> {
        self.change(InstalledPrograms::confirm)?;
        // Cancel the alarm that would kill this process at the end of the trial.
        syscall::end_after(0);
        Ok(())
    }

    /// Marks the trial of the running program as failed. The previous program starts when this
    /// process has stopped its work.
    ///
    /// # Errors
    /// The record cannot be written.
    pub(crate) fn give_up(&self, why: &str) -> io::Result<()> {
        self.change(|record| record.fail_trial(why))?;
        self.0.switches_program_after_stop.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Whether this node has a program. Reads the whole program, and deletes it if it is damaged,
    /// so that the node can receive it again.
    pub fn has(&self, digest: &Digest) -> bool {
        let path = self.path(digest.as_str());
        let has_intact = self.has_intact(digest.as_str());
        if !has_intact && path.is_file() {
            log::warn!(
                "the stored discod binary {} is damaged; deleting it",
                short(digest.as_str())
            );
            let _ = fs::remove_file(&path);
        }
        has_intact
    }

    /// Whether a program is here and undamaged. Reads all of it.
    fn has_intact(&self, program: &str) -> bool {
        Digest::of_file(&self.path(program)).is_ok_and(|found| found.as_str() == program)
    }

    /// Receives a program of `length` bytes. The file gets its final name only if it is complete.
    /// The caller must not receive several programs at the same time.
    ///
    /// # Errors
    /// `InvalidData`: the received data is not the announced program. `StorageFull`: too little
    /// disk space would remain. Other errors: a file cannot be written.
    pub fn take(&self, digest: &Digest, length: u64, pieces: &Receiver<Vec<u8>>) -> io::Result<()> {
        let (unfinished, mut file) = self.unfinished(length)?;
        let mut hasher = Hasher::default();
        while let Ok(piece) = pieces.recv_blocking() {
            hasher.update(&piece);
            file.write_all(&piece)?;
        }
        if hasher.finish() != *digest {
            return Err(wrong_checksum());
        }
        self.finish(file, &unfinished, digest)
    }

    /// Returns how many bytes of the program `digest` an earlier download has stored. Deletes the
    /// partial downloads of other programs.
    pub(crate) fn resume_download(&self, digest: &Digest) -> io::Result<u64> {
        fs::create_dir_all(&self.0.folder)?;
        let path = self.partial_path(digest);
        for entry in fs::read_dir(&self.0.folder)?.flatten() {
            if entry.file_name().to_string_lossy().starts_with(PARTIAL) && entry.path() != path {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(fs::metadata(path).map_or(0, |file| file.len()))
    }

    /// Appends `piece` to the download of a program of `total` bytes. Returns how many bytes are
    /// stored now, or `None` if the program is complete.
    ///
    /// # Errors
    /// As [`ProgramStore::take`]. A download with the wrong checksum is deleted.
    pub(crate) fn continue_download(
        &self,
        digest: &Digest,
        total: u64,
        piece: &[u8],
    ) -> io::Result<Option<u64>> {
        let path = self.partial_path(digest);
        let mut file = OpenOptions::new().append(true).create(true).mode(0o700).open(&path)?;
        let stored = file.metadata()?.len();
        self.check_room(total.saturating_sub(stored))?;
        file.write_all(piece)?;
        let length = stored + piece.len() as u64;
        if length < total && !piece.is_empty() {
            return Ok(Some(length));
        }

        let unfinished = Unfinished(path);
        if Digest::of_file(&unfinished.0)? != *digest {
            return Err(wrong_checksum());
        }
        self.finish(file, &unfinished, digest).map(|()| None)
    }

    fn partial_path(&self, digest: &Digest) -> PathBuf {
        self.0.folder.join(format!("{PARTIAL}{}", digest.as_str()))
    }

    /// Protects these programs from deletion, in place of those of the last call.
    pub(crate) fn keep_for_devices(&self, programs: Vec<String>) {
        *self.0.for_devices.lock().unwrap_or_else(PoisonError::into_inner) = programs;
    }

    /// Stores a copy of the running program, so that the node can return to it if the next program
    /// fails. The installed file is not enough, because it may have changed by then.
    fn store_running_program(&self, digest: &Digest) -> io::Result<()> {
        if self.has(digest) {
            return Ok(());
        }
        let mut program = File::open("/proc/self/exe")?;
        let (unfinished, mut file) = self.unfinished(program.metadata()?.len())?;
        io::copy(&mut program, &mut file)?;
        self.finish(file, &unfinished, digest)
    }

    /// Creates a temporary file for a binary of `length` bytes, with a guard that deletes it when
    /// dropped. Fails with `StorageFull` if less than `DISK_RESERVE` would remain free.
    fn unfinished(&self, length: u64) -> io::Result<(Unfinished, File)> {
        fs::create_dir_all(&self.0.folder)?;
        self.check_room(length)?;
        let path = self
            .0
            .folder
            .join(format!("{UNFINISHED}{}", self.0.files_written.fetch_add(1, Ordering::Relaxed)));
        let file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o700).open(&path)?;
        Ok((Unfinished(path), file))
    }

    /// Fails with `StorageFull` if less than `DISK_RESERVE` would remain after `length` more bytes.
    fn check_room(&self, length: u64) -> io::Result<()> {
        let free = syscall::free_bytes(&self.0.folder)?;
        let needed = length + DISK_RESERVE;
        if free < needed {
            let message = format!(
                "a discod binary of {length} bytes needs {needed} free bytes on the node's disk, \
                 which has {free}"
            );
            return Err(Error::new(ErrorKind::StorageFull, message));
        }
        Ok(())
    }

    /// Syncs a completely written binary, moves it to its final path, and deletes old binaries if
    /// there are too many.
    fn finish(&self, file: File, unfinished: &Unfinished, digest: &Digest) -> io::Result<()> {
        file.set_permissions(Permissions::from_mode(0o700))?;
        file.sync_all()?;
        // Close the file first: the kernel does not execute a file that is open for writing.
        drop(file);
        let path = self.path(digest.as_str());
        fs::create_dir_all(path.parent().expect("the path has a parent folder"))?;
        fs::rename(&unfinished.0, &path)?;
        self.delete_unneeded(digest)
    }

    /// If there are too many programs, deletes the oldest ones. Keeps those that the node may still
    /// have to start, or to send to a device.
    fn delete_unneeded(&self, newest: &Digest) -> io::Result<()> {
        let mut stored: Vec<(SystemTime, PathBuf)> = Vec::new();
        for entry in fs::read_dir(&self.0.folder)?.flatten().filter(|entry| entry.path().is_dir()) {
            stored.push((entry.metadata()?.modified()?, entry.path()));
        }
        stored.sort();
        let record = self.record();
        let for_devices = self.0.for_devices.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let too_many = stored.len().saturating_sub(PROGRAMS_KEPT);
        let is_needed = |path: &Path| {
            path.file_name().and_then(OsStr::to_str).is_none_or(|name| {
                record.needs(name)
                    || name == newest.as_str()
                    || for_devices.iter().any(|it| it == name)
            })
        };
        for (_, path) in stored.iter().filter(|(_, path)| !is_needed(path)).take(too_many) {
            fs::remove_dir_all(path)?;
        }
        Ok(())
    }

    fn path(&self, program: &str) -> PathBuf {
        self.0.folder.join(program).join(NAME)
    }

    /// Changes the record, first on disk and then in memory.
    fn change<T>(&self, act: impl FnOnce(&mut InstalledPrograms) -> T) -> io::Result<T> {
        let _changing = self.0.record_write_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let record = self.record();
        let mut changed = record.clone();
        let done = act(&mut changed);
        // Write nothing if nothing has changed: a node must be able to start even if its disk is
        // full.
        if changed == record {
            return Ok(done);
        }
        fs::create_dir_all(&self.0.folder)?;
        process::replace(&self.0.folder.join("record"), &codec::encode(&changed), 0o600)?;
        // Sync the folder, too. Otherwise, a trial that crashes the whole machine could begin again
        // after the crash.
        File::open(&self.0.folder)?.sync_all()?;
        *self.lock() = changed;
        Ok(done)
    }

    fn lock(&self) -> MutexGuard<'_, InstalledPrograms> {
        self.0.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A file that is being written. Dropping this value deletes the file, unless it has been given its
/// final name.
struct Unfinished(PathBuf);

impl Drop for Unfinished {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

fn wrong_checksum() -> Error {
    let message = "the received data does not match the checksum of the discod binary";
    Error::new(ErrorKind::InvalidData, message)
}

/// Compresses one piece of a program.
pub(crate) fn deflate(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("writing to memory cannot fail")
}

/// Decompresses one piece of a program.
pub(crate) fn inflate(piece: &[u8]) -> io::Result<Vec<u8>> {
    let mut data = Vec::new();
    let decoder = flate2::bufread::DeflateDecoder::new(piece);
    match decoder.take(PIECE_BYTES_MAX as u64 + 1).read_to_end(&mut data) {
        Ok(..=PIECE_BYTES_MAX) => Ok(data),
        _ => Err(Error::new(
            ErrorKind::InvalidData,
            "a compressed piece of the binary is damaged or too large",
        )),
    }
}

/// Shortens a digest for display.
pub fn short(program: &str) -> &str {
    program.get(..12).unwrap_or(program)
}

/// Runs a program with `--check`. This also shows that the program runs on this machine.
fn check(path: &Path) -> io::Result<ProgramInfo> {
    let output = answer_of(path, &["--check"])?;
    ProgramInfo::parse(&output).ok_or_else(|| {
        Error::new(ErrorKind::InvalidInput, "the new binary does not report its version")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store() -> (tempfile::TempDir, ProgramStore) {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let store = ProgramStore::open(folder.path(), 6).expect("the folder is empty");
        (folder, store)
    }

    fn program(text: &str) -> (Digest, Receiver<Vec<u8>>) {
        let mut hasher = Hasher::default();
        hasher.update(text.as_bytes());
        let (sender, pieces) = async_channel::unbounded();
        text.as_bytes()
            .chunks(7)
            .for_each(|piece| sender.try_send(piece.to_vec()).expect("the channel is unbounded"));
        (hasher.finish(), pieces)
    }

    #[test]
    fn only_a_whole_program_is_kept() {
        let (_folder, store) = store();
        let (digest, pieces) = program("#!/bin/sh\nprintf 'discod 9\\ncommands 9\\n'\n");
        assert!(!store.has(&digest));
        store.take(&digest, 64, &pieces).expect("the disk works");
        assert!(store.has(&digest));
        let about = check(&store.path(digest.as_str())).expect("a shell runs it");
        assert_eq!(about, ProgramInfo { version: "discod 9".into(), feature_level: 9 });
        assert_eq!(ProgramInfo::parse(&about.text()), Some(about));
        let (other, _) = program("something else");
        let (_, pieces) = program("something els");
        assert_eq!(
            store.take(&other, 64, &pieces).expect_err("an incomplete program is refused").kind(),
            ErrorKind::InvalidData
        );
        assert!(!store.has(&other));
    }

    #[test]
    fn a_download_continues_after_a_restart_and_is_checked() {
        let (folder, store) = store();
        let (digest, _) = program("whole");
        assert_eq!(store.resume_download(&digest).expect("the disk works"), 0);
        assert_eq!(store.continue_download(&digest, 5, b"wh").expect("the disk works"), Some(2));

        let store = ProgramStore::open(folder.path(), 6).expect("the folder can be read");
        assert_eq!(store.resume_download(&digest).expect("the disk works"), 2);
        assert!(store.continue_download(&digest, 5, b"ale").is_err() && !store.has(&digest));
        assert_eq!(store.resume_download(&digest).expect("the disk works"), 0);
        assert_eq!(store.continue_download(&digest, 5, b"whole").expect("the disk works"), None);
        assert!(store.has(&digest));
    }

    #[test]
    fn an_unusable_or_old_program_is_not_tried() {
        let (_folder, store) = store();
        let refused = |text: &str, needed: u32| {
            let (digest, pieces) = program(text);
            store.take(&digest, 64, &pieces).expect("the disk works");
            store
                .try_next(&digest, 90, needed, false)
                .expect_err("an unsuitable program is refused")
                .to_string()
        };
        assert!(refused("\x7fELF no program", 5).contains("does not run on this machine"));
        assert!(refused("#!/bin/sh\necho no such flag >&2; exit 2\n", 5).contains("no such flag"));
        assert!(
            refused("#!/bin/sh\nprintf 'discod 1\\ncommands 5\\n'\n", 6)
                .contains("cannot read this cluster's log")
        );
        assert_eq!(store.record().trial, None);
        assert_eq!(store.after_stop(), None);
    }

    #[test]
    fn old_programs_are_deleted_unless_a_start_may_need_them() {
        let (_folder, store) = store();
        let own = store.digest_of_running_program().expect("this process has a program");
        for number in 0..PROGRAMS_KEPT + 3 {
            let (digest, pieces) =
                program(&format!("#!/bin/sh\n# {number}\nprintf 'discod 1\\ncommands 9\\n'\n"));
            store.take(&digest, 64, &pieces).expect("the disk works");
            if number == 0 {
                store.try_next(&digest, 90, 5, false).expect("the program is suitable");
            }
        }
        let record = store.record();
        let tried = record.trial.expect("the program is on trial").program;
        assert!(
            store.path(&tried).is_file() && store.has(&own),
            "both the program on trial and the running one must be kept"
        );
        assert_eq!(
            fs::read_dir(&store.0.folder)
                .expect("the folder exists")
                .flatten()
                .filter(|e| e.path().is_dir())
                .count(),
            PROGRAMS_KEPT
        );
    }
}
