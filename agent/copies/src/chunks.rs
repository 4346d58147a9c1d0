//! Cuts files into chunks at positions that depend on the content, so that an insertion does not
//! change the chunks that follow it.

use crate::{
    Error,
    format::Id,
    pieces::{FilePiece, Fingerprints},
};
use fastcdc::v2020::{Normalization, cut_gear, get_gear_with_seed, select_masks};
use std::{borrow::Cow, fs::File, io, ops::Range, os::unix::fs::FileExt};

/// Average lengths of chunks. Databases need short chunks: if 1% of a database's pages change, and
/// these pages are scattered, three quarters of all large chunks change.
const LARGE: usize = 1 << 20;
const MEDIUM: usize = 256 << 10;
const SMALL: usize = 64 << 10;
/// If the repository has more chunks than this, databases get chunks of medium length. If it has
/// twice as many, they get large chunks.
const SMALL_CHUNKS_MAX: usize = 200_000;
/// A file that would have more chunks than this gets longer chunks, because each chunk needs
/// memory. An existing file is cut into longer chunks only once it has grown to twice this number
/// of chunks.
const FILE_CHUNKS: u64 = 100_000;

pub(crate) struct Chunker {
    gear: (Cow<'static, [u64]>, Cow<'static, [u64]>),
    /// Holds two chunks of the maximum length.
    buffer: Vec<u8>,
    pub fingerprints: Fingerprints,
}

impl Chunker {
    pub(crate) fn new(seed: u64) -> Chunker {
        Chunker {
            gear: get_gear_with_seed(seed),
            buffer: vec![0; 4 * LARGE],
            fingerprints: Fingerprints::new(),
        }
    }

    /// Chooses the average chunk length for a file. `old` is the file's content in the last copy.
    /// `is_changed` says whether the content has changed since that copy. `chunks` is the number of
    /// chunks in the repository.
    pub(crate) fn average(
        file: &File,
        old: Option<&[FilePiece]>,
        is_changed: bool,
        chunks: usize,
    ) -> io::Result<usize> {
        let bytes = file.metadata()?.len();
        if let Some(average) = old.and_then(Chunker::old_average)
            // Keep the old chunk length, because with a different length the whole file would be
            // stored again.
            && (average == LARGE && !is_changed || average < LARGE && bytes / average as u64 <= 2 * FILE_CHUNKS)
        {
            return Ok(average);
        }
        let mut start = [0; 40];
        let length = file.read_at(&mut start, 0)?;
        let is_database = old.is_some_and(|_| is_changed) || is_database(&start[..length]);
        Ok(match chunks {
            _ if !is_database => LARGE,
            0..SMALL_CHUNKS_MAX if bytes / SMALL as u64 <= FILE_CHUNKS => SMALL,
            _ if chunks < 2 * SMALL_CHUNKS_MAX && bytes / MEDIUM as u64 <= FILE_CHUNKS => MEDIUM,
            _ => LARGE,
        })
    }

    /// Estimates which average chunk length was used for this file in the last copy. Returns `None`
    /// if the file is too short for an estimate.
    fn old_average(old: &[FilePiece]) -> Option<usize> {
        let chunks = old.iter().filter(|piece| matches!(piece, FilePiece::Chunk { .. }));
        let data: u64 = chunks.clone().map(FilePiece::length).sum();
        let length = data.checked_div(chunks.count() as u64)?;
        // No chunk is shorter than half of the average, except the last one.
        let nearest = [SMALL, MEDIUM]
            .into_iter()
            .find(|average| length < 2 * *average as u64)
            .unwrap_or(LARGE);
        (data > LARGE as u64).then_some(nearest)
    }

