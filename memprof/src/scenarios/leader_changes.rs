//! Kills the leader five times, and waits each time until the cluster has restarted the killed
//! node. The elections and restarts must not leak memory.

use super::{Outcome, ScenarioError, at_rest, each_node};
use crate::{cluster::Cluster, watch};
use std::{path::Path, thread, time::Duration};

pub(super) const CHANGING: &str = "leader-changes";
pub(super) const AFTER: &str = "after-leader-changes";

const CHANGES: usize = 5;
/// A node returns free memory to the kernel 10 s after its last request. A node that gets no
/// requests does so only once a minute, so `each_node` repeats its measurement if necessary.
const SETTLE: Duration = Duration::from_secs(15);
const WINDOW: Duration = Duration::from_secs(5);

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let cluster = Cluster::bootstrap(bin_dir)?;
    // Processes that the bootstrap left running do not belong to this measurement.
    at_rest(&cluster)?;
    let (changed, changing) = watch::during(&cluster.dir(), || {
        at_rest(&cluster)?;
        (0..CHANGES).try_for_each(|_| change(&cluster))
    });
    changed?;
    let changing = changing.into_iter().map(|(who, _, measured)| Outcome {
        phase: CHANGING,
        who,
        measured,
        note: String::new(),
    });
    let mut outcomes: Vec<Outcome> = changing.collect();

    thread::sleep(SETTLE);
    outcomes.extend(each_node(&cluster, &cluster.status()?, WINDOW, |_| {
        (AFTER, format!("{CHANGES} leaders killed"))
    })?);
    Ok(outcomes)
}

/// Kills the leader, and waits until all nodes are ready and idle again. This ensures that each
/// process is idle in most of its samples, so that its median does not depend on the election.
fn change(cluster: &Cluster) -> Result<(), ScenarioError> {
    let leader = cluster.leader()?;
    let killed = cluster.process_of(&leader)?;
    cluster.kill_if_owned(killed);
    cluster.wait_for("another leader and the killed node's return", |now| {
        let repaired = cluster.processes().iter().all(|(_, pid)| *pid != killed);
        now.has_three_ready_managers() && now.leader.as_ref() != Some(&leader.id) && repaired
    })?;
    at_rest(cluster)
}
