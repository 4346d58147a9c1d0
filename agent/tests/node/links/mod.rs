//! Tests the connections between nodes over real sockets and TLS. The test code stands in for the
//! `Replica` of each node.

mod status;

use agent::drivers::{
    api::Api,
    images::{ImageSettings, Images},
    inbox,
    inbox::{Inbox, ReplicaHandle},
    peers::Peers,
    programs::ProgramStore,
    runtime::{RunnerLocation, TaskRuntime},
};
use disco_model::{
    base::ids::{ClusterId, MemberId, NodeId},
    io::{AllowedCallers, ClockReadings, Input, Keyring},
    query::{Answer, ManagerAddress, ManagerContact, NodeReport, QueryResult},
    services::{
        runner::NodeInfo,
        service::ServiceSpec,
        task::{ProcessExit, TaskCall, TaskEvent, TaskNumber, TaskOrder},
    },
};
use disco_net::{ingress::Ingress, links, links::Links};
use disco_pki::{Authority, CallerVerifier, ExpectedServer, TlsTrust};
use futures_lite::FutureExt;
use proto::{Listener, ServerLimits, Spawner};
use status::status;
use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

const BOUND: Duration = Duration::from_secs(100);
const SEAT: MemberId = MemberId(7);

/// One of two nodes. It sends through `peers` and receives through `inbox`.
struct End {
    node: NodeId,
    key: Vec<u8>,
    trust: Arc<TlsTrust>,
    replica: ReplicaHandle,
    inbox: Inbox,
    peers: Peers,
    runtime: TaskRuntime,
    /// The keys that the node holds if it is a manager.
    keyring: Keyring,
    /// The events that the runtime reports.
    tasks: async_channel::Receiver<Input>,
    _folder: tempfile::TempDir,
}

impl End {
    fn new(authority: &Authority, spawner: &Spawner) -> End {
        let secret = disco_pki::new_key();
        let key = disco_pki::public_key(&secret).expect("the authority was just created");
        let node = disco_pki::node_of(&key);
        let trust = TlsTrust::new();
        let certificate =
            authority.sign_node(node, &key, 1_700_000_000_000).expect("a key has 32 bytes");
        trust
            .install(&certificate, &secret, authority.certificate())
            .expect("the key belongs to the certificate");
        let (replica, inbox) = inbox::open();
        let shown = trust.clone();
        let peers = Peers::new(
            spawner.clone(),
            replica.clone(),
            Box::new(move |expected| shown.client_tls(expected)),
        );
        let folder = tempfile::tempdir().expect("a temporary folder");
        let (report, tasks) = async_channel::unbounded();
        let report =
            Arc::new(move |input| report.try_send(input).expect("the channel is unbounded"));
        let at = NodeInfo {
            node,
            name: "n".into(),
            host: "127.0.0.1".into(),
            cluster: ClusterId(1),
            volumes_device: None,
            has_memory_guard: false,
            knows_exiting: true,
            knows_written_files: true,
            share: Default::default(),
        };
        let place = RunnerLocation {
            tasks: folder.path().join("tasks"),
            logs: folder.path().join("logs"),
            program: env!("CARGO_BIN_EXE_discod").into(),
            service: None,
        };
        let setting = ImageSettings {
            folder: folder.path().join("images"),
            program: place.program.clone(),
            authorities: None,
            patience: None,
            mirrors: Vec::new(),
        };
        let images = Images::open(setting).expect("the folder can be created");
        let runtime = TaskRuntime::start(place, at, images, spawner, report)
            .expect("the folder can be created");
        let keyring = Keyring {
            ca_key: authority.key(),
            join_key: vec![2; 32],
            secrets_key: vec![3; 32],
            epoch: 0,
            next: None,
        };
        End { node, key, trust, replica, inbox, peers, runtime, keyring, tasks, _folder: folder }
    }

