//! Tests attacks with join tokens that are wrong, already used, guessed or replayed. Also tests
//! malformed join requests, and attempts to get a role that the token does not grant.

use agent::drivers::peers::join::sign;
use disco_pki::JoinToken;
use futures_lite::future::zip;
use proto::{Channel, v1};
use std::{
    fs,
    panic::AssertUnwindSafe,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::{Duration, Instant},
};
use testkit::{
    daemon::Daemon,
    impostor::Impostor,
    intruder::{Intruder, assert_refused, now_ms},
    relay::Relay,
    wait::until,
};
use tonic::{Code, Response, Status};

fn leader() -> Daemon {
    let first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    first
}

/// Splits a token into its public part and its secret. The public part contains the digest of the
/// cluster's CA.
fn apart(token: &str) -> (&str, &str) {
    token.rsplit_once('-').expect("DISCO1-<digest>-<secret>")
}

#[test]
fn wrong_expired_and_used_tokens_are_refused_with_the_reason_and_change_nothing() {
    let first = leader();
    let wrong = first.token("manager");
    let expired = first.token_for("manager", Duration::from_millis(1));
    let used = first.token("worker");
    let expired_at = now_ms() + 1;
    let guest = Daemon::join("guest", &used, &[&first.address]);
    first.until("the guest is ready", |status| {
        status.nodes.iter().filter(|node| node.state == "ready").count() == 2
    });
    until("the token to expire", testkit::wait::BOUND, || {
        (now_ms() > expired_at + 50).then_some(())
    });
    let before = first.picture();

    let guess = format!("{}-{}", apart(&wrong).0, "0".repeat(apart(&wrong).1.len()));
    let mistyped = format!("{wrong} x");
    let short = wrong[..40].to_owned();
    let table = [
        ("guess", guess.as_str(), "the token is not of this cluster, or was revoked"),
        ("late", expired.as_str(), "expired"),
        ("second", used.as_str(), "was used already"),
        ("mistyped", mistyped.as_str(), "`token` in "),
        ("short", short.as_str(), "`token` in "),
    ];
    let joiners: Vec<Daemon> =
        table.iter().map(|(name, token, _)| Daemon::join(name, token, &[&first.address])).collect();
    for (mut joiner, (name, token, words)) in joiners.into_iter().zip(table) {
        assert_eq!(joiner.ended().code(), Some(2), "{name}");
        let said = joiner.log();
        assert!(said.contains("error: ") && said.contains(words), "{name}: {said}");
        assert!(!said.contains(apart(token).1), "{name} must not print its secret: {said}");
        assert!(
            !joiner.data().join("identity.toml").exists(),
            "{name}: a refused node must not get an identity"
        );
    }
    assert_eq!(first.picture(), before);
    drop(guest);
}

#[test]
fn a_token_is_valid_for_its_number_of_nodes_and_counts_each_key_once() {
    use v1::{write_reply::Result as Reply, write_request::Op};
    let first = leader();
    let op = Op::TokenCreate(v1::TokenCreate {
        role: "worker".into(),
        ttl_ms: 600_000,
        uses: 2,
        ..Default::default()
    });
    let Some(Reply::TokenCreated(created)) = first.write(op).expect("the leader answers").result
    else {
        panic!("asked for a token, got another answer")
    };
    let mut nodes: Vec<Daemon> = ["w1", "w2"]
        .iter()
        .map(|name| Daemon::join(name, &created.token, &[&first.address]))
        .collect();
    let ready =
        |status: &v1::Status| status.nodes.iter().filter(|node| node.state == "ready").count() == 3;
    first.until("both nodes have joined", ready);
    // Restart a node. That must not count as another use of the token.
    nodes[0].kill();
    nodes[0].start();
    first.until("w1 is ready again", ready);
    let mut third = Daemon::join("w3", &created.token, &[&first.address]);
    assert_eq!(third.ended().code(), Some(2));
    assert!(third.log().contains("was used already"), "{}", third.log());
    assert_eq!(first.status().expect("the leader answers").nodes.len(), 3);
}

/// A new node's request to join.
fn request() -> v1::JoinRequest {
    v1::JoinRequest {
        csr: disco_pki::new_csr(&disco_pki::new_key()).expect("a valid key"),
        name: "n".into(),
        address: "127.0.0.1:1".into(),
        feature_level: 1000,
        ..Default::default()
    }
}

/// Sends a join request, signed with this token.
async fn join(
    channel: &Channel,
    token: &JoinToken,
    request: &v1::JoinRequest,
) -> Result<v1::JoinReply, Status> {
    let signed = sign(token, &channel.session().await?, request);
    channel.join_client().join(signed).await.map(Response::into_inner)
}

