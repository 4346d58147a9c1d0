//! Tests which connection is closed when a port is full. Each test uses a port with a small
//! capacity. It lists a series of events, each with the connections that the port must close in
//! response.

use super::*;

const SMALL: Capacity =
    Capacity { awaiting_client_hello: 4, handshakes: 4, unknown_callers: 2, known: 3 };

fn source(name: &str) -> SourceNetwork {
    SourceNetwork::of([10, 0, 0, *name.as_bytes().first().expect("not empty")].into())
}

/// A listening port with a small capacity. A connection's name consists of a letter for its source,
/// followed by a number: `a1`, `a2`, `b1`. For a known caller, the letter is also the caller's id.
struct Port {
    table: Table<String>,
    capacity: Capacity,
    start: Instant,
    ids: BTreeMap<String, u64>,
}

impl Port {
    fn new(capacity: Capacity) -> Port {
        Port { table: Table::new(), capacity, start: Instant::now(), ids: BTreeMap::new() }
    }

    /// Returns the connections that the port closed, or `full` if there was no place for the
    /// connection `name`.
    fn step(&mut self, at_ms: u64, name: &str, action: &str) -> String {
        let now = self.start + Duration::from_millis(at_ms);
        let from = ConnectionGroup::Source(source(name));
        let caller = ConnectionGroup::Caller(name.as_bytes()[0].into());
        let id = self.ids.get(name).copied().unwrap_or(u64::MAX);
        let closed = match action {
            "connects" => self
                .table
                .accept(Some(source(name)), from, self.capacity, now, name.to_owned())
                .map(|(id, closed)| {
                    self.ids.insert(name.to_owned(), id);
                    closed
                }),
            "sends ClientHello" => {
                self.table.advance(id, ConnectionStage::Handshake, from, self.capacity, now)
            }
            "is unknown" => {
                self.table.advance(id, ConnectionStage::Unknown, from, self.capacity, now)
            }
            "is known" => {
                self.table.advance(id, ConnectionStage::Known, caller, self.capacity, now)
            }
            "becomes unknown" => {
                self.table.mark_unknown(id);
                Ok(Vec::new())
            }
            "sends a request" => {
                self.table.begin_request(id);
                Ok(Vec::new())
            }
            "disconnects" => {
                self.table.remove(id);
                Ok(Vec::new())
            }
            other => panic!("unknown action: {other}"),
        };
        closed.map_or("full".into(), |closed| closed.join(" "))
    }

    /// Each line has the form `MILLISECONDS CONNECTION ACTION -> EXPECTED`, where `EXPECTED` is
    /// what `step` must return.
    fn play(&mut self, text: &str) {
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (step, expected) = line.split_once("->").unwrap_or((line, ""));
            let (at_ms, rest) = step.trim().split_once(' ').expect("a time");
            let (name, action) = rest.split_once(' ').expect("a connection and its action");
            assert_eq!(
                self.step(at_ms.parse().expect("milliseconds"), name, action),
                expected.trim(),
                "{line}"
            );
        }
    }
}

// At 8 ms, source `c` has two connections and source `a` has one. So the new connection `a6` evicts
// a connection of `c`.
#[test]
fn a_source_that_connects_without_end_replaces_its_own_connections() {
    Port::new(SMALL).play(
        "0 a1 connects
         1 a2 connects
         2 b1 connects
         3 a3 connects
         4 a4 connects -> a1
         5 a5 connects -> a2
         6 c1 connects -> a3
         7 c2 connects -> a4
         8 a6 connects -> c1
         9 a7 connects -> a5
         10 b2 connects -> a6",
    );
}

#[test]
fn a_new_handshake_is_protected_for_one_second_from_sources_with_equally_many_connections() {
    Port::new(SMALL).play(
        "0 a1 connects
         0 a1 sends ClientHello
         1 b1 connects
         1 b1 sends ClientHello
         2 c1 connects
         2 c1 sends ClientHello
         3 d1 connects
         3 d1 sends ClientHello
         500 e1 connects
         500 e1 sends ClientHello -> full
         999 e1 sends ClientHello -> full
         1000 e1 sends ClientHello -> a1
         1001 f1 connects
         1001 f1 sends ClientHello -> b1",
    );
}

