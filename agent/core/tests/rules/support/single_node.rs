//! A cluster of one node without a daemon. This file passes inputs to the replica and carries out
//! its effects, as `agent/src/daemon/main_loop.rs` does in the daemon. The disk, the running tasks
//! and the script's calls exist only in memory.

use disco_core::logic::replica::{Config, Genesis, Replica, Timings};
use disco_model::{
    base::{
        ids::{ClusterId, NodeId, Now, RequestId, RequestTicket},
        limits::CLIENTS_MAX,
    },
    cluster::{authority::TrustedCas, node::TaskUsers},
    command::Command,
    io::{Effect, Input, Keyring, ProviderCall, RaftSeat, SavedFile, StorageBatch, StoredState},
    network::{
        certificate::{CertificateAuthority, CertificateCall},
        dns::DnsCall,
    },
    projects::{
        project::ProjectName,
        script::{ScriptCall, ScriptHook, ScriptReport},
        secret::{SecretValue, TaskSecrets},
    },
    query::{
        Answer, ManagerAddress, NodeReport, Principal, Query, QueryResult, Request, ServiceView,
        StatusView, WriteOp,
    },
    services::{
        container::Image,
        service::{Replicas, ServiceSpec},
        task::{
            ImageFetchEvent, NodeOrders, ProcessExit, TaskCall, TaskEvent, TaskNumber, TaskOrder,
        },
    },
};
use std::{
    collections::{BTreeMap, VecDeque},
    hash::{BuildHasher, RandomState},
};

/// The prefix of each secret in these tests. This text must never appear on the disk or in the
/// `Debug` output of an effect.
pub const PLAIN: &str = "hunter2";

pub struct World {
    pub replica: Replica,
    pub now: Now,
    pub disk: StoredState,
    /// How long the disk takes for a write.
    pub write_ms: u64,
    /// If this is set, the writes of files are collected here, and the test answers them.
    pub unsaved: Option<Vec<SavedFile>>,
    /// The node's last report.
    pub report: Option<NodeReport>,
    pub answers: BTreeMap<u64, Answer>,
    pub asked: u64,
    /// All running tasks, including those that the daemon has not found yet.
    pub running: BTreeMap<TaskNumber, TaskOrder>,
    pub started: u32,
    /// The secrets that each task was last started with.
    pub secrets: BTreeMap<TaskNumber, TaskSecrets>,
    /// True once a secret was set. From then on, every effect and every write to the disk is
    /// checked for `PLAIN`.
    pub has_secrets: bool,
    /// The images that were fetched, each with the login for its registry.
    pub logins: Vec<(String, Option<SecretValue>)>,
    /// The images that the node must have.
    pub images: Vec<Image>,
    /// The name of a program that exits as soon as it starts, and its exit code.
    pub broken: Option<(&'static str, i32)>,
    /// Script calls that wait for a result. `ended` counts how many times the replica has asked to
    /// end the processes that run scripts.
    pub calls: VecDeque<(u64, ScriptCall)>,
    pub ended: u32,
    /// The pending request to the certificate authority.
    pub certificate_call: Option<(u64, CertificateCall)>,
    /// The pending calls to the provider.
    pub provider_calls: Vec<(u64, ProviderCall)>,
    /// The pending request to set DNS records.
    pub dns_call: Option<(u64, DnsCall)>,
    /// Pending uploads of the cluster's backup, each with its folder in the bucket.
    pub uploads: Vec<(u64, String)>,
    /// How many uploads were also stored as the backup of their day.
    pub daily_uploads: u32,
    /// The pending orders to back up, restore or move volumes.
    pub backup_orders: Vec<disco_model::volumes::copies::BackupOrder>,
    /// The volumes whose running backups were freed from their rate.
    pub lifted_rates: Vec<u64>,
    /// The notices that the leader has tried to post, with their ids.
    pub notices: Vec<(u64, disco_model::cluster::notice::Notice)>,
    /// The URLs of the heartbeats so far.
    pub heartbeats: Vec<String>,
    /// The node's orders, as stored in the data directory.
    pub assignment: Option<NodeOrders>,
    /// The managers that the node's last report was addressed to, in the order in which they would
    /// be tried.
    pub tried: Vec<ManagerAddress>,
    /// The CAs and administrators that the drivers must accept.
    pub authorities: TrustedCas,
}

pub fn config(originate: bool) -> Config {
    Config {
        node: NodeId(1),
        boot: 7,
        name: "n1".into(),
        address: "127.0.0.1:1".into(),
        cpus: 2,
        memory: 1 << 30,
        labels: BTreeMap::new(),
        instance: None,
        public_key: vec![1; 32],
        keyring: Some(Keyring {
            ca_key: vec![1],
            join_key: vec![2; 32],
            secrets_key: vec![3; 32],
            epoch: 0,
            next: None,
        }),
        originate: originate.then(|| Genesis {
            cluster: ClusterId(9),
            name: "c".into(),
            ca: vec![5],
            tokens: vec![],
        }),
        seeds: vec![],
        assignment: None,
        has_provider: false,
        pace: Default::default(),
        authority: Some(CertificateAuthority::lets_encrypt()),
        on_stop: Default::default(),
        build: Default::default(),
        rollback_feature_level: None,
        task_users: TaskUsers::Own,
        lacks_memory_controller: false,
        offer: Default::default(),
        time_zone: String::new(),
        architecture: String::new(),
        hostname: String::new(),
        machine_boot: None,
        random: || std::array::from_fn(|at| RandomState::new().hash_one(at) as u8),
        sign_deploy: |_, _, key, _, _| Some(key.to_vec()),
        is_device: false,
        clients_max: CLIENTS_MAX,
        piece_bytes: disco_model::base::limits::PIECE_BYTES,
        timings: Timings::default(),
    }
}

pub fn spec(program: &str, copies: u32) -> ServiceSpec {
    ServiceSpec {
        command: vec![program.into()],
        replicas: Replicas::Count(copies),
        ..ServiceSpec::default()
    }
}

impl World {
    pub fn new() -> World {
        World::start(
            StoredState::default(),
            true,
            Now { mono: 1000, wall: 1_000_000 },
            BTreeMap::new(),
        )
    }

