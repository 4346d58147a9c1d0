//! Checks the stacks (Compose files) that have only one service.

use crate::stacks::{PERSON, SOON, Stacks};
use std::{net::UdpSocket, time::Duration};
use testkit::wait::wait_until;

pub fn vault_keeps_its_data(stacks: &Stacks) {
    stacks.all_show(8081, "/alive", "a date", |page| page.status == 200);
    stacks.post(8081, "/items", "first");
    stacks.project.ok(&["service", "restart", "vault-vault"]);
    stacks.all_contain(8081, "/items", "first");
    // This file makes the image's health check fail. So the node restarts the task, which gets an
    // empty /dev/shm, as under Docker.
    let before = stacks.pids("vault-vault");
    stacks.output("vault-vault", "touch /dev/shm/broken");
    let replaced =
        || stacks.pids("vault-vault").iter().all(|pid| *pid != 0 && !before.contains(pid));
    wait_until(SOON, "an unhealthy task to start again", replaced, || stacks.project.tell());
    stacks.all_show(8081, "/alive", "a date", |page| page.status == 200);
    stacks.post(8081, "/items", "second");
    stacks.all_contain(8081, "/items", "first\nsecond");
}

pub fn media_runs_as_its_user(stacks: &Stacks) {
    stacks.all_contain(8096, "/health", "Healthy");
    stacks.all_contain(8096, "/library", "film.mkv");
    assert_eq!(stacks.output("media-media", "id -u; id -g"), format!("{PERSON}\n{PERSON}"));
    stacks.output("media-media", "touch /config/new");
    assert!(stacks.fails("media-media", "touch /media/new").contains("Read-only file system"));
    let task = stacks.project.tasks("media-media").pop().expect("it runs");
    assert!(
        udp(&task.address, 7359, b"who?\n")
            .is_some_and(|answer| String::from_utf8_lossy(&answer).contains("media server"))
    );
}

/// Sends a UDP datagram and returns the answer.
pub fn udp(address: &str, port: u16, message: &[u8]) -> Option<Vec<u8>> {
    let socket = UdpSocket::bind(("0.0.0.0", 0)).ok()?;
    socket.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
    socket.connect((address, port)).ok()?;
    let mut answer = vec![0; 4096];
    // A datagram may get lost, so try up to ten times.
    (0..10).find_map(|_| socket.send(message).and_then(|_| socket.recv(&mut answer)).ok()).map(
        |length| {
            answer.truncate(length);
            answer
        },
    )
}
