//! How the state changes when one manager continues without the others, after a majority of the
//! managers was lost (`disco recover`).

use crate::logic::{levels, state::State};
use disco_model::base::ids::{MemberId, NodeId};

/// A recovery adds this value to the counters of seats, tasks, volumes and CA versions. The lost
/// managers may have assigned numbers that this node has never seen. Such a number may still be in
/// use, for example by a seat on the disk of a surviving node, or by a process on a worker. The
/// jump is larger than the count of numbers that the lost managers can have assigned, so it skips
/// all of them.
const RECOVERY_ID_GAP: u64 = 1 << 20;

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Makes the node `survivor_id` the only member of a new Raft group, after a majority of the
    /// managers was lost, and returns its new member id. `from_index` is the log index from which
    /// it continues.
    ///
    /// The `lost` managers are removed for good, except those that have volumes: they stay in the
    /// cluster until an administrator removes the volumes or repairs the machine. All other nodes
    /// stay too, and can become members again later.
    pub fn recover(&mut self, survivor_id: NodeId, lost: &[NodeId], from_index: u64) -> MemberId {
        // The epoch counts recoveries, and tells this Raft group from the old one.
        self.epoch += 1;

        // Skip all ids that the lost managers may have assigned without this node's knowledge.
        let member = MemberId(self.next_member + RECOVERY_ID_GAP);
        self.next_member = member.0 + 1;
        self.last_task += RECOVERY_ID_GAP;
        self.ca_version += RECOVERY_ID_GAP;
        // A cluster that is not upgraded far enough to have volumes must not get records for them.
        if self.allows(levels::VOLUMES) {
            self.recover_volume_records();
        }

        // Dissolve the old Raft group, and make this node the only member.
        for node in self.nodes.servers_and_devices_mut() {
            (node.member, node.has_joined_raft) = (None, false);
        }
        if let Some(node) = self.nodes.get_mut(&survivor_id) {
            (node.member, node.has_joined_raft, node.leaving) = (Some(member), true, false);
        }

        let name = |id: &NodeId| {
            self.nodes.get(id).map_or_else(|| id.to_string(), |node| node.name.clone())
        };
        let lost_names = lost.iter().map(name).collect::<Vec<_>>().join(", ");
        let text = format!("goes on alone from log index {from_index}; lost: {lost_names}");
        let survivor = name(&survivor_id);
        // The lost managers are no Raft members any more, so their removal takes effect at once.
        for id in lost {
            self.node_remove(*id);
        }
        self.event("cluster.recovered", &survivor, &text);
        member
    }

    /// Makes the records of volumes safe to use after a recovery. The lost managers may have
    /// committed changes that this node has never seen, and other nodes may have acted on them.
    fn recover_volume_records(&mut self) {
        let volumes = self.volumes.get_or_insert_default();
        // Skip the volume numbers that they may have assigned.
        volumes.last += RECOVERY_ID_GAP;
        // They may have taken a volume out of the trash. To be safe, restart the retention period
        // of everything in the trash.
        for volume in volumes.trashed.values_mut() {
            volume.since_ms = self.stamp_ms;
        }
        self.recover_move();
        self.recover_standbys();
        self.recover_disks(RECOVERY_ID_GAP);
        self.recover_mirrors(RECOVERY_ID_GAP);
    }
}
