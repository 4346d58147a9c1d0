//! A sample of every command, with every field filled. No struct literal here ends in `..` and no
//! match has a catch-all. So when a command, a field or an enum variant is added, this file does
//! not compile until a sample covers it.

use super::{certificates, specs};

use certificates::certificate_changes;
use disco_model::{
    base::{
        digest::Digest,
        ids::{ClusterId, NodeId, OperationId, RequestId},
    },
    cluster::{
        admin::{AdminScope, CertificateRequester, PublicKey},
        authority::{CertificateStatus, RotationStage},
        condition::DiskCleanupStep,
        fleet::{DeviceVolumes, FleetChange},
        node::{MachineBoot, NodeState, Role},
        settings::{BelowMin, SettingsChange},
        token::{JoinCredential, TokenKey},
    },
    command::{Command, JoiningNode, ProjectChange, Proposal},
    machines::{
        instance::{EndReason, InstanceDesired, InstanceState},
        load::{LoadChange, NodeRange, NodeRangeChange, ReplicaRange},
    },
    network::{
        certificate::{CertificateAuthority, CertificateChange},
        dns::DnsProvider,
        ingress::{VisitorLimit, VisitorProblem},
    },
    projects::{
        builds::{BuildOptions, BuildOrder},
        change::LinkTarget,
        deploy,
        evaluation::SealedEvaluation,
        permissions::Permissions,
        project::ProjectName,
        script::Declaration,
        version::{ProjectVersion, StackSecret},
    },
    services::{
        container_options::SwapLimit,
        health::{HealthCheck, HttpCheck, WaitCondition},
        service::{Replicas, RestartPolicy, ServiceSpec},
        service_record::{LateStep, Rollout},
        task::{
            ProcessExit, TaskNumber, TaskReport, TaskState, WithheldFiles,
            turn::{
                NewTask, StalledDownload, TurnChange, TurnPart, TurnReport, TurnStage, WayBack,
            },
        },
    },
    volumes::local_part::RestartLimit,
    volumes::mirror::{MirrorChange, MirrorSupport},
    volumes::{
        backup_options::{BackupOptions, Bucket, VolumeBackupOptions},
        copies::{BackupDetails, BackupRecord, MoveStep},
        disk::DiskChange,
        first_start::import::{FirstImport, ImportStage},
        volume::VolumeChange,
    },
};
use specs::{container, full_spec, health, spec, spec_of_level_7};
use std::collections::BTreeMap;

/// Defines `name()` and `samples()`. Each command has one sample per feature level, oldest feature
/// level first. The last sample fills every field.
macro_rules! samples {
    ($($name:ident: [$($sample:expr),+ $(,)?],)+) => {
        pub fn name(command: &Command) -> &'static str {
            match command { $(Command::$name { .. } => stringify!($name),)+ }
        }
        pub fn samples() -> Vec<(&'static str, Vec<Command>)> {
            vec![$((stringify!($name), distinct(vec![$($sample),+]))),+]
        }
    };
}

/// Removes each sample that equals the previous one. Such duplicates occur when no field is newer
/// than the last release, because `full_spec` and `spec` then return the same spec.
fn distinct(mut samples: Vec<Command>) -> Vec<Command> {
    samples.dedup();
    samples
}

