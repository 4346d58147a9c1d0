//! This node's lease (`model::lease`): which tasks may run now, and what the runtime knows of it.

use crate::model::{lease::Lease, service::ServiceSpec, task::TaskCall};

#[derive(Default)]
pub(super) struct HeldLease {
    /// When this node asked for its newest lease. `None`: this process has no lease, but the runtime may still hold the lease of an earlier
    /// process.
    since: Option<u64>,
    /// The value that the runtime got last.
    told: Option<u64>,
    /// The runtime has refused or ended a task. The lease may really have expired, because the runtime's clock also counts the time in
    /// which the machine sleeps.
    is_doubted: bool,
}

impl HeldLease {
    pub fn renew(&mut self, since: u64) {
        (self.since, self.is_doubted) = (self.since.max(Some(since)), false);
    }

    pub fn doubt(&mut self) {
        (self.told, self.is_doubted) = (None, true);
    }

    /// When a running task must stop.
    pub fn end_of(&self, spec: &ServiceSpec) -> Option<u64> {
        Some(self.since? + Lease::of(spec)?.stopped_after_ms())
    }

    pub fn lets_start(&self, spec: &ServiceSpec, now: u64) -> bool {
        Lease::of(spec).is_none() || (!self.is_doubted && self.end_of(spec).is_some_and(|end| now < end))
    }

    /// When to ask for a new lease.
    pub fn renewal_at(&self, shortest: Lease) -> u64 {
        self.since.filter(|_| !self.is_doubted).map_or(0, |since| since + shortest.renewed_after_ms())
    }

    /// The call that the runtime needs, if it needs one. Not every lease is passed on, because a worker gets one each second and the
    /// runtime writes each lease to the disk.
    pub fn tell(&mut self, shortest: Lease) -> Option<TaskCall> {
        let is_news = |since: &u64| !self.is_doubted && self.told.is_none_or(|told| told + shortest.renewed_after_ms() / 2 <= *since);
        let since_ms = self.since.filter(is_news)?;
        self.told = Some(since_ms);
        Some(TaskCall::Lease { since_ms })
    }
}
