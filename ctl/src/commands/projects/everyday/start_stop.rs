//! `disco stop`, `disco start` and `disco restart`. The cluster keeps the order among the services.

use super::{restart_files::Edits, restart_report};
use crate::commands::projects::selection;
use crate::{
    cluster::{
        client::CallError,
        neighbours,
        rollout::{self, Wait, scope},
    },
    commands::session::ClusterSession,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        progress::Progress,
    },
};
use disco_model::services::service::is_detached;
use proto::v1::{self, project_write::Change, write_request::Op};
use std::time::Duration;

pub async fn stop(
    mut session: ClusterSession,
    typed: &[String],
    timeout: Option<Duration>,
    wait: bool,
) -> Result<Exit, Failure> {
    let before = selection::with_runs(&mut session, typed, false).await?;
    let names = selection::names(&before);
    let mut writes = selection::timeout_writes(&before, timeout)?;
    writes.extend(selection::writes(&names, Change::ServicesStop));
    let reply = session.client.write_all(writes).await.context("cannot change the services")?;
    if names.is_empty() {
        return session.changed(&reply, "the project has no services");
    }
    if wait {
        until_stopped(&mut session, &before).await?;
    }
    session.changed(
        &reply,
        format!("{} {}", if wait { "stopped" } else { "stopping" }, names.join(", ")),
    )
}

pub async fn until_stopped(
    session: &mut ClusterSession,
    before: &v1::Status,
) -> Result<(), Failure> {
    let names = selection::names(before);
    let left = |status: &v1::Status| {
        let meant = status.services.iter().filter(|service| names.contains(&service.name));
        let tasks = meant.filter(|it| it.stopped || is_detached(&it.name)).flat_map(|it| &it.tasks);
        let running =
            tasks.filter(|task| selection::may_run(task) && !selection::is_cut_off(task, status));
        running.count() + status.ending_services.iter().filter(|name| names.contains(name)).count()
    };
    selection::until_ended(session, before, left).await
}

pub async fn start(
    mut session: ClusterSession,
    typed: &[String],
    wait: bool,
) -> Result<Exit, Failure> {
    let names = selection::names(&selection::status(&mut session, typed, false).await?);
    let before = selection::status(&mut session, &[], false).await?;
    // The cluster starts only what a stopped service needs, and one of these may run.
    let mut all = scope::with_needed(&before, &names);
    all.retain(|name| !names.contains(name));
    all.extend_from_slice(&names);
    neighbours::check_services(&mut session.client, &session.context, &before, &all).await?;
    let reply = selection::change(&mut session, &all, Change::ServicesStart).await?;

    let names = follow(&mut session, &before, names, None, wait).await?;
    session.changed(&reply, summary("start", wait, &names))
}

pub struct RestartOptions {
    pub timeout: Option<Duration>,
    pub wait: bool,
    /// Whether the services get the mounted files that this folder has edited.
    pub sends_edits: bool,
}

pub async fn restart(
    mut session: ClusterSession,
    typed: &[String],
    RestartOptions { timeout, wait, sends_edits }: RestartOptions,
) -> Result<Exit, Failure> {
    let mut status = selection::status(&mut session, typed, false).await?;
    status
        .services
        .retain(|service| !typed.is_empty() || service.schedule.is_empty() || service.stopped);
    let names = selection::names(&status);
    let before = selection::status(&mut session, &[], false).await?;
    let all = scope::with_needed(&before, &names);
    neighbours::check_services(&mut session.client, &session.context, &before, &all).await?;
    let cannot = format!("cannot restart service `{}`", names.join("`, `"));
    let refused = |error: CallError| error.failure(cannot.as_str());

    let mut sent = None;
    if sends_edits && let Some(edits) = Box::pin(Edits::plan(&mut session, &status, wait)).await {
        // A restart that the cluster refuses must not have sent any files.
        session.client.check_all(&restart_writes(&status, timeout)?).await.map_err(refused)?;
        let timeouts = selection::timeout_writes(&status, timeout)?;
        session.client.write_all(timeouts).await.map_err(refused)?;
        sent = Box::pin(edits.send(&mut session)).await?;

        // Leave out the services that the new files have restarted.
        let now = session.client.status(false).await.map_err(refused)?;
        status.services.retain(|service| service.stopped || !scope::has_changed(service, &now));
    }

    let version = sent.as_ref().map(|sent| sent.index);
    let mut reply =
        session.client.write_all(restart_writes(&status, timeout)?).await.map_err(refused)?;
    reply.index = reply.index.max(version.unwrap_or(0));

    let names = match follow(&mut session, &before, names.clone(), version, wait).await {
        Ok(names) => names,
        Err(failure) => {
            // The changes that were not applied may be the reason for the failure.
            if sends_edits && failure.exit() == Exit::No {
                restart_report::print_after_failure(&mut session, &names).await;
            }
            return Err(failure);
        }
    };
    if sends_edits {
        let edited = sent.map(|sent| sent.services).unwrap_or_default();
        restart_report::print(&mut session, &before, &names, edited).await?;
    }
    session.changed(&reply, summary("restart", wait, &names))
}

/// The writes that restart the running services in `status`, and start the stopped ones. Send them
/// as one change, or else a service that another one has started would be restarted.
fn restart_writes(status: &v1::Status, timeout: Option<Duration>) -> Result<Vec<Op>, Failure> {
    let mut writes = selection::timeout_writes(status, timeout)?;
    let mut stopped = Vec::new();
    for service in &status.services {
        let name = service.name.clone();
        if service.stopped {
            stopped.push(name);
        } else {
            writes.push(Op::ServiceRestart(v1::ServiceName { name }));
        }
    }
    writes.extend(selection::writes(&stopped, Change::ServicesStart));
    Ok(writes)
}

fn summary(verb: &str, is_done: bool, names: &[String]) -> String {
    format!("{verb}{} {}", if is_done { "ed" } else { "ing" }, names.join(", "))
}

/// Returns these services and those that start or restart with them. With `wait`, it first waits for
/// all of them, and for the services that they need. `version`: the log index of a version that
/// this command has stored.
async fn follow(
    session: &mut ClusterSession,
    before: &v1::Status,
    mut names: Vec<String>,
    version: Option<u64>,
    wait: bool,
) -> Result<Vec<String>, Failure> {
    if names.is_empty() {
        return Err(selection::none());
    }

    // Add the services that the cluster has started or restarted along with the named ones.
    let status = session.client.status(false).await.context("cannot list the services")?;
    let progress = Progress::new(session.out);
    let was_stopped = |name: &String| {
        before.services.iter().any(|service| service.name == *name && service.stopped)
    };
    names.extend(
        status
            .services
            .iter()
            .filter(|service| !service.stopped)
            .map(|service| service.name.clone())
            .filter(was_stopped),
    );
    names.extend(scope::restarted_with(&status, &names));
    names.sort();
    names.dedup();

    if wait {
        let is_restarted = |name: &String| {
            names.contains(name)
                && scope::find(&status, name).is_some_and(|now| scope::has_changed(now, before))
        };
        let (changed, unchanged) =
            scope::with_needed(&status, &names).into_iter().partition(is_restarted);
        // A mere restart leaves the services alone that it does not name.
        let retries = !names.iter().all(is_restarted);
        let project = session.project()?;
        let version = version.map(|index| (&project, index));
        let wait = Wait { changed, unchanged, retries, version, ..Wait::default() };
        rollout::until_settled(&mut session.client, &wait, |words| progress.line(words)).await?;
    }
    Ok(names)
}
