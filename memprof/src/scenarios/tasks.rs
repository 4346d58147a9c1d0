//! Measures three nodes that run twenty small tasks each. Disco must need little memory for them,
//! and must not start a helper process for each task.
//! A second scenario runs the same number of tasks in containers. Then it measures containers that
//! hold many open connections (links) to another service.

use super::{Outcome, ScenarioError, each_node};
use crate::cluster::Cluster;
use std::{cell::Cell, collections::BTreeMap, env, path::Path, thread, time::Duration};

pub(super) const PHASE: &str = "node-with-20-tasks";
pub(super) const CONTAINERS: &str = "node-with-20-containers";
pub(super) const LINKED: &str = "node-with-200-links";
pub(super) const PUBLIC: &str = "public-node-with-200-links";
/// The environment variable with the path of an image's archive. The image needs a program `sleep`.
const IMAGE: &str = "DISCO_IMAGE";

const ON_EACH: usize = 20;
/// How long to wait after the deploy. Nodes return free memory to the kernel 10 s after the last
/// request.
const SETTLE: Duration = Duration::from_secs(15);
const WINDOW: Duration = Duration::from_secs(10);

/// The minimum number of connections that the `callers` tasks in [`LINKED_JS`] must have open on
/// each node.
const LINKS: u64 = 200;

/// The most processes that a node may have: the daemon and its helpers. This limit detects a node
/// that starts one helper per task.
const PROCESSES_MAX: usize = 5;
/// A node with containers has the daemon, the runner, its mover, and `discod links`, which answers
/// their DNS questions.
const PROCESSES_WITH_CONTAINERS_MIN: usize = 4;

const SLEEPERS_JS: &str = r#"
export function configure(cluster) {
    cluster.service("sleepers", { command: ["sleep", "1000000"], replicas: 60, ports: [8080], health: { grace: "100ms" } });
}
"#;

const CONTAINERS_JS: &str = r#"
export function configure(cluster) {
    const image = { image: "./image.tar", entrypoint: ["busybox", "sleep", "1000000"] };
    cluster.service("sleepers", { ...image, replicas: 60, ports: [8080], health: { grace: "100ms" } });
}
"#;

/// Runs one echo server and 19 callers on each node. Each caller holds 11 idle connections to the
/// server. A caller's standard input is a named pipe that the caller has opened for writing too, so
/// that the input never ends.
/// The pauses are long: while the server is away, 627 quick loops would take the CPU from every
/// cluster on the machine.
const LINKED_JS: &str = r#"
export function configure(cluster) {
    const service = (name, script, options) => cluster.service(name,
        { image: "./image.tar", entrypoint: ["busybox", "sh", "-c", script], health: { grace: "100ms" }, ...options });
    service("server", "exec busybox nc -ll -p 9000 -e busybox cat", { replicas: "every-node" });
    const call = "while true; do busybox nc server 9000 <>/pipe; busybox sleep $((n + 4)); done";
    service("callers", `busybox mkfifo /pipe; for n in 1 2 3 4 5 6 7 8 9 10 11; do (${call}) & busybox sleep 1; done; wait`,
        { replicas: 57, links: ["server"], after: { server: "started" } });
}
"#;

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    measure(&Cluster::bootstrap(bin_dir)?, SLEEPERS_JS, PHASE)
}

pub(super) fn run_containers(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let image = env::var_os(IMAGE).ok_or_else(|| {
        ScenarioError::WrongState(format!("{IMAGE} does not name the archive of an image"))
    })?;
    let cluster = Cluster::bootstrap(bin_dir)?;
    cluster.add_file(Path::new(&image), "image.tar")?;
    let mut outcomes = measure(&cluster, CONTAINERS_JS, CONTAINERS)?;
    outcomes.extend(measure_links(&cluster, LINKED_JS, LINKED)?);
    // Measure again with the service made public, so that each node also runs the process that
    // serves visitors.
    let public = LINKED_JS.replace(
        "replicas: \"every-node\"",
        "replicas: \"every-node\", ports: [9000], public: \"example.org\"",
    );
    outcomes.extend(measure_links(&cluster, &public, PUBLIC)?);
    if let Some(outcome) =
        outcomes.iter().find(|outcome| outcome.measured.processes < PROCESSES_WITH_CONTAINERS_MIN)
    {
        return Err(ScenarioError::WrongState(format!(
            "only {} processes of {} were measured",
            outcome.measured.processes, outcome.who
        )));
    }
    Ok(outcomes)
}

fn measure_links(
    cluster: &Cluster,
    script: &str,
    phase: &'static str,
) -> Result<Vec<Outcome>, ScenarioError> {
    cluster.apply(script)?;
    let open = Cell::new(0);
    let status = cluster.wait_for("many open links on each node", |status| {
        let least = cluster
            .disco(&["link", "ls", "--json"])
            .ok()
            .and_then(|listed| least_open(&listed.stdout, status.nodes.len()));
        open.set(least.unwrap_or(0));
        status.has_three_ready_managers() && open.get() >= LINKS
    })?;
    thread::sleep(SETTLE);
    each_node(cluster, &status, WINDOW, |node| {
        (phase, format!("{} links or more{}", open.get(), if node.leader { ", leads" } else { "" }))
    })
}

/// The number of open connections on the node that has the fewest.
fn least_open(links: &[u8], nodes: usize) -> Option<u64> {
    let links: Vec<serde_json::Value> = serde_json::from_slice(links).ok()?;
    let mut open: BTreeMap<&str, u64> = BTreeMap::new();
    for link in &links {
        *open.entry(link["node"].as_str()?).or_default() += link["open"].as_u64()?;
    }
    if open.len() == nodes { open.values().copied().min() } else { None }
}

fn measure(
    cluster: &Cluster,
    script: &str,
    phase: &'static str,
) -> Result<Vec<Outcome>, ScenarioError> {
    cluster.apply(script)?;
    let spread = cluster.wait_for("sixty running tasks, twenty on each node", |status| {
        let on = |node: &str| {
            status
                .services
                .iter()
                .flat_map(|s| &s.tasks)
                .filter(|t| t.node == node && t.state == "running")
                .count()
        };
        status.has_three_ready_managers() && status.nodes.iter().all(|node| on(&node.id) == ON_EACH)
    })?;
    thread::sleep(SETTLE);
    let outcomes = each_node(cluster, &spread, WINDOW, |node| {
        (phase, if node.leader { "leads".to_owned() } else { String::new() })
    })?;
    if let Some(outcome) =
        outcomes.iter().find(|outcome| outcome.measured.processes > PROCESSES_MAX)
    {
        return Err(ScenarioError::WrongState(format!(
            "{} has {} Disco processes for {ON_EACH} tasks",
            outcome.who, outcome.measured.processes
        )));
    }
    Ok(outcomes)
}
