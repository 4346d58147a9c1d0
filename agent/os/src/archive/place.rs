//! Unpacks a tar archive at a path, by the rules of `docker cp`.
//!
//! The archive may come from a compromised node, so its entries must not be able to escape the
//! destination. Each file is written under a temporary name, and moved into place when complete.
//! A file that replaces another one is synced first, so that a power cut cannot lose both. New
//! files and all folders are flushed together at the end.

use super::{
    at, restore_attribute,
    tar::{Entry, Kind, Tar},
};
use crate::{
    folder::durable::{Batch, Flush},
    plain_file::refuse_special,
};
use rustix::fs::OFlags;
use std::{
    collections::HashSet,
    ffi::OsStr,
    fs::{self, DirBuilder, File, Permissions},
    io::{self, ErrorKind, Read, Seek, Write},
    os::unix::{
        ffi::OsStrExt,
        fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown, symlink},
    },
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// The size of the buffer through which the content of files is copied.
const PIECE: usize = 64 << 10;
/// How many symbolic links are followed, as in Linux.
const LINKS_MAX: usize = 40;

/// What an archive holds, which decides how strictly its entries are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// One file or folder, as from [`super::pack::walk`].
    One,
    /// Like `One`, but folders that exist already, including the target, also get their metadata
    /// from the archive.
    Whole,
    /// Any entries, to be unpacked into an existing folder. Symbolic links in that folder are
    /// followed and could lead anywhere, so only a process in a container's root or a chroot may
    /// use this.
    Arbitrary,
}

/// Who will own the unpacked files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owners {
    /// The user of this process.
    CurrentUser,
    /// The owners in the archive. Extended attributes and setuid bits are kept too.
    FromArchive,
    /// A file that is replaced keeps its owner. New files get this user and group.
    User(u32, u32),
    /// Like `User`, but new files get the owner of their folder.
    OfFolder,
}

/// Unpacks the tar `archive` at `to`, and reads the input to its end. Existing folders keep the
/// files that the archive does not have. Returns, once everything is on the disk, how many devices
/// were skipped.
///
/// Normally, the archive must be one file or one folder tree: each entry must lie in a real folder
/// (not a link) that an earlier entry has named. `Shape::Arbitrary` lifts this rule, so only a
/// process in a container's root or a chroot may use it.
///
/// # Errors
/// The archive is damaged or does not fit `to`, or a file cannot be written. Files that were
/// unpacked before the error remain.
pub fn place(archive: impl Read, to: &Path, shape: Shape, owners: Owners) -> io::Result<u64> {
    let mut tar = Tar::strict(archive);
    let first = tar.next_entry()?;
    // Find the path in the archive that is to be unpacked, and its destination on the disk.
    let (archive_root, target) = match (&first, shape) {
        (_, Shape::Arbitrary) if to.is_dir() => (PathBuf::new(), resolve_link(to)?),
        (_, Shape::Arbitrary) => {
            return Err(refused(to, "an archive can only be extracted into an existing folder"));
        }
        (Some(first), _) => target_of(first, to)?,
        (None, _) => return Err(io::Error::other("the archive is empty")),
    };

    // A process id alone could be that of a copy which a power cut has ended.
    let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let mut placing = Placing {
        archive_root,
        target,
        shape,
        owners,
        listed_folders: HashSet::new(),
        folders_awaiting_metadata: Vec::new(),
        left_out: 0,
        buffer: vec![0; PIECE],
        batch: Batch::new(|temporary, path| replace(temporary, path).map_err(at(path))),
        flush: Flush::default(),
        changed_folders: HashSet::new(),
        temporary_prefix: format!(".disco-cp.{}-{started}", std::process::id()),
        temporary_count: 0,
    };

    // The complete files are moved into place even after an error.
    let unpacked = placing.add_all(first, &mut tar);
    let committed = placing.batch.commit();
    unpacked.and(committed)?;

    placing.finish()
}