    /// Serves this node's API until the returned task is dropped. `manager` says whether this node
    /// regards `caller` as a manager.
    fn serve(
        &self,
        spawner: &Spawner,
        at: SocketAddr,
        caller: &End,
        manager: bool,
    ) -> (SocketAddr, smol::Task<()>) {
        let callers = CallerVerifier::new(ClusterId(1), self.trust.clone(), 0);
        let folder = self._folder.path().to_owned();
        let place = links::ProcessSetup {
            node: self.node,
            host: "127.0.0.1".into(),
            runner: folder.join("runner.sock"),
            folder,
            is_under_systemd: false,
        };
        let links = Links::new(place, spawner);
        let ingress = Ingress::new(links.clone(), spawner);
        let logs = self.runtime.logs.clone();
        let runner = self.runtime.runner.clone();
        let images = self.runtime.images.clone();
        let links = links;
        let ingress = ingress;
        let api = Api::new(
            self.node,
            self.replica.clone(),
            self.peers.clone(),
            self.trust.clone(),
            callers,
            agent::drivers::api::Drivers {
                docker: None,
                prefetch: Arc::new(drop),
                logs,
                runner,
                images,
                caches: self.runtime.caches.clone(),
                links,
                ingress,
                programs: ProgramStore::open(self._folder.path(), 6).expect("the folder is empty"),
                copies: self._folder.path().join("copies"),
            },
        );
        api.authorizer.learn(Arc::new(AllowedCallers {
            nodes: vec![(caller.node, caller.key.clone(), manager)],
            removed: vec![],
            ..AllowedCallers::default()
        }));
        let limits = ServerLimits::default();
        let listener = Listener::tcp(at, self.trust.server_tls()).expect("the address is free");
        let address = listener.address().expect("a TCP socket has an address");
        let serving = proto::serve(spawner.clone(), listener, api.routes(&limits), limits);
        (
            address,
            spawner.0.spawn(async move { serving.await.expect("the socket accepts connections") }),
        )
    }

    /// Runs a task of the service `web` to its end.
    async fn run(&self, number: u64, script: &str) {
        let spec = ServiceSpec {
            command: ["/bin/sh", "-c", script].map(str::to_owned).into(),
            ..ServiceSpec::default()
        };
        let number = TaskNumber(number);
        let service = "web".into();
        let order = TaskOrder {
            number,
            service,
            version: 1,
            should_run: true,
            spec: spec.into(),
            ..TaskOrder::default()
        };
        self.runtime.carry_out(TaskCall::Start {
            order: Box::new(order),
            restarts: 0,
            secrets: Default::default(),
        });
        loop {
            if let Ok(Input::Task { event: TaskEvent::Ended(exit), .. }) = self.tasks.recv().await {
                testkit::programs::until_logged(&self._folder.path().join("tasks"), number.0);
                return assert_eq!(exit, ProcessExit::Code(0));
            }
        }
    }

    async fn heard(&self) -> Input {
        let late = async {
            async_io::Timer::after(BOUND).await;
            panic!("no message arrived within {BOUND:?}")
        };
        self.inbox.next().or(late).await.expect("the sender still exists")
    }

    /// Sends a message again and again, as Raft does, until the other node receives it.
    async fn send_until_heard(&self, to: &End, address: SocketAddr) {
        let deadline = Instant::now() + BOUND;
        loop {
            self.peers.send(
                to.node,
                &address.to_string(),
                SEAT,
                vec![b"again".to_vec()],
                ClockReadings::default(),
            );
            let pause = async {
                async_io::Timer::after(Duration::from_millis(50)).await;
                None
            };
            if let Some(Input::Raft { .. }) = to.inbox.next().or(pause).await {
                return;
            }
            assert!(Instant::now() < deadline, "the message did not arrive within {BOUND:?}");
        }
    }
}

/// Runs a test with two nodes of one cluster. The nodes stop when the test ends.
fn play(play: impl AsyncFnOnce(Spawner, End, End)) {
    let authority = Authority::create(ClusterId(1), 1_700_000_000_000);
    let executor = Arc::new(smol::Executor::new());
    let spawner = Spawner(executor.clone());
    let here = End::new(&authority, &spawner);
    let there = End::new(&authority, &spawner);
    smol::block_on(executor.run(play(spawner, here, there)));
}

fn any_port() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

