//! Fetches the chunks that a restored file lacks, and writes them. Each block that has only zeros
//! becomes a hole. The repository stores many chunks together in one large file, called a *pack*.

use super::list::{Chunk, Entry};
use crate::{
    Error,
    format::Id,
    index::Blob,
    pieces::{PART_BYTES, digest_at},
    repository::{Prefetch, Repository, damaged},
};
use rustix::{
    fs::{Advice, FallocateFlags, SeekFrom, fadvise, fallocate, seek},
    io::Errno,
};
use std::{
    collections::HashSet, fs::File, io, iter::Peekable, num::NonZeroU64, ops::Range,
    os::unix::fs::FileExt,
};

/// The shortest hole on common file systems, in bytes.
pub(super) const BLOCK: u64 = 4096;
/// Each time this much of a file has been written, the kernel is asked to start flushing it.
const FLUSH_BYTES: u64 = 8 << 20;
/// One request fetches about this much of a longer file, if its chunks are stored consecutively.
const ROW_BYTES: u64 = 1 << 20;
static ZEROS: [u8; BLOCK as usize] = [0; BLOCK as usize];

/// Brings `file` to the size and content that `entry` describes, fetching only the chunks that the
/// file lacks. Blocks of zeros become holes. `failed` converts an error of the file.
///
/// `zeros` collects the chunks that are known to contain only zeros. Sparse files repeat these
/// chunks many times.
pub(super) fn write(
    repository: &mut Repository<'_>,
    zeros: &mut HashSet<Id>,
    file: &File,
    entry: &Entry,
    failed: &dyn Fn(io::Error) -> Error,
) -> Result<(), Error> {
    let old_size = file.metadata().map_err(failed)?.len();
    let size = entry.node.size;

    // The length comes first, because XFS allocates blocks ahead of a growing file, also where its
    // holes will be.
    if old_size != size {
        file.set_len(size).map_err(failed)?;
    }

    // Skip the chunks that an earlier restore is known to have written, unless the file is too
    // short to have them.
    let mut flushed = 0;
    let mut chunks = entry
        .placed()
        .filter(|(offset, chunk)| !chunk.is_there || offset + chunk.length > old_size)
        .peekable();
    while let Some((offset, chunk)) = chunks.next() {
        let mut end = offset + chunk.length;
        let has_old_data = offset < old_size && has_data(file, offset, chunk.length);

        // Check whether the file already has the chunk: an interrupted restore may have written it,
        // and a hole equals a chunk of zeros.
        let is_there = if has_old_data {
            has_chunk_at(file, offset, chunk).map_err(failed)?
        } else {
            zeros.contains(&chunk.id)
        };

        if !is_there {
            let (pack, first) = locate(repository, chunk)?;
            let mut blobs = vec![first];
            // For a long file, fetch the following chunks with the same request while they are
            // consecutive in the pack. For a short file, prefetch the neighbouring chunks instead,
            // which belong to other files.
            let fetches_run = size > ROW_BYTES && offset >= old_size;
            if fetches_run {
                end += extend_run(repository, &mut chunks, &mut blobs)?;
            }

            let nearby = if fetches_run { Prefetch::Nothing } else { Prefetch::Chunks };
            let mut writer = Writer {
                file,
                offset,
                old_size: has_old_data.then_some(size),
                is_zero: true,
                result: Ok(()),
            };
            let fetched = repository.stream(pack, &blobs, nearby, &mut |part| writer.push(part));

            // After an error, erase the unverified bytes, so that nobody mistakes them for restored
            // data. A later restore fetches these chunks again.
            fetched.inspect_err(|_| drop(punch(file, offset, end - offset)))?;
            writer.result.map_err(failed)?;
            if writer.is_zero {
                zeros.insert(chunk.id);
            }
        }
        repository.storage.has_processed(end - offset);

        if has_old_data {
            // Free the blocks at the chunk's two ends if they now hold only zeros.
            free_edge(file, offset, size).map_err(failed)?;
            free_edge(file, end, size).map_err(failed)?;
        }

        if end - flushed >= FLUSH_BYTES || end == size && size >= FLUSH_BYTES / 16 {
            // This starts to write the pages to the disk and does not wait, so that little is left
            // for the sync at the end.
            let _ = fadvise(file, flushed, NonZeroU64::new(end - flushed), Advice::DontNeed);
            flushed = end;
        }
    }

    if size < old_size { free_edge(file, size, size).map_err(failed) } else { Ok(()) }
}

/// Returns whether `file` already has the content of `chunk` at `offset`.
fn has_chunk_at(file: &File, offset: u64, chunk: &Chunk) -> io::Result<bool> {
    let mut buffer = vec![0; PART_BYTES.min(chunk.length as usize)];
    Ok(digest_at(file, offset, chunk.length as usize, &mut buffer)? == chunk.id)
}

