//! Rolls a service back at the request of a hook (a callback in cluster.js), for example after a
//! failed smoke test.
//!
//! A test that fails for an external reason fails for the old version too. So the rejected update
//! is recorded as failed, and no hook can return to it or roll back further.

use super::declarations::{InitializingDependents, no_service};
use crate::logic::state::{State, apply::CommandOutcome, projects::compose_secrets::SecretChanges};
use disco_model::{
    base::codec::fingerprint_of,
    projects::{project::ProjectName, rollback::Rejection, script::ModuleSet},
    services::{service::ServiceSpec, service_record::ServiceRecord},
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Rolls the service `name` back at the request of a script's hook, for example after a failed
    /// smoke test. Marks the rejected spec as failed, so that no later hook returns to it. If the
    /// project's deployed version declares that spec, all versions that do are marked too.
    pub(in crate::logic::state) fn service_reject(
        &mut self,
        project: &ProjectName,
        name: &str,
    ) -> CommandOutcome {
        let Some(service) = self.services.get(name).filter(|_| project.owns(name)) else {
            return no_service(name);
        };
        if let Some(reason) = self.reason_to_refuse_rollback(project, service) {
            let reason = format!("service `{name}` cannot be rolled back, because {reason}");
            return CommandOutcome::refused("invalid", reason);
        }

        // Find the project versions that declare the rejected spec.
        let failed_versions: Vec<u32> =
            (self.versions_with(project, name, service.spec()).into_iter())
                .filter_map(|set| set.number)
                .collect();
        let deployed = self.script_of(project).and_then(|script| script.deployed_number);
        let number = deployed.filter(|number| failed_versions.contains(number));
        let rejection = Rejection { spec: fingerprint_of(service.spec()), number };

        let outcome = self.service_rollback(name, InitializingDependents::LeaveRunning);
        if outcome != CommandOutcome::Done {
            return outcome;
        }
        if let Some(service) = self.services.get_mut(name) {
            service.rejection = Some(rejection);
        }

        // Without a number, the spec was set by a hook or by hand, so no version has failed.
        let Some(number) = number else {
            self.record_automatic_rollback(name, "a hook has rejected its update".into());
            return CommandOutcome::Done;
        };
        self.record_automatic_rollback(name, format!("a hook has rejected version {number}"));
        let failure = format!("service {}: a hook has rolled it back", project.short_name(name));
        self.event("version.failed", project.name(), &format!("version {number}: {failure}"));
        for number in failed_versions {
            self.edit_project_version(project, number, |set| {
                set.failure.get_or_insert_with(|| failure.clone());
            });
        }
        CommandOutcome::Done
    }

    /// Returns the reason, as part of a sentence, if a hook must not roll this service back. A test
    /// that fails for an external reason fails for every version, so a hook may go back only one
    /// step, and never to a version that has failed.
    fn reason_to_refuse_rollback(
        &self,
        project: &ProjectName,
        service: &ServiceRecord,
    ) -> Option<&'static str> {
        if service.rollback_reason.is_some() {
            return Some("it has already been rolled back");
        }
        // The service is still initializing a new volume, as a database does at its first start.
        if self.restart_interrupts_first_start(&service.name) {
            return Some("that would interrupt a first start on a new volume");
        }
        // `target` is the spec that the rollback would restore. It has failed if a hook has
        // rejected it before, or if all the project's stored deploys (`versions`) that declare it
        // are marked as failed.
        let target: &ServiceSpec = service.specs.get(&service.rollback_target()?)?;
        let was_rejected = service.rejection.is_some_and(|it| it.spec == fingerprint_of(target));
        let versions = self.versions_with(project, &service.name, target);
        let have_failed = !versions.is_empty() && versions.iter().all(|set| set.failure.is_some());
        (was_rejected || have_failed).then_some("its previous version has failed")
    }

    /// The stored versions that declare the service with this spec.
    fn versions_with(
        &self,
        project: &ProjectName,
        name: &str,
        spec: &ServiceSpec,
    ) -> Vec<&ModuleSet> {
        let fingerprint = self.service_fingerprint(project, spec, &SecretChanges::default());
        let declared = |set: &ModuleSet| set.effect.as_ref()?.services.get(name).copied();
        let sets = self.script_of(project).into_iter().flat_map(|script| &script.versions);
        sets.filter(|set| declared(set) == Some(fingerprint)).collect()
    }

    /// Whether a hook has rolled back a service of this version.
    pub(in crate::logic::state) fn is_rejected(&self, project: &ProjectName, number: u32) -> bool {
        let mut rejections = self.services_of(project).filter_map(|service| service.rejection);
        rejections.any(|rejection| rejection.number == Some(number))
    }
}
