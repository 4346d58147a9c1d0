//! `disco stop`, `disco start` and `disco restart`. The cluster keeps the order among the services.

use crate::commands::projects::selection;
use crate::{
    cluster::{
        neighbours,
        rollout::{self, Wait, scope},
    },
    commands::{projects::apply::Planner, session::ClusterSession},
    review::Intent,
    terminal::{
        message::{Exit, Failure},
        names::shown,
        progress::Progress,
    },
};
use disco_model::{
    projects::plan_line::PlannedChange, services::service::is_detached,
    volumes::local_files::is_image_name,
};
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
    let reply = session
        .client
        .write_all(writes)
        .await
        .map_err(|e| e.failure("cannot change the services"))?;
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
    finish(session, &before, names, &reply, wait, "start").await
}

pub async fn restart(
    mut session: ClusterSession,
    typed: &[String],
    timeout: Option<Duration>,
    wait: bool,
) -> Result<Exit, Failure> {
    for name in with_other_files(&mut session, typed).await.unwrap_or_default() {
        let name = shown(&name);
        session.out.say(format!(
            "warning: the files that {name} mounts differ from those in this folder; `disco up` \
             sends them"
        ));
    }
    restart_as_declared(session, typed, timeout, wait).await
}

/// Those of the services that have got copies of files which have changed since. `None`: that is
/// not known.
async fn with_other_files(session: &mut ClusterSession, typed: &[String]) -> Option<Vec<String>> {
    let status = selection::status(session, typed, false).await.ok()?;
    let project = session.project().ok()?;
    status.images.iter().find(|image| is_image_name(&image.name) && session.is_about_folder())?;
    let mut draft = session.draft().await.ok()?;
    draft.scope.keeps_images = true;
    let planner = Planner::new(session, draft, Intent { is_dry_run: true, ..Intent::default() });
    let plan = planner.await.ok()?.with_files(session).await.ok()?;
    let changed = plan.changes().filter_map(|change| match change {
        PlannedChange::ServiceChanged { service, options, .. } => {
            options.iter().any(|option| option == "volumes").then(|| service.clone())
        }
        _ => None,
    });
    Some(
        changed
            .filter(|name| selection::names(&status).contains(&project.full_name(name)))
            .collect(),
    )
}

pub async fn restart_as_declared(
    mut session: ClusterSession,
    typed: &[String],
    timeout: Option<Duration>,
    wait: bool,
) -> Result<Exit, Failure> {
    let mut status = selection::status(&mut session, typed, false).await?;
    status
        .services
        .retain(|service| !typed.is_empty() || service.schedule.is_empty() || service.stopped);
    let before = selection::status(&mut session, &[], false).await?;
    let all = scope::with_needed(&before, &selection::names(&status));
    neighbours::check_services(&mut session.client, &session.context, &before, &all).await?;
    // In one change, or else a service that another one has started would be restarted.
    let stopped: Vec<String> = status
        .services
        .iter()
        .filter(|service| service.stopped)
        .map(|service| service.name.clone())
        .collect();
    let running = status.services.iter().filter(|service| !service.stopped);
    let writes = running
        .map(|service| Op::ServiceRestart(v1::ServiceName { name: service.name.clone() }))
        .chain(selection::writes(&stopped, Change::ServicesStart));
    let writes = selection::timeout_writes(&status, timeout)?.into_iter().chain(writes);
    let cannot = format!("cannot restart service `{}`", selection::names(&status).join("`, `"));
    let reply = session.client.write_all(writes.collect()).await.map_err(|e| e.failure(cannot))?;
    finish(session, &before, selection::names(&status), &reply, wait, "restart").await
}

/// Waits for these services, for those that start or restart with them, and for those that they
/// need.
async fn finish(
    mut session: ClusterSession,
    before: &v1::Status,
    mut names: Vec<String>,
    reply: &v1::WriteReply,
    wait: bool,
    verb: &str,
) -> Result<Exit, Failure> {
    if names.is_empty() {
        return Err(selection::none());
    }
    let status =
        session.client.status(false).await.map_err(|e| e.failure("cannot list the services"))?;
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
        let wait = Wait { changed, unchanged, retries, ..Wait::default() };
        rollout::until_settled(&mut session.client, &wait, |words| progress.line(words)).await?;
    }
    session
        .changed(reply, format!("{verb}{} {}", if wait { "ed" } else { "ing" }, names.join(", ")))
}
