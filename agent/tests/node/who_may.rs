//! Tests access rights: every kind of caller calls every method that a node serves on its network
//! port, with real certificates.

use disco_pki::{KeyFiles, public_key};
use futures_lite::stream;
use proto::{Channel, Spawner, v1};
use std::{collections::BTreeSet, fs, path::Path, time::Duration};
use testkit::{
    daemon::Daemon,
    intruder::{Intruder, now_ms, stolen_authority},
    wait::{BOUND, until},
};
use tonic::{Code, Status, body::Body, client::GrpcService};

/// The leader's answer for each method and caller. `yes`: the caller may call the method. `tls`:
/// the connection fails. `token`: the caller needs a join token. Any other word is the code of the
/// refusal.
const TABLE: &str = "
                 | none            | foreign | removed | worker | device | expired | manager | leader | admin  | revoked | forged   | deploy | read   | socket
Disco/Write      | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | yes    | denied | yes
Disco/Read       | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | yes    | yes    | yes
Disco/Watch      | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | yes    | yes    | yes
Disco/Plan       | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | yes    | denied | yes
Disco/Eval       | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | denied | denied | yes
Disco/Recover    | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | denied | denied | yes
Disco/Backup     | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | denied | denied | yes
Disco/Restore    | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | denied | denied | yes
Disco/Logs       | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | yes    | denied | yes
Disco/IssueAdmin | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | denied | denied | yes
Disco/KeepProgram | unauthenticated | tls    | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | denied | denied | yes
Disco/Usage      | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | denied | yes    | yes
Disco/UsageHistory | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | yes    | yes    | yes
Disco/Machine    | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | denied | yes    | yes
Disco/Exec       | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | yes    | denied | yes
Disco/NewestImage | unauthenticated | tls    | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | yes    | denied | yes
Disco/PushImage  | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | yes    | denied | yes
Disco/ReadUpload | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | yes    | denied | yes
Disco/Volume     | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | denied | denied | yes
Disco/Tunnel     | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | denied | denied | yes
Disco/Program    | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | yes    | revoked | unlisted | denied | denied | yes
Join/Join        | yes             | tls     | yes     | yes    | yes    | yes     | yes     | yes    | yes    | yes     | yes      | yes    | yes    | yes
Fleet/Statement  | yes             | tls     | yes     | yes    | yes    | yes     | yes     | yes    | yes    | yes     | yes      | yes    | yes    | yes
Fleet/Readmit    | yes             | tls     | yes     | yes    | yes    | yes     | yes     | yes    | yes    | yes     | yes      | yes    | yes    | yes
Peer/Raft        | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/Snapshot    | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/Report      | unauthenticated | tls     | removed | yes    | yes    | yes     | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/Echo        | unauthenticated | tls     | removed | yes    | yes    | yes     | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/Invite      | unauthenticated | tls     | removed | yes    | denied | yes     | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/Callbacks   | unauthenticated | tls     | removed | yes    | denied | yes     | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/RingDevice  | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/Enlist      | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/Discharge   | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/Renew       | unauthenticated | tls     | removed | yes    | yes    | yes     | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/TaskLogs    | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/KeepProgram | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/NodeUsage   | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/NodeHistory | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/NodeMachine | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/NodeVolume  | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/NodeMirror  | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/TaskExec    | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/TaskTunnel  | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/ImageDocuments | unauthenticated | tls  | removed | yes    | yes    | yes     | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/ImageFile   | unauthenticated | tls     | removed | yes    | yes    | yes     | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/CopyImage   | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/Program     | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
Peer/Forward     | unauthenticated | tls     | removed | denied | denied | denied  | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
DeviceUpgrade/Check | unauthenticated | tls  | removed | denied | yes    | denied  | denied  | denied | denied | revoked | unlisted | denied | denied | denied
DeviceUpgrade/Download | unauthenticated | tls | removed | yes  | yes    | yes     | yes     | yes    | denied | revoked | unlisted | denied | denied | denied
GET /artifact/   | token           | tls     | token   | token  | token  | token   | yes     | yes    | yes    | token   | token    | token  | token  | yes
";