samples! {
    Scale: [Command::Scale(3)],
    ScaleToReplace: [Command::ScaleToReplace { nodes: 2, node: NodeId(1) }],
    Load: [Command::Load(LoadChange::Retire(NodeId(1)))],
    Configure: [Command::Configure(settings(None)), Command::Configure(settings(Some(texts("type")))), Command::Configure(notifying()),
        Command::Configure(with_range()), Command::Configure(with_heartbeat()), Command::Configure(with_email())],
    KvSet: [Command::KvSet { key: "colour".into(), value: vec![1, 2] }],
    KvDelete: [Command::KvDelete("colour".into())],
    TokenCreate: [token(Role::Manager), labelled_token(), token_for_port_443()],
    TokenRevoke: [Command::TokenRevoke("t1".into())],
    NodeRemove: [Command::NodeRemove(NodeId(2))],
    InstanceSet: [instance_set(InstanceDesired::Stopped)],
    Batch: [Command::Batch(vec![Command::ServiceRestart("web".into()), Command::StateCheck])],
    Destroy: [Command::Destroy],
    Join: [join(JoinCredential::Token("t1".into()))],
    NodeUpdate: [Command::NodeUpdate { node: NodeId(2), address: "10.0.0.2:5080".into(), cpus: 2, memory: 1 << 30, feature_level: 5 }],
    NodeState: [node_state(NodeState::Ready)],
    MemberAssign: [Command::MemberAssign(NodeId(2))],
    MemberClear: [Command::MemberClear(NodeId(2))],
    Launch: [
        Command::Launch { ordinal: 2, parameters: BTreeMap::new() },
        Command::Launch { ordinal: 2, parameters: texts("type") },
    ],
    InstanceSeen: [instance_seen(InstanceState::Running)],
    Leading: [Command::Leading(NodeId(1))],
    ModulesPut: [Command::ModulesPut(texts("cluster.js"))],
    ModulesRollback: [Command::ModulesRollback],
    Declare: [declare(spec(Replicas::Count(2), RestartPolicy::Always), settings(Some(texts("type")))), declare_all(spec_of_level_7(), notifying()), declare_all(full_spec(), with_range()), declare_all(super::specs::spec_of_level_9(), with_range()), declare_all(super::specs::spec_of_level_10(), with_heartbeat()),
        with_evaluation(declare_all(specs::spec_of_level_11(), with_heartbeat())), with_evaluation(declare_all(specs::spec_of_level_12(), with_heartbeat())),
        with_evaluation(declare_all(specs::spec_of_level_13(), with_heartbeat())), with_evaluation(declare_all(specs::spec_of_level_14(), with_email())),
        with_evaluation(declare_all(specs::spec_of_level_15(), with_email()))],
    ScriptError: [Command::ScriptError("cluster.js:3: no such thing".into())],
    ScriptLed: [Command::ScriptLed(4)],
    ServiceSet: [service_set(spec(Replicas::Count(2), RestartPolicy::Always)), service_set(spec_of_level_7()), service_set(full_spec()), service_set(super::specs::spec_of_level_9()), service_set(super::specs::spec_of_level_10()), service_set(specs::spec_of_level_11()), service_set(specs::spec_of_level_12()), service_set(specs::spec_of_level_13()), service_set(specs::spec_of_level_14()), service_set(specs::spec_of_level_15())],
    ServiceScale: [Command::ServiceScale { name: "web".into(), replicas: 3 }],
    ServiceRestart: [Command::ServiceRestart("web".into())],
    ServiceRollback: [Command::ServiceRollback("web".into())],
    ServiceRemove: [Command::ServiceRemove("web".into())],
    NodeDrain: [Command::NodeDrain { node: NodeId(2), drain: true }],
    TaskPlace: [Command::TaskPlace { service: "web".into(), version: 1, node: NodeId(2) }],
    TaskStop: [Command::TaskStop(TaskNumber(1))],
    TaskForget: [Command::TaskForget(TaskNumber(1))],
    TaskSeen: [task_seen(TaskState::Running, ProcessExit::Code(1), None), task_seen(TaskState::Starting, ProcessExit::Code(1), Some(40)), holding_files(None), in_first_start(), task_seen_of_level_14(), task_seen_of_level_15()],
    RolloutEnded: [rolled(Rollout::Done)],
    NodePrefer: [Command::NodePrefer { node: NodeId(2), role: Role::Worker }],
    NodeSet: [Command::NodeSet { node: NodeId(2), name: Some("shop2".into()), labels: texts("site") }],
    MinNodes: [Command::MinNodes { below: true, live: 1 }],
    CaIntroduce: [Command::CaIntroduce(vec![8; 4])],
    CaAdvance: [ca_advance(RotationStage::Introduced)],
    NodeCertificateStatus: [Command::NodeCertificateStatus {
        node: NodeId(2),
        certificate_status: CertificateStatus { newest_trusted_ca: 1, newest_signing_ca: 2, server_ca: 3 },
    }],
    Fleet: [Command::Fleet(fleet_key())],
    DeviceReturn: [Command::DeviceReturn { node: NodeId(1), volumes: DeviceVolumes { used: [("buffer@*".into(), 1)].into(), unused: [("old".into(), 2)].into() } }],
    DeviceTurn: [device_turn(TurnChange::Begin(vec![NewTask { service: "web".into(), version: 2, part: TurnPart { replaces: Some(TaskNumber(1)), stops_first: true, takes_files: true, way_back: WayBack::IfItFails, watch_ms: 30_000, was_down: true, is_restart: true } }]))],
    DeviceInherit: [Command::DeviceInherit { from: "shop12".into(), to: NodeId(1) }],
    DevicePort: [Command::DevicePort { node: NodeId(1), is_used: true }],
    FeatureLevelRaise: [Command::FeatureLevelRaise(6)],
    StateCheck: [Command::StateCheck],
    DnsName: [Command::DnsName { name: "example.org".into(), is_set: true }],
    Certificate: [Command::Certificate(CertificateChange::Forget("example.org".into()))],
    Volume: [Command::Volume(VolumeChange::Remove { name: "data".into(), used: true })],
    ImageSet: [Command::ImageSet { name: "app:latest".into(), digest: Digest::new([6; 32]), bytes: 1 << 20, architectures: None }, Command::ImageSet { name: "app:latest".into(), digest: Digest::new([6; 32]), bytes: 1, architectures: Some(["x86_64".into()].into()) }],
    NodeRoom: [Command::NodeRoom { node: NodeId(1), step: DiskCleanupStep::Freed(1 << 20) }],
    NodeMemoryKills: [Command::NodeMemoryKills { node: NodeId(1), kills: vec![disco_model::cluster::memory::MemoryKill { at_ms: 1_000, task: TaskNumber(1), service: "web".into(), cause: disco_model::cluster::memory::KillCause::Limit, workers: 2, used: 1 << 20 }] }],
    ServiceStopFirst: [Command::ServiceStopFirst { service: "web".into(), version: 1 }],
    ServiceRestartOn: [Command::ServiceRestartOn { name: "web".into(), node: NodeId(1) }],
    ServiceLateUpdate: [late_step(LateStep::Resume)],
    NodePortInUse: [Command::NodePortInUse { node: NodeId(1), found: disco_model::network::link::PortInUse { port: disco_model::network::link::PublishedPort { public: 8080, target: "web".into(), port: 80, udp: false, at: Some("127.0.0.1".into()) }, only_ipv6: false, holder: "sshd".into() } }],
    NodeOffer: [Command::NodeOffer { node: NodeId(1), offer: offer(None).into() }, Command::NodeOffer { node: NodeId(1), offer: offer(Some(MirrorSupport::Ready)).into() }],
    NodeShutdown: [Command::NodeShutdown { node: NodeId(1), boot: Some(7) }],
    NodeBoot: [Command::NodeBoot { node: NodeId(1), boot: MachineBoot { id: 7, follows_shutdown: Some(true) } }],
    DeviceRelease: [Command::DeviceRelease { programs: [("aarch64".into(), "ab".repeat(32))].into(), within_s: 90, returns: true }],
    DeviceProgram: [Command::DeviceProgram { node: NodeId(1), program: disco_model::cluster::device_release::DeviceProgram { sha256: "ab".repeat(32), version: "0.4.0".into(), architecture: "aarch64".into(), failure: Some("it has crashed".into()), is_behind: true }.into() }],
    ServiceRerun: [Command::ServiceRerun("web".into())],
    NodeHostname: [Command::NodeHostname { node: NodeId(1), name: "db1".into() }],
    NodePaths: [Command::NodePaths { node: NodeId(1), paths: [("/mnt".into(), disco_model::volumes::host_paths::PathContent { has_files: true, is_shared: true })].into() }],
    FolderSizes: [Command::FolderSizes { path: "/mnt".into(), sizes: [(NodeId(1), disco_model::volumes::host_paths::FolderCopy { size: Some(disco_model::volumes::host_paths::FolderSize { bytes: 1, digest: 2 }), needed: Some(disco_model::volumes::host_paths::FolderSize { bytes: 3, digest: 4 }), was_used: true })].into() }],
    PathAbandon: [Command::PathAbandon { node: NodeId(1), path: "/mnt".into() }],
    NodeArchitecture: [Command::NodeArchitecture { node: NodeId(1), architecture: "x86_64".into() }],
    NodeDocker: [Command::NodeDocker { node: NodeId(1), docker: Some(Box::new(disco_model::services::docker::DockerObservation { socket: "/run/docker.sock".into(), error: Some("late".into()), containers: [("pg".into(), Default::default())].into() })) }],
    BuildStart: [Command::BuildStart(BuildOrder { project: Default::default(), architecture: "x86_64".into(), secrets: Vec::new(), options: Some(build_options()) }.into()),
        Command::BuildStart(BuildOrder { project: Default::default(), architecture: "x86_64".into(), secrets: Vec::new(), options: Some(BuildOptions { user_namespace: Some(true), ..build_options() }) }.into())],
    ImageRemove: [Command::ImageRemove("app:latest".into())],
    ServiceImage: [Command::ServiceImage { service: "web".into(), image: container().image }],
    ServiceDue: [Command::ServiceDue { service: "web".into(), due_ms: Some(1_000), next_ms: 2_000, node: Some(NodeId(2)) }],
    NodeDescribe: [Command::NodeDescribe { node: NodeId(2), name: "n2".into(), labels: texts("zone") }],
    ServiceMigrate: [Command::ServiceMigrate("web".into())],
    NodeVisitors: [Command::NodeVisitors { node: NodeId(1), trouble: VisitorProblem::Limit(VisitorLimit::Share("web".into())) }],
    NodeDiffered: [Command::NodeDiffered { node: NodeId(1), had_writes: true }],
    Noticed: [Command::Noticed(texts("node n2 lost"))],
    ServiceRun: [Command::ServiceRun("web".into())],
    InstanceEnd: [instance_end(EndReason::TooMany)],
    ClockSetBack: [Command::ClockSetBack(1_760_000_000_000)],
    Piece: [Command::Piece { at: 0, bytes: disco_model::base::codec::encode(&Command::Scale(3)), is_last: true }],
    ClientsForget: [Command::ClientsForget(300)],
    Project: [in_project(ProjectChange::ModulesRollback)],
    AdminIssue: [admin_issue(CertificateRequester::Socket(NodeId(1)), None), admin_issue(CertificateRequester::Socket(NodeId(1)), Some(AdminScope::Deploy(ProjectName::FIRST, Permissions::default())))],
    AdminRevoke: [Command::AdminRevoke { name: "anna".into(), last: true }],
}

