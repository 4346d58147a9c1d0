//! Makes a random log that uses every command. It takes the sample commands in random order. In
//! each sample, it replaces the names of nodes, services and so on with names that exist in the
//! state at that moment. So most commands succeed, and some are refused.

use crate::commands::samples::{name, samples, values};
use disco_core::logic::state::{CommandOutcome, State};
use disco_model::{
    base::{
        codec,
        digest::Digest,
        ids::{ClusterId, MemberId, NodeId, OperationId, RequestId},
    },
    cluster::{
        authority::{CertificateStatus, RotationStage},
        token::JoinCredential,
    },
    command::{Command, FEATURE_LEVEL_MAX, JoiningNode, ProjectChange, Proposal},
    machines::instance::InstanceDesired,
    network::certificate::CertificateChange,
    services::task::turn::{PartOutcome, Setback, TurnChange},
    services::{
        service_record::ServiceRecord,
        task::{TaskNumber, TaskState},
    },
    volumes::volume::{TrashedVolume, VolumeChange},
};
use std::collections::BTreeMap;

/// One entry, and the digest of the state after it.
pub struct Step {
    pub term: u64,
    pub entry: Entry,
    pub digest: u64,
}

pub enum Entry {
    /// An encoded `Proposal`.
    Command(Vec<u8>),
    /// A membership change: the group now has these members.
    Members(Vec<u64>),
}

pub struct Walk {
    pub genesis: Vec<u8>,
    pub steps: Vec<Step>,
    /// How many times each command succeeded, that is, was not refused.
    pub carried_out: BTreeMap<&'static str, usize>,
}

struct Walker {
    state: State,
    index: u64,
    term: u64,
    random: u64,
}

pub fn walk(length: usize) -> Walk {
    let first = joiner(1);
    let state = State::genesis(ClusterId(1), "walk".into(), vec![9; 8], first, 1_000_000);
    let mut walker = Walker { state, index: 1, term: 1, random: 1 };
    let mut walk = Walk {
        genesis: walker.state.encode(),
        steps: Vec::new(),
        carried_out: samples().into_iter().map(|(name, _)| (name, 0)).collect(),
    };
    let mut choices = samples();
    for (_, command) in values() {
        let samples_of_command = choices
            .iter_mut()
            .find(|(known, _)| *known == name(&command))
            .expect("every command has a sample");
        samples_of_command.1.push(command);
    }
    for step in 0..length {
        let entry = match walker.below(20) {
            0 => walker.members(),
            _ => {
                // Draw four commands, and take the one that has been carried out least often. This
                // way, every command is carried out at least once, even if it is often refused.
                let four = [(); 4].map(|()| walker.below(choices.len()));
                let (name, shapes) = &choices[four
                    .into_iter()
                    .min_by_key(|at| walk.carried_out[choices[*at].0])
                    .expect("four")];
                let mut command = shapes[walker.below(shapes.len())].clone();
                // `Destroy` ends the cluster, so allow it only near the end of the log.
                if matches!(command, Command::Destroy) && step * 20 < length * 19 {
                    continue;
                }
                walker.fit(&mut command);
                let proposal = walker.propose(command);
                let bytes = codec::encode(&proposal);
                let (_, outcome) = walker.state.apply(walker.index, walker.term, proposal);
                if !matches!(outcome, CommandOutcome::Refused { .. }) {
                    *walk.carried_out.entry(*name).or_default() += 1;
                }
                Entry::Command(bytes)
            }
        };
        walk.steps.push(Step { term: walker.term, entry, digest: walker.state.digest() });
    }
    walk
}

fn joiner(id: u64) -> JoiningNode {
    JoiningNode {
        id: NodeId(id),
        name: format!("n{}", id % 30),
        address: format!("10.0.0.{id}:5080"),
        public_key: vec![id as u8; 32],
        cpus: 1 + id as u32 % 4,
        memory: 1 << 30,
        labels: BTreeMap::from([(
            "zone".into(),
            if id.is_multiple_of(2) { "text" } else { "b" }.into(),
        )]),
        instance: id.is_multiple_of(3).then(|| format!("m-{id}")),
        feature_level: FEATURE_LEVEL_MAX,
    }
}

impl Walker {
    /// A random number below `bound`. The sequence is the same in every run: it comes from a linear
    /// congruential generator with Knuth's constants.
    fn below(&mut self, bound: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % bound.max(1)
    }

