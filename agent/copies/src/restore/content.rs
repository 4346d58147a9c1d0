//! Writes the chunks that a file lacks. Each block that has only zeros becomes a hole.

use super::list::{Chunk, Entry};
use crate::{
    Error,
    format::Id,
    index::Blob,
    pieces::{PART_BYTES, digest_at},
    repository::{Nearby, Repository, damaged},
};
use rustix::{
    fs::{Advice, FallocateFlags, SeekFrom, fadvise, fallocate, seek},
    io::Errno,
};
use std::{collections::HashSet, fs::File, io, num::NonZeroU64, ops::Range, os::unix::fs::FileExt};

/// The shortest hole on common file systems, in bytes.
pub(super) const BLOCK: u64 = 4096;
/// How much of a file is written before the disk is set to work on it.
const FLUSH_BYTES: u64 = 8 << 20;
/// One request fetches about this much of a longer file, if its chunks are stored in a row.
const ROW_BYTES: u64 = 1 << 20;
static ZEROS: [u8; BLOCK as usize] = [0; BLOCK as usize];

/// `zeros`: the chunks that are known to have only zeros. Sparse files repeat them many times.
pub(super) fn write(
    repository: &mut Repository<'_>,
    zeros: &mut HashSet<Id>,
    file: &File,
    entry: &Entry,
    failed: &dyn Fn(io::Error) -> Error,
) -> Result<(), Error> {
    let before = file.metadata().map_err(failed)?.len();
    let size = entry.node.size;
    // The length comes first, because XFS allocates blocks ahead of a growing file, also where its
    // holes will be.
    if before != size {
        file.set_len(size).map_err(failed)?;
    }
    let mut flushed = 0;
    let mut chunks = entry
        .placed()
        .filter(|(offset, chunk)| !chunk.is_there || offset + chunk.length > before)
        .peekable();
    while let Some((offset, chunk)) = chunks.next() {
        let mut end = offset + chunk.length;
        let has_old = offset < before && has_data(file, offset, chunk.length);
        // An interrupted call may have written it.
        let is_there = if has_old {
            let mut buffer = vec![0; PART_BYTES.min(chunk.length as usize)];
            digest_at(file, offset, chunk.length as usize, &mut buffer).map_err(failed)? == chunk.id
        } else {
            zeros.contains(&chunk.id)
        };
        if !is_there {
            let (pack, first) = locate(repository, chunk)?;
            let mut row = vec![first];
            // The neighbours of a short file are other files. Those of a long one are known.
            let is_known = size > ROW_BYTES && offset >= before;
            while is_known
                && let Some((_, next)) = chunks.peek()
                && let (_, blob) = locate(repository, next)?
                && blob.follows(&row[row.len() - 1])
                && blob.start() - first.start() < ROW_BYTES
                && blob.end() - first.start() < 2 * ROW_BYTES
            {
                row.push(blob);
                end += next.length;
                chunks.next();
            }
            let nearby = if is_known { Nearby::Nothing } else { Nearby::Chunks };
            let mut writer = Writer {
                file,
                offset,
                old_size: has_old.then_some(size),
                is_zero: true,
                result: Ok(()),
            };
            let fetched = repository.stream(pack, &row, nearby, &mut |part| writer.push(part));
            // The chunks are not marked, so no later call relies on these bytes. Nor shall a
            // person.
            fetched.inspect_err(|_| drop(punch(file, offset, end - offset)))?;
            writer.result.map_err(failed)?;
            if writer.is_zero {
                zeros.insert(chunk.id);
            }
        }
        repository.place.has_processed(end - offset);
        if has_old {
            [offset, end]
                .into_iter()
                .try_for_each(|edge| free_edge(file, edge, size))
                .map_err(failed)?;
        }
        if end - flushed >= FLUSH_BYTES || end == size && size >= FLUSH_BYTES / 16 {
            // This starts to write the pages to the disk and does not wait, so that little is left
            // for the sync at the end.
            let _ = fadvise(file, flushed, NonZeroU64::new(end - flushed), Advice::DontNeed);
            flushed = end;
        }
    }
    if size < before { free_edge(file, size, size).map_err(failed) } else { Ok(()) }
}

