//! Tracks this node's lease, a time-limited permission from the leader to run certain tasks (see
//! `model::volumes::lease`). Decides which tasks may run now, and when the lease must be passed to
//! the task runtime.

use disco_model::{
    services::{service::ServiceSpec, task::TaskCall},
    volumes::lease::Lease,
};

#[derive(Default)]
pub(super) struct HeldLease {
    /// When this node asked for its newest lease. `None`: this process has no lease, but the
    /// runtime may still hold the lease of an earlier process.
    since: Option<u64>,
    /// The value of `since` that was last sent to the runtime.
    last_sent: Option<u64>,
    /// True if the runtime has refused or ended a task because it considers the lease expired. The
    /// runtime may be right even if this process disagrees, because only the runtime's clock counts
    /// the time during which the machine was suspended.
    is_rejected_by_runtime: bool,
}

impl HeldLease {
    pub(super) fn renew(&mut self, since: u64) {
        (self.since, self.is_rejected_by_runtime) = (self.since.max(Some(since)), false);
    }

    pub(crate) fn mark_rejected_by_runtime(&mut self) {
        (self.last_sent, self.is_rejected_by_runtime) = (None, true);
    }

    /// Returns when a running task of this service must stop, unless the lease is renewed.
    pub(crate) fn end_of(&self, spec: &ServiceSpec) -> Option<u64> {
        Some(self.since? + Lease::for_spec(spec)?.stopped_after_ms())
    }

    pub(crate) fn lets_start(&self, spec: &ServiceSpec, now: u64) -> bool {
        Lease::for_spec(spec).is_none()
            || (!self.is_rejected_by_runtime && self.end_of(spec).is_some_and(|end| now < end))
    }

    /// When to ask for a new lease.
    pub(crate) fn renewal_at(&self, shortest: Lease) -> u64 {
        if self.is_rejected_by_runtime {
            return 0;
        }
        self.since.map_or(0, |since| since + shortest.renewed_after_ms())
    }

    /// Returns the call that tells the task runtime about this node's newest lease, or `None` if no
    /// call is needed now. The runtime stops the tasks when their lease expires, so it must learn
    /// of renewals. `shortest` is the shortest lease duration that a task on this node needs.
    pub(super) fn pass_to_runtime(&mut self, shortest: Lease) -> Option<TaskCall> {
        // The runtime has rejected this lease as expired, so only a renewed one is worth sending.
        if self.is_rejected_by_runtime {
            return None;
        }
        // A lease is represented by its start time: the moment at which this node asked for it.
        let lease_start_ms = self.since?;

        // The runtime writes each lease to disk, and a new one may arrive every second. So skip
        // leases that are only slightly newer than the last one sent.
        let min_gap_ms = shortest.renewed_after_ms() / 2;
        if let Some(last_sent_start_ms) = self.last_sent
            && lease_start_ms < last_sent_start_ms + min_gap_ms
        {
            return None;
        }
        self.last_sent = Some(lease_start_ms);
        Some(TaskCall::Lease { since_ms: lease_start_ms })
    }
}
