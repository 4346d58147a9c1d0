//! Backs up the files in a volume that are replaced or deleted when the user's uploaded files are
//! copied into it (a "delivery"). Each delivery uses a new numbered folder in one of two places,
//! both out of the service's reach:
//! - Files that the user has agreed to overwrite stay until the user deletes them ([`replaced`]).
//! - [`DELETED`] is for files that are merely missing from a new upload. Ordinary deploys produce
//!   these, so only the newest folders are kept.

use super::{
    Content, UNFINISHED, UploadDelivery, copy, join, path_of,
    replaced::{self, next_number, numbered_folders},
};
use disco_model::base::limits::{DELETED_UPLOAD_BYTES_MAX, DELETED_UPLOADS_MAX};
use disco_os::folder::durable;
use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

/// The folder for deleted files, in the volume's metadata folder. The manual names this path.
///
/// Deleted files do not count towards the volume's `size`, and are not backed up, mirrored or
/// moved. Files are compared when a task starts, so for a service with a `schedule`, the user is
/// asked at the first apply after its next run. Without consent, `disco apply` exits with code 1,
/// and the status reports a problem.
const DELETED: &str = "deleted";

impl UploadDelivery<'_> {
    /// Copies what the delivery is about to destroy to `notes`, the volume's metadata folder, which
    /// no container sees: the service's files at `replaced`, and the other files that it deletes.
    /// `below` is the path of the delivery's destination in the volume.
    pub(in crate::container) fn set_aside(
        &self,
        replaced: &[PathBuf],
        notes: &Path,
        below: &Path,
    ) -> io::Result<()> {
        // Find the deleted files first, because a replaced folder is removed.
        let mut deleted = self.deletions()?;
        let is_replaced = BTreeSet::from_iter(replaced.iter().map(PathBuf::as_path));
        deleted.retain(|path| !path.ancestors().any(|ancestor| is_replaced.contains(ancestor)));

        if !replaced.is_empty() {
            replaced::add(notes, None, |folder| {
                DirBuilder::new().mode(0o700).create(folder)?;
                self.copy_entries(replaced, &join(folder, below))
            })?;
            self.remove_folders(replaced)?;
        }
        if !deleted.is_empty() {
            self.copy_deleted(&deleted, &notes.join(DELETED), below)?;
            remove_oldest_deleted(&notes.join(DELETED), DELETED_UPLOAD_BYTES_MAX)?;
        }
        Ok(())
    }

    /// Copies these files to `below` in the next numbered folder in `top`. They cannot be moved,
    /// because the volume is another mount, and may be another file system. The folder gets its
    /// number when it is complete, so that failed attempts do not push out the older folders.
    fn copy_deleted(&self, names: &[PathBuf], top: &Path, below: &Path) -> io::Result<()> {
        let unfinished = top.join(UNFINISHED);
        let _ = fs::remove_dir_all(&unfinished);
        DirBuilder::new().recursive(true).mode(0o700).create(&unfinished)?;
        for name in names {
            let (from, to) = (join(self.to, name), join(&join(&unfinished, below), name));
            fs::create_dir_all(to.parent().unwrap_or(&unfinished))?;
            copy::copy_file_or_link(&from, &to, &fs::symlink_metadata(&from)?)?;
        }
        durable::sync_tree(&unfinished)?;
        fs::rename(unfinished, top.join(next_number(top)?.to_string()))?;
        File::open(top)?.sync_all()
    }

    /// The files and links that the delivery deletes, or replaces with a folder.
    fn deletions(&self) -> io::Result<Vec<PathBuf>> {
        let mut deleted = Vec::new();
        for name in self.paths_changed_by_user() {
            if matches!(self.new.content(name), None | Some(Content::Folder))
                && matches!(
                    self.content_in_volume(path_of(name))?,
                    Some(Content::File(_) | Content::Link(_))
                )
            {
                deleted.push(path_of(name).to_owned());
            }
        }
        Ok(deleted)
    }

    /// Returns the entry of the volume that is lost when a delivery writes to the path `name`. For
    /// `a/b/c`, that is the first of `a`, `a/b` and `a/b/c` that is not a folder, or else `a/b/c`.
    /// If `a` is a symbolic link, for example, the delivery replaces only that link.
    fn entry_to_save<'n>(&self, name: &'n Path) -> &'n Path {
        let is_folder = |path: &Path| {
            fs::symlink_metadata(join(self.to, path)).is_ok_and(|metadata| metadata.is_dir())
        };
        let ancestors = Vec::from_iter(name.ancestors());
        ancestors.into_iter().rev().find(|path| !is_folder(path)).unwrap_or(name)
    }

    /// Copies the volume's entries at `names` into `backup_folder`. The names are relative to
    /// `self.to`, the delivery's destination in the volume.
    pub(super) fn copy_entries(&self, names: &[PathBuf], backup_folder: &Path) -> io::Result<()> {
        for name in names {
            // This is usually `name` itself. But if `name` is `a/b`, and the volume has a file or a
            // symbolic link at `a`, then the delivery replaces `a`, so `a` is saved.
            let entry = self.entry_to_save(name);
            let (original, backup) = (join(self.to, entry), join(backup_folder, entry));
            let Ok(metadata) = fs::symlink_metadata(&original) else { continue };
            if metadata.is_dir() {
                fs::create_dir_all(&backup)?;
                copy::folder(&original, &backup)?;
                continue;
            }
            // A pipe or a socket has no content to save.
            let has_content = metadata.is_file() || metadata.is_symlink();
            if has_content && fs::symlink_metadata(&backup).is_err() {
                fs::create_dir_all(backup.parent().unwrap_or(backup_folder))?;
                copy::copy_file_or_link(&original, &backup, &metadata)?;
            }
        }
        Ok(())
    }

    /// Removes the folders among the volume's entries at `names`, once they are saved. Files stay in
    /// place, because their replacements may inherit their permissions.
    pub(super) fn remove_folders(&self, names: &[PathBuf]) -> io::Result<()> {
        for name in names {
            let entry = join(self.to, self.entry_to_save(name));
            if fs::symlink_metadata(&entry).is_ok_and(|metadata| metadata.is_dir()) {
                fs::remove_dir_all(entry)?;
            }
        }
        Ok(())
    }
}

