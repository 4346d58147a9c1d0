//! How much of its machine a node gives to the cluster.

use crate::base::units::{cores, size};
use alloc::{format, vec::Vec};
use core::fmt;
use minicbor::{Decode, Encode};

/// Memory and disk in bytes, and processors in thousandths. `None`: no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ResourceShare {
    #[n(0)]
    pub memory: Option<u64>,
    #[n(1)]
    pub cpus_milli: Option<u32>,
    #[n(2)]
    pub disk: Option<u64>,
}

/// What a node says about its share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ShareOffer {
    /// The node's settings.
    #[n(0)]
    pub configured: ResourceShare,
    /// The resources that placement counts on: the minimum of the settings, the control group's
    /// limits and the machine's size. `disk` is the space for volumes.
    #[n(1)]
    pub allocatable: ResourceShare,
    #[n(2)]
    pub problem: ShareProblem,
    /// Whether the node can mirror volumes (feature level 9). `None`: not known.
    #[n(3)]
    pub mirrors: Option<MirrorSupport>,
}

/// What the runner finds when it enforces the settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ShareProblem {
    /// The runner cannot enforce one of the settings.
    #[n(0)]
    pub is_uncapped: bool,
    /// The node's files take more than `disk`, so it runs no tasks.
    #[n(1)]
    pub is_full: bool,
}

impl ResourceShare {
    pub fn is_set(&self) -> bool {
        *self != ResourceShare::default()
    }
}

impl fmt::Display for ResourceShare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            self.memory.map(|bytes| format!("{} of memory", size(bytes))),
            self.cpus_milli.map(|milli| format!("{} cpus", cores(milli.into()))),
            self.disk.map(|bytes| format!("{} of disk", size(bytes))),
        ];
        f.write_str(&parts.into_iter().flatten().collect::<Vec<_>>().join(", "))
    }
}

/// Whether a node can mirror volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum MirrorSupport {
    /// The node has the DRBD module. Whether the module loads shows only when a volume needs it.
    #[n(0)]
    Ready,
    #[n(1)]
    LacksRoot,
    #[n(2)]
    LacksModule,
    /// The module is loaded, but in another version, for other software, or outside a container.
    #[n(3)]
    Unusable,
}