#[test]
fn messages_arrive_in_order_and_with_the_sender_from_the_certificate() {
    play(async |spawner, here, there| {
        let (address, _serving) = there.serve(&spawner, any_port(), &here, true);
        for number in 0..5u8 {
            here.peers.send(
                there.node,
                &address.to_string(),
                SEAT,
                vec![vec![number], vec![number, number]],
                ClockReadings::default(),
            );
        }
        for number in 0..5u8 {
            let Input::Raft { from, to, messages, .. } = there.heard().await else {
                panic!("expected Raft messages")
            };
            assert_eq!(
                (from, to, messages),
                (here.node, SEAT, vec![vec![number], vec![number, number]])
            );
        }
    });
}

#[test]
fn a_snapshot_arrives_complete() {
    play(async |spawner, here, there| {
        let (address, _serving) = there.serve(&spawner, any_port(), &here, true);
        let sent: Arc<Vec<u8>> = Arc::new((0..3_000_001u32).map(|i| (i % 251) as u8).collect());
        here.peers.send_snapshot(
            there.node,
            &address.to_string(),
            SEAT,
            b"head".to_vec(),
            sent.clone(),
        );
        let Input::Snapshot { from, to, message, data } = there.heard().await else {
            panic!("expected a snapshot")
        };
        assert_eq!((from, to, message.as_slice()), (here.node, SEAT, b"head".as_slice()));
        assert!(data == *sent, "the snapshot must arrive unchanged");
        assert!(matches!(here.heard().await, Input::SnapshotSent { to: SEAT, ok: true }));
    });
}

#[test]
fn a_lost_peer_is_noticed_at_once_and_reconnected() {
    play(async |spawner, here, there| {
        let (behind, _serving) = there.serve(&spawner, any_port(), &here, true);
        let (address, wire) = cuttable(any_port(), behind, &spawner).await;
        here.send_until_heard(&there, address).await;
        wire.cancel().await;
        let went = Instant::now();
        assert!(matches!(here.heard().await, Input::Unreachable { node } if node == there.node));
        println!("noticed after {:?}", went.elapsed());
        let (_, _wire) = cuttable(address, behind, &spawner).await;
        here.send_until_heard(&there, address).await;
    });
}

/// Forwards one connection until the task is cancelled. Then the connection is closed for both
/// ends, as if a process had died.
async fn cuttable(
    at: SocketAddr,
    behind: SocketAddr,
    spawner: &Spawner,
) -> (SocketAddr, smol::Task<()>) {
    let listener = smol::net::TcpListener::bind(at).await.expect("the address is free");
    let address = listener.local_addr().expect("the socket is bound");
    let pass = async move {
        let (near, _) = listener.accept().await.expect("the socket accepts connections");
        let far = smol::net::TcpStream::connect(behind).await.expect("the target listens");
        let there = smol::io::copy(near.clone(), far.clone());
        let back = smol::io::copy(far, near);
        // Ignore the result. The test only checks how the two nodes notice that the connection is
        // closed.
        let _ = there.or(back).await;
    };
    (address, spawner.0.spawn(pass))
}

#[test]
fn an_address_without_a_node_is_unreachable_at_once() {
    play(async |_, here, there| {
        let asked = Instant::now();
        here.peers.send(
            there.node,
            "127.0.0.1:1",
            SEAT,
            vec![b"hello".to_vec()],
            ClockReadings::default(),
        );
        assert!(matches!(here.heard().await, Input::Unreachable { node } if node == there.node));
        println!("unreachable after {:?}", asked.elapsed());
    });
}

#[test]
fn another_node_at_the_address_of_a_peer_receives_no_messages() {
    play(async |spawner, here, there| {
        let (address, _serving) = there.serve(&spawner, any_port(), &here, true);
        let expected = NodeId(42);
        here.peers.send(
            expected,
            &address.to_string(),
            SEAT,
            vec![b"secret".to_vec()],
            ClockReadings::default(),
        );
        assert!(matches!(here.heard().await, Input::Unreachable { node } if node == expected));
        assert!(there.inbox.try_next().is_none());
    });
}

