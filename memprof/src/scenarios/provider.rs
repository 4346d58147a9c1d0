//! Measures an idle leader whose provider is a script, after it has called that script. It has the
//! budget of any idle leader.

use super::{Outcome, ScenarioError, each_node, file_error, idle, launches::restart_with};
use crate::cluster::{Cluster, Node};
use std::{fs, path::Path, thread};

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let cluster = Cluster::init_for_one(bin_dir)?;
    cluster.disco(&["bootstrap", "--yes"])?;
    cluster.wait_for("its one node", |now| now.has_ready(1))?;
    let first = cluster.leader()?;
    let instance = first.instance.clone().unwrap_or_default();
    let host = first.address.split(':').next().unwrap_or_default();
    // The comment gives the script the size of a real one.
    let text = format!(
        "export function list({{ cluster }}) {{ console.log('listed'); return [{{ id: \
         '{instance}', operation: cluster + '-0-0', state: 'running', address: '{host}' }}]; }} \
         // {}",
        "x".repeat(16 * 1024)
    );
    let path = cluster.dir().join("provider.json");
    let secret =
        fs::write(&path, serde_json::json!({ "file": "cloud.js", "text": text }).to_string())
            .and_then(|()| fs::File::open(&path));
    let set = secret.and_then(|secret| {
        cluster.command(&["secret", "set", "disco provider"]).stdin(secret).output()
    });
    set.map_err(|error| file_error("set the provider's script from", &path, &error))?;
    restart_with(&cluster, &first, "[provider]\nkind = \"script\"\n")?;

    let has_listed =
        || cluster.log_of(&instance).is_ok_and(|log| log.contains("the provider's script: listed"));
    let status =
        cluster.wait_for("a list from the script", |now| now.has_ready(1) && has_listed())?;
    thread::sleep(idle::SETTLE);
    each_node(&cluster, &status, idle::WINDOW, |_: &Node| {
        (idle::LEADER, "its provider is a script".to_owned())
    })
}
