//! Configures the *switch*, the network namespace that routes containers' packets. Its
//! configuration is derived from the daemon's newest table of services and addresses.
//!
//! The switch belongs to the *runner*, the process that starts tasks, so this module sends the
//! configuration there. The switch outlives the runner, so routing and DNS continue while the
//! runner restarts.

use super::{
    hand_over::TAKEOVER_GRACE_PERIOD,
    messages::LinksSettings,
    name_server,
    proxy::{entry, listeners::accept_one, routing},
    state::LinksState,
    switch::RUNNER_TIMEOUT,
    switch_order,
    transport::{carrier::resolve, tun::Tun},
};
use crate::lifecycle::runner;
use async_io::Timer;
use disco_model::{
    base::address_range::AddressRange,
    network::{switch::SwitchOrder, table::Ipv4Address},
    services::runner::{LinkAnswer, LinkRequest},
};
use disco_os::{descriptor, frame, syscall};
use futures_lite::{AsyncReadExt, AsyncWriteExt, FutureExt};
use ring::digest::{Digest, SHA256, digest};
use rustix::net::{self, sockopt};
use smol::{Async, Task};
use std::{
    fs::File,
    io::{self, ErrorKind},
    net::{SocketAddr, TcpListener},
    os::unix::net::UnixStream,
    rc::Rc,
    time::Duration,
};

/// The first and the longest pause before the runner is asked again. It doubles after each failure.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// How often the nodes' host names are resolved again. A node on a home connection may get a new
/// address each day.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(60);

struct Client {
    shared: Rc<LinksState>,
    /// The async tasks that serve the switch's DNS sockets, its proxy listener and its TUN device.
    serving: Vec<Task<()>>,
    /// During an upgrade, the async task that takes new connections away from the old process. See
    /// `divert_proxied`.
    diverting: Option<Task<()>>,
    /// The pause before the next attempt. `None` means to wait for the next change.
    retry_delay: Option<Duration>,
    /// `LinkTable::node_hosts`, and the async task that looks them up.
    hosts: Option<(Vec<String>, Task<()>)>,
}

/// Keeps the switch in sync with the table, and reconnects to the runner as needed. Never returns.
pub(super) async fn run(shared: Rc<LinksState>) {
    let switch = &shared.switch;
    let mut client = Client {
        shared: shared.clone(),
        // Will hold the background jobs that serve the switch's sockets.
        serving: Vec::new(),
        // Will hold the job that takes over new connections from the old process in an upgrade.
        diverting: None,
        retry_delay: None,
        // Will hold the other nodes' host names, and the job that resolves them.
        hosts: None,
    };

    loop {
        until_changed(&shared, client.retry_delay).await;
        // Assume that this attempt fails. A successful configuration resets the delay.
        client.increase_backoff();
        // The node has an address only if the table has a container network. In that case, connect
        // to the runner and send it configurations. An error means that the runner is unavailable.
        if let Some(node_address) = own_address(&shared)
            && let Err(error) = Box::pin(client.run_session(node_address)).await
        {
            log::debug!("the runner does not keep the switch: {error}");
        }

        // The table has no container network any more.
        if own_address(&shared).is_none() {
            client.release_switch();
        }

        // Route by the newest table even while the runner is unreachable.
        routing::apply_table(&shared, shared.settings());
        // The process's main loop keeps retrying while the table has a container network and
        // `is_settled` is false. An attempt settles the switch even if it has failed.
        switch.is_settled.set(own_address(&shared).is_some());
    }
}

fn own_address(shared: &LinksState) -> Option<Ipv4Address> {
    shared.settings().table.network.as_ref().map(|network| network.node_address)
}

async fn until_changed(shared: &LinksState, at_most: Option<Duration>) {
    let late = async {
        at_most.map_or_else(Timer::never, Timer::after).await;
    };
    shared.switch.until_changed().or(late).await;
}

/// Waits for the runner's `answer`. If that takes long, applies the newest table to packet routing
/// meanwhile, so that a hung runner does not block updates. Gives up if the table no longer has a
/// container network.
async fn await_runner<T>(
    shared: &Rc<LinksState>,
    answer: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let meanwhile = async {
        while own_address(shared).is_some() {
            Timer::after(RUNNER_TIMEOUT).await;
            routing::apply_table(shared, shared.settings());
        }
        Err(ErrorKind::TimedOut.into())
    };
    answer.or(meanwhile).await
}

impl Client {
    /// Doubles the pause before the next attempt.
    fn increase_backoff(&mut self) {
        self.retry_delay = Some(
            self.retry_delay.map_or(RETRY_DELAY_MIN, |pause| (pause * 2).min(RETRY_DELAY_MAX)),
        );
    }

    /// Stops serving the switch, and closes its descriptors.
    fn release_switch(&mut self) {
        let switch = &self.shared.switch;
        self.serving = Vec::new();
        self.retry_delay = None;
        self.diverting = None;
        switch.tun.take();
        switch.conntrack_count.take();
        switch.sockets.take();
        switch.refusal.take();
    }

