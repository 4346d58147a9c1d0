//! Finds out whether a snapshot fits on the disk, before a restore writes anything.
//!
//! Files are restored in chunks. A chunk's *span* is the most disk space that it can take, in
//! bytes. It may take less, because blocks of zeros become holes.

use super::{
    content::{BLOCK, blocks, is_zero},
    list::{Entry, List},
};
use crate::{
    Error,
    format::{BlobKind, Id, NodeKind},
    index::Blob,
    repository::Repository,
};
use std::{
    collections::HashSet,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// Returns an upper bound for the disk space that restoring `entry` needs, not counting the parts
/// that an earlier restore has already written.
pub(super) fn missing_bytes_max(entry: &Entry) -> u64 {
    let folder = if entry.node.kind == NodeKind::Dir && !entry.is_there { BLOCK } else { 0 };
    folder + missing_spans(entry).map(|(_, _, span)| span).sum::<u64>()
}

/// Checks, before anything is written, that restoring the files in `list` makes the folder `data`
/// grow by at most `free_bytes`. Fails with `NoRoom` otherwise.
///
/// A snapshot does not say where the holes of its files are. So this starts with a lower and an
/// upper bound for the size. If the upper bound fits, or the lower bound does not, the answer is
/// clear. Otherwise it downloads and measures chunks until the answer is clear.
pub(super) fn check(
    repository: &mut Repository<'_>,
    list: &List,
    data: &Path,
    free_bytes: u64,
) -> Result<(), Error> {
    // The bounds are for the folder's total size after the restore. So the space that it takes now
    // counts as available too.
    let used = used(data);
    let available = free_bytes.saturating_add(used);
    let (mut lower_bound, mut upper_bound) = bounds(repository, list, data)?;

    // Narrow the bounds by measuring chunks, until it is certain whether the snapshot fits.
    let mut entries = list.read()?;
    // Sparse files repeat chunks of zeros many times, so remember those and fetch each only once.
    let mut zeros = HashSet::new();
    while (lower_bound..upper_bound).contains(&available)
        && let Some(entry) = entries.next_entry()?
    {
        // Go through the file's chunks that no earlier restore has written.
        for (offset, id, span) in missing_spans(&entry) {
            // So far, this chunk adds `assumed` to the lower bound, and `span` to the upper bound.
            let assumed = estimated_minimum(repository, id, span);
            if assumed == span || !(lower_bound..upper_bound).contains(&available) {
                continue;
            }
            let measured = if zeros.contains(id) { 0 } else { measure(repository, id, offset)? };
            if measured == 0 {
                zeros.insert(*id);
            }
            // In both bounds, replace the chunk's estimate with its measured size.
            let measured = measured.min(span);
            lower_bound = lower_bound - assumed + measured;
            upper_bound = upper_bound - span + measured;
        }
    }

    if lower_bound > available {
        Err(Error::NoRoom { needed: lower_bound - used, room: free_bytes })
    } else {
        Ok(())
    }
}

/// Returns a lower and an upper bound for the disk space that the target folder `data` takes after
/// the restore. `list` has an entry for each file and folder to restore.
fn bounds(repository: &Repository<'_>, list: &List, data: &Path) -> Result<(u64, u64), Error> {
    let mut entries = list.read()?;
    let mut path = PathBuf::new();
    let mut lower_bound = 0;
    let mut upper_bound = 0;

    // Skip the first entry, which is the folder `data` itself.
    entries.read_root_entry()?;
    while let Some(entry) = entries.next_entry()? {
        // The entries come depth first, so the previous path begins with this entry's parent.
        path = path.iter().take(entry.depth - 1).chain([entry.name()]).collect();

        // New folders and present chunks need no estimate, so they count for both bounds.
        let known = known_space(&entry, data, &path);
        lower_bound += known;
        upper_bound += known;
        // A missing chunk takes at most its span. Zeros compress to almost nothing, so its
        // compressed length is about the least that it takes.
        for (_offset, id, span) in missing_spans(&entry) {
            lower_bound += estimated_minimum(repository, id, span);
            upper_bound += span;
        }
    }
    Ok((lower_bound, upper_bound))
}

/// Returns the part of the disk space for `entry` that needs no estimate. For a folder that does
/// not exist yet, that is one block. For a file, it is the space of the chunks that an earlier
/// restore has written already. The file is at `path` in the target folder `data`.
fn known_space(entry: &Entry, data: &Path, path: &Path) -> u64 {
    let present_bytes: u64 = present_spans(entry).map(|(_offset, _id, span)| span).sum();
    if present_bytes == 0 {
        let is_new_folder = entry.node.kind == NodeKind::Dir && !entry.is_there;
        return if is_new_folder { BLOCK } else { 0 };
    }

    // The present chunks may contain holes, and so take less space than their length. Ask the file
    // system what the file takes, and subtract the ranges that the restore will overwrite.
    let Ok(metadata) = fs::symlink_metadata(data.join(path)) else { return 0 };
    let allocated_bytes = metadata.blocks() * 512;
    // A missing chunk overwrites only the part of its span that lies within the existing file.
    let overwritten_bytes = missing_spans(entry)
        .map(|(offset, _id, span)| span.min(metadata.len().saturating_sub(offset)))
        .sum();
    // The present chunks cannot take more than their spans.
    present_bytes.min(allocated_bytes.saturating_sub(overwritten_bytes))
}

/// Like [`spans`], for the chunks that are already on the disk.
fn present_spans(entry: &Entry) -> impl Iterator<Item = (u64, &Id, u64)> {
    spans(entry, true)
}

/// Like [`spans`], for the chunks that the restore must write.
fn missing_spans(entry: &Entry) -> impl Iterator<Item = (u64, &Id, u64)> {
    spans(entry, false)
}

/// Yields the chunks of an entry that are present (`is_there`) or missing. Each item has the
/// chunk's offset, its id, and its span: the total size of the blocks that begin in the chunk. A
/// further hard link to a file yields nothing.
fn spans(entry: &Entry, is_there: bool) -> impl Iterator<Item = (u64, &Id, u64)> {
    let chunks = entry
        .placed()
        .filter(move |(_, chunk)| entry.first.is_none() && chunk.is_there == is_there);
    chunks.map(|(offset, chunk)| {
        (
            offset,
            &chunk.id,
            (offset + chunk.length).next_multiple_of(BLOCK) - offset.next_multiple_of(BLOCK),
        )
    })
}

/// Estimates the least disk space that a restored chunk takes. `span` is the most that it can take.
///
/// Blocks of zeros become holes and compress to almost nothing, so the estimate is the compressed
/// length. A chunk that is stored uncompressed, or spans at most one block, is assumed to have no
/// holes. Returns 0 for a chunk that is not in the index.
fn estimated_minimum(repository: &Repository<'_>, id: &Id, span: u64) -> u64 {
    match stored(repository, id) {
        Ok(blob) if blob.uncompressed_length == 0 || span <= BLOCK => span,
        Ok(blob) => span.min(u64::from(blob.length) / BLOCK * BLOCK),
        Err(_) => 0,
    }
}

/// Fetches a chunk, and returns the disk space that its non-zero blocks take at file offset
/// `offset`.
fn measure(repository: &mut Repository<'_>, id: &Id, offset: u64) -> Result<u64, Error> {
    match repository.position(id).and_then(|position| repository.blob(position, BlobKind::Data)) {
        Ok(bytes) => Ok(blocks(offset, bytes.len())
            .filter(|block| !is_zero(&bytes[block.clone()]))
            .count() as u64
            * BLOCK),
        // The damage is reported when the chunk's file is written.
        Err(Error::Damaged { .. }) => Ok(0),
        Err(error) => Err(error),
    }
}

/// Looks up a chunk in the index.
pub(super) fn stored(repository: &Repository<'_>, id: &Id) -> Result<Blob, Error> {
    repository.locate(repository.position(id)?).map(|(_, blob)| blob)
}

/// The bytes that the content of a folder takes on its disk.
fn used(folder: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => metadata.blocks() * 512 + used(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512 / metadata.nlink().max(1),
        Err(_) => 0,
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(bytes).sum()
}
