//! Simulated clients. Each has one request at a time. It repeats the request with the same id until
//! it gets an answer or gives up.
//!
//! The linearizability checker (`linear.rs`) checks the history of their requests and answers.
//!
//! A *history* is one run of the simulator, or the record of all requests and answers in that run.

use crate::{
    cluster::time::TIME_LEVEL,
    counts::Count,
    linear::Act,
    mutants::Mutant,
    world::{
        Event, World,
        calls::Caller,
        node::{ANSWERS_KEPT_MS, Body},
    },
};
use disco_model::{
    base::ids::RequestId,
    command::Command,
    query::{Answer, Principal, Query, QueryResult, Request, WriteOp, WriteResult},
};
use std::rc::Rc;

pub const TRIES_MAX: u32 = 12;
/// A client repeats a write for at most this long, because the cluster is guaranteed to remember
/// its answer to the write for that long.
const REPEATED_MS_MAX: u64 = ANSWERS_KEPT_MS / 2;
/// Keys that are written again and again. The last one is sometimes deleted.
const REGISTERS: [&str; 3] = ["r0", "r1", "r2"];
/// The key that the script watches.
pub const WATCHED: &str = REGISTERS[0];

#[derive(Default)]
pub struct Client {
    sequence: u64,
    pub current: Option<Pending>,
}

#[derive(Clone)]
pub struct Pending {
    what: What,
    key: String,
    floor: u64,
    tries: u32,
    /// The time of the first attempt.
    began: u64,
    call: u64,
    /// The operation's id in the history that `linear.rs` checks.
    operation: u64,
}

#[derive(Clone)]
enum What {
    Write(Vec<u8>),
    Delete,
    Read { stale: bool },
}

impl What {
    fn act(&self) -> Act {
        match self {
            What::Write(value) => Act::Write(number(value)),
            What::Delete => Act::Delete(None),
            What::Read { .. } => Act::Read(None),
        }
    }
}

/// Returns the unique number that is stored in the first eight bytes of each value.
pub fn number(value: &[u8]) -> u64 {
    value.first_chunk().map_or(u64::MAX, |bytes| u64::from_le_bytes(*bytes))
}

impl World {
    fn think(&mut self, client: usize) {
        let think = self.options.think_ms;
        self.later((think / 2, 2 * think), Event::Client(client));
    }

    pub fn client_acts(&mut self, client: usize) {
        if self.workload.clients[client].current.is_none() {
            if self.workload.closing {
                return;
            }
            self.begin_request(client);
        }
        let to = self.any_host();
        let Some(mut pending) = self.workload.clients[client].current.clone() else { return };
        if pending.tries > 0 {
            self.counts.add(Count::Retries);
            if self.options.crowd > 0
                && self.was_carried_out(&pending)
                && self.rng.chance(self.options.crowd)
            {
                return self.crowd_comes_first(client);
            }
        }
        if self.mutant == Some(Mutant::ForgottenRequestId) && pending.tries > 0 {
            self.workload.clients[client].sequence += 1;
        }
        let skips = self.mutant == Some(Mutant::SkippedReadIndex);
        let id = RequestId {
            client: client as u64 + 1,
            sequence: self.workload.clients[client].sequence,
        };
        let key = pending.key.clone();
        let request = match &pending.what {
            What::Write(value) => Request::Write {
                id,
                op: WriteOp::Command(Command::KvSet { key, value: value.clone() }),
                sender: None,
            },
            What::Delete => {
                Request::Write { id, op: WriteOp::Command(Command::KvDelete(key)), sender: None }
            }
            What::Read { stale } => {
                Request::Read { stale: *stale || skips, query: Query::KvGet(key) }
            }
        };
        if matches!(pending.what, What::Read { .. }) {
            // A repeated read counts as a new read, with a new minimum version.
            pending.floor = self.checkers.begin(&pending.key, None);
            self.begin_operation(&mut pending);
        }
        let timeout = self.rng.between(400, 4_000);
        pending.call = self.call(
            Caller::Client(client),
            to,
            Principal::Admin,
            Rc::new(Body::Ask(request)),
            timeout,
        );
        pending.tries += 1;
        self.workload.clients[client].current = Some(pending);
    }

    /// Whether a write took effect although its client has no answer yet.
    fn was_carried_out(&self, pending: &Pending) -> bool {
        let What::Write(value) = &pending.what else { return false };
        let Some(replica) = self.leader().and_then(|leader| self.replica(leader)) else {
            return false;
        };
        // Return false until the upgrade from an earlier release is finished. Before that, the
        // cluster remembers only a fixed number of clients, so a crowd of other clients would
        // rightly make it forget this client.
        replica.state().allows(TIME_LEVEL)
            && replica.state().kv.get(&pending.key).is_some_and(|record| record.value == *value)
    }

