//! The environment for the tests in `wire.rs`: certificate authorities, a small service, and
//! channels to it.

use std::{
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    pin::Pin,
    sync::{Arc, Mutex, atomic::AtomicBool, atomic::Ordering},
    time::Duration,
};

use futures_lite::{AsyncReadExt, AsyncWriteExt, Stream, StreamExt, stream};
use proto::{
    Caller, CallerStatusHandle, Channel, ChannelLimits, Listener, Routes, ServerLimits, Spawner,
    v1::{self, ReadReply, ReadRequest, read_reply, read_request::Query},
};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    PKCS_ED25519,
};
use rustls::{
    RootCertStore,
    client::WebPkiServerVerifier,
    pki_types::{CertificateDer, PrivateKeyDer},
    server::WebPkiClientVerifier,
    sign::{CertifiedKey, SingleCertAndKey},
};
use smol::Async;
use tonic::{Request, Response, Status, Streaming};

type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Authority {
        let key = KeyPair::generate_for(&PKCS_ED25519).expect("ring makes keys");
        let mut params =
            CertificateParams::new(Vec::new()).expect("an empty list of names is valid");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Authority(CertifiedIssuer::self_signed(params, key).expect("signs itself"))
    }

    fn identity(&self) -> Identity {
        let key = KeyPair::generate_for(&PKCS_ED25519).expect("ring makes keys");
        let mut params =
            CertificateParams::new(vec![proto::SERVER_NAME.to_owned()]).expect("a DNS name");
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &self.0).expect("signs");
        (
            vec![certificate.der().clone()],
            PrivateKeyDer::try_from(key.serialize_der()).expect("PKCS#8"),
        )
    }

    fn roots(&self) -> Arc<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).expect("a CA");
        Arc::new(roots)
    }
}

pub struct Stage {
    pub spawner: Spawner,
    cluster_ca: Authority,
    other_ca: Authority,
    /// New servers speak only HTTP/2.
    pub is_earlier_release: bool,
    servers: Mutex<Vec<smol::Task<std::io::Result<()>>>>,
}

/// Runs a test on its own executor, for at most a minute.
pub fn run(test: impl AsyncFnOnce(Stage)) {
    let executor = Arc::new(smol::Executor::new());
    let stage = Stage {
        spawner: Spawner(Arc::clone(&executor)),
        cluster_ca: Authority::new(),
        other_ca: Authority::new(),
        is_earlier_release: false,
        servers: Mutex::default(),
    };
    smol::block_on(executor.run(futures_lite::future::or(test(stage), async {
        smol::Timer::after(Duration::from_secs(60)).await;
        panic!("the test took longer than a minute");
    })));
}

pub fn limits() -> ServerLimits {
    ServerLimits::default()
}

impl Stage {
    pub fn listen(&self, limits: ServerLimits) -> SocketAddr {
        self.listen_at(([127, 0, 0, 1], 0).into(), limits)
    }

    pub fn listen_at(&self, address: SocketAddr, limits: ServerLimits) -> SocketAddr {
        let (chain, key) = self.cluster_ca.identity();
        let certified =
            CertifiedKey::from_der(chain, key, &proto::crypto_provider()).expect("belong together");
        let clients = WebPkiClientVerifier::builder_with_provider(
            self.cluster_ca.roots(),
            proto::crypto_provider(),
        )
        .allow_unauthenticated()
        .build()
        .expect("has roots");
        let mut tls = proto::server_config(Arc::new(SingleCertAndKey::from(certified)), clients);
        if self.is_earlier_release {
            Arc::make_mut(&mut tls).alpn_protocols = vec![b"h2".to_vec()];
        }
        let listener = Listener::tcp(address, tls).expect("free");
        let address = listener.address().expect("is TCP");
        self.serve(listener, limits);
        address
    }

    pub fn listen_unix(&self, path: &Path) {
        self.serve(Listener::unix(path).expect("makes the file"), limits());
    }

