//! Docker's containers, volumes and images, as `docker inspect` prints them.
//!
//! They are needed to move a Compose stack from Docker to the cluster, or back. Such a move stops
//! the containers and turns off their restart policies. It first records their state (a
//! `FormerContainer`), so that they can be restored later.

use crate::cluster::taken_over::{FormerContainer, list};
use disco_model::{
    services::{container::contains, docker::is_socket},
    volumes::neighbours::may_have_data,
};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

/// The name prefix of the helper container and image that copy volumes. The node's id follows it.
pub const HELPER: &str = "disco-transfer-";

#[derive(Debug, Default)]
pub struct Inventory {
    pub containers: Vec<Container>,
    pub volumes: Vec<Value>,
    pub images: Vec<Value>,
    pub networks: Vec<Value>,
    /// The SHA-256 of the files that are mounted as secrets or configs, by their paths.
    pub digests: BTreeMap<String, String>,
    /// What the machine has at each of the `bound_paths`. Only a move back to Docker fills this in.
    pub paths: BTreeMap<String, PathContent>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathContent {
    Missing,
    EmptyFolder,
    Folder,
    File,
}

impl PathContent {
    pub fn has_files(self) -> bool {
        matches!(self, PathContent::Folder | PathContent::File)
    }
}

#[derive(Clone, Debug)]
pub struct Container {
    pub json: Value,
    /// The container's restart policy, ports and running state from before a move stopped it. For a
    /// container that no move has stopped, this is its current state.
    pub saved_state: FormerContainer,
}

/// Where a mount has its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin<'a> {
    Volume(&'a str),
    BindMount(&'a str),
}

impl Origin<'_> {
    /// Returns false for a bind mount of a system path or of Docker's socket, which has no data to
    /// move.
    pub fn may_have_data(self) -> bool {
        !matches!(self, Origin::BindMount(path) if !may_have_data(path) || is_socket(path))
    }

    /// Returns whether two mounts share files: they are the same volume, or one folder contains the
    /// other. Mounts that hold no data, such as Docker's socket, never overlap.
    pub fn overlaps(self, other: Self) -> bool {
        match (self, other) {
            _ if !self.may_have_data() || !other.may_have_data() => false,
            (Origin::BindMount(one), Origin::BindMount(other)) => {
                contains(one, other) || contains(other, one)
            }
            _ => self == other,
        }
    }
}

impl Container {
    /// When Docker created the container, or 0 if Docker does not say.
    pub fn created_ms(&self) -> u64 {
        crate::args::units::moment_ms(text(&self.json["Created"])).unwrap_or(0)
    }

    /// Wraps the output of `docker inspect` for a container, and works out the state to which a
    /// move back to Docker should restore it.
    ///
    /// A move to the cluster stops containers and turns off their restart policy. `stopped` has
    /// their original state, even if somebody has started them again since.
    pub fn new(json: Value, stopped: &[FormerContainer]) -> Container {
        let policy = &json["HostConfig"]["RestartPolicy"];
        let restart = match (text(&policy["Name"]), policy["MaximumRetryCount"].as_u64()) {
            ("", _) => "no".into(),
            (name, Some(tries @ 1..)) => format!("{name}:{tries}"),
            (name, _) => name.into(),
        };

        // Docker shows the ports that it has assigned only while a container runs.
        let ports = if json["State"]["Status"] == "running" {
            &json["NetworkSettings"]["Ports"]
        } else {
            &json["HostConfig"]["PortBindings"]
        };
        // Describe the container as it is now, in the form in which a move would record it.
        let current = FormerContainer {
            id: text(&json["Id"]).into(),
            restart,
            runs: json["State"]["Running"] == true,
            started_at: text(&json["State"]["StartedAt"]).into(),
            ports: ports.clone(),
            // Only a move back sets this, for a container that did not run before the stack moved.
            is_added: false,
        };

        let saved_state = match stopped.iter().find(|recorded| recorded.id == current.id) {
            // The container runs again, but the move has turned its restart policy off.
            Some(recorded) if current.runs => {
                FormerContainer { restart: recorded.restart.clone(), ..current }
            }
            // The container is stopped, so use the record. Keep the current start time, which
            // reveals whether somebody has run the container since the move.
            Some(recorded) => {
                FormerContainer { started_at: current.started_at, ..recorded.clone() }
            }
            None => current,
        };
        Container { json, saved_state }
    }

    pub fn name(&self) -> &str {
        text(&self.json["Name"]).trim_start_matches('/')
    }

    /// Returns the container's label `com.docker.compose.NAME`, or an empty string if it has none.
    pub fn label(&self, name: &str) -> &str {
        label(&self.json["Config"], name)
    }

    /// Whether it runs, or Docker would start it.
    pub fn is_active(&self) -> bool {
        self.saved_state.runs || self.saved_state.restart == "always"
    }

    /// Returns whether the container has ever run. Until then, Docker reports a start in the year
    /// 1.
    pub fn has_started(&self) -> bool {
        !self.saved_state.started_at.starts_with("0001-")
    }

    /// Returns true unless the container has a read-only mount at `target`.
    pub fn may_write(&self, target: &str) -> bool {
        let mut mounts = list(self.json.get("Mounts")).iter();
        !mounts.any(|mount| mount["Destination"] == target && mount["RW"] == false)
    }

