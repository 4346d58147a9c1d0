//! Enums for the states of rollouts, tasks, nodes and instances in the cluster's status. The
//! protocol sends these states as strings, so that a later release can add new ones.

use crate::v1;
use disco_model::{
    cluster::node::Role,
    machines::instance::{InstanceDesired, InstanceState},
    network::certificate::CertificateState,
    projects::version::VersionStatus,
    services::condition::{Cause, Condition, Phase, Reason},
    worded,
};

worded! {
    /// The progress of the rollout of a service's newest version.
    pub enum Roll {
        Going = "going",
        Done = "done",
        Stopped = "stopped",
    }
}

worded! {
    /// The state of a task, which is one replica of a service. `Paused` (its processes are frozen)
    /// and `Held` (it does not run) both mean that too few nodes are alive.
    pub enum TaskState {
        Pending = "pending",
        Starting = "starting",
        Running = "running",
        Asleep = "asleep",
        Stopping = "stopping",
        Exited = "exited",
        Failed = "failed",
        Paused = "paused",
        Held = "held",
    }
}

worded! {
    /// The state of a node. An `Unreachable` node still reports to the leader, but the leader
    /// cannot connect to it.
    pub enum NodeState {
        Joining = "joining",
        Ready = "ready",
        Unreachable = "unreachable",
        Draining = "draining",
        Lost = "lost",
        Left = "left",
    }
}

impl v1::Service {
    /// Returns the state of the service's rollout. An unknown state counts as in progress.
    pub fn roll(&self) -> Roll {
        Roll::parse(&self.roll).unwrap_or(Roll::Going)
    }

    /// Whether the node with this id has a task of the service, or is recorded to have had one.
    pub fn has_had_task_on(&self, node: &str) -> bool {
        self.tasks.iter().any(|task| task.node == node)
            || self.former_nodes.iter().any(|former| former == node)
    }

    /// Parses the service's condition. A state that this build does not know counts as blocked: it
    /// is neither a success nor worth waiting for.
    pub fn condition(&self) -> Condition {
        let v1::Condition { state, reason, service, message } =
            self.condition.clone().unwrap_or_default();
        let reason = Reason::parse(&reason).unwrap_or(Reason::Other);
        let cause = Cause { service, reason, message };
        match Phase::parse(&state) {
            Some(Phase::Ready) => Condition::Ready,
            Some(Phase::Stopped) => Condition::Stopped,
            Some(Phase::Progressing) => Condition::Progressing(cause),
            Some(Phase::Blocked) | None => Condition::Blocked(cause),
            Some(Phase::Failed) => Condition::Failed(cause),
        }
    }
}

impl From<Condition> for v1::Condition {
    fn from(condition: Condition) -> v1::Condition {
        let state = condition.phase().as_str().into();
        match condition.cause().cloned() {
            Some(Cause { service, reason, message }) => {
                v1::Condition { state, reason: reason.as_str().into(), service, message }
            }
            None => v1::Condition { state, ..Default::default() },
        }
    }
}

impl v1::Task {
    pub fn is(&self, state: TaskState) -> bool {
        self.state == state.as_str()
    }

    /// Whether the task has exited or failed, and does not start again.
    pub fn has_ended(&self) -> bool {
        self.is(TaskState::Exited) || self.is(TaskState::Failed)
    }

    /// Whether the cluster has decided to stop the task, and can expect it to exit. A task on a
    /// lost node does not count, because that node may never report again.
    pub fn is_ending(&self, nodes: &[v1::Node]) -> bool {
        let is_on_lost_node =
            nodes.iter().any(|node| node.id == self.node && node.is(NodeState::Lost));
        !self.wanted && !self.has_ended() && !is_on_lost_node
    }
}

impl v1::Status {
    /// The nodes that are no devices.
    pub fn servers(&self) -> impl Iterator<Item = &v1::Node> + Clone {
        self.nodes.iter().filter(|node| !node.is_device())
    }
}

impl v1::Node {
    /// Whether the node has joined with a token for devices.
    pub fn is_device(&self) -> bool {
        self.role == Role::Device.as_str()
    }

    pub fn is_manager(&self) -> bool {
        self.role == Role::Manager.as_str()
    }

    /// Parses the node's state. Returns `None` for a state that only a later release knows.
    pub fn state(&self) -> Option<NodeState> {
        NodeState::parse(&self.state)
    }

    /// Whether the node has joined, and still reports to the leader.
    pub fn is_alive(&self) -> bool {
        matches!(
            self.state(),
            Some(NodeState::Ready | NodeState::Unreachable | NodeState::Draining)
        )
    }

    pub fn is(&self, state: NodeState) -> bool {
        self.state == state.as_str()
    }
}

impl v1::Instance {
    pub fn is(&self, state: InstanceState) -> bool {
        self.state == state.as_str()
    }

    /// Whether an administrator or the leader wants the instance to be in this state.
    pub fn should_be(&self, desired: InstanceDesired) -> bool {
        self.desired == desired.as_str()
    }

    /// Whether the instance is terminated, or has failed to launch.
    pub fn is_over(&self) -> bool {
        self.is(InstanceState::Terminated) || self.is(InstanceState::Failed)
    }
}

impl v1::Version {
    pub fn is(&self, state: VersionStatus) -> bool {
        self.state == state.as_str()
    }
}

impl v1::Certificate {
    pub fn is_valid(&self) -> bool {
        self.state == CertificateState::Valid.as_str()
    }
}
