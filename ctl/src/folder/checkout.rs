//! Asks git whether this folder has all the changes that another folder has deployed.
//!
//! If git is missing or fails, the answer is no.

use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// A folder with more uncommitted files is not described, to keep the stored version small.
const EDITS_MAX: usize = 100;

/// The state of a git checkout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Checkout {
    commit: String,
    /// The commit's time, in seconds since 1970.
    committed_s: u64,
    /// The clone lacks older history, as is usual in CI.
    is_shallow: bool,
    /// A digest of the path and content of each file that differs from the commit.
    edits: BTreeSet<String>,
}

/// The git repository that contains a project folder.
pub struct Repository {
    folder: PathBuf,
    /// Keeps the digest of an edited file from revealing a secret in it.
    salt: [u8; 32],
}

impl Repository {
    /// Returns the repository that contains `folder`, if any. Looks for `.git` instead of running
    /// git, because on macOS that could prompt the user to install the developer tools.
    pub fn find(folder: &Path, salt: [u8; 32]) -> Option<Repository> {
        let folder = folder.canonicalize().ok()?;
        let is_inside = folder.ancestors().any(|parent| parent.join(".git").exists());
        is_inside.then_some(Repository { folder, salt })
    }

    /// Returns whether git tracks the file at the absolute `path`.
    pub fn tracks(path: &Path) -> bool {
        // The salt is needed only for digests.
        let repository = path.parent().and_then(|folder| Repository::find(folder, [0; 32]));
        repository.zip(path.to_str()).is_some_and(|(repository, path)| {
            let arguments = ["--literal-pathspecs", "ls-files", "--error-unmatch", "--", path];
            repository.git(&arguments).is_some()
        })
    }

    /// Lists the tracked files in `folder`, relative to it. A NUL follows each path.
    pub fn tracked_files(folder: &Path) -> Option<Vec<u8>> {
        Repository::find(folder, [0; 32])?.git_bytes(&["ls-files", "-z"])
    }

    /// Describes the folder's git state: its commit, and a digest of each uncommitted edit.
    /// Untracked files count only if they are among `definitions`, the project's scripts and
    /// Compose files. Returns `None` if git fails or there are too many edits.
    pub fn checkout(&self, definitions: &[&str]) -> Option<Checkout> {
        let head = self.git(&["log", "-1", "--no-show-signature", "--format=%H %ct"])?;
        let (commit, committed_s) = head.trim().split_once(' ')?;
        let facts = self.git(&["rev-parse", "--is-shallow-repository", "--show-toplevel"])?;
        let (is_shallow, repository_root) = facts.trim_end_matches('\n').split_once('\n')?;

        let edited = self.git(&[
            "-C",
            repository_root,
            "diff",
            "-z",
            "--name-only",
            "--no-renames",
            "HEAD",
        ])?;
        let list_untracked = ["ls-files", "-z", "--others", "--full-name", "--"];
        let listed = edited + &self.git(&[&list_untracked[..], definitions].concat())?;
        let paths = Vec::from_iter(listed.split_terminator('\0'));
        if paths.len() > EDITS_MAX {
            return None;
        }

        // `hash-object` fails for a file whose deletion is not committed, which gives `None`.
        let blobs =
            self.git(&[&["-C", repository_root, "hash-object", "--"][..], &paths[..]].concat())?;
        let edits = paths.iter().zip(blobs.lines()).map(|(path, blob)| self.digest(path, blob));
        Some(Checkout {
            commit: commit.to_owned(),
            committed_s: committed_s.parse().ok()?,
            is_shallow: is_shallow == "true",
            edits: edits.collect(),
        })
    }

    /// Whether `local`, this folder's checkout, contains everything that was deployed from the
    /// checkout `deployed`: its commit and its uncommitted edits. If so, an apply undoes nobody's
    /// work.
    pub fn includes(&self, local: &Checkout, deployed: &Checkout) -> bool {
        // The commit comes from the cluster, and must not be able to act as a flag.
        let commit = deployed.commit.as_str();
        if commit.is_empty() || !commit.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return false;
        }

