//! The leader's plan: compares the desired state with the observed state, and decides which
//! commands to propose and which calls to make.
//!
//! Every plan is derived again from the replicated state and this leader's observations, so a new
//! leader continues where the last one stopped. The plan stores nothing itself. A decision exists
//! only as a command in the log or as a call that is in progress.

pub mod cluster;
mod loss;
mod machines;
mod network;
mod observations;
mod peak;
mod projects;
mod retries;
pub mod services;
mod volumes;

pub(crate) use cluster::upgrade::note as upgrade_note;
pub use cluster::{
    absent_devices::notes as absent_device_notes,
    memory::MemoryObservations,
    memory_problems::notes as memory_notes,
    reachability::{ConnectAttempt, Reachability},
    unreachable_nodes::unreachable,
    upgrade::{common_feature_level, feature_level_to_allow},
    voters::{can_change_role, has_no_successor},
};
pub use loss::{forecast::forecasts, obstacles::warnings as failover_warnings};
pub use machines::provider_polling::ProviderPolling;
pub(crate) use machines::spot::data_on_spot_machines;
pub use network::certificates::{CertificateStep, renewal_ms};
pub(crate) use network::{certificates::order_failed, public_address::provider_view};
pub use observations::{CallKey, LeaderObservations, ListedInstance, RecordedInstance};
pub(crate) use projects::{
    bypasses::{Specs, bypass_problems, new_bypass, ports_in_node_network},
    changes::{changes_with_summary, reused_volumes, shared_with_orphans},
    exposure::{
        dead_links, ignored_oom_scores, missing_docker, rollback_warnings, volunteer_node_warnings,
    },
    open_environments::check_protected_like_production,
};
pub use projects::{
    changes::changes,
    exposure::{ignored_nodes, unmounted_paths},
    first_project::{DeclarationError, check_first_project},
    ignored_failover::ignored_failover_options,
    interruptions::interruptions,
    users::{note as users_note, user_changes},
};
pub(crate) use services::rebalance::notes as spreading_notes;
pub use services::{
    conditions::conditions,
    rollout::{UnplacedReplicas, unplaced},
};
pub use volumes::{
    backup_problems::notes as backup_notes, disk_space::may_get_room, disks::DISK_SLOW_MS,
};
pub(crate) use volumes::{backup_schedule::period_begin, mirrors::report as mirrors};

use super::{
    clock::ClusterClock,
    raft::{Membership, MembershipChange},
    state::{HOUR_MS, State},
};
use core::net::IpAddr;
use disco_model::{
    base::ids::{MemberId, NodeId, Now, OperationId},
    cluster::{
        condition::NodeCondition,
        node::{NodeRecord, NodeState},
    },
    command::{Command, ProjectChange},
    network::certificate::CertificateAuthority,
    problem::Problem,
    projects::project::ProjectName,
    volumes::{
        disk::{DiskCall, DiskOrder},
        mirror::MirrorOrder,
    },
};

/// The leader's input for planning.
pub struct PlanInput<'a> {
    pub state: &'a State,
    pub membership: &'a Membership,
    pub observed: &'a LeaderObservations,
    pub me: NodeId,
    pub now: Now,
    pub clock: &'a ClusterClock,
    /// See `Timings` for this field and the next two.
    pub lost_after_ms: u64,
    pub swap_after_ms: u64,
    pub join_expires_ms: u64,
    /// How long all nodes must have run a newer build before the log may contain commands that
    /// older builds cannot read.
    pub upgrade_finishes_after_ms: u64,
    pub has_provider: bool,
    /// The authority from which certificates are ordered, or `None` if the cluster orders none.
    pub authority: Option<&'a CertificateAuthority>,
    /// See `limits::ORDER_WAITS_MS`.
    pub order_waits_ms: [u64; 5],
    /// Whether a member has nearly the whole log.
    pub caught_up: &'a dyn Fn(MemberId) -> bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    Propose(Command),
    Change(MembershipChange),
    Transfer(MemberId),
    Call(PlannedCall),
}

