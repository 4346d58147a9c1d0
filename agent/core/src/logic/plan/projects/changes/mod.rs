//! Lists what `disco apply` would change, so that the user can check it first with `disco plan`.
//!
//! A project's files (`cluster.js` or a Compose file) produce a `Declaration` of services, keys and
//! options, which is compared with the cluster's state. The state uses full names, which include
//! the project's name, whereas users see short names without it.

mod options;
mod placement;
mod reach;
mod storage;

use self::{
    options::{differences, program, replicas, settings, text_or_length},
    storage::add_storage_changes,
};
use super::{
    data_notes::{DataNotes, moved_folders, replaces_other_volume},
    exposure,
    summary::{Note, short_change},
};
use crate::logic::state::{SecretChanges, State, UpdateBackupPlan, stop_by_other_login};
use disco_model::{
    base::shell,
    projects::{
        builds::BUILD_RISK,
        plan_line::{PlanSummary, PlannedChange},
        project::ProjectName,
        script::{Declaration, ModuleSet},
        secret::SecretName,
    },
    query::ReusedVolume,
    services::{service::ServiceSpec, service_record::ServiceRecord},
    volumes::local_volumes::VolumeMerge,
};
use std::collections::{BTreeMap, BTreeSet};

/// Lists what applying `declaration` would change in `project`, for `disco plan`. The cluster's
/// options, the services and the keys are matched by name.
///
/// The names in `declaration` must be full names, which include the project's name. `set` is the
/// version of the project's files that declares it, and `is_rollback` says whether a rollback has
/// chosen that version.
pub fn changes(
    state: &State,
    project: &ProjectName,
    declaration: &Declaration,
    set: &ModuleSet,
    is_rollback: bool,
) -> Vec<PlannedChange> {
    changes_with_summary(state, project, declaration, set, is_rollback, &BTreeSet::new()).0
}

/// Lists what applying `declaration` would change in `project`. Returns the changes in full, and a
/// summary with the shorter wording that a terminal shows.
///
/// The names in `declaration` must include the project's name. `files` is the version of the
/// project's files that declares it, and `is_rollback` says whether a rollback has chosen that
/// version. `left_out` has the short names of the services that the files declare, but that are not
/// part of this apply.
pub(crate) fn changes_with_summary(
    state: &State,
    project: &ProjectName,
    declaration: &Declaration,
    files: &ModuleSet,
    is_rollback: bool,
    left_out: &BTreeSet<String>,
) -> (Vec<PlannedChange>, PlanSummary) {
    let secrets = &state.secret_changes(project, files, is_rollback);
    let deployed_files = state.script_of(project).and_then(|script| script.deployed());
    // A writable project folder is stored in a volume. If `./data/db` has one, and a service now
    // mounts `./data`, that volume is merged into the volume of `./data`.
    let merges = &state.merges_for(project, declaration);
    // After a stack is renamed, `disco up web` leaves the old `web` running beside the new one. The
    // new one would still start without the old one's data.
    let kept = files.scope().kept_if_undeclared;
    let outlived = declaration.untouched.iter().flatten().map(String::as_str).filter(|name| {
        let name = project.short_name(name);
        !is_rollback && !left_out.contains(&*name) && !kept.contains(&*name)
    });
    let data_notes =
        DataNotes::new(state, project, declaration, merges, is_rollback, outlived.collect());
    let comparison = ServiceComparison {
        state,
        project,
        declaration,
        files,
        deployed_files,
        is_rollback,
        secrets,
        merges,
        data_notes,
        device_notes: placement::device_notes(state, project, declaration),
    };

    let mut summary = PlanSummary::default();
    let mut changes = Vec::from_iter(cluster_change(state, project, declaration));
    let mut abandoned_volumes = comparison.add_declared_services(&mut changes, &mut summary);
    comparison.add_removed_services(&mut changes);
    changes.extend(exposure::secrets(state, project, declaration, files, secrets));
    changes.append(&mut abandoned_volumes);
    for VolumeMerge { from, into, subpath, .. } in merges {
        changes.push(PlannedChange::VolumeMerged {
            volume: project.short_name(from).into_owned(),
            into: project.short_name(into).into_owned(),
            below: subpath.clone(),
        });
    }
    add_key_changes(state, project, declaration, &mut changes);
    add_storage_changes(state, project, declaration, &mut changes);
    (changes, summary)
}

