//! What a node reports about one of its tasks.

use super::{health::Baseline, task_note::TaskNote};
use crate::{
    base::{codec, exit::ProcessExit, ids::TaskNumber, limits::EVENT_TEXT_BYTES_MAX},
    network::table::NetworkAttachment,
    volumes::first_start::{FirstStart, import::ImportsByVolume},
};
use alloc::{boxed::Box, collections::BTreeMap, format, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// What the task's node last reported about the task.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TaskReport {
    #[n(0)]
    pub number: TaskNumber,
    #[n(1)]
    pub state: TaskState,
    #[n(2)]
    pub exit: Option<ProcessExit>,
    /// Why the task does not run, as a message for the user.
    #[n(3)]
    pub error: String,
    /// Maps each declared port to the port on the node.
    #[n(4)]
    pub ports: BTreeMap<u16, u16>,
    #[n(5)]
    pub restarts: u32,
    #[n(6)]
    pub pid: u32,
    /// The progress in percent while the node downloads the task's image, or the image of the
    /// service's next version.
    #[n(7)]
    pub pull_percent: Option<u8>,
    /// Set to a later version of the service once the node has downloaded that version's image. An
    /// update to that version may now stop the task.
    #[n(8)]
    pub prefetched_version: Option<u64>,
    /// The TCP ports on which the task listens in its own network. `None`: it has no such network,
    /// or its node has not checked yet.
    #[n(9)]
    pub listening: Option<Vec<u16>>,
    /// The error of a failed health check: why the task does not count as running yet, or why it
    /// was last restarted.
    #[n(10)]
    pub unhealthy: Option<String>,
    #[n(11)]
    pub held_files: Option<Vec<WithheldFiles>>,
    /// The code of `error`, or of `unhealthy` if there is no error (feature level 8). If there is a
    /// text but no code, an earlier release has made the report.
    #[n(12)]
    pub note: Option<TaskNote>,
    /// How the container was connected at its last start (feature level 8).
    #[n(13)]
    pub attachment: Option<NetworkAttachment>,
    /// See `TaskEvent::FileWritten` (feature level 14).
    #[n(14)]
    pub written_file: Option<String>,
    /// Set while the task is in its first start on a new volume (feature level 13).
    #[n(20)]
    pub first_start: Option<FirstStart>,
    /// See `TaskEvent::Imports` (feature level 14).
    #[n(21)]
    pub imports: Option<ImportsByVolume>,
    /// `Some(true)`: the task is a server or a worker. It has a health check, has exposed or opened
    /// a port, or has stayed up for ten minutes (feature level 14).
    #[n(22)]
    pub is_long_running: Option<bool>,
    /// The answer to `TaskOrder::baseline_request` (feature level 14).
    #[n(23)]
    pub baseline: Option<Baseline>,
    /// `Some(true)`: the new task of an update has given its first response, and waits only for the
    /// end of its `grace` (feature level 14).
    #[n(24)]
    pub has_answered: Option<bool>,
    /// Set for a new task of a device's turn (feature level 15).
    #[n(25)]
    pub turn: Option<Box<TurnReport>>,
    /// On a device: why the task is *down*. It is in a crash loop, cannot start, or has not got ready
    /// within its deadline (feature level 15).
    #[n(26)]
    pub down: Option<String>,
    /// On a device: why the download of the task's image, or of the next one, has made no progress
    /// within its deadline (feature level 15).
    #[n(27)]
    pub stalled: Option<Box<StalledDownload>>,
}

/// Changes of a file or folder beside cluster.js that the node has not brought into its volume,
/// because they would replace or delete what a service has written there.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct WithheldFiles {
    /// The path as written in cluster.js.
    #[n(0)]
    pub path: String,
    /// How many files would be lost.
    #[n(1)]
    pub count: u64,
    /// The first of these files, with paths like `path`.
    #[n(2)]
    pub names: Vec<String>,
    /// Set if the changes come from `disco restart` (feature level 13). They are then no problem in
    /// the status, except on a restored volume, and `names` has the files to which the limit
    /// applies.
    #[n(3)]
    pub restart_limit: Option<crate::volumes::local_part::RestartLimit>,
}

impl WithheldFiles {
    /// A report names at most this many files.
    pub const NAMES_MAX: usize = 8;

    /// Identifies the names and the number of the files. It is the same on the node and on the
    /// leader, which shortens long names.
    pub fn fingerprint(&self) -> u64 {
        let names =
            self.names.iter().map(|name| &name[..name.floor_char_boundary(EVENT_TEXT_BYTES_MAX)]);
        codec::fingerprint_of(&(self.count, Vec::from_iter(names)))
    }