/// Removes the oldest numbered folders in `top` until at most [`DELETED_UPLOADS_MAX`] folders with
/// at most `bytes_max` bytes in total are left. The newest folder always stays.
fn remove_oldest_deleted(top: &Path, bytes_max: u64) -> io::Result<()> {
    let mut bytes = 0;
    for (age, folder) in numbered_folders(top)?.values().rev().enumerate() {
        if !fs::symlink_metadata(folder)?.is_dir() {
            continue;
        }
        bytes += size_of_folder(folder)?;
        let is_newest = age == 0;
        let exceeds_limits = age >= DELETED_UPLOADS_MAX || bytes > bytes_max;
        if exceeds_limits && !is_newest {
            fs::remove_dir_all(folder)?;
        }
    }
    Ok(())
}

fn size_of_folder(top: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    let mut folders = vec![top.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            if metadata.is_dir() { folders.push(entry.path()) } else { bytes += metadata.len() }
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::{
        super::{FileListing, tests::folder},
        *,
    };
    use disco_model::volumes::local_part::REPLACED;

    #[test]
    fn deleted_files_are_kept_outside_the_volume_within_a_bound_and_replaced_files_stay() {
        let top = tempfile::tempdir().unwrap();
        let [from, to, notes] = ["from", "to", "notes"].map(|name| top.path().join(name));
        let deleted = notes.join(DELETED);
        let listing = |files: &str| {
            folder(&from, files);
            FileListing::of(&from).unwrap()
        };
        let deliver = |last: &str, new: &str| {
            let delivery =
                UploadDelivery { from: &from, to: &to, last: &listing(last), new: &listing(new) };
            delivery.set_aside(&delivery.conflicts().unwrap(), &notes, Path::new("")).unwrap();
            delivery.apply().unwrap();
        };
        let has = |top: &Path, files: &str| {
            FileListing::of(top).unwrap().has_same_content(&listing(files))
        };

        // Edits and new files need no copy.
        folder(&to, "a=1 d/b=1 kind=1 own=own");
        deliver("a=1 d/b=1 kind=1 own=1", "a=2 d/b=1 kind=1 own=1 f0=1");
        assert!(!notes.join(REPLACED).exists() && !deleted.exists());

        // An interrupted attempt has left a part of a file.
        fs::create_dir_all(&deleted).unwrap();
        folder(&deleted.join(UNFINISHED), "a=");
        deliver("a=2 d/b=1 kind=1 own=1 f0=1", "kind/c=1 f0=1");
        assert!(has(&to, "kind/c=1 f0=1"));
        assert!(has(&notes.join(REPLACED), "1/own=own"));
        assert!(has(&deleted, "1/a=2 1/d/b=1 1/kind=1"));

        for number in 0..DELETED_UPLOADS_MAX {
            deliver(&format!("f{number}=1"), &format!("f{}=1", number + 1));
        }
        let numbers = || Vec::from_iter(numbered_folders(&deleted).unwrap().into_keys());
        let newest = DELETED_UPLOADS_MAX as u64 + 1;
        assert_eq!(numbers(), Vec::from_iter(2..=newest));

        for (bytes_max, oldest) in [(2, newest - 1), (0, newest)] {
            remove_oldest_deleted(&deleted, bytes_max).unwrap();
            assert_eq!(numbers(), Vec::from_iter(oldest..=newest));
        }
        assert!(notes.join(REPLACED).join("1/own").exists());
    }
}
