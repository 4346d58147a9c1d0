//! `disco volume backup` and `disco volume restore`: make and restore the backups of volumes, which
//! are stored on nodes, in folders or in buckets.
//!
//! The cluster does the work, and continues even if this process ends. This process only waits for
//! the result.

use super::unlisted;
use crate::{
    cluster::status_watch::StatusWatch,
    commands::{cluster::backup_file, session::ClusterSession},
    render::volumes::{self, ListedBackup, keeper_of},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        meter::ProgressBar,
        out::{Out, now_ms},
        progress::Progress,
        prompt::ask,
        text::{age, size},
    },
};
use disco_model::{
    base::{per_node, shell},
    refusal::RefusalReason,
    volumes::copies::LATEST,
};
use proto::{
    states::NodeState,
    v1::{self, write_request::Op},
};

/// After a volume's backup, the command waits this long for the backup of the cluster's state,
/// which may have to upload large images.
const CLUSTER_BACKUP_MAX: std::time::Duration = std::time::Duration::from_secs(180);

/// Runs `disco volume backup`: backs up the volume `name` now, and waits for the result. The backup
/// goes to the node `to`, or to where the cluster normally sends it.
///
/// If a volume loses most of its data, the cluster protects its last full backup from expiry.
/// `accept` says that the loss is intended, which ends that protection.
pub async fn run(
    mut session: ClusterSession,
    name: &str,
    to: Option<&str>,
    accept: bool,
) -> Result<Exit, Failure> {
    let (reply, message) = make(&mut session, name, to, accept).await?;

    // A restore of the whole cluster finds volume backups through the backup of the cluster's
    // state, so wait until that is stored too.
    let stored = backup_file::until_stored(&mut session.client, session.out);
    match proto::with_timeout(CLUSTER_BACKUP_MAX, stored).await {
        Some(Ok(())) => {}
        Some(Err(failure)) => session.out.say(format!("warning: {}", failure.in_one_line())),
        None => session
            .out
            .say("warning: the cluster backup that lists this volume backup is not stored yet"),
    }
    session.changed(&reply, message)
}

/// Requests a backup of the volume `name`, and waits until it is made. Returns the cluster's reply
/// and the message to print. `to` names the node that should store the backup.
///
/// If a volume loses most of its data, the cluster protects its last backup from expiry. `accept`
/// tells the cluster that the loss is intended, which ends that protection.
pub async fn make(
    session: &mut ClusterSession,
    name: &str,
    to: Option<&str>,
    accept: bool,
) -> Result<(v1::WriteReply, String), Failure> {
    let error_summary = format!("cannot back up volume `{name}`");
    let status = session.client.status(false).await.context(&error_summary)?;

    let full_name = full_name_of(session, &status, name)?;
    let volume = volume_named(&status, &full_name);
    let pattern = per_node::pattern(&full_name);
    if volume.is_none() && status.volumes.iter().any(|it| per_node::covers(&pattern, &it.name)) {
        return Err(super::lookup::unknown(&status, name));
    }

    // Remember the existing snapshots, to recognize the new one.
    let old_snapshots: Vec<&str> = volume
        .iter()
        .flat_map(|volume| &volume.copies)
        .map(|backups| backups.snapshot.as_str())
        .collect();

    let pause = volume
        .and_then(volumes::pause)
        .map(|pause| format!("; the last backup paused its services for {pause}"));
    let node = node_id_or_empty(&status, to)?;

    // Accept the loss both before the backup, which may fail, and after it, because this backup may
    // be the first to detect the loss.
    let acceptance = || Op::VolumeAccept(v1::VolumeAccept { name: full_name.clone() });
    let accepts_now = accept && volume.and_then(volumes::backup_before_data_loss).is_some();
    let mut writes = Vec::from_iter(accepts_now.then(acceptance));
    writes.push(Op::VolumeCopy(v1::VolumeCopy { name: full_name.clone(), node }));
    let reply = session.client.write_all(writes).await.context(&error_summary)?;
    if accepts_now {
        session
            .out
            .say(format!("the loss is accepted: the older backups of {full_name} expire as usual"));
    }

    // Wait until no backup is due. Give up if the source or the target node is down.
    let mut watch = StatusWatch::default();
    let progress = Progress::new(session.out);
    let mut has_announced = false;
    let mut awaited_repository = None;
    let meter = ProgressBar::default();
    loop {
        let status = watch.next(&mut session.client).await.context(&error_summary)?;
        let volume = status.volumes.iter().find(|volume| volume.name == full_name);
        let repositories = volume.map(|volume| volume.copies.as_slice()).unwrap_or_default();
        let due = repositories.iter().find(|backups| backups.due);
        if let Some(due) = due {
            awaited_repository = Some(due.repository);
            check_nodes_are_up(status, volume, due, &error_summary)?;
            if !std::mem::replace(&mut has_announced, true) {
                progress.line(format!(
                    "{full_name} is being backed up to {}{}",
                    keeper_of(due, status),
                    pause.as_deref().unwrap_or_default()
                ));
            }
            volumes::show_progress(&meter, status, "copying", &[&full_name]);
            continue;
        }

        let completed =
            completed_backup(repositories, awaited_repository, &old_snapshots, &error_summary)?;
        match volume.and_then(volumes::shrunk) {
            _ if accept => {
                session.client.write(acceptance()).await.context(&error_summary)?;
            }
            Some(shrunk) => session.out.say(format!("warning: {full_name} {shrunk}")),
            None => {}
        }

        let message = backed_up_message(status, &full_name, volume, completed);
        return Ok((reply, message));
    }
}

