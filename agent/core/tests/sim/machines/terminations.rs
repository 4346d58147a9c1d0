//! Checks that the cluster terminates machines only for good reasons, and that refused launches do
//! not count towards the hourly limit. The checks use their own copy of the replicated state.
//!
//! The copy applies each committed entry once and in order, so the state before each entry is
//! known. The simulated cloud knows the real state of the machines.

use crate::{
    cluster::guests,
    services::{containers::Volumes, health::Truth, own_files::OwnFiles},
    volumes::content::Filled,
    world::{World, cloud::Cloud},
};
use disco_core::logic::{raft::Membership, state::State};
use disco_model::{
    base::ids::{MemberId, NodeId, OperationId},
    cluster::{
        node::{NodeRecord, NodeState, ROLE_LABEL, Role},
        notice::PostedProblems,
        token::JoinCredential,
    },
    command::{Command, Proposal},
    machines::instance::{InstanceDesired, InstanceRecord, InstanceState},
};
use std::collections::{BTreeMap, BTreeSet};

/// A measured duration may be off by the fraction `1 / DRIFT`, because monotonic clocks drift by up
/// to 5 %.
const DRIFT: u64 = 10;
/// Memory beyond this amount does not make a node a better manager.
const MEMORY_COUNTS_MAX: u64 = 4 << 30;
/// The time stamps of entries that are committed together rarely differ by more than this.
const COMMITTED_TOGETHER_MS: u64 = 500;

/// From this feature level on, a refused launch no longer counts towards the hourly limit.
const REFUSALS_LEVEL: u32 = 6;

#[derive(Default)]
pub struct Machines {
    /// `None` until the copy has been initialized from a member's state.
    state: Option<State>,
    /// The log index of the next entry to apply.
    next: u64,
    /// Nodes that are lost or joining, each with the time stamp at which this began.
    ailing: BTreeMap<NodeId, u64>,
    /// True if no clock is wrong. Then the time stamps show how long something took.
    pub exact: bool,
    pub volumes: Volumes,
    pub filled: Filled,
    own_files: OwnFiles,
    pub health: Truth,
    /// The term of the newest `Noticed` entry.
    noticed_term: u64,
}

impl Machines {
    pub fn state(&self) -> Option<&State> {
        self.state.as_ref()
    }

    /// The problems that were posted, and the term of the leader that recorded this.
    pub fn noticed(&self) -> (Option<&PostedProblems>, u64) {
        (self.state.as_ref().and_then(|state| state.noticed.as_ref()), self.noticed_term)
    }

    /// Checks the committed entry at `index`. `proposal` is set only the first time that any member
    /// applies the entry.
    pub fn committed(&mut self, index: u64, proposal: Option<Proposal>, cloud: &Cloud) {
        if index < self.next {
            return;
        }
        if index > self.next {
            self.state = None;
        }
        self.next = index + 1;
        let (Some(state), Some(proposal)) = (&mut self.state, proposal) else { return };
        if matches!(proposal.command, Command::KvSet { .. } | Command::KvDelete(_)) {
            return;
        }
        let entry = Entry {
            command: proposal.command.clone(),
            asked: proposal.request.is_some(),
            stamp_ms: proposal.stamp_ms,
        };
        self.health.check(state, &entry.command, entry.asked);
        if matches!(entry.command, Command::Noticed(_)) {
            self.noticed_term = proposal.term;
        }
        let before = Before::of(state, &entry, &self.ailing);
        let volumes = state.volumes().map(|(_, volume)| volume.number).collect();
        let relinked = crate::network::addresses::relinked(state, &entry.command);
        state.apply(index, proposal.term, proposal);
        let kept = crate::network::addresses::relinked(state, &entry.command);
        assert!(
            relinked.iter().all(|task| kept.contains(task)),
            "violation: a change of links keeps only {kept:?} of {relinked:?}"
        );
        self.volumes.changed(&volumes, state, &entry.command, entry.asked);
        self.filled.changed(&volumes, state, &entry.command);
        self.own_files.changed(state, &entry.command);
        let spoiled =
            state.repositories().find(|(_, copies)| copies.is_due && copies.damaged_ms.is_some());
        assert!(spoiled.is_none(), "violation: a copy goes into a damaged repository: {spoiled:?}");
        self.ailing = ailing(state, &self.ailing);
        judge(&before, state, &entry, cloud, self.exact);
    }

