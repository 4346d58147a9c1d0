//! Chooses a node for each volume of a restored cluster, and fills it from its backup.

use super::{CANNOT, missing};
use crate::{
    cluster::{
        client::{Client, random},
        status_watch::StatusWatch,
    },
    provider::aws::surviving_disks::EBS,
    render::volumes::{
        copies, disk_problem, doubt, newest_off_node_backup, numbered, show_progress,
    },
    terminal::{
        message::{Failure, FailureContext as _},
        meter::ProgressBar,
        progress::Progress,
        text::plain,
    },
};
use disco_core::logic::state::State;
use disco_model::{
    base::{ids::NodeId, per_node, shell},
    services::condition::Reason,
};
use proto::{
    states::NodeState,
    v1::{self, write_request::Op},
};
use std::collections::BTreeMap;

/// The volumes that are still assigned to a node of the old cluster.
pub(super) fn volumes_awaiting_restore(status: &v1::Status) -> impl Iterator<Item = &v1::Volume> {
    let volumes = status.volumes.iter().filter(|volume| volume.removed_device.is_empty());
    volumes.filter(|volume| !status.nodes.iter().any(|node| node.id == volume.node))
}

/// The volumes whose data is arriving from a backup. Until the data is complete, the status lists
/// them in `given_up_volumes`. The check of `deleted_ms` excludes failed transfers, whose data the
/// cluster deletes at once.
fn volumes_being_restored(status: &v1::Status) -> impl Iterator<Item = &v1::Volume> {
    status
        .given_up_volumes
        .iter()
        .filter(|volume| volume.from_copy && volume.deleted_ms > volume.made_ms)
}

/// Names the disk that each volume had in the old cluster. A disk outlives its machine, so
/// it may have the writes that came after the last backup.
pub(super) fn warn_of_old_disks(old: &State, progress: Progress) {
    for (name, _) in old.volumes() {
        let Some(id) = old.disk_of(name).and_then(|disk| disk.id.as_deref()) else { continue };
        progress.line(plain(&format!(
            "warning: volume {name} was on disk {id}, which may still exist and have newer data \
             than any backup; on AWS, `disco volume restore {} --from {EBS}{id}` \
             copies that data. Do that before `disco destroy` in the old folder deletes the disk",
            shell::word(&name)
        )));
    }
}

/// Tells the cluster to fill each volume from its newest backup, and waits until each transfer has
/// finished or failed. Returns the last status. Fails if the disk of an arriving volume is stuck.
///
/// `backup_state` is the cluster's state in the backup, which says where each volume was. With
/// `until_ms`, each volume gets its last backup up to that time, and stays missing if it has none.
pub(super) async fn fill(
    client: &mut Client,
    backup_state: &State,
    until_ms: Option<u64>,
    progress: Progress,
) -> Result<v1::Status, Failure> {
    let status = client.status(false).await.context(CANNOT)?;
    let without_node =
        missing::list(&status).into_iter().find(|item| item.reason == Reason::NodesMissing);
    let without_node = without_node.map(|item| item.services).unwrap_or_default();

    // Start all transfers. A refusal for one volume does not stop the others.
    let mut taken_names: Vec<String> = status.volumes.iter().map(|it| it.name.clone()).collect();
    taken_names.extend(volumes_being_restored(&status).map(|it| it.name.clone()));
    for (volume, node) in assign_nodes(backup_state, &status) {
        let Some(backups) = newest_off_node_backup(volume) else { continue };

        // Skip a volume whose service has no suitable node yet. Restoring it elsewhere would bind
        // the service to the wrong node.
        if volume.used_by.iter().any(|user| without_node.contains(user)) {
            continue;
        }

        let name = &volume.name;
        let (repository, at_ms) =
            match until_ms.map(|until_ms| backup_state.restorable_backup_until(name, until_ms)) {
                None => (backups.repository, None),
                Some(Some((repository, at_ms))) => (repository, Some(at_ms)),
                Some(None) => {
                    progress.line(plain(&format!(
                        "warning: volume {name} has no backup up to that time: with --at and \
                         --newest-data, `disco restore` gives it its newest backup"
                    )));
                    continue;
                }
            };

        // A node's own volume becomes that of its successor, unless the successor has one.
        let on_successor = per_node::name_on(name, &node.name);
        let is_renamed = per_node::is_per_node(name) && !taken_names.contains(&on_successor);
        taken_names.extend(is_renamed.then(|| on_successor.clone()));

        let request = v1::VolumeFromCopy {
            name: if is_renamed { on_successor } else { name.clone() },
            node: node.id.clone(),
            repository,
            import: random(),
            at_ms,
            snapshot: None,
            is_failover: is_renamed,
        };
        match client.write(Op::VolumeFromCopy(request)).await {
            Ok(_) => {}
            Err(error) if error.is_unanswered() => return Err(error.failure(CANNOT)),
            Err(error) => {
                let failure = error.failure(format!("cannot restore volume {}", volume.name));
                progress.line(format!("warning: {}", failure.in_one_line()));
                continue;
            }
        }
        if at_ms.is_some() {
            progress.line(format!("{} gets volume {name} as it was at that time", node.name));
            continue;
        }
        progress.line(format!("{} gets the newest backup of volume {name}", node.name));
        if let Some(warning) = doubt(volume) {
            progress.line(warning);
        }
    }

    // Wait until no more data is arriving.
    let mut watch = StatusWatch::default();
    let meter = ProgressBar::default();
    loop {
        let status = watch.next(client).await.context(CANNOT)?;
        // All transfers have ended. For each volume with damaged backups, say which one it got.
        if volumes_being_restored(status).next().is_none() {
            for volume in status
                .volumes
                .iter()
                .filter(|volume| until_ms.is_none() && volume.copies.iter().any(|it| it.damaged))
            {
                if let Some(restored_backup) =
                    copies(volume).into_iter().find(|backup| backup.at_ms == volume.restored_ms)
                {
                    progress.line(format!(
                        "volume {} has damaged backups: it got the newest intact one, {}",
                        volume.name,
                        restored_backup.describe()
                    ));
                }
            }
            return Ok(status.clone());
        }

        show_progress(
            &meter,
            status,
            "restoring",
            &Vec::from_iter(volumes_being_restored(status).map(|volume| volume.name.as_str())),
        );
        if let Some(problem) = stuck_disk(status) {
            return Err(Failure::negative(CANNOT).because(plain(problem)));
        }
    }
}

