//! Decides which of the mounted files and folders beside cluster.js share a volume.
//!
//! Suppose that one container mounts `./data`, and another writes to `./data/media`. Both must see
//! the same files. So Disco creates one volume for `./data`, with `media` as a subfolder.

use crate::services::{
    container::{LocationInVolume, MountSource, contains},
    service::ServiceSpec,
};
use alloc::{borrow::ToOwned, collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// The paths for which a project has volumes, as written in cluster.js. The value says whether the
/// path is a file.
pub type LocalVolumes = BTreeMap<String, bool>;

/// The paths for which the volumes of one declaration stand.
pub struct VolumeRoots(Vec<String>);

impl VolumeRoots {
    /// Decides which paths of the project folder get a volume. Nested paths like `./data` and
    /// `./data/media` must show the same files, so each writable mount gets the volume of the
    /// outermost mounted path around it.
    ///
    /// The paths in `existing` have volumes already. If `./data` is one of them, `./data/media`
    /// stays in that volume, even if no service mounts `./data` any more. Services with several
    /// replicas are ignored, because they may not use such a volume.
    pub fn new<'a>(
        services: impl Iterator<Item = &'a ServiceSpec>,
        existing: &LocalVolumes,
    ) -> VolumeRoots {
        VolumeRoots::of_services(services.filter(|spec| spec.has_one_task()), existing, |_| false)
    }

    /// Like [`VolumeRoots::new`], for all `services`. The mounts of the paths that `is_left_out`
    /// accepts do not cause a volume.
    pub(super) fn of_services<'a>(
        services: impl Iterator<Item = &'a ServiceSpec>,
        existing: &LocalVolumes,
        is_left_out: impl Fn(&str) -> bool,
    ) -> VolumeRoots {
        let containers = services.filter_map(|spec| spec.container.as_ref());
        let mounts = containers
            .flat_map(|container| &container.mounts)
            .filter(|mount| matches!(mount.source, MountSource::Local(_)));
        let mounts: Vec<(&str, bool)> =
            mounts.map(|mount| (mount.source.as_declared(), mount.read_only)).collect();
        let known_paths =
            || mounts.iter().map(|(path, _)| *path).chain(existing.keys().map(String::as_str));
        let outermost = |path: &str| {
            known_paths()
                .filter(|outer| contains(outer, path))
                .min_by_key(|outer| outer.len())
                .map(str::to_owned)
        };
        VolumeRoots(
            mounts
                .iter()
                .filter(|(path, read_only)| !read_only && !is_left_out(path))
                .filter_map(|(path, _)| outermost(path))
                .collect(),
        )
    }

    /// Returns the volume's root path and the location inside the volume for a `path` of the
    /// project folder, or `None` if no volume contains the path. A volume that stands for a single
    /// file holds that file under its name.
    pub fn locate(&self, path: &str, is_file: bool) -> Option<LocationInVolume> {
        let root = self.0.iter().find(|root| contains(root, path))?;
        let below =
            if is_file && root == path { path.rsplit('/').next()? } else { below(root, path) };
        Some(LocationInVolume {
            root: root.clone(),
            subpath: below.to_owned(),
            is_file,
            ..LocationInVolume::default()
        })
    }
}

/// The rest of `path` below `root`, which contains it.
pub fn below<'a>(root: &str, path: &'a str) -> &'a str {
    path[root.len()..].trim_start_matches('/')
}

/// An order to merge two volumes, because the path of one volume now lies inside the path of the
/// other. The inner volume's files are copied into the outer volume before a task uses the outer
/// volume.
///
/// If the inner path, such as `./data/media`, already has its own volume when you also mount
/// `./data`, Disco merges the two volumes. Disco stops the inner volume's services, copies its
/// files into the outer volume, and moves the inner volume to the trash. Both volumes must be on
/// the same node (`disco volume move`). If the volumes have different files with the same name, the
/// outer volume's file is renamed to `NAME.before-merge`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct VolumeMerge {
    /// The full name of the inner volume.
    #[n(0)]
    pub from: String,
    #[n(1)]
    pub from_number: u64,
    /// The full name of the outer volume.
    #[n(2)]
    pub into: String,
    /// The folder inside the outer volume that gets the files.
    #[n(3)]
    pub subpath: String,
}
