//! The subcommands of `disco volume`. A volume is a folder with data on one node.
//!
//! A removed volume goes into the *trash*: its node keeps the data, normally for 7 days, so that
//! the user can bring it back.

use super::{
    backup,
    backup::RestoreTarget,
    import, listing,
    lookup::{find, find_trashed, unknown, with_backups},
    mirror,
    users::wait_for_services_of_volume,
};
use crate::{
    args::table::VolumeCommand,
    cluster::{client::CallError, mirrors, status_watch::StatusWatch},
    commands::session::ClusterSession,
    provider::aws::surviving_disks::EBS,
    render::volumes::has_mirror,
    render::{json, services::name_of, volumes as screen},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        meter::ProgressBar,
        out::now_ms,
        progress::Progress,
        prompt::ask,
        text::age,
    },
};
use disco_model::base::shell;
use proto::v1::{self, volume_output::Output, write_request};
use std::{path::Path, time::Instant};

/// Runs a subcommand of `disco volume`.
pub async fn run(mut session: ClusterSession, mut command: VolumeCommand) -> Result<Exit, Failure> {
    resolve_names(&mut session, &mut command).await?;

    match command {
        VolumeCommand::Ls { stale } => list(session, stale).await,
        VolumeCommand::Inspect { name } => inspect(session, &name).await,
        VolumeCommand::Create { name, node, .. } => create(session, &name, node.as_deref()).await,
        VolumeCommand::Import { name, from, node } => {
            // `false` means that an existing volume is not replaced.
            import::run(session, &name, &from, node.as_deref(), false).await
        }
        VolumeCommand::Move { name, node, yes } => relocate(session, &name, &node, yes).await,
        // This is `disco volume restore --from`.
        VolumeCommand::Refill { name, from, to, yes } => {
            refill(session, &name, &from, to.as_deref(), yes).await
        }
        VolumeCommand::Promote { name, node, yes } => {
            let status = session.client.status(false).await;
            let status = status.context("cannot list the volumes")?;
            let volume = find(&status.volumes, &session.project()?, &name)
                .ok_or_else(|| unknown(&status, &name))?;
            mirror::promote(session, &status, volume, &node, yes).await
        }
        VolumeCommand::Rm { name, yes } => remove(session, &name, yes).await,
        // This acknowledges a loss of data that the cluster has reported.
        VolumeCommand::Accept { name } => accept(session, &name).await,
        VolumeCommand::AcceptFailover => super::failover::accept(session).await,
        // `--accept` confirms that the volume has lost data on purpose.
        VolumeCommand::Backup { name, to, accept } => {
            backup::run(session, &name, to.as_deref(), accept).await
        }
        VolumeCommand::Rename { name, to, yes } => rename(session, &name, &to, yes).await,
        // `forget` deletes backups, and `copies` lists them.
        VolumeCommand::Forget { name, yes } => forget(session, &name, yes).await,
        VolumeCommand::Copies { name } => listing::run(session, name.as_deref()).await,
        // `--saved` records that the user has stored the password.
        VolumeCommand::Password { name, saved } => password(session, &name, saved).await,
        VolumeCommand::Restore { name, to, new_name, at, snapshot, yes } => {
            let at_ms = at.map(|at| at.at_ms(now_ms()));
            restore(
                session,
                &name,
                RestoreTarget {
                    to: to.as_deref(),
                    name: new_name.as_deref(),
                    at_ms,
                    snapshot: snapshot.as_deref(),
                    yes,
                },
            )
            .await
        }
    }
}

