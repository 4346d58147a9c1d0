//! Remembers across restarts that this machine's clock is behind.
//!
//! A daemon starts with an *old date* if the clock shows an earlier time than the newest one in its
//! store. Scheduled backups then wait a while for the clock to be set. This module records when
//! that wait began, so that it also ends on a machine that never runs for long.

use disco_core::logic::replica::{OldDate, Replica};
use disco_os::{helpers, plain_file, process};
use proto::Spawner;
use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// Contains the two times of an `OldDate`, separated by a space.
const FILE: &str = "old-date";
const FILE_BYTES_MAX: u64 = 64;
const CHECK_CLOCK_EVERY: Duration = Duration::from_secs(10);

/// Lets a new `replica` (the node's decision logic) continue an earlier daemon's wait for the clock
/// to be set. If the wait begins with this start, records that in the data dir; if the clock is not
/// behind, deletes the record. Errors are not fatal: without the record, the wait only begins anew.
#[allow(clippy::disallowed_methods, reason = "runs before the node serves")]
pub(in crate::daemon) fn continue_wait(replica: &mut Replica, data_dir: &Path, spawner: &Spawner) {
    let path = data_dir.join(FILE);
    let earlier = plain_file::read(&path, FILE_BYTES_MAX).ok().and_then(|bytes| parse(&bytes));
    let first = replica.continue_old_date_wait(earlier);
    if let Some(OldDate { stored_ms, .. }) = first {
        spawner.0.spawn(delete_when_clock_reaches(stored_ms, path.clone())).detach();
    }
    if first == earlier {
        return;
    }

    let result = match first {
        Some(OldDate { wall_ms, stored_ms }) => {
            process::replace(&path, format!("{wall_ms} {stored_ms}").as_bytes(), 0o600)
        }
        None => std::fs::remove_file(&path),
    };
    if let Err(error) = result {
        log::warn!("cannot update {}: {error}", path.display());
    }
}

/// Deletes the record at `path` once the clock shows `stored_ms` or later. That shows that the
/// clock was wrong and the stored time was right, so the next boot with a clock that is behind must
/// wait in full again.
#[allow(clippy::disallowed_methods, reason = "deletes on a helper thread")]
async fn delete_when_clock_reaches(stored_ms: u64, path: PathBuf) {
    let stored_time = UNIX_EPOCH + Duration::from_millis(stored_ms);
    while SystemTime::now() < stored_time {
        async_io::Timer::after(CHECK_CLOCK_EVERY).await;
    }
    if let Err(error) = helpers::unblock(move || std::fs::remove_file(path)).await {
        log::warn!("cannot delete the file {FILE} in the data dir: {error}");
    }
}

fn parse(bytes: &[u8]) -> Option<OldDate> {
    let (wall_ms, stored_ms) = std::str::from_utf8(bytes).ok()?.split_once(' ')?;
    Some(OldDate { wall_ms: wall_ms.parse().ok()?, stored_ms: stored_ms.parse().ok()? })
}
