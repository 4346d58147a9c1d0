//! Which secret overrides a variable inside the secret of a stack
//! (`disco_model::projects::variables`).
//!
//! A version keeps the values with which it was applied. The overrides are laid over them only when
//! a secret is opened. So no rollback brings back a replaced key, and a new one needs no deploy.

use super::secrets::SecretRecord;
use crate::logic::{kinds, seal::derived_key, state::State};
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

impl State {
    /// Returns the secret that overrides this variable. If two secrets do, the newer secret wins.
    pub(crate) fn override_of(
        &self,
        project: &ProjectName,
        used: &VariableUse,
    ) -> Option<(SecretName, &SecretRecord)> {
        let own = self
            .secret(project, &used.name)
            .filter(|record| record.variable_ms > Some(used.replaced_ms))
            .map(|record| (SecretName::new(project.clone(), &used.name), record));
        let of_deploy = used.deploy_secret.as_ref().and_then(|name| {
            Some((
                SecretName::new(ProjectName::FIRST, name),
                self.secret(&ProjectName::FIRST, name)?,
            ))
        });
        of_deploy.into_iter().chain(own).max_by_key(|(_, record)| record.variable_ms)
    }

    /// The secret that `cluster.deploy` passes to the project as this variable.
    pub(crate) fn deploy_secret(&self, project: &ProjectName, variable: &str) -> Option<&String> {
        let (service, _) = self.deploy_of(project)?;
        service.spec().env_secrets.as_ref()?.get(&format!("{APPLY_PREFIX}{variable}"))
    }

    /// A fingerprint of the value that tasks get, and whether overrides have changed that value.
    pub(crate) fn composed_fingerprint(
        &self,
        project: &ProjectName,
        composition: Option<&Composition>,
    ) -> (u64, bool) {
        let Some(Composition { uses, frame }) = composition else { return (0, false) };
        let value = |used: &VariableUse| {
            self.override_of(project, used)
                .map_or(used.fingerprint, |(_, record)| fingerprint(&record.sealed))
        };
        let values: Vec<u64> = uses.iter().map(value).collect();
        let is_overridden =
            uses.iter().zip(&values).any(|(used, value)| used.fingerprint != *value);
        (fingerprint_of(&(frame, values)), is_overridden)
    }

    /// Whether tasks would get another value if a version set this secret.
    pub(crate) fn changes_secret(
        &self,
        project: &ProjectName,
        name: &str,
        new: &StackSecret<ByteVec>,
    ) -> bool {
        let Some(old) = self.secret(project, name) else { return true };
        let (before, was_overridden) =
            self.composed_fingerprint(project, old.composition.as_deref());
        let (after, is_overridden) = self.composed_fingerprint(project, new.composition.as_ref());
        if was_overridden || is_overridden { before != after } else { old.sealed != **new.value }
    }

    /// The variables for which `new` takes the place of a value from `disco secret set`.
    pub(crate) fn ended_overrides(
        &self,
        project: &ProjectName,
        old: &SecretRecord,
        new: &StackSecret<ByteVec>,
    ) -> Vec<String> {
        let was_overridden = |name: &String| {
            old.uses().any(|used| used.name == *name && self.override_of(project, used).is_some())
        };
        let uses = new.composition.iter().flat_map(|composition| &composition.uses);
        uses.filter(|used| self.override_of(project, used).is_none() && was_overridden(&used.name))
            .map(|used| used.name.clone())
            .collect()
    }

    /// Each variable in a secret of any project, with the name of that secret.
    pub(super) fn variable_uses(&self) -> impl Iterator<Item = (&SecretName, &VariableUse)> {
        let secrets = self.secrets.iter().flatten();
        secrets.flat_map(|(key, record)| record.uses().map(move |used| (key, used)))
    }

    /// Whether a variable that this secret could override has its value from elsewhere.
    pub(super) fn would_override(&self, secret: &SecretName) -> bool {
        self.variable_uses().any(|(key, used)| {
            let is_meant = key.project == secret.project && used.name == secret.name
                || secret.project.is_first() && used.deploy_secret.as_ref() == Some(&secret.name);
            is_meant && self.override_of(&key.project, used).is_none_or(|(now, _)| now != *secret)
        })
    }

    pub(super) fn composed_fingerprints(&self) -> BTreeMap<SecretName, u64> {
        let composed =
            self.secrets.iter().flatten().filter(|(_, record)| record.composition.is_some());
        composed
            .map(|(key, record)| {
                (
                    key.clone(),
                    self.composed_fingerprint(&key.project, record.composition.as_deref()).0,
                )
            })
            .collect()
    }

    /// The secrets of each project that differ from an earlier result of `composed_fingerprints`.
    pub(super) fn composed_changes(
        &self,
        before: BTreeMap<SecretName, u64>,
    ) -> BTreeMap<ProjectName, BTreeSet<String>> {
        let now = self.composed_fingerprints();
        let mut changed: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (key, _) in before.into_iter().filter(|(key, old)| now.get(key) != Some(old)) {
            changed.entry(key.project).or_default().insert(key.name);
        }
        changed
    }

    pub(crate) fn stored_variables(
        &self,
        project: &ProjectName,
        secrets_key: Option<&[u8]>,
    ) -> Option<StoredVariables> {
        if !self.allows(kinds::VARIABLES) {
            return None;
        }
        let in_force = self.script_of(project).and_then(|script| script.in_force());
        let manifest = match in_force {
            Some(set) => set.variables.clone(),
            None => self.kept_manifests.as_ref().and_then(|all| all.get(project).cloned()),
        };

        let mut stored = StoredVariables {
            manifest,
            has_version: in_force.is_some(),
            comparison: secrets_key.map(|key| Comparison {
                salt: derived_key(key, &format!("disco variables: {project}")),
                now_ms: self.stamp_ms,
                applied_ms: in_force.map_or(0, |set| set.pushed_ms),
            }),
            ..StoredVariables::default()
        };
        for (name, record) in self.secrets_of(project) {
            if let Some(set_ms) = record.variable_ms {
                stored.by_hand.insert(name.into(), set_ms);
            }
            if record.composition.is_some() {
                stored.composed.insert(name.into());
            }
        }
        Some(stored)
    }
}
