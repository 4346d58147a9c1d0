//! One pass over the folders that are being backed up. It writes a *draft*, a list of the files
//! that it finds, and reads only the files that have changed since the old draft. That comes from
//! the previous pass or, in the first pass, from the previous backup. The last pass pauses the
//! services.
//!
//! A file's content is a list of *pieces*: holes, stored chunks, and ranges not stored yet.

use crate::{
    Error,
    chunks::{Chunk, Chunker},
    draft::{Draft, DraftEntry, DraftWriter, FileMetadata},
    format::{Attribute, Base64, NodeKind, Time},
    packs::Packs,
    pause::{HeldChanges, Pause},
    pieces::FilePiece,
    repository::Repository,
    skip::is_skipped,
};
use rustix::{
    fd::{AsFd, BorrowedFd, OwnedFd},
    fs::{
        AtFlags, Dir, FileType, Mode, OFlags, Stat, fgetxattr, flistxattr, fstat, openat,
        readlinkat, statat,
    },
    io::Errno,
};
use std::{ffi::OsStr, fs::File, io, ops::Range, os::unix::ffi::OsStrExt, path::Path};

/// How deeply folders may be nested. Each level keeps a file open.
pub(crate) const DEPTH_MAX: usize = 256;
/// The kernel's size limit for extended attributes. It applies to a file's list of attribute names,
/// and to each value.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// One pass over one of the folders to back up. It compares each file with what the earlier pass
/// has found. In the first pass, the previous backup serves as the earlier pass.
///
/// The services may be hostile. So all files are opened relative to their folder, and symbolic
/// links are never followed. Otherwise a service could use a link to get any file of this machine
/// into the backup of its volume.
pub(crate) struct Walk<'r, 'p> {
    pub repository: &'r mut Repository<'p>,
    pub packs: &'r mut Packs<'p>,
    pub chunker: &'r mut Chunker,
    pub held: &'r mut HeldChanges<'p>,
    pub skip: &'r [String],
    /// If set, only the entry with this path in `top` is backed up.
    pub only: Option<&'r OsStr>,
    /// What the earlier pass has found.
    pub old: &'r mut Draft<'p>,
    pub new: &'r mut DraftWriter<'p>,
    /// When the earlier pass began. A file that changed after this time is read again, even if its
    /// timestamps are the same as in that pass. Timestamps can miss writes to a memory-mapped page:
    /// after the first write, further writes do not update them until the page has been flushed to
    /// disk.
    pub since: Time,
    /// Whether this is the first pass. The previous backup then serves as the earlier pass.
    pub is_first_pass: bool,
    /// `None` if the services are running.
    pub pause: Option<&'r mut Pause<'p>>,
    pub top: &'r SourceFolder<'p>,
    /// The path of the current entry, relative to `top`.
    pub path: Vec<u8>,
}

/// A folder to back up: its name in the snapshot, its path, and the open folder.
pub(crate) struct SourceFolder<'a> {
    pub name: &'a str,
    pub path: &'a Path,
    pub folder: OwnedFd,
}

impl Walk<'_, '_> {
    /// Walks the folder `top`, and adds everything in it to the new draft.
    pub(crate) fn run(mut self) -> Result<(), Error> {
        let name = self.top.name.as_bytes();
        let folder = self.top.folder.as_fd();
        let old = self.old.find(0, name)?;
        self.add_folder(folder, 0, name.to_vec(), old)
    }

    /// Adds the open `folder`, which has this `name` and `depth`, and everything in it to the new
    /// draft. `old` is the folder's entry in the old draft, and `self.old` reads the rest of that
    /// draft.
    fn add_folder(
        &mut self,
        folder: BorrowedFd<'_>,
        depth: usize,
        name: Vec<u8>,
        old: Option<DraftEntry>,
    ) -> Result<(), Error> {
        if depth > DEPTH_MAX {
            let what = format!(
                "the depth of folders at {}",
                self.top.path.join(OsStr::from_bytes(&self.path)).display()
            );
            return Err(Error::TooMuch { what, limit: DEPTH_MAX.to_string() });
        }

        let mut entry = DraftEntry::new(
            depth,
            name,
            describe(&fstat(folder).map_err(|error| self.failed(error))?),
        );
        entry.attributes = attributes(folder).map_err(|error| self.failed(error))?;
        self.new.add(&entry)?;

        // If the folder is unchanged, take its names from the old draft instead of listing it. The
        // first pass always lists it, because the previous backup may have excluded other names
        // than this one.
        if !self.is_first_pass
            && old.is_some_and(|old| self.is_unchanged(&old.metadata, &entry.metadata))
        {
            while let Some(mut old) = self.old.next(depth + 1)? {
                self.visit(folder, depth + 1, std::mem::take(&mut old.name), Some(old))?;
            }
            return Ok(());
        }

        // All names share the buffer `name_bytes`. `names` has the byte range of each.
        let (name_bytes, names) = names(folder).map_err(|error| self.failed(error))?;
        for name in names.into_iter().map(|name| &name_bytes[name]) {
            let old = self.old.find(depth + 1, name)?;
            self.visit(folder, depth + 1, name.to_vec(), old)?;
        }
        Ok(())
    }

