//! The list of all files that a restore must put into its target folder. The list stays on the
//! disk, so that a later restore into the same folder can read it and skip what is already there.
//! It is read and written as a stream, so its length costs no memory.
//!
//! The file is compressed. Its first line names the snapshot, and each further line is an [`Entry`]
//! in JSON. A folder's entry is followed by its content, sorted by name.

use crate::{
    Error,
    format::{Base64, Id, Node},
};
use serde::{Deserialize, Serialize};
use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read, Seek, Write},
    os::unix::ffi::OsStrExt,
    path::Path,
};

/// A list is renamed as the restore proceeds. It is `DRAFT` while it is being written, `WANTED`
/// while the target folder is being changed, and `REACHED` once the folder matches it.
const DRAFT: &str = "draft";
const WANTED: &str = "wanted";
const REACHED: &str = "reached";
/// The start of a list's first line, which the snapshot's id follows. Increase the number when the
/// format of `Entry` changes: a list with another heading is ignored.
const HEADING: &str = "list 1 of ";
/// A longer line is parsed while it is read, which is slower.
const LINE_BYTES: u64 = 32 << 10;

/// A file, link or folder.
#[derive(Serialize, Deserialize)]
pub(super) struct Entry {
    /// 0 for the top folder.
    pub depth: usize,
    pub name: Base64,
    /// The entry's metadata. The node's `content` has been moved to `chunks`.
    pub node: Node,
    pub chunks: Vec<Chunk>,
    /// If this is a hard link: the path at which the file was first seen.
    pub first: Option<Base64>,
    /// The entry is "marked": it is already on the disk, with its content and attributes. For a
    /// folder, this means that the folder contains the right names.
    pub is_there: bool,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Chunk {
    pub id: Id,
    pub length: u64,
    /// The file on the disk already has this chunk at the right offset.
    pub is_there: bool,
}

impl Entry {
    pub(super) fn name(&self) -> &OsStr {
        OsStr::from_bytes(&self.name.0)
    }

    /// Yields the chunks, each with its offset in the file.
    pub(super) fn placed(&self) -> impl Iterator<Item = (u64, &Chunk)> {
        self.chunks
            .iter()
            .scan(0, |end, chunk| Some((std::mem::replace(end, *end + chunk.length), chunk)))
    }

    /// Marks the entry and all its chunks as missing, so that the restore writes them.
    pub(super) fn mark_missing(&mut self) {
        self.set_on_disk(false);
    }

    /// Marks the entry and all its chunks as present on the disk, or as missing.
    fn set_on_disk(&mut self, is_there: bool) {
        self.is_there = is_there;
        self.chunks.iter_mut().for_each(|chunk| chunk.is_there = is_there);
    }
}

/// The folder with the lists.
pub(super) struct Lists<'a>(pub &'a Path);

impl Lists<'_> {
    /// Returns the id of the restored snapshot, if the last restore into the folder has finished.
    pub(super) fn reached(&self) -> Option<String> {
        let (file, true) = self.last()? else { return None };
        Reader::new(file, true).ok().map(|reader| reader.snapshot)
    }

    /// Opens the list of the last restore, which says what the folder is known to contain. Returns
    /// `None` if there is no intact list. The folder's files are then compared with their digests.
    pub(super) fn earlier(&self) -> Option<Reader> {
        let (file, is_reached) = self.last()?;
        // Decode the whole list once to verify it, because the checksum is at the end.
        zstd::stream::copy_decode(&file, io::sink()).ok()?;
        Reader::new(file, is_reached).ok()
    }

    /// Opens the list of the last restore. The flag says whether that restore has finished.
    fn last(&self) -> Option<(File, bool)> {
        match File::open(self.0.join(WANTED)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Some((File::open(self.0.join(REACHED)).ok()?, true))
            }
            unfinished => Some((unfinished.ok()?, false)),
        }
    }

    /// Starts writing a new list of the files that the folder must contain for `snapshot`. Earlier
    /// lists stay valid until `adopt` is called.
    pub(super) fn begin(&self, snapshot: &str) -> Result<Writer, Error> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(self.0.join(DRAFT));
        let mut encoder = file.and_then(|file| zstd::Encoder::new(file, 1)).map_err(failed)?;
        // Lines resemble their neighbours, so a small window is enough.
        encoder.window_log(15).and_then(|()| encoder.include_checksum(true)).map_err(failed)?;
        writeln!(encoder, "{HEADING}{snapshot}").map_err(failed)?;
        Ok(Writer(BufWriter::new(encoder)))
    }

    /// Makes the new list the current list. Call this or `forget` before the folder is changed:
    /// after a crash, the old list would describe files that are no longer there.
    pub(super) fn adopt(&self) -> Result<(), Error> {
        self.durably(fs::rename(self.0.join(DRAFT), self.0.join(WANTED)))
    }

    /// Deletes the lists of earlier restores, so that no later restore relies on them.
    pub(super) fn forget(&self) -> Result<(), Error> {
        // In this order, because `REACHED` is out of date as long as `WANTED` exists.
        [REACHED, WANTED].into_iter().try_for_each(|name| {
            match fs::remove_file(self.0.join(name)) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                removed => self.durably(removed),
            }
        })
    }

    /// Records that the restore has finished. Call this when the whole folder is on the disk.
    pub(super) fn finish(&self) -> Result<(), Error> {
        self.durably(fs::rename(self.0.join(WANTED), self.0.join(REACHED)))
    }

    /// Syncs the folder of the lists if `change` has succeeded, so that the change survives a
    /// crash.
    fn durably(&self, change: io::Result<()>) -> Result<(), Error> {
        change.and_then(|()| File::open(self.0)?.sync_all()).map_err(failed)
    }
}

