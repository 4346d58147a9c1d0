//! Hundreds of clients that write once each, as a shell loop around `disco kv set` does.
//!
//! The crowd writes while another client waits to retry a write. The cluster remembers only a
//! limited number of clients. If the crowd made it forget the waiting client, the cluster would
//! carry out that client's write twice.
//!
//! A *history* is one run of the simulator with one seed.

use crate::{
    counts::Count,
    world::{Event, World, calls::Caller, node::Body},
};
use disco_model::{
    base::ids::RequestId,
    command::Command,
    query::{Principal, Request, WriteOp},
};
use std::rc::Rc;

/// The number of clients in the crowd. It exceeds `CLIENTS_MAX_BEFORE`, which is how many clients a
/// cluster remembers until commands of feature level 6 are allowed.
const CROWD: u64 = 300;
/// How long the crowd has for its writes. It is long enough for all answers, but ends before the
/// waiting client stops retrying.
const TAKES_MS: u64 = 1_500;
const FIRST_OF_CROWD: u64 = 1 << 32;
const KEY: &str = "crowd";

impl World {
    /// Lets hundreds of clients write before this client repeats its write. This happens at most
    /// once in a history.
    pub fn crowd_comes_first(&mut self, client: usize) {
        self.options.crowd = 0;
        self.at(self.now + TAKES_MS, Event::Client(client));
        let Some(leader) = self.leader() else { return };
        self.counts.add(Count::Crowds);
        self.note(41, CROWD, || {
            format!("{CROWD} other clients write before client {client} repeats its write")
        });
        for number in 0..CROWD {
            let id = RequestId { client: FIRST_OF_CROWD + self.id(), sequence: 1 };
            let op = WriteOp::Command(Command::KvSet {
                key: KEY.into(),
                value: number.to_le_bytes().to_vec(),
            });
            self.call(
                Caller::Crowd,
                Some(leader),
                Principal::Admin,
                Rc::new(Body::Ask(Request::Write { id, op, sender: None })),
                TAKES_MS,
            );
        }
    }
}
