//! Decides which calls of one project's script are due, and handles their results.
//!
//! `configure` runs once for each term and each version of the modules, and `leader` once for each
//! term. Timers, events and changed keys call the functions that `configure` registered. If a call
//! fails, the status shows the error. After a failure, `configure`, `leader` and timers are retried
//! later.

use super::{HookScheduler, RunningHook, json};
use crate::logic::{
    replica::{
        Replica,
        outbox::Outbox,
        proposals::{NOT_YET, ProposeError},
    },
    state::{State, bounded},
};
use disco_model::{
    base::limits::{
        EVENTS_KEPT, EVERY_MS_MIN, REGISTRATIONS_MAX, SCRIPT_CALLS_MAX, SCRIPT_ERROR_BYTES_MAX,
    },
    command::{Command, ProjectChange},
    event::Event,
    io::{Effect, LogLevel},
    projects::{
        project::ProjectName,
        script::{HookRegistration, ModuleSet, RegistrationKind, ScriptHook, ScriptReport},
    },
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

const RETRY_MS_MIN: u64 = 1_000;
const RETRY_MS_MAX: u64 = 60_000;
/// The pause after the first failure of a timer's function. It doubles after each further failure.
const REST_MS_MIN: u64 = 200;
/// A reload that succeeded hours later would change services with nobody there.
const RELOAD_FAILURES_MAX: u32 = 3;

#[derive(Default)]
pub(super) struct HookTimetable {
    pub project: ProjectName,
    /// The term in which this node led. Set only after it has stopped leading. If it is set, only
    /// the queued `follower` hooks remain to be called.
    pub term_over: Option<u64>,
    pub running: Option<RunningHook<ScriptHook>>,
    pub queue: VecDeque<ScriptHook>,
    /// Version of the modules whose `configure` succeeded in this term.
    pub configured: Option<u64>,
    /// A person has asked to run `configure` again, so what it declares next takes effect.
    pub is_reloading: bool,
    /// The script's last run has declared something else than its version has stored.
    pub has_drifted: bool,
    pub loaded: Option<Arc<ModuleSet>>,
    /// Consecutive failures of the hooks that must succeed once (`configure`, `leader`), and when
    /// to try again.
    failures: u32,
    retry_at: u64,
    /// The hook that caused the error in the status. The error is cleared when this hook succeeds.
    failing: Option<ScriptHook>,
    registered: Vec<HookRegistration>,
    /// When each `every` timer is due next, and how many times in a row it has failed.
    timers: BTreeMap<u32, u64>,
    timer_failures: BTreeMap<u32, u32>,
    /// The id of the newest event that was checked for listeners.
    event: u64,
    /// The watched keys, each with its last seen version.
    keys: BTreeMap<String, Option<u64>>,
    dropped: u64,
}

impl HookTimetable {
    /// A timetable whose script gets all events with an id above `event`.
    pub(super) fn new(project: ProjectName, event: u64) -> HookTimetable {
        HookTimetable { project, event, ..HookTimetable::default() }
    }

    /// The timetable after this node has stopped leading. It contains only the hooks that react to
    /// the loss of leadership.
    pub(crate) fn after_term(self, term: u64, event: &Event) -> HookTimetable {
        let listens = |kind: &RegistrationKind| matches!(kind, RegistrationKind::On { event: wanted } if event.matches(wanted));
        let listeners = self.registered.iter().filter(|registration| listens(&registration.kind));
        let registered = listeners
            .map(|one| ScriptHook::Registered { number: one.number, argument: json::event(event) });
        let queue = std::iter::once(ScriptHook::Follower).chain(registered).collect();
        HookTimetable {
            project: self.project,
            loaded: self.loaded,
            term_over: Some(term),
            queue,
            ..HookTimetable::default()
        }
    }

    /// The script's name in log messages.
    pub(super) fn script(&self) -> String {
        if self.project.is_first() {
            "the script".into()
        } else {
            format!("the script of project {}", self.project)
        }
    }

    /// Queues the calls that timers, events and changed keys have triggered.
    pub(super) fn queue_due_calls(&mut self, state: &State, now: u64, outbox: &mut Outbox) {
        let mut due: Vec<(u32, String)> = Vec::new();
        // Event ids are ascending, and usually no event is new.
        let seen = state.events.partition_point(|e| e.id <= self.event);
        // Those before the newest have gaps, and are only for people who look back.
        let older = state.events.len().saturating_sub(EVENTS_KEPT);
        let new_events = state.events.iter().skip(seen.max(older));
        for registration in &self.registered {
            let number = registration.number;
            match &registration.kind {
                RegistrationKind::Every { interval_ms } => {
                    let Some(at) = self.timers.get(&number).copied() else { continue };
                    if at <= now {
                        self.timers.insert(number, (at + interval_ms).max(now + 1));
                        due.push((number, "null".into()));
                    }
                }
                RegistrationKind::On { event } => {
                    let matching = new_events
                        .clone()
                        .filter(|e| e.matches(event))
                        .filter_map(|e| event_for_project(&self.project, e));
                    due.extend(matching.map(|e| (number, json::event(&e))));
                }
                RegistrationKind::Key { name } => {
                    let record = state.key(&self.project, name);
                    if self
                        .keys
                        .get(name)
                        .is_some_and(|seen| *seen != record.map(|record| record.version))
                    {
                        due.push((
                            number,
                            record.map_or("null".into(), |r| {
                                json::string(&String::from_utf8_lossy(&r.value))
                            }),
                        ));
                    }
                }
            }
        }
        if self.configured.is_some() {
            self.event = state.next_event.saturating_sub(1);
        }
        for (name, seen) in &mut self.keys {
            *seen = state.key(&self.project, name).map(|record| record.version);
        }
        for (number, argument) in due {
            self.enqueue(ScriptHook::Registered { number, argument }, outbox);
        }
    }

    /// Queues a call. A timer call is dropped if the previous one is still queued or running. If
    /// the queue is full, the oldest call is dropped.
    fn enqueue(&mut self, hook: ScriptHook, outbox: &mut Outbox) {
        let running = self.running.iter().map(|running| &running.request);
        let is_tick = matches!(&hook, ScriptHook::Registered { number, .. } if self.timers.contains_key(number));
        if is_tick && running.chain(&self.queue).any(|waiting| *waiting == hook) {
            return;
        }
        if self.queue.len() >= SCRIPT_CALLS_MAX {
            let oldest =
                self.queue.iter().position(|hook| matches!(hook, ScriptHook::Registered { .. }));
            let Some(oldest) = oldest else { return };
            self.queue.remove(oldest);
            self.dropped += 1;
            if self.dropped.is_power_of_two() {
                let text = format!(
                    "{} is too slow: {} of its calls were dropped so far in this term",
                    self.script(),
                    self.dropped
                );
                outbox.log(LogLevel::Warn, text);
            }
        }
        self.queue.push_back(hook);
    }
}

impl HookScheduler {
    pub(super) fn notice_new_modules(
        &mut self,
        timetable: &mut HookTimetable,
        state: &State,
        outbox: &mut Outbox,
    ) {
        let (loaded, permissions) =
            timetable.loaded.as_ref().map_or((0, None), |set| (set.version, set.permissions));
        let Some(script) = state
            .script_of(&timetable.project)
            .filter(|script| (script.version, script.permissions()) != (loaded, permissions))
        else {
            return;
        };
        let modules = script.current().map(|set| {
            Arc::new(ModuleSet {
                permissions: script.permissions(),
                evaluation: None,
                ..set.clone()
            })
        });
        if loaded != 0 {
            self.reset_script(timetable, outbox);
        }
        timetable.loaded = modules;
    }

    /// Ends the project's executors and forgets what its script registered.
    pub(super) fn reset_script(&mut self, timetable: &mut HookTimetable, outbox: &mut Outbox) {
        self.end_executors(timetable.project.clone(), outbox);
        let HookTimetable { project, loaded, failing, event, dropped, .. } =
            std::mem::take(timetable);
        *timetable =
            HookTimetable { project, loaded, failing, event, dropped, ..HookTimetable::default() };
    }

    pub(super) fn timetable_deadline(
        &self,
        timetable: &HookTimetable,
        state: &State,
        now: u64,
    ) -> Option<u64> {
        let unfinished = || {
            let led = state
                .script_of(&timetable.project)
                .is_some_and(|script| self.term <= Some(script.led_term));
            timetable
                .loaded
                .as_ref()
                .is_some_and(|set| timetable.configured != Some(set.version) || !led)
        };
        let retry = (timetable.running.is_none() && unfinished())
            .then_some(timetable.retry_at)
            .filter(|at| *at > now);
        timetable.timers.values().copied().chain(retry).min()
    }

    /// Returns `configure` or `leader` if one of them is due now. These two hooks run before all
    /// queued calls.
    pub(super) fn due_once(
        &self,
        timetable: &HookTimetable,
        state: &State,
        now: u64,
    ) -> Option<ScriptHook> {
        let term = self.term?;
        let set = timetable.loaded.as_ref()?;
        if now < timetable.retry_at {
            return None;
        }
        if timetable.configured != Some(set.version) {
            return Some(ScriptHook::Configure);
        }
        let script = state.script_of(&timetable.project)?;
        (script.led_term < term && script.applied == set.version).then_some(ScriptHook::Leader)
    }
}

impl Replica {
    pub(super) fn hook_ended(
        &mut self,
        timetable: &mut HookTimetable,
        outcome: Result<ScriptReport, String>,
    ) {
        let Some(RunningHook { request: hook, .. }) = timetable.running.take() else { return };
        match outcome {
            Err(error) if timetable.term_over.is_some() => {
                self.outbox.log(
                    LogLevel::Warn,
                    format!("{} failed in `follower()`: {error}", timetable.script()),
                );
            }
            Ok(_) if timetable.term_over.is_some() => {}
            Ok(mut report) => {
                let Some(error) = report.hooks_error.take() else {
                    return self.hook_succeeded(timetable, hook, report);
                };
                // The services of a rollback must not wait for an API that only its hooks need.
                self.configured(timetable, report);
                timetable.configured = None;
                return self.hook_failed(timetable, hook, error);
            }
            Err(error) => return self.hook_failed(timetable, hook, error),
        }
        if timetable.queue.is_empty() {
            self.outbox.push(Effect::ScriptEnd { project: Some(timetable.project.clone()) });
        }
    }

    fn hook_succeeded(
        &mut self,
        timetable: &mut HookTimetable,
        hook: ScriptHook,
        report: ScriptReport,
    ) {
        if matches!(hook, ScriptHook::Configure | ScriptHook::Leader) {
            (timetable.failures, timetable.retry_at) = (0, 0);
        }
        let failed = timetable.failing.take_if(|failing| is_same_hook(failing, &hook)).is_some();
        let shown = || {
            self.state.script_of(&timetable.project).is_some_and(|script| !script.error.is_empty())
        };
        if failed || (hook == ScriptHook::Configure && shown()) {
            self.propose_for_script(timetable, ProjectChange::ScriptError(String::new()));
        }
        for number in &report.stopped {
            timetable.timers.remove(number);
        }
        if hook == ScriptHook::Configure {
            // Earlier failures belong to a script that is no longer loaded.
            timetable.failing = None;
        }
        match hook {
            ScriptHook::Configure => self.configured(timetable, report),
            ScriptHook::Registered { number, .. } => {
                timetable.timer_failures.remove(&number);
                self.note_drift(timetable, report.has_drifted);
            }
            ScriptHook::Leader => {
                if let Some(term) = self.script.term {
                    self.propose_for_script(timetable, ProjectChange::ScriptLed(term));
                    // Do not call the hook again before this entry is applied.
                    timetable.retry_at = self.now.mono + RETRY_MS_MIN;
                }
            }
            _ => {}
        }
    }

    fn configured(&mut self, timetable: &mut HookTimetable, mut report: ScriptReport) {
        let Some(version) = timetable.loaded.as_ref().map(|set| set.version) else { return };
        let now = self.now.mono;
        timetable.configured = Some(version);
        timetable.registered = std::mem::take(&mut report.registrations);
        timetable.registered.truncate(REGISTRATIONS_MAX);
        for registration in &mut timetable.registered {
            match &mut registration.kind {
                RegistrationKind::Every { interval_ms } => {
                    *interval_ms = (*interval_ms).max(EVERY_MS_MIN);
                    timetable.timers.insert(registration.number, now + *interval_ms);
                }
                RegistrationKind::Key { name } => {
                    let version =
                        self.state.key(&timetable.project, name).map(|record| record.version);
                    timetable.keys.insert(name.clone(), version);
                }
                RegistrationKind::On { .. } => {}
            }
        }
        self.declare(timetable, version, report);
    }

    pub(super) fn cannot_declare(&mut self, timetable: &mut HookTimetable, why: String) {
        self.hook_failed(timetable, ScriptHook::Configure, why);
        // The same declaration would be refused again, so wait for new modules or a reload.
        timetable.retry_at = u64::MAX;
    }

    fn hook_failed(&mut self, timetable: &mut HookTimetable, hook: ScriptHook, error: String) {
        self.outbox.log(LogLevel::Warn, format!("{} failed: {error}", timetable.script()));
        if matches!(hook, ScriptHook::Configure | ScriptHook::Leader) {
            timetable.failures += 1;
            timetable.retry_at = self.now.mono
                + (RETRY_MS_MIN << (timetable.failures - 1).min(10)).min(RETRY_MS_MAX);
        }
        if timetable.is_reloading && timetable.failures >= RELOAD_FAILURES_MAX {
            timetable.is_reloading = false;
            let text =
                format!("{} is not reloaded: it stays as it was applied", timetable.script());
            self.outbox.log(LogLevel::Warn, text);
        }
        if let ScriptHook::Registered { number, .. } = hook
            && let Some(due) = timetable.timers.get_mut(&number)
        {
            let failures = timetable.timer_failures.entry(number).or_default();
            *due =
                (*due).max(self.now.mono + (REST_MS_MIN << (*failures).min(20)).min(RETRY_MS_MAX));
            *failures += 1;
        }
        timetable.failing = Some(hook);
        let error = if error.is_empty() {
            "it ended without an error message".into()
        } else {
            bounded(&error, SCRIPT_ERROR_BYTES_MAX)
        };
        if self.state.script_of(&timetable.project).is_some_and(|script| script.error != error) {
            self.propose_for_script(timetable, ProjectChange::ScriptError(error));
        }
    }

    pub(super) fn propose_for_script(
        &mut self,
        timetable: &mut HookTimetable,
        change: ProjectChange,
    ) {
        let Some(term) = self.script.term else { return };
        let declares = matches!(change, ProjectChange::Declare { .. });
        let refused = self
            .propose(None, Some(term), Command::within(timetable.project.clone(), change))
            .err();
        let why = match &refused {
            Some(ProposeError::NoRoom(why)) => Some(why.clone()),
            Some(ProposeError::NotYet) => Some(format!(
                "the script uses a feature that older programs cannot read: {NOT_YET}"
            )),
            _ => None,
        };
        if declares && let Some(why) = why {
            timetable.configured = None;
            self.hook_failed(timetable, ScriptHook::Configure, why);
        } else if refused.is_some() {
            // Treat this like a failed run, and repeat it.
            timetable.configured = None;
            timetable.retry_at = self.now.mono + RETRY_MS_MIN;
        }
    }
}

/// Converts an event for a project's script, which uses short names. Returns `None` for events of
/// other projects.
fn event_for_project(project: &ProjectName, event: &Event) -> Option<Event> {
    let subject = match event.project() {
        None => event.subject.clone(),
        Some(of)
            if disco_model::event::is_also_for_first(&event.name)
                && (project.is_first() || of == *project) =>
        {
            event.subject.clone()
        }
        Some(of) if of != *project => return None,
        // The subject of an event about the script itself is the project's name.
        Some(_) if event.subject == project.name() => String::new(),
        Some(_) => project.short_name(&event.subject).into_owned(),
    };
    Some(Event { subject, ..event.clone() })
}

fn is_same_hook(one: &ScriptHook, other: &ScriptHook) -> bool {
    match (one, other) {
        (ScriptHook::Registered { number: a, .. }, ScriptHook::Registered { number: b, .. }) => {
            a == b
        }
        _ => one == other,
    }
}
