//! `disco cp FROM TO` and `disco volume export`: copy files between this machine, tasks and
//! volumes, and out of backups.
//!
//! One side packs a tar archive, and the other unpacks it by the rules of `docker cp`. The archive
//! always passes through this process, which does blocking I/O on other threads.

use super::{
    given_archive,
    remote::{Holder, Remote, Replies},
};
use crate::{
    args::table::{BackupChoice, CopyOptions},
    commands::session::ClusterSession,
    folder::sources,
    terminal::{
        interrupt::Interruption,
        message::{Exit, Failure},
        meter::ProgressBar,
    },
};
use async_channel::{Receiver, Sender};
use disco_model::{base::shell, volumes::files::FilesAction};
use disco_os::archive::{
    pack,
    place::{Owners, Shape, place},
};
use futures_lite::{FutureExt as _, future};
use proto::v1::{self, volume_input::Input, volume_output::Output};
use std::{
    fs,
    io::{self, BufWriter, Cursor, ErrorKind, IsTerminal as _, Read, Write},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

/// Bytes of the archive in one message.
const PIECE_BYTES: usize = 64 << 10;
/// How many messages may be queued.
const QUEUE_LENGTH: usize = 4;

// The detailed behaviour of `disco cp`:
//
// - The parent folder of TO must exist. Sockets and devices are skipped, with a warning.
// - Symbolic links are copied as links. If FROM itself is a link, `-L` follows it. Links and `..`
//   never lead out of the container or the volume.
// - TO is never replaced if it is a device, a pipe or a socket.
// - Each file appears at its destination only when it is complete. If the command fails, the files
//   copied so far remain.
// - `-a` preserves the owners and extended attributes of FROM. They are always preserved when you
//   copy from a volume or a backup to a destination in the cluster. On a rootless node, root
//   becomes the owner of files whose user id is above 65536.
// - A relative path starts at the task's working folder. Paths in a volume start at the volume's
//   root. `data.3@volume:` reads a volume in the trash.
// - In a stopped container, you can reach its own files, volumes and bind mounts, but not its
//   `tmpfs` or secrets. A container's restart is delayed while you copy into it.
// - For a task without a container, paths refer to the node's file system, with the permissions of
//   the task's user.

/// One side of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Operand {
    Local(PathBuf),
    /// `-`: a tar archive on standard input or output.
    Stream,
    Remote(Holder, String),
    /// Paths on this machine, each with its name in the archive. A folder is packed without its
    /// content.
    LocalFiles(Vec<(PathBuf, PathBuf)>),
}

impl Operand {
    /// Parses one argument of `disco cp`: `TASK:PATH`, `NAME@volume:PATH`, `NAME@backup:PATH`, `-`,
    /// or a local path.
    ///
    /// An argument with a colon is still a local path if it begins with `.` or `:`. So is one
    /// without `@volume` or `@backup` that begins with `/`, or has nothing after its first colon.
    fn parse(text: &str) -> Operand {
        let Some((name, path)) = text.split_once(':') else {
            return if text == "-" { Operand::Stream } else { Operand::Local(text.into()) };
        };
        let holder = match name.rsplit_once('@') {
            _ if name.is_empty() || name.starts_with('.') => None,
            Some((volume, "volume")) => Some(Holder::Volume(volume.into())),
            Some((volume, "backup")) => Some(Holder::Backup(volume.into())),
            _ if name.starts_with('/') || path.is_empty() => None,
            _ => Some(Holder::Task(name.into())),
        };
        holder.map_or(Operand::Local(text.into()), |holder| Operand::Remote(holder, path.into()))
    }
}

/// Runs `disco cp`: parses the two arguments, rejects the combinations that are not supported, and
/// copies.
///
/// If TO is a folder, FROM is copied into it; `FROM/.` copies only a folder's contents. Otherwise
/// FROM is copied as TO, but a folder cannot replace a file. A replaced file keeps its owner.
pub async fn run(
    session: ClusterSession,
    from: &str,
    to: &str,
    options: CopyOptions,
) -> Result<Exit, Failure> {
    let what = format!("cannot copy `{from}` to `{to}`");
    let (from, to) = (Operand::parse(from), Operand::parse(to));
    let usage_error = |problem: &str, hint: &str| Err(Failure::error(problem).hint(hint));
    // A remote operand's `Holder` says where its path is: in a task, a volume or a backup.
    let is_backup = matches!(from, Operand::Remote(Holder::Backup(_), _));
    match (&from, &to) {
        (Operand::Local(_) | Operand::Stream, Operand::Local(_) | Operand::Stream) => usage_error(
            "neither side is a task, a volume or a backup",
            "write one of them as web:/srv/file, data@volume:/file or data@backup:/file",
        ),
        (Operand::Remote(Holder::Task(_), _), Operand::Remote(Holder::Task(_), _)) => {
            usage_error("both sides are tasks", "copy it to this machine first")
        }
        (_, Operand::Remote(Holder::Backup(name), _)) => usage_error(
            "a backup cannot be changed",
            &format!("{name}@volume:PATH is the volume itself"),
        ),
        _ if !is_backup && options.backup != BackupChoice::default() => usage_error(
            "--at and --snapshot choose a backup, but FROM is not a backup",
            "write it as NAME@backup:PATH, where NAME is a volume",
        ),
        _ => copy(session, (from, to), options, Shape::One, &what).await,
    }
}

