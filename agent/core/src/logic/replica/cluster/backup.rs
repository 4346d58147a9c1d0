//! Handles the backup of the cluster's own state. Any manager creates a backup when an
//! administrator asks for one. Every night and after important changes, the leader uploads one to
//! each S3 bucket and each folder that the cluster uses for backups. The first node of a new
//! cluster can restore a backup.
//!
//! The replicated state does not record the uploads. So a new leader uploads the backup again,
//! which does no harm.

use super::time::ClockTracker;
use crate::logic::{
    levels,
    plan::period_begin,
    replica::{
        Config, Replica, outbox::Outbox, projects::secret_encryption::decrypt_secret_by_name,
    },
    seal::SecretCipher,
    state::{ClusterBackup, State, bounded},
};
use disco_model::{
    base::{
        codec,
        duration::DAY_MS,
        ids::{NodeId, RequestTicket},
        limits::{COPIES_KEPT_MS, COPY_OFTEN_MS, EVENT_TEXT_BYTES_MAX},
    },
    io::{Effect, LogLevel},
    problem::Problem,
    projects::{
        project::ProjectName,
        secret::{BACKUP_KEY, SecretName, SecretValue},
    },
    query::{Answer, WriteResult},
    services::schedule::ZoneRules,
    volumes::{
        backup_options::{BackupDestination, Bucket, PlainBackup, UploadState},
        copies::{BucketAccess, RepositoryAccess},
    },
};
use std::collections::BTreeSet;

/// The shortest time between two uploads to one target, and after a failed upload if an urgent
/// change follows.
const UPLOAD_AGAIN_MS: u64 = 60_000;
const URGENT_AGAIN_MS: u64 = 1_000;

/// Where one upload goes.
#[derive(Clone, PartialEq)]
enum UploadTarget {
    /// With the secret that has its key.
    Bucket(Bucket, SecretName),
    Folder(NodeId, String),
}

/// Values that change whenever a backup location needs a new cluster backup.
#[derive(Clone, Copy, PartialEq)]
struct ContentHashes {
    urgent: u64,
    routine: u64,
    images: u64,
    /// The number of the day (UTC), if one backup of each day is retained.
    day: Option<u64>,
}

/// The last upload to a target.
struct Upload {
    target: UploadTarget,
    marks: ContentHashes,
    ended: u64,
    failure: Option<String>,
}

/// The status of this leader's backup uploads. One runs at a time, because each has the whole state
/// in memory.
#[derive(Default)]
pub(in crate::logic::replica) struct BackupUploads {
    finished: Vec<Upload>,
    under_way: Option<RunningUpload>,
}

struct RunningUpload {
    /// The id of the effect, which the answer repeats.
    id: u64,
    target: UploadTarget,
    marks: ContentHashes,
}

impl BackupUploads {
    fn last(&self, target: &UploadTarget) -> Option<&Upload> {
        self.finished.iter().find(|upload| upload.target == *target)
    }

    /// Whether `target` needs a new cluster backup: it has none from this leader, the last upload
    /// failed, or the `marks` (hashes of the data that matters) have changed. An urgent change
    /// follows a successful upload at once, because a command may wait for it.
    fn is_due(&self, target: &UploadTarget, marks: ContentHashes, now: u64) -> bool {
        let Some(last) = self.last(target) else { return true };
        let wait_ms = match last.failure {
            _ if last.marks.urgent == marks.urgent => UPLOAD_AGAIN_MS,
            Some(_) => URGENT_AGAIN_MS,
            None => 0,
        };
        (last.marks != marks || last.failure.is_some()) && now >= last.ended + wait_ms
    }

    /// Records the result of the running upload of the cluster backup, and logs a warning if
    /// uploads to its target have begun to fail. Also forgets the targets that are no longer
    /// configured.
    pub(in crate::logic::replica) fn handle_uploaded(
        &mut self,
        id: u64,
        outcome: Result<(), String>,
        state: &State,
        now: u64,
        outbox: &mut Outbox,
    ) {
        let Some(RunningUpload { target, marks, .. }) =
            self.under_way.take_if(|upload| upload.id == id)
        else {
            return;
        };
        let failure = outcome.err().map(|reason| bounded(&reason, EVENT_TEXT_BYTES_MAX));
        let is_first_failure = self.last(&target).is_none_or(|last| last.failure.is_none());
        let targets = upload_targets(state);
        self.finished.retain(|last| last.target != target && targets.contains(&last.target));
        let upload = Upload { target, marks, ended: now, failure };
        if is_first_failure && let Some(problem) = upload.problem(state) {
            outbox.log(LogLevel::Warn, problem.to_string());
        }
        self.finished.push(upload);
    }

