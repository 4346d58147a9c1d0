//! Replaces the binary (or "program") of one node.
//!
//! The node runs the new binary on trial, while this command checks that it works. Without a
//! confirmation in time, the node returns to its old binary, even if this command was interrupted.

use super::WHAT;
use crate::cluster::client::{CallError, Client, TimeLimits};
use crate::folder::programs::Program;
use crate::terminal::message::{Failure, FailureContext as _};
use crate::terminal::progress::Progress;
use proto::{
    states::{NodeState, TaskState},
    v1::{self, write_request::Op},
};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time limits for one request to a node that may be restarting.
const TIME_LIMITS: TimeLimits =
    TimeLimits { if_reachable: Duration::from_secs(2), if_unreachable: Duration::from_secs(2) };
/// How long to wait for a node to return to its old program after the trial has ended.
const RETURN_MAX: Duration = Duration::from_secs(60);
/// How long a node needs to report its tasks to the leader.
const TASK_REPORT_DELAY: Duration = Duration::from_millis(1500);

/// The program that a node must run.
pub struct Target {
    pub sha256: String,
    /// `None`: the node has the program already.
    pub program: Option<Rc<Program>>,
    /// Whether this is the program that the node ran before the last upgrade.
    pub returns: bool,
}

/// Asks a node which program it runs. The reply also says whether the manager that `client` is
/// connected to has the program `sha256`.
pub async fn program_status(
    client: &mut Client,
    node: &v1::Node,
    sha256: &str,
) -> Result<v1::ProgramReply, Failure> {
    let reply = ask(client, node, "look", sha256).await;
    reply.with_context(|| format!("cannot ask {} which binary it runs", node.name))
}

/// Sends one `step` of an upgrade to a node, such as `look` (only report) or `confirm`.
async fn ask(
    client: &mut Client,
    node: &v1::Node,
    step: &str,
    sha256: &str,
) -> Result<v1::ProgramReply, CallError> {
    let request = v1::ProgramRequest {
        node: node.id.clone(),
        step: step.into(),
        sha256: sha256.into(),
        ..Default::default()
    };
    client.program(request).await
}

/// Upgrades one node: restarts it with the `target` binary on trial, checks that it works, and then
/// confirms it or rolls it back. Without a confirmation, the node rolls back by itself after
/// `within`.
///
/// # Errors
/// The program does not work, or the node cannot be asked.
pub async fn replace(
    client: &mut Client,
    progress: &Progress,
    node: &v1::Node,
    target: &Target,
    within: Duration,
) -> Result<(), Failure> {
    let began = Instant::now();
    let tasks = running(&client.status(false).await.context(WHAT)?, node);
    start_trial(client, node, target, within).await?;

    // Check the program with short timeouts, because the node restarts. Then confirm or roll back.
    let deadline = Instant::now() + within;
    let time_limits = client.time_limits();
    client.set_time_limits(TIME_LIMITS);
    let checked = check_new_binary(client, node, target, &tasks, deadline).await;
    let outcome = match checked {
        Ok(()) => ask(client, node, "confirm", &target.sha256).await.map(drop).context(WHAT),
        // The node has already rolled back by itself. `returned` builds the error that says so.
        Err(Verdict::Returned(reason)) => Err(returned(node, reason)),
        Err(Verdict::Fails(reason)) => {
            // If this request does not reach the node, the node returns to its old program when the
            // trial's time is over.
            let _ = give_up(client, node, &target.sha256, &reason).await;
            match until_back(client, node, &target.sha256, deadline + RETURN_MAX).await {
                true => Err(returned(node, reason)),
                false => Err(Failure::negative(format!(
                    "{} failed with the new binary, and does not answer yet",
                    node.name
                ))
                .because(reason)
                .hint("`disco status` shows whether it answers")),
            }
        }
    };
    client.set_time_limits(time_limits);

    outcome?;
    progress.line(format!(
        "{} runs binary {} after {:.1} s",
        node.name,
        short(&target.sha256),
        began.elapsed().as_secs_f32()
    ));
    Ok(())
}

/// Ends a trial that an interrupted upgrade left running, so that the node runs its old program
/// again.
///
/// # Errors
/// The node does not come back in time, or cannot be asked.
pub async fn end_trial(
    client: &mut Client,
    progress: &Progress,
    node: &v1::Node,
    sha256: &str,
) -> Result<(), Failure> {
    let failed = format!("cannot cancel the trial of the new binary on {}", node.name);
    give_up(client, node, sha256, "the upgrade was cancelled").await.context(&failed)?;
    let time_limits = client.time_limits();
    client.set_time_limits(TIME_LIMITS);
    let is_back = until_back(client, node, sha256, Instant::now() + RETURN_MAX).await;
    client.set_time_limits(time_limits);
    if !is_back {
        return Err(Failure::negative(format!("{} does not answer yet", node.name))
            .hint("`disco status` shows whether it answers"));
    }
    progress.line(format!(
        "{} cancelled its trial of a new binary, and runs the previous one again",
        node.name
    ));
    Ok(())
}

