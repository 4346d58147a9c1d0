//! Stores the versions of a project, for `disco apply`, its `--rollback`, and `disco history`.
//!
//! A *version* (a `ModuleSet`) holds the project's script files, secrets and image digests. Its
//! field `version` is an internal id, a Raft log index; users see its `number`, like 1, 2, 3.
//! The *current* version in the project's record (`ScriptRecord`) is the one that should run. It
//! counts as deployed once the leader has run its script and the result has been applied.

use super::{
    evaluations::evaluations_bytes,
    plan_base::stale_plan,
    records::no_project,
    returns::last_working_version,
    version_diff::{changed_files, differences},
};
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{
        codec,
        digest::Digest,
        limits::{IMAGE_NAME_BYTES_MAX, NAME_BYTES_MAX, VERSIONS_BYTES_KEPT, VERSIONS_KEPT},
    },
    projects::{
        permissions::Permissions,
        project::ProjectName,
        rollback::Rollback,
        script::{ModuleSet, ScriptRecord},
        version::{ProjectVersion, VersionStatus, VersionView},
    },
    refusal::RefusalReason,
    services::image::full_name,
};
use std::collections::BTreeMap;

/// The entry module of a project's script.
pub const ENTRY: &str = "cluster.js";
const PATH_BYTES_MAX: usize = 256;
/// How many versions the releases 69c97c8 and f15b0fb3 keep.
const LEGACY_VERSIONS_KEPT: usize = 5;

/// Frozen: replaying the log can call these methods.
impl State {
    pub(in crate::logic::state) fn store_version_from_files(
        &mut self,
        project: &ProjectName,
        index: u64,
        files: BTreeMap<String, String>,
    ) -> CommandOutcome {
        self.store_version(project, index, ProjectVersion { files, ..ProjectVersion::default() })
    }

    /// Stores `version` as the project's current version, and creates the project if necessary. The
    /// log `index` identifies the version. No service changes yet: the leader runs the script, and
    /// then proposes what it declares.
    pub(super) fn store_version(
        &mut self,
        project: &ProjectName,
        index: u64,
        version: ProjectVersion,
    ) -> CommandOutcome {
        if let Err(refused) = self.check_version(project, &version) {
            return refused;
        }
        // Refuse a deploy by hand to a preview, a temporary project that runs one git branch.
        let is_manual = version.commit.is_none();
        let message_ending = "and can only be deployed from that branch: use another name";
        if is_manual && let Err(reason) = self.check_is_no_preview(project, message_ending) {
            return CommandOutcome::refused("in_use", reason);
        }
        self.ensure_project_exists(project).expect("`check_version` has found room for it");
        // From now on, keep mounted project folders like `./data` in volumes. A project from an old
        // Disco release switches only at a deploy, because an upgrade must change no service.
        self.enable_volumes_for_local_paths(project);

        let stored = self.version_to_store(index, version);
        // Versions get numbers only once the whole cluster is upgraded to a release that knows
        // them.
        let uses_numbers = self.allows(levels::VERSIONS);
        let Some(script) = self.script_mut(project) else { return no_project(project) };
        let differs_from_current = if uses_numbers {
            add_numbered_version(script, stored)
        } else {
            add_legacy_version(script, stored)
        };
        make_current(script, index);

        // Each version caches its script's output (its "evaluation"). Drop old outputs if they take
        // too much space.
        self.prune_evaluations();
        if differs_from_current {
            if is_manual {
                // If the project is deployed from git, keep this version until the next commit.
                self.record_manual_apply(project);
            }
            // A script can define a callback `leader()`, which runs after each election. Let it run
            // once for the new version too.
            self.rearm_leader_hook(project);
        }
        CommandOutcome::Done
    }

    /// Converts the `version` that arrived at this log `index` into the form in which it is stored.
    fn version_to_store(&self, index: u64, version: ProjectVersion) -> ModuleSet {
        let ProjectVersion {
            files,
            secrets,
            images,
            permissions,
            commit,
            author,
            subject,
            sources,
            variables,
            evaluation,
            // This only serves `check_version`, to detect an outdated plan.
            base: _,
        } = version;
        ModuleSet {
            version: index,
            pushed_ms: self.stamp_ms,
            // Identifies the Disco release that makes this apply.
            feature_level: self.feature_level_of_new_versions(),
            files,
            secrets,
            images,
            permissions,
            commit,
            author,
            subject,
            sources,
            variables,
            evaluation,
            ..ModuleSet::default()
        }
    }

