//! A play is a fixed scenario of the chaos test. Each play injects one fault and checks exactly how
//! the cluster reacts while the fault lasts.

use crate::{
    NODES,
    cluster::{Cluster, HEALTHY_WITHIN, SMALL_DISKS},
    ground::Cuts,
    rounds::{look, outlast},
    wire,
    writers::Writers,
};
use std::time::{Duration, Instant};
use testkit::wait::until;

/// While a majority exists, the pause between two acknowledged writes must not exceed this limit.
/// This limit and `LOST_WITHIN` are ten times what an idle machine needs.
const PAUSE_MAX: Duration = Duration::from_secs(40);
/// Time limit for the cluster to report a silent node as lost.
const LOST_WITHIN: Duration = Duration::from_secs(70);
const PATIENCE: Duration = Duration::from_secs(2);
/// Maximum number of attempts for a play in which the leader must not change. On a very busy
/// machine, the leader can change without any fault.
const ATTEMPTS: usize = 3;

struct Stage<'a> {
    cluster: &'a mut Cluster,
    writers: &'a Writers,
    leader: usize,
}

/// The play's name and its function. The function returns an error if it sees an unexpected change,
/// such as a new leader. The play is then tried again.
type Play = (&'static str, fn(&mut Stage) -> Result<(), String>);

const PLAYS: &[Play] = &[
    ("a leader that is killed is replaced", a_killed_leader),
    ("a node that is stopped for three seconds is not lost", a_short_stop),
    ("a leader that is stopped for longer is lost and comes back as a follower", a_long_stop),
    ("a slow link delays no other node", a_slow_link),
    ("a leader that is cut off is replaced and answers no request meanwhile", a_leader_cut_off),
    ("a leader that receives nothing steps down", a_deaf_leader),
    ("a leader that cannot send is replaced", a_mute_leader),
    ("a follower that cannot reach the leader does not replace it", a_pair_apart),
    ("a node with a full disk stops, and comes back when there is room", a_full_disk),
];

/// Runs all plays, or only those whose name contains `words`.
///
/// # Errors
/// Describes the first play that fails. Some checks panic instead of returning an error.
pub fn run(cluster: &mut Cluster, writers: &Writers, words: Option<&str>) -> Result<(), String> {
    for (sentence, play) in PLAYS {
        if words.is_some_and(|words| !sentence.contains(words)) {
            continue;
        }
        let mut attempt = 1;
        let seen = loop {
            let leader = cluster.leader();
            writers.resume();
            let played = play(&mut Stage { cluster, writers, leader });
            cluster.heal();
            let seen = look(cluster, writers).map_err(|why| format!("{sentence}: {why}"))?;
            match played {
                Ok(()) => break seen,
                Err(why) if attempt == ATTEMPTS => {
                    return Err(format!("{sentence}: {why} (failed {ATTEMPTS} times)"));
                }
                Err(why) => println!("{sentence}: {why}; trying again"),
            }
            attempt += 1;
        };
        if seen.told.pause > PAUSE_MAX {
            return Err(format!(
                "{sentence}: no write was acknowledged for {:.2?}, although there was a majority",
                seen.told.pause
            ));
        }
        println!(
            "{sentence}: {} writes, longest pause {:.2?}, healthy after {:.2?}",
            seen.told.acknowledged, seen.told.pause, seen.healthy_after
        );
    }
    Ok(())
}

impl Stage<'_> {
    fn follower(&self) -> usize {
        (self.leader + 1) % NODES
    }

    fn others(&self, node: usize) -> Vec<usize> {
        (0..NODES).filter(|other| *other != node).collect()
    }

    /// Waits until a majority has elected a new leader and clients can write again. Returns the new
    /// leader.
    fn until_succeeded(&self) -> usize {
        let began = Instant::now();
        let others = self.others(self.leader);
        let successor = || {
            others
                .iter()
                .find_map(|node| self.cluster.leader_by(*node))
                .filter(|leader| *leader != self.leader)
        };
        let found = until("another leader", PAUSE_MAX, successor);
        self.writers.until_acknowledged(PAUSE_MAX.saturating_sub(began.elapsed()));
        found
    }

    /// The state of `node`, as the node `by` reports it.
    fn state_of(&self, node: usize, by: usize) -> Option<String> {
        let status = wire::status(&self.cluster.socket(by), PATIENCE).ok()?;
        status.nodes.into_iter().find(|n| n.name == Cluster::name(node)).map(|n| n.state)
    }
}

fn a_killed_leader(stage: &mut Stage) -> Result<(), String> {
    stage.cluster.kill(stage.leader);
    stage.until_succeeded();
    Ok(())
}

fn a_short_stop(stage: &mut Stage) -> Result<(), String> {
    for node in [stage.follower(), stage.leader] {
        let since = |stage: &Stage| {
            let events = wire::status(&stage.cluster.socket(stage.follower()), PATIENCE)
                .map(|status| status.events);
            events.unwrap_or_default().into_iter().map(|event| event.id).max()
        };
        let before = until("the cluster to answer", HEALTHY_WITHIN, || since(stage));
        stage.cluster.stop(node);
        outlast(Duration::from_secs(3));
        stage.cluster.resume(node);
        let events = until("the cluster to answer", HEALTHY_WITHIN, || {
            wire::status(&stage.cluster.socket(stage.follower()), PATIENCE).ok()
        })
        .events;
        let lost: Vec<_> =
            events.iter().filter(|event| event.id > before && event.name == "node.lost").collect();
        if !lost.is_empty() {
            return Err(format!(
                "{} was stopped for only 3 s, but counted as lost: {lost:?}",
                Cluster::name(node)
            ));
        }
    }
    Ok(())
}

