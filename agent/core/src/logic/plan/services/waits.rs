//! Gives each wait of a service its final reason, which says whose time it is (`Reason::owner`).
//!
//! The replicated state shows that a task has no node, but not why. Here the scheduler is asked
//! whether the task waits for a stopping task or for an absent node. The service's clock and its
//! condition both take their reason from this file, so that they agree.

use super::{placement::FreeCapacity, task_status::is_pinned_by_sidecar};
use crate::logic::{
    plan::cluster::conditions::Conditions,
    state::{Assessor, Finding, State},
};
use disco_model::{
    base::ids::NodeId,
    cluster::{
        condition::NodeCondition,
        node::{NodeRecord, NodeState},
    },
    services::{
        condition::{Cause, Condition, Reason, WaitOwner},
        service::{Replicas, service_of_one_off},
        service_record::ServiceRecord,
        task::TaskRecord,
    },
    volumes::lease::Lease,
};
use std::cell::OnceCell;

pub(super) struct Waits<'a> {
    state: &'a State,
    node_conditions: &'a Conditions,
    pub assessor: Assessor<'a>,
    /// Computed on first use, because most waits do not need it.
    capacity: OnceCell<FreeCapacity<'a>>,
    later_capacity: OnceCell<FreeCapacity<'a>>,
}

