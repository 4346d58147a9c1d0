//! Tests the volume option `on_loss`, which restores a volume from its newest copy (backup) when
//! the volume's node is lost.
//! In this test, the daemon on the volume's node hangs, but the service's task keeps running. The
//! runner must end this task before the cluster replaces the volume. Otherwise two tasks would
//! write at the same time.

use crate::copied::{SOON, declare, folder_of, volumes, writing, written};
use std::{fs, process::Command, time::Instant};
use testkit::{
    project::{is_running, name},
    wait::wait_until,
};

fn signal(which: &str, pid: u32) {
    assert!(
        Command::new("kill")
            .args([which, &pid.to_string()])
            .status()
            .is_ok_and(|status| status.success())
    );
}

#[test]
fn a_service_goes_on_with_its_copy_by_itself_and_never_has_two_writers() {
    let project = writing();
    let first = project.tasks("db")[0].pid;
    declare(&project, r#"cluster.volume("data", { on_loss: { restore: "20s" } });"#);
    let has_lease =
        || !is_running(first) && project.tasks("db").len() == 1 && written(&project).is_some();
    wait_until(SOON, "the service to start again with a lease", has_lease, || project.tell());
    assert!(
        project
            .ok(&["status"])
            .contains("`on_loss` could not restore volume data now: data has no backup"),
        "{}",
        project.tell()
    );
    project.ok(&["volume", "backup", "data"]);
    wait_until(
        SOON,
        "the standby to have the copy",
        || volumes(&project)[0]["standby"]["ready"] == true,
        || project.tell(),
    );
    fs::write(folder_of(&project, "data").join("later"), "caught up").expect("the disk works");
    project.ok(&["volume", "backup", "data"]);
    let standby = volumes(&project)[0]["standby"]["node"].clone();
    let old = folder_of(&project, "data");
    let task = project.tasks("db").remove(0);
    let number = volumes(&project)[0]["number"].clone();

    // Rename the node's `discod` executable, so that the provider cannot restart the hanging
    // daemon.
    let instance = project.instance_at(&task.address);
    let program = instance.join("discod");
    let away = instance.join("discod.away");
    fs::rename(&program, &away).expect("the instance has its own program");
    signal("-STOP", project.pid(&name(&instance)).expect("the daemon runs"));
    let began = Instant::now();
    let is_replaced = || {
        let is_replaced = project
            .status()
            .is_some_and(|status| status["volumes"][0]["number"].as_u64() > number.as_u64());
        assert!(
            !is_replaced || !is_running(task.pid),
            "the old task must end before the volume is replaced"
        );
        is_replaced
    };
    wait_until(SOON, "the backup to take the place of the volume", is_replaced, || project.tell());
    println!("the backup has taken over after {:?}", began.elapsed());
    let new = folder_of(&project, "data");
    let left = fs::read(old.join("a")).expect("the old volume has the file");
    assert!(volumes(&project)[0]["node"] == standby && new.join("later").exists());
    let length = || fs::metadata(new.join("a")).expect("the copy has the file").len();
    let copied = length();
    wait_until(
        SOON,
        "the service to continue from the copy",
        || length() > copied,
        || project.tell(),
    );
    assert!(project.tell().contains("volume data lacks acknowledged writes"), "{}", project.tell());
    project.ok(&["volume", "accept", "data"]);

    // Bring the node back. Its old volume must stay unchanged, and tasks must not use that volume.
    fs::rename(&away, &program).expect("the instance has its own program");
    if let Some(pid) = project.pid(&name(&instance)) {
        signal("-CONT", pid);
    }
    project.wait_for_managers(3, SOON);
    wait_until(
        SOON,
        "the old task to be forgotten",
        || project.tasks("db").len() == 1,
        || project.tell(),
    );
    assert!(
        project.tasks("db")[0].node != task.node
            && project.ok(&["volume", "ls"]).contains("replaced by a backup")
    );
    assert!(fs::read(old.join("a")).is_ok_and(|now| now == left), "the old volume must not change");
}
