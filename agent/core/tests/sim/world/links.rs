//! Simulated network links between machines. They deliver Raft messages and snapshots, and
//! sometimes tell the sender when a message is lost.
//!
//! A *mutant* is a deliberate bug that the checkers must find (`mutants.rs`).

use crate::{
    counts::Count,
    mutants::Mutant,
    world::{
        Event, World,
        network::{Endpoint, Fate},
    },
};
use disco_core::logic::state::State;
use disco_model::{
    base::ids::{MemberId, NodeId},
    io::Input,
};

impl World {
    /// Sends an input to node `to` at `address`. The network might lose it, or deliver it twice.
    pub fn post(&mut self, from: usize, to: NodeId, address: &str, make: impl Fn() -> Input) {
        let life = self.machines[from].life;
        let target = self.host_at(address).filter(|host| self.machines[*host].identity.node == to);
        let Some(target) = target.filter(|host| self.is_up(*host)) else {
            if self.rng.chance(700) {
                self.counts.add(Count::Unreachable);
                self.later(
                    (1, 100),
                    Event::Tell {
                        host: from,
                        life: Some(life),
                        input: Input::Unreachable { node: to },
                    },
                );
            }
            return;
        };
        let met = self.believe_each_other(Endpoint::Host(from), Endpoint::Host(target));
        let carried = self.carry(Endpoint::Host(from), Endpoint::Host(target), self.options.loss);
        let fate = if met && !self.refuses_calls(Endpoint::Host(from), target) {
            carried
        } else {
            Fate::Lost { cut: true }
        };
        match fate {
            Fate::Lost { cut } => {
                self.counts.add(Count::Lost);
                if cut && self.rng.chance(400) {
                    self.counts.add(Count::Unreachable);
                    self.later(
                        (1, 500),
                        Event::Tell {
                            host: from,
                            life: Some(life),
                            input: Input::Unreachable { node: to },
                        },
                    );
                }
            }
            Fate::Once(first) => {
                let mut input = make();
                if self.mutant == Some(Mutant::MessageChangedOnItsWay) {
                    self.change(&mut input);
                }
                self.at(first, Event::Tell { host: target, life: None, input });
            }
            Fate::Twice(first, second) => {
                self.at(first, Event::Tell { host: target, life: None, input: make() });
                self.at(second, Event::Tell { host: target, life: None, input: make() });
            }
        }
    }

    /// A mutant: changes one byte of a long message.
    fn change(&mut self, input: &mut Input) {
        if let Input::Raft { messages, .. } = input
            && let Some(message) = messages.iter_mut().find(|message| message.len() > 60)
            && self.rng.chance(50)
        {
            let at = self.rng.between(message.len() as u64 / 2, message.len() as u64 - 1) as usize;
            message[at] ^= 1;
        }
    }

    /// Sends a snapshot. A snapshot takes longer than a message, and the sender learns whether it
    /// has arrived.
    pub fn post_snapshot(
        &mut self,
        from: usize,
        to: NodeId,
        address: &str,
        member: MemberId,
        message: Vec<u8>,
        mut data: Vec<u8>,
    ) {
        if self.mutant == Some(Mutant::SnapshotForgetsAnswers) {
            let mut state = State::decode(&data).expect("a replica wrote it");
            state.clients = Default::default();
            data = state.encode();
        }
        let life = self.machines[from].life;
        let sender = self.machines[from].identity.node;
        self.counts.add(Count::SnapshotsSent);
        let target = self
            .host_at(address)
            .filter(|host| self.machines[*host].identity.node == to && self.is_up(*host));
        let takes = self.rng.between(5, 400);
        let parts = |to: usize| (Endpoint::Host(from), Endpoint::Host(to));
        let reaches =
            |(from, to)| !self.network.is_cut(from, to) && self.believe_each_other(from, to);
        let cut = target.is_none_or(|host| {
            !reaches(parts(host)) || self.refuses_calls(Endpoint::Host(from), host)
        });
        let broken = self.rng.chance(self.options.snapshot_failed);
        let mut ok = !cut && !broken;
        if !cut && let Some(host) = target {
            // The snapshot sometimes arrives although the sender is told that it failed. This
            // simulates the loss of the last acknowledgement.
            if ok || self.rng.chance(300) {
                self.at(
                    self.now + takes,
                    Event::Tell {
                        host,
                        life: None,
                        input: Input::Snapshot { from: sender, to: member, message, data },
                    },
                );
            }
        } else {
            ok = false;
        }
        if !ok {
            self.counts.add(Count::SnapshotsFailed);
        }
        self.at(
            self.now + takes + 5,
            Event::Tell {
                host: from,
                life: Some(life),
                input: Input::SnapshotSent { to: member, ok },
            },
        );
    }
}