/// Tells a node to end the trial of the binary `sha256`, and to return to its previous binary.
async fn give_up(
    client: &mut Client,
    node: &v1::Node,
    sha256: &str,
    reason: &str,
) -> Result<(), CallError> {
    let request = v1::ProgramRequest {
        node: node.id.clone(),
        step: "give_up".into(),
        sha256: sha256.into(),
        why: reason.into(),
        ..Default::default()
    };
    client.program(request).await.map(drop)
}

fn returned(node: &v1::Node, why: String) -> Failure {
    Failure::negative(format!(
        "{} failed with the new binary, and runs the previous one again",
        node.name
    ))
    .because(why)
}

fn short(sha256: &str) -> &str {
    sha256.get(..12).unwrap_or(sha256)
}

/// Tells `node` to restart with the program `target`, a `discod` executable, after uploading it if
/// necessary. The node goes back to its current program unless the new one is confirmed in the time
/// `within`.
async fn start_trial(
    client: &mut Client,
    node: &v1::Node,
    target: &Target,
    within: Duration,
) -> Result<(), Failure> {
    send_missing(client, node, target).await?;
    let request = v1::ProgramRequest {
        node: node.id.clone(),
        step: "try".into(),
        sha256: target.sha256.clone(),
        within_s: u32::try_from(within.as_secs()).unwrap_or(u32::MAX),
        // This is true if the user is rolling back to the program from before the last upgrade.
        returns: target.returns,
        ..Default::default()
    };

    // `client.program` is the RPC that manages a node's program.
    let mut reply = client.program(request.clone()).await;
    // A node checks its copy of the program before using it, and deletes the copy if it is damaged.
    // In this case, send the program again.
    if reply.is_err() && send_missing(client, node, target).await? {
        reply = client.program(request).await;
    }
    reply.map(drop).with_context(|| format!("{} does not accept the binary", node.name))
}

/// Makes a manager store the `target` program for devices.
pub(super) async fn store_on(
    client: &mut Client,
    manager: &v1::Node,
    target: &Target,
) -> Result<(), Failure> {
    send_missing(client, manager, target).await?;
    let kept = ask(client, manager, "keep", &target.sha256).await;
    kept.map(drop).with_context(|| format!("{} cannot store the devices' binary", manager.name))
}

/// Sends the program to the manager that `client` is connected to, unless that manager already has
/// it. Returns whether the program was missing.
async fn send_missing(
    client: &mut Client,
    node: &v1::Node,
    target: &Target,
) -> Result<bool, Failure> {
    let Some(program) = &target.program else { return Ok(false) };
    let reply = program_status(client, node, &target.sha256).await?;
    if reply.manager_has {
        return Ok(false);
    }
    let sent = client.keep_program(&program.sha256, &program.bytes).await;
    sent.context("cannot send the new binary")?;
    Ok(true)
}

/// Why the trial of a new binary has failed. Each variant holds the reason.
enum Verdict {
    /// The node runs its old program again.
    Returned(String),
    /// The node runs the new program, which does not work.
    Fails(String),
}

/// Checks that a node works with its new binary: it has contact with a leader, computes the same
/// state as another manager, and its tasks still have the process ids in `pids_before`.
async fn check_new_binary(
    client: &mut Client,
    node: &v1::Node,
    target: &Target,
    pids_before: &BTreeMap<String, u32>,
    deadline: Instant,
) -> Result<(), Verdict> {
    until_connected_to_leader(client, node, target, deadline).await?;
    let connected_at = Instant::now();
    compare_states(client, node, deadline).await?;

    // Give the node time to report its tasks to the leader.
    async_io::Timer::at(connected_at + TASK_REPORT_DELAY).await;
    let Ok(status) = client.status(false).await else {
        return Err(Verdict::Fails("the cluster does not answer any more".into()));
    };
    // Ignore tasks that the cluster no longer wants on this node, because they would end even with
    // a working program.
    let mut desired_tasks = status
        .services
        .iter()
        .flat_map(|service| &service.tasks)
        .filter(|task| task.node == node.id && task.wanted);
    match desired_tasks.find(|task| pids_before.get(&task.id).is_some_and(|pid| task.pid != *pid)) {
        Some(task) => Err(Verdict::Fails(format!("the process of task {} exited", task.id))),
        None => Ok(()),
    }
}

