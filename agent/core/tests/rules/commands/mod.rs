//! Compares this build's log commands with those recorded by earlier releases. During an upgrade,
//! members with different builds share one log, so the bytes and the effects of old commands must
//! not change.
//!
//! - `commands.txt` contains the feature level and the bytes of every command that a release knows.
//!   Each release must be able to read what earlier releases wrote.
//! - `../logs/` contains logs that releases recorded, with the digest of the state after every
//!   entry: see `logs.rs`.
//! - `numbers.txt` contains the number of every field that a release writes, in the log or
//!   elsewhere: see `numbers.rs`.

mod certificates;
mod logs;
mod numbers;
pub mod samples;
mod specs;
mod walk;

use disco_model::{base::codec, command::FEATURE_LEVEL_MAX};
use std::{fmt::Debug, fs};

const RECORD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/rules/commands/commands.txt");
/// The newest feature level that has been released, and the fingerprint of `commands.txt`. Both
/// change only when a release is made. At that time, run `DISCO_RECORD=commands cargo test
/// --workspace --locked --test rules commands` to add the lines of the new feature level.
const RELEASED: (u32, u64) = (14, 0x3e7c_9b76_fe66_92a4);

const HOW_TO_ADD: &str = "\
The last release cannot read a new command, a new field of an old command, or a new value of a field. Therefore:
- FEATURE_LEVEL_MAX must be one higher than the level of the last release (RELEASED): the first such change raises it;
- Command::feature_level() must return the newest level (FEATURE_LEVEL_MAX) for commands that contain it, and for no others;
- samples.rs needs a further sample that fills the new field; older samples leave it `None`, so that their bytes do not change.
Until a release knows the newest level, its commands are not recorded and may still change.";

/// One line of `commands.txt`.
struct Shape {
    level: u32,
    name: String,
    bytes: String,
}

/// All commands as this build writes them, sorted by feature level.
fn shapes() -> Vec<Shape> {
    let shape = |level, name: &str, bytes: Vec<u8>| Shape {
        level,
        name: name.into(),
        bytes: hex::encode(&bytes),
    };
    let mut shapes: Vec<Shape> = samples::proposals()
        .iter()
        .map(|(level, p)| shape(*level, "Proposal", codec::encode(p)))
        .collect();
    for (name, commands) in samples::samples() {
        assert!(
            commands.iter().all(|c| samples::name(c) == name),
            "samples.rs: a sample listed under `{name}` is a different command"
        );
        shapes.extend(commands.iter().map(|c| shape(c.feature_level(), name, codec::encode(c))));
    }
    let values = samples::values();
    shapes.extend(values.iter().map(|(value, c)| {
        shape(c.feature_level(), &format!("{}.{value}", samples::name(c)), codec::encode(c))
    }));
    shapes.sort_by_key(|shape| shape.level);
    shapes
}

/// The lines of `commands.txt` as this build writes them.
fn released() -> Vec<String> {
    shapes()
        .iter()
        .filter(|s| s.level <= RELEASED.0)
        .map(|s| format!("{} {} {}", s.level, s.name, s.bytes))
        // The record never changes, so it has the name under which the command was released.
        .map(|line| line.replace(" FeatureLevelRaise ", " KindsAllow "))
        .collect()
}

#[test]
fn every_released_command_has_the_recorded_bytes_and_level() {
    let now = released();
    if std::env::var_os("DISCO_RECORD").is_some_and(|what| what == "commands") {
        fs::write(RECORD, now.join("\n") + "\n").expect("the record can be written");
    }
    let record = fs::read_to_string(RECORD).expect("commands.txt is part of the source");
    let record: Vec<String> = record.lines().map(String::from).collect();
    let missing: Vec<&String> = record.iter().filter(|line| !now.contains(line)).collect();
    let new: Vec<&String> = now.iter().filter(|line| !record.contains(line)).collect();
    assert!(
        missing.is_empty() && new.is_empty(),
        "\nrecorded, but not written any more:\n{missing:#?}\nwritten, but not \
         recorded:\n{new:#?}\n\n{HOW_TO_ADD}"
    );
    let fingerprint = codec::fingerprint(record.join("\n").as_bytes());
    assert!(
        RELEASED.1 == fingerprint,
        "\ncommands.txt changed since the release (fingerprint {fingerprint:#x})\n\n{HOW_TO_ADD}"
    );
}

#[test]
fn a_level_has_one_shape_for_each_command() {
    let mut seen = Vec::new();
    for shape in shapes() {
        let key = (shape.level, shape.name);
        assert!(
            key.0 <= FEATURE_LEVEL_MAX,
            "`{}` has level {}, FEATURE_LEVEL_MAX is {FEATURE_LEVEL_MAX}",
            key.1,
            key.0
        );
        assert!(
            !seen.contains(&key),
            "`{}` has two shapes of level {}\n\n{HOW_TO_ADD}",
            key.1,
            key.0
        );
        seen.push(key);
    }
}

/// This matters because a field's encoding is recorded only if a sample fills the field.
#[test]
fn the_newest_sample_of_a_command_fills_every_field() {
    fn check(name: &str, newest: &impl Debug) {
        let text = format!("{newest:?}");
        assert!(
            !text.contains("None"),
            "the newest sample of `{name}` leaves a field empty: {text}\n\n{HOW_TO_ADD}"
        );
    }
    for (name, commands) in samples::samples() {
        check(name, commands.last().expect("the macro requires a sample"));
    }
    check("Proposal", &samples::proposals().last().expect("there is a sample").1);
}
