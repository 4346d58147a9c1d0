//! Tests how a second project folder gets access to a cluster that another folder created. Also
//! tests how the second folder regains access after the certificate authority (CA) has been
//! replaced.

use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
    time::Duration,
};
use testkit::{
    project::{Project, text},
    wait::wait_until,
};

const SOON: Duration = Duration::from_secs(30);

/// Runs `disco` in a folder that did not create the cluster.
fn elsewhere(folder: &Path, args: &[&str]) -> Output {
    Command::new(testkit::programs::disco())
        .args(args)
        .arg("--dir")
        .arg(folder)
        .env("NO_COLOR", "1")
        .stdin(Stdio::null())
        .output()
        .expect("disco starts")
}

fn refused(output: &Output, words: &[&str]) {
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(words.iter().all(|word| said.contains(word)), "expected all of {words:?} in: {said}");
}

#[test]
fn another_folder_gets_access_and_keeps_it_after_the_ca_was_replaced() {
    let project = Project::new();
    project.ok(&["bootstrap", "--yes"]);
    project.wait_for_managers(3, SOON);
    let colleague = tempfile::tempdir().expect("a temporary folder");
    let there = colleague.path().join("lab");
    let issue = |args: &[&str]| {
        project.ok(&[&["ca", "issue", there.to_str().expect("the path is UTF-8")], args].concat())
    };
    issue(&[]);
    let mode = |name: &str| {
        use std::os::unix::fs::PermissionsExt as _;
        fs::metadata(there.join(".disco").join(name))
            .expect("the file was written")
            .permissions()
            .mode()
            & 0o777
    };
    assert_eq!(
        (mode(""), mode("admin.key")),
        (0o700, 0o600),
        "other users must not be able to read the file"
    );
    assert!(elsewhere(&there, &["kv", "set", "from", "colleague"]).status.success());
    assert_eq!(project.ok(&["kv", "get", "from"]), "colleague\n");

    // The colleague's folder has no record of the cluster's machines. `disco` must not conclude
    // from this that the cluster has no machines.
    for file in ["client.js", "cluster.js", "server.js"] {
        fs::copy(project.path().join(file), there.join(file)).expect("this test made the folder");
    }
    for command in ["bootstrap", "destroy"] {
        refused(
            &elsewhere(&there, &[command, "--yes"]),
            &["this folder did not create the machines of cluster `example`", "hint: "],
        );
    }
    let others = project.running().into_iter().filter(|(instance, _)| instance != "i-1");
    project.kill_majority(&Vec::from_iter(others));
    let not_confirmed = |output: &Output| text(&output.stderr).contains("nothing was changed");
    let asked = || not_confirmed(&elsewhere(&there, &["recover"]));
    wait_until(SOON, "`disco recover` to ask for consent", asked, || {
        text(&elsewhere(&there, &["recover"]).stderr)
    });
    project.ok(&["bootstrap", "--yes"]);
    project.wait_for_managers(3, SOON);

    project.ok(&["ca", "rotate", "--yes"]);
    refused(
        &elsewhere(&there, &["status"]),
        &["its certificate is refused", "hint: ", "`disco ca issue DIR`"],
    );
    let key = || fs::read(there.join(".disco/admin.key")).expect("the file was written");
    let before = key();
    issue(&[]);
    assert!(elsewhere(&there, &["kv", "get", "from"]).status.success());
    assert_eq!(key(), before, "the administrator must keep the same key");

    // Over a node's control socket, `disco ca issue` needs no certificate. The command refuses a
    // target folder that belongs to another cluster.
    let socket = project.path().join(".disco/instances/i-2/data/control.sock");
    let third = colleague.path().join("third");
    let issue_by_socket = || {
        Command::new(testkit::programs::disco())
            .args(["ca", "issue"])
            .arg(&third)
            .arg("--socket")
            .arg(&socket)
            .output()
            .expect("disco starts")
    };
    let by_socket = issue_by_socket();
    assert!(by_socket.status.success(), "{}", text(&by_socket.stderr));
    assert!(elsewhere(&third, &["kv", "get", "from"]).status.success());
    let cluster = third.join(".disco/cluster.json");
    let mut file: serde_json::Value =
        serde_json::from_slice(&fs::read(&cluster).expect("the file was written"))
            .expect("the file is JSON");
    file["id"] = "00000000000000aa".into();
    fs::write(&cluster, file.to_string()).expect("this test made the folder");
    let by_socket = issue_by_socket();
    assert!(
        text(&by_socket.stderr).contains("but this folder to 00000000000000aa"),
        "{}",
        text(&by_socket.stderr)
    );
    a_colleague_is_revoked(&project, &there);
    project.ok(&["destroy", "--yes"]);
}

