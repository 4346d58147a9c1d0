//! Disco's tasks in the JSON of Docker's API.

use disco_model::{
    base::{ids::NodeId, units::rfc3339},
    projects::project::ProjectName,
    services::{
        docker_api::ContainerView,
        service::single_of,
        task::{ProcessExit, TaskState},
    },
};
use disco_os::wall_clock::wall_ms;
use proto::v1;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// Clients compare this number, so it is that of the Docker with the same API.
const ENGINE: &str = "25.0.0";
const NEVER: &str = "0001-01-01T00:00:00Z";

#[derive(Clone)]
pub(super) struct Container {
    /// It changes with the labels, as in Docker, where clients read labels only once.
    pub id: String,
    pub name: String,
    pub labels: Map<String, Value>,
    exposed: BTreeSet<u64>,
    pub view: ContainerView,
}

impl Container {
    pub(super) fn new(view: ContainerView) -> Container {
        let mut described: Value = serde_json::from_str(&view.description).unwrap_or_default();
        let id = hex::encode(disco_pki::sha256(
            format!("{} {} {}", view.seen.number.0, view.placed_ms, view.description).as_bytes(),
        ));
        let short = ProjectName::of(&view.service).short_name(&view.service).replace('~', "-run-");
        let name = described["name"]
            .as_str()
            .map_or_else(|| format!("{short}-{}", view.ordinal), str::to_owned);
        let exposed = described["expose"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_u64)
            .collect();
        let mut labels = described
            .get_mut("labels")
            .and_then(Value::as_object_mut)
            .map(std::mem::take)
            .unwrap_or_default();
        labels
            .insert("com.docker.compose.container-number".into(), view.ordinal.to_string().into());
        labels.insert(
            "com.docker.compose.oneoff".into(),
            if single_of(&view.service).is_some() { "True" } else { "False" }.into(),
        );
        Container { id, name, labels, exposed, view }
    }

    pub(super) fn task(&self) -> String {
        format!("{}.{}", self.view.service, self.view.seen.number.0)
    }

