//! The simulated network. It delays, loses, duplicates and reorders messages, and can be cut in one
//! direction or in both.
//!
//! Clients outside the cluster, like a user's `disco`, are never cut off. They can reach both sides
//! of a partition, so they would notice if one side gave a stale answer.

use crate::{
    counts::{Count, Counts},
    rng::Rng,
    world::World,
};
use disco_model::base::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    Outside,
    Host(usize),
}

#[derive(Default)]
pub struct Network {
    /// Pairs of machines: no message passes from the first to the second.
    cut: BTreeSet<(usize, usize)>,
    /// Machines that can connect to others, but accept no incoming connections.
    pub hidden: BTreeSet<usize>,
    /// True once machines have changed their addresses and the user has written new seeds into each
    /// disco.toml.
    pub has_moved: bool,
    /// For each node: the last time that a leader failed to connect to it.
    pub not_reached_at: BTreeMap<NodeId, u64>,
    latest: u64,
}

/// What happens to one message: it is lost, arrives once, or arrives twice. The numbers are the
/// times of arrival.
pub enum Fate {
    /// The message does not arrive. `cut` is true if the link is down, which the sender may notice.
    Lost {
        cut: bool,
    },
    Once(u64),
    Twice(u64, u64),
}

impl Network {
    pub fn is_cut(&self, from: Endpoint, to: Endpoint) -> bool {
        match (from, to) {
            (Endpoint::Host(from), Endpoint::Host(to)) => self.cut.contains(&(from, to)),
            _ => false,
        }
    }

    /// Divides the machines into two sides, and cuts the links between them in both directions or
    /// in one.
    pub fn partition(
        &mut self,
        hosts: &[usize],
        alone: Option<usize>,
        rng: &mut Rng,
        counts: &mut Counts,
    ) {
        self.cut.clear();
        let symmetric = rng.chance(600);
        counts.add(if symmetric {
            Count::PartitionsSymmetric
        } else {
            Count::PartitionsAsymmetric
        });
        let side: Vec<bool> = if rng.chance(500) {
            // In half of the cases, cut off only one machine. This is the most common case in
            // practice, and it can make a leader lose its leadership.
            hosts.iter().map(|host| Some(*host) == alone).collect()
        } else {
            hosts.iter().map(|_| rng.chance(500)).collect()
        };
        for (i, a) in hosts.iter().enumerate() {
            for (j, b) in hosts.iter().enumerate() {
                if side[i] && !side[j] {
                    self.cut.insert((*a, *b));
                    if symmetric {
                        self.cut.insert((*b, *a));
                    }
                }
            }
        }
    }

    /// Cuts one machine off from the others in `hosts`.
    pub fn isolate(&mut self, host: usize, hosts: &[usize]) {
        for other in hosts.iter().filter(|other| **other != host) {
            self.cut.insert((host, *other));
            self.cut.insert((*other, host));
        }
    }

    pub fn heal(&mut self) {
        self.cut.clear();
        self.hidden.clear();
    }
}

impl World {
    /// Decides whether and when a message arrives.
    pub fn carry(&mut self, from: Endpoint, to: Endpoint, loss: u64) -> Fate {
        if self.network.is_cut(from, to) {
            return Fate::Lost { cut: true };
        }
        if self.rng.chance(loss) {
            return Fate::Lost { cut: false };
        }
        let (low, high) = self.options.delay_ms;
        let first = self.now + self.rng.between(low, high);
        if first < self.network.latest {
            self.counts.add(Count::Reordered);
        }
        self.network.latest = self.network.latest.max(first);
        if self.rng.chance(self.options.duplicate) {
            self.counts.add(Count::Duplicated);
            return Fate::Twice(first, self.now + self.rng.between(low, 3 * high));
        }
        Fate::Once(first)
    }
}
