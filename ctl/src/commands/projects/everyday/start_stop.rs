//! `disco stop`, `disco start` and `disco restart`.
//!
//! These commands only tell the cluster which services are meant. The cluster itself starts and
//! stops them in the order of their dependencies.
//!
//! A set of services is passed around as a `v1::Status`: the cluster's status, with its `services`
//! narrowed to that set.

use super::{
    restart_configs::UnsentSecrets,
    restart_files::{Edits, SentEdits},
    restart_report,
};
use crate::commands::projects::selection;
use crate::{
    cluster::{
        client::CallError,
        neighbours,
        rollout::{self, Wait, scope},
    },
    commands::{services::on_node, session::ClusterSession},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        names::joined,
        progress::Progress,
    },
};
use disco_model::services::service::is_detached;
use proto::v1::{self, project_write::Change, write_request::Op};
use std::time::Duration;

/// Runs `disco stop` for the services in `service_args`, or for the whole project if it is empty.
/// `timeout` overrides how long their tasks get to exit. With `wait`, returns only once they have.
pub async fn stop(
    mut session: ClusterSession,
    service_args: &[String],
    timeout: Option<Duration>,
    wait: bool,
) -> Result<Exit, Failure> {
    // The whole project includes the containers that `disco run --detach` has started.
    let before = selection::status_including_detached_runs(
        &mut session,
        service_args,
        /* stale */ false,
    )
    .await?;
    let names = selection::names(&before);

    // Set the tasks' stop timeout first, and then stop the services.
    let mut writes = selection::timeout_writes(&before, timeout);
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
        format!("{} {}", if wait { "stopped" } else { "stopping" }, joined(&names)),
    )
}

/// Waits until the services that the command has stopped have no running tasks. `before` is the
/// status from before the command, reduced to those services.
///
/// Does not wait for tasks on lost nodes, or for services that somebody has started again
/// meanwhile.
pub async fn until_stopped(
    session: &mut ClusterSession,
    before: &v1::Status,
) -> Result<(), Failure> {
    let names = selection::names(before);
    let count_remaining = |status: &v1::Status| {
        let selected = status.services.iter().filter(|service| names.contains(&service.name));
        // Skip a service that is no longer marked as `stopped`: somebody has started it again.
        // Containers of `disco run --detach` always count, because nobody can start them again.
        let stopping = selected.filter(|service| service.stopped || is_detached(&service.name));
        let tasks = stopping.flat_map(|service| &service.tasks);
        // Count the tasks that have not exited, unless their node is lost (`is_cut_off`).
        let running =
            tasks.filter(|task| selection::may_run(task) && !selection::is_cut_off(task, status));

        // Tasks of services that have been removed are listed separately, by their
        // service's name.
        let exiting = status.ending_services.iter().filter(|name| names.contains(name));
        running.count() + exiting.count()
    };
    selection::until_ended(session, before, count_remaining).await
}

/// Runs `disco start` for the services in `service_args`, or for the whole project if it is empty,
/// and for their dependencies. With `wait`, returns only once they run.
pub async fn start(
    mut session: ClusterSession,
    service_args: &[String],
    wait: bool,
) -> Result<Exit, Failure> {
    let names =
        selection::names(&selection::status(&mut session, service_args, /* stale */ false).await?);
    let before = project_status(&mut session).await?;

    // Add the dependencies to the request. Otherwise, if `web` is running but its `db` is stopped,
    // `disco start web` would do nothing. List the dependencies first, and the named services last.
    let mut with_dependencies = scope::with_needed(&before, &names);
    with_dependencies.retain(|name| !names.contains(name));
    with_dependencies.extend_from_slice(&names);

    // Refuse if another program writes to one of their bind mounts.
    neighbours::check_services(&mut session.client, &session.context, &before, &with_dependencies)
        .await?;
    let reply = selection::change(&mut session, &with_dependencies, Change::ServicesStart).await?;

    let names =
        await_started(&mut session, &before, names, /* edits_log_index */ None, wait).await?;
    session.changed(&reply, summary("start", wait, &names))
}

