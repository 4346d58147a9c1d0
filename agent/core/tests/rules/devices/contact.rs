//! Tests when a device reports, when it counts as lost, and how many devices a cluster takes. The
//! simulator's `cluster/fleet.rs` tests how the leader wakes devices.

use crate::support::{
    cluster::Cluster,
    log::{HOUR, Log, code, joiner},
    single_node::{World, config},
};
use disco_core::logic::{
    plan::{self, Decision, PlannedCall},
    replica::Config,
};
use disco_model::{
    base::{
        ids::{NodeId, Now},
        limits::{DEVICE_REFUSED_RETRY_MS, DEVICE_RETRY_MS_MAX, DEVICES_MAX, NODES_MAX},
    },
    cluster::{
        memory::{MachineMemory, MemoryReport},
        node::{NodeState, Role},
        node_memory::NodeMemory,
    },
    command::{Command, JoiningNode},
    io::Input,
    query::{ManagerAddress, ManagerContact},
    services::task::TaskNumber,
};

const LEADER: &str = "127.0.0.1:2";

/// Starts a device whose first report has been answered.
fn idle_device() -> World {
    let seeds = vec![ManagerAddress::unknown(LEADER.into())];
    let config = Config { is_device: true, keyring: None, seeds, ..config(false) };
    let now = Now { mono: 1_000, wall: 1_800_000_000_000 };
    let mut device = World::boot(config, Default::default(), now, Default::default());
    assert!(reports_within(&mut device, 0, true));
    device
}

/// Returns whether the device sends a report within `ms`. If so, ends that report.
fn reports_within(device: &mut World, ms: u64, is_answered: bool) -> bool {
    device.advance(ms);
    let has_reported = device.report.take().is_some();
    if has_reported {
        let leader = ManagerContact { node: NodeId(2), address: LEADER.into(), public_key: vec![] };
        device.input(Input::ReportAnswered {
            leader: is_answered.then(|| (NodeId(2), LEADER.into())),
            managers: if is_answered { vec![leader] } else { vec![] },
            removed: vec![],
            orders: Default::default(),
            authorities: Default::default(),
            leave_seat: None,
        });
    }
    has_reported
}

fn measure_memory(device: &mut World, available_mib: u64, task_mib: u64) {
    let machine =
        MachineMemory { total: 1 << 30, available: available_mib << 20, ..Default::default() };
    let runner =
        MemoryReport { tasks: vec![(TaskNumber(1), task_mib << 20)], ..Default::default() };
    device.input(Input::Memory(Box::new(NodeMemory { machine, runner })));
}

#[test]
fn a_device_reports_news_at_once_and_otherwise_once_an_hour() {
    let device = &mut idle_device();
    measure_memory(device, 500, 10);
    assert!(reports_within(device, 200, true), "a task was measured for the first time");
    measure_memory(device, 300, 20);
    assert!(!reports_within(device, 600_000, true), "memory use always varies");
    measure_memory(device, 10, 20);
    assert!(reports_within(device, 200, true), "the memory is full");
    device.input(Input::Woken);
    assert!(reports_within(device, 0, true));
    device.now.wall += HOUR;
    device.input(Input::Tick);
    assert!(reports_within(device, 200, true), "the clock was set");
    assert!(!reports_within(device, HOUR / 2, true));
    assert!(reports_within(device, HOUR / 2, true));
}

#[test]
fn a_device_that_is_woken_during_a_report_sends_another_one() {
    let device = &mut idle_device();
    device.input(Input::Woken);
    device.input(Input::Woken);
    assert!(reports_within(device, 0, true) && reports_within(device, 0, true));
    assert!(!reports_within(device, 60_000, true));
}

#[test]
fn a_device_without_a_leader_tries_less_often_but_keeps_trying() {
    let device = &mut idle_device();
    device.input(Input::Woken);
    assert!(reports_within(device, 0, false) && reports_within(device, 1_000, false));
    for _ in 0..100 {
        assert!(reports_within(device, DEVICE_RETRY_MS_MAX, false));
    }
    device.input(Input::Woken);
    assert!(!reports_within(device, DEVICE_RETRY_MS_MAX / 2, false), "news waits too");
    assert!(reports_within(device, DEVICE_RETRY_MS_MAX / 2, true));
    device.input(Input::Woken);
    assert!(reports_within(device, 0, false) && reports_within(device, 1_000, true));
}

#[test]
fn a_device_that_is_refused_as_a_copy_tries_every_few_minutes() {
    let device = &mut idle_device();
    device.input(Input::Woken);
    for _ in 0..20 {
        device.advance(DEVICE_REFUSED_RETRY_MS);
        device.input(Input::DuplicateDetected(Some(NodeId(2))));
        assert!(reports_within(device, 0, false));
    }
    assert!(!reports_within(device, DEVICE_REFUSED_RETRY_MS / 2, false));
}

#[test]
fn a_removed_device_sends_no_more_reports() {
    let device = &mut idle_device();
    device.input(Input::Removed);
    device.input(Input::Woken);
    assert!(!reports_within(device, 2 * HOUR, false));
}

/// Returns the nodes that the plan marks as lost at `now`. It must not remove or dial a device.
fn lost_at(cluster: &mut Cluster, now: u64) -> Vec<u64> {
    cluster.now.mono = now;
    let lost = |decision| match decision {
        Decision::Propose(Command::NodeState { node, state: NodeState::Lost, .. }) => Some(node.0),
        Decision::Propose(Command::NodeRemove(node))
        | Decision::Call(PlannedCall::TestConnection { node }) => {
            assert!(!cluster.state.is_device(node), "{decision:?}");
            None
        }
        _ => None,
    };
    cluster.with_plan_input(plan::decide).into_iter().filter_map(lost).collect()
}

#[test]
fn a_device_is_lost_after_three_missed_heartbeats_or_an_ignored_wake_up() {
    let cluster = &mut Cluster::with_devices(3);
    cluster.add(5);
    cluster.state.nodes.get_mut(&NodeId(4)).expect("it was added").state = NodeState::Joining;
    let began = cluster.now.mono;
    (2..=5).for_each(|id| cluster.observed.hear(NodeId(id), began));
    cluster.observed.woken.insert(NodeId(3), began);
    assert!(lost_at(cluster, began).is_empty());
    assert_eq!(lost_at(cluster, began + 6_000), [5], "a server is lost as quickly as ever");
    assert_eq!(lost_at(cluster, began + 21_000), [3, 5]);
    assert_eq!(lost_at(cluster, began + 140_000), [3, 5]);
    assert_eq!(lost_at(cluster, began + 151_000), [2, 3, 4, 5]);
    assert_eq!(lost_at(cluster, began + HOUR), [2, 3, 4, 5], "a new device is not removed");
}

#[test]
fn devices_and_servers_have_separate_limits() {
    let mut log = Log::new();
    log.token("server", HOUR, 1_000);
    log.token("device", HOUR, 1_000);
    let token = log.state.tokens.get_mut("device").expect("it was created");
    (token.role, token.uses_left) = (Role::Device, u32::MAX);
    let mut ids = 2u64..;
    let mut count_joins = |token| {
        let mut count = 0;
        for id in &mut ids {
            let public_key = id.to_be_bytes().repeat(4);
            let address = format!("10.0.{}.{}:5080", id / 250, id % 250);
            match code(&log.join(token, JoiningNode { public_key, address, ..joiner(id) })) {
                "ok" => count += 1,
                "limit" => break,
                other => panic!("refused with {other}"),
            }
        }
        count
    };
    assert_eq!((count_joins("device"), count_joins("server")), (DEVICES_MAX, NODES_MAX - 1));
}
