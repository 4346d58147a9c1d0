//! Finds a program that has a file below a folder open for writing. It compares inodes, because a
//! container has other paths. Only root sees the programs of other users.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// The link of a descriptor has this bit if the file is open for writing (proc_pid_fd(5)).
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
