//! The hidden command `discod __unpack`, which unpacks one image layer from its standard input.
//!
//! The archive may be hostile, so the command uses two processes. The parent never looks at the
//! archive. It creates a temporary folder, and renames it when the layer is complete. The child
//! reads the archive. When run as root, the child sees only that folder, has no network, and has
//! only the capabilities that it needs to set owners and modes.

use super::{
    inflate::inflate,
    tree::{FolderAction, TarExtractor, open_inside},
};
use crate::{
    layers,
    layers::{NotEnoughSpace, UnsyncedMarker},
};
use disco_model::{
    base::{digest::Digest, limits::LAYER_BYTES_MAX},
    services::runner::LayerAnswer,
};
use disco_os::{
    digest::HashingReader,
    folder,
    frame::blocking::{receive, send},
    free_space, syscall,
    syscall::{Fork, Resource},
    user_namespace::{self, IdMap},
};
use minicbor::{Decode, Encode};
use rustix::{
    fs::{self as files, Gid, Mode, OFlags, Uid, XattrFlags},
    io::Errno,
    mount::{MountPropagationFlags, mount_bind, mount_change, mount_move},
    thread::{CapabilitySet, CapabilitySets, set_capabilities, set_no_new_privs},
};
use std::{
    env,
    ffi::OsString,
    fs::{self, DirBuilder, File},
    io::{self, BufReader, ErrorKind, PipeReader, PipeWriter, Read},
    os::{
        fd::{AsFd, OwnedFd},
        unix::{
            fs::{DirBuilderExt, MetadataExt, PermissionsExt},
            net::UnixStream,
        },
    },
    path::{Path, PathBuf},
    process::{ExitCode, exit},
};

/// The memory limit of the process that reads the archive. Of all formats, zstd needs the most
/// memory.
const MEMORY_BYTES_MAX: u64 = 192 * 1024 * 1024;
/// The number of bytes to unpack between two checks of the free disk space.
const CHECK_DISK_EVERY: u64 = 16 * 1024 * 1024;
const CAPABILITIES: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::SETFCAP);

