//! Describes previews for `disco status`. A preview is a temporary project that runs one git
//! branch.
//!
//! Broken branches are normal during development, so the problems of a preview raise no alarm.

use crate::logic::state::State;
use disco_model::{
    problem::Problem,
    projects::{
        deploy::{DeployRecord, PreviewView},
        project::ProjectName,
    },
    services::{service_record::ServiceRecord, task::TaskState},
};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Describes the project for the status, if it is the preview of a git branch.
    pub(crate) fn preview_view(&self, project: &ProjectName) -> Option<PreviewView> {
        let preview = self.preview_info(project)?;
        let state = match self.record_of_deploy(project) {
            // The preview has made way for a newer branch, and keeps only its data.
            None => "parked",
            Some(record) if record.git_error.is_some() => "failed",
            Some(record) if record.has_work() => "deploying",
            // A failed deploy is shown only while no other deploy is pending.
            Some(record) if record.failed.is_some() => "failed",
            _ if self.public_services_of(project).next().is_some()
                && !self.has_awake_public_service(project) =>
            {
                "asleep"
            }
            _ => "running",
        };
        Some(PreviewView { parent: preview.parent.clone(), branch: preview.branch.clone(), state })
    }

    /// Whether a problem affects only previews, so that it should raise no alarm. A problem of a
    /// node never counts as such, even if only a preview has run into it so far.
    pub(crate) fn concerns_only_previews(&self, problem: &Problem) -> bool {
        use Problem::*;
        match problem {
            PreviewsRefused { .. } => true,
            DeployFailed { project, .. }
            | GitFails { project, .. }
            | ScriptFailed { project, .. }
            | VersionFailed { project, .. } => {
                // The full names of a project's services and volumes start with this prefix.
                let name_prefix = format!("{project}/");
                self.is_of_preview(&name_prefix)
            }
            FilesHeldBack { service, .. }
            | FirstStartLate { service, .. }
            | ImportUnfinished { service, .. }
            | RequestsFail { service, .. }
            | RollbackWaits { service, .. }
            | RunFailed { service, .. }
            | RunWaits { service, .. }
            | ServiceNotReady { service, .. }
            | ServiceWaitsForVolume { service, .. }
            | TasksMissing { service, .. }
            | TaskOutOfMemory { service, .. }
            | TaskTroubled { service, .. }
            | UpdateStopped { service, .. }
            | UpdateWaits { service, .. }
            | UpdateWentBack { service, .. } => {
                self.is_of_preview(service) || self.deploys_preview(service)
            }
            CertificateFails { name, .. } => self.services.values().any(|service| {
                self.is_of_preview(&service.name)
                    && service.spec().public_hosts().any(|host| host == name)
            }),
            _ => false,
        }
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether the preview is being deployed, is pinned, or has a public service that is awake.
    pub(super) fn is_preview_in_use(&self, project: &ProjectName) -> bool {
        let record = self.record_of_deploy(project);
        record.is_some_and(|record| record.current_attempt.is_some() || record.pin.is_some())
            || self.has_awake_public_service(project)
    }

    fn record_of_deploy(&self, project: &ProjectName) -> Option<&DeployRecord> {
        self.deploy_service_of(project)?.0.deploy.as_deref()
    }

    /// Returns the project's public services. Only these show whether it has visitors, because a
    /// worker may keep a database awake.
    fn public_services_of<'a>(
        &'a self,
        project: &'a ProjectName,
    ) -> impl Iterator<Item = &'a ServiceRecord> {
        self.services_of(project).filter(|service| service.spec().public.is_some())
    }

    fn has_awake_public_service(&self, project: &ProjectName) -> bool {
        let mut tasks =
            self.public_services_of(project).flat_map(|service| self.tasks_of(&service.name));
        tasks.any(|task| {
            task.should_run
                && task.last_report.state == TaskState::Running
                && task.last_report.pid != 0
        })
    }
}
