//! Decrypts, decompresses and verifies blobs while their bytes arrive, so that a long blob is never
//! in memory as a whole. A *blob* is a chunk of a backed-up file, or a folder listing. The backup
//! repository stores many blobs in one file, a *pack*, and its *index* has their offsets and sizes.
//!
//! The authentication tag and the digest cover the whole blob. So the receiver of the first parts
//! must not rely on them before [`Unpacker::finish`] has succeeded.

use crate::{
    index::Blob,
    seal::{Cipher, Key, NONCE_BYTES, TAG_BYTES},
};
use ring::digest::{Context, SHA256};
use std::iter::Peekable;
use zstd::zstd_safe::{DCtx, InBuffer, OutBuffer, ResetDirective};

/// How much is decrypted or decompressed at a time.
const BATCH_BYTES: usize = 128 << 10;
/// A blob up to this stored length is authenticated before any of it is used.
pub(crate) const SHORT_BYTES: usize = NONCE_BYTES + BATCH_BYTES + TAG_BYTES;
const CORRUPT: &str = "a blob in it was changed";

/// Gets the parts of a blob or of a file, in their order.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(&[u8]);

/// Buffers that successive unpackers reuse. New memory for each blob would cost a page fault for
/// each page.
#[derive(Default)]
pub(crate) struct Buffers {
    sealed: Vec<u8>,
    plain: Vec<u8>,
    decoder: DCtx<'static>,
}

/// Unpacks several blobs of one pack from a stream of its bytes.
pub(crate) struct Unpacker<'a, I: Iterator<Item = Blob>> {
    key: &'a Key,
    buffers: &'a mut Buffers,
    blobs: Peekable<I>,
    current: Option<OpenBlob>,
    /// The offset of the next byte in the pack.
    offset: u64,
    result: Result<(), &'static str>,
}

impl<'a, I: Iterator<Item = Blob>> Unpacker<'a, I> {
    /// Creates an unpacker for `blobs`, which are sorted by offset. The stream begins at `offset`
    /// in the pack, and may have other bytes between the blobs.
    pub(crate) fn new(key: &'a Key, buffers: &'a mut Buffers, blobs: I, offset: u64) -> Self {
        Unpacker { key, buffers, blobs: blobs.peekable(), current: None, offset, result: Ok(()) }
    }

    /// Takes the next bytes of the pack, and passes the unpacked content to `sink`. For each blob,
    /// `sink` gets at most the length that the index states. After an error, `sink` gets nothing
    /// more.
    pub(crate) fn push(&mut self, bytes: &[u8], sink: Sink<'_>) {
        // Feed each blob that overlaps these bytes. `self.offset` becomes the pack offset at which
        // they end.
        let from = self.offset;
        self.offset += bytes.len() as u64;
        while self.result.is_ok()
            && let Some(blob) = self.blobs.peek().filter(|blob| blob.start() < self.offset)
        {
            let mut open_blob =
                self.current.take().unwrap_or_else(|| OpenBlob::new(*blob, self.buffers));
            let skipped = blob.start().saturating_sub(from) as usize;
            self.result = open_blob.push(self.key, self.buffers, &bytes[skipped..], sink);

            // If the blob continues after these bytes, keep it open for the next call.
            if blob.end() > self.offset {
                self.current = Some(open_blob);
                return;
            }
            self.result = self.result.and(open_blob.finish());
            self.blobs.next();
        }
    }

    /// Checks that all blobs have arrived and are intact. The error says what is wrong with the
    /// pack.
    pub(crate) fn finish(mut self) -> Result<(), &'static str> {
        self.result.and(self.blobs.next().map_or(Ok(()), |_| Err("it is too short")))
    }
}

struct OpenBlob {
    blob: Blob,
    /// `None` until the nonce has arrived.
    cipher: Option<Cipher>,
    digest: Context,
    /// How many stored bytes are not decrypted yet.
    encrypted_left: usize,
    /// How many bytes of unpacked content are still expected, according to the index.
    plain_left: u64,
}

