//! Resolves the image names in a project's cluster.js to digests, so that all nodes run exactly the
//! same images. The cluster knows the digests of pushed images; for the others, this asks a
//! registry.
//!
//! A tag like `nginx:1` can move at any time, so earlier results are passed in as `KnownImages`.
//! The digests that a *plan* (the preview of a deployment) showed are *pinned*: the deployment uses
//! exactly those. When a deployed script runs again, it reuses its previous digests. The logic's
//! `HeldImages` says which tags are not looked up, because services with data have them.

use crate::drivers::{
    images::{Images, RegistryLogin, ResolveError, TagQuery},
    inbox::ReplicaHandle,
};
use disco_core::logic::held_images::HeldImages;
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
    pub held: HeldImages,
    /// Set to a registry's host if a lookup there has failed and the project has no login that it
    /// accepts, so that the client can supply one.
    pub without_login: std::sync::OnceLock<String>,
}

/// What a plan says about the images.
pub(super) struct Findings {
    pub warnings: Vec<String>,
    /// See `ApplyPlan::held_images`.
    pub held_images: BTreeMap<String, String>,
    /// The image names that keep their digest because the lookup has failed.
    pub unchecked_images: Vec<String>,
}

impl Registries<'_> {
    /// Returns whether a service that has both a build and a published `image` should use the
    /// published one. An error says why the registry cannot provide the image.
    async fn takes_published(&self, image: &Image, known: &KnownImages) -> Result<bool, String> {
        let name = &image.name;

        // A deployment runs the script several times. Its first plan, which has no pins yet, makes
        // the choice. Later runs repeat that choice: the published image was chosen if it is
        // pinned.
        let is_first_preview = self.is_plan && known.pinned.is_empty();
        if !is_first_preview {
            return Ok(known.pinned.contains_key(name));
        }

        // Prefer the published image whenever it is available. The cluster has it if the project
        // has pulled or run it before (`last`), or if a user has pushed it. Otherwise ask its
        // registry.
        let was_used_before = known.last(name).is_some();
        if was_used_before || known.pushed.contains_key(&full_name(name)) {
            return Ok(true);
        }
        if self.scope.pull_policy(name) == Some(PullPolicy::Never) || self.held.keeps_build(name) {
            return Ok(false);
        }
        match self.resolve(image).await {
            Ok(_) => Ok(true),
            Err(ResolveError::LoginRefused(reason) | ResolveError::Other(reason)) => Err(reason),
        }
    }

    async fn resolve(&self, image: &Image) -> Result<Digest, ResolveError> {
        self.images.look_up(&image.name, self.login(image).await).await
    }

    /// Returns the digest for the image `name` if it is already decided, so that neither a registry
    /// nor an upload is needed. In order of priority, that is:
    ///
    /// - the previous digest, if `known.keeps_digests` forbids updates, as when a new leader reruns
    ///   the script;
    /// - the digest that the plan has pinned, or that of an image pushed to the cluster;
    /// - an earlier digest, if the pull policy or the apply says not to look for newer images, or
    ///   if a service with data holds the tag.
    fn decided_digest(&self, name: &str, known: &KnownImages) -> Option<Digest> {
        let previous = known.by_name.get(name).copied();
        let frozen = if known.keeps_digests { previous } else { None };
        let held = self.held.digest(name);
        let reused = match self.scope.pull_policy(name) {
            _ if owner(name).is_some() || name == BUILDER => None,
            Some(PullPolicy::Always) => None,
            Some(PullPolicy::Missing | PullPolicy::Never) => known.last(name),
            None if self.scope.keeps_images => previous.or(known.last(name)).or(held),
            None => held,
        };
        let pinned_or_pushed = known.pinned.get(name).or(known.pushed.get(&full_name(name)));
        frozen.or(pinned_or_pushed.copied()).or(reused)
    }

    /// Resolves the tags of all `images` that need a registry, concurrently. Skips those whose
    /// digest is already decided, and those that must not be pulled.
    async fn look_up(&self, images: impl Iterator<Item = &Image>, known: &KnownImages) -> Answers {
        let mut queries: Vec<TagQuery> = Vec::new();
        for image in images {
            let name = &image.name;
            let is_queued = queries.iter().any(|query| query.name == *name);
            if self.may_pull(name, known)
                && !is_queued
                && self.decided_digest(name, known).is_none()
            {
                let login = self.login(image).await;
                // For an image that is new to the project, also fetch the manifest and the config,
                // because its ports and volumes will be needed next.
                let is_new = !known.by_name.contains_key(name);
                queries.push(TagQuery { name: name.clone(), login, wants_documents: is_new });
            }
        }
        self.images.look_up_all(queries).await
    }

    /// Whether the image `name` may come from a registry.
    fn may_pull(&self, name: &str, known: &KnownImages) -> bool {
        // The client uploads images from the project's folder (`./app.tar`), and the image that
        // runs builds.
        let is_uploaded_by_client = owner(name).is_some() || name == BUILDER;
        // An image that was pushed to the cluster is in no registry, even if a restore has lost it.
        let was_lost_in_restore = || known.missing.contains(&full_name(name));
        !is_uploaded_by_client
            && !was_lost_in_restore()
            && self.scope.pull_policy(name) != Some(PullPolicy::Never)
    }

    /// Returns the result for `image` from `answers`, the lookups that were made in advance. Asks
    /// the registry if there is none.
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

    /// Returns the `VOLUME` paths of `image`, whose name must include its project. Reuses the paths
    /// that are known from the last declaration where possible.
    async fn volumes(&self, image: &Image, known: &KnownImages) -> Result<Vec<String>, String> {
        match known.volumes.get(&image.name) {
            // With `keeps_digests`, reuse them even if `disco service update` has changed the
            // digest: rerunning an applied script must declare the same as before.
            Some((digest, paths)) if known.keeps_digests || Some(*digest) == image.digest => {
                Ok(paths.clone())
            }
            _ => Ok(self.describe(image, known, |_| true).await?.volumes),
        }
    }

    /// Returns the port that `image` declares with `EXPOSE`, if any. `image.name` must be the name
    /// in the cluster's image store, which may include the project's name.
    ///
    /// `previous` is the result of the last lookup: `None` if there was none, `Some(None)` if it
    /// found no port, and `Some(Some(80))` if it found port 80.
    async fn port(
        &self,
        previous: Option<Option<u16>>,
        image: &Image,
        known: &KnownImages,
    ) -> Result<Option<u16>, String> {
        // `keeps_digests` is set when a script that is already deployed runs again. That run must
        // not change any service, so it gets the same port as before.
        let is_already_deployed = known.keeps_digests;
        if is_already_deployed && let Some(port) = previous {
            return Ok(port);
        }

        // A cached configuration from an earlier release may lack the port, so use only one that
        // has it.
        let is_cache_sufficient = |config: &ImageConfig| config.port.is_some();
        match self.describe(image, known, is_cache_sufficient).await {
            Ok(config) => Ok(config.port),
            // Fall back to the previous result, if there is one.
            Err(reason) => previous.ok_or(reason),
        }
    }

    /// Returns the configuration of `image`. Uses this node's cached copy if `is_cache_sufficient`
    /// accepts it. Otherwise gets it from the cluster if the image was pushed, or else from its
    /// registry.
    async fn describe(
        &self,
        image: &Image,
        known: &KnownImages,
        is_cache_sufficient: fn(&ImageConfig) -> bool,
    ) -> Result<ImageConfig, String> {
        let login = self.login(image).await;
        // Pushed images that a restore has lost are in no registry either, so they count as pushed.
        let was_pushed = known.pushed.contains_key(&full_name(&image.name))
            || known.missing.contains(&full_name(&image.name));
        Ok(self.images.describe(image, login, was_pushed, is_cache_sufficient).await?)
    }
}

