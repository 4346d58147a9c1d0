//! Tests attacks on the ingress (the HTTP proxy in front of public services): request smuggling,
//! forged headers, mismatched host names, slow requests and password guessing.

use crate::ingress::{
    frame, has,
    rig::{Rig, ask, get, read},
    task::Task,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use disco_model::{
    base::limits::{HEAD_BYTES_MAX, HEAD_LINES_MAX},
    network::public::PublicName,
};
use disco_os::syscall::raise_files_max;
use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    time::{Duration, Instant},
};

const LONG: Duration = Duration::from_secs(60);

#[test]
fn forged_headers_with_a_visitors_address_are_removed() {
    let rig = Rig::new();
    let task = Task::start(LONG);
    rig.serve(&[&task]);
    let lies = "X-Forwarded-For: 6.6.6.6\r\nX_Forwarded_For: 6.6.6.6\r\nX-Real-IP: \
                6.6.6.6\r\nConnection: host, x-own\r\nX-Own: 1\r\n";
    let answer = ask(&mut rig.tls(), &get("/", "example.org", lies));
    has(&answer, &["x-forwarded-for: 127.0.0.1\r\n", "host: example.org\r\n"]);
    assert!(!answer.contains("6.6.6.6") && !answer.contains("x-own"), "{answer}");
}

#[test]
fn a_tls_connection_for_one_name_gets_no_answers_for_another() {
    let rig = Rig::new();
    let task = Task::start(LONG);
    rig.serve(&[&task]);
    has(&ask(&mut rig.tls(), &get("/", "closed.example.org", "")), &["HTTP/1.1 421"]);
    for name in ["plain.example.org", "other.example"] {
        assert!(
            rig.try_tls(name, "http/1.1").is_err(),
            "{name} has no certificate, so the handshake must fail"
        );
    }
}

#[test]
fn malformed_requests_are_refused() {
    let rig = Rig::new();
    let task = Task::start(LONG);
    rig.serve(&[&task]);
    let many: String = (0..HEAD_LINES_MAX).map(|n| format!("A{n}: 1\r\n")).collect();
    for (request, expected) in [
        (
            "GET / HTTP/1.1\r\nHost: example.org\r\nHost: internal\r\n\r\n".to_owned(),
            "HTTP/1.1 400",
        ),
        ("GET / HTTP/1.1\r\n\r\n".to_owned(), "HTTP/1.1 400"),
        (
            get("/", "example.org", &format!("A: {}\r\n", "x".repeat(HEAD_BYTES_MAX))),
            "HTTP/1.1 431",
        ),
        (get("/", "example.org", &many), "HTTP/1.1 431"),
    ] {
        has(&ask(&mut rig.tls(), &request), &[expected]);
    }
    assert_eq!(task.connections.load(std::sync::atomic::Ordering::SeqCst), 0);
}

