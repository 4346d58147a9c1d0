//! Queues the calls of hooks: callbacks that a project's script (`cluster.js`) has registered for
//! a timer, for cluster events, or for changes of a key in the cluster's key-value store.
//!
//! The leader makes each call at most once. So before a call, it saves the hook's record in the
//! replicated state. The record has a `position`, which says what triggered the call: a timestamp
//! for a timer, the id of an event, or the version number of a key. A new leader continues after
//! that position, and reports an unfinished call instead of repeating it.
//!
//! The queue of waiting calls is in the leader's memory, and survives a deploy of a new script.

use super::json;
use crate::logic::{
    levels,
    replica::outbox::Outbox,
    state::{State, bounded},
};
use disco_model::{
    base::{
        codec::fingerprint_of,
        ids::{Now, RequestTicket},
        limits::{
            EVENT_TEXT_BYTES_MAX, EVERY_MS_MIN, REGISTRATIONS_MAX, SCRIPT_CALLS_MAX,
            TIMER_STORED_MS_MIN,
        },
    },
    event::Event,
    projects::{
        hook::{HookRecord, HookRecords, HookResult, HookRun, HookView},
        project::ProjectName,
        script::{HookRegistration, RegistrationKind, ScriptHook},
    },
    query::Answer,
};
use std::collections::{BTreeMap, VecDeque};

/// The pause after the first failure of a timer's function. It doubles after each further failure.
const BACKOFF_MS_MIN: u64 = 200;
const BACKOFF_MS_MAX: u64 = 60_000;
/// After this long, records that have not reached the state are proposed again.
const SAVE_AGAIN_MS: u64 = 1_000;
/// A timer's recorded run that is further in the future than this comes from a wrong clock, and
/// must not delay the timer.
const CLOCK_SKEW_MS_MAX: u64 = 3_600_000;
const GONE: &str = "the script no longer has this hook";

pub(super) type RecordChanges = BTreeMap<String, Option<HookRecord>>;

#[derive(Default)]
pub(super) struct Hooks {
    /// `None` until the script has registered them in this term.
    registered: Option<Vec<Hook>>,
    /// A hook that is new gets the events after this one.
    newest_event_id: u64,
    waiting: VecDeque<Call>,
    /// The call whose hook has the result `Running`.
    current_call: Option<Call>,
    /// The fingerprint of the records that were last proposed, and when to repeat that.
    last_proposal: Option<(u64, u64)>,
    /// How many calls were dropped in this term because the queue was full.
    pub dropped: u64,
}

struct Hook {
    name: String,
    registration: HookRegistration,
    is_persisted: bool,
    record: HookRecord,
    /// The position of the newest trigger that was noticed. It is ahead of `record.position` while
    /// calls wait in the queue.
    last_trigger: u64,
    /// The next turn of a timer, by the monotonic clock.
    due_monotonic_ms: Option<u64>,
    /// The same by the wall clock, for a timer that follows it.
    due_wall_ms: Option<u64>,
    /// The number of consecutive failures.
    failures: u32,
}

struct Call {
    hook: String,
    /// JSON.
    argument: String,
    /// The timer run, event or key version that triggered the call. `None` if a user requested the
    /// call.
    position: Option<u64>,
    ticket: Option<RequestTicket>,
}

impl Hooks {
    pub(super) fn new(event: u64) -> Hooks {
        Hooks { newest_event_id: event, ..Hooks::default() }
    }