/// A message from the process that reads the archive.
#[derive(Encode, Decode)]
enum Message {
    #[n(0)]
    ChangeFolder(#[n(0)] FolderAction),
    /// All files are written. The value is the digest of the unpacked layer.
    #[n(1)]
    Unpacked(#[n(0)] Digest),
    #[n(2)]
    Failed(#[n(0)] String),
    /// The disk has no room for all files.
    #[n(3)]
    DiskFull(#[n(0)] String),
}

/// Runs the process that unpacks one image layer. Standard input is a socket to the daemon, which
/// sends the layer's archive and gets the result.
///
/// `arguments` are the folder that holds all layers, the size of the archive, the digest of the
/// unpacked layer, and the digests of the layers below it.
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    syscall::tune_memory();
    let Ok(mut daemon) = io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from) else {
        return ExitCode::FAILURE;
    };
    // Only root can change the owners of files, so an ordinary user becomes root in a user
    // namespace.
    let entered =
        if syscall::effective_uid() == 0 { Ok(()) } else { user_namespace::enter_new(IdMap::Root) };
    let unpacked = entered.and_then(|()| Layer::parse(arguments)?.unpack(&daemon));
    let (answer, unsynced) = match unpacked {
        Ok(unsynced) => (LayerAnswer::Unpacked, unsynced),
        Err(error) if error.kind() == ErrorKind::StorageFull => {
            (LayerAnswer::Full { reason: error.to_string() }, None)
        }
        Err(error) => (LayerAnswer::Refused(error.to_string()), None),
    };
    let sent = send(&mut daemon, &answer);
    // Release unused memory, because this process may still be syncing while further layers are
    // unpacked.
    syscall::give_back_memory();
    // Sync only after the answer is sent: containers can use the layer before it is durable.
    if let Some(unsynced) = unsynced
        && let Err(error) = unsynced.sync()
    {
        eprintln!("disco: cannot sync a layer to the disk: {error}");
    }
    if sent.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

struct Layer {
    layers_folder: PathBuf,
    bytes: u64,
    digest: Digest,
    lower_layers: Vec<Digest>,
}

impl Layer {
    /// Parses the arguments of `discod __unpack`: the folder of all layers, the archive's size in
    /// bytes, the layer's digest, and the digests of the layers below it.
    fn parse(mut arguments: impl Iterator<Item = OsString>) -> io::Result<Layer> {
        let folder = arguments.next().map(PathBuf::from);
        let texts: Vec<String> =
            arguments.filter_map(|argument| argument.into_string().ok()).collect();
        let digests: Result<Vec<Digest>, _> =
            texts.iter().skip(1).map(|text| text.parse()).collect();
        let bytes = texts.first().and_then(|bytes| bytes.parse().ok());
        match (folder, bytes, digests) {
            (Some(folder), Some(bytes), Ok(digests)) if !digests.is_empty() => Ok(Layer {
                layers_folder: folder,
                bytes,
                digest: digests[0],
                lower_layers: digests[1..].to_vec(),
            }),
            _ => Err(io::Error::new(
                ErrorKind::InvalidInput,
                "`discod __unpack` is for `discod runner` only",
            )),
        }
    }

    /// Unpacks the layer that `daemon` sends into a temporary folder, verifies its digest, and
    /// gives the folder its final name. A confined child process reads the archive.
    ///
    /// Returns a marker file that says that the layer is not durable yet, which the caller must
    /// sync. Returns `None` if the layer was already unpacked.
    ///
    /// # Errors
    /// The layer could not be unpacked. The error is a message for the user.
    fn unpack(&self, daemon: &UnixStream) -> io::Result<Option<UnsyncedMarker>> {
        let Some(unfinished) = self.lock_temporary_folder()? else { return Ok(None) };

        // Fail early if an earlier attempt has shown that the layer does not fit into this much
        // free space.
        let shortage_record = NotEnoughSpace::of(&self.layers_folder, &self.digest);
        let free_bytes = free_space::left(&unfinished.folder)?;
        let is_known_not_to_fit = shortage_record.has_failed_with(free_bytes);
        if is_known_not_to_fit {
            folder::delete(&unfinished.path)?;
            let reason = format!(
                "it needs more than the {} MiB that are left for images on this node's disk",
                free_bytes >> 20
            );
            return Err(io::Error::new(ErrorKind::StorageFull, reason));
        }

        let (messages, sender) = io::pipe()?;
        let child = match syscall::fork()? {
            Fork::Parent { child } => child,
            Fork::Child => {
                drop(messages);
                let result = self.read_archive(unfinished, daemon, sender);
                exit(if result.is_ok() { 0 } else { 1 })
            }
        };
        drop(sender);
        syscall::give_back_memory();
        let unpacked = self
            .supervise_child(&unfinished, messages, child)
            .and_then(|()| self.publish(&unfinished));

        // After a failure, delete the partial layer. If the disk was full, record how much was
        // free, so that a retry does not fill it again in vain.
        match &unpacked {
            Ok(_) => shortage_record.forget(),
            Err(error) => {
                folder::delete(&unfinished.path)?;
                if error.kind() == ErrorKind::StorageFull {
                    shortage_record.record(free_bytes)?;
                }
            }
        }
        unpacked.map(Some)
    }

    /// Gives the complete layer its final name, so that containers can use it. First creates a
    /// marker file, which records that the layer has not been synced to the disk, and returns that
    /// marker.
    fn publish(&self, unfinished: &UnfinishedFolder) -> io::Result<UnsyncedMarker> {
        let unsynced = UnsyncedMarker::create(&self.layers_folder, &self.digest)?;
        fs::rename(&unfinished.path, layers::path(&self.layers_folder, &self.digest))?;
        Ok(unsynced)
    }

    /// Creates the empty temporary folder for the layer, and locks it, so that only one process
    /// unpacks a layer at a time. Waits for a process that holds the lock. Returns `None` if the
    /// layer has been unpacked meanwhile.
    fn lock_temporary_folder(&self) -> io::Result<Option<UnfinishedFolder>> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.layers_folder)?;
        let path = layers::path(&self.layers_folder, &self.digest).with_extension(layers::NEW);
        loop {
            if layers::path(&self.layers_folder, &self.digest).exists() {
                return Ok(None);
            }
            match fs::create_dir(&path) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
            let Ok(folder) = File::open(&path) else { continue };
            folder.lock()?;
            // The process that previously held the lock may have renamed or deleted this folder.
            if !is_still_at(&folder, &path) {
                continue;
            }
            if fs::read_dir(&path)?.next().is_none() {
                fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
                return Ok(Some(UnfinishedFolder { path, folder }));
            }
            // The folder is not empty, so an earlier process was killed while unpacking the layer.
            // Start over.
            folder::delete(&path)?;
        }
    }

    /// Handles the messages of the confined `child` process that unpacks the layer into
    /// `unfinished`, until it has ended. The child asks for changes to folders that need more
    /// privileges, and at last reports its result.
    ///
    /// Succeeds only if the child has unpacked everything, and the content has the expected digest.
    fn supervise_child(
        &self,
        unfinished: &UnfinishedFolder,
        mut messages: PipeReader,
        child: u32,
    ) -> io::Result<()> {
        let mut final_message = None;
        let loop_result = loop {
            match receive(&mut messages) {
                Ok(Some(Message::ChangeFolder(action))) => {
                    if let Err(error) = self.change_folder(unfinished, action) {
                        break Err(error);
                    }
                }
                Ok(Some(message)) => final_message = Some(message),
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            }
        };

        // Close the pipe before waiting. If the loop above ended early, the child then gets a write
        // error and exits.
        drop(messages);
        let status = syscall::wait_for(child);
        loop_result?;

        match final_message {
            Some(Message::Unpacked(digest)) if digest == self.digest => Ok(()),
            Some(Message::Unpacked(digest)) => Err(io::Error::new(
                ErrorKind::InvalidData,
                format!("the layer's content has the digest {digest}, and not {}", self.digest),
            )),
            Some(Message::Failed(reason)) => Err(io::Error::other(reason)),
            Some(Message::DiskFull(reason)) => Err(io::Error::new(ErrorKind::StorageFull, reason)),
            _ => Err(io::Error::other(format!(
                "the process that unpacks the layer exited unexpectedly ({status:?})"
            ))),
        }
    }

    /// Changes a folder of the `unfinished` layer on behalf of the confined process that reads the
    /// archive, which lacks the privileges and cannot see the lower layers.
    fn change_folder(&self, unfinished: &UnfinishedFolder, action: FolderAction) -> io::Result<()> {
        match action {
            FolderAction::MakeOpaque(path) => set_opaque(&open_folder(&unfinished.folder, &path)?),
            FolderAction::InheritMetadata(path) => self.inherit_owner_and_mode(unfinished, &path),
        }
    }

    /// Gives the folder at `path` in the `unfinished` layer the owner and mode that it has in the
    /// nearest lower layer, if any has it. This is for a folder that has files in the archive, but
    /// no entry of its own.
    fn inherit_owner_and_mode(&self, unfinished: &UnfinishedFolder, path: &[u8]) -> io::Result<()> {
        let open_in_layer = |digest| {
            let layer = File::open(layers::path(&self.layers_folder, digest)).ok()?;
            open_folder(&layer, path).ok()
        };
        let Some(lower_folder) = self.lower_layers.iter().rev().find_map(open_in_layer) else {
            return Ok(());
        };

        let stat = files::fstat(&lower_folder)?;
        let folder = open_folder(&unfinished.folder, path)?;
        if syscall::effective_uid() == 0 {
            files::fchown(
                &folder,
                Some(Uid::from_raw(stat.st_uid)),
                Some(Gid::from_raw(stat.st_gid)),
            )?;
        }
        Ok(files::fchmod(&folder, Mode::from_raw_mode(stat.st_mode))?)
    }

    /// Runs in the child process: confines itself to the folder `unfinished`, and unpacks the layer
    /// from `daemon` into it. The last message on `sender` is the layer's digest or the error.
    ///
    /// Earlier messages ask the parent to change a folder: to mark it as opaque for overlayfs, or
    /// to give it the owner and mode that it has in a lower layer.
    fn read_archive(
        &self,
        unfinished: UnfinishedFolder,
        daemon: &UnixStream,
        mut sender: PipeWriter,
    ) -> io::Result<()> {
        let result = enter_sandbox(unfinished).and_then(|root| {
            let mut ask_parent = |action| send(&mut sender, &Message::ChangeFolder(action));
            self.extract_into(root, daemon, &mut ask_parent)
        });
        let message = match result {
            Ok(digest) => Message::Unpacked(digest),
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                Message::DiskFull(error.to_string())
            }
            Err(error) => Message::Failed(error.to_string()),
        };
        send(&mut sender, &message)
    }

