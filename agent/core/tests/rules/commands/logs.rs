//! Replays logs that earlier releases recorded: the current code must reach exactly the same
//! states.
//!
//! During an upgrade, members with different builds apply the same entries. Once their states
//! differ, they stay different. So until `State::allows` returns true for a new build's feature
//! level, that build must apply existing commands exactly as before.
//!
//! `DISCO_RECORD=log cargo test --workspace --locked --test rules commands` writes the log of the
//! newest feature level. Do this once, when a release is made. The file never changes afterwards.

use crate::{
    commands::{
        RELEASED,
        samples::{name, samples},
        walk::{Entry, walk},
    },
    support::cluster::Cluster,
};
use disco_core::logic::state::{ClusterBackup, State};
use disco_model::{
    base::{
        codec,
        ids::{MemberId, NodeId},
    },
    command::{Command, FEATURE_LEVEL_MAX, Proposal},
    projects::secret::SecretValue,
};
use std::{collections::BTreeSet, fmt::Write, fs};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/logs");
const LENGTH: usize = 3_000;
/// The feature level of the first release that had `disco backup`.
const FIRST_WITH_BACKUPS: u32 = 7;

/// Returns the text of a recorded log. The first line is the initial state. Each further line
/// describes one entry: its term, its content, and the digest of the state after the entry.
fn record() -> String {
    let walk = walk(LENGTH);
    let mut text = format!("state {}\n", hex::encode(&walk.genesis));
    for step in walk.steps {
        let entry = match step.entry {
            Entry::Command(bytes) => hex::encode(&bytes),
            Entry::Members(members) => format!(
                "members:{}",
                members.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
            ),
        };
        writeln!(text, "{} {entry} {:016x}", step.term, step.digest)
            .expect("writing to a String cannot fail");
    }
    text
}

fn from_hex(text: &str) -> Vec<u8> {
    hex::decode(text).expect("the record holds hex digits")
}

/// Applies a recorded log. After each entry, compares the state's digest with the recorded one.
/// Shows each state to `inspect`, with its log index. Returns the names of the log's commands.
fn replay(level: u32, mut inspect: impl FnMut(u64, &State)) -> BTreeSet<&'static str> {
    let file = format!("kind-{level}.txt");
    let text = fs::read_to_string(format!("{FOLDER}/{file}"))
        .unwrap_or_else(|error| panic!("{file}: {error}"));
    let mut lines = text.lines();
    let genesis = lines
        .next()
        .and_then(|line| line.strip_prefix("state "))
        .expect("the first line is a state");
    let mut state = State::decode(&from_hex(genesis)).expect("a later build reads an older state");
    let mut commands = BTreeSet::new();
    for (number, line) in lines.enumerate() {
        let parts: Vec<&str> = line.split(' ').collect();
        let [term, entry, digest] = parts[..] else {
            panic!("{file}: expected three words on the line, found: {line}")
        };
        let index = number as u64 + 2;
        let term = term.parse().expect("a term is a number");
        let what = match entry.strip_prefix("members:") {
            Some(members) => {
                state.seats_taken(|MemberId(member)| {
                    members.split(',').any(|m| m == member.to_string())
                });
                entry.to_string()
            }
            None => {
                let proposal: Proposal =
                    codec::decode(&from_hex(entry)).expect("a later build reads older commands");
                let what = format!("{:?}", proposal.command);
                commands.insert(name(&proposal.command));
                state.apply(index, term, proposal);
                what
            }
        };
        assert_eq!(
            format!("{:016x}", state.digest()),
            digest,
            "\n{file}, line {}: after {what}, the state differs from the state of the \
             release.\nNew behaviour of `apply` and new fields of the state must wait until \
             `self.allows({})`: members of both builds apply the same entries during an upgrade.",
            number + 2,
            RELEASED.0 + 1,
        );
        inspect(index, &state);
    }
    commands
}

#[test]
fn the_recorded_logs_of_releases_still_give_the_same_states() {
    if std::env::var_os("DISCO_RECORD").is_some_and(|what| what == "log") {
        fs::write(format!("{FOLDER}/kind-{FEATURE_LEVEL_MAX}.txt"), record())
            .expect("the log can be written");
    }
    for level in 5..=RELEASED.0 {
        let commands = replay(level, |_, _| {});
        let of_level = |c: &Command| c.feature_level() <= level;
        let missing = samples()
            .into_iter()
            .filter(|(name, all)| of_level(&all[0]) && !commands.contains(name));
        assert_eq!(
            missing.map(|(name, _)| name).collect::<Vec<_>>(),
            Vec::<&str>::new(),
            "the log of level {level} lacks these commands"
        );
    }
}

/// Returns a new cluster's state after it has restored a backup of `old`.
fn restored(old: State, index: u64) -> State {
    let mut new = Cluster::new(1).state;
    let backup = ClusterBackup::new(old, index, 0, SecretValue::new(Vec::new()));
    new.restore(NodeId(1), backup, 1);
    new
}

#[test]
fn a_backup_of_each_release_is_restored_as_if_its_cluster_had_been_upgraded_first() {
    for level in FIRST_WITH_BACKUPS..=RELEASED.0 {
        let mut services = 0;
        replay(level, |index, old| {
            if !index.is_multiple_of(100) {
                return;
            }
            let mut upgraded = old.clone();
            let finish = Proposal {
                stamp_ms: old.stamp_ms,
                term: 0,
                request: None,
                command: Command::FeatureLevelRaise(FEATURE_LEVEL_MAX),
                fence: None,
                author: None,
            };
            upgraded.apply(index + 1, 0, finish);
            assert_eq!(upgraded.feature_level(), FEATURE_LEVEL_MAX);

            let [direct, expected] = [old.clone(), upgraded].map(|state| restored(state, index));
            assert_eq!(direct.services, expected.services, "level {level}, entry {index}");
            assert_eq!(direct.volumes, expected.volumes, "level {level}, entry {index}");
            assert_eq!(direct.users, expected.users, "level {level}, entry {index}");
            services += direct.services.len();
        });
        assert!(services > 0, "no state of level {level} had a service to restore");
    }
}

/// Every command must succeed at least once. If a command were always refused, the recorded log
/// would not test its effect.
#[test]
fn the_recorded_log_contains_every_command() {
    let refused: Vec<&str> = walk(LENGTH)
        .carried_out
        .into_iter()
        .filter(|(_, times)| *times == 0)
        .map(|(name, _)| name)
        .collect();
    assert!(
        refused.is_empty(),
        "always refused: {refused:?}; extend `Walker::fit` in walk.rs so that these samples can \
         succeed"
    );
}
