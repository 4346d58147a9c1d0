//! The folders of volumes: `volumes/CLUSTER/PROJECT/NAME.NUMBER` in the runner's folder. The path
//! has the cluster's id, because a machine may keep old volumes when it joins another cluster,
//! which uses the same volume numbers.
//!
//! A new volume has a temporary name until it has been filled with its initial content.

use super::copy::{self, AttachedMount};
use crate::{
    error::{RunnerError, cannot},
    storage::{loop_volume, paths},
};
use disco_model::{
    base::{ids::ClusterId, per_node},
    services::{runner::VOLUMES, service::is_name},
};
use disco_os::folder::durable;
use rustix::{
    fs::{FlockOperation, Mode, OFlags, flock},
    io::Errno,
};
use std::{
    fs::{self, DirBuilder, Metadata},
    io::{self, ErrorKind},
    os::{
        fd::OwnedFd,
        unix::fs::{DirBuilderExt, MetadataExt},
    },
    path::{Path, PathBuf},
};

/// The folder with the volumes of the first project, which has no name.
pub(crate) const NO_PROJECT: &str = "_";

/// A volume that has not yet been filled or given its final name.
pub struct UnfilledVolume {
    /// The folder of the project's volumes, or the top of the volume's own file system.
    parent: OwnedFd,
    name: String,
    /// The volume's folder is locked, so that two containers do not fill it at the same time.
    _locked: OwnedFd,
}

/// The folder with all volumes of a cluster. `runner`: the runner's folder.
pub fn folder_of(runner: &Path, cluster: ClusterId) -> PathBuf {
    runner.join(VOLUMES).join(cluster.to_string())
}

/// The folder of one volume. `name`: its full name.
///
/// # Errors
/// The name is malformed. The error is a message for the user.
pub fn path_of(
    runner: &Path,
    cluster: ClusterId,
    name: &str,
    number: u64,
) -> Result<PathBuf, String> {
    let (project, folder) = names_of(name, Some(number))?;
    let project_folder = folder_of(runner, cluster).join(project);
    Ok(project_folder.join(stored_name(&project_folder, &folder)))
}

/// Returns the runner's folder, given a result of `path_of`.
pub(crate) fn runner_folder_of(volume: &Path) -> Option<&Path> {
    volume.ancestors().nth(4)
}

/// Returns the name of the folder in `project_folder` that holds the volume `name`, which has the
/// form `NAME.NUMBER`. A renamed volume keeps its old folder, so `db.7` may be stored as `data.7`.
/// Returns `name` itself if no folder has that number.
pub(in crate::container) fn stored_name(project_folder: &Path, name: &str) -> String {
    let Some((_, number)) = name.split_once('.') else { return name.into() };
    if fs::symlink_metadata(project_folder.join(name)).is_ok() {
        return name.into();
    }
    let Ok(entries) = fs::read_dir(project_folder) else { return name.into() };
    for entry in entries.flatten() {
        let Ok(file_name) = entry.file_name().into_string() else { continue };
        let Some((volume_name, volume_number)) = file_name.split_once('.') else { continue };
        if is_name(volume_name) && volume_number == number {
            return file_name;
        }
    }
    name.into()
}

/// The name of the folder with all volumes of the project, and the name of the volume's folder in
/// it. `name`: the volume's full name. The volume's number is part of the folder's name. So if a
/// volume is removed and then created again with the same name, it starts empty.
///
/// # Errors
/// The name is malformed. The error is a message for the user.
pub(crate) fn names_of(name: &str, number: Option<u64>) -> Result<(String, String), String> {
    // The node's name can change, and all volumes here are this node's anyway.
    let name = per_node::declared_name(name);
    let (project, short) = name.split_once('/').unwrap_or((NO_PROJECT, name));
    if !is_name(project) || !is_name(short) {
        return Err(format!("`{name}` is not a valid volume name"));
    }
    let number = number.map(|number| format!(".{number}")).unwrap_or_default();
    Ok((project.to_owned(), format!("{short}{number}")))
}

/// Opens the folder of the volume `name` of `project`, below the cluster's folder `volumes`. If the
/// volume is new, also returns an [`UnfilledVolume`], which must be filled before the volume is
/// used.
///
/// A volume with its own file system is mounted first, so this process must be in a mount namespace
/// that is separate from the node's.
pub fn open(
    volumes: &str,
    project: &str,
    name: &str,
) -> Result<(OwnedFd, Option<UnfilledVolume>), RunnerError> {
    let project_folder = format!("{volumes}/{project}");
    // A renamed volume keeps the folder with its old name.
    let name = &stored_name(Path::new(&project_folder), name);
    let path = Path::new(&project_folder).join(name);
    let opened = match loop_volume::needs_mount(&path) {
        true => loop_volume::attach(&path)
            .and_then(|mounted| open_in(&mounted.to_string_lossy(), loop_volume::DATA)),
        false => DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&project_folder)
            .and_then(|()| open_in(&project_folder, name)),
    };
    opened.map_err(cannot(format!("open the volume `{name}` in {project_folder}")))
}

