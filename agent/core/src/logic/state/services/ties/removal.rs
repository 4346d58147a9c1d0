//! Finds what prevents the removal of a running node, besides volumes. A lost machine may be
//! replaced regardless, because its files cannot be copied anyway.

use crate::logic::{kinds, state::State};
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeRecord,
    services::{container::contains, service::ServiceSpec},
    volumes::{
        host_paths::PathKind,
        ties::{Tie, TieKind},
    },
};

/// Why a node cannot be removed, and what to do about it. Both fields are shown to users.
pub(crate) struct RemovalObstacle {
    /// Like `the only files in /srv/photos`.
    pub what: String,
    pub way_out: String,
}

impl State {
    pub(crate) fn obstacle_to_removal(&self, id: NodeId) -> Option<RemovalObstacle> {
        let node = self.nodes.get(&id)?;
        if !self.allows(kinds::TIES) || !self.stays(node) {
            return None;
        }

        if let Some(path) = self.sole_folder_on(node) {
            let nodes = Vec::from_iter(self.copies_of_folder(path).into_keys());
            let has_copy = nodes.len() > 1 && self.whole_copies(path, &nodes) != nodes;
            let (what, first) = if has_copy {
                (
                    "full set of files",
                    "make the copies equal or accept them, as `disco status` explains",
                )
            } else {
                ("files", "copy them to another node")
            };
            return Some(RemovalObstacle {
                what: format!("the only {what} in {path}"),
                way_out: format!(
                    "{first}, or abandon the files with `disco node rm {} --abandon {path}`",
                    node.name
                ),
            });
        }

        // Otherwise, look for a task that depends on this host or one of its devices.
        self.tasks.on(id).filter(|task| task.wanted && !task.seen.state.ended()).find_map(|task| {
            let binds = |tie: &Tie| {
                tie.is_firm
                    && (tie.kind.is_to_host() || tie.kind == TieKind::Device)
                    && tie.nodes == [id]
            };
            let tie = self.ties(&task.service, self.spec_of(task)?).into_iter().find(binds)?;
            Some(RemovalObstacle {
                what: format!("the `{}` that {} uses", tie.name, task.service),
                way_out: tie.kind.way_out(&tie.name),
            })
        })
    }

    fn stays(&self, node: &NodeRecord) -> bool {
        self.is_present(node.id) && !self.is_leaving(node)
    }

    fn sole_folder_on<'a>(&'a self, node: &'a NodeRecord) -> Option<&'a str> {
        let specs = || self.specs_in_use().map(|(_, spec)| spec);
        let is_sole = |path: &&str| {
            let is_partial = |one: &NodeRecord| self.whole_copies(path, &[one.id]).is_empty();
            // What the original lacks may have been deleted by mistake.
            let bytes = |one: &NodeRecord| Some(one.host.as_ref()?.sizes.get(*path)?.size?.bytes);
            let is_smaller = |one: &NodeRecord| bytes(one).is_some() && bytes(one) < bytes(node);
            let has_copy = |other: &NodeRecord| {
                other.id != node.id
                    && self.stays(other)
                    && self.content_at(other.id, path).is_some_and(|it| it.has_files)
                    && if is_partial(node) { !is_smaller(other) } else { !is_partial(other) }
            };
            // What replicas have written is in no copy, and outlasts their service like a volume.
            if node.host.iter().any(|host| host.written.contains(*path)) {
                return !specs().any(|spec| spec.is_on_each_node(path));
            }
            !self.nodes.values().any(has_copy) && specs().flat_map(folders).any(|one| one == *path)
        };
        let known = node.host.iter().flat_map(|host| &host.paths);
        let filled = known.filter(|(_, it)| it.has_files && !it.is_shared);
        let mounted =
            self.tasks.on(node.id).filter_map(|task| self.spec_of(task)).flat_map(folders);
        let unknown = mounted.filter(|path| self.content_at(node.id, path).is_none());
        filled.map(|(path, _)| path.as_str()).chain(unknown).find(is_sole)
    }
}

/// The bind mounts with data that do not count as volumes.
fn folders(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let paths = spec.tying_paths(PathKind::Data).map(|(path, _)| path);
    paths.filter(|path| !spec.data().any(|outer| contains(outer, path)))
}
