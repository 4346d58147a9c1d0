//! Builds the data that the web page of `disco ui` shows for each project: its deploys, their logs,
//! and commands that the user can copy.
//!
//! The cluster records only a numbered version for each applied deploy. Whether the deploy has
//! succeeded is derived here.

use crate::{
    cluster::rollout::script_of,
    commands::projects::history,
    folder::context::Context,
    render::{projects::services_of, services::address_of},
};
use disco_model::{
    base::shell,
    event::project_of,
    problem::Problem,
    projects::{
        deploy::{SERVICE_PREFIX, service_of},
        project::ProjectName,
        version::VersionStatus,
    },
    services::{condition::Condition, service::service_of_one_off},
};
use proto::v1;
use serde::Serialize;
use serde_json::{Value, json};
use std::{collections::BTreeSet, path::Path};

/// The page shows at most this many published ports of a service. A range may have hundreds.
const ADDRESSES_MAX: usize = 8;

/// A project's list of versions and the state of its deploys from git, which the cluster's status
/// does not include. Both stay empty if the cluster's release is too old, or if the user's
/// certificate may not read them.
#[derive(Clone, Default)]
pub struct Details {
    /// The result of `versions_key` when `versions` was read. The list is read again when that
    /// changes.
    pub versions_key: Option<(v1::Project, Option<u64>)>,
    pub versions: Vec<v1::Version>,
    /// Why the last attempt to read `versions` has failed.
    pub versions_error: Option<String>,
    pub git: v1::Deploy,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    /// A commit is being built, or tasks are being replaced.
    Deploying,
    /// The commit could not be built or applied, its script or migration failed, or the update of a
    /// service was rolled back or has stopped. A version remains the current one even if its
    /// rolling update fails halfway.
    Failed,
    Deployed,
    /// A version that is no longer the current one. The page offers a rollback to it.
    #[default]
    Earlier,
}

/// An entry in the page's list of deploys: a version from `disco history`, or the newest commit
/// that has not become one, as when its build has failed. An apply that exited before it sent a
/// version is not listed.
///
/// A commit's log is its part of `disco logs --build`. The services `deploy-*` that write that log
/// are not listed.
#[derive(Default, Serialize)]
struct Deploy {
    version: Option<u32>,
    at_ms: Option<u64>,
    commit: Option<String>,
    subject: Option<String>,
    author: Option<String>,
    changes: String,
    /// The lines of `disco plan`. `None` if the version was never deployed, or by an earlier release.
    plan: Option<String>,
    outcome: Outcome,
    why: Option<String>,
    /// The query for `/logs` that returns the log of the commit.
    log: Option<String>,
    /// The tasks whose logs may say why the deploy has failed.
    failed_tasks: Vec<String>,
    /// The end of a failed commit's log. It is empty unless an earlier release has stored it.
    last_lines: Option<String>,
    rollback: Option<String>,
}

/// If `service` is one that Disco runs to deploy a project from git, returns that project. The
/// command is checked too, because a user's own service may also be called `deploy-*`.
fn deployed_by(service: &v1::Service) -> Option<ProjectName> {
    let name = service.name.strip_prefix(SERVICE_PREFIX)?;
    if service.command == ["disco", "__deploy"] { ProjectName::parse(name) } else { None }
}

/// Returns what changes in the status whenever the project's list of versions does: its entry, and
/// the id of its newest event, such as the exit of a new task.
pub fn versions_key(status: &v1::Status, project: &ProjectName) -> (v1::Project, Option<u64>) {
    let is_own = |it: &&v1::Event| project_of(&it.name, &it.subject).as_ref() == Some(project);
    (script_of(status, project), status.events.iter().filter(is_own).map(|it| it.id).max())
}

pub fn is_from_git(status: &v1::Status, project: &ProjectName) -> bool {
    status.services.iter().any(|service| deployed_by(service).as_ref() == Some(project))
}

/// Returns the projects to show, including those whose first commit has not been applied yet.
pub fn names(status: &v1::Status) -> BTreeSet<ProjectName> {
    let listed = status.projects.iter().filter_map(|project| ProjectName::parse(&project.name));
    listed
        .chain(status.services.iter().filter_map(deployed_by))
        .chain([ProjectName::FIRST])
        .collect()
}

/// The beginning of a command line that reaches this cluster from any folder.
pub fn program(context: &Context) -> String {
    let home = std::env::home_dir();
    let word = |path: &Path| {
        shell_word(&std::path::absolute(path).unwrap_or_else(|_| path.into()), home.as_deref())
    };
    match &context.socket {
        Some(socket) => format!("disco --socket {}", word(socket)),
        None => format!("disco --dir {}", word(context.node.as_ref().unwrap_or(&context.folder))),
    }
}

