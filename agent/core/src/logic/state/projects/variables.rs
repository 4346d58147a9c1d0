//! Lets secrets override the variables in Compose files.
//!
//! A value like `postgres://app:${PASSWORD}@db` is stored encrypted, with a `Composition` that says
//! where its variables are. If a user then runs `disco secret set PASSWORD`, the new secret
//! `PASSWORD` *overrides* the variable inside that URL.
//!
//! Overrides are inserted only when a value is decrypted. So a new password needs no deploy, and a
//! rollback of the project does not bring back an old one. An override ends when a later deploy
//! explicitly replaces the variable's value.

use super::secrets::SecretRecord;
use crate::logic::{levels, seal::derived_key, state::State};
use disco_model::{
    base::codec::{fingerprint, fingerprint_of},
    projects::{
        deploy::APPLY_PREFIX,
        project::ProjectName,
        secret::SecretName,
        variables::{Comparison, Composition, StoredVariables, VariableUse},
        version::StackSecret,
    },
};
use minicbor::bytes::ByteVec;
use std::collections::{BTreeMap, BTreeSet};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the secret that overrides this Compose `variable` in `project`, if any.
    ///
    /// There are two candidates. One is the project's own secret with the variable's name. The
    /// other exists only in a project that is deployed from git: `cluster.deploy()` can take a
    /// variable's value from a secret. If both exist, the one that a user has set last wins.
    pub(crate) fn override_of(
        &self,
        project: &ProjectName,
        variable: &VariableUse,
    ) -> Option<(SecretName, &SecretRecord)> {
        // The project's secret counts only if no apply has replaced the variable since it was set.
        let is_newer = |record: &&SecretRecord| {
            record.override_set_ms.is_some_and(|set_ms| set_ms > variable.replaced_ms)
        };
        let of_project = self
            .secret(project, &variable.name)
            .filter(is_newer)
            .map(|record| (SecretName::new(project.clone(), &variable.name), record));
        // `cluster.deploy()` is called in the cluster's default project, so the secret that it
        // names is stored there. The check of the time above does not apply to this candidate.
        let of_deploy = variable.deploy_secret.as_ref().and_then(|name| {
            let record = self.secret(&ProjectName::FIRST, name)?;
            Some((SecretName::new(ProjectName::FIRST, name), record))
        });
        let candidates = [of_deploy, of_project].into_iter().flatten();
        candidates.max_by_key(|(_, record)| record.override_set_ms)
    }

    /// Returns `(fingerprint, is_overridden)` for a secret with Compose variables. The fingerprint
    /// is a hash of the value that tasks get. `is_overridden` says whether an override has changed
    /// that value.
    ///
    /// A secret without variables has no `composition`, and yields `(0, false)`.
    pub(crate) fn effective_fingerprint(
        &self,
        project: &ProjectName,
        composition: Option<&Composition>,
    ) -> (u64, bool) {
        // `frame` is a hash of the text around the variables.
        let Some(Composition { uses: variables, frame }) = composition else {
            return (0, false);
        };
        let mut value_fingerprints: Vec<u64> = Vec::with_capacity(variables.len());
        let mut is_overridden = false;
        for variable in variables {
            let effective = match self.override_of(project, variable) {
                Some((_, overriding)) => fingerprint(&overriding.sealed),
                None => variable.fingerprint,
            };
            is_overridden |= effective != variable.fingerprint;
            value_fingerprints.push(effective);
        }
        (fingerprint_of(&(frame, value_fingerprints)), is_overridden)
    }

    /// Whether tasks would get another value if a version set the secret `name` to `new`. A change
    /// of a Compose variable has no effect while a user's secret overrides that variable.
    pub(crate) fn changes_secret(
        &self,
        project: &ProjectName,
        name: &str,
        new: &StackSecret<ByteVec>,
    ) -> bool {
        let Some(old) = self.secret(project, name) else { return true };
        let (before, was_overridden) =
            self.effective_fingerprint(project, old.composition.as_deref());
        let (after, is_overridden) = self.effective_fingerprint(project, new.composition.as_ref());
        if was_overridden || is_overridden { before != after } else { old.sealed != **new.value }
    }

    /// Each variable in a secret of any project, with the name of that secret.
    pub(super) fn variable_uses(&self) -> impl Iterator<Item = (&SecretName, &VariableUse)> {
        let secrets = self.secrets.iter().flatten();
        secrets.flat_map(|(key, record)| record.variable_uses().map(move |used| (key, used)))
    }

    /// Whether setting `secret` would begin to override a Compose variable.
    ///
    /// For example, this is true for the secret `PASSWORD` if a stored value contains
    /// `${PASSWORD}`, and that variable does not get its value from this secret yet.
    pub(super) fn would_override(&self, secret: &SecretName) -> bool {
        for (containing_secret, variable) in self.variable_uses() {
            let project = &containing_secret.project;
            // Normally, a secret overrides the variable of the same name in the same project.
            let has_same_name = *project == secret.project && variable.name == secret.name;
            // A project that is deployed from git can also get a variable from a secret of the
            // cluster's default project. `deploy_secret` names that secret.
            let is_in_default_project = secret.project.is_first();
            let is_passed_by_deploy =
                is_in_default_project && variable.deploy_secret.as_ref() == Some(&secret.name);
            if !has_same_name && !is_passed_by_deploy {
                continue;
            }
            let current_override = self.override_of(project, variable).map(|(name, _)| name);
            if current_override.as_ref() != Some(secret) {
                return true;
            }
        }
        false
    }

    /// Returns a fingerprint of the effective value of each secret that contains Compose variables.
    /// Comparing them before and after a change shows which secrets an override has affected.
    pub(super) fn effective_fingerprints(&self) -> BTreeMap<SecretName, u64> {
        let composed =
            self.secrets.iter().flatten().filter(|(_, record)| record.composition.is_some());
        composed
            .map(|(key, record)| {
                let (effective, _) =
                    self.effective_fingerprint(&key.project, record.composition.as_deref());
                (key.clone(), effective)
            })
            .collect()
    }

    /// The secrets of each project that differ from an earlier result of `effective_fingerprints`.
    pub(super) fn secrets_changed_since(
        &self,
        before: BTreeMap<SecretName, u64>,
    ) -> BTreeMap<ProjectName, BTreeSet<String>> {
        let current = self.effective_fingerprints();
        let mut changed: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (key, _) in before.into_iter().filter(|(key, old)| current.get(key) != Some(old)) {
            changed.entry(key.project).or_default().insert(key.name);
        }
        changed
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// The secret that `cluster.deploy` passes to the project as this variable.
    pub(crate) fn deploy_secret(&self, project: &ProjectName, variable: &str) -> Option<&String> {
        let (service, _) = self.deploy_service_of(project)?;
        service.spec().env_secrets.as_ref()?.get(&format!("{APPLY_PREFIX}{variable}"))
    }

    /// Returns the Compose variables whose overrides end if a deploy replaces the stored value
    /// `old` with the incoming value `new`.
    ///
    /// Suppose that a user runs `disco secret set PASSWORD` on Monday, and on Tuesday a deploy
    /// explicitly replaces that variable. Monday's secret overrides it in `old`, but not in `new`,
    /// so the result has `PASSWORD`.
    pub(crate) fn ended_overrides(
        &self,
        project: &ProjectName,
        old: &SecretRecord,
        new: &StackSecret<ByteVec>,
    ) -> Vec<String> {
        // Each use of a variable records when a deploy last replaced it. `override_of` ignores a
        // secret that was set before then, so it can give different answers for `old` and `new`.
        let is_overridden = |variable: &VariableUse| self.override_of(project, variable).is_some();
        let was_overridden = |name: &String| {
            old.variable_uses().any(|variable| variable.name == *name && is_overridden(variable))
        };
        let Some(composition) = &new.composition else { return Vec::new() };
        let mut ended = Vec::new();
        for variable in &composition.uses {
            if !is_overridden(variable) && was_overridden(&variable.name) {
                ended.push(variable.name.clone());
            }
        }
        ended
    }

    /// Returns what the `disco` client needs in order to compare a user's local Compose variables
    /// with the deployed ones, without revealing any value. Returns `None` until the whole cluster
    /// is upgraded to support this.
    ///
    /// `secrets_key` is the cluster's key for encrypting secrets. Without it, the result lacks the
    /// salt that is needed to compare values.
    pub(crate) fn stored_variables(
        &self,
        project: &ProjectName,
        secrets_key: Option<&[u8]>,
    ) -> Option<StoredVariables> {
        if !self.allows(levels::VARIABLES) {
            return None;
        }
        // Each deploy stores a version of the project. Get the one that is running, if any.
        let running_version = self.script_of(project).and_then(|record| record.deployed());
        // The manifest lists the variables that the Compose files have read.
        let manifest = match running_version {
            Some(version) => version.variables.clone(),
            // The project may have been removed. Its manifest is then kept while it has secrets.
            None => {
                self.kept_manifests.as_ref().and_then(|by_project| by_project.get(project).cloned())
            }
        };
        let comparison = secrets_key.map(|key| Comparison {
            // The client hashes its local values with this salt, to see which of them differ.
            salt: derived_key(key, &format!("disco variables: {project}")),
            // From these two times, the client can tell how long ago the deploy was, and so whether
            // a local value is newer.
            now_ms: self.stamp_ms,
            // `pushed_ms` is when `disco apply` stored the version.
            applied_ms: running_version.map_or(0, |version| version.pushed_ms),
        });

        let mut stored = StoredVariables {
            manifest,
            has_version: running_version.is_some(),
            comparison,
            has_secrets_in_all_fields: self.allows(levels::SECRETS_IN_ALL_FIELDS).then_some(true),
            ..StoredVariables::default()
        };
        for (name, record) in self.secrets_of(project) {
            // List the secrets that a user has set with `disco secret set`, each with that time.
            if let Some(set_ms) = record.override_set_ms {
                stored.by_hand.insert(name.into(), set_ms);
            }
            // List the secrets whose values contain variables.
            if record.composition.is_some() {
                stored.composed.insert(name.into());
            }
        }
        Some(stored)
    }
}