/// Returns the plan's entry for the cluster-wide options that `declaration` changes, if there are
/// any.
fn cluster_change(
    state: &State,
    project: &ProjectName,
    declaration: &Declaration,
) -> Option<PlannedChange> {
    // Invalid settings are skipped here. They are reported when the declaration is applied.
    let new = state.with_settings(&declaration.settings).ok()?;
    // `settings` compares the old and new values. For each changed option it returns the name and a
    // description. Split these into two parallel lists.
    let (mut options, mut texts): (Vec<_>, Vec<_>) =
        settings(&state.settings, &new).into_iter().unzip();

    // Containers whose addresses are outside a new network range must restart.
    if let Some(range) = new.network_range
        && state.tasks_outside(range).next().is_some()
        && let Some(index) = options.iter().position(|option| option == "network_range")
    {
        texts[index].push_str(" (the containers of all projects restart at once)");
    }
    // The option `builds` governs building images on the cluster's nodes. A Dockerfile may be able
    // to take control of such a node, so a change is shown with a warning. Only the cluster's first
    // project can set the option.
    if project.is_first() && declaration.builds != state.script.builds {
        options.push("builds".into());
        texts.push(format!(
            "builds: {} ({BUILD_RISK})",
            declaration.builds.clone().unwrap_or_default()
        ));
    }
    if options.is_empty() {
        return None;
    }
    Some(PlannedChange::ClusterChanged { options, changes: texts })
}

/// Compares the services that a project declares with those that are deployed.
struct ServiceComparison<'a> {
    state: &'a State,
    project: &'a ProjectName,
    declaration: &'a Declaration,
    /// The version of the project's files that is being applied.
    files: &'a ModuleSet,
    /// The version of the project's files that is in force.
    deployed_files: Option<&'a ModuleSet>,
    is_rollback: bool,
    secrets: &'a SecretChanges,
    merges: &'a [VolumeMerge],
    data_notes: DataNotes<'a>,
    device_notes: BTreeMap<&'a str, String>,
}

