//! Reads the logs that a service's tasks have written on this node, and merges their lines in time
//! order.
//!
//! The reader uses only the files on disk. So it also works on a node without a copy of the
//! cluster's state, and for tasks that the cluster has already forgotten but whose logs still
//! exist. It holds only one piece of each file in memory. Because it reads the disk, it runs on a
//! helper thread (`Logs::on_disk`).

use super::{
    Logs, StoredLog,
    file::{self, LogFile},
    times::{TimeMark, TimeMarks},
};
use disco_model::{base::limits::TASK_LOG_LINE_BYTES_MAX, services::task::TaskNumber};
use disco_os::{plain_file, wall_clock::wall_ms};
use std::{
    collections::{BTreeSet, VecDeque},
    fs::File,
    io,
    os::unix::fs::{FileExt, MetadataExt},
    sync::Arc,
};

const READ_BYTES: usize = 8 * 1024;
/// One batch ends after this many lines, or earlier after this many bytes.
const BATCH_LINES: usize = 64;
const BATCH_BYTES: usize = 32 * 1024;

/// Which lines are wanted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LineFilter {
    pub service: String,
    /// `service.number` or the number alone; empty: all tasks.
    pub task: String,
    /// Hold back an unfinished last line until its line feed is written.
    pub follow: bool,
    /// Milliseconds since 1970; 0: from the beginning.
    pub since_ms: u64,
    /// Only this many of the newest lines of each task; 0: all.
    pub tail: u32,
}

/// One line of a task, without its line feed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    pub at_ms: u64,
    /// `service.number`.
    pub task: String,
    pub text: Vec<u8>,
    /// The offset at which the line ends in the log. It is the same each time the line is read.
    pub end: u64,
    /// If not 0, the line is not the task's: it says that this many bytes were deleted before they
    /// were read.
    pub deleted: u64,
}

/// Reads the logs of all wanted tasks and merges their lines.
pub struct LogReader {
    logs: Arc<Logs>,
    filter: LineFilter,
    cursors: Vec<Cursor>,
    seen_tasks: BTreeSet<TaskNumber>,
}

impl LogReader {
    /// Opens the logs of the tasks that `filter` selects.
    pub fn open(logs: Arc<Logs>, filter: LineFilter) -> io::Result<LogReader> {
        let mut reader =
            LogReader { logs, filter, cursors: Vec::new(), seen_tasks: BTreeSet::new() };
        reader.find_new()?;
        Ok(reader)
    }

    /// Opens the logs of new tasks. Closes deleted logs that were read to their end, because a
    /// deleted file occupies disk space for as long as it is open.
    pub fn find_new(&mut self) -> io::Result<()> {
        self.cursors.retain(|cursor| !cursor.is_deleted_and_fully_read());
        for log in self.logs.list(&self.seen_tasks)? {
            let id = format!("{}.{}", log.service, log.number.0);
            // The filter selects all tasks, or one by its id or its number.
            let is_selected = self.filter.task.is_empty()
                || self.filter.task == id
                || self.filter.task == log.number.0.to_string();
            if log.service == self.filter.service && is_selected {
                match Cursor::open(id, &log, &self.filter) {
                    Ok(cursor) => self.cursors.push(cursor),
                    // `NotFound`: the log was deleted after it was listed, or does not exist yet.
                    // `InvalidInput`: the path is not a regular file. Skip the task for now,
                    // because the next call may find its log.
                    Err(error)
                        if matches!(
                            error.kind(),
                            io::ErrorKind::NotFound | io::ErrorKind::InvalidInput
                        ) =>
                    {
                        continue;
                    }
                    Err(error) => return Err(error),
                }
            }
            self.seen_tasks.insert(log.number);
        }
        Ok(())
    }

    /// The next lines, oldest first; empty if there are none now.
    pub fn next_lines(&mut self) -> io::Result<VecDeque<LogLine>> {
        let mut lines = VecDeque::new();
        let mut bytes = 0;
        while lines.len() < BATCH_LINES && bytes < BATCH_BYTES {
            // Check the logs that were read to their end only once per batch.
            let rechecks_all = lines.is_empty();
            let Some(line) = self.take_earliest_line(rechecks_all)? else { break };
            bytes += line.text.len();
            lines.push_back(line);
        }
        Ok(lines)
    }

    /// The oldest line that was not read yet; `None` if there is none now.
    pub fn next_line(&mut self) -> io::Result<Option<LogLine>> {
        self.take_earliest_line(true)
    }