    fn serve(&self, listener: Listener, limits: ServerLimits) {
        let own = Spawner(Arc::new(smol::Executor::new()));
        let service = Arc::new(Echo);
        let routes = Routes::new(&limits)
            .disco(Arc::clone(&service))
            .join(Arc::clone(&service))
            .peer(service);
        let serving = proto::serve(own.clone(), listener, routes, limits);
        let executor = Arc::clone(&own.0);
        self.servers
            .lock()
            .expect("no panic")
            .push(self.spawner.0.spawn(async move { executor.run(serving).await }));
    }

    /// Stops all servers: nothing listens any more, and open connections get no answers.
    pub async fn close(&self) {
        let servers = std::mem::take(&mut *self.servers.lock().expect("no panic"));
        for server in servers {
            server.cancel().await;
        }
    }

    pub fn channel(&self, address: SocketAddr) -> Channel {
        self.channel_with(address, |_| {})
    }

    pub fn channel_with(
        &self,
        address: SocketAddr,
        change: impl FnOnce(&mut ChannelLimits),
    ) -> Channel {
        let mut limits = ChannelLimits::default();
        change(&mut limits);
        self.channel_as(address, Some(self.cluster_ca.identity()), &self.cluster_ca, limits)
    }

    /// A client that shows no certificate.
    pub fn stranger(&self, address: SocketAddr) -> Channel {
        self.channel_as(address, None, &self.cluster_ca, ChannelLimits::default())
    }

    /// A client that shows a certificate from another authority.
    pub fn with_certificate_of_other_ca(&self, address: SocketAddr) -> Channel {
        self.channel_as(
            address,
            Some(self.other_ca.identity()),
            &self.cluster_ca,
            ChannelLimits::default(),
        )
    }

    /// A client that trusts only another authority.
    pub fn trusting_other_ca(&self, address: SocketAddr) -> Channel {
        self.channel_as(
            address,
            Some(self.cluster_ca.identity()),
            &self.other_ca,
            ChannelLimits::default(),
        )
    }

    fn tls(&self, identity: Option<Identity>, trusted: &Authority) -> Arc<rustls::ClientConfig> {
        let servers =
            WebPkiServerVerifier::builder_with_provider(trusted.roots(), proto::crypto_provider())
                .build()
                .expect("has roots");
        proto::client_config(identity, servers).expect("key and certificate belong together")
    }

    fn channel_as(
        &self,
        address: SocketAddr,
        identity: Option<Identity>,
        trusted: &Authority,
        limits: ChannelLimits,
    ) -> Channel {
        Channel::tcp(self.spawner.clone(), address.to_string(), self.tls(identity, trusted), limits)
    }

    /// Opens connections that finish the TLS handshake and then send no request.
    pub async fn idle_tls(
        &self,
        address: SocketAddr,
        count: usize,
    ) -> Vec<futures_rustls::client::TlsStream<Async<TcpStream>>> {
        let connector = futures_rustls::TlsConnector::from(
            self.tls(Some(self.cluster_ca.identity()), &self.cluster_ca),
        );
        let mut open = Vec::new();
        for _ in 0..count {
            let socket = Async::<TcpStream>::connect(address).await.expect("listening");
            let name = proto::SERVER_NAME.try_into().expect("a DNS name");
            open.push(
                connector.connect(name, socket).await.expect("the server accepts the certificate"),
            );
        }
        open
    }
}

pub fn text(reply: &ReadReply) -> String {
    match &reply.result {
        Some(read_reply::Result::KvValue(value)) => {
            String::from_utf8(value.value.clone().unwrap_or_default()).expect("is text")
        }
        other => panic!("not a value: {other:?}"),
    }
}

/// A service that returns the key of each request. Three keys are special: `sleep` delays a read,
/// `slow` delays each message of a stream, and `hang` makes a stream send nothing.
struct Echo;

fn key(request: ReadRequest) -> String {
    match request.query {
        Some(Query::KvGet(get)) => get.key,
        _ => String::new(),
    }
}

type Lines = Pin<Box<dyn Stream<Item = Result<v1::LogLine, Status>> + Send>>;
type Outputs = Pin<Box<dyn Stream<Item = Result<v1::ExecOutput, Status>> + Send>>;
type Pieces = Pin<Box<dyn Stream<Item = Result<v1::TunnelPiece, Status>> + Send>>;
type Replies = Pin<Box<dyn Stream<Item = Result<ReadReply, Status>> + Send>>;

