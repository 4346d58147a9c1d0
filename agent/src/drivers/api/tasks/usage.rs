//! Reports how much memory and processor time each node and each task uses. Also reports the number
//! of connections on each link (a link lets one service connect to another).

use crate::drivers::api::Api;
use disco_model::{
    base::{ids::NodeId, limits::DEVICES_ASKED_AT_ONCE},
    cluster::node::{NodeRecord, NodeState},
    network::ingress::{VisitorLimit, VisitorLoad},
    services::runner::TaskUsage,
};
use disco_net::{ingress, links::LinkStatistics};
use disco_os::{free_space, helpers, machine, wall_clock};
use proto::{Message as _, v1, wire::refusal::refuse};
use smol::lock::Semaphore;
use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::Status;

/// If a node takes longer than this to answer, the reply contains no usage data for it.
const NODE_MAX: Duration = Duration::from_secs(3);
/// How long a node waits for its trial of containers, in addition to `NODE_MAX`.
const TRIAL_MAX: Duration = Duration::from_secs(5);
/// All devices together get this long. Those that have not been asked by then count as absent.
const DEVICES_MAX: Duration = Duration::from_secs(20);
/// A device's larger answer is ignored, so that it cannot make the whole reply too large.
const DEVICE_BYTES_MAX: usize = 64 * 1024;

/// Returns the resource usage of the nodes that `request` selects, and of their tasks. A node that
/// does not answer in time has an entry without figures, and so has an absent device.
///
/// # Errors
/// This node cannot read its own copy of the cluster's status, for example because it is busy or
/// stopping.
pub(crate) async fn everywhere(
    api: &Arc<Api>,
    request: v1::UsageRequest,
) -> Result<v1::UsageReply, Status> {
    let mut asked = api.own_status().await?.nodes;
    asked.retain(|node| match request.node.as_str() {
        "" => request.with_devices || !node.is_device(),
        id => id == node.id.to_string(),
    });
    let for_node = v1::NodeUsageRequest { tries_containers: request.tries_containers };
    let device_calls = Arc::new(Semaphore::new(DEVICES_ASKED_AT_ONCE));
    let started = Instant::now();
    let query = |node: NodeRecord| {
        let (api, device_calls) = (api.clone(), device_calls.clone());
        api.clone().peers.spawner().0.spawn(async move {
            let is_device = node.is_device();
            let is_lost = node.state == NodeState::Lost;
            // Box the large future of a call, so that the waiting queries take little memory.
            let ask = || Box::pin(in_time(&api, node.id, &node.address, for_node));
            let usage = if !is_device {
                match ask().await {
                    Some(answer) => answer.ok(),
                    None => Some(v1::NodeUsage { timed_out: !is_lost, ..Default::default() }),
                }
            } else if is_lost {
                None
            } else {
                let _permit = device_calls.acquire().await;
                let answer = if started.elapsed() < DEVICES_MAX { ask().await } else { None };
                answer.and_then(Result::ok).filter(|it| it.encoded_len() <= DEVICE_BYTES_MAX)
            };
            let usage = usage.unwrap_or_default();
            v1::NodeUsage { node: node.id.to_string(), name: node.name, is_device, ..usage }
        })
    };
    let queries: Vec<_> = asked.into_iter().map(query).collect();
    let mut nodes = Vec::new();
    for node in queries {
        nodes.push(node.await);
    }
    Ok(v1::UsageReply { nodes })
}

/// Returns the resource usage of `node`, which may be this node. Fails after `NODE_MAX`.
pub(super) async fn of_node(
    api: &Api,
    node: NodeId,
    address: &str,
) -> Result<v1::NodeUsage, Status> {
    let answer = in_time(api, node, address, v1::NodeUsageRequest::default()).await;
    answer.unwrap_or_else(|| Err(refuse("unavailable", "measuring the node has timed out")))
}

/// Asks `node` for its resource usage. Returns `None` if that takes too long.
async fn in_time(
    api: &Api,
    node: NodeId,
    address: &str,
    request: v1::NodeUsageRequest,
) -> Option<Result<v1::NodeUsage, Status>> {
    let usage = async {
        if node == api.node {
            for_request(api, request).await
        } else {
            api.peers.usage(node, address, request).await
        }
    };
    let limit = if request.tries_containers { NODE_MAX + TRIAL_MAX } else { NODE_MAX };
    proto::with_timeout(limit, usage).await
}

