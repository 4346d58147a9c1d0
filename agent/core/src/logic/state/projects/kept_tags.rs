//! Remembers which digest each image tag stands for in a project.
//!
//! Under Docker, a tag like `postgres:16` keeps its digest until it is pulled again. Disco normally
//! finds that digest in the spec of a service that uses the tag. After `disco pull` or
//! `disco down`, no spec may contain the digest, so it is stored separately.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{digest::Digest, limits::IMAGE_NAME_BYTES_MAX},
    projects::project::ProjectName,
    services::{container::Image, image::full_name, service::service_of_one_off},
};
use std::collections::BTreeMap;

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

    /// Returns the image name and digest of a Compose service, if its image comes from a registry.
    pub(in crate::logic::state) fn registry_image_of(
        &self,
        service: &str,
    ) -> Option<(String, Digest)> {
        let container = self.services.get(service)?.spec().container.as_ref()?;
        let Image { name, digest } = &container.image;
        if !self.allows(levels::COMPOSE_RULES)
            || !container.is_from_compose()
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
            self.remember_tag_digest(project, name, digest);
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
