//! Answers the user requests for which the leader must run a project's script, `cluster.js`.
//!
//! Such a request is called a *question*. It asks either for the value of an expression, or for a
//! plan: what `disco apply` or a rollback would change, and which files the client must upload.

use super::{HookScheduler, RunningHook, decrypt_saved_output, script_call};
use crate::logic::{
    levels, plan,
    replica::{
        Config, Replica, outbox::Outbox, projects::secret_encryption::seal_version,
        proposals::check_room,
    },
    state::{CommandOutcome, SecretChanges, State},
};
use disco_model::{
    base::{ids::RequestTicket, limits::SCRIPT_CALLS_MAX},
    network::open_port::{open_ports, with_device_port},
    projects::{
        builds::PlannedBuilds,
        permissions::Permissions,
        project::ProjectName,
        script::{Declaration, ModuleSet, ScriptHook, ScriptReport},
        version::{PlanSubject, ProjectVersion},
    },
    query::{Answer, ApplyPlan},
    services::service::ServiceSpec,
    volumes::{
        disk::RequiredDisks, local_files, local_files::RequiredUpload, local_volumes::VolumeRoots,
        neighbours::WrittenFolder,
    },
};
use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

const TOO_EARLY: &str = "Compose files and the newest options of services and backups need a \
                         finished upgrade: run `disco upgrade --finish`";

const DRILL: &str = "this cluster is a restore drill, which runs no cluster.js and accepts no new \
                     version; to delete it, run `disco destroy` in its folder";

const NOT_STORED: &str = "this version has not stored what it declared, so its script runs again; \
                          if the script calls an API, the result may differ";

pub(super) struct ScriptQuery {
    pub ticket: RequestTicket,
    pub project: ProjectName,
    pub hook: ScriptHook,
    /// The version of the script to plan with, with its source files. An expression is evaluated
    /// with the version that is currently loaded.
    modules: Option<Arc<ModuleSet>>,
    /// The modules are those of a stored version.
    is_rollback: bool,
    /// `false`: the client has a deploy certificate, which may deploy only one project.
    is_admin: bool,
    /// See `ApplyPlan::base`. It is taken when the request arrives, like the secrets of `modules`.
    base: Option<u64>,
}

impl HookScheduler {
    /// Passes the next waiting user request (question) to its project's script. Questions normally
    /// run one at a time. But if the running ones are slow, another project's question starts
    /// beside them. One project never has two at once.
    pub(super) fn ask_next_question(
        &mut self,
        state: &State,
        config: &Config,
        now: u64,
        outbox: &mut Outbox,
    ) {
        while self.may_start_question(now) {
            let Some(question) = self.take_question_for_idle_project() else { return };
            let Some(modules) = self.modules_for(&question) else {
                let reason = format!("there is no project `{}`", question.project);
                outbox.refuse(question.ticket, "not_found", reason);
                continue;
            };

            let term = self.term.unwrap_or(0);
            let mut call =
                script_call(question.project.clone(), modules, term, question.hook.clone(), state);
            // The user waits for the result, and gets what the script prints.
            call.is_awaited = true;

            if question.is_rollback {
                // A rollback must declare what that version declared originally, so pass the
                // script's saved output.
                call.evaluation = decrypt_saved_output(config, &call.project, &call.modules);
            } else {
                // The user has just sent this script or expression. So reject invalid values, which
                // old releases silently converted, such as a secret to the text `[object Object]`.
                call.converts_values = false;
            }
            let id = self.call_script(call, outbox);
            self.answering.push(RunningHook { id, since: now, request: question });
        }
    }

    /// Whether all running questions, if any, have used up their time slices.
    fn may_start_question(&self, now: u64) -> bool {
        self.questions_time_slice_end(now).is_none()
    }

    /// Removes and returns the first waiting question whose project is not answering another one.
    fn take_question_for_idle_project(&mut self) -> Option<ScriptQuery> {
        let is_busy = |project: &ProjectName| {
            self.answering.iter().any(|running| running.request.project == *project)
        };
        let index = self.questions.iter().position(|question| !is_busy(&question.project))?;
        self.questions.remove(index)
    }

    /// Returns the version of the script that must answer `question`. A plan brings its own, and an
    /// expression uses the one that is loaded. In that case, returns `None` for an unknown project.
    fn modules_for(&self, question: &ScriptQuery) -> Option<Arc<ModuleSet>> {
        if let Some(modules) = &question.modules {
            return Some(modules.clone());
        }
        let project = self.timetables.iter().find(|it| it.project == question.project)?;
        Some(project.loaded.clone().unwrap_or_default())
    }

