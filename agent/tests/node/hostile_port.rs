//! Tests attacks on a node's port that need no certificate: random bytes, plain HTTP, and many
//! connections.

use disco_pki::random_bytes;
use proto::v1;
use std::{
    collections::VecDeque,
    fs,
    io::{ErrorKind, Read, Write},
    net::{IpAddr, Shutdown, TcpStream},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};
use testkit::{
    daemon::Daemon,
    intruder::{Intruder, assert_refused, now_ms, stolen_authority},
    property,
    relay::{Relay, connect_from},
    wait::until,
};
use tonic::Code;

/// How much the daemon's memory may grow under many connections. The test build has a higher
/// baseline than the release build, but its growth is no larger.
const GROWTH_KIB_MAX: u64 = 4 * 1024;
/// New connections per second in a flood.
const FLOOD_PER_SECOND: u32 = 600;

fn leader() -> Daemon {
    let first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    first
}

/// The node's resident memory in KiB, excluding file-backed pages.
fn anonymous_kib(node: &Daemon) -> u64 {
    let status =
        fs::read_to_string(format!("/proc/{}/status", node.pid())).expect("the process runs");
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .expect("the kernel reports the size");
    line.trim().trim_end_matches(" kB").parse().expect("a number")
}

fn connect(node: &Daemon) -> TcpStream {
    let stream = TcpStream::connect(&node.address).expect("the node listens");
    stream.set_read_timeout(Some(testkit::wait::BOUND)).expect("a number of seconds");
    stream
}

/// Reads until the connection is closed. The node may close the connection in any way, but must not
/// keep it open.
fn closed_with(stream: &mut TcpStream) -> Vec<u8> {
    let mut answer = Vec::new();
    match stream.read_to_end(&mut answer) {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
            panic!("the connection was not closed")
        }
        _ => answer,
    }
}

fn admin_gets_through(node: &Daemon, admin: &Intruder) {
    let begun = Instant::now();
    admin.asks(&node.address).expect("an administrator is still served");
    println!("an administrator got an answer after {:?}", begun.elapsed());
}

#[test]
fn property_a_damaged_client_hello_gets_tls_or_nothing_and_harms_nobody() {
    let node = leader();
    let admin = Intruder::let_in(&node);
    let config = rustls::ClientConfig::builder_with_provider(proto::crypto_provider())
        .with_safe_default_protocol_versions()
        .expect("ring has them")
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let name = proto::SERVER_NAME.try_into().expect("a valid name");
    let mut client = rustls::ClientConnection::new(config.into(), name).expect("the defaults work");
    let mut hello = Vec::new();
    client.write_tls(&mut hello).expect("a vector takes all");
    // Random values and keys fill most of it. So a failure repeats only roughly.
    let (head, body) = hello.split_at(5);
    let in_two_records = body
        .chunks(body.len() / 2 + 1)
        .flat_map(|part| [&head[..3], &(part.len() as u16).to_be_bytes(), part].concat());
    let samples = vec![
        hello.clone(),
        in_two_records.collect(),
        [&[proto::LINK_GREETING], &hello[..]].concat(),
    ];
    property::check(200, property::mutated(samples), |bytes| {
        let mut stream = connect(&node);
        // The node may have closed the connection already.
        let _ = stream.write_all(&bytes).and_then(|()| stream.shutdown(Shutdown::Write));
        let answer = closed_with(&mut stream);
        // RFC 8446, 5.1: an alert or a handshake.
        let may_be_answered =
            bytes.first().is_some_and(|first| [22, proto::LINK_GREETING].contains(first));
        assert!(
            answer.is_empty() || (may_be_answered && matches!(answer[..], [21 | 22, 3, ..])),
            "{answer:?}"
        );
    });
    admin_gets_through(&node, &admin);
}

