//! Handles the backup of the cluster's own state. Any manager creates a backup when an
//! administrator asks for one, and the leader uploads a backup to the bucket every night. The first
//! node of a new cluster can restore a backup.
//!
//! The replicated state does not record the uploads. So a new leader uploads the backup again,
//! which does no harm.

use super::time::ClockTracker;
use crate::logic::{
    plan::period_begin,
    replica::{Config, Replica, outbox::Outbox, projects::secret_encryption::open_named},
    seal::SecretCipher,
    state::{ClusterBackup, State, bounded},
};
use disco_model::{
    base::{
        codec,
        ids::RequestTicket,
        limits::{COPIES_KEPT_MS, EVENT_TEXT_BYTES_MAX},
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
        backup_options::{Bucket, DAY_MS, PlainBackup},
        copies::BucketAccess,
    },
};

/// The shortest time between two uploads.
const UPLOAD_AGAIN_MS: u64 = 60_000;

/// The status of this leader's backup uploads.
#[derive(Default)]
pub(in crate::logic::replica) struct BackupUploads {
    /// The `backup_mark` and the `images_mark` of what is in the bucket.
    stored: Option<(u64, u64)>,
    /// The id and the marks of the upload that is under way.
    under_way: Option<(u64, (u64, u64))>,
    not_before: u64,
    /// Why the last upload failed.
    failure: Option<String>,
}

impl BackupUploads {
    /// Whether an upload may begin now.
    fn is_free(&self, now: u64) -> bool {
        self.under_way.is_none() && now >= self.not_before
    }

    pub(in crate::logic::replica) fn handle_uploaded(
        &mut self,
        id: u64,
        outcome: Result<(), String>,
        state: &State,
        now: u64,
        outbox: &mut Outbox,
    ) {
        let Some((_, mark)) = self.under_way.take_if(|(call, _)| *call == id) else { return };
        let failure = outcome.err().map(|why| bounded(&why, EVENT_TEXT_BYTES_MAX));
        let is_news = self.failure.is_none();
        let stored = failure.is_none().then_some(mark);
        *self =
            BackupUploads { stored, under_way: None, not_before: now + UPLOAD_AGAIN_MS, failure };
        if let Some(problem) = self.problem(state).filter(|_| is_news) {
            outbox.log(LogLevel::Warn, problem.to_string());
        }
    }

    pub(in crate::logic::replica) fn lacks_images(&self, state: &State) -> bool {
        backup_bucket(state).is_some()
            && state.pushed_images().next().is_some()
            && self.stored.is_none_or(|(_, images)| images != images_mark(state))
    }

    pub(in crate::logic::replica) fn note(&self, state: &State) -> Option<String> {
        let bucket =
            backup_bucket(state).filter(|_| has_backup_key(state) && self.failure.is_none())?;
        self.lacks_images(state).then(|| {
            format!(
                "s3://{} may not have all pushed images and files yet; the leader is storing them",
                bucket.path
            )
        })
    }

    pub(in crate::logic::replica) fn problem(&self, state: &State) -> Option<Problem> {
        let why = self.failure.as_ref()?;
        let bucket = backup_bucket(state).filter(|_| has_backup_key(state))?;
        Some(Problem::BackupFails { bucket: bucket.path.clone(), why: why.clone() })
    }
}

