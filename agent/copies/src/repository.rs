//! Reads a backup repository in restic's format. It stores *blobs*: chunks of files, and folder
//! listings called *trees*. Many blobs are stored together in one large file, called a *pack*. The
//! configuration, indexes and snapshots are separate files.

use crate::{
    Error, GET_BYTES_MAX, RepositorySecret, RepositoryStorage,
    format::{BlobKind, Config, Id, IndexFile, SnapshotFile},
    index::{Blob, Index},
    seal::{Key, NONCE_BYTES, sha256},
    tree::{PLAIN_BYTES_MAX, TreeNodes},
    unpack::{Buffers, SHORT_BYTES, Sink, Unpacker},
};
use ring::digest;
use serde::de::DeserializeOwned;
use std::{
    cmp::Reverse,
    collections::BTreeSet,
    io::{self, BufRead, BufReader, Cursor, ErrorKind, Read},
    ops::{Range, RangeInclusive},
};

/// The maximum size of a blob that is unpacked into memory as a whole.
const BLOB_BYTES_MAX: u64 = 64 << 20;
/// A longer blob is fetched in parts of this length.
const PART_BYTES: u64 = 4 << 20;
/// If there are more packs than this, they are listed one subfolder at a time, because the node
/// that stores the repository builds each listing in memory.
const LISTED_PACKS_MAX: usize = 20_000;
/// The maximum size of an index or snapshot after decompression.
const FILE_BYTES_MAX: u64 = 128 << 20;
/// How many extra bytes are read before and after a tree. The trees of neighbouring folders are
/// stored there.
const NEAR: u64 = 256 << 10;

pub(crate) struct Repository<'a> {
    pub storage: &'a mut dyn RepositoryStorage,
    pub key: Key,
    pub index: Index,
    /// The files from which the index was loaded, with their lengths.
    pub index_files: Vec<(Id, u64)>,
    /// Read caches: the first for chunks, the second for trees.
    read_caches: [ReadCache; 2],
    buffers: Buffers,
    /// Whether `buffers` have grown for a long blob.
    has_large_buffers: bool,
}

/// Which neighbouring blobs a request for a short blob prefetches.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Prefetch {
    Trees,
    Chunks,
    Nothing,
}

/// What to do about a damaged index file.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum OnDamage {
    Fail,
    /// Skip the file. Its blobs then count as missing.
    Skip,
}

/// The bytes that were last read from a pack.
#[derive(Default)]
struct ReadCache {
    pack: Option<Id>,
    from: u64,
    bytes: Vec<u8>,
}

