//! Finds a program that is writing to a file in the folder that `disco volume import` is about to
//! copy. It compares inodes, because a container sees the files under other paths. Only root sees
//! the programs of other users.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// The permission bit that a link in `/proc/PID/fd` has if its file is open for writing
/// (proc_pid_fd(5)).
const WRITES: u32 = 0o200;

/// Returns a process that has a file under `folder` open for writing, like `postgres (process 12)`.
pub fn find(folder: &Path) -> Option<String> {
    // Collect all files that any process has open for writing.
    let mut writer_by_inode = BTreeMap::new();
    for process in entries(Path::new("/proc")) {
        for link in entries(&process.join("fd")) {
            if fs::symlink_metadata(&link).is_ok_and(|link| link.mode() & WRITES != 0)
                && let Ok(file) = fs::metadata(&link)
            {
                writer_by_inode.insert((file.dev(), file.ino()), process.clone());
            }
        }
    }
    // Walk the folder, without following symbolic links, and stop at the first of those files.
    let mut pending: Vec<PathBuf> = entries(folder).collect();
    while let Some(path) = pending.pop() {
        let Ok(file) = fs::symlink_metadata(&path) else { continue };
        if let Some(process) = writer_by_inode.get(&(file.dev(), file.ino())) {
            let program = fs::read_to_string(process.join("comm")).unwrap_or_default();
            return Some(format!(
                "{} (process {})",
                program.trim(),
                process.file_name()?.display()
            ));
        }
        if file.is_dir() {
            pending.extend(entries(&path));
        }
    }
    None
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}
