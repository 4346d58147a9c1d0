//! Tests reads, writes, joins and restarts on a cluster of one node, without services.

use crate::support::single_node::{World, config, spec};
use disco_core::logic::replica::{Config, Replica};
use disco_model::{
    base::ids::{ClusterId, MemberId, NodeId, Now, RequestId, RequestTicket},
    cluster::{
        authority::{CertificateStatus, NextCaKeys},
        condition::{NodeCondition, NodeDisk},
        node::Role,
        token::PresentedToken,
    },
    command::{Command, FEATURE_LEVEL_MAX, JoiningNode},
    io::{Effect, Input, Keyring},
    query::{
        Answer, LogFacts, LogPosition, ManagerAddress, ManagerContact, Principal, Query,
        QueryResult, Request, WriteOp, WriteResult,
    },
};
use std::collections::BTreeMap;

/// Starts the same node again from its disk, without any running tasks.
fn restarted(world: &World) -> World {
    World::start(world.disk.clone(), false, Now { mono: 1000, wall: 1_000_000 }, BTreeMap::new())
}

fn ask(world: &mut World, ticket: u64, request: Request) -> Answer {
    world.input(Input::Request {
        ticket: RequestTicket(ticket),
        principal: Principal::Admin,
        request,
    });
    world.answers.remove(&ticket).expect("a cluster of one node answers at once")
}

fn set(world: &mut World, sequence: u64, key: &str, value: &str) -> Answer {
    let op = WriteOp::Command(Command::KvSet { key: key.into(), value: value.as_bytes().to_vec() });
    ask(world, sequence, Request::Write { id: RequestId { client: 1, sequence }, op, sender: None })
}