/// All values of an enum with their names. The code does not compile if a value is missing.
macro_rules! values {
    ($type:ident: $($value:ident $(($($content:expr),+))?),+) => {{
        let listed = |value: &$type| match value { $($type::$value { .. } => (),)+ };
        let values = [$((concat!(stringify!($type), "::", stringify!($value)), $type::$value $(($($content),+))?)),+];
        values.iter().for_each(|(_, value)| listed(value));
        values
    }};
}

/// A sample command for each variant of the enums that commands contain. These samples are needed
/// because an older build cannot read a new variant, just as it cannot read a new command.
pub fn values() -> Vec<(&'static str, Command)> {
    let operation = OperationId { cluster: ClusterId(1), epoch: 0, index: 7 };
    let mut all = Vec::new();
    all.extend(values!(Role: Worker, Manager, Device).map(|(name, value)| (name, token(value))));
    all.extend(
        values!(InstanceDesired: Running, Stopped, Terminated)
            .map(|(name, value)| (name, instance_set(value))),
    );
    let instance_states =
        values!(InstanceState: Pending, Running, Stopping, Stopped, Terminated, Failed);
    all.extend(instance_states.map(|(name, value)| (name, instance_seen(value))));
    all.extend(
        values!(EndReason: TooMany, Lost, NeverJoined)
            .map(|(name, value)| (name, instance_end(value))),
    );
    all.extend(
        values!(NodeState: Joining, Ready, Draining, Lost)
            .map(|(name, value)| (name, node_state(value))),
    );
    all.extend(
        values!(JoinCredential: Token("t1".into()), Launch(operation))
            .map(|(name, value)| (name, join(value))),
    );
    let below = |value| {
        Command::Configure(SettingsChange { below_min: Some(value), ..SettingsChange::default() })
    };
    let dns = |value| {
        Command::Configure(SettingsChange { dns: Some(value), ..SettingsChange::default() })
    };
    all.extend(
        values!(DnsProvider: People, Route53, Script, Provider)
            .map(|(name, value)| (name, dns(value))),
    );
    let steps = values!(LateStep: Postpone(vec![NodeId(1)]), Suspend, Resume, Fail(NodeId(1), "exit code 1".into()), Turn(vec![NodeId(1)]));
    all.extend(steps.map(|(name, value)| (name, late_step(value))));
    let cleanups = [
        (
            "DiskCleanupStep::VersionOf",
            DiskCleanupStep::VersionOf { project: ProjectName::FIRST, number: 1 },
        ),
        (
            "DiskCleanupStep::BackupsOf",
            DiskCleanupStep::BackupsOf { repository: 3, times_ms: vec![1_000] },
        ),
        ("DiskCleanupStep::Repository", DiskCleanupStep::Repository(3)),
    ];
    all.extend(cleanups.map(|(name, step)| (name, Command::NodeRoom { node: NodeId(1), step })));
    let stages = values!(ImportStage: Running, Unfinished, Dismissed);
    all.extend(stages.map(|(name, value)| (name, importing(value))));
    all.push(("TaskNote::DataMissing", lacking_data()));
    all.push(("written_file", with_written_file()));
    all.push(("TaskNote::ServerError", with_server_error()));
    all.push(("baseline", with_baseline(in_first_start())));
    all.push(("has_answered", having_answered()));
    all.extend(values!(BelowMin: Stop, Pause, Keep).map(|(name, value)| (name, below(value))));
    let range = ReplicaRange {
        min: 1,
        max: 4,
        cpu_percent: Some(70),
        requests: Some(100),
        down_after_ms: 300_000,
    };
    let replicas = values!(Replicas: Count(2), EveryNode, Range(range));
    all.extend(
        replicas.map(|(name, value)| (name, service_set(spec(value, RestartPolicy::Always)))),
    );
    for (name, value) in values!(SwapLimit: Bytes(1 << 20), Unlimited) {
        let mut spec = specs::spec_of_level_11();
        spec.container_options_mut().expect("it has options").swap = Some(value);
        all.push((name, service_set(spec)));
    }
    let limits =
        values!(RestartLimit: LeavesFiles, Conflict, AddsFiles, NeedsDeletion, OldRunner, Restored);
    all.extend(limits.map(|(name, value)| (name, holding_files(Some(value)))));
    let policies = values!(RestartPolicy: Always, OnFailure, Never);
    all.extend(policies.map(|(name, value)| (name, service_set(spec(Replicas::Count(2), value)))));
    let checks = values!(HealthCheck: Off, Command(vec!["up".into()]), Http(HttpCheck { port: 80, path: "/".into() }), Tcp(80));
    let checked = |check| {
        service_set(ServiceSpec { after: None, health: Some(health(check)), ..spec_of_level_7() })
    };
    all.extend(checks.map(|(name, value)| (name, checked(value))));
    let after = |value| {
        service_set(ServiceSpec {
            after: Some(BTreeMap::from([("db".into(), value)])),
            ..spec_of_level_7()
        })
    };
    all.extend(
        values!(WaitCondition: Started, Healthy, Done, HealthyOrFailed, DoneOrFailed)
            .map(|(name, value)| (name, after(value))),
    );
    all.extend(
        values!(Rollout: InProgress, Done, Stopped("exit code 1".into()))
            .map(|(name, value)| (name, rolled(value))),
    );
    let exits = values!(ProcessExit: Code(1), Signal(9), Unknown);
    all.extend(exits.map(|(name, value)| (name, task_seen(TaskState::Failed, value, None))));
    let states =
        values!(TaskState: Pending, Starting, Running, Stopping, Exited, Failed, Paused, Held);
    all.extend(states.map(|(name, value)| (name, task_seen(value, ProcessExit::Code(1), None))));
    all.extend(project_changes().map(|(name, change)| (name, in_project(change))));
    all.extend(certificate_changes().map(|(name, change)| (name, Command::Certificate(change))));
    all.extend(volume_changes().map(|(name, change)| (name, Command::Volume(change))));
    all.extend(
        values!(RotationStage: Introduced, Certifying, Showing)
            .map(|(name, value)| (name, ca_advance(value))),
    );
    let issuers = values!(CertificateRequester: Socket(NodeId(1)), Admin(PublicKey(vec![3; 32])), Node(NodeId(2)));
    all.extend(issuers.map(|(name, value)| (name, admin_issue(value, None))));
    all
}

