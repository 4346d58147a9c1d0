//! Checks that volumes can be mirrored as a project's configuration asks. A mirror is a live copy
//! of a volume that DRBD keeps on a second node.

use crate::logic::state::State;
use disco_model::{
    base::units::size,
    cluster::node::NodeRecord,
    projects::script::Declaration,
    volumes::{first_start::import::ImportStage, mirror_support::check_support},
};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Checks that a project's new configuration, `declaration`, does not resize a volume whose
    /// data has yet to be compared with its mirror. A bug in an old release may have damaged the
    /// volume. Resizing discards the mirror, which may then be the only intact copy.
    ///
    /// The check runs before the change is written to the Raft log. If it ran when the entry is
    /// applied, managers with an earlier release would accept what newer ones refuse, and their
    /// states would differ.
    ///
    /// # Errors
    /// Returns a message that names the volume.
    pub(crate) fn check_sizes_of_mirrors(&self, declaration: &Declaration) -> Result<(), String> {
        // Despite its name, `backups` holds all options of volumes.
        let Some(options) = &declaration.backups else { return Ok(()) };
        for (name, &new_bytes) in &options.sizes {
            if options.for_volume(name).mirrors.is_none() {
                continue;
            }
            let Some(volume) = self.volume(name) else { continue };
            let Some(record) = self.mirror(volume.number) else { continue };

            // It is no resize if the mirror has that size, or if an earlier deploy has asked for it
            // already.
            let has_that_size = record.bytes == new_bytes;
            let is_already_configured = self.size_of(name) == Some(new_bytes);
            let is_resized = !has_that_size && !is_already_configured;
            if is_resized && self.needs_mirror_comparison(record) {
                let reason = self.reason_mirror_cannot_change(volume.number);
                return Err(format!("volume `{name}` cannot change its size yet: {reason}"));
            }
        }
        Ok(())
    }

    /// Checks that the node's disk can hold `bytes` more, beside the declared sizes of its volumes
    /// and mirrors. `is_included_in_bytes` gets the name of such a volume, and returns true if
    /// `bytes` already includes its size.
    ///
    /// # Errors
    /// Returns a message that says how much space is missing.
    pub(crate) fn check_room_for_mirror(
        &self,
        node: &NodeRecord,
        bytes: u64,
        is_included_in_bytes: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        let others = self.volumes_on(node.id).chain(self.mirrors_on(node.id));
        let reserved_bytes: u64 =
            others.filter(|name| !is_included_in_bytes(name)).flat_map(|it| self.size_of(it)).sum();
        let disk_bytes = node.offer().allocatable.disk.unwrap_or(u64::MAX);
        let missing_bytes = (reserved_bytes + bytes).saturating_sub(disk_bytes);
        if missing_bytes > 0 {
            return Err(format!("the disk of {} lacks {}", node.name, size(missing_bytes)));
        }
        Ok(())
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Checks that the node of the volume `number` can begin to mirror it now.
    ///
    /// # Errors
    /// Returns the reason, for example that the volume is moving or the node does not support
    /// mirrors.
    pub(crate) fn check_can_start_mirroring(&self, number: u64) -> Result<(), String> {
        let (name, volume) = self.volume_by_number(number).ok_or("it was removed")?;
        if self.moving().is_some_and(|moving| moving.has(name)) {
            return Err("the volume is being moved to another node".into());
        }
        // Beginning a mirror restarts the volume's tasks.
        if volume.first_import.as_ref().is_some_and(|it| it.stage == ImportStage::Running) {
            return Err("the volume's first import must finish first".into());
        }
        check_support(self.nodes.get(&volume.node).ok_or("its node was removed")?)
    }

    /// Checks that no service of the declaration mixes volumes with and without a mirror. After a
    /// failover, such a service would have its data on two nodes. The volume names in `declaration`
    /// must already include their project.
    ///
    /// # Errors
    /// Returns a message that names each such service.
    pub(crate) fn check_mirrors(&self, declaration: &Declaration) -> Result<(), String> {
        // Despite its name, `backups` holds all options of volumes.
        let Some(options) = &declaration.backups else { return Ok(()) };
        let has_mirror = |name: &&str| options.for_volume(name).mirrors.is_some();
        let mut mixed = Vec::new();
        for (service, spec) in &declaration.services {
            if !self.may_fail_over_with(service, spec) {
                continue;
            }
            // `node_bound_data` yields the service's volumes and writable bind mounts that exist on
            // only one node. Those without a mirror would stay behind in a failover. Skip the paths
            // for which the user has declared that any node's own files will do.
            let unmirrored: Vec<&str> = self
                .node_bound_data(spec)
                .filter(|name| !has_mirror(name) && !spec.is_on_each_node(name))
                .collect();
            // That is a problem only if the service also has a mirrored volume, which would fail
            // over.
            if let Some(mirrored) = spec.stateful_mounts().find(has_mirror)
                && !unmirrored.is_empty()
            {
                mixed.push(format!(
                    "service `{service}` could not follow the mirror of volume `{mirrored}` without `{}`",
                    unmirrored.join("`, `")
                ));
            }
        }
        if mixed.is_empty() {
            return Ok(());
        }
        Err(mixed.join("; ")
            + ": give all volumes `mirrors`, and turn written bind mounts into volumes")
    }
}
