//! The hidden command `discod __copy`: backs up a volume into its repository, or restores a backup into a new volume.
//!
//! The repository is stored by the keeper, which is another node or an S3 bucket. Standard input is a socket over which this process reads
//! and writes the repository's files. Descriptor 3 is a socket to the runner. This process uses it to ask the runner to pause the volume's
//! services.

use super::message::{ChildOrder, FileAnswer, FileAsk, FromChild, PIECE_BYTES};
use crate::{
    copying::{PAUSE, RESUME, YES, enter_group},
    storage::{COPY_LOCK, LOST, beside, is_awaited, look, sized},
};
use disco_copies::{Error, GET_BYTES_MAX, Options, Place, Secret};
use disco_model::{
    causes::with_causes,
    copies::{CopyOutcome, CopyRecord, LATEST},
    limits::COPY_SPOOL_BYTES_MAX,
    runner::VolumeData,
};
use disco_os::{
    folder,
    frame::blocking::{receive, send},
    room, syscall,
};
use std::{
    ffi::OsString,
    fs::{self, File, TryLockError},
    io::{self, BufRead, BufReader, ErrorKind, Read, Write},
    os::{fd::AsFd, unix::net::UnixStream},
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

/// The name of the volume's folder in a snapshot.
const FOLDER: &str = "data";
/// If a volume is larger than this, the user must request its first copy explicitly. Such a copy takes a long time, and the traffic between
/// the nodes may cost money.
const UNASKED_BYTES_MAX: u64 = 10 << 30;
/// The maximum number of files in one folder of a repository.
const FILES_MAX: u64 = 100_000;
/// A message names at most this many of the files that a restore has left out.
const LOST_NAMES_MAX: usize = 8;
/// This process lowers its priority so that copies do not slow down services. The change is small, because at a very low priority a copy
/// would never finish on a node whose processors are always busy.
const NICE: i32 = 5;

/// `arguments` are the path of the volume and, optionally, the path of a control group for this process to enter.
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    syscall::tune_memory();
    let (Ok(files), Some(runner), Some(path)) =
        (io::stdin().as_fd().try_clone_to_owned(), syscall::take_descriptor_3(), arguments.next().map(PathBuf::from))
    else {
        return ExitCode::FAILURE;
    };
    arguments.for_each(|group| enter_group(Path::new(&group)));
    if let Err(error) = syscall::lower_priority(NICE) {
        log::warn!("cannot lower the priority of this process: {error}");
    }
    let (mut files, mut runner) = (Files { stream: files.into(), is_full: false, is_damaged: false, lock: None }, UnixStream::from(runner));
    let Ok(Some(order)) = receive::<ChildOrder>(&mut files.stream) else { return ExitCode::FAILURE };
    let outcome = carry_out(&order, &path, &mut files, &mut runner);
    let outcome = outcome.unwrap_or_else(|why| match files.is_full {
        _ if files.must_give_way() => CopyOutcome::Busy,
        _ if files.is_damaged && order.reports_damage => CopyOutcome::Damaged { why, is_filled: false },
        true => CopyOutcome::Full(why),
        false => CopyOutcome::Failed(why),
    });
    // Release the lock first: sending the last message may block until earlier data has been read.
    files.lock = None;
    if send(&mut files.stream, &FromChild::Over(outcome)).is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn carry_out(order: &ChildOrder, path: &Path, files: &mut Files, runner: &mut UnixStream) -> Result<CopyOutcome, String> {
    let secret = Secret(order.secret.as_bytes().try_into().map_err(|_| "the secret of the repository has a wrong length")?);
    let around = path.parent().ok_or("the volume has no folder")?;
    // Only one process at a time may work on a volume.
    let lock = File::create(beside(path, COPY_LOCK)).map_err(|error| format!("cannot lock the volume: {error}"))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(CopyOutcome::Busy),
        Err(TryLockError::Error(error)) => return Err(format!("cannot lock the volume: {error}")),
    }
    files.lock = Some(lock);
    let size = order.size.filter(|_| order.fill_from.is_some());
    let lost = order.may_lack_files.then(|| beside(path, LOST));
    let path = &sized::enter(path, size).map_err(|error| error.to_string())?;
    if let Some(snapshot) = &order.fill_from {
        // The volume may be filled already: the leader repeats its order if it did not get the answer.
        if !path.exists() {
            fill(path, files, &secret, snapshot, order.is_move, lost.as_deref()).map_err(|why| sized::with_size(why, size))?;
        }
        return lost.map_or(Ok(CopyOutcome::Filled), |lost| salvaged(&lost).map_err(|error| format!("{}: {error}", lost.display())));
    }
    if !path.exists() {
        return Err(format!("its folder is gone, or no task has used it yet: there is no {}", path.display()));
    }
    let room = File::open(around).and_then(room::left).map_err(|error| format!("cannot look at the disk: {error}"))?;
    if order.is_planned || order.is_move {
        check_size(order, path, files)?;
    }
    let (began, mut paused_at) = (Instant::now(), None);
    let mut pause = |on: bool| {
        if on {
            paused_at = Some(began.elapsed());
        }
        // Run at normal priority while the services are paused, because they are waiting for this process. Ignore errors, because raising
        // the priority again fails unless this process runs as root.
        let _ = syscall::lower_priority(if on { 0 } else { NICE });
        ask_runner(runner, on, order.pause_ms)
    };
    let options = Options {
        spool: around.to_owned(),
        spool_bytes_max: (room / 4).min(COPY_SPOOL_BYTES_MAX),
        host: "disco".into(),
        tags: vec![order.name.clone()],
        skip: order.skip.clone(),
        pause_max: Duration::from_millis(order.pause_ms),
        parent: None,
    };
    disco_copies::create(files, &secret).map_err(|error| files.failed(&error))?;
    let copied = disco_copies::copy(files, &secret, &[(FOLDER, path)], &options, &mut pause).map_err(|error| files.failed(&error))?;
    if order.is_to_prove {
        let checked = disco_copies::check(files, &secret, &copied.snapshot);
        checked.map_err(|error| format!("the copy cannot be read back: {}", files.failed(&error)))?;
    }
    let since = paused_at.unwrap_or_default().as_millis() as u64;
    Ok(CopyOutcome::Copied(CopyRecord {
        snapshot: copied.snapshot,
        at_ms: order.at_ms + since,
        bytes: copied.bytes,
        is_proved: order.is_to_prove,
        facts: None,
    }))
}

