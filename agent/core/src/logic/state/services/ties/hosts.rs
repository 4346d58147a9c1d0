//! What the state knows of each node's machine: its host name, and its files at mounted paths.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{ids::NodeId, limits::NAME_BYTES_MAX},
    cluster::node::NodeRecord,
    command::Command,
    services::service::ServiceSpec,
    volumes::host_paths::{HostRecord, PathContent},
};
use std::collections::{BTreeMap, BTreeSet};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// The command to propose if a node reports another host name than its record has.
    pub(crate) fn hostname_change(&self, node: NodeId, reported: &str) -> Option<Command> {
        let is_new = self.nodes.get(&node)?.host.as_ref().is_none_or(|host| host.name != reported);
        let is_valid = (1..=NAME_BYTES_MAX).contains(&reported.len());
        (is_new && is_valid && self.allows(levels::TIES))
            .then(|| Command::NodeHostname { node, name: reported.into() })
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the nodes that the service's `place.node` refers to: the servers with that name, or
    /// else the device with that id or name, if the service may run on devices.
    pub(crate) fn named_nodes(&self, service: &str, spec: &ServiceSpec) -> Vec<NodeId> {
        let Some(name) = spec.named_node() else { return Vec::new() };
        let mut nodes = self.servers_named(name);
        if nodes.is_empty() && self.may_run_on_devices(service, spec) {
            nodes.extend(self.find_node(name).map(|node| node.id));
        }
        nodes
    }

    /// Returns the server with this id or name, or else all servers with this host name. The host
    /// name of an untrusted node does not count, because its owner could choose one to attract a
    /// service.
    pub(in crate::logic::state) fn servers_named(&self, name: &str) -> Vec<NodeId> {
        if let Some(node) = self.find_node(name).filter(|node| !node.is_device()) {
            return vec![node.id];
        }
        let has_name = |node: &&NodeRecord| {
            node.is_trusted()
                && node.host.as_ref().is_some_and(|host| host.name.eq_ignore_ascii_case(name))
        };
        self.servers().filter(has_name).map(|node| node.id).collect()
    }

    /// Returns what the node last reported about `path`, or `None` if it has not reported on it.
    pub(crate) fn content_at(&self, node: NodeId, path: &str) -> Option<PathContent> {
        self.nodes.get(&node)?.host.as_ref()?.paths.get(path).copied()
    }

    /// Applies `change` to the record of the node's machine, which is created if necessary. Refuses
    /// if the node does not exist.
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

    /// Records what a node reports about the paths that services mount, and drops the facts about
    /// those paths that the report makes obsolete.
    pub(in crate::logic::state) fn paths_seen(
        &mut self,
        node: NodeId,
        paths: BTreeMap<String, PathContent>,
    ) -> CommandOutcome {
        let in_use = self.folders_of_replicas_on(node);

        // A folder's measured size stays valid while the folder has files and its report is
        // unchanged. A folder that was empty is a new copy, and must be measured again, unless a
        // user is refilling it while tasks mount it.
        let mut still_measured = paths.clone();
        still_measured.retain(|path, reported| {
            let is_unchanged = reported.has_files && self.content_at(node, path) == Some(*reported);
            is_unchanged || !self.readers_on(node, path).is_empty()
        });
        self.change_host(node, |host| {
            host.sizes.retain(|path, _| still_measured.contains_key(path));

            // A folder no longer counts as written once it is empty and no replica uses it.
            host.written.retain(|path| {
                in_use.contains(path) || paths.get(path).is_none_or(|it| it.has_files)
            });
            host.paths = paths;
        })
    }

    /// Records the folders that Compose replicas write to on this node, so that later tasks are
    /// placed where those files are. The record outlasts `disco down`, as the files do. Folders
    /// beyond the cluster's limit for volumes are not recorded.
    pub(super) fn note_written_folders(&mut self, node: NodeId) {
        let in_use = self.folders_of_replicas_on(node);
        if !in_use.is_empty() {
            let folders_max = self.capacity().volumes;
            self.change_host(node, |host| {
                let free_slots = folders_max.saturating_sub(host.written.len());
                let new_folders: Vec<String> =
                    in_use.difference(&host.written).take(free_slots).cloned().collect();
                host.written.extend(new_folders);
            });
        }
    }

    /// Returns the bind mounts that replicated Compose services write to on this node. One-off
    /// tasks do not count.
    pub(super) fn folders_of_replicas_on(&self, node: NodeId) -> BTreeSet<String> {
        let tasks = self.tasks.on(node).filter(|task| self.owner_of_run(&task.service).is_none());
        let specs = tasks.filter_map(|task| self.spec_of(task));
        specs.flat_map(ServiceSpec::folders_of_replicas).map(str::to_owned).collect()
    }
}
