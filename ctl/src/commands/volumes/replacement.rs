//! What `disco node rm` and `disco node restore` need to know about a device that is replaced.
//!
//! The replacement usually takes over the device's name. The old device then has the first digits
//! of its id appended to its name, or is removed and known only through its volumes.

use crate::{
    commands::session::ClusterSession,
    render::volumes,
    terminal::{
        message::{Failure, FailureContext as _},
        out::now_ms,
        text::age,
    },
};
use disco_model::{base::shell, cluster::node::Role};
use proto::{
    states::NodeState,
    v1::{self, write_reply, write_request::Op},
};

/// Returns the lost nodes and the removed devices that still have volumes, and that the user may
/// mean by `name_or_id`. A former name counts. Each result has the name that the user has typed, if
/// there are several, so that an error can list their ids.
pub(in crate::commands) fn former_nodes(status: &v1::Status, name_or_id: &str) -> Vec<v1::Node> {
    let mut nodes: Vec<v1::Node> = Vec::new();
    let lost = status
        .nodes
        .iter()
        .filter(|node| node.is(NodeState::Lost) && volumes::on(status, &node.id).next().is_some());
    for node in lost.cloned().chain(status.volumes.iter().filter_map(removed_device_of)) {
        let suffix = format!("-{:.4}", node.id);
        let is_meant = node.name.trim_end_matches(&suffix) == name_or_id.trim_end_matches(&suffix)
            || (name_or_id.len() >= 4 && node.id.starts_with(name_or_id));
        if is_meant && nodes.iter().all(|known| known.id != node.id) {
            nodes.push(node);
        }
    }
    if nodes.len() > 1 {
        nodes.iter_mut().for_each(|node| node.name = name_or_id.into());
    }
    nodes
}

/// Gives the device `to` the versions of the lost or removed device `name_or_id`, and the labels that
/// it lacks. Returns `None` if the cluster knows no such device.
pub(in crate::commands) async fn inherit(
    session: &mut ClusterSession,
    name_or_id: &str,
    to: &v1::Node,
) -> Result<Option<v1::WriteReply>, Failure> {
    let op = Op::DeviceInherit(v1::DeviceInherit { from: name_or_id.into(), to: to.id.clone() });
    let what =
        format!("cannot pass the versions and the labels of `{name_or_id}` on to {}", to.name);
    let reply = session.client.write(op).await.context(&what)?;
    let is_unknown =
        matches!(reply.result, Some(write_reply::Result::Existed(v1::Existed { existed: false })));
    Ok((!is_unknown).then_some(reply))
}

/// Returns the removed device that had `volume`, as a lost node.
fn removed_device_of(volume: &v1::Volume) -> Option<v1::Node> {
    (!volume.removed_device.is_empty()).then(|| v1::Node {
        id: volume.node.clone(),
        name: volume.removed_device.clone(),
        role: Role::Device.as_str().into(),
        state: NodeState::Lost.as_str().into(),
        ..Default::default()
    })
}

/// Returns the sentences for the question of `disco node rm` that say what stays of the volumes of
/// a `device`.
pub(in crate::commands) fn describe_removal(status: &v1::Status, device: &v1::Node) -> String {
    let describe = |volume: &v1::Volume| match volumes::newest_off_node_backup(volume) {
        Some(backups) => format!(
            " Of volume {}, the backups stay; the newest is {} old.",
            volume.name,
            age(now_ms(), backups.at_ms)
        ),
        None => format!(" Volume {} has no backup, so its data is lost.", volume.name),
    };
    volumes::on(status, &device.id).map(describe).collect()
}

/// Tells the user how to get the data of a removed `device`, if it has left backups. `status` is
/// from before the removal.
pub(in crate::commands) fn advice_after_removal(
    status: &v1::Status,
    device: &v1::Node,
) -> Option<String> {
    volumes::on(status, &device.id).find_map(volumes::newest_off_node_backup)?;
    Some(format!(
        "`disco node restore {} --to NODE` brings its volumes to a replacement; their backups stay \
         until then, or until `disco volume rm`",
        shell::word(&device.name)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_means_the_lost_or_removed_device_and_never_its_replacement() {
        let node = |id: &str, name: &str, state: NodeState| v1::Node {
            id: id.into(),
            name: name.into(),
            state: state.as_str().into(),
            ..Default::default()
        };
        let volume = |node: &str, removed: &str| v1::Volume {
            node: node.into(),
            removed_device: removed.into(),
            ..Default::default()
        };
        let status = v1::Status {
            nodes: vec![
                node("aaaa01", "shop1-aaaa", NodeState::Lost),
                node("bbbb02", "shop1", NodeState::Ready),
                node("cccc03", "shop2", NodeState::Ready),
            ],
            volumes: [("aaaa01", ""), ("bbbb02", ""), ("dddd04", "shop2"), ("dddd04", "shop2")]
                .map(|(node, removed)| volume(node, removed))
                .into(),
            ..Default::default()
        };
        for (typed, id) in [
            ("shop1", "aaaa01"),
            ("shop1-aaaa", "aaaa01"),
            ("shop2", "dddd04"),
            ("shop2-dddd", "dddd04"),
            ("dddd", "dddd04"),
            ("bbbb02", ""),
            ("shop", ""),
        ] {
            let found = former_nodes(&status, typed);
            assert_eq!(String::from_iter(found.into_iter().map(|node| node.id)), id, "{typed}");
        }
    }
}
