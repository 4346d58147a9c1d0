//! Measures the transfer of a Raft snapshot. The scenario stops a follower, and then writes more
//! entries than the Raft log keeps. When the follower returns, the leader must send it the whole
//! state as a snapshot.
//!
//! The keys and values nearly fill the key-value store. So this scenario is close to the worst case
//! for the memory that a snapshot needs on the sending and the receiving node.

use super::{Outcome, ScenarioError, each_node};
use crate::{
    cluster::{Cluster, Status},
    load::{self, Plan},
    watch,
};
use std::{path::Path, thread, time::Duration};

pub(super) const SENT: &str = "snapshot-sent";
pub(super) const TAKEN: &str = "snapshot-taken";
pub(super) const AFTER: &str = "after-snapshot";

/// 64 keys of 14 KB are 0.9 MB of state (`KV_BYTES_MAX` is 1 MiB). Each key is written about six
/// times, which makes 5.7 MB of log.
const PLAN: Plan = Plan {
    connections: 4,
    requests_per_second: 40,
    one_write_in: 1,
    value_bytes: 14_000,
    seconds: 10,
};
/// Nodes return free memory to the kernel 10 s after the last request. This includes the memory of
/// log entries that they no longer need.
const SETTLE: Duration = Duration::from_secs(20);
/// How long to measure after the follower is ready. Work that is still in progress at that time is
/// part of the peak.
const LINGER: Duration = Duration::from_secs(3);
const WINDOW: Duration = Duration::from_secs(5);

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let cluster = Cluster::bootstrap(bin_dir)?;
    let status = cluster.status()?;
    let leader = cluster.leader()?;
    let follower =
        status.nodes.iter().find(|node| !node.leader).expect("three nodes, one of them leads");
    let instance = follower.instance.clone().unwrap_or_default();
    cluster.disco(&["instance", "stop", &instance])?;
    cluster.wait_for("the follower to be lost", |now| {
        now.nodes.iter().any(|node| node.id == follower.id && node.state == "lost")
    })?;

    let [ca, certificate, key] = cluster.admin_files()?;
    let report = load::run(&leader.address, &load::Identity { ca, certificate, key }, &PLAN)?;
    if report.refused > 0 {
        return Err(ScenarioError::WrongState(format!("some writes were refused: {report}")));
    }
    thread::sleep(SETTLE);
    let snapshots_before = snapshots(&cluster.log_of(&instance)?);
    let (back, seen) = watch::during(&cluster.dir(), || {
        cluster.disco(&["instance", "start", &instance])?;
        let back = cluster.wait_for("the follower's return", Status::has_three_ready_managers);
        thread::sleep(LINGER);
        back
    });
    if back?.leader.as_ref() != Some(&leader.id) {
        return Err(ScenarioError::Disturbed("the leader changed".to_owned()));
    }
    let snapshots_after = snapshots(&cluster.log_of(&instance)?);
    let Some(snapshot) = snapshots_after.get(snapshots_before.len()) else {
        return Err(ScenarioError::WrongState(
            "the follower returned without a snapshot".to_owned(),
        ));
    };
    let sides = [(SENT, leader.instance.as_deref().unwrap_or_default()), (TAKEN, &instance)];
    let mut outcomes = Vec::new();
    for (who, _, measured) in seen {
        if let Some((phase, _)) = sides.iter().find(|(_, instance)| *instance == who) {
            outcomes.push(Outcome { phase, who, measured, note: snapshot.clone() });
        }
    }

    thread::sleep(SETTLE);
    outcomes.extend(each_node(&cluster, &cluster.status()?, WINDOW, |_| (AFTER, String::new()))?);
    Ok(outcomes)
}

/// The lines in a node's log that report a received snapshot.
fn snapshots(log: &str) -> Vec<String> {
    let lines = log.lines().filter_map(|line| {
        line.find("installed the leader's snapshot").map(|at| line[at..].to_owned())
    });
    lines.collect()
}
