//! Tests a volume's backup options, and the commands `disco volume move` and
//! `disco volume restore --from`.

use crate::copied::{SOON, declare, fails, folder_of, noise, volumes, writing, written};
use std::{fs, time::Instant};
use testkit::wait::wait_until;

#[test]
fn copies_follow_their_options_a_move_takes_all_files_and_a_folder_replaces_them() {
    let project = writing();
    declare(
        &project,
        r#"cluster.backups({ rate: "1MiB" });
           cluster.volume("data", { backup: { before: ["/busybox", "cp", "/data/rows", "/data/dump"], skip: ["rows"], pause: "1m" } });"#,
    );
    fails(&project, &["volume", "backup", "data"], "exit code 1 (`disco logs` has its output)");
    assert!(
        project
            .ok(&["status"])
            .contains("volume data was not backed up: `backup.before` has failed"),
        "{}",
        project.tell()
    );
    let rows = noise(1536);
    let old = folder_of(&project, "data");
    fs::write(old.join("rows"), &rows).expect("the disk works");
    // A backup pauses the service's task for a moment. It must also pause a program that
    // `disco exec` has started in that task.
    let write = [
        "db",
        "/busybox",
        "sh",
        "-c",
        "while :; do echo >>/data/c; echo >>/data/z; /busybox usleep 100; done",
    ];
    let mut exec = project.command(&["exec"]).args(write).spawn().expect("disco starts");
    wait_until(SOON, "the program to write", || old.join("z").exists(), || project.tell());
    let began = Instant::now();
    project.ok(&["volume", "backup", "data"]);
    assert!(
        began.elapsed().as_millis() > 2_700,
        "writing and reading back the data must respect the declared rate"
    );
    exec.kill().and_then(|()| exec.wait()).expect("it is a child of this process");
    project.ok(&["volume", "restore", "data", "--as", "seen"]);
    let seen = folder_of(&project, "seen");
    assert!(
        fs::read(seen.join("dump")).is_ok_and(|dump| dump == rows) && !seen.join("rows").exists()
    );
    let [first, second] =
        ["c", "z"].map(|name| fs::metadata(seen.join(name)).expect("the copy has the file").len());
    assert!(first == second || first == second + 1, "{first} and {second} lines");

    // Move the volume to the node that stores its copies. Volume and copies are then on the same
    // node, so the cluster must automatically make a new copy on another node.
    let keeper = volumes(&project)[0]["copies"][0]["node"].as_str().expect("a node id").to_owned();
    let began = Instant::now();
    project.ok(&["volume", "move", "data", &keeper, "--yes"]);
    println!("the move took {:?}", began.elapsed());
    let new = folder_of(&project, "data");
    assert!(new != old && fs::read(new.join("rows")).is_ok_and(|moved| moved == rows));
    let is_elsewhere = || volumes(&project)[0]["copies"][1]["at_ms"].is_u64();
    wait_until(SOON, "a backup on another node", is_elsewhere, || project.tell());

    let saved = tempfile::tempdir().expect("a temporary folder");
    fs::write(saved.path().join("a"), "saved\n".repeat(100_000)).expect("the disk works");
    project.ok(&[
        "volume",
        "restore",
        "data",
        "--from",
        &saved.path().display().to_string(),
        "--yes",
    ]);
    wait_until(
        SOON,
        "the service to continue",
        || written(&project).is_some_and(|(lines, _)| lines > 100_000),
        || project.tell(),
    );
    assert!(
        volumes(&project)[0]["node"] == keeper.as_str()
            && !folder_of(&project, "data").join("rows").exists()
            && new.join("rows").exists()
    );
}
