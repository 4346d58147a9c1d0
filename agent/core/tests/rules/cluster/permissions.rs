//! Tests which commands each authenticated client may send. `agent/tests/node/who_may.rs` tests the
//! gRPC methods.

use crate::commands::samples;

use crate::support::single_node::World;
use disco_model::{
    base::ids::NodeId,
    cluster::{
        admin::AdminAccess,
        authority::{NextCaKeys, TrustedCas},
        node::Role,
    },
    command::{Command, ProjectChange},
    io::Input,
    projects::{project::ProjectName, secret::SecretValue},
    query::{Answer, ManagerContact, Principal, WriteOp},
    services::task::NodeOrders,
};

/// The commands that administrators may send. The next two lists are for scripts and for deploy
/// certificates. A command that is missing from a sender's list must be denied to that sender. That
/// includes commands that are added in the future.
const ADMINS_MAY: &[&str] = &[
    "Scale",
    "ScaleToReplace",
    "Configure",
    "KvSet",
    "KvDelete",
    "TokenRevoke",
    "NodeSet",
    "DeviceInherit",
    "InstanceSet",
    "Destroy",
    "ModulesPut",
    "ModulesRollback",
    "ServiceScale",
    "ServiceRestart",
    "ServiceRestartOn",
    "ServiceRollback",
    "ServiceRemove",
    "ServiceImage",
    "ServiceRun",
    "CaAdvance",
    "Fleet",
    "StateCheck",
    "DeviceRelease",
    "Volume Remove",
    "Volume Restore",
    "Volume Import",
    "Volume Delete",
    "Volume Copy",
    "Volume FromCopy",
    "Volume FromSnapshot",
    "Volume Move",
    "Volume MoveMirror",
    "Volume Promote",
    "Volume MoveCopies",
    "Volume Create",
    "Volume Rename",
    "Volume Accept",
    "Volume PasswordSaved",
    "PathAbandon",
    "ImageSet",
    "BuildStart",
    "ImageRemove",
    "AdminIssue",
    "AdminRevoke",
    "Project KvSet",
    "Project KvDelete",
    "Project ModulesPut",
    "Project ModulesRollback",
    "Project ReturnTo",
    "Project PlannedReturn",
    "Project PortsRetry",
    "Project CertificatesRetry",
    "Project Remove",
    "Project SecretRemove",
    "Project SecretsRollback",
    "Project ServicesStop",
    "Project ServicesStart",
    "Project ServicesRemove",
    "Project ServicesRecreate",
    "Project ServicesAccept",
    "Project ImagesPulled",
    "Project StopTimeout",
    "Project Links",
    "Project DeployReport",
    "Project DeployWish",
];
const SCRIPTS_MAY: &[&str] = &[
    "Scale",
    "KvSet",
    "KvDelete",
    "ServiceSet",
    "ServiceScale",
    "ServiceRestart",
    "ServiceRestartOn",
    "ServiceRollback",
    "ServiceRemove",
    "ServiceImage",
    "ServiceRun",
    "Project KvSet",
    "Project KvDelete",
    "Project ServiceSet",
    "Project ServiceReject",
];
const DEPLOYS_MAY: &[&str] = &[
    "ServiceRestart",
    "ServiceRestartOn",
    "ServiceRun",
    "Project ServicesStart",
    "Project ServicesRecreate",
    "Project StopTimeout",
    "Project ImagesPulled",
    "ModulesPut",
    "ModulesRollback",
    "Project ModulesPut",
    "Project ModulesRollback",
    "Project ReturnTo",
    "Project PlannedReturn",
    "Project PortsRetry",
    "Project CertificatesRetry",
    "Project DeployReport",
    "Project DeployWish",
];

fn name(command: &Command) -> String {
    let change = match command {
        Command::Project { change, .. } => format!("{change:?}"),
        Command::Volume(change) => format!("{change:?}"),
        _ => return samples::name(command).into(),
    };
    format!(
        "{} {}",
        samples::name(command),
        change.split(|letter: char| !letter.is_alphanumeric()).next().unwrap_or_default()
    )
}

/// A sample of every command. Samples that name a project are changed to name the first project.
fn commands() -> Vec<Command> {
    let all = samples::samples().into_iter().flat_map(|(_, commands)| commands);
    let all = all.chain(samples::values().into_iter().map(|(_, command)| command));
    let all = all.chain(samples::proposals().into_iter().map(|(_, proposal)| proposal.command));
    let in_first = |command| match command {
        Command::Project { mut change, .. } => {
            if let ProjectChange::ServicesStart(services)
            | ProjectChange::ServicesRecreate(services)
            | ProjectChange::StopTimeout { services, .. } = &mut change
            {
                *services = vec!["web".into()];
            }
            Command::Project { project: ProjectName::FIRST, change }
        }
        other => other,
    };
    all.map(in_first).collect()
}

