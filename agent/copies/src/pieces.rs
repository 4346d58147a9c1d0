//! Describes a file's content as a sequence of pieces, and quickly finds those that have changed.
//!
//! A *piece* is a hole, a byte range that is not backed up yet ("unread"), or a *chunk*: a range
//! that the backup repository stores under its SHA-256. Chunks normally end at positions that
//! depend on the content. A chunk's *fingerprint* is a checksum that is faster than SHA-256.

use crate::{format::Id, seal::random};
use ring::{
    aead::{self, Aad, LessSafeKey, Nonce, UnboundKey},
    digest,
};
use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};
use std::{fs::File, io, ops::Range, os::unix::fs::FileExt};

/// Holes in sparse files become chunks of this length. The holes are not read, and the chunk of
/// zeros is stored only once.
pub(crate) const ZERO_CHUNK_BYTES: u64 = 1 << 20;
/// A longer chunk is never in memory as a whole. It is read, fingerprinted and compressed in parts
/// of this length.
pub(crate) const PART_BYTES: usize = 256 << 10;

#[derive(Clone, Copy)]
pub(crate) enum FilePiece {
    /// A chunk that is stored. It has a fingerprint if this process has read it.
    Chunk { id: [u8; 32], length: u32, fingerprint: Option<[u8; 16]> },
    /// This many chunks of zeros.
    Zeros(u64),
    /// A byte range that is not stored yet. The offsets refer to the file itself until the range is
    /// copied to the temporary file `HeldChanges::aside`, and to that temporary file afterwards.
    Unread { from: u64, to: u64 },
}

impl FilePiece {
    pub(crate) fn length(&self) -> u64 {
        match *self {
            FilePiece::Chunk { length, .. } => length.into(),
            FilePiece::Zeros(count) => count * ZERO_CHUNK_BYTES,
            FilePiece::Unread { from, to } => to - from,
        }
    }
}

/// Recognizes chunks several times faster than SHA-256. A fingerprint is the tag of an
/// authenticated cipher. Neither the key nor any tag leaves this process, so one nonce is enough,
/// and nobody can construct two chunks with the same fingerprint.
pub(crate) struct Fingerprints(LessSafeKey);

impl Fingerprints {
    /// Picks the fastest cipher for this processor, with a random key.
    pub(crate) fn new() -> Fingerprints {
        // A Raspberry Pi 4 has no instructions for AES.
        #[cfg(target_arch = "aarch64")]
        let has_aes = std::arch::is_aarch64_feature_detected!("aes");
        #[cfg(not(target_arch = "aarch64"))]
        let has_aes = true;
        let cipher = if has_aes { &aead::AES_128_GCM } else { &aead::CHACHA20_POLY1305 };
        let mut key = vec![0; cipher.key_len()];
        random(&mut key);
        Fingerprints(LessSafeKey::new(
            UnboundKey::new(cipher, &key).expect("the key has the cipher's length"),
        ))
    }

    /// Adds the next part of a chunk to its fingerprint, which begins as zeros. Overwrites `part`.
    pub(crate) fn add(&self, fingerprint: &mut [u8; 16], part: &mut [u8]) {
        let tag = self.0.seal_in_place_separate_tag(
            Nonce::assume_unique_for_key([0; 12]),
            Aad::from(*fingerprint),
            part,
        );
        *fingerprint = tag
            .expect("a part is far below the cipher's limit")
            .as_ref()
            .try_into()
            .expect("a tag has 16 bytes");
    }

    /// Finds out which parts of a file have changed. Compares its first `size` bytes with
    /// `old_pieces`, which describe its earlier content, and returns the pieces that describe it
    /// now.
    ///
    /// Chunks that are unchanged and at the same offset are kept. Long holes become `Zeros`. All
    /// other ranges become `Unread`, and the caller must store them. Calls `tick` for each chunk
    /// that is compared, so that the caller can watch the time.
    pub(crate) fn compare(
        &self,
        file: &File,
        size: u64,
        old_pieces: &[FilePiece],
        tick: &mut dyn FnMut(),
    ) -> io::Result<Vec<FilePiece>> {
        let mut pieces = Vec::new();
        let mut buffer = Vec::new();

        // `pieces` covers the file up to `covered`. `end` is the end of the current old piece.
        let (mut covered, mut end) = (0, 0);
        for (index, piece) in old_pieces.iter().enumerate() {
            let start = end;
            end += piece.length();
            let has_shrunk = size < end;
            // The last piece was cut short by the old end of the file. If the file has grown, that
            // piece must be chunked again together with the new data.
            let has_grown = index + 1 == old_pieces.len() && size > end;
            if has_shrunk || has_grown {
                break;
            }
            let FilePiece::Chunk { id, length, fingerprint } = *piece else { continue };
            tick();

            // Compare by fingerprint if the chunk has one, because SHA-256 is slower.
            let length = length as usize;
            buffer.resize(buffer.len().max(length.min(PART_BYTES)), 0);
            let is_same = match fingerprint {
                Some(fingerprint) => self
                    .fingerprint_at(file, start, length, &mut buffer)
                    .map(|actual| actual == fingerprint),
                None => digest_at(file, start, length, &mut buffer).map(|actual| actual.0 == id),
            };
            let is_same = match is_same {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                is_same => is_same?,
            };

            if is_same {
                add_unread(file, covered..start, &mut pieces)?;
                pieces.push(*piece);
                covered = end;
            }
        }

        add_unread(file, covered..size, &mut pieces)?;
        Ok(pieces)
    }

