//! `disco down`: removes services, and says what becomes of their data.

use crate::commands::projects::selection;
use crate::{
    commands::{cluster::restoring::missing::lacks_data, session::ClusterSession},
    folder::modules::Modules,
    render::volumes,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        names::{joined, shown},
        out::Out,
        prompt::ask,
    },
};
use disco_model::{
    base::{per_node, shell},
    projects::project::ProjectName,
};
use proto::v1::{self, project_write::Change, write_request::Op};
use std::time::Duration;

/// Runs `disco down`: removes the services in `service_args`, or all of the project's, and waits
/// until their tasks have stopped. With `with_volumes` (`-v`), the volumes that Compose would
/// delete go to the trash, unless a remaining service uses them.
///
/// It asks first if data would be lost, or if a service does not come from this folder's Compose
/// files. With `must_ask`, it asks before removing any service. `yes` answers the question.
pub async fn run(
    mut session: ClusterSession,
    service_args: &[String],
    with_volumes: bool,
    timeout: Option<Duration>,
    yes: bool,
    must_ask: bool,
) -> Result<Exit, Failure> {
    let project = session.project()?;
    let folder_modules = session.declared();
    let out = session.out;
    if with_volumes {
        // Only the Compose files say which volumes to remove, so fail if they cannot be read.
        Modules::outline(&session.context)?;
    }

    let status = selection::status_including_detached_runs(&mut session, service_args, false).await.map_err(|failure| {
        let advice = "`disco service ls` lists the services; for the volumes of a removed one, use \
                   `disco volume ls` and `disco volume rm`";
        if with_volumes && failure.is_not_found() { failure.hint(advice) } else { failure }
    })?;
    let names = selection::names(&status);

    // Decide which volumes go to the trash and which stay.
    let is_concerned = |volume: &&v1::Volume| {
        volume.used_by.iter().any(|user| names.contains(user))
            || service_args.is_empty()
                && !volume.name.starts_with('/')
                && project.owns(&volume.name)
    };

    // `--yes` alone does not discard a volume whose data a restore has yet to bring back.
    let awaits_restore = |volume: &v1::Volume| yes && lacks_data(&status, &volume.name);
    let goes_to_trash = |volume: &&v1::Volume| {
        with_volumes
            && !awaits_restore(volume)
            && volume.used_by.iter().all(|user| names.contains(user))
            && (is_private(
                &folder_modules,
                &project.short_name(per_node::declared_name(&volume.name)),
            ) || stands_for_private(&folder_modules, &project, volume))
    };
    let (trashed, retained): (Vec<_>, Vec<_>) =
        status.volumes.iter().filter(is_concerned).partition(goes_to_trash);

    let risks = risks_of_removal(&status, &project, &folder_modules, &trashed);
    if !trashed.is_empty() {
        crate::commands::projects::from_docker::warn_of_older_data(&mut session).await;
    }

    confirm_removal(out, &status, &names, &risks, yes, must_ask).await?;

    let mut writes = selection::timeout_writes(&status, timeout);
    writes.extend(selection::writes(&names, Change::ServicesRemove));
    writes.extend(trashed.iter().map(|volume| {
        Op::VolumeRemove(v1::VolumeRemove { name: volume.name.clone(), used: false })
    }));
    let result = session.client.write_all(writes).await;
    let reply = result.context("cannot remove the services")?;

    // Wait for the tasks to stop, including those that an interrupted earlier `down` has left
    // stopping.
    let is_selected =
        |name: &String| names.contains(name) || service_args.is_empty() && project.owns(name);
    selection::until_ended(&mut session, &status, |status| {
        selection::ending_tasks(status, is_selected)
    })
    .await?;

    report_removed(out, &names, &trashed);
    report_retained(out, &status, retained, with_volumes);
    session.changed(&reply, "the cluster keeps running: `disco up` starts the services again")
}

/// Returns the reasons to ask the user before `disco down` removes the services in `status`.
/// `trashed` are the volumes that the command is about to move to the trash.
fn risks_of_removal(
    status: &v1::Status,
    project: &ProjectName,
    folder_modules: &Modules,
    trashed: &[&v1::Volume],
) -> Vec<String> {
    let non_compose_services = status
        .services
        .iter()
        .filter(|service| !folder_modules.is_of_stack(project, service))
        .map(|service| shown(&service.name));
    let mut risks: Vec<String> = non_compose_services
        .map(|name| format!("{name} does not come from a Compose file of this folder"))
        .collect();
    // `own_data` lists the paths at which a service keeps data outside of any volume.
    for service in status
        .services
        .iter()
        .filter(|service| !service.own_data.is_empty() && !service.tasks.is_empty())
    {
        risks.push(format!(
            "what {} has written to {} is LOST; `disco stop` keeps it",
            shown(&service.name),
            service.own_data.join(" and ")
        ));
    }
    risks.extend(trashed.iter().map(|volume| {
        format!(
            "{} goes into the trash: its data is deleted after 7 days{}",
            volumes::describe_for_prompt(volume, status),
            volumes::fate_of_backups(volume)
        )
    }));
    risks
}

