//! The stored options of `cluster.deploy`, which deploys a project continuously from a git
//! repository. The project's name and permissions are plain text here, because this module must not
//! depend on `projects`.

use crate::base::{
    ids::TaskNumber,
    units::{duration, option},
};
use alloc::{
    boxed::Box,
    collections::BTreeMap,
    string::{String, ToString},
    vec::Vec,
};
use minicbor::{Decode, Encode};

/// The options of `cluster.deploy`. The secrets among the options are environment variables of the
/// service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DeploySource {
    #[n(0)]
    pub project: String,
    #[n(1)]
    pub git: String,
    /// Empty: the repository's default branch.
    #[n(2)]
    pub branch: String,
    #[n(3)]
    pub folder: String,
    /// The SSH host keys of the git server, one `TYPE KEY` in each line.
    #[n(4)]
    pub host_keys: String,
    /// The authorities that may certify the git server, as PEM. Empty: the usual authorities.
    #[n(5)]
    pub ca: String,
    #[n(6)]
    pub every_ms: u64,
    #[n(7)]
    pub allow: String,
    /// The Compose file, below `folder`. Empty: a Compose file is looked for if there is no
    /// cluster.js.
    #[n(8)]
    pub compose: String,
    /// A pattern for tags. The highest tag that matches is deployed instead of a branch (feature
    /// level 9).
    #[n(9)]
    pub tag: Option<String>,
    /// The public name of a repository without cluster.js (feature level 9).
    #[n(10)]
    pub public: Option<String>,
    /// The option `previews` (feature level 9).
    #[n(11)]
    pub previews: Option<Box<PreviewOptions>>,
    /// Set if the project is a preview. No script can declare this (feature level 9).
    #[n(12)]
    pub preview: Option<Box<PreviewSite>>,
    /// The names of the variables in `env` that a Dockerfile's `ARG` may get. Only secrets must be
    /// listed, because the task's order adds all variables with plain values (feature level 10).
    #[n(30)]
    pub build_args: Option<Vec<String>>,
    /// See `VersionScope::shared` (feature level 10).
    #[n(31)]
    pub share: Option<Vec<String>>,
}

/// The option `previews`. Its `env` is among the variables of the service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PreviewOptions {
    /// A pattern that selects the branches with a preview.
    #[n(0)]
    pub branches: String,
    /// A host name that begins with `*.`.
    #[n(1)]
    pub public: String,
    #[n(2)]
    pub max: u32,
    #[n(3)]
    pub keep_ms: u64,
    #[n(4)]
    pub sleep_ms: u64,
    /// `password` and `certificate` name secrets of the first project, so no branch can read the
    /// values.
    #[n(5)]
    pub password: Option<String>,
    #[n(6)]
    pub certificate: Option<String>,
}

/// The options that shape the services of one preview. If they change, the preview's commit is
/// deployed again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PreviewSite {
    /// The branch's name, in the form that is used within other names.
    #[n(0)]
    pub label: String,
    /// See [`PreviewOptions::public`].
    #[n(1)]
    pub public: String,
    #[n(2)]
    pub sleep_ms: u64,
    #[n(3)]
    pub has_password: bool,
}

/// A branch that matches `previews.branches`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BranchRecord {
    #[n(0)]
    pub commit: String,
    /// When a poll first saw that commit.
    #[n(1)]
    pub changed_ms: u64,
    /// The commit's own time. It ranks the branches that one poll has found (feature level 10).
    #[n(2)]
    pub committed_ms: Option<u64>,
}

impl DeploySource {
    pub(crate) fn is_of_level_9(&self) -> bool {
        self.tag.is_some() || self.public.is_some() || self.previews.is_some()
    }

    pub(crate) fn is_of_level_10(&self) -> bool {
        self.build_args.is_some() || self.share.is_some()
    }

    /// Returns the name and the value of each option of `cluster.deploy`, so that `disco plan` can
    /// show what changes. A text with several lines becomes a list of lines.
    pub(crate) fn options(&self) -> impl Iterator<Item = (String, Vec<String>)> {
        let DeploySource {
            project: _,
            git,
            branch,
            folder,
            host_keys,
            ca,
            every_ms,
            allow,
            compose,
            tag,
            public,
            previews,
            // Marks a project that is itself a preview. Users cannot set this field.
            preview: _,
            build_args,
            share,
        } = self;

        let previews = previews.iter().flat_map(|previews| {
            let PreviewOptions { branches, public, max, keep_ms, sleep_ms, password, certificate } =
                PreviewOptions::clone(previews);
            [
                option("previews.branches", [branches]),
                option("previews.public", [public]),
                option("previews.max", [max.to_string()]),
                option("previews.keep", [duration(keep_ms)]),
                option("previews.sleep", [duration(sleep_ms)]),
                option("previews.password", password),
                option("previews.certificate", certificate),
            ]
        });

        let every = &duration(*every_ms);
        [
            ("git", git),
            ("branch", branch),
            ("folder", folder),
            ("host_key", host_keys),
            ("ca", ca),
            ("every", every),
            ("allow", allow),
            ("compose", compose),
        ]
        .map(|(name, text)| option(name, text.lines().map(String::from)))
        .into_iter()
        .chain([option("tag", tag.clone()), option("public name", public.clone())])
        .chain(previews)
        .chain(build_args.clone().map(|names| option("build_args", names)))
        .chain(share.clone().map(|names| option("share", names)))
    }
}

