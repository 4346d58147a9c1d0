//! The client side of the proxy between services. It takes a connection from a local task (a
//! running instance of a service) or from a client outside the cluster, chooses a task of the
//! target service, and forwards the connection to it.
//!
//! A task on another node is reached over a carrier, which is a reusable TLS connection to that
//! node. The table is the proxy's configuration, which the daemon sends.

use super::{exit, join, routing};
use crate::links::{
    connection_slots::ConnectionSlot,
    messages::{FrameKind, LinksSettings, OpenRequest},
    sleepers::AwakeGuard,
    state::{LinksState, TABLE_PROPAGATION_DELAY},
    statistics::OUTSIDE_CLIENT,
    transport::{
        carrier::{CONNECT_TIMEOUT, Carrier, REPLY_TIMEOUT, dial, with_timeout},
        relay,
    },
};
use disco_model::{
    base::{codec, ids::NodeId},
    network::{
        link::{LinkDestination, LinkTable, TaskEndpoint},
        table::{Ipv4Address, TaskAddress},
    },
    services::task::TaskNumber,
};
use rustix::net::sockopt;
use smol::Async;
use std::{
    io::{self, ErrorKind},
    net::TcpStream,
    rc::Rc,
    time::{Duration, Instant},
};

/// How long to look for a task that answers.
const FIND_TASK_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Send keepalive packets after this idle time. Firewall rules redirect a caller's connection to
/// this proxy, and the kernel would forget that redirection after five idle days
/// (`nf_conntrack_tcp_timeout_established`).
const KEEPALIVE_IDLE: Duration = Duration::from_secs(3600);
/// The keepalive time and interval for an outside client's connection to a task on another node. A
/// client that only reads would otherwise never learn that the node is gone.
const REMOTE_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The connection to a task.
pub(crate) enum Upstream {
    Socket(Async<TcpStream>),
    Carrier(Rc<Carrier>),
    /// A socket to a task on this node that sleeps when it has no connections. This process must
    /// relay the connection, to see when it closes.
    SleepableSocket(Async<TcpStream>, AwakeGuard),
}

/// Forwards a container's connection to the service that owns the address `destination`.
/// `is_caller` identifies the calling task. Resets the connection if the task may not call that
/// service.
pub(in crate::links) fn serve_container_connection(
    shared: &Rc<LinksState>,
    caller: Async<TcpStream>,
    is_caller: impl Fn(&TaskAddress) -> bool,
    destination: Ipv4Address,
    port: u16,
) {
    // A process that is being replaced gets an empty table, but may still accept one more
    // connection. Route that one by the table that was last applied.
    let mut settings = shared.settings();
    if settings.table.network.is_none() {
        settings = shared.switch.applied();
    }
    let Some(Route { service, target, preferred }) = find_route(&settings, is_caller, destination)
    else {
        return reset(&caller);
    };
    let state = shared.clone();
    let forward = async move { serve(state, caller, &service, &target, port, preferred).await };
    shared.executor.spawn(forward).detach();
}

/// The two ends of a container's connection.
struct Route {
    /// The calling service.
    service: String,
    /// The called service.
    target: String,
    /// The task to try first, if the container has dialed that task's own address.
    preferred: Option<TaskNumber>,
}

/// Finds the service of the local task that `is_caller` matches, and the service that owns
/// `destination`. Returns `None` if either is unknown, or if the first may not call the second.
fn find_route(
    settings: &LinksSettings,
    is_caller: impl Fn(&TaskAddress) -> bool,
    destination: Ipv4Address,
) -> Option<Route> {
    let network = settings.table.network.as_ref()?;
    let is_local_caller = |task: &TaskAddress| task.node == settings.node && is_caller(task);
    let (service, _) = network
        .services
        .iter()
        .find(|(_, service)| service.task_addresses.iter().any(is_local_caller))?;

    // If the caller has dialed a service's fixed IP address, translate it to the address that the
    // cluster has assigned.
    let destination =
        network.fixed_addresses_for(service).get(&destination).copied().unwrap_or(destination);
    // Each service owns whole blocks of addresses.
    let (target, target_service) = network
        .services
        .iter()
        .find(|(_, service)| service.blocks.contains(&destination.block()))?;
    if !network.allows(service, target) {
        return None;
    }
    let dialed_task = target_service.task_addresses.iter().find(|task| task.address == destination);
    Some(Route {
        service: service.clone(),
        target: target.clone(),
        preferred: dialed_task.map(|dialed| dialed.task),
    })
}

