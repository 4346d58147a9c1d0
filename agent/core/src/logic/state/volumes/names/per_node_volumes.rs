//! Finds the volumes for which the mounts of a global service stand (`model::base::per_node`).
//!
//! No record has the name `buffer@*`, so the rules that tie a service to the node of its volume do
//! not see it. Whatever concerns one task first asks for the spec as it is on the task's node.

use crate::logic::state::{State, apply::CommandOutcome};
use disco_model::{
    base::{ids::NodeId, per_node, shell},
    cluster::node::NodeRecord,
    projects::script::Declaration,
    services::{service::ServiceSpec, task::TaskRecord},
    volumes::volume::VolumeRecord,
};
use std::{borrow::Cow, ops::Bound};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns `spec` with the names of the volumes that it mounts on `node`.
    pub(crate) fn spec_on<'a>(&self, spec: &'a ServiceSpec, node: NodeId) -> Cow<'a, ServiceSpec> {
        let mut spec = Cow::Borrowed(spec);
        if spec.has_per_node_volumes()
            && let Some(node) = self.nodes.get(&node)
        {
            for name in spec.to_mut().volume_names_mut().filter(|it| per_node::is_pattern(it)) {
                *name = per_node::name_on(name, &node.name);
            }
        }
        spec
    }

    /// Returns the spec of `task`, with the names of the volumes on its node.
    pub(crate) fn spec_on_node_of<'a>(
        &'a self,
        task: &'a TaskRecord,
    ) -> Option<Cow<'a, ServiceSpec>> {
        Some(self.spec_on(self.spec_of(task)?, task.node))
    }

    /// Whether a task of `spec` on `node` mounts `volume`.
    pub(crate) fn mounts_on(&self, spec: &ServiceSpec, node: NodeId, volume: &str) -> bool {
        let is_of_node =
            || self.nodes.get(&node).is_some_and(|node| per_node::belongs_to(volume, &node.name));
        spec.stateful_mounts()
            .any(|mount| mount == volume || (per_node::covers(mount, volume) && is_of_node()))
    }

    /// Returns the existing volumes for which the name `mount` in a spec stands.
    pub(crate) fn volumes_for<'a>(
        &'a self,
        mount: &str,
    ) -> impl Iterator<Item = (&'a str, &'a VolumeRecord)> {
        let first = if per_node::is_pattern(mount) { mount.trim_end_matches('*') } else { mount };
        let range = (Bound::Included(first), Bound::Unbounded);
        self.volumes
            .iter()
            .flat_map(move |volumes| volumes.by_name.range::<str, _>(range))
            .take_while(move |(name, _)| per_node::covers(mount, name))
            .map(|(name, volume)| (name.as_str(), volume))
    }

    /// Returns the node to which the per-node volume `name` belongs.
    pub(super) fn node_of_name(&self, name: &str) -> Option<&NodeRecord> {
        self.nodes.servers_and_devices().find(|node| per_node::belongs_to(name, &node.name))
    }

    /// Refuses to put the volume `name` on `node` if it is the per-node volume of another node.
    pub(in crate::logic::state) fn check_is_node_of_name(
        &self,
        name: &str,
        node: NodeId,
    ) -> Result<(), CommandOutcome> {
        let owner = self.node_of_name(name);
        let Some(owner) = owner.filter(|owner| owner.id != node) else { return Ok(()) };
        let reason = format!(
            "volume {name} belongs to the node {}; `disco volume restore {} --as NAME` makes a \
             copy, and `disco node restore {} --to NODE` brings it to a replacement",
            owner.name,
            shell::word(&name),
            shell::word(&owner.name)
        );
        Err(CommandOutcome::refused("invalid", reason))
    }

    /// Checks that the services of `declaration` agree on which volumes exist on each node.
    pub(super) fn check_per_node_use(&self, declaration: &Declaration) -> Result<(), String> {
        for (service, spec) in &declaration.services {
            for mount in spec.stateful_mounts().filter(|mount| per_node::is_pattern(mount)) {
                let name = per_node::declared_name(mount);
                let mut others = declaration.services.iter();
                if let Some((other, _)) = others.find(|(_, it)| super::mounts(it, name)) {
                    return Err(format!(
                        "service `{service}` is global, so each node has its own volume {name}, \
                         but `{other}` needs one for the whole cluster: make both services \
                         global, or give them different volumes"
                    ));
                }
                if declaration.backups.as_ref().is_some_and(|it| it.disks.contains_key(name)) {
                    return Err(format!(
                        "service `{service}` is global, so its volume {name} cannot have a `disk`"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that no volume of `spec` would begin empty because its service becomes global, or
    /// ceases to be.
    pub(in crate::logic::state) fn check_change_of_mode(
        &self,
        spec: &ServiceSpec,
    ) -> Result<(), String> {
        let has_data = |(_, volume): &(&str, &VolumeRecord)| volume.is_filled.is_some();
        for mount in spec.stateful_mounts().filter(|mount| !mount.starts_with('/')) {
            if self.volumes_for(mount).next().is_some() {
                continue;
            }
            let declared = per_node::declared_name(mount);
            let is_global = per_node::is_pattern(mount);
            let other_name = match is_global {
                true => self.renamed_to(declared).unwrap_or(declared).to_owned(),
                false => per_node::pattern(mount),
            };
            let Some((old, volume)) = self.volumes_for(&other_name).find(has_data) else {
                continue;
            };

            let node = self.nodes.get(&volume.node).map_or("NODE", |node| node.name.as_str());
            let (what, new) = match is_global {
                true => ("on each node", per_node::name_on(mount, node)),
                false => ("for the whole cluster", mount.to_owned()),
            };
            let new = shell::word(&new);
            return Err(format!(
                "a new volume {declared} {what} would begin empty, although volume {old} has \
                 data: to use that data, run `disco volume rename {} {new}`; to begin empty, run \
                 `disco volume create {new}`",
                shell::word(&old)
            ));
        }
        Ok(())
    }

    /// Gives a node another name. Its per-node volumes follow.
    pub(in crate::logic::state) fn rename_node(&mut self, id: NodeId, name: String) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.name != name) else { return };
        let old_name = std::mem::replace(&mut node.name, name.clone());
        self.rename_per_node_volumes(&old_name, &name);
    }

    /// Renames each volume `NAME@from` to `NAME@to`, with its trash and its backups.
    pub(in crate::logic::state) fn rename_per_node_volumes(&mut self, from: &str, to: &str) {
        let Some(volumes) = &self.volumes else { return };
        // An earlier node named `to` may have left volumes or backups, which are not this node's.
        let backed_up = volumes.repositories.values().map(|it| it.volume_name());
        let mut names = volumes.by_name.keys().map(String::as_str).chain(backed_up);
        if names.any(|name| per_node::belongs_to(name, to)) {
            let aside = format!("{to}-{}", volumes.last);
            self.rename_per_node_volumes(to, &aside);
        }

        let rename = |name: &mut String| {
            if per_node::belongs_to(name, from) {
                *name = per_node::name_on(name, to);
            }
        };
        let volumes = self.volumes.get_or_insert_default();
        let renamed = volumes.by_name.extract_if(.., |name, _| per_node::belongs_to(name, from));
        let renamed: Vec<_> =
            renamed.map(|(name, it)| (per_node::name_on(&name, to), it)).collect();
        volumes.by_name.extend(renamed);
        let records = volumes.by_name.values_mut();
        records.flat_map(|volume| volume.former_names.iter_mut().flatten()).for_each(rename);
        volumes.trashed.values_mut().for_each(|old| rename(&mut old.name));
        for repository in volumes.repositories.values_mut() {
            if per_node::belongs_to(repository.volume_name(), from) {
                repository.owner = Some(per_node::name_on(repository.volume_name(), to));
            }
        }
        for service in self.services.values_mut() {
            service.update_backups.iter_mut().flatten().for_each(|it| rename(&mut it.volume));
            service.changed_data.iter_mut().flat_map(|it| &mut it.volumes).for_each(rename);
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns a message if no task of the service can start on `node` now, because of one of the
    /// volumes that it has there.
    pub(crate) fn per_node_obstacle(
        &self,
        service: &str,
        spec: &ServiceSpec,
        node: NodeId,
    ) -> Option<String> {
        if !spec.has_per_node_volumes() {
            return None;
        }
        if let Some(donor) = self.service_filling_volume_on(service, spec, Some(node)) {
            return Some(format!("the files of {donor} must first move into their volume"));
        }
        let spec = self.spec_on(spec, node);
        let mut new_volumes = 0;
        for name in spec.stateful_mounts() {
            match self.volume(name) {
                None => new_volumes += 1,
                Some(volume) if volume.node == node => {}
                Some(_) => {
                    return Some(format!(
                        "its volume {name} is not on its node: `disco volume move` or `disco \
                         volume restore {}` brings it there, and `disco volume rm` lets it begin \
                         empty",
                        shell::word(&name)
                    ));
                }
            }
        }
        if new_volumes > 0 && self.volumes().count() + new_volumes > self.capacity().volumes {
            return Some(self.too_many_volumes());
        }
        self.wait_for_volumes(&spec).map(|(_, message)| message)
    }
}
