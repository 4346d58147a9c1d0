//! The daemon's main loop. The *replica* is the node's decision logic, a state machine without I/O.
//! The loop passes it events (inputs), and passes the actions that it returns (effects) to the
//! drivers, which do the I/O.
//!
//! The loop never waits for an effect or a disk. An effect that takes time reports its result
//! later, as an input.

use super::{
    clock::Clock, dns::evaluate, keys::Keys, process::service_manager::ServiceManager,
    provider_calls::Provider, saved_state::SavedState, script::ScriptHandle,
};
use crate::drivers::{
    acme,
    api::{
        Api, KeySockets,
        activity::ActivityKind,
        backup, copies, disk_use, pruning,
        tasks::{load, polls},
        transfer, volumes,
    },
    copies::shared_pause::SharedPause,
    dns,
    drains::Drains,
    inbox::{Inbox, ReplicaHandle},
    notify,
    peers::Peers,
    runtime::TaskRuntime,
    store::{DiskQueue, StoreHandle},
};
use disco_core::logic::replica::Replica;
use disco_model::{
    io::{Effect, Input, LogLevel},
    services::task::TaskCall,
    volumes::copies::RepositoryAccess,
};
use disco_net::{
    ingress::Ingress,
    links::{Links, SleepHandle},
};
use disco_os::helpers;
use disco_runner::lease;
use std::{sync::Arc, time::Instant};

/// The maximum number of inputs that are handled before their effects are carried out. A whole
/// batch needs only one transaction in the store.
const BATCH: usize = 64;

/// Why the loop ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LoopExit {
    pub failed: bool,
    pub why: String,
}

/// The replica, and everything that its effects need.
pub(crate) struct MainLoop {
    pub replica: Replica,
    pub clock: Clock,
    pub inbox: Inbox,
    pub handle: ReplicaHandle,
    pub peers: Peers,
    /// Writes the Raft log. If the store was damaged at startup, every write fails.
    pub store: StoreHandle,
    pub disk: DiskQueue,
    /// Whether the tasks go on when the daemon is asked to stop.
    pub keeps_tasks: bool,
    /// The running backups and restores that use storage other than a node's repository, such as a
    /// bucket. They are cancelled when this node stops being the leader.
    pub bucket_backups: Vec<smol::Task<()>>,
    /// The running job that prunes or moves a backup repository. Replacing or dropping it cancels
    /// the job.
    pub pruning: Option<smol::Task<()>>,
    /// The background job that tells the tasks of `cluster.deploy` to check for new commits.
    pub polls: Option<smol::Task<()>>,
    pub provider: Option<Provider>,
    pub runtime: TaskRuntime,
    pub links: Links,
    /// The connection on which the proxy reports which sleeping tasks to wake, and which idle tasks
    /// to stop. `None` while no task of this node has the option `sleep`.
    pub sleep: Option<SleepHandle>,
    pub ingress: Ingress,
    pub drains: Drains,
    pub script: ScriptHandle,
    pub api: Arc<Api>,
    /// Gets each input before the replica does, and writes to the data dir whatever must survive a
    /// restart.
    pub saved: SavedState,
    pub keys: Keys,
    pub key_sockets: KeySockets,
    /// Wakes the `MemoryMeter`.
    pub task_started: smol::channel::Sender<()>,
    /// The main loop sends the watchdog messages itself, so that the service manager notices if the
    /// loop hangs.
    pub service_manager: Option<ServiceManager>,
}

