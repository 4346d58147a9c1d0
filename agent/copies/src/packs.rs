//! Collects *blobs* (chunks of files, and folder listings called trees) in larger files, called
//! *packs*, and uploads the packs to the backup repository. Index files list each pack's blobs.
//!
//! A pack is built in a temporary file, and uploaded only when it is complete, because its name is
//! the digest of its whole content.

use crate::{
    Error, RepositoryStorage,
    chunks::Chunk,
    format::{BlobKind, Id, IndexBlob, IndexFile, IndexPack},
    index::Index,
    merge,
    pieces::PART_BYTES,
    repository::{Repository, pack_name, storage_error},
    seal::{Cipher, Key, NONCE_BYTES, TAG_BYTES, random, sha256},
    spool::Spool,
    tree::BuiltTree,
};
use ring::digest;
use serde::Serialize;
use std::{
    fs::File,
    io::{self, BufWriter, Write},
    os::unix::fs::FileExt,
};
use zstd::{bulk::Compressor, zstd_safe::compress_bound};

/// A pack is finished when it reaches this size, or has `INDEX_BLOBS` blobs.
const PACK_BYTES: u64 = 16 << 20;
/// A new index file is written at the latest when this many blobs (or `INDEX_PACKS` packs) have
/// been uploaded since the last one. After an interruption, the next backup reuses all data that is
/// listed in an index file.
const INDEX_BLOBS: usize = 16_384;
const INDEX_PACKS: usize = 32;
/// Positions in `Packs::open`.
const CHUNKS: usize = 0;
const TREES: usize = 1;
const JSON_FILE: usize = 2;
const JSON_PART_BYTES: usize = 64 << 10;
/// The longest entry in a pack's header: a byte of flags, two lengths and an id.
const HEADER_ENTRY_BYTES_MAX: usize = 1 + 4 + 4 + 32;
/// The flags of a blob in a pack's header.
const TREE_FLAG: u8 = 1;
const COMPRESSED_FLAG: u8 = 2;

pub(crate) struct Packs<'a> {
    spool: Spool<'a>,
    key: Key,
    compressor: Compressor<'static>,
    /// Holds one encrypted part of a blob.
    buffer: Vec<u8>,
    /// The files that are being built. Chunks and trees go into separate packs, because restic
    /// reads them differently. The third slot holds an index or snapshot file, which is written
    /// like a pack with a single blob.
    open: [Option<Pack>; 3],
    /// Finished packs that are not in the repository yet. While the services are paused, packs stay
    /// here, because a slow upload would prolong the pause.
    waiting: Vec<(File, u64, IndexPack)>,
    /// Packs that are uploaded, but not listed in an index file yet.
    unlisted: IndexFile,
    /// How many packs the next index file waits for. Doubles with each file, up to `INDEX_PACKS`.
    packs_per_index: usize,
    /// Bytes written to the repository, or waiting to be uploaded.
    pub new_bytes: u64,
}

struct Pack {
    file: File,
    digest: digest::Context,
    length: u64,
    blobs: Vec<IndexBlob>,
}

/// A blob that is being written after the end of its pack. It becomes part of the pack only when
/// [`Packs::commit`] is called. Otherwise the next blob overwrites it.
struct NewBlob {
    /// The position of the blob's pack in `Packs::open`.
    slot: usize,
    cipher: Cipher,
    /// The digest and the length (`end`) of the pack, including the part of this blob that has been
    /// written so far.
    digest: digest::Context,
    end: u64,
    /// How much of `Packs::buffer` is still to be written.
    buffered: usize,
    /// Length before compression, 0 if it is not compressed.
    uncompressed_length: u32,
}

#[derive(Clone, Copy, PartialEq)]
enum Compression {
    /// Each part becomes a separate zstd frame. Zstd decodes consecutive frames as one stream.
    Always,
    /// Compress only if that saves enough space. For a blob that has only one part.
    IfItPays,
    Never,
}

