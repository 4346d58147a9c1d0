//! Options for many volumes at once: the pattern `*` stands for all volumes of a project's
//! services, and `web:*` for those of one service.
//!
//! A user does not know all volumes, because images and uploaded folders add some. So the leader
//! copies the options to each volume once all mounts are known. The patterns are not stored.

use super::backup_options::{BackupOptions, NIGHTLY, VolumeBackupOptions};
use crate::services::service::is_name;
use alloc::{collections::BTreeSet, string::String};

/// Whether a volume name is a pattern: `*` or `SERVICE:*`.
pub fn is_pattern(name: &str) -> bool {
    name == "*" || name.strip_suffix(":*").is_some_and(is_name)
}

impl BackupOptions {
    /// Gives `volume` the options of `pattern` (`*` or `SERVICE:*`), unless it has its own.
    ///
    /// Three groups of options are inherited independently: failover, backups and size. For
    /// example, a volume with its own backup schedule still inherits the size.
    ///
    /// `without_failover` lists the volumes and patterns for which the user has turned failover
    /// off. If it has `pattern`, this adds `volume` to it.
    pub(crate) fn inherit(
        &mut self,
        volume: &str,
        pattern: &str,
        without_failover: &mut BTreeSet<String>,
    ) {
        let Some(inherited) = self.volumes.get(pattern) else { return };
        // The caller applies `SERVICE:*` first, and `*` second. If the first pattern turns failover
        // off, add the volume to the set, so that the second cannot turn it on again.
        if without_failover.contains(pattern) {
            without_failover.insert(volume.into());
        }

        // Failover: the volume keeps its own choice, if it has made one. The choices are a movable
        // cloud disk, a mirror, restoring a backup (`restore_after_ms`), and "off".
        let own = self.for_volume(volume);
        let has_disk = self.disks.contains_key(volume);
        let has_mirror_or_restore = own.mirrors.is_some() || own.restore_after_ms.is_some();
        let has_own_failover =
            has_disk || has_mirror_or_restore || without_failover.contains(volume);
        let failover = if has_own_failover { own } else { inherited };

        // Backups: a volume whose options equal the default, `NIGHTLY`, inherits. That includes a
        // volume for which the user has written the default, because the two cannot be told apart.
        // The struct also has the two failover fields, so leave them out when comparing.
        let own_backups =
            VolumeBackupOptions { restore_after_ms: None, mirrors: None, ..own.clone() };
        let mut merged = if own_backups == NIGHTLY { inherited.clone() } else { own_backups };
        // Add the failover options that were chosen above. The default needs no entry.
        merged.restore_after_ms = failover.restore_after_ms;
        merged.mirrors = failover.mirrors;
        if merged != NIGHTLY {
            self.volumes.insert(volume.into(), merged);
        }

        // Size: inherit it, unless the volume has one, or is on a cloud disk, which sets the size.
        if !has_disk && let Some(bytes) = self.sizes.get(pattern).copied() {
            self.sizes.entry(volume.into()).or_insert(bytes);
        }
    }
}
