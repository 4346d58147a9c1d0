//! One `disco apply` is one version of a project: its modules, the secrets of its Compose files,
//! and the digests of its images. The digests of its files are in the modules
//! (`local_files::LIST`).
//!
//! Storing a version changes no service and no secret. The whole version takes effect with one
//! later log entry, the declaration of its script.

use super::{
    evaluation::SealedEvaluation, permissions::Permissions, rollback::Rollback,
    secret::SecretValue, variables::Composition,
};
use crate::{base::digest::Digest, cluster::admin::PublicKey};
use alloc::{boxed::Box, collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode, bytes::ByteVec};

/// A secret that comes from a Compose file.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StackSecret<Value> {
    #[n(0)]
    pub stack: String,
    #[n(1)]
    pub value: Value,
    /// Where the Compose file's variables are in the value (feature level 10).
    #[n(2)]
    pub composition: Option<Composition>,
    /// Set by the leader if a deployed service has the value as plain text, as releases before
    /// feature level 14 stored it in hooks and health checks. It is the fingerprint of that text.
    #[n(3)]
    pub plain_text: Option<u64>,
}

/// The encrypted secrets of a version, by their names.
pub type SealedSecrets = BTreeMap<String, StackSecret<ByteVec>>;

/// A version as `disco` sends it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VersionDraft {
    pub files: BTreeMap<String, String>,
    pub secrets: BTreeMap<String, StackSecret<SecretValue>>,
    /// The images that the plan has shown, by their names in the cluster.
    pub images: BTreeMap<String, Digest>,
    /// See `ModuleSet::sources`.
    pub sources: Option<SecretValue>,
    /// See `ModuleSet::variables`.
    pub variables: Option<String>,
    pub commit: Option<String>,
    pub commit_author: Option<String>,
    pub commit_subject: Option<String>,
    /// The key of the client's certificate.
    pub sender: Option<PublicKey>,
    /// `base` and `evaluation` are copied from the version's `ApplyPlan`.
    pub base: Option<u64>,
    pub evaluation: Option<Box<SealedEvaluation>>,
}

/// A version as the log has it. See `ModuleSet` for the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ProjectVersion {
    #[n(0)]
    pub files: BTreeMap<String, String>,
    #[n(1)]
    pub secrets: Option<SealedSecrets>,
    #[n(2)]
    pub images: Option<BTreeMap<String, Digest>>,
    #[n(3)]
    pub permissions: Option<Permissions>,
    #[n(4)]
    pub commit: Option<String>,
    /// Feature level 9.
    #[n(5)]
    pub author: Option<String>,
    /// Feature level 9.
    #[n(6)]
    pub subject: Option<String>,
    /// Feature level 9.
    #[n(7)]
    pub sources: Option<ByteVec>,
    /// Feature level 10.
    #[n(8)]
    pub variables: Option<String>,
    /// See `ApplyPlan::base` (feature level 11).
    #[n(9)]
    pub base: Option<u64>,
    /// Feature level 11.
    #[n(10)]
    pub evaluation: Option<Box<SealedEvaluation>>,
}

impl ProjectVersion {
    pub(crate) fn replaces_plain_text(&self) -> bool {
        self.secrets.iter().flat_map(BTreeMap::values).any(|secret| secret.plain_text.is_some())
    }

    pub(crate) fn has_variables(&self) -> bool {
        let mut secrets = self.secrets.iter().flat_map(BTreeMap::values);
        self.variables.is_some() || secrets.any(|secret| secret.composition.is_some())
    }
}

/// What a plan is made for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanSubject {
    Draft(Box<VersionDraft>),
    /// The stored version with this number. `None`: the version that was deployed before the
    /// current version.
    Rollback(Option<u32>),
}

impl From<BTreeMap<String, String>> for PlanSubject {
    fn from(files: BTreeMap<String, String>) -> PlanSubject {
        PlanSubject::Draft(Box::new(VersionDraft { files, ..VersionDraft::default() }))
    }
}

/// What the cluster has of the folder that has applied a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionFiles {
    pub number: u32,
    pub modules: BTreeMap<String, String>,
    /// `ModuleSet::sources`, decrypted.
    pub sources: Option<SecretValue>,
    /// The names of the version's images in the cluster.
    pub images: Vec<String>,
}

/// A line of `disco history`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionView {
    pub number: u32,
    pub applied_ms: u64,
    pub status: VersionStatus,
    /// The last apply or rollback has chosen this version.
    pub is_current: bool,
    /// The version that was deployed when this version was applied. For the current version: the
    /// version to which a rollback leads. The next three fields name what differs from that
    /// version.
    pub previous: Option<u32>,
    /// The modules, and the files and folders that containers mount.
    pub files: Vec<String>,
    pub images: Vec<String>,
    pub secrets: Vec<String>,
    pub commit: Option<String>,
    pub author: Option<String>,
    pub subject: Option<String>,
    /// Why the version's script or one of its services has failed.
    pub failure: Option<String>,
    /// See `Declaration::plan`.
    pub plan: Option<String>,
    /// The tasks whose logs may say why the version has failed, or is failing.
    pub failed_tasks: Vec<String>,
    pub rollbacks: Vec<Rollback>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionStatus {
    Deployed,
    /// The leader has yet to run the version's script.
    Waiting,
    /// The version's script or one of its services has failed, or another version was applied
    /// before the script ran.
    Failed,
    Earlier,
}

impl VersionStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            VersionStatus::Deployed => "in_force",
            VersionStatus::Waiting => "waiting",
            VersionStatus::Failed => "failed",
            VersionStatus::Earlier => "earlier",
        }
    }
}