/// The progress of the deploys of one `cluster.deploy`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DeployRecord {
    /// The newest commit of the branch.
    #[n(0)]
    pub head: Option<String>,
    /// Why the last poll has failed.
    #[n(1)]
    pub git_error: Option<String>,
    /// The next poll is due at once, and no attempt begins before that poll.
    #[n(2)]
    pub awaits_poll: bool,
    #[n(3)]
    pub pin: Option<PinnedCommit>,
    /// The current attempt. An interrupted attempt stays here until the next attempt begins.
    #[n(4)]
    pub current_attempt: Option<DeployAttempt>,
    /// The commit that needs no further attempt.
    #[n(5)]
    pub settled_commit: Option<String>,
    #[n(6)]
    pub deployed: Option<String>,
    #[n(7)]
    pub failed: Option<(String, DeployFailure)>,
    /// The version to which the project returns if the attempt fails.
    #[n(8)]
    pub fallback: Option<u32>,
    #[n(9)]
    pub certificate: Option<DeployCertificate>,
    /// Somebody has applied a version since the last attempt began.
    #[n(10)]
    pub has_manual_apply: bool,
    /// The branches that the last successful poll has found, by name (feature level 9).
    #[n(11)]
    pub branches: Option<BTreeMap<String, BranchRecord>>,
}

impl DeployRecord {
    /// Returns the commit that should be deployed: the pinned commit, or else the head of the
    /// branch. Returns `None` while a rollback has pinned a version.
    pub fn desired_commit(&self) -> Option<&String> {
        match &self.pin {
            Some(PinnedCommit::Commit(commit)) => Some(commit),
            Some(PinnedCommit::Version(_)) => None,
            None => self.head.as_ref(),
        }
    }

    /// Returns the commit that an idle task should deploy next. Returns `None` if the desired
    /// commit needs no further attempt, if a poll must come first, or if the last poll has failed.
    pub fn next(&self) -> Option<&String> {
        self.desired_commit().filter(|commit| {
            Some(*commit) != self.settled_commit.as_ref()
                && !self.awaits_poll
                && self.git_error.is_none()
        })
    }

    /// Whether the deploy task has something to do now: a poll that is due or has failed, an
    /// unfinished attempt, or a commit to deploy.
    pub fn has_work(&self) -> bool {
        self.awaits_poll
            || self.git_error.is_some()
            || self.current_attempt.is_some()
            || self.next().is_some()
    }

    /// Asks for a poll and a new attempt, even at the same commit, for example because the options
    /// of `cluster.deploy` have changed.
    ///
    /// If a user has applied a version by hand and no attempt is unfinished, this only asks for the
    /// poll. The user's version then stays until another commit arrives.
    pub fn reconsider(&mut self) {
        self.awaits_poll = true;
        if !self.has_manual_apply || self.current_attempt.is_some() {
            self.start_over();
        }
    }

    /// Abandons the current attempt, and asks for a new attempt even if the commit is the same.
    pub fn start_over(&mut self) {
        (self.current_attempt, self.settled_commit, self.awaits_poll) = (None, None, true);
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum PinnedCommit {
    #[n(0)]
    Commit(#[n(0)] String),
    /// A rollback has pinned this version.
    #[n(1)]
    Version(#[n(0)] u32),
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DeployAttempt {
    /// The index of the log entry with which the attempt began.
    #[n(0)]
    pub index: u64,
    #[n(1)]
    pub commit: String,
    /// 1 for the first attempt at this commit.
    #[n(2)]
    pub tries: u32,
    /// The id of the first event after the attempt began.
    #[n(3)]
    pub first_event: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DeployFailure {
    #[n(0)]
    pub reason: String,
    /// The last lines of the attempt's output. Only earlier releases stored them, because the
    /// output may contain secrets.
    #[n(1)]
    pub log: String,
    /// The attempt was interrupted, so the commit may not be the cause.
    #[n(2)]
    pub was_interrupted: bool,
}

/// The deploy certificate of one task. Nodes accept it only while that task is wanted.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DeployCertificate {
    #[n(0)]
    pub task: TaskNumber,
    /// The public key.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub key: Vec<u8>,
    #[cbor(n(2), with = "minicbor::bytes")]
    pub certificate: Vec<u8>,
}
