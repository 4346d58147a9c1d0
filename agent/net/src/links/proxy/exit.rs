//! The server side of the proxy between services. It connects to a task (a running instance of a
//! service) on this node, on behalf of a caller. A caller on another node arrives over a carrier,
//! which is a reusable TLS connection between two nodes.
//!
//! A task with the `sleep` option is stopped while it is idle, and must be woken first.

use super::{join, routing};
use crate::{
    lifecycle::runner,
    links::{
        connection_slots::ConnectionSlot,
        demand::ConnectionPurpose,
        messages::{FrameKind, OpenRequest, WAKE_ONLY_PORT},
        sleepers::{AwakeGuard, WAKE_TIMEOUT},
        state::{CARRIER_IDLE_TIMEOUT, LinksState},
        transport::{
            carrier::{
                CONNECT_TIMEOUT, Carrier, REPLY_TIMEOUT, resolve, with_nodelay, with_timeout,
            },
            relay,
        },
    },
};
use disco_model::{
    base::{codec, ids::NodeId},
    network::{link::LinkTable, switch::INGRESS_HOPS, table::Ipv4Address},
    services::{
        docker::ContainerAddress,
        runner::{LinkAnswer, LinkRequest},
        task::TaskNumber,
    },
};
use disco_os::{
    own_address::{GATEWAY, is_own, nearest_own},
    syscall,
};
use futures_lite::FutureExt;
use rustix::{
    io::Errno,
    net::{self, AddressFamily, SocketFlags, SocketType, sockopt},
};
use smol::Async;
use std::{
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr, TcpStream},
    os::fd::OwnedFd,
    rc::Rc,
    time::{Duration, Instant},
};

/// How long to keep an unused carrier. The other node's time limit is shorter, so that node never
/// sends a request on a carrier that this node has closed.
const UNUSED_CARRIER_TIMEOUT: Duration =
    CARRIER_IDLE_TIMEOUT.saturating_add(Duration::from_secs(10));

/// Serves a carrier (a TLS connection between the proxies of two nodes) that another node has
/// opened. Its first message says what it is for: an offer for this node to use later, a request to
/// relay to a third node, or requests for this node's tasks and packets.
///
/// # Errors
/// The carrier is broken. This is normal when a node or a task stops.
pub(in crate::links) async fn serve(
    shared: Rc<LinksState>,
    socket: Async<TcpStream>,
    is_at_device_port: bool,
) -> io::Result<()> {
    // Box the futures of the short-lived steps, so that their memory is freed while the connection
    // stays open.
    let carrier = Box::pin(Carrier::accept(&shared.keys, socket)).await?;
    if is_at_device_port && !shared.settings().table.admits_at_device_port(carrier.node) {
        return Err(io::Error::new(ErrorKind::PermissionDenied, "this port admits only devices"));
    }
    let first_message =
        with_timeout(UNUSED_CARRIER_TIMEOUT, carrier.next_message(&shared.buffers)).await?;
    match first_message {
        (FrameKind::Offer, _) => {
            shared.store_offered_carrier(carrier);
            Ok(())
        }
        (kind @ (FrameKind::RelayRequest | FrameKind::LaneRelayRequest), node) => {
            Box::pin(join::serve(&shared, carrier, &node, kind == FrameKind::LaneRelayRequest))
                .await
        }
        _ => serve_requests(&shared, carrier, first_message).await,
    }
}

