//! Reads a repository. Blobs (chunks and trees) are stored together in large files, called packs.
//! The configuration, indexes and snapshots are separate files.

use crate::{
    Error, GET_BYTES_MAX, RepositorySecret, RepositoryStorage,
    format::{BlobKind, Config, Id, IndexFile, SnapshotFile},
    index::{Blob, Index},
    seal::{Key, NONCE_BYTES, sha256},
    tree::TreeNodes,
};
use ring::digest;
use serde::de::DeserializeOwned;
use std::{
    cmp::Reverse,
    collections::BTreeSet,
    io::{self, BufRead, BufReader, Cursor, ErrorKind, Read},
};

/// The maximum size of a blob that is unpacked into memory as a whole.
const BLOB_BYTES_MAX: u64 = 64 << 20;
/// A longer blob is fetched in parts of this length, and a longer tree is unpacked while it is
/// read.
const PART_BYTES: u64 = 4 << 20;
/// With more packs than this, they are listed one subfolder at a time, because the node that
/// answers holds a list in memory.
const LISTED_PACKS_MAX: usize = 20_000;
/// The maximum size of an index or snapshot after decompression.
const FILE_BYTES_MAX: u64 = 128 << 20;
/// How many extra bytes are read before and after a tree. The trees of neighbouring folders are
/// stored there.
const NEAR: u64 = 256 << 10;

pub(crate) struct Repository<'a> {
    pub place: &'a mut dyn RepositoryStorage,
    pub key: Key,
    pub index: Index,
    /// The files from which the index was loaded, with their lengths.
    pub index_files: Vec<(Id, u64)>,
    /// The byte ranges that were last read from packs: one range for chunks and one for trees.
    windows: [Option<Window>; 2],
}

struct Window {
    pack: Id,
    from: u64,
    bytes: Vec<u8>,
}

