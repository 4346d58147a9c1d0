//! Tasks that run in a container: what a service declares, and what the configuration of its image contains.

use super::{
    digest::Digest,
    health::Health,
    units::{self, option},
};
use alloc::{
    collections::BTreeMap,
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use core::fmt;
use minicbor::{Decode, Encode};

/// The name suffix for images that hold a file or folder uploaded with cluster.js. Without it, the image of the folder `./web` could have
/// the same name as the image made by `build: "./web"`.
pub(super) const FILES_SUFFIX: &str = ":files";

/// The part of a service's declaration that only containers have. `command`, `cwd`, `user` and `env` of [`super::service::ServiceSpec`]
/// replace or extend what the image says.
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
    /// Files that the container finds at these absolute paths. They are kept in memory, never on the node's disk, because they may be
    /// secrets.
    #[n(17)]
    pub files: BTreeMap<String, Content>,
    /// The duration of the task's lease, which is the shortest `on_loss.restore` among the container's volumes; see [`super::lease`]. It is
    /// part of the spec, so the state knows it for each task.
    #[n(22)]
    pub lease_ms: Option<u64>,
}

/// A value in cluster.js: a text, or `secret("name")`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Content {
    #[n(0)]
    Text(#[n(0)] String),
    /// The name of a secret of the service's project.
    #[n(1)]
    Secret(#[n(0)] String),
}

/// Formats the value as written in cluster.js: a secret is shown by its name, without its value.
impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Content::Text(text) => f.write_str(text),
            Content::Secret(name) => write!(f, "secret(\"{name}\")"),
        }
    }
}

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
        }
    }

    /// Returns each option's name, as written in cluster.js, and its value. See `ServiceSpec::options`.
    pub(super) fn options(&self) -> Vec<(String, Vec<String>)> {
        // The pattern has no `..` on purpose, so that the compiler reports a new field that is missing here.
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
        } = self;
        let flag = |name: &str, on: &bool| option(name, on.then(|| "true".into()));
        let mut options = vec![
            option("image", [image.to_string()]),
            option("entrypoint", entrypoint.clone().unwrap_or_default()),
            option("volumes", mounts.iter().map(Mount::to_string)),
            option("tmpfs", tmpfs.clone()),
            option("shm", shm_bytes.map(units::size)),
            flag("read_only", read_only),
            option("hostname", hostname.clone()),
            flag("init", init),
            option("network", host_network.then(|| "host".into())),
            option("pid", host_pids.then(|| "host".into())),
            option("capabilities.add", capabilities_added.clone()),
            option("capabilities.drop", capabilities_dropped.clone()),
            flag("privileged", privileged),
            option("devices", devices.clone()),
            option("pids", pids_max.map(|max| max.to_string())),
            option("limits.nofile", files_max.map(|max| max.to_string())),
            option("on_loss", lease_ms.map(units::duration)),
        ];
        options.extend(hosts.iter().map(|(name, address)| option(&format!("hosts.{name}"), [address.clone()])));
        options.extend(files.iter().map(|(path, content)| option(&format!("files.{path}"), [content.to_string()])));
        options
    }

    /// The names of the mounted volumes.
    pub fn volumes(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().filter_map(|mount| mount.source.volume())
    }

    /// The mounted paths beside cluster.js for which `disco` has not supplied the content yet.
    pub fn missing_files(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Local(LocalFiles { path, packed: None, volume: None }) => Some(path.as_str()),
            _ => None,
        })
    }

    /// The images that hold files uploaded with cluster.js.
    pub fn file_images(&self) -> impl Iterator<Item = Image> {
        self.mounts.iter().filter_map(|mount| if let MountSource::Local(files) = &mount.source { files.image() } else { None })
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
    /// The manifest digest that the name resolved to when the service was declared or its image was updated. Pinning it ensures that all
    /// nodes run the same image. `None` only while the declaration is being read.
    #[n(1)]
    pub digest: Option<Digest>,
}

impl Image {
    /// The host of its registry, with a port if there is one. As in Docker, the first part of the name is a host only if it has a dot or a
    /// port, or is `localhost`. Otherwise the image is from Docker Hub.
    pub fn registry(&self) -> &str {
        match self.name.split_once('/') {
            Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => host,
            _ => "docker.io",
        }
    }
}

/// `nginx:1 (4f0d2f8a91c3)`: the digits are the beginning of the digest, which distinguishes images with the same name.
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
}

/// A file or folder beside cluster.js, as a container gets it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LocalFiles {
    /// The path as declared, like `./site`. In the state, the path begins with the project's name, like `blog/./site`.
    #[n(0)]
    pub path: String,
    /// The packed content. `None`: the folder is empty, its volume exists already, or `FileList` does not have the path yet.
    #[n(1)]
    pub packed: Option<Packed>,
    /// Set if a container writes to the folder: the volume that takes the folder's place. A new volume is initialized from `packed`.
    #[n(2)]
    pub volume: Option<String>,
}

/// The packed content of a file or folder. The image's layer contains it under the name `CONTENT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Packed {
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
    pub fn new(path: String) -> LocalFiles {
        LocalFiles { path, packed: None, volume: None }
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
            MountSource::Node(_) => None,
        }
    }

    /// Returns the source as it is written in cluster.js.
    pub fn as_declared(&self) -> &str {
        match self {
            MountSource::Volume(source) | MountSource::Node(source) => source,
            MountSource::Local(files) => &files.path,
        }
    }
}

/// Formats the mount as written in cluster.js: `data:/var/lib/data:ro`. If the source is beside cluster.js and has not become a volume, the
/// first digits of its digest follow, so that `disco plan` shows when its content changes: `./site:/site:ro (4f0d2f8a91c3)`.
impl fmt::Display for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}{}", self.source.as_declared(), self.path, if self.read_only { ":ro" } else { "" })?;
        match &self.source {
            MountSource::Local(LocalFiles { packed: Some(packed), volume: None, .. }) => write!(f, " ({})", &packed.layer.hex()[..12]),
            _ => Ok(()),
        }
    }
}

/// What an image's configuration says about its containers (OCI image specification, "Image Configuration").
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ImageConfig {
    /// The digests of the unpacked layers (`rootfs.diff_ids`); the lowest layer comes first.
    #[n(0)]
    pub layers: Vec<Digest>,
    #[n(1)]
    pub entrypoint: Vec<String>,
    #[n(2)]
    pub command: Vec<String>,
    /// `NAME=value`.
    #[n(3)]
    pub env: Vec<String>,
    /// `user`, `user:group`, or their numbers; empty: root.
    #[n(4)]
    pub user: String,
    #[n(5)]
    pub cwd: String,
    /// Like `SIGTERM`; empty: not given.
    #[n(6)]
    pub stop_signal: String,
    /// Paths that the image declares as volumes.
    #[n(7)]
    pub volumes: Vec<String>,
    #[n(8)]
    pub health: Option<Health>,
}