/// Replaces the volume names that the user has typed with those that the cluster knows.
///
/// For example, the volume `rows` of the Compose project `shop` is `shop-rows` in the cluster.
/// `volume_name` resolves an existing volume, and `target_volume_name` one that need not exist yet.
async fn resolve_names(
    session: &mut ClusterSession,
    command: &mut VolumeCommand,
) -> Result<(), Failure> {
    use VolumeCommand::*;
    match command {
        Ls { .. } | AcceptFailover | Copies { name: None } => {}
        Create { name, .. } | Import { name, .. } | Refill { name, .. } => {
            *name = session.target_volume_name(name).await?
        }
        Rename { name, to, .. } => {
            // If the old name was a short form like `rows`, take the new name as a short form too.
            // Otherwise take both literally.
            let resolved = session.volume_name(name).await?;
            if resolved != *name {
                *name = resolved;
                *to = session.target_volume_name(to).await?;
            }
        }
        Accept { name }
        | Backup { name, .. }
        | Copies { name: Some(name) }
        | Forget { name, .. }
        | Inspect { name }
        | Move { name, .. }
        | Password { name, .. }
        | Promote { name, .. }
        | Restore { name, .. }
        | Rm { name, .. } => *name = session.volume_name(name).await?,
    }
    Ok(())
}

/// Runs `disco volume accept`. When the cluster has reported a loss of data or a missing folder,
/// this tells it that the volume's present data is as intended.
async fn accept(mut session: ClusterSession, name: &str) -> Result<Exit, Failure> {
    let error_summary = format!("cannot accept the loss of volume `{name}`");
    let status = session.client.status(false).await.context(&error_summary)?;

    // Pass the path of a host folder on as it is, because after a cluster restore the status may
    // not list that folder. For a volume, look up the full name. `with_backups` also finds removed
    // volumes that still have backups.
    let name = if name.starts_with('/') {
        name.to_owned()
    } else {
        with_backups(&status, &session.project()?, name)?.name.clone()
    };
    let reply = session
        .client
        .write(write_request::Op::VolumeAccept(v1::VolumeAccept { name: name.clone() }))
        .await;
    session.changed(
        &reply.context(&error_summary)?,
        format!("volume {name} counts as complete, as it is now"),
    )
}

/// Runs `disco volume create`. As in Docker, it succeeds if the volume exists already.
async fn create(
    mut session: ClusterSession,
    name: &str,
    node: Option<&str>,
) -> Result<Exit, Failure> {
    let error_summary = format!("cannot create volume `{name}`");
    let status = session.client.status(false).await.context(&error_summary)?;
    let name = session.project()?.volume_name(name);
    if status.volumes.iter().any(|volume| volume.name == name) {
        return session
            .changed(&v1::WriteReply::default(), format!("volume {name} exists already"));
    }
    let node = match node {
        Some(node) => backup::node_named(&status, node)?.id.clone(),
        None => String::new(),
    };
    let op = write_request::Op::VolumeCreate(v1::VolumeCreate { name: name.clone(), node });
    let reply = session.client.write(op).await.context(&error_summary)?;
    session.changed(&reply, format!("volume {name} is created, and empty"))
}

async fn list(mut session: ClusterSession, stale: bool) -> Result<Exit, Failure> {
    let status = session.client.status(stale).await.context("cannot list the volumes")?;
    session.remember(&status).await;
    if session.out.json {
        session.out.document(
            &status.volumes.iter().chain(&status.given_up_volumes).map(json::volume).collect(),
        )?;
    } else {
        session.out.data(screen::table(&status, now_ms(), session.out.paint))?;
    }
    Ok(Exit::Done)
}

/// Runs `disco volume inspect`: prints the details of a volume, which may be in the trash, with the
/// size that its node measures.
async fn inspect(mut session: ClusterSession, name: &str) -> Result<Exit, Failure> {
    let error_summary = format!("cannot inspect volume `{name}`");
    let status = session.client.status(false).await.context(&error_summary)?;
    let project = session.project()?;
    let volume = find(&status.volumes, &project, name)
        .or_else(|| find_trashed(&status.given_up_volumes, &project, name));
    let volume = volume.ok_or_else(|| unknown(&status, name))?;
    // A volume whose name begins with `/` is a folder of the node's machine (a bind mount). The
    // cluster does not manage such folders, so it does not measure their data. Nor can it measure a
    // volume whose disk or mirror is not ready (`is_usable`).
    let data = if volume.name.starts_with('/') || !screen::is_usable(volume) {
        None
    } else {
        Some(look(&mut session, volume).await.context(&error_summary)?)
    };
    if session.out.json {
        let mut document = json::volume(volume);
        if let Some(data) = &data {
            document["path"] = data.path.as_str().into();
            document["bytes"] = data.bytes.into();
            document["files"] = data.files.into();
        }
        session.out.document(&document)?;
    } else {
        session.out.data(screen::details(volume, data.as_ref(), &status, now_ms()))?;
    }
    Ok(Exit::Done)
}

