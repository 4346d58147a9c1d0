//! The tasks as Docker's API shows them (`disco_model::services::docker_api`).

use crate::logic::state::State;
use disco_model::{
    projects::{permissions::Permission, project::ProjectName},
    services::{docker_api::ContainerView, health::HealthCheck, task::TaskRecord},
};
use std::collections::BTreeMap;

impl State {
    pub(crate) fn containers(&self) -> Vec<ContainerView> {
        // Labels steer a proxy for all projects.
        let may_label = |project: &&ProjectName| {
            self.rights_of(project).is_none_or(|rights| rights.has(Permission::Projects))
        };
        let scopes = self
            .projects()
            .filter(may_label)
            .filter_map(|project| Some((project, self.script_of(project)?.in_force()?.scope())));
        let described = scopes.flat_map(|(project, scope)| {
            scope.descriptions.into_iter().map(|(name, json)| (project.full_name(&name), json))
        });
        let descriptions: BTreeMap<String, String> = described.collect();
        let view = |task: &TaskRecord| {
            let spec = self.spec_of(task)?;
            let container = spec.container.as_ref()?;
            Some(ContainerView {
                service: task.service.clone(),
                ordinal: self.ordinal_of(task.number),
                seen: task.seen.clone(),
                is_wanted: self.serves(task) && self.is_alive(task),
                placed_ms: task.placed_ms,
                node: task.node,
                node_address: self.nodes.get(&task.node)?.address.clone(),
                image: container.image.clone(),
                command: spec.command.clone(),
                has_check: spec.health.as_ref().is_some_and(|health| {
                    health.check.as_ref().is_some_and(|check| *check != HealthCheck::Off)
                }),
                ip: self.seat_address(task).map(|address| address.ip().to_string()),
                networks: spec.networks.clone().unwrap_or_default(),
                is_on_host: container.host_network,
                ports: spec.ports.clone(),
                description: descriptions.get(&task.service).cloned().unwrap_or_default(),
            })
        };
        self.tasks.values().filter_map(view).collect()
    }
}