    /// Whether some backup location may lack pushed images, because this leader has not uploaded to
    /// it successfully since the images last changed.
    pub(in crate::logic::replica) fn lacks_images(&self, state: &State) -> bool {
        let has_all =
            |last: &Upload| last.failure.is_none() && last.marks.images == images_hash(state);
        state.pushed_images().next().is_some()
            && upload_targets(state).iter().any(|target| !self.last(target).is_some_and(has_all))
    }

    /// Returns whether all backup locations have a cluster backup with the newest data that a
    /// restore cannot do without. A pending upload to any location takes precedence over a failed
    /// one.
    pub(in crate::logic::replica) fn progress(&self, state: &State) -> UploadState {
        let targets = upload_targets(state);
        if targets.is_empty() {
            return UploadState::NoPlace;
        }
        if !has_backup_key(state) {
            return UploadState::NoPassphrase;
        }
        let urgent = urgent_data_hash(state);
        let mut progress = UploadState::Stored;
        for target in &targets {
            match self.last(target).filter(|last| last.marks.urgent == urgent) {
                _ if target.lacks_key(state) => progress = UploadState::Failed,
                None => return UploadState::Pending,
                Some(last) if last.failure.is_some() => progress = UploadState::Failed,
                Some(_) => {}
            }
        }
        progress
    }

    /// Returns the failed uploads of the cluster backup. If the cluster has no backup passphrase,
    /// nothing is uploaded; the problem then names the volumes whose backups could not be decrypted
    /// after a loss of the cluster.
    pub(in crate::logic::replica) fn problems(&self, state: &State) -> Vec<Problem> {
        let targets = upload_targets(state);
        if has_backup_key(state) {
            return targets.iter().filter_map(|target| self.last(target)?.problem(state)).collect();
        }
        let volumes =
            bounded(&state.volumes_with_unsaved_password().join(", "), EVENT_TEXT_BYTES_MAX);
        if volumes.is_empty() {
            return Vec::new();
        }
        vec![Problem::BackupKeysNotSaved { volumes, needs_file: targets.is_empty() }]
    }
}

impl Upload {
    fn problem(&self, state: &State) -> Option<Problem> {
        let reason = self.failure.clone()?;
        Some(match &self.target {
            UploadTarget::Bucket(bucket, _) => {
                Problem::BackupFails { bucket: bucket.path.clone(), why: reason }
            }
            UploadTarget::Folder(node, folder) => Problem::BackupToFolderFails {
                folder: folder.clone(),
                node: state.nodes.get(node)?.name.clone(),
                why: reason,
            },
        })
    }
}

impl UploadTarget {
    /// Whether the bucket's access key is missing. The plan reports that problem.
    fn lacks_key(&self, state: &State) -> bool {
        let UploadTarget::Bucket(bucket, key) = self else { return false };
        !bucket.uses_role() && !state.secrets.iter().any(|secrets| secrets.contains_key(key))
    }

    /// Returns the location and credentials for uploading to this cluster's subfolder of the
    /// target. Returns `None` if the bucket's access key is missing, or if the node with the folder
    /// has left the cluster.
    fn access(&self, state: &State, config: &Config) -> Option<RepositoryAccess> {
        match self {
            UploadTarget::Bucket(bucket, secret_name) => {
                let key = if bucket.uses_role() {
                    // The machine's IAM role grants access, so no key is needed.
                    SecretValue::new(Vec::new())
                } else {
                    // Decrypt the secret that holds the access key.
                    decrypt_secret_by_name(secret_name, state, config)?
                };
                let folder = bucket.folder_of(state.cluster);
                Some(RepositoryAccess::Bucket(BucketAccess { folder, key }))
            }
            UploadTarget::Folder(node, folder) => {
                let address = state.nodes.get(node)?.address.clone();
                let subfolder = format!("{folder}/{}", state.cluster);
                Some(RepositoryAccess::Node((*node, address), Some(subfolder)))
            }
        }
    }
}

