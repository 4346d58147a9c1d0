//! Runs on the leader, and decides when the hooks of each project's script are called. The scripts
//! run in child processes (executors).
//!
//! A *hook* is a function in a project's `cluster.js`: `configure`, which declares the services;
//! `leader` and `follower`, which run when a node gains or loses the leadership; or a callback that
//! `configure` has registered. Each project has a *timetable* of its running and pending hooks.

mod declarations;
mod hooks;
mod json;
mod planned_runs;
mod protection;
mod questions;
mod timetable;

use super::evaluations::open_evaluation;
use crate::logic::{
    levels,
    replica::{Config, Replica, outbox::Outbox},
    state::State,
};
use disco_model::{
    base::{ids::Now, limits::SCRIPT_TURN_MS},
    event::Event,
    io::{Effect, LogLevel},
    projects::{
        project::ProjectName,
        script::{Evaluation, KnownImages, ModuleSet, ScriptCall, ScriptHook, ScriptReport},
    },
    query::Answer,
};
use questions::ScriptQuery;
use std::{collections::VecDeque, sync::Arc};
use timetable::HookTimetable;

/// Tracks the due and running calls of all scripts. Requests from users, such as `disco plan`, have
/// a separate queue; see `questions.rs`.
///
/// Hooks run one at a time, so that usually only one executor exists. If a hook exceeds its time
/// slice (`SCRIPT_TURN_MS`), the next project's hook starts in parallel.
///
/// Each change that a script makes carries the Raft term in which the script ran, so that the
/// script of a former leader cannot change anything.
#[derive(Default)]
pub(in crate::logic::replica) struct HookScheduler {
    last_call_id: u64,
    /// The term in which the scripts run; `None` while this node does not lead or has not applied
    /// all earlier decisions.
    term: Option<u64>,
    /// The id of the newest event from before this term.
    last_event_before_term: u64,
    /// One timetable for each project, in the order of `State::projects`. After this node has
    /// stopped leading, the list keeps only the projects whose `follower` hooks must still run.
    timetables: Vec<HookTimetable>,
    /// Index of the timetable whose hook ran last: the search for the next hook starts after it.
    last_project_index: usize,
    questions: VecDeque<ScriptQuery>,
    answering: Vec<RunningHook<ScriptQuery>>,
    /// Fingerprints of specs, newest first; see `planned_runs.rs`.
    planned_runs: VecDeque<u64>,
}

/// A call that waits for its result.
struct RunningHook<T> {
    id: u64,
    since: u64,
    request: T,
}

impl<T> RunningHook<T> {
    /// The time from which other calls may run in parallel with this call.
    fn time_slice_end(&self) -> u64 {
        self.since + SCRIPT_TURN_MS
    }
}

impl HookScheduler {
    /// Returns when a script next needs attention: for a timer or a retry, or because a waiting
    /// call may start in parallel with one that has run for a whole time slice.
    pub(in crate::logic::replica) fn deadline(&self, state: &State, now: u64) -> Option<u64> {
        let per_project = self
            .timetables
            .iter()
            .filter_map(|timetable| self.timetable_deadline(timetable, state, now));
        let has_due_call = |timetable: &HookTimetable| {
            timetable.running.is_none()
                && (timetable.next_call(state).is_some()
                    || self.due_setup_hook(timetable, state, now).is_some())
        };
        let next_start = match self.hooks_time_slice_end(now) {
            Some(ends_at) if self.timetables.iter().any(has_due_call) => Some(ends_at),
            _ => None,
        };
        per_project.chain(next_start).chain(self.questions_deadline(now)).min()
    }

