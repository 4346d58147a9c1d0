//! The state that all connections of the proxy process `discod links` share. A single thread serves
//! all connections.
//!
//! The state includes the table, which is the configuration that the daemon sends, and a pool of
//! idle carriers, which are reusable TLS connections to other nodes.

use super::{
    connection_slots::ConnectionSlots,
    dns::{answers::DnsResponder, resolver::Resolver},
    hand_over::ProcessHandOver,
    messages::LinksSettings,
    sleepers::SleepableTasks,
    statistics::ProxyStatistics,
    switch::Switch,
    transport::{buffers::Buffers, carrier::Carrier, keys::Keys},
};
use async_channel::Sender;
use disco_model::{
    base::ids::NodeId,
    network::link::{PortInUse, PublishedPort},
};
use smol::{LocalExecutor, Task};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
    rc::Rc,
    time::{Duration, Instant},
};

/// An idle carrier (a TLS connection to another node) stays open for reuse. These constants limit
/// the number of idle carriers per node, and their idle time.
const IDLE_CARRIERS_PER_NODE_MAX: usize = 8;
pub(super) const CARRIER_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A node that accepts no incoming connections opens carriers to this node instead: it "offers"
/// them. `OFFER_TIMEOUT` is how long to wait for such a carrier, and `POLL_INTERVAL` is the polling
/// interval.
const OFFER_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The longest total wait for an offered carrier, if offers keep arriving but other connections
/// take them first.
const OFFER_WAIT_MAX: Duration = Duration::from_secs(60);
/// For this long after a connection to a node has failed, that node's tasks are tried last.
const AVOID_DURATION: Duration = Duration::from_secs(5);
/// How much later than this node another node may learn about a new task. The delay arises because
/// a worker asks the leader for updates only once per second.
pub(super) const TABLE_PROPAGATION_DELAY: Duration = Duration::from_secs(2);

/// An idle carrier, and the time at which it became idle.
type IdleCarrier = (Rc<Carrier>, Instant);

pub(super) struct LinksState {
    pub setting: RefCell<Rc<LinksSettings>>,
    /// The runner's socket.
    pub runner: PathBuf,
    changed: Sender<()>,
    pub buffers: RefCell<Buffers>,
    pub keys: Keys,
    pub hand_over: ProcessHandOver,
    pub executor: LocalExecutor<'static>,
    pub statistics: RefCell<ProxyStatistics>,
    /// The public ports that are open, each with its address and the async task that holds its
    /// socket.
    pub published: RefCell<BTreeMap<PublishedPort, (IpAddr, Task<()>)>>,
    /// The same for `LinkTable::published_6`.
    pub published_ipv6: RefCell<BTreeMap<PublishedPort, (IpAddr, Task<()>)>>,
    pub ports_in_use: RefCell<Vec<PortInUse>>,
    pub connection_slots: ConnectionSlots,
    pub switch: Switch,
    pub sleepers: Rc<SleepableTasks>,
    /// Why each public port could not be opened, and since when.
    pub port_failures: RefCell<BTreeMap<String, Instant>>,
    /// Wakes `limits::serve`.
    pub limits_notifier: RefCell<Option<Sender<()>>>,
    pub dns_responder: RefCell<DnsResponder>,
    pub resolver: Resolver,
    /// Which task of a service the next connection tries first. See `entry::rotate_round_robin`.
    pub round_robin_counter: Cell<usize>,
    idle_carriers: RefCell<BTreeMap<NodeId, Vec<IdleCarrier>>>,
    /// The carrier that each device has offered. It does not expire, because a new one would cost
    /// the device a handshake each minute.
    device_offers: RefCell<BTreeMap<NodeId, Rc<Carrier>>>,
    deprioritized_nodes: RefCell<BTreeMap<NodeId, Instant>>,
    /// The time of the latest offer from each node that offers carriers.
    last_offers: RefCell<BTreeMap<NodeId, Instant>>,
}

