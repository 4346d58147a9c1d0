//! Prevents a task from starting after a reboot if its bind-mounted folder has become empty, for
//! example because a disk is not mounted.
//!
//! Between two boots, a person who deletes such a folder means it, and the task starts as with
//! Docker.

use crate::record::TaskFile;
use disco_model::{base::codec, services::container::contains};
use disco_os::{disk, process};
use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// A boot may empty these.
const TEMPORARY: [&str; 2] = ["/tmp", "/var/tmp"];

/// The boot of a task's last start, and the inode that each path had then.
type RecordedInodes = (String, BTreeMap<String, u64>);

pub(in crate::container) struct HostFolders {
    file: PathBuf,
    boot: String,
    paths: Vec<String>,
}

impl HostFolders {
    /// `None`: the task has none. `folder`: its own.
    pub(in crate::container) fn of(task: &TaskFile, folder: &Path) -> Option<HostFolders> {
        let lasts = |path: &&str| !TEMPORARY.iter().any(|temporary| contains(temporary, path));
        let paths = Vec::from_iter(
            task.order.spec.host_paths().map(|(path, _)| path).filter(lasts).map(str::to_owned),
        );
        (!paths.is_empty()).then(|| HostFolders {
            file: folder.join("host-paths"),
            boot: task.boot.clone(),
            paths,
        })
    }

    fn last_seen(&self) -> Option<RecordedInodes> {
        codec::decode(&fs::read(&self.file).ok()?).ok()
    }

    /// Returns a path that is missing since the boot, or has become another, empty folder.
    pub(in crate::container) fn replaced(&self) -> Option<String> {
        let (_, inodes) = self.last_seen().filter(|(boot, _)| *boot != self.boot)?;
        let is_replaced = |(path, inode): &(String, u64)| {
            disk::is_filled(path.as_ref()).is_ok_and(|is_filled| !is_filled)
                && fs::metadata(path).ok().is_none_or(|now| now.ino() != *inode)
        };
        inodes.into_iter().find(is_replaced).map(|(path, _)| path)
    }

    /// Call it when the task has started. If this fails, the task is only not guarded.
    pub(in crate::container) fn remember(&self) {
        let is_in_memory = |path: &str| {
            rustix::fs::statfs(path)
                .is_ok_and(|disk| disk.f_type as u64 == libc::TMPFS_MAGIC as u64)
        };
        let on_disk = self.paths.iter().filter(|path| !is_in_memory(path));
        let seen = (
            self.boot.clone(),
            on_disk
                .filter_map(|path| Some((path.clone(), fs::metadata(path).ok()?.ino())))
                .collect(),
        );
        if self.last_seen().as_ref() != Some(&seen) {
            let _ = process::replace(&self.file, &codec::encode(&seen), 0o600)
                .and_then(|()| process::sync_folder_of(&self.file));
        }
    }
}
