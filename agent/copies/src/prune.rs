//! Deletes snapshots from a restic repository, and the data that no other snapshot needs. The data
//! is stored in large files called packs, and index files list what each pack contains.
//!
//! The order of the steps keeps the repository valid if the process is killed at any point. A
//! snapshot is deleted before its data. A new pack exists before an index file lists it. A pack is
//! deleted only when no index file lists it. The next pruning deletes any leftovers.

use crate::{
    Error, RepositorySecret, RepositoryStorage,
    check::all_packs,
    format::{BlobKind, Id, IndexFile, IndexPack, SnapshotFile},
    packs::Packs,
    repository::{OnDamage, Repository, damaged, pack_name, storage_error},
    spool::Spool,
    walk::DEPTH_MAX,
};
use std::collections::BTreeMap;

/// A pack is rewritten if at least 1/`WASTE_DIVISOR` of it is unused. So at most a fifth of the
/// repository is unused.
const WASTE_DIVISOR: u64 = 5;

/// The tag of the snapshots that may be deleted before they expire (`ExpiredSnapshots::thinned`).
/// The ids of those snapshots come from the nodes' reports. If the tag were not required, a node
/// that reports a wrong id could cause any older backup to be deleted.
pub const THINNABLE_TAG: &str = "disco:thinnable";

/// Selects the snapshots to delete: `up_to` and all older snapshots, unless they are `kept` or not
/// newer than `held`. Each snapshot is given by its id, or by the first digits of its id.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExpiredSnapshots<'a> {
    /// The newest snapshot that expires. If this is `None` or no longer exists, no snapshot
    /// expires.
    pub up_to: Option<&'a str>,
    /// Protects this snapshot and all older snapshots from expiring, except `up_to` itself. The
    /// snapshot must exist.
    pub held: Option<&'a str>,
    /// Snapshots that are never deleted. They must exist, so that an incomplete listing cannot
    /// cause their data to be deleted.
    pub kept: &'a [String],
    /// Snapshots that are deleted whatever their age, unless they are `kept` or lack
    /// [`THINNABLE_TAG`].
    pub thinned: &'a [String],
}

/// Deletes the `expired` snapshots and the data that no remaining snapshot needs. Returns the
/// number of bytes freed.
///
/// Nothing else may use the repository meanwhile. `free_bytes` returns how many more bytes
/// `storage` can hold now, which limits how much data is repacked at a time.
///
/// # Errors
/// An operation on `storage` failed, or something that a remaining snapshot needs is damaged. No
/// data of such a snapshot was deleted.
pub fn prune<P: RepositoryStorage>(
    storage: &mut P,
    secret: &RepositorySecret,
    expired: ExpiredSnapshots<'_>,
    free_bytes: impl Fn(&mut P) -> u64,
) -> Result<u64, Error> {
    let remaining_trees = delete_snapshots(&mut Repository::open(storage, secret)?, expired)?;

    // Give the first pass a copy budget of 0 bytes, so that it only deletes. That frees space for
    // the later passes, which copy the needed data out of partly used packs.
    let mut result = pass(storage, secret, &remaining_trees, 0)?;
    let mut freed = result.freed;
    while result.needs_another_pass {
        let copy_budget = free_bytes(storage) / 2;
        if copy_budget == 0 {
            break;
        }
        result = pass(storage, secret, &remaining_trees, copy_budget)?;
        // This amount is negative if the pass has written more than it has deleted.
        freed += result.freed;
        if result.freed <= 0 {
            break;
        }
    }
    Ok(freed.max(0).unsigned_abs())
}

/// Returns how many bytes [`prune`] would free by deleting the `expired` snapshots, and how many
/// bytes of data the repository has. Changes nothing.
///
/// # Errors
/// An operation on `storage` failed, or something that a remaining snapshot needs is damaged.
pub fn measure_pruning(
    storage: &mut dyn RepositoryStorage,
    secret: &RepositorySecret,
    expired: ExpiredSnapshots<'_>,
) -> Result<(u64, u64), Error> {
    let total = all_packs(storage)?.iter().map(|(_, length)| length).sum();
    if expired.up_to.is_none() {
        return Ok((0, total));
    }
    // If no snapshot must stay, the repository goes as a whole, even if it is damaged.
    if expired.kept.is_empty() {
        return Ok((total, total));
    }

    let mut pass = PrunePass::begin(storage, secret, 0)?;
    let (leaving, staying): (Vec<_>, Vec<_>) =
        select_snapshots(&mut pass.repository, expired)?.into_iter().partition(|it| it.is_expired);
    staying.iter().try_for_each(|snapshot| pass.mark(&snapshot.tree, 0))?;
    let stays = Vec::from_iter(pass.used.iter().map(Option::is_some));
    leaving.iter().try_for_each(|snapshot| pass.mark(&snapshot.tree, 0))?;

    // For each pack: its bytes, those that stay, and those that only expired snapshots need.
    let mut packs: BTreeMap<Id, [u64; 3]> = BTreeMap::new();
    for (position, stays) in stays.into_iter().enumerate() {
        let (pack, blob) = pass.repository.locate(position)?;
        let [bytes, staying_bytes, leaving_bytes] = packs.entry(pack).or_default();
        *bytes += u64::from(blob.length);
        if stays {
            *staying_bytes += u64::from(blob.length);
        } else if pass.used[position].is_some() {
            *leaving_bytes += u64::from(blob.length);
        }
    }
    let rewritten = packs.values().filter(|[bytes, staying, _]| is_wasteful(*bytes, *staying));
    Ok((rewritten.map(|[_, _, leaving]| leaving).sum(), total))
}

