//! Detects whether a project has changed since a plan was made for it.
//!
//! As in Terraform, a plan is a preview of what an apply would change. It must not be applied to
//! a project that has changed in the meantime.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::codec::fingerprint_of, projects::project::ProjectName, refusal::RefusalReason,
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns a fingerprint of the state on which a plan is based: everything in the project that
    /// an apply replaces. If the fingerprint has changed when the plan is applied, the plan is
    /// refused. What changes automatically, like tasks and autoscaled replicas, is left out.
    ///
    /// Managers with different Disco releases must compute the same value. So any edit of this
    /// function may take effect only after an upgrade is finished.
    pub(crate) fn plan_base(&self, project: &ProjectName) -> u64 {
        // Hash the version numbers, the Compose variables, the declared entries of the key-value
        // store (`keys`), and the options for backups and builds.
        let configuration = self.script_of(project).and_then(|script| {
            let current = script.current()?;
            let options = (&script.keys, &script.backups, &script.builds);
            Some((current.number, script.deployed_number, &current.variables, options))
        });

        let mut services = Vec::new();
        for service in self.services_of(project) {
            if !self.is_declared_by(project, &service.name) {
                continue;
            }
            // A script that scales a service also writes `manual_replicas`, but that is no user's
            // change.
            let is_autoscaled = service.is_scaled_by_script.is_some();
            let manual_replicas = if is_autoscaled { None } else { service.manual_replicas };
            services.push((&service.name, service.spec(), manual_replicas, service.is_stopped()));
        }

        // An apply can affect only two kinds of secrets.
        let mut secrets = Vec::new();
        for (key, secret) in self.secrets.iter().flatten() {
            let is_from_compose = secret.stack().is_some();
            let can_override_compose_variable = secret.override_set_ms.is_some();
            let is_affected = is_from_compose || can_override_compose_variable;
            if key.project == *project && is_affected {
                secrets.push((&key.name, &secret.sealed));
            }
        }
        fingerprint_of(&(configuration, services, secrets))
    }

    /// Records that a hook has scaled the service. That counts as autoscaling, so it does not
    /// invalidate a plan.
    pub(in crate::logic::state) fn note_scaled_by_script(&mut self, name: &str) {
        if self.allows(levels::SAVED_PLANS)
            && let Some(service) = self.services.get_mut(name)
        {
            service.is_scaled_by_script = Some(true);
        }
    }
}

pub(super) fn stale_plan(project: &ProjectName) -> CommandOutcome {
    CommandOutcome::because(RefusalReason::StalePlan { project: project.to_string() })
}
