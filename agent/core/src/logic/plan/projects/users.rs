//! Warns administrators in advance if services will run as a different Unix user.
//!
//! A *legacy* node was installed by an earlier release, and runs all tasks as the daemon's user
//! (`TaskUsers::Former`). Once it is reinstalled or replaced, each service gets a separate user
//! (`TaskUsers::Own`), and can no longer use the files of the daemon's user.

use crate::logic::plan::PlanInput;
use disco_model::{
    base::listing::some_of,
    cluster::node::{NodeRecord, NodeState, TaskUsers},
    projects::{project::ProjectName, script::Declaration},
    query::UserChange,
    services::service::{ServiceSpec, USER_SHARED},
};
use std::collections::BTreeSet;

/// At most this many files are named for each service.
const PATHS_MAX: usize = 16;

/// Returns a status note that names the legacy nodes, or `None` if there are none.
pub fn note(input: &PlanInput) -> Option<String> {
    let legacy_nodes: Vec<&NodeRecord> = nodes_running_tasks_as(input, TaskUsers::Former)
        .filter(|node| node.state != NodeState::Lost && !node.is_device())
        .collect();
    let first = legacy_nodes.first()?;
    let names: Vec<&str> = legacy_nodes.iter().map(|node| node.name.as_str()).collect();
    let run = if names.len() == 1 { "it runs its" } else { "they run their" };
    Some(format!(
        "an earlier release installed {}, so {run} tasks as the node's own user, who can read the \
         cluster's keys: {} gives each service a user of its own; `disco plan` says what that \
         changes",
        some_of(&names),
        upgrade_command(first)
    ))
}

/// Lists the project's existing services whose Unix user is going to change. Each entry has the
/// absolute paths from the service's declaration, because the new user may be unable to access
/// them.
pub fn user_changes(
    input: &PlanInput,
    project: &ProjectName,
    declaration: &Declaration,
) -> Vec<UserChange> {
    let mut changes = Vec::new();
    for (name, spec) in &declaration.services {
        if spec.user.is_none()
            && input.state.services.contains_key(name)
            && let Some(detail) = describe_user_change(input, name)
        {
            let service = project.short_name(name).into_owned();
            changes.push(UserChange { service, detail, paths: paths(spec) });
        }
    }
    changes
}

/// Says as which Unix user the service `name` runs now and will run later. Returns `None` if its
/// user stays the same.
fn describe_user_change(input: &PlanInput, name: &str) -> Option<String> {
    let runs_service = |node: &NodeRecord| {
        input.state.tasks_of(name).any(|task| task.should_run && task.node == node.id)
    };

    // Messages call the daemon's user "the node's own user".
    let legacy_nodes: Vec<&NodeRecord> = nodes_running_tasks_as(input, TaskUsers::Former)
        .filter(|node| runs_service(node))
        .collect();
    if let Some(first) = legacy_nodes.first() {
        let names: Vec<&str> = legacy_nodes.iter().map(|node| node.name.as_str()).collect();
        let user = input.state.user_of(name).unwrap_or(USER_SHARED);
        return Some(format!(
            "runs as the node's own user on {}, and as user {user} after {}",
            some_of(&names),
            upgrade_command(first)
        ));
    }

    // Newer machines can give each service its own user, but the cluster assigns these users only
    // once its upgrade is finished.
    let has_assigned_users = input.state.users.is_some();
    if !has_assigned_users && nodes_running_tasks_as(input, TaskUsers::Own).any(runs_service) {
        return Some(format!(
            "runs as user {USER_SHARED}, and as a user of its own after `disco upgrade --finish`"
        ));
    }
    None
}

fn nodes_running_tasks_as<'a>(
    input: &'a PlanInput,
    users: TaskUsers,
) -> impl Iterator<Item = &'a NodeRecord> {
    let nodes = input.observed.task_users().iter().filter(move |(_, reported)| **reported == users);
    nodes.filter_map(|(node, _)| input.state.nodes.get(node))
}

/// Returns the command that reinstalls or replaces a legacy node.
fn upgrade_command(node: &NodeRecord) -> String {
    match &node.instance {
        Some(instance) => {
            format!("`disco instance terminate {instance}`, which replaces the machine,")
        }
        None => "`disco bootstrap`".into(),
    }
}

/// The absolute paths in a declaration.
fn paths(spec: &ServiceSpec) -> Vec<String> {
    let all = spec.cwd.iter().chain(&spec.command).chain(spec.env.values());
    let paths: BTreeSet<&String> =
        all.filter(|text| text.starts_with('/') && !text.contains(char::is_control)).collect();
    paths.into_iter().take(PATHS_MAX).cloned().collect()
}
