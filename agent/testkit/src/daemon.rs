//! Real daemons for tests. Each has a temporary folder and its own loopback address, and ends when
//! it is dropped.

use crate::{
    programs,
    wait::{BOUND, until},
};
use disco_os::process::ProcessRecord;
use disco_pki::KeyFiles;
use proto::{Channel, ChannelLimits, Spawner, v1};
use rustls::{
    DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime},
};
use std::{
    fs,
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};
use tonic::Status;

/// A loopback address that no other test uses. Each test process has its own /24 subnet, and each
/// call returns another host in that subnet.
pub fn address() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let pid = std::process::id();
    loop {
        let host = NEXT.fetch_add(1, Ordering::Relaxed) % 249 + 1;
        // The local provider's instances use 127.64 and above.
        let address = format!("127.{}.{}.{host}:5080", 2 + pid % 62, pid / 62 % 256);
        if TcpListener::bind(&address).is_ok() {
            return address;
        }
    }
}

/// Runs a future to completion, on an executor that also drives the connections that the future
/// opens.
pub fn block_on<T>(work: impl AsyncFnOnce(Spawner) -> T) -> T {
    let executor = Arc::new(smol::Executor::new());
    smol::block_on(executor.run(async {
        let done = work(Spawner(executor.clone())).await;
        // The executor owns the open connections, and each connection holds a reference to the
        // executor. So wait until all connections are closed. Otherwise they would stay open for
        // ever, and a daemon serves only a limited number of connections.
        let closed = async {
            while !executor.is_empty() {
                async_io::Timer::after(Duration::from_millis(1)).await;
            }
        };
        let late = async {
            async_io::Timer::after(Duration::from_millis(200)).await;
        };
        futures_lite::future::or(closed, late).await;
        done
    }))
}

/// Limits for a test's channel to a node. The usual ones are too short for a busy machine.
pub fn patient() -> ChannelLimits {
    ChannelLimits {
        connect_timeout: BOUND,
        request_timeout: BOUND,
        ping_timeout: BOUND,
        ..ChannelLimits::default()
    }
}

/// Sends a request over a node's control socket.
pub fn ask<T>(
    socket: &Path,
    question: impl AsyncFnOnce(
        v1::disco_client::DiscoClient<Channel>,
    ) -> Result<tonic::Response<T>, Status>,
) -> Result<T, Status> {
    block_on(async |spawner| {
        question(Channel::unix(spawner, socket.to_owned(), patient()).admin_client()).await
    })
    .map(tonic::Response::into_inner)
}

/// One `discod` and its folder.
pub struct Daemon {
    folder: tempfile::TempDir,
    pub address: String,
    child: Option<Child>,
    /// A daemon that detached itself. It is not our child process, but we must end it.
    adopted: Option<ProcessRecord>,
    /// The network namespace in which the daemon runs, if it is not the test's own.
    namespace: Option<PathBuf>,
}

impl Daemon {
    /// The first node of a new cluster.
    pub fn originate() -> Daemon {
        let mut daemon = Daemon::new("originate = true\ncluster_name = \"test\"\nname = \"n1\"\n");
        daemon.start();
        daemon
    }

    /// A node that joins with a token.
    pub fn join(name: &str, token: &str, seeds: &[&str]) -> Daemon {
        let mut daemon =
            Daemon::new(&format!("name = \"{name}\"\ntoken = \"{token}\"\nseeds = {seeds:?}\n"));
        daemon.start();
        daemon
    }

    /// Writes the config of a daemon, but does not start it. Adds `listen`, `advertise` and
    /// `data_dir`.
    pub fn new(config: &str) -> Daemon {
        let address = address();
        // With the usual times, a stall of one second deposes the leader that a test counts on.
        let elections = "election_timeout_min = \"5s\"\nelection_timeout_max = \"7s\"\n";
        Daemon::placed(&address, &address, None, &format!("{elections}{config}"))
    }

