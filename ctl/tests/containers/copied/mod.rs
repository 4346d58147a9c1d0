//! Tests making and restoring copies (backups) of volumes. The test in this file copies the volume
//! of a running service to another node. Then it kills the volume's node, and checks that the
//! service continues with the copy. The nodes run containers, so the tests need root.

mod bucket;
mod damage;
mod killed;
mod lost;
mod options;
mod postgres;
mod property;
mod restored;
mod sizes;
mod stranded;

use serde_json::Value;
use std::{fs, path::PathBuf, time::Duration};
use testkit::{
    image::archive,
    project::{Project, kill_together, text},
    wait::wait_until,
};

const SOON: Duration = Duration::from_secs(40);

/// The service `db` appends numbered lines to two files: each line first to `a`, then to `b`. So at
/// every moment, `a` has as many lines as `b`, or one more. Each line contains the id of the task
/// that wrote it. So if a line is lost, a later task cannot hide the loss by writing the same line
/// again.
const SCRIPT: &str = r#"
export async function init() { return new Cluster({ name: 'example', provider: await LocalProvider.init({ name: 'l' }) }) }
export function configure(cluster) {
  const write = "/busybox cp /data/a /data/b; n=$(/busybox wc -l </data/a || echo 0); " +
    "while :; do n=$((n+1)); l=$(printf '%15s %15s' $n $DISCO_TASK); echo \"$l\" >>/data/a; echo \"$l\" >>/data/b; /busybox usleep 2000; done";
  // options
  cluster.service("db", { image: "app", stop: { signal: "SIGKILL" }, volumes: ["data:/data"], command: ["/busybox", "sh", "-c", write] });
}
"#;

/// Returns the line counts of the files `a` and `b` of the running service.
fn written(project: &Project) -> Option<(usize, usize)> {
    let task = project.tasks("db").pop().filter(|task| task.pid != 0)?;
    let lines = |name: &str| {
        fs::read_to_string(format!("/proc/{}/root/data/{name}", task.pid))
            .ok()
            .map(|text| text.lines().count())
    };
    // The service keeps writing during these reads. Read `b` before `a`, so that `b` never seems
    // longer than `a`.
    let second = lines("b")?;
    Some((lines("a")?, second))
}

fn volumes(project: &Project) -> Vec<Value> {
    let listed = project.ok(&["volume", "ls", "--json"]);
    serde_json::from_str(&listed).expect("the output is JSON")
}

/// The folder of a volume on its node.
fn folder_of(project: &Project, name: &str) -> PathBuf {
    let volume: Value = serde_json::from_str(&project.ok(&["volume", "inspect", name, "--json"]))
        .expect("the output is JSON");
    volume["path"].as_str().expect("a path").into()
}

/// Bytes that cannot be compressed.
fn noise(kib: usize) -> Vec<u8> {
    (0..kib).flat_map(|_| disco_pki::random_bytes::<1024>()).collect()
}

/// Inserts `options` into the script's `configure()`, and applies the script.
fn declare(project: &Project, options: &str) {
    project.write("cluster.js", &SCRIPT.replace("// options", options));
    project.ok(&["apply", "--yes"]);
}

/// Runs a command that must fail with an error that contains `words`.
fn fails(project: &Project, args: &[&str], words: &str) {
    let output = project.disco(args);
    assert!(
        !output.status.success() && text(&output.stderr).contains(words),
        "{args:?}: {}",
        text(&output.stderr)
    );
}

/// Creates a cluster of three nodes, and waits until the service `db` writes to its volume.
fn writing() -> Project {
    let project = Project::new();
    let folder = tempfile::tempdir().expect("a temporary folder");
    project.write("cluster.js", &SCRIPT.replace("cluster.service", "if (false) cluster.service"));
    project.ok(&["bootstrap", "--yes"]);
    project.ok(&["image", "push", "app", &archive(folder.path(), "page").display().to_string()]);
    declare(&project, "");
    wait_until(
        SOON,
        "the service to write",
        || written(&project).is_some_and(|(lines, _)| lines > 100),
        || project.tell(),
    );
    project
}

#[test]
fn a_service_goes_on_with_the_copy_of_its_volume_when_its_node_is_lost() {
    let project = writing();
    let at_first = written(&project).expect("it runs").1;
    let deleted = folder_of(&project, "data").join("deleted");
    fs::write(&deleted, "by mistake").expect("the disk works");
    project.ok(&["volume", "backup", "data"]);
    fs::remove_file(deleted).expect("it was made");
    project.ok(&["volume", "backup", "data"]);
    let [volume] = &volumes(&project)[..] else { panic!("there is one volume") };
    let lost = volume["node"].as_str().expect("a node id").to_owned();
    let copies = &volume["copies"][0];
    assert!(
        copies["node"] != lost.as_str()
            && copies["at_ms"].as_u64().is_some()
            && copies["problem"].is_null(),
        "{volume}"
    );

    // Restore the copy as a second volume, and check that both files were copied at the same
    // moment.
    project.ok(&["volume", "restore", "data", "--as", "old"]);
    let path = folder_of(&project, "old");
    let lines = |name: &str| {
        fs::read_to_string(path.join(name)).expect("the copy has the file").lines().count()
    };
    let first = lines("a");
    let second = lines("b");
    assert!(
        first >= at_first && first - second <= 1,
        "{first} and {second} lines, {at_first} before the copy"
    );

    // Restore the earlier of the two copies. `--at` selects it by the time that
    // `disco volume copies` shows.
    let listed = project.ok(&["volume", "copies", "data"]);
    let [_, earlier, _] = listed.lines().collect::<Vec<_>>()[..] else {
        panic!("there are two copies: {listed}")
    };
    project.ok(&[
        "volume",
        "restore",
        "data",
        "--as",
        "older",
        "--at",
        earlier.split("  ").next().expect("a time"),
    ]);
    let older = fs::read_to_string(folder_of(&project, "older").join("a"))
        .expect("the copy has the file")
        .lines()
        .count();
    assert!(
        (at_first..=first).contains(&older)
            && folder_of(&project, "older").join("deleted").exists(),
        "{older} lines"
    );
    fails(
        &project,
        &["volume", "restore", "data", "--at", "1d", "--yes"],
        "no backup from that time or before",
    );

    // Rename the node's `discod` executable, so that the cluster cannot restart the node after the
    // kill.
    let address = project.tasks("db")[0].address.clone();
    let program = project.instance_at(&address).join("discod");
    let away = program.with_extension("away");
    fs::rename(&program, &away).expect("the instance has its own program");
    kill_together(&project.processes_of(&address));
    let is_lost = || {
        text(&project.disco(&["volume", "ls"]).stdout)
            .contains("`disco volume restore data` restores the backup")
    };
    wait_until(SOON, "the cluster to notice that the node is lost", is_lost, || project.tell());
    project.ok(&["volume", "restore", "data", "--yes"]);
    let goes_on = || written(&project).is_some_and(|(lines, _)| lines > first);
    wait_until(SOON, "the service to continue from the copy", goes_on, || project.tell());

    // Bring the node back. It still has the old volume, but tasks must not use it.
    fs::rename(&away, &program).expect("the instance has its own program");
    project.wait_for_managers(3, SOON);
    wait_until(
        SOON,
        "the old task to be forgotten",
        || project.tasks("db").len() == 1,
        || project.tell(),
    );
    let listed = text(&project.disco(&["volume", "ls"]).stdout);
    assert!(listed.contains("replaced by a backup"), "{listed}");
    assert!(project.tasks("db")[0].node != lost, "{listed}");
    project.ok(&["destroy", "--yes"]);
}
