//! The container settings that a service declares, such as its image and its mounts.

use super::container_options::ContainerOptions;
use crate::{
    base::{digest::Digest, units, units::option},
    network::network_options::{NetworkMode, NetworkOptions},
    volumes::nfs::NfsShare,
};
use alloc::{
    boxed::Box,
    collections::BTreeMap,
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use core::fmt;
use minicbor::{Decode, Encode};

pub use super::image::ImageConfig;
pub use crate::volumes::local_part::{LocationInVolume, OverwriteConsent};

/// The name suffix for images that hold a file or folder uploaded with cluster.js. Without it, the
/// image of the folder `./web` could have the same name as the image made by `build: "./web"`.
pub(crate) const FILES_SUFFIX: &str = ":files";

/// The part of a service's declaration that only containers have. `command`, `cwd`, `user` and
/// `env` of [`super::service::ServiceSpec`] replace or extend what the image says.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ContainerSpec {
    #[n(0)]
    pub image: Image,
    /// `None`: the image's entrypoint.
    #[n(1)]
    pub entrypoint: Option<Vec<String>>,
    #[n(2)]
    pub mounts: Vec<Mount>,
    /// Folders inside the container that are empty at each start and are kept in memory.
    #[n(3)]
    pub tmpfs: Vec<String>,
    /// Size of /dev/shm in bytes; `None`: 64 MiB, as Docker does.
    #[n(4)]
    pub shm_bytes: Option<u64>,
    /// The container cannot change the files of its image.
    #[n(5)]
    pub read_only: bool,
    #[n(6)]
    pub hostname: Option<String>,
    /// Whether a small first process reaps orphaned processes and forwards signals.
    #[n(7)]
    pub init: bool,
    /// Whether the task uses the node's network instead of a network namespace of its own.
    #[n(8)]
    pub host_network: bool,
    /// Whether the task sees the node's processes.
    #[n(9)]
    pub host_pids: bool,
    /// Capabilities (capabilities(7)) without `CAP_`, in capitals, like `NET_ADMIN`, or `ALL`.
    #[n(10)]
    pub capabilities_added: Vec<String>,
    #[n(11)]
    pub capabilities_dropped: Vec<String>,
    /// Gives the container all capabilities and devices, and disables the system call filter.
    #[n(12)]
    pub privileged: bool,
    /// Devices of the node, like `/dev/ttyUSB0`.
    #[n(13)]
    pub devices: Vec<String>,
    /// Further lines of /etc/hosts: name to address.
    #[n(14)]
    pub hosts: BTreeMap<String, String>,
    /// Maximum number of processes and threads.
    #[n(15)]
    pub pids_max: Option<u32>,
    /// Maximum number of open files per process.
    #[n(16)]
    pub files_max: Option<u64>,
    /// Files that the container finds at these absolute paths. They are kept in memory, never on
    /// the node's disk, because they may be secrets.
    #[n(17)]
    pub files: BTreeMap<String, TextOrSecret>,
    /// The duration of the task's lease (see [`crate::volumes::lease`]). It is the shortest lease
    /// that `place.at_most_one`, or `on_loss` or `mirrors` of one of the container's volumes,
    /// needs. It is part of the spec, so the state knows it for each task.
    #[n(22)]
    pub lease_ms: Option<u64>,
    /// Further options. `None`: all of them have their defaults.
    #[n(23)]
    pub extra_options: Option<Box<ContainerOptions>>,
    /// The image's `VOLUME`s. `None`: they were not looked up, because the service was declared
    /// with an earlier release.
    #[n(24)]
    pub image_volumes: Option<ImageVolumes>,
    /// Services whose mounts this container gets too. `mounts` already includes those mounts.
    #[n(25)]
    pub volumes_from: Option<Vec<VolumesFrom>>,
    /// Folders of the node that other services write to, and that overlap with folders of this
    /// container. These folders tie the container to their node.
    #[n(26)]
    pub shared_folders: Option<Vec<String>>,
}

/// The paths that an image declares with `VOLUME`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ImageVolumes {
    #[n(0)]
    At(#[n(0)] Vec<String>),
    /// `image_volumes: false`: the `VOLUME`s are ordinary folders of the container.
    #[n(1)]
    Off,
}