/// The first column of a line, and all other columns.
fn cells(line: &str) -> (&str, Vec<&str>) {
    let mut cells = line.split('|').map(str::trim);
    (cells.next().expect("a line has a first column"), cells.collect())
}

fn rows() -> impl Iterator<Item = (&'static str, Vec<&'static str>)> {
    TABLE.trim_matches('\n').lines().skip(1).map(cells)
}

#[test]
fn the_table_has_every_method_and_every_plain_route() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let proto = fs::read_to_string(root.join("../proto/proto/disco.proto"))
        .expect("the source file exists");
    let mut methods = BTreeSet::new();
    let mut service = "";
    for line in proto.lines().map(str::trim) {
        let name_after =
            |word: &str| line.strip_prefix(word).and_then(|rest| rest.split([' ', '(']).next());
        if let Some(name) = name_after("service ") {
            service = name;
        } else if let Some(name) = name_after("rpc ") {
            methods.insert(format!("{service}/{name}"));
        }
    }
    assert!(methods.len() >= 17, "the test found too few methods: {methods:?}");
    let (plain, listed): (Vec<_>, Vec<_>) =
        rows().map(|(method, _)| method.to_owned()).partition(|method| method.starts_with("GET "));
    assert_eq!(
        listed.into_iter().collect::<BTreeSet<_>>(),
        methods,
        "decide who may call a new method, and add it to the table"
    );
    let routes = fs::read_to_string(root.join("src/drivers/api/mod.rs"))
        .expect("the source file exists")
        .matches(".plain(")
        .count();
    assert_eq!(
        plain.len(),
        routes,
        "decide who may use a new plain route, and add it to the table"
    );
}

