//! Tests the client with a fake node: which requests the client sends, and how it interprets the
//! answers.

use super::*;
use crate::terminal::out::now_ms;
use disco_model::{base::ids::ClusterId, io::Keyring};
use disco_pki::{Authority, check_csr, new_key, pem, public_key};
use futures_lite::{StreamExt as _, stream};
use proto::{
    Listener, Routes, ServerLimits,
    v1::{self, disco_server::Disco, write_request},
};
use std::{
    collections::VecDeque,
    path::Path,
    pin::Pin,
    sync::{Arc, Mutex},
};
use tonic::Request;

/// A fake node. It answers writes with the prepared answers, in order, and records the client id
/// and the sequence number of each write.
#[derive(Clone, Default)]
pub struct FalseNode {
    answers: Arc<Mutex<VecDeque<Result<u64, Status>>>>,
    asked: Arc<Mutex<Vec<(u64, u64)>>>,
    /// The answers to `plan` and `eval` requests, in order.
    scripted: Arc<Mutex<VecDeque<Result<&'static str, Status>>>>,
    /// The answer to reads.
    pub status: Arc<Mutex<Option<v1::Status>>>,
    /// How many further reads get no answer.
    pub busy_reads: Arc<Mutex<u32>>,
    /// Whether the reads after those hang.
    hangs: Arc<Mutex<bool>>,
    /// The log indexes of the next answers to reads.
    pub read_indexes: Arc<Mutex<VecDeque<u64>>>,
    /// For each watch stream, the statuses that it sends, in order. After a `None`, the stream
    /// stays open and sends nothing. Without a `None`, the stream ends after the last status.
    pub streams: Arc<Mutex<VecDeque<Vec<Option<v1::Status>>>>>,
    /// If set, the node signs administrators' certificates with this CA.
    pub authority: Arc<Mutex<Option<Authority>>>,
}

#[tonic::async_trait]
impl Disco for FalseNode {
    type WatchStream =
        Pin<Box<dyn futures_lite::Stream<Item = Result<v1::ReadReply, Status>> + Send>>;
    type LogsStream = Pin<Box<dyn futures_lite::Stream<Item = Result<v1::LogLine, Status>> + Send>>;
    type BackupStream =
        Pin<Box<dyn futures_lite::Stream<Item = Result<v1::BackupPiece, Status>> + Send>>;
    type ExecStream =
        Pin<Box<dyn futures_lite::Stream<Item = Result<v1::ExecOutput, Status>> + Send>>;
    type VolumeStream =
        Pin<Box<dyn futures_lite::Stream<Item = Result<v1::VolumeOutput, Status>> + Send>>;
    type TunnelStream =
        Pin<Box<dyn futures_lite::Stream<Item = Result<v1::TunnelPiece, Status>> + Send>>;
    type PushImageStream =
        Pin<Box<dyn futures_lite::Stream<Item = Result<v1::PushProgress, Status>> + Send>>;