    /// Installs the hooks that `version` of the script has registered, in place of the previous
    /// ones.
    ///
    /// Suppose that the script has an hourly timer. After a deploy, the timer continues from its
    /// state in this leader's memory. After an election, the new leader has no such state, and
    /// continues from the record that the earlier leader saved.
    ///
    /// Returns the name and the error of each hook whose saved record shows a failure in this
    /// version, so that the status keeps showing it.
    pub(super) fn register(
        &mut self,
        registrations: Vec<HookRegistration>,
        project: &ProjectName,
        version: u64,
        state: &State,
        now: Now,
        outbox: &mut Outbox,
    ) -> Vec<(String, String)> {
        // Whether this is the first registration since this node became the leader or got the
        // project.
        let is_first = self.registered.is_none();
        let is_deployed = state.script_of(project).is_some_and(|it| it.applied == version);
        let mut previous_hooks = self.registered.take().unwrap_or_default();
        let mut all: Vec<Hook> = Vec::new();
        let mut errors = Vec::new();
        for mut registration in registrations.into_iter().take(REGISTRATIONS_MAX) {
            if let RegistrationKind::Every { interval_ms } = &mut registration.kind {
                *interval_ms = (*interval_ms).max(EVERY_MS_MIN);
            }

            // A hook of the previous script with the same name counts as the same hook.
            let name = unique_hook_name(&registration.kind, &all);
            let previous_index = previous_hooks.iter().position(|hook| hook.name == name);
            let mut hook = match previous_index {
                Some(index) => {
                    Hook { registration, failures: 0, ..previous_hooks.swap_remove(index) }
                }
                None => {
                    // The hook is not in memory. On the first registration, continue from an
                    // earlier leader's record, if there is one. Later, it is a hook that a deploy
                    // has added, so it starts afresh.
                    let stored = saved_records(state, project).and_then(|all| all.get(&name));
                    let record = match stored {
                        Some(record) if is_first => record.clone(),
                        _ => self.first_record(&registration.kind, project, state, now),
                    };
                    if let Some(run) = record.last_run.as_ref().filter(|it| it.version == version)
                        && let HookResult::Failed(error) = &run.result
                    {
                        errors.push((name.clone(), error.clone()));
                    }
                    Hook::new(name, registration, record, now)
                }
            };

            // Cron schedules are off in a preview (a temporary deployment of a Git branch),
            // because it would repeat production's scheduled jobs, once for each branch.
            let is_disabled = matches!(hook.registration.kind, RegistrationKind::Schedule(_))
                && is_preview(project, state);
            if hook.due_monotonic_ms.is_none() && !is_disabled {
                // If the version was deployed before this leader first ran it, the leader is taking
                // over, and the timer resumes instead of starting anew.
                let is_resumed = is_first && is_deployed;
                hook.start_timer(is_resumed, now);
            }
            all.push(hook);
        }

        self.fail_calls_of_removed_hooks(&all, outbox);
        self.registered = Some(all);
        errors
    }

    /// Drops the current call and the waiting calls if their hook is not among the `remaining`
    /// ones. A user who waits for such a call gets an error.
    fn fail_calls_of_removed_hooks(&mut self, remaining: &[Hook], outbox: &mut Outbox) {
        let is_gone = |call: &mut Call| remaining.iter().all(|hook| hook.name != call.hook);
        if let Some(call) = self.current_call.take_if(is_gone) {
            call.fail(GONE, outbox);
        }
        for mut call in std::mem::take(&mut self.waiting) {
            if is_gone(&mut call) {
                call.fail(GONE, outbox);
            } else {
                self.waiting.push_back(call);
            }
        }
    }

    /// Creates the record of a new hook. Its position is the current time, event or key version, so
    /// that it is called only for what happens from now on.
    fn first_record(
        &self,
        kind: &RegistrationKind,
        project: &ProjectName,
        state: &State,
        now: Now,
    ) -> HookRecord {
        let position = match kind {
            RegistrationKind::Every { .. } | RegistrationKind::Schedule(_) => now.wall,
            RegistrationKind::On { .. } => self.newest_event_id,
            RegistrationKind::Key { name } => {
                let (version, _value) = key_version_and_json(state, project, name);
                version
            }
        };
        HookRecord { position, last_run: None }
    }