    pub(super) fn questions_deadline(&self, now: u64) -> Option<u64> {
        if self.questions.is_empty() { None } else { self.questions_time_slice_end(now) }
    }

    fn questions_time_slice_end(&self, now: u64) -> Option<u64> {
        self.answering.iter().map(RunningHook::time_slice_end).filter(|ends| *ends > now).max()
    }

    pub(in crate::logic::replica) fn forget(&mut self, ticket: RequestTicket) {
        self.questions.retain(|question| question.ticket != ticket);
    }
}

impl Replica {
    /// Handles a request for a plan, which shows what an apply or a rollback would change. The
    /// project's script must run for that, so the request is queued, and answered later.
    ///
    /// `is_admin` is false for a deploy certificate, whose `permissions` then limit what the script
    /// may declare.
    pub(in crate::logic::replica) fn handle_plan(
        &mut self,
        ticket: RequestTicket,
        project: ProjectName,
        subject: PlanSubject,
        is_admin: bool,
        permissions: Option<Permissions>,
    ) {
        if self.leading.is_none() {
            let answer = self.redirect();
            return self.outbox.reply(ticket, answer);
        }
        let is_rollback = matches!(subject, PlanSubject::Rollback(_));

        // Note what the plan is based on, so that its apply can detect a change in between.
        let base = self.state.allows(levels::SAVED_PLANS).then(|| self.state.plan_base(&project));
        match self.version_to_plan(&project, subject) {
            Ok(mut modules) => {
                modules.permissions = Permissions::intersection(modules.permissions, permissions);
                self.ask_script(ScriptQuery {
                    ticket,
                    project,
                    hook: ScriptHook::Configure,
                    modules: Some(Arc::new(modules)),
                    is_rollback,
                    is_admin,
                    base,
                })
            }
            Err(CommandOutcome::Refused { code, why: message, reason }) => {
                self.outbox.reply(ticket, Answer::Refused { code, why: message, reason })
            }
            Err(outcome) => unreachable!("only refusals are errors, not {outcome:?}"),
        }
    }

    /// Returns the project's files and secrets for which a plan is requested. They are either a
    /// draft that the client has just sent, or the stored version `number` that a rollback returns
    /// to.
    ///
    /// The result's `version` is always 0, which tells later steps that this is only a plan.
    fn version_to_plan(
        &self,
        project: &ProjectName,
        subject: PlanSubject,
    ) -> Result<ModuleSet, CommandOutcome> {
        let draft = match subject {
            PlanSubject::Draft(draft) => *draft,
            PlanSubject::Rollback(number) => {
                return Ok(ModuleSet {
                    version: 0,
                    ..self.state.rollback_target(project, number)?.clone()
                });
            }
        };
        // Encrypt the draft's secrets with the cluster's key and validate it, as a real apply
        // would.
        let keyring = self.config.keyring.as_ref().ok_or_else(|| CommandOutcome::Refused {
            code: "unavailable",
            why: "the leader has no keys yet".into(),
            reason: None,
        })?;
        let version = seal_version(keyring, &self.state, project, draft).map_err(|reason| {
            CommandOutcome::Refused { code: "invalid", why: reason, reason: None }
        })?;
        self.state.check_version(project, &version)?;
        // Convert the validated request into a `ModuleSet`, the form in which versions are stored.
        let ProjectVersion { files, secrets, images, permissions, author, .. } = version;
        // A version records the cluster's feature level, so that its script keeps the same rules
        // after an upgrade of Disco.
        let feature_level = self.state.feature_level_of_new_versions();
        Ok(ModuleSet {
            pushed_ms: self.state.stamp_ms,
            files,
            secrets,
            images,
            permissions,
            author,
            feature_level,
            ..ModuleSet::default()
        })
    }

    pub(in crate::logic::replica) fn handle_eval(
        &mut self,
        ticket: RequestTicket,
        project: ProjectName,
        expression: String,
    ) {
        self.ask_script(ScriptQuery {
            ticket,
            project,
            hook: ScriptHook::Eval { expression },
            modules: None,
            is_rollback: false,
            is_admin: true,
            base: None,
        });
    }

