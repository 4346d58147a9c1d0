//! Decides from the results of its health checks whether a task is healthy.
//!
//! The runtime carries out the checks and reports each failure, but only the daemon ends an unhealthy task. So an unhealthy task keeps
//! running while the daemon is down, when nothing could start it again.

use super::state::bounded;
use crate::model::{health::HealthLimits, limits::EVENT_TEXT_BYTES_MAX, units::duration};

/// People see why a task is not healthy yet only if its start takes longer than this. Most tasks start faster, and each change of the text
/// becomes a log entry of the cluster.
const SHOWN_AFTER_MS: u64 = 3_000;
/// Minimum time between two such texts.
const SHOWN_AGAIN_MS: u64 = 30_000;

/// The results of one task's checks. A task without a check is in the state `TaskHealth::default()`.
#[derive(Default)]
pub struct TaskHealth {
    limits: Option<HealthLimits>,
    /// How many checks have failed in a row, and the error of the last one.
    failures: u32,
    last: String,
    /// The text for people while the task starts, and when it was set.
    starting: Option<(String, u64)>,
    /// Why the task was restarted last because of its checks.
    restarted: Option<String>,
}

impl TaskHealth {
    /// A process of the task runs, and the runtime checks it as `limits` says.
    pub fn begin(&mut self, limits: Option<HealthLimits>) {
        (self.limits, self.starting) = (limits, None);
        self.forgive();
    }

    pub fn is_checked(&self) -> bool {
        self.limits.is_some()
    }

    /// Forgets the failures, because a check has passed or the task could not answer.
    pub fn forgive(&mut self) {
        self.failures = 0;
        self.last.clear();
    }

    /// Takes the result of a check. `since`: when the process started.
    pub fn handle(&mut self, failure: Option<&str>, since: u64, now: u64) {
        let Some(why) = failure else {
            self.starting = None;
            return self.forgive();
        };
        self.failures = self.failures.saturating_add(1);
        self.last = bounded(why, EVENT_TEXT_BYTES_MAX);
        let is_due = self.starting.as_ref().is_none_or(|(shown, at)| !shown.ends_with(&self.last) && now >= at + SHOWN_AGAIN_MS);
        if now >= since + SHOWN_AFTER_MS && is_due {
            self.starting = Some((format!("not healthy yet: {}", self.last), now));
        }
    }

    /// Why the task must end. `None`: it need not. `ready`: a check has passed since the process started.
    pub fn verdict(&self, since: u64, ready: bool, now: u64) -> Option<String> {
        let limits = self.limits?;
        let what = match ready {
            true if self.failures >= limits.failures => match self.failures {
                1 => "its health check failed".to_owned(),
                many => format!("its health check failed {many} times in a row"),
            },
            false if now >= since + limits.grace_ms => format!("no health check passed within {}", duration(limits.grace_ms)),
            _ => return None,
        };
        Some(if self.last.is_empty() { what } else { format!("{what}: {}", self.last) })
    }

    /// Records that the task is restarted for this reason.
    pub fn give_up(&mut self, why: &str) {
        (self.starting, self.restarted) = (None, Some(bounded(&format!("restarted: {why}"), EVENT_TEXT_BYTES_MAX)));
    }

    /// When `verdict` may change without a further result. `None`: never.
    pub fn deadline(&self, since: u64, ready: bool) -> Option<u64> {
        self.limits.filter(|_| !ready).map(|limits| since + limits.grace_ms)
    }

    /// The text for people: see `TaskSeen::unhealthy`. `ready`: the task runs.
    pub fn text(&self, ready: bool) -> Option<String> {
        self.starting.as_ref().filter(|_| !ready).map(|(text, _)| text.clone()).or_else(|| self.restarted.clone())
    }
}
