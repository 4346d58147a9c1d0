//! Tests that `disco exec`, `disco run` and `disco logs` deliver all output, or fail.

use crate::live_services::jobs::declare;
use disco_os::{
    process::ProcessRecord,
    syscall::{SIGCONT, SIGSTOP},
};
use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Read},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};
use testkit::{
    project::{Project, name, text},
    wait::wait_until,
};

/// Longer than a node waits for the answer to a ping (`ServerLimits`).
const STALL: Duration = Duration::from_secs(23);
const LINES: usize = 100_000;

fn start(project: &Project, args: &[&str], input: Stdio) -> Child {
    let mut command = Command::new(testkit::programs::disco());
    command
        .env("DISCO_DIR", project.path())
        .args(args)
        .stdin(input)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command.spawn().expect("disco starts")
}

#[test]
fn logs_has_all_services_beside_followers_of_all_services() {
    const SERVICES: usize = 18;
    let project = Project::new();
    let services = format!(
        "for (let n = 0; n < {SERVICES}; n++)
           cluster.service('s' + n, {{ command: ['sh', '-c', 'seq 3; exec sleep 1000'] }});
         cluster.service('quiet', {{ command: ['sleep', '1000'] }});"
    );
    declare(&project, &services);
    project.ok(&["bootstrap", "--yes"]);
    let is_complete = || project.ok(&["logs"]).lines().count() == 3 * SERVICES;
    wait_until(STALL, "all services to print", is_complete, || project.tell());

    let mut followers =
        [(); 4].map(|()| start(&project, &["logs", "-f", "--tail", "1"], Stdio::null()));
    for follower in &mut followers {
        let lines = BufReader::new(follower.stdout.as_mut().expect("it is piped")).lines();
        let last = lines.take(SERVICES).map_while(Result::ok).filter(|line| line.ends_with("| 3"));
        assert_eq!(last.count(), SERVICES);
    }
    let output = project.disco(&["logs", "--tail", "2", "--no-log-prefix"]);
    assert_eq!(text(&output.stdout), "2\n3\n".repeat(SERVICES));
    let messages = text(&output.stderr);
    assert!(output.status.success() && messages.lines().count() == 1, "{messages}");
    assert!(messages.contains("there is no output of `quiet`"), "{messages}");

    for mut follower in followers {
        follower.kill().and_then(|()| follower.wait()).expect("it is our child");
    }
    project.ok(&["destroy", "--yes"]);
}

#[test]
fn a_line_outlives_a_busy_day_and_a_smaller_log_says_where_it_begins() {
    let project = Project::new();
    let services = "const busy = (lines) => ['sh', '-c',
          `echo needle; yes $(printf %0999d 0) | head -n ${lines}; echo last; exec sleep 1000`];
        cluster.service('web', { command: busy(6000) });
        cluster.service('small', { command: busy(200), logs: { size: '64KiB' } });";
    declare(&project, services);
    project.ok(&["bootstrap", "--yes"]);
    let read = |service: &str| {
        let is_done =
            || text(&project.disco(&["logs", service, "-n", "1"]).stdout).contains("last");
        wait_until(STALL, "the last line", is_done, || project.tell());
        let output = project.disco(&["logs", service, "--since", "1h"]);
        (text(&output.stdout).contains("needle"), text(&output.stderr))
    };
    assert_eq!(read("web"), (true, String::new()));

    let warns = || matches!(read("small"), (false, it) if it.contains("no longer has all lines"));
    wait_until(STALL, "a warning in place of the first line", warns, || project.tell());
    let warning = |args: &[&str]| text(&project.disco(args).stderr);
    assert!(warning(&["logs", "small"]).contains("no longer has all lines"));
    assert_eq!([warning(&["logs", "web"]), warning(&["logs", "small", "-n", "1"])], ["", ""]);
    let newest = |count| warning(&["logs", "small", "--since", "1h", "-n", count]);
    assert_eq!(newest("5"), "");
    assert!(newest("500").contains("no longer has all lines"));
    project.ok(&["destroy", "--yes"]);
}

