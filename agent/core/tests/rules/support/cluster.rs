//! A cluster for tests of services: only the replicated state, without Raft, network or real
//! clocks. It applies commands from two sources: the tests and the leader's plan.

use super::turns::Behaviour;
use disco_core::logic::{
    clock::ClusterClock,
    plan::{self, Decision, LeaderObservations, PlanInput, PlannedCall, UnplacedReplicas},
    raft::Membership,
    state::{CommandOutcome, State},
};
use disco_model::{
    base::{
        ids::{ClusterId, MemberId, NodeId, Now},
        limits::ORDER_WAITS_MS,
    },
    cluster::node::NodeState,
    command::{Command, FEATURE_LEVEL_MAX, JoiningNode, Proposal},
    network::table::NetworkAttachment,
    services::{
        condition::Condition,
        container::{ContainerSpec, Image},
        service::{Replicas, ServiceSpec},
        service_record::ServiceRecord,
        task::{ProcessExit, TaskNumber, TaskRecord, TaskReport, TaskState},
    },
    volumes::{
        copies::BackupRecord,
        host_paths::{FolderSize, PathContent},
        volume::VolumeChange,
    },
};
use std::collections::BTreeMap;

pub struct Cluster {
    pub state: State,
    pub index: u64,
    pub now: Now,
    pub observed: LeaderObservations,
    pub has_provider: bool,
    /// The login that sends the commands.
    pub login: Option<&'static str>,
    /// The nodes, and the paths at which they have files. Those below /nfs are on a share.
    pub files: Vec<(u64, &'static str)>,
    /// The size of each node's folders, if it is not 100.
    pub folder_bytes: BTreeMap<u64, u64>,
    pub folder_digests: BTreeMap<u64, u64>,
    clock: ClusterClock,
}

fn joiner(id: u64, memory: u64) -> JoiningNode {
    JoiningNode {
        id: NodeId(id),
        name: format!("n{id}"),
        address: format!("127.0.0.{id}:5080"),
        public_key: vec![id as u8; 32],
        cpus: 2,
        memory,
        labels: BTreeMap::new(),
        instance: None,
        feature_level: FEATURE_LEVEL_MAX,
    }
}

pub fn spec(program: &str, copies: u32) -> ServiceSpec {
    ServiceSpec {
        command: vec![program.into()],
        replicas: Replicas::Count(copies),
        ..ServiceSpec::default()
    }
}

pub fn container(program: &str, copies: u32) -> ServiceSpec {
    ServiceSpec {
        container: Some(ContainerSpec::new(Image { name: "box".into(), digest: None }).into()),
        ..spec(program, copies)
    }
}

pub fn copy(at_ms: u64) -> BackupRecord {
    BackupRecord {
        snapshot: format!("{at_ms:016x}{:048}", 0),
        at_ms,
        bytes: 5,
        is_verified: true,
        details: None,
    }
}

impl Cluster {
    /// A cluster of this many nodes, n1 to nN, each with 1 GiB and two cores.
    pub fn new(nodes: u64) -> Cluster {
        let state = State::genesis(ClusterId(1), "c".into(), vec![], joiner(1, 1 << 30), 1_000);
        let now = Now { mono: 100_000, wall: 1_000_000 };
        let mut cluster = Cluster {
            state,
            index: 1,
            now,
            observed: LeaderObservations::new(now.mono),
            has_provider: false,
            login: None,
            files: vec![],
            folder_bytes: BTreeMap::new(),
            folder_digests: BTreeMap::new(),
            clock: ClusterClock::new(1, 1_000, 0),
        };
        for id in 2..=nodes {
            cluster.add(id);
        }
        cluster
    }

    pub fn add(&mut self, id: u64) {
        let mut record = self.state.nodes[&NodeId(1)].clone();
        let JoiningNode { id, name, address, public_key, .. } = joiner(id, 1 << 30);
        (
            record.id,
            record.name,
            record.address,
            record.public_key,
            record.member,
            record.has_joined_raft,
        ) = (id, name, address, public_key, None, false);
        record.host = None;
        self.state.nodes.insert(id, record);
    }