impl ServiceComparison<'_> {
    /// Adds the new and the changed services to `changes` and `summary`. Returns the warnings about
    /// volumes that they would stop using, which come later in the plan.
    fn add_declared_services(
        &self,
        changes: &mut Vec<PlannedChange>,
        summary: &mut PlanSummary,
    ) -> Vec<PlannedChange> {
        // If the project folder was moved, its bind mounts get new paths but keep their data, so
        // they need no warning.
        let moved_folders = moved_folders(self.deployed_files, self.files);
        let mut abandoned_volumes = Vec::new();
        for (name, spec) in &self.declaration.services {
            // An apply can be limited to certain services.
            let is_untouched = self.declaration.is_untouched(name);
            if is_untouched {
                continue;
            }
            // Warn if an empty volume would replace one with data, as when the user renames a
            // volume. A volume that is filled from another one (`merges`) does not start empty.
            let new_volumes = volumes_starting_empty(self.state, name, spec, self.merges);
            abandoned_volumes.extend(self.data_notes.abandoned_volumes(
                name,
                &new_volumes,
                &moved_folders,
            ));
            self.summarize_backups(name, summary);

            let Some(existing) = self.state.services.get(name) else {
                changes.push(self.added_service(name, &new_volumes, summary));
                continue;
            };
            match self.changed_service(name, &new_volumes, summary) {
                Some(change) => changes.push(change),
                // The service is unchanged. But its node may have skipped some files of an earlier
                // upload, because they would overwrite what a service wrote. List those files.
                None => add_withheld_files(existing, changes),
            }
        }
        abandoned_volumes
    }

    /// Adds to `summary` the volumes that are backed up before the service `name` is updated. A
    /// terminal names all of them in one line.
    fn summarize_backups(&self, name: &str, summary: &mut PlanSummary) {
        for (volume, backup_plan) in self.data_notes.backups(name) {
            if backup_plan.attempts_backup() {
                summary.backups.insert(self.project.short_volume_name(volume).into_owned());
                summary.backups_may_fail |= backup_plan != UpdateBackupPlan::Promised;
            }
        }
    }

    /// Returns the plan's entry for the new service `name`, and adds its short form to `summary`.
    fn added_service(
        &self,
        name: &str,
        new_volumes: &[&str],
        summary: &mut PlanSummary,
    ) -> PlannedChange {
        let spec = &self.declaration.services[name];
        let service = self.project.short_name(name).into_owned();
        let (full_notes, short_notes) = self.notes(name, new_volumes);
        let manual_replica_count = None;
        let entry_with = |notes| PlannedChange::ServiceAdded {
            service: service.clone(),
            replicas: replicas(spec.replicas, manual_replica_count),
            program: program(spec),
            notes,
        };
        summary.services.insert(service.clone(), entry_with(short_notes).detail());
        entry_with(full_notes)
    }

    /// Returns the plan's entry for the deployed service `name`, and adds a one-line form of it to
    /// `summary`. Returns `None` if the service does not change. `new_volumes` lists the service's
    /// volumes that would start empty.
    fn changed_service(
        &self,
        name: &str,
        new_volumes: &[&str],
        summary: &mut PlanSummary,
    ) -> Option<PlannedChange> {
        let existing = &self.state.services[name];
        let spec = &self.declaration.services[name];
        let comparable = self.comparable_spec(name, existing.spec(), spec);
        let (mut option_names, mut descriptions): (Vec<_>, Vec<_>) =
            differences(existing, &comparable, self.start(existing)).into_iter().unzip();
        // The service may have these files already, while its volume has got others since.
        let replaced = self.state.replaced_uploads(spec);
        if !replaced.is_empty() && !self.is_rollback && !option_names.contains(&"volumes".into()) {
            option_names.push("volumes".into());
            descriptions.push(format!("{} has changed", replaced.join(", ")));
        }
        if option_names.is_empty() {
            return None;
        }

        // Notes tell the user about consequences, such as a newly opened port.
        let (full_notes, short_notes) = self.notes(name, new_volumes);

        let service = self.project.short_name(name).into_owned();
        let short_changes = option_names.iter().zip(&descriptions).map(|(option, description)| {
            short_change(option, existing.spec(), spec).unwrap_or_else(|| description.clone())
        });
        summary.services.insert(service.clone(), summary_line(short_changes, short_notes));

        Some(PlannedChange::ServiceChanged {
            service,
            options: option_names,
            changes: descriptions,
            notes: full_notes,
            lost: self.paths_lost_by_update(name),
        })
    }

    /// Returns the plan's text for a stopped `service` that would start again.
    fn start(&self, service: &ServiceRecord) -> Option<String> {
        service.manual_stop?;
        // The plan of a rollback does not know who asks for it.
        let login = if self.is_rollback { None } else { self.files.author.as_deref() };
        let named = self.files.named_services(self.project, self.is_rollback);
        match stop_by_other_login(service, login, &named) {
            None => Some("starts again".into()),
            Some(author) if self.is_rollback => {
                Some(format!("starts again if you are {}, who has stopped it", author.login))
            }
            Some(_) => None,
        }
    }

    /// Describes the paths whose files are lost when the containers of the service `name` are
    /// replaced.
    fn paths_lost_by_update(&self, name: &str) -> Option<String> {
        let (_notes, lost_paths) = self.data_notes.notes(name);
        lost_paths
    }

    /// Returns the `new` spec of the service `name`, adjusted so that it differs from the `old` one
    /// only where the user has changed something. For example, an unchanged service must not appear
    /// changed because a newer release of Disco stores more details.
    fn comparable_spec(&self, name: &str, old: &ServiceSpec, new: &ServiceSpec) -> ServiceSpec {
        // The default host name of a Compose service depends on its replica count. Scaling should
        // not show up as a change of the host name.
        let mut comparable = self.state.ignoring_default_hostname(name, new).into_owned();
        let Some(deployed_files) = self.deployed_files else { return comparable };

        // A field `written_*` is `Some` if the user wrote that option explicitly. Old releases did
        // not store these fields. So if such a release deployed `deployed_files`, a field that is
        // set only in `new` is no change.
        let update = &mut comparable.update;
        // Ignore `written_rollback` only if the user wrote the value that was in effect already.
        let has_same_rollback = update.written_rollback == Some(old.update.rollback);
        if !records_explicit_rollback(deployed_files) && has_same_rollback {
            update.written_rollback = None;
        }
        if !records_explicit_start_first(deployed_files) {
            update.written_start_first = old.update.written_start_first;
        }
        comparable
    }

    /// Returns the notes that the plan shows for the new or changed service `name`: first in full,
    /// and then in the short form for a terminal. `new_volumes` lists its volumes that have no data
    /// yet.
    fn notes(&self, name: &str, new_volumes: &[&str]) -> (Vec<String>, Vec<String>) {
        let (state, project) = (self.state, self.project);
        let spec = &self.declaration.services[name];
        let old_spec = state.services.get(name).map(ServiceRecord::spec);

        // Begin with the access that the service gains, such as open ports and privileges.
        let mut notes = exposure::gained_access_notes(project, old_spec, spec, self.files);
        notes.extend(self.device_notes.get(name).cloned().map(Note::from));
        notes.extend(self.missing_secret_note(spec).map(Note::from));
        notes.extend(reach::reach_note(state, project, self.declaration, name).map(Note::from));
        notes.extend(earlier_data_note(state, project, new_volumes).map(Note::from));
        notes.extend(self.data_notes.empty_volumes(name, new_volumes));
        let (notes_about_data, _lost_paths) = self.data_notes.notes(name);
        notes.extend(notes_about_data);
        notes.extend(link_change_note(state, name, spec).map(Note::from));
        if !self.is_rollback && state.needs_migration(name, spec) {
            notes.push(Note::from("`update.before` runs first".to_owned()));
        }

        let (mut full, mut short) = (Vec::new(), Vec::new());
        for note in notes {
            full.push(note.full);
            short.extend(note.short);
        }
        (full, short)
    }

    /// Returns a note if the service cannot start because one of its secrets will have no value.
    fn missing_secret_note(&self, spec: &ServiceSpec) -> Option<String> {
        let secret = spec.secrets().find(|secret| {
            !self.secrets.set.contains_key(*secret)
                && !self.declaration.generates(secret)
                && self.state.secret(self.project, secret).is_none()
        })?;
        Some(format!(
            "it waits, because {}",
            SecretName::new(self.project.clone(), secret).missing()
        ))
    }

    /// Adds an entry for each deployed service of the project that is no longer declared.
    fn add_removed_services(&self, changes: &mut Vec<PlannedChange>) {
        for name in self.state.services.keys() {
            if self.state.is_declared_by(self.project, name)
                && !self.declaration.services.contains_key(name)
            {
                changes.push(PlannedChange::ServiceRemoved {
                    service: self.project.short_name(name).into_owned(),
                    tasks: self.state.tasks_of(name).filter(|task| task.should_run).count(),
                    lost: self.data_notes.paths_lost_by_removal(name),
                });
            }
        }
    }
}