impl Replica {
    /// Returns a note for the leader's status if the backup locations get no cluster backup for
    /// lack of a passphrase, or if pushed images are still being uploaded to them.
    pub(in crate::logic::replica) fn backup_note(&self) -> Option<String> {
        let uploads = &self.leading.as_ref()?.uploads;
        let locations: Vec<String> = self
            .state
            .cluster_backup_locations()
            .iter()
            .map(|(_, location)| location.to_string())
            .collect();
        let locations = locations.join(", ");
        match uploads.progress(&self.state) {
            UploadState::NoPassphrase if uploads.problems(&self.state).is_empty() => Some(format!(
                "{locations} gets no backup of the cluster itself until `disco backup` has set a \
                 passphrase"
            )),
            UploadState::Pending if uploads.lacks_images(&self.state) => Some(format!(
                "{locations} may not have all pushed images and files yet; the leader is storing them"
            )),
            _ => None,
        }
    }

    /// Answers a request for a backup. The backup must include the log entry at `index`.
    pub(in crate::logic::replica) fn handle_backup(&mut self, ticket: RequestTicket, index: u64) {
        if self.state.is_drill() {
            let reason = "this cluster is a restore drill, which has no backups of its own";
            return self.outbox.refuse(ticket, "invalid", reason.into());
        }
        if self.config.keyring.is_none() || self.applied.index() < index {
            return self.outbox.reply(
                ticket,
                Answer::Unavailable {
                    reason: "this node does not have the cluster's newest state".into(),
                },
            );
        }
        match plain_backup(
            &self.state,
            &self.config,
            &self.time,
            self.applied.index(),
            self.now.mono,
        ) {
            Some(backup) => self.outbox.reply(ticket, Answer::Backup(Box::new(backup))),
            None => self.outbox.refuse(
                ticket,
                "not_found",
                "the cluster has no passphrase for backups".into(),
            ),
        }
    }

    /// Starts the next due upload of the cluster backup. The leader runs this after each round of
    /// its reconciliation loop.
    pub(in crate::logic::replica) fn upload_backup(&mut self) {
        let Some(leading) = &self.leading else { return };
        let uploads = &leading.uploads;
        if uploads.under_way.is_some() || !has_backup_key(&self.state) {
            return;
        }

        // Compare hashes of the data with those of each target's last upload. Among the targets
        // that are due, take the one that has waited longest.
        let today = self.time.reading(self.now.mono) / DAY_MS;
        // Besides the newest backup, one per day is retained. That needs a trustworthy date, and a
        // cluster that has been fully upgraded to a release with daily backups.
        let makes_daily =
            self.state.allows(levels::DAILY_BACKUPS) && !leading.observed.is_time_in_doubt;
        let marks = ContentHashes {
            urgent: urgent_data_hash(&self.state),
            routine: routine_data_hash(&self.state, &self.config, &self.time, self.now.mono),
            images: images_hash(&self.state),
            day: makes_daily.then_some(today),
        };
        let due = upload_targets(&self.state)
            .into_iter()
            .filter(|target| uploads.is_due(target, marks, self.now.mono))
            .filter_map(|target| Some((target.access(&self.state, &self.config)?, target)))
            .min_by_key(|(_, target)| uploads.last(target).map(|last| last.ended));
        let Some((access, target)) = due else { return };

        // The first successful upload of each day is also retained as that day's backup.
        let has_daily = uploads
            .last(&target)
            .is_some_and(|last| last.failure.is_none() && last.marks.day == marks.day);

        let id = leading.call_id(0);
        let (Some(backup), Some(leading)) = (
            plain_backup(
                &self.state,
                &self.config,
                &self.time,
                self.applied.index(),
                self.now.mono,
            ),
            &mut self.leading,
        ) else {
            return;
        };
        let backup = PlainBackup { is_daily: marks.day.is_some() && !has_daily, ..backup };
        leading.uploads.under_way = Some(RunningUpload { id, target, marks });
        self.outbox.push(Effect::UploadBackup { id, backup: Box::new((access, backup)) });
    }

