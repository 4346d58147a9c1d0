//! `disco node ls | inspect | df | drain | restore | set | promote | demote | rm`: the cluster's nodes.

use super::{abandon, losses, node_df};
use crate::{
    args::{GlobalFlags, table::NodeCommand},
    cluster::{access::logins, drain, mirrors},
    commands::{
        node_name::find,
        session::ClusterSession,
        volumes::{backup::is_alive, failover, replacement, retire, ties},
    },
    render::{json, status as screen, volumes},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::{Out, now_ms},
        progress::Progress,
        prompt::ask,
        text::plain,
    },
};
use disco_model::{base::shell, cluster::node::Role, volumes::mirror::MirrorState};
use disco_provider::unit::DATA_DIR;
use proto::{
    Spawner,
    states::NodeState,
    v1::{self, write_request},
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, path::Path};

pub async fn run(session: ClusterSession, command: NodeCommand) -> Result<Exit, Failure> {
    match command {
        NodeCommand::Ls { stale } => list(session, stale).await,
        NodeCommand::Df { node } => df(session, node.as_deref()).await,
        NodeCommand::Inspect { node, stale } => inspect(session, &node, stale).await,
        NodeCommand::Drain { node, off, wait } => drain(session, &node, off, wait).await,
        NodeCommand::Retire { node, to, yes } => retire(session, &node, to.as_deref(), yes).await,
        NodeCommand::Restore { node, to, yes } => restore(session, &node, to.as_deref(), yes).await,
        NodeCommand::TakeOver { yes } => super::ca::devices::take_over(session, yes).await,
        NodeCommand::Prefer { node, role } => prefer(session, &node, role).await,
        NodeCommand::Set { node, name, labels } => set(session, &node, name, labels).await,
        NodeCommand::Rm { node, abandoned, yes } => remove(session, &node, abandoned, yes).await,
    }
}

/// Runs `disco node df` for one node, or for all nodes if none is named.
async fn df(mut session: ClusterSession, name_or_id: Option<&str>) -> Result<Exit, Failure> {
    // Accept a stale status (`true`), so that this also works while the cluster cannot write.
    let status = session.client.status(true).await.context(node_df::WHAT)?;
    let selected = name_or_id.map(|name_or_id| find(&status.nodes, name_or_id)).transpose()?;
    node_df::show(session, &status, selected.map_or(&status.nodes, std::slice::from_ref)).await
}

async fn list(mut session: ClusterSession, stale: bool) -> Result<Exit, Failure> {
    let status = session.client.status(stale).await.context("cannot list the nodes")?;
    session.remember(&status).await;
    if session.out.json {
        session.out.document(&status.nodes.iter().map(json::node).collect())?;
    } else {
        session.out.data(screen::nodes(
            &status,
            /* lists_devices */ true,
            now_ms(),
            session.out.paint,
        ))?;
    }
    Ok(Exit::Done)
}

