//! Reads a backup repository's data back and verifies it: all the data of one snapshot, a sample of
//! the repository's files, or both.
//!
//! The repository has restic's format. Chunks of files and folder listings (trees) are stored
//! together in large files called packs. Each pack, index file and snapshot is named by its id, a
//! hash of its content.

use crate::{
    CheckSummary, Error, RepositorySecret, RepositoryStorage, VerificationJournal,
    format::{BlobKind, Id, NodeKind},
    repository::{OnDamage, Prefetch, Repository, damaged, fetch, id_of, pack_name, storage_error},
    unpack::{Buffers, Sink, Unpacker},
    walk::DEPTH_MAX,
};
use ring::digest;
use std::collections::BTreeMap;

/// How much of a file one request fetches.
const PIECE_BYTES: u64 = 2 << 20;

/// A sample of the repository's packs, index files and snapshots, selected by the first 16 bits of
/// their ids. Consecutive samples cover the whole repository in turn.
#[derive(Clone, Debug)]
pub struct CheckSample {
    /// The first 16-bit id prefix in the sample.
    pub first: u16,
    /// The number of prefixes in the sample, up to 65536. The range wraps around from 65535 to 0.
    pub count: u32,
    /// Additional files to verify, with their lengths: the files that a backup has just stored.
    pub written: Vec<(String, u64)>,
}

impl CheckSample {
    /// Whether an id that begins with these two bytes is in the sample.
    fn has(&self, bytes: [u8; 2]) -> bool {
        u32::from(u16::from_be_bytes(bytes).wrapping_sub(self.first)) < self.count
    }

    /// Lists the repository files that this check reads in full, as names and lengths.
    ///
    /// A sample is a range of the first two bytes of the ids, such as `12f0` to `1310`. The files
    /// that the backup has just written are added to it. So are the files that an interrupted run
    /// of the backup has uploaded, which `journal` lists.
    fn files(
        &self,
        storage: &mut dyn RepositoryStorage,
        journal: &VerificationJournal,
    ) -> Result<BTreeMap<String, u64>, Error> {
        let mut files = packs_in(storage, &self.pack_folders(journal))?;
        // Include index files and snapshots. Backups never read the old ones, so their damage would
        // otherwise go unnoticed.
        for folder in ["index", "snapshots"] {
            files.extend(storage.list(folder).map_err(storage_error("list", folder))?);
        }
        // `has` tests whether the first two bytes of the id are in the sample's range.
        let is_selected = |id: Id| self.has([id.0[0], id.0[1]]) || journal.has_upload(&id);
        files.retain(|(name, _)| id_of(name).is_some_and(is_selected));

        let just_written = self.written.iter().filter(|(name, _)| id_of(name).is_some());
        Ok(just_written.cloned().chain(files).collect())
    }

    /// Returns the subfolders that may have packs of this sample, or uploads that `journal` lists.
    /// A pack's subfolder is the first byte of its id.
    fn pack_folders(&self, journal: &VerificationJournal) -> Vec<u8> {
        let is_sampled = |first: u8| (0..=u8::MAX).any(|second| self.has([first, second]));
        (0..=u8::MAX)
            .filter(|first| is_sampled(*first) || journal.has_upload_beginning_with(*first))
            .collect()
    }
}

/// Reads all data of a snapshot and verifies each chunk and tree against its digest.
///
/// # Errors
/// An operation on `storage` failed, or data is missing or damaged.
pub fn check(
    storage: &mut dyn RepositoryStorage,
    secret: &RepositorySecret,
    snapshot: &str,
) -> Result<CheckSummary, Error> {
    read_back(storage, secret, Some(snapshot), None, &mut VerificationJournal::default())
}

