//! The one answer to "does this service run as declared?". The core computes it; commands, the
//! status, events and metrics read it.

use crate::worded;
use alloc::string::String;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// It runs as declared, sleeps, waits for its schedule, or has ended with 0.
    Ready,
    /// By `disco stop`.
    Stopped,
    /// The cluster is at work, within a deadline.
    Progressing(Cause),
    /// It lacks something, and goes on by itself once that is there.
    Blocked(Cause),
    /// It was tried, and has not worked.
    Failed(Cause),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cause {
    /// Whose reason it is: the service itself, or one that it waits for.
    pub service: String,
    pub reason: Reason,
    /// For people. It may be empty while all goes well.
    pub message: String,
}

worded! {
    /// A [`Condition`] without its cause.
    pub enum Phase {
        Ready = "ready",
        Stopped = "stopped",
        Progressing = "progressing",
        Blocked = "blocked",
        Failed = "failed",
    }
}

worded! {
    /// `docs/reference/json.md` explains each.
    pub enum Reason {
        Starting = "starting",
        Fetching = "fetching",
        Ending = "ending",
        Queued = "queued",
        JobRuns = "job_runs",
        Migrating = "migrating",
        VolumeBusy = "volume_busy",
        Unplaced = "unplaced",
        SecretMissing = "secret_missing",
        NodesMissing = "nodes_missing",
        ImageMissing = "image_missing",
        VolumeMissing = "volume_missing",
        PathMissing = "path_missing",
        Drill = "drill",
        DependencyIdle = "dependency_idle",
        NodeLost = "node_lost",
        TooFewNodes = "too_few_nodes",
        IngressClosed = "ingress_closed",
        NotListening = "not_listening",
        UpdateStopped = "update_stopped",
        Exited = "exited",
        Crashing = "crashing",
        Other = "other",
    }
}

impl Reason {
    /// Whether the cluster's own work does not remove it. If it lasts, the service is blocked.
    pub fn is_obstacle(self) -> bool {
        use Reason::*;
        matches!(
            self,
            Unplaced | SecretMissing | DependencyIdle | NodeLost | TooFewNodes | IngressClosed
        )
    }
}

impl Condition {
    pub fn phase(&self) -> Phase {
        match self {
            Condition::Ready => Phase::Ready,
            Condition::Stopped => Phase::Stopped,
            Condition::Progressing(_) => Phase::Progressing,
            Condition::Blocked(_) => Phase::Blocked,
            Condition::Failed(_) => Phase::Failed,
        }
    }

    pub fn cause(&self) -> Option<&Cause> {
        match self {
            Condition::Ready | Condition::Stopped => None,
            Condition::Progressing(cause)
            | Condition::Blocked(cause)
            | Condition::Failed(cause) => Some(cause),
        }
    }

    /// The cause, if the service is blocked or has failed.
    pub fn trouble(&self) -> Option<&Cause> {
        match self {
            Condition::Blocked(cause) | Condition::Failed(cause) => Some(cause),
            Condition::Ready | Condition::Stopped | Condition::Progressing(_) => None,
        }
    }

    /// Whether the service is as a person has asked.
    pub fn is_well(&self) -> bool {
        self.cause().is_none()
    }
}
