//! Describes a Compose stack as the cluster has it now, to compare it with Docker's containers
//! before the stack moves back to Docker. The Compose file alone may have edits that were never
//! applied, so it is used only for what is not deployed.
//!
//! The files of a writable mount like `./data` may have been uploaded into a volume of the cluster.

use crate::{
    cluster::taken_over::{TakenOver, list},
    folder::modules::{Draft, Modules},
};
use disco_compose::{Stack, full_name, plain_path};
use disco_model::{
    projects::project::ProjectName,
    services::{
        container::{Mount, MountSource},
        service::{PortSpec, ServiceSpec},
    },
    volumes::local_files,
};
use proto::v1;
use serde_json::{Map, Value, json};
use std::{collections::BTreeMap, path::Path};

/// A Compose stack as the cluster has it now.
pub struct Deployed {
    /// The services in the Compose file and those in the cluster. A deployed service has the image,
    /// mounts and ports of its deployed spec.
    pub stack: Stack,
    pub project: ProjectName,
    /// The cluster's status, with only the stack's services.
    pub status: v1::Status,
    /// The volumes that hold uploaded paths, keyed by mount source, like `./uploads`.
    pub volumes_of_uploaded_paths: BTreeMap<String, UploadVolume>,
    /// When the stack was moved from Docker.
    pub moved_ms: u64,
    /// For each secret of the stack that `disco secret set` has changed: when that last happened.
    pub set_by_hand_ms: BTreeMap<String, u64>,
}

/// The cluster's volume that holds an uploaded path which is mounted writable, like `./data`.
pub struct UploadVolume {
    /// The volume's name, without the project's prefix.
    pub name: String,
    /// Where the uploaded path is inside the volume. Empty if it is the whole volume.
    pub subpath: String,
    /// Whether the uploaded path is a single file, which is all that the volume holds.
    pub is_file: bool,
}

impl Deployed {
    /// Describes a stack as the cluster runs it, so that it can be compared with Docker's
    /// containers. Starts from the Compose file in `modules`, the project's source files. Then
    /// takes each deployed service's image, mounts and ports from its spec.
    ///
    /// `record` was stored when the stack moved from Docker to the cluster. `specs` belong to the
    /// services in `status`, in the same order. `folder` is the project folder.
    pub fn new(
        modules: &Modules,
        record: &TakenOver,
        folder: &Path,
        project: ProjectName,
        status: v1::Status,
        specs: &[ServiceSpec],
    ) -> Deployed {
        // Take the Compose file's stack, with the folders, ports and images that it has adopted
        // from Docker's containers.
        let mut stack = stack_as_moved(modules, record);

        // Note when `disco secret set` last changed each secret. If that was after the move,
        // Docker's containers still have the old value.
        let set_by_hand_ms = secret_change_times(&stack, modules);

        // The cluster never reveals a value from `disco secret set`, so the stack holds only a
        // placeholder for it. Remove those, because they cannot be compared.
        remove_placeholder_secrets(&mut stack);

        let mut services = BTreeMap::from_iter(std::mem::take(&mut stack.services));
        let names = status.services.iter().map(|item| project.short_name(&item.name).into_owned());
        let names: Vec<String> = names.collect();
        let mut deployed = Deployed {
            stack,
            project,
            status,
            volumes_of_uploaded_paths: BTreeMap::new(),
            moved_ms: record.at_ms,
            set_by_hand_ms,
        };

        // For a service that is not deployed, keep the Compose file's options, and find where the
        // data of mounts like `./data` is. If the node is on this machine (`is_local`), it may be
        // in the project folder itself.
        for (_, options) in services.iter_mut().filter(|(name, _)| !names.contains(name)) {
            deployed.resolve_paths(options, record.is_local, folder);
        }

        // For a deployed service, overwrite the Compose file's options with those in its spec.
        for (name, spec) in names.into_iter().zip(specs) {
            deployed.take_spec(services.entry(name).or_default(), spec);
        }
        deployed.stack.services = services.into_iter().collect();
        deployed
    }

    pub fn service(&self, name: &str) -> Option<&v1::Service> {
        self.status.services.iter().find(|service| service.name == self.project.full_name(name))
    }

