//! Tests when a task counts as healthy.

use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeState,
    services::task::{TaskNumber, TaskRecord, TaskReport, TaskState},
};

#[test]
fn the_three_definitions_of_healthy_differ_for_lost_nodes_and_paused_tasks() {
    let here = Some(NodeState::Ready);
    let lost = Some(NodeState::Lost);
    let removed = None;
    // is_up, is_up_on, is_healthy
    let cases = [
        (TaskState::Running, here, [true, true, true]),
        (TaskState::Running, lost, [true, false, false]),
        (TaskState::Running, removed, [true, false, false]),
        (TaskState::Exited, Some(NodeState::Draining), [true, true, true]),
        (TaskState::Exited, lost, [true, false, true]),
        (TaskState::Paused, here, [true, true, false]),
        (TaskState::Held, here, [true, true, false]),
        (TaskState::Pending, here, [false, false, false]),
        (TaskState::Starting, here, [false, false, false]),
        (TaskState::Stopping, here, [false, false, false]),
        (TaskState::Failed, here, [false, false, false]),
    ];
    for (state, node, expected) in cases {
        let number = TaskNumber(1);
        let seen = TaskReport { state, ..TaskReport::pending(number) };
        let service = String::from("web");
        let task = TaskRecord {
            number,
            service,
            version: 1,
            node: NodeId(1),
            should_run: true,
            last_report: seen,
            placed_ms: 0,
            started: false,
            files_for_successor: None,
            inherits_files_from: None,
            hostname_suffix: None,
            removed: None,
            has_pending_merges: None,
            address: None,
            shares_network_with: None,
            stop_timeout_ms: None,
            started_ms: None,
            secrets_fingerprint: None,
            turn: None,
            has_passed_turn: None,
            down_since_ms: None,
            restart_cause: None,
        };
        assert_eq!(
            [task.is_up(), task.is_up_on(node), task.is_healthy(node)],
            expected,
            "{state:?} on {node:?}"
        );
        let coming = matches!(state, TaskState::Pending | TaskState::Starting);
        assert_eq!(
            (task.is_starting_on(node), task.is_starting_on(lost)),
            (coming, false),
            "{state:?}"
        );
    }
}
