//! `disco node drain --volumes`: takes everything off a node, so that it can be removed. That
//! includes its volumes, the backups that it stores, and its mirrors. A mirror is a live replica of
//! a volume that is in use on another node.
//!
//! The volumes move first: if that fails, their services must be able to start on the old node
//! again. The backups move last, because until then the node may still receive new ones. Each step
//! looks at what is left, so the command can be interrupted and repeated.

use super::{
    backup::is_alive,
    ties,
    users::{Cause, until_running},
    volume::move_to,
};
use crate::{
    cluster::{drain, mirrors, status_watch::StatusWatch},
    commands::session::ClusterSession,
    project::folder_copies::Folders,
    render::volumes,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        meter::ProgressBar,
        out::Out,
        progress::Progress,
        prompt::ask,
        text::plain,
    },
};
use disco_model::{
    base::per_node,
    machines::node_image::{LABEL, VOLUNTEER},
};
use proto::{
    states::NodeState,
    v1::{self, write_request::Op},
};
use std::cmp::Reverse;

/// Runs `disco node drain --volumes`: moves all volumes, tasks, mirrors and backups off `node`, and
/// confirms that it can then be removed. The volumes go to the node `to`, if given. Asks before it
/// moves volumes, unless `yes` is set.
pub(in crate::commands) async fn run(
    mut session: ClusterSession,
    node: &v1::Node,
    to: Option<&v1::Node>,
    yes: bool,
) -> Result<Exit, Failure> {
    let name = &node.name;
    let error_summary = format!("cannot drain node `{name}`");
    let before = &ties::fresh_status(&mut session.client).await.context(&error_summary)?;
    check(&mut session, before, node, to).await.context(&error_summary)?;

    let moved: Vec<&str> = movable(before, node).map(|volume| volume.name.as_str()).collect();
    let question = format!(
        "Move the volumes of {name} ({})? Their services stop until the data is there.",
        moved.join(", ")
    );
    if !moved.is_empty() && !ask(session.out, yes, &question).await? {
        return Err(Failure::negative("nothing was moved"));
    }

    warn_of_stopped(session.out, before, node);
    let reply = move_services(&mut session, node, to).await?;
    move_backups(&mut session, node).await?;

    // Warn about data that stays on the node, and about backups that now share their volume's disk.
    let status = status_of(&mut session).await?;

    // Data that a move has left in the trash is outdated, and needs no warning. Data that a restore
    // has set aside may be the only copy of later writes. Both are marked `replaced`, but only the
    // latter has no deletion time (`deleted_ms` is 0). A cloud `disk` outlives the node, and an
    // `import` is still arriving.
    let stays_behind = |trashed: &&v1::Volume| {
        trashed.node == node.id
            && trashed.disk.is_none()
            && trashed.import.is_none()
            && (!trashed.replaced || trashed.deleted_ms == 0)
    };
    for trashed in status.given_up_volumes.iter().filter(stays_behind).map(volumes::numbered) {
        session.out.say(format!(
            "warning: {trashed} in the trash stays on {name}, and is deleted with that node"
        ));
    }
    for volume in status.volumes.iter().filter(|volume| volumes::has_only_own_disk(volume)) {
        session.out.say(format!(
            "warning: the backups of volume {} are lost if its disk fails: add a node or a bucket",
            volume.name
        ));
    }

    // Wait for the services, and confirm with a dry run that the node can be removed.
    until_moved_run(&mut session, before, node).await?;
    let removal = Op::NodeRemove(v1::NodeRemove { node: node.id.clone() });
    let mut writes = Vec::new();
    for volume in volumes::on(&status, &node.id).filter(|it| per_node::is_per_node(&it.name)) {
        session.out.say(format!(
            "warning: volume {} of a global service stays on {name}, and is deleted with that node",
            volume.name
        ));
        writes.push(Op::VolumeRemove(v1::VolumeRemove { name: volume.name.clone(), used: true }));
    }
    writes.push(removal);
    let error_summary = format!("node {name} is drained, but cannot be removed yet");
    session.client.check_all(&writes).await.context(&error_summary)?;
    let message =
        format!("node {name} is drained, with its volumes and backups: it can be removed");
    session.changed(&reply, message)
}

