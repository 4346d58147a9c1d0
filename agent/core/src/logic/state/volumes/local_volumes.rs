//! The volumes that stand for files and folders beside cluster.js: which content their services
//! get, and how two of them become one.

use crate::logic::{kinds, state::State};
use disco_model::{
    base::ids::NodeId,
    projects::{
        project::ProjectName,
        script::{Declaration, ModuleSet},
    },
    services::{
        container::{LocalFiles, Mount, MountSource, contains},
        service::{ServiceSpec, single_of},
        task::{TaskNumber, TaskRecord, TaskReport},
    },
    volumes::{
        local_files::volume_name,
        local_volumes::{LocalVolumes, VolumeMerge, below},
    },
};
use std::collections::BTreeMap;

impl State {
    /// The paths for which the project has volumes.
    pub fn local_volumes(&self, project: &ProjectName) -> LocalVolumes {
        let mut all = self
            .script_of(project)
            .and_then(|script| script.local_volumes.clone())
            .unwrap_or_default();
        let own = self.services.values().filter(|service| project.owns(&service.name));
        all.extend(own.flat_map(|service| roots(service.spec())));
        all.retain(|path, _| self.volume(&project.full_name(&volume_name(path))).is_some());
        all
    }

    /// Adds what a declaration with full names takes from the state. `is_plan`: its modules are not
    /// in the state yet.
    pub fn complete(&self, project: &ProjectName, declaration: &mut Declaration, is_plan: bool) {
        self.share_own_bucket(project, declaration);
        let is_new = is_plan
            || self.script_of(project).is_some_and(|script| script.applied != script.version);
        for (name, spec) in &mut declaration.services {
            let known = self.services.get(name).map(|service| service.spec());
            for mount in spec.container.iter_mut().flat_map(|container| &mut container.mounts) {
                let MountSource::Local(files) = &mut mount.source else { continue };
                let before = known
                    .into_iter()
                    .flat_map(local_files)
                    .find(|before| before.path == files.path);
                let has_volume =
                    files.volume.as_ref().is_some_and(|volume| self.volume(volume).is_some());
                let is_held = self.allows(kinds::WITHDRAWN_UPLOADS)
                    && self.has_held_files(project, files.written_path());
                keep_content(files, before, has_volume, is_held);
            }
        }
        if self.has_rules_of_kind_8(project, is_plan) {
            self.share_folders(declaration, is_new);
        }
    }

    /// Whether a node reports that it has not applied all changes of this mounted path.
    fn has_held_files(&self, project: &ProjectName, path: &str) -> bool {
        let services = self.services.values().filter(|service| project.owns(&service.name));
        services.flat_map(|service| service.held_files.iter().flatten()).any(|it| it.path == path)
    }

    /// Sets `VolumePart::is_from_restart` for the content that `disco restart` sends. Call it after
    /// [`State::complete`].
    ///
    /// Content stays marked only while changes remain (see [`State::unmark_delivered_uploads`]). A
    /// later apply of the same content removes the mark. That replaces the task, and the node
    /// applies the remaining changes or reports a conflict.
    pub(in crate::logic::state) fn mark_restart_uploads(
        &self,
        project: &ProjectName,
        set: &ModuleSet,
        declaration: &mut Declaration,
    ) {
        if !self.allows(kinds::SAFE_RESTARTS) {
            return;
        }
        // A plan has no version yet, and the script's record says nothing about it.
        let script = self.script_of(project).filter(|_| set.version != 0);
        let is_repeated = script.is_some_and(|script| script.applied == set.version);
        let is_rollback = script.is_some_and(|script| script.is_return.is_some());
        let is_automatic = script.is_some_and(|script| script.failed.is_some());
        let is_restart = set.scope().keeps_containers && set.kind >= Some(kinds::SAFE_RESTARTS);

        for (name, spec) in &mut declaration.services {
            let service = self.services.get(name);
            let completed = service.and_then(|it| it.specs.get(&it.last_completed?));
            for mount in spec.container.iter_mut().flat_map(|container| &mut container.mounts) {
                let MountSource::Local(files) = &mut mount.source else { continue };
                let mut deployed = service.into_iter().flat_map(|it| local_files(it.spec()));
                let before = deployed.find(|before| before.path == files.path);
                let was_marked = before.is_some_and(is_from_restart);

                let is_marked = if files.packed.is_none() {
                    false
                } else if before.is_some_and(|before| before.packed == files.packed) {
                    was_marked && (is_restart || is_repeated)
                } else if is_rollback {
                    // A rollback must restore all files. But if a restart fails, its automatic
                    // rollback must not delete the files that an earlier restart has left.
                    let mut earlier = completed.into_iter().flat_map(|spec| local_files(spec));
                    let was_delivered = earlier.any(|it| {
                        it.path == files.path && it.packed == files.packed && !is_from_restart(it)
                    });
                    is_restart && is_automatic && was_marked && !was_delivered
                } else {
                    is_restart
                };
                if let Some(part) = &mut files.part {
                    part.is_from_restart = is_marked.then_some(true);
                }
            }
        }
    }

