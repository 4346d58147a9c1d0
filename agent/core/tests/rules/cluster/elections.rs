//! Tests what a manager tells its clients while it has no leader.
//!
//! The records of `eraftpb.proto` are encoded by hand, because only `logic/raft` may use raft-rs.

use crate::support::single_node::World;
use disco_model::{
    base::ids::NodeId,
    io::Input,
    problem::Problem,
    query::{LogFacts, LogPosition, ManagerContact, Query},
};

const PEER: NodeId = NodeId(7);

/// A manager that has heard nothing from these other voters since its start.
fn one_voter_beside(others: &[u8]) -> World {
    let mut world = World::new();
    let snapshot = world.disk.snapshot.as_mut().expect("a log begins with a snapshot");
    for voter in others {
        // `conf_state { voters }`, which Protobuf merges with the one that is there.
        snapshot.meta.extend([0x0a, 2, 0x08, *voter]);
    }
    let mut world = world.restart();
    world.advance(6_000);
    // The node accepts messages only from managers that it knows.
    let peer =
        ManagerContact { node: PEER, address: "127.0.0.7:1".into(), public_key: vec![7; 32] };
    let log = LogFacts { committed: LogPosition { term: 1, index: 1_000 }, ..LogFacts::default() };
    world.input(Input::MembersNamed(vec![peer], log));
    world
}

fn hear_candidate(world: &mut World, member: u8) {
    let to = world.disk.member.expect("the node is a member");
    // The encoding's version, and then `msg_type: MsgRequestPreVote`, `to`, `from` and `term`.
    let messages =
        vec![vec![1, 0x08, 17, 0x10, to.0 as u8, 0x18, member, 0x20, world.term() as u8 + 1]];
    world.input(Input::Raft { from: PEER, to, messages, clocks: Default::default() });
}

fn why_leaderless(world: &mut World) -> String {
    match world.status(Query::Status).problems.first() {
        Some(Problem::NoLeader { why }) => why.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_recovery_is_advised_only_while_a_majority_is_missing() {
    let mut world = one_voter_beside(&[52, 53, 54, 55]);
    hear_candidate(&mut world, 52);
    assert_eq!(
        why_leaderless(&mut world),
        "no majority of the 5 managers: waiting for member 53, member 54, member 55; if they are \
         off for good, `disco recover` continues without them"
    );

    hear_candidate(&mut world, 53);
    assert_eq!(
        why_leaderless(&mut world),
        "no contact with member 54, member 55; no leader is elected at the moment"
    );

    hear_candidate(&mut world, 54);
    hear_candidate(&mut world, 55);
    assert_eq!(why_leaderless(&mut world), "no leader is elected at the moment");
}