/// Forwards the connection `caller` to `port` of a task of the service `target`, trying the
/// `preferred` task first. `service` is the full name of the calling service, or empty for a client
/// outside the cluster. Resets the connection if the proxy is full or forwarding fails.
pub(in crate::links) async fn serve(
    shared: Rc<LinksState>,
    caller: Async<TcpStream>,
    service: &str,
    target: &str,
    port: u16,
    preferred: Option<TaskNumber>,
) {
    // The proxy carries a limited number of connections. Hold one slot until this one closes.
    let _slot = match shared.connection_slots.take(service, target) {
        Ok(slot) => slot,
        Err(error) => {
            let is_last_attempt = true;
            shared.statistics.borrow_mut().record_failure(
                service,
                target,
                &error.to_string(),
                is_last_attempt,
            );
            return reset(&caller);
        }
    };
    if connect(&shared, &caller, service, target, port, preferred).await.is_err() {
        reset(&caller);
    }
}

/// Makes the socket close with a TCP reset, so that the caller does not mistake a broken connection
/// for a complete answer.
fn reset(caller: &Async<TcpStream>) {
    let _ = sockopt::set_socket_linger(caller, Some(Duration::ZERO));
}

/// Forwards a connection from the service `service` to `port` of the service `target`. `caller` is
/// the accepted socket. Connects to a task of `target`, trying the `preferred` task first, and then
/// relays bytes until both sides have finished.
async fn connect(
    shared: &Rc<LinksState>,
    caller: &Async<TcpStream>,
    service: &str,
    target: &str,
    port: u16,
    preferred: Option<TaskNumber>,
) -> io::Result<()> {
    caller.get_ref().set_nodelay(true)?;
    sockopt::set_socket_keepalive(caller, true)?;
    sockopt::set_tcp_keepidle(caller, KEEPALIVE_IDLE)?;

    // A future keeps the memory of its largest step until it completes. Most connections stay open
    // much longer than it takes to connect, so box this step to free its memory as soon as it is
    // done.
    let (_task, upstream, _) =
        Box::pin(connect_upstream(shared, Some(service), target, port, preferred)).await?;

    shared.statistics.borrow_mut().record_opened(service, target);
    // A `SleepableSocket` also holds a guard, which keeps its task from being stopped as idle.
    let relayed = match &upstream {
        Upstream::Socket(socket) | Upstream::SleepableSocket(socket, _) => {
            relay::between_sockets(&shared.buffers, caller, socket).await
        }
        Upstream::Carrier(carrier) => relay::over_carrier(&shared.buffers, caller, carrier).await,
    };
    shared.statistics.borrow_mut().record_closed(service, target);

    // Pass a failure on to the task as a reset, or keep a healthy carrier for reuse.
    match upstream {
        Upstream::Socket(socket) | Upstream::SleepableSocket(socket, _) if relayed.is_err() => {
            sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?
        }
        Upstream::Carrier(carrier) if relayed.is_ok() => {
            shared.store_idle_carrier(carrier.node, carrier)
        }
        _ => {}
    }
    relayed
}

