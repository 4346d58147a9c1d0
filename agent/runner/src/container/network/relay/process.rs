//! The relay: a background process that copies traffic between the containers of a rootless node
//! and the machine's network.
//!
//! The containers' traffic arrives in a network namespace called the "edge", where the relay has
//! sockets. [`Routes`] lists the node's published ports, and where each one leads.

use super::{
    connections,
    edge::Edge,
    pings::EchoRequest,
    routes::{OpenPort, Routes, address_and_protocol},
};
use crate::error::{RunnerError, cannot};
use async_io::Timer;
use disco_os::{
    datagrams, frame,
    own_address::unbound,
    port_holder, resident, syscall,
    syscall::{Fork, Resource},
};
use futures_lite::{
    FutureExt,
    future::{block_on, yield_now},
};
use rustix::{
    net::{SocketType, sockopt},
    thread::set_name,
};
use smol::{Async, LocalExecutor, Task};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    convert::Infallible,
    fs::{self, File},
    io::{self, ErrorKind},
    net::{
        IpAddr, Ipv4Addr, Shutdown, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket,
    },
    os::{
        fd::{AsFd, OwnedFd},
        unix::{
            fs::MetadataExt,
            net::{UnixListener, UnixStream},
        },
    },
    path::Path,
    process::exit,
    rc::Rc,
    time::{Duration, Instant},
};

/// The relay's control socket, in the folder of the runner (the process that starts containers).
///
/// The runner sends an `Option<Routes>`. The answer is an `Option<String>` that says why a port
/// could not be opened. Sending `None` tells the relay that it is being replaced: it closes its
/// ports, and exits after its last connection. Later releases use this protocol to replace a
/// running relay, so it must not change.
pub(super) const SOCKET: &str = "relay.sock";
/// How long to wait after accept(2) has failed, for example because too many files are open.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often the relay checks whether it is still needed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long a relay that was replaced still serves its connections.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3600);

/// Becomes the relay, the background process that copies traffic between a rootless node's
/// containers and the machine's network. Listens for the runner's commands on a socket in the
/// runner's `folder`, and closes `control` to report that it is ready.
///
/// The process exits when `folder` is deleted, or after a successor has replaced it and its
/// connections have ended or have lasted another `DRAIN_TIMEOUT`.
///
/// The process keeps two network namespaces alive: the edge, and the one that routes between the
/// containers. It holds their descriptors as its standard input and output.
///
/// # Errors
/// It cannot start.
pub(in crate::container) fn run(
    folder: &Path,
    control: &UnixStream,
) -> Result<Infallible, RunnerError> {
    if let Fork::Parent { .. } = syscall::fork().map_err(cannot("start the relay"))? {
        exit(0);
    }
    syscall::tune_memory();
    let _ = set_name(c"disco-relay");
    syscall::raise_files_max().map_err(cannot("raise the number of open files"))?;
    let edge = Edge::new(io::stdout().as_fd().try_clone_to_owned()?.into());
    let server = Server { executor: LocalExecutor::new(), edge, routes: RefCell::default() };
    let server: &'static Server = Box::leak(Box::new(server));
    let outgoing =
        server.serve_outgoing().map_err(cannot("set up outgoing connections for containers"))?;
    let runner = Async::new(resident::listen(&folder.join(SOCKET), None)?)?;
    let folder = File::open(folder)?;
    control.shutdown(Shutdown::Both).map_err(cannot("report that the relay is ready"))?;
    let serve = async {
        server.serve_runner(runner, outgoing).await;
        let replaced = Instant::now();
        while !server.executor.is_empty() && replaced.elapsed() < DRAIN_TIMEOUT {
            Timer::after(CHECK_INTERVAL).await;
        }
    };
    let deleted = async {
        while folder.metadata().is_ok_and(|metadata| metadata.nlink() > 0) {
            syscall::give_back_memory();
            Timer::after(CHECK_INTERVAL).await;
        }
    };
    block_on(server.executor.run(serve.or(deleted)));
    exit(0)
}