/// A call that takes time. At most one call per key is under way at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlannedCall {
    Launch(OperationId),
    ListMachines,
    /// Asks the nodes at these addresses for their counters.
    Measure(Vec<(NodeId, String)>),
    Start {
        operation: OperationId,
        id: String,
    },
    Stop {
        operation: OperationId,
        id: String,
    },
    Terminate {
        operation: OperationId,
        id: String,
    },
    /// Terminates a duplicate machine that one launch created. The launch's other machine stays.
    TerminateDuplicate {
        operation: OperationId,
        id: String,
    },
    /// Moves the public address to the first of these machines, unless one of them already has it.
    AttachAddress {
        ids: Vec<String>,
        address: String,
    },
    /// Tells a node to start Raft with this member id. This does not add it to the group yet.
    AddMember {
        node: NodeId,
        member: MemberId,
    },
    /// Tells a node that has been removed from the Raft group to stop Raft.
    RemoveMember {
        node: NodeId,
        member: MemberId,
    },
    /// Tests whether the node can be called.
    TestConnection {
        node: NodeId,
    },
    /// Deletes a repository of backups, or the data of a volume that was removed or replaced.
    DeleteVolume {
        node: NodeId,
        /// The full name of the volume. If it is `None`, `number` identifies a repository instead
        /// of a volume.
        name: Option<String>,
        number: u64,
    },
    /// Backs up several volumes in one pause. Each pair has the numbers of a repository and of its
    /// volume.
    BackUpTogether(Vec<(u64, u64)>),
    /// Copies data between a volume and the backup repository with this number: for a backup, a
    /// restore, a step of a move, or an update of a standby.
    CopyVolume {
        repository: u64,
        /// The volume's number.
        volume: u64,
    },
    /// Deletes old backups from the repository with this number, or moves that repository.
    Prune(u64),
    StopPruning(u64),
    /// Finds out how much these prunings would free. Each has the number of its repository.
    MeasureBackups(
        disco_model::cluster::disk_space::MeasurementId,
        Vec<(u64, disco_model::volumes::copies::Retention)>,
    ),
    /// Asks a node what it has at these paths.
    InspectPaths {
        node: NodeId,
        paths: Vec<String>,
    },
    MeasureFolder {
        path: String,
        nodes: Vec<NodeId>,
    },
    /// Deletes the repository with this number from its bucket.
    DeleteFromBucket(u64),
    /// Asks the provider about a disk, or about all disks.
    Disk(CallKey, DiskCall),
    /// Tells a node to open or close a disk.
    OrderDisk(NodeId, DiskOrder),
    OrderMirror(NodeId, MirrorOrder),
    Certificate(CertificateStep),
    /// Sets the DNS records of a public name to exactly these addresses.
    Dns {
        name: String,
        addresses: Vec<IpAddr>,
    },
}

impl PlannedCall {
    /// Returns the key under which this call is tracked. Calls with the same key never run at the
    /// same time, and share their back-off after a failure.
    pub fn key(&self) -> CallKey {
        match self {
            PlannedCall::Launch(operation) => CallKey::Launch(*operation),
            PlannedCall::ListMachines => CallKey::ListMachines,
            PlannedCall::Measure(_) => CallKey::Measure,
            PlannedCall::Start { operation, .. } => CallKey::Start(*operation),
            PlannedCall::Stop { operation, .. } => CallKey::Stop(*operation),
            PlannedCall::TerminateDuplicate { operation, .. } => {
                CallKey::TerminateDuplicate(*operation)
            }
            PlannedCall::Terminate { operation, .. } => CallKey::Terminate(*operation),
            PlannedCall::AttachAddress { .. } => CallKey::AttachAddress,
            PlannedCall::AddMember { member, .. } => CallKey::AddMember(*member),
            PlannedCall::RemoveMember { member, .. } => CallKey::RemoveMember(*member),
            PlannedCall::TestConnection { node } => CallKey::TestConnection(*node),
            PlannedCall::DeleteVolume { number, .. } | PlannedCall::DeleteFromBucket(number) => {
                CallKey::DeleteVolume(*number)
            }
            PlannedCall::CopyVolume { volume, .. } => CallKey::CopyVolume(*volume),
            // Each of the volumes is tracked under its own key.
            PlannedCall::BackUpTogether(parts) => CallKey::CopyVolume(parts[0].1),
            PlannedCall::Prune(repository) | PlannedCall::StopPruning(repository) => {
                CallKey::Prune(*repository)
            }
            PlannedCall::InspectPaths { node, .. } => CallKey::InspectPaths(*node),
            PlannedCall::MeasureFolder { .. } => CallKey::MeasureFolder,
            PlannedCall::MeasureBackups(..) => CallKey::MeasureBackups,
            PlannedCall::Disk(key, _) => *key,
            PlannedCall::OrderDisk(_, order) => CallKey::Disk(order.number, order.generation),
            PlannedCall::OrderMirror(node, order) => CallKey::Mirror(order.number, *node),
            PlannedCall::Certificate(_) => CallKey::Certificate,
            PlannedCall::Dns { .. } => CallKey::Dns,
        }
    }
}