    /// Returns notes for the status about calls of script hooks that are lost: those that were
    /// interrupted, and those that were dropped because the script is too slow.
    pub(in crate::logic::replica) fn lost_call_notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for timetable in &self.timetables {
            notes.extend(timetable.hooks.interrupted_hook_names().map(|hook| {
                format!(
                    "the last call of {hook} in {} was interrupted, and is not repeated; `disco \
                     hook run` calls it again",
                    timetable.script_name_for_log()
                )
            }));
            if timetable.hooks.dropped > 0 {
                notes.push(timetable.too_slow_message());
            }
        }
        notes
    }

    /// Resets the scheduler when this node starts to run scripts as the leader of `term`. Stops any
    /// calls that still run from its previous leadership.
    fn begin_term(&mut self, term: u64, state: &State, outbox: &mut Outbox) {
        // Find where this term's events begin: at the newest event named `leader`. Callbacks for
        // events start there, unless an earlier leader has saved their position.
        let newest_election = state.events.iter().rev().find(|event| event.name == "leader");
        let first_event_of_term = newest_election.map_or(state.next_event, |event| event.id);
        let last_event_before_term = first_event_of_term.saturating_sub(1);

        let has_running_call = self.timetables.iter().any(|timetable| timetable.running.is_some());
        *self = HookScheduler {
            term: Some(term),
            last_event_before_term,
            last_call_id: self.last_call_id,
            ..HookScheduler::default()
        };
        if has_running_call {
            // Without a project, this stops the executors of all projects.
            outbox.push(Effect::ScriptEnd { project: None });
        }
    }

    /// Called when this node stops leading. Abandons all running and waiting script calls, and
    /// tells the users who wait for them. Then queues each script's `follower` hook, which will be
    /// called with `ended_term`.
    fn end_term(&mut self, ended_term: u64, config: &Config, now: Now, outbox: &mut Outbox) {
        let mut previous = std::mem::take(self);
        self.last_call_id = previous.last_call_id;
        for timetable in &mut previous.timetables {
            timetable.hooks.abandon("the leader changed before the call finished", outbox);
        }

        // A question is a user's request that needs the script, such as `disco plan`. Fail both
        // those that are running (`answering`) and those that are queued.
        for question in
            previous.answering.into_iter().map(|running| running.request).chain(previous.questions)
        {
            outbox.reply(
                question.ticket,
                Answer::Unavailable {
                    reason: "this node is no longer the leader; ask again".into(),
                },
            );
        }

        // Stop the running executors. `None` means those of all projects.
        outbox.push(Effect::ScriptEnd { project: None });

        // If the daemon itself is stopping, no further hook can be called.
        if outbox.has_stopped() {
            return;
        }

        // Tell each loaded script that this node is now a follower.
        let event = Event {
            id: 0,
            at_ms: now.wall,
            name: "follower".into(),
            subject: config.name.clone(),
            text: String::new(),
            importance: None,
            author: None,
            begins: None,
        };
        // `after_term` leaves only the calls that react to this event in a timetable.
        let loaded = previous.timetables.into_iter().filter(|timetable| timetable.loaded.is_some());
        self.timetables =
            loaded.map(|timetable| timetable.after_term(ended_term, &event)).collect();
    }

    /// Adds timetables for new projects (after their first `disco apply`), and removes those of
    /// removed projects (`disco project rm`).
    fn match_projects(&mut self, state: &State, outbox: &mut Outbox) {
        if self.timetables.iter().map(|timetable| &timetable.project).eq(state.projects()) {
            return;
        }
        let mut previous = std::mem::take(&mut self.timetables);
        for project in state.projects() {
            // A new timetable skips the cluster's events from before this leader's term.
            let new_timetable = || HookTimetable::new(project.clone(), self.last_event_before_term);
            let index = previous.iter().position(|timetable| timetable.project == *project);
            let timetable = index.map_or_else(new_timetable, |index| previous.swap_remove(index));
            self.timetables.push(timetable);
        }
        for mut removed in previous {
            removed.hooks.abandon("the project was removed", outbox);
            self.end_executors(removed.project, outbox);
        }
    }

    /// Ends the executors of a project's script. An interrupted plan is queued again. An
    /// interrupted expression fails, because it may have had effects.
    fn end_executors(&mut self, project: ProjectName, outbox: &mut Outbox) {
        let interrupted =
            self.answering.extract_if(.., |running| running.request.project == project);
        for question in interrupted.map(|running| running.request).collect::<Vec<_>>() {
            if matches!(question.hook, ScriptHook::Eval { .. }) {
                let reason = "the script was loaded again, which has interrupted the expression; \
                              check what it has done before you repeat it";
                outbox.reply(question.ticket, Answer::Unavailable { reason: reason.into() });
            } else {
                self.questions.push_front(question);
            }
        }
        outbox.push(Effect::ScriptEnd { project: Some(project) });
    }

    /// Starts the next due hook, taking the projects in rotation. Hooks normally run one at a time.
    /// But once the running ones have used up their time slice, another project's hook starts in
    /// parallel, so that a slow script cannot block the others.
    fn call_next_hook(&mut self, state: &State, config: &Config, now: u64, outbox: &mut Outbox) {
        // Start nothing while a running hook has some of its time slice left.
        let is_within_time_slice = self.hooks_time_slice_end(now).is_some();
        if is_within_time_slice {
            return;
        }
        let count = self.timetables.len();
        for offset in 1..=count {
            let index = (self.last_project_index + offset) % count;
            let timetable = &self.timetables[index];
            if timetable.running.is_some() {
                continue;
            }

            // `configure` and `leader` go before all other hooks.
            let setup_hook = self.due_setup_hook(timetable, state, now);
            let Some(hook) = setup_hook.or_else(|| timetable.next_call(state)) else { continue };
            self.last_project_index = index;

            // If this node has lost the leadership, `hook` is the first of its queued final calls,
            // such as `follower`. Remove it from that queue. On a leader, this does nothing.
            self.timetables[index].dequeue_call_after_leadership();
            return self.call_hook(index, hook, state, config, now, outbox);
        }
    }

    /// Starts the call of `hook` for the project whose timetable is at `index`, and marks it as
    /// running.
    fn call_hook(
        &mut self,
        index: usize,
        hook: ScriptHook,
        state: &State,
        config: &Config,
        now: u64,
        outbox: &mut Outbox,
    ) {
        let timetable = &self.timetables[index];
        let project = timetable.project.clone();
        let script_files = timetable.loaded.clone().unwrap_or_default();

        // A node that has lost the leadership calls its last hooks with the Raft term that has
        // ended.
        let term = timetable.ended_term.or(self.term).unwrap_or(0);
        let mut call = script_call(project, script_files, term, hook.clone(), state);

        // Only the timetable knows a callback's name, and whether a user has requested the call.
        if let ScriptHook::Registered { .. } = hook
            && let Some((name_in_log, user_waits_for_output)) =
                timetable.hooks.describe_current_call()
        {
            call.name = name_in_log;
            call.is_awaited = user_waits_for_output;
        }

        // `configure` runs again after each election, but that must not change the services. So
        // pass `evaluation`, the services that it declared before, for the executor to reuse. Only
        // a reload (SIGHUP) declares them anew.
        if hook == ScriptHook::Configure && !timetable.is_reloading {
            // The state has the newest evaluation. The one in `script_files` may predate a reload.
            let stored = state.script_of(&call.project).and_then(|script| script.current());
            call.evaluation =
                stored.and_then(|version| decrypt_saved_output(config, &call.project, version));
        }
        let id = self.call_script(call, outbox);
        self.timetables[index].running = Some(RunningHook { id, since: now, request: hook });
    }

    fn call_script(&mut self, call: ScriptCall, outbox: &mut Outbox) -> u64 {
        self.last_call_id += 1;
        outbox.push(Effect::Script { id: self.last_call_id, call });
        self.last_call_id
    }

    /// Returns when the running hooks will have used up their time slices. Returns `None` if
    /// another hook may start now.
    fn hooks_time_slice_end(&self, now: u64) -> Option<u64> {
        let running = self.timetables.iter().filter_map(|timetable| timetable.running.as_ref());
        running.map(RunningHook::time_slice_end).filter(|ends| *ends > now).max()
    }
}

