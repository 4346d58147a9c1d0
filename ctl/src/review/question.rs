//! Builds a plan's confirmation prompt: first why it is shown, then what confirming will do.

use super::{
    concern::{Command, Guard},
    plan::{Intent, Line, Plan},
    secrets,
};
use crate::{folder::modules::Draft, terminal::names::shown};
use disco_model::projects::plan_line::PlannedChange::*;

/// The question names at most this many subjects after each verb. The plan above it has all.
const SUBJECTS_MAX: usize = 4;

/// Returns the prompt with which the user confirms a whole plan, such as `Add cache and update
/// web?`. If data or secrets are at risk, sentences that say so come first.
pub fn question(plan: &Plan, draft: &Draft, intent: &Intent) -> String {
    // A phrase like "add cache and update web", or empty if no service changes.
    let actions = actions(plan);
    let rollback_version = intent.returns_to;
    let request = match (intent.command, rollback_version) {
        // These commands deploy no version, so a build on a node is all that there is to confirm.
        (Command::Run | Command::Build, _) => return "Build on a node?".to_owned(),
        (Command::Rollback, Some(number)) => return format!("Roll back to version {number}?"),
        (Command::Rollback, None) => return "Roll back to the previous version?".to_owned(),
        _ if plan.awaits_build && actions.is_empty() => "build on a node, and deploy".to_owned(),
        _ if plan.awaits_build => format!("build on a node, and {actions}"),
        _ if actions.is_empty() => "no service changes. Store this folder's version".to_owned(),
        // A bootstrap is mainly about machines, and changes the services in addition.
        (Command::Bootstrap, _) => format!("also {actions}"),
        _ => actions,
    };

    let mut reasons = Vec::from_iter(plan.lines.iter().filter_map(reason));
    reasons.dedup();
    // If any change falls in the risk category for changed secrets, say what may break.
    let changes_secrets =
        plan.lines.iter().any(|line| line.guard(intent, plan.is_remote) == Guard::SecretChanged);
    if changes_secrets {
        reasons.extend(secrets::risks(plan, draft));
    }
    with_reasons(&reasons, &format!("{request}?"))
}

/// Puts the reasons before the question, each as a sentence.
pub(super) fn with_reasons(reasons: &[String], question: &str) -> String {
    let mut sentences = Vec::from_iter(reasons.iter().map(|reason| format!("{reason}.")));
    sentences.push(question.to_owned());
    for first_letter in sentences.iter_mut().filter_map(|sentence| sentence.get_mut(..1)) {
        first_letter.make_ascii_uppercase();
    }
    sentences.join(" ")
}

/// Returns a sentence about the data or the manually set secrets that this plan line puts at risk.
/// Returns `None` for any other line.
fn reason(line: &Line) -> Option<String> {
    Some(match line.change.as_ref()? {
        ServiceChanged { service, lost: Some(lost), .. }
        | ServiceRemoved { service, lost: Some(lost), .. } => {
            format!("service `{}` loses its files in {lost}", shown(service))
        }
        VolumeLeft { service, volume, .. } => {
            format!("service `{}` will no longer see its data in {volume}", shown(service))
        }
        VolumeShared { volume, .. } => format!("two services will write to {volume}"),
        SecretsChanged { by_hand, .. } if !by_hand.is_empty() => {
            format!("this replaces {}, which `disco secret set` has set", by_hand.join(", "))
        }
        _ => return None,
    })
}

/// Summarizes the plan's changes, for example `add cache and update web, worker`.
fn actions(plan: &Plan) -> String {
    let mut actions = Vec::new();
    for (sign, verb) in [("+", "add"), ("~", "update"), ("-", "remove")] {
        let lines = plan.lines.iter().filter(|line| line.shown.sign == sign);
        let mut subjects = Vec::from_iter(lines.map(subject));
        if subjects.len() > SUBJECTS_MAX {
            let omitted_count = subjects.split_off(SUBJECTS_MAX - 1).len();
            subjects.push(format!("{omitted_count} others"));
        }
        if !subjects.is_empty() {
            actions.push(format!("{verb} {}", subjects.join(", ")));
        }
    }
    actions.join(" and ")
}

fn subject(line: &Line) -> String {
    match &line.change {
        Some(
            ServiceAdded { service, .. }
            | ServiceChanged { service, .. }
            | ServiceRemoved { service, .. },
        ) => shown(service),
        _ => line.shown.subject.clone(),
    }
}
