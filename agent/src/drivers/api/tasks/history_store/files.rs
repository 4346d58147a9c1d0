//! Stores the usage history of this node's services: their CPU time, memory and requests. A *block*
//! holds the measurements of several consecutive minutes. There is one file for each day, named by
//! the number of days since 1970, with the blocks that end on that day. All functions here wait for
//! the disk.
//!
//! A file is a sequence of frames: a block's length, its checksum, and the block. Files are never
//! synced, so a power cut or a full disk can leave a torn frame at the end. Readers stop there, and
//! the next write replaces it.

#![allow(clippy::disallowed_methods, reason = "runs on helper threads")]

use disco_model::base::{
    codec::fingerprint,
    duration::{DAY_MS, MINUTE_MS},
    limits::{HISTORY_FILE_BYTES_MAX, HISTORY_FILES_KEPT},
};
use disco_os::plain_file;
use proto::v1;
use std::{
    cmp::Reverse,
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, BufReader, ErrorKind, Read},
    os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

const HEAD_BYTES: usize = 8;
/// A frame that claims to be longer is damaged.
const BLOCK_BYTES_MAX: u64 = 1 << 20;
/// A reader returns about this many bytes of blocks at a time.
const BATCH_BYTES: usize = 8 * 1024;

pub(super) struct HistoryWriter {
    folder: PathBuf,
    /// The day and the length of the file after the last write. If the next write finds the same,
    /// it need not scan the file for a torn frame.
    written: Option<(u64, u64)>,
}

impl HistoryWriter {
    pub(super) fn new(folder: PathBuf) -> HistoryWriter {
        HistoryWriter { folder, written: None }
    }

    /// Appends the block to its day's file, or drops it if that file has reached its size limit.
    pub(super) fn append(&mut self, block: &v1::HistoryBlock) -> io::Result<()> {
        match DirBuilder::new().mode(0o700).create(&self.folder) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let day = day_of(block.minute_range().end.saturating_sub(1));
        let file = plain_file::open_with(
            OpenOptions::new().read(true).write(true).create(true).mode(0o600),
            &self.folder.join(day.to_string()),
        )?;
        let mut length = file.metadata()?.len();

        // After a restart, a failed write or a change of day, the file may end with a torn frame.
        // Cut that frame off, and use the occasion to delete old files.
        let continues_last_write = self.written == Some((day, length));
        if !continues_last_write {
            length = intact_length(&file)?;
            file.set_len(length)?;
            self.delete_old_files(day)?;
        }

        let bytes = block.to_bytes();
        let frame = [&head_of(&bytes)[..], &bytes[..]].concat();
        if length + frame.len() as u64 <= HISTORY_FILE_BYTES_MAX {
            file.write_all_at(&frame, length)?;
            length += frame.len() as u64;
        }
        self.written = Some((day, length));
        Ok(())
    }

    /// Deletes all but the newest `HISTORY_FILES_KEPT` files up to `today`. Files that are dated
    /// after `today` have a limit of their own, so that a clock that is wrong in either direction
    /// deletes at most one day of history.
    fn delete_old_files(&self, today: u64) -> io::Result<()> {
        let mut days = days_in(&self.folder)?;
        days.sort_by_key(|day| Reverse(*day));
        let (later, past) = days.split_at(days.partition_point(|day| *day > today));
        let mut old = [later, past].into_iter().flat_map(|it| it.iter().skip(HISTORY_FILES_KEPT));
        old.try_for_each(|day| fs::remove_file(self.folder.join(day.to_string())))
    }
}

/// Reads the blocks that a request selects, a few at a time.
pub(super) struct HistoryReader {
    folder: PathBuf,
    request: v1::HistoryRequest,
    /// The files that have not been opened yet. `None` until the folder is listed.
    days: Option<Vec<u64>>,
    file: Option<BufReader<File>>,
}

impl HistoryReader {
    pub(super) fn new(folder: PathBuf, request: v1::HistoryRequest) -> HistoryReader {
        HistoryReader { folder, request, days: None, file: None }
    }

    /// Returns the next blocks, or an empty list at the end.
    pub(super) fn next_blocks(&mut self) -> io::Result<Vec<v1::HistoryBlock>> {
        let mut blocks = Vec::new();
        let mut batch_bytes = 0;
        while batch_bytes < BATCH_BYTES
            && let Some(bytes) = self.next_frame()?
        {
            let block = v1::HistoryBlock::from_bytes(&bytes);
            if let Some(block) = block.and_then(|block| self.request.select(block)) {
                blocks.push(block);
                batch_bytes += bytes.len();
            }
        }
        Ok(blocks)
    }

