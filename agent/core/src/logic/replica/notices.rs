//! Posts a notice to the user's webhook (the cluster's option `notify`) when a problem begins or
//! ends. Normally the leader posts the notices. If there is no leader, each manager posts a notice
//! about that outage.
//!
//! Each post has a 64-bit id: the leader's Raft term (0 for an outage), and then a 32-bit counter.

use super::Replica;
use crate::logic::{
    notices::Notices,
    plan,
    state::{ProblemOwner, State},
};
use disco_model::{
    base::limits::NOTICED_MAX,
    cluster::{
        notice,
        notice::{NoticeLine, PostedProblems},
    },
    command::Command,
    io::{Effect, LogLevel},
    problem::Problem,
};

/// What this process has posted about its missing leader. It is not stored, because no log entry
/// can be written without a leader.
pub(super) struct LeaderOutage {
    notices: Notices,
    posted: PostedProblems,
}

impl LeaderOutage {
    pub(super) fn new(after_ms: u64) -> LeaderOutage {
        LeaderOutage { notices: Notices::new(after_ms), posted: PostedProblems::new() }
    }

    /// If a post has succeeded since the last call, remembers which problems the webhook now knows.
    fn remember_last_post(&mut self) {
        if let Some(problems) = self.notices.unrecorded() {
            self.posted = problems.clone();
        }
    }
}

/// Returns the lines to post about `problems`. Only `NOTICED_MAX` problems can be open at the webhook,
/// so devices get half of these places, and their further problems are counted in one line.
fn notice_lines(state: &State, problems: &[Problem]) -> Vec<NoticeLine> {
    let owner_of = state.problem_owner();
    let (of_cluster, of_devices): (Vec<_>, Vec<_>) =
        problems.iter().partition(|problem| owner_of(problem) == ProblemOwner::Cluster);

    // A posted problem keeps its place, or it would be reported as resolved.
    let mut lines: Vec<NoticeLine> = of_devices.into_iter().map(NoticeLine::from).collect();
    lines
        .sort_by_key(|line| !state.noticed.as_ref().is_some_and(|it| it.contains_key(&line.about)));
    let further = lines.split_off(lines.len().min(NOTICED_MAX / 2)).len();
    if further > 0 {
        let text = format!("further problems of devices: {further}; `disco status` lists them");
        lines.push(NoticeLine::new("devices", text));
    }
    lines.extend(of_cluster.into_iter().map(NoticeLine::from));
    lines
}

impl Replica {
    /// Posts a notice to the `notify` URL if this manager has no leader, and another when it has
    /// one again. Other problems are posted by the leader, which cannot report its own absence.
    pub(super) fn notify_outage(&mut self) {
        let now = self.now.mono;
        let name = &self.config.name;
        let should_notify =
            self.raft.is_member() && !self.outbox.has_stopped() && !self.state.destroying;
        let Some(url) = self.state.settings.notify.as_ref() else {
            return;
        };
        // Check for an outage only at intervals.
        if !should_notify || !self.monitors.outage.notices.is_due(now) {
            return;
        }
        let problem = self.leaderless().map(|reason| {
            NoticeLine::new(
                format!("node {name} leaderless"),
                format!("{name} has no leader: {reason}"),
            )
        });

        self.monitors.outage.remember_last_post();
        // Compare the current problems with the `posted` ones, which the webhook knows of. A notice
        // is due once a difference has lasted for a while.
        let LeaderOutage { notices, posted } = &mut self.monitors.outage;
        let current_problems = problem.into_iter().collect();
        notices.record_current_problems(current_problems, Some(posted), now);
        if let Some((number, notice)) = notices.next(url, &self.state.name, Some(posted), now) {
            // The id's upper 32 bits stay 0, which marks the post as a notice about an outage.
            self.outbox.push(Effect::Notify { id: number.into(), notice });
        }
    }

    /// Posts a notice if problems have begun or have been resolved. The leader runs this after each
    /// round of its reconciliation loop.
    pub(super) fn notify(&mut self) {
        let now = self.now.mono;
        let debounce_ms = self.config.timings.notice_after_ms;
        let should_notify = self.state.settings.notify.is_some() && !self.state.destroying;
        let Some(leading) = &mut self.leading else { return };
        if !should_notify {
            // Forget the tracked problems, so that a webhook that is set later starts afresh.
            leading.notices = Notices::new(debounce_ms);
            return;
        }
        if !leading.notices.is_due(now) {
            return;
        }
        let unschedulable_replicas = self.with_plan_input(plan::unplaced).unwrap_or_default();
        let problems = notice_lines(&self.state, &self.problems(&unschedulable_replicas));
        let (Some(leading), Some(url)) = (&mut self.leading, &self.state.settings.notify) else {
            return;
        };

        // A notice is due if the current problems have differed from the posted ones for a while.
        let already_posted = self.state.noticed.as_ref();
        leading.notices.record_current_problems(problems, already_posted, now);
        let due_notice = leading.notices.next(url, &self.state.name, already_posted, now);
        if let Some((number, notice)) = due_notice {
            let id = leading.call_id(number.into());
            self.outbox.push(Effect::Notify { id, notice });
        }

        // If an earlier post has succeeded but is not in the replicated state yet, add it, so that
        // the next leader does not post the same problems again.
        self.replicate_posted_problems();
    }

    /// Proposes a log entry that records the posted problems, if the state does not contain them
    /// yet.
    fn replicate_posted_problems(&mut self) {
        if let Some(posted) =
            self.leading.as_ref().and_then(|leading| leading.notices.unrecorded().cloned())
        {
            self.propose_soon(Command::Noticed(posted));
        }
    }

    /// Handles the result of posting a notice to the `notify` URL. After a leader's notice,
    /// proposes to record which problems were posted, so that the next leader does not repeat them.
    pub(super) fn handle_notified(&mut self, id: u64, outcome: Result<(), String>) {
        let now = self.now.mono;

        // An id that fits into 32 bits has no term, so the notice was about an outage.
        if let Ok(number) = u32::try_from(id) {
            if let Err(reason) = &outcome {
                self.outbox.log(
                    LogLevel::Warn,
                    format!(
                        "cannot send the notification about whether this manager has a leader: \
                         {reason}"
                    ),
                );
            }
            return self.monitors.outage.notices.answered(number, outcome, now);
        }
        // The id's upper half is the term in which the notice was posted. Ignore the result unless
        // this node still leads in that term.
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.has_made(id)) else {
            return;
        };
        // Hand the result to the scheduler of notices. If it now holds a failure, log that.
        let counter = id as u32;
        leading.notices.answered(counter, outcome, now);
        if let Some(reason) = self.webhook_failure() {
            self.outbox.log(LogLevel::Warn, reason.to_string());
        }
        self.replicate_posted_problems();
    }

    /// Why the last notice could not be posted. The status shows this as a problem, but no notice
    /// is posted about it.
    pub(super) fn webhook_failure(&self) -> Option<Problem> {
        let why = self.leading.as_ref()?.notices.failure()?;
        let url = self.state.settings.notify.as_ref()?;
        Some(Problem::NoticesFail { url: notice::shown(url), why: why.into() })
    }
}
