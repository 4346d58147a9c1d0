//! Stores the unpacked layers of container images. The folder `layers/HEX` has the files of the
//! layer whose digest is HEX. Marker files next to it have the same name with an extension.
//!
//! The runner (Disco's privileged process) does not parse archives itself. It passes the connection
//! on which a layer arrives to a short-lived child process (`archives::unpack`).

use disco_model::{base::digest::Digest, services::runner::LayerAnswer};
use disco_os::{
    disk,
    folder::delete,
    frame, process, syscall,
    syscall::{ChildSetup, ProcessHandle, prepare_child},
};
use smol::Async;
use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs::{self, File},
    io::{self, ErrorKind},
    os::{
        fd::OwnedFd,
        unix::{net::UnixStream, process::CommandExt},
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// The name of the layers' folder in the runner's folder.
pub const FOLDER: &str = "layers";
/// Extension of the folder of an incomplete layer. The process that fills such a folder holds a
/// lock on it.
pub const NEW: &str = "new";
/// Extension of the folder with a layer's copy for containers that keep their user's id.
pub(crate) const KEEP_ID: &str = "keep-id";
/// Extension of folders that are being deleted.
const OLD: &str = "old";
/// Extension of the marker files (notes) for layers that might not be synced to the disk yet. Such
/// a note is named `HEX.<boot id>.unsynced`.
const UNSYNCED: &str = "unsynced";

/// Extension of notes about layers for which the disk had too little room.
const NO_SPACE_EXTENSION: &str = "too-little";

/// A note that the disk was too full for a layer. It records the free space at that time. The note
/// prevents useless retries. The daemon keeps asking for an image that a task needs, and without
/// the note, each attempt would fill the disk again.
pub struct NotEnoughSpace(PathBuf);

impl NotEnoughSpace {
    pub fn of(folder: &Path, digest: &Digest) -> NotEnoughSpace {
        NotEnoughSpace(path(folder, digest).with_extension(NO_SPACE_EXTENSION))
    }

    /// Returns whether unpacking this layer has failed before with about `free_bytes` of free
    /// space, or more. Up to an eighth of additional space does not count, because free space
    /// always varies a little.
    pub(crate) fn has_failed_with(&self, free_bytes: u64) -> bool {
        let recorded = fs::read_to_string(&self.0).ok().and_then(|text| text.parse::<u64>().ok());
        recorded.is_some_and(|recorded| free_bytes <= recorded.saturating_add(recorded / 8))
    }

    /// Records that the layer did not fit into `free_bytes`.
    ///
    /// # Errors
    /// As open(2) and write(2).
    pub fn record(&self, free_bytes: u64) -> io::Result<()> {
        fs::write(&self.0, free_bytes.to_string())
    }

    pub fn forget(&self) {
        // Ignore the error, because usually there is no note.
        let _ = fs::remove_file(&self.0);
    }
}

/// A note that a layer might not be synced to the disk yet. All its information is in the file
/// name, because a power cut may lose the content of a new file, whereas file systems keep changes
/// to names in order.
#[derive(Debug)]
pub struct UnsyncedMarker(PathBuf);

impl UnsyncedMarker {
    /// Makes the note. Do this before the layer gets its final name.
    ///
    /// # Errors
    /// As open(2).
    pub fn create(folder: &Path, digest: &Digest) -> io::Result<UnsyncedMarker> {
        let path = path(folder, digest).with_extension(format!("{}.{UNSYNCED}", process::boot()?));
        File::create(&path)?;
        Ok(UnsyncedMarker(path))
    }

    /// Waits until the layer is on the disk, and then deletes the marker that says it might not be.
    ///
    /// # Errors
    /// As syncfs(2).
    pub fn sync(self) -> io::Result<()> {
        let sync_and_delete = || -> io::Result<()> {
            rustix::fs::syncfs(File::open(&self.0)?)?;
            fs::remove_file(&self.0)
        };
        match sync_and_delete() {
            // The layer may have been deleted meanwhile.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

/// Waits until the layers that were unpacked since the boot are on the disk. Returns at once if
/// they all are.
///
/// # Errors
/// The folder cannot be listed, or as syncfs(2).
pub(crate) fn sync_new(folder: &Path) -> io::Result<()> {
    let current_boot = process::boot()?;
    for path in list(folder)? {
        // The marker of an earlier boot stands for a damaged layer, which no sync repairs.
        if parse_unsynced_marker(&path).is_some_and(|(_, boot)| boot == current_boot) {
            UnsyncedMarker(path).sync()?;
        }
    }
    Ok(())
}

/// Deletes the layers that had not been synced to the disk when the machine stopped, because their
/// files may be incomplete. Call this before anything uses layers.
///
/// # Errors
/// The folder cannot be listed, or a layer cannot be deleted.
pub fn delete_damaged(folder: &Path) -> io::Result<()> {
    let current_boot = process::boot()?;
    for path in list(folder)? {
        let Some((layer, marker_boot)) = parse_unsynced_marker(&path) else { continue };
        // Without a reboot, the kernel still has all of the layer's data.
        if marker_boot == current_boot {
            continue;
        }
        log::info!(
            "a layer had not been synced to disk when the machine stopped (boot {marker_boot}), and \
             will be unpacked again"
        );
        remove(Path::new(layer))?;
        fs::remove_file(&path)?;
    }
    Ok(())
}

/// Splits a path of the form `LAYER.BOOT_ID.unsynced` into the layer's path and the boot id.
fn parse_unsynced_marker(path: &Path) -> Option<(&str, &str)> {
    let without_extension = path.to_str()?.strip_suffix(UNSYNCED)?.strip_suffix('.')?;
    without_extension.rsplit_once('.')
}

/// The folder of one layer.
pub fn path(folder: &Path, digest: &Digest) -> PathBuf {
    folder.join(digest.hex())
}

/// Returns those layers in `needed` that are not unpacked in `folder`.
pub fn missing(folder: &Path, needed: &[Digest]) -> Vec<Digest> {
    needed.iter().filter(|digest| !path(folder, digest).exists()).copied().collect()
}

/// Deletes all layers in `folder` that are not in `keep`, and anything left behind by interrupted
/// processes. Spares layers that are being unpacked.
///
/// Also deletes the records of layers that did not fit on the disk, so that those are tried again.
///
/// # Errors
/// Some layers cannot be deleted.
pub fn keep_only(folder: &Path, keep: &BTreeSet<Digest>) -> io::Result<()> {
    // A layer may have a second copy with other file owners, for rootless containers with an id map
    // like Podman's `keep-id`.
    let rootless_copy = |layer: &Path| layer.with_extension(KEEP_ID);
    let retained_paths: BTreeSet<PathBuf> = keep
        .iter()
        .map(|digest| path(folder, digest))
        .flat_map(|layer| [rootless_copy(&layer), layer])
        .collect();
    for path in list(folder)? {
        let has_extension =
            |expected: &str| path.extension().is_some_and(|extension| extension == expected);
        if has_extension(NO_SPACE_EXTENSION) {
            fs::remove_file(&path)?;
            continue;
        }
        // An `UNSYNCED` marker says that a layer may not have been flushed to the disk yet. It must
        // stay, because after a power cut it shows that the layer cannot be trusted.
        let must_stay =
            retained_paths.contains(&path) || has_extension(UNSYNCED) || is_being_unpacked(&path);
        if !must_stay {
            remove(&path)?;
        }
    }
    Ok(())
}

/// Returns the disk space of the layers that [`keep_only`] would delete.
pub(crate) fn bytes_outside(folder: &Path, keep: &BTreeSet<Digest>) -> u64 {
    let kept = BTreeSet::from_iter(keep.iter().map(|digest| path(folder, digest)));
    let layers = list(folder).unwrap_or_default().into_iter().filter(|path| path.is_dir());
    let unused =
        layers.filter(|it| !kept.contains(&it.with_extension("")) && !is_being_unpacked(it));
    unused.map(|layer| disk::bytes_in(&layer)).sum()
}

/// Deletes one layer, and its copy for containers that keep their user's id.
///
/// # Errors
/// The layer cannot be deleted.
pub(crate) fn delete_one(folder: &Path, digest: &Digest) -> io::Result<()> {
    let layer = path(folder, digest);
    remove(&layer)?;
    remove(&layer.with_extension(KEEP_ID))
}

fn list(folder: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| entry.map(|entry| entry.path())).collect(),
    }
}

/// Deletes a layer. Renames it first, so that a half-deleted layer never remains under the final
/// name.
fn remove(path: &Path) -> io::Result<()> {
    let old = path.with_extension(OLD);
    if old != path {
        delete(&old)?;
        match fs::rename(path, &old) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            renamed => renamed?,
        }
    }
    delete(&old)
}

fn is_being_unpacked(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == NEW)
        && File::open(path).is_ok_and(|folder| folder.try_lock().is_err())
}

