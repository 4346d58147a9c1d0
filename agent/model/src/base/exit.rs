//! How a process has ended.

use minicbor::{Decode, Encode};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ProcessExit {
    #[n(0)]
    Code(#[n(0)] i32),
    #[n(1)]
    Signal(#[n(0)] i32),
    /// The exit status is unknown, because the runtime found the task already running and is not
    /// its parent process. Treated as a failure.
    #[n(2)]
    Unknown,
}