    /// Takes the oldest unread line of all logs, or returns `None` if there is none now. Logs that
    /// were read to their end are checked again only if `rechecks_all` is set, because most belong
    /// to tasks that have exited.
    fn take_earliest_line(&mut self, rechecks_all: bool) -> io::Result<Option<LogLine>> {
        let since_ms = self.filter.since_ms;
        let follow = self.filter.follow;
        for cursor in self.cursors.iter_mut().filter(|cursor| rechecks_all || !cursor.is_at_end) {
            cursor.load_next_line(since_ms, follow)?;
            cursor.is_at_end = cursor.next_line.is_none();
        }
        let next_lines = self.cursors.iter_mut().map(|cursor| &mut cursor.next_line);
        let earliest = next_lines
            .filter(|line| line.is_some())
            .min_by_key(|line| line.as_ref().map(|line| line.at_ms));
        Ok(earliest.and_then(Option::take))
    }
}

/// Reads the next batch of lines of one `log`, for forwarding to a receiver outside the cluster.
/// `offset` is the `LogLine::end` of the last line that was forwarded. With `follow`, an unfinished
/// last line is held back until it gets its line feed.
pub fn from_offset(log: &StoredLog, offset: u64, follow: bool) -> io::Result<Vec<LogLine>> {
    let task_id = format!("{}.{}", log.service, log.number.0);
    let mut cursor = Cursor::open(task_id, log, &LineFilter::default())?;
    cursor.offset = offset;
    let since_ms = 0;
    let mut lines = Vec::new();
    let mut bytes = 0;
    // These batches are larger than usual, because each one costs a round trip to the receiver.
    while lines.len() < 8 * BATCH_LINES && bytes < 2 * BATCH_BYTES {
        cursor.load_next_line(since_ms, follow)?;
        let Some(line) = cursor.next_line.take() else { break };
        bytes += line.text.len();
        lines.push(line);
    }
    Ok(lines)
}

struct Cursor {
    id: String,
    source: LogFile,
    file: File,
    bytes_max: u64,
    /// The log had no further line when `LogReader` last looked.
    is_at_end: bool,
    /// The file offset of the first byte that is not in `buffered` yet.
    offset: u64,
    buffered: Vec<u8>,
    /// How many bytes were deleted before this reader could read them. The reader reports this
    /// number in an extra line before it continues.
    missed_bytes: u64,
    /// The marks of the next lines.
    marks: Vec<TimeMark>,
    next_line: Option<LogLine>,
}

impl Cursor {
    /// Opens the log of the task `id`, and positions the cursor at the first line that the `tail`
    /// and `since_ms` of `filter` can select.
    fn open(id: String, log: &StoredLog, filter: &LineFilter) -> io::Result<Cursor> {
        let source = LogFile::in_folder(&log.folder);
        let file = plain_file::open(&source.log)?;
        let bytes_max = source.bytes_max();
        // The oldest part of a long log is deleted by punching a hole, so its data may begin later
        // than at offset 0.
        let begin = file::begin(&file, bytes_max)?;
        let mut offset = if filter.tail == 0 {
            begin
        } else {
            start_of_last_lines(&file, begin, file.metadata()?.len(), filter.tail)?
        };

        // Skip lines that ended before `since_ms`. The lines contain no times. Instead, a separate
        // file has marks that say "at this time, the log was this long".
        if filter.since_ms > 0
            && let Some(marks) = TimeMarks::open(&source.times)?
        {
            // The log's length just before `since_ms` is the offset of the first newer byte. Find
            // the start of that byte's line: it is the last line of the text up to and including
            // that byte.
            let first_new_byte = marks.length_before(filter.since_ms)?;
            let line_count = 1;
            offset = offset.max(start_of_last_lines(&file, begin, first_new_byte + 1, line_count)?);
        }

        Ok(Cursor {
            id,
            marks: Vec::new(),
            source,
            file,
            bytes_max,
            is_at_end: false,
            offset,
            buffered: Vec::new(),
            missed_bytes: 0,
            next_line: None,
        })
    }

    /// Whether the log was deleted and has been read to its end. If so, an unfinished last line
    /// will never get its line feed.
    fn is_deleted_and_fully_read(&self) -> bool {
        if self.next_line.is_some() {
            return false;
        }
        let Ok(metadata) = self.file.metadata() else { return false };
        let is_deleted = metadata.nlink() == 0;
        is_deleted && metadata.len() <= self.offset
    }

