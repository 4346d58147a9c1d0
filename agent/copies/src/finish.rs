//! The last step of a backup, which turns the list of files into a snapshot in restic's format.
//!
//! For a consistent backup, the services that write to the volume are paused briefly. During that
//! pause, the files are listed in a local file (the *draft*), and changed data is only cloned or
//! copied to a temporary file. Once the services run again, this module stores that data, and
//! builds one restic tree for each folder of the draft.

use crate::{
    Error,
    chunks::{Chunk, Chunker},
    draft::{Draft, DraftEntry, FileMetadata},
    format::{Base64, BlobKind, Id, Node, NodeKind, Time, go_mode, quote},
    packs::Packs,
    pause::HeldChanges,
    pieces::{FilePiece, ZERO_CHUNK_BYTES},
    repository::Repository,
    tree::{self, CHUNKS_MAX, TreeBuilder},
};
use rustix::fs::FileType;
use std::{ffi::OsStr, iter, os::unix::ffi::OsStrExt, path::Path};

pub(crate) struct SnapshotFinisher<'r, 'p> {
    pub repository: &'r mut Repository<'p>,
    pub packs: &'r mut Packs<'p>,
    pub chunker: Chunker,
    pub held: HeldChanges<'p>,
    pub draft: Draft<'p>,
    /// The id of the all-zero chunk that stands for holes in sparse files. `None` until the first
    /// hole is found.
    pub zeros: Option<Id>,
    pub counts: FileCounts,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct FileCounts {
    pub files: u64,
    pub bytes: u64,
    pub skipped_devices: u64,
}

impl SnapshotFinisher<'_, '_> {
    /// Stores one folder as a restic tree, including its subfolders, and returns the tree's id. The
    /// folder's entries come next in the draft, at this `depth`. `path` is the folder's path in the
    /// snapshot, for error messages.
    pub(crate) fn tree(&mut self, depth: usize, path: &Path) -> Result<Id, Error> {
        let failed = |source| Error::File { action: "copy", path: path.to_owned(), source };
        let mut tree = TreeBuilder::new();
        while let Some(entry) = self.draft.next(depth)? {
            let mut node = node(&entry);
            let path = path.join(OsStr::from_bytes(&entry.name));
            match node.kind {
                NodeKind::Dir => node.subtree = Some(self.tree(depth + 1, &path)?),
                NodeKind::File => self.content(entry, &mut node, &path)?,
                // `CharDevice` is only the device 0:0, with which overlayfs marks a deleted file.
                NodeKind::Symlink | NodeKind::Fifo | NodeKind::CharDevice => {}
                // Sockets and all other devices are left out.
                NodeKind::Other => {
                    let is_socket =
                        FileType::from_raw_mode(entry.metadata.mode) == FileType::Socket;
                    self.counts.skipped_devices += u64::from(!is_socket);
                    continue;
                }
            }

            self.counts.files += u64::from(node.kind != NodeKind::Dir);
            self.counts.bytes += node.size;
            tree.push(&node).map_err(failed)?;
        }

        self.packs.store_tree(self.repository, tree.finish().map_err(failed)?)
    }

    /// Fills in the chunk ids and the size of a file's `node` in a restic tree, from its `entry` in
    /// the draft. If the file changed just before the services were paused, its data was only
    /// cloned or copied aside, so this first cuts that data into chunks and stores them.
    fn content(&mut self, entry: DraftEntry, node: &mut Node, path: &Path) -> Result<(), Error> {
        let failed = |source| Error::File { action: "copy", path: path.to_owned(), source };
        // Refuse a file with more chunks than a tree can list. Services can make sparse files of
        // any length.
        if entry.metadata.size / ZERO_CHUNK_BYTES > CHUNKS_MAX {
            return Err(failed(tree::too_long()));
        }

        // For a clone, store what differs from the file's earlier chunks. Otherwise the unread
        // pieces refer to the temporary file into which the changes were copied.
        let mut store = |chunk: &mut Chunk<'_>| {
            self.packs.add(&mut self.repository.index, chunk)?;
            self.packs.upload(self.repository.storage)
        };
        let mut pieces = entry.pieces;
        if entry.is_cloned {
            let clone = self.held.clones.pop_front().expect("each cloned entry has its clone");
            pieces = self
                .chunker
                .fingerprints
                .compare(&clone, entry.metadata.size, &pieces, &mut || ())
                .map_err(failed)?;
            pieces = self.chunker.read(
                &clone,
                entry.average_chunk_length,
                &pieces,
                &mut store,
                &failed,
            )?;
        } else if pieces.iter().any(|piece| matches!(piece, FilePiece::Unread { .. })) {
            pieces = self.chunker.read(
                &self.held.aside,
                entry.average_chunk_length,
                &pieces,
                &mut store,
                &failed,
            )?;
        }

        // List the chunks. All holes share one stored chunk of zeros.
        let content = node.content.insert(Vec::new());
        for piece in pieces {
            node.size += piece.length();
            match piece {
                FilePiece::Chunk { id, .. } => content.push(Id(id)),
                FilePiece::Zeros(count) => {
                    let store = || {
                        self.packs.store(
                            self.repository,
                            BlobKind::Data,
                            &vec![0; ZERO_CHUNK_BYTES as usize],
                        )
                    };
                    let zeros = self.zeros.map_or_else(store, Ok)?;
                    content.extend(iter::repeat_n(*self.zeros.insert(zeros), count as usize));
                }
                FilePiece::Unread { .. } => unreachable!("all pieces were just read"),
            }
        }
        Ok(())
    }
}

/// Converts a file's metadata to a restic node, which is one entry in a folder's listing. The
/// caller fills in the size, the content and the subtree.
fn node(entry: &DraftEntry) -> Node {
    let FileMetadata { kind, mode, uid, gid, mtime, ctime, inode, device, links, .. } =
        entry.metadata;
    // The device and the link count are needed only to restore hard links.
    let has_links = kind == NodeKind::File && links > 1;
    Node {
        name: quote(&entry.name),
        kind,
        mode: go_mode(kind, mode),
        mtime: Time(mtime),
        // The real access time is not stored, because reading the file for a backup changes that
        // time.
        atime: Time(mtime),
        ctime: Time(ctime),
        uid,
        gid,
        inode,
        device_id: if has_links { device } else { 0 },
        size: 0,
        device: 0,
        links: if has_links { links } else { 0 },
        // JSON strings must be UTF-8, so any other target of a symbolic link is also stored in
        // Base64.
        linktarget: String::from_utf8_lossy(&entry.target).into_owned(),
        linktarget_raw: str::from_utf8(&entry.target)
            .is_err()
            .then(|| Base64(entry.target.clone())),
        extended_attributes: entry.attributes.clone(),
        content: None,
        subtree: None,
    }
}
