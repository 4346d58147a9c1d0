//! Finds the data that a service would leave behind, because another source takes the place of its
//! volume or bind mount.

use super::{DataNotes, mounts};
use disco_model::{
    base::per_node,
    projects::plan_line::PlannedChange,
    services::{
        container::{Mount, MountSource},
        image::postgres_major,
        service::ServiceSpec,
    },
    volumes::host_paths::is_system,
};
use std::collections::BTreeMap;

impl<'a> DataNotes<'a> {
    /// Returns a warning for each volume or bind mount with data that the service `name` would
    /// abandon for another source. For example, if its volume `db` becomes `database`, the service
    /// would start with an empty volume.
    ///
    /// `new_volumes` lists the service's volumes that do not exist yet. `moved_folders` has the old
    /// and new paths of folders that moved together with their data, which need no warning.
    pub(in crate::logic::plan) fn abandoned_volumes(
        &self,
        name: &str,
        new_volumes: &[&str],
        moved_folders: &[(String, String)],
    ) -> Vec<PlannedChange> {
        let needs_dump = self.changes_postgres_major(name);
        let mut changes = Vec::new();
        for (old, new) in self.replaced_sources(name, new_volumes) {
            if moved_folders.iter().any(|(from, to)| from == old && to == new) {
                continue;
            }
            // Renaming can keep the data only if an existing volume is replaced by a new volume, and
            // only for one of the volumes that lead there.
            let is_contested = self.declaration.services.keys().any(|other| {
                self.swapped_sources(other).iter().any(|(from, to)| *to == new && *from != old)
            });
            let is_old_a_volume = !old.starts_with('/') && self.state.volume(old).is_some();
            let is_new_a_volume =
                !new.starts_with('/') && !per_node::is_pattern(new) && new_volumes.contains(&new);
            changes.push(PlannedChange::VolumeLeft {
                volume: self.project.short_volume_name(old).into_owned(),
                service: self.project.short_name(name).into_owned(),
                new: self.project.short_volume_name(new).into_owned(),
                is_rename: Some(is_old_a_volume && is_new_a_volume && !needs_dump && !is_contested),
                needs_dump: Some(needs_dump),
            });
        }
        changes.extend(self.changed_subfolders(name));
        changes
    }

    /// Whether the service `name` changes to another major version of PostgreSQL, which cannot read
    /// the files of the deployed one.
    fn changes_postgres_major(&self, name: &str) -> bool {
        let major = |spec: &ServiceSpec| postgres_major(&spec.container.as_ref()?.image.name);
        let old = self.state.services.get(name).and_then(|service| major(service.spec()));
        old.zip(major(&self.declaration.services[name])).is_some_and(|(old, new)| old != new)
    }

    /// Returns pairs of an old mount source that holds data, and the new source that seems to
    /// replace it in the service `name`. The user is then warned that the data is left behind.
    ///
    /// For example, changing the mount `old:/data` to `new:/data` gives `("old", "new")`.
    /// `new_volumes` lists the service's sources that would start empty.
    fn replaced_sources<'s>(
        &'s self,
        name: &str,
        new_volumes: &[&'s str],
    ) -> Vec<(&'s str, &'s str)> {
        // The clear case: a deployed mount keeps its container path, but changes its source.
        let mut pairs = self.swapped_sources(name);

        // Guess partners for the remaining sources, first by container path and then by name.
        let mut unpaired_new = self.unpaired_new_sources(name, new_volumes, &pairs);
        let unpaired_old = self.pair_by_path(name, &mut unpaired_new, &mut pairs);
        pair_by_name(unpaired_old, unpaired_new, &mut pairs);
        pairs
    }