    pub fn label(&mut self, node: u64, key: &str, value: &str) {
        self.state
            .nodes
            .get_mut(&NodeId(node))
            .expect("the node exists")
            .labels
            .insert(key.into(), value.into());
    }

    pub fn apply(&mut self, command: Command) -> CommandOutcome {
        self.index += 1;
        let proposal = Proposal {
            stamp_ms: self.now.wall,
            term: 1,
            request: None,
            command,
            fence: None,
            author: self.login.map(String::from),
        };
        let outcome = self.state.apply(self.index, 1, proposal).1;
        self.clock.applied(self.index, self.state.stamp_ms, self.now.mono);
        outcome
    }

    /// Declares a service, and makes the copies for which it would wait.
    pub fn set(&mut self, name: &str, spec: ServiceSpec) {
        let outcome = self.apply(Command::ServiceSet { name: name.into(), spec: Box::new(spec) });
        assert_eq!(outcome, CommandOutcome::Done);
        while !self.state.awaited_volumes().is_empty() {
            let (repository, _) = self
                .state
                .repositories()
                .find(|(_, copies)| copies.is_due)
                .expect("an awaited copy is due");
            self.apply(Command::Volume(VolumeChange::Copied {
                repository,
                backup: copy(self.state.stamp_ms),
            }));
        }
    }

    pub fn with_plan_input<T>(&self, f: impl Fn(&PlanInput) -> T) -> T {
        f(&PlanInput {
            state: &self.state,
            membership: &Membership {
                voters: vec![MemberId(1)],
                learners: vec![],
                outgoing: vec![],
                pending: true,
            },
            observed: &self.observed,
            me: NodeId(1),
            now: self.now,
            clock: &self.clock,
            lost_after_ms: 5_000,
            swap_after_ms: 60_000,
            join_expires_ms: 600_000,
            upgrade_finishes_after_ms: 3_600_000,
            has_provider: self.has_provider,
            authority: None,
            order_waits_ms: ORDER_WAITS_MS,
            caught_up: &|_| true,
        })
    }

    pub fn unplaced(&self) -> UnplacedReplicas {
        self.with_plan_input(plan::unplaced)
    }

    pub fn condition(&self, service: &str) -> Condition {
        self.with_plan_input(|input| plan::conditions(input, &plan::unplaced(input)))[service]
            .clone()
    }

    pub fn notes(&self) -> Vec<String> {
        [self.with_plan_input(plan::backup_notes), self.with_plan_input(plan::memory_notes)]
            .concat()
    }

    pub fn problems(&self) -> Vec<String> {
        let problems = self.with_plan_input(|input| plan::problems(input, &plan::unplaced(input)));
        problems.into_iter().map(|problem| problem.to_string()).collect()
    }

    /// Runs the plan once. Applies its commands about services and tasks, and returns them.
    pub fn plan(&mut self) -> Vec<Command> {
        self.observed.watch(&self.state, self.now.mono);
        self.answer_about_paths();
        let is_tested =
            |c: &Command| !matches!(c, Command::NodeState { .. } | Command::MemberAssign(_));
        let decisions = self
            .with_plan_input(plan::decide)
            .into_iter()
            .filter_map(|d| if let Decision::Propose(c) = d { Some(c) } else { None });
        let commands: Vec<Command> = decisions.filter(is_tested).collect();
        for command in commands.clone() {
            self.observed.proposed(&command, self.now.mono);
            let outcome = self.apply(command.clone());
            assert_eq!(
                outcome,
                CommandOutcome::Done,
                "the state refused a planned command: {command:?}"
            );
        }
        commands
            .into_iter()
            .filter(|command| {
                !matches!(
                    command,
                    Command::Volume(VolumeChange::Waited(_) | VolumeChange::BackupsDue(_))
                )
            })
            .collect()
    }