impl MainLoop {
    /// Feeds inputs and timer ticks to the replica (the node's decision logic, which does no I/O),
    /// and carries out the effects that it emits. Runs until the replica emits `Stop`, or until an
    /// essential part of the node fails.
    pub(super) async fn run(mut self) -> LoopExit {
        if let Some(service_manager) = &self.service_manager {
            service_manager.ready();
        }
        let mut alarm = async_io::Timer::never();
        let mut alarm_deadline: Option<Instant> = None;

        loop {
            while let Some(effect) = self.replica.poll_effect() {
                if let Some(exit) = self.carry_out(effect) {
                    return exit;
                }
            }

            // Each message postpones the deadline, but setting the timer is expensive, because it
            // wakes the reactor's thread. We therefore set the timer only if the new deadline is
            // earlier than the old one. As a result, the timer sometimes fires too early, which
            // does no harm.
            let watchdog_deadline = self
                .service_manager
                .as_ref()
                .and_then(ServiceManager::deadline)
                .unwrap_or(u64::MAX);
            let deadline = self.clock.instant(self.replica.poll_deadline().min(watchdog_deadline));
            if alarm_deadline.is_none_or(|early| deadline < early) {
                alarm.set_at(deadline);
                alarm_deadline = Some(deadline);
            }

            let tick = async {
                (&mut alarm).await;
                Some(Input::Tick)
            };
            // Poll the timer first. Otherwise the replica would get no `Tick` during a flood of
            // inputs.
            let Some(first) = futures_lite::future::or(tick, self.inbox.next()).await else {
                return LoopExit {
                    failed: true,
                    why: "internal error: all of the daemon's I/O drivers have stopped".into(),
                };
            };
            if matches!(first, Input::Tick) {
                alarm_deadline = None;
            }

            // Also handle the inputs that are already waiting, up to one batch.
            self.take_in(first);
            for _ in 1..BATCH {
                let Some(next) = self.inbox.try_next() else { break };
                self.take_in(next);
            }

            if let Some(service_manager) = &mut self.service_manager {
                service_manager.beat(self.clock.now().mono);
            }
        }
    }

    /// Passes one input to the replica, after showing it to the other parts of the daemon that
    /// depend on it, such as the state that is saved for a restart.
    fn take_in(&mut self, input: Input) {
        self.saved.note(&input);
        match &input {
            // The leader has answered this node's status report with instructions ("orders").
            // Record the time, because a worker counts as healthy only while these keep coming. An
            // answer that lists no managers only points to another node, and does not count.
            Input::ReportAnswered { leader: Some((_, address)), managers, orders, .. }
                if !managers.is_empty() =>
            {
                self.api.release_news.note(address, orders);
                self.api.last_orders.note();
            }
            // No leader has answered. The cluster may have a new CA, or a successor.
            Input::ReportAnswered { .. } => {
                if let Some(fleet) = &self.keys.fleet {
                    fleet.look_for_statement();
                }
            }
            // These tasks were started by the previous daemon. Each may have a Unix socket for the
            // key-value store and the daemon's other APIs (`key_sockets`), so reopen those sockets.
            Input::TasksFound { orders: tasks } => self.key_sockets.adopt(&self.api, tasks),
            // The tasks are to outlive this daemon, so stop listening to the process that
            // supervises them. If the whole machine is shutting down, they get killed, and this
            // daemon would otherwise record them as finished.
            Input::Shutdown if self.keeps_tasks => self.runtime.leave(),
            // Parsing the cloud provider's response has used memory. Noting activity wakes the
            // background job that returns freed memory to the kernel.
            Input::ProviderAnswered { .. } => self.api.activity.note(ActivityKind::Routine),
            _ => {}
        }
        self.replica.handle(input, self.clock.now());
    }

    /// Tells the runner (the process that runs tasks) when this node's lease began. The lease is
    /// the time-limited permission to run tasks that another node could take over. Converts
    /// `since_ms` from the daemon's clock to the time since boot, which the runner uses.
    fn pass_lease_to_runner(&mut self, since_ms: u64) {
        // Read the clocks in this order, so that a delay between the two readings can only make the
        // lease shorter.
        let boot_ms = lease::boot_ms();
        let age_ms = self.clock.now().mono.saturating_sub(since_ms);
        self.runtime.carry_out(TaskCall::Lease { since_ms: boot_ms.saturating_sub(age_ms) });
    }