/// Sends a join request to `address`, without a certificate.
fn ask_to_join(address: &str, token: &JoinToken) -> Result<v1::JoinReply, Status> {
    testkit::daemon::block_on(async |spawner| {
        join(&Intruder::stranger().channel(&spawner, address), token, &request()).await
    })
}

/// A token for the same cluster as `token`, but with another secret.
fn guess_for(token: &str, secret: &str) -> JoinToken {
    format!("{}-{secret}", apart(token).0).parse().expect("the text has the form of a token")
}

#[test]
fn a_node_before_0_4_0_cannot_join() {
    let first = leader();
    let token: JoinToken = first.token("worker").parse().expect("it is a token");
    let before = first.picture();
    testkit::daemon::block_on(async |spawner| {
        let channel = Intruder::stranger().channel(&spawner, &first.address);
        let old = v1::JoinRequest { feature_level: 13, ..request() };
        let way_on = ["older than 0.4.0; install the cluster's release"];
        assert_refused(join(&channel, &token, &old).await, Code::FailedPrecondition, &way_on);
    });
    assert_eq!(first.picture(), before);
}

#[test]
fn wrong_tokens_take_half_a_second_each_and_at_most_ten_a_second_are_checked() {
    // The node limits how many connections one address may open without a certificate. Stay within
    // that limit. Each connection has as many open requests as allowed.
    const CONNECTIONS: usize = 12;
    const GUESSES: usize = 4 * CONNECTIONS;
    let first = leader();
    let token = first.token("worker");
    let before = first.picture();
    let mut began = Instant::now();
    let guesses: Vec<(Code, Duration)> = testkit::daemon::block_on(async |spawner| {
        let channels: Vec<_> = (0..CONNECTIONS)
            .map(|_| Intruder::stranger().channel(&spawner, &first.address))
            .collect();
        // Connect first. On a busy machine, the handshakes would spread the guesses so far that
        // none exceeds the limit.
        for channel in &channels {
            channel.session().await.expect("the node listens");
        }
        began = Instant::now();
        let guess = |number: usize| {
            let channel = channels[number % CONNECTIONS].clone();
            let token = guess_for(&token, &format!("t{number:032x}"));
            spawner.0.spawn(async move {
                let asked = Instant::now();
                let refused =
                    join(&channel, &token, &request()).await.expect_err("a wrong token is refused");
                (refused.code(), asked.elapsed())
            })
        };
        let asked: Vec<_> = (0..GUESSES).map(guess).collect();
        let mut answers = Vec::new();
        for answer in asked {
            answers.push(answer.await);
        }
        answers
    });
    let (mut heard, mut unheard) = (0, 0);
    for (code, took) in guesses {
        if code == Code::ResourceExhausted {
            unheard += 1;
        } else {
            heard += 1;
            assert!(code == Code::Unauthenticated || code == Code::PermissionDenied, "{code:?}");
            assert!(took >= Duration::from_millis(500), "{code:?} after {took:?}");
        }
    }
    // The node allows a burst of ten guesses, and then ten per second. Round the elapsed time up to
    // whole seconds.
    let most = 10 + (began.elapsed().as_secs() as usize + 1) * 10;
    assert!(
        heard >= 1 && heard <= most && unheard >= 1,
        "the node checked {heard} of {GUESSES} tokens in {:?}",
        began.elapsed()
    );
    assert_eq!(first.picture(), before);
}

#[test]
fn a_valid_token_is_accepted_at_once_while_four_addresses_try_wrong_ones() {
    const JOINS: usize = 8;
    let first = leader();
    let tokens: Vec<JoinToken> =
        (0..JOINS).map(|_| first.token("worker").parse().expect("a valid token")).collect();
    let wrong = guess_for(&tokens[0].to_string(), "t0");
    let sources = (2..=5)
        .map(|host| Relay::coming_from([127, 0, 0, host].into(), &first.address))
        .collect::<Vec<_>>();
    let honest = Relay::coming_from([127, 0, 0, 6].into(), &first.address);
    let over = AtomicBool::new(false);
    let sent_away = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for source in &sources {
            scope.spawn(|| {
                testkit::daemon::block_on(async |spawner| {
                    let channel = Intruder::stranger().channel(&spawner, &source.address);
                    let guess = async || {
                        while !over.load(Ordering::Relaxed) {
                            let refused = join(&channel, &wrong, &request())
                                .await
                                .expect_err("a wrong token is refused");
                            sent_away.fetch_add(
                                usize::from(refused.code() == Code::ResourceExhausted),
                                Ordering::Relaxed,
                            );
                        }
                    };
                    // Keep four requests open, which is the limit for one connection.
                    zip(zip(guess(), guess()), zip(guess(), guess())).await;
                });
            });
        }
        let joined = std::panic::catch_unwind(AssertUnwindSafe(|| {
            for (number, token) in tokens.iter().enumerate() {
                let seen = sent_away.load(Ordering::Relaxed);
                let exhausted = || (sent_away.load(Ordering::Relaxed) > seen + 10).then_some(());
                until(
                    "the wrong tokens to use up their common limit",
                    testkit::wait::BOUND,
                    exhausted,
                );
                ask_to_join(&honest.address, token)
                    .unwrap_or_else(|refused| panic!("join {number} of {JOINS}: {refused}"));
            }
        }));
        over.store(true, Ordering::Relaxed);
        joined.unwrap_or_else(|cause| std::panic::resume_unwind(cause));
    });
}

