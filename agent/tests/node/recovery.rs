//! Tests a cluster that has lost its majority: how it refuses requests, and how it continues
//! without the lost managers. Also tests nodes that start from an old copy of their data folder, or
//! from a copy that another machine is using too.

use proto::{Channel, v1, v1::write_request::Op};
use std::{fs, path::Path, process::Command};
use testkit::{
    daemon::Daemon,
    wait::{BOUND, until},
};
use tonic::{Code, Status};

fn recover(node: &Daemon, lost: &[String]) -> Result<v1::RecoverReply, Status> {
    let path = node.data().join("control.sock");
    testkit::daemon::block_on(async |spawner| {
        let mut disco = Channel::unix(spawner, path, testkit::daemon::patient()).admin_client();
        Ok(disco.recover(v1::RecoverRequest { lost: lost.to_vec() }).await?.into_inner())
    })
}

fn stale_status(node: &Daemon) -> v1::Status {
    use v1::{read_reply::Result as Reply, read_request::Query};
    match node
        .read(true, Query::Status(v1::StatusQuery {}))
        .expect("a node answers from its own copy")
        .result
    {
        Some(Reply::Status(status)) => status,
        other => panic!("asked for the status, got {other:?}"),
    }
}

fn own_value(node: &Daemon, key: &str) -> Option<Vec<u8>> {
    use v1::{read_reply::Result as Reply, read_request::Query};
    match node
        .read(true, Query::KvGet(v1::KvGet { key: key.into() }))
        .expect("a node answers from its own copy")
        .result
    {
        Some(Reply::KvValue(found)) => found.value,
        other => panic!("asked for a key, got {other:?}"),
    }
}

#[test]
fn a_learner_can_continue_without_the_only_voter() {
    let mut voter = Daemon::originate();
    voter.until("the node leads", |status| status.leader.is_some());
    let learner = Daemon::join("n2", &voter.token("manager"), &[&voter.address]);
    let status = voter.until("a voter and a learner", |status| {
        status.voters.len() == 1 && status.learners.len() == 1
    });
    voter.set("k", "v").expect("the leader answers");
    // Read the learner's own copy. A normal read would not prove that the learner has the key,
    // because the voter would answer it. The voter commits writes without waiting for the learner.
    until("the learner has the key", BOUND, || {
        (own_value(&learner, "k").as_deref() == Some(b"v")).then_some(())
    });
    let lost = id_of(&status, "n1");
    voter.kill();

    // A learner never starts an election. But the learner must notice that its leader is gone, and
    // must not wait for ever.
    let refused = until("the refusal of a write names the missing managers", BOUND, || {
        learner.set("k", "w").err().filter(|status| {
            status.message().contains("no majority of the 1 managers: waiting for n1 (127.")
        })
    });
    assert_eq!(refused.code(), Code::Unavailable);
    let view = until("the node names the missing managers", BOUND, || {
        recover(&learner, &[]).ok().filter(|view| view.missing.len() == 1)
    });
    assert_eq!(view.missing[0].id, lost);
    recover(&learner, &[lost]).expect("the cluster accepts the recovery");
    learner.until("the learner leads alone", |status| {
        status.leader.is_some() && status.voters.len() == 1 && status.nodes.len() == 1
    });
    assert_eq!(learner.value("k").expect("the leader answers").as_deref(), Some("v"));
}

fn id_of(status: &v1::Status, name: &str) -> String {
    status.nodes.iter().find(|n| n.name == name).expect("the recovered node is listed").id.clone()
}

