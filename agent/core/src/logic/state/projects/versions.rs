//! The stored versions of a project (`disco_model::projects::version`): `disco apply`,
//! `apply --rollback` and `disco history`.

use super::{
    evaluations::evaluations_bytes,
    plan_base::stale_plan,
    records::no_project,
    returns::last_working,
    version_diff::{changed_files, differences},
};
use crate::logic::{
    kinds,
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
const VERSIONS_KEPT_BEFORE: usize = 5;

impl State {
    pub(in crate::logic::state) fn modules_put(
        &mut self,
        project: &ProjectName,
        index: u64,
        files: BTreeMap<String, String>,
    ) -> CommandOutcome {
        self.version_put(project, index, ProjectVersion { files, ..ProjectVersion::default() })
    }

    pub(super) fn version_put(
        &mut self,
        project: &ProjectName,
        index: u64,
        version: ProjectVersion,
    ) -> CommandOutcome {
        if let Err(refused) = self.check_version(project, &version) {
            return refused;
        }
        let what = "and can only be deployed from that branch: use another name";
        if let (None, Err(why)) = (&version.commit, self.check_is_no_preview(project, what)) {
            return CommandOutcome::refused("in_use", why);
        }

        self.open_project(project).expect("`check_version` has found room for it");
        self.adopt_rules_of_kind_8(project);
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
            base: _,
        } = version;
        let is_by_hand = commit.is_none();
        let set = ModuleSet {
            version: index,
            pushed_ms: self.stamp_ms,
            files,
            secrets,
            images,
            permissions,
            commit,
            variables,
            evaluation,
            ..ModuleSet::default()
        };
        let set = ModuleSet { kind: self.kind_of_new_versions(), author, subject, sources, ..set };

        let add = if self.allows(kinds::VERSIONS) { add_numbered } else { add_as_before };
        let Some(script) = self.script_mut(project) else { return no_project(project) };
        let is_new = add(script, set);
        (script.version, script.is_return, script.return_permissions) = (index, None, None);
        script.failed = None;
        script.return_scope = None;
        // The error came from the previous modules, so clear it.
        script.error.clear();
        self.prune_evaluations();

        if is_new && is_by_hand {
            self.note_version_by_hand(project);
        }
        if is_new {
            self.call_leader_again(project);
        }
        CommandOutcome::Done
    }

    /// See `ModuleSet::kind`.
    pub(crate) fn kind_of_new_versions(&self) -> Option<u32> {
        self.allows(kinds::FAILED_UPDATES).then(|| self.kinds_allowed())
    }

    /// Checks what can be checked without running the script. `disco plan` makes the same call.
    pub(crate) fn check_version(
        &self,
        project: &ProjectName,
        version: &ProjectVersion,
    ) -> Result<(), CommandOutcome> {
        if version.base.is_some_and(|base| base != self.plan_base(project)) {
            return Err(stale_plan(project));
        }

        let files = &version.files;
        let most = self.capacity();
        let refused = |code, why| Err(CommandOutcome::refused(code, why));
        if !files.contains_key(ENTRY) {
            return refused(
                "invalid",
                format!("the modules lack `{ENTRY}`, which a cluster's script begins with"),
            );
        }
        let way_out = self.way_out("move a part to another project");
        if files.len() > most.modules {
            return refused(
                "limit",
                format!("{} modules, the most is {}{way_out}", files.len(), most.modules),
            );
        }
        if let Some(path) = files
            .keys()
            .find(|p| p.is_empty() || p.len() > PATH_BYTES_MAX || p.chars().any(char::is_control))
        {
            return refused(
                "invalid",
                format!(
                    "a module's path has 1 to {PATH_BYTES_MAX} printable bytes, `{}` has not",
                    bounded(path, 64)
                ),
            );
        }
        let bytes: usize = files.iter().map(|(path, source)| path.len() + source.len()).sum();
        let bytes = bytes + version.variables.as_ref().map_or(0, String::len);
        if bytes > most.source_bytes {
            return refused(
                "limit",
                format!(
                    "the modules take {bytes} bytes, the most is {}{way_out}",
                    most.source_bytes
                ),
            );
        }
        self.check_secret_bytes(
            version.secrets.iter().flatten().map(|(_, secret)| secret.value.len()).sum(),
        )
        .or_else(|why| refused("limit", why))?;

        let images = || version.images.iter().flatten();
        if images().count() > most.services
            || images().any(|(name, _)| name.len() > IMAGE_NAME_BYTES_MAX)
        {
            return refused(
                "limit",
                format!(
                    "a version has at most {} images, with names of {IMAGE_NAME_BYTES_MAX} bytes",
                    most.services
                ),
            );
        }
        // The managers keep a pushed image only while its name or a version refers to it.
        let pushed =
            |name: &str| self.images.as_ref()?.get(&full_name(name)).map(|image| image.digest);
        if let Some((name, _)) =
            images().find(|(name, digest)| pushed(name).is_some_and(|now| now != **digest))
        {
            if version.base.is_some() {
                return Err(stale_plan(project));
            }
            let name = bounded(name, NAME_BYTES_MAX);
            return refused(
                "stale",
                format!(
                    "the image {name} was pushed again since the plan was made; run `disco apply` \
                     again"
                ),
            );
        }

        version.commit.iter().try_for_each(|commit| self.check_commit(project, commit))?;
        self.check_room_for(project)
    }

    /// See `ScriptRecord::local_volumes`.
    fn adopt_rules_of_kind_8(&mut self, project: &ProjectName) {
        if self.allows(kinds::LOCAL_VOLUMES)
            && let Some(script) = self.script_mut(project)
        {
            script.local_volumes.get_or_insert_default();
        }
    }

    /// Makes the script's `leader()` hook run once for the newly activated modules, even if the
    /// leader stays the same.
    fn call_leader_again(&mut self, project: &ProjectName) {
        // Earlier releases (before kind 7) call the hook only after an election.
        let calls_again = self.allows(kinds::LEADER_HOOK_PER_APPLY);
        if calls_again && let Some(script) = self.script_mut(project) {
            script.led_term = 0;
        }
    }

    /// The version that a rollback returns to: the one with this number, or else the last one
    /// that differs and has worked.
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
            None => self.way_back(script).ok_or_else(|| {
                let why = match script.before() {
                    None => "there are no earlier modules to go back to",
                    Some(_) => {
                        "every earlier version has failed or is the same as the current one; list \
                         them with `disco history`, and choose one with `disco apply --rollback \
                         NUMBER`"
                    }
                };
                CommandOutcome::refused("not_found", why.into())
            }),
        }
    }

    pub(in crate::logic::state) fn modules_rollback(
        &mut self,
        project: &ProjectName,
        index: u64,
        number: Option<u32>,
        permissions: Option<Permissions>,
    ) -> CommandOutcome {
        let was_undone = self.script_of(project).is_some_and(|script| script.failed.is_some());
        let outcome = self.return_to(project, number, permissions);
        if outcome == CommandOutcome::Done {
            // The cluster's own return has left some services out, so the same version must be
            // declared anew.
            if let Some(script) = self
                .script_mut(project)
                .filter(|script| was_undone && script.applied == script.version)
            {
                script
                    .sets
                    .iter_mut()
                    .filter(|set| set.version == script.applied)
                    .for_each(|set| set.version = index);
                script.version = index;
            }
            self.pin_after_rollback(project);
        }
        outcome
    }

    pub(in crate::logic::state) fn return_to(
        &mut self,
        project: &ProjectName,
        number: Option<u32>,
        permissions: Option<Permissions>,
    ) -> CommandOutcome {
        let (version, scope) = match self.rollback_target(project, number) {
            Ok(set) => (set.version, self.rollback_scope(project, set.number)),
            Err(refused) => return refused,
        };
        let is_return = self.allows(kinds::VERSIONS).then_some(true);
        let Some(script) = self.script_mut(project) else { return no_project(project) };
        if is_return.is_some() {
            give_numbers(script);
        }
        (script.version, script.is_return, script.return_permissions) =
            (version, is_return, permissions);
        script.failed = None;
        script.return_scope = scope;
        script.error.clear();
        self.call_leader_again(project);
        self.adopt_rules_of_kind_8(project);
        CommandOutcome::Done
    }

    /// Notes that the declaration of the project's current version has taken effect, with these
    /// images.
    pub(super) fn record_in_force(
        &mut self,
        project: &ProjectName,
        images: BTreeMap<String, Digest>,
    ) {
        let Some(script) = self.script_mut(project) else { return };
        let version = script.version;
        // Only versions of kind 8 have numbers.
        if let Some(set) =
            script.sets.iter_mut().find(|set| set.version == version && set.number.is_some())
        {
            (set.was_in_force, set.images, script.number_in_force) =
                (Some(true), Some(images), set.number);
        }
    }

    /// Removes deleted pushed images from the stored versions, so that the plan of a rollback can
    /// warn about them.
    pub(in crate::logic::state) fn forget_images_of_versions(
        &mut self,
        is_gone: impl Fn(&str) -> bool,
    ) {
        let images =
            self.scripts_mut().flat_map(|script| &mut script.sets).flat_map(|set| &mut set.images);
        images.for_each(|images| images.retain(|name, _| !is_gone(&full_name(name))));
    }

    /// The name and digest of each image that a stored version of a project names.
    pub(in crate::logic::state) fn images_of_versions(
        &self,
    ) -> impl Iterator<Item = (&String, &Digest)> {
        let sets = self
            .projects()
            .filter_map(|project| self.script_of(project))
            .flat_map(|script| &script.sets);
        sets.flat_map(|set| set.images.iter().flatten())
    }

    pub(crate) fn history(&self, project: &ProjectName) -> Vec<VersionView> {
        let Some(script) = self.script_of(project) else { return Vec::new() };
        let in_force = script.in_force().map(|set| set.version);
        let view = |(number, set): (u32, &ModuleSet)| {
            let is_current = set.version == script.version;
            let standing = match is_current {
                _ if self.is_rejected(project, number) => VersionStatus::Failed,
                _ if Some(set.version) == in_force => VersionStatus::InForce,
                true if script.error.is_empty() => VersionStatus::Waiting,
                false if set.failure.is_some() => VersionStatus::Failed,
                false if set.was_in_force.is_some() || set.number.is_none() => {
                    VersionStatus::Earlier
                }
                _ => VersionStatus::Failed,
            };

            let way_back = if is_current { self.way_back(script) } else { None };
            let previous = way_back.and_then(|set| set.number).or(script.previous_of(set));
            let [files, images, secrets] = previous
                .filter(|previous| *previous != number)
                .or(set.previous)
                .and_then(|number| script.with_number(number))
                .map(|old| differences(project, old, set))
                .unwrap_or_default();

            VersionView {
                number,
                applied_ms: set.pushed_ms,
                standing,
                is_current,
                previous,
                files,
                images,
                secrets,
                commit: set.commit.clone(),
                author: set.author.clone(),
                subject: set.subject.clone(),
                failure: set.failure.clone().or_else(|| {
                    if is_current && standing == VersionStatus::Failed {
                        Some(script.error.clone())
                    } else {
                        None
                    }
                }),
            }
        };
        script.numbered().map(view).collect()
    }
}