/// Connects to `port` of a task of the service `target`. Tries one task after the other, beginning
/// with `preferred`. None of the caller's data has been forwarded yet, so the caller does not
/// notice a failed attempt. Also returns the task that was reached, which is `None` if the service
/// is outside the cluster.
///
/// An attempt can take seconds, in which the tasks may be replaced. So after a failure, a task that
/// a newer table has added comes next. One such task is tried even when the time is up.
///
/// `service` is the calling service. Without it, the caller is the ingress. The ingress holds none
/// of the proxy's limited connection slots yet, and gets one only if this process must relay.
///
/// # Errors
/// No task has accepted the connection. `QuotaExceeded` means that a connection slot was lacking.
pub(super) async fn connect_upstream<'a>(
    shared: &'a Rc<LinksState>,
    service: Option<&str>,
    target: &str,
    port: u16,
    mut preferred: Option<TaskNumber>,
) -> io::Result<(Option<TaskNumber>, Upstream, Option<ConnectionSlot<'a>>)> {
    let (service, for_ingress) = (service.unwrap_or_default(), service.is_none());
    let started = Instant::now();
    let record_failure = |reason: &str, is_last| {
        shared.statistics.borrow_mut().record_failure(service, target, reason, is_last)
    };

    let mut may_use_newer_table = true;
    'tables: loop {
        let setting = shared.settings();
        let LinkDestination { endpoints, external, container, .. } =
            setting.table.targets.get(target).cloned().unwrap_or_default();
        if let Some(address) = external {
            return dial(&address)
                .await
                .map(|socket| (None, Upstream::Socket(socket), None))
                .inspect_err(|error| record_failure(&format!("{address}: {error}"), true));
        }

        let candidates = candidate_tasks(&setting.table, target, &endpoints, port);
        let has_task = !candidates.is_empty();

        // Try the tasks in turn. Keep the last error, but prefer `QuotaExceeded`.
        let mut last_error = io::Error::new(
            ErrorKind::ConnectionRefused,
            format!("no task of {target} listens on port {port}"),
        );
        let mut untried = rotate_round_robin(candidates, shared.round_robin_counter.get());
        while let Some(endpoint) =
            take_next(&mut untried, preferred, |node| shared.is_deprioritized(node))
        {
            shared.round_robin_counter.set(shared.round_robin_counter.get().wrapping_add(1));
            let open = OpenRequest {
                calling_service: service.to_owned(),
                target: target.to_owned(),
                task: endpoint.task,
                port,
                passes_socket_to_ingress: for_ingress,
                is_from_ingress: for_ingress,
            };
            let has_alternative = untried.iter().any(|it| is_alternative(shared, it, endpoint));
            let upstream = if endpoint.node == setting.node {
                Box::pin(connect_to_local_task(shared, open)).await
            } else {
                connect_to_remote_task(shared, endpoint, &open, has_alternative).await
            };

            match upstream {
                Ok((upstream, slot)) => return Ok((Some(endpoint.task), upstream, slot)),
                Err(error) => {
                    let reason = failure_reason(container.as_deref(), target, endpoint, &error);
                    let is_last_attempt = false;
                    record_failure(&reason, is_last_attempt);
                    if last_error.kind() != ErrorKind::QuotaExceeded {
                        last_error = error;
                    }
                }
            }

            if may_use_newer_table
                && let Some(task) = added_task(shared, &setting, target, port, for_ingress)
            {
                may_use_newer_table = started.elapsed() < FIND_TASK_TIMEOUT;
                preferred = Some(task);
                continue 'tables;
            }
            // When time is up, try only local tasks.
            if started.elapsed() >= FIND_TASK_TIMEOUT {
                if endpoint.node == setting.node {
                    break;
                }
                // A slow remote node must not cost a local task its chance.
                untried.retain(|candidate| candidate.node == setting.node);
            }
        }

        if !has_task || !is_worth_retrying(shared, &last_error, started) {
            record_failure(&last_error.to_string(), true);
            return Err(last_error);
        }
        async_io::Timer::after(RETRY_DELAY).await;
    }
}

/// Returns those `endpoints` (tasks) of the service `target` that may accept a connection on
/// `port`.
fn candidate_tasks<'a>(
    table: &LinkTable,
    target: &str,
    endpoints: &'a [TaskEndpoint],
    port: u16,
) -> Vec<&'a TaskEndpoint> {
    let mut candidates: Vec<_> =
        endpoints.iter().filter(|endpoint| endpoint.ports.contains_key(&port)).collect();
    // A task that was scaled to zero may open a port after waking that the table does not list. Try
    // it anyway, if it has its own network namespace.
    if candidates.is_empty()
        && let Some(network) = &table.network
        && let Some(service) = network.services.get(target)
        && service.may_sleep()
    {
        candidates.extend(endpoints.iter().filter(|endpoint| endpoint.own_network));
    }
    candidates
}