/// Samples of `Proposal`, the wrapper around each command in the log. `Proposal` has no
/// `feature_level()` method, so each sample states its feature level. A new field of `Proposal`
/// needs a second sample here. The leader may set that field only if `State::allows` permits the
/// field's feature level.
pub fn proposals() -> Vec<(u32, Proposal)> {
    let request = Some(RequestId { client: 5, sequence: 6 });
    let command = Command::Scale(3);
    let first =
        Proposal { stamp_ms: 1_000, term: 3, request, command, fence: Some(3), author: None };
    vec![(1, first.clone()), (13, Proposal { author: Some("anna".into()), ..first })]
}

fn in_project(change: ProjectChange) -> Command {
    Command::Project { project: ProjectName::parse("blog").expect("the name is valid"), change }
}

/// Most of these values have named fields, so `values!` cannot make them.
fn project_changes() -> [(&'static str, ProjectChange); 41] {
    use ProjectChange::*;
    let spec = || spec(Replicas::Count(2), RestartPolicy::Always);
    let declaration = Declaration {
        untouched: None,
        generated_secrets: None,
        evaluation: None,
        plan: None,
        services: BTreeMap::from([("blog/web".into(), spec())]),
        keys: texts("colour"),
        settings: SettingsChange::default(),
        backups: None,
        builds: None,
    };
    let changes = [
        KvSet { key: "colour".into(), value: vec![1, 2] },
        KvDelete("colour".into()),
        ModulesPut(texts("cluster.js")),
        ModulesRollback,
        Declare { version: 7, declaration: Box::new(declaration) },
        ScriptError("cluster.js:3: no such thing".into()),
        ScriptLed(4),
        ServiceSet { name: "blog/web".into(), spec: Box::new(spec()) },
        Remove,
        SecretSet { name: "db".into(), sealed: vec![1, 2] },
        SecretRemove("db".into()),
        Apply(Box::new(ProjectVersion {
            files: texts("cluster.js"),
            secrets: Some(
                [(
                    "blog-KEY".into(),
                    StackSecret {
                        stack: "blog".into(),
                        value: vec![1, 2].into(),
                        composition: None,
                        plain_text: None,
                    },
                )]
                .into(),
            ),
            images: Some(
                [("nginx".into(), disco_model::base::digest::Digest::new([1; 32]))].into(),
            ),
            permissions: Some(Default::default()),
            commit: Some("c".repeat(40)),
            ..ProjectVersion::default()
        })),
        Apply(Box::new(ProjectVersion {
            files: texts("cluster.js"),
            author: Some("ann".into()),
            subject: Some("Mend it".into()),
            sources: Some(vec![1, 2].into()),
            ..ProjectVersion::default()
        })),
        Apply(Box::new(ProjectVersion {
            files: texts("cluster.js"),
            variables: Some("{}".into()),
            ..ProjectVersion::default()
        })),
        SecretsSet([("db".into(), vec![1, 3].into())].into()),
        SecretsSetWithoutMigrations([("db".into(), vec![1, 5].into())].into()),
        SecretsGenerated([("db".into(), vec![1, 4].into())].into()),
        SecretsRollback(vec!["db".into()]),
        ReturnTo(1),
        PlannedReturn { number: 1, base: 7, permissions: Some(Permissions::default()) },
        ServiceReject("blog/web".into()),
        Hooks(hook_records()),
        Apply(Box::new(ProjectVersion {
            files: texts("cluster.js"),
            base: Some(7),
            evaluation: Some(evaluation()),
            ..ProjectVersion::default()
        })),
        Apply(Box::new(ProjectVersion {
            files: texts("cluster.js"),
            secrets: Some(
                [(
                    "blog-KEY".into(),
                    StackSecret {
                        stack: "blog".into(),
                        value: vec![1, 2].into(),
                        composition: None,
                        plain_text: Some(7),
                    },
                )]
                .into(),
            ),
            ..ProjectVersion::default()
        })),
        PortsRetry,
        CertificatesRetry,
        PreviewsDue,
        Run(Box::new(disco_model::projects::change::RunRequest {
            service: "blog/web".into(),
            spec: spec(),
            secrets: [("run-1".into(), vec![1].into())].into(),
            has_ports: true,
            is_detached: None,
        })),
        Run(Box::new(disco_model::projects::change::RunRequest {
            service: "blog/web".into(),
            spec: spec(),
            secrets: Default::default(),
            has_ports: false,
            is_detached: Some(true),
        })),
        ImagesPulled([("nginx".into(), disco_model::base::digest::Digest::new([2; 32]))].into()),
        StopTimeout { services: vec!["blog/web".into()], ms: 1 },
        ServicesRecreate(vec!["blog/web".into()]),
        ServicesAccept(vec!["blog/web".into()]),
        DeployReport(deploy::DeployReport::End {
            attempt: 7,
            fault: Some(deploy::DeployFailure::default()),
        }),
        DeployWish(deploy::DeployRequest::Pin("c".repeat(40))),
        DeployPass(deploy::DeployCertificate {
            task: TaskNumber(1),
            key: vec![1; 32],
            certificate: vec![1],
        }),
        ServicesStop(vec!["blog/web".into()]),
        ServicesStart(vec!["blog/web".into()]),
        ServicesRemove(vec!["blog/web".into()]),
        LimitedReturn { number: Some(1), permissions: Permissions::default() },
        Links {
            service: "blog/web".into(),
            links: [("db".into(), Some(LinkTarget { service: "blog/web".into(), port: Some(1) }))]
                .into(),
        },
    ];
    changes.map(|change| {
        let name = match change {
            KvSet { .. } => "ProjectChange::KvSet",
            KvDelete(_) => "ProjectChange::KvDelete",
            ModulesPut(_) => "ProjectChange::ModulesPut",
            ModulesRollback => "ProjectChange::ModulesRollback",
            Declare { .. } => "ProjectChange::Declare",
            ScriptError(_) => "ProjectChange::ScriptError",
            ScriptLed(_) => "ProjectChange::ScriptLed",
            ServiceSet { .. } => "ProjectChange::ServiceSet",
            Remove => "ProjectChange::Remove",
            SecretSet { .. } => "ProjectChange::SecretSet",
            SecretRemove(_) => "ProjectChange::SecretRemove",
            ServicesStop(_) => "ProjectChange::ServicesStop",
            ServicesStart(_) => "ProjectChange::ServicesStart",
            ServicesRemove(_) => "ProjectChange::ServicesRemove",
            Links { .. } => "ProjectChange::Links",
            Apply(_) => "ProjectChange::Apply",
            DeployReport(_) => "ProjectChange::DeployReport",
            DeployWish(_) => "ProjectChange::DeployWish",
            DeployPass(_) => "ProjectChange::DeployPass",
            PlannedReturn { .. } => "ProjectChange::PlannedReturn",
            ServiceReject(_) => "ProjectChange::ServiceReject",
            Hooks(_) => "ProjectChange::Hooks",
            ReturnTo(_) => "ProjectChange::ReturnTo",
            SecretsSet(_) => "ProjectChange::SecretsSet",
            SecretsSetWithoutMigrations(_) => "ProjectChange::SecretsSetWithoutMigrations",
            SecretsGenerated(_) => "ProjectChange::SecretsGenerated",
            SecretsRollback(_) => "ProjectChange::SecretsRollback",
            Run(_) => "ProjectChange::Run",
            ServicesRecreate(_) => "ProjectChange::ServicesRecreate",
            ServicesAccept(_) => "ProjectChange::ServicesAccept",
            ImagesPulled(_) => "ProjectChange::ImagesPulled",
            StopTimeout { .. } => "ProjectChange::StopTimeout",
            PreviewsDue => "ProjectChange::PreviewsDue",
            PortsRetry => "ProjectChange::PortsRetry",
            CertificatesRetry => "ProjectChange::CertificatesRetry",
            LimitedReturn { .. } => "ProjectChange::LimitedReturn",
        };
        (name, change)
    })
}

fn volume_changes() -> [(&'static str, VolumeChange); 43] {
    use VolumeChange::*;
    let facts = BackupDetails {
        files: 3,
        paused_ms: 4,
        is_cloned: true,
        has_verified_packs: true,
        read_until_ms: Some(6),
        is_unverified: None,
        is_file: None,
        lacks_devices: None,
    };
    let changes = [
        Remove { name: "data".into(), used: true },
        Restore { number: 1, replace: true, import: Some(7) },
        Import { name: "data".into(), node: NodeId(1), import: 7, replace: true },
        Delete { number: 1, early: true },
        Forget(1),
        Copy { name: "data".into(), node: Some(NodeId(1)), is_automatic: true },
        Copied {
            repository: 2,
            backup: BackupRecord {
                snapshot: "ab".into(),
                at_ms: 7,
                bytes: 9,
                is_verified: true,
                details: None,
            },
        },
        FromCopy {
            name: "data".into(),
            node: NodeId(1),
            repository: 2,
            import: 7,
            at_ms: Some(7),
            is_failover: None,
        },
        FromSnapshot {
            name: "data".into(),
            node: NodeId(1),
            repository: 2,
            import: 7,
            at_ms: 7,
            snapshot: "ab".into(),
        },
        Filled(1),
        CopyFailed {
            repository: 2,
            volume: Some(1),
            reason: "the disk is full".into(),
            is_full: true,
        },
        Move { name: "data".into(), node: NodeId(1) },
        Moved { repository: 2, step: MoveStep::Early, snapshot: "ab".into() },
        MoveFailed { repository: 2, reason: "the disk is full".into(), is_final: true },
        Zone { node: NodeId(1), rule: "JST-9".into() },
        Lost { name: "data".into(), node: NodeId(1), silent_ms: 60_000 },
        Disk { number: 1, generation: 1, change: DiskChange::Created("vol-1".into()) },
        Located {
            operation: OperationId { cluster: ClusterId(1), epoch: 0, index: 0 },
            zone: "a".into(),
        },
        Damaged {
            repository: 2,
            volume: Some(1),
            reason: "a pack is missing".into(),
            is_filled: true,
        },
        Copied {
            repository: 2,
            backup: BackupRecord {
                snapshot: "ab".into(),
                at_ms: 7,
                bytes: 9,
                is_verified: true,
                details: Some(facts),
            },
        },
        Copied {
            repository: 2,
            backup: BackupRecord {
                snapshot: "ab".into(),
                at_ms: 7,
                bytes: 9,
                is_verified: false,
                details: Some(BackupDetails { is_unverified: Some(true), ..facts }),
            },
        },
        Create { name: "empty".into(), node: Some(NodeId(1)) },
        Rename { name: "data".into(), to: "rows".into(), replace: true },
        Accept("data".into()),
        PasswordSaved("data".into()),
        Standby { name: "data".into(), node: Some(NodeId(1)) },
        Unpacked {
            number: 3,
            snapshot: "ab".into(),
            problem: "the disk is full".into(),
            images: None,
        },
        Pruned { repository: 3, round: 1 },
        Waited(1_800_000),
        BackupsDue([(3, 600_000)].into()),
        BackupOverdue { name: "data".into(), since_ms: 1_000 },
        MoveCopies { repository: 3, node: NodeId(1) },
        CopiesMoved { to: 4, problem: Some("the disk is full".into()) },
        Mirror { parts: vec![(3, 7)], change: MirrorChange::Alone(9) },
        Mirror { parts: vec![(3, 7)], change: MirrorChange::Loaded },
        MoveMirror { name: "data".into(), node: NodeId(1) },
        Promote { name: "data".into(), node: NodeId(1) },
        Copied {
            repository: 2,
            backup: BackupRecord {
                snapshot: "ab".into(),
                at_ms: 7,
                bytes: 9,
                is_verified: true,
                details: Some(BackupDetails { is_file: Some(true), ..facts }),
            },
        },
        Copied {
            repository: 2,
            backup: BackupRecord {
                snapshot: "ab".into(),
                at_ms: 7,
                bytes: 9,
                is_verified: true,
                details: Some(BackupDetails { lacks_devices: Some(true), ..facts }),
            },
        },
        FromCopy {
            name: "data".into(),
            node: NodeId(1),
            repository: 2,
            import: 7,
            at_ms: None,
            is_failover: Some(true),
        },
        Unpacked {
            number: 3,
            snapshot: "ab".into(),
            problem: String::new(),
            images: Some(vec![Digest::new([7; 32])]),
        },
        CopyIsLarge(2),
        BackUpInTurn { name: "data".into(), service: "web".into(), version: 1 },
    ];
    changes.map(|change| {
        let name = match change {
            Remove { .. } => "VolumeChange::Remove",
            Restore { .. } => "VolumeChange::Restore",
            Import { .. } => "VolumeChange::Import",
            Delete { .. } => "VolumeChange::Delete",
            Forget(_) => "VolumeChange::Forget",
            Copy { .. } => "VolumeChange::Copy",
            Copied { .. } => "VolumeChange::Copied",
            FromCopy { .. } => "VolumeChange::FromCopy",
            FromSnapshot { .. } => "VolumeChange::FromSnapshot",
            Filled(_) => "VolumeChange::Filled",
            CopyFailed { .. } => "VolumeChange::CopyFailed",
            CopyIsLarge(_) => "VolumeChange::CopyIsLarge",
            Move { .. } => "VolumeChange::Move",
            Moved { .. } => "VolumeChange::Moved",
            MoveFailed { .. } => "VolumeChange::MoveFailed",
            Zone { .. } => "VolumeChange::Zone",
            Lost { .. } => "VolumeChange::Lost",
            Disk { .. } => "VolumeChange::Disk",
            Located { .. } => "VolumeChange::Located",
            Damaged { .. } => "VolumeChange::Damaged",
            Create { .. } => "VolumeChange::Create",
            Rename { .. } => "VolumeChange::Rename",
            Accept(_) => "VolumeChange::Accept",
            PasswordSaved(_) => "VolumeChange::PasswordSaved",
            Standby { .. } => "VolumeChange::Standby",
            Pruned { .. } => "VolumeChange::Pruned",
            Waited(_) => "VolumeChange::Waited",
            BackupsDue(_) => "VolumeChange::BackupsDue",
            BackUpInTurn { .. } => "VolumeChange::BackUpInTurn",
            BackupOverdue { .. } => "VolumeChange::BackupOverdue",
            MoveCopies { .. } => "VolumeChange::MoveCopies",
            CopiesMoved { .. } => "VolumeChange::CopiesMoved",
            Mirror { .. } => "VolumeChange::Mirror",
            MoveMirror { .. } => "VolumeChange::MoveMirror",
            Promote { .. } => "VolumeChange::Promote",
            Unpacked { .. } => "VolumeChange::Unpacked",
        };
        (name, change)
    })
}

pub fn texts(key: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(key.into(), "text".into())])
}

