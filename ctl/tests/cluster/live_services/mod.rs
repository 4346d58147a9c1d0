//! Tests the example's service on real nodes: its tasks answer over HTTP, restart, move to other
//! nodes, and are updated.

mod browser;
mod exec;
mod health;
mod jobs;
mod notices;
mod output;

use memprof::tasks_of;
use std::{
    collections::BTreeSet,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};
use testkit::{
    chance::rounds,
    project::{Project, is_running, kill, kill_together, text},
    tasks::{Task, nodes_of},
    wait::wait_until,
};

/// Time limit for one step on an idle machine.
const SOON: Duration = Duration::from_secs(15);

fn up() -> Project {
    let project = Project::new();
    project.ok(&["bootstrap", "--yes"]);
    let tasks = project.tasks("hello");
    assert_eq!(
        (tasks.len(), nodes_of(&tasks).len()),
        (3, 3),
        "after the bootstrap, three tasks must run on three nodes: {tasks:?}"
    );
    // The service has no health check, so a task may count as running before it listens.
    project.wait_for_tasks("hello", 3, SOON);
    project
}

/// Destroys the cluster and checks that nothing of it remains.
fn down(project: &Project) {
    let addresses = project.addresses();
    project.ok(&["destroy", "--yes"]);
    assert!(
        project.running().is_empty() && !project.path().join(".disco").exists(),
        "`disco destroy` must leave nothing"
    );
    wait_until(
        SOON,
        "no task is left",
        || tasks_of(&addresses).is_empty(),
        || format!("{:?}", tasks_of(&addresses)),
    );
}

fn signal(pid: u32, name: &str) {
    assert!(
        Command::new("kill").args([name, &pid.to_string()]).status().is_ok_and(|s| s.success()),
        "kill {name} {pid}"
    );
}

fn follower(project: &Project) -> String {
    let leader = project.leader_instance();
    project
        .running()
        .into_iter()
        .map(|(instance, _)| instance)
        .find(|instance| Some(instance) != leader.as_ref())
        .expect("the cluster has a follower")
}

/// Id of the node that runs on this instance.
fn node_of(project: &Project, instance: &str) -> String {
    let status = project.status().expect("the cluster answers");
    let nodes = status["nodes"].as_array().expect("a list");
    let node = nodes.iter().find(|n| n["instance"] == instance).expect("the instance has a node");
    node["id"].as_str().expect("the value is an id").to_owned()
}

#[test]
fn three_copies_answer_and_killed_copies_are_replaced() {
    let project = up();

    for round in 0..rounds(1) {
        let victim = project.tasks("hello").remove(round % 3);
        kill(victim.pid);
        wait_until(SOON, "the process to be gone", || !is_running(victim.pid), String::new);
        let took = project.wait_for_tasks("hello", 3, Duration::from_secs(2));
        println!("a task was killed: three answer again after {took:.2?}");
    }

    for name in ["-KILL", "-TERM"] {
        for leads in [false, true] {
            let before = project.task_pids("hello");
            let instance = if leads {
                project.leader_instance().expect("the cluster has a leader")
            } else {
                follower(&project)
            };
            let pid = project.pid(&instance).expect("the process runs");
            signal(pid, name);
            wait_until(SOON, "the daemon to be gone", || !is_running(pid), String::new);
            project.wait_for_managers(3, SOON);
            let took = project.wait_for_tasks("hello", 3, SOON);
            assert_eq!(
                project.task_pids("hello"),
                before,
                "tasks must continue while their daemon is down"
            );
            println!(
                "kill {name} of {} daemon: the same three tasks answer {took:.2?} after the \
                 daemon is ready again",
                if leads { "the leader's" } else { "another node's" }
            );
        }
    }

    let instance = follower(&project);
    let node = node_of(&project, &instance);
    let there = project
        .tasks("hello")
        .into_iter()
        .find(|t| t.node == node)
        .expect("each node has one task");
    let began = Instant::now();
    project.ok(&["instance", "terminate", &instance, "--yes"]);
    wait_until(
        SOON,
        "the task to end with its machine",
        || !is_running(there.pid),
        || project.tell(),
    );
    project.wait_for_tasks("hello", 3, Duration::from_secs(12));
    println!(
        "an instance was terminated: three answer again {:.2?} after the command began",
        began.elapsed()
    );
    project.wait_for_managers(3, SOON);

    kill_together(&project.running().into_iter().map(|(_, pid)| pid).collect::<Vec<_>>());
    kill_together(&tasks_of(&project.addresses()));
    wait_until(SOON, "all to be gone", || project.running().is_empty(), String::new);
    project.ok(&["bootstrap", "--yes"]);
    let took = project.wait_for_tasks("hello", 3, SOON);
    println!("everything was killed: three answer {took:.2?} after the end of `disco bootstrap`");
    down(&project);
}

