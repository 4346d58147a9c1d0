//! The state that all connections of `discod ingress` share. That process is the HTTP reverse proxy
//! for visitors, the clients outside the cluster.

use super::{
    capacity::{CapacityPermit, IngressCapacity, ResourceCost},
    logins::Logins,
    requests::RequestLog,
    table::LiveTable,
    tasks::UpstreamPool,
    tls,
    wire::{
        buffer,
        events::{now_ms, poll_with_timeout},
    },
};
use crate::share;
use disco_model::network::ingress::VisitorLoad;
use rustls::ServerConfig;
use smol::{Async, LocalExecutor};
use std::{
    cell::{Cell, RefCell},
    io,
    net::IpAddr,
    os::unix::net::UnixStream,
    rc::Rc,
    sync::Arc,
    task::{Poll, Waker},
};

pub(super) struct IngressState {
    pub routing_table: Arc<LiveTable>,
    pub tls: Arc<ServerConfig>,
    pub upstreams: UpstreamPool,
    pub logins: Logins,
    pub requests: RequestLog,
    pub executor: LocalExecutor<'static>,
    pub connections: Cell<u64>,
    /// The port for HTTPS. 0: none is open yet.
    pub https_port: Cell<u16>,
    /// Whether a successor process has taken over the listening sockets.
    pub is_retired: Cell<bool>,
    /// The socket through which the connections of devices go to the daemon.
    pub device_channel: RefCell<Option<Rc<Async<UnixStream>>>>,
    capacity: IngressCapacity,
    /// Wakes `until_visitor`.
    visitor_waker: Cell<Option<Waker>>,
}

impl IngressState {
    /// Creates the state, with limits that follow from the node's memory and file descriptors.
    ///
    /// # Errors
    /// The system's random number generator has failed.
    pub(super) fn new() -> io::Result<IngressState> {
        let table = Arc::<LiveTable>::default();
        let node_memory_bytes = share::memory_bytes() as usize;
        let max_open_files = share::open_files_limit() as usize;
        let capacity = IngressCapacity::new(node_memory_bytes, max_open_files);
        // `extra_bytes` is the memory that is set aside for large I/O buffers. Once the process has
        // used it up, connections read only small pieces at a time.
        buffer::set_allowance(capacity.extra_bytes());
        let upstreams = UpstreamPool::default();
        let logins = Logins::default();
        let requests = RequestLog::default();
        let executor = LocalExecutor::default();
        Ok(IngressState {
            tls: tls::for_visitors(table.clone())?,
            routing_table: table,
            upstreams,
            logins,
            requests,
            executor,
            connections: Cell::new(0),
            https_port: Cell::new(0),
            // Set when a newer process has taken over the listening sockets in an upgrade.
            is_retired: Cell::new(false),
            device_channel: RefCell::default(),
            capacity,
            // Wakes the code that waits for the next visitor.
            visitor_waker: Cell::new(None),
        })
    }

    /// Returns the capacity accounts, after updating them with the buffers' current memory use.
    pub(super) fn capacity(&self) -> &IngressCapacity {
        self.capacity.excess_bytes.set(buffer::excess_bytes());
        &self.capacity
    }

    /// Reserves capacity for a connection from this address. If a limit is reached, records the
    /// refusal and returns `None`.
    pub(super) fn reserve_capacity(
        &self,
        cost: ResourceCost,
        from: IpAddr,
    ) -> Option<CapacityPermit> {
        if let Some(watcher) = self.visitor_waker.take() {
            watcher.wake();
        }
        self.capacity()
            .reserve_connection(cost, self.routing_table.current().address_to_limit(from))
            .inspect_err(|limit| self.capacity.note_refusal(limit, now_ms()))
            .ok()
    }

    /// Waits up to `ms` for a visitor to connect, and returns whether one did.
    pub(super) async fn until_visitor(&self, ms: u64) -> bool {
        let mut is_watching = false;
        let arrival = poll_with_timeout(ms, |cx| {
            // `reserve_capacity` takes the waker out when a visitor arrives. So an empty slot means
            // a visitor, except in the first poll.
            let was_woken = self.visitor_waker.replace(Some(cx.waker().clone())).is_none();
            let is_first_poll = !is_watching;
            is_watching = true;
            if was_woken && !is_first_poll { Poll::Ready(()) } else { Poll::Pending }
        });
        arrival.await.is_some()
    }

    pub(super) fn load(&self) -> VisitorLoad {
        let load = self.capacity().load(self.connections.get());
        VisitorLoad { failing_sites: self.requests.failing_sites(), ..load }
    }
}
