//! Options for many volumes at once: the name `*` stands for all volumes of a project's services,
//! and `web:*` for those of one service.
//!
//! A user does not know all volumes, because images and uploaded folders add some. So the leader
//! gives each volume its options when all mounts are known, and no pattern enters the log.

use super::backup_options::{BackupOptions, NIGHTLY, VolumeBackupOptions};
use crate::{
    projects::{project::ProjectName, script::Declaration},
    services::service::is_name,
};
use alloc::{collections::BTreeSet, format, string::String};

pub fn is_pattern(name: &str) -> bool {
    name == "*" || name.strip_suffix(":*").is_some_and(is_name)
}

impl Declaration {
    /// Replaces the patterns in a declaration that has full names.
    pub fn apply_volume_defaults(&mut self, project: &ProjectName) {
        let Some(options) = &mut self.backups else { return };
        let is_ordinary = |name: &str| !is_pattern(&project.short_name(name));
        if options.volumes.keys().all(|name| is_ordinary(name)) {
            return;
        }
        let waiting = options.waiting.take().unwrap_or_default();
        let mut waiting: BTreeSet<_> = waiting.iter().map(|name| project.full_name(name)).collect();
        // What a volume has already takes precedence, so the general pattern comes last.
        for is_general in [false, true] {
            for (service, spec) in &self.services {
                let pattern =
                    if is_general { project.full_name("*") } else { format!("{service}:*") };
                let mounts = spec.container.iter().flat_map(|container| &container.mounts);
                for volume in mounts.filter_map(|mount| mount.source.volume()) {
                    if project.owns(volume) {
                        options.inherit(volume, &pattern, &mut waiting);
                    }
                }
            }
        }
        options.volumes.retain(|name, _| is_ordinary(name));
        options.sizes.retain(|name, _| is_ordinary(name));
        for container in self.services.values_mut().filter_map(|spec| spec.container.as_mut()) {
            let volumes = container.mounts.iter().filter_map(|mount| mount.source.volume());
            let leases = volumes.filter_map(|volume| options.of(volume).lease_ms());
            container.lease_ms = leases.chain(container.lease_ms).min();
        }
    }
}

impl BackupOptions {
    fn inherit(&mut self, volume: &str, pattern: &str, waiting: &mut BTreeSet<String>) {
        let Some(default) = self.volumes.get(pattern) else { return };
        if waiting.contains(pattern) {
            waiting.insert(volume.into());
        }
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
