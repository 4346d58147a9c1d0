//! Decides which connections of a port are closed (evicted) when there are too many. Does no I/O.
//!
//! A connection passes through *stages*, from its first byte to `Known`, where the client is
//! authenticated. Each stage has limited slots. Connections are counted in *groups*: by client once
//! that is known, and by source network before. The largest group loses first, so that a flood
//! cannot push out the others.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use crate::source::SourceNetwork;

/// A connection is protected from eviction for this long after its handshake begins. If the caller
/// is unknown, the protection starts again when the handshake ends.
const NEW_FOR: Duration = Duration::from_secs(1);
/// The connection of a known caller, such as a node or an administrator, counts as idle after this
/// long without an open request. It then loses its protection from eviction.
const IDLE: Duration = Duration::from_secs(5);
/// The maximum number of remembered sources. A source network is remembered when a known caller
/// connects from it, and its connections are then evicted later than others.
const REMEMBERED_SOURCES_MAX: usize = disco_model::base::limits::NODES_MAX + 32;
/// Subtracted from the load (the number of connections) of a remembered source, so that its
/// connections are evicted later than others. This lets nodes reconnect even if unknown callers
/// from many different sources fill the port.
const REMEMBERED_SOURCE_CREDIT: i32 = 4;

/// The stages of a connection, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConnectionStage {
    /// The server is waiting for the whole ClientHello.
    AwaitingClientHello,
    /// The whole ClientHello has arrived, but the TLS handshake is not finished.
    Handshake,
    /// The server answers requests from a caller that the service does not know.
    Unknown,
    /// The server answers requests from an authenticated caller, such as a node or an
    /// administrator.
    Known,
}

/// The client to which a connection is attributed. When a stage is full, the group with the most
/// connections in that stage loses one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConnectionGroup {
    /// All callers from one source, except the callers that the service has identified.
    Source(SourceNetwork),
    /// One identified caller. The number is the id that the service gave it.
    Caller(u64),
}

/// The maximum number of connections at each stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Capacity {
    pub awaiting_client_hello: usize,
    pub handshakes: usize,
    pub unknown_callers: usize,
    pub known: usize,
}

impl Capacity {
    fn of(&self, stage: ConnectionStage) -> usize {
        match stage {
            ConnectionStage::AwaitingClientHello => self.awaiting_client_hello,
            ConnectionStage::Handshake => self.handshakes,
            ConnectionStage::Unknown => self.unknown_callers,
            ConnectionStage::Known => self.known,
        }
    }
}

/// All connections. For each connection, the table stores a `T` that `admission` uses to close it.
pub(crate) struct Table<T> {
    next: u64,
    open: BTreeMap<u64, Connection<T>>,
    /// Sources from which known callers have connected, oldest first.
    remembered_sources: VecDeque<SourceNetwork>,
}

struct Connection<T> {
    stage: ConnectionStage,
    group: ConnectionGroup,
    source: Option<SourceNetwork>,
    /// When the connection reached its stage. `mark_unknown` does not change this.
    since: Instant,
    has_sent_request: bool,
    requests_open: u32,
    /// When the server accepted the connection, or when the connection's last request ended.
    idle_since: Instant,
    close_signal: T,
}

/// How well a connection is protected from eviction, weakest first. The rules compare the *load* of
/// two groups, which is a group's number of connections at the stage, less any
/// `REMEMBERED_SOURCE_CREDIT`. The group with the highest load loses a connection first, and within
/// that group, unprotected connections go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Protection {
    /// A new connection may evict this connection if both belong to the same group, or if the load
    /// of the newcomer's group is lower.
    None,
    /// The connection is not authenticated, and reached its stage less than `NEW_FOR` ago. A new
    /// connection may evict it only if both belong to the same group, or if the load of the
    /// newcomer's group is lower by at least 2.
    New,
    /// A known caller is using the connection. A new connection may evict it only if the load of
    /// the newcomer's group is lower by at least 2.
    Busy,
}

/// There is no slot for this connection: either it is not allowed to evict any other connection, or
/// it has been evicted itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Full;