/// A value in cluster.js: a text, or `secret("name")`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum TextOrSecret {
    #[n(0)]
    Text(#[n(0)] String),
    /// The name of a secret of the service's project; in `files`, also a `secret_text`.
    #[n(1)]
    Secret(#[n(0)] String),
}

/// Formats the value as written in cluster.js: a secret is shown by its name, without its value.
impl fmt::Display for TextOrSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TextOrSecret::Text(text) => f.write_str(text),
            TextOrSecret::Secret(name) => f.write_str(&crate::base::secret_text::shown(name)),
        }
    }
}

/// Where a node has its CDI files. A device in the second folder overrides one in the first.
pub const CDI_FOLDERS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// Whether this entry of `devices` is a name of the Container Device Interface (CDI), like
/// `nvidia.com/gpu=all`, and not a path.
pub fn is_cdi_device(text: &str) -> bool {
    let is_name = |name: &str, allowed_punctuation: &str| {
        name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || allowed_punctuation.contains(c))
    };
    let Some((kind, device)) = text.split_once('=') else { return false };
    let Some((vendor, class)) = kind.split_once('/') else { return false };
    is_name(vendor, "-_.") && is_name(class, "-_.") && is_name(device, "-_.:")
}

/// Tells the user how to make the CDI file that describes this device.
pub fn cdi_hint(device: &str) -> &'static str {
    match device.split('/').next() {
        Some("nvidia.com") => {
            "install the NVIDIA Container Toolkit, and run `sudo nvidia-ctk cdi generate \
             --output=/etc/cdi/nvidia.yaml`"
        }
        Some("amd.com") => "install the AMD Container Toolkit, and run `sudo amd-ctk cdi generate`",
        _ => "put the vendor's CDI file into /etc/cdi",
    }
}

/// An option whose Compose field earlier releases accepted and ignored.
struct AddedOption {
    /// The feature level that introduced the option.
    feature_level: u32,
    is_set: fn(&ContainerSpec) -> bool,
    clear: fn(&mut ContainerSpec),
}

/// A row of [`ADDED_OPTIONS`] for the field of `ContainerOptions` that has the option's name.
macro_rules! added_field {
    ($field:ident, $level:literal) => {
        AddedOption {
            feature_level: $level,
            is_set: |container| container.extra_options.iter().any(|it| it.$field.is_some()),
            clear: |container| container.extra_options.iter_mut().for_each(|it| it.$field = None),
        }
    };
}

/// The release that introduced each [`AddedOption`]. The feature level of a spec and the evaluation
/// of older versions follow from this table.
const ADDED_OPTIONS: &[AddedOption] = &[
    added_field!(unset_env, 10),
    // `shared_tmpfs`
    AddedOption {
        feature_level: 10,
        is_set: |container| container.mounts.iter().any(|mount| mount.tmpfs.is_some()),
        clear: |container| container.mounts.retain(|mount| mount.tmpfs.is_none()),
    },
    added_field!(swap, 11),
    added_field!(oom_score_adj, 11),
    added_field!(ipv4_addresses, 12),
    added_field!(ipv6, 14),
];

impl ContainerSpec {
    pub fn new(image: Image) -> ContainerSpec {
        ContainerSpec {
            image,
            entrypoint: None,
            mounts: Vec::new(),
            tmpfs: Vec::new(),
            shm_bytes: None,
            read_only: false,
            hostname: None,
            init: false,
            host_network: false,
            host_pids: false,
            capabilities_added: Vec::new(),
            capabilities_dropped: Vec::new(),
            privileged: false,
            devices: Vec::new(),
            hosts: BTreeMap::new(),
            pids_max: None,
            files_max: None,
            files: BTreeMap::new(),
            lease_ms: None,
            extra_options: None,
            image_volumes: None,
            volumes_from: None,
            shared_folders: None,
        }
    }

    /// Whether the container needs a runner newer than feature level 7. A runner of feature level 7
    /// skips the fields that it does not know, and would build a different container.
    pub fn needs_newer_runner(&self) -> bool {
        self.extra_options.is_some()
            || self.has_nfs()
            || self.mounts.iter().any(|mount| {
                mount.initial_content.is_some() || mount.location_in_volume().is_some()
            })
    }

    /// Whether a mount has `subpath` or `tmpfs`. An earlier runner would mount the volume's whole
    /// folder instead.
    pub(crate) fn has_mounts_of_level_10(&self) -> bool {
        self.mounts.iter().any(|mount| mount.subpath.is_some() || mount.tmpfs.is_some())
    }

    /// The newest feature level among the [`ADDED_OPTIONS`] that are set, or 0.
    pub(super) fn level_of_added_options(&self) -> u32 {
        let set = ADDED_OPTIONS.iter().filter(|option| (option.is_set)(self));
        set.map(|option| option.feature_level).max().unwrap_or(0)
    }

