//! Options for many volumes at once: the name `*` stands for all volumes of a project's services,
//! and `web:*` for those of one service.
//!
//! A user does not know all volumes, because images and uploaded folders add some. So the leader
//! gives each volume its options when all mounts are known, and no pattern enters the log.

use super::backup_options::{BackupOptions, NIGHTLY, VolumeBackupOptions};
use crate::services::service::is_name;
use alloc::{collections::BTreeSet, string::String};

/// Whether a volume name is a pattern: `*` or `SERVICE:*`.
pub fn is_pattern(name: &str) -> bool {
    name == "*" || name.strip_suffix(":*").is_some_and(is_name)
}

impl BackupOptions {
    /// Gives `volume` those options of `pattern` that the volume does not set itself. `waiting` has
    /// the names with `on_loss: "wait"`, and gets the volume if it has the pattern.
    pub(crate) fn inherit(&mut self, volume: &str, pattern: &str, waiting: &mut BTreeSet<String>) {
        let Some(default) = self.volumes.get(pattern) else { return };
        if waiting.contains(pattern) {
            waiting.insert(volume.into());
        }

        // The volume inherits the failover options and the backup options separately.
        let own = self.of(volume);
        let has_disk = self.disks.contains_key(volume);
        let has_failover = has_disk || own.lease_ms().is_some() || waiting.contains(volume);
        let failover = if has_failover { own } else { default };
        let backup = VolumeBackupOptions { restore_after_ms: None, mirrors: None, ..own.clone() };
        let merged = VolumeBackupOptions {
            restore_after_ms: failover.restore_after_ms,
            mirrors: failover.mirrors,
            ..if backup == NIGHTLY { default.clone() } else { backup }
        };
        if merged != NIGHTLY {
            self.volumes.insert(volume.into(), merged);
        }

        if !has_disk && let Some(bytes) = self.sizes.get(pattern).copied() {
            self.sizes.entry(volume.into()).or_insert(bytes);
        }
    }
}