/// The options of `disco volume restore`. `to` is the node for the restored volume, and `name` its
/// new name, if the user has chosen them.
pub struct RestoreTarget<'a> {
    pub to: Option<&'a str>,
    pub name: Option<&'a str>,
    /// Use the last backup made at or before this time. `None`: use the newest backup.
    pub at_ms: Option<u64>,
    /// Use the backup whose id begins with this.
    pub snapshot: Option<&'a str>,
    pub yes: bool,
}

impl RestoreTarget<'_> {
    /// Whether the user has selected a particular backup, by its time or its id.
    pub fn names_backup(&self) -> bool {
        self.at_ms.is_some() || self.snapshot.is_some()
    }
}

/// Fails if the backup that is `due` cannot proceed, because its target node or the node of the
/// `volume` is down.
fn check_nodes_are_up(
    status: &v1::Status,
    volume: Option<&v1::Volume>,
    due: &v1::VolumeCopies,
    error_summary: &str,
) -> Result<(), Failure> {
    if let Some(down_node) = status.nodes.iter().find(|node| node.id == due.node && !is_alive(node))
    {
        return Err(Failure::negative(error_summary)
            .because(format!("the target node {} is {}", down_node.name, down_node.state))
            .hint("try again: the cluster then sends the backup to another node"));
    }
    if let Some(down_node) = status
        .nodes
        .iter()
        .find(|node| volume.is_some_and(|volume| volume.node == node.id) && !is_alive(node))
    {
        let reason = format!("{}, which has the volume, is {}", down_node.name, down_node.state);
        return Err(Failure::negative(error_summary)
            .because(reason)
            .hint("the cluster makes the backup when the node is back"));
    }
    Ok(())
}

/// After a requested backup has ended, returns the repository that has received it, or the reason
/// why it has failed. Each `VolumeCopies` describes one of the volume's backup repositories.
///
/// `awaited_repository` is the number of the repository in which the command saw the backup
/// pending. It is `None` if the backup finished too quickly for that. `old_snapshots` are the
/// snapshot ids from before the request.
fn completed_backup<'a>(
    repositories: &'a [v1::VolumeCopies],
    awaited_repository: Option<u64>,
    old_snapshots: &[&str],
    error_summary: &str,
) -> Result<&'a v1::VolumeCopies, Failure> {
    // Take the most recently changed repository. Allow higher numbers than the awaited one, because
    // the cluster starts a new repository if the old one is damaged.
    let completed = repositories
        .iter()
        .filter(|backups| awaited_repository.is_none_or(|number| backups.repository >= number))
        .max_by_key(|repository| repository.changed_ms);
    let completed = completed.ok_or_else(|| {
        Failure::negative(error_summary).because("the volume was removed meanwhile")
    })?;
    if !completed.problem.is_empty() {
        return Err(Failure::negative(error_summary).because(completed.problem.as_str()));
    }

    // Report success only for an undamaged snapshot that did not exist before.
    if completed.damaged
        || completed.snapshot.is_empty()
        || old_snapshots.contains(&completed.snapshot.as_str())
    {
        return Err(Failure::negative(error_summary)
            .because("the volume or its backups have changed meanwhile")
            .hint("try again"));
    }
    Ok(completed)
}

