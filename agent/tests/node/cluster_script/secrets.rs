//! Tests secrets on two real nodes: a task gets its secret, no file contains the secret in plain
//! text, and the task still gets the secret when it restarts while no manager is running.

use crate::cluster_script::rig::{leader, load, script};
use disco_runner::{end_recorded, record::all_in};
use proto::v1::{self, project_write::Change, write_request::Op};
use std::{fs, path::Path, time::Duration};
use testkit::{
    daemon::Daemon,
    wait::{BOUND, until},
};

const PLAIN: &str = "hunter2";

fn set(node: &Daemon, value: &str) {
    let change = Some(Change::SecretSet(v1::SecretSet { name: "db".into(), value: value.into() }));
    node.write(Op::Project(v1::ProjectWrite { project: String::new(), change }))
        .expect("the leader answers");
}

/// Waits until this node runs a task that has `value` in its environment (proc_pid_environ(5)).
fn until_started_with(node: &Daemon, value: &str) {
    until(&format!("a task with the secret {value}; the log: {}", node.log()), BOUND, || {
        let running =
            all_in(&node.data().join("tasks")).ok()?.into_iter().filter(|task| task.exit.is_none());
        let mut environments =
            running.filter_map(|task| fs::read(format!("/proc/{}/environ", task.pid)).ok());
        let expected = format!("PASSWORD={value}");
        environments
            .any(|variables| {
                variables.split(|byte| *byte == 0).any(|variable| variable == expected.as_bytes())
            })
            .then_some(())
    });
}

/// Searches this folder recursively for files that contain the secret in plain text.
fn leaks(folder: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let entries = match fs::read_dir(folder) {
        // The node has removed the folder of a task meanwhile.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return found,
        entries => entries.expect("the disk works"),
    };
    for entry in entries.flatten() {
        let path = entry.path();
        let kind = entry.file_type().expect("the disk works");
        if kind.is_dir() {
            found.extend(leaks(&path));
        } else if kind.is_file()
            && fs::read(&path)
                .is_ok_and(|bytes| bytes.windows(PLAIN.len()).any(|part| part == PLAIN.as_bytes()))
        {
            found.push(path.display().to_string());
        }
    }
    found
}

#[test]
fn a_task_has_its_secret_also_when_its_node_starts_alone() {
    let mut manager = leader();
    let config = format!(
        "name = \"n2\"\ntoken = \"{}\"\nseeds = [\"{}\"]\nalone_after = \"1s\"\n",
        manager.token("worker"),
        manager.address
    );
    let mut worker = Daemon::new(&config);
    worker.start();
    manager.until("two nodes are ready", |status| {
        status.nodes.iter().filter(|node| node.state == "ready").count() == 2
    });
    manager
        .write(Op::NodeDrain(v1::NodeDrain { node: "n1".into(), drain: true }))
        .expect("the leader answers");
    let declares = r#"cluster.service("db", { command: ["sleep", "1000"], env: { PASSWORD: secret("db") } });"#;
    load(&manager, &script(&format!("export function configure(cluster) {{ {declares} }}")));
    manager.until("the service waits", |status| {
        status.problems.iter().any(|problem| problem.contains("`disco secret set db`"))
    });

    let first = format!("{PLAIN}-1");
    let second = format!("{PLAIN}-2");
    set(&manager, &first);
    until_started_with(&worker, &first);
    set(&manager, &second);
    until_started_with(&worker, &second);
    manager.until("the update is done", |status| {
        status.services.iter().all(|service| service.roll == "done" && service.tasks.len() == 1)
    });
    assert_eq!(
        [leaks(manager.folder()), leaks(worker.folder())].concat(),
        Vec::<String>::new(),
        "the secret was found in plain text"
    );

    // Simulate a power cut: all processes end at once, and only the worker restarts.
    manager.kill();
    worker.kill();
    end_recorded(&worker.data().join("tasks"), Duration::ZERO)
        .expect("this test may end its tasks");
    worker.start();
    until_started_with(&worker, &second);
}