        // An edit that was uncommitted when it was deployed may have been committed since.
        let missing_edits = &deployed.edits - &local.edits;
        if self.git(&["merge-base", "--is-ancestor", commit, "HEAD"]).is_some() {
            return missing_edits.is_empty()
                || missing_edits.is_subset(&self.edits_committed_since(commit));
        }
        if !local.is_shallow || !missing_edits.is_empty() {
            return false;
        }

        // A shallow clone lacks the history, but HEAD still names its parents. Beyond that, two
        // shallow clones can be compared only by their commit times.
        let head = self.git(&["cat-file", "commit", "HEAD"]).unwrap_or_default();
        head.lines().any(|line| line.strip_prefix("parent ") == Some(commit))
            || deployed.is_shallow && deployed.committed_s < local.committed_s
    }

    /// Returns a digest for each file version that was committed after `commit`, in the form of
    /// `Checkout::edits`.
    fn edits_committed_since(&self, commit: &str) -> BTreeSet<String> {
        let range = format!("{commit}..HEAD");
        let log = self.git(&["log", "--format=", "--raw", "--no-abbrev", "--no-renames", &range]);
        // Each line is `:MODE MODE OLD_BLOB NEW_BLOB STATUS<tab>PATH`.
        let edit = |line: &str| {
            let (facts, path) = line.split_once('\t')?;
            Some(self.digest(path, facts.split(' ').nth(3)?))
        };
        log.unwrap_or_default().lines().filter_map(edit).collect()
    }

    fn digest(&self, path: &str, blob: &str) -> String {
        let salted = [&self.salt[..], blob.as_bytes(), path.as_bytes()].concat();
        hex::encode(&disco_pki::sha256(&salted)[..6])
    }

    /// Returns the output of a git command that succeeds.
    fn git(&self, arguments: &[&str]) -> Option<String> {
        String::from_utf8(self.git_bytes(arguments)?).ok()
    }

    fn git_bytes(&self, arguments: &[&str]) -> Option<Vec<u8>> {
        let output = Command::new("git")
            .args(["--no-optional-locks", "-c", "core.fsmonitor=false"])
            .args(["-c", "core.quotePath=false"])
            .args(arguments)
            .current_dir(&self.folder)
            .stdin(Stdio::null())
            .output()
            .ok()?;
        output.status.success().then_some(output.stdout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_includes_a_deploy_only_with_its_commit_and_its_edits() {
        let work = tempfile::tempdir().unwrap();
        let sh = |script: &str| {
            let mut shell = Command::new("sh");
            shell.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
            let commit =
                "commit() { git add -A; git -c user.name=a -c user.email=a@b commit -qm x; }";
            shell.args(["-ec", &format!("{commit}; {script}")]).current_dir(work.path());
            assert!(shell.status().unwrap().success(), "{script}");
        };
        let repository = |name: &str| Repository::find(&work.path().join(name), [0; 32]).unwrap();
        let state = |name: &str| repository(name).checkout(&["override.yaml"]).unwrap();
        let includes =
            |name: &str, deployed: &Checkout| repository(name).includes(&state(name), deployed);

        sh("git init -qb main ann; cd ann; echo 1 >app; commit; git clone -q . ../bob; touch dump");
        assert!(includes("bob", &state("ann")));

        for edit in ["echo 2 >app; commit", "echo 3 >app", "touch override.yaml"] {
            sh(&format!("cd ann; {edit}"));
            let deployed = state("ann");
            assert!(!includes("bob", &deployed), "{edit}");
            sh("cd ann; echo >>other; commit; git -C ../bob pull -q");
            assert!(includes("bob", &deployed), "{edit}");
        }

        let parent = state("ann");
        sh("cd ann; echo 4 >app; commit; git clone -q --depth 1 file://$PWD ../ci");
        assert!(includes("ci", &parent));
        sh("cd ann; echo 5 >app; commit; git clone -q --depth 1 file://$PWD ../later");
        assert!(!includes("ci", &state("later")));
    }
}
