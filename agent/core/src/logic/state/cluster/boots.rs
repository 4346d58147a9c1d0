//! Adds an event when a node's machine has booted.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{base::ids::NodeId, cluster::node::MachineBoot, command::Command};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the command to propose if a node reports another boot than its record has.
    pub(crate) fn boot_change(&self, node: NodeId, boot: Option<MachineBoot>) -> Option<Command> {
        let boot = boot?;
        let is_new = self.nodes.get(&node)?.machine_boot != Some(boot.id);
        (is_new && self.all_members_support(levels::BOOT_EVENTS))
            .then_some(Command::NodeBoot { node, boot })
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Stores the id of the current boot of a node's machine, and adds the event `node.booted` if
    /// it replaces another id.
    pub(in crate::logic::state) fn record_boot(
        &mut self,
        id: NodeId,
        boot: MachineBoot,
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };

        // The first boot that the cluster hears of, after a join or an upgrade, may be long past.
        // So it gets no event.
        let previous_boot = node.machine_boot.replace(boot.id);
        if previous_boot.is_some_and(|previous| previous != boot.id) {
            let name = node.name.clone();
            let text = match boot.follows_shutdown {
                Some(true) => "the machine has booted after a clean shutdown of the node",
                Some(false) => "the machine has booted after a power cut, a crash or a hard reset",
                None => "the machine has booted",
            };
            self.event("node.booted", &name, text);
        }
        CommandOutcome::Done
    }
}
