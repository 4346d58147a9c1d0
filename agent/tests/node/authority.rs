//! Tests with real daemons: the certificate authority is replaced while the cluster keeps running.

use disco_model::cluster::authority::CaCertificate;
use disco_pki::{KeyFiles, ca_digest};
use proto::v1::{self, write_request::Op};
use testkit::{
    daemon::Daemon,
    wait::{BOUND, until},
};
use tonic::Code;

fn trusted(node: &Daemon) -> Vec<CaCertificate> {
    KeyFiles::new(&node.data()).all_certificates().expect("the node has its files").1.trusted
}

fn certificates(node: &Daemon) -> usize {
    KeyFiles::new(&node.data()).all_certificates().expect("the node has its files").0.len()
}

fn ready(count: usize) -> impl Fn(&v1::Status) -> bool {
    move |status| {
        status.nodes.iter().filter(|n| n.state == "ready").count() == count
            && status.leader.is_some()
    }
}

fn advance(from: &str) -> Op {
    Op::CaAdvance(v1::CaAdvance { from: from.into(), force: false })
}

/// Three managers and a worker.
fn cluster() -> Vec<Daemon> {
    let first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    let join = |name: &str, role: &str| Daemon::join(name, &first.token(role), &[&first.address]);
    let others = [join("n2", "manager"), join("n3", "manager"), join("n4", "worker")];
    let nodes: Vec<Daemon> = std::iter::once(first).chain(others).collect();
    nodes[0].until("three managers and a worker", |status| {
        ready(4)(status) && status.voters.len() == 3
    });
    nodes
}

#[test]
fn a_new_authority_takes_over_while_nodes_write_restart_and_join() {
    let mut nodes = cluster();
    let old = trusted(&nodes[0]);
    let admin = nodes[0].admin();
    nodes[0].write(Op::CaRotate(v1::CaRotate {})).expect("all managers answer");
    nodes[0].write(Op::CaRotate(v1::CaRotate {})).expect("a repeated request changes nothing");
    let waits =
        |status: &v1::Status| status.ca.as_ref().map(|ca| (ca.stage.clone(), ca.waits_for.len()));
    nodes[0].until("all nodes trust the new CA", |status| {
        waits(status) == Some(("introduced".into(), 0))
    });
    let new = trusted(&nodes[3]).pop().expect("there are two authorities");
    assert!(nodes.iter().all(|node| trusted(node) == [old[0].clone(), new.clone()]));
    assert_ne!(new, old[0]);

    // The replacement of the authority cannot advance while a node is down. A node that joins in
    // the meantime also gets a certificate from the new authority.
    nodes[3].kill();
    let token = nodes[1].token("manager");
    nodes[0].write(advance("introduced")).expect("every node trusts the new authority");
    nodes.push(Daemon::join("n5", &token, &[&nodes[1].address]));
    nodes[0].until("all nodes except n4 have new certificates", |status| {
        status.ca.as_ref().is_some_and(|ca| ca.stage == "certifying" && ca.waits_for == ["n4"])
    });
    let refused = nodes[0].write(advance("certifying")).expect_err("one node is down");
    assert_eq!(
        (refused.code(), refused.message().contains("n4")),
        (Code::FailedPrecondition, true),
        "{}",
        refused.message()
    );
    nodes[1].kill();
    nodes[1].start();
    nodes[3].start();
    nodes[0].until("all nodes have new certificates", |status| {
        ready(5)(status) && waits(status) == Some(("certifying".into(), 0))
    });
    assert!(nodes.iter().all(|node| certificates(node) == 2));
    nodes[2].set("k", "v").expect("the cluster still accepts writes");

    nodes[0].write(advance("certifying")).expect("every node is ready for the next stage");
    nodes[0].until("all nodes show their new certificates", |status| {
        waits(status) == Some(("showing".into(), 0))
    });
    nodes[0].write(advance("showing")).expect("every node is ready for the next stage");
    until("nodes trust only the new CA", BOUND, || {
        nodes.iter().all(|node| trusted(node) == [new.clone()]).then_some(())
    });
    until("each node has only its new certificate", BOUND, || {
        nodes.iter().all(|node| certificates(node) == 1).then_some(())
    });
    let keyring = KeyFiles::new(&nodes[1].data())
        .keyring()
        .expect("the disk works")
        .expect("a manager has a keyring");
    assert!(keyring.next.is_none(), "the new keys must have replaced the old ones in the keyring");

    // Restart every node from the files on its disk. Then check that new tokens name the new
    // authority, and that the administrator's old certificate is refused.
    for node in &mut nodes {
        node.kill();
    }
    for node in &mut nodes {
        node.start();
    }
    nodes[0].until("five nodes are ready again", ready(5));
    let token = nodes[0].token("worker");
    let digest = hex::encode(ca_digest(&new.0));
    assert!(token.starts_with(&format!("DISCO1-{digest}-")), "{token}");
    nodes.push(Daemon::join("n6", &token, &[&nodes[2].address]));
    nodes[0].until("n6 has joined", ready(6));
    let refused = testkit::daemon::block_on(async |spawner| {
        nodes[0]
            .channel(spawner, Some(&admin))
            .admin_client()
            .read(v1::ReadRequest::default())
            .await
            .expect_err("no trusted authority signed it")
    });
    assert_eq!(refused.code(), Code::Unavailable, "{}", refused.message());
    assert_eq!(nodes[2].value("k").expect("a majority answers"), Some("v".into()));
}

