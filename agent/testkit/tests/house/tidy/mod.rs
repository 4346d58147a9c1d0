//! Checks this repository's coding rules, as far as a program can check them.
//!
//! The rules cover imports between folders, `unsafe`, libraries, file headers, and the code map.
//! Each test lists everything that breaks its rule, so that one run shows all violations.

mod borders;
mod circles;
mod frozen;

use circles::Modules;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// One source file. Its path is relative to the root of the repository.
struct Source {
    path: String,
    text: String,
}

impl Source {
    /// Returns the lines of code with their line numbers. Skips comments, and also the tests at the
    /// end of the file.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines: Vec<&str> = self.text.lines().collect();
        // The code ends at an inline test module. It does not end at `#[cfg(test)] mod tests;`,
        // because that line only names a file with tests and may appear above the code.
        let is_end = |two: &[&str]| two[0].starts_with("#[cfg(test)]") && two[1].ends_with('{');
        let end = lines.windows(2).position(is_end).unwrap_or(lines.len());
        lines
            .into_iter()
            .take(end)
            .enumerate()
            .map(|(index, line)| (index + 1, without_comment(line)))
    }

    fn is_under(&self, folders: &[&str]) -> bool {
        folders.iter().any(|folder| self.path.starts_with(folder))
    }

    fn is_test_module(&self) -> bool {
        self.path.ends_with("/tests.rs") || self.path.contains("/tests/")
    }
}

fn without_comment(line: &str) -> &str {
    // This also cuts a line at a `//` inside a string. That is harmless: such a string is a URL
    // (`https://`), and no rule applies to the rest of a URL.
    line.find("//").map_or(line, |at| &line[..at])
}

/// Leaves out string literals, because they may contain a name from another format or protocol that
/// happens to match a banned Rust name.
fn without_texts(line: &str) -> String {
    line.split('"').step_by(2).collect::<Vec<_>>().join("\"\"")
}

/// Every .rs file of the workspace.
fn sources() -> Vec<Source> {
    let mut paths = Vec::new();
    for package in ["agent", "ctl", "memprof", "proto", "sigv4-ec2"] {
        collect(
            &Path::new(ROOT).join(package),
            &mut |path| path.extension().is_some_and(|is| is == "rs"),
            &mut paths,
        );
    }
    let read = |path: PathBuf| Source {
        path: relative(&path),
        text: fs::read_to_string(&path).expect("the file was just listed"),
    };
    let found: Vec<Source> = paths.into_iter().map(read).collect();
    assert!(found.len() > 50, "the walk found only {} files", found.len());
    found
}

fn collect(folder: &Path, wanted: &mut dyn FnMut(&Path) -> bool, into: &mut Vec<PathBuf>) {
    let Ok(listing) = fs::read_dir(folder) else { return };
    let mut entries: Vec<PathBuf> = listing.flatten().map(|entry| entry.path()).collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            if !path.ends_with("target") && !path.ends_with(".disco") {
                collect(&path, wanted, into);
            }
        } else if wanted(&path) {
            into.push(path);
        }
    }
}

fn relative(path: &Path) -> String {
    path.strip_prefix(ROOT).expect("the walk began at the top").to_string_lossy().into_owned()
}

/// Whether `line` contains `word` as a whole word, and not as a part of a longer name.
fn has_word(line: &str, word: &str) -> bool {
    let is_name =
        |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    line.match_indices(word).any(|(at, _)| {
        let bytes = line.as_bytes();
        !is_name(at.checked_sub(1).and_then(|before| bytes.get(before)))
            && !is_name(bytes.get(at + word.len()))
    })
}

/// Returns the lines of code that contain one of `words`. Searches the files in `folders`, and
/// skips the files in `except`.
fn uses(folders: &[&str], except: &[&str], words: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources() {
        if !source.is_under(folders) || source.is_under(except) || source.is_test_module() {
            continue;
        }
        for (number, line) in source.code() {
            if let Some(word) = words.iter().find(|word| has_word(&without_texts(line), word)) {
                found.push(format!("{}:{number}: `{word}` in: {}", source.path, line.trim()));
            }
        }
    }
    found
}

fn assert_none(rule: &str, broken: Vec<String>) {
    assert!(broken.is_empty(), "{rule}:\n{}", broken.join("\n"));
}

#[test]
fn the_logic_does_no_io_and_reads_no_clock() {
    let banned = [
        "drivers",
        "daemon",
        "std::fs",
        "std::net",
        "std::io",
        "std::time",
        "std::thread",
        "std::process",
        "std::env",
        "Instant",
        "SystemTime",
        "HashMap",
        "HashSet",
        "thread_rng",
        "smol",
        "async",
        "libc",
        "proto::v1",
        "log::error",
        "log::warn",
        "log::info",
        "log::debug",
    ];
    assert_none(
        "the logic may not use I/O, clocks, random numbers, threads or hash tables",
        uses(&["agent/core/src/logic/"], &[], &banned),
    );
}

