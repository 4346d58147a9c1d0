//! The volumes of devices: which data may come to a device, and what stays when it is removed.
//!
//! A device is often off, so its volumes never fail over. It may be stolen, so it gets no data that
//! its services do not need.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, cluster::join::name_with_id_suffix},
};
use disco_model::{
    base::{ids::NodeId, per_node},
    cluster::node::NodeRecord,
    projects::{
        project::ProjectName,
        script::{Declaration, ModuleSet},
    },
    services::{
        container::{Mount, MountContent},
        service::{Replicas, ServiceSpec},
    },
    volumes::{image_volumes, volume::VolumeRecord},
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether the volume is on a device, or was on one that has been removed.
    pub fn is_on_device(&self, volume: &VolumeRecord) -> bool {
        volume.removed_device.is_some() || self.is_device(volume.node)
    }

    /// Whether the options `on_loss` and `mirrors` apply to the volume `name`. They do not on a
    /// device, nor to a per-node volume, which is of no use on another node.
    pub(crate) fn may_fail_over(&self, name: &str) -> bool {
        !per_node::is_per_node(name) && !self.volume(name).is_some_and(|it| self.is_on_device(it))
    }

    /// Like [`State::may_fail_over`], for all volumes of a service that may not be deployed yet.
    pub(crate) fn may_fail_over_with(&self, service: &str, spec: &ServiceSpec) -> bool {
        !spec.has_per_node_volumes() && !self.has_devices_for(service, spec)
    }

    /// Returns after how long a silence of its node `on_loss` restores the volume `name`.
    pub(crate) fn on_loss_ms(&self, name: &str) -> Option<u64> {
        let declared_ms = self.volume_backup_options(name).restore_after_ms?;
        self.may_fail_over(name).then_some(declared_ms)
    }

    /// Checks that data may come to `node` as the volume `name`. `source` is the volume from which
    /// it comes, if there is one.
    ///
    /// # Errors
    /// The name is that of another node's volume, or `node` is a device that does not need the
    /// data.
    pub(in crate::logic::state) fn check_may_receive(
        &self,
        name: &str,
        node: NodeId,
        source: Option<&VolumeRecord>,
    ) -> Result<(), CommandOutcome> {
        self.check_is_node_of_name(name, node)?;
        let Some(device) = self.nodes.get(&node).filter(|node| node.is_device()) else {
            return Ok(());
        };
        let users = || {
            let services = self.services.values();
            services.filter(|service| self.mounts_on(service.spec(), node, name))
        };
        let is_needed = users().any(|user| self.may_run(device, &user.name, user.spec()));
        // A device's data may also come to a device while its services are down.
        let is_of_devices = source.is_some_and(|source| {
            source.node == node || (self.is_on_device(source) && users().next().is_none())
        });
        if is_needed || is_of_devices {
            return Ok(());
        }
        let reason = format!(
            "{} is a device, and no service that may run there uses the volume {name}; deploy \
             such a service first, or choose another node",
            device.name
        );
        Err(CommandOutcome::refused("invalid", reason))
    }

    /// Keeps the records of the volumes of a `device` that has just been removed, so that their
    /// backups stay, and their services do not begin empty elsewhere. A per-node volume without a
    /// backup has neither use, and is forgotten.
    pub(in crate::logic::state) fn keep_volumes_of_removed(&mut self, device: &NodeRecord) {
        let names: Vec<String> = self.volumes_on(device.id).map(str::to_owned).collect();
        for name in names {
            let Some(number) = self.volume(&name).map(|volume| volume.number) else { continue };
            let mut has_backup = false;
            for repository in Vec::from_iter(self.repositories_of(number).map(|(it, _)| it)) {
                let Some(repository) = self.repository_mut(repository) else { continue };
                repository.is_due = false;
                repository.is_obsolete = repository.newest.is_none();
                has_backup |= repository.newest.is_some();
            }
            let by_name = &mut self.volumes.get_or_insert_default().by_name;
            if per_node::is_per_node(&name) && !has_backup {
                by_name.remove(&name);
            } else if let Some(volume) = by_name.get_mut(&name) {
                volume.removed_device = Some(device.name.clone());
            }
        }

        // The replacement usually gets the same name, and must not inherit these volumes with it.
        if !device.name.ends_with(&name_with_id_suffix("", device.id)) {
            self.rename_per_node_volumes(
                &device.name,
                &name_with_id_suffix(&device.name, device.id),
            );
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Gives each global service on devices a volume for each `VOLUME` of its image. On servers,
    /// such a service is usually an agent, whose tasks must not tie data to each machine.
    pub(in crate::logic::state) fn add_image_volumes_on_devices(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        declaration: &mut Declaration,
    ) {
        if version.feature_level < Some(levels::DEVICES) {
            return;
        }
        let is_concerned = |(name, spec): &(&String, &ServiceSpec)| {
            spec.replicas == Replicas::EveryNode && self.expects_devices_for(name, spec)
        };
        let concerned = declaration.services.iter().filter(is_concerned);
        let mut names: Vec<String> = concerned.map(|(name, _)| name.clone()).collect();
        // A service also gets the volumes of those in its `volumes_from`, so these come first.
        names.sort_by_key(|name| mount_sources(&declaration.services[name]).count());

        for name in names {
            let sources = mount_sources(&declaration.services[&name]);
            let inherited: Vec<Mount> =
                sources
                    .filter_map(|(source, read_only)| {
                        let source = declaration.services.get(&project.full_name(source))?;
                        let mounts = source.container.as_ref()?.mounts.iter();
                        let anonymous =
                            mounts.filter(|it| it.initial_content == Some(MountContent::FromImage));
                        Some(anonymous.map(move |it| {
                            Mount::new(it.source.clone(), it.path.clone(), read_only)
                        }))
                    })
                    .flatten()
                    .collect();
            let spec = declaration.services.get_mut(&name);
            let Some(container) = spec.and_then(|spec| spec.container.as_mut()) else { continue };
            for mount in inherited {
                if container.mounts.iter().all(|own| own.path != mount.path) {
                    container.mounts.push(mount);
                }
            }
            image_volumes::add_anonymous_volumes(container, |path| {
                let volume = image_volumes::volume_name(&project.short_name(&name), path);
                per_node::pattern(&project.full_name(&volume))
            });
        }
    }
}

/// Returns the services in the spec's `volumes_from`, each with whether its mounts are read-only.
fn mount_sources(spec: &ServiceSpec) -> impl Iterator<Item = (&str, bool)> {
    let sources = spec.container.iter().flat_map(|it| it.volumes_from.iter().flatten());
    sources.map(|source| (source.service.as_str(), source.read_only))
}
