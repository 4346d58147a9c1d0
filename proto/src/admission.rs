//! Keeps track of one listening socket's connections, and closes some to make room for new ones.
//! The module `eviction` selects which.
//!
//! A connection passes through stages: it sends its TLS hello, does the handshake, and then belongs
//! to an unknown caller or to a *known* (authenticated) one. Each stage has a limited number of
//! slots.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Instant,
};

use smol::channel::{Receiver, Sender, bounded};

use crate::{
    eviction::{Capacity, ConnectionGroup, ConnectionStage, Table},
    limits::{FreeMemory, ServerLimits},
    source::SourceNetwork,
};

/// While memory is short, the number of slots at each stage except `ConnectionStage::Known` is
/// divided by this constant.
const LOW_MEMORY_DIVISOR: usize = 4;

pub(crate) struct Admission {
    limits: ServerLimits,
    /// Holds a channel sender for each connection. Dropping the sender tells the connection to
    /// close.
    table: Mutex<Table<Sender<()>>>,
}

impl Admission {
    pub(crate) fn new(limits: ServerLimits) -> Arc<Admission> {
        Arc::new(Admission { limits, table: Mutex::new(Table::new()) })
    }

    fn table(&self) -> MutexGuard<'_, Table<Sender<()>>> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how many connections the server currently allows at each stage, from the TLS hello
    /// to an authenticated caller, and whether memory is short. The limits shrink while it is.
    fn capacity(&self) -> (Capacity, bool) {
        let limits = &self.limits;
        // `free_memory` and `peers` wrap callbacks, which return the current state of the memory
        // and the number of other nodes.
        let is_memory_low = (limits.free_memory.0)() != FreeMemory::Enough;
        // While memory is short, the stages before authentication get only a quarter of their
        // slots.
        let divisor = if is_memory_low { LOW_MEMORY_DIVISOR } else { 1 };

        let known_slots = if is_memory_low {
            limits.connections_max_on_low_memory.min(limits.connections_max)
        } else {
            limits.connections_max
        };
        // Add slots for the other nodes. Each keeps one slot even while memory is short, because
        // the cluster would take a node for dead if its heartbeats could not get through.
        let other_nodes = (limits.peers.0)();
        let slots_per_node =
            if is_memory_low { 1 } else { disco_model::base::limits::CONNECTIONS_PER_NODE };
        let known_slots = known_slots + other_nodes * slots_per_node;

        let reduced = |slots: usize| slots.div_ceil(divisor);
        let capacity = Capacity {
            awaiting_client_hello: reduced(limits.awaiting_client_hello_max),
            handshakes: reduced(limits.handshakes_max),
            unknown_callers: reduced(limits.unknown_callers_max),
            known: known_slots,
        };
        (capacity, is_memory_low)
    }

    /// Admits a new connection, and returns its slot, or `None` if it must be refused. If all slots
    /// are taken, this may close other connections.
    ///
    /// `group` identifies the client, so that the choice of connections to close can take into
    /// account how many each client has. A Unix domain socket has no `source` network, and its
    /// group is the local user.
    pub(crate) fn accept(
        self: &Arc<Admission>,
        source: Option<SourceNetwork>,
        group: ConnectionGroup,
    ) -> Option<ConnectionSlot> {
        let (capacity, is_memory_low) = self.capacity();
        let mut table = self.table();

        // A TLS handshake costs memory. While memory is short, start one only if there is a free
        // slot for the caller afterwards.
        if is_memory_low && table.count(ConnectionStage::Known) >= capacity.known {
            return None;
        }

        // The table keeps the sender, and the connection closes when that is dropped.
        let (close_signal, closed) = bounded(1);

        // The table returns the senders of the connections that it evicts. Dropping them closes
        // those.
        let (id, _evicted) =
            table.accept(source, group, capacity, Instant::now(), close_signal).ok()?;
        Some(ConnectionSlot { id, closed, admission: Arc::clone(self) })
    }
}

/// One connection's slot. Dropping the value frees the slot.
pub(crate) struct ConnectionSlot {
    id: u64,
    closed: Receiver<()>,
    admission: Arc<Admission>,
}

impl fmt::Debug for ConnectionSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Place({})", self.id)
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.admission.table().remove(self.id);
    }
}

impl ConnectionSlot {
    /// Waits until this connection has to close to make room for another connection.
    pub(crate) async fn evicted(&self) {
        // Nothing is ever sent: the table closes the channel by dropping the sender.
        let _ = self.closed.recv().await;
    }

    /// Moves the connection to `stage`, which may evict other connections. The connection is
    /// counted under `caller` if that is given, and otherwise under its source. Returns `false` if
    /// there is no slot.
    fn advance(&self, stage: ConnectionStage, caller: Option<u64>) -> bool {
        let (capacity, _) = self.admission.capacity();
        let mut table = self.admission.table();
        let group = caller
            .map(ConnectionGroup::Caller)
            .or_else(|| table.source(self.id).map(ConnectionGroup::Source));
        group.is_some_and(|group| {
            table.advance(self.id, stage, group, capacity, Instant::now()).is_ok()
        })
    }

    /// Moves the connection to the handshake stage. Call this once the whole ClientHello has
    /// arrived. Returns `false` if there is no slot for the handshake.
    pub(crate) fn begin_handshake(&self) -> bool {
        self.advance(ConnectionStage::Handshake, None)
    }