    /// Returns whether the service is stopped, has no tasks, or is not deployed.
    pub fn is_off(&self, name: &str) -> bool {
        self.service(name).is_none_or(|service| service.stopped || service.tasks.is_empty())
    }

    pub fn options(&self, service: &str) -> Option<&Map<String, Value>> {
        self.stack.services.iter().find(|(name, _)| name == service).map(|(_, options)| options)
    }

    pub fn volume(&self, name: &str) -> Option<&v1::Volume> {
        find_volume(&self.status, &self.project.full_name(name))
    }

    /// Overwrites a service's `options`, from the Compose file, with the image, replica count,
    /// ports and mounts of its deployed `spec`. If the options list no secrets and configs, adds
    /// their paths without contents.
    fn take_spec(&mut self, options: &mut Map<String, Value>, spec: &ServiceSpec) {
        let Some(container) = &spec.container else { return };
        options.insert("image".into(), json!(container.image.name));
        options.insert("replicas".into(), json!(spec.replicas.max_count()));
        options.insert("ports".into(), spec.ports.iter().map(port_option).collect());
        let mounts = container.mounts.iter().filter_map(|mount| self.convert_mount(mount));
        options.insert("volumes".into(), mounts.collect());
        let files = container.files.keys().map(|target| (target.as_str(), Value::Null));
        options.entry("files").or_insert(files.collect());
    }

    /// Converts a deployed mount into an entry of the `volumes` option, like `data:/var/lib/db:rw`.
    /// Returns `None` for tmpfs and NFS, which have no data to move. If the mount is an uploaded
    /// path that lives in a volume, also records that volume in `self.volumes_of_uploaded_paths`.
    fn convert_mount(&mut self, mount: &Mount) -> Option<String> {
        let source = match &mount.source {
            _ if mount.tmpfs.is_some() => return None,
            MountSource::Nfs(_) => return None,
            // A bind mount of an absolute path on the node.
            MountSource::Node(path) => path.clone(),
            MountSource::Volume(name) => self.project.short_name(name).into_owned(),
            // Files that were uploaded from the user's project folder.
            MountSource::Local(files) => {
                // This is the path as the user wrote it, like `./data/db`.
                let source = files.declared_path();
                if let Some(volume) = &files.volume {
                    self.record_upload_volume(source, volume, mount);
                }
                source.into()
            }
        };
        let mode = if mount.read_only { "ro" } else { "rw" };
        let subpath = mount.subpath.as_ref().map(|path| format!(",subpath={path}"));
        Some(format!("{source}:{}:{mode}{}", mount.path, subpath.unwrap_or_default()))
    }

    /// Records where in `volume` the uploaded path `source` of `mount` is.
    ///
    /// A volume is created for one path, its root. With the root `./data`, the path `./data/db` is
    /// at the subpath `db`. A root that is a single file has no subpath.
    fn record_upload_volume(&mut self, source: &str, volume: &str, mount: &Mount) {
        let location = mount.location_in_volume().cloned().unwrap_or_default();
        let is_file = location.is_file && location.root == source;
        let subpath = if is_file { String::new() } else { location.subpath };
        let name = self.project.short_name(volume).into_owned();
        self.volumes_of_uploaded_paths
            .insert(source.into(), UploadVolume { name, subpath, is_file });
    }

    /// Finds the data of each relative bind mount, like `./data`, in the `options` of a service
    /// that is not deployed, as after `disco down`. The data is either in a volume, which is
    /// recognized by its name, or in the project folder.
    ///
    /// `folder` is the project folder, and `is_local` means that the node is on this machine.
    fn resolve_paths(&mut self, options: &mut Map<String, Value>, is_local: bool, folder: &Path) {
        let mut mounts = list(options.get("volumes")).to_vec();
        for mount in &mut mounts {
            let Some((source, rest)) = mount.as_str().and_then(|text| text.split_once(':')) else {
                continue;
            };
            if !source.starts_with('.') {
                continue;
            }
            if let Some(volume) = self.find_upload_volume(source, folder) {
                self.volumes_of_uploaded_paths.insert(source.into(), volume);
            } else if is_local {
                // Nothing was uploaded, so the data is in the project folder itself.
                *mount = json!(format!("{}:{rest}", plain_path(&folder.join(source)).display()));
            }
        }
        options.insert("volumes".into(), mounts.into());
    }

