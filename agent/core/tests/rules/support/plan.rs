//! A small cluster for tests of the leader's plan.

pub use disco_core::logic::{
    clock::ClusterClock,
    plan::{
        self, ConnectAttempt, Decision, LeaderObservations, PlanInput, PlannedCall,
        ProviderPolling, RecordedInstance,
    },
    raft::{Membership, MembershipChange},
    state::State,
};
pub use disco_model::{
    base::{
        ids::{ClusterId, MemberId, NodeId, Now, OperationId},
        limits::{HANGS_AFTER_MS, ORDER_WAITS_MS},
    },
    cluster::{
        node::{NodeRecord, NodeState, Role},
        settings::BelowMin,
    },
    command::{Command, FEATURE_LEVEL_MAX, JoiningNode},
    machines::instance::{
        EndReason, InstanceDesired, InstanceObservation, InstanceRecord, InstanceState, parameter,
    },
};
pub use std::collections::BTreeMap;

/// The time in most tests. `mono` equals `wall`, as if the leader's process had started at the
/// cluster's time 0.
pub const NOW: Now = Now { mono: 10_000_000, wall: 10_000_000 };

pub struct Play {
    pub state: State,
    pub group: Membership,
    pub observed: LeaderObservations,
    pub clock: ClusterClock,
    pub lagging: Vec<MemberId>,
    pub now: Now,
}

pub fn node(id: u64, state: NodeState, member: Option<u64>) -> NodeRecord {
    NodeRecord {
        id: NodeId(id),
        name: format!("n{id}"),
        address: format!("127.0.0.{id}:5080"),
        public_key: vec![id as u8; 32],
        state,
        member: member.map(MemberId),
        cpus: 1,
        memory: 1,
        labels: BTreeMap::new(),
        instance: Some(format!("i-{id}")),
        joined_ms: id,
        lost_reason: String::new(),
        feature_level: FEATURE_LEVEL_MAX,
        admitted_role: Role::Manager,
        since_ms: 9_000_000,
        has_joined_raft: member.is_some(),
        leaving: false,
        drained: false,
        preference: None,
        certificate_status: Default::default(),
        label_limits: None,
        token: None,
        program: None,
        last_memory_kill: None,
        uses_device_port: None,
        shutdown: None,
        machine_boot: None,
        host: None,
        offer: None,
        docker: None,
        architecture: None,
    }
}

/// Makes a cluster. Each item of `nodes` is (node id, node state, seat). Node 1 leads and has
/// seat 1. Each node has its own running instance.
pub fn play(nodes: &[(u64, NodeState, Option<u64>)], voters: &[u64], learners: &[u64]) -> Play {
    let first = JoiningNode {
        id: NodeId(1),
        name: "n1".into(),
        address: "127.0.0.1:5080".into(),
        public_key: vec![1; 32],
        cpus: 1,
        memory: 1,
        labels: BTreeMap::new(),
        instance: None,
        feature_level: FEATURE_LEVEL_MAX,
    };
    let mut state = State::genesis(ClusterId(1), "c".into(), vec![], first, 1_000);
    let mut observed = LeaderObservations::new(0);
    for (id, node_state, member) in nodes {
        state.nodes.insert(NodeId(*id), node(*id, *node_state, *member));
        let operation = OperationId { cluster: ClusterId(1), epoch: 0, index: *id };
        let instance = InstanceRecord {
            operation,
            ordinal: *id as u32,
            id: Some(format!("i-{id}")),
            address: String::new(),
            state: InstanceState::Running,
            desired: InstanceDesired::Running,
            node: Some(NodeId(*id)),
            launched_ms: 1_000,
            problem: String::new(),
            since_ms: 1_000,
            parameters: BTreeMap::new(),
            site: None,
        };
        state.instances.insert(operation, instance);
        if *node_state != NodeState::Lost {
            observed.hear(NodeId(*id), NOW.mono);
            observed.tested(
                NodeId(*id),
                ConnectAttempt {
                    address: node(*id, *node_state, *member).address,
                    obstacle: None,
                    is_new: false,
                },
                NOW.mono,
            );
        }
    }
    state.desired_nodes = nodes.len() as u32;
    state.next_ordinal = nodes.len() as u32 + 1;
    state.next_member = 50;
    let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
    let group = Membership {
        voters: ids(voters),
        learners: ids(learners),
        outgoing: vec![],
        pending: false,
    };
    let seen: Vec<InstanceObservation> = Vec::new();
    observed.described(&seen, &[], NOW.mono);
    Play { state, group, observed, clock: ClusterClock::new(0, 0, 0), lagging: vec![], now: NOW }
}

