//! Tracks which lines of one task's log have yet to be sent to the external log collector.
//!
//! The file `sent` beside the log holds the offset up to which the log was sent, so a restarted
//! daemon continues there.

#![allow(clippy::disallowed_methods, reason = "runs on the drain's thread")]

use disco_os::{plain_file, process};
use disco_runner::task_logs::{
    StoredLog,
    file::{self, LogFile},
    lines::{self, LogLine},
};
use std::{fs::File, io, os::unix::fs::MetadataExt, time::Duration};

const SENT: &str = "sent";
/// A last line without a line feed is sent when the log has not grown for this long.
const UNFINISHED_MAX: Duration = Duration::from_secs(5);

pub(super) struct Queue {
    kept: StoredLog,
    /// Stays open, so that the length of a deleted log is known.
    log: File,
    sent: u64,
    length: u64,
}

impl Queue {
    /// Whether sending this log has begun, in this daemon or an earlier one.
    pub(super) fn was_begun(kept: &StoredLog) -> bool {
        kept.folder.join(SENT).exists()
    }

    /// Opens a task's log for sending, at the offset that the file `sent` records, or else at the
    /// start.
    pub(super) fn open(kept: StoredLog) -> io::Result<Queue> {
        let log = plain_file::open(&LogFile::in_folder(&kept.folder).log)?;
        let sent = plain_file::read(&kept.folder.join(SENT), 8)
            .ok()
            .and_then(|bytes| bytes.try_into().ok())
            .map_or(0, u64::from_le_bytes);
        let mut queue = Queue { kept, log, sent, length: sent };
        queue.advance(sent);
        Ok(queue)
    }

    /// Updates the known length of the log. Returns how many unsent bytes were lost because the
    /// whole log was deleted or emptied.
    pub(super) fn poll_log_file(&mut self) -> io::Result<u64> {
        let metadata = self.log.metadata()?;
        let mut lost = 0;
        // A log that has become shorter was emptied, so continue from its start.
        if metadata.len() < self.length {
            lost = self.waiting_bytes();
            self.advance(0);
        }
        self.length = metadata.len();
        Ok(if metadata.nlink() == 0 { lost + self.give_up() } else { lost })
    }

    pub(super) fn waiting_bytes(&self) -> u64 {
        self.length.saturating_sub(self.sent)
    }

    /// Returns how many unsent bytes were dropped because the log was full. The next batch begins
    /// with a line that reports the loss.
    pub(super) fn overflow_bytes(&self) -> u64 {
        if self.waiting_bytes() == 0 {
            0
        } else {
            file::begin(&self.log, LogFile::in_folder(&self.kept.folder).bytes_max())
                .unwrap_or(0)
                .saturating_sub(self.sent)
        }
    }

    /// Returns the next unsent lines without consuming them: call `advance` once they are
    /// delivered. While the log is still growing, a last line without a line feed is held back.
    pub(super) fn batch(&self) -> io::Result<Vec<LogLine>> {
        if self.waiting_bytes() == 0 {
            return Ok(Vec::new());
        }
        let is_growing =
            self.log.metadata()?.modified()?.elapsed().is_ok_and(|age| age < UNFINISHED_MAX);
        lines::from_offset(&self.kept, self.sent, is_growing)
    }

    /// Records that the log has been sent up to the offset `to`. Returns by how many bytes that
    /// moved the offset forward.
    pub(super) fn advance(&mut self, to: u64) -> u64 {
        // A full disk must not stop the sending. At worst, the next daemon repeats lines.
        let _ = process::replace_unsynced(&self.kept.folder.join(SENT), &to.to_le_bytes(), 0o600);
        self.length = self.length.max(to);
        to.saturating_sub(std::mem::replace(&mut self.sent, to))
    }

    /// Marks all unsent output as sent, and returns how many bytes are skipped that way.
    pub(super) fn give_up(&mut self) -> u64 {
        if self.waiting_bytes() == 0 { 0 } else { self.advance(self.length) }
    }
}
