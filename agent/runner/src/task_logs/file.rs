//! One task's log. The mover appends to the file `log`. From time to time it looks at the log's
//! length. If the length has changed, the mover adds a record to the file `times`. Such a record is
//! called a look, and holds the time and the length at that time.
//!
//! Lines have no timestamps of their own. Instead, a line gets the time of the first look at which
//! the log contained the complete line. For recent lines, this time is at most a fraction of a
//! second too late. For older lines it is less accurate, because some of the older looks are
//! deleted.

use disco_model::base::limits;
use disco_os::{plain_file, process, syscall};
use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, ErrorKind, Read, Write},
    os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

/// The maximum number of looks to keep. When it is reached, every other look in the older half is
/// deleted.
const LOOKS_MAX: usize = 1024;
const LOOK_BYTES: usize = 16;
/// The file with the log's size limit, if that is not the default. Readers need it too.
const LIMIT: &str = "limit";

/// One record in `times`: the log's length at one time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeMark {
    /// Milliseconds since 1970.
    pub at_ms: u64,
    pub length: u64,
}

/// The files in one task's folder.
#[derive(Clone, Debug)]
pub struct LogFile {
    pub log: PathBuf,
    times: PathBuf,
}

impl LogFile {
    pub fn in_folder(folder: &Path) -> LogFile {
        LogFile { log: folder.join("log"), times: folder.join("times") }
    }

    /// Returns whether the log has grown. If it has, records its new length, and shortens the log
    /// if it exceeds the size limit.
    pub fn look(&self, now_ms: u64) -> io::Result<bool> {
        let length = self.length()?;
        let (count, last) = self.last_look()?;
        if last.map_or(0, |look| look.length) == length {
            return Ok(false);
        }
        if count >= LOOKS_MAX {
            let looks = self.looks()?;
            let (older, newer) = looks.split_at(looks.len() / 2);
            let kept: Vec<u8> = older
                .iter()
                .skip(1)
                .step_by(2)
                .chain(newer)
                .flat_map(|look| bytes(*look))
                .collect();
            process::replace_unsynced(&self.times, &kept, 0o600)?;
        }
        let mut times =
            plain_file::open_with(OpenOptions::new().append(true).create(true), &self.times)?;
        times.write_all(&bytes(TimeMark { at_ms: now_ms, length }))?;
        let bytes_max = self.bytes_max();
        self.shorten(bytes_max, bytes_max / 2)?;
        Ok(true)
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

    /// All recorded looks, oldest first.
    pub fn looks(&self) -> io::Result<Vec<TimeMark>> {
        let mut all = Vec::new();
        match plain_file::open(&self.times) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            file => file?.take((LOOKS_MAX * LOOK_BYTES * 2) as u64).read_to_end(&mut all)?,
        };
        // `chunks_exact` ignores the last look if it was only partly written.
        Ok(all.chunks_exact(LOOK_BYTES).map(look_of).collect())
    }

    fn last_look(&self) -> io::Result<(usize, Option<TimeMark>)> {
        let file = match plain_file::open(&self.times) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok((0, None)),
            file => file?,
        };
        let count = file.metadata()?.len() as usize / LOOK_BYTES;
        if count == 0 {
            return Ok((0, None));
        }
        let mut last = [0; LOOK_BYTES];
        file.read_exact_at(&mut last, ((count - 1) * LOOK_BYTES) as u64)?;
        Ok((count, Some(look_of(&last))))
    }

    /// Returns the offset at which readers start to read. See [`begin`].
    pub fn begin(&self) -> io::Result<u64> {
        match plain_file::open(&self.log) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
            file => begin(&file?, self.bytes_max()),
        }
    }

    /// If the log takes more than `bytes_max`, frees all but its newest `bytes_left`.
    pub(super) fn shorten(&self, bytes_max: u64, bytes_left: u64) -> io::Result<()> {
        let file = plain_file::open_with(OpenOptions::new().read(true).write(true), &self.log)?;
        let length = file.metadata()?.len();
        // Measure from the first byte that still takes disk space. Readers may start later than
        // that (see `begin`).
        if length - syscall::data_from(&file, 0)?.unwrap_or(length).min(length) <= bytes_max {
            return Ok(());
        }
        let from = length - bytes_left;
        let mut piece = vec![0; limits::TASK_LOG_LINE_BYTES_MAX];
        let read = file.read_at(&mut piece, from)?;
        // Cut after the next line feed. If there is none within the maximum line length, cut in the
        // middle of the line.
        let cut = piece[..read]
            .iter()
            .position(|byte| *byte == b'\n')
            .map_or(from, |line| from + line as u64 + 1);
        match syscall::punch(&file, cut) {
            Ok(()) => Ok(()),
            // This file system cannot punch holes, so empty the whole log. Also delete the looks,
            // because their lengths refer to the old content.
            Err(error) if error.raw_os_error() == Some(syscall::EOPNOTSUPP) => {
                file.set_len(0)?;
                process::replace_unsynced(&self.times, &[], 0o600)
            }
            Err(error) => Err(error),
        }
    }
}

fn bytes(look: TimeMark) -> [u8; LOOK_BYTES] {
    let mut bytes = [0; LOOK_BYTES];
    bytes[..8].copy_from_slice(&look.at_ms.to_le_bytes());
    bytes[8..].copy_from_slice(&look.length.to_le_bytes());
    bytes
}

fn look_of(bytes: &[u8]) -> TimeMark {
    let number = |bytes: &[u8]| bytes.try_into().map(u64::from_le_bytes).unwrap_or_default();
    TimeMark { at_ms: number(&bytes[..8]), length: number(&bytes[8..]) }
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
