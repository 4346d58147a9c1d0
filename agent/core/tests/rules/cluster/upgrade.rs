//! `disco upgrade --finish` succeeds only if it allows what the leader's program knows.

use crate::support::single_node::{World, config};
use disco_core::logic::replica::{BuildFeatures, Config};
use disco_model::{
    base::ids::Now,
    command::FEATURE_LEVEL_MAX,
    io::{Input, StoredState},
    query::{Answer, Principal, WriteOp},
};
use std::collections::BTreeMap;

#[test]
fn an_upgrade_is_not_finished_while_the_leader_is_recorded_with_its_former_program() {
    let before = FEATURE_LEVEL_MAX - 1;
    let older = Config {
        build: BuildFeatures { feature_level: before, ..BuildFeatures::default() },
        ..config(true)
    };
    let mut world = World::boot(
        older,
        StoredState::default(),
        Now { mono: 1000, wall: 1_000_000 },
        BTreeMap::new(),
    );
    world.advance(5_000);

    let mut world = World::boot(
        Config { rollback_feature_level: Some(before), ..config(false) },
        world.disk,
        world.now,
        BTreeMap::new(),
    );
    world.advance(5_000);
    let early = world.ask(Principal::Admin, WriteOp::UpgradeFinish);
    assert!(matches!(early, Answer::Refused { code: "too_old", .. }), "{early:?}");

    world.input(Input::Confirmed);
    world.advance(5_000);
    let finished = world.ask(Principal::Admin, WriteOp::UpgradeFinish);
    assert!(matches!(finished, Answer::Written { .. }), "{finished:?}");
    assert_eq!(world.replica.state().feature_level(), FEATURE_LEVEL_MAX);
}
