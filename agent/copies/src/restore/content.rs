//! Writes the chunks that a file lacks. Each block that has only zeros becomes a hole.

use super::list::Entry;
use crate::{
    Error,
    format::{BlobKind, Id},
    repository::{Repository, damaged},
    seal::sha256,
};
use rustix::{
    fs::{FallocateFlags, SeekFrom, fallocate, seek},
    io::Errno,
};
use std::{collections::HashSet, fs::File, io, ops::Range, os::unix::fs::FileExt};

/// The shortest hole on common file systems, in bytes.
pub(super) const BLOCK: u64 = 4096;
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
    for (offset, chunk) in
        entry.placed().filter(|(offset, chunk)| !chunk.is_there || offset + chunk.length > before)
    {
        let old =
            if offset < before { read(file, offset, chunk.length).map_err(failed)? } else { None };
        // An interrupted call may have written it.
        if !old.as_ref().map_or_else(|| zeros.contains(&chunk.id), |old| sha256(old) == chunk.id.0)
        {
            let new = repository.blob(repository.position(&chunk.id)?, BlobKind::Data)?;
            if new.len() as u64 != chunk.length {
                return Err(damaged(
                    &format!("blob {}", chunk.id),
                    "the index has another length for it",
                ));
            }
            if is_zero(&new) {
                zeros.insert(chunk.id);
            }
            replace(file, offset, old.as_deref(), &new).map_err(failed)?;
        }
        repository.place.has_processed(chunk.length);
        if old.is_some() {
            [offset, offset + chunk.length]
                .into_iter()
                .try_for_each(|edge| free_edge(file, edge, size))
                .map_err(failed)?;
        }
    }
    if size < before { free_edge(file, size, size).map_err(failed) } else { Ok(()) }
}

/// `None`: all of it is a hole.
fn read(file: &File, offset: u64, length: u64) -> io::Result<Option<Vec<u8>>> {
    if seek(file, SeekFrom::Data(offset))
        .map_or_else(|error| error == Errno::NXIO, |data| data >= offset + length)
    {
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
