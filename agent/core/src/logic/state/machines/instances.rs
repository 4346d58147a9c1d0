//! Instances: which machines should exist, what the provider reports about them, and the limits for
//! launches.

use crate::logic::{
    kinds,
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

    /// Like `launch_obstacle`, but counts one instance fewer, so that a full cluster can still
    /// replace a lost instance.
    pub(crate) fn replacement_obstacle(&self, stamp_ms: u64) -> Option<String> {
        self.launch_obstacle_at(
            self.instances.values().filter(|i| !i.ended()).count().saturating_sub(1),
            stamp_ms,
        )
    }

    /// Like `launch_obstacle`, as if `alive` instances existed.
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
        let recent = self.launches.iter().filter(|at| **at + HOUR_MS > stamp_ms).count();
        if recent >= self.settings.max_launches_per_hour as usize {
            return Some(format!(
                "{recent} launches within the last hour, max_launches_per_hour is {}",
                self.settings.max_launches_per_hour
            ));
        }
        None
    }

    pub(in crate::logic::state) fn launch(
        &mut self,
        index: u64,
        ordinal: u32,
        parameters: BTreeMap<String, String>,
    ) -> CommandOutcome {
        let stamp = self.stamp_ms;
        // Keep the times of the last `kept` launches even if they seem older than an hour. The
        // cluster's time may have jumped ahead, and then these launches must still count towards
        // the hourly limit.
        let kept = if self.allows(kinds::LAUNCH_COUNT) {
            LAUNCHES_KEPT.max(self.settings.max_launches_per_hour as usize)
        } else {
            0
        };
        while self.launches.len() > kept
            && self.launches.front().is_some_and(|at| at + HOUR_MS <= stamp)
        {
            self.launches.pop_front();
        }

        if let Some(why) = self.launch_obstacle(stamp) {
            return CommandOutcome::refused("limit", why);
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

    pub(in crate::logic::state) fn instance_set(
        &mut self,
        id: &str,
        desired: InstanceDesired,
    ) -> CommandOutcome {
        let known = |i: &&InstanceRecord| i.id.as_deref() == Some(id) || i.pending_name() == id;
        let Some(instance) = self.instances.values().find(known) else {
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
            && let Some(refused) = instance.node.and_then(|node| self.check_data(node).err())
        {
            return refused;
        }

        let wanted_again =
            instance.desired == InstanceDesired::Stopped && desired == InstanceDesired::Running;
        let operation = instance.operation;
        let node = instance.node;
        if let Some(instance) = self.instances.get_mut(&operation) {
            instance.desired = desired;
        }

        // The instance was stopped on purpose and should now run again, so its node may have been
        // lost for a long time. Restart the count of how long the node has been lost. Otherwise the
        // plan might replace the instance instead of starting it.
        if wanted_again && let Some(node) = node.and_then(|id| self.nodes.get_mut(&id)) {
            node.since_ms = self.stamp_ms;
        }
        CommandOutcome::Done
    }

    /// Marks a machine for termination, as proposed by the leader's plan. If the reason no longer
    /// applies, the machine is kept.
    pub(in crate::logic::state) fn instance_end(
        &mut self,
        operation: OperationId,
        why: EndReason,
    ) -> CommandOutcome {
        let machines = self.machines().count();
        let desired = self.desired_nodes as usize;
        let Some(instance) = self.instances.get(&operation).filter(|i| !i.ended()) else {
            return CommandOutcome::refused(
                "not_found",
                format!("no instance of operation {operation}"),
            );
        };
        if let Some(refused) = instance.node.and_then(|node| self.check_data(node).err()) {
            return refused;
        }

        let node = instance.node.and_then(|node| self.nodes.get(&node));
        let is_back =
            node.is_some_and(|node| matches!(node.state, NodeState::Ready | NodeState::Draining));
        let text = match why {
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

    pub(in crate::logic::state) fn instance_seen(
        &mut self,
        operation: OperationId,
        id: Option<String>,
        address: String,
        seen: InstanceState,
        problem: &str,
    ) -> CommandOutcome {
        let stamp = self.stamp_ms;
        let knows_twins = self.allows(kinds::SCRIPT_PROVIDER);
        let Some(instance) = self.instances.get_mut(&operation) else {
            return CommandOutcome::refused("not_found", format!("no operation {operation}"));
        };
        if instance.ended() {
            return CommandOutcome::refused("stale", format!("operation {operation} has ended"));
        }

        let is_twin = knows_twins && id.is_some() && instance.id.is_some() && id != instance.id;
        if id.is_some() {
            instance.id = id;
        }
        if !address.is_empty() {
            instance.address = address;
        }
        instance.problem = crate::logic::state::events::bounded(problem, 256);
        let changed = instance.state != seen;
        if changed {
            instance.state = seen;
            instance.since_ms = stamp;
        }

        let id = instance.id.clone();
        let name = id.clone().unwrap_or_else(|| instance.pending_name());
        if let Some(node) = instance.node.and_then(|n| self.nodes.get_mut(&n))
            && (node.instance.is_none() || is_twin)
        {
            node.instance = id;
        }

        match seen {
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
        if !self.allows(kinds::LAUNCH_COUNT) {
            return self.event("instance.failed", name, problem);
        }
        let launched_ms = self.instances.get(&operation).map(|i| i.launched_ms);
        if let Some(at) = self.launches.iter().rposition(|at| Some(*at) == launched_ms) {
            self.launches.remove(at);
        }
        let text = crate::logic::state::events::bounded(problem, EVENT_TEXT_BYTES_MAX);
        let last = self
            .events
            .iter()
            .rev()
            .find(|e| matches!(e.name.as_str(), "instance.failed" | "instance.started"));
        if last.is_none_or(|last| last.name != "instance.failed" || last.text != text) {
            self.event("instance.failed", name, problem);
        }
    }

    /// Forgets the oldest ended instance if there are too many. An instance is kept as long as its
    /// node is in the cluster, because the node's removal depends on the instance's record.
    fn forget_ended(&mut self) {
        let ended = self
            .instances
            .values()
            .filter(|i| i.ended() && i.node.is_none_or(|node| !self.nodes.contains_key(&node)));
        let mut oldest = None;
        let mut count = 0;
        for instance in ended {
            count += 1;
            oldest = oldest.into_iter().chain([(instance.ordinal, instance.operation)]).min();
        }
        if count > INSTANCES_ENDED_KEPT
            && let Some((_, oldest)) = oldest
        {
            self.instances.remove(&oldest);
        }
    }
}