    /// If the copy has missed entries, replaces it with `state`. This happens only if `state`
    /// includes every entry that the checks have seen.
    pub fn take_over(&mut self, state: &State, applied: u64) {
        if self.state.is_none() && applied + 1 >= self.next {
            (self.state, self.next) = (Some(state.clone()), applied + 1);
            self.ailing = ailing(state, &BTreeMap::new());
            self.volumes.begins(state);
            (self.filled, self.own_files) = Default::default();
        }
    }
}

fn ailing(state: &State, before: &BTreeMap<NodeId, u64>) -> BTreeMap<NodeId, u64> {
    let ails = |node: &&NodeRecord| matches!(node.state, NodeState::Lost | NodeState::Joining);
    state
        .nodes
        .servers_and_devices()
        .filter(ails)
        .map(|node| (node.id, before.get(&node.id).copied().unwrap_or(node.since_ms)))
        .collect()
}

struct Entry {
    command: Command,
    /// True if a user or a script requested the command, false if the leader's plan proposed it.
    asked: bool,
    stamp_ms: u64,
}

/// The relevant parts of the state before an entry was applied.
struct Before {
    wanted: BTreeSet<OperationId>,
    ready: usize,
    desired: usize,
    launches: Vec<u64>,
    /// The instance that the entry is about, its node, and the time since which that node has been
    /// lost or joining.
    about: Option<(InstanceRecord, Option<NodeRecord>, Option<u64>)>,
}

impl Before {
    fn of(state: &State, entry: &Entry, ailing: &BTreeMap<NodeId, u64>) -> Before {
        let instance = match &entry.command {
            Command::InstanceSet { id, .. } => state
                .instances
                .values()
                .find(|i| i.id.as_ref() == Some(id) || i.pending_name() == *id),
            Command::InstanceSeen { operation, .. } | Command::InstanceEnd { operation, .. } => {
                state.instances.get(operation)
            }
            _ => None,
        };
        let node = |instance: &InstanceRecord| {
            instance.node.and_then(|node| state.nodes.get(&node)).cloned()
        };
        Before {
            wanted: wanted(state),
            ready: ready_managers(state),
            desired: state.desired_nodes as usize,
            launches: state.launches.iter().copied().collect(),
            about: instance.map(|instance| {
                (
                    instance.clone(),
                    node(instance),
                    instance.node.and_then(|node| ailing.get(&node)).copied(),
                )
            }),
        }
    }
}

/// Machines that should stay.
fn wanted(state: &State) -> BTreeSet<OperationId> {
    let stays = |i: &&InstanceRecord| !i.ended() && i.desired != InstanceDesired::Terminated;
    state.instances.values().filter(stays).map(|i| i.operation).collect()
}

/// The number of nodes that are allowed to be managers, are alive, and are not leaving.
fn ready_managers(state: &State) -> usize {
    let able = |n: &&NodeRecord| {
        n.admitted_role == Role::Manager
            && matches!(n.state, NodeState::Ready | NodeState::Draining)
    };
    state.nodes.servers_and_devices().filter(able).filter(|n| !state.is_leaving(n)).count()
}

