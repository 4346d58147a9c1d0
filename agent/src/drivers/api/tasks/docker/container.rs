//! Presents a task (one instance of a service) as a Docker container, for programs that discover
//! containers through Docker's API, such as the reverse proxy Traefik.
//!
//! There are three inputs. `ContainerView` has the task's settings, and the state that
//! its node last reported. `Description` has those of the user's Compose options that matter only
//! to this API, such as labels. `ImageMetadata` has the image's defaults.

use crate::drivers::images::ImageMetadata;
use disco_model::{
    projects::project::ProjectName,
    services::{
        docker_api::ContainerView,
        health::HealthPlan,
        service::{PortScope, service_of_one_off},
        task::{ProcessExit, TaskState},
        task_note::TaskNote,
    },
};
use disco_os::wall_clock::wall_ms;
use serde::Deserialize;
use serde_json::Value;
use std::{collections::BTreeMap, sync::Arc};

/// A range of exposed ports must not fill the daemon's memory.
const PORTS_MAX: usize = 1024;

#[derive(Clone)]
pub(super) struct Container {
    pub id: String,
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// `NAME=value`.
    pub env: Vec<String>,
    /// For each of the container's ports, by number and protocol: the node's addresses and ports at
    /// which it is published.
    pub ports: Ports,
    pub network_mode: String,
    pub image: Arc<ImageMetadata>,
    pub view: ContainerView,
    /// The health depends on the clock, so it is computed once, when the list of containers is
    /// made. Comparing two lists then shows a change.
    health: Option<&'static str>,
}

type Ports = BTreeMap<(u16, &'static str), Vec<(String, u16)>>;

/// The Compose options of a service that matter only to Docker's API. They arrive as JSON in
/// `ContainerView::description`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Description {
    name: Option<String>,
    labels: BTreeMap<String, String>,
    /// Numbers, or texts like `53/udp`.
    expose: Vec<Value>,
    env: BTreeMap<String, String>,
    start_period_ms: Option<u64>,
}

/// Derives a task's container id. The id changes when the labels change, as in Docker, because
/// clients read a container's labels only once.
pub(super) fn id_of(view: &ContainerView) -> String {
    digest_of(&format!("{} {} {}", view.last_report.number.0, view.placed_ms, view.description))
}

pub(super) fn digest_of(text: &str) -> String {
    hex::encode(disco_pki::sha256(text.as_bytes()))
}

/// Returns the name of a service, network or volume without its project.
pub(super) fn short_name(name: &str) -> String {
    ProjectName::from_full_name(name).short_name(name).into_owned()
}

impl Container {
    /// Describes a Disco task as a Docker container, for programs such as proxies that query
    /// Docker's API. `image` is `None` while no node provides the image's metadata. `network_owner`
    /// is the id of the container whose network this one shares.
    pub(super) fn new(
        view: ContainerView,
        image: Option<Arc<ImageMetadata>>,
        network_owner: Option<&String>,
    ) -> Container {
        let description: Description = serde_json::from_str(&view.description).unwrap_or_default();
        let ports = ports(&view, &description, image.as_deref());
        let image = image.unwrap_or_default();
        let health = health(&view, &description, &image);

        // `disco run` starts a one-off task under a name that is derived from its service's name.
        let original_service = service_of_one_off(&view.service);
        let is_one_off = original_service.is_some();
        let mut labels = BTreeMap::new();
        let mut env = BTreeMap::new();

        // A shared reverse proxy takes its routes from labels and environment variables. A service
        // could use either to steal another project's traffic, so both need the permission
        // `may_label`. One-off tasks get no routes from their image or environment.
        let may_configure_proxy = view.settings.may_label && !is_one_off;
        if may_configure_proxy {
            labels.clone_from(&image.labels);
            env.extend(image.config.env.iter().filter_map(|variable| variable.split_once('=')));
            let declared = description.env.iter().chain(&view.settings.env);
            env.extend(declared.map(|(name, value)| (name.as_str(), value.as_str())));
        }
        let env = env.into_iter().map(|(name, value)| format!("{name}={value}")).collect();

        // Without that permission, `view.description` arrives empty, so it adds no labels.
        labels.extend(description.labels);
        // Add the labels that Docker Compose would set.
        labels.insert("com.docker.compose.container-number".into(), view.ordinal.to_string());
        labels.insert(
            "com.docker.compose.oneoff".into(),
            if is_one_off { "True" } else { "False" }.into(),
        );

        let network_mode = match network_owner {
            Some(id) => format!("container:{id}"),
            None if view.is_on_host => "host".into(),
            None if view.settings.has_no_network => "none".into(),
            None => view.networks.keys().next().map_or("bridge".into(), |name| short_name(name)),
        };
        // The name of a one-off task has a `~` where Docker Compose writes `-run-`.
        let service = short_name(&view.service).replace('~', "-run-");
        let name = description.name.unwrap_or_else(|| format!("{service}-{}", view.ordinal));
        Container { id: id_of(&view), name, labels, env, ports, network_mode, image, view, health }
    }

    pub(super) fn task(&self) -> String {
        format!("{}.{}", self.view.service, self.view.last_report.number.0)
    }