/// Writes `path` as one shell word, quoted if necessary, and with `~/` in place of the `home`
/// folder.
fn shell_word(path: &Path, home: Option<&Path>) -> String {
    let relative = home.and_then(|home| path.strip_prefix(home).ok());
    let (prefix, rest) = relative.map_or(("", path), |relative| ("~/", relative));
    format!("{prefix}{}", shell::word(&rest.display()))
}

/// Builds the page's JSON for one project: its services, its list of deploys with their outcomes,
/// and commands that the user can copy. `disco` is the start of those commands, such as `disco
/// --dir DIR`.
pub fn to_json(
    status: &v1::Status,
    project: &ProjectName,
    details: &Details,
    disco: &str,
) -> Value {
    let Details { versions, git, .. } = details;
    let script = script_of(status, project);

    // The status does not list a preview's failed commit as a problem, so use the deploy record.
    let fault = git.fault.as_ref().map(|fault| fault.why.clone());
    let failed_commit = match script.preview {
        Some(_) => git.failed.clone().zip(fault),
        None => failed_commit(status, project),
    };

    // List the versions, newest first, and merge in the commits that have failed or are building.
    let (rollout, reason) = rollout_outcome(status, project);
    let mut deploys: Vec<Deploy> = versions.iter().rev().map(Deploy::of).collect();
    let current = versions.iter().find(|version| version.is_current).map(|version| version.number);
    if let Some(deployed) = deploys.iter_mut().find(|entry| entry.outcome == Outcome::Deployed) {
        (deployed.outcome, deployed.why) = (rollout, reason);
    }
    if let Some((commit, reason)) = &failed_commit {
        let failed = of_commit(&mut deploys, commit, current);
        (failed.outcome, failed.why) = (Outcome::Failed, Some(reason.clone()));
        failed.last_lines = git.fault.as_ref().map(|fault| fault.log.clone());
    }
    if let Some(commit) = &git.building {
        let building = of_commit(&mut deploys, commit, current);
        (building.outcome, building.why) = (Outcome::Deploying, None);
    }

    // Give each entry its log query and its rollback command.
    let deployer = is_from_git(status, project).then(|| service_of(project));
    let rollback_to =
        |number: u32| format!("{disco} apply --rollback {number} --project {project}");
    for deploy in &mut deploys {
        if let (Some(service), Some(commit)) = (&deployer, &deploy.commit) {
            let follow = if git.building == deploy.commit { "&follow" } else { "" };
            deploy.log = Some(format!("service={service}&commit={commit}{follow}"));
        }
        // Before feature level 14, the cluster records only the task that has caused the last
        // rollback.
        if let Some(failed) = &script.failed
            && Some(failed.number) == deploy.version
            && deploy.failed_tasks.is_empty()
            && !failed.task.is_empty()
        {
            deploy.failed_tasks.push(failed.task.clone());
        }
        if deploy.outcome == Outcome::Earlier {
            deploy.rollback = deploy.version.map(rollback_to);
        }
    }

    // Decide the project's overall outcome. The status alone must suffice to detect a failure,
    // because the versions and the deploy record may be unreadable.
    let has_failed = failed_commit.is_some()
        || script.failed.is_some()
        || !script.error.is_empty()
        || versions.iter().any(|version| version.is_current && version.failure.is_some());
    let outcome = match rollout {
        _ if git.building.is_some() => Some(Outcome::Deploying),
        _ if has_failed => Some(Outcome::Failed),
        _ if script.version == 0 => None,
        Outcome::Deployed if script.applied != script.version => Some(Outcome::Deploying),
        rollout => Some(rollout),
    };

    let git_command = |flag: &str| format!("{disco} deploy {flag} --project {project}");
    let is_stored = |number: &u32| versions.iter().any(|version| version.number == *number);
    let previous = history::previous(versions).filter(is_stored);
    let services = declared(status, project).filter(|service| deployed_by(service).is_none());
    json!({
        "name": project.to_string(), "version": script.number, "outcome": outcome,
        "git": git.git, "branch": git.branch, "deployer": deployer,
        "services": services.map(|entry| service(entry, project, disco)).collect::<Vec<_>>(),
        "rollback": previous.map(rollback_to), "previous": previous, "rollbacks": rollbacks(versions),
        "retry": failed_commit.map(|_| git_command("--retry")),
        "unpin": git.is_pinned.then(|| git_command("--unpin")),
        "deploys": deploys, "deploys_error": details.versions_error,
    })
}