/// Returns the name of the archive's first entry and its destination, by the rules of `docker cp`:
/// if `to` is an existing folder, the entry goes inside it, and otherwise it becomes `to` itself.
/// Refuses a destination that is a device, a pipe or a socket.
fn target_of(first: &Entry, to: &Path) -> io::Result<(PathBuf, PathBuf)> {
    let root_name = relative(&first.path)?;
    let is_folder = first.kind == Kind::Folder;
    // The first entry must be the archive's root. Only a folder may be unnamed, like `./`.
    let is_nested = root_name.components().count() > 1;
    let is_unnamed_file = root_name.as_os_str().is_empty() && !is_folder;
    if is_nested || is_unnamed_file {
        return Err(refused(&root_name, "this archive entry is outside the requested path"));
    }

    // A trailing `/` or `/.` says that `to` must be a folder.
    let spelled_path = to.as_os_str().as_bytes();
    let names_folder = spelled_path.ends_with(b"/") || spelled_path.ends_with(b"/.");
    // Check `to` itself, because only the kernel can follow a link like /dev/stdout to a pipe.
    refuse_special(to).map_err(at(to))?;
    let resolved = resolve_link(to)?;
    let target: PathBuf = match fs::metadata(&resolved) {
        Ok(metadata) if metadata.is_dir() => resolved.join(&root_name).components().collect(),
        Ok(_) if is_folder => return Err(refused(to, "a folder cannot replace a file")),
        Ok(_) if names_folder => return Err(refused(to, "it is not a folder")),
        Ok(_) => resolved,
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(at(to)(error)),
        Err(_) if names_folder && !is_folder => return Err(missing(to)),
        Err(_) if !folder_of(&resolved).is_dir() => return Err(missing(folder_of(&resolved))),
        Err(_) => resolved,
    };
    refuse_special(&target).map_err(at(&target))?;
    Ok((root_name, target))
}

/// Follows symbolic links at the end of the path, even if the last link is dangling.
fn resolve_link(path: &Path) -> io::Result<PathBuf> {
    let mut real: PathBuf = path.components().collect();
    for _ in 0..LINKS_MAX {
        let Ok(target) = fs::read_link(&real) else { return Ok(real) };
        real = folder_of(&real).join(target).components().collect();
    }
    Err(refused(path, "too many levels of symbolic links"))
}

/// The state of one call of `place`, which unpacks an archive.
struct Placing {
    /// `archive_root` is the prefix of all names in the archive, and `target` is the path that
    /// replaces it.
    archive_root: PathBuf,
    target: PathBuf,
    shape: Shape,
    owners: Owners,
    /// The folders that the archive has named.
    listed_folders: HashSet<PathBuf>,
    /// The new folders, and with `Shape::Whole` the existing ones too. They get their modes and
    /// times last.
    folders_awaiting_metadata: Vec<(PathBuf, Entry)>,
    /// How many entries were skipped, such as devices.
    left_out: u64,
    buffer: Vec<u8>,
    /// The complete files that will replace existing ones.
    batch: Batch,
    /// The files that are in place, but may not be on the disk yet.
    flush: Flush,
    /// The folders whose entries may have changed.
    changed_folders: HashSet<PathBuf>,
    temporary_prefix: String,
    temporary_count: u64,
}

/// What [`Placing::make`] has created.
enum Made {
    File(File),
    LinkOrFifo,
    /// This kind of entry is skipped, such as a device.
    Nothing,
}

impl Placing {
    /// Unpacks the entry `next` and all later entries of `tar`.
    fn add_all(&mut self, mut next: Option<Entry>, tar: &mut Tar<impl Read>) -> io::Result<()> {
        while let Some(entry) = next {
            let path = self.path_of(&entry.path)?;
            self.batch.make_room(entry.size)?;
            self.add(&path, entry, tar).map_err(at(&path))?;
            self.note_changed_folders(&path);
            next = tar.next_entry()?;
        }
        Ok(())
    }

    /// Notes the folder of `path`, and the folders above it that unpacking may have created.
    fn note_changed_folders(&mut self, path: &Path) {
        let mut folder = folder_of(path);
        while !self.changed_folders.contains(folder) {
            self.changed_folders.insert(folder.into());
            if folder != self.target && folder.starts_with(&self.target) {
                folder = folder_of(folder);
            }
        }
    }

    /// Completes the folders, and waits until all that was unpacked is on the disk.
    fn finish(mut self) -> io::Result<u64> {
        for (path, _) in &self.folders_awaiting_metadata {
            self.changed_folders.remove(path);
        }
        for path in &self.changed_folders {
            match File::open(path) {
                // A folder may accept files from a user who cannot read it.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                folder => folder.and_then(|folder| self.flush.add(folder)).map_err(at(path))?,
            }
        }

        // Set the folders' modes and times last, innermost first, since unpacking would disturb them.
        for (path, entry) in self.folders_awaiting_metadata.iter().rev() {
            let folder = open(path, OFlags::DIRECTORY, File::options().read(true));
            let folder = folder.map_err(at(path))?;
            self.set_metadata(&folder, entry).map_err(at(path))?;
            self.flush.add(folder).map_err(at(path))?;
        }
        self.flush.finish().map_err(at(&self.target))?;
        Ok(self.left_out)
    }