/// Prints the password of each repository that holds backups of the volume `name`. With `saved`,
/// also records in the cluster that the user has stored the passwords.
async fn password(mut session: ClusterSession, name: &str, saved: bool) -> Result<Exit, Failure> {
    let error_summary = format!("cannot show the password of the backups of volume `{name}`");
    let status = session.client.status(false).await.context(&error_summary)?;
    let volume = with_backups(&status, &session.project()?, name)?;
    if volume.copies.is_empty() {
        return Err(Failure::negative(error_summary).because("it has no backups"));
    }

    let mut passwords = Vec::new();
    // Each entry of `copies` describes one backup repository, and `repository` is its number.
    for backups in &volume.copies {
        let request = v1::VolumeAsk {
            name: volume.name.clone(),
            number: backups.repository,
            work: "password".into(),
            ..Default::default()
        };
        // There is nothing to send, but dropping the sender would end the request.
        let (_sender, inputs) = async_channel::bounded(1);
        let mut replies = session.client.volume(request, inputs).await.context(&error_summary)?;
        match replies.message().await {
            Ok(Some(v1::VolumeOutput { output: Some(Output::Piece(password)) })) => {
                passwords.push((backups, String::from_utf8_lossy(&password).into_owned()));
            }
            Ok(_) => return Err(Failure::negative(error_summary)),
            Err(status) => return Err(Failure::negative(error_summary).because_of(&status)),
        }
    }

    if saved {
        // This write needs only a volume's name, so it reuses the message type `VolumeAccept`.
        let op =
            write_request::Op::VolumePasswordSaved(v1::VolumeAccept { name: volume.name.clone() });
        session.client.write(op).await.context("cannot record that the password is saved")?;
    }

    if session.out.json {
        let to_json = |(backups, password): &(&v1::VolumeCopies, String)| {
            let [node, bucket, folder] = [&backups.node, &backups.bucket, &backups.folder]
                .map(|text| Some(text).filter(|text| !text.is_empty()));
            serde_json::json!({ "node": node, "bucket": bucket, "folder": folder, "repository": backups.repository, "password": password })
        };
        session.out.document(&passwords.iter().map(to_json).collect())?;
    } else {
        let to_line = |(repository, password): &(&v1::VolumeCopies, String)| {
            format!("{password}  {}\n", repository_location(repository, &status))
        };
        session.out.data(passwords.iter().map(to_line).collect::<String>())?;
    }
    Ok(Exit::Done)
}

/// Says where a backup repository is stored.
fn repository_location(repository: &v1::VolumeCopies, status: &v1::Status) -> String {
    let v1::VolumeCopies { bucket, folder, node, repository: number, .. } = repository;
    if !bucket.is_empty() {
        return bucket.clone();
    }
    if node.is_empty() {
        return folder.clone();
    }
    let node = name_of(node, &status.nodes);
    // Without a configured folder, the node keeps the repository in its own data folder.
    if folder.is_empty() {
        format!("copies/{number} on {node}")
    } else {
        format!("{folder} on {node}")
    }
}

/// Asks the volume's node for the path, the size and the file count of the volume's data.
pub async fn look(
    session: &mut ClusterSession,
    volume: &v1::Volume,
) -> Result<v1::VolumeData, Failure> {
    let request = v1::VolumeAsk {
        name: volume.name.clone(),
        number: volume.number,
        work: "look".into(),
        ..Default::default()
    };
    // The request stays open until `_input` is dropped.
    let (_input, inputs) = async_channel::bounded(1);
    let error_summary = "its node does not report the size of the data";
    let mut replies = session.client.volume(request, inputs).await.context(error_summary)?;
    match replies.message().await {
        Ok(Some(v1::VolumeOutput { output: Some(Output::Data(data)) })) => Ok(data),
        Ok(_) => Err(Failure::negative(error_summary)),
        Err(status) => Err(Failure::negative(error_summary).because_of(&status)),
    }
}

