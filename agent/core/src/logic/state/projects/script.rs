//! Validates and applies what a project's script, cluster.js, declares.
//!
//! `disco apply` stores a *version* of the project's files (a `ModuleSet`). The leader then runs
//! the script, and writes the resulting `Declaration` of services and options to the Raft log. This
//! file also stores the script's errors, and the progress of its callbacks, such as `leader()`.

use super::{compose_secrets::SecretChanges, records::no_project};
use crate::logic::{
    levels,
    state::{
        State, apply::CommandOutcome, cluster::restore::UNKNOWN_DIGEST, events::bounded,
        services::failed_updates::ServiceBeforeApply, stop_by_other_login,
        volumes::local_volumes::wanted::DeclaredUploads,
    },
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
        rollback::PriorServices,
        script::{Declaration, ModuleSet, ScriptRecord},
    },
    services::service::{ServiceSpec, service_of_one_off},
};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

/// A declaration that has passed all checks, with what belongs to it.
struct ValidDeclaration {
    declaration: Declaration,
    secrets: SecretChanges,
    /// The version whose script has produced the declaration.
    version: u64,
    /// The digest of the declaration, by which a repetition is recognized.
    digest: u64,
}

/// What has led to a declaration that is being applied.
struct DeclarationCause {
    /// The declaration is for another version than the one that was applied last. Otherwise, the
    /// script of the deployed version has run again.
    is_new_version: bool,
    /// A rollback has just switched to this version.
    is_rollback: bool,
    /// The cluster has chosen this version by itself, because another one has failed.
    is_auto_rollback: bool,
    /// The services that the rollback covers, each with its earlier state. `None` means all.
    rollback_scope: Option<PriorServices>,
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Applies `declaration`, the result of running the script of the project's `version`: creates,
    /// changes and removes its services, and sets its secrets, keys and options. `index` is the
    /// command's position in the Raft log.
    ///
    /// Refuses if the version is no longer the current one, or if the declaration is invalid.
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
        let evaluation = declaration.evaluation.take();
        let plan = declaration.plan.take();
        let digest = digest(&declaration);
        let cause = self.declaration_cause(script);
        let is_first_declaration = script.applied == 0;

        // A new leader runs the script again. If the result is the same, it must not be applied,
        // because that would undo manual changes such as scaling.
        let is_repeat = !cause.is_new_version
            && (script.digest == digest
                || self.is_declaration_digest_unknown(script)
                || self.lacks_option_origins(project));
        if is_repeat {
            self.record_declared_options(project, &declaration.settings);
            if let Some(script) = self.script_mut(project) {
                script.error.clear();
                script.digest = digest;
            }
            if let Some(evaluation) = evaluation {
                self.store_evaluation(project, evaluation);
            }
            return CommandOutcome::Done;
        }

        // Validate the whole declaration before changing anything.
        let modules = ModuleSet {
            permissions: script.permissions(),
            ..script.current().cloned().unwrap_or_default()
        };
        let secrets = if cause.is_new_version {
            self.secret_changes(project, &modules, cause.is_rollback)
        } else {
            SecretChanges::default()
        };
        let is_restored_version = script.is_rollback.is_some();
        let volume_names =
            self.resolve_volume_names(project, &modules, is_restored_version, &declaration);
        declaration.rename_volumes(&volume_names);
        let is_admin_rollback = is_restored_version && script.rollback_permissions.is_none();
        let is_storage_from_admin = script.is_storage_from_admin;
        let keeps_destination = (cause.is_new_version || is_restored_version)
            && self.complete_options(project, &mut declaration, is_restored_version);
        if let Err(reason) = self
            .check_declaration(project, &declaration, &modules, &secrets, is_admin_rollback)
            .and_then(|()| self.check_data_of_declaration(project, &declaration, &modules, &cause))
            .and_then(|()| self.check_resets(project, &declaration, &modules))
        {
            return CommandOutcome::refused("invalid", reason);
        }

