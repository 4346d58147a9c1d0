//! Finds the previous backup (snapshot) and lists its files with their chunks. A new backup
//! compares the disk with this list, called a draft, and reads only the files that have changed.

use crate::{
    Error,
    draft::{DraftEntry, DraftWriter, FileMetadata},
    format::{Id, Node, SnapshotFile, unix_mode, unquote},
    pieces::{FilePiece, ZERO_CHUNK_BYTES},
    repository::{Repository, damaged},
    seal::sha256,
    walk::{DEPTH_MAX, SourceFolder},
};
use rustix::fs::{AtFlags, StatxFlags, statx};
use std::sync::LazyLock;

/// If the caller names no parent snapshot, at most this many snapshots are read, and the newest of
/// them becomes the parent. Missing a newer one only means that more files are read.
const CANDIDATES_MAX: usize = 32;

/// The id of the all-zero chunk that stands for holes in sparse files.
static ZEROS_ID: LazyLock<Id> = LazyLock::new(|| Id(sha256(&vec![0; ZERO_CHUNK_BYTES as usize])));

/// Finds the previous snapshot of the same `paths`, on which a new backup can build. Returns `None`
/// if there is none.
///
/// `parent_id` is the full id or a prefix of the snapshot that the caller expects, and it is an
/// error if no snapshot has it. Without it, takes the newest of at most `CANDIDATES_MAX` snapshots.
pub(crate) fn find(
    repository: &mut Repository<'_>,
    parent_id: Option<&str>,
    paths: &[String],
) -> Result<Option<(Id, SnapshotFile)>, Error> {
    let prefix = parent_id.unwrap_or_default();
    let ids = match Id::try_from(prefix.to_owned()) {
        Ok(id) => vec![id],
        Err(_) => repository
            .list("snapshots")?
            .into_iter()
            .map(|(id, _)| id)
            .filter(|id| id.to_string().starts_with(prefix))
            .collect(),
    };
    if parent_id.is_some() && ids.is_empty() {
        return Err(damaged(&format!("snapshots/{prefix}"), "it is missing"));
    }

    let read = |id| Ok((id, repository.file(&format!("snapshots/{id}"))?));
    let snapshots: Vec<(Id, SnapshotFile)> =
        ids.into_iter().take(CANDIDATES_MAX).map(read).collect::<Result<_, Error>>()?;
    Ok(snapshots
        .into_iter()
        .filter(|(_, snapshot)| snapshot.paths == paths)
        .max_by_key(|(_, snapshot)| snapshot.time))
}

/// Returns the identity of a folder: its inode number and creation time. The identity distinguishes
/// the folder from a later folder at the same path, for example after a restore.
pub(crate) fn origin(top: &SourceFolder<'_>) -> Result<String, Error> {
    let stat = statx(&top.folder, "", AtFlags::EMPTY_PATH, StatxFlags::INO | StatxFlags::BTIME);
    let stat = stat.map_err(|error| top.failed(b"", error.into()))?;
    Ok(format!("{}@{}.{:09}", stat.stx_ino, stat.stx_btime.tv_sec, stat.stx_btime.tv_nsec))
}

/// Copies the entries of a `tree` of the previous snapshot, and of all its subtrees, into `draft`.
/// That is the file list with which a backup compares the folders, so that it reads only changed
/// files. `depth` is the nesting depth of the tree's entries.
pub(crate) fn import(
    repository: &mut Repository<'_>,
    tree: &Id,
    depth: usize,
    draft: &mut DraftWriter<'_>,
) -> Result<(), Error> {
    for node in repository.nodes(tree)? {
        let node = node?;
        let name = unquote(&node.name)
            .ok_or_else(|| damaged(&format!("tree {tree}"), "it contains an invalid file name"))?;
        // Skip a file whose chunks are missing from the index, as after the loss of an index file.
        // The file then counts as new.
        let Some(pieces) = pieces(repository, &node) else { continue };

        let Node {
            kind, mode, uid, gid, mtime, ctime, inode, device_id: device, links, size, ..
        } = node;
        let metadata = FileMetadata {
            kind,
            mode: unix_mode(mode),
            uid,
            gid,
            mtime: mtime.0,
            ctime: ctime.0,
            inode,
            device,
            links,
            size,
        };
        draft.add(&DraftEntry {
            attributes: node.extended_attributes,
            pieces,
            ..DraftEntry::new(depth, name, metadata)
        })?;

        if let Some(tree) = node.subtree
            && depth <= DEPTH_MAX
        {
            import(repository, &tree, depth + 1, draft)?;
        }
    }
    Ok(())
}

/// Returns the content of `node`, a file in the previous snapshot, as a list of pieces. Returns
/// `None` if one of its chunks is not in the repository's index.
///
/// A piece is one stored chunk, or a run of all-zero chunks. For example, three all-zero chunks in
/// a row become `Zeros(3)`.
fn pieces(repository: &Repository<'_>, node: &Node) -> Option<Vec<FilePiece>> {
    let mut pieces = Vec::new();
    for id in node.content.iter().flatten() {
        match (*id == *ZEROS_ID, pieces.last_mut()) {
            (true, Some(FilePiece::Zeros(count))) => *count += 1,
            (true, _) => pieces.push(FilePiece::Zeros(1)),
            (false, _) => {
                let (_, blob) = repository.index.at(repository.index.position(id)?)?;
                pieces.push(FilePiece::Chunk {
                    id: id.0,
                    length: blob.plain_length() as u32,
                    fingerprint: None,
                });
            }
        }
    }
    Some(pieces)
}