impl<'a> Repository<'a> {
    /// Opens a repository without loading its index, because some operations do not need the index.
    pub(crate) fn open(
        storage: &'a mut dyn RepositoryStorage,
        secret: &RepositorySecret,
    ) -> Result<Repository<'a>, Error> {
        let mut repository = Repository::without_config(storage, secret);
        let config: Config = repository.file("config")?;
        if config.version == 2 {
            Ok(repository)
        } else {
            Err(damaged(
                "config",
                &format!("it has version {} of the format, not 2", config.version),
            ))
        }
    }

    /// Opens a repository without reading the file `config`. A restore uses this, because it must
    /// not fail if only `config` is damaged.
    pub(crate) fn without_config(
        storage: &'a mut dyn RepositoryStorage,
        secret: &RepositorySecret,
    ) -> Repository<'a> {
        Repository {
            storage,
            key: secret.key(),
            index: Index::default(),
            index_files: Vec::new(),
            read_caches: Default::default(),
            buffers: Buffers::default(),
            has_large_buffers: false,
        }
    }

    /// Loads the index, which says where each blob is stored, from all index files that no merged
    /// file has superseded.
    pub(crate) fn load_index(&mut self, on_damage: OnDamage) -> Result<(), Error> {
        let mut files = self.list("index")?;
        let mut superseded = BTreeSet::new();

        // Read the longest first. A merged file is longer than each of the files that it
        // supersedes, so these are known before their turn comes.
        files.sort_unstable_by_key(|(id, length)| (Reverse(*length), *id));
        for (id, length) in files {
            if superseded.remove(&id) {
                continue;
            }
            let file: IndexFile = match self.file(&format!("index/{id}")) {
                Err(Error::Damaged { .. }) if on_damage == OnDamage::Skip => continue,
                file => file?,
            };
            superseded.extend(file.supersedes);
            self.index.load(file.packs);
            self.index_files.push((id, length));
        }

        self.index.sort();
        Ok(())
    }

    /// Checks that each pack in the index exists and is long enough for its blobs. Does not verify
    /// the content.
    pub(crate) fn check_packs(&mut self) -> Result<(), Error> {
        let expected = self.index.packs();

        // To save requests, try to get all lengths from one listing. An error is ignored here: if
        // the storage has failed, the listings below fail too.
        let mut listing = if (1..=LISTED_PACKS_MAX).contains(&expected.len()) {
            self.list("data").unwrap_or_default()
        } else {
            Vec::new()
        };
        let must_list_subfolders = listing.is_empty();

        // A pack's subfolder is the first byte of its id.
        let subfolder_of = |pack: &Id| pack.0[0];
        for group in expected.chunk_by(|(a, _), (b, _)| subfolder_of(a) == subfolder_of(b)) {
            if must_list_subfolders {
                let (first_pack, _) = &group[0];
                listing = self.list(&format!("data/{:02x}", subfolder_of(first_pack)))?;
            }
            for (pack, min_length) in group {
                self.check_pack_length(pack, *min_length, &listing)?;
            }
        }
        Ok(())
    }

    /// Checks that `pack` has at least `min_length` bytes. `listing` has the ids and the actual
    /// lengths of packs, sorted by id.
    fn check_pack_length(
        &mut self,
        pack: &Id,
        min_length: u64,
        listing: &[(Id, u64)],
    ) -> Result<(), Error> {
        let name = pack_name(pack);
        let is_long_enough = match listing.binary_search_by_key(pack, |(id, _)| *id) {
            Ok(index) => listing[index].1 >= min_length,
            // The storage may be another machine with an older Disco, whose listings of packs are
            // empty. So try to read the last byte that the pack must have.
            Err(_) => {
                !self.storage.get(&name, min_length - 1, 1).map_err(read_error(&name))?.is_empty()
            }
        };
        if is_long_enough { Ok(()) } else { Err(damaged(&name, "it is too short")) }
    }

    /// Reads all snapshots, with their ids, the oldest first.
    pub(crate) fn snapshots(&mut self) -> Result<Vec<(Id, SnapshotFile)>, Error> {
        self.snapshots_beginning_with("")
    }

    /// Like [`Repository::snapshots`], but reads only the snapshots whose ids begin with `digits`.
    pub(crate) fn snapshots_beginning_with(
        &mut self,
        digits: &str,
    ) -> Result<Vec<(Id, SnapshotFile)>, Error> {
        let mut snapshots = Vec::new();
        for (id, _) in self.list("snapshots")? {
            if id.to_string().starts_with(digits) {
                snapshots.push((id, self.file(&format!("snapshots/{id}"))?));
            }
        }
        snapshots.sort_by_key(|(_, snapshot): &(Id, SnapshotFile)| snapshot.time);
        Ok(snapshots)
    }

    /// Reads the snapshot with this full id. Returns [`Error::Missing`] if there is no such
    /// snapshot.
    pub(crate) fn snapshot(&mut self, id: &str) -> Result<SnapshotFile, Error> {
        let name = format!("snapshots/{id}");
        match crate::is_name(&name).then(|| self.storage.get(&name, 0, 0)) {
            Some(Ok(sealed)) => self.parse(&name, sealed),
            Some(Err(error)) if error.kind() != ErrorKind::NotFound => {
                Err(storage_error("read", &name)(error))
            }
            _ => Err(Error::Missing(format!("snapshot {id}"))),
        }
    }

    /// Lists the ids and lengths of the files in a folder, sorted by id. Ignores the files whose
    /// names are not valid in a repository.
    pub(crate) fn list(&mut self, folder: &str) -> Result<Vec<(Id, u64)>, Error> {
        // A file's id is the last component of its path, in hexadecimal.
        let parse_id = |path: &str| Id::try_from(path.rsplit('/').next()?.to_owned()).ok();

        let listing = self.storage.list(folder).map_err(storage_error("list", folder))?;
        let mut files: Vec<_> = listing
            .into_iter()
            .filter(|(path, _)| crate::is_name(path))
            .filter_map(|(path, length)| Some((parse_id(&path)?, length)))
            .collect();
        files.sort_unstable();
        Ok(files)
    }

    /// Whether the repository has a key file. Fails if any key file is damaged: only `restic` needs
    /// the key files, but it stops at a damaged key file.
    pub(crate) fn has_key_file(&mut self) -> Result<bool, Error> {
        let keys = self.list("keys")?;
        for (id, _) in &keys {
            let name = format!("keys/{id}");
            if sha256(&self.storage.get(&name, 0, 0).map_err(read_error(&name))?) != id.0 {
                return Err(damaged(&name, "its content does not match its name"));
            }
        }
        Ok(!keys.is_empty())
    }

    /// Reads a file that must exist and is not a pack: the configuration, an index or a snapshot.
    pub(crate) fn file<T: DeserializeOwned>(&mut self, name: &str) -> Result<T, Error> {
        let sealed = self.storage.get(name, 0, 0).map_err(read_error(name))?;
        self.parse(name, sealed)
    }

    /// Verifies, decrypts and decompresses the content of the file `name`, and parses it as JSON.
    fn parse<T: DeserializeOwned>(&self, name: &str, mut sealed: Vec<u8>) -> Result<T, Error> {
        if sealed.len() as u64 > GET_BYTES_MAX {
            return Err(damaged(name, "it is too long"));
        }
        if name.split_once('/').is_some_and(|(_, digest)| hex::encode(sha256(&sealed)) != digest) {
            return Err(damaged(name, "its content does not match its name"));
        }

        let text = self
            .key
            .open(&mut sealed)
            .ok_or_else(|| damaged(name, "it was encrypted with another key, or changed"))?;
        let parsed = match text.split_first() {
            // A first byte of 2 means that the rest is compressed.
            Some((2, compressed)) => {
                zstd::Decoder::with_buffer(compressed).map_err(serde_json::Error::io).and_then(
                    |decoder| serde_json::from_reader(BufReader::new(decoder.take(FILE_BYTES_MAX))),
                )
            }
            _ => serde_json::from_slice(text),
        };
        parsed.map_err(|error| damaged(name, &error.to_string()))
    }

    /// Reads the tree `id`, verifies it against its digest, and returns an iterator over its nodes,
    /// which are the entries of one folder.
    pub(crate) fn nodes(&mut self, id: &Id) -> Result<TreeNodes, Error> {
        let position = self.position(id)?;
        let (pack, blob) = self.locate(position)?;
        if blob.uncompressed_length as usize <= PLAIN_BYTES_MAX {
            return TreeNodes::new(
                *id,
                Box::new(Cursor::new(self.blob(position, BlobKind::Tree)?)),
            );
        }

        // A large tree stays compressed in memory, and is decompressed while it is parsed.
        let json = zstd::Decoder::with_buffer(Cursor::new(self.compressed(pack, &blob)?));
        TreeNodes::new(
            *id,
            Box::new(json.map_err(|error| damaged(&pack_name(&pack), &error.to_string()))?),
        )
    }

    /// Returns the position of a chunk or a tree in the index. A missing blob counts as damage.
    pub(crate) fn position(&self, id: &Id) -> Result<usize, Error> {
        self.index
            .position(id)
            .ok_or_else(|| damaged(&format!("blob {id}"), "it is not listed in any index"))
    }

    /// Reads a chunk or a tree, and checks it against its digest.
    pub(crate) fn blob(&mut self, position: usize, kind: BlobKind) -> Result<Vec<u8>, Error> {
        let (pack, blob) = self.locate(position)?;
        if blob.plain_length() > BLOB_BYTES_MAX {
            return Err(damaged(&pack_name(&pack), "a blob in it is too long"));
        }
        let mut plain = Vec::with_capacity(blob.plain_length() as usize);
        let nearby = if kind == BlobKind::Tree { Prefetch::Trees } else { Prefetch::Chunks };
        self.stream(pack, &[blob], nearby, &mut |part| plain.extend_from_slice(part))?;
        Ok(plain)
    }

    /// Reads `blobs`, which are consecutive in `pack`, and passes their decrypted and decompressed
    /// content to `sink` in parts. A blob can be verified only at its end, so the caller must
    /// discard what `sink` has received if this call fails.
    ///
    /// `nearby` says which neighbouring blobs are probably needed next, and are fetched into a
    /// cache with the same request.
    pub(crate) fn stream(
        &mut self,
        pack: Id,
        blobs: &[Blob],
        nearby: Prefetch,
        sink: Sink<'_>,
    ) -> Result<(), Error> {
        let (Some(first), Some(last)) = (blobs.first(), blobs.last()) else { return Ok(()) };
        let Repository { storage, key, read_caches, buffers, has_large_buffers, .. } = self;

        // A short blob is read together with its neighbours, through a cache. Other reads bypass
        // the cache, and may enlarge the decryption buffers. To save memory, free those buffers
        // when a cached read follows.
        let uses_cache = nearby != Prefetch::Nothing && first.length as usize <= SHORT_BYTES;
        if uses_cache && *has_large_buffers {
            *buffers = Buffers::default();
        }
        *has_large_buffers = !uses_cache;

        // Trees and chunks are read in alternation, so each kind has a cache of its own.
        let [chunk_cache, tree_cache] = read_caches;
        let cache = if nearby == Prefetch::Trees { tree_cache } else { chunk_cache };

        let mut unpacker = Unpacker::new(key, buffers, blobs.iter().copied(), first.start());
        let mut push = |bytes: &[u8]| unpacker.push(bytes, sink);
        // Call `read` even if `uses_cache` is false. It then streams directly from the storage,
        // unless the range happens to be cached.
        cache.read(*storage, pack, first.start()..last.end(), nearby, &mut push)?;
        unpacker.finish().map_err(|reason| damaged(&pack_name(&pack), reason))
    }

    /// Frees the memory that reading has used. Call it when no tree will be read for a while.
    pub(crate) fn release_buffers(&mut self) {
        (self.read_caches, self.buffers) = Default::default();
    }

    /// Whether [`Repository::blob`] can read these blobs.
    pub(crate) fn fits_in_memory(&self, positions: &[usize]) -> bool {
        positions.iter().all(|position| {
            self.index.at(*position).is_some_and(|(_, blob)| blob.plain_length() <= BLOB_BYTES_MAX)
        })
    }

    /// Returns the pack and the location of the blob at this position of the index.
    pub(crate) fn locate(&self, position: usize) -> Result<(Id, Blob), Error> {
        self.index.at(position).ok_or_else(|| damaged("a blob", "its pack is not in the index"))
    }

    /// Reads and decrypts a compressed tree from `pack`, and verifies it against its digest.
    /// Returns it still compressed, because the tree of a huge folder would take too much memory.
    fn compressed(&mut self, pack: Id, blob: &Blob) -> Result<Vec<u8>, Error> {
        let name = pack_name(&pack);
        let mut text = Vec::new();
        let mut collect = |bytes: &[u8]| text.extend_from_slice(bytes);
        // Cache 0 is for chunks, and cache 1 for trees.
        self.read_caches[1].read(
            self.storage,
            pack,
            blob.start()..blob.end(),
            Prefetch::Trees,
            &mut collect,
        )?;

        // Decrypt in place. The plaintext then lies between the nonce and the authentication tag,
        // so cut off both.
        let opened = self.key.open(&mut text);
        let length = opened.ok_or_else(|| damaged(&name, "a blob in it was changed"))?.len();
        text.drain(..NONCE_BYTES);
        text.truncate(length);

        // A blob's id is the digest of its decompressed content.
        let id = unpacked_id(&text, blob.uncompressed_length)
            .map_err(|error| damaged(&name, &error.to_string()))?;
        if blob.is(&id.0) {
            Ok(text)
        } else {
            Err(damaged(&name, "a blob in it does not match its digest"))
        }
    }
}

