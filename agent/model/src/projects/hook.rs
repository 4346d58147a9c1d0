//! The progress of a script's hooks, which is stored so that a new leader can continue from there
//! (feature level 11).

use alloc::{collections::BTreeMap, string::String};
use minicbor::{Decode, Encode};

/// `disco logs` shows a script's output under this name, which no service can have.
pub const SCRIPT_LOG: &str = "cluster.js";

pub fn is_script_log(full_name: &str) -> bool {
    full_name.rsplit('/').next() == Some(SCRIPT_LOG)
}

/// The records by the names of the hooks, like `every(7 d)`; a second hook of the same kind is
/// `every(7 d)#2`. Timers that are due more often than `TIMER_STORED_MS_MIN` have no record.
pub type HookRecords = BTreeMap<String, HookRecord>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct HookRecord {
    /// What the hook's last call was for: the time at which a timer was due, the id of an event, or
    /// the version of a key (0: the key does not exist).
    #[n(0)]
    pub position: u64,
    #[n(1)]
    pub last_run: Option<HookRun>,
}

impl HookRecord {
    pub fn result(&self) -> Option<&HookResult> {
        self.last_run.as_ref().map(|run| &run.result)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct HookRun {
    #[n(0)]
    pub began_ms: u64,
    /// See `ModuleSet::version`.
    #[n(1)]
    pub version: u64,
    #[n(2)]
    pub result: HookResult,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum HookResult {
    /// This is stored before the call is made, so that no call is made twice.
    #[n(0)]
    Running,
    #[n(1)]
    Succeeded,
    /// The first line of the error.
    #[n(2)]
    Failed(#[n(0)] String),
    /// The call was interrupted, because the modules or the leader changed.
    #[n(3)]
    Interrupted,
}

/// A row of `disco hook ls`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct HookView {
    #[n(0)]
    pub name: String,
    /// See `HookRegistration::function`.
    #[n(1)]
    pub function: String,
    #[n(2)]
    pub last_run: Option<HookRun>,
    #[n(3)]
    pub next_ms: Option<u64>,
    /// How many calls of the hook are waiting.
    #[n(4)]
    pub waiting: u32,
}