/// Calls a method with a harmless request, so that nothing changes even if the call is allowed.
async fn call(method: &str, channel: &Channel) -> Result<(), Status> {
    let mut disco = channel.admin_client();
    let mut join = channel.join_client();
    let mut peer = channel.peer_client();
    let logs = || v1::LogsRequest { service: "none".into(), ..Default::default() };
    match method {
        "Disco/Write" => {
            disco.write(v1::WriteRequest { client: 1, ..Default::default() }).await.map(drop)
        }
        "Disco/Read" => disco.read(v1::ReadRequest::default()).await.map(drop),
        "Disco/Watch" => disco.watch(v1::ReadRequest::default()).await.map(drop),
        "Disco/Plan" => disco.plan(v1::PlanRequest::default()).await.map(drop),
        "Disco/Eval" => disco
            .eval(v1::EvalRequest { expression: "1".into(), ..Default::default() })
            .await
            .map(drop),
        "Disco/Recover" => {
            disco.recover(v1::RecoverRequest { lost: vec!["nobody".into()] }).await.map(drop)
        }
        "Disco/Backup" => disco.backup(v1::BackupRequest::default()).await.map(drop),
        "Disco/Restore" => disco.restore(stream::empty()).await.map(drop),
        "Disco/Logs" => disco.logs(logs()).await.map(drop),
        "Disco/IssueAdmin" => disco.issue_admin(v1::IssueAdminRequest::default()).await.map(drop),
        "Disco/KeepProgram" => disco.keep_program(stream::empty()).await.map(drop),
        "Disco/Usage" => disco.usage(v1::UsageRequest::default()).await.map(drop),
        "Disco/UsageHistory" => disco.usage_history(v1::HistoryRequest::default()).await.map(drop),
        "Disco/Machine" => disco.machine(v1::MachineRequest::default()).await.map(drop),
        "Disco/Exec" => disco.exec(stream::empty()).await.map(drop),
        "Disco/PushImage" => disco.push_image(stream::empty()).await.map(drop),
        "Disco/ReadUpload" => disco.read_upload(v1::UploadRequest::default()).await.map(drop),
        "Disco/NewestImage" => {
            disco.newest_image(v1::ServiceName { name: "none".into() }).await.map(drop)
        }
        "Disco/Volume" => disco.volume(stream::empty()).await.map(drop),
        "Disco/Tunnel" => disco.tunnel(stream::empty()).await.map(drop),
        "Disco/Program" => disco.program(v1::ProgramRequest::default()).await.map(drop),
        "Join/Join" => {
            let signed = Some(v1::SignedJoin::default());
            join.join(v1::JoinRequest { signed, ..v1::JoinRequest::default() }).await.map(drop)
        }
        "Fleet/Statement" => channel.fleet_client().statement(v1::Done {}).await.map(drop),
        "Fleet/Readmit" => {
            channel.fleet_client().readmit(v1::ReadmitRequest::default()).await.map(drop)
        }
        "DeviceUpgrade/Check" => {
            // The leader records the version that a device names, so name the true one.
            let check =
                v1::DeviceCheck { version: env!("DISCO_VERSION").into(), ..Default::default() };
            channel.device_upgrade_client().check(check).await.map(drop)
        }
        "DeviceUpgrade/Download" => {
            channel.device_upgrade_client().download(v1::DownloadRequest::default()).await.map(drop)
        }
        "Peer/Raft" => peer.raft(stream::empty()).await.map(drop),
        "Peer/Snapshot" => peer.snapshot(stream::empty()).await.map(drop),
        "Peer/Report" => peer.report(v1::ReportRequest::default()).await.map(drop),
        "Peer/Echo" => peer.echo(v1::EchoData::default()).await.map(drop),
        "Peer/Invite" => peer.invite(v1::Invitation::default()).await.map(drop),
        "Peer/Callbacks" => peer.callbacks(v1::Done {}).await.map(drop),
        "Peer/RingDevice" => peer.ring_device(v1::RingRequest::default()).await.map(drop),
        "Peer/Enlist" => {
            peer.enlist(v1::AddMemberRequest { member: 1, keyring: vec![] }).await.map(drop)
        }
        "Peer/Discharge" => peer.discharge(v1::RemoveMemberRequest::default()).await.map(drop),
        "Peer/Renew" => peer.renew(v1::RenewRequest::default()).await.map(drop),
        "Peer/TaskLogs" => peer.task_logs(logs()).await.map(drop),
        "Peer/KeepProgram" => peer.keep_program(stream::empty()).await.map(drop),
        "Peer/NodeUsage" => peer.node_usage(v1::NodeUsageRequest::default()).await.map(drop),
        "Peer/NodeHistory" => peer.node_history(v1::HistoryRequest::default()).await.map(drop),
        "Peer/NodeMirror" => peer.node_mirror(v1::MirrorCall::default()).await.map(drop),
        "Peer/NodeMachine" => peer.node_machine(v1::MachineRequest::default()).await.map(drop),
        "Peer/NodeVolume" => peer.node_volume(stream::empty()).await.map(drop),
        "Peer/TaskExec" => peer.task_exec(stream::empty()).await.map(drop),
        "Peer/TaskTunnel" => peer.task_tunnel(stream::empty()).await.map(drop),
        "Peer/ImageDocuments" => peer.image_documents(v1::ImageQuery::default()).await.map(drop),
        "Peer/ImageFile" => peer.image_file(v1::ImageFileRequest::default()).await.map(drop),
        "Peer/CopyImage" => peer.copy_image(v1::CopyImageRequest::default()).await.map(drop),
        "Peer/Program" => {
            let cluster_feature_level = disco_model::cluster::program::FEATURE_LEVEL_MIN;
            peer.program(v1::ProgramRequest { cluster_feature_level, ..Default::default() })
                .await
                .map(drop)
        }
        "Peer/Forward" => peer.forward(v1::ForwardRequest::default()).await.map(drop),
        "GET /artifact/" => {
            let request = http::Request::get(format!("/artifact/{}", "0".repeat(64)))
                .body(Body::empty())
                .expect("a valid path");
            match channel.clone().call(request).await?.status() {
                http::StatusCode::NOT_FOUND => Ok(()),
                http::StatusCode::FORBIDDEN => Err(Status::permission_denied("token")),
                http::StatusCode::TOO_MANY_REQUESTS => Err(Status::resource_exhausted("too many")),
                other => panic!("{other}"),
            }
        }
        other => panic!("the table has `{other}`, which this test cannot call"),
    }
}