#[test]
fn a_node_reports_only_to_managers_even_if_another_node_claims_to_lead() {
    let report = |node| NodeReport {
        node,
        boot: 1,
        applied: 0,
        is_leader: false,
        is_duplicate: false,
        is_at_device_port: false,
        source: None,
        state: None,
        address: "127.0.0.1:1".into(),
        cpus: 1,
        memory: 1,
        feature_level: disco_model::command::FEATURE_LEVEL_MAX,
        member: None,
        tasks: vec![],
        round_trip_ms: None,
        certificate_status: Default::default(),
        wall_ms: 0,
        task_users: Default::default(),
        is_departing: false,
        is_shutting_down: false,
        lacks_memory_controller: false,
        memory_use: None,
        offer: Default::default(),
        tables_edition: None,
        released_tasks: Vec::new(),
        old_processes: Vec::new(),
        troubles: Vec::new(),
        conditions: Vec::new(),
        docker: None,
        time_zone: String::new(),
        architecture: String::new(),
        hostname: String::new(),
        machine_boot: None,
        name: String::new(),
        labels: Default::default(),
        unreachable_managers: vec![],
    };
    // An answer in which the node `there` claims to be the leader.
    let leads = |there: &End, address: &str| Answer::Reported {
        log: Default::default(),
        leader: there.node,
        leader_address: address.to_owned(),
        managers: vec![ManagerContact {
            node: there.node,
            address: address.to_owned(),
            public_key: there.key.clone(),
        }],
        removed: vec![],
        orders: Box::default(),
        authorities: Default::default(),
        leave_seat: None,
        calls_back: false,
    };
    play(async |spawner, here, there| {
        let (address, _serving) = there.serve(&spawner, any_port(), &here, false);
        let address = address.to_string();
        let answering = async {
            loop {
                if let Some(Input::Request { ticket, .. }) = there.inbox.next().await {
                    there.replica.answer(ticket, leads(&there, &address));
                }
            }
        };
        let reporting = async {
            // Report three times: to an unknown node that is not a manager, to a node that is
            // already known as a manager, and to an unknown node that proves that it is a manager.
            // The reporter must believe only the last two answers.
            let ways = [
                ManagerAddress::unknown(address.clone()),
                ManagerAddress::to(there.node, address.clone()),
                ManagerAddress::unknown(address.clone()),
            ];
            for (way, is_manager, believed) in ways
                .into_iter()
                .zip([false, false, true])
                .zip([false, true, true])
                .map(|((a, b), c)| (a, b, c))
            {
                there
                    .trust
                    .set_keyring(is_manager.then_some(&there.keyring))
                    .expect("the node belongs to this cluster");
                here.peers.report(report(here.node), vec![way.clone()], Vec::new());
                if believed {
                    assert!(
                        matches!(here.heard().await, Input::LogSeen(node, _) if node == there.node)
                    );
                }
                let Input::ReportAnswered { leader, managers, .. } = here.heard().await else {
                    panic!("expected a report answer")
                };
                assert_eq!(
                    (leader.map(|(node, _)| node), managers.len()),
                    (believed.then_some(there.node), usize::from(believed)),
                    "{way:?}"
                );
            }
        };
        reporting.or(answering).await;
    });
}

#[test]
fn a_worker_cannot_assign_seats_and_its_raft_messages_are_dropped() {
    play(async |spawner, here, there| {
        let (address, _serving) = there.serve(&spawner, any_port(), &here, false);
        let address = address.to_string();
        here.peers.send(
            there.node,
            &address,
            SEAT,
            vec![b"vote for me".to_vec()],
            ClockReadings::default(),
        );
        assert!(matches!(here.heard().await, Input::Unreachable { .. }));
        let keyring = Keyring {
            ca_key: vec![1],
            join_key: vec![2],
            secrets_key: vec![3],
            epoch: 0,
            next: None,
        };
        here.peers.add_member(there.node, &address, SEAT, &keyring);
        assert!(matches!(here.heard().await, Input::MemberAdded { ok: false, member: SEAT, .. }));
        here.peers.send_snapshot(there.node, &address, SEAT, vec![1], Arc::new(vec![2]));
        assert!(matches!(here.heard().await, Input::SnapshotSent { ok: false, .. }));
        assert!(there.inbox.try_next().is_none(), "a message of the worker reached the replica");
    });
}

