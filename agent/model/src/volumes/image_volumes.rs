//! The mounts that a container gets without declaring them: the `VOLUME`s of its image, and those
//! of `volumes_from`.
//!
//! An image names the folders that hold its data. Docker keeps them through updates, so users of
//! databases often declare no volume at all.

use super::{backup_options::BackupOptions, local_files::FolderNames};
use crate::{
    base::{codec, limits::NAME_BYTES_MAX},
    services::{
        container::{ContainerSpec, Mount, MountContent, MountSource, VolumesFrom, contains},
        health::WaitCondition,
        service::ServiceSpec,
    },
};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec::Vec,
};
use core::fmt;

/// The container gets these folders from the kernel.
const OF_KERNEL: [&str; 3] = ["/dev", "/proc", "/sys"];

/// Normalizes an image's `VOLUME`s to absolute paths, and sorts outer paths first. Drops `/`, and
/// paths that contain `..`.
pub fn plain(declared: &[String]) -> Vec<String> {
    let normalize = |path: &String| {
        path.split('/')
            .filter(|part| !matches!(*part, "" | "."))
            .map(|part| format!("/{part}"))
            .collect()
    };
    let mut paths: Vec<String> = declared
        .iter()
        .filter(|path| !path.split('/').any(|part| part == ".."))
        .map(normalize)
        .collect();
    paths.retain(|path| !path.is_empty());
    paths.sort();
    paths
}

/// Returns the paths in `image_volumes`, an image's `VOLUME`s, that none of the container's mounts
/// covers.
///
/// For example, a mount at `/var/lib` covers `VOLUME /var/lib/mysql`. Docker differs here: it would
/// add an anonymous volume there, which hides the data from the user's volume.
pub fn uncovered(image_volumes: &[String], container: &ContainerSpec) -> Vec<String> {
    let mut uncovered_paths: Vec<String> = Vec::new();

    // `plain` normalizes the paths, and sorts outer folders first.
    for path in plain(image_volumes) {
        let mount_targets = container.mounts.iter().map(|mount| &mount.path);
        let mounted = mount_targets.chain(&container.tmpfs).chain(container.files.keys());

        // An outer `VOLUME` covers a path too, and so does a folder that the kernel provides.
        let is_covered = mounted
            .chain(&uncovered_paths)
            .map(String::as_str)
            .chain(OF_KERNEL)
            .any(|outer| contains(outer, &path));
        if !is_covered {
            uncovered_paths.push(path);
        }
    }
    uncovered_paths
}

/// Returns the image's `VOLUME`s that have no volume. An update loses their files.
fn uncovered_image_volumes(container: &ContainerSpec) -> Vec<String> {
    uncovered(container.volumes_of_image(), container)
}

/// Returns the name of the anonymous volume for a path. For `/var/www/html` of the service `web`,
/// that is `web--var-www-html`. The two dashes distinguish it from names that users choose.
pub fn volume_name(service: &str, path: &str) -> String {
    let name = format!("{service}-{}", path.replace(|c: char| !c.is_ascii_alphanumeric(), "-"));
    if name.len() <= NAME_BYTES_MAX && path.chars().all(|c| c.is_ascii_alphanumeric() || c == '/') {
        return name;
    }
    // Append a hash, because another path could give the same name.
    let digest = codec::fingerprint(format!("{service}:{path}").as_bytes()) as u32;
    format!("{}-{digest:08x}", &name[..name.len().min(NAME_BYTES_MAX - 9)])
}

impl ContainerSpec {
    /// Returns the paths that hold data, but have no volume: they are among the container's own
    /// files. Writable uploaded files count unless `keeps_shared_files`: a runner before feature
    /// level 14 gives each task its own copy of them.
    pub fn data_paths_without_volume(&self, keeps_shared_files: bool) -> Vec<String> {
        let mut paths = uncovered_image_volumes(self);
        if !keeps_shared_files {
            paths.extend(self.writable_uploads_without_volume());
        }
        paths
    }

    /// Returns the paths of the writable mounts of uploaded files that have no volume.
    pub fn writable_uploads_without_volume(&self) -> impl Iterator<Item = String> {
        let shared = self.mounts.iter().filter(|mount| mount.shared_file().is_some());
        shared.map(|mount| mount.path.clone())
    }
}

