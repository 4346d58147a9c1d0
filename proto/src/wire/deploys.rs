//! Converts the messages of `cluster.deploy` between protobuf and `model`.

use super::refusal::invalid;
use crate::v1::{self, deploy_change::Step};
use disco_model::{
    command::ProjectChange,
    projects::deploy::{DeployFailure, DeployReport, DeployRequest, DeployView, PinnedCommit},
};
use std::collections::BTreeMap;
use tonic::Status;

/// Parses one step of a Git deploy: a user's request (retry, pin, unpin), or a report of the deploy
/// task.
pub(super) fn change(change: v1::DeployChange) -> Result<ProjectChange, Status> {
    let user_request = ProjectChange::DeployWish;
    let report = ProjectChange::DeployReport;
    Ok(match change.step.ok_or_else(|| invalid("step", "missing"))? {
        Step::Retry(_) => user_request(DeployRequest::Retry),
        Step::Pin(commit) => user_request(DeployRequest::Pin(commit)),
        Step::Unpin(_) => user_request(DeployRequest::Unpin),
        // The task has polled the repository, and found this newest commit.
        Step::Head(commit) => report(DeployReport::Head(commit)),
        Step::Branches(listed) => report(branches(listed.branches)),
        Step::GitError(why) => report(DeployReport::GitError(why)),
        Step::Begin(commit) => report(DeployReport::Begin(commit)),
        Step::End(v1::DeployEnd { attempt, fault }) => {
            // Drop the log. The task of an earlier release sends the last lines of its log, which
            // may contain secrets.
            let fault = fault.map(|v1::DeployFault { why, log: _, is_cut_short }| DeployFailure {
                reason: why,
                log: String::new(),
                was_interrupted: is_cut_short,
            });
            report(DeployReport::End { attempt, fault })
        }
    })
}

/// Converts a list of branches to a report, with commit times if any branch has one.
fn branches(listed: Vec<v1::DeployBranch>) -> DeployReport {
    let times: BTreeMap<_, _> =
        listed.iter().filter_map(|one| Some((one.name.clone(), one.committed_ms?))).collect();
    let commits = listed.into_iter().map(|branch| (branch.name, branch.commit)).collect();
    if times.is_empty() {
        DeployReport::Branches(commits)
    } else {
        DeployReport::DatedBranches(commits, times)
    }
}

/// Converts the state of a project's Git deploy to protobuf.
pub(super) fn view(view: DeployView) -> v1::Deploy {
    let DeployView { git, branch, record, is_watched, tag, preview_of, mut previews } = view;
    // The commit that should run: the pinned one, or else the newest of the branch (`head`).
    let wanted = record.desired_commit().cloned();
    // The commit that an idle deploy task should start on.
    let next = record.next().cloned();
    let (failed_commit, fault) = record.failed.unzip();
    // `previews` maps a branch to the project that is its preview deployment.
    let branches = record.branches.into_iter().flatten().map(|(name, branch)| v1::DeployBranch {
        project: previews.remove(&name),
        name,
        commit: branch.commit,
        committed_ms: branch.committed_ms,
    });

    v1::Deploy {
        branches: branches.collect(),
        tag,
        preview_of,
        git,
        branch,
        is_watched,
        wanted,
        next,
        failed: failed_commit,
        fault: fault.map(|DeployFailure { reason: why, log, was_interrupted: is_cut_short }| {
            v1::DeployFault { why, log, is_cut_short }
        }),
        head: record.head,
        git_error: record.git_error,
        awaits_poll: record.awaits_poll,
        is_pinned: record.pin.is_some(),
        // The pin may name a stored version of the project instead of a commit.
        pinned_version: if let Some(PinnedCommit::Version(number)) = record.pin {
            Some(number)
        } else {
            None
        },
        // `attempt` identifies the running attempt, and `tries` counts the attempts at its commit.
        attempt: record.current_attempt.as_ref().map_or(0, |attempt| attempt.index),
        tries: record.current_attempt.as_ref().map_or(0, |attempt| attempt.tries),
        // The commit of the running attempt, and the last one that was deployed.
        building: record.current_attempt.map(|attempt| attempt.commit),
        deployed: record.deployed,
    }
}