    /// Finds out which new mount source takes the place of which old one, so that the plan can warn
    /// that the service `name` leaves data behind. Two sources match if they have the same
    /// container path. Each match is added to `pairs` as (old, new), and removed from
    /// `new_sources`.
    ///
    /// Returns the old sources without a match, each with its container path if that is known.
    fn pair_by_path<'s>(
        &'s self,
        name: &str,
        new_sources: &mut Vec<&'s str>,
        pairs: &mut Vec<(&'s str, &'s str)>,
    ) -> Vec<(&'s str, Option<&'s str>)> {
        let spec = &self.declaration.services[name];
        let mut unpaired_old = self.former_volumes(name);
        for mount in mounts(spec) {
            let new = source_name(mount);
            // After a stack is renamed, several of its services may have had a mount at this path.
            let at_path =
                unpaired_old.iter().filter(|(_, path)| *path == Some(mount.path.as_str()));
            let closest = at_path.rev().max_by_key(|(old, _)| common_suffix_len(old, new));
            if let Some(&(old, _)) = closest
                && let Some(index) = new_sources.iter().position(|source| *source == new)
            {
                pairs.push((old, new_sources.remove(index)));
            }
        }
        // An old source may have been mounted at several paths. One match is enough for it.
        unpaired_old.retain(|(old, _)| pairs.iter().all(|(paired, _)| paired != old));
        unpaired_old
    }

    /// Returns the mount sources that the service `name` would use in place of its earlier data.
    /// The caller matches them with the old sources, to warn of data that is left behind.
    ///
    /// `new_volumes` are the sources that would start empty. Those already matched in `pairs`, a
    /// list of (old, new), are left out.
    fn unpaired_new_sources<'s>(
        &'s self,
        name: &str,
        new_volumes: &[&'s str],
        pairs: &[(&str, &str)],
    ) -> Vec<&'s str> {
        let spec = &self.declaration.services[name];
        // A folder to which several tasks write is no volume, so `new_volumes` lacks it.
        let new_folders = spec.bind_mounts().filter_map(|(path, is_writable)| {
            let is_new = !spec.has_one_task() && !self.state.remembers_folder(path);
            (is_writable && is_new).then_some(path)
        });

        let mut sources = Vec::new();
        for source in new_volumes.iter().copied().chain(new_folders) {
            // Skip the former name of a renamed volume: no empty volume is created for it.
            let is_former_name = self.state.renamed_to(source).is_some();
            let is_paired = pairs.iter().any(|(_, paired)| *paired == source);
            // A system path of the node, such as a socket, holds no data of the service.
            if !is_former_name && !is_system(source) && !is_paired {
                sources.push(source);
            }
        }

        // A renamed service may mount a volume that is not empty, but lacks its earlier data: only
        // other services have written to it, or its predecessor has another source at that path.
        if self.earlier_mounts(name).is_none() {
            for mount in mounts(spec).filter(|mount| !mount.read_only) {
                let source = source_name(mount);
                if self.is_written_only_by_others(source, name)
                    || (self.replaces_earlier_source(mount) && !sources.contains(&source))
                {
                    sources.push(source);
                }
            }
        }
        sources
    }

    /// Whether a predecessor writes to another source at the path of `mount`, and none writes to that of
    /// `mount` there.
    fn replaces_earlier_source(&self, mount: &'a Mount) -> bool {
        let at_path =
            self.mounts_of_predecessors().filter(|old| old.path == mount.path && !old.read_only);
        let sources = Vec::from_iter(at_path.map(|old| self.current_source(old)));
        !sources.is_empty()
            && !sources.contains(&self.current_source(mount))
            && !is_system(source_name(mount))
    }

    /// Returns the mounts of the project's services that are down or are being removed.
    fn mounts_of_predecessors(&self) -> impl Iterator<Item = &'a Mount> {
        let down = self.mounts_before_down().into_iter().flat_map(BTreeMap::keys);
        let names = self.state.services.keys().chain(down);
        let predecessors = names.filter(|name| self.project.owns(name) && !self.stays(name));
        predecessors.flat_map(|name| self.earlier_mounts(name).unwrap_or_default())
    }

    /// Whether the service `name` is still declared after an apply of the whole project.
    fn stays(&self, name: &str) -> bool {
        self.declaration.services.contains_key(name) && !self.outlived.contains(name)
    }

    /// Returns whether some services have written to `volume`, but `service` has not.
    fn is_written_only_by_others(&self, volume: &str, service: &str) -> bool {
        let Some(record) = self.state.volume(volume) else { return false };
        let Some(writers) = &record.writers else { return false };
        !writers.is_empty() && writers.iter().all(|writer| writer.service != service)
    }

    /// Returns the mounts of the service `name` as it is deployed, or as it was before `disco down`.
    /// Returns `None` for a new service.
    fn earlier_mounts(&self, name: &str) -> Option<&'a [Mount]> {
        let Some(service) = self.state.services.get(name) else {
            return self.mounts_before_down()?.get(name).map(Vec::as_slice);
        };
        Some(service.spec().container.as_ref().map_or(&[], |container| &container.mounts))
    }

    fn mounts_before_down(&self) -> Option<&'a BTreeMap<String, Vec<Mount>>> {
        self.state.script_of(self.project)?.mounts_before_down.as_ref()
    }

    /// Returns the name that the source of `mount` has now. A spec keeps the former name of a
    /// renamed volume until the next deploy.
    fn current_source(&self, mount: &'a Mount) -> &'a str {
        self.state.renamed_to(source_name(mount)).unwrap_or(source_name(mount))
    }

    /// Returns the mounts in which the service `name` may have stored data, each paired with the
    /// mount that is now declared at the same container path.
    fn written_mounts(&self, name: &str) -> Vec<(&'a Mount, &'a Mount)> {
        let spec = &self.declaration.services[name];
        // After `disco down`, no task is left to tell.
        let has_run = !self.state.services.contains_key(name)
            || self.state.tasks_of(name).any(|task| task.has_run());
        let mut pairs = Vec::new();
        for old in self.earlier_mounts(name).unwrap_or_default() {
            let volume = self.state.volumes_for(self.current_source(old)).next().map(|(_, it)| it);
            let is_persistent = match &old.source {
                // System paths of the node, such as sockets, hold no data of the service.
                MountSource::Node(path) => !is_system(path),
                MountSource::Nfs(_) => true,
                // Uploaded project files (`Local`) persist only if they are stored in a volume.
                MountSource::Volume(_) | MountSource::Local(_) => volume.is_some(),
            };
            if !is_persistent || old.read_only || old.tmpfs.is_some() {
                continue;
            }
            // `is_filled` is set once a volume has got its first content.
            let may_have_data = has_run
                || volume.is_some_and(|volume| volume.is_filled.is_some())
                || self.state.has_run_with_folder(name, source_name(old));
            if may_have_data && let Some(new) = mounts(spec).find(|new| new.path == old.path) {
                pairs.push((old, new));
            }
        }
        pairs
    }

    /// Returns the old and the new source of each writable mount whose source changes.
    fn swapped_sources(&self, name: &str) -> Vec<(&'a str, &'a str)> {
        let pairs = self.written_mounts(name).into_iter();
        let mut pairs = Vec::from_iter(
            pairs.map(|(old, next)| (self.current_source(old), self.current_source(next))),
        );
        pairs.retain(|(old, next)| {
            !per_node::covers(next, old)
                && self.merges.iter().all(|merge| merge.from != *old || merge.into != *next)
        });
        pairs.dedup();
        pairs
    }

    /// Returns a warning for each mount of the service `name` that would switch to another
    /// subfolder of the same volume. For example, if `subpath` changes from `v1` to `v2`, the
    /// service no longer sees the data that it wrote to `v1`.
    fn changed_subfolders(&self, name: &str) -> Vec<PlannedChange> {
        // Uploaded files may be stored in a subfolder of a volume. Other mounts choose one with
        // `subpath`.
        let subfolder = |mount: &'a Mount| {
            let path = match mount.location_in_volume() {
                Some(upload_location) => upload_location.subpath.as_str(),
                None => mount.subpath.as_deref().unwrap_or_default(),
            };
            path.trim_matches('/')
        };
        let shown = |mount: &'a Mount| {
            let whole = self.project.short_volume_name(source_name(mount));
            format!("{whole}/{}", subfolder(mount)).trim_end_matches('/').to_owned()
        };
        // Each pair is a deployed mount that may hold data, and the new mount at the same container
        // path.
        let mut pairs = self.written_mounts(name);
        pairs.retain(|(old, next)| {
            self.current_source(old) == self.current_source(next)
                && subfolder(old) != subfolder(next)
        });
        // `VolumeLeft` warns that the service leaves the data in `volume` behind, and starts with
        // `new`.
        let to_change = |(old, next): (&'a Mount, &'a Mount)| PlannedChange::VolumeLeft {
            volume: shown(old),
            service: self.project.short_name(name).into_owned(),
            new: shown(next),
            // Do not suggest `disco volume rename`, which cannot move data between subfolders.
            is_rename: Some(false),
            needs_dump: Some(self.changes_postgres_major(name)),
        };
        pairs.into_iter().map(to_change).collect()
    }

    /// Returns the volumes and bind mounts whose data the service `name` would leave behind,
    /// because its new declaration no longer mounts them. Each comes with its path in the
    /// container, if that is known.
    fn former_volumes(&self, name: &str) -> Vec<(&'a str, Option<&'a str>)> {
        let state = self.state;
        let spec = &self.declaration.services[name];
        let mut former: Vec<_> = match self.earlier_mounts(name) {
            Some(mounts) => {
                mounts.iter().filter_map(|old| self.data_source_and_path(old)).collect()
            }
            // A new service can have old data too, after a rename.
            None => self.sources_of_predecessors(name),
        };

        let has_run = state.tasks_of(name).any(|task| task.has_run());
        former.retain(|&(source, _)| {
            // `is_filled` is set once a volume has got its first content. Older releases did not
            // record that, so also assume data if the service has ever run.
            let is_filled =
                state.volumes_for(source).any(|(_, volume)| volume.is_filled.is_some() || has_run);
            // A folder to which several tasks write is no volume.
            let is_folder = state.volume(source).is_none()
                && state.remembers_folder(source)
                && (has_run
                    || !state.services.contains_key(name)
                    || state.has_run_with_folder(name, source));
            let is_still_used = spec.stateful_mounts().any(|used| per_node::covers(used, source))
                || mounts(spec).any(|mount| self.current_source(mount) == source);
            // This apply may copy the volume's content into another volume (a merge). Then no data
            // is left behind.
            let is_merged = self.merges.iter().any(|merge| merge.from == source);

            // A system path of the node, such as a socket, holds no data of the service.
            (is_filled || is_folder) && !is_system(source) && !is_still_used && !is_merged
        });
        former
    }

    /// Returns the volumes and bind mounts that may hold earlier data of the new service `name`,
    /// and that no declared service takes over. Each comes with its path in the container, if that is
    /// known.
    fn sources_of_predecessors(&self, name: &str) -> Vec<(&'a str, Option<&'a str>)> {
        let declared = &self.declaration.services;

        // The service may replace a predecessor that has a mount at the same path.
        let is_replaced =
            |old: &&Mount| mounts(&declared[name]).any(|mount| mount.path == old.path);
        let replaced = self.mounts_of_predecessors().filter(is_replaced);
        let mut sources = Vec::from_iter(replaced.filter_map(|old| self.data_source_and_path(old)));

        // Or it may be coming back after a removal, and is still recorded as a volume's writer.
        for (volume_name, volume) in self.state.volumes() {
            if volume.writers.iter().flatten().any(|writer| writer.service == name) {
                sources.push((volume_name, None));
            }
        }

        // A service that has shared a predecessor's source all along does not take its data over.
        let takes_over = |(source, path): &(&str, Option<&str>), user: &str, spec: &ServiceSpec| {
            let written = spec.bind_mounts().filter(|(_, is_writable)| *is_writable);
            let mut used = spec.stateful_mounts().chain(written.map(|(path, _)| path));
            let mut earlier = self.earlier_mounts(user).unwrap_or_default().iter();
            let has_shared =
                path.is_some() && earlier.any(|old| self.current_source(old) == *source);
            used.any(|used| per_node::covers(used, source)) && !has_shared
        };
        let staying = || declared.iter().filter(|(name, _)| self.stays(name));
        sources.retain(|source| !staying().any(|(user, spec)| takes_over(source, user, spec)));
        sources
    }

    /// If `mount` is a volume or a writable bind mount, returns its source and its container path.
    fn data_source_and_path(&self, mount: &'a Mount) -> Option<(&'a str, Option<&'a str>)> {
        let is_writable_bind_mount =
            matches!(mount.source, MountSource::Node(_)) && !mount.read_only;
        let holds_data = is_writable_bind_mount || mount.source.volume().is_some();
        holds_data.then(|| (self.current_source(mount), Some(&*mount.path)))
    }
}

