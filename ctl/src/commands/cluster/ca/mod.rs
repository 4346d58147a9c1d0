//! `disco ca`: manages who may administer the cluster.
//!
//! This file also implements `disco ca rotate`, which replaces the cluster's certificate authority
//! (CA) while everything keeps running.

pub(super) mod devices;

use super::{admins, connect};
use crate::{
    args::table::CaCommand,
    cluster::{client::Client, identity, status_watch::StatusWatch},
    commands::session::ClusterSession,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        progress::Progress,
        prompt::ask,
    },
};
use devices::DeviceRotation;
use proto::{
    Spawner,
    states::NodeState,
    v1::{self, write_request::Op},
};
use std::time::{Duration, Instant};

const CANNOT_ROTATE: &str = "cannot replace the certificate authority";
/// With `--force`, a node that is slow but not lost gets this much extra time for a stage.
const SLOW_MAX: Duration = Duration::from_secs(60);

/// Which nodes each stage waits for, and for how long. A node that is not lost completes a stage
/// within seconds.
struct Wait {
    time_limit: Duration,
    force: bool,
    /// The nodes that an earlier stage has skipped because of `--force`. Later stages do not wait
    /// for these nodes either.
    left_behind: Vec<String>,
}

impl Wait {
    fn new(wait_ms: u64, force: bool) -> Wait {
        Wait { time_limit: Duration::from_millis(wait_ms), force, left_behind: Vec::new() }
    }

    /// Whether to stop waiting for the `missing` nodes: the stage's time limit has passed, or an
    /// earlier stage has already skipped all of them.
    fn is_over(&self, began: Instant, missing: &[String]) -> bool {
        began.elapsed() > self.time_limit
            || missing.iter().all(|node| self.left_behind.contains(node))
    }
}

/// Runs a subcommand of `disco ca`. `issue` hands out a new certificate, either printed as one line
/// of text for `disco connect` (`IssueLine`) or written into a folder (`IssueFolder`).
pub async fn run(
    session: ClusterSession,
    spawner: &Spawner,
    command: CaCommand,
) -> Result<Exit, Failure> {
    match command {
        CaCommand::IssueLine { name, scope } => connect::issue(session, name, scope).await,
        CaCommand::IssueFolder { folder, name } => admins::issue(session, folder, name).await,
        CaCommand::Ls { stale } => admins::list(session, stale).await,
        CaCommand::Revoke { name, yes } => admins::revoke(session, name, yes).await,
        CaCommand::Rotate { force, wait_ms, yes } => {
            rotate(session, spawner, Wait::new(wait_ms, force), yes).await
        }
    }
}

/// Runs `disco ca rotate`: starts replacing the certificate authority (CA), or resumes a
/// replacement that is in progress, and drives it to its end.
async fn rotate(
    mut session: ClusterSession,
    spawner: &Spawner,
    wait: Wait,
    yes: bool,
) -> Result<Exit, Failure> {
    let status = session.client.status(false).await.context(CANNOT_ROTATE)?;

    // `status.ca` describes the rotation in progress.
    if status.ca.is_none() && folder_trusts_two_cas(&session)? {
        // This folder trusts both an old and a new CA. So the cluster has finished a rotation,
        // but the command was interrupted before it updated the folder. Renewing the folder's
        // certificate drops the old CA. Do only that; the user can run the command again if
        // they want a second rotation.
        renew_folder_certificate(&mut session, spawner).await?;
        let done = "the previous replacement is complete, and this folder now trusts only the \
                        new authority";
        return session.changed(
            &v1::WriteReply::default(),
            format!("{done}; run the command again to replace that authority too"),
        );
    }

    let progress = Progress::new(session.out);
    let mut devices = DeviceRotation::prepare(&mut session, &status).await?;
    if status.ca.is_none() {
        if let Some(effect) = devices.effect_on_cards() {
            progress.line(effect);
        }
        let question = format!(
            "Replace the certificate authority of cluster {}? Existing join tokens become invalid.",
            status.cluster
        );
        if !ask(session.out, yes, &question).await? {
            return Err(Failure::negative("nothing was changed"));
        }
        session.client.write(Op::CaRotate(v1::CaRotate {})).await.context(CANNOT_ROTATE)?;
    }

    progress.line("every manager has the new keys");
    devices.sign(&mut session).await?;

    // Take the cluster through the remaining stages. `index` is the last step's Raft log index.
    let index = run_remaining_stages(&mut session, spawner, &progress, wait, &mut devices).await?;
    devices.report(&progress);

    // Renew this folder's certificate once more. The new CA is the only one now, so the folder
    // stops trusting the old one.
    renew_folder_certificate(&mut session, spawner).await?;
    session.changed(
        &v1::WriteReply { index, ..Default::default() },
        "only the new certificate authority is trusted now; run `disco ca issue DIR` for other \
         administrators' folders",
    )
}