    fn pick<T: Clone>(&mut self, from: Vec<T>, or: T) -> T {
        if from.is_empty() || self.below(20) == 0 {
            or
        } else {
            from[self.below(from.len())].clone()
        }
    }

    fn members(&mut self) -> Entry {
        self.index += 1;
        let members: Vec<u64> =
            self.state.nodes.servers_and_devices().filter_map(|n| n.member).map(|m| m.0).collect();
        self.state.seats_taken(|MemberId(member)| members.contains(&member));
        Entry::Members(members)
    }

    fn propose(&mut self, command: Command) -> Proposal {
        self.index += 1;
        self.term += u64::from(self.below(50) == 0);
        let stamp_ms = match self.below(100) {
            0 => self.state.stamp_ms + 3_600_000,
            1 => self.state.stamp_ms - 500,
            _ => self.state.stamp_ms + self.below(3_000) as u64,
        };
        // Choose request ids that cover three cases: repeated requests, requests so old that the
        // state has forgotten their answers, and more clients than the state remembers.
        let request = match self.below(4) {
            0 => {
                Some(RequestId { client: self.below(2_000) as u64, sequence: self.below(3) as u64 })
            }
            1 => Some(RequestId {
                client: 1,
                sequence: (self.index / 3).saturating_sub(self.below(12) as u64),
            }),
            _ => None,
        };
        let fence = match self.below(12) {
            0 => Some(self.term),
            1 => Some(self.term - 1),
            _ => None,
        };
        Proposal { stamp_ms, term: self.term, request, command, fence, author: None }
    }

    fn node(&mut self) -> NodeId {
        let known = self.state.nodes.ids_of_servers_and_devices().copied().collect();
        self.pick(known, NodeId(99))
    }

    fn task(&mut self) -> TaskNumber {
        let known = self.state.tasks.keys().copied().collect();
        self.pick(known, TaskNumber(9_999))
    }

    fn service(&mut self) -> String {
        let known = self.state.services.keys().cloned().collect();
        self.pick(known, "none".into())
    }

    fn operation(&mut self) -> OperationId {
        let known = self.state.instances.keys().copied().collect();
        self.pick(known, OperationId { cluster: ClusterId(1), epoch: 0, index: 1 })
    }

    /// Ends the turn of a device if there is one, and otherwise begins one.
    fn fit_turn(&mut self, node: &mut NodeId, change: &mut TurnChange, number: usize) {
        let open = self.state.tasks.values().find(|task| task.should_run && task.turn.is_some());
        if let Some(task) = open {
            let setback = Some(Setback::Failure("it exited".into(), None));
            let outcome = PartOutcome { task: task.number, has_returned: number % 3 == 1, setback };
            *node = task.node;
            *change = match number % 3 {
                0 => TurnChange::Worked(vec![task.number]),
                _ => TurnChange::End(vec![outcome]),
            };
        } else if let TurnChange::Begin(tasks) = change {
            let devices = self.state.devices().map(|node| node.id).collect();
            (*node, tasks[0].service) = (self.pick(devices, NodeId(99)), self.service());
            let new = &mut tasks[0];
            new.version = self.state.services.get(&new.service).map_or(1, |it| it.version);
            let mut formers = self.state.tasks_of(&new.service).filter(|it| it.node == *node);
            new.part.replaces = formers.next().map(|task| task.number);
        }
    }

    fn fit_certificate(&mut self, change: &mut CertificateChange, number: usize) {
        let records = self.state.certificates.iter().flat_map(|certificates| &certificates.by_name);
        let orders = records
            .filter_map(|(name, record)| Some((name.clone(), record.order.as_ref()?.url.clone())))
            .collect();
        match change {
            CertificateChange::Account(_) => {}
            CertificateChange::Ordered { name, url, .. } => {
                (*name, *url) = (format!("n{}.example", number % 5), format!("order {number}"))
            }
            CertificateChange::Finalize { name, url }
            | CertificateChange::Issued { name, url, .. } => {
                (*name, *url) = self.pick(orders, ("none".into(), "none".into()));
            }
            CertificateChange::Failed { name, .. }
            | CertificateChange::Forget(name)
            | CertificateChange::Brought { name, .. }
            | CertificateChange::Unusable { name, .. } => {
                *name = format!("n{}.example", number % 5)
            }
        }
    }

