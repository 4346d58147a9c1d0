//! Finds what prevents the removal of a running node, besides volumes. A lost machine may be
//! replaced regardless, because its files cannot be copied anyway.

use crate::logic::{levels, state::State};
use disco_model::{
    base::{ids::NodeId, shell},
    cluster::node::NodeRecord,
    services::{container::contains, service::ServiceSpec, task::TaskRecord},
    volumes::{
        host_paths::PathKind,
        ties::{ConstraintKind, PlacementConstraint},
    },
};

/// Why a node cannot be removed, and what to do about it. Both fields are shown to users.
pub(crate) struct RemovalObstacle {
    /// Like `the only files in /srv/photos`.
    pub what: String,
    pub way_out: String,
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns what the cluster would lose, besides volumes, if the node `id` were removed: the
    /// only copy of a mounted folder, or a socket, network or device that a task needs. Returns
    /// `None` if there is no such obstacle, and for a node that is offline or already leaving.
    pub(crate) fn obstacle_to_removal(&self, id: NodeId) -> Option<RemovalObstacle> {
        let node = self.nodes.get(&id)?;
        // The nodes' files are recorded only once the whole cluster runs a release that does so.
        if !self.allows(levels::TIES) || !self.stays(node) {
            return None;
        }
        if let Some(path) = self.sole_folder_on(node) {
            return Some(self.describe_sole_folder(node, path));
        }
        let mut active_tasks =
            self.tasks.on(id).filter(|task| task.should_run && !task.last_report.state.ended());
        active_tasks.find_map(|task| self.host_resource_needed_by(task))
    }

    /// Explains to a user that removing `node` would lose the files in the folder `path`, and what
    /// to do about it.
    ///
    /// If other nodes have copies that do not all match, the node has "the only full set of files".
    /// The user can then sync the copies, or declare them good enough with `disco volume accept`.
    fn describe_sole_folder(&self, node: &NodeRecord, path: &str) -> RemovalObstacle {
        let holders = Vec::from_iter(self.copies_of_folder(path).into_keys());
        let are_all_complete = || self.nodes_with_complete_copy(path, &holders) == holders;
        let copies_differ = holders.len() > 1 && !are_all_complete();
        let (what, remedy) = if copies_differ {
            (
                "full set of files",
                "make the copies equal or accept them, as `disco status` explains",
            )
        } else {
            ("files", "copy them to another node")
        };
        RemovalObstacle {
            what: format!("the only {what} in {path}"),
            way_out: format!(
                "{remedy}, or abandon the files with `disco node rm {} --abandon {}`",
                node.name,
                shell::word(&path)
            ),
        }
    }

    /// Describes a socket, host network or device that `task` needs, and can get only on its
    /// current node. Such a need shows as a hard placement constraint that allows only that node.
    fn host_resource_needed_by(&self, task: &TaskRecord) -> Option<RemovalObstacle> {
        let constraints = self.ties(&task.service, self.spec_of(task)?);
        let pins_task = |tie: &PlacementConstraint| {
            let is_host_resource = tie.kind.is_to_host() || tie.kind == ConstraintKind::Device;
            tie.is_required && is_host_resource && tie.nodes == [task.node]
        };
        let constraint = constraints.into_iter().find(pins_task)?;
        Some(RemovalObstacle {
            what: format!("the `{}` that {} uses", constraint.name, task.service),
            way_out: constraint.kind.removal_hint(&constraint.name),
        })
    }

    /// Whether the node is online and is not being removed.
    fn stays(&self, node: &NodeRecord) -> bool {
        self.is_present(node.id) && !self.is_leaving(node)
    }

    /// Returns a bind-mounted folder whose files would be lost with `node`, because no other node
    /// that stays in the cluster has an adequate copy.
    fn sole_folder_on<'a>(&'a self, node: &'a NodeRecord) -> Option<&'a str> {
        // First check the folders in which the node has reported files, unless they are on a shared
        // file system.
        if let Some(host) = &node.host {
            for (path, content) in &host.paths {
                if content.has_files && !content.is_shared && self.would_lose_folder(node, path) {
                    return Some(path);
                }
            }
        }
        // Then check the folders that its tasks mount, but that it has not reported on yet.
        let mounted =
            self.tasks.on(node.id).filter_map(|task| self.spec_of(task)).flat_map(folders);
        let mut unreported = mounted.filter(|path| self.content_at(node.id, path).is_none());
        unreported.find(|path| self.would_lose_folder(node, path))
    }

    /// Whether the folder `path` on `node` has files that still matter and exist nowhere else.
    fn would_lose_folder(&self, node: &NodeRecord, path: &str) -> bool {
        let mut specs = self.specs_in_use().map(|(_, spec)| spec);

        // No other node has what replicas have written here. Like a volume, those files matter even
        // after their service is removed, unless the option `place.on_each_node` covers the path.
        if node.host.as_ref().is_some_and(|host| host.written.contains(path)) {
            return !specs.any(|spec| spec.is_on_each_node(path));
        }
        if self
            .nodes
            .servers_and_devices()
            .any(|other| self.has_equally_good_copy(other, node, path))
        {
            return false;
        }
        // The only copy matters if a service still mounts it.
        specs.flat_map(folders).any(|folder| folder == path)
    }

    /// Whether the node `leaving` can be removed without losing its bind-mounted folder `path`,
    /// because the node `other` stays in the cluster and has an equally good copy.
    ///
    /// Users copy such folders between nodes by hand, so copies can be unfinished. One of them
    /// counts as the original, and a copy is *complete* if it matches the original.
    fn has_equally_good_copy(&self, other: &NodeRecord, leaving: &NodeRecord, path: &str) -> bool {
        let has_files = self.content_at(other.id, path).is_some_and(|it| it.has_files);
        if other.id == leaving.id || !self.stays(other) || !has_files {
            return false;
        }
        // A complete copy can be replaced only by another complete one. `nodes_with_complete_copy`
        // filters a list of nodes, so pass it a single node to test that node.
        let is_complete =
            |node: &NodeRecord| !self.nodes_with_complete_copy(path, &[node.id]).is_empty();
        if is_complete(leaving) {
            return is_complete(other);
        }
        // A copy that differs from the original is not always worse: files may have been deleted
        // from the original by mistake. So require that the other copy is at least as large, if
        // both sizes are known.
        let measured_bytes =
            |node: &NodeRecord| Some(node.host.as_ref()?.sizes.get(path)?.size?.bytes);
        match (measured_bytes(other), measured_bytes(leaving)) {
            (Some(other_bytes), Some(leaving_bytes)) => other_bytes >= leaving_bytes,
            _ => true,
        }
    }
}

/// The bind mounts with data that do not count as volumes.
fn folders(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let paths = spec.constraining_paths(PathKind::Data).map(|(path, _)| path);
    paths.filter(|path| !spec.stateful_mounts().any(|outer| contains(outer, path)))
}
