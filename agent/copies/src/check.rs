//! Verifies that a copy can be restored, by reading all of its data.

use crate::{
    Checked, Error, Place, Secret,
    format::{BlobKind, Id, NodeKind},
    repository::{Repository, damaged},
    walk::DEPTH_MAX,
};

/// Reads all data of a snapshot and verifies each chunk and tree against its digest.
///
/// # Errors
/// An operation on `place` failed, or data is missing or damaged.
pub fn check(place: &mut dyn Place, secret: &Secret, snapshot: &str) -> Result<Checked, Error> {
    let mut repository = Repository::open(place, secret)?;
    let tree = repository.snapshot(snapshot)?.tree;
    repository.load_index(false)?;
    let needed = vec![false; repository.index.len()];
    let mut check = Check { repository, needed, checked: Checked { files: 0, bytes: 0 } };
    check.tree(&tree, 0)?;

    let Check { mut repository, needed, mut checked } = check;
    // Read the chunks in the order in which they are stored, so that most requests fetch several chunks.
    let mut order: Vec<u32> = (0..).zip(needed).filter_map(|(position, is_needed)| is_needed.then_some(position)).collect();
    order.sort_unstable_by_key(|position| repository.index.order(*position as usize));
    for position in order {
        checked.bytes += repository.blob(position as usize, BlobKind::Data)?.len() as u64;
    }
    Ok(checked)
}

struct Check<'a> {
    repository: Repository<'a>,
    /// For each position in the index, whether the snapshot needs the chunk or tree at that position.
    needed: Vec<bool>,
    checked: Checked,
}

impl Check<'_> {
    fn tree(&mut self, id: &Id, depth: usize) -> Result<(), Error> {
        if depth > DEPTH_MAX {
            return Err(damaged(&format!("tree {id}"), "its folders are too deep"));
        }
        // Folders with the same content share one tree, so this tree may have been visited already.
        if self.need(id)? {
            return Ok(());
        }
        for node in self.repository.tree(id)?.nodes {
            self.checked.files += u64::from(node.kind != NodeKind::Dir);
            for chunk in node.content.iter().flatten() {
                self.need(chunk)?;
            }
            if let Some(tree) = &node.subtree {
                self.tree(tree, depth + 1)?;
            }
        }
        Ok(())
    }

    /// Marks a chunk or tree as needed by the snapshot. Returns true if it was already marked.
    fn need(&mut self, id: &Id) -> Result<bool, Error> {
        let position = self.repository.position(id)?;
        Ok(std::mem::replace(&mut self.needed[position], true))
    }
}
