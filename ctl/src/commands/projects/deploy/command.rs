//! `disco deploy`: shows and controls the automatic deploys of a project from git.
//!
//! A task in the cluster, the deploy task, polls the repository and deploys each new commit, unless
//! the user has pinned one. Other branches can get previews: temporary projects of their own.

use super::{
    failure_log,
    requests::{read, send},
};
use crate::{
    cluster::client::Client,
    commands::{projects::history, session::ClusterSession},
    render::public::PublicSection,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        text::{Paint, log_text, plain},
    },
};
use disco_model::{
    problem::Problem,
    projects::{
        deploy::{DeployRequest, SERVICE_PREFIX, is_commit, service_of},
        project::ProjectName,
    },
};
use proto::v1::{self, deploy_change::Step};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

const CANNOT: &str = "cannot find out what is deployed";
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// How long a wait continues while the deploy task is not running. This is long enough for the task
/// to move to another node.
const UNWATCHED_MAX: Duration = Duration::from_secs(60);
const LINES_IN_STATUS: usize = 10;

/// Runs `disco deploy`: shows the state of a project that is deployed from git. With a `request`,
/// it first retries, pins or unpins a commit, and with `wait` it waits for the resulting deploy.
///
/// The exit code reports a failure if a commit has failed, git cannot be read, or the deploy task
/// is down.
pub async fn run(
    mut session: ClusterSession,
    request: Option<DeployRequest>,
    wait: bool,
) -> Result<Exit, Failure> {
    let (project, mut deploy) = find(&mut session).await?;

    // Remember which commit this command asks for, to notice if another request replaces it.
    let mut requested_commit = None;
    if let Some(request) = request {
        let pinned = if deploy.is_pinned { deploy.wanted.clone() } else { None };
        let step = match request {
            DeployRequest::Retry => Step::Retry(v1::Done {}),
            DeployRequest::Unpin => Step::Unpin(v1::Done {}),
            DeployRequest::Pin(commit) => Step::Pin(
                expand_commit_id(
                    &mut session.client,
                    &project,
                    deploy,
                    &commit.to_ascii_lowercase(),
                )
                .await?,
            ),
        };
        requested_commit = match &step {
            Step::Pin(commit) => Some(commit.clone()),
            Step::Retry(_) => pinned,
            _ => None,
        };

        let index = send(&mut session.client, &project, step).await.context("cannot deploy")?;
        let message = format!("`disco logs --build -f --project {project}` shows the progress");
        if !wait {
            return session.changed(&v1::WriteReply { index, result: None }, message);
        }
        session.out.say(message);
        deploy = until_settled(&mut session.client, &project, requested_commit.as_ref()).await?;
    }

    failure_log::fetch(&mut session.client, &project, &mut deploy).await;
    if session.out.json {
        session.out.document(&to_json(&project, &deploy))?;
    } else {
        let previews = preview_rows(&mut session, &deploy).await;
        session.out.data(to_text(&project, &deploy, previews))?;
    }

    // The requested commit must be deployed by now, or still be the one that the cluster wants.
    if let Some(commit) = &requested_commit
        && deploy.deployed != requested_commit
        && deploy.wanted != requested_commit
    {
        return Err(Failure::negative(format!("commit {commit:.12} was not deployed"))
            .because("another deploy request replaced it"));
    }
    let is_deploy_task_running = deploy.is_watched;
    Ok(if deploy.failed.is_none() && deploy.git_error.is_none() && is_deploy_task_running {
        Exit::Done
    } else {
        Exit::No
    })
}

/// Returns the git-deployed project that the command refers to, and its deploy state.
///
/// A cluster has one main project (`is_first`), which configures the cluster and says which other
/// projects are deployed from git. If the user has selected another project, that one is returned.
/// If the command runs in the main project, the cluster's only git-deployed project is returned.
///
/// # Errors
/// No such project exists, or there are several.
pub async fn find(session: &mut ClusterSession) -> Result<(ProjectName, v1::Deploy), Failure> {
    let selected_project = session.project()?;
    let is_explicit = !selected_project.is_first();
    let allow_stale = false;
    let projects = if is_explicit {
        vec![selected_project]
    } else {
        let status = session.client.status(allow_stale).await.context(CANNOT)?;
        git_deployed_projects(&status)
    };

    let mut candidates = Vec::new();
    for project in projects {
        let deploy = read(&mut session.client, &project, allow_stale).await.context(CANNOT)?;
        let has_repository = !deploy.git.is_empty();
        // A preview, which is a temporary project for one branch, must be selected explicitly.
        let is_preview = deploy.preview_of.is_some();
        if has_repository && (is_explicit || !is_preview) {
            candidates.push((project, deploy));
        }
    }

    if candidates.len() > 1 {
        let names: Vec<&str> = candidates.iter().map(|(project, _)| project.name()).collect();
        return Err(Failure::error(format!(
            "several projects come from git: {}",
            names.join(", ")
        ))
        .hint("name one with `--project`"));
    }
    let hint = "add `cluster.deploy(\"PROJECT\", { git: \"URL\" })` to configure() of the first \
                project; `disco apply` deploys a folder";
    candidates.pop().ok_or_else(|| {
        Failure::negative("this project does not come from git").not_found(None).hint(hint)
    })
}

