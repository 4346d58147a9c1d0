//! Decides whether to deploy what a project's script has declared.
//!
//! The `configure` function of `cluster.js` does two things: it declares the project's services,
//! and it registers callbacks. Its declaration is deployed after `disco apply`, a rollback, or a
//! reload (SIGHUP). The function also runs at other times, such as after a leader election, only to
//! register the callbacks again. If it declares something different then, for example because it
//! has asked an outside API, the status reports this *drift*, but nothing is deployed.

use super::{HookScheduler, questions::prepare_comparison, timetable::HookTimetable};
use crate::logic::{
    levels, plan,
    replica::Replica,
    state::{State, digest},
};
use disco_model::{
    base::{codec, limits::STORED_PLAN_BYTES_MAX},
    command::ProjectChange,
    projects::{
        evaluation::SealedEvaluation,
        plan_line::PlannedChange,
        project::ProjectName,
        script::{Declaration, ModuleSet, ScriptReport},
    },
};
use std::collections::BTreeSet;

impl Replica {
    /// Handles the services that `configure` has declared when this `version` of the script ran.
    /// Deploys them if the version is new or is being reloaded, and otherwise only checks them for
    /// drift. `timetable` tracks this project's script calls and their status.
    pub(super) fn declare(
        &mut self,
        timetable: &mut HookTimetable,
        version: u64,
        report: ScriptReport,
    ) {
        let project = &timetable.project;
        let Some(script) = self.state.script_of(project) else { return };
        let Some(stored) = script.versions.iter().find(|stored| stored.version == version) else {
            return;
        };

        // Add what only the cluster knows, such as the networks that are shared with other
        // projects.
        let mut declaration = report.declared.unwrap_or_default().with_full_names(project);
        let permissions = self.state.permissions_of(project);
        self.state.complete_version(project, stored, permissions, &mut declaration);
        // The state has a digest (hash) of the deployed declaration.
        let digest_differs = script.digest != digest(&declaration);

        timetable.has_reported_options = self.state.allows(levels::DELETED_OPTIONS);
        let lacks_options = self.state.lacks_option_origins(project);

        let is_new = script.applied != version;
        if is_new || timetable.is_reloading {
            // A rollback to a version that has run is never refused for what it opens.
            let returns = is_new && script.is_rollback.is_some() && stored.was_deployed.is_some();
            if !returns {
                let services = &declaration.services;
                let bypass = self.new_bypass(project, services).map(|reason| reason.to_string());
                if let Some(reason) =
                    bypass.or_else(|| self.open_environment(project, stored, services))
                {
                    return self.fail_declaration_permanently(timetable, reason);
                }
            }

            // Deploy. The `evaluation` is a recording of this run's result. Store it too,
            // encrypted, so that a rollback can declare exactly the same without relying on a new
            // run.
            let evaluation = report
                .evaluation
                .and_then(|output| self.seal_evaluation(project, &stored.files, &output));
            let has_new_evaluation = evaluation.is_some() && evaluation != stored.evaluation;
            let has_changed = is_new || digest_differs || has_new_evaluation || lacks_options;
            let is_first_deploy = stored.was_deployed.is_none() && script.is_rollback.is_none();
            if is_new && is_first_deploy && self.state.allows(levels::DEPLOY_RECORDS) {
                let text = plan_text(&self.state, project, stored, &declaration, &report.left_out);
                declaration.plan = Some(text);
            }
            return self.propose_declaration(
                timetable,
                version,
                declaration,
                evaluation,
                has_changed,
            );
        }

        // This version is deployed already, so only check for drift. A restore from a backup can
        // lose the stored digest, and a mismatch then proves nothing.
        let has_lost_digest = self.state.is_declaration_digest_unknown(script);
        timetable.has_drifted = match stored.evaluation {
            // The process that ran the script was given the recording, and has compared the two.
            Some(_) => report.has_drifted,
            None => digest_differs && !has_lost_digest,
        };
        // To store a lost digest or the declared options, propose the declaration. That changes no
        // service.
        if has_lost_digest && digest_differs || lacks_options {
            self.propose_declaration(timetable, version, declaration, None, true);
        }
    }

