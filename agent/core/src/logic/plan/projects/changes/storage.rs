//! Lists, for `disco plan`, the changes to a project's backups, volume sizes and cloud disks.
//!
//! In the names of `PlannedChange`, "copies" are backups. The *first project* is the cluster's
//! main, unnamed project, whose backup destination is the default for all other projects.

use crate::logic::state::State;
use disco_model::{
    base::limits::COPY_RATE,
    projects::{
        plan_line::PlannedChange, project::ProjectName, script::Declaration,
        secret::without_arguments,
    },
    services::service::ServiceSpec,
    volumes::backup_options::{BackupDestination, BackupOptions},
};
use std::collections::BTreeSet;

/// Adds the changes to the project's backup settings, volume sizes and cloud disks.
pub(super) fn add_storage_changes(
    state: &State,
    project: &ProjectName,
    declaration: &Declaration,
    changes: &mut Vec<PlannedChange>,
) {
    let defaults = BackupOptions::default();
    let stored = state.script_of(project).and_then(|script| script.backups.as_deref());
    let before = stored.unwrap_or(&defaults);
    let after = declaration.backups.as_deref().unwrap_or(&defaults);

    // Only the first project can choose a backup bucket for the whole cluster.
    if let Some(bucket) = after.cluster_bucket()
        && project.is_first()
        && before.cluster_bucket() != Some(bucket)
    {
        changes.push(PlannedChange::BucketAdded { bucket: bucket.path.clone() });
    }
    changes.extend(backup_destination_changes(state, project, before, after));

    let with_backup_options: BTreeSet<&String> =
        before.volumes.keys().chain(after.volumes.keys()).collect();
    for name in with_backup_options {
        if before.for_volume(name) != after.for_volume(name) {
            changes.push(PlannedChange::VolumeCopiesChanged {
                volume: project.short_volume_name(name).into_owned(),
                options: describe_backup_options(declaration, name, before, after),
            });
        }
    }

    let with_size: BTreeSet<&String> = before.sizes.keys().chain(after.sizes.keys()).collect();
    for name in with_size {
        let (from, to) = (before.sizes.get(name).copied(), after.sizes.get(name).copied());
        if from != to {
            let volume = project.short_name(name).into_owned();
            let restarts = state.users_of_volume(name).next().is_some();
            changes.push(PlannedChange::VolumeResized { volume, from, to, restarts });
        }
    }

    for (name, gib) in &after.disks {
        if before.disks.get(name) != Some(gib) {
            let volume = project.short_name(name).into_owned();
            changes.push(PlannedChange::DiskDeclared { volume, gib: *gib });
        }
    }
}

/// Describes the new backup options of the volume or bind mount `name`. Warns if it will get no
/// backups despite a schedule, or loses its mirror on another node.
fn describe_backup_options(
    declaration: &Declaration,
    name: &str,
    before: &BackupOptions,
    after: &BackupOptions,
) -> String {
    let is_bind_mount = name.starts_with('/');
    let is_scheduled = after.for_volume(name).every_ms.is_some();
    // A bind mount is backed up only if it is among the `stateful_mounts`. These include a folder
    // only if a service with a single task writes to it, because replicas on several nodes would
    // each have different files.
    let mut data_paths = declaration.services.values().flat_map(ServiceSpec::stateful_mounts);
    if is_bind_mount && is_scheduled && !data_paths.any(|path| path.trim_end_matches('/') == name) {
        return "NO backups, because no service with one task writes to this folder".into();
    }

    // The command that runs before a backup may contain secrets if it comes from a Compose file, so
    // hide its arguments.
    let mut new = after.for_volume(name).clone();
    if declaration.services.values().any(ServiceSpec::is_from_compose) {
        new.pre_backup_command = without_arguments(&new.pre_backup_command);
    }
    if before.for_volume(name).mirrors > after.for_volume(name).mirrors {
        format!("{new}, NO mirror any more")
    } else {
        new.to_string()
    }
}

/// Lists the changes to where and how a project's backups are stored: the destination, the rate
/// limit, the retention and the interval of verification.
fn backup_destination_changes(
    state: &State,
    project: &ProjectName,
    before: &BackupOptions,
    after: &BackupOptions,
) -> Vec<PlannedChange> {
    let mut changes = Vec::new();
    let old_destination = state.backup_location_with_options(project, Some(before));
    let new_destination = state.backup_location_with_options(project, Some(after));
    if old_destination != new_destination
        || before.rate != after.rate
        || before.retention_ms() != after.retention_ms()
        || before.verify_ms != after.verify_ms
    {
        changes.push(new_backup_settings(new_destination, after));
    }

    // List the other projects whose default destination changes as a result.
    if project.is_first() {
        let (projects, destination) = state.inherited_location_change(Some(after));
        if !projects.is_empty() {
            let destination = destination.map(|destination| destination.to_string());
            changes.push(PlannedChange::DefaultPlaceChanged { projects, place: destination });
        }
    }
    changes
}

/// Returns the plan's entry that shows a project's new backup `destination` and `options`.
fn new_backup_settings(
    destination: Option<BackupDestination>,
    options: &BackupOptions,
) -> PlannedChange {
    let (mut bucket, mut endpoint, mut folder) = (None, None, None);
    match destination {
        Some(BackupDestination::Bucket(location)) => {
            bucket = Some(location.path);
            endpoint = Some(location.endpoint);
        }
        Some(BackupDestination::Folder(location)) => folder = Some(location),
        None => {}
    }
    PlannedChange::CopiesChanged {
        bucket,
        endpoint,
        folder,
        rate: options.rate.unwrap_or(COPY_RATE),
        kept_ms: options.retention_ms(),
        verify_ms: options.verify_ms,
    }
}
