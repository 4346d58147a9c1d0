//! Chooses random faults from a seed. A `Plan` holds the faults of one round. The plan identifies
//! the target nodes by role (leader or follower), because different runs elect different leaders.

use crate::{
    NODES,
    cluster::{Cluster, SMALL_DISKS},
    ground::Cuts,
    rng::Rng,
};
use std::{fmt, time::Duration};

/// If a node is silent for less than this time, the cluster does not move its tasks. The cluster
/// counts a node as lost after 5 s and moves its tasks 5 s later. One second is left as a margin.
const TASKS_STAY: Duration = Duration::from_secs(9);

/// The target of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whom {
    Leader,
    /// The n-th node other than the leader, with n from 0 to 3.
    Follower(usize),
}

impl Whom {
    fn node(self, leader: usize) -> usize {
        match self {
            Whom::Leader => leader,
            Whom::Follower(place) => (0..NODES)
                .filter(|node| *node != leader)
                .nth(place)
                .expect("four nodes are not the leader"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `kill -9`.
    Kill,
    /// `kill -9` of two nodes. The other three remain.
    KillTwo,
    /// `kill -9` of all nodes.
    KillAll,
    /// SIGTERM. A leader transfers its leadership before it ends.
    Term,
    /// SIGSTOP. The process still exists, and later continues with an outdated view of the cluster.
    Stop,
    /// The node can neither send nor receive.
    Isolate,
    /// The node can send, but not receive.
    Deafen,
    /// The node can receive, but not send.
    Mute,
    /// The network is split: two nodes on one side, three on the other.
    Split,
    /// Two nodes cannot reach each other, while the others reach both.
    Part,
    /// Data on the connections that other nodes open to this node arrives late.
    Slow,
    /// The node's disk is full to the last byte.
    FillDisk,
}

impl Kind {
    const ALL: [Kind; 12] = [
        Kind::Kill,
        Kind::KillTwo,
        Kind::KillAll,
        Kind::Term,
        Kind::Stop,
        Kind::Isolate,
        Kind::Deafen,
        Kind::Mute,
        Kind::Split,
        Kind::Part,
        Kind::Slow,
        Kind::FillDisk,
    ];

    /// Whether the fault affects only one node.
    fn strikes_one(self) -> bool {
        !matches!(self, Kind::KillTwo | Kind::KillAll | Kind::Split | Kind::Part)
    }

    /// The fault's name in the summary.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Kill => "kill -9",
            Kind::KillTwo => "kill -9 of two",
            Kind::KillAll => "kill -9 of all",
            Kind::Term => "SIGTERM",
            Kind::Stop => "SIGSTOP",
            Kind::Isolate => "cut off",
            Kind::Deafen => "deaf",
            Kind::Mute => "mute",
            Kind::Split => "two and three",
            Kind::Part => "a pair apart",
            Kind::Slow => "slow link",
            Kind::FillDisk => "full disk",
        }
    }
}

/// One fault and its targets.
#[derive(Clone, Debug)]
struct Strike {
    kind: Kind,
    whom: Whom,
    /// The second node, for faults that affect two. It is never the same as `whom`.
    other: Whom,
    /// The delay of a slow link.
    delay_ms: u64,
}

/// One fault, or two at the same time, and how long they last.
#[derive(Clone, Debug)]
pub struct Plan {
    strikes: Vec<Strike>,
    pub lasts: Duration,
}

impl Plan {
    /// Draws the next plan from the random sequence.
    pub fn draw(rng: &mut Rng, managers: usize) -> Plan {
        let kind = Kind::ALL[rng.below(Kind::ALL.len() as u64) as usize];
        let leader = rng.below(2) == 0;
        let first = rng.below(4) as usize;
        let second = rng.below(3) as usize;
        let whom = if leader { Whom::Leader } else { Whom::Follower(first) };
        let other = Whom::Follower(if second >= first { second + 1 } else { second });
        let twice = rng.below(4) == 0;
        let next = rng.below(5) as usize;
        let delay_ms = 20 + rng.below(480);
        let mut strikes = vec![Strike { kind, whom, other, delay_ms }];
        // Sometimes add a second fault, but only if the first one affects a single node. That way,
        // at least three nodes stay unaffected.
        let next = [Kind::Kill, Kind::Term, Kind::Stop, Kind::Slow, Kind::FillDisk][next];
        if twice && kind.strikes_one() && next != kind {
            strikes.push(Strike { kind: next, whom: other, other: whom, delay_ms });
        }
        // A silent node counts as lost after 5 s, and its tasks move after 10 s. Choose durations
        // on both sides of 5 s, and sometimes above 10 s.
        let long = match rng.below(24) {
            // A lost voter keeps its seat for half a minute. Then a worker takes the seat, if there
            // is one.
            0 if managers < NODES => 32_000,
            8 | 16 | 0 => 4_000,
            _ => 0,
        };
        Plan { strikes, lasts: Duration::from_millis(500 + long + rng.below(8_000)) }
    }

