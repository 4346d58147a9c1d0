//! Writes the notes and warnings of `disco plan` about a service's data: which volumes it gets
//! without declaring them, what an update loses, and what is backed up first.
//!
//! Disco creates implicit volumes for the `VOLUME` paths of an image, and for files that are
//! uploaded from the project folder and mounted writable. The source of a mount is the name of a
//! volume, or an absolute path for a bind mount.

mod left_behind;

use super::summary::Note;
use crate::logic::{
    levels,
    state::{State, UpdateBackupPlan},
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{COPY_UNASKED_BYTES_MAX, DEVICE_BACKUP_WAIT_MS, LINKED_BACKUP_WAIT_MS},
        per_node,
        units::{duration, size},
    },
    cluster::node::NodeRecord,
    projects::{
        project::ProjectName,
        script::{Declaration, ModuleSet},
    },
    services::{
        container::{ContainerSpec, ImageVolumes, Mount, MountContent, MountSource, contains},
        service::ServiceSpec,
    },
    volumes::{image_volumes, local_files::FileList, local_volumes::VolumeMerge},
};
use std::collections::{BTreeMap, BTreeSet};

pub(in crate::logic::plan) struct DataNotes<'a> {
    state: &'a State,
    project: &'a ProjectName,
    declaration: &'a Declaration,
    merges: &'a [VolumeMerge],
    is_rollback: bool,
    /// The services that an apply of the whole project would remove, but that this one skips.
    outlived: BTreeSet<&'a str>,
    /// See `State::check_volumes_are_colocated`.
    volume_nodes: BTreeMap<String, NodeId>,
}

