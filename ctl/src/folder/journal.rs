//! The journal of `bootstrap`: what was decided and done, one JSON object per line. The line that
//! announces a step reaches the disk before the step starts.
//!
//! `disco` may be killed at any moment. Some steps must not happen twice, for example the choice of
//! the cluster's id. `disco` records these steps in the journal first, and the next `disco` reads
//! the journal and continues.
//!
//! An incomplete last line is dropped with a warning: `disco` was killed while it wrote this line,
//! so no step has relied on it. Any other damage is an error, because a wrong guess could lead
//! `disco` to create a second cluster.

use crate::terminal::message::{Failure, IntoFailure};
use disco_model::base::ids::ClusterId;
use disco_os::process::sync_folder_of;
use serde::{Deserialize, Serialize};
use std::{
    fs::{File, OpenOptions},
    io::{self, Read as _, Seek as _, Write as _},
    path::{Path, PathBuf},
};

/// The journal is read as a whole. `disco` never writes a journal that exceeds this size, so it
/// refuses a larger file.
const BYTES_MAX: u64 = 4 * 1024 * 1024;
/// If the journal is larger than this, the next `open` keeps only the records that are needed to
/// continue.
const BYTES_KEPT: u64 = 256 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    #[error("cannot read the journal {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write the journal {}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error("{}: line {line} is not a valid record: {why}", path.display())]
    Damaged { path: PathBuf, line: usize, why: String },
    #[error("{} has more than {BYTES_MAX} bytes", path.display())]
    TooBig { path: PathBuf },
    #[error("the journal {} ends with an incomplete line that cannot be removed", path.display())]
    Torn { path: PathBuf },
}

impl IntoFailure for JournalError {
    fn into_failure(self, what: String) -> Failure {
        Failure::error(what).caused_by(&self)
    }
}

/// A line of the journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Milliseconds since 1970.
    pub at_ms: u64,
    #[serde(flatten)]
    pub what: JournalEntryKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "record", rename_all = "snake_case")]
pub enum JournalEntryKind {
    /// The first line: the cluster that this folder is for. It never changes.
    Cluster { id: String, name: String, provider: String },
    /// The step is about to start.
    Begin { step: String },
    /// The step succeeded. `result`: the value that it returned, as text; may be empty.
    Done { step: String, result: String },
    /// The step failed. The next `disco` repeats it.
    Failed { step: String, why: String },
}

pub struct Journal {
    path: PathBuf,
    file: File,
    records: Vec<Record>,
    /// A warning for the user, set if an incomplete last line was dropped.
    warning: Option<String>,
    /// The last write failed, and its incomplete line could not be removed. Appending another
    /// record would make the journal unreadable.
    torn: bool,
}

impl Journal {
    /// Opens the journal for appending, and creates it if it does not exist.
    ///
    /// # Errors
    /// The file cannot be read, is too large, or has any damage other than an incomplete last line.
    pub fn open(path: &Path) -> Result<Journal, JournalError> {
        let read_error = |source| JournalError::Read { path: path.to_owned(), source };
        let is_new = !path.exists();
        let mut file = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .open(path)
            .map_err(read_error)?;
        if is_new {
            sync_folder_of(path)
                .map_err(|source| JournalError::Write { path: path.to_owned(), source })?;
        }
        if file.metadata().map_err(read_error)?.len() > BYTES_MAX {
            return Err(JournalError::TooBig { path: path.to_owned() });
        }

        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(read_error)?;

        // Drop an incomplete last line, which an interrupted write leaves behind.
        let complete_bytes = bytes.iter().rposition(|b| *b == b'\n').map_or(0, |i| i + 1);
        let mut warning = None;
        if complete_bytes < bytes.len() {
            warning =
                Some(format!("{}: the last line is incomplete, and was removed", path.display()));
            file.set_len(complete_bytes as u64)
                .and_then(|()| file.seek(io::SeekFrom::End(0)))
                .and_then(|_| file.sync_all())
                .map_err(|source| JournalError::Write { path: path.to_owned(), source })?;
        }

        let damaged = |line, reason: String| JournalError::Damaged {
            path: path.to_owned(),
            line,
            why: reason,
        };
        let mut records = Vec::new();
        for (i, line) in
            bytes[..complete_bytes].split(|b| *b == b'\n').filter(|l| !l.is_empty()).enumerate()
        {
            records.push(serde_json::from_slice(line).map_err(|e| damaged(i + 1, e.to_string()))?);
        }

        let mut journal = Journal { path: path.to_owned(), file, records, warning, torn: false };

        // Compact a journal that has grown large.
        if complete_bytes as u64 > BYTES_KEPT {
            journal.shorten()?;
        }
        Ok(journal)
    }

