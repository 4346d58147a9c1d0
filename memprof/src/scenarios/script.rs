//! Measures the leader while cluster.js runs a function on a timer, and again after the timer was
//! removed.

use super::{Outcome, Resting, ScenarioError, WAIT_MAX, at_rest, resting};
use crate::{Measured, Sampler, cluster::Cluster};
use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

pub(super) const STEADY: &str = "leader-with-script";
pub(super) const AFTER: &str = "leader-after-script";

/// This script runs five times a second, so the process that runs it (the script executor) is never
/// idle and never ends.
const STEADY_JS: &str = r#"
export function configure(cluster) {
    every("200ms", async () => {
        const seen = [];
        for (let n = 0; n < 200; n++) seen.push({ n, text: `entry ${n}` });
        const before = Number((await cluster.key("ticks").get()) ?? 0);
        await cluster.key("ticks").set(String(before + 1));
    });
}
"#;
const STEADY_FOR: Duration = Duration::from_secs(15);
const WINDOW: Duration = Duration::from_secs(3);

const NOTHING_JS: &str = "export function configure() {}";

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let cluster = Cluster::bootstrap(bin_dir)?;
    let leader = cluster.leader()?;
    let who = leader.instance.clone().unwrap_or_default();
    let pid = cluster.process_of(&leader)?;

    cluster.apply(STEADY_JS)?;
    wait_for_key(&cluster, "ticks", |ticks| ticks.parse::<u32>().is_ok_and(|ticks| ticks >= 5))?;
    let sampler = Sampler::start(pid);
    thread::sleep(STEADY_FOR);
    let samples = sampler.finish();
    if cluster.leader()?.id != leader.id {
        return Err(ScenarioError::Disturbed("the leader changed while its script ran".to_owned()));
    }
    if samples.iter().all(|sample| sample.scripts == 0) {
        return Err(ScenarioError::WrongState(
            "the script did not run while it was measured".to_owned(),
        ));
    }
    let steady = Outcome {
        phase: STEADY,
        who: who.clone(),
        measured: Measured::of(&samples),
        note: "five calls a second".to_owned(),
    };

    cluster.apply(NOTHING_JS)?;
    let began = Instant::now();
    at_rest(&cluster)?;
    let note = format!("at rest after {:.1} s", began.elapsed().as_secs_f64());
    let after = resting(&[Resting { phase: AFTER, who, pid, note }], WINDOW);
    Ok([vec![steady], after].concat())
}

pub(super) fn wait_for_key(
    cluster: &Cluster,
    key: &str,
    wanted: impl Fn(&str) -> bool,
) -> Result<(), ScenarioError> {
    let until = Instant::now() + WAIT_MAX;
    loop {
        // The key does not exist until the script first sets it. `kv get` reports that by its exit
        // code.
        let seen = cluster
            .disco(&["kv", "get", key])
            .map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
        match seen {
            Ok(seen) if wanted(&seen) => return Ok(()),
            seen if Instant::now() > until => {
                return Err(ScenarioError::WrongState(format!(
                    "key {key} has the wrong value after {} s: {seen:?}",
                    WAIT_MAX.as_secs()
                )));
            }
            _ => thread::sleep(Duration::from_millis(5)),
        }
    }
}