impl<'a> Waits<'a> {
    pub(super) fn new(state: &'a State, node_conditions: &'a Conditions) -> Waits<'a> {
        let (capacity, later_capacity) = Default::default();
        Waits { state, node_conditions, assessor: Assessor::new(state), capacity, later_capacity }
    }

    /// Returns why `service` waits, or `None` if it has no wait to time. Outside an update, a service
    /// that waits for another has none, because its condition follows that of the dependency.
    pub(super) fn reason(&self, service: &'a ServiceRecord) -> Option<Reason> {
        match self.assessor.assess(service) {
            Finding::Own(condition) => match self.refine(service, condition) {
                Condition::Progressing(cause) => Some(cause.reason),
                Condition::Blocked(cause) if service.is_updating() => Some(cause.reason),
                _ => None,
            },
            Finding::Waits(dependency, _) if service.is_updating() => {
                let condition = self.assessor.condition(service, &|root, it| self.refine(root, it));
                let reason = condition.cause()?.reason;
                // The dependency has a deadline of its own, and its crashes say nothing about this
                // version. But a one-off command must not start weeks later.
                let may_wait =
                    dependency.is_updating() || service_of_one_off(&service.name).is_none();
                let is_queued = reason.owner() == WaitOwner::Version && may_wait;
                Some(if is_queued { Reason::Queued } else { reason })
            }
            Finding::Waits(..) => None,
        }
    }

    /// Corrects the reason in the `condition` that the state gives `service`.
    pub(super) fn refine(&self, service: &'a ServiceRecord, condition: Condition) -> Condition {
        let mut cause =
            match check_ingress_ports(self.state, self.node_conditions, service, condition) {
                Condition::Progressing(cause) => cause,
                other => return other,
            };
        let ahead = self.service_ahead(service, cause.reason);
        let absent_node = ahead.and_then(|other| self.absent_home(other));
        if let Some(node) = absent_node.or_else(|| self.awaited_node(service, cause.reason)) {
            cause.reason = Reason::NodeLost;
            cause.message = format!("it waits for {}", self.state.describe_unavailable_node(node));
        } else if cause.reason == Reason::Queued && ahead.is_some_and(|other| !other.is_updating())
        {
            // Nothing is under way that would end the wait.
            cause.reason = Reason::Unplaced;
        } else if cause.reason == Reason::Unplaced && self.awaits_stopping_task(service) {
            cause.reason = Reason::Ending;
        } else if cause.reason == Reason::Unplaced
            && let Some(task) = self.lost_predecessor(service)
        {
            let has_lease = self.state.spec_of(task).and_then(Lease::for_spec).is_some();
            cause.reason = if has_lease { Reason::Queued } else { Reason::NodeLost };
        }
        Condition::Progressing(cause)
    }

    /// Returns the other service behind a wait for `reason`, if there is one.
    fn service_ahead(
        &self,
        service: &'a ServiceRecord,
        reason: Reason,
    ) -> Option<&'a ServiceRecord> {
        let state = self.state;
        let name = match reason {
            Reason::Queued => {
                match state.service_filling_shared_volume(&service.name, service.spec()) {
                    Some(name) => name,
                    None => return state.awaited_quorum_peer(service),
                }
            }
            Reason::DependencyIdle => state.first_unmet_dependency(service)?.0,
            Reason::Unplaced => service.spec().network_owner()?,
            _ => return None,
        };
        state.services.get(name)
    }

    /// Returns an absent node on which `service` would run, if it runs on no present node.
    fn absent_home(&self, service: &'a ServiceRecord) -> Option<NodeId> {
        let state = self.state;
        let wanted = || state.tasks_of(&service.name).filter(|task| task.should_run);
        if service.manual_stop.is_some() || wanted().any(|task| state.is_present(task.node)) {
            return None;
        }
        wanted().next().map(|task| task.node).or_else(|| self.confining_node(service))
    }

    /// Returns the absent node for which `service` really waits, if the state says `reason`.
    fn awaited_node(&self, service: &'a ServiceRecord, reason: Reason) -> Option<NodeId> {
        let state = self.state;
        let desired = state.desired_replicas(service) as usize;
        if service.spec().replicas == Replicas::EveryNode {
            let awaits_tasks =
                matches!(reason, Reason::Starting | Reason::JobRuns | Reason::NotListening);
            if !awaits_tasks || desired > 0 {
                return None;
            }
            return state.absent_nodes(service).next().map(|node| node.id);
        }
        if reason != Reason::Unplaced {
            return None;
        }
        if let Some(node) = self.confining_node(service) {
            return Some(node);
        }

        // Absent nodes may have kept all the replicas that lack the newest version.
        let wanted = || state.tasks_of(&service.name).filter(|task| task.should_run);
        let is_absent = |task: &&TaskRecord| state.is_lost(task.node);
        let kept = wanted().find(is_absent)?;
        let is_rest_done = wanted().count() >= desired
            && wanted().all(|task| is_absent(&task) || task.version == service.version);
        let cannot_move = || {
            is_pinned_by_sidecar(state, kept) || !self.fits(service, self.later_capacity().clone())
        };
        (is_rest_done && cannot_move()).then_some(kept.node)
    }

    /// Returns an absent node that suits the service's newest version, if no present node does. The
    /// nodes' free resources do not matter here.
    fn confining_node(&self, service: &'a ServiceRecord) -> Option<NodeId> {
        let state = self.state;
        let mut absent_nodes = state.absent_nodes(service).peekable();
        absent_nodes.peek()?;
        let ties = state.ties(&service.name, service.spec());
        let suits = |node: &NodeRecord| {
            state.admits(node, &service.name, service.spec())
                && state.suits(node, service.spec())
                && ties.iter().all(|tie| !tie.is_required || tie.nodes.contains(&node.id))
        };
        if state.nodes.servers_and_devices().any(|node| state.is_present(node.id) && suits(node)) {
            return None;
        }
        Some(absent_nodes.find(|node| suits(node))?.id)
    }

    /// Whether the service's next task needs a port, a volume or resources of a stopping task, or
    /// that task's place among the tasks of a node.
    fn awaits_stopping_task(&self, service: &'a ServiceRecord) -> bool {
        let state = self.state;
        state.tasks.values().any(|task| !task.should_run && !state.is_lost(task.node))
            && !self.fits(service, self.capacity().clone())
            && self.fits(service, self.later_capacity().clone())
    }

    /// For a service with `place.at_most_one` whose next task would fit: returns the task on a lost
    /// node that it must wait for.
    fn lost_predecessor(&self, service: &'a ServiceRecord) -> Option<&'a TaskRecord> {
        let state = self.state;
        if !service.spec().is_at_most_one() {
            return None;
        }
        let mut tasks = state.tasks_of(&service.name);
        let task = tasks.find(|it| !it.last_report.state.ended() && state.is_lost(it.node))?;
        self.fits(service, self.capacity().clone()).then_some(task)
    }

    /// Whether the service's next task fits into `capacity`.
    fn fits(&self, service: &'a ServiceRecord, mut capacity: FreeCapacity<'a>) -> bool {
        let spec = service.spec();
        if spec.replicas == Replicas::EveryNode {
            for node in self.state.updated_nodes(service) {
                capacity.exclude_node(node);
            }
        }
        capacity.place(&service.name, service.version, spec, None).is_ok()
    }

    fn capacity(&self) -> &FreeCapacity<'a> {
        self.capacity.get_or_init(|| FreeCapacity::new(self.state))
    }

    fn later_capacity(&self) -> &FreeCapacity<'a> {
        self.later_capacity.get_or_init(|| self.capacity().after_stopping_tasks_exit())
    }
}

/// Changes a public service's condition from ready to progressing if no node can open the ingress
/// ports.
fn check_ingress_ports(
    state: &State,
    node_conditions: &Conditions,
    service: &ServiceRecord,
    condition: Condition,
) -> Condition {
    if condition != Condition::Ready || service.spec().public.is_none() {
        return condition;
    }

    // One ingress node with open ports is enough. Otherwise, report the last node's problem.
    let mut message = None;
    for node in state.servers() {
        if node.state == NodeState::Lost || !state.serves_public_names(node.id) {
            continue;
        }
        let closed = node_conditions
            .of(node.id)
            .iter()
            .find(|it| matches!(it, NodeCondition::PortClosed(_)));
        let Some(closed) = closed else { return condition };
        message = closed.clone().problem(node.name.clone()).map(|problem| problem.to_string());
    }
    let Some(message) = message else { return condition };
    let service = service.name.clone();
    Condition::Progressing(Cause { service, reason: Reason::IngressClosed, message })
}
