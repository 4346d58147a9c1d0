//! Files and folders beside the project's script, cluster.js, that are mounted into containers,
//! like `volumes: ["./site:/usr/share/nginx/html:ro"]`.
//!
//! The command-line client packs each of them into an image with one layer, and uploads it. A path
//! that a service writes to becomes a volume, so that the writes survive updates. Later uploads are
//! then merged into that volume. A writable file of a service with several replicas gets no volume:
//! the tasks on each node share one copy of it.

use super::{
    backup_options::BackupOptions,
    local_part::DeviceConflict,
    local_volumes::{LocalVolumes, VolumeRoots, below},
};
use crate::{
    base::{codec, digest::Digest, limits::NAME_BYTES_MAX, names::ProjectName},
    services::{
        container::{
            ContainerSpec, FILES_SUFFIX, Image, LocalFiles, LocationInVolume, Mount, MountSource,
            OverwriteConsent, PackedContent, TextOrSecret, contains, image_name,
        },
        image,
        service::{Replicas, ServiceSpec},
    },
};
use alloc::{
    borrow::ToOwned,
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec::Vec,
};
use core::fmt;
use minicbor::{Decode, Encode};

/// The name of the module that holds the list. It cannot collide with a user's module, because the
/// names of those modules never begin with a dot.
pub const LIST: &str = ".files";
/// The kind of log commands from which nodes keep the files that tasks share without a volume.
pub const SHARED_FILES_LEVEL: u32 = 14;
/// Entries that a new disk or a new checkout has in a folder without data.
pub const PLACEHOLDERS: [&str; 4] = ["lost+found", ".gitkeep", ".gitignore", ".keep"];

/// Whether this is the name of an image that holds files uploaded with cluster.js.
pub fn is_image_name(name: &str) -> bool {
    image::owner(name).is_some() && name.ends_with(FILES_SUFFIX)
}

/// A file or folder that `disco` has to pack before it applies the modules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequiredUpload {
    pub path: String,
    /// True if the path lies in a volume, so that it need not exist.
    pub is_written: bool,
    /// True if that volume exists already, so that the services can run without the content.
    pub has_volume: bool,
    /// The upload from which the new one takes the files that the checkout lacks.
    pub earlier: Option<EarlierUpload>,
}

/// The upload on which the next upload of a path builds.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct EarlierUpload {
    /// The path as declared. For a newly mounted path, this may be a folder around it.
    #[n(0)]
    pub path: String,
    #[n(1)]
    pub image: Digest,
    /// See `LocalFiles::fingerprint`.
    #[n(2)]
    pub fingerprint: Option<Digest>,
    /// Whether a deploy from git has made it.
    #[n(3)]
    pub is_from_git: bool,
    /// The name of the certificate that has deployed it, if that is known.
    #[n(4)]
    pub author: Option<String>,
    /// Whether a restored cluster is still waiting for an upload of this path.
    #[n(5)]
    pub may_be_lost: bool,
    /// Whether a node holds its changes back, or a deploy has withdrawn them.
    #[n(6)]
    pub is_undelivered: bool,
}

impl EarlierUpload {
    pub fn new(path: String, image: Digest, fingerprint: Option<Digest>) -> EarlierUpload {
        EarlierUpload {
            path,
            image,
            fingerprint,
            is_from_git: false,
            author: None,
            may_be_lost: false,
            is_undelivered: false,
        }
    }
}

/// What `disco` found at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalPathContent {
    File(PackedContent),
    /// `None`: the folder was not sent.
    Folder(Option<PackedContent>),
}

