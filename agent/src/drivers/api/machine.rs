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

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);
const CONTAINER_SCAN_TIMEOUT: Duration = Duration::from_secs(8);
const DISK_SCAN_TIMEOUT: Duration = Duration::from_secs(600);
/// A longer list of containers comes in pages.
const PAGE_BYTES: usize = WIRE_MESSAGE_BYTES_MAX / 8;

/// Returns facts about the machine of the node that `request` names, or of this node if it names
/// none. If another node does not answer in time or fails, the reply is empty.
pub(super) async fn query_any_node(
    api: &Api,
    request: v1::MachineRequest,
) -> Result<v1::MachineReply, Status> {
    // `paths` asks whether certain files exist, and is meant only for requests between nodes. Clear
    // it, because a caller with a read-only certificate must not learn that.
    let request = v1::MachineRequest { paths: Vec::new(), ..request };
    // Choose the timeout by what is requested. `disk_use` and `folder` add up file sizes, which can
    // take minutes. `neighbours` searches for other containers that write to certain folders.
    let timeout = if request.disk_use || request.delete_caches || request.folder.is_some() {
        DISK_SCAN_TIMEOUT
    } else if request.neighbours.is_empty() {
        DEFAULT_TIMEOUT
    } else {
        CONTAINER_SCAN_TIMEOUT
    };
    if request.node.is_empty() || request.node == api.node.to_string() {
        // The request is for this node, so answer it locally.
        return here(api, &request).await;
    }
    let node =
        api.own_status().await?.nodes.into_iter().find(|node| node.id.to_string() == request.node);
    let node = node.ok_or_else(|| refuse("not_found", "no node has this id"))?;

    // Hide the other node's failure, because an error would make the client retry with every other
    // manager.
    Ok(with_timeout(timeout, api.peers.machine(node.id, &node.address, request))
        .await
        .and_then(Result::ok)
        .unwrap_or_default())
}

/// Returns this machine's IP addresses, and whichever other facts `request` asks for: which paths
/// contain files, which other containers write to certain folders (`neighbours`), the checksums of
/// a folder, the disk usage, or a page of Docker's containers. Deletes the node's caches if
/// `request` says so.
pub(super) async fn here(
    api: &Api,
    request: &v1::MachineRequest,
) -> Result<v1::MachineReply, Status> {
    let addresses = syscall::interface_addresses()
        .map_err(|error| refuse("unavailable", error.to_string()))?
        .into_iter();

    // Skip loopback and link-local addresses. Each container adds an interface that has only a
    // link-local one.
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
        super::disk_use::filled_and_shared(api, &request.paths).await;
    if let Ok(query) = codec::decode(&request.neighbours)
        && let Some(Ok(report)) =
            with_timeout(CONTAINER_SCAN_TIMEOUT, api.runner.neighbours(query)).await
    {
        reply.neighbours = codec::encode(&report);
    }
    if let Some(query) = &request.folder {
        let (sums, size) = super::disk_use::sum_up(api, query).await.unwrap_or_default();
        reply.folder_sums = sums;
        (reply.folder_bytes, reply.folder_digest) = (size.bytes, size.digest);
    }

    if request.device_port {
        let obstacle = Box::pin(api.ingress.check_device_port()).await.err();
        reply.device_port_obstacle = obstacle.map(|error| error.to_string());
    }
    if request.delete_caches {
        let freed = Box::pin(api.caches.delete_all()).await;
        reply.freed_bytes =
            freed.inspect_err(|error| log::warn!("cannot delete the caches: {error}")).ok();
    }
    if request.disk_use {
        reply.cache_bytes = Some(Box::pin(api.caches.bytes()).await);
        reply.disk_use = super::disk_use::here(api).await?;
        (reply.disk, reply.disk_free) =
            disco_os::free_space::size(api.programs.data_dir()).unwrap_or_default();
    }

    // If requested, add one page of Docker's containers.
    let Some((docker, last_name)) = api.docker.as_ref().zip(request.containers_after.as_ref())
    else {
        return Ok(reply);
    };
    let (containers, docker_error) = docker.containers();
    let mut remaining =
        containers.into_iter().filter(|container| container.name > *last_name).map(shown);
    let mut bytes = 0;
    while bytes < PAGE_BYTES
        && let Some(container) = remaining.next()
    {
        bytes += container.encoded_len();
        reply.containers.push(container);
    }
    Ok(v1::MachineReply {
        has_more: remaining.next().is_some(),
        docker_trouble: docker_error,
        ..reply
    })
}

/// Converts a Docker container's description to its protobuf message.
fn shown(Container { name, id, image, state, ports, address }: Container) -> v1::DockerContainer {
    let port = |port: Port| v1::ContainerPort {
        port: port.private_port.into(),
        published: port.public_port.map(u32::from),
        protocol: port.r#type,
    };
    let ip = if let Some(ContainerAddress::Ip(ip)) = address { ip } else { String::new() };
    v1::DockerContainer { name, id, image, state, ip, ports: ports.into_iter().map(port).collect() }
}