    /// Queues a call for each timer that is due, each key that has changed, and each new event that
    /// a hook listens for.
    ///
    /// A hook's `last_trigger` is the newest position (timestamp, key version or event id) that it
    /// has noticed, so that nothing is queued twice.
    pub(super) fn queue_due_calls(&mut self, project: &ProjectName, state: &State, now: Now) {
        let newest_event_id = state.next_event.saturating_sub(1);
        let mut timer_and_key_calls = Vec::new();
        let mut event_calls = Vec::new();
        for hook in self.registered.iter_mut().flatten() {
            match &hook.registration.kind {
                RegistrationKind::On { event: pattern } => {
                    event_calls.extend(hook.calls_for_new_events(pattern, project, state));
                    hook.last_trigger = newest_event_id;
                }
                RegistrationKind::Key { name } => {
                    let current_version = state.key(project, name).map_or(0, |it| it.version);
                    if current_version != hook.last_trigger {
                        let (version, value_json) = key_version_and_json(state, project, name);
                        timer_and_key_calls.push(hook.triggered_call(version, value_json));
                        hook.last_trigger = version;
                    }
                }
                RegistrationKind::Every { .. } | RegistrationKind::Schedule(_) => {
                    // A timer's run is skipped while its previous call waits or runs.
                    let mut unfinished = self.current_call.iter().chain(&self.waiting);
                    if hook.fire_timer_if_due(now) && !unfinished.any(|call| call.hook == hook.name)
                    {
                        // Firing the timer has updated `last_trigger`. Timers get no argument.
                        timer_and_key_calls
                            .push(hook.triggered_call(hook.last_trigger, "null".into()));
                    }
                }
            }
        }
        self.newest_event_id = newest_event_id;

        // Sort by event id, so that all hooks get the events in the order in which they happened.
        event_calls.sort_by_key(|call| call.position);
        for call in timer_and_key_calls.into_iter().chain(event_calls) {
            self.enqueue(call);
        }
    }

    /// Appends a call to the queue. If the queue is full, first drops the oldest call that no user
    /// waits for.
    fn enqueue(&mut self, call: Call) {
        let has_no_waiting_user = |call: &Call| call.ticket.is_none();
        if self.waiting.len() >= SCRIPT_CALLS_MAX
            && let Some(oldest) = self.waiting.iter().position(has_no_waiting_user)
        {
            self.waiting.remove(oldest);
            self.dropped += 1;
        }
        self.waiting.push_back(call);
    }

    /// Queues a call of the hook `name` that a user has requested with `disco hook run`. A hook
    /// that listens for events gets a made-up event about `subject`, such as a service's name.
    /// `ticket` identifies the user's request, which is answered when the call ends.
    ///
    /// # Errors
    /// The answer that refuses the request: there is no such hook, or the queue is full.
    pub(super) fn queue_manual_call(
        &mut self,
        ticket: RequestTicket,
        (name, subject): (String, String),
        project: &ProjectName,
        state: &State,
        now: Now,
    ) -> Result<(), Box<Answer>> {
        let Some(hook) = self.find(&name) else {
            let reason = format!("the script has no hook {name}");
            return Err(Box::new(Answer::Refused { code: "not_found", why: reason, reason: None }));
        };
        let argument = match &hook.registration.kind {
            RegistrationKind::On { event } => json::event(&Event {
                id: 0,
                at_ms: now.wall,
                name: event.clone(),
                subject,
                text: "this event was created by `disco hook run`".into(),
                importance: None,
                author: None,
                begins: None,
            }),
            RegistrationKind::Key { name } => {
                let (_version, value_json) = key_version_and_json(state, project, name);
                value_json
            }
            RegistrationKind::Every { .. } | RegistrationKind::Schedule(_) => "null".into(),
        };
        if self.waiting.len() >= SCRIPT_CALLS_MAX {
            return Err(Box::new(Answer::Busy));
        }
        self.waiting.push_back(Call { hook: name, argument, position: None, ticket: Some(ticket) });
        Ok(())
    }

    /// Makes the first waiting call the current one, unless there is a current call already, and
    /// marks its hook's record as running. The script is called only later, once that record is in
    /// the replicated state, so that a new leader never repeats the call.
    pub(super) fn begin_next(
        &mut self,
        project: &ProjectName,
        script_version: u64,
        state: &State,
        now: Now,
    ) {
        if self.current_call.is_some() {
            return;
        }
        let Some(next) = self.waiting.front() else { return };
        let Some(hook) = find_hook_mut(&mut self.registered, &next.hook) else { return };

        // If the hook's previous call was interrupted, wait until that result is saved. Otherwise
        // it would be overwritten below, and never reported.
        let was_interrupted = hook.record.result() == Some(&HookResult::Interrupted);
        if was_interrupted && !hook.is_saved(project, state) {
            return;
        }

        // A call that a user has requested has no trigger, so it leaves the position as it is.
        let position = next.position.unwrap_or(hook.record.position);
        let run =
            HookRun { began_ms: now.wall, version: script_version, result: HookResult::Running };
        hook.record = HookRecord { position, last_run: Some(run) };
        self.current_call = self.waiting.pop_front();
    }

