//! Applies what a project's script declares, and stores the error of its last run.

use super::{compose_secrets::SecretChanges, records::no_project};
use crate::logic::{
    kinds,
    state::{State, apply::CommandOutcome, cluster::restore::UNKNOWN_DIGEST, events::bounded},
};
use disco_model::{
    base::{
        codec,
        digest::Digest,
        limits::{
            EVENT_TEXT_BYTES_MAX, KEY_BYTES_MAX, KEYS_MAX, KV_BYTES_MAX, SCRIPT_ERROR_BYTES_MAX,
            VALUE_BYTES_MAX,
        },
    },
    cluster::settings::SettingsChange,
    projects::{
        hook::{HookRecord, HookResult},
        project::ProjectName,
        script::{Declaration, ModuleSet, ScriptRecord},
    },
    services::service::{ServiceSpec, single_of},
};
use std::collections::BTreeMap;

impl State {
    /// Applies what a project's script declares. Other projects do not change.
    pub(in crate::logic::state) fn declare(
        &mut self,
        project: &ProjectName,
        index: u64,
        version: u64,
        mut declaration: Declaration,
    ) -> CommandOutcome {
        let Some(script) = self.script_of(project) else {
            return CommandOutcome::refused("stale", format!("project `{project}` was removed"));
        };
        if version != script.version {
            return CommandOutcome::refused(
                "stale",
                format!("the modules in force are version {}", script.version),
            );
        }

        // Determine whether this is a new version, a rollback, or a repeat of the last declaration.
        let evaluation = declaration.evaluation.take();
        let digest = digest(&declaration);
        let first = script.applied == 0;
        let new_modules = script.applied != version;
        let repeated = !new_modules && (script.digest == digest || self.has_lost_digest(script));
        let set = ModuleSet {
            permissions: script.permissions(),
            ..script.current().cloned().unwrap_or_default()
        };
        let is_undo = script.failed.is_some();
        let mut secrets = if new_modules {
            self.secret_changes(project, &set, script.is_return.is_some())
        } else {
            SecretChanges::default()
        };
        let is_return = new_modules && script.is_return.is_some();
        let mut return_scope = if is_return { script.return_scope.clone() } else { None };
        if is_undo && let Some(scope) = &mut return_scope {
            // What a person has removed since the apply stays away.
            scope.retain(|name, prior| prior.is_removed || self.services.contains_key(name));
        }

        // Validate the whole declaration before changing anything.
        let is_admins_return = script.is_return.is_some() && script.return_permissions.is_none();
        if !repeated
            && let Err(why) =
                self.check_declaration(project, &declaration, &set, &secrets, is_admins_return)
        {
            return CommandOutcome::refused("invalid", why);
        }

        if let Some(script) = self.script_mut(project) {
            script.error.clear();
            if repeated {
                script.digest = digest;
            }
        }
        if !repeated
            && let Err(why) = self
                .with_settings(&declaration.settings)
                .map(|settings| self.set_settings(settings))
        {
            return CommandOutcome::refused("invalid", why);
        }
        if let Some(evaluation) = evaluation {
            self.store_evaluation(project, evaluation);
        }
        if repeated {
            return CommandOutcome::Done;
        }

        // Record what a later rollback needs, and decide which services stay unchanged.
        let images: BTreeMap<String, Digest> =
            declaration.images().map(|(name, digest)| (name.clone(), digest)).collect();
        let images = (!images.is_empty()).then_some(images);
        self.record_place(project, &declaration, &set, new_modules && !is_undo);
        if new_modules {
            self.remember_claims(project, Some(&set));
        }
        let before = self.services_before(project);
        if is_return {
            self.narrow_return(project, return_scope.as_ref(), &mut declaration, &mut secrets);
        } else if new_modules {
            self.note_updated_images(project);
            self.record_untouched(project, &declaration);
            if self.allows(kinds::NAMED_CHANGES) {
                self.record_effect(project, &declaration, &secrets);
            }
        }
        let mut stay = if is_undo {
            self.limit_undo(project, &mut declaration, &mut secrets)
        } else {
            Default::default()
        };
        let untouched = declaration.untouched.clone().unwrap_or_default();
        stay.extend(untouched.iter().cloned());
        if new_modules {
            self.record_in_force(project, images.clone().unwrap_or_default());
        }

        let own = self
            .services
            .keys()
            .filter(|name| self.is_declared_by(project, name) && !stay.contains(*name));
        let removed: Vec<String> =
            own.filter(|name| !declaration.services.contains_key(*name)).cloned().collect();
        // New volumes need their options, and some are made right now.
        let sizes = self.volume_sizes();
        if let Some(script) = self.script_mut(project) {
            script.backups.clone_from(&declaration.backups);
            script.builds.clone_from(&declaration.builds);
        }
        let merged = if self.allows(kinds::LOCAL_VOLUMES) {
            self.begin_merges(project, &declaration)
        } else {
            Vec::new()
        };
        self.remove_services(&removed);

        // Create or update the declared services.
        let has_versions = self.allows(kinds::VERSIONS);
        let keeps_containers =
            new_modules && self.allows(kinds::RESTARTS_WITH_FILES) && set.scope().keeps_containers;
        let mut restarted = Vec::new();
        for (name, mut spec) in
            declaration.services.into_iter().filter(|(name, _)| !untouched.contains(name))
        {
            // A declaration overrides any number of replicas that a user has set by hand.
            if let Some(service) = self.services.get_mut(&name) {
                service.replicas_by_hand = None;
                if !new_modules {
                    keep_image(&mut spec, service.spec());
                } else if has_versions {
                    // What the service went back to is declared now, or a new version follows.
                    service.went_back = None;
                }
            }
            if is_return {
                let prior = return_scope.as_ref().and_then(|scope| scope.get(&name).copied());
                self.return_service(&name, spec, prior.unwrap_or_default());
            } else {
                self.set_spec(name.clone(), spec);
                if keeps_containers {
                    self.keep_containers(&name);
                    restarted.push(name);
                }
            }
        }

        // An apply starts stopped services, but an automatic rollback does not.
        if new_modules && !(is_undo && self.allows(kinds::NAMED_CHANGES)) {
            let concerned = self
                .services
                .keys()
                .filter(|name| project.owns(name) && !untouched.contains(*name));
            self.start_services(&concerned.cloned().collect::<Vec<_>>());
        }

        self.check_update_backups();
        self.set_stack_secrets(project, secrets);
        if self.allows(kinds::SAFE_RESTARTS) {
            // A changed secret has just given its services another version.
            restarted.iter().for_each(|name| self.keep_containers(name));
        }
        if let Some(permissions) = set.permissions {
            self.forget_versions_beyond(project, permissions);
        }
        merged.iter().for_each(|name| self.forget_earlier_versions(name));

        for (key, value) in &declaration.keys {
            if self.key(project, key).is_none_or(|record| record.value != value.as_bytes()) {
                self.kv_put(project, index, key.clone(), value.clone().into_bytes());
            }
        }
        if let Some(script) = self.script_mut(project) {
            script.images = images;
            script.keys = declaration.keys;
            script.generated_secrets = declaration.generated_secrets;
            (script.applied, script.digest) = (version, digest);
        }
        self.replace_resized(&sizes);
        if new_modules {
            self.note_origins(project, &before, &untouched);
        }
        self.event(
            "script.reloaded",
            project.name(),
            if first || new_modules {
                "new modules are in force"
            } else {
                "it declares something else now"
            },
        );
        self.update_service_health();
        CommandOutcome::Done
    }

