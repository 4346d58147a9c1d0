//! Applies the leader's autoscaling decisions, and determines which machines autoscaling must never
//! terminate.

use crate::logic::state::{State, apply::CommandOutcome};
use disco_model::{
    base::ids::NodeId,
    cluster::settings::Settings,
    machines::{instance::InstanceDesired, load::LoadChange},
    services::{container::MountSource, service::Replicas, task::TaskRecord},
};

/// Frozen: replaying the log can call these methods.
impl State {
    pub(in crate::logic::state) fn follow_load(&mut self, change: LoadChange) -> CommandOutcome {
        self.try_follow_load(change).unwrap_or_else(|| {
            CommandOutcome::refused("stale", "the cluster has changed since this decision".into())
        })
    }

    /// Applies a decision of the leader's autoscaler. Returns `None` if the decision is out of
    /// date, for example because the allowed range has changed, or a user has set the replicas by
    /// hand.
    ///
    /// A node is removed in two steps: `Retire` drains it, and then `End` terminates its machine.
    /// `Keep` cancels the drain instead.
    fn try_follow_load(&mut self, change: LoadChange) -> Option<CommandOutcome> {
        match change {
            LoadChange::Replicas { service: name, count, reason } => {
                let service = self.services.get_mut(&name)?;
                let range = service.spec().replica_range()?;
                if service.manual_replicas.is_some() || !(range.min..=range.max).contains(&count) {
                    return None;
                }

                let before = service.autoscaled_replicas.replace(count).unwrap_or(range.min);
                self.event(
                    "service.updated",
                    &name,
                    &format!("scaled from {before} to {count}: {reason}"),
                );
            }
            LoadChange::Nodes { from, to, reason } => {
                let range = self.settings.nodes?;
                // A count that is already above the maximum may come down in steps.
                let upper_limit = range.max.max(from);
                if from != self.desired_nodes || !(range.min..=upper_limit).contains(&to) {
                    return None;
                }
                self.desired_nodes = to;
                self.event("cluster.scaled", "", &format!("keeps {to} nodes: {reason}"));
            }
            LoadChange::Retire(node) => {
                if !self.takes_tasks(self.nodes.get(&node)?) || self.retiring.is_some() {
                    return None;
                }
                // Begin to drain the node.
                self.node_drain(node, true);
                self.retiring = Some(node);
            }
            LoadChange::Keep => {
                let node = self.retiring.take()?;
                // Cancel the drain.
                self.node_drain(node, false);
            }
            LoadChange::End(remaining_nodes) => {
                // `remaining_nodes` is the size of the cluster without this machine.
                self.terminate_drained_machine(remaining_nodes)?;
            }
        }
        Some(CommandOutcome::Done)
    }

    /// Marks the machine that the autoscaler has drained for termination, and lowers
    /// the desired number of nodes to `remaining_nodes`. Returns `None` and changes
    /// nothing if that is not safe.
    fn terminate_drained_machine(&mut self, remaining_nodes: u32) -> Option<()> {
        let node = self.retiring?;
        let range = self.settings.nodes?;
        // Never terminate a machine that has data, or lower the node count by more than
        // one.
        let has_data = self.data_preventing_scale_down(node).is_some();
        if has_data || remaining_nodes < range.min || remaining_nodes + 1 < self.desired_nodes {
            return None;
        }

        let machine = self
            .instances
            .values_mut()
            .find(|machine| machine.node == Some(node) && !machine.ended())?;
        machine.desired = InstanceDesired::Terminated;
        let name = machine.id.clone().unwrap_or_else(|| machine.pending_name());
        self.retiring = None;
        self.desired_nodes = remaining_nodes.min(self.desired_nodes);
        self.event("instance.ending", &name, "`nodes` asks for fewer machines");
        self.event("cluster.scaled", "", &format!("keeps {} nodes", self.desired_nodes));
        Some(())
    }

