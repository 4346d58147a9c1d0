//! Admission control for the HTTP reverse proxy: decides whether the node has capacity for another
//! connection or request from a visitor (a client outside the cluster).
//!
//! Each costs memory and file descriptors. A permit reserves them until it is dropped, and charges
//! them to up to three accounts: the whole node's, the service's, and the client address's.

use crate::share::is_within_share;
use disco_model::network::ingress::{VisitorLimit, VisitorLoad};
use proto::SourceNetwork;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    net::IpAddr,
    rc::Rc,
};

/// An amount of memory and a number of file descriptors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ResourceCost {
    pub bytes: usize,
    pub files: usize,
}

impl ResourceCost {
    pub(super) const CONNECTION: ResourceCost = ResourceCost { bytes: 13 << 10, files: 1 };
    /// A request, including its connection to a task and the smallest buffer for each direction.
    pub(super) const REQUEST: ResourceCost = ResourceCost { bytes: 12 << 10, files: 1 };
    /// What HTTP/2 adds to a connection.
    pub(super) const HTTP2: ResourceCost = ResourceCost::from_bytes(20 << 10);
    /// The initial flow-control window of HTTP/2, or a head of the largest size.
    pub(super) const WINDOW: ResourceCost = ResourceCost::from_bytes(64 << 10);
    /// What TLS or HTTP/2 add to a connection to a task.
    pub(super) const TASK_PROTOCOL: ResourceCost = ResourceCost::from_bytes(96 << 10);

    pub(super) const fn from_bytes(bytes: usize) -> ResourceCost {
        ResourceCost { bytes, files: 0 }
    }

    pub(super) fn plus(self, other: ResourceCost) -> ResourceCost {
        ResourceCost { bytes: self.bytes + other.bytes, files: self.files + other.files }
    }

    fn minus(self, other: ResourceCost) -> ResourceCost {
        ResourceCost {
            bytes: self.bytes.saturating_sub(other.bytes),
            files: self.files.saturating_sub(other.files),
        }
    }

    /// Returns whether the comparison `holds` for the bytes and also for the files.
    fn both_resources_satisfy(
        self,
        other: ResourceCost,
        holds: impl Fn(usize, usize) -> bool,
    ) -> bool {
        holds(self.bytes, other.bytes) && holds(self.files, other.files)
    }
}

/// A large buffer that speeds up a request. If there is no memory for the buffer, the request is
/// served without it.
#[derive(Clone, Copy)]
pub(super) enum OptionalBuffer {
    Gzip,
    /// A large HTTP/2 window for uploads. It allows more than 20 MB/s at a round trip of 50 ms.
    WideWindow,
}

impl OptionalBuffer {
    pub(super) const fn bytes(self) -> usize {
        match self {
            OptionalBuffer::Gzip => 384 << 10,
            OptionalBuffer::WideWindow => 3 << 20,
        }
    }
}

/// How long a limit is reported after it has refused a visitor.
const REPORT_DURATION_MS: u64 = 60_000;
const REPORTED_MAX: usize = 8;
/// An address may send another request only while the free capacity is this many times what it
/// already uses. So a lone address may use about a quarter of the node's capacity.
const REQUEST_FREE_TO_USED_RATIO: usize = 3;
/// File descriptors reserved for the daemon's connections, and for the sockets over which `discod
/// links` hands out connections.
const RESERVED_FILES: usize = 64;

/// The resources that the node, one service or one address currently uses.
type UsageCounter = Rc<Cell<ResourceCost>>;

