//! Records which nodes were shut down on purpose, so that the cluster can tell a reboot from a
//! crash.
//!
//! After a crash, the option `on_loss` restores a node's volumes elsewhere from their backups,
//! which loses the latest writes. To prevent that, a node *announces* its shutdown. The
//! announcement is replicated, because the node that reboots is often the leader.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, NodeState, PlannedShutdown, ShutdownOrder},
    command::Command,
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether the node is expected to return from an absence: it is drained or was shut down,
    /// and its cloud has not reported the machine as terminated.
    pub(crate) fn is_absence_planned(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.drained || node.shutdown.is_some())
            && !self.instance_of(id).is_some_and(|machine| machine.ended())
    }

    /// Records that a node is about to stop on purpose, or, if `boot` is `None`, that it runs
    /// again. `boot` identifies the run of the daemon that announces the shutdown.
    pub(in crate::logic::state) fn record_shutdown(
        &mut self,
        id: NodeId,
        boot: Option<u64>,
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };

        // If all servers reboot at once, the last ones find no leader. So when the first one is
        // back, each other node counts as shut down until it reports.
        if boot.is_none() && has_announced(node) && self.is_majority_shut_down() {
            for peer in self
                .nodes
                .servers_and_devices_mut()
                .filter(|peer| peer.state != NodeState::Lost && !peer.is_device())
            {
                peer.shutdown.get_or_insert(PlannedShutdown::Presumed);
            }
        }

        let shutdown = boot.map(PlannedShutdown::Announced);
        self.nodes.entry(id).and_modify(|node| node.shutdown = shutdown);
        CommandOutcome::Done
    }

    /// Whether so many managers have announced their shutdown that the rest cannot elect a leader.
    fn is_majority_shut_down(&self) -> bool {
        let managers = || self.servers().filter(|node| node.member.is_some());
        2 * managers().filter(|node| has_announced(node)).count() >= managers().count()
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the instruction that the node `id` must announce any future shutdown. It does not
    /// ask the node to shut down.
    ///
    /// Returns `None` if an announcement would protect no volume from being restored elsewhere, or
    /// could not be committed to the Raft log.
    pub(crate) fn shutdown_order(&self, id: NodeId) -> Option<ShutdownOrder> {
        let node = self.nodes.get(&id)?;
        if self.has_one_server()
            || node.is_device()
            || self.destroying
            || !self.announcement_protects_volume(id, node)
        {
            return None;
        }
        // All managers must run a release that knows announcements, and a quorum must still be up.
        let can_commit =
            self.all_members_support(levels::PLANNED_REBOOTS) && !self.is_majority_shut_down();
        // From `recorded`, the node can see when its announcement has been committed.
        can_commit.then_some(ShutdownOrder { recorded: node.shutdown })
    }

    /// Whether an announcement by this node would keep a volume from being restored elsewhere.
    ///
    /// A worker announces for its own volumes, and a manager for all volumes. If all machines
    /// reboot at once, the quorum may be gone before the workers can announce anything. The
    /// managers' announcements then stand in for the workers'.
    fn announcement_protects_volume(&self, id: NodeId, node: &NodeRecord) -> bool {
        let is_manager = node.member.is_some();
        let is_restored_on_loss = |volume: &str| self.on_loss_ms(volume).is_some();
        self.volumes()
            .any(|(name, volume)| (volume.node == id || is_manager) && is_restored_on_loss(name))
    }

    /// Returns the command that records the beginning or the end of a node's planned shutdown, or
    /// `None` if the node's report changes nothing. `boot` identifies the run of the daemon that
    /// has sent the report.
    pub(crate) fn shutdown_change(
        &self,
        node: NodeId,
        boot: u64,
        is_shutting_down: bool,
    ) -> Option<Command> {
        let recorded = self.nodes.get(&node)?.shutdown;
        // Only the daemon's next run ends the shutdown. A delayed report from the same run must
        // not.
        if recorded == Some(PlannedShutdown::Announced(boot)) {
            return None;
        }
        if is_shutting_down {
            // `shutdown_order` is the node's instruction to announce its shutdown. There is none if
            // no volume would be restored elsewhere, or too few managers are up to commit it.
            let should_announce = self.shutdown_order(node).is_some();
            return should_announce.then_some(Command::NodeShutdown { node, boot: Some(boot) });
        }
        // The node is running again. A command without `boot` ends its recorded shutdown.
        let end_shutdown = Command::NodeShutdown { node, boot: None };
        recorded.is_some().then_some(end_shutdown)
    }
}

fn has_announced(node: &NodeRecord) -> bool {
    matches!(node.shutdown, Some(PlannedShutdown::Announced(_)))
}
