//! `disco volume backup` and `disco volume restore`: backups of volumes on other nodes.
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
use disco_model::{refusal::RefusalReason, volumes::copies::LATEST};
use proto::v1::{self, write_request::Op};

/// How long a finished backup waits for the cluster backup, which may have large images.
const CLUSTER_BACKUP_MAX: std::time::Duration = std::time::Duration::from_secs(180);

/// Backs up the volume to another node, or to the project's bucket. With `accept`, the user
/// confirms that a large loss of data in the volume is intended.
pub async fn run(
    mut session: ClusterSession,
    name: &str,
    to: Option<&str>,
    accept: bool,
) -> Result<Exit, Failure> {
    let (reply, words) = make(&mut session, name, to, accept).await?;
    // A restore finds the backup through the cluster backup.
    let stored = backup_file::until_stored(&mut session.client, session.out);
    match proto::with_timeout(CLUSTER_BACKUP_MAX, stored).await {
        Some(Ok(())) => {}
        Some(Err(failure)) => session.out.say(format!("warning: {}", failure.in_one_line())),
        None => session
            .out
            .say("warning: the cluster backup that lists this volume backup is not stored yet"),
    }
    session.changed(&reply, words)
}

/// Requests a backup and waits for it. Returns the reply and the message to print.
pub async fn make(
    session: &mut ClusterSession,
    name: &str,
    to: Option<&str>,
    accept: bool,
) -> Result<(v1::WriteReply, String), Failure> {
    let what = format!("cannot back up volume `{name}`");
    let status = session.client.status(false).await.context(&what)?;

    let named = |full: &str| {
        status
            .volumes
            .iter()
            .find(|volume| volume.name.trim_end_matches('/') == full.trim_end_matches('/'))
    };
    // `/data` also means the first project's volume `data`.
    let [full, of_first] =
        [session.project()?.volume_name(name), session.project()?.full_name(name)];
    let exact = status
        .volumes
        .iter()
        .find(|volume| volume.name == of_first)
        .or(status.volumes.iter().find(|volume| volume.name == full));
    let full = exact.or(named(&full)).map_or(full, |volume| volume.name.clone());

    // Remember the existing snapshots, to recognize the new one.
    let before: Vec<&str> = named(&full)
        .iter()
        .flat_map(|volume| &volume.copies)
        .map(|backups| backups.snapshot.as_str())
        .collect();

    let pause = named(&full)
        .and_then(volumes::pause)
        .map(|pause| format!("; the last backup paused its services for {pause}"));
    let node = to
        .map(|to| node_named(&status, to))
        .transpose()?
        .map(|node| node.id.clone())
        .unwrap_or_default();

    // Accept the loss both before the backup, which may fail, and after it, because this backup may
    // be the first to detect the loss.
    let acceptance = || Op::VolumeAccept(v1::VolumeAccept { name: full.clone() });
    let accepts_now = accept && named(&full).and_then(volumes::held).is_some();
    let mut writes = Vec::from_iter(accepts_now.then(acceptance));
    writes.push(Op::VolumeCopy(v1::VolumeCopy { name: full.clone(), node }));
    let reply = session.client.write_all(writes).await.context(&what)?;
    if accepts_now {
        session
            .out
            .say(format!("the loss is accepted: the older backups of {full} expire as usual"));
    }

    // Wait until no backup is due. Give up if the source or the target node is down.
    let mut watch = StatusWatch::default();
    let progress = Progress::new(session.out);
    let mut told = false;
    let mut waits_for = None;
    let meter = ProgressBar::default();
    loop {
        let status = watch.next(&mut session.client).await.context(&what)?;
        let volume = status.volumes.iter().find(|volume| volume.name == full);
        let repositories = volume.map(|volume| volume.copies.as_slice()).unwrap_or_default();
        let due = repositories.iter().find(|backups| backups.due);
        if let Some(due) = due {
            waits_for = Some(due.repository);
            if let Some(away) =
                status.nodes.iter().find(|node| node.id == due.node && !is_alive(node))
            {
                return Err(Failure::negative(what)
                    .because(format!("the target node {} is {}", away.name, away.state))
                    .hint("try again: the cluster then sends the backup to another node"));
            }
            if let Some(away) = status
                .nodes
                .iter()
                .find(|node| volume.is_some_and(|volume| volume.node == node.id) && !is_alive(node))
            {
                let why = format!("{}, which has the volume, is {}", away.name, away.state);
                return Err(Failure::negative(what)
                    .because(why)
                    .hint("the cluster makes the backup when the node is back"));
            }
            if !std::mem::replace(&mut told, true) {
                progress.line(format!(
                    "{full} is being backed up to {}{}",
                    keeper_of(due, status),
                    pause.as_deref().unwrap_or_default()
                ));
            }
            volumes::show_progress(&meter, status, "copying", &[&full]);
            continue;
        }

        // The backup may have finished before this process saw it in progress. In that case
        // `waits_for` is `None`, so use the most recently changed repository. After damage, the
        // backup has gone into a new repository, which has a higher number.
        let done = repositories
            .iter()
            .filter(|backups| waits_for.is_none_or(|number| backups.repository >= number))
            .max_by_key(|c| c.changed_ms);
        let done = done.ok_or_else(|| {
            Failure::negative(what.as_str()).because("the volume was removed meanwhile")
        })?;
        if !done.problem.is_empty() {
            return Err(Failure::negative(what).because(done.problem.as_str()));
        }
        if done.damaged || done.snapshot.is_empty() || before.contains(&done.snapshot.as_str()) {
            return Err(Failure::negative(what)
                .because("the volume or its backups have changed meanwhile")
                .hint("try again"));
        }

        match volume.and_then(volumes::shrunk) {
            _ if accept => {
                session.client.write(acceptance()).await.context(&what)?;
            }
            Some(shrunk) => session.out.say(format!("warning: {full} {shrunk}")),
            None => {}
        }

        let own = if volume.is_some_and(|volume| volumes::is_on_own_disk(volume, done)) {
            "; that is its own node, so this backup is lost if that node's disk fails"
        } else if done.unverified_ms > 0 {
            "; it is NOT verified, because it could not be read back from the bucket"
        } else {
            ""
        };
        let words = format!(
            "volume {full} is backed up to {} ({}){own}",
            keeper_of(done, status),
            size(done.bytes)
        );
        return Ok((reply, words));
    }
}