    /// Replaces the journal by one that has only these records.
    ///
    /// # Errors
    /// The file cannot be written. In that case, the old journal is still there.
    pub fn begin_anew(
        path: &Path,
        at_ms: u64,
        entries: Vec<JournalEntryKind>,
    ) -> Result<Journal, JournalError> {
        let records: Vec<Record> = entries.into_iter().map(|what| Record { at_ms, what }).collect();
        let write = |source| JournalError::Write { path: path.to_owned(), source };
        crate::folder::files::replace_file(path, &lines(&records), 0o600).map_err(write)?;
        Journal::open(path)
    }

    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    /// The id, name and provider of this folder's cluster. `None`: they have not been chosen yet.
    pub fn cluster(&self) -> Option<(ClusterId, &str, &str)> {
        self.records.iter().find_map(|r| match &r.what {
            JournalEntryKind::Cluster { id, name, provider } => {
                Some((id.parse().ok()?, name.as_str(), provider.as_str()))
            }
            _ => None,
        })
    }

    /// The steps that started but neither succeeded nor failed, because `disco` was interrupted.
    pub fn interrupted(&self) -> Vec<&str> {
        let mut unfinished: Vec<&str> = Vec::new();
        for record in &self.records {
            match &record.what {
                JournalEntryKind::Begin { step } if !unfinished.contains(&step.as_str()) => {
                    unfinished.push(step)
                }
                JournalEntryKind::Done { step, .. } | JournalEntryKind::Failed { step, .. } => {
                    unfinished.retain(|s| s != step)
                }
                _ => {}
            }
        }
        unfinished
    }

    /// Whether the step has started and has not succeeded since: it was interrupted, or it failed.
    pub fn is_unfinished(&self, step: &str) -> bool {
        let last = self.records.iter().rev().find(|record| record.what.subject() == step);
        last.is_some_and(|record| !matches!(record.what, JournalEntryKind::Done { .. }))
    }

    /// Whether no step has begun yet.
    pub fn is_new(&self) -> bool {
        self.records.iter().all(|record| matches!(record.what, JournalEntryKind::Cluster { .. }))
    }

    /// Whether the step has succeeded at any time.
    pub fn has_done(&self, step_name: &str) -> bool {
        self.records.iter().any(
            |record| matches!(&record.what, JournalEntryKind::Done { step, .. } if step == step_name),
        )
    }

    /// The result of the step's last success.
    pub fn result_of(&self, step_name: &str) -> Option<&str> {
        self.records.iter().rev().find_map(|record| match &record.what {
            JournalEntryKind::Done { step, result } if step == step_name => Some(result.as_str()),
            _ => None,
        })
    }

    /// Writes a record. When this returns, the record is on the disk.
    ///
    /// # Errors
    /// The record could not be written: the step must not start.
    pub fn write(&mut self, at_ms: u64, what: JournalEntryKind) -> Result<(), JournalError> {
        if self.torn {
            return Err(JournalError::Torn { path: self.path.clone() });
        }
        let record = Record { at_ms, what };
        let mut line = serde_json::to_vec(&record).expect("strings and numbers are always JSON");
        line.push(b'\n');
        self.append(&line)
            .map_err(|source| JournalError::Write { path: self.path.clone(), source })?;
        self.records.push(record);
        Ok(())
    }

    /// Writes the whole line or nothing. On a full disk, an incomplete line would make the next one
    /// unreadable.
    fn append(&mut self, line: &[u8]) -> io::Result<()> {
        let before = self.file.metadata()?.len();
        let written = self.file.write_all(line).and_then(|()| self.file.sync_data());
        if written.is_err() {
            self.torn = self.file.set_len(before).is_err();
        }
        written
    }

    /// Rewrites the journal with only the cluster's record, which stays first, and the last record
    /// of each step.
    fn shorten(&mut self) -> Result<(), JournalError> {
        let mut retained: Vec<Record> = Vec::new();
        for record in self.records.iter().rev() {
            if !retained.iter().any(|later| later.what.subject() == record.what.subject()) {
                retained.push(record.clone());
            }
        }
        retained.reverse();
        let cluster_index =
            retained.iter().position(|r| matches!(r.what, JournalEntryKind::Cluster { .. }));
        if let Some(cluster_index) = cluster_index {
            retained[..=cluster_index].rotate_right(1);
        }
        let write_error = |source| JournalError::Write { path: self.path.clone(), source };
        crate::folder::files::replace_file(&self.path, &lines(&retained), 0o600)
            .map_err(write_error)?;
        self.file = OpenOptions::new().append(true).open(&self.path).map_err(write_error)?;
        self.records = retained;
        Ok(())
    }
}

fn lines(records: &[Record]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for record in records {
        serde_json::to_writer(&mut bytes, record).expect("strings and numbers are always JSON");
        bytes.push(b'\n');
    }
    bytes
}

