//! Gives the backup process access to the files of a restic repository, which is on another node or
//! in an S3 bucket.
//!
//! Each request goes over a socket to the cluster's leader, which forwards it to that node or
//! bucket. An answer consists of any number of messages, followed by `Done` or `Failed`.

use super::message::{FileAnswer, FileRequest, FromChild, PIECE_BYTES, PROGRESS_EVERY};
use crate::{copies::process::memory_bytes_max, storage::is_stop_requested};
use disco_copies::{Error, GET_BYTES_MAX, RepositoryStorage, VerificationJournal};
use disco_model::{
    base::error_chain::with_causes,
    services::runner::VolumeData,
    volumes::copy_progress::{BackupProgress, BackupStage},
};
use disco_os::frame::blocking::{receive, send};
use std::{
    fs::File,
    io::{self, ErrorKind, Read},
    os::unix::net::UnixStream,
    time::Instant,
};

/// The name of the volume's folder in a snapshot.
pub const SNAPSHOT_DATA_FOLDER: &str = "data";
/// The name of a snapshot's folder with the files that uploads have replaced in the volume.
pub(super) const SNAPSHOT_REPLACED_FOLDER: &str = "replaced";
/// The tag of a snapshot that has this folder. Reading a tag is cheaper than looking for the folder.
pub(super) const REPLACED_FILES_TAG: &str = "disco:replaced-files";

/// The files of the repository, on another node or in a bucket.
pub struct RemoteRepository {
    pub stream: UnixStream,
    /// The node or bucket that stores the repository has too little free space.
    pub is_full: bool,
    /// A file of the repository is missing or was changed.
    pub is_damaged: bool,
    /// The volume's lock, once this process has acquired it.
    pub lock: Option<File>,
    /// The names and lengths of the files that this process has stored.
    pub written: Vec<(String, u64)>,
    /// Records uploads and verified data for the next attempt, in case this backup is interrupted.
    pub(super) journal: VerificationJournal,
    /// Other backups share the pause of this one.
    pub(super) shares_pause: bool,
    progress: BackupProgress,
    /// When to send the progress next. `None`: never.
    report_at: Option<Instant>,
}

impl RemoteRepository {
    pub fn new(stream: UnixStream, reports_progress: bool) -> RemoteRepository {
        let progress = BackupProgress { stage: BackupStage::Copying, done_bytes: 0, bytes: 0 };
        let report_at = reports_progress.then(Instant::now);
        RemoteRepository {
            stream,
            is_full: false,
            is_damaged: false,
            lock: None,
            written: Vec::new(),
            journal: VerificationJournal::default(),
            shares_pause: false,
            progress,
            report_at,
        }
    }

    /// Sets the total for progress reports to the volume's size, or to 0 if that is unknown.
    pub(super) fn set_progress_total(&mut self, data: &VolumeData) {
        self.progress.bytes = if data.is_partial { 0 } else { data.bytes };
    }

    pub(super) fn begin_progress_stage(&mut self, stage: BackupStage) {
        self.progress = BackupProgress { stage, done_bytes: 0, bytes: 0 };
    }

    /// Whether this process must abort because a task needs the volume's lock in order to resize
    /// the volume, or because the volume's disk must leave this node.
    pub(super) fn is_asked_to_stop(&self) -> bool {
        self.lock.as_ref().is_some_and(is_stop_requested)
    }

    /// Remembers whether the error is damage, and returns its text.
    pub(super) fn record_error(&mut self, error: &Error) -> String {
        self.is_damaged |= matches!(error, Error::Damaged { .. });
        with_causes(error)
    }

    fn send_request(&mut self, ask: FileRequest) -> io::Result<()> {
        if self.is_asked_to_stop() {
            return Err(io::Error::other("the volume is being resized or moved"));
        }
        send(&mut self.stream, &FromChild::Request(ask))
    }

    /// Asks how many more bytes the node or bucket with the repository can store.
    ///
    /// # Errors
    /// That node or bucket reports an error, or cannot be reached.
    pub fn free_bytes(&mut self) -> io::Result<u64> {
        self.send_request(FileRequest::FreeBytes)?;
        let mut free_bytes = 0;
        while let Some(part) = self.receive_answer_part()? {
            if let FileAnswer::FreeBytes(bytes) = part {
                free_bytes = bytes;
            }
        }
        Ok(free_bytes)
    }

    /// Asks the node with the repository to free disk space for `bytes` more, and waits for that.
    ///
    /// # Errors
    /// The node cannot free enough, cannot be reached, or is too old for the request.
    pub(super) fn make_room(&mut self, bytes: u64) -> io::Result<()> {
        self.send_request(FileRequest::MakeRoom(bytes))?;
        while self.receive_answer_part()?.is_some() {}
        Ok(())
    }