/// Whether a new cluster refuses the request with the code `denied`. Refusals with other codes do
/// not count.
fn is_denied(principal: &Principal, op: &WriteOp) -> bool {
    let answer = World::new().ask(principal.clone(), op.clone());
    matches!(answer, Answer::Refused { code: "denied", .. })
}

#[test]
fn a_request_may_contain_only_commands_that_its_sender_is_allowed_to_send() {
    let script = |project| Principal::Script { term: World::new().term(), project };
    let other = || ProjectName::parse("shop").expect("the name is valid");
    let senders: [(Principal, &[&str]); 8] = [
        (Principal::Admin, ADMINS_MAY),
        (script(ProjectName::FIRST), SCRIPTS_MAY),
        (script(other()), &[]),
        (Principal::Deploy(ProjectName::FIRST, None), DEPLOYS_MAY),
        (Principal::Deploy(other(), None), &[]),
        (Principal::Reader, &[]),
        (Principal::Node(NodeId(1)), &[]),
        (Principal::Joiner, &[]),
    ];
    for command in commands() {
        let name = name(&command);
        let op = WriteOp::Command(command);
        for (sender, allowed) in &senders {
            assert_eq!(
                is_denied(sender, &op),
                !allowed.contains(&name.as_str()),
                "{sender:?} {name}"
            );
        }
    }
}

#[test]
fn only_administrators_may_send_requests_that_the_leader_turns_into_commands() {
    let ops = [
        WriteOp::TokenCreate {
            role: Role::Worker,
            ttl_ms: 1,
            uses: 1,
            labels: None,
            opens_device_port: false,
        },
        WriteOp::NodeRemove("n1".into()),
        WriteOp::NodeDrain { node: "n1".into(), drain: true },
        WriteOp::NodePrefer { node: "n1".into(), role: Role::Worker },
        WriteOp::CaRotate(Box::new(NextCaKeys {
            ca: vec![8],
            ca_key: vec![8],
            join_key: vec![8],
            term: 1,
        })),
        WriteOp::UpgradeFinish,
        WriteOp::SecretSet {
            project: ProjectName::FIRST,
            name: "db".into(),
            value: SecretValue::new(vec![1]),
        },
    ];
    let script = Principal::Script { term: World::new().term(), project: ProjectName::FIRST };
    for op in ops {
        assert!(!is_denied(&Principal::Admin, &op), "{op:?}");
        for sender in [
            script.clone(),
            Principal::Deploy(ProjectName::FIRST, None),
            Principal::Reader,
            Principal::Node(NodeId(1)),
            Principal::Joiner,
        ] {
            assert!(is_denied(&sender, &op), "{sender:?} {op:?}");
        }
    }
}

#[test]
fn a_member_that_is_behind_admits_the_administrators_of_the_newest_answer() {
    let mut world = World::new();
    let own = world.authorities.clone();
    let applied = world.replica.applied();
    let newer = TrustedCas {
        admins: Some(AdminAccess { unlisted: true, ..AdminAccess::default() }),
        ..own.clone()
    };
    assert_ne!(own, newer);
    let answer = |index: u64, authorities: &TrustedCas| Input::ReportAnswered {
        leader: Some((NodeId(2), "127.0.0.2:5080".into())),
        managers: vec![ManagerContact {
            node: NodeId(2),
            address: "127.0.0.2:5080".into(),
            public_key: vec![2; 32],
        }],
        removed: vec![],
        orders: NodeOrders { index, ..NodeOrders::default() },
        authorities: authorities.clone(),
        leave_seat: None,
    };
    world.input(answer(applied - 1, &newer));
    assert_eq!(world.authorities, own, "the member's own state is newer");
    world.input(answer(applied + 90, &newer));
    assert_eq!(world.authorities, newer);
    world.input(answer(applied + 50, &own));
    assert_eq!(world.authorities, newer, "a late answer must change nothing");
}

#[test]
fn a_certificate_for_monitoring_reads_the_status_and_the_events_only() {
    use disco_model::query::{Query, Request};
    let mut world = World::new();
    let mut is_denied = |request| {
        matches!(world.request(Principal::Reader, request), Answer::Refused { code: "denied", .. })
    };
    let read = |query| Request::Read { stale: true, query };
    assert!(
        !is_denied(read(Query::Status)) && !is_denied(read(Query::Events { after: 0, limit: 0 }))
    );
    let key = Query::ProjectKey { project: ProjectName::FIRST, key: "k".into() };
    for query in [
        Query::KvGet("k".into()),
        key,
        Query::Tokens,
        Query::Fleet,
        Query::Admins,
        Query::Secrets(ProjectName::FIRST),
        Query::VersionFiles(ProjectName::FIRST, 1),
        Query::ServiceSpec("web".into()),
    ] {
        assert!(is_denied(read(query.clone())), "{query:?}");
    }
    assert!(
        is_denied(Request::Eval { project: ProjectName::FIRST, expression: "1".into() })
            && is_denied(Request::Backup { index: 0 })
    );
}