impl<'a> DataNotes<'a> {
    pub(in crate::logic::plan) fn new(
        state: &'a State,
        project: &'a ProjectName,
        declaration: &'a Declaration,
        merges: &'a [VolumeMerge],
        is_rollback: bool,
        outlived: BTreeSet<&'a str>,
    ) -> DataNotes<'a> {
        DataNotes {
            state,
            project,
            declaration,
            merges,
            is_rollback,
            outlived,
            volume_nodes: state
                .check_volumes_are_colocated(project, declaration)
                .unwrap_or_default(),
        }
    }

    /// Returns the notes about the data of the new or changed service `name`: which implicit
    /// volumes it gets, which files move into a volume, what is lost, and what is backed up before
    /// the update.
    ///
    /// The second result names the container paths whose files the update loses, if there are any.
    pub(in crate::logic::plan) fn notes(&self, name: &str) -> (Vec<Note>, Option<String>) {
        let spec = &self.declaration.services[name];
        let Some(container) = &spec.container else { return (Vec::new(), None) };
        let old_container =
            self.state.services.get(name).and_then(|service| service.spec().container.as_deref());
        let mut notes = self.implicit_volume_notes(container, old_container);

        // A volume binds the service to the node that has it.
        let (task_node, filled_mounts) = self.mounts_filled_from_task(name);
        if spec.has_per_node_volumes() {
            if !filled_mounts.is_empty() {
                notes.push(self.moved_files_note(name, &filled_mounts).into());
            }
            notes.extend(per_node_notes(self.project, container, old_container).map(Note::from));
        } else if let Some(node) = task_node
            && !filled_mounts.is_empty()
        {
            notes.push(self.moved_files_note(name, &filled_mounts).into());
            notes.push(format!("the service now stays on its node {}", node.name).into());
        } else if !notes.is_empty() {
            let full = "so the service stays on its node".to_owned();
            let has_other_nodes = self.state.servers().count() > 1;
            notes.push(if has_other_nodes { full.into() } else { Note::only_in_full(full) });
        }

        let keeps_shared_files = self.state.allows(levels::SHARED_FILES);
        notes.extend(container_storage_note(spec, container, keeps_shared_files).map(Note::from));
        let mut lost_paths = None;
        if let Some(old_container) = old_container {
            lost_paths =
                self.add_loss_notes(name, old_container, container, &filled_mounts, &mut notes);
        }
        self.add_separated_folder_notes(name, &mut notes);
        self.add_backup_notes(name, &mut notes);
        (notes, lost_paths)
    }

    /// If a path in a container gets a volume, the files that a running task has at that path are
    /// moved into the volume. Returns the node of that task, and the mounts of the service `name`
    /// that are filled in this way.
    fn mounts_filled_from_task(&self, name: &str) -> (Option<&'a NodeRecord>, Vec<&'a Mount>) {
        let spec = &self.declaration.services[name];
        let Some((task, mut mounts)) = self.state.task_with_files_for_volumes(name, spec) else {
            return (None, Vec::new());
        };
        mounts.retain(|mount| {
            // An earlier service of the declaration may get the volume on its own node.
            let volume_node =
                mount.source.volume().and_then(|volume| self.volume_nodes.get(volume));
            let is_elsewhere = volume_node.is_some_and(|node| *node != task.node);
            !is_elsewhere && !replaces_other_volume(self.state, name, spec, mount)
        });
        (self.state.nodes.get(&task.node), mounts)
    }

    /// Returns the note that says that one task's files are moved into the volumes of `mounts`.
    fn moved_files_note(&self, name: &str, mounts: &[&Mount]) -> String {
        let paths: Vec<&str> = mounts.iter().map(|mount| mount.path.as_str()).collect();
        let has_other_tasks = self.state.tasks_of(name).filter(|task| task.should_run).count() > 1
            && !self.declaration.services[name].has_per_node_volumes();
        let others_warning =
            if has_other_tasks { " (the other tasks' files are lost)" } else { "" };
        format!(
            "the running task's files in {} move into the volume first{others_warning}",
            paths.join(" and ")
        )
    }

    /// Adds notes about the data that the service `name` loses or no longer sees if its container
    /// changes from `old` to `new`. Returns the affected paths as a text for the user.
    /// `filled_mounts` are the new mounts into which the old container's files are moved.
    fn add_loss_notes(
        &self,
        name: &str,
        old: &ContainerSpec,
        new: &ContainerSpec,
        filled_mounts: &[&Mount],
        notes: &mut Vec<Note>,
    ) -> Option<String> {
        let mut affected_paths = None;
        let mut lost = lost_container_paths(old, new, filled_mounts);
        lost.retain(|path| !self.leaves_inner_volume(old, new, path));
        if !lost.is_empty()
            && self.state.tasks_of(name).any(|task| task.should_run && task.has_run())
        {
            let paths = lost.join(" and ");
            let note = format!(
                "what the running task has written to {paths} is LOST; `disco cp` can save it"
            );
            notes.push(note.into());
            affected_paths = Some(paths);
        }

        // If no files are lost, return the `VOLUME` paths that only the old image has. The service
        // may no longer see the data at those paths.
        let dropped = dropped_volumes(old, new);
        if affected_paths.is_none() && !dropped.is_empty() {
            affected_paths = Some(dropped.join(" and "));
        }
        for old_mount in &old.mounts {
            notes.extend(self.unused_volume_note(old_mount, new).map(Note::from));
        }
        affected_paths
    }

    /// Whether the `old` image had its data in a volume below `path`, which `new` leaves for a new
    /// volume at `path`, as when PostgreSQL 18 replaces 17. The old container itself then has no
    /// data at `path`, and `abandoned_volumes` warns of the old volume.
    fn leaves_inner_volume(&self, old: &ContainerSpec, new: &ContainerSpec, path: &str) -> bool {
        let is_left = |mount: &Mount| {
            contains(path, &mount.path)
                && old.volumes_of_image().contains(&mount.path)
                && mount.source.volume().is_some_and(|it| new.volumes().all(|used| used != it))
        };
        let is_new = |mount: &Mount| {
            mount.path == path
                && mount.source.volume().is_some_and(|it| self.state.volume(it).is_none())
        };
        old.mounts.iter().any(is_left) && new.mounts.iter().any(is_new)
    }

    /// Adds a warning for each bind mount of the service `name` to which another service writes,
    /// but on another node. The two then have separate folders, although the path is the same.
    fn add_separated_folder_notes(&self, name: &str, notes: &mut Vec<Note>) {
        let shared_folders = self.state.shared_folders(self.declaration, name);
        for folder in shared_folders.into_iter().filter(|folder| folder.is_apart) {
            let path = folder.path;
            let writer = self.project.short_name(folder.writer);
            notes.push(Note::from(format!(
                "it does not see what {writer} writes to {path}, because their data is on \
                 different nodes"
            )));
        }
    }

    /// Adds a note for each volume of the service `name`, on whether it is backed up before the
    /// update.
    fn add_backup_notes(&self, name: &str, notes: &mut Vec<Note>) {
        for (volume, backup_plan) in self.backups(name) {
            let text = self.backup_note(volume, backup_plan);
            // On a terminal, a summary line covers the attempted backups, and disabled ones need no
            // mention.
            if backup_plan.attempts_backup() || backup_plan == UpdateBackupPlan::Off {
                notes.push(Note::only_in_full(text));
            } else {
                notes.push(text.into());
            }
        }
    }

    /// Returns what happens to each of the service's volumes before a new image starts on it, and
    /// to the volumes that its migration can reach.
    pub(super) fn backups(&self, name: &str) -> Vec<(&'a str, UpdateBackupPlan)> {
        let (name, spec) = self.declaration.services.get_key_value(name).expect("it is declared");
        let mut plans =
            self.state.plan_update_backups(name, spec, self.declaration.backups.as_deref());
        let is_changed = self.state.services.get(name).is_none_or(|it| it.spec() != spec);
        // A rollback does not run `update.before`.
        let skips_migration = self.is_rollback && spec.migration_command.is_some();
        if is_changed && !skips_migration {
            plans.extend(self.state.plan_linked_backups(name, spec, Some(self.declaration)));
        }
        plans
    }

    /// Returns a note that names the volumes of the service `name` that start empty. `new_volumes`
    /// lists its volumes for which the cluster has no data.
    pub(in crate::logic::plan) fn empty_volumes(
        &self,
        name: &str,
        new_volumes: &[&str],
    ) -> Option<Note> {
        let mut names = BTreeSet::new();
        for mount in mounts(&self.declaration.services[name]) {
            if let MountSource::Volume(volume) = &mount.source
                && new_volumes.contains(&volume.as_str())
                && mount.tmpfs.is_none()
                && !per_node::is_pattern(volume)
                && self.state.renamed_to(volume).is_none()
            {
                names.insert(format!("`{}`", self.project.short_name(volume)));
            }
        }
        let names = Vec::from_iter(names);
        let full = match &names[..] {
            [] => return None,
            [only] => format!("volume {only} begins empty"),
            all => format!("volumes {} begin empty", all.join(", ")),
        };

        // When a Compose stack is first deployed, its own volumes are expected to be empty, so a
        // terminal omits the note. The names of a stack's services and volumes begin with `STACK-`.
        // A volume without that prefix is external, and should already have data.
        let is_new_project =
            self.state.script_of(self.project).is_none_or(|script| script.deployed().is_none());
        let service = self.project.short_name(name);
        let belong_to_stack = service.split_once('-').is_some_and(|(stack, _)| {
            names.iter().all(|quoted| quoted.starts_with(&format!("`{stack}-")))
        });
        Some(if is_new_project && belong_to_stack { Note::only_in_full(full) } else { full.into() })
    }

    /// Returns a note on whether the volume is backed up before the new image starts on it.
    fn backup_note(&self, volume: &str, backup_plan: UpdateBackupPlan) -> String {
        // A backup pauses the service, so say how long the previous one did.
        let mut pause = String::new();
        if let Some(record) = self.state.volume(volume)
            && let Some((_, last_backup)) = self.state.current_backup(record.number)
            && let Some(statistics) = last_backup.details
        {
            pause = format!(" (the last pause was {})", duration(statistics.paused_ms));
        }
        let volume = self.project.short_volume_name(per_node::declared_name(volume));
        // Above this size, a volume's first backup does not start automatically.
        let large = size(COPY_UNASKED_BYTES_MAX);

        let reason = match backup_plan {
            UpdateBackupPlan::Promised => {
                return format!("volume `{volume}` is backed up first{pause}");
            }
            UpdateBackupPlan::BestEffort => {
                return format!(
                    "volume `{volume}` is backed up first{pause}, but the update continues if that \
                     fails"
                );
            }
            // The volume has never been backed up before.
            UpdateBackupPlan::First => {
                return format!(
                    "volume `{volume}` is backed up first, but the update continues if that first \
                     backup fails or is larger than {large}"
                );
            }
            // The backup would be stored on the same disk as the volume.
            UpdateBackupPlan::OwnDisk => {
                return format!(
                    "volume `{volume}` is backed up first on its own disk{pause}, but the update \
                     continues if that fails or the disk is too full"
                );
            }
            UpdateBackupPlan::OnDevice => {
                return format!(
                    "volume `{volume}` is backed up first{pause}, but the update continues if that \
                     fails or takes more than {}",
                    duration(DEVICE_BACKUP_WAIT_MS)
                );
            }
            UpdateBackupPlan::InTurn => {
                return format!(
                    "volume `{volume}` is backed up on each node when its turn comes, but the \
                     update continues if that fails or takes too long"
                );
            }
            UpdateBackupPlan::Linked => {
                return format!(
                    "volume `{volume}` is backed up before the migration{pause}, but the update \
                     continues if that fails or takes more than {}",
                    duration(LINKED_BACKUP_WAIT_MS)
                );
            }
            UpdateBackupPlan::Postponed => {
                return format!("volume `{volume}` is backed up first, when its node is back");
            }
            UpdateBackupPlan::Off => "its `backup` is off",
            UpdateBackupPlan::NoLocation => "there is no other node or bucket for a backup",
            UpdateBackupPlan::NodeAway => "its node or disk is unavailable",
            UpdateBackupPlan::TooLarge => "a large first backup would take too long",
        };
        format!("volume `{volume}` is not backed up first: {reason}")
    }

    /// Describes, for the user, the paths whose files are lost if the service `name` is removed,
    /// because they are stored in its containers. Returns `None` if there are none, or no task has
    /// run.
    pub(crate) fn paths_lost_by_removal(&self, name: &str) -> Option<String> {
        let container = self.state.services.get(name)?.spec().container.as_ref()?;
        if !self.state.tasks_of(name).any(|task| task.should_run && task.has_run()) {
            return None;
        }
        let paths = container.data_paths_without_volume(self.state.allows(levels::SHARED_FILES));

        // Earlier releases did not look up an image's `VOLUME` paths. So a service that one of them
        // deployed may have data in its container at unknown paths. Warn without naming a path.
        let are_image_volumes_unknown = container.image_volumes.is_none();
        // A cluster that is not yet upgraded records no such paths, so every service would warn.
        let records_image_volumes = || self.state.allows(levels::LOCAL_VOLUMES);
        if are_image_volumes_unknown && records_image_volumes() {
            return Some("a VOLUME of its image".into());
        }
        if paths.is_empty() { None } else { Some(paths.join(" and ")) }
    }

    /// Returns a note for each volume that `container` gets without declaring it, and that
    /// `old_container` did not have.
    fn implicit_volume_notes(
        &self,
        container: &ContainerSpec,
        old_container: Option<&ContainerSpec>,
    ) -> Vec<Note> {
        let mut notes = Vec::new();
        for mount in &container.mounts {
            let Some(volume) = mount.source.volume() else { continue };
            if let Some(old_container) = old_container
                && old_container.volumes().any(|old| old == volume)
            {
                continue;
            }
            notes.extend(self.implicit_volume_note(mount, volume));
        }
        notes
    }

    /// Returns a note that tells the user why `mount` is stored in `volume`, although they declared
    /// no volume. Returns `None` unless the mount is a `VOLUME` of the image, or holds uploaded
    /// files.
    ///
    /// `Note::new` takes a full text, and a short one for terminals.
    fn implicit_volume_note(&self, mount: &Mount, volume: &str) -> Option<Note> {
        let volume = self.project.short_name(per_node::declared_name(volume));
        if mount.initial_content == Some(MountContent::FromImage) {
            return Some(Note::new(
                format!(
                    "the image's VOLUME {} is the volume `{volume}` (`image_volumes: false` \
                     turns this off)",
                    mount.path
                ),
                format!("{} is kept in the volume `{volume}`", mount.path),
            ));
        }

        let MountSource::Local(uploaded_files) = &mount.source else { return None };
        let path = uploaded_files.declared_path();
        // Only a writable upload gets a volume of its own. Uploads that overlap with it share that
        // volume. For example, `./data/db` is stored in the volume of `./data`.
        let volume_root = &mount.location_in_volume()?.root;
        let has_own_volume = volume_root == path && !mount.read_only;
        if !has_own_volume {
            return Some(Note::from(format!(
                "{path} is in the volume `{volume}`, because it overlaps with files that are \
                 written"
            )));
        }
        // The hint says that the user can avoid the volume by making the mount read-only.
        Some(Note::new(
            format!("{path} is the volume `{volume}` (`:ro` needs no volume)"),
            format!("{path} is kept on the server, and changes are not copied back"),
        ))
    }

    /// Returns a note if the new `container` can no longer see the data of the mount `old`, whose
    /// volume was created implicitly for a `VOLUME` of the image or for uploaded files. That
    /// happens if the volume is no longer mounted, or the path changes between file and folder.
    fn unused_volume_note(&self, old: &Mount, container: &ContainerSpec) -> Option<String> {
        let volume = old.source.volume()?;
        let is_implicit = old.initial_content == Some(MountContent::FromImage)
            || matches!(old.source, MountSource::Local(_));
        // A volume that is merged into another one takes its data along.
        if !is_implicit || self.merges.iter().any(|merge| merge.from == volume) {
            return None;
        }
        let path = &old.path;
        let short = self.project.short_name(volume);
        if !container.volumes().any(|used| used == volume) {
            return Some(format!("it no longer uses the volume `{short}`, which has its {path}"));
        }

        // Find the new mount with the same source, such as `./data`.
        let old_source = old.source.as_declared();
        let new = container.mounts.iter().find(|mount| mount.source.as_declared() == old_source)?;
        if is_single_file(new) == is_single_file(old) {
            return None;
        }
        Some(format!(
            "{path} changes between file and folder, so the service no longer sees that path's \
             data in the volume `{short}`"
        ))
    }
}

