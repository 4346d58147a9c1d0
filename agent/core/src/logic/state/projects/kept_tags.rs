//! Remembers the digest of each image tag in a project, as Docker's local image store does for
//! Compose. A pull policy takes its digest from here, or else from the services.

use crate::logic::{
    kinds,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{digest::Digest, limits::IMAGE_NAME_BYTES_MAX},
    projects::project::ProjectName,
    services::{container::Image, image::full_name, service::single_of},
};
use std::collections::BTreeMap;

impl State {
    pub fn kept_tags(&self, project: &ProjectName) -> BTreeMap<String, Digest> {
        let kept = self.script_of(project).and_then(|script| script.kept_tags.clone());
        kept.into_iter().flatten().collect()
    }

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
        if let Err(refused) = self.open_project(project) {
            return refused;
        }
        for (name, digest) in images {
            self.keep_tag(project, name, digest);
        }
        CommandOutcome::Done
    }

    /// The image of a service of a Compose file, if it comes from a registry.
    pub(in crate::logic::state) fn tag_of(&self, service: &str) -> Option<(String, Digest)> {
        let container = self.services.get(service)?.spec().container.as_ref()?;
        let Image { name, digest } = &container.image;
        if !self.allows(kinds::COMPOSE_RULES)
            || !container.is_of_compose()
            || self.is_pushed(&full_name(name))
        {
            return None;
        }
        Some((name.clone(), (*digest)?))
    }

    /// Updates the remembered tags after a service was changed or removed. `before` is the
    /// service's earlier `tag_of`.
    pub(in crate::logic::state) fn follow_tag(
        &mut self,
        service: &str,
        before: Option<(String, Digest)>,
    ) {
        let project = &ProjectName::of(service);
        let now = self.tag_of(service);
        if now == before {
            return;
        }
        if let (Some((name, digest)), None) = (before, &now)
            && self.digests_in_use(project, &name).is_empty()
            && !self.kept_tags(project).contains_key(&name)
        {
            self.keep_tag(project, name, digest);
        }
        if let (Some((name, digest)), None) = (now, single_of(service)) {
            self.keep_tag(project, name, digest);
        }
    }

    fn digests_in_use(&self, project: &ProjectName, name: &str) -> Vec<Digest> {
        let declared = self.services_of(project).filter(|one| single_of(&one.name).is_none());
        let images = declared.filter_map(|one| Some(&one.spec().container.as_ref()?.image));
        images.filter(|image| image.name == name).filter_map(|image| image.digest).collect()
    }

    fn keep_tag(&mut self, project: &ProjectName, name: String, digest: Digest) {
        let in_use = self.digests_in_use(project, &name);
        let max = self.capacity().services;
        let Some(script) = self.script_mut(project) else { return };
        let mut kept = script.kept_tags.take().unwrap_or_default();
        kept.retain(|(other, _)| *other != name);
        if in_use.is_empty() || in_use.iter().any(|other| *other != digest) {
            kept.push((name, digest));
        }
        kept.drain(..kept.len().saturating_sub(max));
        script.kept_tags = (!kept.is_empty()).then_some(kept);
    }
}