/// Serves the requests that another node sends on `carrier`, one after the other, until it closes
/// the carrier or leaves it unused for too long. Each request connects to a local task, or only
/// wakes it. A `Lane` message instead turns the carrier into a tunnel for packets.
///
/// `message` is the first message that arrived on the carrier.
///
/// # Errors
/// As [`serve`].
pub(in crate::links) async fn serve_requests(
    shared: &Rc<LinksState>,
    carrier: Carrier,
    mut message: (FrameKind, Vec<u8>),
) -> io::Result<()> {
    loop {
        let request = match message {
            (FrameKind::Open, request) => request,
            (FrameKind::Lane, number) => {
                return Box::pin(routing::serve(shared, carrier, &number)).await;
            }
            _ => return Err(ErrorKind::InvalidData.into()),
        };
        let request: OpenRequest = codec::decode(&request)
            .map_err(|error| io::Error::new(ErrorKind::InvalidData, error.to_string()))?;

        let connecting = Box::pin(execute_request(shared, carrier.node, &request));
        let connected =
            Box::pin(await_with_heartbeats(shared, &carrier, request.task, connecting)).await?;

        // Report the result, and relay the connection if there is one.
        match connected {
            Ok(None) => carrier.send_control(&shared.buffers, FrameKind::Opened, &[]).await?,
            Ok(Some((_slot, (task, _awake_guard)))) => {
                carrier.send_control(&shared.buffers, FrameKind::Opened, &[]).await?;
                let relayed = relay::over_carrier(&shared.buffers, &task, &carrier).await;
                if relayed.is_err() {
                    // Close with a TCP reset, so that the task sees the failure.
                    let _ = sockopt::set_socket_linger(&task, Some(Duration::ZERO));
                }
                relayed?;
            }
            Err(error) => {
                let kind = if error.kind() == ErrorKind::QuotaExceeded {
                    FrameKind::Full
                } else {
                    FrameKind::Refused
                };
                carrier.send_control(&shared.buffers, kind, error.to_string().as_bytes()).await?;
            }
        }

        message =
            with_timeout(UNUSED_CARRIER_TIMEOUT, carrier.next_message(&shared.buffers)).await?;
    }
}

/// A socket to a local task and, if the task can sleep, the guard that keeps it awake.
type TaskConnection = (Async<TcpStream>, Option<AwakeGuard>);

/// Checks that `calling_node` may make this request, and connects to the task. The connection takes
/// one of the proxy's limited slots. Returns `None` if the request was only to wake the task.
async fn execute_request<'a>(
    shared: &'a LinksState,
    calling_node: NodeId,
    request: &OpenRequest,
) -> io::Result<Option<(ConnectionSlot<'a>, TaskConnection)>> {
    if !may_connect(&shared.settings().table, calling_node, request) {
        return Err(io::Error::other(format!(
            "the calling node has no task of `{}` that may call `{}`",
            request.calling_service, request.target
        )));
    }
    if request.port == WAKE_ONLY_PORT {
        if can_sleep(shared, request) {
            wake(shared, request.task, ConnectionPurpose::Request).await?;
        }
        return Ok(None);
    }
    let slot = shared.connection_slots.take(&request.calling_service, &request.target)?;
    let connection = connect(shared, request).await?;
    Ok(Some((slot, connection)))
}

/// Returns whether the request is for a task of this node that has the `sleep` option.
fn can_sleep(shared: &LinksState, request: &OpenRequest) -> bool {
    shared
        .settings()
        .table
        .sleepable_tasks
        .get(&request.task)
        .is_some_and(|sleeper| sleeper.service == request.target)
}

/// Awaits `work`. If the task can sleep, sends `Waking` regularly meanwhile, so that the other node
/// does not time out.
async fn await_with_heartbeats<T>(
    shared: &LinksState,
    carrier: &Carrier,
    task: TaskNumber,
    mut work: impl Future<Output = T> + Unpin,
) -> io::Result<T> {
    while shared.settings().table.sleepable_tasks.contains_key(&task) {
        let timeout = async {
            async_io::Timer::after(REPLY_TIMEOUT / 3).await;
            None
        };
        match async { Some((&mut work).await) }.or(timeout).await {
            Some(result) => return Ok(result),
            None => carrier.send_control(&shared.buffers, FrameKind::Waking, &[]).await?,
        }
    }
    Ok(work.await)
}