    /// See `ModuleSet::feature_level`.
    pub(crate) fn feature_level_of_new_versions(&self) -> Option<u32> {
        self.allows(levels::FAILED_UPDATES).then(|| self.feature_level())
    }

    /// Checks a new version of the project as far as that is possible without running its script.
    /// `disco plan` makes the same call.
    ///
    /// # Errors
    /// Returns a refusal if the version's plan is outdated, if it is malformed or exceeds a limit,
    /// or if its commit is no longer the one to deploy.
    pub(crate) fn check_version(
        &self,
        project: &ProjectName,
        version: &ProjectVersion,
    ) -> Result<(), CommandOutcome> {
        // `base` is a fingerprint of the project at the time when the user previewed this apply.
        let has_changed_since_plan =
            version.base.is_some_and(|base| base != self.plan_base(project));
        if has_changed_since_plan {
            return Err(stale_plan(project));
        }
        self.check_version_files(version)?;
        let secret_bytes =
            version.secrets.iter().flatten().map(|(_, secret)| secret.value.len()).sum();
        self.check_total_secret_bytes(secret_bytes)
            .map_err(|reason| CommandOutcome::refused("limit", reason))?;
        self.check_version_images(project, version)?;
        if let Some(commit) = &version.commit {
            self.check_commit(project, commit)?;
        }
        self.check_project_limit(project)
    }

    /// Checks the files of a `version` that a client has sent, before it is stored. There must be a
    /// cluster.js, and the number, paths and total size of the files must be within the limits. The
    /// error messages call these files "modules".
    fn check_version_files(&self, version: &ProjectVersion) -> Result<(), CommandOutcome> {
        let files = &version.files;
        let limits = self.capacity();
        if !files.contains_key(ENTRY) {
            let reason =
                format!("the modules lack `{ENTRY}`, which a cluster's script begins with");
            return Err(CommandOutcome::refused("invalid", reason));
        }
        // `way_out` formats this hint so that it can be appended to an error message.
        let advice = self.way_out("move a part to another project");
        if files.len() > limits.modules {
            let reason = format!("{} modules, the most is {}{advice}", files.len(), limits.modules);
            return Err(CommandOutcome::refused("limit", reason));
        }
        let is_invalid_path = |path: &&String| {
            path.is_empty() || path.len() > PATH_BYTES_MAX || path.chars().any(char::is_control)
        };
        if let Some(path) = files.keys().find(is_invalid_path) {
            let path = bounded(path, 64);
            let reason = format!(
                "a module's path has 1 to {PATH_BYTES_MAX} printable bytes, `{path}` has not"
            );
            return Err(CommandOutcome::refused("invalid", reason));
        }
        let file_bytes: usize = files.iter().map(|(path, source)| path.len() + source.len()).sum();
        // The list of Compose variables is stored with the files, so it counts toward the limit.
        let bytes = file_bytes + version.variables.as_ref().map_or(0, String::len);
        if bytes > limits.source_bytes {
            let reason = format!(
                "the modules take {bytes} bytes, the most is {}{advice}",
                limits.source_bytes
            );
            return Err(CommandOutcome::refused("limit", reason));
        }
        Ok(())
    }

    /// Checks that the version's list of images is within the limits, and is still up to date. The
    /// client has taken the images' digests from a dry run, the *plan*, just before this deploy.
    fn check_version_images(
        &self,
        project: &ProjectName,
        version: &ProjectVersion,
    ) -> Result<(), CommandOutcome> {
        let Some(images) = &version.images else { return Ok(()) };
        let max = self.capacity().services;
        if images.len() > max || images.keys().any(|name| name.len() > IMAGE_NAME_BYTES_MAX) {
            let reason = format!(
                "a version has at most {max} images, with names of {IMAGE_NAME_BYTES_MAX} bytes"
            );
            return Err(CommandOutcome::refused("limit", reason));
        }

        // Refuse if an image was pushed to the cluster again since the plan. The managers keep an
        // image only while its name or a stored version refers to it, so the planned one may be
        // gone.
        let Some(pushed_images) = &self.images else { return Ok(()) };
        for (name, planned_digest) in images {
            let Some(pushed) = pushed_images.get(&full_name(name)) else { continue };
            if pushed.digest == *planned_digest {
                continue;
            }
            // Newer clients send `base`, a hash of the project at the time of their plan. They get
            // an error code on which they can plan again by themselves. Others get a message for
            // the user.
            let can_client_retry = version.base.is_some();
            if can_client_retry {
                return Err(stale_plan(project));
            }
            let name = bounded(name, NAME_BYTES_MAX);
            let reason = format!(
                "the image {name} was pushed again since the plan was made; run `disco apply` again"
            );
            return Err(CommandOutcome::refused("stale", reason));
        }
        Ok(())
    }