#[test]
fn invalid_data_and_plain_http_are_closed_without_harm() {
    let node = leader();
    let admin = Intruder::let_in(&node);
    let before = node.picture();
    let http2 =
        [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice(), &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat();
    // TLS records that announce more bytes than follow, or more than allowed (RFC 8446, 5.1: at
    // most 2^14 bytes).
    let records: [&[u8]; 4] = [
        &[22, 3, 1, 0xff, 0xff, 1],
        &[22, 3, 1, 0, 4, 1, 0xff, 0xff, 0xff],
        &[22, 0, 0, 0, 0],
        &[22, 3, 3, 0, 1, 99],
    ];
    let random = random_bytes::<512>();
    let mut table: Vec<(&str, Vec<u8>)> = vec![
        ("HTTP/1", b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec()),
        ("HTTP/2 in the clear", http2),
        ("zeros", vec![0; 4096]),
        ("random bytes", [&[23], random.as_slice()].concat()),
        ("random bytes after the first byte of a handshake", [&[22], random.as_slice()].concat()),
        ("a flood", vec![0x41; 4 << 20]),
    ];
    table.extend(records.map(|record| ("a bad record", record.to_vec())));
    for (what, bytes) in table {
        let mut stream = connect(&node);
        // The node may close the connection while we still write.
        let _ = stream.write_all(&bytes);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let answer = closed_with(&mut stream);
        assert!(
            !answer.starts_with(b"HTTP") && answer.len() < 1024,
            "unexpected answer to {what}: {answer:?}"
        );
    }
    admin_gets_through(&node, &admin);
    assert_eq!(node.picture(), before);
    assert!(!node.log().contains("panicked"), "{}", node.log());
}

#[test]
fn two_hundred_idle_connections_do_not_block_administrators_and_use_little_memory() {
    let node = leader();
    let admin = Intruder::let_in(&node);
    admin_gets_through(&node, &admin);
    let before = anonymous_kib(&node);
    let picture = node.picture();

    let silent: Vec<TcpStream> = (0..200).map(|_| connect(&node)).collect();
    admin_gets_through(&node, &admin);

    // Now open another 200 connections. Each sends the first byte of a TLS handshake and then stays
    // silent.
    let mut slow: Vec<TcpStream> = (0..200).map(|_| connect(&node)).collect();
    for stream in &mut slow {
        // The node may have closed this connection already, to make room for a later one.
        let _ = stream.write_all(&[22]);
    }
    admin_gets_through(&node, &admin);

    // Now add callers that have no certificate. They finish the TLS handshake and then send
    // nothing.
    let tls = Intruder::stranger().tls();
    let strangers: Vec<_> = (0..200).filter_map(|_| shaken(connect(&node), tls.clone())).collect();
    assert!(strangers.len() > 100, "only {} callers completed the handshake", strangers.len());
    admin_gets_through(&node, &admin);
    let grown = anonymous_kib(&node).saturating_sub(before);
    assert!(grown < GROWTH_KIB_MAX, "grew by {grown} KiB");
    assert_eq!(node.picture(), picture);
    drop((silent, slow, strangers));
}

#[test]
fn sixty_unknown_callers_with_as_many_requests_as_allowed_use_little_memory() {
    let node = leader();
    let before = anonymous_kib(&node);
    // Build a join request whose body and headers are both close to their size limits.
    let large = || {
        let labels = (0..15).map(|n| (n.to_string(), "x".repeat(1000))).collect();
        let mut request = tonic::Request::new(v1::JoinRequest { labels, ..Default::default() });
        for n in 0..14 {
            let name = tonic::metadata::MetadataKey::from_bytes(format!("x-{n}").as_bytes())
                .expect("a valid name");
            request
                .metadata_mut()
                .insert(name, "x".repeat(1000).parse().expect("valid characters in a header"));
        }
        request
    };
    let peak = testkit::daemon::block_on(async |spawner| {
        let stranger = Intruder::stranger();
        let channels: Vec<_> = (0..60).map(|_| stranger.channel(&spawner, &node.address)).collect();
        let asking: Vec<_> = (0..4)
            .flat_map(|_| &channels)
            .map(|channel| {
                let mut join = channel.join_client();
                // The node refuses every request, sooner or later.
                spawner.0.spawn(async move { join.join(large()).await.err() })
            })
            .collect();
        let mut peak = 0;
        for asked in asking {
            assert!(asked.await.is_some(), "an unknown caller was accepted");
            peak = peak.max(anonymous_kib(&node));
        }
        peak
    });
    let grown = peak.saturating_sub(before);
    assert!(grown < GROWTH_KIB_MAX, "grew by {grown} KiB");
}

/// Opens `FLOOD_PER_SECOND` connections per second until `over` is set, and sends `hello` on each.
fn flood(source: IpAddr, node: &str, hello: &[u8], over: &AtomicBool) {
    let to = node.parse().expect("a valid address");
    let mut open = VecDeque::new();
    let begun = Instant::now();
    for number in 0.. {
        if over.load(Ordering::Relaxed) {
            return;
        }
        std::thread::sleep(
            (begun + number * Duration::from_secs(1) / FLOOD_PER_SECOND)
                .saturating_duration_since(Instant::now()),
        );
        // Connecting fails if the node's queue of new connections is full. In that case, continue
        // with the next connection.
        let Ok(mut stream) = connect_from(source, to) else { continue };
        let _ = stream.write_all(hello);
        open.push_back(stream);
        if open.len() > 300 {
            open.pop_front();
        }
    }
}

/// The first message of a client's TLS handshake.
fn client_hello() -> Vec<u8> {
    let name = "node.disco".try_into().expect("a DNS name");
    let mut session =
        rustls::ClientConnection::new(Intruder::stranger().tls(), name).expect("good settings");
    let mut hello = Vec::new();
    session.write_tls(&mut hello).expect("a write to memory succeeds");
    hello
}

#[test]
fn an_administrator_can_connect_during_a_flood_from_another_address() {
    let node = leader();
    let admin = Intruder::let_in(&node);
    let far = Relay::coming_from([127, 0, 0, 3].into(), &node.address);
    far.delay(50);
    let hello = client_hello();
    // Flood the node twice: first with connections that send nothing, then with connections that
    // begin a handshake and never finish it.
    for greeting in [&[][..], &hello] {
        let over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| flood([127, 0, 0, 2].into(), &node.address, greeting, &over));
            // Wait until the flood has filled all of the node's slots for new connections.
            std::thread::sleep(Duration::from_secs(1));
            let asked: Vec<_> = (0..5).map(|_| admin.asks(&far.address)).collect();
            over.store(true, Ordering::Relaxed);
            for answer in asked {
                answer.expect("an administrator is still served");
            }
        });
    }
}