/// Wakes a local task that can scale to zero. If it was asleep, also waits until it listens on its
/// port. Returns a guard that keeps the task awake, or `None` if the task never sleeps.
pub(in crate::links) async fn wake(
    shared: &LinksState,
    task: TaskNumber,
    purpose: ConnectionPurpose,
) -> io::Result<Option<AwakeGuard>> {
    let setting = shared.settings();
    let Some((sleeper, awake_guard)) =
        setting.table.sleepable_tasks.get(&task).zip(shared.sleepers.begin_use(task, purpose))
    else {
        return Ok(None);
    };

    let started = Instant::now();
    let target = sleeper.service.clone();
    let wake = async {
        let has_just_woken = awake_guard.until_awake(None).await? >= started;
        if !has_just_woken {
            return Ok(());
        }

        // The task has only just woken, so wait for its port too.
        match sleeper.port {
            Some(port) if sleeper.is_container => {
                awake_guard.until_awake(Some(port)).await.map(drop)
            }
            // The task is not a container, but a program in the node's network. The only way to
            // learn whether it listens is to connect to it.
            Some(port) => {
                let request = OpenRequest {
                    calling_service: target.clone(),
                    target,
                    task,
                    port,
                    passes_socket_to_ingress: false,
                    is_from_ingress: false,
                };
                awake_guard
                    .connect(port, async || connect_without_waking(shared, &request).await)
                    .await
                    .map(drop)
            }
            None => Ok(()),
        }
    };

    with_timeout(WAKE_TIMEOUT, wake).await?;
    Ok(Some(awake_guard))
}

/// Connects to the local task that `request` names, waking it first if it is asleep. For a task
/// that can sleep, also returns a guard that keeps it awake as long as the guard exists.
pub(in crate::links) async fn connect(
    shared: &LinksState,
    request: &OpenRequest,
) -> io::Result<TaskConnection> {
    let awake_guard = if can_sleep(shared, request) {
        shared.sleepers.begin_use(request.task, ConnectionPurpose::Request)
    } else {
        None
    };
    let Some(awake_guard) = awake_guard else {
        return Ok((connect_without_waking(shared, request).await?, None));
    };

    let is_known_port =
        shared.settings().table.ports_of(&request.target).any(|port| port == request.port);
    let socket = if is_known_port {
        // Retry while the task's program is starting.
        let dial = async || connect_without_waking(shared, request).await;
        Box::pin(awake_guard.connect(request.port, dial)).await?
    } else {
        // The task may never listen on this port. So wait for one of its known ports instead, and
        // then try once.
        let known_port = shared.settings().table.ports_of(&request.target).next();
        awake_guard.until_awake(known_port).await?;
        connect_without_waking(shared, request).await?
    };
    Ok((socket, Some(awake_guard)))
}

/// Returns whether `node` may open the connection in `request`, according to the access rules in
/// `table`, this proxy's configuration.
///
/// A node may connect on behalf of a service only if it runs a task of that service, and the
/// service may call the target. So a compromised node can reach only what its own tasks may reach,
/// and, unless it is a device, the public ports.
fn may_connect(table: &LinkTable, node: NodeId, request: &OpenRequest) -> bool {
    // Tasks believe what an ingress says about its visitors, so a service must not pose as one.
    if request.is_from_ingress && !request.calling_service.is_empty() {
        return false;
    }

    // Services with an address in the cluster's container network have their rules in `network`.
    if let Some(network) = &table.network
        && network.allows(&request.calling_service, &request.target)
    {
        let calling_tasks = &network.services[&request.calling_service].task_addresses;
        if calling_tasks.iter().any(|task| task.node == node) {
            return true;
        }
    }

    // Other callers, such as programs that run without a container, must be listed with their
    // target.
    let listed = table.callers.iter().find(|caller| {
        caller.service == request.calling_service && caller.target == request.target
    });
    let Some(caller) = listed else { return false };
    let is_outside_client = caller.service.is_empty();
    if is_outside_client {
        // Any server may pass on a client from outside the cluster, but only to a public port.
        let target = table.targets.get(&request.target);
        table.visitor_nodes.as_ref().is_none_or(|servers| servers.contains(&node))
            && target.is_some_and(|target| target.public_ports.contains(&request.port))
    } else {
        caller.nodes.contains(&node)
    }
}