/// Moves the node's volumes, then drains its tasks, and then moves its mirrors. The volumes go to
/// the node `to`, if given. Returns the cluster's reply to the drain.
pub(in crate::commands) async fn move_services(
    session: &mut ClusterSession,
    node: &v1::Node,
    to: Option<&v1::Node>,
) -> Result<v1::WriteReply, Failure> {
    let progress = Progress::new(session.out);
    move_volumes(session, node, to).await?;
    let drain = Op::NodeDrain(v1::NodeDrain { node: node.id.clone(), drain: true });
    let error_summary = format!("cannot drain node `{}`", node.name);
    let reply = session.client.write(drain).await.context(&error_summary)?;
    // Until the drain took effect, a new service could have created another volume here.
    move_volumes(session, node, to).await?;
    drain::until_drained(&mut session.client, node, |message| progress.line(message)).await?;
    move_mirrors(session, node).await?;
    Ok(reply)
}

/// Waits until the services that were moved off `node` run again. `before` is the status from
/// before the drain.
pub(in crate::commands) async fn until_moved_run(
    session: &mut ClusterSession,
    before: &v1::Status,
    node: &v1::Node,
) -> Result<(), Failure> {
    let status = status_of(session).await?;
    // After an interrupted run, only the trash shows which volumes have been here.
    let was_moved = |volume: &&v1::Volume| {
        status
            .given_up_volumes
            .iter()
            .any(|trashed| trashed.node == node.id && trashed.name == volume.name)
    };
    let was_here = |service: &&v1::Service| {
        service.tasks.iter().any(|task| task.wanted && task.node == node.id)
            || status
                .volumes
                .iter()
                .filter(was_moved)
                .any(|moved| moved.used_by.contains(&service.name))
    };
    let services = before.services.iter().filter(was_here).map(|service| service.name.clone());
    let progress = Progress::new(session.out);
    until_running(session, progress, before, services.collect(), Cause::MoveOrRestore)
        .await
        .with_context(|| format!("node {} is drained, but not all services run", node.name))
}

/// Checks that everything on the node can move, so that a refusal comes before the first move.
pub(in crate::commands) async fn check(
    session: &mut ClusterSession,
    status: &v1::Status,
    node: &v1::Node,
    to: Option<&v1::Node>,
) -> Result<(), Failure> {
    check_nodes(status, node, to)?;
    if is_alive(node) {
        ties::check_can_leave(status, node, to)?;
        Folders::on(status, node).check(&mut session.client).await?;
    }

    // A volume whose name is a path is a bind mount. Check with a dry run that at least one target
    // accepts it.
    for folder in volumes::on(status, &node.id).filter(|volume| volume.name.starts_with('/')) {
        let mut verdict = Ok(());
        for target in to.map_or_else(|| targets(status, node), |to| vec![to]) {
            let op = Op::VolumeMove(v1::VolumeMove {
                name: folder.name.clone(),
                node: target.id.clone(),
            });
            verdict = session.client.check_all(&[op]).await;
            if verdict.is_ok() {
                break;
            }
        }
        verdict.with_context(|| format!("cannot move {}", folder.name))?;
    }
    Ok(())
}

/// Checks that the volumes and backups of `node` have somewhere to go: the node must be alive to
/// send them, and `to`, or else any other node, must be ready to take them.
fn check_nodes(status: &v1::Status, node: &v1::Node, to: Option<&v1::Node>) -> Result<(), Failure> {
    let refuse = |reason: String, hint: &str| Err(Failure::negative(reason).hint(hint));
    let has_data = volumes::on(status, &node.id).next().is_some()
        || volumes::backups_on(status, &node.id).next().is_some();
    if has_data && !is_alive(node) {
        let hint = "wait for the node to come back, or restore its volumes from their backups: \
                    `disco node restore NODE`";
        return refuse(format!("it is {}, so its data cannot move", node.state), hint);
    }
    match to {
        Some(to) if to.id == node.id || !to.is(NodeState::Ready) => refuse(
            format!("{} cannot take its volumes", to.name),
            "--to needs another node that is ready",
        ),
        None if has_data && targets(status, node).is_empty() => {
            refuse("no other node is ready to take its data".into(), "add a node first")
        }
        _ => Ok(()),
    }
}

