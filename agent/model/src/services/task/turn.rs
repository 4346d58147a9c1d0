//! A device's *turn* in an update: all new tasks of one project, and the former tasks as the *way
//! back*.
//!
//! The leader places the new tasks beside the former ones, and the device does the rest without a
//! further message. Each new task has one *part* in the turn. Decision 0036 has the reasons.

use crate::base::ids::TaskNumber;
use alloc::{string::String, vec::Vec};
use minicbor::{Decode, Encode};

pub use crate::services::task_report::{StalledDownload, TurnReport, TurnStage};

/// What the leader has decided about one new task of a turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TurnPart {
    /// The former task. `None`: the service is new on the device.
    #[n(0)]
    pub replaces: Option<TaskNumber>,
    /// The former task stops before the new one starts, instead of when that is ready.
    #[n(1)]
    pub stops_first: bool,
    /// The new task takes all files of the former container, and gives them back in a return.
    #[n(2)]
    pub takes_files: bool,
    #[n(3)]
    pub way_back: WayBack,
    /// For how long the new task must run without a crash.
    #[n(4)]
    pub watch_ms: u64,
    /// The former task was down, so the new one cannot fail the turn.
    #[n(5)]
    pub was_down: bool,
    /// A user has restarted just this task, so its failure says nothing about a version.
    #[n(6)]
    pub is_restart: bool,
}

/// Whether the former task may start again after the new one has run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum WayBack {
    #[default]
    #[n(0)]
    Open,
    /// The new image may have changed the data. So only a task that has failed itself gives way.
    #[n(1)]
    IfItFails,
    #[n(2)]
    Closed,
}

/// A part, with what the device needs to judge its task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TurnOrder {
    #[n(0)]
    pub part: TurnPart,
    #[n(1)]
    pub deadline_ms: u64,
    /// The task works only once it has exited with code 0.
    #[n(2)]
    pub is_job: bool,
    /// The TCP ports on which the task must listen, because earlier versions did.
    #[n(3)]
    pub ports: Vec<u16>,
    /// Another version is meant for the device by now.
    #[n(4)]
    pub is_superseded: bool,
    /// What the device has reported last. It goes on from there if it has lost its stored orders.
    #[n(5)]
    pub reported: TurnReport,
}

/// What a device stores about a part, so that it can go on after a power cut.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TurnProgress {
    #[n(0)]
    pub report: TurnReport,
    /// The device's running time that counts towards the deadline, or that has passed since the
    /// turn has worked.
    #[n(1)]
    pub spent_ms: u64,
}

/// A change to a device's turn, which the leader has decided.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum TurnChange {
    /// Places these tasks. That ends the project's earlier turn on the device.
    #[n(0)]
    Begin(#[n(0)] Vec<NewTask>),
    /// These new tasks work, so the former ones are only kept as the way back.
    #[n(1)]
    Worked(#[n(0)] Vec<TaskNumber>),
    #[n(2)]
    End(#[n(0)] Vec<PartOutcome>),
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NewTask {
    #[n(0)]
    pub service: String,
    #[n(1)]
    pub version: u64,
    #[n(2)]
    pub part: TurnPart,
}

/// How the part of one new task has ended.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PartOutcome {
    #[n(0)]
    pub task: TaskNumber,
    /// The former task is wanted again, and the new one is not.
    #[n(1)]
    pub has_returned: bool,
    #[n(2)]
    pub setback: Option<Setback>,
}

/// What a failed turn means for a service's update on that device.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Setback {
    /// The device gets another turn.
    #[n(0)]
    Repeat,
    /// The update has failed there, for this reason. With an excuse, that does not count against the
    /// version.
    #[n(1)]
    Failure(#[n(0)] String, #[n(1)] Option<Excuse>),
}

/// Why a failure on a device does not count against the version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Excuse {
    /// See `TurnReport::is_disturbed`.
    #[n(0)]
    Disturbed,
    /// Another service of the turn has failed.
    #[n(1)]
    OtherService,
}

/// Why a device's task needs a turn although no new version is meant for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum RestartCause {
    /// A user has asked for the restart of this task.
    #[n(0)]
    Request,
    /// A user has set one of its secrets.
    #[n(1)]
    Secret,
}
