//! Identifies the calls that the leader makes to nodes and to the cloud provider, so that it can
//! track each call and delay its retries.

use crate::logic::state::State;
use disco_model::base::{
    ids::{MemberId, NodeId, OperationId},
    limits::COPY_MS_MAX,
};

/// A call that gets no answer for this long is forgotten, so that it can be made again.
const CALL_FORGOTTEN_AFTER_MS: u64 = 180_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallKey {
    Launch(OperationId),
    ListMachines,
    Measure,
    Start(OperationId),
    Stop(OperationId),
    Terminate(OperationId),
    TerminateDuplicate(OperationId),
    AttachAddress,
    AddMember(MemberId),
    RemoveMember(MemberId),
    TestConnection(NodeId),
    DeleteVolume(u64),
    /// Keyed by the volume's number.
    CopyVolume(u64),
    /// By the repository's number.
    Prune(u64),
    /// For one node at a time.
    MeasureBackups,
    InspectPaths(NodeId),
    /// One folder at a time.
    MeasureFolder,
    /// By the volume's number and the disk's `generation`, which rises with each of its steps.
    Disk(u64, u64),
    Disks,
    /// By the volume's number.
    Mirror(u64, NodeId),
    /// Only one step of a certificate order is under way at a time.
    Certificate,
    /// DNS records are set for only one name at a time.
    Dns,
}

/// Returns whether `number` still identifies data that a call could delete or back up. The same
/// calls serve volumes, backup repositories and standby copies, so it can be the number of any of
/// these.
fn has_data_to_delete_or_back_up(state: &State, number: u64) -> bool {
    // A volume's data is deleted only after the volume has been moved to the trash.
    let is_trashed_volume = || state.trashed_volumes().any(|volume| volume.record.number == number);
    // A volume that is in use is found through the repository that stores its backups.
    let is_repository_or_its_volume =
        || state.repositories().any(|(id, backups)| id == number || backups.volume == number);
    // A standby copy is a backup that another node keeps unpacked, to speed up a failover.
    let is_standby_copy = || state.standby_by_number(number).is_some();
    is_trashed_volume() || is_repository_or_its_volume() || is_standby_copy()
}

impl CallKey {
    /// Returns whether the machine, node, disk or volume that this call concerns still exists. If
    /// not, the call's retry back-off can be forgotten. `unrecorded_machines` lists the machines
    /// that the provider has but `state` lacks.
    pub(super) fn has_target(
        &self,
        state: &State,
        unrecorded_machines: &[(OperationId, String)],
    ) -> bool {
        match self {
            // These keys name no particular object.
            CallKey::ListMachines
            | CallKey::Measure
            | CallKey::MeasureBackups
            | CallKey::MeasureFolder
            | CallKey::AttachAddress
            | CallKey::Certificate
            | CallKey::Dns
            | CallKey::Disks => true,
            CallKey::TerminateDuplicate(operation) => state.instances.contains_key(operation),
            // A call for a disk is obsolete once the disk has gone on to its next step.
            CallKey::Disk(volume, step_number) => {
                state.disk(*volume).is_some_and(|disk| disk.generation == *step_number)
            }
            CallKey::AddMember(member) | CallKey::RemoveMember(member) => {
                state.node_of_member(*member).is_some()
            }
            CallKey::TestConnection(node)
            | CallKey::InspectPaths(node)
            | CallKey::Mirror(_, node) => state.nodes.contains_key(node),
            // This key covers both pruning a backup repository and moving it to another node.
            CallKey::Prune(number) => state
                .repository(*number)
                .is_some_and(|backups| backups.pruning.is_some() || backups.moves_to.is_some()),
            // `CopyVolume` makes a backup, or fills a volume from one.
            CallKey::DeleteVolume(number) | CallKey::CopyVolume(number) => {
                has_data_to_delete_or_back_up(state, *number)
            }
            CallKey::Launch(operation)
            | CallKey::Start(operation)
            | CallKey::Stop(operation)
            | CallKey::Terminate(operation) => {
                state.instances.contains_key(operation)
                    || unrecorded_machines.iter().any(|(launch, _)| launch == operation)
            }
        }
    }

    /// How long the leader waits for an answer before it may repeat this call.
    pub(super) fn forgotten_after_ms(self) -> u64 {
        if matches!(self, CallKey::CopyVolume(_) | CallKey::Prune(_) | CallKey::MeasureBackups) {
            COPY_MS_MAX
        } else {
            CALL_FORGOTTEN_AFTER_MS
        }
    }
}