    pub fn kinds(&self) -> impl Iterator<Item = Kind> {
        self.strikes.iter().map(|strike| strike.kind)
    }

    /// Whether a majority of the managers stays connected all the time.
    pub fn leaves_a_majority(&self, managers: usize) -> bool {
        let one = self.strikes.len() == 1 && self.kinds().all(Kind::strikes_one);
        self.kinds().all(|kind| kind != Kind::KillAll) && (managers == NODES || one)
    }

    /// Whether faults of this duration are too short for the cluster to move any task.
    pub fn leaves_tasks(lasted: Duration) -> bool {
        lasted < TASKS_STAY
    }

    /// Injects the faults. Returns the names of the affected nodes.
    pub fn strike(&self, cluster: &mut Cluster, leader: usize) -> String {
        let told: Vec<String> =
            self.strikes.iter().map(|strike| strike.strike(cluster, leader)).collect();
        told.join(" and ")
    }
}

impl Strike {
    fn strike(&self, cluster: &mut Cluster, leader: usize) -> String {
        let node = self.whom.node(leader);
        let other = self.other.node(leader);
        let rest = |node: usize| (0..NODES).filter(move |other| *other != node);
        match self.kind {
            Kind::Kill => cluster.kill(node),
            Kind::KillTwo => [node, other].into_iter().for_each(|node| cluster.kill(node)),
            Kind::KillAll => (0..NODES).for_each(|node| cluster.kill(node)),
            Kind::Term => cluster.ask_to_end(node),
            Kind::Stop => cluster.stop(node),
            Kind::Isolate => cluster
                .ground
                .cut(&rest(node).flat_map(|other| [(node, other), (other, node)]).collect()),
            Kind::Deafen => cluster.ground.cut(&rest(node).map(|other| (other, node)).collect()),
            Kind::Mute => cluster.ground.cut(&rest(node).map(|other| (node, other)).collect()),
            Kind::Split => {
                let side = |n: usize| n == node || n == other;
                let pairs = (0..NODES).flat_map(|from| (0..NODES).map(move |to| (from, to)));
                cluster
                    .ground
                    .cut(&pairs.filter(|(from, to)| side(*from) != side(*to)).collect::<Cuts>());
            }
            Kind::Part => cluster.ground.cut(&Cuts::from([(node, other), (other, node)])),
            Kind::Slow => {
                let slow =
                    cluster.ground.relayed().nth(node % 2).expect("two nodes are behind a relay");
                cluster.ground.delay(slow, self.delay_ms);
                return tell(slow, leader);
            }
            Kind::FillDisk => {
                let full = SMALL_DISKS[node % SMALL_DISKS.len()];
                cluster.fill_disk(full);
                return tell(full, leader);
            }
        }
        match self.kind {
            Kind::KillAll => "all".to_owned(),
            Kind::KillTwo | Kind::Split | Kind::Part => {
                format!("{} and {}", tell(node, leader), tell(other, leader))
            }
            _ => tell(node, leader),
        }
    }
}

fn tell(node: usize, leader: usize) -> String {
    let leads = if node == leader { " (leads)" } else { "" };
    format!("{}{leads}", Cluster::name(node))
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, strike) in self.strikes.iter().enumerate() {
            write!(f, "{}{}", if place == 0 { "" } else { " and " }, strike.kind.name())?;
            if strike.kind == Kind::Slow {
                write!(f, " ({} ms late)", strike.delay_ms)?;
            }
        }
        write!(f, " for {:.1} s", self.lasts.as_secs_f64())
    }
}