    /// Removes the mark of a restart from the content that the node has applied completely. Call it
    /// when the service's update completes.
    ///
    /// The content is then like that of `disco up`, so a restored volume gets all of it. The spec
    /// changes in place, because no task needs to be replaced.
    pub(in crate::logic::state) fn unmark_delivered_uploads(&mut self, name: &str) {
        let Some(version) = self.services.get(name).map(|service| service.version) else { return };
        if !self.allows(kinds::SAFE_RESTARTS)
            || !self.tasks_of(name).any(|task| task.version == version && task.has_run())
        {
            return;
        }
        let Some(service) = self.services.get_mut(name) else { return };
        let held = service.held_files.as_deref().unwrap_or_default();
        let container = service.specs.get_mut(&version).and_then(|spec| spec.container.as_mut());
        for mount in container.into_iter().flat_map(|container| &mut container.mounts) {
            if let MountSource::Local(files) = &mut mount.source
                && held.iter().all(|held| held.path != files.written_path())
                && let Some(part) = &mut files.part
            {
                part.is_from_restart = None;
            }
        }
    }

    /// Whether the modules get volumes for images and files, and shared folders. See
    /// `ScriptRecord::local_volumes`.
    pub(crate) fn has_rules_of_kind_8(&self, project: &ProjectName, is_plan: bool) -> bool {
        (is_plan && self.allows(kinds::LOCAL_VOLUMES))
            || self.script_of(project).is_some_and(|script| script.local_volumes.is_some())
    }

