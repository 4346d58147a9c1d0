//! Starts the services that `disco run` needs.
//!
//! On this machine, they are updated to match the Compose file, as Docker Compose does. On a remote
//! cluster, existing services stay as they were deployed, because a one-off command from a
//! developer's checkout must not deploy that developer's unfinished edits.

use crate::{
    cluster::rollout,
    commands::{
        projects::{
            apply::{LeftStopped, Planner, WaitOptions},
            selection,
        },
        session::ClusterSession,
    },
    folder::modules::Draft,
    review::{Caller, Command, Intent, Limit, Plan},
    terminal::{message::Failure, progress::Progress, text::plain},
};
use disco_model::projects::plan_line::PlannedChange;
use proto::v1::project_write::Change;

/// Starts the dependencies of a `disco run`, and waits for those in `required`. `draft` is the
/// project as this folder defines it, and `draft.scope.only` lists the dependencies.
///
/// Suppose that `disco run web` needs `db` and `cache`. On this machine, that works like `disco up
/// db cache`. On a remote cluster where `db` is stopped and `cache` does not exist, `db` is started
/// as it was deployed, and only `cache` is deployed from this folder.
///
/// # Errors
/// Besides the usual failures of `up`, another login has stopped a required service.
pub async fn start(
    session: &mut ClusterSession,
    mut draft: Draft,
    required: Vec<String>,
    caller: Caller,
) -> Result<(), Failure> {
    // Act like `disco up`, but as a step of another command: print no JSON, and store a new version
    // of the project only if something changes.
    let intent = Intent { is_step: true, ..Intent::new(Command::Up, caller) };
    let mut options =
        WaitOptions { named: Some(required.clone()), retries: true, ..Default::default() };
    let project = session.project()?;
    let required: Vec<String> = required.iter().map(|name| project.full_name(name)).collect();
    let mut planner = Planner::new(session, draft.clone(), intent).await?;

    // Only the cluster knows which stops are this login's own, and its plan says so.
    let mut left_stopped = LeftStopped::default();
    if planner.before.services.iter().any(|service| !service.stopped_by.is_empty()) {
        let plan = planner.request_plan(session).await?;
        left_stopped = LeftStopped::in_plan(&plan, &draft, &project, &planner.before);
        left_stopped.check_not_needed(&planner.before, &required)?;
    }
    if session.context.remote_cluster().is_none() {
        let settled = planner.settle(session).await?;
        return settled.send(session).await?.wait(session, &mut options).await;
    }
    left_stopped.warn(session.out, &planner.before);

    // On a remote cluster, plan a deploy, including the mounted files, only to report how the
    // existing services differ. That plan is not carried out.
    let plan = planner.with_files(session).await?;
    for (service, difference) in differences(&plan, &[]) {
        session.out.say(format!("{service} stays as it is; the file differs: {difference}"));
    }

    // The client caches the cluster's status. Clear that cache, because a service may have been
    // stopped in the meantime. Then read the project's services (`&[]` means all, and `false`
    // forbids an outdated answer), and find the missing and stopped dependencies.
    session.client.end_read_group();
    let status = selection::status(session, &[], false).await?;
    let mut missing = Vec::new();
    let mut stopped = Vec::new();
    for name in &draft.scope.only {
        match rollout::scope::find(&status, &project.full_name(name)) {
            None => missing.push(name.clone()),
            Some(service) if service.stopped => stopped.push(service.name.clone()),
            Some(_) => {}
        }
    }

    // Deploy only the missing services, without redeploying what they depend on.
    let mut addition = None;
    if !missing.is_empty() {
        let with_dependencies = false;
        draft.choose(missing, with_dependencies);

        // They must still wait for their dependencies before they start.
        draft.scope.ignores_order = false;

        // Get the plan confirmed (`settle`), and send it. It may only add services.
        let intent = Intent { limit: Some(Limit::OnlyNewServices), ..intent };
        let confirmed_plan = Planner::new(session, draft, intent).await?.settle(session).await?;
        addition = Some(confirmed_plan.send(session).await?);
    }

    // Start the stopped services before waiting for the new ones, which may depend on them.
    stopped.retain(|name| left_stopped.allows_start(&status, name));
    selection::change(session, &stopped, Change::ServicesStart).await?;
    if let Some(mut sent) = addition {
        sent.wait(session, &mut options).await?;
    }

    // Finally, wait for all required services. `unchanged` is the list for services that need not
    // have been updated by this command.
    let wait = rollout::Wait { unchanged: required, ..Default::default() };
    let progress = Progress::new(session.out);
    rollout::until_settled(&mut session.client, &wait, |message| progress.line(message))
        .await
        .map(drop)
}

/// Returns each existing service that `plan` would change, with a description of the change.
/// Changes of the options in `ignored` are left out.
pub fn differences(plan: &Plan, ignored: &[&str]) -> Vec<(String, String)> {
    let mut differences = Vec::new();
    for change in plan.changes().cloned() {
        match change {
            PlannedChange::ServiceChanged { service, options, changes, .. } => {
                // Ignore two differences that are not the user's edits. The plan for `disco run`
                // leaves out the service's dependencies, whose options begin with `after.`. And
                // `stopped` differs if somebody has stopped the service.
                let is_edit = |option: &str| {
                    !option.starts_with("after.")
                        && option != "stopped"
                        && !ignored.contains(&option)
                };
                // `options` names the changed options, and `changes` has a description of each, in
                // the same order.
                let edits = options.iter().zip(changes).filter(|(option, _)| is_edit(option));
                let texts = Vec::from_iter(edits.map(|(_, text)| text));
                if !texts.is_empty() {
                    differences.push((service, plain(&texts.join(", "))));
                }
            }
            PlannedChange::SecretsChanged { restarts, .. } => {
                differences
                    .extend(restarts.into_iter().map(|it| (it, "the value of a secret".into())));
            }
            _ => {}
        }
    }
    differences
}
