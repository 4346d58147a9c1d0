//! Backs up the volumes of other services before a migration runs with a new image. A migration is
//! a service's `update.before`, or a job that another service waits for. It changes a database
//! over the network, without mounting the database's volume.
//!
//! These *linked* backups are best effort. The update waits for them at most for
//! `LINKED_BACKUP_WAIT_MS`, and continues if they fail.

use super::UpdateBackupPlan;
use crate::logic::{
    levels,
    state::{
        State,
        volumes::{backup_schedule::reachable, copies::BackupCause},
    },
};
use disco_model::{
    projects::{project::ProjectName, script::Declaration},
    services::{
        health::WaitCondition,
        image::is_database,
        migration::{Migration, service_of_migration_job},
        service::{RestartPolicy, ServiceSpec, service_of_one_off},
        service_record::Rollout,
    },
    volumes::update_copy::{UpdateBackup, UpdateBackupStep},
};
use std::collections::{BTreeMap, BTreeSet};

/// How many services are remembered in a volume's `migrated_by`.
const MIGRATING_SERVICES_MAX: usize = 32;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Decides which volumes of other services are backed up before the migration of the service
    /// `name` runs with `spec`. `declaration` is the version that is being planned, if the state
    /// does not have its services yet.
    pub(crate) fn plan_linked_backups<'a>(
        &'a self,
        name: &'a str,
        spec: &'a ServiceSpec,
        declaration: Option<&'a Declaration>,
    ) -> Vec<(&'a str, UpdateBackupPlan)> {
        let Some(image) = spec.image_fingerprint() else { return Vec::new() };
        let working_spec = self.services.get(name).and_then(|service| match service.rollout {
            Rollout::Done => Some(service.spec()),
            _ => service.completed_spec(),
        });
        if working_spec.is_some_and(|working| working.image_fingerprint() == Some(image)) {
            return Vec::new();
        }

        let project = ProjectName::from_full_name(name);
        let mut plans = Vec::new();
        for volume in self.volumes_reached_by_migration(name, spec, declaration) {
            let Some(record) = self.volume(volume) else { continue };
            // After `disco down`, only the volume knows whether the image is new.
            let last_image = record.migrated_by.as_ref().and_then(|images| images.get(name));
            if working_spec.is_none() && last_image == Some(&image) {
                continue;
            }
            let options = match declaration {
                Some(declaration) if self.project_of_volume(volume) == project => {
                    declaration.backups.as_deref()
                }
                _ => self.project_backup_options(volume),
            };
            match self.plan_update_backup_of(volume, options) {
                None | Some(UpdateBackupPlan::Off) => {}
                Some(plan) if plan.attempts_backup() => {
                    plans.push((volume, UpdateBackupPlan::Linked))
                }
                Some(plan) => plans.push((volume, plan)),
            }
        }
        plans
    }

    /// Returns the volumes that the migration of the service `name` can change through other
    /// services. The result is empty if the service has no `update.before` and is no awaited job.
    fn volumes_reached_by_migration<'a>(
        &'a self,
        name: &'a str,
        spec: &'a ServiceSpec,
        declaration: Option<&'a Declaration>,
    ) -> BTreeSet<&'a str> {
        let has_migration_command = spec.migration_command.is_some();
        let can_be_job = spec.restart.policy != RestartPolicy::Always;
        if !self.allows(levels::LINKED_BACKUPS)
            || service_of_one_off(name).is_some()
            || !(has_migration_command || can_be_job)
        {
            return BTreeSet::new();
        }

        // Declared specs replace deployed ones.
        let deployed = self.services.iter().map(|(name, service)| (name, service.spec()));
        let declared = declaration.into_iter().flat_map(|declaration| &declaration.services);
        let all = || deployed.clone().chain(declared.clone());
        let awaits_exit = |(_, other): (&String, &ServiceSpec)| {
            let condition = other.after.as_ref().and_then(|after| after.get(name));
            matches!(condition, Some(WaitCondition::Done | WaitCondition::DoneOrFailed))
        };
        if !has_migration_command && !all().any(awaits_exit) {
            return BTreeSet::new();
        }
        let specs: BTreeMap<&str, &ServiceSpec> =
            all().map(|(name, spec)| (name.as_str(), spec)).collect();

        // The migration reaches what it depends on or links to, and the services in its networks.
        // Projects often share a network only for a proxy, so of other projects only databases
        // count.
        let needed = reachable([name], |from| match specs.get(from) {
            Some(spec) => spec.start_dependencies().chain(spec.link_targets()).collect(),
            None => Vec::new(),
        });
        let project = ProjectName::from_full_name(name);
        let is_neighbor = |other: &str, other_spec: &ServiceSpec| {
            let container = other_spec.container.as_ref();
            (project.owns(other) || container.is_some_and(|it| is_database(&it.image.name)))
                && other_spec.network_names().any(|it| spec.network_names().any(|own| own == it))
        };
        let reached = specs.iter().filter(|(other, other_spec)| {
            needed.contains(*other) || is_neighbor(other, other_spec)
        });
        let volumes: BTreeSet<&str> =
            reached.flat_map(|(_, other_spec)| other_spec.writable_mounts()).collect();
        &volumes - &spec.writable_mounts()
    }

    /// Requests the linked backups of the service `name`, whose migration may be about to run. Call
    /// it after all services of a deploy have their new specs, because it depends on them.
    pub(in crate::logic::state) fn request_linked_backups(&mut self, name: &str) {
        let Some(service) = self.services.get(name) else { return };
        // `update.before` does not run for a rollback, or a second time for the same process.
        if service.spec().migration_command.is_some() && service.migration != Some(Migration::Due) {
            return;
        }
        let plans = self.plan_linked_backups(name, service.spec(), None).into_iter();
        let attempted = plans.filter(|(_, plan)| plan.attempts_backup());
        let volumes: Vec<String> = attempted.map(|(volume, _)| volume.to_owned()).collect();

        for volume in volumes {
            self.request_backup(&volume, None, BackupCause::Migration);
            let Some(service) = self.services.get_mut(name) else { return };
            let backups = service.update_backups.get_or_insert_default();
            // An earlier attempt may have changed the data, so remember the backup from before it.
            let earlier = backups.iter().find(|backup| backup.volume == volume);
            let earlier = earlier.and_then(|it| it.before_earlier_update.or(it.before_update));
            backups.retain(|backup| backup.volume != volume);
            backups.push(UpdateBackup {
                volume,
                step: UpdateBackupStep::Requested(self.stamp_ms),
                is_required: false,
                before_update: None,
                before_earlier_update: earlier,
                last_pass: None,
                is_linked: Some(true),
            });
        }
    }

    /// Records in the volumes that a migration could reach with which image it has run. Called when
    /// a task of the service `job` has finished.
    pub(in crate::logic::state) fn record_migrated_volumes(&mut self, job: &str) {
        let name = service_of_migration_job(job).unwrap_or(job);
        let Some(service) = self.services.get(name) else { return };
        let Some(image) = self.services.get(job).and_then(|it| it.spec().image_fingerprint())
        else {
            return;
        };
        let reached = self.volumes_reached_by_migration(name, service.spec(), None);
        for volume in reached.into_iter().map(str::to_owned).collect::<Vec<_>>() {
            let Some(record) = self.volumes.as_mut().and_then(|it| it.by_name.get_mut(&volume))
            else {
                continue;
            };
            let images = record.migrated_by.get_or_insert_default();
            images.insert(name.to_owned(), image);
            // A forgotten service only costs one more backup.
            if images.len() > MIGRATING_SERVICES_MAX {
                images.pop_first();
            }
        }
    }
}
