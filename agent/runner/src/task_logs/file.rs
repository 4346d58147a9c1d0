//! One task's log. The mover appends to the file `log`. From time to time it looks at the log's
//! length. If the length has changed, the mover adds a mark to the file `times`.
//!
//! Lines have no timestamps of their own. Instead, a line gets the time of the first mark at which
//! the log contained the complete line. This time is at most a fraction of a second too late.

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
const LIMIT: &str = "limit";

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

    /// Returns whether the log has grown. If it has, records its new length, and shortens the log
    /// if it exceeds the size limit.
    pub fn look(&self, now_ms: u64) -> io::Result<bool> {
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

    /// Opens the log for writing. Creates the log and its folder if they do not exist.
    pub fn create(&self, bytes_max: Option<u64>) -> io::Result<File> {
        if let Some(folder) = self.log.parent() {
            DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        }
        if let Some(bytes) = bytes_max.filter(|bytes| *bytes != self.bytes_max()) {
            process::replace_unsynced(
                &self.log.with_file_name(LIMIT),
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
        let stored = plain_file::read(&self.log.with_file_name(LIMIT), 8).ok();
        stored
            .and_then(|bytes| bytes.try_into().ok())
            .map_or(limits::TASK_LOG_BYTES_MAX, u64::from_le_bytes)
    }

    /// The length of the log in bytes; 0 if there is no log.
    pub fn length(&self) -> io::Result<u64> {
        match fs::metadata(&self.log) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
            about => Ok(about?.len()),
        }
    }

    /// Returns the offset at which readers start to read. See [`begin`].
    pub fn begin(&self) -> io::Result<u64> {
        match plain_file::open(&self.log) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
            file => begin(&file?, self.bytes_max()),
        }
    }

    /// If the log and its marks take more than `bytes_max`, frees all but the newest `bytes_left`.
    pub(super) fn shorten(&self, bytes_max: u64, bytes_left: u64) -> io::Result<()> {
        let file = plain_file::open_with(OpenOptions::new().read(true).write(true), &self.log)?;
        let length = file.metadata()?.len();
        let marks = TimeMarks::create(&self.times)?;

        // Measure from the first byte that still takes disk space. Readers may start later than
        // that (see `begin`).
        let stored = length - syscall::data_from(&file, 0)?.unwrap_or(length).min(length);
        if stored + marks.bytes() <= bytes_max {
            return Ok(());
        }

        let from = marks.offset_that_leaves(bytes_left, length)?;
        let mut piece = vec![0; limits::TASK_LOG_LINE_BYTES_MAX];
        let read = file.read_at(&mut piece, from)?;
        // Cut after the next line feed. If there is none within the maximum line length, cut in the
        // middle of the line.
        let cut = piece[..read]
            .iter()
            .position(|byte| *byte == b'\n')
            .map_or(from, |line| from + line as u64 + 1);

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

/// The offset at which readers start to read a log. It is after the part that was punched out, and
/// within a window at the log's end. The window is larger than the size limit `bytes_max`, because
/// a log may grow a lot between two looks.
pub fn begin(file: &File, bytes_max: u64) -> io::Result<u64> {
    let length = file.metadata()?.len();
    let window = length.saturating_sub(bytes_max.max(limits::TASK_LOG_BYTES_MAX).saturating_mul(2));
    // If there is only a hole from `window` to the end of the file, there is nothing to read.
    let Some(at) = syscall::data_from(file, window)? else { return Ok(length) };
    if at == 0 {
        return Ok(0);
    }
    let mut block = vec![0; 4096];
    let read = file.read_at(&mut block, at)?;
    // The kernel frees only whole blocks. If the punched range ends inside a block, that block
    // begins with zeros, so skip these zeros.
    Ok(at + block[..read].iter().take_while(|byte| **byte == 0).count() as u64)
}