/// Checks the volume's size if the repository has no snapshot yet. Fails if the volume needs more than half of the keeper's free space.
/// Also fails if this is the first copy of a large volume and the user has not requested it.
fn check_size(order: &ChildOrder, path: &Path, files: &mut Files) -> Result<(), String> {
    let cannot = |error: io::Error| format!("cannot reach the copies: {error}");
    if !files.list("snapshots").map_err(cannot)?.is_empty() {
        return Ok(());
    }
    let (room, data) = (files.room().map_err(cannot)?, look(path).map_err(|error| error.to_string())?);
    let Some((why, is_full)) = size_refusal(&order.name, &data, room, order.is_first) else { return Ok(()) };
    files.is_full |= is_full;
    Err(why)
}

/// If a new repository must be refused, returns the reason, and whether the cause is a lack of space. `room`: the keeper's free space in
/// bytes.
fn size_refusal(name: &str, data: &VolumeData, room: u64, is_first: bool) -> Option<(String, bool)> {
    let [has, free] = [data.bytes, room].map(|bytes| bytes.div_ceil(1 << 30));
    if data.bytes > room / 2 {
        return Some((format!("it has {has} GiB, more than half of the {free} GiB that the other node has free"), true));
    }
    let waits = is_first && (data.bytes > UNASKED_BYTES_MAX || data.is_partial);
    waits.then(|| (format!("its first copy transfers {has} GiB or more: `disco volume backup {name}` begins it"), false))
}