    /// If the service is from a Compose file, clears the `ADDED_OPTIONS` that came after the
    /// feature level `level`. A release with that level accepted these fields of a Compose file,
    /// but ignored them.
    pub fn clear_options_added_after(&mut self, level: u32) {
        if self.is_from_compose() {
            for option in ADDED_OPTIONS.iter().filter(|option| option.feature_level > level) {
                (option.clear)(self);
            }
        }
    }

    pub fn has_nfs(&self) -> bool {
        self.mounts.iter().any(|mount| matches!(mount.source, MountSource::Nfs(_)))
    }

    /// Returns whether the container uses a field that came with feature level 8, and that older
    /// builds would ignore.
    pub(super) fn has_fields_of_level_8(&self) -> bool {
        let has_fingerprint = |mount: &Mount| matches!(&mount.source, MountSource::Local(files) if files.fingerprint.is_some());
        let is_set = self.image_volumes.is_some()
            || self.volumes_from.is_some()
            || self.shared_folders.is_some();
        is_set || self.needs_newer_runner() || self.mounts.iter().any(has_fingerprint)
    }

    /// Returns the mounts whose volumes must be filled with files from `old_container`, the
    /// container that this one replaces in an update. The old container has those files outside of
    /// any volume, so they would otherwise be lost with it.
    pub fn mounts_needing_old_files<'a>(&'a self, old_container: &ContainerSpec) -> Vec<&'a Mount> {
        let needs_old_files = |mount: &&Mount| {
            self.newly_covers_image_volume(mount, old_container)
                || mount.moves_uploaded_file_into_volume(old_container)
        };
        self.mounts.iter().filter(needs_old_files).collect()
    }

    /// Returns whether `mount` puts a volume over a folder that the image declares with `VOLUME`,
    /// and whose data `old_container` has kept in its own file system.
    fn newly_covers_image_volume(&self, mount: &Mount, old_container: &ContainerSpec) -> bool {
        // Files are copied only into a whole, writable volume without Docker's option `nocopy`.
        let is_volume = matches!(mount.source, MountSource::Volume(_));
        let is_nocopy = mount.initial_content == Some(MountContent::Nothing);
        if !is_volume || is_nocopy || mount.read_only || mount.subpath.is_some() {
            return false;
        }

        let old_mount_paths = old_container.mounts.iter().map(|old| &old.path);
        let was_mounted =
            old_mount_paths.chain(&old_container.tmpfs).any(|old| contains(old, &mount.path));
        !was_mounted && self.volumes_of_image().iter().any(|path| contains(&mount.path, path))
    }

    /// Returns the image's `VOLUME`s. Empty if they are unknown or turned off.
    pub fn volumes_of_image(&self) -> &[String] {
        if let Some(ImageVolumes::At(paths)) = &self.image_volumes { paths } else { &[] }
    }

    pub fn network_options(&self) -> Option<&NetworkOptions> {
        self.extra_options.as_ref()?.network.as_ref()
    }

    pub fn network_mode(&self) -> Option<&NetworkMode> {
        self.network_options()?.mode.as_ref()
    }

    /// Whether the service has Compose's defaults.
    pub fn is_from_compose(&self) -> bool {
        self.extra_options.as_ref().is_some_and(|surroundings| surroundings.compose)
    }

    /// Returns each option's name in cluster.js and its value as text, so that `disco plan` can
    /// show what changes. An option that is not set has an empty value.
    pub(crate) fn options(&self) -> Vec<(String, Vec<String>)> {
        // The pattern has no `..` on purpose, so that the compiler reports a new field that is
        // missing here.
        let ContainerSpec {
            image,
            entrypoint,
            mounts,
            tmpfs,
            shm_bytes,
            read_only,
            hostname,
            init,
            host_network,
            host_pids,
            capabilities_added,
            capabilities_dropped,
            privileged,
            devices,
            hosts,
            pids_max,
            files_max,
            files,
            lease_ms,
            extra_options,
            image_volumes,
            volumes_from,
            shared_folders: shares,
        } = self;

        let extra_options = extra_options.as_deref().cloned().unwrap_or_default();
        let with_options = |path: &String| {
            extra_options
                .tmpfs
                .get(path)
                .map_or(path.clone(), |options| format!("{path}:{options}"))
        };
        let flag = |name: &str, is_on: &bool| option(name, is_on.then(|| "true".into()));

        let mut options = vec![
            option("image", [image.to_string()]),
            option("entrypoint", entrypoint.clone().unwrap_or_default()),
            option("volumes", mounts.iter().map(Mount::to_string)),
            option("volumes_from", volumes_from.iter().flatten().map(VolumesFrom::to_string)),
            option(
                "image_volumes",
                (*image_volumes == Some(ImageVolumes::Off)).then(|| "false".into()),
            ),
            option("shares", shares.clone().unwrap_or_default()),
            option("tmpfs", tmpfs.iter().map(with_options)),
            option("shm", shm_bytes.map(units::size)),
            flag("read_only", read_only),
            option("hostname", hostname.clone()),
            flag("init", init),
            option(
                "network",
                host_network
                    .then(|| "host".into())
                    .or(self.network_mode().map(NetworkMode::as_declared)),
            ),
            option("pid", host_pids.then(|| "host".into())),
            option("capabilities.add", capabilities_added.clone()),
            option("capabilities.drop", capabilities_dropped.clone()),
            flag("privileged", privileged),
            option("devices", devices.clone()),
            option("pids", pids_max.map(|max| max.to_string())),
            option("lease", lease_ms.map(units::duration)),
        ];

        // Options with a key of their own, like `hosts.NAME`.
        if !extra_options.limits.contains_key("nofile") {
            options.push(option("limits.nofile", files_max.map(|max| max.to_string())));
        }
        options.extend(extra_options.options());
        options.extend(
            hosts.iter().map(|(name, address)| option(&format!("hosts.{name}"), [address.clone()])),
        );
        options.extend(
            files
                .iter()
                .map(|(path, content)| option(&format!("files.{path}"), [content.to_string()])),
        );
        options
    }

    /// The names of the mounted volumes.
    pub fn volumes(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().filter_map(|mount| mount.source.volume())
    }

    /// The mounted paths beside cluster.js for which `disco` has not supplied the content yet.
    pub fn missing_files(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Local(LocalFiles { path, packed: None, volume: None, .. }) => {
                Some(path.as_str())
            }
            _ => None,
        })
    }

    /// The images that hold files uploaded with cluster.js.
    pub fn file_images(&self) -> impl Iterator<Item = Image> {
        self.mounts.iter().filter_map(|mount| {
            if let MountSource::Local(files) = &mount.source { files.image() } else { None }
        })
    }

    /// The digests of all images that a node needs for this container.
    pub fn digests(&self) -> impl Iterator<Item = Digest> {
        self.image.digest.into_iter().chain(self.file_images().filter_map(|image| image.digest))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Image {
    /// As it was declared: `postgres:16`.
    #[n(0)]
    pub name: String,
    /// The manifest digest that the name resolved to when the service was declared or its image was
    /// updated. Pinning it ensures that all nodes run the same image. `None` only while the
    /// declaration is being read.
    #[n(1)]
    pub digest: Option<Digest>,
}

impl Image {
    /// Returns the host of the image's registry, with its port if it has one. As in Docker, the
    /// first part of the name is a host only if it has a dot or a port, or is `localhost`.
    /// Otherwise the image is from Docker Hub.
    pub fn registry(&self) -> &str {
        match self.name.split_once('/') {
            Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => host,
            _ => "docker.io",
        }
    }
}

/// Formats the image like `nginx:1 (4f0d2f8a91c3)`. The digits are the beginning of the digest,
/// which distinguishes images with the same name.
impl fmt::Display for Image {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        match &self.digest {
            Some(digest) if !self.name.contains('@') => write!(f, " ({})", &digest.hex()[..12]),
            _ => Ok(()),
        }
    }
}