/// Tracks the memory and file descriptors that visitors use, and enforces the limits.
///
/// The limits for memory (of the machine or the node's cgroup) and open files are read at startup.
/// An IPv6 address counts with its /64. Trusted proxies and the node itself have no limit per
/// address. A refusal fires the event `ingress.full`.
///
/// - At a limit, new requests get status 503 with the reason, while requests in progress continue.
///   If connections keep piling up, new connections are closed without a response. `disco status`
///   reports the limit for a minute, and it appears in an event and the metrics.
/// - At three quarters of its capacity, the ingress closes keep-alive connections that have been
///   idle for 5 s since their last response.
/// - A slow client applies backpressure to the task, and uses one buffer of at most 64 KiB. HTTP/2
///   adds another buffer per connection. The buffers shrink as more data is queued, down to 4 KiB
///   once they hold a sixteenth of the memory. From half of that on, only uploads of up to 3 KiB
///   are held back to find their length.
/// - Compression (384 KiB per response) and large HTTP/2 upload windows (3 MiB per connection) may
///   each use another sixteenth. Beyond that, responses are sent uncompressed, and uploads get a
///   window of 64 KiB.
///
/// With HTTP/2, the unsent end of a response counts towards the node's limit, but not towards the
/// limit of a service or address. Incomplete headers and the overhead of tiny frames (up to 4 MiB
/// per connection) are not counted.
///
/// Two kinds of request also pass through the proxy of `discod links`, which has its own limit:
/// requests to a service that can scale to zero, and requests to a non-container task on another
/// node.
#[derive(Default)]
pub(super) struct IngressCapacity {
    max: ResourceCost,
    total_usage: UsageCounter,
    /// One account for each kind of [`OptionalBuffer`].
    optional_buffer_usage: [UsageCounter; 2],
    services: RefCell<BTreeMap<String, UsageCounter>>,
    addresses: RefCell<BTreeMap<SourceNetwork, UsageCounter>>,
    /// How far the I/O buffers exceed their separate budget (`extra_bytes`). The excess counts
    /// towards the node's limit.
    pub excess_bytes: Cell<usize>,
    /// The number of refusals for each kind of `VisitorLimit`.
    refused: Cell<[u64; 4]>,
    /// The limits that were hit recently, each with the time of its last refusal.
    reached: RefCell<BTreeMap<VisitorLimit, u64>>,
}

/// A reservation of resources. Dropping the permit releases them.
pub(super) struct CapacityPermit {
    reserved: ResourceCost,
    /// The accounts that are charged: the node's, the service's and the address's.
    accounts: [Option<UsageCounter>; 3],
}

impl IngressCapacity {
    /// Creates the limits for a node with this much memory and this many file descriptors. Visitors
    /// may use half of the memory. The tasks and the kernel's buffers need the rest.
    pub(super) fn new(memory_bytes: usize, files: usize) -> IngressCapacity {
        IngressCapacity {
            max: ResourceCost {
                bytes: memory_bytes / 2,
                files: files.saturating_sub(RESERVED_FILES),
            },
            ..IngressCapacity::default()
        }
    }

    /// Returns the memory budget for the large I/O buffers of all connections, which comes on top
    /// of what permits reserve. Each kind of [`OptionalBuffer`] also has a budget of this size.
    pub(super) fn extra_bytes(&self) -> usize {
        self.max.bytes / 8
    }

    /// Reserves resources for a connection. Without an `address`, no per-address limit applies.
    ///
    /// The limits for connections are looser than those for requests, so that a visitor can still
    /// be told why a request is refused.
    ///
    /// # Errors
    /// Returns the limit that was reached.
    pub(super) fn reserve_connection(
        &self,
        cost: ResourceCost,
        address: Option<IpAddr>,
    ) -> Result<CapacityPermit, VisitorLimit> {
        let free = self.require_free(cost)?;
        // Admit the address only while the free capacity is at least twice what it already uses.
        // For example, a lone address is refused once it holds more than a third of the node's
        // capacity.
        let free_to_used_ratio = 2;
        let address_account = self.check_address_limit(address, free, free_to_used_ratio)?;
        // The service is not known until the first request arrives.
        let service_account = None;
        Ok(CapacityPermit::new(
            cost,
            [Some(self.total_usage.clone()), service_account, address_account],
        ))
    }

    /// Reserves memory and file descriptors for a request. Checks three limits: those of the node,
    /// of the service, and of the client's address.
    ///
    /// # Errors
    /// Returns the limit that was reached.
    pub(super) fn reserve_request(
        &self,
        cost: ResourceCost,
        service: &str,
        address: Option<IpAddr>,
    ) -> Result<CapacityPermit, VisitorLimit> {
        // Only the node's limit looks at `cost`. The other two compare what the service or the
        // address already uses with what is still free, so that neither can take everything. An
        // address is refused unless the free capacity is `REQUEST_FREE_TO_USED_RATIO` times its
        // usage.
        let free = self.check_node_limit(cost)?;
        let service_account = self.check_service_limit(service, free)?;
        let address_account =
            self.check_address_limit(address, free, REQUEST_FREE_TO_USED_RATIO)?;
        Ok(CapacityPermit::new(
            cost,
            [Some(self.total_usage.clone()), Some(service_account), address_account],
        ))
    }

    /// Checks that the node can afford a request of this `cost`, and returns its free capacity.
    ///
    /// Requests must leave 1/128 of the capacity free, so that new connections can still be
    /// accepted and told why they are refused.
    fn check_node_limit(&self, cost: ResourceCost) -> Result<ResourceCost, VisitorLimit> {
        let headroom = ResourceCost { bytes: self.max.bytes / 128, files: self.max.files / 128 };
        self.require_free(cost.plus(headroom))
    }