/// Returns three values for each administrator: the name, who issued the certificate, and whether
/// this folder uses that certificate.
fn admins(project: &Project) -> Vec<(String, String, bool)> {
    let listed: serde_json::Value =
        serde_json::from_str(&project.ok(&["ca", "ls", "--json"])).expect("the output is JSON");
    let text =
        |value: &serde_json::Value| value.as_str().expect("the value is a string").to_owned();
    let admin = |admin: &serde_json::Value| {
        (text(&admin["name"]), text(&admin["issued_by"]), admin["own"] == true)
    };
    listed.as_array().expect("a list").iter().map(admin).collect()
}

fn a_colleague_is_revoked(project: &Project, there: &Path) {
    let listed = admins(project);
    let names: Vec<&str> = listed.iter().map(|(name, _, _)| name.as_str()).collect();
    let [(own, by, true), (_, let_in_by, false), (_, by_socket, false)] = &listed[..] else {
        panic!("{listed:?}")
    };
    assert_eq!(names[1..], ["lab", "third"], "administrators must be named after their folders");
    assert!(
        by.starts_with("bootstrap, ")
            && let_in_by == own
            && by_socket.starts_with("control.sock of "),
        "{listed:?}"
    );
    assert!(
        project
            .ok(&["ca", "ls"])
            .lines()
            .any(|line| line.starts_with(own) && line.ends_with("this folder"))
    );

    refused(
        &project.disco(&["ca", "revoke", "nobody"]),
        &["there is no administrator `nobody`", "`disco ca ls`"],
    );
    project.ok(&["ca", "revoke", "lab"]);
    let is_refused = || {
        text(&elsewhere(there, &["status"]).stderr)
            .contains("this administrator's certificate was revoked")
    };
    wait_until(SOON, "every node to refuse the revoked certificate", is_refused, || {
        text(&elsewhere(there, &["status"]).stderr)
    });
    refused(&elsewhere(there, &["status"]), &["hint: ", "`disco ca issue DIR`"]);
    let folder = there.to_str().expect("the path is UTF-8");
    refused(&project.disco(&["ca", "issue", folder]), &["key was revoked", "remove `admin.key`"]);
    fs::remove_file(there.join(".disco/admin.key")).expect("the file exists");
    project.ok(&["ca", "issue", folder, "--name", "anna"]);
    assert!(
        elsewhere(there, &["kv", "get", "from"]).status.success(),
        "an administrator with a new key must be accepted"
    );

    for name in ["anna", "third"] {
        project.ok(&["ca", "revoke", name]);
    }
    refused(
        &project.disco(&["ca", "revoke", own]),
        &["is the last administrator", "--socket", "nothing was changed"],
    );
    assert_eq!(admins(project).len(), 1);
}

#[test]
fn a_forced_rotation_excludes_absent_nodes_and_their_logs_say_why() {
    let project = Project::new();
    project.ok(&["bootstrap", "--yes"]);
    project.ok(&["scale", "4"]);
    let status = project.status().expect("the node answers");
    let worker = status["nodes"]
        .as_array()
        .expect("a list")
        .iter()
        .find(|n| n["role"] == "worker")
        .expect("the fourth node is listed")
        .clone();
    let name = worker["name"].as_str().expect("the value is a name");
    let instance = worker["instance"].as_str().expect("the node has an instance");
    project.ok(&["instance", "stop", instance]);
    wait_until(SOON, "the worker to stop", || project.pid(instance).is_none(), || project.tell());

    let waits = project.disco(&["ca", "rotate", "--yes", "--wait", "6s"]);
    refused(
        &waits,
        &["is not replaced yet", &format!("{name} is not ready"), "--force continues without them"],
    );
    let forced = project.disco(&["ca", "rotate", "--yes", "--wait", "6s", "--force"]);
    let said = text(&forced.stderr);
    assert!(forced.status.success(), "{said}");
    assert_eq!(
        said.matches(&format!("continuing without {name}")).count(),
        1,
        "the command must name the absent node once: {said}"
    );
    project.ok(&["kv", "set", "k", "v"]);

    project.ok(&["instance", "start", instance]);
    let log = project.path().join(".disco/instances").join(instance).join("discod.log");
    let has_reported = || {
        fs::read_to_string(&log)
            .is_ok_and(|log| log.contains("do not accept each other's certificates"))
    };
    wait_until(SOON, "the node to say why it is alone", has_reported, || {
        fs::read_to_string(&log).unwrap_or_default()
    });
    project.ok(&["node", "rm", name, "--yes"]);
    let replaced = || {
        let Some(status) = project.status() else { return false };
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        nodes.len() == 4 && nodes.iter().all(|n| n["state"] == "ready" && n["name"] != name)
    };
    wait_until(SOON, "a new node in its place", replaced, || project.tell());
    project.ok(&["destroy", "--yes"]);
}
