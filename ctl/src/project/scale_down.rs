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
use disco_model::machines::instance::InstanceDesired;
use proto::{states::NodeState, v1};
use std::io::{IsTerminal as _, stdin};

/// Returns the nodes that might be terminated, with a loss of data, if the cluster shrinks to
/// `nodes` machines. The caller warns the user about them. The data at risk is backups, and on a
/// draining node also removed volumes that could still be recovered.
///
/// The leader terminates lost and drained machines first, then machines without data.
pub fn endangered(status: &v1::Status, nodes: u32) -> Vec<&v1::Node> {
    let machines = machines(status);
    let surplus = machines.len().saturating_sub(nodes as usize);
    if surplus == 0 {
        return Vec::new();
    }
    // Count the machines that can go without any loss: they have no backups and no volumes, and are
    // not the leader.
    let expendable_count = machines.iter().filter(|node| is_expendable(status, node)).count();

    let mut endangered = Vec::new();
    for node in &status.nodes {
        // The leader never terminates a node that holds a live volume.
        if !machines.contains(&node.id.as_str()) || is_protected_by_volume(status, node) {
            continue;
        }
        let is_draining = node.is(NodeState::Draining);
        let has_backups = backups_on(status, &node.id).next().is_some();
        let has_recoverable_volumes = recoverable_volumes_on(status, node).next().is_some();
        let has_something_to_lose = has_backups || (is_draining && has_recoverable_volumes);

        let is_terminated_first = is_draining || node.is(NodeState::Lost);
        let may_be_chosen = is_terminated_first || expendable_count < surplus;
        if has_something_to_lose && may_be_chosen {
            endangered.push(node);
        }
    }
    endangered
}

/// Whether the machine of the node with the id `node` can be terminated without any loss: it is not
/// the leader, and has no backups and no volumes, not even removed ones. An empty id means a
/// machine that has no node yet.
fn is_expendable(status: &v1::Status, node: &str) -> bool {
    if node.is_empty() {
        return true;
    }
    let removed_volumes = &status.given_up_volumes;
    let has_volumes =
        status.volumes.iter().chain(removed_volumes).any(|volume| volume.node == node);
    let has_backups = backups_on(status, node).next().is_some();
    !has_volumes && !has_backups && status.leader.as_deref() != Some(node)
}

/// Whether a volume keeps the leader from terminating `node`. A volume on the node's own disk
/// always does. So does a mirror, a live replica of another node's volume, unless the node is lost.
fn is_protected_by_volume(status: &v1::Status, node: &v1::Node) -> bool {
    let has_volume = volumes::on(status, &node.id).next().is_some();
    let has_mirror =
        status.volumes.iter().any(|volume| crate::cluster::mirrors::is_on(volume, &node.id));
    has_volume || (has_mirror && !node.is(NodeState::Lost))
}

/// Returns the node ids of the machines that are neither terminated nor due to be.
fn machines(status: &v1::Status) -> Vec<&str> {
    let stays = |machine: &&v1::Instance| {
        !machine.should_be(InstanceDesired::Terminated) && !machine.is_over()
    };
    status.instances.iter().filter(stays).map(|machine| machine.node.as_str()).collect()
}

/// Checks that scaling down to `nodes` loses no files in bind-mounted folders. A user may have
/// copied such a folder to other nodes, so that its service can move. For each machine that the
/// leader may terminate, those copies must be complete.
///
/// # Errors
/// Such a copy lacks files, or the cluster cannot compare it.
pub async fn check_folders(
    client: &mut Client,
    earlier_status: &v1::Status,
    nodes: u32,
) -> Result<(), Failure> {
    let machines = machines(earlier_status);
    let surplus = machines.len().saturating_sub(nodes as usize);

    // Have the nodes scan their folders again. Skip the check if that is refused, for example
    // because the user's certificate only permits scaling.
    if surplus == 0 || client.refresh_paths().await.is_err() {
        return Ok(());
    }
    let error_summary = format!("cannot scale to {nodes}");
    let status = client.status(false).await.context(&error_summary)?;
    // The leader does not pick a machine whose volumes would be lost, so leave those out.
    let mut candidates: Vec<&v1::Node> = status.nodes.iter().collect();
    candidates.retain(|node| {
        machines.contains(&node.id.as_str()) && volumes::on(&status, &node.id).next().is_none()
    });

    // The leader first terminates nodes that are not ready. If these alone make up the surplus, no
    // ready node is at risk.
    let unready_count = candidates.iter().filter(|node| !node.is(NodeState::Ready)).count();
    if unready_count >= surplus {
        candidates.retain(|node| !node.is(NodeState::Ready));
    }
    for node in candidates {
        Folders::on(&status, node).check(client).await.context(&error_summary)?;
    }
    Ok(())
}

/// Describes the removed volumes on this node whose data can still be recovered.
fn recoverable_volumes_on<'a>(
    status: &'a v1::Status,
    node: &'a v1::Node,
) -> impl Iterator<Item = String> {
    let all = status
        .given_up_volumes
        .iter()
        .filter(|volume| volume.node == node.id && !volume.replaced && volume.disk.is_none());
    all.map(|volume| format!("the former data {}", volumes::numbered(volume)))
}

/// Asks the user to confirm that scaling down may delete data on the `leaving` nodes: backups, and
/// removed volumes that could still be recovered. `yes` is the flag `--yes`.
///
/// # Errors
/// There is something to lose, and the user does not agree.
pub async fn confirm(
    out: Out,
    yes: bool,
    status: &v1::Status,
    leaving: &[&v1::Node],
) -> Result<(), Failure> {
    let at_risk = leaving.iter().flat_map(|node| {
        backups_on(status, &node.id)
            .chain(recoverable_volumes_on(status, node))
            .map(|backups| format!("{backups} on {}", node.name))
    });
    let at_risk: Vec<String> = at_risk.collect();
    if at_risk.is_empty() {
        return Ok(());
    }
    let is_leaving =
        |backups: &v1::VolumeCopies| leaving.iter().any(|node| node.id == backups.node);
    // `left_copies` lists the volumes of which only backups are left.
    let loses_last_backup = status.volumes.iter().chain(&status.left_copies).any(|volume| {
        // `at_ms` is the time of the last backup on a node, or 0 if none has completed.
        let mut completed = volume.copies.iter().filter(|backups| backups.at_ms > 0).peekable();
        completed.peek().is_some() && completed.all(is_leaving)
    });
    // A script cannot answer. It needs `--yes` only if a volume would be left without any backup.
    if !loses_last_backup && !stdin().is_terminal() {
        out.say(format!("warning: scaling down may delete {}", at_risk.join(", ")));
        return Ok(());
    }
    let question = format!("Scaling down may delete {}. Continue?", at_risk.join(", "));
    if ask(out, yes, &question).await? {
        return Ok(());
    }
    Err(Failure::negative("the number of nodes was not changed")
        .hint("`disco node drain NODE --volumes` moves the backups away, and --yes deletes them"))
}
