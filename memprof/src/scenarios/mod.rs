//! Brings real programs into the states that have a budget.
//!
//! Each scenario makes its own cluster and returns a measurement for each phase. `verdict` compares
//! the measurements with the budgets.

mod capped;
mod copies;
mod deploys;
mod everyday;
mod executor;
mod hooks;
mod idle;
mod joins;
mod launches;
mod leader_changes;
mod nine_nodes;
mod provider;
mod requests;
mod script;
mod snapshot;
mod tasks;
mod under_load;
mod visitors;

use crate::{
    cluster::{Cluster, ClusterError, Node, Status},
    load::LoadError,
    sampler::{INTERVAL, Measured, Sample, Sampler},
    verdict::Budgets,
    watch,
};
use std::{
    io,
    path::Path,
    thread,
    time::{Duration, Instant},
};

/// The measurement of one node (or of `disco`) in one phase. A phase is a state, such as
/// `idle-leader`, that has its own budget.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Outcome {
    /// Name of the state, a key of `budgets.toml`.
    pub phase: &'static str,
    /// The measured instance, or `disco`.
    pub who: String,
    /// The numbers.
    pub measured: Measured,
    /// Free text that is printed with the numbers.
    pub note: String,
}

/// Why a scenario could not reach its state. Such an error counts as a failure, just like an
/// exceeded budget.
#[derive(Debug, thiserror::Error)]
pub enum ScenarioError {
    /// The cluster failed.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The load failed.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The cluster was not in the state that was to be measured.
    #[error("{0}")]
    WrongState(String),
    /// Like `WrongState`, but because of an event that can happen on a busy machine, like an
    /// unexpected election. The scenario is then retried.
    #[error("{0}")]
    Disturbed(String),
}

/// A scenario measures one phase, or several phases in a row.
pub struct Scenario {
    /// Its name for `--scenario`.
    pub name: &'static str,
    /// Runs the scenario. The argument is the folder with `disco` and `discod`.
    run: fn(&Path) -> Result<Vec<Outcome>, ScenarioError>,
}

impl Scenario {
    /// Runs the scenario, and runs it again if it was disturbed.
    ///
    /// # Errors
    /// The state cannot be reached.
    pub fn run(&self, bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
        for _ in 1..ATTEMPTS {
            match (self.run)(bin_dir) {
                Err(ScenarioError::Disturbed(why)) => {
                    eprintln!("memprof: {} starts again: {why}", self.name)
                }
                ended => return ended,
            }
        }
        (self.run)(bin_dir)
    }
}

const ATTEMPTS: usize = 3;

/// How long to wait for the cluster to reach a state. Disco promises to need at most 30 s on an
/// idle machine, but this machine may be ten times slower.
const WAIT_MAX: Duration = Duration::from_secs(300);

/// An idle process that is to be measured.
struct Resting {
    phase: &'static str,
    who: String,
    pid: u32,
    note: String,
}

/// Measures all processes at the same time. Repeats the measurement until each process is within
/// its budget, or until `WAIT_MAX` has passed. The repetition is needed because a node returns free
/// memory when a timer fires, and timers run late on a busy machine.
fn resting(processes: &[Resting], window: Duration) -> Vec<Outcome> {
    let budgets = Budgets::shipped();
    let began = Instant::now();
    loop {
        let samplers: Vec<Sampler> =
            processes.iter().map(|process| Sampler::start(process.pid)).collect();
        thread::sleep(window);
        let outcome = |(process, sampler): (&Resting, Sampler)| {
            let Resting { phase, who, note, .. } = process;
            Outcome {
                phase,
                who: who.clone(),
                measured: Measured::of(&sampler.finish()),
                note: note.clone(),
            }
        };
        let outcomes: Vec<Outcome> = processes.iter().zip(samplers).map(outcome).collect();
        let fits = |outcome: &Outcome| {
            budgets
                .of(outcome.phase)
                .is_ok_and(|budget| budget.breaches(outcome.phase, &outcome.measured).is_empty())
        };
        if outcomes.iter().all(fits) || began.elapsed() > WAIT_MAX {
            return outcomes;
        }
    }
}

