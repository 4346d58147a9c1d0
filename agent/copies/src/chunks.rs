//! Cuts files into chunks at positions that depend on the content, so that an insertion does not
//! change the chunks that follow it. A chunk's id is the SHA-256 of its bytes.
//!
//! To save memory, a chunk is read in parts of `PART_BYTES`. A chunk with several parts is read
//! twice: first to find its end and its id, and then, if the backup repository lacks it, to store
//! it. The file may change in between, so both reads compute a *fingerprint*: a checksum that is
//! much faster than SHA-256. If the fingerprints are equal, the id is still right.

use crate::{
    Error,
    format::Id,
    pieces::{FilePiece, Fingerprints, PART_BYTES},
};
use fastcdc::v2020::{Normalization, get_gear_with_seed, select_masks};
use ring::digest::{Context, SHA256};
use std::{fs::File, io, ops::Range, os::unix::fs::FileExt};

/// The three average chunk lengths that a file can get. Databases need short chunks: if 1% of a
/// database's pages change, and these pages are scattered, three quarters of all large chunks
/// change.
const LARGE: usize = 1 << 20;
const MEDIUM: usize = 256 << 10;
const SMALL: usize = 64 << 10;
/// If the repository has more chunks than this, databases get chunks of medium length. If it has
/// twice as many, they get large chunks.
const SMALL_CHUNKS_MAX: usize = 200_000;
/// A file that would have more chunks than this gets longer chunks, because each chunk needs
/// memory. An existing file is cut into longer chunks only once it has grown to twice this number
/// of chunks.
const CHUNKS_PER_FILE_MAX: u64 = 100_000;

pub(crate) struct Chunker {
    /// The table of FastCDC's rolling hash, with one number for each byte value. It is derived from
    /// the repository's secret, so each repository cuts at different positions.
    gear: [u64; 256],
    /// Holds one part of a chunk.
    buffer: Vec<u8>,
    pub fingerprints: Fingerprints,
}

impl Chunker {
    pub(crate) fn new(seed: u64) -> Chunker {
        Chunker {
            gear: (*get_gear_with_seed(seed).0).try_into().expect("it has a number for each byte"),
            buffer: vec![0; PART_BYTES],
            fingerprints: Fingerprints::new(),
        }
    }

    /// Chooses the average length of the chunks into which `file` is cut. A database gets short
    /// chunks, so that scattered writes change little of the backup. Other files get long chunks,
    /// because each chunk costs memory.
    ///
    /// `old_pieces` is the file's content in the last backup, and `is_changed` says whether the
    /// file was modified in place since then. `chunk_count` is the number of chunks in the
    /// repository.
    pub(crate) fn choose_average_length(
        file: &File,
        old_pieces: Option<&[FilePiece]>,
        is_changed: bool,
        chunk_count: usize,
    ) -> io::Result<usize> {
        let bytes = file.metadata()?.len();

        // Prefer the old chunk length, because with a different one the whole file is stored again.
        if let Some(old_average) = old_pieces.and_then(Chunker::old_average) {
            let is_still_suitable = if old_average == LARGE {
                // Large chunks do not suit a file that turns out to be modified in place.
                !is_changed
            } else {
                // Short chunks do not suit a file that has grown to twice the allowed number of
                // them.
                bytes / old_average as u64 <= 2 * CHUNKS_PER_FILE_MAX
            };
            if is_still_suitable {
                return Ok(old_average);
            }
        }

        // A file that is modified in place behaves like a database, whatever its header says.
        let mut header = [0; 40];
        let length = file.read_at(&mut header, 0)?;
        let was_modified_in_place = old_pieces.is_some() && is_changed;
        if was_modified_in_place || is_database(&header[..length]) {
            return Ok(Chunker::average_for_database(bytes, chunk_count));
        }
        Ok(LARGE)
    }