    /// Lets the project use volumes for the paths beside its cluster.js, like `./data`, once the
    /// whole cluster is upgraded to a release that can. This waits for an apply or a rollback, so
    /// that an upgrade alone changes no service.
    fn enable_volumes_for_local_paths(&mut self, project: &ProjectName) {
        if self.allows(levels::LOCAL_VOLUMES)
            && let Some(script) = self.script_mut(project)
        {
            script.local_volumes.get_or_insert_default();
        }
    }

    /// Makes the script's `leader()` hook run once for the newly activated modules, even if the
    /// leader stays the same.
    fn rearm_leader_hook(&mut self, project: &ProjectName) {
        // Earlier releases (before feature level 7) call the hook only after an election.
        let calls_again = self.allows(levels::LEADER_HOOK_PER_APPLY);
        if calls_again && let Some(script) = self.script_mut(project) {
            script.led_term = 0;
        }
    }

    /// Returns the stored version that a rollback restores: the one with this `number`, or else the
    /// last one that differs from the current version and has not failed.
    ///
    /// # Errors
    /// The project or such a version does not exist.
    pub(crate) fn rollback_target(
        &self,
        project: &ProjectName,
        number: Option<u32>,
    ) -> Result<&ModuleSet, CommandOutcome> {
        let script = self.script_of(project).ok_or_else(|| no_project(project))?;
        match number {
            Some(version) => script
                .with_number(version)
                .ok_or_else(|| CommandOutcome::because(RefusalReason::NoVersion { version })),
            None => self.default_rollback_target(script).ok_or_else(|| {
                let reason = match script.previous_version() {
                    None => "there are no earlier modules to go back to",
                    Some(_) => {
                        "every earlier version has failed or is the same as the current one; list \
                         them with `disco history`, and choose one with `disco apply --rollback \
                         NUMBER`"
                    }
                };
                CommandOutcome::refused("not_found", reason.into())
            }),
        }
    }

    /// Rolls the project back at a user's request, to the version `number` or else to the last
    /// working one. `permissions` limits the restored version if a deploy certificate asks. A
    /// project that deploys from git is pinned, so that the next commit does not undo the rollback.
    pub(in crate::logic::state) fn roll_back_for_user(
        &mut self,
        project: &ProjectName,
        index: u64,
        number: Option<u32>,
        permissions: Option<Permissions>,
    ) -> CommandOutcome {
        let was_auto_rolled_back =
            self.script_of(project).is_some_and(|script| script.failed.is_some());
        let outcome = self.switch_to_earlier_version(project, number, permissions);
        if outcome != CommandOutcome::Done {
            return outcome;
        }
        // The user may have chosen the version that an automatic rollback has already restored.
        // That rollback may have skipped some services, so give the version the new log `index` as
        // its id, which makes the leader apply it again.
        if was_auto_rolled_back
            && let Some(script) = self.script_mut(project)
            && script.applied == script.version
        {
            for restored in
                script.versions.iter_mut().filter(|stored| stored.version == script.applied)
            {
                restored.version = index;
            }
            script.version = index;
        }
        self.pin_after_rollback(project);
        outcome
    }

    /// Makes an earlier stored version the project's current one: the version `number`, or else the
    /// last working one. Records which services the rollback covers, and the `permissions` that
    /// limit it. The services change only when the leader has run that version's script.
    pub(in crate::logic::state) fn switch_to_earlier_version(
        &mut self,
        project: &ProjectName,
        number: Option<u32>,
        permissions: Option<Permissions>,
    ) -> CommandOutcome {
        let (version, scope) = match self.rollback_target(project, number) {
            Ok(set) => (set.version, self.rollback_scope(project, set.number)),
            Err(refused) => return refused,
        };
        // Version numbers and the rollback flag are stored only once the whole cluster is upgraded.
        let is_cluster_upgraded = self.allows(levels::VERSIONS);
        let Some(script) = self.script_mut(project) else { return no_project(project) };
        if is_cluster_upgraded {
            number_legacy_versions(script);
        }
        script.version = version;
        script.is_rollback = if is_cluster_upgraded { Some(true) } else { None };
        script.rollback_permissions = permissions;
        script.failed = None;
        script.rollback_scope = scope;
        script.error.clear();
        self.rearm_leader_hook(project);
        self.enable_volumes_for_local_paths(project);
        CommandOutcome::Done
    }