/// Restores a snapshot into a new volume. The files go into a temporary folder, which is renamed to `path` when all files are on the disk.
/// `lost`: if set, damaged files are left out, and listed in this file.
fn fill(path: &Path, files: &mut Files, secret: &Secret, snapshot: &str, is_move: bool, lost: Option<&Path>) -> Result<(), String> {
    let new = beside(path, "new");
    let cannot = |error: io::Error| format!("cannot write the volume: {error}");
    // Delete what an interrupted process may have left behind.
    folder::delete(&new).and_then(|()| fs::create_dir(&new)).map_err(cannot)?;
    let filled = new.join(FOLDER);
    let snapshot = if snapshot == LATEST { LATEST.to_owned() } else { whole_id(files, snapshot)? };
    let restored = match lost.map(File::create).transpose().map_err(cannot)? {
        Some(mut list) => {
            // `{:?}` escapes line breaks, so that each name is one line.
            let restored = disco_copies::salvage(files, secret, &snapshot, FOLDER, &filled, &mut |name| writeln!(list, "{name:?}"));
            list.sync_all().map_err(cannot)?;
            restored
        }
        None => disco_copies::restore(files, secret, &snapshot, FOLDER, &filled),
    };
    let restored = restored.map_err(|error| files.failed(&error))?;
    if is_move && restored.without_owner > 0 {
        return Err(format!("the new node cannot set the owners or extended attributes of {} files", restored.without_owner));
    }
    let sync = || {
        rustix::fs::syncfs(File::open(&filled)?)?;
        fs::rename(&filled, path)?;
        // Make the volume's name durable, so that it survives a power cut.
        File::open(path.parent().unwrap_or(path))?.sync_all()?;
        folder::delete(&new)
    };
    sync().map_err(cannot)
}

/// The outcome of a restore that has listed the damaged files in the file `lost`.
fn salvaged(lost: &Path) -> io::Result<CopyOutcome> {
    let mut lines = match File::open(lost) {
        // An earlier order has filled the volume, and found no damage.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(CopyOutcome::Filled),
        list => BufReader::new(list?).lines(),
    };
    let names = lines.by_ref().take(LOST_NAMES_MAX).collect::<io::Result<Vec<_>>>()?;
    if names.is_empty() {
        return fs::remove_file(lost).map(|()| CopyOutcome::Filled);
    }
    let count = lines.try_fold(names.len(), |count, line| line.map(|_| count + 1))?;
    let more = if count > names.len() { ", …" } else { "" };
    let why = format!("{count} of the copy's files or folders cannot be read: {}{more}", names.join(", "));
    Ok(CopyOutcome::Damaged { why, is_filled: true })
}

/// Finds a snapshot's full id. For older snapshots, the cluster keeps only a prefix of the id.
fn whole_id(files: &mut Files, beginning: &str) -> Result<String, String> {
    let names = files.list("snapshots").map_err(|error| format!("cannot reach the copies: {error}"))?;
    let id = names.iter().filter_map(|(name, _)| name.strip_prefix("snapshots/")).find(|id| id.starts_with(beginning));
    files.is_damaged |= id.is_none();
    id.map(str::to_owned).ok_or_else(|| format!("the repository has no snapshot {beginning}"))
}

/// Pauses the services of the volume, or lets them continue.
fn ask_runner(runner: &mut UnixStream, on: bool, pause_ms: u64) -> io::Result<()> {
    runner.write_all(&[if on { PAUSE } else { RESUME }])?;
    if on {
        runner.write_all(&pause_ms.to_le_bytes())?;
    }
    let mut answer = [0];
    runner.read_exact(&mut answer)?;
    match (answer[0], on) {
        (YES, _) => Ok(()),
        (_, true) => Err(io::Error::other("the services of the volume cannot be paused")),
        (_, false) => {
            Err(io::Error::other("the services of the volume resumed before their data was copied: set `backup.pause` to a longer time"))
        }
    }
}

/// The files of the repository, on another node or in a bucket.
struct Files {
    stream: UnixStream,
    /// The keeper has too little room.
    is_full: bool,
    /// A file of the repository is missing or was changed.
    is_damaged: bool,
    /// The volume's lock, once this process has acquired it.
    lock: Option<File>,
}

impl Files {
    /// Whether this process must abort because a task needs the volume's lock in order to resize the volume, or because the
    /// volume's disk must leave this node.
    fn must_give_way(&self) -> bool {
        self.lock.as_ref().is_some_and(is_awaited)
    }