    /// Reads the unread pieces from `file`, and passes each of their chunks to `store`. Returns the
    /// pieces with these chunks in their place.
    pub(crate) fn read(
        &mut self,
        file: &File,
        average: usize,
        pieces: &[FilePiece],
        store: &mut dyn FnMut(&[u8]) -> Result<Id, Error>,
        failed: &dyn Fn(io::Error) -> Error,
    ) -> Result<Vec<FilePiece>, Error> {
        let mut content = Vec::new();
        for piece in pieces {
            let FilePiece::Unread { from, to } = *piece else {
                content.push(*piece);
                continue;
            };
            if !self.read_part(file, average, from..to, &mut content, store, failed)? {
                break;
            }
        }
        Ok(content)
    }

    /// Returns false if the file has become shorter than `end`.
    fn read_part(
        &mut self,
        file: &File,
        average: usize,
        Range { start: mut position, end }: Range<u64>,
        content: &mut Vec<FilePiece>,
        store: &mut dyn FnMut(&[u8]) -> Result<Id, Error>,
        failed: &dyn Fn(io::Error) -> Error,
    ) -> Result<bool, Error> {
        let (mask_s, mask_l) = select_masks(average, Normalization::Level1);
        let longest = 2 * average;
        let buffer = &mut self.buffer[..2 * longest];
        let mut held = 0;
        let mut is_whole = true;
        loop {
            while held < buffer.len() && position < end && is_whole {
                let wanted = (buffer.len() - held)
                    .min(usize::try_from(end - position).unwrap_or(usize::MAX));
                match file.read_at(&mut buffer[held..held + wanted], position) {
                    Ok(0) => is_whole = false,
                    Ok(length) => (held, position) = (held + length, position + length as u64),
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Err(failed(error)),
                }
            }
            let is_end = position >= end || !is_whole;
            let mut start = 0;
            while held - start >= longest || (is_end && start < held) {
                let rest = &mut buffer[start..held];
                let (gear, gear_ls) = &self.gear;
                let (_, length) = cut_gear(
                    rest,
                    average / 2,
                    average,
                    longest,
                    mask_s,
                    mask_l,
                    mask_s << 1,
                    mask_l << 1,
                    gear,
                    gear_ls,
                );
                let Id(id) = store(&rest[..length])?;
                content.push(FilePiece::Chunk {
                    id,
                    length: length as u32,
                    fingerprint: Some(self.fingerprints.of(&mut rest[..length])),
                });
                start += length;
            }
            if is_end {
                return Ok(is_whole);
            }
            buffer.copy_within(start..held, 0);
            held -= start;
        }
    }
}

