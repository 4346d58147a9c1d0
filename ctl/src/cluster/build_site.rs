//! Chooses where an image is built: on this machine or on the nodes.

use super::{
    builder::{BuildRecipe, Builder},
    builder_image,
};
use crate::terminal::message::{ErrorCode, Failure, FailureContext as _};
use disco_model::projects::{
    builds::{BUILD_RISK, BUILDER, PlannedBuilds},
    permissions::Permission,
};
use std::env::{self, consts::ARCH};

pub enum BuildSite<'a> {
    Here(Builder),
    Nodes(&'a PlannedBuilds),
}

/// Decides whether `recipe` is built on this machine or on the cluster's nodes. An explicit choice
/// by the user wins. Otherwise this machine is preferred, unless the image is for another CPU
/// architecture and the nodes can build it.
///
/// `planned` is what the plan says about builds on nodes, or `None` if the cluster's release does
/// not support them yet.
///
/// # Errors
/// Neither site can build, or the chosen one cannot. It is also an error if the local builder is
/// installed but does not work, and cluster.js does not call `cluster.builds()`.
pub async fn choose<'a>(
    recipe: &BuildRecipe<'_>,
    planned: Option<&'a PlannedBuilds>,
) -> Result<BuildSite<'a>, Failure> {
    // The user's choice: `Some(true)` for the nodes, `Some(false)` for this machine, or none.
    let on_node = is_wanted_on_node(recipe)?;
    let node_site = check_nodes_can_build(recipe, planned)
        .map(BuildSite::Nodes)
        .with_context(|| format!("{} on a node", recipe.build_failure().what()));
    if on_node == Some(true) {
        return node_site;
    }
    let as_build_failure = |cause: Failure| cause.inside(recipe.build_failure().what());
    // Calling `cluster.builds()` in cluster.js sets these options.
    let has_opted_in = planned.is_some_and(|planned| planned.options.is_some());
    let is_native = recipe.architectures.iter().all(|architecture| architecture == ARCH);
    match Builder::find().await.map(BuildSite::Here) {
        local_site if on_node == Some(false) => local_site.map_err(as_build_failure),
        Ok(local_site) if is_native => Ok(local_site),
        // For a foreign architecture, prefer the nodes. Failing that, this machine may have an
        // emulator.
        Ok(local_site) => Ok(node_site.unwrap_or(local_site)),
        // The local builder is installed but does not work; perhaps it is merely stopped. A build
        // runs with extra privileges, which is a risk for a node. So fall back to the nodes only if
        // the user has opted in.
        Err(local_error) if Builder::is_installed() && !has_opted_in => {
            Err(as_build_failure(local_error).hint(
                "start the builder on this machine, or let a node build: DISCO_BUILD_ON=cluster, \
                 or `cluster.builds()`",
            ))
        }
        // Otherwise use the nodes. If they cannot build either, report both errors.
        Err(local_error) => node_site.map_err(|failure| failure.because(local_error.in_one_line())),
    }
}

/// Returns `Some(true)` if the user wants a node to build this image, `Some(false)` for this
/// machine, and `None` without a choice. `DISCO_BUILD_ON` overrides the build's own option. If
/// neither is set, a build that uses the cluster's secrets needs a node.
///
/// # Errors
/// `DISCO_BUILD_ON` has an unknown value.
pub fn is_wanted_on_node(recipe: &BuildRecipe) -> Result<Option<bool>, Failure> {
    match env::var("DISCO_BUILD_ON").unwrap_or_default().as_str() {
        "" => Ok(recipe.build.on_node.or(recipe.build.has_cluster_secrets().then_some(true))),
        "cluster" => Ok(Some(true)),
        "here" => Ok(Some(false)),
        other => Err(Failure::error(format!(
            "DISCO_BUILD_ON must be `here` or `cluster`, not `{other}`"
        ))),
    }
}

/// Whether builds on nodes run in Disco's own builder image, and not in one that the user has
/// configured.
pub fn has_usual_builder(planned: &PlannedBuilds) -> bool {
    planned.options.as_ref().is_none_or(|options| options.image == BUILDER)
}

/// Checks that the nodes can build this image and its base images: the cluster supports builds, the
/// client has the permission, the build needs nothing that exists only on this machine, and the
/// builder image is available.
///
/// `planned` is the part of the cluster's reply to a plan that says whether and how it can build.
/// It is returned on success. It is `None` while the cluster still works as an older release, which
/// has no builds on nodes.
fn check_nodes_can_build<'a>(
    recipe: &BuildRecipe,
    planned: Option<&'a PlannedBuilds>,
) -> Result<&'a PlannedBuilds, Failure> {
    let planned = planned.ok_or_else(|| {
        Failure::negative("building on a node requires the cluster's upgrade to be finished")
            .hint("run `disco upgrade`, or install a builder")
    })?;
    // The error names the missing permission, and says why builds need one (`BUILD_RISK`).
    if !planned.may_build {
        return Err(Failure::negative(Permission::Builds.missing(BUILD_RISK))
            .coded(ErrorCode::own("denied")));
    }
    for base in &recipe.bases {
        check_nodes_can_build(base, Some(planned))?;
    }

    // Reject features that only a local build supports.
    let build = &recipe.build;
    let has_context_prefix = |prefix: &str| {
        build.contexts.values().chain([&build.context]).any(|location| location.starts_with(prefix))
    };
    let local_features = [
        (
            build.ssh.iter().any(|agent| !agent.contains('=')),
            "your SSH agent",
            "specify a key file, like `default=./key`",
        ),
        (
            has_context_prefix("git@") || has_context_prefix("ssh://"),
            "your SSH keys for a Git address",
            "use a local clone of the repository",
        ),
        (
            has_context_prefix("oci-layout://"),
            "an OCI layout as a context",
            "use an image in a registry",
        ),
        (
            build.network.as_deref() == Some("none"),
            "a build without a network",
            "leave out `network`",
        ),
    ];
    if let Some((_, feature, workaround)) =
        local_features.into_iter().find(|(is_needed, ..)| *is_needed)
    {
        return Err(Failure::negative(format!("building on a node does not support {feature}"))
            .hint(format!("{workaround}, or build on your machine")));
    }

    // Builds run in Disco's own builder image, unless the user has configured another. Check that
    // the cluster or this machine has that image. Its archives are not needed yet.
    if has_usual_builder(planned) {
        builder_image::archives(planned, &recipe.architectures)?;
    }
    Ok(planned)
}
