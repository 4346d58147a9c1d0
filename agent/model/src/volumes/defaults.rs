//! Options for many volumes at once: the pattern `*` stands for all volumes of a project's
//! services, and `web:*` for those of one service.
//!
//! A user does not know all volumes, because images and uploaded folders add some. So the leader
//! copies the options to each volume once all mounts are known. The patterns are not stored.

use super::backup_options::{BackupOptions, NIGHTLY};
use crate::services::service::is_name;
use alloc::{collections::BTreeSet, string::String};

/// Whether a volume name is a pattern: `*` or `SERVICE:*`.
pub fn is_pattern(name: &str) -> bool {
    name == "*" || name.strip_suffix(":*").is_some_and(is_name)
}

/// The volumes and patterns for which the user has written an option's default value. Their options
/// look as if nothing was written, so they would otherwise inherit the opposite from a pattern.
pub(crate) struct ExplicitDefaults {
    /// Those with `on_loss: "wait"`.
    pub(crate) without_failover: BTreeSet<String>,
    /// Those with `backup: true`, or an equivalent.
    pub(crate) with_backup: BTreeSet<String>,
}

impl BackupOptions {
    /// Gives `volume` the options of `pattern` (`*` or `SERVICE:*`), unless it has its own.
    ///
    /// Three groups of options are inherited independently: failover, backups and size. For
    /// example, a volume with its own backup schedule still inherits the size.
    ///
    /// If one of the sets in `explicit` has `pattern`, this adds `volume` to that set.
    pub(crate) fn inherit(&mut self, volume: &str, pattern: &str, explicit: &mut ExplicitDefaults) {
        let Some(inherited) = self.volumes.get(pattern) else { return };
        // The caller applies `SERVICE:*` first, and `*` second. Pass the first pattern's explicit
        // choices on to the volume, so that the second pattern cannot reverse them.
        for names in [&mut explicit.without_failover, &mut explicit.with_backup] {
            if names.contains(pattern) {
                names.insert(volume.into());
            }
        }

        // Failover: the volume keeps its own choice, if it has made one. The choices are a movable
        // cloud disk, a mirror, restoring a backup (`restore_after_ms`), and "off".
        let own = self.for_volume(volume);
        let has_disk = self.disks.contains_key(volume);
        let has_mirror_or_restore = own.mirrors.is_some() || own.restore_after_ms.is_some();
        let has_own_failover =
            has_disk || has_mirror_or_restore || explicit.without_failover.contains(volume);
        let failover = if has_own_failover { own } else { inherited };

        // Backups: a volume with the default options inherits. If the user has written `backup:
        // true` for it, it must still be backed up at least nightly.
        let mut merged = if own.has_default_backup() { inherited.clone() } else { own.clone() };
        if own.has_default_backup()
            && explicit.with_backup.contains(volume)
            && merged.is_rarer_than_nightly()
        {
            merged.every_ms = NIGHTLY.every_ms;
        }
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