#[tonic::async_trait]
impl v1::disco_server::Disco for Echo {
    async fn machine(
        &self,
        _: Request<v1::MachineRequest>,
    ) -> Result<Response<v1::MachineReply>, Status> {
        Ok(Response::new(v1::MachineReply::default()))
    }

    async fn write(
        &self,
        _request: Request<v1::WriteRequest>,
    ) -> Result<Response<v1::WriteReply>, Status> {
        Ok(Response::new(v1::WriteReply::default()))
    }

    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadReply>, Status> {
        let caller = request
            .extensions()
            .get::<Caller>()
            .expect("the server adds the caller to every request")
            .clone();
        // Mark the caller as known, as a real service does when it recognizes a caller.
        request
            .extensions()
            .get::<CallerStatusHandle>()
            .expect("the server adds the handle to every request")
            .set(true);
        let key = key(request.into_inner());
        if key == "sleep" {
            smol::Timer::after(Duration::from_secs(5)).await;
        }
        let who = match (caller.certificate, caller.uid) {
            (Some(_), _) => "with certificate".to_owned(),
            (None, Some(uid)) => format!("uid {uid}"),
            (None, None) => "without certificate".to_owned(),
        };
        let value = v1::KvValue { value: Some(format!("{key}, {who}").into_bytes()), version: 1 };
        Ok(Response::new(ReadReply { index: 1, result: Some(read_reply::Result::KvValue(value)) }))
    }

    type WatchStream = Replies;

    async fn watch(&self, request: Request<ReadRequest>) -> Result<Response<Replies>, Status> {
        let replies = stream::iter(0..5).map(|index| Ok(ReadReply { index, result: None }));
        Ok(Response::new(match key(request.into_inner()).as_str() {
            "slow" => Box::pin(replies.then(|reply| async {
                smol::Timer::after(Duration::from_millis(80)).await;
                reply
            })),
            "hang" => Box::pin(stream::pending()),
            _ => Box::pin(replies),
        }))
    }

    async fn plan(
        &self,
        _request: Request<v1::PlanRequest>,
    ) -> Result<Response<v1::PlanReply>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn recover(
        &self,
        _: Request<v1::RecoverRequest>,
    ) -> Result<Response<v1::RecoverReply>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn eval(
        &self,
        _request: Request<v1::EvalRequest>,
    ) -> Result<Response<v1::EvalReply>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    type LogsStream = Lines;
    type ExecStream = Outputs;

    async fn exec(
        &self,
        _: Request<tonic::Streaming<v1::ExecInput>>,
    ) -> Result<Response<Outputs>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    type TunnelStream = Pieces;

    async fn tunnel(
        &self,
        request: Request<tonic::Streaming<v1::TunnelPiece>>,
    ) -> Result<Response<Pieces>, Status> {
        Ok(Response::new(Box::pin(request.into_inner())))
    }

    type PushImageStream = Pin<Box<dyn Stream<Item = Result<v1::PushProgress, Status>> + Send>>;

    async fn push_image(
        &self,
        _: Request<tonic::Streaming<v1::ImagePiece>>,
    ) -> Result<Response<Self::PushImageStream>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    type VolumeStream = Pin<Box<dyn Stream<Item = Result<v1::VolumeOutput, Status>> + Send>>;

    async fn volume(
        &self,
        _: Request<tonic::Streaming<v1::VolumeInput>>,
    ) -> Result<Response<Self::VolumeStream>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    type BackupStream = Pin<Box<dyn Stream<Item = Result<v1::BackupPiece, Status>> + Send>>;

