//! Reports facts about a node's machine, such as its addresses and its Docker containers.

use super::Api;
use crate::drivers::docker::list::{Container, Port};
use disco_model::{
    base::{codec, limits::WIRE_MESSAGE_BYTES_MAX},
    services::docker::ContainerAddress,
};
use disco_os::syscall;
use proto::{Message, v1, wire::refusal::refuse, with_timeout};
use std::{net::IpAddr, time::Duration};
use tonic::Status;

const NODE_MAX: Duration = Duration::from_secs(3);
const NEIGHBOURS_MAX: Duration = Duration::from_secs(8);
const COUNT_MAX: Duration = Duration::from_secs(600);
/// A longer list of containers comes in pages.
const PAGE_BYTES: usize = WIRE_MESSAGE_BYTES_MAX / 8;

pub(super) async fn anywhere(
    api: &Api,
    asked: v1::MachineRequest,
) -> Result<v1::MachineReply, Status> {
    // A reader may not learn which files a machine has.
    let asked = v1::MachineRequest { paths: Vec::new(), ..asked };
    let patience = if asked.disk_use || asked.folder.is_some() {
        COUNT_MAX
    } else if asked.neighbours.is_empty() {
        NODE_MAX
    } else {
        NEIGHBOURS_MAX
    };
    if asked.node.is_empty() || asked.node == api.node.to_string() {
        return here(api, &asked).await;
    }
    let node =
        api.own_status().await?.nodes.into_iter().find(|node| node.id.to_string() == asked.node);
    let node = node.ok_or_else(|| refuse("not_found", "no node has this id"))?;
    // An error would make the client try all other managers.
    Ok(with_timeout(patience, api.peers.machine(node.id, &node.address, asked))
        .await
        .and_then(Result::ok)
        .unwrap_or_default())
}

pub(super) async fn here(
    api: &Api,
    asked: &v1::MachineRequest,
) -> Result<v1::MachineReply, Status> {
    let addresses = syscall::interface_addresses()
        .map_err(|error| refuse("unavailable", error.to_string()))?
        .into_iter();
    // Each container adds an interface that has only such an address.
    let is_local = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local(),
    };
    let addresses = addresses
        .filter(|(_, ip)| !is_local(ip))
        .map(|(interface, ip)| v1::InterfaceAddress { interface, ip: ip.to_string() });
    let mut reply = v1::MachineReply {
        node: api.node.to_string(),
        addresses: addresses.collect(),
        ..Default::default()
    };

    (reply.filled_paths, reply.shared_paths) =
        super::disk_use::filled_and_shared(api, &asked.paths).await;
    if let Ok(query) = codec::decode(&asked.neighbours)
        && let Some(Ok(report)) = with_timeout(NEIGHBOURS_MAX, api.runner.neighbours(query)).await
    {
        reply.neighbours = codec::encode(&report);
    }
    if let Some(query) = &asked.folder {
        let (sums, size) = super::disk_use::sum_up(api, query).await.unwrap_or_default();
        reply.folder_sums = sums;
        (reply.folder_bytes, reply.folder_digest) = (size.bytes, size.digest);
    }

    if asked.disk_use {
        reply.disk_use = super::disk_use::here(api).await?;
        (reply.disk, reply.disk_free) =
            disco_os::free_space::size(api.programs.data_dir()).unwrap_or_default();
    }

    // If requested, add one page of Docker's containers.
    let Some((docker, after)) = api.docker.as_ref().zip(asked.containers_after.as_ref()) else {
        return Ok(reply);
    };
    let (containers, trouble) = docker.containers();
    let mut left = containers.into_iter().filter(|container| container.name > *after).map(shown);
    let mut bytes = 0;
    while bytes < PAGE_BYTES
        && let Some(container) = left.next()
    {
        bytes += container.encoded_len();
        reply.containers.push(container);
    }
    Ok(v1::MachineReply { has_more: left.next().is_some(), docker_trouble: trouble, ..reply })
}

fn shown(Container { name, id, image, state, ports, address }: Container) -> v1::DockerContainer {
    let port = |port: Port| v1::ContainerPort {
        port: port.private_port.into(),
        published: port.public_port.map(u32::from),
        protocol: port.r#type,
    };
    let ip = if let Some(ContainerAddress::Ip(ip)) = address { ip } else { String::new() };
    v1::DockerContainer { name, id, image, state, ip, ports: ports.into_iter().map(port).collect() }
}
