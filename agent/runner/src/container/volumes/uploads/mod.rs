//! Applies the user's edits of files in the project folder to a volume in which the service also
//! writes to those files.
//!
//! Three versions of each file are compared: the one that was delivered last, the new one, and the
//! one in the volume. A file that the user has not changed is left alone. If a change would replace
//! or delete something that the service has written, nothing at all is delivered until the user has
//! agreed: half of a database's new files among half of its old ones would destroy it.

mod restart;
mod set_aside;
mod sqlite;

pub(in crate::container) use restart::RestartPlan;

use super::copy;
use disco_model::base::codec;
use minicbor::{Decode, Encode, bytes::ByteVec};
use ring::digest::{Context, SHA256};
use rustix::fs::{
    Mode, OFlags, ResolveFlags, XattrFlags, lgetxattr, lremovexattr, lsetxattr, openat2,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::{self, File},
    io::{self, ErrorKind, Read},
    os::{
        fd::OwnedFd,
        unix::{
            ffi::OsStrExt,
            fs::{MetadataExt, OpenOptionsExt, lchown},
        },
    },
    path::{Path, PathBuf},
};

/// If a change deletes most files, and more than this many, the user is asked: the folder may just
/// be missing from a new checkout.
const DELETED_UNASKED_MAX: usize = 10;
/// A new file has this name until it is complete.
const UNFINISHED: &str = ".disco-new";
/// The extended attribute of a folder that has a [`mark`] for each entry that was delivered into
/// it. ext4 has room for about 450. A file that is delivered alone carries its own mark.
const MARKS: &str = "user.disco.marks";

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
enum Content {
    #[n(0)]
    Folder,
    /// The SHA-256 of its bytes.
    #[n(1)]
    File(#[n(0)] ByteVec),
    #[n(2)]
    Link(#[n(0)] ByteVec),
    #[n(3)]
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct Entry {
    #[n(0)]
    content: Content,
    /// Owner, group and mode.
    #[n(1)]
    permissions: (u32, u32, u32),
}

/// What a file or folder holds, by relative paths. The empty path is the file or folder itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(in crate::container) struct FileListing(#[n(0)] BTreeMap<ByteVec, Entry>);

impl FileListing {
    pub(in crate::container) fn of(top: &Path) -> io::Result<FileListing> {
        let mut listing = FileListing::default();
        let mut open = vec![PathBuf::new()];
        while let Some(name) = open.pop() {
            let path = join(top, &name);
            let about = fs::symlink_metadata(&path)?;
            if about.is_dir() {
                fs::read_dir(&path)?.try_for_each(|entry| {
                    entry.map(|entry| open.push(name.join(entry.file_name())))
                })?;
            }
            let entry = Entry {
                content: content_of(&path, &about)?,
                permissions: (about.uid(), about.gid(), about.mode()),
            };
            listing.0.insert(key(&name), entry);
        }
        Ok(listing)
    }

    fn content(&self, name: &ByteVec) -> Option<&Content> {
        self.0.get(name).map(|entry| &entry.content)
    }

    /// Whether both have the same content, whatever its rights are.
    pub(in crate::container) fn is_like(&self, other: &FileListing) -> bool {
        self.0.len() == other.0.len()
            && self.0.keys().all(|name| self.content(name) == other.content(name))
    }

    /// The listing of a file or folder inside this one.
    pub(in crate::container) fn part(&self, below: &Path) -> FileListing {
        let inside = |(name, entry): (&ByteVec, &Entry)| {
            Some((key(path_of(name).strip_prefix(below).ok()?), entry.clone()))
        };
        FileListing(self.0.iter().filter_map(inside).collect())
    }

    /// Puts the entries of `part` at `below`, in place of those with the same paths.
    pub(in crate::container) fn add(&mut self, below: &Path, part: FileListing) {
        self.0.extend(
            part.0.into_iter().map(|(name, entry)| (key(&join(below, path_of(&name))), entry)),
        );
    }

    /// Removes the entries at and inside `below`.
    pub(in crate::container) fn remove(&mut self, below: &Path) {
        self.0.retain(|name, _| !path_of(name).starts_with(below));
    }

    /// The owner and group of the file or folder itself.
    fn owner(&self) -> Option<(u32, u32)> {
        self.0.get(&key(Path::new(""))).map(|entry| (entry.permissions.0, entry.permissions.1))
    }
}

/// One delivery. `from` holds the files of `new`.
pub(crate) struct UploadDelivery<'a> {
    pub from: &'a Path,
    pub to: &'a Path,
    pub last: &'a FileListing,
    pub new: &'a FileListing,
}

impl UploadDelivery<'_> {
    /// The paths whose content the user has changed, each folder before what it holds.
    fn changed(&self) -> BTreeSet<&ByteVec> {
        self.last
            .0
            .keys()
            .chain(self.new.0.keys())
            .filter(|name| self.last.content(name) != self.new.content(name))
            .collect()
    }

    /// Adds to `last` what the marks in the volume tell about the new files: the user has not
    /// changed one, or the service has not.
    pub(crate) fn recognize(&self, last: &mut FileListing) -> io::Result<()> {
        for (name, entry) in &self.new.0 {
            let Some(holder) = mark_holder(name, entry) else { continue };
            let mut marks = [0; 4096];
            let length = lgetxattr(join(self.to, holder), MARKS, &mut marks[..]).unwrap_or(0);
            let is_marked = |content: &Content| {
                marks[..length].chunks(8).any(|known| known == mark(name, content))
            };
            let content = if is_marked(&entry.content) {
                Some(entry.content.clone())
            } else {
                self.now(path_of(name))?.filter(is_marked)
            };
            last.0.extend(
                content.map(|content| {
                    (name.clone(), Entry { content, permissions: entry.permissions })
                }),
            );
        }
        Ok(())
    }

    /// Records in `last` the changes that this interrupted delivery has completed, so that they are
    /// not mistaken for changes made by the service.
    pub(crate) fn note_arrived(&self, last: &mut FileListing) -> io::Result<()> {
        for name in self.changed() {
            if self.now(path_of(name))?.as_ref() == self.new.content(name) {
                last.0.remove(name);
                last.0.extend(self.new.0.get(name).map(|entry| (name.clone(), entry.clone())));
            }
        }
        Ok(())
    }

    /// The paths at which the delivery would destroy something that only the volume has.
    pub(in crate::container) fn losses(&self) -> io::Result<Vec<PathBuf>> {
        let mut lost = Vec::new();
        let mut deleted = Vec::new();
        for name in self.changed() {
            let last = self.last.content(name);
            let new = self.new.content(name);
            let now = self.now(path_of(name))?;
            match now.as_ref() {
                now if now == new || now.is_none() => {}
                // A deleted folder stays as long as the service has files in it.
                Some(Content::Folder) if new.is_none() => {}
                Some(Content::Folder) if self.has_other_files(path_of(name))? => {
                    lost.push(path_of(name).to_owned())
                }
                now if now == last && new.is_none() => deleted.push(path_of(name).to_owned()),
                now if now == last || (last.is_none() && self.is_mount_point(path_of(name))) => {}
                _ => lost.push(path_of(name).to_owned()),
            }
        }
        let files = self.last.0.values().filter(|entry| entry.content != Content::Folder).count();
        if deleted.len() > DELETED_UNASKED_MAX.max(files / 2) {
            lost.append(&mut deleted);
        }
        lost.extend(self.database_losses()?);
        lost.sort();
        lost.dedup();
        Ok(lost)
    }

    /// What the volume has at this path. Something that lies behind a link or a file of the service
    /// counts as `Other`.
    fn now(&self, name: &Path) -> io::Result<Option<Content>> {
        let mut path = self.to.to_owned();
        let mut parts = name.components();
        loop {
            let about = match fs::symlink_metadata(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                about => about?,
            };
            let Some(part) = parts.next() else { return content_of(&path, &about).map(Some) };
            if !about.is_dir() {
                let above = key(path.strip_prefix(self.to).unwrap_or(name));
                // If the user has made a folder of it, that change is judged by itself.
                return Ok(
                    (self.last.content(&above) == Some(&Content::Folder)).then_some(Content::Other)
                );
            }
            path.push(part);
        }
    }

    fn has_other_files(&self, folder: &Path) -> io::Result<bool> {
        let there = FileListing::of(&join(self.to, folder))?;
        Ok(there.0.keys().any(|name| !self.last.0.contains_key(&key(&join(folder, path_of(name))))))
    }

    /// The node makes an empty file where it mounts a file inside a volume.
    fn is_mount_point(&self, name: &Path) -> bool {
        fs::symlink_metadata(join(self.to, name))
            .is_ok_and(|about| about.is_file() && about.len() == 0)
    }

    /// Carries the delivery out, whatever it destroys. It can be repeated after an interruption.
    pub(in crate::container) fn carry_out(&self) -> io::Result<()> {
        let changed = self.changed();
        for name in changed
            .iter()
            .rev()
            .filter(|name| self.new.content(name).is_none())
            .map(|name| path_of(name))
        {
            match self.now(name)? {
                None | Some(Content::Other) => {}
                Some(Content::Folder) => _ = fs::remove_dir(join(self.to, name)),
                Some(_) => fs::remove_file(join(self.to, name))?,
            }
        }
        // The files of the folder's owner go to whom the folder in the volume belongs, unless the
        // user has given it to somebody else.
        let owner = self.new.owner().filter(|owner| self.last.owner() == Some(*owner));
        let owners =
            owner.zip(fs::symlink_metadata(self.to).ok().map(|about| (about.uid(), about.gid())));
        let mut folders = BTreeSet::new();
        for (name, entry) in &self.new.0 {
            let has_other_permissions =
                self.last.0.get(name).is_some_and(|last| last.permissions != entry.permissions);
            if changed.contains(name)
                || (has_other_permissions
                    && self.now(path_of(name))?.as_ref() == Some(&entry.content))
            {
                self.put(path_of(name), owners)?;
                folders.extend(join(self.to, path_of(name)).parent().map(Path::to_owned));
            }
        }
        // New entries have changed the times of new folders.
        for (name, _) in self
            .new
            .0
            .iter()
            .filter(|(name, entry)| entry.content == Content::Folder && changed.contains(name))
        {
            File::open(join(self.to, path_of(name)))?
                .set_modified(fs::metadata(join(self.from, path_of(name)))?.modified()?)?;
        }
        let mut marks: BTreeMap<&Path, Vec<u8>> = BTreeMap::new();
        for (name, entry) in &self.new.0 {
            if let Some(holder) = mark_holder(name, entry) {
                marks.entry(holder).or_default().extend(mark(name, &entry.content));
            }
        }
        for (holder, marks) in marks {
            // Without marks, the user is asked more often after a restore. Old ones could hide an
            // edit.
            let holder = join(self.to, holder);
            let _ = lsetxattr(&holder, MARKS, &marks, XattrFlags::empty())
                .or_else(|_| lremovexattr(&holder, MARKS));
        }
        folders.iter().try_for_each(|folder| File::open(folder)?.sync_all())
    }

    /// Copies one file or folder to the destination. `owners` holds two pairs of uid and gid: files
    /// that belong to the first user are given to the second.
    fn put(&self, name: &Path, owners: Option<((u32, u32), (u32, u32))>) -> io::Result<()> {
        let from = join(self.from, name);
        let to = join(self.to, name);
        let about = fs::symlink_metadata(&from)?;
        let suit = |path: &Path, about: &fs::Metadata| match owners {
            Some(((owner, _), (uid, gid))) if owner == about.uid() && owner != uid => {
                lchown(path, Some(uid), Some(gid))
            }
            _ => Ok(()),
        };

        let folder = |name: &Path, is_changed: bool| {
            let from = join(self.from, name);
            let to = join(self.to, name);
            if fs::symlink_metadata(&to).is_ok_and(|there| !there.is_dir()) {
                fs::remove_file(&to)?;
            }
            if copy::make_folder(&to)? || is_changed {
                let about = fs::metadata(&from)?;
                copy::attributes(&from, &to, &about).and_then(|()| suit(&to, &about))?;
            }
            Ok::<_, io::Error>(())
        };

        // The service may have deleted the folders above it.
        name.ancestors()
            .skip(1)
            .collect::<Vec<_>>()
            .into_iter()
            .rev()
            .try_for_each(|above| folder(above, false))?;
        if about.is_dir() {
            // A folder that the service has made already keeps its rights. One that the node has
            // made for a mount does not.
            let is_plain = fs::symlink_metadata(&to)
                .is_ok_and(|there| there.uid() == 0 && there.mode() & 0o7777 == 0o755);
            return folder(name, is_plain || self.last.content(&key(name)).is_some());
        }

        // Copy under a temporary name, so that the service never sees a partial file.
        let unfinished = to.with_file_name(UNFINISHED);
        let _ = fs::remove_file(&unfinished);
        copy::one(&from, &unfinished, &about).and_then(|()| suit(&unfinished, &about))?;

        // If the user has changed only the content, the file keeps the rights that the service has
        // given it.
        let has_same_permissions = self
            .last
            .0
            .get(&key(name))
            .is_some_and(|last| last.permissions == self.new.0[&key(name)].permissions);
        if let Some(there) = fs::symlink_metadata(&to)
            .ok()
            .filter(|there| has_same_permissions && there.is_file() && about.is_file())
        {
            lchown(&unfinished, Some(there.uid()), Some(there.gid()))
                .and_then(|()| fs::set_permissions(&unfinished, there.permissions()))?;
        }

        copy::sync(&unfinished)?;
        if fs::symlink_metadata(&to).is_ok_and(|there| there.is_dir()) {
            fs::remove_dir_all(&to)?;
        }
        fs::rename(unfinished, to)
    }
}

fn content_of(path: &Path, about: &fs::Metadata) -> io::Result<Content> {
    if about.is_symlink() {
        return Ok(Content::Link(key(&fs::read_link(path)?)));
    }
    if !about.is_file() {
        return Ok(if about.is_dir() { Content::Folder } else { Content::Other });
    }
    // A running service could put a pipe in its place, which would block a plain open(2).
    let mut file =
        File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW).open(path)?;
    let mut hash = Context::new(&SHA256);
    let mut piece = [0; 16 << 10];
    loop {
        match file.read(&mut piece)? {
            0 => return Ok(Content::File(hash.finish().as_ref().to_vec().into())),
            length => hash.update(&piece[..length]),
        }
    }
}