#[test]
fn a_handshake_that_never_ends_is_closed() {
    let node = leader();
    let begun = Instant::now();
    let mut slow: Vec<TcpStream> = (0..10).map(|_| connect(&node)).collect();
    // Keep sending single bytes, to check that the time limit covers the whole handshake and not
    // just the pause between two bytes.
    let mut open = slow.len();
    until("the node to close all unfinished handshakes", testkit::wait::BOUND, || {
        slow.retain_mut(|stream| {
            stream.set_read_timeout(Some(Duration::from_millis(1))).expect("the time limit fits");
            let gone = stream.write_all(&[22]).is_err()
                || matches!(stream.read(&mut [0]), Ok(0))
                || is_reset(stream);
            !gone
        });
        open = slow.len();
        (open == 0).then_some(())
    });
    println!("all were closed after {:?}", begun.elapsed());
}

fn is_reset(stream: &TcpStream) -> bool {
    stream.take_error().is_ok_and(|error| error.is_some())
}

#[test]
fn a_node_that_the_cluster_does_not_know_cannot_use_up_the_connections_of_members() {
    let node = leader();
    let authority = stolen_authority(&node);
    let admin = Intruder::let_in(&node);
    let nobody = Intruder::node(&authority, disco_pki::node_of(b"nobody"), now_ms());
    testkit::daemon::block_on(async |spawner| {
        let mut kept = Vec::new();
        for _ in 0..100 {
            let channel = nobody.channel(&spawner, &node.address);
            // The authority signed this certificate, and the caller has sent a request. But the
            // cluster does not know the caller, so the connection must not get one of the slots
            // that are reserved for known callers.
            let refused = channel.admin_client().read(v1::ReadRequest::default()).await;
            assert_refused(refused, Code::Unauthenticated, &["is not a node of this cluster"]);
            kept.push(channel);
        }
        // Only a caller who may apply a version gets the room for one.
        let large = v1::PlanRequest { project: "x".repeat(1 << 20), ..Default::default() };
        assert_refused(
            nobody.channel(&spawner, &node.address).admin_client().plan(large).await,
            Code::OutOfRange,
            &["524288"],
        );
        let query = v1::read_request::Query::Status(v1::StatusQuery {});
        let request = v1::ReadRequest { stale: false, query: Some(query) };
        admin
            .channel(&spawner, &node.address)
            .admin_client()
            .read(request)
            .await
            .expect("an administrator is still served");
    });
}

