//! Handles mounts of paths in the user's project folder, like `./data` (`LocalFiles`).
//!
//! `disco apply` uploads such a path as an archive. If a service may write to the path, the node
//! unpacks the archive into a volume. A `Declaration` lists the services that a deploy asks for.

pub(in crate::logic::state) mod wanted;

use crate::logic::{levels, state::State};
use disco_model::{
    base::{ids::NodeId, per_node, shell},
    projects::{
        project::ProjectName,
        script::{Declaration, ModuleSet},
    },
    services::{
        container::{LocalFiles, Mount, MountSource, contains},
        service::{ServiceSpec, service_of_one_off},
        service_record::ServiceRecord,
        task::{TaskNumber, TaskRecord, TaskReport},
    },
    volumes::local_volumes::{LocalVolumes, VolumeMerge, below},
};
use std::collections::BTreeMap;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the paths beside the project's cluster.js, like `./data`, whose files are stored in
    /// an existing volume. Each comes with whether it is a single file.
    pub fn local_volumes(&self, project: &ProjectName) -> LocalVolumes {
        let mut paths = self
            .script_of(project)
            .and_then(|script| script.local_volumes.clone())
            .unwrap_or_default();
        let services = self.services.values().filter(|service| project.owns(&service.name));
        paths.extend(services.flat_map(|service| volume_root_paths(service.spec())));
        paths.retain(|path, _| self.has_volume_for_path(project, path));
        paths
    }

    /// Whether the project's `path`, like `./data`, has a volume, or has one on some node.
    pub(crate) fn has_volume_for_path(&self, project: &ProjectName, path: &str) -> bool {
        let name = self.volume_of_path(project, path);
        self.volume(&name).is_some() || self.volumes_for(&per_node::pattern(&name)).next().is_some()
    }

    /// Removes the mark of `disco restart` from the uploaded files that the node has applied
    /// completely. The mark tells a node to apply content cautiously, and to delete nothing. Call
    /// it when the update of the service `name` completes.
    ///
    /// The content is then like that of `disco up`, so a restored volume gets all of it. The spec
    /// changes in place, because no task needs to be replaced.
    pub(in crate::logic::state) fn unmark_delivered_uploads(&mut self, name: &str) {
        let Some(version) = self.services.get(name).map(|service| service.version) else { return };
        if !self.allows(levels::SAFE_RESTARTS)
            || !self.tasks_of(name).any(|task| task.version == version && task.has_run())
        {
            return;
        }
        let Some(service) = self.services.get_mut(name) else { return };
        let held = service.withheld_files.as_deref().unwrap_or_default();
        let container = service.specs.get_mut(&version).and_then(|spec| spec.container.as_mut());
        for mount in container.into_iter().flat_map(|container| &mut container.mounts) {
            if let MountSource::Local(files) = &mut mount.source
                && held.iter().all(|held| held.path != files.declared_path())
                && let Some(part) = &mut files.location_in_volume
            {
                part.is_from_restart = None;
            }
        }
    }

    /// Returns the project's paths, like `./data`, for which Disco may have created a volume, each
    /// with whether it is a single file. The caller checks which of these volumes exist.
    fn paths_that_may_have_volumes(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> LocalVolumes {
        let mut is_file_by_path = self.local_volumes(project);

        // The list above is the project's stored record of such paths. Earlier releases dropped a
        // path from it when its service was removed, although the volume stayed. So add the folders
        // that the declaration mounts too.
        for files in declaration.services.values().flat_map(ServiceSpec::local_files) {
            if files.location_in_volume.as_ref().is_some_and(|location| !location.is_file) {
                is_file_by_path.entry(files.declared_path().to_owned()).or_insert(false);
            }
        }
        is_file_by_path
    }

    /// Returns the volumes that must be merged into a volume of `declaration`. If `./data/db` had
    /// its own volume and the declaration now mounts `./data`, the inner volume's files must be
    /// copied into the outer one.
    pub(crate) fn merges_for(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Vec<VolumeMerge> {
        let mounts = || declaration.services.values().flat_map(ServiceSpec::local_files);
        // The paths that may have a volume already, each with whether it is a single file.
        let candidate_paths = self.paths_that_may_have_volumes(project, declaration);

        // A volume is merged if no declared service uses it, and its path lies in a declared
        // volume.
        let merge_for = |(path, is_file): (&String, &bool)| {
            let from = self.volume_of_path(project, path);
            let from_number = self.volume(&from)?.number;
            if declaration.services.values().any(|spec| uses(spec, &from)) {
                return None;
            }
            // Find the declared volume that contains `path`, and the path that it stores, like
            // `./data`.
            let (outer_volume, outer_path) = mounts().find_map(|files| {
                let location =
                    files.location_in_volume.as_ref().filter(|it| contains(&it.root, path))?;
                Some((files.volume.clone()?, &location.root))
            })?;
            // For `./data/db` inside `./data`, this is `db`.
            let relative_path = below(outer_path, path);

            // The volume of a single file holds that file under its name, so it goes into the
            // parent folder.
            let subpath = if *is_file {
                relative_path.rsplit_once('/').map_or("", |(folder, _)| folder)
            } else {
                relative_path
            };
            if per_node::is_per_node(&outer_volume) {
                return None;
            }
            Some(VolumeMerge { from, from_number, into: outer_volume, subpath: subpath.to_owned() })
        };
        candidate_paths.iter().filter_map(merge_for).collect()
    }

    /// Checks that applying `declaration` would not require data to move to another node, which
    /// only `disco volume move` may do. Returns the node of each existing volume, and of each new
    /// volume that can only be created on one particular node.
    ///
    /// # Errors
    /// Returns a message with advice if volumes that must be merged or used together are on
    /// different nodes, or if there would be too many volumes. Also refuses options, such as a
    /// size, for a volume that will disappear in a merge.
    pub fn check_volumes_are_colocated(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Result<BTreeMap<String, NodeId>, String> {
        let mut volume_nodes: BTreeMap<&str, NodeId> =
            self.volumes().map(|(name, volume)| (name, volume.node)).collect();

        // If `./data/db` has a volume and `./data` is now mounted, the first is merged into the
        // volume of `./data`. Both must be on the same node.
        let merges = self.merges_for(project, declaration);
        for merge in &merges {
            let node = self.check_volume_merge(project, declaration, merge, &volume_nodes)?;
            volume_nodes.insert(&merge.into, node);
        }

        // Each check may add new volumes to `volume_nodes`. A service that is checked later and
        // mounts such a volume must then run on the same node.
        for (name, spec) in &declaration.services {
            self.check_service_volumes_colocated(project, name, spec, &mut volume_nodes)?;
        }

        if volume_nodes.len() > self.capacity().volumes {
            return Err(self.too_many_volumes());
        }
        Ok(volume_nodes.into_iter().map(|(name, node)| (name.to_owned(), node)).collect())
    }

    /// Checks that one volume can be merged into another, and returns the node where that happens.
    /// `volume_nodes` has the node of each volume.
    ///
    /// Suppose that `./data/db` has a volume, and the project now mounts `./data`. The "inner"
    /// volume, `from`, is then copied into the folder `db` (`subpath`) of the "outer" one, `into`.
    ///
    /// # Errors
    /// The declaration still has options for the inner volume, or the volumes are on different
    /// nodes.
    fn check_volume_merge(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        merge: &VolumeMerge,
        volume_nodes: &BTreeMap<&str, NodeId>,
    ) -> Result<NodeId, String> {
        let VolumeMerge { from, into, subpath, .. } = merge;
        let inner = project.short_name(from);
        let outer = project.short_name(into);
        let merge_text =
            format!("the volume `{inner}` becomes the folder /{subpath} of the volume `{outer}`");

        // Despite its name, `backups` holds all options of volumes.
        let inner_has_options = declaration.backups.as_ref().is_some_and(|options| {
            options.volumes.contains_key(from)
                || options.sizes.contains_key(from)
                || options.disks.contains_key(from)
        });
        if inner_has_options {
            return Err(format!(
                "{merge_text}, because their folders overlap: give its options to `{outer}` instead"
            ));
        }

        let inner_node = volume_nodes[from.as_str()];
        if let Some(&outer_node) = volume_nodes.get(into.as_str())
            && outer_node != inner_node
        {
            let other_node = self.volume_node_label(outer_node);
            return Err(format!(
                "{merge_text}, which is on another node: first run `disco volume move {} {other_node}`",
                shell::word(&inner)
            ));
        }
        Ok(inner_node)
    }

    /// Checks that the volumes of the service `name` are all on one node, and assigns new volumes
    /// to that node where necessary. Does nothing unless one of these two cases applies:
    ///
    /// - The service mounts a project path like `./data`, which is stored in a volume.
    /// - An update adds a volume at a path where the old container has stored files. These are
    ///   copied into the volume, so it must be created on that container's node.
    ///
    /// `volume_nodes` maps each volume to its node. In the second case, this function adds the
    /// service's new volumes to that map, with the old container's node.
    ///
    /// # Errors
    /// Returns a message that names a volume on another node.
    fn check_service_volumes_colocated<'a>(
        &self,
        project: &ProjectName,
        name: &str,
        spec: &'a ServiceSpec,
        volume_nodes: &mut BTreeMap<&'a str, NodeId>,
    ) -> Result<(), String> {
        let is_new_volume = |mount: &&Mount| {
            mount.source.volume().is_some_and(|volume| !volume_nodes.contains_key(volume))
        };
        // The second case: `old_task` has files that must be copied into the volumes of `mounts`.
        let old_container_node = match self.task_with_files_for_volumes(name, spec) {
            Some((old_task, mounts)) if mounts.iter().any(is_new_volume) => Some(old_task.node),
            _ => None,
        };

        let stores_project_path =
            spec.local_files().any(|files| files.location_in_volume.is_some());
        if spec.has_per_node_volumes() || (old_container_node.is_none() && !stores_project_path) {
            return Ok(());
        }

        // The service must run on the old container's node, or else on that of its first volume.
        let placed_volumes = || {
            spec.stateful_mounts().filter_map(|volume| Some((volume, *volume_nodes.get(volume)?)))
        };
        let first_volume_node = placed_volumes().next().map(|(_, node)| node);
        let Some(service_node) = old_container_node.or(first_volume_node) else { return Ok(()) };

        if let Some((volume, other_node)) = placed_volumes().find(|(_, node)| *node != service_node)
        {
            let name = project.short_name(name);
            let volume = project.short_name(volume);
            let service_node = self.volume_node_label(service_node);
            let other_node = self.volume_node_label(other_node);
            return Err(format!(
                "service `{name}` has data on {service_node}, but its volume `{volume}` is on {other_node}: \
                 `disco volume move` brings them to one node. A file or folder beside \
                 cluster.js needs no volume if all services mount it with `:ro`"
            ));
        }
        if old_container_node.is_some() {
            volume_nodes.extend(spec.stateful_mounts().map(|volume| (volume, service_node)));
        }
        Ok(())
    }

    /// Returns the node's name for a message, or its ID if it has been removed.
    fn volume_node_label(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone())
    }

    /// Begins to merge the project's volumes whose folders now lie inside the folder of another
    /// volume. Creates the outer volumes, and records the merges, which the next task carries out.
    /// Returns the services that use the inner volumes. Call it before the declaration's services
    /// are set.
    pub(in crate::logic::state) fn begin_merges(
        &mut self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Vec<String> {
        let merges = self.merges_for(project, declaration);
        // Remember which paths have volumes, so that they are found after their services are
        // removed.
        let mut local_paths = self.local_volumes(project);
        local_paths.extend(declaration.services.values().flat_map(volume_root_paths));
        if let Some(recorded) =
            self.script_mut(project).and_then(|script| script.local_volumes.as_mut())
        {
            *recorded = local_paths;
        }
        let mut users = Vec::new();
        for merge in &merges {
            let node = self.volume(&merge.from).expect("`merges_for` has found it").node;
            self.create_volume_if_missing(&merge.into, node);
            users.extend(self.users_of_volume(&merge.from).map(str::to_owned));
        }
        // Replace this project's pending merges, and keep those of other projects.
        if let Some(volumes) = &mut self.volumes {
            let mut pending = volumes.merges.take().unwrap_or_default();
            pending.retain(|merge| !project.owns(&merge.from));
            pending.extend(merges);
            volumes.merges = if pending.is_empty() { None } else { Some(pending) };
        }
        users
    }

    /// Records in the service `name` which uploaded changes its node has not applied, because they
    /// would overwrite what the service has written. `report` is the node's report on a task of
    /// this `version` of the service.
    pub(in crate::logic::state) fn record_unapplied_uploads(
        &mut self,
        name: &str,
        version: u64,
        report: &TaskReport,
    ) {
        // Only a running task of the newest version may clear the record. After a rollback it
        // stays, because the unapplied files may be why the update failed.
        let is_newest_and_no_rollback = self
            .services
            .get(name)
            .is_some_and(|service| service.version == version && service.rollback_reason.is_none());
        let is_running = report.pid != 0;
        let may_clear = is_newest_and_no_rollback && is_running;
        if report.held_files.is_none() && !may_clear {
            return;
        }

        // Each node has its own copy of a file without a volume, so only some replicas may lack an
        // edit.
        let mut held_files = report.held_files.clone();
        if self.allows(levels::WANTED_UPLOADS) {
            held_files.take_if(|held| {
                held.retain(|held| !self.is_upload_of_others(name, &held.path));
                held.is_empty()
            });
        }
        if held_files.is_none() && self.allows(levels::SHARED_FILES) {
            let replicas = self.tasks_of(name).filter(|it| it.should_run && it.version == version);
            held_files = replicas
                .filter(|task| task.number != report.number)
                .find_map(|task| task.last_report.held_files.clone());
        }

        // A one-off run of a service reports to the service from which it was derived.
        let parent_name = service_of_one_off(name).unwrap_or(name);
        if let Some(service) = self.services.get_mut(parent_name) {
            service.withheld_files = held_files;
        }
    }

    /// The volumes that are still to be copied into those of this spec.
    pub(crate) fn merges_into<'a>(
        &'a self,
        spec: &'a ServiceSpec,
    ) -> impl Iterator<Item = &'a VolumeMerge> {
        let merges = self.volumes.iter().flat_map(|volumes| volumes.merges.iter().flatten());
        merges.filter(|merge| uses(spec, &merge.into) && self.volume(&merge.from).is_some())
    }

    /// Returns the volumes whose files this task must copy into its own volumes before it starts.
    /// Each gets its current number, because it may have been moved or restored since the merge
    /// began.
    fn merges_of(&self, task: &TaskRecord) -> Vec<VolumeMerge> {
        if task.has_pending_merges != Some(true) {
            return Vec::new();
        }
        let merges = self.spec_of(task).into_iter().flat_map(|spec| self.merges_into(spec));
        merges
            .filter_map(|merge| {
                Some(VolumeMerge { from_number: self.volume(&merge.from)?.number, ..merge.clone() })
            })
            .collect()
    }

    /// Moves the volumes that the task `number` has merged into its own volumes to the trash. Call
    /// it once the task has run, because a node copies the files before it starts the program.
    pub(in crate::logic::state) fn finish_merges(&mut self, number: TaskNumber) {
        let done = self.tasks.get(&number).map(|task| self.merges_of(task)).unwrap_or_default();
        if let Some(task) = self.tasks.get_mut(&number) {
            task.has_pending_merges = None;
        }
        for VolumeMerge { from, into, .. } in done {
            // If this is refused, the volume stays. The node knows that it has copied it.
            let _ = self.move_volume_to_trash(&from);
            self.event("volume.removed", &from, &format!("its files are in the volume {into} now"));
            if let Some(volumes) = &mut self.volumes {
                volumes
                    .merges
                    .iter_mut()
                    .for_each(|merges| merges.retain(|merge| merge.from != from));
                volumes.merges.take_if(|merges| merges.is_empty());
            }
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Completes a declaration with what only the cluster knows. Names in the declaration must
    /// already have their project's prefix. `is_dry_run` says that it is only being previewed.
    pub fn complete_declaration(
        &self,
        project: &ProjectName,
        declaration: &mut Declaration,
        is_dry_run: bool,
    ) {
        // A project that asks for backups in S3 gets the bucket that the cluster already has.
        self.share_own_bucket(project, declaration);
        // If the files of a mount are unchanged, keep its deployed archive, so that the service
        // does not restart.
        for (name, spec) in &mut declaration.services {
            let deployed_spec = self.services.get(name).map(|service| service.spec());
            for files in local_files_mut(spec) {
                self.reuse_deployed_content(project, files, deployed_spec);
            }
        }
        // Note which services mount the same host folder, so that they are placed on one node.
        self.record_shared_folders(project, declaration, is_dry_run);
    }

    /// Records in `declaration` which services mount the same host folders, so that they are placed
    /// on one node.
    fn record_shared_folders(
        &self,
        project: &ProjectName,
        declaration: &mut Declaration,
        is_dry_run: bool,
    ) {
        // This feature comes together with implicit volumes for paths like `./data`. A project gets
        // both only when a user deploys or previews it, because a mere upgrade must change no
        // service.
        if !self.uses_implicit_volumes(project, is_dry_run) {
            return;
        }
        // Without a change by a user, cluster.js has merely run again, as after an election.
        // Existing services then keep the folders that are recorded for them.
        let has_unapplied_version =
            self.script_of(project).is_some_and(|script| script.applied != script.version);
        let is_user_change = is_dry_run || has_unapplied_version;
        self.share_folders(declaration, is_user_change);
    }

    /// Avoids a needless restart of a service. The mount `files` is a local folder that is uploaded
    /// as an archive (`packed`), and a new archive restarts the service. So this puts the archive
    /// from `deployed_spec` back into `files`, unless the user has changed the folder.
    fn reuse_deployed_content(
        &self,
        project: &ProjectName,
        files: &mut LocalFiles,
        deployed_spec: Option<&ServiceSpec>,
    ) {
        let deployed = deployed_spec.and_then(|spec| same_mount_in(spec, files));
        let has_volume =
            files.volume.as_ref().is_some_and(|it| self.volumes_for(it).next().is_some());

        // A consent restarts the service, so a file without a volume takes one only while an edit
        // is held back. Otherwise it keeps the consent that its content was deployed with.
        if files.overwrite.is_none() || !self.has_unapplied_upload(project, files.declared_path()) {
            let same_content = deployed.filter(|it| it.fingerprint == files.fingerprint);
            files.overwrite = same_content.and_then(|it| it.overwrite.clone());
        }

        // An earlier release filled a volume only once, when creating it. So ignore new uploads for
        // the mounts of that release.
        let is_legacy_mount = files.location_in_volume.is_none();
        if has_volume && is_legacy_mount {
            files.packed = deployed.and_then(|deployed| deployed.packed);
            return;
        }

        // Other services may have been deployed with this folder since, and have changed the volume.
        let is_mounted = |_: &&LocalFiles| files.volume.iter().any(|it| self.is_mounted(it));
        let wanted = self.wanted_files(files, None).filter(is_mounted);

        // The fingerprint ignores modification times, which change the archive at each checkout.
        let has_same_content = |other: &&LocalFiles| {
            files.fingerprint.is_some() && files.fingerprint == other.fingerprint
        };
        let mut reused = deployed.filter(has_same_content).or(wanted.filter(has_same_content));
        // A folder that is missing on the user's computer is no change either: its files stay in
        // the volume. But a node may have refused the last archive, because it would overwrite the
        // service's files. Deploying without the folder is then the way to drop that archive.
        let is_only_in_volume = has_volume && files.packed.is_none();
        if is_only_in_volume && !self.can_cancel_upload(project, files) {
            let is_wanted = |own: &&LocalFiles| wanted.is_none_or(|it| it.has_same_upload(own));
            reused = deployed.filter(is_wanted).or(wanted);
        }
        if let Some(reused) = reused {
            reuse_archive(files, reused);
        }
        // If an earlier release has filled the volume, remember from which archive. The node
        // compares the volume with it, to find the files that the service has changed.
        set_first_archive(files, deployed);
    }

    /// Whether applying without the folder of the mount `files` cancels its last upload. That is so
    /// while a node holds back changes of that upload, which would overwrite the service's files.
    fn can_cancel_upload(&self, project: &ProjectName, files: &LocalFiles) -> bool {
        self.allows(levels::WITHDRAWN_UPLOADS)
            && self.has_unapplied_upload(project, files.declared_path())
    }

    /// Whether a node reports that it has not applied all changes of this mounted path.
    fn has_unapplied_upload(&self, project: &ProjectName, path: &str) -> bool {
        let services = self.services.values().filter(|service| project.owns(&service.name));
        services
            .flat_map(|service| service.withheld_files.iter().flatten())
            .any(|it| it.path == path)
    }

    /// Sets `is_from_restart` on the uploaded files in `declaration` that come from `disco
    /// restart`. A restart asks the user no questions, so the node applies such content cautiously,
    /// and deletes nothing. `set` is the uploaded version of the project. Call this after
    /// [`State::complete_declaration`].
    ///
    /// A later apply of the same content clears the flag. That replaces the task, and the node
    /// applies the remaining changes or reports a conflict.
    pub(in crate::logic::state) fn mark_restart_uploads(
        &self,
        project: &ProjectName,
        set: &ModuleSet,
        declaration: &mut Declaration,
    ) {
        if !self.allows(levels::SAFE_RESTARTS) {
            return;
        }

        // A dry run has the version 0, and the stored record of the script says nothing about it.
        let script = if set.version == 0 { None } else { self.script_of(project) };
        let origin = VersionOrigin {
            is_restart: set.scope().keeps_containers
                && set.feature_level >= Some(levels::SAFE_RESTARTS),
            is_already_applied: script.is_some_and(|script| script.applied == set.version),
            is_rollback: script.is_some_and(|script| script.is_rollback.is_some()),
            is_after_failure: script.is_some_and(|script| script.failed.is_some()),
        };

        for (name, spec) in &mut declaration.services {
            let service = self.services.get(name);
            for files in local_files_mut(spec) {
                let is_from_restart = counts_as_restart_upload(files, service, &origin);
                if let Some(part) = &mut files.location_in_volume {
                    part.is_from_restart = is_from_restart.then_some(true);
                }
            }
        }
    }

    /// Whether the project follows the rules that came with feature level 8: volumes for an image's
    /// `VOLUME`s and for writable uploaded files, and common nodes for services that share folders.
    /// A version from an earlier release keeps the old rules, so that an upgrade changes no
    /// service.
    pub(crate) fn uses_implicit_volumes(&self, project: &ProjectName, is_plan: bool) -> bool {
        (is_plan && self.allows(levels::LOCAL_VOLUMES))
            || self.script_of(project).is_some_and(|script| script.local_volumes.is_some())
    }

    /// The tasks that still use a volume that is to be merged, for each such volume. They must all
    /// end before a successor can start.
    pub(crate) fn tasks_before_merges(&self) -> impl Iterator<Item = Vec<&TaskRecord>> {
        let merges = self.volumes.iter().flat_map(|volumes| volumes.merges.iter().flatten());
        let users = move |from| {
            self.tasks.values().filter(move |task| {
                task.should_run && self.spec_of(task).is_some_and(|spec| uses(spec, from))
            })
        };
        merges.map(move |merge| users(&merge.from).collect())
    }

    /// Returns the volumes whose files this task must copy into its own volumes, leaving out those
    /// that never had content. The node can then treat a missing folder as an error.
    pub(in crate::logic::state) fn filled_merges_of(&self, task: &TaskRecord) -> Vec<VolumeMerge> {
        self.merges_of(task)
            .into_iter()
            .filter(|merge| self.volume(&merge.from).is_some_and(|from| from.is_filled.is_some()))
            .collect()
    }
}

/// Gives the newly declared mount `files` the archive of the `deployed` mount.
fn reuse_archive(files: &mut LocalFiles, deployed: &LocalFiles) {
    files.packed = deployed.packed;
    files.fingerprint = deployed.fingerprint;

    // A user consents to overwriting files in one `disco apply`, and does not repeat that in the
    // next. Keep the consent, because a changed spec would restart the service.
    if let Some(location) = &mut files.location_in_volume
        && location.overwrite.is_none()
    {
        location.overwrite =
            deployed.location_in_volume.as_ref().and_then(|it| it.overwrite.clone());
    }
}

/// Records in the mount `files` from which archive an old release has filled its volume, if the
/// `deployed` mount shows that. The node compares the volume with that archive, to find the files
/// that the service has changed. An archive is stored as an image layer, and named by its digest.
fn set_first_archive(files: &mut LocalFiles, deployed: Option<&LocalFiles>) {
    let Some(location) = &mut files.location_in_volume else { return };
    location.first_layer = deployed.and_then(|deployed| match &deployed.location_in_volume {
        Some(deployed_location) => deployed_location.first_layer,
        // Only an old release leaves a mount with a volume but no `location_in_volume`. So this
        // mount's archive is the one that filled the volume.
        None if deployed.volume.is_some() => deployed.packed.map(|packed| packed.layer),
        None => None,
    });
}

/// How a version of a project came about.
struct VersionOrigin {
    /// `disco restart` has uploaded it.
    is_restart: bool,
    /// The script only runs again, for a version that is in effect already.
    is_already_applied: bool,
    is_rollback: bool,
    /// The cluster has rolled back by itself, because an update failed.
    is_after_failure: bool,
}

/// Whether to mark the upload `files` as coming from `disco restart`.
///
/// Suppose that a user deletes `./data/a.txt` on their computer, and runs `disco restart`. That
/// command uploads the folder but asks for no confirmation, so the node must not delete the file
/// from the volume. The mark tells it so. A later `disco apply` removes the mark.
///
/// `service` is the deployed service, if it exists. `origin` says what has produced the project
/// version that is being applied.
fn counts_as_restart_upload(
    files: &LocalFiles,
    service: Option<&ServiceRecord>,
    origin: &VersionOrigin,
) -> bool {
    let has_upload = files.packed.is_some();
    if !has_upload {
        return false;
    }
    let deployed = service.and_then(|service| same_mount_in(service.spec(), files));
    let is_deployed_marked = deployed.is_some_and(is_from_restart);

    // The same archive (`packed`) is deployed already. Keep its mark if the user only restarts
    // again, or if the cluster only reruns the script.
    if deployed.is_some_and(|deployed| deployed.packed == files.packed) {
        return is_deployed_marked && (origin.is_restart || origin.is_already_applied);
    }
    // A rollback normally restores the old files exactly, and so removes the mark. The exception is
    // an automatic rollback to an upload of `disco restart` that no `disco apply` has confirmed.
    if origin.is_rollback {
        return is_deployed_marked && rolls_back_to_unconfirmed_upload(files, service, origin);
    }
    origin.is_restart
}

/// Whether the cluster rolls back by itself to an upload, `files`, whose deletions the user has
/// never confirmed. Such a rollback must not delete files either. Any other rollback restores the
/// old files exactly.
fn rolls_back_to_unconfirmed_upload(
    files: &LocalFiles,
    service: Option<&ServiceRecord>,
    target: &VersionOrigin,
) -> bool {
    let was_fully_applied = service.is_some_and(|service| has_fully_applied(service, files));
    target.is_restart && target.is_after_failure && !was_fully_applied
}

/// Whether the service's last completed version had the same content as `files`, and applied all of
/// it.
fn has_fully_applied(service: &ServiceRecord, files: &LocalFiles) -> bool {
    let Some(version) = service.last_completed else { return false };
    let Some(spec) = service.specs.get(&version) else { return false };
    spec.local_files()
        .any(|it| it.path == files.path && it.packed == files.packed && !is_from_restart(it))
}

fn is_from_restart(files: &LocalFiles) -> bool {
    files.location_in_volume.as_ref().is_some_and(|part| part.is_from_restart.is_some())
}

/// Returns the mount in `spec` that has the same source path as `files`.
fn same_mount_in<'a>(spec: &'a ServiceSpec, files: &LocalFiles) -> Option<&'a LocalFiles> {
    spec.local_files().find(|other| other.path == files.path)
}

fn local_files_mut(spec: &mut ServiceSpec) -> impl Iterator<Item = &mut LocalFiles> {
    let mounts = spec.container.iter_mut().flat_map(|container| &mut container.mounts);
    mounts.filter_map(|mount| {
        if let MountSource::Local(files) = &mut mount.source { Some(files) } else { None }
    })
}

/// The paths for which the service's volumes stand, and whether they are files.
fn volume_root_paths(spec: &ServiceSpec) -> impl Iterator<Item = (String, bool)> {
    spec.local_files().filter(|files| files.volume.is_some()).map(|files| {
        match &files.location_in_volume {
            Some(part) => (part.root.clone(), part.is_file && part.root == files.declared_path()),
            None => (files.declared_path().to_owned(), false),
        }
    })
}

fn uses(spec: &ServiceSpec, volume: &str) -> bool {
    spec.stateful_mounts().any(|name| name == volume)
}