struct Server {
    executor: LocalExecutor<'static>,
    edge: Edge,
    routes: RefCell<Option<Routes>>,
}

impl Server {
    /// Applies each set of routes that the runner sends, and answers with any problem. Returns when
    /// the runner says that a new relay replaces this one. `outgoing` are the three async tasks
    /// that take the containers' outgoing TCP, UDP and ping traffic, which are cancelled then.
    async fn serve_runner(&'static self, runner: Async<UnixListener>, outgoing: [Task<()>; 3]) {
        let mut ports = BTreeMap::new();
        let final_stream = loop {
            let Ok((mut stream, _)) = runner.accept().await else {
                Timer::after(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            match frame::receive::<Option<Routes>>(&mut stream).await {
                Ok(Some(Some(routes))) => {
                    let trouble = self.set_routes(routes, &mut ports).await;
                    let _ = frame::send(&mut stream, &trouble).await;
                }
                // A message without routes means that this relay is being replaced.
                Ok(Some(None)) => break stream,
                // The connection was closed or has failed.
                Ok(None) | Err(_) => {}
            }
        };

        // Close all listeners before confirming, so that the successor can bind the same ports.
        drop(runner);
        for listening in ports.into_values().chain(outgoing) {
            listening.cancel().await;
        }
        let _ = frame::send(&mut &final_stream, &None::<String>).await;
    }

    /// Stores the new `routes`, and opens and closes listeners on the machine to match them.
    /// `ports` has the async task that serves each open port. Returns an error message if a port
    /// cannot be opened; the other ports are opened anyway.
    async fn set_routes(
        &'static self,
        routes: Routes,
        ports: &mut BTreeMap<OpenPort, Task<()>>,
    ) -> Option<String> {
        let desired: BTreeSet<OpenPort> = routes.ports.iter().map(address_and_protocol).collect();
        self.routes.replace(Some(routes));
        for (port, listening) in std::mem::take(ports) {
            if desired.contains(&port) {
                ports.insert(port, listening);
            } else {
                listening.cancel().await;
            }
        }
        let mut trouble = None;
        for port in desired {
            let Entry::Vacant(slot) = ports.entry(port) else { continue };
            match self.serve_port(port) {
                Ok(listening) => _ = slot.insert(listening),
                Err(error) => {
                    let (address, _is_udp) = port;
                    let error = port_holder::explain(error, address.port());
                    trouble = Some(format!("cannot open {address}: {error}"));
                }
            }
        }
        trouble
    }

    /// Listens on a port of the machine, and forwards the traffic of permitted callers to the
    /// containers. Cancelling the returned task closes the port.
    fn serve_port(&'static self, port: OpenPort) -> io::Result<Task<()>> {
        let socket = connections::listen(port)?;
        let destination_for =
            move |caller: SocketAddr| self.route(|routes| routes.inward(port, caller.ip()));
        let (_, udp) = port;
        if udp {
            let connect = move |sender| Async::new(self.edge.udp_socket(destination_for(sender)?)?);
            return self.serve_udp(socket.into(), connect);
        }
        self.serve_tcp(socket.into(), move |caller| {
            Ok((self.edge.tcp_socket()?, destination_for(caller.peer_addr()?)?))
        })
    }

    /// Starts the three async tasks that take the containers' outgoing TCP, UDP and ping traffic,
    /// look up its original destination, and send it there from the machine.
    fn serve_outgoing(&'static self) -> io::Result<[Task<()>; 3]> {
        let (tcp_listener, udp_socket, icmp_socket) = self.edge.listen()?;
        let tcp_task = self.serve_tcp(tcp_listener, move |caller| {
            let requested = sockopt::ip_original_dst(caller)?;
            let destination = self.outgoing_destination(requested, SocketType::STREAM)?;
            // Create a socket for the destination's IP family, without the option `IPV6_V6ONLY`.
            let socket = unbound(destination, SocketType::STREAM, false)?;
            Ok((socket, destination))
        })?;
        let udp_task = self.serve_udp(udp_socket, move |sender| {
            let requested = self.edge.destination_of_datagrams(sender)?;
            datagrams::connect(self.outgoing_destination(requested, SocketType::DGRAM)?)
        })?;
        let ping_task = self.executor.spawn(self.serve_pings(Rc::new(Async::new(icmp_socket)?)));
        Ok([tcp_task, udp_task, ping_task])
    }

    /// Translates the address that a container has `requested` into the destination on the
    /// machine's network. Fails if the container may not reach it.
    fn outgoing_destination(
        &self,
        requested: SocketAddrV4,
        kind: SocketType,
    ) -> io::Result<SocketAddr> {
        let is_udp = kind == SocketType::DGRAM;
        self.route(|routes| routes.outward(requested, is_udp, name_server))
    }

    /// Receives the containers' echo requests on `socket`, repeats each from the machine, and
    /// answers the container if the destination replies.
    async fn serve_pings(&'static self, socket: Rc<Async<UdpSocket>>) {
        let mut packet = vec![0; u16::MAX.into()];
        loop {
            yield_now().await;
            let Ok((length, sender)) = socket.recv_from(&mut packet).await else { continue };
            let Some(request) = EchoRequest::in_packet(&packet[..length]) else { continue };
            let socket = socket.clone();
            let answer = async move {
                let requested = self.edge.destination_of_ping(sender, &request)?;
                // The socket type only names the protocol: `RAW` stands for ICMP.
                let to = self.outgoing_destination(requested, SocketType::RAW)?;
                let reply = request.forward(to).await?;
                socket.send_to(&reply, sender).await
            };
            self.executor.spawn(answer).detach();
        }
    }

    fn route(&self, find: impl FnOnce(&Routes) -> Option<SocketAddr>) -> io::Result<SocketAddr> {
        Ok(self.routes.borrow().as_ref().and_then(find).ok_or(ErrorKind::PermissionDenied)?)
    }

    /// Spawns a task that accepts connections on `listener` and relays each one. For each
    /// connection, `target` returns a new socket and the address to connect it to.
    fn serve_tcp(
        &'static self,
        listener: TcpListener,
        target: impl Fn(&TcpStream) -> io::Result<(OwnedFd, SocketAddr)> + 'static,
    ) -> io::Result<Task<()>> {
        let listener = Async::new(listener)?;
        Ok(self.executor.spawn(async move {
            loop {
                let Ok((caller, _)) = listener.accept().await else {
                    Timer::after(ACCEPT_RETRY_DELAY).await;
                    continue;
                };
                let target = target(caller.get_ref());
                self.executor.spawn(connections::pass_on(caller, target)).detach();
                yield_now().await;
            }
        }))
    }

    /// Spawns a task that relays the datagrams arriving at `socket`. For each new sender, `connect`
    /// returns a socket that is connected to the destination.
    fn serve_udp(
        &'static self,
        socket: UdpSocket,
        connect: impl Fn(SocketAddr) -> io::Result<Async<UdpSocket>> + 'static,
    ) -> io::Result<Task<()>> {
        // Each sender takes a descriptor, so let one port use only a quarter of them.
        let open_files_max = syscall::limit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let socket = Rc::new(Async::new(socket)?);
        Ok(self.executor.spawn(datagrams::pass_on(
            socket,
            connect,
            open_files_max as usize / 4,
            &self.executor,
        )))
    }
}

/// Reads the file each time, because it changes when a laptop moves to another network.
fn name_server() -> IpAddr {
    let settings = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let first =
        settings.lines().find_map(|line| line.strip_prefix("nameserver")?.trim().parse().ok());
    first.unwrap_or(Ipv4Addr::LOCALHOST.into())
}
