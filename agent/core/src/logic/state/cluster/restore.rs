//! Defines the backup of a whole cluster (`disco backup`), and prepares it for a restore.
//!
//! A cluster backup is a copy of the replicated state, with the key for its secrets. It contains no
//! data of volumes. That data is backed up separately into *repositories*, which the state lists.

use crate::logic::{
    levels,
    seal::{SecretCipher, derived_key},
    state::State,
};
use disco_model::{
    base::{codec, digest::Digest, ids::ClusterId},
    command::FEATURE_LEVEL_MAX,
    projects::{
        project::ProjectName,
        secret::{SecretName, SecretValue},
    },
    services::{
        container::{LocalFiles, MountSource, PackedContent, image_name},
        service_record::ServiceRecord,
    },
    volumes::{
        backup_options::Bucket,
        copies::{BackupRecord, BackupRef, LATEST, Repository, RepositoryLocation},
        local_files::{FileList, LocalPathContent},
    },
};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};

/// A placeholder for `ScriptRecord::digest`. A backup can change the specs of a project's services
/// (`drop_initial_volume_files`, `adopt_files`), and then the real digest of the project's
/// declaration is unknown. With this placeholder, the next declaration from the same modules is
/// treated as unchanged. Otherwise that declaration would be applied again, and would undo changes
/// that users have made by hand.
pub(in crate::logic::state) const UNKNOWN_DIGEST: u64 = 0;

/// The content of a backup file, before its encryption.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ClusterBackup {
    /// The log index of the state. Keys and modules use log indexes as their versions, so the new
    /// log must begin after this index.
    #[n(0)]
    pub index: u64,
    /// When the backup was made, in milliseconds since 1970.
    #[n(1)]
    pub at_ms: u64,
    /// The value of `Keyring::secrets_key`. It decrypts the secrets. The passwords for the volumes'
    /// backups are also derived from it.
    #[n(2)]
    pub secrets_key: SecretValue,
    #[n(3)]
    pub state: State,
}

/// Why the content of a file cannot be used as a [`ClusterBackup`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterBackupError {
    #[error("it is not a cluster backup, or it was made by a newer release of Disco")]
    Undecodable,
    #[error("it was made by a newer release of Disco")]
    TooNew,
    #[error("its contents are inconsistent")]
    Inconsistent,
}

impl ClusterBackup {
    /// Creates a backup from the `state` at the log `index`. Removes what a restored cluster must
    /// not act on: the initial files of existing volumes, and pending calls of script hooks.
    pub fn new(
        mut state: State,
        index: u64,
        at_ms: u64,
        secrets_key: SecretValue,
    ) -> ClusterBackup {
        state.drop_initial_volume_files();

        // The original cluster will call the pending hooks, so a restored one must not.
        state.scripts_mut().for_each(|script| script.hooks = None);
        ClusterBackup { index, at_ms, secrets_key, state }
    }

    /// Decodes a backup, and checks that this build can use all of it.
    ///
    /// # Errors
    /// The bytes are no backup, or this build cannot use it.
    pub fn read(bytes: &[u8]) -> Result<ClusterBackup, ClusterBackupError> {
        let backup: ClusterBackup =
            codec::decode(bytes).map_err(|_| ClusterBackupError::Undecodable)?;
        let state = &backup.state;
        let key = backup.secrets_key.as_bytes();
        let is_from_newer_release = state.feature_level() > FEATURE_LEVEL_MAX;
        if is_from_newer_release {
            return Err(ClusterBackupError::TooNew);
        }

        // Check that the key decrypts every secret, and that each service has its current spec.
        let cipher = SecretCipher::new(key);
        let has_secrets = state
            .secrets
            .iter()
            .flatten()
            .all(|(name, record)| cipher.open(&codec::encode(name), &record.sealed).is_some());
        let has_specs =
            state.services.values().all(|service| service.specs.contains_key(&service.version));
        // The new Raft log continues after this index, so it must be far from overflowing.
        let is_index_plausible = backup.index <= u64::MAX / 2;
        if key.len() != 32 || !has_secrets || !has_specs || !is_index_plausible {
            return Err(ClusterBackupError::Inconsistent);
        }
        Ok(backup)
    }

