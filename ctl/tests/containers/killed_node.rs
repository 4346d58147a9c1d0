//! Measures how long services are unreachable after a node fails. The test first kills all
//! processes of a node at once, and later cuts a node off from the network. The nodes run
//! containers, so the test needs root.

use std::{fs, process::Command, time::Duration};
use testkit::{
    chance::rounds,
    image::archive,
    project::{Project, kill_together},
    wait::wait_until,
};

const SOON: Duration = Duration::from_secs(20);
/// For each service, the number of seconds during which new connections are allowed to fail. The
/// service `two` has two copies, and `one` has a single copy.
const PROMISED: [(&str, f64); 2] = [("two", 3.0), ("one", 15.0)];
/// The number of seconds within which connections to an unresponsive node must be reset.
const RESET_WITHIN: f64 = 16.0;
/// The test multiplies the times in `PROMISED` by this factor, because a busy machine is slower. It
/// also prints the measured times.
const SLOWER: f64 = 4.0;

/// The service `caller` calls the services `one` and `two` in a loop, and writes a timestamp for
/// each call to a file; `NAME.began` has the beginnings of those that failed. The timestamps are the machine's uptime, because busybox has no other
/// precise clock. `caller` also keeps an idle connection to `one`, and records when this connection
/// ends.
const SERVICES: &str = r#"
  const server = { image: "app", stop: { signal: "SIGKILL" }, health: { grace: "100ms" }, place: { avoid: ["caller"] } };
  cluster.service("two", { ...server, replicas: 2 });
  cluster.service("one", server);
  const call = "printf 'GET / HTTP/1.0\\r\\n\\r\\n' | /busybox nc -w 30 $name 80 | /busybox grep -q page";
  const forever = `while :; do read -r began _ </proc/uptime; ${call} && file=$name || { file=$name.failed; echo $began >>/$name.began; }; read -r now _ </proc/uptime; echo $now >>/$file; /busybox usleep 20000; done`;
  const idle = "/busybox mkfifo /silent; while :; do /busybox nc one 80 <>/silent; read -r now _ </proc/uptime; echo $now >>/idle.ended; /busybox usleep 200000; done";
  cluster.service("caller", { image: "app", stop: { signal: "SIGKILL" }, links: ["one", "two"], place: { avoid: ["one", "two"] },
    command: ["/busybox", "sh", "-c", `for name in one two; do (${forever}) & done; ${idle}`] });
"#;

