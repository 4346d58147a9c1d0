//! Repeatedly adds a node to the cluster and removes it again. The memory of the nodes that stay
//! must not grow.

use super::{Outcome, ScenarioError, growth, lowest, repeated, with_rest};
use crate::{Sampler, cluster::Cluster};
use std::{
    collections::BTreeMap,
    path::Path,
    thread,
    time::{Duration, Instant},
};

pub(super) const PHASE: &str = "joins-and-leaves";

/// By default, a cluster may launch ten nodes per hour. After the first three nodes, that leaves
/// seven launches for joins.
const JOINS_IN_CI: usize = 7;
/// The number of launches to allow in addition to the measured joins: three for the first nodes,
/// and the rest for replacements.
const LAUNCHES_RESERVE: usize = 7;
/// The maximum number of joins. The option `max_launches_per_hour` can be at most 1000.
const JOINS_MAX: usize = 1000 - LAUNCHES_RESERVE;
/// A node returns unused memory to the kernel 10 s after its last request, and otherwise once a
/// minute. This constant is the sum of both intervals, plus a margin.
const SETTLE: Duration = Duration::from_secs(75);

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let cluster = Cluster::bootstrap(bin_dir)?;
    let cycles = repeated("DISCO_JOINS", JOINS_IN_CI).clamp(2, JOINS_MAX);
    if cycles > JOINS_IN_CI {
        // Raise the limit on launches, because the default would stop this scenario.
        cluster.configure(&format!("max_launches_per_hour: {}", cycles + LAUNCHES_RESERVE))?;
    }
    // The cluster remembers a limited number of former nodes. In a long run, the warm-up fills that
    // list before the first measurement, so the list does not show up as growth.
    let warm_up = cycles.div_ceil(4);
    let mut took = join_and_leave(&cluster, warm_up)?;
    let mut measurements = vec![measure_at_rest(&cluster)?];
    let samplers: Vec<(String, Sampler)> =
        cluster.processes().into_iter().map(|(who, pid)| (who, Sampler::start(pid))).collect();
    // A short run has two measurements, and the growth between them is compared with the limit. A
    // long run has three measurements, and uses the smaller of the two differences (see `growth`).
    let left = cycles - warm_up;
    let batches = if cycles > JOINS_IN_CI { vec![left / 2, left.div_ceil(2)] } else { vec![left] };
    for batch in batches {
        took += join_and_leave(&cluster, batch)?;
        measurements.push(measure_at_rest(&cluster)?);
    }
    let mut outcomes = Vec::new();
    for (who, sampler) in samplers {
        let node_measurements: Option<Vec<u64>> = measurements
            .iter()
            .map(|measurement| measurement.get(&sampler.pid()).copied())
            .collect();
        let mut measured = with_rest(&sampler.finish());
        // If a measurement is missing, the node has left the cluster. This is rare: the cluster
        // usually removes its newest node, unless that node is the leader.
        let Some(node_measurements) = node_measurements else { continue };
        measured.growth = growth(&node_measurements);
        let mb: Vec<String> =
            node_measurements.iter().map(|bytes| format!("{:.3}", *bytes as f64 / 1e6)).collect();
        let took = took.as_secs_f64();
        let mb = mb.join(", ");
        let note = format!(
            "{cycles} nodes joined and left in {took:.0} s; anonymous memory at rest, first \
             measured after {warm_up} of them: {mb} MB"
        );
        outcomes.push(Outcome { phase: PHASE, who, measured, note });
    }
    if outcomes.is_empty() {
        return Err(ScenarioError::WrongState(
            "every measured node left the cluster before the last measurement".to_owned(),
        ));
    }
    Ok(outcomes)
}

/// Adds a node and removes one again, `cycles` times. Returns how long that took.
fn join_and_leave(cluster: &Cluster, cycles: usize) -> Result<Duration, ScenarioError> {
    let began = Instant::now();
    for _ in 0..cycles {
        cluster.disco(&["scale", "4"])?;
        cluster.wait_for("a fourth node", |status| status.has_ready(4))?;
        cluster.disco(&["scale", "3"])?;
        cluster.wait_for("three nodes again", |status| {
            status.has_ready(3) && cluster.processes().len() == 3
        })?;
    }
    Ok(began.elapsed())
}

/// The anonymous memory of each process after a period without requests.
fn measure_at_rest(cluster: &Cluster) -> Result<BTreeMap<u32, u64>, ScenarioError> {
    thread::sleep(SETTLE);
    cluster.processes().into_iter().map(|(_, pid)| Ok((pid, lowest(pid)?))).collect()
}