    /// Adds the entry `name` of `folder` to the new draft, unless the entry is excluded from the
    /// backup or no longer exists. `old` is its entry from the earlier pass.
    fn visit(
        &mut self,
        folder: BorrowedFd<'_>,
        depth: usize,
        name: Vec<u8>,
        old: Option<DraftEntry>,
    ) -> Result<(), Error> {
        // Resume the services if the pause has lasted too long.
        if let Some(pause) = &mut self.pause {
            pause.tick();
        }

        let parent_length = self.path.len();
        self.path.extend((parent_length > 0).then_some(b'/'));
        self.path.extend(&name);

        if !self.is_current_path_excluded() {
            match statat(folder, &*name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(stat) => {
                    self.add_entry(folder, DraftEntry::new(depth, name, describe(&stat)), old)?
                }
                Err(Errno::NOENT) => {}
                Err(error) => return Err(self.failed(error)),
            }
        }

        self.path.truncate(parent_length);
        Ok(())
    }

    /// Returns whether the backup leaves out `self.path`, because it is limited to another path
    /// (`only`), or because this path is among those to `skip`.
    fn is_current_path_excluded(&self) -> bool {
        self.only.is_some_and(|only| only.as_bytes() != self.path)
            || is_skipped(self.skip, &self.path)
    }

    /// Completes `entry`, a file, link or subfolder in `folder`, and adds it to the new draft.
    /// Skips it if it was deleted or replaced meanwhile.
    ///
    /// `old` is its entry from the previous pass. An unchanged file takes its content from there,
    /// and a changed file is read.
    fn add_entry(
        &mut self,
        folder: BorrowedFd<'_>,
        mut entry: DraftEntry,
        old: Option<DraftEntry>,
    ) -> Result<(), Error> {
        match (entry.metadata.kind, old) {
            (NodeKind::Dir, old) => {
                let child = open(folder, &entry.name, OFlags::DIRECTORY)
                    .map_err(|error| self.failed(error))?;
                return child.map_or(Ok(()), |child| {
                    self.add_folder(child.as_fd(), entry.depth, entry.name, old)
                });
            }
            (NodeKind::File, Some(old)) if self.is_unchanged(&old.metadata, &entry.metadata) => {
                (entry.attributes, entry.pieces) = (old.attributes, old.pieces);
                // Report the file as progress, but only once for all passes.
                if self.is_first_pass {
                    self.repository.storage.has_processed(entry.metadata.size);
                }
            }
            (NodeKind::File, old) => {
                let Some(file) = open(folder, &entry.name, OFlags::NONBLOCK)
                    .map_err(|error| self.failed(error))?
                else {
                    return Ok(());
                };

                // Record the file's timestamps before reading its content. If the file changes
                // during the read, the next pass sees different timestamps and reads the file
                // again.
                entry.metadata = describe(&fstat(&file).map_err(|error| self.failed(error))?);
                if entry.metadata.kind != NodeKind::File {
                    return Ok(());
                }
                entry.attributes = attributes(file.as_fd()).map_err(|error| self.failed(error))?;
                entry.pieces = self.back_up_content(folder, &file.into(), &mut entry, old)?;
            }
            (NodeKind::Symlink, _) => match readlinkat(folder, &*entry.name, Vec::new()) {
                Ok(target) => entry.target = target.into_bytes(),
                Err(Errno::NOENT | Errno::INVAL) => return Ok(()),
                Err(error) => return Err(self.failed(error)),
            },
            (NodeKind::Fifo | NodeKind::CharDevice | NodeKind::Other, _) => {}
        }
        self.new.add(&entry)
    }

