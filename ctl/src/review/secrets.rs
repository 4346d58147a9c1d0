//! Decides whether `up` must ask about changed secrets.
//!
//! A folder's edit of its own value is routine. Two changes are not: one that replaces somebody
//! else's value, and one that reaches a database, which reads its password only when it is created.

use super::plan::Plan;
use crate::{
    folder::{modules::Draft, origin::Origin},
    terminal::names::shown,
};
use disco_compose::stored::{Entry, Verdict};
use disco_model::{projects::plan_line::PlannedChange, services::image::is_database};
use std::collections::BTreeSet;

/// Returns the reasons to ask, as sentences. It is empty if all changes of secrets are routine.
pub(super) fn risks(plan: &Plan, draft: &Draft) -> Vec<String> {
    let mut lost = Vec::new();
    for change in plan.changes() {
        if let PlannedChange::SecretsChanged { changed, removed, .. } = change {
            lost.extend(changed.iter().chain(removed).cloned());
        }
    }

    let mut risks = Vec::new();
    let foreign = replaced_values_of_others(draft, &lost);
    if !foreign.is_empty() {
        let names = Vec::from_iter(foreign).join(", ");
        risks.push(format!("this replaces {names}, which may have been set from another folder"));
    }
    for image in draft.concerned_images() {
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

/// Returns the variables and secrets whose stored values the draft would replace, and which may
/// have been set from another folder. `lost` lists the secrets that the plan changes or removes.
pub fn replaced_values_of_others(draft: &Draft, lost: &[String]) -> BTreeSet<String> {
    let known = &draft.modules.known;
    let deployed = Origin::of(&known.cluster);
    let found = draft.variables();
    let replaced = found.names(Verdict::Replaces);

    // CI is recorded as a value's sender even if it resends the same value, so also compare the
    // time of the change. That time is meaningless if `--env-file` now selects other files.
    let has_same_files = deployed.flags == draft.modules.sources.flags;
    let was_here = |stored: &Entry| {
        stored.giver == known.folder
            || has_same_files && known.memory.counted_ms.get(&stored.name) >= Some(&stored.given_ms)
    };
    let stays = |stored: &Entry| {
        stored.digest.is_some() && found.entries.iter().any(|new| new.digest == stored.digest)
    };

    let mut names = BTreeSet::new();
    for stored in &known.manifest.entries {
        let is_affected = replaced.contains(&stored.name)
            || stored.secret().is_some_and(|secret| lost.contains(secret));
        if is_affected && !stays(stored) && !was_here(stored) {
            names.insert(stored.name.clone());
        }
    }

    for secret in lost {
        let is_of_variables = known.manifest.is_complete && known.cluster.composed.contains(secret);
        if !is_of_variables && deployed.secret_givers.get(secret) != Some(&known.folder) {
            names.insert(secret.clone());
        }
    }
    names
}

/// Whether the plan changes, adds or takes away a secret of this service.
fn gets_other_secret(plan: &Plan, draft: &Draft, service: &String) -> bool {
    let Some(needs) = draft.modules.needs.get(service) else { return false };
    let has_other_variables = plan.changes().any(|change| {
        matches!(change, PlannedChange::ServiceChanged { service: changed, options, .. }
            if changed == service && options.iter().any(|option| option.starts_with("env.")))
    });

    plan.changes().any(|change| match change {
        // After `down`, nothing restarts, but the data is still there.
        PlannedChange::SecretsChanged { changed, removed, restarts, .. } => {
            restarts.contains(service)
                || changed.iter().any(|secret| needs.secrets.contains(secret))
                || has_other_variables && !removed.is_empty()
        }
        _ => false,
    })
}