    /// Loads the log's next line into the cursor, unless one is there already or none exists now.
    /// Lines older than `since_ms` are skipped. With `follow`, an unfinished last line is held back
    /// until it gets its line feed.
    fn load_next_line(&mut self, since_ms: u64, follow: bool) -> io::Result<()> {
        while self.next_line.is_none() {
            if self.missed_bytes > 0 {
                self.next_line = Some(self.take_deletion_notice()?);
                return Ok(());
            }

            // Find the length of the next line, without and with its line feed.
            let line_feed =
                self.buffered.iter().take(TASK_LOG_LINE_BYTES_MAX).position(|byte| *byte == b'\n');
            let (text_bytes, consumed_bytes) = if let Some(line_feed) = line_feed {
                (line_feed, line_feed + 1)
            } else if self.buffered.len() >= TASK_LOG_LINE_BYTES_MAX {
                // Split a line that is too long.
                (TASK_LOG_LINE_BYTES_MAX, TASK_LOG_LINE_BYTES_MAX)
            } else if self.read_more()? {
                continue;
            } else if follow || self.buffered.is_empty() {
                return Ok(());
            } else {
                // The log ends without a line feed.
                (self.buffered.len(), self.buffered.len())
            };

            // `self.offset` is the position in the file at which the buffered bytes end.
            let line_end = self.offset - (self.buffered.len() - consumed_bytes) as u64;
            let at_ms = self.time_of(line_end)?;
            if at_ms >= since_ms {
                let text = self.buffered[..text_bytes].to_vec();
                self.next_line =
                    Some(LogLine { at_ms, task: self.id.clone(), text, end: line_end, deleted: 0 });
            }
            self.buffered.drain(..consumed_bytes);
        }
        Ok(())
    }

    /// Builds the line that tells the user how much output was deleted before it could be read, and
    /// resets that count.
    fn take_deletion_notice(&mut self) -> io::Result<LogLine> {
        let deleted = std::mem::take(&mut self.missed_bytes);
        let text = format!("disco: {deleted} bytes of this log were deleted before they were read");
        Ok(LogLine {
            at_ms: self.time_of(self.offset)?,
            task: self.id.clone(),
            text: text.into_bytes(),
            end: self.offset,
            deleted,
        })
    }

    /// Appends the next part of the log to the cursor's buffer. The start of a log is deleted when
    /// the log grows too large. If that has hit unread output, skips it and counts it as missed
    /// instead. Returns `false` at the end of the log.
    fn read_more(&mut self) -> io::Result<bool> {
        let length = self.file.metadata()?.len();
        if length < self.offset {
            // The log was truncated to zero, which happens on file systems that cannot punch holes.
            (self.offset, self.buffered) = (0, Vec::new());
            self.marks.clear();
        }
        let mut buffer = vec![0; READ_BYTES];
        let bytes_read = self.file.read_at(&mut buffer, self.offset)?;
        // Find the log's beginning only after reading. The log's oldest part may be deleted during
        // our read. In that case we have read zeros, and must discard them.
        let begin = file::begin(&self.file, self.bytes_max)?.min(length);
        if begin > self.offset {
            self.missed_bytes += begin - self.offset + self.buffered.len() as u64;
            (self.offset, self.buffered) = (begin, Vec::new());
            return Ok(true);
        }
        self.buffered.extend_from_slice(&buffer[..bytes_read]);
        self.offset += bytes_read as u64;
        Ok(bytes_read > 0)
    }

    /// Returns the timestamp of the line that ends at the offset `end`. Lines have no times of
    /// their own, so this is the time at which the log was first recorded to be at least that long.
    /// Returns the current time if there is no such record (mark) yet.
    fn time_of(&mut self, end: u64) -> io::Result<u64> {
        let are_loaded_marks_too_old = self.marks.last().is_none_or(|mark| mark.length < end);
        if are_loaded_marks_too_old && let Some(marks) = TimeMarks::open(&self.source.times)? {
            self.marks = marks.read_from_length(end)?;
        }

        let index = self.marks.partition_point(|mark| mark.length < end);
        Ok(self.marks.get(index).map_or_else(wall_ms, |mark| mark.at_ms))
    }
}