    /// Whether a restore has left the digest of the project's declaration unknown. After a restore,
    /// the next declaration of the same version only records its digest.
    pub(crate) fn has_lost_digest(&self, script: &ScriptRecord) -> bool {
        script.digest == UNKNOWN_DIGEST && self.origin.is_some()
    }

    /// Whether the service ends when the project's script no longer has it.
    pub(crate) fn is_declared_by(&self, project: &ProjectName, service: &str) -> bool {
        project.owns(service) && single_of(service).is_none() && !self.deploys_preview(service)
    }

    /// Checks the whole declaration of the version `set` before any part of it changes the state.
    /// `disco plan` makes the same call. `is_admins_return`: an administrator rolls back to this
    /// version.
    pub(crate) fn check_declaration(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        set: &ModuleSet,
        secrets: &SecretChanges,
        is_admins_return: bool,
    ) -> Result<(), String> {
        let services_max = self.capacity().services;
        let declaration_bytes_max = self.capacity().declaration_bytes;
        let bytes = codec::encode(declaration).len();
        if bytes > declaration_bytes_max {
            return Err(format!(
                "the script declares {bytes} bytes, the most is {declaration_bytes_max}{}",
                self.way_out("move services to another project")
            ));
        }
        let others = self.services.keys().filter(|name| !project.owns(name)).count();
        if declaration.services.len() + others > services_max {
            let beside = if others == 0 {
                String::new()
            } else {
                format!(", and other projects have {others}")
            };
            return Err(format!(
                "the script declares {} services{beside}, the most is {services_max}{}",
                declaration.services.len(),
                self.way_out("remove services, or start a second cluster")
            ));
        }

        if !project.is_first() && declaration.settings != SettingsChange::default() {
            return Err("options of the cluster belong to its first project".into());
        }
        if !project.is_first() && declaration.builds.is_some() {
            return Err("cluster.builds() belongs to the cluster's first project".into());
        }

        self.check_own_bucket(project, declaration)?;
        declaration
            .backups
            .iter()
            .try_for_each(|backups| backups.check(self.capacity().volumes))?;
        for (name, spec) in &declaration.services {
            self.check_service(project, name, spec)?;
        }
        self.check_copies(project, declaration)?;
        self.check_keeps_passwords(project, declaration, set)?;
        self.check_previews(project, declaration)?;
        self.check_separation(project, set, &declaration.services)?;
        set.permissions.into_iter().try_for_each(|permissions| {
            self.check_permissions(project, declaration, permissions, is_admins_return)
        })?;
        if !is_admins_return {
            self.check_keeps_sharing(project, set, declaration)?;
        }

        // A service that stays as it is may wait for one that `disco down` has removed.
        let is_exempt = |name: &str| self.allows(kinds::NAMED_CHANGES) && declaration.leaves(name);
        self.check_after(project, &declaration.services, &is_exempt)?;
        self.check_public(project, &declaration.services)?;
        self.check_ports(project, &declaration.services)?;
        self.check_disks(project, declaration)?;
        self.check_mirrors(declaration)?;
        if set.commit.is_some() && set.was_in_force.is_none() {
            self.check_keeps_volumes(project, declaration)?;
        }
        // Which paths are volumes is known only when `disco` has named all files, which it has not
        // in its first request for a plan.
        if self.allows(kinds::LOCAL_VOLUMES)
            && (set.version != 0 || declaration.missing_files().is_empty())
        {
            self.check_together(project, declaration)?;
        }

        // Check the limits of the key-value store.
        let mut count = self.keys_count();
        let mut bytes = self.kv_bytes;
        for (key, value) in &declaration.keys {
            if key.is_empty() || key.len() > KEY_BYTES_MAX || key.chars().any(char::is_control) {
                return Err(format!("a key has 1 to {KEY_BYTES_MAX} printable bytes"));
            }
            if value.len() > VALUE_BYTES_MAX {
                return Err(format!(
                    "key `{key}`: a value has at most {VALUE_BYTES_MAX} bytes, this one {}",
                    value.len()
                ));
            }
            count += usize::from(self.key(project, key).is_none());
            bytes = bytes - self.kv_size(project, key) + (key.len() + value.len()) as u64;
        }
        if count > KEYS_MAX || bytes > KV_BYTES_MAX as u64 {
            return Err(format!(
                "with the script's keys there would be {count} keys of {bytes} bytes, the most is \
                 {KEYS_MAX} of {KV_BYTES_MAX}"
            ));
        }

        self.check_generated_secrets(project, declaration)?;
        self.check_secrets_fit(project, secrets)
    }

