//! Finds out whether `disco apply` would change nothing, so that it can be skipped.
//!
//! An apply stores a *version* of the project's files (a `ModuleSet`). Running its script produces
//! a `Declaration` of the services and options that the project should have.

use crate::logic::state::{State, apply::CommandOutcome};
use disco_model::{
    base::codec,
    projects::{
        evaluation::SealedEvaluation,
        project::ProjectName,
        rollback::UpdateOrigin,
        script::{Declaration, ModuleSet},
        version::ProjectVersion,
    },
    services::service_record::Rollout,
};

/// The largest state that is cloned for the comparison. A larger state would cost too much memory,
/// so every apply is then stored.
const COPIED_BYTES_MAX: usize = 1 << 20;

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the id of the project's current version, if applying the version `new` would change
    /// nothing. `declared` is what the script of `new` has produced. `evaluation` is the same run's
    /// result in encrypted form, of which only the fingerprint is compared.
    ///
    /// Comparing the specs is not enough, because an apply also starts stopped services and undoes
    /// manual changes. So this applies the version to a copy of the state, and compares.
    pub(crate) fn version_if_apply_changes_nothing(
        &self,
        project: &ProjectName,
        new: &ModuleSet,
        declared: &Declaration,
        evaluation: Option<&SealedEvaluation>,
    ) -> Option<u64> {
        let script = self.script_of(project)?;
        let current = script.current()?;
        let current_id = script.version;
        let fingerprint = |evaluation: &SealedEvaluation| evaluation.fingerprint;
        let has_same_result =
            current.evaluation.as_deref().map(fingerprint) == evaluation.map(fingerprint);
        if current.files != new.files || !has_same_result {
            return None;
        }
        // Give up if an update is not complete, or if a copy of the state would take too much
        // memory. The apply then simply takes place.
        let has_unfinished_rollout =
            self.services_of(project).any(|service| service.rollout != Rollout::Done);
        if has_unfinished_rollout || codec::encoded_len(self) > COPIED_BYTES_MAX {
            return None;
        }

        let version = ProjectVersion {
            files: new.files.clone(),
            secrets: new.secrets.clone(),
            images: Some(declared.images().map(|(name, digest)| (name.clone(), digest)).collect()),
            permissions: new.permissions,
            evaluation: current.evaluation.clone(),
            ..ProjectVersion::default()
        };
        let mut trial = Box::new(self.clone());
        // Reuse the current version's id, or the two states could never be equal.
        trial.simulate_apply(project, current_id, version, declared)?;
        // Ignore what only records that an apply took place, such as new entries in the event log.
        trial.reset_apply_bookkeeping(self, project, current)?;
        (*trial == *self).then_some(current_id)
    }

    /// Stores `version` under the id `version_id`, and applies the services that it has `declared`.
    /// Returns `None` if either step is refused. Call it only on a copy of the state.
    fn simulate_apply(
        &mut self,
        project: &ProjectName,
        version_id: u64,
        version: ProjectVersion,
        declared: &Declaration,
    ) -> Option<()> {
        // The caller reuses the id of the current version, which may count as applied already.
        // Overwrite the last applied id, so that `declare` sees a new version.
        self.script_mut(project)?.applied = u64::MAX;
        // A version's id is the Raft log index at which it is stored.
        let log_index = version_id;
        if self.store_version(project, log_index, version) != CommandOutcome::Done {
            return None;
        }
        let outcome = self.declare(project, log_index, version_id, declared.clone());
        (outcome == CommandOutcome::Done).then_some(())
    }

    /// Erases the traces of a trial apply from this copy of the state, so that it can be compared
    /// with the `original`.
    ///
    /// Even an apply that changes nothing leaves traces, such as new events. This copies those
    /// fields back from `original`. `version` is the version that the trial has applied again, as
    /// stored in `original`.
    ///
    /// Returns `None` if a service or version that it must update no longer exists after the trial.
    fn reset_apply_bookkeeping(
        &mut self,
        original: &State,
        project: &ProjectName,
        version: &ModuleSet,
    ) -> Option<()> {
        self.events.clone_from(&original.events);
        self.next_event = original.next_event;
        for service in original.services_of(project) {
            // `origin` says what has started the service's last update.
            if matches!(service.origin, Some(UpdateOrigin::Apply { .. })) {
                self.services.get_mut(&service.name)?.origin.clone_from(&service.origin);
            }
        }
        // The trial may have marked the version as applied a second time. Find the version by its
        // id, the field `version`, and undo that.
        let stored_versions = &mut self.script_mut(project)?.versions;
        let reapplied =
            stored_versions.iter_mut().find(|stored| stored.version == version.version)?;
        if let (Some(effect), Some(original_effect)) = (&mut reapplied.effect, &version.effect) {
            effect.is_applied_again = original_effect.is_applied_again;
        }
        Some(())
    }
}