/// Returns the success message for the `completed` backup.
fn backed_up_message(
    status: &v1::Status,
    full_name: &str,
    volume: Option<&v1::Volume>,
    completed: &v1::VolumeCopies,
) -> String {
    let caveat = caveat_of(volume, completed);
    format!(
        "volume {full_name} is backed up to {} ({}){caveat}",
        keeper_of(completed, status),
        size(completed.bytes)
    )
}

/// Returns the end of the success message if the `completed` backup is less safe than usual, and
/// otherwise an empty string.
fn caveat_of(volume: Option<&v1::Volume>, completed: &v1::VolumeCopies) -> &'static str {
    if volume.is_some_and(|volume| volumes::is_on_own_disk(volume, completed)) {
        "; that is its own node, so this backup is lost if that node's disk fails"
    } else if completed.unverified_ms > 0 {
        "; it is NOT verified, because it could not be read back from the bucket"
    } else {
        ""
    }
}

/// Returns the full name of the volume that the user calls `name`. `/data` may be the path of a
/// bind mount, but it also means the volume `data` of the cluster's default project.
fn full_name_of(
    session: &ClusterSession,
    status: &v1::Status,
    name: &str,
) -> Result<String, Failure> {
    // The two names differ only if `name` begins with `/`. If both volumes exist, the default
    // project's volume wins over the bind mount.
    let [full_name, first_project_name] =
        [session.project()?.volume_name(name), session.project()?.full_name(name)];
    let exact = status
        .volumes
        .iter()
        .find(|volume| volume.name == first_project_name)
        .or(status.volumes.iter().find(|volume| volume.name == full_name));
    Ok(exact.or(volume_named(status, &full_name)).map_or(full_name, |volume| volume.name.clone()))
}

/// Finds a volume by its full name, ignoring slashes at the end.
fn volume_named<'a>(status: &'a v1::Status, full_name: &str) -> Option<&'a v1::Volume> {
    status
        .volumes
        .iter()
        .find(|volume| volume.name.trim_end_matches('/') == full_name.trim_end_matches('/'))
}

/// Returns the id of the named node. Without a name, returns an empty id, which lets the cluster
/// choose.
fn node_id_or_empty(status: &v1::Status, name: Option<&str>) -> Result<String, Failure> {
    let Some(name) = name else { return Ok(String::new()) };
    Ok(node_named(status, name)?.id.clone())
}

