//! Tracks the container images that users have pushed: which image each name refers to, and which
//! nodes have the image's files.
//!
//! A service keeps the image that its name referred to at the last `disco apply` or
//! `disco service update`. If a user pushes a newer image under the same name, the managers keep
//! the older one for as long as a service may need it.

use crate::logic::state::{State, apply::CommandOutcome, events::bounded, has_data};
use disco_model::{
    base::{
        digest::Digest,
        ids::NodeId,
        limits::{IMAGE_NAME_BYTES_MAX, NAME_BYTES_MAX},
    },
    cluster::node::{NodeRecord, NodeState},
    projects::{
        builds::{Architectures, BUILDER},
        project::ProjectName,
        script::DeployedImage,
    },
    services::{
        container::{ContainerSpec, Image, ImageVolumes},
        image::{PushedImage, full_name, owner},
        service::{ServiceSpec, service_of_one_off},
    },
    volumes::local_files::FileList,
};
use std::collections::{BTreeMap, BTreeSet};

/// Adds `image` to `by_digest`, where it normally replaces another name for the same digest.
///
/// A name like `blog/./app` is private to the project `blog`, its `owner`. It never replaces a name
/// that all projects may use, or nodes would deny the image to the other projects.
fn insert_by_digest(by_digest: &mut BTreeMap<Digest, Image>, image: Image) {
    let Some(digest) = image.digest else { return };
    let is_private = owner(&image.name).is_some();
    if is_private && by_digest.get(&digest).is_some_and(|known| owner(&known.name).is_none()) {
        return;
    }
    by_digest.insert(digest, image);
}

/// Frozen: replaying the log can call these methods.
impl State {
    pub fn pushed_images(&self) -> impl Iterator<Item = (&str, &PushedImage)> {
        self.images.iter().flatten().map(|(name, image)| (name.as_str(), image))
    }

    pub(crate) fn is_pushed(&self, full_name: &str) -> bool {
        self.images.iter().any(|images| images.contains_key(full_name))
    }

    /// Records that a user has pushed the image `digest`, of this size in `bytes`, under the full
    /// name `name`. `architectures` lists the processors that it supports, if known. Refuses an
    /// invalid name, and a new name if the cluster has too many images.
    pub(in crate::logic::state) fn image_set(
        &mut self,
        name: String,
        digest: Digest,
        bytes: u64,
        architectures: Option<Architectures>,
    ) -> CommandOutcome {
        let images_max = self.capacity().images;
        if name.len() > IMAGE_NAME_BYTES_MAX
            || name.chars().any(char::is_control)
            || full_name(&name) != name
        {
            return CommandOutcome::refused(
                "invalid",
                format!("`{}` is no full name of an image", bounded(&name, NAME_BYTES_MAX)),
            );
        }

        let mut by_digest = self.architectures_of_earlier_pushes(&name);
        if let Some(architectures) = architectures {
            by_digest.insert(digest, architectures);
        }

        let images = self.images.get_or_insert_default();
        if images.len() >= images_max && !images.contains_key(&name) {
            let reason = format!(
                "there are {images_max} pushed images already, the most a cluster keeps; `disco \
                 image ls` shows those that no service uses, and `disco image rm` removes one"
            );
            return CommandOutcome::refused("limit", reason);
        }

        let image = PushedImage {
            digest,
            bytes,
            pushed_ms: self.stamp_ms,
            architectures: (!by_digest.is_empty()).then_some(by_digest),
        };
        let previous = images.insert(name.clone(), image);

        // If a restore of the cluster had left this image missing, it no longer is.
        self.remove_missing_image(&name, Some(digest));
        if previous.is_none_or(|previous| previous.digest != digest) {
            self.event("image.pushed", &name, &digest.hex()[..12]);
        }
        CommandOutcome::Done
    }

    /// Returns the CPU architectures of the images that were pushed under this `name` before, by
    /// digest. Images that the managers no longer store are left out.
    fn architectures_of_earlier_pushes(&self, name: &str) -> BTreeMap<Digest, Architectures> {
        let record = self.images.as_ref().and_then(|images| images.get(name));
        let mut by_digest = record.and_then(|it| it.architectures.clone()).unwrap_or_default();
        if !by_digest.is_empty() {
            let stored = self.images_of_managers();
            by_digest.retain(|digest, _| stored.iter().any(|image| image.digest == Some(*digest)));
        }
        by_digest
    }

    /// Removes the pushed image `name`, unless a service still uses it. The outcome says whether
    /// the image existed, or was listed as missing after a restore of the cluster.
    pub(in crate::logic::state) fn image_remove(&mut self, name: &str) -> CommandOutcome {
        let users = self.users_of_image(name);
        if !users.is_empty() {
            let reason = format!(
                "{} still uses the image `{name}`: remove it from cluster.js first",
                users.join(", ")
            );
            return CommandOutcome::refused("in_use", reason);
        }
        let removed = self.images.as_mut().and_then(|images| images.remove(name));
        self.images.take_if(|images| images.is_empty());
        if removed.is_some() {
            self.forget_images_of_versions(|image_name| image_name == name);
            self.event("image.removed", name, "");
        }
        let was_missing = self.remove_missing_image(name, None);
        CommandOutcome::Existed(removed.is_some() || was_missing)
    }

