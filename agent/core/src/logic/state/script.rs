//! Stores a project's script: the versions of its JavaScript modules, what these modules declare, and the error of the last run.

use super::{State, apply::Outcome, events::bounded, projects::no_project, restore::UNKNOWN_DIGEST, services};
use crate::logic::kinds;
use disco_model::{
    codec,
    digest::Digest,
    limits::{
        DECLARATION_BYTES_MAX, EVENT_TEXT_BYTES_MAX, KEY_BYTES_MAX, KEYS_MAX, KV_BYTES_MAX, MODULE_SETS_KEPT, SCRIPT_ERROR_BYTES_MAX,
        SCRIPT_MODULES_MAX, SCRIPT_SOURCE_BYTES_MAX, SERVICES_MAX, VALUE_BYTES_MAX,
    },
    project::Project,
    script::{Declaration, ModuleSet},
    service::{ServiceSpec, single_of},
    settings::SettingsChange,
};
use std::collections::BTreeMap;

/// The entry module of a project's script.
pub const ENTRY: &str = "cluster.js";
const PATH_BYTES_MAX: usize = 256;

pub(crate) const NO_EARLIER_MODULES: &str = "there are no earlier modules to go back to";

impl State {
    pub(super) fn modules_put(&mut self, project: &Project, index: u64, files: BTreeMap<String, String>) -> Outcome {
        if let Err((code, why)) = check_modules(&files) {
            return Outcome::refused(code, why);
        }
        if let Err(refused) = self.open_project(project) {
            return refused;
        }
        let pushed_ms = self.stamp_ms;
        self.adopt_rules_of_kind_8(project);
        let Some(script) = self.script_mut(project) else { return no_project(project) };
        // If the modules are identical to the newest version, replace that version instead of adding one, so that a rollback still leads to
        // different modules. The modules are nevertheless applied again, which undoes changes that users made by hand.
        let is_same = script.sets.back().is_some_and(|set| set.files == files && set.version == script.version);
        if is_same {
            script.sets.pop_back();
        }
        script.sets.push_back(ModuleSet { version: index, pushed_ms, files });
        if script.sets.len() > MODULE_SETS_KEPT {
            script.sets.pop_front();
        }
        script.version = index;
        // The error came from the previous modules, so clear it.
        script.error.clear();
        if !is_same {
            self.call_leader_again(project);
        }
        Outcome::Done
    }

    /// See `ScriptRecord::local_volumes`.
    fn adopt_rules_of_kind_8(&mut self, project: &Project) {
        if self.allows(kinds::LOCAL_VOLUMES)
            && let Some(script) = self.script_mut(project)
        {
            script.local_volumes.get_or_insert_default();
        }
    }

    /// Makes the script's `leader()` hook run once for the newly activated modules, even if the leader stays the same.
    fn call_leader_again(&mut self, project: &Project) {
        // Earlier releases (before kind 7) call the hook only after an election.
        let calls_again = self.allows(kinds::LEADER_HOOK_PER_APPLY);
        if let Some(script) = self.script_mut(project).filter(|_| calls_again) {
            script.led_term = 0;
        }
    }

    pub(super) fn modules_rollback(&mut self, project: &Project) -> Outcome {
        let Some(script) = self.script_mut(project) else { return no_project(project) };
        match script.before().map(|set| set.version) {
            Some(before) => {
                script.version = before;
                script.error.clear();
                self.call_leader_again(project);
                self.adopt_rules_of_kind_8(project);
                Outcome::Done
            }
            None => Outcome::refused("not_found", NO_EARLIER_MODULES.into()),
        }
    }

    /// Applies what a project's script declares. Other projects do not change.
    pub(super) fn declare(&mut self, project: &Project, index: u64, version: u64, declaration: Declaration) -> Outcome {
        let Some(script) = self.script_of(project) else {
            return Outcome::refused("stale", format!("project `{project}` was removed"));
        };
        if version != script.version {
            return Outcome::refused("stale", format!("the modules in force are version {}", script.version));
        }
        let digest = digest(&declaration);
        let (first, new_modules) = (script.applied == 0, script.applied != version);
        let repeated = !new_modules && (script.digest == digest || (script.digest == UNKNOWN_DIGEST && self.origin.is_some()));
        if !repeated && let Err(why) = self.check_declaration(project, &declaration) {
            return Outcome::refused("invalid", why);
        }
        if let Some(script) = self.script_mut(project) {
            script.error.clear();
            if repeated {
                script.digest = digest;
            }
        }
        if repeated {
            return Outcome::Done;
        }
        if let Err(why) = self.with_settings(&declaration.settings).map(|settings| self.set_settings(settings)) {
            return Outcome::refused("invalid", why);
        }
        let images: BTreeMap<String, Digest> = declaration.images().map(|(name, digest)| (name.clone(), digest)).collect();
        let images = (!images.is_empty()).then_some(images);
        let own = self.services.keys().filter(|name| project.owns(name) && single_of(name).is_none());
        let removed: Vec<String> = own.filter(|name| !declaration.services.contains_key(*name)).cloned().collect();
        // New volumes need their options, and some are made right now.
        let sizes = self.volume_sizes();
        self.script_mut(project).into_iter().for_each(|script| script.backups.clone_from(&declaration.backups));
        let merged = if self.allows(kinds::LOCAL_VOLUMES) { self.begin_merges(project, &declaration) } else { Vec::new() };
        self.remove_services(&removed);
        for (name, mut spec) in declaration.services {
            // A declaration overrides any number of copies that a user has set by hand.
            if let Some(service) = self.services.get_mut(&name) {
                service.replicas_by_hand = None;
                if !new_modules {
                    keep_image(&mut spec, service.spec());
                }
            }
            self.set_spec(name, spec);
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
            (script.applied, script.digest) = (version, digest);
        }
        self.replace_resized(&sizes);
        self.event(
            "script.reloaded",
            project.name(),
            if first || new_modules { "new modules are in force" } else { "it declares something else now" },
        );
        self.update_service_health();
        Outcome::Done
    }