/// The node and the name for the restored volume.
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
    pub fn names_backup(&self) -> bool {
        self.at_ms.is_some() || self.snapshot.is_some()
    }
}

/// Chooses the backup to restore. The returned flag is true if exactly this backup is required;
/// otherwise the cluster may fall back to an older, undamaged one. `at_ms` and `snapshot` are as in
/// [`RestoreTarget`].
pub fn choose<'a>(
    volume: &'a v1::Volume,
    status: &v1::Status,
    (at_ms, snapshot): (Option<u64>, Option<&str>),
    what: &str,
) -> Result<(ListedBackup<'a>, bool), Failure> {
    let all = volumes::copies(volume);
    let oldest_ms = all.first().map(|oldest| oldest.at_ms).ok_or_else(|| {
        Failure::negative(what)
            .because("it has no backups")
            .hint(format!("`disco volume backup {}` makes one", volume.name))
    })?;
    let lacks = |why: String| {
        Failure::negative(what)
            .because(why)
            .hint(format!("`disco volume copies {}` lists them", volume.name))
    };

    if let Some(id) = snapshot.filter(|id| *id != LATEST) {
        let mut fitting = all.into_iter().filter(|backup| backup.has_id(id));
        return match (fitting.next(), fitting.next()) {
            (Some(backup), None) if !id.is_empty() => Ok((backup, true)),
            _ => Err(lacks(format!("`{id}` is not the id of exactly one of its backups"))),
        };
    }
    // Take the last backup up to a time even if it is unreachable, because the user would not
    // expect a much older backup from another node.
    if let Some(at_ms) = at_ms {
        let why = format!(
            "it has no backup from that time or before: the oldest one is {} old",
            age(now_ms(), oldest_ms)
        );
        return all
            .into_iter()
            .rfind(|backup| backup.at_ms <= at_ms)
            .map(|backup| (backup, true))
            .ok_or_else(|| lacks(why));
    }

    // Otherwise take the newest backup, preferring reachable backups of the current data.
    let is_reachable =
        |id: &str| id.is_empty() || status.nodes.iter().any(|node| node.id == id && is_alive(node));
    let newest = all
        .into_iter()
        .max_by_key(|backup| {
            (is_reachable(&backup.place.node), !backup.place.of_other_data, backup.at_ms)
        })
        .expect("there is an oldest one");
    // A lost volume that had gone back to an earlier backup continues from that one, and not from
    // the data that it has replaced.
    if newest.place.of_other_data && !is_reachable(&volume.node) {
        let source = volumes::copies(volume)
            .into_iter()
            .find(|backup| backup.at_ms == volume.restored_ms && is_reachable(&backup.place.node));
        return Ok(source.map_or((newest, false), |source| (source, true)));
    }
    // If the newest backup is empty, the user wants the last one from before the data was lost.
    if newest.place.bytes == 0
        && let Some(held) = volumes::held(volume)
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
        task.wanted
            && ["exited", "failed"].contains(&task.state.as_str())
            && task.exit_code.is_some_and(|code| code != 0)
    };
    let users = status.services.iter().filter(|service| volume.used_by.contains(&service.name));
    let jobs = users.filter(|service| !service.stopped && service.schedule.is_empty());
    jobs.filter(move |job| job.tasks.iter().any(has_failed)).map(|job| job.name.as_str())
}