    /// Passes a call, such as starting or stopping a task, to the runner. `key_sockets` sees the
    /// call first, because it manages the sockets through which tasks use the daemon's API.
    fn call_runner(&mut self, call: TaskCall) {
        crate::drivers::moved_folder::exit_if_moved();
        self.api.activity.note(ActivityKind::ClientRequest);
        if matches!(call, TaskCall::Start { .. }) {
            let _ = self.task_started.try_send(());
        }
        if let Some(call) = self.key_sockets.intercept_call(&self.api, call) {
            self.runtime.carry_out(call);
        }
    }

    /// Passes one effect of the replica to the driver that performs it. Returns `Some` if the main
    /// loop must exit.
    fn carry_out(&mut self, effect: Effect) -> Option<LoopExit> {
        match effect {
            Effect::Persist { number, batch } => self.store.persist(number, batch),
            Effect::Send { node, address, to, messages, clocks } => {
                self.peers.send(node, &address, to, messages, clocks)
            }
            Effect::SendSnapshot { node, address, to, message, data } => {
                self.peers.send_snapshot(node, &address, to, message, data)
            }
            Effect::Reply { ticket, answer } => self.handle.answer(ticket, answer),
            Effect::AddMember { node, address, member, keyring } => {
                self.peers.add_member(node, &address, member, &keyring)
            }
            Effect::RemoveMember { node, address, member } => {
                self.peers.remove_member(node, &address, member)
            }
            Effect::Invite { node, address, to } => self.peers.invite(node, &address, to),
            Effect::WakeDevice(device) => self.peers.wake_device(device),
            Effect::Probe { node, address } => self.peers.probe(node, address),
            Effect::TestReachability { node, address } => self.peers.test(node, address),
            Effect::Measure { id, nodes } => load::measure(&self.api, id, nodes),
            Effect::DeleteVolume { node, address, name, number, folder } => {
                volumes::delete(&self.api, (node, address), name, number, folder)
            }
            Effect::OrderMirror { id, to, order } => {
                crate::drivers::api::mirrors::order(&self.api, id, to, *order)
            }
            Effect::OrderDisk { id, to, order } => volumes::order_disk(&self.api, id, to, *order),
            Effect::DeleteFromBucket(number, access) => {
                copies::delete_from_bucket(&self.api, number, *access)
            }
            Effect::BackUpOrRestore(orders) => {
                self.bucket_backups.retain(|backup| !backup.is_finished());
                for (pause, order) in SharedPause::among(orders.len()).into_iter().zip(orders) {
                    let is_on_node = matches!(order.storage, RepositoryAccess::Node(..));
                    let work = copies::carry_out(&self.api, order, pause);
                    if is_on_node { work.detach() } else { self.bucket_backups.push(work) }
                }
            }
            Effect::LiftBackupRate { volume } => self.api.backup_rates.lift(volume),
            Effect::Prune(order) => self.pruning = Some(pruning::carry_out(&self.api, *order)),
            Effect::MeasureBackups { id, orders } => pruning::measure(&self.api, id, orders),
            Effect::Transfer(order) => self.pruning = Some(transfer::carry_out(&self.api, *order)),
            Effect::StopPruning => self.pruning = None,
            Effect::LeaveRepositories => (self.bucket_backups, self.pruning) = Default::default(),
            Effect::InspectPaths { node, address, paths } => {
                disk_use::inspect_paths(&self.api, node, address, paths)
            }
            Effect::MeasureFolder { path, nodes } => disk_use::measure(&self.api, path, nodes),
            Effect::UploadBackup { id, backup } => backup::upload(&self.api, id, *backup),
            Effect::CallProvider { id, call, script } => match &self.provider {
                Some(provider) => {
                    // The provider's script runs in a process of its own, so first end the idle
                    // processes of other scripts.
                    if script.is_some() {
                        self.script.end_idle();
                    }
                    provider.carry_out(id, call, script);
                }
                None => {
                    self.handle.report(Input::ProviderAnswered { id, outcome: Provider::absent() })
                }
            },
            // The work begins at once on a helper thread, so the returned future can be dropped.
            Effect::Certify { id, call } => drop(helpers::unblock({
                let handle = self.handle.clone();
                move || {
                    let (name, outcome) =
                        acme::carry_out(&call, &|expression| evaluate(&handle, expression));
                    handle.report(Input::Certified { id, name, outcome });
                }
            })),
            Effect::SetDns { id, call } => drop(helpers::unblock({
                let handle = self.handle.clone();
                move || {
                    let outcome =
                        dns::carry_out(&call, &|expression| evaluate(&handle, expression))
                            .map_err(String::from);
                    handle.report(Input::DnsSet {
                        id,
                        name: call.name,
                        addresses: call.addresses,
                        outcome,
                    });
                }
            })),
            Effect::Report { report, try_in_order, others } => {
                self.peers.report(report, try_in_order, others)
            }
            Effect::Changed { index: _, access } => {
                if let Some(access) = access {
                    self.keys.learn(&access.authorities, &self.disk, &self.handle);
                    self.peers.keep_only(&access);
                    self.peers.update_standby_lines(self.api.node, access.clone());
                    self.api.authorizer.learn(access);
                    self.api.stock.check.wake();
                }
                self.api.activity.note(ActivityKind::Routine);
                self.api.changes.notify();
            }
            Effect::Keyring(keyring) => {
                if let Err(error) = self.keys.set_keyring(keyring, &self.disk, &self.handle) {
                    return Some(LoopExit { failed: true, why: error.to_string() });
                }
            }
            Effect::SaveOrders(orders) => self.saved.assign(orders),
            Effect::TestDisk => self.saved.test_disk(),
            Effect::Task(TaskCall::Lease { since_ms }) => self.pass_lease_to_runner(since_ms),
            Effect::Task(call) => self.call_runner(call),
            Effect::Links(table) => {
                self.runtime.set_has_network(table.network.is_some());
                match &self.api.docker {
                    Some(docker) => docker.set_links(table),
                    None => self.links.set(table),
                }
            }
            Effect::SleepStatus(supply) if supply.tasks.is_empty() => self.sleep = None,
            Effect::SleepStatus(supply) => {
                let replica = self.handle.clone();
                let report = move |demand| replica.report(Input::WakeDemand(demand));
                self.sleep.get_or_insert_with(|| self.links.talk_about_sleep(report)).tell(supply);
            }
            Effect::Ingress(table) => self.ingress.set(table),
            Effect::AwaitRelease(task) => {
                let (replica, ingress) = (self.handle.clone(), self.ingress.clone());
                let released = async move {
                    if ingress.until_released(task).await.is_ok() {
                        replica.report(Input::Released(task));
                    }
                };
                self.peers.spawner().0.spawn(released).detach();
            }
            Effect::Drains { node, orders } => self.drains.set(&node, orders),
            Effect::AskForPolls(tasks) => self.polls = Some(polls::ask_for(&self.api, tasks)),
            Effect::Images(images) => self.runtime.images.have(images),
            Effect::HoldImages(images) => self.runtime.fetches.hold(images),
            Effect::Prefetch(images) => self.runtime.fetches.set_upcoming(images),
            Effect::Heartbeat(url) => {
                let replica = self.handle.clone();
                let sent = async move {
                    let outcome = notify::heartbeat(url.clone()).await;
                    replica.report(Input::HeartbeatSent { url, outcome })
                };
                self.peers.spawner().0.spawn(sent).detach();
            }
            Effect::Notify { id, notice } => {
                let replica = self.handle.clone();
                let posted = async move {
                    replica.report(Input::Notified { id, outcome: notify::post(notice).await })
                };
                self.peers.spawner().0.spawn(posted).detach();
            }
            Effect::Script { id, call } => self.script.call(id, call),
            Effect::ScriptEnd { project } => self.script.end(project),
            Effect::Log { level, text } => match level {
                LogLevel::Info => log::info!("{text}"),
                LogLevel::Warn => log::warn!("{text}"),
                LogLevel::Error => log::error!("{text}"),
            },
            Effect::Stop { failed, reason: why } => return Some(LoopExit { failed, why }),
        }
        None
    }
}
