//! Starts the real process `discod ingress`, the HTTP proxy in front of public services. The test
//! stands in for the two processes that the ingress talks to: the daemon, and `discod links`, which
//! opens connections to tasks.

use super::task::Task;
use disco_model::{
    network::{
        ingress::{IngressRoute, IngressTable, ServedCertificate, VisitorLoad},
        public::PublicName,
    },
    projects::secret::SecretValue,
    services::{runner::ResidentProcess, task::TaskNumber},
};
use disco_net::{
    ingress::{Message, ReceivedSockets, RequestCount, RequestFilter, RequestPage},
    links::{UpstreamReply, UpstreamRequest},
};
use disco_os::{
    descriptor, frame,
    resident::{ProcessFiles, ProcessRole},
};
use futures_lite::future::block_on;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, pki_types::ServerName};
use smol::Async;
use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    os::unix::net::UnixStream,
    path::Path,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

pub const BOUND: Duration = Duration::from_secs(60);
pub const THUMBPRINT: &str = "THUMB";

pub struct Rig {
    pub folder: tempfile::TempDir,
    daemon: Async<UnixStream>,
    pub http: SocketAddr,
    pub https: SocketAddr,
    certificate: ServedCertificate,
    client: Arc<ClientConfig>,
    /// The task addresses that the simulated `discod links` may currently connect to.
    tasks: Arc<Mutex<Vec<SocketAddr>>>,
}

/// A connection of a visitor.
pub trait Stream: Read + Write {}
impl<S: Read + Write> Stream for S {}

impl Rig {
    pub fn new() -> Rig {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let home = ProcessFiles { folder: folder.path(), role: ResidentProcess::Ingress };
        home.start(
            ProcessRole::Current,
            Path::new(env!("CARGO_BIN_EXE_discod")),
            "program",
            Path::new(""),
            disco_os::syscall::effective_uid(),
        )
        .expect("the process starts");
        let daemon = UnixStream::connect(home.current()).expect("the process listens");
        let names = ["example.org", "www.example.org", "closed.example.org"].map(str::to_owned);
        let key = rcgen::KeyPair::generate().expect("ring makes keys");
        let signed = rcgen::CertificateParams::new(names.to_vec())
            .and_then(|wanted| wanted.self_signed(&key))
            .expect("the names are right");
        let mut roots = RootCertStore::empty();
        roots.add(signed.der().clone()).expect("the certificate is valid");
        let client = ClientConfig::builder_with_provider(proto::crypto_provider());
        let client =
            client.with_safe_default_protocol_versions().expect("ring has TLS 1.2 and 1.3");
        let sockets = [false, true].map(|secure| {
            (secure, TcpListener::bind("127.0.0.1:0").expect("loopback has free ports"))
        });
        let [http, https] =
            sockets.each_ref().map(|(_, socket)| socket.local_addr().expect("the socket is bound"));
        let rig = Rig {
            folder,
            daemon: Async::new(daemon).expect("a socket can be asynchronous"),
            http,
            https,
            certificate: ServedCertificate {
                names: names.into(),
                chain: signed.pem(),
                key: SecretValue::new(key.serialize_pem().into_bytes()),
            },
            client: Arc::new(client.with_root_certificates(roots).with_no_client_auth()),
            tasks: Arc::default(),
        };
        rig.give_links();
        for (secure, socket) in sockets {
            rig.tell(&Message::Listener { secure });
            block_on(descriptor::send(&rig.daemon, socket)).expect("the process listens");
        }
        rig
    }

    fn tell(&self, message: &Message) {
        block_on(frame::send(&mut &self.daemon, message)).expect("the process listens");
    }

    /// Waits until the ingress process has handled all earlier messages.
    pub fn look(&self) -> ReceivedSockets {
        self.tell(&Message::QuerySockets);
        block_on(frame::receive(&mut &self.daemon))
            .expect("the process answers")
            .expect("the process runs")
    }

    /// Sends a query on a separate connection, as the daemon does, and returns the answer.
    fn ask<T: for<'b> minicbor::Decode<'b, ()>>(&self, question: &Message) -> T {
        self.try_ask(question).expect("the process runs")
    }