/// Copies the local `file` to `path` in `task`, as `disco cp` does without options.
pub async fn into_task(
    session: ClusterSession,
    file: &Path,
    task: &str,
    path: &Path,
) -> Result<Exit, Failure> {
    let what = format!("cannot copy `{}` to `{task}`", file.display());
    let to = Operand::Remote(Holder::Task(task.into()), path.to_string_lossy().into_owned());
    copy(session, (Operand::Local(file.into()), to), CopyOptions::default(), Shape::One, &what)
        .await
}

/// Copies the local files that the user has edited into `task`, and creates any missing folders.
/// Each pair has a local path and its destination in the task. The destinations must be all
/// absolute or all relative.
pub async fn files_into_task(
    session: ClusterSession,
    mut files: Vec<(PathBuf, PathBuf)>,
    task: &str,
) -> Result<Exit, Failure> {
    let what = format!("cannot copy the edits to `{task}`");
    // Names in an archive are relative, so unpack absolute destinations at `/`.
    let mut base_folder = ".";
    for (_, to) in &mut files {
        if let Ok(name) = to.strip_prefix("/") {
            *to = name.to_owned();
            base_folder = "/";
        }
    }
    let to = Operand::Remote(Holder::Task(task.into()), base_folder.into());
    copy(session, (Operand::LocalFiles(files), to), CopyOptions::default(), Shape::Arbitrary, &what)
        .await
}

/// Runs `disco volume export`: writes the volume `name` into the new or empty folder `to`, or with
/// `-` as a tar archive to standard output. With `backup`, it exports that backup instead.
pub async fn export(
    session: ClusterSession,
    name: String,
    to: &str,
    backup: Option<BackupChoice>,
) -> Result<Exit, Failure> {
    let what = format!("cannot export volume `{name}` to {to}");
    if to.starts_with("docker:") {
        return Err(Failure::error(what).because("it writes only a folder or an archive").hint(
            "`disco down --to-docker` moves a stack back to Docker; for one volume, pipe `disco \
             volume export NAME -` into `docker cp -a - CONTAINER:PATH`",
        ));
    }
    if to != "-" && fs::read_dir(to).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Failure::negative(what).because("the folder is not empty").hint(format!(
            "choose a new folder; `disco cp {}@volume:/ {}` adds to this one",
            shell::word(&name),
            shell::word(&to)
        )));
    }
    let holder = if backup.is_some() { Holder::Backup(name) } else { Holder::Volume(name) };
    let target = if to == "-" { Operand::Stream } else { Operand::Local(to.into()) };
    let options =
        CopyOptions { archive: true, backup: backup.unwrap_or_default(), ..CopyOptions::default() };
    let source = Operand::Remote(holder, "/".into());
    // With `Shape::Whole`, the target folder also gets the owner and mode of the volume's root.
    copy(session, (source, target), options, Shape::Whole, &what).await
}