fn get(world: &mut World, key: &str) -> Option<Vec<u8>> {
    match ask(world, 99, Request::Read { stale: false, query: Query::KvGet(key.into()) }) {
        Answer::Read { view: QueryResult::Kv { value, .. }, .. } => value,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_cluster_of_one_leads_at_once_and_keeps_what_it_acknowledged() {
    let mut world = World::new();
    let first_answer = set(&mut world, 1, "a", "1");
    assert!(
        matches!(first_answer, Answer::Written { result: WriteResult::Done, .. }),
        "{first_answer:?}"
    );
    assert_eq!(
        set(&mut world, 1, "a", "other"),
        first_answer,
        "a retried request gets the first answer"
    );
    assert_eq!(get(&mut world, "a").as_deref(), Some(&b"1"[..]));

    let mut again = restarted(&world);
    assert_eq!(get(&mut again, "a").as_deref(), Some(&b"1"[..]));
    assert_eq!(again.replica.state().cluster, ClusterId(9));
}

#[test]
fn the_log_is_compacted_and_a_restart_reads_the_snapshot() {
    let mut world = World::new();
    for n in 2..30 {
        let answer = set(&mut world, n, &format!("k{n}"), &"x".repeat(30_000));
        assert!(matches!(answer, Answer::Written { .. }), "{answer:?}");
    }
    assert!(world.disk.snapshot.as_ref().is_some_and(|s| s.index > 1), "expected a compacted log");
    let bytes: usize = world.disk.entries.iter().map(|e| e.bytes.len()).sum();
    assert!(bytes < disco_model::base::limits::LOG_BYTES_MAX, "{bytes}");
    let digest = world.replica.state().digest();
    let again = restarted(&world);
    assert_eq!(again.replica.state().kv, world.replica.state().kv);
    assert_eq!(State::of(&again), State::of(&world));
    assert_ne!(digest, 0);
}

/// Parts of the state that a restart must not change. (The whole state may change: the new term
/// adds a `leader` event.)
struct State;
impl State {
    fn of(world: &World) -> (u32, usize, u64) {
        let state = world.replica.state();
        (state.desired_nodes, state.nodes.servers_and_devices().len(), state.kv_bytes)
    }
}

#[test]
fn bad_requests_are_refused_with_the_reason_and_change_nothing() {
    let mut world = World::new();
    let id = |sequence| RequestId { client: 1, sequence };
    let cases: [(u64, WriteOp, &str); 5] = [
        (11, WriteOp::Command(Command::Scale(0)), "not 0"),
        (12, WriteOp::Command(Command::Scale(17)), "max_nodes"),
        (13, WriteOp::Command(Command::KvSet { key: String::new(), value: vec![] }), "1 to 256"),
        (14, WriteOp::NodeRemove("nobody".into()), "nobody"),
        (15, WriteOp::Command(Command::KvSet { key: "k".into(), value: vec![0; 70_000] }), "70000"),
    ];
    for (sequence, op, part) in cases {
        match ask(
            &mut world,
            sequence,
            Request::Write { id: id(sequence), op: op.clone(), sender: None },
        ) {
            Answer::Refused { why, .. } => assert!(why.contains(part), "{op:?}: {why}"),
            other => panic!("{op:?}: {other:?}"),
        }
    }
    assert!(world.replica.state().kv.is_empty());
}

#[test]
fn a_new_leader_decides_about_a_join_only_when_its_state_is_up_to_date() {
    let mut world = World::new();
    let before = world.disk.hard_state.clone();
    let token = world.ask(
        Principal::Admin,
        WriteOp::TokenCreate {
            role: Role::Worker,
            ttl_ms: 60_000,
            uses: 1,
            labels: None,
            opens_device_port: false,
        },
    );
    let Answer::Written { result: WriteResult::TokenCreated { token, .. }, .. } = token else {
        panic!("{token:?}")
    };
    let secret = token.rsplit('-').next().expect("the secret is the token's last part");
    let token = PresentedToken::new(secret, disco_core::logic::token::key_of(secret));
    let public_key = vec![2; 32];
    let id = NodeId(2);
    let name = "n2".into();
    let address = "127.0.0.1:2".into();
    let labels = BTreeMap::new();
    let instance = None;
    let node = JoiningNode {
        id,
        name,
        address,
        public_key,
        cpus: 1,
        memory: 1,
        labels,
        instance,
        feature_level: FEATURE_LEVEL_MAX,
    };

    // Restart from a disk that contains the log entry for the token, but no record that the entry
    // is committed. Make the disk slow, so that join requests arrive before the node can act as the
    // leader.
    let now = Now { mono: 1000, wall: 1_000_000 };
    let mut replica = Replica::new(
        config(false),
        disco_model::io::StoredState { hard_state: before, ..world.disk },
        1,
        now,
    )
    .expect("starts");
    for ticket in 0..20 {
        let request = Request::Join { token: token.clone(), node: node.clone() };
        replica.handle(
            Input::Request { ticket: RequestTicket(ticket), principal: Principal::Joiner, request },
            now,
        );
        let mut written = None;
        while let Some(effect) = replica.poll_effect() {
            match effect {
                Effect::Reply { answer: Answer::Joined(_), .. } => return,
                Effect::Reply {
                    answer: Answer::AskLeader { .. } | Answer::Unavailable { .. },
                    ..
                } => {}
                Effect::Reply { answer, .. } => panic!("{answer:?}"),
                Effect::Persist { number, .. } => written = Some(number),
                _ => {}
            }
        }
        replica.handle(Input::Persisted { number: written.unwrap_or_default() }, now);
    }
    panic!("the node was never admitted");
}

#[test]
fn prepared_ca_keys_are_replaced_only_if_their_rotation_has_not_begun() {
    let mut world = World::new();
    let offer_keys = |world: &mut World, ca: u8| {
        let next = Some(NextCaKeys { ca: vec![ca], ca_key: vec![ca], join_key: vec![ca], term: 1 });
        let keyring = Keyring {
            ca_key: vec![1],
            join_key: vec![2; 32],
            secrets_key: vec![3; 32],
            epoch: 0,
            next,
        };
        world.asked += 1;
        let ticket = world.asked;
        world.input(Input::AddMember {
            ticket: RequestTicket(ticket),
            from: NodeId(1),
            member: MemberId(1),
            keyring,
        });
        matches!(world.answers.remove(&ticket), Some(Answer::Written { .. }))
    };
    let certificates_from = |ca: u8| {
        Input::CertificateStatus(CertificateStatus {
            server_ca: disco_core::logic::token::ca_mark(&[ca]),
            ..CertificateStatus::default()
        })
    };
    assert!(
        offer_keys(&mut world, 7) && offer_keys(&mut world, 7),
        "the node accepts the same keys twice"
    );
    assert!(
        !offer_keys(&mut world, 8),
        "the node must refuse other keys until it knows which CAs it trusts"
    );
    world.input(certificates_from(5));
    assert!(
        offer_keys(&mut world, 8),
        "no change to CA 7 has begun, so the keys of CA 8 replace those of CA 7"
    );
    // The node's log is behind: it does not contain the change to CA 8 yet. But the node's
    // certificates show that CA 8 is replacing the old CA, so the node must keep the keys of CA 8.
    world.input(certificates_from(8));
    assert!(!offer_keys(&mut world, 9));
}

#[test]
fn a_full_disk_is_a_problem_until_it_has_room_again() {
    let mut world = World::new();
    for free in [Some(1 << 20), None] {
        let disk = NodeDisk { name: "/var/lib/disco".into(), is_system: true };
        world.input(Input::Conditions(Vec::from_iter(free.map(|free| NodeCondition::DiskFull {
            disk,
            free,
            lacks_inodes: false,
        }))));
        let problems = world.status(Query::Status).problem_texts();
        assert_eq!(
            problems.iter().any(|text| text.contains("is almost full")),
            free.is_some(),
            "{problems:?}"
        );
    }
}

#[test]
fn the_status_names_a_slow_disk() {
    let mut world = World::new();
    let is_named = |world: &mut World| {
        world
            .status(Query::Status)
            .notes
            .iter()
            .any(|text| text.contains("takes 1.0 s for a write"))
    };
    assert!(!is_named(&mut world));
    world.write_ms = 1_000;
    world.set("web", spec("a", 1));
    assert!(is_named(&mut world), "{:?}", world.status(Query::Status).notes);
}

#[test]
fn only_a_member_whose_log_is_ahead_can_name_new_managers() {
    let world = World::new();
    // With a seed, the restarted node asks for other logs before it leads.
    let config =
        Config { seeds: vec![ManagerAddress::unknown("127.0.0.2:1".into())], ..config(false) };
    let mut replica =
        Replica::new(config, world.disk.clone(), 1, world.now).expect("the replica starts");
    let mut is_accepted = |index| {
        let named = ManagerContact {
            node: NodeId(7),
            address: "127.0.0.7:1".into(),
            public_key: vec![7; 32],
        };
        let log = LogFacts { committed: LogPosition { term: 1, index }, ..LogFacts::default() };
        replica.handle(Input::MembersNamed(vec![named], log), world.now);
        std::iter::from_fn(|| replica.poll_effect()).any(|effect| match effect {
            Effect::Changed { access: Some(access), .. } => {
                access.nodes.iter().any(|(node, ..)| *node == NodeId(7))
            }
            _ => false,
        })
    };
    assert!(!is_accepted(1), "an old list must grant no rights");
    assert!(is_accepted(1_000));
}