/// Prints the `risks` of removing the services `names`, and asks the user if there are any. With
/// `must_ask`, asks before removing any service. Fails if the user declines.
async fn confirm_removal(
    out: Out,
    status: &v1::Status,
    names: &[String],
    risks: &[String],
    yes: bool,
    must_ask: bool,
) -> Result<(), Failure> {
    risks.iter().for_each(|risk| out.say(risk));
    let question = if must_ask && !names.is_empty() {
        let names = joined(names);
        Some(format!("This takes {names} offline on the cluster `{}`. Continue?", status.cluster))
    } else {
        (!risks.is_empty()).then(|| format!("Remove from cluster `{}`?", status.cluster))
    };
    if let Some(question) = question
        && !ask(out, yes, &question).await?
    {
        return Err(Failure::negative("nothing was removed"));
    }
    Ok(())
}

/// Says which services were removed, and how to bring the `trashed` volumes back.
fn report_removed(out: Out, names: &[String], trashed: &[&v1::Volume]) {
    if !names.is_empty() {
        out.say(format!("removed {}, including any files outside of volumes", joined(names)));
    }
    for volume in trashed {
        out.say(format!(
            "removed volume {}; for 7 days, `disco volume restore {}` brings it back",
            volume.name,
            shell::word(&volumes::numbered(volume))
        ));
    }
}

/// Says where each of the `retained` volumes stays. `with_volumes` is `-v`.
fn report_retained(out: Out, status: &v1::Status, retained: Vec<&v1::Volume>, with_volumes: bool) {
    for volume in retained.into_iter().filter(|volume| !volume.name.starts_with('/')) {
        let advice = if with_volumes {
            format!("; `disco volume rm {}` puts it into the trash", shell::word(&volume.name))
        } else {
            String::new()
        };
        out.say(format!(
            "volume {} stays on {}{advice}",
            volume.name,
            volumes::place_of(volume, status)
        ));
    }
}

/// Runs `disco rm`: after a confirmation, removes those of the selected services that are stopped
/// or have exited. With `stops`, it also removes running services.
pub async fn remove_stopped(
    mut session: ClusterSession,
    service_args: &[String],
    stops: bool,
    yes: bool,
) -> Result<Exit, Failure> {
    // The selection includes the one-off containers that `disco run --detach` has started.
    let allow_stale = false;
    let mut status =
        selection::status_including_detached_runs(&mut session, service_args, allow_stale).await?;

    // A scheduled job will run again, so it does not count as exited.
    let has_ended = |service: &v1::Service| {
        service.schedule.is_empty()
            && !service.tasks.is_empty()
            && service.tasks.iter().all(|task| task.has_ended())
    };
    status.services.retain(|service| stops || service.stopped || has_ended(service));
    let names: Vec<String> = selection::names(&status);
    if names.is_empty() {
        let message = "no service is stopped; `disco rm -s` also removes running ones";
        return session.changed(&v1::WriteReply::default(), message);
    }
    if !ask(session.out, yes, &format!("Remove {}?", joined(&names))).await? {
        return Err(Failure::negative("nothing was removed"));
    }
    // Let `disco down` remove them. The leading slash marks a name as complete, so that it is
    // not looked up again within this folder's project.
    let names = Vec::from_iter(names.iter().map(|name| format!("/{name}")));
    let (with_volumes, timeout, must_ask) = (false, None, false);
    run(session, &names, with_volumes, timeout, yes, must_ask).await
}

/// Returns whether a stack has taken `volume`, like `rows`, in place of its own `shop-rows`.
fn stands_for_private(declared: &Modules, project: &ProjectName, volume: &v1::Volume) -> bool {
    declared.file_scope.private_volumes.iter().any(|(prefixed, key)| {
        volume.name == project.full_name(key)
            && volume.former_names.contains(&project.full_name(prefixed))
            && !declared.file_scope.volumes.contains(key)
    })
}

/// Returns whether `docker compose down -v` would remove `volume`, which is named without the
/// project's prefix. That includes the volume for an image's `VOLUME`, which Disco names
/// `SERVICE--PATH`.
fn is_private(declared: &Modules, volume: &str) -> bool {
    declared.private_volumes.iter().any(|name| name == volume)
        || declared.stack_services.keys().any(|service| volume.starts_with(&format!("{service}--")))
}