/// Runs `disco volume rm`, after asking unless `yes` is set. Normally this puts the volume into the
/// trash, from which it can be restored for 7 days.
///
/// For `NAME.NUMBER`, a volume that is already in the trash, it deletes the data at once. For the
/// former name of a renamed volume, it lets services that still use that name begin with an empty
/// volume.
async fn remove(mut session: ClusterSession, name: &str, yes: bool) -> Result<Exit, Failure> {
    let error_summary = format!("cannot remove volume `{name}`");
    let status = session.client.status(false).await.context(&error_summary)?;
    let project = session.project()?;

    // If no current volume has the name, it may be a former name, or that of a volume in the trash.
    let Some(volume) = find(&status.volumes, &project, name) else {
        let full_name = project.volume_name(name);
        if let Some(renamed) =
            status.volumes.iter().find(|volume| volume.former_names.contains(&full_name))
        {
            if !ask(
                session.out,
                yes,
                &format!(
                    "{full_name} was renamed to {}, which stays. Let {full_name} begin empty?",
                    renamed.name
                ),
            )
            .await?
            {
                return Err(Failure::negative("nothing was changed"));
            }
            let reply = move_to_trash(
                &mut session,
                &v1::Volume { name: full_name.clone(), ..Default::default() },
            )
            .await
            .context(&error_summary)?;
            return session
                .changed(&reply, format!("services that use {full_name} get an empty volume"));
        }
        let volume = find_trashed(&status.given_up_volumes, &project, name)
            .filter(|trashed| name.ends_with(&format!(".{}", trashed.number)));
        return delete(session, volume.ok_or_else(|| unknown(&status, name))?, &status, yes).await;
    };

    // The cluster never deletes a bind-mounted folder.
    let is_bind_mount = volume.name.starts_with('/');
    // After `disco restore`, a volume has no data until it is filled from a backup. Until then, the
    // volume refers to a node of the old cluster, and the status does not list that node.
    let has_data = volume.disk.is_some() || status.nodes.iter().any(|node| node.id == volume.node);
    let consequence = match (is_bind_mount, has_data) {
        (true, _) => "The folder stays",
        _ if volume.disk.is_some() => "Its disk costs money for 7 more days, and is then deleted",
        (false, true) => "Its data is deleted after 7 days",
        (false, false) if volume.kept_ms > 0 => "No node has its data",
        (false, false) => "The cluster forgets its backups, and no command brings it back",
    };

    if !ask(
        session.out,
        yes,
        &format!(
            "{consequence}{}. Put {} into the trash?",
            screen::fate_of_backups(volume),
            screen::describe_for_prompt(volume, &status)
        ),
    )
    .await?
    {
        return Err(Failure::negative("nothing was removed"));
    }

    let reply = move_to_trash(&mut session, volume).await.context(&error_summary)?;
    let undo_hint = if is_bind_mount || !has_data {
        String::new()
    } else {
        format!(
            "; `disco volume restore {}` brings it back",
            shell::word(&screen::numbered(volume))
        )
    };
    session.changed(&reply, format!("volume {} is removed{undo_hint}", volume.name))
}

/// Deletes the data of a volume that is already in the trash, after asking unless `yes` is set.
async fn delete(
    mut session: ClusterSession,
    volume: &v1::Volume,
    status: &v1::Status,
    yes: bool,
) -> Result<Exit, Failure> {
    let name = screen::numbered(volume);
    let question = format!(
        "Delete the data of {name} on {} now? Nothing brings it back.",
        screen::place_of(volume, status)
    );
    if !ask(session.out, yes, &question).await? {
        return Err(Failure::negative("nothing was deleted"));
    }
    let op = write_request::Op::VolumeDelete(v1::VolumeDelete { number: volume.number });
    let reply = session
        .client
        .write(op)
        .await
        .with_context(|| format!("cannot delete the data of {name}"))?;
    session.changed(&reply, format!("the data of {name} is deleted"))
}