    /// The volumes that become parts of the declaration's volumes.
    pub(crate) fn merges_for(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Vec<VolumeMerge> {
        let mounts = || declaration.services.values().flat_map(local_files);
        let mut inner = self.local_volumes(project);
        // An earlier release has kept no record of the volumes of removed services.
        for files in mounts().filter(|files| files.part.as_ref().is_some_and(|part| !part.is_file))
        {
            inner.entry(files.written_path().to_owned()).or_default();
        }
        let merge = |(path, is_file): (&String, &bool)| {
            let from = project.full_name(&volume_name(path));
            let from_number = self.volume(&from)?.number;
            if declaration.services.values().any(|spec| uses(spec, &from)) {
                return None;
            }
            let (into, root) = mounts().find_map(|files| {
                let root = &files.part.as_ref().filter(|part| contains(&part.root, path))?.root;
                Some((files.volume.clone()?, root))
            })?;
            let below = below(root, path);
            let below = if *is_file {
                below.rsplit_once('/').map_or("", |(folder, _)| folder)
            } else {
                below
            };
            Some(VolumeMerge { from, from_number, into, below: below.to_owned() })
        };
        inner.iter().filter_map(merge).collect()
    }

    /// Checks that no data has to change its node for this declaration. Only `disco volume move`
    /// does that. Returns the node of each volume that exists or gets its node with the
    /// declaration.
    ///
    /// # Errors
    /// Which volumes are apart, and what to do.
    pub fn check_together(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Result<BTreeMap<String, NodeId>, String> {
        let volumes_max = self.capacity().volumes;
        let short = |name: &str| project.short_name(name).into_owned();
        let name_of = |node: NodeId| {
            self.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone())
        };
        let mut nodes: BTreeMap<&str, NodeId> =
            self.volumes().map(|(name, volume)| (name, volume.node)).collect();

        let merges = self.merges_for(project, declaration);
        for VolumeMerge { from, into, below, .. } in &merges {
            let what = format!(
                "the volume `{}` becomes the folder /{below} of the volume `{}`",
                short(from),
                short(into)
            );
            if declaration.backups.iter().any(|all| {
                all.volumes.contains_key(from)
                    || all.sizes.contains_key(from)
                    || all.disks.contains_key(from)
            }) {
                return Err(format!(
                    "{what}, because their folders overlap: give its options to `{}` instead",
                    short(into)
                ));
            }
            let here = nodes[from.as_str()];
            let there = nodes.get(into.as_str()).copied();
            if let Some(there) = there.filter(|there| *there != here).map(name_of) {
                return Err(format!(
                    "{what}, which is on another node: first run `disco volume move {} {there}`",
                    short(from)
                ));
            }
            nodes.insert(into, here);
        }

        // The same order as in `declare`: the first task that has files for a new volume decides
        // its node.
        for (name, spec) in &declaration.services {
            let volumes = |mounts: Vec<&Mount>| {
                mounts
                    .iter()
                    .filter_map(|mount| mount.source.volume())
                    .any(|name| !nodes.contains_key(name))
            };
            let donor = self
                .donor(name, spec)
                .and_then(|(task, mounts)| volumes(mounts).then_some(task.node));
            let mut placed = spec.data().filter_map(|data| Some((data, *nodes.get(data)?)));
            let Some(home) = donor.or_else(|| placed.next().map(|(_, node)| node)) else {
                continue;
            };
            let is_implied = donor.is_some() || local_files(spec).any(|files| files.part.is_some());
            if is_implied && let Some((data, there)) = placed.find(|(_, node)| *node != home) {
                let name = short(name);
                let data = short(data);
                let home = name_of(home);
                let there = name_of(there);
                return Err(format!(
                    "service `{name}` has data on {home}, but its volume `{data}` is on {there}: \
                     `disco volume move` brings them to one node. A file or folder beside \
                     cluster.js needs no volume if all services mount it with `:ro`"
                ));
            }
            if donor.is_some() {
                nodes.extend(spec.data().map(|data| (data, home)));
            }
        }

        if nodes.len() > volumes_max {
            return Err(self.too_many_volumes());
        }
        Ok(nodes.into_iter().map(|(name, node)| (name.to_owned(), node)).collect())
    }

    /// Starts to merge the volumes whose folders overlap, and returns the services that used them.
    /// Call it before the declaration's services are set.
    pub(in crate::logic::state) fn begin_merges(
        &mut self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Vec<String> {
        let merges = self.merges_for(project, declaration);
        let mut local = self.local_volumes(project);
        local.extend(declaration.services.values().flat_map(roots));
        if let Some(recorded) =
            self.script_mut(project).and_then(|script| script.local_volumes.as_mut())
        {
            *recorded = local;
        }
        let mut users = Vec::new();
        for merge in &merges {
            let node = self.volume(&merge.from).expect("`merges_for` has found it").node;
            self.make_volume(&merge.into, node);
            users.extend(self.users_of_volume(&merge.from).map(str::to_owned));
        }
        if let Some(volumes) = &mut self.volumes {
            let others = volumes
                .merges
                .take()
                .into_iter()
                .flatten()
                .filter(|merge| !project.owns(&merge.from));
            volumes.merges =
                Some(others.chain(merges).collect::<Vec<_>>()).filter(|merges| !merges.is_empty());
        }
        users
    }

    /// The tasks that still use a volume that is to be merged, for each such volume. They must all
    /// end before a successor can start.
    pub(crate) fn tasks_before_merges(&self) -> impl Iterator<Item = Vec<&TaskRecord>> {
        let merges = self.volumes.iter().flat_map(|volumes| volumes.merges.iter().flatten());
        let users = move |from| {
            self.tasks.values().filter(move |task| {
                task.wanted && self.spec_of(task).is_some_and(|spec| uses(spec, from))
            })
        };
        merges.map(move |merge| users(&merge.from).collect())
    }

    /// Keeps `ServiceRecord::held_files` current. `seen`: the report about a wanted task of this
    /// version.
    pub(in crate::logic::state) fn note_held_files(
        &mut self,
        name: &str,
        version: u64,
        seen: &TaskReport,
    ) {
        let is_newest = self
            .services
            .get(name)
            .is_some_and(|service| service.version == version && service.went_back.is_none());
        if (seen.held_files.is_some() || (is_newest && seen.pid != 0))
            && let Some(service) = self.services.get_mut(single_of(name).unwrap_or(name))
        {
            service.held_files.clone_from(&seen.held_files);
        }
    }

    /// The volumes that are still to be copied into those of this spec.
    pub(crate) fn merges_into<'a>(
        &'a self,
        spec: &'a ServiceSpec,
    ) -> impl Iterator<Item = &'a VolumeMerge> {
        let all = self.volumes.iter().flat_map(|volumes| volumes.merges.iter().flatten());
        all.filter(|merge| uses(spec, &merge.into) && self.volume(&merge.from).is_some())
    }