    /// Lists a project's hooks, or calls one of them for `disco hook run`. In that case, `run` has
    /// the hook's name and the subject for its event, and the answer is sent when the call ends.
    pub(in crate::logic::replica) fn handle_hooks(
        &mut self,
        ticket: RequestTicket,
        project: &ProjectName,
        run: Option<(String, String)>,
    ) {
        if self.leading.is_none() {
            let answer = self.redirect();
            return self.outbox.reply(ticket, answer);
        }
        if self.state.is_drill() {
            return self.outbox.refuse(ticket, "invalid", DRILL.into());
        }
        if self.script.term.is_none() {
            return self.outbox.reply(ticket, Answer::Busy);
        }

        let Some(timetable) = self.script.timetables.iter_mut().find(|it| it.project == *project)
        else {
            let reason = format!("there is no project `{project}`");
            return self.outbox.refuse(ticket, "not_found", reason);
        };

        let is_loading = timetable.loaded.is_some() && timetable.configured_version.is_none();
        let answer = match run {
            _ if is_loading && timetable.failures == 0 => Answer::Busy,
            _ if is_loading => {
                let reason = "cluster.js does not load, so no hook runs; `disco status` says why";
                return self.outbox.refuse(ticket, "invalid", reason.into());
            }
            None => Answer::Hooks(timetable.hooks.views(self.now)),
            Some(run) => {
                match timetable.hooks.queue_manual_call(ticket, run, project, &self.state, self.now)
                {
                    Ok(()) => return,
                    Err(refusal) => *refusal,
                }
            }
        };
        self.outbox.reply(ticket, answer);
    }

    /// Queues a user's question for a project's script. Only the leader runs scripts, so any other
    /// node redirects the user.
    fn ask_script(&mut self, question: ScriptQuery) {
        if self.leading.is_none() {
            let answer = self.redirect();
            return self.outbox.reply(question.ticket, answer);
        }
        if self.state.is_drill() {
            return self.outbox.refuse(question.ticket, "invalid", DRILL.into());
        }
        if !self.is_caught_up_leader() || self.script.questions.len() >= SCRIPT_CALLS_MAX {
            return self.outbox.reply(question.ticket, Answer::Busy);
        }
        self.script.questions.push_back(question);
    }

    /// Sends a user the result of the script call that was made for their question: a plan if the
    /// question came with modules, and otherwise the value of the expression. `output` is what the
    /// script has printed.
    pub(super) fn answer_question(
        &mut self,
        question: ScriptQuery,
        outcome: Result<ScriptReport, String>,
        output: String,
    ) {
        // An image that could not be resolved fails the call. Name its registry, so that the client
        // can supply a login.
        let mut registry_without_login = String::new();
        let outcome = outcome.and_then(|mut report| {
            let Some((registry, error)) = report.unresolved.take() else { return Ok(report) };
            registry_without_login = registry;
            Err(error)
        });

        let answer = match (&question.modules, outcome) {
            (Some(modules), Ok(report)) => match self.plan_of(&question, modules, report) {
                Ok(plan) => Answer::Planned(Box::new(ApplyPlan { output, ..plan })),
                Err(refusal) => return self.outbox.reply(question.ticket, *refusal),
            },
            (Some(_), Err(error)) => Answer::Planned(Box::new(ApplyPlan {
                error,
                output,
                registry_without_login,
                ..self.empty_plan(&question)
            })),
            (None, Ok(report)) => {
                Answer::Evaluated { value: report.value, error: String::new(), output }
            }
            (None, Err(error)) => Answer::Evaluated { value: String::new(), error, output },
        };

        // `disco run` first requests a plan, and then sends a service spec from it. A client that
        // is no administrator must not make up its own spec, so remember the specs in this plan.
        if !question.is_admin
            && let Answer::Planned(plan) = &answer
        {
            self.remember_planned(plan);
        }
        self.outbox.reply(question.ticket, answer);
    }

    /// Returns a plan without any changes, to which the caller adds the error of a failed script.
    fn empty_plan(&self, question: &ScriptQuery) -> ApplyPlan {
        // The client reads `None` in `images` or `chosen` (the services that the user has selected)
        // as "this cluster has not been upgraded to that feature yet". So send empty maps if it has
        // been.
        let stores_versions = self.state.allows(levels::VERSIONS);
        let can_select_services = self.state.allows(levels::SCOPES);
        ApplyPlan {
            // A fingerprint of the project at the time of the request.
            base: question.base,
            images: stores_versions.then(Default::default),
            chosen: can_select_services.then(Default::default),
            ..ApplyPlan::default()
        }
    }