/// Opens the volume folder `name` in `parent`. If it does not exist, opens an empty folder with a
/// temporary name instead, and also returns the [`UnfilledVolume`] that will fill and rename it.
/// That folder is locked, so this waits while another container is filling the same volume.
fn open_in(parent: &str, name: &str) -> io::Result<(OwnedFd, Option<UnfilledVolume>)> {
    let open_folder = |path: &str| {
        rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
    };
    let temporary_path = format!("{parent}/{}", temporary_name(name));
    loop {
        match open_folder(&format!("{parent}/{name}")) {
            Err(Errno::NOENT) => {}
            opened => return Ok((opened?, None)),
        }

        match fs::create_dir(&temporary_path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        // Another container may have filled the volume meanwhile. In that case, this folder has
        // been renamed.
        let locked = match open_folder(&temporary_path) {
            Err(Errno::NOENT) => continue,
            opened => opened?,
        };
        flock(&locked, FlockOperation::LockExclusive)?;
        if Path::new(parent).join(name).exists() {
            continue;
        }

        // Delete anything that an interrupted copy left behind.
        for entry in fs::read_dir(&temporary_path)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?
            } else {
                fs::remove_file(entry.path())?
            }
        }

        let volume = locked.try_clone()?;
        return Ok((
            volume,
            Some(UnfilledVolume {
                parent: open_folder(parent)?,
                name: name.to_owned(),
                _locked: locked,
            }),
        ));
    }
}

/// The temporary name of a volume that is being filled. No real volume can have such a name.
fn temporary_name(name: &str) -> String {
    format!(".{name}.new")
}

/// What a new volume begins with.
pub enum InitialContent {
    /// The image's folder, if there is one.
    Image,
    Nothing,
    /// Files from beside cluster.js, as an earlier release has packed them. They get the owner of
    /// the image's folder, because that user will work with them.
    Packed(OwnedFd),
    /// The folder of an ended container.
    PreviousContainer(OwnedFd),
}

/// Returns the metadata of the folder at `container_path`, if it is part of the image. A link in
/// the image may lead into a kernel file system like /sys, whose files must not be copied. Call
/// this after `pivot_root`.
pub(in crate::container) fn in_image(container_path: &Path) -> Option<Metadata> {
    let folder_metadata = |path: &Path| fs::metadata(path).ok().filter(Metadata::is_dir);
    folder_metadata(container_path).filter(|folder| {
        folder_metadata(Path::new("/")).is_some_and(|image| image.dev() == folder.dev())
    })
}

impl UnfilledVolume {
    /// Fills the new volume with its initial `content`, and then gives it its final name, which
    /// marks it as ready. `volume` is where it is attached now, and `container_path` is where the
    /// container will have it.
    ///
    /// By default, the volume gets the owner, mode and content of the image's folder at that path.
    /// If it stays empty, the module `refill` can fill it for a later container.
    pub fn fill(
        self,
        volume: &Path,
        container_path: &Path,
        content: InitialContent,
    ) -> Result<(), RunnerError> {
        let action =
            || format!("fill the volume at {} with its first files", container_path.display());
        // The metadata of the image's folder at this path, if the image has one.
        let image_metadata = in_image(container_path);
        let filled = match content {
            InitialContent::Image if image_metadata.is_some() => {
                copy::folder(container_path, volume)
            }
            InitialContent::Image | InitialContent::Nothing => Ok(()),
            // The folder that the replaced container had at this path.
            InitialContent::PreviousContainer(files) => {
                AttachedMount::new(&files).and_then(|files| copy::folder(&files, volume))
            }
            // These files were uploaded from the user's project folder, so their owner means
            // nothing in the container. Give them to the owner of the image's folder, who will work
            // with them.
            InitialContent::Packed(files) => AttachedMount::new(&files)
                .and_then(|files| copy::folder(&files, volume))
                .and_then(|()| {
                    image_metadata.map_or(Ok(()), |image_folder| {
                        copy::chown_recursively(
                            volume,
                            None,
                            (image_folder.uid(), image_folder.gid()),
                        )
                    })
                }),
        };
        // After a power cut, a volume that has its final name must have its content too.
        filled.and_then(|()| durable::sync_tree(volume)).map_err(cannot(action()))?;
        let renamed = rustix::fs::renameat(
            &self.parent,
            temporary_name(&self.name),
            &self.parent,
            &*self.name,
        );
        // Sync the parent folder. Otherwise a power cut could undo the rename, and the volume's
        // data would be lost.
        renamed.and_then(|()| rustix::fs::fsync(&self.parent)).map_err(cannot(action()))
    }
}

/// Opens, and if necessary creates, the folder beside a volume in which the node records what it
/// has copied into the volume from the user's project folder. No container sees it.
pub(crate) fn open_metadata_folder(
    volumes: &str,
    project: &str,
    name: &str,
) -> Result<OwnedFd, RunnerError> {
    let project_folder = Path::new(volumes).join(project);
    let path = paths::auxiliary_path(
        &project_folder.join(stored_name(&project_folder, name)),
        paths::NOTES,
    );
    let opened = fs::create_dir_all(&path).and_then(|()| fs::File::open(&path));
    opened.map(OwnedFd::from).map_err(cannot(format!("open {}", path.display())))
}