    /// Backs up the content of a new or changed `file` in `folder`, and returns the pieces that
    /// describe it. `old` is the file's entry in the old draft.
    ///
    /// Also records in `entry` the average chunk length, and whether a reflink copy of the file was
    /// made to be read later.
    fn back_up_content(
        &mut self,
        folder: BorrowedFd<'_>,
        file: &File,
        entry: &mut DraftEntry,
        old: Option<DraftEntry>,
    ) -> Result<Vec<FilePiece>, Error> {
        // Files that are modified in place, like databases, get short chunks, so that a small write
        // changes little of the backup.
        let is_modified_in_place = self.is_modified_in_place(entry, old.as_ref());
        let old_pieces = old.map(|old| old.pieces);
        // Each chunk in the repository's index costs memory, so a large repository gets longer
        // chunks.
        let chunk_count = self.repository.index.len();
        entry.average_chunk_length = Chunker::choose_average_length(
            file,
            old_pieces.as_deref(),
            is_modified_in_place,
            chunk_count,
        )
        .map_err(|source| self.top.failed(&self.path, source))?;

        // Reusing the old chunks means that only the changed ranges between them are split into
        // chunks, which leaves short chunks at the edges. These would pile up from backup to
        // backup. So the first pass ignores the previous backup's chunks, and splits the whole
        // file.
        let old_pieces =
            if self.is_first_pass { Vec::new() } else { old_pieces.unwrap_or_default() };

        // Uploading would prolong the pause, so the last pass only saves the changes on this
        // machine.
        let are_services_paused = self.pause.is_some();
        if are_services_paused {
            self.capture_changes(folder, file, entry, old_pieces)
        } else {
            self.upload_changes(file, entry, &old_pieces)
        }
    }

    /// Returns whether a changed file was modified in place since the previous backup, rather than
    /// replaced. `old` is the file's entry in the earlier pass.
    fn is_modified_in_place(&self, entry: &DraftEntry, old: Option<&DraftEntry>) -> bool {
        // Only the first pass compares with the previous backup. `since` is zero if that backup's
        // inode numbers say nothing about these files, as after a restore.
        let compares_with_backup = self.is_first_pass && self.since > Time::default();
        compares_with_backup && old.is_some_and(|old| old.metadata.inode == entry.metadata.inode)
    }

    /// Uploads the parts of `file` that differ from `old_pieces`, its content in the earlier pass.
    /// Returns the pieces that describe the file now. Used only while the services are running.
    fn upload_changes(
        &mut self,
        file: &File,
        entry: &DraftEntry,
        old_pieces: &[FilePiece],
    ) -> Result<Vec<FilePiece>, Error> {
        let Walk { repository, packs, chunker, top, path, .. } = self;
        // Add the file's full path to a read error. `top` is the top-level folder being backed up.
        let failed = |source| top.failed(path, source);

        // Compare the file with the checksums of its old chunks, to find the changed ranges. The
        // closure would watch the length of a pause, but the services are running here.
        let pieces = chunker
            .fingerprints
            .compare(file, entry.metadata.size, old_pieces, &mut || ())
            .map_err(failed)?;
        let mut upload = |chunk: &mut Chunk<'_>| {
            // Report the progress.
            repository.storage.has_processed(chunk.length as u64);
            packs.add(&mut repository.index, chunk)?;
            packs.upload(repository.storage)
        };
        // Split the changed ranges into chunks, and call `upload` for each.
        chunker.read(file, entry.average_chunk_length, &pieces, &mut upload, &failed)
    }

    /// Saves the changes of `file` on this machine while the services are paused, by the fastest
    /// method that works. They are uploaded after the pause. `old_pieces` is the file's content in
    /// the earlier pass.
    fn capture_changes(
        &mut self,
        folder: BorrowedFd<'_>,
        file: &File,
        entry: &mut DraftEntry,
        old_pieces: Vec<FilePiece>,
    ) -> Result<Vec<FilePiece>, Error> {
        // `captured` stores the changes until the upload. `source_folder` only adds the full path
        // to errors.
        let Walk {
            repository,
            packs,
            chunker,
            held: captured,
            pause,
            top: source_folder,
            path,
            ..
        } = self;
        let pause = pause.as_mut().expect("the caller has checked that the services are paused");
        let failed = |error| source_folder.failed(path, error);

        // A clone (reflink) reads no data. It is compared with the old pieces after the pause.
        entry.is_cloned = captured.try_clone(folder, file, entry.metadata.size);
        if entry.is_cloned {
            return Ok(old_pieces);
        }

        // Otherwise compare the file with the checksums of its old chunks, and copy the changed
        // ranges to a temporary file. `tick` resumes the services if the pause has lasted too long.
        let mut pieces = chunker
            .fingerprints
            .compare(file, entry.metadata.size, &old_pieces, &mut || pause.tick())
            .map_err(failed)?;
        if captured.try_set_aside(file, &mut pieces, pause, &failed)? {
            return Ok(pieces);
        }

        // The temporary file would exceed its size limit, so split the changed data into chunks
        // now. This is slower, but needs less space: chunks are compressed, and those that the
        // repository already has are not stored again.
        let mut add = |chunk: &mut Chunk<'_>| {
            pause.tick();
            packs.add(&mut repository.index, chunk)
        };
        chunker.read(file, entry.average_chunk_length, &pieces, &mut add, &failed)
    }

    /// Whether a file has the same inode, size and times as in the earlier pass, and last changed
    /// before that pass began.
    fn is_unchanged(&self, old: &FileMetadata, new: &FileMetadata) -> bool {
        let compared_fields = |metadata: &FileMetadata| {
            (metadata.kind, metadata.inode, metadata.size, metadata.mtime, metadata.ctime)
        };
        compared_fields(old) == compared_fields(new) && new.ctime < self.since.0
    }

    fn failed(&self, error: Errno) -> Error {
        self.top.failed(&self.path, error.into())
    }
}