    /// Decompresses and unpacks the layer that `daemon` sends into the folder `root`, and returns
    /// the digest of the uncompressed archive.
    ///
    /// `report` is called for each folder that must be marked as opaque for overlayfs, or must get
    /// its owner and mode from a lower layer. The parent process makes these changes.
    fn extract_into(
        &self,
        root: File,
        daemon: &UnixStream,
        report: &mut dyn FnMut(FolderAction) -> io::Result<()>,
    ) -> io::Result<Digest> {
        let archive =
            BufReader::with_capacity(64 * 1024, ExactReader { from: daemon, left: self.bytes });
        let disk = root.try_clone()?;
        // A small archive can expand to a huge size, so limit it, and watch the free space on the
        // disk.
        let limited = LimitedReader::new(inflate(archive)?, disk, LAYER_BYTES_MAX);
        let mut unpacked = HashingReader::new(limited);
        TarExtractor::new(OwnedFd::from(root), report).extract(&mut unpacked)?;
        Ok(unpacked.finish())
    }
}

/// Opens the folder at `path` inside a layer, without letting links lead out of its `root`.
fn open_folder(root: &File, path: &[u8]) -> rustix::io::Result<OwnedFd> {
    open_inside(root, path, OFlags::RDONLY | OFlags::DIRECTORY)
}