    /// Runs the checks that an apply or a rollback of `declared` would run, so that `disco plan`
    /// fails with the same error. `secrets` are the changes to the project's secrets that come with
    /// it.
    fn check_like_apply(
        &self,
        question: &ScriptQuery,
        modules: &ModuleSet,
        declared: &Declaration,
        secrets: &SecretChanges,
    ) -> Result<(), String> {
        let state = &self.state;

        // Check limits, options and permissions. An administrator's rollback is exempt from some of
        // the permission checks.
        let is_admin_rollback = question.is_rollback && question.is_admin;
        state.check_declaration(
            &question.project,
            declared,
            modules,
            secrets,
            is_admin_rollback,
        )?;

        // A volume with a mirror (a replica on another node) must not be resized while the two
        // copies have yet to be verified as identical.
        state.check_sizes_of_mirrors(declared)?;

        // Check that the declared cluster options are valid, by building the resulting settings and
        // discarding them.
        state.with_settings(&declared.settings)?;

        // The replicated state must not have exceeded its size limit.
        check_room(state, &self.raft)?;

        // Cloud disks cost money, so only an administrator may add or enlarge one.
        if !question.is_admin {
            state.check_adds_no_disk(declared)?;
        }
        Ok(())
    }

    /// Returns why the cluster would refuse the planned apply or rollback, if it would.
    /// `missing_files` are the local files that the client has not uploaded.
    fn plan_error(
        &self,
        question: &ScriptQuery,
        modules: &ModuleSet,
        declared: &Declaration,
        secrets: &SecretChanges,
        missing_files: &[RequiredUpload],
    ) -> Option<String> {
        // The script may use options that need a higher feature level than the cluster has. The
        // user must then finish the upgrade first. Only the levels since Compose support was added
        // are checked here.
        let needed_level = declared.feature_level();
        if needed_level >= levels::COMPOSE && !self.state.allows(needed_level) {
            return Some(TOO_EARLY.into());
        }
        if let Err(error) = self.check_like_apply(question, modules, declared, secrets) {
            return Some(error);
        }
        // A rollback uploads nothing, so it fails if the stored version lacks local files.
        if question.is_rollback
            && let Some(upload) = missing_files.first()
        {
            return Some(format!("this version lacks the files of {}", upload.path));
        }
        None
    }

    /// Returns the warnings about deploying the services in `declared`, together with the changes
    /// of `secrets`. `modules` is the version of the script that has declared them.
    fn declaration_warnings(
        &self,
        state: &State,
        project: &ProjectName,
        modules: &ModuleSet,
        declared: &Declaration,
        secrets: &SecretChanges,
    ) -> Vec<String> {
        [
            plan::ignored_oom_scores(project, modules, declared),
            plan::missing_docker(state, project, declared),
            plan::dead_links(state, project, declared),
            plan::volunteer_node_warnings(state, project, declared),
            plan::ignored_nodes(state, project, declared),
            plan::unmounted_paths(project, declared),
            plan::mirrors::warnings(state, project, declared),
            plan::ignored_failover_options(state, project, declared),
            self.with_plan_input(|input| plan::failover_warnings(input, project, declared))
                .unwrap_or_default(),
            plan::data_on_spot_machines(state, project, declared),
            plan::ports_in_node_network(project, declared),
            self.with_plan_input(|input| {
                plan::interruptions(state, &input.observed.memory, project, declared, secrets)
            })
            .unwrap_or_default(),
            state.sharing_warnings(project, modules, declared),
            state.preview_removal_warnings(project, declared),
        ]
        .concat()
    }