#[test]
fn a_source_with_many_handshakes_loses_one_at_once_to_a_source_with_fewer() {
    Port::new(SMALL).play(
        "0 a1 connects
         0 a1 sends ClientHello
         1 a2 connects
         1 a2 sends ClientHello
         2 a3 connects
         2 a3 sends ClientHello
         3 a4 connects
         3 a4 sends ClientHello
         4 b1 connects
         4 b1 sends ClientHello -> a1
         5 a5 connects
         5 a5 sends ClientHello -> a2
         6 c1 connects
         6 c1 sends ClientHello -> a3",
    );
}

// The port remembers the source of `m1`, because `m1` was a known caller. So `m2` gets a place at
// once and keeps it, while `e1` and `f1` must wait until one of the other handshakes is a second
// old and loses its protection.
#[test]
fn members_can_reconnect_while_unknown_callers_use_many_sources() {
    Port::new(SMALL).play(
        "0 m1 connects
         0 m1 sends ClientHello
         0 m1 is known
         1 m1 disconnects
         2 a1 connects
         2 a1 sends ClientHello
         2 b1 connects
         2 b1 sends ClientHello
         2 c1 connects
         2 c1 sends ClientHello
         2 d1 connects
         2 d1 sends ClientHello
         3 e1 connects
         3 e1 sends ClientHello -> full
         4 m2 connects
         4 m2 sends ClientHello -> a1
         5 f1 connects
         5 f1 sends ClientHello -> full
         1005 f1 sends ClientHello -> b1
         1006 g1 connects
         1006 g1 sends ClientHello -> c1
         1007 h1 connects
         1007 h1 sends ClientHello -> d1
         2500 i1 connects
         2500 i1 sends ClientHello -> f1",
    );
}

#[test]
fn unknown_callers_never_replace_members_and_idle_unknown_callers_are_closed_first() {
    Port::new(SMALL).play(
        "0 m1 connects
         0 m1 sends ClientHello
         0 m1 is known
         1 a1 connects
         1 a1 sends ClientHello
         1 a1 is unknown
         2 a1 sends a request
         3 a2 connects
         3 a2 sends ClientHello
         3 a2 is unknown
         2000 a3 connects
         2000 a3 sends ClientHello
         2000 a3 is unknown -> a2
         2001 a4 connects
         2001 a4 sends ClientHello
         2001 a4 is unknown -> a1",
    );
}

#[test]
fn the_source_of_a_removed_member_is_no_longer_remembered() {
    Port::new(SMALL).play(
        "0 m1 connects
         0 m1 sends ClientHello
         0 m1 is known
         1 m1 becomes unknown
         2 a1 connects
         2 a1 sends ClientHello
         2 a1 is unknown
         1002 b1 connects
         1002 b1 sends ClientHello
         1002 b1 is unknown -> m1",
    );
}

#[test]
fn a_known_caller_with_many_connections_loses_one_to_another_caller() {
    Port::new(SMALL).play(
        "0 a1 connects
         0 a1 sends ClientHello
         0 a1 is known
         1 a2 connects
         1 a2 sends ClientHello
         1 a2 is known
         2 a3 connects
         2 a3 sends ClientHello
         2 a3 is known
         4 b1 connects
         4 b1 sends ClientHello
         4 b1 is known -> a1",
    );
}

#[test]
fn a_known_caller_never_replaces_its_own_busy_connections() {
    Port::new(SMALL).play(
        "0 a1 connects
         0 a1 sends ClientHello
         0 a1 is known
         0 a1 sends a request
         1 a2 connects
         1 a2 sends ClientHello
         1 a2 is known
         2 a3 connects
         2 a3 sends ClientHello
         2 a3 is known
         3 a4 connects
         3 a4 sends ClientHello
         3 a4 is known -> full
         6000 a4 is known -> a2",
    );
}

#[test]
fn when_the_capacity_shrinks_unknown_callers_are_closed_and_known_callers_stay() {
    let mut port = Port::new(SMALL);
    port.play(
        "0 m1 connects
         0 m1 sends ClientHello
         0 m1 is known
         0 n1 connects
         0 n1 sends ClientHello
         0 n1 is known
         0 n2 connects
         0 n2 sends ClientHello
         1 a1 connects
         1 a2 connects
         2 a3 connects
         3 a4 connects",
    );
    port.capacity = Capacity { awaiting_client_hello: 2, known: 1, ..SMALL };
    port.play(
        "4 b1 connects -> a1 a2 a3
         9000 n2 is known -> full",
    );
}