/// Calls the method, and returns the answer in the notation of `TABLE`. Callers without a
/// certificate share a rate limit, so this function waits and retries if the limit is reached.
async fn told(method: &str, channel: &Channel) -> String {
    loop {
        let Err(status) = call(method, channel).await else { return "yes".into() };
        let code = status
            .metadata()
            .get("disco-code")
            .map_or("", |code| code.to_str().expect("codes are ASCII"));
        match (status.code(), code) {
            // For the first download, a busy debug build reads its whole program.
            (Code::ResourceExhausted | Code::DeadlineExceeded, _) => {
                async_io::Timer::after(Duration::from_millis(100)).await
            }
            (Code::Unavailable, "") if status.message().contains("refuses our certificate") => {
                return "tls".into();
            }
            (Code::PermissionDenied, "") => return status.message().into(),
            (Code::Unauthenticated, "") => return "unauthenticated".into(),
            (_, "unauthenticated" | "denied" | "removed" | "revoked" | "unlisted") => {
                return code.into();
            }
            // The call is allowed. Only the content of this request is invalid.
            (Code::InvalidArgument | Code::NotFound, _) => return "yes".into(),
            _ => panic!("{method}: {status:?}"),
        };
    }
}

/// A caller with a certificate that the leader has issued for this request.
fn limited(leader: &Daemon, asked: v1::IssueAdminRequest) -> Intruder {
    let key = disco_pki::new_key();
    let asked =
        v1::IssueAdminRequest { csr: disco_pki::new_csr(&key).expect("the key is valid"), ..asked };
    let issued = testkit::daemon::block_on(async |spawner: Spawner| {
        Channel::unix(spawner, leader.data().join("control.sock"), testkit::daemon::patient())
            .admin_client()
            .issue_admin(asked)
            .await
    });
    Intruder::showing(issued.expect("the leader issues it").into_inner().certificate, key)
}

