//! Adapts a cluster backup to what `disco restore` finds: a backup location that has moved or has
//! newer backups, or a project folder at another path.

use super::restore::{ClusterBackup, UNKNOWN_DIGEST, expect_newer_backups};
use crate::logic::state::State;
use disco_model::{
    base::{ids::ClusterId, limits::EARLIER_COPIES_PER_REPOSITORY_MAX},
    projects::{project::ProjectName, secret::SecretName},
    services::{
        container::{MountSource, contains},
        service_record::ServiceRecord,
    },
    volumes::{
        backup_options::{BackupPlace, Bucket},
        copies::{CopyRecord, Repository, RepositoryLocation},
        local_files::{FileList, LIST},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// The first project's secret for a bucket that the old cluster has not known.
const KEY_OF_OTHER_BUCKET: &str = "restored-backups";

/// The repositories in a place, by their clusters and numbers: each with its path in the place, and
/// the ids of its snapshots.
pub type PlaceContent = BTreeMap<(ClusterId, u64), (String, Vec<String>)>;

/// What [`ClusterBackup::locate`] has found.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Located {
    /// The secrets that must hold a key for the place.
    pub keys: Vec<SecretName>,
    /// The address that cluster.js has for the place, if that is another one.
    pub moved_from: Option<BackupPlace>,
    /// The volumes with backups that are newer than the cluster backup.
    pub newer_data: BTreeSet<String>,
    /// The paths of the repositories that began after the cluster backup.
    pub unknown: Vec<String>,
    /// The volumes whose newest backup is not in the place.
    pub incomplete: Vec<String>,
}

/// How a later backup of the same cluster differs.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NewerContent {
    /// Services and volumes, like `volume data`.
    pub added: Vec<String>,
    pub removed: Vec<String>,
    /// The volumes that were made anew, restored or moved under the same name.
    pub replaced: Vec<String>,
    /// The services that have got another image, and whose data has a later backup.
    pub updated: Vec<String>,
}

impl ClusterBackup {
    /// The clusters whose folders have its repositories.
    pub fn clusters(&self) -> BTreeSet<ClusterId> {
        self.state
            .repositories()
            .filter_map(|(_, repository)| repository.origin)
            .chain([self.state.cluster])
            .collect()
    }

    /// Points the restored cluster at `place` for all repositories found there, wherever they were
    /// originally written. If one of the cluster's backup locations has moved there, future backups
    /// go there too.
    pub fn locate(&mut self, place: &BackupPlace, content: &PlaceContent) -> Located {
        let cluster = self.state.cluster;
        let former = self.former_address(place, content);
        let mut located = Located::default();

        // Determine how to access the location, and with which keys.
        for (project, named) in self.state.cluster_places() {
            if let (BackupPlace::Bucket(bucket), BackupPlace::Bucket(_)) = (&named, place)
                && !bucket.uses_role()
                && former.iter().any(|former| former.has_address_of(&named))
            {
                located.keys.push(bucket.secret(project));
            }
        }
        let keeper = match (place, &former) {
            (BackupPlace::Folder(path), _) => RepositoryLocation::Mounted(path.clone()),
            (BackupPlace::Bucket(new), Some(BackupPlace::Bucket(old)))
                if old.uses_role() && old.path == new.path =>
            {
                RepositoryLocation::Bucket(Box::new(old.clone()))
            }
            (BackupPlace::Bucket(new), _) => {
                if located.keys.is_empty() {
                    located.keys.push(SecretName::new(ProjectName::FIRST, KEY_OF_OTHER_BUCKET));
                }
                let SecretName { project, name } = located.keys[0].clone();
                RepositoryLocation::Bucket(Box::new(Bucket {
                    key: name,
                    key_owner: Some(project),
                    ..new.clone()
                }))
            }
        };
        if let Some(former) = former.filter(|former| !former.has_address_of(place))
            && self.redirect(&former, place)
        {
            located.moved_from = Some(former);
        }

        // Update each known repository with the snapshots that were found.
        let last = self.state.volumes.as_ref().map_or(0, |volumes| volumes.last);
        for ((origin, number), (path, snapshots)) in content {
            match self.state.change_repository(*number) {
                Some(repository)
                    if repository.origin.unwrap_or(cluster) == *origin && !repository.is_over =>
                {
                    repository.keeper = keeper.clone();
                    repository.found_at = Some(path.clone());
                    let known_ms = repository.at_ms();
                    if take_snapshots(repository, snapshots) && repository.origin.is_none() {
                        located.newer_data.insert(repository.volume_name().to_owned());
                    }
                    if repository.at_ms() < known_ms {
                        located.incomplete.push(repository.volume_name().to_owned());
                    }
                }
                None if *origin == cluster && *number > last => located.unknown.push(path.clone()),
                _ => {}
            }
        }
        located
    }