/// Returns a note for each volume of which `container` gets one on each node, unless
/// `old_container` had that volume too. A user may expect the nodes to share the data.
fn per_node_notes(
    project: &ProjectName,
    container: &ContainerSpec,
    old_container: Option<&ContainerSpec>,
) -> impl Iterator<Item = String> {
    let is_new = |name: &&str| old_container.is_none_or(|old| old.volumes().all(|it| it != *name));
    let volumes: BTreeSet<&str> = container.volumes().filter(is_new).collect();
    volumes.into_iter().map(|volume| {
        let name = project.short_name(per_node::declared_name(volume));
        format!("each node has its own volume `{name}`, named `{name}@NODE`")
    })
}

/// Returns a warning if the service stores data in the container itself instead of a volume, where
/// it is lost when the container is replaced.
fn container_storage_note(
    spec: &ServiceSpec,
    container: &ContainerSpec,
    keeps_shared_files: bool,
) -> Option<String> {
    let paths_without_volume = container.data_paths_without_volume(keeps_shared_files);
    if paths_without_volume.is_empty() {
        return None;
    }
    let (unit, loss) =
        if spec.schedule.is_some() { ("run", "its end") } else { ("task", "an update") };
    Some(format!(
        "each {unit} has its own {}, which {loss} loses",
        paths_without_volume.join(" and ")
    ))
}