/// Returns the path whose [`MARKS`] describe this entry. The top folder needs no mark.
fn mark_holder<'a>(name: &'a ByteVec, entry: &Entry) -> Option<&'a Path> {
    let path = path_of(name);
    path.parent().or((entry.content != Content::Folder).then_some(path))
}

/// A short digest of an entry's own name and its content.
fn mark(name: &ByteVec, content: &Content) -> [u8; 8] {
    codec::fingerprint(
        &[path_of(name).file_name().unwrap_or_default().as_bytes(), &codec::encode(content)]
            .concat(),
    )
    .to_le_bytes()
}

fn key(path: &Path) -> ByteVec {
    path.as_os_str().as_bytes().to_vec().into()
}

fn path_of(name: &ByteVec) -> &Path {
    Path::new(OsStr::from_bytes(name))
}

/// Like `Path::join`, which would add a slash for an empty `name`.
pub(in crate::container) fn join(top: &Path, name: &Path) -> PathBuf {
    if name.as_os_str().is_empty() { top.to_owned() } else { top.join(name) }
}

/// Opens a path inside a volume. Another container may be changing the volume, so the kernel checks
/// that no symbolic link leads outside.
pub(in crate::container) fn open_inside(volume: &Path, below: &Path) -> io::Result<OwnedFd> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    Ok(openat2(
        File::open(volume)?,
        Path::new(".").join(below),
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
        resolve,
    )?)
}

