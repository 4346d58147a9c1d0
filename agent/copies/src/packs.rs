//! Collects blobs (chunks and trees) in larger files, called packs, and uploads the packs to the
//! repository.
//!
//! A pack is first built in a local file. It cannot be uploaded before it is complete, because its
//! name is the digest of its whole content. While services are paused, finished packs stay on this
//! machine, because a slow upload would prolong the pause.

use crate::{
    Error, RepositoryStorage,
    format::{BlobKind, Id, IndexBlob, IndexFile, IndexPack},
    index::Index,
    merge,
    repository::{Repository, pack_name, place_error},
    seal::{Key, NONCE_BYTES, sha256},
    spool::Spool,
    tree::BuiltTree,
};
use ring::digest;
use serde::Serialize;
use std::{
    fs::File,
    io::{self, BufWriter, Seek, Write},
};
use zstd::bulk::Compressor;

/// A pack is finished when it reaches this size, or has `INDEX_BLOBS` blobs.
const PACK_BYTES: u64 = 16 << 20;
/// A new index file is written once this many blobs (or `INDEX_PACKS` packs) have been uploaded
/// since the last one. After a crash, the next copy reuses all data that is listed in an index
/// file.
const INDEX_BLOBS: usize = 16_384;
const INDEX_PACKS: usize = 32;

pub(crate) struct Packs<'a> {
    spool: Spool<'a>,
    key: Key,
    compressor: Compressor<'static>,
    /// Holds one encrypted blob. The buffer is reused, so that memory does not become fragmented.
    buffer: Vec<u8>,
    /// The open packs. Chunks and trees go into separate packs, because restic reads them
    /// differently.
    open: [Option<Pack>; 2],
    /// Finished packs that are not in the repository yet.
    waiting: Vec<(File, u64, IndexPack)>,
    /// Packs that are uploaded, but not listed in an index file yet.
    unlisted: IndexFile,
    /// Bytes written to the repository, or waiting to be uploaded.
    pub new_bytes: u64,
}

struct Pack {
    file: File,
    digest: digest::Context,
    length: u64,
    blobs: Vec<IndexBlob>,
}