/// The cluster marks an unresponsive node as lost after 5 s. After another 5 s, other nodes start
/// replacements for that node's tasks. When the lost node comes back, it stops its old tasks.
#[test]
fn tasks_of_a_silent_node_move_and_the_node_stops_them_when_it_returns() {
    let project = up();
    let instance = follower(&project);
    let node = node_of(&project, &instance);
    let agent = project.pid(&instance).expect("the process runs");
    let moved = project
        .tasks("hello")
        .into_iter()
        .find(|t| t.node == node)
        .expect("each node has one task");
    signal(agent, "-STOP");
    let began = Instant::now();
    let elsewhere = || {
        let tasks = project.answering_tasks("hello");
        tasks.iter().filter(|t| t.node != node).count() == 3
    };
    wait_until(
        Duration::from_secs(12),
        "three tasks that answer on the other two nodes",
        elsewhere,
        || project.tell(),
    );
    println!("a node fell silent: three answer on the other two after {:.2?}", began.elapsed());
    assert!(
        is_running(moved.pid),
        "the task must still run, because the cluster cannot reach its node"
    );
    signal(agent, "-CONT");
    wait_until(
        SOON,
        "the returned node to stop the task that was moved",
        || !is_running(moved.pid),
        || project.tell(),
    );
    project.wait_for_tasks("hello", 3, SOON);
    down(&project);
}

/// Repeatedly counts how many copies answer, and records the lowest count.
struct Monitor {
    stop: Arc<AtomicBool>,
    fewest: Arc<AtomicUsize>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Monitor {
    fn on(project: &Arc<Project>) -> Monitor {
        let stop = Arc::new(AtomicBool::new(false));
        let fewest = Arc::new(AtomicUsize::new(usize::MAX));
        let project = project.clone();
        let stopped = stop.clone();
        let count = fewest.clone();
        let thread = thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                count.fetch_min(answering_now(&project), Ordering::Relaxed);
            }
        });
        Monitor { stop, fewest, thread: Some(thread) }
    }

    fn fewest(&mut self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the monitor does not panic");
        }
        self.fewest.load(Ordering::Relaxed)
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Counts the copies that answer now. A copy may be replaced after it is listed here but before it
/// gets the request. So if too few copies answer, the function counts again until the list of
/// copies stops changing.
fn answering_now(project: &Project) -> usize {
    let mut best = 0;
    let mut before = Vec::new();
    loop {
        let tasks: Vec<Task> = project.tasks("hello");
        best = best.max(tasks.iter().filter(|t| t.answers()).count());
        let ids: Vec<String> = tasks.into_iter().map(|t| t.id).collect();
        if ids == before || best >= 3 {
            return best;
        }
        before = ids;
    }
}

fn with_greeting(word: &str) -> String {
    let script = include_str!("../../../../scripts/examples/local/cluster.js");
    let changed = script.replace("GREETING: \"hello\"", &format!("GREETING: \"{word}\""));
    assert_ne!(script, changed, "the example must set GREETING");
    changed
}