/// Runs `disco volume restore`: brings the volume `name` back from the trash if it is there, and
/// otherwise restores it from a backup.
async fn restore(
    mut session: ClusterSession,
    name: &str,
    target: RestoreTarget<'_>,
) -> Result<Exit, Failure> {
    let error_summary = format!("cannot bring volume `{name}` back");
    let status = session.client.status(false).await.context(&error_summary)?;
    let project = session.project()?;

    // Skip the trash if the user has given a target node, a new name, or a time or snapshot id
    // (`names_backup`). Those options apply only to backups.
    let asks_for_backup = target.to.is_some() || target.name.is_some() || target.names_backup();
    let trashed =
        if asks_for_backup { None } else { restorable_from_trash(&status, &project, name) };
    let Some(volume) = trashed else {
        // Find the volume, which may be a removed one of which only backups remain.
        let with_copies = with_backups(&status, &project, name)?;
        return backup::restore(session, with_copies, &status, target).await;
    };

    // Bring the volume back from the trash. Ask first if that displaces one of the same name.
    let yes = target.yes;
    let existing = status.volumes.iter().find(|existing| existing.name == volume.name);
    if let Some(existing) = existing {
        let question = format!(
            "There is another {}. Put it into the trash and restore the old one?",
            screen::describe_for_prompt(existing, &status)
        );
        if !ask(session.out, yes, &question).await? {
            return Err(Failure::negative("nothing was changed"));
        }
    }

    let op = write_request::Op::VolumeRestore(v1::VolumeRestore {
        number: volume.number,
        replace: existing.is_some(),
        import: None,
    });
    let reply = session.client.write(op).await.context(&error_summary)?;
    let message =
        format!("volume {} has the data of {} again", volume.name, screen::numbered(volume));
    let progress = Progress::new(session.out);
    wait_for_services_of_volume(&mut session, progress, &volume.name, &message).await?;
    session.changed(&reply, message)
}

/// Returns the volume in the trash that `disco volume restore NAME` should bring back, or `None` if
/// the command should use a backup instead.
fn restorable_from_trash<'a>(
    status: &'a v1::Status,
    project: &disco_model::projects::project::ProjectName,
    name: &str,
) -> Option<&'a v1::Volume> {
    let trash = &status.given_up_volumes;
    let trashed = find_trashed(trash, project, name)?;
    // `NAME.NUMBER` explicitly selects one volume in the trash.
    if name.ends_with(&format!(".{}", trashed.number)) {
        return Some(trashed);
    }
    let is_being_deleted = trashed.ending;
    if is_being_deleted {
        return None;
    }

    // `disco status` recommends this command for a volume on a lost node. The user then wants its
    // backup, and not older data of the same name from the trash.
    if let Some(current) = find(&status.volumes, project, name) {
        let is_node_alive =
            status.nodes.iter().any(|node| node.id == current.node && backup::is_alive(node));
        // The backup must be stored outside that node. It must also be up to date in one respect:
        // `of_other_data` means that the volume's data was replaced after the backup was made.
        let has_backup =
            screen::newest_off_node_backup(current).is_some_and(|backups| !backups.of_other_data);
        if !is_node_alive && has_backup {
            return None;
        }
    }
    Some(trashed)
}

