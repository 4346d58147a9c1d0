//! Decides which images a deploy keeps, although their tags may have moved.
//!
//! A newer image may convert a service's data for good. So a service with data *holds* its tag: a
//! deploy gives it the image that the project has last run or pulled under that name, as Compose
//! does, and asks no registry. A version stores one digest for each tag, so all services of the
//! project that share a held tag keep the image too.

use crate::logic::state::has_data;
use disco_model::{
    base::{codec::fingerprint_of, digest::Digest},
    projects::{
        project::ProjectName,
        scope::{ALL_IMAGES, PullPolicy, VersionScope},
        script::KnownImages,
    },
    services::{
        container::Image,
        image::{full_name, is_database, owner},
        service::ServiceSpec,
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// The tags that one deploy of a project does not look up. The keys are the images' full names.
#[derive(Debug, Default)]
pub struct HeldImages {
    by_tag: BTreeMap<String, Hold>,
    /// The published images that do not replace the build which a service with data runs.
    built: BTreeSet<String>,
}

#[derive(Debug)]
struct Hold {
    /// The first service with data that has the tag.
    service: String,
    digest: Digest,
}

impl HeldImages {
    /// Finds the held tags. `declared` must include the services that the deploy has not selected,
    /// because their data holds a tag too.
    pub fn decide<'a>(
        project: &ProjectName,
        known: &KnownImages,
        scope: &VersionScope,
        declared: impl IntoIterator<Item = (&'a String, &'a ServiceSpec)>,
    ) -> HeldImages {
        let mut held = HeldImages::default();
        if scope.pull_policies.get(ALL_IMAGES) == Some(&PullPolicy::Always) {
            return held;
        }
        let may_hold = |service: &String| !scope.always_pulled.contains(service);

        // A deployed service may be stopped, an orphan, or in an inactive profile.
        for (service, deployed) in &known.services {
            if deployed.has_data && may_hold(service) {
                let digest = known.last(&deployed.name).unwrap_or(deployed.digest);
                held.hold(known, service, &deployed.name, digest);
            }
        }

        for (service, spec) in declared {
            let Some(container) = &spec.container else { continue };
            let deployed = known.services.get(service);
            // These mounts are not among the declared ones: those of `volumes_from`, and the
            // anonymous volumes for the image's `VOLUME`s.
            let has_further_data = container.volumes_from.iter().flatten().any(|it| !it.read_only)
                || deployed.is_some_and(|deployed| deployed.has_data)
                || known.removed_writers.contains_key(service);
            if !(has_data(spec) || has_further_data) || !may_hold(service) {
                continue;
            }

            let name = &container.image.name;
            let published = owner(name).and(scope.registry_images.get(service));
            let tag = published.unwrap_or(name);
            match deployed {
                Some(deployed)
                    if published.is_some() && deployed.name == project.image_name(name) =>
                {
                    held.built.insert(full_name(tag));
                }
                // An edit of the image asks for the newest one.
                Some(deployed) if full_name(&deployed.name) != full_name(tag) => {}
                _ => {
                    if let Some(digest) = last_image(known, service, tag) {
                        held.hold(known, service, tag, digest);
                    }
                }
            }
        }
        held
    }

    fn hold(&mut self, known: &KnownImages, service: &str, tag: &str, digest: Digest) {
        let full_tag = full_name(tag);
        // Whoever pushes or builds an image asks for it.
        let is_pushed = owner(tag).is_some()
            || known.pushed.contains_key(&full_tag)
            || known.missing.contains(&full_tag);
        // A private image is usually the project's own, which its CI has just pushed.
        let image = Image { name: tag.into(), digest: None };
        let is_private_app = known.logins.contains(image.registry()) && !is_database(tag);
        let can_move = !tag.contains('@');
        if can_move && !is_pushed && !is_private_app {
            self.by_tag.entry(full_tag).or_insert(Hold { service: service.into(), digest });
        }
    }

    /// Returns the digest that the image `name` keeps, if it is held.
    pub fn digest(&self, name: &str) -> Option<Digest> {
        Some(self.by_tag.get(&full_name(name))?.digest)
    }

    /// Whether the services that prefer the published image `name` to their build keep the build,
    /// unless the project has pulled that image.
    pub fn keeps_build(&self, name: &str) -> bool {
        self.built.contains(&full_name(name))
    }

    /// Returns the service for whose data the image `name` is held, if the plan should say so. It
    /// need not if a policy or the command keeps the image anyway, or if a pull brings a newer one.
    pub fn holder_to_report(
        &self,
        name: &str,
        known: &KnownImages,
        scope: &VersionScope,
    ) -> Option<&str> {
        let Hold { service, digest } = self.by_tag.get(&full_name(name))?;
        let is_kept_anyway =
            scope.keeps_images || scope.pull_policy(name).is_some() || !known.pinned.is_empty();
        let is_pulled = known.services.get(service).is_some_and(|it| it.digest != *digest);
        if is_kept_anyway || is_pulled { None } else { Some(service) }
    }
}

/// Returns the image that the project has last run or pulled as `tag`, if `service` can use it.
fn last_image(known: &KnownImages, service: &str, tag: &str) -> Option<Digest> {
    let digest = known.last(tag)?;
    // Before feature level 15, removing a service that is not from a Compose file has left only the
    // digest of its last deploy. `disco service update` may have run a newer image on its data.
    let is_outdated = !known.remembered_tags.contains_key(tag)
        && !known.services.values().any(|deployed| deployed.name == tag)
        && known
            .removed_writers
            .get(service)
            .is_some_and(|image| *image != fingerprint_of(&digest));
    if is_outdated { None } else { Some(digest) }
}
