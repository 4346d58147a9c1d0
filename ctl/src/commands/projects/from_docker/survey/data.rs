//! Pairs the volumes and folders of a service with those of its Docker container, to plan the move
//! of a Compose stack from Docker to the cluster, or back. The data of each pair is copied, or used
//! where it is.
//!
//! A difference is anything that would change what a service sees. The user must accept each one.

use super::{COMPOSE_CREATE_HINT, Options, PINNING_VOLUME_TARGET, Survey, file_of};
use crate::{
    cluster::taken_over::{CopiedVolume, DeclaredMount, TakenService, list, mounts, portable},
    commands::projects::from_docker::{
        deployed::{Deployed, UploadVolume},
        inventory::{Container, Origin, PathContent, is_plain, label, text},
    },
};
use disco_compose::full_name;
use disco_model::{services::container::contains, volumes::image_volumes};
use serde_json::{Map, Value};
use std::path::Path;

impl<'a> Survey<'a> {
    /// Pairs each mount of `container` with the mount of service `name` at the same path, and
    /// records the volumes to copy and the folders to reuse. Reports a difference wherever the two
    /// would see different files. `image` is the container's image, and extra mounts go into
    /// `service`.
    pub(super) fn add_mounts(
        &mut self,
        name: &str,
        options: &Options,
        container: &'a Container,
        image: &Value,
        service: &mut TakenService,
    ) {
        let docker_mounts = self.docker.mounts(container);
        for (&target, &origin) in &docker_mounts {
            let declared = mounts(options).find(|mount| mount.target == target);

            // A mount from `volumes_from` is handled with the service that declares it.
            let is_borrowed = options.contains_key("volumes_from")
                && self.groups.iter().flatten().any(|other| {
                    other.label("service") != container.label("service")
                        && self.docker.mounts(other).get(target) == Some(&origin)
                });
            let has_one_task = options.get("replicas").is_none_or(|replicas| replicas == 1);

            // Check that the service and the container would see the same files at this target.
            let is_matched = match (origin, declared) {
                _ if !origin.may_have_data() => true,
                (Origin::BindMount(path), Some(DeclaredMount { source, is_writable, .. }))
                    if is_path(source) =>
                {
                    self.writable_paths.extend(is_writable.then_some(path));
                    let source = source.strip_suffix(container.subpath(target)).unwrap_or(source);
                    self.add_folder(source, path, name, target)
                }
                (Origin::Volume(volume), Some(DeclaredMount { source, .. }))
                    if !is_path(source) =>
                {
                    self.add_volume(source, volume, name, target)
                        && Path::new(subpath(options, target))
                            == Path::new(container.subpath(target))
                }
                (_, None) if is_borrowed => true,
                (Origin::BindMount(_), None) => file_of(options, target).is_some(),
                (Origin::Volume(volume), None) if has_one_task && is_of_image(image, target) => {
                    let image_volume = image_volumes::volume_name(name, target);
                    // Unlike Docker, a node makes no volume for a `VOLUME` below another mount.
                    if docker_mounts.keys().any(|outer| *outer != target && contains(outer, target))
                    {
                        service.mounts.push(format!("{image_volume}:{target}"));
                    }
                    self.add_volume(&image_volume, volume, name, target)
                }
                _ => false,
            };

            if !is_matched {
                let (Origin::Volume(from) | Origin::BindMount(from)) = origin;
                let container = container.name();
                let difference = match (self.deployed_if_moving_back(), declared) {
                    (None, _) => {
                        format!("{container} has {from} at {target}, which {name} would not get")
                    }
                    (Some(_), declared) => format!(
                        "{container} has {from} at {target}, where {name} has {}; {COMPOSE_CREATE_HINT}",
                        declared.map_or("no mount", |mount| mount.source)
                    ),
                };
                self.differences.add("data", difference);
            }
        }

        if self.deployed_if_moving_back().is_some() {
            self.report_gained_mounts(options, container, |target| {
                docker_mounts.contains_key(target)
            });
        }
    }

