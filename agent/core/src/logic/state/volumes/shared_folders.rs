//! Ties services together that use the same folder of a node, or a folder inside it. They see the
//! same files only on the same node.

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

impl State {
    /// Sets `ContainerSpec::shares`. Unless the modules are new, it stays as it is, although
    /// volumes may have moved since.
    pub(super) fn share_folders(&self, declaration: &mut Declaration, is_new: bool) {
        let together = |name: &String| {
            if !is_new
                && let Some(known) =
                    self.services.get(name).and_then(|service| service.spec().container.as_ref())
            {
                return (name.clone(), known.shares.clone().unwrap_or_default());
            }
            let shared = self
                .shared_folders(declaration, name)
                .into_iter()
                .filter(|folder| !folder.is_apart);
            let mut paths: Vec<String> = shared.map(|folder| folder.path.to_owned()).collect();
            paths.sort();
            paths.dedup();
            (name.clone(), paths)
        };
        let mut shares: BTreeMap<String, Vec<String>> =
            declaration.services.keys().map(together).collect();
        for (name, spec) in &mut declaration.services {
            spec.container.iter_mut().for_each(|container| {
                container.shares = shares.remove(name).filter(|paths| !paths.is_empty())
            });
        }
    }

    /// The folders of other services that overlap with those of this one. Services that ask for
    /// different labels are apart on purpose.
    pub(crate) fn shared_folders<'a>(
        &self,
        declaration: &'a Declaration,
        name: &str,
    ) -> Vec<SharedFolder<'a>> {
        let spec = &declaration.services[name];
        let home = self.home(name, spec);
        let mut found = Vec::new();
        let may_meet = |other: &ServiceSpec| {
            spec.labels.is_empty() || other.labels.is_empty() || spec.labels == other.labels
        };
        for (writer, other) in
            declaration.services.iter().filter(|(writer, other)| *writer != name && may_meet(other))
        {
            for (path, _) in folders(other).filter(|(path, is_written)| {
                *is_written && !folders(spec).any(|own| own == (*path, true))
            }) {
                if folders(spec).any(|(own, _)| contains(own, path) || contains(path, own)) {
                    let is_apart = home
                        .zip(self.home(writer, other))
                        .is_some_and(|(here, there)| here != there);
                    found.push(SharedFolder { path, writer, is_apart });
                }
            }
        }
        found
    }

    /// The node that has the service's own data.
    fn home(&self, name: &str, spec: &ServiceSpec) -> Option<NodeId> {
        let volumes = spec.container.iter().flat_map(|container| container.volumes());
        let mut data = volumes
            .chain(folders(spec).filter(|(_, is_written)| *is_written).map(|(path, _)| path));
        data.find_map(|name| Some(self.volume(name)?.node))
            .or_else(|| Some(self.donor(name, spec)?.0.node))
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
