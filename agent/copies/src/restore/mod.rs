//! Restores a folder from a snapshot in a restic repository.
//!
//! The target folder may be empty, or hold what an earlier restore has written, finished or not. A
//! restore first saves a *list* of the files that the folder must contain, and marks those that are
//! there already. It then deletes all other files, and writes what is missing.

mod attributes;
pub(crate) mod browse;
mod content;
mod files;
mod free_space;
mod headers;
mod list;
mod plan;
mod prune;

use crate::{
    Error, RepositorySecret, RepositoryStorage, RestoreSummary,
    format::{Id, Node, NodeKind, SnapshotFile},
    repository::{OnDamage, Repository},
};
use list::Lists;
use rustix::{
    fd::AsFd,
    fs::{CWD, statvfs, syncfs},
};
use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::ffi::OsStrExt,
    path::Path,
};

/// A folder that is being restored. Nothing but [`UnfinishedRestore::catch_up`] may change it.
///
/// A restore never changes what its list marks as present, so the next restore can rely on the list
/// even after a crash.
///
/// Files are opened relative to their folder, and symbolic links are never followed. So nothing
/// outside of the folder can change, even if the backup contains malicious names or links.
#[derive(Clone, Copy, Debug)]
pub struct UnfinishedRestore<'a> {
    /// The folder with the data. It need not exist.
    pub data: &'a Path,
    /// An existing folder outside of `data`, for the list of what `data` contains. It may be on
    /// another file system.
    pub notes: &'a Path,
    /// How many more bytes `data` may take on its disk.
    pub room: u64,
}

impl UnfinishedRestore<'_> {
    /// Returns the id of the snapshot that the folder contains, if the restore is complete and on
    /// the disk. The duration of this call does not depend on the amount of data.
    pub fn snapshot(&self) -> Option<String> {
        let reached = Lists(self.notes).reached();
        if self.data.exists() { reached } else { None }
    }

    /// Makes the local folder `self.data` equal to `folder`, a top-level folder in a snapshot.
    /// Fetches only the data that is not in place yet, even if that came from a newer snapshot or
    /// another repository. `snapshot` is an id, or `latest`.
    ///
    /// Damaged file data is normally an error. If the callback `on_unreadable` is given, each
    /// damaged file or subfolder is left out whole instead, and its relative path is passed to the
    /// callback. It is still an error if `folder` itself cannot be listed.
    ///
    /// # Errors
    /// After [`Error::NoRoom`], `self.data` is unchanged. After other errors, and after a crash,
    /// the next call continues the work.
    pub fn catch_up(
        &self,
        storage: &mut dyn RepositoryStorage,
        secret: &RepositorySecret,
        (snapshot, folder): (&str, &str),
        on_unreadable: Option<plan::UnreadableCallback<'_>>,
    ) -> Result<RestoreSummary, Error> {
        let mut repository = Repository::without_config(storage, secret);
        let snapshot = id_of(&mut repository, snapshot)?;
        let tree = repository.snapshot(&snapshot)?.tree;
        repository.load_index(OnDamage::Skip)?;

        // Data is stored in large files (packs), and index files say which pack has which chunk. If
        // an index file is lost, its content can be rebuilt from the packs' headers, which is slow.
        // So try without that first, unless a lost index would make us leave files out.
        if on_unreadable.is_none() {
            match self.attempt(&mut repository, &tree, (&snapshot, folder), None) {
                // Perhaps only an index file is lost.
                Err(Error::Damaged { .. }) => {}
                result => return result,
            }
        }
        headers::complete_index(&mut repository)?;
        self.attempt(&mut repository, &tree, (&snapshot, folder), on_unreadable)
    }

    /// Tries once to restore `folder` of a snapshot into the target folder `self.data`. `tree` is
    /// the snapshot's root listing.
    ///
    /// If a needed blob is missing from the index, this reports damage. The caller may then repair
    /// the index and try again. With `on_unreadable`, damaged files are passed to that callback and
    /// left out instead.
    fn attempt(
        &self,
        repository: &mut Repository<'_>,
        tree: &Id,
        (snapshot, folder): (&str, &str),
        mut on_unreadable: Option<plan::UnreadableCallback<'_>>,
    ) -> Result<RestoreSummary, Error> {
        let failed = |source| Error::File { action: "restore", path: self.data.to_owned(), source };
        let missing = || Error::Missing(format!("folder `{folder}` in snapshot {snapshot}"));
        let source = find_top_level_folder(repository, tree, folder)?.ok_or_else(missing)?;

        // `self.notes` is the folder that stores the lists. Write a new list there, beside the one
        // from the previous restore, which tells which files exist already.
        let lists = Lists(self.notes);
        let is_new = !self.data.try_exists().map_err(failed)?;
        let earlier = if is_new { None } else { lists.earlier() };
        let (list, missing_bytes_max) =
            plan::plan(repository, source, earlier, lists.begin(snapshot)?, &mut on_unreadable)?;
        repository.release_buffers();
        // `self.room` is the free disk space. Check closely only if the worst case does not fit.
        if missing_bytes_max > self.room {
            free_space::check(repository, &list, self.data, self.room)?;
        }

        // The previous list becomes wrong as soon as the target folder changes. So delete or
        // replace it first, in case of a crash.
        if on_unreadable.is_some() {
            // Delete it, and do not keep the new list either, because files may be left out.
            lists.forget()?;
        } else {
            // Replace it with the new list.
            lists.adopt()?;
        }

        // Open the target folder, delete the files that are not in the list, and write the rest.
        let target = attributes::enter(CWD, self.data.as_os_str().as_bytes()).map_err(failed)?;
        if !is_new {
            prune::prune(target.as_fd(), list.read()?)?;
        }
        let restored = files::write(repository, target.as_fd(), list.read()?, &mut on_unreadable)?;
        syncfs(&target).map_err(|error| failed(error.into()))?;
        if on_unreadable.is_none() {
            // Record that the folder now has everything in the list.
            lists.finish()?;
        }
        Ok(restored)
    }
}

