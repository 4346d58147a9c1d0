//! Leases for `on_loss`. If the cluster may restore a task's volumes on another node, the task runs only while its node has a lease.
//!
//! The node counts the lease from the moment of its request. The leader counts from a later moment: when it last heard from the node. Each
//! uses its own monotonic clock, so only the speed of the clocks matters. `docs/decisions/0015` has the reasons.

use super::service::ServiceSpec;

/// Why a task was stopped or not started, as text for people. The supervisor recognizes this text, and starts the task when the node has a
/// new lease.
pub const LAPSED: &str = "stopped because of `on_loss`: its node has not reached the leader in time";

/// The length of a task's lease in milliseconds. After this time, the cluster may restore its volumes on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lease(pub u64);

impl Lease {
    /// `None`: the task needs no lease.
    pub fn of(spec: &ServiceSpec) -> Option<Lease> {
        spec.container.as_ref()?.lease_ms.map(Lease)
    }

    /// The node asks for a new lease after this time.
    pub fn renewed_after_ms(self) -> u64 {
        self.0 / 10
    }

    /// The daemon gives the task its stop signal after this time.
    pub fn stopped_after_ms(self) -> u64 {
        self.0 / 3 * 2
    }

    /// The runner kills the task after this time. The rest of the lease is a margin for clocks of different speeds, and for the kill
    /// itself.
    pub fn killed_after_ms(self) -> u64 {
        self.0 / 6 * 5
    }
}