/// Whether a pack of `pack_bytes` is worth rewriting, if snapshots need `used_bytes` of it.
fn is_wasteful(pack_bytes: u64, used_bytes: u64) -> bool {
    pack_bytes.saturating_sub(used_bytes) >= pack_bytes / WASTE_DIVISOR
}

/// Deletes old snapshots, and returns the root folder listings (trees) of the remaining ones.
fn delete_snapshots(
    repository: &mut Repository<'_>,
    expired: ExpiredSnapshots<'_>,
) -> Result<Vec<Id>, Error> {
    let mut trees = Vec::new();
    // Delete the oldest first, so that a repeated call still finds `expired.up_to` after a crash.
    for SelectedSnapshot { id, tree, is_expired } in select_snapshots(repository, expired)? {
        if is_expired {
            delete(repository.storage, &format!("snapshots/{id}"))?;
        } else {
            trees.push(tree);
        }
    }
    Ok(trees)
}

struct SelectedSnapshot {
    id: Id,
    tree: Id,
    is_expired: bool,
}

/// Returns all snapshots, oldest first, and marks those that `expired` selects.
///
/// Suppose that there are the snapshots 1 to 5, and `expired.up_to` names 3. Then 1, 2 and 3 are
/// selected. If a snapshot that must be kept is missing, this fails, because the storage's listing
/// may be incomplete.
fn select_snapshots(
    repository: &mut Repository<'_>,
    expired: ExpiredSnapshots<'_>,
) -> Result<Vec<SelectedSnapshot>, Error> {
    // Translate the ids in `expired` to positions in the list of snapshots, which is oldest first.
    let snapshots = repository.snapshots()?;
    let ids: Vec<String> = snapshots.iter().map(|(id, _)| id.to_string()).collect();
    let find = |prefix: &str| ids.iter().position(|id| id.starts_with(prefix));
    let require = |prefix: &str| {
        find(prefix).ok_or_else(|| damaged(&format!("snapshots/{prefix}"), "it is missing"))
    };
    // The snapshots in `kept` are never deleted.
    let protected =
        expired.kept.iter().map(|prefix| require(prefix)).collect::<Result<Vec<_>, _>>()?;
    // If the volume suddenly lost most of its data, `held` is the last snapshot before that.
    let last_before_data_loss = expired.held.map(require).transpose()?;
    let newest_expired = expired.up_to.and_then(find);
    // `thinned` names single snapshots to delete early, although they are not too old yet.
    let listed_for_deletion: Vec<usize> =
        expired.thinned.iter().filter_map(|prefix| find(prefix)).collect();

    let mut selected = Vec::new();
    for (index, (id, SnapshotFile { tree, tags, .. })) in snapshots.iter().enumerate() {
        // `newest_expired` is too old. So is each older snapshot, unless it predates the data loss:
        // the user may need it to get the data back.
        let is_too_old = has_expired(index, newest_expired, last_before_data_loss);
        // A single snapshot is deleted early only if it was tagged for that when it was made, so
        // that a wrong id cannot delete just any backup.
        let is_deleted_early =
            listed_for_deletion.contains(&index) && tags.iter().any(|tag| tag == THINNABLE_TAG);
        let is_expired = (is_too_old || is_deleted_early) && !protected.contains(&index);
        selected.push(SelectedSnapshot { id: *id, tree: *tree, is_expired });
    }
    Ok(selected)
}

/// Returns whether the snapshot at `index` has expired. All arguments are positions in the list of
/// snapshots, which is sorted oldest first.
///
/// `newest_expired` itself always expires. Older snapshots expire with it, except those from before
/// the volume lost most of its data, because the user may need them to get that data back.
fn has_expired(
    index: usize,
    newest_expired: Option<usize>,
    last_before_data_loss: Option<usize>,
) -> bool {
    let Some(newest_expired) = newest_expired else { return false };
    let predates_data_loss = last_before_data_loss.is_some_and(|last| index <= last);
    index == newest_expired || (index < newest_expired && !predates_data_loss)
}