    pub fn secret(&self, name: &SecretName) -> Option<SecretValue> {
        let sealed = &self.state.secrets.as_ref()?.get(name)?.sealed;
        SecretCipher::new(self.secrets_key.as_bytes())
            .open(&codec::encode(name), sealed)
            .map(SecretValue::new)
    }

    /// Derives the passphrase that encrypts backed-up images. It does not depend on the backup's
    /// passphrase, so changing that passphrase needs no new upload.
    pub fn images_passphrase(&self) -> SecretValue {
        SecretValue::new(
            Digest::new(derived_key(self.secrets_key.as_bytes(), "disco images"))
                .hex()
                .into_bytes(),
        )
    }

    /// The buckets of the projects with `to: "s3"`.
    pub fn own_buckets(&self) -> impl Iterator<Item = &Bucket> {
        self.state
            .projects()
            .filter_map(|project| self.state.script_of(project)?.backups.as_ref()?.cluster_bucket())
    }

    /// The folders of clusters in which the nodes' role must read backups, as `BUCKET/CLUSTER`.
    pub fn folders_for_role(&self) -> BTreeSet<String> {
        let folder = |repository: &Repository| match &repository.location {
            RepositoryLocation::Bucket(bucket) if bucket.uses_role() => {
                Some(bucket.folder_of(repository.origin.unwrap_or(self.state.cluster)).path)
            }
            _ => None,
        };
        self.state.repositories().filter_map(|(_, repository)| folder(repository)).collect()
    }

    /// Sends the later backups of all projects with `to: "s3"` to the new cluster's bucket, which
    /// their scripts are going to declare.
    pub fn adopt_bucket(&mut self, new: &Bucket) {
        for script in self.state.scripts_mut() {
            if let Some(backups) =
                script.backups.as_mut().filter(|backups| backups.cluster_bucket().is_some())
            {
                (backups.bucket, script.digest) = (Some(new.clone()), UNKNOWN_DIGEST);
            }
        }
    }

    /// Makes the restored services use the user's local copies of files that a deploy had uploaded.
    ///
    /// Suppose that a service mounts `./config`, which a deploy has uploaded as a container image.
    /// The user's copy has the same content but other modification times, so its image has other
    /// digests. The mount must refer to those.
    ///
    /// `matching_content` gets a service's name and one of its mounts. It returns the digests of
    /// the user's copy, if that has the same content.
    pub fn adopt_files(
        &mut self,
        mut matching_content: impl FnMut(&str, &LocalFiles) -> Option<PackedContent>,
    ) {
        let state = &mut self.state;
        // For each project, get the list of the local files that its last deploy has uploaded.
        let lists_by_project = newest_file_lists(state);
        let changed_projects = change_local_files(&mut state.services, |service, mount| {
            // `packed` holds the digests of the uploaded archive.
            let is_uploaded = mount.packed.is_some();
            if !is_uploaded {
                return;
            }
            let Some(digests) = matching_content(service, mount) else {
                // The user has no copy with the same content. Let the mount take whatever the next
                // deploy uploads.
                let last_upload = lists_by_project.get(&ProjectName::from_full_name(service));
                expect_next_upload(mount, last_upload);
                return;
            };
            mount.packed = Some(digests);
            // Uploaded files are stored as an image, whose record needs the new digest too.
            if let Some(images) = &mut state.images
                && let Some(image) = images.get_mut(&image_name(&mount.path))
            {
                image.digest = digests.image;
            }
        });
        // Keep the leader from taking the new digests for a changed configuration, and redeploying.
        state.mark_declaration_digests_unknown(changed_projects);
    }