impl LinksState {
    /// Creates the state. `setting` is the initial configuration, `folder` has the node's TLS keys,
    /// and `runner` is the socket of the process that starts tasks. `changed` is notified whenever
    /// the listeners may have to change.
    pub(super) fn new(
        setting: LinksSettings,
        folder: &Path,
        runner: PathBuf,
        changed: Sender<()>,
    ) -> LinksState {
        let setting = Rc::new(setting);
        LinksState {
            setting: RefCell::new(setting.clone()),
            runner,
            changed,
            buffers: RefCell::default(),
            keys: Keys::new(folder),
            // The listening sockets that are passed between processes in an upgrade.
            hand_over: ProcessHandOver::default(),
            executor: LocalExecutor::new(),
            statistics: RefCell::default(),
            // The public ports that are open.
            published: RefCell::default(),
            published_ipv6: RefCell::default(),
            ports_in_use: RefCell::default(),
            connection_slots: ConnectionSlots::of_this_machine(),
            // The network namespace that routes the containers' packets.
            switch: Switch::new(setting),
            // The local tasks that are stopped while idle.
            sleepers: SleepableTasks::new(),
            port_failures: RefCell::default(),
            // Wakes the job that tells the daemon which connection limits are reached.
            limits_notifier: RefCell::default(),
            dns_responder: RefCell::default(),
            resolver: Resolver::default(),
            round_robin_counter: Cell::new(0),
            idle_carriers: RefCell::default(),
            device_offers: RefCell::default(),
            deprioritized_nodes: RefCell::default(),
            // A node behind NAT cannot be dialed, so it opens ("offers") carriers to this node in
            // advance. This is the time of each such node's latest offer.
            last_offers: RefCell::default(),
        }
    }

    /// Wakes the loop that updates the listeners from the table.
    pub(super) fn request_listener_update(&self) {
        // If the channel is full, a wake-up is already pending, and it covers this change too.
        let _ = self.changed.try_send(());
    }

    /// Installs a new configuration from the daemon, whose main part is `setting.table`. Then wakes
    /// the two background jobs that update the listening sockets and the container network.
    pub(super) fn apply_settings(&self, setting: LinksSettings) {
        if setting.table.is_empty() {
            // An empty table means that this process is no longer needed or is being replaced. Drop
            // the idle carriers, which closes them, so that the nodes that opened them connect to
            // the new process.
            self.idle_carriers.take();
            self.device_offers.take();
            // Dropping this sender ends the job that reports connection limits to the daemon.
            self.limits_notifier.take();
        }

        if setting.table.is_device {
            self.keys.is_device.set(true);
        }

        // Update the tracking of the tasks that are stopped while idle (scale to zero).
        self.sleepers.handle_table(&setting.table.sleepable_tasks);
        *self.setting.borrow_mut() = Rc::new(setting);
        // Close removed public ports now, instead of leaving that to the loop that updates the
        // listeners. That loop may be waiting for the runner (the process that starts tasks), while
        // the runner is waiting for one of these ports.
        self.close_unwanted_ports();
        self.request_listener_update();
        // Reconfigure the switch, the network namespace that routes the containers' packets.
        self.switch.request_update();
    }

    fn close_unwanted_ports(&self) {
        let table = &self.settings().table;
        let desired = BTreeSet::from_iter(table.all_published());
        self.published.borrow_mut().retain(|port, _| desired.contains(port));
        let desired = BTreeSet::from_iter(&table.published_6);
        self.published_ipv6.borrow_mut().retain(|port, _| desired.contains(port));
    }

    /// Wakes `limits::serve`, so that it rechecks the limits.
    pub(super) fn request_limits_check(&self) {
        // If the channel is full, a wake-up is already pending.
        let _ = self.limits_notifier.borrow().as_ref().map(|look| look.try_send(()));
    }

    pub(super) fn settings(&self) -> Rc<LinksSettings> {
        self.setting.borrow().clone()
    }

    /// Takes an unused carrier to the node, if there is one.
    pub(crate) fn take_idle_carrier(&self, node: NodeId) -> Option<Rc<Carrier>> {
        self.take_pooled_carrier(node).or_else(|| {
            let offered = self.device_offers.borrow_mut().remove(&node)?;
            // The device's next offer follows at once, so further callers should wait for it.
            self.last_offers.borrow_mut().insert(node, Instant::now());
            Some(offered)
        })
    }