#[test]
fn an_update_replaces_copies_without_downtime_and_can_be_rolled_back() {
    let project = Arc::new(up());

    project.ok(&["service", "scale", "hello", "5"]);
    project.wait_for_tasks("hello", 5, SOON);
    assert_eq!(
        nodes_of(&project.tasks("hello")).len(),
        3,
        "five tasks must be spread over three nodes"
    );
    let planned = project.disco(&["plan"]);
    assert_eq!(
        planned.status.code(),
        Some(2),
        "`disco plan` must show that the service was scaled by hand"
    );
    assert!(text(&planned.stdout).contains("5 (by hand) -> 3"), "{}", text(&planned.stdout));
    project.ok(&["apply", "--yes"]);
    project.wait_for_tasks("hello", 3, SOON);
    assert_eq!(
        project.disco(&["plan"]).status.code(),
        Some(0),
        "after `disco apply` the plan must be empty"
    );

    project.write("cluster.js", &with_greeting("welcome"));
    let old: BTreeSet<String> = project.task_pids("hello").into_keys().collect();
    let mut monitor = Monitor::on(&project);
    let applied = project.disco(&["apply", "--yes"]);
    let said = text(&applied.stderr);
    assert!(
        applied.status.success() && said.contains("env.GREETING hello -> welcome"),
        "the plan must name the change: {said}"
    );
    project.wait_for_tasks("hello", 3, SOON);
    let fewest = monitor.fewest();
    assert!(
        fewest >= 3,
        "three copies must answer during the whole update, but at one time only {fewest} did"
    );
    let new = project.tasks("hello");
    assert!(
        new.iter().all(|t| !old.contains(&t.id)
            && t.says().is_some_and(|words| words.starts_with("welcome from"))),
        "{new:?}"
    );
    assert_eq!(nodes_of(&new).len(), 3, "the tasks must still be on different nodes");

    project.ok(&["service", "rollback", "hello"]);
    let back = || {
        project
            .tasks("hello")
            .iter()
            .all(|t| t.says().is_some_and(|words| words.starts_with("hello from")))
    };
    wait_until(SOON, "the previous version", back, || project.tell());
    project.wait_for_tasks("hello", 3, SOON);

    let logs = project.ok(&["logs", "hello"]);
    for task in project.tasks("hello") {
        let listens = format!("{} listens on", task.id);
        assert!(logs.contains(&listens), "`{listens}` is not in:\n{logs}");
    }
    // The cluster forgets finished tasks, so it cannot know whether task 999 ever existed. The
    // error only says that there is no log for that task.
    for how in
        [vec!["logs", "hello", "--task", "999"], vec!["logs", "hello", "--task", "hello.999", "-f"]]
    {
        let refused = project.disco(&how);
        let said = text(&refused.stderr);
        assert!(
            refused.status.code() == Some(1)
                && said.contains("no log of task")
                && said.contains("999"),
            "{how:?}: {said}"
        );
    }

    let drained = project.tasks("hello").remove(0).node;
    project.ok(&["node", "drain", &drained]);
    let left = || {
        project.tasks("hello").iter().all(|t| t.node != drained)
            && project.answering_tasks("hello").len() == 3
    };
    wait_until(SOON, "the drained node to be empty", left, || project.tell());

    project.ok(&["service", "rm", "hello", "--yes"]);
    wait_until(SOON, "no task", || tasks_of(&project.addresses()).is_empty(), || project.tell());
    down(&project);
}

#[test]
fn a_failing_update_stops_with_the_reason_and_keeps_the_old_copies() {
    let project = up();
    let before = project.task_pids("hello");
    project.write(
        "cluster.js",
        &with_greeting("x\", FAIL: \"yes").replace(
            "import { server } from \"./server.js\";",
            "const server = \"print qq(no way\\\\n); exit 3\";",
        ),
    );
    let applied = project.disco(&["apply", "--yes"]);
    assert_eq!(
        applied.status.code(),
        Some(1),
        "{}{}",
        text(&applied.stdout),
        text(&applied.stderr)
    );
    let said = text(&applied.stderr);
    assert!(
        said.contains("exit code 3") && said.contains("hello."),
        "the message must name the task and the reason: {said}"
    );
    let now = project.answering_tasks("hello");
    assert_eq!(
        now.iter().map(|t| (t.id.clone(), t.pid)).collect::<Vec<_>>(),
        before.into_iter().collect::<Vec<_>>(),
        "the old tasks must still run"
    );
    let status = project.disco(&["status"]);
    assert!(
        text(&status.stdout).contains("version 2 failed, so the cluster rolled back to version 1"),
        "{}",
        text(&status.stdout)
    );
    assert_eq!(status.status.code(), Some(1), "`disco status` must fail while there is a problem");
    project.ok(&["apply", "--rollback", "--yes"]);
    project.wait_for_tasks("hello", 3, SOON);
    let status = project.ok(&["status"]);
    assert!(!status.contains("problems"), "{status}");
    down(&project);
}
