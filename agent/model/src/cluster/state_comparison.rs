//! What managers tell the leader about their states, so that it can find a state that differs from
//! its own.

use minicbor::{Decode, Encode};

/// The folder, within a node's data folder, with copies of stores that differed.
pub const SET_ASIDE: &str = "set-aside";

/// The position of a log entry. Positions compare as in a Raft election: first by term, then by
/// index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct LogPosition {
    #[n(0)]
    pub term: u64,
    #[n(1)]
    pub index: u64,
}

/// What one member of the Raft group reports about its copy of the replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StateFacts {
    /// Changes whenever the member starts, and whenever its data is replaced.
    #[n(0)]
    pub incarnation: u64,
    #[n(1)]
    pub epoch: u32,
    /// The member's present term.
    #[n(2)]
    pub term: u64,
    /// The index is 0 if the member cannot tell at the moment.
    #[n(3)]
    pub applied: LogPosition,
    /// Identifies the sequence of leaders that have written the applied entries. 0: the state has
    /// recorded none.
    #[n(4)]
    pub lineage: u64,
    /// A recent log index, and the digest of the state at that index.
    #[n(5)]
    pub digest: Option<(u64, u64)>,
    /// Whether the member belongs to the group, according to its own log.
    #[n(6)]
    pub is_in_group: bool,
}