/// What `disco` has packed, by path.
///
/// The list of the packed files is stored as a text file (`LIST`) together with the script's source
/// files, which are called modules. This ensures that `disco plan`, a new leader and a rollback all
/// get exactly the files that belong to that version of the script.
///
/// Uploads follow these rules:
/// - A new modification time alone is not a change, so a fresh checkout restarts nothing.
/// - Owners, modes, times and links are preserved. If the container's `user` would lack the read or
///   write access that it needs, that user takes over the files of the folder's owner. If several
///   services write to one folder, the first service's user becomes the owner. The logs of the
///   other services say if they cannot write.
/// - A missing path is an error if it looks like a file name, such as `nginx.conf` or `Caddyfile`.
///   Other missing paths, such as `conf.d`, are treated as folders.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileList {
    pub contents: BTreeMap<String, LocalPathContent>,
    /// See `LocalFiles::fingerprint`.
    pub fingerprints: BTreeMap<String, Digest>,
    /// See `LocationInVolume::overwrite`.
    pub overwrite: BTreeMap<String, OverwriteConsent>,
    /// Maps a path to the same path on the nodes, if the nodes run on the machine that has the
    /// project folder. Such a path is not packed.
    pub on_node: BTreeMap<String, String>,
    /// The folders that hold keys and lie below a path of `on_node`. Containers see these folders
    /// as empty.
    pub hidden: BTreeSet<String>,
    /// Maps a path to its location on the server, after a move from Docker. The modules mount the
    /// server's path instead.
    pub moved: BTreeMap<String, String>,
    /// The server's paths in `moved` that are backed up like the volumes that they stand for.
    pub backed_up: BTreeSet<String>,
    /// Names the volumes of the paths. The leader sets this; it is not stored with the list.
    pub names: FolderNames,
}

impl FileList {
    /// Reads the list from a project's modules. Lines that this release does not understand are
    /// left out, so their paths count as missing.
    pub fn from_modules(modules: &BTreeMap<String, String>) -> FileList {
        let mut list = FileList::default();
        modules
            .get(LIST)
            .into_iter()
            .flat_map(|text| text.lines())
            .for_each(|line| _ = list.read(line));
        list
    }

    /// Parses one line of the text file that is stored with cluster.js and lists the uploaded
    /// paths. Adds its content to `self`. Returns `None` if the line is malformed, and ignores a
    /// line of an unknown kind.
    ///
    /// Each line has the form `KIND FIRST SECOND PATH`. The meaning of the two middle columns
    /// depends on the kind, and unused ones contain `-`.
    fn read(&mut self, line: &str) -> Option<()> {
        let mut words = line.splitn(4, ' ');
        let kind = words.next()?;
        let first = words.next()?;
        let second = words.next()?;
        let path = words.next()?.to_owned();
        let packed =
            || Some(PackedContent { image: first.parse().ok()?, layer: second.parse().ok()? });

        match kind {
            // `file IMAGE LAYER PATH`, and the same for `folder`: the digests of an upload. A
            // folder whose content was not sent has no digests.
            "file" => _ = self.contents.insert(path, LocalPathContent::File(packed()?)),
            "folder" if first == "-" => {
                _ = self.contents.insert(path, LocalPathContent::Folder(None))
            }
            "folder" => _ = self.contents.insert(path, LocalPathContent::Folder(Some(packed()?))),
            // `fingerprint - DIGEST PATH`: a digest without modification times, to detect real
            // changes.
            "fingerprint" => _ = self.fingerprints.insert(path, second.parse().ok()?),
            // The path is not uploaded, because the node has it: either the node runs on the user's
            // machine, or the project has moved here from Docker on the same server.
            "on-node" | "moved" => {
                let (path, node_path) = path.split_once('\t')?;
                let paths = if kind == "moved" { &mut self.moved } else { &mut self.on_node };
                paths.insert(path.to_owned(), node_path.to_owned());
            }
            // A folder that is not uploaded but stays on the node, and is backed up like a volume.
            "backup" => _ = self.backed_up.insert(path),
            // A folder that holds keys, and lies below an `on-node` path. Containers see it as
            // empty.
            "hidden" => _ = self.hidden.insert(path),
            // `overwrite ID NEWEST_VOLUME PATH`: the user allows this upload to replace files that
            // a service has changed. The id lets the node do that only once. The permission does
            // not cover volumes created later, which have a higher number than `NEWEST_VOLUME`.
            "overwrite" => {
                let consent = OverwriteConsent {
                    id: first.parse().ok()?,
                    newest_volume: second.parse().ok()?,
                    on_devices: None,
                };
                self.overwrite.insert(path, consent);
            }
            // `overwrite-on - DEVICE:FILES,… PATH` follows that line, and limits it on devices.
            "overwrite-on" => {
                let conflicts = second.split_terminator(',').map(|conflict| {
                    let (device, files) = conflict.split_once(':')?;
                    Some(DeviceConflict {
                        device: device.parse().ok()?,
                        files: files.parse().ok()?,
                    })
                });
                self.overwrite.get_mut(&path)?.on_devices = Some(conflicts.collect::<Option<_>>()?);
            }
            _ => {}
        }
        Some(())
    }

