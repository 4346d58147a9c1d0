//! Describes tasks (the replicas of services) as Docker containers. Each node emulates Docker's API
//! for tools that discover containers through it, such as nginx-proxy.

use crate::logic::state::State;
use disco_model::{
    base::ids::NodeId,
    network::{network_options::NetworkMode, service_network::host_name},
    projects::{
        permissions::Permission,
        project::ProjectName,
        secret::{SecretName, SecretValue},
        secret_text,
    },
    services::{
        docker_api::{ContainerSettings, ContainerView, shows_variable},
        health::HealthCheck,
        task::TaskRecord,
    },
};
use serde_json::Value;
use std::collections::BTreeMap;

/// Returns a service's `description` with the value in place of each label and variable that is a
/// reference like `{ "secret": NAME }`. A secret that is not set counts as empty.
fn with_values(description: String, value_of: &dyn Fn(&str) -> Option<SecretValue>) -> String {
    if !description.contains("{\"secret\":") {
        return description;
    }
    let Ok(mut parsed) = serde_json::from_str::<Value>(&description) else { return description };
    for section in ["labels", "env"] {
        let Some(Value::Object(entries)) = parsed.get_mut(section) else { continue };
        for value in entries.values_mut() {
            if let Some(name) = value["secret"].as_str() {
                *value = secret_text::fill_leniently(name, value_of).into();
            }
        }
    }
    parsed.to_string()
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Describes each container task for Disco's emulation of the Docker API, through which
    /// programs like Traefik discover containers. `decrypt` returns the value of a secret.
    ///
    /// If a `device` asks, it gets only its own tasks.
    pub(crate) fn containers(
        &self,
        device: Option<NodeId>,
        decrypt: &dyn Fn(&SecretName) -> Option<SecretValue>,
    ) -> Vec<ContainerView> {
        // Collect the services' descriptions, which each project's deployed version stores as JSON.
        let mut descriptions = BTreeMap::new();
        for project in self.projects().filter(|project| self.may_set_container_labels(project)) {
            let Some(deployed) = self.script_of(project).and_then(|script| script.deployed())
            else {
                continue;
            };
            for (name, json) in deployed.scope().descriptions {
                let value_of = |name: &str| decrypt(&SecretName::new(project.clone(), name));
                descriptions.insert(project.full_name(&name), with_values(json, &value_of));
            }
        }
        let tasks = self.tasks.values().filter(|task| device.is_none_or(|it| task.node == it));
        tasks.filter_map(|task| self.container_view(task, &descriptions)).collect()
    }

    /// Whether the project's containers may have labels in the Docker API. Labels steer a proxy for
    /// all projects, so a project needs permission to set them.
    fn may_set_container_labels(&self, project: &ProjectName) -> bool {
        self.permissions_of(project).is_none_or(|permissions| permissions.has(Permission::Projects))
    }

    /// Describes `task` for the Docker API. Returns `None` if it is no container, or its node has
    /// been removed. `descriptions` has a JSON description for each service, by the service's name.
    fn container_view(
        &self,
        task: &TaskRecord,
        descriptions: &BTreeMap<String, String>,
    ) -> Option<ContainerView> {
        let mut spec = self.spec_of(task)?.clone();
        for text in spec.task_texts_mut() {
            *text = secret_text::shown_text(text);
        }
        let spec = &spec;
        let container = spec.container.as_ref()?;
        let check = spec.health.as_ref().and_then(|health| health.check.as_ref());
        // Show only the variables from which tools like nginx-proxy take their routes.
        let shown_env = spec.env.iter().filter(|(name, _)| shows_variable(name));
        // The host name ends in a number: a fixed one if the task has a `hostname_suffix`, or else
        // the task's own.
        let default_host_name =
            || host_name(&task.service, task.hostname_suffix.unwrap_or(task.number.0), spec);
        let settings = ContainerSettings {
            // Labels and variables can steer a proxy that serves all projects, so they are shown
            // only if the project is allowed to set them.
            may_label: self.may_set_container_labels(&ProjectName::from_full_name(&task.service)),
            env: shown_env.map(|(name, value)| (name.clone(), value.clone())).collect(),
            entrypoint: container.entrypoint.clone(),
            user: spec.user.clone(),
            cwd: spec.cwd.clone(),
            host_name: container.hostname.clone().unwrap_or_else(default_host_name),
            memory: spec.memory,
            restart: Some(spec.restart.policy),
            mounts: container.mounts.clone(),
            shares_network_with: task.shares_network_with,
            has_no_network: container.network_mode() == Some(&NetworkMode::Off),
            health: spec.health.clone(),
        };
        Some(ContainerView {
            settings,
            service: task.service.clone(),
            // The 2 in a Compose name like `shop-web-2`.
            ordinal: self.ordinal_of(task.number),
            last_report: task.last_report.clone(),
            // False if the task is being stopped, has ended, or has lost its node.
            should_run: self.should_keep_serving(task) && self.is_alive(task),
            placed_ms: task.placed_ms,
            started_ms: task.started_ms,
            node: task.node,
            node_address: self.nodes.get(&task.node)?.address.clone(),
            image: container.image.clone(),
            command: spec.command.clone(),
            has_check: check.is_some_and(|check| *check != HealthCheck::Off),
            ip: self.current_task_address(task).map(|address| address.ip().to_string()),
            networks: spec.networks.clone().unwrap_or_default(),
            is_on_host: container.host_network,
            ports: spec.ports.clone(),
            description: descriptions.get(&task.service).cloned().unwrap_or_default(),
        })
    }
}
