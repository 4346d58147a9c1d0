//! One simulated machine. It has a disk, an address and an identity, and may have a running
//! `discod`.
//!
//! The process consists of the production `Replica` and the data that the daemon would keep in
//! memory.
//!
//! A *history* is one run of the simulator with one seed. A *mutant* is a deliberate bug that the
//! checkers must find (`mutants.rs`).

use crate::{
    cluster::{
        certificate_status::CertificateFiles,
        fleet,
        guests::{CLAIMED_MEMORY, Lie},
    },
    devices::project,
    mutants::Mutant,
    network::authority::{Authority, ORDER_WAITS_MS, apply_and_forget_certificates},
    projects::everyday,
    services::absences,
    services::{schedules::JOB, tasks::Runtime},
    volumes::mirrors::apply_wrongly,
    world::{clock::Clock, disk::Disk, network::Endpoint},
};
use disco_core::logic::{
    replica::{BuildFeatures, Config, Genesis, Replica, Timings},
    state::{CommandOutcome, State},
};
use disco_model::{
    base::ids::{MemberId, NodeId, RequestTicket},
    cluster::{admin::AdminAccess, node::NodeState},
    command::{Command, FEATURE_LEVEL_MAX, Proposal},
    io::{AllowedCallers, Keyring},
    projects::project::ProjectName,
    query::{JoinAdmission, ManagerAddress, Principal, Request},
    services::task::TaskNumber,
    volumes::volume::VolumeChange,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

/// Much shorter than in production, because a history is short.
const SET_BACK_AFTER_MS: u64 = 3_000;
/// Longer than the time for which a client retries a request.
pub const ANSWERS_KEPT_MS: u64 = 24_000;
/// The number of clients that the cluster remembers. This is enough for one crowd of clients
/// (`cluster/crowd.rs`), but not for two.
const CLIENTS_MAX: usize = 400;
/// A limit that is too small for one crowd. A mutant uses it.
const FEW_CLIENTS: usize = 50;

pub struct Machine {
    /// The machine's original address. The machine's simulated hardware is derived from this
    /// address.
    pub address: String,
    /// The machine's current address, if it differs from the original address.
    pub moved_to: Option<String>,
    /// The provider's id of the machine, if a provider created it.
    pub instance: Option<String>,
    pub disk: Disk,
    pub identity: Identity,
    pub certificate_files: CertificateFiles,
    pub process: Option<Process>,
    /// Identifies the machine's current process. It increases at each start and stop, so that
    /// events for an earlier process can be dropped.
    pub life: u64,
    pub drift_ppm: i64,
    pub skew_ms: i64,
    /// Earlier values of `skew_ms`, each with the time at which it was replaced.
    pub skews: Vec<(u64, i64)>,
    pub paused_until: u64,
    /// How long the machine's process has hung since all faults ended. Only time during which
    /// another node was the leader is counted.
    pub hung_ms: u64,
    /// The machine's disk is full until this time.
    pub full_until: u64,
    /// How much longer each write takes than on other machines.
    pub slow_disk_ms: u64,
    /// How long the machine's daemon waits for a manager before it follows its last stored orders.
    pub alone_after_ms: u64,
    pub on_stop: disco_model::cluster::node::OnStop,
    /// Its owner has stopped it, and nobody else can start it.
    pub is_switched_off: bool,
    /// True if a user has reported to the cluster that this machine is lost permanently.
    pub given_up: bool,
    /// True if the machine does not exist any more, because it was terminated or lost with its
    /// disk.
    pub gone: bool,
    /// The node was removed from the cluster, so its process must not be started again.
    pub retired: bool,
    /// The machine's tasks, which outlive the daemon's process.
    pub runtime: Runtime,
    /// For each project: how many of its script executors (processes that run cluster.js) have
    /// ended. Results from an executor that has ended are ignored.
    pub executors: BTreeMap<ProjectName, u64>,
    pub lie: Option<Lie>,
    /// The newest feature level that the machine's program understands.
    pub feature_level: u32,
    /// Set while the machine runs a new program whose upgrade is not confirmed yet.
    pub trial: Option<Trial>,
}

/// The data that a node keeps in small files in its data directory, outside of the store.
#[derive(Clone)]
pub struct Identity {
    pub node: NodeId,
    pub key: Vec<u8>,
    pub genesis: Option<Genesis>,
    /// The secret part of the node's join token.
    pub secret: String,
    /// The addresses that the node contacts in order to join. After the join, the last known
    /// addresses of the managers.
    pub seeds: Vec<ManagerAddress>,
    pub admission: Option<JoinAdmission>,
}

/// The trial of a new program during an upgrade, simplified from `model::cluster::program`. If the
/// new program ends before it is confirmed, the machine returns to the previous program.
#[derive(Clone, Copy)]
pub struct Trial {
    /// The newest feature level that the previous program understands.
    pub before: u32,
    pub begun: bool,
}

pub enum Process {
    /// The process is not in a cluster yet, and sends join requests to one seed after the other.
    Joining {
        tried: usize,
    },
    Running(Box<Running>),
}

pub struct Running {
    pub replica: Replica,
    pub clock: Clock,
    /// The number that identifies this process.
    pub boot: u64,
    pub wake_at: u64,
    /// The applied log index when the checkers last looked.
    pub watched_applied: u64,
    pub tickets: BTreeMap<RequestTicket, Asked>,
    pub access: Option<Arc<AllowedCallers>>,
    pub removed: BTreeSet<NodeId>,
}

/// The caller that waits for the answer to a ticket.
#[derive(Clone)]
pub struct Asked {
    pub call: u64,
    pub from: Endpoint,
    pub principal: Principal,
    pub body: Rc<Body>,
    pub forwarded: bool,
}

/// The content of a call.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "it is always in an `Rc`, and nearly always `Ask`")]
pub enum Body {
    Ask(Request),
    AddMember { from: NodeId, member: MemberId, keyring: Keyring },
    RemoveMember { from: NodeId, member: MemberId },
}

impl Running {
    /// Whether the access list contains this node as a manager. The API's authorizer makes the same
    /// check.
    pub fn knows_as_manager(&self, node: NodeId) -> bool {
        self.access.as_ref().is_some_and(|access| {
            access.nodes.iter().any(|(known, _, manager)| *known == node && *manager)
        })
    }

    pub fn knows(&self, node: NodeId) -> bool {
        self.access
            .as_ref()
            .is_some_and(|access| access.nodes.iter().any(|(known, _, _)| *known == node))
    }
}

/// The memory size of the machine at this address. The sizes differ, so that some machines are
/// better suited as managers than others.
pub fn memory_at(address: &str) -> u64 {
    [1 << 29, 1 << 30, 1 << 32][kind_at(address) % 3]
}

fn kind_at(address: &str) -> usize {
    address.bytes().map(usize::from).sum()
}

/// A mutant: a newer program that uses new commands at once, even if older programs cannot read
/// them.
fn apply_at_any_level(
    state: &mut State,
    index: u64,
    term: u64,
    proposal: Proposal,
) -> (u64, CommandOutcome) {
    state.feature_level = Some(FEATURE_LEVEL_MAX);
    state.apply(index, term, proposal)
}

/// A mutant: if a node is lost, the state says that its volumes are on another node.
fn apply_and_move_volumes(
    state: &mut State,
    index: u64,
    term: u64,
    proposal: Proposal,
) -> (u64, CommandOutcome) {
    let lost = if let Command::NodeState { node, state: NodeState::Lost, .. } = &proposal.command {
        Some(*node)
    } else {
        None
    };
    let result = state.apply(index, term, proposal);
    let other = state
        .nodes
        .servers_and_devices()
        .find(|node| node.state == NodeState::Ready)
        .map(|node| node.id);
    if let (Some(lost), Some(other), Some(volumes)) = (lost, other, &mut state.volumes) {
        volumes
            .by_name
            .values_mut()
            .filter(|volume| volume.node == lost)
            .for_each(|volume| volume.node = other);
    }
    result
}

/// A mutant: the records of a removed node's volumes are removed, too.
fn apply_and_forget_volumes(
    state: &mut State,
    index: u64,
    term: u64,
    proposal: Proposal,
) -> (u64, CommandOutcome) {
    if let (Command::NodeRemove(node), Some(volumes)) = (&proposal.command, &mut state.volumes) {
        volumes.by_name.retain(|_, volume| volume.node != *node);
    }
    state.apply(index, term, proposal)
}

/// A mutant: a volume is moved using its early copy, instead of the final copy that is made after
/// the services have stopped.
fn apply_and_keep_early_copy(
    state: &mut State,
    index: u64,
    term: u64,
    mut proposal: Proposal,
) -> (u64, CommandOutcome) {
    let early = state
        .moving()
        .and_then(|moving| moving.next_volume())
        .filter(|part| !part.snapshot.is_empty());
    if let (Command::Volume(VolumeChange::Moved { snapshot, .. }), Some(early)) =
        (&mut proposal.command, early)
    {
        snapshot.clone_from(&early.snapshot);
    }
    state.apply(index, term, proposal)
}

/// A mutant: when a volume is replaced with a restored copy, the tasks that use the old volume keep
/// running.
fn apply_and_keep_tasks(
    state: &mut State,
    index: u64,
    term: u64,
    proposal: Proposal,
) -> (u64, CommandOutcome) {
    let is_filled = matches!(proposal.command, Command::Volume(VolumeChange::Filled(_)));
    let wanted: Vec<TaskNumber> = state
        .tasks
        .values()
        .filter(|task| is_filled && task.should_run)
        .map(|task| task.number)
        .collect();
    let result = state.apply(index, term, proposal);
    state
        .tasks
        .values_mut()
        .filter(|task| wanted.contains(&task.number))
        .for_each(|task| task.should_run = true);
    result
}

/// A mutant: the log entry that follows a `Noticed` entry clears the record of which problems were
/// posted.
fn apply_and_forget_notice(
    state: &mut State,
    index: u64,
    term: u64,
    proposal: Proposal,
) -> (u64, CommandOutcome) {
    if state.noticed.is_some() && !matches!(proposal.command, Command::Noticed(_)) {
        state.noticed = Some(Default::default());
    }
    state.apply(index, term, proposal)
}

/// A mutant: when a scheduled run ends, the state schedules the next run for the same time again.
fn apply_and_forget_run(
    state: &mut State,
    index: u64,
    term: u64,
    proposal: Proposal,
) -> (u64, CommandOutcome) {
    let going = |state: &State| {
        state
            .services
            .get(JOB)
            .and_then(|job| job.runs.as_ref())
            .map_or(0, |runs| runs.running_count())
    };
    let before = going(state);
    let result = state.apply(index, term, proposal);
    if going(state) < before
        && let Some(runs) = state.services.get_mut(JOB).and_then(|job| job.runs.as_mut())
    {
        runs.next_ms = runs.newest.last().map(|run| run.due_ms);
    }
    result
}

impl Machine {
    pub fn present_address(&self) -> &String {
        self.moved_to.as_ref().unwrap_or(&self.address)
    }

    pub fn running(&mut self) -> Option<&mut Running> {
        match &mut self.process {
            Some(Process::Running(running)) => Some(running),
            _ => None,
        }
    }

    /// The administrators that this node admits.
    pub fn admins(&self) -> Option<&AdminAccess> {
        let Some(Process::Running(running)) = &self.process else { return None };
        running.access.as_ref()?.authorities.admins.as_ref()
    }

    /// The node that this machine's daemon considers the leader.
    pub fn leader_known(&self) -> Option<NodeId> {
        let Some(Process::Running(running)) = &self.process else { return None };
        running.access.as_ref()?.leader.as_ref().map(|(node, _)| *node)
    }

    pub fn memory(&self) -> u64 {
        memory_at(&self.address)
    }

    /// The memory that the node reports.
    pub fn claimed_memory(&self) -> u64 {
        if self.lie == Some(Lie::Memory) { CLAIMED_MEMORY } else { self.memory() }
    }

    pub fn claimed_instance(&self) -> Option<String> {
        if self.lie == Some(Lie::Instance) { Some("i-1".into()) } else { self.instance.clone() }
    }

    pub fn labels(&self) -> BTreeMap<String, String> {
        if self.address.starts_with(fleet::SHOP_NETWORK) {
            return BTreeMap::from([("zone".into(), fleet::SHOP_ZONE.into())]);
        }
        let zones = ["a", "b"].map(|zone| BTreeMap::from([("zone".into(), zone.into())]));
        let mut labels = zones.into_iter().nth(self.kind() / 3 % 3).unwrap_or_default();
        if self.lie == Some(Lie::Label) {
            labels.insert("vault".into(), "yes".into());
        }
        labels
    }

    fn kind(&self) -> usize {
        kind_at(&self.address)
    }

    pub fn name(&self) -> String {
        self.address.replace([':', '.'], "-")
    }

    pub fn is_member_of_cluster(&self) -> bool {
        self.identity.admission.is_some() || self.identity.genesis.is_some()
    }

    fn build(&self) -> BuildFeatures {
        let apply = match self.disk.mutant {
            Some(Mutant::SpreadOldFirst) => crate::services::moves::apply_old_first,
            Some(Mutant::LevelIgnored) if self.feature_level == FEATURE_LEVEL_MAX => {
                apply_at_any_level
            }
            Some(Mutant::StaleMirrorTakesOver) => apply_wrongly::<false>,
            Some(Mutant::OneAloneForAllFreezes) => apply_wrongly::<true>,
            Some(Mutant::RunForgotten) => apply_and_forget_run,
            Some(Mutant::RestartLosesFiles) => crate::services::own_files::apply_and_forget_files,
            Some(Mutant::NoBrake) => apply_and_forget_certificates,
            Some(Mutant::NoticeForgotten) => apply_and_forget_notice,
            Some(Mutant::VolumeMovesWithItsTask) => apply_and_move_volumes,
            Some(Mutant::NodeRemovedWithItsData) => apply_and_forget_volumes,
            Some(Mutant::MoveLosesWrites) => apply_and_keep_early_copy,
            Some(Mutant::CopyBesideItsVolume) => apply_and_keep_tasks,
            Some(Mutant::RunningJobIsReady) => everyday::apply_and_finish_jobs,
            Some(Mutant::UndoTakesWholeVersion) => everyday::apply_and_forget_scope,
            Some(Mutant::OldVersionAfterStop) => everyday::apply_and_forget_stop,
            Some(Mutant::RefusedHalfway) => everyday::apply_one_by_one,
            Some(Mutant::AbsenceFailsVersion) => absences::apply_and_time_out,
            Some(Mutant::LateNodeForgetsItsVersion) => absences::apply_and_forget_old_versions,
            Some(Mutant::TurnWithoutWayBack) => project::apply_without_way_back,
            Some(Mutant::TurnOfOneService) => project::apply_for_one_service,
            Some(Mutant::TurnStartsFirst) => project::apply_and_start_first,
            Some(Mutant::RetryOnAllDevices) => project::apply_and_retry_everywhere,
            Some(Mutant::LostDeviceIsServer) => project::apply_and_count_as_server,
            _ => State::apply,
        };
        BuildFeatures { feature_level: self.feature_level, apply }
    }

    /// Starts the `discod` of a node that has joined a cluster or is about to create one.
    pub fn start(&mut self, boot: u64, mono_base: u64, seed: u64, world: u64) {
        let clock =
            Clock { mono_base, started: world, drift_ppm: self.drift_ppm, skew_ms: self.skew_ms };
        let forgets = self.disk.mutant == Some(Mutant::ForgottenClient);
        let identity = &self.identity;
        let originate = if self.disk.formed { None } else { identity.genesis.clone() };
        let config = Config {
            node: identity.node,
            boot,
            name: self.name(),
            address: self.present_address().clone(),
            cpus: 2,
            memory: self.claimed_memory(),
            labels: self.labels(),
            instance: self.claimed_instance(),
            public_key: identity.key.clone(),
            keyring: self.disk.keyring.clone(),
            originate,
            seeds: identity.seeds.clone(),
            assignment: self.runtime.assignment.clone(),
            has_provider: true,
            pace: Default::default(),
            authority: Some(Authority::address()),
            on_stop: self.on_stop,
            is_device: identity.admission.as_ref().is_some_and(|it| it.is_device),
            clients_max: if forgets { FEW_CLIENTS } else { CLIENTS_MAX },
            // Most versions and declarations then take two or three entries.
            piece_bytes: 200,
            timings: Timings {
                heartbeat_ms: 200,
                election_min_ms: 1000,
                election_max_ms: 2000,
                lost_after_ms: 5000,
                swap_after_ms: 3_000,
                alone_after_ms: self.alone_after_ms,
                join_expires_ms: 8_000,
                older_programs_ms: 3_000,
                set_back_after_ms: SET_BACK_AFTER_MS,
                old_date_wait_ms: SET_BACK_AFTER_MS,
                notice_after_ms: 2_000,
                answers_kept_ms: if forgets { 0 } else { ANSWERS_KEPT_MS },
                order_waits_ms: ORDER_WAITS_MS,
            },
            build: self.build(),
            rollback_feature_level: self.trial.map(|trial| trial.before),
            task_users: disco_model::cluster::node::TaskUsers::Own,
            lacks_memory_controller: false,
            offer: Default::default(),
            time_zone: String::new(),
            architecture: String::new(),
            hostname: String::new(),
            machine_boot: None,
            random: || [0; 32],
            sign_deploy: |_, _, key, _, _| Some(key.to_vec()),
        };
        let replica = Replica::new(config, self.disk.durable.clone(), seed, clock.read(world))
            .unwrap_or_else(|error| {
                panic!("violation: a node does not start from its own disk: {error}")
            });
        self.process = Some(Process::Running(Box::new(Running {
            replica,
            clock,
            boot,
            wake_at: u64::MAX,
            watched_applied: 0,
            tickets: BTreeMap::new(),
            access: None,
            removed: BTreeSet::new(),
        })));
    }
}
