//! Removes secrets, either at a user's request or together with their project.
//!
//! A secret named `PASSWORD` *overrides* the variable of that name in a Compose value like
//! `postgres://app:${PASSWORD}@db`, and so can be in use indirectly.

use super::{SecretOrigin, SecretRecord};
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::codec::fingerprint,
    projects::{
        project::ProjectName, script::ScriptRecord, secret::SecretName, variables::VariableUse,
    },
};
use std::collections::BTreeSet;

/// Whether Disco has generated the secret `name`, or the project's script asks it to.
fn is_generated(script: &ScriptRecord, name: &str, record: &SecretRecord) -> bool {
    let is_requested =
        script.generated_secrets.as_ref().is_some_and(|generated| generated.contains_key(name));
    is_requested || record.set_by == Some(SecretOrigin::Generated)
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Removes a secret of the project, and returns whether it existed. Refuses while a service
    /// uses it, either directly or as the override of a Compose variable.
    pub(in crate::logic::state::projects) fn secret_remove(
        &mut self,
        project: &ProjectName,
        name: &str,
    ) -> CommandOutcome {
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

    /// Cleans up the secrets of a project that is being removed. Most of them are kept for as long
    /// as the project's volumes have data, because a database opens only with the password that it
    /// was created with.
    ///
    /// `script` is the project's record, which the caller has already taken out of the state. The
    /// project's services must still exist. `is_preview` says that the project is a temporary copy
    /// of an app for one git branch.
    pub(in crate::logic::state::projects) fn drop_secrets_of(
        &mut self,
        project: &ProjectName,
        script: &ScriptRecord,
        is_preview: bool,
    ) {
        // Old Disco releases deleted all secrets here. All managers must act alike, so secrets are
        // kept only once the whole cluster runs a release that keeps them (`allows`).
        let keeps_generated_secrets = self.allows(levels::VARIABLES);
        let keeps_other_secrets = self.allows(levels::KEPT_SECRETS) && !is_preview;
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

    /// Returns the volumes that still need a `secret` of the removed `project`.
    ///
    /// A database can only be opened with the password that it was created with. So a project's
    /// secrets are kept as long as its data exists, even if only in the trash or in backups. That
    /// covers the project's own volumes, and any others that its services mounted.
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
    pub(in crate::logic::state::projects) fn drop_secrets_without_data(&mut self) {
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
}
