//! The node's "switch": a network namespace in which the kernel routes, load-balances and filters
//! the packets of containers. It is connected to each container, to the machine, and to a TUN
//! device whose packets the process `discod links` carries to other nodes. That process also sends
//! the configuration. The switch keeps working while no Disco process runs. On a rootless node, the
//! `relay` process connects it to the machine. All methods of [`Switch`] block.
//!
//! `nsenter --net=/run/disco-switches/NAME nft list ruleset` shows the rules.

mod connections;
mod frame;
mod half_closed;
mod policy;
mod port_mappings;
mod rules;
mod sockets;
mod sysctl;
mod traffic;
mod trial;

pub(crate) use frame::remove;
pub(in crate::container) use trial::try_switch;

use self::{
    frame::{MTU_MIN_6, SwitchNamespace},
    half_closed::HalfClosedSockets,
    policy::Policy,
    port_mappings::PortForward,
};
use super::{
    tables::{AllowedSources, PortMapping},
    veth,
};
use crate::container::netlink::{
    namespace::{abort, inside, network_of},
    routes,
    socket::send_requests,
};
use disco_model::{
    base::address_range::AddressRange,
    network::{
        network_options::NetworkOptions,
        switch::{ConnectionCounts, ForwardedPort, SwitchOrder},
        table::{BLOCKS, Ipv4Address},
    },
    services::task::TaskNumber,
};
use disco_os::{own_address::is_own, syscall::ProcessHandle, user_namespace::is_rootless};
use rustix::net::SocketType;
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr},
    os::fd::OwnedFd,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

/// The interfaces: to the machine, to other nodes, and the beginnings of the names for containers.
/// `TASKS` covers `INTERNAL` too.
const UPLINK: &str = "eth0";
const NODES: &str = "nodes";
const TASKS: &str = "task";
const INTERNAL: &str = "task-in";
/// The proxy listens at the name server's address.
const PROXY_PORT: u16 = 1;

/// A container in the switch.
pub(in crate::container) struct ConnectedContainer {
    pub pid: u32,
    pub address: Ipv4Address,
    pub mappings: Vec<PortMapping>,
    /// The container has the option `ipv6`.
    pub wants_ipv6: bool,
}

#[derive(Clone)]
pub(crate) struct SharedSwitch {
    switch: Arc<Mutex<Switch>>,
    trouble: SwitchProblem,
    /// How many connections of `discod links` have the switch's descriptors, or will get them.
    users: Arc<AtomicUsize>,
}

/// What keeps the containers from the network. It has its own lock, because work on the switch can
/// take seconds.
type SwitchProblem = Arc<Mutex<Option<String>>>;

impl SharedSwitch {
    /// Creates the shared handle, adopting an earlier runner's switch if there is one. `folder` is
    /// the runner's folder.
    pub(crate) fn find(folder: PathBuf) -> SharedSwitch {
        let namespace = SwitchNamespace::find(&folder);
        let trouble = SwitchProblem::default();
        let switch = Switch {
            folder,
            is_inherited: namespace.is_some(),
            namespace,
            trouble: trouble.clone(),
            ..Switch::default()
        };
        SharedSwitch { switch: Arc::new(Mutex::new(switch)), trouble, users: Arc::default() }
    }

    pub(crate) fn trouble(&self) -> Option<String> {
        self.trouble.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Switch> {
        self.switch.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Does `work` on a helper thread.
    pub(crate) async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Switch) -> T + Send + 'static,
    ) -> T {
        let switch = self.clone();
        disco_os::helpers::unblock(move || work(&mut switch.lock())).await
    }

