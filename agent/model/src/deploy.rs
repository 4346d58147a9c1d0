//! `cluster.deploy`: keeps a project at the newest commit of a git repository.
//!
//! It declares a service of the first project. The task of that service asks the git server, runs `disco apply`, and reports both. The
//! state decides which commit is next.

use super::{
    admin::PublicKey,
    authority::Certificate,
    ids::{ClusterId, NodeId, TaskNumber},
    project::Project,
    public::PublicName,
    rights::Rights,
    secret::SecretValue,
    units::{duration, option},
};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};
use minicbor::{Decode, Encode};

/// The name of the service is this and the name of the project.
pub const SERVICE_PREFIX: &str = "deploy-";
const WEBHOOKS: &str = "/.disco/deploy/";
/// The task's variable with its [`Briefing`], in hexadecimal.
pub const BRIEFING_VARIABLE: &str = "DEPLOY_BRIEFING";
pub const LOGIN_VARIABLE: &str = "DEPLOY_LOGIN";
pub const WEBHOOK_VARIABLE: &str = "DEPLOY_WEBHOOK";
/// `disco apply` gets the task's variables that begin with this, without it.
pub const APPLY_PREFIX: &str = "APPLY_";
/// How much of the log of a failed commit the state keeps.
pub const LOG_BYTES_KEPT: usize = 4096;

pub fn service_of(project: &Project) -> String {
    format!("{SERVICE_PREFIX}{}", project.name())
}

/// Whether this is the whole id of a commit, with SHA-1 or SHA-256.
pub fn is_commit(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl PublicName {
    /// The ingress serves it on every host. The task checks the secret that follows in the path.
    pub fn webhook(project: &Project) -> PublicName {
        PublicName { host: String::new(), path: format!("{WEBHOOKS}{}", project.name()) }
    }

    pub fn is_webhook(&self) -> bool {
        self.host.is_empty() && is_webhook_path(&self.path)
    }
}

pub fn is_webhook_path(path: &str) -> bool {
    path.starts_with(WEBHOOKS)
}

/// The options of `cluster.deploy`. Its secrets are variables of the service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Source {
    #[n(0)]
    pub project: Project,
    #[n(1)]
    pub git: String,
    /// Empty: the repository's own.
    #[n(2)]
    pub branch: String,
    #[n(3)]
    pub folder: String,
    /// One `TYPE KEY` in each line.
    #[n(4)]
    pub host_keys: String,
    /// PEM. Empty: the usual authorities.
    #[n(5)]
    pub ca: String,
    #[n(6)]
    pub every_ms: u64,
    #[n(7)]
    pub rights: Rights,
}

impl Source {
    pub(super) fn options(&self) -> [(String, Vec<String>); 7] {
        let Source { project: _, git, branch, folder, host_keys, ca, every_ms, rights } = self;
        let (every, allow) = (&duration(*every_ms), &rights.to_string());
        [("git", git), ("branch", branch), ("folder", folder), ("host_key", host_keys), ("ca", ca), ("every", every), ("allow", allow)]
            .map(|(name, text)| option(name, text.lines().map(String::from)))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DeployRecord {
    /// The newest commit of the branch.
    #[n(0)]
    pub head: Option<String>,
    /// Why the last poll has failed.
    #[n(1)]
    pub git_error: Option<String>,
    /// Nothing begins before the next poll, which is due at once.
    #[n(2)]
    pub awaits_poll: bool,
    #[n(3)]
    pub pin: Option<Pin>,
    /// It stays if it is cut short, until the next one begins.
    #[n(4)]
    pub building: Option<Attempt>,
    /// The commit that needs no further attempt.
    #[n(5)]
    pub settled: Option<String>,
    #[n(6)]
    pub deployed: Option<String>,
    #[n(7)]
    pub failed: Option<(String, Fault)>,
    /// The version to which the project returns if the attempt fails.
    #[n(8)]
    pub fallback: Option<u32>,
    #[n(9)]
    pub pass: Option<Pass>,
}

impl DeployRecord {
    pub fn wanted(&self) -> Option<&String> {
        match &self.pin {
            Some(Pin::Commit(commit)) => Some(commit),
            Some(Pin::Version(_)) => None,
            None => self.head.as_ref(),
        }
    }

    /// The commit with which an idle task begins.
    pub fn next(&self) -> Option<&String> {
        self.wanted().filter(|wanted| Some(*wanted) != self.settled.as_ref() && !self.awaits_poll && self.git_error.is_none())
    }

    /// Ends the attempt, and asks for a new one even if the commit is the same.
    pub fn start_over(&mut self) {
        (self.building, self.settled, self.awaits_poll) = (None, None, true);
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Pin {
    #[n(0)]
    Commit(#[n(0)] String),
    /// By a rollback.
    #[n(1)]
    Version(#[n(0)] u32),
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Attempt {
    /// Of the log entry with which it began.
    #[n(0)]
    pub index: u64,
    #[n(1)]
    pub commit: String,
    /// 1 for the first attempt at this commit.
    #[n(2)]
    pub tries: u32,
    /// The id of the first event after its beginning.
    #[n(3)]
    pub first_event: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Fault {
    #[n(0)]
    pub why: String,
    /// The last lines.
    #[n(1)]
    pub log: String,
    /// The commit may not be to blame.
    #[n(2)]
    pub is_cut_short: bool,
}

/// The deploy certificate of one task. Nodes accept it only while that task is wanted.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Pass {
    #[n(0)]
    pub task: TaskNumber,
    #[n(1)]
    pub key: PublicKey,
    #[n(2)]
    pub certificate: Certificate,
}

/// What the task tells the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum DeployReport {
    #[n(0)]
    Head(#[n(0)] String),
    #[n(1)]
    GitError(#[n(0)] String),
    #[n(2)]
    Begin(#[n(0)] String),
    #[n(3)]
    End {
        /// See [`Attempt::index`].
        #[n(0)]
        attempt: u64,
        #[n(1)]
        fault: Option<Fault>,
    },
}

/// What `disco deploy` asks for.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum DeployWish {
    #[n(0)]
    Retry,
    #[n(1)]
    Pin(#[n(0)] String),
    #[n(2)]
    Unpin,
}

/// What the task gets with its order, as a secret.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Briefing {
    #[n(0)]
    pub source: Source,
    #[n(1)]
    pub cluster: (ClusterId, String),
    /// With their addresses.
    #[n(2)]
    pub managers: Vec<(NodeId, String)>,
    #[n(3)]
    pub authorities: Vec<Certificate>,
    #[n(4)]
    pub certificate: Certificate,
    /// PKCS#8 DER.
    #[n(5)]
    pub key: SecretValue,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeployView {
    pub git: String,
    pub branch: String,
    pub record: DeployRecord,
    /// Whether a task runs with the newest options.
    pub is_watched: bool,
}