impl Replica {
    /// Answers a request for a backup. The backup must include the log entry at `index`.
    pub(in crate::logic::replica) fn handle_backup(&mut self, ticket: RequestTicket, index: u64) {
        if self.config.keyring.is_none() || self.applied.index() < index {
            return self.outbox.reply(
                ticket,
                Answer::Unavailable {
                    why: "this node does not have the cluster's newest state".into(),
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

    /// Called by the leader after each plan.
    pub(in crate::logic::replica) fn upload_backup(&mut self) {
        let (Some(bucket), Some(leading)) = (backup_bucket(&self.state), &self.leading) else {
            return;
        };
        if !leading.uploads.is_free(self.now.mono) || !has_backup_key(&self.state) {
            return;
        }
        let mark = (
            backup_mark(&self.state, &self.config, &self.time, self.now.mono),
            images_mark(&self.state),
        );
        if leading.uploads.stored == Some(mark) {
            return;
        }
        // A missing access key for the bucket is not reported here, because the plan reports it.
        let name = SecretName::new(ProjectName::FIRST, &bucket.key);
        let Some(key) = bucket
            .uses_role()
            .then(|| SecretValue::new(Vec::new()))
            .or_else(|| open_named(&name, &self.state, &self.config))
        else {
            return;
        };
        let access = BucketAccess { folder: bucket.folder_of(self.state.cluster), key };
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
        leading.uploads.under_way = Some((id, mark));
        self.outbox.push(Effect::UploadBackup { id, backup: Box::new((access, backup)) });
    }

    /// Restores a backup. This replaces the whole state, as `recovery.rs` does, so this node must
    /// be the only node of its cluster. `nodes` is the number of nodes that the cluster is going to
    /// have.
    pub(in crate::logic::replica) fn handle_restore(
        &mut self,
        ticket: RequestTicket,
        content: &SecretValue,
        nodes: u32,
    ) {
        let backup = match ClusterBackup::read(content.as_bytes()) {
            Ok(backup) => backup,
            Err(why) => {
                return self.outbox.refuse(
                    ticket,
                    "invalid",
                    format!("node {} cannot use the backup: {why}", self.config.name),
                );
            }
        };
        if self.state.is_restored_from(&backup) {
            return self.outbox.reply(
                ticket,
                Answer::Written { index: self.applied.index(), result: WriteResult::Done },
            );
        }
        if let Some(why) = self.state.why_not_new() {
            return self.outbox.refuse(
                ticket,
                "exists",
                format!("a backup can be restored only into a new cluster, but {why}"),
            );
        }
        // Wait until all entries are applied, because an unapplied entry may admit a second node.
        let is_idle = self.leads_settled()
            && self
                .seat
                .consensus()
                .is_some_and(|consensus| consensus.last_index() == self.applied.index());
        let Some(keyring) = self.config.keyring.as_mut().filter(|_| is_idle) else {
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
        let member = state.restore(self.config.node, backup, nodes);
        self.continue_alone(ticket, &state, member, last_index);
    }
}

pub(in crate::logic::replica) fn backup_note(state: &State) -> Option<String> {
    let bucket = backup_bucket(state).filter(|_| !has_backup_key(state))?;
    Some(format!(
        "s3://{} gets no backup of the cluster itself until `disco backup FILE` has set a \
         passphrase",
        bucket.path
    ))
}

/// A number that changes when the bucket needs a new backup: every night, and whenever a volume is
/// copied to a bucket, a secret changes or new modules are applied.
fn backup_mark(state: &State, config: &Config, time: &ClockTracker, now: u64) -> u64 {
    let night = period_begin(
        time.reading(now),
        DAY_MS,
        &ZoneRules::parse(&config.time_zone).unwrap_or(ZoneRules::UTC),
    );
    let copies = state
        .repositories()
        .filter(|(_, copies)| copies.node().is_none())
        .filter_map(|(_, copies)| copies.at_ms());
    let secrets = state.secrets.iter().flatten().map(|(_, secret)| secret.changed_ms);
    let scripts = state.projects().filter_map(|project| Some(state.script_of(project)?.applied));
    copies.chain(secrets).chain(scripts).fold(night, |mark, part| mark.rotate_left(7) ^ part)
}

/// A number that changes when an image is pushed or removed.
fn images_mark(state: &State) -> u64 {
    state.pushed_images().fold(0, |mark, (_, image)| {
        mark.rotate_left(7) ^ codec::fingerprint(&image.digest.bytes()[..])
    })
}

/// The backup contains the secrets of all projects, so it goes only to the bucket of the first
/// project.
fn backup_bucket(state: &State) -> Option<&Bucket> {
    state.script.backups.as_ref()?.bucket.as_ref().filter(|_| !state.destroying)
}

fn has_backup_key(state: &State) -> bool {
    state.secrets.iter().flatten().any(|(name, _)| name.is_backup_key())
}

/// Returns the unencrypted backup and the key to encrypt it with, or `None` if no administrator has
/// set a passphrase.
fn plain_backup(
    state: &State,
    config: &Config,
    time: &ClockTracker,
    applied: u64,
    now: u64,
) -> Option<PlainBackup> {
    let name = SecretName::new(ProjectName::FIRST, BACKUP_KEY);
    let secrets_key = &config.keyring.as_ref()?.secrets_key;
    let key = SecretCipher::new(secrets_key)
        .open(&codec::encode(&name), &state.secrets.as_ref()?.get(&name)?.sealed)?;
    let at_ms = time.reading(now);
    let backup =
        ClusterBackup::new(state.clone(), applied, at_ms, SecretValue::new(secrets_key.clone()));
    Some(PlainBackup {
        key: SecretValue::new(key),
        content: SecretValue::new(codec::encode(&backup)),
        images: backup.state.images_to_back_up(),
        images_passphrase: backup.images_passphrase(),
        kept_ms: state.script.backups.as_ref().map_or(COPIES_KEPT_MS, |backups| backups.kept_ms()),
        at_ms,
    })
}