    /// Returns the task's state in Docker's terms, as in `State.Status`.
    pub(super) fn state(&self) -> &'static str {
        match self.view.last_report.state {
            TaskState::Exited | TaskState::Failed | TaskState::Held => "exited",
            _ if !self.view.should_run => "removing",
            _ if self.view.last_report.pid != 0 => "running",
            _ if self.view.last_report.restarts > 0 => "restarting",
            _ => "created",
        }
    }

    pub(super) fn runs(&self) -> bool {
        self.state() == "running"
    }

    pub(super) fn health(&self) -> Option<&'static str> {
        if self.runs() { self.health } else { None }
    }

    pub(super) fn exit_code(&self) -> i64 {
        match self.view.last_report.exit {
            Some(ProcessExit::Code(code)) => code.into(),
            Some(ProcessExit::Signal(signal)) => 128 + i64::from(signal),
            Some(ProcessExit::Unknown) | None => 0,
        }
    }

    /// The full name of each network, with the container's names there.
    pub(super) fn networks(&self) -> BTreeMap<String, Vec<String>> {
        if self.view.settings.shares_network_with.is_some() {
            BTreeMap::new()
        } else if self.view.is_on_host || self.view.networks.is_empty() {
            [(self.network_mode.clone(), Vec::new())].into()
        } else {
            self.view.networks.clone()
        }
    }

    /// Returns the entrypoint and the command. As in Docker, the image's command is used only if
    /// the service sets neither a command nor a non-empty entrypoint.
    pub(super) fn program(&self) -> [&[String]; 2] {
        let (image, declared) = (&self.image.config, self.view.settings.entrypoint.as_ref());
        let keeps_command = self.view.command.is_empty() && declared.is_none_or(Vec::is_empty);
        let command = if keeps_command { &image.command } else { &self.view.command };
        [declared.unwrap_or(&image.entrypoint), command]
    }

    pub(super) fn image_id(&self) -> String {
        self.view.image.digest.map(|digest| digest.to_string()).unwrap_or_default()
    }
}

pub(super) fn started_ms(view: &ContainerView) -> u64 {
    view.started_ms.unwrap_or(view.placed_ms)
}

/// Returns the task's health in Docker's terms, or `None` if it runs and has no health check. A
/// task that is not ready yet is `starting` even without a check, because proxies wait for such
/// containers.
fn health(
    view: &ContainerView,
    description: &Description,
    image: &ImageMetadata,
) -> Option<&'static str> {
    let declared = view.settings.health.as_ref();
    let plan = HealthPlan::resolve(declared, image.config.health.as_ref());
    // Prefer Compose's `start_period`, then the grace period of the service's health check, and
    // then the image's default.
    let start_period_ms = description
        .start_period_ms
        .or(declared.and_then(|health| health.grace_ms))
        .unwrap_or(image.start_period_ms);

    // Disco allows a task minutes to become healthy. Docker would call it unhealthy after the start
    // period and the retries, so apply that shorter limit here.
    let is_overdue = plan.as_ref().is_some_and(|plan| {
        let retries_ms = plan.every_ms.saturating_mul(plan.limits.failures.into());
        wall_ms().saturating_sub(started_ms(view)) >= start_period_ms.saturating_add(retries_ms)
    });
    let was_restarted_as_unhealthy = view.last_report.note == Some(TaskNote::Unhealthy);
    let has_failed_a_check = view.last_report.unhealthy.is_some();
    match view.last_report.state {
        TaskState::Running => (view.has_check || plan.is_some()).then_some("healthy"),
        TaskState::Stopping => Some("unhealthy"),
        // Disco restarts an unhealthy task, but Docker would leave it running as `unhealthy`. So
        // keep showing that state after the restart, until a check passes.
        _ if was_restarted_as_unhealthy => Some("unhealthy"),
        _ if is_overdue && has_failed_a_check => Some("unhealthy"),
        _ => Some("starting"),
    }
}

/// Returns the container's exposed and published ports, each with the node's addresses and ports at
/// which it is published. `image` is `None` while the image's metadata is unknown.
fn ports(view: &ContainerView, description: &Description, image: Option<&ImageMetadata>) -> Ports {
    let mut ports = exposed_ports(description, image);
    for port in &view.ports {
        let bindings = ports.entry((port.port, if port.udp { "udp" } else { "tcp" })).or_default();
        // The port on the node is either fixed by the user, or was chosen by the node.
        let chosen_by_node = view.last_report.ports.get(&port.port).copied();
        if port.scope != Some(PortScope::Closed)
            && let Some(public) = port.public.or(chosen_by_node)
        {
            bindings.push((port.at.clone().unwrap_or("0.0.0.0".into()), public));
        }
    }

    // A reverse proxy sends its traffic to the lowest listed port, so an extra port could mislead
    // it. List the ports on which the process was seen listening only if it is certain that neither
    // the service nor the image declares any.
    let is_image_known = image.is_some();
    if ports.is_empty() && is_image_known {
        ports.extend(
            view.last_report.listening.iter().flatten().map(|port| ((*port, "tcp"), Vec::new())),
        );
    }
    ports
}

/// Returns the ports from the image's `EXPOSE` and from Compose's `expose`, up to `PORTS_MAX`.
/// Their lists of published addresses are empty. Malformed entries are skipped.
fn exposed_ports(description: &Description, image: Option<&ImageMetadata>) -> Ports {
    let of_image = image.map(|image| image.exposed.clone()).unwrap_or_default();
    // Each of these is a JSON number or string.
    let declared = description.expose.iter().map(|port| port.to_string().replace('"', ""));
    let mut ports = Ports::new();
    // An exposed port looks like `80`, `53/udp` or `8000-8010/tcp`.
    for text in of_image.into_iter().chain(declared) {
        let (range, protocol) = text.split_once('/').unwrap_or((&text, "tcp"));
        let protocol = if protocol == "udp" { "udp" } else { "tcp" };
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        if let (Ok(first), Ok(last)) = (first.parse::<u16>(), last.parse()) {
            let remaining = PORTS_MAX.saturating_sub(ports.len());
            ports.extend((first..=last).take(remaining).map(|port| ((port, protocol), Vec::new())));
        }
    }
    ports
}