/// Request smuggling: if the proxy and the task disagree about where a request ends, the task
/// treats the rest as another request, which the proxy has not checked.
#[test]
fn no_request_can_be_smuggled_to_a_task() {
    let rig = Rig::new();
    let task = Task::start(LONG);
    rig.serve(&[&task]);
    let body = format!("0\r\n\r\n{}", get("/inner", "example.org", ""));
    let length = body.len();
    for (what, head) in [
        (
            "length, then chunked",
            format!("Content-Length: {length}\r\nTransfer-Encoding: chunked\r\n"),
        ),
        (
            "chunked, then length",
            format!("Transfer-Encoding: chunked\r\nContent-Length: {length}\r\n"),
        ),
        ("two lengths", format!("Content-Length: 0\r\nContent-Length: {length}\r\n")),
        (
            "chunked with a tab",
            format!("Transfer-Encoding: chunked\t\r\nContent-Length: {length}\r\n"),
        ),
        ("xchunked", format!("Transfer-Encoding: xchunked\r\nContent-Length: {length}\r\n")),
        (
            "a space before the colon",
            format!("Transfer-Encoding : chunked\r\nContent-Length: {length}\r\n"),
        ),
        ("two codings", "Transfer-Encoding: chunked\r\nTransfer-Encoding: identity\r\n".to_owned()),
        ("a plus sign", format!("Content-Length: +{length}\r\n")),
        (
            "a folded line",
            format!("X: 1\r\n Transfer-Encoding: chunked\r\nContent-Length: {length}\r\n"),
        ),
    ] {
        let mut visitor = rig.tls();
        let request = format!("POST /outer HTTP/1.1\r\nHost: example.org\r\n{head}\r\n{body}");
        visitor.write_all(request.as_bytes()).expect("the process reads");
        // In each answer, the task echoes the request head that it received.
        let mut answers = read(&mut visitor, None);
        assert!(answers.starts_with("HTTP/1.1 "), "{what}: no answer");
        visitor.sock.set_read_timeout(Some(Duration::from_millis(500))).expect("a time above 0");
        answers += &read(&mut visitor, Some("no answer has this"));
        for seen in answers.split("POST /outer").skip(1) {
            let seen = seen.split("\r\n\r\n").next().unwrap_or_default().to_ascii_lowercase();
            assert!(
                !(seen.contains("content-length") && seen.contains("transfer-encoding")),
                "{what}: the task got both headers\n{seen}"
            );
        }
        // The proxy itself may treat the inner request as the next one. That is safe, because it
        // then checks that request too, and adds the visitor's address.
        let count = |line: &str| answers.matches(&format!("\r\n{line}: ")).count();
        let is_refused = answers.starts_with("HTTP/1.1 400") && !answers.contains("/outer");
        assert!(is_refused || count("host") == count("x-forwarded-for"), "{what}:\n{answers}");
    }
    // No answer may be left over from the attacks: each visitor must get the answer to its own
    // request.
    for n in 0..5 {
        has(
            &ask(&mut rig.tls(), &get(&format!("/own{n}"), "example.org", "")),
            &[&format!("GET /own{n} HTTP/1.1")],
        );
    }
}

#[test]
fn slow_requests_do_not_block_other_visitors() {
    let rig = Rig::new();
    let task = Task::start(LONG);
    rig.serve(&[&task]);
    let mut slow: Vec<TcpStream> = Vec::new();
    raise_files_max().expect("the soft limit can be raised");
    for _ in 0..3_000 {
        let mut stream = rig.plain();
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: plain.example.org\r\nA: ")
            .expect("the process reads");
        slow.push(stream);
    }
    has(&ask(&mut rig.tls(), &get("/", "example.org", "")), &["HTTP/1.1 200"]);
    has(&ask(&mut slow[0], "1\r\n\r\n"), &["HTTP/1.1 200"]);
}

/// Over HTTP/2, each connection carries several requests. In this test, the visitors ask for
/// responses that never end, and announce the largest flow-control window, but never read.
#[test]
fn answers_that_no_visitor_reads_need_little_memory() {
    const VISITORS: usize = 60;
    let rig = Rig::new();
    let task = Task::start(LONG);
    rig.serve(&[&task]);
    let most = (i32::MAX as u32).to_be_bytes();
    // The setting with id 4 is SETTINGS_INITIAL_WINDOW_SIZE.
    let settings = frame(4, 0, 0, &[&[0, 4][..], &most].concat());
    let window = frame(8, 0, 0, &(i32::MAX as u32 - 65_535).to_be_bytes());
    // HPACK-encoded headers: GET and https from the static table, then `:path` (index 4) and
    // `:authority` (index 1) with literal values.
    let headers = [&[0x82, 0x87, 0x04, 8][..], b"/endless", &[0x01, 11], b"example.org"].concat();
    let requests = (0..8).flat_map(|n| frame(1, 5, 2 * n + 1, &headers));
    let all: Vec<u8> = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        .iter()
        .copied()
        .chain(settings)
        .chain(window)
        .chain(requests)
        .collect();
    let visitor = |_| {
        let mut visitor = rig.try_tls("example.org", "h2").expect("the certificate is valid");
        visitor.write_all(&all).expect("the process reads");
        visitor
    };
    let _visitors: Vec<_> = (0..VISITORS).map(visitor).collect();
    let begun = Instant::now();
    while task.connections.load(std::sync::atomic::Ordering::SeqCst) < VISITORS * 8 {
        assert!(begun.elapsed() < LONG, "the task received too few requests");
        has(&ask(&mut rig.tls(), &get("/", "example.org", "")), &["HTTP/1.1 200"]);
    }
    let bytes = rig.memory_bytes();
    assert!(bytes < 32 << 20, "{bytes}");
}

