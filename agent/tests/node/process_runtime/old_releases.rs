//! Tests what a node does with the tasks and the processes of releases before 0.4.0.

use crate::process_runtime::rig::{Ground, Rig, fresh_node, lives, on_a_node, shell};
use disco_model::{
    cluster::program::{FEATURE_LEVEL_MIN, HOW_TO_UPGRADE},
    services::{
        runner::{Reply, Request, SOCKET},
        task::{SHUT_DOWN, TaskEvent},
    },
};
use disco_os::{frame, resident};
use disco_runner::end_recorded;
use smol::Async;
use std::{fs, io::Read, process::Command, thread, time::Duration};
use testkit::daemon::{Daemon, block_on};

const SLEEP: &str = "exec sleep 1000";

#[test]
fn a_task_that_an_old_release_has_started_is_restarted_once_and_never_runs_twice() {
    on_a_node(async |rig, ground| {
        let (old, _) = rig.start(shell(1, SLEEP)).await;
        let (other, _) = rig.start(shell(2, SLEEP)).await;
        // The oldest tasks have no pipe for their output.
        fs::remove_file(rig.tasks.join("1/out")).expect("the task has a pipe");
        ground.kill_runner();
        loop {
            match rig.event().await {
                // For this reason, the node starts a task again whatever its restart policy.
                (1, TaskEvent::Failed { reason, .. }) if reason == SHUT_DOWN => break,
                (_, TaskEvent::Up { .. } | TaskEvent::Building) => {}
                other => panic!("only task 1 should have been stopped: {other:?}"),
            }
        }
        assert!(!lives(old), "the task must end before it can be started again");

        // The next runner keeps both tasks. It starts a third only after it has adopted them.
        let (new, _) = rig.start(shell(1, SLEEP)).await;
        ground.kill_runner();
        rig.call_start(shell(3, "true"));
        loop {
            match rig.event().await {
                (3, TaskEvent::Ended(_)) => break,
                (_, TaskEvent::Up { .. } | TaskEvent::Building) => {}
                other => panic!("no task should have been stopped: {other:?}"),
            }
        }
        assert!(lives(new) && lives(other));
    });
}

#[test]
fn a_runner_starts_tasks_only_if_it_is_of_0_4_0_or_later() {
    for feature_level in [FEATURE_LEVEL_MIN - 1, FEATURE_LEVEL_MIN] {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let tasks = folder.path().join("tasks");
        fs::create_dir(&tasks).expect("the disk works");
        let listener = resident::listen(&tasks.join(SOCKET), None).and_then(Async::new);
        let listener = listener.expect("the folder is ours");

        block_on(async |spawner| {
            let rig = Rig::open(folder.path(), fresh_node(), &spawner);
            rig.found().await;
            rig.call_start(shell(1, SLEEP));
            let (mut runner, _) = listener.accept().await.expect("the daemon connects");
            let hello = frame::receive(&mut runner).await.expect("the daemon greets");
            assert!(matches!(hello, Some(Request::Hello(_))), "{hello:?}");
            let greeting = Reply::AllFound { has_leases: true, feature_level };
            frame::send(&mut runner, &greeting).await.expect("the daemon reads");

            if feature_level < FEATURE_LEVEL_MIN {
                let (_, event) = rig.event().await;
                let TaskEvent::NotStarted { reason } = event else { panic!("{event:?}") };
                assert!(reason.contains(HOW_TO_UPGRADE), "{reason}");
            } else {
                let call = frame::receive(&mut runner).await.expect("the daemon calls");
                assert!(matches!(call, Some(Request::Call { .. })), "{call:?}");
            }
        });
    }
}

/// Checks that the daemon exits at its start, and names `process` and the way out.
fn refuses_to_start(daemon: &Daemon, mut command: Command, process: &str) {
    let status = command.stderr(daemon.log_file()).status().expect("discod starts");
    let said = daemon.log();
    assert_eq!(status.code(), Some(2), "{said}");
    assert!(said.contains(process) && said.contains(HOW_TO_UPGRADE), "{said}");
}

#[test]
fn a_daemon_does_not_start_beside_tasks_that_its_runner_would_start_again() {
    let mut daemon = Daemon::originate();
    daemon.until("the node answers", |_| true);
    daemon.stop();
    // An earlier daemon has started its own runner, and the machine now has one as a service.
    let ground = Ground::new();
    let tasks = ground.path().join("tasks");
    block_on(async |spawner| {
        let rig = Rig::open(ground.path(), fresh_node(), &spawner);
        rig.found().await;
        rig.start(shell(1, SLEEP)).await;
    });
    let _ = fs::remove_dir_all(daemon.data().join("tasks"));
    std::os::unix::fs::symlink(&tasks, daemon.data().join("tasks")).expect("the disk works");
    let with_service = || {
        let mut command = daemon.command();
        command.arg("--runner").arg(ground.path().join("service.sock"));
        command
    };
    refuses_to_start(&daemon, with_service(), "task web.1");

    // The records of tasks that have ended are no obstacle.
    end_recorded(&tasks, Duration::ZERO).expect("the task is ours");
    let mut started = with_service().stderr(daemon.log_file()).spawn().expect("discod starts");
    daemon.adopt(started.id());
    daemon.until("the node answers", |_| true);
    started.kill().and_then(|()| started.wait()).expect("this test started it");
}

#[test]
fn a_daemon_does_not_start_beside_a_proxy_that_it_cannot_replace() {
    let mut daemon = Daemon::originate();
    daemon.until("the node answers", |_| true);
    daemon.stop();
    let socket = daemon.data().join("ingress.sock");
    // Closes this many connections without an answer, and then exits.
    let proxy = |connections| {
        let listener = resident::listen(&socket, None).expect("the folder is ours");
        thread::spawn(move || {
            let mut last = None;
            for _ in 0..connections {
                drop(last.take());
                let (mut stream, _) = listener.accept().expect("the daemon connects");
                assert!(stream.read(&mut [0; 64]).expect("the daemon asks") > 0);
                last = Some(stream);
            }
            drop(listener);
        })
    };
    let old = proxy(2);
    refuses_to_start(&daemon, daemon.command(), "`discod ingress`");
    old.join().expect("it was asked");

    let exiting = proxy(1);
    daemon.start();
    daemon.until("the node answers", |_| true);
    exiting.join().expect("it was asked");
}
