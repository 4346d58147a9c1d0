//! Tests the user-visible behaviour of cluster.js and its services: messages, exit codes, and what
//! a command changes.

use serde_json::Value;
use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    process::{Command, Output, Stdio},
    sync::mpsc::channel,
    time::{Duration, Instant},
};
use testkit::{
    project::{Project, kill, text},
    wait::{SLOWER, wait_until},
};

const SOON: Duration = Duration::from_secs(15);

/// Creates a project folder for a cluster of one node. `configure` is the body of the function
/// `configure()` in its cluster.js.
fn alone(configure: &str) -> Project {
    let project = Project::new();
    project.write("client.js", "export async function init() { return new Cluster({ name: 'one', provider: await LocalProvider.init({ name: 'l' }) }) }
        export async function bootstrap(cluster) { await cluster.start_instance(); await cluster.scale(1) }");
    declare(&project, configure);
    project
}

fn declare(project: &Project, configure: &str) {
    let init = "export async function init() { return new Cluster({ name: 'one', provider: await \
                LocalProvider.init({ name: 'l' }) }) }";
    project.write(
        "cluster.js",
        &format!("{init}\nexport function configure(cluster) {{\n{configure}\n}}\n"),
    );
}

fn tick(replicas: u32) -> String {
    format!(
        "cluster.service('tick', {{ command: ['sh', '-c', 'echo $DISCO_TASK begins; exec sleep \
         1000000'], replicas: {replicas} }})"
    )
}

/// Runs `disco`. Returns its exit code, standard output and standard error.
fn run(project: &Project, args: &[&str]) -> (i32, String, String) {
    let Output { status, stdout, stderr } = project.disco(args);
    (status.code().unwrap_or(-1), text(&stdout), text(&stderr))
}

fn json(project: &Project, args: &[&str]) -> Value {
    serde_json::from_str(&project.ok(args)).expect("the output is JSON")
}

/// Returns the state of the service `tick`: the desired number of tasks, the number of running
/// tasks, and whether a user has scaled it manually.
fn tick_is(project: &Project) -> (u64, u64, bool) {
    let service = json(project, &["service", "inspect", "tick", "--json"]);
    let number = |name: &str| service[name].as_u64().expect("a number");
    (number("desired"), number("running"), service["scaled_by_hand"] == true)
}

#[test]
fn apply_shows_the_plan_first_and_waits_for_the_end_of_every_rollout() {
    let project = alone(&tick(2));
    let (code, _, words) = run(&project, &["bootstrap", "--yes"]);
    assert!(
        code == 0 && words.contains("loaded cluster.js") && words.contains("tick 2/2 running"),
        "{words}"
    );
    assert_eq!(run(&project, &["plan"]), (0, String::new(), "nothing to change\n".into()));

    declare(&project, &format!("{}; cluster.key('motd').set('hi')", tick(3)));
    let difference = "~ service tick  replicas 2 -> 3\n+ key motd      hi\n";
    assert_eq!(
        run(&project, &["plan"]),
        (2, difference.into(), "1 to add, 1 to change, 0 to remove\n".into())
    );
    let (code, document, _) = run(&project, &["plan", "--json"]);
    let document: Value = serde_json::from_str(&document).expect("the output is JSON");
    assert_eq!(
        (code, &document[0]["sign"], &document[0]["subject"]),
        (2, &"~".into(), &"service tick".into())
    );

    let (code, _, words) = run(&project, &["apply"]);
    assert!(
        code == 1 && words.contains(difference) && words.ends_with("error: nothing was applied\n"),
        "{words}"
    );
    assert_eq!(tick_is(&project), (2, 2, false));
    let (code, _, words) = run(&project, &["apply", "--yes"]);
    assert!(code == 0 && words.contains("tick 3/3 running\n"), "{words}");
    assert_eq!(
        (tick_is(&project), project.ok(&["kv", "get", "motd"])),
        ((3, 3, false), "hi\n".into())
    );

    let (code, _, words) = run(&project, &["apply", "--rollback"]);
    let back = "~ service tick  replicas 3 -> 2\n";
    assert!(
        code == 1 && words.contains(back) && words.ends_with("error: nothing was changed\n"),
        "{words}"
    );
    project.ok(&["apply", "--rollback", "--yes"]);
    assert_eq!(tick_is(&project), (2, 2, false));
    let (code, _, words) = run(&project, &["apply", "--rollback", "--yes"]);
    assert!(code == 1 && words.contains("there are no earlier modules to go back to"), "{words}");

    let (code, _, words) = run(&project, &["service", "restart", "tick"]);
    assert!(
        code == 0
            && words.contains("of the previous version")
            && words.ends_with("service tick is restarted\n"),
        "{words}"
    );
    project.ok(&["service", "scale", "tick", "0"]);
    assert_eq!(tick_is(&project), (0, 0, true));
    let applied = json(&project, &["apply", "--yes", "--json"]);
    assert!(
        applied["index"].as_u64() > Some(0)
            && applied["changes"][0]["detail"] == "replicas 0 (by hand) -> 3",
        "{applied}"
    );

    let (code, _, words) = run(&project, &["service", "rm", "tikc", "--yes"]);
    assert_eq!(
        (code, words.as_str()),
        (1, "error: there is no service `tikc`\nhint: did you mean `tick`?\n")
    );
    assert_eq!(
        run(&project, &["service", "rm", "tick"]).0,
        1,
        "the command must fail without a confirmation"
    );
    project.ok(&["service", "rm", "tick", "--yes"]);
    assert_eq!(json(&project, &["service", "ls", "--json"]), Value::Array(vec![]));
    project.ok(&["destroy", "--yes"]);
}

#[test]
fn a_plan_without_a_cluster_shows_the_future_cluster_and_changes_nothing() {
    let project = Project::new();
    let plan = |statements: &str| {
        project.write(
            "client.js",
            &format!("export async function init() {{ return new Cluster({{ name: 'one', provider: await LocalProvider.init({{ name: 'l' }}) }}) }}
                export async function bootstrap(cluster) {{ {statements} }}"),
        );
        run(&project, &["plan"])
    };
    let (code, out, words) =
        plan("console.warn('careful'); await cluster.scale(await ask('Five?') ? 5 : 2)");
    assert_eq!(
        (code, out.as_str()),
        (2, "+ 5 nodes on the local provider, at no cost\n"),
        "{words}"
    );
    assert!(
        words.contains("warning: careful\n")
            && words.contains("Five? yes (assumed for this plan)\n"),
        "{words}"
    );
    for statements in [
        "if (!await ask('Go on?')) return; await cluster.scale(3)",
        "if (await ask('Stop?')) return; await cluster.scale(3)",
        "if (await ask('A key?')) await run('touch', ['made']); await cluster.scale(3)",
        "if (await ask('Go on?')) { await cluster.scale(3); await run('touch', ['made']) }",
        "let nodes = 2; while (await ask('One more?')) nodes++; await cluster.scale(nodes)",
    ] {
        let (code, out, words) = plan(statements);
        assert!(code == 2 && out.starts_with("+ 3 nodes"), "{statements}: {out}{words}");
    }
    for (statement, name) in
        [("run('touch', ['made'])", "run()"), ("fetch('http://127.0.0.1:9/')", "fetch()")]
    {
        let (code, _, words) = plan(&format!("await {statement}"));
        assert!(
            code == 1 && words.contains(&format!("{name} does not run in `disco plan`")),
            "{words}"
        );
        assert_eq!(
            plan(&format!("try {{ await {statement} }} catch {{ await cluster.scale(1) }}")).0,
            2,
            "a plan without a cluster must succeed"
        );
    }
    assert!(!project.path().join("made").exists() && !project.path().join(".disco").exists());
}

#[test]
fn a_failing_script_changes_nothing_and_is_reported_with_its_line() {
    let project = alone("throw new Error('no luck')");
    let (code, _, words) = run(&project, &["bootstrap", "--yes"]);
    assert!(code == 1 && words.contains("no luck") && words.contains("cluster.js:3"), "{words}");
    assert!(
        words.contains("hint: the cluster keeps running; remove this cause and run `disco apply`"),
        "{words}"
    );
    let (code, screen, _) = run(&project, &["status"]);
    assert!(
        code == 1 && screen.contains("the script failed: ") && screen.contains("script.failed"),
        "{screen}"
    );

    declare(&project, &tick(1));
    project.ok(&["apply", "--yes"]);
    assert_eq!(run(&project, &["status"]).0, 0);
    let good = json(&project, &["status", "--json"])["script"].clone();
    assert_eq!((&good["version"], &good["error"]), (&good["applied"], &Value::Null));
    let undefined = "warning: cluster.js:3: `missing` is not defined, so the script fails there\n";
    for (source, warning, part) in [
        ("throw new Error('again')", "", "again"),
        ("cluster.service('tick', { comand: ['x'] })", "", "`comand`"),
        ("return missing()", undefined, "missing is not defined"),
        ("}}", "", "cluster.js:"),
    ] {
        declare(&project, source);
        for command in [&["plan"][..], &["apply", "--yes"]] {
            let (code, _, words) = run(&project, command);
            assert!(
                code == 1
                    && words.starts_with(&format!("{warning}error: the script failed\n"))
                    && words.contains(part),
                "{source}: {words}"
            );
        }
        assert_eq!(json(&project, &["status", "--json"])["script"], good, "{source}");
    }
    project.write("cluster.js", "import './missing.js'");
    for command in [&["plan"][..], &["apply", "--yes"]] {
        let (code, _, words) = run(&project, command);
        assert!(
            code == 1
                && words.contains("cluster.js:1: import of \"./missing.js\"")
                && words.contains("no such file"),
            "{words}"
        );
    }
    project.ok(&["destroy", "--yes"]);
}

#[test]
fn a_second_bootstrap_keeps_manual_changes_and_asks_before_it_applies_new_declarations() {
    let project = alone(&tick(1));
    project.ok(&["bootstrap", "--yes"]);
    let version = |project: &Project| {
        json(project, &["status", "--json"])["script"]["version"].as_u64().expect("a number")
    };
    let first = version(&project);
    project.ok(&["service", "scale", "tick", "2"]);
    project.ok(&["bootstrap", "--yes"]);
    assert_eq!((version(&project), tick_is(&project)), (first, (2, 2, true)));

    declare(&project, &tick(3));
    project.ok(&["apply", "--yes"]);
    project.ok(&["apply", "--yes", "--rollback"]);
    project.ok(&["bootstrap", "--yes"]);
    assert_eq!(
        (version(&project), tick_is(&project)),
        (first, (1, 1, false)),
        "a manual change that was undone must not return"
    );

    declare(&project, &tick(2));
    let (code, _, words) = run(&project, &["bootstrap"]);
    assert!(
        code == 0 && words.contains("the cluster keeps its services") && version(&project) == first,
        "{words}"
    );
    assert!(run(&project, &["bootstrap", "--yes"]).2.contains("~ service tick  replicas 1 -> 2"));
    assert_eq!(tick_is(&project), (2, 2, false));
    assert!(version(&project) > first);
    project.ok(&["destroy", "--yes"]);
}

#[test]
fn apply_does_not_wait_for_a_service_that_cannot_run_and_shows_the_reason() {
    let project = alone(&tick(1));
    project.ok(&["bootstrap", "--yes"]);
    declare(
        &project,
        &format!(
            "{}; cluster.service('big', {{ command: ['sleep', '1000000'], memory: '900GiB' }})",
            tick(1)
        ),
    );
    let (code, _, words) = run(&project, &["apply", "--yes"]);
    assert!(
        code == 1 && words.contains("error: service `big` does not run as declared\n"),
        "{words}"
    );
    assert!(
        words.contains("no node has 900 GiB of unreserved memory")
            && words.contains("hint: the cluster keeps trying"),
        "{words}"
    );
    project.ok(&["apply", "--yes", "--no-wait"]);

    declare(
        &project,
        "cluster.service('tick', { command: ['sh', '-c', 'exit 3'], update: { rollback: false } })",
    );
    let (code, _, words) = run(&project, &["apply", "--yes"]);
    assert!(code == 1 && words.contains("the update of service `tick` stopped\n"), "{words}");
    assert!(
        words.contains("did not stay up")
            && words.contains("`disco logs tick` shows the output of the new task"),
        "{words}"
    );
    assert_eq!(tick_is(&project).1, 1, "the old task must still run");
    let (code, _, words) = run(&project, &["apply", "--yes"]);
    assert!(
        code == 1 && words.contains("nothing to change") && words.contains("`tick` stopped\n"),
        "a repeated `disco apply` must fail too: {words}"
    );

    let (code, _, words) = run(&project, &["node", "drain", "n1"]);
    assert!(
        code == 1
            && words.contains("error: node `n1` still runs tasks\n")
            && words.contains("`disco node drain n1 --off` lets it take"),
        "{words}"
    );
    project.ok(&["node", "drain", "n1", "--off"]);
    assert!(project.ok(&["node", "ls"]).contains(" ready "));
    project.ok(&["destroy", "--yes"]);
}

#[test]
fn expressions_are_evaluated_one_by_one_or_line_by_line() {
    let project = alone(&tick(1));
    project.ok(&["bootstrap", "--yes"]);
    assert_eq!(
        project.ok(&["eval", "(await cluster.services()).map(s => s.name).join()"]),
        "tick\n",
        "strings must be printed unquoted"
    );
    assert_eq!(json(&project, &["eval", "1 + 1", "--json"])["value"], 2);
    assert_eq!(json(&project, &["eval", "'abc'.substr(1)", "--json"])["value"], "bc", "Annex B");
    assert_eq!(
        json(&project, &["eval", "cluster.services()", "--json"])["value"][0]["name"],
        "tick"
    );
    let (code, out, words) = run(&project, &["eval", "nothing.here"]);
    assert!(code == 1 && out.is_empty() && words.contains("nothing is not defined"), "{words}");

    let mut repl = project
        .command(&["repl"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program starts");
    let mut lines = repl.stdin.take().expect("the stream is a pipe");
    lines
        .write_all(b"cluster.name\n\nthrow new Error('no')\nawait cluster.key('a').set('b')\n(await cluster.key('a').get()) + 1
let n = (await cluster.services()).length;
const f = (a) => a + n
f(1)
n += 5")
        .expect("the process reads its input");
    drop(lines);
    let output = repl.wait_with_output().expect("the program ends");
    assert_eq!(
        (output.status.code(), text(&output.stdout)),
        (Some(1), "\"one\"\nnull\n\"b1\"\n2\n6\n".into()),
        "{}",
        text(&output.stderr)
    );
    assert_eq!(text(&output.stderr).matches("error: the expression failed").count(), 1);
    project.ok(&["destroy", "--yes"]);
}

/// Each of three nodes runs a task that prints increasing numbers. The test kills the leader's
/// daemon while `disco logs -f` prints the logs of these tasks.
#[test]
fn followed_logs_have_no_missing_or_repeated_lines_after_the_leader_dies() {
    let project = Project::new();
    let count = "i=0; while :; do i=$((i+1)); echo $i; sleep 0.05; done";
    project
        .write("cluster.js", &format!("export async function init() {{ return new Cluster({{ name: 'example', provider: await LocalProvider.init({{ name: 'local' }}) }}) }}
            export function configure(cluster) {{ cluster.service('count', {{ command: ['sh', '-c', '{count}'], replicas: 3 }}) }}"));
    project.ok(&["bootstrap", "--yes"]);
    let mut following = project
        .command(&["logs", "count", "-f", "--json"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("the program starts");
    let stdout = BufReader::new(following.stdout.take().expect("the stream is a pipe"));
    let (send, lines) = channel();
    std::thread::spawn(move || {
        stdout.lines().map_while(Result::ok).try_for_each(|line| send.send(line))
    });

    let mut counts: std::collections::BTreeMap<String, u64> = Default::default();
    let mut take = |until: &dyn Fn(&std::collections::BTreeMap<String, u64>) -> bool,
                    what: &str| {
        let began = Instant::now();
        while !until(&counts) {
            assert!(
                began.elapsed() < SOON * SLOWER,
                "not in time: {what}: {counts:?}\n{}",
                project.tell()
            );
            let Ok(line) = lines.recv_timeout(SOON * SLOWER) else {
                panic!("no more lines: {what}: {counts:?}\n{}", project.tell())
            };
            let line: Value = serde_json::from_str(&line).expect("the output is JSON");
            let Some(task) = line["task"].as_str() else { continue };
            let number: u64 = line["text"]
                .as_str()
                .and_then(|text| text.parse().ok())
                .expect("the task prints numbers");
            let before = counts.insert(task.to_owned(), number).unwrap_or(0);
            assert_eq!(number, before + 1, "{task} must continue without a gap or a repetition");
        }
        counts.clone()
    };
    let first =
        take(&|counts| counts.len() == 3 && counts.values().all(|n| *n > 5), "three tasks count");
    let leader = project.leader_instance().expect("the cluster has a leader");
    kill(project.pid(&leader).expect("the process runs"));
    let later = take(
        &|counts| counts.iter().all(|(task, n)| *n > first[task] + 60),
        "all three tasks continue",
    );
    println!("followed {} lines", later.values().sum::<u64>());
    let _ = following.kill();
    let _ = following.wait();
    wait_until(SOON, "three managers again", || project.ready_managers() == 3, || project.tell());
    project.ok(&["destroy", "--yes"]);
}

/// Runs `disco` on a terminal, and types `answer` at its prompt. Returns everything that the
/// terminal has shown.
fn answer(project: &Project, command: &str, answer: &str) -> String {
    // `script` gives `disco` a terminal.
    let mut terminal = Command::new("script");
    terminal.args([
        "-qec",
        &format!(
            "{} --dir {} {command}",
            testkit::programs::disco().display(),
            project.path().display()
        ),
        "/dev/null",
    ]);
    let mut child = terminal
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("util-linux is installed");
    let mut stdin = child.stdin.take().expect("the stream is a pipe");
    let mut stdout = child.stdout.take().expect("the stream is a pipe");
    let mut shown = Vec::new();
    let mut byte = [0];
    while !shown.ends_with(b": ") {
        assert_eq!(
            stdout.read(&mut byte).expect("it can be read"),
            1,
            "`disco` asked no question: {}",
            text(&shown)
        );
        shown.push(byte[0]);
    }
    stdin.write_all(format!("{answer}\r").as_bytes()).expect("the process reads its input");
    stdout.read_to_end(&mut shown).expect("it can be read");
    child.wait().expect("the program ends");
    text(&shown)
}

#[test]
fn a_secret_reaches_the_service_that_names_it_and_no_screen() {
    let project = alone("");
    project.ok(&["bootstrap", "--yes"]);
    declare(
        &project,
        "cluster.service('app', { command: ['sleep', '1000000'], env: { PASSWORD: secret('db') } \
         })",
    );
    let waits = "the secret `db` is not set: `disco secret set db`";
    let (code, plan, _) = run(&project, &["plan"]);
    assert_eq!(
        (code, plan),
        (
            2,
            format!(
                "+ service app  1 replica of `sleep 1000000`; it runs outside a container; it reads the \
                 secret `db`; it waits, because {waits}\n"
            )
        )
    );
    project.ok(&["apply", "--yes", "--no-wait"]);
    let waiting = || text(&project.disco(&["status"]).stdout).contains(waits);
    wait_until(SOON, "the status to name the command", waiting, || project.tell());

    let set = |value: &str| {
        let mut child = project
            .command(&["secret", "set", "db"])
            .stdin(Stdio::piped())
            .spawn()
            .expect("disco starts");
        child
            .stdin
            .take()
            .expect("the stream is a pipe")
            .write_all(value.as_bytes())
            .expect("the process reads its input");
        assert!(child.wait().expect("the program ends").success());
    };
    let has = |value: &str| {
        let mut exec = Command::new(testkit::programs::disco());
        exec.env("DISCO_DIR", project.path()).args([
            "exec",
            "app",
            "sh",
            "-c",
            "printf %s \"$PASSWORD\"",
        ]);
        let begun = json(&project, &["service", "inspect", "app", "--json"])["roll"] == "done";
        begun
            && exec
                .stdin(Stdio::null())
                .output()
                .is_ok_and(|output| output.stdout == value.as_bytes())
    };
    // `disco secret set` removes only one newline from the end of the value.
    set("hunter2\n\n");
    wait_until(SOON, "a task with the secret", || has("hunter2\n"), || project.tell());
    let shown = answer(&project, "secret set db", "hunter3");
    assert!(shown.contains("secret db is set") && !shown.contains("hunter3"), "{shown}");
    wait_until(SOON, "a task with the new secret", || has("hunter3"), || project.tell());

    let listed = json(&project, &["secret", "ls", "--json"]);
    assert_eq!(
        (&listed[0]["name"], &listed[0]["used_by"][0], listed.as_array().map(Vec::len)),
        (&"db".into(), &"app".into(), Some(1))
    );
    let (code, _, words) = run(&project, &["secret", "rm", "db"]);
    assert!(code == 1 && words.contains("app still uses the secret `db`"), "{words}");
    for args in [
        &["status", "--json"][..],
        &["service", "inspect", "app"],
        &["events"],
        &["secret", "ls"],
        &["plan"],
        &["logs", "app"],
    ] {
        let (_, out, words) = run(&project, args);
        assert!(
            !format!("{out}{words}").contains("hunter"),
            "{args:?} shows a secret: {out}{words}"
        );
    }
    declare(&project, "");
    project.ok(&["apply", "--yes"]);
    let removed = || project.disco(&["secret", "rm", "db"]).status.success();
    wait_until(SOON, "the service to be gone", removed, || project.tell());
    project.ok(&["destroy", "--yes"]);
}
