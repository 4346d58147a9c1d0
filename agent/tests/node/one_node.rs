//! Tests with real daemons that start with empty data directories: one creates a cluster, others
//! join it.

use disco_os::{
    process::ProcessRecord,
    syscall,
    syscall::{ProcessHandle, SIGCONT, SIGHUP, SIGSTOP},
};
use disco_provider::unit::ENROLMENT_TOKEN;
use proto::{Channel, v1};
use std::{
    collections::BTreeSet,
    fs,
    os::unix::net::UnixDatagram,
    time::{Duration, Instant},
};
use testkit::{
    daemon::{Daemon, block_on},
    wait::{BOUND, until},
};

#[test]
fn one_node_creates_a_cluster_and_keeps_its_state_over_a_restart() {
    let mut node = Daemon::originate();
    let before = node.until("the node leads", |status| {
        status.leader.is_some() && status.nodes.iter().all(|node| node.state == "ready")
    });
    assert_eq!((before.cluster.as_str(), before.nodes.len()), ("test", 1));
    node.set("greeting", "hello").expect("the leader accepts a write");
    assert_eq!(node.value("greeting").expect("the leader answers").as_deref(), Some("hello"));

    let second = node.command().output().expect("discod starts");
    assert_eq!(
        second.status.code(),
        Some(2),
        "a second daemon on the same data dir must be refused"
    );
    let words = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(words.starts_with("error: ") && words.contains(&node.pid().to_string()), "{words}");

    assert_eq!(
        node.stop().code(),
        Some(0),
        "the daemon must end without an error after SIGTERM; log:\n{}",
        node.log()
    );
    node.start();
    let after = node.until("the node leads again", |status| status.leader.is_some());
    assert_eq!(
        (after.cluster_id, after.leader),
        (before.cluster_id.clone(), before.leader.clone())
    );
    assert_eq!(node.value("greeting").expect("the leader answers").as_deref(), Some("hello"));

    node.kill();
    node.start();
    node.until("the node leads after kill -9", |status| status.leader == before.leader);
    assert_eq!(node.value("greeting").expect("the leader answers").as_deref(), Some("hello"));
}

#[test]
fn the_service_manager_is_notified_while_a_node_works_but_not_when_it_hangs() {
    notifies_until_it_hangs(Daemon::new("originate = true\n"), |node| {
        assert!(node.data().join("control.sock").exists(), "a started node must listen");
    });
}

/// The machine's boot waits for the first message.
#[test]
fn the_service_manager_is_notified_while_a_node_cannot_join() {
    let token = format!("DISCO1-{}-{}", "ab".repeat(32), "cd".repeat(16));
    let config = format!("seeds = [\"{}\"]\ntoken = \"{token}\"\n", testkit::daemon::address());
    notifies_until_it_hangs(Daemon::new(&config), |node| node.until_it_says("cannot join yet"));
}

#[test]
fn a_card_whose_data_dir_is_in_memory_keeps_its_token() {
    let server = Daemon::originate();
    server.until("the node leads", |status| status.leader.is_some());
    let token = server.token("device");
    let start_in = |file_system: &str, settings: &str, installed_token: Option<&str>| {
        let folder = tempfile::tempdir_in(file_system).expect("Linux has this folder");
        let mut node = Daemon::new(&format!("seeds = [\"{}\"]\n{settings}", server.address));
        std::os::unix::fs::symlink(folder.path(), node.data()).expect("the data dir is new");
        if let Some(token) = installed_token {
            fs::write(folder.path().join(ENROLMENT_TOKEN), token).expect("the disk works");
        }
        node.start();
        (node, folder)
    };
    let (mut in_memory, _folder) = start_in("/dev/shm", "name = \"lost\"", Some(&token));
    in_memory.until_it_says("is in memory");
    assert!(in_memory.stop().success());

    // The token admits only one device. A token in a configuration is used wherever the data is.
    let _on_disk = start_in("/var/tmp", "name = \"card\"", Some(&token));
    let by_hand = format!("name = \"trial\"\ntoken = \"{}\"", server.token("device"));
    let _by_hand = start_in("/dev/shm", &by_hand, None);
    server.until("the two other devices join", |status| {
        let devices = status.nodes.iter().filter(|node| node.is_device());
        BTreeSet::from_iter(devices.map(|node| node.name.as_str())) == ["card", "trial"].into()
    });
}

/// Starts `node` under a watchdog, and calls `when_started` after it has reported its start.
fn notifies_until_it_hangs(mut node: Daemon, when_started: impl Fn(&Daemon)) {
    const LIMIT: Duration = Duration::from_secs(2);
    let path = node.folder().join("notify");
    let socket = UnixDatagram::bind(&path).expect("the path is short enough");
    let hear = |within: Duration| {
        let mut message = [0; 64];
        socket.set_read_timeout(Some(within)).expect("the time limit is not zero");
        socket
            .recv(&mut message)
            .ok()
            .map(|length| String::from_utf8_lossy(&message[..length]).into_owned())
    };
    let mut command = node.command();
    command
        .env("NOTIFY_SOCKET", &path)
        .env("WATCHDOG_USEC", LIMIT.as_micros().to_string())
        .env_remove("WATCHDOG_PID");
    let mut child =
        command.stdout(node.log_file()).stderr(node.log_file()).spawn().expect("discod starts");
    node.adopt(child.id());
    assert_eq!(hear(BOUND).as_deref(), Some("READY=1\nWATCHDOG=1"), "{}", node.log());
    when_started(&node);
    for _ in 0..3 {
        assert_eq!(hear(BOUND).as_deref(), Some("WATCHDOG=1"), "{}", node.log());
    }
    let process = ProcessRecord::of(child.id())
        .and_then(|record| record.expect("the process runs").open_handle())
        .expect("/proc exists");
    let process = process.expect("the process runs");
    process.signal(SIGSTOP).expect("this test started the process");
    // Skip messages that the node sent before it was stopped.
    while hear(Duration::from_millis(10)).is_some() {}
    assert_eq!(hear(LIMIT), None);
    process.signal(SIGCONT).expect("this test started the process");
    node.end_adopted();
    child.wait().expect("the process is a child of this process");
}

