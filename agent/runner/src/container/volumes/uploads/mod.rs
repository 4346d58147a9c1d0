//! Copies the files that a user has uploaded into a volume in which a service also writes to them.
//! One such update is called a delivery.
//!
//! Like a three-way merge, it compares the previous upload (`last`), the new upload (`new`) and the
//! volume. A file that the user has not changed is left alone. If the service's own changes would
//! be lost, nothing is copied until the user agrees, because a partial update can ruin a database.

pub(crate) mod replaced;
mod restart;
mod set_aside;
mod sqlite;

pub(in crate::container) use restart::RestartPlan;

use super::copy;
use disco_model::base::codec;
use disco_os::{
    archive::CONTENT_DIGEST,
    folder::durable::{self, Batch},
};
use minicbor::{Decode, Encode, bytes::ByteVec};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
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
const DELETIONS_WITHOUT_CONSENT_MAX: usize = 10;
/// The name of a new file begins with this until the file is complete and on the disk.
const UNFINISHED: &str = ".disco-new";
/// The extended attribute of a folder that has a [`short_digest`] for each entry that was delivered
/// into it. ext4 has room for about 450. A file that is delivered alone carries its own mark.
const DIGESTS_XATTR: &str = "user.disco.marks";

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
    /// Returns each entry with its relative path.
    fn entries(&self) -> impl Iterator<Item = (&ByteVec, &Entry)> {
        self.0.iter()
    }
    /// Lists `top` and everything in it, with the permissions and a digest of each entry. Symbolic
    /// links are not followed.
    pub(in crate::container) fn of(top: &Path) -> io::Result<FileListing> {
        FileListing::with_contents(top, content_of)
    }

    /// Like [`FileListing::of`], for files in a layer, which never change. So it takes the digests
    /// that were noted when they were unpacked.
    pub(in crate::container) fn of_layer(top: &Path) -> io::Result<FileListing> {
        FileListing::with_contents(top, |path, metadata| {
            let mut digest = [0; SHA256_OUTPUT_LEN];
            match lgetxattr(path, CONTENT_DIGEST, &mut digest[..]) {
                Ok(SHA256_OUTPUT_LEN) => Ok(Content::File(digest.to_vec().into())),
                _ => content_of(path, metadata),
            }
        })
    }

    fn with_contents(
        top: &Path,
        content_of: fn(&Path, &fs::Metadata) -> io::Result<Content>,
    ) -> io::Result<FileListing> {
        let mut entries = Vec::new();
        let mut pending = vec![PathBuf::new()];
        while let Some(name) = pending.pop() {
            let path = join(top, &name);
            let metadata = fs::symlink_metadata(&path)?;
            if metadata.is_dir() {
                fs::read_dir(&path)?.try_for_each(|entry| {
                    entry.map(|entry| pending.push(name.join(entry.file_name())))
                })?;
            }
            let entry = Entry {
                content: content_of(&path, &metadata)?,
                permissions: (metadata.uid(), metadata.gid(), metadata.mode()),
            };
            entries.push((listing_key(&name), entry));
        }
        Ok(FileListing(BTreeMap::from_iter(entries)))
    }

    fn content(&self, name: &ByteVec) -> Option<&Content> {
        self.0.get(name).map(|entry| &entry.content)
    }

    /// Whether both have the same content, whatever its rights are.
    pub(in crate::container) fn has_same_content(&self, other: &FileListing) -> bool {
        self.0.len() == other.0.len()
            && self.0.keys().all(|name| self.content(name) == other.content(name))
    }

    /// The listing of a file or folder inside this one.
    pub(in crate::container) fn subtree(&self, below: &Path) -> FileListing {
        let inside = |(name, entry): (&ByteVec, &Entry)| {
            Some((listing_key(path_of(name).strip_prefix(below).ok()?), entry.clone()))
        };
        FileListing(self.0.iter().filter_map(inside).collect())
    }

    /// Puts the entries of `part` at `below`, in place of those with the same paths.
    pub(in crate::container) fn add(&mut self, below: &Path, part: FileListing) {
        self.0.extend(
            part.0
                .into_iter()
                .map(|(name, entry)| (listing_key(&join(below, path_of(&name))), entry)),
        );
    }

    /// Removes the entries at and inside `below`.
    pub(in crate::container) fn remove(&mut self, below: &Path) {
        self.0.retain(|name, _| !path_of(name).starts_with(below));
    }

    /// The owner and group of the file or folder itself.
    fn owner(&self) -> Option<(u32, u32)> {
        self.0
            .get(&listing_key(Path::new("")))
            .map(|entry| (entry.permissions.0, entry.permissions.1))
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
    fn paths_changed_by_user(&self) -> BTreeSet<&ByteVec> {
        // Both listings are sorted, so walk through them side by side.
        let mut last = self.last.entries().peekable();
        let mut changed = BTreeSet::new();
        for (name, entry) in self.new.entries() {
            while let Some((deleted, _)) = last.next_if(|(other, _)| *other < name) {
                changed.insert(deleted);
            }
            let before = last.next_if(|(other, _)| *other == name);
            if before.is_none_or(|(_, before)| before.content != entry.content) {
                changed.insert(name);
            }
        }
        changed.extend(last.map(|(deleted, _)| deleted));
        changed
    }

    /// Rebuilds `last`, the listing of the previous upload, when no saved listing exists, as after
    /// a restore. Each folder in the volume has an extended attribute with short digests of the
    /// entries that were delivered into it, and these show what the previous upload contained.
    pub(crate) fn rebuild_last_listing(&self, last: &mut FileListing) -> io::Result<()> {
        const DIGEST_BYTES: usize = 8;
        for (name, entry) in self.new.entries() {
            // `holder` is the path that has the entry's digest, relative to the destination
            // `self.to`. That is the entry's parent folder, or the file itself if the whole upload
            // is a single file. The upload's top folder has no digest.
            let Some(holder) = digest_holder(name, entry) else { continue };
            let mut digests = [0; 4096];
            let Ok(length) = lgetxattr(join(self.to, holder), DIGESTS_XATTR, &mut digests[..])
            else {
                continue;
            };
            let was_delivered = |content: &Content| {
                digests[..length]
                    .chunks(DIGEST_BYTES)
                    .any(|digest| digest == short_digest(name, content))
            };
            let delivered_content = if was_delivered(&entry.content) {
                // The user has not changed the entry.
                Some(entry.content.clone())
            } else {
                // The user has changed or added the entry since the last delivery. Use the volume's
                // version instead, if its digest shows that it is the delivered one.
                self.content_in_volume(path_of(name))?.filter(was_delivered)
            };
            if let Some(content) = delivered_content {
                last.0.insert(name.clone(), Entry { content, permissions: entry.permissions });
            }
        }
        Ok(())
    }

    /// Records in `last` the changes that this interrupted delivery has completed, so that they are
    /// not mistaken for changes made by the service. Deletes the files that it has left unfinished.
    pub(crate) fn record_completed_changes(&self, last: &mut FileListing) -> io::Result<()> {
        for name in self.new.0.keys() {
            let _ = fs::remove_file(unfinished_path(&join(self.to, path_of(name))));
        }
        for name in self.paths_changed_by_user() {
            if self.content_in_volume(path_of(name))?.as_ref() == self.new.content(name) {
                last.0.remove(name);
                last.0.extend(self.new.0.get(name).map(|entry| (name.clone(), entry.clone())));
            }
        }
        Ok(())
    }

    /// Returns the paths at which delivering the new upload needs the user's consent. These are
    /// mainly the paths that the user has changed and where the service has also written something.
    pub(in crate::container) fn conflicts(&self) -> io::Result<Vec<PathBuf>> {
        let mut conflicts = Vec::new();
        let mut deleted = Vec::new();
        // A first delivery usually finds an empty folder, in which nothing can be lost.
        let top = Path::new("");
        if self.new.content(&listing_key(top)) == Some(&Content::Folder)
            && self.content_in_volume(top)? == Some(Content::Folder)
            && fs::read_dir(self.to)?.next().is_none()
        {
            return Ok(conflicts);
        }

        for name in self.paths_changed_by_user() {
            let path = path_of(name);
            let last = self.last.content(name);
            let new = self.new.content(name);
            let current = self.content_in_volume(path)?;
            let current = current.as_ref();
            // Nothing can be lost if the volume already has the new version, or nothing at all.
            if current == new || current.is_none() {
                continue;
            }
            let is_folder = current == Some(&Content::Folder);
            // A deleted folder stays as long as the service has files in it.
            if is_folder && new.is_none() {
                continue;
            }

            if is_folder && self.has_other_files(path)? {
                conflicts.push(path.to_owned());
            } else if current == last {
                // The service has not touched the entry since the last delivery.
                if new.is_none() {
                    deleted.push(path.to_owned());
                }
            } else if last.is_some() || !self.is_mount_point(path) {
                // The service has written the entry. It is not just an empty mount point.
                conflicts.push(path.to_owned());
            }
        }

        // Also ask before deleting many files and more than half of all, because they may just be
        // missing from a checkout.
        let file_count =
            self.last.0.values().filter(|entry| entry.content != Content::Folder).count();
        if deleted.len() > DELETIONS_WITHOUT_CONSENT_MAX.max(file_count / 2) {
            conflicts.append(&mut deleted);
        }
        conflicts.extend(self.database_conflicts()?);
        conflicts.sort();
        conflicts.dedup();
        Ok(conflicts)
    }

    /// Returns what the volume currently has at the relative path `name`, or `None` if nothing is
    /// there. Follows no symbolic links. If the service has replaced a delivered parent folder with
    /// a link or a file, returns `Content::Other`.
    fn content_in_volume(&self, name: &Path) -> io::Result<Option<Content>> {
        let mut path = self.to.to_owned();
        let mut parts = name.components();
        loop {
            let metadata = match fs::symlink_metadata(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                metadata => metadata?,
            };
            let Some(part) = parts.next() else { return content_of(&path, &metadata).map(Some) };
            if !metadata.is_dir() {
                // A parent of `name` is not a folder: for example, `a` is a file and `name` is
                // `a/b`. Look that parent up in the list of the files that were delivered last.
                let parent = listing_key(path.strip_prefix(self.to).unwrap_or(name));
                let was_delivered_as_folder = self.last.content(&parent) == Some(&Content::Folder);
                // If it was a folder, the service has replaced it. Otherwise `a/b` is simply new,
                // and any conflict is found when `a` itself is compared.
                return Ok(if was_delivered_as_folder { Some(Content::Other) } else { None });
            }
            path.push(part);
        }
    }

    /// Returns whether this `folder` in the volume has any entry that the last delivery did not
    /// bring.
    fn has_other_files(&self, folder: &Path) -> io::Result<bool> {
        let current = FileListing::of(&join(self.to, folder))?;
        Ok(current
            .0
            .keys()
            .any(|name| !self.last.0.contains_key(&listing_key(&join(folder, path_of(name))))))
    }

    /// Returns whether the volume has an empty file at `name`. The node creates such a file as the
    /// mount point for a file that is mounted inside a volume, so it is not data of the service.
    fn is_mount_point(&self, name: &Path) -> bool {
        fs::symlink_metadata(join(self.to, name))
            .is_ok_and(|metadata| metadata.is_file() && metadata.len() == 0)
    }

    /// Applies the differences between the last and the new upload to the volume, even where that
    /// destroys changes of the service. It can be repeated after an interruption.
    pub(in crate::container) fn apply(&self) -> io::Result<()> {
        let changed = self.paths_changed_by_user();
        self.delete_removed_entries(&changed)?;
        let folders_to_sync = self.copy_changed_entries(&changed)?;
        // Creating entries has changed the modification times of new folders, so set them again.
        for (name, entry) in &self.new.0 {
            if entry.content == Content::Folder && changed.contains(name) {
                let folder = File::open(join(self.to, path_of(name)))?;
                folder.set_modified(fs::metadata(join(self.from, path_of(name)))?.modified()?)?;
            }
        }
        self.store_digests();
        durable::sync_folders(folders_to_sync)
    }

    /// Deletes those of the `changed` paths from the volume that the new upload no longer has.
    fn delete_removed_entries(&self, changed: &BTreeSet<&ByteVec>) -> io::Result<()> {
        // In reverse order, each folder comes after its content.
        for name in changed.iter().rev() {
            if self.new.content(name).is_some() {
                continue;
            }
            let path = path_of(name);
            match self.content_in_volume(path)? {
                None | Some(Content::Other) => {}
                // Ignore an error: the folder stays if the service still has files in it.
                Some(Content::Folder) => _ = fs::remove_dir(join(self.to, path)),
                Some(_) => fs::remove_file(join(self.to, path))?,
            }
        }
        Ok(())
    }

    /// Copies the entries of the new upload whose content has `changed`, or whose permissions have.
    /// Returns the volume's folders that were modified.
    fn copy_changed_entries(&self, changed: &BTreeSet<&ByteVec>) -> io::Result<BTreeSet<PathBuf>> {
        let owner_change = self.owner_change();
        let mut modified_folders = BTreeSet::new();
        let mut batch = Batch::new(move_into_place);
        for (name, entry) in self.new.entries() {
            if changed.contains(name) || self.needs_new_permissions(name, entry)? {
                let path = path_of(name);
                let parent = join(self.to, path).parent().map(Path::to_owned);
                let is_first_in_folder = parent.is_none_or(|it| modified_folders.insert(it));
                if is_first_in_folder {
                    self.ensure_parents(path, owner_change)?;
                }
                self.copy_entry(path, owner_change, &mut batch)?;
            }
        }
        batch.commit()?;
        Ok(modified_folders)
    }

    /// Decides how the owners of the uploaded files are translated for the volume.
    ///
    /// Suppose that the upload's top folder belongs to uid 1000, and its copy in the volume to the
    /// service's uid 33. Then all of uid 1000's files go to uid 33. But if the user has changed the
    /// upload's owner since the last delivery, this returns `None`, which keeps the owners.
    fn owner_change(&self) -> Option<OwnerChange> {
        let upload_owner = self.new.owner()?;
        if self.last.owner() != Some(upload_owner) {
            return None;
        }
        let destination = fs::symlink_metadata(self.to).ok()?;
        Some((upload_owner, (destination.uid(), destination.gid())))
    }

    /// Returns whether the uploaded `entry` at `name` must be copied only for its new permissions.
    /// It must not if the service has edited the volume's copy, because the edits would be lost.
    fn needs_new_permissions(&self, name: &ByteVec, entry: &Entry) -> io::Result<bool> {
        let Some(last) = self.last.0.get(name) else { return Ok(false) };
        if last.permissions == entry.permissions {
            return Ok(false);
        }
        Ok(self.content_in_volume(path_of(name))?.as_ref() == Some(&entry.content))
    }

    /// Stores short digests of the delivered entries in an extended attribute of each folder. They
    /// show what was delivered even after the volume has been moved or restored.
    fn store_digests(&self) {
        let mut digests_by_path: BTreeMap<&Path, Vec<u8>> = BTreeMap::new();
        for (name, entry) in self.new.entries() {
            // An entry's digest is stored on its parent folder. If the whole upload is a single
            // file, the digest is stored on that file.
            if let Some(holder) = digest_holder(name, entry) {
                digests_by_path
                    .entry(holder)
                    .or_default()
                    .extend(short_digest(name, &entry.content));
            }
        }
        for (path, digests) in digests_by_path {
            // If writing fails, remove the old digests. Otherwise a file that matches one of them
            // could later pass as unedited, and be overwritten. Missing digests are safe: after a
            // restore, the user must then confirm more overwrites.
            let path = join(self.to, path);
            if lsetxattr(&path, DIGESTS_XATTR, &digests, XattrFlags::empty()).is_err() {
                let _ = lremovexattr(&path, DIGESTS_XATTR);
            }
        }
    }

    /// Creates the folders above the entry `name`, which the service may have deleted.
    fn ensure_parents(&self, name: &Path, owners: Option<OwnerChange>) -> io::Result<()> {
        let parents: Vec<&Path> = name.ancestors().skip(1).collect();
        let mut outermost_first = parents.into_iter().rev();
        outermost_first.try_for_each(|it| self.ensure_folder(it, ExistingFolder::Keep, owners))
    }

    /// Copies the entry `name` of the upload into the volume, replacing what is there. For a
    /// folder, only the folder itself is created. If `owners` is `(a, b)`, an entry that was
    /// uploaded with the owner `a` gets the owner `b`. A file or link waits in `batch`.
    fn copy_entry(
        &self,
        name: &Path,
        owners: Option<OwnerChange>,
        batch: &mut Batch,
    ) -> io::Result<()> {
        let metadata = fs::symlink_metadata(join(self.from, name))?;
        if !metadata.is_dir() {
            return self.replace_file(name, &metadata, owners, batch);
        }

        // If the folder exists already, decide whether it gets the upload's permissions. It does if
        // it came from the previous upload, or if the node has created it as a mount point (owner
        // root, mode 755). Any other folder was created by the service, and stays as it is.
        let is_made_by_node = fs::symlink_metadata(join(self.to, name))
            .is_ok_and(|existing| existing.uid() == 0 && existing.mode() & 0o7777 == 0o755);
        let is_in_previous_upload = self.last.content(&listing_key(name)).is_some();
        let existing = match is_made_by_node || is_in_previous_upload {
            true => ExistingFolder::ResetAttributes,
            false => ExistingFolder::Keep,
        };
        self.ensure_folder(name, existing, owners)
    }

    /// Makes sure that the volume has a folder at `name`, deleting any file or link there. A new
    /// folder gets the attributes of the uploaded folder. If `owners` is `(a, b)`, a folder that
    /// was uploaded with the owner `a` gets the owner `b`.
    fn ensure_folder(
        &self,
        name: &Path,
        existing: ExistingFolder,
        owners: Option<OwnerChange>,
    ) -> io::Result<()> {
        let from = join(self.from, name);
        let to = join(self.to, name);
        if fs::symlink_metadata(&to).is_ok_and(|existing| !existing.is_dir()) {
            fs::remove_file(&to)?;
        }
        let is_new = copy::make_folder(&to)?;
        if is_new || existing == ExistingFolder::ResetAttributes {
            let metadata = fs::metadata(&from)?;
            copy::attributes(&from, &to, &metadata)?;
            change_owner(&to, &metadata, owners)?;
        }
        Ok(())
    }

    /// Copies the uploaded file or link `name`, which has this `metadata`, into the volume. It
    /// replaces whatever is at that path when `batch` is committed. If `owners` is `(a, b)`, a file
    /// that was uploaded with the owner `a` gets the owner `b`.
    fn replace_file(
        &self,
        name: &Path,
        metadata: &fs::Metadata,
        owners: Option<OwnerChange>,
        batch: &mut Batch,
    ) -> io::Result<()> {
        batch.make_room(metadata.len())?;
        let to = join(self.to, name);
        // Copy under a temporary name, so that the service never sees a partial file.
        let unfinished = unfinished_path(&to);
        let _ = fs::remove_file(&unfinished);
        copy::copy_file_or_link(&join(self.from, name), &unfinished, metadata)?;
        change_owner(&unfinished, metadata, owners)?;

        // Look the file up in the lists of the previous and the new upload. If its permissions are
        // the same in both, the user has changed only the content. The file then keeps the owner
        // and mode that it has in the volume, which the service may have set.
        let last_entry = self.last.0.get(&listing_key(name));
        let has_same_permissions = last_entry
            .is_some_and(|last| last.permissions == self.new.0[&listing_key(name)].permissions);
        if let Ok(existing) = fs::symlink_metadata(&to)
            && has_same_permissions
            && existing.is_file()
            && metadata.is_file()
        {
            lchown(&unfinished, Some(existing.uid()), Some(existing.gid()))?;
            fs::set_permissions(&unfinished, existing.permissions())?;
        }
        let file = metadata.is_file().then(|| File::open(&unfinished)).transpose()?;
        batch.add(unfinished, to, file)
    }
}