/// Runs `disco node inspect`: shows a node's state, its network interfaces, and what would break if
/// it failed. With `--stale`, the last part is omitted, because only the leader can answer it.
async fn inspect(
    mut session: ClusterSession,
    name_or_id: &str,
    stale: bool,
) -> Result<Exit, Failure> {
    let status = session
        .client
        .status(stale)
        .await
        .with_context(|| format!("cannot show node `{name_or_id}`"))?;
    let node = find(&status.nodes, name_or_id)?;

    // Ask the node to describe its machine, unless the node is down.
    let machine = if node.is(NodeState::Lost) {
        None
    } else {
        session.client.machine(&node.id, None).await.ok()
    };
    // An older release leaves the reply's `node` field empty, and reports no interfaces.
    let addresses =
        machine.filter(|machine| !machine.node.is_empty()).map(|machine| machine.addresses);
    let forecasts =
        if stale { None } else { losses::ask(&mut session.client, &status, Some(node)).await };
    let loss = forecasts.and_then(|mut list| list.pop());

    if session.out.json {
        let mut object = json::node(node);
        let address = |interface: v1::InterfaceAddress| json!({ "interface": interface.interface, "ip": interface.ip });
        object["addresses"] =
            addresses.map(|list| Value::from_iter(list.into_iter().map(address))).into();
        object["docker"] = node.docker.clone().into();
        object["loss"] = loss.map(|loss| loss.to_json()).into();
        session.out.document(&object)?;
    } else {
        session.out.data(screen::node(&status, node, now_ms(), session.out.paint))?;
        for interface in addresses.iter().flatten() {
            session.out.data(format!(
                "{} {} {}\n",
                session.out.paint.dim("interface"),
                plain(&interface.interface),
                plain(&interface.ip)
            ))?;
        }
        if let Some(loss) = loss
            && (node.is_device() || status.servers().count() > 1)
        {
            session.out.data(format!("\n{}\n", session.out.paint.bold("without this node")))?;
            for line in loss.details(&node.name) {
                session.out.data(format!("  {}\n", plain(&line)))?;
            }
        }
    }
    Ok(Exit::Done)
}

/// Runs `disco node-id`: prints the id of the named node. Without a name, prints the id of the node
/// behind `--socket`, which defaults to the node installed on this machine.
pub async fn id(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    name_or_id: Option<&str>,
) -> Result<Exit, Failure> {
    let what = "cannot ask for the node's id";
    let mut global = global.clone();
    if name_or_id.is_none() && global.socket.is_none() {
        if !Path::new(DATA_DIR).exists() {
            return Err(Failure::negative("no node is installed on this machine")
                .hint("name one, like `disco node-id n1`, or use --socket"));
        }
        global.socket = Some(Path::new(DATA_DIR).join("control.sock"));
    }
    let mut client = ClusterSession::open(&global, out, spawner)?.client;
    let id = match name_or_id {
        Some(name_or_id) => {
            // Allow a stale status (`true`), so that this works without a leader.
            find(&client.status(true).await.context(what)?.nodes, name_or_id)?.id.clone()
        }
        // An empty node id selects the node that answers.
        None => client.machine("", None).await.context(what)?.node,
    };
    if out.json { out.document(&json!({ "id": id })) } else { out.data(plain(&id) + "\n") }
        .map(|()| Exit::Done)
}

/// Runs `disco node restore`, which restores a node's volumes from their backups. `to` names its
/// replacement, if the user chose one.
async fn restore(
    mut session: ClusterSession,
    name_or_id: &str,
    to: Option<&str>,
    yes: bool,
) -> Result<Exit, Failure> {
    let what = format!("cannot restore the volumes of node `{name_or_id}`");
    let status = ties::fresh_status(&mut session.client).await.context(&what)?;
    let to = to.map(|to| find(&status.nodes, to)).transpose()?;
    let former = replacement::former_nodes(&status, name_or_id);
    let node = match &former[..] {
        [] => match (find(&status.nodes, name_or_id), to) {
            // A removed device without volumes is not in the status, and may have had the same name.
            (found, Some(to))
                if to.is_device() && found.as_ref().ok().is_none_or(|it| it.id == to.id) =>
            {
                if let Some(reply) = replacement::inherit(&mut session, name_or_id, to).await? {
                    let message =
                        format!("{} has the versions and the labels of {name_or_id}", to.name);
                    return session.changed(&reply, message);
                }
                found?
            }
            (found, _) => found?,
        },
        [only] => only,
        several => find(several, name_or_id)?,
    };
    failover::restore(session, &status, node, to, yes).await
}

/// Runs `disco node drain --volumes`, which also moves the node's volumes and backups to other
/// nodes. `to` names the destination node, if the user chose one.
async fn retire(
    mut session: ClusterSession,
    name_or_id: &str,
    to: Option<&str>,
    yes: bool,
) -> Result<Exit, Failure> {
    let what = format!("cannot drain node `{name_or_id}`");
    let status = session.client.status(false).await.context(&what)?;
    let to = to.map(|to| find(&status.nodes, to)).transpose()?;
    retire::run(session, find(&status.nodes, name_or_id)?, to, yes).await
}