impl<T> Connection<T> {
    /// Returns whether this connection may be closed to make room for one of the group `newcomer`.
    /// `excess_load` is the load of this connection's group minus that of the newcomer's group.
    fn may_be_evicted_by(&self, newcomer: ConnectionGroup, excess_load: i32, now: Instant) -> bool {
        let protection = self.protection(now);
        // A group may replace its own connections, except those that a known caller is using.
        if self.group == newcomer {
            return protection != Protection::Busy;
        }
        // Another group loses a connection only if it has more, and a protected one only if it has
        // at least two more.
        let required_excess = if protection == Protection::None { 1 } else { 2 };
        excess_load >= required_excess
    }
    fn protection(&self, now: Instant) -> Protection {
        let is_idle = self.requests_open == 0 && now.duration_since(self.idle_since) >= IDLE;
        match self.stage {
            ConnectionStage::Known if !is_idle => Protection::Busy,
            ConnectionStage::Handshake | ConnectionStage::Unknown
                if now.duration_since(self.since) < NEW_FOR =>
            {
                Protection::New
            }
            _ => Protection::None,
        }
    }
}

impl<T> Table<T> {
    pub(crate) fn new() -> Table<T> {
        Table { next: 0, open: BTreeMap::new(), remembered_sources: VecDeque::new() }
    }

    /// Adds a new connection, counted under `group`, and evicts others if its stage is full.
    /// `source` is the client's IP network, or `None` for a Unix socket, which needs no TLS
    /// handshake.
    ///
    /// Returns the connection's id, and the `close_signal` of each evicted connection. Use these
    /// signals to actually close those connections.
    ///
    /// # Errors
    /// The stage is full, and no connection may be evicted.
    pub(crate) fn accept(
        &mut self,
        source: Option<SourceNetwork>,
        group: ConnectionGroup,
        capacity: Capacity,
        now: Instant,
        close_signal: T,
    ) -> Result<(u64, Vec<T>), Full> {
        let stage = if source.is_some() {
            ConnectionStage::AwaitingClientHello
        } else {
            ConnectionStage::Known
        };
        let evicted = self.make_room(stage, group, capacity, now)?;

        let id = self.next;
        self.next += 1;
        let connection = Connection {
            stage,
            group,
            source,
            since: now,
            has_sent_request: false,
            requests_open: 0,
            idle_since: now,
            close_signal,
        };
        self.open.insert(id, connection);
        Ok((id, evicted))
    }

    /// Moves the connection `id` to `stage`, where it is counted under `group`. Returns the close
    /// signals of the connections that were evicted to make space for it.
    ///
    /// # Errors
    /// The stage is full and no connection may be evicted, or this connection has itself been
    /// evicted.
    pub(crate) fn advance(
        &mut self,
        id: u64,
        stage: ConnectionStage,
        group: ConnectionGroup,
        capacity: Capacity,
        now: Instant,
    ) -> Result<Vec<T>, Full> {
        if self.open.get(&id).ok_or(Full)?.stage == stage {
            return Ok(Vec::new());
        }

        let evicted = self.make_room(stage, group, capacity, now)?;
        let connection = self.open.get_mut(&id).ok_or(Full)?;
        (connection.stage, connection.group, connection.since) = (stage, group, now);

        // Remember the networks that known callers connect from, up to a limit. Connections from
        // those are evicted later than others, so that these callers can reconnect during a flood.
        if let (ConnectionStage::Known, Some(source)) = (stage, connection.source) {
            self.remembered_sources.retain(|remembered| *remembered != source);
            self.remembered_sources.push_back(source);
            if self.remembered_sources.len() > REMEMBERED_SOURCES_MAX {
                self.remembered_sources.pop_front();
            }
        }

        Ok(evicted)
    }

    /// Moves a known connection back to the stage for unknown callers. Call this when the service
    /// no longer knows the caller. The connection stays open, so that the service can tell the
    /// caller why. But from now on, other unknown callers can evict it.
    pub(crate) fn mark_unknown(&mut self, id: u64) {
        if let Some(connection) = self.open.get_mut(&id)
            && let (ConnectionStage::Known, Some(source)) = (connection.stage, connection.source)
        {
            (connection.stage, connection.group) =
                (ConnectionStage::Unknown, ConnectionGroup::Source(source));
            self.remembered_sources.retain(|known| *known != source);
        }
    }

    pub(crate) fn remove(&mut self, id: u64) {
        self.open.remove(&id);
    }

    pub(crate) fn count(&self, stage: ConnectionStage) -> usize {
        self.open.values().filter(|connection| connection.stage == stage).count()
    }

    pub(crate) fn is_known(&self, id: u64) -> bool {
        self.open.get(&id).is_some_and(|connection| connection.stage == ConnectionStage::Known)
    }

    pub(crate) fn source(&self, id: u64) -> Option<SourceNetwork> {
        self.open.get(&id)?.source
    }

