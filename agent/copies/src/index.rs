//! The index lists the chunks in the repository and their locations. At 32 bytes per chunk, it is the crate's largest consumer of memory.

use crate::{
    Error,
    format::{Id, IndexPack},
};
use std::collections::BTreeSet;

/// The maximum number of chunks and trees in a repository. It limits the memory that the index needs.
pub(crate) const BLOBS_MAX: usize = 1_000_000;
/// New entries stay in `fresh` until there are this many. Then they move to `sorted`.
const FRESH_MAX: usize = 4096;

/// The first half of an id. These 128 bits are enough: the chance that two given chunks share them is only 1 in 2^128.
type Half = [u8; 16];

/// The location of a blob (a chunk or a tree) in its pack. A pack is a file of the repository that contains many blobs.
#[derive(Clone, Copy)]
pub(crate) struct Blob {
    half: Half,
    pack: u32,
    pub offset: u32,
    pub length: u32,
    /// Length before compression, 0 if it is not compressed.
    pub plain: u32,
}

impl Blob {
    /// Whether `digest` matches the id of this blob.
    pub(crate) fn is(&self, digest: &[u8; 32]) -> bool {
        digest.starts_with(&self.half)
    }
}

#[derive(Default)]
pub(crate) struct Index {
    packs: Vec<Id>,
    /// Sorted by `half`.
    sorted: Vec<Blob>,
    fresh: BTreeSet<Half>,
}

impl Index {
    /// Adds the packs of an index file. Call [`Index::sort`] after the last index file.
    pub(crate) fn load(&mut self, packs: Vec<IndexPack>) -> Result<(), Error> {
        for pack in packs {
            self.check_room(pack.blobs.len())?;
            let number = self.packs.len().try_into().map_err(|_| too_much())?;
            self.packs.push(pack.id);
            self.sorted.extend(pack.blobs.iter().map(|blob| Blob {
                half: half(&blob.id),
                pack: number,
                offset: blob.offset,
                length: blob.length,
                plain: blob.uncompressed_length,
            }));
        }
        Ok(())
    }

    pub(crate) fn sort(&mut self) {
        self.sorted.sort_unstable_by_key(|blob| blob.half);
        self.sorted.dedup_by_key(|blob| blob.half);
    }

    /// Records a new chunk or tree, so that it is not stored twice. Its location is not kept in memory, because the process that makes a
    /// copy never reads the blobs that it has written. Only the index file records the location.
    pub(crate) fn add(&mut self, id: &Id) -> Result<(), Error> {
        self.check_room(1)?;
        self.fresh.insert(half(id));
        if self.fresh.len() >= FRESH_MAX {
            let blob = |half| Blob { half, pack: u32::MAX, offset: 0, length: 0, plain: 0 };
            self.sorted.extend(std::mem::take(&mut self.fresh).into_iter().map(blob));
            self.sort();
        }
        Ok(())
    }

    pub(crate) fn has(&self, id: &Id) -> bool {
        self.fresh.contains(&half(id)) || self.position(id).is_some()
    }

    /// The position of this id in the sorted index. The position is valid until something is added.
    pub(crate) fn position(&self, id: &Id) -> Option<usize> {
        let half = half(id);
        self.sorted.binary_search_by_key(&half, |blob| blob.half).ok()
    }

    /// Returns the pack that contains the blob at this position of the index, and the blob's location in that pack. Returns `None` if this
    /// process wrote the blob.
    pub(crate) fn at(&self, position: usize) -> Option<(Id, Blob)> {
        let blob = self.sorted[position];
        Some((*self.packs.get(blob.pack as usize)?, blob))
    }

    /// A sort key that orders blobs by pack, and by offset within the pack.
    pub(crate) fn order(&self, position: usize) -> (u32, u32) {
        let blob = self.sorted[position];
        (blob.pack, blob.offset)
    }

    /// The packs that hold blobs, sorted by id, each with the offset at which its last blob ends.
    pub(crate) fn packs(&self) -> Vec<(Id, u64)> {
        let mut packs: Vec<(Id, u64)> = self.packs.iter().map(|id| (*id, 0)).collect();
        for blob in &self.sorted {
            if let Some((_, end)) = packs.get_mut(blob.pack as usize) {
                *end = (*end).max(u64::from(blob.offset) + u64::from(blob.length));
            }
        }
        packs.retain(|(_, end)| *end > 0);
        packs.sort_unstable_by_key(|(id, _)| id.0);
        packs
    }

    /// Number of chunks and trees.
    pub(crate) fn len(&self) -> usize {
        self.sorted.len() + self.fresh.len()
    }

    fn check_room(&self, more: usize) -> Result<(), Error> {
        if self.len() + more > BLOBS_MAX { Err(too_much()) } else { Ok(()) }
    }
}

fn too_much() -> Error {
    Error::TooMuch { what: "the number of chunks in the repository".to_owned(), limit: format!("{BLOBS_MAX}") }
}

fn half(id: &Id) -> Half {
    *id.0.first_chunk().expect("32 bytes are more than 16")
}
