//! Tests that `disco scale` can grow a cluster of real processes from one node to five and shrink
//! it again. This must work without any other command, even if nodes are killed meanwhile.

use serde_json::Value;
use std::{
    process::{Child, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};
use testkit::{
    chance::Chance,
    project::{Project, Writing, kill, text},
    wait::wait_until,
};

const SOON: Duration = Duration::from_secs(30);

/// The cluster begins with one node. It may have up to five managers.
const INIT_JS: &str = "
export async function init() {
  return new Cluster({ name: 'grows', provider: await LocalProvider.init({ name: 'local' }), managers: 5 });
}";
const BOOTSTRAP_JS: &str = "
export async function bootstrap(cluster) {
  await cluster.start_instance();
  await cluster.attach_ip();
  await cluster.ssh_install();
}";
/// A service with one task on every node, so that tasks start and stop as nodes come and go.
const CONFIGURE_JS: &str = "
export function configure(cluster) { cluster.service('calm', { command: ['sleep', '1000000'], replicas: 'every-node' }); }";

/// Waits until the cluster has exactly this many nodes and reports no problems. Each node must be a
/// ready manager with a running instance.
fn until_it_is(project: &Project, nodes: usize) {
    let is = || {
        let Some(status) = project.status() else { return false };
        let list = status["nodes"].as_array().cloned().unwrap_or_default();
        let ready = list.iter().filter(|n| n["state"] == "ready").count();
        let managers = list.iter().filter(|n| n["role"] == "manager").count();
        let calm = status["problems"].as_array().is_some_and(Vec::is_empty);
        list.len() == nodes
            && ready == nodes
            && managers == nodes
            && calm
            && project.running().len() == nodes
    };
    wait_until(SOON, &format!("{nodes} ready managers"), is, || project.tell());
}

fn events(project: &Project) -> Vec<Value> {
    project.status().and_then(|status| status["events"].as_array().cloned()).unwrap_or_default()
}

#[test]
fn scale_alone_grows_a_cluster_from_one_to_five_and_back_to_one() {
    let mut chance = Chance::new();
    let project = Arc::new(Project::new());
    project.write("client.js", &[INIT_JS, BOOTSTRAP_JS].concat());
    project.write("cluster.js", &[INIT_JS, CONFIGURE_JS].concat());
    project.ok(&["bootstrap", "--yes"]);
    until_it_is(&project, 1);
    let writing = Writing::start(project.clone());
    for (nodes, deaths) in [(5, 2), (3, 1), (1, 0), (3, 0)] {
        let began = Instant::now();
        let mut scale = project.command(&["scale", &nodes.to_string()]);
        let scale = scale.stderr(Stdio::piped()).spawn().expect("disco starts");
        // Kill random nodes while the cluster changes its size. The surviving nodes must still be a
        // majority, so first wait until there are three voters.
        for _ in 0..deaths {
            let three_vote = || {
                project
                    .status()
                    .is_some_and(|status| status["cluster"]["voters"].as_u64() >= Some(3))
            };
            wait_until(SOON, "three voters", three_vote, || project.tell());
            let moment = Duration::from_millis(chance.below(400));
            let since = Instant::now();
            wait_until(
                moment + SOON,
                "the moment of the kill",
                || since.elapsed() >= moment,
                String::new,
            );
            let running = project.running();
            let (instance, pid) = &running[chance.below(running.len() as u64) as usize];
            println!("kills {instance}, {:.2?} after `scale {nodes}`", began.elapsed());
            kill(*pid);
            // Kill one node at a time: a cluster of three cannot work if two are lost.
            let gone = || project.pid(instance).is_none_or(|now| now != *pid);
            wait_until(SOON, "the killed process to be gone", gone, || project.tell());
            let back = || nodes < 5 || project.pid(instance).is_some();
            wait_until(SOON, "the killed node to start again", back, || project.tell());
        }
        let scaled = scale.wait_with_output().expect("it is a child of this process");
        assert!(
            scaled.status.success(),
            "`disco scale {nodes}` must succeed, but failed: {}",
            text(&scaled.stderr)
        );
        until_it_is(&project, nodes);
        println!("scale {nodes}: as wanted after {:.2?}", began.elapsed());
    }
    let (acknowledged, longest) = writing.end();
    println!("{} writes acknowledged, longest gap {longest:.2?}", acknowledged.len());
    project.has_all(&acknowledged);
    let recovered = events(&project).iter().any(|event| event["name"] == "cluster.recovered");
    assert!(!recovered, "unexpected recovery: a manager continued without the others");
    project.ok(&["destroy", "--yes"]);
}

/// A daemon that was started by hand. It is killed when the test ends, even if the test fails.
struct ByHand(Child);

impl Drop for ByHand {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn a_node_that_a_person_adds_to_a_full_cluster_ends_no_machine() {
    /// How many times the test checks that all instances still run. The checks take long enough for
    /// the leader to plan several times.
    const LOOKS: usize = 10;
    let project = Project::new();
    project.ok(&["bootstrap", "--yes"]);
    project.wait_for_managers(3, SOON);
    let before = project.running();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let token = project.ok(&["token", "create", "--role", "worker"]);
    let pid = std::process::id();
    let address = format!("127.63.{}.{}:5080", pid / 250 % 250, pid % 250 + 1);
    let seeds: Vec<String> =
        project.addresses().iter().map(|host| format!("{host}:5080")).collect();
    let mut discod = Command::new(testkit::programs::discod());
    discod
        .args(["--listen", &address, "--token", token.trim(), "--seeds", &seeds.join(",")])
        .arg("--data-dir")
        .arg(folder.path());
    let _node =
        ByHand(discod.stdin(Stdio::null()).stderr(Stdio::null()).spawn().expect("discod starts"));
    let ready = || {
        project.status().and_then(|s| {
            Some(s["nodes"].as_array()?.iter().filter(|n| n["state"] == "ready").count())
        })
    };
    wait_until(SOON, "four ready nodes", || ready() == Some(4), || project.tell());
    for _ in 0..LOOKS {
        std::thread::park_timeout(Duration::from_millis(500));
        assert_eq!(project.running(), before, "{}", project.tell());
    }
    wait_until(SOON, "four ready nodes", || ready() == Some(4), || project.tell());
    let ending = events(&project).iter().any(|event| event["name"] == "instance.ending");
    assert!(!ending, "{}", project.tell());
    project.ok(&["destroy", "--yes"]);
}
