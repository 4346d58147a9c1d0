//! Stores *evaluations*: the recorded results of running a project's script, cluster.js.
//!
//! Each stored version of a project may have one. Evaluations have their own size limit, so they
//! take no space from versions, services and keys.

use crate::logic::state::State;
use disco_model::{
    base::{codec, limits::EVALUATIONS_BYTES_KEPT},
    projects::{evaluation::SealedEvaluation, project::ProjectName, script::ScriptRecord},
};

/// Frozen: replaying the log can call these methods.
impl State {
    pub(crate) fn evaluations_bytes(&self) -> usize {
        self.projects().filter_map(|project| self.script_of(project)).map(evaluations_bytes).sum()
    }

    /// Stores with the project's current version what its script has declared (the evaluation).
    pub(super) fn store_evaluation(
        &mut self,
        project: &ProjectName,
        evaluation: Box<SealedEvaluation>,
    ) {
        let Some(script) = self.script_mut(project) else { return };
        if let Some(set) = script.versions.iter_mut().find(|set| set.version == script.version) {
            set.evaluation = Some(evaluation);
        }
        self.prune_evaluations();
    }

    /// Keeps the stored evaluations (the recorded results of scripts) of all projects within their
    /// size limit. Those of older versions are dropped first, then those of current versions, and
    /// last those that have yet to be applied.
    pub(super) fn prune_evaluations(&mut self) {
        // An evaluation includes the responses to the script's `fetch` and `run` calls, which can
        // be large. Keep those only for each project's current and previous version.
        self.scripts_mut().for_each(drop_old_responses);
        let mut excess = self.evaluations_bytes().saturating_sub(EVALUATIONS_BYTES_KEPT);
        if excess == 0 {
            return;
        }
        // Sort the stored versions of all projects, the least important first.
        let mut versions = Vec::new();
        for script in self.scripts_mut() {
            for stored in &mut script.versions {
                let is_current = stored.version == script.version;
                let awaits_apply = is_current && stored.version != script.applied;
                let importance = (awaits_apply, is_current, stored.version);
                versions.push((importance, stored));
            }
        }
        versions.sort_by_key(|(importance, _)| *importance);
        for (_, stored) in versions {
            if excess > 0
                && let Some(evaluation) = stored.evaluation.take()
            {
                excess = excess.saturating_sub(codec::encoded_len(&evaluation));
            }
        }
    }
}

pub(super) fn evaluations_bytes(script: &ScriptRecord) -> usize {
    script.versions.iter().filter_map(|set| set.evaluation.as_ref()).map(codec::encoded_len).sum()
}

/// Drops the stored responses of all but the current and the previous version, because responses
/// can be large.
fn drop_old_responses(script: &mut ScriptRecord) {
    let Some(current) = script.current() else { return };
    let needed = [current.number, current.previous];
    let old = script.versions.iter_mut().filter(|set| !needed.contains(&set.number));
    for evaluation in old.filter_map(|set| set.evaluation.as_mut()) {
        evaluation.responses = None;
    }
}