    /// Returns the cluster's volume into which the path `source` of the project `folder` was
    /// uploaded, if any. Such a volume is named after the path, or after one of its parents. For
    /// example, `./data/db` may be the subfolder `db` in the volume for `./data`.
    fn find_upload_volume(&self, source: &str, folder: &Path) -> Option<UploadVolume> {
        let parents = source.match_indices('/').map(|(index, _)| source.split_at(index + 1));
        let whole_path = (source, "");
        for (root, subpath) in parents.chain([whole_path]) {
            let root = root.trim_start_matches("./").trim_end_matches('/');
            let names = [local_files::unique_volume_name(root), local_files::volume_name(root)];
            if let Some(name) = names.into_iter().find(|name| self.volume(name).is_some()) {
                let is_file = folder.join(root).is_file();
                return Some(UploadVolume { name, subpath: subpath.into(), is_file });
            }
        }
        None
    }
}

/// Returns the stack from the Compose file in `modules`, adjusted as for any deployment: it uses
/// the folders, ports and images that `record` says it has taken over from Docker.
fn stack_as_moved(modules: &Modules, record: &TakenOver) -> Stack {
    let mut draft = Draft::new(modules.clone());
    let replaces_builds_with_dockers_images = false;
    record.adjust_draft(&mut draft, replaces_builds_with_dockers_images);
    let stack = draft.modules.stacks.iter().find(|stack| stack.name == record.stack);
    stack.expect("the record is about one of the stacks").clone()
}

/// Returns the variables in `secret` whose values only the cluster has, and this folder lacks.
fn cluster_only_variables<'a>(stack: &'a Stack, secret: &str) -> impl Iterator<Item = &'a String> {
    let variables = stack.uses.get(secret).into_iter().flatten();
    variables.filter(|variable| variable.kept.is_some()).map(|variable| &variable.name)
}

/// Returns when `disco secret set` last changed each of the stack's secrets, or a variable in it
/// that only the cluster has. Secrets that were never changed that way are left out.
fn secret_change_times(stack: &Stack, modules: &Modules) -> BTreeMap<String, u64> {
    let changed_ms_by_name = &modules.known.cluster.by_hand;
    let mut times = BTreeMap::new();
    for secret in stack.secrets.keys() {
        let names = cluster_only_variables(stack, secret).chain([secret]);
        if let Some(latest_ms) = names.filter_map(|name| changed_ms_by_name.get(name)).max() {
            times.insert(secret.clone(), *latest_ms);
        }
    }
    times
}

/// Removes the secrets that contain a variable which only the cluster has. This folder has only a
/// placeholder for that value, so they cannot be compared.
fn remove_placeholder_secrets(stack: &mut Stack) {
    for secret in Vec::from_iter(stack.secrets.keys().cloned()) {
        if cluster_only_variables(stack, &secret).next().is_some() {
            stack.secrets.remove(&secret);
        }
    }
}

fn port_option(port: &PortSpec) -> Value {
    let protocol = if port.udp { "udp" } else { "tcp" };
    json!({ "port": port.port, "public": port.public, "protocol": protocol, "at": port.at })
}

/// The volume that has this full name, or had it before a rename.
pub fn find_volume<'a>(status: &'a v1::Status, name: &String) -> Option<&'a v1::Volume> {
    let named = status.volumes.iter().find(|volume| volume.name == *name);
    named.or(status.volumes.iter().find(|volume| volume.former_names.contains(name)))
}

/// Returns the project's names for the file's services in active profiles, including those that
/// Disco leaves out.
pub fn services_in_file(stack: &Stack) -> impl Iterator<Item = String> {
    let all = stack.document["services"].as_object().into_iter().flat_map(Map::keys);
    all.map(|name| full_name(&stack.name, name))
}

pub fn is_in_file(stack: &Stack, service: &str) -> bool {
    services_in_file(stack).any(|name| name == service)
}