/// Starts a process that unpacks the layer arriving on `stream` into `folder`, and waits for it to
/// exit. `bytes` is the size of the archive, `digest` that of the unpacked layer, and `below` lists
/// the layers under it. The process answers on `stream` itself, unless it fails.
///
/// # Errors
/// The connection broke, or the process cannot be started.
pub async fn unpack(
    folder: &Path,
    stream: &Async<UnixStream>,
    bytes: u64,
    digest: Digest,
    below: &[Digest],
) -> io::Result<()> {
    let digests =
        [digest].into_iter().chain(below.iter().copied()).map(|digest| digest.to_string());
    let arguments =
        [folder.into(), bytes.to_string().into()].into_iter().chain(digests.map(OsString::from));
    let extra_descriptor = None;
    let failure = serve_in_child(stream, "__unpack", arguments, extra_descriptor).await?;
    match failure {
        None => Ok(()),
        Some(status) => {
            let reason = format!("the process that unpacks layers has failed ({status:?})");
            frame::send(&mut &*stream, &LayerAnswer::Refused(reason)).await
        }
    }
}

/// Lets a short-lived child serve the connection `stream`, which becomes its standard input. The
/// child runs this program with the subcommand `command` and these `arguments`, and gets
/// `descriptor_3` as its descriptor 3.
///
/// Waits for the child. Returns its exit status if it failed, and `None` on success.
///
/// # Errors
/// The process cannot be started.
pub(crate) async fn serve_in_child(
    stream: &Async<UnixStream>,
    command: &str,
    arguments: impl IntoIterator<Item = OsString>,
    descriptor_3: Option<OwnedFd>,
) -> io::Result<Option<syscall::ChildStatus>> {
    let child_stream = stream.get_ref().try_clone()?;
    // The child reads with blocking calls. Until it has ended, this process does not use the
    // connection.
    child_stream.set_nonblocking(false)?;
    let subcommand = command;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("discod").arg(subcommand).args(arguments).env_clear().current_dir("/");
    command.stdin(Stdio::from(OwnedFd::from(child_stream))).stdout(Stdio::null());
    prepare_child(&mut command, ChildSetup { descriptor_3, own_session: true });
    let child = command.spawn()?;
    // This closes the runner's copies of the child's descriptors.
    drop(command);

    // A pidfd becomes readable when its process exits. Then reap the child.
    Async::new_nonblocking(ProcessHandle::of_child(child.id())?)?.readable().await?;
    let status = syscall::collect(child.id());
    stream.get_ref().set_nonblocking(true)?;
    Ok(status.filter(|status| *status != syscall::ChildStatus::Code(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_ends_the_markers_of_this_boot_and_keeps_those_of_damaged_layers() {
        let top = tempfile::tempdir().unwrap();
        let folder = top.path().join(FOLDER);
        sync_new(&folder).expect("a node without layers has nothing to sync");

        let [new, damaged] = [1, 2].map(|byte| Digest::new([byte; 32]));
        fs::create_dir_all(path(&folder, &new)).unwrap();
        let of_unpacking = UnsyncedMarker::create(&folder, &new).unwrap();
        let of_earlier_boot = path(&folder, &damaged).with_extension(format!("earlier.{UNSYNCED}"));
        fs::write(&of_earlier_boot, "").unwrap();

        sync_new(&folder).unwrap();
        let left = BTreeSet::from_iter(list(&folder).unwrap());
        assert_eq!(left, [path(&folder, &new), of_earlier_boot].into());
        of_unpacking.sync().expect("the process that has unpacked the layer may come second");
    }
}
