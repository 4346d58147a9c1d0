//! Simulates machines that can connect to other machines but accept no incoming connections, as
//! behind a NAT or a firewall.
//!
//! A *history* is one run of the simulator with one seed. The cluster is *at rest* when it has
//! reached the desired state and nothing changes any more.

use crate::{
    cluster::promotion::membership,
    counts::Count,
    history::{LOOK_EVERY_MS, settle},
    mutants::Mutant,
    world::{Event, World, network::Endpoint},
};
use disco_model::{
    base::ids::NodeId,
    io::{Input, UnreachableCause},
    query::{Answer, Query, QueryResult, Request, WriteOp},
};

/// The other nodes must come to rest within this time. It is this long because a lost or
/// unreachable voter can keep its seat for up to 60 s.
const WITHOUT_WITHIN_MS: u64 = 150_000;
/// The maximum time between the start of a failed connection attempt and the end of the leader's
/// next attempt.
const TESTED_AGAIN_MS: u64 = 6_000;

impl World {
    /// Whether the machine `to` refuses connections from `from`.
    pub fn refuses_calls(&self, from: Endpoint, to: usize) -> bool {
        from != Endpoint::Outside && self.network.hidden.contains(&to)
    }

    pub fn is_hidden(&self, node: NodeId) -> bool {
        self.host_of(node).is_some_and(|host| self.network.hidden.contains(&host))
    }

    /// Whether the leader might still consider the node unreachable, for example because it knows
    /// only the node's former address.
    pub fn was_not_reached(&self, node: NodeId) -> bool {
        self.network.not_reached_at.get(&node).is_some_and(|at| at + TESTED_AGAIN_MS > self.now)
    }

    /// Changes the address of `victim`, or of all machines at once, and restarts the affected
    /// processes.
    pub fn change_addresses(&mut self, victim: usize) {
        let all = self.rng.chance(400);
        let hosts = if all { self.hosts() } else { vec![victim] };
        self.network.has_moved = true;
        self.counts.add(if all { Count::AllMoved } else { Count::MachinesMoved });
        for host in hosts {
            let number = self.id();
            self.machines[host].moved_to =
                Some(format!("10.9.{}.{}:5080", number / 250, number % 250));
            let runs = self.is_up(host) && !self.hangs(host);
            if runs {
                self.stop_process(host);
                self.boot_later(host);
            }
        }
    }

    /// A node that was off while all its managers were replaced cannot find the cluster. The status
    /// shows the node as lost, and the user gives it new seeds (`docs/concepts/membership.md`).
    pub fn give_seeds_to_stranded_nodes(&mut self) {
        let is_stranded = |host: usize| {
            let Some(replica) = self
                .replica(host)
                .filter(|replica| replica.consensus().is_none_or(|seat| !seat.is_leader()))
            else {
                return false;
            };
            let seeds = self.machines[host].identity.seeds.iter().map(|seed| &seed.address);
            let members = replica
                .state()
                .nodes
                .servers_and_devices()
                .filter(|_| replica.consensus().is_some())
                .map(|node| &node.address);
            seeds
                .chain(members)
                .all(|address| self.host_at(address).is_none_or(|there| there == host))
        };
        self.network.has_moved |= self.hosts().into_iter().any(is_stranded);
    }

    /// Whether the daemon on this machine knows the present leader. A stranded node does not,
    /// although it may not count as lost yet.
    pub fn knows_leader(&self, host: usize) -> bool {
        self.machines[host].leader_known()
            == self.leader().map(|leader| self.machines[leader].identity.node)
    }

    /// The user removes lost nodes whose machines no provider reports on. The cluster may have
    /// refused an earlier request, because the node had the newest copy of a volume.
    pub fn remove_gone_nodes(&mut self) {
        let Some(state) =
            self.leader().and_then(|leader| self.replica(leader)).map(|replica| replica.state())
        else {
            return;
        };
        let gone = self
            .machines
            .iter()
            .filter(|machine| machine.gone && machine.instance.is_none())
            .map(|machine| machine.identity.node);
        let ops: Vec<WriteOp> = gone
            .filter(|node| state.is_lost(*node))
            .map(|node| WriteOp::NodeRemove(node.to_string()))
            .collect();
        if self.workload.admin_is_idle() {
            self.workload.admin.todo.extend(ops);
        }
    }

