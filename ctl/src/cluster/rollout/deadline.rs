//! Implements `--wait-timeout`. Time spent in a build or at a prompt does not count.

use super::{Wait, first_start};
use crate::{cluster::client::Client, terminal::message::Failure};
use proto::{v1, with_timeout};
use std::time::{Duration, Instant};

/// How long the status may take that explains a timeout.
const LAST_STATUS_WITHIN: Duration = Duration::from_secs(2);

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

    /// [`super::until_settled`] within the time that is left.
    pub async fn until_settled(
        &mut self,
        client: &mut Client,
        wait: &Wait<'_>,
        tell: impl FnMut(&str),
    ) -> Result<v1::Status, Failure> {
        let settled = async { Ok(super::until_settled(client, wait, tell).await) };
        let timeout = match self.limit(settled).await {
            Ok(outcome) => return outcome,
            Err(timeout) => timeout,
        };
        Err(match with_timeout(LAST_STATUS_WITHIN, Box::pin(client.status(false))).await {
            Some(Ok(status)) => first_start::explain(timeout, &status, wait),
            _ => timeout,
        })
    }
}