#[test]
fn messages_over_their_limits_are_refused_with_the_reason_and_change_nothing() {
    use v1::write_request::Op;
    let node = leader();
    let admin = Intruder::let_in(&node);
    let before = node.picture();
    let set = |key: &str, bytes: usize| {
        Op::KvSet(v1::KvSet { key: key.into(), value: vec![b'v'; bytes] })
    };
    let table = [
        (
            "a value of 64 KiB and one byte",
            set("k", 64 * 1024 + 1),
            Code::ResourceExhausted,
            "65536",
        ),
        ("a key of 257 bytes", set(&"k".repeat(257), 1), Code::InvalidArgument, "256"),
        ("an empty key", set("", 1), Code::InvalidArgument, "key"),
        ("a message of 1 MiB", set("k", 1 << 20), Code::ResourceExhausted, "327680"),
        ("a message of 13 MiB", set("k", 13 << 20), Code::OutOfRange, "12582912"),
        ("251 nodes", Op::Scale(v1::ScaleRequest { nodes: 251 }), Code::InvalidArgument, "250"),
        (
            "no nodes",
            Op::Scale(v1::ScaleRequest { nodes: 0 }),
            Code::InvalidArgument,
            "disco destroy",
        ),
        (
            "an unknown node",
            Op::NodeRemove(v1::NodeRemove { node: "nobody".into() }),
            Code::NotFound,
            "node",
        ),
        (
            "an unknown instance",
            Op::InstanceSet(v1::InstanceSet { instance: "i-99".into(), desired: "stopped".into() }),
            Code::NotFound,
            "i-99",
        ),
    ];
    testkit::daemon::block_on(async |spawner| {
        let channel = admin.channel(&spawner, &node.address);
        for (sequence, (what, op, code, words)) in (1..).zip(table) {
            println!("{what}");
            let request = v1::WriteRequest { client: 9, sequence, op: Some(op) };
            let outcome = channel.admin_client().write(request).await;
            assert_refused(outcome, code, &[words]);
        }
        let nothing = v1::WriteRequest { client: 9, sequence: 100, op: None };
        assert_refused(channel.admin_client().write(nothing).await, Code::InvalidArgument, &["op"]);
        assert_refused(
            channel.admin_client().read(v1::ReadRequest::default()).await,
            Code::InvalidArgument,
            &["query"],
        );
    });
    assert_eq!(node.picture(), before);
}

/// Finishes a TLS handshake as a client. `None` if the server closes the connection before the end
/// of the handshake.
fn shaken(
    mut socket: TcpStream,
    tls: std::sync::Arc<rustls::ClientConfig>,
) -> Option<(TcpStream, rustls::ClientConnection)> {
    let name = "node.disco".try_into().expect("a DNS name");
    let mut session = rustls::ClientConnection::new(tls, name).expect("good settings");
    while session.is_handshaking() {
        session.complete_io(&mut socket).ok()?;
    }
    Some((socket, session))
}
