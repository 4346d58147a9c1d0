//! The release that devices must run, and how a device and the leader agree on its program.
//!
//! Programs are named by their SHA-256, in lower-case hex digits, and architectures as Rust names
//! them.

use crate::base::ids::{NodeId, TaskNumber};
use alloc::{collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// A program for each architecture.
pub type Programs = BTreeMap<String, String>;

/// What `disco upgrade` has recorded for the devices (feature level 14).
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DeviceRelease {
    /// Changes with each `disco upgrade`. A program that has failed on a device is tried again only
    /// under a new number.
    #[n(0)]
    pub number: u64,
    #[n(1)]
    pub programs: Programs,
    /// The programs to which `disco upgrade --back` returns.
    #[n(2)]
    pub previous: Programs,
    /// The programs that `disco upgrade --back` has replaced.
    #[n(3)]
    pub withdrawn: Vec<String>,
    /// How long a device's trial may take, in seconds.
    #[n(4)]
    pub within_s: u32,
}

impl DeviceRelease {
    /// Whether a device with this `architecture` should run another program than `running`.
    pub fn is_behind(&self, architecture: &str, running: &str) -> bool {
        match self.programs.get(architecture) {
            Some(program) => program != running,
            None => self.withdrawn.is_empty() || self.withdrawn.iter().any(|it| it == running),
        }
    }
}

/// The program that a device has last reported (feature level 14).
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DeviceProgram {
    #[n(0)]
    pub sha256: String,
    /// What `discod --version` prints.
    #[n(1)]
    pub version: String,
    #[n(2)]
    pub architecture: String,
    /// Why the recorded release has failed on the device.
    #[n(3)]
    pub failure: Option<String>,
    /// Whether the device does not run the recorded release. The state keeps this up to date.
    #[n(4)]
    pub is_behind: bool,
}

/// What a device says when it asks which program it must run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProgramReport {
    pub architecture: String,
    pub sha256: String,
    pub version: String,
    /// The program that ran before the last upgrade. Empty if there is none.
    pub before: String,
    pub is_on_trial: bool,
    /// Whether the running program has got the leader's orders.
    pub has_orders: bool,
    /// The last order that the device has tried to carry out.
    pub last_order: Option<ProgramOrder>,
    /// Why `last_order` has failed.
    pub failure: Option<String>,
}

/// Tells a device to run a program on trial.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProgramOrder {
    pub sha256: String,
    /// `DeviceRelease::number`.
    pub release: u64,
    pub within_s: u32,
    /// The tasks that are up now, and must still be up for the trial to be confirmed.
    pub tasks: Vec<TaskNumber>,
}

/// The leader's answer to a `ProgramReport`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramAnswer {
    /// The device's name in the cluster.
    pub name: String,
    pub step: ProgramStep,
    /// Whether the state has what the device has reported. Until it has, the device asks again.
    pub is_recorded: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProgramStep {
    /// The device keeps its program.
    Keep,
    Try(ProgramOrder),
    /// The program on trial cannot be confirmed yet, for this reason.
    Wait(String),
    /// The device runs the recorded program, and keeps it. This ends a trial.
    Confirm,
    /// The program on trial is no longer wanted.
    GiveUp,
}

/// The programs that a manager must store for devices, and the servers that may have them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StockList {
    pub programs: Vec<String>,
    pub sources: Vec<(NodeId, String)>,
}