/// Starts the cluster, and makes a caller for each column of `TABLE` except the last column, which
/// is the control socket.
fn stage() -> (Vec<Daemon>, Vec<(&'static str, Intruder)>) {
    let leader = Daemon::originate();
    leader.until("the node leads", |status| status.leader.is_some());
    let foreign = Daemon::originate();
    let join = |name: &str, role: &str| Daemon::join(name, &leader.token(role), &[&leader.address]);
    let manager = join("manager", "manager");
    let worker = join("worker", "worker");
    let device = join("device", "device");
    let removed = join("removed", "worker");
    let status = leader.until("a voter, a learner, two workers and a device", |status| {
        status.nodes.iter().filter(|node| node.state == "ready").count() == 5
            && status.learners.len() == 1
    });
    foreign.until("the node leads", |status| status.leader.is_some());
    let authority = stolen_authority(&leader);
    let long_ago = 1_000_000_000_000;
    let id = status
        .nodes
        .iter()
        .find(|node| node.name == "worker")
        .expect("the node has joined")
        .id
        .parse()
        .expect("a valid id");
    let key = KeyFiles::new(&worker.data()).key().expect("the node has joined");
    let expired = authority
        .sign_node(id, &public_key(&key).expect("a valid key"), long_ago)
        .expect("32 bytes");
    let callers = vec![
        ("none", Intruder::stranger()),
        ("foreign", Intruder::let_in(&foreign)),
        ("removed", Intruder::posing_as(&removed)),
        ("worker", Intruder::posing_as(&worker)),
        ("device", Intruder::posing_as(&device)),
        ("expired", Intruder::showing(expired, key)),
        ("manager", Intruder::posing_as(&manager)),
        ("leader", Intruder::posing_as(&leader)),
        ("admin", Intruder::let_in(&leader)),
        ("revoked", {
            let (certificate, key) = leader.admin_called("revoked");
            Intruder::showing(certificate, key)
        }),
        ("forged", Intruder::admin(&authority, now_ms())),
        (
            "deploy",
            limited(
                &leader,
                v1::IssueAdminRequest { deploy: Some(String::new()), ..Default::default() },
            ),
        ),
        ("read", limited(&leader, v1::IssueAdminRequest { read: true, ..Default::default() })),
    ];
    leader.revoke("revoked").expect("another administrator remains");
    leader
        .write(v1::write_request::Op::NodeRemove(v1::NodeRemove { node: "removed".into() }))
        .expect("the leader removes the node");
    until("the removed node is not listed any more", BOUND, || {
        (leader.status().ok()?.nodes.len() == 4).then_some(())
    });
    leader.until("the device has named its release", |status| {
        status.nodes.iter().any(|node| node.is_device() && !node.release.is_empty())
    });
    (vec![leader, foreign, manager, worker, device, removed], callers)
}

#[test]
fn each_caller_may_call_what_the_table_says_and_nothing_else() {
    let (nodes, callers) = stage();
    let leader = &nodes[0];
    let before = leader.picture();
    let columns =
        cells(TABLE.trim_matches('\n').lines().next().expect("the first line names the callers")).1;
    let names: Vec<&str> = callers.iter().map(|(name, _)| *name).chain(["socket"]).collect();
    assert_eq!(names, columns);
    let wrong = testkit::daemon::block_on(async |spawner: Spawner| {
        let socket = Channel::unix(
            spawner.clone(),
            leader.data().join("control.sock"),
            testkit::daemon::patient(),
        );
        let channels = callers
            .iter()
            .map(|(_, caller)| caller.channel(&spawner, &leader.address))
            .chain([socket]);
        // All callers ask at the same time, because some of them have to wait for answers.
        let asking: Vec<_> = (0..)
            .zip(channels)
            .map(|(column, channel)| {
                spawner.0.spawn(async move {
                    let mut wrong = Vec::new();
                    for (method, cells) in rows() {
                        let answer = told(method, &channel).await;
                        if answer != cells[column] {
                            wrong.push(format!(
                                "{method} by {}: {answer}, not {}",
                                caller_of(column),
                                cells[column]
                            ));
                        }
                    }
                    wrong
                })
            })
            .collect();
        let mut wrong = Vec::new();
        for caller in asking {
            wrong.extend(caller.await);
        }
        wrong
    });
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let deployer = &callers.iter().find(|(name, _)| *name == "deploy").expect("the table has it").1;
    let refused = testkit::daemon::block_on(async |spawner: Spawner| {
        let logs =
            v1::LogsRequest { service: "shop/web".into(), removed: true, ..Default::default() };
        deployer.channel(&spawner, &leader.address).admin_client().logs(logs).await.err()
    });
    assert_eq!(
        refused.as_ref().map(proto::wire::refusal::code_of),
        Some("denied"),
        "the logs of another project"
    );
    for (name, caller) in callers.iter().filter(|(name, _)| ["deploy", "read"].contains(name)) {
        let refused = testkit::daemon::block_on(async |spawner: Spawner| {
            let prune = v1::MachineRequest { delete_caches: true, ..Default::default() };
            caller.channel(&spawner, &leader.address).admin_client().machine(prune).await.err()
        });
        assert_eq!(
            refused.as_ref().map(proto::wire::refusal::code_of),
            Some("denied"),
            "the login `{name}` deletes a node's caches"
        );
        let refused = testkit::daemon::block_on(async |spawner: Spawner| {
            let trials = v1::UsageRequest { tries_containers: true, ..Default::default() };
            caller.channel(&spawner, &leader.address).admin_client().usage(trials).await.err()
        });
        assert_eq!(
            refused.as_ref().map(proto::wire::refusal::code_of),
            Some("denied"),
            "the login `{name}` starts trials of containers"
        );
    }
    assert_eq!(leader.picture(), before, "the calls must not change anything");
}

fn caller_of(column: usize) -> &'static str {
    cells(TABLE.trim_matches('\n').lines().next().expect("the first line names the callers")).1
        [column]
}
