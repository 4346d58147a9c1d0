//! Runs on the leader: lifts the default rate of a routine backup as soon as somebody waits for it.
//!
//! A backup that a person or an update asks for has no default rate. But it waits for a running
//! backup of the same volume, for those of linked volumes, and perhaps for its turn on a node.

use crate::logic::{replica::Replica, state::State};
use disco_model::{base::ids::NodeId, io::Effect, volumes::copies::Repository};

impl Replica {
    /// Lets each running backup go on at full speed if it delays an awaited one. A `rate` that the
    /// user has set stays.
    pub(in crate::logic::replica) fn lift_rates_of_awaited_backups(&mut self) {
        let now_ms = self.time.reading(self.now.mono);
        let Some(leading) = &mut self.leading else { return };
        for (volume, order) in &mut leading.backup_orders {
            if order.has_default_rate
                && delays_awaited_backup(&self.state, *volume, self.config.node, now_ms)
            {
                order.has_default_rate = false;
                self.outbox.push(Effect::LiftBackupRate { volume: *volume });
            }
        }
    }
}

/// Whether the running backup of `volume` delays a backup that a person or an update waits for.
fn delays_awaited_backup(state: &State, volume: u64, leader: NodeId, now_ms: u64) -> bool {
    let due = || state.repositories().map(|(_, it)| it).filter(|it| it.is_due && !it.is_obsolete);
    let Some(running) = due().find(|repository| repository.volume == volume) else { return false };
    let awaited_volumes = state.awaited_volumes();
    let is_in_group_of =
        |one: &Repository, other: &Repository| one.group_position.0 == other.group_position.0;
    let shares_node = |other: &Repository| {
        let nodes = occupied_nodes(state, other, leader);
        occupied_nodes(state, running, leader).iter().any(|node| nodes.contains(node))
    };
    due().any(|awaited| {
        // A person's backup takes turns with the routine ones, and so does the rest of its group.
        if !awaited.is_automatic {
            return due().any(|member| is_in_group_of(member, awaited) && shares_node(member));
        }
        // An update's backup has a queue of its own.
        let name = awaited.volume_name();
        is_in_group_of(running, awaited)
            && (awaited_volumes.contains(name) || state.is_awaited_in_turn(name, now_ms))
    })
}

/// Returns the nodes on which a backup into `repository` takes its turn. The leader serves a
/// bucket, and the backup of a device occupies only that device.
fn occupied_nodes(state: &State, repository: &Repository, leader: NodeId) -> [NodeId; 2] {
    let keeper = repository.node().unwrap_or(leader);
    let holder = state.volume_by_number(repository.volume).map_or(keeper, |(_, it)| it.node);
    repository.device.map_or([holder, keeper], |device| [device; 2])
}
