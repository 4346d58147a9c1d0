//! Resolves the image names in a declaration to digests, so that all nodes run exactly the same
//! images.
//!
//! The replicated state has the digests of images that users have pushed to the cluster. For all
//! other images, this module asks a registry. A tag like `nginx:1` can point to a newer image at
//! any time, but only `disco apply` and `disco plan` look for newer images. A new leader also runs
//! the script's `configure`, and this must not update any service. So a new leader reuses the
//! digests of the last declaration (`ScriptCall::images`). A stored version has the digests that
//! its plan showed.

use crate::drivers::{
    images::{Images, RegistryLogin, ResolveError, TagQuery},
    inbox::ReplicaHandle,
};
use disco_model::{
    base::digest::Digest,
    projects::{
        builds::BUILDER,
        project::ProjectName,
        scope::{PullPolicy, VersionScope},
        script::KnownImages,
    },
    services::{
        container::{Image, ImageConfig, ImageVolumes},
        image::{full_name, owner},
        service::{PortScope, PortSpec, ServiceSpec},
    },
    volumes::{backup_options::BackupOptions, image_volumes, local_files::FileList},
};
use std::{collections::BTreeMap, mem};

/// What `Image::registry` returns for a name without a registry.
const HUB: &str = "docker.io";

type Answers = BTreeMap<String, Result<Digest, ResolveError>>;

/// Queries registries, using a project's registry logins.
pub(super) struct Registries<'a> {
    pub images: &'a Images,
    pub replica: &'a ReplicaHandle,
    pub project: &'a ProjectName,
    /// Whether this is `disco plan`, which uploads nothing. In that case, it is not an error if the
    /// cluster lacks images and files that `disco apply` would upload.
    pub is_plan: bool,
    pub scope: &'a VersionScope,
    /// The registry whose image has just failed without a login.
    pub without_login: std::sync::OnceLock<String>,
}

/// What a plan says about the images.
pub(super) struct Findings {
    pub warnings: Vec<String>,
    /// See `ApplyPlan::moved_tags`.
    pub moved_tags: BTreeMap<String, String>,
}

impl Registries<'_> {
    /// Whether a service gets this image in place of its build. The error says why no registry
    /// gives it.
    async fn takes_published(&self, image: &Image, known: &KnownImages) -> Result<bool, String> {
        let name = &image.name;
        // A stored version follows its plan.
        if !self.is_plan || !known.pinned.is_empty() {
            return Ok(known.pinned.contains_key(name));
        }
        if known.last(name).is_some() || known.pushed.contains_key(&full_name(name)) {
            return Ok(true);
        }
        if self.scope.pull_policy(name) == Some(PullPolicy::Never) {
            return Ok(false);
        }
        match self.resolve(image).await {
            Ok(_) => Ok(true),
            Err(ResolveError::LoginRefused(why) | ResolveError::Other(why)) => Err(why),
        }
    }

    async fn resolve(&self, image: &Image) -> Result<Digest, ResolveError> {
        self.images.look_up(&image.name, self.login(image).await).await
    }

    /// The digest of an image, unless it takes a registry or an upload to know it.
    fn settled(&self, name: &str, known: &KnownImages) -> Option<Digest> {
        let before = known.by_name.get(name).copied();
        let staying = if known.stay { before } else { None };
        let kept = match self.scope.pull_policy(name) {
            _ if owner(name).is_some() || name == BUILDER => None,
            Some(PullPolicy::Always) => None,
            Some(PullPolicy::Missing | PullPolicy::Never) => known.last(name),
            None if self.scope.keeps_images => before.or(known.last(name)),
            None => None,
        };
        let named = known.pinned.get(name).or(known.pushed.get(&full_name(name)));
        staying.or(named.copied()).or(kept)
    }

    /// Asks at once for all of these images that need a registry.
    async fn look_up(&self, images: impl Iterator<Item = &Image>, known: &KnownImages) -> Answers {
        let mut queries: Vec<TagQuery> = Vec::new();
        for image in images {
            let name = &image.name;
            let may_pull = owner(name).is_none()
                && name != BUILDER
                && !known.missing.contains(&full_name(name))
                && self.scope.pull_policy(name) != Some(PullPolicy::Never);
            let is_asked = queries.iter().any(|query| query.name == *name);
            if may_pull && !is_asked && self.settled(name, known).is_none() {
                let login = self.login(image).await;
                let wants_documents = !known.by_name.contains_key(name);
                queries.push(TagQuery { name: name.clone(), login, wants_documents });
            }
        }
        self.images.look_up_all(queries).await
    }

    async fn answer(&self, answers: &Answers, image: &Image) -> Result<Digest, ResolveError> {
        match answers.get(&image.name) {
            Some(answer) => answer.clone(),
            None => self.resolve(image).await,
        }
    }

    /// Returns the project's login for the image's registry. Errors count as no login, because most
    /// images need none.
    async fn login(&self, image: &Image) -> Option<RegistryLogin> {
        self.replica
            .registry_login(self.project, image.registry())
            .await
            .ok()
            .flatten()
            .as_ref()
            .and_then(RegistryLogin::of)
    }

    /// The `VOLUME`s of an image whose name is a full name.
    async fn volumes(&self, image: &Image, known: &KnownImages) -> Result<Vec<String>, String> {
        match known.volumes.get(&image.name) {
            // `disco service update` may have changed the digest. Modules that were applied before
            // must declare what they declared then.
            Some((digest, paths)) if known.stay || Some(*digest) == image.digest => {
                Ok(paths.clone())
            }
            _ => Ok(self.describe(image, known, |_| true).await?.volumes),
        }
    }

    /// Returns the port that a service's image exposes. The image's name must be a full name.
    /// `before` is the previous result, which is also used if the lookup fails.
    async fn port(
        &self,
        before: Option<Option<u16>>,
        image: &Image,
        known: &KnownImages,
    ) -> Result<Option<u16>, String> {
        match before {
            Some(port) if known.stay => Ok(port),
            _ => self
                .describe(image, known, |config| config.port.is_some())
                .await
                .map(|config| config.port)
                .or_else(|why| before.ok_or(why)),
        }
    }

    async fn describe(
        &self,
        image: &Image,
        known: &KnownImages,
        is_enough: fn(&ImageConfig) -> bool,
    ) -> Result<ImageConfig, String> {
        Ok(self
            .images
            .describe(
                image,
                self.login(image).await,
                known.pushed.contains_key(&full_name(&image.name))
                    || known.missing.contains(&full_name(&image.name)),
                is_enough,
            )
            .await?)
    }
}

