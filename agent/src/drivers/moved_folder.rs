//! Makes the daemon of a local instance exit if its project folder was renamed.
//!
//! The node's processes know only the old path. They would make that folder again, and start tasks
//! there on empty volumes. Tasks keep running after the daemon exits, until `disco` restarts the
//! node in the renamed folder.

#![allow(clippy::disallowed_methods, reason = "asks only /proc, unless the data dir was moved")]

use std::{
    fs::{self, File},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    sync::OnceLock,
};

static DATA_DIR: OnceLock<(File, PathBuf)> = OnceLock::new();

/// Remembers the data dir's location for `exit_if_moved`. `data_dir` must contain no symbolic
/// links.
pub(crate) fn watch(data_dir: &Path) {
    if let Ok(open) = File::open(data_dir) {
        DATA_DIR.get_or_init(|| (open, data_dir.to_owned()));
    }
}

/// Exits the process if the data dir has been moved. Call this before work that creates folders.
/// The process exits without cleanup, because a graceful shutdown would write to the old path too.
pub(crate) fn exit_if_moved() {
    // The kernel shows the current path of an open folder. A deleted folder also shows another
    // path, but only a moved one still has its `lock` file there.
    if let Some((folder, original_path)) = DATA_DIR.get()
        && let Ok(path) = fs::read_link(format!("/proc/self/fd/{}", folder.as_raw_fd()))
        && path != *original_path
        && path.join("lock").exists()
    {
        log::error!(
            "the data dir was moved to {}, so discod exits: run `disco up` in the moved project \
             folder to start the node again",
            path.display()
        );
        std::process::exit(2);
    }
}