    fn begin_operation(&mut self, pending: &mut Pending) {
        pending.operation = self.id();
        let stale = matches!(pending.what, What::Read { stale: true });
        if !stale {
            self.checkers.linear.began(
                &pending.key,
                pending.operation,
                pending.what.act(),
                self.trace.events,
            );
        }
    }

    fn begin_request(&mut self, client: usize) {
        let dice = self.rng.below(100);
        let register = self.rng.pick(&REGISTERS).expect("not empty").to_string();
        // With large values, reuse 40 keys. Otherwise the values would exceed the size limit of the
        // key-value store.
        // The number of keys has a limit, too.
        let own = self.workload.values % if self.options.value_bytes > 8 { 40 } else { 4_000 };
        let (key, what) = match dice {
            0..40 => (format!("w{own}"), self.new_value()),
            40..44 => (REGISTERS[2].to_string(), What::Delete),
            44..65 => (register, self.new_value()),
            _ => (register, What::Read { stale: dice >= 90 }),
        };
        let floor = match &what {
            What::Write(value) => self.checkers.begin(&key, Some(value)),
            What::Delete => {
                self.checkers.tries_to_delete(&key);
                self.checkers.begin(&key, None)
            }
            What::Read { .. } => self.checkers.begin(&key, None),
        };
        let mut pending =
            Pending { what, key, floor, tries: 0, began: self.now, call: 0, operation: 0 };
        if !matches!(pending.what, What::Read { .. }) {
            self.begin_operation(&mut pending);
        }
        self.workload.clients[client].sequence += 1;
        self.workload.clients[client].current = Some(pending);
    }

    fn new_value(&mut self) -> What {
        self.workload.values += 1;
        let mut value = self.workload.values.to_le_bytes().to_vec();
        value.resize(self.options.value_bytes.max(8), 0);
        What::Write(value)
    }

    pub fn client_hears(&mut self, client: usize, call: u64, answer: Option<Answer>) {
        let Some(pending) =
            self.workload.clients[client].current.clone().filter(|pending| pending.call == call)
        else {
            return;
        };
        let ended = match (&pending.what, answer) {
            (What::Write(value), Some(Answer::Written { index, .. })) => {
                self.checkers.wrote(&pending.key, value, index, pending.floor);
                self.counts.add(Count::AckedWrites);
                Some((pending.what.act(), index))
            }
            (
                What::Delete,
                Some(Answer::Written { index, result: WriteResult::Existed(existed) }),
            ) => {
                self.checkers.deleted(&pending.key, index, pending.floor);
                self.counts.add(Count::AckedDeletes);
                Some((Act::Delete(Some(existed)), index))
            }
            (
                What::Read { stale },
                Some(Answer::Read { view: QueryResult::Kv { value, version }, index }),
            ) => {
                if *stale {
                    self.checkers.stale_read(&pending.key, value.as_deref(), version);
                    self.counts.add(Count::StaleReads);
                } else {
                    self.checkers.read(&pending.key, value.as_deref(), version, pending.floor);
                    self.counts.add(Count::Reads);
                }
                let hint = if value.is_some() { version } else { index };
                Some((Act::Read(value.as_deref().map(number)), hint))
            }
            (
                _,
                None | Some(Answer::Busy | Answer::Unavailable { .. } | Answer::AskLeader { .. }),
            ) => None,
            (_, Some(other)) => {
                panic!("violation: a client's request for key {} got {other:?}", pending.key)
            }
        };
        if let Some((act, hint)) = ended {
            if !matches!(pending.what, What::Read { stale: true }) {
                self.checkers.linear.ended(
                    &pending.key,
                    pending.operation,
                    act,
                    self.trace.events,
                    hint,
                );
            }
            self.workload.clients[client].current = None;
        } else if (pending.tries >= TRIES_MAX || self.now > pending.began + REPEATED_MS_MAX)
            && !self.workload.patient
        {
            if !matches!(pending.what, What::Read { .. }) {
                self.counts.add(Count::UnknownWrites);
            }
            self.workload.clients[client].current = None;
        }
        self.think(client);
    }

    /// Reads every key at the end of the history. These reads are checked like all others.
    pub fn read_the_end(&mut self, leader: usize) {
        self.trace.events += 1;
        for key in self.checkers.keys() {
            let floor = self.checkers.begin(&key, None);
            let kv = &self.replica(leader).expect("the leader's process runs").state().kv;
            let (value, version) = kv
                .get(&key)
                .map_or((None, 0), |record| (Some(record.value.clone()), record.version));
            self.checkers.read(&key, value.as_deref(), version, floor);
            let id = self.id();
            self.checkers.linear.began(&key, id, Act::Read(None), self.trace.events);
            self.checkers.linear.ended(
                &key,
                id,
                Act::Read(value.as_deref().map(number)),
                self.trace.events,
                u64::MAX - 1,
            );
        }
        self.trace.events += 1;
    }
}
