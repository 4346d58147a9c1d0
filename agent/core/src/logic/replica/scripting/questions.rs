//! Handles questions, which are user requests that a project's script must answer: what `disco apply` would change, or the value of an
//! expression.
//!
//! A project answers one such question at a time. A question to another project waits for at most one turn (`SCRIPT_TURN_MS`).

use super::{Running, Scripting};
use crate::logic::{
    kinds, plan,
    replica::{Replica, outbox::Outbox},
    state::{NO_EARLIER_MODULES, State, check_modules},
};
use disco_model::{
    disk::WantedDisks,
    ids::Ticket,
    limits::SCRIPT_CALLS_MAX,
    local_files,
    local_files::WantedFiles,
    local_volumes::Roots,
    open_port::open_ports,
    project::Project,
    query::Answer,
    script::{Declaration, Hook, ModuleSet, ScriptReport},
};
use std::{collections::BTreeMap, sync::Arc};

const TOO_EARLY: &str = "Compose files and the newest options of services need a finished upgrade: run `disco upgrade --finish`";

pub(super) struct Question {
    pub ticket: Ticket,
    pub project: Project,
    hook: Hook,
    /// The modules to plan with. An expression is evaluated with the modules that are currently loaded.
    modules: Option<Arc<ModuleSet>>,
    /// `false`: the client has a deploy certificate.
    is_admin: bool,
}

impl Scripting {
    pub(super) fn ask_next_question(&mut self, state: &State, now: u64, outbox: &mut Outbox) {
        while self.questions_turn_ends(now).is_none() {
            let answering = &self.answering;
            let is_free = |question: &Question| answering.iter().all(|running| running.request.project != question.project);
            let Some(at) = self.questions.iter().position(is_free) else { return };
            let Some(question) = self.questions.remove(at) else { return };
            let timetable = self.timetables.iter().find(|timetable| timetable.project == question.project);
            let modules = match (&question.modules, timetable) {
                (Some(modules), _) => modules.clone(),
                (None, Some(timetable)) => timetable.loaded.clone().unwrap_or_default(),
                (None, None) => {
                    outbox.refuse(question.ticket, "not_found", format!("there is no project `{}`", question.project));
                    continue;
                }
            };
            let term = self.term.unwrap_or(0);
            let id = self.call_script(question.project.clone(), modules, term, question.hook.clone(), state, outbox);
            self.answering.push(Running { id, since: now, request: question });
        }
    }

    pub(super) fn questions_deadline(&self, now: u64) -> Option<u64> {
        self.questions_turn_ends(now).filter(|_| !self.questions.is_empty())
    }

    fn questions_turn_ends(&self, now: u64) -> Option<u64> {
        self.answering.iter().map(Running::turn_ends).filter(|ends| *ends > now).max()
    }

    pub(in crate::logic::replica) fn forget(&mut self, ticket: Ticket) {
        self.questions.retain(|question| question.ticket != ticket);
    }
}

impl Replica {
    pub(in crate::logic::replica) fn handle_plan(
        &mut self,
        ticket: Ticket,
        project: Project,
        modules: Option<BTreeMap<String, String>>,
        is_admin: bool,
    ) {
        if self.leading.is_none() {
            let answer = self.redirect();
            return self.outbox.reply(ticket, answer);
        }
        let before = || Some(self.state.script_of(&project)?.before()?.files.clone());
        let Some(modules) = modules.or_else(before) else {
            return self.outbox.refuse(ticket, "not_found", NO_EARLIER_MODULES.into());
        };
        if let Err((code, why)) = check_modules(&modules) {
            return self.outbox.refuse(ticket, code, why);
        }
        let set = Arc::new(ModuleSet { version: 0, pushed_ms: self.state.stamp_ms, files: modules });
        self.ask_script(Question { ticket, project, hook: Hook::Configure, modules: Some(set), is_admin });
    }

    pub(in crate::logic::replica) fn handle_eval(&mut self, ticket: Ticket, project: Project, expression: String) {
        self.ask_script(Question { ticket, project, hook: Hook::Eval { expression }, modules: None, is_admin: true });
    }

    fn ask_script(&mut self, question: Question) {
        if self.leading.is_none() {
            let answer = self.redirect();
            return self.outbox.reply(question.ticket, answer);
        }
        if !self.leads_settled() || self.script.questions.len() >= SCRIPT_CALLS_MAX {
            return self.outbox.reply(question.ticket, Answer::Busy);
        }
        self.script.questions.push_back(question);
    }