    async fn backup(
        &self,
        _: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn restore(
        &self,
        _: Request<tonic::Streaming<v1::BackupPiece>>,
    ) -> Result<Response<v1::Done>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    type ReadUploadStream = Pin<Box<dyn Stream<Item = Result<v1::FilePiece, Status>> + Send>>;
    async fn read_upload(
        &self,
        _: Request<v1::UploadRequest>,
    ) -> Result<Response<Self::ReadUploadStream>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn newest_image(
        &self,
        _: Request<v1::ServiceName>,
    ) -> Result<Response<v1::NewestImageReply>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    type UsageHistoryStream = Pin<Box<dyn Stream<Item = Result<v1::HistoryReply, Status>> + Send>>;

    async fn usage_history(
        &self,
        _: Request<v1::HistoryRequest>,
    ) -> Result<Response<Self::UsageHistoryStream>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn usage(
        &self,
        _: Request<v1::UsageRequest>,
    ) -> Result<Response<v1::UsageReply>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn logs(&self, _request: Request<v1::LogsRequest>) -> Result<Response<Lines>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn keep_program(
        &self,
        _: Request<tonic::Streaming<v1::ProgramPiece>>,
    ) -> Result<Response<v1::Done>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn program(
        &self,
        _: Request<v1::ProgramRequest>,
    ) -> Result<Response<v1::ProgramReply>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn issue_admin(
        &self,
        _request: Request<v1::IssueAdminRequest>,
    ) -> Result<Response<v1::IssueAdminReply>, Status> {
        Err(Status::unimplemented("not in this test"))
    }
}

#[tonic::async_trait]
impl v1::join_server::Join for Echo {
    async fn join(
        &self,
        _request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinReply>, Status> {
        Ok(Response::new(v1::JoinReply::default()))
    }
}

#[tonic::async_trait]
impl v1::peer_server::Peer for Echo {
    async fn node_machine(
        &self,
        _: Request<v1::MachineRequest>,
    ) -> Result<Response<v1::MachineReply>, Status> {
        Ok(Response::new(v1::MachineReply::default()))
    }

    async fn invite(&self, _: Request<v1::Invitation>) -> Result<Response<v1::Done>, Status> {
        Ok(Response::new(v1::Done {}))
    }

    async fn raft(
        &self,
        request: Request<Streaming<v1::RaftBatch>>,
    ) -> Result<Response<v1::Done>, Status> {
        let mut batches = request.into_inner();
        let mut next = 0;
        while let Some(batch) = batches.message().await? {
            assert_eq!(batch.to_member, next, "in order");
            next += 1;
        }
        if next == 100 {
            Ok(Response::new(v1::Done {}))
        } else {
            Err(Status::data_loss(format!("{next} of 100 batches")))
        }
    }

    async fn echo(&self, request: Request<v1::EchoData>) -> Result<Response<v1::EchoData>, Status> {
        Ok(Response::new(request.into_inner()))
    }

    async fn ring_device(&self, _: Request<v1::RingRequest>) -> Result<Response<v1::Done>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    type CallbacksStream = Pin<Box<dyn Stream<Item = Result<v1::CallbackRequest, Status>> + Send>>;

    async fn callbacks(
        &self,
        _: Request<v1::Done>,
    ) -> Result<Response<Self::CallbacksStream>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    type NodeVolumeStream = Pin<Box<dyn Stream<Item = Result<v1::VolumeOutput, Status>> + Send>>;

