//! What the commands with `--node` share, and how commands skip absent devices.

use super::service;
use crate::{
    cluster::{client::feature_level, rollout::scope, status_watch::StatusWatch},
    commands::{node_name, projects::selection, session::ClusterSession},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        names::{joined, shown},
        out::now_ms,
        text::{age, counted, plain},
    },
};
use proto::{
    states::{NodeState, TaskState},
    v1::{self, write_request::Op},
};
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// How long `disco restart --node` waits for the new tasks. That is the default `update.deadline`.
const RESTARTED_WITHIN: Duration = Duration::from_secs(300);
/// A new task that has exited this often has failed, as in an update.
const EXITS_MAX: u32 = 5;

/// Finds the node that `--node` names.
///
/// # Errors
/// There is no such node, or it is absent.
pub fn find<'a>(status: &'a v1::Status, name_or_id: &str) -> Result<&'a v1::Node, Failure> {
    let node = node_name::find(&status.nodes, name_or_id)?;
    if node.is(NodeState::Lost) {
        let since = age(now_ms(), node.since_ms);
        return Err(Failure::negative(plain(&format!("node {} is absent", node.name)))
            .because(format!("it has been lost for {since}"))
            .hint("try again when `disco node ls` shows it as ready"));
    }
    Ok(node)
}

/// Returns the id of the task on the node `name_or_id`. `name` is the full name of its service, or
/// the id itself.
pub async fn task(
    session: &mut ClusterSession,
    name: &str,
    name_or_id: &str,
) -> Result<String, Failure> {
    let status = session.client.status(false).await.context("cannot list the tasks")?;
    task_in(&status, name, name_or_id)
}

fn task_in(status: &v1::Status, name: &str, name_or_id: &str) -> Result<String, Failure> {
    let node = find(status, name_or_id)?;
    let has_task = |service: &&v1::Service| service.tasks.iter().any(|task| task.id == name);
    let service = match status.services.iter().find(has_task) {
        Some(service) => service,
        None => service::find(&status.services, name)?,
    };
    let tasks = service.tasks.iter().filter(|task| task.node == node.id);
    let named = tasks.filter(|task| name == service.name || name == task.id);
    // During an update, prefer the task that serves.
    let best = named.max_by_key(|task| (task.wanted, task.is(TaskState::Running), task.pid != 0));
    best.map(|task| task.id.clone()).ok_or_else(|| not_on(name, node))
}

fn not_on(name: &str, node: &v1::Node) -> Failure {
    Failure::negative(plain(&format!("`{}` does not run on node {}", shown(name), node.name)))
        .hint("`disco ps` shows where the tasks run")
}

/// Returns the ids of the nodes that have a task of the `services`.
pub fn nodes_of<'a>(services: impl Iterator<Item = &'a v1::Service>) -> BTreeSet<&'a str> {
    services.flat_map(|service| &service.tasks).map(|task| task.node.as_str()).collect()
}

/// Returns how many of the nodes with these `ids` are absent devices.
pub fn count_absent(status: &v1::Status, ids: &BTreeSet<&str>) -> usize {
    let absent = status.nodes.iter().filter(|node| node.is_device() && node.is(NodeState::Lost));
    absent.filter(|node| ids.contains(node.id.as_str())).count()
}

/// Fails with `summary` if all the nodes with these `ids` are absent devices.
pub fn check_any_present(
    status: &v1::Status,
    ids: &BTreeSet<&str>,
    summary: &str,
) -> Result<(), Failure> {
    match count_absent(status, ids) {
        count if count > 0 && count == ids.len() => Err(Failure::negative(summary)
            .because(format!("there are tasks only on {}", counted(count, "absent device")))
            .hint("`disco node ls` shows since when they are absent")),
        _ => Ok(()),
    }
}

pub fn skipped(absent_devices: usize) -> String {
    format!("skipped {}", counted(absent_devices, "absent device"))
}