    /// For a move back to Docker, reports the mounts that were added to the service while it ran in
    /// the cluster, and which its old `container` therefore lacks.
    ///
    /// `container_mounts(path)` returns whether the container has a mount at `path`.
    fn report_gained_mounts(
        &mut self,
        options: &Options,
        container: &Container,
        container_mounts: impl Fn(&str) -> bool,
    ) {
        let gained = mounts(options).filter(|mount| !container_mounts(mount.target));
        for DeclaredMount { source, target, .. } in gained {
            // Ignore the empty volume that Disco adds to keep a service on one node. Also ignore
            // system paths, which hold no data. A volume's name is never a system path, so it
            // passes that test.
            if target != PINNING_VOLUME_TARGET && Origin::BindMount(source).may_have_data() {
                let difference = format!(
                    "{} lacks {source} at {target}; {COMPOSE_CREATE_HINT}",
                    container.name()
                );
                self.differences.add("data", difference);
            }
        }
    }

    /// Pairs a bind mount of `service` with the bind mount of its Docker container. For
    /// `./site:/srv`, `source` is `./site` and `target` is `/srv`. `path` is the host folder that
    /// the container mounts there, like `/home/alice/shop/site`.
    ///
    /// Returns false if the service and the container would see different folders, or if `source`
    /// is already paired with another `path`.
    fn add_folder(&mut self, source: &str, path: &str, service: &str, target: &str) -> bool {
        // The plan that the user confirms gets the line "folder PATH", followed by this text.
        let mut outcome = "is used where it is".to_owned();

        // When moving back to Docker, find out where the service has had these files.
        if let Some(deployed) = self.deployed_if_moving_back() {
            if let Some(volume) = deployed.volumes_of_uploaded_paths.get(source) {
                // The files were uploaded into a volume, so that the service could write to them.
                // Copy that volume back to `path`.
                return self.pair_volume_with_bind_mount(volume, path, service, target);
            } else if source.starts_with('.') {
                // The files were uploaded without a volume, so they hold no data of the service.
                // Nothing is copied back.
                outcome += &format!(", and may differ from the uploaded {source}");
                if !self.docker.content(path).has_files() {
                    self.report_missing_path(path);
                }
            } else if Path::new(source) != Path::new(path) {
                // The service mounts an absolute path, but not the same one as Docker's container.
                return false;
            }
        }
        self.lines.insert((format!("folder {path}"), outcome));

        // Record which host folder `source` stands for. `portable` replaces the home folder in
        // `source` with `~`, so that the record also fits other users' checkouts.
        let recorded_path = self.record.folders.entry(portable(source)).or_insert(path.into());
        *recorded_path == path
    }

    /// For a move back to Docker, plans to copy a cluster `volume` into a host folder.
    ///
    /// Suppose that the user added the mount `./data:/var/data` while the stack ran in the cluster.
    /// Disco keeps that data in a volume. Docker's container instead mounts the host folder `path`,
    /// like `/app/data`, at `target`, here `/var/data`. So the data must be copied to that folder.
    ///
    /// Returns false if `path` cannot be the destination of this volume, which the caller must
    /// report. If the copy is possible but unsafe, this function reports that itself, and returns
    /// true.
    fn pair_volume_with_bind_mount(
        &mut self,
        volume: &UploadVolume,
        path: &str,
        service: &str,
        target: &str,
    ) -> bool {
        // The whole volume is copied. If the service mounts only its subfolder `db`, and the
        // container mounts `/app/data/db`, the destination is `/app/data`.
        let destination = match &*volume.subpath {
            "" => Some(path),
            subpath => path.strip_suffix(&format!("/{subpath}")),
        };
        let Some(destination) = destination else { return false };

        // They correspond, but the copy may be unsafe. That gets a report of its own.
        if let Some(reason) = self.reason_not_to_overwrite(destination, volume) {
            self.differences.add("data", reason);
            return true;
        }
        self.pair(&volume.name, destination, service, target)
    }