impl SourceFolder<'_> {
    /// The error for the entry at `path` within this folder.
    pub(crate) fn failed(&self, path: &[u8], source: io::Error) -> Error {
        Error::File { action: "copy", path: self.path.join(OsStr::from_bytes(path)), source }
    }
}

/// Lists the names in a folder. Returns all names concatenated, which saves memory in a huge
/// folder, and the range of each name, sorted by name.
fn names(folder: BorrowedFd<'_>) -> Result<(Vec<u8>, Vec<Range<usize>>), Errno> {
    let mut name_bytes = Vec::new();
    let mut names = Vec::new();
    let mut read = || {
        for entry in Dir::read_from(folder)? {
            let entry = entry?;
            let name = entry.file_name().to_bytes();
            if !matches!(name, b"." | b"..") {
                names.push(name_bytes.len()..name_bytes.len() + name.len());
                name_bytes.extend_from_slice(name);
            }
        }
        Ok(())
    };
    match read() {
        // The folder was deleted meanwhile.
        Ok(()) | Err(Errno::NOENT) => {}
        Err(error) => return Err(error),
    }

    names.sort_unstable_by_key(|name| &name_bytes[name.clone()]);
    // A name that is deleted and created again during the listing can appear twice.
    names.dedup_by_key(|name| &name_bytes[name.clone()]);
    Ok((name_bytes, names))
}

/// Opens the entry `name` in `folder`. Returns `None` if it was deleted, or replaced by something
/// else.
fn open(folder: BorrowedFd<'_>, name: &[u8], flags: OFlags) -> Result<Option<OwnedFd>, Errno> {
    match openat(
        folder,
        name,
        flags | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NOCTTY | OFlags::CLOEXEC,
        Mode::empty(),
    ) {
        Ok(file) => Ok(Some(file)),
        // NXIO means that a socket has replaced the file.
        Err(Errno::NOENT | Errno::LOOP | Errno::NOTDIR | Errno::NXIO) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Extracts from `stat` what a backup records about a file. The only device that gets its own kind
/// is the character device 0:0, with which overlayfs marks a deleted file.
#[allow(clippy::unnecessary_cast, reason = "the types differ between processors")]
fn describe(stat: &Stat) -> FileMetadata {
    let kind = match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => NodeKind::File,
        FileType::Directory => NodeKind::Dir,
        FileType::Symlink => NodeKind::Symlink,
        FileType::Fifo => NodeKind::Fifo,
        FileType::CharacterDevice if stat.st_rdev == 0 => NodeKind::CharDevice,
        _ => NodeKind::Other,
    };
    FileMetadata {
        kind,
        mode: stat.st_mode,
        uid: stat.st_uid,
        gid: stat.st_gid,
        mtime: Time::new(stat.st_mtime as i64, stat.st_mtime_nsec as i64).0,
        ctime: Time::new(stat.st_ctime as i64, stat.st_ctime_nsec as i64).0,
        inode: stat.st_ino as u64,
        device: stat.st_dev as u64,
        links: stat.st_nlink as u64,
        size: if kind == NodeKind::File { stat.st_size as u64 } else { 0 },
    }
}

/// Reads the extended attributes of a file or folder, including access control lists and
/// capabilities.
fn attributes(file: BorrowedFd<'_>) -> Result<Vec<Attribute>, Errno> {
    // Try a small buffer first, because most files have few attributes or none.
    let mut names = [0; 1024];
    let names = match flistxattr(file, &mut names[..]) {
        Ok(0) | Err(Errno::OPNOTSUPP) => return Ok(Vec::new()),
        Ok(length) => names[..length].to_vec(),
        Err(Errno::RANGE) => {
            let mut names = vec![0; ATTRIBUTE_BYTES_MAX];
            let length = flistxattr(file, &mut names[..])?;
            names.truncate(length);
            names
        }
        Err(error) => return Err(error),
    };

    let mut attributes = Vec::new();
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
        match fgetxattr(file, name, &mut value[..]) {
            Ok(length) => {
                value.truncate(length);
                value.shrink_to_fit();
                attributes.push(Attribute {
                    name: String::from_utf8_lossy(name).into_owned(),
                    value: Some(Base64(value)),
                });
            }
            // The attribute was removed meanwhile, or this process may not read it.
            Err(Errno::NODATA | Errno::PERM | Errno::ACCESS | Errno::OPNOTSUPP) => {}
            Err(error) => return Err(error),
        }
    }

    attributes.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(attributes)
}
