//! Remembers which digest each image tag stands for in a project.
//!
//! Under Docker, a tag like `postgres:16` keeps its digest until it is pulled again. Disco normally
//! finds that digest in the spec of a service that uses the tag. After `disco pull` or
//! `disco down`, no spec may contain the digest, so it is stored separately. So is the image that a
//! rollback has replaced, which `disco service update --all` must not install again.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{digest::Digest, limits::IMAGE_NAME_BYTES_MAX},
    event::UpdateKind,
    projects::{
        project::ProjectName,
        scope::{self, PullPolicy, VersionScope},
        script::ModuleSet,
        secret::REGISTRY,
    },
    services::{
        container::{Image, Mount, MountSource},
        docker::is_socket,
        image::full_name,
        service::{ServiceSpec, service_of_one_off},
        service_record::ServiceRecord,
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    iter::successors,
};

/// Whether the service writes to a mount that outlives its container. Replaying the log calls this.
pub(crate) fn has_data(spec: &ServiceSpec) -> bool {
    let is_data = |mount: &Mount| {
        let is_docker = matches!(&mount.source, MountSource::Node(path) if is_socket(path));
        !mount.read_only && mount.tmpfs.is_none() && !is_docker
    };
    spec.container.iter().flat_map(|container| &container.mounts).any(is_data)
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the remembered digests of the project's image tags that its services do not already
    /// show, for example after `disco pull` or `disco down`.
    pub fn kept_tags(&self, project: &ProjectName) -> BTreeMap<String, Digest> {
        let remembered = self.script_of(project).and_then(|script| script.remembered_tags.clone());
        remembered.into_iter().flatten().collect()
    }

    /// Remembers the digests that `disco pull` has found for these image tags, so that a later
    /// apply uses them, as it would use Docker's local images.
    pub(super) fn images_pulled(
        &mut self,
        project: &ProjectName,
        images: BTreeMap<String, Digest>,
    ) -> CommandOutcome {
        if images.len() > self.capacity().services
            || images.keys().any(|name| name.len() > IMAGE_NAME_BYTES_MAX)
        {
            return CommandOutcome::refused(
                "limit",
                "too many images, or an image name is too long".into(),
            );
        }
        if let Err(refused) = self.ensure_project_exists(project) {
            return refused;
        }
        for (name, digest) in images {
            self.remember_tag_digest(project, name, digest);
        }
        CommandOutcome::Done
    }

    pub(in crate::logic::state) fn image_of(&self, service: &str) -> Option<(String, Digest)> {
        let Image { name, digest } = &self.services.get(service)?.spec().container.as_ref()?.image;
        Some((name.clone(), (*digest)?))
    }

    /// Returns the image name and digest of a service, if its image comes from a registry. Before
    /// feature level 15, only Compose services count.
    pub(in crate::logic::state) fn registry_image_of(
        &self,
        service: &str,
    ) -> Option<(String, Digest)> {
        let container = self.services.get(service)?.spec().container.as_ref()?;
        let Image { name, digest } = &container.image;
        if !self.allows(levels::COMPOSE_RULES)
            || !(container.is_from_compose() || self.allows(levels::HELD_IMAGES))
            || self.is_pushed(&full_name(name))
        {
            return None;
        }
        Some((name.clone(), (*digest)?))
    }

    /// Updates the project's remembered image tags after `service` was changed or removed, so that
    /// a tag keeps its digest as in Docker's local image store. `before` is the service's earlier
    /// image name and digest.
    pub(in crate::logic::state) fn update_remembered_tags(
        &mut self,
        service: &str,
        before: Option<(String, Digest)>,
        kind: UpdateKind,
    ) {
        let project = &ProjectName::from_full_name(service);
        let current = self.registry_image_of(service);
        if current == before {
            return;
        }

        // If this was the last service with the old tag, remember the digest for the next deploy.
        if current.is_none()
            && let Some((name, digest)) = before
            && self.digests_in_use(project, &name).is_empty()
            && !self.kept_tags(project).contains_key(&name)
        {
            self.remember_tag_digest(project, name, digest);
        }

        // The service's new digest replaces what was remembered for its tag, unless the service is
        // a temporary one, like that of `disco run`.
        let is_temporary = service_of_one_off(service).is_some();
        if !is_temporary && let Some((name, digest)) = current {
            let digest = self.digest_for_other_data(service, &name, kind).unwrap_or(digest);
            self.remember_tag_digest(project, name, digest);
        }
    }

    /// Returns the digest that `tag` must keep after `service` has got another one, because a
    /// further service runs the tag on its data. Otherwise updating or rolling back a dump job
    /// would change the database's image at the next deploy.
    fn digest_for_other_data(&self, service: &str, tag: &str, kind: UpdateKind) -> Option<Digest> {
        if !self.allows(levels::HELD_IMAGES) {
            return None;
        }
        let project = &ProjectName::from_full_name(service);
        let others = self.services_of(project).filter(|other| {
            other.name != service
                && service_of_one_off(&other.name).is_none()
                && has_data(other.spec())
        });
        let mut images = others.filter_map(|other| Some(&other.spec().container.as_ref()?.image));
        let on_data = images.find(|image| image.name == tag)?.digest?;

        if kind == UpdateKind::Rollback {
            Some(on_data)
        } else if has_data(self.services.get(service)?.spec()) {
            None
        } else {
            // What a pull has found still waits for the service with data.
            Some(self.kept_tags(project).remove(tag).unwrap_or(on_data))
        }
    }

    /// Records the image `before` if a rollback of `service` has replaced it with another one of
    /// the same tag. Forgets an image that the service has got again.
    pub(in crate::logic::state) fn update_rolled_back_images(
        &mut self,
        service: &str,
        before: Option<(String, Digest)>,
        kind: UpdateKind,
    ) {
        if !self.allows(levels::HELD_IMAGES) || service_of_one_off(service).is_some() {
            return;
        }
        let Some(current) = self.image_of(service) else { return };
        if before.as_ref() == Some(&current) {
            return;
        }
        let max = self.capacity().services;
        let Some(script) = self.script_mut(&ProjectName::from_full_name(service)) else { return };
        let mut images = script.rolled_back_images.take().unwrap_or_default();
        images.retain(|image| *image != current);
        if kind == UpdateKind::Rollback
            && let Some(before) = before
            && before.0 == current.0
        {
            images.retain(|(name, _)| *name != before.0);
            images.push(before);
        }
        images.drain(..images.len().saturating_sub(max));
        script.rolled_back_images = (!images.is_empty()).then_some(images);
    }

    /// Returns the tags of the services that are not from a Compose file, with their projects.
    /// Before feature level 15, these services did not replace the digest that a pull had stored, so
    /// it may be older than the one that they run.
    fn unreliable_tags(&self) -> impl Iterator<Item = (ProjectName, String)> {
        let services = self.services.values().filter(|it| service_of_one_off(&it.name).is_none());
        services.filter_map(|service| {
            let container = service.spec().container.as_ref().filter(|it| !it.is_from_compose())?;
            Some((ProjectName::from_full_name(&service.name), container.image.name.clone()))
        })
    }

    pub(in crate::logic::state) fn forget_unreliable_tags(&mut self) {
        for (project, tag) in Vec::from_iter(self.unreliable_tags()) {
            let Some(script) = self.script_mut(&project) else { continue };
            script.remembered_tags.take_if(|remembered| {
                remembered.retain(|(name, _)| *name != tag);
                remembered.is_empty()
            });
        }
    }

    fn digests_in_use(&self, project: &ProjectName, name: &str) -> Vec<Digest> {
        let declared =
            self.services_of(project).filter(|service| service_of_one_off(&service.name).is_none());
        let images = declared.filter_map(|service| Some(&service.spec().container.as_ref()?.image));
        images.filter(|image| image.name == name).filter_map(|image| image.digest).collect()
    }

    /// Records that the image tag `name` now means `digest` in this project. No entry is needed if
    /// the tag is in use and all its services run that digest. Beyond the limit, the oldest entries
    /// are dropped.
    fn remember_tag_digest(&mut self, project: &ProjectName, name: String, digest: Digest) {
        let in_use = self.digests_in_use(project, &name);
        let max = self.capacity().services;
        let Some(script) = self.script_mut(project) else { return };
        let mut remembered = script.remembered_tags.take().unwrap_or_default();
        remembered.retain(|(other, _)| *other != name);
        if in_use.is_empty() || in_use.iter().any(|other| *other != digest) {
            remembered.push((name, digest));
        }
        remembered.drain(..remembered.len().saturating_sub(max));
        script.remembered_tags = (!remembered.is_empty()).then_some(remembered);
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the remembered digests that a deploy may use.
    pub(crate) fn reliable_tags(&self, project: &ProjectName) -> BTreeMap<String, Digest> {
        let mut tags = self.kept_tags(project);
        if !self.allows(levels::HELD_IMAGES) {
            for (_, tag) in self.unreliable_tags().filter(|(owner, _)| owner == project) {
                tags.remove(&tag);
            }
        }
        tags
    }

    /// See `KnownImages::removed_writers`.
    pub(crate) fn removed_writers(&self, project: &ProjectName) -> BTreeMap<String, u64> {
        let volumes = self.volumes.iter().flat_map(|volumes| volumes.by_name.values());
        // A volume lists its writers oldest first, so the newest image of each service remains.
        let writers = volumes.flat_map(|volume| volume.writers.iter().flatten());
        writers
            .filter(|it| project.owns(&it.service) && !self.services.contains_key(&it.service))
            .map(|writer| (project.short_name(&writer.service).into_owned(), writer.image))
            .collect()
    }

    /// Returns the registries for which the project has a login: its own, or the first project's.
    pub(crate) fn registries_with_login(&self, project: &ProjectName) -> BTreeSet<String> {
        let names = self.secrets.iter().flat_map(|secrets| secrets.keys());
        names
            .filter(|name| name.project == *project || name.project.is_first())
            .filter_map(|name| Some(name.name.strip_prefix(REGISTRY)?.to_owned()))
            .collect()
    }

    /// Whether a `pull_policy` keeps `disco service update --all` from updating the service.
    pub fn policy_keeps_image(&self, service: &ServiceRecord) -> bool {
        let project = ProjectName::from_full_name(&service.name);
        let (Some(script), Some(container)) = (self.script_of(&project), &service.spec().container)
        else {
            return false;
        };
        let tag = &container.image.name;

        // A version that has left the service as it was may not have read its Compose file.
        let earlier = |version: &&ModuleSet| {
            version.untouched.as_ref()?.services.get(&service.name)?;
            let previous = version.previous.filter(|it| Some(*it) < version.number)?;
            script.versions.iter().find(|it| it.number == Some(previous))
        };
        let policy = successors(script.deployed(), earlier).find_map(|version| {
            VersionScope::written_policy(version.files.get(scope::MODULE)?, tag)
        });
        match policy {
            Some(PullPolicy::Missing) => true,
            // `never` is about registries, and a pushed image comes from none.
            Some(PullPolicy::Never) => !self.is_pushed(&full_name(tag)),
            Some(PullPolicy::Always) | None => false,
        }
    }

    /// Returns the image of the service's tag that a rollback has replaced.
    pub fn rolled_back_image(&self, service: &ServiceRecord) -> Option<Digest> {
        let current = &service.spec().container.as_ref()?.image;
        let script = self.script_of(&ProjectName::from_full_name(&service.name))?;
        let mut recorded = script.rolled_back_images.iter().flatten();
        if let Some((_, digest)) = recorded.find(|(name, _)| *name == current.name) {
            return Some(*digest);
        }

        // A rollback from before feature level 15 shows only in the service's earlier specs.
        service.is_rolled_back?;
        let replaced =
            &service.specs.get(&service.version.checked_sub(1)?)?.container.as_ref()?.image;
        if replaced.name == current.name && replaced != current { replaced.digest } else { None }
    }
}