/// Restores one folder of a snapshot in one go. `into` must be an empty folder or a path that does
/// not exist yet. The data appears in `into` only when all of it is on the disk. After a crash, the
/// caller must delete the folders named `.restore-…` beside `into`.
///
/// # Errors
/// After an error, `into` is unchanged. The exception is a failure of the last step, which syncs
/// the parent folder.
pub fn restore(
    storage: &mut dyn RepositoryStorage,
    secret: &RepositorySecret,
    snapshot: &str,
    folder: &str,
    into: &Path,
) -> Result<RestoreSummary, Error> {
    let failed =
        |source: io::Error| Error::File { action: "restore", path: into.to_owned(), source };
    if fs::read_dir(into).is_ok_and(|mut files| files.next().is_some()) {
        return Err(failed(ErrorKind::DirectoryNotEmpty.into()));
    }

    let parent_folder =
        into.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let temporary =
        || tempfile::Builder::new().prefix(".restore-").tempdir_in(parent_folder).map_err(failed);
    // One temporary folder receives the data, and the other the restore's list of files.
    let data = temporary()?;
    let list_folder = temporary()?;

    let disk = statvfs(parent_folder).map_err(|error| failed(error.into()))?;
    let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);

    // Reuse the code that brings a partly restored folder up to date, starting from an empty one.
    // `None` makes a damaged file an error, instead of leaving it out.
    let unfinished =
        UnfinishedRestore { data: data.path(), notes: list_folder.path(), room: free_bytes };
    let restored = unfinished.catch_up(storage, secret, (snapshot, folder), None)?;

    // The rename fails if `into` is not empty.
    fs::rename(data.path(), into).map_err(failed)?;
    // The temporary folder was renamed, so there is nothing to delete.
    let _ = data.keep();
    File::open(parent_folder).and_then(|parent| parent.sync_all()).map_err(failed)?;
    Ok(restored)
}

