//! Tests that nothing which a device reports raises an alarm about the cluster, or hides one.

use crate::{
    cluster::time::{join, report_of},
    support::single_node::{World, spec},
};
use disco_model::{
    base::ids::{MemberId, NodeId},
    cluster::{
        condition::{NodeCondition, ResidentProcess},
        node::{NodeState, Role},
        settings::SettingsChange,
    },
    command::Command,
    io::Input,
    problem::Problem,
    query::{Answer, NodeReport, Principal, Query, Request, WriteOp, WriteResult},
    services::service::ServiceSpec,
};
use std::cell::Cell;

/// Lets the nodes `ids` join with this role. They are named `nID`.
pub fn enrol(world: &mut World, role: Role, ids: impl IntoIterator<Item = u64>) {
    let create = WriteOp::TokenCreate {
        role,
        ttl_ms: 60_000,
        uses: 99,
        labels: None,
        opens_device_port: false,
    };
    let answer = world.ask(Principal::Admin, create);
    let Answer::Written { result: WriteResult::TokenCreated { token, .. }, .. } = answer else {
        panic!("{answer:?}")
    };
    for id in ids {
        join(world, token.splitn(3, '-').nth(2).expect("three parts"), id);
    }
}

/// Lets the devices `ids` report for 90 s, and accepts all heartbeats and notices. Returns the
/// number of heartbeats, and the texts of the problems that were posted.
fn watch(world: &mut World, ids: &[u64], change: impl Fn(&mut NodeReport)) -> (usize, Vec<String>) {
    let (mut beats, mut posted) = (0, Vec::new());
    for _ in 0..30 {
        for id in ids {
            report_of(world, *id, 1 << 30, world.now.wall, &change);
        }
        world.advance(3_000);
        while let Some(url) = world.heartbeats.pop() {
            world.input(Input::HeartbeatSent { url, outcome: Ok(()) });
            beats += 1;
        }
        while let Some((id, notice)) = world.notices.pop() {
            world.input(Input::Notified { id, outcome: Ok(()) });
            posted.extend(notice.begun.into_iter().map(|line| line.text));
        }
    }
    (beats, posted)
}

fn monitored(devices: &[u64]) -> World {
    let mut world = World::new();
    let url = Some("https://example.org/".to_owned());
    let change = SettingsChange { heartbeat: url.clone(), notify: url, ..Default::default() };
    world.ask(Principal::Admin, WriteOp::Command(Command::Configure(change)));
    enrol(&mut world, Role::Device, devices.iter().copied());
    world
}

#[test]
fn a_devices_claims_about_the_cluster_are_ignored() {
    let world = &mut monitored(&[2]);
    let (beats, _) = watch(world, &[2], |report| {
        (report.applied, report.member) = (u64::MAX, Some(MemberId(1)));
        (report.is_leader, report.is_departing, report.wall_ms) = (true, true, u64::MAX);
        report.unreachable_managers = vec!["127.0.0.1:1".into(), "127.0.0.1:5080".into()];
        report.conditions = vec![NodeCondition::CannotReach(NodeId(1))];
        (report.name, report.labels) = ("db".into(), [("disk".into(), "ssd".into())].into());
    });
    let status = world.status(Query::Status);
    let subjects = Vec::from_iter(status.problems.iter().map(|problem| problem.about()));
    assert_eq!(subjects, ["clock of n2"]);
    assert!(beats > 0 && status.unreachable.is_empty());
    let device = &status.nodes[1];
    assert_eq!((&*device.name, device.labels.len(), device.state), ("n2", 1, NodeState::Ready));
}

#[test]
fn the_problems_of_devices_are_posted_and_silence_neither_the_heartbeat_nor_other_notices() {
    let devices = Vec::from_iter(2..42);
    let world = &mut monitored(&devices);
    let break_runner = |report: &mut NodeReport| {
        let (role, reason) = (ResidentProcess::Runner, "it hangs".into());
        report.conditions = vec![NodeCondition::ProcessFails { role, reason }];
    };
    let (beats, posted) = watch(world, &devices, break_runner);
    assert!(beats > 0);
    assert!(posted.iter().any(|text| text.contains("it hangs")), "{posted:?}");
    assert!(
        posted.iter().any(|text| text.contains("further problems of devices: 24")),
        "{posted:?}"
    );

    world.set("large", ServiceSpec { memory: Some(1 << 45), ..spec("a", 1) });
    let (beats, posted) = watch(world, &devices, break_runner);
    assert!(beats == 0 && posted.len() == 1 && posted[0].contains("large"), "{posted:?}");

    // Once the devices are off, their last reports are no problem either.
    world.ask(Principal::Admin, WriteOp::Command(Command::ServiceRemove("large".into())));
    for _ in 0..3 {
        watch(world, &[], |_| ());
    }
    let status = world.status(Query::Status);
    assert_eq!(status.problem_texts(), Vec::<String>::new());
    assert_eq!(status.notes.iter().filter(|note| note.contains(" absent")).count(), 11);
}

fn addresses_of_copies(world: &mut World) -> Option<Vec<String>> {
    world.status(Query::Status).problems.into_iter().find_map(|problem| match problem {
        Problem::NodeRunsTwice { addresses, .. } => Some(addresses),
        _ => None,
    })
}

#[test]
fn a_copied_card_is_a_problem_for_as_long_as_both_run_and_a_reboot_is_none() {
    let world = &mut monitored(&[2]);
    let first = Cell::new(None);
    report_of(world, 2, 1 << 30, world.now.wall, |report| {
        report.boot = 1;
        first.set(Some(report.clone()));
    });
    let first = first.take().expect("it was sent");
    // Each process is in another shop, whose public address ends with the process's number.
    let report_from = |world: &mut World, boot: u8| {
        let source = Some([203, 0, 113, boot].into());
        let report =
            NodeReport { boot: boot.into(), source, wall_ms: world.now.wall, ..first.clone() };
        world.request(Principal::Node(NodeId(2)), Request::Report(report));
    };
    for boot in [1, 1, 2, 2] {
        report_from(world, boot);
        world.advance(5_000);
        assert_eq!(addresses_of_copies(world), None);
    }
    for boot in [3, 2, 3, 2] {
        report_from(world, boot);
        world.advance(3_000);
    }

    // The original only sends heartbeats, and the refused copy reports at each fourth of them.
    let idle = |world: &mut World| {
        world.advance(45_000);
        world.input(Input::DeviceHeartbeat(NodeId(2)));
    };
    for beat in 1..=12 {
        idle(world);
        assert_eq!(
            addresses_of_copies(world),
            Some(vec!["203.0.113.2".into(), "203.0.113.3".into()])
        );
        if beat % 4 == 0 {
            report_from(world, 3);
        }
    }
    (0..6).for_each(|_| idle(world));
    assert_eq!(addresses_of_copies(world), None);
}