/// Runs `disco volume restore --from`: replaces the data of the volume `name` with the files of
/// `from`, on the node `to` if given. Asks before replacing an existing volume, unless `yes` is
/// set.
async fn refill(
    mut session: ClusterSession,
    name: &str,
    from: &str,
    to: Option<&str>,
    yes: bool,
) -> Result<Exit, Failure> {
    let error_summary = format!("cannot restore volume `{name}` from {from}");

    // A restic repository holds encrypted backups, not the files themselves.
    if ["config", "keys", "snapshots", "index"]
        .iter()
        .all(|part| Path::new(from).join(part).exists())
    {
        let hint = format!(
            "`restic -r {from} restore latest --target saved` unpacks it; then use `--from \
             saved/data`"
        );
        return Err(Failure::negative(error_summary)
            .because("this folder is a restic repository")
            .hint(hint));
    }

    let status = session.client.status(false).await.context(&error_summary)?;
    let existing = find(&status.volumes, &session.project()?, name);
    // The source `ebs:ID` is an AWS disk, so the new volume probably needs such a disk too. Only
    // `disco apply` can arrange that, from the option `disk` in cluster.js. So refuse to create the
    // volume here, and explain how to deploy the project first.
    if existing.is_none() && from.starts_with(EBS) {
        let hint = format!(
            "push your images and set your secrets, run `disco apply`, and then repeat this \
             command; if the volume still does not exist after `disco apply`, run `disco volume \
             import {} {}`",
            shell::word(&name),
            shell::word(&from)
        );
        return Err(Failure::negative(error_summary)
            .because("the cluster has no such volume yet, so the data might not get a disk")
            .hint(hint));
    }
    if let Some(existing) = existing {
        // `kept_ms` is how long the volume's backups are retained after its data is deleted.
        let backups_outlive_data = existing.kept_ms > 0;
        let deleted =
            if backups_outlive_data { "Its data is" } else { "Its data and its backups are" };
        let question = format!(
            "Replace {} with {from}? {deleted} deleted after 7 days.",
            screen::describe_for_prompt(existing, &status)
        );
        if !ask(session.out, yes, &question).await? {
            return Err(Failure::negative("nothing was changed"));
        }
    }

    // By default, keep the volume on its current node if that node is up.
    let current_node = existing
        .map(|volume| volume.node.as_str())
        .filter(|id| status.nodes.iter().any(|node| node.id == *id && backup::is_alive(node)));
    // The last argument allows replacing the existing volume.
    import::run(session, name, from, to.or(current_node), existing.is_some()).await
}

/// Runs `disco volume rename`. Unless `yes` is set, it asks for confirmation in two cases:
///
/// - Services use the old name, and so cannot run until the new name is applied.
/// - Another volume has the new name, and so goes into the trash.
async fn rename(
    mut session: ClusterSession,
    name: &str,
    to: &str,
    yes: bool,
) -> Result<Exit, Failure> {
    let error_summary = format!("cannot rename volume `{name}`");
    let status = session.client.status(false).await.context(&error_summary)?;
    let project = session.project()?;
    let volume = find(&status.volumes, &project, name).ok_or_else(|| unknown(&status, name))?;
    let displaced =
        find(&status.volumes, &project, to).filter(|displaced| displaced.number != volume.number);

    let outage_notice = (!volume.used_by.is_empty())
        .then(|| format!("{} cannot run until you apply the new name", volume.used_by.join(", ")));
    let displacement_notice = displaced.map(|displaced| {
        format!(
            "{} goes into the trash, its data is deleted after 7 days, and its backups stay with \
             the name",
            screen::describe_for_prompt(displaced, &status)
        )
    });
    let effects: Vec<String> =
        displacement_notice.into_iter().chain(outage_notice.clone()).collect();
    if !effects.is_empty()
        && !ask(session.out, yes, &format!("Rename {name} to {to}? Then {}.", effects.join("; ")))
            .await?
    {
        return Err(Failure::negative("nothing was changed"));
    }

    let rename = v1::VolumeRename {
        name: volume.name.clone(),
        to: project.volume_name(to),
        replace: displaced.is_some(),
    };
    let reply = session
        .client
        .write(write_request::Op::VolumeRename(rename))
        .await
        .context(&error_summary)?;

    let trash_notice = displaced.map(|displaced| {
        format!(
            "the volume that had this name stays in the trash as {} for 7 days",
            screen::numbered(displaced)
        )
    });
    let message_parts: Vec<String> = [format!("volume {name} is renamed to {to}")]
        .into_iter()
        .chain(trash_notice)
        .chain(outage_notice)
        .collect();
    session.changed(&reply, message_parts.join("; "))
}

