//! Which services can follow the load.

use super::service::{Replicas, RestartPolicy, ServiceSpec};
use crate::machines::load::ReplicaRange;

impl ServiceSpec {
    pub fn replica_range(&self) -> Option<ReplicaRange> {
        if let Replicas::Range(range) = self.replicas { Some(range) } else { None }
    }

    /// The spec for a task's order. An older runner cannot read a range, and a node needs to know
    /// only that there may be several tasks.
    pub fn without_range(self) -> ServiceSpec {
        ServiceSpec {
            replicas: self.replica_range().map_or(self.replicas, |_| Replicas::Count(2)),
            ..self
        }
    }

    /// # Errors
    /// The range of `replicas` cannot work.
    pub fn check_replica_range(&self) -> Result<(), &'static str> {
        let Some(range) = self.replica_range() else { return Ok(()) };
        Err(match (range.cpu_percent, range.requests) {
            _ if range.min == 0 => {
                "`replicas.min` must be at least 1; to stop an idle service, use `sleep` in place \
                 of the range"
            }
            _ if range.max <= range.min => {
                "`replicas.max` must be more than `min`; a fixed number is written like `replicas: \
                 2`"
            }
            _ if range.down_after_ms < 1_000 => "`replicas.down_after` must be at least \"1s\"",
            (None | Some(0), None | Some(0)) => {
                "`replicas` needs the load for one task: `cpu: 70` (percent) or `requests: 100` (a \
                 second)"
            }
            (_, Some(_)) if self.public.is_none() => {
                "`replicas.requests` counts the requests of clients: add `public`, or use `cpu`"
            }
            _ if self.sleep_ms.is_some() => {
                "a service cannot both sleep and follow the load: remove `sleep`, or give \
                 `replicas` a number"
            }
            _ if self.restart.policy != RestartPolicy::Always => {
                "a task that has ended takes no load, so a range of `replicas` needs `restart: { \
                 policy: \"always\" }`"
            }
            _ => return Ok(()),
        })
    }
}