    /// Checks that `service` may take more resources, and returns the account that tracks its
    /// usage. A service may use seven eighths of what the other services leave free.
    fn check_service_limit(
        &self,
        service: &str,
        free: ResourceCost,
    ) -> Result<UsageCounter, VisitorLimit> {
        let mut services = self.services.borrow_mut();
        // Look the service up first, to allocate its name only once.
        let account = match services.get(service) {
            Some(account) => account.clone(),
            None => services.entry(service.to_owned()).or_default().clone(),
        };
        // `is_within_share` tests `used < 7 * free`, which is the same as using less than seven
        // eighths of `used + free`. It must hold for both memory and file descriptors.
        if account.get().both_resources_satisfy(free, is_within_share) {
            Ok(account)
        } else {
            Err(VisitorLimit::Share(service.to_owned()))
        }
    }

    /// Reserves memory for an optional buffer. Returns `None` if the budget for its kind is used
    /// up.
    pub(super) fn reserve_optional_buffer(
        &self,
        comfort: OptionalBuffer,
    ) -> Option<CapacityPermit> {
        let account = &self.optional_buffer_usage[comfort as usize];
        let cost = ResourceCost::from_bytes(comfort.bytes());
        (account.get().bytes + cost.bytes <= self.extra_bytes())
            .then(|| CapacityPermit::new(cost, [Some(account.clone()), None, None]))
    }

    fn taken(&self) -> ResourceCost {
        self.total_usage.get().plus(ResourceCost::from_bytes(self.excess_bytes.get()))
    }

    /// Returns the free resources, or the limit that is reached if they are less than `needed`.
    fn require_free(&self, needed: ResourceCost) -> Result<ResourceCost, VisitorLimit> {
        match self.max.minus(self.taken()) {
            free if free.bytes < needed.bytes => Err(VisitorLimit::Memory),
            free if free.files < needed.files => Err(VisitorLimit::Files),
            free => Ok(free),
        }
    }

    /// Checks that the client at `address` may take more resources, so that one client cannot
    /// exhaust the node. Returns the account that tracks its usage, or `None` without an address.
    ///
    /// The `free` capacity must be at least `factor` times the client's current usage. For example,
    /// with a factor of 3, a client that holds 10 MB is refused unless 30 MB are free.
    fn check_address_limit(
        &self,
        address: Option<IpAddr>,
        free: ResourceCost,
        factor: usize,
    ) -> Result<Option<UsageCounter>, VisitorLimit> {
        let Some(address) = address else { return Ok(None) };
        let account =
            self.addresses.borrow_mut().entry(SourceNetwork::of(address)).or_default().clone();
        let leaves_enough_free = |used: usize, free: usize| used * factor <= free;
        if account.get().both_resources_satisfy(free, leaves_enough_free) {
            Ok(Some(account))
        } else {
            Err(VisitorLimit::Address(address.to_string()))
        }
    }

    /// Returns whether more than three quarters of the capacity are in use, so that idle
    /// connections should close early. This point comes before a single service has used up its
    /// share.
    pub(super) fn is_nearly_full(&self) -> bool {
        !self.taken().both_resources_satisfy(self.max, |taken, max| taken <= max / 4 * 3)
    }

    /// Counts a refusal, and remembers the limit for the next load report.
    pub(super) fn note_refusal(&self, limit: &VisitorLimit, now_ms: u64) {
        let mut refused = self.refused.get();
        let mut reached = self.reached.borrow_mut();
        // There is one counter for each kind of limit. `Share` is the limit of a single service.
        let counter_index = match limit {
            VisitorLimit::Memory => 0,
            VisitorLimit::Files => 1,
            VisitorLimit::Share(_) => 2,
            VisitorLimit::Address(_) => 3,
        };
        refused[counter_index] += 1;
        self.refused.set(refused);

        reached.insert(limit.clone(), now_ms);
        // Keep the report short. The map is sorted like the match above, so the limits of single
        // addresses are dropped first.
        if reached.len() > REPORTED_MAX {
            reached.pop_last();
        }
    }

    /// Forgets unused accounts and old refusals.
    pub(super) fn remove_stale_entries(&self, now_ms: u64) {
        self.services.borrow_mut().retain(|_, account| Rc::strong_count(account) > 1);
        self.addresses.borrow_mut().retain(|_, account| Rc::strong_count(account) > 1);
        self.reached.borrow_mut().retain(|_, at_ms| now_ms < *at_ms + REPORT_DURATION_MS);
    }

