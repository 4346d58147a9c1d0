//! The simulated world around the replicas: a queue of events in the order of simulated time, and
//! what each event does.
//!
//! All random numbers depend only on the seed, so a seed always gives the same history. An event
//! for a process carries that process's number (`Machine::life`). Events for an earlier process are
//! dropped, and events for a paused process are delayed until it resumes.
//!
//! A *history* is one run of the simulator with one seed. A *mutant* is a deliberate bug that the
//! checkers must find (`mutants.rs`).

pub mod calls;
pub mod clock;
pub mod cloud;
pub mod disk;
pub mod effects;
pub mod faults;
pub mod links;
pub mod logs;
pub mod network;
pub mod node;
pub mod standby;

use crate::{
    checkers::Checkers,
    cluster::{
        certificate_status::CertificateFiles, forks::Forks, old_disks::OldDisks, time::Times,
    },
    counts::{Count, Counts},
    mutants::Mutant,
    network::authority::Authority,
    options::Options,
    rng::Rng,
    services::tasks::{Runtime, TaskStep},
    trace::{Lines, Trace, brief},
    volumes::{
        drbd::{Devices, MirrorEvent},
        ebs::Ebs,
    },
    workload::Workload,
};
use calls::Call;
use cloud::Cloud;
use disco_core::logic::replica::Genesis;
use disco_model::{
    base::ids::{ClusterId, NodeId},
    io::{Input, Keyring},
    machines::instance::InstanceState,
    network::certificate::CertificateCall,
    projects::project::ProjectName,
    query::{Answer, ManagerAddress, Principal},
};
use disk::{Disk, Tail};
use faults::{FOR_EVER, Fault};
use network::{Endpoint, Network};
use node::{Body, Identity, Machine, Process};
use std::{collections::BTreeMap, rc::Rc};

/// Much shorter than in production, because a history is short.
const ALONE_AFTER_MS: u64 = 1_500;

pub struct World {
    pub now: u64,
    pub rng: Rng,
    pub options: Options,
    pub trace: Trace,
    pub counts: Counts,
    pub machines: Vec<Machine>,
    pub network: Network,
    pub standby: standby::StandbyLines,
    pub cloud: Cloud,
    pub ebs: Ebs,
    pub drbd: Devices,
    pub old_disks: OldDisks,
    pub forks: Forks,
    pub stack: crate::projects::everyday::StackFacts,
    pub shops: crate::devices::outages::Shops,
    pub visitors: crate::machines::load::Visitors,
    pub authority: Authority,
    pub checkers: Checkers,
    pub times: Times,
    pub workload: Workload,
    pub calls: BTreeMap<u64, Call>,
    pub next_id: u64,
    /// The result of the last call that a scripted scenario or the simulated user made with `ask`.
    /// `Some(None)`: there was no answer.
    pub heard: Option<Option<Answer>>,
    /// After the loss of a majority: the machine that the user has told to continue alone.
    pub recovering: Option<usize>,
    pub mutant: Option<Mutant>,
    /// Whether the checkers look at the whole state after each log entry.
    pub checks_log: bool,
    queue: BTreeMap<(u64, u64), Box<Event>>,
    queued: u64,
}

/// The values that determine a history: the same values always give the same history.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    pub seed: u64,
    /// If set, the history uses the mix of faults that reveals this mutant.
    pub mix: Option<Mutant>,
    pub mutant: Option<Mutant>,
}

#[expect(
    clippy::large_enum_variant,
    reason = "most events are `Tell`, so a box would only cost time"
)]
pub enum Event {
    /// The replica's deadline has come.
    Wake {
        host: usize,
        life: u64,
    },
    /// A write of orders or of a test ends.
    TaskFileDone {
        host: usize,
        life: u64,
    },
    DiskDone {
        host: usize,
        life: u64,
    },
    /// An input for a replica: the result of one of its effects, or a message from a peer.
    Tell {
        host: usize,
        life: Option<u64>,
        input: Input,
    },
    CallArrive {
        host: usize,
        call: u64,
        from: Endpoint,
        principal: Principal,
        body: Rc<Body>,
        forwarded: bool,
    },
    CallReturn {
        call: u64,
        answer: Option<Answer>,
    },
    /// A provider call takes effect; its answer follows.
    Cloud {
        host: usize,
        life: u64,
        id: u64,
        call: disco_model::io::ProviderCall,
    },
    /// A request reaches the certificate authority. The numbers are the sending machine, its
    /// process (`Machine::life`), and the id of the call.
    Authority(usize, u64, u64, CertificateCall),
    Boot {
        host: usize,
    },
    /// The new program on this machine is confirmed, which completes the machine's upgrade.
    Confirm {
        host: usize,
        life: u64,
    },
    Join {
        host: usize,
        life: u64,
    },
    /// An event of a task's process.
    Task {
        host: usize,
        step: TaskStep,
    },
    /// An input that a mutant has built from a node's old records.
    OldRecords {
        host: usize,
        life: u64,
        input: Box<Input>,
    },
    Scripted {
        host: usize,
        life: u64,
        project: ProjectName,
        generation: u64,
        input: Box<Input>,
    },
    FencedWrite {
        host: usize,
        term: u64,
        project: ProjectName,
    },
    /// The node asks for a certificate from the new CA.
    Renew {
        host: usize,
        life: u64,
    },
    /// A heartbeat is due on the standby line with this id.
    Heartbeat {
        device: usize,
        line: u64,
    },
    Mirror(MirrorEvent),
    Fault(Fault),
    Client(usize),
    Admin,
}