/// Returns the paths at which the `old` container has stored data in its own file system, and whose
/// files are lost when `new` replaces it.
///
/// For example, a database ran without a volume, and the update mounts one at its data path. The
/// old files survive only if the update copies them into that volume. `filled_mounts` lists the
/// mounts that get such a copy.
fn lost_container_paths(
    old: &ContainerSpec,
    new: &ContainerSpec,
    filled_mounts: &[&Mount],
) -> Vec<String> {
    // Paths that still have no volume get a warning of their own.
    let mut unaffected = new.data_paths_without_volume(true);
    // A file that is still shared keeps its content.
    unaffected.extend(old.mounts.iter().filter_map(|old_mount| {
        let path = &old_mount.shared_file()?.path;
        let mut shared = new.mounts.iter().filter_map(Mount::shared_file);
        shared.any(|file| file.path == *path).then(|| old_mount.path.clone())
    }));
    let is_copied = |path: &str| filled_mounts.iter().any(|mount| contains(&mount.path, path));
    // If a path becomes read-only, assume that nothing was written to it.
    let is_read_only =
        |path: &str| new.mounts.iter().any(|mount| mount.path == path && mount.read_only);
    paths_with_data_in_container(old, new)
        .filter(|path| !unaffected.contains(path) && !is_copied(path) && !is_read_only(path))
        .collect()
}