#[test]
fn a_token_of_another_cluster_is_refused_before_the_secret_is_sent() {
    let ours = leader();
    let theirs = leader();
    let our_token = ours.token("manager");
    let their_token = theirs.token("manager");
    let ours_before = ours.picture();
    let theirs_before = theirs.picture();
    // `crossed` combines the CA digest of `ours` with a secret that `theirs` accepts. If the
    // joining node sent this secret, `theirs` would use up its token, and the last assertion would
    // fail.
    let crossed = format!("{}-{}", apart(&our_token).0, apart(&their_token).1);
    for token in [&our_token, &crossed] {
        let mut joiner = Daemon::join("lost", token, &[&theirs.address]);
        assert_eq!(joiner.ended().code(), Some(2));
        let said = joiner.log();
        assert!(
            said.contains("no seed belongs to the token's cluster")
                && said.contains(&theirs.address),
            "{said}"
        );
        assert!(!joiner.data().join("identity.toml").exists());
    }
    assert_eq!((ours.picture(), theirs.picture()), (ours_before, theirs_before));
}

#[test]
fn a_worker_that_poses_as_a_manager_learns_nothing_from_a_joining_node() {
    let first = leader();
    let worker = Daemon::join("worker", &first.token("worker"), &[&first.address]);
    let ready = |count: usize| {
        move |status: &v1::Status| {
            status.nodes.iter().filter(|node| node.state == "ready").count() == count
        }
    };
    first.until("the worker is ready", ready(2));
    let impostor = Impostor::posing_as(&worker, &first);
    let token = first.token("manager");
    let joiner = Daemon::join("joiner", &token, &[&impostor.address]);
    joiner.until_it_says("does not prove that it is a manager");
    drop(joiner);
    // The impostor cannot prevent a node from joining if the node also knows a real seed.
    let _joiner = Daemon::join("joiner", &token, &[&impostor.address, &first.address]);
    first.until("the joiner is ready", ready(3));
    assert_eq!(impostor.heard(), []);
}

#[test]
fn a_join_request_is_valid_only_on_its_connection_and_a_download_pass_is_no_join_request() {
    let first = leader();
    let token: JoinToken = first.token("manager").parse().expect("a valid token");
    let request = request();
    let before = first.picture();
    testkit::daemon::block_on(async |spawner| {
        let stranger = Intruder::stranger();
        let recorded = stranger.channel(&spawner, &first.address);
        let replayed = stranger.channel(&spawner, &first.address);
        let signed = sign(&token, &recorded.session().await.expect("the node listens"), &request);
        // A man in the middle could forward the signed request on another connection, or send it
        // again later.
        let not_ours = ["is not signed for this connection"];
        assert_refused(
            replayed.join_client().join(signed.clone()).await,
            Code::FailedPrecondition,
            &not_ours,
        );
        let disco_pki::FetchToken(proof) = token.fetch_pass();
        let mut with_pass = signed.clone();
        let inner = with_pass.signed.as_mut().expect("the request has a signature");
        inner.proof = Some(v1::TokenProof {
            key: proof.shown.key.0,
            signature: proof.signature,
            launch: String::new(),
        });
        assert_refused(
            recorded.join_client().join(with_pass).await,
            Code::FailedPrecondition,
            &not_ours,
        );
        // A request without a signature proves nothing.
        assert_refused(
            recorded.join_client().join(request.clone()).await,
            Code::FailedPrecondition,
            &["older than 0.4.0"],
        );
        assert_eq!(first.picture(), before);
        recorded
            .join_client()
            .join(signed)
            .await
            .expect("the request is valid on its own connection");
    });
}

