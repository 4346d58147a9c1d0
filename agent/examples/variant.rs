//! Variants of `discod` for upgrade tests, such as a variant that crashes.
//!
//! A test copies this executable and appends [`MARK`] and the name of a variant to the file. This
//! gives each copy its own digest, so a node treats it as a different program.

use disco_core::logic::{
    replica::BuildFeatures,
    state::{CommandOutcome, State},
};
use disco_model::command::{Command, FEATURE_LEVEL_MAX, Proposal};
use std::{
    fs::File,
    io::{Read, Seek, SeekFrom},
    process::{ExitCode, abort},
    time::Duration,
};

const MARK: &str = "\nvariant: ";

fn main() -> ExitCode {
    // Every variant passes `discod --check`. It crashes or hangs only when it runs as a node.
    let is_checked = std::env::args().any(|argument| argument == "--check");
    let build = match variant().as_str() {
        "older" => {
            BuildFeatures { feature_level: FEATURE_LEVEL_MAX - 1, ..BuildFeatures::default() }
        }
        "crashes" if !is_checked => abort(),
        "hangs" if !is_checked => loop {
            std::thread::park_timeout(Duration::from_secs(1));
        },
        "forwards-nothing"
            if std::env::args().nth(1).is_some_and(|role| role == "links" || role == "ingress") =>
        {
            abort()
        }
        "differs" => BuildFeatures { apply: apply_otherwise, ..BuildFeatures::default() },
        "crashes" | "hangs" | "forwards-nothing" => BuildFeatures::default(),
        other => panic!("there is no variant `{other}`"),
    };
    agent::daemon::main(build)
}

fn variant() -> String {
    let mut end = Vec::new();
    let mut file = File::open("/proc/self/exe").expect("/proc/self/exe is readable");
    file.seek(SeekFrom::End(-64))
        .and_then(|_| file.read_to_end(&mut end))
        .expect("the file has at least 64 bytes");
    let end = String::from_utf8_lossy(&end).into_owned();
    end.rsplit_once(MARK).expect("a test put a mark at the end").1.trim_end().to_owned()
}

/// Applies each command like `discod`, but makes each written value one byte longer.
fn apply_otherwise(
    state: &mut State,
    index: u64,
    term: u64,
    mut proposal: Proposal,
) -> (u64, CommandOutcome) {
    if let Command::KvSet { value, .. } = &mut proposal.command {
        value.push(b'!');
    }
    state.apply(index, term, proposal)
}