    /// Returns the volumes that a restore cannot fill, because they have no backup in a bucket or a
    /// backup folder. The volumes of previews and devices are left out, because they are not
    /// restored.
    pub fn volumes_without_backup(&self) -> impl Iterator<Item = &str> {
        let is_copied = |number: u64| {
            self.state.repositories_of(number).any(|(_, repository)| outlives_cluster(repository))
        };
        self.state
            .volumes()
            .filter(move |(name, volume)| {
                !is_copied(volume.number)
                    && !self.state.is_of_preview(name)
                    && !self.state.is_on_device(volume)
            })
            .map(|(name, _)| name)
    }
}

/// Marks a repository as possibly having backups that the state does not know. Its newest snapshot
/// becomes `LATEST`, which the node that restores the volume resolves. The newest known backup
/// moves to the earlier ones under its real id, so that `--at` selects no later one.
pub(super) fn expect_newer_backups(repository: &mut Repository) {
    repository.older_backups.extend(repository.newest.as_ref().and_then(BackupRef::from_record));
    let placeholder = BackupRecord {
        snapshot: String::new(),
        at_ms: repository.created_ms,
        bytes: 0,
        is_verified: false,
        details: None,
    };
    repository.newest.get_or_insert(placeholder).snapshot = LATEST.into();
}

/// Returns, for each project, the list of the local files that its newest version mounts.
fn newest_file_lists(state: &State) -> BTreeMap<ProjectName, FileList> {
    let mut lists = BTreeMap::new();
    for project in state.projects() {
        if let Some(script) = state.script_of(project)
            && let Some(newest) = script.versions.iter().max_by_key(|stored| stored.version)
        {
            lists.insert(project.clone(), FileList::from_modules(&newest.files));
        }
    }
    lists
}

/// Makes a `mount` whose files are not at hand take whatever the next `disco apply` uploads, by
/// dropping its content fingerprint. `list` describes the files of the project's newest version.
fn expect_next_upload(mount: &mut LocalFiles, list: Option<&FileList>) {
    let Some(fingerprint) = mount.fingerprint.take() else { return };
    let Some(list) = list else { return };
    // An apply from the old folder would change nothing in the project, and would upload the files
    // under the digests in the list. So expect those digests, if they are for the same content.
    let path = mount.declared_path();
    if list.fingerprints.get(path) == Some(&fingerprint)
        && let Some(LocalPathContent::File(digests) | LocalPathContent::Folder(Some(digests))) =
            list.contents.get(path)
    {
        mount.packed = Some(*digests);
    }
}