    /// Proposes a script's `declaration` for the Raft log if it `has_changed`. If the user has
    /// requested a reload, also marks that as done.
    ///
    /// `encrypted_evaluation` is a recording of this run's result, which a rollback reuses.
    /// `timetable` tracks this project's script calls and their status.
    fn propose_declaration(
        &mut self,
        timetable: &mut HookTimetable,
        version: u64,
        mut declaration: Declaration,
        encrypted_evaluation: Option<Box<SealedEvaluation>>,
        has_changed: bool,
    ) {
        let plan = declaration.plan.take();
        let bytes = codec::encoded_len(&declaration);
        let max_bytes = self.state.capacity().declaration_bytes;
        if bytes > max_bytes {
            // The declaration is too large for the log. The proposal would be refused and repeated,
            // but the user would not see why. So report the error here.
            let reason =
                format!("the declaration has {bytes} bytes, but at most {max_bytes} are allowed");
            return self.fail_declaration_permanently(timetable, reason);
        }
        if has_changed {
            (declaration.evaluation, declaration.plan) = (encrypted_evaluation, plan);
            let declaration = Box::new(declaration);
            self.propose_for_script(timetable, ProjectChange::Declare { version, declaration });
        }

        // If the proposal has failed, `configure` runs again later, so the reload is not done yet.
        // `propose_for_script` requests that run by clearing `configured_version`.
        let will_run_again = timetable.configured_version.is_none();
        if !will_run_again {
            timetable.is_reloading = false;
        }
    }

    /// Records whether the script now declares something other than what is deployed. Called after
    /// a callback. The script's process exits when it is idle, and a new one runs `configure` again
    /// to get the callbacks.
    pub(super) fn note_drift(&self, timetable: &mut HookTimetable, has_drifted: bool) {
        let version = self.state.script_of(&timetable.project).and_then(|script| script.current());
        let has_saved_output = version.is_some_and(|version| version.evaluation.is_some());

        // If the version has not saved its script's output, a run is compared only with the first
        // run under this leader. A match with that run does not prove that earlier drift is gone.
        if has_drifted || has_saved_output {
            timetable.has_drifted = has_drifted;
        }
    }
}

/// Returns what the `declaration` of a new `version` changes, as the lines of `disco plan`. Like
/// those, they have the names of secrets, but never their values. A last line counts the lines that
/// exceed `STORED_PLAN_BYTES_MAX`.
fn plan_text(
    state: &State,
    project: &ProjectName,
    version: &ModuleSet,
    declaration: &Declaration,
    left_out: &BTreeSet<String>,
) -> String {
    let mut declared = declaration.clone();
    let (state, _) = prepare_comparison(state, project, version, false, &mut declared);
    let (changes, summary) =
        plan::changes_with_summary(&state, project, &declared, version, false, left_out);

    let mut text = String::new();
    let mut omitted = 0;
    for change in &changes {
        let short = match change {
            PlannedChange::ServiceAdded { service, .. }
            | PlannedChange::ServiceChanged { service, .. } => summary.services.get(service),
            _ => None,
        };
        let detail = short.cloned().unwrap_or_else(|| change.detail());
        let colon = if detail.is_empty() { "" } else { ": " };
        let line = format!("{} {}{colon}{detail}\n", change.sign(), change.subject());
        if text.len() + line.len() <= STORED_PLAN_BYTES_MAX {
            text.push_str(&line);
        } else {
            omitted += 1;
        }
    }
    if omitted > 0 { format!("{text}and {omitted} more\n") } else { text }
}

impl HookScheduler {
    pub(in crate::logic::replica) fn drift_notes(&self) -> impl Iterator<Item = String> {
        self.timetables.iter().filter(|timetable| timetable.has_drifted).map(|timetable| {
            format!(
                "{} declared something else when it last ran, but that was not deployed; run \
                 `disco plan` to see the difference, and `disco apply` to deploy it",
                timetable.script_name_for_log()
            )
        })
    }
}