    /// Returns which of the cluster's configured backup locations `place` corresponds to.
    fn former_address(&self, place: &BackupPlace, content: &PlaceContent) -> Option<BackupPlace> {
        let named: Vec<BackupPlace> =
            self.state.cluster_places().into_iter().map(|(_, place)| place).collect();
        let own = content.keys().filter(|(cluster, _)| *cluster == self.state.cluster);
        let written: Vec<BackupPlace> =
            own.filter_map(|(_, number)| self.state.repository(*number)?.place()).collect();
        let mut addresses = [place].into_iter().chain(&written);
        match (
            addresses.find_map(|address| named.iter().find(|named| named.has_address_of(address))),
            &named[..],
        ) {
            (Some(found), _) | (None, [found]) => Some(found.clone()),
            (None, _) => None,
        }
    }

    /// Sends later backups to the new address, until the next apply. Returns false if that is
    /// another kind of place, and so only a copy of the old one.
    fn redirect(&mut self, from: &BackupPlace, to: &BackupPlace) -> bool {
        let mut is_redirected = false;
        for script in self.state.scripts_mut() {
            let Some(options) = script
                .backups
                .as_mut()
                .filter(|options| options.place().is_some_and(|place| place.has_address_of(from)))
            else {
                continue;
            };
            match (to, &mut options.bucket) {
                (BackupPlace::Bucket(new), Some(old)) if !old.uses_role() => {
                    *old = Bucket { key: old.key.clone(), ..new.clone() }
                }
                (BackupPlace::Folder(new), None) => options.folder = Some(new.clone()),
                _ => continue,
            }
            script.digest = UNKNOWN_DIGEST;
            is_redirected = true;
        }
        is_redirected
    }

    pub fn compare(&self, newer: &ClusterBackup) -> NewerContent {
        let [old, new] = [&self.state, &newer.state].map(named_parts);
        let image = |service: &ServiceRecord| {
            service.spec().container.as_ref().map(|container| container.image.digest)
        };
        let updated = self.state.services.values().filter(|service| {
            let is_updated = newer
                .state
                .services
                .get(&service.name)
                .is_some_and(|later| image(later) != image(service));
            is_updated && service.spec().data().any(|name| newer.data_ms(name) > self.data_ms(name))
        });
        let replaced = self.state.volumes().filter(|(name, volume)| {
            newer.state.volume(name).is_some_and(|later| later.number != volume.number)
        });
        NewerContent {
            replaced: replaced.map(|(name, _)| name.to_owned()).collect(),
            added: new.difference(&old).cloned().collect(),
            removed: old.difference(&new).cloned().collect(),
            updated: updated.map(|service| service.name.clone()).collect(),
        }
    }

    /// The repository from which a restore fills this volume.
    pub fn source_of(&self, volume: &str) -> Option<&Repository> {
        let all = self
            .state
            .repositories_of(self.state.volume(volume)?.number)
            .map(|(_, repository)| repository);
        all.filter(|repository| repository.place().is_some() && repository.newest.is_some())
            .max_by_key(|repository| (repository.former.is_none(), repository.at_ms()))
    }

    fn data_ms(&self, volume: &str) -> Option<u64> {
        self.source_of(volume)?.at_ms()
    }

    /// Takes the lists of volume backups from a later backup of the same cluster. It takes the new
    /// volumes too, so that a later apply does not begin them empty.
    pub fn take_copies_of(&mut self, newer: &ClusterBackup) {
        let Some(later) = &newer.state.volumes else { return };
        let volumes = self.state.volumes.get_or_insert_default();
        for (name, volume) in &later.by_name {
            if volume.number > volumes.last && newer.source_of(name).is_some() {
                volumes.by_name.entry(name.clone()).or_insert_with(|| volume.clone());
            }
        }

        // These volumes were replaced after this backup. Use the repositories of their old data,
        // not those of the volumes that now have their names.
        let ended = later
            .repositories
            .values()
            .filter_map(|repository| repository.former)
            .collect::<BTreeSet<u64>>();
        for (number, repository) in &later.repositories {
            let by_number =
                volumes.by_name.iter().find(|(_, volume)| volume.number == repository.volume);
            let Some((name, volume)) =
                by_number.or(volumes.by_name.get_key_value(repository.volume_name()))
            else {
                continue;
            };
            if ended.contains(&volume.number) && repository.former != Some(volume.number) {
                continue;
            }
            let owner = (*name != repository.name).then(|| name.clone());
            volumes.repositories.insert(
                *number,
                Repository {
                    volume: volume.number,
                    owner,
                    former: repository.former.filter(|former| *former != volume.number),
                    ..repository.clone()
                },
            );
        }
        volumes.last = volumes.last.max(later.last);
    }