/// The problem with the disk of an arriving volume. The user may have to act, and the problem's
/// text says how.
fn stuck_disk(status: &v1::Status) -> Option<&String> {
    volumes_being_restored(status).find_map(|volume| disk_problem(status, &numbered(volume)))
}

/// Chooses a node of the new cluster for each volume that has none yet. Volumes that shared a node
/// in the old cluster stay together, because a service needs all its volumes on one node.
fn assign_nodes<'a>(
    backup_state: &State,
    status: &'a v1::Status,
) -> Vec<(&'a v1::Volume, &'a v1::Node)> {
    let old_node = |volume: &v1::Volume| Some(backup_state.volume(&volume.name)?.node);

    // Map each old node to the new node that takes its volumes. If an interrupted `disco restore`
    // has already restored some volumes, or begun to, keep its choices.
    let mut successors: BTreeMap<NodeId, &v1::Node> = BTreeMap::new();
    for volume in status.volumes.iter().chain(volumes_being_restored(status)) {
        if let Some(old_id) = old_node(volume)
            && let Some(new_node) = status.nodes.iter().find(|node| node.id == volume.node)
        {
            successors.insert(old_id, new_node);
        }
    }

    let mut assignments = Vec::new();
    for volume in volumes_awaiting_restore(status) {
        if volumes_being_restored(status).any(|other| other.name == volume.name) {
            continue;
        }
        if let Some(owner) =
            status.nodes.iter().find(|it| per_node::belongs_to(&volume.name, &it.name))
        {
            assignments.push((volume, owner));
            continue;
        }
        let Some(old_id) = old_node(volume) else { continue };
        if let Some(best) = best_successor(backup_state, old_id, status, &assignments) {
            let successor = *successors.entry(old_id).or_insert(best);
            assignments.push((volume, successor));
        }
    }
    assignments
}

/// Chooses a ready node of the new cluster to take the volumes of the old cluster's node `old_id`.
/// Prefers nodes with the old node's labels, then the node with its name, then the node with the
/// fewest volumes in `assignments`.
fn best_successor<'a>(
    backup_state: &State,
    old_id: NodeId,
    status: &'a v1::Status,
    assignments: &[(&v1::Volume, &v1::Node)],
) -> Option<&'a v1::Node> {
    let old_node = backup_state.nodes.get(&old_id);
    let ready_nodes =
        status.nodes.iter().filter(|node| node.is(NodeState::Ready) && !node.is_device());
    ready_nodes.min_by_key(|node| {
        let old_labels = old_node.iter().flat_map(|old| &old.labels);
        let missing_labels =
            old_labels.filter(|(key, value)| node.labels.get(*key) != Some(value)).count();
        let has_other_name = old_node.is_none_or(|old| old.name != node.name);
        let volume_count =
            assignments.iter().filter(|(_, assigned)| assigned.id == node.id).count();
        (missing_labels, has_other_name, volume_count)
    })
}