#[test]
fn drivers_import_neither_the_logic_nor_the_daemon() {
    assert_none(
        "drivers may not import logic or daemon",
        uses(&["agent/src/drivers/"], &[], &["disco_core", "crate::daemon"]),
    );
}

/// The modules of each crate, by the crate's source folder.
fn crates() -> BTreeMap<String, Modules> {
    let mut crates: BTreeMap<String, Modules> = BTreeMap::new();
    for source in sources().iter().filter(|source| !source.is_test_module()) {
        let Some((package, file)) = source.path.split_once("/src/") else { continue };
        let code: Vec<&str> = source.code().map(|(_, line)| line).collect();
        crates.entry(format!("{package}/src/")).or_default().add(file, &code.join("\n"));
    }
    crates
}

#[test]
fn no_modules_import_each_other_in_a_circle() {
    let crates = crates();
    let circles = crates.iter().flat_map(|(name, modules)| {
        modules.circles().into_iter().map(move |circle| format!("{name}{circle}"))
    });
    assert_none(
        "modules import each other; move the shared code into a module that both can import",
        circles.collect(),
    );
}

/// Services run on the cluster's nodes, and projects declare services. Folders of one level may
/// import each other: a service has volumes and ports, and a volume has its services.
#[test]
fn the_subjects_of_the_model_import_only_downwards() {
    let levels: [&[&str]; 4] =
        [&["base"], &["cluster", "machines"], &["services", "volumes", "network"], &["projects"]];
    assert_none(
        "a folder of the model imports from a higher level; move the type down to its lowest user",
        crates()["agent/model/src/"].upward_imports(&levels),
    );
}

#[test]
fn each_library_is_used_in_one_place() {
    let rules: [(&str, &[&str], &[&str]); 4] = [
        (
            "below agent/, only drivers/api and drivers/peers may use protobuf types",
            &["agent/src/drivers/api/", "agent/src/drivers/peers/"],
            &["v1"],
        ),
        (
            "only the child of a script may use Boa's engine",
            &["agent/script/src/child/"],
            &["boa_engine", "boa_gc"],
        ),
        (
            "only logic/raft may use raft-rs",
            &["agent/core/src/logic/raft"],
            &["use raft", "eraftpb", "RawNode", "prost_for_raft", "slog"],
        ),
        ("only drivers/store may use redb", &["agent/src/drivers/store/"], &["use redb", "redb::"]),
    ];
    for (rule, home, words) in rules {
        assert_none(rule, uses(&["agent/"], &[home, &["agent/testkit/"][..]].concat(), words));
    }
}

#[test]
fn unsafe_code_is_in_one_folder_and_each_block_has_a_safety_comment() {
    let mut broken = Vec::new();
    for source in sources() {
        // Skip this file, because it has to contain the keyword that the test searches for.
        if source.path == file!() {
            continue;
        }
        let lines: Vec<&str> = source.text.lines().collect();
        for (index, line) in
            lines.iter().enumerate().filter(|(_, line)| has_word(without_comment(line), "unsafe"))
        {
            let home = source.is_under(&["agent/os/src/syscall/"]);
            let explained = lines[index.saturating_sub(6)..=index]
                .iter()
                .any(|above| above.contains("SAFETY") || above.contains("# Safety"));
            if !home || !explained {
                broken.push(format!("{}:{}: {}", source.path, index + 1, line.trim()));
            }
        }
        if source.text.contains("allow(unsafe_code)")
            && !source.is_under(&["agent/os/src/syscall/"])
        {
            broken.push(format!("{}: allows unsafe code", source.path));
        }
    }
    assert_none(
        "unsafe code must be in agent/os/src/syscall/, and each block needs a SAFETY comment",
        broken,
    );
}

#[test]
fn source_files_begin_with_their_purpose() {
    let mut broken = Vec::new();
    for source in sources() {
        if !source.text.starts_with("//!") {
            broken.push(format!(
                "{}: does not begin with a `//!` comment, which says why the file exists",
                source.path
            ));
        }
    }
    assert_none("a source file must have one purpose, and its first comment must state it", broken);
}

#[test]
fn a_folder_of_rust_source_has_at_most_25_entries() {
    let sources = sources();
    let folders: BTreeSet<&Path> =
        sources.iter().filter_map(|source| Path::new(&source.path).parent()).collect();
    let count = |folder: &Path| {
        fs::read_dir(Path::new(ROOT).join(folder)).expect("the folder has a source file").count()
    };
    let crowded = folders
        .into_iter()
        .filter(|folder| count(folder) > 25)
        .map(|folder| folder.display().to_string());
    assert_none(
        "these folders are too full to take in at a glance; sort their files into subfolders",
        crowded.collect(),
    );
}