    /// Returns the shortest average chunk length that is affordable for a database file of this
    /// size. Each chunk costs memory, so longer chunks are used if the file would get too many, or
    /// if the repository already has too many.
    fn average_for_database(file_bytes: u64, repository_chunks: usize) -> usize {
        let file_has_few_chunks =
            |average: usize| file_bytes / average as u64 <= CHUNKS_PER_FILE_MAX;
        if repository_chunks < SMALL_CHUNKS_MAX && file_has_few_chunks(SMALL) {
            SMALL
        } else if repository_chunks < 2 * SMALL_CHUNKS_MAX && file_has_few_chunks(MEDIUM) {
            MEDIUM
        } else {
            LARGE
        }
    }

    /// Estimates which average chunk length was used for a file in the last backup, from its pieces
    /// there. Returns `None` if the file is too short for an estimate.
    fn old_average(old_pieces: &[FilePiece]) -> Option<usize> {
        let chunks = old_pieces.iter().filter(|piece| matches!(piece, FilePiece::Chunk { .. }));
        let data_bytes: u64 = chunks.clone().map(FilePiece::length).sum();
        let mean_length = data_bytes.checked_div(chunks.count() as u64)?;
        // No chunk is shorter than half of the average, except the last one.
        let nearest = [SMALL, MEDIUM]
            .into_iter()
            .find(|average| mean_length < 2 * *average as u64)
            .unwrap_or(LARGE);
        (data_bytes > LARGE as u64).then_some(nearest)
    }

    /// Reads the parts of `file` that `pieces` marks as unread, cuts them into chunks of about
    /// `average` bytes, and passes each chunk to `store`. `failed` converts a read error.
    ///
    /// Returns `pieces` with each unread piece replaced by its chunks. The list ends early if the
    /// file has become shorter.
    pub(crate) fn read(
        &mut self,
        file: &File,
        average: usize,
        pieces: &[FilePiece],
        store: &mut dyn FnMut(&mut Chunk<'_>) -> Result<(), Error>,
        failed: &dyn Fn(io::Error) -> Error,
    ) -> Result<Vec<FilePiece>, Error> {
        let mut content = Vec::new();
        for piece in pieces {
            let FilePiece::Unread { from, to } = *piece else {
                content.push(*piece);
                continue;
            };

            let mut start = from;
            while start < to {
                let mut chunk = self.cut(file, average, start..to, failed)?;
                if chunk.length > 0 {
                    store(&mut chunk)?;
                }
                // The file has become shorter.
                if chunk.length == 0 {
                    return Ok(content);
                }
                start += chunk.length as u64;
                content.push(chunk.into_piece());
            }
        }
        Ok(content)
    }

    /// Reads the first chunk of a range of `file`, and computes the chunk's id. The chunk ends at a
    /// position that depends on the content, or after twice the `average` length.
    ///
    /// That is where `fastcdc::v2020::cut_gear` would cut. That function is not used, because it
    /// needs the whole chunk in memory.
    fn cut<'a>(
        &'a mut self,
        file: &'a File,
        average: usize,
        Range { start, end }: Range<u64>,
        failed: &'a dyn Fn(io::Error) -> Error,
    ) -> Result<Chunk<'a>, Error> {
        let Chunker { gear, buffer, fingerprints } = self;
        let (strict, loose) = select_masks(average, Normalization::Level1);
        let longest = (end - start).min(2 * average as u64) as usize;

        // FastCDC tests bytes in pairs, so it never tests the last byte of an odd length.
        let searched_length = longest & !1;

        // The search starts at half the average length. A strict mask applies up to the average and
        // a loose one after it, which keeps the lengths close to the average.
        let zones = [
            (average / 2, average.min(searched_length), strict),
            (average, searched_length, loose),
        ];

