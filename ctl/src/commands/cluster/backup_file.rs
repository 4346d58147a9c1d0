//! `disco backup FILE`: writes an encrypted backup of the cluster's state. `disco restore` reads
//! such a file with [`read`].
//!
//! This process derives a key from the passphrase, and never sends the passphrase itself. The
//! cluster stores the key as a secret, and uses it to encrypt all later backups.

use crate::{
    commands::{projects::secret, session::ClusterSession},
    folder::files::{read_whole, replace_file},
    terminal::{
        message::{Exit, Failure},
        out::Out,
        prompt::hidden,
        text::{counted, plain, size},
    },
};
use disco_core::logic::state::ClusterBackup;
use disco_model::{
    base::limits::BACKUP_BYTES_MAX,
    projects::{project::ProjectName, secret::BACKUP_KEY},
};
use disco_os::syscall::{Resource, set_soft_limit};
use disco_pki::age::{self, Key};
use proto::v1::{self, project_write::Change};
use std::{
    io::{ErrorKind, IsTerminal as _, stdin},
    path::{Path, absolute},
    time::Duration,
};

/// The passphrase must be long, because an attacker who has the file can try any number of
/// passphrases.
const PASSPHRASE_BYTES_MIN: usize = 12;
const PIECE_MAX: Duration = Duration::from_secs(60);

pub async fn run(mut session: ClusterSession, file: &str) -> Result<Exit, Failure> {
    let what = format!("cannot write the backup {file}");
    let path = absolute(file).map_err(|e| Failure::error(what.as_str()).caused_by(&e))?;
    let earlier = check_place(&path).map_err(|failure| failure.inside(what.as_str()))?;
    let passphrase = new_passphrase(session.out).await?;
    if let Some(earlier) = earlier {
        // Never overwrite another cluster's backup: a user who has lost a cluster may type `backup`
        // instead of `restore`.
        let cluster =
            session.client.status(false).await.map_err(|e| e.failure(what.as_str()))?.cluster_id;
        if !open(earlier, passphrase.clone())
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
    let key = smol::unblock(move || Key::new(&passphrase, age::WORK)).await;
    let set = Change::SecretSet(v1::SecretSet { name: BACKUP_KEY.into(), value: key.to_bytes() });
    let index = session
        .client
        .change(&ProjectName::FIRST, set)
        .await
        .map_err(|e| e.failure(what.as_str()))?
        .index;
    let what = format!("{what}; the nightly backups have the new passphrase already");
    let mut pieces = session.client.backup(index).await.map_err(|e| e.failure(what.as_str()))?;
    let failed = |why: &str| Failure::negative(what.as_str()).because(why);
    let mut bytes = Vec::new();
    while bytes.len() <= BACKUP_BYTES_MAX {
        let piece = proto::with_timeout(PIECE_MAX, pieces.message())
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
    replace_file(&path, &bytes, 0o600).map_err(|e| Failure::error(what.as_str()).caused_by(&e))?;

    let nightly = backup.folder().map(|folder| {
        format!("s3://{}/{}", folder.path, disco_model::volumes::backup_options::FILE)
    });
    warn(session.out, &backup);
    if session.out.json {
        let missing: Vec<&str> = backup.volumes_without_copy().collect();
        session.out.document(&serde_json::json!({
            "index": backup.index, "nightly": nightly, "volumes_without_copy": missing, "images_without_copy": images_without_copy(&backup),
        }))?;
        return Ok(Exit::Done);
    }
    session.out.say(format!("{file} ({}) has {}", size(bytes.len() as u64), summary(&backup)));
    nightly.iter().for_each(|place| {
        session
            .out
            .say(format!("every night, a backup with this passphrase goes to {}", plain(place)))
    });
    if nightly.is_some() && backup.state.pushed_images().next().is_some() {
        session.out.say(
            "pushed images and files go only to that bucket; `disco status` has a note until all \
             are there",
        );
    }
    Ok(Exit::Done)
}

/// Returns the content of the backup at `path`, if there is one. Fails if `path` is some other
/// file, or if its parent folder does not exist.
fn check_place(path: &Path) -> Result<Option<Vec<u8>>, Failure> {
    match read_whole(path, BACKUP_BYTES_MAX as u64) {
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
        Err(error) => Err(Failure::negative("this place cannot be used").caused_by(&error)),
    }
}

async fn passphrase(out: Out, what: &str) -> Result<Vec<u8>, Failure> {
    // Disable core dumps, because they would contain the passphrase and all secrets. A process may
    // always lower its own limit.
    let _ = set_soft_limit(Resource::Core, Some(0));
    if stdin().is_terminal() { hidden(out, what).await } else { secret::from_stdin() }
}

async fn new_passphrase(out: Out) -> Result<Vec<u8>, Failure> {
    let first = passphrase(out, "passphrase for this backup and the nightly ones").await?;
    // Refuse control characters, because the `age` tool reads a passphrase as one line from the
    // terminal.
    if first.len() < PASSPHRASE_BYTES_MIN || first.iter().any(u8::is_ascii_control) {
        return Err(Failure::negative(format!(
            "the passphrase must be one line of at least {PASSPHRASE_BYTES_MIN} characters"
        ))
        .hint("without a terminal, `disco` reads it from standard input"));
    }
    if stdin().is_terminal() && hidden(out, "the same passphrase again").await? != first {
        return Err(Failure::negative("the two passphrases differ; nothing was changed"));
    }
    Ok(first)
}

/// Asks for the passphrase, and checks the whole file. Returns the backup, and the bytes from which
/// it was decoded.
///
/// # Errors
/// The file cannot be read or is damaged, or the passphrase is wrong.
pub(in crate::commands) async fn read(out: Out, file: &str) -> Result<ClusterBackup, Failure> {
    let failed = || Failure::negative(format!("cannot use the backup {file}"));
    let bytes =
        read_whole(Path::new(file), BACKUP_BYTES_MAX as u64).map_err(|e| failed().caused_by(&e))?;
    let passphrase = passphrase(out, &format!("passphrase of {file}")).await?;
    open(bytes, passphrase).await.map_err(|error| failed().because(error.to_string()))
}

async fn open(
    file: Vec<u8>,
    passphrase: Vec<u8>,
) -> Result<ClusterBackup, Box<dyn std::error::Error + Send + Sync>> {
    let content = smol::unblock(move || Key::of(&file, &passphrase)?.open(&file)).await?;
    Ok(ClusterBackup::read(&content)?)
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

fn images_without_copy(backup: &ClusterBackup) -> Vec<&str> {
    if backup.folder().is_some() {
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
            "warning: without a bucket, these pushed images and files are not saved, so a restore \
             needs their sources: {}",
            plain(&images)
        ));
    }
    let names = backup.volumes_without_copy().collect::<Vec<_>>().join(", ");
    if !names.is_empty() {
        out.say(format!(
            "warning: these volumes have no backup in a bucket, so their data cannot be restored: \
             {}",
            plain(&names)
        ));
    }
}
