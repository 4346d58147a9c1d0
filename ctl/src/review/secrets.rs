//! Decides whether `disco up` must ask before it changes secrets or Compose variables.
//!
//! Several people may deploy one project, each from their own folder with their own `.env`.
//! Changing a value that the same folder has deployed is routine. Two changes are not: one that
//! replaces somebody else's value, and one that reaches a database, which reads its password only
//! when it is first created.

use super::plan::Plan;
use crate::{
    folder::{modules::Draft, origin::Origin},
    terminal::names::shown,
};
use disco_compose::stored::{Entry, Verdict};
use disco_model::{projects::plan_line::PlannedChange, services::image::is_database};
use std::collections::BTreeSet;

/// Returns the reasons why the user should confirm the plan's changes of secrets, as sentences. The
/// list is empty if the changes are routine, as when a folder edits its own value.
pub(super) fn risks(plan: &Plan, draft: &Draft) -> Vec<String> {
    let mut replaced_secrets = Vec::new();
    for change in plan.changes() {
        if let PlannedChange::SecretsChanged { changed, removed, .. } = change {
            replaced_secrets.extend(changed.iter().chain(removed).cloned());
        }
    }

    // The plan may overwrite a value that somebody has deployed from another folder.
    let mut risks = Vec::new();
    let values_of_others = replaced_values_of_others(draft, &replaced_secrets);
    if !values_of_others.is_empty() {
        let names = Vec::from_iter(values_of_others).join(", ");
        risks.push(format!("this replaces {names}, which may have been set from another folder"));
    }

    // A database image reads its password only when it first creates its data.
    for image in draft.images_of_selected_services() {
        if image.name.as_deref().is_some_and(is_database)
            && gets_other_secret(plan, draft, &image.service)
        {
            risks.push(format!(
                "this changes a secret of `{}`, but an existing database keeps its old password",
                shown(&image.service)
            ));
        }
    }
    risks
}

/// Returns the names of the variables and secrets whose stored values would be replaced by `draft`,
/// the proposed version, and which may have been set from another folder. Replacing those could
/// undo a colleague's change.
///
/// `replaced_secrets` lists the secrets that the plan changes or removes.
pub fn replaced_values_of_others(draft: &Draft, replaced_secrets: &[String]) -> BTreeSet<String> {
    let deployed = Origin::of(&draft.modules.known.cluster);
    let mut names = replaced_variables_of_others(draft, &deployed, replaced_secrets);
    for secret in replaced_secrets {
        if is_secret_of_another_folder(draft, &deployed, secret) {
            names.insert(secret.clone());
        }
    }
    names
}

/// Returns the deployed Compose variables that would lose their value, and that may have been set
/// from another folder. `deployed` says how the current version was deployed, such as with which
/// flags.
fn replaced_variables_of_others(
    draft: &Draft,
    deployed: &Origin,
    replaced_secrets: &[String],
) -> BTreeSet<String> {
    // Besides the new variables, the draft has the deployed ones, as fetched from the cluster
    // (`known.manifest`).
    let deployed_variables = &draft.modules.known.manifest.entries;
    let new_variables = draft.variables();
    // Each new variable has a verdict from its comparison with the deployed one. `Replaces` means
    // that it has a different value.
    let overwritten_names = new_variables.names(Verdict::Replaces);

    let mut names = BTreeSet::new();
    for variable in deployed_variables {
        // A variable is affected if it gets a new value, or if the secret that stores it is
        // replaced.
        let is_affected = overwritten_names.contains(&variable.name)
            || variable.secret().is_some_and(|secret| replaced_secrets.contains(secret));
        if !is_affected {
            continue;
        }

        // Nothing is lost if any new variable still has the value, even under another name. Values
        // are compared by hash.
        let keeps_value = variable.digest.is_some()
            && new_variables.entries.iter().any(|new| new.digest == variable.digest);
        if !keeps_value && !is_value_from_this_folder(draft, deployed, variable) {
            names.insert(variable.name.clone());
        }
    }
    names
}

/// Returns whether the deployed value of `variable` came from the user's folder, so that replacing
/// it undoes nobody else's change.
fn is_value_from_this_folder(draft: &Draft, deployed: &Origin, variable: &Entry) -> bool {
    // `state` is what this folder knows about past deploys, and includes the folder's own id
    // (`checkout_id`). The cluster stores with each variable the id of the folder that last
    // deployed it (`giver`).
    let state = &draft.modules.known;
    let last_deployed_from = &variable.giver;
    if *last_deployed_from == state.checkout_id {
        return true;
    }

    // Another folder, such as a CI job's, deployed the variable last. The value is still ours if it
    // has not changed since we last applied the variable. The time of our apply comes from this
    // folder's records, and the time of the last change from the cluster.
    let last_applied_here_ms = state.memory.counted_ms.get(&variable.name);
    let last_changed_ms = variable.given_ms;
    let is_unchanged = last_applied_here_ms.is_some_and(|applied| *applied >= last_changed_ms);

    // That proves nothing if flags like `--env-file` now select other files than at the last
    // deploy.
    let reads_same_files = deployed.flags == draft.modules.sources.flags;
    is_unchanged && reads_same_files
}

/// Returns whether `secret` may last have been changed from a folder other than the user's.
/// `deployed` records how the current version was deployed.
///
/// Returns `false` for a secret that is built from Compose variables, like
/// `postgres://app:${PASSWORD}@db`, because its variables are checked individually instead.
fn is_secret_of_another_folder(draft: &Draft, deployed: &Origin, secret: &str) -> bool {
    let state = &draft.modules.known;
    // A file that a deploy has kept is stored like a variable.
    let mut files = state.manifest.secret_files.values();
    let is_built_from_variables = state.cluster.composed.contains(secret)
        && !files.any(|file| file.secret.as_deref() == Some(secret));
    // Earlier releases recorded no variables, so there may be none to check instead.
    let are_all_variables_recorded = state.manifest.is_complete;
    if is_built_from_variables && are_all_variables_recorded {
        return false;
    }
    let last_changed_from = deployed.secret_givers.get(secret);
    last_changed_from != Some(&state.checkout_id)
}

/// Returns whether the plan changes, adds or takes away a secret that `service` uses. `draft` is
/// the configuration that is about to be deployed.
fn gets_other_secret(plan: &Plan, draft: &Draft, service: &String) -> bool {
    // `needs` lists what the service uses in that configuration, including its secrets.
    let Some(needs) = draft.modules.needs.get(service) else { return false };
    let changes_environment = plan.changes().any(|change| {
        matches!(change, PlannedChange::ServiceChanged { service: changed, options, .. }
            if changed == service && options.iter().any(|option| option.starts_with("env.")))
    });

    plan.changes().any(|change| match change {
        // A running service is affected if the change restarts it.
        PlannedChange::SecretsChanged { changed, removed, restarts, .. } => {
            restarts.contains(service)
                // After `disco down`, nothing restarts, but a database still expects the old
                // password. So also check the secrets that the service declares.
                || changed.iter().any(|secret| needs.secrets.contains(secret))
                // A removed secret is no longer declared. Assume that it was this service's if the
                // service's environment changes too.
                || changes_environment && !removed.is_empty()
        }
        _ => false,
    })
}
