//! A history of three small nodes whose services declare no memory. A node that runs out of it
//! kills its largest task. A leak must cause that, and be reported. A failover or an update must not.

use crate::{
    cluster::forks::{keep_machines, write},
    mutants::Mutant,
    services::tasks::TaskStep,
    world::World,
};
use disco_core::logic::state::State;
use disco_model::{
    base::limits::SELF_TEST_EVERY_MS,
    cluster::{
        memory::{KillCause, MachineMemory, MemoryKill, MemoryReport},
        node::NodeState,
        node_memory::NodeMemory,
    },
    command::Command,
    io::Input,
    services::{
        service::ServiceSpec,
        service_record::Rollout,
        task::{ProcessExit, TaskNumber},
    },
};
use std::collections::BTreeMap;

const TOTAL: u64 = 1 << 30;
const FOR_TASKS: u64 = 900 << 20;
const SMALL: u64 = 5 << 20;
/// It fits on a node once.
const LARGE: u64 = 550 << 20;
const SERVICES: [&str; 4] = ["a", "b", "c", "d"];
const STEP_MS: u64 = 50;
const WITHIN_MS: u64 = 120_000;
/// A measurement has reached the leader, and from there the other managers.
const KNOWN_AFTER_MS: u64 = 3 * SELF_TEST_EVERY_MS;

struct SmallNodes<'a> {
    world: &'a mut World,
    large: Vec<String>,
    /// The task that leaks, and what it has gained.
    leak: Option<(TaskNumber, u64)>,
    /// By host.
    kills: BTreeMap<usize, Vec<MemoryKill>>,
    /// By host: the daemon's process, and its next measurement.
    due: BTreeMap<usize, (u64, u64)>,
}

pub fn play_in(world: &mut World) {
    world.workload.quiet();
    (world.options.services, world.workload.quiet, world.workload.target) = (true, true, 3);
    write(world, keep_machines());
    write(world, Command::Scale(3));
    let mut nodes = SmallNodes {
        world,
        large: Vec::new(),
        leak: None,
        kills: BTreeMap::new(),
        due: BTreeMap::new(),
    };
    nodes.until("the cluster has no three managers", |state| {
        state
            .nodes
            .servers_and_devices()
            .filter(|node| node.has_joined_raft && node.state == NodeState::Ready)
            .count()
            == 3
    });
    nodes.apply(1);
    nodes.until_all_run(1);
    let full = nodes.fill_two_nodes();
    nodes.leak_once();
    let leader = nodes.world.leader().filter(|leader| full.contains(leader));
    nodes.lose(leader.unwrap_or(full[0]));
    nodes.apply(2);
    if nodes.world.rng.chance(500) {
        let ms = nodes.world.rng.between(0, 2_000);
        nodes.pass(ms);
        nodes.restart_leader();
    }
    nodes.until_all_run(2);
}

/// The services of the modules that `apply` writes.
pub fn services(text: &str) -> BTreeMap<String, ServiceSpec> {
    let Some(program) = text.strip_prefix("#memory ") else { return BTreeMap::new() };
    let spec = ServiceSpec { command: vec![program.into()], ..ServiceSpec::default() };
    SERVICES.map(|name| (name.to_owned(), spec.clone())).into()
}