/// Returns a task of `target` that may accept a connection on `port` by the current table, but not
/// by the `earlier` one. Prefers a task on a node that has not just failed.
fn added_task(
    shared: &LinksState,
    earlier: &LinksSettings,
    target: &str,
    port: u16,
    for_ingress: bool,
) -> Option<TaskNumber> {
    let current = shared.settings();
    let destination = current.table.targets.get(target)?;
    // Visitors must not reach a task before it is healthy.
    if for_ingress && destination.is_starting {
        return None;
    }
    let known = &earlier.table.targets.get(target)?.endpoints;
    let candidates = candidate_tasks(&current.table, target, &destination.endpoints, port);
    let added = candidates.into_iter().filter(|endpoint| !known.contains(endpoint));
    added.min_by_key(|endpoint| shared.is_deprioritized(endpoint.node)).map(|it| it.task)
}

/// Returns whether to try a service's tasks again after all of them have failed. `started` is the
/// time of the first attempt.
fn is_worth_retrying(shared: &LinksState, last_error: &io::Error, started: Instant) -> bool {
    // If the calling task has only just started, the other node may not know about it yet, and so
    // refuse its connections.
    let may_be_unknown_caller = last_error.kind() == ErrorKind::ConnectionRefused
        && started.elapsed() < TABLE_PROPAGATION_DELAY;
    // Nodes behind NAT must connect to this process before it can reach them. If it has only just
    // replaced another process, they may not have done so yet.
    let may_await_peers =
        shared.hand_over.is_taking_over() && started.elapsed() < FIND_TASK_TIMEOUT;
    may_be_unknown_caller || may_await_peers
}

/// Rotates the list (round robin), so that all tasks get the same number of connections.
fn rotate_round_robin(mut endpoints: Vec<&TaskEndpoint>, turn: usize) -> Vec<&TaskEndpoint> {
    if !endpoints.is_empty() {
        let first = turn % endpoints.len();
        endpoints.rotate_left(first);
    }
    endpoints
}

/// Removes and returns the task to try next. Tasks on nodes that have just failed come last. This
/// includes nodes that failed during an earlier attempt for this connection.
fn take_next<'a>(
    untried: &mut Vec<&'a TaskEndpoint>,
    preferred: Option<TaskNumber>,
    is_avoided: impl Fn(NodeId) -> bool,
) -> Option<&'a TaskEndpoint> {
    // `false` sorts first, and the earliest task wins a tie.
    let (index, _) = untried.iter().enumerate().min_by_key(|(_, endpoint)| {
        let is_preferred = Some(endpoint.task) == preferred;
        (is_avoided(endpoint.node), !is_preferred)
    })?;
    Some(untried.remove(index))
}

/// Returns whether `candidate` is worth trying if the node of `endpoint` does not answer.
fn is_alternative(shared: &LinksState, candidate: &TaskEndpoint, endpoint: &TaskEndpoint) -> bool {
    candidate.node != endpoint.node && !shared.is_deprioritized(candidate.node)
}

/// Describes a failed connection to a task of `target`, for the user. `container` is the name of
/// the Docker container that the service stands for, if any.
fn failure_reason(
    container: Option<&str>,
    target: &str,
    endpoint: &TaskEndpoint,
    error: &io::Error,
) -> String {
    match container {
        Some(name) => format!("container {name}: {error}"),
        None => format!("task {target}.{}: {error}", endpoint.task.0),
    }
}