    /// The call to make now.
    pub(super) fn poll_call(&self, project: &ProjectName, state: &State) -> Option<ScriptHook> {
        let call = self.current_call.as_ref()?;
        let hook = self.find(&call.hook).filter(|hook| hook.is_saved(project, state))?;
        let number = hook.registration.number;
        Some(ScriptHook::Registered { number, argument: call.argument.clone() })
    }

    /// Returns the current hook's name for the script's log, and whether a user waits for its
    /// result.
    pub(super) fn describe_current_call(&self) -> Option<(String, bool)> {
        let call = self.current_call.as_ref()?;
        let function = &self.find(&call.hook)?.registration.function;
        let name = if function.is_empty() { &call.hook } else { function };
        Some((name.clone(), call.ticket.is_some()))
    }

    /// Records the result of the current call. If a user has requested the call, sends them any
    /// error and the script's printed `output`. Returns the hook's name, or `None` if no call was
    /// running.
    pub(super) fn handle_end(
        &mut self,
        result: HookResult,
        output: String,
        now: Now,
        outbox: &mut Outbox,
    ) -> Option<String> {
        let call = self.current_call.take()?;
        if let Some(ticket) = call.ticket {
            let error = match &result {
                HookResult::Failed(error) => error.clone(),
                HookResult::Interrupted => {
                    "the call was interrupted by a new version of the script".into()
                }
                HookResult::Running | HookResult::Succeeded => String::new(),
            };
            outbox.reply(ticket, Answer::Evaluated { value: String::new(), error, output });
        }
        let hook = find_hook_mut(&mut self.registered, &call.hook)?;
        hook.record.last_run.as_mut()?.result = match result {
            HookResult::Failed(error) => {
                hook.back_off_timer(now);
                hook.failures += 1;
                let first_line = error.lines().next().unwrap_or_default();
                HookResult::Failed(bounded(first_line, EVENT_TEXT_BYTES_MAX))
            }
            unchanged => {
                hook.failures = 0;
                unchanged
            }
        };
        Some(call.hook)
    }

    /// Resets the back-off of the hook whose call is running.
    pub(super) fn reset_backoff_of_current_call(&mut self) {
        let Some(call) = &self.current_call else { return };
        if let Some(hook) = find_hook_mut(&mut self.registered, &call.hook) {
            hook.failures = 0;
        }
    }

    /// Stops these timers until the script is loaded again.
    pub(super) fn stop_timers(&mut self, numbers: &[u32]) {
        for hook in self.registered.iter_mut().flatten() {
            if numbers.contains(&hook.registration.number) {
                (hook.due_monotonic_ms, hook.due_wall_ms) = (None, None);
            }
        }
    }

    /// Drops the running call and all waiting ones, and gives the `reason` to the users who wait
    /// for them.
    pub(super) fn abandon(&mut self, reason: &str, outbox: &mut Outbox) {
        let calls = self.current_call.take().into_iter().chain(self.waiting.drain(..));
        calls.for_each(|call| call.fail(reason, outbox));
    }

    /// Returns the changes that bring the hook records in the replicated state up to date; `None`
    /// in the map deletes a record. Returns nothing if there are no changes, or if the same ones
    /// were returned a moment ago and may still be on their way.
    pub(super) fn poll_unsaved_records(
        &mut self,
        project: &ProjectName,
        state: &State,
        now: u64,
    ) -> Option<RecordChanges> {
        let hooks = self.registered.as_ref()?;
        let unsaved = hooks.iter().filter(|hook| !hook.is_saved(project, state));
        let mut changes: RecordChanges =
            unsaved.map(|hook| (hook.name.clone(), Some(hook.record.clone()))).collect();

        // Delete the records of hooks that the script no longer has.
        if let Some(saved) = saved_records(state, project) {
            for name in saved.keys() {
                if !hooks.iter().any(|hook| hook.name == *name) {
                    changes.insert(name.clone(), None);
                }
            }
        }
        if changes.is_empty() {
            self.last_proposal = None;
            return None;
        }
        let fingerprint = fingerprint_of(&changes);
        if let Some((last_fingerprint, repeat_at)) = self.last_proposal
            && last_fingerprint == fingerprint
            && now < repeat_at
        {
            return None;
        }
        self.last_proposal = Some((fingerprint, now + SAVE_AGAIN_MS));
        Some(changes)
    }