    /// Like `ask`, but returns `None` if the process closes the connection without an answer.
    fn try_ask<T: for<'b> minicbor::Decode<'b, ()>>(&self, question: &Message) -> Option<T> {
        let stream = UnixStream::connect(self.folder.path().join("ingress.sock"))
            .expect("the process listens");
        let stream = Async::new(stream).expect("a socket can be asynchronous");
        block_on(frame::send(&mut &stream, question)).expect("the process listens");
        block_on(frame::receive(&mut &stream)).expect("the answer is valid")
    }

    /// Whether the process releases the task within the first wait of a drain.
    pub fn releases(&self, task: &Task) -> bool {
        let task = number(&task.address);
        self.try_ask::<TaskNumber>(&Message::Release(task)) == Some(task)
    }

    /// Returns the recent requests that the ingress process has recorded, and its request counters.
    pub fn requests(&self) -> (RequestPage, Vec<RequestCount>) {
        (
            self.ask(&Message::Requests(RequestFilter {
                service: "web".into(),
                ..RequestFilter::default()
            })),
            self.ask(&Message::Counts),
        )
    }

    pub fn load(&self) -> VisitorLoad {
        self.ask(&Message::Load { follow: false })
    }

    pub fn memory_bytes(&self) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))
            .expect("the process runs");
        let kib = status.lines().find_map(|line| {
            line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB")?.parse::<usize>().ok()
        });
        kib.expect("Linux 4.5 and later report RssAnon") * 1024
    }

    /// Starts a thread that simulates `discod links`: it answers the ingress process's requests for
    /// connections to tasks.
    fn give_links(&self) {
        let (ours, theirs) = UnixStream::pair().expect("there are free descriptors");
        self.tell(&Message::Links);
        block_on(descriptor::send(&self.daemon, theirs)).expect("the process listens");
        let tasks = self.tasks.clone();
        let ours = Async::new(ours).expect("a socket can be asynchronous");
        thread::spawn(move || {
            let serve = || -> io::Result<()> {
                let answer = Async::new(UnixStream::from(block_on(descriptor::receive(&ours))?))?;
                let visit: UpstreamRequest =
                    block_on(frame::receive(&mut &ours))?.ok_or(io::ErrorKind::UnexpectedEof)?;
                let known = tasks.lock().expect("no test panics with it").clone();
                let wanted = known.iter().filter(|task| visit.preferred_task == Some(number(task)));
                let found = wanted
                    .chain(&known)
                    .find_map(|task| Some((number(task), TcpStream::connect(task).ok()?)));
                match found {
                    Some((task, stream)) => {
                        block_on(frame::send(
                            &mut &answer,
                            &UpstreamReply::Direct { task: Some(task) },
                        ))?;
                        block_on(descriptor::send(&answer, stream))
                    }
                    None => block_on(frame::send(
                        &mut &answer,
                        &UpstreamReply::Refused("no task".into()),
                    )),
                }
            };
            while serve().is_ok() {}
        });
    }

    /// Routes `example.org` and the other names to these tasks.
    pub fn serve(&self, tasks: &[&Task]) {
        self.serve_at(&tasks.iter().map(|task| task.address).collect::<Vec<_>>());
    }

    pub fn serve_at(&self, tasks: &[SocketAddr]) {
        self.serve_with(tasks, |_| {});
    }

    pub fn serve_with(&self, tasks: &[SocketAddr], change: impl FnOnce(&mut Vec<IngressRoute>)) {
        self.serve_table(tasks, |table| change(&mut table.routes));
    }

    pub fn serve_table(&self, tasks: &[SocketAddr], change: impl FnOnce(&mut IngressTable)) {
        *self.tasks.lock().expect("no test panics with it") = tasks.to_vec();
        let name = |text: &str| PublicName::parse(text).expect("a public name");
        let route = |text: &str, logins: Option<&str>| IngressRoute {
            options: None,
            auth_tasks: None,
            has_default_timeout: false,
            versions: None,
            revision: None,
            name: name(text),
            service: "web".into(),
            port: 80,
            redirect: (text == "www.example.org").then(|| name("example.org")),
            logins: logins.map(|logins| SecretValue::new(logins.into())),
            timeout_ms: 10_000,
            tasks: tasks.iter().map(number).collect(),
        };
        let routes = vec![
            route("example.org", None),
            route("www.example.org", None),
            route("closed.example.org", Some("anna:one\n")),
            route("plain.example.org", None),
        ];
        let mut table = IngressTable {
            admits_devices: false,
            awaiting_task: Vec::new(),
            leaving_tasks: Vec::new(),
            routes,
            network: None,
            ordered: None,
            request_logs: [].into(),
            stores_addresses: vec!["web".into()],
            certificates: vec![self.certificate.clone()],
            thumbprint: THUMBPRINT.into(),
            trusted_proxies: None,
        };
        change(&mut table);
        self.tell(&Message::Table(table));
        self.look();
    }

    pub fn plain(&self) -> TcpStream {
        let stream = TcpStream::connect(self.http).expect("the port is open");
        stream.set_read_timeout(Some(BOUND)).expect("a time above 0");
        stream
    }

    /// Opens a TLS connection for this name.
    ///
    /// # Errors
    /// The handshake fails, for example because there is no certificate for the name.
    pub fn try_tls(
        &self,
        name: &str,
        protocol: &str,
    ) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
        let mut config = (*self.client).clone();
        config.alpn_protocols = vec![protocol.into()];
        let name = ServerName::try_from(name.to_owned()).expect("a DNS name");
        let mut session =
            ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
        let mut socket = TcpStream::connect(self.https)?;
        socket.set_read_timeout(Some(BOUND))?;
        while session.is_handshaking() {
            session.complete_io(&mut socket)?;
        }
        Ok(StreamOwned::new(session, socket))
    }

    pub fn tls(&self) -> StreamOwned<ClientConnection, TcpStream> {
        self.try_tls("example.org", "http/1.1").expect("the certificate is valid")
    }

    /// Returns the id of the ingress process. Finds it by looking for the process that has the file
    /// `ingress.life` open.
    pub fn pid(&self) -> u32 {
        let of_folder = |pid: &u32| {
            let files =
                std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            let life = self.folder.path().join("ingress.life");
            *pid != std::process::id()
                && files
                    .filter_map(|file| std::fs::read_link(file.path()).ok())
                    .any(|target| target == life)
        };
        let all = std::fs::read_dir("/proc")
            .expect("Linux has it")
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        all.into_iter().find(of_folder).expect("the process runs")
    }
}

