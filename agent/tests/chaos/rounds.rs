//! Runs one round of the chaos test: injects faults while clients write, repairs the faults, and
//! checks the cluster. This file also adds up the results of all rounds.

use crate::{
    cluster::Cluster,
    faults::Plan,
    writers::{Told, Writers},
};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// The measurements of one round.
pub struct Seen {
    pub told: Told,
    pub healthy_after: Duration,
}

/// Injects the plan's faults, waits, repairs them, and checks the cluster. Returns the affected
/// nodes and the measurements.
///
/// # Errors
/// The first check that fails.
pub fn play(
    plan: &Plan,
    cluster: &mut Cluster,
    writers: &Writers,
) -> Result<(String, Seen), String> {
    let leader = cluster.leader();
    let before = cluster.copies();
    writers.resume();
    let struck = Instant::now();
    let whom = plan.strike(cluster, leader);
    outlast(plan.lasts);
    cluster.heal();
    let healed = struck.elapsed();
    let seen = look(cluster, writers)?;
    let after = cluster.copies();
    // Use the measured duration, not the planned one, because on a busy machine the test repairs
    // the faults later than planned.
    if Plan::leaves_tasks(healed + seen.healthy_after) && after != before {
        return Err(format!(
            "tasks were restarted or moved: processes {before:?} became {after:?}"
        ));
    }
    Ok((whom, seen))
}

/// Sleeps for `time`. The writers keep writing meanwhile.
pub fn outlast(time: Duration) {
    let until = Instant::now() + time;
    while let Some(left) = until.checked_duration_since(Instant::now()) {
        std::thread::park_timeout(left);
    }
}

/// After the repair, checks that the cluster becomes healthy in time, has lost no write, has the
/// same state on all managers, and runs each task once.
///
/// # Errors
/// The first check that fails.
pub fn look(cluster: &mut Cluster, writers: &Writers) -> Result<Seen, String> {
    let healthy_after = cluster.until_healthy()?;
    let told = writers.rest()?;
    cluster.agree()?;
    cluster.until_each_task_runs_once()?;
    // Reading from one node is enough, because `agree` has shown that all managers have the same
    // state.
    writers.compare(cluster.leader())?;
    Ok(Seen { told, healthy_after })
}

/// The totals of all rounds.
pub struct Summary {
    began: Instant,
    kinds: BTreeMap<&'static str, u64>,
    acknowledged: u64,
    /// Each round's longest pause between two acknowledged writes. Only rounds in which a majority
    /// stayed connected are included.
    pauses: Vec<Duration>,
    healthy: Vec<Duration>,
}

impl Summary {
    pub fn new() -> Summary {
        Summary {
            began: Instant::now(),
            kinds: BTreeMap::new(),
            acknowledged: 0,
            pauses: Vec::new(),
            healthy: Vec::new(),
        }
    }

    pub fn add(&mut self, plan: &Plan, managers: usize, seen: &Seen) {
        for kind in plan.kinds() {
            *self.kinds.entry(kind.name()).or_default() += 1;
        }
        self.acknowledged += seen.told.acknowledged;
        self.healthy.push(seen.healthy_after);
        if plan.leaves_a_majority(managers) {
            self.pauses.push(seen.told.pause);
        }
    }

    pub fn rounds(&self) -> usize {
        self.healthy.len()
    }

    pub fn print(&self) {
        let kinds: Vec<String> =
            self.kinds.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        println!();
        println!(
            "rounds           {} in {:.0} s",
            self.rounds(),
            self.began.elapsed().as_secs_f64()
        );
        println!("kinds            {}", kinds.join(", "));
        println!("writes           {} acknowledged, 0 lost", self.acknowledged);
        println!("longest pause    {} (while there was a majority)", tell(&self.pauses));
        println!("time to healthy  {}", tell(&self.healthy));
    }
}

fn tell(times: &[Duration]) -> String {
    let mut sorted = times.to_vec();
    sorted.sort();
    let at = |part: usize| {
        sorted
            .get((sorted.len() * part / 100).min(sorted.len().saturating_sub(1)))
            .copied()
            .unwrap_or_default()
    };
    format!(
        "p50 {:.2} s, p90 {:.2} s, max {:.2} s",
        at(50).as_secs_f64(),
        at(90).as_secs_f64(),
        at(100).as_secs_f64()
    )
}