/// Adds an entry for each mount of `service` in which changed project files were withheld, because
/// they would overwrite or delete what a service has written there.
fn add_withheld_files(service: &ServiceRecord, changes: &mut Vec<PlannedChange>) {
    for held in service.withheld_files.iter().flatten().filter(|held| held.restart_limit.is_none())
    {
        changes.push(PlannedChange::FilesHeld { path: held.path.clone(), files: held.list() });
    }
}

/// Adds the entries of the project's key-value store that `declaration` creates or changes.
fn add_key_changes(
    state: &State,
    project: &ProjectName,
    declaration: &Declaration,
    changes: &mut Vec<PlannedChange>,
) {
    for (key, value) in &declaration.keys {
        match state.key(project, key) {
            None => changes
                .push(PlannedChange::KeyAdded { key: key.clone(), value: text_or_length(value) }),
            Some(record) if record.value == value.as_bytes() => {}
            Some(record) => {
                let from = text_or_length(&String::from_utf8_lossy(&record.value));
                changes.push(PlannedChange::KeyChanged {
                    key: key.clone(),
                    from,
                    to: text_or_length(value),
                });
            }
        }
    }
}

/// Returns a warning for each volume that a service would begin to write to while an orphan writes
/// to it too.
///
/// Suppose that the user renames the service `db` to `postgres` in a Compose file. The apply starts
/// `postgres`, but `db` keeps running as an orphan, and both write to the same volume.
///
/// `left_out` has the short names of the services that the files declare, but that are not part of
/// this apply. They are not orphans.
pub(crate) fn shared_with_orphans(
    state: &State,
    project: &ProjectName,
    declaration: &Declaration,
    left_out: &BTreeSet<String>,
) -> Vec<PlannedChange> {
    let short = |name: &str| project.short_name(name).into_owned();

    // The apply leaves two kinds of deployed services untouched: those in `left_out`, and orphans,
    // which the files no longer declare. `declaration` lists both kinds.
    let (untouched, applied): (Vec<_>, Vec<_>) =
        declaration.services.iter().partition(|(name, _)| declaration.is_untouched(name));
    let mut changes = Vec::new();
    let is_in_files = |name: &str| left_out.contains(&short(name));
    let orphans = untouched.iter().filter(|(name, _)| !is_in_files(name));
    for (orphan, orphan_spec) in orphans {
        for (name, spec) in &applied {
            let deployed = state.services.get(*name);
            let already_written =
                deployed.map(|service| service.spec().writable_mounts()).unwrap_or_default();
            let newly_written = &spec.writable_mounts() - &already_written;
            for volume in newly_written.intersection(&orphan_spec.writable_mounts()) {
                changes.push(PlannedChange::VolumeShared {
                    volume: project.short_volume_name(volume).into_owned(),
                    service: short(name),
                    orphan: short(orphan),
                });
            }
        }
    }
    changes
}

