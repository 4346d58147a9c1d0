//! Finds out which images the names in a declaration stand for, so that all nodes run the same ones.
//!
//! Names of images that people have pushed to the cluster are in its state. For others, this module asks a registry. The registry may give
//! a tag like `nginx:1` to a newer image at any time. Only `disco apply` and `disco plan` look for newer images. A new leader runs
//! `configure` too, and must not update services: it uses the images of the last declaration (`ScriptCall::images`).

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

/// Asks registries, with the logins that a project has for them.
pub struct Registries<'a> {
    pub images: &'a Images,
    pub replica: &'a ReplicaHandle,
    pub project: &'a Project,
    /// Whether this is `disco plan`, which applies nothing. So images and files that `disco apply` still has to send may be missing.
    pub is_plan: bool,
}

impl Registries<'_> {
    async fn resolve(&self, image: &Image) -> Result<Digest, String> {
        // If the replica does not return a login, try without one: most images need none.
        let login = self.replica.registry_login(self.project, image.registry()).await.ok().flatten();
        self.images.resolve(&image.name, login.as_ref().and_then(Login::of)).await
    }
}

/// Sets the digests of the services' images, and of the files from beside cluster.js. If a registry does not answer, a known image stays as
/// it is.
///
/// # Errors
/// The cluster does not have a file or an image, or a registry does not know the image. The error is a text for people.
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
                // A name without a registry may refer to an image on the person's machine, so say how to push it.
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
