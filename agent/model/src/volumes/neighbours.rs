//! Finds other containers on a node's machine that write to the bind mounts of the node's tasks.
//!
//! A database's lock file does not work across containers, so a second instance of the same service
//! destroys the data. Different services may share folders on purpose.

use crate::{
    base::names::ProjectName,
    services::{
        container::{MountSource, contains},
        service::{ServiceSpec, service_of_one_off},
    },
};
use alloc::{format, string::String, vec::Vec};
use core::fmt;
use minicbor::{Decode, Encode};

/// A bind mount that a service writes to.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct WrittenFolder {
    /// The service's full name.
    #[n(0)]
    pub service: String,
    #[n(1)]
    pub image: String,
    #[n(2)]
    pub path: String,
    /// The path in the container.
    #[n(3)]
    pub target: String,
    /// The option `other_writers`.
    #[n(4)]
    pub allows_others: bool,
}

/// Asks a node which other containers on its machine write to some folders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NeighbourQuery {
    #[n(0)]
    pub folders: Vec<WrittenFolder>,
    /// Also check the folders of these services' tasks on the node, including stopped tasks.
    #[n(1)]
    pub services: Vec<String>,
    /// Also check the folders of all running tasks.
    #[n(2)]
    pub of_running_tasks: bool,
    /// The Compose projects whose containers and volumes are to be listed.
    #[n(3)]
    pub stacks: Vec<String>,
    /// The folder of the Compose file, if it is on the node's machine.
    #[n(4)]
    pub project_folder: Option<String>,
}

/// The answer to a [`NeighbourQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NeighbourReport {
    #[n(0)]
    pub shared: Vec<SharedFolder>,
    /// Docker's containers of the stacks in the query. The next field has their volumes.
    #[n(1)]
    pub containers: Vec<String>,
    #[n(2)]
    pub volumes: Vec<String>,
    /// At least one of `containers` is running.
    #[n(3)]
    pub is_running: bool,
    /// The Compose project and service of each running container.
    #[n(4)]
    #[cbor(default)]
    pub running: Vec<(String, String)>,
}

/// A stack that was moved here from Docker. Docker must not run the stack any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MovedStack {
    /// The stack's name, including its project.
    pub name: String,
    pub docker_project: String,
    /// The moved services, without the stack's name. Services that the move has left out may still
    /// run in Docker.
    pub services: Vec<String>,
}

impl MovedStack {
    /// Whether `report` shows that Docker still runs one of the moved services.
    pub fn runs_in(&self, report: &NeighbourReport) -> bool {
        report.running.iter().any(|(project, service)| {
            *project == self.docker_project && self.services.contains(&service.replace('.', "-"))
        })
    }
}

/// A bind mount that both a service and another container write to.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SharedFolder {
    #[n(0)]
    pub service: String,
    #[n(1)]
    pub path: String,
    /// The other container, as text for the user: `Docker's container shop-db-1`.
    #[n(2)]
    pub other: String,
    /// The other container counts as the same service, and no option allows a second writer.
    #[n(3)]
    pub is_second_writer: bool,
    /// False: the other container is stopped, but Docker would start it again.
    #[n(4)]
    pub is_running: bool,
}