/// Whether the first bytes of a file identify it as a database file. Databases change their files
/// in place.
fn is_database(start: &[u8]) -> bool {
    let has = |offset: usize, bytes: &[u8]| start.get(offset..offset + bytes.len()) == Some(bytes);
    // The second test finds PostgreSQL (pages of 8 KiB, layout version 4). The third finds InnoDB
    // (page 0, which describes the file).
    has(0, b"SQLite format 3\0") || has(18, &[4, 0x20]) || (has(4, &[0; 4]) && has(24, &[0, 8]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pieces, seal::sha256};
    use std::{
        collections::HashMap,
        io::{Seek, Write},
    };

    const ZEROS: usize = pieces::ZEROS as usize;

    /// Reads a file in chunks, and puts it together again.
    fn read(file: &File, average: usize) -> (Vec<Vec<u8>>, Vec<u8>, usize) {
        let mut stored = HashMap::new();
        let mut store = |chunk: &[u8]| {
            assert!(chunk.len() <= 2 * average);
            let id = Id(sha256(chunk));
            stored.insert(id, chunk.to_vec());
            Ok(id)
        };
        let failed = |source| Error::Pause { action: "test", source };
        let mut chunker = Chunker::new(5);
        let size = file.metadata().expect("a file").len();
        let unread = chunker
            .fingerprints
            .compare(file, size, &[], &mut || ())
            .expect("the file can be read");
        let pieces = chunker
            .read(file, average, &unread, &mut store, &failed)
            .expect("the file can be read");
        let bytes = |piece: &FilePiece| match piece {
            FilePiece::Chunk { id, .. } => stored[&Id(*id)].clone(),
            _ => vec![0; piece.length() as usize],
        };
        let content: Vec<_> = pieces.iter().map(bytes).collect();
        let whole = content.concat();
        (content, whole, stored.values().map(Vec::len).sum())
    }

    fn noise(length: usize) -> Vec<u8> {
        let mut state = 1_u64;
        let next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        };
        std::iter::repeat_with(next).take(length).collect()
    }

    #[test]
    fn chunks_are_the_whole_file_and_an_insertion_changes_few() {
        for length in [0, 1, SMALL / 2, SMALL, 4 * SMALL + 1, 9 * SMALL + 12_345] {
            let mut file = tempfile::tempfile().expect("a file");
            let bytes = noise(length);
            file.write_all(&bytes).expect("room");
            let (before, whole, _) = read(&file, SMALL);
            assert!(whole == bytes, "{length} bytes");

            file.rewind().expect("a file");
            file.write_all(b"inserted").and_then(|()| file.write_all(&bytes)).expect("room");
            let (after, ..) = read(&file, SMALL);
            let new = after.iter().filter(|chunk| !before.contains(chunk)).count();
            assert!(new <= 2, "{new} of {} chunks are new", after.len());
        }
    }

    #[test]
    fn databases_have_short_chunks_unless_they_are_huge() {
        let file = tempfile::tempfile().expect("a file");
        file.write_all_at(b"SQLite format 3\0", 0).expect("room");
        let average = |gib: u64, old: Option<(u64, u64)>, is_changed, chunks| {
            file.set_len(gib << 30).expect("a sparse file");
            // `old` describes the file in the last copy: its length in GiB, and the number of its
            // chunks.
            let old = old.map(|(gib, chunks)| content(gib << 30, chunks));
            Chunker::average(&file, old.as_deref(), is_changed, chunks).expect("it can be read")
        };
        assert_eq!(average(1, None, true, 0), SMALL);
        assert_eq!(average(20, None, true, 0), MEDIUM);
        assert_eq!(average(300, None, true, 0), LARGE);
        assert_eq!(average(1, None, true, SMALL_CHUNKS_MAX), MEDIUM);
        assert_eq!(average(1, None, true, 2 * SMALL_CHUNKS_MAX), LARGE);
        // Later copies and passes keep the chunk length, unless the file has become much longer.
        assert_eq!(average(8, Some((6, 90_000)), true, 300_000), SMALL);
        assert_eq!(average(20, Some((6, 90_000)), true, 0), MEDIUM);
        file.write_all_at(&[7; 40], 0).expect("room");
        assert_eq!(average(1, None, true, 0), LARGE);
        assert_eq!(average(1, Some((1, 1000)), true, 0), SMALL);
        assert_eq!(average(1, Some((1, 1000)), false, 0), LARGE);
    }

    fn content(size: u64, chunks: u64) -> Vec<FilePiece> {
        vec![
            FilePiece::Chunk { id: [1; 32], length: (size / chunks) as u32, fingerprint: None };
            chunks as usize
        ]
    }

    #[test]
    fn holes_are_not_stored() {
        let file = tempfile::tempfile().expect("a file");
        let end = 20 * ZEROS as u64 + 77;
        file.set_len(end).expect("a sparse file");
        file.write_all_at(b"middle", 9 * ZEROS as u64 + 5).expect("room");
        let (_, whole, stored) = read(&file, SMALL);
        assert_eq!(whole.len() as u64, end);
        assert_eq!(&whole[9 * ZEROS + 5..][..6], b"middle");
        assert_eq!(whole.iter().filter(|byte| **byte != 0).count(), 6);
        assert!(stored < 4 * ZEROS, "{stored} bytes are stored");
    }
}
