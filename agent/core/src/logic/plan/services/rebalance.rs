//! Decides when a service's tasks may move to a node that has returned or joined, so that they are
//! spread evenly again. A move starts the new task first, and then stops the surplus task.

use crate::logic::state::State;
use disco_model::{
    base::ids::NodeId,
    services::{
        container::ImageVolumes,
        service::{Replicas, ServiceSpec},
        service_record::{Rollout, ServiceRecord},
        task::TaskRecord,
    },
    volumes::ties::{ConstraintKind, PlacementConstraint},
};
use std::collections::BTreeMap;

/// Tasks are rebalanced onto a node once it has been ready for this long. The time doubles with
/// each outage of the node after the first.
const STEADY_MS: u64 = 15_000;
/// A node's earlier outages are forgotten once it has been ready for this long. This is also the
/// longest wait.
const FORGET_FAILURES_AFTER_MS: u64 = 32 * STEADY_MS;

#[derive(Clone, Debug, Default)]
pub(in crate::logic::plan) struct NodeStability {
    /// For each node: since when this leader has seen it take tasks, and how often it has stopped
    /// doing so.
    nodes: BTreeMap<NodeId, (Option<u64>, u32)>,
    /// For each service: when one of its tasks was last stopped before it had run, although no
    /// update was under way.
    failed_at: BTreeMap<String, u64>,
}

impl NodeStability {
    /// Records since when each node has been able to take tasks, how often it has dropped out, and
    /// which services recently had a new task fail. Rebalancing uses this to avoid unstable nodes
    /// and repeated failures.
    pub(in crate::logic::plan) fn watch(
        &mut self,
        state: &State,
        is_broken: impl Fn(NodeId) -> bool,
        now: u64,
    ) {
        // Outside an update, a task that was stopped before it ever started counts as a failed
        // move.
        self.failed_at.retain(|_, at| now < *at + FORGET_FAILURES_AFTER_MS);
        for task in state.tasks.values() {
            let was_stopped_before_start = !task.should_run && !task.started;
            if !was_stopped_before_start || !state.is_present(task.node) {
                continue;
            }
            let Some(service) = state.services.get(&task.service) else { continue };
            if service.rollout == Rollout::Done && service.version == task.version {
                self.failed_at.insert(task.service.clone(), now);
            }
        }

        // Count each outage once, and forget them all after a long stable period.
        self.nodes.retain(|node, _| state.nodes.contains_key(node));
        for node in state.nodes.servers_and_devices() {
            let (available_since, outages) = self.nodes.entry(node.id).or_default();
            let is_available = state.takes_tasks(node) && !is_broken(node.id);
            if is_available {
                let since = *available_since.get_or_insert(now);
                if since + FORGET_FAILURES_AFTER_MS <= now {
                    *outages = 0;
                }
            } else if available_since.is_some() {
                *available_since = None;
                *outages += 1;
            }
        }
    }

    /// Whether the service may be rebalanced. Rebalancing pauses after a new task has failed.
    pub(super) fn may_rebalance(&self, service: &str) -> bool {
        !self.failed_at.contains_key(service)
    }

    /// Returns whether `node` has been able to take tasks for long enough that tasks may be
    /// rebalanced onto it. From its second outage on, each outage doubles the wait, up to a limit.
    pub(super) fn is_steady(&self, node: NodeId, now: u64) -> bool {
        let Some((Some(since), losses)) = self.nodes.get(&node) else { return false };
        since + (STEADY_MS << losses.saturating_sub(1).min(5)) <= now
    }
}

/// Whether the service's tasks can move safely, by starting a new task and stopping any old task.
pub(super) fn can_move_safely(state: &State, service: &ServiceRecord) -> bool {
    let spec = service.spec();
    let is_shared =
        || state.services.values().any(|other| other.spec().network_owner() == Some(&service.name));
    let is_at_rest = service.rollout == Rollout::Done
        && service.manual_stop.is_none()
        && state.hold_for_too_few_nodes().is_none();
    is_at_rest
        && !has_node_local_data(state, spec)
        && spec.network_owner().is_none()
        && !is_shared()
}