    /// A node on a machine that was set up by an earlier release of Disco.
    pub fn from_earlier_release() -> World {
        let config = Config { task_users: TaskUsers::Former, ..config(true) };
        World::boot(
            config,
            StoredState::default(),
            Now { mono: 1000, wall: 1_000_000 },
            BTreeMap::new(),
        )
    }

    pub fn start(
        disk: StoredState,
        originate: bool,
        now: Now,
        running: BTreeMap<TaskNumber, TaskOrder>,
    ) -> World {
        World::boot(config(originate), disk, now, running)
    }

    pub fn boot(
        config: Config,
        disk: StoredState,
        now: Now,
        running: BTreeMap<TaskNumber, TaskOrder>,
    ) -> World {
        let assignment = config.assignment.clone();
        let replica = Replica::new(config, disk.clone(), 1, now).expect("the replica starts");
        let mut world = World {
            replica,
            now,
            disk,
            write_ms: 0,
            unsaved: None,
            report: None,
            answers: BTreeMap::new(),
            asked: 0,
            running,
            started: 0,
            secrets: BTreeMap::new(),
            has_secrets: false,
            logins: Vec::new(),
            images: Vec::new(),
            broken: None,
            calls: VecDeque::new(),
            ended: 0,
            certificate_call: None,
            provider_calls: Vec::new(),
            dns_call: None,
            uploads: Vec::new(),
            daily_uploads: 0,
            backup_orders: Vec::new(),
            lifted_rates: Vec::new(),
            heartbeats: Vec::new(),
            notices: Vec::new(),
            assignment,
            tried: Vec::new(),
            authorities: TrustedCas::default(),
        };
        world.drain();
        for number in world.running.keys().copied().collect::<Vec<_>>() {
            world.input(Input::Task {
                number,
                event: TaskEvent::Up {
                    pid: 5,
                    ports: BTreeMap::new(),
                    ready: true,
                    limits: None,
                    attachment: None,
                },
            });
        }
        let orders = world.running.values().cloned().collect();
        world.input(Input::TasksFound { orders });
        world
    }

    /// Restarts the daemon. Its tasks keep running meanwhile.
    pub fn restart(self) -> World {
        let mut world = World::start(
            self.disk,
            false,
            Now { mono: 1000, wall: self.now.wall + 100 },
            self.running,
        );
        world.asked = self.asked;
        world
    }

    /// Restarts the daemon as a worker that finds no manager. Its tasks keep running meanwhile.
    pub fn without_cluster(self) -> World {
        let seeds = vec![ManagerAddress::unknown("127.0.0.1:2".into())];
        let config = Config { keyring: None, seeds, assignment: self.assignment, ..config(false) };
        World::boot(
            config,
            StoredState::default(),
            Now { mono: 1000, wall: self.now.wall + 100 },
            self.running,
        )
    }

    pub fn input(&mut self, input: Input) {
        self.replica.handle(input, self.now);
        self.drain();
    }