/// Copies `from` to `to` by streaming a tar archive through this process. Either side may be local
/// or in the cluster. `shape` says how the archive's entries map to a local destination, and `what`
/// is the first line of an error message.
async fn copy(
    mut session: ClusterSession,
    (from, to): (Operand, Operand),
    options: CopyOptions,
    shape: Shape,
    what: &str,
) -> Result<Exit, Failure> {
    if to == Operand::Stream && io::stdout().is_terminal() {
        return Err(Failure::error("`-` writes a tar archive, but this is a terminal")
            .hint("add `> FILE.tar`, or `| tar -xO` to see the content"));
    }

    let [source, target] = remote_sides(&mut session, &from, &to, &options, what).await?;

    // Open the remote sides. The reading side gets no input, but dropping its sender (`_reading`)
    // would end the request.
    let (_reading, no_input) = async_channel::bounded(1);
    let (pieces, piece_receiver) = async_channel::bounded(QUEUE_LENGTH);
    let mut opened = [None, None];
    for (side, (remote, inputs)) in
        [(&source, no_input), (&target, piece_receiver.clone())].into_iter().enumerate()
    {
        let Some(remote) = remote else { continue };
        opened[side] = Some(remote.open(&mut session, inputs, what).await?);
    }
    let [reading, writing] = opened;

    let owners = choose_owners(&session, &options, &to);

    // After Ctrl-C, the unpacking on this machine must still rename or delete its temporary files.
    let interruption = matches!(to, Operand::Local(_)).then(Interruption::catch);

    // Pack and unpack concurrently, with the archive passing through `pieces`.
    let failed = |error: io::Error| Failure::negative(what).because(error.to_string());
    let mut sent = Ok(0);
    let sending = async {
        let (to, follows_link) = (pieces.clone(), options.follow_link);
        let outcome = match reading {
            Some(replies) => match &interruption {
                Some(interruption) => interruption.ends(receive(replies, &to)).await,
                None => receive(replies, &to).await,
            },
            None => smol::unblock(move || send(&from, follows_link, &to)).await.map_err(failed),
        };
        sent = outcome;

        // Send `End` only on success, so that the receiver cannot mistake a partial archive for a
        // complete one.
        if sent.is_err() || pieces.send(Input::End(v1::Done {})).await.is_err() {
            pieces.close();
        }

        // Never complete, so that the unpacking side decides when the copy is over.
        future::pending().await
    };
    let unpacking = async {
        match writing {
            Some(replies) => receive(replies, &pieces).await,
            None => {
                let archive =
                    Incoming { arriving: piece_receiver, piece: Cursor::default(), is_over: false };
                smol::unblock(move || unpack_locally(archive, &to, shape, owners))
                    .await
                    .map_err(failed)
            }
        }
    };
    let unpacked = ProgressBar::default().during("copying", unpacking.or(sending)).await;
    pieces.close();

    let skipped_count = sent? + unpacked?;
    if skipped_count > 0 {
        session.out.say(format!("warning: sockets and devices were skipped ({skipped_count})"));
    }
    Ok(Exit::Done)
}

/// Decides who owns the files that are unpacked on this machine. Only root can keep their owners,
/// so other users get a warning if they have asked for that with `-a`.
fn choose_owners(session: &ClusterSession, options: &CopyOptions, to: &Operand) -> Owners {
    let keeps_owners = options.archive && rustix::process::geteuid().is_root();
    if options.archive && !keeps_owners && matches!(to, Operand::Local(_)) {
        session.out.say(
            "warning: the files will belong to you, and have no ACLs or extended attributes; to \
             keep their owners and these, run this as root, or write an archive with `-`",
        );
    }
    if keeps_owners { Owners::FromArchive } else { Owners::CurrentUser }
}

/// Prepares the requests that read `from` and write `to`, in this order. A side on this machine
/// gets `None`. Fails if both sides are in the same volume.
async fn remote_sides(
    session: &mut ClusterSession,
    from: &Operand,
    to: &Operand,
    options: &CopyOptions,
    what: &str,
) -> Result<[Option<Remote>; 2], Failure> {
    // These sources supply a ready-made archive, which the destination extracts into a folder.
    let is_archive = matches!(from, Operand::Stream | Operand::LocalFiles(_));
    let action = if is_archive { FilesAction::Extract } else { FilesAction::Write };
    let mut source = remote(session, from, options, FilesAction::Read, what).await?;
    let mut target = remote(session, to, options, action, what).await?;
    if let (Some(source), Some(target)) = (&mut source, &mut target) {
        // A folder that is copied into itself would grow without end.
        if source.is_part_of(target) || target.is_part_of(source) {
            return Err(Failure::error("both sides have the same volume")
                .hint("copy it to this machine first"));
        }
        target.files.keep_owners = true;
    }
    Ok([source, target])
}

/// Resolves an operand that is in the cluster, and prepares the request that performs `action` on
/// it. Returns `None` for an operand on this machine.
async fn remote(
    session: &mut ClusterSession,
    operand: &Operand,
    options: &CopyOptions,
    action: FilesAction,
    what: &str,
) -> Result<Option<Remote>, Failure> {
    let Operand::Remote(holder, path) = operand else { return Ok(None) };
    let holder = &match &options.node {
        Some(node) => holder.on(session, node, what).await?,
        None => holder.clone(),
    };
    let mut remote = Remote::find(session, (holder, path), &options.backup, action, what).await?;
    remote.files.follow_link = options.follow_link;
    remote.files.keep_owners = options.archive;
    Ok(Some(remote))
}