    /// Keeps `remove_if_unused` from removing the switch, until `remove_user` is called. Call this
    /// before `Switch::descriptors`.
    pub(crate) fn add_user(&self) {
        self.users.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn remove_user(&self) {
        self.users.fetch_sub(1, Ordering::SeqCst);
    }

    pub(crate) fn has_users(&self) -> bool {
        self.users.load(Ordering::SeqCst) > 0
    }

    /// Removes the switch, unless it has a user or a container. The count is read under the
    /// switch's lock: a user that came just before the removal would otherwise keep the descriptors
    /// of a switch that is gone, and serve neither DNS nor packets in the next one.
    pub(crate) async fn remove_if_unused(&self) {
        let shared = self.clone();
        self.with(move |switch| {
            if !shared.has_users() {
                switch.remove_if_empty();
            }
        })
        .await
    }
}

/// The runner's view of the switch: its namespace, its containers and its installed rules.
///
/// A service that returns after `disco down` gets its former addresses, if it is among the last 256
/// removed services and the addresses are still free. Connections to a lost node are reset once it
/// has also been unreachable for about 15 s. On a kernel without `CONFIG_INET_DIAG_DESTROY`, a
/// program notices the reset only when it writes.
///
/// The switch drops packets with a forged source address, and the receiving node checks again that
/// the caller may connect.
#[derive(Default)]
pub(crate) struct Switch {
    /// The runner's folder.
    folder: PathBuf,
    namespace: Option<SwitchNamespace>,
    /// An earlier runner has made the namespace, so its containers are connected.
    is_inherited: bool,
    containers: BTreeMap<TaskNumber, ConnectedContainer>,
    /// The addresses of ended containers. The kernel keeps such a network, with its route, until
    /// its last data is sent.
    exited_addresses: BTreeSet<Ipv4Address>,
    policy: Policy,
    requested_forwards: Vec<PortForward>,
    /// The forwards that the installed rules contain. `None`: they are unknown or outdated.
    installed_forwards: Option<Vec<PortForward>>,
    listeners: Vec<OwnedFd>,
    /// Each task's ports that only the node's own programs may use, as in the last `SwitchOrder`.
    closed_ports: BTreeMap<TaskNumber, Vec<u16>>,
    nodes: Vec<AddressRange>,
    /// The address at which other nodes reach this node now, if it is known and the machine has it.
    host: Option<IpAddr>,
    trouble: SwitchProblem,
}

impl Switch {
    pub(crate) fn exists(&self) -> bool {
        self.namespace.is_some()
    }

    pub(crate) fn has_tun(&self) -> bool {
        self.namespace.as_ref().is_some_and(SwitchNamespace::has_tun)
    }

    pub(super) fn has_ipv6(&self) -> bool {
        self.namespace.as_ref().is_some_and(SwitchNamespace::has_ipv6)
    }

    pub(crate) fn relay_process(&self) -> Option<ProcessHandle> {
        self.namespace.as_ref()?.relay.as_ref()?.process().ok()
    }

    /// Finds an unused address for a rootless container that has no address in the cluster's
    /// network. Creates the switch if necessary; `host` is the node's address on its machine.
    pub(in crate::container) fn spare_address(&mut self, host: IpAddr) -> io::Result<Ipv4Address> {
        let [first, second] = veth::range();
        let default_node_address = Ipv4Addr::new(first, second, 0, 0).into();
        let switch_address =
            self.get_or_create_namespace(default_node_address, host)?.uplink().address;
        let network_start = Ipv4Address::from(switch_address).range();
        let used_addresses = self.pids_by_address();
        // Search the end of the /16 network, after the address blocks that services can get.
        (BLOCKS.end..u16::MAX.into())
            .map(|offset| Ipv4Address(network_start.0 + offset))
            .find(|address| address.ip() != switch_address && !used_addresses.contains_key(address))
            .ok_or_else(|| ErrorKind::AddrNotAvailable.into())
    }