/// Admission counts prices, so a price must not be below what a visitor really takes.
#[test]
fn an_idle_visitor_takes_no_more_than_its_price() {
    const SAMPLE: usize = 400;
    let headers = [&[0x82, 0x87, 0x84, 0x01, 15][..], b"www.example.org"].concat();
    let http2 =
        [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, &[]), &frame(1, 5, 1, &headers)]
            .concat();
    for (protocol, request) in
        [("http/1.1", get("/", "www.example.org", "").into_bytes()), ("h2", http2)]
    {
        let rig = Rig::new();
        rig.serve(&[]);
        let visitor = |_| {
            let mut visitor =
                rig.try_tls("www.example.org", protocol).expect("the certificate has this name");
            visitor
                .sock
                .set_nodelay(true)
                .and_then(|()| visitor.write_all(&request))
                .expect("the process reads");
            visitor
        };
        let answered = |n| {
            Some(visitor(n))
                .and_then(|mut visitor| visitor.read_exact(&mut [0]).is_ok().then_some(visitor))
                .expect("it is answered")
        };
        let _first = answered(0);
        let before = rig.memory_bytes();
        let _visitors: Vec<_> = (0..SAMPLE).map(answered).collect();
        let each = rig.memory_bytes().saturating_sub(before) / SAMPLE;
        let price = rig.load().bytes as usize / (SAMPLE + 1);
        println!("{protocol}: {each} bytes for each visitor");
        assert!(each <= price, "{protocol}: {each} bytes for each visitor, at a price of {price}");
    }
}

#[test]
fn wrong_passwords_are_limited() {
    let rig = Rig::new();
    let task = Task::start(LONG);
    rig.serve(&[&task]);
    let mut visitor =
        rig.try_tls("closed.example.org", "http/1.1").expect("the certificate has this name");
    let mut try_login = |login: &str| {
        let header = format!("Authorization: Basic {}\r\n", STANDARD.encode(login));
        ask(&mut visitor, &get("/", "closed.example.org", &header))
    };
    has(&try_login("anna:one"), &["HTTP/1.1 200"]);
    for n in 0..10 {
        has(&try_login(&format!("anna:{n}")), &["HTTP/1.1 401", "www-authenticate: Basic"]);
    }
    has(&try_login("anna:one"), &["HTTP/1.1 429", "retry-after: "]);
}

#[test]
fn no_other_spelling_of_a_path_passes_by_its_protection() {
    let rig = Rig::new();
    let task = Task::start(LONG);
    rig.serve_with(&[task.address], |routes| {
        [routes[2].name, routes[3].name] = ["example.org/admin", "example.org/api"]
            .map(|name| PublicName::parse(name).expect("a name"));
        routes[3].options.get_or_insert_default().strip = true;
    });
    for (path, status) in [
        ("/admin/x", 401),
        ("/%61dmin/x", 400),
        ("//admin", 400),
        ("/x/../admin", 400),
        ("/Admin", 400),
        ("/api/admin", 400),
        ("/api/x", 200),
        ("/a//b%20c", 200),
    ] {
        has(&ask(&mut rig.tls(), &get(path, "example.org", "")), &[&format!("HTTP/1.1 {status}")]);
    }
}
