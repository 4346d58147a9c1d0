//! Measures the leader under a load of 32 mTLS connections and 1,000 requests a second, of which
//! one in ten is a write. Then measures whether the leader releases the memory.

use super::{GIVEN_BACK_AFTER, Outcome, Resting, ScenarioError, repeated, resting};
use crate::{
    Measured, Sampler,
    cluster::{Cluster, Node},
    load::{self, Plan, Report},
};
use std::{path::Path, thread, time::Duration};

pub(super) const LOADED: &str = "leader-under-load";
pub(super) const AFTER: &str = "leader-after-load";

pub(super) const PLAN: Plan = Plan {
    connections: 32,
    requests_per_second: 1_000,
    one_write_in: 10,
    value_bytes: 64,
    seconds: 15,
};
/// After the load, memory use must stay low for this long. This time plus `GIVEN_BACK_AFTER` is
/// less than 30 s, the time within which Disco promises to release the memory.
const STAYS_FOR: Duration = Duration::from_secs(5);
/// The measurement is valid only if the leader answers at least this fraction of the planned rate.
/// The threshold is deliberately low, because a slow machine takes longer to answer the same number
/// of requests.
const RATE_MIN: f64 = 0.1;

/// The load, with a rate that suits this machine: an emulated machine is slower than a real one.
pub(super) fn plan(seconds: u32) -> Plan {
    let per_second = repeated("DISCO_REQUESTS_PER_SECOND", PLAN.requests_per_second as usize);
    Plan { requests_per_second: u32::try_from(per_second).unwrap_or(u32::MAX), seconds, ..PLAN }
}

/// Sends the planned load to the leader. Returns an error if the achieved rate was too low for a
/// useful measurement.
pub(super) fn ask(cluster: &Cluster, leader: &Node, plan: &Plan) -> Result<Report, ScenarioError> {
    let [ca, certificate, key] = cluster.admin_files()?;
    let report = load::run(&leader.address, &load::Identity { ca, certificate, key }, plan)?;
    if cluster.leader()?.id != leader.id {
        return Err(ScenarioError::Disturbed("the leader changed under load".to_owned()));
    }
    if report.rate() < RATE_MIN * f64::from(plan.requests_per_second) || report.refused > 0 {
        return Err(ScenarioError::Disturbed(format!("the load was too low to measure: {report}")));
    }
    Ok(report)
}

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let cluster = Cluster::bootstrap(bin_dir)?;
    let leader = cluster.leader()?;
    let who = leader.instance.clone().unwrap_or_default();
    let pid = cluster.process_of(&leader)?;

    let sampler = Sampler::start(pid);
    let report = ask(&cluster, &leader, &plan(PLAN.seconds))?;
    let measured = Measured::of(&sampler.finish());
    let loaded = Outcome { phase: LOADED, who: who.clone(), measured, note: report.to_string() };

    thread::sleep(GIVEN_BACK_AFTER);
    let after = resting(&[Resting { phase: AFTER, who, pid, note: String::new() }], STAYS_FOR);
    Ok([vec![loaded], after].concat())
}
