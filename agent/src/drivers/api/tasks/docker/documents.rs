//! Disco's tasks in the JSON of Docker's API.

use super::container::{Container, digest_of, short_name, started_ms};
use disco_model::{
    base::{ids::NodeId, per_node, units::rfc3339},
    services::{container::Mount, image::full_name, service::RestartPolicy},
};
use disco_os::wall_clock::wall_ms;
use proto::v1;
use serde_json::{Map, Value, json};

/// The Docker version to report. Clients check it for features, so it is the release that
/// introduced the emulated API version, 1.44.
const ENGINE: &str = "25.0.0";
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
const NEVER: &str = "0001-01-01T00:00:00Z";

impl Container {
    /// Returns `NetworkSettings.Networks` of Docker's API: the container's address and aliases in
    /// each of its networks.
    fn endpoints(&self) -> Value {
        let ip = self.view.ip.as_deref().unwrap_or_default();
        let endpoint = |(name, aliases): (String, Vec<String>)| {
            let settings = json!({ "NetworkID": digest_of(&name), "Aliases": aliases, "IPAddress": ip, "IPPrefixLen": 16 });
            (short_name(&name), settings)
        };
        self.networks().into_iter().map(endpoint).collect()
    }

    /// Returns the container's bind mounts and volumes, as `Mounts` of Docker's API.
    fn mounts(&self) -> Value {
        let describe = |mount: &Mount| {
            let mut entry = json!({ "Type": "bind", "Source": mount.source.as_declared(), "Destination": mount.path, "RW": !mount.read_only });
            if let Some(name) = mount.source.volume() {
                entry["Type"] = "volume".into();
                entry["Name"] = short_name(per_node::declared_name(name)).into();
            }
            entry
        };
        self.view.settings.mounts.iter().map(describe).collect()
    }

    /// Returns the container's entry in the Docker API's list of containers.
    pub(super) fn summary(&self) -> Value {
        let mut ports = Vec::new();
        for ((port, protocol), bindings) in &self.ports {
            if bindings.is_empty() {
                ports.push(json!({ "PrivatePort": port, "Type": protocol }));
            }
            for (ip, public) in bindings {
                ports.push(
                    json!({ "PrivatePort": port, "Type": protocol, "PublicPort": public, "IP": ip }),
                );
            }
        }

        // A container that shares another one's network lists no ports; that other one does.
        if self.view.settings.shares_network_with.is_some() {
            ports.clear();
        }

        let health = self
            .health()
            .map(|health| format!(" ({})", health.replace("starting", "health: starting")))
            .unwrap_or_default();
        let status = match self.state() {
            "running" => {
                format!(
                    "Up {}{health}",
                    age(wall_ms().saturating_sub(started_ms(&self.view)) / 1000)
                )
            }
            "exited" => format!("Exited ({})", self.exit_code()),
            other => other[..1].to_ascii_uppercase() + &other[1..],
        };

        json!({
            "Id": self.id, "Names": [format!("/{}", self.name)], "Image": self.view.image.name, "ImageID": self.image_id(),
            "Command": self.program().concat().join(" "), "Created": self.view.placed_ms / 1000, "Labels": self.labels,
            "Mounts": self.mounts(), "Ports": ports, "State": self.state(), "Status": status,
            "HostConfig": { "NetworkMode": self.network_mode }, "NetworkSettings": { "Networks": self.endpoints() },
        })
    }

    /// Returns the document that `docker inspect` shows for the container.
    pub(super) fn details(&self) -> Value {
        let view = &self.view;
        let started_at = rfc3339(started_ms(view));
        let mut state = json!({
            "Status": self.state(), "Running": self.runs(), "Paused": false, "Restarting": self.state() == "restarting", "Dead": false,
            "OOMKilled": false, "Pid": view.last_report.pid, "ExitCode": self.exit_code(), "Error": "", "StartedAt": started_at, "FinishedAt": NEVER,
        });
        if let Some(health) = self.health() {
            state["Health"] = json!({ "Status": health, "FailingStreak": 0, "Log": [] });
        }

        let mut exposed = Map::new();
        let mut published = Map::new();
        for ((port, protocol), bindings) in &self.ports {
            let host_bindings = bindings
                .iter()
                .map(|(ip, port)| json!({ "HostIp": ip, "HostPort": port.to_string() }));
            exposed.insert(format!("{port}/{protocol}"), json!({}));
            published.insert(
                format!("{port}/{protocol}"),
                if bindings.is_empty() { Value::Null } else { host_bindings.collect() },
            );
        }

        // A container that shares another one's network publishes no ports; that other one does.
        if view.settings.shares_network_with.is_some() {
            published.clear();
        }

        let (declared, image) = (&view.settings, &self.image.config);
        let restart = match declared.restart {
            Some(RestartPolicy::Always) => "always",
            Some(RestartPolicy::OnFailure) => "on-failure",
            Some(RestartPolicy::Never) | None => "no",
        };
        let [entrypoint, command] = self.program();

        json!({
            "Id": self.id, "Name": format!("/{}", self.name), "Created": rfc3339(view.placed_ms), "Image": self.image_id(), "State": state,
            "Mounts": self.mounts(), "RestartCount": view.last_report.restarts, "Platform": "linux",
            "HostConfig": {
                "NetworkMode": self.network_mode, "LogConfig": { "Type": "json-file", "Config": {} },
                "Memory": declared.memory.unwrap_or(0), "RestartPolicy": { "Name": restart },
            },
            "Config": {
                "Image": view.image.name, "Entrypoint": entrypoint, "Cmd": command, "Labels": self.labels, "Env": self.env,
                "User": declared.user.as_ref().unwrap_or(&image.user), "WorkingDir": declared.cwd.as_ref().unwrap_or(&image.cwd),
                "Hostname": declared.host_name, "Tty": false, "ExposedPorts": exposed,
            },
            "NetworkSettings": { "Networks": self.endpoints(), "Ports": published },
        })
    }