/// Returns the node to which a service with a single `task` should move back after an outage, or
/// `None` if the task should stay. That is the node on which the service first ran.
pub(super) fn original_node_to_return_to(
    state: &State,
    service: &ServiceRecord,
    task: &TaskRecord,
) -> Option<NodeId> {
    let spec = service.spec();
    // Only a service with exactly one replica moves back.
    if !state.is_single(&service.name, spec) {
        return None;
    }
    // The state records the node on which a service first ran, its "home". Services from before
    // this was recorded can have several homes, and any of them will do.
    let original_nodes = state.homes(&service.name, spec);
    let original_node = *original_nodes.first()?;
    if original_nodes.contains(&task.node) {
        return None;
    }

    // Moving back is worthwhile only if clients know that node's address, or if the service uses
    // that host's sockets, networks or gateway address.
    let is_worthwhile = spec.has_public_port() || talks_to_its_host(state, service);
    if is_worthwhile && can_move_safely(state, service) { Some(original_node) } else { None }
}

/// Returns whether the service has a placement constraint for a socket, a network or the gateway
/// address of its host.
fn talks_to_its_host(state: &State, service: &ServiceRecord) -> bool {
    let constraints = state.ties(&service.name, service.spec());
    constraints.iter().any(|constraint| constraint.kind.is_to_host())
}

/// Returns the service's placement constraints that rule out a node for rebalancing: the node lacks
/// a socket, network, gateway or device that the service uses, or `place.node` names another node.
fn host_constraints(state: &State, service: &ServiceRecord) -> Vec<PlacementConstraint> {
    let mut constraints = state.ties(&service.name, service.spec());
    constraints.retain(|it| {
        it.kind.is_to_host()
            || matches!(it.kind, ConstraintKind::NamedNode | ConstraintKind::Device)
    });
    constraints
}

/// Whether moving a task would leave data behind: in a volume, a writable host path, or a `VOLUME`
/// of the image, which is stored with the replica's own files.
pub(in crate::logic::plan) fn has_node_local_data(state: &State, spec: &ServiceSpec) -> bool {
    let has_image_volume = spec.container.iter().any(|container| match &container.image_volumes {
        Some(ImageVolumes::At(paths)) => !paths.is_empty(),
        _ => false,
    });
    let has_single_node_volume = state.node_bound_data(spec).next().is_some();
    // A path of which each node is meant to have its own instance does not count.
    let writes_to_host =
        spec.host_paths().any(|(path, is_written)| is_written && !spec.is_on_each_node(path));
    has_image_volume || has_single_node_volume || writes_to_host
}

/// Detects an unevenly spread service. Returns the node with the most of its tasks, and their
/// number, if another suitable node has at least two fewer. `ignored_task` is not counted.
pub(super) fn most_crowded_node(
    state: &State,
    service: &ServiceRecord,
    ignored_task: Option<&TaskRecord>,
) -> Option<(NodeId, usize)> {
    let spec = service.spec();
    if spec.replicas == Replicas::EveryNode
        || spec.schedule.is_some()
        || state.nodes.servers_and_devices().len() < 2
        || state.desired_replicas(service) < 2
    {
        return None;
    }
    let mut count_by_node: BTreeMap<NodeId, usize> = BTreeMap::new();
    for task in state.tasks_of(&service.name) {
        if task.should_run && !task.last_report.state.ended() && Some(task) != ignored_task {
            *count_by_node.entry(task.node).or_default() += 1;
        }
    }
    let (&fullest_node, &highest_count) = count_by_node.iter().max_by_key(|(_, count)| **count)?;
    if highest_count < 2 {
        return None;
    }

    // Compare only with nodes that have what the service needs from its host, such as a device.
    let constraints = host_constraints(state, service);
    for node in state.nodes.servers_and_devices() {
        let is_suitable = state.takes_tasks(node)
            && state.admits(node, &service.name, spec)
            && state.suits(node, spec)
            && constraints.iter().all(|it| it.nodes.contains(&node.id));
        let count = count_by_node.get(&node.id).copied().unwrap_or(0);
        if is_suitable && count + 2 <= highest_count {
            return Some((fullest_node, highest_count));
        }
    }
    None
}

/// Returns a status note for each service whose tasks are unevenly spread, saying whether they will
/// be rebalanced.
pub(crate) fn notes(state: &State) -> impl Iterator<Item = String> {
    state
        .services
        .values()
        .filter(|service| service.rollout == Rollout::Done && service.manual_stop.is_none())
        .filter_map(|service| {
            let (node, count) = most_crowded_node(state, service, None)?;
            let name = &service.name;
            let node = &state.nodes.get(&node)?.name;
            let desired = state.desired_replicas(service);
            let outlook = match can_move_safely(state, service) {
                true => "they will be spread out when another suitable node is stable",
                false => "they stay there, because they have data or share a network",
            };
            Some(format!("service {name} has {count} of its {desired} tasks on {node}: {outlook}"))
        })
}
