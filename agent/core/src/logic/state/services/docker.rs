//! Supports services that wrap an existing Docker container instead of running tasks, so that other
//! services can connect to that container.
//!
//! A node can watch the Docker daemon on its machine, and reports on the wrapped containers. This
//! file records those reports, and decides which nodes suit a service, for example one that needs
//! Docker.

use super::declarations::has_labels;
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::{ids::NodeId, limits::EVENT_TEXT_BYTES_MAX},
    cluster::node::{NodeRecord, NodeState},
    command::Command,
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

/// The result of looking for a container in the Dockers that the nodes watch.
enum Search<'a> {
    NoNodeWatchesDocker,
    /// A node has not looked yet.
    AwaitingReport,
    Missing,
    Found(&'a NodeRecord, &'a ContainerObservation),
    /// Stopped containers and lost nodes count, so that a fault never leads a link to another
    /// database.
    Several(Vec<String>),
}

/// Whether the container `target` may be on this node: the target names no node, or names this one
/// by name or id.
fn may_have(node: &NodeRecord, target: &DockerTarget) -> bool {
    target.node.as_ref().is_none_or(|required| {
        *required == node.name || required.parse::<NodeId>().is_ok_and(|id| id == node.id)
    })
}

/// Combines what `node` has just `reported` about its Docker container `name` with what is already
/// recorded. If the report lacks the container, the record is kept.
fn updated_observation(
    node: &NodeRecord,
    reported: &DockerObservation,
    name: &str,
) -> Option<ContainerObservation> {
    let recorded = match &node.docker {
        Some(docker) => docker.containers.get(name).cloned(),
        // The node has only begun to watch Docker. Start from the default, "absent". A missing
        // record would mean "unknown", and connections to the container on another node would wait
        // until this node has reported.
        None => Some(ContainerObservation::default()),
    };
    let current = reported.containers.get(name).or(recorded.as_ref())?;

    // Docker lists no ports for a stopped container. Keep the recorded ones, because a task that
    // links to the container gets the port in an environment variable when it starts.
    let ports = match &recorded {
        Some(recorded) if current.presence == ContainerPresence::Stopped => &recorded.ports,
        _ => &current.ports,
    };
    Some(ContainerObservation {
        presence: current.presence,
        ports: ports.iter().copied().take(EXPOSED_PORTS_MAX).collect(),
    })
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// The containers that this node must look for.
    pub(in crate::logic::state) fn containers_sought(
        &self,
        node: &NodeRecord,
    ) -> BTreeSet<&String> {
        let targets = self.services.values().filter_map(|service| service.spec().docker.as_deref());
        targets.filter(|target| may_have(node, target)).map(|target| &target.container).collect()
    }

    /// Returns the command to propose if what the node `id` has `reported` about its Docker differs
    /// from the node's record. Only the containers that services refer to are recorded.
    pub fn docker_change(
        &self,
        id: NodeId,
        reported: Option<&DockerObservation>,
    ) -> Option<Command> {
        // Ignore devices, and machines that outsiders have contributed ("volunteers"). A
        // container with the right name there could receive the connections meant for a database.
        let node = self.nodes.get(&id).filter(|node| node.is_trusted())?;
        // Older releases cannot read the command, so wait until the whole cluster is upgraded.
        if !self.allows(levels::DOCKER) {
            return None;
        }
        let reported = reported?;

        let mut docker = None;
        let watches_docker = !reported.socket.is_empty();
        if watches_docker {
            let containers = self.containers_sought(node).into_iter();
            docker = Some(Box::new(DockerObservation {
                socket: bounded(&reported.socket, EVENT_TEXT_BYTES_MAX),
                error: reported.error.as_ref().map(|error| bounded(error, EVENT_TEXT_BYTES_MAX)),
                containers: containers
                    .filter_map(|name| {
                        Some((name.clone(), updated_observation(node, reported, name)?))
                    })
                    .collect(),
            }));
        }
        (docker != node.docker).then_some(Command::NodeDocker { node: id, docker })
    }

    /// Returns the endpoint of the Docker container that a service refers to. A stopped container
    /// has an endpoint too, so that its links work again without a leader.
    pub(in crate::logic::state) fn docker_endpoint(
        &self,
        spec: &ServiceSpec,
    ) -> Option<TaskEndpoint> {
        let (node, observed) = self.docker_container(spec)?;
        let ports = spec
            .ports
            .iter()
            .map(|port| port.port)
            .chain(observed.ports.iter().copied())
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

    /// Returns a problem for each node that is not lost and cannot reach its Docker, and for each
    /// service whose Docker container cannot be reached.
    pub fn docker_problems(&self) -> impl Iterator<Item = Problem> {
        let alive = self.nodes.servers_and_devices().filter(|node| node.state != NodeState::Lost);
        let silent = alive.filter_map(|node| {
            let docker = node.docker.as_ref()?;
            Some(Problem::DockerSilent {
                why: docker.error.clone()?,
                node: node.name.clone(),
                socket: docker.socket.clone(),
            })
        });
        silent.chain(self.services.values().filter_map(|service| {
            let reason = self.why_unreachable(service.spec())?;
            let container = service.spec().docker.as_ref()?.container.clone();
            Some(Problem::DockerContainerUnreachable {
                service: service.name.clone(),
                container,
                why: reason,
            })
        }))
    }

    /// Returns a message for the user if the Docker container that the service refers to cannot be
    /// reached. Returns `None` if it can, if the nodes are still looking for it, or if the service
    /// refers to no container.
    fn why_unreachable(&self, spec: &ServiceSpec) -> Option<String> {
        let target = spec.docker.as_ref()?;
        let node_clause =
            target.node.as_ref().map(|node| format!(" named {node}")).unwrap_or_default();
        Some(match self.search(target) {
            Search::AwaitingReport => return None,
            Search::NoNodeWatchesDocker => {
                format!("no node{node_clause} has `docker` in its disco.toml")
            }
            Search::Missing => {
                format!(
                    "no node{node_clause} has this container; `disco list` shows the containers"
                )
            }
            Search::Several(nodes) => {
                format!(
                    "{} each have one with that name; choose the node with `external.node`",
                    nodes.join(" and ")
                )
            }
            Search::Found(node, observed) => match observed.presence {
                _ if node.state == NodeState::Lost => format!("its node {} is lost", node.name),
                ContainerPresence::Absent | ContainerPresence::Stopped => {
                    format!("it does not run; start it with `docker start` on {}", node.name)
                }
                ContainerPresence::WithoutAddress => format!(
                    "it has no address; `docker network connect` on {} gives it one",
                    node.name
                ),
                ContainerPresence::Running
                    if observed.ports.is_empty() && spec.ports.is_empty() =>
                {
                    "it exposes no TCP port; add a port to `ports`".into()
                }
                ContainerPresence::Running => return None,
            },
        })
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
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

    /// Looks for the container `target` in what the nodes have reported about their Dockers. The
    /// result is `AwaitingReport` while a node that could have the container has yet to report on
    /// it.
    fn search(&self, target: &DockerTarget) -> Search<'_> {
        let mut matches = Vec::new();
        let mut is_watched = false;
        for node in self.nodes.servers_and_devices() {
            if !may_have(node, target) {
                continue;
            }
            let Some(docker) = node.docker.as_ref() else {
                continue;
            };
            is_watched = true;
            match docker.containers.get(&target.container) {
                None if node.state != NodeState::Lost && docker.error.is_none() => {
                    return Search::AwaitingReport;
                }
                Some(observed) if observed.presence != ContainerPresence::Absent => {
                    matches.push((node, observed))
                }
                _ => {}
            }
        }
        match matches[..] {
            [] if is_watched => Search::Missing,
            [] => Search::NoNodeWatchesDocker,
            [(node, observed)] => Search::Found(node, observed),
            _ => Search::Several(matches.iter().map(|(node, _)| node.name.clone()).collect()),
        }
    }

    /// Returns the Docker container that the service refers to, with its node. Returns `None`
    /// unless exactly one node is known to have it.
    pub(crate) fn docker_container(
        &self,
        spec: &ServiceSpec,
    ) -> Option<(&NodeRecord, &ContainerObservation)> {
        if let Search::Found(node, observed) = self.search(spec.docker.as_ref()?) {
            Some((node, observed))
        } else {
            None
        }
    }

    /// Whether the service refers to a Docker container that some node has yet to report on.
    pub(super) fn awaits_container_report(&self, service: &str) -> bool {
        let target = self.services.get(service).and_then(|service| service.spec().docker.as_ref());
        target.is_some_and(|target| matches!(self.search(target), Search::AwaitingReport))
    }

    /// The part of `may_run` that depends on the `spec` alone. The node must have the
    /// service's labels, and be trusted with its secrets and data. If the service mounts Docker's
    /// socket, the node needs a Docker daemon, unless the service accepts Disco's emulation of that
    /// API, or no node with its labels has a daemon.
    pub(crate) fn is_eligible(&self, node: &NodeRecord, spec: &ServiceSpec) -> bool {
        has_labels(node, spec)
            && self.trusts(node, spec)
            && self.can_serve_docker_socket(node, spec)
    }

    /// Whether `node` is acceptable for a service that may mount Docker's socket. Such a service
    /// needs a node with a real Docker daemon, unless it has opted for the emulation of Docker's
    /// API that every node offers.
    fn can_serve_docker_socket(&self, node: &NodeRecord, spec: &ServiceSpec) -> bool {
        if node.docker.is_some()
            || node.is_device()
            || !spec.mounts_docker_socket()
            || spec.chooses_docker_api()
        {
            return true;
        }
        // This node watches no Docker daemon. Accept it only if there is no better node, so that
        // the service still runs, as it did in the releases that could not watch one.
        let has_better_node = self
            .nodes
            .servers_and_devices()
            .any(|other| other.docker.is_some() && has_labels(other, spec));
        !has_better_node
    }
}