/// Guesses from similar names which new mount source replaces which old one, and adds each (old,
/// new) match to `pairs`. The plan uses the pairs to warn of data that is left behind.
///
/// The caller has already matched the sources with equal container paths. This function catches the
/// rest, as when a new image needs its data at another path. Each old source comes with its
/// container path, if that is known.
fn pair_by_name<'a>(
    old_sources: Vec<(&'a str, Option<&'a str>)>,
    mut new_sources: Vec<&'a str>,
    pairs: &mut Vec<(&'a str, &'a str)>,
) {
    // Suppose that the volume `data` was at `/var/lib/db`, and the service now has a bind mount at
    // `/config`. That bind mount is probably unrelated. So ignore the new bind mounts if all old
    // sources are named volumes whose paths are known, and thus did not match.
    let is_bind_mount = |source: &str| source.starts_with('/');
    let are_all_volumes_at_other_paths =
        old_sources.iter().all(|(old, path)| path.is_some() && !is_bind_mount(old));
    if are_all_volumes_at_other_paths {
        new_sources.retain(|new| !is_bind_mount(new));
    }

    let mut old_names = Vec::from_iter(old_sources.into_iter().map(|(old, _)| old));
    old_names.dedup();
    pair_by_suffix(&mut old_names, &mut new_sources, pairs);
}

