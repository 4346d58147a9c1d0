//! Reads stored data back and verifies it: all that one snapshot needs, a share of the repository's
//! files, or both.

use crate::{
    CheckSummary, Error, RepositorySecret, RepositoryStorage,
    format::{BlobKind, Id, NodeKind},
    index::Blob,
    repository::{Repository, damaged, pack_name, place_error, read_error},
    seal::sha256,
    walk::DEPTH_MAX,
};
use ring::digest;
use std::{collections::BTreeMap, ops::Range};

/// How much of a file one request fetches.
const PIECE_BYTES: u64 = 2 << 20;
/// Restic's chunks have at most 8 MiB, and ours less.
const CHUNK_BYTES_MAX: u32 = 9 << 20;

/// Packs, index files and snapshots, chosen by the first 16 bits of their ids. Shares that follow
/// each other cover the whole repository in turn.
#[derive(Clone, Debug)]
pub struct CheckSample {
    /// The first value.
    pub first: u16,
    /// How many values, up to 65536. After 65535 comes 0.
    pub count: u32,
    /// Further files, with their lengths: those that a copy has just stored.
    pub written: Vec<(String, u64)>,
}

impl CheckSample {
    fn has(&self, bytes: [u8; 2]) -> bool {
        u32::from(u16::from_be_bytes(bytes).wrapping_sub(self.first)) < self.count
    }

    fn files(&self, place: &mut dyn RepositoryStorage) -> Result<BTreeMap<String, u64>, Error> {
        let folders = Vec::from_iter(
            (0..=u8::MAX).filter(|high| (0..=u8::MAX).any(|low| self.has([*high, low]))),
        );
        let mut files = packs_in(place, &folders)?;
        // A copy reads neither earlier snapshots nor superseded index files, so nothing else would
        // notice their damage.
        for folder in ["index", "snapshots"] {
            files.extend(place.list(folder).map_err(place_error("list", folder))?);
        }
        files.retain(|(name, _)| id_of(name).is_some_and(|id| self.has([id.0[0], id.0[1]])));
        Ok(self
            .written
            .iter()
            .filter(|(name, _)| id_of(name).is_some())
            .cloned()
            .chain(files)
            .collect())
    }
}

/// Reads all data of a snapshot and verifies each chunk and tree against its digest.
///
/// # Errors
/// An operation on `place` failed, or data is missing or damaged.
pub fn check(
    place: &mut dyn RepositoryStorage,
    secret: &RepositorySecret,
    snapshot: &str,
) -> Result<CheckSummary, Error> {
    read_back(place, secret, Some(snapshot), None)
}

/// Does what [`check`] does for `snapshot`, and compares each file of `share` with the digest that
/// is its name. No chunk is fetched twice. A share has only the packs that exist;
/// [`copy`](crate::copy) notices missing ones.
///
/// # Errors
/// As [`check`].
pub fn read_back(
    place: &mut dyn RepositoryStorage,
    secret: &RepositorySecret,
    snapshot: Option<&str>,
    share: Option<&CheckSample>,
) -> Result<CheckSummary, Error> {
    let mut files = share.map(|share| share.files(place)).transpose()?.unwrap_or_default();
    place.will_process(files.values().sum());
    let mut checked = CheckSummary { files: 0, bytes: 0 };
    if let Some(snapshot) = snapshot {
        let mut repository = Repository::open(place, secret)?;
        let tree = repository.snapshot(snapshot)?.tree;
        repository.load_index(false)?;
        let mut check =
            Check { needed: vec![None; repository.index.len()], repository, checked: &mut checked };
        check.tree(&tree, 0)?;
        check.chunks(&mut files)?;
    }
    for (name, length) in files {
        SequentialReader::new(&name, length).finish(place)?;
        checked.bytes += length;
    }
    Ok(checked)
}

struct Check<'a, 'p> {
    repository: Repository<'p>,
    /// For each position in the index, as what the snapshot needs that blob. A tree is verified
    /// already.
    needed: Vec<Option<BlobKind>>,
    checked: &'a mut CheckSummary,
}

impl Check<'_, '_> {
    fn tree(&mut self, id: &Id, depth: usize) -> Result<(), Error> {
        // The snapshot's own tree is one level above the top folder.
        if depth > DEPTH_MAX + 1 {
            return Err(damaged(&format!("tree {id}"), "its folders are too deep"));
        }
        // Folders with the same content share one tree, so this tree may have been visited already.
        if self.needed[self.repository.position(id)?].replace(BlobKind::Tree)
            == Some(BlobKind::Tree)
        {
            return Ok(());
        }
        for node in self.repository.nodes(id)? {
            let node = node?;
            self.checked.files += u64::from(node.kind != NodeKind::Dir);
            for chunk in node.content.iter().flatten() {
                self.needed[self.repository.position(chunk)?].get_or_insert(BlobKind::Data);
            }
            if let Some(tree) = &node.subtree {
                self.tree(tree, depth + 1)?;
            }
        }
        Ok(())
    }