fn authority() -> CertificateAuthority {
    CertificateAuthority {
        url: "https://ca.example/dir".into(),
        root: Some("-----BEGIN CERTIFICATE-----".into()),
        email: None,
    }
}

fn settings(launch: Option<BTreeMap<String, String>>) -> SettingsChange {
    SettingsChange {
        managers: Some(3),
        min_nodes: Some(2),
        max_nodes: Some(20),
        nodes: None,
        max_launches_per_hour: Some(40),
        replace_after_ms: Some(60_000),
        below_min: Some(BelowMin::Pause),
        launch,
        certificates: None,
        notify: None,
        heartbeat: None,
        device_absence_ms: None,
        dns: None,
        network_range: None,
        seeds: None,
        trusted_proxies: None,
        deleted: Default::default(),
    }
}

fn notifying() -> SettingsChange {
    SettingsChange {
        notify: Some("https://example.org/notices".into()),
        certificates: Some(authority()),
        dns: Some(DnsProvider::Route53),
        ..settings(Some(texts("type")))
    }
}

fn with_range() -> SettingsChange {
    let trusted_proxies =
        Some(disco_model::cluster::settings::TrustedProxies(Some(super::specs::ranges())));
    let seeds = Some(disco_model::cluster::seeds::Seeds {
        at: "hub.example.org:5080".into(),
        has_function: true,
    });
    let nodes = Some(NodeRangeChange(Some(NodeRange { min: 2, max: 5, down_after_ms: 600_000 })));
    SettingsChange {
        nodes,
        seeds,
        trusted_proxies,
        network_range: Some(disco_model::network::table::Ipv4Address(0x0a58_0000)),
        ..notifying()
    }
}

