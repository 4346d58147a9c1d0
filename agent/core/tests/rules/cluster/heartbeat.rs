//! Tests when the leader calls the URL of the option `heartbeat`.

use crate::support::single_node::{World, spec};
use disco_model::{
    cluster::settings::SettingsChange,
    command::Command,
    io::Input,
    query::{Answer, Principal, Query, WriteOp},
    services::service::ServiceSpec,
};

fn set(world: &mut World, url: &str) -> Answer {
    let change = SettingsChange { heartbeat: Some(url.into()), ..SettingsChange::default() };
    world.ask(Principal::Admin, WriteOp::Command(Command::Configure(change)))
}

/// The number of calls in 170 s.
fn calls(world: &mut World, outcome: Result<(), &str>) -> usize {
    let mut calls = 0;
    for _ in 0..170 {
        world.advance(1_000);
        while let Some(url) = world.heartbeats.pop() {
            world.input(Input::HeartbeatSent { url, outcome: outcome.map_err(str::to_owned) });
            calls += 1;
        }
    }
    calls
}

#[test]
fn the_heartbeat_comes_each_minute_while_there_is_no_other_problem() {
    let world = &mut World::new();
    assert!(matches!(set(world, "example.org"), Answer::Refused { code: "invalid", .. }));
    set(world, "https://example.org/secret");
    assert_eq!(calls(world, Ok(())), 3);

    world.set("large", ServiceSpec { memory: Some(1 << 45), ..spec("a", 1) });
    assert_eq!(calls(world, Ok(())), 0);
    world.ask(Principal::Admin, WriteOp::Command(Command::ServiceRemove("large".into())));

    assert!(calls(world, Err("it answers 404")) > 3);
    let problems = world.status(Query::Status).problem_texts();
    assert!(problems[0].contains("https://example.org/…: it answers 404"), "{problems:?}");
    assert_eq!(calls(world, Ok(())), 3);
    assert!(world.status(Query::Status).problems.is_empty());

    set(world, "");
    assert_eq!(calls(world, Ok(())), 0);
}