    /// Restores a cluster backup, whose decrypted bytes are `content`. This replaces the whole
    /// state, so the cluster must be new, and this node must be its only one. Repeating the request
    /// is harmless. `awaited_nodes` is the number of nodes that the cluster is going to have.
    pub(in crate::logic::replica) fn handle_restore(
        &mut self,
        ticket: RequestTicket,
        content: &SecretValue,
        awaited_nodes: u32,
    ) {
        let backup = match ClusterBackup::read(content.as_bytes()) {
            Ok(backup) => backup,
            Err(reason) => {
                return self.outbox.refuse(
                    ticket,
                    "invalid",
                    format!("node {} cannot use the backup: {reason}", self.config.name),
                );
            }
        };
        if self.state.is_restored_from(&backup) {
            return self.outbox.reply(
                ticket,
                Answer::Written { index: self.applied.index(), result: WriteResult::Done },
            );
        }
        if let Some(reason) = self.state.reason_restore_is_refused() {
            return self.outbox.refuse(
                ticket,
                "exists",
                format!("a backup can be restored only into a new cluster, but {reason}"),
            );
        }

        // Wait until all entries are applied, because an unapplied entry may admit a second node.
        let is_idle = self.is_caught_up_leader()
            && self
                .raft
                .consensus()
                .is_some_and(|consensus| consensus.last_index() == self.applied.index());
        if !is_idle {
            return self.outbox.reply(ticket, Answer::Busy);
        }
        let Some(keyring) = self.config.keyring.as_mut() else {
            return self.outbox.reply(ticket, Answer::Busy);
        };

        // The keyring becomes durable before the state does. If the process ends in between, no
        // harm is done: the cluster is still new, so nothing has been encrypted with either key.
        keyring.secrets_key = backup.secrets_key.as_bytes().to_vec();
        let mut state = self.state.clone();
        let last_index = self.applied.index().max(backup.index);
        self.outbox.log(
            LogLevel::Info,
            format!("restoring the backup of cluster {}", backup.state.cluster),
        );
        let member = state.restore(self.config.node, backup, awaited_nodes);
        self.continue_alone(ticket, &state, member, last_index);
    }
}

fn mix(mark: u64, part: u64) -> u64 {
    codec::fingerprint(&(mark ^ part).to_le_bytes())
}

/// Returns a hash of the data that a restore cannot do without: secrets, deployed versions, pushed
/// images, the list of devices with their fleet key, and the volume backups in buckets and folders,
/// except frequent scheduled ones. When it changes, the cluster backup is uploaded again almost at
/// once.
fn urgent_data_hash(state: &State) -> u64 {
    // A repository stores the backups of one volume. Only those in a bucket or folder count, and
    // not those in a node's data dir.
    let backup_times = state
        .repositories()
        .filter(|(_, repository)| repository.external_storage().is_some())
        .flat_map(|(number, repository)| {
            let every_ms = state.volume_backup_options(repository.volume_name()).every_ms;
            // Ignore the time of a scheduled backup that repeats every 15 minutes (`COPY_OFTEN_MS`)
            // or faster, because each one would cause an upload.
            let is_frequent =
                repository.is_automatic && every_ms.is_some_and(|ms| ms <= COPY_OFTEN_MS);
            [number, if is_frequent { 0 } else { repository.at_ms().unwrap_or(0) }]
        });
    let secret_change_times = state.secrets.iter().flatten().map(|(_, secret)| secret.changed_ms);
    // `applied` is the version of a project's script that is deployed.
    let deployed_versions =
        state.projects().filter_map(|project| Some(state.script_of(project)?.applied));
    let devices = state.devices().map(|device| device.id.0);
    let fleet = state.fleet.iter().map(|fleet| {
        codec::fingerprint(&codec::encode(&(&fleet.key, &fleet.sealed_key, fleet.number)))
    });
    let all = backup_times.chain(secret_change_times).chain(deployed_versions);
    all.chain(devices).chain(fleet).fold(images_hash(state), mix)
}

/// Returns a hash that tells when the cluster backup needs a routine upload. Such an upload may
/// wait, unlike the one after an important change such as a new secret.
///
/// The hash covers the current date, the times of the volume backups, the set of volumes, the
/// versions of the services, and the names, labels and tasks of devices. So it changes at least once
/// a day.
fn routine_data_hash(state: &State, config: &Config, time: &ClockTracker, now: u64) -> u64 {
    let night = period_begin(
        time.reading(now),
        DAY_MS,
        &ZoneRules::parse(&config.time_zone).unwrap_or(ZoneRules::UTC),
    );
    // A repository stores the backups of one volume. Only those in a bucket or folder count, and
    // not those in a node's data dir.
    let times = state
        .repositories()
        .filter(|(_, repository)| repository.external_storage().is_some())
        .filter_map(|(_, repository)| repository.at_ms());
    let volumes = state.volumes().map(|(_, volume)| volume.number);
    let services = state.services.values().map(|service| service.version);
    let devices = state.devices().flat_map(|device| {
        let texts = device.labels.values().chain([&device.name]);
        let tasks = state.tasks.on(device.id).map(|task| task.number.0);
        texts.map(|text| codec::fingerprint(text.as_bytes())).chain(tasks)
    });
    times.chain(volumes).chain(services).chain(devices).fold(night, mix)
}

