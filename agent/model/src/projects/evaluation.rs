//! How a version stores the result of a run of `configure()`.
//!
//! A script may declare something different at each run: it can ask an API, or read the clock. So a
//! version stores the result that its plan has shown, and later runs only register the hooks again.

use minicbor::{Decode, Encode, bytes::ByteVec};

/// An `Evaluation` in a plan, the log and the state. It is encrypted, because a response may
/// contain credentials, and so that no client can forge an evaluation.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SealedEvaluation {
    #[n(0)]
    pub declaration: ByteVec,
    #[n(1)]
    pub fingerprint: u64,
    #[n(2)]
    pub has_hooks: bool,
    #[n(3)]
    pub responses: Option<ByteVec>,
}
