//! Leases for the options `on_loss`, `mirrors` and `place.at_most_one`. A lease is a time-limited
//! permission from the leader to run a task. If a task's volumes may continue on another node, or
//! the task must never run twice, it runs only while its node has a lease.
//!
//! The node measures the lease from the moment at which it sent its request. The leader measures it
//! from a later moment: the last time it heard from the node. The lease therefore expires on the
//! node before it expires on the leader. Both use their own monotonic clocks, which must run at
//! about the same speed but need not show the same time. `docs/decisions/0015` has the reasons.

use crate::services::service::ServiceSpec;

/// The code for an expired lease in the runner's records and messages. It must never change,
/// because release f15b0fb3 reads and writes it during an upgrade. It looks like a sentence because
/// that release shows it to users. Now users see the sentence of `TaskNote::LeaseLapsed`.
pub const LAPSED: &str =
    "stopped because of `on_loss`: its node has not reached the leader in time";

/// The length of a task's lease in milliseconds. After this time, the cluster may restore the
/// task's volumes on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lease(pub u64);

impl Lease {
    /// Returns the lease that a service's tasks need. `None`: they need no lease.
    pub fn for_spec(spec: &ServiceSpec) -> Option<Lease> {
        spec.container.as_ref()?.lease_ms.map(Lease)
    }

    /// The node asks for a new lease after this much time.
    pub fn renewed_after_ms(self) -> u64 {
        self.0 / 10
    }

    /// The daemon sends the task its stop signal after this much time.
    pub fn stopped_after_ms(self) -> u64 {
        self.0 / 3 * 2
    }

    /// The runner kills the task after this much time. The rest of the lease is a margin for clock
    /// drift and for the kill itself.
    pub fn killed_after_ms(self) -> u64 {
        self.0 / 6 * 5
    }
}

impl ServiceSpec {
    /// Returns this spec with the lease of `other`, so that the two specs can be compared apart
    /// from their leases.
    pub fn with_lease_of(&self, other: &ServiceSpec) -> ServiceSpec {
        let mut spec = self.clone();
        if let Some(container) = &mut spec.container {
            container.lease_ms = Lease::for_spec(other).map(|lease| lease.0);
        }
        spec
    }
}
