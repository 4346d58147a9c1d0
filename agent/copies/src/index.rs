//! The index lists the chunks in the repository and their locations. At 32 bytes per chunk, it is
//! the crate's largest consumer of memory.

use crate::{
    format::{Id, IndexPack},
    seal::{NONCE_BYTES, TAG_BYTES},
};
use std::collections::BTreeSet;

/// New ids collect in `Index::fresh` until there are a sixteenth as many as in `Index::sorted`, but
/// at least `FRESH_MIN` and at most `FRESH_MAX`. Then they are merged into `sorted`.
const FRESH_MIN: usize = 1024;
const FRESH_MAX: usize = 16_384;

/// The first half of an id. These 128 bits are enough: the chance that two given chunks share them
/// is only 1 in 2^128.
type IdPrefix = [u8; 16];

/// The location of a blob (a chunk or a tree) in its pack. A pack is a file of the repository that
/// contains many blobs.
#[derive(Clone, Copy)]
pub(crate) struct Blob {
    prefix: IdPrefix,
    /// The pack's position in `Index::packs`, or `u32::MAX` if this process wrote the blob.
    pack: u32,
    pub offset: u32,
    pub length: u32,
    /// Length before compression, 0 if it is not compressed.
    pub uncompressed_length: u32,
}

impl Blob {
    pub(crate) fn start(&self) -> u64 {
        self.offset.into()
    }

    pub(crate) fn end(&self) -> u64 {
        self.start() + u64::from(self.length)
    }

    /// Whether this blob begins exactly where `other` ends, in the same pack.
    pub(crate) fn follows(&self, other: &Blob) -> bool {
        self.pack == other.pack && self.start() == other.end()
    }

    /// The length of the chunk or tree after decryption and decompression.
    pub(crate) fn plain_length(&self) -> u64 {
        if self.uncompressed_length > 0 {
            self.uncompressed_length.into()
        } else {
            u64::from(self.length).saturating_sub((NONCE_BYTES + TAG_BYTES) as u64)
        }
    }

    /// Whether `digest` matches the id of this blob.
    pub(crate) fn is(&self, digest: &[u8; 32]) -> bool {
        digest.starts_with(&self.prefix)
    }
}

#[derive(Default)]
pub(crate) struct Index {
    packs: Vec<Id>,
    /// Sorted by `prefix`.
    sorted: Vec<Blob>,
    /// The blobs that this process has recently added, and that are not in `sorted` yet.
    fresh: BTreeSet<IdPrefix>,
}

impl Index {
    /// Adds the blobs (chunks and trees) of the `packs` that one index file lists. Call
    /// [`Index::sort`] after the last index file, and before any lookup.
    pub(crate) fn load(&mut self, packs: Vec<IndexPack>) {
        for pack in packs {
            let pack_number = self.packs.len() as u32;
            self.packs.push(pack.id);
            self.sorted.extend(pack.blobs.iter().map(|blob| Blob {
                prefix: id_prefix(&blob.id),
                pack: pack_number,
                offset: blob.offset,
                length: blob.length,
                uncompressed_length: blob.uncompressed_length,
            }));
        }
    }

    /// Sorts the loaded blobs by id for binary search, and removes duplicates.
    pub(crate) fn sort(&mut self) {
        // A pack that two index files list appears twice in `self.packs`. Sorting by pack as well
        // makes `dedup` keep the first of the two for all its blobs, so that they count as one
        // pack.
        self.sorted.sort_unstable_by_key(|blob| (u128::from_be_bytes(blob.prefix), blob.pack));
        self.sorted.dedup_by_key(|blob| blob.prefix);
    }

    /// Records a new chunk or tree, so that it is not stored twice. Its location is not kept in
    /// memory, because the process that makes a backup never reads the blobs that it has written.
    pub(crate) fn add(&mut self, id: &Id) {
        // Inserting into the sorted list is slow, so new ids first collect in the set `fresh`.
        self.fresh.insert(id_prefix(id));
        if self.fresh.len() >= (self.sorted.len() / 16).clamp(FRESH_MIN, FRESH_MAX) {
            self.merge_fresh();
        }
    }

    /// Merges the recently added chunk ids (the ordered set `fresh`) into the list `sorted`, in
    /// place. Fills the enlarged list from its end, so that each entry moves only once.
    fn merge_fresh(&mut self) {
        // Only a `prefix` of each id is stored. For a new chunk, the index records only that it
        // exists, so its location is a dummy.
        let without_location =
            |prefix| Blob { prefix, pack: u32::MAX, offset: 0, length: 0, uncompressed_length: 0 };
        let mut unmoved_end = self.sorted.len();
        let mut free_slots = self.fresh.len();
        self.sorted.resize(unmoved_end + free_slots, without_location(IdPrefix::default()));

        for prefix in std::mem::take(&mut self.fresh).into_iter().rev() {
            // Shift the greater entries past all free slots, and put this id just before them.
            let first_greater =
                self.sorted[..unmoved_end].partition_point(|blob| blob.prefix < prefix);
            self.sorted.copy_within(first_greater..unmoved_end, first_greater + free_slots);
            free_slots -= 1;
            self.sorted[first_greater + free_slots] = without_location(prefix);
            unmoved_end = first_greater;
        }
    }

    pub(crate) fn has(&self, id: &Id) -> bool {
        self.fresh.contains(&id_prefix(id)) || self.position(id).is_some()
    }

    /// The position of this id in the sorted index. The position is valid until something is added.
    pub(crate) fn position(&self, id: &Id) -> Option<usize> {
        let prefix = id_prefix(id);
        self.sorted.binary_search_by_key(&prefix, |blob| blob.prefix).ok()
    }

    /// Returns the pack that contains the blob at this position of the index, and the blob's
    /// location in that pack. Returns `None` if this process wrote the blob.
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
                *end = (*end).max(blob.end());
            }
        }
        packs.retain(|(_, end)| *end > 0);
        packs.sort_unstable_by_key(|(id, _)| id.0);
        packs
    }

    /// Returns the packs that the index files list. A pack appears once for each time it is listed.
    pub(crate) fn listed_packs(&self) -> &[Id] {
        &self.packs
    }

    /// Number of chunks and trees.
    pub(crate) fn len(&self) -> usize {
        self.sorted.len() + self.fresh.len()
    }
}

fn id_prefix(id: &Id) -> IdPrefix {
    *id.0.first_chunk().expect("32 bytes are more than 16")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seal::sha256;

    #[test]
    fn more_than_a_million_chunks_are_found_again() {
        let mut index = Index::default();
        let id = |number: u32| Id(sha256(&number.to_le_bytes()));
        (0..1_050_000).for_each(|number| index.add(&id(number)));
        assert!(
            index.len() == 1_050_000
                && index.sorted.is_sorted_by(|one, next| one.prefix < next.prefix)
        );
        assert!(
            (0..1_100_000).step_by(97).all(|number| index.has(&id(number)) == (number < 1_050_000))
        );
    }
}