#[test]
fn a_rotation_begins_only_with_all_managers_and_continues_under_a_new_leader() {
    let mut nodes = cluster();
    nodes[2].kill();
    nodes[0].until("n3 is lost", |status| status.nodes.iter().any(|n| n.state == "lost"));
    let refused = nodes[0].write(Op::CaRotate(v1::CaRotate {})).expect_err("a manager is down");
    assert!(refused.message().contains("manager n3 is lost"), "{}", refused.message());
    nodes[2].start();
    nodes[0].until("four nodes are ready again", ready(4));
    let caught_up =
        |nodes: &[Daemon]| (nodes[2].member().applied >= nodes[0].member().applied).then_some(());
    until("n3 has caught up with n1", BOUND, || caught_up(&nodes));
    // On a busy machine, an election may come between.
    let leader = until("the rotation has begun", BOUND, || {
        let _ = nodes[0].write(Op::CaRotate(v1::CaRotate {}));
        nodes[0]
            .status()
            .ok()
            .filter(|status| status.ca.as_ref().is_some_and(|ca| ca.stage == "introduced"))?
            .leader
    });
    let place = |nodes: &[Daemon], id: &str| {
        let status = nodes[0].status().expect("the node answers");
        let address =
            status.nodes.iter().find(|n| n.id == id).expect("the node is listed").address.clone();
        nodes.iter().position(|node| node.address == address).expect("one of these nodes leads")
    };
    let led = place(&nodes, &leader);
    nodes[led].kill();
    let other = (led + 1) % 3;
    nodes[other].until("another node leads", |status| {
        status.leader.as_ref().is_some_and(|now| *now != leader)
    });
    nodes[led].start();
    for stage in ["introduced", "certifying", "showing"] {
        let wanted = |status: &v1::Status| {
            status.ca.as_ref().is_some_and(|ca| ca.stage == stage && ca.waits_for.is_empty())
        };
        nodes[other].until(stage, wanted);
        // On a busy machine, an election may come between.
        until("every node is ready for the next stage", BOUND, || {
            nodes[other].write(advance(stage)).ok()
        });
    }
    until("nodes trust only the new CA", BOUND, || {
        nodes.iter().all(|node| trusted(node).len() == 1).then_some(())
    });
    nodes[other].until("four nodes are ready, and there is no problem", |status| {
        ready(4)(status) && status.problems.is_empty()
    });
    nodes[led].set("k", "v").expect("the cluster still accepts writes");
}
