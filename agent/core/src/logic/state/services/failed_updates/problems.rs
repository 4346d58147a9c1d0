//! Describes failed updates and their rollbacks for `disco status`.
//!
//! Each `disco apply` adds a *version* to a project. A service's field `changed_data` is set while
//! its rollback waits for the user's choice, because the failed image may have changed a volume.

use crate::logic::state::State;
use disco_model::{
    cluster::node::NodeRecord,
    problem::Problem,
    projects::{
        project::ProjectName,
        rollback::{FailedVersion, UpdateOrigin},
    },
    services::{
        service_record::{Rollout, ServiceRecord},
        task::turn::Excuse,
    },
    volumes::{copies::BackupRef, update_copy::UpdateBackup},
};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the problems that tell users about automatic rollbacks: project versions that have
    /// failed, single services that were rolled back, and rollbacks that wait because the new image
    /// may have changed a volume.
    pub(crate) fn rollback_problems(&self) -> impl Iterator<Item = Problem> {
        let versions = self.projects().filter_map(|project| self.failed_version_problem(project));
        let rolled_back = self
            .services
            .values()
            .filter(|service| service.origin == Some(UpdateOrigin::AutomaticRollback));
        let rolled_back = rolled_back.filter_map(|service| {
            Some(Problem::UpdateWentBack {
                service: service.name.clone(),
                why: service.rollback_reason.clone()?,
            })
        });
        let waiting =
            self.services.values().filter_map(|service| self.waiting_rollback_problem(service));
        // A failure that has stopped the whole update is reported as that.
        let going_on =
            self.services.values().filter(|it| !matches!(it.rollout, Rollout::Stopped(_)));
        let on_nodes = going_on.flat_map(|service| {
            // The service that has failed a device's turn has the problem, and names the others.
            let is_to_blame = |(node, _): &(&NodeRecord, &str)| {
                service.late_node(node.id).is_none_or(|it| it.excuse != Some(Excuse::OtherService))
            };
            self.failed_nodes(service).into_iter().filter(is_to_blame).map(|(node, why)| {
                Problem::UpdateFailedOnNode {
                    service: service.name.clone(),
                    node: node.name.clone(),
                    why: why.into(),
                }
            })
        });
        versions.chain(rolled_back).chain(waiting).chain(on_nodes)
    }

    /// If the project was rolled back automatically, returns the version that failed and the number
    /// of the version that was restored.
    fn failed_and_restored_version(&self, project: &ProjectName) -> Option<(&FailedVersion, u32)> {
        let script = self.script_of(project)?;
        Some((script.failed.as_ref()?, script.current()?.number?))
    }

    /// Returns a problem for `disco status` if a version of the project has failed and was rolled
    /// back.
    fn failed_version_problem(&self, project: &ProjectName) -> Option<Problem> {
        let (failed, restored_number) = self.failed_and_restored_version(project)?;
        // A failed git commit is reported as a separate problem.
        if failed.is_git_deploy {
            return None;
        }

        // A rollback can be limited to certain services. Without such a limit, it covers all of
        // them.
        let scope = self.script_of(project)?.rollback_scope.as_ref();
        let is_in_scope = |name: &String| scope.is_none_or(|services| services.contains_key(name));
        // The rollback is incomplete if a service waits for the user's choice. It is also
        // incomplete if it covers a service whose spec still differs from the old version's
        // (`not_restored`).
        let has_skipped_services =
            self.services_of(project).any(|service| service.changed_data.is_some())
                || self.not_restored(project).iter().any(is_in_scope);
        Some(Problem::VersionFailed {
            project: project.to_string(),
            version: failed.number,
            // The version that the rollback has restored, and that runs now.
            in_force: restored_number,
            why: format!("service {}: {}", failed.service, failed.reason),
            // If this is true, the message offers a command that accepts the rollback. After an
            // incomplete rollback, that command would change or remove the skipped services.
            is_whole: !has_skipped_services,
        })
    }

    /// Returns a problem for the user if the service cannot be rolled back yet, because its new
    /// image may have changed the data in its volumes.
    fn waiting_rollback_problem(&self, service: &ServiceRecord) -> Option<Problem> {
        let name = &service.name;
        let volumes = service.changed_data.as_ref()?.volumes.clone();
        let old_spec = service.rollback_target().map(|version| &service.specs[&version]);

        // Name the backups from before the update, but only if every volume has one.
        let backup_of = |volume: &String| self.backup_before_change(name, old_spec?, volume);
        let backups: Vec<BackupRef> =
            volumes.iter().map(backup_of).collect::<Option<_>>().unwrap_or_default();
        let snapshots = backups.iter().map(BackupRef::snapshot).collect();

        // A restore loses nothing only if each backup has the old version's last state, and the new
        // version has not served since.
        let lacks_writes = |(volume, backup): &(&String, &BackupRef)| {
            let update = service.backups_before_update().of_volume(volume);
            let last_state = update.and_then(UpdateBackup::with_last_state);
            service.rollout == Rollout::Done || last_state.is_none_or(|it| it.at_ms > backup.at_ms)
        };
        let lacks_writes_after_ms =
            volumes.iter().zip(&backups).filter(lacks_writes).map(|(_, it)| it.at_ms).min();

        let project_rollback = self.failed_and_restored_version(&ProjectName::from_full_name(name));
        let version = project_rollback.map(|(_failed, restored_number)| restored_number);
        Some(Problem::RollbackWaits {
            service: name.clone(),
            volumes,
            snapshots,
            version,
            lacks_writes_after_ms,
        })
    }

    /// Returns what a user must know about the data after the service's update has failed, to be
    /// appended to the reason.
    ///
    /// If a rollback waits for the user's choice, `Problem::RollbackWaits` has the commands, the
    /// safest first. This text is shown before it, and so names no command then.
    pub(crate) fn restore_advice(&self, service: &ServiceRecord) -> String {
        let old_spec = service.completed_spec();
        let rollback_waits =
            old_spec.is_some_and(|old| !self.changed_volumes(&service.name, old).is_empty());
        // The service that mounts the volume may have got a new image in the same deploy.
        let may_owner_wait = |update: &UpdateBackup| {
            let writers = self.volume(&update.volume).and_then(|volume| volume.writers.as_ref());
            let backup_ms = update.before_update.map_or(u64::MAX, |backup| backup.at_ms);
            update.is_linked.is_some()
                && writers.into_iter().flatten().any(|writer| writer.since_ms > backup_ms)
        };
        let offers_restore = |update: &UpdateBackup| !rollback_waits && !may_owner_wait(update);
        service.backups_before_update().restore_advice(offers_restore)
    }
}