    /// Returns when the next timer or retry is due. Timers count only if the script `is_loaded`.
    pub(super) fn deadline(&self, is_loaded: bool) -> Option<u64> {
        let save = self.last_proposal.map(|(_, again)| again);
        if !is_loaded {
            return save;
        }
        self.registered.iter().flatten().filter_map(|hook| hook.due_monotonic_ms).chain(save).min()
    }

    /// Returns a call for each hook that listens for `event`. The calls bypass the queue and are
    /// not recorded, so this is for an event that is not in the replicated state.
    pub(super) fn listeners(&self, event: &Event) -> impl Iterator<Item = ScriptHook> {
        self.registered.iter().flatten().filter_map(|hook| match &hook.registration.kind {
            RegistrationKind::On { event: pattern } if event.matches(pattern) => {
                let number = hook.registration.number;
                Some(ScriptHook::Registered { number, argument: json::event(event) })
            }
            _ => None,
        })
    }

    pub(super) fn views(&self, now: Now) -> Vec<HookView> {
        let view = |hook: &Hook| HookView {
            name: hook.name.clone(),
            function: hook.registration.function.clone(),
            last_run: hook.record.last_run.clone(),
            next_ms: hook
                .due_wall_ms
                .or(hook.due_monotonic_ms.map(|due| now.wall + due.saturating_sub(now.mono))),
            waiting: self.waiting.iter().filter(|call| call.hook == hook.name).count() as u32,
        };
        self.registered.iter().flatten().map(view).collect()
    }

    /// Returns the names of the hooks whose last call was interrupted. Frequent timers are left
    /// out, because they soon run again.
    pub(super) fn interrupted_hook_names(&self) -> impl Iterator<Item = &str> {
        let is_cut = |hook: &&Hook| {
            hook.is_persisted && hook.record.result() == Some(&HookResult::Interrupted)
        };
        self.registered.iter().flatten().filter(is_cut).map(|hook| hook.name.as_str())
    }

    fn find(&self, name: &str) -> Option<&Hook> {
        self.registered.iter().flatten().find(|hook| hook.name == name)
    }
}

impl Hook {
    /// Creates a hook that continues from its `record`. A call that the record shows as running was
    /// begun by an earlier leader, and is marked as interrupted.
    fn new(name: String, registration: HookRegistration, mut record: HookRecord, now: Now) -> Hook {
        if let Some(run) = &mut record.last_run
            && run.result == HookResult::Running
        {
            run.result = HookResult::Interrupted;
        }

        // A timer's position is the time of its last run. A time far in the future comes from a
        // wrong clock, and must not delay the timer.
        let is_timer = matches!(
            registration.kind,
            RegistrationKind::Every { .. } | RegistrationKind::Schedule(_)
        );
        if is_timer && record.position > now.wall + CLOCK_SKEW_MS_MAX {
            record.position = now.wall;
        }

        Hook {
            // Frequent timers are not saved in the state, because each run would cost log entries.
            is_persisted: !is_frequent_timer(&registration.kind),
            last_trigger: record.position,
            // The caller starts the timer, if this hook has one.
            due_monotonic_ms: None,
            due_wall_ms: None,
            failures: 0,
            name,
            registration,
            record,
        }
    }

    /// Creates a call of this hook for the trigger at `position`. No user waits for its result.
    fn triggered_call(&self, position: u64, argument_json: String) -> Call {
        Call {
            hook: self.name.clone(),
            argument: argument_json,
            position: Some(position),
            ticket: None,
        }
    }

    /// Returns a call for each event that matches `pattern`, that this hook has not noticed yet,
    /// and that `project` may see.
    fn calls_for_new_events(
        &self,
        pattern: &str,
        project: &ProjectName,
        state: &State,
    ) -> impl Iterator<Item = Call> {
        // Event ids are ascending, and usually no event is new.
        let first_new = state.events.partition_point(|event| event.id <= self.last_trigger);
        state
            .events
            .range(first_new..)
            .filter(|event| event.matches(pattern))
            .filter_map(|event| event_for_project(project, event))
            .map(|event| self.triggered_call(event.id, json::event(&event)))
    }