    /// Records the rollback to the project's current version. Call it just before that version
    /// takes effect.
    pub(super) fn record_rollback(&mut self, project: &ProjectName) {
        let Some(script) = self.script_of(project) else { return };
        let Some(number) = script.current().and_then(|current| current.number) else { return };
        if !self.allows(levels::DEPLOY_RECORDS) {
            return;
        }
        let request = script.requested_by.as_ref().filter(|(id, _)| *id == script.version);
        let rollback = Rollback {
            at_ms: self.stamp_ms,
            from: script.deployed_number,
            author: request.map(|(_, name)| name.clone()),
            is_automatic: script.failed.is_some(),
        };
        self.edit_project_version(project, number, |version| {
            let rollbacks = version.rollbacks.get_or_insert_default();
            rollbacks.drain(..(rollbacks.len() + 1).saturating_sub(VERSIONS_KEPT));
            rollbacks.push(rollback);
        });
    }

    /// Marks the project's current version as deployed, and stores the `images` that its services
    /// use.
    pub(super) fn record_version_deployed(
        &mut self,
        project: &ProjectName,
        images: BTreeMap<String, Digest>,
    ) {
        let Some(script) = self.script_mut(project) else { return };
        // Skip a version without a number. An earlier release has stored it, and did not record
        // `was_deployed` or `images`.
        let is_current =
            |stored: &&mut ModuleSet| stored.version == script.version && stored.number.is_some();
        if let Some(current) = script.versions.iter_mut().find(is_current) {
            current.was_deployed = Some(true);
            current.images = Some(images);
            script.deployed_number = current.number;
        }
    }

    /// Removes deleted pushed images from the stored versions, so that the plan of a rollback can
    /// warn about them.
    pub(in crate::logic::state) fn forget_images_of_versions(
        &mut self,
        is_gone: impl Fn(&str) -> bool,
    ) {
        let images = self
            .scripts_mut()
            .flat_map(|script| &mut script.versions)
            .flat_map(|set| &mut set.images);
        images.for_each(|images| images.retain(|name, _| !is_gone(&full_name(name))));
    }