    /// Describes the container's image for Docker's API: as a list entry if `is_listed` is set, and
    /// otherwise in full.
    pub(super) fn image_document(&self, is_listed: bool) -> Value {
        let image = &self.image;
        let name = self.view.image.name.split('@').next().unwrap_or_default();
        let tag = full_name(name);
        let repository = tag.rsplit_once(':').map_or(name, |(repository, _)| repository);
        let id = self.image_id();
        let mut document = json!({ "Id": id, "RepoTags": [tag], "RepoDigests": [format!("{repository}@{id}")], "Size": image.bytes });
        if is_listed {
            document["Labels"] = json!(image.labels);
            return document;
        }
        let exposed: Value = image.exposed.iter().map(|port| (port.clone(), json!({}))).collect();
        document["Os"] = "linux".into();
        document["Architecture"] = ARCHITECTURE.into();
        document["Created"] = image.created.as_deref().unwrap_or(NEVER).into();
        document["Config"] = json!({
            "Entrypoint": image.config.entrypoint, "Cmd": image.config.command, "Env": image.config.env, "User": image.config.user,
            "WorkingDir": image.config.cwd, "Labels": image.labels, "ExposedPorts": exposed,
        });
        document
    }
}

/// Describes the network with the full name `name` for Docker's API, including the running
/// containers from `members` that are attached to it.
pub(super) fn network(name: &str, members: &[Container]) -> Value {
    let members = members
        .iter()
        .filter(|container| container.runs() && container.networks().contains_key(name));
    let members = members.map(|container| {
        let address = container.view.ip.as_ref().map(|ip| format!("{ip}/16")).unwrap_or_default();
        (container.id.clone(), json!({ "Name": container.name, "IPv4Address": address }))
    });
    let driver = match name {
        "host" => "host",
        "none" => "null",
        _ => "bridge",
    };
    json!({
        "Name": short_name(name), "Id": digest_of(name), "Created": NEVER, "Scope": "local", "Driver": driver, "Internal": false,
        "Ingress": false, "IPAM": { "Driver": "default", "Config": [] }, "Options": {}, "Labels": {}, "Containers": Value::from_iter(members),
    })
}

/// Formats a duration like `3 hours`, in the largest unit that fits at least twice.
fn age(seconds: u64) -> String {
    let (length, unit) = [(86_400, "days"), (3600, "hours"), (60, "minutes")]
        .into_iter()
        .find(|(length, _)| seconds >= 2 * length)
        .unwrap_or((1, "seconds"));
    format!("{} {unit}", seconds / length)
}

pub(super) fn version(api: &str) -> Value {
    json!({ "Platform": { "Name": "Disco" }, "Version": ENGINE, "ApiVersion": api, "MinAPIVersion": "1.24", "Os": "linux", "Arch": ARCHITECTURE })
}

/// Returns the document of `docker info`, with this node's processors and memory and the counts of
/// `containers`.
pub(super) fn info(containers: &[Container], usage: &v1::NodeUsage, node: NodeId) -> Value {
    let running = containers.iter().filter(|container| container.runs()).count();
    json!({
        "ID": node.to_string(), "Name": "disco", "ServerVersion": ENGINE, "OSType": "linux", "OperatingSystem": "Disco",
        "Architecture": std::env::consts::ARCH, "NCPU": usage.cpus, "MemTotal": usage.memory, "Swarm": { "LocalNodeState": "inactive" },
        "Containers": containers.len(), "ContainersRunning": running, "ContainersPaused": 0, "ContainersStopped": containers.len() - running,
    })
}