    /// Returns the destination for a name in the archive. Refuses a name that could escape the
    /// target.
    fn path_of(&self, name: &[u8]) -> io::Result<PathBuf> {
        let name = relative(name)?;
        let outside_error = || refused(&name, "this archive entry is outside the requested path");
        let below = name.strip_prefix(&self.archive_root).map_err(|_| outside_error())?;
        if below.as_os_str().is_empty() {
            return Ok(self.target.clone());
        }

        let path = self.target.join(below);

        // The parent must be a folder that the archive itself has listed. Otherwise it could be a
        // symbolic link that leads outside.
        // An arbitrary archive need not list its folders, and is exempt. It is unpacked only by a
        // process that is confined to its own root directory, which no link can leave.
        let is_safe =
            self.shape == Shape::Arbitrary || self.listed_folders.contains(folder_of(&path));
        if is_safe { Ok(path) } else { Err(outside_error()) }
    }

    /// Unpacks one entry at `path`.
    fn add(&mut self, path: &Path, mut entry: Entry, content: &mut impl Read) -> io::Result<()> {
        // An archive that Disco has packed lists each folder before its content. Any other archive
        // (`Arbitrary`) may omit the parent folders.
        if self.shape == Shape::Arbitrary {
            fs::create_dir_all(folder_of(path))?;
        }

        let existing = fs::symlink_metadata(path).ok();
        let is_folder = entry.kind == Kind::Folder;
        if existing.as_ref().is_some_and(|existing| existing.is_dir() != is_folder) {
            return Err(io::Error::other(match entry.kind {
                Kind::Folder => "a folder cannot replace a file or a link",
                _ => "a file cannot replace a folder",
            }));
        }
        (entry.uid, entry.gid) = self.choose_owner(path, &entry, existing.as_ref())?;

        if is_folder {
            if existing.is_none() {
                DirBuilder::new().mode(0o700).create(path)?;
                // Set the new folder's owner.
                self.set_owner(path, &entry)?;
            }
            // Set the folder's mode and time at the end, since unpacking its content would disturb
            // them. An existing folder keeps its own, unless the archive is to be copied `Whole`,
            // which includes the metadata of its folders.
            let replaces_folder_metadata = self.shape == Shape::Whole;
            if existing.is_none() || replaces_folder_metadata {
                self.folders_awaiting_metadata.push((path.into(), entry));
            }
            // Later entries are accepted only inside folders that the archive has listed, so that
            // they cannot escape through a link.
            self.listed_folders.insert(path.into());
            return Ok(());
        }

        // Only a file that replaces a file can wait in the batch. A hard link must see the files
        // before it, and any other replacement may change where their paths lead.
        let can_wait = entry.kind == Kind::File && existing.as_ref().is_some_and(|it| it.is_file());
        if entry.kind == Kind::HardLink || (existing.is_some() && !can_wait) {
            self.batch.commit()?;
        }

        // Create the entry under a temporary name, then move it into place.
        self.temporary_count += 1;
        let temporary =
            folder_of(path).join(format!("{}.{}", self.temporary_prefix, self.temporary_count));
        let result = match self.make(&temporary, &entry, content) {
            // An arbitrary archive may name a file twice, and the first entry may still wait.
            Ok(Made::File(_))
                if can_wait
                    && self.shape != Shape::Arbitrary
                    && is_needless(&temporary, path, &mut self.buffer).unwrap_or(false) =>
            {
                // The equal file may itself be new.
                let kept = open(path, OFlags::empty(), File::options().read(true));
                kept.and_then(|kept| self.flush.add(kept))
            }
            Ok(Made::File(file)) if existing.is_some() => {
                self.batch.add(temporary, path.into(), Some(file))?;
                return if can_wait { Ok(()) } else { self.batch.commit() };
            }
            Ok(Made::File(file)) => replace(&temporary, path).and_then(|()| self.flush.add(file)),
            Ok(Made::Nothing) => Ok(()),
            made => made.and_then(|_| replace(&temporary, path)),
        };
        // After a rename, there is nothing to remove.
        let _ = fs::remove_file(&temporary);
        result
    }