impl World {
    pub fn new(origin: Origin, lines: Lines) -> World {
        let mut rng = Rng::new(origin.seed);
        let options = Options::of(origin, &mut rng);
        World::with(options, rng, lines, origin.mutant)
    }

    pub fn with(options: Options, rng: Rng, lines: Lines, mutant: Option<Mutant>) -> World {
        let workload = Workload::new(&options);
        let seed = options.safety_ms;
        let mut world = World {
            now: 0,
            rng,
            options,
            trace: Trace::new(lines),
            counts: Counts::default(),
            machines: Vec::new(),
            network: Network::default(),
            standby: Default::default(),
            cloud: Cloud::default(),
            ebs: Ebs::new(seed),
            drbd: Devices::new(),
            old_disks: OldDisks::default(),
            forks: Forks::default(),
            stack: Default::default(),
            shops: Default::default(),
            visitors: Default::default(),
            authority: Authority::new(seed),
            checkers: Checkers::default(),
            times: Times::default(),
            workload,
            calls: BTreeMap::new(),
            next_id: 1,
            heard: None,
            recovering: None,
            mutant,
            checks_log: true,
            queue: BTreeMap::new(),
            queued: 0,
        };
        // If clocks are wrong, time stamps do not show how long something really took.
        let clocks = [world.options.skew_ms, world.options.clock_jump_every_ms];
        world.checkers.machines.exact = clocks == [0, 0];
        world.originate();
        world
    }

    fn originate(&mut self) {
        let feature_level = self.newest_program();
        self.checkers.logs.begins_with(feature_level);
        let host =
            self.add_machine("10.0.0.1:5080".into(), Some("i-1".into()), String::new(), Vec::new());
        let cluster = ClusterId(self.rng.next());
        let ca = vec![0xca; 64];
        let ca_key = self.rng.bytes(48);
        self.workload.ca_keys.push((ca.clone(), ca_key.clone()));
        self.machines[host].certificate_files = CertificateFiles::of(&ca);
        let keyring = Keyring {
            ca_key,
            join_key: self.rng.bytes(32),
            secrets_key: self.rng.bytes(32),
            epoch: 0,
            next: None,
        };
        self.machines[host].disk.keyring = Some(keyring);
        self.machines[host].identity.genesis =
            Some(Genesis { cluster, name: "sim".into(), ca, tokens: Vec::new() });
        self.cloud.add("i-1".into(), None, "10.0.0.1:5080".into(), host);
        self.boot_later(host);
    }

    pub fn add_machine(
        &mut self,
        address: String,
        instance: Option<String>,
        secret: String,
        seeds: Vec<String>,
    ) -> usize {
        let drift_ppm = self.rng.signed(self.options.drift_ppm);
        if drift_ppm != 0 {
            self.counts.add(Count::Drifts);
        }
        let seeds = seeds.into_iter().map(ManagerAddress::unknown).collect();
        let feature_level = self.newest_program();
        let skew_ms = self.first_skew();
        let identity = Identity {
            node: NodeId(self.rng.next()),
            key: self.rng.bytes(32),
            genesis: None,
            secret,
            seeds,
            admission: None,
        };
        self.machines.push(Machine {
            address,
            moved_to: None,
            instance,
            disk: Disk::new(self.mutant),
            certificate_files: CertificateFiles::default(),
            identity,
            process: None,
            life: 0,
            drift_ppm,
            skew_ms,
            skews: Vec::new(),
            paused_until: 0,
            hung_ms: 0,
            full_until: 0,
            slow_disk_ms: 0,
            alone_after_ms: ALONE_AFTER_MS,
            on_stop: Default::default(),
            is_switched_off: false,
            given_up: false,
            gone: false,
            retired: false,
            runtime: Runtime::default(),
            executors: BTreeMap::new(),
            lie: None,
            feature_level,
            trial: None,
        });
        self.machines.len() - 1
    }