    fn answer_about_paths(&mut self) {
        let mut specs = self.state.services.values().flat_map(|service| service.specs.values());
        if specs.all(|spec| {
            spec.host_paths().next().is_none()
                && spec.host_dependencies().is_empty()
                && spec.cdi_devices().next().is_none()
        }) {
            return;
        }
        for call in self.calls() {
            if let PlannedCall::MeasureFolder { path, nodes } = &call {
                let size = |node: &NodeId| FolderSize {
                    bytes: self.folder_bytes.get(&node.0).copied().unwrap_or(100),
                    digest: self.folder_digests.get(&node.0).copied().unwrap_or(0),
                };
                let sizes = nodes.iter().map(|node| (*node, size(node))).collect();
                self.observed.host_paths.sizes.begin(&self.state, path, self.now.mono);
                self.observed.host_paths.sizes.end(path, sizes, self.now.mono);
            }
            let PlannedCall::InspectPaths { node, paths } = call else { continue };
            let content = |path: &str| PathContent {
                has_files: self.files.contains(&(node.0, path)),
                is_shared: path.starts_with("/nfs/"),
            };
            let found = paths.iter().map(|path| (path.clone(), content(path))).collect();
            self.observed.host_paths.set(node, paths, Some(found), self.now.mono);
        }
    }

    /// The calls that the plan wants to make, except `PlannedCall::TestConnection`.
    pub fn calls(&self) -> Vec<PlannedCall> {
        self.with_plan_input(plan::decide)
            .into_iter()
            .filter_map(|d| if let Decision::Call(call) = d { Some(call) } else { None })
            .filter(|call| !matches!(call, PlannedCall::TestConnection { .. }))
            .collect()
    }

    /// Simulates the task's node reporting the task's state.
    pub fn report(&mut self, number: TaskNumber, state: TaskState, restarts: u32, error: &str) {
        let Some(node) = self.state.tasks.get(&number).map(|t| t.node) else { return };
        let exit = (!error.is_empty()).then_some(ProcessExit::Code(1));
        let task = &self.state.tasks[&number];
        // A process stays connected as it was started.
        let attachment = if task.last_report.pid == 0 {
            task.address.map(|_| NetworkAttachment::Routed)
        } else {
            task.last_report.attachment
        };
        let seen = TaskReport {
            state,
            exit,
            attachment,
            error: error.into(),
            restarts,
            pid: 1,
            ..TaskReport::pending(number)
        };
        self.apply(Command::TaskSeen { node, tasks: vec![seen] });
    }

    /// Simulates a report that differs from the last one.
    pub fn report_change(&mut self, number: TaskNumber, change: impl FnOnce(&mut TaskReport)) {
        let TaskRecord { node, last_report: mut seen, .. } = self.state.tasks[&number].clone();
        change(&mut seen);
        self.apply(Command::TaskSeen {
            node,
            tasks: self.state.changed_task_reports(node, &[seen]),
        });
    }

    /// Declares a service, and settles.
    pub fn run(&mut self, name: &str, spec: ServiceSpec) {
        self.set(name, spec);
        self.settle();
    }

    /// Loses a node for so long that its tasks move.
    pub fn lose(&mut self, node: NodeId) {
        self.mark_lost(node.0);
        self.advance(6_000);
        self.settle();
    }

    /// The service's newest wanted task.
    pub fn newest(&self, name: &str) -> TaskRecord {
        self.state
            .tasks_of(name)
            .filter(|task| task.should_run)
            .last()
            .expect("the service has a task")
            .clone()
    }