    pub(crate) fn begin_request(&mut self, id: u64) {
        if let Some(connection) = self.open.get_mut(&id) {
            connection.has_sent_request = true;
            connection.requests_open += 1;
        }
    }

    pub(crate) fn end_request(&mut self, id: u64, now: Instant) {
        if let Some(connection) = self.open.get_mut(&id) {
            connection.requests_open -= 1;
            connection.idle_since = now;
        }
    }

    pub(crate) fn requests_open(&self, id: u64) -> u32 {
        self.open.get(&id).map_or(0, |connection| connection.requests_open)
    }

    /// Returns when the connection will have been idle for too long, or `None` if it is gone. The
    /// limit is `idle_timeout` for a known caller that has sent a request, and
    /// `first_request_timeout` for all others.
    pub(crate) fn idle_deadline(
        &self,
        id: u64,
        first_request_timeout: Duration,
        idle_timeout: Duration,
        now: Instant,
    ) -> Option<Instant> {
        let connection = self.open.get(&id)?;
        let limit = if connection.has_sent_request && connection.stage == ConnectionStage::Known {
            idle_timeout
        } else {
            first_request_timeout
        };
        // A connection with an open request is not idle: check again later.
        Some(if connection.requests_open > 0 { now } else { connection.idle_since } + limit)
    }

    /// Evicts connections at `stage` until one more connection fits. `newcomer` is the group of
    /// that connection. Returns the close signals of the evicted connections.
    fn make_room(
        &mut self,
        stage: ConnectionStage,
        newcomer: ConnectionGroup,
        capacity: Capacity,
        now: Instant,
    ) -> Result<Vec<T>, Full> {
        let too_many = (self.count(stage) + 1).saturating_sub(capacity.of(stage));

        // Normally at most one connection must go. More must go only if the limit has shrunk, as
        // when memory is short. Then refuse the newcomer instead of evicting several known callers.
        if stage == ConnectionStage::Known && too_many > 1 {
            return Err(Full);
        }

        let mut evicted = Vec::new();
        for _ in 0..too_many {
            let id = self.connection_to_evict(stage, newcomer, now).ok_or(Full)?;
            evicted.extend(self.open.remove(&id).map(|connection| connection.close_signal));
        }
        Ok(evicted)
    }

    /// Chooses the connection at `stage` to close, so that a new connection of the group `newcomer`
    /// fits. Returns `None` if the newcomer may evict none of them.
    fn connection_to_evict(
        &self,
        stage: ConnectionStage,
        newcomer: ConnectionGroup,
        now: Instant,
    ) -> Option<u64> {
        // A group's load is its number of connections at this stage. Networks from which known
        // clients have connected get a discount.
        let loads = self.loads(stage, newcomer);
        let at_stage = self.open.iter().filter(|(_, connection)| connection.stage == stage);
        // A connection is protected if it is very new, or in use by a known client. It can then be
        // evicted only if its group's load clearly exceeds the newcomer's, or, for a new one, by
        // its own group.
        let candidates = at_stage.filter(|(_, connection)| {
            let excess_load = loads[&connection.group] - loads[&newcomer];
            connection.may_be_evicted_by(newcomer, excess_load, now)
        });

        // Prefer the group with the highest load, then the least protected connection, then one
        // without an open request, and then the oldest.
        let chosen = candidates.min_by_key(|(id, connection)| {
            let load = loads[&connection.group];
            let has_open_request = connection.requests_open > 0;
            (Reverse(load), connection.protection(now), has_open_request, connection.since, **id)
        });
        chosen.map(|(id, _)| *id)
    }

    /// Returns the load of `newcomer` and of each group that has connections at `stage`. A network
    /// from which known callers have connected starts below zero, so that it loses connections
    /// later.
    fn loads(
        &self,
        stage: ConnectionStage,
        newcomer: ConnectionGroup,
    ) -> BTreeMap<ConnectionGroup, i32> {
        let mut loads = BTreeMap::from([(newcomer, -self.credit(newcomer))]);
        for connection in self.open.values().filter(|connection| connection.stage == stage) {
            *loads.entry(connection.group).or_insert_with(|| -self.credit(connection.group)) += 1;
        }
        loads
    }

    /// Returns how much is subtracted from a group's load. Only remembered sources have a credit.
    fn credit(&self, party: ConnectionGroup) -> i32 {
        match party {
            ConnectionGroup::Source(source) if self.remembered_sources.contains(&source) => {
                REMEMBERED_SOURCE_CREDIT
            }
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests;