impl<'a> Repository<'a> {
    /// Opens a repository without loading its index, because some operations do not need the index.
    pub(crate) fn open(
        place: &'a mut dyn RepositoryStorage,
        secret: &RepositorySecret,
    ) -> Result<Repository<'a>, Error> {
        let mut repository = Repository::without_config(place, secret);
        let config: Config = repository.file("config")?;
        if config.version == 2 {
            Ok(repository)
        } else {
            Err(damaged(
                "config",
                &format!("it has version {} of the format, not 2", config.version),
            ))
        }
    }

    /// For a restore, which must not fail because the file `config` is damaged.
    pub(crate) fn without_config(
        place: &'a mut dyn RepositoryStorage,
        secret: &RepositorySecret,
    ) -> Repository<'a> {
        Repository {
            place,
            key: secret.key(),
            index: Index::default(),
            index_files: Vec::new(),
            windows: [None, None],
        }
    }

    /// `skips_damage`: leave out the index files that are damaged. Their blobs then count as
    /// missing.
    pub(crate) fn load_index(&mut self, skips_damage: bool) -> Result<(), Error> {
        let mut files = self.list("index")?;
        let mut superseded = BTreeSet::new();
        // A merged file is longer than each of the files that it supersedes.
        files.sort_unstable_by_key(|(id, length)| (Reverse(*length), *id));
        for (id, length) in files {
            if superseded.remove(&id) {
                continue;
            }
            let file: IndexFile = match self.file(&format!("index/{id}")) {
                Err(Error::Damaged { .. }) if skips_damage => continue,
                file => file?,
            };
            superseded.extend(file.supersedes);
            self.index.load(file.packs);
            self.index_files.push((id, length));
        }
        self.index.sort();
        Ok(())
    }

    /// Checks that each pack of the index exists and is long enough. Does not read the packs'
    /// content.
    pub(crate) fn check_packs(&mut self) -> Result<(), Error> {
        let packs = self.index.packs();
        // A node with an older release answers with an empty list. If the place has failed, the
        // lists below fail too.
        let mut listed = if (1..=LISTED_PACKS_MAX).contains(&packs.len()) {
            self.list("data").unwrap_or_default()
        } else {
            Vec::new()
        };
        let has_all = !listed.is_empty();
        for packs in packs.chunk_by(|one, other| one.0.0[0] == other.0.0[0]) {
            if !has_all {
                listed = self.list(&format!("data/{:02x}", packs[0].0.0[0]))?;
            }
            for (pack, end) in packs {
                let name = pack_name(pack);
                let is_whole = match listed.binary_search_by_key(pack, |(id, _)| *id).ok() {
                    Some(at) => listed[at].1 >= *end,
                    // A node with an older release lists no packs, so ask for the pack itself.
                    None => {
                        !self.place.get(&name, end - 1, 1).map_err(read_error(&name))?.is_empty()
                    }
                };
                if !is_whole {
                    return Err(damaged(&name, "it is too short"));
                }
            }
        }
        Ok(())
    }

    /// The snapshots and their ids, the oldest first.
    pub(crate) fn snapshots(&mut self) -> Result<Vec<(Id, SnapshotFile)>, Error> {
        let mut snapshots = Vec::new();
        for (id, _) in self.list("snapshots")? {
            snapshots.push((id, self.file(&format!("snapshots/{id}"))?));
        }
        snapshots.sort_by_key(|(_, snapshot): &(Id, SnapshotFile)| snapshot.time);
        Ok(snapshots)
    }

    pub(crate) fn snapshot(&mut self, id: &str) -> Result<SnapshotFile, Error> {
        let name = format!("snapshots/{id}");
        match crate::is_name(&name).then(|| self.place.get(&name, 0, 0)) {
            Some(Ok(sealed)) => self.parse(&name, sealed),
            Some(Err(error)) if error.kind() != ErrorKind::NotFound => {
                Err(place_error("read", &name)(error))
            }
            _ => Err(Error::Missing(format!("snapshot {id}"))),
        }
    }

    /// The files in a folder with their lengths, sorted by id.
    pub(crate) fn list(&mut self, folder: &str) -> Result<Vec<(Id, u64)>, Error> {
        let files = self
            .place
            .list(folder)
            .map_err(place_error("list", folder))?
            .into_iter()
            .filter(|(name, _)| crate::is_name(name));
        let mut files: Vec<_> = files
            .filter_map(|(name, length)| {
                Some((name.rsplit('/').next()?.to_owned().try_into().ok()?, length))
            })
            .collect();
        files.sort_unstable();
        Ok(files)
    }

    /// Whether there is a key file. Only `restic` needs one, but it stops at a damaged one.
    pub(crate) fn has_key_file(&mut self) -> Result<bool, Error> {
        let keys = self.list("keys")?;
        for (id, _) in &keys {
            let name = format!("keys/{id}");
            if sha256(&self.place.get(&name, 0, 0).map_err(read_error(&name))?) != id.0 {
                return Err(damaged(&name, "its content does not match its name"));
            }
        }
        Ok(!keys.is_empty())
    }

    /// Reads a file that must exist and is not a pack: the configuration, an index or a snapshot.
    pub(crate) fn file<T: DeserializeOwned>(&mut self, name: &str) -> Result<T, Error> {
        let sealed = self.place.get(name, 0, 0).map_err(read_error(name))?;
        self.parse(name, sealed)
    }

    fn parse<T: DeserializeOwned>(&self, name: &str, mut sealed: Vec<u8>) -> Result<T, Error> {
        if sealed.len() as u64 > GET_BYTES_MAX {
            return Err(damaged(name, "it is too long"));
        }
        if name.split_once('/').is_some_and(|(_, digest)| hex::encode(sha256(&sealed)) != digest) {
            return Err(damaged(name, "its content does not match its name"));
        }
        let text = self
            .key
            .open(&mut sealed)
            .ok_or_else(|| damaged(name, "it was encrypted with another key, or changed"))?;
        let read = match text.split_first() {
            // A first byte of 2 means that the rest is compressed.
            Some((2, compressed)) => {
                zstd::Decoder::new(compressed).map_err(serde_json::Error::io).and_then(|decoder| {
                    serde_json::from_reader(BufReader::new(decoder.take(FILE_BYTES_MAX)))
                })
            }
            _ => serde_json::from_slice(text),
        };
        read.map_err(|error| damaged(name, &error.to_string()))
    }

    /// Reads a tree, and checks it against its digest.
    pub(crate) fn nodes(&mut self, id: &Id) -> Result<TreeNodes, Error> {
        let position = self.position(id)?;
        let (pack, blob) = self.locate(position)?;
        if u64::from(blob.plain) <= PART_BYTES {
            return TreeNodes::new(
                *id,
                Box::new(Cursor::new(self.blob(position, BlobKind::Tree)?)),
            );
        }
        let json = zstd::Decoder::with_buffer(Cursor::new(self.compressed(pack, &blob)?));
        TreeNodes::new(
            *id,
            Box::new(json.map_err(|error| damaged(&pack_name(&pack), &error.to_string()))?),
        )
    }

    /// Where a chunk or a tree is in the index.
    pub(crate) fn position(&self, id: &Id) -> Result<usize, Error> {
        self.index
            .position(id)
            .ok_or_else(|| damaged(&format!("blob {id}"), "it is not listed in any index"))
    }

    /// Reads a chunk or a tree, and checks it against its digest.
    pub(crate) fn blob(&mut self, position: usize, kind: BlobKind) -> Result<Vec<u8>, Error> {
        let (pack, blob) = self.locate(position)?;
        let name = pack_name(&pack);
        if blob.plain_length() > BLOB_BYTES_MAX {
            return Err(damaged(&name, "a blob in it is too long"));
        }
        let text = self.decrypted(pack, &name, &blob, kind)?;
        let plain = match blob.plain {
            0 => text,
            length => zstd::bulk::decompress(&text, length as usize)
                .map_err(|error| damaged(&name, &error.to_string()))?,
        };
        if blob.is(&sha256(&plain)) {
            Ok(plain)
        } else {
            Err(damaged(&name, "a blob in it does not match its digest"))
        }
    }

    /// Whether [`Repository::blob`] can read these blobs.
    pub(crate) fn fits_in_memory(&self, positions: &[usize]) -> bool {
        positions.iter().all(|position| {
            self.index.at(*position).is_some_and(|(_, blob)| blob.plain_length() <= BLOB_BYTES_MAX)
        })
    }

    pub(crate) fn locate(&self, position: usize) -> Result<(Id, Blob), Error> {
        self.index.at(position).ok_or_else(|| damaged("a blob", "its pack is not in the index"))
    }

    /// Reads a compressed blob and checks it against its digest, but leaves it compressed.
    fn compressed(&mut self, pack: Id, blob: &Blob) -> Result<Vec<u8>, Error> {
        let name = pack_name(&pack);
        let text = self.decrypted(pack, &name, blob, BlobKind::Tree)?;
        let id =
            unpacked_id(&text, blob.plain).map_err(|error| damaged(&name, &error.to_string()))?;
        if blob.is(&id.0) {
            Ok(text)
        } else {
            Err(damaged(&name, "a blob in it does not match its digest"))
        }
    }

    fn decrypted(
        &mut self,
        pack: Id,
        name: &str,
        blob: &Blob,
        kind: BlobKind,
    ) -> Result<Vec<u8>, Error> {
        let mut bytes = if u64::from(blob.length) <= PART_BYTES {
            self.window(pack, name, blob, kind)?
        } else {
            self.parts(name, blob)?
        };
        let length = self
            .key
            .open(&mut bytes)
            .ok_or_else(|| damaged(name, "a blob in it was changed"))?
            .len();
        bytes.drain(..NONCE_BYTES);
        bytes.truncate(length);
        Ok(bytes)
    }

    fn parts(&mut self, name: &str, blob: &Blob) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::new();
        let end = u64::from(blob.offset) + u64::from(blob.length);
        for from in (blob.offset.into()..end).step_by(PART_BYTES as usize) {
            let length = PART_BYTES.min(end - from);
            let part = self.place.get(name, from, length).map_err(read_error(name))?;
            if (part.len() as u64) < length {
                return Err(damaged(name, "it is too short"));
            }
            bytes.extend(part);
        }
        Ok(bytes)
    }

    /// Reads the stored bytes of a blob from its pack. The same request also fetches the
    /// neighbouring blobs if they are probably needed next, because each request takes time.
    fn window(
        &mut self,
        pack: Id,
        name: &str,
        blob: &Blob,
        kind: BlobKind,
    ) -> Result<Vec<u8>, Error> {
        let window = &mut self.windows[usize::from(kind == BlobKind::Tree)];
        let start = u64::from(blob.offset);
        let end = u64::from(blob.offset) + u64::from(blob.length);
        let last_end = window
            .as_ref()
            .filter(|last| last.pack == pack)
            .map(|last| last.from + last.bytes.len() as u64);
        let is_there = window.as_ref().is_some_and(|last| last.from <= start)
            && last_end.is_some_and(|last| end <= last);
        if !is_there {
            let is_next = last_end.is_some_and(|last| (start..=end).contains(&last))
                && end - start < NEAR / 2;
            let (before, after) = match kind {
                BlobKind::Tree => (NEAR, NEAR),
                BlobKind::Data => (0, if is_next { 4 * NEAR } else { 0 }),
            };
            // Free the old bytes before fetching the new ones.
            *window = None;
            let from = start.saturating_sub(before);
            let bytes = self.place.get(name, from, end + after - from).map_err(read_error(name))?;
            if from + (bytes.len() as u64) < end {
                return Err(damaged(name, "it is too short"));
            }
            *window = Some(Window { pack, from, bytes });
        }
        let window = window.as_ref().expect("it was just read");
        let offset = (start - window.from) as usize;
        Ok(window.bytes[offset..offset + blob.length as usize].to_vec())
    }
}

