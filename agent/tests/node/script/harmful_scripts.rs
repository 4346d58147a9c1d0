//! Tests harmful scripts. Each must be stopped with a clear message, and the next script must still
//! work.

use std::time::{Duration, Instant};

use disco_script::{Arg, Limits, ScriptHost, ScriptOptions};
use serde_json::json;

use crate::script::session::{
    Session, body, bootstrap, children, is_dead, memory, options, returns, seen, wait_until,
};

/// Limits that stop an endless loop after 0.7 s instead of 10 s, so that the tests do not take
/// long.
fn impatient() -> Limits {
    Limits { busy: Duration::from_millis(700), ..Limits::default() }
}

/// Limits that allow a lot of CPU time, so that a script reaches the memory limit first, even on a
/// slow machine.
fn patient() -> Limits {
    Limits { busy: Duration::from_secs(600), total: Duration::from_secs(600), ..Limits::default() }
}

/// Runs a client.js with these limits and returns its error. Checks that a new script still works
/// afterwards.
#[track_caller]
fn seen_within(limits: Limits, source: &str) -> String {
    let options = ScriptOptions { limits, ..options(memory(&[("client.js", source)])) };
    let error =
        smol::block_on(bootstrap(options, &Session::default())).expect_err(source).to_string();
    assert_eq!(returns("return 6 * 7"), json!(42), "the next script must succeed");
    error
}

#[test]
fn endless_loops_of_every_kind_are_stopped() {
    let table = [
        "for (;;) {}",
        "function g() { for (let i = 0; i < 1000; i++); } for (;;) g();",
        "try { for (;;) {} } catch {} finally { for (;;) {} }",
        "return /(a+)+$/.test('a'.repeat(40) + 'b');",
        "for (;;) await null;",
        "for (;;) console.log('spam');",
    ];
    for statements in table {
        let error = seen_within(impatient(), &body(statements));
        assert_eq!(
            error,
            "client.js: bootstrap() ran for 700 ms without a pause and was stopped (is there an \
             endless loop?)",
            "{statements}"
        );
    }
    assert_eq!(
        seen_within(impatient(), "for (;;) {}"),
        "client.js ran for 700 ms without a pause and was stopped (is there an endless loop?)"
    );
}

#[test]
fn a_loop_with_pauses_is_stopped_when_its_total_time_is_used_up() {
    let limits = Limits { total: Duration::from_millis(500), ..Limits::default() };
    let source =
        body("for (;;) { const end = Date.now() + 50; while (Date.now() < end); await delay(0); }");
    let error = seen_within(limits, &source);
    assert_eq!(
        error,
        "client.js: bootstrap() used 500 ms of processor time in total and was stopped"
    );
}

#[test]
fn init_has_a_deadline_and_bootstrap_has_none() {
    let source = "export async function init() { await delay(600000); } export async function \
                  bootstrap() { return await delay(5000) > 0; }";
    let mut options = options(memory(&[("client.js", source)]));
    // This limit also applies to loading the script, so it must not be too short.
    options.limits.init = Duration::from_millis(4500);
    let session = Session::default();
    smol::block_on(async {
        let mut host = ScriptHost::start(options).await.expect("the executor starts");
        host.load("client.js", &session).await.expect("the script loads");
        let error = host
            .call("init", Vec::new(), &session)
            .await
            .expect_err("init() is stopped at its deadline")
            .to_string();
        assert_eq!(error, "client.js: init() did not finish within 4500 ms and was stopped");
        assert_eq!(
            host.call("bootstrap", Vec::new(), &session)
                .await
                .expect("bootstrap() may wait longer"),
            json!(true)
        );
    });
}

#[test]
fn a_script_with_too_much_memory_is_stopped_with_the_reason() {
    let table = [
        "const s = 'x'.repeat(2 ** 31); return s.length;",
        "const s = 'x'.repeat(2 ** 29); return s.length;",
        "const a = new Array(3e7).fill(0); return a.length;",
        "let s = 'x'; for (;;) s += s;",
        "const a = []; for (;;) a.push({ a });",
        // Each promise of this chain waits for the next one, so the chain needs more and more
        // memory.
        "const f = () => Promise.resolve().then(f); await f();",
        "const m = new Map(); for (let i = 0; ; i++) m.set(i, 'x'.repeat(1000) + i);",
    ];
    for statements in table {
        let error = seen_within(patient(), &body(statements));
        assert_eq!(
            error, "client.js: bootstrap() used more than 64 MiB of memory and was stopped",
            "{statements}"
        );
    }
    let buffer = seen_within(Limits::default(), &body("new ArrayBuffer(2e9)"));
    assert!(buffer.contains("RangeError"), "{buffer}");
    let deep =
        seen_within(Limits::default(), &body("eval('('.repeat(100000) + ')'.repeat(100000))"));
    assert!(deep.contains("nested too deeply"), "{deep}");
    // A string of 40 MiB must still fit within the limit.
    assert_eq!(
        returns("return 'x'.repeat(1024).repeat(40 * 1024).length"),
        json!(40 * 1024 * 1024)
    );
}

