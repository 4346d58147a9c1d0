//! `disco instance replace`: replaces machines one by one, with their volumes.
//!
//! For each machine the cluster grows by one, the volumes and tasks move, and it shrinks again.
//! When it shrinks, the leader terminates a drained machine first.

use crate::{
    cluster::{access::logins, client::feature_level, node_count},
    commands::{
        session::ClusterSession,
        volumes::{backup, retire, ties},
    },
    project::folder_copies::Folders,
    provider::site_of,
    render::{status::is_ready, volumes, volumes::backups_on},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        progress::Progress,
        prompt::ask,
        text::plain,
    },
};
use proto::{
    states::NodeState,
    v1::{self, write_request::Op},
};

const CANNOT_REPLACE: &str = "cannot replace machines";

/// Runs `disco instance replace`: replaces the machines `ids`, or all machines if none is named,
/// one at a time. For each one, the cluster grows by a node, the volumes and tasks move there, and
/// the cluster shrinks again.
pub(in crate::commands) async fn run(
    mut session: ClusterSession,
    ids: Vec<String>,
    yes: bool,
) -> Result<Exit, Failure> {
    if session
        .context
        .cluster()?
        .map(|cluster| site_of(&cluster.provider))
        .transpose()?
        .is_some_and(|site| site.scales_from_here())
    {
        return Err(Failure::negative(CANNOT_REPLACE)
            .because("this cluster does not launch its own machines")
            .hint("list the new host in hosts.js, and run `disco bootstrap`"));
    }

    let status = ties::fresh_status(&mut session.client).await.context(CANNOT_REPLACE)?;
    feature_level::check(&status)?;
    let targets = select_instances(&status, &ids)?;
    for (_, node) in &targets {
        Folders::on(&status, node).check(&mut session.client).await.context(CANNOT_REPLACE)?;
    }

    let names: Vec<String> =
        targets.iter().map(|(id, node)| format!("{id} ({})", node.name)).collect();
    let mut question = format!(
        "Replace {} one by one? Services with volumes stop while their data moves.",
        names.join(", ")
    );
    let backups: Vec<String> =
        targets.iter().flat_map(|(_, node)| backups_on(&status, &node.id)).collect();
    if !backups.is_empty() {
        question += &format!(
            " Backups move too. If that fails, this deletes {}; each volume then gets a new backup \
             on another node, if there is one.",
            backups.join(", ")
        );
    }
    let trashed = status
        .given_up_volumes
        .iter()
        .filter(|volume| targets.iter().any(|(_, node)| node.id == volume.node));
    question.extend(
        trashed
            .map(|volume| format!(" This deletes the former data {}.", volumes::numbered(volume))),
    );
    if !ask(session.out, yes, &question).await? {
        return Err(Failure::negative("nothing was replaced"));
    }

    // For each machine, grow the cluster by one node, and then retire the old one.
    let desired_count = status.desired_nodes;
    let mut reply = v1::WriteReply::default();
    for (index, (id, node)) in targets.iter().enumerate() {
        let before = session.client.status(false).await.context(CANNOT_REPLACE)?;
        session
            .client
            .write(growth(desired_count + 1, node))
            .await
            .context("cannot add a machine for the duration of the replacement")?;
        let undo_hint = format!(
            "`disco node drain {} --off` and `disco scale {desired_count}` undo this step",
            node.name
        );
        session.out.say(format!("replacing {id}; after an interruption, {undo_hint}"));
        reply = replace(&mut session, &before, node).await.map_err(|failure| {
            let remaining: Vec<&str> = targets[index..].iter().map(|(id, _)| id.as_str()).collect();
            failure.inside(format!("cannot replace {id}")).hint(format!(
                "{undo_hint}; `disco instance replace {}` tries again",
                remaining.join(" ")
            ))
        })?;
    }
    session.changed(&reply, format!("replaced {}", names.join(", ")))
}

/// Returns the request that grows the cluster to `nodes` nodes. It names the `old` node, so that the
/// new machine can be launched in the same zone.
fn growth(nodes: u32, old: &v1::Node) -> Op {
    Op::ScaleToReplace(v1::ScaleToReplace { nodes, node: old.id.clone() })
}

