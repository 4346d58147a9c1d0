//! The proxy's view of the switch, which is the network namespace in which the kernel routes
//! containers' packets. The runner (the process that starts tasks) owns the switch, and passes
//! sockets in it to the proxy. The module `switch_client` keeps this view up to date.

use super::{
    messages::LinksSettings,
    transport::{
        carrier::with_timeout,
        lanes::{LaneError, Lanes},
        packets::AddressOwners,
        tun::Tun,
    },
};
use crate::lifecycle::runner;
use async_channel::{Receiver, Sender};
use disco_model::{
    base::{address_range::AddressRange, ids::NodeId},
    network::switch::ConnectionCounts,
    services::runner::{LinkAnswer, LinkRequest},
    services::task::TaskNumber,
};
use disco_os::descriptor;
use smol::{Async, lock::Mutex};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fs::File,
    io::{self, ErrorKind},
    os::fd::OwnedFd,
    path::Path,
    rc::Rc,
    time::{Duration, Instant},
};

/// How many sockets to ask for at once. Each request costs the runner a thread.
const SOCKET_BATCH_SIZE: u8 = 32;
/// A runner that has not answered for this long counts as away.
pub(super) const RUNNER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Switch {
    /// The configuration by which packets are routed now. It lags behind the newest one only while
    /// the runner is being asked to apply that, and catches up even if the runner refuses or does
    /// not answer.
    pub applied: RefCell<Rc<LinksSettings>>,
    pub address_owners: RefCell<AddressOwners>,
    /// Whether an attempt to have the runner configure the switch has finished, even with an error.
    pub is_settled: Cell<bool>,
    /// Why the runner has refused to create the switch, or to apply its newest configuration.
    pub refusal: RefCell<Option<String>>,
    pub tun: RefCell<Option<Rc<Async<Tun>>>>,
    /// The switch's `nf_conntrack_count`. `None`: there is no switch.
    pub conntrack_count: RefCell<Option<File>>,
    pub lanes: RefCell<BTreeMap<NodeId, Lanes>>,
    pub held_packets: RefCell<Vec<HeldPacket>>,
    /// The IP addresses that the nodes' host names resolve to, for the switch's firewall.
    pub node_addresses: RefCell<Vec<AddressRange>>,
    /// The buffer that all lanes share. It is allocated on demand, and freed every few seconds.
    pub buffer: RefCell<Vec<u8>>,
    /// Two pools of unconnected sockets in the switch: the first for connections from services, the
    /// second for clients outside the cluster.
    pub sockets: RefCell<[Vec<OwnedFd>; 2]>,
    socket_request_lock: Mutex<()>,
    changes: (Sender<()>, Receiver<()>),
}

/// A packet that the current table cannot route, but the next table might.
pub(super) struct HeldPacket {
    /// The node that sent the packet. `None` for an outgoing packet, which has its length in front.
    pub sender: Option<NodeId>,
    pub bytes: Vec<u8>,
    pub since: Instant,
}

impl Switch {
    /// Creates the view of a switch that is not set up yet: it has no sockets, no TUN device and no
    /// tunnels. `setting` is the proxy's initial configuration.
    pub(super) fn new(setting: Rc<LinksSettings>) -> Switch {
        Switch {
            // The configuration by which packets are currently routed.
            applied: RefCell::new(setting),
            address_owners: RefCell::default(),
            // Becomes true after the first attempt to have the runner configure the switch.
            is_settled: Cell::new(false),
            // The runner's error message, if it rejects a configuration.
            refusal: RefCell::default(),
            tun: RefCell::default(),
            conntrack_count: RefCell::default(),
            // The tunnels that carry packets to other nodes.
            lanes: RefCell::default(),
            // Packets without a route, which wait for the next configuration.
            held_packets: RefCell::default(),
            node_addresses: RefCell::default(),
            buffer: RefCell::default(),
            sockets: RefCell::default(),
            socket_request_lock: Mutex::new(()),
            changes: async_channel::bounded(1),
        }
    }

    pub(super) fn applied(&self) -> Rc<LinksSettings> {
        self.applied.borrow().clone()
    }

    pub(super) fn has_tun(&self) -> bool {
        self.tun.borrow().is_some()
    }

    pub(super) fn tunnel_failure(&self, node: NodeId) -> Option<LaneError> {
        self.lanes.borrow().get(&node)?.failure.clone()
    }

    /// Wakes `switch_client`, because the switch may need a new configuration.
    pub(super) fn request_update(&self) {
        // If the channel is full, a wake-up is already pending.
        let _ = self.changes.0.try_send(());
    }

    pub(super) async fn until_changed(&self) {
        // `self` also holds the sender, so the channel stays open.
        let _ = self.changes.1.recv().await;
    }

    /// Asks the runner for the counts of the connections that the kernel has routed between
    /// containers. Returns an empty list if this node has no switch (the namespace that routes
    /// them), or if the runner does not answer in time.
    pub(super) async fn traffic(&self, runner: &Path) -> Vec<ConnectionCounts> {
        // This handle to the switch's conntrack counter exists only while there is a switch.
        if self.conntrack_count.borrow().is_none() {
            return Vec::new();
        }
        match with_timeout(RUNNER_TIMEOUT, runner::ask(runner, LinkRequest::Traffic)).await {
            Ok((LinkAnswer::Traffic(traffic), _)) => traffic,
            unexpected => {
                log::warn!(
                    "link statistics are incomplete: cannot get the connection counts from the \
                     runner: {unexpected:?}"
                );
                Vec::new()
            }
        }
    }

    /// A socket in the network of a task. See `LinkRequest::SocketOfTask`.
    ///
    /// # Errors
    /// The task has exited, or the runner does not answer.
    pub(super) async fn socket_of_task(
        &self,
        runner: &Path,
        task: TaskNumber,
        udp: bool,
    ) -> io::Result<OwnedFd> {
        // One request at a time, so that a burst does not occupy all threads of the runner.
        let _lock = self.socket_request_lock.lock().await;
        let (_, socket) = runner::ask(runner, LinkRequest::SocketOfTask { task, udp }).await?;
        socket.ok_or_else(|| ErrorKind::InvalidData.into())
    }

    /// Returns an unconnected TCP socket in the switch. The runner creates such sockets in batches,
    /// which are pooled here. A socket `for_visitors` serves clients outside the cluster, and can
    /// reach only public ports.
    ///
    /// # Errors
    /// The pool is empty, and the runner does not answer.
    pub(super) async fn socket(&self, runner: &Path, for_visitors: bool) -> io::Result<OwnedFd> {
        let _lock = self.socket_request_lock.lock().await;
        // Each of the two kinds of socket has its own pool.
        let pool = usize::from(for_visitors);
        // The runner answers with a count, and then sends that many sockets on `stream`.
        if self.sockets.borrow()[pool].is_empty()
            && let (LinkAnswer::Count(count), _, stream) = runner::ask_and_keep_connection(
                runner,
                LinkRequest::Sockets { count: SOCKET_BATCH_SIZE, for_visitors },
            )
            .await?
        {
            for _ in 0..count {
                let socket = descriptor::receive(&stream).await?;
                self.sockets.borrow_mut()[pool].push(socket);
            }
        }
        self.sockets.borrow_mut()[pool].pop().ok_or_else(|| ErrorKind::InvalidData.into())
    }
}
