//! `disco apply`, and the steps shared by all commands that deploy: plan the changes, get them
//! confirmed, store them as a new numbered version of the project, and wait for the rollout.
//!
//! A `Draft` is the configuration to deploy. An `Intent` is the running command with its flags.

pub mod bootstrap;
mod client_edits;
mod gather;
mod left_stopped;
mod left_values;
mod origin;
mod overwritten_files;
mod reads;
mod settle;
mod undeclared;
mod wait;

pub use client_edits::ClientEdits;
pub use gather::Planner;
pub use left_stopped::LeftStopped;
pub use left_values::report_left_values;
pub use reads::group_planning_reads;
pub use settle::{Settled, cancel_failed_version, retry_while_stale, stale};
pub use undeclared::keep_unselected;
pub use wait::WaitOptions;

use super::history;
use crate::{
    cluster::{rollout::script_of, taken_over},
    commands::session::ClusterSession,
    folder::modules::Draft,
    review::{Caller, Command, Intent},
    terminal::message::{Exit, Failure, FailureContext as _},
};
use gather::CANNOT_RETURN;

/// Runs `disco apply`: deploys the folder's configuration as a new version of the project, after
/// the user has confirmed the changes.
///
/// `yes` is `--yes`. With `waits`, the command waits for the rollout. With `overwrites`, uploads
/// may replace files that a service has written.
pub async fn run(
    mut session: ClusterSession,
    yes: bool,
    waits: bool,
    overwrites: bool,
) -> Result<Exit, Failure> {
    // `Caller::detect` works out how the plan can be confirmed: by `--yes`, at a terminal, or not
    // at all.
    let intent = Intent { overwrites, ..Intent::new(Command::Apply, Caller::detect(yes)) };
    session.context.call.flags.adjustments.variables.ends_shell_values = true;
    // Start over if the plan goes stale, because somebody else has changed the project meanwhile.
    retry_while_stale(session.out, async || {
        // Have the client fetch the cluster state that planning needs in one batch.
        group_planning_reads(&mut session);
        let draft = session.draft().await?;
        draft.modules.warn(session.out);

        // Plan, confirm and send the draft. Then wait for the rollout, unless `waits` is false.
        let modules = draft.modules.clone();
        let wait_options = WaitOptions { skips: !waits, ..Default::default() };
        let exit = run_with(&mut session, draft, intent, wait_options).await?;
        report_left_values(&session, &modules, intent.caller).map(|()| exit)
    })
    .await
}

/// Makes one attempt to deploy `draft`, the proposed version: plans the changes, gets them
/// confirmed, sends the version, and waits for the rollout.
///
/// The attempt fails if somebody else changes the project meanwhile, so call it inside
/// [`retry_while_stale`], which retries in that case.
pub async fn run_with(
    session: &mut ClusterSession,
    draft: Draft,
    intent: Intent,
    mut wait_options: WaitOptions,
) -> Result<Exit, Failure> {
    let settled = Planner::new(session, draft, intent).await?.settle(session).await?;
    settled.send(session).await?.wait(session, &mut wait_options).await.map(|()| Exit::Done)
}

/// `disco apply --rollback`: redeploys the version with this number, by default the previous
/// version.
pub async fn rollback(
    mut session: ClusterSession,
    number: Option<u32>,
    yes: bool,
    waits: bool,
) -> Result<Exit, Failure> {
    let project = session.project()?;
    let mut intent =
        Intent { returns_to: number, ..Intent::new(Command::Rollback, Caller::detect(yes)) };
    // The draft is empty, because the cluster already has the old version's modules (cluster.js and
    // its imports).
    let planner = Planner::new(&mut session, Draft::default(), intent).await?;
    let refusal = Failure::negative(CANNOT_RETURN);
    if script_of(&planner.before, &project).version == 0 {
        return Err(refusal.because(format!("no modules were ever applied to project `{project}`")));
    }

    // Choose the version once, outside the retry loop, so that a concurrent apply does not change
    // the target.
    if number.is_none() {
        let versions = history::read(&mut session.client, &project, /* stale */ false).await?;
        intent.returns_to = history::previous(&versions);
    }
    // Start over if somebody else changes the project between planning and sending.
    retry_while_stale(session.out, async || {
        // Each Compose stack that was migrated from Docker has a record. Refuse if one of them says
        // that Docker has newer data than the cluster, because the services would start on old
        // data.
        for record in taken_over::read_all(&mut session.client, &project).await.unwrap_or_default()
        {
            record.check_has_data().context(CANNOT_RETURN)?;
        }
        let wait_options = WaitOptions { skips: !waits, ..Default::default() };
        run_with(&mut session, Draft::default(), intent, wait_options).await
    })
    .await
}
