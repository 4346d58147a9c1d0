//! Keeps a deploy from opening a site that is meant to be protected.
//!
//! The leader checks each plan, and checks again before it proposes a declaration, because a client
//! need not ask for a plan. `apply` knows nothing of these rules, so they can change.

use super::decrypt_saved_output;
use crate::logic::{
    plan::{self, Specs},
    replica::Replica,
};
use disco_model::{
    projects::{project::ProjectName, script::ModuleSet},
    refusal::RefusalReason,
};

impl Replica {
    /// Returns why `project` must not get these `services`, if they publish a port that newly
    /// bypasses the protection of a route.
    pub(in crate::logic::replica) fn new_bypass(
        &self,
        project: &ProjectName,
        services: &Specs,
    ) -> Option<RefusalReason> {
        plan::new_bypass(&self.state, services, || self.deployed_specs(project))
    }

    /// Returns why `project` must not get the `services` of `version`, if it is an environment that
    /// would newly serve to everybody what production protects.
    pub(super) fn open_environment(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        services: &Specs,
    ) -> Option<String> {
        let deployed = |project: &ProjectName| self.deployed_specs(project);
        plan::check_protected_like_production(&self.state, project, version, services, deployed)
            .err()
    }

    /// Returns the services of `project`, including those that `disco down` has removed since their
    /// deploy.
    fn deployed_specs(&self, project: &ProjectName) -> Specs {
        let present = self.state.services.iter();
        let present = present.filter(|(name, _)| self.state.is_declared_by(project, name));
        let mut specs =
            Specs::from_iter(present.map(|(name, service)| (name.clone(), service.spec().clone())));
        let Some(script) = self.state.script_of(project) else { return specs };

        // A version that has deployed only some services leaves the others to its predecessors.
        let versions = std::iter::successors(script.deployed(), |version| {
            if version.scope().only.is_empty() {
                None
            } else {
                script.with_number(version.previous?)
            }
        });
        for version in versions.take(script.versions.len()) {
            let Some(output) = decrypt_saved_output(&self.config, project, version) else {
                continue;
            };
            let mut declaration = output.declaration;
            version.scope().retain_selected(&mut declaration.services);
            for (name, spec) in declaration.with_full_names(project).services {
                specs.entry(name).or_insert(spec);
            }
        }
        specs
    }
}