impl Deploy {
    /// Converts a version of the project into an entry in the page's list of deploys.
    fn of(version: &v1::Version) -> Deploy {
        let outcome = if version.failure.is_some() || version.is(VersionStatus::Failed) {
            Outcome::Failed
        } else if version.is(VersionStatus::Waiting) {
            Outcome::Deploying
        } else if version.is(VersionStatus::Deployed) {
            Outcome::Deployed
        } else {
            Outcome::Earlier
        };
        Deploy {
            version: Some(version.number),
            at_ms: Some(version.applied_ms),
            commit: version.commit.clone(),
            subject: version.subject.clone(),
            author: version.author.clone(),
            changes: history::changes(version),
            plan: version.plan.clone(),
            failed_tasks: version.failed_tasks.clone(),
            outcome,
            why: version.failure.clone(),
            ..Deploy::default()
        }
    }
}

/// Returns the rollbacks to the stored `versions` for the page, newest first.
fn rollbacks(versions: &[v1::Version]) -> Vec<Value> {
    let mut all = Vec::new();
    for version in versions {
        all.extend(version.rollbacks.iter().map(|rollback| (version.number, rollback)));
    }
    all.sort_by_key(|(_, rollback)| std::cmp::Reverse(rollback.at_ms));
    let object = |(to, rollback): (u32, &v1::Rollback)| {
        json!({
            "at_ms": rollback.at_ms, "from": rollback.undone, "to": to, "author": rollback.author,
            "is_automatic": rollback.is_automatic,
        })
    };
    all.into_iter().map(object).collect()
}

/// Returns the first entry in `deploys` for `commit` that has failed or is the current version. If
/// there is none, adds an entry without a version at the top of the list.
fn of_commit<'a>(
    deploys: &'a mut Vec<Deploy>,
    commit: &str,
    current_version: Option<u32>,
) -> &'a mut Deploy {
    let position = deploys.iter().position(|entry| {
        entry.commit.as_deref() == Some(commit)
            && (entry.outcome == Outcome::Failed || entry.version == current_version)
    });
    if position.is_none() {
        deploys.insert(0, Deploy { commit: Some(commit.into()), ..Deploy::default() });
    }
    &mut deploys[position.unwrap_or(0)]
}

/// Returns the commit whose deploy has failed and the reason, if the status reports one for the
/// project `target`.
fn failed_commit(status: &v1::Status, target: &ProjectName) -> Option<(String, String)> {
    status.problem_codes.iter().find_map(|coded| match Problem::read(&coded.into())? {
        Problem::DeployFailed { project, commit, why } if project == target.name() => {
            Some((commit, why))
        }
        _ => None,
    })
}

/// Returns the project's services, except those that exist only for one build, migration or
/// `disco run`.
fn declared<'a>(
    status: &'a v1::Status,
    project: &'a ProjectName,
) -> impl Iterator<Item = &'a v1::Service> {
    services_of(status, project).filter(|service| service_of_one_off(&service.name).is_none())
}

/// Returns the state of the deployed version's rollout, and the reason if it has failed.
fn rollout_outcome(status: &v1::Status, project: &ProjectName) -> (Outcome, Option<String>) {
    let mut outcome = Outcome::Deployed;

    // Skip the services that have already been ready with their current configuration, because a
    // later failure is not the deploy's fault.
    for service in declared(status, project).filter(|service| !service.has_worked) {
        match service.condition() {
            Condition::Blocked(cause) | Condition::Failed(cause) => {
                return (Outcome::Failed, Some(format!("{}: {}", service.name, cause.message)));
            }
            Condition::Progressing(_) => outcome = Outcome::Deploying,
            Condition::Ready | Condition::Stopped => {}
        }
    }
    (outcome, None)
}

/// Builds the page's JSON for one service, with the commands that print its logs, restart it and
/// open a shell in it, where these apply. `disco` is the start of those commands.
fn service(service: &v1::Service, project: &ProjectName, disco: &str) -> Value {
    // `/web` means the first project's service, whatever project the folder has.
    let argument = format!("{}{}", if project.is_first() { "/" } else { "" }, service.name);
    let is_unscheduled = service.schedule.is_empty();
    let can_restart = is_unscheduled && service.desired > 0 && !service.stopped;
    json!({
        "name": service.name, "short": project.short_name(&service.name),
        "published": published_addresses(service), "logs": format!("{disco} logs {argument}"),
        "restart": can_restart.then(|| format!("{disco} service restart {argument}")),
        "shell": (is_unscheduled && service.running > 0).then(|| format!("{disco} exec {argument}")),
    })
}

