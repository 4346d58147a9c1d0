//! Makes random changes to services, as users would, and checks the services once the cluster is at
//! rest.
//!
//! When the cluster is at rest, exactly the declared copies must run. A missing copy is acceptable
//! only if no node has room for it. To check this independently, this file computes the free room
//! on the nodes from the state, without using the leader's planning code.
//!
//! A *history* is one run of the simulator with one seed. The cluster is *at rest* when it has
//! reached the desired state and nothing changes any more.

use crate::{counts::Count, rng::Rng, world::World};
use disco_core::logic::{replica::Replica, state::State};
use disco_model::{
    base::ids::NodeId,
    cluster::{
        node::{NodeRecord, NodeState},
        settings::{BelowMin, SettingsChange},
    },
    command::{Command, ProjectChange},
    io::Input,
    projects::project::ProjectName,
    query::WriteOp,
    services::{
        service::{Replicas, ServiceSpec, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
        task::{TaskNumber, TaskRecord, TaskState},
    },
};

/// The maximum number of placed tasks in one history. If there are more, the leader is probably
/// placing and stopping tasks in a loop.
const TASKS_PLACED_MAX: u64 = 500;
const NAMES: [&str; 3] = ["web", "db", "all"];

/// The node and version of each task. Used to check that no task moves.
pub type Placement = Vec<(TaskNumber, NodeId, u64)>;

impl World {
    /// Makes a random change to the services, as a user would.
    pub fn whim(&mut self) {
        let hosts = self.hosts();
        let host = self.rng.pick(&hosts).copied().unwrap_or_default();
        let node = self.machines[host].identity.node.to_string();
        let name = self.rng.pick(&NAMES).expect("not empty").to_string();
        if self.options.links && self.options.containers {
            self.change_link();
        }
        let changes = self.change_volumes();
        if !changes.is_empty() {
            return self.workload.admin.todo.extend(
                changes.into_iter().map(|change| WriteOp::Command(Command::Volume(change))),
            );
        }
        let op = match self.rng.below(13) {
            0 | 1 => {
                WriteOp::Command(Command::ServiceScale { name, replicas: self.rng.below(6) as u32 })
            }
            2 => WriteOp::Command(Command::ServiceRestart(name)),
            3 => WriteOp::Command(Command::ServiceRollback(name)),
            4 => WriteOp::Command(Command::ModulesRollback),
            5 => WriteOp::NodeDrain { node, drain: true },
            6 => WriteOp::NodeDrain { node, drain: false },
            12 => WriteOp::Command(Command::ServiceRun(name)),
            7 => return self.reload_script(),
            8 => return self.ask_script(),
            9 => WriteOp::Command(Command::Configure(SettingsChange {
                min_nodes: Some(self.rng.between(1, 4) as u32),
                below_min: self
                    .rng
                    .pick(&[BelowMin::Stop, BelowMin::Pause, BelowMin::Keep])
                    .copied(),
                ..SettingsChange::default()
            })),
            _ => {
                WriteOp::Command(Command::ModulesPut(self.write_modules(true, &ProjectName::FIRST)))
            }
        };
        self.workload.admin.todo.push_back(op);
    }

    /// Sends SIGHUP (`ReloadScript`) to the leader, or to any node if no node leads.
    fn reload_script(&mut self) {
        let to = self.leader().or_else(|| self.any_host());
        if let Some(host) = to {
            self.counts.add(Count::ScriptReloads);
            self.input(host, Input::ReloadScript);
        }
    }

    /// Applies the final modules, which give every service a new version with a working program.
    /// Also stops draining any nodes.
    pub fn settle_services(&mut self) {
        if self.options.services {
            self.set_secrets();
            self.apply_last();
            for host in self.hosts() {
                let node = self.machines[host].identity.node.to_string();
                self.workload.admin.todo.push_back(WriteOp::NodeDrain { node, drain: false });
            }
        }
    }

    pub fn placement(&self, replica: &Replica) -> Placement {
        replica.state().tasks.values().map(|task| (task.number, task.node, task.version)).collect()
    }

    /// The first difference between the declared tasks and those that run, and the number of
    /// services for which no node has room.
    pub fn missing_tasks(&self, state: &State) -> (Option<String>, u64) {
        let mut blocked = 0;
        (self.find_missing(state, &mut blocked), blocked)
    }

    fn find_missing(&self, state: &State, blocked: &mut u64) -> Option<String> {
        if !self.options.services {
            return None;
        }
        let placed = self.counts.of(Count::TasksPlaced);
        assert!(
            placed < TASKS_PLACED_MAX.max(30 * u64::from(self.options.nodes_max)),
            "violation: {placed} tasks were placed in one history"
        );
        if let Some(missing) = self.missing_modules(state) {
            return Some(missing);
        }
        for service in state.services.values().filter(|service| service.spec().schedule.is_none()) {
            // A service created by `disco run` must be removed when its program ends.
            let remains = service_of_one_off(&service.name)
                .map(|_| format!("service {} is not removed", service.name));
            match remains.or_else(|| missing_of(state, service)) {
                Some(_) if is_blocked(state, service) => *blocked += 1,
                Some(_) if waits_for_blocked_peer(state, service) => *blocked += 1,
                Some(missing) => return Some(missing),
                None => {}
            }
        }
        if let Some(task) = state.tasks.values().find(|t| !t.should_run) {
            return Some(format!("task {} is not forgotten: {task:?}", task.number.0));
        }
        for node in state.nodes.servers_and_devices() {
            let host = self.host_of(node.id)?;
            let wanted: Vec<TaskNumber> = state
                .tasks
                .values()
                .filter(|t| t.node == node.id && !t.last_report.state.ended())
                .map(|t| t.number)
                .collect();
            let there: Vec<TaskNumber> =
                self.machines[host].runtime.running.keys().copied().collect();
            if let Some(number) = self.machines[host].runtime.paused.first() {
                return Some(format!("task {} on n{host} is paused", number.0));
            }
            if wanted != there {
                return Some(format!("n{host} runs {there:?}, not {wanted:?}"));
            }
        }
        self.missing_links(state)
            .or_else(|| self.missing_network(state))
            .or_else(|| self.leader().and_then(|leader| self.missing_secrets(state, leader)))
    }
}

fn missing_of(state: &State, service: &ServiceRecord) -> Option<String> {
    let up = |state| state == TaskState::Running;
    let running =
        state.tasks_of(&service.name).filter(|t| t.should_run && up(t.last_report.state)).count();
    let desired = desired(state, service);
    let newest = state.tasks_of(&service.name).all(|t| t.version == service.version);
    (running != desired || !newest || service.rollout != Rollout::Done).then(|| {
        format!(
            "service {} runs {running} of {desired} (all of version {}: {newest}), {:?}",
            service.name, service.version, service.rollout
        )
    })
}

fn desired(state: &State, service: &ServiceRecord) -> usize {
    match (service.spec().replicas, service.manual_replicas) {
        (Replicas::EveryNode, _) => {
            state.nodes.servers_and_devices().filter(|n| takes(n, service.spec())).count()
        }
        (Replicas::Count(declared), by_hand) => by_hand.unwrap_or(declared) as usize,
        (Replicas::Range(range), by_hand) => {
            by_hand.or(service.autoscaled_replicas).unwrap_or(range.min) as usize
        }
    }
}

fn takes(node: &NodeRecord, spec: &ServiceSpec) -> bool {
    node.state == NodeState::Ready
        && spec.labels.iter().all(|(key, value)| node.labels.get(key) == Some(value))
}

/// Whether the service has a valid reason for having too few new copies: no node has room for
/// another copy, and stopping an old copy would not make room.
fn is_blocked(state: &State, service: &ServiceRecord) -> bool {
    let has_room = |without| {
        state.nodes.servers_and_devices().any(|node| suits(state, service, node, without))
    };
    let is_right = |task: &TaskRecord| match task.version == service.version {
        true => task.last_report.state == TaskState::Running,
        false => !has_room(Some(task.number)),
    };
    let steady = state.tasks_of(&service.name).all(|task| task.should_run && is_right(task));
    let too_many = state.tasks_of(&service.name).count() > desired(state, service);
    steady && !too_many && service.spec().replicas != Replicas::EveryNode && !has_room(None)
}

/// Whether the service's update waits for a likely member of its quorum, which is down because no
/// node has room for its new version. The service's old tasks must keep running meanwhile.
fn waits_for_blocked_peer(state: &State, service: &ServiceRecord) -> bool {
    let is_running = |task: &&TaskRecord| task.last_report.state == TaskState::Running;
    let running =
        |service: &ServiceRecord| state.tasks_of(&service.name).filter(is_running).count();
    let is_down_and_blocked = |peer: &ServiceRecord| {
        peer.rollout == Rollout::InProgress && running(peer) == 0 && is_blocked(state, peer)
    };
    service.rollout == Rollout::InProgress
        && running(service) == desired(state, service)
        && state.quorum_peers(service).any(is_down_and_blocked)
}

/// Whether this node has room for one more copy of the service. The task `without` is treated as if
/// it had ended.
pub fn suits(
    state: &State,
    service: &ServiceRecord,
    node: &NodeRecord,
    without: Option<TaskNumber>,
) -> bool {
    let spec = service.spec();
    let tasks =
        || state.tasks.values().filter(|task| task.node == node.id && Some(task.number) != without);
    let specs =
        || tasks().filter_map(|task| state.services.get(&task.service)?.specs.get(&task.version));
    let memory: u64 = specs().filter_map(|s| s.memory).sum();
    let cpus: u64 = specs().filter_map(|s| s.cpus_milli).map(u64::from).sum();
    let fits = memory + spec.memory.unwrap_or(0) <= node.memory
        && cpus + u64::from(spec.cpus_milli.unwrap_or(0)) <= u64::from(node.cpus) * 1000;
    takes(node, spec) && fits && has_volumes_for(state, service, node)
}

/// Whether the service's volumes allow it to run on this node. Each volume must be on this node or
/// not exist yet. In addition, if another service has stopped declaring one of the volumes, all of
/// that service's old tasks must have released the volume.
fn has_volumes_for(state: &State, service: &ServiceRecord, node: &NodeRecord) -> bool {
    let needs = |name: &str| service.spec().stateful_mounts().any(|needed| needed == name);
    let keeps = |task: &TaskRecord| {
        let Some(user) = state.services.get(&task.service) else { return false };
        let given_up = |name: &str| {
            needs(name) && !user.spec().stateful_mounts().any(|declared| declared == name)
        };
        task.node == node.id
            && user.name != service.name
            && user
                .specs
                .get(&task.version)
                .is_some_and(|spec| spec.stateful_mounts().any(given_up))
    };
    let lacks_disk =
        |name: &str| state.declared_disk(name).is_some() && state.instance_of(node.id).is_none();
    let is_elsewhere = |name: &str| {
        lacks_disk(name) || state.volume(name).is_some_and(|volume| volume.node != node.id)
    };
    !service.spec().stateful_mounts().any(is_elsewhere) && !state.tasks.values().any(keeps)
}

/// Whether this is a random change that the cluster is allowed to refuse, for example because the
/// service does not exist.
pub fn is_whim(op: &WriteOp) -> bool {
    use ProjectChange::{Links, ModulesRollback, Remove};
    matches!(
        op,
        WriteOp::NodeDrain { .. }
            | WriteOp::Command(Command::ServiceScale { .. })
            | WriteOp::Command(Command::ServiceRestart(_))
            | WriteOp::Command(Command::ServiceRollback(_))
            | WriteOp::Command(Command::ServiceRun(_))
            | WriteOp::Command(Command::ModulesRollback)
            | WriteOp::Command(Command::Volume(_))
    ) || matches!(
        op,
        WriteOp::Command(Command::Project { change: ModulesRollback | Remove | Links { .. }, .. })
    )
}

/// A random number of copies.
pub fn copies(rng: &mut Rng) -> u64 {
    rng.between(0, 5)
}

/// Whether the task's node has fetched the image of a version of the service that has been
/// superseded since.
pub fn is_ready_for_older(state: &State, number: TaskNumber) -> bool {
    let task = &state.tasks[&number];
    task.last_report
        .prefetched_version
        .is_some_and(|version| version < state.services[&task.service].version)
}
