//! Tracks *instances*, the machines that the cluster launches at a provider such as AWS: which
//! should exist, what the provider reports about them, and how many may be launched.
//!
//! All managers must compute the same state. So `allows(levels::X)` keeps a newer rule off until
//! the whole cluster has been upgraded to a release that has it.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{
        ids::OperationId,
        limits::{EVENT_TEXT_BYTES_MAX, INSTANCES_ENDED_KEPT, INSTANCES_MAX},
    },
    cluster::node::NodeState,
    machines::instance::{EndReason, InstanceDesired, InstanceRecord, InstanceState},
    refusal::RefusalReason,
};

use std::collections::BTreeMap;

/// The time window of the hourly launch limit.
pub(in crate::logic) const HOUR_MS: u64 = 3_600_000;
/// The minimum number of launches to remember, even if the hourly limit is lower.
const LAUNCHES_KEPT: usize = 64;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Machines that exist or are being launched, and that are not marked for termination.
    pub fn machines(&self) -> impl Iterator<Item = &InstanceRecord> {
        self.instances.values().filter(|i| !i.ended() && i.desired != InstanceDesired::Terminated)
    }

    /// The reason why no instance may be launched now; `None` if one may. The leader checks this
    /// before it proposes a launch, and `apply` checks it again.
    pub(crate) fn launch_obstacle(&self, stamp_ms: u64) -> Option<String> {
        self.launch_obstacle_at(self.instances.values().filter(|i| !i.ended()).count(), stamp_ms)
    }

    /// Returns why no machine may be launched at the time `stamp_ms` if `alive` instances exist:
    /// the cluster is being destroyed, has reached `max_nodes`, or has reached its hourly launch
    /// limit. Returns `None` if a launch is allowed.
    pub(crate) fn launch_obstacle_at(&self, alive: usize, stamp_ms: u64) -> Option<String> {
        if self.destroying {
            return Some("the cluster is being destroyed".into());
        }
        if alive >= self.settings.max_nodes as usize || alive >= INSTANCES_MAX {
            return Some(format!(
                "{alive} instances exist, max_nodes is {}",
                self.settings.max_nodes
            ));
        }
        let recent =
            self.launches.iter().filter(|launched_ms| **launched_ms + HOUR_MS > stamp_ms).count();
        if recent >= self.settings.max_launches_per_hour as usize {
            return Some(format!(
                "{recent} launches within the last hour, max_launches_per_hour is {}",
                self.settings.max_launches_per_hour
            ));
        }
        None
    }

    /// Records the decision to launch a machine, as a pending instance. The leader calls the
    /// provider only afterwards. The log `index` becomes part of the launch's id, so a new leader
    /// can repeat the call without creating a second machine.
    ///
    /// Refuses if a limit forbids the launch, or if `ordinal` is not the next machine number, which
    /// means that the decision is out of date.
    pub(in crate::logic::state) fn launch(
        &mut self,
        index: u64,
        ordinal: u32,
        parameters: BTreeMap<String, String>,
    ) -> CommandOutcome {
        let stamp = self.stamp_ms;

        // Retain the times of the last launches even if they seem older than an hour. The cluster's
        // time may have jumped ahead, and then these launches must still count towards the hourly
        // limit.
        let retained_min = if self.allows(levels::LAUNCH_COUNT) {
            LAUNCHES_KEPT.max(self.settings.max_launches_per_hour as usize)
        } else {
            0
        };
        while self.launches.len() > retained_min
            && self.launches.front().is_some_and(|launched_ms| launched_ms + HOUR_MS <= stamp)
        {
            self.launches.pop_front();
        }

        if let Some(reason) = self.launch_obstacle(stamp) {
            return CommandOutcome::refused("limit", reason);
        }
        if ordinal != self.next_ordinal {
            return CommandOutcome::refused(
                "stale",
                format!("the next ordinal is {}", self.next_ordinal),
            );
        }

        self.launches.push_back(stamp);
        self.next_ordinal += 1;
        let operation = OperationId { cluster: self.cluster, epoch: self.epoch, index };
        let record = InstanceRecord {
            operation,
            ordinal,
            id: None,
            address: String::new(),
            state: InstanceState::Pending,
            desired: InstanceDesired::Running,
            node: None,
            launched_ms: stamp,
            problem: String::new(),
            since_ms: stamp,
            parameters,
            site: None,
        };
        self.instances.insert(operation, record);
        CommandOutcome::Done
    }

    /// Sets whether a machine should be running, stopped or terminated. `id` is the provider's id
    /// for it, or its provisional name while the launch is pending. A termination cannot be taken
    /// back, and is refused while the machine's node has data, such as volumes.
    pub(in crate::logic::state) fn instance_set(
        &mut self,
        id: &str,
        desired: InstanceDesired,
    ) -> CommandOutcome {
        let has_id = |candidate: &&InstanceRecord| {
            candidate.id.as_deref() == Some(id) || candidate.pending_name() == id
        };
        let Some(instance) = self.instances.values().find(has_id) else {
            return CommandOutcome::because(RefusalReason::NoInstance { instance: id.to_owned() });
        };
        if instance.desired == InstanceDesired::Terminated && desired != InstanceDesired::Terminated
        {
            return CommandOutcome::refused(
                "invalid",
                format!("instance `{id}` is being terminated"),
            );
        }
        if desired == InstanceDesired::Terminated
            && let Some(refused) =
                instance.node.and_then(|node| self.check_removal_loses_no_data(node).err())
        {
            return refused;
        }

        let is_restarted =
            instance.desired == InstanceDesired::Stopped && desired == InstanceDesired::Running;
        let operation = instance.operation;
        let node = instance.node;
        if let Some(instance) = self.instances.get_mut(&operation) {
            instance.desired = desired;
        }

        // The instance was stopped on purpose and should now run again, so its node may have been
        // lost for a long time. Restart the count of how long the node has been lost. Otherwise the
        // plan might replace the instance instead of starting it.
        if is_restarted && let Some(node) = node.and_then(|id| self.nodes.get_mut(&id)) {
            node.since_ms = self.stamp_ms;
        }
        CommandOutcome::Done
    }

    /// Marks the machine of the launch `operation` for termination, as the leader has proposed. The
    /// state may have changed since that decision, so the command is refused if the `reason` no
    /// longer applies. It is also refused if the machine's node has data, such as volumes.
    pub(in crate::logic::state) fn instance_end(
        &mut self,
        operation: OperationId,
        reason: EndReason,
    ) -> CommandOutcome {
        let machines = self.machines().count();
        let desired = self.desired_nodes as usize;
        let Some(instance) = self.instances.get(&operation).filter(|i| !i.ended()) else {
            return CommandOutcome::refused(
                "not_found",
                format!("no instance of operation {operation}"),
            );
        };
        if let Some(refused) =
            instance.node.and_then(|node| self.check_removal_loses_no_data(node).err())
        {
            return refused;
        }

        let node = instance.node.and_then(|node| self.nodes.get(&node));
        let is_back =
            node.is_some_and(|node| matches!(node.state, NodeState::Ready | NodeState::Draining));
        let text = match reason {
            EndReason::TooMany if machines <= desired => {
                return CommandOutcome::refused("stale", format!("{desired} nodes are wanted"));
            }
            EndReason::TooMany => format!("{machines} machines are more than the {desired} wanted"),
            EndReason::Lost if is_back => {
                return CommandOutcome::refused("stale", "its node is back".into());
            }
            EndReason::Lost => "its node was lost for longer than replace_after: another machine \
                                takes its place"
                .into(),
            EndReason::NeverJoined if instance.node.is_some() => {
                return CommandOutcome::refused("stale", "its node joined".into());
            }
            EndReason::NeverJoined => "no node joined from it within replace_after: another \
                                       machine takes its place"
                .into(),
        };

        let name = instance.id.clone().unwrap_or_else(|| instance.pending_name());
        if let Some(instance) = self.instances.get_mut(&operation) {
            instance.desired = InstanceDesired::Terminated;
        }
        self.event("instance.ending", &name, &text);
        CommandOutcome::Done
    }

    /// Records what the provider reports about the machine of the launch `operation`: its id,
    /// address, state and problem. A missing id or an empty address leaves the recorded one
    /// unchanged. Adds an event if the machine has started, stopped, ended or failed. Refuses a
    /// report about an instance that has ended.
    pub(in crate::logic::state) fn instance_seen(
        &mut self,
        operation: OperationId,
        id: Option<String>,
        address: String,
        reported_state: InstanceState,
        problem: &str,
    ) -> CommandOutcome {
        let stamp = self.stamp_ms;
        let allows_id_change = self.allows(levels::SCRIPT_PROVIDER);
        let Some(instance) = self.instances.get_mut(&operation) else {
            return CommandOutcome::refused("not_found", format!("no operation {operation}"));
        };
        if instance.ended() {
            return CommandOutcome::refused("stale", format!("operation {operation} has ended"));
        }

        // A repeated launch may have created two machines, so the id can change. The node's record
        // must then follow.
        let has_new_id =
            allows_id_change && id.is_some() && instance.id.is_some() && id != instance.id;
        if id.is_some() {
            instance.id = id;
        }
        if !address.is_empty() {
            instance.address = address;
        }
        instance.problem = crate::logic::state::events::bounded(problem, 256);
        let changed = instance.state != reported_state;
        if changed {
            instance.state = reported_state;
            instance.since_ms = stamp;
        }

        let id = instance.id.clone();
        let name = id.clone().unwrap_or_else(|| instance.pending_name());
        if let Some(node) = instance.node.and_then(|n| self.nodes.get_mut(&n))
            && (node.instance.is_none() || has_new_id)
        {
            node.instance = id;
        }

        match reported_state {
            InstanceState::Running if changed => self.event("instance.started", &name, ""),
            InstanceState::Stopped if changed => self.event("instance.stopped", &name, problem),
            InstanceState::Terminated if changed => {
                self.event("instance.terminated", &name, problem)
            }
            InstanceState::Failed if changed => self.launch_refused(operation, &name, problem),
            _ => {}
        }
        self.forget_ended();
        CommandOutcome::Done
    }

    /// Records that the provider refused a launch. Because no machine was created, the launch does
    /// not count towards the hourly limit. If the reason is the same as before, no new event is
    /// added.
    fn launch_refused(&mut self, operation: OperationId, name: &str, problem: &str) {
        if !self.allows(levels::LAUNCH_COUNT) {
            return self.event("instance.failed", name, problem);
        }
        let launched_ms = self.instances.get(&operation).map(|i| i.launched_ms);
        if let Some(entry) = self.launches.iter().rposition(|entry| Some(*entry) == launched_ms) {
            self.launches.remove(entry);
        }
        let text = crate::logic::state::events::bounded(problem, EVENT_TEXT_BYTES_MAX);
        let last_launch_event =
            self.events.iter().rev().find(|event| {
                matches!(event.name.as_str(), "instance.failed" | "instance.started")
            });
        let is_repeated_failure = last_launch_event
            .is_some_and(|event| event.name == "instance.failed" && event.text == text);
        if !is_repeated_failure {
            self.event("instance.failed", name, problem);
        }
    }

    /// Forgets the oldest ended instance if there are too many. An instance is kept as long as its
    /// node is in the cluster, because the node's removal depends on the instance's record.
    fn forget_ended(&mut self) {
        let has_node = |instance: &InstanceRecord| {
            instance.node.is_some_and(|node| self.nodes.contains_key(&node))
        };
        let forgettable =
            || self.instances.values().filter(|instance| instance.ended() && !has_node(instance));
        if forgettable().count() <= INSTANCES_ENDED_KEPT {
            return;
        }
        // Instances are numbered in the order of their launches.
        let oldest = forgettable().min_by_key(|instance| (instance.ordinal, instance.operation));
        if let Some(key) = oldest.map(|instance| instance.operation) {
            self.instances.remove(&key);
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Like `launch_obstacle`, but counts one instance fewer, so that a full cluster can still
    /// replace a lost instance.
    pub(crate) fn replacement_obstacle(&self, stamp_ms: u64) -> Option<String> {
        self.launch_obstacle_at(
            self.instances.values().filter(|i| !i.ended()).count().saturating_sub(1),
            stamp_ms,
        )
    }
}