    /// Lets the bind mounts of paths beside a project's cluster.js follow its folder. `resolve`
    /// makes a path like `./data` absolute.
    pub fn move_project_folder(&mut self, project: &ProjectName, resolve: impl Fn(&str) -> String) {
        let Some(script) = self.state.script_mut(project) else { return };

        // Update the paths in the stored versions.
        let mut moved = BTreeMap::new();
        // The folder may have moved before. Only its last path has the data that is in use.
        let mut last_paths = BTreeMap::new();
        for set in &mut script.sets {
            let old = FileList::of(&set.files);
            let mut list = old.clone();
            for (path, there) in &mut list.on_node {
                let new = resolve(path);
                last_paths.insert(new.clone(), there.clone());
                let hidden = old.hidden.iter().filter(|hidden| contains(there, hidden));
                list.hidden.extend(hidden.map(|hidden| hidden.replacen(&*there, &new, 1)));
                if *there != new {
                    moved.insert(std::mem::replace(there, new.clone()), new);
                }
            }
            if list != old {
                set.files.insert(LIST.into(), list.text());
            }
        }
        if moved.is_empty() {
            return;
        }

        // Apply the same renames to backup options, mounts and volume records.
        if let Some(options) = &mut script.backups {
            rename_keys(&mut options.volumes, &moved);
        }
        let specs = self.state.services.values_mut().flat_map(|service| service.specs.values_mut());
        for mount in specs
            .filter_map(|spec| spec.container.as_mut())
            .flat_map(|container| &mut container.mounts)
        {
            if let MountSource::Node(path) = &mut mount.source {
                rename(path, &moved);
            }
        }
        if let Some(volumes) = &mut self.state.volumes {
            // An unused record of the new path trades places, and so keeps its backups to itself.
            let swapped = last_paths
                .into_iter()
                .flat_map(|(new, old)| [(new.clone(), old.clone()), (old, new)])
                .collect();
            rename_keys(&mut volumes.by_name, &swapped);
            for owner in
                volumes.repositories.values_mut().flat_map(|repository| &mut repository.owner)
            {
                rename(owner, &swapped);
            }
        }
        self.state.forget_digests([project.clone()].into());
    }
}

fn rename(name: &mut String, names: &BTreeMap<String, String>) {
    if let Some(new) = names.get(name) {
        name.clone_from(new);
    }
}

fn rename_keys<T>(map: &mut BTreeMap<String, T>, names: &BTreeMap<String, String>) {
    let entries = std::mem::take(map).into_iter();
    *map =
        entries.map(|(name, value)| (names.get(&name).cloned().unwrap_or(name), value)).collect();
}

/// The services and volumes that a restore brings back.
fn named_parts(state: &State) -> BTreeSet<String> {
    let services = state
        .services
        .keys()
        .filter(|name| state.is_declared_by(&ProjectName::of(name), name))
        .map(|name| ("service", name.as_str()));
    let all = services.chain(state.volumes().map(|(name, _)| ("volume", name)));
    all.filter(|(_, name)| !state.is_of_preview(name))
        .map(|(kind, name)| format!("{kind} {name}"))
        .collect()
}

/// Lists only the backups that are among these snapshots. Returns whether there are later ones.
fn take_snapshots(repository: &mut Repository, snapshots: &[String]) -> bool {
    let is_there = |id: &str| snapshots.iter().any(|there| there.starts_with(id));
    let counted = repository.earlier.iter().filter(|backup| backup.round_ms.is_none()).count();
    let lists_all = counted < EARLIER_COPIES_PER_REPOSITORY_MAX && repository.pruning.is_none();
    let has_others =
        repository.listed().filter(|backup| is_there(&backup.snapshot())).count() < snapshots.len();
    repository.earlier.retain(|backup| is_there(&backup.snapshot()));
    // The others may be older ones, so only a backup that is there bounds the age of the data.
    if let Some(lost) = repository.newest.take_if(|backup| !is_there(&backup.snapshot)) {
        repository.newest = repository.earlier.pop().map(|backup| CopyRecord {
            snapshot: backup.snapshot(),
            at_ms: backup.at_ms,
            ..lost
        });
    }
    if has_others {
        expect_newer_backups(repository);
    }
    has_others && lists_all
}