/// Warns about each stopped container on `node`, because moving it discards the files that it has
/// written outside of volumes.
pub(in crate::commands) fn warn_of_stopped(out: Out, status: &v1::Status, node: &v1::Node) {
    for service in
        status.services.iter().filter(|service| service.stopped && !service.image.is_empty())
    {
        for task in service.tasks.iter().filter(|task| task.wanted && task.node == node.id) {
            out.say(format!(
                "warning: the stopped container {} loses its files outside of volumes when it \
                 moves",
                plain(&task.id)
            ));
        }
    }
}

/// Returns the volumes that leave `node` when it is drained. Its own volumes of global services
/// stay.
fn movable<'a>(status: &'a v1::Status, node: &'a v1::Node) -> impl Iterator<Item = &'a v1::Volume> {
    volumes::on(status, &node.id).filter(|volume| !per_node::is_per_node(&volume.name))
}

/// Returns the ready nodes that may take the data of the node `from`, those with the fewest volumes
/// first. Volunteer nodes, whose machines are only lent to the cluster, are excluded, and so are
/// devices.
fn targets<'a>(status: &'a v1::Status, from: &v1::Node) -> Vec<&'a v1::Node> {
    let is_volunteer =
        |node: &v1::Node| node.labels.get(LABEL).is_some_and(|kind| kind == VOLUNTEER);
    let mut nodes: Vec<_> = status
        .servers()
        .filter(|node| node.id != from.id && node.is(NodeState::Ready) && !is_volunteer(node))
        .collect();
    nodes.sort_by_cached_key(|node| volumes::on(status, &node.id).count());
    nodes
}

async fn status_of(session: &mut ClusterSession) -> Result<v1::Status, Failure> {
    session.client.status(false).await.context("cannot list the volumes")
}

/// Runs `attempt` for one of `nodes` after another until it succeeds, and prints the message that
/// it returns. Trying is necessary because only the cluster knows where a service or its data fits.
/// If all attempts fail, returns the last error.
async fn try_each(
    out: Out,
    nodes: &[&v1::Node],
    mut attempt: impl AsyncFnMut(&v1::Node) -> Result<String, Failure>,
) -> Result<(), Failure> {
    for (index, node) in nodes.iter().enumerate() {
        match attempt(node).await {
            Ok(message) => {
                Progress::new(out).line(message);
                return Ok(());
            }
            Err(failure) if index + 1 < nodes.len() => {
                out.say(format!("{}; trying another node", failure.in_one_line()))
            }
            Err(failure) => return Err(failure),
        }
    }
    Err(Failure::negative("no other node is ready").hint("add a node, and try again"))
}

/// Moves all volumes off the node `from`, to the node `to` or else to any node that takes them. It
/// rereads the status after each move, because a service's volumes move together.
async fn move_volumes(
    session: &mut ClusterSession,
    from: &v1::Node,
    to: Option<&v1::Node>,
) -> Result<(), Failure> {
    loop {
        let status = status_of(session).await?;
        let remaining = || movable(&status, from);

        // Begin with a volume that is already moving.
        let moving = remaining().find(|volume| !volume.moves_to.is_empty());
        let Some(volume) = moving.or_else(|| remaining().next()) else {
            return Ok(());
        };
        let mut nodes = to.map_or_else(|| targets(&status, from), |to| vec![to]);

        // Prefer the target of an interrupted move, then the node with the volume's mirror, then a
        // node that does not hold its backups.
        nodes.sort_by_key(|node| {
            let is_current_target = node.id == volume.moves_to;
            let has_mirror = mirrors::is_on(volume, &node.id);
            let has_backups = volume.copies.iter().any(|backups| backups.node == node.id);
            Reverse((is_current_target, has_mirror, !has_backups))
        });
        let moved = try_each(session.out, &nodes, async |node| {
            let (_reply, message) = move_to(session, &volume.name, node).await?;
            Ok(message)
        })
        .await;
        moved.map_err(|failure| match from.state() {
            Some(NodeState::Draining) => failure.hint(format!(
                "`disco node drain {} --off` lets its services run there again",
                from.name
            )),
            _ => failure,
        })?;
    }
}