    /// Connects a new container to the switch, which is created if necessary, and opens the
    /// container's ports. `host` is the node's address on its machine. Returns advice for the user
    /// if the machine's firewall may get in the way, if the relay cannot open a port, or if the
    /// container cannot have IPv6.
    pub(in crate::container) fn plug_in(
        &mut self,
        task: TaskNumber,
        plug: ConnectedContainer,
        options: &NetworkOptions,
        host: IpAddr,
    ) -> io::Result<Option<String>> {
        self.get_or_create_namespace(plug.address.range(), host)?;
        // A container that cannot have IPv6 starts without it.
        let ipv6_error = if plug.wants_ipv6 { self.prepare_ipv6(options).err() } else { None };
        let gets_ipv6 = if plug.wants_ipv6 {
            ipv6_error.is_none()
        } else {
            options.mtu.is_none_or(|mtu| mtu >= MTU_MIN_6) && veth::has_only_ipv6_route()
        };
        let network = network_of(plug.pid)?;
        self.namespace()?.plug_in(&network, plug.pid, plug.address, options, gets_ipv6)?;
        self.exited_addresses.remove(&plug.address);
        self.containers.insert(task, plug);
        let advice = self.repair_rules()?;
        Ok(advice.or(ipv6_error.map(|error| format!("this one has no IPv6: {error}"))))
    }

    /// Makes the switch carry IPv6 for a container with these `options`, unless it does already.
    fn prepare_ipv6(&mut self, options: &NetworkOptions) -> io::Result<()> {
        if is_rootless() {
            return Err(io::Error::other("a node without root carries only IPv4"));
        }
        if options.mtu.is_some_and(|mtu| mtu < MTU_MIN_6) {
            return Err(io::Error::other(format!("`mtu` must be at least {MTU_MIN_6}")));
        }
        let forwards_ports = false;
        self.add_ipv6_to_uplink(forwards_ports)
    }

    /// Makes the switch carry IPv6 for the connections that containers make, and with
    /// `forwards_ports` also for the node's ports. Does nothing if it does so already.
    fn add_ipv6_to_uplink(&mut self, forwards_ports: bool) -> io::Result<()> {
        let has_outgoing_ipv6 = self.namespace()?.uplink().address_6.is_some();
        if self.has_ipv6() || (has_outgoing_ipv6 && !forwards_ports) {
            return Ok(());
        }
        // Install the current forwards again, now with the tables for IPv6.
        self.open_ports()?;
        let forwards = self.installed_forwards.as_deref().unwrap_or_default();
        let namespace = self.namespace.as_mut().ok_or(ErrorKind::NotConnected)?;
        namespace.add_ipv6(&self.folder, forwards_ports, |namespace| {
            port_mappings::open(namespace, forwards, Some(forwards), &self.nodes)
        })
    }

    /// Gives the running containers IPv6, because the node has come to depend on it. That opens no
    /// port, unless `forwards_ports`, which is for a node that others reach over IPv6.
    ///
    /// # Errors
    /// The last error, after all containers have been tried.
    pub(crate) fn add_ipv6_to_containers(&mut self, forwards_ports: bool) -> io::Result<()> {
        if !self.exists() {
            return Ok(());
        }
        self.add_ipv6_to_uplink(forwards_ports)?;
        let namespace = self.namespace()?;
        let mut result = Ok(());
        for container in self.containers.values() {
            result = namespace.add_ipv6_to_container(container.pid, container.address).and(result);
        }
        result
    }

    /// Stops carrying the containers' outgoing IPv6, unless a container has the option `ipv6`, or the
    /// node's ports use IPv6. Returns whether the switch now does without the machine's IPv6
    /// forwarding.
    pub(crate) fn remove_ipv6(&mut self) -> io::Result<bool> {
        if self.has_ipv6() || self.containers.values().any(|container| container.wants_ipv6) {
            return Ok(false);
        }
        if let Some(namespace) = &mut self.namespace {
            namespace.remove_outgoing_ipv6(&self.folder)?;
        }
        Ok(true)
    }