    /// The images that hold the packed content, named as they are in the cluster.
    pub fn images(&self, project: &ProjectName) -> Vec<Image> {
        let image = |(path, content): (&String, &LocalPathContent)| match content {
            LocalPathContent::File(packed) | LocalPathContent::Folder(Some(packed)) => {
                Some(Image {
                    name: project.image_name(&image_name(path)),
                    digest: Some(packed.image),
                })
            }
            LocalPathContent::Folder(None) => None,
        };
        self.contents.iter().filter_map(image).collect()
    }

    /// Serializes the list of uploaded files, so that it can be stored as a text file with
    /// cluster.js.
    ///
    /// Each line has the form `KIND FIRST SECOND PATH`. The meaning of the two middle columns
    /// depends on the kind, and unused ones contain `-`.
    pub fn serialize(&self) -> String {
        let mut text = String::new();

        // The uploaded files and folders, with the digests of their image and its layer.
        text.extend(self.contents.iter().map(|(path, content)| match content {
            LocalPathContent::File(PackedContent { image, layer }) => {
                format!("file {image} {layer} {path}\n")
            }
            LocalPathContent::Folder(Some(PackedContent { image, layer })) => {
                format!("folder {image} {layer} {path}\n")
            }
            // A folder whose content was not uploaded.
            LocalPathContent::Folder(None) => format!("folder - - {path}\n"),
        }));
        // Digests of the content without the modification times, to detect real changes.
        for (path, digest) in &self.fingerprints {
            text += &format!("fingerprint - {digest} {path}\n");
        }
        // The user allows these uploads to replace files that a service has changed. The `id` lets
        // the node do that only once. The permission does not cover volumes created later, which
        // have a higher number than `newest_volume`.
        for (path, OverwriteConsent { id, newest_volume, on_devices }) in &self.overwrite {
            text += &format!("overwrite {id} {newest_volume} {path}\n");
            if let Some(conflicts) = on_devices {
                let words = Vec::from_iter(
                    conflicts.iter().map(|it| format!("{}:{}", it.device, it.files)),
                );
                text += &format!("overwrite-on - {} {path}\n", words.join(","));
            }
        }

        // If the node runs on the user's machine, a path is mounted directly instead of uploaded.
        // Its location on the node follows after a tab. Subfolders with private keys are hidden
        // from containers.
        for (path, node_path) in &self.on_node {
            text += &format!("on-node - - {path}\t{node_path}\n");
        }
        for path in &self.hidden {
            text += &format!("hidden - - {path}\n");
        }

        // A project that has `moved` from Docker on the same server keeps its folders where they
        // are. Some of them are backed up like volumes.
        for (path, node_path) in &self.moved {
            text += &format!("moved - - {path}\t{node_path}\n");
        }
        for path in &self.backed_up {
            text += &format!("backup - - {path}\n");
        }
        text
    }

    /// Renames options like those of `cluster.volume("./data")`, so that they apply to the bind
    /// mount or the volume that stands for the path.
    pub fn resolve_options(&self, options: &mut BackupOptions) {
        for (name, volume_options) in core::mem::take(&mut options.volumes) {
            let name = match self.on_node.get(&name).or(self.moved.get(&name)) {
                Some(node_path) => node_path.clone(),
                None if name.starts_with("./") => self.names.volume_of(&name),
                None => name,
            };
            options.volumes.insert(name, volume_options);
        }
    }

    /// Turns the container's mounts of `./paths` into bind mounts, for the paths that the node can
    /// reach directly because it runs on the machine with the project folder. Folders with keys
    /// below such a path are covered with a tmpfs, so that the container cannot read them.
    fn mount_on_node(&self, container: &mut ContainerSpec) {
        for mount in &mut container.mounts {
            let MountSource::Local(files) = &mount.source else { continue };
            let Some(node_path) = self.on_node.get(&files.path) else { continue };
            let hidden = self.hidden.iter().filter(|hidden| contains(node_path, hidden));
            container.tmpfs.extend(
                hidden.map(|hidden| format!("{}/{}", mount.path, below(node_path, hidden))),
            );
            mount.source = MountSource::Node(node_path.clone());
        }
    }