/// Moves the node's tasks to other nodes, and with `wait` returns only once the node is drained.
/// With `off`, lets the node take tasks again instead.
async fn drain(
    mut session: ClusterSession,
    name_or_id: &str,
    off: bool,
    wait: bool,
) -> Result<Exit, Failure> {
    let what = format!("cannot drain node `{name_or_id}`");
    let status = session.client.status(false).await.context(&what)?;
    let node = find(&status.nodes, name_or_id)?.clone();
    let op = write_request::Op::NodeDrain(v1::NodeDrain { node: node.id.clone(), drain: !off });
    let reply = session.client.write(op).await.context(&what)?;
    if off {
        return session.changed(&reply, format!("node {} takes tasks again", node.name));
    }
    retire::warn_of_stopped(session.out, &status, &node);
    let undo_hint = format!("`disco node drain {} --off` lets it take tasks again", node.name);
    if !wait {
        return session.changed(
            &reply,
            format!("node {} is draining: its tasks move to other nodes; {undo_hint}", node.name),
        );
    }
    let progress = Progress::new(session.out);
    drain::until_drained(&mut session.client, &node, |message| progress.line(message)).await?;
    session.changed(&reply, format!("node {} is drained: {undo_hint}", node.name))
}

/// Runs `disco node set`: changes a device's name and labels.
async fn set(
    mut session: ClusterSession,
    name_or_id: &str,
    name: Option<String>,
    labels: Vec<(String, String)>,
) -> Result<Exit, Failure> {
    let what = format!("cannot change node `{name_or_id}`");
    let status = session.client.status(false).await.context(&what)?;
    let node = find(&status.nodes, name_or_id)?;
    let mut new_labels = BTreeMap::from_iter(node.labels.clone());
    for (key, value) in labels.clone() {
        _ = if value.is_empty() { new_labels.remove(&key) } else { new_labels.insert(key, value) };
    }
    let new_labels = Vec::from_iter(new_labels.iter().map(|(key, value)| format!("{key}={value}")));
    let new_name = name.clone().unwrap_or_else(|| node.name.clone());

    let set = v1::NodeSet { node: node.id.clone(), name, labels: labels.into_iter().collect() };
    let reply = session.client.write(write_request::Op::NodeSet(set)).await.context(&what)?;
    session.changed(&reply, format!("node {new_name} has the labels {}", new_labels.join(",")))
}

/// `disco node promote | demote`: makes the node a manager or a worker, overriding the cluster's
/// own choice.
async fn prefer(
    mut session: ClusterSession,
    name_or_id: &str,
    role: Role,
) -> Result<Exit, Failure> {
    let verb = if role == Role::Manager { "promote" } else { "demote" };
    let what = format!("cannot {verb} node `{name_or_id}`");
    let status = session.client.status(false).await.context(&what)?;
    let node = find(&status.nodes, name_or_id)?;
    let op = write_request::Op::NodePrefer(v1::NodePrefer {
        node: node.id.clone(),
        role: role.as_str().into(),
    });
    let reply = session.client.write(op).await.context(&what)?;
    let outcome = if node.role == role.as_str() { "is already" } else { "becomes" };
    session.changed(&reply, format!("node {} {outcome} a {}", node.name, role.as_str()))
}

