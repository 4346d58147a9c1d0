//! Finds out whether the cluster could replace a machine, before one is lost.
//!
//! Permissions change, images are deleted, and routes disappear, but a cluster that launches
//! nothing would not notice. So the leader asks its cloud for a dry run of a launch, and each other
//! manager lists the machines, to test that it could take over. Only repeated failures are a
//! problem, because a cloud needs some seconds to apply a new permission.

use crate::logic::{
    plan::ProviderPolling,
    replica::{Replica, projects::secret_encryption::open_provider, reported_list::ReportedList},
};
use disco_model::{
    base::duration::DAY_MS,
    cluster::condition::NodeCondition,
    io::{Effect, ProviderCall, ProviderResult},
    machines::instance::LaunchCheck,
    problem::Problem,
};
use std::collections::BTreeMap;

const HOUR_MS: u64 = DAY_MS / 24;
/// The pause between a change and its check, and between checks while a failure is not certain yet.
const SOON_MS: u64 = 15_000;
/// How many checks in a row must fail before that is a problem.
const FAILURES_MIN: u32 = 4;
/// The pause between checks while there is a problem.
const FAILING_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(in crate::logic::replica) struct ProviderChecks {
    /// `None` while this node makes no checks.
    inputs: Option<CheckInputs>,
    due_at: u64,
    /// The id of the newest call. The leader's other calls have its term in the upper half of their
    /// ids, so the ids never collide.
    call: u32,
    is_awaited: bool,
    /// Whether the leadership or the launch parameters have changed since the awaited call began.
    is_answer_stale: bool,
    /// How many checks in a row have failed, and the newest failure.
    failures: Option<(u32, CheckFailure)>,
    /// What the last dry run could not check.
    incomplete_check_note: Option<String>,
    /// What a manager that does not lead tells the leader.
    pub(in crate::logic::replica) reported: ReportedList<NodeCondition>,
}

/// What the result of a check depends on. Any change causes a new check.
#[derive(Debug)]
struct CheckInputs {
    is_leader: bool,
    launch_parameters: BTreeMap<String, String>,
    /// The version of cluster.js, because `disco apply` also rewrites the nodes' permissions.
    script_version: u64,
}

#[derive(Debug)]
enum CheckFailure {
    Refused(String),
    Unreachable(String),
}

impl ProviderChecks {
    pub(in crate::logic::replica) fn awaits(&self, id: u64) -> bool {
        self.is_awaited && id == u64::from(self.call)
    }

    /// Brings the next check forward, unless checks are being repeated already.
    pub(in crate::logic::replica) fn check_soon(&mut self, now: u64) {
        if self.failures.is_none() {
            self.due_at = self.due_at.min(now + SOON_MS);
        }
    }

    /// Records the result of a check whether the cloud provider would launch a machine, and
    /// schedules the next check. A failure is rechecked soon, and becomes a problem only after
    /// several in a row. The result is ignored if, since the call, the launch parameters have
    /// changed or this node has gained or lost the leadership.
    pub(in crate::logic::replica) fn handle_answer(&mut self, outcome: ProviderResult, now: u64) {
        self.is_awaited = false;
        if self.is_answer_stale {
            return;
        }
        self.incomplete_check_note = None;
        let (failure, pause_ms) = match outcome {
            ProviderResult::LaunchChecked(LaunchCheck::Passed) => (None, DAY_MS),
            ProviderResult::LaunchChecked(LaunchCheck::Incomplete(unchecked_part)) => {
                self.incomplete_check_note = Some(unchecked_part);
                (None, HOUR_MS)
            }
            ProviderResult::LaunchChecked(LaunchCheck::Refused(reason)) => {
                (Some(CheckFailure::Refused(reason)), SOON_MS)
            }
            ProviderResult::Failed { reason, .. } => {
                (Some(CheckFailure::Unreachable(reason)), SOON_MS)
            }
            _ => (None, HOUR_MS),
        };
        let count = self.failures.as_ref().map_or(0, |(count, _)| *count).saturating_add(1);
        self.failures = failure.map(|failure| (count, failure));
        self.due_at = now + if self.repeated_failure().is_some() { FAILING_MS } else { pause_ms };
        self.update_report();
    }