/// Returns the current status of all services of the project.
async fn project_status(session: &mut ClusterSession) -> Result<v1::Status, Failure> {
    selection::status(session, &[], /* stale */ false).await
}

pub struct RestartOptions {
    pub timeout: Option<Duration>,
    pub wait: bool,
    /// Whether the services get the mounted files that this folder has edited.
    pub sends_edits: bool,
}

/// Runs `disco restart` for the services in `service_args`, or for the whole project if it is
/// empty. Stopped services are started.
///
/// In Docker, a restarted container sees the edits of its mounted files. Here those files may be
/// copies on a node, so with `sends_edits` the command first deploys this folder's edits.
pub async fn restart(
    mut session: ClusterSession,
    service_args: &[String],
    RestartOptions { timeout, wait, sends_edits }: RestartOptions,
) -> Result<Exit, Failure> {
    let mut selected = select_for_restart(&mut session, service_args).await?;
    let names = selection::names(&selected);
    let before = project_status(&mut session).await?;

    // Refuse if another program writes to a bind mount of these services or their dependencies.
    let with_dependencies = scope::with_needed(&before, &names);
    neighbours::check_services(&mut session.client, &session.context, &before, &with_dependencies)
        .await?;
    let error_context = format!("cannot restart service `{}`", names.join("`, `"));

    let nodes = on_node::nodes_of(selected.services.iter());
    on_node::check_any_present(&selected, &nodes, &error_context)?;
    let skipped = match on_node::count_absent(&selected, &nodes) {
        0 => String::new(),
        count => format!("; {}, to be restarted on return", on_node::skipped(count)),
    };

    // Deploying the edits already restarts the services that mount them. `send_edits` removes those
    // from `selected`, so that they do not restart twice. `names` still lists all services.
    let mut sent = None;
    let mut unsent_secrets = UnsentSecrets::default();
    if sends_edits
        && let Some(edits) =
            Box::pin(Edits::plan(&mut session, &selected, wait, &mut unsent_secrets)).await
    {
        sent = send_edits(&mut session, edits, &mut selected, timeout, &error_context).await?;
    }
    let written = session.client.write_all(restart_writes(&selected, timeout)).await;
    let mut reply = written.map_err(|error| error.failure(error_context.as_str()))?;

    // The command has made up to two changes: the deploy of the edits, and the restart. `--json`
    // prints the Raft log index of the later one.
    let edits_log_index = sent.as_ref().map(|sent| sent.index);
    reply.index = reply.index.max(edits_log_index.unwrap_or(0));

    // Wait if requested, and extend `names` with the services that the cluster has started or
    // restarted along with them.
    let names =
        match await_started(&mut session, &before, names.clone(), edits_log_index, wait).await {
            Ok(names) => names,
            Err(failure) => {
                // `Exit::No` is the exit code for a negative result, such as a failed service. File
                // changes that were not applied may be the reason, so list them.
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
    unsent_secrets.check()?;
    session.changed(&reply, summary("restart", wait, &names) + &skipped)
}

/// Returns the cluster's status with only the services to restart: those in `service_args`, or
/// those of the whole project if it is empty. A scheduled job is included only if the user names
/// it, or if it is stopped and so has to be started.
async fn select_for_restart(
    session: &mut ClusterSession,
    service_args: &[String],
) -> Result<v1::Status, Failure> {
    let mut status = selection::status(session, service_args, false).await?;
    if service_args.is_empty() {
        status.services.retain(|service| service.schedule.is_empty() || service.stopped);
    }
    Ok(status)
}

/// Deploys the edited files, which restarts the services that mount them. Removes those services
/// from `to_restart`, so that the caller does not restart them a second time. Returns `None` if
/// nothing was sent, because somebody has changed the project meanwhile.
async fn send_edits(
    session: &mut ClusterSession,
    edits: Edits,
    to_restart: &mut v1::Status,
    timeout: Option<Duration>,
    error_context: &str,
) -> Result<Option<SentEdits>, Failure> {
    let to_failure = |error: CallError| error.failure(error_context);

    // Try the restart as a dry run first, so that no files are sent if the cluster would refuse it.
    session.client.check_all(&restart_writes(to_restart, timeout)).await.map_err(to_failure)?;

    // Deploying the edits stops containers, so the user's `--timeout` must be set before that.
    let timeouts = selection::timeout_writes(to_restart, timeout);
    session.client.write_all(timeouts).await.map_err(to_failure)?;
    let sent = Box::pin(edits.send(session)).await?;

    // Keep the services that the deployment has not changed. Also keep the stopped ones, because a
    // deployment leaves them stopped, and the caller must still start them.
    let allow_stale = false;
    let current = session.client.status(allow_stale).await.map_err(to_failure)?;
    to_restart.services.retain(|service| service.stopped || !scope::has_changed(service, &current));
    Ok(sent)
}

/// Returns the writes that restart the running services in `status`, and start the stopped ones.
/// Send them as one change. Otherwise a stopped service could be started along with a service that
/// needs it, and then be restarted at once.
fn restart_writes(status: &v1::Status, timeout: Option<Duration>) -> Vec<Op> {
    let mut writes = selection::timeout_writes(status, timeout);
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
    writes
}

fn summary(verb: &str, is_done: bool, names: &[String]) -> String {
    format!("{verb}{} {}", if is_done { "ed" } else { "ing" }, joined(names))
}

/// Follows up on a start or restart of `names`. Returns those names, together with the services
/// that the cluster has started or restarted along with them. With `wait`, first waits until all of
/// them and their dependencies run.
///
/// `before` is the status from before the command. If a restart has also deployed files that the
/// user has edited, `edits_log_index` identifies that deployment by its index in the Raft log.
async fn await_started(
    session: &mut ClusterSession,
    before: &v1::Status,
    mut names: Vec<String>,
    edits_log_index: Option<u64>,
    wait: bool,
) -> Result<Vec<String>, Failure> {
    if names.is_empty() {
        return Err(selection::none());
    }

    // Add the services that the cluster has started or restarted along with the named ones.
    let allow_stale = false;
    let status = session.client.status(allow_stale).await.context("cannot list the services")?;
    let progress = Progress::new(session.out);
    let was_stopped = |name: &String| {
        before.services.iter().any(|service| service.name == *name && service.stopped)
    };
    let started =
        status.services.iter().filter(|service| !service.stopped && was_stopped(&service.name));
    names.extend(started.map(|service| service.name.clone()));
    names.extend(scope::restarted_with(&status, &names));
    names.sort();
    names.dedup();

    if wait {
        until_running(session, before, &status, &names, edits_log_index, &progress).await?;
    }
    Ok(names)
}

/// Waits until the services `names` and their dependencies run, after `disco start` or `restart`.
/// `before` and `status` are from before and after the command.
///
/// If the command has also deployed edited files, `edits_log_index` is the Raft log index of that
/// deploy, and this waits for it too.
async fn until_running(
    session: &mut ClusterSession,
    before: &v1::Status,
    status: &v1::Status,
    names: &[String],
    edits_log_index: Option<u64>,
    progress: &Progress,
) -> Result<(), Failure> {
    let is_restarted = |name: &String| {
        names.contains(name)
            && scope::find(status, name).is_some_and(|current| scope::has_changed(current, before))
    };
    let (restarted, others) = scope::with_needed(status, names).into_iter().partition(is_restarted);

    // With `retries`, the wait itself gives failed services one more attempt, such as a crashed
    // database. That suits a start, but a pure restart must leave the dependencies alone.
    let is_only_restart = names.iter().all(is_restarted);
    let project = session.project()?;
    let version = edits_log_index.map(|index| (&project, index));
    let wait = Wait {
        changed: restarted,
        unchanged: others,
        retries: !is_only_restart,
        is_restart: is_only_restart,
        version,
        ..Wait::default()
    };
    rollout::until_settled(&mut session.client, &wait, |message| progress.line(message)).await?;
    Ok(())
}