/// Runs `disco node rm`: removes a node, together with the volumes and backups on it. Refuses while
/// the node holds a mirror or a backup that is still needed, and otherwise lists what will be
/// deleted and asks for confirmation.
///
/// `abandoned` holds the values of `--abandon`: volumes and bind mount paths whose data the user
/// agrees to lose.
async fn remove(
    mut session: ClusterSession,
    name_or_id: &str,
    mut abandoned: Vec<String>,
    yes: bool,
) -> Result<Exit, Failure> {
    let what = format!("cannot remove node `{name_or_id}`");
    let status = ties::fresh_status(&mut session.client).await.context(&what)?;
    let node = find(&status.nodes, name_or_id)?;

    // Expand short volume names to the names that the cluster uses, which include the project.
    for name in abandoned.iter_mut().filter(|name| !name.contains('/')) {
        if status.volumes.iter().all(|volume| volume.name != *name) {
            *name = session.project()?.volume_name(&session.volume_name(name).await?);
        }
    }

    check_no_mirror_needs(&status, node, &what)?;
    // A device may be stolen, so nothing delays its removal. Its volumes can be restored later.
    let is_device = node.is_device();
    if !is_device {
        check_no_volume_is_restorable(&status, node, &what)?;
    }
    check_has_no_backup_of_lost_volume(&status, node, &what)?;
    check_has_no_protected_backup(&status, node, &what)?;

    // Describe what the removal deletes, for the confirmation prompt.
    let instance = node
        .instance
        .as_ref()
        .map(|id| format!(" and terminate instance {id}"))
        .unwrap_or_default();
    let data = if is_device {
        replacement::describe_removal(&status, node)
    } else {
        suggest_alternatives(&session, &status, node)?;
        describe_deleted_data(&status, node, &abandoned)
    };

    // Build the removal as one list of writes, and check it with a dry run before asking.
    let writes = removal_writes(&status, node, &abandoned);
    session.client.check_all(&writes).await.context(&what)?;
    if !is_device {
        let check = abandon::check(&mut session.client, &status, node, &abandoned, &writes);
        check.await.context(&what)?;
    }

    let old_copies = abandon::outdated_files_warnings(&mut session.client, &status, node).await;
    if !ask(
        session.out,
        yes,
        &format!(
            "Remove node {} ({}){instance}?{data}{old_copies}",
            node.name,
            screen::standing(&status, node)
        ),
    )
    .await?
    {
        return Err(Failure::negative("nothing was removed"));
    }

    let warning = logins::removal_warning(&mut session.client, &session.context, node).await;
    let reply = session.client.write_all(writes).await.context(&what)?;
    if let Some(warning) = warning {
        session.out.say(warning);
    }
    if is_device && let Some(advice) = replacement::advice_after_removal(&status, node) {
        session.out.say(advice);
    }
    super::token::warn_if_valid(&mut session, node).await;

    // A node with a member number was in the Raft group, and so had the cluster's keys.
    let key_advice = if node.member == 0 {
        ""
    } else {
        "; it had the cluster's keys: replace them with `disco ca rotate`"
    };
    session.changed(&reply, format!("node {} is removed{key_advice}", node.name))
}

/// Refuses to remove a node that holds one of the two replicas of a mirrored volume. `what` is the
/// first line of the error.
///
/// Removal is allowed in one case: the node is down, it holds only the secondary replica, and the
/// primary node (`volume.node`) already runs without it (`MirrorState::Alone`).
fn check_no_mirror_needs(status: &v1::Status, node: &v1::Node, what: &str) -> Result<(), Failure> {
    let is_down = !is_alive(node);
    let mirror_needs_node = |volume: &&v1::Volume| {
        mirrors::is_on(volume, &node.id)
            && (!is_down || volume.node == node.id || !mirrors::is_in(volume, MirrorState::Alone))
    };
    if let Some(volume) = status.volumes.iter().find(mirror_needs_node) {
        let state = volumes::mirror(volume, status).unwrap_or_default();
        let hint = match is_down {
            true => format!(
                "wait for the volume's other node to take over, or promote that node with `disco \
                 volume promote {} NODE`; `disco status` says more",
                shell::word(&volume.name)
            ),
            false => format!(
                "`disco node drain {} --volumes` moves the volume, and waits until it is in sync",
                node.name
            ),
        };
        let because = format!("it is one of the two nodes of volume {} ({state})", volume.name);
        return Err(Failure::negative(what).because(because).hint(hint));
    }
    Ok(())
}

