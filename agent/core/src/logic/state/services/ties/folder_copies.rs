//! Tracks the copies that different nodes have of a folder that services bind-mount read-only.
//!
//! Users copy such a folder to other nodes themselves, so a copy may be unfinished or outdated.
//! `plan/volumes/folder_sizes.rs` measures each copy and compares it with the original. This file
//! stores the results, and says which copies are complete.

use crate::logic::state::{State, apply::CommandOutcome, has_labels};
use disco_model::{
    base::{ids::NodeId, shell},
    problem::Problem,
    services::{container::contains, service::ServiceSpec},
    volumes::host_paths::{FolderCopy, PathKind},
};
use std::collections::{BTreeMap, BTreeSet};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the bind-mounted folders whose copies on different nodes are compared, in order to
    /// find incomplete ones. Folders that overlap a writable mount are left out, because they are
    /// expected to differ.
    pub(crate) fn compared_folders(&self) -> BTreeSet<&str> {
        let mut paths = self.mounted_folders(false);
        let written = self.mounted_folders(true);

        // A single node has nothing to compare, unless its copy was measured while the cluster had
        // more nodes.
        paths.retain(|path| {
            (!self.has_one_server() || self.copies_of_folder(path).values().any(Option::is_some))
                && !overlaps(&written, path)
        });
        paths
    }

    /// Returns a folder of this spec of which the node has an unfinished or outdated copy.
    pub(crate) fn outdated_folder<'a>(
        &self,
        spec: &'a ServiceSpec,
        node: NodeId,
    ) -> Option<&'a str> {
        spec.constraining_paths(PathKind::Data).map(|(path, _)| path).find(|path| {
            self.copies_of_folder(path).contains_key(&node)
                && self.nodes_with_complete_copy(path, &[node]).is_empty()
        })
    }

    /// Returns a problem for each service and node where a task mounts a copy of a read-only folder
    /// that does not match its original, for example because copying it was interrupted.
    pub(crate) fn incomplete_folders(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for path in self.compared_folders() {
            let nodes: Vec<NodeId> = self.copies_of_folder(path).into_keys().collect();
            let complete = self.nodes_with_complete_copy(path, &nodes);
            for node in nodes.into_iter().filter(|node| !complete.contains(node)) {
                for (service, spec) in self.readers_on(node, path) {
                    // Users pin services to labelled nodes to give them different files at the same
                    // path. So if complete copies exist, but only on nodes that this service's
                    // labels exclude, the difference is intended.
                    let is_allowed = |node: &NodeId| has_labels(&self.nodes[node], spec);
                    let differs_on_purpose =
                        !complete.is_empty() && !complete.iter().any(is_allowed);
                    if !differs_on_purpose {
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

    /// Returns notes for the user about the nodes' copies of read-only mounted folders. A copy gets
    /// a note if it has not been compared yet, if it differs from its original, or if its node is
    /// offline and may have newer files than the others.
    pub(crate) fn folder_notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for path in self.compared_folders() {
            let copies = self.copies_of_folder(path);
            let is_any_measured = copies.values().any(Option::is_some);

            for (node, measured) in &copies {
                let name = &self.nodes[node].name;
                match measured {
                    // This copy is not measured, but another one is, so the comparison has begun.
                    None if is_any_measured => notes.push(format!(
                        "{path} on {name} is not compared with its original yet: if this persists \
                         and the copy is complete, run `disco volume accept {}`",
                        shell::word(&path)
                    )),
                    // No copy is measured yet, so it is not known which one is the original.
                    None if copies.len() > 1 => {
                        notes.push(format!("{path} on {name} is not compared with its copies yet"));
                    }
                    // The copy does not match its original. If a task mounts it, that is reported
                    // as a problem instead of a note.
                    Some(measured)
                        if !measured.is_complete() && self.readers_on(*node, path).is_empty() =>
                    {
                        // `needed` is the size of the original. Use it to find the original's node.
                        let is_original = |copy: &Option<FolderCopy>| {
                            copy.is_some_and(|copy| copy.size == measured.needed)
                        };
                        let on_original_node =
                            match copies.iter().find(|(_, copy)| is_original(copy)) {
                                Some((original, _)) => format!(" on {}", self.nodes[original].name),
                                None => String::new(),
                            };
                        notes.push(format!(
                            "{path} on {name} differs from its original{on_original_node}, so tasks avoid \
                             that node: either sync the correct folder to the other node \
                             (including file times and deletions), or run `disco volume accept \
                             {}`, or set `place.on_each_node` if they are meant to differ",
                            shell::word(&path)
                        ));
                    }
                    // Tasks were using this copy, and its node is now offline.
                    Some(measured)
                        if measured.was_used && copies.len() > 1 && !self.is_present(*node) =>
                    {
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

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the data folders that services bind-mount writable, or else those that they mount
    /// read-only.
    fn mounted_folders(&self, is_writable: bool) -> BTreeSet<&str> {
        let mounts =
            self.services.values().flat_map(|it| it.spec().constraining_paths(PathKind::Data));
        mounts.filter(|(_, writes)| *writes == is_writable).map(|(path, _)| path).collect()
    }

    /// Returns the nodes, including lost ones, that have files at `path` outside a shared file
    /// system. Each comes with the measurement of its copy, or `None` if that is not measured yet.
    pub(crate) fn copies_of_folder(&self, path: &str) -> BTreeMap<NodeId, Option<FolderCopy>> {
        let mut copies = BTreeMap::new();
        for node in self.nodes.servers_and_devices() {
            if let Some(host) = &node.host
                && host.paths.get(path).is_some_and(|it| it.has_files && !it.is_shared)
            {
                copies.insert(node.id, host.sizes.get(path).copied());
            }
        }
        copies
    }

    /// Returns those of `nodes` that have a complete copy of the folder `path`: one that matches
    /// its original, or lies on a shared file system. All nodes are returned if there is nothing to
    /// judge by, because no copy has been measured or a service writes to the folder.
    pub(crate) fn nodes_with_complete_copy(&self, path: &str, nodes: &[NodeId]) -> Vec<NodeId> {
        let copies = self.copies_of_folder(path);
        let is_complete = |node: &NodeId| {
            copies.get(node).copied().flatten().is_some_and(FolderCopy::is_complete)
                || self.content_at(*node, path).is_some_and(|it| it.is_shared)
        };
        if nodes.iter().all(is_complete)
            || copies.values().all(Option::is_none)
            || overlaps(&self.mounted_folders(true), path)
        {
            return nodes.to_vec();
        }
        nodes.iter().copied().filter(is_complete).collect()
    }

    /// Returns the services that have a task on `node` which bind-mounts `path`, each with that
    /// task's spec.
    pub(crate) fn readers_on(&self, node: NodeId, path: &str) -> BTreeMap<&str, &ServiceSpec> {
        let mut readers = BTreeMap::new();
        for task in self.tasks.on(node) {
            if let Some(spec) = self.spec_of(task)
                && spec.constraining_paths(PathKind::Data).any(|(mount_path, _)| mount_path == path)
            {
                readers.insert(task.service.as_str(), spec);
            }
        }
        readers
    }

    /// Stores the measurements of the nodes' copies of the folder `path`. Nodes that no longer have
    /// a copy are ignored.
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

    /// Marks all nodes' copies of the folder `path` as complete, for `disco volume accept`. Returns
    /// `None` if they already are.
    pub(in crate::logic::state) fn accept_copies(&mut self, path: &str) -> Option<CommandOutcome> {
        let copies = self.copies_of_folder(path);
        let nodes = Vec::from_iter(copies.keys().copied());
        if self.nodes_with_complete_copy(path, &nodes) == nodes {
            return None;
        }
        let accepted_copy = |node: &NodeId| {
            let old = copies[node].unwrap_or_default();

            // Clear the size on online nodes. It may be outdated, and the next measurement would
            // then look like an edit of the folder.
            let size = if self.is_present(*node) { None } else { old.size };
            FolderCopy { size, needed: None, ..old }
        };
        let sizes = nodes.iter().map(|node| (*node, accepted_copy(node))).collect();
        Some(self.folder_measured(path, &sizes))
    }
}

fn overlaps(folders: &BTreeSet<&str>, path: &str) -> bool {
    folders.iter().any(|other| contains(other, path) || contains(path, other))
}
