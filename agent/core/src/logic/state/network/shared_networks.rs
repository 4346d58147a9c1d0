//! Implements `network: "service:NAME"`, which works like Compose's `network_mode: service:NAME`. A
//! task of the guest service joins the network namespace of a task of the owner service NAME, and
//! must therefore run on that task's node.

use crate::logic::state::State;
use disco_model::{
    base::ids::{NodeId, TaskNumber},
    services::{service::ServiceSpec, task::TaskRecord},
};
use std::cmp::Reverse;

/// Frozen: replaying the log can call these methods.
impl State {
    /// The service whose tasks get the connections for this one.
    pub(in crate::logic::state) fn network_owner_or_self<'a>(
        &'a self,
        service: &'a str,
    ) -> &'a str {
        self.services
            .get(service)
            .and_then(|service| service.spec().network_owner())
            .unwrap_or(service)
    }

    /// The tasks of the owner that a new guest can join.
    pub(crate) fn joinable<'a>(&'a self, owner: &'a str) -> impl Iterator<Item = &'a TaskRecord> {
        let running = self.tasks_of(owner).filter(|task| {
            task.should_run && task.last_report.pid != 0 && !task.last_report.state.ended()
        });
        running.filter(|task| self.spec_of(task).is_some_and(ServiceSpec::has_own_network))
    }

    /// The service `guest` shares the network of the service `owner`. Returns the running task of
    /// `owner` on this node whose network a new task of `guest` should join: among those of the
    /// newest version, the one that has the fewest tasks of `guest` so far.
    pub(in crate::logic::state) fn task_to_join(
        &self,
        guest: &str,
        owner: &str,
        node: NodeId,
    ) -> Option<TaskNumber> {
        let guest_count = |task: &TaskRecord| {
            self.tasks_of(guest)
                .filter(|guest_task| {
                    guest_task.should_run && guest_task.shares_network_with == Some(task.number)
                })
                .count()
        };
        let local_tasks = self.joinable(owner).filter(|task| task.node == node);
        local_tasks
            .min_by_key(|task| (Reverse(task.version), guest_count(task)))
            .map(|task| task.number)
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    pub(crate) fn has_lost_its_owner(&self, task: &TaskRecord) -> bool {
        task.shares_network_with
            .is_some_and(|owner| self.tasks.get(&owner).is_none_or(|owner| !owner.should_run))
    }

    /// The wanted tasks in the same network as this one.
    pub(crate) fn sharing_with(&self, task: &TaskRecord) -> impl Iterator<Item = &TaskRecord> {
        let owner = |task: &TaskRecord| task.shares_network_with.unwrap_or(task.number);
        self.tasks.values().filter(move |other| {
            other.should_run && other.number != task.number && owner(other) == owner(task)
        })
    }
}
