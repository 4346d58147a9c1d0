//! One pass over the folders that are being backed up. It reads only what has changed since an earlier pass.
//!
//! The services that use the folders may be hostile, and they can be running during the pass. So all files are opened relative to their
//! folder, and symbolic links are never followed. Otherwise a service could use a link to get any file of this machine into the copy of its
//! volume.

use crate::{
    Error,
    chunks::Chunker,
    draft::{self, Before, Draft, Old},
    format::{Attribute, Base64, BlobKind, Id, Node, NodeKind, Time, go_mode, quote},
    packs::Packs,
    repository::{BLOB_BYTES_MAX, Repository},
    skip::is_skipped,
};
use rustix::{
    fd::{AsFd, BorrowedFd, OwnedFd},
    fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, fgetxattr, flistxattr, fstat, openat, readlinkat, statat},
    io::Errno,
};
use std::{
    ffi::{CString, OsStr},
    fs::File,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// How deeply folders may be nested. Each level keeps a file open.
pub(crate) const DEPTH_MAX: usize = 256;
/// The maximum number of files in one folder. The limit is needed because the folder's file list must fit into memory.
const FILES_MAX: usize = 150_000;
/// The kernel's size limit for extended attributes. It applies to a file's list of attribute names, and to each value.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

pub(crate) struct Walk<'r, 'p> {
    pub repository: &'r mut Repository<'p>,
    pub packs: &'r mut Packs,
    pub chunker: &'r mut Chunker,
    pub skip: &'r [String],
    /// The draft to which [`Before::Draft`] refers.
    pub old_draft: Option<&'r File>,
    pub draft: Draft,
    /// When the earlier pass began. A file that changed after this time is read again, even if its timestamps are the same as in that pass.
    /// Timestamps can miss writes to a memory-mapped page: after the first write, further writes do not update them until the page has been
    /// flushed to disk.
    pub since: Time,
    /// Whether this is the first pass. Later passes must split files into chunks in the same way as the first, so that they can reuse the
    /// chunks that the first pass stored.
    pub is_first: bool,
    /// If the services are paused: when the pause must end, and how long it may last (for the error message). `None` if the services
    /// are not paused.
    pub pause: Option<(Instant, Duration)>,
    pub counts: Counts,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Counts {
    pub files: u64,
    pub bytes: u64,
    pub skipped: u64,
}

/// A folder to copy: its name in the snapshot, its path, and the open folder.
pub(crate) struct Top<'a> {
    pub name: &'a str,
    pub path: &'a Path,
    pub folder: OwnedFd,
}

/// The file list of one folder, as the current pass builds it.
struct List {
    json: Vec<u8>,
    folders: Vec<u64>,
}

impl Walk<'_, '_> {
    /// Goes through all folders. `tops` must be sorted by name. Returns the id of the snapshot's root tree, and the offset of that tree in
    /// the draft (see `draft.rs`).
    pub(crate) fn run(&mut self, tops: &[Top<'_>], before: Before) -> Result<(Id, u64), Error> {
        let old = draft::read(before, self.old_draft, self.repository)?;
        let mut old = Old::new(&old)?;
        let mut list = List::new();
        for top in tops {
            let before = old.take(top.name.as_bytes())?.map_or(Before::Nothing, |(_, before)| before);
            let mut path = PathBuf::new();
            let node = self.folder(top.name.as_bytes(), top.folder.as_fd(), (top.path, &mut path), before, &mut list, 0)?;
            list.push(&node, top.path)?;
        }
        self.end(list)
    }

    /// Copies the contents of a folder. `top` is the volume's folder, and `path` is relative to `top`.
    fn folder(
        &mut self,
        name: &[u8],
        folder: BorrowedFd<'_>,
        (top, path): (&Path, &mut PathBuf),
        before: Before,
        parent: &mut List,
        depth: usize,
    ) -> Result<Node, Error> {
        let failed = |path: &Path| {
            let path = top.join(path);
            move |error: Errno| Error::File { action: "copy", path, source: error.into() }
        };
        if depth > DEPTH_MAX {
            let what = format!("the depth of folders at {}", top.join(path).display());
            return Err(Error::TooMuch { what, limit: DEPTH_MAX.to_string() });
        }
        let old = draft::read(before, self.old_draft, self.repository)?;
        let mut old = Old::new(&old)?;
        let mut list = List::new();
        let names = names(folder).map_err(failed(path))?;
        if names.len() > FILES_MAX {
            let what = format!("the number of files in {}", top.join(&*path).display());
            return Err(Error::TooMuch { what, limit: FILES_MAX.to_string() });
        }
        for name in names {
            self.check_pause()?;
            path.push(OsStr::from_bytes(name.as_bytes()));
            if !is_skipped(self.skip, path.as_os_str().as_bytes()) {
                let old = old.take(name.as_bytes())?;
                let node = match statat(folder, &name, AtFlags::SYMLINK_NOFOLLOW).map(|stat| (FileType::from_raw_mode(stat.st_mode), stat))
                {
                    Ok((FileType::Directory, _)) => match open(folder, &name, OFlags::DIRECTORY).map_err(failed(path))? {
                        Some(child) => {
                            let before = old.map_or(Before::Nothing, |(_, before)| before);
                            Some(self.folder(name.as_bytes(), child.as_fd(), (top, path), before, &mut list, depth + 1)?)
                        }
                        None => None,
                    },
                    Ok((FileType::RegularFile, stat)) => self.file(folder, &name, &stat, old.map(|(node, _)| node), &top.join(&*path))?,
                    Ok((FileType::Symlink, stat)) => match readlinkat(folder, &name, Vec::new()) {
                        Ok(target) => Some(link(name.as_bytes(), &stat, target)),
                        // Deleted or replaced meanwhile.
                        Err(Errno::NOENT | Errno::INVAL) => None,
                        Err(error) => return Err(failed(path)(error)),
                    },
                    Ok((FileType::Fifo, stat)) => Some(describe(name.as_bytes(), NodeKind::Fifo, &stat)),
                    Ok(_) => {
                        self.counts.skipped += 1;
                        None
                    }
                    Err(Errno::NOENT) => None,
                    Err(error) => return Err(failed(path)(error)),
                };
                if let Some(node) = node {
                    self.counts.files += u64::from(node.kind != NodeKind::Dir);
                    self.counts.bytes += node.size;
                    list.push(&node, &top.join(&*path))?;
                }
            }
            path.pop();
        }
        let stat = fstat(folder).map_err(failed(path))?;
        let mut node = describe(name, NodeKind::Dir, &stat);
        node.extended_attributes = attributes(folder).map_err(failed(path))?;
        let (tree, offset) = self.end(list)?;
        node.subtree = Some(tree);
        parent.folders.push(offset);
        Ok(node)
    }

    /// Copies a file, or reuses its old chunks if it is unchanged. Returns `None` if the file was deleted or replaced meanwhile.
    fn file(&mut self, folder: BorrowedFd<'_>, name: &CString, stat: &Stat, old: Option<Node>, path: &Path) -> Result<Option<Node>, Error> {
        let mut node = describe(name.as_bytes(), NodeKind::File, stat);
        let old = old.filter(|old| old.kind == NodeKind::File && old.inode == node.inode);
        if let Some(old) = &old
            && (old.size, old.mtime, old.ctime) == (node.size, node.mtime, node.ctime)
            && node.ctime < self.since
            // An index file may have been lost.
            && old.content.iter().flatten().all(|chunk| self.repository.index.has(chunk))
        {
            node.content.clone_from(&old.content);
            node.extended_attributes.clone_from(&old.extended_attributes);
            return Ok(Some(node));
        }

        let failed = |source| Error::File { action: "copy", path: path.to_owned(), source };
        let Some(file) = open(folder, name, OFlags::NONBLOCK).map_err(|error| failed(error.into()))? else { return Ok(None) };
        // Record the file's timestamps before reading its content. If the file changes during the read, the next pass sees different
        // timestamps and reads the file again.
        let stat = fstat(&file).map_err(|error| failed(error.into()))?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
            return Ok(None);
        }
        node = describe(name.as_bytes(), NodeKind::File, &stat);
        node.extended_attributes = attributes(file.as_fd()).map_err(|error| failed(error.into()))?;
        let file = File::from(file);
        let average = self.chunker.average(&file, old.as_ref(), self.is_first, self.repository.index.len()).map_err(failed)?;
        let (repository, packs, pause) = (&mut *self.repository, &mut *self.packs, self.pause);
        let mut store = |chunk: &[u8]| store(repository, packs, pause, BlobKind::Data, chunk);
        let content = self.chunker.read(&file, average, &mut store, &failed)?;
        node.size = content.length;
        node.content = Some(content.chunks);
        Ok(Some(node))
    }

    /// Stores a folder's file list.
    fn end(&mut self, mut list: List) -> Result<(Id, u64), Error> {
        list.json.extend(b"]}\n");
        let id = store(self.repository, self.packs, self.pause, BlobKind::Tree, &list.json)?;
        let offset = self.draft.add(&list.json, &list.folders);
        Ok((id, offset.map_err(|source| Error::File { action: "write", path: "the draft of this copy".into(), source })?))
    }

    fn check_pause(&self) -> Result<(), Error> {
        match self.pause {
            Some((end, limit)) if Instant::now() > end => Err(Error::PauseTooShort { limit }),
            _ => Ok(()),
        }
    }
}

/// Adds a chunk or a tree to the packs. Uploads finished packs at once, unless the services are paused.
fn store(
    repository: &mut Repository<'_>,
    packs: &mut Packs,
    pause: Option<(Instant, Duration)>,
    kind: BlobKind,
    bytes: &[u8],
) -> Result<Id, Error> {
    let id = packs.add(&mut repository.index, kind, bytes)?;
    match pause {
        None => packs.upload(repository.place)?,
        Some((end, limit)) if Instant::now() > end => return Err(Error::PauseTooShort { limit }),
        Some(_) => {}
    }
    Ok(id)
}

impl List {
    fn new() -> List {
        List { json: br#"{"nodes":["#.to_vec(), folders: Vec::new() }
    }

    /// Adds a file. Fails if the list becomes too long, which can happen when files have very many chunks. `path` is only for the error
    /// message.
    fn push(&mut self, node: &Node, path: &Path) -> Result<(), Error> {
        if self.json.last() == Some(&b'}') {
            self.json.push(b',');
        }
        serde_json::to_writer(&mut self.json, node).expect("a node has only text as keys");
        if self.json.len() > BLOB_BYTES_MAX {
            let what = format!("the file list of the folder that contains {}", path.display());
            return Err(Error::TooMuch { what, limit: format!("{} MiB", BLOB_BYTES_MAX >> 20) });
        }
        Ok(())
    }
}

/// The names in a folder, sorted. Stops as soon as it has more than [`FILES_MAX`] names.
fn names(folder: BorrowedFd<'_>) -> Result<Vec<CString>, Errno> {
    let mut names = Vec::new();
    let mut read = || {
        for entry in Dir::read_from(folder)? {
            let entry = entry?;
            if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
                names.push(entry.file_name().to_owned());
            }
            if names.len() > FILES_MAX {
                break;
            }
        }
        Ok(())
    };
    match read() {
        // The folder was deleted meanwhile.
        Ok(()) | Err(Errno::NOENT) => {}
        Err(error) => return Err(error),
    }
    names.sort_unstable();
    Ok(names)
}

/// Opens the entry `name` in `folder`. Returns `None` if it was deleted, or replaced by something else.
fn open(folder: BorrowedFd<'_>, name: &CString, flags: OFlags) -> Result<Option<OwnedFd>, Errno> {
    match openat(folder, name, flags | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty()) {
        Ok(file) => Ok(Some(file)),
        // NXIO means that a socket has replaced the file.
        Err(Errno::NOENT | Errno::LOOP | Errno::NOTDIR | Errno::NXIO) => Ok(None),
        Err(error) => Err(error),
    }
}

#[allow(clippy::unnecessary_cast, reason = "the types differ between processors")]
fn describe(name: &[u8], kind: NodeKind, stat: &Stat) -> Node {
    let is_file = kind == NodeKind::File;
    let mtime = Time::new(stat.st_mtime as i64, stat.st_mtime_nsec as i64);
    let has_links = is_file && stat.st_nlink > 1;
    Node {
        name: quote(name),
        kind,
        mode: go_mode(kind, stat.st_mode),
        mtime,
        // The real access time is not stored, because reading the file for a copy changes that time.
        atime: mtime,
        ctime: Time::new(stat.st_ctime as i64, stat.st_ctime_nsec as i64),
        uid: stat.st_uid,
        gid: stat.st_gid,
        inode: stat.st_ino as u64,
        device_id: if has_links { stat.st_dev as u64 } else { 0 },
        size: if is_file { stat.st_size as u64 } else { 0 },
        links: if has_links { stat.st_nlink as u64 } else { 0 },
        linktarget: String::new(),
        linktarget_raw: None,
        extended_attributes: Vec::new(),
        content: None,
        subtree: None,
    }
}

fn link(name: &[u8], stat: &Stat, target: CString) -> Node {
    let mut node = describe(name, NodeKind::Symlink, stat);
    node.linktarget = target.to_string_lossy().into_owned();
    if target.to_str().is_err() {
        node.linktarget_raw = Some(Base64(target.into_bytes()));
    }
    node
}

/// The extended attributes of a file or folder, among them access control lists and capabilities.
fn attributes(file: BorrowedFd<'_>) -> Result<Vec<Attribute>, Errno> {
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
                attributes.push(Attribute { name: String::from_utf8_lossy(name).into_owned(), value: Some(Base64(value)) });
            }
            // The attribute was removed meanwhile, or this process may not read it.
            Err(Errno::NODATA | Errno::PERM | Errno::ACCESS | Errno::OPNOTSUPP) => {}
            Err(error) => return Err(error),
        }
    }
    attributes.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(attributes)
}