/// Returns whether `path` still names the open `folder`.
fn is_still_at(folder: &File, path: &Path) -> bool {
    let Ok(at_path) = fs::metadata(path) else { return false };
    folder.metadata().is_ok_and(|opened| opened.ino() == at_path.ino())
}

/// The folder of a layer or volume that is not complete yet.
pub(super) struct UnfinishedFolder {
    pub path: PathBuf,
    /// The folder of a layer stays locked as long as this file is open.
    pub folder: File,
}

/// Limits the memory of this process. If the process runs as root, also confines it to the folder
/// and drops most of its privileges. Returns the folder that the process must fill.
pub(super) fn enter_sandbox(unfinished: UnfinishedFolder) -> io::Result<File> {
    syscall::set_soft_limit(Resource::Data, Some(MEMORY_BYTES_MAX))?;
    syscall::set_soft_limit(Resource::Core, Some(0))?;
    if syscall::effective_uid() != 0 {
        return Ok(unfinished.folder);
    }
    confine(&unfinished.path)
        .map_err(|error| io::Error::other(format!("cannot drop privileges: {error}")))?;
    // Open the folder again, as the new root. The old descriptor in `unfinished` must not stay
    // open, because it gives access to the parent folders. It is closed when this function returns.
    File::open("/")
}

