//! A backup walks its folders in several passes, and pauses the services that use them for the
//! last one. A *draft* lists all files that one pass has found, so that the next pass reads only
//! the files that have changed.
//!
//! A draft is a local file that is written and read sequentially: each folder is followed by its
//! entries, sorted by name. So a pass needs no network, and keeps one entry in memory at a time.
//! Restic's folder listings (trees) cost far more to write and parse, so they are built at the end.

use crate::{
    Error,
    format::{Attribute, NodeKind},
    pieces::FilePiece,
    spool::Spool,
};
use std::{
    fs::File,
    io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write},
};

const BUFFER_BYTES: usize = 64 << 10;
/// All kinds in the order of their declaration, so that a stored number is an index into this
/// array.
const KINDS: [NodeKind; 6] = [
    NodeKind::File,
    NodeKind::Dir,
    NodeKind::Symlink,
    NodeKind::Fifo,
    NodeKind::CharDevice,
    NodeKind::Other,
];

/// A file, a folder or a link.
pub(crate) struct DraftEntry {
    /// 0 for the top folder of a volume.
    pub depth: usize,
    pub name: Vec<u8>,
    pub metadata: FileMetadata,
    /// The target of a symbolic link.
    pub target: Vec<u8>,
    pub attributes: Vec<Attribute>,
    /// The average length of the chunks into which the file is cut. It is recorded here because the
    /// data that is saved while the services are paused is cut only afterwards.
    pub average_chunk_length: usize,
    /// Whether a reflink copy of the file was made while the services were paused. If so, `pieces`
    /// still describes the file's earlier content, and is compared with that copy later.
    pub is_cloned: bool,
    pub pieces: Vec<FilePiece>,
}

/// What stat(2) says about an entry. Times are in nanoseconds since 1970.
#[derive(Clone, Copy)]
pub(crate) struct FileMetadata {
    pub kind: NodeKind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime: i128,
    pub ctime: i128,
    pub inode: u64,
    pub device: u64,
    pub links: u64,
    /// 0 unless it is a regular file.
    pub size: u64,
}

impl DraftEntry {
    pub(crate) fn new(depth: usize, name: Vec<u8>, metadata: FileMetadata) -> DraftEntry {
        DraftEntry {
            depth,
            name,
            metadata,
            target: Vec::new(),
            attributes: Vec::new(),
            average_chunk_length: 0,
            is_cloned: false,
            pieces: Vec::new(),
        }
    }
}

pub(crate) struct DraftWriter<'a> {
    spool: Spool<'a>,
    file: BufWriter<File>,
}

impl<'a> DraftWriter<'a> {
    pub(crate) fn new(spool: Spool<'a>) -> Result<DraftWriter<'a>, Error> {
        Ok(DraftWriter { spool, file: BufWriter::with_capacity(BUFFER_BYTES, spool.file()?) })
    }

    pub(crate) fn add(&mut self, entry: &DraftEntry) -> Result<(), Error> {
        self.entry(entry).map_err(|error| self.spool.failed(error))
    }

    /// Flushes the draft, and reopens it for reading from the start.
    pub(crate) fn finish(self) -> Result<Draft<'a>, Error> {
        let DraftWriter { spool, file } = self;
        let mut file = file.into_inner().map_err(|error| spool.failed(error.into()))?;
        file.rewind().map_err(|error| spool.failed(error))?;
        let mut draft =
            Draft { spool, file: BufReader::with_capacity(BUFFER_BYTES, file), next: None };
        draft.advance()?;
        Ok(draft)
    }

    /// Writes one entry to the draft, the temporary list of the files that a backup has found.
    /// `Draft::entry` reads the fields in the same order.
    fn entry(&mut self, entry: &DraftEntry) -> io::Result<()> {
        let FileMetadata { kind, mode, uid, gid, mtime, ctime, inode, device, links, size } =
            entry.metadata;
        self.numbers([
            kind as u64,
            mode.into(),
            uid.into(),
            gid.into(),
            inode,
            device,
            links,
            size,
        ])?;
        self.file.write_all([mtime, ctime].map(i128::to_le_bytes).as_flattened())?;
        // `is_cloned` says that a reflink copy of the file was made while the services were paused.
        self.numbers(
            [entry.depth, entry.average_chunk_length, entry.is_cloned.into(), entry.pieces.len()]
                .map(|number| number as u64),
        )?;

        let attributes = if entry.attributes.is_empty() {
            Vec::new()
        } else {
            serde_json::to_vec(&entry.attributes)?
        };
        for bytes in [&entry.name, &entry.target, &attributes] {
            self.numbers([bytes.len() as u64])?;
            self.file.write_all(bytes)?;
        }

        // The content is a sequence of pieces: holes (`Zeros`), byte ranges that are not in the
        // backup yet (`Unread`), and stored chunks. Each piece begins with three numbers, the first
        // of which is its variant.
        entry.pieces.iter().try_for_each(|piece| match *piece {
            FilePiece::Zeros(count) => self.numbers([0, count, 0]),
            FilePiece::Unread { from, to } => self.numbers([1, from, to]),
            FilePiece::Chunk { id, length, fingerprint } => {
                self.numbers([2, length.into(), fingerprint.is_some().into()])?;
                self.file.write_all(&id)?;
                fingerprint.map_or(Ok(()), |fingerprint| self.file.write_all(&fingerprint))
            }
        })
    }

