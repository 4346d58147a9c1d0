//! The hidden command `discod __prune`, which deletes old backups from a repository. Standard input
//! is a socket over which it reaches the repository's files. `discod __measure` only finds out how
//! much that would free, and sends the result on descriptor 3.
//!
//! The leader runs it, without privileges. The node that holds a volume may only add files to the
//! repository, so that an attacker on that node cannot delete the backups.

use disco_copies::{Error, ExpiredSnapshots, RepositorySecret};
use disco_model::{
    base::error_chain::with_causes,
    cluster::disk_space::RepositorySize,
    projects::secret::SecretValue,
    volumes::copies::{BackupOutcome, Retention},
};
use disco_os::{
    frame::blocking::{receive, send},
    syscall,
};
use disco_runner::copies::{files::RemoteRepository, message::FromChild};
use std::{
    io,
    os::{fd::AsFd, unix::net::UnixStream},
    process::ExitCode,
};

const NICE: i32 = 5;
/// If memory runs out, the kernel kills this process first.
const OOM_SCORE: i32 = 1000;

/// Converts the leader's rules for deleting snapshots to the form that the backup library takes.
fn expired_snapshots(retention: &Retention) -> ExpiredSnapshots<'_> {
    let Retention { up_to, last_before_data_loss: held, protected: kept, thinned } = retention;
    ExpiredSnapshots { up_to: up_to.as_deref(), held: held.as_deref(), kept, thinned }
}

/// Runs the child process that prunes a backup repository. It receives the repository's key and the
/// rules for which snapshots to delete, deletes them, and sends the outcome back to the leader.
pub(crate) fn main() -> ExitCode {
    serve(|files, secret, expired| {
        // Pruning rewrites partly used pack files, and the free space limits how many at a time.
        let free_bytes = |files: &mut RemoteRepository| files.free_bytes().unwrap_or(0);
        disco_copies::prune(files, secret, expired, free_bytes).map(drop)
    })
}

/// Runs the child process that measures a pruning. It gets the same instructions as [`main`].
pub(crate) fn measure() -> ExitCode {
    let Some(mut daemon) = syscall::take_descriptor_3().map(UnixStream::from) else {
        return ExitCode::FAILURE;
    };
    serve(|files, secret, expired| {
        let (deletable, total) = disco_copies::measure_pruning(files, secret, expired)?;
        // The daemon takes a missing result for a failure.
        let _ = send(&mut daemon, &RepositorySize { deletable, total });
        Ok(())
    })
}

/// Receives the leader's instructions, runs `work` with them, and sends its outcome.
fn serve(
    work: impl FnOnce(&mut RemoteRepository, &RepositorySecret, ExpiredSnapshots) -> Result<(), Error>,
) -> ExitCode {
    syscall::tune_memory();
    let _ = (syscall::lower_priority(NICE), syscall::set_oom_score(OOM_SCORE));

    let Ok(mut stream) = io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from) else {
        return ExitCode::FAILURE;
    };
    let Ok(Some((secret, retention))) = receive::<(SecretValue, Retention)>(&mut stream) else {
        return ExitCode::FAILURE;
    };
    let Ok(secret) = secret.as_bytes().try_into().map(RepositorySecret) else {
        return ExitCode::FAILURE;
    };

    let reports_progress = false;
    let mut files = RemoteRepository::new(stream, reports_progress);
    // Backups and restores use the same outcome type. `Ready` means success.
    let outcome = match work(&mut files, &secret, expired_snapshots(&retention)) {
        Ok(()) => BackupOutcome::Ready,
        Err(error @ Error::Damaged { .. }) => {
            // `is_filled` matters only for restores.
            BackupOutcome::Damaged { reason: with_causes(&error), is_filled: false }
        }
        Err(error) => BackupOutcome::Failed(with_causes(&error)),
    };

    if send(&mut files.stream, &FromChild::Finished(outcome)).is_ok() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