    /// Returns the load report for the daemon.
    pub(super) fn load(&self, connections: u64) -> VisitorLoad {
        let reached = self.reached.borrow().keys().cloned().collect();
        VisitorLoad {
            connections,
            bytes: self.taken().bytes as u64,
            bytes_max: self.max.bytes as u64,
            refused: self.refused.get(),
            reached,
            ..VisitorLoad::default()
        }
    }
}

impl CapacityPermit {
    fn new(cost: ResourceCost, accounts: [Option<UsageCounter>; 3]) -> CapacityPermit {
        let mut permit = CapacityPermit { reserved: ResourceCost::default(), accounts };
        permit.increase(cost);
        permit
    }

    /// Adds to the reservation, without checking any limit.
    pub(super) fn increase(&mut self, more: ResourceCost) {
        self.reserved = self.reserved.plus(more);
        self.accounts.iter().flatten().for_each(|account| account.set(account.get().plus(more)));
    }

    /// Charges this permit, which belongs to a connection, to the service that the permit `request`
    /// is charged to. A connection's service is unknown until its first request, so later calls
    /// have no effect.
    pub(super) fn charge_to_service_of(&mut self, request: &CapacityPermit) {
        if let (None, Some(service)) = (&self.accounts[1], &request.accounts[1]) {
            service.set(service.get().plus(self.reserved));
            self.accounts[1] = Some(service.clone());
        }
    }
}

impl Drop for CapacityPermit {
    fn drop(&mut self) {
        self.accounts
            .iter()
            .flatten()
            .for_each(|account| account.set(account.get().minus(self.reserved)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What the kernel leaves of 1 GiB.
    const SMALL_MACHINE: usize = 900 << 20;

    fn websocket(
        room: &IngressCapacity,
        service: &str,
        address: Option<IpAddr>,
    ) -> Result<[CapacityPermit; 2], VisitorLimit> {
        let mut connection = room.reserve_connection(ResourceCost::CONNECTION, address)?;
        let request = room.reserve_request(
            ResourceCost::REQUEST.plus(ResourceCost::from_bytes(2048)),
            service,
            address,
        )?;
        connection.charge_to_service_of(&request);
        Ok([connection, request])
    }

    #[test]
    fn a_small_machine_holds_ten_thousand_connections_without_closing_any() {
        let room = IngressCapacity::new(SMALL_MACHINE, 1 << 19);
        let websockets: Result<Vec<_>, _> =
            (0..10_000).map(|_| websocket(&room, "web", None)).collect();
        assert!(websockets.is_ok() && !room.is_nearly_full());
        drop(websockets);
        let browsers: Result<Vec<_>, _> = (0..10_000)
            .map(|_| {
                room.reserve_connection(ResourceCost::CONNECTION.plus(ResourceCost::HTTP2), None)
            })
            .collect();
        assert!(browsers.is_ok() && !room.is_nearly_full());
    }

    #[test]
    fn neither_an_address_nor_a_service_takes_all_room() {
        for (room, last) in [
            (IngressCapacity::new(SMALL_MACHINE, 1 << 19), VisitorLimit::Memory),
            (IngressCapacity::new(SMALL_MACHINE, 4096), VisitorLimit::Files),
        ] {
            let mut held = Vec::new();
            let mut fill = |service, address: Option<IpAddr>| {
                held.push(websocket(&room, service, address).expect("there is room for another"));
                held.extend(std::iter::from_fn(|| websocket(&room, service, address).ok()));
                assert!(
                    room.reserve_connection(ResourceCost::CONNECTION, address).is_ok(),
                    "a visitor must get far enough to be told"
                );
                websocket(&room, service, address).err()
            };
            assert_eq!(
                fill("web", Some([203, 0, 113, 7].into())),
                Some(VisitorLimit::Address("203.0.113.7".into()))
            );
            assert_eq!(fill("web", None), Some(VisitorLimit::Share("web".into())));
            fill("shop", None);
            held.extend(std::iter::from_fn(|| websocket(&room, "blog", None).ok()));
            assert_eq!(websocket(&room, "wiki", None).err(), Some(last.clone()));
            room.note_refusal(&last, 0);
            assert_eq!(room.load(0).reached, [last]);
            drop(held);
            room.remove_stale_entries(REPORT_DURATION_MS);
            assert_eq!(
                (room.taken(), room.load(0).reached, room.services.borrow().len()),
                (ResourceCost::default(), vec![], 0)
            );
        }
    }
}