    /// Describes the data that keeps autoscaling from terminating this node's machine, like `volume
    /// db`. Returns `None` if the node has none. No user confirms a scale-down, so this is stricter
    /// than the check before a manual removal.
    pub(crate) fn data_preventing_scale_down(&self, node: NodeId) -> Option<String> {
        // Volumes, and copies of volumes such as backups.
        if let Some(data) = self.volume_data_on(node) {
            return Some(data);
        }
        // The node reports a Docker daemon, whose containers Disco does not manage.
        if self.nodes.get(&node).is_some_and(|record| record.docker.is_some()) {
            return Some("Docker's containers".to_owned());
        }
        let containers =
            self.tasks.on(node).filter_map(|task| self.spec_of(task)?.container.as_ref());
        for mount in containers.flat_map(|container| &container.mounts) {
            if let MountSource::Node(path) = &mount.source
                && !mount.read_only
            {
                return Some(format!("the writable bind mount {path}"));
            }
        }
        // The only copy of a mounted folder, or a socket, network or device that a task needs.
        if let Some(obstacle) = self.obstacle_to_removal(node) {
            return Some(obstacle.what);
        }
        // Data that a task keeps inside its container, without a volume.
        self.tasks.on(node).find_map(|task| self.files_to_keep(task))
    }

    /// Describes a volume, or any copy of a volume's data, that is stored on `node`, and would be
    /// lost with that machine. Returns `None` if there is none. Obsolete backups and expired
    /// volumes in the trash do not count, because they are about to be deleted anyway.
    fn volume_data_on(&self, node: NodeId) -> Option<String> {
        if let Some((name, _)) = self.volumes().find(|(_, volume)| volume.node == node) {
            return Some(format!("volume {name}"));
        }
        // A mirror is a live replica of a volume on another node.
        if let Some(name) = self.mirrors_on(node).next() {
            return Some(format!("the mirror of volume {name}"));
        }
        // Any backup repository counts, because its older backups exist nowhere else.
        for (_, repository) in self.repositories() {
            if !repository.is_obsolete && repository.node() == Some(node) {
                return Some(format!("backups of volume {}", repository.volume_name()));
            }
        }
        for trashed in self.trashed_volumes() {
            if !trashed.is_expired && trashed.record.node == node {
                return Some(format!("data of volume {}", trashed.name));
            }
        }
        // A standby is a backup that is already unpacked, ready for a failover.
        let (_, standby) = self.standbys().find(|(_, standby)| standby.node == node)?;
        Some(format!("the standby of volume {}", standby.name))
    }

    /// Describes the files inside the task's container that would be lost with its machine, if they
    /// count as data. They do if the service is stopped, or if it has a fixed number of replicas
    /// and keeps data in a path without a volume. Other services expect their tasks to come and go.
    fn files_to_keep(&self, task: &TaskRecord) -> Option<String> {
        // `disco stop` keeps a task and its container, so that task still has `should_run`.
        if !task.should_run || !task.has_run() {
            return None;
        }
        let spec = self.spec_of(task)?;
        let container = spec.container.as_ref()?;
        if self.services.get(&task.service)?.manual_stop.is_some() {
            return Some(format!("the files of the stopped service {}", task.service));
        }
        let is_cron_job = spec.schedule.is_some();
        let has_fixed_replicas = matches!(spec.replicas, Replicas::Count(_)) && !is_cron_job;
        if has_fixed_replicas {
            // A shared file stays on its node, so it is lost with the node.
            let keeps_shared_files = false;
            container
                .data_paths_without_volume(keeps_shared_files)
                .first()
                .map(|path| format!("{path} of a task of {}", task.service))
        } else {
            None
        }
    }

    /// Checks the range in the option `nodes`, within which autoscaling sets the number of nodes.
    /// It must not be empty, and must lie between `min_nodes` and `max_nodes`.
    pub(in crate::logic::state) fn check_node_range(settings: &Settings) -> Result<(), String> {
        let Settings { nodes: Some(range), min_nodes, max_nodes, .. } = settings else {
            return Ok(());
        };
        if range.min == 0 || range.max < range.min {
            return Err(format!(
                "`nodes` needs 1 <= min <= max, not {} and {}",
                range.min, range.max
            ));
        }
        if range.max > *max_nodes {
            return Err(format!(
                "`nodes.max` is {}, but `max_nodes` allows {max_nodes} machines: raise \
                 `max_nodes`, too",
                range.max
            ));
        }
        if range.min < *min_nodes {
            return Err(format!(
                "`nodes.min` is {}, but services need {min_nodes} nodes (`min_nodes`): raise \
                 `nodes.min`",
                range.min
            ));
        }
        Ok(())
    }
}