    async fn node_volume(
        &self,
        _: Request<Streaming<v1::VolumeInput>>,
    ) -> Result<Response<Self::NodeVolumeStream>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn snapshot(
        &self,
        _request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Result<Response<v1::Done>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn report(
        &self,
        _request: Request<v1::ReportRequest>,
    ) -> Result<Response<v1::ReportReply>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn enlist(
        &self,
        _request: Request<v1::AddMemberRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn discharge(
        &self,
        _request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn renew(
        &self,
        _request: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::RenewReply>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    type TaskLogsStream = Lines;
    type TaskExecStream = Outputs;

    async fn task_exec(
        &self,
        _: Request<tonic::Streaming<v1::ExecInput>>,
    ) -> Result<Response<Outputs>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    type TaskTunnelStream = Pieces;

    async fn task_tunnel(
        &self,
        _: Request<tonic::Streaming<v1::TunnelPiece>>,
    ) -> Result<Response<Pieces>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn node_mirror(
        &self,
        _: Request<v1::MirrorCall>,
    ) -> Result<Response<v1::MirrorCall>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    type NodeHistoryStream = Pin<Box<dyn Stream<Item = Result<v1::HistoryBlock, Status>> + Send>>;

    async fn node_history(
        &self,
        _: Request<v1::HistoryRequest>,
    ) -> Result<Response<Self::NodeHistoryStream>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn node_usage(
        &self,
        _: Request<v1::NodeUsageRequest>,
    ) -> Result<Response<v1::NodeUsage>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn task_logs(
        &self,
        _request: Request<v1::LogsRequest>,
    ) -> Result<Response<Lines>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn keep_program(
        &self,
        _: Request<tonic::Streaming<v1::ProgramPiece>>,
    ) -> Result<Response<v1::Done>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn program(
        &self,
        _: Request<v1::ProgramRequest>,
    ) -> Result<Response<v1::ProgramReply>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    type ImageFileStream = Pin<Box<dyn Stream<Item = Result<v1::FilePiece, Status>> + Send>>;
    type CopyImageStream = Pin<Box<dyn Stream<Item = Result<v1::CopyProgress, Status>> + Send>>;

    async fn image_documents(
        &self,
        _: Request<v1::ImageQuery>,
    ) -> Result<Response<v1::ImageDocumentsReply>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn image_file(
        &self,
        _: Request<v1::ImageFileRequest>,
    ) -> Result<Response<Self::ImageFileStream>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn copy_image(
        &self,
        _: Request<v1::CopyImageRequest>,
    ) -> Result<Response<Self::CopyImageStream>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn forward(
        &self,
        _request: Request<v1::ForwardRequest>,
    ) -> Result<Response<v1::ForwardReply>, Status> {
        Ok(Response::new(v1::ForwardReply::default()))
    }
}

/// Forwards data until the test freezes it. Then the relay keeps its connections open but forwards
/// nothing, like a peer that lost its network.
pub struct Relay {
    pub address: SocketAddr,
    frozen: Arc<AtomicBool>,
    executor: Arc<smol::Executor<'static>>,
    stop: Option<smol::channel::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Relay {
    pub fn to(target: SocketAddr) -> Relay {
        let listener = Async::<TcpListener>::bind(([127, 0, 0, 1], 0)).expect("free");
        let address = listener.get_ref().local_addr().expect("bound");
        let frozen = Arc::new(AtomicBool::new(false));
        let executor = Arc::new(smol::Executor::new());
        let inner = Arc::clone(&executor);
        let is_frozen = Arc::clone(&frozen);
        executor
            .spawn(async move {
                while let Ok((client, _)) = listener.accept().await {
                    let server = Async::<TcpStream>::connect(target).await.expect("listening");
                    let client = Arc::new(client);
                    let server = Arc::new(server);
                    inner
                        .spawn(pass(
                            Arc::clone(&client),
                            Arc::clone(&server),
                            Arc::clone(&is_frozen),
                        ))
                        .detach();
                    inner.spawn(pass(server, client, Arc::clone(&is_frozen))).detach();
                }
            })
            .detach();
        let (stop, stopped) = smol::channel::bounded::<()>(1);
        let runner = Arc::clone(&executor);
        let thread = std::thread::spawn(move || {
            let _ = smol::block_on(runner.run(stopped.recv()));
        });
        Relay { address, frozen, executor, stop: Some(stop), thread: Some(thread) }
    }

    pub fn freeze(&self) {
        self.frozen.store(true, Ordering::Release);
        debug_assert!(!self.executor.is_empty(), "the executor still runs the connections");
    }

    pub fn thaw(&self) {
        self.frozen.store(false, Ordering::Release);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

async fn pass(from: Arc<Async<TcpStream>>, to: Arc<Async<TcpStream>>, frozen: Arc<AtomicBool>) {
    let mut buffer = [0; 4096];
    while let Ok(count) = (&*from).read(&mut buffer).await {
        while frozen.load(Ordering::Acquire) {
            smol::Timer::after(std::time::Duration::from_millis(50)).await;
        }
        if count == 0 || (&*to).write_all(&buffer[..count]).await.is_err() {
            break;
        }
    }
}