#[test]
fn a_remaining_manager_can_continue_without_the_lost_majority_and_returning_ones_are_refused() {
    let mut nodes = vec![Daemon::originate()];
    nodes[0].until("the node leads", |status| status.leader.is_some());
    nodes[0]
        .write(Op::Configure(v1::ConfigureRequest { managers: Some(5), ..Default::default() }))
        .expect("the leader answers");
    for name in ["n2", "n3", "n4", "n5"] {
        let node = Daemon::join(name, &nodes[0].token("manager"), &[&nodes[0].address]);
        nodes.push(node);
    }
    let worker = Daemon::join("w", &nodes[0].token("worker"), &[&nodes[0].address]);
    let whole = |status: &v1::Status| {
        status.voters.len() == 5 && status.nodes.iter().filter(|n| n.state == "ready").count() == 6
    };
    let status = nodes[0].until("five voters and a worker", whole);
    let spare = nodes[0].token("manager");
    nodes[0].set("k", "v").expect("the leader answers");
    let refused = recover(&nodes[0], &[]).expect_err("there is a leader");
    assert!(refused.message().contains("nothing to recover from"), "{refused}");

    let mut lost = nodes.split_off(2);
    lost.iter_mut().for_each(Daemon::kill);
    let ids: Vec<String> = ["n3", "n4", "n5"].iter().map(|name| id_of(&status, name)).collect();

    // Requests must be refused with a message that names the missing managers.
    let named = |text: &str| {
        ["n3", "n4", "n5"].iter().all(|name| text.contains(&format!("{name} (127.")))
            && !text.contains("n2 (")
    };
    until("the refusal of a write names the missing managers", BOUND, || {
        nodes[0].set("unknown", "w").err().filter(|status| named(status.message()))
    });
    let refusal = nodes[0].set("unknown", "w").expect_err("no majority");
    assert_eq!(refusal.code(), Code::Unavailable);
    assert!(refusal.message().contains("no majority of the 5 managers: waiting for"), "{refusal}");
    let problems = stale_status(&nodes[0]).problems;
    assert!(problems.iter().any(|problem| named(problem)), "{problems:?}");

    let view = until("the node names the missing managers", BOUND, || {
        recover(&nodes[0], &[]).ok().filter(|view| view.missing.len() == 3)
    });
    assert_eq!((view.name.as_str(), view.index), ("n1", 0));
    for (wrong, words) in [
        (&ids[..2], "3 of 5 managers are left, which is a majority"),
        (&[id_of(&status, "n2")][..], "is not an unreachable manager"),
        (&["ff".repeat(8)][..], "is not an unreachable manager"),
    ] {
        let refused = recover(&nodes[0], wrong)
            .expect_err("a confirmation with the wrong managers is refused");
        assert!(refused.message().contains(words), "{refused}");
    }
    let refused = recover(&worker, &[]).expect_err("a worker cannot continue the cluster");
    assert!(refused.message().contains("ask a manager"), "{refused}");

    let done = recover(&nodes[0], &ids).expect("the majority is lost");
    assert!(done.index > view.last_index, "{done:?}");
    let back = |status: &v1::Status| {
        status.leader.is_some()
            && status.nodes.len() == 3
            && status.nodes.iter().all(|n| n.state == "ready")
            && status.learners.len() == 1
    };
    let status = nodes[0].until("n1 leads, n2 is a learner, and the worker is ready", back);
    assert_eq!(nodes[0].value("k").expect("the leader answers").as_deref(), Some("v"));
    assert!(
        status
            .events
            .iter()
            .any(|e| e.name == "cluster.recovered" && e.text.contains("lost: n3, n4, n5")),
        "{:?}",
        status.events
    );

    lost[0].start();
    assert_eq!(lost[0].ended().code(), Some(2), "{}", lost[0].log());
    assert!(lost[0].log().contains("this node was removed from the cluster"), "{}", lost[0].log());
    let join = |name: &str, token: &str| Daemon::join(name, token, &[&nodes[0].address]);
    let _fresh = [join("n6", &spare), join("n7", &nodes[0].token("manager"))];
    nodes[0].until("new nodes become managers", |status| status.voters.len() == 3);
    nodes[1].set("k", "after").expect("a follower forwards");

    // The recovered cluster must survive a restart.
    nodes[0].kill();
    nodes[0].start();
    nodes[0].until("a leader", |status| status.leader.is_some());
    assert_eq!(nodes[0].value("k").expect("the cluster answers").as_deref(), Some("after"));
    assert_eq!(
        disco_pki::KeyFiles::new(&nodes[0].data())
            .keyring()
            .expect("the identity is complete")
            .map(|k| k.epoch),
        Some(1)
    );
}

/// Replaces a folder with a copy of another one.
fn copy_folder(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp starts").success());
}

fn back_up(node: &mut Daemon) {
    node.kill();
    copy_folder(&node.data(), &node.folder().join("backup"));
    node.start();
}

fn restore(node: &mut Daemon) {
    node.kill();
    copy_folder(&node.folder().join("backup"), &node.data());
    node.start();
}

fn says(lines: &[String], words: &str) -> bool {
    lines.iter().any(|line| line.contains(words))
}

#[test]
fn old_and_copied_data_folders_lose_no_write_and_are_named() {
    let mut voter = Daemon::originate();
    voter.until("the node leads", |status| status.leader.is_some());
    let mut learner = Daemon::join("n2", &voter.token("manager"), &[&voter.address]);
    let status = voter.until("a voter and a learner", |status| status.learners.len() == 1);
    let has = |node: &Daemon, key| {
        until("the node has the key", BOUND, || {
            node.status().ok().and_then(|_| own_value(node, key))
        });
    };
    voter.set("early", "v").expect("the leader answers");
    has(&learner, "early");
    back_up(&mut voter);
    back_up(&mut learner);
    until("the write succeeds", BOUND, || voter.set("late", "v").ok());
    has(&learner, "late");

    restore(&mut learner);
    voter.until("the status names the old folder", |status| {
        says(&status.notes, "node n2 came back with an old copy")
    });
    has(&learner, "late");

    let mut copy = Daemon::new("originate = true\n");
    copy_folder(&voter.folder().join("backup"), &copy.data());
    copy.start();
    voter.until("the status names the copy", |status| {
        says(&status.problems, "node n1 runs twice") && says(&status.problems, &copy.address)
    });
    copy.until_it_says("another machine runs with the same data folder");
    assert_eq!(stale_status(&copy).leader, None);
    copy.kill();

    // The only voter must refuse to lead with old data. Its refusal recommends `disco recover`.
    // Following that advice must preserve the key `late`, which the old data lacks.
    restore(&mut voter);
    until("the refusal names the way out", BOUND, || {
        voter.set("k", "v").err().filter(|status| status.message().contains("disco recover"))
    });
    voter.kill();
    until("the learner continues", BOUND, || recover(&learner, &[id_of(&status, "n1")]).ok());
    has(&learner, "late");
}

