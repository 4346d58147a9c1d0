//! Kills everything on a node at the same moment, and measures how long its services cannot be called. The nodes run containers, so the
//! test needs root.

mod common;
#[path = "live_services/tasks.rs"]
#[allow(dead_code, reason = "this test needs only a part of it")]
mod tasks;

use common::{Project, image::archive, kill_together, rounds, wait_until};
use std::{fs, time::Duration};

const SOON: Duration = Duration::from_secs(20);
/// For how many seconds new connections to a service may fail. The service `two` has two copies, `one` has only one.
const PROMISED: [(&str, f64); 2] = [("two", 3.0), ("one", 15.0)];
/// A busy machine may need this many times as long. The measured times are printed.
const SLOWER: f64 = 4.0;

/// `caller` notes each call of the two services with its time. The time is that since the start of the machine, because busybox has no
/// other exact clock.
const SERVICES: &str = r#"
  const server = { image: "app", stop: { signal: "SIGKILL" }, health: { grace: "100ms" }, place: { avoid: ["caller"] } };
  cluster.service("two", { ...server, replicas: 2 });
  cluster.service("one", server);
  const call = "printf 'GET / HTTP/1.0\\r\\n\\r\\n' | /busybox nc -w 5 $name 80 | /busybox grep -q page";
  const forever = `while :; do ${call} && file=$name || file=$name.failed; read -r now _ </proc/uptime; echo $now >>/$file; /busybox usleep 20000; done`;
  cluster.service("caller", { image: "app", stop: { signal: "SIGKILL" }, links: ["one", "two"], place: { avoid: ["one", "two"] },
    command: ["/busybox", "sh", "-c", `for name in one two; do (${forever}) & done; wait`] });
"#;

fn script(services: &str) -> String {
    format!(
        "export async function init() {{ return new Cluster({{ name: 'example', provider: await LocalProvider.init({{ name: 'l' }}) }}) }}
export function configure(cluster) {{ {services} }}\n"
    )
}

/// Seconds since the start of the machine.
fn now() -> f64 {
    let text = fs::read_to_string("/proc/uptime").expect("Linux has this file");
    text.split(' ').next().and_then(|seconds| seconds.parse().ok()).expect("the file begins with a number")
}

/// The times at which the caller has reached the service.
fn calls(project: &Project, service: &str) -> Vec<f64> {
    let caller = project.tasks("caller").pop().map_or(0, |task| task.pid);
    let text = fs::read_to_string(format!("/proc/{caller}/root/{service}")).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Waits until the caller has a node of its own, and the copies of the other services run on two others. Starting services again lets the
/// cluster choose new places.
fn spread(project: &Project) {
    let node = |service: &str| project.tasks(service).first().map(|task| task.node.clone());
    let is_spread = || {
        let caller = node("caller");
        let two = tasks::nodes_of(&project.tasks("two"));
        let is_good = caller.as_ref().is_some_and(|caller| !two.contains(caller)) && two.len() == 2 && node("one") != caller;
        if !is_good {
            for service in ["two", "one"] {
                project.disco(&["service", "restart", service]);
            }
        }
        is_good
    };
    wait_until(SOON, "the caller to have a node of its own", is_spread, || project.tell());
    for (service, _) in PROMISED {
        let since = now();
        let reached = || calls(project, service).last().is_some_and(|last| *last > since);
        wait_until(SOON, &format!("the caller to reach `{service}`"), reached, || project.tell());
    }
}

#[test]
fn services_are_soon_back_after_their_node_was_killed() {
    let project = Project::new();
    let folder = tempfile::tempdir().expect("a temporary folder");
    project.write("cluster.js", &script(""));
    project.ok(&["bootstrap", "--yes"]);
    project.ok(&["image", "push", "app", &archive(folder.path(), "page").display().to_string()]);
    project.write("cluster.js", &script(SERVICES));
    project.ok(&["apply", "--yes"]);
    for _ in 0..rounds(2) {
        spread(&project);
        let address = project.tasks("one")[0].address.clone();
        let program = project.instance_at(&address).join("discod");
        let away = program.with_extension("away");
        // Without its program, the node stays dead until the end of the round.
        fs::rename(&program, &away).expect("the instance has its own program");
        let killed = now();
        kill_together(&project.processes_of(&address));
        for (service, promised) in PROMISED {
            let reached = || calls(&project, service).last().is_some_and(|last| *last > killed + 1.0);
            wait_until(SOON, &format!("the caller to reach `{service}` again"), reached, || project.tell());
            let all = calls(&project, service);
            let longest = all.windows(2).filter(|pair| pair[1] > killed).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max);
            println!("killed node: `{service}` was not reached for {longest:.2} s");
            assert!(longest < promised * SLOWER, "`{service}` was not reached for {longest} s");
        }
        // Successes in between must not hide that every other connection still goes to the dead node.
        let last_failure = calls(&project, "two.failed").last().map_or(0.0, |last| (last - killed).max(0.0));
        println!("killed node: connections to `two` failed for {last_failure:.2} s");
        assert!(last_failure < PROMISED[0].1, "a connection to `two` failed {last_failure} s after the kill");
        fs::rename(&away, &program).expect("the instance has its own program");
        project.wait_for_managers(3, SOON);
    }
    project.ok(&["destroy", "--yes"]);
}