/// Returns the projects that are deployed from git. Each has a service that polls its repository,
/// and the name of that service is `SERVICE_PREFIX` followed by the project's name.
fn git_deployed_projects(status: &v1::Status) -> Vec<ProjectName> {
    let names =
        status.services.iter().filter_map(|service| service.name.strip_prefix(SERVICE_PREFIX));
    names.filter_map(ProjectName::parse).collect()
}

/// Returns the last log lines of each commit that the status lists as failed. The status omits
/// them, because monitoring certificates may not read logs.
pub async fn logs_of_failed(client: &mut Client, status: &v1::Status) -> String {
    let mut text = String::new();
    for coded in &status.problem_codes {
        if let Some(Problem::DeployFailed { project, .. }) = Problem::read(&coded.into())
            && let Some(project) = ProjectName::parse(&project)
            && let Ok(mut deploy) = read(client, &project, true).await
        {
            failure_log::fetch(client, &project, &mut deploy).await;
            text += &last_lines(&project, &deploy, LINES_IN_STATUS);
        }
    }
    text
}

/// Expands the abbreviated commit id `prefix`, because a git server needs the full id. Looks among
/// the project's stored versions, and its newest and failed commits.
///
/// # Errors
/// The prefix has fewer than four characters, or does not match exactly one commit.
async fn expand_commit_id(
    client: &mut Client,
    project: &ProjectName,
    deploy: v1::Deploy,
    prefix: &str,
) -> Result<String, Failure> {
    if is_commit(prefix) {
        return Ok(prefix.into());
    }
    let known_commits = history::read(client, project, false)
        .await?
        .into_iter()
        .map(|version| version.commit)
        .chain([deploy.head, deploy.failed]);
    let mut matches: BTreeSet<String> = known_commits
        .flatten()
        .filter(|commit| prefix.len() >= 4 && commit.starts_with(prefix))
        .collect();
    let only = if matches.len() == 1 { matches.pop_first() } else { None };
    only.ok_or_else(|| {
        Failure::error(format!(
            "`{}` does not match exactly one commit in `disco history`",
            plain(prefix)
        ))
        .hint("give the whole id, as `git rev-parse` prints it")
    })
}

/// Waits until the deploy task has nothing left to do for `project`, and returns the project's
/// deploy state. The wait can also end early, so the caller must check that state for the outcome.
pub async fn until_settled(
    client: &mut Client,
    project: &ProjectName,
    awaited_commit: Option<&String>,
) -> Result<v1::Deploy, Failure> {
    let mut task_last_seen = Instant::now();
    loop {
        // `false` forbids an answer from a node's possibly outdated copy of the state.
        let deploy = read(client, project, false).await.context(CANNOT)?;

        // `is_watched` means that the deploy task is running.
        if deploy.is_watched {
            task_last_seen = Instant::now();
        }

        // `wanted` is the commit that the project should run. A newer push may have changed it.
        let is_superseded = awaited_commit.is_some() && deploy.wanted.as_ref() != awaited_commit;

        // The work is done if no requested poll of the repository is outstanding, and no commit is
        // `next` in line. Give up if another commit is wanted now, or if the task stays down.
        if !deploy.awaits_poll && deploy.next.is_none()
            || is_superseded
            || task_last_seen.elapsed() > UNWATCHED_MAX
        {
            return Ok(deploy);
        }
        async_io::Timer::after(LOOK_EVERY).await;
    }
}

