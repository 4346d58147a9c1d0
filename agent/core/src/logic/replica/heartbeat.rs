//! Implements a dead man's switch: the leader calls the URL in the option `heartbeat` once a minute
//! while the cluster has no problem.
//!
//! A dead cluster cannot send an alert, so an outside monitor raises the alarm when the calls stop.

use super::Replica;
use crate::logic::{plan, state::ProblemOwner};
use disco_model::{cluster::notice, io::Effect, problem::Problem};

const EVERY_MS: u64 = 60_000;
/// A short problem or a failed call delays the heartbeat by this much, and not by a whole period.
const RETRY_MS: u64 = 20_000;

#[derive(Default)]
pub(super) struct Heartbeat {
    url: String,
    checked_at: u64,
    due_at: u64,
    failure: Option<String>,
}

impl Replica {
    /// Calls the heartbeat URL if a call is due and the cluster has no problems. The leader runs
    /// this after each round of its reconciliation loop.
    pub(super) fn send_heartbeat(&mut self) {
        let now = self.now.mono;
        let Some(url) = &self.state.settings.heartbeat else { return };
        let Some(leading) = &mut self.leading else { return };

        // The stored URL differs if the option has changed, or if this node has just been elected.
        if leading.heartbeat.url != *url {
            // Make no call right after the election, because a new leader needs time to notice
            // problems. The delay also keeps a daemon in a crash loop from looking healthy.
            let due_at = leading.since + RETRY_MS;
            leading.heartbeat = Heartbeat { url: url.clone(), due_at, ..Heartbeat::default() };
        }
        if now < leading.heartbeat.due_at || self.state.destroying {
            return;
        }

        // Check again soon. A successful call extends this pause to the full period.
        leading.heartbeat.checked_at = now;
        leading.heartbeat.due_at = now + RETRY_MS;

        let unschedulable_replicas = self.with_plan_input(plan::unplaced).unwrap_or_default();
        let cluster_problems = self.problems(&unschedulable_replicas);
        let webhook_problem = self.webhook_failure();
        let mut problems = cluster_problems.into_iter().chain(webhook_problem);

        // An earlier failure of the heartbeat itself must not suppress the next attempt. Nor must a
        // device: in a fleet, one always has a problem, which would hide the death of the server.
        let owner_of = self.state.problem_owner();
        if problems.all(|problem| {
            matches!(problem, Problem::HeartbeatFails { .. })
                || owner_of(&problem) != ProblemOwner::Cluster
        }) {
            self.outbox.push(Effect::Heartbeat(url.clone()));
        }
    }

    pub(super) fn handle_heartbeat_sent(&mut self, url: &str, outcome: Result<(), String>) {
        let heartbeat = self.leading.as_mut().map(|leading| &mut leading.heartbeat);
        let Some(heartbeat) = heartbeat.filter(|heartbeat| heartbeat.url == url) else { return };
        if outcome.is_ok() {
            heartbeat.due_at = heartbeat.checked_at + EVERY_MS;
        }
        heartbeat.failure = outcome.err();
    }

    pub(super) fn heartbeat_problem(&self) -> Option<Problem> {
        let url = self.state.settings.heartbeat.as_ref()?;
        let why = self.leading.as_ref()?.heartbeat.failure.clone()?;
        Some(Problem::HeartbeatFails { url: notice::shown(url), why })
    }
}