    fn take_pooled_carrier(&self, node: NodeId) -> Option<Rc<Carrier>> {
        let mut idle = self.idle_carriers.borrow_mut();
        let (carrier, since) = idle.get_mut(&node)?.pop()?;
        // Do not use an older carrier: the other node closes it shortly after
        // `CARRIER_IDLE_TIMEOUT`.
        (since.elapsed() < CARRIER_IDLE_TIMEOUT).then_some(carrier)
    }

    /// Takes an idle carrier (a reusable TLS connection) to `node`. A node that cannot be dialed
    /// opens carriers to this node instead, which is called offering. If `node` does that and none
    /// is idle, waits a limited time for its next offer.
    pub(super) async fn take_idle_or_offered_carrier(&self, node: NodeId) -> Option<Rc<Carrier>> {
        let started = Instant::now();
        loop {
            let idle = self.take_idle_carrier(node);
            if idle.is_some() || !self.receives_offers_from(node) {
                return idle;
            }
            // Offers arrive one at a time, and other connections may take them. Keep waiting as
            // long as offers keep arriving.
            let last_offer =
                self.last_offers.borrow().get(&node).map_or(started, |at| started.max(*at));
            let have_offers_stopped = last_offer.elapsed() >= OFFER_TIMEOUT;
            if have_offers_stopped || started.elapsed() >= OFFER_WAIT_MAX {
                return None;
            }
            async_io::Timer::after(POLL_INTERVAL).await;
        }
    }

    /// Stores an idle carrier for reuse.
    pub(super) fn store_idle_carrier(&self, node: NodeId, carrier: Rc<Carrier>) {
        let mut idle = self.idle_carriers.borrow_mut();
        let carriers = idle.entry(node).or_default();
        carriers.retain(|(_, since)| since.elapsed() < CARRIER_IDLE_TIMEOUT);
        if carriers.len() == IDLE_CARRIERS_PER_NODE_MAX {
            // Close the oldest carrier.
            carriers.remove(0);
        }
        carriers.push((carrier, Instant::now()));
    }

    /// Stores a carrier that another node has offered.
    pub(crate) fn store_offered_carrier(&self, carrier: Carrier) {
        let mut offered = self.last_offers.borrow_mut();
        offered.retain(|_, since| since.elapsed() < CARRIER_IDLE_TIMEOUT);
        offered.insert(carrier.node, Instant::now());
        if carrier.is_from_device() {
            self.device_offers.borrow_mut().insert(carrier.node, Rc::new(carrier));
        } else {
            self.store_idle_carrier(carrier.node, Rc::new(carrier));
        }
    }

    /// Whether `node` has recently offered a carrier. If so, this node does not need to open a
    /// carrier to `node`.
    pub(crate) fn receives_offers_from(&self, node: NodeId) -> bool {
        self.device_offers.borrow().contains_key(&node)
            || self
                .last_offers
                .borrow()
                .get(&node)
                .is_some_and(|since| since.elapsed() < CARRIER_IDLE_TIMEOUT)
    }

    /// Closes carriers that have been unused for too long, and forgets the offers of devices that
    /// are gone.
    pub(crate) fn close_expired_carriers(&self) {
        self.device_offers.borrow_mut().retain(|_, carrier| carrier.is_open());
        self.idle_carriers.borrow_mut().retain(|_, carriers| {
            carriers.retain(|(_, since)| since.elapsed() < CARRIER_IDLE_TIMEOUT);
            !carriers.is_empty()
        });
    }

    /// Closes the unused carriers to a node that does not answer. Otherwise a new connection would
    /// try each of these carriers, and wait for a timeout every time.
    pub(crate) fn close_idle_carriers_to(&self, node: NodeId) {
        self.idle_carriers.borrow_mut().remove(&node);
        self.device_offers.borrow_mut().remove(&node);
    }

    /// Makes new connections try the tasks of `node` last, for the time `AVOID_DURATION`.
    pub(super) fn deprioritize_node(&self, node: NodeId) {
        let mut deprioritized_nodes = self.deprioritized_nodes.borrow_mut();
        deprioritized_nodes.retain(|_, since| since.elapsed() < AVOID_DURATION);
        deprioritized_nodes.insert(node, Instant::now());
    }

    pub(crate) fn is_deprioritized(&self, node: NodeId) -> bool {
        self.deprioritized_nodes
            .borrow()
            .get(&node)
            .is_some_and(|since| since.elapsed() < AVOID_DURATION)
    }
}
