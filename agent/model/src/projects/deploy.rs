//! `cluster.deploy`: keeps a project at the newest commit of a git repository.
//!
//! `cluster.deploy` declares a service of the first project. The task of that service polls the git
//! server, runs `disco apply`, and reports the results of both. The state decides which commit is
//! next.

use super::{permissions::Permissions, project::ProjectName, secret::SecretValue};
use crate::{
    base::ids::{ClusterId, NodeId},
    cluster::authority::CaCertificate,
    network::public::PublicName,
};
use alloc::{collections::BTreeMap, format, string::String, vec::Vec};
use minicbor::{Decode, Encode};

pub use crate::services::deploy_record::{
    BranchRecord, DeployAttempt, DeployCertificate, DeployFailure, DeployRecord, DeploySource,
    PinnedCommit, PreviewOptions, PreviewSite,
};

/// The prefix of the service's name. The project's name follows.
pub const SERVICE_PREFIX: &str = "deploy-";
pub const WEBHOOKS: &str = "/.disco/deploy/";
/// The task's variable with its [`DeployOrder`], in hexadecimal.
pub const BRIEFING_VARIABLE: &str = "DEPLOY_BRIEFING";
pub const LOGIN_VARIABLE: &str = "DEPLOY_LOGIN";
pub const WEBHOOK_VARIABLE: &str = "DEPLOY_WEBHOOK";
/// `disco apply` gets the task's variables that have this prefix, with the prefix removed.
pub const APPLY_PREFIX: &str = "APPLY_";
/// In previews, the variables with this prefix replace the variables with [`APPLY_PREFIX`].
pub const PREVIEW_PREFIX: &str = "PREVIEW_";
/// SIGWINCH, which tells the waiting task to poll. The tasks of earlier releases ignore it.
pub const POLL_SIGNAL: u8 = 28;
/// How much of the end of a failed commit's log is shown to the user.
pub const LOG_BYTES_KEPT: usize = 4096;

pub fn service_of(project: &ProjectName) -> String {
    format!("{SERVICE_PREFIX}{}", project.name())
}

/// Whether this is the whole id of a commit, with SHA-1 or SHA-256.
pub fn is_commit(text: &str) -> bool {
    matches!(text.len(), 40 | 64)
        && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl PublicName {
    /// Returns the public name of a project's webhook. The ingress serves it on every host. The
    /// task checks the secret that follows in the path.
    pub fn webhook(project: &ProjectName) -> PublicName {
        PublicName { host: String::new(), path: format!("{WEBHOOKS}{}", project.name()) }
    }

    pub fn is_webhook(&self) -> bool {
        self.host.is_empty() && is_webhook_path(&self.path)
    }
}

pub fn is_webhook_path(path: &str) -> bool {
    path.starts_with(WEBHOOKS)
}

impl DeploySource {
    pub fn project(&self) -> ProjectName {
        ProjectName::from_full_name(&format!("{}/", self.project))
    }

    pub fn permissions(&self) -> Permissions {
        Permissions::parse(&self.allow).unwrap_or_default()
    }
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
        /// See [`DeployAttempt::index`].
        #[n(0)]
        attempt: u64,
        #[n(1)]
        fault: Option<DeployFailure>,
    },
    /// All branches that match `previews.branches`, with their commits (feature level 9).
    #[n(4)]
    Branches(#[n(0)] BTreeMap<String, String>),
    /// Like `Branches`, with [`BranchRecord::committed_ms`] of some of the branches (feature level
    /// 10).
    #[n(5)]
    DatedBranches(#[n(0)] BTreeMap<String, String>, #[n(1)] BTreeMap<String, u64>),
}

/// What `disco deploy` asks for.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum DeployRequest {
    #[n(0)]
    Retry,
    #[n(1)]
    Pin(#[n(0)] String),
    #[n(2)]
    Unpin,
}

/// What the task gets with its order, as a secret.
#[derive(Clone, Debug, Encode, Decode)]
pub struct DeployOrder {
    #[n(0)]
    pub source: DeploySource,
    #[n(1)]
    pub cluster: (ClusterId, String),
    /// The managers, each with its address.
    #[n(2)]
    pub managers: Vec<(NodeId, String)>,
    #[n(3)]
    pub authorities: Vec<CaCertificate>,
    #[n(4)]
    pub certificate: CaCertificate,
    /// The certificate's private key, as PKCS#8 DER.
    #[n(5)]
    pub key: SecretValue,
    /// Whether all nodes send [`POLL_SIGNAL`] when there is work. If not, the task must ask the
    /// cluster for requests at regular intervals.
    #[n(6)]
    #[cbor(default)]
    pub is_signalled: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeployView {
    pub git: String,
    pub branch: String,
    pub record: DeployRecord,
    /// Whether a task runs with the newest options.
    pub is_watched: bool,
    pub tag: Option<String>,
    /// If the project is a preview: the project whose option `previews` has created it.
    pub preview_of: Option<String>,
    /// The project of each branch that has a preview.
    pub previews: BTreeMap<String, String>,
}

/// What the status says about a project that is a preview.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreviewView {
    pub parent: ProjectName,
    pub branch: String,
    /// `deploying`, `failed`, `running`, `asleep` or `parked`.
    pub state: &'static str,
}