/// Runs `disco volume forget`: deletes a volume's older backup repositories before their `keep`
/// period has expired. For a removed volume, it deletes all of them. Asks first, unless `yes` is
/// set.
async fn forget(mut session: ClusterSession, name: &str, yes: bool) -> Result<Exit, Failure> {
    let error_summary = format!("cannot delete backups of volume `{name}`");
    let status = session.client.status(false).await.context(&error_summary)?;

    // Make a new backup first, to verify the repository that will remain. A failure is tolerated,
    // because the cause may be the full disk that this command is meant to fix.
    let has_older = find(&status.volumes, &session.project()?, name)
        .is_some_and(|volume| volume.copies.len() > 1);
    let failure =
        if has_older { backup::make(&mut session, name, None, false).await.err() } else { None };
    let caveat = failure
        .map(|error| {
            format!("The backups that stay could NOT be checked ({}). ", error.in_one_line())
        })
        .unwrap_or_default();

    let status = session.client.status(false).await.context(&error_summary)?;
    let volume = with_backups(&status, &session.project()?, name)?;
    let is_removed = volume.node.is_empty();

    // A backup can replace older ones only if it is outside the nodes, as in a bucket, or on a node
    // that is alive. One on the volume's own disk does not make up for one elsewhere.
    let is_safe = |backups: &v1::VolumeCopies| {
        backups.node.is_empty()
            || ((!screen::is_on_own_disk(volume, backups)
                || screen::newest_off_node_backup(volume).is_none())
                && status
                    .nodes
                    .iter()
                    .any(|node| node.id == backups.node && backup::is_alive(node)))
    };
    let intact = volume
        .copies
        .iter()
        .filter(|backups| !backups.damaged && !backups.of_other_data && is_safe(backups));

    // Delete only repositories that are older than an intact backup. If the volume has lost data,
    // that must be the backup that still has the data, which was made at `held_ms`. Empty
    // repositories (`at_ms` is 0) and those with a pending backup (`due`) stay.
    let is_held = screen::backup_before_data_loss(volume).is_some();
    let intact_ms =
        intact.map(|backups| if is_held { backups.held_ms } else { backups.at_ms }).max();
    let before_ms = if is_removed { u64::MAX } else { intact_ms.unwrap_or(0) };
    let deletable: Vec<_> = volume
        .copies
        .iter()
        .filter(|backups| (1..before_ms).contains(&backups.at_ms) && !backups.due)
        .collect();
    let Some(newest_ms) = deletable.iter().map(|backups| backups.at_ms).max() else {
        let hint = "its oldest backups are deleted when their node is low on disk space; a \
                    shorter `keep` in `cluster.backups()` deletes them at the next backup";
        return Err(Failure::negative(error_summary)
            .because("it has no backup repository older than the one with its newest intact backup")
            .hint(hint));
    };

    let description = match is_removed {
        true => format!("ALL backups of the removed volume {}", volume.name),
        false => {
            format!(
                "the backups of volume {} in earlier repositories, which are {} old or older",
                volume.name,
                age(now_ms(), newest_ms)
            )
        }
    };
    if !ask(session.out, yes, &format!("{caveat}Delete {description}? Nothing brings them back."))
        .await?
    {
        return Err(Failure::negative("nothing was deleted"));
    }

    let deletions = deletable.iter().map(|backups| {
        write_request::Op::VolumeDelete(v1::VolumeDelete { number: backups.repository })
    });
    let reply = session.client.write_all(deletions.collect()).await.context(&error_summary)?;
    session.changed(&reply, format!("deleting {description}"))
}