    /// Completes the mounts of project files, like `./site:/srv`, in the given `services`. Each
    /// mount gets the content that `disco` has packed for its path. A path that a service writes to
    /// also gets a volume, so that the writes survive updates. Paths that are not in this list stay
    /// as they are.
    ///
    /// `existing` has the paths that have such volumes already. `None` selects the rules of earlier
    /// releases, for a project that one of them has deployed: nested paths then do not share a
    /// volume. `roaming` has the services that must be able to fail over to another node.
    ///
    /// # Errors
    /// A service with several replicas mounts a folder that becomes a volume, or two paths would
    /// get the same volume name.
    pub fn resolve<'a>(
        &self,
        services: impl IntoIterator<Item = (&'a String, &'a mut ServiceSpec)>,
        existing: Option<&LocalVolumes>,
        roaming: &BTreeSet<String>,
    ) -> Result<(), FolderError> {
        let mut services: Vec<_> = services.into_iter().collect();
        // If the node is the user's own machine, paths need no upload. Turn those into bind mounts.
        services
            .iter_mut()
            .flat_map(|(_, spec)| &mut spec.container)
            .for_each(|container| self.mount_on_node(container));

        let writable_paths = written(services.iter().map(|(_, spec)| &**spec));
        // A root is the outermost path of a volume: `./data`, if `./data/db` is mounted too.
        let roots = existing
            .map(|existing| VolumeRoots::new(services.iter().map(|(_, spec)| &**spec), existing));
        // Global services have volumes of their own, one on each node, but none for a single file.
        // The cluster accepts these only for a service on devices.
        let is_global = |spec: &ServiceSpec| spec.replicas == Replicas::EveryNode;
        let per_node_roots = existing.map(|existing| {
            let global = services.iter().map(|(_, spec)| &**spec).filter(|spec| is_global(spec));
            let is_file =
                |path: &str| matches!(self.contents.get(path), Some(LocalPathContent::File(_)));
            VolumeRoots::of_services(global, existing, is_file)
        });
        let mut source_by_volume: BTreeMap<String, String> = BTreeMap::new();

        for (service, spec) in &mut services {
            let may_have_volumes = spec.has_one_task() || is_global(spec);
            let has_one_task = spec.has_one_task();
            let roots = if is_global(spec) { &per_node_roots } else { &roots };
            for mount in spec.container.iter_mut().flat_map(|container| &mut container.mounts) {
                if let MountSource::Local(files) = &mut mount.source {
                    // Fill in the content. A folder that any service writes to becomes a volume.
                    let (packed, is_file) = match self.contents.get(&files.path) {
                        Some(LocalPathContent::File(packed)) => (Some(*packed), true),
                        Some(LocalPathContent::Folder(packed)) => (*packed, false),
                        None => continue,
                    };
                    files.packed = packed;
                    files.volume = (!is_file && writable_paths.contains(&files.path))
                        .then(|| self.names.volume_of(&files.path));

                    // Under the current rules, a path within a root uses that root's volume
                    // instead. `part` names the root, and the path's location in it.
                    if let Some(roots) = roots {
                        files.fingerprint = self.fingerprints.get(&files.path).copied();
                        // A volume would hold a roaming service on its node. So a single file gets
                        // no volume of its own there, and each node keeps its own copy.
                        let stays_a_copy = |part: &LocationInVolume| {
                            is_file && part.root == files.path && roaming.contains(*service)
                        };
                        if let Some(part) = roots
                            .locate(&files.path, is_file)
                            .filter(|part| may_have_volumes && !stays_a_copy(part))
                        {
                            files.volume = Some(self.names.volume_of(&part.root));
                            // `overwrite` is the user's consent to replace files that the service
                            // has changed.
                            files.location_in_volume = Some(
                                LocationInVolume {
                                    overwrite: self.overwrite.get(&files.path).cloned(),
                                    ..part
                                }
                                .into(),
                            );
                        } else if is_file && !mount.read_only {
                            files.overwrite = self.overwrite.get(&files.path).cloned();
                        }
                    }
                }

                let is_only_writer = has_one_task || mount.location_in_volume().is_some();
                check_volume_of_mount(service, is_only_writer, mount, &mut source_by_volume)?;
            }
        }
        Ok(())
    }
}