    /// Refuses a declaration whose replicas would exceed the cluster's limit on tasks. Services
    /// that run on every node are not counted, because nodes come and go.
    fn check_copies(&self, project: &ProjectName, declaration: &Declaration) -> Result<(), String> {
        let others = self
            .services
            .values()
            .filter(|service| !project.owns(&service.name))
            .map(|service| service.spec());
        let count = |spec: &ServiceSpec| spec.replicas.most().unwrap_or(0) as usize;
        let copies = declaration.services.values().chain(others).map(count).sum::<usize>();
        let max = self.capacity().tasks;
        if copies > max && self.allows(kinds::CAPACITY) {
            return Err(format!(
                "the cluster would have {copies} tasks, the most is {max}; lower `replicas`, or \
                 start a second cluster"
            ));
        }
        Ok(())
    }

    pub(in crate::logic::state) fn script_error(
        &mut self,
        project: &ProjectName,
        error: &str,
    ) -> CommandOutcome {
        let error = bounded(error, SCRIPT_ERROR_BYTES_MAX);
        let lists_all = self.allows(kinds::HOOK_RECORDS);
        let Some(script) = self.script_mut(project) else { return no_project(project) };
        // The event gets only the first line, which contains the error and its position. The status
        // contains the whole stack, and then the errors of other hooks.
        let line = error.lines().next().unwrap_or_default();
        let is_known =
            error == script.error || lists_all && script.error.lines().any(|known| known == line);
        script.error = error.clone();
        if !error.is_empty() && !is_known {
            self.event("script.failed", project.name(), &bounded(line, EVENT_TEXT_BYTES_MAX));
        }
        CommandOutcome::Done
    }

