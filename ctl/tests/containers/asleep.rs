//! Tests services with `sleep` on three real nodes.

use serde_json::Value;
use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    process::Command,
    time::Duration,
};
use testkit::{
    image::archive,
    project::{Project, kill_together, name, text},
    wait::{BOUND, wait_until},
};

const SOON: Duration = Duration::from_secs(10);

/// At its start, `web` calls `db` once and does not retry. Both count their starts: `web` in its
/// own files, `db` in a volume.
const PAIR: &str = r#"
  const sh = (script) => ({ image: "app", sleep: "2s", restart: "never", command: ["/busybox", "sh", "-c", script] });
  cluster.volume("data", { backup: { before: ["/busybox", "sh", "-c", "/busybox wget -O /data/dump 127.0.0.1/starts"] } });
  cluster.service("db", { ...sh("echo db >>/data/starts; /busybox usleep 300000; exec /busybox httpd -f -h /data"), volumes: ["data:/data"] });
  cluster.service("web", {
    ...sh("echo web >>/starts; /busybox wget -O /db db/starts && exec /busybox httpd -f"),
    ports: [80], public: "web.test", links: ["db"], after: { db: "healthy" }, health: { tcp: 80 }, sleep: "3s",
  });
  cluster.service("lone", { ...sh("trap 'echo >>/e/ends' TERM; /busybox httpd -f & wait"), volumes: ["ends:/e"], ports: [80], public: "lone.test" });
"#;

/// Programs without an image. `slow` starts, answers and ends only while no file forbids that.
const PROGRAMS: &str = r#"
  const wait = (file) => `print "at ${file}\\n"; select(undef, undef, undef, 0.02) while -e "FOLDER/${file}";`;
  // The connection that finds its port open has no request.
  const answer = "next unless $request;" + wait("answer");
  const slow = server.replace("my $listener", wait("start") + "$&").replace("my $body", answer + "$&").replace("exit 0", wait("end") + "$&");
  const program = (text) => ({ command: ["perl", "-e", text], env: { GREETING: "first" }, ports: [80], sleep: "1s" });
  cluster.service("slow", { ...program(slow), public: "slow.test", stop: { timeout: "5m" }, links: ["needed"] });
  cluster.service("needed", { ...program(server), sleep: "3s" });
  cluster.service("clock", { ...program(server), public: "clock.test", sleep: "6s" });
"#;

fn write(project: &Project, services: &str) {
    let init = "export async function init() { return new Cluster({ name: 'example', provider: \
                await LocalProvider.init({ name: 'l' }) }) }";
    let services = services.replace("FOLDER", &project.path().display().to_string());
    project.write(
        "cluster.js",
        &format!(
            "import {{ server }} from './server.js';\n{init}\nexport function configure(cluster) \
             {{ {services} }}"
        ),
    );
}

/// Also returns the addresses at which the nodes take visitors.
fn cluster(services: &str) -> (Project, Vec<String>) {
    let project = Project::new();
    write(&project, "");
    project.ok(&["bootstrap", "--yes"]);
    project.ok(&["image", "push", "app", &archive(project.path(), "page").display().to_string()]);
    write(&project, services);
    project.ok(&["apply", "--yes"]);
    let ingresses = || -> Vec<String> {
        let status = project.status().unwrap_or_default();
        status["public"]["nodes"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|node| Some(node["http"].as_str()?.to_owned()))
            .collect()
    };
    wait_until(SOON, "each node takes visitors", || ingresses().len() == 3, || project.tell());
    let ingresses = ingresses();
    (project, ingresses)
}

fn send(ingress: &str, service: &str, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(ingress).expect("the ingress listens");
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: {service}.test\r\nConnection: close\r\n\r\n");
    stream
        .set_read_timeout(Some(BOUND))
        .and_then(|()| stream.write_all(request.as_bytes()))
        .expect("it is connected");
    stream
}

#[track_caller]
fn page(mut stream: TcpStream) -> String {
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("the ingress answers");
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    answer.split_once("\r\n\r\n").expect("it has a head").1.to_owned()
}

fn until_in(project: &Project, state: &str, services: &[&str]) {
    let is_there =
        |service: &&str| matches!(&project.tasks(service)[..], [task] if task.state == state);
    wait_until(
        SOON,
        &format!("{services:?} are {state}"),
        || services.iter().all(is_there),
        || project.tell(),
    );
}

/// Where a node without a task of the service takes visitors.
fn other_ingress(project: &Project, service: &str) -> String {
    let status = project.status().expect("the cluster answers");
    let node = project.tasks(service).remove(0).node;
    let other = status["nodes"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|other| other["id"] != *node)
        .expect("there are three");
    let ingress = status["public"]["nodes"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|ingress| ingress["node"] == other["name"]);
    ingress.and_then(|ingress| ingress["http"].as_str()).expect("it takes visitors").to_owned()
}

fn signal(name: &str, pids: &[u32]) {
    assert!(
        Command::new("kill")
            .arg(name)
            .args(pids.iter().map(u32::to_string))
            .status()
            .is_ok_and(|status| status.success())
    );
}

