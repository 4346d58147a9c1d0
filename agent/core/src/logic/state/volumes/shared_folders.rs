//! Finds services whose bind mounts overlap, because one mounts the same host folder as another, or
//! a folder inside it. They see the same files only on the same node, so they must be placed
//! together.

use crate::logic::state::State;
use disco_model::{
    base::ids::NodeId,
    projects::script::Declaration,
    services::{
        container::{MountSource, contains},
        service::ServiceSpec,
    },
};
use std::collections::BTreeMap;

/// A folder that another service writes to.
pub(crate) struct SharedFolder<'a> {
    pub path: &'a str,
    pub writer: &'a str,
    /// Both services have data already, but on different nodes.
    pub is_apart: bool,
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Records in each declared container which host folders of other services it overlaps
    /// (`ContainerSpec::shared_folders`), so that these services are placed on the same node.
    /// `is_new_version` is false if the project's script only runs again for a version that is in
    /// effect.
    pub(super) fn share_folders(&self, declaration: &mut Declaration, is_new_version: bool) {
        let mut paths_by_service: BTreeMap<String, Vec<String>> = declaration
            .services
            .keys()
            .map(|name| (name.clone(), self.shared_paths_of(declaration, name, is_new_version)))
            .collect();
        for (name, spec) in &mut declaration.services {
            if let Some(container) = &mut spec.container {
                container.shared_folders =
                    paths_by_service.remove(name).filter(|paths| !paths.is_empty());
            }
        }
    }

    /// Returns the sorted paths of other services' bind mounts that overlap with those of the
    /// service `name`. The list goes into the service's spec, so that it is placed on the same node
    /// as they are.
    ///
    /// `declaration` is the project's configuration. `is_new_version` is true if a user is applying
    /// it, and false if the cluster only evaluates the deployed configuration again.
    fn shared_paths_of(
        &self,
        declaration: &Declaration,
        name: &str,
        is_new_version: bool,
    ) -> Vec<String> {
        // The list depends on which nodes hold the services' data, and that can change at any time.
        // A different list would change the spec and restart the service, so keep the old list
        // until a user applies a new version.
        if !is_new_version
            && let Some(service) = self.services.get(name)
            && let Some(container) = &service.spec().container
        {
            return container.shared_folders.clone().unwrap_or_default();
        }

        // Services that already have data on different nodes stay apart.
        let shared =
            self.shared_folders(declaration, name).into_iter().filter(|folder| !folder.is_apart);
        let mut paths: Vec<String> = shared.map(|folder| folder.path.to_owned()).collect();
        paths.sort();
        paths.dedup();
        paths
    }

    /// Returns the host folders that other services of the declaration write to, and that overlap a
    /// bind mount of the service `name`. Leaves out the folders that `name` itself writes to,
    /// because a separate rule already keeps all writers of a folder on one node.
    pub(crate) fn shared_folders<'a>(
        &self,
        declaration: &'a Declaration,
        name: &str,
    ) -> Vec<SharedFolder<'a>> {
        let spec = &declaration.services[name];
        let own_data_node = self.node_with_service_data(name, spec);
        let also_writes_to =
            |path: &str| folders(spec).any(|(own, is_writable)| own == path && is_writable);
        let overlaps =
            |path: &str| folders(spec).any(|(own, _)| contains(own, path) || contains(path, own));

        let mut shared = Vec::new();
        for (writer, writer_spec) in &declaration.services {
            // Services that ask for different node labels are not meant to share files.
            let both_have_labels = !spec.labels.is_empty() && !writer_spec.labels.is_empty();
            if writer == name || (both_have_labels && spec.labels != writer_spec.labels) {
                continue;
            }
            for (path, is_writable) in folders(writer_spec) {
                if !is_writable || also_writes_to(path) || !overlaps(path) {
                    continue;
                }
                // Note whether the two services already have data on different nodes.
                let is_apart =
                    match (own_data_node, self.node_with_service_data(writer, writer_spec)) {
                        (Some(own_node), Some(writer_node)) => own_node != writer_node,
                        _ => false,
                    };
                shared.push(SharedFolder { path, writer, is_apart });
            }
        }
        shared
    }

    /// Returns the node that has the service's own data: a volume, a writable bind mount, or an old
    /// container whose files will fill a new volume.
    fn node_with_service_data(&self, name: &str, spec: &ServiceSpec) -> Option<NodeId> {
        let volumes = spec.container.iter().flat_map(|container| container.volumes());
        let mut data = volumes
            .chain(folders(spec).filter(|(_, is_writable)| *is_writable).map(|(path, _)| path));
        data.find_map(|name| Some(self.volume(name)?.node))
            .or_else(|| Some(self.task_with_files_for_volumes(name, spec)?.0.node))
    }
}

/// The folders of the node that a service with one task mounts, and whether it writes to them.
/// Programs that mount `/` watch a machine; they do not work with the files of other services.
fn folders(spec: &ServiceSpec) -> impl Iterator<Item = (&str, bool)> {
    let container = if spec.has_one_task() { spec.container.as_ref() } else { None };
    let mounts = container.into_iter().flat_map(|container| &container.mounts);
    mounts.filter_map(|mount| match &mount.source {
        MountSource::Node(path) if path != "/" => Some((path.as_str(), !mount.read_only)),
        _ => None,
    })
}