#[test]
fn ten_thousand_lines_a_second_become_two_hundred_and_a_count() {
    let began = Instant::now();
    let (result, session) =
        seen(&body("for (let i = 0; i < 10000; i++) console.log(`line ${i}`);"));
    result.expect("the process runs");
    let lines = session.lines();
    let dropped: u64 = lines
        .iter()
        .filter_map(|line| {
            line.strip_prefix("warn: … ")?
                .strip_suffix(" lines dropped")?
                .replace(',', "")
                .parse::<u64>()
                .ok()
        })
        .sum();
    let shown = lines.iter().filter(|line| line.starts_with("log: line ")).count();
    assert_eq!(shown as u64 + dropped, 10_000);
    // The script may print 200 lines in each full or partial second. The script's running time
    // depends on the machine.
    let most = 200 * (began.elapsed().as_secs() as usize + 1);
    assert!((200..=most).contains(&shown), "{shown} of at most {most}");
}

#[test]
fn an_executor_killed_from_outside_is_named_and_the_next_one_runs() {
    let source = "export async function bootstrap(wait) { if (wait) await new Promise(r => \
                  setTimeout(r, 600000)); return 'done'; }";
    let session = Session::default();
    smol::block_on(async {
        let mut host = ScriptHost::start(options(memory(&[("client.js", source)])))
            .await
            .expect("the executor starts");
        host.load("client.js", &session).await.expect("the script loads");
        let pid = host.pid().expect("the process runs");
        let kill = async {
            disco_os::syscall::signal_group(pid, disco_os::syscall::SIGKILL)
                .expect("the executor was killed");
            futures_lite::future::pending().await
        };
        let error = futures_lite::future::or(
            host.call("bootstrap", vec![Arg::Json(json!(true))], &session),
            kill,
        )
        .await
        .expect_err("the executor was killed")
        .to_string();
        assert_eq!(
            error,
            "client.js: bootstrap(): another process or the kernel killed the script executor \
             (signal 9)"
        );
        assert_eq!(
            host.call("bootstrap", vec![Arg::Json(json!(false))], &session)
                .await
                .expect("a new executor starts"),
            json!("done")
        );
        // Cancel a call by dropping it before it finishes. The next call must still work.
        let given_up = async {
            futures_lite::future::yield_now().await;
            Ok(json!("given up"))
        };
        let first = futures_lite::future::or(
            host.call("bootstrap", vec![Arg::Json(json!(true))], &session),
            given_up,
        )
        .await
        .expect("the caller gives up");
        assert_eq!(first, json!("given up"));
        assert_eq!(
            host.call("bootstrap", vec![Arg::Json(json!(false))], &session)
                .await
                .expect("a new executor starts"),
            json!("done")
        );
    });
}

#[test]
fn the_executor_and_its_programs_end_with_their_parent() {
    // This test runs a second copy of itself. That copy becomes the executor's parent process, and
    // the test then kills the copy.
    if std::env::var_os("SCRIPT_TEST_PARENT").is_some() {
        let source = "export async function bootstrap() { run('sleep', ['600']); \
                      console.log('started'); for (;;) {} }";
        let mut options = options(memory(&[("client.js", source)]));
        options.limits = Limits {
            busy: Duration::from_secs(600),
            total: Duration::from_secs(600),
            ..Limits::default()
        };
        smol::block_on(bootstrap(options, &Session::default()))
            .expect("this process is killed before the script ends");
        return;
    }
    let name = testkit::test_name!(the_executor_and_its_programs_end_with_their_parent);
    let parent = std::process::Command::new(
        std::env::current_exe().expect("a test knows the path of its program"),
    )
    .args([name, "--exact", "--nocapture"])
    .env("SCRIPT_TEST_PARENT", "1")
    .stdout(std::process::Stdio::null())
    .spawn()
    .expect("the test program starts again");
    let mut parent = Killed(parent);
    let family = || {
        let executor = *children(parent.0.id()).first()?;
        let program = *children(executor).first()?;
        // Until the new process executes `sleep`, it is a copy of the executor.
        std::fs::read_to_string(format!("/proc/{program}/comm"))
            .is_ok_and(|comm| comm.trim() == "sleep")
            .then_some([executor, program])
    };
    wait_until(|| family().is_some());
    let family = family().expect("the process exists");
    parent.end();
    wait_until(|| family.iter().all(|pid| is_dead(*pid)));
}

/// A process that ends with the test, even if the test fails.
struct Killed(std::process::Child);

impl Killed {
    fn end(&mut self) {
        // Ignore an error: the process may have already ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Killed {
    fn drop(&mut self) {
        self.end();
    }
}