#[test]
fn a_site_and_its_database_wake_once_for_many_visitors_and_need_no_leader() {
    let (project, ingresses) = cluster(PAIR);
    until_in(&project, "asleep", &["web", "db", "lone"]);
    let web = project.tasks("web").remove(0);
    let db = project.tasks("db").remove(0);
    assert_ne!(web.node, db.node);
    project.ok(&["apply", "--yes"]);
    assert_eq!(project.ok(&["status"]).matches("asleep").count(), 3);

    let visitors: Vec<TcpStream> =
        (0..100).map(|visitor| send(&ingresses[visitor % 3], "web", "/starts")).collect();
    assert_eq!(Vec::from_iter(visitors.into_iter().map(page)), ["web\nweb\n"; 100]);

    let folder = |volume| -> String {
        let volume: Value =
            serde_json::from_str(&project.ok(&["volume", "inspect", volume, "--json"]))
                .expect("the output is JSON");
        volume["path"].as_str().expect("a path").into()
    };
    let data = folder("data");
    let ends = folder("ends") + "/ends";

    // Only the node of `lone` keeps its daemon, so nobody leads.
    let host = project.tasks("lone").remove(0).address;
    let ingress = other_ingress(&project, "lone");
    let own = name(&project.instance_at(&host));
    let others: Vec<u32> = project
        .running()
        .into_iter()
        .filter(|(instance, _)| *instance != own)
        .map(|(_, pid)| pid)
        .collect();
    signal("-STOP", &others);
    for times in 1..=2 {
        wait_until(
            SOON,
            "lone falls asleep",
            || fs::read(&ends).is_ok_and(|ends| ends.len() == times),
            String::new,
        );
        assert_eq!(page(send(&ingress, "lone", "/")), "page");
    }
    signal("-CONT", &others);
    project.wait_for_managers(3, SOON);

    until_in(&project, "asleep", &["web", "db"]);
    let starts = fs::read_to_string(format!("{data}/starts")).expect("db has written it");
    project.ok(&["volume", "backup", "data"]);
    project.ok(&["volume", "restore", "data", "--as", "old"]);
    assert_eq!(fs::read_to_string(folder("old") + "/dump").ok(), Some(starts.clone() + "db\n"));

    // The leader starts the node again.
    until_in(&project, "asleep", &["web", "db"]);
    kill_together(&project.processes_of(&db.address));
    project.wait_for_managers(3, SOON);
    until_in(&project, "asleep", &["web", "db"]);
    assert_eq!(project.ok(&["exec", "web", "--", "/busybox", "cat", "/db"]), starts + "db\ndb\n");
    assert_eq!(
        [project.tasks("web").remove(0).id, project.tasks("db").remove(0).id],
        [web.id, db.id]
    );
}

#[test]
fn no_request_is_lost_while_a_program_wakes_answers_or_falls_asleep() {
    let (project, ingresses) = cluster(PROGRAMS);
    until_in(&project, "asleep", &["slow", "needed", "clock"]);
    let ingress = &other_ingress(&project, "slow");
    let allow = |file| fs::remove_file(project.path().join(file)).expect("this test made it");
    let times = |words| project.ok(&["logs", "slow"]).matches(words).count();
    // This takes longer than the other services stay awake, and than a node waits for a silent one.
    let let_time_pass = || {
        let stops = || project.ok(&["logs", "clock"]).matches("asked to stop").count();
        let before = stops();
        page(send(ingress, "clock", "/"));
        wait_until(SOON, "clock falls asleep", || stops() > before, || project.tell());
    };
    ["start", "answer", "end"].into_iter().for_each(|file| project.write(file, ""));
    assert_eq!(times("at answer"), 1, "the deploy sends one request");

    let first = send(ingress, "slow", "/");
    let_time_pass();
    allow("start");
    wait_until(SOON, "slow has the request", || times("at answer") > 1, || project.tell());
    let_time_pass();
    assert_eq!(
        (times("at answer"), times("at end"), &*project.tasks("needed")[0].state),
        (2, 1, "running")
    );
    allow("answer");
    assert!(page(first).starts_with("first from slow."));

    wait_until(SOON, "slow is being stopped", || times("at end") == 2, || project.tell());
    let late: Vec<TcpStream> = ingresses.iter().map(|ingress| send(ingress, "slow", "/")).collect();
    assert_eq!(times("at start"), 2);
    allow("end");
    assert!(late.into_iter().map(page).all(|page| page.starts_with("first")));
    assert_eq!(times("at start"), 3);

    until_in(&project, "asleep", &["slow"]);
    write(&project, &PROGRAMS.replace("first", "second"));
    for (command, greeting) in
        [(&["apply", "--yes"][..], "second"), (&["service", "rollback", "slow"], "first")]
    {
        let old = project.tasks("slow").remove(0).id;
        project.ok(command);
        wait_until(
            SOON,
            "the task is replaced",
            || project.tasks("slow").iter().all(|task| task.id != old),
            || project.tell(),
        );
        until_in(&project, "asleep", &["slow"]);
        assert!(page(send(ingress, "slow", "/")).starts_with(greeting));
    }

    write(&project, &PROGRAMS.replace("[80]", "[{ port: 80, public: 8080 }]"));
    let refused = text(&project.disco(&["plan"]).stderr);
    assert!(refused.contains("a public port cannot wake a service"), "{refused}");
}