/// Moves each mirror off the node `from`, and waits until the new mirror is in sync.
///
/// Suppose that n1 has a volume, and n2 has its mirror. Draining n2 moves the mirror to a third
/// node, while the volume stays on n1.
async fn move_mirrors(session: &mut ClusterSession, from: &v1::Node) -> Result<(), Failure> {
    loop {
        let status = status_of(session).await?;

        // Find a volume that is in use on another node (`mirrored.node`), and has its mirror on
        // `from`.
        let is_here =
            |mirrored: &&v1::Volume| mirrored.node != from.id && mirrors::is_on(mirrored, &from.id);
        let Some(volume) = status.volumes.iter().find(is_here) else { return Ok(()) };
        let name = &volume.name;

        // Try the other nodes in turn, except the one with the volume itself, until one accepts.
        let mut nodes = targets(&status, from);
        nodes.retain(|node| node.id != volume.node);
        let progress = Progress::new(session.out);
        try_each(session.out, &nodes, async |node| {
            let op = Op::MirrorMove(v1::VolumeMove { name: name.clone(), node: node.id.clone() });
            let written = session.client.write(op).await;
            written.with_context(|| format!("cannot mirror volume `{name}` on {}", node.name))?;
            let is_on_target = |mirrored: &v1::Volume| mirrors::is_on(mirrored, &node.id);
            mirrors::until_in_step(&mut session.client, is_on_target, |message| {
                progress.line(message)
            })
            .await?;
            Ok(format!("the mirror of volume {name} is on {}", node.name))
        })
        .await
        .map_err(|failure| {
            failure.hint(format!(
                "add a node that can mirror, or remove `mirrors` from the volume; `disco node \
                 drain {} --off` cancels the drain",
                from.name
            ))
        })?;
    }
}

/// Moves all backup repositories off the node `from`, including those of removed volumes.
pub(in crate::commands) async fn move_backups(
    session: &mut ClusterSession,
    from: &v1::Node,
) -> Result<(), Failure> {
    loop {
        let status = status_of(session).await?;
        let Some((volume, backups)) =
            repositories(&status).find(|(_, backups)| backups.node == from.id && backups.at_ms > 0)
        else {
            return Ok(());
        };
        let mut nodes = targets(&status, from);

        // Backups in a configured folder are made on the volume's node, so prefer that node for
        // them. Keep all other backups away from it. Then prefer nodes with few repositories.
        nodes.sort_by_cached_key(|node| {
            let repository_count =
                repositories(&status).filter(|(_, backups)| backups.node == node.id).count();
            ((node.id == volume.node) == backups.folder.is_empty(), repository_count)
        });
        try_each(session.out, &nodes, async |node| {
            move_repository(session, &volume.name, backups.repository, node).await
        })
        .await?;
    }
}

/// Returns each backup repository with its volume, including those of removed volumes.
fn repositories(status: &v1::Status) -> impl Iterator<Item = (&v1::Volume, &v1::VolumeCopies)> {
    let volumes = status.volumes.iter().chain(&status.left_copies);
    volumes.flat_map(|volume| volume.copies.iter().map(move |backups| (volume, backups)))
}

/// Moves the backup `repository` of `volume` to the node `to`, waits for the result, and returns
/// the message to print.
async fn move_repository(
    session: &mut ClusterSession,
    volume: &str,
    repository: u64,
    to: &v1::Node,
) -> Result<String, Failure> {
    let error_summary = format!("cannot move the backups of volume `{volume}` to {}", to.name);
    let op = Op::CopiesMove(v1::CopiesMove { repository, node: to.id.clone() });
    session.client.write(op).await.context(&error_summary)?;
    let mut watch = StatusWatch::default();
    let meter = ProgressBar::default().unless(session.out.json);
    loop {
        let status = watch.next(&mut session.client).await.context(&error_summary)?;

        // The repository gets a new number on the target, so the old one disappears on success.
        match repositories(status).find(|(_, backups)| backups.repository == repository) {
            None => return Ok(format!("the backups of volume {volume} have moved")),
            Some((_, backups)) if backups.moving => {
                meter.show(&format!("moving the backups of {volume}"), None)
            }
            Some(_) => {
                let hint = "the backups stay where they are: free disk space on another node, or \
                            mount their disk, and try again; `disco volume forget` deletes old \
                            ones";
                return Err(Failure::negative(error_summary)
                    .because(volumes::why_not_moved(status, volume))
                    .hint(hint));
            }
        }
    }
}
