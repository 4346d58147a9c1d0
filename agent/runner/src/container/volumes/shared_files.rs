//! Keeps the one copy of a writable uploaded file that the tasks on this node share, if the file
//! has no volume. That is so for a service with several replicas, or one that may fail over.
//!
//! The file's folder has a *version* for each upload that is in use, and each task has a hard link
//! to one of them. So during an update that edits the file, the old tasks keep the old version. A
//! version that a service has written to is *written*. As long as there is one, all tasks that
//! start get it, and an edit is held back until the user agrees to overwrite it.

use super::copy;
use crate::{
    layers,
    record::{TaskFile, TaskRecords},
};
use disco_model::{
    base::{codec, ids::NodeId},
    services::container::{CONTENT, OverwriteConsent},
    volumes::local_files::volume_name,
};
use disco_os::{
    digest::Digest, folder::durable, helpers, process::sync_folder_of,
    user_namespace::with_all_files,
};
use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    time::Duration,
};

/// A subfolder of the task's folder. It holds the container's own copies of files from beside
/// cluster.js, and its hard links to those that it shares with other tasks.
pub(in crate::container) const COPIES: &str = "copies";
/// The subfolder with the versions. Each name begins with the `content_id` of its upload and a dot.
const VERSIONS: &str = "versions";
/// The subfolder with written versions that no new task gets. Only the user deletes them.
const REPLACED: &str = "replaced";
/// How often to check whether a running task's files have been written to.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the folder with all shared files of `node`. `runner` is the runner's folder.
pub(in crate::container) fn folder_of(runner: &Path, node: NodeId) -> PathBuf {
    runner.join("shared-files").join(node.to_string())
}

/// The name of a copy in [`COPIES`]. `/a/b` and `/a_b` must get different names.
pub(in crate::container) fn copy_name(path: &str) -> String {
    path.replace('_', "_u").replace('/', "_s")
}

/// The folder of one shared file.
pub(in crate::container) struct SharedFile {
    folder: PathBuf,
    /// Several containers may start at the same time.
    _lock: File,
}

impl SharedFile {
    /// Opens and locks the folder in `top` for `path`, which includes the project's name.
    pub(in crate::container) fn open(top: &Path, path: &str) -> io::Result<SharedFile> {
        let hash = codec::fingerprint(path.as_bytes());
        let folder = top.join(format!("{}-{hash:016x}", volume_name(path)));
        if !folder.join(VERSIONS).exists() {
            DirBuilder::new().recursive(true).mode(0o700).create(folder.join(VERSIONS))?;
            folder.join(VERSIONS).ancestors().take(4).try_for_each(sync_folder_of)?;
        }
        let lock = File::open(&folder)?;
        lock.lock()?;
        Ok(SharedFile { folder, _lock: lock })
    }

    /// Makes `link` a hard link to the version for a task whose service has the file `upload`.
    /// Returns `true` if an edit is held back, so that this version comes from another upload.
    pub(in crate::container) fn link(
        &self,
        upload: &Path,
        consent: Option<&OverwriteConsent>,
        link: &Path,
    ) -> io::Result<bool> {
        let id = content_id(upload)?;
        let metadata = fs::metadata(upload)?;
        let name = format!("{id}.{}.{}.{:o}", metadata.uid(), metadata.gid(), metadata.mode());
        let fresh = self.folder.join(VERSIONS).join(name);
        // A consent counts only once, so that it does not cover later writes.
        let unused_consent = consent
            .map(|consent| self.folder.join(format!("{:016x}.agreed", consent.id)))
            .filter(|marker| !marker.exists());

        // Keep one written version: preferably that of this upload, and then the one most in use.
        // There are several only if old and new tasks have both written during an update.
        let mut written = self.sort_out_versions(&fresh)?;
        written.sort_by_cached_key(|version| {
            let usage = fs::metadata(version).map(|it| (it.nlink(), it.mtime(), it.mtime_nsec()));
            (origin_of(version) == id, usage.ok())
        });
        let mut kept = written.pop();
        if unused_consent.is_some() {
            written.extend(kept.take_if(|version| origin_of(version) != id));
        }
        written.iter().try_for_each(|version| self.set_aside(version))?;

        let version = match kept {
            // There is no conflict if the user has uploaded just what the service has written.
            Some(version) if has_content(&version, &id)? => {
                fs::rename(version, &fresh).map(|()| fresh)?
            }
            Some(version) => version,
            None if fresh.exists() => fresh,
            None => {
                let unfinished = self.folder.join("new");
                let _ = fs::remove_file(&unfinished);
                copy::copy_file_or_link(upload, &unfinished, &metadata)?;
                durable::sync_tree(&unfinished)?;
                fs::rename(unfinished, &fresh).map(|()| fresh)?
            }
        };
        sync_folder_of(&version)?;
        if let Some(marker) = unused_consent {
            File::create(&marker).and_then(|_| sync_folder_of(&marker))?;
        }

        if fs::symlink_metadata(link).map(|it| it.ino()).ok() != Some(fs::metadata(&version)?.ino())
        {
            let _ = fs::remove_file(link);
            fs::hard_link(&version, link)?;
        }
        Ok(origin_of(&version) != id)
    }