fn a_long_stop(stage: &mut Stage) -> Result<(), String> {
    stage.cluster.stop(stage.leader);
    let successor = stage.until_succeeded();
    let lost = || (stage.state_of(stage.leader, successor)? == "lost").then_some(());
    until("the silent node to be lost", LOST_WITHIN, lost);
    stage.cluster.resume(stage.leader);
    let follows = || (stage.cluster.leader_by(stage.leader)? != stage.leader).then_some(());
    until("the old leader to follow", HEALTHY_WITHIN, follows);
    Ok(())
}

fn a_slow_link(stage: &mut Stage) -> Result<(), String> {
    let slow = stage
        .cluster
        .ground
        .relayed()
        .find(|node| *node != stage.leader)
        .expect("two nodes are behind a relay, at most one of them leads");
    stage.cluster.ground.delay(slow, 300);
    for _ in 0..5 {
        // A write needs only a majority, so the slow node must not delay it.
        outlast(Duration::from_secs(1));
        stage.writers.until_acknowledged(PAUSE_MAX);
    }
    if stage.cluster.leader() != stage.leader {
        return Err("the leader has changed".to_owned());
    }
    let state = until("an answer", HEALTHY_WITHIN, || stage.state_of(slow, stage.leader));
    if state == "ready" { Ok(()) } else { Err(format!("the slow node is {state}")) }
}

fn a_leader_cut_off(stage: &mut Stage) -> Result<(), String> {
    let old = stage.leader;
    let others = stage.others(stage.leader);
    stage
        .cluster
        .ground
        .cut(&others.iter().flat_map(|other| [(old, *other), (*other, old)]).collect());
    let successor = stage.until_succeeded();
    // The old leader must not answer from its outdated state.
    let key = "cut/off";
    let set = proto::v1::write_request::Op::KvSet(proto::v1::KvSet {
        key: key.into(),
        value: b"new".to_vec(),
    });
    stage.cluster.write(successor, set);
    let answer = wire::value(&stage.cluster.socket(old), key, Duration::from_secs(12));
    assert!(answer.is_err(), "the isolated node must not answer, but it returned {answer:?}");
    let names_the_missing = || {
        let stale = wire::status_stale(&stage.cluster.socket(old), PATIENCE).ok()?;
        (stale.leader.is_none()
            && stale
                .problems
                .iter()
                .any(|problem| problem.contains("no majority of the 5 managers")))
        .then_some(())
    };
    until("the old leader to report the missing majority", HEALTHY_WITHIN, names_the_missing);
    until("the old leader to be lost", LOST_WITHIN, || {
        (stage.state_of(old, successor)? == "lost").then_some(())
    });
    Ok(())
}

fn a_deaf_leader(stage: &mut Stage) -> Result<(), String> {
    let old = stage.leader;
    let others = stage.others(stage.leader);
    stage.cluster.ground.cut(&others.iter().map(|other| (*other, old)).collect());
    stage.until_succeeded();
    Ok(())
}

fn a_mute_leader(stage: &mut Stage) -> Result<(), String> {
    let old = stage.leader;
    let others = stage.others(stage.leader);
    stage.cluster.ground.cut(&others.iter().map(|other| (old, *other)).collect());
    stage.until_succeeded();
    Ok(())
}

fn a_pair_apart(stage: &mut Stage) -> Result<(), String> {
    let leader = stage.leader;
    let apart = stage.follower();
    let term = |stage: &Stage| {
        wire::member(&stage.cluster.socket(leader), PATIENCE).map(|member| member.term).ok()
    };
    let before = until("the leader to answer", HEALTHY_WITHIN, || term(stage));
    stage.cluster.ground.cut(&Cuts::from([(leader, apart), (apart, leader)]));
    // Wait for several times the longest election timeout.
    outlast(Duration::from_secs(6));
    // Pre-vote keeps the cut-off follower from starting an election while the others still hear the
    // leader.
    let seen = (stage.cluster.leader_by(leader), term(stage));
    if seen == (Some(leader), Some(before)) {
        Ok(())
    } else {
        Err(format!("expected leader {leader}, term {before}; got {seen:?}"))
    }
}

fn a_full_disk(stage: &mut Stage) -> Result<(), String> {
    let full = *SMALL_DISKS
        .iter()
        .find(|node| **node != stage.leader)
        .expect("two nodes have a small disk, at most one of them leads");
    stage.cluster.fill_disk(full);
    until("the node with the full disk to stop", HEALTHY_WITHIN, || {
        (!stage.cluster.is_running(full)).then_some(())
    });
    let log = stage.cluster.log(full);
    assert!(log.contains("No space left"), "the log does not name the reason:\n{log}");
    stage.writers.until_acknowledged(PAUSE_MAX);
    // Start the node again, as the machine's service manager would. The disk is still full, so the
    // node must stop again.
    stage.cluster.start(full);
    until("the node with the full disk to stop again", HEALTHY_WITHIN, || {
        (!stage.cluster.is_running(full)).then_some(())
    });
    Ok(())
}