    /// Stores the runner's reason for a refusal, and logs it if it is new.
    fn note_refusal(&self, reason: String) {
        if self.shared.switch.refusal.replace(Some(reason.clone())).as_ref() != Some(&reason) {
            log::error!("cannot set up the network of containers: {reason}");
        }
    }

    /// Asks the runner for the switch, the namespace that routes containers' packets, and then
    /// sends it each new configuration. Returns when the connection closes, or when this node's
    /// address in the container network is no longer `node_address`.
    async fn run_session(&mut self, node_address: Ipv4Address) -> io::Result<()> {
        let shared = self.shared.clone();
        let request =
            LinkRequest::Switch { own: node_address, host: shared.settings().host.clone() };
        match await_runner(&shared, runner::send(&shared.runner, request)).await? {
            (LinkAnswer::Switch { has_tun }, stream) => {
                await_runner(&shared, self.take_descriptors(&stream, has_tun)).await?;
                self.send_configurations(&stream, node_address).await?;
            }
            (LinkAnswer::Refused(reason), _) => self.note_refusal(reason),
            _ => self.release_switch(),
        }
        Ok(())
    }

    /// Receives the switch's descriptors from the runner, and starts serving DNS, the proxy and the
    /// TUN device on them.
    async fn take_descriptors(
        &mut self,
        stream: &Async<UnixStream>,
        has_tun: bool,
    ) -> io::Result<()> {
        let shared = &self.shared;
        // The runner sends them in this order: the two DNS sockets, the TCP proxy's listener, the
        // open `/proc` file that counts conntrack entries, and the TUN device.
        let next = || descriptor::receive(stream);
        let udp = Async::new(next().await?.into())?;
        let tcp = Async::new(next().await?.into())?;
        let proxy = Async::new(TcpListener::from(next().await?))?;
        let proxy_address = proxy.get_ref().local_addr()?;
        let conntrack_count = File::from(next().await?);
        let tun =
            if has_tun { Some(Rc::new(Async::new(Tun::new(next().await?.into()))?)) } else { None };

        self.serving = vec![
            shared.executor.spawn(name_server::serve_udp(shared.clone(), udp)),
            shared.executor.spawn(name_server::serve_tcp(shared.clone(), tcp)),
            shared.executor.spawn(accept_proxied(shared.clone(), proxy)),
        ];
        // `send_all` reads the containers' packets from the TUN device, and sends them to other
        // nodes.
        if let Some(tun) = &tun {
            self.serving
                .push(shared.executor.spawn(routing::send_all(shared.clone(), tun.clone())));
        }

        shared.switch.tun.replace(tun);
        shared.switch.conntrack_count.replace(Some(conntrack_count));
        // Discard the pool of spare sockets for outgoing connections. They may belong to an earlier
        // switch.
        shared.switch.sockets.take();

        // In an upgrade, the old process still accepts from the same proxy listener. Briefly open a
        // second listener on that port, which gets all new connections. `diverting` holds its job.
        if shared.hand_over.is_taking_over() && self.diverting.is_none() {
            match divert_proxied(shared, proxy_address).await {
                Ok(diverting) => self.diverting = Some(diverting),
                Err(error) => log::debug!("the predecessor still gets new connections: {error}"),
            }
        }
        Ok(())
    }

    /// Restarts the background job that resolves the nodes' host names, if the names have changed.
    fn resolve_in_background(&mut self, hosts: &[String]) {
        if self.hosts.as_ref().is_some_and(|(current_hosts, _)| current_hosts == hosts) {
            return;
        }
        let lookup = self.shared.executor.spawn(look_up_nodes(self.shared.clone(), hosts.to_vec()));
        self.hosts = Some((hosts.to_vec(), lookup));
    }

    /// Sends the runner the switch's configuration whenever it changes, and retries a refused
    /// configuration with backoff. Returns when this node's address in the container network is no
    /// longer `node_address`.
    async fn send_configurations(
        &mut self,
        mut stream: &Async<UnixStream>,
        node_address: Ipv4Address,
    ) -> io::Result<()> {
        let shared = self.shared.clone();

        // A configuration can be large, so remember only the hash of the one that the runner
        // accepted.
        let switch = &shared.switch;
        let mut applied_digest = None::<Digest>;

        while own_address(&shared) == Some(node_address) {
            let setting = shared.settings();

            // The firewall needs the nodes' IP addresses, so look up their host names.
            self.resolve_in_background(&setting.table.node_hosts);
            let configuration = encode_configuration(&shared, &setting)?;

            // Send the configuration unless the runner has already applied it.
            let desired_digest = digest(&SHA256, &configuration);
            let is_applied =
                applied_digest.is_some_and(|applied| applied.as_ref() == desired_digest.as_ref());
            if !is_applied {
                let answer = async {
                    stream.write_all(&configuration).await?;
                    frame::receive(&mut stream).await
                };
                // `await_runner` waits for the answer, and keeps packet routing up to date
                // meanwhile.
                if let LinkAnswer::Refused(reason) =
                    await_runner(&shared, answer).await?.ok_or(ErrorKind::UnexpectedEof)?
                {
                    applied_digest = None;
                    self.note_refusal(reason);
                    self.increase_backoff();
                } else {
                    // Success resets the backoff, and clears the recorded refusal.
                    applied_digest = Some(desired_digest);
                    self.retry_delay = Some(RETRY_DELAY_MIN);
                    switch.refusal.take();
                }
            }
            drop(configuration);

            // Even after a refusal, route packets between nodes by the new table. `is_settled`
            // tells the process's main loop that setting up the switch is no longer pending.
            routing::apply_table(&shared, setting);
            switch.is_settled.set(true);

            // Wait for the next change, or for the time to retry after a refusal.
            let changed = async {
                let pause = if applied_digest.is_none() { self.retry_delay } else { None };
                until_changed(&shared, pause).await;
                Ok(())
            };
            // The runner sends nothing unasked, so the read returns only when the connection
            // closes.
            changed.or(async { stream.read_exact(&mut [0]).await }).await?;
        }
        Ok(())
    }
}