        let mut digest = Context::new(&SHA256);
        let mut fingerprint = [0; 16];
        let (mut length, mut hash) = (0, 0);
        loop {
            // Read the next part, and search it for a cut point.
            let unfilled = &mut buffer[..PART_BYTES.min(longest - length)];
            let part = read_part(file, start + length as u64, unfilled).map_err(failed)?;
            // A zone's bounds are offsets in the chunk. Subtract the `length` read so far to get
            // offsets in this part, and search only where the zone and the part overlap. The first
            // zone that has a cut point wins.
            let cut_point = zones.iter().find_map(|(from, to, mask)| {
                let [from, to] =
                    [from, to].map(|offset| offset.saturating_sub(length).min(part.len()));
                Some(from + find_cut(gear, &mut hash, *mask, part.get(from..to)?)?)
            });
            let count = cut_point.unwrap_or(part.len());
            digest.update(&part[..count]);
            length += count;

            // A chunk that fits into one part is held in the buffer as a whole. A longer one must
            // be read again to be stored, and its fingerprint will show whether it has changed in
            // between.
            let is_last = count < PART_BYTES || length == longest;
            let is_held = is_last && length == count;
            if !is_held && count > 0 {
                // Extend this chunk's fingerprint. That uses an in-place cipher, so it overwrites
                // the bytes.
                fingerprints.add(&mut fingerprint, &mut part[..count]);
            }
            if is_last {
                let id = digest.into();
                return Ok(Chunk {
                    id,
                    length,
                    file,
                    start,
                    is_held,
                    buffer,
                    fingerprint,
                    fingerprints,
                    failed,
                });
            }
        }
    }
}

/// A chunk that was just read.
pub(crate) struct Chunk<'a> {
    pub id: Id,
    pub length: usize,
    file: &'a File,
    start: u64,
    /// The whole chunk is in `buffer`, and `fingerprint` has not been computed yet.
    is_held: bool,
    buffer: &'a mut [u8],
    fingerprint: [u8; 16],
    fingerprints: &'a Fingerprints,
    failed: &'a dyn Fn(io::Error) -> Error,
}

impl Chunk<'_> {
    /// Returns the chunk's bytes, or `None` if the chunk is too long to be held in memory.
    pub(crate) fn bytes_in_memory(&self) -> Option<&[u8]> {
        self.is_held.then(|| &self.buffer[..self.length])
    }

    /// Reads a long chunk from its file again, and passes its parts to `visit`. Returns false if
    /// the file has changed since the first read, so that the chunk's id does not describe the
    /// visited bytes.
    ///
    /// The caller then tries again with `recomputes_id`. The chunk then takes its id, length and
    /// fingerprint from the bytes that are read now (possibly none), so the result is always true.
    /// That is slower, because it needs SHA-256 again.
    pub(crate) fn read_again(
        &mut self,
        recomputes_id: bool,
        visit: &mut dyn FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<bool, Error> {
        let mut digest = recomputes_id.then(|| Context::new(&SHA256));
        let mut fingerprint = [0; 16];
        let mut length = 0;

        while length < self.length {
            let unfilled = &mut self.buffer[..PART_BYTES.min(self.length - length)];
            let part =
                read_part(self.file, self.start + length as u64, unfilled).map_err(self.failed)?;
            if part.is_empty() {
                break;
            }
            visit(part)?;
            if let Some(digest) = &mut digest {
                digest.update(part);
            }
            // `self.fingerprints` is the keyed function that computes fingerprints.
            self.fingerprints.add(&mut fingerprint, part);
            length += part.len();

            // A short part means that the chunk or the file has ended.
            if part.len() < PART_BYTES {
                break;
            }
        }

        if let Some(digest) = digest {
            (self.id, self.length, self.fingerprint) = (digest.into(), length, fingerprint);
        }
        Ok(fingerprint == self.fingerprint)
    }

    /// Converts the chunk to a piece, computing its fingerprint if that is still missing.
    fn into_piece(mut self) -> FilePiece {
        if self.is_held {
            self.fingerprints.add(&mut self.fingerprint, &mut self.buffer[..self.length]);
        }
        FilePiece::Chunk {
            id: self.id.0,
            length: self.length as u32,
            fingerprint: Some(self.fingerprint),
        }
    }
}

