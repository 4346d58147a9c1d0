//! Measures `disco` while it runs client.js. The measurement includes the script executor, the
//! child process in which `disco` runs the script.

use super::{Outcome, ScenarioError};
use crate::{Measured, Sampler, cluster::Cluster};
use std::{fs, path::Path, process::Stdio, time::Duration};

pub(super) const PHASE: &str = "disco-with-executor";

/// Makes a few thousand objects, then waits inside the script for long enough to be measured.
const CLIENT_JS: &str = r#"
export async function init() {
    const provider = await LocalProvider.init({ name: "local" });
    return new Cluster({ name: "example", provider });
}

export async function bootstrap(cluster) {
    const seen = [];
    for (let i = 0; i < 2000; i++) seen.push({ i, text: `entry ${i}` });
    await delay(5000);
    console.log(seen.length);
}
"#;

/// The time limit for `disco` to start its executor.
const APPEARS: Duration = Duration::from_secs(100);

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let cluster = Cluster::init(bin_dir)?;
    let script = cluster.dir().join("client.js");
    fs::write(&script, CLIENT_JS).map_err(|error| {
        ScenarioError::WrongState(format!("cannot write {}: {error}", script.display()))
    })?;
    let mut command = cluster.command(&["bootstrap", "--yes"]);
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let child =
        child.map_err(|error| ScenarioError::WrongState(format!("cannot run `disco`: {error}")))?;
    let sampler = Sampler::start(child.id());
    let appeared = sampler.wait_for(APPEARS, |sample| sample.scripts > 0).is_some();
    // This wait needs no timeout. The script ends by itself, and if it hung, `disco` would end it
    // at the executor's time limit.
    let output = child
        .wait_with_output()
        .map_err(|error| ScenarioError::WrongState(format!("cannot wait for `disco`: {error}")))?;
    let samples = sampler.finish();
    if !appeared || !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(ScenarioError::WrongState(format!(
            "`disco bootstrap` ended with {}: {}",
            output.status,
            said.trim()
        )));
    }
    let measured = Measured::of(&samples);
    Ok(vec![Outcome { phase: PHASE, who: "disco".to_owned(), measured, note: String::new() }])
}