impl ReadCache {
    /// Passes a range of the stored bytes of `pack` to `sink`, from this cache if it has them, and
    /// otherwise from `storage`. `nearby` says what else to fetch into the cache in that case.
    fn read(
        &mut self,
        storage: &mut dyn RepositoryStorage,
        pack: Id,
        Range { start, end }: Range<u64>,
        nearby: Prefetch,
        sink: Sink<'_>,
    ) -> Result<(), Error> {
        let is_cached = self.pack == Some(pack) && self.from <= start && end <= self.end();
        if !is_cached {
            let bypasses_cache = nearby == Prefetch::Nothing || end - start > SHORT_BYTES as u64;
            if bypasses_cache {
                // Leave the cache empty, but positioned at `end`. The next call can then tell
                // whether it continues this read.
                *self = ReadCache { pack: Some(pack), from: end, bytes: Vec::new() };
                return fetch_in_parts(storage, &pack_name(&pack), start..end, sink);
            }
            self.refill(storage, pack, start..end, nearby)?;
        }

        sink(&self.bytes[(start - self.from) as usize..(end - self.from) as usize]);
        Ok(())
    }

    /// The offset in the pack at which the cached bytes end.
    fn end(&self) -> u64 {
        self.from + self.bytes.len() as u64
    }

    /// Replaces the cached bytes with a range of `pack`. Each request takes time, so this also
    /// fetches what is probably needed next: the trees on both sides, or the following chunks.
    fn refill(
        &mut self,
        storage: &mut dyn RepositoryStorage,
        pack: Id,
        Range { start, end }: Range<u64>,
        nearby: Prefetch,
    ) -> Result<(), Error> {
        let continues_last_read =
            self.pack == Some(pack) && start <= self.end() && self.end() <= end;
        let (from, to) = match nearby {
            Prefetch::Trees => (start.saturating_sub(NEAR), end + NEAR),
            Prefetch::Chunks if continues_last_read => (start, end + 4 * NEAR),
            _ => (start, end),
        };
        // The pack may end before `to`, so only the bytes up to `end` are required.
        let (min_length, max_length) = (end - from, to - from);

        // The cache is invalid until the fetch has succeeded.
        self.pack = None;
        self.from = from;
        self.bytes.clear();
        self.bytes.reserve_exact(max_length as usize);
        let mut collect = |bytes: &[u8]| self.bytes.extend_from_slice(bytes);
        fetch(storage, &pack_name(&pack), from, min_length..=max_length, &mut collect)?;
        self.pack = Some(pack);
        Ok(())
    }
}