pub(super) struct Writer(BufWriter<zstd::Encoder<'static, File>>);

impl Writer {
    pub(super) fn push(&mut self, entry: &Entry) -> Result<(), Error> {
        serde_json::to_writer(&mut self.0, entry)
            .map_err(io::Error::from)
            .and_then(|()| self.0.write_all(b"\n"))
            .map_err(failed)
    }

    pub(super) fn finish(self) -> Result<List, Error> {
        let file = self
            .0
            .into_inner()
            .map_err(|error| failed(error.into_error()))?
            .finish()
            .map_err(failed)?;
        file.sync_all().map_err(failed)?;
        Ok(List(file))
    }
}

/// A complete list. It has one reader at a time.
pub(super) struct List(File);

impl List {
    pub(super) fn read(&self) -> Result<Reader, Error> {
        self.0.try_clone().and_then(|file| Reader::new(file, false)).map_err(failed)
    }
}

pub(super) struct Reader {
    lines: BufReader<zstd::Decoder<'static, BufReader<File>>>,
    snapshot: String,
    /// Whether the restore that wrote this list has finished. If so, each entry is read as present
    /// on the disk, whatever the list says.
    has_restore_finished: bool,
    next: Option<Entry>,
}

impl Reader {
    fn new(mut file: File, is_reached: bool) -> io::Result<Reader> {
        file.rewind()?;
        let mut lines = BufReader::new(zstd::Decoder::with_buffer(BufReader::new(file))?);
        let mut heading = String::new();
        lines.read_line(&mut heading)?;
        let snapshot =
            heading.trim_end().strip_prefix(HEADING).ok_or(ErrorKind::InvalidData)?.to_owned();
        Ok(Reader { lines, snapshot, has_restore_finished: is_reached, next: None })
    }

    /// Reads the first entry, which describes the top folder.
    pub(super) fn read_root_entry(&mut self) -> Result<Entry, Error> {
        self.next_at(0)?.ok_or_else(|| failed(ErrorKind::UnexpectedEof.into()))
    }

    /// Returns the next entry of the current folder, whose entries have this depth. Skips what is
    /// left of its subfolders.
    pub(super) fn next_at(&mut self, depth: usize) -> Result<Option<Entry>, Error> {
        while self.next_if(|entry| entry.depth > depth)?.is_some() {}
        self.next_if(|entry| entry.depth == depth)
    }

    /// Skips to the entry of the current folder that has this name, and returns the entry if it
    /// exists. The caller must ask for names in sorted order.
    pub(super) fn find(&mut self, depth: usize, name: &[u8]) -> Result<Option<Entry>, Error> {
        while self
            .next_if(|entry| entry.depth > depth || entry.depth == depth && *entry.name.0 < *name)?
            .is_some()
        {}
        self.next_if(|entry| entry.depth == depth && entry.name.0 == name)
    }

    /// Returns the next entry if `accepts` returns true for it. Otherwise keeps the entry for the
    /// next call.
    pub(super) fn next_if(
        &mut self,
        accepts: impl Fn(&Entry) -> bool,
    ) -> Result<Option<Entry>, Error> {
        if self.next.is_none() {
            self.next = self.entry().map_err(failed)?;
        }
        Ok(self.next.take_if(|entry| accepts(entry)))
    }

    /// Returns the next entry, whatever its depth, or `None` at the end of the list.
    pub(super) fn next_entry(&mut self) -> Result<Option<Entry>, Error> {
        self.next_if(|_| true)
    }

    /// Parses the next entry, which is one line of JSON. Returns `None` at the end of the list.
    fn entry(&mut self) -> io::Result<Option<Entry>> {
        let mut line = Vec::new();
        if self.lines.by_ref().take(LINE_BYTES).read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }

        // A file with many chunks has a very long line, which is parsed while it is read.
        let mut entry: Entry = if line.ends_with(b"\n") {
            serde_json::from_slice(&line)?
        } else {
            let json = line.as_slice().chain(&mut self.lines);
            let entry = Entry::deserialize(&mut serde_json::Deserializer::from_reader(json))?;
            self.lines.skip_until(b'\n')?;
            entry
        };

        // Each entry records whether its file was on the disk when the list was written. If the
        // restore that wrote the list has finished since, all files are there.
        if self.has_restore_finished {
            entry.set_on_disk(true);
        }
        Ok(Some(entry))
    }
}

fn failed(source: io::Error) -> Error {
    Error::File { action: "use", path: "the list of the files to restore".into(), source }
}
