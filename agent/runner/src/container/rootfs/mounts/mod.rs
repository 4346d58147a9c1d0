//! Attaches volumes, folders of the node and uploaded files to a container, in three steps. `open`
//! opens their sources as detached mounts (open_tree(2)) while the node's files are visible. After
//! `pivot_root`, `fill` copies files into them, and `attach` mounts them at their paths.
//!
//! A "part" is a file or folder in a volume that holds a copy of an upload, like `./config`.

mod attach;
mod bind;
mod fill;
mod open;
mod uploads;

pub(crate) use attach::create_mount_point;
pub(super) use attach::is_harmless_device;
pub(crate) use bind::protected_folders;
pub(in crate::container) use {
    attach::attach,
    fill::fill,
    open::{open, open_in_writable_layer},
};

use crate::{
    container::{
        planned_mounts::{MountOrigin, PlannedMount},
        rootfs::local_parts::{OpenMerge, OpenPart},
        volumes::{
            folders::{InitialContent, UnfilledVolume},
            refill::Ownership,
        },
    },
    error::{RunnerError, cannot},
};
use disco_model::services::task::WithheldFiles;
use rustix::mount::{OpenTreeFlags, open_tree};
use std::{collections::BTreeMap, fs::File, os::fd::OwnedFd, path::PathBuf};

/// The folder with a container's own files, in its task's folder.
pub(crate) const UPPER: &str = "upper";

/// All mounts of a container, with their sources on the node opened.
pub(in crate::container) struct OpenedMounts<'a> {
    /// As in the plan: outer folders come first.
    pub mounts: Vec<OpenedMount<'a>>,
    volumes: BTreeMap<&'a MountOrigin, Volume>,
    /// The folder `COPIES`. `None`: no mount needs it.
    copies: Option<OwnedFd>,
    /// The file that tells the runner which changes were not delivered. `None`: no mount is a part
    /// or a shared file.
    conflict_report: Option<File>,
    /// The changes that were not delivered, as far as they are known.
    conflicts: Vec<WithheldFiles>,
}

pub(in crate::container) struct OpenedMount<'a> {
    mount: &'a PlannedMount,
    /// `None`: the image's own folder, a link to the daemon's socket, or a part or subpath that
    /// [`fill`] has not opened yet.
    detached_mount: Option<OwnedFd>,
    /// Parts that the container must not see, relative to the source.
    hidden: Vec<PathBuf>,
    part: Option<OpenPart<'a>>,
    /// A further mount of a folder that gets the image's files if it is empty.
    to_fill: Option<FillTarget>,
}

struct FillTarget {
    /// A second detached mount of the folder, through which it is filled.
    scratch_mount: OwnedFd,
    ownership: Ownership,
}

impl OpenedMount<'_> {
    /// Where it will be in the container.
    pub(in crate::container) fn path(&self) -> &str {
        &self.mount.path
    }

    pub(super) fn is_folder_of_node(&self) -> bool {
        matches!(self.mount.source, MountOrigin::Node(_)) && self.detached_mount.is_some()
    }
}

/// A volume that has just been created, and what it must be filled with.
struct NewVolume {
    volume: UnfilledVolume,
    content: InitialContent,
    /// The path of its first mount in the container.
    container_path: PathBuf,
}

/// What [`fill`] needs of a volume.
struct Volume {
    /// A further mount of the volume, through which it is filled.
    scratch_mount: OwnedFd,
    /// `None` if the volume has been filled before.
    unfilled: Option<NewVolume>,
    /// A mount of the folder with its notes, if it has parts.
    metadata_folder: Option<OwnedFd>,
    merges: Vec<OpenMerge>,
}

fn no_subpath(mount: &PlannedMount, subpath: &str) -> RunnerError {
    format!(
        "the volume for {} has no `{subpath}`: create it first, from a service that mounts the \
         whole volume",
        mount.path
    )
    .into()
}

/// Copies the mount of a folder or file, with the mounts below it.
fn clone_mount(source: &OwnedFd) -> Result<OwnedFd, RunnerError> {
    let copy = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    open_tree(source, "", copy | OpenTreeFlags::AT_EMPTY_PATH | OpenTreeFlags::AT_RECURSIVE)
        .map_err(cannot("copy a mount of this node"))
}