/// Lists the existing volumes that the new services in `declaration` would use, for example after
/// `disco down`.
///
/// An entry has `has_new_image` set if the service would write to the volume with another image
/// than it last used there. Such an image may change the format of the data.
pub(crate) fn reused_volumes(state: &State, declaration: &Declaration) -> Vec<ReusedVolume> {
    let added = declaration.services.iter().filter(|(name, _)| !state.services.contains_key(*name));
    let mut reused = Vec::new();
    for (name, spec) in added {
        for mount in spec.stateful_mounts() {
            for (volume, _) in state.volumes_for(mount) {
                let has_new_image = spec.writable_mounts().contains(mount)
                    && !state.is_newest_writer(name, spec, volume);
                reused.push(ReusedVolume {
                    volume: volume.into(),
                    service: name.clone(),
                    has_new_image,
                });
            }
        }
    }
    reused
}

/// Returns a note on whether the service's tasks keep running or are replaced, if `next` differs
/// from its current spec only in its networks or links, which say which other services it can
/// reach. Otherwise returns `None`.
///
/// Unlike other changes, this one can often be made without a restart, so the user is told which
/// applies.
fn link_change_note(state: &State, name: &str, next: &ServiceSpec) -> Option<String> {
    let service = state.services.get(name)?;
    // The note concerns only containers that are attached to the cluster's network with an IP
    // address of their own, unlike one in the host's network.
    if !next.has_address() {
        return None;
    }
    let is_unchanged = service.spec().runs_same_process(next);
    if is_unchanged {
        return None;
    }
    let only_links_differ = service.spec().runs_same_process_ignoring_links(next);
    if !only_links_differ {
        return None;
    }

    // A task keeps running if it is of the current version and can take on the change in place.
    let tasks = state.tasks_of(name).filter(|task| task.should_run);
    let (surviving, replaced): (Vec<_>, Vec<_>) = tasks.partition(|task| {
        task.version == service.version && task.can_keep_running(service.spec(), next)
    });
    match (surviving.len(), replaced.len()) {
        (0, 0) => None,
        (_, 0) => Some("its tasks keep running".into()),
        (0, _) => Some("its tasks are replaced".into()),
        (surviving, replaced) => {
            Some(format!("it replaces {replaced} of its {} tasks", surviving + replaced))
        }
    }
}