impl JournalEntryKind {
    /// Returns the name of the step that the entry is about, or `""` for the cluster's record.
    fn subject(&self) -> &str {
        match self {
            JournalEntryKind::Cluster { .. } => "",
            JournalEntryKind::Begin { step }
            | JournalEntryKind::Done { step, .. }
            | JournalEntryKind::Failed { step, .. } => step,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn cluster() -> JournalEntryKind {
        JournalEntryKind::Cluster {
            id: "00000000000000ff".into(),
            name: "c".into(),
            provider: "local".into(),
        }
    }
    /// The result of the step's last success.
    fn result_of<'a>(journal: &'a Journal, wanted: &str) -> Option<&'a str> {
        journal.records.iter().rev().find_map(|r| match &r.what {
            JournalEntryKind::Done { step, result } if step == wanted => Some(result.as_str()),
            _ => None,
        })
    }
    fn begin(step: &str) -> JournalEntryKind {
        JournalEntryKind::Begin { step: step.into() }
    }
    fn done(step: &str) -> JournalEntryKind {
        JournalEntryKind::Done { step: step.into(), result: "r".into() }
    }

    #[test]
    fn what_was_written_is_there_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal.jsonl");
        let mut journal = Journal::open(&path).unwrap();
        for what in [cluster(), begin("start_instance"), done("start_instance"), begin("scale")] {
            journal.write(7, what).unwrap();
        }
        let again = Journal::open(&path).unwrap();
        assert_eq!(again.cluster(), Some((ClusterId(255), "c", "local")));
        assert_eq!(result_of(&again, "start_instance"), Some("r"));
        assert_eq!(again.interrupted(), ["scale"]);
        assert!(
            again.is_unfinished("scale")
                && !again.is_unfinished("start_instance")
                && !again.is_unfinished("join")
        );
        assert_eq!(again.warning(), None);
    }

    #[test]
    fn an_interrupted_write_keeps_the_earlier_records() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal.jsonl");
        let mut journal = Journal::open(&path).unwrap();
        journal.write(1, cluster()).unwrap();
        let before = fs::metadata(&path).unwrap().len() as usize;
        journal.write(2, begin("scale")).unwrap();
        let whole = fs::read(&path).unwrap();
        for cut in before..whole.len() {
            fs::write(&path, &whole[..cut]).unwrap();
            let mut again = Journal::open(&path).unwrap();
            assert_eq!(again.records.len(), 1, "cut at {cut}");
            assert_eq!(again.warning().is_some(), cut > before, "cut at {cut}");
            again.write(3, done("scale")).unwrap();
            assert_eq!(
                result_of(&Journal::open(&path).unwrap(), "scale"),
                Some("r"),
                "cut at {cut}"
            );
        }
    }

    #[test]
    fn nothing_is_written_after_an_incomplete_line() {
        let full = PathBuf::from("/dev/full");
        let file = OpenOptions::new().append(true).open(&full).unwrap();
        let mut journal =
            Journal { path: full, file, records: Vec::new(), warning: None, torn: false };
        assert!(matches!(journal.write(1, begin("scale")), Err(JournalError::Write { .. })));
        // `/dev/full` is not a regular file, so the incomplete line cannot be removed.
        assert!(matches!(journal.write(2, begin("scale")), Err(JournalError::Torn { .. })));
        assert!(journal.records.is_empty());
    }

    #[test]
    fn damage_before_the_end_is_an_error_that_names_the_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal.jsonl");
        fs::write(&path, "{\"at_ms\":1,\"record\":\"begin\",\"step\":\"x\"}\nnonsense\n{}\n")
            .unwrap();
        let error = Journal::open(&path).err().expect("line 2 is not a valid record").to_string();
        assert!(error.contains("line 2 is not a valid record"), "{error}");
    }

    #[test]
    fn a_long_journal_is_shortened_to_what_is_needed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal.jsonl");
        let mut line = String::new();
        line += "{\"at_ms\":1,\"record\":\"cluster\",\"id\":\"00000000000000ff\",\"name\":\"c\",\"\
                 provider\":\"local\"}\n";
        while (line.len() as u64) < BYTES_KEPT {
            line += "{\"at_ms\":1,\"record\":\"begin\",\"step\":\"scale\"}\n{\"at_ms\":1,\"record\
                     \":\"done\",\"step\":\"scale\",\"result\":\"3\"}\n";
        }
        fs::write(&path, &line).unwrap();
        let mut journal = Journal::open(&path).unwrap();
        journal.write(2, begin("join")).unwrap();
        assert!(fs::metadata(&path).unwrap().len() < 1024);
        let again = Journal::open(&path).unwrap();
        assert_eq!(
            (result_of(&again, "scale"), again.cluster().map(|c| c.0), again.interrupted()),
            (Some("3"), Some(ClusterId(255)), vec!["join"])
        );
    }
}