    /// Returns the next encoded block from the daily files, or `None` after the last file. The
    /// files are read in no particular order.
    fn next_frame(&mut self) -> io::Result<Option<Vec<u8>>> {
        // The first call lists the files. It skips the days before the time range that the client
        // has asked for (`self.request`).
        if self.days.is_none() {
            let mut days = days_in(&self.folder)?;
            days.retain(|day| *day >= day_of(self.request.minute_range().start));
            self.days = Some(days);
        }
        loop {
            if let Some(file) = &mut self.file
                && let Some(bytes) = read_frame(file)?
            {
                return Ok(Some(bytes));
            }
            let Some(day) = self.days.as_mut().and_then(Vec::pop) else { return Ok(None) };
            self.file = match plain_file::open(&self.folder.join(day.to_string())) {
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                file => Some(BufReader::new(file?)),
            };
        }
    }
}

fn day_of(minute: u32) -> u64 {
    u64::from(minute) * MINUTE_MS / DAY_MS
}

fn days_in(folder: &Path) -> io::Result<Vec<u64>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut days = Vec::new();
    for entry in entries {
        days.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
    }
    Ok(days)
}

/// Returns the head of the frame for these bytes: their length, and then their checksum.
fn head_of(bytes: &[u8]) -> [u8; HEAD_BYTES] {
    (bytes.len() as u64 | (fingerprint(bytes) << 32)).to_le_bytes()
}

/// Returns the content of the next frame, or `None` at the end of the file or at a torn frame.
fn read_frame(file: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut head = [0; HEAD_BYTES];
    match file.read_exact(&mut head) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let length = u64::from_le_bytes(head) & u64::from(u32::MAX);
    if !(1..=BLOCK_BYTES_MAX).contains(&length) {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    file.take(length).read_to_end(&mut bytes)?;
    Ok((head_of(&bytes) == head).then_some(bytes))
}

/// Returns the offset at which the file's last intact frame ends.
fn intact_length(file: &File) -> io::Result<u64> {
    let mut file = BufReader::new(file);
    let mut length = 0;
    while let Some(bytes) = read_frame(&mut file)? {
        length += (HEAD_BYTES + bytes.len()) as u64;
    }
    Ok(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u32 = 1_440;

    fn append(folder: &Path, first_minute: u32, minutes: u32) {
        let block = v1::HistoryBlock { first_minute, minutes, ..Default::default() };
        HistoryWriter::new(folder.to_owned()).append(&block).expect("the disk works");
    }

    /// Returns the first minutes of the blocks that overlap these minutes.
    fn read(folder: &Path, since: u32, until: u32) -> Vec<u32> {
        let [since_ms, until_ms] = [since, until].map(|minute| u64::from(minute) * MINUTE_MS);
        let request = v1::HistoryRequest { since_ms, until_ms, ..Default::default() };
        let blocks = HistoryReader::new(folder.to_owned(), request).next_blocks();
        let mut found =
            Vec::from_iter(blocks.expect("it is read").iter().map(|it| it.first_minute));
        found.sort_unstable();
        found
    }

    #[test]
    fn a_torn_tail_costs_only_its_own_block() {
        for (length, left) in [(15, vec![1]), (23, vec![1]), (4096, vec![1, 2])] {
            let folder = tempfile::tempdir().expect("a temporary folder");
            let folder = folder.path();
            append(folder, 1, 1);
            append(folder, 2, 1);
            let file = OpenOptions::new().write(true).open(folder.join("0")).expect("it exists");
            file.set_len(length).expect("the disk works");
            assert_eq!(read(folder, 0, 0), left);
            append(folder, 3, 1);
            assert_eq!(read(folder, 0, 0), [left, vec![3]].concat());
        }
    }

    #[test]
    fn a_week_is_kept_even_if_the_clock_jumps_and_older_days_are_deleted() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let folder = &folder.path().join("history");
        assert_eq!(read(folder, 0, 0), [0; 0]);
        for day in (100..120).chain([0, 9_000, 120]) {
            append(folder, day * DAY, 10);
        }
        assert_eq!(read(folder, 0, 200 * DAY), Vec::from_iter((112..=120).map(|day| day * DAY)));

        // A long idle time is in the file of its last day.
        append(folder, 120 * DAY + 10, 3 * DAY);
        assert_eq!(read(folder, 121 * DAY, 122 * DAY), [120 * DAY + 10]);
    }
}
