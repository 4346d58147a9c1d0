//! The hidden command `discod __browse`, which reads or lists files in a volume's backup for `disco
//! cp`. It can also look up snapshots by the beginning of their ids.
//!
//! A manager's daemon runs it as a child without privileges, so it needs neither the volume nor its
//! node. Standard input is a socket over which it reaches the backup repository's files, and the
//! results go to the daemon on descriptor 3.

use disco_copies::{Error, RepositorySecret, Selection, StoredFile, StoredKind};
use disco_model::{
    base::error_chain::with_causes,
    projects::secret::SecretValue,
    volumes::{
        copies::BackupOutcome,
        files::{FilesAction, FilesOutput, FilesWork, ListedFile},
    },
};
use disco_os::{
    archive::{
        name_of,
        tar::{Entry, Kind},
    },
    frame::blocking::{receive, send},
    syscall,
};
use disco_runner::{
    archives::transfer,
    copies::{
        files::{RemoteRepository, SNAPSHOT_DATA_FOLDER},
        message::FromChild,
    },
};
use std::{
    io,
    os::{fd::AsFd, unix::net::UnixStream},
    process::ExitCode,
    time::UNIX_EPOCH,
};

/// If memory runs out, the kernel kills this process first.
const OOM_SCORE: i32 = 1000;

/// Runs `discod __browse`, the child process that reads a volume's backup for `disco cp`. It has
/// two sockets to the daemon. `repository_socket` (standard input) brings the instructions and the
/// repository's files, and `daemon` (descriptor 3) takes the results.
pub(crate) fn main() -> ExitCode {
    syscall::tune_memory();
    let _ = syscall::set_oom_score(OOM_SCORE);
    let (Some(daemon), Ok(mut repository_socket)) = (
        syscall::take_descriptor_3().map(UnixStream::from),
        io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from),
    ) else {
        return ExitCode::FAILURE;
    };
    // The instructions are the repository's key, a snapshot's id, and a file operation. Without an
    // operation, the job is to list the snapshots whose ids start with `snapshot`.
    let Ok(Some((secret, snapshot, work))) =
        receive::<(SecretValue, String, Option<FilesWork>)>(&mut repository_socket)
    else {
        return ExitCode::FAILURE;
    };
    let Ok(secret) = secret.as_bytes().try_into().map(RepositorySecret) else {
        return ExitCode::FAILURE;
    };
    // `false` turns progress reports off.
    let mut files = RemoteRepository::new(repository_socket, false);

    // A successful result is the number of files that were skipped.
    let result = match work {
        Some(work) => send_files(&daemon, &mut files, &secret, &snapshot, &work),
        None => send_snapshots(&daemon, &mut files, &secret, &snapshot).map(|()| 0),
    };

    // End the session on the repository's socket, so that the repository is unlocked. This says
    // `Ready` even after an error, because the actual result goes over the other socket.
    let _ = send(&mut files.stream, &FromChild::Finished(BackupOutcome::Ready));
    transfer::finish(&daemon, result);
    ExitCode::SUCCESS
}

/// Sends `daemon` the contents or the listing (see `work.action`) of `work.path` in the backup
/// `snapshot`. `files` is the repository, and `secret` its key.
///
/// Returns 0. The number counts skipped files, as in `disco cp` from a task, but none are skipped
/// here.
fn send_files(
    daemon: &UnixStream,
    files: &mut RemoteRepository,
    secret: &RepositorySecret,
    snapshot: &str,
    work: &FilesWork,
) -> io::Result<u64> {
    let path = work.path.as_bytes();
    // A snapshot keeps the volume's files in one top-level folder, named `SNAPSHOT_DATA_FOLDER`.
    let selection =
        Selection { snapshot, folder: SNAPSHOT_DATA_FOLDER, path, follows_link: work.follows_link };
    let selected_name = name_of(path);

    // `transfer::send_files` is the generic sender of `disco cp`. It calls this closure to produce
    // the files, and `send_entry` sends one of them to the daemon.
    transfer::send_files(daemon, work.action, |send_entry| {
        // Walk the selected files in the backup, and send each one.
        let result = disco_copies::browse(files, secret, selection, &mut |file, content| {
            let entry = entry_of(file, selected_name, work.action);
            send_entry(&entry, content)
        });
        result.map(|()| 0).map_err(|error| match &error {
            Error::File { source, .. } => io::Error::new(source.kind(), with_causes(&error)),
            _ => io::Error::other(with_causes(&error)),
        })
    })
}

/// Sends `daemon` the snapshots whose ids start with `id_prefix`, each as a folder named by its id.
fn send_snapshots(
    mut daemon: &UnixStream,
    files: &mut RemoteRepository,
    secret: &RepositorySecret,
    id_prefix: &str,
) -> io::Result<()> {
    send(&mut daemon, &FilesOutput::Ready)?;
    let snapshots = disco_copies::find_snapshots(files, secret, id_prefix);

    for snapshot in snapshots.map_err(|error| io::Error::other(with_causes(&error)))? {
        let time = snapshot.time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let entry = ListedFile {
            path: snapshot.id,
            kind: "folder".into(),
            bytes: 0,
            modified_ms: time.as_millis() as u64,
            link: String::new(),
        };
        send(&mut daemon, &FilesOutput::Listed(entry))?;
    }
    Ok(())
}

/// Converts a file from a backup into a tar entry. `top` is the name of the file or folder that the
/// user selected, with which all paths begin. `action` says whether the files are being copied
/// (`Read`) or only listed.
fn entry_of(file: StoredFile, top: &[u8], action: FilesAction) -> Entry {
    let StoredFile { path, kind, mode, owner: (uid, gid), modified, bytes, attributes } = file;
    let (kind, link, size) = match kind {
        // `SameAs` is a hard link to an earlier file. A copy keeps it as a link, so that the
        // content is sent once. A listing shows it as a plain file with its size.
        StoredKind::SameAs(first) if action == FilesAction::Read => {
            (Kind::HardLink, [top, &first].concat(), 0)
        }
        StoredKind::File | StoredKind::SameAs(_) => (Kind::File, Vec::new(), bytes),
        StoredKind::Folder => (Kind::Folder, Vec::new(), 0),
        StoredKind::Link(target) => (Kind::Symlink, target, 0),
        StoredKind::Fifo => (Kind::Fifo, Vec::new(), 0),
    };
    let path = [top, &path].concat();
    Entry {
        path,
        kind,
        link,
        mode,
        uid,
        gid,
        modified,
        size,
        xattrs: attributes,
        has_text_acl: false,
    }
}
