//! Keeps services on the nodes that have the files of their bind mounts. Like Docker, a node
//! creates a missing folder, so on the wrong node a service would see its files as deleted.
//!
//! A `PlacementConstraint`, or *tie*, limits a service to certain nodes. Unless it `is_required`,
//! it is only a preference. Nodes send a *report* on each mounted path, which says whether it has
//! files.

use super::PathLookup;
use crate::logic::{
    levels,
    state::{State, has_labels},
};
use disco_model::{
    base::{ids::NodeId, per_node, shell},
    cluster::node::NodeRecord,
    command::{Command, ProjectChange},
    problem::Problem,
    projects::project::ProjectName,
    services::{
        container::contains,
        service::{ServiceSpec, service_of_one_off},
        service_record::ServiceRecord,
        task::TaskRecord,
    },
    volumes::{
        host_paths::{PathKind, is_system},
        ties::{ConstraintKind, PlacementConstraint},
    },
};
use std::collections::BTreeSet;

/// Whether a service with this `spec` prevents moving the folder `path` to another node, because
/// one of its bind mounts overlaps that folder. For example, a service that mounts `/srv` prevents
/// moving `/srv/db`.
fn has_mount_blocking_move(spec: &ServiceSpec, path: &str) -> bool {
    // `stateful_mounts` are the volumes and folders in which the service keeps its data. If `path`
    // is one of them, the service moves together with it.
    let moves_with_folder = spec.stateful_mounts().any(|data| data == path);

    // These are the bind mounts of ordinary files, as opposed to sockets and system paths.
    let data_mounts = spec.constraining_paths(PathKind::Data);
    for (mount_path, is_writable) in data_mounts {
        let overlaps = contains(mount_path, path) || contains(path, mount_path);
        if !overlaps {
            continue;
        }
        // The service would stay behind with the old files.
        if !moves_with_folder {
            return true;
        }
        // Suppose that `/srv/db` moves, and the service also writes to `/srv`. Then `/srv` would
        // have to move too. That is impossible: a move needs an empty destination, and `/srv` on
        // the new node would already contain `db`.
        if is_writable && mount_path != path {
            return true;
        }
    }
    false
}

