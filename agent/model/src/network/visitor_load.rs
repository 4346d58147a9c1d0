//! What a node reports about its visitors: how many it has, and why it loses some.

use crate::problem::Problem;
use alloc::{string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// Why a node refuses visitors.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum VisitorLimit {
    /// All memory for visitors is taken.
    #[n(0)]
    Memory,
    /// The process may open no more sockets.
    #[n(1)]
    Files,
    /// The service with this full name has used its share. The remaining memory is kept for the
    /// other services.
    #[n(2)]
    Share(#[n(0)] String),
    /// This address, which is not a trusted proxy, has used its share.
    #[n(3)]
    Address(#[n(0)] String),
}

impl VisitorLimit {
    /// In the order of `VisitorLoad::refused`.
    pub const NAMES: [&str; 4] = ["memory", "files", "share", "address"];

    pub fn problem(self, node: String) -> Problem {
        match self {
            VisitorLimit::Memory => Problem::VisitorMemoryFull { node },
            VisitorLimit::Files => Problem::VisitorFilesFull { node },
            VisitorLimit::Share(service) => Problem::VisitorShareFull { node, service },
            VisitorLimit::Address(address) => Problem::VisitorAddressFull { node, address },
        }
    }
}

/// Why a node has refused or dropped clients within the last minute.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum VisitorProblem {
    #[n(0)]
    Limit(#[n(0)] VisitorLimit),
    /// `discod ingress` has crashed, and was restarted.
    #[n(1)]
    Restart,
}

/// A service that fails nearly all the requests that reach it through one node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FailingSite {
    /// The full name of the service.
    #[n(0)]
    pub service: String,
    /// The `IngressRoute::revision` that has served the requests.
    #[n(1)]
    pub revision: u64,
    /// The share of failures among the recent requests that have either failed or succeeded.
    #[n(2)]
    pub percent: u8,
}

/// How busy a node is with visitors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct VisitorLoad {
    #[n(0)]
    pub connections: u64,
    /// The memory that is charged for the open connections and requests. The next field is its
    /// limit.
    #[n(1)]
    pub bytes: u64,
    #[n(2)]
    pub bytes_max: u64,
    /// Refusals since the process began, for each kind of [`VisitorLimit`] in its order.
    #[n(3)]
    pub refused: [u64; 4],
    /// The limits that have refused a visitor within the last minute; at most 8.
    #[n(4)]
    pub reached: Vec<VisitorLimit>,
    #[n(5)]
    #[cbor(default)]
    pub failing_sites: Vec<FailingSite>,
}