/// Returns the ids and nodes of the instances to replace, after checking that each can be removed.
/// `ids` are instance ids or node names, and an empty list selects all instances. The leader comes
/// last, so that the cluster holds as few elections as possible.
fn select_instances(
    status: &v1::Status,
    ids: &[String],
) -> Result<Vec<(String, v1::Node)>, Failure> {
    let launched = status
        .nodes
        .iter()
        .filter(|node| !node.is(NodeState::Left))
        .filter_map(|node| Some((node.instance.clone()?, node.clone())));
    let is_named =
        |name: &String, (id, node): &(String, v1::Node)| name == id || *name == node.name;
    let mut selected: Vec<_> = launched
        .filter(|candidate| ids.is_empty() || ids.iter().any(|name| is_named(name, candidate)))
        .collect();
    let unknown = ids
        .iter()
        .find(|name| !selected.iter().any(|candidate| is_named(name, candidate)))
        .map(|name| format!("there is no instance `{}`", plain(name)));
    if let Some(reason) =
        unknown.or(selected.is_empty().then(|| "the cluster has not launched any instances".into()))
    {
        return Err(Failure::negative(CANNOT_REPLACE)
            .because(reason)
            .hint("`disco instance ls` lists them"));
    }
    // Check that no service needs something that only this node has, such as a device. The new
    // machine does not exist yet, so no target node is given.
    for (_, node) in &selected {
        ties::check_can_leave(status, node, None).map_err(|failure| {
            failure.inside(CANNOT_REPLACE).because(manual_steps(status.desired_nodes, node))
        })?;
    }
    // An instance is replaced by scaling up and then down again. Fail unless that scale-down would
    // pick the old instance.
    selected.iter().try_for_each(|(_, node)| check_would_be_terminated(status, node, None))?;
    selected.sort_by_key(|(_, node)| node.leader);
    Ok(selected)
}

/// Returns the commands with which the user can replace the node `old` manually, in a cluster of
/// `nodes` nodes.
fn manual_steps(nodes: u32, old: &v1::Node) -> String {
    format!(
        "to prepare the new machine yourself, run `disco scale {}`, later `disco node drain {} \
         --volumes` and `disco scale {nodes}`",
        nodes + 1,
        old.name
    )
}

/// An instance is replaced by adding a machine and then scaling down. This fails if the leader
/// would then terminate another machine than `old`. That happens if `old` has data that must stay,
/// or if another node is not ready.
///
/// `drained` is the id of a node that this command has drained, which need not be ready.
fn check_would_be_terminated(
    status: &v1::Status,
    old: &v1::Node,
    drained: Option<&str>,
) -> Result<(), Failure> {
    let refuse = |reason: String, hint: &str| {
        Err(Failure::negative(CANNOT_REPLACE).because(reason).hint(hint))
    };
    if let Some(node) = status.servers().find(|node| {
        !is_ready(node) && !node.is(NodeState::Left) && Some(node.id.as_str()) != drained
    }) {
        return refuse(
            format!("node {} is {}", node.name, node.state),
            "all nodes must be ready; see `disco status`",
        );
    }

    // The backups of a removed volume outlive it, and would be lost with this machine.
    let removed_volumes = &status.left_copies;
    // `copies` are the backup repositories. An `at_ms` of 0 means that one is empty.
    let has_backups_here = |volume: &&v1::Volume| {
        volume.copies.iter().any(|backups| backups.node == old.id && backups.at_ms > 0)
    };
    if let Some(removed) = removed_volumes.iter().find(has_backups_here) {
        return refuse(
            format!("{} has backups of the removed volume {}", old.name, removed.name),
            "`disco volume forget` deletes them",
        );
    }
    // After a volume is restored from a backup, its previous data stays on the node until a user
    // deletes it.
    if let Some(replaced) = volumes::replaced_volumes_on(status, &old.id).next() {
        return refuse(
            format!(
                "{} still has {}, the old data of a restored volume",
                old.name,
                volumes::numbered(replaced)
            ),
            "`disco volume rm` deletes it",
        );
    }
    // If most of a volume's data suddenly disappears, the cluster protects the last backup from
    // before that, until a user accepts the loss.
    for volume in &status.volumes {
        if volumes::backup_before_data_loss(volume)
            .is_some_and(|backup| backup.place.node == old.id)
        {
            return refuse(
                format!("{} has the last backup of what volume {} has lost", old.name, volume.name),
                "see `disco status`",
            );
        }
    }
    Ok(())
}