/// Fills in the digests of the services' images and local files (files from the folder that
/// contains cluster.js), and adds the volumes that follow from them. If a registry does not answer,
/// an image that was resolved before keeps its previous digest, with a warning.
///
/// # Errors
/// The cluster does not have a file or an image, or a registry does not know the image. The error
/// is a message for the user.
pub(super) async fn resolve<'a>(
    registries: &Registries<'_>,
    known: &KnownImages,
    files: &FileList,
    backups: Option<&BackupOptions>,
    services: impl Iterator<Item = (&'a String, &'a mut ServiceSpec)>,
) -> Result<Findings, String> {
    let mut services: Vec<_> = services.collect();
    let containers = services.iter().filter_map(|(_, spec)| spec.container.as_ref());
    let answers = registries.look_up(containers.map(|it| &it.image), known).await;

    let mut warnings = Vec::new();
    let mut moved = Vec::new();
    let mut found: BTreeMap<String, Digest> = BTreeMap::new();
    let mut volumes: BTreeMap<Digest, Vec<String>> = BTreeMap::new();
    for (service, spec) in &mut services {
        let lacks_port = spec.lacks_public_port();
        let if_exposed =
            spec.public.as_mut().is_some_and(|public| mem::take(&mut public.if_exposed));
        let Some(container) = &mut spec.container else { continue };
        let image = &mut container.image;

        // Use the published image instead of a build, where that is possible.
        if let (Some(name), Some(_)) =
            (registries.scope.published.get(*service), owner(&image.name))
        {
            let published = Image { name: name.clone(), digest: None };
            match registries.takes_published(&published, known).await {
                Ok(true) => {
                    let built = registries.project.image_name(&image.name);
                    if known.by_name.contains_key(&built) && known.last(name).is_none() {
                        moved.push(name.clone());
                    }
                    *image = published;
                }
                Ok(false) => {}
                Err(why) => warnings.push(format!(
                    "service `{service}` is built, because {name} cannot be pulled: {why}"
                )),
            }
        }

        let name = registries.project.image_name(&image.name);
        let before = known.by_name.get(&name).copied();
        let pushed = || known.pushed.get(&full_name(&name)).copied();
        let is_sent = owner(&name).is_some() || name == BUILDER;
        let policy = registries.scope.pull_policy(&name);
        let before = if policy == Some(PullPolicy::Always) { None } else { before };

        // Find the image's digest. The registry's answer is needed only if no digest is settled
        // yet.
        let now = match found.get(&name).copied().or(registries.settled(&name, known)) {
            Some(digest) => digest,
            None if is_sent && registries.is_plan => continue,
            None if is_sent => {
                return Err(format!(
                    "service `{service}`: the cluster does not have the image {name} yet; run \
                     `disco apply` to build and push it"
                ));
            }
            None if known.missing.contains(&full_name(&name)) => before.ok_or_else(|| {
                format!(
                    "service `{service}`: the pushed image {name} is missing since the restore: run \
                     `disco image push {name}`, or `disco image rm {name}` to use a registry's"
                )
            })?,
            None if policy == Some(PullPolicy::Never) => {
                return Err(format!(
                    "service `{service}`: the cluster does not have the image {name}, and must \
                     never pull it; send yours with `docker save {name} | disco image push \
                     {name}`, or use `disco up --pull missing`"
                ));
            }
            None => match (registries.answer(&answers, image).await, before) {
                (Ok(digest), _) if known.by_name.get(&name) == Some(&digest) => digest,
                (Ok(digest), _) => {
                    let checked = registries
                        .images
                        .check_processor(&name, digest, registries.login(image).await)
                        .await;
                    checked.map(|()| digest).map_err(|why| format!("service `{service}`: {why}"))?
                }
                // The tag may have moved, so keeping the image would claim an update that has not
                // happened.
                (Err(ResolveError::LoginRefused(why)), _) => {
                    return Err(format!(
                        "service `{service}`: {why}; store a new login with `disco secret set \
                         registry/{}`",
                        image.registry()
                    ));
                }
                (Err(ResolveError::Other(why)), Some(before)) => {
                    log::warn!("service {service} keeps its image {name}: {why}");
                    warnings.push(format!(
                        "service `{service}` keeps its image, because {name} cannot be looked up \
                         in its registry: {why}"
                    ));
                    before
                }
                (Err(ResolveError::Other(why)), None) => {
                    if registries.login(image).await.is_none() {
                        let _ = registries.without_login.set(image.registry().to_owned());
                    }
                    // A name without a registry may refer to an image that exists only on the
                    // user's machine. Tell the user how to push it.
                    let push = format!(
                        "; if the image is only on your machine: docker save {name} | disco image \
                         push {name}"
                    );
                    return Err(format!(
                        "service `{service}`: {why}{}",
                        if image.registry() == HUB { &push } else { "" }
                    ));
                }
            },
        };

        if pushed().is_none()
            && before != Some(now)
            && known.last(&name).is_some_and(|last| last != now)
        {
            moved.push(name.clone());
        }
        found.insert(name.clone(), now);
        image.digest = Some(now);
        let image = Image { name, digest: Some(now) };

        // A public service that declares no port gets the port that its image exposes.
        if lacks_port {
            // After a rollback, a service may run without the port that its image has.
            let before = known.ports.get(*service).filter(|port| port.is_some() || if_exposed);
            let port = registries.port(before.copied(), &image, known).await;
            match port.map_err(|why| {
                format!(
                    "service `{service}`: cannot find out the port of the image {}: {why}",
                    image.name
                )
            })? {
                Some(port) => spec.ports.insert(
                    0,
                    PortSpec {
                        port,
                        public: None,
                        udp: false,
                        at: None,
                        scope: Some(PortScope::Closed),
                    },
                ),
                None if if_exposed => {
                    warnings.push(format!(
                        "service `{service}` is not public: its image has no `EXPOSE`; list its \
                         port in `expose`"
                    ));
                    spec.public = None;
                }
                // This may be the image of the last build, and the next one may have a port.
                None if is_sent && registries.is_plan => {}
                None => {
                    return Err(format!(
                        "service `{service}` is public, but has no port: add a line like `EXPOSE \
                         8080` to its Dockerfile, or `expose: [8080]` to its Compose file"
                    ));
                }
            }
        }

        // Record the folders that the image declares as volumes.
        if known.local_volumes.is_some() && container.image_volumes.is_none() {
            let paths = match volumes.get(&now) {
                Some(paths) => paths.clone(),
                None => registries.volumes(&image, known).await.map_err(|why| {
                    format!(
                        "service `{service}`: cannot find out which folders of the image {} hold \
                         data: {why}",
                        image.name
                    )
                })?,
            };
            volumes.insert(now, paths.clone());
            container.image_volumes = Some(ImageVolumes::At(image_volumes::plain(&paths)));
        }
    }

    let specs = services.iter().map(|(name, spec)| (*name, &**spec));
    let roaming = backups.map(|backups| image_volumes::roaming(specs, backups)).unwrap_or_default();
    image_volumes::add(
        &mut services.iter_mut().map(|(name, spec)| (name.as_str(), &mut **spec)).collect(),
        &roaming,
    )?;
    files.resolve(
        services.iter_mut().map(|(name, spec)| (*name, &mut **spec)),
        known.local_volumes.as_ref(),
        &roaming,
    )?;

    // Except in a plan, the cluster must already have all local files.
    for (service, spec) in &services {
        if !registries.is_plan
            && let Some(path) =
                spec.container.iter().flat_map(|container| container.missing_files()).next()
        {
            return Err(format!(
                "service `{service}`: the cluster does not have the files of {path} yet; run \
                 `disco apply` to upload them"
            ));
        }
    }

    // Report the stateful services whose image tag now points to another digest.
    let mut moved_tags = BTreeMap::new();
    for (service, spec) in &services {
        let Some(container) = &spec.container else { continue };
        let has_data =
            container.mounts.iter().any(|mount| !mount.read_only && mount.tmpfs.is_none());
        if has_data && moved.contains(&container.image.name) {
            moved_tags.insert((*service).clone(), container.image.name.clone());
        }
    }
    Ok(Findings { warnings, moved_tags })
}
