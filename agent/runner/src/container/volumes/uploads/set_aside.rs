//! Keeps the files that a delivery replaces or deletes, in [`REPLACED`] at the top of the volume.
//!
//! Files that a service has written go into the folders `1`, `2` and so on, which stay until the
//! user deletes them. Other deleted files go into `deleted-1`, `deleted-2` and so on. Nobody is
//! asked about those, and ordinary deploys produce them, so only the newest are kept.

use super::{Content, UploadDelivery, join, make_folders, path_of};
use disco_model::{
    base::limits::{DELETED_UPLOAD_BYTES_MAX, DELETED_UPLOADS_MAX},
    volumes::local_part::REPLACED,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

const DELETED_PREFIX: &str = "deleted-";

impl UploadDelivery<'_> {
    /// Keeps the service's files at `replaced`, and the other files that the delivery will delete.
    /// The destination of the delivery is at `below` in `volume`.
    pub(in crate::container) fn set_aside(
        &self,
        replaced: &[PathBuf],
        volume: &Path,
        below: &Path,
    ) -> io::Result<()> {
        // Find the deleted files first, because keeping a folder moves it.
        let mut deleted = self.deletions()?;
        let is_replaced = BTreeSet::from_iter(replaced.iter().map(PathBuf::as_path));
        deleted.retain(|path| !path.ancestors().any(|above| is_replaced.contains(above)));

        if !replaced.is_empty() {
            self.keep(replaced, &join(&make_next_folder(volume, "")?, below))?;
        }
        if !deleted.is_empty() {
            self.keep(&deleted, &join(&make_next_folder(volume, DELETED_PREFIX)?, below))?;
            remove_oldest_deleted(volume, DELETED_UPLOAD_BYTES_MAX)?;
        }
        Ok(())
    }

    /// The files and links that the delivery deletes, or replaces with a folder.
    fn deletions(&self) -> io::Result<Vec<PathBuf>> {
        let mut deleted = Vec::new();
        for name in self.changed() {
            if matches!(self.new.content(name), None | Some(Content::Folder))
                && matches!(self.now(path_of(name))?, Some(Content::File(_) | Content::Link(_)))
            {
                deleted.push(path_of(name).to_owned());
            }
        }
        Ok(deleted)
    }

    /// Gives the folder `kept`, on the same file system, what the volume has at these paths.
    pub(super) fn keep(&self, names: &[PathBuf], kept: &Path) -> io::Result<()> {
        let mut folders = BTreeSet::new();
        for name in names {
            // What lies behind a link stays, so only the link is lost.
            let mut names = Vec::from_iter(name.ancestors());
            names.reverse();
            let is_folder = |name: &Path| {
                fs::symlink_metadata(join(self.to, name)).is_ok_and(|about| about.is_dir())
            };
            let name = names.into_iter().find(|name| !is_folder(name)).unwrap_or(name);
            let (from, to) = (join(self.to, name), join(kept, name));
            let Ok(about) = fs::symlink_metadata(&from) else { continue };
            if fs::symlink_metadata(&to).is_ok() {
                continue;
            }
            let folder = to.parent().unwrap_or(kept);
            fs::create_dir_all(folder)?;
            // The delivery never writes into a file, and takes the rights from the one in its place.
            if about.is_dir() { fs::rename(from, &to) } else { fs::hard_link(from, &to) }?;
            folders.insert(folder.to_owned());
        }
        folders.iter().try_for_each(|folder| File::open(folder)?.sync_all())
    }
}

/// Returns the entries of [`REPLACED`] whose names are `prefix` and a number, by that number.
fn numbered_folders(volume: &Path, prefix: &str) -> io::Result<BTreeMap<u64, PathBuf>> {
    let mut folders = BTreeMap::new();
    for entry in fs::read_dir(volume.join(REPLACED))? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(prefix)?.parse::<u32>().ok());
        folders.extend(number.map(|number| (u64::from(number), entry.path())));
    }
    Ok(folders)
}

/// Makes the next of the numbered folders in [`REPLACED`]. Only the volume's owner may look into
/// it, because its files leave the folders that have protected them.
fn make_next_folder(volume: &Path, prefix: &str) -> io::Result<PathBuf> {
    make_folders(volume, Path::new(REPLACED))?;
    let newest = numbered_folders(volume, prefix)?.into_keys().next_back().unwrap_or(0);
    let below = Path::new(REPLACED).join(format!("{prefix}{}", newest + 1));
    make_folders(volume, &below)?;
    let folder = volume.join(below);
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o700))?;
    Ok(folder)
}

/// Removes the oldest folders of deleted files until the rest are within [`DELETED_UPLOADS_MAX`]
/// and `bytes_max`. The newest folder always stays.
fn remove_oldest_deleted(volume: &Path, bytes_max: u64) -> io::Result<()> {
    let mut bytes = 0;
    for (age, folder) in numbered_folders(volume, DELETED_PREFIX)?.values().rev().enumerate() {
        if !fs::symlink_metadata(folder)?.is_dir() {
            continue;
        }
        bytes += size_of_folder(folder)?;
        if age > 0 && (age >= DELETED_UPLOADS_MAX || bytes > bytes_max) {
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
            let about = entry.metadata()?;
            if about.is_dir() { folders.push(entry.path()) } else { bytes += about.len() }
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

    #[test]
    fn deleted_files_are_kept_within_a_bound_and_replaced_files_stay() {
        let top = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| top.path().join(name));
        let listing = |files: &str| {
            folder(&from, files);
            FileListing::of(&from).unwrap()
        };
        let deliver = |last: &str, new: &str| {
            let delivery =
                UploadDelivery { from: &from, to: &to, last: &listing(last), new: &listing(new) };
            delivery.set_aside(&delivery.losses().unwrap(), &to, Path::new("")).unwrap();
            delivery.carry_out().unwrap();
        };
        let kept = || FileListing::of(&to.join(REPLACED)).unwrap();

        // Edits and new files need no copy.
        folder(&to, "a=1 d/b=1 kind=1 own=own");
        deliver("a=1 d/b=1 kind=1 own=1", "a=2 d/b=1 kind=1 own=1 f0=1");
        assert!(!to.join(REPLACED).exists());

        deliver("a=2 d/b=1 kind=1 own=1 f0=1", "kind/c=1 f0=1");
        let expected = listing("1/own=own deleted-1/a=2 deleted-1/d/b=1 deleted-1/kind=1");
        assert!(kept().is_like(&expected));

        for number in 0..DELETED_UPLOADS_MAX {
            deliver(&format!("f{number}=1"), &format!("f{}=1", number + 1));
        }
        let numbers = || Vec::from_iter(numbered_folders(&to, DELETED_PREFIX).unwrap().into_keys());
        let newest = DELETED_UPLOADS_MAX as u64 + 1;
        assert_eq!(numbers(), Vec::from_iter(2..=newest));

        for (bytes_max, oldest) in [(2, newest - 1), (0, newest)] {
            remove_oldest_deleted(&to, bytes_max).unwrap();
            assert_eq!(numbers(), Vec::from_iter(oldest..=newest));
        }
        assert!(to.join(REPLACED).join("1/own").exists());
    }
}