    /// Replaces the names in a sample with names that exist, and varies the values.
    fn fit(&mut self, command: &mut Command) {
        let number = self.below(1_000);
        let one_in = |n: usize| number.is_multiple_of(n);
        match command {
            Command::Batch(commands) => {
                for command in commands {
                    self.fit(command);
                }
            }
            Command::Scale(nodes) => *nodes = number as u32 % 9,
            Command::Configure(change) => {
                change.managers = change.managers.map(|_| [1, 3, 4, 5, 7][number % 5]);
                change.max_launches_per_hour =
                    change.max_launches_per_hour.map(|_| number as u32 % 10);
                change.replace_after_ms =
                    change.replace_after_ms.map(|ms| ms * (number as u64 % 3));
            }
            Command::KvSet { key, value } => {
                (*key, *value) = (format!("k{}", number % 20), vec![number as u8; number % 40])
            }
            Command::KvDelete(key) => *key = format!("k{}", number % 20),
            Command::TokenCreate { id, uses, .. } => {
                (*id, *uses) = (format!("t{}", number % 30), number as u32 % 5)
            }
            Command::TokenRevoke(id) => *id = format!("t{}", number % 30),
            Command::Join { credential, node } => {
                **node = joiner(2 + number as u64 % 60);
                match credential {
                    JoinCredential::Token(id) => {
                        let known = self.state.tokens.keys().cloned().collect();
                        *id = self.pick(known, "none".into());
                    }
                    JoinCredential::Launch(operation) => *operation = self.operation(),
                }
            }
            Command::InstanceSet { id, desired } => {
                let known = self
                    .state
                    .instances
                    .values()
                    .map(|i| i.id.clone().unwrap_or_else(|| i.pending_name()))
                    .collect();
                *id = self.pick(known, "none".into());
                // Change most terminations to `Running`, so that enough machines remain for the
                // other commands.
                if *desired == InstanceDesired::Terminated && !one_in(3) {
                    *desired = InstanceDesired::Running;
                }
            }
            Command::InstanceSeen { operation, id, problem, .. } => {
                *operation = self.operation();
                *id = (!one_in(4)).then(|| format!("i-{}", operation.index));
                *problem = if one_in(2) { String::new() } else { format!("problem {number}") };
            }
            Command::InstanceEnd { operation, .. } => *operation = self.operation(),
            Command::Launch { ordinal, .. } => {
                *ordinal = self.state.next_ordinal + u32::from(one_in(10))
            }
            Command::NodeDescribe { node, name, .. } => {
                (*node, *name) = (self.node(), format!("n{}", number % 4))
            }
            Command::NodeArchitecture { node, .. }
            | Command::NodeHostname { node, .. }
            | Command::NodeBoot { node, .. }
            | Command::DevicePort { node, .. }
            | Command::DeviceProgram { node, .. }
            | Command::NodePaths { node, .. }
            | Command::PathAbandon { node, .. }
            | Command::NodeOffer { node, .. }
            | Command::NodeRoom { node, .. }
            | Command::NodeMemoryKills { node, .. }
            | Command::NodePortInUse { node, .. }
            | Command::NodeDocker { node, .. } => *node = self.node(),
            Command::NodeUpdate { node, cpus, .. } => {
                (*node, *cpus) = (self.node(), number as u32 % 8)
            }
            Command::NodeRemove(node) if !one_in(4) => *node = NodeId(99),
            Command::NodeRemove(node)
            | Command::MemberAssign(node)
            | Command::MemberClear(node)
            | Command::Leading(node) => {
                *node = self.node();
            }
            Command::NodeState { node, .. } | Command::NodePrefer { node, .. } => {
                *node = self.node()
            }
            Command::NodeSet { node, name, .. } => {
                let devices = self.state.devices().map(|node| node.id).collect();
                (*node, *name) = (self.pick(devices, NodeId(99)), Some(format!("d{}", number % 9)));
            }
            Command::DeviceInherit { from, to } => {
                let devices = self.state.devices().map(|node| node.id).collect();
                (*from, *to) = (format!("d{}", number % 9), self.pick(devices, NodeId(99)));
            }
            Command::DeviceTurn { node, change } => self.fit_turn(node, change, number),
            Command::NodeDrain { node, drain } => (*node, *drain) = (self.node(), one_in(2)),
            Command::MinNodes { below, live } => (*below, *live) = (one_in(2), number as u32 % 4),
            Command::ModulesPut(files) => {
                files.values_mut().for_each(|text| *text = format!("// {}", number % 7))
            }
            Command::Declare { version, declaration } => {
                *version = self.state.script.version + u64::from(one_in(10));
                // No script may set this.
                for bucket in declaration.backups.iter_mut().flat_map(|all| &mut all.bucket) {
                    bucket.key_owner = None;
                }
                let mut spec = declaration.services.pop_first().expect("the sample has one").1;
                give_own_network(&mut spec);
                declaration.services =
                    (0..3 + number % 3).map(|n| (format!("s{n}"), spec.clone())).collect();
                declaration
                    .services
                    .values_mut()
                    .for_each(|spec| spec.command.push(format!("{}", number % 3)));
                for (name, spec) in &mut declaration.services {
                    // Two services cannot have the same public name or port.
                    if name != "s0" {
                        spec.public = None;
                        spec.ports.clear();
                    }
                    spec.after = spec
                        .after
                        .take()
                        .filter(|_| name != "s0")
                        .map(|after| after.into_values().map(|m| ("s0".into(), m)).collect());
                }
            }
            Command::ScriptError(text) if one_in(3) => text.clear(),
            Command::ScriptLed(term) => *term = self.term,
            Command::ServiceSet { name, spec } => {
                *name = format!("s{}", number % 6);
                spec.grace_ms += number as u64 % 2;
                give_own_network(spec);
                let other = self.service();
                spec.after = spec.after.take().map(|after| {
                    after.into_values().map(|milestone| (other.clone(), milestone)).collect()
                });
                spec.command.push(format!("{}", number % 3));
            }
            Command::ServiceScale { name, replicas } => {
                (*name, *replicas) = (self.service(), number as u32 % 6)
            }
            Command::NodeVisitors { node, .. } => *node = self.node(),
            Command::ServiceRollback(name) => {
                let changed = self
                    .state
                    .services
                    .values()
                    .filter(|s| s.rollback_target().is_some())
                    .map(|s| s.name.clone())
                    .collect();
                *name = self.pick(changed, "none".into());
            }
            Command::ServiceRestartOn { name, node } => {
                let tasks = self.state.tasks.values().map(|it| (it.service.clone(), it.node));
                (*name, *node) = self.pick(tasks.collect(), ("none".into(), NodeId(99)));
            }
            Command::ServiceMigrate(name) => *name = self.service(),
            Command::Load(disco_model::machines::load::LoadChange::Retire(node)) => {
                *node = self.node()
            }
            Command::ServiceRemove(name) if !one_in(5) => *name = "none".into(),
            Command::ServiceRestart(name)
            | Command::ServiceRemove(name)
            | Command::ServiceRun(name) => *name = self.service(),
            Command::TaskPlace { service, version, node } => {
                let ready = self
                    .state
                    .nodes
                    .servers_and_devices()
                    .filter(|n| self.state.takes_tasks(n))
                    .map(|n| n.id)
                    .collect();
                (*service, *node) = (self.service(), self.pick(ready, NodeId(99)));
                *version = self
                    .state
                    .services
                    .get(service)
                    .map_or(1, |s| s.version - u64::from(one_in(6)));
            }
            Command::TaskForget(task) if !one_in(4) => {
                let ended = self
                    .state
                    .tasks
                    .values()
                    .filter(|t| !t.should_run && t.last_report.state.ended())
                    .map(|t| t.number)
                    .collect();
                *task = self.pick(ended, TaskNumber(9_999));
            }
            Command::TaskStop(task) | Command::TaskForget(task) => *task = self.task(),
            Command::TaskSeen { node, tasks } => {
                tasks[0].number = self.task();
                // `TaskForget` succeeds only for a task that is no longer wanted and has ended. To
                // make that common, frequently report an unwanted task as ended.
                let stopping: Vec<TaskNumber> =
                    self.state.tasks.values().filter(|t| !t.should_run).map(|t| t.number).collect();
                if !stopping.is_empty() && one_in(2) {
                    (tasks[0].number, tasks[0].state) =
                        (stopping[number % stopping.len()], TaskState::Exited);
                }
                *node = self.state.tasks.get(&tasks[0].number).map_or(NodeId(99), |t| t.node);
                tasks[0].restarts = number as u32 % 3;
                tasks[0].exit = tasks[0].exit.filter(|_| one_in(2));
                tasks[0].error = if one_in(5) { "it did not start".into() } else { String::new() };
            }
            Command::ServiceDue { service, due_ms, next_ms, node } => {
                let scheduled = self
                    .state
                    .services
                    .values()
                    .filter(|s| s.spec().schedule.is_some())
                    .map(|s| s.name.clone())
                    .collect();
                let ready = self
                    .state
                    .nodes
                    .servers_and_devices()
                    .filter(|n| self.state.takes_tasks(n))
                    .map(|n| n.id)
                    .collect();
                *service = self.pick(scheduled, "none".into());
                let picked = self.pick(ready, NodeId(99));
                *node = (!one_in(3)).then_some(picked);
                let runs = self.state.services.get(service).and_then(|s| s.runs.as_ref());
                (*due_ms, *next_ms) =
                    (runs.and_then(|runs| runs.next_ms), self.state.stamp_ms + number as u64);
            }
            Command::ServiceImage { service, image } => {
                let container = |s: &ServiceRecord| {
                    Some((s.name.clone(), s.spec().container.as_ref()?.image.name.clone()))
                };
                let known = self.state.services.values().filter_map(container).collect();
                (*service, image.name) = self.pick(known, ("none".into(), "none".into()));
                image.digest = Some(Digest::new([number as u8 % 3; 32]));
            }
            Command::Certificate(change) => self.fit_certificate(change, number),
            Command::Volume(change) => {
                let trashed: Vec<TrashedVolume> = self.state.trashed_volumes().cloned().collect();
                let (over, kept): (Vec<_>, Vec<_>) =
                    trashed.iter().partition(|volume| volume.is_expired);
                let [over, kept] = [over, kept]
                    .map(|volumes| volumes.iter().map(|volume| volume.record.number).collect());
                let repositories: Vec<u64> =
                    self.state.repositories().map(|(number, _)| number).collect();
                let names: Vec<String> =
                    self.state.volumes().map(|(name, _)| name.to_owned()).collect();
                match change {
                    VolumeChange::Copy { name, node, .. } => {
                        (*name, *node) =
                            (self.pick(names, "none".into()), node.filter(|_| one_in(3)))
                    }
                    VolumeChange::Copied { repository, .. }
                    | VolumeChange::CopyIsLarge(repository) => {
                        *repository = self.pick(repositories, 99)
                    }
                    VolumeChange::FromCopy { name, node, repository, at_ms, .. } => {
                        *at_ms = at_ms.filter(|_| one_in(3));
                        (*name, *node) = (self.pick(names, "none".into()), self.node());
                        *repository = self.pick(repositories, 99);
                    }
                    VolumeChange::FromSnapshot { name, node, repository, .. } => {
                        (*name, *node) = (self.pick(names, "none".into()), self.node());
                        *repository = self.pick(repositories, 99);
                    }
                    VolumeChange::Move { name, node } | VolumeChange::Lost { name, node, .. } => {
                        (*name, *node) = (self.pick(names, "none".into()), self.node())
                    }
                    VolumeChange::Moved { repository, step, .. } => {
                        let next = self.state.moving().and_then(|moving| {
                            Some((moving.next_volume()?.repository, moving.step))
                        });
                        (*repository, *step) = next.unwrap_or((99, *step));
                    }
                    VolumeChange::MoveFailed { repository, .. } => {
                        *repository = self.pick(repositories, 99)
                    }
                    VolumeChange::Zone { node, .. } => *node = self.node(),
                    VolumeChange::Disk { number, .. } => *number = self.pick(kept, 99),
                    VolumeChange::Located { operation, .. } => {
                        *operation =
                            self.pick(self.state.instances.keys().copied().collect(), *operation)
                    }
                    VolumeChange::Filled(number) => *number = self.pick(kept, 99),
                    VolumeChange::CopyFailed { repository, volume, .. }
                    | VolumeChange::Damaged { repository, volume, .. } => {
                        (*repository, *volume) = (
                            self.pick(repositories, 99),
                            volume.filter(|_| one_in(2)).map(|_| self.pick(kept, 99)),
                        );
                    }
                    VolumeChange::Restore { number, import, .. } => {
                        *number = self.pick(kept, 99);
                        let volume = trashed.iter().find(|volume| volume.record.number == *number);
                        *import = volume.and_then(|volume| volume.import);
                    }
                    VolumeChange::Import { name, .. } | VolumeChange::Create { name, .. } => {
                        *name = format!("new{}", number % 5)
                    }
                    VolumeChange::Delete { number, .. } => *number = self.pick(kept, 99),
                    VolumeChange::Forget(number) => *number = self.pick(over, 99),
                    VolumeChange::Remove { name, .. }
                    | VolumeChange::Rename { name, .. }
                    | VolumeChange::PasswordSaved(name)
                    | VolumeChange::Accept(name) => *name = self.pick(names, "none".into()),
                    VolumeChange::Mirror { .. } => {}
                    VolumeChange::MoveMirror { name, node }
                    | VolumeChange::Promote { name, node } => {
                        (*name, *node) = (self.pick(names, "none".into()), self.node())
                    }
                    VolumeChange::Standby { name, node } => {
                        (*name, *node) = (self.pick(names, "none".into()), Some(self.node()))
                    }
                    VolumeChange::MoveCopies { repository, node } => {
                        let numbers = self.state.repositories().map(|(number, _)| number).collect();
                        (*repository, *node) = (self.pick(numbers, 99), self.node())
                    }
                    VolumeChange::CopiesMoved { to, problem } => {
                        let moves = self.state.repositories().filter_map(|(_, one)| one.moves_to);
                        *to = self.pick(moves.collect(), 99);
                        problem.take_if(|_| to.is_multiple_of(2));
                    }
                    VolumeChange::Pruned { repository, .. } => {
                        *repository = self
                            .pick(self.state.repositories().map(|(number, _)| number).collect(), 99)
                    }
                    VolumeChange::Waited(_)
                    | VolumeChange::BackupsDue(_)
                    | VolumeChange::BackupOverdue { .. }
                    | VolumeChange::BackUpInTurn { .. } => {}
                    VolumeChange::Unpacked { number, .. } => {
                        *number = self
                            .pick(self.state.standbys().map(|(_, one)| one.number).collect(), 99)
                    }
                }
            }
            Command::RolloutEnded { service, version, .. }
            | Command::ServiceLateUpdate { service, version, .. }
            | Command::ServiceStopFirst { service, version } => {
                *service = self.service();
                *version = self.state.services.get(service).map_or(1, |s| s.version);
            }
            Command::Project { project, change } => {
                let script = self.state.script_of(project);
                match change {
                    ProjectChange::KvSet { key, value } => {
                        (*key, *value) =
                            (format!("k{}", number % 20), vec![number as u8; number % 40])
                    }
                    ProjectChange::KvDelete(key) => *key = format!("k{}", number % 20),
                    ProjectChange::ModulesPut(files) => {
                        files.values_mut().for_each(|text| *text = format!("// {}", number % 7))
                    }
                    ProjectChange::Declare { version, .. } => {
                        *version = script.map_or(0, |script| script.version)
                    }
                    ProjectChange::Apply(version) if !one_in(5) => version.commit = None,
                    ProjectChange::Remove if !one_in(5) => *change = ProjectChange::ModulesRollback,
                    _ => {}
                }
            }
            Command::CaIntroduce(ca) => *ca = vec![number as u8; 8],
            Command::CaAdvance { from, force } => {
                let stage =
                    self.state.rotation.as_ref().map_or(RotationStage::Showing, |r| r.stage);
                (*from, *force) = (if one_in(5) { *from } else { stage }, one_in(2));
            }
            Command::NodeCertificateStatus { node, certificate_status } => {
                *node = self.node();
                *certificate_status = CertificateStatus {
                    newest_trusted_ca: number as u64 % 3,
                    ..*certificate_status
                };
            }
            Command::AdminIssue { name, key, .. } => {
                *name = format!("a{}", number % 9);
                key.0 = vec![number as u8 % 40; 32];
            }
            Command::AdminRevoke { name, last } => {
                let listed = self
                    .state
                    .admins
                    .iter()
                    .flat_map(|admins| admins.listed.iter().map(|admin| admin.name.clone()))
                    .collect();
                (*name, *last) = (self.pick(listed, "none".into()), one_in(2));
            }
            _ => {}
        }
    }
}

/// The newest sample fills every field, but a service with a network mode can have no links.
fn give_own_network(spec: &mut disco_model::services::service::ServiceSpec) {
    let options = spec
        .container
        .as_mut()
        .and_then(|container| container.extra_options.as_mut()?.network.as_mut());
    if let Some(options) = options {
        options.mode = None;
    }
}
