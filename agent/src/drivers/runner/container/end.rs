//! Removes what a container leaves behind: its writable files and its network rules. The kernel removes the rest.

use super::{firewall, mounts::COPIES, tables};
use crate::drivers::runner::{record::TaskFile, user_namespace};
use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::Path,
};

/// The name of a task's nftables tables.
pub fn table_of(task: &TaskFile) -> String {
    format!("disco-{}-{}", task.node, task.number().0)
}

/// Cleans up after a task whose processes have all ended. `folder`: the folder with its record. Does nothing if the task is not a
/// container, or was already cleaned up.
pub fn clean(folder: &Path, task: &mut TaskFile) {
    // Remove the interface's number from the task's record, because another container may get that number next.
    if let Some(network) = task.network.take() {
        let name = table_of(task);
        tables::remove(&name, network.link);
        firewall::forget(&name);
    }
    if task.image.is_some() {
        remove_files(folder);
    }
}

/// Removes the writable layer, and the copies of files.
pub fn remove_files(folder: &Path) {
    // overlayfs creates this folder with mode 000, so a user other than root must change the mode before deleting the folder.
    let _ = fs::set_permissions(folder.join("work/work"), Permissions::from_mode(0o700));
    for name in ["upper", "work", "root", COPIES] {
        if let Err(error) = user_namespace::delete(&folder.join(name)) {
            log::warn!("cannot delete {}: {error}", folder.join(name).display());
        }
    }
}