/// A folder or file that a container gets from outside of its image.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Mount {
    #[n(0)]
    pub source: MountSource,
    /// The absolute path inside the container.
    #[n(1)]
    pub path: String,
    #[n(2)]
    pub read_only: bool,
    /// What a new volume begins with. `None`: the files that the image has at this path.
    #[n(3)]
    pub initial_content: Option<MountContent>,
    /// Mount only this folder or file of the volume (feature level 10).
    #[n(4)]
    pub subpath: Option<String>,
    /// The volume's files are in a tmpfs with these options. The volume's folder stays empty; it
    /// only keeps the volume's services on one node (feature level 10).
    #[n(5)]
    pub tmpfs: Option<String>,
}

/// What a new volume begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum MountContent {
    /// The volume begins empty (`nocopy`).
    #[n(0)]
    Nothing,
    /// The volume begins with the image's files, as with `None`. It is an anonymous volume, which
    /// stands for a `VOLUME` of the image.
    #[n(1)]
    FromImage,
}

impl Mount {
    /// Returns whether this mount keeps a single file from the project's folder, like `./app.db`,
    /// in a volume, whereas `old_container` has written to its own copy of that file.
    fn moves_uploaded_file_into_volume(&self, old_container: &ContainerSpec) -> bool {
        let is_file_in_volume = self.location_in_volume().is_some_and(|location| location.is_file);
        let is_same_mount_without_volume = |old: &Mount| {
            old.path == self.path
                && !old.read_only
                && old.source.volume().is_none()
                && old.source.as_declared() == self.source.as_declared()
        };
        is_file_in_volume && old_container.mounts.iter().any(is_same_mount_without_volume)
    }
    pub fn new(source: MountSource, path: String, read_only: bool) -> Mount {
        Mount { source, path, read_only, initial_content: None, subpath: None, tmpfs: None }
    }