/// Removes the sources from `old_sources` and `new_sources` in pairs, and adds these to `pairs`.
/// The names with the longest common suffix are paired first. For example, `git_data` is paired
/// with `gitea_data`, not with `gitea_logs`.
fn pair_by_suffix<'a>(
    old_sources: &mut Vec<&'a str>,
    new_sources: &mut Vec<&'a str>,
    pairs: &mut Vec<(&'a str, &'a str)>,
) {
    while !old_sources.is_empty() && !new_sources.is_empty() {
        let (mut longest, mut best_old, mut best_new) = (0, 0, 0);
        for (old_index, old) in old_sources.iter().enumerate() {
            for (new_index, new) in new_sources.iter().enumerate() {
                let length = common_suffix_len(old, new);
                if length >= longest {
                    (longest, best_old, best_new) = (length, old_index, new_index);
                }
            }
        }
        pairs.push((old_sources.remove(best_old), new_sources.remove(best_new)));
    }
}

fn common_suffix_len(old: &str, new: &str) -> usize {
    old.bytes().rev().zip(new.bytes().rev()).take_while(|(a, b)| a == b).count()
}

/// Returns what `mount` mounts: the name of a volume, an NFS share, or a path on the node.
fn source_name(mount: &Mount) -> &str {
    mount.source.volume().unwrap_or(mount.source.as_declared())
}