/// Builds the switch's desired configuration, and encodes it as a message for the runner.
fn encode_configuration(shared: &LinksState, settings: &LinksSettings) -> io::Result<Vec<u8>> {
    let switch = &shared.switch;
    let published = shared.published.borrow();
    let bound_ports = published.iter().map(|(port, (address, _))| (port, *address));
    let is_unreachable = |node| switch.tunnel_failure(node).is_some();
    let configuration =
        switch_order::order(settings, switch.has_tun(), bound_ports, is_unreachable)
            .ok_or(ErrorKind::NotFound)?;
    frame::framed(&SwitchOrder { nodes: switch.node_addresses.borrow().clone(), ..configuration })
}

/// Resolves the nodes' host names regularly, and stores the addresses for the firewall. This runs
/// in the background, so that a slow name server cannot delay configuring the switch.
async fn look_up_nodes(shared: Rc<LinksState>, hosts: Vec<String>) {
    loop {
        let mut nodes = Vec::new();
        for host in &hosts {
            let unused_port = 0;
            let Ok(addresses) = resolve(host, unused_port).await else { continue };
            // `of` caps the prefix length, so `u8::MAX` gives a range of a single address.
            nodes.extend(addresses.iter().map(|address| AddressRange::of(address.ip(), u8::MAX)));
        }

        // Name servers change the order of their answers.
        nodes.sort_by_key(AddressRange::first);
        let has_changed = *shared.switch.node_addresses.borrow() != nodes;
        shared.switch.node_addresses.replace(nodes);
        if has_changed {
            shared.switch.request_update();
        }

        // Literal IP addresses never change.
        if hosts.iter().all(|host| host.parse::<std::net::IpAddr>().is_ok()) {
            return;
        }
        Timer::after(RESOLVE_INTERVAL).await;
    }
}

/// During an upgrade of `discod links`, makes this new process receive all new connections to the
/// TCP proxy at `address`, for a short time.
///
/// Normally the old and the new process accept from one shared listener, which the runner holds.
/// But older releases (up to commit 5608299a) reset a connection that arrives during their
/// shutdown. So this opens a second listener on the same port, which the old process lacks.
///
/// # Errors
/// The listener cannot be opened. Only root and the user who created the switch may use this port.
async fn divert_proxied(shared: &Rc<LinksState>, address: SocketAddr) -> io::Result<Task<()>> {
    // Ask the runner for a socket without `SO_MARK`, to match the shared listener. The flag
    // `for_visitors` is used only for that effect; it normally requests a socket for outside
    // clients.
    let for_visitors = true;
    let socket = shared.switch.socket(&shared.runner, for_visitors).await?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_socket_reuseport(&socket, true)?;
    net::bind(&socket, &address)?;
    net::listen(&socket, i32::MAX)?;
    // Make the kernel send every new connection to this listener, instead of balancing over both.
    syscall::prefer_second_listener(&socket)?;

    let accepting = accept_proxied(shared.clone(), Async::new(TcpListener::from(socket))?);
    // Close this listener again soon. It would die with this process, whereas the shared one stays
    // open and queues connections during a restart.
    let retired = async {
        Timer::after(TAKEOVER_GRACE_PERIOD).await;
    };
    Ok(shared.executor.spawn(accepting.or(retired)))
}

/// Accepts containers' connections to services that are reached through the TCP proxy instead of by
/// plain routing, for example because they sleep while idle and must be woken. The switch's NAT
/// rules redirect those connections to `listener`.
async fn accept_proxied(shared: Rc<LinksState>, listener: Async<TcpListener>) {
    loop {
        let caller = accept_one(&listener).await;
        // The source address identifies the calling task, and the destination before NAT identifies
        // the service that it wants.
        if let (Ok(SocketAddr::V4(from)), Ok(to)) =
            (caller.get_ref().peer_addr(), sockopt::ip_original_dst(&caller))
        {
            entry::serve_container_connection(
                &shared,
                caller,
                // Picks the calling task from the table.
                |task_address| task_address.address.ip() == *from.ip(),
                (*to.ip()).into(),
                to.port(),
            );
        }
    }
}