    /// Returns where the mounted file or folder lies in its volume, if the source is beside
    /// cluster.js.
    pub fn location_in_volume(&self) -> Option<&LocationInVolume> {
        if let MountSource::Local(files) = &self.source {
            files.location_in_volume.as_deref()
        } else {
            None
        }
    }

    /// Returns the uploaded file if the mount is writable but has no volume. The tasks on a node
    /// share one copy of such a file, which outlives them.
    pub fn shared_file(&self) -> Option<&LocalFiles> {
        let MountSource::Local(files) = &self.source else { return None };
        (!self.read_only && files.volume.is_none() && files.packed.is_some()).then_some(files)
    }

    /// Whether the mount has an `OverwriteConsent` with `on_devices`.
    pub(crate) fn has_consent_for_devices(&self) -> bool {
        let MountSource::Local(files) = &self.source else { return false };
        let in_volume = files.location_in_volume.iter().flat_map(|it| &it.overwrite);
        files.overwrite.iter().chain(in_volume).any(|consent| consent.on_devices.is_some())
    }

    /// See [`LocationInVolume::is_from_restart`].
    pub fn is_from_restart(&self) -> bool {
        self.location_in_volume().is_some_and(|part| part.is_from_restart.is_some())
    }
}

/// Whether the path `inner` is `outer`, or lies below it.
pub fn contains(outer: &str, inner: &str) -> bool {
    inner
        .strip_prefix(outer.trim_end_matches('/'))
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum MountSource {
    /// The full name of a volume, like `data` or `blog/data`.
    #[n(0)]
    Volume(#[n(0)] String),
    /// An absolute path on the node.
    #[n(1)]
    Node(#[n(0)] String),
    /// A file or folder beside cluster.js.
    #[n(2)]
    Local(#[n(0)] LocalFiles),
    #[n(250)]
    Nfs(#[n(0)] NfsShare),
}

/// A file or folder beside cluster.js, as a container gets it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LocalFiles {
    /// The path as declared, like `./site`. In the state, the path begins with the project's name,
    /// like `blog/./site`.
    #[n(0)]
    pub path: String,
    /// The packed content. `None`: the folder was not sent, or `FileList` does not have the path
    /// yet.
    #[n(1)]
    pub packed: Option<PackedContent>,
    /// The volume that holds the files, if a container writes to them or to a folder around them.
    #[n(2)]
    pub volume: Option<String>,
    /// A digest of the content without the file times, which differ after each checkout. While this
    /// digest stays the same, the service keeps its `packed`.
    #[n(3)]
    pub fingerprint: Option<Digest>,
    /// Where the path lies in `volume`. If this is `None` although there is a volume, the mount was
    /// declared with an earlier release, and only a new volume gets the content of `packed`.
    #[n(4)]
    pub location_in_volume: Option<Box<LocationInVolume>>,
    /// Like `LocationInVolume::overwrite`, for a file without a volume (feature level 14).
    #[n(5)]
    pub overwrite: Option<OverwriteConsent>,
}

/// The packed content of a file or folder. The image's layer contains it under the name `CONTENT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PackedContent {
    /// The digest of the image's manifest.
    #[n(0)]
    pub image: Digest,
    /// The digest of its only layer.
    #[n(1)]
    pub layer: Digest,
}

/// The name of a packed file or folder in its layer.
pub const CONTENT: &str = "content";

impl LocalFiles {
    /// Returns whether a new upload changes the files that the container sees. The exception is a
    /// volume that an earlier release has declared, which is filled only once, at its creation.
    fn follows_uploads(&self) -> bool {
        self.volume.is_none() || self.location_in_volume.is_some()
    }
    pub fn new(path: String) -> LocalFiles {
        LocalFiles {
            path,
            packed: None,
            volume: None,
            fingerprint: None,
            location_in_volume: None,
            overwrite: None,
        }
    }

    /// Whether both have the same content, even if it was packed with other file times.
    pub fn has_same_upload(&self, other: &LocalFiles) -> bool {
        match (self.fingerprint, other.fingerprint) {
            (Some(own), Some(others)) => own == others,
            _ => self.packed == other.packed,
        }
    }

    /// The path as cluster.js has it, without the name of the project.
    pub fn declared_path(&self) -> &str {
        &self.path[self.path.find("./").unwrap_or(0)..]
    }

    /// The image in which the content is delivered to nodes.
    pub fn image(&self) -> Option<Image> {
        self.packed.map(|packed| Image { name: image_name(&self.path), digest: Some(packed.image) })
    }
}

/// The name that the cluster uses for the image that contains this file or folder.
pub fn image_name(path: &str) -> String {
    format!("{path}{FILES_SUFFIX}")
}

impl MountSource {
    /// The name of the volume; `None` if the source is not a volume.
    pub fn volume(&self) -> Option<&str> {
        match self {
            MountSource::Volume(name) => Some(name),
            MountSource::Local(files) => files.volume.as_deref(),
            MountSource::Node(_) | MountSource::Nfs(_) => None,
        }
    }

    /// Returns the source as it is written in cluster.js.
    pub fn as_declared(&self) -> &str {
        match self {
            MountSource::Volume(source) | MountSource::Node(source) => source,
            MountSource::Local(files) => &files.path,
            MountSource::Nfs(share) => &share.source,
        }
    }
}

/// Formats the mount as written in cluster.js: `data:/var/lib/data:ro`. If the source is beside
/// cluster.js, the first digits of its digest follow, so that `disco plan` shows when its content
/// changes: `./site:/site:ro (4f0d2f8a91c3)`.
impl fmt::Display for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Begin with Docker's short syntax, like `data:/var/lib/data:ro,nocopy`.
        write!(f, "{}:{}", self.source.as_declared(), self.path)?;
        let options = [
            self.read_only.then(|| "ro".into()),
            (self.initial_content == Some(MountContent::Nothing)).then(|| "nocopy".into()),
            self.subpath.as_ref().map(|path| format!("subpath={path}")),
        ];
        let options: Vec<String> = options.into_iter().flatten().collect();
        if !options.is_empty() {
            write!(f, ":{}", options.join(","))?;
        }
        if self.tmpfs.is_some() {
            f.write_str(" (tmpfs)")?;
        }
        match &self.source {
            // These files are uploaded from the project's folder, and `packed` identifies the
            // upload. Add the start of its digest, so that an edit shows as a change of the mount.
            MountSource::Local(files) => {
                let Some(content) = &files.packed else { return Ok(()) };
                // Omit the digest if the container never sees later uploads.
                if !files.follows_uploads() {
                    return Ok(());
                }
                // Also say if the files were uploaded by `disco restart`, rather than by a deploy.
                let origin = if self.is_from_restart() { ", from a restart" } else { "" };
                write!(f, " ({}{origin})", &content.layer.hex()[..12])
            }
            MountSource::Nfs(share) => write!(f, " (NFS, {})", share.options),
            _ => Ok(()),
        }
    }
}

/// One entry of the option `volumes_from`.
#[derive(Clone, Debug, PartialEq, Eq, minicbor::Encode, minicbor::Decode)]
pub struct VolumesFrom {
    #[n(0)]
    pub service: String,
    /// All mounts of the service become read-only.
    #[n(1)]
    pub read_only: bool,
}

impl VolumesFrom {
    /// Reads `SERVICE`, `SERVICE:ro` or `SERVICE:rw`. Does not check the name.
    pub fn parse(text: &str) -> VolumesFrom {
        let read_only = text.strip_suffix(":ro");
        VolumesFrom {
            service: read_only.or(text.strip_suffix(":rw")).unwrap_or(text).into(),
            read_only: read_only.is_some(),
        }
    }
}

impl core::fmt::Display for VolumesFrom {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{}{}", self.service, if self.read_only { ":ro" } else { "" })
    }
}
