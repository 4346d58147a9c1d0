//! Tracks what a cluster still lacks after it was restored from a backup: nodes, images, the data
//! of volumes, and bind-mounted host paths.
//!
//! Each service waits only for the items that it needs. An item stays missing until it arrives, or
//! a user explicitly goes on without it. So no service starts with an empty volume by accident, or
//! with another image of the same name.

use crate::logic::state::{State, apply::CommandOutcome};
use disco_model::{
    base::{digest::Digest, shell},
    cluster::node::NodeState,
    problem::Problem,
    projects::builds::BUILDER,
    services::{
        condition::Reason,
        container::contains,
        docker::is_socket,
        image::{full_name, owner},
        service::ServiceSpec,
    },
    volumes::host_paths::is_system,
};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Missing {
    /// By service, how many nodes must be ready, if more than one. Otherwise all tasks would start
    /// on the first node and stay there.
    #[n(0)]
    pub(super) nodes: BTreeMap<String, u32>,
    /// Pushed images by their full names, with all versions that services may need.
    #[n(1)]
    images: BTreeSet<(String, Digest)>,
    /// The volumes up to this number are the old cluster's. Data that arrives gets a new number.
    #[n(2)]
    last_volume: u64,
    /// The host paths that are not recorded as volumes.
    #[n(3)]
    paths: BTreeSet<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MissingItem<'a> {
    Nodes,
    Image(&'a str),
    Volume(&'a str),
    HostPath(&'a str),
}

impl Missing {
    /// Lists what a cluster that is restored from the state `old` will lack at first. A cluster
    /// backup contains only that state, so it has no nodes, images, volume data or host paths.
    pub(super) fn after_restoring(old: &State) -> Missing {
        Missing {
            nodes: nodes_needed_by_service(old),
            images: images_to_push_again(old),
            // Volumes are numbered in order, so all up to this number belong to the old cluster.
            last_volume: old.volumes.as_ref().map_or(0, |volumes| volumes.last),
            paths: old.unrecorded_paths(),
        }
    }
}

/// Returns the name and digest of each image that was pushed to the `old` cluster, and that its
/// restored services may need. Images from a registry are left out, because they can be pulled.
fn images_to_push_again(old: &State) -> BTreeSet<(String, Digest)> {
    // The old cluster may itself have been in the middle of a restore.
    let mut images = old.missing().map(|missing| missing.images.clone()).unwrap_or_default();
    images.extend(old.pushed_images().map(|(name, image)| (name.to_owned(), image.digest)));
    // Stored project versions and service specs may refer to earlier digests of these names.
    let of_versions = old.images_of_versions().map(|(name, digest)| (full_name(name), *digest));
    images.extend(of_versions.filter(|(name, _)| old.is_pushed(name)));
    images.extend(old.files_of_modules().filter_map(|it| Some((full_name(&it.name), it.digest?))));
    for spec in old.services.values().flat_map(|service| service.specs.values()) {
        images.extend(images_of(spec).filter(|(name, _)| old.is_pushed(name)));
    }
    images
}

/// Returns how many nodes must be ready before each restored service starts, if more than one.
///
/// New nodes arrive in the order n1, n2, … n10, and stand in for the `old` ones. So a service that
/// had tasks on n1 and n3 waits until three nodes are ready.
fn nodes_needed_by_service(old: &State) -> BTreeMap<String, u32> {
    let mut old_nodes: Vec<_> = old.servers().collect();
    // Sort by length first, so that n10 comes after n9.
    old_nodes.sort_by_key(|node| (node.name.len(), &node.name));
    let mut needed = BTreeMap::new();
    // Skip the first node, which a restored cluster has from the start.
    for (position, node) in (1..).zip(old_nodes).skip(1) {
        for task in old.tasks.on(node.id).filter(|task| task.should_run) {
            needed.insert(task.service.clone(), position);
        }
    }
    needed
}

impl<'a> MissingItem<'a> {
    fn of_volume(name: &'a str) -> MissingItem<'a> {
        if name.starts_with('/') { MissingItem::HostPath(name) } else { MissingItem::Volume(name) }
    }

    fn reason_and_name(self) -> (Reason, &'a str) {
        match self {
            MissingItem::Nodes => (Reason::NodesMissing, ""),
            MissingItem::Image(name) => (Reason::ImageMissing, name),
            MissingItem::Volume(name) => (Reason::VolumeMissing, name),
            MissingItem::HostPath(path) => (Reason::PathMissing, path),
        }
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns why the tasks of this spec must not start in a restored cluster, as a code and a
    /// message: something that they need is still missing, or the cluster is a recovery drill from
    /// which the service is excluded. Returns `None` if they may start.
    pub(crate) fn restore_obstacle(
        &self,
        service: &str,
        spec: &ServiceSpec,
    ) -> Option<(Reason, String)> {
        if let Some(explanation) = self.excluded_from_drill(spec) {
            return Some((Reason::Drill, explanation));
        }
        let item = *self.missing_items(service, spec).first()?;
        let (reason, _) = item.reason_and_name();
        Some((reason, self.explain_missing(item)))
    }

    fn missing(&self) -> Option<&Missing> {
        self.origin.as_ref()?.missing.as_deref()
    }

    fn missing_mut(&mut self) -> Option<&mut Missing> {
        self.origin.as_mut()?.missing.as_deref_mut()
    }

    /// Returns what a service with this spec still waits for after a cluster restore: more nodes,
    /// its images, its volumes, and the host paths that contain its bind mounts.
    fn missing_items<'a>(&'a self, service: &str, spec: &'a ServiceSpec) -> Vec<MissingItem<'a>> {
        let Some(missing) = self.missing() else { return Vec::new() };
        let mut items = Vec::new();
        // A service is listed here for as long as it waits for more nodes to join.
        let node_counts_by_service = &missing.nodes;
        if node_counts_by_service.contains_key(service) {
            items.push(MissingItem::Nodes);
        }
        // `missing.images` has the name and digest of each image that has not arrived yet.
        let images = images_of(spec).filter_map(|image| missing.images.get(&image));
        items.extend(images.map(|(name, _digest)| MissingItem::Image(name)));
        // A global service waits for the volumes of all servers, because any node may get one.
        let volumes = spec.stateful_mounts().flat_map(|mount| self.volumes_for(mount));
        let volumes = volumes.map(|(name, _)| name).filter(|name| self.is_volume_missing(name));
        items.extend(volumes.map(MissingItem::of_volume));
        // The paths of a device are not those of a server, even if they have the same names.
        if self.has_devices_for(service, spec) {
            return items;
        }
        for (path, _is_writable) in spec.host_paths() {
            // If `/srv` is missing, a mount of `/srv/data` must wait too. Also search the missing
            // volumes, because a writable bind mount is recorded as a volume named after its path.
            let missing_paths =
                missing.paths.iter().map(String::as_str).chain(self.missing_volumes());
            items.extend(
                missing_paths.filter(|outer| contains(outer, path)).map(MissingItem::HostPath),
            );
        }
        items
    }

    /// Returns a message that names the missing item, and says how to provide it.
    fn explain_missing(&self, item: MissingItem) -> String {
        // `disco apply` itself uploads the images that come from a project's folder, like
        // `./app.tar`, and the image with the build tools. Users push all others by hand.
        let is_uploaded_by_apply = |image: &str| owner(image).is_some() || image == BUILDER;
        let message = match item {
            MissingItem::Nodes => format!(
                "fewer than {} nodes are ready: run `disco restore` again to add the machines of \
                 client.js, or lower the number with `disco scale`",
                self.awaited_nodes()
            ),
            MissingItem::Image(name) if is_uploaded_by_apply(name) => format!(
                "image {name} is missing: run `disco restore` if the backups contain it, or `disco \
                 apply` in the project's folder"
            ),
            MissingItem::Image(name) => format!(
                "the pushed image {name} is missing: run `disco restore` if the backups contain \
                 it; otherwise run `disco image push {name}`, then `disco apply`"
            ),
            MissingItem::Volume(name) => match self.explain_backup(name) {
                Some(status) => format!("volume {name} {status}"),
                None => format!(
                    "volume {name} has no backup: run `disco volume restore {} --from FOLDER`, \
                     or `disco volume rm {}` to start with an empty volume",
                    shell::word(&name),
                    shell::word(&name)
                ),
            },
            MissingItem::HostPath(path) => match self.explain_backup(path) {
                Some(status) => format!("{path} {status}"),
                None if self.is_host_path_written(path) => format!(
                    "{path} was written on an old node, and has no backup: put its files in place, \
                     then run `disco volume accept {}` to continue with them",
                    shell::word(&path)
                ),
                None => format!(
                    "{path} of an old node is missing or empty: put its files in place, or run \
                     `disco volume accept {}` to start without them",
                    shell::word(&path)
                ),
            },
        };
        // A drill is a throwaway cluster for testing backups. There, the suggested commands get
        // a flag that keeps them from acting on the real cluster.
        self.point_commands_at_drill(message)
    }

    /// Explains why the missing volume `name` has not been filled from its backup yet, and what the
    /// user can do. The text continues a sentence that begins with the volume's name. Returns
    /// `None` if the volume has no backup.
    fn explain_backup(&self, name: &str) -> Option<String> {
        if self.is_being_restored_from_backup(name) {
            return Some("is being restored from its backup".into());
        }
        // A volume may have several backup repositories. Use the one with the newest backup.
        let repository = self
            .repositories_of(self.volume(name)?.number)
            .map(|(_, repository)| repository)
            .filter(|repository| repository.newest.is_some())
            .max_by_key(|repository| repository.at_ms())?;
        let is_host_path = name.starts_with('/');

        let is_damaged = repository.damaged_ms.is_some();
        if is_damaged {
            // Suggest a restore into a scratch volume, for which the message uses the name `rest`.
            let next_step = if is_host_path {
                format!(
                    "copy those files to {name} and run `disco volume accept {}`",
                    shell::word(&name)
                )
            } else {
                format!("run `disco volume rename rest {}` to use that data", shell::word(&name))
            };
            return Some(format!(
                "has only damaged backups: run `disco volume restore {} --as rest` to save \
                 what is readable, then {next_step}",
                shell::word(&name)
            ));
        }
        let last_error = &repository.problem;
        if last_error.is_empty() {
            return Some("has not been restored from its backup yet: run `disco restore`".into());
        }
        let verb = if is_host_path { "accept" } else { "rm" };
        Some(format!(
            "could not be restored from its backup: {last_error}; if the backup is lost for good, \
             run `disco volume {verb} {}` to continue without it",
            shell::word(&name)
        ))
    }

    fn is_being_restored_from_backup(&self, name: &str) -> bool {
        self.trashed_volumes()
            .any(|new| new.name == name && new.restore_source.is_some() && !new.is_expired)
    }

    /// How many nodes the restored cluster waits for; 0 once they have been ready.
    pub(crate) fn awaited_nodes(&self) -> u32 {
        self.origin.as_ref().map_or(0, |origin| origin.awaited_nodes)
    }

    /// After a cluster restore, services wait until enough nodes are ready, so that their tasks do
    /// not all start on the first node. This function ends the waits that are now satisfied. It
    /// also limits them to `desired_nodes`, because a user who scales down does not want to wait
    /// for more.
    pub(in crate::logic::state) fn cap_awaited_nodes(&mut self, desired_nodes: u32) {
        let ready = self.servers().filter(|node| node.state == NodeState::Ready).count() as u32;
        let Some(origin) = &mut self.origin else { return };
        let awaited = desired_nodes.min(origin.awaited_nodes);
        origin.awaited_nodes = if awaited > ready { awaited } else { 0 };
        if let Some(missing) = &mut origin.missing {
            missing.nodes.retain(|_, needed| awaited.min(*needed) > ready);
        }
    }

    /// Returns a message if `service` cannot go back to its earlier `spec`, because the restored
    /// cluster lacks an image or uploaded files that only this spec needs. Backups leave those out.
    pub(in crate::logic::state) fn lost_content(
        &self,
        service: &str,
        spec: &ServiceSpec,
    ) -> Option<String> {
        let missing = self.missing()?;
        let current = self.services.get(service).map(|service| service.spec());
        let is_needed_now =
            |image: &_| current.into_iter().flat_map(images_of).any(|it| it == *image);
        let (name, _) = images_of(spec)
            .find(|image| missing.images.contains(image) && !is_needed_now(image))?;
        Some(format!(
            "service `{service}` needs an earlier upload of {}, which was not in the cluster's \
             backup; run `disco apply` in a checkout of that version instead",
            name.trim_end_matches(":files")
        ))
    }

    /// Removes an image from the list of what a restored cluster lacks: the version with this
    /// `digest`, or all versions if `digest` is `None`. Returns whether anything was removed.
    pub(in crate::logic::state) fn remove_missing_image(
        &mut self,
        name: &str,
        digest: Option<Digest>,
    ) -> bool {
        let Some(missing) = self.missing_mut() else { return false };
        let before = missing.images.len();
        missing.images.retain(|(missing_name, version)| {
            missing_name != name || digest.is_some_and(|digest| digest != *version)
        });
        missing.images.len() < before
    }

    pub(in crate::logic::state) fn is_volume_missing(&self, name: &str) -> bool {
        let Some(missing) = self.missing() else { return false };
        self.volume(name).is_some_and(|volume| {
            volume.number <= missing.last_volume && !self.is_on_device(volume)
        })
    }

    fn missing_volumes(&self) -> impl Iterator<Item = &str> {
        self.volumes().map(|(name, _)| name).filter(|name| self.is_volume_missing(name))
    }

    fn is_host_path_written(&self, path: &str) -> bool {
        let mut mounts = self.specs_in_use().flat_map(|(_, spec)| spec.host_paths());
        self.volume(path).is_some() || mounts.any(|mount| mount == (path, true))
    }

    /// Stops waiting for a missing host path, and accepts its current content, for `disco volume
    /// accept`. Returns `None` if `name` is not missing.
    ///
    /// A missing named volume is refused, and so is a path whose backup is being restored right
    /// now.
    pub(in crate::logic::state) fn accept_missing(&mut self, name: &str) -> Option<CommandOutcome> {
        let was_listed_path = self.missing_mut()?.paths.remove(name);
        if was_listed_path {
            return Some(CommandOutcome::Done);
        }
        if !self.is_volume_missing(name) {
            return None;
        }
        let is_host_path = name.starts_with('/');
        if !is_host_path || self.is_being_restored_from_backup(name) {
            return Some(self.refuse_missing(name));
        }
        // The path is recorded as a volume of an old node. Dropping that record ends the wait.
        let even_if_used = true;
        Some(self.volume_remove(name, even_if_used))
    }

    pub(in crate::logic::state) fn refuse_missing(&self, volume: &str) -> CommandOutcome {
        let explanation = self.explain_missing(MissingItem::of_volume(volume));
        CommandOutcome::refused("stale", explanation)
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns a problem for each item that the restored cluster still lacks. Images and folders
    /// that no service uses are omitted.
    pub(crate) fn restore_problems(&self) -> Vec<Problem> {
        if self.missing().is_none() {
            return Vec::new();
        }
        let mut waiting_services: BTreeMap<MissingItem, BTreeSet<&str>> = BTreeMap::new();
        // Missing nodes and named volumes are listed even if no service waits for them. A volume
        // whose name starts with `/` is a host path.
        if self.awaited_nodes() > 0 {
            waiting_services.entry(MissingItem::Nodes).or_default();
        }
        for name in self.missing_volumes().filter(|name| !name.starts_with('/')) {
            waiting_services.entry(MissingItem::Volume(name)).or_default();
        }
        for (service, spec) in self.specs_in_use() {
            for item in self.missing_items(&service.name, spec) {
                waiting_services.entry(item).or_default().insert(&service.name);
            }
        }
        let problem = |(item, services): (MissingItem, BTreeSet<&str>)| {
            let (reason, name) = item.reason_and_name();
            Problem::Restoring {
                reason: reason.as_str().into(),
                name: name.into(),
                services: services.into_iter().map(str::to_owned).collect(),
                why: self.explain_missing(item),
            }
        };
        waiting_services.into_iter().map(problem).collect()
    }

    /// The host paths in use that are not recorded as volumes, and so are in no backup.
    pub fn unrecorded_paths(&self) -> BTreeSet<String> {
        self.specs_in_use()
            // A device keeps its own files through a restore.
            .filter(|(service, spec)| !self.has_devices_for(&service.name, spec))
            .flat_map(|(_, spec)| spec.host_paths())
            .filter(|(path, _)| !exists_on_every_machine(path) && self.volume(path).is_none())
            .map(|(path, _)| path.to_owned())
            .collect()
    }

    /// The full names that were pushed to the old cluster, and not to this one yet.
    pub(crate) fn missing_image_names(&self) -> BTreeSet<String> {
        let all = self.missing().into_iter().flat_map(|missing| &missing.images);
        all.filter(|(name, _)| !self.is_pushed(name)).map(|(name, _)| name.clone()).collect()
    }

    /// The missing paths that services only read. They leave the list as soon as they have files.
    /// A program that writes must not start while a person is still copying its data.
    pub(crate) fn awaited_paths(&self) -> impl Iterator<Item = &str> {
        let all = self.missing().into_iter().flat_map(|missing| &missing.paths);
        all.map(String::as_str).filter(|path| {
            let mut mounts = self.specs_in_use().flat_map(|(_, spec)| spec.host_paths());
            mounts.any(|(inner, _)| contains(path, inner)) && !self.is_host_path_written(path)
        })
    }
}

/// Whether any new machine has this path anyway, like `/tmp` or a system folder, so that a restored
/// cluster need not wait for it.
pub(super) fn exists_on_every_machine(path: &str) -> bool {
    let is_on_removable_disk = contains("/run/media", path);
    let is_system_path = is_system(path) && !is_on_removable_disk;
    ["/", "/tmp"].contains(&path) || is_system_path || is_socket(path)
}

/// The image of a spec and those with its uploaded files, by their full names.
fn images_of(spec: &ServiceSpec) -> impl Iterator<Item = (String, Digest)> {
    spec.container
        .iter()
        .flat_map(|container| container.file_images().chain([container.image.clone()]))
        .filter_map(|image| Some((full_name(&image.name), image.digest?)))
}
