//! `update.before` (`disco_model::migration`): which versions need a migration, and when it may begin.

use super::{State, apply::Outcome};
use disco_model::{
    migration::{Migration, migrated_by, migration_name},
    service::{Rollout, ServiceRecord, ServiceSpec},
    task::{Exit, TaskSeen, TaskState},
};

impl State {
    /// Whether a change to this spec asks for a new migration, unless it is a rollback.
    pub(crate) fn needs_migration(&self, name: &str, spec: &ServiceSpec) -> bool {
        spec.before.is_some() && self.services.get(name).is_none_or(|service| !service.spec().migrates_like(spec))
    }

    /// `ServiceRecord::migration` for the next version. A restart or another number of copies adds no migration, and drops none.
    pub(super) fn next_migration(&self, name: &str, spec: &ServiceSpec) -> Option<Migration> {
        if self.needs_migration(name, spec) {
            return Some(Migration::Due);
        }
        self.services.get(name)?.migration.filter(|_| spec.before.is_some())
    }

    /// Like `set_spec`, for a rollback.
    pub(super) fn return_to_spec(&mut self, name: String, spec: ServiceSpec) {
        let would_migrate = self.needs_migration(&name, &spec);
        self.set_spec(name.clone(), spec);
        if would_migrate {
            self.services.entry(name).and_modify(|service| service.migration = None);
        }
    }

    /// A task of the last migration may still be at work until it is forgotten, even on a lost node.
    pub(crate) fn may_migrate(&self, service: &ServiceRecord) -> bool {
        let is_free = |job: String| !self.services.contains_key(&job) && self.tasks_of(&job).next().is_none();
        service.migration == Some(Migration::Due)
            && service.roll == Rollout::InProgress
            && !self.waits_for_copies_or_others(service)
            && is_free(migration_name(&service.name))
    }

    /// Adds the job, unless the service has changed meanwhile so that it must not begin.
    pub(super) fn begin_migration(&mut self, name: &str) -> Outcome {
        let due = self.services.get(name).filter(|service| self.may_migrate(service));
        if let Some(spec) = due.and_then(|service| service.spec().for_migration()) {
            self.set_spec(migration_name(name), spec);
            self.services.entry(migration_name(name)).and_modify(|job| (job.replicas_by_hand, job.migration) = (Some(1), None));
            self.services.entry(name.to_owned()).and_modify(|service| service.migration = Some(Migration::Running));
        }
        Outcome::Done
    }

    /// Lets the update go on if this report about a wanted task is the good end of its migration.
    pub(super) fn note_migration(&mut self, job: &str, seen: &TaskSeen) {
        let has_succeeded = seen.state == TaskState::Exited && seen.exit == Some(Exit::Code(0));
        if let Some(service) = migrated_by(job).and_then(|name| self.services.get_mut(name)) {
            service.migration.take_if(|step| *step == Migration::Running && has_succeeded);
        }
    }

    /// Called when the update of this service has stopped.
    pub(super) fn give_up_migration(&mut self, name: &str) {
        let task = self.tasks_of(&migration_name(name)).next().map(|task| task.number);
        if let Some(service) = self.services.get_mut(name).filter(|service| service.migration == Some(Migration::Running)) {
            (service.migration, service.failed_migration) = (Some(Migration::Due), task);
        }
    }
}