/// Adds a version, and returns whether it is a new one. One that equals the current version
/// replaces it, so that a rollback still leads to something different. It is nevertheless applied
/// again, which undoes changes that users made by hand.
fn add_numbered(script: &mut ScriptRecord, mut set: ModuleSet) -> bool {
    give_numbers(script);
    let same = script
        .sets
        .iter_mut()
        .find(|known| known.version == script.version && is_same(known, &set));
    if let Some(known) = same {
        (known.version, known.files, known.permissions) = (set.version, set.files, set.permissions);
        if set.commit.is_some() {
            (known.commit, known.author, known.subject) = (set.commit, set.author, set.subject);
        }
        known.sources = set.sources.or(known.sources.take());
        known.variables = set.variables.or(known.variables.take());
        known.evaluation = set.evaluation;
        (known.kind, known.untouched) = (set.kind, None);
        return false;
    }

    set.number = Some(script.sets.back().and_then(|last| last.number).unwrap_or(0) + 1);
    let working = if script.error.is_empty() { script.current() } else { None };
    set.previous = script.number_in_force.or(working.and_then(|current| current.number));

    // Drop the oldest versions beyond the limits, except those that a rollback needs.
    let mut needed = vec![set.number, set.previous];
    if set.kind >= Some(kinds::NAMED_CHANGES) {
        // A rollback may skip the version in force, and those that have only started services.
        let candidates = [script.in_force(), Some(&set)].into_iter().flatten();
        needed.extend(candidates.map(|from| last_working(script, from)?.number));
    }
    script.sets.push_back(set);
    while script.sets.len() > VERSIONS_KEPT
        || codec::encoded_len(&script.sets) - evaluations_bytes(script) > VERSIONS_BYTES_KEPT
    {
        let Some(oldest) = script.sets.iter().position(|set| !needed.contains(&set.number)) else {
            break;
        };
        script.sets.remove(oldest);
    }
    true
}

