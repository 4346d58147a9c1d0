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
    /// The code of a [`Cause`]. The comments of the variants become `docs/reference/codes.md`.
    pub enum Reason {
        /// A task is not healthy yet, or its node has yet to confirm that it is.
        Starting = "starting",
        /// A node is downloading the service's image.
        Fetching = "fetching",
        /// An old task has not stopped yet.
        Ending = "ending",
        /// The service waits for another build or update that comes first.
        Queued = "queued",
        /// The service is a job, and other services wait for it to finish.
        JobRuns = "job_runs",
        /// The service is late or has failed, but keeps starting because it may be importing data
        /// into a new volume.
        FirstStart = "first_start",
        /// `update.before` has not finished yet. After a failover, it can also mean that a
        /// migration or a restart is still to come, or is being tried again.
        Migrating = "migrating",
        /// The service's volume is being backed up, or is moving.
        VolumeBusy = "volume_busy",
        /// A task has no node.
        Unplaced = "unplaced",
        /// A secret that the service uses is not set.
        SecretMissing = "secret_missing",
        /// After a restore, not all of the service's nodes are ready.
        NodesMissing = "nodes_missing",
        /// After a restore, the service's pushed image or its uploaded files are not back.
        ImageMissing = "image_missing",
        /// After a restore, the service's volume is not filled.
        VolumeMissing = "volume_missing",
        /// After a restore, a host path that the service mounts is not back.
        PathMissing = "path_missing",
        /// A [restore drill](docs/reference/restoring.md#drills) leaves the service out.
        Drill = "drill",
        /// The service waits for another service that is stopped, or that has no task that could
        /// reach the awaited state.
        DependencyIdle = "dependency_idle",
        /// The service's volume or its migration is on a lost node, or the service is tied to a
        /// lost node.
        NodeLost = "node_lost",
        /// Fewer than `min_nodes` nodes are alive.
        TooFewNodes = "too_few_nodes",
        /// The service has a public name, and no node can open the ports for clients.
        IngressClosed = "ingress_closed",
        /// Nothing listens on a published port on which an earlier task listened.
        NotListening = "not_listening",
        /// The service's newest version has not become ready.
        UpdateStopped = "update_stopped",
        /// A task has failed, and is not started again.
        Exited = "exited",
        /// A task has exited five times in a row. While the state is `progressing`, it means that
        /// the task must first stay up.
        Crashing = "crashing",
        /// The reason comes from a later release.
        Other = "other",
    }
}

impl Reason {
    /// Whether the cluster cannot remove this cause by itself, such as a missing secret. If such a
    /// cause lasts, the service counts as blocked rather than progressing.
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
    pub fn blocking_cause(&self) -> Option<&Cause> {
        match self {
            Condition::Blocked(cause) | Condition::Failed(cause) => Some(cause),
            Condition::Ready | Condition::Stopped | Condition::Progressing(_) => None,
        }
    }

    /// Whether the service is in the state that the user has asked for: ready or stopped.
    pub fn is_as_desired(&self) -> bool {
        self.cause().is_none()
    }
}