    /// The problem that this node's own checks have found. `node` is this node's name.
    pub(in crate::logic::replica) fn problem(&self, node: &str) -> Option<Problem> {
        Some(match self.repeated_failure()? {
            CheckFailure::Refused(why) => Problem::LaunchCheckFails { why: why.clone() },
            CheckFailure::Unreachable(why) => {
                Problem::ProviderUnreachable { node: node.into(), why: why.clone() }
            }
        })
    }

    pub(in crate::logic::replica) fn note(&self) -> Option<String> {
        self.incomplete_check_note.clone()
    }

    fn repeated_failure(&self) -> Option<&CheckFailure> {
        let (count, failure) = self.failures.as_ref()?;
        (*count >= FAILURES_MIN).then_some(failure)
    }

    /// Schedules a check because one of its inputs has changed: whether this node is the leader,
    /// the parameters for launching machines, or the version of `cluster.js` (a deploy also
    /// rewrites the nodes' cloud permissions). `new_inputs` is `None` if this node makes no more
    /// checks.
    fn handle_changed_inputs(&mut self, new_inputs: Option<CheckInputs>, now: u64) {
        let only_script_changed = match (&self.inputs, &new_inputs) {
            (Some(old), Some(new)) => {
                old.is_leader == new.is_leader && old.launch_parameters == new.launch_parameters
            }
            _ => false,
        };
        if only_script_changed {
            // Never move the check to a later time, or frequent deploys could postpone it for ever.
            self.due_at = self.due_at.min(now + SOON_MS);
        } else {
            // If the cloud refused the old launch, it may accept the new one, so forget that
            // failure. But keep a failure to reach the cloud, unless the checks are ending.
            let was_refused = matches!(self.failures, Some((_, CheckFailure::Refused(_))));
            if new_inputs.is_none() || was_refused {
                self.failures = None;
            }

            // Drop the note on what the last dry run could not test, and ignore the answer to any
            // check that is still running.
            self.incomplete_check_note = None;
            self.is_answer_stale = true;
            self.due_at = now + SOON_MS;
        }
        self.inputs = new_inputs;
        self.update_report();
    }

    /// Updates what this node tells the leader: a follower reports if it repeatedly cannot reach
    /// the provider, because it then could not replace machines after taking over.
    fn update_report(&mut self) {
        let is_follower = self.inputs.as_ref().is_some_and(|subject| !subject.is_leader);
        let list = match self.repeated_failure() {
            Some(CheckFailure::Unreachable(reason)) if is_follower => {
                vec![NodeCondition::ProviderUnreachable(reason.clone())]
            }
            _ => Vec::new(),
        };
        if list != self.reported.list() {
            self.reported.set(list);
        }
    }
}

impl Replica {
    /// Checks from time to time that the cluster could replace a lost machine. The leader asks the
    /// cloud provider for a dry run of a launch, and each other manager tests only its access. This
    /// needs no deadline, because Raft's ticks wake a manager often enough.
    pub(in crate::logic::replica) fn check_provider_if_due(&mut self) {
        let (state, now) = (&self.state, self.now.mono);
        let checks = &mut self.contact.provider_checks;
        let has_cloud = self.config.has_provider && self.config.pace != ProviderPolling::Free;
        if !has_cloud || !self.raft.is_member() || state.launch.is_empty() || state.destroying {
            if checks.inputs.is_some() {
                checks.handle_changed_inputs(None, now);
            }
            return;
        }

        let leads = self.leading.is_some();
        let script_version = if leads { state.script.version } else { 0 };
        let is_unchanged = checks.inputs.as_ref().is_some_and(|previous| {
            previous.is_leader == leads
                && previous.script_version == script_version
                && previous.launch_parameters == state.launch
        });
        if !is_unchanged {
            let subject = CheckInputs {
                is_leader: leads,
                launch_parameters: state.launch.clone(),
                script_version,
            };
            checks.handle_changed_inputs(Some(subject), now);
        }
        if checks.is_awaited || now < checks.due_at || self.outbox.has_stopped() {
            return;
        }

        checks.call = checks.call.wrapping_add(1);
        (checks.is_awaited, checks.is_answer_stale) = (true, false);
        let call = if leads {
            ProviderCall::CheckLaunch(state.launch.clone())
        } else {
            ProviderCall::CheckAccess
        };
        let script = open_provider(state, &self.config);
        self.outbox.push(Effect::CallProvider { id: checks.call.into(), call, script });
    }
}
