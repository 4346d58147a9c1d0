//! Ties services to the nodes that have the files of their bind mounts. Like Docker, a node creates
//! a missing folder, so on the wrong node a service would see its files as deleted.

use super::PathLookup;
use crate::logic::{
    kinds,
    state::{State, has_labels},
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeRecord,
    command::{Command, ProjectChange},
    problem::Problem,
    projects::project::ProjectName,
    services::{
        container::contains,
        service::{ServiceSpec, single_of},
        task::TaskRecord,
    },
    volumes::{
        host_paths::{PathKind, is_system},
        ties::{Tie, TieKind},
    },
};
use std::collections::BTreeSet;

impl State {
    /// Whether this name in `ServiceSpec::data` is a path that any node has. Its record follows
    /// the task.
    pub(crate) fn is_on_each_node(&self, name: &str) -> bool {
        if !name.starts_with('/') || !self.allows(kinds::TIES) {
            return false;
        }
        let specs = || self.services.values().map(|service| service.spec());
        let mut users = specs().filter(|spec| spec.data().any(|used| used == name));
        PathKind::of(name) == PathKind::OfEachMachine
            || specs().any(|spec| spec.is_on_each_node(name))
                && users.all(|spec| spec.is_on_each_node(name))
    }

    /// The part of `ServiceSpec::data` that lies on one node.
    pub(crate) fn tying_data<'a>(&self, spec: &'a ServiceSpec) -> impl Iterator<Item = &'a str> {
        spec.data().filter(|name| !self.is_on_each_node(name))
    }

    /// Whether a bind mount is a volume of this spec or lies in one, and so has its node already.
    pub(crate) fn is_volume_of(&self, spec: &ServiceSpec, path: &str) -> bool {
        let own = spec.data().find(|data| *data == path);
        own.or_else(|| spec.data().find(|outer| contains(outer, path)))
            .is_some_and(|name| self.volume(name).is_some())
    }

    pub(super) fn folder_ties(
        &self,
        service: &str,
        spec: &ServiceSpec,
        content: PathLookup,
    ) -> Vec<Tie> {
        let mut ties = Vec::new();
        for (path, is_written) in spec.tying_paths(PathKind::Data) {
            if self.is_volume_of(spec, path) {
                continue;
            }
            let tie = |kind, nodes, is_firm| Tie { kind, name: path.into(), nodes, is_firm };
            let with_files = self.nodes_with_files(service, (path, is_written), content);
            if spec.is_of_compose() {
                let (kind, nodes) =
                    self.nodes_for_writers(spec, path, with_files.as_deref(), content);
                if is_written {
                    ties.push(tie(kind, nodes, self.has_firm_ties(service)));
                } else if nodes.len() < self.nodes.len() && Some(&nodes) != with_files.as_ref() {
                    ties.push(tie(TieKind::Home, nodes, false));
                }
            }
            // Only a home: after a failover, a part of the files is better than no service.
            let holders = with_files.as_deref().unwrap_or_default();
            let whole = self.whole_copies(path, holders);
            if !whole.is_empty() && whole.len() < holders.len() {
                ties.push(tie(TieKind::Home, whole, false));
            }
            ties.extend(with_files.map(|nodes| tie(TieKind::Folder, nodes, true)));
        }
        ties
    }

    /// Returns the nodes that have, or may have, files at this path. Returns `None` if no node has
    /// files there, and no absent node might.
    fn nodes_with_files(
        &self,
        service: &str,
        (path, is_written): (&str, bool),
        content: PathLookup,
    ) -> Option<Vec<NodeId>> {
        let all = || self.nodes.keys().copied();
        let filled: Vec<NodeId> =
            all().filter(|node| content(*node, path).is_some_and(|it| it.has_files)).collect();
        if !filled.is_empty() {
            return Some(filled);
        }
        let is_unknown = |node: &NodeId| content(*node, path).is_none();
        let last = self.last_nodes(service);
        if !last.is_empty() {
            let may_have =
                |node: &NodeId| is_unknown(node) || is_written && !self.is_present(*node);
            return last.iter().all(may_have).then(|| last.into_iter().collect());
        }
        // A new service may begin a folder that it writes to. One that it only reads is somewhere
        // already.
        let may_be_away =
            !is_written && (1..self.nodes.len()).contains(&all().filter(is_unknown).count());
        may_be_away
            .then(|| all().filter(|node| is_unknown(node) && !self.is_present(*node)).collect())
    }

    /// Returns the nodes on which a new task would see what other tasks write to this path.
    fn nodes_for_writers(
        &self,
        spec: &ServiceSpec,
        path: &str,
        with_files: Option<&[NodeId]>,
        content: PathLookup,
    ) -> (TieKind, Vec<NodeId>) {
        let all = || self.nodes.keys().copied();
        // Services that ask for different labels are apart on purpose.
        let writers: Vec<&NodeRecord> = self
            .nodes
            .values()
            .filter(|node| has_labels(node, spec) && self.is_written_on(node, path))
            .collect();
        let is_shared = |node: &NodeId| content(*node, path).is_some_and(|it| it.is_shared);
        if all().any(|node| is_shared(&node)) && writers.iter().all(|node| is_shared(&node.id)) {
            return (TieKind::Folder, all().filter(is_shared).collect());
        }

        let may_have = |node: &NodeId| {
            !self.is_present(*node) || content(*node, path).is_none_or(|it| it.has_files)
        };
        let written: Vec<NodeId> = writers.iter().map(|node| node.id).filter(may_have).collect();
        if !written.is_empty() {
            return (TieKind::WrittenFolder, written);
        }
        if with_files.is_some() {
            return (TieKind::NewFolder, all().collect());
        }

        // No node has files yet. Use the node of the service's volumes, or of another writer.
        let of_volume = self.tying_data(spec).find_map(|name| Some(self.volume(name)?.node));
        let of_writer = writers.iter().find(|node| self.takes_tasks(node)).map(|node| node.id);
        (
            TieKind::NewFolder,
            of_volume.or(of_writer).map_or_else(|| all().collect(), |node| vec![node]),
        )
    }

    fn is_written_on(&self, node: &NodeRecord, path: &str) -> bool {
        node.host.as_ref().is_some_and(|host| host.written.contains(path))
            || self.volume(path).is_some_and(|volume| volume.node == node.id)
            || !self.allows(kinds::TIES) && self.folders_of_replicas_on(node.id).contains(path)
    }

    /// The nodes on which the service runs with bind mounts, or else has run last.
    pub(crate) fn last_nodes(&self, service: &str) -> BTreeSet<NodeId> {
        let service = single_of(service).unwrap_or(service);
        let mounts = |spec: &ServiceSpec| spec.host_paths().next().is_some();
        let tasks = self.tasks_of(service).filter(|task| self.spec_of(task).is_some_and(mounts));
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
            tie.kind == TieKind::Folder
                && self.content_at(task.node, &tie.name).is_some_and(|it| !it.has_files)
                && self.may_have_moved(&task.service, spec, &tie.name)
        })
    }

    /// Whether a person may have moved an empty folder's files during any stop of the service: a
    /// later version must not end the wait. A node without its labels has other files on purpose.
    pub(crate) fn may_have_moved(&self, service: &str, spec: &ServiceSpec, path: &str) -> bool {
        self.declared_service(service).is_some_and(|it| it.resumed_version.is_some())
            && self.nodes.values().any(|node| {
                has_labels(node, spec)
                    && self.content_at(node.id, path).is_some_and(|it| it.has_files)
            })
    }

    /// Whether the command may start a stopped service whose node depends on where a folder is.
    pub fn may_resume_with_folder(&self, command: &Command) -> bool {
        let project = match command {
            Command::Batch(all) => return all.iter().any(|one| self.may_resume_with_folder(one)),
            Command::ServiceRestart(name) => ProjectName::of(name),
            Command::ModulesPut(_) | Command::ModulesRollback => ProjectName::FIRST,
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
        let has_folder = |spec: &ServiceSpec| {
            spec.tying_paths(PathKind::Data).any(|(path, _)| !self.is_volume_of(spec, path))
        };
        self.nodes.len() > 1
            && self.services.values().any(|service| {
                service.halt.is_some() && project.owns(&service.name) && has_folder(service.spec())
            })
    }

    pub(crate) fn split_folders(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for service in self.services.values().filter(|service| single_of(&service.name).is_none()) {
            if service.spec().folders_of_replicas().next().is_none() {
                continue;
            }
            let ties = self.ties(&service.name, service.spec());
            for tie in ties.into_iter().filter(|tie| tie.kind == TieKind::WrittenFolder) {
                let has_files = |node: &NodeId| {
                    self.content_at(*node, &tie.name).is_some_and(|it| it.has_files)
                };

                let mut nodes: BTreeSet<NodeId> =
                    tie.nodes.iter().copied().filter(has_files).collect();
                if nodes.is_empty() {
                    continue;
                }
                let tasks = self
                    .tasks_of(&service.name)
                    .filter(|task| task.wanted && task.version == service.version);
                nodes.extend(tasks.map(|task| task.node));

                let mut nodes: Vec<String> = nodes
                    .iter()
                    .filter_map(|node| Some(self.nodes.get(node)?.name.clone()))
                    .collect();
                nodes.sort();
                if nodes.len() > 1 {
                    problems.push(Problem::FolderSplit {
                        service: service.name.clone(),
                        path: tie.name,
                        nodes,
                    });
                }
            }
        }
        problems
    }

    /// Returns why the data of this writable bind mount cannot move to the node `to`.
    pub(in crate::logic::state) fn obstacle_to_move(
        &self,
        path: &str,
        from: NodeId,
        to: NodeId,
    ) -> Option<String> {
        let cannot = format!("its services write to {path}, a bind mount, which cannot move");
        if !self.allows(kinds::TIES) {
            return Some(cannot);
        }
        let option = format!("`place: {{ on_each_node: [\"{path}\"] }}`");
        let name = &self.nodes.get(&to)?.name;
        let is_shared = |node| self.content_at(node, path).is_some_and(|it| it.is_shared);

        if PathKind::of(path) != PathKind::Data
            || is_system(path)
            || is_shared(from)
            || is_shared(to)
        {
            return Some(format!("{cannot}: if {name} has it too, set {option}"));
        }
        if self.users_of_volume(path).next().is_none() {
            return Some(format!(
                "no single task writes to {path} any more: run `disco volume rm {path}` to stop \
                 tracking it; its files are kept"
            ));
        }

        // The move would leave such a task with the old files, or not find an inner folder empty.
        let overlaps = |spec: &ServiceSpec| {
            let moves_along = spec.data().any(|data| data == path);
            spec.tying_paths(PathKind::Data).any(|(other, is_written)| {
                (contains(other, path) || contains(path, other))
                    && (!moves_along || is_written && other != path)
            })
        };
        if let Some(task) =
            self.tasks.on(from).find(|task| self.spec_of(task).is_some_and(overlaps))
        {
            return Some(format!(
                "{cannot}, because a mount of {} overlaps it: stop its services, copy it to \
                 {name}, and set {option} during the move",
                task.service
            ));
        }

        self.content_at(to, path)?.has_files.then(|| {
            format!(
                "{path} on {name} is not empty: rename it on that node, so that the move can copy \
                 the current files; if the nodes share it, set {option} instead"
            )
        })
    }
}