    /// Returns the volume's subfolder that is mounted at `target`, or "" for the whole volume.
    pub fn subpath(&self, target: &str) -> &str {
        let mut mounts = list(self.json["HostConfig"].get("Mounts")).iter();
        let mount = mounts.find(|mount| mount["Target"] == target);
        mount.map_or("", |mount| text(&mount["VolumeOptions"]["Subpath"]).trim_matches('/'))
    }

    pub fn is_from_compose_run(&self) -> bool {
        self.label("oneoff") == "True"
    }

    /// Returns the container's user-defined networks, in which containers find each other by name.
    pub fn networks(&self) -> impl Iterator<Item = &str> {
        let all = self.json["NetworkSettings"]["Networks"].as_object().into_iter().flatten();
        all.map(|(name, _)| name.as_str()).filter(|name| !["bridge", "host", "none"].contains(name))
    }
}

impl Inventory {
    /// Returns the project's containers, except exited ones from `docker compose run`.
    pub fn of_project(&self, project: &str) -> Vec<&Container> {
        let all = self.containers.iter().filter(|it| it.label("project") == project);
        all.filter(|it| it.saved_state.runs || !it.is_from_compose_run()).collect()
    }

    /// Returns the containers outside the Compose `project` that run, or that Docker would start. A
    /// helper container that an interrupted move has left behind does not count.
    pub fn outsiders(&self, project: &str) -> impl Iterator<Item = &Container> {
        let others = self.containers.iter().filter(move |it| it.label("project") != project);
        others.filter(|it| it.is_active() && !it.name().starts_with(HELPER))
    }

    pub fn has_network(&self, name: &str) -> bool {
        self.networks.iter().any(|network| network["Name"] == name || network["Id"] == name)
    }

    /// Returns the host paths that a project's containers bind-mount, and all their ancestors.
    pub fn bound_paths(&self, project: &str) -> BTreeSet<&str> {
        let mut paths = BTreeSet::new();
        for (_, origin) in self.of_project(project).into_iter().flat_map(|it| self.mounts(it)) {
            if let Origin::BindMount(path) = origin {
                paths.extend(Path::new(path).ancestors().filter_map(Path::to_str));
            }
        }
        paths
    }

    /// Returns what the machine has at `path`. A path that was not inspected counts as a folder
    /// with files.
    pub fn content(&self, path: &str) -> PathContent {
        self.paths.get(path).copied().unwrap_or(PathContent::Folder)
    }

    /// Returns the mounts through which both containers can write to the same files, each as the
    /// pair of its paths in `first` and in `second`.
    pub fn written_by_both<'a>(
        &'a self,
        first: &'a Container,
        second: &'a Container,
    ) -> Vec<(&'a str, &'a str)> {
        let mut pairs = Vec::new();
        for (first_target, first_origin) in self.mounts(first) {
            for (second_target, second_origin) in self.mounts(second) {
                if first_origin.overlaps(second_origin)
                    && first.may_write(first_target)
                    && second.may_write(second_target)
                {
                    pairs.push((first_target, second_target));
                }
            }
        }
        pairs
    }

    pub fn volume(&self, name: &str) -> Option<&Value> {
        self.volumes.iter().find(|volume| volume["Name"] == name)
    }

    /// Returns the container's mounts, keyed by target path. tmpfs and NFS mounts are omitted,
    /// because they have no data to move.
    pub fn mounts<'a>(&'a self, container: &'a Container) -> BTreeMap<&'a str, Origin<'a>> {
        let origin = |mount: &'a Value| {
            if mount["Type"] == "bind" {
                return Some(Origin::BindMount(text(&mount["Source"])));
            }
            let name = mount["Name"].as_str()?;
            let options = &self.volume(name)?["Options"];
            match text(&options["type"]) {
                "tmpfs" | "nfs" | "nfs4" => None,
                // A volume with the `bind` option is really a folder of the host.
                _ if text(&options["o"]).contains("bind") => {
                    Some(Origin::BindMount(text(&options["device"])))
                }
                _ => Some(Origin::Volume(name)),
            }
        };
        let mounts = list(container.json.get("Mounts")).iter();
        mounts.filter_map(|mount| Some((text(&mount["Destination"]), origin(mount)?))).collect()
    }
}

/// Returns whether `volume` keeps its files in Docker's own folder. Any other volume, such as one
/// on NFS, may be written by other machines too.
pub fn is_plain(volume: &Value) -> bool {
    matches!(text(&volume["Driver"]), "" | "local") && volume["Options"]["device"].is_null()
}

/// A label that Compose has given to a volume, or to the `Config` of a container.
pub fn label<'a>(object: &'a Value, name: &str) -> &'a str {
    text(&object["Labels"][format!("com.docker.compose.{name}")])
}

/// The variables in the `Config` of a container or an image.
pub fn variables(object: &Value) -> BTreeMap<&str, &[u8]> {
    let pairs = list(object["Config"].get("Env")).iter().filter_map(|it| text(it).split_once('='));
    pairs.map(|(name, value)| (name, value.as_bytes())).collect()
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