impl Replica {
    /// SIGHUP: evaluates the modules of all projects and runs their `configure` hooks again.
    pub(in crate::logic::replica) fn handle_reload(&mut self) {
        if self.script.term.is_none() {
            return self.outbox.log(
                LogLevel::Info,
                "this node is not the leader, so it runs no scripts to reload".into(),
            );
        }
        for index in 0..self.script.timetables.len() {
            self.with_timetable(index, |replica, timetable| {
                replica.script.reset_script(timetable, replica.now, &mut replica.outbox);

                // Only a deployed version is evaluated afresh. One that still waits must take
                // effect as its plan has shown it.
                let script = replica.state.script_of(&timetable.project);
                timetable.is_reloading = script
                    .is_some_and(|script| script.version != 0 && script.applied == script.version);
            });
        }
    }

    /// Starts or stops the scripts if the leadership has changed, and makes the calls that are due.
    /// Runs in each round of `run_pending_work`. Returns whether it has proposed something.
    pub(in crate::logic::replica) fn call_due_scripts(&mut self) -> bool {
        // Even `configure` may call outside services, so a recovery drill runs no script at all.
        let runs_scripts = self.is_caught_up_leader() && !self.state.is_drill();
        let term = if runs_scripts {
            self.raft.consensus().map(|consensus| consensus.term())
        } else {
            None
        };
        if self.script.term != term {
            if let Some(ended_term) = self.script.term.take() {
                self.script.end_term(ended_term, &self.config, self.now, &mut self.outbox);
            }
            if let Some(term) = term {
                self.script.begin_term(term, &self.state, &mut self.outbox);
            }
        }
        let mut has_proposed = false;
        if term.is_some() {
            self.script.match_projects(&self.state, &mut self.outbox);
            for index in 0..self.script.timetables.len() {
                self.with_timetable(index, |replica, timetable| {
                    replica.script.notice_new_modules(
                        timetable,
                        &replica.state,
                        replica.now,
                        &mut replica.outbox,
                    );
                    has_proposed |= replica.advance_hooks(timetable);
                });
            }
        }
        self.script.call_next_hook(&self.state, &self.config, self.now.mono, &mut self.outbox);
        self.script.ask_next_question(&self.state, &self.config, self.now.mono, &mut self.outbox);
        has_proposed
    }