impl SmallNodes<'_> {
    /// Lets the tasks grow that have a node to themselves, so that the node with the most tasks has
    /// the most room. Returns the full nodes.
    fn fill_two_nodes(&mut self) -> Vec<usize> {
        let mut full = self.world.hosts();
        full.retain(|host| self.world.machines[*host].runtime.running.len() == 1);
        assert!(full.len() == 2, "violation: four equal tasks are not spread as 2, 1 and 1");
        for host in &full {
            let orders = self.world.machines[*host].runtime.records.values();
            self.large.extend(orders.map(|order| order.service.clone()));
        }
        self.pass(KNOWN_AFTER_MS);
        let before = self.applied();
        self.pass(KNOWN_AFTER_MS);
        assert!(self.applied() == before, "violation: measurements are written to the log");
        full
    }

    fn leak_once(&mut self) {
        let kills = |state: &State| {
            state.events.iter().filter(|event| event.name == "task.out_of_memory").count()
        };
        self.leak = Some((TaskNumber(self.world.rng.between(1, SERVICES.len() as u64)), 0));
        self.until("no event reports the kill", |state| kills(state) > 0);
        self.restart_leader();
        self.pass(KNOWN_AFTER_MS);
        self.until("one kill has several events", |state| kills(state) == 1);
    }

    fn lose(&mut self, host: usize) {
        let node = self.world.machines[host].identity.node;
        let hosts = self.world.hosts();
        self.world.network.isolate(host, &hosts);
        self.until("the task of a lost node does not move", |state| {
            state.tasks.values().all(|task| !task.should_run || task.node != node)
        });
        self.until_all_run(1);
        self.pass(KNOWN_AFTER_MS);
    }

    fn apply(&mut self, version: u64) {
        let modules = [("cluster.js".into(), format!("#memory v{version}"))];
        write(self.world, Command::ModulesPut(modules.into()));
    }

    fn restart_leader(&mut self) {
        if let Some(leader) = self.world.leader() {
            self.world.stop_process(leader);
            self.world.boot_later(leader);
        }
    }

    fn applied(&self) -> Option<u64> {
        Some(self.world.replica(self.world.leader()?)?.applied())
    }

    fn until_all_run(&mut self, version: u64) {
        self.until("not all services run", |state| {
            let tasks =
                state.tasks.values().filter(|task| task.should_run && task.version == version);
            tasks.filter(|task| task.is_up()).count() == SERVICES.len()
                && state.services.values().all(|service| service.rollout == Rollout::Done)
        });
    }

    fn until(&mut self, otherwise: &str, is_done: impl Fn(&State) -> bool) {
        let end = self.world.now + WITHIN_MS;
        loop {
            let leader = self.world.leader().and_then(|host| self.world.replica(host));
            if leader.is_some_and(|replica| is_done(replica.state())) {
                return;
            }
            assert!(self.world.now < end, "violation: {otherwise}");
            self.pass(STEP_MS);
        }
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.world.run_until(self.world.now + STEP_MS);
            if let Some((_, gained)) = &mut self.leak {
                *gained += 2 << 20;
            }
            for host in self.world.hosts() {
                self.kill_if_full(host);
                self.measure_if_due(host);
            }
        }
    }

    fn tasks(&self, host: usize) -> Vec<(TaskNumber, u64)> {
        let runtime = &self.world.machines[host].runtime;
        let size = |number: TaskNumber| {
            let is_large = self.large.contains(&runtime.records[&number].service);
            let leak = self.leak.filter(|(task, _)| *task == number);
            leak.map_or(0, |(_, gained)| gained) + if is_large { LARGE } else { SMALL }
        };
        runtime.running.keys().map(|number| (*number, size(*number))).collect()
    }

    fn available(&self, host: usize) -> u64 {
        FOR_TASKS.saturating_sub(self.tasks(host).iter().map(|(_, bytes)| bytes).sum())
    }

    fn kill_if_full(&mut self, host: usize) {
        if self.available(host) > 0 {
            return;
        }
        let tasks = self.tasks(host);
        assert!(self.leak.take().is_some(), "violation: n{host} has no memory for {tasks:?}");
        let (task, used) = *tasks.iter().max_by_key(|(_, bytes)| bytes).expect("tasks fill it");
        let runtime = &self.world.machines[host].runtime;
        let service = runtime.records[&task].service.clone();
        let step = TaskStep::Ends(task, runtime.running[&task], ProcessExit::Signal(9));
        let at_ms = self.world.now;
        let kill = MemoryKill { at_ms, task, service, cause: KillCause::Guard, workers: 0, used };
        self.kills.entry(host).or_default().push(kill);
        self.world.task_steps(host, step);
    }

    fn measure_if_due(&mut self, host: usize) {
        let life = self.world.machines[host].life;
        let waits = self.due.get(&host).is_some_and(|due| due.0 == life && self.world.now < due.1);
        if waits || self.world.replica(host).is_none() {
            return;
        }
        self.due.insert(host, (life, self.world.now + SELF_TEST_EVERY_MS));
        let is_blind = self.world.mutant == Some(Mutant::MemoryNotMeasured);
        let available = if is_blind { TOTAL } else { self.available(host) };
        let kills = self.kills.get(&host).cloned().unwrap_or_default();
        let memory = NodeMemory {
            machine: MachineMemory { total: TOTAL, available, ..MachineMemory::default() },
            runner: MemoryReport { tasks: self.tasks(host), is_stalling: false, kills },
        };
        self.world.input(host, Input::Memory(Box::new(memory)));
    }
}
