//! Adds the git commit and the target platform to the version string. The daemon (`discod`) and the
//! command-line client (`disco`) share this build script.
//!
//! The version string depends on neither the time nor the folder of the build, so a commit always
//! builds to the same bytes.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

/// How many hexadecimal digits of the commit are shown. This is enough to tell all commits apart.
const DIGITS: usize = 12;

/// Sets `DISCO_VERSION` for the compiler. The commit comes from the variable `DISCO_COMMIT`,
/// otherwise from git, otherwise from commit.txt, which `git archive` writes.
///
/// A debug build does not look for the commit, because Cargo would then rebuild the program after
/// every commit.
fn main() {
    println!("cargo::rerun-if-changed=../agent/build.rs");
    // The linker script for releases reads these two inputs: the order of the functions in the
    // binary, and whether to also write a binary with symbols.
    println!("cargo::rerun-if-changed=../scripts/order");
    println!("cargo::rerun-if-env-changed=DISCO_SYMBOLS");
    println!("cargo::rerun-if-env-changed=DISCO_COMMIT");
    let target = env::var("TARGET").expect("cargo sets it");
    let from_environment = env::var("DISCO_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = match env::var("PROFILE").as_deref() {
        _ if from_environment.is_some() => from_environment,
        Ok("release") => from_git().or_else(from_archive),
        _ => Some("debug build".to_owned()),
    };
    let commit = commit.unwrap_or_else(|| "unknown commit".to_owned());
    println!(
        "cargo::rustc-env=DISCO_VERSION={} ({commit}, {target})",
        env::var("CARGO_PKG_VERSION").expect("cargo sets it")
    );
}

fn from_git() -> Option<String> {
    // A source archive of Disco may have been unpacked inside another project's git repository. Do
    // not use that project's commit.
    // Cargo runs this script in the crate's folder, which lies directly in the workspace's root.
    let workspace_root = fs::canonicalize("..").ok()?;
    if Path::new(&git(&["rev-parse", "--show-toplevel"])?) != workspace_root {
        return None;
    }
    // Watch `logs/HEAD`, because git adds a line to it for each commit. Watching `HEAD` is not
    // enough: a commit does not change that file, which contains only the name of the branch.
    if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]) {
        let log = PathBuf::from(log);
        println!("cargo::rerun-if-changed={}", log.display());
    }
    Some(git(&["rev-parse", "HEAD"])?.get(..DIGITS)?.to_owned())
}

fn git(args: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn from_archive() -> Option<String> {
    println!("cargo::rerun-if-changed=../agent/commit.txt");
    let text = fs::read_to_string(Path::new("../agent/commit.txt")).ok()?;
    let digits = text.trim();
    // `git archive` replaces the placeholder in commit.txt (gitattributes(5), export-subst).
    // Outside of an archive, the file still contains the placeholder.
    digits
        .bytes()
        .all(|byte| byte.is_ascii_hexdigit())
        .then(|| digits.get(..DIGITS).map(str::to_owned))
        .flatten()
}