/// Adds the mounts that the `services` of one project get without listing them: those of the
/// services in their `volumes_from`, and an anonymous volume for each `VOLUME` of their image that
/// nothing else covers.
///
/// Only a service with at most one replica and no schedule gets anonymous volumes. The services in
/// `roaming` get none either: they must be able to fail over to another node, and an anonymous
/// volume would hold them on their current node. The leader adds those of a global service later,
/// if that service is for devices.
///
/// - When a running service first gets an anonymous or declared volume for a `VOLUME`, Disco stops
///   the task, copies its files into the volume, and starts the new task. That update cannot roll
///   back automatically, because the previous version has no volume.
/// - `disco apply` detects new `VOLUME`s, but `disco service update` does not.
///
/// # Errors
/// `volumes_from` names a service without a container, or forms a cycle.
pub fn add(
    services: &mut BTreeMap<&str, &mut ServiceSpec>,
    roaming: &BTreeSet<String>,
) -> Result<(), VolumesFromError> {
    let mut pending: Vec<&str> = services.keys().copied().collect();
    while !pending.is_empty() {
        // Take a service whose `volumes_from` sources are all done, because it also gets the mounts
        // that were added to them.
        let is_ready = |name: &&str| {
            sources(services[name]).iter().all(|source| !pending.contains(&source.service.as_str()))
        };
        let index = pending
            .iter()
            .position(is_ready)
            .ok_or_else(|| VolumesFromError::Circle { service: pending[0].into() })?;
        let name = pending.remove(index);

        // Collect the mounts of its sources, and start the service after the sources.
        let mut inherited_mounts = Vec::new();
        let mut dependencies = Vec::new();
        for VolumesFrom { service: source, read_only } in sources(services[name]) {
            let missing =
                || VolumesFromError::Unknown { service: name.into(), source: source.clone() };
            let source_container = services
                .get(source.as_str())
                .and_then(|spec| spec.container.as_ref())
                .ok_or_else(missing)?;
            // Keep Docker's `nocopy` (`Nothing`). The only other value marks an anonymous volume
            // for the source's own image, which does not apply to this service's image.
            let inherit = |mount: &Mount| Mount {
                read_only: read_only || mount.read_only,
                initial_content: mount
                    .initial_content
                    .filter(|filling| *filling == MountContent::Nothing),
                ..mount.clone()
            };
            inherited_mounts.extend(source_container.mounts.iter().map(inherit));
            // A new volume gets its files from the first container that starts, so the source
            // should be first. But do not wait for a scheduled job, which may not run for a long
            // time.
            dependencies.extend(services[source.as_str()].schedule.is_none().then_some(source));
        }

        let spec = services.get_mut(name).expect("the name is a key");
        for source in dependencies {
            spec.after.get_or_insert_default().entry(source).or_insert(WaitCondition::Started);
        }

        let gets_anonymous_volumes =
            spec.has_one_task() && spec.schedule.is_none() && !roaming.contains(name);
        let Some(container) = &mut spec.container else { continue };
        // As in Docker, the container's own mounts win, and then those of the last source.
        for mount in inherited_mounts.into_iter().rev() {
            if !container.mounts.iter().any(|existing| existing.path == mount.path) {
                container.mounts.push(mount);
            }
        }

        if gets_anonymous_volumes {
            add_anonymous_volumes(container, |path| volume_name(name, path));
        }
    }
    Ok(())
}

/// Mounts an anonymous volume at each `VOLUME` of the image that no mount covers yet. `name_for`
/// returns the name of the volume for a path.
pub fn add_anonymous_volumes(container: &mut ContainerSpec, name_for: impl Fn(&str) -> String) {
    for path in uncovered_image_volumes(container) {
        let source = MountSource::Volume(name_for(&path));
        container.mounts.push(Mount {
            source,
            path,
            read_only: false,
            initial_content: Some(MountContent::FromImage),
            subpath: None,
            tmpfs: None,
        });
    }
}

/// Returns the services that must get no anonymous volumes for the `VOLUME`s of their images,
/// because these would prevent a failover.
///
/// If a service's volume can fail over, the service moves to another node when its node is lost.
/// An ordinary anonymous volume cannot move, and would hold the service back.
pub fn services_without_anonymous_volumes<'a>(
    services: impl Iterator<Item = (&'a String, &'a ServiceSpec)>,
    backups: &BackupOptions,
    folders: &FolderNames,
) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (name, spec) in services {
        let Some(container) = &spec.container else { continue };
        let has_failover =
            container.mounts.iter().any(|mount| mount_can_fail_over(mount, backups, folders));
        if has_failover && !anonymous_volumes_can_fail_over(name, container, backups) {
            names.insert(name.clone());
        }
    }
    names
}

/// Returns whether `service` needs anonymous volumes, and the user has configured failover for all
/// of them.
fn anonymous_volumes_can_fail_over(
    service: &str,
    container: &ContainerSpec,
    options: &BackupOptions,
) -> bool {
    let paths = uncovered_image_volumes(container);
    !paths.is_empty()
        && paths.iter().all(|path| can_fail_over(&volume_name(service, path), options))
}

fn mount_can_fail_over(mount: &Mount, options: &BackupOptions, folders: &FolderNames) -> bool {
    match &mount.source {
        MountSource::Local(files) => can_fail_over(&folders.volume_of(&files.path), options),
        source => can_fail_over(source.as_declared(), options),
    }
}

