//! Implements the lookup for `disco service update`: finds the newest image for the image name that
//! a service uses.

use super::Api;
use crate::drivers::images::RegistryLogin;
use disco_model::{
    problem::Problem,
    projects::project::ProjectName,
    query::Principal,
    services::{
        container::Image,
        image::{full_name, owner},
    },
};
use proto::{
    v1,
    wire::refusal::{invalid, refuse},
};
use tonic::Status;

/// Looks up the newest digest of a service's image, and reports whether it differs from the
/// deployed digest.
///
/// # Errors
/// There is no such service, it uses no image, or the registry does not know the image.
pub(super) async fn newest_image(
    api: &Api,
    principal: Principal,
    service: &str,
) -> Result<v1::NewestImageReply, Status> {
    if !api.authorizer.is_manager(api.node) {
        return Err(refuse(
            "not_a_manager",
            "this node is a worker; only managers query registries",
        ));
    }

    let is_admin = principal == Principal::Admin;
    let status = api.leaders_status(principal).await?;
    let deployed = status.services.iter().find(|deployed| deployed.name == service);
    let deployed = deployed.ok_or_else(|| {
        proto::wire::refusal::because(&disco_model::refusal::RefusalReason::NoService {
            service: service.to_owned(),
        })
    })?;
    let name = &deployed.image_name;
    if name.is_empty() {
        return Err(invalid("service", service));
    }

    // Uploaded images are listed under their normalized (full) names.
    let pushed = status.images.iter().find(|image| image.name == full_name(name));
    // Only an image that is made from a project's folder has that project in its name.
    let is_built_from_project_files = owner(name).is_some();
    let digest = match pushed {
        // An image like `./app` changes only through `disco apply`, so report it as up to date. A
        // newer build may be stored, but it must not be deployed: the user has cancelled or rolled
        // back its deployment.
        _ if is_built_from_project_files => deployed.image_digest.clone(),
        // A user has uploaded an image of this name to the cluster.
        Some(image) => image.digest.clone(),
        None => {
            // After the cluster was restored from a backup, an uploaded image may be missing. Do not
            // replace it with a registry's image that happens to have the same name. Only the status for
            // administrators lists the missing images.
            if is_admin {
                check_is_not_missing(&status, name)?;
            } else {
                check_is_not_missing(&api.leaders_status(Principal::Admin).await?, name)?;
            }
            let image = Image { name: name.clone(), digest: None };
            let login = api
                .replica
                .registry_login(&ProjectName::from_full_name(service), image.registry())
                .await
                .ok()
                .flatten();
            let resolved =
                api.images.resolve(name, login.as_ref().and_then(RegistryLogin::of)).await;
            resolved.map_err(|reason| refuse("unresolved", reason))?.to_string()
        }
    };
    Ok(v1::NewestImageReply { name: name.clone(), is_new: digest != deployed.image_digest, digest })
}

/// Fails if `image` is a pushed image that is missing after a restore, so that no registry is asked
/// for it. Only an administrator's `status` lists such images.
fn check_is_not_missing(status: &v1::Status, image: &str) -> Result<(), Status> {
    for coded in &status.problem_codes {
        if let Some(Problem::Restoring { name, why: reason, .. }) = Problem::read(&coded.into())
            && name == full_name(image)
        {
            return Err(refuse("unresolved", reason));
        }
    }
    Ok(())
}