fn script(services: &str) -> String {
    format!("export async function init() {{ return new Cluster({{ name: 'example', provider: await LocalProvider.init({{ name: 'l' }}) }}) }}
export function configure(cluster) {{ {services} }}\n")
}

/// Seconds since the start of the machine.
fn now() -> f64 {
    let text = fs::read_to_string("/proc/uptime").expect("Linux has this file");
    text.split(' ')
        .next()
        .and_then(|seconds| seconds.parse().ok())
        .expect("the file begins with a number")
}

/// The timestamps of the caller's successful calls to the service.
fn calls(project: &Project, service: &str) -> Vec<f64> {
    times(project.tasks("caller").pop().map_or(0, |task| task.pid), service)
}

/// Reads the timestamps from a file in the container of the process `caller`.
fn times(caller: u32, file: &str) -> Vec<f64> {
    let text = fs::read_to_string(format!("/proc/{caller}/root/{file}")).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Returns the longest gap between two successful calls of the service, in seconds. Only gaps that
/// end after `since` are considered.
fn longest_gap(caller: u32, service: &str, since: f64) -> f64 {
    times(caller, service)
        .windows(2)
        .filter(|pair| pair[1] > since)
        .map(|pair| pair[1] - pair[0])
        .fold(0.0, f64::max)
}

/// Waits until the task of `caller` is alone on its node, and the tasks of `one` and `two` run on
/// the other two nodes. Until then, the function keeps updating `one` and `two`, so that the
/// cluster places their tasks again. A restart would leave them on their nodes.
fn spread(project: &Project) {
    let node = |service: &str| project.tasks(service).first().map(|task| task.node.clone());
    let is_spread = || {
        let caller = node("caller");
        let two = testkit::tasks::nodes_of(&project.tasks("two"));
        let is_good = caller.as_ref().is_some_and(|caller| !two.contains(caller))
            && two.len() == 2
            && node("one") != caller;
        if !is_good {
            project.write(
                "cluster.js",
                &script(
                    &SERVICES
                        .replace("server = {", &format!("server = {{ env: {{ AT: '{}' }},", now())),
                ),
            );
            project.ok(&["apply", "--yes"]);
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
    for _ in 0..rounds(1) {
        spread(&project);
        let address = project.tasks("one")[0].address.clone();
        let caller = project.tasks("caller")[0].pid;
        let program = project.instance_at(&address).join("discod");
        let away = program.with_extension("away");
        // Rename the node's `discod` executable, so that the cluster cannot restart the node until
        // the end of the round.
        fs::rename(&program, &away).expect("the instance has its own program");
        let killed = now();
        kill_together(&project.processes_of(&address));
        for (service, promised) in PROMISED {
            let reached =
                || calls(&project, service).last().is_some_and(|last| *last > killed + 1.0);
            wait_until(SOON, &format!("the caller to reach `{service}` again"), reached, || {
                project.tell()
            });
            let longest = longest_gap(caller, service, killed);
            println!("killed node: `{service}` was not reached for {longest:.2} s");
            assert!(longest < promised * SLOWER, "`{service}` was not reached for {longest} s");
        }
        // The gaps between successful calls would also be short if every other connection still
        // went to the dead node. So also check when the last call failed.
        let last_failure =
            calls(&project, "two.failed").last().map_or(0.0, |last| (last - killed).max(0.0));
        println!("killed node: connections to `two` failed for {last_failure:.2} s");
        assert!(
            last_failure < PROMISED[0].1,
            "a connection to `two` failed {last_failure} s after the kill"
        );
        fs::rename(&away, &program).expect("the instance has its own program");
        project.wait_for_managers(3, SOON);
    }
    a_silent_node_costs_no_new_connection(&project);
    project.ok(&["destroy", "--yes"]);
}

/// Tests a node that is cut off from the network. A killed node refuses connections at once, but
/// this node does not answer at all. So the other nodes notice the failure only through timeouts.
fn a_silent_node_costs_no_new_connection(project: &Project) {
    spread(project);
    let address = project.tasks("one")[0].address.clone();
    let caller = project.tasks("caller")[0].pid;
    let after = |file: &str, time: f64| {
        times(caller, file).into_iter().find(|noted| *noted > time).map(|noted| noted - time)
    };
    let spread_at = now();
    let is_open =
        || after("one", spread_at + 1.0).is_some() && after("idle.ended", now() - 1.0).is_none();
    wait_until(SOON, "the idle connection to be open for a second", is_open, || project.tell());
    let cut_at = now();
    let cable = PulledCable::of(&address, project.processes_of(&address));
    let is_cut_at = now();
    wait_until(
        SOON,
        "the idle connection to end",
        || after("idle.ended", cut_at).is_some(),
        String::new,
    );
    wait_until(
        SOON,
        "the caller to reach `two` again",
        || after("two", cut_at + 1.0).is_some(),
        String::new,
    );
    let reset = after("idle.ended", cut_at).expect("it has ended");
    // A call that was in progress at the cut is no new connection.
    let failed = after("two.began", is_cut_at);
    println!(
        "silent node: an idle connection ended after {reset:.2} s; `two` was not reached for \
         {:.2} s",
        longest_gap(caller, "two", cut_at)
    );
    // The server itself ends an idle connection after 60 s.
    assert!(reset < 2.0 * RESET_WITHIN, "the idle connection ended only after {reset} s");
    assert_eq!(
        failed, None,
        "a connection to `two` failed (the value is the time since the cut, in seconds)"
    );
    drop(cable);
    project.wait_for_managers(3, SOON);
}

/// Simulates a pulled network cable while this value exists. A firewall rule drops all packets to
/// the node. The node's processes are stopped, so the node sends no packets either.
struct PulledCable {
    table: String,
    processes: Vec<u32>,
}

impl PulledCable {
    fn of(address: &str, processes: Vec<u32>) -> PulledCable {
        let cable =
            PulledCable { table: format!("table ip cable{}", std::process::id()), processes };
        let rules = format!(
            "{} {{ chain input {{ type filter hook input priority 0; ip daddr {address} drop; }}; \
             }}",
            cable.table
        );
        assert!(
            Command::new("nft").arg(rules).status().is_ok_and(|end| end.success()),
            "this test needs the package nftables"
        );
        cable.signal("-STOP");
        cable
    }

    /// Sends a signal to the node's processes. Ignores errors, because some of the processes may
    /// have ended.
    fn signal(&self, name: &str) {
        let _ = Command::new("sh")
            .args(["-c", "kill $0 $@", name])
            .args(self.processes.iter().map(u32::to_string))
            .status();
    }
}

impl Drop for PulledCable {
    fn drop(&mut self) {
        let _ = Command::new("nft").arg(format!("delete {}", self.table)).status();
        self.signal("-CONT");
    }
}