    /// Builds the plan for an apply or a rollback of `modules`, from the `report` of their script.
    /// The plan lists what would change, warnings, what the client must still build or upload, and
    /// the error if the cluster would refuse the version. Nothing is changed.
    ///
    /// # Errors
    /// A rollback would not find its data. That is no error of the plan, because a client goes on
    /// with a rollback whose plan has one. Or a port would bypass a route, which the client must be
    /// able to look up in its files.
    fn plan_of(
        &self,
        question: &ScriptQuery,
        modules: &ModuleSet,
        report: ScriptReport,
    ) -> Result<ApplyPlan, Box<Answer>> {
        let state = &self.state;
        let project = &question.project;
        let evaluation = (report.evaluation)
            .and_then(|evaluation| self.seal_evaluation(project, &modules.files, &evaluation));
        let declared = report.declared.unwrap_or_default();
        let local_images: Vec<String> = declared.local_images().into_iter().collect();
        let local_files = missing_files(project, &declared, state);
        let mut declared = declared.with_full_names(project);
        let lockout = state.check_locks_nobody_out(project, modules, &declared).err();
        state.complete_version(project, modules, modules.permissions, &mut declared);
        let (state, unresolved) =
            prepare_comparison(state, project, modules, question.is_rollback, &mut declared);
        let state = &*state;

        let chosen = state.allows(levels::SCOPES).then(|| chosen_services(modules, &declared));
        let mut secrets = state.secret_changes(project, modules, question.is_rollback);
        let mut error = self.plan_error(question, modules, &declared, &secrets, &local_files);
        let disks = required_disks(&declared, state);

        // Only an administrator may see the open ports of other projects.
        let other_projects_specs =
            state.services.iter().filter(|(name, _)| question.is_admin && !project.owns(name)).map(
                |(name, service)| (service.spec(), state.is_device_service(name, service.spec())),
            );

        let mut rollback_warnings = Vec::new();
        let mut shared = Vec::new();
        if question.is_rollback {
            rollback_warnings =
                plan::rollback_warnings(state, project, &declared, modules, &secrets);
            if evaluation.is_some() {
                rollback_warnings.push(NOT_STORED.into());
            }
            let scope = state.rollback_scope(project, modules.number);
            state.limit_to_rollback_scope(project, scope.as_ref(), &mut declared, &mut secrets);
            state
                .check_finds_data(project, modules, true, &declared)
                .map_err(|why| Answer::Refused { code: "invalid", why, reason: None })?;
        } else {
            error =
                error.or_else(|| state.check_finds_data(project, modules, false, &declared).err());
            error = error.or(lockout);
            shared = plan::shared_with_orphans(state, project, &declared, &report.left_out);
        }

        // A rollback to a version that has run must work in an emergency, so it only warns.
        if error.is_none() && !modules.scope().is_only_planned {
            let bypass = self.new_bypass(project, &declared.services);
            let open = self.open_environment(project, modules, &declared.services);
            if question.is_rollback && modules.was_deployed.is_some() {
                rollback_warnings.extend(bypass.map(|reason| reason.to_string()));
                rollback_warnings.extend(open);
            } else if let Some(reason) = bypass {
                return Err(Answer::from(reason).into());
            } else {
                error = open;
            }
        }

        let affected = declared.services.iter().filter(|(name, _)| !declared.is_untouched(name));
        let (mut changes, summary) = plan::changes_with_summary(
            state,
            project,
            &declared,
            modules,
            question.is_rollback,
            &report.left_out,
        );
        changes.extend(shared);
        let same_as_version = if changes.is_empty() && !question.is_rollback {
            state.version_if_apply_changes_nothing(
                project,
                modules,
                unresolved.as_ref().unwrap_or(&declared),
                evaluation.as_deref(),
            )
        } else {
            None
        };

        changes.extend(state.option_lines(project, &declared));

        let node_range = state.with_settings(&declared.settings).ok().and_then(|new| new.nodes);

        let project_specs = declared
            .services
            .iter()
            .map(|(name, spec)| (spec, state.is_device_service(name, spec)));

        Ok(ApplyPlan {
            written_folders: affected
                .flat_map(|(name, spec)| WrittenFolder::all_for_service(name, spec))
                .collect(),
            changes,
            summary,
            same_as_version,
            base: question.base,
            evaluation,
            users: self
                .with_plan_input(|input| plan::user_changes(input, project, &declared))
                .unwrap_or_default(),
            is_refused: error.is_some(),
            error: error.unwrap_or_default(),
            warnings: [
                report.warnings,
                Vec::from_iter(report.refusal),
                self.declaration_warnings(state, project, modules, &declared, &secrets),
                rollback_warnings,
            ]
            .concat(),
            output: String::new(),
            registry_without_login: String::new(),
            node_builds: planned_builds(question, modules, &declared, &local_images, state),
            local_images,
            chosen,
            builds: report.builds,
            held_images: report.held_images,
            unchecked_images: report.unchecked_images,
            reused_volumes: plan::reused_volumes(state, &declared),
            local_files,
            open_ports: with_device_port(
                open_ports(other_projects_specs.chain(project_specs.clone())),
                state.is_device_port_open(),
            ),
            project_ports: open_ports(project_specs),
            nodes_max: node_range.map(|range| range.max),
            disks,
            images: state
                .allows(levels::VERSIONS)
                .then(|| declared.images().map(|(name, digest)| (name.clone(), digest)).collect()),
        })
    }
}