/// Removes the file `ingress.life`, which makes the ingress process exit.
impl Drop for Rig {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(self.folder.path().join("ingress.life"));
    }
}

pub fn number(task: &SocketAddr) -> TaskNumber {
    TaskNumber(task.port().into())
}

/// Reads one complete HTTP response. If `until` is set, instead reads until that text has arrived.
/// If the connection ends earlier, returns what was read.
pub fn read(stream: &mut dyn Stream, until: Option<&str>) -> String {
    let mut got = Vec::new();
    let mut piece = [0; 16 * 1024];
    let begun = Instant::now();
    while begun.elapsed() < BOUND {
        let text = String::from_utf8_lossy(&got).into_owned();
        let is_complete = text.split_once("\r\n\r\n").is_some_and(|(head, body)| {
            let length = head.lines().find_map(|line| {
                line.to_ascii_lowercase().strip_prefix("content-length: ")?.parse::<usize>().ok()
            });
            length.is_some_and(|length| body.len() >= length)
        });
        if until.map_or(is_complete, |until| text.contains(until)) {
            break;
        }
        match stream.read(&mut piece) {
            Ok(0) | Err(_) => break,
            Ok(count) => got.extend_from_slice(&piece[..count]),
        }
    }
    String::from_utf8_lossy(&got).into_owned()
}

pub fn ask(stream: &mut dyn Stream, request: &str) -> String {
    // The process may refuse the request before it has read everything.
    let _ = stream.write_all(request.as_bytes());
    read(stream, None)
}

/// Builds a GET request. `headers` holds additional header lines, each with its line ending.
pub fn get(path: &str, host: &str, headers: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n")
}