/// Completes the declared `services` so that all nodes run exactly the same thing. Fills in the
/// digests of their images and of their mounted local files (from the folder of cluster.js), the
/// port of a public service that declares none, and the volumes that the images need.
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
    let mut resolver = Resolver {
        registries,
        known,
        answers,
        warnings: Vec::new(),
        unchecked_images: Vec::new(),
        digests_by_name: BTreeMap::new(),
        volume_paths: BTreeMap::new(),
    };
    for (service, spec) in &mut services {
        resolver.resolve_service(service, spec).await?;
    }

    // Add an anonymous volume for each `VOLUME` path of an image. Skip the `roaming` services: the
    // project's `backups` settings let them fail over to another node, and an anonymous volume
    // would tie them to one node. Then resolve the mounted local files.
    let specs = services.iter().map(|(name, spec)| (*name, &**spec));
    let roaming = backups
        .map(|backups| {
            image_volumes::services_without_anonymous_volumes(specs, backups, &files.names)
        })
        .unwrap_or_default();
    image_volumes::add(
        &mut services.iter_mut().map(|(name, spec)| (name.as_str(), &mut **spec)).collect(),
        &roaming,
    )?;
    files.resolve(
        services.iter_mut().map(|(name, spec)| (*name, &mut **spec)),
        known.local_volumes.as_ref(),
        &roaming,
    )?;
    if !registries.is_plan {
        check_files_uploaded(&services)?;
    }

    let Resolver { warnings, unchecked_images, digests_by_name, .. } = resolver;
    let held_images = digests_by_name.into_keys().filter_map(|name| {
        let holder = registries.held.holder_to_report(&name, known, registries.scope)?;
        Some((name, holder.to_owned()))
    });
    Ok(Findings { warnings, held_images: held_images.collect(), unchecked_images })
}

