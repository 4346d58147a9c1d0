//! A service's condition: the single answer to "does this service run as declared?". The core
//! computes the condition; commands, the status, events and metrics read it.

use crate::worded;
use alloc::string::String;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The service runs as declared, sleeps, waits for its schedule, or has exited with code 0.
    Ready,
    /// A user has stopped the service with `disco stop`.
    Stopped,
    /// The cluster is still working on the service, and has a deadline for that.
    Progressing(Cause),
    /// The service lacks something, and continues by itself once that is available.
    Blocked(Cause),
    /// The cluster has tried to run the service, without success.
    Failed(Cause),
}

/// Why a service is not ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cause {
    /// The service that has the reason: the service itself, or a service that it waits for.
    pub service: String,
    pub reason: Reason,
    /// A message for the user. It may be empty while there is no trouble.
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
    /// The code of a [`Cause`]. `docs/reference/json.md` explains each reason.
    pub enum Reason {
        Starting = "starting",
        Fetching = "fetching",
        Ending = "ending",
        Queued = "queued",
        JobRuns = "job_runs",
        FirstStart = "first_start",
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
    /// Whether this reason does not go away through the cluster's own work. If such a reason lasts,
    /// the service is blocked.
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

    /// Whether the service is in the state that the user has asked for: ready or stopped.
    pub fn is_well(&self) -> bool {
        self.cause().is_none()
    }
}
