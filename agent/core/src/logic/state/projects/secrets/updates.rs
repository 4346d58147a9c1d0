//! Replaces the tasks that use a changed secret, and restores the previous value if they fail.

use super::SecretRecord;
use crate::logic::{
    levels,
    state::{
        State,
        apply::CommandOutcome,
        events::bounded,
        services::{
            declarations::{InitializingDependents, VersionCause},
            migrations::SecretMigration,
        },
    },
};
use disco_model::{
    base::{
        codec::{fingerprint, fingerprint_of},
        limits::NAME_BYTES_MAX,
    },
    projects::{project::ProjectName, rollback::UpdateOrigin, secret::SecretName},
    services::{
        service::ServiceSpec,
        service_record::{Rollout, ServiceRecord},
        task::{TaskNumber, TaskRecord, TaskState},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// The state of a service just before a user changes secrets.
struct ServiceBeforeChange {
    name: String,
    version: u64,
    /// The secrets whose earlier change has begun an update that is not complete.
    secrets_rolling_out: Vec<String>,
}

impl ServiceBeforeChange {
    /// `owner` is the project in which the user changes the secrets.
    fn new(service: &ServiceRecord, owner: &ProjectName) -> Self {
        let secrets_rolling_out = match service.rollout {
            Rollout::Done => Vec::new(),
            _ => secrets_that_started_update(service, owner).to_vec(),
        };
        Self { name: service.name.clone(), version: service.version, secrets_rolling_out }
    }
}

/// Whether `service` is being updated to the new values of the `changed` secrets. `old_version` is
/// its version number before the change.
fn gets_new_values(service: &ServiceRecord, old_version: u64, changed: &BTreeSet<String>) -> bool {
    if service.version != old_version {
        return true;
    }
    // An update that had not created any task yet keeps its version number, but its tasks will get
    // the new values.
    service.rollout == Rollout::InProgress
        && service.spec().secrets().any(|used| changed.contains(used))
}

/// Returns the recorded cause of a service's update, which says which `secrets` to restore if the
/// update fails. `None` means that nothing is to be restored.
///
/// `are_own_secrets` says that the secrets are stored in the service's own project. Otherwise they
/// come from the *deploying project*, whose script deploys the service's project from git.
/// `is_preview` says that the service's project is a temporary copy for one git branch.
fn origin_of_secret_update(
    secrets: BTreeSet<String>,
    are_own_secrets: bool,
    is_preview: bool,
) -> Option<UpdateOrigin> {
    let secrets = secrets.into_iter().collect();
    if are_own_secrets {
        Some(UpdateOrigin::Secrets(secrets))
    } else if is_preview {
        // A broken branch can make the update fail. That must not restore the deploying project's
        // old secret, which the user may have replaced because it had leaked.
        None
    } else {
        // This variant tells the rollback to look for the secrets in the deploying project.
        Some(UpdateOrigin::DeploySecrets(secrets))
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Restores the previous values of these secrets, for `disco secret rollback`.
    pub(in crate::logic::state::projects) fn secrets_rollback(
        &mut self,
        project: &ProjectName,
        names: &[String],
    ) -> CommandOutcome {
        let has_previous_value =
            |name: &str| self.secret(project, name).is_some_and(|stored| stored.previous.is_some());
        if let Some(name) = names.iter().find(|name| !has_previous_value(name)) {
            let name = bounded(name, NAME_BYTES_MAX);
            return CommandOutcome::refused(
                "not_found",
                format!(
                    "the secret `{name}` has no previous value to roll back to (a value that was \
                     replaced by `disco secret set`)"
                ),
            );
        }
        // Restoring `PASSWORD` also changes a `DATABASE_URL` that contains it. Hash the values of
        // all secrets with variables now, to see afterwards which have changed.
        let fingerprints_before = self.effective_fingerprints();
        let changed = self.swap_secrets(project, names);
        let new_overrides = BTreeSet::new();
        // Other projects can be affected too, because `cluster.deploy()` passes secrets on to them.
        self.replace_tasks_in_all_projects(
            project,
            changed,
            &new_overrides,
            fingerprints_before,
            SecretMigration::Skip,
        );
        CommandOutcome::Done
    }

    /// Restores the previous values of the secrets `names`, after a service has failed with the new
    /// ones, and replaces the tasks that use them. Returns false if none has a previous value.
    pub(in crate::logic::state) fn undo_secrets(
        &mut self,
        project: &ProjectName,
        names: &[String],
    ) -> bool {
        let fingerprints_before = self.effective_fingerprints();
        let changed = self.swap_secrets(project, names);

        // Secrets that embed these as Compose variables change too, in any project.
        let mut affected = self.secrets_changed_since(fingerprints_before);
        affected.entry(project.clone()).or_default().extend(changed.iter().cloned());
        for (project, names) in &affected {
            self.replace_tasks_using_secrets(
                project,
                names,
                InitializingDependents::LeaveRunning,
                SecretMigration::Skip,
            );
        }

        // If another service that uses them fails too, it must not swap the values again. So forget
        // that these secrets were the cause (`origin`) of its update.
        for service in self.services.values_mut() {
            if secrets_that_started_update(service, project)
                .iter()
                .any(|name| changed.contains(name))
            {
                service.origin = None;
            }
        }
        !changed.is_empty()
    }

    /// Swaps each secret's value with its previous value. Returns the names of the secrets that had
    /// a previous value.
    fn swap_secrets(&mut self, project: &ProjectName, names: &[String]) -> BTreeSet<String> {
        let mut changed = BTreeSet::new();
        let Some(secrets) = &mut self.secrets else { return changed };
        let unique_names = BTreeSet::from_iter(names);
        for name in unique_names {
            let Some(stored) = secrets.get_mut(&SecretName::new(project.clone(), name)) else {
                continue;
            };
            let Some(previous) = stored.previous.take() else { continue };
            let restored = SecretRecord { changed_ms: self.stamp_ms, ..*previous };
            let replaced = std::mem::replace(stored, restored);
            stored.previous = Some(Box::new(replaced));
            changed.insert(name.clone());
        }
        changed
    }

    /// Replaces the affected tasks of all projects after a user has set secrets of the project
    /// `owner`. `changed` are the secrets with new values, and `overriding` those that now override
    /// a Compose variable.
    ///
    /// Other secrets may embed them as variables. `fingerprints_before` holds the fingerprints of
    /// those secrets from before the change, to find out which now differ.
    pub(super) fn replace_tasks_in_all_projects(
        &mut self,
        owner: &ProjectName,
        changed: BTreeSet<String>,
        overriding: &BTreeSet<String>,
        fingerprints_before: BTreeMap<SecretName, u64>,
        migration: SecretMigration,
    ) {
        let causes = &changed | overriding;
        let mut affected = self.secrets_changed_since(fingerprints_before);
        affected.entry(owner.clone()).or_default().extend(changed);
        for (project, names) in &affected {
            self.replace_tasks_after_user_change(project, names, owner, &causes, migration);
        }
    }

    /// Replaces the tasks of `project` that use a `changed` secret, and records which secrets to
    /// roll back if the new tasks fail.
    ///
    /// Suppose that a user sets `PASSWORD`, which is part of `DATABASE_URL`. Then `changed` has
    /// both names, and `set_by_user` has only `PASSWORD`, which is what a failure rolls back.
    ///
    /// `owner` is the project in which the user has set the secret. That is `project` itself,
    /// unless `owner` deploys `project` from git and passes the secret on.
    fn replace_tasks_after_user_change(
        &mut self,
        project: &ProjectName,
        changed: &BTreeSet<String>,
        owner: &ProjectName,
        set_by_user: &BTreeSet<String>,
        migration: SecretMigration,
    ) {
        let is_preview = self.preview_info(project).is_some();
        let services_before: Vec<_> = self
            .services_of(project)
            .map(|service| ServiceBeforeChange::new(service, owner))
            .collect();
        // This also restarts the services that name an affected one in `restart.with`. The last
        // argument allows that even while they are initializing a new volume.
        self.replace_tasks_using_secrets(
            project,
            changed,
            InitializingDependents::Restart,
            migration,
        );

        // Automatic rollbacks are off until the whole cluster runs a release that has them.
        if !self.allows(levels::FAILED_UPDATES) {
            return;
        }
        let are_own_secrets = project == owner;
        for before in services_before {
            let Some(service) = self.services.get_mut(&before.name) else { continue };
            // If a deploy began the update, a failure still rolls back that deploy.
            let is_updated_by_deploy = matches!(service.origin, Some(UpdateOrigin::Apply { .. }));
            if is_updated_by_deploy || !gets_new_values(service, before.version, changed) {
                continue;
            }
            // If this update fails, an earlier change that is still rolling out is undone too.
            let to_roll_back =
                set_by_user.iter().cloned().chain(before.secrets_rolling_out).collect();
            // Note on the service which secrets to restore if its update fails, and in which
            // project.
            service.origin = origin_of_secret_update(to_roll_back, are_own_secrets, is_preview);
            service.rollback_reason = None;
        }
    }

    /// Replaces the tasks of the project's services that use any of the secrets `names`, because a
    /// process reads its secrets only at its start.
    ///
    /// Other services may be configured to restart whenever these do. Such a dependent may be in
    /// its very first start, like a database that is creating its files in an empty volume.
    /// `initializing_dependents` says whether to interrupt it.
    pub(in crate::logic::state::projects) fn replace_tasks_using_secrets(
        &mut self,
        project: &ProjectName,
        names: &BTreeSet<String>,
        initializing_dependents: InitializingDependents,
        migration: SecretMigration,
    ) {
        let mut users = Vec::new();
        for service in self.services_of(project) {
            let Some(secret) = service.spec().secrets().find(|name| names.contains(*name)) else {
                continue;
            };
            // A rollout that has not placed any task yet will use the new value anyway.
            let awaits_first_task = service.rollout == Rollout::InProgress
                && !self.tasks_of(&service.name).any(|task| task.version == service.version);
            let reason = (!awaits_first_task).then(|| format!("the secret `{secret}` was set"));
            users.push((service.name.clone(), reason));
        }
        for (service, reason) in users {
            // A change that is undone may have failed before it reached the old tasks.
            let unaffected = match migration {
                SecretMigration::Skip => self.tasks_with_current_secrets(&service),
                SecretMigration::Run => Vec::new(),
            };
            if let Some(reason) = reason {
                self.replace_tasks_with(
                    &service,
                    &reason,
                    VersionCause::Secret,
                    initializing_dependents,
                );
            }
            let version = self.services[&service].version;
            for number in unaffected {
                if let Some(task) = self.tasks.get_mut(&number) {
                    task.version = version;
                }
            }
            self.set_migration_for_secret(&service, migration);
        }
        self.compare_values_on_devices(project, names);
    }

    /// Returns the running tasks of the service `name` that have the current values of their
    /// secrets, and need not be replaced for any other reason.
    fn tasks_with_current_secrets(&self, name: &str) -> Vec<TaskNumber> {
        let service = &self.services[name];
        // The change of the secrets has added at most one version, which has the same spec.
        let is_up_to_date = |task: &TaskRecord| {
            task.version + 1 >= service.version
                && self.spec_of(task) == Some(service.spec())
                && task.files_for_successor.is_none()
                && !service.is_catching_up()
                && !self.needs_turns(task.node)
        };
        let running = self
            .tasks_of(name)
            .filter(|task| task.should_run && task.last_report.state == TaskState::Running);
        let unaffected = running.filter(|it| is_up_to_date(it) && self.has_current_secrets(it));
        unaffected.map(|task| task.number).collect()
    }

    /// Whether the task is known to have started with the values that its secrets have now.
    pub(crate) fn has_current_secrets(&self, task: &TaskRecord) -> bool {
        let version = self.is_device(task.node).then_some(task.version);
        let current =
            self.spec_of(task).and_then(|it| self.secrets_fingerprint(&task.service, it, version));
        current.is_some() && task.secrets_fingerprint == current
    }

    /// Returns `TaskRecord::secrets_fingerprint` for a task of `service` that starts now with `spec`.
    /// On a device, it gets the values of its `version`.
    pub(crate) fn secrets_fingerprint(
        &self,
        service: &str,
        spec: &ServiceSpec,
        version: Option<u64>,
    ) -> Option<u64> {
        if !self.allows(levels::SECRET_MIGRATIONS) {
            return None;
        }
        let project = ProjectName::from_full_name(service);
        let mut values = Vec::new();
        for name in spec.secrets() {
            let secret = self.secret(&project, name)?;
            let secret = version.map_or(secret, |version| secret.for_version(service, version));
            values.push(match secret.composition.as_deref() {
                None => fingerprint(&secret.sealed),
                composition => self.effective_fingerprint(&project, composition).0,
            });
        }
        (!values.is_empty()).then(|| fingerprint_of(&values))
    }

    /// Lets the updates go on that wait for a migration or a dependency because the secrets `names`
    /// of `owner` were set earlier. A user who sets the same values again, to skip that wait, changes
    /// no secret.
    pub(super) fn release_waiting_values(&mut self, owner: &ProjectName, names: &[String]) {
        let waiting = self.services.values().filter(|service| {
            (self.migrates_only_for_secret(service) || service.is_updating())
                && secrets_that_started_update(service, owner).iter().any(|it| names.contains(it))
        });
        for name in waiting.map(|service| service.name.clone()).collect::<Vec<_>>() {
            if self.services[&name].rollout != Rollout::InProgress {
                self.replace_tasks(&name, "its migration is skipped", VersionCause::Secret);
            }
            self.set_migration_for_secret(&name, SecretMigration::Skip);
        }
    }
}

/// The secrets of `owner` that have begun the service's newest update.
pub(super) fn secrets_that_started_update<'a>(
    service: &'a ServiceRecord,
    owner: &ProjectName,
) -> &'a [String] {
    match &service.origin {
        Some(UpdateOrigin::Secrets(names)) if owner.owns(&service.name) => names,
        Some(UpdateOrigin::DeploySecrets(names)) if owner.is_first() => names,
        _ => &[],
    }
}
