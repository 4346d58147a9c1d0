//! Implements `--wait-timeout`. Time spent in a build or at a prompt does not count.

use crate::terminal::message::Failure;
use proto::with_timeout;
use std::time::{Duration, Instant};

/// The time that is left.
#[derive(Default)]
pub struct Deadline(pub Option<Duration>);

impl Deadline {
    pub async fn limit<T>(
        &mut self,
        wait: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let Some(left) = &mut self.0 else { return wait.await };
        let started = Instant::now();
        let outcome = with_timeout(*left, Box::pin(wait)).await;
        *left = left.saturating_sub(started.elapsed());
        outcome.ok_or_else(|| {
            Failure::negative("the services were not ready within --wait-timeout")
                .hint("the cluster keeps trying; `disco ps` shows them")
        })?
    }
}