/// Makes a folder inside a volume, and those above it. Each gets the owner of the folder around it.
pub(in crate::container) fn make_folders(volume: &Path, below: &Path) -> io::Result<()> {
    let mut path = volume.to_owned();
    for part in below.components() {
        let around = fs::metadata(&path)?;
        path.push(part);
        if fs::symlink_metadata(&path).is_err() {
            fs::create_dir(&path)
                .and_then(|()| copy::give(&path, None, (around.uid(), around.gid())))?;
        }
        open_inside(volume, path.strip_prefix(volume).unwrap_or(below))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes a folder from words like `a=text`, `a/b=text` and `link>target`.
    pub(super) fn folder(top: &Path, files: &str) {
        let _ = fs::remove_dir_all(top);
        fs::create_dir(top).unwrap();
        for file in files.split_whitespace() {
            let (name, text) = file.split_once(['=', '>']).unwrap();
            fs::create_dir_all(top.join(name).parent().unwrap()).unwrap();
            if file.contains('>') {
                std::os::unix::fs::symlink(text, top.join(name))
            } else {
                fs::write(top.join(name), text)
            }
            .unwrap();
        }
    }

    #[test]
    fn a_restored_single_file_takes_an_edit_unless_the_service_has_written_to_it() {
        for (restored, losses) in [("first", 0), ("own", 1)] {
            let top = tempfile::tempdir().unwrap();
            let [from, to] = ["from", "to"].map(|name| top.path().join(name));
            let listing = |text| {
                fs::write(&from, text).unwrap();
                FileListing::of(&from).unwrap()
            };
            let nothing = FileListing::default();
            let first =
                UploadDelivery { from: &from, to: &to, last: &nothing, new: &listing("first") };
            first.carry_out().unwrap();
            fs::write(&to, restored).unwrap();

            // A backup has the file with its attributes, but not the listing of the last delivery.
            let second = UploadDelivery { new: &listing("second"), ..first };
            let mut last = FileListing::default();
            second.recognize(&mut last).unwrap();

            // Without extended attributes, as on an older tmpfs, the user is always asked.
            let has_marks = lsetxattr(top.path(), MARKS, b"", XattrFlags::empty()).is_ok();
            let lost = UploadDelivery { last: &last, ..second }.losses().unwrap();
            assert_eq!(lost.len(), if has_marks { losses } else { 1 });
        }
    }

    #[test]
    fn an_interrupted_delivery_can_be_undone() {
        let top = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| top.path().join(name));
        let [begun, old] = ["a=2 b=2 new=1", "a=1 b=1 gone=1"].map(|files| {
            folder(&from, files);
            FileListing::of(&from).unwrap()
        });
        folder(&to, "a=2 b=1 new=1");
        let mut last = old.clone();
        UploadDelivery { from: &from, to: &to, last: &old, new: &begun }
            .note_arrived(&mut last)
            .unwrap();
        let back = UploadDelivery { from: &from, to: &to, last: &last, new: &old };
        assert!(back.losses().unwrap().is_empty());
        back.carry_out().unwrap();
        assert_eq!(FileListing::of(&to).unwrap(), old);
    }

    #[test]
    fn edits_arrive_and_what_the_service_wrote_is_named_before_it_is_replaced() {
        let many: String =
            (0..=DELETED_UNASKED_MAX).map(|number| format!("f{number:02}=1 ")).collect();
        let all: String =
            (0..=DELETED_UNASKED_MAX).map(|number| format!("f{number:02} ")).collect();
        let long = "n".repeat(255);
        // Delivered last, in the volume, new; what would be lost, and the volume after the
        // delivery.
        for (last, volume, new, lost, after) in [
            ("a=1 b=1", "a=1 b=own c=own", "a=2 b=1 d/e=2", "", "a=2 b=own c=own d/e=2"),
            ("a=1 b=1", "a=own b=1", "a=2 b=2", "a", "a=2 b=2"),
            ("a=1", "a=2", "a=2", "", "a=2"),
            ("a=1 d/b=1", "", "a=1 d/b=2", "", "d/b=2"),
            ("d/a=1 e/a=1", "d/a=1 d/own=1 e/a=1", "", "", "d/own=1"),
            ("a=1", "a=own", "", "a", ""),
            ("", "a=own b=", "a=1 b=1", "a", "a=1 b=1"),
            ("d/a=1", "d/a=1 d/own=1", "d=1", "d", "d=1"),
            ("d/a=1 e=1", "d/a=1 e=1", "d=1 e/a=1", "", "d=1 e/a=1"),
            ("d/a=1", "d>other other/a=1", "d/a=2", "d/a", "d/a=2 other/a=1"),
            (&many, &many, "keep=", all.trim(), "keep="),
            // A database and its journals are one file, and are replaced together.
            ("db=1", "db=own", "db=1 db-wal=2", "db", "db=1 db-wal=2"),
            ("db=1", "db=1 db-shm=own db-wal=own", "db=2", "db-shm db-wal", "db=2"),
            ("db=1", "db=1 db-journal=own", "a=1", "db-journal", "a=1"),
            ("db=1 db-wal=1", "db=own", "db=1 db-wal=2", "db", "db=1 db-wal=2"),
            ("db=1 db-wal=1", "db=own", "db=1", "", "db=own"),
            ("db=1", "db=1", "db=2 db-wal=2", "", "db=2 db-wal=2"),
            ("db=1 a=1", "db=own db-wal=own a=1", "db=1 b=1", "", "db=own db-wal=own b=1"),
            ("a=1", "a=own", &format!("a=1 {long}=1"), "", &format!("a=own {long}=1")),
        ] {
            let top = tempfile::tempdir().unwrap();
            let [from, to] = ["from", "to"].map(|name| top.path().join(name));
            let listing = |files| {
                folder(&from, files);
                FileListing::of(&from).unwrap()
            };
            let expected = listing(after);
            let before = listing(last);
            let wanted = listing(new);
            folder(&to, volume);
            let delivery = UploadDelivery { from: &from, to: &to, last: &before, new: &wanted };
            let losses: Vec<_> =
                delivery.losses().unwrap().iter().map(|path| path.display().to_string()).collect();
            assert_eq!(losses.join(" "), lost, "{last} | {volume} | {new}");
            let own = FileListing::of(&to).unwrap();
            let kept = top.path().join("kept");
            let mut adjusted = before.clone();
            let replaced =
                delivery.replace_whole_databases(&delivery.losses().unwrap(), &mut adjusted);
            delivery.keep(&replaced.unwrap(), &kept).unwrap();
            let delivery = UploadDelivery { last: &adjusted, ..delivery };
            for _ in 0..2 {
                delivery.carry_out().unwrap();
                for name in &losses {
                    let name = Path::new(name.split('/').next().unwrap());
                    let kept = FileListing::of(&kept.join(name)).unwrap();
                    assert!(kept.is_like(&own.part(name)), "{last} | {volume} | {new}");
                }
                assert_eq!(FileListing::of(&to).unwrap(), expected, "{last} | {volume} | {new}");
            }
        }
    }
}
