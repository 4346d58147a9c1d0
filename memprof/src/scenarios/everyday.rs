//! Measures a single node during everyday work: while a hook of the cluster's script calls `fetch`,
//! while `disco up` pulls an image, and during the usual commands with 20 and with 200 services.

use super::{Outcome, REST, ScenarioError, at_rest, each_node, file_error};
use crate::{cluster::Cluster, registry, watch};
use std::{net::SocketAddr, path::Path};

pub(super) const FETCH: &str = "script-that-fetches";
pub(super) const PULL: &str = "node-that-pulls";
pub(super) const UP: &str = "up-of-20-services";
pub(super) const PLAN: &str = "plan-of-20-services";
pub(super) const RUN: &str = "run-among-20-services";
pub(super) const RESTART: &str = "restart-of-20-services";
pub(super) const BACKUP: &str = "backup-among-20-services";
pub(super) const MOVE: &str = "move-among-20-services";
pub(super) const MANY: &str = "commands-for-200-services";
pub(super) const AFTER_MANY: &str = "after-200-services";

const STACK_JS: &str = r#"
import shop from "./compose.yaml";
export function configure(cluster) { cluster.stack(shop); }
"#;

const UP_COMMAND: &[&str] = &["up", "-d", "--yes"];

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let (cluster, registry) = start(bin_dir)?;

    // The fetch comes first, because the node keeps its runner process once it has run a container.
    cluster.apply(&fetching_script(registry))?;
    at_rest(&cluster)?;
    let mut outcomes = measure(&cluster, FETCH, &["hook", "run", "1"])?;

    declare(&cluster, registry, 1, "")?;
    at_rest(&cluster)?;
    outcomes.extend(measure(&cluster, PULL, UP_COMMAND)?);
    cluster.disco(&["down"])?;

    declare(&cluster, registry, 20, "")?;
    at_rest(&cluster)?;
    outcomes.extend(measure(&cluster, UP, UP_COMMAND)?);
    Ok(outcomes)
}

/// Runs commands among 20 services without a rest, so that each meets what the last one has left.
pub(super) fn run_commands(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let (cluster, registry) = start(bin_dir)?;
    declare(&cluster, registry, 20, "")?;
    cluster.disco(UP_COMMAND)?;
    let mut outcomes = Vec::new();
    for (phase, arguments) in [
        (RUN, &["run", "--rm", "-T", "s1", "/busybox", "true"][..]),
        (PLAN, &["plan"]),
        (RESTART, &["restart"]),
    ] {
        outcomes.extend(measure(&cluster, phase, arguments)?);
    }

    // The volume starts with the thousand files of one layer.
    declare(&cluster, registry, 20, "'data:/0'")?;
    cluster.disco(UP_COMMAND)?;
    outcomes.extend(measure(&cluster, BACKUP, &["volume", "backup", "shop-data"])?);

    let first = cluster.leader()?.id;
    cluster.disco(&["scale", "2"])?;
    let status = cluster.wait_for("two ready nodes", |status| status.has_ready(2))?;
    let second = status.nodes.iter().find(|node| node.id != first).expect("there are two nodes");
    at_rest(&cluster)?;
    let arguments = ["volume", "move", "shop-data", &second.name, "--yes"];
    outcomes.extend(measure(&cluster, MOVE, &arguments)?);
    Ok(outcomes)
}

/// Runs the commands for 200 services, and then measures whether the memory has come back.
pub(super) fn run_many(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let (cluster, registry) = start(bin_dir)?;
    declare(&cluster, registry, 1, "")?;
    cluster.disco(UP_COMMAND)?;

    declare(&cluster, registry, 200, "")?;
    at_rest(&cluster)?;
    let mut outcomes = Vec::new();
    for arguments in [UP_COMMAND, &["plan"], &["restart"], &["down"]] {
        outcomes.extend(measure(&cluster, MANY, arguments)?);
    }
    at_rest(&cluster)?;
    outcomes
        .extend(each_node(&cluster, &cluster.status()?, REST, |_| (AFTER_MANY, String::new()))?);
    Ok(outcomes)
}

/// Starts a cluster of one node, and a registry.
fn start(bin_dir: &Path) -> Result<(Cluster, SocketAddr), ScenarioError> {
    let cluster = Cluster::init_for_one(bin_dir)?;
    let folder = cluster.dir().with_file_name("registry");
    let registry = registry::start(&folder)
        .map_err(|error| file_error("make an image in", &folder, &error))?;
    cluster.disco(&["bootstrap", "--yes"])?;
    Ok((cluster, registry))
}

/// Returns a script with one hook, which fetches a small JSON document and stores a part of it. The
/// document is the image's manifest, because the registry is the only HTTP server at hand.
///
/// The hook then waits a moment, because it would otherwise end between two samples. The wait is too
/// short for the executor to release memory.
fn fetching_script(registry: SocketAddr) -> String {
    format!(
        r#"
export function configure(cluster) {{
  every("1h", async () => {{
    const manifest = await (await fetch("http://{registry}/v2/app/manifests/1")).json();
    await cluster.key("digest").set(manifest.config.digest);
    await delay(250);
  }});
}}
"#
    )
}

/// Writes a stack of `count` services that all use the registry's image. The first one has `mount`.
fn declare(
    cluster: &Cluster,
    registry: SocketAddr,
    count: usize,
    mount: &str,
) -> Result<(), ScenarioError> {
    let service = |number| {
        let volumes = if number == 0 { mount } else { "" };
        format!(
            "  s{number}: {{ image: '{registry}/app:1', stop_signal: SIGKILL, volumes: [{volumes}] }}\n"
        )
    };
    let services: String = (0..count).map(service).collect();
    cluster.write_script(STACK_JS)?;
    let file = format!("name: shop\nvolumes: {{ data: {{}} }}\nservices:\n{services}");
    Ok(cluster.write_file("compose.yaml", &file)?)
}

/// Samples each node while `disco` runs with these `arguments`.
fn measure(
    cluster: &Cluster,
    phase: &'static str,
    arguments: &[&str],
) -> Result<Vec<Outcome>, ScenarioError> {
    let (result, nodes) = watch::during(&cluster.dir(), || cluster.disco(arguments));
    result?;
    if nodes.is_empty() {
        return Err(ScenarioError::WrongState("no node was measured".into()));
    }
    let note = format!("disco {}", arguments[0]);
    let outcome = |(who, _, measured)| Outcome { phase, who, measured, note: note.clone() };
    Ok(nodes.into_iter().map(outcome).collect())
}
