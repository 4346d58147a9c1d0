//! `disco backup [FILE]`: sets the passphrase that encrypts the backups of the cluster's state, and
//! writes such a backup into a file.
//!
//! This process derives a key from the passphrase, and never sends the passphrase itself. The
//! cluster stores the key as a secret, and uses it to encrypt all later backups.

use crate::{
    cluster::{client::Client, status_watch::StatusWatch},
    commands::{fleet_key, projects::secret, session::ClusterSession},
    folder::{
        context::Context,
        files::{read_whole, replace_file},
    },
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::Out,
        prompt::{ask, hidden},
        text::{counted, plain, size},
    },
};
use disco_core::logic::state::ClusterBackup;
use disco_model::{
    base::limits::BACKUP_BYTES_MAX,
    problem::Problem,
    projects::{project::ProjectName, secret::BACKUP_KEY},
    volumes::backup_options::{FILE, UploadState},
};
use disco_os::plain_file::refuse_special;
use disco_pki::age::{self, AgeError, Key};
use proto::{
    v1::{self, project_write::Change},
    wire::refusal::RefusalCode,
};
use std::{
    io::{ErrorKind, IsTerminal as _, stdin},
    path::{Path, absolute},
    time::Duration,
};

/// The passphrase must be long, because an attacker who has the file can try any number of
/// passphrases.
const PASSPHRASE_BYTES_MIN: usize = 12;
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);

const CANNOT_STORE: &str = "cannot store the cluster backup";
const KEEP_PASSPHRASE_ADVICE: &str = "keep the passphrase, and the key of a bucket, outside of the cluster: \
                       `disco restore` needs them";

/// Runs `disco backup`: sets the passphrase of the cluster backup, and waits until the leader has
/// stored a backup at the configured destination. With `file`, downloads a backup into that file
/// instead of waiting.
pub async fn run(mut session: ClusterSession, file: Option<&str>) -> Result<Exit, Failure> {
    if let Some(file) = file {
        return write_file(session, file).await;
    }
    let status = session.client.status(false).await.context(CANNOT_STORE)?;
    // `cluster_backup` is the state of the automatic upload. Old releases leave it empty.
    if status.cluster_backup.is_empty() {
        return Err(Failure::negative(
            "this cluster's release can only write its backup to a file",
        )
        .hint("run `disco backup FILE`"));
    }
    let lacks_destination = status.cluster_backup == UploadState::NoPlace.as_str();
    if lacks_destination {
        // The "first project" is the unnamed default project of the cluster.
        return Err(Failure::negative(CANNOT_STORE)
            .because("the cluster has no backup destination")
            .hint(
                "add `cluster.backups({ to: \"s3://BUCKET\" })` to the first project's cluster.js, \
                 or run `disco backup FILE`",
            ));
    }
    let passphrase = new_passphrase(session.out).await?;
    confirm_change(&mut session.client, session.out, &passphrase).await?;
    let (_, reply) =
        set_passphrase(&mut session.client, &session.context, session.out, passphrase).await?;
    until_stored(&mut session.client, session.out).await.map_err(|failure| {
        failure.hint("the passphrase is set, and the cluster tries again every minute")
    })?;
    session.changed(&reply, format!("the cluster backup is stored; {KEEP_PASSPHRASE_ADVICE}"))
}

/// If the cluster has a backup destination but no passphrase, asks for a passphrase on a terminal,
/// and warns if none gets set. Call this after an administrator has set a backup destination.
/// Volumes are also backed up without a passphrase, so nothing here is an error.
pub(in crate::commands) async fn offer_passphrase(
    client: &mut Client,
    context: &Context,
    out: Out,
) {
    let status = client.status(false).await;
    if !status.is_ok_and(|status| status.cluster_backup == UploadState::NoPassphrase.as_str()) {
        return;
    }
    if stdin().is_terminal() {
        out.say(
            "to restore these backups without this cluster, you need a passphrase; press Ctrl-D to \
             set it later",
        );
        let set = async { set_passphrase(client, context, out, new_passphrase(out).await?).await };
        match set.await {
            Ok(_) => return out.say(KEEP_PASSPHRASE_ADVICE),
            Err(failure) => out.say(format!("no passphrase is set: {}", failure.what())),
        }
    }
    out.say(
        "warning: only this cluster has the keys to its backups, until `disco backup` sets \
         a passphrase",
    );
}

