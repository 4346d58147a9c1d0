//! Tests with real daemons: administrators get a certificate, are listed, renew it, and are
//! revoked.

use futures_lite::future::or;
use proto::{Channel, Spawner, v1};
use std::time::{Duration, Instant};
use testkit::{
    daemon::Daemon,
    intruder::Intruder,
    wait::{BOUND, until},
};
use tonic::{Code, Status};

/// Time limit after a revocation: by then, every node that can reach a majority must refuse the
/// revoked administrator.
const REVOKED_WITHIN: Duration = Duration::from_secs(5);

fn code(status: &Status) -> &str {
    status.metadata().get("disco-code").map_or("", |code| code.to_str().expect("codes are ASCII"))
}

/// Starts three nodes: a leader, a node that joins with a manager token, and a worker.
fn cluster() -> [Daemon; 3] {
    let first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    let manager = Daemon::join("manager", &first.token("manager"), &[&first.address]);
    let worker = Daemon::join("worker", &first.token("worker"), &[&first.address]);
    first.until("a voter, a learner and a worker", |status| {
        status.nodes.iter().filter(|node| node.state == "ready").count() == 3
            && status.learners.len() == 1
    });
    [first, manager, worker]
}

fn look() -> v1::ReadRequest {
    let query = v1::read_request::Query::KvGet(v1::KvGet { key: "a".into() });
    v1::ReadRequest { stale: true, query: Some(query) }
}

/// Repeats a read until the node answers with this error code. If `wanted` is empty, repeats the
/// read until it succeeds.
async fn until_told(channel: &Channel, wanted: &str) {
    let asked = async {
        loop {
            let answer = channel.admin_client().read(look()).await.map(drop);
            if answer.as_ref().map_or_else(code, |()| "") == wanted {
                return Ok(());
            }
            async_io::Timer::after(Duration::from_millis(20)).await;
        }
    };
    or(asked, late())
        .await
        .unwrap_or_else(|_| panic!("{} never answered `{wanted}`", channel.address()));
}

async fn late<T>() -> Result<T, Status> {
    async_io::Timer::after(REVOKED_WITHIN + BOUND).await;
    Err(Status::deadline_exceeded("nothing happens"))
}

fn channels(who: &Intruder, spawner: &Spawner, nodes: &[Daemon; 3]) -> [Channel; 3] {
    nodes.each_ref().map(|node| who.channel(spawner, &node.address))
}

#[test]
fn a_revoked_administrator_is_refused_by_every_node_within_seconds_also_on_open_connections() {
    let mut nodes = cluster();
    let keeps = nodes[0].admin_called("keeps");
    let lost = nodes[1].admin_called("lost");
    let listed = nodes[0].admins();
    let listed: Vec<(&str, &str)> =
        listed.iter().map(|admin| (admin.name.as_str(), admin.issued_by.as_str())).collect();
    assert_eq!(
        listed,
        [("keeps", "bootstrap, control.sock of n1"), ("lost", "control.sock of manager")]
    );
    let [keeps, lost] = [keeps, lost].map(|(certificate, key)| Intruder::showing(certificate, key));
    testkit::daemon::block_on(async |spawner| {
        let good = channels(&keeps, &spawner, &nodes);
        let bad = channels(&lost, &spawner, &nodes);
        for channel in good.iter().chain(&bad) {
            until_told(channel, "").await;
        }
        let mut watching = Vec::new();
        for channel in &bad {
            let mut stream = channel
                .admin_client()
                .watch(look())
                .await
                .expect("an administrator may watch")
                .into_inner();
            stream.message().await.expect("an administrator may watch").expect("the first view");
            watching.push(stream);
        }
        nodes[0].revoke("lost").expect("another administrator remains");
        let begun = Instant::now();
        for channel in &bad {
            until_told(channel, "revoked").await;
        }
        for mut stream in watching {
            let end = async {
                loop {
                    stream.message().await?;
                }
            };
            let ended: Result<(), Status> = or(end, late()).await;
            let ended = ended.expect_err("the stream ends with an error");
            assert_eq!((ended.code(), code(&ended)), (Code::Unauthenticated, "revoked"), "{ended}");
        }
        assert!(begun.elapsed() < REVOKED_WITHIN, "the refusal took {:?}", begun.elapsed());
        for channel in &good {
            until_told(channel, "").await;
        }
        // A revoked administrator cannot use the old certificate to get a new one.
        let refused = bad[0]
            .admin_client()
            .issue_admin(v1::IssueAdminRequest::default())
            .await
            .expect_err("a revoked administrator gets no new certificate");
        assert_eq!(code(&refused), "revoked", "{refused}");
    });
    // The revocation is in the replicated state, so it survives a restart of the leader.
    nodes[0].kill();
    nodes[0].start();
    nodes[0].until("the node leads again", |status| status.leader.is_some());
    testkit::daemon::block_on(async |spawner| {
        for channel in channels(&lost, &spawner, &nodes) {
            until_told(&channel, "revoked").await;
        }
    });
}

#[test]
fn a_renewal_over_the_port_keeps_the_entry_and_the_last_administrator_stays() {
    let node = Daemon::originate();
    node.until("the node leads", |status| status.leader.is_some());
    let (certificate, key) = node.admin_called("b");
    let before = node.admins();
    let csr = disco_pki::new_csr(&key).expect("a valid key");
    let ask = |shown: &(Vec<u8>, Vec<u8>), csr: Vec<u8>, name: &str| {
        testkit::daemon::block_on(async |spawner| {
            let request = v1::IssueAdminRequest {
                csr,
                name: name.into(),
                client: 7,
                sequence: 1,
                ..Default::default()
            };
            let mut disco = node.channel(spawner, Some(shown)).admin_client();
            let first = disco.issue_admin(request.clone()).await?.into_inner();
            // Repeat the request, as a client would if the answer got lost. The client must get the
            // same certificate again.
            let again = disco.issue_admin(request).await?.into_inner();
            assert_eq!((&first.name, &first.certificate), (&again.name, &again.certificate));
            Ok::<_, Status>(first)
        })
    };
    let renewed =
        ask(&(certificate.clone(), key.clone()), csr, "other").expect("an administrator renews");
    assert_ne!(renewed.certificate, certificate);
    let after = node.admins();
    assert_eq!((after.len(), after[0].name.as_str(), &after[0].key), (1, "b", &before[0].key));
    assert!(
        after[0].renewed_ms > before[0].renewed_ms && after[0].expires_ms > before[0].expires_ms,
        "{after:?}"
    );
    let events = node.status().expect("the leader answers").events;
    let named = |name: &str| {
        events.iter().filter(|event| event.name == name && event.subject == "b").count()
    };
    assert_eq!((named("admin.issued"), named("admin.renewed")), (1, 1));
    let refused = node.revoke("b").expect_err("the last administrator cannot be revoked");
    assert!(refused.message().contains("`b` is the last administrator"), "{refused}");
    until("the last administrator still has access", BOUND, || {
        Intruder::showing(renewed.certificate.clone(), key.clone()).asks(&node.address).ok()
    });
}