    /// Registers a container that an earlier runner has started. If that runner's switch has
    /// survived, the container is still connected; otherwise it is connected again. Call
    /// `repair_rules` after the last container, to open their ports.
    pub(in crate::container) fn adopt(
        &mut self,
        task: TaskNumber,
        plug: ConnectedContainer,
        options: &NetworkOptions,
        host: IpAddr,
    ) -> io::Result<()> {
        if !self.is_inherited {
            return self.plug_in(task, plug, options, host).map(drop);
        }
        self.containers.insert(task, plug);
        Ok(())
    }

    /// Closes the ports of an ended container. Its interface is left to the kernel, so that its
    /// last packets still arrive.
    pub(crate) fn unplug(&mut self, task: TaskNumber) -> io::Result<()> {
        let Some(plug) = self.containers.remove(&task) else { return Ok(()) };
        self.exited_addresses.insert(plug.address);
        self.open_ports()
    }

    /// Removes the switch, unless a container is in it.
    pub(crate) fn remove_if_empty(&mut self) {
        if self.containers.is_empty() {
            remove(&self.folder);
            *self = Switch {
                folder: self.folder.clone(),
                host: self.host,
                trouble: self.trouble.clone(),
                ..Switch::default()
            };
            self.record_problem(None);
        }
    }

    /// Brings the forwarded ports up to date, and restores the machine's rules for the switch,
    /// which a reload of the firewall may have deleted. Returns advice for the user if a problem
    /// remains. That advice, or the error, is also recorded for the node's status.
    pub(crate) fn repair_rules(&mut self) -> io::Result<Option<String>> {
        let result = self.open_ports().and_then(|()| self.restore_machine_rules());
        let problem = match &result {
            Ok(advice) => advice.clone(),
            Err(error) => Some(error.to_string()),
        };
        self.record_problem(problem);
        result
    }

    /// Restores the machine's rules for the switch, if the switch exists. Returns advice for the
    /// user if a problem remains.
    fn restore_machine_rules(&self) -> io::Result<Option<String>> {
        let Some(namespace) = &self.namespace else { return Ok(None) };
        let forwards = self.installed_forwards.as_deref().unwrap_or_default();
        port_mappings::restore_rules(namespace, forwards, &self.nodes)
    }

    /// Opens the ports whose address the machine has got, and closes those whose address it has
    /// lost. Moves the private ports to `host`, the address at which other nodes reach this node, if
    /// the machine has that address.
    pub(crate) fn follow_addresses(&mut self, host: Option<IpAddr>) -> io::Result<()> {
        self.host = host.filter(|host| is_own(*host));
        // After a failure, `repair_rules` tries again and records the problem for the status.
        self.open_ports().or_else(|_| self.repair_rules().map(drop))
    }

    fn record_problem(&self, trouble: Option<String>) {
        *self.trouble.lock().unwrap_or_else(PoisonError::into_inner) = trouble;
    }

    /// Returns the descriptors through which the unprivileged process `discod links` works in the
    /// switch: the sockets of the name server and the proxy, the file with the number of tracked
    /// connections, and a queue of the TUN device if there is one.
    ///
    /// Creates the switch if necessary, with `node_address` as the node's address in the cluster's
    /// network, and `host` as its address on the machine.
    pub(crate) fn descriptors(
        &mut self,
        node_address: Ipv4Address,
        host: IpAddr,
    ) -> io::Result<Vec<OwnedFd>> {
        self.get_or_create_namespace(node_address, host)?;
        self.repair_rules()?;
        if self.listeners.is_empty() {
            self.listeners = self.inside(sockets::open_listeners)?;
        }
        let tun_queue = if self.has_tun() { Some(self.namespace()?.open_tun()) } else { None };
        // Hand out duplicates. The originals stay open, so clients wait while `discod links`
        // restarts.
        self.listeners.iter().map(OwnedFd::try_clone).chain(tun_queue).collect()
    }