/// Returns all decisions that are due now, in the order in which they must be carried out. This is
/// the leader's whole plan: it compares the desired with the observed state of nodes, machines,
/// services, volumes and the network.
pub fn decide(input: &PlanInput) -> Vec<Decision> {
    let mut decisions = Vec::new();
    cluster::liveness::decide(input, &mut decisions);
    // The choice of machines to end depends on which nodes are alive. So if the state of a node has
    // changed, just record the change, and leave decisions about machines to the next plan.
    let has_node_changes = !decisions.is_empty();

    cluster::min_nodes::decide(input, &mut decisions);
    cluster::unreachable_nodes::decide(input, &mut decisions);
    cluster::joiners::decide(input, &mut decisions);
    cluster::voters::decide(input, &mut decisions);
    if input.has_provider {
        machines::instances::decide(input, &mut decisions);
        network::public_address::decide(input, &mut decisions);
        if !has_node_changes {
            machines::node_count::decide(input, &mut decisions);
        }
    }

    // Previews are temporary deployments of a project's branches.
    if input.state.previews_are_due(input.cluster_time_ms()) {
        let change = ProjectChange::PreviewsDue;
        decisions.push(Decision::Propose(Command::Project { project: ProjectName::FIRST, change }));
    }

    // Place and update tasks. The result lists the services whose replicas found no node.
    let unplaced = services::rollout::decide(input, &mut decisions);
    volumes::host_paths::decide(input, unplaced.keys(), &mut decisions);
    services::replica_range::decide(input, &mut decisions);

    // These decisions change the free capacity of the nodes, so autoscaling waits for the next
    // plan.
    let changes_capacity = |decision: &Decision| {
        matches!(
            decision,
            Decision::Propose(
                Command::TaskPlace { .. }
                    | Command::ServiceDue { .. }
                    | Command::Load(_)
                    | Command::Launch { .. }
                    | Command::InstanceEnd { .. }
            )
        )
    };
    if !has_node_changes && !decisions.iter().any(changes_capacity) {
        machines::node_range::decide(input, &unplaced, &mut decisions);
    }

    volumes::disks::decide(input, &mut decisions);
    volumes::mirrors::decide(input, &mut decisions);
    services::images::decide(input, &mut decisions);
    volumes::disk_space::decide(input, &mut decisions);
    volumes::trash::decide(input, &mut decisions);
    volumes::backup_schedule::decide(input, &mut decisions);
    volumes::due_backups::decide(input, &mut decisions);
    volumes::on_loss::decide(input, &mut decisions);
    services::reruns::decide(input, &mut decisions);
    volumes::standbys::decide(input, &mut decisions);
    volumes::moves::decide(input, &mut decisions);
    volumes::copies::decide(input, &mut decisions);

    network::certificates::decide(input, &mut decisions);
    network::dns::decide(input, &mut decisions);
    cluster::upgrade::decide(input, &mut decisions);

    decisions
}

pub use cluster::liveness::silent_machines;

/// Lists the ways in which the cluster differs from its desired state, for `disco status`.
/// `unplaced` has the reasons why replicas find no node, as `unplaced(input)` returns them.
pub fn problems(input: &PlanInput, unplaced: &UnplacedReplicas) -> Vec<Problem> {
    let mut problems = input.state.restore_problems();
    add_node_problems(input, &mut problems);
    if let Some(rotation) = &input.state.rotation {
        problems.push(Problem::CaRotating {
            stage: rotation.stage.as_str().into(),
            waits_for: input.state.not_ready_for_next_ca_stage(),
        });
    }

    services::problems::problems(input, unplaced, &mut problems);
    services::replica_range::problems(input, &mut problems);
    problems.extend(machines::node_range::problem(input, unplaced));
    volumes::disks::problems(input, &mut problems);
    mirrors::problems(input, &mut problems);
    volumes::backup_problems::problems(input, &mut problems);
    network::certificates::problems(input, &mut problems);
    network::dns::problems(input, &mut problems);

    // Report each project whose `cluster.js` has failed, with the first line of its error.
    for project in input.state.projects() {
        let error = input.state.script_of(project).map_or("", |script| script.error.as_str());
        if let Some(first) = error.lines().next() {
            problems
                .push(Problem::ScriptFailed { project: project.to_string(), why: first.into() });
        }
    }
    if input.has_provider {
        problems.extend(machines::node_count::problem(input));
        problems.extend(machines::node_count::join_problem(input));
        let abort_reason = input.observed.abort_reason();
        problems.extend(abort_reason.map(|reason| Problem::LaunchAborted { why: reason.into() }));
    }

    input.state.drop_problems_of_absent_devices(&mut problems);
    problems
}