/// Returns whether a volume can continue on another node if its node is lost: by moving its cloud
/// disk, by switching to a mirror, or by restoring a backup.
fn can_fail_over(volume: &str, options: &BackupOptions) -> bool {
    options.disks.contains_key(volume) || options.for_volume(volume).lease_ms().is_some()
}

fn sources(spec: &ServiceSpec) -> Vec<VolumesFrom> {
    spec.container
        .iter()
        .flat_map(|container| container.volumes_from.iter().flatten())
        .cloned()
        .collect()
}

/// What is wrong with `volumes_from`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumesFromError {
    Circle { service: String },
    Unknown { service: String, source: String },
}

impl fmt::Display for VolumesFromError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Circle { service } => {
                write!(f, "service `{service}`: `volumes_from` forms a cycle")
            }
            Self::Unknown { service, source } => {
                write!(
                    f,
                    "service `{service}`: `volumes_from` refers to `{source}`, which is not a \
                     service with an image"
                )
            }
        }
    }
}

impl core::error::Error for VolumesFromError {}

impl From<VolumesFromError> for String {
    fn from(error: VolumesFromError) -> String {
        format!("{error}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::{
        container::{Image, ImageVolumes},
        service::Replicas,
    };
    use alloc::string::ToString;

    fn texts(words: &str) -> Vec<String> {
        words.split_whitespace().map(String::from).collect()
    }

    fn spec(volumes: &str, mounted: &str, from: &str, copies: u32) -> ServiceSpec {
        let mut container = ContainerSpec::new(Image { name: "box".into(), digest: None });
        container.image_volumes = Some(ImageVolumes::At(texts(volumes)));
        container.volumes_from = Some(from.split_whitespace().map(VolumesFrom::parse).collect());
        container.mounts = texts(mounted)
            .into_iter()
            .map(|path| Mount::new(MountSource::Volume("own".into()), path, false))
            .collect();
        ServiceSpec {
            container: Some(container.into()),
            replicas: Replicas::Count(copies),
            ..ServiceSpec::default()
        }
    }

    /// The mounts of the service `a`.
    fn mounts(mut a: ServiceSpec, mut b: ServiceSpec) -> Result<String, String> {
        add(&mut BTreeMap::from([("a", &mut a), ("b", &mut b)]), &BTreeSet::new())?;
        Ok(a.container
            .expect("it has one")
            .mounts
            .iter()
            .map(Mount::to_string)
            .collect::<Vec<_>>()
            .join(" "))
    }

    #[test]
    fn a_volume_of_the_image_that_nothing_covers_becomes_a_volume() {
        for (a, expected) in [
            (spec("/data/ data/inner /sys/fs/cgroup / /a/../b", "", "", 1), "a--data:/data"),
            (spec("/store/data /store2", "/store", "", 1), "own:/store a--store2:/store2"),
            (spec("/www", "/www/uploads", "", 1), "own:/www/uploads a--www:/www"),
            (spec("/data", "", "", 2), ""),
            (spec("/www /logs", "", "b:ro", 1), "b--www:/www:ro a--logs:/logs"),
        ] {
            assert_eq!(mounts(a, spec("/www", "", "", 1)).as_deref(), Ok(expected));
        }
        assert!(
            mounts(spec("", "", "b", 1), spec("", "", "a", 1))
                .is_err_and(|why| why.contains("cycle"))
        );
        assert!(
            mounts(spec("", "", "c", 1), spec("", "", "", 1)).is_err_and(|why| why.contains("`c`"))
        );
    }

    #[test]
    fn a_service_whose_volume_has_a_disk_is_not_tied_to_its_node() {
        let name = "a".to_string();
        let mut a = spec("/db /config", "/db", "", 1);
        let with = |disks: &str| BackupOptions {
            disks: texts(disks).into_iter().map(|name| (name, 1)).collect(),
            ..BackupOptions::default()
        };
        let [none, own, both] = ["", "own", "own a--config"].map(|disks| {
            services_without_anonymous_volumes(
                [(&name, &a)].into_iter(),
                &with(disks),
                &FolderNames::default(),
            )
        });
        assert_eq!([none.len(), own.len(), both.len()], [0, 1, 0]);
        add(&mut BTreeMap::from([("a", &mut a)]), &own).expect("it has no `volumes_from`");
        assert_eq!(uncovered_image_volumes(&a.container.expect("it has one")), ["/config"]);
    }

    #[test]
    fn different_paths_get_different_names() {
        assert_eq!(volume_name("web", "/var/www/html"), "web--var-www-html");
        assert_ne!(volume_name("web", "/a/b"), volume_name("web", "/a-b"));
        let long =
            ["x", "y"].map(|end| volume_name(&"s".repeat(NAME_BYTES_MAX), &format!("/{end}")));
        assert!(long[0] != long[1] && long[0].len() == NAME_BYTES_MAX);
    }
}