/// Returns the paths at which `old` probably has data but no volume: the image's `VOLUME` paths
/// where it mounted nothing, and writable uploads that have no volume yet.
fn paths_with_data_in_container(
    old: &ContainerSpec,
    new: &ContainerSpec,
) -> impl Iterator<Item = String> {
    // Use the `VOLUME` paths of `new`, because earlier releases did not record them for `old`.
    let unmounted_image_volumes = image_volumes::uncovered(new.volumes_of_image(), old);
    unmounted_image_volumes.into_iter().chain(old.writable_uploads_without_volume())
}

/// Returns whether `mount`, in the `next` spec of the service `name`, takes the place of another
/// volume, as when a new image moves its `VOLUME` from `/db/data` to `/db`. The data then stays in
/// the old volume, so the user needs a warning.
pub(super) fn replaces_other_volume(
    state: &State,
    name: &str,
    next: &ServiceSpec,
    mount: &Mount,
) -> bool {
    let Some(service) = state.services.get(name) else { return false };
    let (Some(old_container), Some(new_container)) = (&service.spec().container, &next.container)
    else {
        return false;
    };
    // A mount of uploaded project files gets its content from those files, not from an image's
    // `VOLUME`.
    let holds_uploaded_files = mount.location_in_volume().is_some();
    if holds_uploaded_files {
        return false;
    }

    // Case 1: a volume was mounted at or below the same path, and is no longer used.
    let is_unused = |volume: &str| next.stateful_mounts().all(|used| used != volume);
    let covers_unused_volume = old_container
        .mounts
        .iter()
        .any(|old| contains(&mount.path, &old.path) && old.source.volume().is_some_and(is_unused));
    if covers_unused_volume {
        return true;
    }

    // Case 2: the new image has dropped a `VOLUME`, and may now expect that data at any path.
    !dropped_volumes(old_container, new_container).is_empty()
}

