//! Handles questions, which are user requests that a project's script must answer: what `disco apply` would change, or the value of an
//! expression.
//!
//! A project answers one such question at a time. A question to another project waits for at most one turn (`SCRIPT_TURN_MS`).

use super::Running;
use crate::logic::{
    plan,
    replica::Replica,
    state::{NO_EARLIER_MODULES, check_modules},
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
            return self.reply(ticket, answer);
        }
        let before = || Some(self.state.script_of(&project)?.before()?.files.clone());
        let Some(modules) = modules.or_else(before) else {
            return self.refuse(ticket, "not_found", NO_EARLIER_MODULES.into());
        };
        if let Err((code, why)) = check_modules(&modules) {
            return self.refuse(ticket, code, why);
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
            return self.reply(question.ticket, answer);
        }
        if !self.leads_settled() || self.script.questions.len() >= SCRIPT_CALLS_MAX {
            return self.reply(question.ticket, Answer::Busy);
        }
        self.script.questions.push_back(question);
    }

    pub(super) fn ask_next_question(&mut self) {
        while self.questions_turn_ends().is_none() {
            let answering = &self.script.answering;
            let is_free = |question: &Question| answering.iter().all(|running| running.request.project != question.project);
            let Some(at) = self.script.questions.iter().position(is_free) else { return };
            let Some(question) = self.script.questions.remove(at) else { return };
            let timetable = self.script.timetables.iter().find(|timetable| timetable.project == question.project);
            let modules = match (&question.modules, timetable) {
                (Some(modules), _) => modules.clone(),
                (None, Some(timetable)) => timetable.loaded.clone().unwrap_or_default(),
                (None, None) => {
                    self.refuse(question.ticket, "not_found", format!("there is no project `{}`", question.project));
                    continue;
                }
            };
            let term = self.script.term.unwrap_or(0);
            let id = self.call_script(question.project.clone(), modules, term, question.hook.clone());
            self.script.answering.push(Running { id, since: self.now.mono, request: question });
        }
    }

    pub(super) fn answer_question(&mut self, question: Question, outcome: Result<ScriptReport, String>) {
        let answer = match (question.modules, outcome) {
            (Some(_), Ok(report)) => {
                let declared = report.declared.unwrap_or_default();
                let local_images = declared.local_images().into_iter().collect();
                let local_files = self.missing_files(&question.project, &declared);
                let mut declared = declared.with_full_names(&question.project);
                let checked = self.state.check_after(&question.project, &declared.services);
                let checked = checked.and_then(|()| self.state.check_public(&question.project, &declared.services));
                let checked = checked.and_then(|()| self.state.check_disks(&question.project, &declared));
                let checked = checked.and_then(|()| if question.is_admin { Ok(()) } else { self.check_adds_no_disk(&declared) });
                self.state.complete(&question.project, &mut declared, true);
                // Which paths are volumes is known only when `disco` has named all files.
                let is_whole = local_files.is_empty() && self.state.allows(8);
                let checked = checked
                    .and_then(|()| if is_whole { self.state.check_together(&question.project, &declared).map(drop) } else { Ok(()) });
                let is_early = declared.kind() == 8 && !self.state.allows(8);
                let error = if is_early { TOO_EARLY.into() } else { checked.err().unwrap_or_default() };
                let changes = plan::changes(&self.state, &question.project, &declared);
                let users = self.with_plan_input(|input| plan::user_changes(input, &question.project, &declared));
                let others = self.state.services.iter().filter(|(name, _)| !question.project.owns(name)).map(|(_, service)| service.spec());
                let open_ports = open_ports(others.chain(declared.services.values()));
                let before = self.state.largest_disk();
                let largest_gib = declared.backups.iter().flat_map(|all| all.disks.values().copied()).fold(before, u32::max);
                let disks = WantedDisks { largest_gib, grows: largest_gib > before };
                Answer::Planned { changes, users: users.unwrap_or_default(), error, local_images, local_files, open_ports, disks }
            }
            (Some(_), Err(error)) => {
                let (changes, users, local_images, local_files, open_ports, disks) = Default::default();
                Answer::Planned { changes, users, error, local_images, local_files, open_ports, disks }
            }
            (None, Ok(report)) => Answer::Evaluated { value: report.value, error: String::new() },
            (None, Err(error)) => Answer::Evaluated { value: String::new(), error },
        };
        self.reply(question.ticket, answer);
    }

    /// Disks cost money, so only an administrator may declare a new one or a larger one.
    fn check_adds_no_disk(&self, declared: &Declaration) -> Result<(), String> {
        let known = |name: &str| self.state.declared_disk(name).max(self.state.disk_of(name).map(|disk| disk.gib));
        match declared.backups.iter().flat_map(|all| &all.disks).find(|(name, gib)| Some(**gib) > known(name)) {
            Some((name, _)) => {
                Err(format!("volume `{name}`: a deploy certificate may not add a `disk` or enlarge one; ask an administrator"))
            }
            None => Ok(()),
        }
    }

    /// The local files and folders (beside cluster.js) that the declaration refers to, but that are missing from the modules' file list.
    fn missing_files(&self, project: &Project, declared: &Declaration) -> Vec<WantedFiles> {
        let written = local_files::written(declared.services.values());
        let roots = self.state.allows(8).then(|| Roots::new(declared.services.values(), &self.state.local_volumes(project)));
        let exists = |path: &str| self.state.volume(&project.full_name(&local_files::volume_name(path))).is_some();
        let wanted = |path: String| {
            let part = roots.as_ref().and_then(|roots| roots.part_of(&path, false));
            let has_volume = exists(&path) || part.as_ref().is_some_and(|part| exists(&part.root));
            WantedFiles { is_written: part.is_some() || written.contains(&path), has_volume, path }
        };
        declared.missing_files().into_iter().map(wanted).collect()
    }

    fn questions_turn_ends(&self) -> Option<u64> {
        self.script.answering.iter().map(Running::turn_ends).filter(|ends| *ends > self.now.mono).max()
    }

    pub(super) fn questions_deadline(&self) -> Option<u64> {
        self.questions_turn_ends().filter(|_| !self.script.questions.is_empty())
    }

    pub(in crate::logic::replica) fn forget_script_ticket(&mut self, ticket: Ticket) {
        self.script.questions.retain(|question| question.ticket != ticket);
    }
}