/// Returns the temporary path of the file that is to replace `path`. It is always the same, so that
/// the next delivery finds what an interrupted one has left.
fn unfinished_path(path: &Path) -> PathBuf {
    let name = codec::fingerprint(path.file_name().unwrap_or_default().as_bytes());
    path.with_file_name(format!("{UNFINISHED}.{name:016x}"))
}

/// Renames the file `unfinished` to `path`, and deletes a folder that is in its way.
fn move_into_place(unfinished: &Path, path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|existing| existing.is_dir()) {
        fs::remove_dir_all(path)?;
    }
    fs::rename(unfinished, path)
}

/// What a delivery does with a folder that the volume already has.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExistingFolder {
    Keep,
    /// Give it the attributes of the uploaded folder.
    ResetAttributes,
}

/// Two pairs of uid and gid. Entries that belong to the first user are given to the second.
type OwnerChange = ((u32, u32), (u32, u32));

/// Applies `owners` to the copy at `path`, whose original has this `metadata`.
fn change_owner(
    path: &Path,
    metadata: &fs::Metadata,
    owners: Option<OwnerChange>,
) -> io::Result<()> {
    match owners {
        Some(((old_uid, _), (uid, gid))) if old_uid == metadata.uid() && old_uid != uid => {
            lchown(path, Some(uid), Some(gid))
        }
        _ => Ok(()),
    }
}

