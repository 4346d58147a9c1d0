//! Tests correct cluster.js scripts on real nodes: declared services run, registered functions are
//! called, and a new leader takes over.

use crate::cluster_script::rig::{
    eval, executors, leader, load, plan, script, until_key, until_runs,
};
use disco_os::{
    syscall,
    syscall::{ProcessHandle, SIGHUP, SIGKILL},
};
use testkit::{
    daemon::Daemon,
    wait::{BOUND, until},
};

#[test]
fn declared_services_run_and_registered_functions_are_called() {
    let node = leader();
    let source = script(
        r#"
        export function configure(cluster) {
          cluster.service("sleeper", { command: ["sleep", "1000"], replicas: 2 });
          cluster.key("greeting").set("hello");
          cluster.key("ask").on("change", async (value) => { await cluster.key("answer").set(`${value}!`); });
          let ticks = 0;
          const timer = every("200ms", async () => {
            await cluster.key("ticks").set(`${++ticks}`);
            if (ticks === 3) timer.stop();
          });
        }
        export async function leader(cluster, node) { await cluster.key("leader").set(`${node}`); }
        export const twice = (n) => 2 * n;
        "#,
    );
    let changes: Vec<_> = plan(&node, &source)
        .changes
        .into_iter()
        .map(|c| format!("{} {}: {}", c.sign, c.subject, c.detail))
        .collect();
    assert_eq!(
        changes,
        [
            "+ service sleeper: 2 replicas of `sleep 1000`; it runs outside a container",
            "+ key greeting: hello"
        ]
    );
    load(&node, &source);
    until_runs(&node, "sleeper", 2);
    until_key(&node, "greeting", "hello");
    until_key(&node, "leader", "n1");
    node.set("ask", "who").expect("the leader answers");
    until_key(&node, "answer", "who!");
    until_key(&node, "ticks", "3");
    assert_eq!(
        plan(&node, &source).changes.len(),
        0,
        "everything is as declared, so the plan must be empty"
    );

    assert_eq!(eval(&node, "1 + 1").value, "2");
    assert_eq!(
        eval(&node, "(await cluster.services()).map((s) => `${s.name} ${s.running}/${s.desired}`)")
            .value,
        "[\n  \"sleeper 2/2\"\n]"
    );
    assert_eq!(eval(&node, "const x = twice(4); return `${x}`").value, "\"8\"");
    let refused = eval(&node, "await cluster.scale(3)").error;
    assert!(refused.contains("its nodes cannot create machines"), "{refused}");
    assert_eq!(node.status().expect("the leader answers").desired_nodes, 1);
    eval(&node, "cluster.service('sleeper').scale(1)");
    until_runs(&node, "sleeper", 1);
}

/// Signal numbers, the same on x86-64 and arm64 (signal(7)).
const SIGSTOP: i32 = 19;
const SIGCONT: i32 = 18;

fn signal(pid: u32, signal: i32) {
    let handle = ProcessHandle::open(pid, syscall::process_started(pid).expect("the process runs"))
        .expect("this test started the process")
        .expect("the process runs");
    handle.signal(signal).expect("this test started the process");
}

#[test]
fn an_idle_executor_ends_and_its_registered_functions_are_still_called() {
    let node = leader();
    let source = script(
        r#"export function configure(cluster) {
          cluster.key("ask").on("change", async (value) => { await cluster.key("answer").set(`${value}!`); });
        }"#,
    );
    load(&node, &source);
    until("the idle executor has ended", BOUND, || executors(&node).is_empty().then_some(()));
    node.set("ask", "who").expect("the leader answers");
    until_key(&node, "answer", "who!");
    assert_eq!(executors(&node).len(), 1);
    until("the idle executor has ended again", BOUND, || executors(&node).is_empty().then_some(()));
}

#[test]
fn sighup_runs_configure_again() {
    let node = leader();
    let source = script(
        r#"
        export async function configure(cluster) { await cluster.key("copy").set((await cluster.key("original").get()) ?? "nothing"); }
        "#,
    );
    load(&node, &source);
    until_key(&node, "copy", "nothing");
    node.set("original", "something").expect("the leader answers");
    signal(node.pid(), SIGHUP);
    until_key(&node, "copy", "something");
}

#[test]
fn an_executor_that_is_killed_in_the_middle_of_a_hook_is_started_again() {
    let node = leader();
    let source = script(
        r#"
        export async function leader(cluster) {
          const began = Number((await cluster.key("began").get()) ?? 0) + 1;
          await cluster.key("began").set(`${began}`);
          if (began === 1) await delay(60000);
          await cluster.key("done").set("yes");
        }
        "#,
    );
    load(&node, &source);
    until_key(&node, "began", "1");
    signal(executors(&node)[0], SIGKILL);
    until_key(&node, "done", "yes");
    assert_eq!(node.value("began").expect("the leader answers").as_deref(), Some("2"));
    assert_eq!(node.status().expect("the leader answers").script_error, "");
}