    /// The merges that this task carries out. The volume of a merge may have been moved or restored
    /// since the merge began.
    fn merges_of(&self, task: &TaskRecord) -> Vec<VolumeMerge> {
        if task.merges != Some(true) {
            return Vec::new();
        }
        let merges = self.spec_of(task).into_iter().flat_map(|spec| self.merges_into(spec));
        merges
            .filter_map(|merge| {
                Some(VolumeMerge { from_number: self.volume(&merge.from)?.number, ..merge.clone() })
            })
            .collect()
    }

    /// Those of `merges_of` that have files. The node must not take a missing folder for an empty
    /// one.
    pub(in crate::logic::state) fn filled_merges_of(&self, task: &TaskRecord) -> Vec<VolumeMerge> {
        self.merges_of(task)
            .into_iter()
            .filter(|merge| self.volume(&merge.from).is_some_and(|from| from.is_filled.is_some()))
            .collect()
    }

    /// Gives up the volumes whose files this task has copied, which it does before its program
    /// runs.
    pub(in crate::logic::state) fn finish_merges(&mut self, number: TaskNumber) {
        let done = self.tasks.get(&number).map(|task| self.merges_of(task)).unwrap_or_default();
        if let Some(task) = self.tasks.get_mut(&number) {
            task.merges = None;
        }
        for VolumeMerge { from, into, .. } in done {
            // If this is refused, the volume stays. The node knows that it has copied it.
            let _ = self.give_up_volume(&from);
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

/// Lets a mount keep the content that it has, unless the user has changed it. Otherwise each
/// `disco apply` would restart the service. `is_held`: that content has never reached the volume,
/// so a folder that is gone withdraws it.
fn keep_content(
    files: &mut LocalFiles,
    before: Option<&LocalFiles>,
    has_volume: bool,
    is_held: bool,
) {
    if files.part.is_none() && has_volume {
        // Declared with an earlier release: the volume got its content when it was made.
        files.packed = before.and_then(|before| before.packed);
        return;
    }
    let is_unsent = has_volume && files.packed.is_none() && !is_held;
    let kept = before.filter(|before| {
        is_unsent || (files.fingerprint.is_some() && files.fingerprint == before.fingerprint)
    });
    if let Some(kept) = kept {
        (files.packed, files.fingerprint) = (kept.packed, kept.fingerprint);
    }
    if let Some(part) = &mut files.part {
        // The next `disco apply` has no agreement, which must not restart the service.
        part.overwrite = part.overwrite.or_else(|| kept?.part.as_ref()?.overwrite);
        let first_layer = |before: &LocalFiles| {
            before.volume.as_ref().and(before.packed).map(|packed| packed.layer)
        };
        part.first_layer = before.and_then(|before| {
            before.part.as_ref().map_or(first_layer(before), |part| part.first_layer)
        });
    }
}

fn is_from_restart(files: &LocalFiles) -> bool {
    files.part.as_ref().is_some_and(|part| part.is_from_restart.is_some())
}

fn local_files(spec: &ServiceSpec) -> impl Iterator<Item = &LocalFiles> {
    let mounts = spec.container.iter().flat_map(|container| &container.mounts);
    mounts.filter_map(|mount| {
        if let MountSource::Local(files) = &mount.source { Some(files) } else { None }
    })
}

/// The paths for which the service's volumes stand, and whether they are files.
fn roots(spec: &ServiceSpec) -> impl Iterator<Item = (String, bool)> {
    local_files(spec).filter(|files| files.volume.is_some()).map(|files| match &files.part {
        Some(part) => (part.root.clone(), part.is_file && part.root == files.written_path()),
        None => (files.written_path().to_owned(), false),
    })
}

fn uses(spec: &ServiceSpec, volume: &str) -> bool {
    spec.data().any(|name| name == volume)
}