/// Describes the entry at `path` for comparisons: a file by its SHA-256, a symbolic link by its
/// target, and anything else by its type.
fn content_of(path: &Path, metadata: &fs::Metadata) -> io::Result<Content> {
    if metadata.is_symlink() {
        let target_bytes = listing_key(&fs::read_link(path)?);
        return Ok(Content::Link(target_bytes));
    }
    if !metadata.is_file() {
        return Ok(if metadata.is_dir() { Content::Folder } else { Content::Other });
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

/// Returns the path whose [`DIGESTS_XATTR`] describe this entry. The top folder needs no mark.
fn digest_holder<'a>(name: &'a ByteVec, entry: &Entry) -> Option<&'a Path> {
    let path = path_of(name);
    path.parent().or((entry.content != Content::Folder).then_some(path))
}

/// A short digest of an entry's own name and its content.
fn short_digest(name: &ByteVec, content: &Content) -> [u8; 8] {
    codec::fingerprint(
        &[path_of(name).file_name().unwrap_or_default().as_bytes(), &codec::encode(content)]
            .concat(),
    )
    .to_le_bytes()
}

/// Returns the bytes of `path`, which is how a listing stores paths.
fn listing_key(path: &Path) -> ByteVec {
    path.as_os_str().as_bytes().to_vec().into()
}