#[test]
fn requests_are_answered_while_a_hook_waits() {
    let node = leader();
    let source = script(
        "export async function leader(cluster) { await cluster.key('began').set('yes'); await \
         delay(60000); }",
    );
    load(&node, &source);
    until_key(&node, "began", "yes");
    assert_eq!(eval(&node, "await cluster.key('began').get()").value, "\"yes\"");
    let declares = script("export function configure(cluster) { cluster.key('new').set('yes'); }");
    assert_eq!(plan(&node, &declares).changes.len(), 1);
    load(&node, &declares);
    until_key(&node, "new", "yes");
    until("all executors have ended", BOUND, || executors(&node).is_empty().then_some(()));
}

#[test]
fn tasks_continue_when_the_executor_or_the_daemon_ends() {
    let mut node = leader();
    let source = script(
        "export function configure(cluster) { cluster.service('sleeper', { command: ['sleep', \
         '1000'], replicas: 2 }); }",
    );
    load(&node, &source);
    let pids = |node: &Daemon| {
        until_runs(node, "sleeper", 2).tasks.iter().map(|task| task.pid).collect::<Vec<_>>()
    };
    let before = pids(&node);
    eval(&node, "1");
    let executors = executors(&node);
    assert!(!executors.is_empty());
    node.kill();
    until("no executor outlives its daemon", BOUND, || {
        executors.iter().all(|pid| syscall::process_started(*pid).is_none()).then_some(())
    });
    node.start();
    node.until("the node leads again", |status| {
        status.leader.is_some() && status.script_applied > 0
    });
    assert_eq!(pids(&node), before);
    node.write(proto::v1::write_request::Op::ServiceRemove(proto::v1::ServiceName {
        name: "sleeper".into(),
    }))
    .expect("the leader answers");
    until("both tasks have ended", BOUND, || {
        before.iter().all(|pid| syscall::process_started(*pid).is_none()).then_some(())
    });
}

#[test]
fn each_new_leader_starts_the_script_and_the_old_leader_stops_it() {
    let first = leader();
    let others: Vec<Daemon> = ["n2", "n3"]
        .iter()
        .map(|name| Daemon::join(name, &first.token("manager"), &[&first.address]))
        .collect();
    first.until("three managers", |status| status.voters.len() == 3);
    let source = script(
        r#"
        export function configure(cluster) {
          cluster.service("everywhere", { command: ["sleep", "1000"], replicas: "every-node" });
          cluster.on("leader", (event) => console.log("event", event.name, event.subject));
          cluster.on("follower", (event) => console.log("event", event.name, event.subject));
        }
        export async function leader(cluster, node) {
          console.log(`leader ${node}`);
          await cluster.key("leader").set(`${node}`);
        }
        export async function follower(cluster, node) {
          console.log(`follower ${node}`);
          try { await cluster.key("leader").set("the past"); } catch (e) { console.log(e.message); }
        }
        "#,
    );
    load(&first, &source);
    until_runs(&first, "everywhere", 3);
    until_key(&first, "leader", "n1");
    assert_eq!(
        eval(&others[0], "`${await cluster.leader()}`").value,
        "\"n1\"",
        "a follower must forward the request"
    );
    assert_eq!(plan(&others[1], &source).error, "");
    // Suspend the leader, so that the others elect a new one. When the suspended node resumes, it
    // learns of the new leader and becomes a follower.
    signal(first.pid(), SIGSTOP);
    let name = until("another node leads", BOUND, || {
        let status = others[0].status().ok()?;
        let leader =
            status.nodes.iter().find(|node| Some(&node.id) == status.leader.as_ref())?.name.clone();
        (leader != "n1" && others[0].value("leader").ok()?.as_deref() == Some(&leader))
            .then_some(leader)
    });
    signal(first.pid(), SIGCONT);
    first.until_it_says("script: follower n1");
    first.until_it_says("script: the script ran while this node was the leader in term");
    first.until_it_says("script: event follower n1");
    assert_eq!(
        others[0].value("leader").expect("the node forwards the request").as_deref(),
        Some(&*name)
    );
    let new = others
        .iter()
        .find(|node| node.log().contains(&format!("script: leader {name}")))
        .expect("the new leader was reported");
    new.until_it_says(&format!("script: event leader {name}"));
}
