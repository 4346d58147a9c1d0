//! One task's log. The task's output is appended to the file `log`, whose oldest part is deleted by
//! punching a hole when it grows too large.
//!
//! Lines have no timestamps of their own. Instead, the file `times` has *marks*, each of which says
//! "at this time, the log was this long".

use super::times::{TimeMark, TimeMarks};
use disco_model::base::limits;
use disco_os::{plain_file, process, syscall};
use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, ErrorKind},
    os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

/// The file with the log's size limit, if that is not the default. Readers need it too.
const SIZE_LIMIT_FILE: &str = "limit";

/// The files in one task's folder.
#[derive(Clone, Debug)]
pub struct LogFile {
    pub log: PathBuf,
    pub(super) times: PathBuf,
}

impl LogFile {
    pub fn in_folder(folder: &Path) -> LogFile {
        LogFile { log: folder.join("log"), times: folder.join("times") }
    }

    /// Records the log's current length with the time `now_ms`, which gives the newest lines their
    /// timestamp. If the log exceeds its size limit, cuts it to half of that limit. Returns whether
    /// the length has changed since the last call.
    ///
    /// A line gets the time of the first mark at which the log contained the complete line.
    pub fn timestamp_and_trim(&self, now_ms: u64) -> io::Result<bool> {
        let length = self.length()?;
        if length == 0 {
            return Ok(false);
        }

        // Shorten the log even if the disk is too full for the mark.
        let mark = TimeMark { at_ms: now_ms, length };
        let has_grown = TimeMarks::create(&self.times).and_then(|mut marks| marks.record(mark));
        let bytes_max = self.bytes_max();
        self.shorten(bytes_max, bytes_max / 2)?;
        has_grown
    }

    /// Opens the log for writing, and creates it and its folder if they do not exist. If
    /// `bytes_max` is given, stores it next to the log as its size limit, which readers need too.
    pub fn create(&self, bytes_max: Option<u64>) -> io::Result<File> {
        if let Some(folder) = self.log.parent() {
            DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        }
        if let Some(bytes) = bytes_max
            && bytes != self.bytes_max()
        {
            process::replace_unsynced(
                &self.log.with_file_name(SIZE_LIMIT_FILE),
                &bytes.to_le_bytes(),
                0o600,
            )?;
        }
        plain_file::open_with(
            OpenOptions::new().read(true).write(true).create(true).mode(0o600),
            &self.log,
        )
    }

    /// The log's size limit.
    pub fn bytes_max(&self) -> u64 {
        let stored = plain_file::read(&self.log.with_file_name(SIZE_LIMIT_FILE), 8).ok();
        stored
            .and_then(|bytes| bytes.try_into().ok())
            .map_or(limits::TASK_LOG_BYTES_MAX, u64::from_le_bytes)
    }

    /// The length of the log in bytes; 0 if there is no log.
    pub fn length(&self) -> io::Result<u64> {
        match fs::metadata(&self.log) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
            metadata => Ok(metadata?.len()),
        }
    }

    /// Returns the offset at which readers start to read. See [`begin`].
    pub fn begin(&self) -> io::Result<u64> {
        match plain_file::open(&self.log) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
            file => begin(&file?, self.bytes_max()),
        }
    }

    /// Deletes the oldest output if the log and its timestamps (marks) together take more than
    /// `bytes_max` on disk, so that about `bytes_left` remain. It punches a hole into the file, so
    /// the offsets of the remaining lines do not change.
    pub(super) fn shorten(&self, bytes_max: u64, bytes_left: u64) -> io::Result<()> {
        let file = plain_file::open_with(OpenOptions::new().read(true).write(true), &self.log)?;
        let length = file.metadata()?.len();
        // This opens the file with the marks, and creates it only if it is missing.
        let marks = TimeMarks::create(&self.times)?;

        // Earlier calls have left a hole at the start of the file, which takes no disk space.
        let hole_end = syscall::data_from(&file, 0)?.unwrap_or(length).min(length);
        let stored_bytes = length - hole_end;
        if stored_bytes + marks.bytes() <= bytes_max {
            return Ok(());
        }

        // Cut where the rest of the log and its marks fit into `bytes_left`, but not inside a line.
        let earliest_cut = marks.offset_that_leaves(bytes_left, length)?;
        let cut = next_line_start(&file, earliest_cut)?;
        match syscall::punch(&file, cut) {
            Ok(()) => marks.free_before(cut),
            // This file system cannot punch holes, so empty the whole log. Also delete the marks,
            // because their lengths refer to the old content.
            Err(error) if error.raw_os_error() == Some(syscall::EOPNOTSUPP) => {
                file.set_len(0)?;
                marks.clear()
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns the offset after the first line feed at or after `offset`. If there is none within the
/// maximum length of a line, returns `offset` itself.
fn next_line_start(file: &File, offset: u64) -> io::Result<u64> {
    let mut buffer = vec![0; limits::TASK_LOG_LINE_BYTES_MAX];
    let read = file.read_at(&mut buffer, offset)?;
    match buffer[..read].iter().position(|byte| *byte == b'\n') {
        Some(line_feed) => Ok(offset + line_feed as u64 + 1),
        None => Ok(offset),
    }
}

/// Returns the offset at which readers start to read a log: the first byte after the oldest part,
/// which was deleted by punching a hole.
///
/// If the log is far over its size limit `bytes_max`, readers get only its last `window_bytes`.
/// That is at least twice the limit, because a log may grow a lot before it is next shortened.
pub fn begin(file: &File, bytes_max: u64) -> io::Result<u64> {
    let length = file.metadata()?.len();
    let window_bytes = bytes_max.max(limits::TASK_LOG_BYTES_MAX).saturating_mul(2);
    let window_start = length.saturating_sub(window_bytes);
    // If there is only a hole from `window_start` to the end of the file, there is nothing to read.
    let Some(data_start) = syscall::data_from(file, window_start)? else { return Ok(length) };
    if data_start == 0 {
        return Ok(0);
    }
    let mut block = vec![0; 4096];
    let read = file.read_at(&mut block, data_start)?;
    // The kernel frees only whole blocks. If the punched range ends inside a block, that block
    // begins with zeros, so skip these zeros.
    Ok(data_start + block[..read].iter().take_while(|byte| **byte == 0).count() as u64)
}
