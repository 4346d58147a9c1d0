//! Which ports a service publishes after a move.

use super::{CREATE, Options, Survey};
use crate::{
    cluster::taken_over::{TakenPorts, TakenService, list, written_ports},
    commands::projects::from_docker::{
        deployed::Deployed,
        inventory::Container,
        ports::{self, HostPort},
    },
};

impl Survey<'_> {
    /// Gives Docker's ports to the service. Returns whether it has any.
    pub(super) fn add_ports(
        &mut self,
        name: &str,
        options: &Options,
        containers: &[&Container],
        has_other_nodes: bool,
        service: &mut TakenService,
    ) -> bool {
        let mut opened = list(options.get("ports")).to_vec();
        if let Some(container) = containers.first()
            && !options.contains_key("network")
        {
            for port in ports::only_over_ipv6(&container.former.ports) {
                let what = format!("port {port} of {name} would be open over IPv4 too");
                self.differences.add("networks", what);
            }
            if containers
                .iter()
                .any(|it| it.former.runs && it.former.ports != container.former.ports)
            {
                let what = format!("{name} would have only the ports of {}", container.name());
                self.differences.add("networks", what);
            }

            let declared = opened;
            opened = ports::as_in_docker(
                &declared,
                &container.former.ports,
                has_other_nodes,
                self.stack.ingress_has_port_80,
            );
            let written = written_ports(self.stack, name).to_vec();
            service.ports = Some(TakenPorts { written, declared, opened: opened.clone() });
        }

        self.lines.extend(opened.iter().filter_map(|port| ports::line(name, port)));
        !opened.is_empty()
    }

    /// Reports where the container's ports differ from the service's. A container keeps the ports
    /// that it was created with.
    pub(super) fn compare_ports(
        &mut self,
        name: &str,
        options: &Options,
        container: &Container,
        deployed: &Deployed,
    ) {
        if options.contains_key("network") {
            return;
        }
        let bindings = &container.former.ports;
        let opened = ports::as_in_docker(&[], bindings, false, false);
        self.lines.extend(opened.iter().filter_map(|port| ports::line(container.name(), port)));
        let [in_docker, in_disco] = [&opened[..], list(options.get("ports"))]
            .map(|all| Vec::from_iter(all.iter().filter_map(HostPort::of_option)));
        let is_site = self.stack.ingress_has_port_80
            || deployed.service(name).is_some_and(|it| !it.public.is_empty());
        // On a person's own machine, Disco narrows to localhost what the file opens to everybody.
        let may_be_wider = self.record.is_local && container.former.is_added;
        let container = container.name();
        for &port in &in_disco {
            if !in_docker.iter().any(|it| it.covers(port)) {
                let what = format!("{container} lacks port {port} of {name}; {CREATE}");
                self.differences.add("networks", what);
            }
        }
        for &port in in_docker.iter().filter(|port| !(is_site && port.is_of_ingress())) {
            if !in_disco.iter().any(|it| it.covers(port) || may_be_wider && port.covers(*it)) {
                let what = format!("{container} opens port {port} to more clients than {name}");
                self.differences.add("networks", what);
            }
        }
    }
}