/// Checks that the cluster has all local files that the services mount.
fn check_files_uploaded(services: &[(&String, &mut ServiceSpec)]) -> Result<(), String> {
    for (service, spec) in services {
        let mut missing = spec.container.iter().flat_map(|container| container.missing_files());
        if let Some(path) = missing.next() {
            return Err(format!(
                "service `{service}`: the cluster does not have the files of {path} yet; run \
                 `disco apply` to upload them"
            ));
        }
    }
    Ok(())
}

/// Returns whether the client builds or uploads this image, so that no registry has it.
fn is_uploaded(name: &str) -> bool {
    owner(name).is_some() || name == BUILDER
}

/// Resolves the images of one project's services, and collects what it finds.
struct Resolver<'a> {
    registries: &'a Registries<'a>,
    known: &'a KnownImages,
    /// The registries' answers, which were fetched in advance.
    answers: Answers,
    warnings: Vec<String>,
    /// See [`Findings::unchecked_images`].
    unchecked_images: Vec<String>,
    /// The digests chosen so far, so that services with the same image name get the same image.
    digests_by_name: BTreeMap<String, Digest>,
    /// The `VOLUME` paths of the images seen so far.
    volume_paths: BTreeMap<Digest, Vec<String>>,
}

impl Resolver<'_> {
    /// Fills in what a service needs from its image: the digest, the public port and the volumes.
    async fn resolve_service(
        &mut self,
        service: &str,
        spec: &mut ServiceSpec,
    ) -> Result<(), String> {
        let lacks_port = spec.lacks_public_port();
        // With this flag, the service is public only if its image exposes a port. That is decided
        // below, so the flag is cleared in the spec.
        let if_exposed =
            spec.public.as_mut().is_some_and(|public| mem::take(&mut public.if_exposed));
        let Some(container) = &mut spec.container else { return Ok(()) };

        // If the service has both `build` and `image`, it may use the registry's image instead.
        self.prefer_published(service, &mut container.image).await;
        let name = self.registries.project.image_name(&container.image.name);
        let Some(digest) = self.choose_digest(service, &name, &container.image).await? else {
            return Ok(());
        };
        container.image.digest = Some(digest);
        let image = Image { name, digest: Some(digest) };

        if lacks_port {
            self.add_exposed_port(service, spec, &image, if_exposed).await?;
        }
        // `local_volumes` is `None` if an old release deployed this script. Such a script gets no
        // volumes for `VOLUME` paths, so that upgrading Disco changes no service.
        if self.known.local_volumes.is_some()
            && let Some(container) = &mut spec.container
            && container.image_volumes.is_none()
        {
            container.image_volumes = Some(self.declared_volumes(service, &image, digest).await?);
        }
        Ok(())
    }

    /// Handles a service that has both a `build` and the name of a "published" image in a registry.
    /// If the published image can be used, puts it in `image` in place of the built one.
    async fn prefer_published(&mut self, service: &str, image: &mut Image) {
        let (registries, known) = (self.registries, self.known);
        let Some(name) = registries.scope.registry_images.get(service) else { return };
        // Only an image that is made from the project's folder has the project in its name.
        let is_built = owner(&image.name).is_some();
        if !is_built {
            return;
        }

        let published = Image { name: name.clone(), digest: None };
        // The deployment's first plan checks whether the image is available. Later runs repeat its
        // choice.
        match registries.takes_published(&published, known).await {
            Ok(true) => *image = published,
            Ok(false) => {}
            Err(reason) => self.warnings.push(format!(
                "service `{service}` is built, because {name} cannot be pulled: {reason}"
            )),
        }
    }

    /// Chooses and records the digest for `image`, which the cluster stores as `name`. Asks the
    /// registry only if no digest is settled yet. Returns `None` if this is a plan, and the client
    /// has yet to upload the image.
    async fn choose_digest(
        &mut self,
        service: &str,
        name: &str,
        image: &Image,
    ) -> Result<Option<Digest>, String> {
        let (registries, known) = (self.registries, self.known);
        let policy = registries.scope.pull_policy(name);
        // The digest that the deployed script uses.
        let previous = if policy == Some(PullPolicy::Always) {
            None
        } else {
            known.by_name.get(name).copied()
        };

        // A digest that makes a lookup unnecessary: it was chosen for another service in this run,
        // pinned by the plan, pushed by a user, held, or kept because of the pull policy.
        let settled =
            self.digests_by_name.get(name).copied().or(registries.decided_digest(name, known));
        let digest = match settled {
            Some(digest) => digest,
            // An "uploaded" image is one that `disco apply` itself builds and sends.
            None if is_uploaded(name) && registries.is_plan => return Ok(None),
            None if is_uploaded(name) => {
                return Err(format!(
                    "service `{service}`: the cluster does not have the image {name} yet; run \
                     `disco apply` to build and push it"
                ));
            }
            None if known.missing.contains(&full_name(name)) => previous.ok_or_else(|| {
                format!(
                    "service `{service}`: the pushed image {name} is missing since the restore: \
                     run `disco image push {name}`, or `disco image rm {name}` to use a registry's"
                )
            })?,
            None if policy == Some(PullPolicy::Never) => {
                return Err(format!(
                    "service `{service}`: the cluster does not have the image {name}, and must \
                     never pull it; send yours with `docker save {name} | disco image push \
                     {name}`, or use `disco up --pull missing`"
                ));
            }
            None => self.digest_from_registry(service, name, image, previous).await?,
        };

        self.digests_by_name.insert(name.to_owned(), digest);
        Ok(Some(digest))
    }

    /// Returns the digest that the registry has for `image`, which the cluster stores as `name`. If
    /// the registry does not answer, or no longer has the image, keeps the `previous` digest and
    /// adds a warning.
    async fn digest_from_registry(
        &mut self,
        service: &str,
        name: &str,
        image: &Image,
        previous: Option<Digest>,
    ) -> Result<Digest, String> {
        let registries = self.registries;
        // `self.answers` has the results of lookups that were made in advance, concurrently.
        match (registries.answer(&self.answers, image).await, previous) {
            (Ok(digest), _) if self.known.by_name.get(name) == Some(&digest) => Ok(digest),
            // The image is new, so check that it is built for a suitable processor.
            (Ok(digest), _) => {
                let login = registries.login(image).await;
                let checked = registries.images.check_processor(name, digest, login).await;
                checked.map(|()| digest).map_err(|reason| format!("service `{service}`: {reason}"))
            }
            // A refused login lasts until the user fixes it, unlike an outage. So fail, even with a
            // previous digest. Otherwise deployments would keep succeeding without updating the
            // image.
            (Err(ResolveError::LoginRefused(reason)), _) => {
                let _ = registries.without_login.set(image.registry().to_owned());
                Err(format!(
                    "service `{service}`: {reason}; store a new login with `disco secret set \
                     registry/{}`",
                    image.registry()
                ))
            }
            (Err(ResolveError::Other(reason)), Some(previous)) => {
                log::warn!("service {service} keeps its image {name}: {reason}");
                self.warnings.push(format!(
                    "service `{service}` keeps its image, because {name} cannot be looked up in \
                     its registry: {reason}"
                ));
                self.unchecked_images.push(name.to_owned());
                Ok(previous)
            }
            (Err(ResolveError::Other(reason)), None) => {
                // The image may be private. Note the registry, so that the client can supply a
                // login.
                if registries.login(image).await.is_none() {
                    let _ = registries.without_login.set(image.registry().to_owned());
                }
                if self.known.last(name).is_some() {
                    return Err(format!(
                        "service `{service}`: {reason}; `disco up --pull missing` uses the image \
                         that the project has last run"
                    ));
                }
                // A name without a registry may refer to an image that exists only on the user's
                // machine. Tell the user how to push it.
                let push_hint = format!(
                    "; if the image is only on your machine: docker save {name} | disco image \
                     push {name}"
                );
                Err(format!(
                    "service `{service}`: {reason}{}",
                    if image.registry() == HUB { &push_hint } else { "" }
                ))
            }
        }
    }

    /// Gives a public service that declares no port the port that its image exposes. If the image
    /// exposes none, that is an error, unless `if_exposed` is set: the service then becomes
    /// private.
    async fn add_exposed_port(
        &mut self,
        service: &str,
        spec: &mut ServiceSpec,
        image: &Image,
        if_exposed: bool,
    ) -> Result<(), String> {
        // `known.ports` has the first port of the deployed service, or `None` if it has no port.
        // That `None` does not prove that the image has no port, for example after a rollback. So
        // count it as a previous result only with `if_exposed`.
        let previous = self.known.ports.get(service).filter(|port| port.is_some() || if_exposed);
        let port = self.registries.port(previous.copied(), image, self.known).await;
        let port = port.map_err(|reason| {
            format!(
                "service `{service}`: cannot find out the port of the image {}: {reason}",
                image.name
            )
        })?;

        match port {
            Some(port) => {
                // `Closed` means that other machines cannot reach this port directly at the node.
                let scope = Some(PortScope::Closed);
                spec.ports.insert(0, PortSpec { port, public: None, udp: false, at: None, scope });
            }
            None if if_exposed => {
                self.warnings.push(format!(
                    "service `{service}` is not public: its image has no `EXPOSE`; list its port \
                     in `expose`"
                ));
                spec.public = None;
            }
            // This may be the image of the last build, and the next one may have a port.
            None if is_uploaded(&image.name) && self.registries.is_plan => {}
            None => {
                return Err(format!(
                    "service `{service}` is public, but has no port: add a line like `EXPOSE \
                     8080` to its Dockerfile, or `expose: [8080]` to its Compose file"
                ));
            }
        }
        Ok(())
    }

    /// Returns the folders that `image` declares with `VOLUME`. The result is cached by `digest`.
    async fn declared_volumes(
        &mut self,
        service: &str,
        image: &Image,
        digest: Digest,
    ) -> Result<ImageVolumes, String> {
        let paths = match self.volume_paths.get(&digest) {
            Some(paths) => paths.clone(),
            None => self.registries.volumes(image, self.known).await.map_err(|reason| {
                format!(
                    "service `{service}`: cannot find out which folders of the image {} hold \
                     data: {reason}",
                    image.name
                )
            })?,
        };
        self.volume_paths.insert(digest, paths.clone());
        // `At` lists the paths at which the container needs volumes. `plain` normalizes them.
        Ok(ImageVolumes::At(image_volumes::plain(&paths)))
    }
}