/// Chooses the backup of `volume` to restore: the one whose id begins with `snapshot`, else the
/// last one made up to `at_ms`, else the newest suitable one.
///
/// The returned flag is true if exactly this backup is required. Otherwise the cluster may fall
/// back to an older one if it turns out to be damaged. `error_summary` is the first line of an
/// error.
pub fn choose<'a>(
    volume: &'a v1::Volume,
    status: &v1::Status,
    (at_ms, snapshot): (Option<u64>, Option<&str>),
    error_summary: &str,
) -> Result<(ListedBackup<'a>, bool), Failure> {
    let backups = volumes::copies(volume);
    let oldest_ms = backups.first().map(|oldest| oldest.at_ms).ok_or_else(|| {
        Failure::negative(error_summary)
            .because("it has no backups")
            .hint(format!("`disco volume backup {}` makes one", shell::word(&volume.name)))
    })?;
    let no_such_backup = |reason: String| {
        Failure::negative(error_summary)
            .because(reason)
            .hint(format!("`disco volume backups {}` lists them", shell::word(&volume.name)))
    };

    if let Some(id) = snapshot.filter(|id| *id != LATEST) {
        let mut matching = backups.into_iter().filter(|backup| backup.has_id(id));
        return match (matching.next(), matching.next()) {
            (Some(backup), None) if !id.is_empty() => Ok((backup, true)),
            _ => Err(no_such_backup(format!("`{id}` is not the id of exactly one of its backups"))),
        };
    }
    // Take the last backup up to a time even if it is unreachable, because the user would not
    // expect a much older backup from another node.
    if let Some(at_ms) = at_ms {
        let reason = format!(
            "it has no backup from that time or before: the oldest one is {} old",
            age(now_ms(), oldest_ms)
        );
        return backups
            .into_iter()
            .rfind(|backup| backup.at_ms <= at_ms)
            .map(|backup| (backup, true))
            .ok_or_else(|| no_such_backup(reason));
    }

    // Otherwise take the newest backup. Prefer those that are reachable, and then those of the
    // current data: `of_other_data` means that the volume's data was replaced after the backup. An
    // empty node id stands for storage outside the nodes, such as a bucket.
    let is_reachable =
        |id: &str| id.is_empty() || status.nodes.iter().any(|node| node.id == id && is_alive(node));
    let newest = backups
        .into_iter()
        .max_by_key(|backup| {
            (is_reachable(&backup.place.node), !backup.place.of_other_data, backup.at_ms)
        })
        .expect("there is an oldest one");

    // The volume's node is down, and its newest backup is of data that has since been replaced. If
    // a restore did that, use the same backup again, so that the restore is not undone.
    if newest.place.of_other_data && !is_reachable(&volume.node) {
        let source = volumes::copies(volume)
            .into_iter()
            .find(|backup| backup.at_ms == volume.restored_ms && is_reachable(&backup.place.node));
        return Ok(source.map_or((newest, false), |source| (source, true)));
    }
    // If the newest backup is empty, the user wants the last one from before the data was lost.
    if newest.place.bytes == 0
        && let Some(held) = volumes::backup_before_data_loss(volume)
    {
        return Ok((held, true));
    }
    Ok((newest, false))
}

/// Returns the volume's services whose task has exited with an error and has not restarted.
fn failed_jobs<'a>(
    volume: &'a v1::Volume,
    status: &'a v1::Status,
) -> impl Iterator<Item = &'a str> {
    let has_failed = |task: &v1::Task| {
        task.wanted && task.has_ended() && task.exit_code.is_some_and(|code| code != 0)
    };
    let users = status.services.iter().filter(|service| volume.used_by.contains(&service.name));
    let jobs = users.filter(|service| !service.stopped && service.schedule.is_empty());
    jobs.filter(move |job| job.tasks.iter().any(has_failed)).map(|job| job.name.as_str())
}

/// Warns about each failed job that uses `volume`. It runs again after a restore, and may damage
/// the restored data too.
pub(super) fn warn_of_failed_jobs(out: Out, volume: &v1::Volume, status: &v1::Status) {
    for job in failed_jobs(volume, status) {
        out.say(format!(
            "warning: the job {job} has failed, and runs again on the restored data; if it did \
             the damage, first apply a version without it"
        ));
    }
}

