//! Determines when volumes are backed up, and in which order. This depends on the project's
//! options, the time zone of a volume's node, and the connections between services.
//!
//! The order matters because a database often refers to files that another service stores. If the
//! database is backed up first, every file that it refers to is also in the later backup of the
//! files, unless the file was deleted in between.

// The manual has the rules for users: docs/reference/backups.md#how-backups-are-made.
//
// Services with a PostgreSQL, MySQL, MariaDB or MongoDB image come first. After them, each service
// precedes the services that link to it or wait for it. A round skips a volume with a longer
// `every`. If several services use a volume, `before` runs in the first running one of the volume's
// project, in this order and then by name.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{BUCKET_READ_WITHIN_MS, COPIES_READ_WITHIN_MS, ZONE_BYTES_MAX},
    },
    command::Command,
    projects::project::ProjectName,
    services::{
        image::is_database,
        schedule::{ZoneRules, migrations},
        service::ServiceSpec,
        service_record::ServiceRecord,
    },
    volumes::{
        backup_options::{BackupOptions, VolumeBackupOptions},
        copies::Repository,
        volume::{VolumeChange, VolumeRecord},
    },
};
use std::collections::BTreeSet;

/// Frozen: replaying the log can call these methods.
impl State {
    /// The backup options of the volume's project.
    pub(crate) fn project_backup_options(&self, volume: &str) -> Option<&BackupOptions> {
        self.backup_options(&self.project_of_volume(volume))
    }

    /// Returns the project that owns a volume, and so decides about its backups. A bind mount
    /// belongs to a project whose service mounts it, so that no other project can decide where its
    /// backups go.
    pub(crate) fn project_of_volume(&self, volume: &str) -> ProjectName {
        if !volume.starts_with('/') {
            return ProjectName::from_full_name(volume);
        }
        let mut projects =
            Vec::from_iter(self.users_of_volume(volume).map(ProjectName::from_full_name));
        projects.dedup();
        if self.allows(levels::FOLDER_OWNERS) {
            projects.sort_by_cached_key(|project| self.folder_owner_key(project, volume));
        }
        projects.into_iter().next().unwrap_or_else(|| ProjectName::from_full_name(volume))
    }

    /// Returns a sort key for the projects that mount the folder `path`; the first one owns it.
    /// Projects that ask for its backups come first, and among those the earlier user: the one that
    /// was the first to back it up, or else to write to it.
    fn folder_owner_key(&self, project: &ProjectName, path: &str) -> (bool, usize, usize) {
        let options = self.backup_options(project).and_then(|options| options.declared(path));
        let asks_for_backups = options.is_some_and(|options| options.every_ms.is_some());

        let is_own = |name: &str| ProjectName::from_full_name(name) == *project;
        let mut repositories = self.repositories().filter(|(_, it)| it.volume_name() == path);
        let first_backup = repositories.position(|(_, repository)| is_own(&repository.name));
        let writers = self.volume(path).and_then(|volume| volume.writers.as_ref());
        let first_write = writers.and_then(|all| all.iter().position(|it| is_own(&it.service)));
        (!asks_for_backups, first_backup.unwrap_or(usize::MAX), first_write.unwrap_or(usize::MAX))
    }

    /// Returns the period within which all data of a backup repository is read back once, to detect
    /// damage. This is the project's option `verify`, or else an inherited value or a default.
    pub(crate) fn verify_period_ms(&self, repository: &Repository) -> u64 {
        let options = self.project_backup_options(repository.volume_name());
        if let Some(period_ms) = options.and_then(|options| options.verify_ms) {
            return period_ms;
        }

        // A project without its own backup location inherits the option from the cluster's default
        // project, called the first project. `self.script` is that project's record.
        let has_own_location = options.is_some_and(|options| options.external_storage().is_some());
        let first_project = &self.script;
        let of_first_project = first_project.backups.as_ref().and_then(|options| options.verify_ms);
        if !has_own_location && let Some(period_ms) = of_first_project {
            return period_ms;
        }

        // The default is a week. For a bucket it is about two months, because downloads may cost
        // money. That longer default applies once the whole cluster runs the release `PLACES`.
        if repository.is_in_bucket() && self.allows(levels::PLACES) {
            BUCKET_READ_WITHIN_MS
        } else {
            COPIES_READ_WITHIN_MS
        }
    }