    /// Verifies the needed chunks. If their pack is in `files`, reads it whole, and removes it from
    /// there.
    fn chunks(self, files: &mut BTreeMap<String, u64>) -> Result<(), Error> {
        let Check { mut repository, needed, checked } = self;
        // In the order in which they are stored, most requests fetch several chunks.
        let mut order: Vec<u32> = (0..)
            .zip(needed)
            .filter_map(|(position, kind)| (kind == Some(BlobKind::Data)).then_some(position))
            .collect();
        order.sort_unstable_by_key(|position| repository.index.order(*position as usize));
        for position in &order {
            let (pack, blob) = repository.locate(*position as usize)?;
            if !files.contains_key(&pack_name(&pack)) {
                repository.place.will_process(blob.length.into());
            }
        }
        let mut current = None;
        let mut whole = None::<SequentialReader>;
        for position in order {
            let (pack, blob) = repository.locate(position as usize)?;
            if current.replace(pack) != Some(pack) {
                whole.map_or(Ok(()), |whole| whole.finish(repository.place))?;
                whole = files
                    .remove_entry(&pack_name(&pack))
                    .map(|(name, length)| SequentialReader::new(&name, length));
            }
            match &mut whole {
                Some(whole) => whole.verify(&mut repository, &blob)?,
                None => {
                    repository.blob(position as usize, BlobKind::Data)?;
                    repository.place.has_processed(blob.length.into());
                }
            }
            checked.bytes += blob.plain_length();
        }
        whole.map_or(Ok(()), |whole| whole.finish(repository.place))
    }
}

/// Reads a file once from its beginning to its end.
struct SequentialReader {
    name: String,
    length: u64,
    digest: digest::Context,
    /// The last piece, and its offset.
    piece: Vec<u8>,
    from: u64,
}

impl SequentialReader {
    fn new(name: &str, length: u64) -> SequentialReader {
        SequentialReader {
            name: name.to_owned(),
            length,
            digest: digest::Context::new(&digest::SHA256),
            piece: Vec::new(),
            from: 0,
        }
    }

    /// Call it in the order of the offsets.
    fn verify(&mut self, repository: &mut Repository<'_>, blob: &Blob) -> Result<(), Error> {
        if blob.length.max(blob.plain) > CHUNK_BYTES_MAX {
            return Err(damaged(&self.name, "a blob in it is too long"));
        }
        let mut sealed = self.read(
            repository.place,
            u64::from(blob.offset)..u64::from(blob.offset) + u64::from(blob.length),
        )?;
        let digest = repository.key.open(&mut sealed).and_then(|text| match blob.plain {
            0 => Some(sha256(text)),
            length => {
                zstd::bulk::decompress(text, length as usize).ok().map(|plain| sha256(&plain))
            }
        });
        if digest.is_some_and(|digest| blob.is(&digest)) {
            Ok(())
        } else {
            Err(damaged(&self.name, "a blob in it was changed"))
        }
    }

    fn finish(mut self, place: &mut dyn RepositoryStorage) -> Result<(), Error> {
        self.read(place, self.length..self.length)?;
        let is_sound = id_of(&self.name).is_some_and(|id| id.0 == self.digest.finish().as_ref());
        if is_sound {
            Ok(())
        } else {
            Err(damaged(&self.name, "its content does not match its name"))
        }
    }

    fn read(
        &mut self,
        place: &mut dyn RepositoryStorage,
        part: Range<u64>,
    ) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::with_capacity((part.end - part.start) as usize);
        loop {
            let end = self.from + self.piece.len() as u64;
            let within = |offset: u64| (offset.clamp(self.from, end) - self.from) as usize;
            bytes.extend_from_slice(&self.piece[within(part.start)..within(part.end)]);
            if end >= part.end {
                return Ok(bytes);
            }
            (self.from, self.piece) = (end, Vec::new());
            // S3 refuses a range that begins after the end.
            if end < self.length {
                self.piece =
                    place.get(&self.name, end, PIECE_BYTES).map_err(read_error(&self.name))?;
            }
            if self.piece.is_empty() {
                return Err(damaged(&self.name, "it is too short"));
            }
            place.has_processed(self.piece.len() as u64);
            self.digest.update(&self.piece);
        }
    }
}

/// The names and lengths of the packs whose ids begin with one of these bytes, and perhaps of
/// others.
pub(crate) fn packs_in(
    place: &mut dyn RepositoryStorage,
    folders: &[u8],
) -> Result<Vec<(String, u64)>, Error> {
    // One long list is cheaper than many short ones. A keeper with an older release cannot make it.
    let mut packs =
        if folders.len() > 4 { place.list("data").unwrap_or_default() } else { Vec::new() };
    if packs.is_empty() {
        for folder in folders.iter().map(|byte| format!("data/{byte:02x}")) {
            packs.extend(place.list(&folder).map_err(place_error("list", &folder))?);
        }
    }
    packs.retain(|(name, _)| crate::is_name(name));
    Ok(packs)
}

/// The digest in the name of a file. `config` has none.
pub(crate) fn id_of(name: &str) -> Option<Id> {
    name.rsplit_once('/')?.1.to_owned().try_into().ok()
}
