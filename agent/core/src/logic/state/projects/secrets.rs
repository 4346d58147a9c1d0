//! Stores the projects' secrets. Their values are encrypted ("sealed"), and only managers have the
//! key. When a value changes, the tasks that use it are replaced.
//!
//! A secret from a Compose file may contain variables, like `postgres://app:${PASSWORD}@db`. If a
//! user then sets a secret named `PASSWORD`, it *overrides* that variable.

use crate::logic::{
    kinds,
    state::{
        State,
        apply::CommandOutcome,
        events::bounded,
        services::declarations::{InitializingDependents, VersionCause},
    },
};
use disco_model::{
    base::{codec::fingerprint, limits::NAME_BYTES_MAX},
    projects::{
        project::ProjectName,
        rollback::UpdateOrigin,
        script::{Declaration, ScriptRecord},
        secret,
        secret::{SecretName, is_secret_name},
        variables::{Composition, VariableUse},
    },
    services::{
        service::ServiceSpec,
        service_record::{Rollout, ServiceRecord},
        task::{NextImage, TaskOrder},
    },
};
use minicbor::{Decode, Encode, bytes::ByteVec};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct SecretRecord {
    #[cbor(n(0), with = "minicbor::bytes")]
    pub sealed: Vec<u8>,
    #[n(1)]
    pub changed_ms: u64,
    /// `None`: it was set before kind 8.
    #[n(2)]
    pub set_by: Option<SecretOrigin>,
    /// What a person has replaced with this value (kind 9). It has no `previous` itself.
    #[n(3)]
    pub previous: Option<Box<SecretRecord>>,
    /// Where the variables of its stack are in it (kind 10).
    #[n(4)]
    pub composition: Option<Box<Composition>>,
    /// When a person has last set it, if it overrides the variable of its name (kind 10).
    #[n(5)]
    pub override_set_ms: Option<u64>,
    /// Set when its project is removed: the volumes and host paths of its services (kind 10).
    #[n(6)]
    pub retained_for_volumes: Option<BTreeSet<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum SecretOrigin {
    /// `disco secret set`.
    #[n(0)]
    User,
    #[n(1)]
    Stack(#[n(0)] String),
    /// It ends with the service of `disco run` that has this name (kind 9).
    #[n(2)]
    Run(#[n(0)] String),
    /// The leader has generated the value (kind 9).
    #[n(3)]
    Generated,
}

/// Whether Disco has generated the secret `name`, or the project's script asks it to.
fn is_generated(script: &ScriptRecord, name: &str, record: &SecretRecord) -> bool {
    let is_requested =
        script.generated_secrets.as_ref().is_some_and(|generated| generated.contains_key(name));
    is_requested || record.set_by == Some(SecretOrigin::Generated)
}

impl SecretRecord {
    pub(crate) fn variable_uses(&self) -> impl Iterator<Item = &VariableUse> {
        self.composition.iter().flat_map(|composition| &composition.uses)
    }

    pub(crate) fn stack(&self) -> Option<&String> {
        if let Some(SecretOrigin::Stack(stack)) = &self.set_by { Some(stack) } else { None }
    }
}

/// An upper bound on the number of bytes that encryption adds to a value.
const ENCRYPTION_OVERHEAD_BYTES: usize = 64;
/// The limit on the number of secrets in release f15b0fb3. Later releases limit only their total
/// size.
const LEGACY_SECRETS_MAX: usize = 256;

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

/// Returns what to record as the cause (`UpdateOrigin`) of a service's update after a user has
/// changed `secrets`. If the update fails, the cluster undoes the recorded cause, and so restores
/// their previous values. With `None`, nothing is undone.
///
/// `are_own_secrets` says that they are stored in the service's own project. Otherwise they are
/// stored in the project that calls `cluster.deploy()`, which passes them on to the app that it
/// deploys from git. `is_preview` says that this app is a temporary copy for one git branch.
fn origin_of_secret_update(
    secrets: BTreeSet<String>,
    are_own_secrets: bool,
    is_preview: bool,
) -> Option<UpdateOrigin> {
    let secrets = secrets.into_iter().collect();
    if are_own_secrets {
        Some(UpdateOrigin::Secrets(secrets))
    } else if is_preview {
        // The update may fail only because the branch is broken. That must not restore the other
        // project's old secret, which the user may have replaced because it had leaked.
        None
    } else {
        // This variant tells the rollback to look for the secrets in the deploying project.
        Some(UpdateOrigin::DeploySecrets(secrets))
    }
}

impl State {
    /// Stores the encrypted `values` as secrets of the project, for `disco secret set`, and
    /// replaces the tasks that would now get another value. Equal values encrypt to the same bytes,
    /// so an unchanged value is recognized.
    pub(super) fn set_user_secrets(
        &mut self,
        project: &ProjectName,
        values: BTreeMap<String, Vec<u8>>,
    ) -> CommandOutcome {
        if let Err(refused) =
            self.check_secrets(project, &values).and_then(|()| self.ensure_project_exists(project))
        {
            return refused;
        }
        // Hash the current value of each secret that contains variables, to see afterwards which of
        // them an override has changed.
        let fingerprints_before = self.effective_fingerprints();
        let override_ms = self.next_override_ms();
        let mut changed = BTreeSet::new();
        let mut new_overrides = BTreeSet::new();
        for (name, encrypted) in values {
            let key = SecretName::new(project.clone(), &name);
            let mut record = self.record_for_set_secret(&key, encrypted);
            let begins_override = self.would_override(&key);
            if begins_override {
                new_overrides.insert(name.clone());
                // Save a state without the override, to which a rollback can return. This must
                // happen before the time stamp below is set.
                self.make_override_reversible(&key, &mut record);
            }
            // The time stamp makes the secret override any variable with its name. Set it even if
            // no Compose file uses such a variable yet.
            if self.may_override_variables(&key) {
                record.override_set_ms = Some(override_ms);
            }
            let has_changed = self.store_secret(key, record);
            if has_changed {
                changed.insert(name);
            }
        }
        // Other projects can be affected too, because `cluster.deploy()` passes secrets on to them.
        self.replace_tasks_in_all_projects(project, changed, &new_overrides, fingerprints_before);
        CommandOutcome::Done
    }

    /// Whether the secret `key` may override Compose variables. The cluster's internal secrets
    /// never do. All managers must compute the same state, so no secret does until the whole
    /// cluster is upgraded to a release that has overrides.
    fn may_override_variables(&self, key: &SecretName) -> bool {
        let is_user_secret = self.is_reversible_user_secret(key);
        is_user_secret && self.allows(kinds::VARIABLES)
    }

    /// Returns the time stamp for a secret that a user sets now. The newest override of a variable
    /// wins, so this time must grow even if the cluster's clock is set back.
    fn next_override_ms(&self) -> u64 {
        let earlier_times =
            self.secrets.iter().flatten().filter_map(|(_, record)| record.override_set_ms);
        self.stamp_ms.max(earlier_times.max().unwrap_or(0) + 1)
    }

    /// Builds the record for a secret that `disco secret set` gives a new `encrypted` value.
    fn record_for_set_secret(&self, key: &SecretName, encrypted: Vec<u8>) -> SecretRecord {
        let mut record = SecretRecord {
            sealed: encrypted,
            changed_ms: self.stamp_ms,
            ..SecretRecord::default()
        };
        // All managers must store the same record, so this field is set only once the whole cluster
        // is upgraded to a release that knows it.
        if self.allows(kinds::VERSIONS) {
            record.set_by = Some(SecretOrigin::User);
        }
        if self.is_reversible_user_secret(key) {
            record.previous = self.value_for_rollback(&key.project, &key.name);
        }
        record
    }

    /// Whether `key` names a user's secret, and the whole cluster has a release that can roll
    /// secrets back. The cluster's internal secrets are never rolled back, and override no
    /// variable.
    fn is_reversible_user_secret(&self, key: &SecretName) -> bool {
        let is_internal = !is_secret_name(&key.name) || key.is_reserved();
        !is_internal && self.allows(kinds::FAILED_UPDATES)
    }

    /// Returns what a rollback should restore if the secret `name` gets a new value now. That is
    /// normally its current value.
    fn value_for_rollback(&self, project: &ProjectName, name: &str) -> Option<Box<SecretRecord>> {
        let mut current = self.secret(project, name)?.clone();
        // If a rollout is still trying the current value, keep the value before it. Two wrong
        // values in a row must not push out the one that has worked.
        let is_unproven = self.services.values().any(|service| {
            service.rollout != Rollout::Done
                && secrets_that_started_update(service, project).iter().any(|new| new == name)
        });
        match current.previous.take() {
            Some(previous) if is_unproven => Some(previous),
            _ => Some(Box::new(current)),
        }
    }

    /// Ensures that a secret which begins to override a Compose variable has a previous value. A
    /// rollback needs one in order to end the override, even if the secret is new.
    fn make_override_reversible(&mut self, key: &SecretName, record: &mut SecretRecord) {
        if record.previous.is_none() {
            record.previous = Some(Box::new(record.clone()));
        }
        // Update the stored record too, because it is not replaced if the value stays the same.
        if let Some(secrets) = &mut self.secrets
            && let Some(stored) = secrets.get_mut(key)
        {
            stored.previous.clone_from(&record.previous);
        }
    }

    /// Checks that the encrypted `values` may be stored as secrets of the project.
    ///
    /// # Errors
    /// A name is invalid, or the cluster's secrets would exceed their limits.
    fn check_secrets(
        &self,
        project: &ProjectName,
        values: &BTreeMap<String, Vec<u8>>,
    ) -> Result<(), CommandOutcome> {
        if let Some(name) = values.keys().find(|name| !self.may_set_secret_name(project, name)) {
            let name = bounded(name, NAME_BYTES_MAX);
            let reason = format!(
                "a secret's name has 1 to {NAME_BYTES_MAX} of A-Z a-z 0-9 - _ . : /, not `{name}`"
            );
            return Err(CommandOutcome::refused("invalid", reason));
        }

        // Count the secrets that the cluster would have afterwards.
        let mut count = values.len();
        let mut bytes: usize = values.values().map(Vec::len).sum();
        for (key, record) in self.secrets.iter().flatten() {
            let is_replaced = key.project == *project && values.contains_key(&key.name);
            if !is_replaced {
                count += 1;
                bytes += record.sealed.len();
            }
        }

        // Earlier releases also limit the number of secrets and the size of each. All managers must
        // agree, so these limits apply until the whole cluster is upgraded.
        if !self.allows(kinds::CAPACITY) {
            let secret_bytes_max = self.capacity().secret_bytes;
            let total_bytes_max = self.capacity().secrets_bytes;
            let has_oversized_value = values
                .values()
                .any(|value| value.len() > secret_bytes_max + ENCRYPTION_OVERHEAD_BYTES);
            if has_oversized_value || bytes > total_bytes_max || count > LEGACY_SECRETS_MAX {
                let reason = format!(
                    "a cluster keeps at most {LEGACY_SECRETS_MAX} secrets of {total_bytes_max} \
                     bytes together, and each has at most {secret_bytes_max}"
                );
                return Err(CommandOutcome::refused("limit", reason));
            }
        }
        self.check_secret_bytes(bytes).map_err(|reason| CommandOutcome::refused("limit", reason))
    }

    /// Whether a client may set a secret with this name. Besides valid names, this allows those of
    /// the cluster's internal secrets: the key for backups and, once the cluster is upgraded, the
    /// others.
    fn may_set_secret_name(&self, project: &ProjectName, name: &str) -> bool {
        if is_secret_name(name) {
            return true;
        }
        let key = SecretName::new(project.clone(), name);
        key.is_backup_key() || (key.is_reserved() && self.allows(kinds::SCRIPT_PROVIDER))
    }

    /// The names and lengths of the project's generated secrets that have no value.
    pub(crate) fn secrets_to_generate(
        &self,
        project: &ProjectName,
    ) -> impl Iterator<Item = (&String, usize)> {
        let declared = self.script_of(project).and_then(|script| script.generated_secrets.as_ref());
        let missing =
            declared.into_iter().flatten().filter(|(name, _)| self.secret(project, name).is_none());
        missing.map(|(name, length)| (name, *length as usize))
    }

    /// Stores generated values for the secrets that still have none. No task is replaced, because
    /// no task starts without its secrets.
    pub(super) fn store_generated_secrets(
        &mut self,
        project: &ProjectName,
        mut values: BTreeMap<String, ByteVec>,
    ) -> CommandOutcome {
        let due: BTreeSet<_> = self.secrets_to_generate(project).map(|(name, _)| name).collect();
        values.retain(|name, _| due.contains(name));
        if let Err(reason) = self
            .check_room_for_secrets(values.values().map(|sealed_value| sealed_value.len()).sum())
        {
            return CommandOutcome::refused("limit", reason);
        }
        for (name, sealed) in values {
            let record = SecretRecord {
                sealed: sealed.into(),
                changed_ms: self.stamp_ms,
                set_by: Some(SecretOrigin::Generated),
                ..SecretRecord::default()
            };
            self.store_secret(SecretName::new(project.clone(), &name), record);
        }
        CommandOutcome::Done
    }

    /// Checks the names and lengths of the secrets that the declaration asks to generate, and that
    /// those without a value fit within the cluster's limit.
    pub(super) fn check_generated_secrets(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Result<(), String> {
        let Some(generated) = &declaration.generated_secrets else { return Ok(()) };
        generated.iter().try_for_each(|(name, length)| secret::check_generated(name, *length))?;
        let new = generated.iter().filter(|(name, _)| self.secret(project, name).is_none());
        self.check_room_for_secrets(
            new.map(|(_, length)| *length as usize + ENCRYPTION_OVERHEAD_BYTES).sum(),
        )
    }

    /// Checks that `bytes` more bytes of encrypted secrets fit within the cluster's limit.
    pub(crate) fn check_room_for_secrets(&self, bytes: usize) -> Result<(), String> {
        let stored = self.secrets.iter().flatten().map(|(_, record)| record.sealed.len());
        self.check_secret_bytes(stored.sum::<usize>() + bytes)
    }

    /// Restores the previous values of these secrets, for `disco secret rollback`.
    pub(super) fn secrets_rollback(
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
        self.replace_tasks_in_all_projects(project, changed, &new_overrides, fingerprints_before);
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
            self.replace_tasks_using_secrets(project, names, InitializingDependents::LeaveRunning);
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
    fn replace_tasks_in_all_projects(
        &mut self,
        owner: &ProjectName,
        changed: BTreeSet<String>,
        overriding: &BTreeSet<String>,
        fingerprints_before: BTreeMap<SecretName, u64>,
    ) {
        let causes = &changed | overriding;
        let mut affected = self.secrets_changed_since(fingerprints_before);
        affected.entry(owner.clone()).or_default().extend(changed);
        for (project, names) in &affected {
            self.replace_tasks_after_user_change(project, names, owner, &causes);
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
    ) {
        let is_preview = self.preview_info(project).is_some();
        let services_before: Vec<_> = self
            .services_of(project)
            .map(|service| ServiceBeforeChange::new(service, owner))
            .collect();
        self.replace_tasks_using_secrets(project, changed, InitializingDependents::Restart);

        // Automatic rollbacks are off until the whole cluster runs a release that has them.
        if !self.allows(kinds::FAILED_UPDATES) {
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
            // `origin` says what to undo after a failure.
            service.origin = origin_of_secret_update(to_roll_back, are_own_secrets, is_preview);
            service.rollback_reason = None;
        }
    }

    /// Checks `bytes`, the total size of all secrets, against the cluster's limit.
    pub(in crate::logic::state) fn check_secret_bytes(&self, bytes: usize) -> Result<(), String> {
        let max = self.capacity().secrets_bytes;
        if bytes <= max {
            return Ok(());
        }
        Err(format!(
            "the cluster's secrets would take {bytes} bytes, the most is {max}; remove some with \
             `disco secret rm`"
        ))
    }

    /// Stores a secret, and returns whether its value has changed. If the value is the same, the
    /// secret keeps its time of change and its previous value.
    pub(in crate::logic::state) fn store_secret(
        &mut self,
        key: SecretName,
        record: SecretRecord,
    ) -> bool {
        let secrets = self.secrets.get_or_insert_default();
        if let Some(stored) = secrets.get_mut(&key).filter(|stored| stored.sealed == record.sealed)
        {
            stored.set_by = record.set_by;
            stored.composition = record.composition;
            stored.override_set_ms = record.override_set_ms;
            return false;
        }
        secrets.insert(key, record);
        true
    }

    /// Replaces the tasks of the project's services that use any of the secrets `names`, because a
    /// process reads its secrets only at its start.
    ///
    /// Other services may be configured to restart whenever these do. Such a dependent may be in
    /// its very first start, like a database that is creating its files in an empty volume.
    /// `initializing_dependents` says whether to interrupt it.
    pub(super) fn replace_tasks_using_secrets(
        &mut self,
        project: &ProjectName,
        names: &BTreeSet<String>,
        initializing_dependents: InitializingDependents,
    ) {
        let mut to_replace = Vec::new();
        for service in self.services_of(project) {
            let Some(secret) = service.spec().secrets().find(|name| names.contains(*name)) else {
                continue;
            };
            // A rollout that has not placed any task yet will use the new value anyway.
            let awaits_first_task = service.rollout == Rollout::InProgress
                && !self.tasks_of(&service.name).any(|task| task.version == service.version);
            if !awaits_first_task {
                to_replace.push((service.name.clone(), format!("the secret `{secret}` was set")));
            }
        }
        for (service, reason) in to_replace {
            self.replace_tasks_with(
                &service,
                &reason,
                VersionCause::Secret,
                initializing_dependents,
            );
        }
    }

    pub(crate) fn secret(&self, project: &ProjectName, name: &str) -> Option<&SecretRecord> {
        self.secrets.as_ref()?.get(&SecretName::new(project.clone(), name))
    }

    pub(crate) fn secrets_of(
        &self,
        project: &ProjectName,
    ) -> impl Iterator<Item = (&str, &SecretRecord)> {
        let from = self
            .secrets
            .iter()
            .flat_map(|secrets| secrets.range(SecretName::new(project.clone(), "")..));
        from.take_while(|(key, _)| key.project == *project)
            .map(|(key, record)| (key.name.as_str(), record))
    }

    /// Removes a secret of the project, and returns whether it existed. Refuses while a service
    /// uses it, either directly or as the override of a Compose variable.
    pub(super) fn secret_remove(&mut self, project: &ProjectName, name: &str) -> CommandOutcome {
        let key = SecretName::new(project.clone(), name);

        // Without the override, a variable falls back to the value from its last deploy. Refuse if
        // that would change what a service gets.
        let changes_value = |variable: &VariableUse, secret: &SecretRecord| {
            variable.fingerprint != fingerprint(&secret.sealed)
        };
        let affected_services = self.users_of_variables(project, changes_value).remove(name);
        if let Some(users) = affected_services {
            let reason = format!(
                "{} would get an earlier value in place of the secret `{name}`: take the \
                 variable out of the Compose file first, \
                 or deploy a new value for it",
                Vec::from_iter(users).join(", ")
            );
            return CommandOutcome::refused("taken", reason);
        }
        let users = self.users_of_secrets(project).remove(name).unwrap_or_default();
        if !users.is_empty() {
            let reason = format!(
                "{} still uses the secret `{name}`: remove it from cluster.js first",
                users.join(", ")
            );
            return CommandOutcome::refused("taken", reason);
        }
        let removed = self.secrets.as_mut().and_then(|secrets| secrets.remove(&key));
        self.secrets.take_if(|secrets| secrets.is_empty());
        CommandOutcome::Existed(removed.is_some())
    }

    /// Maps each secret of `project` that overrides a Compose variable to the services that use the
    /// variable. For example, if `web` uses `postgres://app:${PASSWORD}@db`, the result maps
    /// `PASSWORD` to `web`. A use counts only if `is_relevant(variable, overriding_secret)`.
    ///
    /// The services may belong to another project, because a project passes secrets on to those
    /// that it deploys from git.
    pub(crate) fn users_of_variables(
        &self,
        project: &ProjectName,
        is_relevant: impl Fn(&VariableUse, &SecretRecord) -> bool,
    ) -> BTreeMap<String, BTreeSet<String>> {
        let mut users: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();

        let mut cache_by_project = BTreeMap::new();
        // In the example, `containing` is the secret with the URL, and `overriding` is `PASSWORD`.
        for (containing, variable) in self.variable_uses() {
            let using_project = &containing.project;
            let Some((overriding, record)) = self.override_of(using_project, variable) else {
                continue;
            };
            if overriding.project != *project || !is_relevant(variable, record) {
                continue;
            }
            let services_by_secret = cache_by_project
                .entry(using_project)
                .or_insert_with(|| self.users_of_secrets(using_project));
            let Some(services) = services_by_secret.get(containing.name.as_str()) else { continue };
            for service in services {
                // A service of another project keeps its prefix, like `shop/web`. One of `project`
                // is just `web`.
                let full_name = using_project.full_name(service);
                let display_name = project.short_name(&full_name).into_owned();
                users.entry(overriding.name.clone()).or_default().insert(display_name);
            }
        }
        users
    }

    /// Cleans up the secrets of a project that is being removed. Most of them are kept for as long
    /// as the project's volumes have data, because a database opens only with the password that it
    /// was created with.
    ///
    /// `script` is the project's record, which the caller has already taken out of the state. The
    /// project's services must still exist. `is_preview` says that the project is a temporary copy
    /// of an app for one git branch.
    pub(super) fn drop_secrets_of(
        &mut self,
        project: &ProjectName,
        script: &ScriptRecord,
        is_preview: bool,
    ) {
        // Old Disco releases deleted all secrets here. All managers must act alike, so secrets are
        // kept only once the whole cluster runs a release that keeps them (`allows`).
        let keeps_generated_secrets = self.allows(kinds::VARIABLES);
        let keeps_other_secrets = self.allows(kinds::KEPT_SECRETS) && !is_preview;
        // Collect the project's volumes. Each kept secret records them, and is deleted when they
        // are gone.
        let data: BTreeSet<String> = self
            .services_of(project)
            .flat_map(|service| service.spec().stateful_mounts())
            .map(str::to_owned)
            .collect();
        let Some(secrets) = &mut self.secrets else { return };
        secrets.retain(|key, record| {
            if key.project != *project {
                return true;
            }
            record.retained_for_volumes.get_or_insert_default().extend(data.iter().cloned());
            if is_generated(script, &key.name, record) {
                return keeps_generated_secrets;
            }
            // The secrets of `disco run` end with their one-off task.
            let is_temporary = matches!(record.set_by, Some(SecretOrigin::Run(_)));
            keeps_other_secrets && !is_temporary
        });
        self.secrets.take_if(|secrets| secrets.is_empty());

        // Also keep the list of the Compose variables that the project has read, so that a later
        // apply can reuse their values.
        if keeps_other_secrets
            && let Some(variables) = script.deployed().and_then(|version| version.variables.clone())
        {
            self.kept_manifests.get_or_insert_default().insert(project.clone(), variables);
        }
        // If the project has left no data behind, the kept secrets are deleted right away.
        self.drop_secrets_without_data();
    }

    /// Returns the volumes for whose sake a `secret` of the removed `project` is kept. These are
    /// the project's volumes and the others that its services used, including those that exist only
    /// in the trash or in backups.
    pub(crate) fn volumes_needing_retained_secret<'a>(
        &'a self,
        project: &ProjectName,
        secret: &SecretRecord,
    ) -> BTreeSet<&'a str> {
        let Some(used) = &secret.retained_for_volumes else { return BTreeSet::new() };
        let existing = self.volumes().map(|(name, _)| name);
        let trashed =
            self.trashed_volumes().filter(|old| !old.is_expired).map(|old| old.name.as_str());
        let backed_up = self
            .repositories()
            .filter(|(_, repository)| !repository.is_obsolete)
            .map(|(_, repository)| repository.volume_name());
        existing
            .chain(trashed)
            .chain(backed_up)
            .filter(|name| project.owns(name) || used.contains(*name))
            .collect()
    }

    /// Deletes the secrets of removed projects once none of their data is left. Also drops a
    /// removed project's list of Compose variables once it has no secrets, or is deployed again.
    pub(super) fn drop_secrets_without_data(&mut self) {
        let obsolete = self.secrets.iter().flatten().filter(|(key, record)| {
            let is_of_removed_project =
                record.retained_for_volumes.is_some() && self.script_of(&key.project).is_none();
            is_of_removed_project
                && self.volumes_needing_retained_secret(&key.project, record).is_empty()
        });
        for key in obsolete.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.secrets.get_or_insert_default().remove(&key);
            self.secrets.take_if(|secrets| secrets.is_empty());
        }

        let mut variable_lists = self.kept_manifests.take().unwrap_or_default();
        variable_lists.retain(|project, _| {
            let is_deployed_again =
                self.script_of(project).is_some_and(|it| it.deployed().is_some());
            let has_secrets = self.secrets_of(project).next().is_some();
            has_secrets && !is_deployed_again
        });
        self.kept_manifests = (!variable_lists.is_empty()).then_some(variable_lists);
    }

    /// For each secret of the project, the services that use it, either in their newest version or
    /// in one of their tasks. They have their short names, as in the project's `cluster.js`.
    pub(crate) fn users_of_secrets(&self, project: &ProjectName) -> BTreeMap<&str, Vec<String>> {
        let mut users: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        // Some secrets, like a site's password for visitors, are used by the ingress (the cluster's
        // reverse proxy). The ingress reads only each service's newest spec.
        let of_ingress = self.services.values().flat_map(|service| {
            service.spec().secrets_for_visitors().map(move |name| (service, name))
        });
        let of_tasks = self
            .specs_in_use()
            .flat_map(|(service, spec)| spec.secrets().map(move |name| (service, name)));
        for (service, name) in
            of_ingress.chain(of_tasks).filter(|(service, _)| project.owns(&service.name))
        {
            users.entry(name).or_default().insert(&service.name);
        }
        let short_names = |services: BTreeSet<&str>| {
            services.into_iter().map(|name| project.short_name(name).into_owned()).collect()
        };
        let mut users: BTreeMap<&str, Vec<String>> =
            users.into_iter().map(|(name, services)| (name, short_names(services))).collect();

        // The access key of the project's backup bucket is a secret too, unless nodes use a cloud
        // role.
        let bucket =
            self.script_of(project).and_then(|script| script.backups.as_ref()?.bucket.as_ref());
        if let Some(bucket) = bucket
            && !bucket.uses_role()
        {
            users.entry(&bucket.key).or_default().push("cluster.backups()".to_owned());
        }
        users
    }

    /// If the spec refers to a secret that is not set, returns the reason why its tasks cannot
    /// start.
    pub(crate) fn missing_secret(&self, service: &str, spec: &ServiceSpec) -> Option<String> {
        let is_set = |key: &SecretName| {
            self.secrets.as_ref().is_some_and(|secrets| secrets.contains_key(key))
        };
        let mut keys =
            spec.secrets().map(|name| SecretName::new(ProjectName::from_full_name(service), name));
        let key = keys.find(|key| !is_set(key))?;

        let to_generate =
            self.secrets_to_generate(&key.project).find(|(name, _)| **name == key.name);
        let Some((name, length)) = to_generate else { return Some(key.missing()) };
        // The leader will generate this secret, provided that it fits within the size limit.
        match self.check_room_for_secrets(length + ENCRYPTION_OVERHEAD_BYTES) {
            Ok(()) => Some(format!("the secret `{name}` is being generated")),
            Err(limit_message) => Some(limit_message),
        }
    }

    /// Returns the secrets that a node needs in order to run these `tasks`, and to pull the
    /// `images` of upcoming updates in advance.
    pub(crate) fn secrets_for(
        &self,
        tasks: &[TaskOrder],
        images: &[NextImage],
    ) -> impl Iterator<Item = (&SecretName, &SecretRecord)> {
        let of_tasks =
            tasks.iter().filter(|task| task.should_run).flat_map(|task| self.secrets_of_task(task));
        let registry_logins = images.iter().filter_map(|upcoming| {
            let secrets = self.secrets.as_ref()?;
            let project = ProjectName::from_full_name(&self.tasks.get(&upcoming.task)?.service);
            secret::login(secrets, &project, upcoming.image.registry())
        });
        of_tasks.chain(registry_logins)
    }

    /// Returns the secrets that the task's spec refers to, and the login for its image's registry.
    fn secrets_of_task(&self, task: &TaskOrder) -> Vec<(&SecretName, &SecretRecord)> {
        let Some(secrets) = &self.secrets else { return Vec::new() };
        let project = ProjectName::from_full_name(&task.service);
        let container = task.spec.container.as_ref();
        let login = container
            .and_then(|container| secret::login(secrets, &project, container.image.registry()));
        let referenced = task
            .spec
            .secrets()
            .filter_map(|name| secrets.get_key_value(&SecretName::new(project.clone(), name)));
        referenced.chain(login).collect()
    }
}

/// The secrets of `owner` that have begun the service's newest update.
fn secrets_that_started_update<'a>(
    service: &'a ServiceRecord,
    owner: &ProjectName,
) -> &'a [String] {
    match &service.origin {
        Some(UpdateOrigin::Secrets(names)) if owner.owns(&service.name) => names,
        Some(UpdateOrigin::DeploySecrets(names)) if owner.is_first() => names,
        _ => &[],
    }
}
