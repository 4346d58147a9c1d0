//! Reads a repository. Blobs (chunks and trees) are stored together in large files, called packs. The configuration, indexes and snapshots
//! are separate files.

use crate::{
    Error, GET_BYTES_MAX, Place, Secret,
    format::{BlobKind, Config, Id, IndexFile, SnapshotFile, Tree},
    index::{Blob, Index},
    seal::{Key, sha256},
};
use serde::de::DeserializeOwned;
use std::io::{BufReader, ErrorKind, Read};

/// The maximum size of one chunk or tree before compression. A tree of this size lists about 150,000 files.
pub(crate) const BLOB_BYTES_MAX: usize = 64 << 20;
/// The maximum size of one chunk or tree as it is stored in its pack.
pub(crate) const SEALED_BYTES_MAX: u64 = GET_BYTES_MAX - 2 * NEAR;
/// The maximum size of an index or snapshot after decompression.
const FILE_BYTES_MAX: u64 = 128 << 20;
/// How many extra bytes are read before and after a tree. The trees of neighbouring folders are stored there.
const NEAR: u64 = 256 << 10;

pub(crate) struct Repository<'a> {
    pub place: &'a mut dyn Place,
    pub key: Key,
    pub index: Index,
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
    pub(crate) fn open(place: &'a mut dyn Place, secret: &Secret) -> Result<Repository<'a>, Error> {
        let mut repository = Repository { place, key: secret.key(), index: Index::default(), windows: [None, None] };
        let config: Config = repository.file("config")?;
        if config.version == 2 {
            Ok(repository)
        } else {
            Err(damaged("config", &format!("it has version {} of the format, not 2", config.version)))
        }
    }

    /// `skips_damage`: leave out the index files that are damaged. Their blobs then count as missing.
    pub(crate) fn load_index(&mut self, skips_damage: bool) -> Result<(), Error> {
        for name in self.list("index")? {
            match self.file::<IndexFile>(&name) {
                Err(Error::Damaged { .. }) if skips_damage => {}
                file => self.index.load(file?.packs)?,
            }
        }
        self.index.sort();
        Ok(())
    }

    /// Checks that each pack of the index exists and is long enough. Does not read the packs' content.
    pub(crate) fn check_packs(&mut self) -> Result<(), Error> {
        // List one subfolder at a time, because a place limits the length of a list.
        for packs in self.index.packs().chunk_by(|one, other| one.0.0[0] == other.0.0[0]) {
            let folder = format!("data/{:02x}", packs[0].0.0[0]);
            let listed = self.place.list(&folder).map_err(place_error("list", &folder))?;
            for (pack, end) in packs {
                let name = pack_name(pack);
                let is_whole = match listed.iter().find(|(other, _)| *other == name) {
                    Some((_, length)) => length >= end,
                    // A node with an older release lists no packs, so ask for the pack itself.
                    None => !self.place.get(&name, end - 1, 1).map_err(read_error(&name))?.is_empty(),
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
        for name in self.list("snapshots")? {
            let id = name.trim_start_matches("snapshots/").to_owned().try_into().map_err(|_| damaged(&name, "its name is not a digest"))?;
            snapshots.push((id, self.file(&name)?));
        }
        snapshots.sort_by_key(|(_, snapshot): &(Id, SnapshotFile)| snapshot.time);
        Ok(snapshots)
    }

    pub(crate) fn snapshot(&mut self, id: &str) -> Result<SnapshotFile, Error> {
        let name = format!("snapshots/{id}");
        match crate::is_name(&name).then(|| self.file(&name)) {
            Some(Err(Error::Place { source, .. })) if source.kind() == ErrorKind::NotFound => Err(Error::Missing(format!("snapshot {id}"))),
            Some(result) => result,
            None => Err(Error::Missing(format!("snapshot {id}"))),
        }
    }

    fn list(&mut self, folder: &str) -> Result<Vec<String>, Error> {
        let files = self.place.list(folder).map_err(place_error("list", folder))?;
        Ok(files.into_iter().map(|(name, _)| name).filter(|name| crate::is_name(name)).collect())
    }

    /// Reads a file that is not a pack: the configuration, an index or a snapshot.
    fn file<T: DeserializeOwned>(&mut self, name: &str) -> Result<T, Error> {
        let mut sealed = self.place.get(name, 0, 0).map_err(place_error("read", name))?;
        if sealed.len() as u64 > GET_BYTES_MAX {
            return Err(damaged(name, "it is too long"));
        }
        if name.split_once('/').is_some_and(|(_, digest)| hex::encode(sha256(&sealed)) != digest) {
            return Err(damaged(name, "its content does not match its name"));
        }
        let text = self.key.open(&mut sealed).ok_or_else(|| damaged(name, "it was encrypted with another key, or changed"))?;
        let read = match text.split_first() {
            // A first byte of 2 means that the rest is compressed.
            Some((2, compressed)) => zstd::Decoder::new(compressed)
                .map_err(serde_json::Error::io)
                .and_then(|decoder| serde_json::from_reader(BufReader::new(decoder.take(FILE_BYTES_MAX)))),
            _ => serde_json::from_slice(text),
        };
        read.map_err(|error| damaged(name, &error.to_string()))
    }

    pub(crate) fn tree(&mut self, id: &Id) -> Result<Tree, Error> {
        serde_json::from_slice(&self.tree_json(id)?).map_err(|error| damaged(&format!("tree {id}"), &error.to_string()))
    }

    pub(crate) fn tree_json(&mut self, id: &Id) -> Result<Vec<u8>, Error> {
        let position = self.position(id)?;
        self.blob(position, BlobKind::Tree)
    }

    /// Where a chunk or a tree is in the index.
    pub(crate) fn position(&self, id: &Id) -> Result<usize, Error> {
        self.index.position(id).ok_or_else(|| damaged(&format!("blob {id}"), "it is not listed in any index"))
    }

    /// Reads a chunk or a tree, and checks it against its digest.
    pub(crate) fn blob(&mut self, position: usize, kind: BlobKind) -> Result<Vec<u8>, Error> {
        let (pack, blob) = self.index.at(position).ok_or_else(|| damaged("a blob", "its pack is not in the index"))?;
        let name = pack_name(&pack);
        if blob.plain as usize > BLOB_BYTES_MAX || u64::from(blob.length) > SEALED_BYTES_MAX {
            return Err(damaged(&name, "a blob in it is too long"));
        }
        let mut sealed = self.window(pack, &name, &blob, kind)?;
        let text = self.key.open(&mut sealed).ok_or_else(|| damaged(&name, "a blob in it was changed"))?;
        let plain = match blob.plain {
            0 => text.to_vec(),
            length => zstd::bulk::decompress(text, length as usize).map_err(|error| damaged(&name, &error.to_string()))?,
        };
        if blob.is(&sha256(&plain)) { Ok(plain) } else { Err(damaged(&name, "a blob in it does not match its digest")) }
    }

    /// Reads the stored bytes of a blob from its pack. The same request also fetches the neighbouring blobs if they are probably needed
    /// next, because each request takes time.
    fn window(&mut self, pack: Id, name: &str, blob: &Blob, kind: BlobKind) -> Result<Vec<u8>, Error> {
        let window = &mut self.windows[usize::from(kind == BlobKind::Tree)];
        let (start, end) = (u64::from(blob.offset), u64::from(blob.offset) + u64::from(blob.length));
        let last_end = window.as_ref().filter(|last| last.pack == pack).map(|last| last.from + last.bytes.len() as u64);
        let is_there = window.as_ref().is_some_and(|last| last.from <= start) && last_end.is_some_and(|last| end <= last);
        if !is_there {
            let is_next = last_end.is_some_and(|last| (start..=end).contains(&last)) && end - start < NEAR / 2;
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

/// Returns a function that wraps an I/O error of a `Place`, adding the action and the name of the file.
pub(crate) fn place_error(action: &'static str, name: &str) -> impl FnOnce(std::io::Error) -> Error {
    move |source| Error::Place { action, name: name.to_owned(), source }
}

/// Like [`place_error`], for a pack. The index names the pack, so its absence is damage.
fn read_error(name: &str) -> impl FnOnce(std::io::Error) -> Error {
    move |source| if source.kind() == ErrorKind::NotFound { damaged(name, "it is missing") } else { place_error("read", name)(source) }
}

pub(crate) fn pack_name(pack: &Id) -> String {
    format!("data/{:02x}/{pack}", pack.0[0])
}

pub(crate) fn damaged(name: &str, why: &str) -> Error {
    Error::Damaged { name: name.to_owned(), why: why.to_owned() }
}