    /// The name and digest of each image that a stored version of a project names.
    pub(in crate::logic::state) fn images_of_versions(
        &self,
    ) -> impl Iterator<Item = (&String, &Digest)> {
        let sets = self
            .projects()
            .filter_map(|project| self.script_of(project))
            .flat_map(|script| &script.versions);
        sets.flat_map(|set| set.images.iter().flatten())
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Describes the project's stored versions for `disco history`.
    pub(crate) fn history(&self, project: &ProjectName) -> Vec<VersionView> {
        let Some(script) = self.script_of(project) else { return Vec::new() };
        script
            .numbered()
            .map(|(number, version)| self.describe_stored_version(project, script, number, version))
            .collect()
    }

    /// Describes one stored `version` for `disco history`: its status, and which files, images and
    /// secrets it has changed. `number` is the version number that users see.
    fn describe_stored_version(
        &self,
        project: &ProjectName,
        script: &ScriptRecord,
        number: u32,
        version: &ModuleSet,
    ) -> VersionView {
        let current_id = script.version;
        let is_current = version.version == current_id;
        let status = self.stored_version_status(project, script, number, version);

        // The changes are listed relative to another version. Normally that is the version to which
        // `disco apply --rollback` would go back from this one.
        let rollback_target = self.number_restored_by_rollback_of(script, version);
        let predecessor = version.previous;
        let compared_number = match rollback_target {
            Some(other) if other != number => Some(other),
            // There is no target or, after an automatic rollback, it is `version` itself.
            _ => predecessor,
        };
        let [files, images, secrets] =
            match compared_number.and_then(|number| script.with_number(number)) {
                Some(old) => differences(project, old, version),
                None => Default::default(),
            };

        let mut failure = version.failure.clone();
        if failure.is_none() && is_current && status == VersionStatus::Failed {
            failure = Some(script.error.clone());
        }
        let mut failed_tasks = version.failed_tasks.clone().unwrap_or_default();
        for service in self.services_of(project) {
            // A crashing task shows long before its update is given up.
            if self.version_being_rolled_out(service) == Some(number)
                && let Some(task) = self.failing_task(&service.name)
            {
                failed_tasks.entry(service.name.clone()).or_insert(task);
            }
        }
        VersionView {
            number,
            applied_ms: version.pushed_ms,
            status,
            is_current,
            previous: rollback_target,
            files,
            images,
            secrets,
            commit: version.commit.clone(),
            author: version.author.clone(),
            subject: version.subject.clone(),
            failure,
            plan: version.plan.clone(),
            failed_tasks: failed_tasks.into_values().collect(),
            rollbacks: version.rollbacks.clone().unwrap_or_default(),
        }
    }

    /// Returns the number of the version to which a rollback of `version` leads. `script` is the
    /// project's record with all its stored versions.
    ///
    /// For the current version, this is what `disco apply --rollback` would choose, which skips
    /// failed and identical versions. Otherwise, or if there is no such choice, it is the version's
    /// direct predecessor.
    fn number_restored_by_rollback_of(
        &self,
        script: &ScriptRecord,
        version: &ModuleSet,
    ) -> Option<u32> {
        let is_current = version.version == script.version;
        let chosen = if is_current { self.default_rollback_target(script) } else { None };
        let direct_predecessor = script.previous_of(version);
        chosen.and_then(|chosen| chosen.number).or(direct_predecessor)
    }

    /// Returns whether the `stored` version is deployed, waits to be deployed, was deployed
    /// earlier, or has failed. `number` is the version number that users see.
    fn stored_version_status(
        &self,
        project: &ProjectName,
        script: &ScriptRecord,
        number: u32,
        stored: &ModuleSet,
    ) -> VersionStatus {
        // A callback in the project's script can reject a version, by rolling back one of its
        // services.
        if self.is_rejected(project, number) {
            return VersionStatus::Failed;
        }
        // The fields named `version` hold a version's internal id, its Raft log index.
        let id = stored.version;
        let current_id = script.version;
        let deployed_id = script.deployed().map(|deployed| deployed.version);
        if deployed_id == Some(id) {
            return VersionStatus::Deployed;
        }
        if id == current_id {
            return if script.error.is_empty() {
                VersionStatus::Waiting
            } else {
                VersionStatus::Failed
            };
        }
        // The optional flag `was_deployed` is either `Some(true)` or absent. Earlier Disco releases
        // stored neither that flag nor a number, so assume that their versions were deployed.
        let is_from_earlier_release = stored.number.is_none();
        let was_deployed = stored.was_deployed.is_some() || is_from_earlier_release;
        if was_deployed && stored.failure.is_none() {
            VersionStatus::Earlier
        } else {
            VersionStatus::Failed
        }
    }
}

/// Makes the newly applied version with the id `version_id` the project's current one. Clears the
/// records of an earlier rollback, and the error of the previous version's script.
fn make_current(script: &mut ScriptRecord, version_id: u64) {
    script.version = version_id;
    script.is_rollback = None;
    script.rollback_permissions = None;
    script.rollback_scope = None;
    script.failed = None;
    script.error.clear();
}

/// Adds `new` to the project's stored versions, and returns whether it differs from the current
/// one.
///
/// If `new` has the same content as the current version, no entry is added, so that a rollback
/// still leads to something different. The existing entry is refreshed and applied again, which
/// undoes changes that users made by hand.
fn add_numbered_version(script: &mut ScriptRecord, mut new: ModuleSet) -> bool {
    number_legacy_versions(script);
    let current_id = script.version;
    let same_as_current = script
        .versions
        .iter_mut()
        .find(|stored| stored.version == current_id && is_same_version(stored, &new));
    if let Some(stored) = same_as_current {
        refresh_stored_version(stored, new);
        return false;
    }

    let highest_number = script.versions.back().and_then(|newest| newest.number).unwrap_or(0);
    new.number = Some(highest_number + 1);
    // Link `new` to the deployed version. If there is none, fall back to the current version.
    let error_free_current = if script.error.is_empty() { script.current() } else { None };
    let fallback_number = error_free_current.and_then(|current| current.number);
    new.previous = script.deployed_number.or(fallback_number);

    let needed = versions_needed_for_rollback(script, &new);
    script.versions.push_back(new);
    drop_oldest_versions(script, &needed);
    true
}

/// Updates a `stored` version that is being applied again with the details of the `new` apply. It
/// keeps its number and its place in the history.
fn refresh_stored_version(stored: &mut ModuleSet, new: ModuleSet) {
    // The field `version` is the internal id. It changes, unlike the number that users see.
    stored.version = new.version;
    stored.files = new.files;
    stored.permissions = new.permissions;
    // `evaluation` is the script's cached output.
    stored.evaluation = new.evaluation;
    stored.feature_level = new.feature_level;
    // `untouched` has the specs of the services that a partial deploy has skipped. They may have
    // changed since, so clear it. It is filled in again when the version is deployed.
    stored.untouched = None;
    // Keep these details if the new apply has none.
    if new.commit.is_some() {
        (stored.commit, stored.author, stored.subject) = (new.commit, new.author, new.subject);
    }
    stored.sources = new.sources.or(stored.sources.take());
    stored.variables = new.variables.or(stored.variables.take());
}

/// Returns the numbers of the versions that must stay stored when `new` is added: itself, and those
/// that a rollback may restore.
fn versions_needed_for_rollback(script: &ScriptRecord, new: &ModuleSet) -> Vec<Option<u32>> {
    let mut needed = vec![new.number, new.previous];
    // If the cluster is upgraded far enough, a rollback skips failed versions and those that only
    // started services. So it may need an older version than the direct predecessor.
    if new.feature_level >= Some(levels::NAMED_CHANGES) {
        for start in [script.deployed(), Some(new)].into_iter().flatten() {
            needed.push(last_working_version(script, start).and_then(|target| target.number));
        }
    }
    needed
}

/// Drops the project's oldest versions until their number and size are within the limits. Those
/// whose numbers are `needed` stay in any case.
fn drop_oldest_versions(script: &mut ScriptRecord, needed: &[Option<u32>]) {
    // The recorded results of scripts (evaluations) have a size limit of their own.
    let stored_bytes =
        |script: &ScriptRecord| codec::encoded_len(&script.versions) - evaluations_bytes(script);
    while script.versions.len() > VERSIONS_KEPT || stored_bytes(script) > VERSIONS_BYTES_KEPT {
        let Some(oldest) =
            script.versions.iter().position(|stored| !needed.contains(&stored.number))
        else {
            break;
        };
        script.versions.remove(oldest);
    }
}

/// Adds the version `set` as the releases 69c97c8 and f15b0fb3 do, which know no version numbers,
/// and returns whether it is a new one. All members must use these rules until the upgrade is
/// finished.
fn add_legacy_version(script: &mut ScriptRecord, set: ModuleSet) -> bool {
    let is_same = script
        .versions
        .back()
        .is_some_and(|last| last.files == set.files && last.version == script.version);
    if is_same {
        script.versions.pop_back();
    }
    script.versions.push_back(set);
    if script.versions.len() > LEGACY_VERSIONS_KEPT {
        script.versions.pop_front();
    }
    !is_same
}

/// Gives the numbers 1, 2, 3 and so on to the versions that an earlier release has stored without
/// numbers, and fills in the other fields that they lack.
fn number_legacy_versions(script: &mut ScriptRecord) {
    for (number, stored) in (1..).zip(&mut script.versions) {
        if stored.number.is_some() {
            continue;
        }
        stored.number = Some(number);
        stored.previous = if number > 1 { Some(number - 1) } else { None };
        // `stored.version` is an id that grows with each version, and `script.applied` is the id of
        // the one that runs now. Assume that it and all earlier ones were deployed at some time.
        stored.was_deployed = (stored.version <= script.applied).then_some(true);
        // The earlier release recorded the images only for the deployed version.
        let is_deployed = stored.version == script.applied;
        if is_deployed {
            stored.images = Some(script.images.clone().unwrap_or_default());
            script.deployed_number = stored.number;
        }
    }
}

/// Whether two versions have the same files, secrets and images, and their scripts have declared
/// the same, as far as that is recorded.
fn is_same_version(stored: &ModuleSet, new: &ModuleSet) -> bool {
    let same_secrets = stored.secrets.iter().flatten().eq(new.secrets.iter().flatten());

    // An older `disco` sends no image digests. Such a version counts as different, because its
    // images are looked up again and may have changed.
    let same_images = stored.images.iter().flatten().eq(new.images.iter().flatten());
    let evaluations = stored.evaluation.as_ref().zip(new.evaluation.as_ref());
    let declares_alike = evaluations.is_none_or(|(old, new)| old.fingerprint == new.fingerprint);
    same_secrets && same_images && declares_alike && changed_files(stored, new).is_empty()
}
