//! Works out which ports a service publishes after its Compose stack has moved from Docker to the
//! cluster, or back to Docker.
//!
//! `lines` describes the plan to the user. Any change in who can reach a port goes into
//! `differences`, and blocks the move until the user accepts it.

use super::{COMPOSE_CREATE_HINT, Options, Survey};
use crate::{
    cluster::taken_over::{TakenPorts, TakenService, list, written_ports},
    commands::projects::from_docker::{
        deployed::Deployed,
        inventory::Container,
        ports::{self, HostPort},
    },
};

impl Survey<'_> {
    /// For a move to the cluster, makes the service `name` publish the same ports as the first of
    /// its Docker `containers`. Returns whether the service has any ports.
    ///
    /// Suppose that the Compose file (`options`) says `8080:80`, but the running container
    /// publishes `9090:80`. The service then gets port 9090. That override is saved in `service`,
    /// the service's entry in the stored record of the move.
    pub(super) fn add_ports(
        &mut self,
        name: &str,
        options: &Options,
        containers: &[&Container],
        has_other_nodes: bool,
        service: &mut TakenService,
    ) -> bool {
        // Without a container, the service publishes its ports as configured.
        let mut published = list(options.get("ports")).to_vec();

        // A service with the option `network`, such as `host`, has no port mappings to take over.
        if let Some(container) = containers.first()
            && !options.contains_key("network")
        {
            let bindings = &container.saved_state.ports;
            for port in ports::only_over_ipv6(bindings) {
                let difference = format!("port {port} of {name} would be open over IPv4 too");
                self.differences.add("networks", difference);
            }
            let runs_with_other_ports =
                |other: &&Container| other.saved_state.runs && other.saved_state.ports != *bindings;
            if containers.iter().any(runs_with_other_ports) {
                let difference =
                    format!("{name} would have only the ports of {}", container.name());
                self.differences.add("networks", difference);
            }

            // Use the container's ports instead, and only on this node. Leave out port 80 if the
            // cluster's reverse proxy, the ingress, serves it.
            let declared = published;
            let ingress_has_port_80 = self.stack.ingress_has_port_80;
            published =
                ports::as_in_docker(&declared, bindings, has_other_nodes, ingress_has_port_80);

            // Save the override for later deploys. The service publishes `opened` in place of
            // `declared`. `written` is the Compose file's `ports` verbatim. The override ends when
            // the user changes or removes one of those entries.
            let written = written_ports(self.stack, name).to_vec();
            service.ports = Some(TakenPorts { written, declared, opened: published.clone() });
        }

        self.lines.extend(published.iter().filter_map(|port| ports::line(name, port)));
        !published.is_empty()
    }

    /// For a move back to Docker, reports where the container's published ports differ from those
    /// of the deployed service `name`. A container keeps the ports that it was created with, so it
    /// may lack a port, or open one to more clients. The user allows either with `--accept
    /// networks`.
    ///
    /// `a.covers(b)` means that both are the same port, and `a` listens on every address that `b`
    /// does. For example, `0.0.0.0:80` covers `127.0.0.1:80`.
    pub(super) fn compare_ports(
        &mut self,
        name: &str,
        options: &Options,
        container: &Container,
        deployed: &Deployed,
    ) {
        // A service with this option has no network of its own, so it has no port mappings to
        // compare.
        if options.contains_key("network") {
            return;
        }
        let published = ports::published_by_container(&container.saved_state.ports);
        self.lines.extend(published.iter().filter_map(|port| ports::line(container.name(), port)));
        let [docker_ports, cluster_ports] = [&published[..], list(options.get("ports"))]
            .map(|entries| Vec::from_iter(entries.iter().filter_map(HostPort::of_option)));
        // The cluster's reverse proxy (the ingress) may serve HTTP and HTTPS in the service's
        // place.
        let uses_reverse_proxy = self.stack.ingress_has_port_80
            || deployed.service(name).is_some_and(|service| !service.public.is_empty());

        // On the user's own machine, the cluster binds `8080:80` to localhost, while Docker binds
        // it to all addresses. This difference is not reported for a container that did not run
        // before the stack moved to the cluster (`is_added`).
        let is_new_container = container.saved_state.is_added;
        let allows_more_addresses = self.record.is_local && is_new_container;
        let container = container.name();

        // First, report ports that the container lacks: clients would lose access.
        for &port in &cluster_ports {
            if !docker_ports.iter().any(|docker_port| docker_port.covers(port)) {
                let difference =
                    format!("{container} lacks port {port} of {name}; {COMPOSE_CREATE_HINT}");
                self.differences.add("networks", difference);
            }
        }

        // Second, report ports at which the container is more exposed than the service.
        for &port in &docker_ports {
            // The service was already reachable at ports 80 and 443, through the reverse proxy.
            if uses_reverse_proxy && port.is_http_or_https() {
                continue;
            }

            let is_as_open_in_cluster = cluster_ports.iter().any(|other| other.covers(port));
            let is_open_at_fewer_addresses = cluster_ports.iter().any(|other| port.covers(*other));
            let is_expected =
                is_as_open_in_cluster || (allows_more_addresses && is_open_at_fewer_addresses);
            if !is_expected {
                let difference =
                    format!("{container} opens port {port} to more clients than {name}");
                self.differences.add("networks", difference);
            }
        }
    }
}
