//! The end of `disco restore`: fills the volumes, waits for the services, and names what is missing.

use super::bootstrap;
use crate::{
    cluster::{
        client::{Client, random},
        rollout,
        status_watch::StatusWatch,
    },
    project::{Project, disks, ports},
    render::volumes::{copies, disk_problem, doubt, newest, numbered, show_progress},
    terminal::{
        message::{Exit, Failure},
        meter::ProgressBar,
        progress::Progress,
        text::plain,
    },
};
use disco_core::logic::state::State;
use disco_model::base::ids::NodeId;
use proto::{
    states::{NodeState, Roll},
    v1::{self, write_request::Op},
};
use std::collections::BTreeMap;

pub(super) const CANNOT: &str = "cannot finish the restore; `disco restore FILE` continues it";

/// `old`: the state in the backup.
pub(super) async fn finish(mut project: Project, old: &State) -> Result<Exit, Failure> {
    let progress = project.progress;
    // Skip this once the cluster has a disk: an apply may have raised the limit since an earlier
    // run of this command.
    let status = project.cluster_client()?.status(false).await.map_err(|e| e.failure(CANNOT))?;
    let has_disk = status
        .volumes
        .iter()
        .any(|volume| volume.disk.as_ref().is_some_and(|disk| !disk.id.is_empty()));
    let wanted = v1::WantedDisks { largest_gib: old.largest_disk(), grows: true };
    if wanted.largest_gib > 0 && !has_disk {
        disks::permit(project.kind(), &project.context, wanted, |line| progress.line(line));
    }
    let status = fill_volumes(project.cluster_client()?, old, progress).await?;
    project.remember(&status)?;
    ports::change(project.kind(), &project.context, status.open_ports.as_ref(), |line| {
        progress.line(line)
    });

    let lacks = lacks(old, &status);
    let can_run = |service: &&v1::Service| {
        service.roll() != Roll::Stopped
            && !lacks.iter().any(|lack| lack.services.contains(&service.name))
    };
    let names: Vec<String> =
        status.services.iter().filter(can_run).map(|service| service.name.clone()).collect();
    let rolled =
        rollout::until_rolled(project.cluster_client()?, &names, |words| progress.line(words))
            .await;
    if !lacks.is_empty() {
        let failure = Failure::negative("the cluster is restored, but not all of its data");
        let failure =
            lacks.iter().fold(failure, |failure, lack| failure.because(plain(&lack.text)));
        return Err(
            failure.hint("the services that need it wait; `disco restore FILE` tries again")
        );
    }
    rolled.map_err(|failure| {
        failure.inside("the cluster is restored, but not all of its services run")
    })?;
    bootstrap::show(project).await
}

/// The volumes that are still assigned to a node of the old cluster.
fn unfilled(status: &v1::Status) -> impl Iterator<Item = &v1::Volume> {
    status.volumes.iter().filter(|volume| !status.nodes.iter().any(|node| node.id == volume.node))
}

/// The volumes whose data is arriving from a copy. Until the data is complete, the status lists
/// them in `given_up_volumes`. The check of `deleted_ms` excludes failed transfers, whose data the
/// cluster deletes at once.
fn arriving(status: &v1::Status) -> impl Iterator<Item = &v1::Volume> {
    status
        .given_up_volumes
        .iter()
        .filter(|volume| volume.from_copy && volume.deleted_ms > volume.made_ms)
}

/// Tells the cluster to fill each volume from its newest copy, and waits until each transfer has
/// finished or failed. Returns the last status. Fails if the disk of an arriving volume is stuck.
async fn fill_volumes(
    client: &mut Client,
    old: &State,
    progress: Progress,
) -> Result<v1::Status, Failure> {
    let status = client.status(false).await.map_err(|e| e.failure(CANNOT))?;
    for (volume, node) in places(old, &status) {
        let Some(copies) = newest(volume).filter(|_| !volume.name.starts_with('/')) else {
            continue;
        };
        let request = v1::VolumeFromCopy {
            name: volume.name.clone(),
            node: node.id.clone(),
            repository: copies.repository,
            import: random(),
            at_ms: None,
        };
        client.write(Op::VolumeFromCopy(request)).await.map_err(|e| e.failure(CANNOT))?;
        progress.line(format!("{} gets the newest backup of volume {}", node.name, volume.name));
        doubt(volume).into_iter().for_each(|warning| progress.line(warning));
    }
    let mut watch = StatusWatch::default();
    let meter = ProgressBar::default();
    loop {
        let status = watch.next(client).await.map_err(|e| e.failure(CANNOT))?;
        if arriving(status).next().is_none() {
            for volume in status
                .volumes
                .iter()
                .filter(|volume| volume.copies.iter().any(|copies| copies.damaged))
            {
                if let Some(taken) =
                    copies(volume).into_iter().find(|copy| copy.at_ms == volume.restored_ms)
                {
                    progress.line(format!(
                        "volume {} has damaged backups: it got the newest sound one, {}",
                        volume.name,
                        taken.describe()
                    ));
                }
            }
            return Ok(status.clone());
        }
        show_progress(
            &meter,
            status,
            "restoring",
            &Vec::from_iter(arriving(status).map(|volume| volume.name.as_str())),
        );
        if let Some(problem) = stuck_disk(status) {
            return Err(Failure::negative(CANNOT).because(plain(problem)));
        }
    }
}