    /// Simulates the nodes that are not lost. They report wanted tasks as running and all other
    /// tasks as ended. A wanted task whose program is called `broken` is reported as failing.
    /// They also make the last pass of an update's backup.
    pub fn run_orders(&mut self) {
        self.report_tasks();
        let passes = self.state.repositories().filter(|(_, repository)| {
            repository.is_due && self.state.is_in_last_pass(repository.volume_name())
        });
        for repository in passes.map(|(number, _)| number).collect::<Vec<_>>() {
            let backup = copy(self.state.stamp_ms);
            self.apply(Command::Volume(VolumeChange::Copied { repository, backup }));
        }
    }

    /// Like `run_orders`, but makes no backup.
    pub fn report_tasks(&mut self) {
        let here = |t: &&TaskRecord| {
            self.state.nodes.get(&t.node).is_some_and(|n| n.state != NodeState::Lost)
        };
        let tasks: Vec<TaskRecord> = self.state.tasks.values().filter(here).cloned().collect();
        let in_turns = self.report_turns(|cluster, task| {
            if cluster.is_broken(task) { Behaviour::Crashes } else { Behaviour::Works }
        });
        for task in tasks.into_iter().filter(|task| !in_turns.contains(&task.number)) {
            match (task.should_run, self.is_broken(&task)) {
                (false, _) => self.report(task.number, TaskState::Exited, 0, ""),
                (true, true) => self.report(task.number, TaskState::Starting, 5, "exit code 1"),
                (true, false) => self.report(task.number, TaskState::Running, 0, ""),
            }
        }
    }

    fn is_broken(&self, task: &TaskRecord) -> bool {
        let spec = self.state.services.get(&task.service).and_then(|s| s.specs.get(&task.version));
        spec.is_some_and(|spec| spec.command[0] == "broken")
    }

    /// Resets the leader's clock to the time stamp of the newest log entry, as the leader does
    /// after `ClockSetBack`.
    pub fn forget_clock(&mut self) {
        self.clock = ClusterClock::new(self.index, self.state.stamp_ms, self.now.mono);
    }

    /// Repeats `plan` and `run_orders` until the plan proposes nothing more. Panics after 60
    /// rounds.
    pub fn settle(&mut self) {
        for _ in 0..60 {
            self.run_orders();
            if self.plan().is_empty() {
                return;
            }
        }
        panic!("after 60 rounds, the plan still proposes commands: {:?}", self.state.tasks);
    }

    /// Marks a node as lost from now on.
    pub fn mark_lost(&mut self, node: u64) {
        self.apply(Command::NodeState {
            node: NodeId(node),
            state: NodeState::Lost,
            reason: "silent".into(),
        });
    }

    pub fn advance(&mut self, ms: u64) {
        self.now = Now { mono: self.now.mono + ms, wall: self.now.wall + ms };
        for node in self.state.nodes.servers_and_devices().filter(|n| n.state != NodeState::Lost) {
            self.observed.hear(node.id, self.now.mono);
        }
    }

    /// Simulates a change of leader. The new leader's clock is ahead by `ahead_ms`.
    pub fn change_leader(&mut self, ahead_ms: u64) {
        self.now.wall += ahead_ms;
        self.observed = LeaderObservations::new(self.now.mono);
    }

    pub fn service(&self, name: &str) -> &ServiceRecord {
        &self.state.services[name]
    }

    /// The service's wanted tasks as `node:program`, sorted by task number.
    pub fn tasks(&self, name: &str) -> Vec<String> {
        let program =
            |t: &TaskRecord| self.state.services[name].specs[&t.version].command[0].clone();
        self.state
            .tasks_of(name)
            .filter(|t| t.should_run)
            .map(|t| format!("{}:{}", t.node.0, program(t)))
            .collect()
    }

    /// The number of the service's wanted tasks on each node, n1 first.
    pub fn spread(&self, name: &str) -> Vec<usize> {
        let on = |node: NodeId| {
            self.state.tasks_of(name).filter(|t| t.should_run && t.node == node).count()
        };
        self.state.nodes.ids_of_servers_and_devices().map(|node| on(*node)).collect()
    }
}