pub(super) fn warn_of_failed_jobs(out: Out, volume: &v1::Volume, status: &v1::Status) {
    for job in failed_jobs(volume, status) {
        out.say(format!(
            "warning: the job {job} has failed, and runs again on the restored data; if it did \
                 the damage, first apply a version without it"
        ));
    }
}

/// Creates a volume from a backup. Unless `target` gives a different name, the new volume replaces
/// the existing one.
pub async fn restore(
    mut session: ClusterSession,
    volume: &v1::Volume,
    status: &v1::Status,
    target: RestoreTarget<'_>,
) -> Result<Exit, Failure> {
    let what = format!("cannot restore volume `{}` from a backup", volume.name);
    let is_alive = |id: &str| status.nodes.iter().any(|node| node.id == id && self::is_alive(node));
    let volume = &unlisted::include(&mut session, status, volume, target.snapshot, &what).await?;
    let (backup, is_chosen) = choose(volume, status, (target.at_ms, target.snapshot), &what)?;
    let backups = backup.place;

    let name = match target.name {
        Some(name) => session.project()?.full_name(name),
        None if volume.name.starts_with('/') => {
            let hint = "`--as NAME` restores it into a volume, and `disco cp PATH@backup:/ FOLDER` \
                        fetches its files";
            return Err(Failure::negative(what)
                .because("the cluster never writes into a bind mount")
                .hint(hint));
        }
        None => volume.name.clone(),
    };

    let node = match target.to {
        Some(to) => node_named(status, to)?,
        None => {
            // If the volume's node is down, prefer a node that has another volume of the same
            // service. The other volume may have been restored already, and a service needs all its
            // volumes on one node.
            let shared = status
                .volumes
                .iter()
                .filter(|other| other.used_by.iter().any(|user| volume.used_by.contains(user)));
            let ready =
                status.nodes.iter().filter(|node| node.state == "ready").map(|node| &node.id);
            let mut nodes = [volume]
                .into_iter()
                .chain(shared)
                .map(|volume| &volume.node)
                .chain([&backups.node])
                .chain(ready);
            node_named(status, nodes.find(|id| is_alive(id)).unwrap_or(&volume.node))?
        }
    };

    let old = age(now_ms(), backup.at_ms);
    if let Some(warning) = volumes::doubt(volume)
        && !is_chosen
    {
        session.out.say(warning);
    }
    if name == volume.name && volume.mirror.is_some() && !node.cannot_mirror.is_empty() {
        let why = &node.cannot_mirror;
        session.out.say(format!(
            "warning: volume {name} will have no mirror: {why}; `--to` chooses another node"
        ));
    }

    if name == volume.name && !volume.node.is_empty() {
        let lost = format!(
            "Later writes to {name} are not in the backup; they are kept on {} as a separate volume",
            volumes::place_of(volume, status)
        );
        warn_of_failed_jobs(session.out, volume, status);
        let older = if is_chosen { "" } else { " (if it is damaged, an older one is taken)" };
        let question =
            format!("The backup is {old} old{older}. {lost}. Restore the backup on {}?", node.name);
        if !ask(session.out, target.yes, &question).await? {
            return Err(Failure::negative("nothing was changed"));
        }
    }

    let (reply, words) =
        fill(&mut session, status, volume, (backup, is_chosen), &name, node, false).await?;
    super::users::until_used(&mut session, &name, &words).await?;
    session.changed(&reply, words)
}