#[test]
fn a_worker_token_creates_no_voter_and_other_roles_have_no_token() {
    use v1::write_request::Op;
    let first = leader();
    for (role, uses, ttl_ms, words) in [
        ("boss", 1, 60_000, "boss"),
        ("", 1, 60_000, "role"),
        ("manager", 0, 60_000, "use"),
        ("manager", 1, u64::MAX, "ten years"),
    ] {
        let refused = first
            .write(Op::TokenCreate(v1::TokenCreate {
                role: role.into(),
                ttl_ms,
                uses,
                ..Default::default()
            }))
            .expect_err("the leader creates no such token");
        assert!(refused.message().contains(words), "{refused}");
    }
    let worker = Daemon::join("worker", &first.token("worker"), &[&first.address]);
    first.until("the worker is ready", |status| {
        status.nodes.iter().any(|node| node.name == "worker" && node.state == "ready")
    });
    // The worker joined and was ready before m2 and m3. So if workers could get seats, it would
    // have taken the first free one.
    let others: Vec<Daemon> = ["m2", "m3"]
        .iter()
        .map(|name| Daemon::join(name, &first.token("manager"), &[&first.address]))
        .collect();
    let status = first.until("three voters", |status| status.voters.len() == 3);
    let found =
        status.nodes.iter().find(|node| node.name == "worker").expect("the node has joined");
    assert_eq!((found.role.as_str(), found.member), ("worker", 0));
    assert!(!worker.data().join("keyring").exists(), "a worker must not have the cluster's keys");
    drop(others);
}

#[test]
fn junk_instead_of_a_join_request_is_refused_and_changes_nothing() {
    use tonic::client::GrpcService;
    let first = leader();
    let token: JoinToken = first.token("manager").parse().expect("a valid token");
    let before = first.picture();
    let good = request();
    let with = |change: &dyn Fn(&mut v1::JoinRequest)| {
        let mut request = good.clone();
        change(&mut request);
        request
    };
    let junk: Vec<u8> = (0..64).flat_map(|_| disco_pki::random_bytes::<64>()).collect();
    let table: Vec<(v1::JoinRequest, &str)> = vec![
        (with(&|r| r.csr = junk.clone()), "certificate request"),
        (with(&|r| r.csr = Vec::new()), "certificate request"),
        (with(&|r| r.csr = vec![0x30; 5000]), "certificate request has 5000 bytes"),
        (
            with(&|r| *r.csr.last_mut().expect("the message is not empty") ^= 1),
            "certificate request",
        ),
        (with(&|r| r.name = "a\u{1b}[2Jb".into()), "name"),
        (with(&|r| r.name = "x".repeat(65)), "`name` is 65"),
        (with(&|r| r.name = String::new()), "name"),
        (with(&|r| r.address = "nowhere".into()), "address"),
        (with(&|r| r.address = "\u{1b}[31mred:1".into()), "address"),
        (with(&|r| r.address = format!("{}:1", "a".repeat(200))), "`address` is 202"),
        (
            with(&|r| r.labels = (0..17).map(|n| (n.to_string(), String::new())).collect()),
            "`labels` is 17",
        ),
        (
            with(&|r| r.labels = [("zone".into(), "\u{7}\u{1b}]0;owned\u{7}".into())].into()),
            "label",
        ),
        (with(&|r| r.instance = "i\n-1".into()), "instance"),
        (with(&|r| r.address = "host:99999".into()), "address"),
    ];
    testkit::daemon::block_on(async |spawner| {
        let stranger = Intruder::stranger();
        for (request, words) in table {
            let channel = stranger.channel(&spawner, &first.address);
            let outcome = loop {
                let outcome = join(&channel, &token, &request).await;
                // The node limits the number of join requests per second. If this request exceeded
                // the limit, retry it.
                if outcome.as_ref().is_err_and(|status| status.code() == Code::ResourceExhausted) {
                    async_io::Timer::after(Duration::from_millis(100)).await;
                    continue;
                }
                break outcome;
            };
            assert_refused(outcome, Code::InvalidArgument, &[words]);
        }
        // Send invalid messages to each gRPC service. Some of them are also truncated.
        for (path, body) in [
            ("/disco.v1.Join/Join", &junk[..]),
            ("/disco.v1.Peer/Report", &junk[..700]),
            ("/disco.v1.Disco/Write", &[0, 0, 0, 9, 9]),
        ] {
            let mut channel = stranger.channel(&spawner, &first.address);
            let body = tonic::body::Body::new(String::from_utf8_lossy(body).into_owned());
            let request = http::Request::post(path)
                .header("content-type", "application/grpc")
                .body(body)
                .expect("a request");
            let answer = channel.call(request).await.expect("an answer");
            let status = tonic::Status::from_header_map(answer.headers())
                .expect("a refusal is in the headers");
            assert_ne!(status.code(), Code::Ok, "{path}");
        }
    });
    assert_eq!(first.picture(), before);
    assert!(
        !fs::read_to_string(first.folder().join("discod.log"))
            .expect("the log exists")
            .contains("panic")
    );
}
