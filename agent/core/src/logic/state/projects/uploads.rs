//! Finds the stored uploads of a project's mounted paths, like `./site`. The next upload of a path
//! takes from there the files that its checkout lacks.

use crate::logic::state::State;
use disco_model::{
    base::digest::Digest,
    projects::{project::ProjectName, script::ModuleSet},
    services::{
        container::{LocalFiles, image_name},
        image::owner,
        service::service_of_one_off,
    },
    volumes::local_files::{EarlierUpload, FileList, LocalPathContent, is_image_name},
};
use std::collections::BTreeSet;

/// The uploads that a project's versions and services refer to.
pub(crate) struct ProjectUploads<'a> {
    state: &'a State,
    project: &'a ProjectName,
    /// The version that is stored, but has not taken effect yet.
    pending: Option<u64>,
    /// The deployed version, and then the others from the newest to the oldest.
    versions: Vec<(&'a ModuleSet, FileList)>,
    mounts: Vec<&'a LocalFiles>,
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    pub(crate) fn uploads_of<'a>(&'a self, project: &'a ProjectName) -> ProjectUploads<'a> {
        let script = self.script_of(project);
        let sets = script.iter().flat_map(|script| script.versions.iter().rev());
        let mut versions =
            Vec::from_iter(sets.map(|set| (set, FileList::from_modules(&set.files))));
        versions.sort_by_key(|(set, _)| script.is_some_and(|it| it.applied != set.version));
        let pending = script.filter(|it| it.version != it.applied && it.error.is_empty());

        let services =
            self.services_of(project).filter(|it| service_of_one_off(&it.name).is_none());
        let mounts = services.flat_map(|service| service.spec().local_files());
        ProjectUploads {
            state: self,
            project,
            pending: pending.map(|script| script.version),
            versions,
            // A volume has one upload, whichever service has brought it.
            mounts: mounts.map(|own| self.wanted_files(own, None).unwrap_or(own)).collect(),
        }
    }

    /// Returns the images of all stored uploads of the project. Its deploy logins may read these.
    pub(crate) fn upload_images_of(&self, project: &ProjectName) -> Vec<Digest> {
        let is_upload = |name: &str| is_image_name(name) && owner(name).as_ref() == Some(project);
        let of_versions = self.files_of_modules().chain(self.images_of_wanted_uploads());
        let specs = self.services_of(project).flat_map(|service| service.specs.values());
        let of_services = specs.flat_map(|spec| &spec.container).flat_map(|it| it.file_images());
        let used = of_versions.chain(of_services).filter(|image| is_upload(&image.name));
        let pushed = self.pushed_images().filter(|(name, _)| is_upload(name));
        let digests = used.filter_map(|image| image.digest).chain(pushed.map(|(_, it)| it.digest));
        Vec::from_iter(BTreeSet::from_iter(digests))
    }

    /// Returns the names of the images that have filled the existing volumes. Without such an
    /// image, an upload could not keep the volume's files when a service mounts it again.
    pub(in crate::logic::state) fn upload_names_of_volumes(&self) -> impl Iterator<Item = String> {
        self.projects().flat_map(move |project| {
            let paths = self.local_volumes(project).into_keys();
            paths.map(move |path| project.image_name(&image_name(&path)))
        })
    }
}

impl ProjectUploads<'_> {
    /// Returns the upload on which the next upload of `path` builds. For a path that has none, that
    /// is the upload of the innermost folder around it.
    ///
    /// `is_written` says that the path lies in a volume, and `has_volume` that this volume exists.
    pub(crate) fn earlier(
        &self,
        path: &str,
        is_written: bool,
        has_volume: bool,
    ) -> Option<EarlierUpload> {
        let around = path.rmatch_indices('/').filter_map(|(end, _)| path.get(..end.max(2)));
        let mut candidates = std::iter::once(path).chain(around);
        candidates.find_map(|candidate| {
            // After the user has removed a volume, its successor begins with the local files alone.
            let is_mounted = self.mounts_of(candidate).next().is_some();
            if is_written && !has_volume && !is_mounted {
                return None;
            }
            let stored = self.stored(candidate);
            if has_volume { stored.or_else(|| self.last_pushed(candidate)) } else { stored }
        })
    }

    fn mounts_of(&self, path: &str) -> impl Iterator<Item = &LocalFiles> {
        self.mounts.iter().copied().filter(move |mount| mount.declared_path() == path)
    }

    /// Returns the deployed upload of `path`, or else the last one that was deployed.
    fn stored(&self, path: &str) -> Option<EarlierUpload> {
        let of_version = |(set, list): &(&ModuleSet, FileList)| {
            let (LocalPathContent::File(packed) | LocalPathContent::Folder(Some(packed))) =
                list.contents.get(path)?
            else {
                return None;
            };
            Some(EarlierUpload {
                fingerprint: list.fingerprints.get(path).copied(),
                is_from_git: set.commit.is_some(),
                author: if set.commit.is_some() { None } else { set.author.clone() },
                ..self.upload(path, packed.image)
            })
        };
        let of_mount = |mount: &LocalFiles| {
            let image = mount.packed?.image;
            Some(EarlierUpload { fingerprint: mount.fingerprint, ..self.upload(path, image) })
        };
        let is_mounted = |upload: &EarlierUpload| {
            self.mounts_of(path).any(|mount| mount.fingerprint == upload.fingerprint)
        };

        // A service keeps its upload while the content stays the same. So look at the versions
        // first, which have the newest record of that content.
        let versions = || self.versions.iter();
        let pending = versions().find(|(set, _)| Some(set.version) == self.pending);
        let mut once_deployed = versions().filter(|(set, _)| set.was_deployed == Some(true));
        pending
            .and_then(of_version)
            .or_else(|| versions().filter_map(of_version).find(is_mounted))
            .or_else(|| self.mounts_of(path).find_map(of_mount))
            .or_else(|| once_deployed.find_map(of_version))
    }

    /// Returns the last upload of `path`, which the cluster may store longer than its version.
    fn last_pushed(&self, path: &str) -> Option<EarlierUpload> {
        let name = self.project.image_name(&image_name(path));
        Some(self.upload(path, self.state.images.as_ref()?.get(&name)?.digest))
    }

    fn upload(&self, path: &str, image: Digest) -> EarlierUpload {
        let name = self.project.image_name(&image_name(path));
        let services = self.state.services_of(self.project);
        let mut withheld = services.flat_map(|service| service.withheld_files.iter().flatten());
        EarlierUpload {
            is_undelivered: withheld.any(|files| files.path == path)
                || self.mounts_of(path).any(|mount| mount.packed.is_none()),
            may_be_lost: !self.state.is_pushed(&name),
            ..EarlierUpload::new(path.into(), image, None)
        }
    }
}