/// On a terminal, asks before `passphrase` replaces a different one. A person who misremembers the
/// passphrase would otherwise change it without knowing.
async fn confirm_change(client: &mut Client, out: Out, passphrase: &[u8]) -> Result<(), Failure> {
    if !stdin().is_terminal() {
        return Ok(());
    }

    // Begin to download a backup, at any log index (0). Its first piece has the encryption header,
    // which only the current passphrase opens.
    let what = "cannot compare the passphrase with the current one";
    let mut pieces = match client.backup(0).await {
        // The cluster has no passphrase yet.
        Err(error) if error.is_not_found() => return Ok(()),
        // The stored key is damaged, and this command is the way to replace it.
        Err(error) if error.is(RefusalCode::Invalid) => return Ok(()),
        other => other.context(what)?,
    };
    let first = match proto::with_timeout(PIECE_TIMEOUT, pieces.message()).await {
        Some(Ok(Some(piece))) => piece.data,
        Some(Err(status)) => return Err(Failure::negative(what).because_of(&status)),
        _ => return Err(Failure::negative(what).because("the node does not answer any more")),
    };
    drop(pieces);
    let passphrase = passphrase.to_vec();
    let is_current = smol::unblock(move || Key::of(&first, &passphrase).is_ok()).await;

    let question =
        "This is not the cluster's current passphrase. Replace it for all later backups?";
    if is_current || ask(out, false, question).await? {
        Ok(())
    } else {
        Err(Failure::negative("nothing was changed"))
    }
}

/// Derives a key from `passphrase`, and stores it as the secret with which the cluster encrypts its
/// backups from now on. Returns the key and the cluster's reply to the write.
async fn set_passphrase(
    client: &mut Client,
    context: &Context,
    out: Out,
    passphrase: Vec<u8>,
) -> Result<(Key, v1::WriteReply), Failure> {
    let what = "cannot set the passphrase";
    let status = client.status(false).await.context(what)?;
    // The cluster uploads its own backup to external storage. In any of these states, that storage
    // may hold backups that were encrypted with the old key.
    let has_uploads = [UploadState::Stored, UploadState::Pending, UploadState::Failed]
        .into_iter()
        .any(|state| status.cluster_backup == state.as_str());

    // This comes first, so that each backup with the new passphrase has the fleet key with it too.
    fleet_key::store(client, context, out, &passphrase).await?;

    // Deriving the key with scrypt takes about a second, so it runs on another thread.
    let scrypt_cost = age::WORK;
    let key = smol::unblock(move || Key::new(&passphrase, scrypt_cost)).await;

    // Every secret belongs to a project. This one is stored in the cluster's default project.
    let change =
        Change::SecretSet(v1::SecretSet { name: BACKUP_KEY.into(), value: key.to_bytes() });
    let reply = client.change(&ProjectName::FIRST, change).await.context(what)?;

    // Tell the user that existing daily backups keep their old passphrase.
    if has_uploads {
        out.say(
            "the earlier daily cluster backups stay until their `keep` period expires; if this \
             passphrase is a new one, the old passphrase still opens them",
        );
    }
    Ok((key, reply))
}

/// Waits until the leader's upload of the cluster backup to the backup destinations is no longer
/// pending.
///
/// # Errors
/// The upload has failed, or the encryption keys of some volume backups are saved nowhere.
pub(in crate::commands) async fn until_stored(
    client: &mut Client,
    out: Out,
) -> Result<(), Failure> {
    let mut watch = StatusWatch::default();
    let mut has_announced = false;
    loop {
        let status = watch.next(client).await.context(CANNOT_STORE)?;
        if status.cluster_backup != UploadState::Pending.as_str() {
            let mut problems =
                status.problem_codes.iter().filter_map(|coded| Problem::read(&coded.into()));
            // Look for a problem that concerns the cluster backup. A bucket without an access key
            // counts only if the upload has failed.
            let problem = problems.find(|problem| match problem {
                Problem::BucketKeyMissing { .. } => {
                    status.cluster_backup == UploadState::Failed.as_str()
                }
                Problem::BackupFails { .. }
                | Problem::BackupToFolderFails { .. }
                | Problem::BackupKeysNotSaved { .. } => true,
                _ => false,
            });
            return problem
                .map_or(Ok(()), |problem| Err(Failure::negative(plain(&problem.to_string()))));
        }
        if status.bucket_lacks_images && !std::mem::replace(&mut has_announced, true) {
            out.say(
                "storing the cluster backup with its images; that goes on if you interrupt this",
            );
        }
    }
}