fn judge(before: &Before, after: &State, entry: &Entry, cloud: &Cloud, exact: bool) {
    let ends: Vec<OperationId> = before.wanted.difference(&wanted(after)).copied().collect();
    match &entry.command {
        _ if ends.is_empty() => {}
        Command::InstanceSeen { state, .. } => {
            ends.iter().for_each(|operation| is_gone(*operation, *state, cloud))
        }
        // Simulated users terminate machines only by removing their nodes.
        Command::NodeRemove(_) if entry.asked => {}
        Command::InstanceSet { id, .. } if entry.asked => {
            panic!("violation: {id} is being terminated, but no user asked for it")
        }
        Command::InstanceSet { .. } | Command::InstanceEnd { .. } => {
            may_end(before, after, entry, exact)
        }
        Command::Load(_) => {
            let is_ending = |node: NodeId| {
                after.instance_of(node).is_some_and(|machine| ends.contains(&machine.operation))
            };
            let cut_off = after
                .tasks
                .values()
                .find(|task| is_ending(task.node) && !task.last_report.state.ended());
            assert!(cut_off.is_none(), "violation: a needless machine ends under {cut_off:?}");
        }
        other => panic!("violation: this command ends a machine: {other:?}"),
    }
    match &entry.command {
        // Until an upgrade is finished, both builds behave like the older one.
        _ if !after.allows(6) => {}
        Command::InstanceSeen { operation, .. } => check_refusal(before, after, *operation, cloud),
        Command::Join { credential: JoinCredential::Token(_), node } => {
            check_claims(after.nodes.get(&node.id))
        }
        _ => {}
    }
}

/// Checks that the plan has a reason to end this machine, and that enough managers remain.
fn may_end(before: &Before, after: &State, entry: &Entry, exact: bool) {
    let Some((instance, node, ailing_since)) = &before.about else { return };
    let name = instance.id.clone().unwrap_or_else(|| instance.pending_name());
    let stays = ready_managers(after);
    let least = (after.settings.managers as usize).min(before.desired).min(before.ready);
    assert!(
        stays >= least,
        "violation: terminating {name} leaves only {stays} of {} nodes that can vote",
        before.ready
    );
    if before.wanted.len() > before.desired {
        return;
    }
    // The node might join after the leader has decided to terminate its machine, but before that
    // command is applied. `InstanceEnd` is then refused. The command that earlier releases use has
    // no such condition, so in that case measure the wait from the launch.
    let has_condition = matches!(entry.command, Command::InstanceEnd { .. });
    let (how, since_ms) = match node {
        Some(node) if node.state == NodeState::Joining && !has_condition => {
            (node.state.as_str(), instance.launched_ms)
        }
        Some(node) => (node.state.as_str(), ailing_since.unwrap_or(node.since_ms)),
        None => ("not there yet", instance.launched_ms),
    };
    let lost =
        node.as_ref().is_none_or(|node| matches!(node.state, NodeState::Lost | NodeState::Joining));
    let machines = before.wanted.len();
    let desired = before.desired;
    assert!(
        lost,
        "violation: {name} is terminated although its node is {how} ({desired} nodes wanted, \
         {machines} machines)"
    );
    let after_ms = after.settings.replace_after_ms.expect("every history sets it");
    let lost_ms = entry.stamp_ms.saturating_sub(since_ms);
    let long = !exact || lost_ms + after_ms / DRIFT >= after_ms;
    assert!(
        long,
        "violation: {name} is terminated after being {how} for only {lost_ms} ms (replace_after \
         is {after_ms} ms)"
    );
}

/// Checks that a machine recorded as ended has really ended.
fn is_gone(operation: OperationId, state: InstanceState, cloud: &Cloud) {
    let lives = |id: &String| cloud.instances[id].state != InstanceState::Terminated;
    let id = cloud.by_operation.get(&operation).map(|(id, _)| id).filter(|id| lives(id));
    assert!(id.is_none(), "violation: {id:?} is recorded as {}, but still runs", state.as_str());
}

