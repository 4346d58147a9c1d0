//! Tests how a leader handles wrong clocks, nodes that constantly report new data, and too many
//! clients.

use crate::support::single_node::World;
use disco_core::logic::{replica::OldDate, token::key_of};
use disco_model::{
    base::{
        ids::{NodeId, Now, RequestId, RequestTicket},
        limits::{ANSWERS_KEPT_MS, CLIENTS_MAX, OLD_DATE_WAIT_MS_MAX, SET_BACK_AFTER_MS},
    },
    cluster::{
        authority::{CertificateStatus, NextCaKeys},
        node::Role,
        token::PresentedToken,
    },
    command::{Command, FEATURE_LEVEL_MAX, JoiningNode},
    io::Input,
    network::ingress::{VisitorLimit, VisitorProblem},
    problem::Problem,
    query::{
        Answer, NodeReport, Principal, Query, QueryResult, Request, StatusView, WriteOp,
        WriteResult,
    },
    trouble::{NodeTrouble, TroubleSource},
};
use std::collections::BTreeMap;

const HOUR: u64 = 3_600_000;
const DAYS_300: u64 = 300 * 24 * HOUR;

/// A cluster whose node has a clock that shows the year 2027. The leader has already adopted this
/// time as the cluster's time.
fn in_2027() -> World {
    let mut world = World::new();
    world.now.wall = 1_800_000_000_000;
    world.advance(1_000);
    world
}

fn ask(world: &mut World, principal: Principal, request: Request) -> Answer {
    world.asked += 1;
    let ticket = world.asked;
    world.input(Input::Request { ticket: RequestTicket(ticket), principal, request });
    world.answers.remove(&ticket).expect("a cluster of one node answers at once")
}

pub fn token(world: &mut World, ttl_ms: u64) -> String {
    match world.ask(
        Principal::Admin,
        WriteOp::TokenCreate {
            role: Role::Worker,
            ttl_ms,
            uses: 9,
            labels: None,
            opens_device_port: false,
        },
    ) {
        Answer::Written { result: WriteResult::TokenCreated { token, .. }, .. } => {
            token.splitn(3, '-').nth(2).expect("three parts").into()
        }
        other => panic!("{other:?}"),
    }
}

pub fn join(world: &mut World, secret: &str, id: u64) -> Answer {
    let node = JoiningNode {
        id: NodeId(id),
        name: format!("n{id}"),
        address: format!("127.0.0.{id}:1"),
        public_key: vec![id as u8; 32],
        cpus: 1,
        memory: 1 << 30,
        labels: BTreeMap::new(),
        instance: None,
        feature_level: FEATURE_LEVEL_MAX,
    };
    ask(
        world,
        Principal::Joiner,
        Request::Join { token: PresentedToken::new(secret, key_of(secret)), node },
    )
}

fn report(world: &mut World, id: u64, memory: u64, wall_ms: u64) {
    report_of(world, id, memory, wall_ms, |_| ());
}

pub fn report_of(
    world: &mut World,
    id: u64,
    memory: u64,
    wall_ms: u64,
    change: impl FnOnce(&mut NodeReport),
) -> disco_model::services::task::NodeOrders {
    let mut report = NodeReport {
        node: NodeId(id),
        boot: 1,
        applied: 0,
        is_leader: false,
        is_duplicate: false,
        is_at_device_port: false,
        source: None,
        state: None,
        address: format!("127.0.0.{id}:1"),
        cpus: 1,
        memory,
        feature_level: FEATURE_LEVEL_MAX,
        member: None,
        tasks: vec![],
        round_trip_ms: None,
        certificate_status: Default::default(),
        wall_ms,
        task_users: Default::default(),
        is_departing: false,
        is_shutting_down: false,
        lacks_memory_controller: false,
        memory_use: None,
        offer: Default::default(),
        tables_edition: None,
        released_tasks: Vec::new(),
        old_processes: Vec::new(),
        troubles: Vec::new(),
        conditions: Vec::new(),
        docker: None,
        time_zone: String::new(),
        architecture: String::new(),
        hostname: String::new(),
        machine_boot: None,
        name: String::new(),
        labels: Default::default(),
        unreachable_managers: vec![],
    };
    change(&mut report);
    let answer = ask(world, Principal::Node(NodeId(id)), Request::Report(report));
    let Answer::Reported { orders, .. } = answer else { panic!("{answer:?}") };
    *orders
}