    /// The services whose newest version or whose tasks use the pushed image with this full name.
    pub fn users_of_image(&self, name: &str) -> Vec<String> {
        self.users_of_images().remove(name).unwrap_or_default().into_iter().collect()
    }

    /// `users_of_image` for all images at once.
    pub(crate) fn users_of_images(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut users: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (service, spec) in self.specs_in_use() {
            image_names(spec)
                .for_each(|name| _ = users.entry(name).or_default().insert(service.name.clone()));
        }
        users
    }

    /// Returns the images that every manager must store, each digest once. These are the pushed
    /// images, and those earlier pushes that services or rollbacks may still need. The files that
    /// are uploaded with cluster.js are stored as images too, and are included while they may be
    /// needed.
    pub fn images_of_managers(&self) -> Vec<Image> {
        // Images that no user has pushed come from registries, so the managers need not store them.
        let is_pushed = |image: &Image| self.is_pushed(&full_name(&image.name));
        let mut by_digest: BTreeMap<Digest, Image> = BTreeMap::new();
        let mut add = |image: Image| insert_by_digest(&mut by_digest, image);

        // Add the images that the stored versions of projects have pinned.
        for (name, digest) in self.images_of_versions() {
            let image = Image { name: name.clone(), digest: Some(*digest) };
            if is_pushed(&image) {
                add(image);
            }
        }
        // Add the images of all stored service specs. `file_images` are the images that hold a
        // container's uploaded files.
        let specs = self.services.values().flat_map(|service| service.specs.values());
        for container in specs.filter_map(|spec| spec.container.as_ref()) {
            if is_pushed(&container.image) {
                add(container.image.clone());
            }
            container.file_images().for_each(&mut add);
        }
        // Add the uploaded files of each stored project version, which a rollback needs.
        let project_file_images = self.files_of_modules();
        project_file_images.for_each(&mut add);
        self.images_of_wanted_uploads().for_each(&mut add);
        // Add the newest push of each name.
        for (name, image) in self.pushed_images() {
            add(Image { name: name.into(), digest: Some(image.digest) });
        }
        by_digest.into_values().collect()
    }