    /// Moves the connection to the stage for known or unknown callers. Call this once the handshake
    /// is over. `caller` is the caller's id if the service knows the caller, and `None` otherwise.
    /// Returns `false` if there is no slot.
    pub(crate) fn begin_serving(&self, caller: Option<u64>) -> bool {
        self.advance(
            if caller.is_some() { ConnectionStage::Known } else { ConnectionStage::Unknown },
            caller,
        )
    }

    /// Returns a handle that lets a service report whether it knows the caller.
    pub(crate) fn caller_status(self: &Arc<ConnectionSlot>) -> CallerStatusHandle {
        CallerStatusHandle(Arc::downgrade(self))
    }

    pub(crate) fn requests_open(&self) -> u32 {
        self.admission.table().requests_open(self.id)
    }

    /// Counts a request as open until the returned value is dropped.
    pub(crate) fn request(self: &Arc<ConnectionSlot>) -> OpenRequest {
        self.admission.table().begin_request(self.id);
        OpenRequest(Arc::clone(self))
    }

    /// Waits until the connection has been idle (without an open request) for longer than its
    /// limit.
    pub(crate) async fn idle_too_long(&self) {
        let limits = &self.admission.limits;
        loop {
            let deadline = self.admission.table().idle_deadline(
                self.id,
                limits.first_request_timeout,
                limits.idle_timeout,
                Instant::now(),
            );
            match deadline {
                Some(deadline) if deadline > Instant::now() => async_io::Timer::at(deadline).await,
                _ => return,
            };
        }
    }
}

/// Lets a service report whether a caller still belongs to the cluster. The server cannot find that
/// out by itself, because TLS only checks the certificate. Every request carries a
/// `CallerStatusHandle` in its extensions.
#[derive(Clone, Debug)]
pub struct CallerStatusHandle(Weak<ConnectionSlot>);

impl CallerStatusHandle {
    /// Marks the caller as known (authenticated) or unknown, which moves its connection to the
    /// slots for that kind of caller. Unknown callers cannot evict a known caller's connection.
    /// Does nothing if the connection has closed.
    pub fn set(&self, known: bool) {
        let Some(slot) = self.0.upgrade() else { return };
        match known {
            // If the connection gets no slot among the known callers, it stays among the unknown
            // callers.
            true if !slot.admission.table().is_known(slot.id) => {
                _ = slot.advance(ConnectionStage::Known, None);
            }
            true => {}
            false => slot.admission.table().mark_unknown(slot.id),
        }
    }
}

/// An open request. A request counts as open until its whole reply (which may be a stream) has been
/// sent, or until the caller is gone.
pub(crate) struct OpenRequest(Arc<ConnectionSlot>);

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.0.admission.table().end_request(self.0.id, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::CheckFreeMemory;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[test]
    fn while_memory_is_short_few_connections_are_accepted_and_known_callers_stay_connected() {
        let short = Arc::new(AtomicBool::new(false));
        let asked = Arc::clone(&short);
        let room = CheckFreeMemory(Arc::new(move || {
            if asked.load(Ordering::Relaxed) { FreeMemory::Short } else { FreeMemory::Enough }
        }));
        let limits = ServerLimits {
            connections_max: 8,
            connections_max_on_low_memory: 2,
            free_memory: room,
            ..ServerLimits::default()
        };
        let admission = Admission::new(limits);
        let source = SourceNetwork::of([10, 0, 0, 1].into());
        let accept = || admission.accept(Some(source), ConnectionGroup::Source(source));
        let connect_known = |caller| {
            let place = accept().expect("there is room");
            assert!(place.begin_handshake() && place.begin_serving(Some(caller)));
            place
        };
        let places: Vec<_> = (0..3).map(connect_known).collect();
        short.store(true, Ordering::Relaxed);
        assert!(accept().is_none() && places.iter().all(|place| !place.closed.is_closed()));
        drop(places);
        let places: Vec<_> = (0..2).map(connect_known).collect();
        assert!(accept().is_none());
        short.store(false, Ordering::Relaxed);
        assert!(accept().is_some() && places.len() == 2);
    }

    #[test]
    fn each_peer_adds_places() {
        for (memory, peers, expected) in [
            (FreeMemory::Enough, 0, 64),
            (FreeMemory::Enough, 249, 562),
            (FreeMemory::Short, 249, 265),
        ] {
            let free_memory = CheckFreeMemory(Arc::new(move || memory));
            let peers = crate::CountPeers(Arc::new(move || peers));
            let admission =
                Admission::new(ServerLimits { free_memory, peers, ..ServerLimits::default() });
            let places: Vec<_> = (0..1000)
                .map_while(|caller| admission.accept(None, ConnectionGroup::Caller(caller)))
                .collect();
            assert_eq!(places.len(), expected);
        }
    }

    #[test]
    fn an_evicted_connection_is_notified() {
        let admission = Admission::new(ServerLimits {
            awaiting_client_hello_max: 1,
            ..ServerLimits::default()
        });
        let source = SourceNetwork::of([10, 0, 0, 1].into());
        let first = admission
            .accept(Some(source), ConnectionGroup::Source(source))
            .expect("there is a free place");
        let second = admission
            .accept(Some(source), ConnectionGroup::Source(source))
            .expect("the second connection replaces the first one");
        smol::block_on(first.evicted());
        assert!(!first.begin_handshake() && second.begin_handshake());
    }
}
