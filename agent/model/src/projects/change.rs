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
use crate::{
    services::service::ServiceSpec,
    topic::{CommandTopic, Properties},
};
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
    /// The part of `Command::properties` for a change to `project`. No change has a feature level
    /// below 6, which introduced projects.
    pub(crate) fn properties(&self, project: ProjectName) -> Properties {
        use self::ProjectChange::*;
        use super::deploy::DeployReport::{Branches, DatedBranches};
        use CommandTopic::{Keys, Modules, Service};
        let (new, admin, leader) = (Properties::new, Properties::admin, Properties::leader);
        match self {
            // Administrators and the project's script (cluster.js) may write to its key-value
            // store.
            KvSet { .. } => new(Keys(project), 6).adding(),
            KvDelete(_) => new(Keys(project), 6),

            // Administrators, and clients with a certificate for deploying this project, may
            // deploy. They may upload modules, and roll back to an earlier version (`ReturnTo`, or
            // `PlannedReturn` after a dry run). They may also retry ports that were in use and
            // failed certificate orders, and report the result of a deploy from git.
            ModulesPut(_) => new(Modules(project), 6).adding(),
            ModulesRollback => new(Modules(project), 6),
            ReturnTo(_) => new(Modules(project), 8),
            PlannedReturn { .. } => new(Modules(project), 11),
            PortsRetry => new(Modules(project), 9),
            CertificatesRetry => new(Modules(project), 14),
            DeployReport(DatedBranches(..)) => new(Modules(project), 10),
            DeployReport(Branches(_)) => new(Modules(project), 9),
            DeployReport(_) => new(Modules(project), 8),

            // Only the project's script may change a service's declaration, or reject its update.
            ServiceSet { spec, .. } => new(Service(project), spec.feature_level().max(6)).adding(),
            ServiceReject(_) => new(Service(project), 11),

            // Only administrators may request these operations on services, secrets and the
            // project.
            Remove => admin(6),
            SecretRemove(_) => admin(7),
            Links { .. } => admin(7).adding(),
            ServicesStop(_) | ServicesStart(_) | ServicesRemove(_) => admin(8),
            ServicesRecreate(_) | SecretsRollback(_) => admin(9),
            ServicesAccept(_) | StopTimeout { .. } => admin(10),
            ImagesPulled(_) => admin(10).adding(),
            // A request to deploy a certain git commit. Only administrators may make it. Otherwise
            // a script could choose an unreviewed commit, such as one from a pull request.
            DeployWish(_) => admin(8),

            // Only the leader issues the certificate with which a task deploys from git
            // (`DeployPass`), and updates the preview deployments of branches.
            DeployPass(_) => leader(8),
            PreviewsDue => leader(9),

            // Only the leader runs the script, so only the leader records the results. `ScriptLed`
            // says that the script's `leader()` hook has completed.
            Declare { declaration, .. } => {
                new(CommandTopic::Declaration(project), declaration.feature_level().max(6)).adding()
            }
            ScriptError(_) | ScriptLed(_) => leader(6),
            SecretsGenerated(_) => leader(9).adding(),
            Hooks(_) => leader(11),

            // The leader builds these from a client's request, for example by encrypting its
            // secrets. `LimitedReturn` is a rollback within a deploy certificate's permissions.
            SecretSet { .. } => leader(7).adding(),
            SecretsSet(_) => leader(9).adding(),
            SecretsSetWithoutMigrations(_) => leader(14).adding(),
            LimitedReturn { .. } => leader(8),
            // Releases up to level 13 have applied each detached run as 10, so a replay must too.
            Run(run) if run.is_detached.is_some() && run.spec.feature_level() <= 13 => {
                leader(10).adding()
            }
            Run(run) => leader(run.spec.feature_level().max(9)).adding(),
            Apply(version) if version.replaces_plain_text() => leader(14).adding(),
            Apply(version) if version.base.is_some() => leader(11).adding(),
            Apply(version) if version.evaluation.is_some() => leader(11).adding(),
            Apply(version) if version.has_variables() => leader(10).adding(),
            Apply(version) if version.author.is_some() => leader(9).adding(),
            Apply(version) if version.subject.is_some() => leader(9).adding(),
            Apply(version) if version.sources.is_some() => leader(9).adding(),
            Apply(_) => leader(8).adding(),
        }
    }
}
