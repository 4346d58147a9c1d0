//! Ends the first wait of a drain as soon as no node sends requests to the task any more.
//!
//! A node's tables name the *leaving* tasks. The node *releases* such a task once its proxies use
//! these tables and have finished their requests to it, and reports that. When all nodes that can
//! call the task have released it, the leader tells the task's node. Nothing of this enters the
//! log: whatever is lost, or never sent by an earlier release, only makes the task wait `DRAIN_MS`.

use crate::logic::replica::Replica;
use disco_model::{
    base::{ids::NodeId, limits::REPORT_INTERVAL_MS},
    io::Effect,
    services::task::{TaskNumber, TaskRecord},
};
use std::collections::BTreeSet;

/// The shortest pause between the reports of a node that waits for its next orders.
const QUICK_REPORT_MS_MIN: u64 = 50;
/// The pause grows with the cluster, so that the leader gets at most 100 such reports per second.
const QUICK_REPORT_MS_PER_NODE: u64 = 10;
/// Quick reports end when the state has not changed for this long.
const QUICK_REPORTS_FOR_MS: u64 = 5_000;

impl Replica {
    /// Asks this node's proxies to release the tasks that are leaving in their new tables, but were
    /// not `before`. Forgets the releases of tasks that are no longer leaving.
    pub(in crate::logic::replica) fn await_releases(&mut self, before: &[TaskNumber]) {
        let leaving = self.tasks.leaving();
        for task in leaving.iter().filter(|task| !before.contains(task)) {
            self.outbox.push(Effect::AwaitRelease(*task));
        }
        let mut released = self.contact.released.list().to_vec();
        released.retain(|task| leaving.contains(task));
        if released != self.contact.released.list() {
            self.contact.released.set(released);
        }
    }

    /// Records that this node's proxies have released `task`, and tells the leader at once.
    pub(in crate::logic::replica) fn handle_released(&mut self, task: TaskNumber) {
        let released = self.contact.released.list();
        if self.tasks.leaving().contains(&task) && !released.contains(&task) {
            let released = [released, &[task]].concat();
            self.contact.released.set(released);
            if self.leading.is_none() {
                self.contact.report_again_at = Some(self.now.mono);
            }
            self.release_own_tasks();
        }
    }

    /// On the leader, records which tasks `node` has released.
    pub(in crate::logic::replica) fn record_releases(
        &mut self,
        node: NodeId,
        tasks: Vec<TaskNumber>,
    ) {
        let Some(leading) = &mut self.leading else { return };
        let is_stopping =
            |task: &TaskNumber| self.state.tasks.get(task).is_some_and(|it| !it.should_run);
        let tasks: BTreeSet<TaskNumber> = tasks.into_iter().filter(is_stopping).collect();
        leading.releases.retain(|other, _| *other != node && self.state.nodes.contains_key(other));
        if !tasks.is_empty() {
            leading.releases.insert(node, tasks);
            self.release_own_tasks();
        }
    }

    /// On the leader, which gets no answers to reports, ends the waits of its own released tasks.
    fn release_own_tasks(&mut self) {
        if let Some(tasks) = self.released_tasks_of(self.config.node) {
            self.tasks.release(&tasks);
        }
    }

    /// On the leader, returns the value of `NodeOrders::released_tasks` for `node`.
    pub(in crate::logic::replica) fn released_tasks_of(
        &self,
        node: NodeId,
    ) -> Option<Vec<TaskNumber>> {
        let releases = &self.leading.as_ref()?.releases;
        let has_released = |caller: NodeId, task: &TaskNumber| {
            if caller == self.config.node {
                self.contact.released.list().contains(task)
            } else {
                releases.get(&caller).is_some_and(|tasks| tasks.contains(task))
            }
        };
        let is_released = |task: &&TaskRecord| {
            let is_silent = |it: &NodeId| {
                has_released(*it, &task.number) || !self.state.may_call_task(*it, task)
            };
            !task.should_run
                && self.state.nodes.ids_of_servers_and_devices().all(is_silent)
                && self.state.is_task_leaving(task)
        };
        let tasks = self.state.tasks.on(node).filter(is_released).map(|task| task.number);
        Some(Vec::from_iter(tasks)).filter(|tasks| !tasks.is_empty())
    }

    /// On the leader, returns the value of `NodeOrders::report_again_ms` for `node`. The leader
    /// cannot call a node with its orders, so the node must ask while visitors may be waiting.
    pub(in crate::logic::replica) fn report_again_ms(&self, node: NodeId) -> Option<u64> {
        let state = &self.state;
        let pause_ms =
            (state.servers().count() as u64 * QUICK_REPORT_MS_PER_NODE).max(QUICK_REPORT_MS_MIN);
        if pause_ms >= REPORT_INTERVAL_MS
            || state.is_device(node)
            || self.now.mono >= self.applied.changed_at() + QUICK_REPORTS_FOR_MS
        {
            return None;
        }
        // A member reads all else from its own copy of the state.
        let is_worker = state.nodes.get(&node)?.member.is_none();
        let awaits_release = || state.tasks.on(node).any(|task| state.is_task_leaving(task));
        ((is_worker && state.replaces_public_tasks()) || awaits_release()).then_some(pause_ms)
    }
}