    /// The machine that accepts a connection from `host` at this address.
    fn connect_to(&self, host: usize, address: &str) -> Option<usize> {
        let from = Endpoint::Host(host);
        let there = self
            .host_at(address)
            .filter(|there| self.is_up(*there) && !self.refuses_calls(from, *there));
        let is_open = |there: &usize| {
            let to = Endpoint::Host(*there);
            !self.network.is_cut(from, to)
                && !self.network.is_cut(to, from)
                && self.machines[*there].paused_until <= self.now
        };
        there.filter(is_open)
    }

    /// Carries out `Effect::Probe`.
    pub fn probe(&mut self, host: usize, node: NodeId, address: &str) {
        let is_open = self.connect_to(host, address).is_some();
        let life = Some(self.machines[host].life);
        let ends = self.now + if is_open { 10 } else { 3_000 };
        self.at(ends, Event::Tell { host, life, input: Input::Probed { node, is_open } });
    }

    /// Carries out `Effect::TestReachability`.
    pub fn test_reach(&mut self, host: usize, node: NodeId, address: String) {
        let obstacle = match self.connect_to(host, &address) {
            Some(there) if self.machines[there].identity.node == node => None,
            Some(_) => Some(UnreachableCause::OtherNode),
            None => Some(UnreachableCause::NoConnection),
        };
        let obstacle = if self.mutant == Some(Mutant::NeverUnreachable) { None } else { obstacle };
        if obstacle.is_some() {
            self.network.not_reached_at.insert(node, self.now);
        }
        let life = Some(self.machines[host].life);
        let takes = if obstacle.is_none() { (1, 50) } else { (1, 3_000) };
        self.later(
            takes,
            Event::Tell {
                host,
                life,
                input: Input::ReachabilityTested { node, address, obstacle },
            },
        );
    }
}

/// One possible ending of a history (see `epilogue.rs`): a machine no longer accepts connections.
/// The other nodes must manage the cluster without that machine, and the status must report it as
/// unreachable. The machine must stay in the cluster.
pub fn play_in(world: &mut World) {
    // Wait until the timers of earlier network faults have fired. Each timer heals the whole
    // network, so it would also end the new fault.
    world.run_until(world.now + world.options.hide_ms.1.max(world.options.partition_ms.1));
    let Some(leader) = world.leader() else { return };
    let voters = membership(world, leader).voters.len();
    let up: Vec<usize> = world
        .hosts()
        .into_iter()
        .filter(|host| world.is_up(*host) && (*host != leader || voters > 2))
        .collect();
    let Some(host) = world.rng.pick(&up).copied().filter(|host| world.knows_leader(*host)) else {
        return;
    };
    world.note(55, host as u64, || format!("n{host} can no longer be called"));
    world.network.hidden.insert(host);
    let end = world.now + WITHOUT_WITHIN_MS;
    let mut calm = 0;
    while calm < 4 {
        world.run_until(world.now + LOOK_EVERY_MS);
        let missing = world
            .missing()
            .or_else(|| is_green(world, host).then(|| "the status names no problem".to_owned()));
        calm = if missing.is_none() { calm + 1 } else { 0 };
        if let Some(missing) = missing
            && world.now > end
        {
            panic!(
                "violation: n{host} is unreachable, and the others are not at rest after {} s: \
                 {missing}",
                WITHOUT_WITHIN_MS / 1000
            );
        }
    }
    world.counts.add(Count::Hidden);
    world.network.hidden.clear();
    settle(world);
}

/// True unless the leader's status reports this machine's node as unreachable, and for a manager as
/// a problem too.
fn is_green(world: &mut World, host: usize) -> bool {
    let node = world.machines[host].identity.node;
    let Some(Answer::Read { view: QueryResult::Status(status), .. }) =
        world.ask(None, Request::Read { stale: false, query: Query::Status }, 4_000)
    else {
        return true;
    };
    let why = status.unreachable.get(&node);
    let state =
        world.leader().and_then(|leader| world.replica(leader)).map(|replica| replica.state());
    let is_member =
        state.is_none_or(|state| state.nodes.get(&node).is_some_and(|node| node.member.is_some()));
    why.is_none_or(|why| is_member && !status.problem_texts().contains(why))
}