/// Forwards the pieces of the archive that a node sends to `sender`, until the node's final reply.
/// Returns how many files the node has skipped, such as sockets and devices.
async fn receive(mut replies: Replies, sender: &Sender<Input>) -> Result<u64, Failure> {
    loop {
        let piece = match replies.next().await? {
            Output::LeftOut(skipped_count) => return Ok(skipped_count),
            Output::Piece(piece) => piece,
            _ => continue,
        };
        if sender.send(Input::Data(piece)).await.is_err() {
            // The receiving side has failed. Wait, so that its error is the one that is reported.
            return future::pending().await;
        }
    }
}

/// Writes a tar archive of `from` to `sender`: a local path, a list of local files, or an archive
/// on standard input, which is decompressed if it is gzipped. Returns how many files were skipped,
/// such as sockets and devices. Blocks the thread.
fn send(from: &Operand, follows_link: bool, sender: &Sender<Input>) -> io::Result<u64> {
    let outgoing = Outgoing { pieces: sender, bytes_sent: &AtomicU64::default() };
    let mut archive = BufWriter::with_capacity(PIECE_BYTES, outgoing);
    let mut skipped_count = 0;
    if let Operand::Local(path) = from {
        // `true` asks for the files' contents, and not only their metadata.
        skipped_count = pack::walk(path, follows_link, true, &mut |entry, content| {
            pack::write(&mut archive, entry, content)
        })?;
        archive.write_all(&pack::END)?;
    } else if let Operand::LocalFiles(files) = from {
        pack_listed(files, &mut archive)?;
    } else {
        given_archive::forward(io::stdin().lock(), &mut archive)?;
    }
    archive.flush().map(|()| skipped_count)
}

fn pack_listed(files: &[(PathBuf, PathBuf)], to: &mut impl Write) -> io::Result<()> {
    files.iter().try_for_each(|(path, name)| sources::pack(path, name, to))?;
    to.write_all(&pack::END)
}

/// Unpacks `archive` at the local path `to`, or writes it to standard output if `to` is `-`.
/// Returns how many entries were skipped. Blocks the thread.
fn unpack_locally(
    mut archive: Incoming,
    to: &Operand,
    shape: Shape,
    owners: Owners,
) -> io::Result<u64> {
    if let Operand::Local(path) = to {
        return place(archive, path, shape, owners);
    }
    let mut output = io::stdout().lock();
    io::copy(&mut archive, &mut output).and_then(|_| output.flush()).map(|()| 0)
}

/// Sends the bytes that are written to it as pieces of an archive. Blocks while the channel is
/// full.
pub struct Outgoing<'a> {
    pub pieces: &'a Sender<Input>,
    /// Counts the bytes, for a progress display.
    pub bytes_sent: &'a AtomicU64,
}

impl Write for Outgoing<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        self.bytes_sent.fetch_add(piece.len() as u64, Ordering::Relaxed);
        let sent = self.pieces.send_blocking(Input::Data(piece.to_vec()));
        sent.map(|()| piece.len()).map_err(|_| ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads the pieces of an archive from a channel. `is_over` is set once `End` has arrived.
struct Incoming {
    arriving: Receiver<Input>,
    piece: Cursor<Vec<u8>>,
    is_over: bool,
}

impl Read for Incoming {
    /// Reads the archive from the channel. A channel that closes without `End` is an error, so that
    /// a truncated archive is never taken for a complete one.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !self.is_over && self.piece.position() == self.piece.get_ref().len() as u64 {
            match self.arriving.recv_blocking() {
                Ok(Input::Data(piece)) => self.piece = Cursor::new(piece),
                Ok(Input::End(_)) => self.is_over = true,
                _ => return Err(io::Error::other("the data ended early")),
            }
        }
        self.piece.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_in_the_cluster_begins_with_a_name() {
        for (text, holder, path) in [
            ("web.3:/srv/file", Holder::Task("web.3".into()), "/srv/file"),
            ("blog/web:notes", Holder::Task("blog/web".into()), "notes"),
            ("backup:/at-03:00", Holder::Task("backup".into()), "/at-03:00"),
            ("data@volume:", Holder::Volume("data".into()), ""),
            ("/mnt/photos@backup:a:b", Holder::Backup("/mnt/photos".into()), "a:b"),
        ] {
            assert_eq!(Operand::parse(text), Operand::Remote(holder, path.into()));
        }
        for here in ["file", "./a:b", "/a:b", "../x", ":x", "a:", "./a@volume:b", "./-"] {
            assert_eq!(Operand::parse(here), Operand::Local(here.into()), "{here}");
        }
    }
}