/// Refuses to remove a lost node if one of its volumes could be restored from a backup. `what` is
/// the first line of the error.
fn check_no_volume_is_restorable(
    status: &v1::Status,
    node: &v1::Node,
    what: &str,
) -> Result<(), Failure> {
    let is_down = !is_alive(node);
    if is_down
        && let Some((volume, backups)) = volumes::on(status, &node.id)
            .find_map(|v| Some((v, volumes::newest_off_node_backup(v)?)))
    {
        let because = format!(
            "volume {} can be restored from its backup on {}",
            volume.name,
            volumes::keeper_of(backups, status)
        );
        let hint = format!(
            "`disco node restore {}` does this for all its volumes, and `disco volume rm {}` puts \
             the volume into the trash",
            node.name,
            shell::word(&volume.name)
        );
        return Err(Failure::negative(what).because(because).hint(hint));
    }
    Ok(())
}

/// Refuses to remove a node that holds the newest backup of a volume whose own node is lost. `what`
/// is the first line of the error.
///
/// The cluster checks this too, but gives no hint, and earlier releases check only after removing
/// the node's volumes.
fn check_has_no_backup_of_lost_volume(
    status: &v1::Status,
    node: &v1::Node,
    what: &str,
) -> Result<(), Failure> {
    // The node that is being removed does not count as lost. Nor does a node to which the leader
    // merely cannot open a connection (`cannot_be_called`), because it may still be running.
    let is_lost = |id: &str| {
        id != node.id
            && !status
                .nodes
                .iter()
                .any(|other| other.id == id && (is_alive(other) || other.cannot_be_called))
    };
    let backup_needs_node = |volume: &&v1::Volume| {
        is_lost(&volume.node)
            && volumes::newest_off_node_backup(volume)
                .is_some_and(|backups| backups.node == node.id)
    };

    if let Some(volume) = status.volumes.iter().find(backup_needs_node) {
        let because =
            format!("it has the newest backup of volume {}, whose node is lost", volume.name);
        let hint = match (&volume.disk, status.nodes.iter().find(|lost| lost.id == volume.node)) {
            (Some(_), Some(lost)) => {
                format!(
                    "the volume's disk is intact: `disco node rm {}` or `disco scale` lets it \
                     move; then try again",
                    lost.name
                )
            }
            (Some(_), None) => "the volume's disk is intact: `disco scale` lets it move to a new \
                                machine; then try again"
                .to_owned(),
            (None, _) => {
                format!(
                    "`disco volume restore {0}` restores that backup, and `disco volume rm {0}` \
                     puts the volume into the trash",
                    shell::word(&volume.name)
                )
            }
        };
        return Err(Failure::negative(what).because(because).hint(hint));
    }
    Ok(())
}

/// Refuses to remove a node that holds a protected backup. `what` is the first line of the error.
///
/// If most of a volume's data suddenly disappears, that may be an accident. So the cluster protects
/// the last backup from before the loss, until a user accepts the loss.
fn check_has_no_protected_backup(
    status: &v1::Status,
    node: &v1::Node,
    what: &str,
) -> Result<(), Failure> {
    if let Some(volume) = status.volumes.iter().find(|volume| {
        volumes::backup_before_data_loss(volume).is_some_and(|held| held.place.node == node.id)
    }) {
        let because =
            format!("it has the last backup of the data that volume {} has lost", volume.name);
        let hint = format!(
            "restore that data if you need it, as `disco status` says; then run `disco volume \
             backup {} --accept`",
            shell::word(&volume.name)
        );
        return Err(Failure::negative(what).because(because).hint(hint));
    }
    Ok(())
}