/// Connects to a task on this node. Also returns the connection slot, if it had to take one.
///
/// The ingress (the HTTP reverse proxy) normally gets the connected socket and uses it directly;
/// `request.passes_socket_to_ingress` asks for that. But if the task can scale to zero, this
/// process must see when the connection closes, so it keeps the socket and relays the bytes.
async fn connect_to_local_task(
    shared: &Rc<LinksState>,
    mut request: OpenRequest,
) -> io::Result<(Upstream, Option<ConnectionSlot<'_>>)> {
    let is_relayed = request.passes_socket_to_ingress
        && shared.settings().table.sleepable_tasks.contains_key(&request.task);
    let mut slot = None;
    // Switch from passing the socket to relaying, which counts against the connection limit.
    if is_relayed {
        slot = Some(shared.connection_slots.take(OUTSIDE_CLIENT, &request.target)?);
        request.passes_socket_to_ingress = false;
    }

    // Dial the task. If it can scale to zero, this also returns a guard that keeps it awake.
    match exit::connect(shared, &request).await? {
        (socket, Some(awake_guard)) => Ok((Upstream::SleepableSocket(socket, awake_guard), slot)),
        // The task has just stopped using scale to zero. The caller would pass a plain
        // `Upstream::Socket` to the ingress. But this socket was opened for relaying, without the
        // restrictions that the ingress's sockets have, so fail instead.
        (_, None) if is_relayed => Err(io::Error::new(
            ErrorKind::ConnectionRefused,
            "the task changed while the connection was being opened",
        )),
        (socket, None) => Ok((Upstream::Socket(socket), None)),
    }
}

/// Connects to a task on another node. For a client outside the cluster, this first tries the
/// task's own IP address. Otherwise this process relays the bytes over a carrier (a TLS connection
/// to that node).
///
/// `has_alternative` says that another node also has a suitable task. A timeout then fails at once,
/// so that the caller can try that task.
async fn connect_to_remote_task<'a>(
    shared: &'a Rc<LinksState>,
    endpoint: &TaskEndpoint,
    request: &OpenRequest,
    has_alternative: bool,
) -> io::Result<(Upstream, Option<ConnectionSlot<'a>>)> {
    // `endpoint.routed` is the task's IP address, if it can be reached directly. That needs a TUN
    // device in the containers' network namespace (`switch`), to tunnel packets to the other node.
    if let Some(address) = endpoint.routed
        && request.calling_service == OUTSIDE_CLIENT
        && shared.switch.has_tun()
    {
        match Box::pin(connect_over_packet_tunnel(shared, endpoint.node, address, request)).await {
            Ok(socket) => return Ok((Upstream::Socket(socket), None)),
            Err(error) if error.kind() == ErrorKind::TimedOut && has_alternative => {
                shared.deprioritize_node(endpoint.node);
                return Err(error);
            }
            Err(error) => log::debug!("packets do not reach {address}: {error}"),
        }
    }

    // Relay the connection, which needs a slot of this process's connection limit. The ingress (the
    // HTTP reverse proxy) expected to get the socket itself, so it has no slot yet. Every other
    // caller has taken one already.
    let slot = if request.passes_socket_to_ingress {
        Some(shared.connection_slots.take(OUTSIDE_CLIENT, &request.target)?)
    } else {
        None
    };
    let carrier = over_carrier(shared, endpoint, request, has_alternative).await?;
    Ok((Upstream::Carrier(carrier), slot))
}

/// Connects to a remote task's address from inside the switch, the network namespace that routes
/// containers' packets. The connection then travels as packets over the lanes (TLS tunnels) to
/// `node`, so first waits until one of them is open.
async fn connect_over_packet_tunnel(
    shared: &Rc<LinksState>,
    node: NodeId,
    address: Ipv4Address,
    request: &OpenRequest,
) -> io::Result<Async<TcpStream>> {
    with_timeout(CONNECT_TIMEOUT, routing::wait_for_lane(shared, node)).await?;
    let socket = exit::dial_in_switch(shared, address, request.port, request).await?;

    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, REMOTE_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(&socket, REMOTE_KEEPALIVE_INTERVAL)?;
    Ok(socket)
}