fn path_of(name: &ByteVec) -> &Path {
    Path::new(OsStr::from_bytes(name))
}

/// Like `Path::join`, but adds no trailing slash if `name` is empty.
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

/// Creates the folder `below` inside `volume`, and its missing parents. Each new folder gets the
/// owner of its parent. Fails if a symbolic link on the way leads out of the volume.
pub(in crate::container) fn make_folders(volume: &Path, below: &Path) -> io::Result<()> {
    let mut path = volume.to_owned();
    for part in below.components() {
        let parent = fs::metadata(&path)?;
        path.push(part);
        if fs::symlink_metadata(&path).is_err() {
            fs::create_dir(&path).and_then(|()| {
                copy::chown_recursively(&path, None, (parent.uid(), parent.gid()))
            })?;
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
            first.apply().unwrap();
            fs::write(&to, restored).unwrap();

            // A backup has the file with its attributes, but not the listing of the last delivery.
            let second = UploadDelivery { new: &listing("second"), ..first };
            let mut last = FileListing::default();
            second.rebuild_last_listing(&mut last).unwrap();

            // Without extended attributes, as on an older tmpfs, the user is always asked.
            let has_marks = lsetxattr(top.path(), DIGESTS_XATTR, b"", XattrFlags::empty()).is_ok();
            let lost = UploadDelivery { last: &last, ..second }.conflicts().unwrap();
            assert_eq!(lost.len(), if has_marks { losses } else { 1 });
        }
    }

    #[test]
    fn a_noted_digest_counts_in_a_layer_but_not_in_a_volume() {
        let top = tempfile::tempdir().unwrap();
        let [files, edited] = ["files", "edited"].map(|name| top.path().join(name));
        folder(&files, "noted=1 d/plain=1 link>noted");
        folder(&edited, "noted=2 d/plain=1 link>noted");
        let honest = FileListing::of(&files).unwrap();
        assert_eq!(FileListing::of_layer(&files).unwrap(), honest);

        // An older tmpfs has no extended attributes.
        let digest = ring::digest::digest(&SHA256, b"2");
        let noted =
            lsetxattr(files.join("noted"), CONTENT_DIGEST, digest.as_ref(), XattrFlags::empty());
        let expected = FileListing::of(if noted.is_ok() { &edited } else { &files }).unwrap();
        assert_eq!(FileListing::of_layer(&files).unwrap(), expected);
        assert_eq!(FileListing::of(&files).unwrap(), honest);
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
        fs::write(unfinished_path(&to.join("b")), "2").unwrap();
        let mut last = old.clone();
        UploadDelivery { from: &from, to: &to, last: &old, new: &begun }
            .record_completed_changes(&mut last)
            .unwrap();
        let back = UploadDelivery { from: &from, to: &to, last: &last, new: &old };
        assert!(back.conflicts().unwrap().is_empty());
        back.apply().unwrap();
        assert_eq!(FileListing::of(&to).unwrap(), old);
    }

    #[test]
    fn edits_arrive_and_what_the_service_wrote_is_named_before_it_is_replaced() {
        let many: String =
            (0..=DELETIONS_WITHOUT_CONSENT_MAX).map(|number| format!("f{number:02}=1 ")).collect();
        let all: String =
            (0..=DELETIONS_WITHOUT_CONSENT_MAX).map(|number| format!("f{number:02} ")).collect();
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
            let losses: Vec<_> = delivery
                .conflicts()
                .unwrap()
                .iter()
                .map(|path| path.display().to_string())
                .collect();
            assert_eq!(losses.join(" "), lost, "{last} | {volume} | {new}");
            let own = FileListing::of(&to).unwrap();
            let kept = top.path().join("kept");
            let mut adjusted = before.clone();
            let replaced =
                delivery.replace_whole_databases(&delivery.conflicts().unwrap(), &mut adjusted);
            let replaced = replaced.unwrap();
            delivery.copy_entries(&replaced, &kept).unwrap();
            delivery.remove_folders(&replaced).unwrap();
            let delivery = UploadDelivery { last: &adjusted, ..delivery };
            for _ in 0..2 {
                delivery.apply().unwrap();
                for name in &losses {
                    let name = Path::new(name.split('/').next().unwrap());
                    let kept = FileListing::of(&kept.join(name)).unwrap();
                    assert!(kept.has_same_content(&own.subtree(name)), "{last} | {volume} | {new}");
                }
                assert_eq!(FileListing::of(&to).unwrap(), expected, "{last} | {volume} | {new}");
            }
        }
    }
}
