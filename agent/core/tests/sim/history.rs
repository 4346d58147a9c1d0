//! Runs one *history*: a complete simulation with one seed. In the first phase, any fault may
//! happen, and the cluster must do nothing wrong (safety). In the second phase, there are no
//! faults, and the cluster must come to rest (liveness). The cluster is *at rest* when it has
//! reached the desired state and nothing changes any more.

use crate::{
    cluster::{
        forks,
        time::{LED_MS, is_booting},
    },
    counts::{Count, Counts},
    epilogue,
    network::authority::RENEWED_SOON_MS,
    projects::scripts::UPDATE_DEADLINE_MS,
    services::containers::machines_with_data,
    world::{World, node::Process},
};
use disco_core::logic::{raft::RaftNode, replica::Replica};
use disco_model::{
    base::limits::SETUP_MS_MAX,
    cluster::node::{NodeState, Role},
    machines::instance::InstanceState,
};

/// How long the cluster may take to come to rest after all faults have ended.
const SETTLE_MAX_MS: u64 = 90_000;
/// The extra time allowed if the cluster has to abandon a launch. The leader waits this long for a
/// machine to join before it launches another one.
const ABANDONED_LAUNCH_MS: u64 = 60_000;
/// If no node leads for this long, a user starts all stopped machines.
const LEADERLESS_MS: u64 = 8_000;
/// After this time, the user looks for nodes that cannot find the cluster, or whose machines are
/// gone.
const STRANDED_MS: u64 = 60_000;
pub const LOOK_EVERY_MS: u64 = 250;
/// Once the cluster has come to rest, any delayed changes must be complete within this time.
const REST_WITHIN_MS: u64 = 20_000;

pub struct Outcome {
    pub hash: u64,
    pub counts: Counts,
}

/// # Panics
/// When a checker finds a violation, or the cluster does not come to rest.
pub fn play_in(world: &mut World) {
    if world.options.forks {
        return forks::play_in(world);
    }
    if world.options.load {
        return crate::machines::load::play_in(world);
    }
    if world.options.memory {
        return crate::services::memory::play_in(world);
    }
    if world.options.ties {
        return crate::services::ties::play_in(world);
    }
    if world.options.absences {
        return crate::services::absences::play_in(world);
    }
    if world.options.turns {
        return crate::devices::turns::play_in(world);
    }
    if world.options.losses {
        return crate::cluster::losses::play_in(world);
    }
    if world.options.mirrors {
        return crate::volumes::mirrors::play_in(world);
    }
    if world.options.everyday {
        return crate::projects::everyday::play_in(world);
    }
    if world.options.team {
        return crate::projects::team::play_in(world);
    }
    world.begin_workload();
    world.begin_faults();
    let safety = world.options.safety_ms;
    while world.now < safety {
        world.run_until((world.now + LED_MS).min(safety));
        world.look_who_leads();
    }
    world.heal();
    // Until their upgrade is finished, clusters of earlier releases count refused launches towards
    // the hourly limit of launches.
    let refused = if world.options.older_build { world.cloud.refused.len() } else { 0 };
    let launched = (world.cloud.by_operation.len() + refused) as u32;
    let nodes = world.rng.between(1, world.options.nodes_max.into()) as u32;
    world.note(20, nodes.into(), || format!("all faults have ended; {nodes} nodes are wanted"));
    world.workload.settle(nodes, launched);
    world.workload.closing = !world.options.busy_to_the_end;
    world.settle_services();
    settle(world);
    close(world);
    rest(world);
    world.check_notices();
    epilogue::play_in(world);
}

/// Lets the clients finish their requests, and checks that all their answers are linearizable.
pub fn close(world: &mut World) {
    world.workload.closing = true;
    finish_clients(world);
    let leader = world.leader().expect("a cluster at rest has a leader");
    world.read_the_end(leader);
    let checked = world.checkers.linear.check();
    world.counts.add_many(Count::LinearChecked, checked);
}

/// Checks that the cluster changes nothing while it gets no requests: no task moves, no election
/// happens, and no log entry is written. Earlier events may still have delayed effects, such as the
/// replacement of a voter with a better node. These effects must end within `REST_WITHIN_MS`.
fn rest(world: &mut World) {
    world.workload.quiet = true;
    let look = |world: &mut World| {
        // A CA change may still begin after its client has stopped waiting for the answer. The
        // administrator must then complete that change before the check can begin.
        if !world.workload.admin_is_idle() || !world.workload.clients_are_idle() {
            return None;
        }
        let missing = world.missing();
        let leader = world.leader()?;
        let replica = world.replica(leader)?;
        Some((leader, world.placement(replica), replica.applied(), missing))
    };
    let end = world.now + REST_WITHIN_MS + if world.options.public { RENEWED_SOON_MS } else { 0 };
    let mut before = look(world);
    let mut since = world.now;
    while world.now < since + world.options.rest_ms {
        world.run_until(world.now + LOOK_EVERY_MS);
        let after = look(world);
        if after.as_ref().is_none_or(|(.., missing)| missing.is_some()) || after != before {
            assert!(
                world.now < end,
                "violation: the cluster changed without a request: {before:?} became {after:?}"
            );
            (before, since) = (after, world.now);
        }
    }
    world.counts.add_many(Count::ServicesBlocked, world.workload.blocked);
}

