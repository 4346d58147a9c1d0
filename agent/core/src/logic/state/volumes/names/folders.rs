//! Names the volumes of the paths in a project's folder, like `./data`.
//!
//! Releases up to 0.4.0 gave many paths with letters outside ASCII the same plain name. The state
//! records which of them has each such volume, so that the others get their own (`FolderNames`).

use crate::logic::{levels, state::State};
use disco_model::{
    base::per_node,
    projects::project::ProjectName,
    services::{container::MountSource, service::ServiceSpec},
    volumes::local_files::{FolderNames, volume_name},
};
use std::collections::BTreeMap;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the full name of the volume for the project's `path`.
    pub(in crate::logic::state) fn volume_of_path(
        &self,
        project: &ProjectName,
        path: &str,
    ) -> String {
        let names =
            if path.is_ascii() { FolderNames::default() } else { self.folder_names(project) };
        project.full_name(&names.volume_of(path))
    }

    /// Returns what decides the names of the volumes for the project's paths.
    pub fn folder_names(&self, project: &ProjectName) -> FolderNames {
        // The data of a removed volume can return under its name.
        let names = self.volumes().map(|(name, _)| name);
        let names = names.chain(self.trashed_volumes().map(|volume| volume.name.as_str()));
        let names = names.chain(self.repositories().map(|(_, backups)| backups.volume_name()));
        let unknown = names.map(|name| (per_node::declared_name(name), None));
        let recorded = self.volumes.iter().flat_map(|volumes| &volumes.plain_names).flatten();
        let all = unknown.chain(recorded.map(|(name, path)| (name.as_str(), Some(path))));
        let mut in_use: BTreeMap<_, _> = all
            .filter(|(name, _)| project.owns(name))
            .map(|(name, path)| (project.short_name(name).into_owned(), path.cloned()))
            .collect();

        // `./caf_` has the plain name of `./café`.
        let paths = self.script_of(project).into_iter().flat_map(|it| &it.local_volumes).flatten();
        for (path, _) in paths.filter(|(path, _)| path.is_ascii()) {
            in_use.entry(volume_name(path)).or_default().get_or_insert_with(|| path.clone());
        }
        FolderNames { are_all_plain: !self.allows(levels::UNIQUE_FOLDER_NAMES), in_use }
    }

    /// Records the plain names that the leader has given to the paths of `specs`.
    pub(in crate::logic::state) fn record_plain_names<'a>(
        &mut self,
        project: &ProjectName,
        specs: impl Iterator<Item = &'a ServiceSpec>,
    ) {
        if self.allows(levels::UNIQUE_FOLDER_NAMES) {
            self.store_plain_names(project, plainly_named_paths(project, specs));
        }
    }

    /// Records the plain names of an earlier release. If several paths have had one volume, it goes
    /// to the one that is mounted now, or else to the first that a later deploy mounts.
    pub(in crate::logic::state) fn record_older_plain_names(&mut self) {
        for project in Vec::from_iter(self.projects().cloned()) {
            let known = self.local_volumes(&project);
            let has_namesake = |path: &String| {
                known.keys().any(|other| other != path && volume_name(other) == volume_name(path))
            };
            let alone = known.keys().filter(|path| !path.is_ascii() && !has_namesake(path));
            let services = self.services.values().filter(|service| project.owns(&service.name));
            let mut paths = plainly_named_paths(&project, services.map(|service| service.spec()));
            paths.extend(alone.cloned());
            self.store_plain_names(&project, paths);
        }
    }

    fn store_plain_names(&mut self, project: &ProjectName, paths: Vec<String>) {
        for path in paths {
            let names = self.volumes.get_or_insert_default().plain_names.get_or_insert_default();
            names.entry(project.full_name(&volume_name(&path))).or_insert(path);
        }
    }
}

/// Returns the paths with letters outside ASCII whose volumes have their plain names in `specs`.
fn plainly_named_paths<'a>(
    project: &ProjectName,
    specs: impl Iterator<Item = &'a ServiceSpec>,
) -> Vec<String> {
    let mounts = specs.flat_map(|spec| &spec.container).flat_map(|container| &container.mounts);
    let paths = mounts.filter_map(|mount| {
        let MountSource::Local(files) = &mount.source else { return None };
        let path = mount.location_in_volume().map_or(files.declared_path(), |part| &part.root);
        let volume = project.full_name(per_node::declared_name(files.volume.as_ref()?));
        let is_plain = !path.is_ascii() && volume == project.full_name(&volume_name(path));
        is_plain.then(|| path.to_owned())
    });
    paths.collect()
}