    /// Returns why `volume` must not be copied over the host path `destination`, or `None` if it
    /// may.
    fn reason_not_to_overwrite(&self, destination: &str, volume: &UploadVolume) -> Option<String> {
        // The copy replaces everything at the destination, so that must not contain another mount
        // or a Compose project's folder.
        let all_mounts = self.stack.services.iter().flat_map(|(_, options)| mounts(options));
        let mount_sources = all_mounts.map(|mount| mount.source);
        let project_folders =
            self.docker.containers.iter().map(|container| container.label("project.working_dir"));
        let mut protected_paths = mount_sources.chain(project_folders);
        if let Some(path) = protected_paths.find(|path| contains(destination, path)) {
            return Some(format!("{destination} is not replaced, because it contains {path}"));
        }

        // A volume that holds a single mounted file can only replace a file, and any other a
        // folder.
        let is_destination_file = self.docker.content(destination) == PathContent::File;
        if volume.is_file != is_destination_file {
            let kind = if volume.is_file { "file" } else { "folder" };
            return Some(format!(
                "{destination} must be a {kind} on Docker's machine, even an empty one"
            ));
        }
        None
    }

    /// Pairs a volume with Docker's volume. Returns false if either is already paired with another,
    /// or if Docker's volume is not on its own disk.
    fn add_volume(&mut self, name: &str, in_docker: &str, service: &str, target: &str) -> bool {
        if !self.docker.volume(in_docker).is_some_and(is_plain) {
            let what = format!("{in_docker} is not on Docker's own disk, so it is not copied");
            self.differences.add("data", what);
            return false;
        }
        self.pair(name, in_docker, service, target)
    }

    /// Records that two volumes hold the same data. Returns false if either is already paired with
    /// another.
    fn pair(&mut self, name: &str, in_docker: &str, service: &str, target: &str) -> bool {
        let volumes = &mut self.record.volumes;
        if let Some(known) = volumes.iter().find(|it| it.name == name || it.in_docker == in_docker)
        {
            return known.name == name && known.in_docker == in_docker;
        }
        let [name, in_docker, service, target] = [name, in_docker, service, target].map(Into::into);
        volumes.push(CopiedVolume { name, in_docker, service, target });
        true
    }

    /// Plans the mounts of service `name` when Docker has no container that shows where their data
    /// is, as after `docker compose down`.
    ///
    /// A named volume is paired with Docker's volume of the same name, if there is one. For a bind
    /// mount, this only reports data that may be left behind.
    pub(super) fn add_mounts_without_container(&mut self, name: &str, options: &Options) {
        // This is the stack as the cluster runs it, or `None` when moving to the cluster.
        let deployed = self.deployed_if_moving_back();
        for DeclaredMount { source, target, is_writable } in mounts(options) {
            // Disco may have added an empty volume to keep the service on one node. It has no data
            // to move.
            if target == PINNING_VOLUME_TARGET {
                continue;
            }

            // When moving back, a path like `./data` may have its files in a volume of the cluster.
            let volume_for_path =
                deployed.and_then(|deployed| deployed.volumes_of_uploaded_paths.get(source));
            if let Some(volume) = volume_for_path {
                if !self.is_volume_paired(&volume.name) {
                    self.differences.add("data", format!("Docker would not get {source}"));
                }
            } else if is_path(source) {
                // This is a bind mount. Report it if we cannot tell which folder of Docker's
                // machine it means, because that folder may have data.
                if is_writable {
                    self.report_unknown_host_path(source, name);
                }
            } else if !self.is_volume_paired(source) {
                self.pair_volume_by_name(source, name, target);
            }
        }
    }

    /// Returns whether the cluster's volume `name` has a counterpart in Docker yet.
    fn is_volume_paired(&self, name: &str) -> bool {
        self.record.volumes.iter().any(|volume| volume.name == name)
    }

    /// Reports a problem if we cannot tell which folder on Docker's machine the bind mount `source`
    /// means. Normally the container of `service` shows that, so call this only if there is no
    /// container.
    ///
    /// On a remote server, `./data` depends on where Compose was run, and `~/data` on who ran it.
    fn report_unknown_host_path(&mut self, source: &str, service: &str) {
        // The folder is known if Docker runs on this machine, or if the move has already recorded
        // it.
        let is_docker_on_this_machine = self.record.is_local;
        if is_docker_on_this_machine || self.record.folder_for(source).is_some() {
            return;
        }

        // Only an absolute path means the same on the server. A path in the user's home does not,
        // so `portable` first turns `/home/ann/data` back into `~/data`.
        let source = portable(source);
        if !source.starts_with('/') {
            let difference = format!(
                "no container shows where the server has {source} of {service}; `docker compose \
                 create` there makes one"
            );
            self.differences.add("data", difference);
        }
    }