impl OpenBlob {
    fn new(blob: Blob, buffers: &mut Buffers) -> OpenBlob {
        buffers.sealed.clear();
        buffers.decoder.reset(ResetDirective::SessionOnly).expect("a session can always be reset");
        OpenBlob {
            blob,
            cipher: None,
            digest: Context::new(&SHA256),
            encrypted_left: blob.length as usize,
            plain_left: blob.plain_length(),
        }
    }

    /// Collects the next stored `bytes` of this blob. Whenever a whole batch of them has arrived,
    /// decrypts and decompresses them into `sink`. Ignores the bytes after the end of the blob.
    fn push(
        &mut self,
        key: &Key,
        buffers: &mut Buffers,
        mut bytes: &[u8],
        sink: Sink<'_>,
    ) -> Result<(), &'static str> {
        while !bytes.is_empty() && self.encrypted_left > 0 {
            // A batch normally has `BATCH_BYTES`. But the authentication tag at the blob's end must
            // not be split. So a rest of up to `SHORT_BYTES`, which is slightly more than a batch,
            // is taken whole. `buffers.sealed` collects the batch's encrypted bytes.
            let batch_length =
                if self.encrypted_left <= SHORT_BYTES { self.encrypted_left } else { BATCH_BYTES };
            let (taken, rest) =
                bytes.split_at(bytes.len().min(batch_length - buffers.sealed.len()));
            buffers.sealed.extend_from_slice(taken);
            bytes = rest;
            if buffers.sealed.len() == batch_length {
                self.encrypted_left -= batch_length;
                self.unpack_batch(key, buffers, sink)?;
                buffers.sealed.clear();
            }
        }
        Ok(())
    }

    /// Checks that the blob is complete and matches its digest.
    fn finish(self) -> Result<(), &'static str> {
        let digest = self.digest.finish().as_ref().try_into().expect("SHA-256 has 32 bytes");
        let is_sound = self.encrypted_left == 0 && self.plain_left == 0 && self.blob.is(&digest);
        is_sound.then_some(()).ok_or("a blob in it does not match its digest")
    }

    /// Decrypts and decompresses the bytes in `buffers.sealed`, which are the next part of this
    /// blob, and passes the result to `sink`. The last part also verifies the authentication tag.
    /// The error says what is wrong with the pack.
    fn unpack_batch(
        &mut self,
        key: &Key,
        buffers: &mut Buffers,
        sink: Sink<'_>,
    ) -> Result<(), &'static str> {
        let Buffers { sealed, plain, decoder } = buffers;

        // Decrypt. The first batch begins with the nonce, and the last batch ends with the tag.
        let (mut cipher, mut text) = match self.cipher.take() {
            Some(cipher) => (cipher, &mut sealed[..]),
            None => {
                let (nonce, text) = sealed.split_first_chunk_mut().ok_or(CORRUPT)?;
                (key.cipher(nonce), text)
            }
        };
        let has_more_batches = self.encrypted_left > 0;
        if has_more_batches {
            cipher.decrypt(text);
            self.cipher = Some(cipher);
        } else {
            let tag;
            (text, tag) = text.split_last_chunk_mut().ok_or(CORRUPT)?;
            cipher.decrypt_last(text, tag).then_some(()).ok_or(CORRUPT)?;
        }

        // Decompress, unless the blob is stored uncompressed.
        if self.blob.uncompressed_length == 0 {
            return self.pass_on(text, sink);
        }
        plain.reserve_exact(BATCH_BYTES - plain.len());
        let mut input = InBuffer::around(text);
        loop {
            plain.clear();
            let mut output = OutBuffer::around(&mut *plain);
            decoder.decompress_stream(&mut output, &mut input).map_err(|_| CORRUPT)?;
            self.pass_on(plain, sink)?;

            // The decoder is drained once it has taken all input and left room in the output.
            if input.pos() == text.len() && plain.len() < BATCH_BYTES {
                return Ok(());
            }
        }
    }

    /// Adds unpacked bytes to the digest, and passes them to `sink`. Fails if the blob is longer
    /// than the index states.
    fn pass_on(&mut self, plain: &[u8], sink: Sink<'_>) -> Result<(), &'static str> {
        self.plain_left = self.plain_left.checked_sub(plain.len() as u64).ok_or(CORRUPT)?;
        if !plain.is_empty() {
            self.digest.update(plain);
            sink(plain);
        }
        Ok(())
    }
}
