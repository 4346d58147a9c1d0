//! Tests three commands: `disco exec` runs a program in the environment of a task, `disco cp`
//! copies files to and from that environment, and `disco forward` connects to a port of a task.

use crate::live_services::{down, jobs::declare, up};
use serde_json::Value;
use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{Shutdown, TcpStream},
    process::{Command, Output, Stdio},
    thread,
    time::Duration,
};
use testkit::project::Project;

fn run(mut command: Command, input: &str) -> Output {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program starts");
    let mut stdin = child.stdin.take().expect("the stream is a pipe");
    let input = input.to_owned();
    // Write the input in a separate thread. Otherwise a program that writes output while it reads
    // input would block until the test reads this output.
    let writing = thread::spawn(move || {
        // The program may end without reading its input.
        let _ = stdin.write_all(input.as_bytes());
    });
    let output = child.wait_with_output().expect("the program ends");
    writing.join().expect("the thread does not panic");
    output
}

/// A server that echoes each line, and handles any number of connections at once.
const ECHO: &str = r#"use IO::Socket::INET; $SIG{CHLD} = "IGNORE";
my $listener = IO::Socket::INET->new(LocalAddr => $ENV{DISCO_ADDRESS}, LocalPort => $ENV{PORT}, Listen => 64, ReuseAddr => 1) or die "$@";
while (1) { my $caller = $listener->accept or next; if (!fork) { $caller->autoflush(1); print $caller $_ while <$caller>; exit } close $caller }"#;

#[test]
fn a_port_of_a_private_service_is_reachable_on_this_machine() {
    let project = Project::new();
    let service = format!(
        "cluster.service('echo', {{ command: ['perl', '-e', String.raw`{ECHO}`], ports: [8080], \
         health: {{ tcp: 8080 }} }})"
    );
    declare(&project, &service);
    project.ok(&["bootstrap", "--yes"]);
    let mut forward = project
        .command(&["forward", "echo", "8080:0", "--json"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("disco starts");
    let mut line = String::new();
    BufReader::new(forward.stdout.take().expect("the stream is a pipe"))
        .read_line(&mut line)
        .expect("disco writes text");
    let address = serde_json::from_str::<Value>(&line).expect("disco prints JSON")["address"]
        .as_str()
        .expect("a text")
        .to_owned();
    assert!(address.starts_with("127.0.0.1:"), "{address}");
    let connect = |_| {
        let stream = TcpStream::connect(&address).expect("disco listens");
        stream.set_read_timeout(Some(Duration::from_secs(30))).expect("the time is not zero");
        stream
    };
    let mut open: Vec<TcpStream> = (0..5).map(connect).collect();
    // All connections are now open at the same time. Use them in reverse order, newest first.
    while let Some(mut stream) = open.pop() {
        let sent = format!("connection {}\n", open.len()).repeat(10_000);
        let mut writer = stream.try_clone().expect("there are enough file descriptors");
        let text = sent.clone();
        let writing = thread::spawn(move || {
            writer.write_all(text.as_bytes()).and_then(|()| writer.shutdown(Shutdown::Write))
        });
        let mut answer = String::new();
        stream
            .read_to_string(&mut answer)
            .expect("the task answers after the end of the input, too");
        writing.join().expect("the thread does not panic").expect("the task reads everything");
        assert!(answer == sent, "{} of {} bytes came back", answer.len(), sent.len());
    }
    forward.kill().and_then(|()| forward.wait()).expect("it is this test's process");
    for (service, port, why) in
        [("echo", "9", "9: Connection refused"), ("ecko", "8080", "did you mean `echo`?")]
    {
        let refused = project.disco(&["forward", service, port]);
        let words = String::from_utf8_lossy(&refused.stderr);
        assert!(!refused.status.success() && words.contains(why), "{words}");
    }
    project.ok(&["destroy", "--yes"]);
}

#[test]
fn exec_runs_a_program_in_the_environment_of_a_task_on_any_node() {
    let project = up();
    // `disco exec` passes all arguments after the task to the program, so `--dir` cannot be
    // appended. Use `DISCO_DIR` instead.
    let disco = |args: &[&str]| {
        let mut command = Command::new(testkit::programs::disco());
        command.env("DISCO_DIR", project.path()).args(args);
        command
    };
    let exec = |task: &str, script: &str| disco(&["exec", task, "sh", "-c", script]);
    for task in project.tasks("hello") {
        let output =
            run(exec(&task.id, "cat; echo error >&2; echo $DISCO_TASK; exit 3"), "input\n");
        let out = String::from_utf8_lossy(&output.stdout);
        let err = String::from_utf8_lossy(&output.stderr);
        assert_eq!(
            (output.status.code(), &*out, &*err),
            (Some(3), &*format!("input\n{}\n", task.id), "error\n")
        );
    }
    assert_eq!(run(exec("hello", "kill -9 $$"), "").status.code(), Some(137));
    let many = run(exec("hello", "cat"), &"0123456789abcdef".repeat(64 * 1024));
    assert_eq!(many.stdout.len(), 1 << 20);

    // `script` gives `disco` a terminal.
    let mut terminal = Command::new("script");
    let shell = format!(
        "{} --dir {} exec hello sh -c 'tty; test -t 0 -a -t 1 && echo yes'",
        testkit::programs::disco().display(),
        project.path().display()
    );
    terminal.args(["-qec", &shell, "/dev/null"]);
    let output = run(terminal, "");
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && out.contains("/dev/pts/") && out.contains("yes"), "{out}");

    for (task, error) in
        [("hello.999", "no task of `hello.999` runs"), ("hello", "no-such-program")]
    {
        let output = run(disco(&["exec", task, "no-such-program"]), "");
        let err = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && err.contains(error), "{err}");
    }

    let there = tempfile::tempdir().expect("a temporary folder");
    let notes = project.path().join("notes");
    let copy = there.path().join("copy");
    fs::create_dir(&notes)
        .and_then(|()| fs::write(notes.join("one"), "1".repeat(100_000)))
        .expect("the disk works");
    let beside = format!("hello:{}", copy.display());
    project.ok(&["cp", &notes.display().to_string(), &beside]);
    assert_eq!(
        fs::read(copy.join("one")).expect("the file was copied to the machine").len(),
        100_000
    );
    let back = project.path().join("back");
    project.ok(&["cp", &format!("{beside}/one"), &back.display().to_string()]);
    assert_eq!(fs::read(&back).expect("the file was copied back").len(), 100_000);
    let missing = project.disco(&["cp", &format!("{beside}/two"), &back.display().to_string()]);
    assert!(!missing.status.success() && back.exists(), "an existing file must not be replaced");
    down(&project);
}