/// Restores `volume` from a backup, and waits until its services run. `target` selects the backup,
/// the node and the name. Unless it gives a different name, the restored volume replaces the
/// existing one, after the user has confirmed that.
pub async fn restore(
    mut session: ClusterSession,
    volume: &v1::Volume,
    status: &v1::Status,
    target: RestoreTarget<'_>,
) -> Result<Exit, Failure> {
    let error_summary = format!("cannot restore volume `{}` from a backup", volume.name);

    let volume =
        &unlisted::include(&mut session, status, volume, target.snapshot, &error_summary).await?;
    let (backup, is_exact) =
        choose(volume, status, (target.at_ms, target.snapshot), &error_summary)?;
    let backups = backup.place;

    let name = match target.name {
        Some(name) => session.project()?.full_name(name),
        None if volume.name.starts_with('/') => {
            let hint = "`--as NAME` restores it into a volume, and `disco cp PATH@backup:/ FOLDER` \
                        fetches its files";
            return Err(Failure::negative(error_summary)
                .because("the cluster never writes into a bind mount")
                .hint(hint));
        }
        None => volume.name.clone(),
    };

    let node = match target.to {
        Some(to) => node_named(status, to)?,
        None => default_target(status, volume, backups, &name)?,
    };

    // The own volume of a node that is gone becomes the own volume of its replacement.
    let is_replacement = target.name.is_none()
        && target.to.is_some()
        && per_node::is_per_node(&name)
        && !per_node::belongs_to(&name, &node.name)
        && !status.nodes.iter().any(|old| per_node::belongs_to(&name, &old.name) && is_alive(old));
    let name = if is_replacement { per_node::name_on(&name, &node.name) } else { name };

    let backup_age = age(now_ms(), backup.at_ms);

    // Warn if the newest backup may not be the one that the user wants.
    if let Some(warning) = volumes::doubt(volume)
        && !is_exact
    {
        session.out.say(warning);
    }
    if name == volume.name && volume.mirror.is_some() && !node.cannot_mirror.is_empty() {
        let reason = &node.cannot_mirror;
        session.out.say(format!(
            "warning: volume {name} will have no mirror: {reason}; `--to` chooses another node"
        ));
    }

    // Ask only if the restore replaces existing data. A removed volume has no node.
    if is_replacement && let Some(notice) = displacement_notice(status, volume, &name, node) {
        let question = format!("The backup is {backup_age} old. {notice}Restore the backup?");
        if !ask(session.out, target.yes, &question).await? {
            return Err(Failure::negative("nothing was changed"));
        }
    }
    if name == volume.name && !volume.node.is_empty() {
        let loss_notice = format!(
            "Later writes to {name} are not in the backup; they are kept on {} as a separate volume",
            volumes::place_of(volume, status)
        );
        warn_of_failed_jobs(session.out, volume, status);
        let fallback_note =
            if is_exact { "" } else { " (if it is damaged, an older one is taken)" };
        let question = format!(
            "The backup is {backup_age} old{fallback_note}. {loss_notice}. Restore the backup on {}?",
            node.name
        );
        if !ask(session.out, target.yes, &question).await? {
            return Err(Failure::negative("nothing was changed"));
        }
    }

    let progress = Progress::new(session.out);
    let (reply, message) =
        fill(&mut session, status, volume, (backup, is_exact), &name, node, is_replacement).await?;
    super::users::wait_for_services_of_volume(&mut session, progress, &name, &message).await?;
    session.changed(&reply, message)
}

/// Returns a sentence for a question if restoring `volume` as `name` displaces a volume that `node`
/// has begun by itself.
pub(super) fn displacement_notice(
    status: &v1::Status,
    volume: &v1::Volume,
    name: &str,
    node: &v1::Node,
) -> Option<String> {
    let displaced = volume_named(status, name).filter(|it| it.number != volume.number)?;
    Some(format!(
        "What {} has written to {name} goes to the trash, as {}. ",
        node.name,
        volumes::numbered(displaced)
    ))
}