/// Extends `run`, a list of chunks that lie back to back in one pack and are fetched with a single
/// request. Takes from `chunks` for as long as the next one directly follows the run. Returns how
/// many bytes of the restored file the added chunks cover.
fn extend_run<'c>(
    repository: &Repository<'_>,
    chunks: &mut Peekable<impl Iterator<Item = (u64, &'c Chunk)>>,
    run: &mut Vec<Blob>,
) -> Result<u64, Error> {
    let run_start = run[0].start();
    let mut added_bytes = 0;
    // A request should fetch about `ROW_BYTES`. Its last chunk may cross that mark, as long as the
    // total stays below twice as much.
    while let Some((_, next)) = chunks.peek()
        && let (_, blob) = locate(repository, next)?
        && blob.follows(&run[run.len() - 1])
        && blob.start() - run_start < ROW_BYTES
        && blob.end() - run_start < 2 * ROW_BYTES
    {
        run.push(blob);
        added_bytes += next.length;
        chunks.next();
    }
    Ok(added_bytes)
}

/// Returns the pack and the location of a chunk. Fails if the index has another length for it.
fn locate(repository: &Repository<'_>, chunk: &Chunk) -> Result<(Id, Blob), Error> {
    let (pack, blob) = repository.locate(repository.position(&chunk.id)?)?;
    if blob.plain_length() != chunk.length {
        return Err(damaged(&format!("blob {}", chunk.id), "its length does not match the index"));
    }
    Ok((pack, blob))
}

/// Writes chunks while they arrive.
struct Writer<'a> {
    file: &'a File,
    offset: u64,
    /// The file's size, if the range that is being written may contain old data, which must then be
    /// compared with the new data. `None` if the range is a hole.
    old_size: Option<u64>,
    /// Whether all bytes that have arrived so far are zeros.
    is_zero: bool,
    result: io::Result<()>,
}

impl Writer<'_> {
    /// Writes the next part. After an error, writes nothing more, and keeps the error in `result`.
    fn push(&mut self, part: &[u8]) {
        if self.result.is_ok() {
            self.result = self.write(part);
        }
        self.is_zero = self.is_zero && is_zero(part);
        self.offset += part.len() as u64;
    }

    /// Writes `new` at the current offset, changing only the blocks that differ.
    fn write(&self, new: &[u8]) -> io::Result<()> {
        let Writer { file, offset, .. } = *self;
        let Some(size) = self.old_size else { return replace(file, offset, None, new) };
        replace(file, offset, read(file, offset, new.len() as u64)?.as_deref(), new)?;
        free_edge(file, offset, size)
    }
}

/// Whether a range of the file may contain data, and is not just a hole.
fn has_data(file: &File, offset: u64, length: u64) -> bool {
    seek(file, SeekFrom::Data(offset))
        .map_or_else(|error| error != Errno::NXIO, |data| data < offset + length)
}

/// Reads a range of the file. Returns `None` if the whole range is a hole.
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

/// Writes `new` at `offset`, but skips the blocks that equal `old`, and turns blocks of zeros into
/// holes. `old` is the current content of the range, or `None` if the range is a hole.
fn replace(file: &File, offset: u64, old: Option<&[u8]>, new: &[u8]) -> io::Result<()> {
    let action = |block: Range<usize>| {
        let new_block = &new[block.clone()];
        let old_block = old.map_or(&ZEROS[..new_block.len()], |old| &old[block]);
        if new_block == old_block {
            Step::Keep
        } else if is_zero(new_block) {
            Step::Clear
        } else {
            Step::Write
        }
    };

    // Handle each run of blocks that need the same step with one system call.
    let mut steps =
        blocks(offset, new.len()).map(|block| (action(block.clone()), block)).peekable();
    while let Some((action, mut run)) = steps.next() {
        while let Some((_, next)) = steps.next_if(|(next, _)| *next == action) {
            run.end = next.end;
        }
        let run_offset = offset + run.start as u64;

        match action {
            Step::Keep => {}
            Step::Write => file.write_all_at(&new[run], run_offset)?,
            Step::Clear => {
                // If the file system cannot punch holes, write the zeros.
                let is_punched = punch(file, run_offset, run.len() as u64)?;
                if !is_punched {
                    file.write_all_at(&new[run], run_offset)?;
                }
            }
        }
    }
    Ok(())
}

/// Turns the block that contains the offset `edge` into a hole if the block has only zeros. `size`
/// is the file's size. A block that two chunks share is zeroed in two parts, and neither part frees
/// it.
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

/// Splits `length` bytes at file offset `offset` along the file's block boundaries. The returned
/// ranges are relative to `offset`.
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