    /// Returns the user and the group for the `entry` that is unpacked at `path`. `existing`
    /// describes the file that the entry replaces.
    fn choose_owner(
        &self,
        path: &Path,
        entry: &Entry,
        existing: Option<&fs::Metadata>,
    ) -> io::Result<(u32, u32)> {
        let owner = |metadata: &fs::Metadata| (metadata.uid(), metadata.gid());
        Ok(match (self.owners, existing) {
            // Keep the archive's ids. For `CurrentUser`, the later steps ignore them.
            (Owners::CurrentUser | Owners::FromArchive, _) => (entry.uid, entry.gid),
            // A replaced file keeps its owner.
            (_, Some(existing)) => owner(existing),
            (Owners::User(uid, gid), None) => (uid, gid),
            (Owners::OfFolder, None) => owner(&fs::metadata(folder_of(path))?),
        })
    }

    /// Creates the file, link or FIFO for `entry` at the path `temporary`.
    fn make(
        &mut self,
        temporary: &Path,
        entry: &Entry,
        content: &mut impl Read,
    ) -> io::Result<Made> {
        match entry.kind {
            Kind::File => {
                let mut file =
                    File::options().write(true).create_new(true).mode(0o600).open(temporary)?;
                copy(content, &mut file, entry.size, &mut self.buffer)?;
                self.set_metadata(&file, entry)?;
                return Ok(Made::File(file));
            }
            Kind::Symlink => {
                symlink(OsStr::from_bytes(&entry.link), temporary)?;
                self.set_owner(temporary, entry)?;
            }
            Kind::HardLink => fs::hard_link(self.path_of(&entry.link)?, temporary)?,
            #[cfg(target_os = "linux")]
            Kind::Fifo => {
                rustix::fs::mkfifoat(rustix::fs::CWD, temporary, rustix::fs::Mode::RUSR)?;
                self.set_metadata(
                    &open(temporary, OFlags::empty(), File::options().read(true))?,
                    entry,
                )?;
            }
            _ => {
                self.left_out += 1;
                return Ok(Made::Nothing);
            }
        }
        Ok(Made::LinkOrFifo)
    }

    /// Gives a folder or a symbolic link the owner in `entry`. Does nothing with
    /// `Owners::CurrentUser`.
    fn set_owner(&self, path: &Path, entry: &Entry) -> io::Result<()> {
        match self.owners {
            Owners::CurrentUser => Ok(()),
            _ => ignore_unmapped_id(lchown(path, Some(entry.uid), Some(entry.gid))).map(drop),
        }
    }

    /// Sets a file's owner, extended attributes, mode and modification time. The owner comes first,
    /// because changing it clears setuid bits and capabilities.
    fn set_metadata(&self, file: &File, entry: &Entry) -> io::Result<()> {
        // Change the owner, unless the files are to stay with this process's user. In a user
        // namespace, the owner's id may not exist; then the file keeps its owner, which is not an
        // error.
        let is_owner_set = self.owners != Owners::CurrentUser
            && ignore_unmapped_id(fchown(file, Some(entry.uid), Some(entry.gid)))?;

        // Extended attributes can grant privileges, so restore them only if the file has the owner
        // that the archive names (`FromArchive`). In the other modes, `entry` has an owner that was
        // chosen on this machine, such as that of the replaced file.
        let keeps_privileges = is_owner_set && self.owners == Owners::FromArchive;
        if keeps_privileges {
            entry.check_acl()?;
            for (name, value) in &entry.xattrs {
                restore_attribute(file, name, value)?;
            }
        }

        // Keep setuid and setgid only together with the original owner.
        let mode = entry.mode & if keeps_privileges { 0o7777 } else { 0o1777 };
        file.set_permissions(Permissions::from_mode(mode))?;
        let since_epoch = Duration::from_secs(entry.modified.try_into().unwrap_or(0));
        file.set_modified(UNIX_EPOCH.checked_add(since_epoch).unwrap_or(UNIX_EPOCH))
    }
}