/// Measures every node of the idle cluster. `name` returns a node's phase and a note.
fn each_node(
    cluster: &Cluster,
    status: &Status,
    window: Duration,
    name: impl Fn(&Node) -> (&'static str, String),
) -> Result<Vec<Outcome>, ScenarioError> {
    let process = |node: &Node| {
        let (phase, note) = name(node);
        Ok(Resting {
            phase,
            who: node.instance.clone().unwrap_or_default(),
            pid: cluster.process_of(node)?,
            note,
        })
    };
    let processes =
        status.nodes.iter().map(process).collect::<Result<Vec<Resting>, ClusterError>>()?;
    Ok(resting(&processes, window))
}

fn file_error(doing: &str, path: &Path, error: &io::Error) -> ScenarioError {
    ScenarioError::WrongState(format!("cannot {doing} {}: {error}", path.display()))
}

/// How many times to repeat work that must not leak: a few times in CI, and many times in
/// `scripts/soak`.
fn repeated(variable: &str, in_ci: usize) -> usize {
    std::env::var(variable).ok().and_then(|count| count.parse().ok()).unwrap_or(in_ci)
}

/// Returns the anonymous memory that a node keeps. This is the smallest sample within one second,
/// which excludes the memory of work in progress. Samples with fewer processes than the others are
/// ignored: they were taken while a script executor was being replaced, so they are too low.
/// The footprint is less suitable for finding leaks, because it includes mapped code. The amount of
/// mapped code varies with what ran in the last second, but it cannot leak.
fn lowest(pid: u32) -> Result<u64, ScenarioError> {
    let sampler = Sampler::start(pid);
    thread::sleep(Duration::from_secs(1));
    let samples = sampler.finish();
    let all_processes = samples.iter().map(|sample| sample.processes).max();
    let complete = samples.iter().filter(|sample| Some(sample.processes) == all_processes);
    complete
        .map(|sample| sample.anonymous)
        .min()
        .ok_or_else(|| ScenarioError::WrongState(format!("process {pid} is gone")))
}

/// Returns how much memory a node leaks in one batch of work. `measurements` were taken before,
/// between and after several equal batches. The result is the smallest difference between two
/// successive measurements, because a leak appears in every difference. Other effects, such as the
/// timing of log compaction or a fragmented heap, enlarge only some of the differences.
fn growth(measurements: &[u64]) -> u64 {
    measurements.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).min().unwrap_or_default()
}

/// How long to wait until a node has returned its free memory. A request starts a timer of 10 s. If
/// more requests have arrived when the timer fires, the node waits another 10 s before it returns
/// the memory.
const GIVEN_BACK_AFTER: Duration = Duration::from_secs(22);

/// Summarizes all samples, but takes the medians only from the last seconds, in which the node was
/// idle. A median of all samples would depend on how often the work was repeated.
fn with_rest(samples: &[Sample]) -> Measured {
    let at_rest = samples.len().saturating_sub((REST.as_millis() / INTERVAL.as_millis()) as usize);
    let rested = Measured::of(&samples[at_rest..]);
    Measured {
        footprint_median: rested.footprint_median,
        anonymous_median: rested.anonymous_median,
        ..Measured::of(samples)
    }
}

/// How long an idle node is measured. This is long enough that the idle samples outnumber the
/// samples taken during a start or an election.
const REST: Duration = Duration::from_secs(5);

/// Waits until no node runs a script, and then for `REST`. Call this at the beginning and the end
/// of a measurement. Most samples are then taken while the nodes are idle, so the median does not
/// depend on how long the work took.
fn at_rest(cluster: &Cluster) -> Result<(), ScenarioError> {
    for (who, pid) in cluster.processes() {
        // An idle script ends after 5 s (limits.rs, SCRIPT_IDLE_MS).
        let idle = Sampler::start(pid).wait_for(WAIT_MAX, |sample| sample.scripts == 0);
        idle.ok_or_else(|| {
            ScenarioError::WrongState(format!(
                "{who} did not become idle within {} s",
                WAIT_MAX.as_secs()
            ))
        })?;
    }
    thread::sleep(REST);
    Ok(())
}

