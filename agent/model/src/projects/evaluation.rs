//! The result of one run of `configure()`.
//!
//! A script may declare something else at each run: it can ask an API, or read the clock. So a
//! version stores the result that its plan has shown, and later runs only find the hooks again.

use super::{script::Declaration, secret::SecretValue};
use alloc::{string::String, vec::Vec};
use minicbor::{Decode, Encode, bytes::ByteVec};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Evaluation {
    /// As the script wrote it. Images, files and volumes are resolved each time it takes effect, so
    /// that a rollback finds the data where it is by then.
    pub declaration: Declaration,
    /// For the plan of a rollback.
    pub warnings: Vec<String>,
    /// Equal for runs that declare the same, and register the same hooks.
    pub fingerprint: u64,
    pub has_hooks: bool,
    /// What `fetch` and `run` have returned, in a form that only the script's host reads. With
    /// these, the hooks load while an API is down.
    pub responses: Option<SecretValue>,
}

/// An [`Evaluation`] in a plan, the log and the state. It is encrypted, because a response may have
/// credentials, and so that no client can make one up.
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
