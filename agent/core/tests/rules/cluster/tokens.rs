//! A join token works whether the state has its hash, as the oldest data does, or its key.

use crate::support::single_node::{World, config};
use disco_core::logic::{
    replica::{BuildFeatures, Config},
    token,
};
use disco_model::{
    base::ids::{NodeId, Now, RequestTicket},
    cluster::{node::Role, token::PresentedToken},
    command::{FEATURE_LEVEL_IMPLICIT, FEATURE_LEVEL_MAX, JoiningNode},
    io::{Input, StoredState},
    query::{Answer, Principal, Request, WriteOp, WriteResult},
};
use std::collections::BTreeMap;

fn ask(world: &mut World, request: Request) -> Answer {
    world.asked += 1;
    world.input(Input::Request {
        ticket: RequestTicket(world.asked),
        principal: Principal::Joiner,
        request,
    });
    world.answers.remove(&world.asked).expect("a cluster of one node answers at once")
}

/// The answers to a download and to the join of a new node.
fn fetch_and_join(world: &mut World, token: &PresentedToken, id: u8) -> (Answer, Answer) {
    let node = JoiningNode {
        id: NodeId(id.into()),
        name: format!("n{id}"),
        address: format!("127.0.0.1:{id}"),
        public_key: vec![id; 32],
        cpus: 1,
        memory: 1 << 30,
        labels: BTreeMap::new(),
        instance: None,
        feature_level: FEATURE_LEVEL_MAX,
    };
    (
        ask(world, Request::Fetch { token: token.clone() }),
        ask(world, Request::Join { token: token.clone(), node }),
    )
}

#[test]
fn a_token_of_the_oldest_data_works_before_and_after_the_upgrade_is_finished() {
    let older = Config {
        build: BuildFeatures { feature_level: FEATURE_LEVEL_IMPLICIT, ..BuildFeatures::default() },
        ..config(true)
    };
    let mut world = World::boot(
        older,
        StoredState::default(),
        Now { mono: 1000, wall: 1_000_000 },
        BTreeMap::new(),
    );
    world.advance(5_000);
    let created = world.ask(
        Principal::Admin,
        WriteOp::TokenCreate {
            role: Role::Worker,
            ttl_ms: 3_600_000,
            uses: 9,
            labels: None,
            opens_device_port: false,
        },
    );
    let Answer::Written { result: WriteResult::TokenCreated { token, .. }, .. } = created else {
        panic!("{created:?}")
    };
    let secret = token.splitn(3, '-').last().expect("the secret is the last part");
    let proved = PresentedToken::new(secret, token::key_of(secret));

    let mut world = world.restart();
    world.advance(5_000);
    let before = fetch_and_join(&mut world, &proved, 2);
    assert!(matches!(before, (Answer::Written { .. }, Answer::Joined(_))), "{before:?}");

    let finished = world.ask(Principal::Admin, WriteOp::UpgradeFinish);
    assert!(matches!(finished, Answer::Written { .. }), "{finished:?}");
    let mut world = world.restart();
    world.advance(5_000);
    let with_proof = fetch_and_join(&mut world, &proved, 3);
    assert!(matches!(with_proof, (Answer::Written { .. }, Answer::Joined(_))), "{with_proof:?}");
}
