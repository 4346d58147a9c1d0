//! Writes the files of a tar archive into a folder, which is either an image layer for overlayfs or
//! a volume.
//!
//! The archive may be hostile. The kernel resolves every name inside the folder (`RESOLVE_IN_ROOT`
//! of openat2(2)), so `..` and links cannot escape it, even if the links change during unpacking.
//!
//! A layer's archive can contain OCI whiteouts: `.wh.x` hides the file `x` of the lower layers, and
//! `.wh..wh..opq` hides all that they have in its folder. For overlayfs, the first becomes a
//! character device 0:0, and the second an extended attribute that marks the folder as opaque.

use disco_model::{
    base::limits::{LAYER_DEPTH_MAX, LAYER_ENTRIES_MAX},
    services::container::CONTENT,
};
use disco_os::{
    archive::{
        CAPABILITIES, CONTENT_DIGEST, DEFAULT_ACL,
        place::{copy, ignore_unmapped_id},
        restore_attribute,
        tar::{Entry, Kind, Tar},
    },
    digest::HashingReader,
};
use rustix::{
    fs::{
        self, AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid,
        XattrFlags,
    },
    io::Errno,
};
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::File,
    io::{self, ErrorKind, Read},
    os::unix::fs::fchown,
    os::{
        fd::{AsFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
};

/// How names from an archive are resolved.
pub(super) const INSIDE: ResolveFlags = ResolveFlags::IN_ROOT.union(ResolveFlags::NO_MAGICLINKS);
const OPEN_FOLDER_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
const PIECE: usize = 64 * 1024;
/// The files of an upload get a [`CONTENT_DIGEST`] once they add up to this much, each counted with
/// at least `FILE_BYTES_MIN`. Less than that is read again within some milliseconds.
const DIGESTS_FROM_BYTES: u64 = 4 << 20;
const FILE_BYTES_MIN: u64 = 16 << 10;

/// A callback that asks the parent process to finish a folder. This process cannot do that work
/// itself, because it lacks the privileges or cannot see the lower layers.
pub(super) type Report<'a> = &'a mut dyn FnMut(FolderAction) -> io::Result<()>;

/// What must be done with a folder of the layer. The bytes are its path.
#[derive(Clone, Debug, PartialEq, Eq, minicbor::Encode, minicbor::Decode)]
pub(super) enum FolderAction {
    /// The folder must hide the contents of the same folder in the lower layers.
    #[n(0)]
    MakeOpaque(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
    /// The archive has files in this folder, but no entry for the folder itself. So the folder's
    /// owner and mode must be copied from a lower layer.
    #[n(1)]
    InheritMetadata(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
}

/// The folder of one layer.
pub(super) struct TarExtractor<'a> {
    root: OwnedFd,
    /// Whether to give files the owners recorded in the archive. Only root can do this; otherwise
    /// the files belong to this process's user.
    sets_owners: bool,
    /// `true` for a layer and `false` for a volume. In a layer, unlike in a volume, some names and
    /// attributes have a special meaning for overlayfs.
    is_layer: bool,
    ask_parent_process: Report<'a>,
    /// Caches the folder of the previous entry, because consecutive entries are usually in the same
    /// folder.
    cached_folder: Option<(Vec<u8>, OwnedFd)>,
    /// Each folder by its path. `None`: the archive's entry for the folder has not been seen yet.
    folders: BTreeMap<Vec<u8>, Option<FinalAttributes>>,
    /// How much of an upload was unpacked so far; see `DIGESTS_FROM_BYTES`.
    upload_bytes: u64,
}

/// What a folder gets only when all files are unpacked.
struct FinalAttributes {
    /// Until then, this process must be able to write into the folder.
    mode: u32,
    /// Each new file changes the folder's time.
    modified: i64,
    /// Each new file would inherit it.
    default_acl: Option<Box<[u8]>>,
}

impl<'a> TarExtractor<'a> {
    pub(super) fn new(root: OwnedFd, report: Report<'a>) -> TarExtractor<'a> {
        let owners = rustix::process::geteuid().is_root();
        TarExtractor {
            root,
            sets_owners: owners,
            is_layer: true,
            ask_parent_process: report,
            cached_folder: None,
            folders: BTreeMap::from([(Vec::new(), None)]),
            upload_bytes: 0,
        }
    }

    pub(crate) fn of_volume(root: OwnedFd, report: Report<'a>) -> TarExtractor<'a> {
        TarExtractor { is_layer: false, ..TarExtractor::new(root, report) }
    }

    /// Unpacks the tar archive `from` into this layer or volume, and reads `from` to its end.
    ///
    /// # Errors
    /// The archive is damaged or has an entry that is not allowed, or a file cannot be written.
    pub(super) fn extract(mut self, from: impl Read) -> io::Result<()> {
        let mut tar = if self.is_layer { Tar::new(from) } else { Tar::strict(from) };
        let mut buffer = vec![0; PIECE];
        let mut entries = 0;
        while let Some(entry) = tar.next_entry()? {
            entries += 1;
            if entries > LAYER_ENTRIES_MAX {
                return Err(invalid("the archive has too many files"));
            }
            self.add_entry(&entry, &mut tar, &mut buffer)
                .map_err(|error| error_with_path(&entry.path, &error))?;
        }
        // Read the blocks of zeros at the end of the archive too, because the digest covers them.
        io::copy(&mut tar.into_inner(), &mut io::sink())?;

        self.finish_folders()
    }

    /// Gives the unpacked folders their final mode, time and default ACL. That must wait until
    /// all files are unpacked: the mode may forbid writing, and each new file would change the
    /// time and inherit the ACL.
    fn finish_folders(&mut self) -> io::Result<()> {
        // In reverse order, the folders inside a folder come before the folder itself.
        for (path, final_attributes) in std::mem::take(&mut self.folders).into_iter().rev() {
            // The archive has no entry for this folder. For a layer, the parent process copies its
            // owner and mode from a lower layer.
            let Some(attributes) = final_attributes else {
                (self.ask_parent_process)(FolderAction::InheritMetadata(path))?;
                continue;
            };
            let folder = self
                .open(&path, OPEN_FOLDER_FLAGS)
                .map_err(|error| error_with_path(&path, &error.into()))?;
            if let Some(acl) = &attributes.default_acl {
                self.set_attribute(&folder, DEFAULT_ACL, acl)
                    .map_err(|error| error_with_path(&path, &error))?;
            }
            fs::fchmod(&folder, Mode::from_raw_mode(attributes.mode))?;
            fs::futimens(&folder, &times(attributes.modified))?;
        }
        Ok(())
    }

    fn open(&self, path: &[u8], flags: OFlags) -> rustix::io::Result<OwnedFd> {
        open_inside(&self.root, path, flags)
    }

    /// Opens the folder with the path components `parts`, and creates it and its parents if they
    /// are missing. Caches the result, because consecutive entries of an archive are usually in the
    /// same folder.
    fn open_or_create_folder(&mut self, parts: &[&[u8]]) -> io::Result<OwnedFd> {
        let path = parts.join(&b'/');
        if let Some((cached_path, folder)) = &self.cached_folder
            && *cached_path == path
        {
            return folder.try_clone();
        }
        let folder = match (self.open(&path, OPEN_FOLDER_FLAGS), parts.split_last()) {
            // The folder is missing, so create it with the default mode.
            (Err(Errno::NOENT), Some((name, parent_parts))) => {
                let parent = self.open_or_create_folder(parent_parts)?;
                fs::mkdirat(&parent, *name, Mode::RWXU)?;
                let created = fs::openat(
                    &parent,
                    *name,
                    OPEN_FOLDER_FLAGS | OFlags::NOFOLLOW,
                    Mode::empty(),
                )?;
                fs::fchmod(&created, Mode::from_raw_mode(0o755))?;
                // Its final attributes are unknown until the archive has an entry for it.
                self.folders.insert(path.clone(), None);
                created
            }
            (opened, _) => opened?,
        };
        self.cached_folder = Some((path, folder.try_clone()?));
        Ok(folder)
    }

    /// Creates the file, folder or link that one `entry` of a tar archive describes, with its
    /// attributes. A file's data comes from `content`, through `buffer`.
    fn add_entry(
        &mut self,
        entry: &Entry,
        content: &mut impl Read,
        buffer: &mut [u8],
    ) -> io::Result<()> {
        let parts = path_components(&entry.path)?;
        // An empty path stands for the top folder.
        let Some((name, parent_parts)) = parts.split_last() else {
            let root = self.open(b"", OPEN_FOLDER_FLAGS)?;
            return if entry.kind == Kind::Folder {
                self.set_folder_metadata(&root, entry, Vec::new())
            } else {
                Err(invalid("it has no name"))
            };
        };
        let parent = self.open_or_create_folder(parent_parts)?;

        // In an image layer, whiteout entries hide files of the lower layers. The parent process
        // marks folders as opaque, because that needs privileges.
        if self.is_layer && *name == b".wh..wh..opq" {
            return (self.ask_parent_process)(FolderAction::MakeOpaque(parent_parts.join(&b'/')));
        }
        if self.is_layer
            && let Some(hidden) = name.strip_prefix(b".wh.")
        {
            return self.add_whiteout(&parent, parent_parts, hidden);
        }

        if entry.kind == Kind::Folder {
            return self.add_folder(&parent, name, entry, parts.join(&b'/'));
        }
        self.remove_earlier_entry(&parent, name, file_type_at(&parent, name)?)?;
        match entry.kind {
            Kind::File => self.create_file(&parent, name, entry, content, buffer),
            Kind::Symlink => {
                fs::symlinkat(OsStr::from_bytes(&entry.link), &parent, *name)?;
                self.set_metadata_by_name(&parent, name, entry)
            }
            Kind::HardLink => self.create_hard_link(&parent, name, &entry.link),
            Kind::Fifo => {
                fs::mknodat(&parent, *name, FileType::Fifo, Mode::RUSR, 0)?;
                fs::chmodat(&parent, *name, Mode::from_raw_mode(entry.mode), AtFlags::empty())?;
                self.set_metadata_by_name(&parent, name, entry)
            }
            // Folders were handled above. Device files are skipped: containers get their own /dev,
            // and device files elsewhere do not work.
            Kind::Folder | Kind::Device => Ok(()),
        }
    }

    /// Removes what an earlier entry of the archive has created as `name` in `parent`, so that a
    /// later entry can replace it. `existing` is its file type, or `None` if there is nothing. A
    /// folder cannot be replaced.
    fn remove_earlier_entry(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        existing: Option<FileType>,
    ) -> io::Result<()> {
        match existing {
            None => Ok(()),
            Some(FileType::Directory) => {
                Err(invalid("the same layer already has a folder with this name"))
            }
            Some(_) => {
                fs::unlinkat(parent, name, AtFlags::empty())?;
                // If that was a link, the cached folder may have been reached through it.
                self.cached_folder = None;
                Ok(())
            }
        }
    }

    /// Creates the folder `name` in `parent` unless it exists, and gives it the attributes of its
    /// archive `entry`. `path` is the folder's path within the archive.
    fn add_folder(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        entry: &Entry,
        path: Vec<u8>,
    ) -> io::Result<()> {
        let existing = file_type_at(parent, name)?;
        if existing != Some(FileType::Directory) {
            self.remove_earlier_entry(parent, name, existing)?;
            fs::mkdirat(parent, name, Mode::RWXU)?;
        }
        let folder = fs::openat(parent, name, OPEN_FOLDER_FLAGS | OFlags::NOFOLLOW, Mode::empty())?;

        // A character device is a whiteout: an earlier entry hid the folder of this name in the
        // lower layers. Have the new folder marked as opaque, so that the files of the old folder
        // stay hidden.
        if existing == Some(FileType::CharacterDevice) {
            (self.ask_parent_process)(FolderAction::MakeOpaque(path.clone()))?;
        }
        self.set_folder_metadata(&folder, entry, path)
    }

    /// Creates the regular file `name` in `parent`, with the attributes of its archive `entry`. Its
    /// data comes from `content`, through `buffer`.
    fn create_file(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        entry: &Entry,
        content: &mut impl Read,
        buffer: &mut [u8],
    ) -> io::Result<()> {
        let flags =
            OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut file = File::from(fs::openat(parent, name, flags, Mode::RUSR | Mode::WUSR)?);
        if self.needs_digest(entry) {
            let mut content = HashingReader::new(content);
            copy(&mut content, &mut file, entry.size, buffer)?;
            // Without the attribute, the file is read again.
            let _ =
                fs::fsetxattr(&file, CONTENT_DIGEST, content.finish().bytes(), XattrFlags::empty());
        } else {
            copy(content, &mut file, entry.size, buffer)?;
        }
        self.set_file_metadata(&file, entry, entry.mode)?;
        Ok(fs::futimens(&file, &times(entry.modified))?)
    }

    /// Counts the file `entry`, and returns whether it gets a [`CONTENT_DIGEST`]. An upload is
    /// known by its top folder. If an image has such a folder too, its digests are never read.
    fn needs_digest(&mut self, entry: &Entry) -> bool {
        let top = entry.path.split(|byte| *byte == b'/').next();
        if !self.is_layer || top != Some(CONTENT.as_bytes()) {
            return false;
        }
        self.upload_bytes = self.upload_bytes.saturating_add(entry.size.max(FILE_BYTES_MIN));
        self.upload_bytes >= DIGESTS_FROM_BYTES
    }

    /// Creates `name` in `parent` as a hard link to `target`, the path of a file that has already
    /// been unpacked.
    fn create_hard_link(&self, parent: &OwnedFd, name: &[u8], target: &[u8]) -> io::Result<()> {
        let target_parts = path_components(target)?;
        let Some((target_name, folder_parts)) = target_parts.split_last() else {
            return Err(invalid("it is a hard link that links to nothing"));
        };
        let link_error = |error: Errno| {
            io::Error::other(format!("cannot link it to {}: {error}", shown(target)))
        };
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let target_folder = self.open(&folder_parts.join(&b'/'), flags).map_err(link_error)?;
        fs::linkat(target_folder, *target_name, parent, name, AtFlags::empty()).map_err(link_error)
    }

    /// Handles a whiteout: hides the entry `hidden` of the folder `parent` in the layers below.
    /// `parent_parts` is that folder's path. An entry with the same name in this layer stays
    /// visible.
    fn add_whiteout(
        &mut self,
        parent: &OwnedFd,
        parent_parts: &[&[u8]],
        hidden: &[u8],
    ) -> io::Result<()> {
        // Other files whose names begin with `.wh..wh.` are metadata of the file system AUFS.
        if hidden.starts_with(b".wh.") {
            return Ok(());
        }
        // Reject these names. For example, `.wh...` would hide `..`, the parent folder.
        if matches!(hidden, b"" | b"." | b"..") {
            return Err(invalid("it is a whiteout (`.wh.`) for something that is not a file"));
        }

        // For overlayfs, a character device 0:0 hides a name, and an opaque folder hides the
        // contents of the lower folders. Any other file hides the name by itself.
        match file_type_at(parent, hidden)? {
            None => Ok(fs::mknodat(parent, hidden, FileType::CharacterDevice, Mode::empty(), 0)?),
            Some(FileType::Directory) => {
                let path = [parent_parts, &[hidden]].concat().join(&b'/');
                (self.ask_parent_process)(FolderAction::MakeOpaque(path))
            }
            Some(_) => Ok(()),
        }
    }

    /// Gives `folder` the owner and extended attributes of its archive `entry`. Remembers its mode,
    /// time and default ACL under `path`, to be set when all files are unpacked.
    fn set_folder_metadata(
        &mut self,
        folder: &OwnedFd,
        entry: &Entry,
        path: Vec<u8>,
    ) -> io::Result<()> {
        // This process must be able to write into the folder until all files are unpacked.
        // `finish_folders` sets the final mode afterwards.
        self.set_file_metadata(folder, entry, entry.mode | 0o700)?;
        let default_acl = entry.xattrs.iter().find(|(name, _)| name == DEFAULT_ACL);
        let default_acl = default_acl.map(|(_, acl)| acl.as_slice().into());
        let attributes =
            FinalAttributes { mode: entry.mode, modified: entry.modified, default_acl };
        self.folders.insert(path, Some(attributes));
        Ok(())
    }

    /// Gives an open file the owner and the extended attributes of its archive `entry`, and `mode`.
    /// The owner is set first, because a change of the owner removes setuid bits and capabilities.
    fn set_file_metadata(&self, file: &impl AsFd, entry: &Entry, mut mode: u32) -> io::Result<()> {
        if self.sets_owners {
            let is_owner_set = ignore_unmapped_id(fchown(file, Some(entry.uid), Some(entry.gid)))?;
            if !is_owner_set {
                // The owner does not exist in this user namespace. Drop the setuid and setgid bits,
                // which would give the rights of the wrong user.
                mode &= 0o1777;
            }
        }

        // A volume must keep its access control lists (ACLs), so fail if the archive has one in a
        // form that cannot be restored. For an image layer, `set_attribute` ignores ACLs.
        if !self.is_layer {
            entry.check_acl()?;
        }
        // A folder's default ACL is set after the unpacking, so that new files do not inherit it.
        for (name, value) in entry.xattrs.iter().filter(|(name, _)| name != DEFAULT_ACL) {
            self.set_attribute(file, name, value)?;
        }
        // An access control list changes the mode, so the mode comes last.
        Ok(fs::fchmod(file, Mode::from_raw_mode(mode))?)
    }

    /// Sets an extended attribute from the archive. In an image layer, only file capabilities and
    /// `user.` attributes that overlayfs does not interpret are set, and the rest are ignored.
    fn set_attribute(&self, file: &impl AsFd, name: &[u8], value: &[u8]) -> io::Result<()> {
        if !self.is_layer {
            return restore_attribute(file, name, value);
        }
        if !is_allowed_in_layer(name) {
            return Ok(());
        }
        match fs::fsetxattr(file, name, value, XattrFlags::empty()) {
            // An image must also run if the file system has no extended attributes, or if only root
            // may set this one.
            Err(Errno::OPNOTSUPP | Errno::PERM) => Ok(()),
            result => Ok(result?),
        }
    }

    /// Gives the entry `name` in `parent` the owner and the time of its archive `entry`, without
    /// opening or following it. This is for symbolic links and named pipes.
    fn set_metadata_by_name(&self, parent: &OwnedFd, name: &[u8], entry: &Entry) -> io::Result<()> {
        if self.sets_owners {
            let changed = fs::chownat(
                parent,
                name,
                Some(Uid::from_raw(entry.uid)),
                Some(Gid::from_raw(entry.gid)),
                AtFlags::SYMLINK_NOFOLLOW,
            );
            // Tolerate an owner that does not exist in this user namespace.
            ignore_unmapped_id(changed.map_err(io::Error::from))?;
        }
        Ok(fs::utimensat(parent, name, &times(entry.modified), AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

/// Opens `path` as if `root` were the root of the file system.
///
/// # Errors
/// As openat2(2), which needs Linux 5.6.
pub(crate) fn open_inside(
    root: impl AsFd,
    path: &[u8],
    flags: OFlags,
) -> rustix::io::Result<OwnedFd> {
    fs::openat2(
        root,
        if path.is_empty() { b"." } else { path },
        flags | OFlags::CLOEXEC,
        Mode::empty(),
        INSIDE,
    )
}

/// Returns whether a layer may set this extended attribute. The archive of a layer must not set
/// attributes that overlayfs interprets (`trusted.overlay.*`, `user.overlay.*`), nor a file's
/// digest. Only Disco itself sets those attributes.
fn is_allowed_in_layer(attribute: &[u8]) -> bool {
    let is_plain_user_attribute = attribute.starts_with(b"user.")
        && !attribute.starts_with(b"user.overlay.")
        && attribute != CONTENT_DIGEST;
    attribute == CAPABILITIES || is_plain_user_attribute
}

/// Splits a path into its components. Rejects `..`, which a well-formed archive never contains.
fn path_components(path: &[u8]) -> io::Result<Vec<&[u8]>> {
    let parts: Vec<&[u8]> =
        path.split(|byte| *byte == b'/').filter(|part| !part.is_empty() && *part != b".").collect();
    match parts.len() > LAYER_DEPTH_MAX {
        true => Err(invalid("its folders are nested too deeply")),
        false if parts.contains(&&b".."[..]) => Err(invalid("its name has `..`")),
        false => Ok(parts),
    }
}

fn file_type_at(folder: &OwnedFd, name: &[u8]) -> io::Result<Option<FileType>> {
    match fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some(FileType::from_raw_mode(stat.st_mode))),
        Err(Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn times(seconds: i64) -> Timestamps {
    let at = Timespec { tv_sec: seconds, tv_nsec: 0 };
    Timestamps { last_access: at, last_modification: at }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

fn error_with_path(path: &[u8], error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", shown(path)))
}

/// A name from an archive, short enough for a message.
fn shown(path: &[u8]) -> String {
    const MOST: usize = 200;
    let text = String::from_utf8_lossy(&path[..path.len().min(MOST)]).escape_debug().to_string();
    if path.len() > MOST { format!("{text}…") } else { text }
}