#[test]
fn an_absent_node_is_named_only_if_it_has_had_a_task() {
    let project = Project::new();
    let talker = |name: &str, node: &str| {
        format!(
            "cluster.service('{name}', {{ command: ['sh', '-c', 'echo hello; exec sleep 1000'],
               place: {{ node: '{node}' }} }});"
        )
    };
    let declare = |services: &str| {
        declare(&project, services);
        let client = fs::read_to_string(project.path().join("client.js")).expect("it is written");
        project.write("client.js", &client.replace("scale(1)", "scale(3)"));
    };
    declare("");
    project.ok(&["bootstrap", "--yes"]);
    project.wait_for_managers(3, STALL);
    let nodes = || project.status().unwrap_or_default()["nodes"].as_array().cloned();
    let [stays, goes] = [true, false].map(|leads| {
        let node = nodes().into_iter().flatten().find(|node| node["leader"] == leads);
        node.expect("there are three nodes")
    });
    let [here, there] = [&stays, &goes].map(|node| node["name"].as_str().expect("it has a name"));
    for moved_to in [there, here] {
        declare(&(talker("fixed", here) + &talker("moved", moved_to)));
        project.ok(&["apply", "--yes"]);
    }
    wait_until(STALL, "one task", || project.tasks("moved").len() == 1, || project.tell());

    // The node first counts as present although it is silent, and then as lost. The provider would
    // restart a killed daemon.
    let address = goes["address"].as_str().and_then(|it| it.split(':').next());
    let instance = project.instance_at(address.expect("it has an address"));
    let daemon = ProcessRecord::of(project.pid(&name(&instance)).expect("the node runs"));
    let daemon = daemon.and_then(|record| record.expect("the process runs").open_handle());
    let daemon = daemon.expect("Linux has /proc").expect("the process runs");
    daemon.signal(SIGSTOP).expect("this test made it");
    let is_lost = || nodes().into_iter().flatten().any(|node| node["state"] == "lost");
    for _ in 0..2 {
        let [fixed, moved] = ["fixed", "moved"]
            .map(|service| start(&project, &["logs", service], Stdio::null()))
            .map(|reader| reader.wait_with_output().expect("it is our child"));
        assert_eq!((fixed.status.success(), text(&fixed.stderr).as_str()), (true, ""));
        let said = text(&moved.stderr);
        assert!(moved.status.success() && said.contains(&format!("node {there}")), "{said}");
        wait_until(STALL * 4, "the node to be lost", is_lost, || project.tell());
    }
    daemon.signal(SIGCONT).expect("this test made it");
    project.ok(&["destroy", "--yes"]);
}

#[test]
fn readers_that_stall_get_every_line_and_a_follower_ends_with_its_service() {
    let project = Project::new();
    let talker =
        "trap 'sleep 3; printf goodbye; exit' TERM; echo hello; while :; do sleep 0.1; done";
    let services = format!(
        "cluster.service('many', {{ command: ['sh', '-c', 'seq {LINES}; exec sleep 1000'] }});
         cluster.service('talker', {{ command: ['sh', '-c', `{talker}`] }});"
    );
    declare(&project, &services);
    project.ok(&["bootstrap", "--yes"]);
    let last = LINES.to_string();
    wait_until(
        STALL,
        "the log to be complete",
        || project.ok(&["logs", "many", "-n", "1"]).contains(&last),
        || project.tell(),
    );
    let commands: [&[&str]; 3] =
        [&["exec", "many", "seq", &last], &["run", "many", "seq", &last], &["logs", "many"]];
    let stalled = commands.map(|args| start(&project, args, Stdio::null()));
    let stall = thread::spawn(|| thread::sleep(STALL));

    let mut follower = start(&project, &["logs", "talker", "-f"], Stdio::null());
    let mut lines = BufReader::new(follower.stdout.take().expect("it is piped"));
    let mut followed = String::new();
    lines.read_line(&mut followed).expect("disco writes text");
    project.ok(&["service", "rm", "talker", "--yes"]);
    wait_until(
        STALL * 3,
        "`logs -f` to end",
        || follower.try_wait().is_ok_and(|end| end.is_some()),
        || project.tell(),
    );
    lines.read_to_string(&mut followed).expect("disco writes text");
    let ended = follower.wait_with_output().expect("it has ended");
    assert!(
        ended.status.success() && text(&ended.stderr).contains("`talker` was removed"),
        "{}",
        text(&ended.stderr)
    );
    for log in [followed, project.ok(&["logs", "talker"])] {
        assert!(log.matches("| hello\n").count() == 1 && log.ends_with("| goodbye\n"), "{log}");
    }
    let never = project.disco(&["logs", "mani"]);
    assert!(
        !never.status.success() && text(&never.stderr).contains("did you mean `many`?"),
        "{}",
        text(&never.stderr)
    );

    // A folder can be opened, but not read. The program must not take the error for the end of its
    // input.
    let done = project.path().join("done");
    let script = format!("cat && touch {}", done.display());
    let folder = File::open(project.path()).expect("the folder exists");
    let unread = start(&project, &["exec", "many", "sh", "-c", &script], folder.into())
        .wait_with_output()
        .expect("it ends");
    assert!(
        !unread.status.success() && text(&unread.stderr).contains("cannot read"),
        "{}",
        text(&unread.stderr)
    );

    stall.join().expect("the thread does not panic");
    assert!(!fs::exists(done).expect("the disk works"));
    for (args, child) in commands.iter().zip(stalled) {
        let output = child.wait_with_output().expect("it ends");
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
        let numbers = text(&output.stdout)
            .lines()
            .map(|line| line.rsplit(' ').next()?.parse().ok())
            .collect::<Option<Vec<usize>>>();
        assert!(
            numbers.is_some_and(|numbers| numbers.into_iter().eq(1..=LINES)),
            "{args:?} has lost lines"
        );
    }
    project.ok(&["destroy", "--yes"]);
}