/// Checks that `service` may use the volume behind `mount`, if there is one. `source_by_volume`
/// collects the volumes seen so far, each with the path or name under which it was declared.
/// `is_only_writer` says that no two of the service's tasks would share the volume.
fn check_volume_of_mount(
    service: &str,
    is_only_writer: bool,
    mount: &Mount,
    source_by_volume: &mut BTreeMap<String, String>,
) -> Result<(), FolderError> {
    let Some(volume) = mount.source.volume() else { return Ok(()) };
    let source = match mount.location_in_volume() {
        // If `./data/db` is a subfolder in the volume for `./data`, the source is `./data`.
        Some(location) => location.root.as_str(),
        None => mount.source.as_declared(),
    };

    // For a named volume like `db`, the source equals the volume's name. For a folder like
    // `./data`, the two differ. A folder's volume is on one node, and allows only one replica.
    let is_made_for_folder = source != volume;
    if is_made_for_folder && !is_only_writer {
        return Err(FolderError::SeveralWriters {
            service: service.to_owned(),
            source: source.to_owned(),
        });
    }

    // Volume names are derived from paths, so two different sources could get the same name.
    match source_by_volume.insert(volume.to_owned(), source.to_owned()) {
        Some(other) if other != source => Err(FolderError::SameVolume {
            service: service.to_owned(),
            source: source.to_owned(),
            other,
            volume: volume.to_owned(),
        }),
        _ => Ok(()),
    }
}

/// The paths beside cluster.js that a container may write to.
pub fn written<'a>(services: impl Iterator<Item = &'a ServiceSpec>) -> BTreeSet<String> {
    let mounts =
        services.filter_map(|spec| spec.container.as_ref()).flat_map(|container| &container.mounts);
    let path = |mount: &Mount| match &mount.source {
        MountSource::Local(files) if !mount.read_only => Some(files.path.clone()),
        _ => None,
    };
    mounts.filter_map(path).collect()
}

impl ServiceSpec {
    /// Returns the project's files and folders that the service mounts.
    pub fn local_files(&self) -> impl Iterator<Item = &LocalFiles> {
        let mounts = self.container.iter().flat_map(|container| &container.mounts);
        mounts.filter_map(|mount| {
            if let MountSource::Local(files) = &mount.source { Some(files) } else { None }
        })
    }

    /// Returns whether the two specs are equal if the content of their uploaded files and folders
    /// is ignored. Equal specs count too.
    pub fn differs_only_in_uploads(&self, other: &ServiceSpec) -> bool {
        self.without_upload_details() == other.without_upload_details()
    }

    /// Returns this spec without the fields that change when its files are uploaded again.
    /// Comparing two such results shows whether two specs differ in anything but the uploaded
    /// content.
    fn without_upload_details(&self) -> ServiceSpec {
        // The list of the image's `VOLUME`s need not be compared. If a change in that list affects
        // the container, it also changes the container's mounts, which are compared.
        let mut spec = self.without_image_volumes();
        for mount in spec.container.iter_mut().flat_map(|container| &mut container.mounts) {
            let MountSource::Local(files) = &mut mount.source else { continue };
            // Clear the digests of the content.
            files.packed = None;
            files.fingerprint = None;
            files.overwrite = None;
            // Clear the options that say how this one upload is merged into its volume.
            if let Some(in_volume) = &mut files.location_in_volume {
                in_volume.overwrite = None;
                in_volume.is_from_restart = None;
            }
        }
        spec
    }

    /// Like [`Self::differs_only_in_uploads`], but also ignores the content of the option `files`,
    /// which holds the `configs` and `secrets` of a Compose file.
    pub fn differs_only_in_file_contents(&self, other: &ServiceSpec) -> bool {
        let without_content = |spec: &ServiceSpec| {
            let mut spec = spec.clone();
            for content in spec.container.iter_mut().flat_map(|it| it.files.values_mut()) {
                *content = TextOrSecret::Text(String::new());
            }
            spec
        };
        without_content(self).differs_only_in_uploads(&without_content(other))
    }
}

/// What decides the names of the volumes for a project's paths.
///
/// `./写真` and `./文書` both have the plain name `__`. So a path with letters outside ASCII gets its
/// unique name, unless its data is stored under the plain one, as releases up to 0.4.0 did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FolderNames {
    /// Until the cluster is at feature level 15, every path has its plain name.
    pub are_all_plain: bool,
    /// The project's names that are in use, each with the path that it stands for if that is known.
    pub in_use: BTreeMap<String, Option<String>>,
}