struct PrunePass<'p> {
    repository: Repository<'p>,
    /// For each position in the index, the kind of blob that a snapshot needs there, if any.
    used: Vec<Option<BlobKind>>,
    /// How many index files list each pack.
    index_files_per_pack: BTreeMap<Id, usize>,
    /// How many bytes may be copied to new packs before the packs that they replace are deleted.
    budget: u64,
    result: PassResult,
}

#[derive(Default)]
struct PassResult {
    /// Bytes deleted minus bytes written.
    freed: i64,
    /// Whether a pack that should be rewritten was left alone, because it exceeded the copy budget.
    needs_another_pass: bool,
}

/// Runs one pass of pruning: deletes the data that the snapshots with these root `trees` do not
/// need. A pack, which is a repository file with many chunks, may be partly needed. If much of it
/// is unused, its needed chunks are copied to new packs first.
///
/// `budget` limits how many bytes are copied before old packs are deleted. The result says how many
/// bytes were freed, and whether packs remain that exceeded the budget.
fn pass(
    storage: &mut dyn RepositoryStorage,
    secret: &RepositorySecret,
    trees: &[Id],
    budget: u64,
) -> Result<PassResult, Error> {
    let mut pass = PrunePass::begin(storage, secret, budget)?;

    // Mark each snapshot from its root, which has depth 0.
    for root in trees {
        pass.mark(root, 0)?;
    }
    // A pack may be deleted only with the last index file that lists it, so count those files.
    for pack in pass.repository.index.listed_packs().iter() {
        *pass.index_files_per_pack.entry(*pack).or_default() += 1;
    }

    pass.delete_leftovers()?;
    for (id, _) in pass.repository.index_files.clone() {
        pass.rewrite(&id, secret)?;
    }
    Ok(pass.result)
}