    /// Delays a timer's next run after a failure. The pause doubles with each failure in a row.
    /// Does nothing if this hook has no running timer.
    fn back_off_timer(&mut self, now: Now) {
        if let Some(due) = &mut self.due_monotonic_ms {
            let pause_ms = (BACKOFF_MS_MIN << self.failures.min(20)).min(BACKOFF_MS_MAX);
            *due = (*due).max(now.mono + pause_ms);
        }
    }

    /// Schedules the timer's first call. `is_resumed` is true if an earlier leader has run this
    /// timer.
    fn start_timer(&mut self, is_resumed: bool, now: Now) {
        match self.registration.kind {
            RegistrationKind::Every { interval_ms } if !self.is_persisted => {
                // The last run of such a frequent timer is not recorded. Waiting a whole interval
                // after each election could starve it, so align a resumed timer to the wall clock.
                let passed = if is_resumed { now.wall % interval_ms } else { 0 };
                self.due_monotonic_ms = Some(now.mono + interval_ms - passed);
            }
            _ => self.schedule_next_run(now),
        }
    }

    fn schedule_next_run(&mut self, now: Now) {
        self.due_wall_ms = match &self.registration.kind {
            RegistrationKind::Every { interval_ms } => Some(self.last_trigger + interval_ms),
            RegistrationKind::Schedule(schedule) => schedule.next(self.last_trigger),
            RegistrationKind::On { .. } | RegistrationKind::Key { .. } => None,
        };
        self.due_monotonic_ms = self.due_wall_ms.map(|at| now.mono + at.saturating_sub(now.wall));
    }

    /// Returns whether this timer is due, and if so, schedules its next run. Several missed runs
    /// count as one.
    ///
    /// Most timers follow the wall clock. Frequent interval timers have only a monotonic deadline.
    fn fire_timer_if_due(&mut self, now: Now) -> bool {
        let interval_ms = match self.registration.kind {
            RegistrationKind::Every { interval_ms } => Some(interval_ms),
            _ => None,
        };
        if let Some(due_wall_ms) = self.due_wall_ms {
            return self.fire_wall_clock_timer(due_wall_ms, interval_ms, now);
        }

        let Some(interval_ms) = interval_ms else { return false };
        let Some(due_monotonic_ms) = self.due_monotonic_ms else { return false };
        if now.mono < due_monotonic_ms {
            return false;
        }
        self.due_monotonic_ms = Some((due_monotonic_ms + interval_ms).max(now.mono + 1));
        true
    }

    /// Returns whether the wall clock has reached `due_wall_ms`, and if so, schedules this timer's
    /// next run. `interval_ms` is set if the timer repeats at a fixed interval.
    fn fire_wall_clock_timer(
        &mut self,
        due_wall_ms: u64,
        interval_ms: Option<u64>,
        now: Now,
    ) -> bool {
        if now.wall < due_wall_ms {
            // The event loop sleeps by the monotonic clock, so convert the deadline again: the
            // clocks diverge when the machine sleeps or its time is set.
            self.due_monotonic_ms = Some(now.mono + (due_wall_ms - now.wall));
            return false;
        }

        // The next run is calculated from this one. A small delay should not shift all later runs.
        let is_on_time = interval_ms.is_some_and(|ms| now.wall - due_wall_ms < ms / 2);
        self.last_trigger = if is_on_time { due_wall_ms } else { now.wall };
        self.schedule_next_run(now);
        true
    }

    /// Whether the replicated state has this hook's current record, or does not need to have it.
    fn is_saved(&self, project: &ProjectName, state: &State) -> bool {
        // No records are saved until the whole cluster runs a release that can read them.
        let needs_saving = self.is_persisted && state.allows(levels::HOOK_RECORDS);
        if !needs_saving {
            return true;
        }
        let saved_record = saved_records(state, project).and_then(|saved| saved.get(&self.name));
        saved_record == Some(&self.record)
    }
}

