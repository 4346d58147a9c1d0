//! The first step of a restore: writes the *list*, which has one entry for each file of the
//! snapshot. Restic calls such a file entry a *node*, and the listing of a folder a *tree*.
//!
//! A restore may continue or update an earlier restore into the same target folder, which has left
//! its own list behind. Files and chunks that are the same in both lists are marked as present, so
//! that they are not written again. This step only compares the lists, and reads no restored file.

use super::{
    free_space,
    list::{Chunk, Entry, List, Reader, Writer},
};
use crate::{
    Error,
    format::{Base64, Id, Node, NodeKind, unquote},
    repository::{Repository, damaged},
    walk::DEPTH_MAX,
};
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

/// Gets the path of each file or folder that cannot be read.
pub(super) type UnreadableCallback<'a> = &'a mut dyn FnMut(&Path) -> io::Result<()>;

/// Writes to `list` everything in the snapshot's folder `top`, and marks the files and chunks that
/// are already on the disk according to `earlier`, the list of the last restore. With
/// `on_unreadable`, damaged entries are reported to that callback and left out.
///
/// Returns the finished list, and an upper bound for the disk space that the missing parts need.
pub(super) fn plan(
    repository: &mut Repository<'_>,
    top: Node,
    mut earlier: Option<Reader>,
    list: Writer,
    on_unreadable: &mut Option<UnreadableCallback<'_>>,
) -> Result<(List, u64), Error> {
    let old = earlier.as_mut().map(Reader::read_root_entry).transpose()?;
    let mut plan = Plan {
        repository,
        earlier,
        list,
        on_unreadable,
        path: PathBuf::new(),
        first_path_by_inode: BTreeMap::new(),
        bytes_needed: 0,
    };
    plan.add_node(0, Vec::new(), top, old)?;
    Ok((plan.list.finish()?, plan.bytes_needed))
}

/// Handles the `result` of restoring the file at `path`, and returns whether the file is skipped.
///
/// A caller that passes `on_unreadable` wants as much as can be saved from a damaged backup. A
/// damaged file is then reported to that callback and skipped. All other errors end the restore.
pub(super) fn skip_if_damaged(
    result: Result<(), Error>,
    on_unreadable: &mut Option<UnreadableCallback<'_>>,
    path: &Path,
) -> Result<bool, Error> {
    match (result, on_unreadable) {
        (Err(Error::Damaged { .. }), Some(on_unreadable)) => {
            on_unreadable(path).map(|()| true).map_err(|source| Error::File {
                action: "record the unreadable file",
                path: path.to_owned(),
                source,
            })
        }
        (result, _) => result.map(|()| false),
    }
}

struct Plan<'a, 'p, 'l> {
    repository: &'a mut Repository<'p>,
    earlier: Option<Reader>,
    list: Writer,
    on_unreadable: &'a mut Option<UnreadableCallback<'l>>,
    /// The path of the current file, relative to the top folder.
    path: PathBuf,
    /// The first path of each file with several names, by its inode and device in the snapshot.
    first_path_by_inode: BTreeMap<(u64, u64), Box<[u8]>>,
    bytes_needed: u64,
}

