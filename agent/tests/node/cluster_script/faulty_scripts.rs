//! Tests faulty and harmful cluster.js scripts: the user sees the error, the cluster does not
//! change, and the node keeps answering.

use crate::cluster_script::rig::{
    eval, executors, leader, load, plan, push, script, status_kb, until_key, until_runs,
};
use proto::v1;
use std::time::{Duration, Instant};
use testkit::{
    daemon::Daemon,
    wait::{BOUND, until},
};

/// The node stops a script that uses 10 s of CPU time without pausing. This timeout is long enough
/// for that to happen even on a slow machine.
const PATIENCE: Duration = Duration::from_secs(300);

fn until_error(node: &Daemon, words: &str) -> v1::Status {
    until(&format!("an error with `{words}`; the log: {}", node.log()), PATIENCE, || {
        node.status().ok().filter(|status| status.script_error.contains(words))
    })
}

#[test]
fn the_error_of_a_script_names_its_line_and_the_cluster_does_not_change() {
    let node = leader();
    load(
        &node,
        &script(
            "export function configure(cluster) { cluster.service('web', { command: ['sleep', \
             '1000'] }); }",
        ),
    );
    let before = until_runs(&node, "web", 1);
    let table = [
        (
            "export function configure(cluster) {\n  cluster.key('new').set('x');\n  \
             nonsense();\n}",
            "cluster.js:4:3: in configure(): ReferenceError: nonsense is not defined",
        ),
        (
            "export function configure(cluster) { cluster.service('web', { comand: ['x'] }); }",
            "in configure(): TypeError: service `web`: the spec has no field `comand`",
        ),
        ("const x = = 1;", "SyntaxError: cluster.js:2:11: unexpected token '='"),
        ("import './lib.js';", "there is no module lib.js"),
        (
            "export function configure(cluster) { cluster.service('w b', { command: ['x'] }); }",
            "a service's name must have 1 to 64 letters",
        ),
    ];
    for (rest, words) in table {
        let source = script(rest);
        let planned = plan(&node, &source);
        push(&node, &source);
        let status = until_error(&node, words);
        assert!(planned.error.contains(words), "{}", planned.error);
        let event = status
            .events
            .iter()
            .rev()
            .find(|event| event.name == "script.failed")
            .expect("the log names the error");
        assert!(words.starts_with(&event.text) || event.text.contains(words), "{}", event.text);
        assert_eq!(node.value("new").expect("the leader answers"), None);
        assert_eq!(until_runs(&node, "web", 1).tasks[0].pid, before.tasks[0].pid);
        assert!(status.script_applied < status.script_version);
    }
    node.write(v1::write_request::Op::ModulesPut(v1::ModulesPut {
        files: [("cluster.js".to_owned(), script("").replace("\"test\"", "\"other\""))].into(),
    }))
    .expect("the leader answers");
    until_error(&node, "cluster.js: init() returned the cluster `other`, but this one is `test`");
}

#[test]
fn a_script_over_its_limits_is_stopped_and_reported_while_the_node_answers() {
    let node = leader();
    load(&node, &script(""));
    // Not VmRSS: how much of the program's code is mapped depends on the page cache, and on when
    // the node last gave pages back.
    let before = status_kb(node.pid(), "RssAnon");
    let table = [
        (
            "every('100ms', () => { for (;;); });",
            "cluster.js: every(100 ms) ran for 10 s without a pause and was stopped (is there an \
             endless loop?)",
        ),
        (
            "every('100ms', () => { const a = []; for (;;) a.push('x'.repeat(1e6)); });",
            "cluster.js: every(100 ms) used more than 64 MiB of memory and was stopped",
        ),
        (
            "every('100ms', async () => { await fetch('http://127.0.0.1:1/'); });",
            "in every(100 ms): TypeError: cannot fetch",
        ),
        ("const f = () => f() + f(); every('100ms', f);", "maximum number of recursive calls"),
    ];
    for (rest, words) in table {
        push(&node, &script(rest));
        let deadline = Instant::now() + PATIENCE;
        let mut slowest = Duration::ZERO;
        loop {
            let asked = Instant::now();
            let status = node.status().expect("the node answers all the time");
            slowest = slowest.max(asked.elapsed());
            if status.script_error.contains(words) {
                break;
            }
            assert!(
                Instant::now() < deadline,
                "timed out waiting for: {words}; last error: {}",
                status.script_error
            );
            std::thread::park_timeout(Duration::from_millis(50));
        }
        println!("the slowest answer took {slowest:?}: {rest}");
    }
    load(&node, &script(""));
    let after = status_kb(node.pid(), "RssAnon");
    assert!(after < before + 2 * 1024, "anonymous memory went from {before} to {after} KiB");
}

#[test]
fn too_much_output_and_too_many_writes_are_limited() {
    let node = leader();
    let source = script(
        r#"
        export async function leader(cluster) {
          try { for (let i = 0; i < 10000; i++) cluster.key(`k${i}`).set("x"); } catch (e) { await cluster.key("said").set(e.message).catch((e) => console.log(e.message)); }
        }
        every("100ms", () => { for (let i = 0; i < 10000; i++) console.log("spam", i); });
        "#,
    );
    load(&node, &source);
    node.until_it_says("256 others still wait for their result");
    node.until_it_says("log lines were dropped: too many at once");
    // The executor (the process that runs the script) forwards at most 200 lines a second. The node
    // logs 20 of these lines a second, although it allows a larger burst after a quiet period.
    let shown = || node.log().matches("spam").count();
    let began = Instant::now();
    let lines = shown();
    until("the script still runs", PATIENCE, || (shown() >= lines + 80).then_some(()));
    assert!(
        began.elapsed() > Duration::from_secs(2),
        "80 lines were logged in only {:?}",
        began.elapsed()
    );
    assert!(node.set("k", "v").is_ok(), "the node must still accept writes");
}

#[test]
fn a_crashing_timer_pauses_and_expressions_are_evaluated_meanwhile() {
    let node = leader();
    // The script has no function to kill its own process. Instead, it starts a shell, and the shell
    // kills its parent: the executor that runs the script.
    let source = script(
        "every('100ms', async () => { await run('sh', ['-c', 'kill -ABRT $PPID']); await \
         delay(10000); });",
    );
    load(&node, &source);
    until_error(&node, "the script executor exited unexpectedly");
    let crashes = || node.log().matches("exited unexpectedly").count();
    let began = Instant::now();
    let before = crashes().max(1);
    until("the executor has crashed three more times", PATIENCE, || {
        (crashes() >= before + 3).then_some(())
    });
    assert!(
        began.elapsed() > Duration::from_millis(1_000),
        "the executor crashed three times in only {:?}",
        began.elapsed()
    );
    let reply = eval(&node, "6 * 7");
    assert_eq!((reply.value.as_str(), reply.error.as_str()), ("42", ""));
    load(&node, &script("export function configure(cluster) { cluster.key('well').set('yes'); }"));
    until_key(&node, "well", "yes");
    until("all executors have ended", BOUND, || executors(&node).is_empty().then_some(()));
}
