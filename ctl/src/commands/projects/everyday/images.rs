//! Applies the image flags of `up`, and warns where Disco picks a different image than Compose
//! would.

use crate::{
    args::{
        table::{Pull, UpArgs},
        units::moment_ms,
    },
    folder::modules::{BuildFlags, Draft},
    terminal::out::Out,
};
use disco_model::{
    projects::{
        project::ProjectName,
        scope::{ALL_IMAGES, PullPolicy},
    },
    services::image::full_name,
};
use proto::{v1, with_timeout};
use std::{process::Command, time::Duration};

/// The time limit for querying Docker, so that a hung daemon does not block `up`.
const DOCKER_ANSWERS_WITHIN: Duration = Duration::from_secs(3);

/// Applies `--build`, `--no-build` and `--pull` to `draft`, the deployment that `up` is preparing.
pub fn follow_flags(
    draft: &mut Draft,
    args: &UpArgs,
    project: &ProjectName,
    status: &v1::Status,
    out: Out,
) {
    // `--build` builds every service that has `build`, even if no source file has changed.
    // `registry_images` lists the images that would be pulled in place of a build, so clear it.
    if args.rebuilds {
        draft.scope.registry_images.clear();
        draft.requested_build = Some(BuildFlags::default());
    }
    // With `--no-build`, a service that has never been built uses its `image` from the registry.
    if args.no_build {
        pull_instead_of_first_build(draft, project, status);
    }

    let policy = match args.pull {
        None => return,
        Some(Pull::Always) => {
            // Unlike Compose, Disco does not pull the image of a service that it builds, so warn
            // about those services.
            draft.scope.pull_policies.insert(ALL_IMAGES.into(), PullPolicy::Always);
            return warn_of_builds(draft, out);
        }
        Some(Pull::Missing) => PullPolicy::Missing,
        Some(Pull::Never) => PullPolicy::Never,
    };
    draft.scope.pull_policies.insert(ALL_IMAGES.into(), policy);

    // An older cluster ignores pull policies, so also tell it to keep the images that already run.
    draft.scope.keeps_images = true;
}

/// Implements `--no-build` for the selected services that have both `build` and `image`. If the
/// cluster has no earlier build for such a service, it uses the image from the registry instead.
fn pull_instead_of_first_build(draft: &mut Draft, project: &ProjectName, status: &v1::Status) {
    let exists_in_cluster =
        |name: String| status.images.iter().any(|image| image.name == project.image_name(&name));
    let mut registry_images = Vec::new();
    for image in draft.images_of_selected_services() {
        let needs_build = draft.is_built(&image.service);
        if needs_build
            && !draft.modules.name_of_build(image).is_some_and(exists_in_cluster)
            && let Some(tag) = &image.name
        {
            registry_images.push((image.service.clone(), tag.clone()));
        }
    }
    draft.scope.registry_images.extend(registry_images);
}

/// Warns that services with both `image` and `build` are not pulled, although Compose would pull
/// them.
pub fn warn_of_builds(draft: &Draft, out: Out) {
    for image in draft.images_of_selected_services().filter(|image| draft.is_built(&image.service))
    {
        if let (Some(name), Some(_)) = (&image.name, &image.build) {
            out.say(format!(
                "warning: {name} is not pulled, because {} is built; `pull_policy: missing` beside \
                 its `build` uses the published image",
                image.service
            ));
        }
    }
}

/// Warns if Docker has a newer build of an image that was pushed to the cluster. Compose would run
/// that newer build.
pub async fn warn_of_newer_ones_in_docker(draft: &Draft, status: &v1::Status, out: Out) {
    let unbuilt =
        draft.images_of_selected_services().filter(|image| !draft.is_built(&image.service));
    let names = Vec::from_iter(unbuilt.filter_map(|image| image.name.as_deref().map(full_name)));
    for v1::PushedImage { name, pushed_ms, .. } in
        status.images.iter().filter(|pushed| names.contains(&pushed.name))
    {
        let mut inspect = Command::new("docker");
        inspect.args(["image", "inspect", "--format", "{{.Created}}", "--", name]);
        let inspection = smol::unblock(move || inspect.output());
        let Some(Ok(output)) = with_timeout(DOCKER_ANSWERS_WITHIN, inspection).await else {
            return;
        };
        if moment_ms(String::from_utf8_lossy(&output.stdout).trim()) > Some(*pushed_ms) {
            out.say(format!(
                "warning: Docker has a newer {name}; `docker save {name} | disco image push {name}` \
                 sends it"
            ));
        }
    }
}