    /// Runs `work` on one project's timetable, which is taken out of the list meanwhile.
    fn with_timetable<T>(
        &mut self,
        index: usize,
        work: impl FnOnce(&mut Replica, &mut HookTimetable) -> T,
    ) -> T {
        let mut timetable = std::mem::take(&mut self.script.timetables[index]);
        let result = work(self, &mut timetable);
        self.script.timetables[index] = timetable;
        result
    }

    /// Handles the result of the script call with this `id`. The call was made either for a user's
    /// question, such as a plan, or for a project's hook.
    pub(in crate::logic::replica) fn handle_scripted(
        &mut self,
        id: u64,
        mut outcome: Result<ScriptReport, String>,
    ) {
        let mut output = String::new();
        if let Ok(report) = &mut outcome {
            output = std::mem::take(&mut report.output);
            if let Some(error) = report.error.take() {
                outcome = Err(error);
            }
        }
        if let Some(index) = self.script.answering.iter().position(|running| running.id == id) {
            let question = self.script.answering.swap_remove(index).request;
            return self.answer_question(question, outcome, output);
        }
        let is_this_call = |timetable: &HookTimetable| {
            timetable.running.as_ref().is_some_and(|running| running.id == id)
        };
        // Ignore the result of any other call, because that call was abandoned.
        let Some(index) = self.script.timetables.iter().position(is_this_call) else { return };
        self.with_timetable(index, |replica, timetable| {
            replica.hook_ended(timetable, outcome, output)
        });
        // Once this node has stopped leading, keep only the projects whose `follower` hooks have
        // not finished.
        let is_done = |timetable: &HookTimetable| {
            timetable.ended_term.is_some()
                && timetable.running.is_none()
                && timetable.calls_after_leadership.is_empty()
        };
        self.script.timetables.retain(|timetable| !is_done(timetable));
    }

    /// Called when the state has refused a declaration from a project's script.
    pub(in crate::logic::replica) fn declaration_refused(
        &mut self,
        project: &ProjectName,
        reason: String,
    ) {
        if self.script.term.is_some()
            && let Some(index) =
                self.script.timetables.iter().position(|timetable| timetable.project == *project)
        {
            self.with_timetable(index, |replica, timetable| {
                replica.fail_declaration_permanently(timetable, reason)
            });
        }
    }
}