impl<'a> Packs<'a> {
    pub(crate) fn new(spool: Spool<'a>, key: Key) -> Result<Packs<'a>, Error> {
        let compressor = Compressor::new(1).map_err(|error| spool.failed(error))?;
        let buffer = Vec::new();
        let open = [None, None];
        let waiting = Vec::new();
        Ok(Packs {
            spool,
            key,
            compressor,
            buffer,
            open,
            waiting,
            unlisted: IndexFile::default(),
            new_bytes: 0,
        })
    }

    /// Like [`Packs::add`], but uploads a finished pack at once.
    pub(crate) fn store(
        &mut self,
        repository: &mut Repository<'_>,
        kind: BlobKind,
        bytes: &[u8],
    ) -> Result<Id, Error> {
        let id = self.add(&mut repository.index, kind, bytes)?;
        self.upload(repository.place).map(|()| id)
    }

    pub(crate) fn store_tree(
        &mut self,
        repository: &mut Repository<'_>,
        tree: BuiltTree,
    ) -> Result<Id, Error> {
        match tree {
            BuiltTree::Plain(json) => self.store(repository, BlobKind::Tree, &json),
            BuiltTree::Compressed { id, .. } if repository.index.has(&id) => Ok(id),
            BuiltTree::Compressed { id, plain_length, mut bytes } => {
                bytes.splice(..0, [0; NONCE_BYTES]);
                let usual = std::mem::replace(&mut self.buffer, bytes);
                self.append(BlobKind::Tree, id, plain_length)?;
                repository.index.add(&id);
                self.buffer = usual;
                self.upload(repository.place).map(|()| id)
            }
        }
    }

    /// Adds a chunk or a tree, unless the repository already has it. Does not use the network.
    pub(crate) fn add(
        &mut self,
        index: &mut Index,
        kind: BlobKind,
        bytes: &[u8],
    ) -> Result<Id, Error> {
        let id = Id(sha256(bytes));
        if index.has(&id) {
            return Ok(id);
        }
        if self.waiting.iter().map(|(_, length, _)| length).sum::<u64>() > self.spool.bytes_max() {
            return Err(self.spool.overflow());
        }
        let plain = self.fill_buffer(bytes).map_err(self.spool_error())?;
        self.append(kind, id, plain)?;
        index.add(&id);
        Ok(id)
    }

    /// Stores a blob whose present pack is to be deleted.
    pub(crate) fn store_again(
        &mut self,
        place: &mut dyn RepositoryStorage,
        kind: BlobKind,
        id: Id,
        bytes: &[u8],
    ) -> Result<(), Error> {
        let plain = self.fill_buffer(bytes).map_err(self.spool_error())?;
        self.append(kind, id, plain)?;
        self.upload(place)
    }

    /// Uploads all remaining packs, and lists them in an index file together with `others`.
    pub(crate) fn flush_with(
        &mut self,
        place: &mut dyn RepositoryStorage,
        others: Vec<IndexPack>,
    ) -> Result<(), Error> {
        self.finish(false)?;
        self.finish(true)?;
        self.upload(place)?;
        self.unlisted.packs.extend(others);
        self.list(place)
    }

    /// Encrypts the blob in `buffer`, and appends it to a pack.
    fn append(&mut self, kind: BlobKind, id: Id, plain: u32) -> Result<(), Error> {
        self.key.seal_in_place(&mut self.buffer);
        let is_tree = kind == BlobKind::Tree;
        if self.open[usize::from(is_tree)].is_none() {
            let file = self.spool.file()?;
            self.open[usize::from(is_tree)] = Some(Pack {
                file,
                digest: digest::Context::new(&digest::SHA256),
                length: 0,
                blobs: Vec::new(),
            });
        }
        let pack = self.open[usize::from(is_tree)].as_mut().expect("it was just opened");
        let offset = pack.length.try_into().expect("a pack is far below 4 GiB");
        let result = pack.append(&self.buffer);
        pack.blobs.push(IndexBlob {
            id,
            kind,
            offset,
            length: self.buffer.len() as u32,
            uncompressed_length: plain,
        });
        let is_full = pack.length >= PACK_BYTES || pack.blobs.len() >= INDEX_BLOBS;
        result.map_err(self.spool_error())?;
        self.new_bytes += self.buffer.len() as u64;
        if is_full { self.finish(is_tree) } else { Ok(()) }
    }

    /// Finishes a pack by appending the list of its blobs.
    fn finish(&mut self, is_tree: bool) -> Result<(), Error> {
        let Some(mut pack) = self.open[usize::from(is_tree)].take() else { return Ok(()) };
        let mut header = Vec::with_capacity(pack.blobs.len() * 41);
        for blob in &pack.blobs {
            let is_compressed = blob.uncompressed_length > 0;
            header.push(u8::from(is_tree) + if is_compressed { 2 } else { 0 });
            header.extend(blob.length.to_le_bytes());
            if is_compressed {
                header.extend(blob.uncompressed_length.to_le_bytes());
            }
            header.extend(blob.id.0);
        }
        let sealed = self.key.seal(&header);
        let written = pack
            .append(&sealed)
            .and_then(|()| pack.append(&(sealed.len() as u32).to_le_bytes()))
            .and_then(|()| pack.file.rewind());
        written.map_err(self.spool_error())?;
        self.waiting.push((
            pack.file,
            pack.length,
            IndexPack { id: pack.digest.into(), blobs: pack.blobs },
        ));
        Ok(())
    }

    /// Uploads the finished packs to the repository. Also writes an index file if one is due.
    pub(crate) fn upload(&mut self, place: &mut dyn RepositoryStorage) -> Result<(), Error> {
        for (mut file, length, pack) in self.waiting.drain(..) {
            let name = pack_name(&pack.id);
            place.put(&name, length, &mut file).map_err(place_error("write", &name))?;
            self.unlisted.packs.push(pack);
        }
        let blobs: usize = self.unlisted.packs.iter().map(|pack| pack.blobs.len()).sum();
        if blobs >= INDEX_BLOBS || self.unlisted.packs.len() >= INDEX_PACKS {
            self.list(place)
        } else {
            Ok(())
        }
    }

    /// Uploads all remaining packs and lists them in an index file, so that a snapshot may refer to
    /// their blobs.
    pub(crate) fn flush(&mut self, repository: &mut Repository<'_>) -> Result<(), Error> {
        self.finish(false)?;
        self.finish(true)?;
        self.upload(repository.place)?;
        for group in merge::due(&repository.index_files) {
            merge::absorb(repository, &group, &mut self.unlisted)?;
            self.list(repository.place)?;
        }
        self.list(repository.place)
    }

    fn list(&mut self, place: &mut dyn RepositoryStorage) -> Result<(), Error> {
        let index = std::mem::take(&mut self.unlisted);
        if index.packs.is_empty() { Ok(()) } else { self.write(place, "index", &index).map(drop) }
    }

    /// Writes a file that is not a pack: an index or a snapshot.
    pub(crate) fn write(
        &mut self,
        place: &mut dyn RepositoryStorage,
        folder: &str,
        content: &impl Serialize,
    ) -> Result<Id, Error> {
        let compress = || {
            // A first byte of 2 means that the rest is compressed.
            let mut json =
                BufWriter::new(zstd::Encoder::new([&[0; NONCE_BYTES][..], &[2]].concat(), 1)?);
            serde_json::to_writer(&mut json, content)?;
            json.into_inner()?.finish()
        };
        let mut sealed = compress().map_err(self.spool_error())?;
        self.key.seal_in_place(&mut sealed);
        let id = Id(sha256(&sealed));
        let name = format!("{folder}/{id}");
        place
            .put(&name, sealed.len() as u64, &mut &*sealed)
            .map_err(place_error("write", &name))?;
        self.new_bytes += sealed.len() as u64;
        Ok(id)
    }

    fn spool_error(&self) -> impl FnOnce(io::Error) -> Error + use<'a> {
        let spool = self.spool;
        move |source| spool.failed(source)
    }

    /// Compresses `bytes` into `buffer`, leaving room for the nonce at the start. Returns the
    /// uncompressed length, or 0 if the bytes are stored without compression.
    fn fill_buffer(&mut self, bytes: &[u8]) -> io::Result<u32> {
        self.buffer.clear();
        self.buffer.resize(NONCE_BYTES + zstd::zstd_safe::compress_bound(bytes.len()), 0);
        let length = self.compressor.compress_to_buffer(bytes, &mut self.buffer[NONCE_BYTES..])?;
        // Photos and archives barely compress, and are faster to read if stored uncompressed.
        if length < bytes.len() - bytes.len() / 32 {
            self.buffer.truncate(NONCE_BYTES + length);
            return Ok(bytes.len() as u32);
        }
        self.buffer.truncate(NONCE_BYTES);
        self.buffer.extend_from_slice(bytes);
        Ok(0)
    }
}

impl Pack {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.update(bytes);
        self.length += bytes.len() as u64;
        self.file.write_all(bytes)
    }
}