/// Whether replacing `existing` would only cost a write to the disk. It then has the content, owner,
/// mode and time of its `replacement`, no second name, and neither has extended attributes.
fn is_needless(replacement: &Path, existing: &Path, buffer: &mut [u8]) -> io::Result<bool> {
    let [one, other] =
        [replacement, existing].map(|path| open(path, OFlags::empty(), File::options().read(true)));
    let (one, other) = (one?, other?);
    let facts = |file: &File| {
        let it = file.metadata()?;
        io::Result::Ok((it.len(), it.uid(), it.gid(), it.mode(), it.modified()?, it.nlink()))
    };
    let has_attributes = |file: &File| rustix::fs::flistxattr_query(file) != Ok(0);
    if facts(&one)? != facts(&other)? || has_attributes(&one) || has_attributes(&other) {
        return Ok(false);
    }
    begins_with(other, one, buffer)
}

/// Returns whether the content of `whole` begins with that of `prefix`. Reads both into `buffer`.
///
/// # Errors
/// `prefix` cannot be read. If `whole` cannot, the result is `false`.
pub fn begins_with(mut whole: File, mut prefix: File, buffer: &mut [u8]) -> io::Result<bool> {
    let (piece, piece_of_whole) = buffer.split_at_mut(buffer.len() / 2);
    loop {
        let length = prefix.read(piece)?;
        if length == 0
            || whole.read_exact(&mut piece_of_whole[..length]).is_err()
            || piece[..length] != piece_of_whole[..length]
        {
            return Ok(length == 0);
        }
    }
}

/// Moves the finished file `temporary` to `path`, replacing what is there.
fn replace(temporary: &Path, path: &Path) -> io::Result<()> {
    match fs::rename(temporary, path) {
        // The target is a mount point, so overwrite its content instead.
        Err(error) if error.kind() == ErrorKind::ResourceBusy => {
            if !fs::symlink_metadata(temporary)?.is_file() || !fs::symlink_metadata(path)?.is_file()
            {
                return Err(error);
            }
            let mut from = open(temporary, OFlags::empty(), File::options().read(true))?;
            let mut to = open(path, OFlags::TRUNC, File::options().write(true))?;
            io::copy(&mut from, &mut to).and_then(|_| to.sync_all())?;
            fs::remove_file(temporary)
        }
        renamed => renamed,
    }
}

/// Opens a path without following a link and without blocking on a FIFO.
fn open(path: &Path, flags: OFlags, options: &mut fs::OpenOptions) -> io::Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    options.custom_flags(flags.bits().cast_signed()).open(path)
}

/// Copies `size` bytes. A whole `buffer` of zeros becomes a hole, so a large file of zeros takes
/// almost no disk space.
///
/// # Errors
/// As read(2) and write(2).
pub fn copy(from: &mut impl Read, file: &mut File, size: u64, buffer: &mut [u8]) -> io::Result<()> {
    let mut remaining = size;
    while remaining > 0 {
        let chunk_bytes = buffer.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
        // Use `read_exact` to fill the buffer, because a single read from a decompressor returns
        // only a few bytes.
        from.read_exact(&mut buffer[..chunk_bytes])?;
        remaining -= chunk_bytes as u64;
        if chunk_bytes == buffer.len() && buffer.iter().all(|byte| *byte == 0) {
            file.seek_relative(chunk_bytes as i64)?;
        } else {
            file.write_all(&buffer[..chunk_bytes])?;
        }
    }

    // If the file ends in a hole, seeking alone has not extended it.
    if size >= buffer.len() as u64 { file.set_len(size) } else { Ok(()) }
}

/// Turns a name from an archive into a relative path, dropping `.` and a leading `/`. Refuses `..`.
fn relative(name: &[u8]) -> io::Result<PathBuf> {
    let parts = name.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b"."));
    let path: PathBuf = parts.map(OsStr::from_bytes).collect();
    let leads_up = path.iter().any(|part| part == "..");
    if leads_up {
        Err(refused(&path, "an archive entry's path must not contain `..`"))
    } else {
        Ok(path)
    }
}

/// Returns the folder that contains `path`, which is `.` for a bare file name.
fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn refused(path: &Path, reason: &str) -> io::Error {
    at(path)(io::Error::other(reason))
}

fn missing(folder: &Path) -> io::Error {
    at(folder)(io::Error::new(ErrorKind::NotFound, "there is no such folder"))
}