        if let Some(script) = self.script_mut(project) {
            script.error.clear();
        }
        match self.with_settings(&declaration.settings) {
            Ok(settings) => {
                self.record_declared_options(project, &declaration.settings);
                self.set_settings(settings);
            }
            Err(reason) => return CommandOutcome::refused("invalid", reason),
        }
        if let Some(evaluation) = evaluation {
            self.store_evaluation(project, evaluation);
        }
        if cause.is_rollback {
            self.record_renames_in_effect(project, &declaration, &secrets, &volume_names);
        }
        if cause.is_new_version {
            self.convert_plain_text(project, &modules, &declaration);
        }
        if cause.is_rollback {
            self.record_rollback(project);
        }
        if let (Some(number), Some(plan)) = (modules.number, plan) {
            self.edit_project_version(project, number, |stored| stored.plan = Some(plan));
        }
        let applied = ValidDeclaration { declaration, secrets, version, digest };
        self.apply_valid_declaration(project, index, &modules, applied, &cause);
        self.record_volume_names(&volume_names);
        // The author of the restored version has not chosen the backup destination that stays.
        if keeps_destination && let Some(script) = self.script_mut(project) {
            script.is_storage_from_admin = is_storage_from_admin;
        }

        let event_text = if is_first_declaration || cause.is_new_version {
            "new modules are in force"
        } else {
            "it declares something else now"
        };
        self.event("script.reloaded", project.name(), event_text);
        self.update_service_health();
        CommandOutcome::Done
    }

    /// Determines whether the next declaration of this `script` comes from a new version, from a
    /// rollback, or from another run of the deployed version.
    fn declaration_cause(&self, script: &ScriptRecord) -> DeclarationCause {
        let is_new_version = script.applied != script.version;
        let is_rollback = is_new_version && script.is_rollback.is_some();
        let is_auto_rollback = script.failed.is_some();
        let mut rollback_scope = if is_rollback { script.rollback_scope.clone() } else { None };
        if is_auto_rollback && let Some(scope) = &mut rollback_scope {
            // Bring back the services that the failed apply has removed, but not those that a user
            // has removed since.
            scope.retain(|name, prior| prior.is_removed || self.services.contains_key(name));
        }
        DeclarationCause { is_new_version, is_rollback, is_auto_rollback, rollback_scope }
    }

    /// Checks that the services which `declaration` deploys find their data. An automatic rollback
    /// is not refused, because the failed services would then wait for it forever.
    fn check_data_of_declaration(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        version: &ModuleSet,
        cause: &DeclarationCause,
    ) -> Result<(), String> {
        if cause.is_auto_rollback {
            return Ok(());
        }
        let mut declaration = Cow::Borrowed(declaration);
        if cause.is_rollback {
            let (scope, secrets) = (cause.rollback_scope.as_ref(), &mut SecretChanges::default());
            self.limit_to_rollback_scope(project, scope, declaration.to_mut(), secrets);
        }
        self.check_finds_data(project, version, cause.is_rollback, &declaration)
    }

    /// Makes the project's services, secrets and keys match a declaration that has passed all
    /// checks. `modules` is the version whose script has produced it, and `index` is the Raft log
    /// index.
    fn apply_valid_declaration(
        &mut self,
        project: &ProjectName,
        index: u64,
        modules: &ModuleSet,
        valid: ValidDeclaration,
        cause: &DeclarationCause,
    ) {
        let ValidDeclaration { mut declaration, mut secrets, version, digest } = valid;
        let images: BTreeMap<String, Digest> =
            declaration.images().map(|(name, digest)| (name.clone(), digest)).collect();

        // Record the backup location and what a later rollback needs, while the old services exist.
        let had_plan = cause.is_new_version && !cause.is_auto_rollback;
        self.record_backup_location_choice(project, &declaration, modules, had_plan);
        if cause.is_new_version {
            self.remember_claims(project, Some(modules));
        }
        let services_before = self.services_before(project);
        if cause.is_rollback {
            self.limit_to_rollback_scope(
                project,
                cause.rollback_scope.as_ref(),
                &mut declaration,
                &mut secrets,
            );
        } else if cause.is_new_version {
            self.record_for_later_rollback(project, &declaration, &secrets);
        }

        // Some services must stay as they are: those that are unsafe to roll back automatically,
        // and those that a partial deploy, like `disco up web`, skips.
        let mut protected = BTreeSet::new();
        if cause.is_auto_rollback {
            protected =
                self.exclude_unsafe_services_from_rollback(project, &mut declaration, &mut secrets);
        }
        let skipped = declaration.untouched.clone().unwrap_or_default();
        protected.extend(skipped.iter().cloned());
        if cause.is_new_version {
            self.record_version_deployed(project, images.clone());
        }
        let removed = self.undeclared_services(project, &declaration, &protected);

        let old_volume_sizes = self.volume_sizes();
        let services_with_merges = self.prepare_declared_volumes(project, &declaration);
        self.remove_services(&removed);
        let mut names = Vec::from_iter(declaration.services.keys().cloned());
        names.retain(|name| !protected.contains(name));
        self.set_services_and_secrets(
            project,
            modules,
            declaration.services,
            secrets,
            &skipped,
            cause,
        );

        self.record_uploads(project, modules, names, &services_before, cause);

        let is_whole =
            cause.is_new_version && !cause.is_rollback && modules.scope().only.is_empty();
        self.forget_mounts(project, is_whole);

        // Forget the earlier specs that a rollback must not restore: those with more permissions
        // than this version has, and those that use volumes which are being merged.
        if let Some(permissions) = modules.permissions {
            self.forbid_rollbacks_beyond_permissions(project, permissions);
        }
        for name in &services_with_merges {
            self.forget_earlier_versions(name);
        }

        self.store_declared_keys(project, index, &declaration.keys);
        if let Some(script) = self.script_mut(project) {
            script.images = if images.is_empty() { None } else { Some(images) };
            script.keys = declaration.keys;
            script.generated_secrets = declaration.generated_secrets;
            script.applied = version;
            script.digest = digest;
        }
        self.replace_resized(&old_volume_sizes);
        if cause.is_new_version {
            self.record_update_origins(project, &services_before, &skipped);
        }
    }

    /// Records which uploads the volumes must have, after `version` has set the services `names`.
    fn record_uploads(
        &mut self,
        project: &ProjectName,
        version: &ModuleSet,
        names: Vec<String>,
        before: &BTreeMap<String, ServiceBeforeApply>,
        cause: &DeclarationCause,
    ) {
        let mut services = Vec::from_iter(names.into_iter().map(|name| {
            let version = self.services.get(&name).map(|service| service.version);
            let is_updated = before.get(&name).map(|before| before.version) != version;
            (name, is_updated)
        }));
        // A script that merely runs again deploys only what it changes.
        services.retain(|(_, is_updated)| cause.is_new_version || *is_updated);
        let selected = version.scope().only;
        services.sort_by_key(|(name, _)| selected.contains(&*project.short_name(name)));

        let covers =
            |name: &str| cause.rollback_scope.as_ref().is_none_or(|it| it.contains_key(name));
        let rollback_covers = cause.is_rollback.then_some(&covers as &dyn Fn(&str) -> bool);
        self.record_declared_uploads(project, &DeclaredUploads { services, rollback_covers });
    }

    /// Before a new version takes effect, records what a later rollback will need: the images that
    /// were updated by hand, the services that the version skips, and those that it changes.
    fn record_for_later_rollback(
        &mut self,
        project: &ProjectName,
        declaration: &Declaration,
        secrets: &SecretChanges,
    ) {
        self.note_updated_images(project);
        self.record_untouched(project, declaration);
        // All managers must compute the same state, so this waits until the whole cluster is
        // upgraded.
        if self.allows(levels::NAMED_CHANGES) {
            self.record_effect(project, declaration, secrets);
        }
    }

    /// Returns the project's services that must be removed because the `declaration` no longer has
    /// them. The services in `protected` are never included.
    fn undeclared_services(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        protected: &BTreeSet<String>,
    ) -> Vec<String> {
        self.services
            .keys()
            .filter(|name| self.is_declared_by(project, name))
            .filter(|name| !protected.contains(*name) && !declaration.services.contains_key(*name))
            .cloned()
            .collect()
    }

    /// Stores the declared backup and build options, and begins to merge volumes whose folders are
    /// now nested. Returns the services that these merges affect.
    ///
    /// For example, `./data/db` may be a volume, and the declaration now mounts `./data` too. Both
    /// mounts must show the same files, so the inner volume's files move into the outer volume.
    fn prepare_declared_volumes(
        &mut self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Vec<String> {
        // Store the options first, because a merge or a service may create a volume right away.
        if let Some(script) = self.script_mut(project) {
            script.backups.clone_from(&declaration.backups);
            script.builds.clone_from(&declaration.builds);
        }
        // Volumes are not merged until the whole cluster is upgraded to a release that can do so.
        if !self.allows(levels::LOCAL_VOLUMES) {
            return Vec::new();
        }
        self.record_plain_names(project, declaration.services.values());
        self.begin_merges(project, declaration)
    }

    /// Creates or updates the declared `services` of `version`, and then stores the `secrets`. In
    /// this order, the tasks of a service whose spec and secret both change are replaced only once.
    /// `skipped` has the services that a partial deploy, like `disco up web`, leaves alone.
    fn set_services_and_secrets(
        &mut self,
        project: &ProjectName,
        version: &ModuleSet,
        services: BTreeMap<String, ServiceSpec>,
        secrets: SecretChanges,
        skipped: &BTreeSet<String>,
        cause: &DeclarationCause,
    ) {
        // `disco restart` is carried out as a deploy too. `restarted` lists the services that it
        // restarts.
        let restarted = self.set_declared_specs(version, services, skipped, cause);
        // A new deploy also starts the services that a user had stopped.
        self.start_deployed_services(project, version, skipped, cause);
        // Let updates that wait for a volume's backup continue, if it is done or will not come.
        self.check_update_backups();
        self.set_compose_secrets(project, secrets);

        // `disco restart` marks the containers so that they keep their files. Storing a changed
        // secret may just have cleared that mark, so set it again. Older releases lack this step.
        if self.allows(levels::SAFE_RESTARTS) {
            for name in &restarted {
                self.keep_containers(name);
            }
        }
    }

    /// Creates, updates or rolls back each of the `services` that is not `skipped`.
    ///
    /// `disco restart` is carried out as a deploy too. For such a `version`, this marks the
    /// containers to keep the files that they have written, as under Docker, and returns the marked
    /// services.
    fn set_declared_specs(
        &mut self,
        version: &ModuleSet,
        services: BTreeMap<String, ServiceSpec>,
        skipped: &BTreeSet<String>,
        cause: &DeclarationCause,
    ) -> Vec<String> {
        let keeps_containers = cause.is_new_version && self.restarts_existing_containers(version);
        let mut restarted = Vec::new();
        let mut changed = Vec::new();
        for (name, mut spec) in services.into_iter().filter(|(name, _)| !skipped.contains(name)) {
            // A user may have scaled the service or changed its image by hand. Decide which of
            // those changes survive this deploy.
            self.reconcile_with_existing_service(&name, &mut spec, cause.is_new_version);
            if self.services.get(&name).is_none_or(|service| *service.spec() != spec) {
                changed.push(name.clone());
            }
            if cause.is_rollback {
                // `rollback_scope` maps each service to its state before the failed deploy, such as
                // whether it was stopped. Restore that state too, if it was saved.
                let earlier_state = cause
                    .rollback_scope
                    .as_ref()
                    .and_then(|by_service| by_service.get(&name).copied());
                self.restore_service_for_rollback(&name, spec, earlier_state.unwrap_or_default());
                continue;
            }
            self.set_spec(name.clone(), spec);
            if cause.is_new_version {
                self.set_rolled_back(&name, false);
            }
            if keeps_containers {
                self.keep_containers(&name);
                restarted.push(name);
            }
        }
        for name in &changed {
            self.request_linked_backups(name);
        }
        restarted
    }

    /// Whether `version` comes from `disco restart`, which restarts the existing containers instead
    /// of replacing them, so that they keep the files that they have written. This is off until the
    /// whole cluster is upgraded to a release that supports it.
    fn restarts_existing_containers(&self, version: &ModuleSet) -> bool {
        self.allows(levels::RESTARTS_WITH_FILES) && version.scope().keeps_containers
    }

    /// Starts the project's stopped services when a new version is deployed, except those that a
    /// partial deploy, like `disco up web`, has `skipped`, and those that another login has
    /// stopped. An automatic rollback starts none.
    fn start_deployed_services(
        &mut self,
        project: &ProjectName,
        version: &ModuleSet,
        skipped: &BTreeSet<String>,
        cause: &DeclarationCause,
    ) {
        // In earlier releases, an automatic rollback did start them. All managers must compute the
        // same state, so that behavior stays until the whole cluster is upgraded.
        let is_cluster_upgraded = self.allows(levels::NAMED_CHANGES);
        let leaves_stopped = cause.is_auto_rollback && is_cluster_upgraded;
        if cause.is_new_version && !leaves_stopped {
            let deployed =
                self.services.keys().filter(|name| project.owns(name) && !skipped.contains(*name));
            let deployed: Vec<String> = deployed.cloned().collect();
            let login = self.script_of(project).and_then(|script| {
                let (requested, login) = script.requested_by.clone()?;
                (requested == script.version).then_some(login)
            });
            let named = version.named_services(project, cause.is_rollback);
            self.start_services_except(&deployed, &|service| {
                stop_by_other_login(service, login.as_deref(), &named).is_some()
            });
        }
    }

    /// Decides which manual changes to the existing service `name` survive when it gets the
    /// declared `spec`. `is_new_version` is false if no user has deployed anything, and the leader
    /// has only run the same script again, for example after an election.
    fn reconcile_with_existing_service(
        &mut self,
        name: &str,
        spec: &mut ServiceSpec,
        is_new_version: bool,
    ) {
        let is_cluster_upgraded = self.allows(levels::VERSIONS);
        let Some(service) = self.services.get_mut(name) else { return };
        // A declaration overrides any number of replicas that a user has set by hand.
        service.manual_replicas = None;
        if !is_new_version {
            // A user may have pulled a newer image since the deploy. Merely running the script
            // again must not undo that.
            keep_image(spec, service.spec());
        } else if is_cluster_upgraded {
            // A new deploy makes the note about why the service was last rolled back obsolete.
            // Earlier releases kept the note, and all managers must compute the same state.
            service.rollback_reason = None;
        }
    }

    /// Writes the declared `keys` to the project's key-value store. A key whose value is unchanged
    /// keeps its version; the others get the Raft log `index` as their version.
    fn store_declared_keys(
        &mut self,
        project: &ProjectName,
        index: u64,
        keys: &BTreeMap<String, String>,
    ) {
        for (key, value) in keys {
            if self.key(project, key).is_none_or(|record| record.value != value.as_bytes()) {
                self.kv_put(project, index, key.clone(), value.clone().into_bytes());
            }
        }
    }

    /// Whether a restore has left the digest of the project's declaration unknown. After a restore,
    /// the next declaration of the same version only records its digest.
    pub(crate) fn is_declaration_digest_unknown(&self, script: &ScriptRecord) -> bool {
        script.digest == UNKNOWN_DIGEST && self.origin.is_some()
    }

    /// Whether the service belongs to the project's declaration, and so is removed when the script
    /// no longer has it. The temporary services of one-off tasks, and those that deploy previews,
    /// do not.
    pub(crate) fn is_declared_by(&self, project: &ProjectName, service: &str) -> bool {
        project.owns(service)
            && service_of_one_off(service).is_none()
            && !self.deploys_preview(service)
    }

    /// Checks the whole declaration of `version`, and its changes to `secrets`, before any of it
    /// takes effect. `is_admin_rollback` says that an administrator is rolling back to this
    /// version, which skips some checks of permissions.
    ///
    /// # Errors
    /// Returns a message for the user about the first limit, permission or rule that is violated.
    pub(crate) fn check_declaration(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        version: &ModuleSet,
        secrets: &SecretChanges,
        is_admin_rollback: bool,
    ) -> Result<(), String> {
        self.check_declaration_size(project, declaration)?;
        self.check_declared_options(project, declaration)?;
        for (name, spec) in &declaration.services {
            self.check_service(project, name, spec)?;
        }
        self.check_replica_limit(project, declaration)?;
        // A bug in earlier releases set up some databases with a wrong password. Refuse a deploy
        // that would give their clients the intended password, and so lock them out.
        self.check_keeps_passwords(project, declaration, version)?;

        // Temporary projects that preview a git branch have reserved names and fewer rights.
        self.check_previews(project, declaration)?;
        // Staging and production must not use each other's host names, host paths or volumes.
        self.check_separation(project, version, &declaration.services)?;
        if let Some(permissions) = version.permissions {
            self.check_permissions(project, declaration, permissions, is_admin_rollback)?;
        }
        if !is_admin_rollback {
            // A client that may not share networks or volumes with other projects would get private
            // ones instead. Refuse that if a service shares one now.
            self.check_keeps_sharing(project, version, declaration)?;
        }

        // Check the start order, public names, ports and volumes across services.
        self.check_services_fit_together(project, declaration, version)?;
        // Check that the declared key-value entries and the secrets are valid, and within the size
        // limits.
        self.check_declared_keys(project, &declaration.keys)?;
        self.check_generated_secrets(project, declaration)?;
        self.check_secret_names(project, declaration, version)?;
        self.check_secrets_fit(project, secrets)
    }

    /// Checks the declaration's size in bytes, and the number of services that the cluster would
    /// have.
    fn check_declaration_size(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Result<(), String> {
        let bytes_max = self.capacity().declaration_bytes;
        let bytes = codec::encode(declaration).len();
        if bytes > bytes_max {
            let advice = self.way_out("move services to another project");
            return Err(format!(
                "the script declares {bytes} bytes, the most is {bytes_max}{advice}"
            ));
        }

        let services_max = self.capacity().services;
        let declared = declaration.services.len();
        let of_other_projects = self.services.keys().filter(|name| !project.owns(name)).count();
        if declared + of_other_projects > services_max {
            let others_clause = if of_other_projects == 0 {
                String::new()
            } else {
                format!(", and other projects have {of_other_projects}")
            };
            let advice = self.way_out("remove services, or start a second cluster");
            return Err(format!(
                "the script declares {declared} services{others_clause}, the most is \
                 {services_max}{advice}"
            ));
        }
        Ok(())
    }

    /// Checks the declared cluster settings, build options and backup options. Only the project
    /// with which the cluster was created, its first project, may configure the whole cluster.
    fn check_declared_options(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Result<(), String> {
        if !project.is_first() && declaration.settings != SettingsChange::default() {
            return Err("options of the cluster belong to its first project".into());
        }
        if !project.is_first() && declaration.builds.is_some() {
            return Err("cluster.builds() belongs to the cluster's first project".into());
        }
        self.check_own_bucket(project, declaration)?;
        if let Some(backups) = &declaration.backups {
            backups.check(self.capacity().volumes)?;
        }
        Ok(())
    }

    /// Checks the rules that involve several services: their start order, public names, ports and
    /// volumes.
    ///
    /// All managers must reach the same result. So a newer rule is guarded by
    /// `self.allows(levels::X)`, which is true once the whole cluster has been upgraded to the
    /// Disco release with the label X.
    fn check_services_fit_together(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        version: &ModuleSet,
    ) -> Result<(), String> {
        // Do not check the dependencies of services that a partial deploy, like `disco up web`,
        // skips. A user may have removed those dependencies on purpose.
        let is_skipped =
            |name: &str| self.allows(levels::NAMED_CHANGES) && declaration.is_untouched(name);
        self.check_dependencies(project, &declaration.services, &is_skipped)?;
        self.check_public(project, &declaration.services)?;
        self.check_ports(project, &declaration.services)?;
        // A service's volumes must move between nodes together. So either all or none of them are
        // on cloud disks, and either all or none are mirrored to a second node.
        self.check_disks(project, declaration)?;
        self.check_mirrors(declaration)?;

        // No user reviews the deploy of a new git commit, so it must not replace a volume by
        // accident.
        let is_new_commit = version.commit.is_some() && version.was_deployed.is_none();
        if is_new_commit {
            self.check_keeps_volumes(project, declaration)?;
        }
        // A version gets its id when it is stored, which a dry run does not do.
        let version_id = version.version;
        let is_dry_run = version_id == 0;
        // Whether a mount like `./data` becomes a volume depends on what is at that path on the
        // user's machine. In a dry run, the client may not have sent that information yet.
        let are_volumes_unknown = is_dry_run && !declaration.missing_files().is_empty();
        // Services that share a volume must be able to run on one node.
        if self.allows(levels::LOCAL_VOLUMES) && !are_volumes_unknown {
            self.check_volumes_are_colocated(project, declaration)?;
        }
        Ok(())
    }

    /// Checks that the `keys` which a script declares are valid, and fit into the key-value store.
    fn check_declared_keys(
        &self,
        project: &ProjectName,
        keys: &BTreeMap<String, String>,
    ) -> Result<(), String> {
        let mut count = self.keys_count();
        let mut bytes = self.kv_bytes;
        for (key, value) in keys {
            if key.is_empty() || key.len() > KEY_BYTES_MAX || key.chars().any(char::is_control) {
                return Err(format!("a key has 1 to {KEY_BYTES_MAX} printable bytes"));
            }
            if value.len() > VALUE_BYTES_MAX {
                return Err(format!(
                    "key `{key}`: a value has at most {VALUE_BYTES_MAX} bytes, this one {}",
                    value.len()
                ));
            }
            if self.key(project, key).is_none() {
                count += 1;
            }
            bytes = bytes - self.kv_size(project, key) + (key.len() + value.len()) as u64;
        }
        if count > KEYS_MAX || bytes > KV_BYTES_MAX as u64 {
            return Err(format!(
                "with the script's keys there would be {count} keys of {bytes} bytes, the most is \
                 {KEYS_MAX} of {KV_BYTES_MAX}"
            ));
        }
        Ok(())
    }

    /// Refuses a declaration whose replicas would exceed the cluster's limit on tasks. Services
    /// that run on every node are not counted, because nodes come and go.
    fn check_replica_limit(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Result<(), String> {
        let other_specs = self
            .services
            .values()
            .filter(|service| !project.owns(&service.name))
            .map(|service| service.spec());
        let count = |spec: &ServiceSpec| spec.replicas.max_count().unwrap_or(0) as usize;
        let replicas = declaration.services.values().chain(other_specs).map(count).sum::<usize>();
        let max = self.capacity().tasks;
        // Earlier releases do not check this, so the limit applies once the whole cluster is
        // upgraded.
        if replicas > max && self.allows(levels::CAPACITY) {
            return Err(format!(
                "the cluster would have {replicas} tasks, the most is {max}; lower `replicas`, or \
                 start a second cluster"
            ));
        }
        Ok(())
    }

    /// Stores the `error` of the last run of the project's script; an empty text clears it. Adds an
    /// event unless the error is already recorded.
    pub(in crate::logic::state) fn store_script_error(
        &mut self,
        project: &ProjectName,
        error: &str,
    ) -> CommandOutcome {
        let error = bounded(error, SCRIPT_ERROR_BYTES_MAX);
        // Once the whole cluster is upgraded, the text lists the errors of all failing hooks.
        let lists_all_hooks = self.allows(levels::HOOK_RECORDS);
        let Some(script) = self.script_mut(project) else { return no_project(project) };
        // The event gets only the first line, which contains the error and its position. The status
        // contains the whole stack, and then the errors of other hooks.
        let first_line = error.lines().next().unwrap_or_default();
        let is_already_listed =
            lists_all_hooks && script.error.lines().any(|recorded| recorded == first_line);
        let is_known = error == script.error || is_already_listed;
        script.error = error.clone();
        if !error.is_empty() && !is_known {
            self.event("script.failed", project.name(), &bounded(first_line, EVENT_TEXT_BYTES_MAX));
        }
        CommandOutcome::Done
    }

    /// Stores the progress of the hooks of the project's script. `changes` maps each hook's name to
    /// its new record, or to `None` to remove the record. Adds an event for a running call that
    /// will never finish.
    pub(super) fn store_hooks(
        &mut self,
        project: &ProjectName,
        changes: BTreeMap<String, Option<HookRecord>>,
    ) -> CommandOutcome {
        for (name, record) in changes {
            let Some(script) = self.script_mut(project) else { return no_project(project) };
            let records = script.hooks.get_or_insert_default();
            let is_removed_or_cut_off = record
                .as_ref()
                .is_none_or(|record| record.result() == Some(&HookResult::Interrupted));
            let previous = match record {
                Some(record) => records.insert(name.clone(), record),
                None => records.remove(&name),
            };
            if records.is_empty() {
                script.hooks = None;
            }
            let was_running = previous.is_some_and(|it| it.result() == Some(&HookResult::Running));
            if was_running && is_removed_or_cut_off {
                let text = format!(
                    "a call of the hook {name} was interrupted by a new version or a change of \
                     leader, and is not retried"
                );
                self.event("script.failed", project.name(), &text);
            }
        }
        CommandOutcome::Done
    }

    /// Records that the script's `leader()` hook has completed in this Raft `term`, so that it is
    /// not called again in that term.
    pub(in crate::logic::state) fn record_leader_hook_done(
        &mut self,
        project: &ProjectName,
        term: u64,
    ) -> CommandOutcome {
        // Once the whole cluster is upgraded, the hook also runs again after each apply.
        let runs_per_apply = self.allows(levels::LEADER_HOOK_PER_APPLY);
        let Some(script) = self.script_mut(project) else { return no_project(project) };
        // If a new version is stored but not applied yet, the call that has completed belongs to
        // the previous version. It must not keep the new version's hook from running.
        let has_pending_version = script.version != script.applied;
        if !(runs_per_apply && has_pending_version) {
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