    /// Like [`Daemon::new`], for a daemon that listens at `address` and that other nodes reach at
    /// `advertised`. `namespace` is the path of the network namespace in which the daemon runs.
    /// It has the default election timeouts.
    pub fn placed(
        address: &str,
        advertised: &str,
        namespace: Option<PathBuf>,
        config: &str,
    ) -> Daemon {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let config = format!(
            "listen = \"{address}\"\nadvertise = \"{advertised}\"\ndata_dir = \"data\"\n{config}"
        );
        fs::write(folder.path().join("disco.toml"), config).expect("the disk works");
        Daemon { folder, address: address.to_owned(), child: None, adopted: None, namespace }
    }

    pub fn command(&self) -> Command {
        let discod = programs::discod();
        let mut command = match &self.namespace {
            // nsenter replaces itself with discod, so the process id stays the same.
            Some(namespace) => {
                let mut command = Command::new("nsenter");
                command.arg(format!("--net={}", namespace.display())).arg(discod);
                command
            }
            None => Command::new(discod),
        };
        command.arg("--config").arg(self.folder.path().join("disco.toml")).stdin(Stdio::null());
        command
    }

    /// Starts the daemon. Its output goes to `discod.log`.
    pub fn start(&mut self) {
        assert!(self.child.is_none(), "the daemon is already running");
        let log = self.log_file();
        let child = self
            .command()
            .stdout(log.try_clone().expect("the descriptor can be copied"))
            .stderr(log)
            .spawn()
            .expect("discod starts");
        self.child = Some(child);
    }

    /// Records the pid of a daemon that has detached itself, so that the test can end it later.
    pub fn adopt(&mut self, pid: u32) {
        self.adopted =
            Some(ProcessRecord::of(pid).expect("/proc exists").expect("the process runs"));
    }

    /// Ends the adopted process with SIGTERM, or with SIGKILL if it does not end.
    pub fn end_adopted(&mut self) {
        if let Some(process) = self.adopted.take() {
            process.end(BOUND).expect("this user may end the process");
        }
    }

    pub fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// `discod.log`, opened for appending.
    pub fn log_file(&self) -> fs::File {
        fs::OpenOptions::new()
            .append(true)
            .create(true)
            .open(self.log_path())
            .expect("the disk works")
    }

    fn log_path(&self) -> PathBuf {
        self.folder.path().join("discod.log")
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the process runs").id()
    }