    /// Creates `count` unconnected TCP sockets in the switch, for connections to tasks. Sockets
    /// `for_visitors`, the clients from outside the cluster, can reach only public ports.
    pub(crate) fn sockets(&self, count: u8, for_visitors: bool) -> io::Result<Vec<OwnedFd>> {
        self.inside(|| (0..count).map(|_| sockets::to_tasks(for_visitors)).collect())
    }

    /// Creates an unconnected TCP or UDP socket in the network namespace of a task's container.
    pub(crate) fn socket_of_task(&self, task: TaskNumber, udp: bool) -> io::Result<OwnedFd> {
        let plug = self.containers.get(&task).ok_or(ErrorKind::NotFound)?;
        let kind = if udp { SocketType::DGRAM } else { SocketType::STREAM };
        inside(&network_of(plug.pid)?, || sockets::socket(kind))
    }

    pub(crate) fn traffic(&self) -> io::Result<Vec<ConnectionCounts>> {
        if self.exists() { self.inside(|| traffic::read(&self.policy)) } else { Ok(Vec::new()) }
    }

    /// Updates the switch's rules and forwarded ports to match `order`, in which `discod links`
    /// describes all services: their addresses, their tasks, and who may connect to whom.
    pub(crate) fn apply_config(&mut self, order: &SwitchOrder) -> io::Result<()> {
        let policy = Policy::new(order).map_err(io::Error::other)?;
        if policy != self.policy {
            self.install_policy(policy)?;
        }

        self.closed_ports.clone_from(&order.closed_ports);
        self.set_other_nodes(order);
        // On a rootless node, `discod links` itself listens on the cluster's public ports, so they
        // are not forwarded here.
        if !is_rootless() {
            self.requested_forwards = order
                .forwarded
                .iter()
                .filter_map(|port| Self::public_forward(order, port))
                .collect();
        }
        self.open_ports()
    }

    /// Stores the addresses of the cluster's other nodes. The port forwarding rules contain these
    /// addresses, so a change makes the next `open_ports` reinstall the rules.
    fn set_other_nodes(&mut self, order: &SwitchOrder) {
        if self.nodes != order.nodes {
            self.nodes = order.nodes.clone();
            self.installed_forwards = None;
        }
    }

    /// Replaces the switch's routing and filter rules with those for `policy`. Then closes the
    /// connections that the new rules forbid, or whose task is gone.
    fn install_policy(&mut self, policy: Policy) -> io::Result<()> {
        let node_address = policy.node_address;
        let namespace = self.namespace.as_mut().ok_or(ErrorKind::NotConnected)?;
        // The port forwarding rules contain the cluster's address range. If the range changes,
        // forget which ones are installed, so that they are rebuilt.
        if namespace.node_address().range() != node_address.range() {
            self.installed_forwards = None;
        }
        namespace.set_node_address(&self.folder, node_address)?;
        self.inside(|| rules::install(&policy))?;
        self.policy = policy;
        // The new rules are in force even if this fails, so only log the error.
        if let Err(error) = self.close_outdated_connections() {
            log::warn!("cannot close the connections of tasks that no longer exist: {error}");
        }
        Ok(())
    }

    /// Pairs a public `port` of this node with the addresses of the tasks that accept new
    /// connections for the port's service. Returns `None` if the configuration `order` does not
    /// list that service.
    fn public_forward(order: &SwitchOrder, port: &ForwardedPort) -> Option<PortForward> {
        let mapping = PortMapping {
            address: port.at.ip().into(),
            port: port.public.number,
            udp: port.public.udp,
            inside: port.port,
            callers: AllowedSources::Everybody,
        };
        let service = order.table.services.get(&port.target)?;
        let task_addresses = service.backends.clone();
        Some((mapping, task_addresses))
    }