#[test]
fn a_worker_reveals_that_the_only_manager_has_lost_writes() {
    let mut manager = Daemon::originate();
    manager.until("the node leads", |status| status.leader.is_some());
    let mut worker = Daemon::join("w", &manager.token("worker"), &[&manager.address]);
    manager.until("the worker is ready", |status| {
        status.nodes.iter().filter(|node| node.state == "ready").count() == 2
    });
    back_up(&mut manager);
    worker.kill();
    for _ in 0..20 {
        until("the write succeeds", BOUND, || manager.set("k", "v").ok());
    }
    // The worker writes this file when it gets an answer from the leader.
    let managers = worker.data().join("managers");
    fs::remove_file(&managers).expect("the worker knows its managers");
    worker.start();
    until("the worker has new orders", BOUND, || managers.exists().then_some(()));
    restore(&mut manager);
    manager.until("the status names the loss", |status| {
        says(&status.problems, "writes are lost: node w has seen")
    });
}

#[test]
fn a_voter_with_writes_that_the_others_have_lost_sets_its_data_aside_and_is_named() {
    let mut odd = Daemon::originate();
    odd.until("the node leads", |status| status.leader.is_some());
    let [mut absent, mut forgetful] =
        ["n2", "n3"].map(|name| Daemon::join(name, &odd.token("manager"), &[&odd.address]));
    odd.until("three voters", |status| status.voters.len() == 3);
    let set = |node: &Daemon, key, value| {
        drop(until("the write succeeds", BOUND, || node.set(key, value).ok()))
    };
    let has = |node: &Daemon, value: &str| {
        let answers = || node.read(true, v1::read_request::Query::Status(v1::StatusQuery {})).ok();
        until("the node has the value", BOUND, || {
            answers().and_then(|_| own_value(node, "k")).filter(|own| own == value.as_bytes())
        });
    };
    set(&odd, "k", "old");
    has(&absent, "old");
    has(&forgetful, "old");
    back_up(&mut forgetful);
    absent.kill();
    // The later writes store that the first one is committed.
    ["k", "k2", "k3"].into_iter().for_each(|key| set(&odd, key, "precious"));
    odd.kill();
    restore(&mut forgetful);
    absent.start();
    (0..9).for_each(|_| set(&absent, "other", "v"));

    odd.start();
    has(&odd, "old");
    let status = absent.until("the status names the node", |status| {
        says(&status.problems, "node n1 had writes that the cluster lost")
    });
    assert!(says(&status.problems, "`set-aside`"), "{:?}", status.problems);
    assert!(
        status.events.iter().any(|event| event.name == "node.differed" && event.subject == "n1"),
        "{:?}",
        status.events
    );
    // The node counts for the majority again.
    forgetful.kill();
    set(&odd, "k", "new");

    absent.kill();
    odd.kill();
    fs::copy(odd.data().join("set-aside/store-1.redb"), odd.data().join("store.redb"))
        .expect("the former store was kept");
    odd.start();
    has(&odd, "precious");
}

#[test]
fn a_worker_that_missed_the_replacement_of_all_managers_finds_the_cluster_again() {
    let mut old = Daemon::originate();
    old.until("the node leads", |status| status.leader.is_some());
    let mut worker = Daemon::join("w", &old.token("worker"), &[&old.address]);
    let worker_is = |state| {
        move |status: &v1::Status| {
            status.nodes.iter().any(|node| node.name == "w" && node.state == state)
        }
    };
    old.until("the worker is ready", worker_is("ready"));
    worker.kill();
    let advice = "all managers were replaced while node w was lost";
    assert!(!says(&old.until("the worker is lost", worker_is("lost")).notes, advice));
    let new = Daemon::join("n2", &old.token("manager"), &[&old.address]);
    old.until("a learner", |status| status.learners.len() == 1);
    until("the old manager is gone", BOUND, || {
        let _ = new.write(Op::NodeRemove(v1::NodeRemove { node: "n1".into() }));
        new.status().ok().filter(|status| status.nodes.len() == 2)
    });
    old.kill();
    new.until("the status says what to do", |status| {
        says(&status.notes, advice) && says(&status.notes, &new.address)
    });

    worker.start();
    worker.until_it_says("add the address of a current manager to `seeds`");
    assert!(!says(&new.until("the worker is back", worker_is("ready")).notes, advice));
}