    pub fn drain(&mut self) {
        while let Some(effect) = self.replica.poll_effect() {
            assert!(
                !self.has_secrets || !format!("{effect:?}").contains(PLAIN),
                "an effect leaks a secret: {effect:?}"
            );
            match effect {
                Effect::Persist { number, batch } => {
                    self.write(batch);
                    self.now = Now {
                        mono: self.now.mono + self.write_ms,
                        wall: self.now.wall + self.write_ms,
                    };
                    self.replica.handle(Input::Persisted { number }, self.now);
                }
                Effect::Reply { ticket, answer } => {
                    self.answers.insert(ticket.0, answer);
                }
                Effect::SaveOrders(orders) => {
                    self.assignment = Some(orders);
                    self.save(SavedFile::Orders);
                }
                Effect::Keyring(_) => self.save(SavedFile::Keyring),
                Effect::TestDisk => self.save(SavedFile::DiskTest),
                Effect::Report { report, try_in_order, .. } => {
                    (self.report, self.tried) = (Some(report), try_in_order)
                }
                Effect::Changed { access: Some(access), .. } => {
                    self.authorities = access.authorities.clone()
                }
                Effect::Images(images) => self.images = images,
                Effect::Prefetch(images) => {
                    self.logins
                        .extend(images.into_iter().map(|(image, login)| (image.name, login)));
                }
                Effect::Certify { id, call } => {
                    let other = self.certificate_call.replace((id, call));
                    assert!(other.is_none(), "only one certificate call may be pending: {other:?}");
                }
                Effect::SetDns { id, call } => {
                    let other = self.dns_call.replace((id, call));
                    assert!(other.is_none(), "only one DNS call may be pending: {other:?}");
                }
                Effect::UploadBackup { id, backup } => {
                    use disco_model::volumes::copies::RepositoryAccess::{Bucket, Node};
                    self.daily_uploads += u32::from(backup.1.is_daily);
                    match backup.0 {
                        Bucket(access) => self.uploads.push((id, access.folder.path)),
                        Node(_, Some(folder)) => self.uploads.push((id, folder)),
                        other => panic!("{other:?} is no place"),
                    }
                }
                Effect::CallProvider { id, call, .. } => self.provider_calls.push((id, call)),
                Effect::BackUpOrRestore(orders) => self.backup_orders.extend(orders),
                Effect::LiftBackupRate { volume } => self.lifted_rates.push(volume),
                Effect::Notify { id, notice } => self.notices.push((id, notice)),
                Effect::Heartbeat(url) => self.heartbeats.push(url),
                Effect::Task(call) => self.run(call),
                Effect::Script { id, call } => {
                    assert!(
                        self.calls.iter().all(|(_, other)| other.project != call.project),
                        "a project's script must run only one call at a time"
                    );
                    self.calls.push_back((id, call));
                }
                Effect::ScriptEnd { project } => {
                    self.calls.retain(|(_, call)| {
                        project.as_ref().is_some_and(|ended| *ended != call.project)
                    });
                    self.ended += 1;
                }
                Effect::Stop { reason: why, .. } => panic!("stopped: {why}"),
                _ => {}
            }
        }
    }

    fn save(&mut self, file: SavedFile) {
        match &mut self.unsaved {
            Some(files) => files.push(file),
            None => self.replica.handle(Input::Saved(file), self.now),
        }
    }

    pub fn run(&mut self, call: TaskCall) {
        let (number, event) = match call {
            TaskCall::Start { order, secrets, .. } => {
                self.secrets.insert(order.number, secrets);
                assert!(!self.running.contains_key(&order.number), "started twice");
                self.started += 1;
                let number = order.number;
                let broken = self.broken.filter(|(program, _)| order.command() == *program);
                self.replica.handle(
                    Input::Task {
                        number,
                        event: TaskEvent::Up {
                            pid: 5,
                            ports: BTreeMap::new(),
                            ready: false,
                            limits: None,
                            attachment: None,
                        },
                    },
                    self.now,
                );
                match broken {
                    Some((_, code)) => (number, TaskEvent::Ended(ProcessExit::Code(code))),
                    None => {
                        self.running.insert(number, *order);
                        return;
                    }
                }
            }
            TaskCall::Stop { number, .. } => {
                assert!(self.running.remove(&number).is_some(), "stopped a task that does not run");
                (number, TaskEvent::Ended(ProcessExit::Signal(15)))
            }
            TaskCall::Pause { .. }
            | TaskCall::Secrets { .. }
            | TaskCall::Lease { .. }
            | TaskCall::AcceptErrors { .. }
            | TaskCall::EndFirstStart { .. } => return,
            TaskCall::Probe { number, request } => {
                let baseline = disco_model::services::health::Baseline::unanswered(request.version);
                (number, TaskEvent::Probed(baseline))
            }
            TaskCall::Fetch { number, image, login, .. } => {
                self.logins.push((image.name, login));
                (number, TaskEvent::Fetched)
            }
            TaskCall::FetchNext { next, login } => {
                self.logins.push((next.image.name, login));
                (
                    next.task,
                    TaskEvent::Next { version: next.version, image: ImageFetchEvent::Present },
                )
            }
            TaskCall::Forget { number } => {
                assert!(!self.running.contains_key(&number), "forgot a task that runs");
                return;
            }
        };
        self.replica.handle(Input::Task { number, event }, self.now);
    }