/// Runs `disco backup FILE`: sets the cluster's backup passphrase, downloads a backup that is
/// encrypted with it, and writes that to `file`. An existing file is replaced only if it is a
/// backup of the same cluster with the same passphrase.
async fn write_file(mut session: ClusterSession, file: &str) -> Result<Exit, Failure> {
    let what = format!("cannot write the backup {file}");
    let path = absolute(file).context(&what)?;
    let earlier = check_place(&path).context(&what)?;
    let passphrase = new_passphrase(session.out).await?;
    if let Some(earlier) = earlier {
        // Never overwrite another cluster's backup: a user who has lost a cluster may type `backup`
        // instead of `restore`.
        let cluster = session.client.status(false).await.context(&what)?.cluster_id;
        if !smol::unblock({
            let passphrase = passphrase.clone();
            move || open(&earlier, &passphrase)
        })
        .await
        .is_ok_and(|backup| backup.state.cluster.to_string() == cluster)
        {
            let failure = Failure::negative(what).because(
                "this file exists, and has a different passphrase or belongs to a different \
                 cluster",
            );
            return Err(failure.hint("choose another name"));
        }
    }

    // Set the passphrase, and download a backup that is encrypted with it.
    confirm_change(&mut session.client, session.out, &passphrase).await?;
    let (key, v1::WriteReply { index, .. }) =
        set_passphrase(&mut session.client, &session.context, session.out, passphrase).await?;
    let what = format!("{what}; the nightly backups have the new passphrase already");
    // `index` is the Raft log index of the write that has set the passphrase.
    let mut pieces = session.client.backup(index).await.context(&what)?;
    let failed = |reason: &str| Failure::negative(what.as_str()).because(reason);
    let mut bytes = Vec::new();
    while bytes.len() <= BACKUP_BYTES_MAX {
        let piece = proto::with_timeout(PIECE_TIMEOUT, pieces.message())
            .await
            .ok_or_else(|| failed("the node does not answer any more"))?;
        let Some(piece) = piece.map_err(|status| failed(status.message()))? else { break };
        bytes.extend(piece.data);
    }

    // Decrypt and parse the new backup first, so that an unusable backup never replaces an earlier
    // file.
    let content = key.open(&bytes).map_err(|_| {
        failed("the node has sent an incomplete file, or someone else has changed the passphrase")
    })?;
    let backup = ClusterBackup::read(&content).map_err(|error| failed(&error.to_string()))?;
    replace_file(&path, &bytes, 0o600).context(&what)?;

    let destinations = backup.state.cluster_backup_locations();
    let nightly: Vec<String> = destinations
        .iter()
        .map(|(_, destination)| format!("{destination}/{}/{FILE}", backup.state.cluster))
        .collect();
    warn(session.out, &backup);

    if session.out.json {
        let missing: Vec<&str> = backup.volumes_without_backup().collect();
        session.out.document(&serde_json::json!({
            "index": backup.index, "nightly": nightly.first(), "volumes_without_copy": missing, "images_without_copy": images_without_copy(&backup),
        }))?;
        return Ok(Exit::Done);
    }

    session.out.say(format!("{file} ({}) has {}", size(bytes.len() as u64), summary(&backup)));
    nightly.iter().for_each(|destination| {
        session.out.say(format!(
            "every night, a backup with this passphrase goes to {}",
            plain(destination)
        ))
    });
    if !nightly.is_empty() && backup.state.pushed_images().next().is_some() {
        session.out.say(
            "pushed images and files are saved only at that destination; `disco status` shows a \
             note until all are uploaded",
        );
    }
    Ok(Exit::Done)
}

