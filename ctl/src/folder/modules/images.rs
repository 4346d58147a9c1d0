//! Compose's rules for images: when a tag is resolved, and which builds depend on other builds.

use super::Modules;
use disco_compose::ServiceImage;
use disco_model::services::image::full_name;
use disco_spec::BuildSpec;

impl Modules {
    pub(super) fn images(&self) -> impl Iterator<Item = &ServiceImage> {
        self.stacks.iter().flat_map(|stack| &stack.images)
    }

    /// The service whose `build` makes the image of this name.
    pub fn builder_of(&self, name: &str) -> Option<&ServiceImage> {
        self.images().find(|one| one.build.is_some() && full_name(&one.tag()) == full_name(name))
    }

    /// Returns the name that the cluster gives to a service's built image. The `build` is the
    /// service's own, or that of another service that produces the same tag.
    pub fn name_of_build(&self, image: &ServiceImage) -> Option<String> {
        let build = image.build.as_ref().or_else(|| self.builder_of(&image.tag())?.build.as_ref());
        Some(BuildSpec::read(build?).ok()?.0)
    }

    /// Copies the Compose files' `pull_policy` settings into `file_scope`, the settings that are
    /// sent to the cluster along with a deployment.
    ///
    /// Suppose that `web` has `build`, `image: app` and `pull_policy: missing`. This records that
    /// `web` uses the registry's `app` instead of building it, and that `app` is pulled only if it
    /// is missing.
    pub(super) fn add_pull_policies(&mut self) {
        // Work on a copy, because the loop borrows `self`.
        let mut scope = self.file_scope.clone();
        for image in self.images() {
            let Some(name) = &image.name else { continue };

            // A service whose image is built, by itself or by another service, does not pull it,
            // unless `pull_policy` prefers the registry.
            let is_built = self.needs.get(&image.service).is_some_and(|service| service.builds);
            if is_built {
                // Find the entry that has the `build` section: this service's, or that of another
                // service with the same image name.
                let producer =
                    if image.build.is_some() { Some(image) } else { self.builder_of(name) };
                let prefers_registry = producer.is_some_and(|it| it.prefers_registry_image);
                if !prefers_registry {
                    continue;
                }
                scope.registry_images.insert(image.service.clone(), name.clone());
            }
            if image.is_always_pulled {
                scope.always_pulled.insert(image.service.clone());
            }
            // If several services use this image, the policy that pulls least wins. The order is
            // `Always < Missing < Never`.
            if let Some(policy) = image.policy {
                let strictest = scope.pull_policies.entry(name.clone()).or_insert(policy);
                *strictest = policy.max(*strictest);
            }
        }
        self.file_scope = scope;
    }
}