/// Returns whether a chown(2) has changed the owner. Returns false instead of an error if the id is
/// not mapped in this user namespace. That happens with large ids in a rootless container, and the
/// file then stays with the user who created it.
///
/// # Errors
/// Any other failure.
pub fn ignore_unmapped_id(changed: io::Result<()>) -> io::Result<bool> {
    match changed {
        Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(false),
        changed => changed.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::pack::{END, walk, write};

    fn listing(folder: &Path) -> String {
        let mut names = Vec::new();
        let mut note = |entry: &Entry, _: &mut dyn Read| {
            let mark = if entry.kind == Kind::Symlink { "@" } else { "" };
            names.push(format!("{}{mark}", String::from_utf8_lossy(&entry.path)));
            Ok(())
        };
        walk(&folder.join("."), false, false, &mut note).expect("the disk works");
        names[1..].join(" ").replace("./", "")
    }

    #[test]
    fn only_a_file_that_equals_its_replacement_is_left_in_place() {
        let folders = [(); 2].map(|()| tempfile::tempdir().expect("a temporary folder"));
        let [source, target] = folders.each_ref().map(|folder| folder.path());
        let content = vec![7; 3 * PIECE];
        let names = ["equal", "content", "mode", "time", "linked"];
        names.iter().try_for_each(|name| fs::write(source.join(name), &content)).unwrap();
        let mut archive = Vec::new();
        walk(&source.join("."), false, true, &mut |entry, data| write(&mut archive, entry, data))
            .unwrap();
        archive.extend(END);
        let copy = || place(&archive[..], target, Shape::One, Owners::CurrentUser).unwrap();
        copy();

        // The open files keep their inodes from being used again.
        let opened = names.map(|name| File::options().write(true).open(target.join(name)).unwrap());
        let [_, edited, mode, time, _] = &opened;
        let modified = edited.metadata().unwrap().modified().unwrap();
        std::os::unix::fs::FileExt::write_all_at(edited, b"x", 3 * PIECE as u64 - 1).unwrap();
        edited.set_modified(modified).unwrap();
        mode.set_permissions(Permissions::from_mode(0o711)).unwrap();
        time.set_modified(UNIX_EPOCH).unwrap();
        fs::hard_link(target.join("linked"), target.join("other-name")).unwrap();
        copy();

        for (name, before) in names.into_iter().zip(opened) {
            let inode = fs::metadata(target.join(name)).unwrap().ino();
            assert_eq!(inode == before.metadata().unwrap().ino(), name == "equal", "{name}");
            assert_eq!(fs::read(target.join(name)).unwrap(), content, "{name}");
        }
        assert_eq!(fs::read_dir(target).unwrap().count(), names.len() + 1);
    }

    #[test]
    fn the_last_entry_for_a_file_wins_even_if_it_equals_the_file_on_the_disk() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        let mut archive = Vec::new();
        for text in ["first", "last"] {
            fs::write(&file, text).unwrap();
            File::open(&file).unwrap().set_modified(UNIX_EPOCH).unwrap();
            walk(&file, false, true, &mut |entry, data| write(&mut archive, entry, data)).unwrap();
        }
        archive.extend(END);
        place(&archive[..], folder.path(), Shape::Arbitrary, Owners::CurrentUser).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "last");
    }

    /// The cases of the reference of `docker cp`. The target has `dir`, `file` and `link`.
    #[test]
    fn a_copy_goes_where_docker_puts_it() {
        for (from, to, wanted) in [
            ("d/f", "new", Ok("dir file link@ new")),
            ("d/f", "new/", Err("no such folder")),
            ("d/f", "file", Ok("dir file link@")),
            ("d/f", "file/", Err("not a folder")),
            ("d/f", "dir", Ok("dir dir/f file link@")),
            ("d/f", "link", Ok("dir dir/f file link@")),
            ("d/f/", "new", Err("Not a directory")),
            ("d", "new", Ok("dir file link@ new new/f")),
            ("d", "new/", Ok("dir file link@ new new/f")),
            ("d", "new/deeper", Err("no such folder")),
            ("d", "file", Err("cannot replace a file")),
            ("d", "dir", Ok("dir dir/d dir/d/f file link@")),
            ("d/", "dir/", Ok("dir dir/d dir/d/f file link@")),
            ("d/.", "dir", Ok("dir dir/f file link@")),
            ("d/.", "link", Ok("dir dir/f file link@")),
            ("d/.", "new", Ok("dir file link@ new new/f")),
            ("l", "dir", Ok("dir dir/l@ file link@")),
            ("l/", "dir", Ok("dir dir/l dir/l/f file link@")),
            ("gone", "file", Err("No such file")),
        ] {
            let folders = [(); 2].map(|()| tempfile::tempdir().expect("a temporary folder"));
            let [source, target] = folders.each_ref().map(|folder| folder.path());
            fs::create_dir(source.join("d"))
                .and_then(|()| fs::write(source.join("d/f"), "new"))
                .and_then(|()| symlink("d", source.join("l")))
                .and_then(|()| fs::create_dir(target.join("dir")))
                .and_then(|()| fs::write(target.join("file"), "old"))
                .and_then(|()| symlink("dir", target.join("link")))
                .expect("the disk works");
            let mut archive = Vec::new();
            let done = walk(&source.join(from), false, true, &mut |entry, content| {
                write(&mut archive, entry, content)
            });
            archive.extend(END);
            let done = done.and_then(|_| {
                place(&archive[..], &target.join(to), Shape::One, Owners::CurrentUser)
            });
            match (done, wanted) {
                (Ok(_), Ok(wanted)) => assert_eq!(listing(target), wanted, "{from} to {to}"),
                (Err(error), Err(words)) if error.to_string().contains(words) => {}
                (done, _) => panic!("{from} to {to}: {done:?}"),
            }
        }
    }

    #[test]
    fn a_named_socket_stays_but_one_inside_a_copied_folder_is_replaced() {
        let target = tempfile::tempdir().expect("a temporary folder");
        let socket = target.path().join("d/f");
        fs::create_dir(target.path().join("d"))
            .and_then(|()| std::os::unix::net::UnixListener::bind(&socket))
            .and_then(|_| symlink("d/f", target.path().join("link")))
            .expect("the disk works");
        let copy = |entries: &[(&str, Kind)], to: &str| {
            let mut archive = Vec::new();
            for &(path, kind) in entries {
                let entry = Entry { path: path.into(), kind, mode: 0o755, ..Entry::default() };
                write(&mut archive, &entry, &mut io::empty()).expect("it is in memory");
            }
            archive.extend(END);
            place(&archive[..], &target.path().join(to), Shape::One, Owners::CurrentUser)
        };

        for to in ["d/f", "link", "d"] {
            let error = copy(&[("f", Kind::File)], to).expect_err(to).to_string();
            assert!(error.contains("it is a socket") && !socket.is_file(), "{to}: {error}");
        }
        copy(&[("d", Kind::Folder), ("d/f", Kind::File)], ".").expect("the target is a folder");
        assert!(socket.is_file());
    }

    #[test]
    fn an_archive_writes_only_what_was_asked_for() {
        let entry = |path: &str, kind, link: &str| Entry {
            path: path.into(),
            kind,
            link: link.into(),
            mode: 0o755,
            ..Entry::default()
        };
        for more in [
            vec![entry("other", Kind::File, "")],
            vec![entry("d/../other", Kind::File, "")],
            vec![entry("d/l", Kind::Symlink, ".."), entry("d/l/other", Kind::File, "")],
            vec![entry("d/l", Kind::Symlink, ".."), entry("d/l", Kind::Folder, "")],
            vec![entry("d/l", Kind::Symlink, ".."), entry("d/h", Kind::HardLink, "d/l/mine")],
        ] {
            let target = tempfile::tempdir().expect("a temporary folder");
            fs::write(target.path().join("mine"), "").expect("the disk works");
            let mut archive = Vec::new();
            for entry in [entry("d", Kind::Folder, "")].iter().chain(&more) {
                write(&mut archive, entry, &mut io::empty()).expect("it is in memory");
            }
            archive.extend(END);
            assert!(place(&archive[..], target.path(), Shape::One, Owners::CurrentUser).is_err());
            assert_eq!(listing(target.path()).replace(" d/l@", ""), "d mine", "{more:?}");
        }
    }

    #[test]
    fn what_does_not_fit_a_header_is_read_back() {
        for length in [1, 100, 101, 985, 986, 987, 988, 989, 990, 991, 992] {
            let entry = Entry {
                path: vec![b'n'; length],
                kind: Kind::Symlink,
                link: vec![b'l'; length],
                uid: u32::MAX - 1,
                modified: -5,
                xattrs: vec![(b"user.a=%3D".into(), b"b\n=\0".into())],
                ..Entry::default()
            };
            let mut archive = Vec::new();
            write(&mut archive, &entry, &mut io::empty()).expect("it is in memory");
            archive.extend(END);
            assert_eq!(Tar::new(&archive[..]).next_entry().expect("it is whole"), Some(entry));
        }
    }
}