    pub fn write(&mut self, batch: StorageBatch) {
        let written = batch
            .entries
            .iter()
            .map(|entry| &entry.bytes)
            .chain(batch.snapshot.iter().map(|snapshot| &*snapshot.data));
        if self.has_secrets {
            for bytes in written {
                assert!(
                    !bytes.windows(PLAIN.len()).any(|part| part == PLAIN.as_bytes()),
                    "a secret was written to the disk in plain text"
                );
            }
        }
        if let Some(RaftSeat::Take(member)) = batch.seat {
            self.disk = StoredState { member: Some(member), ..StoredState::default() };
        }
        if let Some(snapshot) = batch.snapshot {
            self.disk.entries.retain(|e| !snapshot.reset_log && e.index > snapshot.index);
            self.disk.snapshot = Some(snapshot);
        }
        if let Some(first) = batch.entries.first().map(|e| e.index) {
            self.disk.entries.retain(|e| e.index < first);
        }
        self.disk.entries.extend(batch.entries);
        if batch.hard_state.is_some() {
            self.disk.hard_state = batch.hard_state;
        }
    }

    pub fn advance(&mut self, ms: u64) {
        let until = self.now.mono + ms;
        while self.now.mono < until {
            let next = self.replica.poll_deadline().min(until).max(self.now.mono + 1);
            self.now = Now { mono: next, wall: self.now.wall + (next - self.now.mono) };
            self.input(Input::Tick);
        }
    }

    pub fn term(&self) -> u64 {
        self.replica.consensus().expect("the node is a member").term()
    }

    pub fn script(&mut self, op: WriteOp) -> Answer {
        let term = self.term();
        self.ask(Principal::Script { term, project: ProjectName::FIRST }, op)
    }

    pub fn ask(&mut self, principal: Principal, op: WriteOp) -> Answer {
        self.asked += 1;
        self.has_secrets |= matches!(op, WriteOp::SecretSet { .. } | WriteOp::Apply { .. });
        let request =
            Request::Write { id: RequestId { client: 1, sequence: self.asked }, op, sender: None };
        self.input(Input::Request { ticket: RequestTicket(self.asked), principal, request });
        self.answers.remove(&self.asked).expect("a cluster of one node answers at once")
    }

    pub fn set(&mut self, name: &str, spec: ServiceSpec) {
        let answer = self.script(WriteOp::Command(Command::ServiceSet {
            name: name.into(),
            spec: Box::new(spec),
        }));
        assert!(matches!(answer, Answer::Written { .. }), "{answer:?}");
    }

    pub fn service(&mut self, name: &str) -> ServiceView {
        self.status(Query::Status)
            .services
            .into_iter()
            .find(|s| s.record.name == name)
            .expect("the service exists")
    }

    /// The answer to `Status` or `Facts`.
    pub fn status(&mut self, query: Query) -> StatusView {
        match self.read(query) {
            QueryResult::Status(status) => *status,
            other => panic!("{other:?}"),
        }
    }

    pub fn read(&mut self, query: Query) -> QueryResult {
        let ticket = self.send(Request::Read { stale: true, query });
        match self.answers.remove(&ticket) {
            Some(Answer::Read { view, .. }) => view,
            other => panic!("{other:?}"),
        }
    }

    /// The hook of the oldest script call that waits for a result.
    pub fn hook(&self) -> Option<ScriptHook> {
        self.calls.front().map(|(_, call)| call.hook.clone())
    }

    pub fn answer(&mut self, outcome: Result<ScriptReport, &str>) {
        let (id, _) = self.calls.pop_front().expect("the script was called");
        self.input(Input::ScriptFinished {
            id,
            outcome: outcome.map(Box::new).map_err(str::to_string),
        });
    }

    pub fn send(&mut self, request: Request) -> u64 {
        self.asked += 1;
        self.input(Input::Request {
            ticket: RequestTicket(self.asked),
            principal: Principal::Admin,
            request,
        });
        self.asked
    }

    /// The answer to a request that needs no script.
    pub fn request(&mut self, principal: Principal, request: Request) -> Answer {
        self.asked += 1;
        self.input(Input::Request { ticket: RequestTicket(self.asked), principal, request });
        self.answers.remove(&self.asked).expect("a cluster of one node answers at once")
    }

    pub fn programs(&self) -> Vec<&str> {
        self.running.values().map(TaskOrder::command).collect()
    }
}

pub trait Program {
    fn command(&self) -> &str;
}

impl Program for TaskOrder {
    fn command(&self) -> &str {
        &self.spec.command[0]
    }
}