impl FolderNames {
    /// Returns the name of the volume for `path`, without the project's name.
    pub fn volume_of(&self, path: &str) -> String {
        let (plain, unique) = (volume_name(path), unique_volume_name(path));
        let has_plain_volume = match self.in_use.get(&plain) {
            Some(Some(owner)) => owner == path,
            // The volume was imported, or has outlived its project.
            Some(None) => !self.in_use.contains_key(&unique),
            None => false,
        };
        if self.are_all_plain || has_plain_volume { plain } else { unique }
    }
}

/// Returns the name of a new volume for `path`. That is its plain name, with a hash of the path if
/// the path has letters outside ASCII.
pub fn unique_volume_name(path: &str) -> String {
    let plain = volume_name(path);
    if path.is_ascii() {
        return plain;
    }
    let hash = codec::fingerprint(path.trim_start_matches("./").as_bytes()) as u32;
    format!("{}-{hash:08x}", &plain[plain.len().saturating_sub(NAME_BYTES_MAX - 9)..])
}

/// Returns the plain name of the volume for a path: `data` for `./data`, and `blog_data` for
/// `./blog/data`. See [`FolderNames`].
pub fn volume_name(path: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' };
    let name: String = path.trim_start_matches("./").chars().map(plain).collect();
    match name.len() {
        0 => "folder".into(),
        length => name[length.saturating_sub(NAME_BYTES_MAX)..].into(),
    }
}

/// Why a folder of the project cannot become a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FolderError {
    SeveralWriters { service: String, source: String },
    SameVolume { service: String, source: String, other: String, volume: String },
}

impl fmt::Display for FolderError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SeveralWriters { service, source } => write!(
                f,
                "service `{service}`: `replicas` is at most 1 with the folder {source}, because a \
                 writable folder becomes a volume, and only one task may write to a volume; if no \
                 service writes to it, add `:ro` to all its mounts"
            ),
            Self::SameVolume { service, source, other, volume } => {
                write!(
                    f,
                    "service `{service}`: {source} and {other} would be the same volume \
                     `{volume}`; rename one of them"
                )
            }
        }
    }
}

impl core::error::Error for FolderError {}