    /// Remembers whether the error is damage, and returns its text.
    fn failed(&mut self, error: &Error) -> String {
        self.is_damaged |= matches!(error, Error::Damaged { .. });
        with_causes(error)
    }

    fn ask(&mut self, ask: FileAsk) -> io::Result<()> {
        if self.must_give_way() {
            return Err(io::Error::other("the volume is being resized or moved"));
        }
        send(&mut self.stream, &FromChild::Ask(ask))
    }

    /// How many more bytes the keeper can store.
    fn room(&mut self) -> io::Result<u64> {
        self.ask(FileAsk::Room)?;
        let mut room = 0;
        while let Some(part) = self.next()? {
            if let FileAnswer::Room(bytes) = part {
                room = bytes;
            }
        }
        Ok(room)
    }

    /// Returns the next part of an answer, or `None` if the answer is complete.
    fn next(&mut self) -> io::Result<Option<FileAnswer>> {
        match receive(&mut self.stream)? {
            Some(FileAnswer::Done) => Ok(None),
            Some(FileAnswer::Failed { is_missing, why, is_full }) => {
                self.is_full |= is_full;
                Err(io::Error::new(if is_missing { ErrorKind::NotFound } else { ErrorKind::Other }, why))
            }
            Some(part) => Ok(Some(part)),
            None => Err(io::Error::new(ErrorKind::UnexpectedEof, "the connection to the node with the copies has ended")),
        }
    }
}

/// Limits the size of an answer, so that the other node cannot exhaust the memory of this process, which runs as root.
fn check_length(length: u64, max: u64) -> io::Result<()> {
    if length > max { Err(io::Error::new(ErrorKind::InvalidData, "the node that keeps the copies sent too much data")) } else { Ok(()) }
}

impl Place for Files {
    fn put(&mut self, name: &str, length: u64, content: &mut dyn Read) -> io::Result<()> {
        self.ask(FileAsk::Put { name: name.into(), length })?;
        let mut left = length;
        while left > 0 {
            let mut piece = vec![0; left.min(PIECE_BYTES as u64) as usize];
            if let Err(error) = content.read_exact(&mut piece) {
                self.ask(FileAsk::Data(Vec::new()))?;
                // Discard the keeper's answer, which only says that the file is incomplete.
                let _ = self.next();
                return Err(error);
            }
            left -= piece.len() as u64;
            self.ask(FileAsk::Data(piece))?;
        }
        self.next().map(drop)
    }

    fn get(&mut self, name: &str, from: u64, length: u64) -> io::Result<Vec<u8>> {
        self.ask(FileAsk::Get { name: name.into(), from, length })?;
        let mut bytes = Vec::new();
        while let Some(part) = self.next()? {
            if let FileAnswer::Data(piece) = part {
                bytes.extend(piece);
                check_length(bytes.len() as u64, GET_BYTES_MAX)?;
            }
        }
        Ok(bytes)
    }

    fn list(&mut self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        self.ask(FileAsk::List(folder.into()))?;
        let mut files = Vec::new();
        while let Some(part) = self.next()? {
            if let FileAnswer::Files(some) = part {
                files.extend(some);
                check_length(files.len() as u64, FILES_MAX)?;
            }
        }
        Ok(files)
    }

    fn delete(&mut self, name: &str) -> io::Result<()> {
        self.ask(FileAsk::Delete(name.into()))?;
        self.next().map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_repository_needs_twice_its_size_and_a_large_first_copy_needs_a_person() {
        let refusal = |gib: u64, room_gib: u64, is_first| {
            size_refusal("data", &VolumeData { bytes: gib << 30, ..VolumeData::default() }, room_gib << 30, is_first)
        };
        assert_eq!([refusal(10, 20, true), refusal(11, 22, false)], [None, None]);
        assert!(refusal(10, 19, false).is_some_and(|(why, is_full)| is_full && why.contains("more than half of the 19 GiB")));
        assert!(refusal(11, 22, true).is_some_and(|(why, is_full)| !is_full && why.contains("`disco volume backup data` begins it")));
    }
}
