//! Compares the services with the version to which their project has returned.
//!
//! A return leaves some services alone, like a database whose new image has run. Later applies
//! forget why, so only their declarations tell what is still different.

use super::compose_secrets::SecretChanges;
use crate::logic::state::State;
use disco_model::projects::{project::ProjectName, script::ModuleSet};
use std::collections::BTreeSet;

impl State {
    /// See `ProjectView::not_restored`.
    pub fn not_restored(&self, project: &ProjectName) -> Vec<String> {
        let Some(set) = self.restored_version(project) else { return Vec::new() };
        let declared = set.effect.iter().flat_map(|effect| effect.services.keys());
        let present = self.services_of(project).map(|service| &service.name);
        let mut names: BTreeSet<&String> = declared.chain(present).collect();
        names.retain(|name| self.is_declared_by(project, name) && !self.follows(name, set));
        names.into_iter().cloned().collect()
    }

    /// See `ServiceView::project_version`.
    pub(crate) fn followed_version(&self, service: &str) -> Option<u32> {
        let project = ProjectName::of(service);
        if self.restored_version(&project).is_some_and(|set| !self.follows(service, set))
            && let Some(set) =
                self.script_of(&project)?.sets.iter().rfind(|set| self.follows(service, set))
        {
            return set.number;
        }
        self.version_number(service)
    }

    /// Returns the version that a rollback has restored. Returns `None` for a version of an earlier
    /// release, which has recorded no effect.
    fn restored_version(&self, project: &ProjectName) -> Option<&ModuleSet> {
        let script = self.script_of(project).filter(|script| script.is_return.is_some())?;
        script.in_force().filter(|set| set.effect.is_some())
    }

    /// Whether the service is as this version has declared it, or has left it.
    fn follows(&self, name: &str, set: &ModuleSet) -> bool {
        let project = ProjectName::of(name);
        let spec = self.services.get(name).map(|service| service.spec());
        if let Some(untouched) = &set.untouched
            && set.scope().leaves(&project.short_name(name))
            && spec == untouched.services.get(name)
        {
            return true;
        }
        let declared = set.effect.as_ref().and_then(|effect| effect.services.get(name).copied());
        declared
            == spec.map(|spec| self.service_fingerprint(&project, spec, &SecretChanges::default()))
    }
}