    /// Like [`digest_at`], but computes the fingerprint.
    fn fingerprint_at(
        &self,
        file: &File,
        start: u64,
        length: usize,
        buffer: &mut [u8],
    ) -> io::Result<[u8; 16]> {
        let mut fingerprint = [0; 16];
        each_part(file, start, length, buffer, &mut |part| self.add(&mut fingerprint, part))?;
        Ok(fingerprint)
    }
}

/// Computes the chunk id (SHA-256) of `length` bytes of a file, from offset `start`. `buffer` must
/// have room for `PART_BYTES`, or for `length` bytes if that is less.
pub(crate) fn digest_at(
    file: &File,
    start: u64,
    length: usize,
    buffer: &mut [u8],
) -> io::Result<Id> {
    let mut digest = digest::Context::new(&digest::SHA256);
    each_part(file, start, length, buffer, &mut |part| digest.update(part))?;
    Ok(digest.into())
}

/// Reads a range of a file in parts of up to `PART_BYTES`, and passes each part to `visit`.
fn each_part(
    file: &File,
    start: u64,
    length: usize,
    buffer: &mut [u8],
    visit: &mut dyn FnMut(&mut [u8]),
) -> io::Result<()> {
    (0..length).step_by(PART_BYTES).try_for_each(|done| {
        let part = &mut buffer[..PART_BYTES.min(length - done)];
        file.read_exact_at(part, start + done as u64).map(|()| visit(part))
    })
}

/// Appends to `pieces` the description of a range of `file` that is not backed up yet.
///
/// Long holes of a sparse file need not be read: they become repetitions of one chunk of zeros,
/// which is 1 MiB long. The rest becomes `Unread` pieces, which the caller must read and store.
fn add_unread(
    file: &File,
    Range { start: mut from, end }: Range<u64>,
    pieces: &mut Vec<FilePiece>,
) -> io::Result<()> {
    while from < end {
        // If the range begins with a hole, cover as much of it as possible with whole chunks of
        // zeros. A rest that is shorter than such a chunk is not searched for holes.
        let data_start =
            if end - from < ZERO_CHUNK_BYTES { end } else { next_data(file, from, end)? };
        let zero_chunks = (data_start - from) / ZERO_CHUNK_BYTES;
        if zero_chunks > 0 {
            pieces.push(FilePiece::Zeros(zero_chunks));
            from += zero_chunks * ZERO_CHUNK_BYTES;
        }

        // Everything up to the next long hole must be read.
        let data_end = next_long_hole(file, data_start, end)?;
        if from < data_end {
            pieces.push(FilePiece::Unread { from, to: data_end });
        }
        from = data_end;
    }
    Ok(())
}

/// Returns the offset of the first hole of at least 2 MiB between `from` and `end` of a sparse
/// file, or `end` if there is none. Shorter holes are read like data.
fn next_long_hole(file: &File, mut from: u64, end: u64) -> io::Result<u64> {
    const LONG_HOLE_BYTES: u64 = 2 * ZERO_CHUNK_BYTES;
    while from < end {
        let hole_start = next_hole(file, from, end)?;
        let hole_end = next_data(file, hole_start, end)?;
        if hole_end - hole_start >= LONG_HOLE_BYTES {
            return Ok(hole_start);
        }
        from = hole_end;
    }
    Ok(from)
}

/// Returns the offset of the first data at or after `from`, or `end` if the rest of the file is a
/// hole.
fn next_data(file: &File, from: u64, end: u64) -> io::Result<u64> {
    match seek(file, SeekFrom::Data(from)) {
        Ok(position) => Ok(position.clamp(from, end)),
        Err(Errno::NXIO) => Ok(end),
        // The file system does not know about holes.
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(from),
        Err(error) => Err(error.into()),
    }
}

/// Returns the offset of the first hole at or after `from`, or `end` if there is none.
fn next_hole(file: &File, from: u64, end: u64) -> io::Result<u64> {
    match seek(file, SeekFrom::Hole(from)) {
        Ok(position) => Ok(position.clamp(from, end)),
        Err(Errno::NXIO | Errno::INVAL | Errno::OPNOTSUPP) => Ok(end),
        Err(error) => Err(error.into()),
    }
}
