//! Gives a container the files of the task that it replaces (`TaskOrder::inherits_files_from`).

use super::mounts::UPPER;
use crate::{
    container::{planned_mounts::PreviousContainer, volumes::shared_files::COPIES},
    error::{RunnerError, cannot},
    record::TaskRecords,
    storage::owners,
};
use disco_model::services::{
    container::MountSource,
    task::{HandOver, TaskOrder},
};
use disco_os::user_namespace::with_all_files;
use std::{fs, io::ErrorKind};

/// Lets a restarted service keep its container's files, as `docker restart` does. Moves the
/// writable layer and the private copies of uploaded files from the newest predecessor that has
/// them into the folder of the new task `order`.
pub(crate) fn take_files(tasks: &TaskRecords, order: &TaskOrder) -> Result<(), RunnerError> {
    let task_folder = tasks.folder(order.number);
    for name in [COPIES, UPPER] {
        for (predecessor, hand_over) in &order.inherits_files_from {
            // A folder that the new task already has is left alone.
            if *hand_over == HandOver::All && !task_folder.join(name).exists() {
                move_subfolder(&tasks.folder(*predecessor), &task_folder, name)
                    .map_err(cannot("take over the files of the previous container"))?;
            }
        }
    }
    Ok(())
}

/// Moves the subfolder `name` from one task's folder into another's. Does nothing if it is missing.
fn move_subfolder(
    old_task: &std::path::Path,
    new_task: &std::path::Path,
    name: &str,
) -> std::io::Result<()> {
    let (from, to) = (old_task.join(name), new_task.join(name));
    // On a rootless node, a marker file beside the folder records its uid mapping.
    if from.exists() {
        owners::copy_marker(&from, &to)?;
    }
    // On a rootless node, the folder may belong to a container's uid. `with_all_files` runs the
    // rename in a user namespace that has access to it.
    match with_all_files(|| fs::rename(from, to)) {
        // Make the rename durable, because the old task's folder is deleted soon.
        Ok(()) => fs::File::open(new_task)?.sync_all(),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Describes the container that this task replaces, if an update has added volumes at paths where
/// that container had files. The new volumes are filled with those files, so that no data is lost.
///
/// Returns `None` if there is no such container, or if its files are gone because a runner of an
/// earlier release has stopped it.
pub(in crate::container) fn previous_container(
    tasks: &TaskRecords,
    order: &TaskOrder,
) -> Result<Option<PreviousContainer>, RunnerError> {
    let Some((number, _)) =
        order.inherits_files_from.iter().find(|(_, hand_over)| *hand_over == HandOver::Volumes)
    else {
        return Ok(None);
    };
    let folder = tasks.folder(*number);
    let task = tasks.read(*number).map_err(cannot("read the record of the previous container"))?;
    let Some((image, old_container)) =
        task.and_then(|task| task.image.zip(task.order.spec.container.clone()))
    else {
        return Ok(None);
    };
    // These are the new mounts that start with the old container's files.
    let mounts = order
        .spec
        .container
        .iter()
        .flat_map(|container| container.mounts_needing_old_files(&old_container));

    // If the old container had uploaded files at a path, note which layer they came from.
    let upload_layer = |path: &String| {
        let old_mount = old_container.mounts.iter().find(|mount| mount.path == *path)?;
        let MountSource::Local(upload) = &old_mount.source else { return None };
        Some(upload.packed?.layer.hex())
    };
    let has_writable_layer = folder.join(UPPER).exists();
    if !has_writable_layer {
        return Ok(None);
    }
    Ok(Some(PreviousContainer {
        folder: folder.to_string_lossy().into_owned(),
        layers: image.layers.iter().rev().map(|layer| layer.hex()).collect(),
        paths: mounts.map(|mount| (mount.path.clone(), upload_layer(&mount.path))).collect(),
    }))
}