/// Builds the request that makes an executor call `hook` in a version of the project's script,
/// whose source files are in `modules`.
fn script_call(
    project: ProjectName,
    modules: Arc<ModuleSet>,
    term: u64,
    hook: ScriptHook,
    state: &State,
) -> ScriptCall {
    let images = known_images(&project, &modules, state);
    let name_in_log = match hook {
        ScriptHook::Configure => timetable::CONFIGURE,
        ScriptHook::Leader => timetable::LEADER,
        ScriptHook::Follower => "follower()",
        // This name is for callbacks that react to a loss of leadership. For any other callback,
        // the caller overwrites it with the callback's own name.
        ScriptHook::Registered { .. } => "follower()",
        ScriptHook::Eval { .. } => "eval",
    };

    // Old releases silently converted a script's invalid values, for example a secret to the text
    // `[object Object]`. Since the feature level `PLAIN_VALUES`, that is an error. Scripts that
    // were applied earlier keep the old behaviour, so that an upgrade does not break them.
    let level_when_applied = modules.feature_level;
    let predates_strict_values = level_when_applied < Some(levels::PLAIN_VALUES);
    ScriptCall {
        name: name_in_log.into(),
        // No user waits for the output of this call.
        is_awaited: false,
        converts_values: predates_strict_values,
        project,
        modules,
        term,
        hook,
        images,
        // For `configure`, the caller may add the saved output of an earlier run, so that the same
        // services are declared again.
        evaluation: None,
    }
}

/// Collects what an executor must know about a project's images, and about the ports and volumes
/// that depend on them, to run the script in `modules`. The executor cannot read the state itself.
///
/// Suppose that the script uses `nginx:1`. The executor resolves that tag to a digest, and looks up
/// the image's `VOLUME`s and ports. When the same script runs again after an election, it must get
/// the same answers, even if the tag has moved. So it is given the earlier ones.
///
/// For a new script, the executor looks a tag up in `pinned`, and then in `pushed`. Failing that,
/// the pull policy and `HeldImages` decide between an earlier digest and asking the registry.
fn known_images(project: &ProjectName, modules: &ModuleSet, state: &State) -> KnownImages {
    let script = state.script_of(project);

    // `applied` is the number of the script version that is currently deployed.
    let is_deployed = script.is_some_and(|script| script.applied == modules.version);
    // Start with the digests that the project's last deployment has used.
    let mut digests = script.and_then(|script| script.images.clone()).unwrap_or_default();
    let services = state.images_of_services(project);
    let remembered_tags = state.reliable_tags(project);
    if !is_deployed {
        // A service that keeps its image keeps the last one that it has run, also before a `disco
        // down`. `disco service update` may have chosen that.
        for (name, digest) in &mut digests {
            *digest = remembered_tags.get(name).copied().unwrap_or(*digest);
        }
        // If the services of a tag differ, those with data decide.
        let with_data = services.values().filter(|image| image.has_data);
        digests.extend(services.values().chain(with_data).map(|it| (it.name.clone(), it.digest)));
    }

    // Version 0 marks a script that only runs for `disco plan`.
    let is_plan = modules.version == 0;
    // A newly applied script gets automatic volumes, such as those for an image's `VOLUME`s, and so
    // does its plan. One that an old release has deployed gets none, so that an upgrade changes no
    // service.
    let has_automatic_volumes = state.uses_implicit_volumes(project, is_plan);
    let pushed = state.pushed_images().map(|(name, image)| (name.to_owned(), image.digest));
    KnownImages {
        by_name: digests,
        // The digests of tags that no service uses at the moment, for example after `disco pull`.
        remembered_tags,
        // The digests that `disco plan` showed for this version, which its deployment must use.
        pinned: modules.images.clone().unwrap_or_default(),
        // A script that is already deployed must keep the digests in `by_name`.
        keeps_digests: is_deployed,
        // The `VOLUME` paths of the images that the project's services run.
        volumes: state.volumes_of_images(project),
        // For each Compose service, the first port in its list of ports.
        ports: state.first_ports(project),
        folder_names: state.folder_names(project),
        // Which paths of the project folder, such as `./data`, are already stored in volumes.
        local_volumes: has_automatic_volumes.then(|| state.local_volumes(project)),
        // Uploaded images that were lost when the cluster was restored from a backup.
        missing: state.missing_image_names(),
        // Images that users have uploaded to the cluster, for which no registry is asked.
        pushed: pushed.collect(),
        services,
        removed_writers: state.removed_writers(project),
        logins: state.registries_with_login(project),
    }
}

/// Decrypts the output that was saved when `configure` ran for this version of the project's
/// script. Returns `None` if there is none, or it cannot be decrypted.
fn decrypt_saved_output(
    config: &Config,
    project: &ProjectName,
    set: &ModuleSet,
) -> Option<Box<Evaluation>> {
    open_evaluation(config.keyring.as_ref()?, project, &set.files, set.evaluation.as_ref()?)
}
