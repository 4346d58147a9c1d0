//! Finds the services that a rollback of their project has not restored.
//!
//! A rollback to a stored version (a `ModuleSet`) leaves some services alone, such as a database
//! whose new image has already run. The reason is not stored permanently, so these functions
//! compare each service with the spec that the version has recorded for it.

use super::compose_secrets::SecretChanges;
use crate::logic::state::State;
use disco_model::projects::{project::ProjectName, script::ModuleSet};
use std::collections::BTreeSet;

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the services that differ from the version to which the project was rolled back, such
    /// as a database that had to keep its new image. The list is empty unless the deployed version
    /// was restored by a rollback.
    pub fn not_restored(&self, project: &ProjectName) -> Vec<String> {
        let Some(set) = self.restored_version(project) else { return Vec::new() };
        let declared = set.effect.iter().flat_map(|effect| effect.services.keys());
        let existing = self.services_of(project).map(|service| &service.name);
        let mut names: BTreeSet<&String> = declared.chain(existing).collect();
        names.retain(|name| {
            self.is_declared_by(project, name) && !self.service_matches_version(name, set)
        });
        names.into_iter().cloned().collect()
    }

    /// Returns the number of the project version whose spec the service has.
    ///
    /// Suppose that a project is rolled back from version 5 to 4, but its database is left on the
    /// new image. The result is then 5 for the database, and 4 for the other services.
    pub(crate) fn followed_version(&self, service: &str) -> Option<u32> {
        let project = ProjectName::from_full_name(service);
        // `restored_version` is the version to which the project was rolled back, if any. If the
        // service does not have that version's spec, the rollback has skipped it. Then find the
        // newest stored version (`set`) whose spec it does have.
        if self
            .restored_version(&project)
            .is_some_and(|set| !self.service_matches_version(service, set))
            && let Some(set) = self
                .script_of(&project)?
                .versions
                .iter()
                .rfind(|set| self.service_matches_version(service, set))
        {
            return set.number;
        }
        // Otherwise, use the number that the project's record gives, as `disco history` shows it.
        self.version_number(service)
    }

    /// Returns the version that a rollback has restored. Returns `None` for a version of an earlier
    /// release, which has recorded no effect.
    fn restored_version(&self, project: &ProjectName) -> Option<&ModuleSet> {
        let script = self.script_of(project).filter(|script| script.is_rollback.is_some())?;
        script.deployed().filter(|set| set.effect.is_some())
    }

    /// Whether the service `name` now has the spec that it had under this stored `version` of its
    /// project. A service that exists neither now nor in that version matches too.
    fn service_matches_version(&self, name: &str, version: &ModuleSet) -> bool {
        let project = ProjectName::from_full_name(name);
        let spec = self.services.get(name).map(|service| service.spec());
        // A partial deploy, like `disco up web`, skips the other services, and saves their specs in
        // `untouched`. If it may have skipped this service, compare with the saved spec.
        if let Some(untouched) = &version.untouched {
            let could_be_skipped = version.scope().keeps_undeclared(&project.short_name(name));
            if could_be_skipped && spec == untouched.services.get(name) {
                return true;
            }
        }
        // Otherwise, compare hashes. The version's `effect` has a hash of each deployed service's
        // spec and secrets.
        let recorded_hash =
            version.effect.as_ref().and_then(|effect| effect.services.get(name).copied());
        // Compute the same hash from the service's current spec and secrets.
        let current_hash =
            spec.map(|spec| self.service_fingerprint(&project, spec, &SecretChanges::default()));
        recorded_hash == current_hash
    }
}