/// Streams a range of a file to `sink`, with one request for each `PART_BYTES`.
fn fetch_in_parts(
    storage: &mut dyn RepositoryStorage,
    name: &str,
    Range { start, end }: Range<u64>,
    sink: Sink<'_>,
) -> Result<(), Error> {
    (start..end).step_by(PART_BYTES as usize).try_for_each(|from| {
        let length = PART_BYTES.min(end - from);
        fetch(storage, name, from, length..=length, sink)
    })
}

/// Streams a part of a file to `sink`, with one request. Asks for the upper bound of `lengths`, and
/// fails if fewer bytes than the lower bound arrive.
pub(crate) fn fetch(
    storage: &mut dyn RepositoryStorage,
    name: &str,
    from: u64,
    lengths: RangeInclusive<u64>,
    sink: Sink<'_>,
) -> Result<(), Error> {
    let mut count = 0;
    let mut counting = |bytes: &[u8]| {
        let bytes = &bytes[..bytes.len().min((lengths.end() - count) as usize)];
        count += bytes.len() as u64;
        sink(bytes);
    };
    storage.stream(name, from, *lengths.end(), &mut counting).map_err(read_error(name))?;
    if lengths.contains(&count) { Ok(()) } else { Err(damaged(name, "it is too short")) }
}

