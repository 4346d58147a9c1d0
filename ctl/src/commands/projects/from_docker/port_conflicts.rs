//! Checks for port conflicts before a Compose stack moves from the cluster back to Docker. Its
//! containers cannot start if something else on the machine listens on a port that they publish.
//! This file does no I/O.

use super::{
    deployed::Deployed,
    inventory::{Container, Inventory},
    ports::HostPort,
    start_list::StartList,
};
use crate::{
    cluster::taken_over::TakenOver, commands::projects::selection, terminal::message::Failure,
};
use proto::v1;
use std::net::IpAddr;

/// Returns the stack's public services, if a container that will start needs port 80 or 443. They
/// must be removed, because Disco's reverse proxy keeps these ports while any public service
/// exists, even a stopped one.
pub fn sites_to_remove(list: &StartList<'_>, deployed: &Deployed) -> Vec<String> {
    if !list.starting().flat_map(wanted_by).any(HostPort::is_http_or_https) {
        return Vec::new();
    }
    let sites = deployed.status.services.iter().filter(|service| !service.public.is_empty());
    sites.map(|service| service.name.clone()).collect()
}

/// Checks, before a move back to Docker, that each container that `list` starts will get its host
/// ports. `services` are all of the cluster's services, and `sockets` is the output of
/// `docker::sockets`.
///
/// # Errors
/// A port is held by something that the move does not stop. The error names the holder.
pub fn check(
    list: &StartList<'_>,
    deployed: &Deployed,
    record: &TakenOver,
    inventory: &Inventory,
    services: &[v1::Service],
    sockets: &str,
) -> Result<(), Failure> {
    let stack_services = selection::names(&deployed.status);
    let other_services =
        || services.iter().filter(|service| !stack_services.contains(&service.name));
    let is_running = |container: &&Container| container.json["State"]["Running"] == true;
    let members = inventory.of_project(&record.docker_project).into_iter();
    let stack_ports = Vec::from_iter(members.filter(is_running).flat_map(wanted_by));
    let mut containers =
        Vec::from_iter(inventory.outsiders(&record.docker_project).filter(is_running));

    // Find what would still hold a port after the stack has stopped.
    let holder_of = |port: HostPort, containers: &[&Container]| {
        let collides = |other: HostPort| port.collides_with(other);
        if let Some(other) =
            containers.iter().find(|candidate| wanted_by(candidate).into_iter().any(collides))
        {
            return Some(format!("Docker's container {}", other.name()));
        }

        // The port is available if the stack itself holds it, or if nothing listens on it.
        let is_freed = stack_ports.iter().copied().any(collides)
            || deployed.status.services.iter().any(|service| holds(service, port));
        if is_freed || !sockets.lines().filter_map(listener).any(collides) {
            return None;
        }
        if let Some(service) = other_services().find(|service| holds(service, port)) {
            return Some(format!("Disco's service {}", service.name));
        }

        // Disco's reverse proxy holds ports 80 and 443 while any service has a public name. It
        // releases them if the move removes the last such service.
        match other_services().find(|service| !service.public.is_empty()) {
            Some(site) if port.is_http_or_https() => {
                Some(format!("the public name of {}", site.name))
            }
            None if port.is_http_or_https() && !sites_to_remove(list, deployed).is_empty() => None,
            _ => Some("another program".to_owned()),
        }
    };

    // Each container's ports also count against the containers after it.
    for container in list.starting() {
        for port in wanted_by(container) {
            if let Some(holder) = holder_of(port, &containers) {
                return Err(Failure::negative(format!(
                    "nothing was moved: {} could not start",
                    container.name()
                ))
                .because(format!("{holder} has its port {port}"))
                .hint("free that port, or choose another one and run `docker compose create`"));
            }
        }
        containers.push(container);
    }
    Ok(())
}

/// Returns the fixed host ports that `container` publishes when it runs.
fn wanted_by(container: &Container) -> Vec<HostPort> {
    HostPort::all_in(&container.json["HostConfig"]["PortBindings"])
}

/// Returns whether `service` publishes `port` and has not fully stopped.
fn holds(service: &v1::Service, port: HostPort) -> bool {
    let is_same_port = |declared: &v1::ContainerPort| {
        declared.published == Some(port.number.into())
            && (declared.protocol == "udp") == port.is_udp
    };
    service.ports.iter().any(is_same_port)
        && (!service.stopped || service.tasks.iter().any(selection::may_run))
}

/// Parses a line of /proc/net/tcp, udp or their IPv6 forms (see proc_net(5)), prefixed with the
/// file's name and a colon. Returns the local port, unless it is a TCP socket that is not
/// listening.
fn listener(line: &str) -> Option<HostPort> {
    const LISTEN: &str = "0A";
    let (file, row) = line.split_once(':')?;
    let [_, local, _, state, ..] = Vec::from_iter(row.split_whitespace())[..] else { return None };
    let is_udp = file.contains("udp");
    let (address, number) = local.split_once(':')?;
    let mut bytes = hex::decode(address).ok()?;

    // The kernel prints the address as 32-bit words in host order, and all nodes are little-endian.
    bytes.chunks_mut(4).for_each(<[u8]>::reverse);
    let at = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?).to_canonical(),
    };
    let number = u16::from_str_radix(number, 16).ok()?;
    (is_udp || state == LISTEN).then_some(HostPort { number, is_udp, at })
}