fn unpacked_id(compressed: &[u8], length: u32) -> io::Result<Id> {
    // One more byte, so that a blob that is too long has another digest.
    let mut plain =
        BufReader::new(zstd::Decoder::with_buffer(compressed)?.take(u64::from(length) + 1));
    let mut digest = digest::Context::new(&digest::SHA256);
    while !plain.fill_buf()?.is_empty() {
        digest.update(plain.buffer());
        plain.consume(plain.buffer().len());
    }
    Ok(digest.into())
}

/// Returns a function that wraps an I/O error of a `RepositoryStorage`, adding the action and the
/// name of the file.
pub(crate) fn place_error(
    action: &'static str,
    name: &str,
) -> impl FnOnce(std::io::Error) -> Error {
    move |source| Error::Place { action, name: name.to_owned(), source }
}

/// Like [`place_error`], for a file that must exist: its absence is damage.
pub(crate) fn read_error(name: &str) -> impl FnOnce(std::io::Error) -> Error {
    move |source| {
        if source.kind() == ErrorKind::NotFound {
            damaged(name, "it is missing")
        } else {
            place_error("read", name)(source)
        }
    }
}

pub(crate) fn pack_name(pack: &Id) -> String {
    format!("data/{:02x}/{pack}", pack.0[0])
}

pub(crate) fn damaged(name: &str, why: &str) -> Error {
    Error::Damaged { name: name.to_owned(), why: why.to_owned() }
}
