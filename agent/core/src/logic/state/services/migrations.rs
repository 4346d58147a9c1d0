//! Runs *migrations*. A migration is a command in a service's option `update.before`, such as a
//! change of a database schema, that must succeed before the service's new version starts
//! (`disco_model::services::migration`).
//!
//! It runs as a temporary service with one task. The field `migration` of the real service says
//! whether one is due or running, and the field `rollout` is the status of its update.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{codec::fingerprint_of, limits::VERSIONS_KEPT},
    cluster::node::NodeState,
    event::UpdateKind,
    projects::project::ProjectName,
    services::{
        migration::{Migration, migration_name, service_of_migration_job},
        service::{ServiceSpec, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
        task::{ProcessExit, TaskReport, TaskState},
    },
};

/// Whether the tasks that get another value of a secret wait for their service's migration.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::logic::state) enum SecretMigration {
    /// The value is new, and may name another database or be wrong.
    Run,
    /// The value is rolled back, or the user cannot wait. A migration that is due for another secret
    /// is dropped too, because it would keep a leaked key in use. So is the wait for a dependency
    /// that is down.
    Skip,
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Remembers the service's newest spec if its migration has not succeeded. Call it before that
    /// spec is replaced. A later rollback to that spec then knows that the data was not migrated
    /// for it.
    pub(super) fn note_unmigrated(&mut self, name: &str) {
        let is_unmigrated = self.services.get(name).is_some_and(|service| {
            service.migration.is_some() && !self.migrates_only_for_secret(service)
        });
        if is_unmigrated && let Some(service) = self.services.get_mut(name) {
            let fingerprint = fingerprint_of(service.spec());
            let fingerprints = service.unmigrated.get_or_insert_default();
            fingerprints.retain(|recorded| *recorded != fingerprint);
            fingerprints.insert(0, fingerprint);
            fingerprints.truncate(VERSIONS_KEPT);
        }
    }

    /// Whether the service waits for a migration that has already succeeded for its spec and data,
    /// so that only a new value of a secret can have asked for it.
    pub(in crate::logic::state) fn migrates_only_for_secret(
        &self,
        service: &ServiceRecord,
    ) -> bool {
        self.allows(levels::SECRET_MIGRATIONS)
            && service.migration.is_some()
            && service.rerun.is_none()
            && service.completed_spec().is_some_and(|last| last.migrates_like(service.spec()))
    }

    /// Adds or drops the migration of the service `name`, whose update now brings another value of
    /// a secret. A migration that its spec or its data needs is never dropped.
    ///
    /// After a rollback, none is added: the old migration may not fit the newer data.
    pub(in crate::logic::state) fn set_migration_for_secret(
        &mut self,
        name: &str,
        choice: SecretMigration,
    ) {
        let Some(service) = self.services.get(name) else { return };
        let may_run = self.allows(levels::SECRET_MIGRATIONS)
            && service.spec().migration_command.is_some()
            && service.rollout == Rollout::InProgress
            && service_of_one_off(name).is_none()
            && service.is_rolled_back.is_none()
            && !self.is_rollback_in_force(&ProjectName::from_full_name(name));
        let migration = match choice {
            // One that is running has the earlier value, so it runs again afterwards.
            SecretMigration::Run if may_run => Some(Migration::Due),
            SecretMigration::Skip if self.migrates_only_for_secret(service) => None,
            _ => service.migration,
        };
        let is_urgent = self.allows(levels::SECRET_MIGRATIONS)
            && choice == SecretMigration::Skip
            && migration.is_none()
            && service.has_worked();
        self.services.entry(name.to_owned()).and_modify(|service| {
            service.migration = migration;
            service.urgent_version = is_urgent.then_some(service.version);
        });
    }

    /// Whether a rollback has chosen the project's current version.
    pub(in crate::logic::state) fn is_rollback_in_force(&self, project: &ProjectName) -> bool {
        self.script_of(project).is_some_and(|script| script.is_rollback.is_some())
    }

    /// Sets `ServiceRecord::is_rolled_back`.
    pub(in crate::logic::state) fn set_rolled_back(&mut self, name: &str, is_rolled_back: bool) {
        let value = (is_rolled_back && self.allows(levels::SECRET_MIGRATIONS)).then_some(true);
        self.services.entry(name.to_owned()).and_modify(|service| service.is_rolled_back = value);
    }

    /// Whether a change to this spec asks for a new migration, unless it is a rollback.
    pub(crate) fn needs_migration(&self, name: &str, spec: &ServiceSpec) -> bool {
        spec.migration_command.is_some()
            && self.services.get(name).is_none_or(|service| {
                !service.spec().migrates_like(&self.ignoring_default_hostname(name, spec))
            })
    }

    /// Returns `ServiceRecord::migration` for the next version. A restart or a change in the number
    /// of replicas neither adds nor drops a migration.
    pub(super) fn next_migration(&self, name: &str, spec: &ServiceSpec) -> Option<Migration> {
        if self.needs_migration(name, spec) {
            return Some(Migration::Due);
        }
        if spec.migration_command.is_some() { self.services.get(name)?.migration } else { None }
    }

    /// Gives the service `name` the earlier `spec`, for a rollback. A rollback runs no migration
    /// (`update.before`), so the update stops if the migration of the restored spec has never
    /// succeeded.
    pub(in crate::logic::state) fn return_to_spec(&mut self, name: String, spec: ServiceSpec) {
        self.rename_volumes_in_earlier_specs(&name);
        let would_migrate = self.needs_migration(&name, &spec);
        let is_changed = self.services.get(&name).is_none_or(|service| *service.spec() != spec);
        self.set_spec_for(UpdateKind::Rollback, name.clone(), spec);
        if is_changed {
            self.set_rolled_back(&name, true);
        }
        let Some(service) =
            self.services.get_mut(&name).filter(|service| service.migration.is_some())
        else {
            return;
        };
        let version = service.version;
        let spec = service.spec();
        let has_run = service
            .last_completed
            .and_then(|last| service.specs.get(&last))
            .is_some_and(|last| last.migrates_like(spec));
        let is_unmigrated = service
            .unmigrated
            .as_ref()
            .is_some_and(|fingerprints| fingerprints.contains(&fingerprint_of(spec)));

        // No migration is needed if the last completed version had the same one, or if the restored
        // spec is not known to lack its migration.
        if has_run || (would_migrate && !is_unmigrated) {
            service.migration = None;
        } else if service.migration == Some(Migration::Due)
            && service.rollout == Rollout::InProgress
        {
            let reason = "its `update.before` has not succeeded, and a rollback does not run it; \
                       `disco history` lists other versions";
            self.record_rollout(&name, version, Rollout::Stopped(reason.into()));
        }
    }

    /// Whether the service's migration may begin. The previous migration's task must be forgotten
    /// first, because it may still be running, even on a lost node.
    pub(crate) fn may_migrate(&self, service: &ServiceRecord) -> bool {
        let is_free =
            |job: String| !self.services.contains_key(&job) && self.tasks_of(&job).next().is_none();
        service.migration == Some(Migration::Due)
            && service.rollout == Rollout::InProgress
            // A user may have stopped the service so that nothing writes to its database.
            && !(service.is_stopped() && self.allows(levels::STOP_AUTHORS))
            && !self.waits_for_prerequisites(service)
            && is_free(migration_name(&service.name))
    }

    /// Returns a status message if the service waits for a migration that may still be running on a
    /// lost node.
    pub(crate) fn migration_out_of_reach(&self, service: &ServiceRecord) -> Option<String> {
        service.migration?;
        let node = self
            .tasks_of(&migration_name(&service.name))
            .find(|task| !task.last_report.state.ended())?
            .node;
        let name = &self.nodes.get(&node).filter(|node| node.state == NodeState::Lost)?.name;
        Some(format!(
            "`update.before` may still run on the lost node {name}; if that node will not return, \
             run `disco node rm {name}`"
        ))
    }

    /// Starts the migration (`update.before`) of the service `name`, as a temporary service with
    /// one task. Does nothing if the service has changed meanwhile so that the migration must not
    /// begin.
    pub(in crate::logic::state) fn begin_migration(&mut self, name: &str) -> CommandOutcome {
        let due = self.services.get(name).filter(|service| self.may_migrate(service));
        if let Some(spec) = due.and_then(|service| service.spec().for_migration()) {
            self.set_spec(migration_name(name), spec);
            self.services
                .entry(migration_name(name))
                .and_modify(|job| (job.manual_replicas, job.migration) = (Some(1), None));
            self.services
                .entry(name.to_owned())
                .and_modify(|service| service.migration = Some(Migration::Running));
        }
        CommandOutcome::Done
    }

    /// Lets a service's update continue if `job` is its migration, and the task's `report` shows an
    /// exit with code 0.
    pub(super) fn note_migration(&mut self, job: &str, report: &TaskReport) {
        let has_succeeded =
            report.state == TaskState::Exited && report.exit == Some(ProcessExit::Code(0));
        // If a failover restores a backup from before this time, the migration must run again. The
        // time is stored only once the whole cluster runs a release that knows this rule.
        let finished_ms = self.allows(levels::STACK_FAILOVER).then_some(self.stamp_ms);

        if let Some(service) =
            service_of_migration_job(job).and_then(|name| self.services.get_mut(name))
            && service.migration == Some(Migration::Running)
            && has_succeeded
        {
            // `unmigrated` lists the specs that were still waiting for a successful migration.
            (service.migration, service.unmigrated) = (None, None);
            service.finished_ms = finished_ms;
            // If a failover had asked to repeat the migration, that is done now.
            service.rerun = None;
        }
    }

    /// Records a running migration as failed and due again. Called when the service's update has
    /// stopped.
    pub(super) fn give_up_migration(&mut self, name: &str) {
        let task = self.tasks_of(&migration_name(name)).next().map(|task| task.number);
        if let Some(service) = self
            .services
            .get_mut(name)
            .filter(|service| service.migration == Some(Migration::Running))
        {
            (service.migration, service.failed_migration) = (Some(Migration::Due), task);
        }
    }
}