fn with_heartbeat() -> SettingsChange {
    SettingsChange { heartbeat: Some("https://example.org/ping".into()), ..with_range() }
}

fn with_email() -> SettingsChange {
    let authority = CertificateAuthority { email: Some("anna@example.org".into()), ..authority() };
    SettingsChange {
        certificates: Some(authority),
        device_absence_ms: Some(60_000),
        ..with_heartbeat()
    }
}

fn token(role: Role) -> Command {
    Command::TokenCreate {
        id: "t1".into(),
        hash: vec![7; 4],
        role,
        ttl_ms: 3_600_000,
        uses: 2,
        labels: None,
        key: None,
        opens_device_port: None,
    }
}

/// A token with all fields that feature level 6 added.
fn labelled_token() -> Command {
    let labels = Some(BTreeMap::from([("zone".into(), Some("text".into()))]));
    let hash = Vec::new();
    let key = Some(TokenKey(vec![7; 4]));
    Command::TokenCreate {
        id: "t1".into(),
        hash,
        role: Role::Worker,
        ttl_ms: 3_600_000,
        uses: 2,
        labels,
        key,
        opens_device_port: None,
    }
}

fn token_for_port_443() -> Command {
    let mut command = labelled_token();
    if let Command::TokenCreate { role, opens_device_port, .. } = &mut command {
        (*role, *opens_device_port) = (Role::Device, Some(true));
    }
    command
}

