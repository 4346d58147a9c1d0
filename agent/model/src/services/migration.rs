//! Migrations (`update.before`): a program that must exit successfully before the tasks of a new
//! version start.
//!
//! A migration runs as a service of its own, like `web~before`, which exists only while the
//! migration runs. The name is always the same, so two migrations of a service cannot run at once.

use super::service::{Reservation, ServiceSpec, is_detached, service_of_one_off};
use crate::base::secret_text;
use alloc::{collections::BTreeMap, format, string::String};

pub use super::service_options::Migration;

const SUFFIX: &str = "~before";

/// The name of the job that runs the migrations of this service.
pub fn migration_name(service: &str) -> String {
    format!("{service}{SUFFIX}")
}

/// The reverse of `migration_name`.
pub fn service_of_migration_job(job: &str) -> Option<&str> {
    job.strip_suffix(SUFFIX)
}

/// Whether the task of this service idles until a client starts a program in it, as `disco run`
/// does. Migrations and detached runs are one-off tasks too, but run their command by themselves.
pub fn awaits_program(service: &str) -> bool {
    service_of_one_off(service).is_some()
        && service_of_migration_job(service).is_none()
        && !is_detached(service)
}

impl ServiceSpec {
    /// Returns the spec of the one-off job that runs the service's migration (`update.before`)
    /// before a new version starts. The job has the service's image, variables and volumes. Returns
    /// `None` if the service has no migration.
    pub fn for_migration(&self) -> Option<ServiceSpec> {
        let mut command = self.migration_command.clone()?;
        let mut command_secrets = None::<BTreeMap<_, _>>;
        for (index, word) in (0..).zip(&mut command).filter(|(_, word)| secret_text::is_text(word))
        {
            command_secrets.get_or_insert_default().insert(index, core::mem::take(word));
        }
        Some(ServiceSpec {
            command,
            command_secrets,
            logs: self.logs.clone(),
            // The job runs `command`. This second copy marks it as a migration, so that it is
            // placed only on nodes whose release supports migrations.
            migration_command: self.migration_command.clone(),
            stop_signal: self.stop_signal,
            stop_timeout_ms: self.stop_timeout_ms,
            update: super::service::UpdateSpec { only: None, ..self.update.clone() },
            // Reserve nothing: the old tasks do not stop for the migration, so on a full node it
            // would wait for ever. Its limits still apply.
            reserve: Some(Reservation::default()),
            ..self.for_single_task()
        })
    }

    /// Whether a migration that has run for this spec also counts for `next`. It does not count if
    /// the specs run differently: other variables, for example, may name another database.
    pub fn migrates_like(&self, next: &ServiceSpec) -> bool {
        let next = ServiceSpec { replicas: self.replicas, ..next.clone() };
        self.migration_command == next.migration_command
            && (self.runs_same_process(&next) || self.runs_same_process_ignoring_links(&next))
    }
}