/// Whether this folder still trusts an old CA in addition to the new one.
fn folder_trusts_two_cas(session: &ClusterSession) -> Result<bool, Failure> {
    if session.context.socket.is_some() {
        return Ok(false);
    }
    let Some(identity) = session.context.identity()? else { return Ok(false) };
    Ok(crate::cluster::certificate::authorities(&identity)?.len() > 1)
}

/// Takes a CA rotation through its remaining stages. Whenever all nodes have completed the current
/// stage, starts the next one. Returns the Raft log index of the last step, or 0 if no step was
/// left.
///
/// Suppose that node n3 is switched off. The command normally fails once `wait.time_limit` has
/// passed. With `--force`, it continues without n3 instead, and remembers it in `wait.left_behind`,
/// so that later stages do not wait for it again.
///
/// # Errors
/// A request fails, or a node does not complete a stage in time and `--force` does not skip it.
///
/// # Stages
/// Nodes first trust the new CA ("introduced"), then get certificates from it ("certifying"), and
/// then use those. After that, the old CA is dropped. This command starts each stage, so that it
/// can renew the user's own certificate while the old CA is still trusted. After an interruption,
/// the command continues at the same stage.
async fn run_remaining_stages(
    session: &mut ClusterSession,
    spawner: &Spawner,
    progress: &Progress,
    mut wait: Wait,
    devices: &mut DeviceRotation,
) -> Result<u64, Failure> {
    let mut stage_start = Instant::now();
    let mut last_printed = String::new();
    let mut index = 0;
    let mut watch = StatusWatch::default();

    loop {
        let status = watch.next(&mut session.client).await.context(CANNOT_ROTATE)?;

        // `status.ca` is the rotation in progress. `waits_for` lists the nodes that have not
        // completed its current stage.
        let Some(change) = status.ca.clone() else { return Ok(index) };
        if devices.is_awaited(status, stage_start.elapsed()) {
            continue;
        }
        let pending_names = change.waits_for.join(", ");

        // The wait is over if the time limit has passed, or if all these nodes were skipped before.
        let is_overdue = wait.is_over(stage_start, &change.waits_for);

        // `--force` skips only lost nodes. Any other node is merely slow, so keep waiting for it.
        let is_lost = |name: &String| {
            status.nodes.iter().any(|node| node.name == *name && node.is(NodeState::Lost))
        };
        let all_lost = change.waits_for.iter().all(is_lost);

        // Advance if every node is ready, or if `--force` may now skip those that are not.
        if pending_names.is_empty() || wait.force && is_overdue && all_lost {
            if change.waits_for.iter().any(|node| !wait.left_behind.contains(node)) {
                progress.line(format!("continuing without {pending_names}"));
                wait.left_behind.extend(change.waits_for.iter().cloned());
            }
            devices.end_stage(&change);
            let every =
                if change.devices_behind.is_empty() { "every node" } else { "every server" };
            match change.stage.as_str() {
                "introduced" => progress.line(format!("{every} trusts the new authority")),
                "certifying" => {
                    // Renew this folder's certificate too, while the old CA is still trusted.
                    renew_folder_certificate(session, spawner).await?;
                    progress.line(format!("{every} has a new certificate, and so has this folder"));
                }
                _ => progress.line(format!("{every} uses its new certificate")),
            }

            let advance = v1::CaAdvance { from: change.stage, force: !pending_names.is_empty() };
            index =
                session.client.write(Op::CaAdvance(advance)).await.context(CANNOT_ROTATE)?.index;
            stage_start = Instant::now();
            // Open a new stream, because the old one may still deliver a status from before this
            // step.
            watch = StatusWatch::default();
        } else if is_overdue && (!wait.force || stage_start.elapsed() > wait.time_limit + SLOW_MAX)
        {
            // The time is up. With `--force`, nodes that are slow but not lost have also had the
            // extra time `SLOW_MAX`.
            return Err(Failure::negative("the certificate authority is not replaced yet")
                .because(format!(
                    "{pending_names} {} not ready; the cluster works normally meanwhile",
                    if change.waits_for.len() == 1 { "is" } else { "are" }
                ))
                .hint(
                    "start the missing nodes, or remove them with `disco node rm`, and run the \
                     command again; --force continues without them",
                ));
        } else if pending_names != last_printed {
            progress.line(format!("waiting for {pending_names}"));
            last_printed = pending_names;
        }
    }
}

/// Gets a new certificate for this folder. It comes from the newest CA that has started issuing
/// certificates.
async fn renew_folder_certificate(
    session: &mut ClusterSession,
    spawner: &Spawner,
) -> Result<(), Failure> {
    if session.context.socket.is_some() {
        return Ok(());
    }
    identity::renew(&session.context, &mut session.client).await?;
    session.client = Client::open(&session.context, spawner)?;
    Ok(())
}