impl<'a> Packs<'a> {
    /// Creates a writer that has no packs yet. `spool` provides the temporary files in which packs
    /// are built, and `key` encrypts the blobs.
    pub(crate) fn new(spool: Spool<'a>, key: Key) -> Result<Packs<'a>, Error> {
        // Use zstd's fast level 1.
        let compressor = Compressor::new(1).map_err(|error| spool.failed(error))?;

        // Blobs are processed `PART_BYTES` at a time. The buffer fits that much after compression
        // and encryption.
        let buffer = vec![0; NONCE_BYTES + compress_bound(PART_BYTES) + TAG_BYTES];
        // Three files can be under construction at once: a pack of chunks, a pack of trees, and an
        // index or snapshot file.
        let open = [None, None, None];
        let waiting = Vec::new();
        Ok(Packs {
            spool,
            key,
            compressor,
            buffer,
            open,
            waiting,
            // Collects the uploaded packs that no index file lists yet.
            unlisted: IndexFile::default(),
            packs_per_index: INDEX_PACKS,
            new_bytes: 0,
        })
    }

    /// Writes the next index files after 1, 2, 4, … packs, so that a backup on a slow link keeps
    /// its progress even if it is interrupted early.
    pub(crate) fn index_early(&mut self) {
        self.packs_per_index = 1;
    }

    /// Adds a blob (a chunk or a tree) to the open pack, unless the repository already has it, and
    /// returns its id. Uploads the pack if it is full.
    pub(crate) fn store(
        &mut self,
        repository: &mut Repository<'_>,
        kind: BlobKind,
        bytes: &[u8],
    ) -> Result<Id, Error> {
        let id = Id(sha256(bytes));
        if !repository.index.has(&id) {
            self.store_again(repository.storage, kind, id, bytes)?;
            repository.index.add(&id);
        }
        Ok(id)
    }

    /// Adds a tree, which lists one folder, to the open pack unless the repository already has it,
    /// and returns its id. Uploads the pack if it is full.
    pub(crate) fn store_tree(
        &mut self,
        repository: &mut Repository<'_>,
        tree: BuiltTree,
    ) -> Result<Id, Error> {
        match tree {
            BuiltTree::Plain(json) => self.store(repository, BlobKind::Tree, &json),
            BuiltTree::Compressed { id, .. } if repository.index.has(&id) => Ok(id),
            // A large tree was compressed while it was built, so it only needs to be encrypted.
            BuiltTree::Compressed { id, plain_length, bytes } => {
                let mut blob = self.begin_blob(TREES)?;
                bytes
                    .chunks(PART_BYTES)
                    .try_for_each(|part| self.push(&mut blob, part, Compression::Never))?;
                self.commit(NewBlob { uncompressed_length: plain_length, ..blob }, id)?;
                repository.index.add(&id);
                self.upload(repository.storage).map(|()| id)
            }
        }
    }

    /// Adds a chunk of a file to the open pack, unless `index` shows that the repository already
    /// has it. Does not use the network, so it may run while services are paused. Fails if too many
    /// finished packs are waiting for their upload.
    pub(crate) fn add(&mut self, index: &mut Index, chunk: &mut Chunk<'_>) -> Result<(), Error> {
        if index.has(&chunk.id) {
            return Ok(());
        }
        let waiting_bytes: u64 = self.waiting.iter().map(|(_, length, _)| length).sum();
        if waiting_bytes > self.spool.bytes_max() {
            return Err(self.spool.overflow());
        }

        // A short chunk is still in memory from when its id was computed.
        if let Some(bytes) = chunk.bytes_in_memory() {
            self.append(BlobKind::Data, chunk.id, bytes)?;
            index.add(&chunk.id);
            return Ok(());
        }
        self.add_from_file(index, chunk)
    }

    /// Adds a chunk that is too long to be kept in memory to the open pack. Its file was read once
    /// to compute the chunk's id, and is now read again.
    ///
    /// The file may have changed in between. The first attempt then finds that the bytes no longer
    /// match the id. The second attempt accepts whatever bytes it reads, and computes a new id from
    /// them.
    fn add_from_file(&mut self, index: &mut Index, chunk: &mut Chunk<'_>) -> Result<(), Error> {
        for attempt in 1..=2 {
            let recomputes_id = attempt == 2;
            // `CHUNKS` selects the open pack for file content, as opposed to the one for trees.
            let mut blob = self.begin_blob(CHUNKS)?;
            let mut push = |part: &[u8]| self.push(&mut blob, part, Compression::Always);
            let matches_id = chunk.read_again(recomputes_id, &mut push)?;

            // Keep the blob only if it is valid, not empty, and not stored already. Otherwise the
            // next blob simply overwrites it. An empty or known chunk needs no storing, so ending
            // the loop without a commit is not an error.
            if matches_id && chunk.length > 0 && !index.has(&chunk.id) {
                self.commit(blob, chunk.id)?;
                index.add(&chunk.id);
                break;
            }
        }
        Ok(())
    }

    /// Stores a blob even if the repository already has it. Pruning does this before it deletes the
    /// blob's current pack.
    pub(crate) fn store_again(
        &mut self,
        storage: &mut dyn RepositoryStorage,
        kind: BlobKind,
        id: Id,
        bytes: &[u8],
    ) -> Result<(), Error> {
        self.append(kind, id, bytes)?;
        self.upload(storage)
    }

    /// Uploads all remaining packs, and lists them in an index file together with `existing_packs`,
    /// which the repository has already.
    pub(crate) fn flush_with(
        &mut self,
        storage: &mut dyn RepositoryStorage,
        existing_packs: Vec<IndexPack>,
    ) -> Result<(), Error> {
        self.finish(CHUNKS)?;
        self.finish(TREES)?;
        self.upload(storage)?;
        self.unlisted.packs.extend(existing_packs);
        self.list(storage)
    }

    /// Adds a blob that is wholly in memory to the open pack for its kind.
    fn append(&mut self, kind: BlobKind, id: Id, bytes: &[u8]) -> Result<(), Error> {
        let compression =
            if bytes.len() > PART_BYTES { Compression::Always } else { Compression::IfItPays };
        let mut blob = self.begin_blob(if kind == BlobKind::Tree { TREES } else { CHUNKS })?;
        bytes.chunks(PART_BYTES).try_for_each(|part| self.push(&mut blob, part, compression))?;
        self.commit(blob, id)
    }

    /// Starts a new encrypted blob at the end of a pack that is being built.
    ///
    /// Chunks and trees go into separate packs, so several packs are open at once. `slot` is the
    /// index of one of them in `self.open`. If that slot is empty, this starts a pack in a new
    /// temporary file.
    fn begin_blob(&mut self, slot: usize) -> Result<NewBlob, Error> {
        let pack = match &mut self.open[slot] {
            Some(pack) => pack,
            empty_slot => empty_slot.insert(Pack {
                file: self.spool.file()?,
                digest: digest::Context::new(&digest::SHA256),
                length: 0,
                blobs: Vec::new(),
            }),
        };

        // A stored blob begins with a random nonce. Put it at the start of the write buffer.
        let nonce = self.buffer.first_chunk_mut().expect("the buffer has room for a nonce");
        random(nonce);
        let cipher = self.key.cipher(nonce);
        // The blob works on copies of the pack's digest and length, so that the pack is unchanged
        // if the blob is abandoned.
        let digest = pack.digest.clone();
        Ok(NewBlob {
            slot,
            cipher,
            digest,
            end: pack.length,
            buffered: NONCE_BYTES,
            uncompressed_length: 0,
        })
    }

    /// Compresses and encrypts the next `part` of a blob into the buffer, after writing the
    /// previous part to the pack's file.
    fn push(
        &mut self,
        blob: &mut NewBlob,
        part: &[u8],
        compression: Compression,
    ) -> Result<(), Error> {
        // For a new blob, the buffer holds only the nonce, which is written with the first part.
        let holds_previous_part = blob.buffered > NONCE_BYTES;
        if holds_previous_part {
            self.write_buffer(blob)?;
        }

        let temporary_file_error = self.temporary_file_error();
        let output = &mut self.buffer[blob.buffered..];
        let compress =
            || self.compressor.compress_to_buffer(part, output).map_err(temporary_file_error);
        let compressed_length = match compression {
            Compression::Never => None,
            Compression::Always => Some(compress()?),
            // This is used only for a blob with a single part. It must save more than 1/32, because
            // photos and archives barely compress, and are faster to read as they are.
            Compression::IfItPays => {
                Some(compress()?).filter(|length| *length < part.len() - part.len() / 32)
            }
        };

        let length = match compressed_length {
            Some(length) => {
                // Restic records the original length only for compressed blobs.
                blob.uncompressed_length += part.len() as u32;
                length
            }
            None => {
                output[..part.len()].copy_from_slice(part);
                part.len()
            }
        };

        blob.cipher.encrypt(&mut output[..length]);
        blob.buffered += length;
        Ok(())
    }

    /// Writes the buffered bytes of a blob to the pack's file.
    fn write_buffer(&self, blob: &mut NewBlob) -> Result<(), Error> {
        let pack = self.open[blob.slot].as_ref();
        let bytes = &self.buffer[..std::mem::take(&mut blob.buffered)];
        let written = pack.expect("`begin_blob` has opened it").file.write_all_at(bytes, blob.end);
        blob.digest.update(bytes);
        blob.end += bytes.len() as u64;
        written.map_err(self.temporary_file_error())
    }

    /// Appends the authentication tag to a blob, and writes the blob's remaining bytes.
    fn write_end(&mut self, blob: &mut NewBlob) -> Result<(), Error> {
        self.buffer[blob.buffered..][..TAG_BYTES].copy_from_slice(&blob.cipher.tag());
        blob.buffered += TAG_BYTES;
        self.write_buffer(blob)
    }

    /// Makes `blob` part of its pack, under this `id`. Until now, its bytes were only written past
    /// the pack's recorded end. Queues the pack for upload if it is full.
    fn commit(&mut self, mut blob: NewBlob, id: Id) -> Result<(), Error> {
        // Write the buffered bytes and the authentication tag.
        self.write_end(&mut blob)?;
        // Chunks and trees have separate open packs. `slot` says which one the blob is in.
        let pack = self.open[blob.slot].as_mut().expect("`begin_blob` has opened it");
        let length = blob.end - pack.length;
        pack.blobs.push(IndexBlob {
            id,
            kind: if blob.slot == TREES { BlobKind::Tree } else { BlobKind::Data },
            offset: pack.length.try_into().expect("a pack is far below 4 GiB"),
            length: length as u32,
            uncompressed_length: blob.uncompressed_length,
        });

        // While the blob was written, it updated copies of the pack's digest and length. Adopt
        // those copies now.
        pack.digest = blob.digest;
        pack.length = blob.end;
        self.new_bytes += length;
        let is_full = pack.length >= PACK_BYTES || pack.blobs.len() >= INDEX_BLOBS;
        if is_full { self.finish(blob.slot) } else { Ok(()) }
    }

    /// Finishes the open pack in `slot` (`CHUNKS` or `TREES`): appends the list of its blobs, and
    /// queues the pack for upload.
    fn finish(&mut self, slot: usize) -> Result<(), Error> {
        let open = self.open[slot].take();
        let Some(mut pack) = open.filter(|pack| !pack.blobs.is_empty()) else { return Ok(()) };

        let header = self.encode_header(&pack.blobs);
        pack.file.write_all_at(&header, pack.length).map_err(self.temporary_file_error())?;
        pack.digest.update(&header);
        pack.length += header.len() as u64;

        // An abandoned blob may have left bytes beyond the header, so truncate the file.
        pack.file.set_len(pack.length).map_err(self.temporary_file_error())?;
        pack.blobs.shrink_to_fit();

        self.waiting.push((
            pack.file,
            pack.length,
            IndexPack { id: pack.digest.into(), blobs: pack.blobs },
        ));
        Ok(())
    }

    /// Encodes the end of a pack, which restic calls its header: the encrypted list of its `blobs`,
    /// followed by the length of that list.
    fn encode_header(&self, blobs: &[IndexBlob]) -> Vec<u8> {
        let list_bytes_max = NONCE_BYTES + blobs.len() * HEADER_ENTRY_BYTES_MAX + TAG_BYTES;
        let mut header = Vec::with_capacity(list_bytes_max + size_of::<u32>());
        header.resize(NONCE_BYTES, 0);
        for blob in blobs {
            let is_compressed = blob.uncompressed_length > 0;
            let kind_flag = if blob.kind == BlobKind::Tree { TREE_FLAG } else { 0 };
            header.push(if is_compressed { kind_flag | COMPRESSED_FLAG } else { kind_flag });
            header.extend(blob.length.to_le_bytes());
            if is_compressed {
                header.extend(blob.uncompressed_length.to_le_bytes());
            }
            header.extend(blob.id.0);
        }

        self.key.seal_in_place(&mut header);
        header.extend((header.len() as u32).to_le_bytes());
        header
    }

    /// Uploads the finished packs to the repository. Once enough of them have accumulated, also
    /// lists them in an index file, so that the next backup can reuse them if this one is
    /// interrupted.
    pub(crate) fn upload(&mut self, storage: &mut dyn RepositoryStorage) -> Result<(), Error> {
        for (mut file, length, pack) in self.waiting.drain(..) {
            let name = pack_name(&pack.id);
            storage.put(&name, length, &mut file).map_err(storage_error("write", &name))?;
            self.unlisted.packs.push(pack);
        }

        let blobs: usize = self.unlisted.packs.iter().map(|pack| pack.blobs.len()).sum();
        if blobs >= INDEX_BLOBS || self.unlisted.packs.len() >= self.packs_per_index {
            // Write the first index files early, and the later ones less and less often.
            self.packs_per_index = INDEX_PACKS.min(2 * self.packs_per_index);
            // Write an index file for the packs in `self.unlisted`.
            self.list(storage)
        } else {
            Ok(())
        }
    }

    /// Uploads all remaining packs and lists them in an index file, so that a snapshot may refer to
    /// their blobs. Also merges small index files if there are enough of them.
    pub(crate) fn flush(&mut self, repository: &mut Repository<'_>) -> Result<(), Error> {
        self.finish(CHUNKS)?;
        self.finish(TREES)?;
        // The last packs are listed below, so they need no index file of their own.
        self.packs_per_index = INDEX_PACKS;
        self.upload(repository.storage)?;
        for group in merge::due(&repository.index_files) {
            merge::absorb(repository, &group, &mut self.unlisted)?;
            self.list(repository.storage)?;
        }
        self.list(repository.storage)
    }

    /// Writes an index file for the packs that are not listed yet, if there are any.
    fn list(&mut self, storage: &mut dyn RepositoryStorage) -> Result<(), Error> {
        let index = std::mem::take(&mut self.unlisted);
        if index.packs.is_empty() { Ok(()) } else { self.write(storage, "index", &index).map(drop) }
    }

    /// Uploads `content` to `folder` as compressed and encrypted JSON, and returns the file's id.
    /// Used for index files and snapshots.
    pub(crate) fn write(
        &mut self,
        storage: &mut dyn RepositoryStorage,
        folder: &str,
        content: &impl Serialize,
    ) -> Result<Id, Error> {
        // Such a file is encrypted exactly like one blob. So build it as a pack with a single blob,
        // in the slot of `self.open` that is reserved for this (`JSON_FILE`).
        let mut blob = self.begin_blob(JSON_FILE)?;
        // The first byte is stored uncompressed. Its value 2 announces compressed JSON.
        self.push(&mut blob, &[2], Compression::Never)?;
        self.push_json(&mut blob, content)?;
        // Write the buffered bytes and the authentication tag.
        self.write_end(&mut blob)?;

        let mut file = self.open[JSON_FILE].take().expect("`begin_blob` has opened it").file;
        let file_length = blob.end;
        let id = Id::from(blob.digest);
        let name = format!("{folder}/{id}");
        storage.put(&name, file_length, &mut file).map_err(storage_error("write", &name))?;
        self.new_bytes += file_length;
        Ok(id)
    }

    /// Appends `content` to `blob` as compressed JSON, without holding the whole text in memory.
    fn push_json(&mut self, blob: &mut NewBlob, content: &impl Serialize) -> Result<(), Error> {
        let failed = self.temporary_file_error();
        let mut json = BufWriter::with_capacity(JSON_PART_BYTES, CompressingWriter(self, blob));
        let written = serde_json::to_writer(&mut json, content).map_err(io::Error::from);
        // The writer wraps this crate's errors in `io::Error`, so unwrap them again.
        written.and_then(|()| json.flush()).map_err(|error| error.downcast().unwrap_or_else(failed))
    }

    fn temporary_file_error(&self) -> impl FnOnce(io::Error) -> Error + use<'a> {
        let spool = self.spool;
        move |source| spool.failed(source)
    }
}

/// A writer that compresses its input into a blob, one zstd frame per write.
struct CompressingWriter<'r, 'a>(&'r mut Packs<'a>, &'r mut NewBlob);

impl Write for CompressingWriter<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(PART_BYTES)];
        self.0.push(self.1, part, Compression::Always).map_err(io::Error::other)?;
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