/// Connects to the task at `endpoint` on another node, and returns the carrier (a reusable TLS
/// connection to that node) that now leads to the task. `has_alternative` says whether a third node
/// also has a task that could take the connection. If so, this function fails after the first
/// timeout instead of trying more carriers.
pub(in crate::links) async fn over_carrier(
    shared: &LinksState,
    endpoint: &TaskEndpoint,
    request: &OpenRequest,
    has_alternative: bool,
) -> io::Result<Rc<Carrier>> {
    // Try the idle carriers first. They may have broken while they were idle, so if none of them
    // works, open a new carrier.
    while let Some(carrier) = shared.take_idle_or_offered_carrier(endpoint.node).await {
        let Err(error) = request_connection(shared, &carrier, request).await else {
            return Ok(carrier);
        };
        match error.kind() {
            // The node has answered with a refusal, so another carrier would not help.
            ErrorKind::ConnectionRefused | ErrorKind::QuotaExceeded => return Err(error),
            ErrorKind::TimedOut if has_alternative => return Err(error),
            _ => {}
        }
    }
    let is_packet_tunnel = false;
    let connected =
        join::new_carrier(shared, endpoint.node, &endpoint.address, is_packet_tunnel).await;
    let carrier = Rc::new(connected.inspect_err(|_| shared.deprioritize_node(endpoint.node))?);
    request_connection(shared, &carrier, request).await?;
    Ok(carrier)
}

/// Asks the node at the other end of `carrier` to connect it to a task, and waits for the answer.
///
/// # Errors
/// `ConnectionRefused` or `QuotaExceeded`: the other node has refused the connection, and the
/// error's text gives its reason.
async fn request_connection(
    shared: &LinksState,
    carrier: &Rc<Carrier>,
    request: &OpenRequest,
) -> io::Result<()> {
    carrier.send_control(&shared.buffers, FrameKind::Open, &codec::encode(request)).await?;

    // Each `Waking` message says that a sleeping task is starting, and restarts the timeout.
    let answer = loop {
        match with_timeout(REPLY_TIMEOUT, carrier.next_message(&shared.buffers)).await {
            Ok((FrameKind::Waking, _)) => {}
            answer => break answer,
        }
    };

    // The node does not answer, so drop its idle carriers, and try its tasks last for a while.
    if answer.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut) {
        shared.close_idle_carriers_to(carrier.node);
        shared.deprioritize_node(carrier.node);
    }

    match answer? {
        (FrameKind::Opened, _) => Ok(()),
        (FrameKind::Refused, reason) => Err(io::Error::new(
            ErrorKind::ConnectionRefused,
            String::from_utf8_lossy(&reason).into_owned(),
        )),
        (FrameKind::Full, reason) => {
            // Keep the carrier, so that a full node need not do a handshake for each refusal.
            shared.store_idle_carrier(carrier.node, carrier.clone());
            Err(io::Error::new(
                ErrorKind::QuotaExceeded,
                String::from_utf8_lossy(&reason).into_owned(),
            ))
        }
        _ => Err(ErrorKind::InvalidData.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn connections_take_turns_and_try_failed_nodes_last() {
        let endpoint = |task, node| TaskEndpoint {
            task: TaskNumber(task),
            node: NodeId(node),
            address: String::new(),
            ports: BTreeMap::new(),
            own_network: true,
            routed: None,
        };
        let all = [endpoint(1, 1), endpoint(2, 2), endpoint(3, 3)];
        let order = |turn, wanted: u64, avoided: u64| {
            let mut left = rotate_round_robin(all.iter().collect(), turn);
            let ordered = std::iter::from_fn(|| {
                take_next(&mut left, Some(TaskNumber(wanted)), |node| node == NodeId(avoided))
            });
            ordered.map(|endpoint| endpoint.task.0).collect::<Vec<_>>()
        };
        assert_eq!(
            [order(0, 0, 0), order(1, 0, 0), order(5, 0, 0)],
            [vec![1, 2, 3], vec![2, 3, 1], vec![3, 1, 2]]
        );
        assert_eq!(
            [order(1, 0, 2), order(0, 3, 0), order(0, 2, 2)],
            [vec![3, 1, 2], vec![3, 1, 2], vec![1, 3, 2]]
        );
        assert!(rotate_round_robin(Vec::new(), 7).is_empty());
    }
}
