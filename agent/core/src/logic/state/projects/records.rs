//! Stores, finds and removes projects, and dispatches the commands that change one.
//!
//! A project is a group of services that are deployed together from one script, cluster.js. Its
//! `ScriptRecord` holds the stored versions of that script, and it has a key-value store.
//!
//! The cluster's *first project* has no name. Its data is in fields of `State` itself, as in the
//! releases that had only one project, so that such a cluster keeps its encoding.

use super::plan_base::stale_plan;
use crate::logic::{
    levels,
    state::{KvRecord, State, apply::CommandOutcome, services::migrations::SecretMigration},
};
use disco_model::{
    command::ProjectChange,
    projects::{project::ProjectName, script::ScriptRecord},
    refusal::RefusalReason,
    services::{service::service_of_one_off, service_record::ServiceRecord},
};
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

/// The data of a project other than the first. Its services are stored together with those of all
/// other projects, under their full names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ProjectRecord {
    #[n(0)]
    pub script: ScriptRecord,
    #[n(1)]
    pub kv: BTreeMap<String, KvRecord>,
    /// Set if the project is the preview of a git branch, and is removed with that branch (feature
    /// level 9).
    #[n(2)]
    pub preview: Option<PreviewInfo>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PreviewInfo {
    /// The project whose `cluster.deploy` has the option `previews`.
    #[n(0)]
    pub parent: ProjectName,
    #[n(1)]
    pub branch: String,
    /// It has given its place to a newer branch, and keeps only its data and secrets (feature level
    /// 10).
    #[n(2)]
    pub is_parked: Option<bool>,
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Iterates over all projects: the first project, and then the others sorted by name.
    pub fn projects(&self) -> impl Iterator<Item = &ProjectName> {
        static FIRST: ProjectName = ProjectName::FIRST;
        std::iter::once(&FIRST).chain(self.projects.iter().flat_map(BTreeMap::keys))
    }

    pub fn script_of(&self, project: &ProjectName) -> Option<&ScriptRecord> {
        if project.is_first() {
            Some(&self.script)
        } else {
            self.record_of(project).map(|record| &record.script)
        }
    }

    pub(crate) fn services_of<'a>(
        &'a self,
        project: &ProjectName,
    ) -> impl Iterator<Item = &'a ServiceRecord> {
        self.services.values().filter(|service| project.owns(&service.name))
    }

    pub fn keys_of(&self, project: &ProjectName) -> Option<&BTreeMap<String, KvRecord>> {
        if project.is_first() {
            Some(&self.kv)
        } else {
            self.record_of(project).map(|record| &record.kv)
        }
    }

    pub fn key(&self, project: &ProjectName, key: &str) -> Option<&KvRecord> {
        self.keys_of(project)?.get(key)
    }

    /// The number of keys of all projects together.
    pub(super) fn keys_count(&self) -> usize {
        self.kv.len()
            + self
                .projects
                .iter()
                .flat_map(BTreeMap::values)
                .map(|record| record.kv.len())
                .sum::<usize>()
    }

    fn record_of(&self, project: &ProjectName) -> Option<&ProjectRecord> {
        self.projects.as_ref()?.get(project)
    }

    pub(super) fn previews(&self) -> impl Iterator<Item = (&ProjectName, &PreviewInfo)> {
        let records = self.projects.iter().flatten();
        records.filter_map(|(project, record)| Some((project, record.preview.as_ref()?)))
    }

    pub(in crate::logic::state) fn preview_info(
        &self,
        project: &ProjectName,
    ) -> Option<&PreviewInfo> {
        self.record_of(project)?.preview.as_ref()
    }

    /// `None` if the project does not exist.
    pub(in crate::logic::state) fn script_mut(
        &mut self,
        project: &ProjectName,
    ) -> Option<&mut ScriptRecord> {
        match project.is_first() {
            true => Some(&mut self.script),
            false => self.projects.as_mut()?.get_mut(project).map(|record| &mut record.script),
        }
    }

    /// The scripts of all projects.
    pub(in crate::logic::state) fn scripts_mut(
        &mut self,
    ) -> impl Iterator<Item = &mut ScriptRecord> {
        let others = self
            .projects
            .iter_mut()
            .flat_map(BTreeMap::values_mut)
            .map(|project| &mut project.script);
        others.chain([&mut self.script])
    }

    pub(super) fn keys_mut(
        &mut self,
        project: &ProjectName,
    ) -> Option<&mut BTreeMap<String, KvRecord>> {
        match project.is_first() {
            true => Some(&mut self.kv),
            false => self.projects.as_mut()?.get_mut(project).map(|record| &mut record.kv),
        }
    }

    /// Creates the project if it does not exist yet. Called when something for the project arrives,
    /// such as a version, a key or a secret.
    ///
    /// # Errors
    /// The cluster has too many projects.
    pub(in crate::logic::state) fn ensure_project_exists(
        &mut self,
        project: &ProjectName,
    ) -> Result<(), CommandOutcome> {
        self.check_project_limit(project)?;
        if !project.is_first() {
            self.projects.get_or_insert_default().entry(project.clone()).or_default();
        }
        Ok(())
    }

    pub(super) fn check_project_limit(&self, project: &ProjectName) -> Result<(), CommandOutcome> {
        let max = self.capacity().projects;
        if self.script_of(project).is_none() && self.projects().count() >= max {
            return Err(CommandOutcome::because(RefusalReason::TooManyProjects { max }));
        }
        Ok(())
    }

    /// Applies a log command that concerns one project. `index` is the command's position in the
    /// log.
    pub(in crate::logic::state) fn change_project(
        &mut self,
        index: u64,
        project: &ProjectName,
        change: ProjectChange,
    ) -> CommandOutcome {
        // The name comes from the log and becomes a part of service names, so check it.
        if ProjectName::parse(project.name()).is_none() {
            return CommandOutcome::refused("invalid", "no project can have this name".into());
        }
        match change {
            ProjectChange::KvSet { key, value } => self.kv_set(project, index, key, value),
            ProjectChange::KvDelete(key) => self.kv_delete(project, &key),
            ProjectChange::ModulesPut(files) => {
                self.store_version_from_files(project, index, files)
            }
            ProjectChange::ModulesRollback => {
                // Roll back to the last working version, with unlimited permissions.
                let (number, permissions) = (None, None);
                self.roll_back_for_user(project, index, number, permissions)
            }
            ProjectChange::Apply(version) => self.store_version(project, index, *version),
            ProjectChange::ReturnTo(number) => {
                self.roll_back_for_user(project, index, Some(number), None)
            }
            ProjectChange::LimitedReturn { number, permissions } => {
                self.roll_back_for_user(project, index, number, Some(permissions))
            }
            ProjectChange::PlannedReturn { number, base, permissions } => {
                if base != self.plan_base(project) {
                    return stale_plan(project);
                }
                self.roll_back_for_user(project, index, Some(number), permissions)
            }
            ProjectChange::ServiceReject(name) => self.service_reject(project, &name),
            ProjectChange::Declare { version, declaration } => {
                self.declare(project, index, version, *declaration)
            }
            ProjectChange::ScriptError(error) => self.store_script_error(project, &error),
            ProjectChange::Hooks(changes) => self.store_hooks(project, changes),
            ProjectChange::ScriptLed(term) => self.record_leader_hook_done(project, term),
            ProjectChange::ServiceSet { name, spec } => {
                self.service_set_by_script(project, name, *spec)
            }
            ProjectChange::Links { service, links } => self.service_links(project, service, links),
            ProjectChange::DeployReport(report) => {
                self.record_deploy_report(project, index, report)
            }
            ProjectChange::DeployWish(request) => self.request_deploy(project, request),
            ProjectChange::DeployPass(pass) => self.store_deploy_certificate(project, pass),
            ProjectChange::ServicesStop(names) => {
                self.with_services(project, &names, State::stop_services)
            }
            ProjectChange::ServicesStart(names) => {
                self.with_services(project, &names, State::start_services)
            }
            ProjectChange::ServicesRemove(names) => {
                self.with_services(project, &names, |state, names| {
                    state.take_services_down(project, names)
                })
            }
            ProjectChange::ServicesRecreate(names) => {
                self.with_services(project, &names, State::recreate_services)
            }
            ProjectChange::Run(run) => self.run_as_planned(project, index, *run),
            ProjectChange::ServicesAccept(names) => {
                self.with_services(project, &names, State::accept_closed_ports)
            }
            ProjectChange::ImagesPulled(images) => self.images_pulled(project, images),
            ProjectChange::StopTimeout { services, ms } => {
                self.with_services(project, &services, |state, names| {
                    state.set_stop_timeout(names, Some(ms));
                })
            }
            ProjectChange::PortsRetry => self.ports_retry(project),
            ProjectChange::CertificatesRetry => self.retry_certificates(project),
            ProjectChange::PreviewsDue => self.update_previews(),
            ProjectChange::Remove => self.remove_project_for_user(project),
            ProjectChange::SecretSet { name, sealed } => self.set_user_secrets(
                project,
                BTreeMap::from([(name, sealed.into())]),
                SecretMigration::Run,
            ),
            ProjectChange::SecretsSet(sealed) => {
                self.set_user_secrets(project, sealed, SecretMigration::Run)
            }
            ProjectChange::SecretsSetWithoutMigrations(sealed) => {
                self.set_user_secrets(project, sealed, SecretMigration::Skip)
            }
            ProjectChange::SecretsGenerated(sealed) => {
                self.store_generated_secrets(project, sealed)
            }
            ProjectChange::SecretsRollback(names) => self.secrets_rollback(project, &names),
            ProjectChange::SecretRemove(name) => self.secret_remove(project, &name),
        }
    }

    /// Removes these services of the project, for `disco down`.
    fn take_services_down(&mut self, project: &ProjectName, names: &[String]) {
        // While the services still exist, record which versions of the project they have failed
        // with, and which host names, paths and volumes the project keeps reserved.
        for name in names {
            self.mark_versions_failed_for(name);
        }
        let next_version = None;
        self.remember_claims(project, next_version);
        self.remember_mounts(project, names);
        self.remove_services(names);
    }

    /// Adds the mounts of those of these services that have any to `mounts_before_down`.
    fn remember_mounts(&mut self, project: &ProjectName, names: &[String]) {
        if !self.allows(levels::MOUNTS_BEFORE_DOWN) {
            return;
        }
        for name in names {
            let container = self.services.get(name).and_then(|it| it.spec().container.as_ref());
            let mounts = container.map(|it| it.mounts.clone()).unwrap_or_default();
            let max = self.capacity().services;
            if !mounts.is_empty()
                && service_of_one_off(name).is_none()
                && let Some(script) = self.script_mut(project)
                && let remembered = script.mounts_before_down.get_or_insert_default()
                && remembered.len() < max
            {
                remembered.insert(name.clone(), mounts);
            }
        }
    }

    /// Drops from `mounts_before_down` the services that a deploy has brought back. A deploy of the
    /// whole project (`is_whole`) also drops those that it no longer declares.
    pub(super) fn forget_mounts(&mut self, project: &ProjectName, is_whole: bool) {
        let Some(script) = self.script_mut(project) else { return };
        let Some(mut remembered) = script.mounts_before_down.take() else { return };
        remembered.retain(|name, _| !is_whole && !self.services.contains_key(name));
        if let Some(script) = self.script_mut(project) {
            script.mounts_before_down = Some(remembered).filter(|left| !left.is_empty());
        }
    }

    /// Removes a project at a user's request. Refuses for the preview of a git branch, because the
    /// cluster would create it again.
    fn remove_project_for_user(&mut self, project: &ProjectName) -> CommandOutcome {
        match self.check_is_no_preview(project, "and is removed when you delete that branch") {
            Ok(()) => self.remove_project(project),
            Err(reason) => CommandOutcome::refused("in_use", reason),
        }
    }

    /// Removes a project with its services, keys and stored versions. Its volumes stay, and so do
    /// the secrets that their data may need. Refuses for the first project, and for a project that
    /// `cluster.deploy` would bring back.
    pub(super) fn remove_project(&mut self, project: &ProjectName) -> CommandOutcome {
        if project.is_first() {
            return CommandOutcome::refused(
                "invalid",
                "the first project ends with the cluster; `disco destroy` ends both".into(),
            );
        }
        if self.deploy_service_of(project).is_some() {
            let reason = format!(
                "the next commit would bring it back: take cluster.deploy(\"{project}\") out of \
                 the first project"
            );
            return CommandOutcome::refused("in_use", reason);
        }

        let is_preview = self.preview_info(project).is_some();
        let Some(record) = self.projects.as_mut().and_then(|projects| projects.remove(project))
        else {
            return no_project(project);
        };

        // A state whose other projects were all removed must have the same encoding as a state that
        // never had any.
        self.projects.take_if(|projects| projects.is_empty());
        self.kv_bytes -= record
            .kv
            .iter()
            .map(|(key, entry)| (key.len() + entry.value.len()) as u64)
            .sum::<u64>();
        let services: Vec<String> =
            self.services.keys().filter(|name| project.owns(name)).cloned().collect();
        self.drop_secrets_of(project, &record.script, is_preview);
        self.remove_services(&services);
        self.event(
            "script.reloaded",
            project.name(),
            "the project was removed, with its services and keys",
        );
        CommandOutcome::Done
    }
}

pub(in crate::logic::state) fn no_project(project: &ProjectName) -> CommandOutcome {
    CommandOutcome::because(RefusalReason::NoProject { project: project.to_string() })
}
