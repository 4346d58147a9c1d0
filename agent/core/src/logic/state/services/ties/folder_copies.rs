//! Distinguishes complete copies of a read-only folder from unfinished or outdated copies.
//! `plan/volumes/folder_sizes.rs` does the comparison.

use crate::logic::state::{State, apply::CommandOutcome, has_labels};
use disco_model::{
    base::ids::NodeId,
    problem::Problem,
    services::{container::contains, service::ServiceSpec},
    volumes::host_paths::{FolderCopy, PathKind},
};
use std::collections::{BTreeMap, BTreeSet};

impl State {
    /// The mounted folders that no service writes to.
    pub(crate) fn compared_folders(&self) -> BTreeSet<&str> {
        let mut paths = self.mounted_folders(false);
        let written = self.mounted_folders(true);
        // A single node has nothing to compare, unless it is left with a copy.
        paths.retain(|path| {
            (self.nodes.len() > 1 || self.copies_of_folder(path).values().any(Option::is_some))
                && !overlaps(&written, path)
        });
        paths
    }

    fn mounted_folders(&self, is_written: bool) -> BTreeSet<&str> {
        let mounts = self.services.values().flat_map(|it| it.spec().tying_paths(PathKind::Data));
        mounts.filter(|(_, writes)| *writes == is_written).map(|(path, _)| path).collect()
    }

    /// The nodes with files of their own at this path, also lost ones. `None`: not measured yet.
    pub(crate) fn copies_of_folder(&self, path: &str) -> BTreeMap<NodeId, Option<FolderCopy>> {
        let mut copies = BTreeMap::new();
        for node in self.nodes.values() {
            if let Some(host) = &node.host
                && host.paths.get(path).is_some_and(|it| it.has_files && !it.is_shared)
            {
                copies.insert(node.id, host.sizes.get(path).copied());
            }
        }
        copies
    }

    /// Returns the subset of `nodes` that have a complete copy of the folder. If no copy has been
    /// measured, all copies count as complete.
    pub(crate) fn whole_copies(&self, path: &str, nodes: &[NodeId]) -> Vec<NodeId> {
        let copies = self.copies_of_folder(path);
        let is_whole = |node: &NodeId| {
            copies.get(node).copied().flatten().is_some_and(FolderCopy::is_whole)
                || self.content_at(*node, path).is_some_and(|it| it.is_shared)
        };
        if nodes.iter().all(is_whole)
            || copies.values().all(Option::is_none)
            || overlaps(&self.mounted_folders(true), path)
        {
            return nodes.to_vec();
        }
        nodes.iter().copied().filter(is_whole).collect()
    }

    /// Returns a folder of this spec of which the node has an unfinished or outdated copy.
    pub(crate) fn outdated_folder<'a>(
        &self,
        spec: &'a ServiceSpec,
        node: NodeId,
    ) -> Option<&'a str> {
        spec.tying_paths(PathKind::Data).map(|(path, _)| path).find(|path| {
            self.copies_of_folder(path).contains_key(&node)
                && self.whole_copies(path, &[node]).is_empty()
        })
    }

    /// The services with a task on this node that mounts the folder.
    pub(crate) fn readers_on(&self, node: NodeId, path: &str) -> BTreeMap<&str, &ServiceSpec> {
        let mut readers = BTreeMap::new();
        for task in self.tasks.on(node) {
            if let Some(spec) = self.spec_of(task)
                && spec.tying_paths(PathKind::Data).any(|(own, _)| own == path)
            {
                readers.insert(task.service.as_str(), spec);
            }
        }
        readers
    }

    pub(in crate::logic::state) fn folder_measured(
        &mut self,
        path: &str,
        sizes: &BTreeMap<NodeId, FolderCopy>,
    ) -> CommandOutcome {
        for node in self.copies_of_folder(path).into_keys() {
            if let Some(size) = sizes.get(&node) {
                self.change_host(node, |host| _ = host.sizes.insert(path.into(), *size));
            }
        }
        CommandOutcome::Done
    }

    /// Marks all copies of the folder as complete. Returns `None` if they already are.
    pub(in crate::logic::state) fn accept_copies(&mut self, path: &str) -> Option<CommandOutcome> {
        let copies = self.copies_of_folder(path);
        let nodes = Vec::from_iter(copies.keys().copied());
        if self.whole_copies(path, &nodes) == nodes {
            return None;
        }
        let accepted = |node: &NodeId| {
            let old = copies[node].unwrap_or_default();
            // The recorded size may be old, and the next listing would then pass for an edit.
            let size = if self.is_present(*node) { None } else { old.size };
            FolderCopy { size, needed: None, ..old }
        };
        let sizes = nodes.iter().map(|node| (*node, accepted(node))).collect();
        Some(self.folder_measured(path, &sizes))
    }

    /// Returns a problem for each service that runs on an incomplete copy of a folder.
    pub(crate) fn incomplete_folders(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for path in self.compared_folders() {
            let nodes: Vec<NodeId> = self.copies_of_folder(path).into_keys().collect();
            let whole = self.whole_copies(path, &nodes);
            for node in nodes.into_iter().filter(|node| !whole.contains(node)) {
                for (service, spec) in self.readers_on(node, path) {
                    // A node without its labels has other files on purpose.
                    if whole.is_empty() || whole.iter().any(|it| has_labels(&self.nodes[it], spec))
                    {
                        problems.push(Problem::FolderIncomplete {
                            service: service.into(),
                            path: path.into(),
                            node: self.nodes[&node].name.clone(),
                        });
                    }
                }
            }
        }
        problems
    }

    pub(crate) fn folder_notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for path in self.compared_folders() {
            let copies = self.copies_of_folder(path);
            let has_size = copies.values().any(Option::is_some);

            for (node, size) in &copies {
                let name = &self.nodes[node].name;
                match size {
                    None if has_size => notes.push(format!(
                        "{path} on {name} is not compared with its original yet: if this persists \
                         and the copy is complete, run `disco volume accept {path}`"
                    )),
                    None if copies.len() > 1 => {
                        notes.push(format!("{path} on {name} is not compared with its copies yet"));
                    }
                    Some(size) if !size.is_whole() && self.readers_on(*node, path).is_empty() => {
                        let original = copies.iter().find_map(|(other, copy)| {
                            ((*copy)?.size == size.needed).then(|| &self.nodes[other].name)
                        });
                        let place = original.map(|it| format!(" on {it}")).unwrap_or_default();
                        notes.push(format!(
                            "{path} on {name} differs from its original{place}, so tasks avoid \
                             that node: either sync the correct folder to the other node \
                             (including file times and deletions), or run `disco volume accept \
                             {path}`, or set `place.on_each_node` if they are meant to differ"
                        ));
                    }
                    Some(size) if size.was_used && copies.len() > 1 && !self.is_present(*node) => {
                        notes.push(format!(
                            "{name} is away: the copies of {path} on other nodes may lack the \
                             latest changes made on {name}"
                        ));
                    }
                    _ => {}
                }
            }
        }
        notes
    }
}

fn overlaps(folders: &BTreeSet<&str>, path: &str) -> bool {
    folders.iter().any(|other| contains(other, path) || contains(path, other))
}
