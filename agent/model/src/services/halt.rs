//! Services that a person has stopped. Their tasks stay, with their files, but have no processes.

use minicbor::{Decode, Encode};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ManualStop {
    /// It still runs, because services that need it are ending.
    #[n(0)]
    Stopping,
    #[n(1)]
    Stopped,
    /// It is still stopped, because services that it needs are starting.
    #[n(2)]
    Starting,
}