/// Like [`here`], but also finds out whether containers can run, if the `request` asks for that.
///
/// # Errors
/// As [`here`].
pub(crate) async fn for_request(
    api: &Api,
    request: v1::NodeUsageRequest,
) -> Result<v1::NodeUsage, Status> {
    let mut usage = here(api).await?;
    if request.tries_containers
        && let Some(host) = &mut usage.host
    {
        let obstacles = proto::with_timeout(TRIAL_MAX, api.runner.container_obstacles()).await;
        host.container_obstacles = match obstacles {
            Some(Ok(obstacles)) => obstacles,
            Some(Err(error)) => vec![format!(
                "the runner has made no trial, because it is too old or does not answer: {error}"
            )],
            None => {
                vec![format!("the trial of a container took more than {} s", TRIAL_MAX.as_secs())]
            }
        };
    }
    Ok(usage)
}

/// Returns the resource usage of this machine and its tasks, with the statistics of its links
/// between services and of its ingress (the HTTP proxy for outside clients, called visitors).
///
/// # Errors
/// The runner, the process that runs the tasks, does not answer.
pub(crate) async fn here(api: &Api) -> Result<v1::NodeUsage, Status> {
    let usage =
        api.runner.usage().await.map_err(|error| refuse("unavailable", error.to_string()))?;
    let links =
        api.links.facts().await.map_err(|error| refuse("unavailable", error.to_string()))?;
    let folder = api.programs.data_dir().to_owned();
    let machine = helpers::unblock(move || of_machine(&folder)).await;
    let to_message = |usage: TaskUsage| v1::TaskUsage {
        task: usage.task,
        memory: usage.memory,
        busy_us: usage.busy_us,
    };
    let tasks = usage.tasks.into_iter().map(to_message).collect();
    // The numbers of requests that the ingress has received.
    let visitors = api.ingress.counts().await.into_iter().map(request_count_to_proto).collect();
    let links = links.into_iter().map(link).collect();
    // The status of the ingress's public ports.
    let public = Some(ingress_status_to_proto(api.ingress.facts()));
    Ok(v1::NodeUsage {
        tasks,
        links,
        public,
        visitors,
        // How busy the ingress is.
        visitor_load: api.ingress.load().await.map(ingress_load_to_proto),
        ..machine
    })
}

fn ingress_load_to_proto(
    VisitorLoad { connections, bytes, bytes_max, refused, .. }: VisitorLoad,
) -> v1::VisitorLoad {
    v1::VisitorLoad {
        connections,
        bytes,
        bytes_max,
        refused: VisitorLimit::NAMES.map(String::from).into_iter().zip(refused).collect(),
    }
}

fn request_count_to_proto(count: ingress::RequestCount) -> v1::VisitorCount {
    v1::VisitorCount { service: count.service, requests: count.requests, errors: count.errors }
}

fn ingress_status_to_proto(facts: ingress::IngressStatus) -> v1::PublicPorts {
    let ingress::IngressStatus { http, https, problem, .. } = facts;
    v1::PublicPorts {
        http: http.unwrap_or_default(),
        https: https.unwrap_or_default(),
        problem: problem.unwrap_or_default(),
    }
}

/// Converts the connection statistics of one link (a calling service and its target) to protobuf.
fn link(facts: LinkStatistics) -> v1::LinkUsage {
    let (failure, failure_ms) = facts.last_failure.unwrap_or_default();
    v1::LinkUsage {
        service: facts.service,
        target: facts.target,
        tasks: facts.tasks,
        ports: facts.ports.into_iter().map(u32::from).collect(),
        // The connections that are open now, and the totals of successful and failed ones.
        open: facts.open,
        opened: facts.opened,
        failed: facts.failed,
        // For how long all new connections have been failing, if they are.
        failing_ms: facts.failing_ms,
        // The latest error message, and how long ago it occurred.
        failure,
        failure_ms,
    }
}

/// Returns the whole machine's memory and processor time, and the size of the disk that holds this
/// folder.
fn of_machine(folder: &Path) -> v1::NodeUsage {
    let (disk, disk_free) = free_space::size(folder).unwrap_or_default();
    let memory = machine::memory();
    let machine::CpuTimes { cpus, busy_us } = machine::busy();
    let memory_used = memory.saturating_sub(machine::memory_available());
    let host = Some(v1::Host {
        kernel: machine::kernel(),
        controllers: machine::controllers(),
        swap: Some(machine::memory_state().swap_total),
        wall_ms: wall_clock::wall_ms(),
        container_obstacles: Vec::new(),
    });
    v1::NodeUsage {
        host,
        answered: true,
        memory,
        memory_used,
        busy_us,
        cpus,
        disk,
        disk_free,
        ..Default::default()
    }
}
