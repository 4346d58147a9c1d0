//! The sockets on which a node answers: its port, `control.sock` for callers on the same
//! machine, and the connections of devices that the ingress accepts at port 443.

use super::{
    config::{Config, open_port},
    data_dir::DataDir,
    main_loop::LoopExit,
};
use crate::drivers::api::{Api, NodeHealth};
use disco_model::base::{ids::NodeId, limits};
use disco_net::links::Links;
use disco_pki::TlsTrust;
use futures_lite::future::or;
use proto::{
    AcceptStandby, CheckFreeMemory, CountPeers, IdentifyCaller, Listener, Routes, ServerLimits,
    Spawner, TakeLink,
};
use std::{io, sync::Arc, time::Duration};

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {0}")]
pub(super) struct ListenError(String, #[source] io::Error);

pub(super) struct Server {
    port: Listener,
    socket: Listener,
    device_port: DevicePort,
    routes: Routes,
    health: NodeHealth,
    limits: ServerLimits,
}

/// Port 443. It has connection limits of its own, so that a flood there keeps no server out.
struct DevicePort {
    listener: Listener,
    routes: Routes,
    limits: ServerLimits,
}

impl Server {
    /// Listens on both sockets. Callers can then connect, but get no answer until `serve` runs. The
    /// server calls `free_memory` to check whether the node has enough memory to accept more work.
    ///
    /// # Errors
    /// The port is in use, or the socket's file cannot be created.
    pub(super) fn listen(
        config: &Config,
        is_device: bool,
        data_dir: &DataDir,
        trust: &Arc<TlsTrust>,
        api: &Arc<Api>,
        free_memory: CheckFreeMemory,
        links: Links,
    ) -> Result<Server, ListenError> {
        // The server needs two functions for its connection limits. `identify_caller` tells known
        // callers from strangers, who have a separate limit. `peers` counts the nodes, because a
        // larger cluster needs more connections.
        let shared_api = api.clone();
        let identify_caller =
            IdentifyCaller(Arc::new(move |caller| shared_api.authorizer.knows(caller)));
        let shared_api = api.clone();
        let peers = CountPeers(Arc::new(move || shared_api.authorizer.peers()));
        // Traffic between services on different nodes arrives at the same port. The server hands
        // those connections to `links`, the proxy for that traffic.
        let shared_links = links.clone();
        let take_device_link =
            TakeLink(Arc::new(move |connection| shared_links.take_from_device(connection)));
        let take_link = TakeLink(Arc::new(move |connection| links.take(connection)));
        // The number by which the authorizer knows a node is that node's id.
        let shared_api = api.clone();
        let accept_standby = AcceptStandby(Arc::new(move |caller| {
            shared_api.peers.accept_standby_line(NodeId(shared_api.authorizer.knows(caller)?))
        }));
        // Despite its name, `ServerLimits` holds all the server's options, including these
        // functions.
        let limits = ServerLimits {
            free_memory,
            peers,
            identify_caller,
            take_link,
            accept_standby,
            // This node cannot connect to a node behind NAT, so it asks that node to connect here
            // instead (a callback). The server must recognize those connections.
            callbacks: api.peers.callbacks(),
            ..server_limits()
        };

        let port = open_port(config, is_device)
            .map(|sockets| Listener::Tcp(sockets, trust.server_tls()))
            .map_err(|error| ListenError(config.listen.to_string(), error))?;
        let path = data_dir.file("control.sock");
        let socket = Listener::unix(&path)
            .map_err(|error| ListenError(path.display().to_string(), error))?;

        let device_port = DevicePort {
            listener: Listener::DevicePort(api.ingress.device_connections(), trust.server_tls()),
            routes: api.node_routes(&limits),
            limits: ServerLimits { take_link: take_device_link, ..limits.clone() },
        };

        Ok(Server {
            port,
            socket,
            device_port,
            routes: api.routes(&limits),
            health: NodeHealth(api.clone()),
            limits,
        })
    }

    /// Answers callers on the TCP port and the control socket, until either fails. Only the control
    /// socket offers the gRPC health service.
    pub(super) async fn serve(self, spawner: Spawner) -> LoopExit {
        let Server { port, socket, device_port, routes, health, limits } = self;
        let port_limits = limits.clone();
        let port_routes = routes.clone();
        let routes = routes.health(health);
        let DevicePort { listener, routes: device_routes, limits: device_limits } = device_port;
        let serving = or(
            or(
                proto::serve(spawner.clone(), port, port_routes, port_limits),
                proto::serve(spawner.clone(), listener, device_routes, device_limits),
            ),
            proto::serve(spawner, socket, routes, limits),
        );
        let reason = serving
            .await
            .map_or_else(|error| error.to_string(), |()| "it was closed unexpectedly".to_owned());
        LoopExit { failed: true, why: format!("a listening socket failed: {reason}") }
    }
}

fn server_limits() -> ServerLimits {
    ServerLimits {
        connections_max: limits::CONNECTIONS_MAX,
        unknown_callers_max: limits::UNKNOWN_CALLERS_MAX,
        handshakes_max: limits::HANDSHAKES_MAX,
        awaiting_client_hello_max: limits::AWAITING_CLIENT_HELLO_MAX,
        handshake_timeout: Duration::from_millis(limits::HANDSHAKE_TIMEOUT_MS),
        streams_per_connection_max: limits::STREAMS_PER_CONNECTION_MAX,
        message_bytes_max: limits::WIRE_MESSAGE_BYTES_MAX,
        script_timeout: Duration::from_millis(
            limits::SCRIPT_HOOK_MS_MAX + limits::REQUEST_TIMEOUT_MS,
        ),
        ..ServerLimits::default()
    }
}