/// Reads stored data back and verifies it. If `snapshot` is given, verifies each of its chunks and
/// trees against its digest. If `sample` is given, verifies each repository file in it against the
/// digest in the file's name. No chunk is fetched twice.
///
/// Skips the chunks and files that `journal` lists as verified, and adds those that it verifies.
///
/// A sample is drawn from the files that exist, so it cannot reveal a missing pack. That is checked
/// when a backup is made.
///
/// # Errors
/// As [`check`].
pub fn read_back(
    storage: &mut dyn RepositoryStorage,
    secret: &RepositorySecret,
    snapshot: Option<&str>,
    sample: Option<&CheckSample>,
    journal: &mut VerificationJournal,
) -> Result<CheckSummary, Error> {
    let mut files =
        sample.map(|sample| sample.files(storage, journal)).transpose()?.unwrap_or_default();
    files.retain(|name, _| !id_of(name).is_some_and(|id| journal.has_file(&id)));
    storage.will_process(files.values().sum());
    let mut checked = CheckSummary { files: 0, bytes: 0 };

    if let Some(snapshot) = snapshot {
        let mut repository = Repository::open(storage, secret)?;
        let tree = repository.snapshot(snapshot)?.tree;
        repository.load_index(OnDamage::Fail)?;
        // `needed` has one entry for each item in the index, to mark those that the snapshot uses.
        let mut check =
            Check { needed: vec![None; repository.index.len()], repository, checked: &mut checked };
        // Verify the trees from the root (depth 0) down, which marks their chunks. Then verify
        // those chunks.
        check.tree(&tree, 0)?;
        check.chunks(&mut files, journal)?;
    }

    // Verify the files of the sample that the check of the snapshot has not already read.
    for (name, length) in files {
        read_whole(storage, &name, length, &mut |_| ())?;
        checked.bytes += length;
        if let Some(id) = id_of(&name) {
            journal.add_file(&id);
        }
    }
    Ok(checked)
}

struct Check<'a, 'p> {
    repository: Repository<'p>,
    /// For each position in the index, the kind of blob that the snapshot needs there, if any. A
    /// tree that is marked here has already been verified.
    needed: Vec<Option<BlobKind>>,
    checked: &'a mut CheckSummary,
}

impl Check<'_, '_> {
    /// Verifies the tree `id`, which lists one folder of a snapshot, and its subtrees. Counts their
    /// files, and marks the chunks of these files in `self.needed`, to be verified afterwards.
    fn tree(&mut self, id: &Id, depth: usize) -> Result<(), Error> {
        // The snapshot's own tree is one level above the top folder.
        if depth > DEPTH_MAX + 1 {
            return Err(damaged(&format!("tree {id}"), "its folders are nested too deeply"));
        }

        // Folders with the same content share one tree, so this tree may have been visited already.
        let position = self.repository.position(id)?;
        if self.needed[position] == Some(BlobKind::Tree) {
            return Ok(());
        }
        self.needed[position] = Some(BlobKind::Tree);

        for node in self.repository.nodes(id)? {
            let node = node?;
            self.checked.files += u64::from(node.kind != NodeKind::Dir);
            for chunk in node.content.iter().flatten() {
                // A chunk may have the same bytes as a tree that is verified already. Keep that
                // mark.
                self.needed[self.repository.position(chunk)?].get_or_insert(BlobKind::Data);
            }
            if let Some(tree) = &node.subtree {
                self.tree(tree, depth + 1)?;
            }
        }
        Ok(())
    }

    /// Verifies the chunks of the snapshot's files, one pack at a time. The walk through the
    /// snapshot's trees has collected them in `self.needed`. `journal` records what has been
    /// verified, so that an interrupted check can skip it next time.
    ///
    /// `files` has the names and lengths of the repository files that must be verified in full. If
    /// a chunk's pack is among them, one read does both checks, and the pack is removed from
    /// `files`.
    fn chunks(
        mut self,
        files: &mut BTreeMap<String, u64>,
        journal: &mut VerificationJournal,
    ) -> Result<(), Error> {
        // All trees have been read, so free their cache.
        self.repository.release_buffers();
        // Each chunk is identified by its position in the repository's index. The result is sorted
        // by pack, so the loop can take one pack's chunks at a time.
        let positions = self.take_unverified_chunks(files, journal)?;

        let mut remaining = &positions[..];
        while let Some(first) = remaining.first() {
            let (pack, _) = self.repository.locate(*first as usize)?;
            let is_in_pack = |position: &&u32| {
                let location = self.repository.index.at(**position as usize);
                location.is_some_and(|(its_pack, _)| its_pack == pack)
            };
            let count = remaining.iter().take_while(is_in_pack).count();
            self.verify_in_pack(pack, &remaining[..count], files, journal)?;
            remaining = &remaining[count..];
        }
        Ok(())
    }

    /// Returns the snapshot's chunks that remain to be verified, as positions in the repository's
    /// index, sorted by pack and offset. `journal` lists the chunks that are verified already.
    /// `files` lists the repository files that will be read in full anyway.
    fn take_unverified_chunks(
        &mut self,
        files: &BTreeMap<String, u64>,
        journal: &VerificationJournal,
    ) -> Result<Vec<u32>, Error> {
        let mut positions = Vec::new();
        for (position, kind) in std::mem::take(&mut self.needed).into_iter().enumerate() {
            if kind != Some(BlobKind::Data) {
                continue;
            }
            let (pack, blob) = self.repository.locate(position)?;
            if journal.has_chunk(&pack, blob.offset) {
                continue;
            }
            positions.push(position as u32);
            // Count the uncompressed size for the final summary.
            self.checked.bytes += blob.plain_length();
            // Add the download to the progress total. Packs in `files` are counted there already.
            if !files.contains_key(&pack_name(&pack)) {
                self.repository.storage.will_process(blob.length.into());
            }
        }
        // In this order, most requests fetch several chunks.
        positions.sort_unstable_by_key(|position| self.repository.index.order(*position as usize));
        Ok(positions)
    }