impl Play {
    pub fn decide(&self) -> Vec<Decision> {
        self.with_plan_input(plan::decide)
    }

    pub fn can_change_role(&self, id: u64, role: Role) -> Result<(), String> {
        self.with_plan_input(|input| plan::can_change_role(input, NodeId(id), role))
    }

    pub fn problems(&self) -> Vec<String> {
        let problems = self.with_plan_input(|input| plan::problems(input, &plan::unplaced(input)));
        problems.into_iter().map(|problem| problem.to_string()).collect()
    }

    pub fn with_plan_input<T>(&self, f: impl Fn(&PlanInput) -> T) -> T {
        let caught_up = |m: MemberId| !self.lagging.contains(&m);
        f(&PlanInput {
            state: &self.state,
            membership: &self.group,
            observed: &self.observed,
            me: NodeId(1),
            now: self.now,
            clock: &self.clock,
            lost_after_ms: 5_000,
            swap_after_ms: 60_000,
            join_expires_ms: 600_000,
            upgrade_finishes_after_ms: 3_600_000,
            has_provider: true,
            authority: None,
            order_waits_ms: ORDER_WAITS_MS,
            caught_up: &caught_up,
        })
    }

    /// Simulates an answer from the provider that lists every machine and confirms the memory size
    /// that each node reports.
    pub fn list_machines(&mut self) {
        let memory = |i: &InstanceRecord| {
            i.node.and_then(|node| self.state.nodes.get(&node)).map(|node| node.memory)
        };
        let seen = |i: &InstanceRecord| InstanceObservation {
            id: i.id.clone().unwrap_or_default(),
            operation: Some(i.operation),
            address: String::new(),
            state: i.state,
            public_address: String::new(),
            memory: memory(i),
            zone: None,
            aborted: None,
        };
        let known = |i: &InstanceRecord| RecordedInstance {
            operation: i.operation,
            id: i.id.clone(),
            expected: true,
            node_address: None,
        };
        let seen: Vec<InstanceObservation> = self.state.instances.values().map(seen).collect();
        let known: Vec<RecordedInstance> = self.state.instances.values().map(known).collect();
        self.observed.described(&seen, &known, NOW.mono);
    }

    pub fn instance(&mut self, id: u64) -> &mut InstanceRecord {
        self.state.instances.values_mut().find(|i| i.ordinal == id as u32).expect("the node exists")
    }
}

pub const READY: NodeState = NodeState::Ready;
pub const LOST: NodeState = NodeState::Lost;

pub fn joint(voters: &[u64], learners: &[u64], remove: &[u64]) -> Decision {
    let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
    Decision::Change(MembershipChange::Joint {
        voters: ids(voters),
        learners: ids(learners),
        remove: ids(remove),
    })
}

pub fn prefer(play: &mut Play, id: u64, role: Role) {
    play.state.nodes.get_mut(&NodeId(id)).expect("the node exists").preference = Some(role);
}

/// Three voters and a fourth node that is ready. The set of voters has been the same for a minute.
pub fn calm_four() -> Play {
    let four = [(1, READY, Some(1)), (2, READY, Some(2)), (3, READY, Some(3)), (4, READY, None)];
    let mut play = play(&four, &[1, 2, 3], &[]);
    play.state.nodes.servers_and_devices_mut().for_each(|n| n.memory = 1 << 30);
    play.observed.watch_voters(play.group.voters.clone(), NOW.mono - 60_000);
    play
}