    pub(super) fn state(&self) -> &'static str {
        match self.view.seen.state {
            TaskState::Exited | TaskState::Failed | TaskState::Held => "exited",
            _ if !self.view.is_wanted => "removing",
            _ if self.view.seen.pid != 0 => "running",
            _ if self.view.seen.restarts > 0 => "restarting",
            _ => "created",
        }
    }

    pub(super) fn runs(&self) -> bool {
        self.state() == "running"
    }

    /// Proxies wait while it is `starting`, so a task that is not ready says that even without a
    /// check.
    pub(super) fn health(&self) -> Option<&'static str> {
        match self.view.seen.state {
            _ if !self.runs() => None,
            TaskState::Running => self.view.has_check.then_some("healthy"),
            TaskState::Stopping => Some("unhealthy"),
            _ => Some("starting"),
        }
    }

    pub(super) fn exit_code(&self) -> i64 {
        match self.view.seen.exit {
            Some(ProcessExit::Code(code)) => code.into(),
            Some(ProcessExit::Signal(signal)) => 128 + i64::from(signal),
            Some(ProcessExit::Unknown) | None => 0,
        }
    }

    pub(super) fn networks(&self) -> Map<String, Value> {
        let ip = self.view.ip.as_deref().unwrap_or_default();
        let one = |(name, aliases): (&String, &Vec<String>)| {
            let id = hex::encode(disco_pki::sha256(name.as_bytes()));
            let settings =
                json!({ "NetworkID": id, "Aliases": aliases, "IPAddress": ip, "IPPrefixLen": 16 });
            (ProjectName::of(name).short_name(name).into_owned(), settings)
        };
        self.view.networks.iter().map(one).collect()
    }

    fn network_mode(&self) -> String {
        if self.view.is_on_host {
            "host".into()
        } else {
            self.networks().keys().next().map_or("default".into(), String::clone)
        }
    }

    /// Number, protocol, and the node's port. Without declared ones, those that the task listens on
    /// stand for the image's `EXPOSE`.
    fn ports(&self) -> Vec<(u64, &'static str, Option<u16>)> {
        let mut all: Vec<_> = self
            .view
            .ports
            .iter()
            .map(|port| (port.port.into(), if port.udp { "udp" } else { "tcp" }, port.public))
            .collect();
        let listening = self
            .view
            .seen
            .listening
            .iter()
            .flatten()
            .map(|port| u64::from(*port))
            .filter(|_| self.exposed.is_empty());
        let others: Vec<u64> = self
            .exposed
            .iter()
            .copied()
            .chain(listening)
            .filter(|port| all.iter().all(|(own, ..)| own != port))
            .collect();
        all.extend(others.into_iter().map(|port| (port, "tcp", None)));
        all
    }

    fn digest(&self) -> String {
        self.view.image.digest.map(|digest| digest.to_string()).unwrap_or_default()
    }

    pub(super) fn summary(&self) -> Value {
        let port = |(port, kind, public): (u64, &str, Option<u16>)| match public {
            Some(public) => {
                json!({ "PrivatePort": port, "Type": kind, "PublicPort": public, "IP": "0.0.0.0" })
            }
            None => json!({ "PrivatePort": port, "Type": kind }),
        };
        let health = self
            .health()
            .map(|health| format!(" ({})", health.replace("starting", "health: starting")))
            .unwrap_or_default();
        let status = match self.state() {
            "running" => {
                format!("Up {}{health}", age(wall_ms().saturating_sub(self.view.placed_ms) / 1000))
            }
            "exited" => format!("Exited ({})", self.exit_code()),
            other => other[..1].to_ascii_uppercase() + &other[1..],
        };
        json!({
            "Id": self.id, "Names": [format!("/{}", self.name)], "Image": self.view.image.name, "ImageID": self.digest(),
            "Command": self.view.command.join(" "), "Created": self.view.placed_ms / 1000, "Labels": self.labels, "Mounts": [],
            "Ports": self.ports().into_iter().map(port).collect::<Value>(), "State": self.state(), "Status": status,
            "HostConfig": { "NetworkMode": self.network_mode() }, "NetworkSettings": { "Networks": self.networks() },
        })
    }

    pub(super) fn details(&self) -> Value {
        let view = &self.view;
        let since = rfc3339(self.view.placed_ms);
        let mut state = json!({
            "Status": self.state(), "Running": self.runs(), "Paused": false, "Restarting": self.state() == "restarting", "Dead": false,
            "OOMKilled": false, "Pid": view.seen.pid, "ExitCode": self.exit_code(), "Error": "", "StartedAt": since, "FinishedAt": NEVER,
        });
        if let Some(health) = self.health() {
            state["Health"] = json!({ "Status": health, "FailingStreak": 0, "Log": [] });
        }
        let ports = |value: &dyn Fn(Option<u16>) -> Value| -> Map<String, Value> {
            self.ports()
                .into_iter()
                .map(|(port, kind, public)| (format!("{port}/{kind}"), value(public)))
                .collect()
        };
        let binding = |public: Option<u16>| {
            public.map(|port| json!([{ "HostIp": "0.0.0.0", "HostPort": port.to_string() }])).into()
        };
        json!({
            "Id": self.id, "Name": format!("/{}", self.name), "Created": since, "Image": self.digest(), "State": state, "Mounts": [],
            "RestartCount": view.seen.restarts, "Platform": "linux",
            "HostConfig": { "NetworkMode": self.network_mode(), "LogConfig": { "Type": "json-file", "Config": {} } },
            "Config": {
                "Image": view.image.name, "Cmd": view.command, "Labels": self.labels, "Env": [], "Tty": false,
                "ExposedPorts": ports(&|_| json!({})),
            },
            "NetworkSettings": { "Networks": self.networks(), "Ports": ports(&binding) },
        })
    }
}

fn age(seconds: u64) -> String {
    let (length, unit) = [(86_400, "days"), (3600, "hours"), (60, "minutes")]
        .into_iter()
        .find(|(length, _)| seconds >= 2 * length)
        .unwrap_or((1, "seconds"));
    format!("{} {unit}", seconds / length)
}

pub(super) fn version(api: &str) -> Value {
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    json!({ "Platform": { "Name": "Disco" }, "Version": ENGINE, "ApiVersion": api, "MinAPIVersion": "1.24", "Os": "linux", "Arch": architecture })
}

pub(super) fn info(all: &[Container], usage: &v1::NodeUsage, node: NodeId) -> Value {
    let running = all.iter().filter(|one| one.runs()).count();
    json!({
        "ID": node.to_string(), "Name": "disco", "ServerVersion": ENGINE, "OSType": "linux", "OperatingSystem": "Disco",
        "Architecture": std::env::consts::ARCH, "NCPU": usage.cpus, "MemTotal": usage.memory, "Swarm": { "LocalNodeState": "inactive" },
        "Containers": all.len(), "ContainersRunning": running, "ContainersPaused": 0, "ContainersStopped": all.len() - running,
    })
}
