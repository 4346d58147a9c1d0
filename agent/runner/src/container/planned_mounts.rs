//! Plans what is mounted where in a container, and what a new volume initially contains.
//!
//! A mount can also name a file or folder in the user's project folder, beside the configuration
//! file cluster.js. Such files are uploaded to the node, packed like an image layer.

use super::volumes::folders::names_of;
use crate::storage::build_cache;
use disco_model::{
    projects::{builds::CACHE, key_socket},
    services::{
        container::{
            ContainerSpec, ImageConfig, LocalFiles, LocationInVolume, Mount, MountContent,
            MountSource, contains,
        },
        service::service_of_one_off,
        task::TaskOrder,
    },
    volumes::{image_volumes::uncovered, local_part::NewerUpload, nfs::NfsShare},
};
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

/// A folder or file from outside of the image.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct PlannedMount {
    #[n(0)]
    pub source: MountOrigin,
    #[n(1)]
    pub path: String,
    #[n(2)]
    pub read_only: bool,
    #[n(3)]
    pub content: VolumeContent,
    /// The volumes that are copied into this one first, each with the folder that gets its files.
    #[n(4)]
    pub merges: Vec<(MountOrigin, String)>,
    #[n(5)]
    pub subpath: Option<String>,
    /// The folder in memory that stands for the volume (`volumes::shared_tmpfs`).
    #[n(6)]
    pub tmpfs: Option<String>,
    #[n(7)]
    pub tmpfs_options: Option<String>,
}

impl PlannedMount {
    pub(super) fn new(source: MountOrigin, path: String) -> PlannedMount {
        PlannedMount {
            source,
            path,
            read_only: false,
            content: VolumeContent::Nothing,
            merges: Vec::new(),
            subpath: None,
            tmpfs: None,
            tmpfs_options: None,
        }
    }
}