/// A number that changes when an image is pushed or removed.
fn images_hash(state: &State) -> u64 {
    state.pushed_images().fold(0, |mark, (_, image)| {
        mark.rotate_left(7) ^ codec::fingerprint(&image.digest.bytes()[..])
    })
}

/// Returns where the cluster backup must be uploaded: each configured bucket, and each configured
/// folder on the nodes that use it. A cluster that is being destroyed has no targets.
fn upload_targets(state: &State) -> Vec<UploadTarget> {
    let mut targets = Vec::new();
    if state.destroying {
        return targets;
    }
    for (project, location) in state.cluster_backup_locations() {
        match location {
            BackupDestination::Bucket(bucket) => {
                let key = bucket.secret(project);
                targets.push(UploadTarget::Bucket(bucket, key));
            }
            BackupDestination::Folder(folder) => targets.extend(
                nodes_with_folder(state, &folder)
                    .into_iter()
                    .map(|node| UploadTarget::Folder(node, folder.clone())),
            ),
        }
    }
    targets
}

/// Returns the nodes whose `folder` must get the cluster backup: those that back up volumes to it,
/// or else the first node by name. The same path is a different disk on each node.
fn nodes_with_folder(state: &State, folder: &str) -> BTreeSet<NodeId> {
    // Devices and volunteers' nodes are not trusted with this backup.
    let is_eligible = |id: &NodeId| {
        state.is_present(*id) && state.nodes.get(id).is_some_and(|node| node.is_trusted())
    };
    let backed_up_volumes = state.volumes().filter(|(name, volume)| {
        let uses_folder = state.backup_folder_for(name).as_deref() == Some(folder);
        let has_schedule = || state.volume_backup_options(name).every_ms.is_some();
        let was_backup_attempted = || state.last_attempted_repository(volume).is_some();
        uses_folder && (has_schedule() || was_backup_attempted())
    });
    let mut nodes: BTreeSet<NodeId> =
        backed_up_volumes.map(|(_, volume)| volume.node).filter(is_eligible).collect();
    if nodes.is_empty() {
        let eligible_nodes = state.nodes.servers_and_devices().filter(|node| is_eligible(&node.id));
        if let Some(first) = eligible_nodes.min_by_key(|node| &node.name) {
            nodes.insert(first.id);
        }
    }
    nodes
}

fn has_backup_key(state: &State) -> bool {
    state.secrets.iter().flatten().any(|(name, _)| name.is_backup_key())
}

/// Returns the unencrypted backup of the state at the log index `applied`, and the key to encrypt
/// it with. Returns `None` if no administrator has set a passphrase for backups.
fn plain_backup(
    state: &State,
    config: &Config,
    time: &ClockTracker,
    applied: u64,
    now: u64,
) -> Option<PlainBackup> {
    // The backup's key is stored as a secret of the default project (`FIRST`). Decrypt that secret
    // with `secrets_key`, which protects all of the cluster's secrets.
    let name = SecretName::new(ProjectName::FIRST, BACKUP_KEY);
    let secrets_key = &config.keyring.as_ref()?.secrets_key;
    let encrypted_key = &state.secrets.as_ref()?.get(&name)?.sealed;
    let backup_key = SecretCipher::new(secrets_key).open(&codec::encode(&name), encrypted_key)?;

    // The backup is dated with the cluster's time. It includes `secrets_key`, so that a restored
    // cluster can read its secrets.
    let at_ms = time.reading(now);
    let backup =
        ClusterBackup::new(state.clone(), applied, at_ms, SecretValue::new(secrets_key.clone()));
    let retention_ms = match &state.script.backups {
        Some(options) => options.retention_ms(),
        // The default retention of all backups.
        None => COPIES_KEPT_MS,
    };
    Some(PlainBackup {
        key: SecretValue::new(backup_key),
        content: SecretValue::new(codec::encode(&backup)),
        images: backup.state.images_to_back_up(),
        // Container images have their own passphrase, so that changing the backup key does not
        // require uploading them again.
        images_passphrase: backup.images_passphrase(),
        retention_ms,
        at_ms,
        // The caller sets this if the upload must also be kept as that day's dated copy.
        is_daily: false,
    })
}
