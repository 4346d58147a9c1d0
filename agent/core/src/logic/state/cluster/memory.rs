//! The replicated facts about memory: an event for each out-of-memory kill, and which updates must
//! stop their old tasks first.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::ids::NodeId,
    cluster::memory::{KillCause, MemoryKill},
    command::Command,
    event::Importance,
};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// The command for those of a node's recent kills that have no event yet.
    pub fn memory_kills_change(&self, node: NodeId, kills: &[MemoryKill]) -> Option<Command> {
        let new = unrecorded_kills(self.nodes.get(&node)?.last_memory_kill, kills);
        (self.allows(levels::MEASURED_MEMORY) && !new.is_empty())
            .then(|| Command::NodeMemoryKills { node, kills: new.to_vec() })
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Adds an event for each out-of-memory kill that a node reports. Nodes repeat their recent
    /// kills in every report, so the time of the last recorded kill is stored to skip the repeats.
    pub(in crate::logic::state) fn node_memory_kills(
        &mut self,
        id: NodeId,
        kills: &[MemoryKill],
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        let new_kills = unrecorded_kills(node.last_memory_kill, kills);
        if let Some(last) = new_kills.last() {
            node.last_memory_kill = Some(last.at_ms);
        }
        let node_name = node.name.clone();
        for kill in new_kills {
            // A node may report about its own tasks only.
            let task = self.tasks.get(&kill.task);
            // A device that invented services could displace all other events from the history.
            let is_invented = task.is_none_or(|task| task.service != kill.service);
            if task.is_some_and(|task| task.node != id) || (is_invented && self.is_device(id)) {
                continue;
            }
            let subject = format!("{}.{}", kill.service, kill.task.0);
            let text = format!("on {node_name}: {}", describe(kill));
            self.event_with_importance(
                Some(Importance::Failure),
                "task.out_of_memory",
                &subject,
                &text,
            );
        }
        CommandOutcome::Done
    }

    /// Makes the update of a service to `version` stop each old task before it starts the new one,
    /// because there is not enough memory for both. The decision is stored in the state, so that
    /// the nodes can fetch the new image before the old tasks stop.
    pub(in crate::logic::state) fn service_stop_first(
        &mut self,
        name: &str,
        version: u64,
    ) -> CommandOutcome {
        let Some(service) = self.services.get_mut(name).filter(|it| it.version == version) else {
            return CommandOutcome::refused("stale", format!("`{name}` has no version {version}"));
        };
        service.stop_first_version = Some(version);
        let text = "each old task stops before the new one starts: there is no memory for both";
        self.event("service.stops_first", name, text);
        CommandOutcome::Done
    }
}

/// Returns the kills that follow the last recorded one, which happened at `last_ms`. A node drops
/// its oldest kills first, so all are new if the recorded one is not in the list. Times are
/// compared only for equality, because the node's clock may have been set back.
fn unrecorded_kills(last_ms: Option<u64>, kills: &[MemoryKill]) -> &[MemoryKill] {
    let last_recorded = kills.iter().rposition(|kill| Some(kill.at_ms) == last_ms);
    &kills[last_recorded.map_or(0, |index| index + 1)..]
}

/// Describes an out-of-memory kill and its cause, for the text of an event.
fn describe(kill: &MemoryKill) -> String {
    let effect = match kill.workers {
        0 => "it was stopped".into(),
        1 => "one of its processes was killed".into(),
        many => format!("{many} of its processes were killed"),
    };
    let cause = match kill.cause {
        KillCause::Limit => "it had reached its memory limit",
        KillCause::Share => "the tasks had used up the node's share of memory",
        KillCause::Machine => "the machine had no memory left",
        KillCause::Guard => "the machine was running out of memory",
    };
    format!("{effect}, because {cause}")
}
