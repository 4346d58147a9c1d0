//! Finds out whether Docker's containers would get their ports on the way back. It does no I/O.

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

/// Returns the public services that must be removed to give Docker ports 80 and 443. The ingress
/// keeps these ports while any such service exists, even a stopped one.
pub fn sites_to_remove(list: &StartList<'_>, deployed: &Deployed) -> Vec<String> {
    if !list.starting().flat_map(wanted_by).any(HostPort::is_of_ingress) {
        return Vec::new();
    }
    let sites = deployed.status.services.iter().filter(|service| !service.public.is_empty());
    sites.map(|service| service.name.clone()).collect()
}

/// Checks that each container will get its ports. `services` are all of the cluster's services, and
/// `sockets` is the output of `docker::sockets`.
///
/// # Errors
/// Something that the way back does not stop has a port.
pub fn check(
    list: &StartList<'_>,
    deployed: &Deployed,
    record: &TakenOver,
    found: &Inventory,
    services: &[v1::Service],
    sockets: &str,
) -> Result<(), Failure> {
    let own = selection::names(&deployed.status);
    let others = || services.iter().filter(|service| !own.contains(&service.name));
    let is_running = |container: &&Container| container.json["State"]["Running"] == true;
    let members = found.of_project(&record.docker_project).into_iter();
    let of_members = Vec::from_iter(members.filter(is_running).flat_map(wanted_by));
    let mut containers = Vec::from_iter(found.outsiders(&record.docker_project).filter(is_running));

    // Find what would still hold a port after the stack has stopped.
    let holder_of = |port: HostPort, containers: &[&Container]| {
        let meets = |other: HostPort| port.collides_with(other);
        if let Some(other) = containers.iter().find(|it| wanted_by(it).into_iter().any(meets)) {
            return Some(format!("Docker's container {}", other.name()));
        }
        let is_freed = of_members.iter().copied().any(meets)
            || deployed.status.services.iter().any(|service| holds(service, port));
        if is_freed || !sockets.lines().filter_map(listener).any(meets) {
            return None;
        }
        if let Some(service) = others().find(|service| holds(service, port)) {
            return Some(format!("Disco's service {}", service.name));
        }
        match others().find(|service| !service.public.is_empty()) {
            Some(site) if port.is_of_ingress() => Some(format!("the public name of {}", site.name)),
            None if port.is_of_ingress() && !sites_to_remove(list, deployed).is_empty() => None,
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

fn wanted_by(container: &Container) -> Vec<HostPort> {
    HostPort::all_in(&container.json["HostConfig"]["PortBindings"])
}

fn holds(service: &v1::Service, port: HostPort) -> bool {
    let is_it = |own: &v1::ContainerPort| {
        own.published == Some(port.number.into()) && (own.protocol == "udp") == port.is_udp
    };
    service.ports.iter().any(is_it)
        && (!service.stopped || service.tasks.iter().any(selection::may_run))
}

/// Reads a line of /proc/net/tcp or its like, after the name of that file: see proc_net(5).
fn listener(line: &str) -> Option<HostPort> {
    const LISTEN: &str = "0A";
    let (file, row) = line.split_once(':')?;
    let [_, local, _, state, ..] = Vec::from_iter(row.split_whitespace())[..] else { return None };
    let is_udp = file.contains("udp");
    let (address, number) = local.split_once(':')?;
    let mut bytes = hex::decode(address).ok()?;
    // The kernel prints words of 32 bits, and all nodes are little-endian.
    bytes.chunks_mut(4).for_each(<[u8]>::reverse);
    let at = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?).to_canonical(),
    };
    let number = u16::from_str_radix(number, 16).ok()?;
    (is_udp || state == LISTEN).then_some(HostPort { number, is_udp, at })
}