/// Restores a `backup` of `volume` into the volume `name` on `node`, and waits until the data has
/// arrived. Returns the cluster's reply and the message to print.
///
/// Unless `is_exact` is set, the cluster may use an older backup if this one is damaged. With
/// `is_failover`, it first fetches the services' images, and afterwards repeats the migrations that
/// the backup lacks.
pub(super) async fn fill(
    session: &mut ClusterSession,
    status: &v1::Status,
    volume: &v1::Volume,
    (backup, is_exact): (ListedBackup<'_>, bool),
    name: &str,
    node: &v1::Node,
    is_failover: bool,
) -> Result<(v1::WriteReply, String), Failure> {
    let error_summary = format!("cannot restore volume `{}` from a backup", volume.name);
    let backups = backup.place;
    let backup_age = age(now_ms(), backup.at_ms);

    // This random id identifies the new volume in the status while its data arrives.
    let import = u64::from_be_bytes(disco_pki::random_bytes());
    let at_ms = is_exact.then_some(backup.at_ms);
    let request = v1::VolumeFromCopy {
        name: name.to_owned(),
        node: node.id.clone(),
        repository: backups.repository,
        import,
        at_ms,
        snapshot: unlisted::id_of(&backup, status),
        is_failover,
    };

    let reply = session.client.write(Op::VolumeFromCopy(request)).await.context(&error_summary)?;
    let progress = Progress::new(session.out);
    progress.line(format!(
        "{} gets the backup of {} from {}",
        node.name,
        volume.name,
        keeper_of(backups, status)
    ));

    let mut watch = StatusWatch::default();
    let meter = ProgressBar::default();
    let repository = backups.repository;
    let displaced_number = volume_named(status, name).map_or(0, |displaced| displaced.number);
    let newest_number = backups.repository.max(volume.number).max(displaced_number);
    loop {
        let status = watch.next(&mut session.client).await.context(&error_summary)?;
        if is_arriving(status, import) {
            volumes::show_progress(&meter, status, "restoring", &[name]);
            continue;
        }

        // The transfer has ended. Check the source repository for an error.
        let current_volume = latest_record(status, volume);
        let source = current_volume.copies.iter().find(|backups| backups.repository == repository);
        let problem =
            source.map(|backups| backups.problem.as_str()).filter(|problem| !problem.is_empty());
        let is_damaged = source.is_some_and(|backups| backups.damaged);

        // Volume numbers only increase, so the restored volume has a higher number than the volume
        // that it replaces.
        let is_new = |it: &&v1::Volume| {
            // A global service may have begun an empty volume of that name meanwhile.
            let is_restored = it.restored_ms > 0 || !per_node::is_per_node(name);
            it.name == name && it.number > newest_number && it.node == node.id && is_restored
        };
        if let Some(new_volume) = status.volumes.iter().find(is_new) {
            let restored_backup = volumes::copies(current_volume)
                .into_iter()
                .find(|it| it.at_ms == new_volume.restored_ms);
            let restored_backup = restored_backup.as_ref().unwrap_or(&backup);
            if restored_backup.at_ms < backup.at_ms {
                session.out.say(format!(
                    "warning: the newest backup ({backup_age} old) is damaged, so this is the newest \
                     sound one"
));
            } else if let Some(problem) = problem
                && is_damaged
                && name != volume.name
            {
                return Err(partly_restored(new_volume, node, problem));
            }
            let message = restored_message(name, node, restored_backup);
            return Ok((reply, message));
        }

        // The restore has failed. Its last attempt may have used another repository.
        let problem = problem.or(latest_problem(current_volume));
        let failure = Failure::negative(error_summary)
            .because(problem.unwrap_or("the new volume was removed meanwhile"));

        return Err(if is_damaged {
            failure.hint(damaged_backup_hint(volume, name, is_exact))
        } else {
            failure
        });
    }
}

/// Chooses the node on which to restore `volume` from the repository `backups`, normally the
/// volume's own node. `name` is the name of the restored volume.
fn default_target<'a>(
    status: &'a v1::Status,
    volume: &v1::Volume,
    backups: &v1::VolumeCopies,
    name: &str,
) -> Result<&'a v1::Node, Failure> {
    let own_node = status.nodes.iter().find(|node| {
        per_node::belongs_to(name, &node.name)
            || (name == volume.name && node.id == volume.node && node.is_device())
    });
    // Only a user knows which node replaces a device, or the node of a per-node volume.
    let needs_own_node = per_node::is_per_node(name) || !volume.removed_device.is_empty();
    match own_node {
        Some(node) if is_alive(node) => return Ok(node),
        None if !needs_own_node || name != volume.name => {}
        _ => {
            return Err(Failure::negative(format!("cannot restore volume `{name}` on its node"))
                .because("that node is off, or was removed")
                .hint(
                    "`--to NODE` names its replacement, and `--as NAME` makes another volume \
                     on a server",
                ));
        }
    }

    let is_alive = |id: &str| {
        status.nodes.iter().any(|node| node.id == id && self::is_alive(node) && !node.is_device())
    };
    // Take the first live server in this order: the volume's own node, a node with another volume
    // of the same service, the node that stores the backup, and any ready node. The other volumes
    // matter because a service needs all its volumes on one node.
    let sibling_volumes = status
        .volumes
        .iter()
        .filter(|other| other.used_by.iter().any(|user| volume.used_by.contains(user)));
    let ready = status.nodes.iter().filter(|node| node.is(NodeState::Ready)).map(|node| &node.id);
    let mut candidates = [volume]
        .into_iter()
        .chain(sibling_volumes)
        .map(|volume| &volume.node)
        .chain([&backups.node])
        .chain(ready);
    node_named(status, candidates.find(|id| is_alive(id)).unwrap_or(&volume.node))
}

