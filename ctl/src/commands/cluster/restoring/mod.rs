//! The last part of `disco restore`, after the new cluster has received the backup's state: copies
//! the data into the volumes, waits for the services, and reports what could not be restored.
//!
//! The cluster tracks the volumes, host paths and images that are still missing, and holds back the
//! services that need them. A *drill* (`--drill`) is a trial restore, which only tests the backups.

pub(super) mod drill;
pub(in crate::commands) mod missing;
mod volumes;

use super::bootstrap;
use crate::{
    cluster::{client::Client, rollout},
    commands::fleet_key,
    project::{Project, disks, ports},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        progress::Progress,
        text::{counted, plain},
    },
};
use disco_core::logic::state::State;
use disco_model::services::{condition::Reason, service::service_of_one_off, task_note::TaskNote};
use proto::{states::Roll, v1};

pub(super) const CANNOT: &str = "cannot finish the restore; the same command continues it";

/// Completes a restore: fills the volumes from their backups, waits for the services, and reports
/// the result. `backup_state` is the cluster's state in the backup. If `data_until_ms` is set,
/// no volume gets a later backup.
pub(super) async fn finish(
    mut project: Project,
    backup_state: &State,
    data_until_ms: Option<u64>,
) -> Result<Exit, Failure> {
    let progress = project.progress;
    let status = project.cluster_client()?.status(false).await.context(CANNOT)?;
    permit_cloud_disks(&mut project, backup_state, &status);

    let status =
        volumes::fill(project.cluster_client()?, backup_state, data_until_ms, progress).await?;
    project.save_manager_addresses(&status)?;

    // Open the services' ports in the provider's firewall.
    let provider = project.backend();
    let firewall = ports::change(provider, &project.context, status.open_ports.as_ref(), |line| {
        progress.line(line)
    });

    // Ask whether services may start without the data that has no backup.
    missing::ask_to_start_without_data(&mut project).await?;
    let started = until_started(project.cluster_client()?, backup_state, progress).await;

    // Report all failures together.
    let status = project.cluster_client()?.status(false).await.context(CANNOT)?;
    let failures = [
        missing::failure(&status),
        project.failed_step.take(),
        firewall.err(),
        started.err().map(|failure| explain_start_failure(failure, &status)),
    ];
    let failure = failures
        .into_iter()
        .flatten()
        .reduce(|combined, next| combined.because(next.in_one_line()));
    if project.drill.is_some() {
        return drill::report(&project, backup_state, &status, failure);
    }
    let outcome = match failure {
        Some(failure) => Err(failure),
        None => bootstrap::show(&mut project).await,
    };
    // This comes last, so that it is not lost among the lines about the transfers.
    volumes::warn_of_old_disks(backup_state, progress);
    if backup_state.devices().next().is_some() {
        let fleet = fleet_key::view(project.cluster_client()?).await?;
        if fleet.awaits_take_over {
            progress.line(format!(
                "nothing was restored onto the {}: to let them join with their own data, run `disco \
                 node take-over`, and point the name of their server at this cluster",
                counted(fleet.devices, "device")
            ));
        }
    }
    outcome
}

/// Lets the new nodes create the cloud disks (such as EBS volumes) that the backup's volumes need.
/// Their permissions at the provider limit the size of a disk, so this sets the limit to the
/// backup's largest disk.
fn permit_cloud_disks(project: &mut Project, backup_state: &State, status: &v1::Status) {
    // If a disk exists, this restore is being repeated. The user may have raised the limit since
    // the first run, so leave it alone.
    let mut cloud_disks = status.volumes.iter().filter_map(|volume| volume.disk.as_ref());
    let has_disk = cloud_disks.any(|disk| !disk.id.is_empty());
    let required_disks = v1::WantedDisks { largest_gib: backup_state.largest_disk(), grows: true };
    if required_disks.largest_gib > 0 && !has_disk {
        let progress = project.progress;
        disks::permit(project.backend(), &project.context, required_disks, |line| {
            progress.line(line)
        });
    }
}

/// Waits for the restored services to start, except for those that are known to be unable to, and
/// those of devices.
async fn until_started(
    client: &mut Client,
    backup_state: &State,
    progress: Progress,
) -> Result<(), Failure> {
    use Reason::{Drill, ImageMissing, NodesMissing, PathMissing, VolumeMissing};
    let status = client.status(false).await.context(CANNOT)?;
    let mut names = Vec::new();
    for service in &status.services {
        // Skip the temporary services of one-off runs, such as `disco run` creates.
        let is_one_off = service_of_one_off(&service.name).is_some();
        let record = backup_state.services.get(&service.name);
        if is_one_off
            || record.is_some_and(|it| backup_state.is_device_service(&it.name, it.spec()))
        {
            continue;
        }
        // `roll` is the state of the service's rolling update. `Stopped` means that it has failed.
        let has_update_failed = service.roll() == Roll::Stopped;
        match service.condition().cause().map(|cause| cause.reason) {
            // The service lacks something, or must not run in a trial restore.
            Some(NodesMissing | ImageMissing | VolumeMissing | PathMissing | Drill) => {}
            // The service has a problem, and its failed update will not resume. Waiting would be
            // pointless, so only warn.
            Some(_) if has_update_failed => progress.line(plain(&format!(
                "warning: the last update of {} has failed: {}",
                service.name, service.roll_problem
            ))),
            _ => names.push(service.name.clone()),
        }
    }
    // Wait until the remaining services have finished rolling out.
    rollout::until_rolled(client, &names, |message| progress.line(message)).await.map(drop)
}

/// Suggests an update if an image cannot be pulled. A backup pins each image by its digest, which
/// the registry may have deleted since.
fn explain_start_failure(failure: Failure, status: &v1::Status) -> Failure {
    let failure = failure.inside("the cluster is restored, but not all of its services run");
    let lacks_image = |task: &v1::Task| {
        task.note.as_ref().and_then(|note| TaskNote::read(&note.into()))
            == Some(TaskNote::ImageNotFetched)
    };
    match status.services.iter().find(|service| service.tasks.iter().any(lacks_image)) {
        Some(service) => failure.hint(format!(
            "if the registry no longer has that version, `disco service update {}` pulls the \
             newest one",
            service.name
        )),
        None => failure,
    }
}