pub fn finish(world: &World) -> Outcome {
    let mut counts = world.counts.clone();
    counts.add_many(Count::Events, world.trace.events);
    Outcome { hash: world.trace.hash, counts }
}

/// Runs the simulation until the cluster has come to rest.
pub fn settle(world: &mut World) {
    let healed = world.now;
    let mut leaderless_since = Some(world.now);
    let mut calm = 0;
    let mut boot_ms = 0;
    loop {
        world.run_until(world.now + LOOK_EVERY_MS);
        match world.leader() {
            Some(_) => leaderless_since = None,
            None => {
                let since = *leaderless_since.get_or_insert(world.now);
                if world.now > since + LEADERLESS_MS {
                    world.start_all();
                    leaderless_since = None;
                }
            }
        }
        world.watch_hanging();
        world.give_up_lost_data();
        world.upgrade_named_nodes();
        if world.now > healed + STRANDED_MS {
            world.give_seeds_to_stranded_nodes();
            world.remove_gone_nodes();
        }
        if world.now > healed + UPDATE_DEADLINE_MS {
            world.repeat_failed_apply();
        }
        let missing = world.missing();
        world.trace.line(world.now, || format!("not at rest because: {missing:?}"));
        calm = if missing.is_none() { calm + 1 } else { 0 };
        if calm == 2 {
            return;
        }

        // The time in which the leader waits for a machine to join does not count.
        let leader = world.leader().and_then(|host| world.replica(host));
        if leader.is_some_and(|leader| leader.state().machines().any(is_booting)) {
            boot_ms = (boot_ms + LOOK_EVERY_MS).min(2 * SETUP_MS_MAX);
        }
        let launch_ms =
            if world.times.launch_abandoned_at > healed { ABANDONED_LAUNCH_MS } else { 0 };
        // A certificate may become due just when everything else has come to rest.
        let extra_ms = boot_ms + launch_ms + if world.options.public { RENEWED_SOON_MS } else { 0 };
        if let Some(missing) = missing
            && world.now > healed + SETTLE_MAX_MS + extra_ms
        {
            panic!(
                "violation: not at rest {} s after the last fault: {missing}",
                (SETTLE_MAX_MS + extra_ms) / 1000
            );
        }
    }
}

fn finish_clients(world: &mut World) {
    let began = world.now;
    while !world.workload.clients_are_idle() {
        world.run_until(world.now + LOOK_EVERY_MS);
        // Clients can ask any node; nodes other than the leader redirect them to the leader.
        assert!(
            world.now < began + 60_000,
            "violation: a client got no answer from a healthy cluster"
        );
    }
}

impl World {
    /// The reason why the cluster is not at rest; `None` if it is at rest.
    pub fn missing(&mut self) -> Option<String> {
        if !self.workload.admin_is_idle() {
            return Some("the administrator waits for an answer".into());
        }
        let Some(leader) = self.leader() else { return Some("no node leads".into()) };
        if let Some(missing) = self.missing_upgrade(leader) {
            return Some(missing);
        }
        let applied = self.replica(leader).expect("a leader runs").applied();
        let applied_before = std::mem::replace(&mut self.checkers.applied_at_last_look, applied);
        // While clients write, the members may be an entry behind the leader at every look.
        let wanted = if self.workload.closing { applied } else { applied_before.min(applied) };
        let replica = self.replica(leader).expect("a leader runs");
        if let Some(missing) =
            self.missing_in(replica).or_else(|| self.missing_on_machines(replica, wanted))
        {
            return Some(missing);
        }
        if let Some(missing) =
            self.missing_certificates(leader).or_else(|| self.missing_time(leader))
        {
            return Some(missing);
        }
        let replica = self.replica(leader).expect("a leader runs");
        let (missing, blocked) = self.missing_tasks(replica.state());
        let missing =
            missing.or_else(|| self.missing_names(replica.state(), replica.state().stamp_ms));
        let missing = self.missing_disks(replica.state()).or(missing);
        self.workload.blocked = blocked;
        missing
    }

