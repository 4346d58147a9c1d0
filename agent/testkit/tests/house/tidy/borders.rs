//! The borders between the crates, as `cargo tree` shows them.

use super::{ROOT, assert_none, sources};
use std::{collections::BTreeSet, fs, path::Path, process::Command};

/// What the process with root's rights must not contain: TLS, HTTP, gRPC, the script engine and the
/// cluster's logic.
const NOT_FOR_ROOT: [&str; 9] =
    ["rustls", "ureq", "hyper", "tonic", "prost", "proto", "boa_engine", "disco-core", "redb"];

/// Our crates, the lowest first, each with those of ours that it may use.
const LAYERS: [(&str, &[&str]); 13] = [
    ("disco-model", &[]),
    ("disco-copies", &[]),
    ("disco-http", &[]),
    ("disco-core", &["disco-model"]),
    ("disco-os", &["disco-model"]),
    ("disco-spec", &["disco-model", "disco-os"]),
    ("disco-script", &["disco-http", "disco-model", "disco-os", "disco-spec"]),
    ("disco-runner", &["disco-model", "disco-os", "disco-copies"]),
    ("disco-pki", &["disco-model", "disco-os"]),
    ("disco-provider", &["disco-http", "disco-model", "disco-os", "disco-pki"]),
    ("disco-net", &["disco-model", "disco-os", "disco-pki"]),
    ("disco-compose", &["disco-model", "disco-os", "disco-pki", "disco-spec"]),
    (
        "ctl",
        &[
            "disco-model",
            "disco-copies",
            "disco-core",
            "disco-http",
            "disco-os",
            "disco-spec",
            "disco-script",
            "disco-pki",
            "disco-provider",
            "disco-compose",
        ],
    ),
];

/// All crates that `package` needs, directly or not. `edges` is the option of `cargo tree`.
fn below(package: &str, edges: &str) -> BTreeSet<String> {
    let arguments = [
        "tree",
        "--locked",
        "--offline",
        "--prefix",
        "none",
        "--format",
        "{p}",
        "--package",
        package,
        "--edges",
        edges,
    ];
    let output = Command::new(env!("CARGO"))
        .args(arguments)
        .current_dir(ROOT)
        .output()
        .expect("cargo runs this test");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8_lossy(&output.stdout);
    let mut names: BTreeSet<String> =
        text.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect();
    assert!(names.remove(package), "the tree begins with its package");
    names
}

#[test]
fn a_crate_uses_only_the_crates_below_it() {
    let mut broken = Vec::new();
    for (package, allowed) in LAYERS {
        // The tests of `disco` count too, or a change in the runner would rebuild them.
        let edges = if package == "ctl" { "normal,build,dev" } else { "normal,build" };
        let ours = below(package, edges)
            .into_iter()
            .filter(|name| name == "agent" || name.starts_with("disco-"));
        broken.extend(
            ours.filter(|name| !allowed.contains(&name.as_str()))
                .map(|name| format!("{package} uses {name}")),
        );
    }
    assert_none("a crate crosses a border", broken);
}

#[test]
fn the_runner_has_no_tls_no_grpc_and_no_script_engine() {
    let crates = below("disco-runner", "normal");
    assert_none(
        "the runner is root",
        NOT_FOR_ROOT
            .iter()
            .filter(|name| crates.contains(**name))
            .map(|name| (*name).to_owned())
            .collect(),
    );
}

#[test]
fn the_compose_reader_has_no_script_engine() {
    let boa = below("disco-compose", "normal").into_iter().filter(|name| name.starts_with("boa_"));
    assert_none("the Compose reader depends on Boa", boa.collect());
}

#[test]
fn the_model_needs_no_operating_system() {
    let root = fs::read_to_string(Path::new(ROOT).join("agent/model/src/lib.rs"))
        .expect("the crate exists");
    assert!(root.lines().any(|line| line == "#![no_std]"));
    // `#![no_std]` does not reach dependencies, so name those that are known to do without std.
    let known = [
        "minicbor",
        "heapless",
        "hash32",
        "byteorder",
        "stable_deref_trait",
        "hex",
        "jiff",
        "jiff-core",
    ];
    let others = below("disco-model", "normal,no-proc-macro")
        .into_iter()
        .filter(|name| !known.contains(&name.as_str()));
    assert_none("the model has a dependency that may need std", others.collect());
}

#[test]
fn every_crate_but_one_forbids_unsafe_code() {
    let read = |path: &str| -> toml::Table {
        fs::read_to_string(Path::new(ROOT).join(path).join("Cargo.toml"))
            .expect("a manifest")
            .parse()
            .expect("cargo has read it too")
    };
    let workspace = &read(".")["workspace"];
    assert_eq!(workspace["lints"]["rust"]["unsafe_code"].as_str(), Some("forbid"));
    let members =
        workspace["members"].as_array().into_iter().flatten().filter_map(toml::Value::as_str);
    let with_own_lints: Vec<&str> = members
        .filter(|member| {
            read(member).get("lints").and_then(|lints| lints.get("workspace")).is_none()
        })
        .collect();
    assert_eq!(with_own_lints, ["agent/os"]);
}

/// The lint `unreachable_pub` finds what no other crate can use. This test finds the functions and
/// constants that none does use. It compares only names, so it misses an item that has the name of
/// another.
#[test]
fn only_what_another_crate_uses_is_public() {
    let sources = sources();
    let words = |line: &str| {
        line.split(|letter: char| !letter.is_alphanumeric() && letter != '_')
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let names: Vec<BTreeSet<String>> =
        sources.iter().map(|source| source.text.lines().flat_map(words).collect()).collect();
    let mut broken = Vec::new();
    for (package, _) in LAYERS.iter().filter(|(package, _)| *package != "ctl") {
        let parent = if *package == "disco-compose" { "ctl" } else { "agent" };
        let folder = format!("{parent}/{}/src/", package.trim_start_matches("disco-"));
        let outside: Vec<_> = sources
            .iter()
            .zip(&names)
            .filter(|(source, _)| !source.is_under(&[&folder]))
            .map(|(_, names)| names)
            .collect();
        for source in sources.iter().filter(|source| source.is_under(&[&folder])) {
            for (number, line) in source.code() {
                let starts =
                    ["pub fn ", "pub async fn ", "pub const fn ", "pub const ", "pub static "];
                let Some(rest) =
                    starts.iter().find_map(|start| line.trim_start().strip_prefix(start))
                else {
                    continue;
                };
                let name = &words(rest)[0];
                if !outside.iter().any(|names| names.contains(name)) {
                    broken.push(format!("{}:{number}: `{name}`", source.path));
                }
            }
        }
    }
    assert_none("no other crate uses these items; write `pub(crate)`", broken);
}
