//! What the loss of a node would cost. The leader works it out on request, and stores nothing.

use crate::base::ids::NodeId;
use alloc::{string::String, vec::Vec};
use minicbor::{Decode, Encode};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LossForecast {
    #[n(0)]
    pub node: NodeId,
    /// Without a majority of the managers nothing moves, and leases lapse.
    #[n(1)]
    pub keeps_majority: bool,
    /// The services that would stop answering.
    #[n(2)]
    pub services: Vec<ServiceOutage>,
    /// All volumes of the node.
    #[n(3)]
    pub volumes: Vec<VolumeLoss>,
    /// The public names that the cluster would not lead to another node.
    #[n(4)]
    pub fixed_names: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ServiceOutage {
    #[n(0)]
    pub service: String,
    /// Its public names.
    #[n(1)]
    pub names: Vec<String>,
    /// How long the cluster waits before it starts the service elsewhere. `None`: it stays down.
    #[n(2)]
    pub back_after_ms: Option<u64>,
    /// The service that causes the outage, if it is another one.
    #[n(3)]
    pub needs: Option<String>,
    /// Why that service, or else this one, stays down. If it returns: what it lacks then.
    #[n(4)]
    pub why: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct VolumeLoss {
    #[n(0)]
    pub volume: String,
    #[n(1)]
    pub outcome: VolumeOutcome,
    /// Of the newest backup that can be read without the node.
    #[n(2)]
    pub backup_age_ms: Option<u64>,
    /// Why it stays in spite of `on_loss`, `mirrors` or `disk`.
    #[n(3)]
    pub why: Option<String>,
    /// Where a person can restore it together with the other volumes of its services, or why not.
    #[n(4)]
    pub restore_on: Result<NodeId, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum VolumeOutcome {
    /// It waits for its node, or for a person.
    #[n(0)]
    Stays,
    /// `on_loss` replaces it with a backup.
    #[n(1)]
    Restored,
    /// Its mirror or its disk takes every write to another node.
    #[n(2)]
    Moves,
}

impl VolumeOutcome {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stays => "stays",
            Self::Restored => "restored",
            Self::Moves => "moves",
        }
    }
}
