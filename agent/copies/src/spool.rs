//! Creates the temporary files of a backup. The files are unnamed, so nothing remains of them after
//! a crash.

use crate::{CopyOptions, Error};
use rustix::fs::{MemfdFlags, memfd_create};
use std::{fs::File, io, path::Path};

/// With less disk space than this, the files are kept in memory: a volume on a full disk needs its
/// backup more than ever.
const BYTES_MIN: u64 = 32 << 20;

/// The folder for a backup's temporary files, and how many bytes they may take there (`room`).
#[derive(Clone, Copy)]
pub(crate) struct Spool<'a> {
    folder: &'a Path,
    room: u64,
}

impl Spool<'_> {
    pub(crate) fn new(options: &CopyOptions) -> Spool<'_> {
        Spool { folder: &options.spool, room: options.spool_bytes_max }
    }

    pub(crate) fn in_memory() -> Spool<'static> {
        Spool { folder: Path::new("memory"), room: 0 }
    }

    /// Creates an unnamed temporary file, in memory if the disk has too little space.
    pub(crate) fn file(self) -> Result<File, Error> {
        let in_memory = || Ok(memfd_create("spool", MemfdFlags::CLOEXEC)?.into());
        if self.room < BYTES_MIN { in_memory() } else { tempfile::tempfile_in(self.folder) }
            .map_err(|error| self.failed(error))
    }

    pub(crate) fn bytes_max(self) -> u64 {
        self.room.max(BYTES_MIN)
    }

    pub(crate) fn failed(self, source: io::Error) -> Error {
        Error::File { action: "prepare data in", path: self.folder.to_owned(), source }
    }

    /// Returns the error for changed data that exceeds `bytes_max`.
    pub(crate) fn overflow(self) -> Error {
        let cause = if self.room < BYTES_MIN { "is nearly full" } else { "must hold it" };
        let limit = format!(
            "{} MiB, because the disk of {} {cause}",
            self.bytes_max() >> 20,
            self.folder.display()
        );
        Error::TooMuch { what: "the data that changed during the backup".to_owned(), limit }
    }
}