    /// Checks the whole declaration before any part of it changes the state.
    fn check_declaration(&self, project: &Project, declaration: &Declaration) -> Result<(), String> {
        let bytes = codec::encode(declaration).len();
        if bytes > DECLARATION_BYTES_MAX {
            return Err(format!("the script declares {bytes} bytes, the most is {DECLARATION_BYTES_MAX}"));
        }
        let others = self.services.keys().filter(|name| !project.owns(name)).count();
        if declaration.services.len() + others > SERVICES_MAX {
            let beside = if others == 0 { String::new() } else { format!(", and other projects have {others}") };
            return Err(format!("the script declares {} services{beside}, the most is {SERVICES_MAX}", declaration.services.len()));
        }
        if !project.is_first() && declaration.settings != SettingsChange::default() {
            return Err("options of the cluster belong to its first project".into());
        }
        declaration.backups.iter().try_for_each(|backups| backups.check())?;
        for (name, spec) in &declaration.services {
            services::check_service(project, name, spec)?;
        }
        self.check_after(project, &declaration.services)?;
        self.check_public(project, &declaration.services)?;
        self.check_disks(project, declaration)?;
        if self.allows(kinds::LOCAL_VOLUMES) {
            self.check_together(project, declaration)?;
        }
        let (mut count, mut bytes) = (self.keys_count(), self.kv_bytes);
        for (key, value) in &declaration.keys {
            if key.is_empty() || key.len() > KEY_BYTES_MAX || key.chars().any(char::is_control) {
                return Err(format!("a key has 1 to {KEY_BYTES_MAX} printable bytes"));
            }
            if value.len() > VALUE_BYTES_MAX {
                return Err(format!("key `{key}`: a value has at most {VALUE_BYTES_MAX} bytes, this one {}", value.len()));
            }
            count += usize::from(self.key(project, key).is_none());
            bytes = bytes - self.kv_size(project, key) + (key.len() + value.len()) as u64;
        }
        if count > KEYS_MAX || bytes > KV_BYTES_MAX as u64 {
            return Err(format!(
                "with the script's keys there would be {count} keys of {bytes} bytes, the most is {KEYS_MAX} of {KV_BYTES_MAX}"
            ));
        }
        Ok(())
    }

    pub(super) fn script_error(&mut self, project: &Project, error: &str) -> Outcome {
        let error = bounded(error, SCRIPT_ERROR_BYTES_MAX);
        let Some(script) = self.script_mut(project) else { return no_project(project) };
        if error != script.error {
            script.error = error.clone();
            if !error.is_empty() {
                // The event gets only the first line, which contains the error and its position. The status contains the whole stack.
                let line = error.lines().next().unwrap_or_default();
                self.event("script.failed", project.name(), &bounded(line, EVENT_TEXT_BYTES_MAX));
            }
        }
        Outcome::Done
    }

    pub(super) fn script_led(&mut self, project: &Project, term: u64) -> Outcome {
        let is_new = self.allows(kinds::LEADER_HOOK_PER_APPLY);
        let Some(script) = self.script_mut(project) else { return no_project(project) };
        // Ignore the command if new modules have arrived and their `configure` has not been applied yet. The command then comes from the
        // `leader()` hook of the previous modules.
        if !is_new || script.version == script.applied {
            script.led_term = script.led_term.max(term);
        }
        Outcome::Done
    }
}

/// Keeps a service's image when unchanged modules declare the service again. `disco service update` may have chosen a newer image since the
/// modules were applied.
fn keep_image(spec: &mut ServiceSpec, running: &ServiceSpec) {
    if let (Some(new), Some(running)) = (&mut spec.container, &running.container)
        && new.image.name == running.image.name
    {
        new.image = running.image.clone();
    }
}

/// # Errors
/// The code and text of a refusal: the entry module is missing, there are too many modules, they are too large, or a path is invalid.
pub(crate) fn check_modules(files: &BTreeMap<String, String>) -> Result<(), (&'static str, String)> {
    if !files.contains_key(ENTRY) {
        return Err(("invalid", format!("the modules lack `{ENTRY}`, which a cluster's script begins with")));
    }
    if files.len() > SCRIPT_MODULES_MAX {
        return Err(("limit", format!("{} modules, the most is {SCRIPT_MODULES_MAX}", files.len())));
    }
    if let Some(path) = files.keys().find(|p| p.is_empty() || p.len() > PATH_BYTES_MAX || p.chars().any(char::is_control)) {
        return Err(("invalid", format!("a module's path has 1 to {PATH_BYTES_MAX} printable bytes, `{}` has not", bounded(path, 64))));
    }
    let bytes: usize = files.iter().map(|(path, source)| path.len() + source.len()).sum();
    if bytes > SCRIPT_SOURCE_BYTES_MAX {
        return Err(("limit", format!("the modules take {bytes} bytes, the most is {SCRIPT_SOURCE_BYTES_MAX}")));
    }
    Ok(())
}

/// FNV-1a over the encoding: equal declarations have equal digests.
pub fn digest(declaration: &Declaration) -> u64 {
    codec::fingerprint(&codec::encode(declaration))
}