impl<'p> PrunePass<'p> {
    /// Opens the repository, and checks that its packs exist. Nothing is marked as used yet.
    fn begin(
        storage: &'p mut dyn RepositoryStorage,
        secret: &RepositorySecret,
        budget: u64,
    ) -> Result<PrunePass<'p>, Error> {
        let mut repository = Repository::open(storage, secret)?;
        repository.load_index(OnDamage::Fail)?;
        repository.check_packs()?;
        // One entry for each blob in the index. `mark` sets those that a snapshot needs.
        let used = vec![None; repository.index.len()];
        Ok(PrunePass {
            repository,
            used,
            index_files_per_pack: BTreeMap::new(),
            budget,
            result: PassResult::default(),
        })
    }

    /// Marks the tree `id`, which lists one folder of a snapshot, as used, and also its subtrees
    /// and the chunks of all their files. Pruning keeps what is marked.
    fn mark(&mut self, id: &Id, depth: usize) -> Result<(), Error> {
        if depth > DEPTH_MAX + 1 {
            return Err(damaged(&format!("tree {id}"), "its folders are nested too deeply"));
        }

        // Identical folders share one tree, so this tree may have been visited already.
        let position = self.repository.position(id)?;
        if self.used[position] == Some(BlobKind::Tree) {
            return Ok(());
        }
        self.used[position] = Some(BlobKind::Tree);

        for node in self.repository.nodes(id)? {
            let node = node?;
            for chunk in node.content.iter().flatten() {
                self.used[self.repository.position(chunk)?].get_or_insert(BlobKind::Data);
            }
            node.subtree.iter().try_for_each(|tree| self.mark(tree, depth + 1))?;
        }
        Ok(())
    }

    /// Deletes the index files that a merged file has superseded, and then the packs that no index
    /// file lists, such as those of an interrupted backup.
    fn delete_leftovers(&mut self) -> Result<(), Error> {
        // `index_files` has only the current index files, because loading skips superseded ones.
        for (id, _) in self.repository.list("index")? {
            if self.repository.index_files.iter().all(|(loaded, _)| *loaded != id) {
                delete(self.repository.storage, &format!("index/{id}"))?;
            }
        }

        for (name, length) in all_packs(self.repository.storage)? {
            if crate::repository::id_of(&name)
                .is_some_and(|id| !self.index_files_per_pack.contains_key(&id))
            {
                delete(self.repository.storage, &name)?;
                self.result.freed += length.cast_signed();
            }
        }
        Ok(())
    }

    /// Returns the index positions of the blobs that a snapshot needs from this pack. A duplicate
    /// blob counts only for the pack in which readers look it up.
    fn used_in(&self, pack: &IndexPack) -> Result<Vec<usize>, Error> {
        let mut positions = Vec::new();
        for blob in &pack.blobs {
            let position = self.repository.position(&blob.id)?;
            if self.used[position].is_some() && self.repository.locate(position)?.0 == pack.id {
                positions.push(position);
            }
        }
        Ok(positions)
    }

    /// Deletes the wasteful packs among those that the index file `id` lists, and replaces that
    /// file with one that no longer lists them. A pack is a repository file with many blobs (chunks
    /// and trees). The blobs that snapshots still need are first copied to new packs.
    fn rewrite(&mut self, id: &Id, secret: &RepositorySecret) -> Result<(), Error> {
        let name = format!("index/{id}");
        let file: IndexFile = self.repository.file(&name)?;
        let mut new_packs = Packs::new(Spool::in_memory(), secret.key())?;
        let mut retained = Vec::new();
        let mut unlisted = Vec::new();
        // New packs need free space until the old ones are deleted, so only this much may be
        // copied.
        let mut copy_budget = self.budget;

        for pack in file.packs {
            let (used_blobs, used_bytes) = self.usage_of(&pack)?;
            let bytes: u64 = pack.blobs.iter().map(|blob| u64::from(blob.length)).sum();

            // If another index file lists the pack too, only drop it from this file. The pack's
            // fate is decided with the last file that lists it.
            let is_only_listed_here = self.index_files_per_pack[&pack.id] == 1;
            if is_only_listed_here {
                if !self.should_repack(bytes, &used_blobs, used_bytes, copy_budget) {
                    retained.push(pack);
                    continue;
                }
                copy_budget -= used_bytes;
                self.copy_needed_blobs(&pack, &mut new_packs)?;
            }
            self.index_files_per_pack.entry(pack.id).and_modify(|count| *count -= 1);
            unlisted.push((pack.id, bytes, is_only_listed_here));
        }
        if unlisted.is_empty() {
            return Ok(());
        }

        // Upload the new packs, and a new index file that lists them and the retained packs. Then
        // delete the old index file, and only then its other packs.
        new_packs.flush_with(self.repository.storage, retained)?;
        self.result.freed -= new_packs.new_bytes.cast_signed();
        delete(self.repository.storage, &name)?;
        for (pack, bytes, was_only_listed_here) in unlisted {
            if was_only_listed_here {
                delete(self.repository.storage, &pack_name(&pack))?;
                self.result.freed += bytes.cast_signed();
            }
        }
        Ok(())
    }

    /// Decides whether to replace a pack of `pack_bytes`, of which snapshots need the `used_blobs`
    /// with `used_bytes` in total. If a wasteful pack exceeds the budget, requests another pass.
    fn should_repack(
        &mut self,
        pack_bytes: u64,
        used_blobs: &[usize],
        used_bytes: u64,
        copy_budget: u64,
    ) -> bool {
        if !is_wasteful(pack_bytes, used_bytes) {
            return false;
        }
        if used_bytes > copy_budget {
            self.result.needs_another_pass = true;
            return false;
        }
        // Blobs are copied through memory, so a pack with a huge blob stays.
        self.repository.fits_in_memory(used_blobs)
    }

    /// Returns the index positions of the blobs that snapshots need from `pack`, and the total
    /// number of bytes that these blobs take in the pack.
    fn usage_of(&self, pack: &IndexPack) -> Result<(Vec<usize>, u64), Error> {
        let positions = self.used_in(pack)?;
        let mut bytes = 0;
        for position in &positions {
            let (_pack, blob) = self.repository.locate(*position)?;
            bytes += u64::from(blob.length);
        }
        Ok((positions, bytes))
    }

    /// Prepares the deletion of `pack`: makes sure that each of its blobs that a snapshot needs
    /// exists elsewhere, by copying the blob to `new_packs` if necessary.
    fn copy_needed_blobs(
        &mut self,
        pack: &IndexPack,
        new_packs: &mut Packs<'_>,
    ) -> Result<(), Error> {
        for blob in &pack.blobs {
            let position = self.repository.position(&blob.id)?;
            // `used` has an entry for each blob that a snapshot needs and that is not copied yet.
            if self.used[position].is_none() {
                continue;
            }

            // Several packs may have the same blob, but the index points to only one of them.
            let (indexed_pack, _) = self.repository.locate(position)?;
            if indexed_pack == pack.id {
                let plain = self.repository.blob(position, blob.kind)?;
                new_packs.store_again(self.repository.storage, blob.kind, blob.id, &plain)?;
                // The blob is copied, so skip it if another pack has it too. Reading it again could
                // fail, because the index still points to this pack, which is about to be deleted.
                self.used[position] = None;
            } else if self.repository.fits_in_memory(&[position]) {
                // Verify the duplicate in the other pack by reading it, unless it is too large.
                self.repository.blob(position, blob.kind)?;
            }
        }
        Ok(())
    }
}

fn delete(storage: &mut dyn RepositoryStorage, name: &str) -> Result<(), Error> {
    storage.delete(name).map_err(storage_error("delete", name))
}