/// Gives `declared` the volume names and options with which it would take effect, and returns the
/// state with which a plan compares it. If that has changed the name of a volume, also returns the
/// declaration as it was.
pub(super) fn prepare_comparison<'a>(
    state: &'a State,
    project: &ProjectName,
    modules: &ModuleSet,
    is_rollback: bool,
    declared: &mut Declaration,
) -> (Cow<'a, State>, Option<Declaration>) {
    let volume_names = state.resolve_volume_names(project, modules, is_rollback, declared);
    let unresolved = (!volume_names.is_empty()).then(|| declared.clone());
    declared.rename_volumes(&volume_names);
    state.complete_options(project, declared, is_rollback);

    // The apply will first replace plain text with secrets, so compare with the result of that.
    let mut state = Cow::Borrowed(state);
    if state.has_plain_text(modules, declared) {
        state.to_mut().convert_plain_text(project, modules, declared);
    }
    (state, unresolved)
}

/// If the user has limited the apply to some services, returns the specs of those. Otherwise the
/// result is empty.
fn chosen_services(modules: &ModuleSet, declared: &Declaration) -> BTreeMap<String, ServiceSpec> {
    if modules.scope().only.is_empty() {
        return BTreeMap::new();
    }
    let chosen = declared.services.iter().filter(|(name, _)| !declared.is_untouched(name));
    chosen.map(|(name, spec)| (name.clone(), spec.clone())).collect()
}

/// Returns the part of a plan that tells the client whether and how the cluster's nodes can build
/// `local_images`. Returns `None` until the whole cluster runs a release that can build images.
fn planned_builds(
    question: &ScriptQuery,
    modules: &ModuleSet,
    declared: &Declaration,
    local_images: &[String],
    state: &State,
) -> Option<PlannedBuilds> {
    if !state.allows(levels::BUILDS) {
        return None;
    }
    Some(PlannedBuilds {
        // If a restricted client, such as a CI job, has sent the script (`modules`), that client's
        // permissions must allow builds. `None` means no restrictions.
        may_build: modules.permissions.is_none_or(Permissions::may_build),
        is_admin: question.is_admin,
        ..state.planned_builds(&question.project, declared, local_images)
    })
}

/// Returns the size of the cluster's largest cloud disk after deploying `declared`, and whether
/// that size grows.
fn required_disks(declared: &Declaration, state: &State) -> RequiredDisks {
    let largest_gib_before = state.largest_disk();
    let sizes_gib = declared.backups.iter().flat_map(|options| options.disks.values().copied());
    let largest_gib = sizes_gib.fold(largest_gib_before, u32::max);
    RequiredDisks { largest_gib, grows: largest_gib > largest_gib_before }
}

/// Lists the paths in the project's folder that the declared services use, but that the client has
/// not uploaded yet.
///
/// Each entry says whether services write to the path, and whether a volume for it exists. The
/// client needs that to decide whether the path must exist locally: a read-only `./config` must,
/// but a writable `./data` is stored in a volume.
fn missing_files(
    project: &ProjectName,
    declared: &Declaration,
    state: &State,
) -> Vec<RequiredUpload> {
    let written_paths = local_files::written(declared.services.values());
    // Nested mounts share one volume: `./data/db` is stored in the volume of `./data`. `roots`
    // holds these outermost paths, provided that all nodes run a release with such volumes.
    let supports_local_volumes = state.allows(levels::LOCAL_VOLUMES);
    let roots = supports_local_volumes
        .then(|| VolumeRoots::new(declared.services.values(), &state.local_volumes(project)));
    let volume_exists_for = |path: &str| state.has_volume_for_path(project, path);

    let uploads = std::cell::LazyCell::new(|| state.uploads_of(project));

    let describe = |path: String| {
        let root = roots.as_ref().and_then(|roots| root_of(&path, roots));
        // Whether services may write here: the path is mounted writable, or is inside a volume.
        let is_written = root.is_some() || written_paths.contains(&path);
        let has_volume = volume_exists_for(&path) || root.as_deref().is_some_and(volume_exists_for);
        let earlier = uploads.earlier(&path, is_written, has_volume);
        RequiredUpload { path, is_written, has_volume, earlier }
    };
    declared.missing_files().into_iter().map(describe).collect()
}

/// Returns the one of the `roots` whose volume contains `path`, if any.
fn root_of(path: &str, roots: &VolumeRoots) -> Option<String> {
    // The second argument says whether `path` is a file, which does not affect its root.
    Some(roots.locate(path, false)?.root)
}
