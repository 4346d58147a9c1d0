//! Describes a file's content as a row of pieces, and finds out quickly which of them have changed.

use crate::seal::{random, sha256};
use ring::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey};
use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};
use std::{fs::File, io, ops::Range, os::unix::fs::FileExt};

/// Holes in sparse files become chunks of this length. The holes are not read, and the chunk of
/// zeros is stored only once.
pub(crate) const ZEROS: u64 = 1 << 20;

#[derive(Clone, Copy)]
pub(crate) enum FilePiece {
    /// A chunk that is stored. It has a fingerprint if this process has read it.
    Chunk { id: [u8; 32], length: u32, fingerprint: Option<[u8; 16]> },
    /// This many chunks of zeros.
    Zeros(u64),
    /// Data that is not stored yet. In a draft, the offsets refer to the data that was set aside in
    /// the pause.
    Unread { from: u64, to: u64 },
}

impl FilePiece {
    pub(crate) fn length(&self) -> u64 {
        match *self {
            FilePiece::Chunk { length, .. } => length.into(),
            FilePiece::Zeros(count) => count * ZEROS,
            FilePiece::Unread { from, to } => to - from,
        }
    }
}

/// Recognizes chunks several times faster than SHA-256. A fingerprint is the tag of an
/// authenticated cipher. Neither the key nor any tag leaves this process, so one nonce is enough,
/// and nobody can construct two chunks with the same fingerprint.
pub(crate) struct Fingerprints(LessSafeKey);

impl Fingerprints {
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

    /// Overwrites `chunk`.
    pub(crate) fn of(&self, chunk: &mut [u8]) -> [u8; 16] {
        let tag = self.0.seal_in_place_separate_tag(
            Nonce::assume_unique_for_key([0; 12]),
            Aad::empty(),
            chunk,
        );
        tag.expect("a chunk is far below the cipher's limit")
            .as_ref()
            .try_into()
            .expect("a tag has 16 bytes")
    }

    /// Describes the first `size` bytes of a file. The chunks of `old` that are still in their
    /// places are kept. The rest is zeros or unread. Calls `tick` for each piece that it compares.
    pub(crate) fn compare(
        &self,
        file: &File,
        size: u64,
        old: &[FilePiece],
        tick: &mut dyn FnMut(),
    ) -> io::Result<Vec<FilePiece>> {
        let mut pieces = Vec::new();
        let mut buffer = Vec::new();
        let (mut described, mut end) = (0, 0);
        for (number, piece) in old.iter().enumerate() {
            let start = end;
            end += piece.length();
            // The last chunk of a file that has grown is cut again, because it ended only where the
            // file did.
            if end > size || end < size && number + 1 == old.len() {
                break;
            }
            let FilePiece::Chunk { id, length, fingerprint } = *piece else { continue };
            tick();
            buffer.resize(buffer.len().max(length as usize), 0);
            let chunk = &mut buffer[..length as usize];
            match file.read_exact_at(chunk, start) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                read => read?,
            }
            let is_same = match fingerprint {
                Some(fingerprint) => self.of(chunk) == fingerprint,
                None => sha256(chunk) == id,
            };
            if is_same {
                add_unread(file, described..start, &mut pieces)?;
                pieces.push(*piece);
                described = end;
            }
        }
        add_unread(file, described..size, &mut pieces)?;
        Ok(pieces)
    }
}

/// Describes a part of a file as zeros and unread data.
fn add_unread(
    file: &File,
    Range { start: mut from, end }: Range<u64>,
    pieces: &mut Vec<FilePiece>,
) -> io::Result<()> {
    while from < end {
        let mut to = if end - from < ZEROS { end } else { next_data(file, from, end)? };
        let zeros = (to - from) / ZEROS;
        if zeros > 0 {
            pieces.push(FilePiece::Zeros(zeros));
            from += zeros * ZEROS;
        }
        // A short hole is read like data.
        while to < end {
            let hole = next_hole(file, to, end)?;
            to = next_data(file, hole, end)?;
            if to - hole >= 2 * ZEROS {
                to = hole;
                break;
            }
        }
        if from < to {
            pieces.push(FilePiece::Unread { from, to });
        }
        from = to;
    }
    Ok(())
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

fn next_hole(file: &File, from: u64, end: u64) -> io::Result<u64> {
    match seek(file, SeekFrom::Hole(from)) {
        Ok(position) => Ok(position.clamp(from, end)),
        Err(Errno::NXIO | Errno::INVAL | Errno::OPNOTSUPP) => Ok(end),
        Err(error) => Err(error.into()),
    }
}
