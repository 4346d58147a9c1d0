//! Stores the projects' secrets. Their values are encrypted ("sealed"), and only managers have the
//! key. When a value changes, the tasks that use it are replaced.
//!
//! A secret from a Compose file may contain variables, like `postgres://app:${PASSWORD}@db`. If a
//! user then sets a secret named `PASSWORD`, it *overrides* that variable.

mod former_values;
mod removal;
mod updates;
mod usage;

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded, services::migrations::SecretMigration},
};
use disco_model::{
    base::limits::NAME_BYTES_MAX,
    projects::{
        project::ProjectName,
        script::Declaration,
        secret,
        secret::{SecretName, is_secret_name},
        variables::{Composition, VariableUse},
    },
    services::service_record::Rollout,
};
use minicbor::{Decode, Encode, bytes::ByteVec};
use std::collections::{BTreeMap, BTreeSet};
use updates::secrets_that_started_update;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct SecretRecord {
    #[cbor(n(0), with = "minicbor::bytes")]
    pub sealed: Vec<u8>,
    #[n(1)]
    pub changed_ms: u64,
    /// `None`: it was set before feature level 8.
    #[n(2)]
    pub set_by: Option<SecretOrigin>,
    /// What a person has replaced with this value (feature level 9). It has no `previous` itself.
    #[n(3)]
    pub previous: Option<Box<SecretRecord>>,
    /// Where the variables of its stack are in it (feature level 10).
    #[n(4)]
    pub composition: Option<Box<Composition>>,
    /// When a user last set it (feature level 10). Only a secret with this time can override the
    /// Compose variable of its name.
    #[n(5)]
    pub override_set_ms: Option<u64>,
    /// Set when its project is removed: the volumes and host paths of its services (feature level
    /// 10).
    #[n(6)]
    pub retained_for_volumes: Option<BTreeSet<String>>,
    /// What deploys have replaced with this value, for the devices that run earlier versions. A value
    /// that a user sets has none, and so reaches all versions (feature level 15).
    #[n(7)]
    pub former: Option<former_values::FormerValues>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum SecretOrigin {
    /// `disco secret set`.
    #[n(0)]
    User,
    #[n(1)]
    Stack(#[n(0)] String),
    /// It ends with the service of `disco run` that has this name (feature level 9).
    #[n(2)]
    Run(#[n(0)] String),
    /// The leader has generated the value (feature level 9).
    #[n(3)]
    Generated,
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

/// Frozen: replaying the log can call these methods.
impl State {
    /// Stores the encrypted `values` as secrets of the project, for `disco secret set`, and
    /// replaces the tasks that would now get another value. Equal values encrypt to the same bytes,
    /// so an unchanged value is recognized.
    pub(super) fn set_user_secrets(
        &mut self,
        project: &ProjectName,
        values: BTreeMap<String, ByteVec>,
        migration: SecretMigration,
    ) -> CommandOutcome {
        if let Err(refused) =
            self.check_secrets(project, &values).and_then(|()| self.ensure_project_exists(project))
        {
            return refused;
        }
        // Hash the current value of each secret that contains variables, to see afterwards which of
        // them an override has changed.
        let fingerprints_before = self.effective_fingerprints();
        // A time stamp that is later than that of any earlier override.
        let override_ms = self.next_override_ms();
        let names: Vec<String> = values.keys().cloned().collect();
        let mut changed = BTreeSet::new();
        let mut new_overrides = BTreeSet::new();
        for (name, encrypted) in values {
            let key = SecretName::new(project.clone(), &name);
            let mut record = self.record_for_set_secret(&key, encrypted.into());
            // True if a stored value contains a variable of this name, which this secret does not
            // override yet.
            let begins_override = self.would_override(&key);
            if begins_override {
                new_overrides.insert(name.clone());
                // If the override breaks a service, a rollback ends it by restoring
                // `record.previous`. A new secret has no previous record, so save a copy now, while
                // it does not override anything yet.
                self.make_override_reversible(&key, &mut record);
            }
            // Only a secret with `override_set_ms` overrides variables. Set it even if no Compose
            // file uses the variable yet. The cluster's internal secrets never get it.
            if self.may_override_variables(&key) {
                record.override_set_ms = Some(override_ms);
            }
            let has_changed = self.store_secret(key, record);
            if has_changed {
                changed.insert(name);
            }
        }
        // Other projects can be affected too, because `cluster.deploy()` passes secrets on to them.
        self.replace_tasks_in_all_projects(
            project,
            changed,
            &new_overrides,
            fingerprints_before,
            migration,
        );
        if migration == SecretMigration::Skip {
            self.release_waiting_values(project, &names);
        }
        CommandOutcome::Done
    }

    /// Whether the secret `key` may override Compose variables. The cluster's internal secrets
    /// never do. All managers must compute the same state, so no secret does until the whole
    /// cluster is upgraded to a release that has overrides.
    fn may_override_variables(&self, key: &SecretName) -> bool {
        let is_user_secret = self.is_reversible_user_secret(key);
        is_user_secret && self.allows(levels::VARIABLES)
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
        // All managers must store the same record, so `set_by` stays unset until the whole cluster
        // is upgraded to a release that knows it.
        if self.allows(levels::VERSIONS) {
            record.set_by = Some(SecretOrigin::User);
        }
        // Save the old value, so that it can be restored if tasks fail with the new one. The
        // cluster's internal secrets are never restored.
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
        !is_internal && self.allows(levels::FAILED_UPDATES)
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
        values: &BTreeMap<String, ByteVec>,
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
        let mut bytes: usize = values.values().map(|value| value.len()).sum();
        for (key, record) in self.secrets.iter().flatten() {
            let is_replaced = key.project == *project && values.contains_key(&key.name);
            if !is_replaced {
                count += 1;
                bytes += record.sealed.len();
            }
        }

        // Earlier releases also limit the number of secrets and the size of each. All managers must
        // agree, so these limits apply until the whole cluster is upgraded.
        let has_legacy_limits = !self.allows(levels::CAPACITY);
        if has_legacy_limits {
            let value_bytes_max = self.capacity().secret_bytes;
            let total_bytes_max = self.capacity().secrets_bytes;
            let has_oversized_value = values
                .values()
                .any(|value| value.len() > value_bytes_max + ENCRYPTION_OVERHEAD_BYTES);
            if has_oversized_value || bytes > total_bytes_max || count > LEGACY_SECRETS_MAX {
                let reason = format!(
                    "a cluster keeps at most {LEGACY_SECRETS_MAX} secrets of {total_bytes_max} \
                     bytes together, and each has at most {value_bytes_max}"
                );
                return Err(CommandOutcome::refused("limit", reason));
            }
        }
        self.check_total_secret_bytes(bytes)
            .map_err(|reason| CommandOutcome::refused("limit", reason))
    }

    /// Whether a client may set a secret with this name. Besides valid names, this allows those of
    /// the cluster's internal secrets: the key for backups and, once the cluster is upgraded, the
    /// others.
    fn may_set_secret_name(&self, project: &ProjectName, name: &str) -> bool {
        if is_secret_name(name) {
            return true;
        }
        let key = SecretName::new(project.clone(), name);
        key.is_backup_key() || (key.is_reserved() && self.allows(levels::SCRIPT_PROVIDER))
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
        self.check_total_secret_bytes(stored.sum::<usize>() + bytes)
    }

    /// Checks `bytes`, the total size of all secrets, against the cluster's limit.
    pub(in crate::logic::state) fn check_total_secret_bytes(
        &self,
        bytes: usize,
    ) -> Result<(), String> {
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
            stored.former = record.former;
            return false;
        }
        secrets.insert(key, record);
        true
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
}
