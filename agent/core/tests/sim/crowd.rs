//! Hundreds of clients that write once each, as a shell loop around `disco kv set` does.
//!
//! They write between two attempts of another client to send the same write. If the cluster forgot that client because of the many others,
//! it would carry out its write twice.

use crate::{
    calls::Caller,
    counts::Count,
    node::Body,
    world::{Event, World},
};
use disco_core::model::{
    command::Command,
    ids::RequestId,
    query::{Op, Principal, Request},
};
use std::rc::Rc;

/// More than `CLIENTS_MAX_BEFORE`, the number of clients that a cluster remembered before kind 6.
const CROWD: u64 = 300;
/// Long enough for all answers, but shorter than the time for which the waiting client repeats its write.
const TAKES_MS: u64 = 1_500;
const FIRST_OF_CROWD: u64 = 1 << 32;
const KEY: &str = "crowd";

impl World {
    /// Lets hundreds of clients write before this client repeats its write. This happens at most once in a history.
    pub fn crowd_comes_first(&mut self, client: usize) {
        self.options.crowd = 0;
        self.at(self.now + TAKES_MS, Event::Client(client));
        let Some(leader) = self.leader() else { return };
        self.counts.add(Count::Crowds);
        self.note(41, CROWD, || format!("{CROWD} other clients write before client {client} repeats its write"));
        for number in 0..CROWD {
            let id = RequestId { client: FIRST_OF_CROWD + self.id(), sequence: 1 };
            let op = Op::Command(Command::KvSet { key: KEY.into(), value: number.to_le_bytes().to_vec() });
            self.call(Caller::Crowd, Some(leader), Principal::Admin, Rc::new(Body::Ask(Request::Write { id, op })), TAKES_MS);
        }
    }
}