/// Connects to the local task that `request` names, without waking it. How the task is reached
/// depends on the kind of network that it has.
///
/// # Errors
/// The task does not run here, or does not listen on the port.
async fn connect_without_waking(
    shared: &LinksState,
    request: &OpenRequest,
) -> io::Result<Async<TcpStream>> {
    let settings = shared.settings();
    let target = settings.table.targets.get(&request.target).ok_or_else(not_accepting)?;
    let endpoint = target
        .endpoints
        .iter()
        .find(|endpoint| endpoint.task == request.task && endpoint.node == settings.node)
        .ok_or_else(not_accepting)?;
    let port = match endpoint.ports.get(&request.port) {
        Some(actual_port) => *actual_port,
        // A sleeping task has no open ports to list. So after it wakes, try the requested port even
        // if the configuration lacks it.
        None if endpoint.own_network && can_sleep(shared, request) => request.port,
        None => return Err(not_accepting()),
    };

    // A task that has an IP address (`routed`) in the cluster's container network.
    if let Some(address) = endpoint.routed {
        return dial_in_switch(shared, address, port, request).await;
    }
    // A container that Docker runs. It shares the node's network, or has an IP address of its own.
    if let Some(name) = &target.container {
        return match settings.table.containers.get(name).and_then(Option::as_ref) {
            Some(ContainerAddress::Node) => dial_node_port(&settings.host, port).await,
            Some(ContainerAddress::Ip(ip)) => {
                let ip = ip.parse().map_err(io::Error::other)?;
                with_timeout(CONNECT_TIMEOUT, dial_container(SocketAddr::new(ip, port))).await
            }
            _ => {
                Err(io::Error::new(ErrorKind::ConnectionRefused, "Docker lists no address for it"))
            }
        };
    }
    // A task in a network namespace of its own, without an address in the container network.
    if endpoint.own_network {
        return dial_in_task_network(shared, request, port).await;
    }
    // The task shares the node's network. If it can sleep, its port may change each time it wakes.
    let port = shared.sleepers.port_on_node(request.task, request.port).unwrap_or(port);
    dial_node_port(&settings.host, port).await
}

fn not_accepting() -> io::Error {
    io::Error::new(ErrorKind::NotFound, "the task is not accepting connections")
}

/// Connects to `port` of a task that has its own network namespace. Asks the runner, the process
/// that starts tasks, how the task can be reached.
async fn dial_in_task_network(
    shared: &LinksState,
    request: &OpenRequest,
    port: u16,
) -> io::Result<Async<TcpStream>> {
    let find = || runner::ask(&shared.runner, LinkRequest::Find { task: request.task });
    match retry_once_if_dropped(find).await? {
        // The task's address can be reached from the machine's own network.
        (LinkAnswer::Address(address), _) => {
            let address: IpAddr = address.parse().map_err(io::Error::other)?;
            with_timeout(CONNECT_TIMEOUT, dial_container(SocketAddr::new(address, port))).await
        }
        // The address can be reached only from the "switch", the network namespace that routes
        // between the containers. So connect with a socket from that namespace.
        (LinkAnswer::InSwitch(address), _) => dial_in_switch(shared, address, port, request).await,
        _ => Err(not_accepting()),
    }
}