    /// Verifies some chunks of `pack`, and records them in `journal`, the list of what has been
    /// verified. `positions` identifies the chunks in the repository's index.
    ///
    /// `files` has the names and lengths of the files that must still be verified in full. If the
    /// pack is one of them, this reads the whole pack, and removes it from `files`.
    fn verify_in_pack(
        &mut self,
        pack: Id,
        positions: &[u32],
        files: &mut BTreeMap<String, u64>,
        journal: &mut VerificationJournal,
    ) -> Result<(), Error> {
        let repository = &mut self.repository;
        let whole_file = files.remove_entry(&pack_name(&pack));
        if let Some((name, length)) = &whole_file {
            // `read_pack` has buffers of its own.
            repository.release_buffers();
            read_pack(repository, name, *length, positions)?;
            journal.add_file(&pack);
        }
        for position in positions {
            let (_, blob) = repository.locate(*position as usize)?;
            if whole_file.is_none() {
                // Reading a chunk verifies it, so its content can be discarded.
                repository.stream(pack, &[blob], Prefetch::Chunks, &mut |_| ())?;
                // Report the progress.
                repository.storage.has_processed(blob.length.into());
            }
            journal.add_chunk(&pack, blob.offset);
        }
        Ok(())
    }
}

/// Reads the whole pack `name`, a repository file of `length` bytes with many blobs, and verifies
/// it against the digest in its name. In the same read, also decrypts and verifies the blobs at
/// these `positions` of the index, which must be sorted by offset.
fn read_pack(
    repository: &mut Repository<'_>,
    name: &str,
    length: u64,
    positions: &[u32],
) -> Result<(), Error> {
    let Repository { storage, key, index, .. } = repository;
    let blobs = positions.iter().filter_map(|position| Some(index.at(*position as usize)?.1));
    let mut buffers = Buffers::default();
    let mut unpacker = Unpacker::new(key, &mut buffers, blobs, 0);
    read_whole(*storage, name, length, &mut |bytes| unpacker.push(bytes, &mut |_| ()))?;
    unpacker.finish().map_err(|reason| damaged(name, reason))
}

/// Streams a whole file to `sink`, and verifies the file against the digest in its name.
fn read_whole(
    storage: &mut dyn RepositoryStorage,
    name: &str,
    length: u64,
    sink: Sink<'_>,
) -> Result<(), Error> {
    let mut digest = digest::Context::new(&digest::SHA256);
    for from in (0..length).step_by(PIECE_BYTES as usize) {
        let piece_length = PIECE_BYTES.min(length - from);
        fetch(storage, name, from, piece_length..=piece_length, &mut |bytes| {
            digest.update(bytes);
            sink(bytes);
        })?;
        storage.has_processed(piece_length);
    }

    if id_of(name).is_some_and(|id| id.0 == digest.finish().as_ref()) {
        Ok(())
    } else {
        Err(damaged(name, "its content does not match its name"))
    }
}

/// Lists the names and lengths of all packs in the repository.
pub(crate) fn all_packs(storage: &mut dyn RepositoryStorage) -> Result<Vec<(String, u64)>, Error> {
    packs_in(storage, &Vec::from_iter(0..=u8::MAX))
}

/// Lists the names and lengths of the packs whose ids begin with one of the bytes in `folders`. The
/// result may include other packs too.
fn packs_in(
    storage: &mut dyn RepositoryStorage,
    folders: &[u8],
) -> Result<Vec<(String, u64)>, Error> {
    // One long listing is cheaper than many short listings. But a node with an older release cannot
    // list all of `data` at once.
    let mut packs =
        if folders.len() > 4 { storage.list("data").unwrap_or_default() } else { Vec::new() };
    if packs.is_empty() {
        for folder in folders.iter().map(|byte| format!("data/{byte:02x}")) {
            packs.extend(storage.list(&folder).map_err(storage_error("list", &folder))?);
        }
    }
    packs.retain(|(name, _)| crate::is_name(name));
    Ok(packs)
}
