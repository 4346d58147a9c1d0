//! Protects volume backups and mounted files from being lost when the cluster is scaled down.

use crate::{
    cluster::client::Client,
    project::folder_copies::Folders,
    render::volumes::{self, backups_on},
    terminal::{
        message::{Failure, FailureContext as _},
        out::Out,
        prompt::ask,
    },
};
use proto::{states::NodeState, v1};
use std::io::{IsTerminal as _, stdin};

/// Returns the nodes with backups that a scale-down to `nodes` might terminate. The leader
/// terminates lost and drained machines first, then machines without data.
pub fn endangered(status: &v1::Status, nodes: u32) -> Vec<&v1::Node> {
    let machines = machines(status);
    let surplus = machines.len().saturating_sub(nodes as usize);
    let has_data = |node: &str| {
        status.volumes.iter().chain(&status.given_up_volumes).any(|volume| volume.node == node)
    };
    let has_backups = |node: &str| backups_on(status, node).next().is_some();
    let is_plain = |node: &str| {
        node.is_empty()
            || (!has_data(node) && !has_backups(node) && status.leader.as_deref() != Some(node))
    };
    let suffice = machines.iter().filter(|node| is_plain(node)).count() >= surplus;
    let has_any = |node: &v1::Node| {
        has_backups(&node.id)
            || node.is(NodeState::Draining) && trashed_on(status, node).next().is_some()
    };
    let may_end = |node: &&v1::Node| {
        surplus > 0
            && machines.contains(&node.id.as_str())
            && volumes::on(status, &node.id).next().is_none()
            && (node.is(NodeState::Lost)
                || !status.volumes.iter().any(|one| crate::cluster::mirrors::is_on(one, &node.id)))
    };
    status
        .nodes
        .iter()
        .filter(may_end)
        .filter(|node| {
            has_any(node)
                && (!suffice || (node.is(NodeState::Lost) || node.is(NodeState::Draining)))
        })
        .collect()
}

/// Returns the node ids of the machines that are neither terminated nor due to be.
fn machines(status: &v1::Status) -> Vec<&str> {
    let stays = |machine: &&v1::Instance| machine.desired != "terminated" && !machine.is_over();
    status.instances.iter().filter(stays).map(|machine| machine.node.as_str()).collect()
}

/// # Errors
/// A machine that the leader may end has a folder whose copy lacks files.
pub async fn check_folders(
    client: &mut Client,
    before: &v1::Status,
    nodes: u32,
) -> Result<(), Failure> {
    let machines = machines(before);
    let surplus = machines.len().saturating_sub(nodes as usize);
    // A login that may only scale is refused a look at the folders.
    if surplus == 0 || client.refresh_paths().await.is_err() {
        return Ok(());
    }
    let what = format!("cannot scale to {nodes}");
    let status = client.status(false).await.context(&what)?;
    let mut may_end: Vec<&v1::Node> = status.nodes.iter().collect();
    may_end.retain(|node| {
        machines.contains(&node.id.as_str()) && volumes::on(&status, &node.id).next().is_none()
    });
    if may_end.iter().filter(|node| !node.is(NodeState::Ready)).count() >= surplus {
        may_end.retain(|node| !node.is(NodeState::Ready));
    }
    for node in may_end {
        Folders::on(&status, node).check(client).await.context(&what)?;
    }
    Ok(())
}

/// Describes the removed volumes on this node whose data can still be recovered.
fn trashed_on<'a>(status: &'a v1::Status, node: &'a v1::Node) -> impl Iterator<Item = String> {
    let all = status
        .given_up_volumes
        .iter()
        .filter(|volume| volume.node == node.id && !volume.replaced && volume.disk.is_none());
    all.map(|volume| format!("the former data {}", volumes::numbered(volume)))
}

/// # Errors
/// One of the `leaving` nodes has backups, and the user does not give them up.
pub async fn confirm(
    out: Out,
    yes: bool,
    status: &v1::Status,
    leaving: &[&v1::Node],
) -> Result<(), Failure> {
    let lost = leaving.iter().flat_map(|node| {
        backups_on(status, &node.id)
            .chain(trashed_on(status, node))
            .map(|backups| format!("{backups} on {}", node.name))
    });
    let lost: Vec<String> = lost.collect();
    let is_leaving =
        |backups: &v1::VolumeCopies| leaving.iter().any(|node| node.id == backups.node);
    let ends_last = status.volumes.iter().chain(&status.left_copies).any(|volume| {
        let mut made = volume.copies.iter().filter(|backups| backups.at_ms > 0).peekable();
        made.peek().is_some() && made.all(is_leaving)
    });
    // A script cannot answer. It needs `--yes` only if a volume would be left without any backup.
    if !lost.is_empty() && !ends_last && !stdin().is_terminal() {
        out.say(format!("warning: scaling down may delete {}", lost.join(", ")));
        return Ok(());
    }
    if lost.is_empty()
        || ask(out, yes, &format!("Scaling down may delete {}. Continue?", lost.join(", "))).await?
    {
        return Ok(());
    }
    Err(Failure::negative("the number of nodes was not changed")
        .hint("`disco node drain NODE --volumes` moves the backups away, and --yes deletes them"))
}
