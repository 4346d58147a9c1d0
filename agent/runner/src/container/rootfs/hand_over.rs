//! Gives a container the files of the task that it replaces (`TaskOrder::follows`).

use super::mounts::{COPIES, UPPER};
use crate::{
    container::planned_mounts::PreviousContainer,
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

/// After a restart of the service: moves the own files of the predecessor into the task's folder,
/// unless the task has some already.
pub(crate) fn take_files(tasks: &TaskRecords, order: &TaskOrder) -> Result<(), RunnerError> {
    let folder = tasks.folder(order.number);
    for name in [COPIES, UPPER] {
        for (before, _) in order.follows.iter().filter(|(_, what)| *what == HandOver::All) {
            if !folder.join(name).exists() {
                let [from, to] = [&tasks.folder(*before), &folder].map(|task| task.join(name));
                if from.exists() {
                    owners::copy_marker(&from, &to)
                        .map_err(cannot("take over the files of the previous container"))?;
                }
                match with_all_files(|| fs::rename(from, to)) {
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    // Sync the folder: the predecessor's is deleted soon.
                    moved => moved
                        .and_then(|()| fs::File::open(&folder)?.sync_all())
                        .map_err(cannot("take over the files of the previous container"))?,
                }
            }
        }
    }
    Ok(())
}

/// After an update that has added volumes: the container whose files belong in them. `None` if
/// there is none, or if its files are gone because a runner of an earlier release has ended it.
pub(in crate::container) fn earlier(
    tasks: &TaskRecords,
    order: &TaskOrder,
) -> Result<Option<PreviousContainer>, RunnerError> {
    let Some((number, _)) = order.follows.iter().find(|(_, what)| *what == HandOver::Volumes)
    else {
        return Ok(None);
    };
    let folder = tasks.folder(*number);
    let task = tasks.read(*number).map_err(cannot("read the record of the previous container"))?;
    let Some((image, before)) = task.and_then(|task| task.image.zip(task.order.spec.container))
    else {
        return Ok(None);
    };
    let mounts = order.spec.container.iter().flat_map(|container| container.takes_over(&before));
    let first_layer =
        |path: &String| match &before.mounts.iter().find(|mount| mount.path == *path)?.source {
            MountSource::Local(files) => Some(files.packed?.layer.hex()),
            _ => None,
        };
    Ok(folder.join(UPPER).exists().then(|| PreviousContainer {
        folder: folder.to_string_lossy().into_owned(),
        layers: image.layers.iter().rev().map(|layer| layer.hex()).collect(),
        paths: mounts.map(|mount| (mount.path.clone(), first_layer(&mount.path))).collect(),
    }))
}
