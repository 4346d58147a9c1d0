//! Tests that a runner removes its switch, and exits, only when nobody uses them.
//!
//! The pauses put events in the order that is hardest for the runner. On a slow machine another
//! order may result, which must work too.

use crate::containers::{
    rig::{Ground, HOST, Rig, lives},
    switch::{ask, hold},
};
use disco_model::{
    base::digest::Digest,
    services::{
        runner::{LinkAnswer, LinkRequest, Request, SOCKET},
        task::{TaskCall, TaskNumber},
    },
};
use disco_os::frame;
use futures_lite::FutureExt;
use smol::Timer;
use std::{
    fs::{self, File},
    io,
    os::unix::net::UnixStream,
    thread::sleep,
    time::Duration,
};
use testkit::wait::{BOUND, eventually};

const PAUSE: Duration = Duration::from_secs(1);
/// A little longer than the runner waits before it removes an unused switch, or exits.
const UNUSED_FOR: Duration = Duration::from_secs(12);
const TASK: TaskNumber = TaskNumber(9);

fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> T {
    let late = async {
        Timer::after(BOUND).await;
        Err(io::ErrorKind::TimedOut.into())
    };
    smol::block_on(work.or(late)).expect("the runner answers")
}

/// Keeps the runner's main loop busy until the result is dropped: it must forget a task whose folder
/// is locked.
fn stall(ground: &Ground, rig: &mut Rig) -> io::Result<File> {
    let folder = ground.tasks().join(TASK.0.to_string());
    fs::create_dir(&folder)?;
    let lock = File::open(&folder)?;
    lock.lock()?;
    rig.call(TaskCall::Forget { number: TASK }, None);
    Ok(lock)
}

/// Waits until the main loop has handled all earlier messages, and checks that it still runs.
fn assert_main_loop_answers(ground: &Ground) {
    let answer = in_time(async {
        frame::receive(&mut ask(ground, Request::Link(LinkRequest::Find { task: TASK })).await?)
            .await
    });
    assert!(matches!(answer, Some(LinkAnswer::Refused(_))), "{answer:?}");
}

fn runs(ground: &Ground) -> bool {
    ground.runner().is_some_and(|runner| lives(runner.pid))
}

#[test]
fn a_busy_runner_removes_the_switch_only_if_nobody_has_taken_it_meanwhile() -> io::Result<()> {
    let ground = Ground::new();
    let mut rig = ground.connect();
    let silent = UnixStream::connect(ground.tasks().join(SOCKET))?;
    let has_switch = || ground.network.text("ip -o link").contains("disco");

    drop(in_time(hold(&ground, HOST)));
    sleep(PAUSE);
    let lock = stall(&ground, &mut rig)?;
    sleep(UNUSED_FOR);
    let user = in_time(hold(&ground, HOST));
    drop(lock);
    assert_main_loop_answers(&ground);
    assert!(has_switch());

    drop(user);
    eventually("the unused switch is removed", || !has_switch());

    // Only the silent connection keeps the runner now.
    sleep(PAUSE);
    assert_main_loop_answers(&ground);
    drop(silent);
    eventually("the runner exits", || !runs(&ground));
    Ok(())
}

#[test]
fn a_busy_runner_whose_daemon_is_gone_waits_for_a_job_that_has_just_begun() -> io::Result<()> {
    let ground = Ground::new();
    let mut rig = ground.connect();

    let lock = stall(&ground, &mut rig)?;
    drop(rig);
    sleep(PAUSE);
    // The layer's bytes never come.
    let layer = Request::Layer { digest: Digest::new([1; 32]), bytes: 1024, below: Vec::new() };
    let job = in_time(ask(&ground, layer));
    sleep(PAUSE);
    drop(lock);
    assert_main_loop_answers(&ground);

    drop(job);
    eventually("the runner exits", || !runs(&ground));
    Ok(())
}