fn status(world: &mut World) -> StatusView {
    match ask(world, Principal::Admin, Request::Read { stale: true, query: Query::Status }) {
        Answer::Read { view: QueryResult::Status(status), .. } => *status,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_node_that_starts_again_stays_ready_for_the_next_stage_of_a_new_ca() {
    let mut world = in_2027();
    let secret = token(&mut world, HOUR);
    world.ask(
        Principal::Admin,
        WriteOp::CaRotate(Box::new(NextCaKeys {
            ca: vec![8],
            ca_key: vec![8],
            join_key: vec![8],
            term: 1,
        })),
    );
    join(&mut world, &secret, 2);
    let ready = CertificateStatus {
        newest_trusted_ca: disco_core::logic::token::ca_mark(&[8]),
        ..CertificateStatus::default()
    };
    let wall_ms = world.now.wall;
    for reported in [ready, CertificateStatus::default()] {
        report_of(&mut world, 2, 1 << 30, wall_ms, |report| report.certificate_status = reported);
        world.advance(1_000);
        assert_eq!(world.replica.state().nodes[&NodeId(2)].certificate_status, ready);
    }
}

#[test]
fn a_clock_that_was_300_days_ahead_does_not_stop_the_clusters_time() {
    let mut world = in_2027();
    world.now.wall += DAYS_300;
    world.advance(1_000);
    world.ask(Principal::Admin, WriteOp::Command(Command::KvDelete("k".into())));
    assert!(
        world.replica.state().stamp_ms > 1_800_000_000_000 + DAYS_300,
        "the clock of the only voter sets the cluster's time"
    );
    world.now.wall -= DAYS_300;

    let secret = token(&mut world, 1_000);
    world.advance(1_500);
    let late = join(&mut world, &secret, 2);
    assert!(matches!(late, Answer::Refused { code: "token_expired", .. }), "{late:?}");

    world.advance(SET_BACK_AFTER_MS + 2_000);
    let stamp = world.replica.state().stamp_ms;
    let wall = world.now.wall;
    assert!(stamp <= wall, "{stamp} is after {wall}");
    assert!(
        world.replica.state().events.iter().all(|event| event.at_ms <= wall),
        "no event may be in the future"
    );
    let late = join(&mut world, &secret, 2);
    assert!(matches!(late, Answer::Refused { code: "token_expired", .. }), "{late:?}");
}

/// Boots a node whose last write was in 2027, with a clock that shows `wall`.
fn booted_at(wall: u64) -> World {
    let mut world = in_2027();
    world.ask(Principal::Admin, WriteOp::Command(Command::KvDelete("k".into())));
    let mut booted = World::start(world.disk, false, Now { mono: 1_000, wall }, BTreeMap::new());
    booted.advance(2_000);
    booted
}

/// Returns whether scheduled backups wait, and whether a clock is a problem.
fn date_warnings(world: &mut World) -> (bool, bool) {
    let status = status(world);
    (
        status.notes.iter().any(|note| note.contains("scheduled backups wait")),
        status.problem_texts().iter().any(|text| text.starts_with("the clock of node")),
    )
}

#[test]
fn a_boot_with_an_old_date_delays_backups_and_changes_no_stored_time() {
    let now = 1_800_000_000_000;
    assert_eq!(date_warnings(&mut booted_at(now + 5_000)), (false, false));

    for old_date in [now - DAYS_300, now - HOUR / 30, 0] {
        let mut world = booted_at(old_date);
        assert!(date_warnings(&mut world).0);
        world.advance(10 * SET_BACK_AFTER_MS);
        assert!(world.replica.state().stamp_ms >= now, "the dates of backups were shifted");
        assert_eq!(date_warnings(&mut world), (true, true));

        world.now.wall = now + HOUR;
        world.advance(2_000);
        assert_eq!(date_warnings(&mut world), (false, false));
    }
}

#[test]
fn a_stored_date_in_the_future_delays_backups_only_for_a_while() {
    let mut world = booted_at(1_800_000_000_000 - DAYS_300);
    world.advance(SET_BACK_AFTER_MS);
    world.now.mono += OLD_DATE_WAIT_MS_MAX;
    world.now.wall += OLD_DATE_WAIT_MS_MAX;
    world.advance(5_000);
    assert!(world.replica.state().stamp_ms <= world.now.wall);
    assert_eq!(date_warnings(&mut world), (false, false));
}

#[test]
fn a_machine_that_runs_only_briefly_gets_over_a_stored_date_in_the_future() {
    let mut world = booted_at(1_800_000_000_000 - DAYS_300);
    let mut record = world.replica.continue_old_date_wait(None);

    // The machine runs for two minutes in every four hours.
    for is_set_back in [false, true] {
        let now = Now { mono: 1_000, wall: world.now.wall + 4 * HOUR };
        world = World::start(world.disk, false, now, BTreeMap::new());
        record = world.replica.continue_old_date_wait(record);
        world.advance(2 * SET_BACK_AFTER_MS);
        assert_eq!(world.replica.state().stamp_ms <= world.now.wall, is_set_back);
        assert_eq!(date_warnings(&mut world), (!is_set_back, !is_set_back));
    }
}

#[test]
fn a_jump_to_another_old_date_does_not_end_the_wait() {
    let now = 1_800_000_000_000;
    let mut world = booted_at(0);
    world.replica.continue_old_date_wait(None);
    world.now.wall = now - DAYS_300;
    world.advance(2 * SET_BACK_AFTER_MS);
    assert!(world.replica.state().stamp_ms >= now, "the dates of backups were shifted");
}

#[test]
fn an_old_date_that_was_corrected_does_not_shorten_the_next_wait() {
    let now = 1_800_000_000_000;
    let long_ago = now - DAYS_300;
    for earlier in [
        // A time server has set the clock since then.
        OldDate { wall_ms: long_ago, stored_ms: long_ago + HOUR },
        // The cluster's time was set back since then.
        OldDate { wall_ms: long_ago, stored_ms: now + DAYS_300 },
    ] {
        let mut world = booted_at(now - HOUR);
        assert_ne!(world.replica.continue_old_date_wait(Some(earlier)), Some(earlier));
        world.advance(2 * SET_BACK_AFTER_MS);
        assert!(world.replica.state().stamp_ms >= now, "the dates of backups were shifted");
        assert_eq!(booted_at(now + 5_000).replica.continue_old_date_wait(Some(earlier)), None);
    }
}

#[test]
fn backups_wait_for_a_worker_with_an_old_date_but_not_for_one_that_drifts() {
    let mut world = in_2027();
    let secret = token(&mut world, HOUR);
    assert!(matches!(join(&mut world, &secret, 2), Answer::Joined(_)));
    for (behind_ms, waits) in [(30_000, false), (DAYS_300, true), (0, false)] {
        let wall = world.now.wall;
        report(&mut world, 2, 1 << 30, wall - behind_ms);
        world.advance(2_000);
        assert_eq!(date_warnings(&mut world).0, waits, "{behind_ms}");
    }
}

#[test]
fn a_worker_whose_size_changes_with_each_report_adds_few_entries() {
    let mut world = in_2027();
    let secret = token(&mut world, HOUR);
    assert!(matches!(join(&mut world, &secret, 2), Answer::Joined(_)));
    report(&mut world, 2, 1 << 30, 0);
    world.advance(2_000);
    let before = world.replica.applied();
    for n in 0..10_000 {
        report(&mut world, 2, (1 << 30) << (n % 3), 0);
        world.advance(2);
    }
    let entries = world.replica.applied() - before;
    assert!((1..=3).contains(&entries), "{entries} entries in 20 s");
    world.advance(10_000);
    report(&mut world, 2, 7 << 30, 0);
    world.advance(1_000);
    assert_eq!(
        world.replica.state().nodes[&NodeId(2)].memory,
        7 << 30,
        "the state must record a value once it is stable"
    );
}

#[test]
fn a_wrong_clock_is_reported_with_its_difference() {
    let mut world = in_2027();
    let secret = token(&mut world, HOUR);
    assert!(matches!(join(&mut world, &secret, 2), Answer::Joined(_)));
    let wall = world.now.wall;
    report(&mut world, 2, 1 << 30, wall + 2_000);
    assert_eq!(status(&mut world).wrong_clocks, vec![]);
    report(&mut world, 2, 1 << 30, wall - 2 * HOUR);
    let status = status(&mut world);
    assert_eq!(
        status.wrong_clocks.iter().map(|clock| (clock.node, clock.ahead_ms)).collect::<Vec<_>>(),
        [(NodeId(2), -7_200_000)]
    );
    assert!(
        status
            .problem_texts()
            .iter()
            .any(|problem| problem.starts_with("the clock of node n2 is 2 h behind")),
        "{:?}",
        status.problem_texts()
    );
}

#[test]
fn new_clients_wait_while_too_many_recent_ones_are_remembered() {
    let mut world = in_2027();
    let write = |world: &mut World, client: u64| {
        let id = RequestId { client, sequence: 1 };
        ask(
            world,
            Principal::Admin,
            Request::Write {
                id,
                op: WriteOp::Command(Command::KvDelete("k".into())),
                sender: None,
            },
        )
    };
    let first = write(&mut world, 10);
    let busy = (11..12 + CLIENTS_MAX as u64)
        .filter(|client| write(&mut world, *client) == Answer::Busy)
        .count();
    assert_eq!(busy, 2, "the last two new clients must wait");
    assert_eq!(write(&mut world, 10), first, "a retry still gets its first answer");
    world.advance(ANSWERS_KEPT_MS + 5_000);
    assert!(
        matches!(write(&mut world, 9_999), Answer::Written { .. }),
        "old clients were forgotten"
    );
}

#[test]
fn a_node_gets_its_tables_again_only_after_a_change() {
    let mut world = World::new();
    let secret = token(&mut world, HOUR);
    join(&mut world, &secret, 2);
    let tables = |world: &mut World, held| {
        let wall = world.now.wall;
        report_of(world, 2, 1 << 30, wall, |report| report.tables_edition = held)
            .tables
            .expect("a leader has answered")
    };
    let first = [(); 3].map(|()| tables(&mut world, None))[2];
    assert!(!first.are_left_out && tables(&mut world, Some(first.edition)).are_left_out);
    let secret = token(&mut world, HOUR);
    join(&mut world, &secret, 3);
    assert!(!tables(&mut world, Some(first.edition)).are_left_out);
}

#[test]
fn the_status_names_nodes_without_the_memory_controller_until_they_have_it() {
    let mut world = World::new();
    let secret = token(&mut world, HOUR);
    join(&mut world, &secret, 2);
    for lacks in [true, true, false] {
        let wall = world.now.wall;
        report_of(&mut world, 2, 1 << 30, wall, |report| report.lacks_memory_controller = lacks);
        let notes = status(&mut world).notes;
        let is_said = notes.iter().any(|note| {
            note.starts_with("`memory` is not enforced on n2: ")
                && note.contains("cgroup_enable=memory")
        });
        assert_eq!(is_said, lacks, "{notes:?}");
    }
}

#[test]
fn a_limit_of_a_nodes_network_is_a_problem_as_long_as_the_node_reports_it() {
    let mut world = World::new();
    let secret = token(&mut world, HOUR);
    join(&mut world, &secret, 2);
    for limits in [vec![NodeTrouble::Table { max: 8192 }], vec![]] {
        let wall = world.now.wall;
        report_of(&mut world, 2, 1 << 30, wall, |report| report.troubles.clone_from(&limits));
        world.input(disco_model::io::Input::Troubles(TroubleSource::Links, limits.clone()));
        let problems = status(&mut world).problems;
        let full = problems
            .iter()
            .filter(|problem| matches!(problem, Problem::ConnectionTableFull { max: 8192, .. }));
        assert_eq!(full.count(), 2 * limits.len(), "{problems:?}");
    }
}

#[test]
fn a_limit_for_visitors_is_a_problem_while_it_lasts_and_one_event() {
    let mut world = World::new();
    let secret = token(&mut world, HOUR);
    join(&mut world, &secret, 2);
    for (addresses, events) in
        [(&["192.0.2.1"][..], 2), (&["192.0.2.2", "192.0.2.3"], 2), (&[], 2), (&["192.0.2.1"], 4)]
    {
        let troubles = || {
            addresses
                .iter()
                .map(|address| VisitorProblem::Limit(VisitorLimit::Address((*address).into())))
                .map(NodeTrouble::Visitors)
        };
        let wall = world.now.wall;
        report_of(&mut world, 2, 1 << 30, wall, |report| report.troubles = troubles().collect());
        world.input(disco_model::io::Input::Troubles(TroubleSource::Ingress, troubles().collect()));
        world.input(disco_model::io::Input::Troubles(TroubleSource::Links, Vec::new()));
        world.advance(1_000);
        let status = status(&mut world);
        let full = status
            .problems
            .iter()
            .filter(|problem| matches!(problem, Problem::VisitorAddressFull { .. }));
        assert_eq!(full.count(), 2 * addresses.len(), "{:?}", status.problems);
        assert_eq!(
            status.events.iter().filter(|event| event.name == "ingress.full").count(),
            events,
            "{:?}",
            status.events
        );
    }
}
