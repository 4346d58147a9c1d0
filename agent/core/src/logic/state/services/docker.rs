//! Which nodes watch a Docker, and which of them has the container that a service names.

use super::declarations::has_labels;
use crate::logic::{
    kinds,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{ids::NodeId, limits::EVENT_TEXT_BYTES_MAX},
    cluster::node::{NodeRecord, NodeState},
    command::Command,
    machines::node_image::is_volunteer,
    network::link::TaskEndpoint,
    problem::Problem,
    services::{
        docker::{
            ContainerObservation, ContainerPresence, DockerObservation, DockerTarget,
            EXPOSED_PORTS_MAX, NO_TASK,
        },
        service::ServiceSpec,
    },
};
use std::collections::BTreeSet;

enum Search<'a> {
    Unwatched,
    /// A node has not looked yet.
    Open,
    Missing,
    Found(&'a NodeRecord, &'a ContainerObservation),
    /// Stopped containers and lost nodes count, so that a fault never leads a link to another
    /// database.
    Several(Vec<String>),
}

fn may_have(node: &NodeRecord, target: &DockerTarget) -> bool {
    target.node.as_ref().is_none_or(|wanted| {
        *wanted == node.name || wanted.parse::<NodeId>().is_ok_and(|id| id == node.id)
    })
}

impl State {
    /// The containers that this node must look for.
    pub(in crate::logic::state) fn containers_sought(
        &self,
        node: &NodeRecord,
    ) -> BTreeSet<&String> {
        let targets = self.services.values().filter_map(|service| service.spec().docker.as_deref());
        targets.filter(|target| may_have(node, target)).map(|target| &target.container).collect()
    }

    /// Returns the command to propose if a node's view of Docker differs from its record.
    pub fn docker_change(&self, id: NodeId, seen: Option<&DockerObservation>) -> Option<Command> {
        // A volunteer's container with the right name would get the links to a database, or block
        // them.
        let node = self.nodes.get(&id).filter(|node| !is_volunteer(node))?;
        if !self.allows(kinds::DOCKER) {
            return None;
        }
        let seen = seen?;

        let container = |name: &String| {
            // A node that begins to watch must not interrupt the links to other nodes while it
            // looks.
            let known =
                node.docker.as_ref().map_or(Some(ContainerObservation::default()), |docker| {
                    docker.containers.get(name).cloned()
                });
            let now = seen.containers.get(name).or(known.as_ref())?;
            // Docker lists no ports for a stopped container, but a task that starts meanwhile needs
            // NAME_PORT.
            let ports = match &known {
                Some(known) if now.presence == ContainerPresence::Stopped => &known.ports,
                _ => &now.ports,
            };
            Some((
                name.clone(),
                ContainerObservation {
                    presence: now.presence,
                    ports: ports.iter().copied().take(EXPOSED_PORTS_MAX).collect(),
                },
            ))
        };

        let docker = (!seen.socket.is_empty()).then(|| {
            Box::new(DockerObservation {
                socket: bounded(&seen.socket, EVENT_TEXT_BYTES_MAX),
                trouble: seen.trouble.as_ref().map(|why| bounded(why, EVENT_TEXT_BYTES_MAX)),
                containers: self
                    .containers_sought(node)
                    .into_iter()
                    .filter_map(container)
                    .collect(),
            })
        });
        (docker != node.docker).then_some(Command::NodeDocker { node: id, docker })
    }

    pub(in crate::logic::state) fn node_docker(
        &mut self,
        id: NodeId,
        docker: Option<Box<DockerObservation>>,
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        node.docker = docker;
        CommandOutcome::Done
    }