    pub fn id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    pub fn at(&mut self, time: u64, event: Event) {
        self.queued += 1;
        self.queue.insert((time.max(self.now), self.queued), Box::new(event));
    }

    pub fn later(&mut self, (low, high): (u64, u64), event: Event) {
        let delay = self.rng.between(low, high);
        self.at(self.now + delay, event);
    }

    /// Handles events up to and including world time `until`.
    pub fn run_until(&mut self, until: u64) {
        while let Some(entry) = self.queue.first_entry() {
            let (time, number) = *entry.key();
            if time > until {
                break;
            }
            let event = entry.remove();
            self.now = self.now.max(time);
            self.cloud.now = self.now;
            self.handle(number, event);
        }
        self.now = self.now.max(until);
    }

    /// Requeues the events that were waiting for a hanging process. Called when that process is
    /// killed, because a new process can then start.
    fn release_waiting(&mut self) {
        for ((_, number), event) in self.queue.split_off(&(FOR_EVER, 0)) {
            self.queue.insert((self.now, number), event);
        }
    }

    pub fn host_at(&self, address: &str) -> Option<usize> {
        self.machines
            .iter()
            .position(|machine| *machine.present_address() == address && !machine.gone)
    }

    pub fn host_of(&self, node: NodeId) -> Option<usize> {
        self.machines.iter().position(|machine| machine.identity.node == node)
    }

    pub fn is_up(&self, host: usize) -> bool {
        self.machines[host].process.is_some()
    }

