//! Decides which volume a name in a project's files stands for, and refuses a deploy that would
//! start a service empty although its data should exist.
//!
//! The volume `rows` of the Compose stack `shop` is declared as `shop-rows`, its *prefixed* name.
//! But `disco volume rename`, `restore --as` and `import` create the *plain* name that the user
//! types, `rows`. So the stack gets `rows` if `shop-rows` does not exist. The prefixed name then
//! becomes a former name of that volume, which keeps other stacks from taking it too.

mod folders;
mod per_node_volumes;
mod renames;

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{ids::NodeId, limits::NAME_BYTES_MAX, per_node, shell},
    cluster::node::NodeRecord,
    projects::{
        project::ProjectName,
        scope::VersionScope,
        script::{Declaration, ModuleSet},
    },
    refusal::RefusalReason,
    services::service::{ServiceSpec, is_name},
};
use std::collections::BTreeMap;

/// Maps declared names to the volumes that they stand for. All names are full names.
type VolumeNames = BTreeMap<String, String>;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the names in `declaration` that stand for a volume with another name: prefixed
    /// Compose names and, in a rollback, the former names of renamed volumes. `version` has
    /// produced the declaration.
    pub(crate) fn resolve_volume_names(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        is_rollback: bool,
        declaration: &Declaration,
    ) -> VolumeNames {
        if !self.allows(levels::VOLUME_NAMES) {
            return VolumeNames::new();
        }
        let scope = version.scope();
        let mut absent = compose_names(project, &scope);
        absent.retain(|prefixed, _| self.volume(prefixed).is_none());

        let mut resolved = VolumeNames::new();
        for (prefixed, plain) in &absent {
            let Some(volume) = self.volume(plain) else { continue };
            // A service may have the volume already, although no user has named it. For example,
            // `disco volume rm` has replaced it with an empty one.
            let is_kept = self.users_of_volume(plain).any(|user| {
                declaration.services.get(user).is_some_and(|spec| mounts(spec, prefixed))
            });
            let has_other_user = scope.volumes.contains(&*project.short_name(plain))
                || declaration.services.values().any(|spec| mounts(spec, plain))
                || absent.iter().any(|(other, its_plain)| other != prefixed && its_plain == plain);
            let is_available = (volume.is_named_by_user.is_some() || is_kept) && !has_other_user;
            if volume.had_name(prefixed) || is_available {
                resolved.insert(prefixed.clone(), plain.clone());
            }
        }

        // A user can edit the files after a rename, but not a stored version.
        if is_rollback {
            for name in declaration.services.values().flat_map(ServiceSpec::stateful_mounts) {
                resolved.extend(self.renamed_to(name).map(|to| (name.to_owned(), to.to_owned())));
            }
        }
        resolved
    }

    /// Records that the `resolved` names now stand for their volumes, if a service mounts them.
    pub(in crate::logic::state) fn record_volume_names(&mut self, resolved: &VolumeNames) {
        for (declared, name) in resolved {
            // A rollback that follows a rename leaves the new name to the stack that asks for it.
            let is_followed =
                self.renamed_to(declared) == Some(name) && !is_prefixed(declared, name);
            if is_followed || self.users_of_volume(name).next().is_none() {
                continue;
            }
            self.free_name(declared);
            if let Some(volume) = self.volumes.as_mut().and_then(|all| all.by_name.get_mut(name)) {
                volume.is_named_by_user = None;
                renames::add_former_name(volume, declared);
            }
        }
    }

    /// Checks that each service which `declaration` deploys finds its data. The names of its volumes
    /// must be resolved already.
    ///
    /// # Errors
    /// An `external` volume does not exist, a stack's volume would begin empty although its plain
    /// name has data, or a rollback needs files that the cluster no longer has.
    pub(crate) fn check_finds_data(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        is_rollback: bool,
        declaration: &Declaration,
    ) -> Result<(), String> {
        // The way out, `disco volume create`, needs a finished upgrade too.
        if !self.allows(levels::VOLUME_NAMES) {
            return Ok(());
        }
        self.check_per_node_use(declaration)?;
        let scope = version.scope();
        let plain_names = compose_names(project, &scope);
        let is_used = |volume: &str| {
            scope.volumes.contains(&*project.short_name(volume))
                || declaration.services.values().any(|spec| mounts(spec, volume))
        };
        for (service, spec) in &declaration.services {
            if declaration.is_untouched(service) {
                continue;
            }
            if is_rollback && let Some(reason) = self.lost_content(service, spec) {
                return Err(reason);
            }
            self.check_change_of_mode(spec)?;
            // A service waits for the former name of a renamed volume, so that never begins empty.
            let is_new =
                |name: &&str| self.volume(name).is_none() && self.renamed_to(name).is_none();
            for name in spec.stateful_mounts().filter(is_new) {
                if scope.external_volumes.contains(&*project.short_name(name)) {
                    self.check_external_may_be_new(project, version, declaration, name)?;
                }
                if let Some(plain) = plain_names.get(name)
                    && let Some(reason) = self.overlooked_data(name, plain, is_used(plain))
                {
                    return Err(reason);
                }
            }
        }
        Ok(())
    }

    /// Returns a message if a deployed service must wait instead of creating the volume `name`,
    /// because its plain name has got data since the deploy.
    fn waits_for_plain_name(&self, name: &str) -> Option<String> {
        if self.volume(name).is_some() || !self.allows(levels::VOLUME_NAMES) {
            return None;
        }
        // Parsing the scope is slow, so first see whether any volume could be the plain name.
        let project = ProjectName::from_full_name(name);
        let mut endings = name.match_indices('-').map(|(dash, _)| &name[dash + 1..]);
        if !endings.any(|ending| self.volume(&project.full_name(ending)).is_some()) {
            return None;
        }
        let scope = self.script_of(&project)?.deployed()?.scope();
        let plain = compose_names(&project, &scope).remove(name)?;
        self.overlooked_data(name, &plain, self.users_of_volume(&plain).next().is_some())
    }

    /// Returns a message if the new volume `prefixed` must not begin empty, because the user may
    /// mean the data in the volume `plain`. `is_used` says that other services mount that volume.
    fn overlooked_data(&self, prefixed: &str, plain: &str, is_used: bool) -> Option<String> {
        let volume = self.volume(plain).filter(|volume| volume.is_filled.is_some())?;
        let is_of_other_stack =
            volume.former_names.iter().flatten().any(|name| is_prefixed(name, plain));
        if volume.is_named_by_user.is_none() && (is_used || is_of_other_stack) {
            return None;
        }
        let keep = if is_used {
            format!(
                "declare `{}` as `external`",
                ProjectName::from_full_name(plain).short_name(plain)
            )
        } else {
            format!("run `disco volume rename {} {}`", shell::word(&plain), shell::word(&prefixed))
        };
        Some(format!(
            "volume {prefixed} would begin empty, although volume {plain} has data: to use that \
             data, {keep}; to begin empty, run `disco volume create {}`",
            shell::word(&prefixed)
        ))
    }

    /// Creates the empty volume `name` at a user's request, on `node` or else on the node with the
    /// fewest volumes. Like any new volume, it gets the image's files when a task first mounts it.
    pub(super) fn volume_create(&mut self, name: &str, node: Option<NodeId>) -> CommandOutcome {
        let project = ProjectName::from_full_name(name);
        if self.volume(name).is_some() {
            return CommandOutcome::because(RefusalReason::VolumeExists { volume: name.into() });
        }
        let owner = self.node_of_name(name);
        let node = node.or(owner.map(|owner| owner.id));
        if name.starts_with('/') || !self.is_valid_volume_name(name, owner.map(|owner| owner.id)) {
            return CommandOutcome::refused("invalid", invalid_name(name));
        }
        // An empty volume holds no server's data, but one on a device would keep its services
        // there.
        if let Some(node) = node
            && owner.is_none_or(|owner| owner.id != node)
            && let Err(refused) = self.check_may_receive(name, node, None)
        {
            return refused;
        }
        if self.volumes().count() >= self.capacity().volumes {
            return CommandOutcome::refused("limit", self.too_many_volumes());
        }
        let is_suitable = |candidate: &&NodeRecord| {
            let is_wanted = node.map_or(candidate.is_trusted(), |node| node == candidate.id);
            let has_room_for_disk = self.declared_disk(name).is_none()
                || self.check_takes_disks(candidate.id, 1).is_ok();
            is_wanted && self.takes_tasks(candidate) && has_room_for_disk
        };
        let suitable =
            self.nodes.servers_and_devices().filter(is_suitable).map(|candidate| candidate.id);
        let Some(node) = suitable.min_by_key(|node| self.volumes_on(*node).count()) else {
            let reason =
                "the volume needs a node that takes tasks; `disco node ls` lists the nodes";
            return CommandOutcome::refused("stale", reason.into());
        };
        if let Err(refused) = self.ensure_project_exists(&project) {
            return refused;
        }

        self.free_name(name);
        self.create_volume_if_missing(name, node);
        if let Some(volume) = self.volumes.as_mut().and_then(|all| all.by_name.get_mut(name)) {
            volume.is_named_by_user = Some(true);
        }
        CommandOutcome::Done
    }

    /// Whether a user may give the full name `name` to a volume on `node`. Besides plain names,
    /// that is `NAME@NODE` with the name of that node.
    pub(super) fn is_valid_volume_name(&self, name: &str, node: Option<NodeId>) -> bool {
        let node = node.and_then(|node| self.nodes.get(&node));
        let is_of_node = node.is_some_and(|node| per_node::belongs_to(name, &node.name));
        let is_per_node = is_of_node && self.allows(levels::DEVICES);
        let plain = if is_per_node { per_node::declared_name(name) } else { name };
        is_name(&ProjectName::from_full_name(plain).short_name(plain))
    }

    /// The value of `VolumeRecord::is_named_by_user` for a volume whose name a user has typed.
    pub(super) fn named_flag_if_supported(&self) -> Option<bool> {
        self.allows(levels::VOLUME_NAMES).then_some(true)
    }
}

/// Returns the message for a `name` that no volume may have.
pub(super) fn invalid_name(name: &str) -> String {
    let name = bounded(name, NAME_BYTES_MAX);
    format!("a volume's name has 1 to {NAME_BYTES_MAX} letters, digits, - and _, not `{name}`")
}

/// Maps the prefixed name of each volume of the project's stacks to its plain name. A client writes
/// the scope, so names that lead out of the project are dropped.
fn compose_names(project: &ProjectName, scope: &VersionScope) -> VolumeNames {
    let valid = scope.private_volumes.iter().filter(|(name, key)| is_name(name) && is_name(key));
    valid.map(|(name, key)| (project.full_name(name), project.full_name(key))).collect()
}

/// Whether `name` is the volume name `plain` with a stack's prefix, like `shop-data` for `data`.
fn is_prefixed(name: &str, plain: &str) -> bool {
    name.ends_with(&format!("-{}", ProjectName::from_full_name(plain).short_name(plain)))
}

fn mounts(spec: &ServiceSpec, volume: &str) -> bool {
    spec.stateful_mounts().any(|mounted| mounted == volume)
}