/// Runs `disco volume move`: moves the volume `name` to the node `to`, and waits until its services
/// run there. Checks and asks first, unless the volume is already there or on its way.
async fn relocate(
    mut session: ClusterSession,
    name: &str,
    to: &str,
    yes: bool,
) -> Result<Exit, Failure> {
    let error_summary = format!("cannot move volume `{name}`");
    let status = super::ties::fresh_status(&mut session.client).await.context(&error_summary)?;
    let volume =
        find(&status.volumes, &session.project()?, name).ok_or_else(|| unknown(&status, name))?;
    let name = &volume.name;
    let to = backup::node_named(&status, to)?;
    let question = format!(
        "Move {} to {}? Its services {} the data is there.",
        screen::describe_for_prompt(volume, &status),
        to.name,
        if has_mirror(volume) { "restart when" } else { "stop until" }
    );
    if to.id != volume.node && to.id != volume.moves_to {
        super::ties::check_move(&mut session.client, &status, volume, to).await?;
        if !ask(session.out, yes, &question).await? {
            return Err(Failure::negative("nothing was moved"));
        }
    }
    let progress = Progress::new(session.out);
    let (reply, message) = move_to(&mut session, name, to).await?;
    wait_for_services_of_volume(&mut session, progress, name, &message).await?;
    session.changed(&reply, message)
}

/// Moves the volume with this full name to a node, and waits until it has arrived. Returns the
/// reply and the message to print.
pub(in crate::commands) async fn move_to(
    session: &mut ClusterSession,
    name: &str,
    to: &v1::Node,
) -> Result<(v1::WriteReply, String), Failure> {
    let error_summary = format!("cannot move volume `{}`", session.project()?.short_name(name));
    let op =
        write_request::Op::VolumeMove(v1::VolumeMove { name: name.into(), node: to.id.clone() });
    let reply = session.client.write(op).await.context(&error_summary)?;

    let mut watch = StatusWatch::default();
    let progress = Progress::new(session.out);

    // A mirrored volume can move only once its mirror is in sync.
    let is_mirrored_move =
        |listed: &v1::Volume| listed.name == name && listed.node != to.id && has_mirror(listed);
    mirrors::until_in_step(&mut session.client, is_mirrored_move, |message| progress.line(message))
        .await?;
    let in_step_at = Instant::now();

    let mut last_printed = String::new();
    let meter = ProgressBar::default().unless(session.out.json);
    loop {
        let status = watch.next(&mut session.client).await;
        let status = status.map_err(|e| {
            e.failure("cannot follow the move")
                .hint("the cluster continues it; `disco volume ls` shows it")
        })?;
        let volume = status
            .volumes
            .iter()
            .find(|volume| volume.name == *name)
            .ok_or_else(|| unknown(status, name))?;

        if volume.node == to.id && screen::is_usable(volume) {
            return Ok((reply, format!("volume {name} is on {}", to.name)));
        }

        // The move has failed if the cluster no longer pursues it. A mirrored volume that has
        // arrived may just not be usable yet.
        if volume.moves_to != to.id && (volume.node != to.id || volume.mirror.is_none()) {
            return Err(Failure::negative(error_summary)
                .because(screen::why_not_moved(status, name))
                .hint(format!("the volume stays on {}", screen::node_of(volume, status))));
        }

        // Stop waiting if the disk or the mirror is stuck: the user may have to act, and the
        // problem's text says how.
        let is_stuck = has_mirror(volume) && in_step_at.elapsed() > mirrors::STILL_MAX;
        let stuck = is_stuck.then(|| status.problems.join("; "));
        if let Some(problem) = screen::disk_problem(status, name).cloned().or(stuck) {
            return Err(Failure::negative(format!("volume `{name}` has not moved yet"))
                .because(problem)
                .hint("the cluster continues the move"));
        }

        let step = screen::moves(volume, status);
        if std::mem::replace(&mut last_printed, step.clone()) != step {
            progress.line(format!("{name} {step}"));
        }
        screen::show_progress(&meter, status, "moving", &[name]);
    }
}

/// Puts a volume into the trash, even if services use it. Call this only after the user has agreed.
async fn move_to_trash(
    session: &mut ClusterSession,
    volume: &v1::Volume,
) -> Result<v1::WriteReply, CallError> {
    let op =
        write_request::Op::VolumeRemove(v1::VolumeRemove { name: volume.name.clone(), used: true });
    session.client.write(op).await
}
