//! Simulates *guests*, which join with a token that a user has created. A guest is either a real
//! machine, or only a join request that has no machine behind it. Some guests report false data
//! about themselves.
//!
//! A *mutant* is a deliberate bug that the checkers must find (`mutants.rs`).

use crate::{
    counts::Count,
    options::Options,
    world::{
        World,
        calls::{Caller, shown},
        node::Body,
    },
};
use disco_model::{
    base::ids::{NodeId, RequestId},
    cluster::node::Role,
    command::{Command, FEATURE_LEVEL_MAX, JoiningNode},
    machines::instance::InstanceDesired,
    query::{Principal, Request, WriteOp},
};
use std::{collections::VecDeque, rc::Rc};

/// The only label that a guest's token allows the guest to choose.
pub const OPEN_LABEL: &str = "zone";
/// The memory size that a lying node claims. It is more than any machine has.
pub const CLAIMED_MEMORY: u64 = 1 << 46;
const TOKEN_TTL_MS: u64 = 3_600_000;

/// What a node reports falsely about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
    Memory,
    /// The node claims a label that its token does not allow.
    Label,
    /// The node claims to run on the instance of another node.
    Instance,
}

#[derive(Default)]
pub struct Guests {
    nodes_left: u32,
    ghosts_left: u32,
    /// The guests for which a token was requested, in the order of the requests.
    awaited: VecDeque<Guest>,
}

#[derive(Clone, Copy)]
enum Guest {
    Node(Option<Lie>),
    /// Join requests that have no machine behind them, each with its own key. The value says how
    /// many requests there are.
    JoinsWithoutMachine(u32),
}

impl Guests {
    pub fn new(options: &Options) -> Guests {
        Guests {
            nodes_left: options.outsiders,
            ghosts_left: options.ghosts,
            awaited: VecDeque::new(),
        }
    }

    /// Removes the oldest waiting guest, because the administrator has stopped retrying the request
    /// for that guest's token.
    pub fn given_up(&mut self) {
        self.awaited.pop_front();
    }
}

impl World {
    /// Sometimes requests a token for new guests. Returns true if it did.
    pub fn invite(&mut self) -> bool {
        let guests = &self.workload.guests;
        let nodes = guests.nodes_left > 0;
        let ghosts = guests.ghosts_left > 0;
        if !(nodes || ghosts) || !self.rng.chance(200) {
            return false;
        }
        let guest = if ghosts && (!nodes || self.rng.chance(500)) {
            Guest::JoinsWithoutMachine(std::mem::take(&mut self.workload.guests.ghosts_left))
        } else {
            self.workload.guests.nodes_left -= 1;
            let lies = self.rng.chance(self.options.lies);
            let lie = *self
                .rng
                .pick(&[Lie::Memory, Lie::Memory, Lie::Label, Lie::Instance])
                .expect("not empty");
            Guest::Node(lies.then_some(lie))
        };
        let role = if self.rng.chance(700) { Role::Manager } else { Role::Worker };
        let labels = [(OPEN_LABEL.to_owned(), None)].into();
        self.workload.guests.awaited.push_back(guest);
        self.workload.admin.todo.push_back(WriteOp::TokenCreate {
            role,
            ttl_ms: TOKEN_TTL_MS,
            uses: uses(guest),
            labels: Some(labels),
            opens_device_port: false,
        });
        true
    }

    /// Starts the joins of the guests that were waiting for this token. The user has asked for a
    /// token with `uses` uses.
    pub fn guest_arrives(&mut self, token: &str, uses: u32) {
        let Some(guest) = self.workload.guests.awaited.pop_front() else { return };
        let secret = token.splitn(3, '-').nth(2).expect("a token has three parts").to_string();
        self.workload.tokens.insert(secret.clone(), uses);
        match guest {
            Guest::Node(lie) => {
                let seeds = self
                    .hosts()
                    .iter()
                    .map(|host| self.machines[*host].present_address().clone())
                    .collect();
                let address = format!("10.1.0.{}:5080", self.machines.len());
                let host = self.add_machine(address, None, secret, seeds);
                self.machines[host].lie = lie;
                self.counts.add(if lie.is_some() {
                    Count::FalseReports
                } else {
                    Count::JoinedByHand
                });
                self.boot_later(host);
            }
            Guest::JoinsWithoutMachine(many) => {
                (0..many).for_each(|number| self.ghost_joins(&secret, number))
            }
        }
    }

    /// A mutant: after each join, terminates the newest machine, although no user has asked for
    /// that.
    pub fn ends_the_newest_machine(&mut self) {
        let Some(id) = self
            .machines
            .iter()
            .rev()
            .find(|machine| !machine.gone)
            .and_then(|machine| machine.instance.clone())
        else {
            return;
        };
        let op =
            WriteOp::Command(Command::InstanceSet { id, desired: InstanceDesired::Terminated });
        let id = RequestId { client: 3_000, sequence: self.id() };
        let to = self.leader();
        let nobody = Caller::Thief { secret: String::new(), key: Vec::new() };
        self.call(
            nobody,
            to,
            Principal::Admin,
            Rc::new(Body::Ask(Request::Write { id, op, sender: None })),
            3_000,
        );
    }

    fn ghost_joins(&mut self, secret: &str, number: u32) {
        self.counts.add(Count::JoinsWithoutMachine);
        let key = self.rng.bytes(32);
        let node = JoiningNode {
            id: NodeId(self.rng.next()),
            name: format!("ghost-{number}"),
            address: format!("10.2.0.{}:5080", number + 1),
            public_key: key.clone(),
            cpus: 64,
            memory: CLAIMED_MEMORY,
            labels: Default::default(),
            instance: None,
            feature_level: FEATURE_LEVEL_MAX,
        };
        let to = self.leader().or_else(|| self.any_host());
        let body = Rc::new(Body::Ask(Request::Join { token: shown(secret), node }));
        self.call(Caller::Thief { secret: secret.into(), key }, to, Principal::Joiner, body, 3_000);
    }
}

fn uses(guest: Guest) -> u32 {
    match guest {
        Guest::Node(_) => 1,
        Guest::JoinsWithoutMachine(many) => many,
    }
}