/// Returns the volumes and bind mounts of a declared service that would start empty: the cluster
/// has no data for them, and the update copies none into them.
fn volumes_starting_empty<'a>(
    state: &State,
    service: &str,
    spec: &'a ServiceSpec,
    merges: &[VolumeMerge],
) -> Vec<&'a str> {
    let mut prefilled: Vec<&str> = Vec::new();
    // If the update mounts a new volume at `/data`, it copies the running container's `/data` into
    // that volume. But if `/data` was in another volume before, nothing is copied.
    if let Some((_running_task, mounts_to_fill)) = state.task_with_files_for_volumes(service, spec)
    {
        for mount in mounts_to_fill {
            if !replaces_other_volume(state, service, spec, mount) {
                prefilled.extend(mount.source.volume());
            }
        }
    }
    // A merge copies one volume into another.
    prefilled.extend(merges.iter().map(|merge| merge.into.as_str()));
    spec.stateful_mounts()
        .filter(|name| state.volumes_for(name).next().is_none() && !prefilled.contains(name))
        .collect()
}

/// Joins a service's changes and notes into one line: `change, change; note; note`.
fn summary_line(changes: impl Iterator<Item = String>, notes: Vec<String>) -> String {
    let mut parts = notes;
    parts.insert(0, Vec::from_iter(changes).join(", "));
    parts.join("; ")
}

/// Returns whether the release that stored `files` knew `written_rollback`. Only the oldest
/// releases did not, and they stored no feature level either.
fn records_explicit_rollback(files: &ModuleSet) -> bool {
    files.feature_level.is_some()
}

/// Returns whether the release that stored `files` knew `written_start_first`, which came with the
/// feature level `MEASURED_MEMORY`.
fn records_explicit_start_first(files: &ModuleSet) -> bool {
    files.feature_level >= Some(crate::logic::levels::MEASURED_MEMORY)
}

/// Returns a note that says where the earlier data is, if one of `new_volumes` has existed before:
/// it was renamed, or it was removed and can still be restored.
fn earlier_data_note(state: &State, project: &ProjectName, new_volumes: &[&str]) -> Option<String> {
    // Names that begin with a slash are bind mounts, which are skipped.
    let volumes = || new_volumes.iter().copied().filter(|name| !name.starts_with('/'));
    for name in volumes() {
        // A service that still mounts a volume by its old name does not start, because it would get
        // an empty volume. In the note, "it" is that service.
        if let Some(to) = state.renamed_to(name) {
            let (name, to) = (project.short_name(name), project.short_name(to));
            return Some(format!("it waits, because the volume `{name}` was renamed to `{to}`"));
        }
    }

    // A removed volume can be restored from its backups, or from the trash until it expires there.
    let has_backups = |name: &str| {
        state.orphaned_repositories().any(|(_, backups)| backups.volume_name() == name)
    };
    let is_in_trash =
        |name: &str| state.trashed_volumes().any(|old| old.name == name && !old.is_expired);
    let restorable = volumes().find(|name| has_backups(name) || is_in_trash(name))?;
    let name = project.short_name(restorable);
    Some(format!(
        "new, empty volume `{name}`; its earlier data was removed, and `disco volume restore \
         {}` brings it back",
        shell::word(&name)
    ))
}
