//! Measures a single node during `disco up` of a Compose file: while it pulls an image, and while it
//! starts twenty services.

use super::{Outcome, ScenarioError, at_rest, file_error};
use crate::{cluster::Cluster, registry, watch};
use std::path::Path;

pub(super) const PULL: &str = "node-that-pulls";
pub(super) const UP: &str = "up-of-20-services";

const STACK_JS: &str = r#"
import shop from "./compose.yaml";
export function configure(cluster) { cluster.stack(shop); }
"#;

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let cluster = Cluster::init_for_one(bin_dir)?;
    let folder = cluster.dir().with_file_name("registry");
    let registry = registry::start(&folder)
        .map_err(|error| file_error("make an image in", &folder, &error))?;
    cluster.disco(&["bootstrap", "--yes"])?;
    cluster.write_script(STACK_JS)?;
    let mut outcomes = Vec::new();
    for (phase, count) in [(PULL, 1), (UP, 20)] {
        let service = |number| {
            format!("  s{number}: {{ image: '{registry}/app:1', stop_signal: SIGKILL }}\n")
        };
        let services: String = (0..count).map(service).collect();
        cluster.write_file("compose.yaml", &format!("name: shop\nservices:\n{services}"))?;
        at_rest(&cluster)?;
        let (started, seen) =
            watch::during(&cluster.dir(), || cluster.disco(&["up", "-d", "--yes"]));
        started?;
        let Some((who, _, measured)) = seen.into_iter().next() else {
            return Err(ScenarioError::WrongState("the node was not measured".into()));
        };
        outcomes.push(Outcome { phase, who, measured, note: String::new() });
        cluster.disco(&["down"])?;
    }
    Ok(outcomes)
}