    /// All machines that still exist.
    pub fn hosts(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|host| !self.machines[*host].gone).collect()
    }

    /// The machine and the process (`Machine::life`) that must get this event; `None` if the event
    /// is not for a process.
    fn audience(&self, event: &Event) -> Option<(usize, Option<u64>)> {
        match event {
            Event::Wake { host, life }
            | Event::DiskDone { host, life }
            | Event::TaskFileDone { host, life }
            | Event::Join { host, life }
            | Event::Renew { host, life }
            | Event::Confirm { host, life }
            | Event::OldRecords { host, life, .. }
            | Event::Scripted { host, life, .. } => Some((*host, Some(*life))),
            Event::Tell { host, life, .. } => Some((*host, *life)),
            Event::CallArrive { host, .. } => Some((*host, None)),
            Event::CallReturn { call, .. } => {
                self.calls.get(call).and_then(|call| call.caller.process())
            }
            Event::Task { .. }
            | Event::FencedWrite { .. }
            | Event::Cloud { .. }
            | Event::Authority(..)
            | Event::Boot { .. }
            | Event::Heartbeat { .. }
            | Event::Mirror(_)
            | Event::Fault(_)
            | Event::Client(_)
            | Event::Admin => None,
        }
    }

    fn handle(&mut self, number: u64, event: Box<Event>) {
        if let Some((host, life)) = self.audience(&event) {
            let machine = &self.machines[host];
            if life.is_some_and(|life| life != machine.life) {
                return;
            }
            if machine.paused_until > self.now && machine.process.is_some() {
                let resume = machine.paused_until;
                // Keep the event's old number, so that waiting events keep their order.
                self.queue.insert((resume, number), event);
                return;
            }
        }
        let event = *event;
        self.trace.events += 1;
        self.trace.mix(self.now);
        match event {
            Event::Wake { host, .. } => {
                if self.machines[host].running().is_some_and(|running| running.wake_at <= self.now)
                {
                    self.note(1, host as u64, || format!("n{host} tick"));
                    self.input(host, Input::Tick);
                }
            }
            Event::DiskDone { host, .. } => self.disk_done(host),
            Event::TaskFileDone { host, life } => self.task_file_done(host, life),
            Event::Tell { host, input, .. } => self.tell(host, input),
            Event::CallArrive { host, call, from, principal, body, forwarded } => {
                self.call_arrives(host, call, from, principal, body, forwarded)
            }
            Event::CallReturn { call, answer } => self.call_returns(call, answer),
            Event::Cloud { host, life, id, call } => self.cloud_executes(host, life, id, call),
            Event::Authority(host, life, id, call) => self.authority_hears(host, life, id, call),
            Event::Boot { host } => self.boot(host),
            Event::Confirm { host, .. } => self.confirm(host),
            Event::Join { host, .. } => self.try_join(host),
            Event::Task { host, step } => self.task_steps(host, step),
            Event::OldRecords { host, input, .. } => self.input(host, *input),
            Event::Scripted { host, project, generation, input, .. } => {
                self.scripted(host, &project, generation, *input)
            }
            Event::FencedWrite { host, term, project } => self.fenced_write(host, term, project),
            Event::Renew { host, life } => self.renew(host, life),
            Event::Heartbeat { device, line } => self.send_heartbeat(device, line),
            Event::Mirror(event) => self.mirror_event(event),
            Event::Fault(fault) => self.strike(fault),
            Event::Client(client) => self.client_acts(client),
            Event::Admin => self.admin_acts(),
        }
    }

    /// Adds an event to the trace.
    pub fn note(&mut self, tag: u64, detail: u64, line: impl FnOnce() -> String) {
        self.trace.mix(tag << 56 | detail);
        self.trace.line(self.now, line);
    }

    fn tell(&mut self, host: usize, input: Input) {
        match &input {
            Input::Raft { messages, .. } => {
                messages.iter().for_each(|message| self.trace.mix_bytes(message))
            }
            Input::Snapshot { data, .. } => self.trace.mix_bytes(data),
            _ => {}
        }
        if let Input::Raft { from, .. } | Input::Snapshot { from, .. } = &input {
            // The API accepts Raft messages only from managers.
            if !self.machines[host].running().is_some_and(|running| running.knows_as_manager(*from))
            {
                return;
            }
        }
        let received_orders = match &input {
            Input::ReportAnswered { managers, orders, .. } if !managers.is_empty() => {
                Some(orders.clone())
            }
            _ => None,
        };
        if let Some(orders) = &received_orders {
            self.check_secrets(host, orders);
            self.orders_heard(host);
        }
        if let Input::ReportAnswered { leader: Some((leader, _)), orders, .. } = &input
            && orders.links.is_device
        {
            self.keep_standby_line(host, *leader);
        }
        self.note(2, host as u64, || format!("n{host} <- {}", brief(&input)));
        let life = self.machines[host].life;
        self.input(host, input);
        if let Some(orders) = received_orders {
            self.orders_taken(host, life, &orders);
        }
    }

    // ---- machines start and stop

    pub fn boot_later(&mut self, host: usize) {
        self.later(self.options.boot_ms, Event::Boot { host });
    }

    fn boot(&mut self, host: usize) {
        if self.machines[host].is_switched_off
            || self.machines[host].gone
            || self.machines[host].retired
            || self.is_up(host)
        {
            return;
        }
        if let Some(id) = self.machines[host].instance.clone() {
            if matches!(self.cloud.instances[&id].state, InstanceState::Terminated) {
                return;
            }
            self.cloud.set(&id, InstanceState::Running);
        }
        self.note(3, host as u64, || format!("n{host} starts"));
        self.check_keyring_opens(host);
        let boot = self.rng.next();
        let mono_base = self.rng.below(1 << 40);
        let seed = self.rng.next();
        let world = self.now;
        let machine = &mut self.machines[host];
        machine.life += 1;
        (machine.paused_until, machine.hung_ms) = (0, 0);
        let life = machine.life;
        self.choose_program(host, life);
        let machine = &mut self.machines[host];
        if machine.is_member_of_cluster() {
            machine.start(boot, mono_base, seed, world);
            self.report_certificates(host);
            self.find_tasks(host);
            self.drain(host);
        } else {
            machine.process = Some(Process::Joining { tried: 0 });
            self.at(self.now, Event::Join { host, life });
        }
    }

    /// Ends the process. Used for a normal stop, for a stop that the replica decided, and for
    /// `kill -9`.
    pub fn stop_process(&mut self, host: usize) {
        if self.hangs(host) {
            self.release_waiting();
        }
        if self.machines[host].process.take().is_none() {
            return;
        }
        self.close_standby_lines(host);
        // The orders may be durable although the process was not told so.
        if let Some(write) = self.machines[host].disk.task_files.pop_front()
            && self.rng.chance(333)
        {
            self.make_durable(host, write);
        }
        let mut tail = Tail::Lost;
        if self.machines[host].disk.is_writing() {
            tail = *self.rng.pick(&[Tail::Lost, Tail::Synced, Tail::Torn]).expect("not empty");
        }
        if tail == Tail::Synced && self.finish_file(host).is_some() {
            tail = Tail::Lost;
        }
        let lost = self.machines[host].disk.crash(tail);
        self.machines[host].life += 1;
        match tail {
            Tail::Lost => {}
            Tail::Synced => self.counts.add(Count::CrashesSynced),
            Tail::Torn => self.counts.add(Count::CrashesTorn),
        }
        if lost {
            self.counts.add(Count::CrashesUnsynced);
        }
        let ended = |world: &World, id: &String| {
            world.cloud.instances[id].state == InstanceState::Terminated
        };
        if let Some(id) = self.machines[host].instance.clone().filter(|id| !ended(self, id)) {
            self.cloud.set(&id, InstanceState::Stopped);
        }
    }
}