    /// Extends the tracking of half-closed TCP connections that the kernel mistakes for closed,
    /// which happens when a FIN is retransmitted. The kernel would otherwise forget them after two
    /// minutes, and break the direction that is still open.
    pub(crate) fn keep_half_closed(&self) -> io::Result<()> {
        /// Each call renews this timeout. It is long enough to outlast a restart of Disco.
        const KEPT_SECONDS: u32 = 3600;
        if !self.exists() {
            return Ok(());
        }
        let running = self.pids_by_address();
        let mut half_closed = HalfClosedSockets::of(&self.namespace()?.network, &running);
        let open_socket = || self.inside(connections::open_netfilter_socket);
        connections::set_timeout(&open_socket, KEPT_SECONDS, |connection| {
            // `ends` has the client's and the server's socket, each as a pair of addresses.
            connection.seems_closed()
                && connection.ends.into_iter().any(|socket| half_closed.contains(socket))
        })
    }

    /// The process of each container, by its address.
    fn pids_by_address(&self) -> BTreeMap<Ipv4Address, u32> {
        self.containers.values().map(|plug| (plug.address, plug.pid)).collect()
    }

    /// Closes the connections that the current policy forbids, or whose task is gone.
    ///
    /// Deletes their conntrack entries, so that a client's next SYN or datagram can be sent to
    /// another task. Also aborts their TCP sockets in local containers, which would otherwise keep
    /// waiting for data.
    fn close_outdated_connections(&mut self) -> io::Result<()> {
        let running = self.pids_by_address();
        self.remove_stale_routes(&running)?;
        let runs_here = |address| running.contains_key(&address);

        // The local and remote addresses of the sockets that may still wait for data.
        let mut broken_sockets = BTreeSet::new();
        let mut half_closed = HalfClosedSockets::of(&self.namespace()?.network, &running);
        let open_socket = || self.inside(connections::open_netfilter_socket);
        connections::delete_entries(&open_socket, |connection| {
            let Some(addresses) = connection.ipv4_addresses() else { return false };
            if !self.policy.is_outdated(addresses, runs_here) {
                return false;
            }
            // Collect both sockets (`ends`) of a TCP connection if the server has answered, and at
            // most one side has closed it.
            if connection.may_have_waiting_reader() {
                broken_sockets.extend(connection.ends);
            } else if connection.seems_closed() {
                // Conntrack has seen two FINs, and considers the connection closed. But it may have
                // counted one side's FIN twice, after a retransmission. A socket is then still
                // half-closed, and waits. Collect only such sockets, because there are very many
                // connections that are really closed.
                for socket in connection.ends {
                    if half_closed.contains(socket) {
                        broken_sockets.insert(socket);
                    }
                }
            }
            true
        })?;
        self.abort_sockets(&broken_sockets, &running)
    }

    /// Removes the local routes to exited containers whose address now belongs to a task on another
    /// node. `running` maps the address of each running container to its pid.
    fn remove_stale_routes(&mut self, running: &BTreeMap<Ipv4Address, u32>) -> io::Result<()> {
        let remote_tasks = &self.policy.remote_tasks;
        let moved: Vec<Ipv4Address> = self
            .exited_addresses
            .iter()
            .filter(|address| remote_tasks.contains(address))
            .copied()
            .collect();
        self.exited_addresses.retain(|address| !moved.contains(address));
        self.inside(|| {
            for address in &moved {
                if !running.contains_key(address) {
                    // Ignore errors: usually the kernel has removed the route already.
                    let _ = send_requests(None, &[routes::delete_route(address.ip().into())]);
                }
            }
            Ok(())
        })
    }

    /// Aborts these TCP `sockets`, each given by its local and remote address, so that their
    /// programs get an error instead of waiting for ever. They may be in a container or in the
    /// switch itself. `running` maps the address of each running container to its pid.
    fn abort_sockets(
        &self,
        sockets: &BTreeSet<(std::net::SocketAddr, std::net::SocketAddr)>,
        running: &BTreeMap<Ipv4Address, u32>,
    ) -> io::Result<()> {
        if sockets.is_empty() {
            return Ok(());
        }
        let abort_in_namespace = || abort(|local, remote| sockets.contains(&(local, remote)));
        for (address, pid) in running {
            let is_affected = sockets.iter().any(|(local, _)| local.ip() == address.ip());
            if is_affected && let Ok(network) = network_of(*pid) {
                inside(&network, abort_in_namespace)?;
            }
        }
        self.inside(abort_in_namespace)
    }

