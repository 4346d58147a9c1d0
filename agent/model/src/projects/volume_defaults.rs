//! Applies default options, such as a backup schedule or a size limit, to a project's volumes.
//!
//! cluster.js declares such defaults under a pattern in place of a volume's name: `*` stands for
//! all volumes, and `web:*` for those of the service `web`. See also `volumes::defaults`.

use super::{project::ProjectName, script::Declaration};
use crate::{
    base::per_node,
    services::service::ServiceSpec,
    volumes::defaults::{ExplicitDefaults, is_pattern},
};
use alloc::{collections::BTreeMap, format, string::String, vec::Vec};

impl Declaration {
    /// Copies the options that are declared under patterns to the volumes of `project`, and then
    /// removes the patterns.
    ///
    /// Suppose that `*` sets a backup schedule, and `web:*` a size. A volume of `web` then gets
    /// both, unless it has its own. All names must already have the project's prefix, like
    /// `blog/data`.
    pub fn apply_volume_defaults(&mut self, project: &ProjectName) {
        // `backups` holds every option of the volumes: backups, size and failover.
        let Some(options) = &mut self.backups else { return };
        let is_volume_name = |name: &str| !is_pattern(&project.short_name(name));
        if options.volumes.keys().all(|name| is_volume_name(name)) {
            return;
        }

        // Collect the volumes and patterns for which the user has turned failover off, or backups
        // on, so that they do not inherit the opposite below.
        let full_names = |names: Option<Vec<String>>| {
            names.iter().flatten().map(|name| project.full_name(name)).collect()
        };
        let mut explicit = ExplicitDefaults {
            without_failover: full_names(options.without_failover.take()),
            with_backup: full_names(options.with_default_backup.take()),
        };

        // Make two rounds: first for `SERVICE:*`, then for the general `*`. A volume keeps the
        // options that it already has, so the more specific pattern wins.
        for is_general in [false, true] {
            for (service, spec) in &self.services {
                let pattern =
                    if is_general { project.full_name("*") } else { format!("{service}:*") };
                let mounts = spec.container.iter().flat_map(|container| &container.mounts);
                for volume in mounts.filter_map(|mount| mount.source.volume()) {
                    if project.owns(volume) {
                        options.inherit(per_node::declared_name(volume), &pattern, &mut explicit);
                    }
                }
            }
        }
        options.volumes.retain(|name, _| is_volume_name(name));
        options.sizes.retain(|name, _| is_volume_name(name));

        // A volume may have inherited failover. Its containers must then stop soon after losing
        // contact with the leader, before another node takes the volume over.
        self.shorten_leases_for_failover();
    }

    /// Replaces each volume name that is a key of `names` with its value, in the mounts and in the
    /// volumes' options. The defaults must be applied already.
    pub fn rename_volumes(&mut self, names: &BTreeMap<String, String>) {
        for (old, new) in names {
            let mounted = self.services.values_mut().flat_map(ServiceSpec::volume_names_mut);
            let mut was_mounted = false;
            for name in mounted.filter(|name| *name == old) {
                name.clone_from(new);
                was_mounted = true;
            }
            // Both names may have options. Those of the mounted name may be mere defaults, so the
            // other ones win.
            let Some(options) = &mut self.backups else { continue };
            move_entry(&mut options.volumes, old, new, was_mounted);
            move_entry(&mut options.sizes, old, new, was_mounted);
            move_entry(&mut options.disks, old, new, was_mounted);
        }
        if !names.is_empty() {
            self.shorten_leases_for_failover();
        }
    }

    /// Limits how long each container may run without contact with the leader (`lease_ms`) to the
    /// shortest time that any of its volumes allows. If a volume can fail over, the container must
    /// have stopped before another node takes the volume over.
    fn shorten_leases_for_failover(&mut self) {
        let Some(options) = &self.backups else { return };
        for container in self.services.values_mut().filter_map(|spec| spec.container.as_mut()) {
            let volumes = container.mounts.iter().filter_map(|mount| mount.source.volume());
            let volumes = volumes.filter(|volume| !per_node::is_per_node(volume));
            let leases = volumes.filter_map(|volume| options.for_volume(volume).lease_ms());
            container.lease_ms = leases.chain(container.lease_ms).min();
        }
    }
}

/// Moves the entry `old` of `map` to `new`. If both exist, `keeps_existing` lets that of `new` win.
fn move_entry<T>(map: &mut BTreeMap<String, T>, old: &str, new: &str, keeps_existing: bool) {
    if let Some(value) = map.remove(old)
        && !(keeps_existing && map.contains_key(new))
    {
        map.insert(new.into(), value);
    }
}