    pub(crate) fn volume_backup_options(&self, volume: &str) -> &VolumeBackupOptions {
        self.project_backup_options(volume)
            .map_or(VolumeBackupOptions::default_for(volume), |backups| backups.for_volume(volume))
    }

    /// Returns the volume `name` and the volumes that are backed up together with it, in the order
    /// of their backups. These are the volumes of all connected services, unless they are backed up
    /// less often. A database often refers to files of another service, so their backups must be
    /// close in time.
    pub(super) fn backup_group_of(&self, name: &str) -> Vec<(String, VolumeRecord)> {
        let mut services = self.services_connected_to_volume(name);
        services.sort_by_cached_key(|service| self.backup_order_key(&service.name));

        let own_interval_ms = self.volume_backup_options(name).every_ms;
        let is_as_frequent =
            |other: &str| match (self.volume_backup_options(other).every_ms, own_interval_ms) {
                (Some(other_ms), Some(own_ms)) => other_ms <= own_ms,
                _ => false,
            };

        // Add `name` itself last, in case no service uses it.
        let Some(own) = self.volume(name) else { return Vec::new() };
        let specs: Vec<_> = services.iter().map(|it| self.spec_on(it.spec(), own.node)).collect();
        let candidates = specs.iter().flat_map(|spec| spec.stateful_mounts()).chain([name]);
        // A device is often off, so no backup of another node's volume goes with its own.
        let is_within_reach = |other: &VolumeRecord| {
            other.node == own.node || !(self.is_on_device(own) || self.is_on_device(other))
        };
        let mut seen = BTreeSet::new();
        let mut group = Vec::new();
        for candidate in candidates {
            let belongs = candidate == name || is_as_frequent(candidate);
            if belongs
                && seen.insert(candidate)
                && !self.is_volume_missing(candidate)
                && let Some(volume) = self.volume(candidate)
                && is_within_reach(volume)
            {
                group.push((candidate.to_owned(), volume.clone()));
            }
        }
        group
    }

    /// Returns the services of the volume's project that use the volume, or are connected to such a
    /// service, directly or through others. Shared networks count as connections, and so do links
    /// in either direction.
    fn services_connected_to_volume(&self, volume: &str) -> Vec<&ServiceRecord> {
        let project = self.project_of_volume(volume);
        let project_services =
            || self.services.values().filter(|service| project.owns(&service.name));

        // Search a graph whose vertices are services and networks.
        let edges: Vec<(Hop, Hop)> = project_services()
            .flat_map(|service| hops(service.spec()).map(|to| (Hop::Service(&service.name), to)))
            .collect();
        let neighbours = |vertex| {
            let touching = edges.iter().filter(|(from, to)| *from == vertex || *to == vertex);
            touching.flat_map(|(from, to)| [*from, *to]).collect()
        };
        let connected = reachable(self.users_of_volume(volume).map(Hop::Service), neighbours);
        project_services()
            .filter(|service| connected.contains(&Hop::Service(&service.name)))
            .collect()
    }

    /// Returns a sort key for the order of backups. Databases come first, and each service comes
    /// before the services that call it or wait for it. Files that a database refers to are then
    /// also in the later backup of the service that stores them.
    pub(crate) fn backup_order_key(&self, service: &str) -> impl Ord + use<> {
        let spec = self.services.get(service).map(|service| service.spec());
        let container = spec.and_then(|spec| spec.container.as_ref());
        let image = container.map_or("", |container| container.image.name.as_str());

        // If `web` calls `api` and `api` calls `db`, then `db` has the fewest dependencies and
        // sorts first. But in a Compose project all services can call each other, so databases are
        // also recognized by their image.
        let is_application = !is_database(image);
        (is_application, self.count_reachable_from(service), self.count_awaited_by(service))
    }