    /// Lists the node's ports that must be forwarded, each with the addresses of its tasks. If a
    /// port is listed twice, its first entry wins.
    fn desired_forwards(&self) -> Vec<port_mappings::PortForward> {
        let mut forwards = Vec::new();
        // The containers are sorted by task number. Reverse that, so that the newest task wins.
        for (task, container) in self.containers.iter().rev() {
            for mapping in &container.mappings {
                // Who may connect to the port can have changed since the task started.
                let mut mapping = self.with_current_access(task, mapping);
                // So can the node's address, at which a private port is open.
                if mapping.callers != AllowedSources::Everybody
                    && let Some(host) = self.host
                {
                    mapping.address = host;
                }
                let task_addresses = vec![container.address];
                forwards.push((mapping, task_addresses));
            }
        }
        // Add the public ports that may lead to tasks on other nodes.
        forwards.extend(self.requested_forwards.iter().cloned());
        // Skip the ports that are bound to an IP address which this machine lacks at the moment.
        port_mappings::drop_missing_addresses(&mut forwards);
        // IPv6 that is only for outgoing connections opens no port. A relay listens on its own.
        if !self.has_ipv6() && !is_rootless() {
            forwards.retain(|(mapping, _)| mapping.address.is_ipv4());
        }
        forwards
    }

    /// Forwards the node's ports to the local containers and to tasks on other nodes. Changes the
    /// rules only if the list of forwarded ports differs from the installed one.
    fn open_ports(&mut self) -> io::Result<()> {
        let forwards = self.desired_forwards();

        // There is nothing to install until the switch's network namespace exists.
        let Some(namespace) = &self.namespace else { return Ok(()) };
        if self.installed_forwards.as_ref() != Some(&forwards) {
            // If the update fails, this field stays `None`, so the next call tries again.
            let previous = self.installed_forwards.take();
            port_mappings::open(namespace, &forwards, previous.as_deref(), &self.nodes)?;
            self.installed_forwards = Some(forwards);
        }
        // This also runs whenever the machine's addresses change. The ports are open in any case.
        if let Err(error) = namespace.route_outgoing_ipv6() {
            log::warn!("cannot route IPv6 from containers to this machine: {error}");
        }
        Ok(())
    }

    /// Returns a port `mapping` of `task` with its allowed callers brought up to date. The latest
    /// configuration may have closed or reopened the task's private ports since the task started.
    /// Public ports never change.
    fn with_current_access(&self, task: &TaskNumber, mapping: &PortMapping) -> PortMapping {
        let Some(closed_ports) = self.closed_ports.get(task) else { return *mapping };
        if mapping.callers == AllowedSources::Everybody {
            return *mapping;
        }
        let is_closed = closed_ports.contains(&mapping.inside);
        let callers = if is_closed { AllowedSources::Nobody } else { AllowedSources::Private };
        PortMapping { callers, ..*mapping }
    }

    /// Returns the switch's namespace, creating it if necessary. `node_address` applies only to a
    /// new switch, and only until its first order.
    fn get_or_create_namespace(
        &mut self,
        node_address: Ipv4Address,
        host: IpAddr,
    ) -> io::Result<&SwitchNamespace> {
        let namespace = self
            .namespace
            .take()
            .map_or_else(|| SwitchNamespace::make(&self.folder, node_address, host), Ok)?;
        Ok(self.namespace.insert(namespace))
    }

    fn inside<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        inside(&self.namespace()?.network, work)
    }

    fn namespace(&self) -> io::Result<&SwitchNamespace> {
        Ok(self.namespace.as_ref().ok_or(ErrorKind::NotConnected)?)
    }
}