    async fn write(
        &self,
        request: Request<v1::WriteRequest>,
    ) -> Result<Response<v1::WriteReply>, Status> {
        let request = request.into_inner();
        self.asked.lock().unwrap().push((request.client, request.sequence));
        let answer = self.answers.lock().unwrap().pop_front().expect("no more writes than answers");
        answer.map(|index| Response::new(v1::WriteReply { index, result: None }))
    }
    async fn read(&self, _: Request<v1::ReadRequest>) -> Result<Response<v1::ReadReply>, Status> {
        if let left @ 1.. = &mut *self.busy_reads.lock().unwrap() {
            *left -= 1;
            return Err(Status::unavailable("busy"));
        }
        let hangs = *self.hangs.lock().unwrap();
        if hangs {
            return std::future::pending().await;
        }
        let index = self.read_indexes.lock().unwrap().pop_front().unwrap_or(1);
        let reply = status_reply(self.status.lock().unwrap().clone());
        Ok(Response::new(v1::ReadReply { index, ..reply }))
    }
    async fn watch(
        &self,
        _: Request<v1::ReadRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let Some(sends) = self.streams.lock().unwrap().pop_front() else {
            return Err(Status::unimplemented("not here"));
        };
        let stays_open = sends.contains(&None);
        let sent =
            stream::iter(sends.into_iter().flatten().map(|status| Ok(status_reply(Some(status)))));
        Ok(Response::new(if stays_open {
            Box::pin(sent.chain(stream::pending()))
        } else {
            Box::pin(sent)
        }))
    }
    async fn plan(&self, _: Request<v1::PlanRequest>) -> Result<Response<v1::PlanReply>, Status> {
        let change = |subject: &str| v1::PlannedChange {
            sign: "+".into(),
            subject: subject.into(),
            ..Default::default()
        };
        self.next_scripted().map(|subject| {
            Response::new(v1::PlanReply { changes: vec![change(subject)], ..Default::default() })
        })
    }
    async fn eval(
        &self,
        request: Request<v1::EvalRequest>,
    ) -> Result<Response<v1::EvalReply>, Status> {
        assert!(
            request.metadata().contains_key("grpc-timeout"),
            "the request must have its own time limit"
        );
        self.next_scripted()
            .map(|value| Response::new(v1::EvalReply { value: value.into(), ..Default::default() }))
    }
    async fn recover(
        &self,
        _: Request<v1::RecoverRequest>,
    ) -> Result<Response<v1::RecoverReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn logs(
        &self,
        _: Request<v1::LogsRequest>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn keep_program(
        &self,
        _: Request<tonic::Streaming<v1::ProgramPiece>>,
    ) -> Result<Response<v1::Done>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn exec(
        &self,
        _: Request<tonic::Streaming<v1::ExecInput>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn volume(
        &self,
        _: Request<tonic::Streaming<v1::VolumeInput>>,
    ) -> Result<Response<Self::VolumeStream>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn tunnel(
        &self,
        _: Request<tonic::Streaming<v1::TunnelPiece>>,
    ) -> Result<Response<Self::TunnelStream>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn push_image(
        &self,
        _: Request<tonic::Streaming<v1::ImagePiece>>,
    ) -> Result<Response<Self::PushImageStream>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn backup(
        &self,
        _: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn restore(
        &self,
        _: Request<tonic::Streaming<v1::BackupPiece>>,
    ) -> Result<Response<v1::Done>, Status> {
        Err(Status::unimplemented("not here"))
    }
    type ReadUploadStream =
        Pin<Box<dyn futures_lite::Stream<Item = Result<v1::FilePiece, Status>> + Send>>;
    async fn read_upload(
        &self,
        _: Request<v1::UploadRequest>,
    ) -> Result<Response<Self::ReadUploadStream>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn newest_image(
        &self,
        _: Request<v1::ServiceName>,
    ) -> Result<Response<v1::NewestImageReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn machine(
        &self,
        _: Request<v1::MachineRequest>,
    ) -> Result<Response<v1::MachineReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
    type UsageHistoryStream =
        Pin<Box<dyn futures_lite::Stream<Item = Result<v1::HistoryReply, Status>> + Send>>;
    async fn usage_history(
        &self,
        _: Request<v1::HistoryRequest>,
    ) -> Result<Response<Self::UsageHistoryStream>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn usage(
        &self,
        _: Request<v1::UsageRequest>,
    ) -> Result<Response<v1::UsageReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn program(
        &self,
        _: Request<v1::ProgramRequest>,
    ) -> Result<Response<v1::ProgramReply>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn issue_admin(
        &self,
        request: Request<v1::IssueAdminRequest>,
    ) -> Result<Response<v1::IssueAdminReply>, Status> {
        let authority = self.authority.lock().unwrap();
        let Some(authority) = authority.as_ref() else {
            return Err(Status::permission_denied("user 7 may not administer this node"));
        };
        let key = check_csr(&request.into_inner().csr)
            .map_err(|e| Status::invalid_argument(e.to_string()))?;
        Ok(Response::new(v1::IssueAdminReply {
            certificate: authority.sign_admin(&key, now_ms()).expect("the key was checked"),
            ca: authority.certificate().to_vec(),
            cluster_id: authority.cluster().to_string(),
            ..Default::default()
        }))
    }
}

impl FalseNode {
    fn next_scripted(&self) -> Result<&'static str, Status> {
        self.scripted.lock().unwrap().pop_front().expect("there is an answer for each request")
    }
}

fn status_reply(status: Option<v1::Status>) -> v1::ReadReply {
    v1::ReadReply { index: 1, result: status.map(v1::read_reply::Result::Status) }
}

/// A refusal with a `disco-code`, the machine-readable reason.
fn coded(status: Status, code: &'static str) -> Status {
    let mut status = status;
    status.metadata_mut().insert("disco-code", code.parse().unwrap());
    status
}

fn scale() -> write_request::Op {
    write_request::Op::Scale(v1::ScaleRequest { nodes: 3 })
}

/// Runs `play` with a client that knows two sockets. Nothing listens on the first one; the fake
/// node listens on the second one.
pub fn with_node<T>(
    answers: Vec<Result<u64, Status>>,
    play: impl AsyncFnOnce(&mut Client, &FalseNode) -> T,
) -> T {
    let dir = tempfile::tempdir().unwrap();
    let executor = Arc::new(smol::Executor::new());
    let spawner = Spawner(executor.clone());
    let node = FalseNode { answers: Arc::new(Mutex::new(answers.into())), ..FalseNode::default() };
    smol::block_on(executor.run(async {
        let path = dir.path().join("live.sock");
        let listener = Listener::unix(&path).unwrap();
        let service = Routes::new(&ServerLimits::default()).disco(Arc::new(node.clone()));
        let serving = executor.spawn(proto::serve(
            spawner.clone(),
            listener,
            service,
            ServerLimits::default(),
        ));
        let endpoint = |path: &Path| {
            let channel = Channel::unix(spawner.clone(), path.to_owned(), ChannelLimits::default());
            Endpoint::new(channel)
        };
        let endpoints = vec![endpoint(&dir.path().join("dead.sock")), endpoint(&path)];
        let mut client = Client::new(&spawner, Key::Socket, endpoints);
        let result = play(&mut client, &node).await;
        drop(serving);
        result
    }))
}

/// Starts `node` with the TLS identity `server`, and sends it a write from a client with the
/// identity `folder`. Returns the result of the write.
fn write_to(server: &Arc<TlsTrust>, node: &FalseNode, folder: &Identity) -> Result<u64, String> {
    try_write(server, node, folder).map_err(|error| error.failure("cannot write").in_one_line())
}

fn try_write(
    server: &Arc<TlsTrust>,
    node: &FalseNode,
    folder: &Identity,
) -> Result<u64, CallError> {
    let executor = Arc::new(smol::Executor::new());
    let spawner = Spawner(executor.clone());
    node.answers.lock().unwrap().push_back(Ok(7));
    smol::block_on(executor.run(async {
        let listener = Listener::tcp(([127, 0, 0, 1], 0).into(), server.server_tls()).unwrap();
        let address = listener.address().unwrap().to_string();
        let service = Routes::new(&ServerLimits::default()).disco(Arc::new(node.clone()));
        let _serving = executor.spawn(proto::serve(
            spawner.clone(),
            listener,
            service,
            ServerLimits::default(),
        ));
        let mut client = Client::with_certificate(folder, &[address], &spawner).unwrap();
        client.set_time_limits(TimeLimits {
            if_reachable: Duration::from_secs(10),
            if_unreachable: Duration::ZERO,
        });
        client.write(scale()).await.map(|reply| reply.index)
    }))
}

#[test]
fn a_write_goes_only_to_a_manager_that_the_folder_knows() {
    let authority = Authority::create(ClusterId(7), now_ms());
    let again = || Authority::open(&authority.key(), authority.certificate()).unwrap();
    let keyring = Keyring {
        ca_key: authority.key(),
        join_key: vec![0; 32],
        secrets_key: vec![0; 32],
        epoch: 0,
        next: None,
    };
    let key = new_key();
    let folder = |managers: &[u64]| Identity {
        ca_pem: pem::certificate_to_pem(authority.certificate()),
        certificate_pem: pem::certificate_to_pem(
            &authority.sign_admin(&public_key(&key).unwrap(), now_ms()).unwrap(),
        ),
        key_pem: pem::key_to_pem(&key),
        managers: managers.iter().copied().map(NodeId).collect(),
    };
    #[derive(Clone, Copy, PartialEq)]
    enum Is {
        Manager,
        Worker,
        /// A manager of an earlier release, whose certificate does not say that it is a manager.
        Older,
    }
    let unproven = Some("does not prove that it is a manager");
    let unknown = Some("is not one of the managers listed in this folder's .disco");
    // The server is node 1. An empty list of managers means that an earlier release wrote the
    // folder.
    for (who, managers, refused) in [
        (Is::Manager, &[1, 2][..], None),
        (Is::Manager, &[], None),
        (Is::Manager, &[2], unknown),
        (Is::Worker, &[1, 2], unproven),
        (Is::Worker, &[], unproven),
        (Is::Older, &[1, 2], Some("stop the nodes, install")),
        (Is::Older, &[], unproven),
        (Is::Older, &[2], unknown),
    ] {
        let own = new_key();
        let server = TlsTrust::new();
        let certificate =
            authority.sign_node(NodeId(1), &public_key(&own).unwrap(), now_ms()).unwrap();
        server.install(&certificate, &own, authority.certificate()).unwrap();
        server.set_keyring((who == Is::Manager).then_some(&keyring)).unwrap();
        let node = FalseNode::default();
        *node.authority.lock().unwrap() = (who == Is::Older).then(again);
        if who == Is::Manager && refused.is_none() {
            let long_ago = now_ms() - 2 * limits::ADMIN_CERTIFICATE_TTL_MS;
            let old = authority.sign_admin(&public_key(&key).unwrap(), long_ago).unwrap();
            let expired =
                Identity { certificate_pem: pem::certificate_to_pem(&old), ..folder(managers) };
            let error = try_write(&server, &FalseNode::default(), &expired).unwrap_err();
            assert!(error.is_certificate_refused(), "{error:?}");
            assert!(matches!(error, CallError::Unanswered { remedy: ConnectionHint::Expired, .. }));
        }
        let outcome = write_to(&server, &node, &folder(managers));
        match refused {
            None => assert_eq!(outcome, Ok(7), "{managers:?}"),
            Some(words) => {
                let error = outcome.expect_err("no allowed node answers");
                assert!(error.contains(words), "{error}");
                assert!(node.asked.lock().unwrap().is_empty(), "the server must not get the write");
            }
        }
    }
}

#[test]
fn managers_are_learned_from_a_node_with_a_leader() {
    let node = |id: &str, member: u64, state: &str, leader: bool| v1::Node {
        id: id.repeat(16),
        address: format!("{id}:5080"),
        member,
        state: state.into(),
        role: if member == 3 { "worker" } else { "manager" }.into(),
        leader,
        ..Default::default()
    };
    let nodes = vec![
        node("a", 1, "lost", false),
        node("b", 3, "ready", false),
        node("c", 2, "ready", true),
        node("d", 0, "ready", false),
    ];
    let status = v1::Status { leader: Some("c".repeat(16)), nodes, ..Default::default() };
    let roster = ManagerList::of(&status);
    assert_eq!(
        roster.addresses,
        ["c:5080", "b:5080", "a:5080"],
        "a learner must count as a manager, a worker must not"
    );
    assert_eq!(roster.ids.len(), 3);
    assert_eq!(ManagerList::of(&v1::Status { leader: None, ..status }), ManagerList::default());
}

#[test]
fn a_repeated_write_keeps_its_id() {
    let answers = vec![
        Err(Status::unavailable("no leader now")),
        Err(Status::resource_exhausted("busy")),
        Ok(7),
        Ok(8),
    ];
    with_node(answers, async |client, node| {
        assert_eq!(client.write(scale()).await.unwrap().index, 7);
        assert_eq!(client.write(scale()).await.unwrap().index, 8);
        let asked = node.asked.lock().unwrap().clone();
        let me = asked[0].0;
        assert_eq!(asked, [(me, 1), (me, 1), (me, 1), (me, 2)]);
        assert_eq!(client.preferred_endpoint, 1, "the endpoint that answered must be asked first");
    });
}

#[test]
fn an_expression_is_evaluated_only_once_even_if_the_answer_is_lost() {
    with_node(vec![], async |client, node| {
        let busy = || Err(coded(Status::resource_exhausted("too much to do"), "busy"));
        *node.scripted.lock().unwrap() = [busy(), busy(), Ok("2")].into();
        assert_eq!(
            client
                .eval(v1::EvalRequest { expression: "1 + 1".into(), ..Default::default() })
                .await
                .unwrap()
                .value,
            "2",
            "a busy node has not evaluated the expression, so the client may repeat it"
        );
        let lost = Err(coded(
            Status::unavailable("this node is no longer the leader; ask again"),
            "unavailable",
        ));
        *node.scripted.lock().unwrap() = [lost, Ok("never asked")].into();
        let error = client
            .eval(v1::EvalRequest { expression: "1 + 1".into(), ..Default::default() })
            .await
            .expect_err("an expression that may have been evaluated must not be sent again");
        assert_eq!(
            error.failure("cannot evaluate").in_one_line(),
            "cannot evaluate: this node is no longer the leader; ask again"
        );
        assert_eq!(node.scripted.lock().unwrap().len(), 1);
    });
}

#[test]
fn a_plan_is_requested_until_a_node_answers() {
    with_node(vec![], async |client, node| {
        *node.scripted.lock().unwrap() =
            [Err(Status::unavailable("no leader now")), Ok("service web")].into();
        assert_eq!(
            client.plan(v1::PlanRequest::default()).await.unwrap().changes[0].subject,
            "service web"
        );
    });
}

#[test]
fn a_refused_request_is_not_repeated() {
    with_node(
        vec![Err(Status::failed_precondition("there are never more than 16 instances"))],
        async |client, node| {
            let error = client.write(scale()).await.expect_err("the node refuses the write");
            let text =
                error.failure("cannot scale to 99").render(crate::terminal::text::Paint::off());
            assert_eq!(
                text,
                "error: cannot scale to 99\n  caused by: there are never more than 16 instances\n"
            );
            assert_eq!(node.asked.lock().unwrap().len(), 1);
        },
    );
}

#[test]
fn the_hint_depends_on_why_no_node_answered() {
    use proto::{ConnectionFailure, RejectedSide, wire::refusal::refuse};
    let failed = |rejected| {
        let mut cause = ConnectionFailure::from("in any words".to_owned());
        cause.rejected = rejected;
        TransportError { is_unsent: true, cause }.into_status(format_args!("cannot reach b:1"))
    };
    let theirs = |error: PkiError| failed(Some(RejectedSide::Theirs(Some(Arc::new(error)))));
    for (status, remedy) in [
        (failed(None), ConnectionHint::Start),
        (failed(Some(RejectedSide::Theirs(None))), ConnectionHint::Certificate),
        (failed(Some(RejectedSide::Ours)), ConnectionHint::Certificate),
        (refuse("busy", "in any words"), ConnectionHint::Busy),
        (refuse("unlisted", "in any words"), ConnectionHint::Certificate),
        (theirs(PkiError::NotAManager(NodeId(1))), ConnectionHint::Start),
        (theirs(PkiError::UnknownManager(NodeId(1))), ConnectionHint::UnknownManager),
        (
            refuse(
                "unavailable",
                "no leader accepted the request in time: it refuses our certificate",
            ),
            ConnectionHint::Start,
        ),
    ] {
        assert_eq!(ConnectionHint::of(&status), remedy, "{status:?}");
    }
}

#[test]
fn a_workers_own_socket_is_not_retried_for_long() {
    let worker = || Err(coded(Status::unavailable("this node is a worker"), "not_a_manager"));
    with_node(vec![worker(), worker(), worker(), worker(), worker()], async |client, node| {
        client.set_time_limits(TimeLimits {
            if_reachable: Duration::from_secs(3600),
            if_unreachable: Duration::from_millis(200),
        });
        client.write(scale()).await.expect_err("a worker does not become a manager");
        assert!(!node.asked.lock().unwrap().is_empty());
    });
}

#[test]
fn if_no_node_answers_the_error_names_every_address_and_reason() {
    with_node(vec![], async |client, _| {
        client.endpoints.remove(1);
        let dead = client.endpoints[0].address.clone();
        client.set_time_limits(TimeLimits {
            if_reachable: Duration::from_secs(10),
            if_unreachable: Duration::ZERO,
        });
        let error = client.write(scale()).await.expect_err("nothing listens there");
        assert!(error.is_unanswered());
        let text = error.failure("cannot scale to 3").render(crate::terminal::text::Paint::off());
        assert_eq!(
            text,
            format!(
                "error: cannot scale to 3\n  caused by: {dead}: no such file\nhint: --socket must \
                 name the control.sock of a running discod; most commands need a manager\n"
            )
        );
    });
}

#[test]
fn a_last_attempt_that_has_too_little_time_does_not_hide_the_nodes_reply() {
    with_node(vec![], async |client, node| {
        *node.busy_reads.lock().unwrap() = 1;
        *node.hangs.lock().unwrap() = true;
        client.set_time_limits(TimeLimits {
            if_reachable: Duration::from_secs(2),
            if_unreachable: Duration::ZERO,
        });
        let error = client.status(false).await.expect_err("the node has no status");
        let text = error.failure("cannot show the status").in_one_line();
        assert!(text.contains("live.sock: busy"), "{text}");
    });
}

#[test]
fn a_slow_node_gets_more_time_and_no_advice_to_restore() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("slow.sock");
    let listener = Listener::unix(&path).unwrap();
    let executor = Arc::new(smol::Executor::new());
    let spawner = Spawner(executor.clone());
    let short = slow_nodes::TIMED_OUT_AFTER;
    let mut client = Client::through_socket(path, &spawner);
    smol::block_on(executor.run(async {
        // Nothing serves the socket yet.
        client.set_time_limits(TimeLimits::both(short + retry::PAUSE_FIRST));
        let failure = client.write(scale()).await.unwrap_err().failure("cannot scale");
        assert_eq!(failure.remedy(), Some(OVERLOADED_HINT));
        assert!(client.is_overloaded());

        let node = FalseNode::default();
        node.answers.lock().unwrap().extend((0..8).map(|_| Ok(7)));
        let service = Routes::new(&ServerLimits::default()).disco(Arc::new(node));
        let _serving = executor.spawn(async move {
            // The delay is what is tested: it is longer than all usual limits.
            async_io::Timer::after(TimeLimits::default().if_reachable + short).await;
            proto::serve(spawner, listener, service, ServerLimits::default()).await
        });
        client.set_time_limits(TimeLimits::default());
        assert_eq!(client.write(scale()).await.unwrap().index, 7);
    }));
}