#[test]
fn there_are_no_todo_comments() {
    // Each word is split in two, so that the test does not find it in its own file.
    let words = [
        ["#[ign", "ore"],
        ["TO", "DO"],
        ["FIX", "ME"],
        ["allow(dead", "_code)"],
        ["unimpl", "emented!"],
        ["to", "do!("],
    ]
    .map(|parts| parts.concat());
    let mut broken = Vec::new();
    for source in sources() {
        for (index, line) in source.text.lines().enumerate() {
            broken.extend(
                words
                    .iter()
                    .filter(|word| line.contains(*word))
                    .map(|word| format!("{}:{}: {word}", source.path, index + 1)),
            );
        }
    }
    assert_none("stubs and ignored tests are not allowed", broken);
}

#[test]
fn the_code_map_names_every_crate() {
    let map = fs::read_to_string(Path::new(ROOT).join("docs/contributors/code-map.md"))
        .expect("the page exists");
    let mut folders = Vec::new();
    for entry in fs::read_dir(ROOT).expect("the top can be listed").flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.path().is_dir() && !name.starts_with('.') && name != "target" {
            folders.push(format!("{name}/"));
        }
    }
    for parent in ["agent", "ctl"] {
        for entry in
            fs::read_dir(Path::new(ROOT).join(parent)).expect("the folder exists").flatten()
        {
            if entry.path().join("Cargo.toml").exists() {
                folders.push(format!("{}/", relative(&entry.path())));
            }
        }
    }
    let missing: Vec<String> =
        folders.into_iter().filter(|folder| !map.contains(&format!("`{folder}`"))).collect();
    assert_none("folders missing from the code map", missing);
}

#[test]
fn scripts_run_and_end_only_what_they_started() {
    let mut broken = Vec::new();
    let mut files = Vec::new();
    let is_script =
        |path: &Path| path.extension().is_none() || path.extension().is_some_and(|is| is == "sh");
    // The folders in `scripts/images/` are the file trees of container images, so the test skips
    // them.
    let in_image = |path: &Path| {
        path.strip_prefix(Path::new(ROOT).join("scripts/images"))
            .is_ok_and(|path| path.components().count() > 1)
    };
    collect(
        &Path::new(ROOT).join("scripts"),
        &mut |path| is_script(path) && !in_image(path),
        &mut files,
    );
    files.push(Path::new(ROOT).join(".ci/run"));
    for path in files {
        let text = fs::read_to_string(&path).expect("the file was just listed");
        let name = relative(&path);
        for broad in [["pk", "ill"], ["kill", "all"]].map(|parts| parts.concat()) {
            if text.contains(&broad) {
                broken.push(format!(
                    "{name}: {broad} may end processes that the script did not start"
                ));
            }
        }
        let runs =
            fs::metadata(&path).expect("the file was just read").permissions().mode() & 0o111 != 0;
        // Files without a `#!` line are included by other scripts and need not be executable.
        if text.starts_with("#!") && !runs {
            broken.push(format!("{name}: is not executable"));
        }
        let is_setting = ["Dockerfile", ".dockerignore", ".gitignore"]
            .iter()
            .any(|setting| path.ends_with(setting));
        if !text.starts_with("#!") && path.extension().is_none() && !is_setting {
            broken.push(format!("{name}: its first line must name the program that runs it"));
        }
    }
    assert_none("scripts", broken);
}

#[test]
fn the_words_of_a_rule_are_whole_words() {
    assert!(has_word("use std::fs;", "std::fs") && !has_word("use std::fs_extra;", "std::fs"));
    assert!(!has_word("unsafe_code", "unsafe") && has_word("let x = unsafe { y };", "unsafe"));
    assert_eq!(without_comment("let a = 1; // unsafe"), "let a = 1; ");
    assert_eq!(without_texts("call(\"v1\", v1::X)"), "call(\"\", v1::X)");
}

#[test]
fn every_test_program_is_in_a_part() {
    let table =
        fs::read_to_string(Path::new(ROOT).join("scripts/gate/parts.py")).expect("the file exists");
    let sources = sources();
    let files = sources.iter().filter_map(|source| {
        source.path.split_once("/tests/").filter(|(folder, _)| !folder.contains("/src"))
    });
    let programs = files
        .filter_map(|(_, file)| file.strip_suffix("/main.rs").or(file.strip_suffix(".rs")))
        .filter(|name| !name.contains('/'));
    let missing = programs.filter(|name| {
        ![format!("\"{name}\""), format!("\"{name}:")].iter().any(|job| table.contains(job))
    });
    assert_none(
        "scripts/test does not run these test programs",
        missing.map(str::to_owned).collect(),
    );
}