/// The id of the user who owns a folder of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotOwner {
    /// The snapshot has the ids that containers see.
    OfContainer(u32),
    /// The snapshot has the user ids of the host, because it was made by restic or by an older
    /// release (up to feature level 9). They differ from the ids that containers see only on a
    /// rootless node.
    OfMachine(u32),
}

/// Returns the user who owns `folder` in a snapshot. `snapshot` is an id, or `latest`.
///
/// # Errors
/// The snapshot or the list of its folders cannot be read.
pub fn snapshot_owner(
    storage: &mut dyn RepositoryStorage,
    secret: &RepositorySecret,
    (snapshot, folder): (&str, &str),
) -> Result<SnapshotOwner, Error> {
    let mut repository = Repository::without_config(storage, secret);
    let id = id_of(&mut repository, snapshot)?;
    let file = repository.snapshot(&id)?;
    repository.load_index(OnDamage::Skip)?;

    let node = match find_top_level_folder(&mut repository, &file.tree, folder) {
        // Perhaps only an index file is lost. Each pack also lists its own blobs, so fill the gaps
        // in the index from those lists, and try again.
        Err(Error::Damaged { .. }) => {
            headers::complete_index(&mut repository)?;
            find_top_level_folder(&mut repository, &file.tree, folder)?
        }
        node => node?,
    };

    let uid =
        node.ok_or_else(|| Error::Missing(format!("folder `{folder}` in snapshot {id}")))?.uid;
    // The snapshot says whether its uids are those inside a container's user namespace, or those of
    // the machine.
    Ok(if file.has_container_ids {
        SnapshotOwner::OfContainer(uid)
    } else {
        SnapshotOwner::OfMachine(uid)
    })
}

/// Returns the tags of a snapshot, see [`CopyOptions::tags`](crate::CopyOptions::tags).
///
/// # Errors
/// An operation on `storage` failed, or the snapshot is damaged.
pub fn snapshot_tags(
    storage: &mut dyn RepositoryStorage,
    secret: &RepositorySecret,
    snapshot: &str,
) -> Result<Vec<String>, Error> {
    let mut repository = Repository::without_config(storage, secret);
    let id = id_of(&mut repository, snapshot)?;
    Ok(repository.snapshot(&id)?.tags)
}

/// Resolves `latest` to the id of the newest snapshot. Returns any other text unchanged.
fn id_of(repository: &mut Repository<'_>, snapshot: &str) -> Result<String, Error> {
    if snapshot == "latest" { Ok(latest(repository)?.to_string()) } else { Ok(snapshot.to_owned()) }
}

/// Finds the newest snapshot. A damaged snapshot is ignored if another snapshot names it as its
/// parent. Any other damaged snapshot is an error, because it may be the newest.
fn latest(repository: &mut Repository<'_>) -> Result<Id, Error> {
    let mut newest = None;
    let mut parents = Vec::new();
    let mut damaged = Vec::new();
    for (id, _) in repository.list("snapshots")? {
        match repository.file::<SnapshotFile>(&format!("snapshots/{id}")) {
            Ok(file) => {
                newest = newest.max(Some((file.time, id)));
                parents.extend(file.parent);
            }
            Err(error @ Error::Damaged { .. }) => damaged.push((id, error)),
            Err(error) => return Err(error),
        }
    }

    match damaged.into_iter().find(|(id, _)| !parents.contains(id)) {
        Some((_, error)) => Err(error),
        None => newest.map(|(_, id)| id).ok_or_else(|| Error::Missing("snapshot".into())),
    }
}

/// Finds the top-level folder `name` in the root tree of a snapshot.
fn find_top_level_folder(
    repository: &mut Repository<'_>,
    tree: &Id,
    name: &str,
) -> Result<Option<Node>, Error> {
    repository
        .nodes(tree)?
        .find(|node| {
            node.as_ref().map_or(true, |node| node.name == name && node.kind == NodeKind::Dir)
        })
        .transpose()
}