/// What a volume gets.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) enum VolumeContent {
    /// A new or empty volume gets what the image has at the mount's path.
    #[n(0)]
    Image,
    /// Only a new volume gets the image's files. Earlier releases declare a missing folder beside
    /// cluster.js in this way.
    #[n(4)]
    ImageOnce,
    #[n(1)]
    Nothing,
    /// A new one gets the files of the layer with this name. Earlier releases declare a folder
    /// beside cluster.js in this way.
    #[n(2)]
    Once(#[n(0)] String),
    /// The mount is a part of the volume, which follows a file or folder beside cluster.js.
    #[n(3)]
    UploadedFiles {
        #[n(0)]
        part: Box<LocationInVolume>,
        /// As written in cluster.js.
        #[n(1)]
        written: String,
        /// `None`: the folder was not sent.
        #[n(2)]
        layer: Option<String>,
        /// The service whose container this is.
        #[n(3)]
        service: String,
        #[n(4)]
        #[cbor(default)]
        newer_uploads: Vec<NewerUpload>,
    },
    /// The mount is a writable file without a volume (`volumes::shared_files`).
    #[n(5)]
    SharedFile(#[n(0)] Box<LocalFiles>),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(super) enum MountOrigin {
    #[n(0)]
    Volume {
        #[n(0)]
        project: String,
        #[n(1)]
        name: String,
    },
    /// An absolute path on the node.
    #[n(1)]
    Node(#[n(0)] String),
    /// A `VOLUME` of the image that is among the container's own files. It stays writable while the
    /// rest of the image is read-only.
    #[n(2)]
    Image,
    /// The file or folder in the layer with this name. The layer was packed from local files next
    /// to cluster.js.
    #[n(3)]
    Layer(#[n(0)] String),
    #[n(250)]
    Nfs(#[n(0)] NfsShare),
    /// The folder with the daemon's sockets for the task with this number.
    #[n(251)]
    DaemonSockets(#[n(0)] u64),
    /// The file at the same path among the own files of the task with this number.
    #[n(252)]
    Task(#[n(0)] u64),
}

/// The ended container whose files go into volumes of this one.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct PreviousContainer {
    /// Its task's folder.
    #[n(0)]
    pub folder: String,
    /// The layers of its image, the top one first.
    #[n(1)]
    pub layers: Vec<String>,
    /// The paths of the mounts that continue its files. A file that it had from beside cluster.js
    /// has the name of its layer.
    #[n(2)]
    pub paths: BTreeMap<String, Option<String>>,
}

/// Plans all mounts of a container: the image's `VOLUME`s that no declared mount covers, the
/// declared mounts, and those that Disco adds itself. Outer folders come before the folders inside
/// them, so the mounts can be attached in this order.
pub(super) fn mounts(
    image: &ImageConfig,
    container: &ContainerSpec,
    order: &TaskOrder,
) -> Result<Vec<PlannedMount>, String> {
    let mut planned = Vec::new();
    // A `VOLUME` with nothing mounted at or above it stays a folder of the container.
    for path in uncovered(&image.volumes, container) {
        planned.push(PlannedMount::new(MountOrigin::Image, path));
    }
    // `container.mounts` has the user's mounts (`declared`), and the anonymous volumes that Disco
    // has added for the image's `VOLUME`s (`implicit`). Two mount paths may lead to the same folder
    // through a symbolic link. Put the user's mounts last, so that they end up on top.
    let (implicit, declared): (Vec<_>, Vec<_>) = container
        .mounts
        .iter()
        .partition(|mount| mount.initial_content == Some(MountContent::FromImage));
    for mount in implicit.into_iter().chain(declared) {
        planned.push(plan_mount(mount, order)?);
    }

    // A task that builds images (it has `builds_on`) gets the node's build cache.
    if order.spec.builds_on.is_some() {
        let source = MountOrigin::Volume {
            project: build_cache::PROJECT.into(),
            name: build_cache::VOLUME.into(),
        };
        planned.push(PlannedMount::new(source, CACHE.into()));
    }
    // A task that uses its project's key-value store or the Docker API gets a read-only folder with
    // the Unix sockets for them.
    if order.spec.key_access().is_some() || order.spec.mounts_docker_socket() {
        let source = MountOrigin::DaemonSockets(order.number.0);
        planned.push(PlannedMount {
            read_only: true,
            ..PlannedMount::new(source, key_socket::INSIDE.into())
        });
    }
    planned.sort_by_key(|planned_mount| planned_mount.path.split('/').count());
    Ok(planned)
}

/// Adds a mount that gives a container the /etc/resolv.conf of `owner`, the task whose network it
/// shares, as Docker does. Does nothing if one of the container's `mounts` already covers the file.
///
/// For example, `owner` may be a VPN client that writes its name server into that file. The
/// container must use the same name server, or its DNS queries would bypass the VPN.
pub(super) fn share_resolver(
    mounts: &mut Vec<PlannedMount>,
    owner: &TaskOrder,
    read_only: bool,
) -> Result<(), String> {
    const PATH: &str = "/etc/resolv.conf";
    if mounts.iter().any(|mount| contains(&mount.path, PATH)) {
        return Ok(());
    }
    let mut owner_mounts = owner.spec.container.iter().flat_map(|container| &container.mounts);
    mounts.push(match owner_mounts.find(|mount| mount.path == PATH) {
        // The owner mounts the file from somewhere else. Mount the same source, read-only.
        Some(mount) => PlannedMount { read_only: true, ..plan_mount(mount, owner)? },
        // Otherwise mount the file from the writable layer of the owner's container.
        None => PlannedMount {
            read_only,
            ..PlannedMount::new(MountOrigin::Task(owner.number.0), PATH.into())
        },
    });
    Ok(())
}

/// Returns the source for a mount of the volume `full_name` with this `number`.
fn volume_origin(full_name: &str, number: Option<u64>) -> Result<MountOrigin, String> {
    names_of(full_name, number).map(|(project, name)| MountOrigin::Volume { project, name })
}

/// Returns the unique number of the task's volume `full_name`.
fn volume_number(order: &TaskOrder, full_name: &str) -> Option<u64> {
    let mut names_and_numbers = order.spec.stateful_mounts().zip(&order.volumes);
    names_and_numbers.find(|(name, _)| *name == full_name).map(|(_, number)| *number)
}

/// Returns the source for a mount of the task's volume `full_name`.
fn task_volume(order: &TaskOrder, full_name: &str) -> Result<MountOrigin, String> {
    volume_origin(full_name, volume_number(order, full_name))
}

/// Plans the source and the content of a mount of uploaded `files`. The files are either mounted
/// straight from their layer, or copied into a volume.
fn plan_upload(
    mount: &Mount,
    files: &LocalFiles,
    order: &TaskOrder,
) -> Result<(MountOrigin, VolumeContent), String> {
    let layer = files.packed.map(|packed| packed.layer.hex());
    let device = order.device_name.as_deref();
    let Some(full_name) = &files.volume else {
        let layer = layer.ok_or_else(|| format!("the content of {} is missing", files.path))?;
        let content = match mount.shared_file() {
            Some(file) => {
                let overwrite = file.overwrite.as_ref().and_then(|it| it.for_node(device));
                VolumeContent::SharedFile(LocalFiles { overwrite, ..file.clone() }.into())
            }
            None => VolumeContent::Nothing,
        };
        return Ok((MountOrigin::Layer(layer), content));
    };
    let Some(location) = &files.location_in_volume else {
        // A mount without a location was deployed by an earlier release. Its volume is filled only
        // once, when it is created: with the uploaded files (`Once`), or with the image's files if
        // nothing was uploaded (`ImageOnce`).
        let content = layer.map_or(VolumeContent::ImageOnce, VolumeContent::Once);
        return Ok((task_volume(order, full_name)?, content));
    };

    // The user may have agreed that this upload overwrites files that the service has changed.
    // Ignore that consent if the volume is newer than it (has a higher number), as after a restore.
    // The user has not seen that volume's files.
    let overwrite = location
        .overwrite
        .as_ref()
        .and_then(|consent| consent.for_node(device))
        .filter(|consent| volume_number(order, full_name) <= Some(consent.newest_volume));
    // `disco run web` creates a temporary service like `web~42`. Treat it as `web`.
    let service = service_of_one_off(&order.service).unwrap_or(&order.service).to_owned();
    let subpath = check_volume_path(&location.subpath)?;
    let part = LocationInVolume { subpath, overwrite, ..(**location).clone() };
    let source = task_volume(order, full_name)?;
    // The path as the user has written it in cluster.js, such as `./config`.
    let written = files.declared_path().to_owned();
    let newer = order.newer_uploads.iter().filter(|newer| newer.mount == mount.path);
    let newer_uploads = newer.cloned().collect();
    Ok((
        source,
        VolumeContent::UploadedFiles { part: part.into(), written, layer, service, newer_uploads },
    ))
}

/// Plans one declared mount of a task: where its files come from, and what its volume is filled
/// with.
///
/// # Errors
/// A path or a volume name is invalid, or uploaded content is missing.
fn plan_mount(mount: &Mount, order: &TaskOrder) -> Result<PlannedMount, String> {
    let (source, content) = match &mount.source {
        MountSource::Volume(full_name) if mount.initial_content == Some(MountContent::Nothing) => {
            (task_volume(order, full_name)?, VolumeContent::Nothing)
        }
        MountSource::Volume(full_name) => (task_volume(order, full_name)?, VolumeContent::Image),
        // A bind mount of a path on the node.
        MountSource::Node(path) if path.starts_with('/') => {
            (MountOrigin::Node(path.clone()), VolumeContent::Nothing)
        }
        MountSource::Node(path) => {
            return Err(format!("`{path}` is not a path on the node: it must begin with `/`"));
        }
        MountSource::Nfs(share) => (MountOrigin::Nfs(share.clone()), VolumeContent::Nothing),
        // Files that were uploaded from the user's project folder.
        MountSource::Local(files) => plan_upload(mount, files, order)?,
    };

    // Other volumes may have to be copied into subfolders of this one before the task starts.
    let merges = order.merges.iter().filter(|merge| mount.source.volume() == Some(&merge.into));
    let merges = merges
        .map(|merge| {
            Ok((
                volume_origin(&merge.from, Some(merge.from_number))?,
                check_volume_path(&merge.subpath)?,
            ))
        })
        .collect::<Result<_, String>>()?;

    Ok(PlannedMount {
        source,
        path: check_container_path(&mount.path)?,
        read_only: mount.read_only,
        content,
        merges,
        subpath: mount.subpath.as_deref().map(check_volume_path).transpose()?,
        // `tmpfs` is filled in later, if the mount has options that make it an in-memory volume.
        tmpfs: None,
        tmpfs_options: mount.tmpfs.clone(),
    })
}

fn check_volume_path(path: &str) -> Result<String, String> {
    let is_inside = !path.starts_with('/') && !path.split('/').any(|part| part == "..");
    is_inside
        .then(|| path.to_owned())
        .ok_or_else(|| format!("`{path}` is not a path inside a volume"))
}

/// Checks that a path can be used as a mount point in the container.
pub(super) fn check_container_path(path: &str) -> Result<String, String> {
    let path = path.trim_end_matches('/');
    if !path.starts_with('/') || path.split('/').any(|part| part == "..") {
        return Err(format!(
            "`{path}` is not a path inside the container: it must begin with `/` and be a path \
             below `/`, without `..`"
        ));
    }
    Ok(path.to_owned())
}