/// Returns a preference, not a requirement, for running on `nodes` because of the bind mount
/// `path`.
fn preference_for(path: &str, nodes: Vec<NodeId>) -> PlacementConstraint {
    PlacementConstraint { kind: ConstraintKind::Home, name: path.into(), nodes, is_required: false }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether `name` is a host path for which any node's own files will do, like `/etc/hosts` or a
    /// cache folder. A service that mounts such a path is free to move, and no files are copied.
    ///
    /// `name` can also be the name of a volume, for which the answer is always false.
    pub(crate) fn is_on_each_node(&self, name: &str) -> bool {
        let is_bind_mount = name.starts_with('/');
        // This rule is off until all nodes run a release that has it.
        if !is_bind_mount || !self.allows(levels::TIES) {
            return false;
        }
        // Every machine has system paths like `/etc/hosts`.
        if PathKind::classify(name) == PathKind::PerMachine {
            return true;
        }
        // For any other path, the user must say so in a service's option `place.on_each_node`.
        let specs = || self.services.values().map(|service| service.spec());
        let is_declared = specs().any(|spec| spec.is_on_each_node(name));
        if !is_declared {
            return false;
        }
        // All services that keep data in the path must have that option. Otherwise one that relies
        // on its files could be moved to a node without them.
        let mut writers = specs().filter(|spec| spec.stateful_mounts().any(|used| used == name));
        writers.all(|spec| spec.is_on_each_node(name))
    }

    /// Returns the spec's volumes and writable bind mounts (`ServiceSpec::stateful_mounts`), except
    /// for the paths that every node has, and the volumes of which each node has its own.
    pub(crate) fn node_bound_data<'a>(
        &self,
        spec: &'a ServiceSpec,
    ) -> impl Iterator<Item = &'a str> {
        spec.stateful_mounts()
            .filter(|name| !per_node::is_pattern(name) && !self.is_on_each_node(name))
    }

    /// Whether the bind mount `path` is tracked as a volume of this spec, or lies inside such a
    /// volume. The volume's record then already determines the node.
    pub(crate) fn is_volume_of(&self, spec: &ServiceSpec, path: &str) -> bool {
        let exact_match = spec.stateful_mounts().find(|data| *data == path);
        exact_match
            .or_else(|| spec.stateful_mounts().find(|outer| contains(outer, path)))
            .is_some_and(|name| self.volume(name).is_some())
    }

    /// Returns the placement constraints and preferences that keep a service on the nodes that have
    /// the files of its bind mounts. Any other node would mount an empty folder.
    ///
    /// `report_of` says what a node has at a path.
    pub(super) fn folder_ties(
        &self,
        service: &str,
        spec: &ServiceSpec,
        report_of: PathLookup,
    ) -> Vec<PlacementConstraint> {
        let mut ties = Vec::new();
        // These are the bind mounts of ordinary files, as opposed to sockets and system paths.
        let data_mounts = spec.constraining_paths(PathKind::Data);
        for (path, is_writable) in data_mounts {
            // A writable mount of a service with one replica is tracked like a volume: a record
            // says which node has its data. The caller already ties the service to that node.
            if self.is_volume_of(spec, path) {
                continue;
            }
            // This is `None` if no node is known to have files there, so that any node will do.
            let nodes_with_files = self.nodes_with_files(service, (path, is_writable), report_of);

            // Compose files assume that all containers which mount a path see the same files. So
            // place the service on a node where other tasks write to this folder.
            if spec.is_from_compose() {
                let mount = (path, is_writable);
                ties.extend(self.tie_to_writers(
                    service,
                    spec,
                    mount,
                    nodes_with_files.as_deref(),
                    report_of,
                ));
            }

            // Users copy read-only folders between nodes by hand, so a copy may be unfinished.
            // Prefer the nodes whose copy is complete.
            if let Some(nodes) = &nodes_with_files {
                ties.extend(self.tie_to_complete_copies(path, nodes));
            }

            // The service must run on a node that has the files.
            if let Some(nodes) = nodes_with_files {
                ties.push(PlacementConstraint {
                    kind: ConstraintKind::Folder,
                    name: path.into(),
                    nodes,
                    is_required: true,
                });
            }
        }
        ties
    }

    /// Returns a preference for those of the `nodes_with_files` that have a complete copy of the
    /// folder `path`, if only some of them do. Users copy read-only folders between nodes by hand.
    ///
    /// This is no hard constraint, so that a service can still fail over to an incomplete copy.
    fn tie_to_complete_copies(
        &self,
        path: &str,
        nodes_with_files: &[NodeId],
    ) -> Option<PlacementConstraint> {
        let complete = self.nodes_with_complete_copy(path, nodes_with_files);
        if complete.is_empty() || complete.len() >= nodes_with_files.len() {
            return None;
        }
        Some(preference_for(path, complete))
    }

    /// Returns the constraint that places a Compose service where other tasks write to its bind
    /// mount.
    ///
    /// Suppose that `app` writes to `/srv/uploads` on node n1. Another service that writes there
    /// must run on n1 too, so that both see the same files. One that only reads there merely
    /// prefers n1.
    ///
    /// `nodes_with_files` lists the nodes that may have files at `path`. The caller already
    /// restricts the service to them. `None` means that there is no such restriction.
    fn tie_to_writers(
        &self,
        service: &str,
        spec: &ServiceSpec,
        (path, is_writable): (&str, bool),
        nodes_with_files: Option<&[NodeId]>,
        report_of: PathLookup,
    ) -> Option<PlacementConstraint> {
        let (kind, nodes) = self.nodes_for_writers(spec, path, nodes_with_files, report_of);
        if is_writable {
            // A service that an older release created gets only a preference, so that the upgrade
            // does not take away its failover.
            let is_required = self.has_firm_ties(service);
            return Some(PlacementConstraint { kind, name: path.into(), nodes, is_required });
        }

        // Omit a preference that would not narrow the choice.
        let covers_all_nodes = nodes.len() >= self.servers().count();
        let repeats_other_constraint = nodes_with_files == Some(nodes.as_slice());
        if covers_all_nodes || repeats_other_constraint {
            return None;
        }
        Some(preference_for(path, nodes))
    }

    /// Returns the nodes on which `service` may find the files of its bind mount `path`. The
    /// service must run on one of them, because any other node would mount an empty folder.
    /// `report_of` says what a node has at a path.
    ///
    /// `None` means no restriction. An empty list makes the service wait for more nodes' reports.
    fn nodes_with_files(
        &self,
        service: &str,
        (path, is_writable): (&str, bool),
        report_of: PathLookup,
    ) -> Option<Vec<NodeId>> {
        let nodes = || self.server_ids();
        let nodes_with_files: Vec<NodeId> =
            nodes().filter(|node| report_of(*node, path).is_some_and(|it| it.has_files)).collect();
        if !nodes_with_files.is_empty() {
            return Some(nodes_with_files);
        }

        // The files may be on a disk that is not mounted. Only the node that had them can tell.
        let mut former_nodes = self.nodes_that_had_files(path);
        former_nodes.retain(|node| self.nodes.get(node).is_some_and(|it| self.takes_tasks(it)));
        if !former_nodes.is_empty() {
            return Some(former_nodes);
        }

        // No node reports files. But a node on which the service ran last may have some, if it has
        // not reported yet, or went offline after the service could write there.
        let has_no_report = |node: &NodeId| report_of(*node, path).is_none();
        let is_offline = |node: &NodeId| !self.is_present(*node);
        let mut last_nodes = self.last_nodes(service);
        last_nodes.retain(|node| !self.is_device(*node));
        if !last_nodes.is_empty() {
            let may_have_files =
                |node: &NodeId| has_no_report(node) || (is_writable && is_offline(node));
            if last_nodes.iter().all(may_have_files) {
                // Keep the service where it ran last.
                return Some(last_nodes.into_iter().collect());
            }
            // The service has already run on a node where the folder is empty, so any node will do.
            return None;
        }

        // The service is new. It can create a writable folder anywhere, but a read-only folder must
        // exist already.
        if is_writable {
            return None;
        }
        // If only some nodes have reported, the folder may be on one of the rest, so wait for
        // those.
        self.limit_until_folder_is_reported(path, report_of)
    }

    /// Returns the nodes that a new service is limited to if it mounts the read-only folder `path`,
    /// and no node has reported files there so far. `None` means no limit.
    ///
    /// Suppose that n1 reports an empty folder, and n2 has not reported. The files may be on n2, so
    /// the service must wait rather than start on n1:
    /// - If n2 is online, the result is an empty list, which allows no node until n2 has reported.
    /// - If n2 is offline, the result is n2, so the service waits for n2 to return.
    fn limit_until_folder_is_reported(
        &self,
        path: &str,
        report_of: PathLookup,
    ) -> Option<Vec<NodeId>> {
        let unreported = || self.server_ids().filter(|node| report_of(*node, path).is_none());

        // If all nodes have reported, the folder is empty everywhere. If none has, nothing favors
        // any node.
        let unreported_count = unreported().count();
        if unreported_count == 0 || unreported_count == self.servers().count() {
            return None;
        }
        // Allow only the offline nodes. The online ones will report soon, and this decision is then
        // made again.
        Some(unreported().filter(|node| !self.is_present(*node)).collect())
    }

    /// Returns the nodes on which a new task would see what other tasks write to the bind mount
    /// `path`. For example, if a task has written to `/srv/uploads` on n1, the result is n1.
    ///
    /// The `ConstraintKind` gives the reason:
    /// - `Folder`: the folder is on a shared file system, like NFS.
    /// - `WrittenFolder`: tasks have written to the folder on these nodes.
    /// - `NewFolder`: no task has written to the folder yet, though it may have other files.
    ///
    /// `nodes_with_files` is `None` if no node is known to have files at `path`. `report_of`
    /// returns a node's last report on a path.
    fn nodes_for_writers(
        &self,
        spec: &ServiceSpec,
        path: &str,
        nodes_with_files: Option<&[NodeId]>,
        report_of: PathLookup,
    ) -> (ConstraintKind, Vec<NodeId>) {
        let nodes = || self.server_ids();
        // Find the nodes on which tasks mount the folder for writing, or did so earlier. Skip nodes
        // that lack the labels which this service requires: the user does not want it there.
        let writers: Vec<&NodeRecord> = self
            .servers()
            .filter(|node| has_labels(node, spec) && self.is_written_on(node, path))
            .collect();

        // If all writers use a shared file system, any node that has it will do.
        let is_shared = |node: &NodeId| report_of(*node, path).is_some_and(|it| it.is_shared);
        if nodes().any(|node| is_shared(&node)) && writers.iter().all(|node| is_shared(&node.id)) {
            return (ConstraintKind::Folder, nodes().filter(is_shared).collect());
        }

        // Otherwise, choose the writers' nodes, except those that are online and report an empty
        // folder.
        let may_have_files = |node: &NodeId| {
            !self.is_present(*node) || report_of(*node, path).is_none_or(|it| it.has_files)
        };
        let written: Vec<NodeId> =
            writers.iter().map(|node| node.id).filter(may_have_files).collect();
        if !written.is_empty() {
            return (ConstraintKind::WrittenFolder, written);
        }
        // No task has written to the folder, but some nodes have files in it, for example from the
        // user. The caller already limits the service to those nodes, so exclude none here.
        if nodes_with_files.is_some() {
            return (ConstraintKind::NewFolder, nodes().collect());
        }
        // The folder is empty everywhere. Choose the node of the service's volumes, or else one
        // writer's node, or else any node.
        (ConstraintKind::NewFolder, self.nodes_for_empty_folder(spec, &writers))
    }

    /// Returns the nodes on which a service may begin a bind-mounted folder that has no files
    /// anywhere yet. That is the node of the service's volumes, or else one of the `writers`,
    /// the nodes on which other tasks mount the folder for writing. If there is neither, any
    /// node will do.
    fn nodes_for_empty_folder(&self, spec: &ServiceSpec, writers: &[&NodeRecord]) -> Vec<NodeId> {
        let mut volume_names = self.node_bound_data(spec);
        let volume_node = volume_names.find_map(|name| Some(self.volume(name)?.node));
        let writer_node = writers.iter().find(|node| self.takes_tasks(node)).map(|node| node.id);
        match volume_node.or(writer_node) {
            Some(node) => vec![node],
            None => self.server_ids().collect(),
        }
    }

    /// Whether tasks write, or have written, to the bind mount `path` on this node. Until the
    /// upgrade that began to record this is finished, the node's current tasks are checked too.
    fn is_written_on(&self, node: &NodeRecord, path: &str) -> bool {
        node.host.as_ref().is_some_and(|host| host.written.contains(path))
            || self.volume(path).is_some_and(|volume| volume.node == node.id)
            || !self.allows(levels::TIES) && self.folders_of_replicas_on(node.id).contains(path)
    }

    /// Returns the nodes on which the service has tasks with bind mounts or, if there are none, the
    /// node on which it last had one. Its files are most likely there. Removed nodes are left out,
    /// and a one-off task uses the nodes of the service that it belongs to.
    pub(crate) fn last_nodes(&self, service: &str) -> BTreeSet<NodeId> {
        let service = service_of_one_off(service).unwrap_or(service);
        let has_bind_mounts = |spec: &ServiceSpec| spec.host_paths().next().is_some();
        let tasks =
            self.tasks_of(service).filter(|task| self.spec_of(task).is_some_and(has_bind_mounts));
        let mut nodes: BTreeSet<NodeId> = tasks.map(|task| task.node).collect();
        if nodes.is_empty() {
            nodes.extend(self.services.get(service).and_then(|service| service.last_node));
        }
        nodes.retain(|node| self.nodes.contains_key(node));
        nodes
    }

    /// Whether a folder of the task is empty on its node, and has files on another.
    pub(in crate::logic::state) fn has_folder_elsewhere(&self, task: &TaskRecord) -> bool {
        let Some(spec) = self.spec_of(task) else { return false };
        self.ties(&task.service, spec).iter().any(|tie| {
            tie.kind == ConstraintKind::Folder
                && self.content_at(task.node, &tie.name).is_some_and(|it| !it.has_files)
                && self.may_have_moved(&task.service, spec, &tie.name)
        })
    }

    /// Whether a user may have moved the files of the bind mount `path` to another node while the
    /// service was stopped. This is so if the service has ever been stopped and started, and a node
    /// with its labels has files there. The caller then does not start it with an empty folder.
    ///
    /// Any earlier stop counts, so that a later version of the service does not end that wait. A
    /// node without the service's labels has different files on purpose.
    pub(crate) fn may_have_moved(&self, service: &str, spec: &ServiceSpec, path: &str) -> bool {
        self.declared_service(service).is_some_and(|it| it.resumed_version.is_some())
            && self.nodes.servers_and_devices().any(|node| {
                has_labels(node, spec)
                    && self.content_at(node.id, path).is_some_and(|it| it.has_files)
            })
    }

    /// Returns a message for the user if the files of the writable bind mount `path` cannot move
    /// from the node `from` to the node `to`. `None` means that no obstacle is known.
    pub(in crate::logic::state) fn obstacle_to_move(
        &self,
        path: &str,
        from: NodeId,
        to: NodeId,
    ) -> Option<String> {
        let refusal = format!("its services write to {path}, a bind mount, which cannot move");
        if !self.allows(levels::TIES) {
            return Some(refusal);
        }
        let option = format!("`place: {{ on_each_node: [\"{path}\"] }}`");
        let target_name = &self.nodes.get(&to)?.name;
        let is_shared = |node| self.content_at(node, path).is_some_and(|it| it.is_shared);

        // System paths and shared file systems are never copied.
        if PathKind::classify(path) != PathKind::Data
            || is_system(path)
            || is_shared(from)
            || is_shared(to)
        {
            return Some(format!("{refusal}: if {target_name} has it too, set {option}"));
        }
        if self.users_of_volume(path).next().is_none() {
            return Some(format!(
                "no single task writes to {path} any more: run `disco volume rm {}` to stop \
                 tracking it; its files are kept",
                shell::word(&path)
            ));
        }

        // Refuse if a task on the old node mounts an overlapping folder.
        let overlaps = |spec: &ServiceSpec| has_mount_blocking_move(spec, path);
        if let Some(task) =
            self.tasks.on(from).find(|task| self.spec_of(task).is_some_and(overlaps))
        {
            return Some(format!(
                "{refusal}, because a mount of {} overlaps it: stop its services, copy it to \
                 {target_name}, and set {option} during the move",
                task.service
            ));
        }

        // The move does not overwrite existing files.
        self.content_at(to, path)?.has_files.then(|| {
            format!(
                "{path} on {target_name} is not empty: rename it on that node, so that the move can copy \
                 the current files; if the nodes share it, set {option} instead"
            )
        })
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Whether `command` might start a stopped service whose placement depends on where the files
    /// of a bind mount are. A user may have moved those files during the stop. So if this is true,
    /// the leader gets fresh reports of the nodes' paths before it proposes the command.
    pub fn may_start_service_with_bind_mount(&self, command: &Command) -> bool {
        let project = match command {
            Command::Batch(commands) => {
                return commands.iter().any(|part| self.may_start_service_with_bind_mount(part));
            }
            Command::ServiceRestart(name) => ProjectName::from_full_name(name),
            // These deploy (`ModulesPut`) or roll back the cluster's default project.
            Command::ModulesPut(_) | Command::ModulesRollback => ProjectName::FIRST,
            // These changes start services, deploy the project, or roll it back.
            Command::Project {
                project,
                change:
                    ProjectChange::ServicesStart(_)
                    | ProjectChange::ServicesRecreate(_)
                    | ProjectChange::Apply(_)
                    | ProjectChange::ModulesPut(_)
                    | ProjectChange::ModulesRollback
                    | ProjectChange::ReturnTo(_)
                    | ProjectChange::PlannedReturn { .. },
            } => project.clone(),
            _ => return false,
        };
        // Look for a bind mount of ordinary files (`Data`). Skip one that is tracked like a volume,
        // because the cluster already knows which node has its files.
        let has_folder = |spec: &ServiceSpec| {
            spec.constraining_paths(PathKind::Data).any(|(path, _)| !self.is_volume_of(spec, path))
        };
        !self.has_one_server()
            && self.services.values().any(|service| {
                service.manual_stop.is_some()
                    && project.owns(&service.name)
                    && has_folder(service.spec())
            })
    }

    /// Returns a problem for each folder that a Compose service's replicas write to on more than
    /// one node. Under Docker they would all see the same files, but now the nodes' folders
    /// diverge.
    pub(crate) fn diverging_folder_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for service in self.services.values() {
            // A temporary service, like that of `disco run`, uses the folders of the service that
            // it belongs to, so it would only repeat that service's problem.
            let is_temporary = service_of_one_off(&service.name).is_some();
            // These are the writable bind mounts of a Compose service with several replicas.
            let mut shared_folders = service.spec().folders_of_replicas();
            if is_temporary || shared_folders.next().is_none() {
                continue;
            }

            // A `WrittenFolder` constraint names a folder, and the nodes on which tasks have
            // written to it.
            let constraints = self.ties(&service.name, service.spec());
            for folder in
                constraints.into_iter().filter(|it| it.kind == ConstraintKind::WrittenFolder)
            {
                let nodes = self.names_of_writing_nodes(service, &folder.name, &folder.nodes);
                if nodes.len() > 1 {
                    problems.push(Problem::FolderSplit {
                        service: service.name.clone(),
                        path: folder.name,
                        nodes,
                    });
                }
            }
        }
        problems
    }

    /// Returns the sorted names of the nodes that each have their own copy of the writable folder
    /// `path` of `service`. If there are several, the caller warns the user that the copies
    /// diverge.
    ///
    /// `written_on` lists the nodes on which tasks have mounted the folder for writing.
    fn names_of_writing_nodes(
        &self,
        service: &ServiceRecord,
        path: &str,
        written_on: &[NodeId],
    ) -> Vec<String> {
        let has_files = |node: &NodeId| self.content_at(*node, path).is_some_and(|it| it.has_files);
        let mut nodes: BTreeSet<NodeId> = written_on.iter().copied().filter(has_files).collect();
        // As long as nothing has been written, nothing can diverge.
        if nodes.is_empty() {
            return Vec::new();
        }

        // Each current task uses the folder on its own node, even if that is still empty.
        let current_tasks = self
            .tasks_of(&service.name)
            .filter(|task| task.should_run && task.version == service.version);
        nodes.extend(current_tasks.map(|task| task.node));

        let mut names: Vec<String> =
            nodes.iter().filter_map(|node| Some(self.nodes.get(node)?.name.clone())).collect();
        names.sort();
        names
    }
}
