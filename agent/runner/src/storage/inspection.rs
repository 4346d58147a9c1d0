//! Checks that a volume is there, and counts its files and bytes.

use super::loop_volume;
use crate::error::{RunnerError, cannot};
use disco_model::{
    services::runner::VolumeData,
    volumes::copies::{LATEST, restore_command},
};
use disco_os::{disk::is_filled, helpers, user_namespace::with_all_files};
use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// The time limit for counting. It is short, because the user is waiting for the answer.
const COUNT_FOR: Duration = Duration::from_secs(10);

/// Checks that this node still has a volume that was filled earlier, so that its service does not
/// silently start without its data. `name` is the volume's full name.
///
/// An empty folder may mean that the data was lost. `backup_had_much_data` describes the last
/// backup:
/// - `None`: it had no data, or there is none. An empty folder is fine.
/// - `Some(true)`: it had much data. An empty folder is an error.
/// - `Some(false)`: it had a few files, which the service may have deleted itself. An empty folder
///   is an error only if it has never contained a file (`is_untouched`).
///
/// # Errors
/// The volume is missing, or is wrongly empty. The message is meant for the user. The path comes
/// last in it, because the status shortens long messages.
pub(crate) async fn check_present(
    name: String,
    path: PathBuf,
    backup_had_much_data: Option<bool>,
) -> Result<(), RunnerError> {
    let restore_hint = restore_command(&name, LATEST);
    let must_have_data = move |folder: &fs::Metadata| match backup_had_much_data {
        None => false,
        Some(true) => true,
        Some(false) => is_untouched(folder),
    };
    helpers::unblock(move || match fs::symlink_metadata(&path) {
        Ok(metadata) if must_have_data(&metadata) && is_empty(&name, &path) =>
        {
            Err(format!(
                "volume {name} is empty, but its backup has data: put the files back, or run \
                 {restore_hint} or `disco volume backup {name} --accept` (to start empty)"
            )
            .into())
        }
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(format!(
            "the folder of volume {name} is gone: put it back, or run {restore_hint} or `disco volume \
             rm {name}` (to start empty); its path was {}",
            path.display()
        )
        .into()),
        Err(error) => Err(cannot(format!("use the volume {name}: {}", path.display()))(error)),
    })
    .await
}

/// Returns whether a volume has no data. Returns `false` if the volume cannot be mounted, so that
/// the task's own attempt reports the error.
fn is_empty(name: &str, path: &Path) -> bool {
    // A name that begins with a slash is a bind mount, which has no file system of its own.
    let needs_mount = !name.starts_with('/') && loop_volume::needs_mount(path);
    let mounted = if needs_mount { loop_volume::mount(path).ok() } else { None };
    let data_folder =
        mounted.as_ref().map_or_else(|| path.to_owned(), loop_volume::DetachedMount::data_folder);
    data_folder.is_dir()
        && with_all_files(|| is_filled(&data_folder)).is_ok_and(|is_filled| !is_filled)
}

/// Returns whether nothing was ever added to this folder or removed from it. No service can have
/// emptied such a folder, so it must be a new one in place of the folder with the data.
fn is_untouched(folder: &fs::Metadata) -> bool {
    folder
        .created()
        .is_ok_and(|created| folder.modified().is_ok_and(|modified| modified == created))
}

/// Returns how much data a volume has. If there are very many files, stops after `COUNT_FOR` and
/// marks the result as partial.
///
/// # Errors
/// The volume is a file system image (because it has a `size`) and cannot be mounted.
pub(crate) fn measure_volume(path: &Path) -> io::Result<VolumeData> {
    count_files(path, Some(Instant::now() + COUNT_FOR))
}

/// Counts the files of the volume at `path`, and the bytes that they take on disk. Mounts the
/// volume first if it has its own file system. Stops at `deadline`, if there is one, and then marks
/// the result as partial.
pub(super) fn count_files(path: &Path, deadline: Option<Instant>) -> io::Result<VolumeData> {
    let mounted =
        if loop_volume::needs_mount(path) { Some(loop_volume::mount(path)?) } else { None };
    let data_folder =
        mounted.as_ref().map_or_else(|| path.to_owned(), loop_volume::DetachedMount::data_folder);
    let mut data = VolumeData {
        path: path.to_string_lossy().into_owned(),
        exists: data_folder.exists(),
        ..VolumeData::default()
    };
    let mut folders = vec![data_folder];
    while let Some(folder) = folders.pop() {
        // Ignore errors, because a running service may delete files at any time.
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                folders.push(entry.path());
            } else {
                data.files += 1;
            }
            // Divide by the number of hard links, so that a file with several links is counted only
            // once in total.
            let links = if metadata.is_dir() { 1 } else { metadata.nlink().max(1) };
            data.bytes += metadata.blocks() * 512 / links;
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) && !folders.is_empty() {
            data.is_partial = true;
            break;
        }
    }
    Ok(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_in_all_folders_count() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("data.3");
        assert!(!measure_volume(&path).expect("there is no image to mount").exists);
        fs::create_dir_all(path.join("inner")).expect("the disk works");
        fs::write(path.join("inner/file"), vec![7; 10_000]).expect("the disk works");
        let data = measure_volume(&path).expect("it is a folder");
        assert!(
            data.exists && !data.is_partial && data.files == 1 && data.bytes >= 10_000,
            "{data:?}"
        );
    }
}
