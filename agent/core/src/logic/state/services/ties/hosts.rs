//! What the state knows of each node's machine: its host name, and its files at mounted paths.

use crate::logic::{
    kinds,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{ids::NodeId, limits::NAME_BYTES_MAX},
    cluster::node::NodeRecord,
    command::Command,
    machines::node_image::is_volunteer,
    services::service::ServiceSpec,
    volumes::host_paths::{HostRecord, PathContent},
};
use std::collections::{BTreeMap, BTreeSet};

impl State {
    /// The command to propose if a node reports another host name than its record has.
    pub(crate) fn hostname_change(&self, node: NodeId, reported: &str) -> Option<Command> {
        let is_new = self.nodes.get(&node)?.host.as_ref().is_none_or(|host| host.name != reported);
        let is_valid = (1..=NAME_BYTES_MAX).contains(&reported.len());
        (is_new && is_valid && self.allows(kinds::TIES))
            .then(|| Command::NodeHostname { node, name: reported.into() })
    }

    /// The nodes that `place.node` means. A volunteer cannot attract a service by its host name.
    pub(crate) fn named_nodes(&self, spec: &ServiceSpec) -> Vec<NodeId> {
        let Some(name) = spec.named_node() else { return Vec::new() };
        if let Some(node) = self.find_node(name) {
            return vec![node.id];
        }
        let has_name = |node: &&NodeRecord| {
            !is_volunteer(node)
                && node.host.as_ref().is_some_and(|host| host.name.eq_ignore_ascii_case(name))
        };
        self.nodes.values().filter(has_name).map(|node| node.id).collect()
    }

    pub(crate) fn content_at(&self, node: NodeId, path: &str) -> Option<PathContent> {
        self.nodes.get(&node)?.host.as_ref()?.paths.get(path).copied()
    }

    pub(in crate::logic::state) fn change_host(
        &mut self,
        node: NodeId,
        change: impl FnOnce(&mut HostRecord),
    ) -> CommandOutcome {
        let Some(record) = self.nodes.get_mut(&node) else {
            return CommandOutcome::refused("not_found", format!("no node {node}"));
        };
        change(record.host.get_or_insert_default().as_mut());
        CommandOutcome::Done
    }

    pub(in crate::logic::state) fn paths_seen(
        &mut self,
        node: NodeId,
        paths: BTreeMap<String, PathContent>,
    ) -> CommandOutcome {
        let in_use = self.folders_of_replicas_on(node);
        // A folder that was empty is a new copy, unless a person refills it under its tasks.
        let mut kept = paths.clone();
        kept.retain(|path, now| {
            now.has_files && self.content_at(node, path) == Some(*now)
                || !self.readers_on(node, path).is_empty()
        });
        self.change_host(node, |host| {
            host.sizes.retain(|path, _| kept.contains_key(path));
            host.written.retain(|path| {
                in_use.contains(path) || paths.get(path).is_none_or(|it| it.has_files)
            });
            host.paths = paths;
        })
    }

    /// Remembers where replicas write. That outlasts `disco down`, as the files do.
    pub(super) fn note_written_folders(&mut self, node: NodeId) {
        let in_use = self.folders_of_replicas_on(node);
        if !in_use.is_empty() {
            let kept_max = self.capacity().volumes;
            self.change_host(node, |host| {
                let room = kept_max.saturating_sub(host.written.len());
                let new: Vec<String> =
                    in_use.difference(&host.written).take(room).cloned().collect();
                host.written.extend(new);
            });
        }
    }

    pub(super) fn folders_of_replicas_on(&self, node: NodeId) -> BTreeSet<String> {
        let tasks = self.tasks.on(node).filter(|task| self.owner_of_run(&task.service).is_none());
        let specs = tasks.filter_map(|task| self.spec_of(task));
        specs.flat_map(ServiceSpec::folders_of_replicas).map(str::to_owned).collect()
    }
}