impl From<FolderError> for String {
    fn from(error: FolderError) -> String {
        format!("{error}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::{container::LocalFiles, service::Replicas};
    use alloc::string::ToString;

    const ONE: PackedContent =
        PackedContent { image: Digest::new([1; 32]), layer: Digest::new([2; 32]) };

    fn list() -> FileList {
        let found = [
            ("./a b.conf", LocalPathContent::File(ONE)),
            ("./data", LocalPathContent::Folder(Some(ONE))),
            ("./empty", LocalPathContent::Folder(None)),
            ("./", LocalPathContent::Folder(Some(ONE))),
        ];
        let fingerprints = [("./data".into(), ONE.layer)].into();
        let consent = |on_devices| OverwriteConsent { id: 1, newest_volume: 2, on_devices };
        let conflicts = [DeviceConflict::new("shop1", 3), DeviceConflict::new("shop2", 4)];
        let overwrite = [
            ("./a b.conf".into(), consent(None)),
            ("./on devices".into(), consent(Some(conflicts.into()))),
            ("./on servers".into(), consent(Some(BTreeSet::new()))),
        ]
        .into();
        let on_node = [("./src".into(), "/home/a b/src".into())].into();
        let hidden = ["/home/a b/src/.disco".into()].into();
        FileList {
            contents: found.map(|(path, found)| (path.to_owned(), found)).into(),
            fingerprints,
            overwrite,
            on_node,
            hidden,
            moved: [("./up".into(), "/srv/up".into())].into(),
            backed_up: ["/srv/up".into()].into(),
            names: FolderNames::default(),
        }
    }

    /// The services `a`, `b` and so on, each with one mount: `SOURCE` or `SOURCE:ro`.
    fn services(mounts: &[&str], copies: u32) -> BTreeMap<String, ServiceSpec> {
        let spec = |text: &&str| {
            let name = text.trim_end_matches(":ro").to_owned();
            let source = if name.starts_with('.') {
                MountSource::Local(LocalFiles::new(name))
            } else {
                MountSource::Volume(name)
            };
            let mut container = ContainerSpec::new(Image { name: "nginx".into(), digest: None });
            container.mounts.push(Mount::new(source, "/x".into(), text.ends_with(":ro")));
            ServiceSpec {
                container: Some(container.into()),
                replicas: Replicas::Count(copies),
                ..ServiceSpec::default()
            }
        };
        ('a'..).map(|name| name.to_string()).zip(mounts.iter().map(spec)).collect()
    }

    #[test]
    fn the_list_is_read_as_it_was_written() {
        let modules = BTreeMap::from([(
            LIST.to_owned(),
            list().serialize() + "newer words that are unknown\n",
        )]);
        assert_eq!(FileList::from_modules(&modules), list());
        assert_eq!(FileList::from_modules(&BTreeMap::new()), FileList::default());
    }

    #[test]
    fn a_folder_that_is_written_to_becomes_a_volume() {
        let file = || Some((Some(ONE), None));
        let volume = |name: &str, packed| Some((packed, Some(name.to_owned())));
        for (mounts, expected) in [
            (&["./a b.conf"][..], [file()].to_vec()),
            (&["./a b.conf:ro", "./data:ro"], [file(), file()].to_vec()),
            (
                &["./data:ro", "./data"],
                [volume("data", Some(ONE)), volume("data", Some(ONE))].to_vec(),
            ),
            (&["./empty", "./"], [volume("empty", None), volume("folder", Some(ONE))].to_vec()),
            (&["./unknown"], [Some((None, None))].to_vec()),
            (&["data", "./data:ro"], [None, file()].to_vec()),
        ] {
            let mut services = services(mounts, 1);
            list().resolve(&mut services, None, &BTreeSet::new()).expect("nothing is wrong");
            let mounts = services.values().flat_map(|spec| {
                &spec.container.as_ref().expect("each service has a container").mounts
            });
            let got: Vec<_> = mounts
                .map(|mount| match &mount.source {
                    MountSource::Local(files) => Some((files.packed, files.volume.clone())),
                    _ => None,
                })
                .collect();
            assert_eq!(got, expected);
        }
        assert_eq!(volume_name("./blog/my data"), "blog_my_data");
    }

    #[test]
    fn two_volumes_never_get_one_name_and_no_two_tasks_write_to_one_folder() {
        for (mounts, copies, words) in [
            (
                &["data", "./data"][..],
                1,
                "service `b`: ./data and data would be the same volume `data`",
            ),
            (&["./data"], 2, "`replicas` is at most 1 with the folder ./data"),
        ] {
            for existing in [None, Some(&LocalVolumes::new())] {
                let why = list()
                    .resolve(&mut services(mounts, copies), existing, &BTreeSet::new())
                    .map_err(String::from)
                    .expect_err(words);
                assert!(why.contains(words), "{why}");
            }
        }
    }

    #[test]
    fn paths_that_overlap_are_parts_of_one_volume() {
        let mut list = list();
        list.contents.extend([
            ("./data/media".into(), LocalPathContent::Folder(None)),
            ("./data/key".into(), LocalPathContent::File(ONE)),
        ]);
        list.contents.insert("./data2".into(), LocalPathContent::Folder(Some(ONE)));
        for (mounts, existing, copies, expected) in [
            (
                "./data ./data/media ./data/key:ro ./data2:ro",
                None,
                1,
                "data/ data/media data/key -",
            ),
            ("./data:ro ./data/media ./data/key:ro", None, 1, "data/ data/media data/key"),
            ("./data/media ./data/key", None, 1, "data_media/ data_key/key"),
            ("./data/media", Some("./data"), 1, "data/media"),
            ("./data:ro ./data/key:ro", Some("./data"), 1, "- -"),
            ("./ ./data", None, 1, "folder/ folder/data"),
            ("./data/key", None, 2, "-"),
        ] {
            let mut services = services(&mounts.split(' ').collect::<Vec<_>>(), copies);
            let existing: LocalVolumes =
                existing.map(|path| (path.to_owned(), false)).into_iter().collect();
            list.resolve(&mut services, Some(&existing), &BTreeSet::new())
                .expect("nothing is wrong");
            let place = |mount: &Mount| {
                Some(format!("{}/{}", mount.source.volume()?, mount.location_in_volume()?.subpath))
            };
            let all = services
                .values()
                .flat_map(|spec| &spec.container)
                .flat_map(|container| &container.mounts);
            assert_eq!(
                all.map(|mount| place(mount).unwrap_or("-".into())).collect::<Vec<_>>().join(" "),
                expected,
                "{mounts}"
            );
        }
    }
}
