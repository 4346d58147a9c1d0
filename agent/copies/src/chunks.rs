//! Cuts files into chunks at positions that depend on the content, so that an insertion does not change the chunks that follow it.

use crate::{
    Error,
    format::{Id, Node},
    seal::sha256,
};
use fastcdc::v2020::{Normalization, cut_gear, get_gear_with_seed, select_masks};
use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};
use std::{borrow::Cow, fs::File, io, os::unix::fs::FileExt};

/// Average lengths of chunks. Databases need short chunks: if 1% of a database's pages change, and these pages are scattered, three
/// quarters of all large chunks change.
const LARGE: usize = 1 << 20;
const MEDIUM: usize = 256 << 10;
const SMALL: usize = 64 << 10;
/// If the repository has more chunks than this, databases get chunks of medium length. If it has twice as many, they get large chunks.
const SMALL_CHUNKS_MAX: usize = 200_000;
/// A file that would have more chunks than this gets longer chunks, because each chunk needs memory. An existing file is cut into longer
/// chunks only once it has grown to twice this number of chunks.
const FILE_CHUNKS: u64 = 100_000;
/// The maximum number of chunks in a file (500 GB). The limit is needed because services can make sparse files of any length.
const FILE_CHUNKS_MAX: usize = 500_000;
/// Holes in sparse files become chunks of this length. The holes are not read, and the chunk of zeros is stored only once.
const ZEROS: usize = 1 << 20;

pub(crate) struct Chunker {
    gear: (Cow<'static, [u64]>, Cow<'static, [u64]>),
    /// Holds two chunks of the maximum length.
    buffer: Vec<u8>,
    zeros: Id,
}

/// What a file consists of.
pub(crate) struct Content {
    pub chunks: Vec<Id>,
    pub length: u64,
}

impl Chunker {
    pub(crate) fn new(seed: u64) -> Chunker {
        Chunker { gear: get_gear_with_seed(seed), buffer: vec![0; 4 * LARGE], zeros: Id(sha256(&vec![0; ZEROS])) }
    }