/// Checks that a refused launch does not count towards the hourly limit.
fn check_refusal(before: &Before, after: &State, operation: OperationId, cloud: &Cloud) {
    // Until their upgrade is finished, clusters of earlier releases count refused launches.
    if !after.allows(REFUSALS_LEVEL) {
        return;
    }
    let Some((instance, ..)) = before.about.as_ref() else {
        return;
    };
    // After a clock jump, the launch may seem older than an hour. The state has then already
    // dropped it from its list of launches.
    let counts = before.launches.contains(&instance.launched_ms);
    let settled = |i: &InstanceRecord| i.ended() || i.id.is_some();
    if counts
        && !settled(instance)
        && after.instances.get(&operation).is_none_or(settled)
        && cloud.refused.contains(&operation)
    {
        let now = after.launches.len();
        assert!(
            now < before.launches.len(),
            "violation: the refused launch {} is among the {now} counted this hour",
            instance.ordinal
        );
    }
}

/// Checks what a joined node reports about itself: its token must allow its labels, and it must not
/// claim an instance.
fn check_claims(node: Option<&NodeRecord>) {
    let Some(node) = node else { return };
    let is_given = |key: &str| key == guests::OPEN_LABEL || (key == ROLE_LABEL && node.is_device());
    let chosen: Vec<&String> = node.labels.keys().filter(|key| !is_given(key)).collect();
    assert!(
        chosen.is_empty(),
        "violation: {} has labels that its token does not allow: {chosen:?}",
        node.name
    );
    assert!(
        node.instance.is_none(),
        "violation: {} claims to run on instance {:?}",
        node.name,
        node.instance
    );
}

impl World {
    /// Checks that a node gives up its seat before its machine ends.
    pub fn check_has_no_seat(&self, id: &str) {
        let Some(instance) = self
            .cloud
            .instances
            .get(id)
            .filter(|instance| instance.state != InstanceState::Terminated)
        else {
            return;
        };
        let (Some(member), Some((_, voters, _))) =
            (self.machines[instance.host].disk.durable.member, self.checkers.newest_voters())
        else {
            return;
        };
        assert!(
            !voters.contains(&member),
            "violation: {id} is terminated while its member {} votes among {voters:?}",
            member.0
        );
    }

    /// Checks that a healthy voter is replaced only by a better node, and not by a node that only
    /// claims to have more memory.
    pub fn check_swap(&self, group: &Membership) {
        if !group.is_joint() {
            return;
        }
        let Some(state) = self.checkers.machines.state() else {
            return;
        };
        let only = |from: &[MemberId], without: &[MemberId]| {
            let mut left = from.iter().filter(|member| !without.contains(member));
            let first = left.next().and_then(|member| state.node_of_member(*member));
            if left.next().is_none() { first } else { None }
        };
        let (Some(goes), Some(comes)) =
            (only(&group.outgoing, &group.voters), only(&group.voters, &group.outgoing))
        else {
            return;
        };
        let (Some(worse), Some(better)) = (self.host_of(goes.id), self.host_of(comes.id)) else {
            return;
        };
        let calm = |node: &NodeRecord| {
            node.state == NodeState::Ready && node.preference.is_none() && !state.is_leaving(node)
        };
        let memory = |host: usize| self.machines[host].memory().min(MEMORY_COUNTS_MAX);
        // There are two other valid reasons to replace the voter: its zone, or its failure to
        // accept connections.
        let has_reason = goes.labels.contains_key(guests::OPEN_LABEL)
            || self.is_hidden(goes.id)
            || self.was_not_reached(goes.id);
        // The voter may also have been replaced because it was lost. The state may no longer show
        // that, because an entry that was committed together with the change may have marked the
        // voter as ready again.
        let was_lost = goes.lost_reason == "it sends messages again"
            && goes.since_ms + COMMITTED_TOGETHER_MS > state.stamp_ms;
        if self.machines[better].lie.is_some()
            && calm(goes)
            && calm(comes)
            && !has_reason
            && !was_lost
            && self.leader() != Some(worse)
        {
            assert!(
                memory(better) > memory(worse),
                "violation: n{worse} lost its seat only because n{better} claims to have more \
                 memory"
            );
        }
    }
}
