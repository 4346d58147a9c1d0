//! Resolves the image names in a declaration to digests, so that all nodes run exactly the same images.
//!
//! The replicated state has the digests of images that users have pushed to the cluster. For all other images, this module asks a registry.
//! A tag like `nginx:1` can point to a newer image at any time, but only `disco apply` and `disco plan` look for newer images.
//! A new leader also runs the script's `configure`, and this must not update any service. So a new leader reuses the digests of the last
//! declaration (`ScriptCall::images`).

use crate::{
    drivers::{
        images::{Images, Login},
        inbox::ReplicaHandle,
    },
    model::{
        container::Image,
        digest::Digest,
        image::{full_name, owner},
        local_files::FileList,
        project::Project,
        script::KnownImages,
        service::ServiceSpec,
    },
};
use std::collections::BTreeMap;

/// What `Image::registry` returns for a name without a registry.
const HUB: &str = "docker.io";

/// Queries registries, using a project's registry logins.
pub struct Registries<'a> {
    pub images: &'a Images,
    pub replica: &'a ReplicaHandle,
    pub project: &'a Project,
    /// Whether this is `disco plan`, which uploads nothing. In that case, it is not an error if the cluster lacks images and files that
    /// `disco apply` would upload.
    pub is_plan: bool,
}

impl Registries<'_> {
    async fn resolve(&self, image: &Image) -> Result<Digest, String> {
        // If the replica does not return a login, try without one: most images need none.
        let login = self.replica.registry_login(self.project, image.registry()).await.ok().flatten();
        self.images.resolve(&image.name, login.as_ref().and_then(Login::of)).await
    }
}

/// Fills in the digests of the services' images and local files (files from the folder that contains cluster.js). If a registry does not
/// answer, an image that was resolved before keeps its previous digest.
///
/// # Errors
/// The cluster does not have a file or an image, or a registry does not know the image. The error is a message for the user.
pub async fn resolve<'a>(
    registries: &Registries<'_>,
    known: &KnownImages,
    files: &FileList,
    services: impl Iterator<Item = (&'a String, &'a mut ServiceSpec)>,
) -> Result<(), String> {
    let mut services: Vec<_> = services.collect();
    files.resolve(services.iter_mut().map(|(name, spec)| (*name, &mut **spec)))?;
    let mut found: BTreeMap<String, Digest> = BTreeMap::new();
    for (service, spec) in services {
        let Some(container) = &mut spec.container else { continue };
        if let Some(path) = container.missing_files().next().filter(|_| !registries.is_plan) {
            return Err(format!("service `{service}`: the cluster does not have the files of {path} yet; `disco apply` sends them"));
        }
        let image = &mut container.image;
        let name = registries.project.image_name(&image.name);
        let before = known.by_name.get(&name).copied();
        let pushed = || known.pushed.get(&full_name(&name)).copied();
        let now = match found.get(&name).copied().or(before.filter(|_| known.stay)).or_else(pushed) {
            Some(digest) => digest,
            None if owner(&name).is_some() && registries.is_plan => continue,
            None if owner(&name).is_some() => {
                return Err(format!(
                    "service `{service}`: the cluster does not have the image {name} yet; `disco apply` makes and sends it"
                ));
            }
            None => match (registries.resolve(image).await, before) {
                (Ok(digest), _) => digest,
                (Err(why), Some(before)) => {
                    log::warn!("service {service} keeps its image {name}: {why}");
                    before
                }
                // A name without a registry may refer to an image that exists only on the user's machine. Tell the user how to push it.
                (Err(why), None) if image.registry() == HUB => {
                    let push = format!("docker save {name} | disco image push {name}");
                    return Err(format!("service `{service}`: {why}; if the image is only on your machine: {push}"));
                }
                (Err(why), None) => return Err(format!("service `{service}`: {why}")),
            },
        };
        found.insert(name, now);
        image.digest = Some(now);
    }
    Ok(())
}