    /// Returns the written versions. Deletes the others if no task has them, except for `needed`.
    fn sort_out_versions(&self, needed: &Path) -> io::Result<Vec<PathBuf>> {
        let mut written = Vec::new();
        for entry in fs::read_dir(self.folder.join(VERSIONS))? {
            let version = entry?.path();
            // Count the links first, because a task could still write between the two checks.
            let is_unused = fs::metadata(&version)?.nlink() == 1;
            if !has_content(&version, origin_of(&version))? {
                written.push(version);
            } else if is_unused && version != needed {
                fs::remove_file(version)?;
            }
        }
        Ok(written)
    }

    /// Moves a written version into [`REPLACED`], and says so in the task's log.
    fn set_aside(&self, version: &Path) -> io::Result<()> {
        let folder = self.folder.join(REPLACED);
        fs::create_dir_all(&folder)?;
        let mut paths = (1_u64..).map(|number| folder.join(number.to_string()));
        let path = paths.find(|path| !path.exists()).expect("the numbers do not end");
        fs::rename(version, &path)?;
        eprintln!("disco: the node keeps a replaced version of a file in {}", path.display());
        sync_folder_of(&path)
    }
}

/// Returns a text without dots that identifies the content of `file`, and begins with its size.
fn content_id(file: &Path) -> io::Result<String> {
    Ok(format!("{}-{}", fs::metadata(file)?.len(), Digest::of_file(file)?.as_str()))
}

/// Returns whether `file` has this `content_id`. Reads the file only if its size fits.
fn has_content(file: &Path, id: &str) -> io::Result<bool> {
    Ok(id.starts_with(&format!("{}-", fs::metadata(file)?.len())) && content_id(file)? == id)
}

/// Returns the `content_id` of the upload from which `version` was copied.
fn origin_of(version: &Path) -> &str {
    let name = version.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    name.split_once('.').map_or(name, |(id, _)| id)
}

/// A shared file as one task has it.
#[derive(Clone)]
pub(crate) struct MountedFile {
    /// The declared path, with the project's name.
    path: String,
    upload: PathBuf,
    link: PathBuf,
}

impl MountedFile {
    pub(crate) fn all_of(tasks: &TaskRecords, task: &TaskFile) -> Vec<MountedFile> {
        let mounts = task.order.spec.container.iter().flat_map(|container| &container.mounts);
        let layers = tasks.runner_folder().join(layers::FOLDER);
        let copies = tasks.folder(task.number()).join(COPIES);
        let files = mounts.filter_map(|mount| {
            let file = mount.shared_file()?;
            let upload = layers.join(file.packed?.layer.hex()).join(CONTENT);
            let link = copies.join(copy_name(mount.path.trim_end_matches('/')));
            Some(MountedFile { path: file.path.clone(), upload, link })
        });
        files.collect()
    }

    /// Returns the `content_id` of the upload. Fails for a symbolic link, which could lead to any
    /// file of the node.
    fn upload_id(&self) -> io::Result<String> {
        if !fs::symlink_metadata(&self.upload)?.is_file() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        content_id(&self.upload)
    }
}

/// Turns the private copies that 0.3.0 and earlier made for `task` into versions, so that the next
/// update does not discard what the task has written. Errors are logged.
pub(crate) fn share_private_copies(tasks: &TaskRecords, task: &TaskFile) {
    let top = folder_of(tasks.runner_folder(), task.node);
    for file in MountedFile::all_of(tasks, task) {
        let shared = with_all_files(|| {
            if !fs::symlink_metadata(&file.link).is_ok_and(|it| it.is_file() && it.nlink() == 1) {
                return Ok(());
            }
            let name = format!("{}.task-{}", file.upload_id()?, task.number().0);
            let shared = SharedFile::open(&top, &file.path)?;
            fs::hard_link(&file.link, shared.folder.join(VERSIONS).join(name))
        });
        if let Err(error) = shared {
            log::warn!("cannot share {} of task {}: {error}", file.path, task.id());
        }
    }
}