impl Call {
    fn fail(self, why: &str, outbox: &mut Outbox) {
        if let Some(ticket) = self.ticket {
            let (value, output) = Default::default();
            outbox.reply(ticket, Answer::Evaluated { value, error: why.into(), output });
        }
    }
}

fn saved_records<'a>(state: &'a State, project: &ProjectName) -> Option<&'a HookRecords> {
    state.script_of(project)?.hooks.as_ref()
}

/// The version of a key, and its value as JSON.
fn key_version_and_json(state: &State, project: &ProjectName, name: &str) -> (u64, String) {
    match state.key(project, name) {
        Some(record) => (record.version, json::string(&String::from_utf8_lossy(&record.value))),
        None => (0, "null".into()),
    }
}

/// Returns `event` as the script of `project` sees it, or `None` if the event is private to another
/// project.
///
/// An event's `subject` is the full name of what it is about, such as a service. A script knows its
/// own services and volumes without the project's prefix, so that prefix is removed.
fn event_for_project(project: &ProjectName, event: &Event) -> Option<Event> {
    let subject = match event.project() {
        // An event that belongs to no project, such as one about a node, goes to all of them.
        None => event.subject.clone(),
        Some(owner) if sees_git_deploy_event(project, &owner, event) => event.subject.clone(),
        Some(owner) if owner != *project => return None,
        // The subject is just the project's name, which means that the event is about the script
        // itself. Removing that name leaves an empty subject.
        Some(_) if event.subject == project.name() => String::new(),
        Some(_) => project.short_name(&event.subject).into_owned(),
    };
    Some(Event { subject, ..event.clone() })
}

/// Whether `event` is about an automatic deploy of the project `deployed` from Git, and `viewer`
/// may see it. Two projects may: the deployed one, and the cluster's first (default) project,
/// whose script sets up such deploys.
fn sees_git_deploy_event(viewer: &ProjectName, deployed: &ProjectName, event: &Event) -> bool {
    let is_about_git_deploy = disco_model::event::is_also_for_first(&event.name);
    is_about_git_deploy && (viewer.is_first() || viewer == deployed)
}

/// Names a hook after what triggers it, so that it is recognized in the next version of the script.
/// If `earlier_hooks` have the same trigger, the name gets a suffix: `#2`, `#3`, and so on.
fn unique_hook_name(trigger: &RegistrationKind, earlier_hooks: &[Hook]) -> String {
    match earlier_hooks.iter().filter(|hook| hook.registration.kind == *trigger).count() {
        0 => trigger.to_string(),
        count => format!("{trigger}#{}", count + 1),
    }
}

fn find_hook_mut<'a>(hooks: &'a mut Option<Vec<Hook>>, name: &str) -> Option<&'a mut Hook> {
    hooks.as_mut()?.iter_mut().find(|hook| hook.name == name)
}

/// Whether the hook is a timer whose runs are always less than five minutes (`TIMER_STORED_MS_MIN`)
/// apart. The runs of such a timer are not saved in the replicated state, to avoid constant writes
/// to the disk.
fn is_frequent_timer(trigger: &RegistrationKind) -> bool {
    match trigger {
        RegistrationKind::Every { interval_ms } => *interval_ms < TIMER_STORED_MS_MIN,
        RegistrationKind::Schedule(schedule) => {
            // If only the first cron field (the minute) is restricted, all hours are alike. It is
            // then enough to test each minute of one hour.
            let mut fields_after_minute = schedule.cron.split_whitespace().skip(1);
            let all_hours_are_alike = fields_after_minute.all(|field| field == "*");
            let runs_soon_after = |minute: u64| {
                let from_ms = minute * 60_000;
                schedule.next(from_ms).is_some_and(|next| next - from_ms < TIMER_STORED_MS_MIN)
            };
            all_hours_are_alike && (0..60).all(runs_soon_after)
        }
        RegistrationKind::On { .. } | RegistrationKind::Key { .. } => false,
    }
}

/// Whether `project` is a preview: a temporary deployment of a Git branch.
fn is_preview(project: &ProjectName, state: &State) -> bool {
    // The lookup takes a service's full name, but reads only its project prefix, such as `blog/`.
    let prefix = project.full_name("");
    state.is_of_preview(&prefix)
}
