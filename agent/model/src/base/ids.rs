//! Ids. Each id has its own type, so that a node's id cannot be used as a member's id.

use core::{fmt, str::FromStr};
use minicbor::{Decode, Encode};

macro_rules! hex_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Default)]
        #[cbor(transparent)]
        pub struct $name(#[n(0)] pub u64);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }
        impl FromStr for $name {
            type Err = BadId;
            fn from_str(text: &str) -> Result<Self, BadId> {
                let plain = text.len() == 16 && text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
                if !plain {
                    return Err(BadId);
                }
                u64::from_str_radix(text, 16).map($name).map_err(|_| BadId)
            }
        }
    };
}

hex_id! {
    /// A cluster: the nodes that share one state and one CA. The id is random; `disco` or the first
    /// node creates it.
    ClusterId
}
hex_id! {
    /// A machine that runs `discod`. The id is derived from the public key in the machine's data
    /// dir, so it stays the same after restarts and changes of address.
    NodeId
}

hex_id! {
    /// An administrator's key: the first 8 bytes of its SHA-256. Certificates that were issued
    /// before the cluster kept a list of administrators have a random id.
    AdminId
}

/// The text is not 16 lower-case hex digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BadId;
impl fmt::Display for BadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not an id (16 hex digits)")
    }
}
impl core::error::Error for BadId {}

/// The id of one membership in the Raft group, also called a *seat*. A node that is demoted and
/// promoted again gets a new id, because it deleted the record of its votes when it left the group.
/// The ids are never reused, and are never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct MemberId(#[n(0)] pub u64);

/// The id of one decision to launch an instance. Cluster id, recovery epoch and log index together
/// make it unique for ever.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct OperationId {
    #[n(0)]
    pub cluster: ClusterId,
    #[n(1)]
    pub epoch: u32,
    #[n(2)]
    pub index: u64,
}
impl fmt::Display for OperationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.cluster, self.epoch, self.index)
    }
}

impl FromStr for OperationId {
    type Err = BadId;
    fn from_str(text: &str) -> Result<Self, BadId> {
        let mut parts = text.splitn(3, '-');
        let mut part = || parts.next().ok_or(BadId);
        let operation = OperationId {
            cluster: part()?.parse()?,
            epoch: part()?.parse().map_err(|_| BadId)?,
            index: part()?.parse().map_err(|_| BadId)?,
        };
        // Accept only the spelling that `Display` writes: no signs, no leading zeros.
        if alloc::format!("{operation}") == text { Ok(operation) } else { Err(BadId) }
    }
}

/// Identifies a client's request. The state remembers the answer under this id, so that a repeated
/// request is not applied twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct RequestId {
    #[n(0)]
    pub client: u64,
    #[n(1)]
    pub sequence: u64,
}

/// Connects an `Input::Request` with the `Effect::Reply` that answers it. Local to one process,
/// never on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestTicket(pub u64);

/// Monotonic time and wall time in milliseconds, as read by the driver. `wall` counts from 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Now {
    pub mono: u64,
    pub wall: u64,
}

/// A task's number. Numbers are assigned in ascending order across the whole cluster, and are never
/// reused. Users see a task as `service.number`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct TaskNumber(#[n(0)] pub u64);