fn instance_end(why: EndReason) -> Command {
    Command::InstanceEnd {
        operation: OperationId { cluster: ClusterId(1), epoch: 0, index: 7 },
        why,
    }
}

fn instance_set(desired: InstanceDesired) -> Command {
    Command::InstanceSet { id: "i-1".into(), desired }
}

fn instance_seen(state: InstanceState) -> Command {
    let operation = OperationId { cluster: ClusterId(1), epoch: 0, index: 7 };
    Command::InstanceSeen {
        operation,
        id: Some("i-2".into()),
        address: "10.0.0.2:5080".into(),
        state,
        problem: "late".into(),
    }
}

fn node_state(state: NodeState) -> Command {
    Command::NodeState { node: NodeId(2), state, reason: "silent".into() }
}

fn join(credential: JoinCredential) -> Command {
    let node = JoiningNode {
        id: NodeId(2),
        name: "n2".into(),
        address: "10.0.0.2:5080".into(),
        public_key: vec![2; 32],
        cpus: 2,
        memory: 1 << 30,
        labels: texts("zone"),
        instance: Some("i-2".into()),
        feature_level: 5,
    };
    Command::Join { credential, node: Box::new(node) }
}

fn service_set(spec: ServiceSpec) -> Command {
    Command::ServiceSet { name: "web".into(), spec: Box::new(spec) }
}

fn declare(spec: ServiceSpec, settings: SettingsChange) -> Command {
    let declaration = Declaration {
        services: BTreeMap::from([("web".into(), spec)]),
        keys: texts("colour"),
        settings,
        backups: None,
        builds: None,
        untouched: None,
        generated_secrets: None,
        evaluation: None,
        plan: None,
    };
    Command::Declare { version: 7, declaration: Box::new(declaration) }
}

fn declare_all(spec: ServiceSpec, settings: SettingsChange) -> Command {
    let backup = VolumeBackupOptions {
        every_ms: Some(3_600_000),
        pre_backup_command: vec!["sync".into()],
        pause_ms: 5,
        skip: vec!["tmp".into()],
        restore_after_ms: Some(60_000),
        mirrors: (spec.feature_level() >= 9).then_some(2),
    };
    let bucket = Some(Bucket {
        path: "b/f".into(),
        endpoint: "https://s3.example.org".into(),
        region: "r".into(),
        key: "s3".into(),
        key_owner: (spec.feature_level() >= 10).then(Default::default),
    });
    let sizes = [("data".into(), 1 << 30)].into();
    let disks = [("more".into(), 10)].into();
    let backups = Some(Box::new(BackupOptions {
        volumes: [("data".into(), backup)].into(),
        bucket,
        rate: Some(1 << 20),
        keep_ms: Some(1 << 30),
        sizes,
        disks,
        folder: (spec.feature_level() >= 9).then(|| "/mnt/usb".into()),
        verify_ms: (spec.feature_level() >= 10).then_some(1 << 30),
        stays_on_nodes: (spec.feature_level() >= 10).then_some(true),
        without_failover: (spec.feature_level() >= 11).then(|| vec!["data".into()]),
        with_default_backup: (spec.feature_level() >= 13).then(|| vec!["data".into()]),
    }));
    let builds = (spec.feature_level() >= 8).then(|| {
        BuildOptions {
            user_namespace: (spec.feature_level() >= 11).then_some(true),
            ..build_options()
        }
        .into()
    });
    let generated_secrets = (spec.feature_level() >= 9).then(|| [("db".into(), 32)].into());
    let plan = (spec.feature_level() >= 14).then(|| "~ service web: replicas 1 -> 2".into());
    let untouched = (spec.feature_level() >= 9).then(|| ["web".into()].into());
    let services = BTreeMap::from([("web".into(), spec)]);
    let declaration = Declaration {
        services,
        keys: texts("colour"),
        settings,
        backups,
        builds,
        untouched,
        generated_secrets,
        evaluation: None,
        plan,
    };
    Command::Declare { version: 7, declaration: Box::new(declaration) }
}

fn with_evaluation(mut command: Command) -> Command {
    if let Command::Declare { declaration, .. } = &mut command {
        declaration.evaluation = Some(evaluation());
    }
    command
}

fn evaluation() -> Box<SealedEvaluation> {
    let responses = Some(vec![4].into());
    Box::new(SealedEvaluation {
        declaration: vec![1, 2].into(),
        fingerprint: 3,
        has_hooks: true,
        responses,
    })
}

fn build_options() -> BuildOptions {
    BuildOptions { image: "app:latest".into(), memory: Some(1 << 20), ..BuildOptions::default() }
}

