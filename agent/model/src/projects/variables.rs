//! Where the variables of a Compose file are inside its secrets.
//!
//! With these positions, the leader can keep a value that a folder lacks, and `disco secret set
//! NAME` reaches `${NAME}` inside a longer text. In both cases, no value leaves the cluster.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};
use core::ops::Range;
use minicbor::{Decode, Encode};

/// How a secret is made of text and variables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Composition {
    /// The uses of variables, in the order of the text. They do not overlap.
    #[n(0)]
    pub uses: Vec<VariableUse>,
    /// The leader's fingerprint of the text around the variables.
    #[n(1)]
    pub frame: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct VariableUse {
    #[n(0)]
    pub name: String,
    #[n(1)]
    pub bytes: Range<usize>,
    /// The variable stands between the single quotes of a shell.
    #[n(2)]
    pub is_quoted: bool,
    /// A value from `disco secret set` overrides the variable only if it was set after this time.
    /// An apply has replaced the earlier ones.
    #[n(3)]
    pub replaced_ms: u64,
    /// The secret of the first project from which `cluster.deploy` has the value. The leader sets
    /// this field.
    #[n(4)]
    pub deploy_secret: Option<String>,
    /// The leader's fingerprint of the value, encrypted as the secret `deploy_secret`, or else as
    /// the secret `name`. So the state can compare the value with that secret, without a key.
    #[n(5)]
    pub fingerprint: u64,
    /// Only in a request: the folder lacks the value, and `bytes` has a placeholder.
    #[n(6)]
    pub kept: Option<KeptValue>,
}

/// Where the cluster has the value of a variable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeptValue {
    /// The secret that has the value. `None`: no secret of a stack has it.
    #[n(0)]
    pub secret: Option<String>,
    /// That secret consists of the value alone.
    #[n(1)]
    pub is_whole: bool,
}

/// What `disco` needs to know before it reads a project's Compose files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct StoredVariables {
    /// `ModuleSet::variables` of the deployed version.
    #[n(0)]
    pub manifest: Option<String>,
    #[n(1)]
    pub has_version: bool,
    /// When `disco secret set` has set each name.
    #[n(2)]
    pub by_hand: BTreeMap<String, u64>,
    /// The project's secrets that have variables in them.
    #[n(3)]
    pub composed: BTreeSet<String>,
    /// `None` from releases up to 5608299a.
    #[n(4)]
    pub comparison: Option<Comparison>,
    /// `Some(true)`: hooks, health checks, headers and labels can have secrets (feature level 14).
    #[n(5)]
    pub has_secrets_in_all_fields: Option<bool>,
}

/// Lets a folder tell whether a stored value differs from its own value, and which of the two is
/// newer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Comparison {
    /// The salt for the digests of values. It is derived from the managers' key, so that a copy of
    /// the state does not help to guess values. Only clients that may apply the project get it.
    #[n(0)]
    pub salt: [u8; 32],
    /// The cluster's time at its newest log entry.
    #[n(1)]
    pub now_ms: u64,
    /// When the deployed version was applied.
    #[n(2)]
    pub applied_ms: u64,
}
