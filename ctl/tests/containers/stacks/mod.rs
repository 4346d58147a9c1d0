//! Runs the Compose files in this folder together on a cluster of three nodes, and checks the
//! acceptance criteria in the comment at the top of each file. The services of one Compose file are
//! called a stack.
//!
//! The nodes run containers, so the test needs root. `images.rs` explains the stand-ins that
//! replace the public images.

mod images;
mod names;
mod single;
mod stacked;

use std::{
    cell::RefCell,
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    os::unix::fs::chown,
    path::Path,
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};
use testkit::{
    project::{Project, kill_together, text},
    wait::wait_until,
};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stacks");
/// The name of a Compose file, and the function that checks its acceptance criteria.
type Stack = (&'static str, fn(&Stacks));
const STACKS: [Stack; 9] = [
    ("vault", single::vault_keeps_its_data),
    ("media", single::media_runs_as_its_user),
    ("names", names::names_are_answered),
    ("blog", stacked::blog_finds_its_database_again),
    ("code", stacked::code_logs_in_with_its_password),
    ("gateway", stacked::gateway_follows_its_routes),
    ("files", stacked::files_are_shared),
    ("watch", stacked::watch_asks_its_targets),
    ("flows", stacked::flows_share_the_work),
];
const SOON: Duration = Duration::from_secs(10);
/// The Unix user id that owns the folders of the stack `media`.
const PERSON: u32 = 1000;

/// The cluster on which the stacks run.
struct Stacks {
    project: Project,
    addresses: Vec<String>,
}

/// An answer of a web server.
struct Page {
    status: u16,
    head: String,
    body: String,
}

impl Stacks {
    fn start() -> Stacks {
        let project = Project::new();
        project.write("cluster.js", &script(&[]));
        project.ok(&["bootstrap", "--yes"]);
        images::push(&project);
        for (name, _) in STACKS {
            copy(&project, &format!("{name}.yaml"));
        }
        ["code", "gateway", "watch"].iter().for_each(|folder| copy(&project, folder));
        for folder in ["config", "cache", "library"] {
            let path = project.path().join("media").join(folder);
            fs::create_dir_all(&path)
                .and_then(|()| chown(&path, Some(PERSON), Some(PERSON)))
                .expect("this test runs as root");
        }
        project.write("media/library/film.mkv", "a film");
        project.write("cluster.js", &script(&STACKS));
        let addresses = project.addresses();
        Stacks { project, addresses }
    }

    /// Sends an HTTP request to a public port. Returns `None` if there is no answer.
    fn ask(&self, address: &str, port: u16, method: &str, path: &str, body: &str) -> Option<Page> {
        let mut stream = TcpStream::connect((address, port)).ok()?;
        stream.set_read_timeout(Some(SOON)).ok()?;
        let length = body.len();
        write!(
            stream,
            "{method} {path} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n{body}"
        )
        .ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some(Page { status, head: head.to_owned(), body: body.to_owned() })
    }

    /// Waits until every node answers at this public port with a page that `is_right` accepts.
    fn all_show(&self, port: u16, path: &str, what: &str, is_right: impl Fn(&Page) -> bool) {
        for address in &self.addresses {
            let last = RefCell::new(String::new());
            let is_shown = || {
                let page = self.ask(address, port, "GET", path, "");
                *last.borrow_mut() = page
                    .as_ref()
                    .map_or("no answer".into(), |page| format!("{}\n{}", page.head, page.body));
                page.is_some_and(|page| is_right(&page))
            };
            let explain = || format!("last answer: {}\n{}", last.borrow(), self.project.tell());
            wait_until(SOON, &format!("{address}:{port}{path} to show {what}"), is_shown, explain);
        }
    }

    fn all_contain(&self, port: u16, path: &str, words: &str) {
        self.all_show(port, path, words, |page| page.status == 200 && page.body.contains(words));
    }

    /// Sends data to the first node, which must accept it.
    fn post(&self, port: u16, path: &str, body: &str) {
        let page = self.ask(&self.addresses[0], port, "POST", path, body);
        assert!(
            page.as_ref().is_some_and(|page| page.status < 300),
            "POST {path}: {:?}",
            page.map(|page| page.head)
        );
    }

    /// Runs a shell command in a task of the service.
    fn run(&self, service: &str, script: &str) -> Output {
        let mut command = Command::new(testkit::programs::disco());
        command
            .arg("--dir")
            .arg(self.project.path())
            .args(["exec", service, "--", "sh", "-c", script])
            .stdin(Stdio::null());
        command.output().expect("disco starts")
    }

    /// The output of a command that must succeed.
    fn output(&self, service: &str, script: &str) -> String {
        let output = self.run(service, script);
        assert!(
            output.status.success(),
            "{service}: {script}: {}{}",
            text(&output.stdout),
            text(&output.stderr)
        );
        text(&output.stdout).trim_end().to_owned()
    }

    fn fails(&self, service: &str, script: &str) -> String {
        let output = self.run(service, script);
        assert!(
            !output.status.success(),
            "{service}: {script} must fail: {}",
            text(&output.stdout)
        );
        text(&output.stderr)
    }

    /// The process ids of the service's tasks.
    fn pids(&self, service: &str) -> Vec<u32> {
        self.project.task_pids(service).into_values().collect()
    }

    /// Checks that no task of these services had to start twice. Each of these tasks exits if its
    /// first call to a service that it depends on gets no answer. So a restart would mean that the
    /// task was started too early.
    fn started_once(&self, services: &[&str]) {
        let status = self.project.status().expect("the cluster answers");
        let events = status["events"].as_array().expect("a list");
        let of = |event: &serde_json::Value, service: &str| {
            event["subject"].as_str().is_some_and(|task| task.starts_with(&format!("{service}.")))
        };
        for service in services {
            let ended: Vec<_> = events
                .iter()
                .filter(|event| event["name"] == "task.exited" && of(event, service))
                .collect();
            let log = || text(&self.project.disco(&["logs", service, "--times"]).stdout);
            assert!(ended.is_empty(), "{service} started too early: {ended:?}\n{}", log());
        }
    }
}

fn script(stacks: &[Stack]) -> String {
    let imports: String =
        stacks.iter().map(|(name, _)| format!("import {name} from \"./{name}.yaml\";\n")).collect();
    let calls: String =
        stacks.iter().map(|(name, _)| format!("  cluster.stack({name});\n")).collect();
    format!("{imports}export async function init() {{
  return new Cluster({{ name: \"example\", provider: await LocalProvider.init({{ name: \"local\" }}) }});
}}
export function configure(cluster) {{
{calls}}}
")
}

fn copy(project: &Project, name: &str) {
    let copied =
        Command::new("cp").arg("-r").arg(Path::new(FOLDER).join(name)).arg(project.path()).status();
    assert!(copied.is_ok_and(|status| status.success()), "cp failed to copy {name}");
}

#[test]
fn nine_stacks_run_together_as_their_files_promise() {
    let began = Instant::now();
    let note = |what: &str| println!("stacks: {what} after {:.0} s", began.elapsed().as_secs_f64());
    let stacks = Stacks::start();
    note("images are in the cluster");
    let refused = text(&stacks.project.disco(&["apply", "--yes"]).stderr);
    assert!(
        refused.contains("the variable FLOWS_KEY is required: set FLOWS_KEY to a long random text"),
        "{refused}"
    );
    assert!(
        stacks.project.status().is_some_and(|status| status["services"] == serde_json::json!([])),
        "services must not start"
    );
    stacks.project.write(".env", "FLOWS_KEY=a-long-random-text\n");
    let warnings = text(&stacks.project.disco(&["plan"]).stderr);
    assert!(
        warnings
            .lines()
            .any(|line| line.starts_with("warning: media.yaml") && line.contains("MEDIA_URL")),
        "{warnings}"
    );
    stacks.project.ok(&["apply", "--yes"]);
    note("all services run");
    stacks.started_once(&[
        "blog-site",
        "files-cloud",
        "watch-metrics",
        "flows-page",
        "flows-worker",
    ]);
    for (name, check) in STACKS {
        check(&stacks);
        note(name);
    }
    a_killed_node_loses_nothing(&stacks);
    note("a killed node is back");
    workers_of_a_lost_node_start_elsewhere(&stacks);
    stacks.project.ok(&["destroy", "--yes"]);
    note("the cluster is gone");
}

/// Kills all processes on a node that has a volume. The node must come back with its data.
fn a_killed_node_loses_nothing(stacks: &Stacks) {
    let task = stacks.project.tasks("vault-vault").pop().expect("it runs");
    kill_together(&stacks.project.processes_of(&task.address));
    stacks.all_contain(8081, "/items", "first\nsecond");
    stacks.all_contain(8082, "/", "My site");
    stacks.all_contain(8083, "/status.php", "\"installed\":true");
    stacks.all_contain(5678, "/healthz", "ok");
    let workers = || {
        stacks.project.tasks("flows-worker").iter().filter(|task| task.state == "running").count()
    };
    wait_until(SOON, "both workers to run again", || workers() == 2, || stacks.project.tell());
}

/// Permanently kills a node that runs a `flows-worker` task. A new task must start on another node,
/// even if the stack's database was on the killed node.
fn workers_of_a_lost_node_start_elsewhere(stacks: &Stacks) {
    let project = &stacks.project;
    project.wait_for_managers(3, SOON);
    let workers = project.tasks("flows-worker");
    let has_database = |task: &&testkit::tasks::Task| {
        project.tasks("flows-database").iter().any(|db| db.node == task.node)
    };
    let lost = &workers.iter().min_by_key(has_database).expect("workers run").address;
    // Rename the node's `discod` executable, so that the cluster cannot restart the node after the
    // kill.
    let program = project.instance_at(lost).join("discod");
    fs::rename(&program, program.with_extension("away")).expect("the instance has its own program");
    kill_together(&project.processes_of(lost));
    let began = Instant::now();
    // Without its queue or database, a worker ends at once. So a task that has ended counts too.
    let is_new = |task: &serde_json::Value| {
        let has_started = !task["pid"].is_null() || !task["exit"].is_null();
        task["service"] == "flows-worker"
            && task["address"] != **lost
            && has_started
            && workers.iter().all(|old| task["id"] != old.id)
    };
    let has_new = |service: &serde_json::Value| {
        service["tasks"].as_array().is_some_and(|tasks| tasks.iter().any(is_new))
    };
    let started = || {
        project.status().is_some_and(|status| {
            status["services"].as_array().is_some_and(|all| all.iter().any(has_new))
        })
    };
    wait_until(SOON, "a new worker on another node", started, || project.tell());
    println!("stacks: a lost node's worker started elsewhere after {:.1?}", began.elapsed());
}
