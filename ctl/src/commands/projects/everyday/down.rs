//! `disco down`: removes services, and says what becomes of their data.

use crate::commands::projects::selection;
use crate::{
    commands::{cluster::restoring::missing::lacks_data, session::ClusterSession},
    folder::modules::Modules,
    render::volumes,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        names::shown,
        prompt::ask,
    },
};
use proto::v1::{self, project_write::Change, write_request::Op};
use std::time::Duration;

/// Removes the services, and their private volumes if `with_volumes` is set. With `must_ask`, it
/// asks for confirmation even if no data is lost.
pub async fn run(
    mut session: ClusterSession,
    typed: &[String],
    with_volumes: bool,
    timeout: Option<Duration>,
    yes: bool,
    must_ask: bool,
) -> Result<Exit, Failure> {
    let project = session.project()?;
    let declared = session.declared();
    let out = session.out;
    if with_volumes {
        // Only the Compose files say which volumes are meant.
        Modules::outline(&session.context)?;
    }

    let status = selection::with_runs(&mut session, typed, false).await.map_err(|failure| {
        let way = "`disco service ls` lists the services; for the volumes of a removed one, use \
                   `disco volume ls` and `disco volume rm`";
        if with_volumes && failure.is_not_found() { failure.hint(way) } else { failure }
    })?;
    let names = selection::names(&status);

    // Decide which volumes go to the trash and which stay.
    let is_concerned = |volume: &&v1::Volume| {
        volume.used_by.iter().any(|user| names.contains(user))
            || typed.is_empty() && !volume.name.starts_with('/') && project.owns(&volume.name)
    };

    // `--yes` alone does not discard a volume whose data a restore has yet to bring back.
    let is_awaited = |volume: &v1::Volume| yes && lacks_data(&status, &volume.name);
    let goes = |volume: &&v1::Volume| {
        with_volumes
            && !is_awaited(volume)
            && volume.used_by.iter().all(|user| names.contains(user))
            && is_private(&declared, &project.short_name(&volume.name))
    };
    let (going, staying): (Vec<_>, Vec<_>) =
        status.volumes.iter().filter(is_concerned).partition(goes);

    let others = status
        .services
        .iter()
        .filter(|service| !declared.is_of_stack(&project, service))
        .map(|service| shown(&service.name));
    let mut doubts: Vec<String> = others
        .map(|name| format!("{name} does not come from a Compose file of this folder"))
        .collect();
    for service in status
        .services
        .iter()
        .filter(|service| !service.own_data.is_empty() && !service.tasks.is_empty())
    {
        doubts.push(format!(
            "what {} has written to {} is LOST; `disco stop` keeps it",
            shown(&service.name),
            service.own_data.join(" and ")
        ));
    }
    doubts.extend(going.iter().map(|volume| {
        format!(
            "{} goes into the trash: its data is deleted after 7 days{}",
            volumes::sentence(volume, &status),
            volumes::fate_of_backups(volume)
        )
    }));
    if !going.is_empty() {
        crate::commands::projects::from_docker::warn_of_older_data(&mut session).await;
    }

    doubts.iter().for_each(|doubt| out.say(doubt));
    let question = if must_ask && !names.is_empty() {
        let names = shown(&names.join(", "));
        Some(format!("This takes {names} offline on the cluster `{}`. Continue?", status.cluster))
    } else {
        (!doubts.is_empty()).then(|| format!("Remove from cluster `{}`?", status.cluster))
    };
    if let Some(question) = question
        && !ask(out, yes, &question).await?
    {
        return Err(Failure::negative("nothing was removed"));
    }

    let mut writes = selection::timeout_writes(&status, timeout)?;
    writes.extend(selection::writes(&names, Change::ServicesRemove));
    writes.extend(going.iter().map(|volume| {
        Op::VolumeRemove(v1::VolumeRemove { name: volume.name.clone(), used: false })
    }));
    let written = session.client.write_all(writes).await;
    let reply = written.context("cannot remove the services")?;

    // An earlier `down` may have been interrupted.
    let is_meant = |name: &String| names.contains(name) || typed.is_empty() && project.owns(name);
    selection::until_ended(&mut session, &status, |status| {
        selection::ending_tasks(status, is_meant)
    })
    .await?;

    if !names.is_empty() {
        out.say(format!(
            "removed {}, including any files outside of volumes",
            shown(&names.join(", "))
        ));
    }
    for volume in going {
        out.say(format!(
            "removed volume {}; for 7 days, `disco volume restore {}` brings it back",
            volume.name,
            volumes::numbered(volume)
        ));
    }
    for volume in staying.into_iter().filter(|volume| !volume.name.starts_with('/')) {
        let way = if with_volumes {
            format!("; `disco volume rm {}` puts it into the trash", volume.name)
        } else {
            String::new()
        };
        out.say(format!(
            "volume {} stays on {}{way}",
            volume.name,
            volumes::place_of(volume, &status)
        ));
    }
    session.changed(&reply, "the cluster keeps running: `disco up` starts the services again")
}

/// `disco rm`: removes stopped services. With `stops`, it also removes running services.
pub async fn remove_stopped(
    mut session: ClusterSession,
    typed: &[String],
    stops: bool,
    yes: bool,
) -> Result<Exit, Failure> {
    let mut status = selection::with_runs(&mut session, typed, false).await?;
    let has_ended = |service: &v1::Service| {
        service.schedule.is_empty()
            && !service.tasks.is_empty()
            && service.tasks.iter().all(|task| task.has_ended())
    };
    status.services.retain(|service| stops || service.stopped || has_ended(service));
    let names: Vec<String> = selection::names(&status);
    if names.is_empty() {
        return session.changed(&v1::WriteReply::default(), "no service is stopped");
    }
    if !ask(session.out, yes, &format!("Remove {}?", shown(&names.join(", ")))).await? {
        return Err(Failure::negative("nothing was removed").hint("`disco rm -f` does not ask"));
    }
    let names = Vec::from_iter(names.iter().map(|name| format!("/{name}")));
    run(session, &names, false, None, yes, false).await
}

/// Whether `docker compose down -v` would remove this volume, too. A `VOLUME` of an image is named
/// `SERVICE--PATH`.
fn is_private(declared: &Modules, volume: &str) -> bool {
    declared.private_volumes.iter().any(|name| name == volume)
        || declared.stack_services.keys().any(|service| volume.starts_with(&format!("{service}--")))
}