/// Connects to `port` on this node, whose host name or address is `host`. Both ends of the
/// connection use the address of a network interface. A connection from 127.0.0.1 would be unsafe,
/// because many databases accept those without a password.
async fn dial_node_port(host: &str, port: u16) -> io::Result<Async<TcpStream>> {
    let mut last_error = not_accepting();
    for address in resolve(host, port).await? {
        // Choose the local address to dial. Normally that is `address` itself. But behind NAT,
        // `address` belongs to the router, whose firewall would drop the connection. `nearest_own`
        // then returns the address of this machine's outgoing interface.
        // A machine without a network has only the address at which containers reach it.
        let gateway = || Some(GATEWAY.into()).filter(|gateway| is_own(*gateway));
        let Some(local_ip) = nearest_own(address.ip()).or_else(gateway) else { continue };
        match with_timeout(CONNECT_TIMEOUT, dial_from_own_address(SocketAddr::new(local_ip, port)))
            .await
        {
            Ok(socket) => return Ok(socket),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Connects to an address of this machine, and uses the same address as the source. For a loopback
/// address, which each node of the provider `local` has, the kernel would otherwise choose
/// 127.0.0.1.
async fn dial_from_own_address(address: SocketAddr) -> io::Result<Async<TcpStream>> {
    dial_with(address, |socket| Ok(net::bind(socket, &SocketAddr::new(address.ip(), 0))?)).await
}

/// Connects to a container of this node. If the container has just exited, the node has no route to
/// its address any more. The kernel would then send the packets to the default gateway, where they
/// could reach another machine with the same address. So this socket is set to use no gateway.
async fn dial_container(address: SocketAddr) -> io::Result<Async<TcpStream>> {
    dial_with(address, |socket| syscall::avoid_gateways(socket)).await
}

/// Connects to `address`. Calls `prepare` on the socket before connecting.
async fn dial_with(
    address: SocketAddr,
    prepare: impl FnOnce(&OwnedFd) -> io::Result<()>,
) -> io::Result<Async<TcpStream>> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = net::socket_with(
        family,
        SocketType::STREAM,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    )?;
    prepare(&socket)?;
    connect_socket(socket, address).await
}

/// Connects to a task's address from inside the switch, the network namespace that routes
/// containers' packets. The socket comes from the runner, the privileged process that owns that
/// namespace.
///
/// Two flags of `request` concern the ingress (the HTTP reverse proxy). `is_from_ingress` is set
/// for the requests of any node's ingress. `passes_socket_to_ingress` is set if this node's ingress
/// will get the socket itself; the socket is then restricted to public ports.
///
/// # Errors
/// The runner gives no socket, or the task does not answer.
pub(super) async fn dial_in_switch(
    shared: &LinksState,
    address: Ipv4Address,
    port: u16,
    request: &OpenRequest,
) -> io::Result<Async<TcpStream>> {
    let request_socket = || shared.switch.socket(&shared.runner, request.passes_socket_to_ingress);
    // Convert any error to `ErrorKind::Other`. Callers take `TimedOut` to mean that the task's node
    // is unreachable, but a slow local runner says nothing about that node.
    let socket = with_timeout(REPLY_TIMEOUT, retry_once_if_dropped(request_socket))
        .await
        .map_err(io::Error::other)?;

    // The firewall recognizes connections from an ingress by a special TTL.
    if request.is_from_ingress {
        sockopt::set_ip_ttl(&socket, INGRESS_HOPS.into())?;
    }
    with_timeout(CONNECT_TIMEOUT, connect_socket(socket, (address.ip(), port).into())).await
}

/// Calls `ask`, and retries once if the connection was dropped. The runner drops its connections
/// when it is upgraded.
async fn retry_once_if_dropped<T, F: Future<Output = io::Result<T>>>(
    ask: impl Fn() -> F,
) -> io::Result<T> {
    match ask().await {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
            ) =>
        {
            ask().await
        }
        answer => answer,
    }
}

/// Connects a non-blocking socket, and waits for the result.
async fn connect_socket(socket: OwnedFd, address: SocketAddr) -> io::Result<Async<TcpStream>> {
    match net::connect(&socket, &address) {
        Ok(()) | Err(Errno::INPROGRESS) => {}
        Err(error) => return Err(error.into()),
    }

    let stream = Async::new_nonblocking(TcpStream::from(socket))?;
    stream.writable().await?;
    match stream.get_ref().take_error()? {
        None => with_nodelay(stream),
        Some(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::links::transport::carrier::dial;
    use disco_model::network::{
        link::{AllowedCaller, LinkDestination},
        table::{NetworkService, NetworkTable, TaskAddress},
    };
    use futures_lite::future::block_on;
    use std::net::TcpListener;

    #[test]
    fn connections_to_containers_use_no_gateway() {
        let here = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let own = here.local_addr().expect("it is bound");
        assert!(block_on(dial_container(own)).is_ok());
        let elsewhere = "203.0.113.9:80".parse().expect("an address");
        let refused = block_on(dial_container(elsewhere))
            .expect_err("no interface of this machine has this network");
        assert_eq!(refused.kind(), ErrorKind::NetworkUnreachable);
    }

    #[test]
    fn no_connection_to_a_task_holds_back_small_pieces() {
        let task = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let at = task.local_addr().expect("it is bound");
        for connection in [
            block_on(dial_container(at)),
            block_on(dial_from_own_address(at)),
            block_on(dial(&at.to_string())),
        ] {
            assert!(
                connection
                    .expect("the task listens")
                    .get_ref()
                    .nodelay()
                    .expect("it is a TCP socket")
            );
        }
    }

    #[test]
    fn a_task_on_a_node_with_a_loopback_address_sees_that_address() {
        let task = TcpListener::bind("127.9.8.7:0").expect("a free port");
        let own = task.local_addr().expect("it is bound");
        let _connection = block_on(dial_from_own_address(own)).expect("the task listens");
        assert_eq!(task.accept().expect("a connection waits").1.ip(), own.ip());
    }

    #[test]
    fn a_node_can_connect_only_for_services_that_it_runs_and_that_declare_the_link() {
        let caller = |service: &str, target: &str, nodes: &[u64]| AllowedCaller {
            service: service.into(),
            target: target.into(),
            nodes: nodes.iter().copied().map(NodeId).collect(),
        };
        let page = LinkDestination { public_ports: vec![80], ..LinkDestination::default() };
        let member = |node, network: &str| NetworkService {
            task_addresses: vec![TaskAddress { node: NodeId(node), ..TaskAddress::default() }],
            networks: [(network.into(), vec![])].into(),
            ..NetworkService::default()
        };
        let members = [
            ("api".into(), member(5, "back")),
            ("db".into(), member(1, "back")),
            ("ads".into(), member(5, "front")),
        ]
        .into();
        let table = LinkTable {
            network: Some(NetworkTable { services: members, ..NetworkTable::default() }),
            callers: vec![caller("web", "db", &[2, 3]), caller("", "page", &[])],
            targets: [("page".to_owned(), page), ("db".to_owned(), LinkDestination::default())]
                .into(),
            ..LinkTable::default()
        };
        let may = |node, service: &str, target: &str, port| {
            let open = OpenRequest {
                calling_service: service.into(),
                target: target.into(),
                task: TaskNumber(1),
                port,
                passes_socket_to_ingress: false,
                is_from_ingress: false,
            };
            may_connect(&table, NodeId(node), &open)
        };
        assert!(may(2, "web", "db", 5432) && may(3, "web", "db", 1));
        assert!(
            may(5, "api", "db", 1) && !may(2, "api", "db", 1) && !may(5, "ads", "db", 1),
            "a common network counts as a link"
        );
        assert!(!may(4, "web", "db", 5432), "node 4 runs no task of web");
        assert!(
            !may(2, "other", "db", 5432) && !may(2, "web", "page", 80),
            "these links are not declared"
        );
        assert!(
            may(9, "", "page", 80) && !may(9, "", "page", 22) && !may(9, "", "db", 5432),
            "visitors may reach only public ports"
        );

        // Node 2 is a server, and node 5 a device that runs `api`.
        let table = LinkTable { visitor_nodes: Some(vec![NodeId(1), NodeId(2)]), ..table.clone() };
        for (node, service, target, is_from_ingress, is_allowed) in [
            (2, "", "page", true, true),
            (5, "", "page", true, false),
            (5, "", "page", false, false),
            (5, "api", "db", false, true),
            (5, "api", "db", true, false),
            (5, "web", "db", false, false),
        ] {
            let open = OpenRequest {
                calling_service: service.into(),
                target: target.into(),
                task: TaskNumber(1),
                port: 80,
                passes_socket_to_ingress: false,
                is_from_ingress,
            };
            assert_eq!(may_connect(&table, NodeId(node), &open), is_allowed, "{node} {service}");
        }
    }
}