    pub(super) fn answer_question(&mut self, question: Question, outcome: Result<ScriptReport, String>) {
        let answer = match (question.modules, outcome) {
            (Some(_), Ok(report)) => {
                let declared = report.declared.unwrap_or_default();
                let local_images = declared.local_images().into_iter().collect();
                let local_files = missing_files(&question.project, &declared, &self.state);
                let mut declared = declared.with_full_names(&question.project);
                let checked = self.state.check_after(&question.project, &declared.services);
                let checked = checked.and_then(|()| self.state.check_public(&question.project, &declared.services));
                let checked = checked.and_then(|()| self.state.check_disks(&question.project, &declared));
                let checked = checked.and_then(|()| if question.is_admin { Ok(()) } else { check_adds_no_disk(&declared, &self.state) });
                self.state.complete(&question.project, &mut declared, true);
                // Which paths are volumes is known only when `disco` has named all files.
                let is_whole = local_files.is_empty() && self.state.allows(kinds::LOCAL_VOLUMES);
                let checked = checked
                    .and_then(|()| if is_whole { self.state.check_together(&question.project, &declared).map(drop) } else { Ok(()) });
                let is_early = declared.kind() == kinds::COMPOSE && !self.state.allows(kinds::COMPOSE);
                let error = if is_early { TOO_EARLY.into() } else { checked.err().unwrap_or_default() };
                let changes = plan::changes(&self.state, &question.project, &declared);
                let users = self.with_plan_input(|input| plan::user_changes(input, &question.project, &declared));
                let others = self.state.services.iter().filter(|(name, _)| !question.project.owns(name)).map(|(_, service)| service.spec());
                let open_ports = open_ports(others.chain(declared.services.values()));
                let before = self.state.largest_disk();
                let largest_gib = declared.backups.iter().flat_map(|all| all.disks.values().copied()).fold(before, u32::max);
                let disks = WantedDisks { largest_gib, grows: largest_gib > before };
                Answer::Planned {
                    changes,
                    users: users.unwrap_or_default(),
                    error,
                    local_images,
                    builds: report.builds,
                    local_files,
                    open_ports,
                    disks,
                }
            }
            (Some(_), Err(error)) => Answer::Planned {
                changes: Default::default(),
                users: Default::default(),
                error,
                local_images: Default::default(),
                builds: Default::default(),
                local_files: Default::default(),
                open_ports: Default::default(),
                disks: Default::default(),
            },
            (None, Ok(report)) => Answer::Evaluated { value: report.value, error: String::new() },
            (None, Err(error)) => Answer::Evaluated { value: String::new(), error },
        };
        self.outbox.reply(question.ticket, answer);
    }
}

/// The local files and folders (beside cluster.js) that the declaration refers to, but that are missing from the modules' file list.
fn missing_files(project: &Project, declared: &Declaration, state: &State) -> Vec<WantedFiles> {
    let written = local_files::written(declared.services.values());
    let roots = state.allows(kinds::LOCAL_VOLUMES).then(|| Roots::new(declared.services.values(), &state.local_volumes(project)));
    let exists = |path: &str| state.volume(&project.full_name(&local_files::volume_name(path))).is_some();
    let wanted = |path: String| {
        let part = roots.as_ref().and_then(|roots| roots.part_of(&path, false));
        let has_volume = exists(&path) || part.as_ref().is_some_and(|part| exists(&part.root));
        WantedFiles { is_written: part.is_some() || written.contains(&path), has_volume, path }
    };
    declared.missing_files().into_iter().map(wanted).collect()
}

/// Disks cost money, so only an administrator may declare a new one or a larger one.
fn check_adds_no_disk(declared: &Declaration, state: &State) -> Result<(), String> {
    let known = |name: &str| state.declared_disk(name).max(state.disk_of(name).map(|disk| disk.gib));
    match declared.backups.iter().flat_map(|all| &all.disks).find(|(name, gib)| Some(**gib) > known(name)) {
        Some((name, _)) => Err(format!("volume `{name}`: a deploy certificate may not add a `disk` or enlarge one; ask an administrator")),
        None => Ok(()),
    }
}