/// Returns the content of the backup at `path`, if there is one. Fails if `path` is some other
/// file, or if its parent folder does not exist.
fn check_place(path: &Path) -> Result<Option<Vec<u8>>, Failure> {
    // Reading a pipe or a terminal could wait for ever.
    match refuse_special(path).and_then(|()| read_whole(path, BACKUP_BYTES_MAX as u64)) {
        Ok(bytes) if bytes.starts_with(age::FIRST_LINE.as_bytes()) => Ok(Some(bytes)),
        Ok(_) => {
            Err(Failure::negative("this file exists, and is not a backup")
                .hint("choose another name"))
        }
        Err(error)
            if error.kind() == ErrorKind::NotFound && path.parent().is_some_and(Path::is_dir) =>
        {
            Ok(None)
        }
        Err(error) => {
            Err(Failure::negative("this backup destination cannot be used").caused_by(&error))
        }
    }
}

/// Reads and validates a new passphrase. On a terminal, it asks twice and lets the user retry.
async fn new_passphrase(out: Out) -> Result<Vec<u8>, Failure> {
    let rule =
        format!("the passphrase must be one line of at least {PASSPHRASE_BYTES_MIN} characters");
    let is_typed = stdin().is_terminal();
    loop {
        let first = secret::passphrase(out, "new passphrase for the backups").await?;
        // Refuse control characters, because the `age` tool reads a passphrase as one line from the
        // terminal.
        if first.len() < PASSPHRASE_BYTES_MIN || first.iter().any(u8::is_ascii_control) {
            if !is_typed {
                return Err(Failure::negative(rule)
                    .hint("without a terminal, `disco` reads it from standard input"));
            }
            out.say(&rule);
        } else if is_typed && hidden(out, "the same passphrase again").await? != first {
            out.say("the two passphrases differ");
        } else {
            return Ok(first);
        }
    }
}

/// Why a cluster backup cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unreadable {
    #[error("the passphrase is wrong")]
    Passphrase,
    /// The passphrase opens the cluster's newest backup, but not the daily one that was asked for.
    #[error("the passphrase was changed after that daily backup, so it needs the old passphrase")]
    LaterPassphrase,
    #[error("{0}")]
    Other(String),
}

/// Decrypts the content of a cluster backup file with `passphrase`, and parses it.
pub(super) fn open(file: &[u8], passphrase: &[u8]) -> Result<ClusterBackup, Unreadable> {
    let content = Key::of(file, passphrase).and_then(|key| key.open(file));
    let content = content.map_err(|error| match error {
        AgeError::Passphrase => Unreadable::Passphrase,
        other => Unreadable::Other(other.to_string()),
    })?;
    ClusterBackup::read(&content).map_err(|error| Unreadable::Other(error.to_string()))
}

/// Describes the backup, for example: ``cluster `lab` with 2 services, 1 secret and 1 volume``
pub(in crate::commands) fn summary(ClusterBackup { state, .. }: &ClusterBackup) -> String {
    let secrets = counted(
        state.secrets.iter().flatten().filter(|(name, _)| !name.is_reserved()).count(),
        "secret",
    );
    let services = counted(state.services.len(), "service");
    let volumes = counted(state.volumes().count(), "volume");
    format!("cluster `{}` with {services}, {secrets} and {volumes}", plain(&state.name))
}

/// Returns the names of the pushed images that a restore cannot bring back. Images are saved only
/// at a backup destination, so these are all pushed images if the cluster has no destination, and
/// none otherwise.
fn images_without_copy(backup: &ClusterBackup) -> Vec<&str> {
    if !backup.state.cluster_backup_locations().is_empty() {
        Vec::new()
    } else {
        backup.state.pushed_images().map(|(name, _)| name).collect()
    }
}

/// Warns about images and volumes that cannot be restored.
pub(in crate::commands) fn warn(out: Out, backup: &ClusterBackup) {
    let images = images_without_copy(backup).join(", ");
    if !images.is_empty() {
        out.say(format!(
            "warning: without a backup destination, these pushed images and files are not saved, \
             so a restore needs their sources: {}",
            plain(&images)
        ));
    }
    let names = backup.volumes_without_backup().collect::<Vec<_>>().join(", ");
    if !names.is_empty() {
        out.say(format!(
            "warning: these volumes have no backup in a bucket or a folder, so their data cannot \
             be restored: {}",
            plain(&names)
        ));
    }
}