/// A container that does not belong to this cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Neighbour {
    pub identity: NeighbourIdentity,
    pub is_running: bool,
    /// Its writable mounts: the path on the machine, and that in the container.
    pub mounts: Vec<(String, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NeighbourIdentity {
    Docker {
        name: String,
        image: String,
        labels: Option<ComposeLabels>,
    },
    /// A task of another cluster.
    Task {
        service: String,
        image: String,
        pid: u32,
    },
    /// A container of which only the mounts are known.
    Unknown {
        program: String,
        pid: u32,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComposeLabels {
    pub project: String,
    pub service: String,
    pub folder: Option<String>,
}

impl WrittenFolder {
    /// Returns the service's writable bind mounts that may hold data, so that a node can check
    /// whether other containers write to them too. The mounts of a one-off task, as from `disco
    /// run`, are listed under the service that it was made from.
    pub fn all_for_service(service: &str, spec: &ServiceSpec) -> Vec<WrittenFolder> {
        let Some(container) = &spec.container else { return Vec::new() };
        let options = container.extra_options.as_ref();
        let mut folders = Vec::new();
        for mount in container.mounts.iter().filter(|mount| !mount.read_only) {
            if let MountSource::Node(path) = &mount.source
                && may_have_data(path)
            {
                folders.push(WrittenFolder {
                    service: service_of_one_off(service).unwrap_or(service).into(),
                    image: container.image.name.clone(),
                    path: path.clone(),
                    target: mount.path.clone(),
                    allows_others: options.is_some_and(|options| options.other_writers.is_some()),
                });
            }
        }
        folders
    }

    /// Checks whether `neighbour`, a container outside of this cluster, writes to this folder too.
    /// Returns `None` if it does not. Otherwise the result says whether the container seems to be a
    /// second instance of the same service, which could corrupt the data.
    ///
    /// `project_folder` is the folder of the Compose file, if it is on this machine. All paths must
    /// be free of symbolic links.
    pub fn shared_with(
        &self,
        neighbour: &Neighbour,
        project_folder: Option<&str>,
    ) -> Option<SharedFolder> {
        let mut sources = neighbour.mounts.iter().map(|(source, _target)| source);
        if !sources.clone().any(|source| self.overlaps(source)) {
            return None;
        }

        // Ignore a container of unknown origin that only mounts a parent of this folder, such as a
        // desktop program's sandbox with all of /home. Do not ignore it if its mounts suggest that
        // it runs our service.
        let is_same_service = self.is_same_service(neighbour, project_folder);
        let is_unidentified = matches!(neighbour.identity, NeighbourIdentity::Unknown { .. });
        let mounts_only_parents = !sources.any(|source| contains(&self.path, source));
        if is_unidentified && !is_same_service && mounts_only_parents {
            return None;
        }

        Some(SharedFolder {
            service: self.service.clone(),
            path: self.path.clone(),
            other: format!("{neighbour}"),
            // Flag a second instance of our service, unless the user has allowed that with the
            // option `other_writers`.
            is_second_writer: is_same_service && !self.allows_others,
            is_running: neighbour.is_running,
        })
    }

    /// Returns whether `path` is this folder, lies in it, or contains it.
    fn overlaps(&self, path: &str) -> bool {
        contains(path, &self.path) || contains(&self.path, path)
    }

    /// Guesses whether the container `neighbour` runs the same service as our task with this mount.
    /// `project_folder` is the folder of the service's Compose file, if it is on this machine.
    fn is_same_service(&self, neighbour: &Neighbour, project_folder: Option<&str>) -> bool {
        // Compare service names without a prefix like `blog/`, and images without registry and tag.
        let service_name = ProjectName::from_full_name(&self.service).short_name(&self.service);
        let is_same_image = |image: &str| bare_image_name(image) == bare_image_name(&self.image);

        match &neighbour.identity {
            NeighbourIdentity::Docker { image, labels, .. } => {
                if is_same_image(image) {
                    return true;
                }
                // Disco would call the Compose service `db` of the Compose project `my.app`
                // `my-app-db`.
                let Some(labels) = labels else { return false };
                let name = format!("{}-{}", labels.project, labels.service).replace('.', "-");
                let is_from_same_folder =
                    project_folder.is_some() && labels.folder.as_deref() == project_folder;
                service_name == name || is_from_same_folder
            }
            // A container of another Disco cluster on this machine.
            NeighbourIdentity::Task { service, image, .. } => {
                is_same_image(image)
                    || ProjectName::from_full_name(service).short_name(service) == service_name
            }
            NeighbourIdentity::Unknown { .. } => neighbour
                .mounts
                .iter()
                .any(|(source, target)| self.looks_like_own_mount(source, target, project_folder)),
        }
    }

    /// Guesses from one mount whether another container runs the same service as ours. We mount the
    /// machine's path `self.path` at `self.target`, and the other container mounts `source` at
    /// `target`. `project_folder` is the folder of our Compose file.
    fn looks_like_own_mount(
        &self,
        source: &str,
        target: &str,
        project_folder: Option<&str>,
    ) -> bool {
        if !self.overlaps(source) {
            return false;
        }
        let is_same_source = source == self.path;
        if is_same_source && target == self.target {
            return true;
        }

        // A source inside our project folder, like `/srv/blog/db`, suggests the same Compose file,
        // whatever the target. A mount of the whole folder `/srv/blog` says less, because it
        // overlaps with every mount inside it. So it counts only if we mount the whole folder too.
        let Some(project_folder) = project_folder else { return false };
        if source == project_folder { is_same_source } else { contains(project_folder, source) }
    }
}

/// Whether a mounted path may hold data. System paths do not, except for /run/media, where desktops
/// mount disks.
pub fn may_have_data(path: &str) -> bool {
    !super::host_paths::is_system(path) || contains("/run/media", path)
}

/// Returns an image's name without registry and tag: `postgres` for
/// `docker.io/library/postgres:17`. A built image keeps its whole name.
pub fn bare_image_name(image: &str) -> &str {
    if crate::services::image::owner(image).is_some() {
        return image;
    }
    let last = image.rsplit('/').next().unwrap_or(image);
    last.split([':', '@']).next().unwrap_or(last)
}

impl fmt::Display for Neighbour {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.identity {
            NeighbourIdentity::Docker { name, .. } if self.is_running => {
                write!(f, "Docker's container {name}")
            }
            NeighbourIdentity::Docker { name, .. } => {
                write!(f, "Docker's container {name} (stopped, but with `restart: always`)")
            }
            NeighbourIdentity::Task { service, pid, .. } => {
                write!(f, "{service} of another Disco node (process {pid})")
            }
            NeighbourIdentity::Unknown { program, pid } => {
                write!(f, "another container ({program}, process {pid})")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn docker(image: &str, project: &str, folder: &str) -> NeighbourIdentity {
        let labels = ComposeLabels {
            project: project.into(),
            service: "db".into(),
            folder: Some(folder.into()),
        };
        NeighbourIdentity::Docker { name: "old".into(), image: image.into(), labels: Some(labels) }
    }

    #[test]
    fn the_same_service_is_a_second_writer_and_another_one_only_shares() {
        let task = |service: &str| NeighbourIdentity::Task {
            service: service.into(),
            image: "other".into(),
            pid: 7,
        };
        let unknown = || NeighbourIdentity::Unknown { program: "sh".into(), pid: 7 };
        for (identity, ours, theirs, expected) in [
            (docker("other", "shop", "/old"), "/shop/data", "/shop/data", Some(true)),
            (docker("other", "prod", "/shop"), "/shop/data", "/shop/data/pg", Some(true)),
            (docker("hub.test:5/postgres@sha256:0", "a", "/a"), "/srv/pg", "/srv", Some(true)),
            (docker("jellyfin", "tv", "/tv"), "/srv/media", "/srv/media", Some(false)),
            (docker("postgres", "shop", "/shop"), "/shop/data", "/shop/data2", None),
            (task("mine/shop-db"), "/shop/data", "/shop/data", Some(true)),
            (task("tv/tv-app"), "/srv/media", "/srv/media", Some(false)),
            (unknown(), "/shop/data", "/shop/data", Some(true)),
            (unknown(), "/srv/media", "/srv/media", Some(false)),
            (unknown(), "/shop/data", "/", None),
        ] {
            let mounts = [(theirs.into(), "/mnt".into())].into();
            let other = Neighbour { identity, is_running: true, mounts };
            let verdict = |allows_others| {
                let folder = WrittenFolder {
                    service: "shop/shop-db".into(),
                    image: "postgres:17".into(),
                    path: ours.into(),
                    target: "/data".into(),
                    allows_others,
                };
                folder.shared_with(&other, Some("/shop")).map(|shared| shared.is_second_writer)
            };
            assert_eq!(verdict(false), expected, "{other:?}");
            assert_eq!(verdict(true), expected.map(|_| false), "{other:?}");
        }
    }
}