/// Restores a backup from `choose` into the volume `name` on `node`, and waits for the data.
/// Returns the reply and the message to print.
pub(super) async fn fill(
    session: &mut ClusterSession,
    status: &v1::Status,
    volume: &v1::Volume,
    (backup, is_chosen): (ListedBackup<'_>, bool),
    name: &str,
    node: &v1::Node,
    is_failover: bool,
) -> Result<(v1::WriteReply, String), Failure> {
    let what = format!("cannot restore volume `{}` from a backup", volume.name);
    let backups = backup.place;
    let old = age(now_ms(), backup.at_ms);
    let import = u64::from_be_bytes(disco_pki::random_bytes());
    let at_ms = is_chosen.then_some(backup.at_ms);
    let request = v1::VolumeFromCopy {
        name: name.to_owned(),
        node: node.id.clone(),
        repository: backups.repository,
        import,
        at_ms,
        snapshot: unlisted::id_of(&backup, status),
        is_failover,
    };

    let reply = session.client.write(Op::VolumeFromCopy(request)).await.context(&what)?;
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
    let newest_number = backups.repository.max(volume.number);
    loop {
        let status = watch.next(&mut session.client).await.context(&what)?;
        let arriving = status.given_up_volumes.iter().find(|volume| volume.import == Some(import));
        // While its data arrives, the new volume is listed among the removed volumes, with a
        // deletion time after its creation time. If the transfer fails, the cluster deletes the
        // data at once, and the condition below becomes false.
        if arriving.is_some_and(|volume| volume.deleted_ms > volume.made_ms) {
            volumes::show_progress(&meter, status, "restoring", &[name]);
            continue;
        }

        let now = status
            .volumes
            .iter()
            .chain(&status.left_copies)
            .find(|now| now.name == volume.name)
            .unwrap_or(volume);
        let source = now.copies.iter().find(|backups| backups.repository == repository);
        let why = source.map(|backups| backups.problem.as_str()).filter(|why| !why.is_empty());
        let is_damaged = source.is_some_and(|backups| backups.damaged);

        // Volume numbers only increase, so the restored volume has a higher number than the volume
        // that it replaces.
        if let Some(new) = status
            .volumes
            .iter()
            .find(|new| new.name == name && new.number > newest_number && new.node == node.id)
        {
            let taken =
                volumes::copies(now).into_iter().find(|taken| taken.at_ms == new.restored_ms);
            let taken = taken.as_ref().unwrap_or(&backup);
            if taken.at_ms < backup.at_ms {
                session.out.say(format!(
                    "warning: the newest backup ({old} old) is damaged, so this is the newest \
                     sound one"
                ));
            } else if let Some(why) = why
                && is_damaged
                && name != volume.name
            {
                let list = format!(
                    ".{}.lost",
                    volumes::numbered(new).rsplit('/').next().unwrap_or_default()
                );
                let hint = format!(
                    "the file {list} on {} lists the affected files; it is next to the folder \
                     that `disco volume inspect {name}` shows",
                    node.name
                );
                return Err(Failure::negative(format!(
                    "volume {name} has only a part of the backup"
                ))
                .because(why)
                .hint(hint));
            }
            let old = age(now_ms(), taken.at_ms);
            let which = taken.describe();
            let words = format!(
                "volume {name} is on {} now, with data that is {old} old ({which})",
                node.name
            );
            return Ok((reply, words));
        }

        // The restore has failed. Its last attempt may have used another repository.
        let failed = now
            .copies
            .iter()
            .filter(|backups| !backups.problem.is_empty())
            .max_by_key(|backups| backups.changed_ms);
        let why = why.or(failed.map(|backups| backups.problem.as_str()));
        let failure =
            Failure::negative(what).because(why.unwrap_or("the new volume was removed meanwhile"));
        let salvage = if name == volume.name {
            ", and `--as NAME` restores the readable files into another volume"
        } else {
            ""
        };
        let other = if is_chosen {
            "`--at TIME` selects another backup"
        } else {
            "no older backup could be used instead"
        };
        return Err(if is_damaged { failure.hint(format!("{other}{salvage}")) } else { failure });
    }
}

pub fn is_alive(node: &v1::Node) -> bool {
    crate::render::status::is_ready(node) || node.state == "draining"
}

pub fn node_named<'a>(status: &'a v1::Status, name: &str) -> Result<&'a v1::Node, Failure> {
    let found = status.nodes.iter().find(|node| node.name == name || node.id == name);
    found.ok_or_else(|| {
        Failure::negative(format!("there is no node `{name}`"))
            .not_found(Some(RefusalReason::NoNode { node: name.into() }))
            .hint("`disco node ls` lists them")
    })
}
