//! Stores the file lists that one pass over the folders produces, so that the next pass reads only the files that have changed.
//!
//! The first pass reads the previous copy's file lists from the repository. Each pass saves its own lists in a local file, the draft, so
//! that the next pass does not need the network while services are paused.

use crate::{
    Error,
    format::{Id, Node, NodeKind, unquote},
    repository::{Repository, damaged},
};
use serde::Deserialize;
use serde_json::value::RawValue;
use std::{
    fs::File,
    io::{self, BufWriter, Write},
    os::unix::fs::FileExt,
    path::Path,
};

/// The location of a folder's file list from the previous pass or copy.
#[derive(Clone, Copy)]
pub(crate) enum Before {
    Nothing,
    /// In the repository.
    Tree(Id),
    /// At this offset in the draft of the previous pass.
    Draft(u64),
}

/// The file lists that one pass has written. Each folder's list is followed by offsets that point to its subfolders' lists.
pub(crate) struct Draft {
    file: BufWriter<File>,
    length: u64,
}

impl Draft {
    pub(crate) fn new(spool: &Path) -> io::Result<Draft> {
        Ok(Draft { file: BufWriter::new(tempfile::tempfile_in(spool)?), length: 0 })
    }

    /// Adds a folder, and returns its offset.
    pub(crate) fn add(&mut self, tree: &[u8], folders: &[u64]) -> io::Result<u64> {
        let offset = self.length;
        self.file.write_all(&(tree.len() as u64).to_le_bytes())?;
        self.file.write_all(&(folders.len() as u64).to_le_bytes())?;
        self.file.write_all(tree)?;
        for folder in folders {
            self.file.write_all(&folder.to_le_bytes())?;
        }
        self.length += 16 + tree.len() as u64 + 8 * folders.len() as u64;
        Ok(offset)
    }

    pub(crate) fn finish(self) -> io::Result<File> {
        Ok(self.file.into_inner()?)
    }
}

/// Reads a folder's earlier file list, and the offsets of its subfolders' lists.
pub(crate) fn read(before: Before, draft: Option<&File>, repository: &mut Repository<'_>) -> Result<(Vec<u8>, Vec<u64>), Error> {
    match (before, draft) {
        (Before::Tree(id), _) => Ok((repository.tree_json(&id)?, Vec::new())),
        (Before::Draft(offset), Some(draft)) => {
            read_draft(draft, offset).map_err(|source| Error::File { action: "read", path: "the draft of this copy".into(), source })
        }
        _ => Ok((br#"{"nodes":[]}"#.to_vec(), Vec::new())),
    }
}

fn read_draft(draft: &File, offset: u64) -> io::Result<(Vec<u8>, Vec<u64>)> {
    let number = |at| {
        let mut bytes = [0; 8];
        draft.read_exact_at(&mut bytes, at).map(|()| u64::from_le_bytes(bytes))
    };
    let (length, folders) = (number(offset)?, number(offset + 8)?);
    let mut tree = vec![0; length as usize];
    draft.read_exact_at(&mut tree, offset + 16)?;
    let offsets = (0..folders).map(|folder| number(offset + 16 + length + 8 * folder)).collect::<io::Result<_>>()?;
    Ok((tree, offsets))
}

/// Iterates over the nodes of an earlier file list, sorted by name. A node is restic's term for an entry of a folder. Each node is parsed
/// only when it is reached, because a list can have many thousands.
pub(crate) struct Old<'a> {
    nodes: std::vec::IntoIter<&'a RawValue>,
    folders: std::slice::Iter<'a, u64>,
    next: Option<(Vec<u8>, Node, Before)>,
}

#[derive(Deserialize)]
struct RawTree<'a> {
    #[serde(borrow)]
    nodes: Vec<&'a RawValue>,
}

impl<'a> Old<'a> {
    pub(crate) fn new((json, folders): &'a (Vec<u8>, Vec<u64>)) -> Result<Old<'a>, Error> {
        let tree: RawTree<'a> = serde_json::from_slice(json).map_err(bad_tree)?;
        let mut old = Old { nodes: tree.nodes.into_iter(), folders: folders.iter(), next: None };
        old.advance()?;
        Ok(old)
    }

    /// Returns the node with this name. For a folder, also returns the location of the folder's own file list. The caller must ask for
    /// names in sorted order.
    pub(crate) fn take(&mut self, name: &[u8]) -> Result<Option<(Node, Before)>, Error> {
        while let Some((next, ..)) = &self.next {
            if next.as_slice() > name {
                return Ok(None);
            }
            let is_wanted = next == name;
            let node = self.next.take().map(|(_, node, before)| (node, before));
            self.advance()?;
            if is_wanted {
                return Ok(node);
            }
        }
        Ok(None)
    }

    fn advance(&mut self) -> Result<(), Error> {
        let Some(json) = self.nodes.next() else { return Ok(()) };
        let node: Node = serde_json::from_str(json.get()).map_err(bad_tree)?;
        let name = unquote(&node.name).ok_or_else(|| damaged("a tree", "it contains an invalid file name"))?;
        let before = match node.subtree {
            Some(tree) if node.kind == NodeKind::Dir => self.folders.next().map_or(Before::Tree(tree), |offset| Before::Draft(*offset)),
            _ => Before::Nothing,
        };
        self.next = Some((name, node, before));
        Ok(())
    }
}

fn bad_tree(error: serde_json::Error) -> Error {
    damaged("a tree", &error.to_string())
}
