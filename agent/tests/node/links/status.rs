//! The status with which the tests answer in place of a replica.

use disco_model::{
    ids::{ClusterId, NodeId},
    node::{NodeRecord, NodeState, Role},
    query::{ServiceView, StatusView},
    service::{Rollout, ServiceRecord, ServiceSpec},
    task::{TaskNumber, TaskRecord, TaskSeen, TaskState},
};

/// The status of a cluster whose service `web` has one task on each of these nodes.
pub fn status(places: &[(NodeId, String)]) -> StatusView {
    let node = |(id, address): &(NodeId, String)| NodeRecord {
        id: *id,
        name: format!("n-{id}"),
        address: address.clone(),
        public_key: Vec::new(),
        state: NodeState::Ready,
        member: None,
        cpus: 1,
        memory: 1,
        labels: [].into(),
        instance: None,
        joined_ms: 0,
        reason: String::new(),
        commands_known: 1,
        admitted: Role::Manager,
        since_ms: 0,
        seated: false,
        leaving: false,
        drained: false,
        preference: None,
        certificate_status: Default::default(),
        label_limits: None,
        offer: None,
        architecture: None,
    };
    let task = |(at, (node, _)): (usize, &(NodeId, String))| {
        let number = TaskNumber(at as u64 + 1);
        let seen = TaskSeen { state: TaskState::Running, pid: 1, ..TaskSeen::pending(number) };
        TaskRecord {
            number,
            service: "web".into(),
            version: 1,
            node: *node,
            wanted: true,
            seen,
            placed_ms: 0,
            started: false,
            hands_over: None,
            follows: None,
            host: None,
            removed: None,
            merges: None,
            address: None,
            joins: None,
        }
    };
    let specs = [(1, ServiceSpec::default())].into();
    let record = ServiceRecord {
        name: "web".into(),
        version: 1,
        specs,
        replicas_by_hand: None,
        replicas_for_load: None,
        roll: Rollout::Done,
        last_completed: None,
        healthy: false,
        runs: None,
        renewed: None,
        went_back: None,
        host: None,
        held_files: None,
        update_copies: None,
        migration: None,
        failed_migration: None,
        unmigrated: None,
        deploy: None,
    };
    let tasks = places.iter().enumerate().map(task).collect();
    StatusView {
        ending_tasks: 0,
        provider: Default::default(),
        cluster: ClusterId(1),
        cluster_name: "home".into(),
        leader: None,
        desired_nodes: 3,
        node_range: None,
        managers: 3,
        nodes: places.iter().map(node).collect(),
        instances: vec![],
        events: vec![],
        term: 1,
        problems: vec![],
        notes: vec![],
        answered_by: places[0].0,
        voters: vec![],
        learners: vec![],
        services: vec![ServiceView { record, desired: 3, tasks, unplaced: vec![] }],
        projects: vec![],
        rotation: None,
        wrong_clocks: vec![],
        volumes: vec![],
        given_up_volumes: vec![],
        left_copies: vec![],
        volume_sizes: Default::default(),
        disks: Default::default(),
        task_users: Default::default(),
        old_processes: Default::default(),
        unreachable: Default::default(),
        images: vec![],
        certificates: vec![],
    }
}