/// Runs `disco restart --node`: restarts the tasks that the services in `service_args`, or those of
/// the whole project, have on one node.
pub async fn restart(
    mut session: ClusterSession,
    service_args: &[String],
    name_or_id: &str,
    timeout: Option<Duration>,
    wait: bool,
) -> Result<Exit, Failure> {
    let mut before = selection::status(&mut session, service_args, false).await?;
    let node = find(&before, name_or_id)?.clone();
    let summary = plain(&format!("cannot restart on node {}", node.name));
    feature_level::check(&before)?;

    let is_there =
        |service: &v1::Service| service.tasks.iter().any(|it| it.wanted && it.node == node.id);
    if service_args.is_empty() {
        before.services.retain(|it| is_there(it) && it.schedule.is_empty() && !it.stopped);
    } else if let Some(elsewhere) = before.services.iter().find(|it| !is_there(it)) {
        return Err(not_on(&elsewhere.name, &node));
    }
    if before.services.is_empty() {
        return Err(Failure::negative(summary).because("no service of the project runs there"));
    }

    let names = selection::names(&before);
    let restart = |name: &String| {
        Op::ServiceRestartOn(v1::ServiceOnNode { name: name.clone(), node: node.id.clone() })
    };
    let mut writes = selection::timeout_writes(&before, timeout);
    writes.extend(names.iter().map(restart));
    let reply = session.client.write_all(writes).await.context(&summary)?;

    if wait {
        let started = Instant::now();
        let mut watch = StatusWatch::default();
        loop {
            let status = watch.next(&mut session.client).await.context(&summary)?;
            find(status, &node.id)?;
            let Some(awaited) = awaited_restart(&before, status, &node)? else { break };
            if started.elapsed() > RESTARTED_WITHIN {
                return Err(Failure::negative(format!("`{}` is not ready yet", shown(awaited)))
                    .hint("the cluster keeps trying; `disco status` shows the progress"));
            }
        }
    }
    let verb = if wait { "restarted" } else { "restarting" };
    session.changed(&reply, format!("{verb} {} on {}", joined(&names), plain(&node.name)))
}

/// Returns a service of `before` whose tasks on `node` do not all have a working successor yet.
///
/// # Errors
/// A successor has failed, or its service is gone.
fn awaited_restart<'a>(
    before: &'a v1::Status,
    status: &v1::Status,
    node: &v1::Node,
) -> Result<Option<&'a str>, Failure> {
    let mut awaited = None;
    for old in &before.services {
        let name = shown(&old.name);
        let Some(service) = scope::find(status, &old.name).filter(|it| !it.stopped) else {
            return Err(Failure::negative(format!("service `{name}` was stopped or removed")));
        };
        // A task with a number of replicas may start on another node if its own has filled up.
        let old_ids = BTreeSet::from_iter(old.tasks.iter().map(|task| &task.id));
        let is_successor = |task: &&v1::Task| {
            task.wanted
                && !old_ids.contains(&task.id)
                && (task.node == node.id || service.devices.is_none())
        };
        let successors = || service.tasks.iter().filter(is_successor);
        let has_failed =
            |task: &&v1::Task| task.is(TaskState::Failed) || task.restarts >= EXITS_MAX;
        if let Some(task) = successors().find(has_failed) {
            return Err(Failure::negative(format!("`{name}` did not stay up after its restart"))
                .because(plain(&task.last_error))
                .hint(plain(&format!(
                    "`disco logs {name} --node {}` shows its output",
                    node.name
                ))));
        }
        if successors().next().is_none() || !successors().all(v1::Task::healthy) {
            awaited = Some(old.name.as_str());
        }
    }
    Ok(awaited)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    #[test]
    fn a_task_is_found_only_on_a_present_node_that_has_it() {
        let web =
            samples::service("web", 1, "done", &[("running", 2, true), ("starting", 2, true)]);
        let mut status = v1::Status { services: vec![web], ..samples::status() };
        for (name, node, expected) in [
            ("web", "n1", "web.1"),
            ("web.2", "0000000000000001", "web.2"),
            ("web", "n2", "node n2 is absent"),
            ("web", "n9", "there is no node `n9`"),
            ("db", "n1", "there is no service `db`"),
        ] {
            let found = task_in(&status, name, node).unwrap_or_else(|it| it.what().to_owned());
            assert_eq!(found, expected);
        }
        status.nodes[1].state = "ready".into();
        assert_eq!(task_in(&status, "web", "n2"), Err(not_on("web", &status.nodes[1])));
    }
}