#[test]
fn a_slow_peer_uses_a_queue_of_limited_size() {
    play(async |spawner, here, there| {
        let (address, _serving) = there.serve(&spawner, any_port(), &here, true);
        let address = address.to_string();
        // Nothing reads the other node's inbox. So its inbox, the connection and our queue fill up,
        // and then messages are dropped.
        let mut dropped = 0;
        let mut sent = 0;
        while dropped == 0 {
            assert!(sent < 1000, "64 MB were queued for a peer that reads nothing");
            here.peers.send(
                there.node,
                &address,
                SEAT,
                vec![vec![0; 64 * 1024]],
                ClockReadings::default(),
            );
            sent += 1;
            smol::future::yield_now().await;
            while let Some(input) = here.inbox.try_next() {
                assert!(matches!(input, Input::Unreachable { .. }));
                dropped += 1;
            }
        }
        assert!(sent < 100, "the queue accepted {sent} messages of 64 KiB");
    });
}

#[test]
fn logs_of_all_nodes_are_merged_and_a_missing_node_is_reported_in_a_line() {
    play(async |spawner, here, there| {
        here.run(1, "echo one").await;
        there.run(2, "echo two").await;
        here.run(4, "echo three; printf four").await;
        let (address, _serving) = here.serve(&spawner, any_port(), &there, true);
        let (beyond, _serving_too) = there.serve(&spawner, any_port(), &here, true);
        let nobody = testkit::http::CLOSED_PORT;
        let places = [
            (here.node, address.to_string()),
            (there.node, beyond.to_string()),
            (NodeId(3), nobody.to_string()),
        ];
        let channel = proto::Channel::tcp(
            spawner.clone(),
            address.to_string(),
            there.trust.client_tls(ExpectedServer::Node(here.node)),
            Default::default(),
        );
        let replica = async {
            loop {
                if let Some(Input::Request { ticket, .. }) = here.inbox.next().await {
                    here.replica.answer(
                        ticket,
                        Answer::Read {
                            index: 1,
                            view: QueryResult::Status(Box::new(status(&places))),
                        },
                    );
                }
            }
        };
        let ask = |service: &str, follow| {
            let request =
                proto::v1::LogsRequest { service: service.into(), follow, ..Default::default() };
            let channel = channel.clone();
            async move { channel.admin_client().logs(request).await.map(tonic::Response::into_inner) }
        };
        let reader = async {
            let refused = ask("db", false).await.expect_err("the service does not exist");
            assert!(refused.message().contains("`db`"), "{refused:?}");
            let mut lines = ask("web", false).await.expect("the node answers");
            let mut texts = Vec::new();
            let mut times = Vec::new();
            while let Some(line) = lines.message().await.expect("the stream continues to its end") {
                times.push(line.at_ms);
                texts.push((
                    line.task,
                    line.node,
                    String::from_utf8_lossy(&line.text).into_owned(),
                ));
            }
            let ours = here.node.to_string();
            let theirs = there.node.to_string();
            let line = |task: &str, node: &str, text: &str| {
                (task.to_owned(), node.to_owned(), text.to_owned())
            };
            let expected = [
                line("web.1", &ours, "one"),
                line("web.2", &theirs, "two"),
                line("web.4", &ours, "three"),
                line("web.4", &ours, "four"),
            ];
            assert!(times[..4].is_sorted(), "{texts:#?} at {times:?}");
            // A line's timestamp is the moment when its node noticed that the log had grown, and is
            // accurate only to 0.2 s. So the order is guaranteed only within one task.
            let of_tasks = |texts: &[(String, String, String)]| {
                let mut texts = texts.to_vec();
                texts.sort_by_key(|(task, ..)| task.clone());
                texts
            };
            assert_eq!(of_tasks(&texts[..4]), expected);
            assert!(texts.len() == 5 && texts[4].2.contains(&nobody.to_string()), "{texts:#?}");
            let mut followed = ask("web", true).await.expect("the node answers");
            // The unfinished line comes a few seconds after its task has exited.
            let mut next_whole_line = async || loop {
                let message = followed.message().await.expect("the stream continues");
                let line = message.expect("a followed log does not end");
                if line.text != b"four" {
                    return line;
                }
            };
            for _ in 0..4 {
                next_whole_line().await;
            }
            there.run(5, "echo five").await;
            let five = next_whole_line().await;
            assert_eq!((five.task.as_str(), five.text.as_slice()), ("web.5", &b"five"[..]));
        };
        let late = async {
            async_io::Timer::after(BOUND).await;
            panic!("not read within {BOUND:?}")
        };
        reader.or(replica).or(late).await;
    });
}