/// Makes `folder` the root of this process's file system, and drops all capabilities that the
/// process does not need.
pub(crate) fn confine(folder: &Path) -> io::Result<()> {
    syscall::leave_namespaces()?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    mount_bind(folder, folder)?;
    env::set_current_dir(folder)?;
    // We do not use pivot_root(2), because it fails if the system runs from an initramfs.
    mount_move(".", "/")?;
    rustix::process::chroot(".")?;
    keep_file_privileges()
}

/// Drops all capabilities but those over the files that this process can reach.
pub(crate) fn keep_file_privileges() -> io::Result<()> {
    set_no_new_privs(true)?;
    let capabilities = CapabilitySets {
        effective: CAPABILITIES,
        permitted: CAPABILITIES,
        inheritable: CapabilitySet::empty(),
    };
    Ok(set_capabilities(None, capabilities)?)
}

/// Marks a folder as opaque, which makes overlayfs hide the lower layers' files in it. Only root
/// can set the attribute `trusted.overlay.opaque`. Other users set `user.overlay.opaque`, which
/// overlayfs reads if it is mounted with the option `userxattr`.
fn set_opaque(folder: &OwnedFd) -> io::Result<()> {
    let set = |name: &str| files::fsetxattr(folder, name, b"y", XattrFlags::empty());
    match set("trusted.overlay.opaque") {
        Err(Errno::PERM) => {}
        set => return Ok(set?),
    }
    let mode = Mode::from_raw_mode(files::fstat(folder)?.st_mode);
    // Setting this attribute needs write permission, which even the folder's owner may lack. So add
    // the permission temporarily.
    files::fchmod(folder, mode | Mode::WUSR)?;
    set("user.overlay.opaque")?;
    Ok(files::fchmod(folder, mode)?)
}

/// A reader that returns exactly `left` bytes from the socket, and fails if the socket closes
/// before then.
struct ExactReader<'a> {
    from: &'a UnixStream,
    left: u64,
}

impl Read for ExactReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(usize::try_from(self.left).unwrap_or(usize::MAX));
        if length == 0 {
            // Return at once: a read from the socket would wait for more data, even with an empty
            // buffer.
            return Ok(0);
        }
        match self.from.read(&mut buffer[..length])? {
            0 => Err(io::Error::new(ErrorKind::UnexpectedEof, "the layer ends early")),
            read => {
                self.left -= read as u64;
                Ok(read)
            }
        }
    }
}

/// Limits the unpacked size of an archive, because a small archive can expand to a huge amount of
/// data.
pub(super) struct LimitedReader<R> {
    from: R,
    bytes: u64,
    bytes_max: u64,
    /// An arbitrary open file on the destination disk. It is used to query the free space.
    disk: File,
    next_disk_check_at: u64,
}

impl<R> LimitedReader<R> {
    pub(super) fn new(from: R, disk: File, most: u64) -> LimitedReader<R> {
        LimitedReader { from, bytes: 0, bytes_max: most, disk, next_disk_check_at: 0 }
    }
}

impl<R: Read> Read for LimitedReader<R> {
    /// Reads from the archive. Fails if its total size exceeds the limit, or if a periodic check
    /// finds no usable space left on the disk.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(buffer)?;
        self.bytes += read as u64;
        if self.bytes > self.bytes_max {
            return Err(io::Error::new(
                ErrorKind::FileTooLarge,
                format!("it unpacks to more than {} GiB", self.bytes_max >> 30),
            ));
        }
        if self.bytes >= self.next_disk_check_at {
            self.next_disk_check_at = self.bytes + CHECK_DISK_EVERY;
            if free_space::left(&self.disk)? == 0 {
                return Err(io::Error::new(
                    ErrorKind::StorageFull,
                    "this node does not have enough disk space for it",
                ));
            }
        }
        Ok(read)
    }
}
