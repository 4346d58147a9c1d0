//! Finds out whether the machine's previous boot ended with a shutdown or a power cut.
//!
//! The file `boot` in the data dir describes the boot in which the daemon last ran. A daemon that is
//! asked to stop renames the file to `boot.stopped`, which also works on a full disk. The next
//! daemon renames it back. So if a daemon finds `boot` from another boot, the machine went down
//! without warning.

use disco_model::{base::codec, cluster::node::MachineBoot};
use disco_os::{helpers, plain_file, process};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

const RUNNING: &str = "boot";
const STOPPED: &str = "boot.stopped";
const FILE_BYTES_MAX: u64 = 64;
/// A disk that hangs delays a shutdown by at most this long.
const RENAME_MAX: Duration = Duration::from_secs(1);

/// Records that the daemon runs, and returns the current boot. Returns `None` if the machine has no
/// boot id. Errors are only logged, because the node works without this record.
pub(in crate::daemon) fn note_start(data_dir: &Path) -> Option<MachineBoot> {
    let id = codec::fingerprint(process::boot().ok()?.as_bytes());
    Some(start_in_boot(data_dir, id))
}

/// Records that the daemon was asked to stop.
#[allow(clippy::disallowed_methods, reason = "renames on a helper thread")]
pub(in crate::daemon) async fn note_stop(data_dir: PathBuf) {
    let rename = move || fs::rename(data_dir.join(RUNNING), data_dir.join(STOPPED));
    if let Some(Err(error)) = proto::with_timeout(RENAME_MAX, helpers::unblock(rename)).await {
        log::warn!("cannot record this shutdown, so it may be reported as a power cut: {error}");
    }
}

/// Records that the daemon runs during the machine's boot `id`, and returns that boot. The result
/// says whether the previous boot ended with a clean shutdown, if there is a record of it. A daemon
/// that is asked to stop renames the record, which is how a shutdown differs from a power cut.
#[allow(clippy::disallowed_methods, reason = "runs before the node serves")]
fn start_in_boot(data_dir: &Path, id: u64) -> MachineBoot {
    let path = data_dir.join(RUNNING);
    let was_stopped = fs::rename(data_dir.join(STOPPED), &path).is_ok();

    let (boot, written) = match read(&path) {
        // Only the daemon has restarted. Return the same record again, because the cluster may not
        // have received it yet.
        Some(recorded) if recorded.id == id => (recorded, Ok(())),
        earlier => {
            // The machine has booted. Without a record, nothing is known about the previous boot.
            let follows_shutdown = if earlier.is_some() { Some(was_stopped) } else { None };
            let boot = MachineBoot { id, follows_shutdown };
            (boot, process::replace(&path, &codec::encode(&boot), 0o600))
        }
    };
    if let Err(error) = written.and(process::sync_folder_of(&path)) {
        log::warn!("cannot write {}: {error}", path.display());
    }
    boot
}

#[allow(clippy::disallowed_methods, reason = "runs before the node serves")]
fn read(path: &Path) -> Option<MachineBoot> {
    codec::decode(&plain_file::read(path, FILE_BYTES_MAX).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boot_follows_a_shutdown_only_if_the_last_daemon_was_asked_to_stop() {
        let folder = tempfile::tempdir().unwrap();
        let start = |id| start_in_boot(folder.path(), id).follows_shutdown;
        let stop = || smol::block_on(note_stop(folder.path().into()));

        assert_eq!(start(1), None);
        stop();
        assert_eq!(start(2), Some(true));
        stop();
        assert_eq!(start(2), Some(true), "a restart of the daemon changes nothing");
        assert_eq!(start(3), Some(false), "the stop before that restart does not count");
        stop();
        assert_eq!(start(3), Some(false));

        fs::write(folder.path().join(RUNNING), "").unwrap();
        assert_eq!(start(4), None);
    }
}