    /// Pairs the cluster's volume `name`, which `service` mounts at `target`, with Docker's volume
    /// of the same name. If that is not possible, tells the user that no data is copied.
    fn pair_volume_by_name(&mut self, name: &str, service: &str, target: &str) {
        let docker_volume = self.docker.volumes.iter().find(|volume| {
            let is_declared_by_stack = label(volume, "project") == self.record.docker_project
                && full_name(&self.stack.name, label(volume, "volume")) == name;

            // The cluster's name for a volume has a dash wherever Docker's has a dot.
            is_declared_by_stack || text(&volume["Name"]).replace('.', "-") == name
        });
        if let Some(docker_volume) = docker_volume {
            let is_paired = self.add_volume(name, text(&docker_volume["Name"]), service, target);
            if is_paired {
                return;
            }
        }

        // No volume was paired. What that means depends on the direction of the move.
        let Some(deployed) = self.deployed_if_moving_back() else {
            // The stack moves to the cluster, and Docker has nothing to copy. Tell the user in the
            // plan, but do not block the move.
            self.lines.insert((format!("volume {name}"), "gets nothing from Docker".into()));
            return;
        };

        // The stack moves back to Docker, so an existing volume's data would be left behind.
        if deployed.volume(name).is_some() {
            self.differences.add("data", format!("Docker would not get volume {name}"));
        }
    }

    /// When moving back to Docker, also copies back the volumes that the cluster's services have
    /// stopped using. Docker may have another container that still mounts such a volume, and needs
    /// its newest data.
    ///
    /// `copied` lists the volumes that the earlier move has copied from Docker to the cluster.
    pub(super) fn add_volumes_no_longer_mounted(
        &mut self,
        deployed: &Deployed,
        copied: Vec<CopiedVolume>,
    ) {
        for earlier in copied {
            let Some(volume) = deployed.volume(&earlier.name) else { continue };

            // A volume that a service still mounts has been paired already.
            let is_paired = self
                .record
                .volumes
                .iter()
                .any(|paired| deployed.volume(&paired.name) == Some(volume));
            // Docker's volume must still exist, and be "plain": stored in Docker's own folder,
            // rather than on NFS or other storage that further machines may write to.
            if !is_paired && self.docker.volume(&earlier.in_docker).is_some_and(is_plain) {
                self.pair(&earlier.name, &earlier.in_docker, &earlier.service, &earlier.target);
            }
        }
    }

    /// Reports the container's bind mounts whose paths are missing, where Docker would create empty
    /// folders.
    pub(super) fn report_missing_host_paths(&mut self, container: &Container) {
        for origin in self.docker.mounts(container).into_values() {
            if let Origin::BindMount(path) = origin
                && origin.may_have_data()
                && self.docker.content(path) == PathContent::Missing
                && self.record.volumes.iter().all(|it| !contains(&it.in_docker, path))
            {
                self.report_missing_path(path);
            }
        }
    }

    fn report_missing_path(&mut self, path: &str) {
        self.differences.add("data", format!("Docker's machine lacks {path}; put it there"));
    }
}

/// Returns the volume's subfolder that `options` mount at `target`, or "" for the whole volume.
fn subpath<'a>(options: &'a Options, target: &str) -> &'a str {
    let mut all = list(options.get("volumes")).iter().map(text);
    let mount = all.find(|mount| mount.split(':').nth(1) == Some(target)).unwrap_or_default();
    mount.split([':', ',']).find_map(|flag| flag.strip_prefix("subpath=")).unwrap_or_default()
}

/// Returns whether `image`, the output of `docker inspect`, declares `target` as a `VOLUME`.
fn is_of_image(image: &Value, target: &str) -> bool {
    let declared = image["Config"]["Volumes"].as_object().into_iter().flat_map(Map::keys);
    image_volumes::plain(&Vec::from_iter(declared.cloned())).iter().any(|path| path == target)
}

fn is_path(source: &str) -> bool {
    source.starts_with(['.', '/'])
}
