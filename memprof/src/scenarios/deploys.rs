//! Deploys new versions of a service repeatedly. Earlier versions must not leave processes, files
//! or memory behind.

use super::{GIVEN_BACK_AFTER, Outcome, ScenarioError, lowest, repeated, with_rest};
use crate::{Sampler, cluster::Cluster};
use std::{
    fs,
    path::{Path, PathBuf},
    thread,
    time::Instant,
};

pub(super) const PHASE: &str = "deploys";

const COPIES: usize = 3;
/// Number of deploys in CI. This many are enough to reveal a leak of a few kilobytes.
const DEPLOYS_IN_CI: usize = 100;
/// After this many deploys, all bounded lists in the cluster's state (events, stored answers, the
/// log) are full and stop growing. The first measurement is taken at that point, or in a shorter
/// run after a third of the deploys. In a shorter run the lists are still growing, but by much less
/// than the budget for growth.
const FULL_AFTER: usize = 260;
/// Memory rises and falls, because the Raft log grows until the node compacts it. So each
/// measurement takes two values, this many deploys apart, and uses the lower one.
const DEPLOYS_BETWEEN: usize = 30;
/// The maximum number of files in a node's folder. A node keeps the files of some ended tasks
/// (limits.rs, TASK_LOGS_KEPT), and has a few files of its own.
const FILES_MAX: usize = 16 * 3 + 32;

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let cluster = Cluster::bootstrap(bin_dir)?;
    let cycles = repeated("DISCO_DEPLOYS", DEPLOYS_IN_CI).max(3);
    let (mark, between) = (FULL_AFTER.min(cycles / 3), DEPLOYS_BETWEEN.min(cycles / 3));
    let nodes: Vec<(String, u32)> = cluster.processes();
    let began = Instant::now();
    let mut deployed = 0;
    let mut until = |cycles: usize| -> Result<Vec<u64>, ScenarioError> {
        for cycle in deployed + 1..=cycles {
            cluster.apply(&declared(cycle))?;
        }
        deployed = cycles;
        // Wait until the nodes have released the memory of the requests, so that it does not count
        // as growth.
        thread::sleep(GIVEN_BACK_AFTER);
        nodes.iter().map(|(_, pid)| lowest(*pid)).collect()
    };
    let lower = |one: Vec<u64>, other: Vec<u64>| {
        one.into_iter().zip(other).map(|(one, other)| one.min(other)).collect::<Vec<u64>>()
    };
    let first = lower(until(mark)?, until(mark + between)?);
    let samplers: Vec<Sampler> = nodes.iter().map(|(_, pid)| Sampler::start(*pid)).collect();
    let left = lower(until(cycles)?, until(cycles + between)?);
    let took = began.elapsed();
    let status = cluster.wait_for("the tasks of earlier versions to end", |status| {
        let running = status.services.iter().flat_map(|s| &s.tasks).count();
        status.has_three_ready_managers() && running == COPIES
    })?;
    let tasks: Vec<u32> = status.services.iter().flat_map(|s| &s.tasks).map(|t| t.pid).collect();
    check_no_leftovers(&cluster, &tasks)?;
    let mut outcomes = Vec::new();
    for (((who, _), sampler), (first, last)) in
        nodes.into_iter().zip(samplers).zip(first.into_iter().zip(left))
    {
        let mut measured = with_rest(&sampler.finish());
        measured.growth = last.saturating_sub(first);
        let note = format!(
            "{deployed} deploys in {:.0} s; growth measured from deploy {mark}",
            took.as_secs_f64()
        );
        outcomes.push(Outcome { phase: PHASE, who, measured, note });
    }
    Ok(outcomes)
}

fn declared(cycle: usize) -> String {
    format!(
        r#"
export function configure(cluster) {{
    cluster.service("web", {{
        command: ["sleep", "1000000"], env: {{ CYCLE: "{cycle}" }}, replicas: {COPIES}, ports: [8080],
        health: {{ grace: "10ms" }}, stop: {{ timeout: "2s" }}, update: {{ parallel: 3 }},
    }});
}}
"#
    )
}

/// Checks that only tasks of the last version are running, and that no node has more than
/// `FILES_MAX` files.
fn check_no_leftovers(cluster: &Cluster, tasks: &[u32]) -> Result<(), ScenarioError> {
    let stray: Vec<u32> =
        cluster.task_processes().into_iter().filter(|pid| !tasks.contains(pid)).collect();
    if !stray.is_empty() {
        return Err(ScenarioError::WrongState(format!(
            "processes of earlier versions still run: {stray:?}"
        )));
    }
    for (instance, _) in cluster.processes() {
        let folder = cluster.dir().join(".disco/instances").join(&instance);
        let files = count_files(&folder);
        if files > FILES_MAX {
            return Err(ScenarioError::WrongState(format!(
                "the folder of {instance} contains {files} files, but at most {FILES_MAX} are \
                 allowed"
            )));
        }
    }
    Ok(())
}

fn count_files(folder: &PathBuf) -> usize {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|entry| {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                count_files(&entry.path())
            } else {
                1
            }
        })
        .sum()
}