fn locate(repository: &Repository<'_>, chunk: &Chunk) -> Result<(Id, Blob), Error> {
    let (pack, blob) = repository.locate(repository.position(&chunk.id)?)?;
    if blob.plain_length() != chunk.length {
        return Err(damaged(&format!("blob {}", chunk.id), "the index has another length for it"));
    }
    Ok((pack, blob))
}

/// Writes chunks while they arrive.
struct Writer<'a> {
    file: &'a File,
    offset: u64,
    /// The file's size, unless the place of the chunks is a hole.
    old_size: Option<u64>,
    /// All parts so far have only zeros.
    is_zero: bool,
    result: io::Result<()>,
}

impl Writer<'_> {
    fn push(&mut self, part: &[u8]) {
        if self.result.is_ok() {
            self.result = self.write(part);
        }
        self.is_zero = self.is_zero && is_zero(part);
        self.offset += part.len() as u64;
    }

    fn write(&self, new: &[u8]) -> io::Result<()> {
        let Writer { file, offset, .. } = *self;
        let Some(size) = self.old_size else { return replace(file, offset, None, new) };
        replace(file, offset, read(file, offset, new.len() as u64)?.as_deref(), new)?;
        free_edge(file, offset, size)
    }
}

fn has_data(file: &File, offset: u64, length: u64) -> bool {
    seek(file, SeekFrom::Data(offset))
        .map_or_else(|error| error != Errno::NXIO, |data| data < offset + length)
}

/// `None`: all of it is a hole.
fn read(file: &File, offset: u64, length: u64) -> io::Result<Option<Vec<u8>>> {
    if !has_data(file, offset, length) {
        return Ok(None);
    }
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, offset).map(|()| Some(bytes))
}

#[derive(PartialEq)]
enum Step {
    Keep,
    Clear,
    Write,
}

/// Changes the blocks that differ. `old`: as from [`read`].
fn replace(file: &File, offset: u64, old: Option<&[u8]>, new: &[u8]) -> io::Result<()> {
    let step = |block: Range<usize>| match &new[block.clone()] {
        new if new == old.map_or(&ZEROS[..new.len()], |old| &old[block]) => Step::Keep,
        new if is_zero(new) => Step::Clear,
        _ => Step::Write,
    };
    let mut steps = blocks(offset, new.len()).map(|block| (step(block.clone()), block)).peekable();
    while let Some((step, mut run)) = steps.next() {
        while let Some((_, next)) = steps.next_if(|(next, _)| *next == step) {
            run.end = next.end;
        }
        let at = offset + run.start as u64;
        if step == Step::Write || step == Step::Clear && !punch(file, at, run.len() as u64)? {
            file.write_all_at(&new[run], at)?;
        }
    }
    Ok(())
}

/// A block in which a chunk ends is cleared in parts, which does not free it.
fn free_edge(file: &File, edge: u64, size: u64) -> io::Result<()> {
    let start = edge / BLOCK * BLOCK;
    if start != edge
        && read(file, start, BLOCK.min(size - start))?.is_some_and(|block| is_zero(&block))
    {
        punch(file, start, BLOCK)?;
    }
    Ok(())
}

/// Makes a hole. Returns false if the file system cannot.
fn punch(file: &File, offset: u64, length: u64) -> io::Result<bool> {
    match fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length) {
        Err(Errno::OPNOTSUPP) => Ok(false),
        punched => Ok(punched.map(|()| true)?),
    }
}

/// Divides a chunk where the blocks of its file end.
pub(super) fn blocks(offset: u64, length: usize) -> impl Iterator<Item = Range<usize>> {
    let block = BLOCK as usize;
    let lead = (offset % BLOCK) as usize;
    (0..lead + length)
        .step_by(block)
        .map(move |start| start.saturating_sub(lead)..length.min(start + block - lead))
}

pub(super) fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(ZEROS.len()).all(|part| *part == ZEROS[..part.len()])
}