/// Returns the error for a restore under another name, which has salvaged only the readable files
/// of a damaged backup into `new_volume`.
fn partly_restored(new_volume: &v1::Volume, node: &v1::Node, problem: &str) -> Failure {
    let name = &new_volume.name;
    let lost_list =
        format!(".{}.lost", volumes::numbered(new_volume).rsplit('/').next().unwrap_or_default());
    let hint = format!(
        "the file {lost_list} on {} lists the affected files; it is next to the folder \
         that `disco volume inspect {}` shows",
        node.name,
        shell::word(&name)
    );
    Failure::negative(format!("volume {name} has only a part of the backup"))
        .because(problem)
        .hint(hint)
}

/// Returns the most recent problem of any of the volume's backup repositories.
fn latest_problem(volume: &v1::Volume) -> Option<&str> {
    let failed = volume
        .copies
        .iter()
        .filter(|backups| !backups.problem.is_empty())
        .max_by_key(|backups| backups.changed_ms);
    failed.map(|backups| backups.problem.as_str())
}

/// Returns the hint for a failed restore of a damaged backup of `volume` under `name`. `is_exact`
/// says that no other backup was allowed.
fn damaged_backup_hint(volume: &v1::Volume, name: &str, is_exact: bool) -> String {
    let salvage = if name == volume.name {
        ", and `--as NAME` restores the readable files into another volume"
    } else {
        ""
    };
    let fallback_hint = if is_exact {
        "`--at TIME` selects another backup"
    } else {
        "no older backup could be used instead"
    };
    format!("{fallback_hint}{salvage}")
}

/// Whether the data of the restore with the id `import` is still being transferred.
///
/// Meanwhile, the new volume is listed among the removed volumes, with a deletion time after its
/// creation time. If the transfer fails, the cluster deletes the data at once.
fn is_arriving(status: &v1::Status, import: u64) -> bool {
    let arriving = status.given_up_volumes.iter().find(|volume| volume.import == Some(import));
    arriving.is_some_and(|volume| volume.deleted_ms > volume.made_ms)
}

/// Finds the record of `volume` in a newer `status`, even if the volume has been removed. Falls
/// back to `volume` itself.
fn latest_record<'a>(status: &'a v1::Status, volume: &'a v1::Volume) -> &'a v1::Volume {
    status
        .volumes
        .iter()
        .chain(&status.left_copies)
        .find(|it| it.name == volume.name)
        .unwrap_or(volume)
}

/// Returns the success message for a restore of the volume `name` on `node`.
fn restored_message(name: &str, node: &v1::Node, restored_backup: &ListedBackup<'_>) -> String {
    let backup_age = age(now_ms(), restored_backup.at_ms);
    let description = restored_backup.describe();
    format!(
        "volume {name} is on {} now, with data that is {backup_age} old ({description})",
        node.name
    )
}

/// Whether the node has joined and still reports to the leader. That includes a draining node, and
/// one that accepts no connections.
pub fn is_alive(node: &v1::Node) -> bool {
    crate::render::status::is_ready(node) || node.is(NodeState::Draining)
}

pub fn node_named<'a>(status: &'a v1::Status, name: &str) -> Result<&'a v1::Node, Failure> {
    let found = status.nodes.iter().find(|node| node.name == name || node.id == name);
    found.ok_or_else(|| {
        Failure::negative(format!("there is no node `{name}`"))
            .not_found(Some(RefusalReason::NoNode { node: name.into() }))
            .hint("`disco node ls` lists them")
    })
}