/// Returns where the published ports of a running service are open, like `10.0.0.5:53/udp`.
fn published_addresses(service: &v1::Service) -> Vec<String> {
    let Some(task) = service.tasks.iter().find(|task| task.wanted && task.pid != 0) else {
        return Vec::new();
    };
    let address = |port: &v1::ContainerPort| {
        let suffix = if port.protocol == "udp" { "/udp" } else { "" };
        Some(address_of(task, (&port.port, &port.published?)) + suffix)
    };
    service.ports.iter().filter_map(address).take(ADDRESSES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    #[test]
    fn a_published_port_is_an_address() {
        let mut web = samples::service("web", 1, "done", &[("running", 2, true)]);
        let port = |published| v1::ContainerPort { port: 80, published, protocol: "tcp".into() };
        web.ports = vec![port(None), port(Some(8080))];
        assert_eq!(published_addresses(&web), ["127.80.3.1:8080"]);
    }

    fn blog(roll: &str) -> v1::Status {
        let running = [("running", 2, true)];
        let command = ["disco", "__deploy"].map(String::from).into();
        let deployer = v1::Service { command, ..samples::service("deploy-blog", 1, "done", &[]) };
        let build = samples::service("build~7", 1, "going", &[]);
        let own = samples::service("deploy-tool", 1, "done", &running);
        let blog =
            v1::Project { name: "blog".into(), version: 9, applied: 9, ..Default::default() };
        v1::Status {
            services: vec![samples::service("blog/web", 1, roll, &running), deployer, build, own],
            projects: vec![blog],
            ..Default::default()
        }
    }

    fn shown(status: &v1::Status, name: &str, details: &Details) -> Value {
        to_json(status, &ProjectName::parse(name).expect("a name"), details, "disco")
    }

    #[test]
    fn a_version_in_force_is_deployed_only_when_its_services_have_it() {
        let version = |number: u32, state: &str| v1::Version {
            number,
            state: state.into(),
            is_current: number == 2,
            previous: Some(number - 1),
            ..Default::default()
        };
        let versions = vec![version(1, "earlier"), version(2, "in_force")];
        let details = Details { versions, ..Details::default() };
        for (roll, outcome) in [("done", "deployed"), ("going", "deploying"), ("stopped", "failed")]
        {
            let project = shown(&blog(roll), "blog", &details);
            assert_eq!(project["outcome"], outcome);
            assert_eq!(project["deploys"][0]["outcome"], outcome);
            assert_eq!(project["rollback"], "disco apply --rollback 1 --project blog");
            assert_eq!(shown(&blog(roll), "blog", &Details::default())["outcome"], outcome);
        }
    }

    #[test]
    fn the_rollback_command_names_the_version_that_the_cluster_would_choose() {
        let version = |number: u32, state: &str, previous: u32| v1::Version {
            number,
            state: state.into(),
            is_current: state == "in_force",
            previous: Some(previous),
            ..Default::default()
        };
        // After an automatic rollback from 3 to 2, the cluster names 2 itself. It keeps no 0.
        for (previous, expected) in [(2, Some(2)), (1, Some(1)), (0, None)] {
            let current = version(2, "in_force", previous);
            let versions = vec![version(1, "earlier", 0), current, version(3, "failed", 2)];
            let project = shown(&blog("done"), "blog", &Details { versions, ..Details::default() });
            let command = expected.map(|to| format!("disco apply --rollback {to} --project blog"));
            assert_eq!(project["rollback"], json!(command));
        }
    }

    #[test]
    fn a_project_is_listed_before_its_first_commit_is_built_and_its_deployer_is_no_app() {
        let status = v1::Status { projects: Vec::new(), ..blog("done") };
        assert_eq!(names(&status).iter().map(ProjectName::name).collect::<Vec<_>>(), ["", "blog"]);
        let git = v1::Deploy { building: Some("abc".into()), ..Default::default() };
        let project = shown(&status, "blog", &Details { git, ..Details::default() });
        assert_eq!(project["outcome"], "deploying");
        assert_eq!(project["deploys"][0]["log"], "service=deploy-blog&commit=abc&follow");
        let own = json!({
            "name": "deploy-tool", "short": "deploy-tool",
            "restart": "disco service restart /deploy-tool", "shell": "disco exec /deploy-tool",
            "published": [], "logs": "disco logs /deploy-tool",
        });
        assert_eq!(shown(&status, "/", &Details::default())["services"], json!([own]));
    }

    #[test]
    fn a_folder_is_one_word_for_the_shell() {
        for (path, word) in [
            ("/home/ann/blog", "~/blog"),
            ("/home/anna", "/home/anna"),
            ("/home/ann/ann's $x", r"~/'ann'\''s $x'"),
        ] {
            assert_eq!(shell_word(Path::new(path), Some(Path::new("/home/ann"))), word);
        }
    }
}
