//! Measures the leader while it calls the functions (hooks) of cluster.js thousands of times. The
//! calls must not leak memory.

use super::{Outcome, ScenarioError, growth, lowest, repeated, script::wait_for_key};
use crate::{Measured, Sampler, cluster::Cluster};
use std::{path::Path, time::Instant};

pub(super) const PHASE: &str = "repeated-hooks";

/// How many functions are called for each change of the key.
const AT_ONCE: usize = 50;
/// The number of warm-up calls before the first measurement. After these calls, caches and free
/// lists are full. The warm-up takes 260 runs of `disco kv set`. Each run is a separate client,
/// which the cluster's state remembers. In earlier releases, before log commands of feature level
/// 6, 260 clients were enough to fill the list of remembered clients (limits.rs,
/// CLIENTS_MAX_BEFORE). Now the list holds up to 2048 clients, so it still grows after the warm-up.
const WARM_CALLS: usize = 13_000;
const CALLS_IN_CI: usize = 2_000;

/// Each call makes some objects. The last of the fifty functions also writes a key.
const HOOKS_JS: &str = r#"
export function configure(cluster) {
    for (let i = 0; i < 50; i++)
        cluster.key("tick").on("change", async (value) => {
            const seen = [];
            for (let n = 0; n < 200; n++) seen.push({ n, text: `entry ${n} of ${value}` });
            if (seen.length !== 200) throw new Error("what was pushed is not there");
            if (i === 49) await cluster.key("done").set(value);
        });
}
"#;

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let cluster = Cluster::bootstrap(bin_dir)?;
    let leader = cluster.leader()?;
    let who = leader.instance.clone().unwrap_or_default();
    let pid = cluster.process_of(&leader)?;

    cluster.apply(HOOKS_JS)?;
    let measured_calls = repeated("DISCO_HOOK_CALLS", CALLS_IN_CI);
    // A short run has a shorter warm-up, because only its peak memory matters. Short runs are for
    // slow machines, such as a virtual machine with a fifth of a core.
    let mark = WARM_CALLS.min(2 * measured_calls).div_ceil(AT_ONCE);
    let each = measured_calls.div_ceil(AT_ONCE);
    let rounds = mark + 2 * each;
    let sampler = Sampler::start(pid);
    let (mut first, mut middle) = (0, 0);
    let began = Instant::now();
    for round in 1..=rounds {
        let value = round.to_string();
        cluster.disco(&["kv", "set", "tick", &value])?;
        wait_for_key(&cluster, "done", |done| done == value)?;
        if round == mark {
            first = lowest(pid)?;
        } else if round == mark + each {
            middle = lowest(pid)?;
        }
    }
    let took = began.elapsed();
    let last = lowest(pid)?;
    let mut measured = Measured::of(&sampler.finish());
    measured.growth = growth(&[first, middle, last]);
    if cluster.leader()?.id != leader.id {
        return Err(ScenarioError::Disturbed("the leader changed while its script ran".to_owned()));
    }
    let calls = rounds * AT_ONCE;
    let note = format!(
        "{calls} calls in {:.1} s; growth over 2 batches of {} after call {}",
        took.as_secs_f64(),
        each * AT_ONCE,
        mark * AT_ONCE
    );
    Ok(vec![Outcome { phase: PHASE, who, measured, note }])
}