    fn search(&self, target: &DockerTarget) -> Search<'_> {
        let mut found = Vec::new();
        let mut is_watched = false;
        for node in self.nodes.values() {
            if !may_have(node, target) {
                continue;
            }
            let Some(docker) = node.docker.as_ref() else {
                continue;
            };
            is_watched = true;
            match docker.containers.get(&target.container) {
                None if node.state != NodeState::Lost && docker.trouble.is_none() => {
                    return Search::Open;
                }
                Some(seen) if seen.presence != ContainerPresence::Absent => {
                    found.push((node, seen))
                }
                _ => {}
            }
        }
        match found[..] {
            [] if is_watched => Search::Missing,
            [] => Search::Unwatched,
            [(node, seen)] => Search::Found(node, seen),
            _ => Search::Several(found.iter().map(|(node, _)| node.name.clone()).collect()),
        }
    }

    pub(crate) fn docker_container(
        &self,
        spec: &ServiceSpec,
    ) -> Option<(&NodeRecord, &ContainerObservation)> {
        if let Search::Found(node, seen) = self.search(spec.docker.as_ref()?) {
            Some((node, seen))
        } else {
            None
        }
    }

    pub(super) fn is_container_sought(&self, service: &str) -> bool {
        let target = self.services.get(service).and_then(|service| service.spec().docker.as_ref());
        target.is_some_and(|target| matches!(self.search(target), Search::Open))
    }

    /// Returns the endpoint of the Docker container that a service refers to. A stopped container
    /// has an endpoint too, so that its links work again without a leader.
    pub(in crate::logic::state) fn docker_endpoint(
        &self,
        spec: &ServiceSpec,
    ) -> Option<TaskEndpoint> {
        let (node, seen) = self.docker_container(spec)?;
        let ports = spec
            .ports
            .iter()
            .map(|port| port.port)
            .chain(seen.ports.iter().copied())
            .map(|port| (port, port))
            .collect();
        Some(TaskEndpoint {
            task: NO_TASK,
            node: node.id,
            address: node.address.clone(),
            ports,
            own_network: true,
            routed: None,
        })
    }

    /// Whether the node has the labels for a task, and the Docker whose socket it mounts. If no
    /// node with these labels watches a Docker, the labels alone decide, as in the releases without
    /// the setting.
    pub(crate) fn is_eligible(&self, node: &NodeRecord, spec: &ServiceSpec) -> bool {
        let is_better = |other: &NodeRecord| other.docker.is_some() && has_labels(other, spec);
        // For other services, `place.node` is a tie, which gives way to their data.
        let named =
            if spec.replicas.most().is_none() { self.named_nodes(spec) } else { Vec::new() };
        has_labels(node, spec)
            && self.trusts(node, spec)
            && (named.is_empty() || named.contains(&node.id))
            && (node.docker.is_some()
                || !spec.mounts_docker_socket()
                || spec.chooses_docker_api()
                || !self.nodes.values().any(is_better))
    }

    pub fn docker_problems(&self) -> impl Iterator<Item = Problem> {
        let alive = self.nodes.values().filter(|node| node.state != NodeState::Lost);
        let silent = alive.filter_map(|node| {
            let docker = node.docker.as_ref()?;
            Some(Problem::DockerSilent {
                why: docker.trouble.clone()?,
                node: node.name.clone(),
                socket: docker.socket.clone(),
            })
        });
        silent.chain(self.services.values().filter_map(|service| {
            let why = self.why_unreachable(service.spec())?;
            let container = service.spec().docker.as_ref()?.container.clone();
            Some(Problem::DockerContainerUnreachable {
                service: service.name.clone(),
                container,
                why,
            })
        }))
    }

    fn why_unreachable(&self, spec: &ServiceSpec) -> Option<String> {
        let target = spec.docker.as_ref()?;
        let named = target.node.as_ref().map(|node| format!(" named {node}")).unwrap_or_default();
        Some(match self.search(target) {
            Search::Open => return None,
            Search::Unwatched => format!("no node{named} has `docker` in its disco.toml"),
            Search::Missing => {
                format!("no node{named} has this container; `disco list` shows the containers")
            }
            Search::Several(nodes) => {
                format!(
                    "{} each have one with that name; choose the node with `external.node`",
                    nodes.join(" and ")
                )
            }
            Search::Found(node, seen) => match seen.presence {
                _ if node.state == NodeState::Lost => format!("its node {} is lost", node.name),
                ContainerPresence::Absent | ContainerPresence::Stopped => {
                    format!("it does not run; start it with `docker start` on {}", node.name)
                }
                ContainerPresence::WithoutAddress => format!(
                    "it has no address; `docker network connect` on {} gives it one",
                    node.name
                ),
                ContainerPresence::Running if seen.ports.is_empty() && spec.ports.is_empty() => {
                    "it exposes no TCP port; add a port to `ports`".into()
                }
                ContainerPresence::Running => return None,
            },
        })
    }
}