#[test]
fn nodes_join_by_token_and_become_managers() {
    let first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    let others: Vec<Daemon> = ["n2", "n3"]
        .iter()
        .map(|name| Daemon::join(name, &first.token("manager"), &[&first.address]))
        .collect();
    let managers = |status: &v1::Status| {
        status.nodes.iter().filter(|node| node.role == "manager" && node.state == "ready").count()
    };
    let status = first.until("three ready managers", |status| managers(status) == 3);
    assert_eq!(status.voters.len(), 3);

    first.set("k", "v").expect("the managers accept a write");
    for node in &others {
        assert_eq!(node.value("k").expect("a follower reads or forwards").as_deref(), Some("v"));
        node.set("from", &node.address).expect("a follower forwards");
    }
    assert_eq!(first.value("from").expect("the leader reads"), Some(others[1].address.clone()));
}

#[test]
fn a_watcher_receives_each_change_once() {
    let node = Daemon::originate();
    node.until("the node leads", |status| status.leader.is_some());
    let query = Some(v1::read_request::Query::KvGet(v1::KvGet { key: "k".into() }));
    let value = |reply: v1::ReadReply| match reply.result {
        Some(v1::read_reply::Result::KvValue(kv)) => {
            kv.value.map(|bytes| String::from_utf8(bytes).expect("tests write text"))
        }
        other => panic!("watched a key, got {other:?}"),
    };
    block_on(async |spawner| {
        let mut disco =
            Channel::unix(spawner, node.data().join("control.sock"), testkit::daemon::patient())
                .admin_client();
        let mut watch = disco
            .watch(v1::ReadRequest { stale: false, query })
            .await
            .expect("there is room")
            .into_inner();
        assert_eq!(
            value(
                watch
                    .message()
                    .await
                    .expect("the stream is still open")
                    .expect("the first value comes at once")
            ),
            None
        );
        for (number, text) in (1..).zip(["one", "two", "three"]) {
            for (key, text) in [("other", text), ("k", text)] {
                let op = Some(v1::write_request::Op::KvSet(v1::KvSet {
                    key: key.into(),
                    value: text.into(),
                }));
                disco
                    .write(v1::WriteRequest {
                        client: 1,
                        sequence: number * 2 + u64::from(key == "k"),
                        op,
                    })
                    .await
                    .expect("the leader answers");
            }
            assert_eq!(
                value(
                    watch
                        .message()
                        .await
                        .expect("the stream is still open")
                        .expect("the value has changed")
                )
                .as_deref(),
                Some(text)
            );
        }
    });
}

#[test]
fn sighup_reads_the_log_filter_again() {
    let node = Daemon::originate();
    node.until("the node leads", |status| status.leader.is_some());
    let path = node.folder().join("disco.toml");
    let config = fs::read_to_string(&path).expect("the config exists");
    fs::write(&path, format!("log = \"debug\"\n{config}")).expect("the disk works");
    let process = ProcessHandle::open(
        node.pid(),
        syscall::process_started(node.pid()).expect("the process runs"),
    );
    assert!(
        process
            .expect("this test started the process")
            .expect("the process runs")
            .signal(SIGHUP)
            .expect("this test started the process")
    );
    until("the log reports the new filter", BOUND, || {
        node.log().contains("the log filter was reloaded").then_some(())
    });
    assert!(node.status().is_ok(), "the node must still answer");
}

#[test]
fn a_detached_daemon_prints_its_pid_and_outlives_its_parent() {
    let mut node = Daemon::new("originate = true\n");
    // The detached process keeps this stderr for its log.
    let starter =
        node.command().arg("--detach").stderr(node.log_file()).output().expect("discod starts");
    assert_eq!(starter.status.code(), Some(0), "{}", node.log());
    let pid: u32 = String::from_utf8_lossy(&starter.stdout)
        .trim()
        .parse()
        .expect("the output is a process id");
    node.adopt(pid);
    node.until("the node leads", |status| status.leader.is_some());
    let again = node.command().arg("--detach").output().expect("discod starts");
    assert_eq!(again.status.code(), Some(2), "a second daemon must refuse the folder");
    let words = String::from_utf8_lossy(&again.stderr).into_owned();
    assert!(words.starts_with("error: ") && words.contains(&pid.to_string()), "{words}");
    let began = Instant::now();
    node.end_adopted();
    assert!(began.elapsed() < BOUND);
}