/// Returns the offset at which the last `lines` lines begin, by searching backwards for line feeds.
/// Considers only the part of the file from offset `begin` to offset `length`.
fn start_of_last_lines(file: &File, begin: u64, length: u64, lines: u32) -> io::Result<u64> {
    let mut block_end = length;
    let mut lines_left = u64::from(lines);
    let mut buffer = vec![0; READ_BYTES];
    while block_end > begin {
        let block_start = block_end.saturating_sub(READ_BYTES as u64).max(begin);
        let read = file.read_at(&mut buffer[..(block_end - block_start) as usize], block_start)?;
        for index in (0..read).rev() {
            let offset = block_start + index as u64;
            // The very last line feed ends the newest line; no line begins after it.
            if buffer[index] == b'\n' && offset + 1 < length {
                lines_left -= 1;
                if lines_left == 0 {
                    return Ok(offset + 1);
                }
            }
        }
        block_end = block_start;
    }
    Ok(begin)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, path::Path};

    /// Returns the offset at which the reader started, and the lines.
    fn read(folder: &Path, since_ms: u64, tail: u32) -> (u64, Vec<LogLine>) {
        let kept =
            StoredLog { number: TaskNumber(1), service: "web".into(), folder: folder.to_owned() };
        let wanted = LineFilter { since_ms, tail, ..LineFilter::default() };
        let mut cursor = Cursor::open("web.1".into(), &kept, &wanted).expect("the disk works");
        let begin = cursor.offset;
        let mut next = || {
            cursor.load_next_line(since_ms, false).expect("the disk works");
            cursor.next_line.take()
        };
        (begin, std::iter::from_fn(&mut next).collect())
    }

    #[test]
    fn a_reader_that_the_log_has_outgrown_is_told_how_much_it_has_missed() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let log = LogFile::in_folder(folder.path());
        fs::write(&log.log, "first\n").expect("the disk works");
        let kept = StoredLog {
            number: TaskNumber(1),
            service: "web".into(),
            folder: folder.path().to_owned(),
        };
        let mut cursor =
            Cursor::open("web.1".into(), &kept, &LineFilter::default()).expect("the disk works");
        fs::write(&log.log, "a line\n".repeat(1_500_000)).expect("the disk works");
        cursor.load_next_line(0, false).expect("the disk works");
        let deleted = cursor.next_line.expect("there is a line").deleted;
        assert!(deleted > 0 && deleted == log.begin().expect("the disk works"), "{deleted}");
    }

    #[test]
    fn every_line_keeps_its_time_while_the_log_and_its_marks_stay_within_the_limit() {
        const LIMIT: u64 = 128 << 10;
        const LINES: u64 = 14_500;
        let folder = tempfile::tempdir().expect("a temporary folder");
        let log = LogFile::in_folder(folder.path());
        let file = log.create(Some(LIMIT)).expect("the disk works");
        for at_ms in 1..=LINES {
            let line = format!("{at_ms:05}\n");
            file.write_all_at(line.as_bytes(), (at_ms - 1) * 6).expect("the disk works");
            log.timestamp_and_trim(at_ms).expect("the disk works");
        }

        let (_, lines) = read(folder.path(), 0, 0);
        assert!(lines.len() > 2_900, "only {} lines", lines.len());
        for line in &lines {
            assert_eq!(line.text, format!("{:05}", line.at_ms).as_bytes());
        }
        assert!(read(folder.path(), lines[9].at_ms, 0).1 == lines[9..]);

        let on_disk = |path| fs::metadata(path).expect("the disk works").blocks() * 512;
        assert!(on_disk(&log.log) + on_disk(&log.times) <= LIMIT + 2 * 4096);
    }

    #[test]
    fn new_lines_do_not_get_the_times_of_output_that_a_power_cut_has_lost() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let log = LogFile::in_folder(folder.path());
        for (at_ms, text) in [(10, "one\n"), (20, "one\na lost line\n"), (30, "one\ntwo\n")] {
            fs::write(&log.log, text).expect("the disk works");
            log.timestamp_and_trim(at_ms).expect("the disk works");
        }

        assert!(read(folder.path(), 0, 0).1.iter().map(|line| line.at_ms).eq([10, 30]));
    }

    #[test]
    fn lines_since_a_time_are_found_without_reading_older_ones() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let log = LogFile::in_folder(folder.path());
        let long = "x".repeat(TASK_LOG_LINE_BYTES_MAX * 5 / 2);
        let many = "a line\n".repeat(5_000);
        // An unfinished line, a line above the maximum length, and a clock that was set back.
        let grown = [
            (10, "one\ntwo\n"),
            (20, "thr"),
            (30, "ee\nfour\n"),
            (40, &long),
            (50, "x\nfive\n"),
            (45, &many),
            (60, "six\n\nseven\n"),
            (70, "8"),
        ];
        let mut text = String::new();
        for (at_ms, more) in grown {
            text.push_str(more);
            fs::write(&log.log, &text).expect("the disk works");
            log.timestamp_and_trim(at_ms).expect("the disk works");
        }
        for tail in [0, 1, 3, 5_003, 5_005] {
            let (_, all) = read(folder.path(), 0, tail);
            for since_ms in (0..=75).step_by(5) {
                let newer: Vec<&LogLine> =
                    all.iter().filter(|line| line.at_ms >= since_ms).collect();
                assert!(
                    read(folder.path(), since_ms, tail).1.iter().eq(newer),
                    "the newest {tail} since {since_ms}"
                );
            }
        }
        assert_eq!(read(folder.path(), 0, 0).1[2].text, b"three");
        assert_eq!(
            read(folder.path(), 30, 0).0,
            8,
            "reading must start at the line that was unfinished at the previous look"
        );
        assert!(read(folder.path(), 70, 0).0 > 35_000, "older lines must not be read");
    }
}