impl Plan<'_, '_, '_> {
    /// Adds one file or folder of the snapshot to the list of what to restore, and for a folder
    /// also its content. `node` is its metadata in the snapshot, from which this builds the list's
    /// `Entry`.
    ///
    /// `old` is the entry that the previous restore's list has at the same path. It tells which
    /// parts are already on the disk.
    fn add_node(
        &mut self,
        depth: usize,
        name: Vec<u8>,
        mut node: Node,
        old: Option<Entry>,
    ) -> Result<(), Error> {
        let chunk_ids = node.content.take().unwrap_or_default();
        let chunks =
            chunk_ids.into_iter().map(|id| self.chunk(id)).collect::<Result<Vec<_>, _>>()?;
        let length: u64 = chunks.iter().map(|chunk| chunk.length).sum();
        if node.kind == NodeKind::File && length != node.size {
            return Err(damaged(
                "a tree",
                &format!("{} has {length} bytes instead of {}", self.path.display(), node.size),
            ));
        }

        // Start with a file that is not on the disk (`is_there`), and is not a hard link to an
        // earlier path (`first`). `push` detects hard links later.
        let mut entry =
            Entry { depth, name: Base64(name), node, chunks, first: None, is_there: false };

        // Compare with the old entry, and set `is_there` on the file and the chunks that are
        // unchanged. An old hard link does not count: its content belongs to another path.
        let old = old.filter(|old| {
            let is_hard_link = old.first.is_some();
            old.node.kind == entry.node.kind && !is_hard_link
        });
        if let Some(old) = &old {
            mark_present_parts(&mut entry, old);
        }

        // `subtree` is the digest of a folder's listing. If it is the same, so is all of the
        // content.
        let has_same_tree = old.is_some_and(|old| old.node.subtree == entry.node.subtree);
        match entry.node.kind {
            NodeKind::Dir if has_same_tree => self.add_unchanged(entry),
            NodeKind::Dir => self.add_folder(entry),
            // Skip devices and sockets, which restic backs up too: a backup must not give access to
            // a device. The character device 0 is kept, because it is how overlayfs marks a deleted
            // file.
            NodeKind::CharDevice if entry.node.device != 0 => Ok(()),
            NodeKind::Other => Ok(()),
            _ => self.push(entry),
        }
    }

    fn chunk(&self, id: Id) -> Result<Chunk, Error> {
        Ok(Chunk {
            id,
            length: free_space::stored(self.repository, &id)?.plain_length(),
            is_there: false,
        })
    }

    /// Adds a folder's `entry` to the list of the files to restore, followed by everything in the
    /// folder. Fails if the folder's tree is invalid. A damaged entry in it is reported and left
    /// out, if the restore allows that.
    fn add_folder(&mut self, entry: Entry) -> Result<(), Error> {
        let tree =
            entry.node.subtree.ok_or_else(|| damaged("a tree", "a folder has no list of files"))?;
        let wrong = |reason| damaged(&format!("tree {tree}"), reason);
        if entry.depth > DEPTH_MAX {
            return Err(wrong("its folders are nested too deeply"));
        }
        let nodes = self.repository.nodes(&tree)?;

        let depth = entry.depth + 1;
        let mut previous_name = Vec::new();
        self.push(entry)?;
        for node in nodes {
            let node = node?;
            let name =
                unquote(&node.name).ok_or_else(|| wrong("it contains an invalid file name"))?;
            if name <= previous_name {
                return Err(wrong("its file names are not sorted"));
            }
            previous_name.clone_from(&name);
            let old = match &mut self.earlier {
                Some(earlier_list) => earlier_list.find(depth, &name)?,
                None => None,
            };
            self.path.push(OsStr::from_bytes(&name));
            let result = self.add_node(depth, name, node, old);
            // A skipped entry is simply missing from the list, so there is nothing to clean up.
            let _is_skipped = skip_if_damaged(result, self.on_unreadable, &self.path)?;
            self.path.pop();
        }
        Ok(())
    }

    /// Adds an unchanged entry to the list, and copies everything below it from the earlier list,
    /// so that its trees are not fetched again.
    fn add_unchanged(&mut self, entry: Entry) -> Result<(), Error> {
        let depth = entry.depth + 1;
        self.push(entry)?;
        while let Some(child) =
            self.earlier.as_mut().map_or(Ok(None), |earlier| earlier.next_at(depth))?
        {
            self.path.push(child.name());
            self.add_unchanged(child)?;
            self.path.pop();
        }
        Ok(())
    }

    /// Appends one entry to the list of the files to restore, and adds its missing parts to the
    /// disk space needed and to the total for progress reports.
    fn push(&mut self, mut entry: Entry) -> Result<(), Error> {
        // `first` is the path to which this file must be hard-linked, if any. An entry that was
        // copied from the previous restore's list still has that restore's value, so recompute it.
        let was_hard_link = entry.first.is_some();
        entry.first = self.hard_link_target(&entry.node);
        let is_hard_link = entry.first.is_some();

        // A path that is or was a hard link shares its content with another path, and writing that
        // path changes both. So restore it again.
        if was_hard_link || is_hard_link {
            entry.mark_missing();
        }

        self.bytes_needed += free_space::missing_bytes_max(&entry);
        if !is_hard_link {
            // Tell the storage, which reports the progress, how much will be fetched. Nothing is
            // fetched for a hard link.
            let missing_chunks = entry.chunks.iter().filter(|chunk| !chunk.is_there);
            self.repository.storage.will_process(missing_chunks.map(|chunk| chunk.length).sum());
        }
        self.list.push(&entry)
    }

    /// Returns the path to which the current file, `node`, must become a hard link. If a file has
    /// several paths, the first one gets the content and returns `None`; it is remembered for the
    /// others.
    fn hard_link_target(&mut self, node: &Node) -> Option<Base64> {
        if node.kind != NodeKind::File || node.links <= 1 {
            return None;
        }
        let path = self.path.as_os_str().as_bytes();
        let first_path = self
            .first_path_by_inode
            .entry((node.inode, node.device_id))
            .or_insert_with(|| path.into());
        if **first_path == *path { None } else { Some(Base64(first_path.to_vec())) }
    }
}

/// Marks the parts of the entry `new` that need not be restored, given `old`, the entry at the same
/// path in the last restore's list.
///
/// A chunk is marked as present if `old` has it on the disk at the same offset. The entry itself is
/// marked if `old` is complete on the disk, all chunks are present, and the attributes are equal.
fn mark_present_parts(new: &mut Entry, old: &Entry) {
    let mut old_chunks = old.placed().peekable();
    let mut offset = 0;
    for chunk in &mut new.chunks {
        while old_chunks.next_if(|(old_offset, _)| *old_offset < offset).is_some() {}
        chunk.is_there = old_chunks.peek().is_some_and(|(old_offset, old)| {
            *old_offset == offset && old.id == chunk.id && old.is_there
        });
        offset += chunk.length;
    }

    new.is_there = old.is_there
        && restored_metadata(&new.node) == restored_metadata(&old.node)
        && new.chunks.iter().all(|chunk| chunk.is_there);
}

/// Returns the metadata of a file entry that a restore writes to the disk, so that two entries can
/// be compared. Fields that cannot be restored, such as the inode number, are left out.
fn restored_metadata(node: &Node) -> impl PartialEq {
    let Node {
        mode,
        mtime,
        atime,
        uid,
        gid,
        size,
        linktarget,
        linktarget_raw,
        extended_attributes,
        subtree,
        ..
    } = node;
    (mode, mtime, atime, uid, gid, size, linktarget, linktarget_raw, extended_attributes, subtree)
}
