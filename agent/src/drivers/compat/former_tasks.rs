//! Cleans up after an upgrade from an early release (commit 69c97c8).
//!
//! The *runner* is the process that runs a node's containers (tasks). In that release, the daemon
//! started it. Once the machine runs it as a system service instead, the old runner's tasks must be
//! stopped, and its folder deleted.

use disco_model::services::runner::VOLUMES;
use disco_os::{folder, helpers};
use disco_runner::{end_recorded, record::has_records};
use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::Duration,
};

/// How long to wait for an earlier release's tasks to end, and the pause before another attempt.
const FORMER_PATIENCE: Duration = Duration::from_secs(10);
const FORMER_AGAIN: Duration = Duration::from_secs(5);

/// Stops the tasks that an earlier release started, and deletes their files in the folder `tasks`,
/// except for volumes. In that release the daemon, not the service manager, started the runner, so
/// these tasks still run with the daemon's rights.
#[allow(clippy::disallowed_methods, reason = "deletes on a helper thread")]
pub(crate) async fn end(tasks: PathBuf) {
    // One attempt, which blocks.
    let end = move || {
        if !tasks.exists() {
            return Ok(());
        }
        if has_records(&tasks)? {
            log::info!(
                "stopping the tasks that an earlier release has started; they will restart, each \
                 service with its own user"
            );
        }
        // Stop the tasks, and wait up to `FORMER_PATIENCE` (10 s) for them to exit.
        end_recorded(&tasks, FORMER_PATIENCE)?;
        delete_except_volumes(&tasks)
    };
    // Retry after a pause until this succeeds: the tasks' new copies must not run alongside the old
    // ones.
    while let Err(error) = helpers::unblock(end.clone()).await {
        log::error!("cannot stop the tasks that an earlier release has started: {error}");
        async_io::Timer::after(FORMER_AGAIN).await;
    }
}

/// Deletes a runner's folder, except for the volumes in it. They are kept because data is deleted
/// only at the user's request.
#[allow(clippy::disallowed_methods, reason = "runs on helper threads")]
fn delete_except_volumes(runner_dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(runner_dir)? {
        let entry = entry?;
        if entry.file_name() == VOLUMES {
            log::info!(
                "keeping {}: it has data of containers that an earlier release ran",
                entry.path().display()
            );
        } else if entry.file_type()?.is_dir() {
            folder::delete(&entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    match fs::remove_dir(runner_dir) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_folder_of_a_former_runner_is_deleted_but_not_its_volumes() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let tasks = folder.path().join("tasks");
        let make = |path: &str| {
            fs::create_dir_all(tasks.join(path))
                .and_then(|()| fs::write(tasks.join(path).join("file"), "x"))
        };
        for path in ["1", "layers/ab", "volumes/c1/_/db.1"] {
            make(path).expect("the disk works");
        }
        for _ in 0..2 {
            delete_except_volumes(&tasks).expect("the disk works");
            let left: Vec<_> = fs::read_dir(&tasks)
                .expect("it is there")
                .flatten()
                .map(|entry| entry.file_name())
                .collect();
            assert!(
                left == ["volumes"] && tasks.join("volumes/c1/_/db.1/file").exists(),
                "{left:?}"
            );
        }
        make("2").and_then(|()| fs::remove_dir_all(tasks.join("volumes"))).expect("the disk works");
        delete_except_volumes(&tasks).expect("the disk works");
        assert!(!tasks.exists());
    }
}