    fn missing_in(&self, replica: &Replica) -> Option<String> {
        let state = replica.state();
        let desired = self.workload.target;
        if state.desired_nodes != desired {
            return Some(format!(
                "{desired} nodes are wanted, but the state says {}",
                state.desired_nodes
            ));
        }
        if let Some(node) =
            state.nodes.servers_and_devices().find(|node| node.state != NodeState::Ready)
        {
            return Some(format!(
                "node {} is {}: {}",
                node.id,
                node.state.as_str(),
                node.lost_reason
            ));
        }
        // Nodes that a user started by hand count towards the wanted number, so the cluster
        // launches fewer machines. But the arrival of such a node never makes the cluster terminate
        // a launched machine.
        let launched = state
            .nodes
            .servers_and_devices()
            .filter(|node| state.instance_of(node.id).is_some())
            .count();
        let by_hand = state.nodes.servers_and_devices().len() - launched;
        // Machines with volumes stay, even if there are more of them than wanted.
        if launched > machines_with_data(state).max(desired as usize)
            || launched + by_hand < desired as usize
        {
            let instances: Vec<_> =
                state.instances.values().filter(|instance| !instance.ended()).collect();
            return Some(format!(
                "{launched} nodes on instances and {by_hand} others, {desired} are wanted; \
                 {instances:?}"
            ));
        }
        let hidden = state
            .nodes
            .servers_and_devices()
            .filter(|node| node.admitted_role == Role::Manager && self.is_hidden(node.id))
            .count();
        let able = state
            .nodes
            .servers_and_devices()
            .filter(|node| node.admitted_role == Role::Manager && !self.is_hidden(node.id))
            .count();
        let odd = if able % 2 == 1 { able } else { able.saturating_sub(1) };
        let wanted = odd.min(self.workload.managers as usize);
        // The cluster launches no replacement for a machine that accepts no connections, so there
        // may be fewer managers than wanted.
        let least = (self.workload.managers.min(desired) as usize).saturating_sub(hidden);
        if able < least {
            return Some(format!("only {able} nodes can vote, but {least} are wanted"));
        }
        let group = replica.consensus().expect("a leader has a seat").membership();
        let learners = able.min(self.workload.managers as usize) - wanted;
        // A learner that accepts no connections may keep its seat, as a lost learner does. Do not
        // count it.
        let reached = group.learners.iter().filter(|member| {
            state.node_of_member(**member).is_none_or(|node| !self.is_hidden(node.id))
        });
        if reached.count() != learners {
            return Some(format!("learners are {:?}, {learners} are wanted", group.learners));
        }
        if group.voters.len() != wanted || group.is_joint() {
            return Some(format!(
                "voters are {:?} (joint: {}), {wanted} are wanted",
                group.voters,
                group.is_joint()
            ));
        }
        let running = |state| state == InstanceState::Running;
        let live: Vec<_> = state
            .instances
            .values()
            .filter(|i| !matches!(i.state, InstanceState::Terminated | InstanceState::Failed))
            .collect();
        if let Some(instance) = live.iter().find(|instance| !running(instance.state)) {
            return Some(format!("{instance:?}"));
        }
        (live.len() != launched)
            .then(|| format!("{} instances recorded, {launched} are nodes", live.len()))
    }

    /// `wanted`: the log index that every member must have applied.
    fn missing_on_machines(&self, replica: &Replica, wanted: u64) -> Option<String> {
        if let Some(host) = self
            .machines
            .iter()
            .position(|machine| matches!(machine.process, Some(Process::Joining { .. })))
        {
            return Some(format!("n{host} still asks to join"));
        }
        let state = replica.state();
        let active = self.cloud.active();
        let launched = state
            .nodes
            .servers_and_devices()
            .filter(|node| state.instance_of(node.id).is_some())
            .count();
        if active != launched {
            return Some(format!(
                "the provider bills {active} instances, but only {launched} are nodes"
            ));
        }
        for node in state.nodes.servers_and_devices() {
            let host = self.host_of(node.id)?;
            let Some(there) = self.replica(host) else {
                return Some(format!("n{host} does not run"));
            };
            let seat = there.consensus().map(RaftNode::member);
            if self.machines[host].disk.keyring.is_some() != seat.is_some() {
                return Some(format!("n{host} has the seat {seat:?}; keyring: {}", seat.is_none()));
            }
            if seat != node.member {
                return Some(format!("n{host} has the seat {seat:?}, not {:?}", node.member));
            }
            if seat.is_some()
                && !self.is_hidden(node.id)
                && !(wanted..=replica.applied()).contains(&there.applied())
            {
                return Some(format!(
                    "n{host} has applied {} of {}",
                    there.applied(),
                    replica.applied()
                ));
            }
        }
        None
    }
}
