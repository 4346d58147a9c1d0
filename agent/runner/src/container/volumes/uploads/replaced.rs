//! Keeps the service's versions of the files that the user has agreed to overwrite.
//!
//! They are in numbered folders in [`REPLACED`], in the volume's metadata folder, which no container
//! sees. They stay until the user deletes them, and the volume's backups and moves include them.
//!
//! 0.4.0 and earlier kept that folder at the top of the volume, where a web server could serve it.
//! It can still arrive there with a restored backup.

use super::{UNFINISHED, copy};
use crate::storage::paths::{NOTES, auxiliary_path};
use disco_model::{services::runner::VOLUMES, volumes::local_part::REPLACED};
use disco_os::{folder::durable, user_namespace::with_all_files};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

/// Returns the folder with the replaced files of the volume at `volume`, if it has one.
pub(crate) fn folder_of(volume: &Path) -> Option<PathBuf> {
    Some(auxiliary_path(volume, NOTES).join(REPLACED)).filter(|folder| is_folder(folder))
}

/// Adds an entry to the replaced files in the metadata folder `notes`. `write` creates it at the
/// path that it is given. It gets its `name` only when it is complete, or the next number if that
/// is `None` or taken.
pub(super) fn add(
    notes: &Path,
    name: Option<&OsStr>,
    write: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let top = notes.join(REPLACED);
    DirBuilder::new().recursive(true).mode(0o700).create(&top)?;
    // Write outside of `top`, so that a backup never reads a part of a file.
    let unfinished = notes.join(UNFINISHED);
    let _ = fs::remove_dir_all(&unfinished).or_else(|_| fs::remove_file(&unfinished));
    write(&unfinished)?;
    durable::sync_tree(&unfinished)?;

    let free = name.map(|name| top.join(name)).filter(|path| fs::symlink_metadata(path).is_err());
    let path = match free {
        Some(path) => path,
        None => top.join(next_number(&top)?.to_string()),
    };
    fs::rename(unfinished, path)?;
    File::open(top)?.sync_all()?;
    File::open(notes)?.sync_all()
}

/// Copies the replaced files from [`REPLACED`] in `folder`, if there are any, to the metadata
/// folder `notes`. Calls `copied` with each entry that is safely there.
pub(in crate::container) fn copy_from(
    folder: &Path,
    notes: &Path,
    copied: impl Fn(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let from = folder.join(REPLACED);
    if !is_folder(&from) {
        return Ok(());
    }
    let mut entries = fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_key(|entry| (entry.file_name().len(), entry.file_name()));
    for entry in entries {
        let (path, metadata) = (entry.path(), entry.metadata()?);
        if metadata.is_dir() {
            let write = |to: &Path| fs::create_dir(to).and_then(|()| copy::folder(&path, to));
            add(notes, Some(&entry.file_name()), write)?;
        } else if metadata.is_file() {
            let write = |to: &Path| copy::copy_file_or_link(&path, to, &metadata);
            add(notes, Some(&entry.file_name()), write)?;
        }
        copied(&path)?;
    }
    Ok(())
}

/// Moves the replaced files that 0.4.0 has left in `folder`, a folder of a volume, to the metadata
/// folder `notes`. They are copied, because the two are different mounts. Call this after
/// `pivot_root`, because a service can put links among them.
pub(in crate::container) fn move_out_of(folder: &Path, notes: &Path) -> io::Result<()> {
    let old = folder.join(REPLACED);
    if !is_folder(&old) {
        return Ok(());
    }
    copy_from(folder, notes, |path| fs::remove_dir_all(path).or_else(|_| fs::remove_file(path)))?;
    fs::remove_dir(old)
}

/// Moves the replaced files that 0.4.0 has left in the volumes below the `runner`'s folder, so that
/// running tasks stop serving them. This only renames, so it follows no link of a service. A volume
/// with a file system of its own is left to [`move_out_of`].
pub(crate) fn move_out_of_volumes(runner: &Path) {
    let entries = |folder: PathBuf| {
        fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    // The levels are the cluster, the project and the volume.
    for volume in entries(runner.join(VOLUMES)).flat_map(entries).flat_map(entries) {
        let (old, notes) = (volume.join(REPLACED), auxiliary_path(&volume, NOTES));
        if !notes.is_dir() || !is_folder(&old) {
            continue;
        }
        let moved = with_all_files(|| {
            let new = notes.join(REPLACED);
            renameat_with(CWD, &old, CWD, &new, RenameFlags::NOREPLACE)?;
            // The service may have put something else in the folder's place since the check.
            if is_folder(&new) { File::open(&notes)?.sync_all() } else { fs::rename(new, &old) }
        });
        if let Err(error) = moved {
            log::warn!("{} stays until the volume's next task starts: {error}", old.display());
        }
    }
}

/// Returns the entries of `top` whose names are numbers, by that number.
pub(super) fn numbered_folders(top: &Path) -> io::Result<BTreeMap<u64, PathBuf>> {
    let mut folders = BTreeMap::new();
    for entry in fs::read_dir(top)? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.parse::<u32>().ok());
        folders.extend(number.map(|number| (u64::from(number), entry.path())));
    }
    Ok(folders)
}

pub(super) fn next_number(top: &Path) -> io::Result<u64> {
    Ok(numbered_folders(top)?.into_keys().next_back().unwrap_or(0) + 1)
}

/// Whether there is a folder at `path`, and not a link to one.
fn is_folder(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir())
}

#[cfg(test)]
mod tests {
    use super::{
        super::{FileListing, tests::folder},
        *,
    };

    fn has(path: &Path, files: &str) -> bool {
        let expected = tempfile::tempdir().unwrap();
        folder(expected.path(), files);
        FileListing::of(path).unwrap().has_same_content(&FileListing::of(expected.path()).unwrap())
    }

    #[test]
    fn a_start_moves_the_files_of_an_earlier_release_and_replaces_none() {
        let top = tempfile::tempdir().unwrap();
        let [volume, notes] = ["volume", "notes"].map(|name| top.path().join(name));
        folder(
            &volume,
            "a=1 .disco-replaced/1/d/a=old .disco-replaced/5/l>/etc .disco-replaced/note=x",
        );
        // An interrupted attempt has left a part of a file.
        folder(&notes, &format!(".disco-replaced/1/a=new {UNFINISHED}/a="));
        for _ in 0..2 {
            move_out_of(&volume, &notes).unwrap();
            assert!(has(&volume, "a=1"));
            assert!(has(&notes.join(REPLACED), "1/a=new 2/d/a=old 5/l>/etc note=x"));
        }
    }

    #[test]
    fn a_new_runner_moves_only_real_folders_out_of_volumes_with_uploads() {
        let runner = tempfile::tempdir().unwrap();
        let project = runner.path().join(VOLUMES).join("cluster/shop");
        fs::create_dir_all(&project).unwrap();
        let others =
            "named.2/.disco-replaced/1/a=own link.3/.disco-replaced>/etc .link.3.notes/listing=";
        let site = "site.1/a=1 .site.1.notes/listing=";
        folder(&project, &format!("{site} site.1/.disco-replaced/1/a=old {others}"));

        move_out_of_volumes(runner.path());
        assert!(has(&project, &format!("{site} .site.1.notes/.disco-replaced/1/a=old {others}")));
        assert!(folder_of(&project.join("site.1")).is_some());
        assert_eq!(folder_of(&project.join("link.3")), None);
    }
}