/// Computes the id of a compressed blob whose uncompressed length should be `length`.
fn unpacked_id(compressed: &[u8], length: u32) -> io::Result<Id> {
    // One more byte, so that a blob that is too long has another digest.
    let mut plain =
        BufReader::new(zstd::Decoder::with_buffer(compressed)?.take(u64::from(length) + 1));
    let mut digest = digest::Context::new(&digest::SHA256);
    while !plain.fill_buf()?.is_empty() {
        digest.update(plain.buffer());
        plain.consume(plain.buffer().len());
    }
    Ok(digest.into())
}

/// Returns a function that wraps an I/O error of a `RepositoryStorage`, adding the action and the
/// name of the file.
pub(crate) fn storage_error(
    action: &'static str,
    name: &str,
) -> impl FnOnce(std::io::Error) -> Error {
    move |source| Error::Place { action, name: name.to_owned(), source }
}

/// Like [`storage_error`], for a file that must exist: its absence is damage.
pub(crate) fn read_error(name: &str) -> impl FnOnce(std::io::Error) -> Error {
    move |source| {
        if source.kind() == ErrorKind::NotFound {
            damaged(name, "it is missing")
        } else {
            storage_error("read", name)(source)
        }
    }
}

pub(crate) fn pack_name(pack: &Id) -> String {
    format!("data/{:02x}/{pack}", pack.0[0])
}

/// Parses the digest in the name of a repository file. Returns `None` for `config`.
pub(crate) fn id_of(name: &str) -> Option<Id> {
    name.rsplit_once('/')?.1.to_owned().try_into().ok()
}

pub(crate) fn damaged(name: &str, reason: &str) -> Error {
    Error::Damaged { name: name.to_owned(), why: reason.to_owned() }
}
