//! Measures the start of three nodes, and then an idle follower and an idle leader. The idle state
//! matters because nodes spend most of their time in it.

use super::{Outcome, ScenarioError, at_rest, each_node};
use crate::{
    cluster::{Cluster, Node, Status},
    watch,
};
use std::{path::Path, thread, time::Duration};

pub(super) const BOOTSTRAP: &str = "bootstrap";
pub(super) const FOLLOWER: &str = "idle-follower";
pub(super) const LEADER: &str = "idle-leader";

/// How long to wait before measuring. Nodes return memory to the kernel 10 s after the last request
/// of the bootstrap.
pub(super) const SETTLE: Duration = Duration::from_secs(15);
/// Long enough to average the CPU time and the wake-ups of an idle node.
pub(super) const WINDOW: Duration = Duration::from_secs(15);

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let cluster = Cluster::init(bin_dir)?;
    let (status, starting) = watch::during(&cluster.dir(), || {
        cluster.disco(&["bootstrap", "--yes"])?;
        let status = cluster.wait_for("three ready managers", Status::has_three_ready_managers)?;
        at_rest(&cluster).map(|()| status)
    });
    let status = status?;
    let bootstrap =
        |(who, _, measured)| Outcome { phase: BOOTSTRAP, who, measured, note: String::new() };
    let mut outcomes: Vec<Outcome> = starting.into_iter().map(bootstrap).collect();
    thread::sleep(SETTLE);
    let name = |node: &Node| (if node.leader { LEADER } else { FOLLOWER }, String::new());
    outcomes.extend(each_node(&cluster, &status, WINDOW, name)?);
    let after = cluster.status()?;
    if after.leader != status.leader || !after.has_three_ready_managers() {
        return Err(ScenarioError::Disturbed(format!(
            "the idle cluster did not stay as it was: {after:?}"
        )));
    }
    Ok(outcomes)
}