/// Adds the problems of the nodes and their machines, such as lost nodes, failed self-checks, lack
/// of memory and failed connections.
fn add_node_problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    for node in input.state.servers().filter(|node| node.state == NodeState::Lost) {
        problems.push(lost_node_problem(input, node));
    }
    problems.extend(cluster::absent_devices::problems(input));
    problems.extend(input.observed.conditions.problems(input.state));
    cluster::memory_problems::problems(input, problems);
    problems.extend(input.observed.failed_starts.problems(input.state));
    problems.extend(input.state.dropped_writes());
    cluster::unreachable_nodes::problems(input, problems);
    problems.extend(input.state.address_problems());
    cluster::upgrade::problems(input, problems);
    machines::instances::problems(input, problems);
    problems.extend(network::public_address::problem(input));
    problems.extend(cluster::min_nodes::problem(input));
}

/// Describes a lost node for `disco status`. If one of its volumes could be restored elsewhere from
/// a backup, the problem names that volume and the backup's age.
fn lost_node_problem(input: &PlanInput, node: &NodeRecord) -> Problem {
    // If the cluster launched the machine, say which data keeps it from being replaced.
    let was_launched = input.state.instance_of(node.id).is_some();
    let kept_because = if was_launched { input.state.describe_data_on(node.id) } else { None };

    // If the node last reported a full disk, perhaps only its daemon has stopped. Its services
    // would still be writing, so do not suggest restoring their volumes elsewhere.
    let is_disk_full =
        input.observed.conditions.of(node.id).iter().any(NodeCondition::is_system_disk_full);
    let restorable =
        if is_disk_full { None } else { volumes::on_loss::restorable_volume(input, node.id) };
    let (backed_up_volume, backup_age_ms) = restorable.unzip();
    Problem::NodeLost {
        node: node.name.clone(),
        why: node.lost_reason.clone(),
        copied_volume: backed_up_volume,
        copy_age_ms: backup_age_ms,
        kept_because,
    }
}

/// Returns the status notes about the autoscaling of services and nodes.
pub(crate) fn load_notes(input: &PlanInput) -> Vec<String> {
    services::replica_range::notes(input).chain(machines::node_range::note(input)).collect()
}

impl PlanInput<'_> {
    /// The cluster's time. Decisions that depend on how much time has passed use `waited_ms`
    /// instead.
    pub(crate) fn cluster_time_ms(&self) -> u64 {
        self.clock.cluster_time_ms(self.now.mono)
    }

    /// How long ago a record in the state got this timestamp. Returns the smaller of two
    /// measurements, one by the cluster's time and one by this node's monotonic clock, so that a
    /// jump of a clock cannot end a machine too early.
    pub fn waited_ms(&self, stamp_ms: u64) -> u64 {
        self.clock.waited_ms(stamp_ms, self.now.mono)
    }

    /// Returns the time to use when counting the launches of the last hour. It is capped, so that a
    /// jump of the clock cannot lift the hourly launch limit.
    fn launches_counted_at(&self) -> u64 {
        self.clock.cluster_time_for_window(HOUR_MS, self.now.mono)
    }

    /// How long a node has been in its current state, in milliseconds.
    fn in_state_ms(&self, node: &NodeRecord) -> u64 {
        self.waited_ms(node.since_ms)
    }

    fn is_node_alive(&self, node: NodeId) -> bool {
        self.state.nodes.get(&node).is_some_and(|node| self.is_alive(node))
    }

    fn is_alive(&self, node: &NodeRecord) -> bool {
        matches!(node.state, NodeState::Ready | NodeState::Draining)
    }
}