    fn numbers<const N: usize>(&mut self, numbers: [u64; N]) -> io::Result<()> {
        self.file.write_all(numbers.map(u64::to_le_bytes).as_flattened())
    }
}

pub(crate) struct Draft<'a> {
    spool: Spool<'a>,
    file: BufReader<File>,
    next: Option<DraftEntry>,
}

impl Draft<'_> {
    /// Returns the next entry of the current folder, whose entries have this depth. Skips what is
    /// left of its subfolders.
    pub(crate) fn next(&mut self, depth: usize) -> Result<Option<DraftEntry>, Error> {
        while self.next.as_ref().is_some_and(|next| next.depth > depth) {
            self.advance()?;
        }
        if self.next.as_ref().is_some_and(|next| next.depth == depth) {
            self.advance()
        } else {
            Ok(None)
        }
    }

    /// Skips to the entry `name` of the current folder, whose entries have this `depth`, and
    /// returns it if it exists. The draft is read only forwards, so the caller must ask for names
    /// in sorted order.
    pub(crate) fn find(&mut self, depth: usize, name: &[u8]) -> Result<Option<DraftEntry>, Error> {
        while self
            .next
            .as_ref()
            .is_some_and(|next| next.depth > depth || next.depth == depth && *next.name < *name)
        {
            self.advance()?;
        }
        if self.next.as_ref().is_some_and(|next| next.depth == depth && next.name == name) {
            self.advance()
        } else {
            Ok(None)
        }
    }

    /// Returns the next entry, and reads ahead the entry that follows it.
    fn advance(&mut self) -> Result<Option<DraftEntry>, Error> {
        let next = self.entry().map_err(|error| self.spool.failed(error))?;
        Ok(std::mem::replace(&mut self.next, next))
    }

    /// Reads one entry of the draft, the temporary list of the files that a backup has found, in
    /// the format that `DraftWriter::entry` writes. Returns `None` at the end.
    fn entry(&mut self) -> io::Result<Option<DraftEntry>> {
        if self.file.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let [kind, mode, uid, gid, inode, device, links, size] = self.numbers()?;
        let kind = KINDS[kind as usize];
        let [mode, uid, gid] = [mode, uid, gid].map(|number| number as u32);
        let [mtime, ctime] = [self.array()?, self.array()?].map(i128::from_le_bytes);
        let metadata =
            FileMetadata { kind, mode, uid, gid, mtime, ctime, inode, device, links, size };

        // `is_cloned` is 1 if a reflink copy of the file was made. Pieces are the ranges of its
        // content.
        let [depth, average_chunk_length, is_cloned, piece_count] =
            self.numbers()?.map(|number| number as usize);
        let [name, target, attributes] = [self.bytes()?, self.bytes()?, self.bytes()?];
        let attributes =
            if attributes.is_empty() { Vec::new() } else { serde_json::from_slice(&attributes)? };

        let pieces = (0..piece_count).map(|_| self.piece()).collect::<io::Result<_>>()?;
        Ok(Some(DraftEntry {
            depth,
            name,
            metadata,
            target,
            attributes,
            average_chunk_length,
            is_cloned: is_cloned == 1,
            pieces,
        }))
    }

    /// Reads one piece of a file's content. It begins with three numbers: the variant (0 for zeros,
    /// 1 for unread data, 2 for a stored chunk), and two values. A chunk's id follows, and then its
    /// fingerprint if the last number is not 0.
    fn piece(&mut self) -> io::Result<FilePiece> {
        Ok(match self.numbers()? {
            [0, count, _] => FilePiece::Zeros(count),
            [1, from, to] => FilePiece::Unread { from, to },
            [_, length, 0] => {
                FilePiece::Chunk { id: self.array()?, length: length as u32, fingerprint: None }
            }
            [_, length, _] => FilePiece::Chunk {
                id: self.array()?,
                length: length as u32,
                fingerprint: Some(self.array()?),
            },
        })
    }

    /// Reads a byte string that is prefixed with its length.
    fn bytes(&mut self) -> io::Result<Vec<u8>> {
        let [length] = self.numbers()?;
        let mut bytes = vec![0; length as usize];
        self.file.read_exact(&mut bytes).map(|()| bytes)
    }

    fn numbers<const N: usize>(&mut self) -> io::Result<[u64; N]> {
        let mut bytes = [[0; 8]; N];
        self.file.read_exact(bytes.as_flattened_mut()).map(|()| bytes.map(u64::from_le_bytes))
    }

    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.file.read_exact(&mut bytes).map(|()| bytes)
    }
}
