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
    /// There are three groups of options: failover, backups and size. For example, a volume with
    /// its own backup schedule keeps all its backup options, but still inherits the size.
    /// `without_failover` lists the volumes and patterns for which the user has turned failover
    /// off.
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

        // A volume can fail over to another node by moving its cloud disk, by switching to a
        // mirror, or by restoring a backup. If it has chosen one of these, or "off", it keeps that
        // choice.
        let own = self.for_volume(volume);
        let has_disk = self.disks.contains_key(volume);
        let has_mirror_or_restore = own.mirrors.is_some() || own.restore_after_ms.is_some();
        let has_own_failover =
            has_disk || has_mirror_or_restore || without_failover.contains(volume);
        let failover = if has_own_failover { own } else { inherited };

        // Next, choose the backup options. The volume has its own if they differ from the default,
        // `NIGHTLY`. The two failover fields are in the same struct, so clear them for this
        // comparison.
        let own_backups =
            VolumeBackupOptions { restore_after_ms: None, mirrors: None, ..own.clone() };
        let mut merged = if own_backups == NIGHTLY { inherited.clone() } else { own_backups };
        // Add the failover options that were chosen above. The default needs no entry.
        merged.restore_after_ms = failover.restore_after_ms;
        merged.mirrors = failover.mirrors;
        if merged != NIGHTLY {
            self.volumes.insert(volume.into(), merged);
        }

        // A cloud disk has a size of its own.
        if !has_disk && let Some(bytes) = self.sizes.get(pattern).copied() {
            self.sizes.entry(volume.into()).or_insert(bytes);
        }
    }
}