    /// Returns the images that hold files uploaded with cluster.js, for every stored version of the
    /// modules. A rollback to earlier modules needs these images.
    pub(in crate::logic::state) fn files_of_modules(&self) -> impl Iterator<Item = Image> {
        let sets = self
            .projects()
            .filter_map(|project| Some((project, &self.script_of(project)?.versions)));
        sets.flat_map(|(project, sets)| {
            sets.iter().flat_map(|set| FileList::from_modules(&set.files).images(project))
        })
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// See `KnownImages::services`.
    pub(crate) fn images_of_services(
        &self,
        project: &ProjectName,
    ) -> BTreeMap<String, DeployedImage> {
        // A task of `disco run` may have a newer image than its service.
        let services =
            self.services_of(project).filter(|it| service_of_one_off(&it.name).is_none());
        let images = services.filter_map(|service| {
            let Image { name, digest } = &service.spec().container.as_ref()?.image;
            let has_data = has_data(service.spec());
            let image = DeployedImage { name: name.clone(), digest: (*digest)?, has_data };
            Some((project.short_name(&service.name).into_owned(), image))
        });
        images.collect()
    }

    /// Returns the first port of each Compose service of the project, by the service's name within
    /// the project.
    pub(crate) fn first_ports(&self, project: &ProjectName) -> BTreeMap<String, Option<u16>> {
        let services = self.services_of(project).filter(|service| service.spec().is_from_compose());
        services
            .map(|service| {
                (project.short_name(&service.name).into_owned(), self.first_port(service.spec()))
            })
            .collect()
    }

    /// Returns, by image name, the digest and the `VOLUME` paths of the images that the project's
    /// services run, as far as their specs record those paths.
    pub(crate) fn volumes_of_images(
        &self,
        project: &ProjectName,
    ) -> BTreeMap<String, (Digest, Vec<String>)> {
        let services = self.services.values().filter(|service| project.owns(&service.name));
        let volumes_of = |container: &ContainerSpec| match &container.image_volumes {
            Some(ImageVolumes::At(paths)) => {
                Some((container.image.name.clone(), (container.image.digest?, paths.clone())))
            }
            _ => None,
        };
        services.filter_map(|service| volumes_of(service.spec().container.as_ref()?)).collect()
    }

    /// The full names of the images that a stored version of a service or of a project refers to,
    /// and those that builds need.
    pub(crate) fn needed_images(&self) -> BTreeSet<String> {
        let specs = self.services.values().flat_map(|service| service.specs.values());
        let of_projects = self
            .images_of_versions()
            .map(|(name, _)| full_name(name))
            .chain(self.files_of_modules().map(|image| image.name))
            .chain(self.images_of_wanted_uploads().map(|image| image.name))
            .chain(self.upload_names_of_volumes());
        let builders =
            self.script.builds.iter().map(|options| options.image.clone()).chain([BUILDER.into()]);
        specs.flat_map(|spec| image_names(spec)).chain(of_projects).chain(builders).collect()
    }

    /// Returns the pushed images to back up, by full name: first the earlier pushes that services
    /// still use, then the newest push of each name.
    pub fn images_to_back_up(&self) -> Vec<Image> {
        let newest: BTreeMap<&str, Digest> =
            self.pushed_images().map(|(name, image)| (name, image.digest)).collect();

        let mut earlier = BTreeSet::new();
        for container in self.specs_in_use().filter_map(|(_, spec)| spec.container.as_ref()) {
            // The uploaded files that a container mounts are stored as images too.
            for image in container.file_images().chain([container.image.clone()]) {
                let name = full_name(&image.name);
                if let Some(digest) = image.digest
                    && newest.get(name.as_str()).is_some_and(|newest| *newest != digest)
                {
                    earlier.insert((name, digest));
                }
            }
        }

        let newest = newest.into_iter().map(|(name, digest)| (name.to_owned(), digest));
        let all = earlier.into_iter().chain(newest);
        all.map(|(name, digest)| Image { name, digest: Some(digest) }).collect()
    }

    /// Returns the online nodes other than `me` from which the image `digest` can be downloaded.
    /// `is_pushed` says that a user has pushed the image to the cluster, so that all managers have
    /// it.
    pub fn nodes_with_image(
        &self,
        digest: Digest,
        is_pushed: bool,
        me: NodeId,
    ) -> Vec<&NodeRecord> {
        let mut sources = Vec::new();
        for node in self.servers() {
            let is_online = matches!(node.state, NodeState::Ready | NodeState::Draining);
            if node.id == me || !is_online {
                continue;
            }
            let stores_pushed_images = node.member.is_some();
            if (is_pushed && stores_pushed_images) || self.node_uses_image(node, digest) {
                sources.push(node);
            }
        }
        // Begin with a different node for each `me`, so that not all nodes ask the same source
        // first.
        let first = me.0 as usize % sources.len().max(1);
        sources.rotate_left(first);
        sources
    }

    /// Returns the images and uploads that a device may get, each with its service: those of its
    /// tasks, and those that it is told to fetch in advance.
    pub fn images_of_device(&self, device: NodeId) -> impl Iterator<Item = (&str, Image)> {
        let of_tasks = self
            .tasks
            .on(device)
            .filter_map(|task| Some((task.service.as_str(), self.spec_of(task)?)));
        let next = self.next_images_of(device).into_iter().flat_map(|next| {
            let service = self.tasks[&next.task].service.as_str();
            let images = next.files.into_iter().chain(next.added).chain([next.image]);
            images.map(move |image| (service, image))
        });
        let upcoming = self.upcoming_services(device).map(|it| (it.name.as_str(), it.spec()));
        let containers = of_tasks
            .chain(upcoming)
            .filter_map(|(service, spec)| Some((service, spec.container.as_deref()?)));
        let of_specs = containers.flat_map(|(service, container)| {
            let images = container.file_images().chain([container.image.clone()]);
            images.map(move |image| (service, image))
        });
        // A task's order may name the upload of another service that shares its folder.
        let wanted = self.tasks.on(device).flat_map(move |task| {
            let spec = self.spec_of(task);
            let spec =
                spec.and_then(|it| self.with_wanted_uploads(&task.service, it, Some(device)));
            let containers = spec.iter().flat_map(|spec| &spec.container);
            let images = Vec::from_iter(containers.flat_map(|container| container.file_images()));
            images.into_iter().map(move |image| (task.service.as_str(), image))
        });
        of_specs.chain(next).chain(wanted)
    }

    /// Whether `node` has the image `digest` because it runs a task with that image, or is the
    /// standby that would take over such a service in a failover.
    fn node_uses_image(&self, node: &NodeRecord, digest: Digest) -> bool {
        let uses_image = |spec: &ServiceSpec| {
            let Some(container) = &spec.container else { return false };
            container.digests().any(|used| used == digest)
        };
        let running = self.tasks.on(node.id).filter(|task| self.runs_or_sleeps(task));
        let mut running_specs =
            running.filter_map(|task| self.services.get(&task.service)?.specs.get(&task.version));
        running_specs.any(|spec| uses_image(spec))
            || self.standby_services(node).iter().any(|service| uses_image(service.spec()))
    }
}

/// The full names of a service's image, and of the images that hold its files from beside
/// cluster.js.
fn image_names(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let files =
        spec.container.iter().flat_map(|container| container.file_images()).map(|files| files.name);
    spec.container.iter().map(|container| full_name(&container.image.name)).chain(files)
}