    pub(super) fn store_hooks(
        &mut self,
        project: &ProjectName,
        changes: BTreeMap<String, Option<HookRecord>>,
    ) -> CommandOutcome {
        for (name, record) in changes {
            let Some(script) = self.script_mut(project) else { return no_project(project) };
            let records = script.hooks.get_or_insert_default();
            let has_no_end =
                record.as_ref().is_none_or(|record| record.result() == Some(&HookResult::CutOff));
            let before = match record {
                Some(record) => records.insert(name.clone(), record),
                None => records.remove(&name),
            };
            if records.is_empty() {
                script.hooks = None;
            }
            if has_no_end && before.is_some_and(|it| it.result() == Some(&HookResult::Running)) {
                let text = format!(
                    "a call of the hook {name} was interrupted by a new version or a change of \
                     leader, and is not retried"
                );
                self.event("script.failed", project.name(), &text);
            }
        }
        CommandOutcome::Done
    }

    pub(in crate::logic::state) fn script_led(
        &mut self,
        project: &ProjectName,
        term: u64,
    ) -> CommandOutcome {
        let is_new = self.allows(kinds::LEADER_HOOK_PER_APPLY);
        let Some(script) = self.script_mut(project) else { return no_project(project) };
        // Ignore the command if new modules have arrived and their `configure` has not been applied
        // yet. The command then comes from the `leader()` hook of the previous modules.
        if !is_new || script.version == script.applied {
            script.led_term = script.led_term.max(term);
        }
        CommandOutcome::Done
    }
}

/// Keeps a service's image when unchanged modules declare the service again. `disco service update`
/// may have chosen a newer image since the modules were applied.
fn keep_image(spec: &mut ServiceSpec, running: &ServiceSpec) {
    if let (Some(new), Some(running)) = (&mut spec.container, &running.container)
        && new.image.name == running.image.name
    {
        new.image = running.image.clone();
    }
}

/// FNV-1a over the encoding: equal declarations have equal digests.
pub fn digest(declaration: &Declaration) -> u64 {
    codec::fingerprint(&codec::encode(declaration))
}