/// Waits until one of a task's `files` differs from its upload, and returns that file's path.
pub(crate) async fn until_written(files: Vec<MountedFile>) -> String {
    let mut checked_at = vec![None; files.len()];
    loop {
        for (file, checked_at) in files.iter().zip(&mut checked_at) {
            let (owned, before) = (file.clone(), *checked_at);
            let check = move || {
                // Read the file only if it has changed since the last check.
                let changed_at =
                    fs::metadata(&owned.link).map(|it| (it.ctime(), it.ctime_nsec()))?;
                let is_written = before != Some(changed_at)
                    && !with_all_files(|| has_content(&owned.link, &owned.upload_id()?))?;
                io::Result::Ok((changed_at, is_written))
            };
            match helpers::unblock(check).await {
                Ok((_, true)) => return file.path.clone(),
                Ok((changed_at, false)) => *checked_at = Some(changed_at),
                Err(error) => log::debug!("cannot compare {} with its upload: {error}", file.path),
            }
        }
        async_io::Timer::after(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays steps like `a:1`, which starts the task `a` with an upload that has the content `1`.
    /// `a:1!` does so with consent, `a=x` writes to the task's file, and `-a` removes the task.
    /// Returns each task's content, with `?` if an edit was held back, and what was set aside.
    fn play(steps: &str) -> String {
        let top = tempfile::tempdir().unwrap();
        let upload = top.path().join("upload");
        let shared = SharedFile::open(&top.path().join("shared/1"), "shop/./orders").unwrap();
        let mut tasks = std::collections::BTreeMap::new();
        for step in steps.split(' ') {
            if let Some((task, content)) = step.split_once(':') {
                fs::write(&upload, content.trim_end_matches('!')).unwrap();
                let consent = OverwriteConsent { id: 1, newest_volume: 0, on_devices: None };
                let consent = content.ends_with('!').then_some(&consent);
                tasks.insert(task, shared.link(&upload, consent, &top.path().join(task)).unwrap());
            } else if let Some((task, content)) = step.split_once('=') {
                fs::write(top.path().join(task), content).unwrap();
            } else {
                tasks.remove(&step[1..]);
                fs::remove_file(top.path().join(&step[1..])).unwrap();
            }
        }

        let mut words = Vec::new();
        for (task, is_held) in &tasks {
            let content = fs::read_to_string(top.path().join(task)).unwrap();
            words.push(format!("{task}={content}{}", if *is_held { "?" } else { "" }));
        }
        for entry in fs::read_dir(shared.folder.join(REPLACED)).into_iter().flatten() {
            words.push(format!("({})", fs::read_to_string(entry.unwrap().path()).unwrap()));
        }
        assert!(fs::read_dir(shared.folder.join(VERSIONS)).unwrap().count() <= 2, "{steps}");
        words.join(" ")
    }

    #[test]
    fn tasks_share_their_writes_and_an_edit_never_destroys_them() {
        for (steps, expected) in [
            ("a:1 b:1 a=x", "a=x b=x"),
            ("a:1 a=x -a b:1", "b=x"),
            // An edit reaches only new tasks, so old ones still share the file after a rollback.
            ("a:1 b:2", "a=1 b=2"),
            ("a:1 b:2 -b c:1 a=x", "a=x c=x"),
            ("a:1 a:2 a:3 a:4", "a=4"),
            ("a:1 a=x b:2", "a=x b=x?"),
            ("a:1 a=x b:2 b:1", "a=x b=x"),
            ("a:1 a=x b:x a=y", "a=y b=y"),
            ("a:1 a=x b:2! a=y -a c:2! b=z", "b=z c=z (y)"),
            ("a:1 a:2! a=x b:3!", "a=x b=x?"),
            // An old task writes during the update.
            ("a:1 b:2 a=x -a c:2", "b=2 c=x?"),
            ("a:1 b:2 a=x b=y -a c:2", "b=y c=y (x)"),
        ] {
            assert_eq!(play(steps), expected, "{steps}");
        }
    }
}
