//! Tracks the projects that are deployed from git with `cluster.deploy()`.
//!
//! Each such project has a *deploy service*, whose task polls the repository, deploys each new
//! commit, and reports its progress. The project's `DeployRecord` stores these reports. A
//! successful apply of a commit becomes a stored *version* of the project, and a failed deploy is
//! rolled back to an earlier version. A *preview* is a temporary project that runs one git branch.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    cluster::admin::PublicKey,
    problem::Problem,
    projects::{
        deploy::{
            APPLY_PREFIX, DeployAttempt, DeployCertificate, DeployFailure, DeployRecord,
            DeployReport, DeployRequest, DeploySource, DeployView, LOG_BYTES_KEPT, PinnedCommit,
            SERVICE_PREFIX, is_commit, service_of,
        },
        permissions::Permissions,
        project::ProjectName,
        script::Declaration,
    },
    services::{
        service::ServiceSpec,
        service_record::{Rollout, ServiceRecord},
        task::{TaskRecord, TaskState},
    },
};
use std::ops::Bound;

/// The maximum number of attempts to deploy a commit. The commit itself may be what crashes the
/// task or its node.
const TRIES_MAX: u32 = 5;
const ERROR_BYTES_MAX: usize = 1024;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the services that deploy projects from git, each with its options. `cluster.deploy`
    /// declares them, and their names share a prefix.
    pub(crate) fn deploy_services(&self) -> impl Iterator<Item = (&ServiceRecord, &DeploySource)> {
        let from_prefix = self
            .services
            .range::<str, _>((Bound::Included(SERVICE_PREFIX), Bound::Unbounded))
            .map(|(_, service)| service);
        let named = from_prefix.take_while(|service| service.name.starts_with(SERVICE_PREFIX));
        named.filter_map(|service| Some((service, service.spec().deploy.as_deref()?)))
    }

    pub(super) fn deploy_service_of(
        &self,
        project: &ProjectName,
    ) -> Option<(&ServiceRecord, &DeploySource)> {
        let service = self.services.get(&service_of(project))?;
        Some((service, service.spec().deploy.as_deref()?))
    }

    pub(super) fn deploy_record_mut(&mut self, project: &ProjectName) -> Option<&mut DeployRecord> {
        let service = self
            .services
            .get_mut(&service_of(project))
            .filter(|service| service.spec().deploy.is_some())?;
        Some(service.deploy.get_or_insert_default())
    }

    pub(super) fn store_deploy_certificate(
        &mut self,
        project: &ProjectName,
        pass: DeployCertificate,
    ) -> CommandOutcome {
        let Some(record) = self.deploy_record_mut(project) else {
            return no_deploy_service_refusal(project);
        };
        record.certificate = Some(pass);
        CommandOutcome::Done
    }

    /// Handles a user's request for a project that deploys from git: retry the deploy, pin a
    /// commit, or follow the branch again.
    pub(super) fn request_deploy(
        &mut self,
        project: &ProjectName,
        request: DeployRequest,
    ) -> CommandOutcome {
        let Some(record) = self.deploy_record_mut(project) else {
            return no_deploy_service_refusal(project);
        };
        let is_retry = request == DeployRequest::Retry;
        match (request, &record.pin) {
            (DeployRequest::Retry, Some(PinnedCommit::Version(number))) => {
                let reason = format!(
                    "a rollback has pinned version {number}; `disco deploy --unpin` follows the \
                     branch again"
                );
                return CommandOutcome::refused("invalid", reason);
            }
            (DeployRequest::Retry, _) => {}
            (DeployRequest::Pin(commit), _) if !is_commit(&commit) => {
                return invalid_commit_refusal();
            }
            (DeployRequest::Pin(commit), _) => record.pin = Some(PinnedCommit::Commit(commit)),
            (DeployRequest::Unpin, None) => return CommandOutcome::Done,
            (DeployRequest::Unpin, _) => record.pin = None,
        }
        record.start_over();

        if is_retry {
            self.restart_stopped_rollouts(project);
        }
        CommandOutcome::Done
    }

    /// Restarts the project's services whose rollout has stopped. A retry of a deploy needs
    /// this, because applying the same commit again would leave them as they are.
    fn restart_stopped_rollouts(&mut self, project: &ProjectName) {
        let stopped = self
            .services_of(project)
            .filter(|service| matches!(service.rollout, Rollout::Stopped(_)));
        for name in stopped.map(|service| service.name.clone()).collect::<Vec<_>>() {
            self.service_restart(&name);
        }
    }

    /// Records a report of the task that deploys `project` from git: the result of a poll, or the
    /// beginning or end of an attempt to deploy a commit. `index` is the command's position in the
    /// Raft log, and identifies an attempt that begins now.
    pub(super) fn record_deploy_report(
        &mut self,
        project: &ProjectName,
        index: u64,
        report: DeployReport,
    ) -> CommandOutcome {
        let Some(record) = self.deploy_record_mut(project) else {
            return no_deploy_service_refusal(project);
        };
        match report {
            DeployReport::Branches(branches) => {
                let no_commit_times = [].into();
                self.set_branches(project, branches, &no_commit_times)
            }
            DeployReport::DatedBranches(branches, commit_times) => {
                self.set_branches(project, branches, &commit_times)
            }
            DeployReport::Head(commit) if !is_commit(&commit) => invalid_commit_refusal(),
            DeployReport::Head(commit) => {
                record.git_error = None;
                record.awaits_poll = false;
                let previous_head = record.head.replace(commit.clone());
                if previous_head.as_ref() != Some(&commit) {
                    self.event("commit", project.name(), &commit);
                }
                CommandOutcome::Done
            }
            DeployReport::GitError(reason) => {
                record.git_error = Some(bounded(&reason, ERROR_BYTES_MAX));
                record.awaits_poll = false;
                CommandOutcome::Done
            }
            DeployReport::Begin(commit) => self.begin_deploy_attempt(project, index, commit),
            DeployReport::End { attempt, fault: failure } => {
                self.record_attempt_result(project, attempt, failure)
            }
        }
    }

    /// Records that the deploy task begins to deploy `commit`. The Raft log `index` identifies this
    /// attempt. Refuses if `commit` is no longer the next one to deploy.
    fn begin_deploy_attempt(
        &mut self,
        project: &ProjectName,
        index: u64,
        commit: String,
    ) -> CommandOutcome {
        let running_version = self.script_of(project).and_then(|script| script.deployed());
        let running_number = running_version.and_then(|version| version.number);
        let is_deployed_from_git = running_version.is_some_and(|version| version.commit.is_some());
        // Note where the cluster's event log stands. If the attempt fails, the later events show
        // whether an election or a lost node has disturbed it.
        let first_event = self.next_event;
        let Some(record) = self.deploy_record_mut(project) else {
            return no_deploy_service_refusal(project);
        };
        if record.next() != Some(&commit) {
            return superseded_refusal();
        }

        // `fallback` is the version to return to if the attempt fails. Unless one is set already,
        // use the running version. But a version is stored before its services become healthy. So
        // if it came from git, and no commit has succeeded yet (`record.deployed`), it may be
        // broken.
        let is_unproven = is_deployed_from_git && record.deployed.is_none();
        if record.fallback.is_none() && !is_unproven {
            record.fallback = running_number;
        }
        // Count how often this commit has been begun without finishing.
        let tries = match &record.current_attempt {
            Some(unfinished) if unfinished.commit == commit => unfinished.tries + 1,
            _ => 1,
        };
        record.current_attempt = Some(DeployAttempt { index, commit, tries, first_event });
        // `settled_commit` is the commit that needs no further attempt. There is none until this
        // attempt ends. The attempt also supersedes any version that a user has applied by hand.
        record.settled_commit = None;
        record.has_manual_apply = false;
        if tries > TRIES_MAX {
            let reason = format!("{TRIES_MAX} attempts were cut short");
            self.end_attempt(project, Some(DeployFailure { reason, ..DeployFailure::default() }));
        }
        CommandOutcome::Done
    }

    /// Records the result of the deploy attempt that began at the Raft log index `attempt_index`.
    /// `failure` is `None` on success. Refuses if that attempt is no longer the current one.
    fn record_attempt_result(
        &mut self,
        project: &ProjectName,
        attempt_index: u64,
        failure: Option<DeployFailure>,
    ) -> CommandOutcome {
        // The id of the newest event about an election or a lost node.
        let last_disruption = self
            .events
            .iter()
            .rfind(|event| matches!(event.name.as_str(), "leader" | "node.lost"))
            .map(|event| event.id);
        let Some(record) = self.deploy_record_mut(project) else {
            return no_deploy_service_refusal(project);
        };
        let Some(attempt) =
            record.current_attempt.as_ref().filter(|attempt| attempt.index == attempt_index)
        else {
            return superseded_refusal();
        };
        // If an interruption, an election or a lost node may have caused the failure, leave the
        // attempt open, so that it is retried.
        let was_disrupted = last_disruption.is_some_and(|event| event >= attempt.first_event);
        let may_be_transient =
            failure.as_ref().is_some_and(|failure| failure.was_interrupted || was_disrupted);
        if !may_be_transient || attempt.tries >= TRIES_MAX {
            self.end_attempt(project, failure);
        }
        CommandOutcome::Done
    }

    /// Ends the project's current attempt to deploy a git commit, so that the commit is not tried
    /// again. With a `failure`, rolls the project back to the version from before the attempt.
    fn end_attempt(&mut self, project: &ProjectName, failure: Option<DeployFailure>) {
        let Some(record) = self.deploy_record_mut(project) else { return };
        let fallback_version = record.fallback.take();
        let Some(DeployAttempt { commit, .. }) = record.current_attempt.take() else { return };
        record.settled_commit = Some(commit.clone());

        let Some(failure) = failure else {
            record.deployed = Some(commit.clone());
            record.failed = None;
            self.event("deploy.done", project.name(), &commit);
            return;
        };
        let failure = DeployFailure {
            reason: bounded(&failure.reason, ERROR_BYTES_MAX),
            log: bounded(&failure.log, LOG_BYTES_KEPT),
            ..failure
        };
        let reason = failure.reason.clone();
        record.failed = Some((commit.clone(), failure));
        self.event("deploy.failed", project.name(), &commit);
        // `note_late_success` records the commit as deployed if an undecided version works later.
        if let Some(number) = fallback_version
            && !self.is_version_undecided(project)
        {
            self.roll_back_failed_commit(project, number, &reason);
        }
    }

    /// Rolls the project back to the version `number`, after a commit has failed for `reason`. Does
    /// nothing if that version is still the current one, for example because the commit failed to
    /// build.
    fn roll_back_failed_commit(&mut self, project: &ProjectName, number: u32, reason: &str) {
        let target = Some(number);
        let current = self.script_of(project).and_then(|script| script.current()?.number);
        if current == target {
            return;
        }
        // An administrator may have deployed the old version. Limit it to the deploy service's
        // permissions, so that a failing commit cannot be used to gain more.
        let permissions = self.deploy_service_of(project).map(|(_, source)| source.permissions());

        // All managers must compute the same state. So until the whole cluster is upgraded to a
        // release that records failures, only switch versions, without marking the current one as
        // failed.
        if !self.allows(levels::FAILED_UPDATES) {
            self.switch_to_earlier_version(project, target, permissions);
            return;
        }
        // The commit has failed as a whole, so no service or task is named as the cause.
        let failing_service = "";
        let failing_task = None;
        self.roll_back_project_version(
            project,
            target,
            permissions,
            (failing_service, reason, failing_task),
        );
    }

    /// Marks a failed git commit as deployed after all, if its version is still in effect and all
    /// its services have now been ready. This happens, for example, when a missing secret is set.
    /// Called when the update of `service` completes.
    pub(in crate::logic::state) fn note_late_success(&mut self, service: &str) {
        let project = &ProjectName::from_full_name(service);
        let Some(script) = self.script_of(project) else { return };
        let has_pending_version = script.applied != script.version;
        if has_pending_version {
            return;
        }
        let Some(commit) = script.deployed().and_then(|version| version.commit.clone()) else {
            return;
        };
        let all_have_worked = self
            .services_of(project)
            .filter(|service| self.is_declared_by(project, &service.name))
            .all(|service| service.has_worked());
        let Some(record) = self.deploy_record_mut(project) else { return };
        let is_not_deployed =
            record.current_attempt.is_none() && record.deployed.as_ref() != Some(&commit);
        if all_have_worked && is_not_deployed && record.failed.is_some() {
            // Keep the failure if it belongs to a later commit, which failed before its apply.
            record.failed.take_if(|(failed, _)| *failed == commit);
            record.deployed = Some(commit.clone());
            self.event("deploy.done", project.name(), &commit);
        }
    }

    /// Checks that `commit` is the one that the project is currently deploying from git. This
    /// refuses the version of an attempt that was cancelled or superseded.
    pub(super) fn check_commit(
        &self,
        project: &ProjectName,
        commit: &str,
    ) -> Result<(), CommandOutcome> {
        let building = self
            .deploy_service_of(project)
            .and_then(|(service, _)| service.deploy.as_ref()?.current_attempt.as_ref());
        if building.is_some_and(|attempt| attempt.commit == commit) {
            Ok(())
        } else {
            Err(superseded_refusal())
        }
    }

    /// Refuses a commit that stops using one volume and adds another. Nobody reviews a deploy from
    /// git before it runs, so a renamed database volume would silently start empty.
    pub(super) fn check_keeps_volumes(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Result<(), String> {
        // Bind mounts do not count, and neither do volumes whose files this deploy merges into one.
        let merges = self.merges_for(project, declaration);
        let is_merged =
            |name: &str| merges.iter().any(|merge| merge.from == name || merge.into == name);
        let is_plain_volume = |name: &&str| !name.starts_with('/') && !is_merged(name);
        let exists = |name: &str| self.volumes_for(name).next().is_some();
        let declared_volumes =
            || declaration.services.values().flat_map(ServiceSpec::stateful_mounts);
        let is_declared = |name: &str| declared_volumes().any(|declared| declared == name);

        let used_volumes =
            self.services_of(project).flat_map(|service| service.spec().stateful_mounts());
        let dropped =
            used_volumes.filter(is_plain_volume).find(|name| exists(name) && !is_declared(name));
        let new = declared_volumes().filter(is_plain_volume).find(|name| !exists(name));
        let (Some(dropped), Some(new)) = (dropped, new) else { return Ok(()) };

        let dropped = project.short_name(dropped);
        let new = project.short_name(new);
        Err(format!(
            "it leaves the volume `{dropped}`, and `{new}` would begin empty; keep the name, or \
             remove the old one in a commit of its own"
        ))
    }

    /// Pins a project that deploys from git to the version that a rollback has restored. Without
    /// the pin, the next commit would undo the rollback.
    pub(super) fn pin_after_rollback(&mut self, project: &ProjectName) {
        let restored = self.script_of(project).and_then(|script| script.current());
        let number = restored.and_then(|version| version.number);
        let commit = restored.and_then(|version| version.commit.clone());
        let Some(record) = self.deploy_record_mut(project) else { return };
        let Some(number) = number else { return };
        record.pin = Some(PinnedCommit::Version(number));
        record.deployed = commit;
        // Cancel the running attempt, and forget the last failure.
        record.current_attempt = None;
        record.fallback = None;
        record.failed = None;
    }

    /// Records that a user has applied a version to a project that deploys from git. That version
    /// stays until the next commit. If an attempt is running and fails, the project returns to this
    /// version.
    pub(super) fn record_manual_apply(&mut self, project: &ProjectName) {
        let number = self.script_of(project).and_then(|script| script.current()?.number);
        if let Some(record) = self.deploy_record_mut(project) {
            let has_running_attempt = record.current_attempt.is_some();
            record.deployed = None;
            record.fallback = if has_running_attempt { number } else { None };
            record.has_manual_apply = true;
            if let Some(PinnedCommit::Version(_)) = record.pin {
                record.pin = number.map(PinnedCommit::Version);
            }
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the deploy options (a `DeploySource`) for the task of a deploy service. These are
    /// the options of `cluster.deploy()`, plus facts that only the cluster knows. Returns `None`
    /// for any other service.
    pub(crate) fn source_for_task(&self, service: &ServiceRecord) -> Option<DeploySource> {
        let mut source = service.spec().deploy.as_deref()?.clone();
        // The task gets each of the user's variables with a prefix: `FOO` arrives as `APPLY_FOO`.
        // It must not pass secret ones to image builds, so tell it which names are safe. Those are
        // the ones in `env`, because a spec keeps its secrets elsewhere.
        let plain_variables =
            service.spec().env.keys().filter_map(|name| name.strip_prefix(APPLY_PREFIX));
        source.build_args.get_or_insert_default().extend(plain_variables.map(String::from));
        // A preview is first evaluated with production's public host name, so that it declares the
        // same services as production. A later step replaces the host names with the preview's own.
        if let Some(preview) = self.preview_info(&source.project())
            && let Some(production_name) = self.deploy_public_name(&preview.parent)
        {
            source.public = Some(production_name.host);
        }
        Some(source)
    }

    /// Returns the client certificate with which the task of this deploy service calls the cluster,
    /// together with that task. Returns `None` if the task is being stopped or has an outdated
    /// spec, because its certificate may carry permissions that were since revoked.
    pub(crate) fn valid_deploy_certificate<'a>(
        &'a self,
        service: &'a ServiceRecord,
    ) -> Option<(&'a DeployCertificate, &'a TaskRecord)> {
        let certificate = service.deploy.as_ref()?.certificate.as_ref()?;
        let task = self.tasks.get(&certificate.task)?;
        let is_current = task.should_run && task.version == service.version;
        is_current.then_some((certificate, task))
    }

    pub(in crate::logic::state) fn deploy_certificate_keys(
        &self,
    ) -> impl Iterator<Item = PublicKey> {
        self.deploy_services().filter_map(|(service, _)| {
            Some(PublicKey(self.valid_deploy_certificate(service)?.0.key.clone()))
        })
    }

    /// Whether a client with these `permissions` (`None` means unlimited) may send reports in place
    /// of the project's deploy service. A report decides which commit is deployed, so the client
    /// needs every permission that this service has.
    pub(crate) fn may_report_deploy(
        &self,
        project: &ProjectName,
        permissions: Option<Permissions>,
    ) -> bool {
        let Some((_, source)) = self.deploy_service_of(project) else { return true };
        let required = Some(source.permissions());
        Permissions::intersection(permissions, required) == required
    }

    /// Describes for `disco status` how the project is deployed from git, or returns `None` if it
    /// is not.
    pub(crate) fn deploy_view(&self, project: &ProjectName) -> Option<Box<DeployView>> {
        let (service, source) = self.deploy_service_of(project)?;
        let preview_of = self.preview_info(project).map(|preview| &preview.parent);

        // A preview's own task runs only during a deploy. Its parent project polls the branch.
        let poller = match preview_of.and_then(|parent| self.deploy_service_of(parent)) {
            Some((parent_service, _)) => parent_service,
            None => service,
        };
        let is_watched = self.has_running_deploy_task(poller);
        let previews = self.previews_of(project).into_iter();
        let record = service.deploy.as_deref().cloned().unwrap_or_default();
        Some(Box::new(DeployView {
            git: source.git.clone(),
            branch: source.branch.clone(),
            record,
            is_watched,
            tag: source.tag.clone(),
            preview_of: preview_of.map(ProjectName::to_string),
            previews: previews
                .map(|(branch, preview)| (branch.into(), preview.to_string()))
                .collect(),
        }))
    }

    /// Whether the deploy `service` has a running task that can report new commits. To call the
    /// cluster, the task needs a valid client certificate, so only the task that holds one counts.
    fn has_running_deploy_task(&self, service: &ServiceRecord) -> bool {
        self.valid_deploy_certificate(service)
            .is_some_and(|(_, task)| task.last_report.state == TaskState::Running)
    }

    fn deploy_records(&self) -> impl Iterator<Item = (&DeploySource, &DeployRecord)> {
        self.deploy_services()
            .filter_map(|(service, source)| Some((source, service.deploy.as_deref()?)))
    }

    /// Returns the problems of deploys from git: failed commits, failing polls, and branches that
    /// cannot get a preview.
    pub(crate) fn deploy_problems(&self) -> impl Iterator<Item = Problem> {
        self.deploy_records()
            .flat_map(|(source, record)| problems_of_deploy(source, record))
            .chain(self.preview_problems())
    }

    /// Returns status notes about the commits that are being deployed (except to previews), and
    /// about pinned projects.
    pub(crate) fn deploy_notes(&self) -> impl Iterator<Item = String> {
        self.deploy_records().filter_map(|(DeploySource { project, preview, .. }, record)| {
            match (&record.current_attempt, &record.pin) {
                (Some(attempt), _) if preview.is_none() => Some(format!(
                    "commit {:.12} of project `{project}` is being deployed",
                    attempt.commit
                )),
                (_, Some(_)) => Some(format!(
                    "project `{project}` is pinned, and takes no new commits until `disco deploy \
                     --unpin`"
                )),
                _ => None,
            }
        })
    }
}

/// Returns the problems of one project that deploys from git: a failed commit, and a failing poll.
fn problems_of_deploy(
    source: &DeploySource,
    record: &DeployRecord,
) -> impl Iterator<Item = Problem> {
    let failed_commit = record.failed.as_ref().map(|(commit, failure)| Problem::DeployFailed {
        project: source.project.clone(),
        commit: commit.clone(),
        why: failure.reason.clone(),
    });
    let failing_poll = record.git_error.clone().map(|reason| Problem::GitFails {
        project: source.project.clone(),
        git: source.git.clone(),
        why: reason,
    });
    [failed_commit, failing_poll].into_iter().flatten()
}

fn no_deploy_service_refusal(project: &ProjectName) -> CommandOutcome {
    CommandOutcome::refused(
        "not_found",
        format!("no cluster.deploy() names the project `{project}`"),
    )
}

fn invalid_commit_refusal() -> CommandOutcome {
    CommandOutcome::refused("invalid", "the id of a commit has 40 or 64 hexadecimal digits".into())
}

fn superseded_refusal() -> CommandOutcome {
    CommandOutcome::refused("stale", "this commit is no longer the one to deploy".into())
}