    /// Receives the next part of the answer to a request, or `None` if the answer is complete. A
    /// reported failure becomes an error, and sets `is_full` if it was for lack of space.
    fn receive_answer_part(&mut self) -> io::Result<Option<FileAnswer>> {
        match receive(&mut self.stream)? {
            Some(FileAnswer::Done) => Ok(None),
            Some(FileAnswer::Failed { is_missing, why: reason, is_full }) => {
                self.is_full |= is_full;
                Err(io::Error::new(
                    if is_missing { ErrorKind::NotFound } else { ErrorKind::Other },
                    reason,
                ))
            }
            Some(part) => Ok(Some(part)),
            None => Err(io::Error::new(
                ErrorKind::UnexpectedEof,
                "the connection to the node with the backups was closed",
            )),
        }
    }
}

/// Limits the size of an answer, so that the other node cannot exhaust the memory of this process,
/// which runs as root.
fn check_length(length: u64, max: u64) -> io::Result<()> {
    if length > max {
        Err(io::Error::new(
            ErrorKind::InvalidData,
            "the node that keeps the backups sent too much data",
        ))
    } else {
        Ok(())
    }
}

impl RepositoryStorage for RemoteRepository {
    /// Uploads `length` bytes from `content` as the repository's file `name`, one piece per
    /// message.
    fn put(&mut self, name: &str, length: u64, content: &mut dyn Read) -> io::Result<()> {
        // Note the upload on the disk first. If this backup is interrupted, the next attempt may
        // reuse the file, and must then verify it.
        self.journal.add_upload(name);
        self.send_request(FileRequest::Put { name: name.into(), length })?;
        let mut remaining_bytes = length;
        while remaining_bytes > 0 {
            let mut piece = vec![0; remaining_bytes.min(PIECE_BYTES as u64) as usize];
            if let Err(error) = content.read_exact(&mut piece) {
                // An empty piece aborts the upload.
                self.send_request(FileRequest::Data(Vec::new()))?;
                // Discard the answer, which only says that the file is incomplete.
                let _ = self.receive_answer_part();
                return Err(error);
            }
            remaining_bytes -= piece.len() as u64;
            self.send_request(FileRequest::Data(piece))?;
        }
        // Wait for the confirmation, and remember the file for the verification after the backup.
        self.receive_answer_part()?;
        self.written.push((name.into(), length));
        Ok(())
    }

    fn get(&mut self, name: &str, from: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length.min(GET_BYTES_MAX) as usize);
        self.stream(name, from, length, &mut |piece| bytes.extend_from_slice(piece))?;
        Ok(bytes)
    }

    /// Downloads `length` bytes of the file `name`, starting at the offset `from`, and passes each
    /// piece to `sink`. A `length` of 0 reads to the end of the file.
    fn stream(
        &mut self,
        name: &str,
        from: u64,
        length: u64,
        sink: &mut dyn FnMut(&[u8]),
    ) -> io::Result<()> {
        self.send_request(FileRequest::Get { name: name.into(), from, length })?;
        let mut received = 0;
        while let Some(part) = self.receive_answer_part()? {
            if let FileAnswer::Data(piece) = part {
                received += piece.len() as u64;
                check_length(received, GET_BYTES_MAX)?;
                sink(&piece);
            }
        }
        Ok(())
    }

    /// Returns the name and length of each file in one `folder` of the repository. Fails if the
    /// list would exceed this process's memory limit.
    fn list(&mut self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        self.send_request(FileRequest::List(folder.into()))?;
        let mut files = Vec::new();
        let mut bytes = 0;
        let bytes_max = memory_bytes_max();
        while let Some(part) = self.receive_answer_part()? {
            if let FileAnswer::Files(batch) = part {
                for entry @ (name, _) in &batch {
                    bytes += (size_of_val(entry) + name.len()) as u64;
                }
                check_length(bytes, bytes_max)?;
                files.extend(batch);
            }
        }
        Ok(files)
    }

    fn delete(&mut self, name: &str) -> io::Result<()> {
        self.send_request(FileRequest::Delete(name.into()))?;
        self.receive_answer_part().map(|_| self.written.retain(|(other, _)| other != name))
    }

    fn meet_other_backups(&mut self) -> io::Result<()> {
        if self.shares_pause {
            send(&mut self.stream, &FromChild::Meet)?;
            self.receive_answer_part()?;
        }
        Ok(())
    }

    fn will_process(&mut self, bytes: u64) {
        self.progress.bytes = self.progress.bytes.saturating_add(bytes);
    }

    fn has_processed(&mut self, bytes: u64) {
        self.progress.done_bytes = self.progress.done_bytes.saturating_add(bytes);
        if self.report_at.is_some_and(|at| Instant::now() >= at) {
            // The next request notices a broken connection.
            let _ = send(&mut self.stream, &FromChild::Progress(self.progress));
            self.report_at = Some(Instant::now() + PROGRESS_EVERY);
        }
    }
}
