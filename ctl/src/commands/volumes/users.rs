//! Moving a volume to another node, or restoring its data, restarts the services that use it. This
//! module lets such commands wait until those services run again.

use crate::{
    cluster::{
        mirrors,
        rollout::{self, Wait},
    },
    commands::session::ClusterSession,
    terminal::{
        message::{Failure, FailureContext as _},
        progress::Progress,
    },
};
use disco_model::{base::per_node, problem::Problem};
use proto::{states::Roll, v1};

/// Why the services of a volume restart.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    MoveOrRestore,
    /// The volume's node was lost, and the volume was restored on another node.
    Failover,
}

/// Waits until the services that use the volume run. `name` is the volume's full name, and `done`
/// describes the completed operation for error messages. `progress` has timed that operation too.
///
/// # Errors
/// One of its services does not run.
pub(super) async fn wait_for_services_of_volume(
    session: &mut ClusterSession,
    progress: Progress,
    name: &str,
    done: &str,
) -> Result<(), Failure> {
    let error_summary = format!("{done}, but not all its services run");
    let status = session.client.status(false).await.context(done)?;
    let Some(volume) = status.volumes.iter().find(|volume| volume.name == name) else {
        return Ok(());
    };

    // A service with several volumes may need another one restored before it can start. Only warn
    // about such a service, because waiting for it would be in vain.
    let mut awaited = Vec::new();
    for service in &volume.used_by {
        match other_volume_to_restore_first(&status, volume, service) {
            Some(other) => session
                .out
                .say(format!("warning: {service} waits until volume {other} is restored too")),
            None => awaited.push(service.clone()),
        }
    }

    // A service takes all its volumes along when it moves, and that moves their other users too.
    // For example, if `db` shares a second volume with `backup`, also wait for `backup`.
    let moved_volumes = status.volumes.iter().filter(|other| {
        other.node == volume.node && other.used_by.iter().any(|user| awaited.contains(user))
    });
    let their_services: Vec<&String> = moved_volumes.flat_map(|other| &other.used_by).collect();
    for service in their_services {
        if !awaited.contains(service)
            && other_volume_to_restore_first(&status, volume, service).is_none()
        {
            awaited.push(service.clone());
        }
    }

    until_running(session, progress, &status, awaited, Cause::MoveOrRestore)
        .await
        .context(&error_summary)?;

    // Warn if the volume should have a mirror on a second node, but that cannot be set up yet.
    if volume.mirror.is_some()
        && let Ok(status) = session.client.status(false).await
    {
        mirrors::warn_of_postponed(session.out, &status, |volume_name| volume_name == name);
    }
    Ok(())
}

/// Waits until `services` run after their volume was moved or restored.
pub(super) async fn until_running(
    session: &mut ClusterSession,
    progress: Progress,
    status: &v1::Status,
    mut services: Vec<String>,
    cause: Cause,
) -> Result<(), Failure> {
    let is_failover = cause == Cause::Failover;
    // `Roll::Stopped` means that a service's rolling update has failed and halted. If `status`
    // already shows that, waiting for the service is pointless, so only warn.
    let has_halted_update = |service: &&v1::Service| {
        // After a failover, the restored data may lack a recent schema migration. The cluster then
        // runs that migration again (`catching_up`) and restarts the service, so do wait for it.
        let will_start_again = is_failover && service.catching_up;
        service.roll() == Roll::Stopped && !will_start_again
    };
    for service in status.services.iter().filter(has_halted_update) {
        if let Some(index) = services.iter().position(|name| *name == service.name) {
            let name = services.remove(index);
            session.out.say(format!(
                "warning: the update of {name} has stopped, so the service may not be running; \
                 see `disco status`"
            ));
        }
    }
    // After a failover, the cluster restarts the services, which gives them new version numbers.
    // `follows_new_versions` keeps that from failing the wait.
    let wait = Wait { changed: services, follows_new_versions: is_failover, ..Wait::default() };
    let settled =
        rollout::until_settled(&mut session.client, &wait, |message| progress.line(message));
    settled.await.map(drop)
}

/// After `volume` has been restored, returns another volume that must be restored too before
/// `service` can run. There is then no point in waiting for that service yet.
fn other_volume_to_restore_first(
    status: &v1::Status,
    volume: &v1::Volume,
    service: &String,
) -> Option<String> {
    // A service needs all its volumes on one node. A volume on a cloud `disk` does not count,
    // because it is not in a node's own storage.
    let on_other_node = status.volumes.iter().find(|other| {
        other.node != volume.node
            && other.disk.is_none()
            && other.used_by.contains(service)
            && !per_node::is_per_node(&other.name)
    });
    if let Some(other) = on_other_node {
        return Some(other.name.clone());
    }

    // After a failed update, the new image may have changed the service's data. The cluster then
    // delays the rollback to the old image until the listed volumes are restored.
    let mut problems = status.problem_codes.iter().filter_map(|code| Problem::read(&code.into()));
    problems.find_map(|problem| match problem {
        Problem::RollbackWaits { service: waiting, volumes, .. } if waiting == *service => {
            volumes.into_iter().find(|other| *other != volume.name)
        }
        _ => None,
    })
}
