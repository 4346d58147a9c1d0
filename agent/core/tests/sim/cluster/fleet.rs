//! One history of a server with a fleet of devices, each with three tasks and three volumes. Half
//! of the devices leave, and miss an update and a restart of the leader. The usual checkers watch,
//! those of the log only in a small fleet, and so do these rules:
//! - An online device gets a new task within a second, and is never lost.
//! - An idle device sends no report, also while others come and go.
//! - A silent device is lost within three minutes, and ready within 45 s of its return.

use crate::{
    cluster::forks::{until, write},
    options::Options,
    rng::Rng,
    trace::Lines,
    world::World,
};
use disco_core::logic::state::State;
use disco_model::{
    base::{
        duration::DAY_MS,
        ids::{NodeId, RequestId, TaskNumber},
    },
    cluster::node::{NodeState, Role},
    command::Command,
    query::{Answer, Query, QueryResult, Request, WriteOp, WriteResult},
    services::task::TaskState,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

/// The addresses of devices begin like this, and they have this value in the label `zone`.
pub const SHOP_NETWORK: &str = "192.168.";
pub const SHOP_ZONE: &str = "shop";

const SERVER: usize = 0;
const SERVICES: [&str; 3] = ["collector", "page", "store"];
/// In a larger fleet, the checks of each log entry would take far longer than the cluster's work.
const CHECKED_DEVICES_MAX: u32 = 100;
const LOOK_EVERY_MS: u64 = 250;
const ORDERED_WITHIN_MS: u64 = 1_000;
const LOST_WITHIN_MS: u64 = 180_000;
const READY_WITHIN_MS: u64 = 45_000;
/// For a step without a promised time.
const PATIENCE_MS: u64 = 900_000;

struct Fleet {
    world: World,
    /// The machine of each device.
    hosts: BTreeMap<NodeId, usize>,
    /// The machines that have been online for long enough to be ready.
    online: BTreeSet<usize>,
    cut_off: BTreeSet<usize>,
    /// When each task was first seen in the leader's state.
    placed_at: BTreeMap<TaskNumber, u64>,
}

pub fn play(devices: u32, seed: u64) {
    let mut fleet = Fleet::enrol(devices, seed);
    let all = Vec::from_iter(fleet.hosts.values().copied());
    fleet.await_state("the enrolment", &all, NodeState::Ready, PATIENCE_MS);
    fleet.deploy("a");
    fleet.await_program("the first deploy", "a");
    let volumes = fleet.state().volumes().count();
    assert_eq!(volumes, SERVICES.len() * all.len(), "violation: each task needs its own volume");

    fleet.pass("a quiet minute", 60_000);
    let answers = fleet.world.standby.answers.clone();
    let (absent, _) = all.split_at(all.len() / 2);
    let visitors = &absent[..absent.len().min(3)];
    fleet.leave(absent);
    fleet.await_state("the departure of half", absent, NodeState::Lost, LOST_WITHIN_MS);
    fleet.come_back("the return of a few", visitors);
    fleet.leave(visitors);
    fleet.await_state("their departure", visitors, NodeState::Lost, LOST_WITHIN_MS);
    for host in &fleet.online {
        let reports = fleet.world.standby.answers[host] - answers[host];
        assert_eq!(reports, 0, "violation: the idle n{host} has sent reports");
    }

    fleet.deploy("b");
    fleet.await_program("an update", "b");
    fleet.check_status();
    fleet.restart_leader();
    fleet.come_back("the return of all", absent);
    fleet.await_program("their update", "b");
    fleet.check_status();
}

/// Boots this many devices with one token, and returns their machines.
pub fn boot_devices(world: &mut World, devices: u32) -> Vec<usize> {
    let labels = None;
    let op = WriteOp::TokenCreate {
        role: Role::Device,
        ttl_ms: DAY_MS,
        uses: devices,
        labels,
        opens_device_port: false,
    };
    // A token is shown only once, so a request without an answer is followed by a new one.
    let answer = (1..=5).find_map(|sequence| {
        let id = RequestId { client: 1 << 40, sequence };
        world.ask(None, Request::Write { id, op: op.clone(), sender: None }, 5_000)
    });
    let Some(Answer::Written { result: WriteResult::TokenCreated { token, .. }, .. }) = answer
    else {
        panic!("violation: no token for devices: {answer:?}");
    };
    let secret = token.splitn(3, '-').nth(2).expect("a token has three parts");
    world.workload.tokens.insert(secret.into(), devices);

    let mut hosts = Vec::new();
    for number in 0..devices {
        let address = format!("{SHOP_NETWORK}{}.{}:5080", number / 250, number % 250 + 1);
        let host = world.add_machine(address, None, secret.into(), Vec::new());
        hosts.push(host);
        world.boot_later(host);
    }
    hosts
}

impl Fleet {
    /// Starts the server, and boots this many devices.
    fn enrol(devices: u32, seed: u64) -> Fleet {
        let options = Options { services: true, containers: true, ..Options::calm() };
        let mut world = World::with(options, Rng::new(seed), Lines::Off, None);
        world.checks_log = devices <= CHECKED_DEVICES_MAX;
        world.workload.quiet();
        world.workload.quiet = true;
        write(&mut world, Command::Scale(1));

        let hosts = boot_devices(&mut world, devices).into_iter();
        let hosts = hosts.map(|host| (world.machines[host].identity.node, host)).collect();
        let (online, cut_off, placed_at) = Default::default();
        Fleet { world, hosts, online, cut_off, placed_at }
    }

    fn state(&self) -> &State {
        self.world.replica(SERVER).expect("the server runs").state()
    }

    fn deploy(&mut self, program: &str) {
        let line = |name| format!("{name} every {program} 0 1 0 0 {SHOP_ZONE} 300 redis,{name}");
        let files = BTreeMap::from([("cluster.js".to_owned(), SERVICES.map(line).join(";"))]);
        write(&mut self.world, Command::ModulesPut(files));
    }

    /// Switches every second of these devices off, and cuts the others off.
    fn leave(&mut self, hosts: &[usize]) {
        for &host in hosts {
            self.online.remove(&host);
            if host % 2 == 0 {
                self.world.machines[host].is_switched_off = true;
                self.world.stop_process(host);
                self.world.tasks_end(host);
            } else {
                self.cut_off.insert(host);
                self.world.network.isolate(host, &[SERVER]);
            }
        }
    }

    fn come_back(&mut self, step: &str, hosts: &[usize]) {
        for &host in hosts {
            self.cut_off.remove(&host);
            if std::mem::take(&mut self.world.machines[host].is_switched_off) {
                self.world.boot_later(host);
            }
        }
        self.world.network.heal();
        for host in &self.cut_off {
            self.world.network.isolate(*host, &[SERVER]);
        }
        self.await_state(step, hosts, NodeState::Ready, READY_WITHIN_MS);
    }

    /// The restart must not disturb a task, nor make an online device lost.
    fn restart_leader(&mut self) {
        let processes = |world: &World| {
            Vec::from_iter(world.machines.iter().map(|machine| machine.runtime.running.clone()))
        };
        let before = processes(&self.world);
        self.world.stop_process(SERVER);
        self.world.boot_later(SERVER);
        until(&mut self.world, "the server does not lead again", |world| world.leader().is_some());
        self.pass("the leader's restart", LOST_WITHIN_MS);
        assert!(before == processes(&self.world), "violation: the restart has changed a process");
    }

    fn check_status(&mut self) {
        let began = Instant::now();
        let answer =
            self.world.ask(None, Request::Read { stale: false, query: Query::Status }, 5_000);
        let Some(Answer::Read { view: QueryResult::Status(status), .. }) = answer else {
            panic!("violation: no status: {answer:?}");
        };
        let problems = &status.problems;
        assert!(
            problems.is_empty(),
            "violation: problems: {:?}",
            &problems[..problems.len().min(3)]
        );
        let bytes = self.state().encode().len();
        println!("the status: {:.1?}, for a state of {} kB", began.elapsed(), bytes / 1000);
    }

    fn await_state(&mut self, step: &str, hosts: &[usize], wanted: NodeState, within_ms: u64) {
        self.wait(step, within_ms, |fleet| {
            let state_of = |host: usize| {
                Some(fleet.state().nodes.get(&fleet.world.machines[host].identity.node)?.state)
            };
            hosts.iter().copied().find(|host| state_of(*host) != Some(wanted))
        });
        if wanted == NodeState::Ready {
            self.online.extend(hosts);
        }
    }

    /// Waits until each online device runs all services with `program`, and the leader knows it.
    fn await_program(&mut self, step: &str, program: &str) {
        self.wait(step, PATIENCE_MS, |fleet| {
            let is_updated = |host: usize| {
                let runtime = &fleet.world.machines[host].runtime;
                let is_current = |number: &TaskNumber| {
                    let record = fleet.state().tasks.get(number);
                    runtime.records[number].spec.command == [program]
                        && record.is_some_and(|task| task.last_report.state == TaskState::Running)
                };
                runtime.running.len() == SERVICES.len() && runtime.running.keys().all(is_current)
            };
            fleet.online.iter().copied().find(|host| !is_updated(*host))
        });
    }

    fn pass(&mut self, step: &str, ms: u64) {
        let end = self.world.now + ms;
        self.wait(step, PATIENCE_MS, |fleet| (fleet.world.now < end).then_some(SERVER));
    }

    /// Runs until `straggler` names no machine any more, and checks the online devices meanwhile.
    fn wait(&mut self, step: &str, within_ms: u64, straggler: impl Fn(&Fleet) -> Option<usize>) {
        let (began, really) = (self.world.now, Instant::now());
        loop {
            self.world.run_until(self.world.now + LOOK_EVERY_MS);
            if self.world.is_up(SERVER) {
                self.check_online_devices();
            }
            let Some(host) = straggler(self) else { break };
            assert!(self.world.now < began + within_ms, "violation: n{host} is late for {step}");
        }
        let seconds = (self.world.now - began) / 1000;
        println!("{step}: {seconds} simulated s ({:.1?})", really.elapsed());
    }

    fn check_online_devices(&mut self) {
        let state = self.world.replica(SERVER).expect("the server runs").state();
        let online = |node| self.hosts.get(&node).filter(|host| self.online.contains(host));
        for device in state.devices().filter(|device| device.state == NodeState::Lost) {
            assert!(online(device.id).is_none(), "violation: the online {} is lost", device.name);
        }
        let pending = state.tasks.values().filter(|it| it.last_report.state == TaskState::Pending);
        for task in pending.filter(|task| task.should_run) {
            let Some(host) = online(task.node) else { continue };
            let placed_at = *self.placed_at.entry(task.number).or_insert(self.world.now);
            let mut orders = self.world.machines[*host].runtime.assignment.iter();
            assert!(
                self.world.now < placed_at + ORDERED_WITHIN_MS
                    || orders.any(|it| it.tasks.iter().any(|order| order.number == task.number)),
                "violation: n{host} has not got its new task of {} within a second",
                task.service
            );
        }
    }
}