    /// The files, like `./conf/a, ./conf/b and 3 more`.
    pub fn list(&self) -> String {
        match self.count.saturating_sub(self.names.len() as u64) {
            0 => self.names.join(", "),
            more => format!("{} and {more} more", self.names.join(", ")),
        }
    }
}

impl TaskReport {
    /// Whether this report uses any of the fields that feature level 7 added.
    pub(crate) fn has_new_fields(&self) -> bool {
        self.pull_percent.is_some()
            || self.prefetched_version.is_some()
            || self.listening.is_some()
            || self.unhealthy.is_some()
    }

    /// Whether this report uses any of the fields that only devices fill in.
    pub fn has_device_fields(&self) -> bool {
        self.turn.is_some() || self.down.is_some() || self.stalled.is_some()
    }

    /// Whether the task's node has refused to start it, because its data is missing.
    pub fn lacks_data(&self) -> bool {
        self.note == Some(TaskNote::DataMissing)
    }

    /// Whether the task is not ready because it answers its first request with a server error.
    pub fn has_server_error(&self) -> bool {
        matches!(self.note, Some(TaskNote::ServerError { .. }))
    }

    /// Whether a task that is not ready yet answers requests, if only with server errors.
    pub fn answers(&self) -> bool {
        self.has_answered.is_some() || self.has_server_error()
    }

    /// The initial value for a task whose node has not reported it yet.
    pub fn pending(number: TaskNumber) -> TaskReport {
        let error = String::new();
        let ports = BTreeMap::new();
        TaskReport {
            number,
            state: TaskState::Pending,
            exit: None,
            error,
            ports,
            restarts: 0,
            pid: 0,
            pull_percent: None,
            prefetched_version: None,
            listening: None,
            unhealthy: None,
            held_files: None,
            note: None,
            attachment: None,
            written_file: None,
            first_start: None,
            imports: None,
            is_long_running: None,
            baseline: None,
            has_answered: None,
            turn: None,
            down: None,
            stalled: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum TaskState {
    /// Placed; its node has not reported it yet.
    #[n(0)]
    Pending,
    /// The task is not healthy yet, or it waits for its next restart. Without a health check, it is
    /// healthy once it has run for `grace`.
    #[n(1)]
    Starting,
    #[n(2)]
    Running,
    /// The task was asked to stop, perhaps because it is unhealthy.
    #[n(3)]
    Stopping,
    /// The task ended as intended: it was asked to stop, or it exited with code 0 and no restart is
    /// wanted.
    #[n(4)]
    Exited,
    /// The task ended and will not be restarted, or it could not be started.
    #[n(5)]
    Failed,
    /// Its processes are paused, because too few nodes are alive.
    #[n(6)]
    Paused,
    /// The task does not run, because too few nodes are alive.
    #[n(7)]
    Held,
}

impl TaskState {
    pub fn as_str(self) -> &'static str {
        match self {
            TaskState::Pending => "pending",
            TaskState::Starting => "starting",
            TaskState::Running => "running",
            TaskState::Stopping => "stopping",
            TaskState::Exited => "exited",
            TaskState::Failed => "failed",
            TaskState::Paused => "paused",
            TaskState::Held => "held",
        }
    }

    pub fn ended(self) -> bool {
        matches!(self, TaskState::Exited | TaskState::Failed)
    }
}

/// How far a task's part in a turn (`task::turn`) has got on its device.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TurnReport {
    #[n(0)]
    pub stage: TurnStage,
    /// Why this task has failed the turn, if it has.
    #[n(1)]
    pub failure: Option<String>,
    /// The device has lost its power or its contact with the leader during the turn.
    #[n(2)]
    pub is_disturbed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum TurnStage {
    /// The former task runs. The new one waits for the turn's images, or for a dependency.
    #[default]
    #[n(0)]
    Waiting,
    /// The new task is meant to run.
    #[n(1)]
    Trying,
    /// The new task has been ready, so the former one is not needed.
    #[n(2)]
    Ready,
    /// The whole turn has worked. A crash loop still fails it for `DEVICE_WAY_BACK_MS`.
    #[n(3)]
    Worked,
    /// That time is over.
    #[n(4)]
    Settled,
    /// The turn has failed, and the former task runs again.
    #[n(5)]
    Returned,
    /// The turn has failed, but the new task stays.
    #[n(6)]
    Stayed,
}

impl TurnStage {
    pub fn has_failed(self) -> bool {
        matches!(self, TurnStage::Returned | TurnStage::Stayed)
    }

    pub fn has_worked(self) -> bool {
        matches!(self, TurnStage::Worked | TurnStage::Settled)
    }
}

/// A download that has made no progress for `update.deadline`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StalledDownload {
    /// The version of the service that needs the image.
    #[n(0)]
    pub version: u64,
    #[n(1)]
    pub why: String,
}