    pub fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| {
            child.try_wait().expect("the process is a child of this process").is_none()
        })
    }

    /// `kill -9`.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("the process is a child of this process");
            child.wait().expect("the process is a child of this process");
        }
    }

    /// Sends SIGTERM. Returns the exit status.
    pub fn stop(&mut self) -> ExitStatus {
        self.ask_to_end();
        self.ended()
    }

    /// Sends SIGTERM and does not wait.
    pub fn ask_to_end(&self) {
        let process =
            ProcessRecord::of(self.pid()).expect("/proc exists").expect("the process runs");
        process.ask_to_end().expect("the process is a child of this process");
    }

    /// Waits until the daemon has ended by itself. Returns the exit status.
    pub fn ended(&mut self) -> ExitStatus {
        let mut child = self.child.take().expect("the daemon was started");
        let deadline = Instant::now() + BOUND;
        loop {
            if let Some(status) = child.try_wait().expect("the process is a child of this process")
            {
                return status;
            }
            if Instant::now() > deadline {
                self.child = Some(child);
                panic!("discod did not end within {BOUND:?}; its log:\n{}", self.log());
            }
            std::thread::park_timeout(Duration::from_millis(20));
        }
    }

    /// Reads over the control socket.
    pub fn read(
        &self,
        stale: bool,
        query: v1::read_request::Query,
    ) -> Result<v1::ReadReply, Status> {
        let path = self.data().join("control.sock");
        block_on(async |spawner| {
            let mut disco = Channel::unix(spawner, path, patient()).admin_client();
            Ok(disco.read(v1::ReadRequest { stale, query: Some(query) }).await?.into_inner())
        })
    }

    /// Writes over the control socket, under a new request id.
    pub fn write(&self, op: v1::write_request::Op) -> Result<v1::WriteReply, Status> {
        static SEQUENCE: AtomicU32 = AtomicU32::new(0);
        let path = self.data().join("control.sock");
        let request = v1::WriteRequest {
            client: u64::from(std::process::id()),
            sequence: u64::from(SEQUENCE.fetch_add(1, Ordering::Relaxed)),
            op: Some(op),
        };
        block_on(async |spawner| {
            let mut disco = Channel::unix(spawner, path, patient()).admin_client();
            Ok(disco.write(request).await?.into_inner())
        })
    }

    pub fn status(&self) -> Result<v1::Status, Status> {
        use v1::{read_reply::Result as Reply, read_request::Query};
        match self.read(false, Query::Status(v1::StatusQuery {}))?.result {
            Some(Reply::Status(status)) => Ok(status),
            other => panic!("asked for the status, got {other:?}"),
        }
    }

    /// Gets an administrator's certificate over the control socket. Returns the certificate and its
    /// key (PKCS#8), both as DER.
    pub fn admin(&self) -> (Vec<u8>, Vec<u8>) {
        self.admin_called("")
    }

    /// Like [`Daemon::admin`], for an administrator with this name.
    pub fn admin_called(&self, name: &str) -> (Vec<u8>, Vec<u8>) {
        let path = self.data().join("control.sock");
        let key = disco_pki::new_key();
        let request = v1::IssueAdminRequest {
            csr: disco_pki::new_csr(&key).expect("a valid key"),
            name: name.into(),
            ..Default::default()
        };
        // A node that has just become a manager may not know the leader yet.
        let issued = until("an administrator's certificate", BOUND, || {
            let reply = block_on(async |spawner| {
                let mut disco = Channel::unix(spawner, path.clone(), patient()).admin_client();
                disco.issue_admin(request.clone()).await
            });
            match reply {
                Err(status) if status.code() == tonic::Code::Unavailable => None,
                reply => Some(reply.expect("the owner may issue certificates").into_inner()),
            }
        });
        (issued.certificate, key)
    }

    pub fn admins(&self) -> Vec<v1::Admin> {
        use v1::{read_reply::Result as Reply, read_request::Query};
        match self
            .read(false, Query::Admins(v1::AdminList {}))
            .expect("the node knows the leader")
            .result
        {
            Some(Reply::Admins(admins)) => admins.listed,
            other => panic!("asked for the administrators, got {other:?}"),
        }
    }

    pub fn revoke(&self, name: &str) -> Result<v1::WriteReply, Status> {
        self.write(v1::write_request::Op::AdminRevoke(v1::AdminRevoke {
            name: name.into(),
            last: false,
        }))
    }

    /// This node's certificate and key, from its data directory.
    pub fn node_certificate(&self) -> (Vec<u8>, Vec<u8>) {
        let files = KeyFiles::new(&self.data());
        (
            files.certificates().expect("the node has joined").0,
            files.key().expect("the node has joined"),
        )
    }

    /// Opens a channel to the node's port, with the client certificate `shown` if there is one. The
    /// channel accepts every server, because the tests are about what the server accepts.
    pub fn channel(&self, spawner: Spawner, shown: Option<&(Vec<u8>, Vec<u8>)>) -> Channel {
        let identity = shown.map(|(certificate, key)| {
            (
                vec![CertificateDer::from(certificate.clone())],
                PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.clone())),
            )
        });
        let tls = proto::client_config(identity, Arc::new(AnyServer))
            .expect("the key belongs to the certificate");
        Channel::tcp(spawner, self.address.clone(), tls, patient())
    }

    /// Waits until the cluster's status, as this node reports it, meets the condition.
    pub fn until(&self, what: &str, wanted: impl Fn(&v1::Status) -> bool) -> v1::Status {
        let deadline = Instant::now() + BOUND;
        loop {
            let last = match self.status() {
                Ok(status) if wanted(&status) => return status,
                Ok(status) => format!("{status:#?}"),
                Err(status) => status.to_string(),
            };
            assert!(
                Instant::now() < deadline,
                "timed out after {BOUND:?} waiting for: {what}; last seen: {last}\nlog:\n{}",
                self.log()
            );
            std::thread::park_timeout(Duration::from_millis(50));
        }
    }

    /// Returns a text dump of everything that an attack could change: nodes, instances, members,
    /// tokens and keys. Tests compare the dumps from before and after an attack. The dump leaves
    /// out values that also change without an attack.
    pub fn picture(&self) -> String {
        use v1::{read_reply::Result as Reply, read_request::Query};
        // The leader records a node's architecture a moment after the node is ready.
        let status = self.until("each ready node has an architecture", |status| {
            status.nodes.iter().all(|node| node.state != "ready" || !node.architecture.is_empty())
        });
        let Some(Reply::Tokens(tokens)) = self
            .read(false, Query::Tokens(v1::TokenList {}))
            .expect("the node knows the leader")
            .result
        else {
            panic!("asked for the tokens")
        };
        let page = v1::KvList { limit: 1000, ..Default::default() };
        let Some(Reply::KvPage(keys)) =
            self.read(false, Query::KvList(page)).expect("the node knows the leader").result
        else {
            panic!("asked for the keys")
        };
        format!(
            "{:?}\n{:?}\n{:?}\n{:?}\n{tokens:?}\n{keys:?}",
            status.nodes, status.instances, status.voters, status.learners
        )
    }

    /// This node's own position in the Raft log.
    pub fn member(&self) -> v1::Member {
        use v1::{read_reply::Result as Reply, read_request::Query};
        match self
            .read(true, Query::Member(v1::MemberQuery {}))
            .expect("a node reports its own position")
            .result
        {
            Some(Reply::Member(member)) => member,
            other => panic!("asked for the member, got {other:?}"),
        }
    }

    /// Waits until the node's log contains these words.
    pub fn until_it_says(&self, words: &str) {
        until(&format!("`{words}` in the log of {}:\n{}", self.address, self.log()), BOUND, || {
            self.log().contains(words).then_some(())
        });
    }

    pub fn set(&self, key: &str, value: &str) -> Result<v1::WriteReply, Status> {
        self.write(v1::write_request::Op::KvSet(v1::KvSet { key: key.into(), value: value.into() }))
    }

    pub fn value(&self, key: &str) -> Result<Option<String>, Status> {
        use v1::{read_reply::Result as Reply, read_request::Query};
        match self.read(false, Query::KvGet(v1::KvGet { key: key.into() }))?.result {
            Some(Reply::KvValue(kv)) => {
                Ok(kv.value.map(|bytes| String::from_utf8(bytes).expect("tests write text")))
            }
            other => panic!("asked for a key, got {other:?}"),
        }
    }

    /// A single-use join token.
    pub fn token(&self, role: &str) -> String {
        self.token_for(role, Duration::from_secs(600))
    }

    /// A single-use join token that is valid for this time.
    pub fn token_for(&self, role: &str, life: Duration) -> String {
        use v1::{write_reply::Result as Reply, write_request::Op};
        let ttl_ms = u64::try_from(life.as_millis()).expect("the lifetime fits");
        let op = Op::TokenCreate(v1::TokenCreate {
            role: role.into(),
            ttl_ms,
            uses: 1,
            ..Default::default()
        });
        match self.write(op).expect("the leader creates tokens").result {
            Some(Reply::TokenCreated(created)) => created.token,
            other => panic!("asked for a token, got {other:?}"),
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("---- {} said:\n{}", self.address, self.log());
        }
        if let Some(mut child) = self.child.take() {
            // These calls fail if the process has already ended.
            let _ = child.kill();
            let _ = child.wait();
        }
        if let Some(process) = self.adopted.take() {
            // Ignore errors, because a second panic would hide the first.
            let _ = process.end(Duration::from_secs(1));
        }
        // Tasks keep running after their daemon exits, so the test must end them.
        if !programs::kill_tasks(&self.data()) {
            eprintln!("tasks of {} may still run", self.address);
        }
    }
}

/// Accepts every server certificate.
#[derive(Debug)]
pub struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}