/// Waits until the node runs the `target` binary and has contact with a leader.
///
/// The node rolls back to its old binary if it gets no confirmation by `deadline`. This fails with
/// `Verdict::Returned` once the node reports a rollback. It waits up to `RETURN_MAX` beyond the
/// deadline for that report.
async fn until_connected_to_leader(
    client: &mut Client,
    node: &v1::Node,
    target: &Target,
    deadline: Instant,
) -> Result<(), Verdict> {
    let mut failure_reason = "the node does not answer".to_owned();
    loop {
        // The step `look` takes no argument, and only reports the node's state.
        match ask(client, node, "look", "").await {
            // The node has rolled back from the target binary.
            Ok(reply) if reply.returned_from == target.sha256 => {
                return Err(Verdict::Returned(reply.returned_why));
            }
            Ok(reply) if reply.sha256 == target.sha256 && reply.has_leader => return Ok(()),
            Ok(reply) if reply.sha256 == target.sha256 => {
                failure_reason = "the node has no contact with a leader".into()
            }
            Ok(_) | Err(_) => {}
        }
        if Instant::now() > deadline + RETURN_MAX {
            return Err(Verdict::Fails(failure_reason));
        }
        // Pause before polling again.
        async_io::Timer::after(POLL_INTERVAL).await;
    }
}

/// Checks that `node`, with its new binary, computes the same state from the log as another
/// manager. Also succeeds if there are no two managers to compare.
async fn compare_states(
    client: &mut Client,
    node: &v1::Node,
    deadline: Instant,
) -> Result<(), Verdict> {
    let Ok(status) = client.status(false).await else {
        return Err(Verdict::Fails("the cluster does not answer any more".into()));
    };
    let is_manager = |peer: &&v1::Node| peer.member != 0 && peer.is(NodeState::Ready);
    let Some(peer) = status.nodes.iter().filter(is_manager).find(|peer| peer.id != node.id) else {
        return Ok(());
    };
    // Only managers have a state to compare. The node itself need not be `ready`: it has just
    // restarted, and may still count as lost.
    if !status.nodes.iter().any(|reference| reference.id == node.id && reference.member != 0) {
        return Ok(());
    }

    let index = match client.write(Op::StateCheck(v1::StateCheck {})).await {
        Ok(reply) => reply.index,
        Err(error) => {
            return Err(Verdict::Fails(format!("the cluster does not compare states: {error}")));
        }
    };

    // Poll both managers until each has computed its state's digest at that log index.
    let mut digests = [None; 2];
    while Instant::now() < deadline {
        for (digest, manager) in digests.iter_mut().zip([node, peer]) {
            if digest.is_none() {
                let program_reply = ask(client, manager, "look", "").await.ok();
                *digest = program_reply
                    .filter(|program_reply| program_reply.checked_index == index)
                    .map(|program_reply| program_reply.checked_digest);
            }
        }
        match digests {
            [Some(new), Some(reference)] if new == reference => return Ok(()),
            [Some(_), Some(_)] => {
                return Err(Verdict::Fails(format!(
                    "the new binary and {} compute different states from the same log",
                    peer.name
                )));
            }
            _ => {}
        }
        async_io::Timer::after(POLL_INTERVAL).await;
    }
    Err(Verdict::Fails(format!(
        "its state could not be compared with that of {} in time",
        peer.name
    )))
}

/// Waits until the node runs another binary than `sha256` and has contact with a leader. Returns
/// false if that has not happened by `deadline`.
async fn until_back(client: &mut Client, node: &v1::Node, sha256: &str, deadline: Instant) -> bool {
    while Instant::now() < deadline {
        if ask(client, node, "look", "")
            .await
            .is_ok_and(|reply| reply.sha256 != sha256 && reply.has_leader)
        {
            return true;
        }
        async_io::Timer::after(POLL_INTERVAL).await;
    }
    false
}

/// Returns the process id of each task that runs on `node`, to check later that the tasks have
/// survived the upgrade. Leaves out services that sleep when idle, because their processes may end
/// at any time.
fn running(status: &v1::Status, node: &v1::Node) -> BTreeMap<String, u32> {
    let tasks = status
        .services
        .iter()
        .filter(|service| service.sleep_ms == 0)
        .flat_map(|service| &service.tasks);
    let runs = tasks.filter(|task| {
        task.node == node.id && task.wanted && task.is(TaskState::Running) && task.pid != 0
    });
    runs.map(|task| (task.id.clone(), task.pid)).collect()
}