/// Returns a sentence for the confirmation prompt that lists the data which is deleted with `node`,
/// or an empty string. `abandoned` holds the values of `--abandon`.
fn describe_deleted_data(status: &v1::Status, node: &v1::Node, abandoned: &[String]) -> String {
    let replaced_volumes = volumes::replaced_volumes_on(status, &node.id)
        .map(|old| format!("{} (may be newer than its backup)", volumes::numbered(old)));
    let mut folders = abandoned.to_vec();
    folders.retain(|name| volumes::on(status, &node.id).all(|volume| volume.name != *name));
    let data: Vec<String> = volumes::on(status, &node.id)
        .map(|volume| volumes::describe_for_prompt(volume, status))
        .chain(replaced_volumes)
        .chain(folders.iter().map(|path| format!("the files in {path}")))
        .chain(volumes::backups_on(status, &node.id))
        .collect();

    if data.is_empty() { String::new() } else { format!(" This deletes {}.", data.join(", ")) }
}

/// Tells the user how to save the node's data before removing the node, and how to keep the cluster
/// from launching a replacement, where these apply.
fn suggest_alternatives(
    session: &ClusterSession,
    status: &v1::Status,
    node: &v1::Node,
) -> Result<(), Failure> {
    let can_move = is_alive(node)
        && (volumes::on(status, &node.id).next().is_some()
            || volumes::backups_on(status, &node.id).next().is_some());
    if can_move {
        session.out.say(format!(
            "`disco node drain {} --volumes` first moves its volumes and backups to other nodes",
            node.name
        ));
    }

    let node_count = status.servers().filter(|node| !node.is(NodeState::Left)).count() as u32;
    // With the provider `hosts`, the user supplies the machines, so Disco never launches one.
    let launches_machines =
        session.context.cluster()?.is_some_and(|cluster| cluster.provider != "hosts");
    // The cluster launches a replacement if the removal leaves it with fewer nodes than desired,
    // but with at least one.
    if launches_machines
        && node.instance.is_some()
        && (2..=status.desired_nodes).contains(&node_count)
    {
        session.out.say(format!(
            "a new machine will replace this node; to remove it without a replacement, drain it \
             and run `disco scale {}`",
            status.desired_nodes - 1
        ));
    }
    Ok(())
}

/// Returns the writes that remove `node`, after those that discard its volumes, its leftover data,
/// and the folders named with `--abandon`. Those of a device stay.
fn removal_writes(
    status: &v1::Status,
    node: &v1::Node,
    abandoned: &[String],
) -> Vec<write_request::Op> {
    let removal = write_request::Op::NodeRemove(v1::NodeRemove { node: node.id.clone() });
    if node.is_device() {
        return vec![removal];
    }
    // `used: true` removes a volume even if services use it.
    let mut writes: Vec<_> = volumes::on(status, &node.id)
        .map(|volume| v1::VolumeRemove { name: volume.name.clone(), used: true })
        .map(write_request::Op::VolumeRemove)
        .collect();
    // A node cannot be removed while it stores backups of removed volumes. Find those backups. They
    // belong to volumes that were removed earlier (`left_copies`), or to volumes removed above
    // whose backups outlive them (`kept_ms > 0`).
    let retained = status
        .left_copies
        .iter()
        .chain(volumes::on(status, &node.id).filter(|volume| volume.kept_ms > 0));
    // `copies` are a volume's backup repositories. An `at_ms` of 0 means that one is empty.
    let retained = retained
        .flat_map(|volume| &volume.copies)
        .filter(|backups| backups.node == node.id && backups.at_ms > 0);
    // `VolumeDelete` takes the number of either a replaced volume or a backup repository.
    for number in volumes::replaced_volumes_on(status, &node.id)
        .map(|old| old.number)
        .chain(retained.map(|backups| backups.repository))
    {
        writes.push(write_request::Op::VolumeDelete(v1::VolumeDelete { number }));
    }
    for path in abandoned.iter().filter(|name| name.starts_with('/')).cloned() {
        writes
            .push(write_request::Op::PathAbandon(v1::PathAbandon { node: node.id.clone(), path }));
    }
    writes.push(removal);
    writes
}