/// `add_numbered` for 69c97c8 and f15b0fb3.
fn add_as_before(script: &mut ScriptRecord, set: ModuleSet) -> bool {
    let is_same = script
        .sets
        .back()
        .is_some_and(|last| last.files == set.files && last.version == script.version);
    if is_same {
        script.sets.pop_back();
    }
    script.sets.push_back(set);
    if script.sets.len() > VERSIONS_KEPT_BEFORE {
        script.sets.pop_front();
    }
    !is_same
}

/// Completes the versions that an earlier release has stored. It has kept the images only of the
/// one in force.
fn give_numbers(script: &mut ScriptRecord) {
    for (place, set) in (1..).zip(&mut script.sets).filter(|(_, set)| set.number.is_none()) {
        (set.number, set.previous) = (Some(place), Some(place - 1).filter(|before| *before > 0));
        set.was_in_force = (set.version <= script.applied).then_some(true);
        if set.version == script.applied {
            (set.images, script.number_in_force) =
                (Some(script.images.clone().unwrap_or_default()), set.number);
        }
    }
}

fn is_same(known: &ModuleSet, new: &ModuleSet) -> bool {
    let has_secrets = known.secrets.iter().flatten().eq(new.secrets.iter().flatten());
    // An earlier `disco` names no images. They are looked up again, and may be others.
    let has_images = known.images.iter().flatten().eq(new.images.iter().flatten());
    let evaluations = known.evaluation.as_ref().zip(new.evaluation.as_ref());
    let declares_alike = evaluations.is_none_or(|(old, new)| old.fingerprint == new.fingerprint);
    has_secrets && has_images && declares_alike && changed_files(known, new).is_empty()
}