fn task_seen(state: TaskState, exit: ProcessExit, fetched: Option<u8>) -> Command {
    let task = TaskReport {
        number: TaskNumber(1),
        state,
        exit: Some(exit),
        error: "none".into(),
        ports: BTreeMap::from([(80, 40_001)]),
        restarts: 1,
        pid: 99,
        listening: fetched.map(|_| vec![80]),
        pull_percent: fetched,
        prefetched_version: fetched.map(u64::from),
        unhealthy: fetched.map(|_| "exit code 1".into()),
        held_files: None,
        note: None,
        attachment: None,
        written_file: None,
        first_start: None,
        imports: None,
        is_long_running: None,
        baseline: None,
        has_answered: None,
        turn: None,
        down: None,
        stalled: None,
    };
    Command::TaskSeen { node: NodeId(2), tasks: vec![task] }
}

fn lacking_data() -> Command {
    let mut command = in_first_start();
    if let Command::TaskSeen { tasks, .. } = &mut command {
        tasks[0].note = Some(disco_model::services::task_note::TaskNote::DataMissing);
    }
    command
}

fn with_server_error() -> Command {
    let mut command = in_first_start();
    if let Command::TaskSeen { tasks, .. } = &mut command {
        tasks[0].note =
            Some(disco_model::services::task_note::TaskNote::ServerError { status: 500 });
    }
    command
}

fn with_baseline(mut command: Command) -> Command {
    if let Command::TaskSeen { tasks, .. } = &mut command {
        let baseline =
            disco_model::services::health::Baseline { version: 2, statuses: vec![Some(200)] };
        tasks[0].baseline = Some(baseline);
    }
    command
}

fn having_answered() -> Command {
    let mut command = in_first_start();
    if let Command::TaskSeen { tasks, .. } = &mut command {
        tasks[0].has_answered = Some(true);
    }
    command
}

fn with_written_file() -> Command {
    let mut command = in_first_start();
    if let Command::TaskSeen { tasks, .. } = &mut command {
        tasks[0].written_file = Some("./rows".into());
    }
    command
}

fn in_first_start() -> Command {
    let mut command = holding_files(Some(RestartLimit::LeavesFiles));
    if let Command::TaskSeen { tasks, .. } = &mut command {
        tasks[0].first_start = Some(disco_model::volumes::first_start::FirstStart::Written);
    }
    command
}

fn task_seen_of_level_14() -> Command {
    let mut command = with_baseline(importing(ImportStage::Unfinished));
    if let Command::TaskSeen { tasks, .. } = &mut command {
        tasks[0].is_long_running = Some(true);
        tasks[0].has_answered = Some(true);
        tasks[0].written_file = Some("./rows".into());
    }
    command
}

fn task_seen_of_level_15() -> Command {
    let mut command = task_seen_of_level_14();
    if let Command::TaskSeen { tasks, .. } = &mut command {
        let failure = Some("did not stay up".into());
        let turn = TurnReport { stage: TurnStage::Returned, failure, is_disturbed: true };
        tasks[0].turn = Some(Box::new(turn));
        (tasks[0].down, tasks[0].stalled) = (
            Some("exit code 1".into()),
            Some(Box::new(StalledDownload { version: 2, why: "no space".into() })),
        );
    }
    command
}

fn device_turn(change: TurnChange) -> Command {
    Command::DeviceTurn { node: NodeId(1), change }
}

fn importing(stage: ImportStage) -> Command {
    let mut command = in_first_start();
    if let Command::TaskSeen { tasks, .. } = &mut command {
        let import = FirstImport { id: 7, service: "web".into(), task: TaskNumber(1), stage };
        tasks[0].imports = Some([(1, import)].into());
    }
    command
}

fn holding_files(restart_limit: Option<RestartLimit>) -> Command {
    let mut command = task_seen(TaskState::Starting, ProcessExit::Code(1), Some(40));
    if let Command::TaskSeen { tasks, .. } = &mut command {
        tasks[0].held_files = Some(vec![WithheldFiles {
            path: "./rows".into(),
            count: 2,
            names: vec!["./rows/a".into()],
            restart_limit,
        }]);
        tasks[0].attachment = Some(disco_model::network::table::NetworkAttachment::Routed);
        tasks[0].note = Some(disco_model::services::task_note::TaskNote::Exited { exit_code: 1 });
    }
    command
}

fn late_step(step: LateStep) -> Command {
    Command::ServiceLateUpdate { service: "web".into(), version: 1, step }
}

fn rolled(roll: Rollout) -> Command {
    Command::RolloutEnded { service: "web".into(), version: 1, roll }
}

fn fleet_key() -> FleetChange {
    FleetChange::Key { key: PublicKey(vec![5; 32]), sealed_key: Some(vec![6; 4].into()) }
}

fn ca_advance(from: RotationStage) -> Command {
    Command::CaAdvance { from, force: true }
}

fn admin_issue(by: CertificateRequester, scope: Option<AdminScope>) -> Command {
    Command::AdminIssue { name: "anna".into(), key: PublicKey(vec![4; 32]), by, scope }
}

fn offer(mirrors: Option<MirrorSupport>) -> disco_model::cluster::share::ShareOffer {
    use disco_model::cluster::share::{ResourceShare, ShareOffer, ShareProblem};
    let share =
        ResourceShare { memory: Some(1 << 30), cpus_milli: Some(1500), disk: Some(1 << 34) };
    ShareOffer {
        configured: share,
        allocatable: share,
        problem: ShareProblem { is_uncapped: true, is_full: true },
        mirrors,
    }
}

fn hook_records() -> BTreeMap<String, Option<disco_model::projects::hook::HookRecord>> {
    use disco_model::projects::hook::{HookRecord, HookResult::*, HookRun};
    // The hooks' names are arbitrary, but they are part of the recorded bytes.
    let record = |(label, result)| {
        let name = format!("Some(HookRun {{ began_ms: 1, version: 2, result: {label} }})");
        let last_run = Some(HookRun { began_ms: 1, version: 2, result });
        (name, Some(HookRecord { position: 3, last_run }))
    };
    [
        ("Running", Running),
        ("Succeeded", Succeeded),
        ("Failed(\"no\")", Failed("no".into())),
        ("CutOff", Interrupted),
    ]
    .map(record)
    .into()
}
