//! A task's first start on a new volume.
//!
//! Database images create their files and import a dump only while their volume is empty, so an
//! interrupted import is never finished. Disco therefore does not stop such a task by itself.
//!
//! The state names the volumes that may be new (`TaskOrder::new_volumes`). The runner reports
//! whether the task has found one of them new, and has written to it ([`NewVolumeUse`]). The node's
//! daemon decides when the first start is over, and reports [`FirstStart`] until then.

use minicbor::{Decode, Encode};

/// What a task in its first start has done so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum FirstStart {
    /// It has not written to a new volume yet, so stopping it loses nothing.
    #[n(0)]
    Unwritten,
    /// It has written to a new volume, and may be importing data.
    #[n(1)]
    Written,
}

/// The runner's report about a process that has started on a new volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NewVolumeUse {
    #[n(0)]
    pub stage: FirstStart,
    /// How long the process has been running.
    #[n(1)]
    pub age_ms: u64,
    /// The start period of the task's health check, from its service or else from its image.
    #[n(2)]
    pub start_period_ms: u64,
    /// Whether the image exposes a TCP port, so that the program is expected to listen.
    #[n(3)]
    pub exposes_port: bool,
}