/// Searches `bytes` for the end of a chunk, with FastCDC's rolling hash and its table `gear`.
/// Returns the position of the first byte after which the hash has none of the bits of `mask`. If
/// there is none, stores the state in `hash`, so that the search can continue in the next bytes.
fn find_cut(gear: &[u64; 256], hash: &mut u64, mask: u64, bytes: &[u8]) -> Option<usize> {
    let mut rolled = *hash;
    let mut is_cut = |byte: u8| {
        rolled = (rolled << 1).wrapping_add(gear[usize::from(byte)]);
        rolled & mask == 0
    };

    // The loop is unrolled by hand, because the compiler unrolls no loops when it optimizes for
    // size.
    let (groups, rest) = bytes.as_chunks();
    for (number, [a, b, c, d]) in groups.iter().enumerate() {
        let index = match () {
            () if is_cut(*a) => 0,
            () if is_cut(*b) => 1,
            () if is_cut(*c) => 2,
            () if is_cut(*d) => 3,
            () => continue,
        };
        return Some(4 * number + index);
    }

    let index = rest.iter().position(|byte| is_cut(*byte));
    *hash = rolled;
    Some(4 * groups.len() + index?)
}

/// Reads from offset `from` until `buffer` is full or the file ends. Returns the filled part.
fn read_part<'a>(file: &File, from: u64, buffer: &'a mut [u8]) -> io::Result<&'a mut [u8]> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], from + filled as u64) {
            Ok(0) => break,
            Ok(length) => filled += length,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(&mut buffer[..filled])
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

    const ZEROS: usize = pieces::ZERO_CHUNK_BYTES as usize;

    /// Reads a file in chunks, and puts it together again.
    fn read(file: &File, average: usize) -> (Vec<Vec<u8>>, Vec<u8>, usize) {
        let mut stored = HashMap::new();
        let mut store = |chunk: &mut Chunk<'_>| {
            let mut bytes = chunk.bytes_in_memory().unwrap_or_default().to_vec();
            let mut keep = |part: &[u8]| {
                bytes.extend_from_slice(part);
                Ok(())
            };
            assert!(chunk.bytes_in_memory().is_some() || chunk.read_again(false, &mut keep)?);
            assert!(bytes.len() <= 2 * average && chunk.id == Id(sha256(&bytes)));
            stored.insert(chunk.id, bytes);
            Ok(())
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
    fn chunks_end_where_fastcdc_ends_them() {
        let (gear, shifted) = get_gear_with_seed(5);
        let mut bytes = noise(14 * LARGE + 1);
        bytes[3 * LARGE..6 * LARGE].fill(7);
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(&bytes).expect("room");
        for average in [SMALL, MEDIUM, LARGE] {
            let (s, l) = select_masks(average, Normalization::Level1);
            let (least, most) = (average / 2, 2 * average);
            let mut rest = &bytes[..];
            for chunk in read(&file, average).0 {
                let (_, length) = fastcdc::v2020::cut_gear(
                    rest,
                    least,
                    average,
                    most,
                    s,
                    l,
                    s << 1,
                    l << 1,
                    &gear,
                    &shifted,
                );
                assert!(chunk == rest[..length], "{} bytes instead of {length}", chunk.len());
                rest = &rest[length..];
            }
            assert!(rest.is_empty());
        }
    }

    #[test]
    fn databases_have_short_chunks_unless_they_are_huge() {
        let file = tempfile::tempfile().expect("a file");
        file.write_all_at(b"SQLite format 3\0", 0).expect("room");
        let average = |gib: u64, old: Option<(u64, u64)>, is_changed, chunks| {
            file.set_len(gib << 30).expect("a sparse file");
            // `old` describes the file in the last backup: its length in GiB, and the number of its
            // chunks.
            let old = old.map(|(gib, chunks)| content(gib << 30, chunks));
            Chunker::choose_average_length(&file, old.as_deref(), is_changed, chunks)
                .expect("it can be read")
        };
        assert_eq!(average(1, None, true, 0), SMALL);
        assert_eq!(average(20, None, true, 0), MEDIUM);
        assert_eq!(average(300, None, true, 0), LARGE);
        assert_eq!(average(1, None, true, SMALL_CHUNKS_MAX), MEDIUM);
        assert_eq!(average(1, None, true, 2 * SMALL_CHUNKS_MAX), LARGE);
        // Later backups and passes keep the chunk length, unless the file has become much longer.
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