fn outlives_cluster(repository: &Repository) -> bool {
    repository.external_storage().is_some()
        && repository.newest.is_some()
        && !repository.is_obsolete
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the volume's last backup up to the time `until_ms` that a restored cluster can read,
    /// as the number of its repository and its time.
    pub fn restorable_backup_until(&self, volume: &str, until_ms: u64) -> Option<(u64, u64)> {
        self.repositories_of(self.volume(volume)?.number)
            .filter(|(_, repository)| outlives_cluster(repository))
            .flat_map(|(number, repository)| repository.listed().map(move |it| (number, it.at_ms)))
            .filter(|(_, at_ms)| *at_ms <= until_ms)
            .max_by_key(|(_, at_ms)| *at_ms)
    }

    /// For each volume that already exists, removes the reference to its initial files from the
    /// mounts. Such a volume does not need the files again. The files are not in the backup, so
    /// tasks that still referred to them would wait for ever.
    fn drop_initial_volume_files(&mut self) {
        self.volumes.iter_mut().for_each(|volumes| volumes.uploads = None);
        let changed = change_local_files(&mut self.services, |_, files| {
            if let Some(name) = &files.volume
                && let Some(volumes) = &self.volumes
                && volumes.by_name.contains_key(name)
            {
                files.packed = None;
            }
        });
        self.mark_declaration_digests_unknown(changed);
    }

    /// Marks the digests of these projects' declarations as unknown, after their specs were adapted
    /// for a restore. The next run of each unchanged script then only records its digest, instead
    /// of being applied as a change.
    pub(super) fn mark_declaration_digests_unknown(&mut self, projects: BTreeSet<ProjectName>) {
        for project in projects {
            if let Some(script) = self.script_mut(&project) {
                script.digest = UNKNOWN_DIGEST;
            }
        }
    }

    /// Prepares the backup repositories of a restored cluster. Retains only those in a bucket or a
    /// backup folder, which outlive `old_cluster`. Marks each with the cluster that created it, so
    /// that this cluster only reads it, and clears its pending work and its failures.
    pub(super) fn restore_repositories(&mut self, old_cluster: ClusterId) {
        let Some(volumes) = &mut self.volumes else { return };
        volumes.repositories.retain(|_, repository| outlives_cluster(repository));
        for repository in volumes.repositories.values_mut() {
            repository.origin.get_or_insert(old_cluster);

            // `Folder` names a node and a path, but that node belongs to the old cluster. Keep only
            // the path (`Mounted`), so that any new node with this folder can read the repository.
            if let RepositoryLocation::Folder(_, path) = &repository.location {
                repository.location = RepositoryLocation::Mounted(path.clone());
            }

            // If `disco restore` has not inspected the repository, it may have snapshots that this
            // record does not list. The node that restores the volume must then look for the latest
            // snapshot.
            let was_inspected = repository.found_at.is_some();
            if !was_inspected {
                expect_newer_backups(repository);
            }
            repository.moves_to = None;
            repository.is_due = false;
            repository.pruning = None;
            repository.failures = 0;
            repository.problem = String::new();
        }
        // Link each repository to the volume of the same name.
        self.match_repositories_to_volumes();
    }

    /// Gives each repository to the volume that has its name. A repository without such a volume
    /// stays for the retention period, or is forgotten under the rules of earlier releases.
    fn match_repositories_to_volumes(&mut self) {
        self.begin_history();
        self.forget_unused_backups();
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Forgets each backup repository that came from an earlier cluster, once its volume is gone
    /// and no restore reads from it. The repository's files stay in the bucket.
    ///
    /// This is the behavior of earlier releases. Once the cluster is upgraded to
    /// [`levels::HISTORY`], backups stay listed under their volume's name even after the volume is
    /// removed.
    pub(in crate::logic::state) fn forget_unused_backups(&mut self) {
        let is_restored_cluster = self.origin.is_some();
        if !is_restored_cluster || self.allows(levels::HISTORY) {
            return;
        }
        let Some(volumes) = self.volumes.as_mut() else { return };
        volumes.repositories.retain(|number, repository| {
            let is_own = repository.origin.is_none();
            // A volume that is being restored is listed with the trash until its data has arrived.
            let is_being_restored = volumes
                .trashed
                .values()
                .filter_map(|arriving| arriving.restore_source.as_ref())
                .any(|source| source.repository == *number);
            let has_volume =
                volumes.by_name.values().any(|volume| volume.number == repository.volume);
            let has_volume_in_trash = volumes.trashed.contains_key(&repository.volume);
            is_own || is_being_restored || has_volume || has_volume_in_trash
        });
    }
}

/// Calls `change` for each mount of a path in a project's folder, like `./config`, with the name of
/// its service. A restore uses this to point the mounts at newly uploaded archives. Covers all
/// versions of all services.
///
/// Returns the projects in which `change` has altered a mount's archive (`packed`) or the hash of
/// its content (`fingerprint`).
fn change_local_files(
    services: &mut BTreeMap<String, ServiceRecord>,
    mut change: impl FnMut(&str, &mut LocalFiles),
) -> BTreeSet<ProjectName> {
    let mut changed = BTreeSet::new();
    for service in services.values_mut() {
        let containers = service.specs.values_mut().filter_map(|spec| spec.container.as_mut());
        for mount in containers.flat_map(|container| &mut container.mounts) {
            let MountSource::Local(files) = &mut mount.source else { continue };
            let before = (files.packed, files.fingerprint);
            change(&service.name, files);
            if before != (files.packed, files.fingerprint) {
                changed.insert(ProjectName::from_full_name(&service.name));
            }
        }
    }
    changed
}