/// Waits for the new node, moves everything from `old` to it, and scales back down. `before` is the
/// status from before the cluster was asked to grow.
async fn replace(
    session: &mut ClusterSession,
    before: &v1::Status,
    old: &v1::Node,
) -> Result<v1::WriteReply, Failure> {
    let progress = Progress::new(session.out);
    let desired_count = before.desired_nodes;
    until_ready(session, desired_count + 1).await?;
    let mut status = ties::fresh_status(&mut session.client).await.context(CANNOT_REPLACE)?;
    let is_new = |node: &&v1::Node| {
        node.is(NodeState::Ready) && before.nodes.iter().all(|earlier| earlier.id != node.id)
    };
    let new_node = status
        .servers()
        .find(is_new)
        .ok_or_else(|| Failure::negative("the cluster has launched no machine"))?
        .clone();

    // Check again, now that the new machine's folders are known. If the old node's data cannot move
    // there, remove the new machine: drain it, because scaling down terminates a drained node
    // first.
    if let Err(refusal) = retire::check(session, &status, old, Some(&new_node)).await {
        let drain = v1::NodeDrain { node: new_node.id.clone(), drain: true };
        session.client.write(Op::NodeDrain(drain)).await.context(CANNOT_REPLACE)?;
        node_count::set(&mut session.client, desired_count).await.context(CANNOT_REPLACE)?;
        until_ready(session, desired_count).await?;
        return Err(refusal.because(manual_steps(desired_count, old)));
    }

    retire::move_services(session, old, Some(&new_node)).await?;

    // Wait only for the services that were healthy before the move, so that an already broken
    // service does not block the replacement.
    status.services.retain(|service| service.healthy >= service.desired);
    retire::until_moved_run(session, &status, old).await?;
    if let Err(failure) = retire::move_backups(session, old).await {
        session.out.say(format!("warning: {}", failure.in_one_line()));
    }

    // Make a new backup elsewhere for each volume with backups on the old node, or only on its own
    // disk.
    let status = session.client.status(false).await.context(CANNOT_REPLACE)?;
    let has_backups = |volume: &&v1::Volume| {
        volume.copies.iter().any(|backups| backups.node == old.id && backups.at_ms > 0)
            || volumes::has_only_own_disk(volume)
    };
    for volume in status.volumes.iter().filter(has_backups) {
        let backup_node =
            status.nodes.iter().rev().find(|node| {
                node.is(NodeState::Ready) && node.id != old.id && node.id != volume.node
            });
        let Some(backup_node) = backup_node else { continue };
        let name = session.project()?.short_name(&volume.name).into_owned();
        progress.line(backup::make(session, &name, Some(&backup_node.name), false).await?.1);
    }

    // Scale back down, which terminates the drained machine.
    check_would_be_terminated(
        &session.client.status(false).await.context(CANNOT_REPLACE)?,
        old,
        Some(&old.id),
    )?;
    let removal = Op::NodeRemove(v1::NodeRemove { node: old.id.clone() });
    session.client.check_all(&[removal]).await.context(CANNOT_REPLACE)?;
    let reply = node_count::set(&mut session.client, desired_count)
        .await
        .with_context(|| format!("cannot scale to {desired_count}"))?;
    let status = until_ready(session, desired_count).await?;
    if status.nodes.iter().any(|node| node.id == old.id && !node.is(NodeState::Left)) {
        return Err(Failure::negative(format!("node {} is still in the cluster", old.name)));
    }

    progress.line(format!("node {} has replaced {}", new_node.name, old.name));
    if let Some(warning) = logins::removal_warning(&mut session.client, &session.context, old).await
    {
        session.out.say(warning);
    }
    Ok(reply)
}

async fn until_ready(session: &mut ClusterSession, nodes: u32) -> Result<v1::Status, Failure> {
    let progress = Progress::new(session.out);
    let status =
        node_count::until_ready(&mut session.client, nodes, |message| progress.line(message))
            .await
            .map_err(|e| e.failure(nodes))?;
    session.remember(&status).await;
    Ok(status)
}