/// The `VOLUME`s of the old image that the new one lacks, and whose volumes nothing mounts instead.
fn dropped_volumes<'a>(before: &'a ContainerSpec, next: &ContainerSpec) -> Vec<&'a str> {
    let Some(ImageVolumes::At(paths)) = &next.image_volumes else { return Vec::new() };
    let is_dropped = |old: &&Mount| {
        old.initial_content == Some(MountContent::FromImage)
            && !paths.contains(&old.path)
            && next.mounts.iter().all(|mount| mount.source != old.source)
    };
    before.mounts.iter().filter(is_dropped).map(|old| old.path.as_str()).collect()
}

/// Returns the old and the new path on the node of each project file or folder that is mounted in
/// place, because the node runs on the machine that has the project. If the project folder is
/// moved, these paths change, but the data moves with them.
pub(super) fn moved_folders(before: Option<&ModuleSet>, next: &ModuleSet) -> Vec<(String, String)> {
    let Some(before) = before else { return Vec::new() };
    let mut next = FileList::from_modules(&next.files).on_node;
    let before = FileList::from_modules(&before.files).on_node.into_iter();
    before.filter_map(|(path, old_path)| Some((old_path, next.remove(&path)?))).collect()
}

/// Returns whether `mount` is one uploaded file in a volume, rather than a folder.
fn is_single_file(mount: &Mount) -> bool {
    mount.location_in_volume().is_some_and(|location| location.is_file)
}

fn mounts(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    spec.container.iter().flat_map(|container| &container.mounts)
}
