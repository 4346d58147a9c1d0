//! `disco restore FILE`: creates a new cluster, as `disco bootstrap` does, and fills it from a
//! backup and the newest copies of the volumes.
//!
//! Each step can be repeated, so running the same command again continues an interrupted restore.

use super::{backup_file, bootstrap};
use crate::{
    args::GlobalFlags,
    cluster::{
        client::{Client, random},
        rollout,
        status_watch::StatusWatch,
    },
    folder::{
        context::Context,
        modules::{self, Modules},
    },
    project::{Project, disks, load, ports, restore::RestoreSource, take_over::ConsentFlags},
    provider::site_of,
    render::volumes::{copies, disk_problem, doubt, newest, numbered, show_progress},
    script::hooks::Script,
    terminal::{
        message::{Exit, Failure},
        meter::ProgressBar,
        out::{Out, now_ms},
        progress::Progress,
        prompt::ask,
        text::{age, plain},
    },
};
use disco_core::logic::state::{ClusterBackup, State};
use disco_model::base::{digest::Digest, ids::NodeId};
use proto::{
    Spawner,
    states::{NodeState, Roll},
    v1::{self, write_request::Op},
};
use std::collections::BTreeMap;

const CANNOT: &str = "cannot finish the restore; `disco restore FILE` continues it";

pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    file: &str,
    yes: bool,
) -> Result<Exit, Failure> {
    let context = Context::new(global)?;
    Script::must_be_there(&context)?;
    let backup = backup_file::read(out, file).await?;
    let mut project = Project::open(context, out, spawner, site_of)?;
    if let Err(failure) = confirm(&project, &backup, yes).await {
        project.leave_no_trace();
        return Err(failure);
    }
    (project.consent, project.backup) = (ConsentFlags { yes, take_over: None }, Some(backup));
    let mut project = bootstrap::run_scripts(project, false).await?;
    // Make sure that the backup is sent: `scale()` sends it, but client.js may not have called
    // `scale()`.
    project.send_backup(1).await?;
    let backup = project.restored.take().expect("`send_backup` has succeeded");
    send_images(&mut project, &backup).await?;
    let progress = project.progress;
    // Skip this once the cluster has a disk: an apply may have raised the limit since an earlier
    // run of this command.
    let status = project.cluster_client()?.status(false).await.map_err(|e| e.failure(CANNOT))?;
    let has_disk = status
        .volumes
        .iter()
        .any(|volume| volume.disk.as_ref().is_some_and(|disk| !disk.id.is_empty()));
    let wanted = v1::WantedDisks { largest_gib: backup.state.largest_disk(), grows: true };
    if wanted.largest_gib > 0 && !has_disk {
        disks::permit(project.kind(), &project.context, wanted, |line| progress.line(line));
    }
    let status = fill_volumes(project.cluster_client()?, &backup.state, progress).await?;
    project.remember(&status)?;
    ports::change(project.kind(), &project.context, status.open_ports.as_ref(), |line| {
        progress.line(line)
    });

    let lacks = lacks(&backup.state, &status);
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

async fn confirm(project: &Project, backup: &ClusterBackup, yes: bool) -> Result<(), Failure> {
    project.check_may_restore()?;
    project.out.say(format!(
        "the backup is {} old, and has {}",
        age(now_ms(), backup.at_ms),
        backup_file::summary(backup)
    ));
    backup_file::warn(project.out, backup);
    if backup.state.sets_dns() {
        project.out.say(
            "warning: the new cluster at once points the DNS records of all public names to itself",
        );
    }
    let question = "If the old cluster still runs, its services will run twice. Restore it on the \
                    machines that client.js describes?";
    if ask(project.out, yes, question).await? {
        Ok(())
    } else {
        Err(Failure::negative("nothing was changed"))
    }
}

/// Sends the images and files from the bucket, and what it lacks from this folder. `lacks` names
/// the rest.
async fn send_images(project: &mut Project, backup: &RestoreSource) -> Result<(), Failure> {
    let images = backup.state.images_to_back_up();
    let mut wanted: Vec<_> =
        images.iter().filter_map(|image| Some((image.name.as_str(), image.digest?))).collect();
    send_stored(project, backup, &mut wanted).await?;
    if backup.images.is_none() || wanted.len() < images.len() {
        if let Err(failure) = send_local(project).await {
            project.out.say(format!("warning: {}", failure.in_one_line()));
        }
        // The folder may have other images under the same names.
        send_stored(project, backup, &mut wanted).await?;
    }
    Ok(())
}

/// Removes from `wanted` what the bucket cannot give.
async fn send_stored(
    project: &mut Project,
    backup: &RestoreSource,
    wanted: &mut Vec<(&str, Digest)>,
) -> Result<(), Failure> {
    let Some(stored) = &backup.images else { return Ok(()) };
    let out = project.out;
    let client = project.cluster_client()?;
    let there = client.status(false).await.map_err(|e| e.failure(CANNOT))?.images;
    let mut there: BTreeMap<String, String> =
        there.into_iter().map(|image| (image.name, image.digest)).collect();
    for (name, digest) in std::mem::take(wanted) {
        if there.get(name) != Some(&digest.to_string()) {
            if let Err(failure) = stored.clone().push(client, out, name, digest).await {
                out.say(format!("warning: {}", failure.in_one_line()));
                continue;
            }
            out.say(format!("sent {} from the bucket", plain(name)));
            there.insert(name.into(), digest.to_string());
        }
        wanted.push((name, digest));
    }
    Ok(())
}

/// Sends the images and files that cluster.js takes from this folder. Does not send cluster.js
/// itself: the cluster keeps the script from the backup.
async fn send_local(project: &mut Project) -> Result<(), Failure> {
    if !Modules::are_there(&project.context) {
        return Ok(());
    }
    let own = modules::project(&project.context)?;
    let mut modules = Modules::collect(&project.context)?;
    load::send_local(project, &own, &mut modules).await.map(drop)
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