    /// Chooses the average chunk length for a file. `old` is the file's entry in the last copy. `is_changed` says whether the content has
    /// changed since that copy. `chunks` is the number of chunks in the repository.
    pub(crate) fn average(&self, file: &File, old: Option<&Node>, is_changed: bool, chunks: usize) -> io::Result<usize> {
        let bytes = file.metadata()?.len();
        if let Some(average) = old.and_then(|old| self.old_average(old))
            // Keep the old chunk length, because with a different length the whole file would be stored again.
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

    /// Estimates which average chunk length was used for this file in the last copy. Returns `None` if the file is too short for an
    /// estimate.
    fn old_average(&self, old: &Node) -> Option<usize> {
        let chunks = old.content.as_ref()?;
        let holes = chunks.iter().filter(|chunk| **chunk == self.zeros).count();
        let data = old.size.saturating_sub((holes * ZEROS) as u64);
        let length = data.checked_div((chunks.len() - holes) as u64)?;
        // No chunk is shorter than half of the average, except the last one.
        let nearest = [SMALL, MEDIUM].into_iter().find(|average| length < 2 * *average as u64).unwrap_or(LARGE);
        (data > LARGE as u64).then_some(nearest)
    }

    /// Reads a file, and passes each chunk to `store`. If the file grows meanwhile, reads only up to the length that it had at the start.
    pub(crate) fn read(
        &mut self,
        file: &File,
        average: usize,
        store: &mut dyn FnMut(&[u8]) -> Result<Id, Error>,
        failed: &dyn Fn(io::Error) -> Error,
    ) -> Result<Content, Error> {
        let end = file.metadata().map_err(failed)?.len();
        let mut content = Content { chunks: Vec::new(), length: 0 };
        if end / average as u64 > FILE_CHUNKS_MAX as u64 {
            let why =
                format!("its size is {} GiB, but only files of up to {} GiB can be copied", end >> 30, (FILE_CHUNKS_MAX * LARGE) >> 30);
            return Err(failed(io::Error::new(io::ErrorKind::FileTooLarge, why)));
        }
        let mut has_zeros = false;
        while content.length < end {
            let data = next_data(file, content.length, end).map_err(failed)?;
            while data - content.length >= ZEROS as u64 {
                if !has_zeros {
                    store(&vec![0; ZEROS])?;
                    has_zeros = true;
                }
                content.chunks.push(self.zeros);
                content.length += ZEROS as u64;
            }
            // A short hole is read like data.
            let mut until = data;
            while until < end {
                let hole = next_hole(file, until, end).map_err(failed)?;
                until = next_data(file, hole, end).map_err(failed)?;
                if until - hole >= 2 * ZEROS as u64 {
                    until = hole;
                    break;
                }
            }
            if !self.read_part(file, average, until, &mut content, store, failed)? {
                break;
            }
        }
        Ok(content)
    }

    /// Reads up to `end`. Returns false if the file has become shorter than `end`.
    fn read_part(
        &mut self,
        file: &File,
        average: usize,
        end: u64,
        content: &mut Content,
        store: &mut dyn FnMut(&[u8]) -> Result<Id, Error>,
        failed: &dyn Fn(io::Error) -> Error,
    ) -> Result<bool, Error> {
        let (mask_s, mask_l) = select_masks(average, Normalization::Level1);
        let longest = 2 * average;
        let buffer = &mut self.buffer[..2 * longest];
        let (mut held, mut position, mut is_whole) = (0, content.length, true);
        loop {
            while held < buffer.len() && position < end && is_whole {
                let wanted = (buffer.len() - held).min(usize::try_from(end - position).unwrap_or(usize::MAX));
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
                let rest = &buffer[start..held];
                let (gear, gear_ls) = &self.gear;
                let (_, length) = cut_gear(rest, average / 2, average, longest, mask_s, mask_l, mask_s << 1, mask_l << 1, gear, gear_ls);
                content.chunks.push(store(&rest[..length])?);
                content.length += length as u64;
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

/// Returns the offset of the first data at or after `from`, or `end` if the rest of the file is a hole.
fn next_data(file: &File, from: u64, end: u64) -> io::Result<u64> {
    match seek(file, SeekFrom::Data(from)) {
        Ok(position) => Ok(position.clamp(from, end)),
        Err(Errno::NXIO) => Ok(end),
        // The file system does not know about holes.
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(from),
        Err(error) => Err(error.into()),
    }
}

fn next_hole(file: &File, from: u64, end: u64) -> io::Result<u64> {
    match seek(file, SeekFrom::Hole(from)) {
        Ok(position) => Ok(position.clamp(from, end)),
        Err(Errno::NXIO | Errno::INVAL | Errno::OPNOTSUPP) => Ok(end),
        Err(error) => Err(error.into()),
    }
}

/// Whether the first bytes of a file identify it as a database file. Databases change their files in place.
fn is_database(start: &[u8]) -> bool {
    let has = |offset: usize, bytes: &[u8]| start.get(offset..offset + bytes.len()) == Some(bytes);
    // The second test finds PostgreSQL (pages of 8 KiB, layout version 4). The third finds InnoDB (page 0, which describes the file).
    has(0, b"SQLite format 3\0") || has(18, &[4, 0x20]) || (has(4, &[0; 4]) && has(24, &[0, 8]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        collections::HashMap,
        io::{Seek, Write},
    };

    /// Reads a file in chunks, and puts it together again.
    fn read(file: &File, average: usize) -> (Content, Vec<u8>, usize) {
        let mut stored = HashMap::new();
        let mut store = |chunk: &[u8]| {
            assert!(chunk.len() <= 2 * average || chunk.len() == ZEROS);
            let id = Id(sha256(chunk));
            stored.insert(id, chunk.to_vec());
            Ok(id)
        };
        let failed = |source| Error::Pause { action: "test", source };
        let content = Chunker::new(5).read(file, average, &mut store, &failed).expect("the file can be read");
        let whole = content.chunks.iter().flat_map(|id| stored[id].clone()).collect();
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
            assert!(whole == bytes && before.length == length as u64, "{length} bytes");

            file.rewind().expect("a file");
            file.write_all(b"inserted").and_then(|()| file.write_all(&bytes)).expect("room");
            let (after, ..) = read(&file, SMALL);
            let new = after.chunks.iter().filter(|chunk| !before.chunks.contains(chunk)).count();
            assert!(new <= 2, "{new} of {} chunks are new", after.chunks.len());
        }
    }

    #[test]
    fn databases_have_short_chunks_unless_they_are_huge() {
        let chunker = Chunker::new(0);
        let file = tempfile::tempfile().expect("a file");
        file.write_all_at(b"SQLite format 3\0", 0).expect("room");
        let average = |gib: u64, old: Option<(u64, u64)>, is_changed, chunks| {
            file.set_len(gib << 30).expect("a sparse file");
            // `old` describes the file in the last copy: its length in GiB, and the number of its chunks.
            let old = old.map(|(gib, chunks)| node(gib << 30, chunks));
            chunker.average(&file, old.as_ref(), is_changed, chunks).expect("it can be read")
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
        let failed = |source| Error::Pause { action: "test", source };
        file.set_len(600 << 30).expect("a sparse file");
        assert!(Chunker::new(0).read(&file, LARGE, &mut |_| panic!("an oversized file must not be read"), &failed).is_err());
    }

    fn node(size: u64, chunks: u64) -> Node {
        let json = format!(r#"{{"name":"a","type":"file","mode":0,"mtime":"1970-01-01T00:00:00Z","content":null,"size":{size}}}"#);
        let mut node: Node = serde_json::from_str(&json).expect("a node");
        node.content = Some(vec![Id([1; 32]); chunks as usize]);
        node
    }

    #[test]
    fn holes_are_not_stored() {
        let file = tempfile::tempfile().expect("a file");
        let end = 20 * ZEROS as u64 + 77;
        file.set_len(end).expect("a sparse file");
        file.write_all_at(b"middle", 9 * ZEROS as u64 + 5).expect("room");
        let (content, whole, stored) = read(&file, SMALL);
        assert_eq!((content.length, whole.len() as u64), (end, end));
        assert_eq!(&whole[9 * ZEROS + 5..][..6], b"middle");
        assert_eq!(whole.iter().filter(|byte| **byte != 0).count(), 6);
        assert!(stored < 4 * ZEROS, "{stored} bytes are stored");
    }
}