/// The problem with the disk of an arriving volume. The user may have to act, and the problem's
/// text says how.
fn stuck_disk(status: &v1::Status) -> Option<&String> {
    arriving(status).find_map(|volume| disk_problem(status, &numbered(volume)))
}

/// Chooses a node for each volume that has none yet. Volumes that shared a node in the old cluster
/// stay together, because a service needs all its volumes on one node. The choice prefers nodes
/// with the old node's labels, then the node with the old node's name, then the node with the
/// fewest volumes.
fn places<'a>(old: &State, status: &'a v1::Status) -> Vec<(&'a v1::Volume, &'a v1::Node)> {
    let old_node = |volume: &v1::Volume| Some(old.volume(&volume.name)?.node);
    let placed = status.volumes.iter().chain(arriving(status));
    let placed = placed.filter_map(|volume| {
        Some((old_node(volume)?, status.nodes.iter().find(|node| node.id == volume.node)?))
    });
    let mut successors: BTreeMap<NodeId, &v1::Node> = placed.collect();
    let mut places: Vec<(&v1::Volume, &v1::Node)> = Vec::new();
    for volume in
        unfilled(status).filter(|volume| arriving(status).all(|new| new.name != volume.name))
    {
        let Some(id) = old_node(volume) else { continue };
        let before = old.nodes.get(&id);
        let best =
            status.nodes.iter().filter(|node| node.is(NodeState::Ready)).min_by_key(|node| {
                let lacks = before
                    .iter()
                    .flat_map(|before| &before.labels)
                    .filter(|(key, value)| node.labels.get(*key) != Some(value))
                    .count();
                (
                    lacks,
                    before.is_none_or(|before| before.name != node.name),
                    places.iter().filter(|(_, taken)| taken.id == node.id).count(),
                )
            });
        places.extend(best.map(|best| (volume, *successors.entry(id).or_insert(best))));
    }
    places
}

/// Data that the restored cluster does not have.
struct MissingData {
    /// A message that names the missing data and says what the user can do.
    text: String,
    /// The services that wait for this data.
    services: Vec<String>,
}

fn lacks(old: &State, status: &v1::Status) -> Vec<MissingData> {
    let volumes = unfilled(status).map(|volume| {
        let name = &volume.name;
        let text = match newest(volume) {
            Some(_) if name.starts_with('/') => format!(
                "{name} was a folder of an old node: fill it from `disco volume restore {name} \
                 --as NAME`, and run `disco volume rm {name}`"
            ),
            Some(copies) if copies.damaged => format!(
                "volume {name} has only damaged backups: `disco volume restore {name} --as rest` \
                 saves what is readable, and `disco volume rename rest {name}` goes on with that"
            ),
            Some(copies) => {
                format!("volume {name} was not filled from its backup: {}", copies.problem)
            }
            None if name.starts_with('/') => format!(
                "{name} was a folder of an old node: fill it, and run `disco volume rm {name}`"
            ),
            None => format!(
                "volume {name} has no backup: `disco volume restore {name} --from FOLDER`, or \
                 `disco volume rm {name}` to begin empty"
            ),
        };
        MissingData { text, services: volume.used_by.clone() }
    });
    let is_there = |name: &str, digest: String| {
        status.images.iter().any(|image| image.name == name && image.digest == digest)
    };
    let images = old
        .pushed_images()
        .filter(|(name, image)| !is_there(name, image.digest.to_string()))
        .map(|(name, _)| MissingData {
            text: format!(
                "only the old managers had {name}: send it with `disco image push` or `disco \
                 apply`"
            ),
            services: old.users_of_image(name),
        });
    volumes.chain(images.filter(|lack| !lack.services.is_empty())).collect()
}
