//! Simulates the runtime of a machine, and checks its tasks.
//!
//! A task's process starts slowly, may end by itself, and keeps running when the daemon dies. It
//! ends when its machine stops permanently, and sometimes when its machine restarts.
//!
//! A *mutant* is a deliberate bug that the checkers must find (`mutants.rs`).

use super::absences::SLOW_STOP_MS;
use crate::{
    counts::Count,
    mutants::Mutant,
    network::{addresses::attachment, releases::Calls},
    services::{containers::Stock, health::Patient, responses::Server, sleep::Sleepers},
    volumes::leases::RunnersLease,
    world::{Event, World},
};
use disco_core::logic::{replica::Replica, supervisor::HELD};
use disco_model::{
    io::Input,
    network::link::LinkTable,
    projects::secret::TaskSecrets,
    query::ManagerContact,
    services::{
        migration::service_of_migration_job,
        service::service_of_one_off,
        sleep::ASLEEP,
        task::{NodeOrders, ProcessExit, TaskCall, TaskEvent, TaskNumber, TaskOrder},
    },
    volumes::mirror::MirrorSupport,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The name of a program that always fails soon after its start.
pub const BROKEN: &str = "broken";

/// A machine's tasks: the records on its disk and the running processes.
#[derive(Default)]
pub struct Runtime {
    pub records: BTreeMap<TaskNumber, TaskOrder>,
    pub running: BTreeMap<TaskNumber, u32>,
    /// Fixed ports of the node, held by processes until they end.
    ports: BTreeMap<u16, TaskNumber>,
    /// The running tasks that are paused.
    pub paused: BTreeSet<TaskNumber>,
    /// Tasks that must not run on this machine, according to a leader.
    pub unwanted: BTreeSet<TaskNumber>,
    /// The most recent daemon process (`Machine::life`) that got orders from a leader.
    spoken_to: u64,
    /// The orders that are stored on the machine's disk.
    pub assignment: Option<NodeOrders>,
    /// The secrets that each task was given at its most recent start.
    pub secrets: BTreeMap<TaskNumber, TaskSecrets>,
    pids: u32,
    /// The log index of the newest orders that the daemon accepted. A manager reads its orders from
    /// its own state, so for a manager this is the index of that state.
    orders_index: u64,
    /// The first orders that were stored. Only a mutant uses them.
    first_assignment: Option<NodeOrders>,
    /// The last few orders. Only a mutant uses them.
    earlier: VecDeque<Vec<TaskOrder>>,
    pub stock: Stock,
    pub patients: BTreeMap<TaskNumber, Patient>,
    pub servers: BTreeMap<TaskNumber, Server>,
    /// The table held by `discod links`. That process outlives the daemon.
    pub links: LinkTable,
    pub calls: Calls,
    /// The tasks that are being stopped because they have failed, each with the reason.
    pub failures: BTreeMap<TaskNumber, String>,
    pub lease: RunnersLease,
    pub sleepers: Sleepers,
    /// Every start fails.
    pub is_broken: bool,
}

impl Runtime {
    fn end(&mut self, number: TaskNumber) {
        self.running.remove(&number);
        self.paused.remove(&number);
        self.patients.remove(&number);
        self.servers.remove(&number);
        self.ports.retain(|_, holder| *holder != number);
    }
}

pub enum TaskStep {
    /// `discod links` names idle and called tasks.
    Demands,
    /// A child process is about to start the program. The number identifies the daemon process that
    /// created the child (`Machine::life`).
    Execs(u64, Box<TaskOrder>),
    /// The process with this pid ends.
    Ends(TaskNumber, u32, ProcessExit),
    /// A random failure of the process. It is ignored if all faults have ended by then.
    Fails(TaskNumber, u32, ProcessExit),
    /// The lease of the process with this pid may have expired.
    Lapses(TaskNumber, u32),
    /// A health check is due for the process with this pid.
    Checks(TaskNumber, u32),
    /// A request for the first response of the process with this pid is due.
    Responds(TaskNumber, u32),
    /// The download of the named image has ended. The first number identifies the daemon process
    /// that started the download (`Machine::life`). If a version is given, the image is for that
    /// future version of the service, and not for the task itself.
    Fetched(u64, TaskNumber, String, Option<u64>),
}

impl World {
    /// Tells a newly started daemon which tasks are recorded on the machine's disk.
    pub fn find_tasks(&mut self, host: usize) {
        if !self.options.services || self.old_disks.outcasts.contains(&host) {
            return;
        }
        let life = Some(self.machines[host].life);
        if self.options.mirrors {
            let input = Input::MirrorSupport(MirrorSupport::Ready);
            self.at(self.now, Event::Tell { host, life, input });
        }
        let runtime = &self.machines[host].runtime;
        let mut inputs = Vec::new();
        let mut passed = Vec::new();
        let blind = self.mutant == Some(Mutant::TasksNotFound);
        for number in runtime.records.keys().filter(|_| !blind) {
            let import = self.import_event(*number);
            inputs.extend(import.map(|event| Input::Task { number: *number, event }));
            let event = match runtime.running.get(number) {
                Some(pid) => {
                    let new_volume = self.new_volume_event(*number);
                    inputs.extend(new_volume.map(|event| Input::Task { number: *number, event }));
                    let (limits, ready) = self.found_checks(host, *number);
                    if limits.is_some() && ready {
                        passed.push(*number);
                    }
                    TaskEvent::Up {
                        pid: *pid,
                        ports: BTreeMap::new(),
                        ready,
                        limits,
                        attachment: attachment(host, &runtime.records[number]),
                    }
                }
                None if runtime.sleepers.asleep.contains(number) => {
                    TaskEvent::Failed { exit: ProcessExit::Unknown, reason: ASLEEP.into() }
                }
                None if let Some(event) = self.found_held(*number) => event,
                None if self.stack.finished.contains(number) => {
                    TaskEvent::Ended(ProcessExit::Code(0))
                }
                None => {
                    let event = self.found_dead();
                    inputs.extend(event.map(|event| Input::Task { number: *number, event }));
                    TaskEvent::Ended(ProcessExit::Unknown)
                }
            };
            inputs.push(Input::Task { number: *number, event });
        }
        self.counts.add_many(Count::TasksAdopted, runtime.running.len() as u64);
        inputs.push(Input::TasksFound {
            orders: runtime.records.values().filter(|_| !blind).cloned().collect(),
        });
        // Report passed health checks again, because the previous daemon may have ended before it
        // handled the result.
        inputs.extend(
            passed
                .into_iter()
                .map(|number| Input::Task { number, event: TaskEvent::Checked { failure: None } }),
        );
        for input in inputs {
            self.at(self.now, Event::Tell { host, life, input });
        }
        if self.mutant == Some(Mutant::TaskMovedBeforeFencing)
            && let Some(NodeOrders { tasks, .. }) =
                self.machines[host].runtime.first_assignment.clone()
        {
            let managers: Vec<ManagerContact> = self.machines[host]
                .identity
                .admission
                .iter()
                .flat_map(|admission| admission.managers.clone())
                .collect();
            let leader = managers.first().map(|manager| (manager.node, manager.address.clone()));
            let input = Input::ReportAnswered {
                leader,
                managers,
                removed: Vec::new(),
                orders: NodeOrders { index: 0, tasks, ..NodeOrders::default() },
                authorities: Default::default(),
                leave_seat: None,
            };
            self.at(
                self.now,
                Event::OldRecords { host, life: self.machines[host].life, input: Box::new(input) },
            );
        }
    }

    pub fn task_called(&mut self, host: usize, life: u64, call: TaskCall) {
        self.note(40, host as u64, || format!("n{host} task {call:?}"));
        match call {
            TaskCall::Start { order, secrets, .. } => {
                let number = order.number;
                self.started_with(host, &order, secrets);
                // A machine that the user has given up must not start tasks, unless it is still in
                // the cluster. A lost manager stays in the cluster if it has volumes, and its tasks
                // run again if it returns.
                let node = self.machines[host].identity.node;
                let is_known = self
                    .checkers
                    .machines
                    .state()
                    .is_some_and(|state| state.nodes.contains_key(&node));
                let is_out = self.machines[host].given_up && !is_known;
                assert!(
                    !is_out,
                    "violation: n{host} starts task {}, although a person gave up its machine",
                    number.0
                );
                self.check_image(host, &order);
                self.check_wake(host, number);
                self.check_is_not_stopped(host, &order);
                let has_lease = self.lease_end(host, &order).is_none_or(|end| end > self.now);
                assert!(has_lease, "violation: n{host} starts task {} without a lease", number.0);
                assert!(
                    order.hold.is_none(),
                    "violation: n{host} starts task {} while too few nodes are alive",
                    number.0
                );
                let moved = self
                    .replica(host)
                    .and_then(|r| r.state().tasks.get(&number))
                    .is_some_and(|t| !t.should_run);
                if self.consensus(host).is_some_and(|c| c.is_leader()) {
                    self.hears_itself(host);
                }
                let own = self
                    .replica(host)
                    .filter(|replica| replica.consensus().is_some())
                    .map_or(0, Replica::applied);
                let runtime = &mut self.machines[host].runtime;
                runtime.orders_index = runtime.orders_index.max(own);
                assert!(
                    !runtime.running.contains_key(&number),
                    "violation: n{host} starts task {} a second time",
                    number.0
                );
                assert!(
                    !runtime.unwanted.contains(&number) && !moved,
                    "violation: n{host} starts task {}, although a leader has told it that the \
                     task was moved",
                    number.0
                );
                let assigned = |orders: &NodeOrders| {
                    orders.tasks.iter().any(|o| o.number == number && o.should_run)
                };
                assert!(
                    runtime.assignment.as_ref().is_some_and(assigned),
                    "violation: n{host} starts task {}, which the orders on its disk do not want",
                    number.0
                );
                if runtime.spoken_to != life {
                    self.counts.add(Count::TasksStartedAlone);
                }
                let runtime = &mut self.machines[host].runtime;
                runtime.records.insert(number, (*order).clone());
                self.checkers.runs(number.0, host);
                if service_of_one_off(&order.service).is_some() {
                    // A service's migrations have the same name, one after the other.
                    if service_of_migration_job(&order.service).is_some() {
                        let runtimes = self.machines.iter().map(|machine| &machine.runtime);
                        let overlaps = runtimes
                            .flat_map(|it| {
                                it.running.keys().filter_map(|task| it.records.get(task))
                            })
                            .any(|other| other.service == order.service);
                        assert!(!overlaps, "violation: two migrations {} overlap", order.service);
                    } else {
                        self.checkers.runs_single(&order.service, number.0);
                    }
                }
                let slow = if self.rng.chance(100) { 2_000 } else { 60 };
                self.later((1, slow), Event::Task { host, step: TaskStep::Execs(life, order) });
            }
            TaskCall::Stop { number, signal, timeout_ms, failure, drains, .. } => {
                if drains && failure.is_none() {
                    self.check_release(host, number);
                }
                self.check_import_is_over(number, "stops");
                assert!(
                    !self.machines[host].runtime.paused.contains(&number),
                    "violation: task {} gets a stop signal while it is paused",
                    number.0
                );
                if failure.as_deref() == Some(ASLEEP) {
                    self.machines[host].runtime.sleepers.called.remove(&number);
                } else if failure.as_ref().is_some_and(|why| why != HELD) {
                    self.counts.add(Count::TasksUnhealthy);
                } else if self
                    .replica(host)
                    .is_some_and(|r| r.state().tasks.get(&number).is_some_and(|t| t.should_run))
                {
                    self.counts.add(Count::TasksHeld);
                }
                let Some(pid) = self.machines[host].runtime.running.get(&number).copied() else {
                    return;
                };
                if failure.as_ref().is_none_or(|why| why == HELD) {
                    self.check_next_image(host, number);
                }
                self.counts.add(Count::TasksAskedToEnd);
                self.machines[host].runtime.failures.extend(failure.map(|why| (number, why)));
                let exit =
                    ProcessExit::Signal(if self.rng.chance(100) { 9 } else { signal as i32 });
                let takes = match exit {
                    _ if self.options.absences && timeout_ms == SLOW_STOP_MS => timeout_ms,
                    ProcessExit::Signal(9) => timeout_ms.min(3_000),
                    _ => 200,
                };
                let has_volumes = self.machines[host]
                    .runtime
                    .records
                    .get(&number)
                    .is_some_and(|order| !order.volumes.is_empty());
                if self.mutant == Some(Mutant::EndedBeforeItEnded)
                    || (self.mutant == Some(Mutant::VolumeInUseTwice) && has_volumes)
                {
                    let input = Input::Task { number, event: TaskEvent::Ended(exit) };
                    self.at(self.now, Event::Tell { host, life: Some(life), input });
                }
                self.later(
                    (1, takes),
                    Event::Task { host, step: TaskStep::Ends(number, pid, exit) },
                );
            }
            TaskCall::Pause { number, on } => {
                let runtime = &mut self.machines[host].runtime;
                if on && runtime.running.contains_key(&number) {
                    runtime.paused.insert(number);
                    self.counts.add(Count::TasksPaused);
                } else {
                    runtime.paused.remove(&number);
                }
            }
            TaskCall::Fetch { number, image, files, .. } => {
                self.fetch_files(host, number, files);
                self.fetch(host, life, number, image, None);
            }
            TaskCall::FetchNext { next, .. } => {
                self.fetch_files(host, next.task, [next.files, next.added].concat());
                self.fetch(host, life, next.task, next.image, Some(next.version))
            }
            TaskCall::Lease { since_ms } => self.lease_renewed(host, since_ms),
            TaskCall::EndFirstStart { number } => self.end_first_start(number),
            TaskCall::Probe { number, request } => {
                self.ask_for_baseline(host, life, number, &request)
            }
            TaskCall::AcceptErrors { number, .. } => self.accept_errors(host, number),
            // The simulated checks need no secrets.
            TaskCall::Secrets { .. } => {}
            TaskCall::Forget { number } => {
                let runtime = &mut self.machines[host].runtime;
                // With this mutant, skip the assertion below, so that the volume checks have to
                // find the mutant.
                if self.mutant == Some(Mutant::VolumeInUseTwice)
                    && runtime.running.contains_key(&number)
                {
                    return;
                }
                assert!(
                    !runtime.running.contains_key(&number),
                    "violation: n{host} forgets the running task {}",
                    number.0
                );
                runtime.records.remove(&number);
                self.image_forgotten(host, number);
            }
        }
    }

    pub fn task_steps(&mut self, host: usize, step: TaskStep) {
        let (number, event) = match step {
            TaskStep::Execs(life, order) => {
                // The daemon ended before it allowed the child process to start the program, so the
                // child process ends, too.
                if life != self.machines[host].life || !self.is_up(host) {
                    return;
                }
                if self.machines[host].runtime.is_broken {
                    return self.input(
                        host,
                        Input::Task { number: order.number, event: self.failed_start() },
                    );
                }
                if self.rng.chance(self.options.task_trouble / 10)
                    || !self.mount_disks(host, &order)
                    || !self.mount_mirrors(host, &order)
                {
                    let event = TaskEvent::NotStarted { reason: "no such file".into() };
                    return self.input(host, Input::Task { number: order.number, event });
                }
                if !self.admit_to_volumes(host, &order) {
                    return;
                }
                self.counts.add(Count::TasksStarted);
                self.check_one_writer(&order);
                self.check_address(host, &order);
                self.checkers.machines.filled.check_start(&order);
                self.open_volumes(host, &order);
                let runtime = &mut self.machines[host].runtime;
                runtime.pids += 1;
                let pid = runtime.pids;
                runtime.running.insert(order.number, pid);
                for port in order.spec.ports.iter().filter_map(|port| port.public) {
                    let holder = runtime.ports.insert(port, order.number);
                    assert!(
                        holder.is_none(),
                        "violation: task {} finds port {port} of n{host} held by {holder:?}",
                        order.number.0
                    );
                }
                if order.spec.schedule.is_some() || service_of_one_off(&order.service).is_some() {
                    let exit = self.exit_of_job(host, &order);
                    self.later(
                        (100, 20_000),
                        Event::Task { host, step: TaskStep::Ends(order.number, pid, exit) },
                    );
                }
                self.stack_starts(host, &order, pid);
                self.shop_starts(host, &order, pid);
                let broken = order.spec.command[0] == BROKEN;
                if broken || self.rng.chance(self.options.task_trouble) {
                    let exit = if self.rng.chance(500) {
                        ProcessExit::Code(1)
                    } else {
                        ProcessExit::Signal(11)
                    };
                    let step = if broken {
                        TaskStep::Ends(order.number, pid, exit)
                    } else {
                        TaskStep::Fails(order.number, pid, exit)
                    };
                    self.later(
                        if broken { (1, 700) } else { (100, 20_000) },
                        Event::Task { host, step },
                    );
                }
                self.enforce_lease(host, order.number, pid);
                self.begin_import(host, &order);
                self.report_import(host, order.number);
                if let Some(event) = self.new_volume_event(order.number) {
                    self.input(host, Input::Task { number: order.number, event });
                }
                let limits = self
                    .begins_to_check(host, order.number, pid, &order.spec)
                    .or(self.begins_to_serve(host, &order, pid));
                (
                    order.number,
                    TaskEvent::Up {
                        pid,
                        ports: BTreeMap::new(),
                        ready: false,
                        limits,
                        attachment: attachment(host, &order),
                    },
                )
            }
            TaskStep::Fetched(life, number, image, version) => {
                match self.fetched(host, life, number, image, version) {
                    Some(event) => (number, event),
                    None => return,
                }
            }
            TaskStep::Lapses(number, pid) => return self.enforce_lease(host, number, pid),
            TaskStep::Demands => return self.demand(host),
            TaskStep::Checks(number, pid) => return self.check_health(host, number, pid),
            TaskStep::Responds(number, pid) => {
                return self.request_first_response(host, number, pid);
            }
            TaskStep::Fails(..) if self.workload.patient => return,
            TaskStep::Ends(number, pid, exit) | TaskStep::Fails(number, pid, exit) => {
                if self.machines[host].runtime.running.get(&number) != Some(&pid) {
                    return;
                }
                self.counts.add(Count::TasksEnded);
                if self.options.everyday && exit == ProcessExit::Code(0) {
                    self.stack.finished.insert(number);
                }
                self.machines[host].runtime.end(number);
                self.end_import(host, number);
                match self.machines[host].runtime.failures.remove(&number) {
                    Some(why) => {
                        self.shop_task_ends(number, &why);
                        self.machines[host]
                            .runtime
                            .sleepers
                            .asleep
                            .extend((why == ASLEEP).then_some(number));
                        (number, TaskEvent::Failed { exit, reason: why })
                    }
                    None => (number, TaskEvent::Ended(exit)),
                }
            }
        };
        self.note(41, number.0, || format!("n{host} task {}: {event:?}", number.0));
        // If the daemon is not running, this event is dropped. The daemon then learns the task's
        // state from the disk at its next start.
        let life = self.machines[host].life;
        self.at(
            self.now,
            Event::Tell { host, life: Some(life), input: Input::Task { number, event } },
        );
    }

    /// Ends all tasks of a machine. Used when the whole machine stops, not just its daemon.
    pub fn tasks_end(&mut self, host: usize) {
        for number in std::mem::take(&mut self.machines[host].runtime.running).into_keys() {
            self.end_import(host, number);
        }
        self.machines[host].runtime.ports.clear();
        self.machines[host].runtime.paused.clear();
        self.machines[host].runtime.patients.clear();
        self.machines[host].runtime.servers.clear();
        self.machines[host].runtime.links = LinkTable::default();
        self.machines[host].runtime.failures.clear();
    }

    /// A mutant: sometimes replaces new orders with earlier ones.
    pub fn mix_up(&mut self, host: usize, orders: &mut NodeOrders) {
        let earlier = &mut self.machines[host].runtime.earlier;
        earlier.push_back(orders.tasks.clone());
        if earlier.len() > 3 {
            earlier.pop_front();
        }
        if self.rng.chance(300) {
            orders.tasks = self.machines[host].runtime.earlier[0].clone();
        }
    }

    /// Records that the daemon got orders from a leader.
    pub fn orders_heard(&mut self, host: usize) {
        self.machines[host].runtime.spoken_to = self.machines[host].life;
    }

    /// Records the orders that the daemon got. If the daemon still runs afterwards, the orders are
    /// on its disk.
    pub fn orders_taken(&mut self, host: usize, life: u64, orders: &NodeOrders) {
        if self.machines[host].life != life || !self.is_up(host) {
            return;
        }
        let is_stalled = self.now < self.machines[host].disk.stalled_until;
        let runtime = &mut self.machines[host].runtime;
        if orders.index < runtime.orders_index {
            return;
        }
        runtime.orders_index = orders.index;
        // A stalled disk keeps the earlier orders, which a restarted daemon may follow.
        if is_stalled {
            return;
        }
        // Remember the tasks that must not run here: those that the new orders mark as unwanted,
        // and earlier tasks that the new orders omit.
        let wanted =
            |number: &TaskNumber| orders.tasks.iter().any(|o| o.number == *number && o.should_run);
        let known = runtime.records.keys().copied().chain(orders.tasks.iter().map(|o| o.number));
        let moved: Vec<TaskNumber> = known.filter(|number| !wanted(number)).collect();
        runtime.unwanted.extend(moved);
    }

    pub fn assigned(&mut self, host: usize, mut orders: NodeOrders) {
        self.shop_stores(host, &mut orders);
        let runtime = &mut self.machines[host].runtime;
        runtime.assignment = Some(orders.clone());
        runtime.first_assignment.get_or_insert(orders);
    }

    /// Records that the leader's own node has current orders. The leader reads its orders directly
    /// from its state.
    pub fn hears_itself(&mut self, host: usize) {
        self.machines[host].runtime.spoken_to = self.machines[host].life;
    }
}
