//! Tests that a task can call other services as soon as it starts. Each task in this test calls
//! another service as its very first action, and does not retry.
//! The nodes run containers, so the test needs root.

use std::{fs, time::Duration};
use testkit::{
    image::archive,
    project::{Project, kill_together},
    wait::wait_until,
};

const SOON: Duration = Duration::from_secs(20);
const COPIES: usize = 10;

/// Each task of `boxed` and `plain` calls the service `page` once, and writes the result to its
/// log. The tasks of `boxed` run in containers. The tasks of `plain` run directly on the nodes.
const SERVICES: &str = r#"
  const stop = { signal: "SIGKILL" };
  cluster.service("page", { image: "app", stop, ports: [80], health: { tcp: 80 } });
  const call = (host, port) => ["sh", "-c", `printf 'GET / HTTP/1.0\r\n\r\n' | $B nc -w 9 ${host} ${port} | $B grep -x page || echo nothing; $B sleep 1000000`];
  const caller = { replicas: COPIES, links: ["page"], after: { page: "healthy" }, stop };
  cluster.service("boxed", { ...caller, image: "app", env: { B: "/busybox" }, command: ["/busybox", ...call("page", 80)] });
  cluster.service("plain", { ...caller, env: { B: "/bin/busybox" }, command: ["/bin/busybox", ...call("$PAGE_HOST", "$PAGE_PORT")] });
"#;

fn script(services: &str) -> String {
    format!("export async function init() {{ return new Cluster({{ name: 'example', provider: await LocalProvider.init({{ name: 'l' }}) }}) }}
export function configure(cluster) {{ {services} }}\n")
}

/// Waits until each task of `boxed` and `plain` has made `times` calls to `page`. Then checks that
/// every call succeeded.
fn all_reach(project: &Project, times: usize) {
    for service in ["boxed", "plain"] {
        let said = || project.ok(&["logs", service]);
        let results = || {
            said()
                .lines()
                .filter(|line| line.ends_with("| page") || line.ends_with("| nothing"))
                .count()
        };
        wait_until(
            SOON,
            &format!("{COPIES} copies of {service} to have called"),
            || results() >= COPIES * times,
            || said() + &project.tell(),
        );
        let said = said();
        assert_eq!(said.matches("| nothing").count(), 0, "{said}");
    }
}

/// Returns the `discod links` processes of all nodes. These processes forward the connections
/// between services.
fn carriers(project: &Project) -> Vec<u32> {
    let is_carrier = |pid: &u32| {
        fs::read_to_string(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|line| line.split('\0').nth(1) == Some("links"))
    };
    project
        .addresses()
        .iter()
        .flat_map(|address| project.processes_of(address))
        .filter(is_carrier)
        .collect()
}

#[test]
fn a_task_reaches_its_services_with_its_first_call() {
    let project = Project::new();
    project.write("cluster.js", &script(""));
    project.ok(&["bootstrap", "--yes"]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    project.ok(&["image", "push", "app", &archive(folder.path(), "page").display().to_string()]);
    project.write("cluster.js", &script(&SERVICES.replace("COPIES", &COPIES.to_string())));
    project.ok(&["apply", "--yes"]);
    all_reach(&project, 1);

    // Kill the tasks together with the `discod links` processes, so that the tasks restart while
    // nothing forwards their connections.
    let carriers = carriers(&project);
    assert_eq!(carriers.len(), 3, "each node must run `discod links`");
    let callers =
        ["boxed", "plain"].into_iter().flat_map(|service| project.task_pids(service).into_values());
    let both: Vec<u32> = carriers.into_iter().chain(callers).collect();
    kill_together(&both);
    all_reach(&project, 2);
    project.ok(&["destroy", "--yes"]);
}