    /// Counts the services and networks that `service` can reach, directly or through others. An
    /// application reaches more than the database that it calls, so the database sorts first.
    fn count_reachable_from(&self, service: &str) -> usize {
        let next_hops = |from| match from {
            // A service reaches the services that it calls, and the networks that it joins.
            Hop::Service(name) => {
                self.services.get(name).into_iter().flat_map(|it| hops(it.spec())).collect()
            }
            // Through a network, it reaches all services that have joined that network.
            network @ Hop::Network(_) => {
                let members =
                    self.services.values().filter(|it| hops(it.spec()).any(|hop| hop == network));
                members.map(|member| Hop::Service(&member.name)).collect()
            }
        };
        reachable([Hop::Service(service)], next_hops).len()
    }

    /// Counts `service` and the services that must be up before it starts, directly or indirectly.
    fn count_awaited_by(&self, service: &str) -> usize {
        let awaited = reachable([service], |name| {
            let spec = self.services.get(name).map(|service| service.spec());
            let dependencies = spec.into_iter().flat_map(|spec| spec.after.iter().flatten());
            dependencies.map(|(dependency, _)| dependency.as_str()).collect()
        });
        awaited.len()
    }

    /// Records the node's time zone `rule`, which determines when its nightly backups run. An empty
    /// rule means UTC.
    pub(super) fn zone_set(&mut self, node: NodeId, rule: String) -> CommandOutcome {
        if !self.nodes.contains_key(&node) || !is_rule(&rule) {
            return CommandOutcome::refused(
                "invalid",
                format!("node {node} cannot have this time zone"),
            );
        }
        let zones = &mut self.volumes.get_or_insert_default().zones;
        zones.insert(node, rule);
        zones.retain(|_, rule| !rule.is_empty());
        CommandOutcome::Done
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    fn zone_rule(&self, node: NodeId) -> Option<&str> {
        self.volumes.as_ref()?.zones.get(&node).map(String::as_str)
    }

    pub fn zone_of(&self, node: NodeId) -> ZoneRules {
        self.zone_rule(node).and_then(|rule| ZoneRules::parse(rule).ok()).unwrap_or(ZoneRules::UTC)
    }

    /// Returns the command that records a node's reported time zone `rule`. Returns `None` if the
    /// state already has this zone, or does not need it because the node has no volumes to back up.
    pub fn zone_change(&self, node: NodeId, rule: &str) -> Option<Command> {
        let is_unchanged = self.zone_rule(node).unwrap_or_default() == rule;
        let has_volumes = || self.volumes().any(|(_, volume)| volume.node == node);
        if is_unchanged || !has_volumes() || !is_rule(rule) || !self.nodes.contains_key(&node) {
            return None;
        }
        Some(Command::Volume(VolumeChange::Zone { node, rule: rule.to_owned() }))
    }
}

fn is_rule(rule: &str) -> bool {
    rule.is_empty() || (rule.len() <= ZONE_BYTES_MAX && migrations::is_rule(rule))
}

/// A step on the way from a service to those that it can call.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Hop<'a> {
    Service(&'a str),
    Network(&'a str),
}

fn hops(spec: &ServiceSpec) -> impl Iterator<Item = Hop<'_>> {
    spec.link_targets()
        .chain(spec.network_owner())
        .map(Hop::Service)
        .chain(spec.network_names().map(Hop::Network))
}

/// Returns the names in `first`, and all names that can be reached from them by applying `next` any
/// number of times.
pub(in crate::logic::state) fn reachable<T: Copy + Ord>(
    first: impl IntoIterator<Item = T>,
    next: impl Fn(T) -> Vec<T>,
) -> BTreeSet<T> {
    let mut reached = BTreeSet::new();
    let mut to_visit = Vec::from_iter(first);
    while let Some(name) = to_visit.pop() {
        if reached.insert(name) {
            to_visit.extend(next(name));
        }
    }
    reached
}