/// Builds the output of `disco deploy --json`. `wanted` is the commit that should run, and
/// `watched` says whether the deploy task is running.
fn to_json(project: &ProjectName, deploy: &v1::Deploy) -> Value {
    // `deploy.failed` is the id of the commit that has failed, and `deploy.fault` says why.
    let failure = deploy
        .fault
        .as_ref()
        .map(|fault| json!({ "commit": deploy.failed, "why": fault.why, "log": fault.log }));
    let previews = deploy
        .branches
        .iter()
        .map(|branch| json!({ "branch": branch.name, "commit": branch.commit, "project": branch.project }));
    json!({
        "tag": deploy.tag, "preview_of": deploy.preview_of, "previews": previews.collect::<Vec<_>>(),
        "project": project.name(), "git": deploy.git, "branch": Some(&deploy.branch).filter(|name| !name.is_empty()),
        "newest": deploy.head, "wanted": deploy.wanted, "building": deploy.building, "deployed": deploy.deployed, "failed": failure,
        "pinned": deploy.is_pinned, "pinned_version": deploy.pinned_version, "git_error": deploy.git_error, "watched": deploy.is_watched,
    })
}

/// Returns a row for each branch that has a preview: the branch, the preview's project, its state
/// unless it is simply running, and its public addresses.
async fn preview_rows(session: &mut ClusterSession, deploy: &v1::Deploy) -> Vec<String> {
    let mut rows = Vec::new();
    if deploy.branches.is_empty() {
        return rows;
    }
    // Fetch the cluster's status and the nodes' statistics, to work out the public addresses.
    let (status, usage) = session.look().await.unwrap_or_default();
    let public = PublicSection::new(&status, &usage);
    for branch in &deploy.branches {
        let Some(project) = branch.project.as_deref().and_then(ProjectName::parse) else {
            continue;
        };

        // Ignore errors, because the user's certificate may not cover the preview's project.
        let state = match read(&mut session.client, &project, /* stale */ true).await {
            // `awaits_poll` means that a deploy begins right after the next poll of the repository.
            Ok(preview) if preview.building.is_some() || preview.awaits_poll => " (deploying)",
            Ok(preview) if preview.failed.is_some() => " (failed)",
            Ok(preview) if preview.is_pinned => " (pinned)",
            _ => "",
        };
        let addresses = public.addresses_of(project.name());
        rows.push(format!("{}: {project}{state}  {addresses}", branch.name).trim_end().into());
    }
    rows
}

/// Formats a project's deploy state for the terminal: a row for each field that has a value, the
/// rows in `previews`, and the end of the failed commit's log.
fn to_text(project: &ProjectName, deploy: &v1::Deploy, previews: Vec<String>) -> String {
    // A pinned project stays at a version number, or else at the commit in `wanted`.
    let pin = if deploy.is_pinned {
        deploy.pinned_version.map(|number| format!("version {number}")).or(deploy.wanted.clone())
    } else {
        None
    };

    let rows = [
        ("project", Some(project.to_string())),
        ("git", Some(deploy.git.clone())),
        ("branch", Some(deploy.branch.clone()).filter(|name| !name.is_empty())),
        ("tag", deploy.tag.clone()),
        ("newest", deploy.head.clone()),
        (
            "pinned",
            pin.map(|pin| format!("{pin}; `disco deploy --unpin` follows the branch again")),
        ),
        ("building", deploy.building.clone()),
        ("deployed", deploy.deployed.clone().or(Some("no commit".into()))),
        (
            // `failed` is the commit, and `fault` has the error.
            "failed",
            deploy
                .failed
                .as_ref()
                .zip(deploy.fault.as_ref())
                .map(|(commit, fault)| format!("{commit}: {}", fault.why)),
        ),
        ("problem", deploy.git_error.clone()),
        (
            "problem",
            // A service in the cluster watches the repository. Report if that does not run.
            (!deploy.is_watched).then(|| {
                format!("service `{}` does not run; see `disco status`", service_of(project))
            }),
        ),
    ];

    let previews = previews.into_iter().map(|row| ("preview", Some(row)));
    let lines = rows
        .into_iter()
        .chain(previews)
        .filter_map(|(name, value)| Some(format!("{name:<9} {}\n", plain(&value?))));
    lines.chain([last_lines(project, deploy, usize::MAX)]).collect()
}

/// Formats the last `max_lines` lines of the failed commit's log under a heading. Returns an empty
/// string if there is no such log.
fn last_lines(project: &ProjectName, deploy: &v1::Deploy, max_lines: usize) -> String {
    let lines: Vec<String> = deploy
        .fault
        .iter()
        .flat_map(|fault| fault.log.lines())
        .map(|line| format!("  {}\n", log_text(line, Paint::off())))
        .collect();
    match &lines[lines.len().saturating_sub(max_lines)..] {
        [] => String::new(),
        last => {
            format!("\nthe log of the failed commit of `{project}` ends with:\n{}", last.concat())
        }
    }
}
