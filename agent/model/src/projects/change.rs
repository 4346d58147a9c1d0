//! The changes within one project that the replicated log can carry, in `Command::Project`.
//!
//! A project has a script, cluster.js, which the leader runs to get the project's services. The
//! script's source files are called *modules*. Each upload of them is a new version of the project.

use super::{
    deploy::{DeployCertificate, DeployReport, DeployRequest},
    hook::HookRecord,
    permissions::Permissions,
    project::ProjectName,
    script::Declaration,
    version::ProjectVersion,
};
use crate::{services::service::ServiceSpec, topic::CommandTopic};
use alloc::{boxed::Box, collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode, bytes::ByteVec};

/// A change within one project. Services have their full names here.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ProjectChange {
    #[n(0)]
    KvSet {
        #[n(0)]
        key: String,
        #[cbor(n(1), with = "minicbor::bytes")]
        value: Vec<u8>,
    },
    #[n(1)]
    KvDelete(#[n(0)] String),
    #[n(2)]
    ModulesPut(#[n(0)] BTreeMap<String, String>),
    #[n(3)]
    ModulesRollback,
    #[n(4)]
    Declare {
        #[n(0)]
        version: u64,
        #[n(1)]
        declaration: Box<Declaration>,
    },
    #[n(5)]
    ScriptError(#[n(0)] String),
    #[n(6)]
    ScriptLed(#[n(0)] u64),
    #[n(7)]
    ServiceSet {
        #[n(0)]
        name: String,
        #[n(1)]
        spec: Box<ServiceSpec>,
    },
    /// Removes the project, with its services, keys and modules.
    #[n(8)]
    Remove,
    /// The value is encrypted. The leader makes this change from `WriteOp::SecretSet`.
    #[n(9)]
    SecretSet {
        #[n(0)]
        name: String,
        #[cbor(n(1), with = "minicbor::bytes")]
        sealed: Vec<u8>,
    },
    #[n(10)]
    SecretRemove(#[n(0)] String),
    /// A user changes the links of a service. `links` maps each link's name to its new target.
    /// `None` removes the link.
    #[n(11)]
    Links {
        #[n(0)]
        service: String,
        #[n(1)]
        links: BTreeMap<String, Option<LinkTarget>>,
    },
    /// Stores a version, and makes the leader run that version's script. The leader makes this
    /// change from `WriteOp::Apply`.
    #[n(12)]
    Apply(#[n(0)] Box<ProjectVersion>),
    /// Makes the leader run the script of the stored version with this number.
    #[n(13)]
    ReturnTo(#[n(0)] u32),
    /// A rollback by a deploy certificate with these permissions. The leader makes this change from
    /// `ReturnTo` or `ModulesRollback`.
    #[n(14)]
    LimitedReturn {
        #[n(0)]
        number: Option<u32>,
        #[n(1)]
        permissions: Permissions,
    },
    /// Like `ReturnTo`, but refused if the project has changed since the plan with this
    /// `ApplyPlan::base` was made. The leader fills in the permissions of a deploy certificate.
    #[n(15)]
    PlannedReturn {
        #[n(0)]
        number: u32,
        #[n(1)]
        base: u64,
        #[n(2)]
        permissions: Option<Permissions>,
    },
    /// A hook rolls this service back, so its update counts as failed.
    #[n(16)]
    ServiceReject(#[n(0)] String),
    /// New records by the names of their hooks. `None` removes a hook's record.
    #[n(17)]
    Hooks(#[n(0)] BTreeMap<String, Option<HookRecord>>),
    /// `ServicesStop`, `ServicesStart` and `ServicesRemove` respect the dependencies (`after`)
    /// among the named services.
    #[n(260)]
    ServicesStop(#[n(0)] Vec<String>),
    #[n(261)]
    ServicesStart(#[n(0)] Vec<String>),
    #[n(262)]
    ServicesRemove(#[n(0)] Vec<String>),
    #[n(20)]
    DeployReport(#[n(0)] DeployReport),
    #[n(21)]
    DeployWish(#[n(0)] DeployRequest),
    #[n(22)]
    DeployPass(#[n(0)] DeployCertificate),
    /// The nodes retry the project's ports that they have found in use.
    #[n(23)]
    PortsRetry,
    /// Like `SecretSet`, for several secrets at one moment. The leader makes this change from
    /// `WriteOp::SecretsSet`.
    #[n(24)]
    SecretsSet(#[n(0)] BTreeMap<String, ByteVec>),
    /// Like `SecretsSet`, but the new values do not wait for `update.before`.
    #[n(693)]
    SecretsSetWithoutMigrations(#[n(0)] BTreeMap<String, ByteVec>),
    /// These secrets get their previous values.
    #[n(25)]
    SecretsRollback(#[n(0)] Vec<String>),
    /// The leader makes this change from `WriteOp::Run`.
    #[n(26)]
    Run(#[n(0)] Box<RunRequest>),
    /// These services get new containers.
    #[n(27)]
    ServicesRecreate(#[n(0)] Vec<String>),
    /// Encrypted values that the leader has generated. Only a secret that has no value yet takes
    /// such a value.
    #[n(30)]
    SecretsGenerated(#[n(0)] BTreeMap<String, ByteVec>),
    /// Brings the previews of all projects in line with their options and the time.
    #[n(31)]
    PreviewsDue,
    /// `disco service accept`: the tasks of these services no longer have to listen on the ports on
    /// which earlier tasks listened.
    #[n(40)]
    ServicesAccept(#[n(0)] Vec<String>),
    /// `disco pull` has found these digests for these tags.
    #[n(690)]
    ImagesPulled(#[n(0)] BTreeMap<String, crate::base::digest::Digest>),
    /// Sets `TaskRecord::stop_timeout_ms` for the running tasks of these services.
    #[n(691)]
    StopTimeout {
        #[n(0)]
        services: Vec<String>,
        #[n(1)]
        ms: u64,
    },
    /// The project's public names stop waiting after their failed certificate orders, as far as the
    /// authority's limits allow.
    #[n(692)]
    CertificatesRetry,
}

/// `disco run` with a declaration of its own.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RunRequest {
    #[n(0)]
    pub service: String,
    #[n(1)]
    pub spec: ServiceSpec,
    /// The run's secrets, encrypted. They have names that no other secret has, and are deleted with
    /// the run.
    #[n(2)]
    pub secrets: BTreeMap<String, ByteVec>,
    /// The task opens the public ports of the service.
    #[n(3)]
    pub has_ports: bool,
    /// `Some(true)`: the task runs its command without a client (feature level 10).
    #[n(4)]
    pub is_detached: Option<bool>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LinkTarget {
    #[n(0)]
    pub service: String,
    /// The value of the variable `NAME_PORT`. `None`: the service's first port.
    #[n(1)]
    pub port: Option<u16>,
}

impl ProjectChange {
    /// Returns the category of this change to `project`, which decides who may request it.
    pub(crate) fn topic(&self, project: ProjectName) -> CommandTopic {
        use self::ProjectChange::*;
        match self {
            // Administrators and the project's script (cluster.js) may write to its key-value
            // store.
            KvSet { .. } | KvDelete(_) => CommandTopic::Keys(project),

            // Administrators, and clients with a certificate for deploying this project, may
            // deploy. They may upload modules, and roll back to an earlier version (`ReturnTo`, or
            // `PlannedReturn` after a dry run). They may also retry ports that were in use and
            // failed certificate orders, and report the result of a deploy from git.
            ModulesPut(_)
            | ModulesRollback
            | ReturnTo(_)
            | PlannedReturn { .. }
            | PortsRetry
            | CertificatesRetry
            | DeployReport(_) => CommandTopic::Modules(project),

            // Only the project's script may change a service's declaration, or reject its update.
            ServiceSet { .. } | ServiceReject(_) => CommandTopic::Service(project),

            // Only administrators may request these operations on services, secrets and the
            // project.
            ServicesAccept(_)
            | ImagesPulled(_)
            | StopTimeout { .. }
            | ServicesStop(_)
            | ServicesStart(_)
            | ServicesRemove(_)
            | ServicesRecreate(_)
            | Remove
            | SecretRemove(_)
            | SecretsRollback(_)
            | Links { .. } => CommandTopic::Cluster,
            // A request to deploy a certain git commit. Only administrators may make it. Otherwise
            // a script could choose an unreviewed commit, such as one from a pull request.
            DeployWish(_) => CommandTopic::Cluster,

            // The leader records what the project's script has declared.
            Declare { .. } => CommandTopic::Declaration(project),
            // Only the leader issues the certificate with which a task deploys from git
            // (`DeployPass`), and updates the preview deployments of branches.
            DeployPass(_) | PreviewsDue => CommandTopic::Leader,

            // Only the leader runs the script, so only the leader records the results. `ScriptLed`
            // says that the script's `leader()` hook has completed.
            ScriptError(_) | ScriptLed(_) | Hooks(_) | SecretsGenerated(_) => CommandTopic::Leader,

            // The leader builds these from a client's request, for example by encrypting its
            // secrets. `LimitedReturn` is a rollback within a deploy certificate's permissions.
            SecretSet { .. }
            | SecretsSet(_)
            | SecretsSetWithoutMigrations(_)
            | Apply(_)
            | LimitedReturn { .. }
            | Run(_) => CommandTopic::Leader,
        }
    }

    /// Returns the lowest feature level that can express this change. A node must support that
    /// level to apply it.
    ///
    /// The `match` is a table of the version in which each variant was added. If a change uses an
    /// optional field that was added later, that field's version counts. Nothing is older than
    /// version 6, which introduced projects.
    pub(crate) fn feature_level(&self) -> u32 {
        use self::ProjectChange::*;
        match self {
            // These depend on the options that the services use.
            Declare { declaration, .. } => declaration.feature_level().max(6),
            ServiceSet { spec, .. } => spec.feature_level().max(6),
            // The key-value store, the modules, the project's removal, and the script's outcome: an
            // error, or the completion of its `leader()` hook (`ScriptLed`).
            KvSet { .. }
            | KvDelete(_)
            | ModulesPut(_)
            | ModulesRollback
            | ScriptError(_)
            | ScriptLed(_)
            | Remove => 6,
            ServicesStop(_) | ServicesStart(_) | ServicesRemove(_) => 8,
            // Deploys from git came in 8, with their reports, requests for a commit (`DeployWish`)
            // and certificates (`DeployPass`). Previews of branches came in 9, and their dates in
            // 10.
            DeployReport(super::deploy::DeployReport::DatedBranches(..)) => 10,
            DeployReport(super::deploy::DeployReport::Branches(_)) | PreviewsDue => 9,
            DeployReport(_) | DeployWish(_) | DeployPass(_) => 8,
            SecretSet { .. } | SecretRemove(_) | Links { .. } => 7,
            // A rollback that follows a dry run.
            PlannedReturn { .. } => 11,
            // The script's callbacks can reject an update, and the leader keeps records of them.
            ServiceReject(_) | Hooks(_) => 11,
            // Storing a version of the project (`Apply`) came in 8. So did a rollback (`ReturnTo`),
            // also one with restricted permissions (`LimitedReturn`). `Apply` got more fields
            // later.
            Apply(version) if version.replaces_plain_text() => 14,
            Apply(version) if version.base.is_some() || version.evaluation.is_some() => 11,
            Apply(version) if version.has_variables() => 10,
            Apply(version) if version.author.is_some() || version.subject.is_some() => 9,
            Apply(version) if version.sources.is_some() => 9,
            Apply(_) | ReturnTo(_) | LimitedReturn { .. } => 8,
            ServicesAccept(_) | ImagesPulled(_) | StopTimeout { .. } => 10,
            Run(run) if run.is_detached.is_some() => 10,
            Run(run) => run.spec.feature_level().max(9),
            SecretsGenerated(_) => 9,
            CertificatesRetry | SecretsSetWithoutMigrations(_) => 14,
            PortsRetry | SecretsSet(_) | SecretsRollback(_) | ServicesRecreate(_) => 9,
        }
    }

    /// Returns whether this change can add data from users or scripts to the replicated state. The
    /// leader checks that there is space left before it proposes such a change.
    pub(crate) fn adds(&self) -> bool {
        use self::ProjectChange::*;
        match self {
            // These store keys, source files, services, secrets and similar content.
            KvSet { .. }
            | ModulesPut(_)
            | Declare { .. }
            | ServiceSet { .. }
            | SecretSet { .. }
            | SecretsSet(_)
            | SecretsSetWithoutMigrations(_)
            | SecretsGenerated(_)
            | Links { .. }
            | Apply(_)
            | Run(_)
            | ImagesPulled(_) => true,

            // Operations on services that exist already.
            ServicesStop(_)
            | ServicesStart(_)
            | ServicesRemove(_)
            | ServicesRecreate(_)
            | ServicesAccept(_)
            | ServiceReject(_)
            | StopTimeout { .. }
            | PortsRetry
            | CertificatesRetry => false,
            // Deploys from git: reports, requests for a commit, certificates, and due previews.
            DeployReport(_) | DeployWish(_) | DeployPass(_) | PreviewsDue => false,
            // The script's runs: its error, the completion of its `leader()` hook, and its
            // callbacks.
            ScriptError(_) | ScriptLed(_) | Hooks(_) => false,
            // Deletions.
            KvDelete(_) | SecretRemove(_) | Remove => false,
            // Rollbacks (also called returns) to something that is stored already.
            ModulesRollback
            | SecretsRollback(_)
            | ReturnTo(_)
            | PlannedReturn { .. }
            | LimitedReturn { .. } => false,
        }
    }
}