/// Measures every process while the cluster grows to `nodes` nodes and then becomes idle.
fn while_scaling(
    cluster: &Cluster,
    nodes: usize,
) -> Result<Vec<(String, u32, Measured)>, ScenarioError> {
    let (scaled, seen) = watch::during(&cluster.dir(), || {
        cluster.disco(&["scale", &nodes.to_string()])?;
        cluster.wait_for("as many ready nodes as wanted", |status| status.has_ready(nodes))?;
        at_rest(cluster)
    });
    scaled?;
    Ok(seen)
}

/// The number of scenarios that run by default. The last five are left out, because not every
/// machine can run them.
pub const DEFAULT_COUNT: usize = ALL.len() - 5;

/// All scenarios. The longest ones come first, which helps if several run at a time.
pub const ALL: &[Scenario] = &[
    Scenario { name: "joins", run: joins::run },
    Scenario { name: "deploys", run: deploys::run },
    Scenario { name: "requests", run: requests::run },
    Scenario { name: "leader-changes", run: leader_changes::run },
    Scenario { name: "nine", run: nine_nodes::run },
    Scenario { name: "snapshot", run: snapshot::run },
    Scenario { name: "copies", run: copies::run },
    Scenario { name: "hooks", run: hooks::run },
    Scenario { name: "load", run: under_load::run },
    Scenario { name: "script", run: script::run },
    Scenario { name: "idle", run: idle::run },
    Scenario { name: "provider", run: provider::run },
    Scenario { name: "tasks", run: tasks::run },
    Scenario { name: "launches", run: launches::run },
    Scenario { name: "visitors", run: visitors::run },
    Scenario { name: "executor", run: executor::run },
    // `DEFAULT_COUNT` excludes the last five. Containers need root and an image, and the last
    // scenario needs its own control groups.
    Scenario { name: "containers", run: tasks::run_containers },
    Scenario { name: "everyday", run: everyday::run },
    Scenario { name: "commands", run: everyday::run_commands },
    Scenario { name: "many-services", run: everyday::run_many },
    Scenario { name: "capped", run: capped::run },
];

/// All phases that the scenarios measure. Each needs a budget.
pub const PHASES: &[&str] = &[
    idle::BOOTSTRAP,
    idle::FOLLOWER,
    idle::LEADER,
    executor::PHASE,
    under_load::LOADED,
    under_load::AFTER,
    leader_changes::CHANGING,
    leader_changes::AFTER,
    tasks::PHASE,
    tasks::CONTAINERS,
    tasks::LINKED,
    tasks::PUBLIC,
    nine_nodes::LAUNCHING,
    nine_nodes::LEADER,
    nine_nodes::OTHER,
    launches::PHASE,
    visitors::PHASE,
    snapshot::SENT,
    snapshot::TAKEN,
    snapshot::AFTER,
    script::STEADY,
    script::AFTER,
    copies::PHASE,
    copies::AFTER,
    hooks::PHASE,
    deploys::PHASE,
    everyday::PULL,
    everyday::UP,
    everyday::FETCH,
    everyday::PLAN,
    everyday::RUN,
    everyday::RESTART,
    everyday::BACKUP,
    everyday::MOVE,
    everyday::MANY,
    everyday::AFTER_MANY,
    joins::PHASE,
    requests::PHASE,
    capped::PHASE,
];

#[cfg(test)]
mod tests {
    use super::growth;

    #[test]
    fn only_memory_that_grows_each_time_counts_as_growth() {
        for (measurements, expected) in
            [([100, 130, 160], 30), ([100, 190, 195], 5), ([100, 100, 190], 0), ([100, 80, 140], 0)]
        {
            assert_eq!(growth(&measurements), expected, "{measurements:?}");
        }
    }
}
