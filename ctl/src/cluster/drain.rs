//! Waits until a drained node has no tasks, and reports the progress.

use super::{
    client::Client,
    mirrors,
    rollout::unanswered,
    status_watch::{STILL_MAX, StatusWatch},
};
use crate::{
    render::{services::tasks_on, volumes},
    terminal::{message::Failure, text::counted},
};
use proto::{states::NodeState, v1};
use std::time::{Duration, Instant};

/// The time limit if no other node has room. A person has to free some, or to add a node.
const UNPLACED_MAX: Duration = Duration::from_secs(5);

/// Waits until all tasks on this node have ended. The cluster replaces them on other nodes.
///
/// # Errors
/// No other node has room for the tasks, or there was no progress for two minutes.
pub async fn until_drained(
    client: &mut Client,
    node: &v1::Node,
    mut tell: impl FnMut(&str),
) -> Result<(), Failure> {
    // A writer hands over only to a mirror that is in sync, and must then catch up itself.
    let counts =
        |volume: &v1::Volume| !node.is(NodeState::Lost) && mirrors::is_on(volume, &node.id);
    mirrors::until_in_step(client, counts, &mut tell).await?;
    until_empty(client, node, &mut tell).await?;
    mirrors::until_in_step(client, counts, tell).await
}

async fn until_empty(
    client: &mut Client,
    node: &v1::Node,
    mut tell: impl FnMut(&str),
) -> Result<(), Failure> {
    let mut last_line = String::new();
    let mut moved = Instant::now();
    let mut watch = StatusWatch::default();
    loop {
        let status = watch.next(client).await.map_err(unanswered)?;
        let left = tasks_on(status, &node.id);
        let unplaced = unplaced_of(status, &node.id);
        if left.is_empty() {
            return Ok(());
        }

        let line = format!(
            "node {} is draining: {} left: {}",
            node.name,
            counted(left.len(), "task"),
            left.join(", ")
        );
        if line != last_line {
            tell(&line);
            (last_line, moved) = (line, Instant::now());
        }

        let limit = if unplaced.is_empty() { STILL_MAX } else { UNPLACED_MAX };
        if moved.elapsed() > limit {
            let failure = Failure::negative(format!("node `{}` still runs tasks", node.name))
                .because(format!("{last_line}; no progress for {} s", limit.as_secs()));
            let ends = format!("`disco node drain {} --off` lets it take tasks again", node.name);
            let goes_on = match volumes::on(status, &node.id).next() {
                Some(_) => {
                    format!("`disco node drain {} --volumes` moves its volumes too", node.name)
                }
                None => "the node stays drained, and the cluster keeps trying".into(),
            };
            let hint = format!("{goes_on}; {ends}");
            return Err(unplaced.into_iter().take(3).fold(failure, Failure::because).hint(hint));
        }
    }
}

/// Returns the reasons why this node's tasks cannot be replaced on other nodes. Ignores services
/// that have no task on this node, because their problems do not affect the drain.
fn unplaced_of(status: &v1::Status, node: &str) -> Vec<String> {
    let on_node =
        status.services.iter().filter(|service| service.tasks.iter().any(|task| task.node == node));
    on_node.flat_map(|s| s.unplaced.iter().map(|why| format!("{}: {why}", s.name))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    #[test]
    fn a_drain_waits_only_for_services_with_tasks_on_the_node() {
        let mut status = samples::status();
        status.services = vec![
            samples::service("web", 1, "done", &[("running", 2, true)]),
            samples::service("big", 1, "going", &[]),
        ];
        let here = status.services[0].tasks[0].node.clone();
        status.services[1].unplaced = vec!["no node has 900 GiB free".into()];
        assert!(unplaced_of(&status, &here).is_empty());
        status.services[0].unplaced = vec!["no other node".into()];
        assert_eq!(unplaced_of(&status, &here), ["web: no other node"]);
    }
}
