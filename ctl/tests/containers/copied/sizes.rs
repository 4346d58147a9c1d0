//! Tests a volume that has a size limit (the option `size`): the test copies, moves, restores,
//! imports and deletes it. Such a volume is a file that contains a file system, mounted through a
//! loop device.

use crate::copied::{SCRIPT, SOON, declare, fails, folder_of, noise, volumes, writing, written};
use std::fs;
use testkit::{project::Project, wait::wait_until};

/// Counts the loop devices whose backing file is in this project's folder.
fn loop_devices(project: &Project) -> usize {
    let devices = fs::read_dir("/sys/block").expect("sysfs is mounted").flatten();
    let files = devices
        .filter_map(|device| fs::read_to_string(device.path().join("loop/backing_file")).ok());
    // Compare only the folder's name, not its full path. If the backing file was opened through a
    // mount that no longer exists, the kernel shows only the end of the path.
    let folder = project.path().file_name().expect("the folder has a name").to_string_lossy();
    files.filter(|file| file.contains(&*folder)).count()
}

/// Waits until the volume has a size of `mib` MiB and the service has written more than `lines`
/// lines. Returns the number of lines.
fn goes_on(project: &Project, mib: u64, lines: usize) -> usize {
    let has_size = || {
        fs::metadata(folder_of(project, "data"))
            .is_ok_and(|file| file.is_file() && file.len() == mib << 20)
    };
    wait_until(SOON, "the volume to have its size", has_size, || project.tell());
    let writes =
        || project.tasks("db").len() == 1 && written(project).is_some_and(|(_, now)| now > lines);
    wait_until(SOON, "the service to write", writes, || project.tell());
    written(project).expect("it runs").1
}

#[test]
fn a_volume_keeps_its_size_wherever_its_data_goes_and_nothing_stays_mounted() {
    let project = writing();
    let lines = written(&project).expect("it runs").1;
    let photo = noise(5 << 10);
    fs::write(folder_of(&project, "data").join("photo"), &photo).expect("the disk works");
    project.write(
        "cluster.js",
        &SCRIPT.replace("// options", r#"cluster.volume("more", { disk: "1GiB" });"#),
    );
    fails(
        &project,
        &["apply", "--yes"],
        "`disk` needs a cluster on AWS; leave it out, or limit the volume with `size`",
    );
    // Start a very slow copy, then change the volume's size. The task is down during the change, so
    // the change must not wait for this copy to finish.
    declare(&project, r#"cluster.backups({ rate: "64KiB" });"#);
    let mut copy = project.spawn(&["volume", "backup", "data"]);
    let lock = folder_of(&project, "data").with_file_name(".data.1.lock");
    wait_until(SOON, "the backup to begin", || lock.exists(), || project.tell());
    declare(&project, r#"cluster.volume("data", { size: "32MiB" });"#);
    assert!(folder_of(&project, "data").is_file(), "`disco apply` must wait for the change");
    let lines = goes_on(&project, 32, lines);
    assert_eq!(
        project.status().expect("the cluster answers")["services"][0]["tasks"][0]["restarts"],
        0,
        "{}",
        project.tell()
    );
    assert!(copy.wait().is_ok_and(|status| status.success()), "{}", project.tell());
    fails(
        &project,
        &["exec", "db", "/busybox", "fallocate", "-l", "33554432", "/data/large"],
        "No space left",
    );
    project.ok(&["exec", "db", "/busybox", "rm", "/data/large"]);
    assert_eq!(volumes(&project)[0]["size"], 32 << 20);
    assert!(project.ok(&["volume", "inspect", "data"]).contains("in 3 files"));

    // Shrink the file, to speed up the rest of the test.
    project.ok(&["exec", "db", "/busybox", "truncate", "-s", "4096", "/data/photo"]);
    project.ok(&["volume", "backup", "data"]);
    project.ok(&["volume", "restore", "data", "--as", "plain"]);
    assert!(
        fs::read(folder_of(&project, "plain").join("photo"))
            .is_ok_and(|found| found == photo[..4096])
    );
    let keeper = volumes(&project)[0]["copies"][0]["node"].as_str().expect("a node id").to_owned();
    project.ok(&["volume", "move", "data", &keeper, "--yes"]);
    goes_on(&project, 32, lines);
    project.ok(&["exec", "db", "/busybox", "test", "-s", "/data/photo"]);

    let saved = tempfile::tempdir().expect("a temporary folder");
    let import =
        ["volume", "restore", "data", "--from", &saved.path().display().to_string(), "--yes"];
    fs::write(saved.path().join("a"), "saved\n".repeat(6 << 20)).expect("the disk works");
    fails(&project, &import, "does not fit into the volume's `size` of 32 MiB");
    fs::write(saved.path().join("a"), "saved\n".repeat(100_000)).expect("the disk works");
    let old = (folder_of(&project, "data"), format!("data.{}", volumes(&project)[0]["number"]));
    project.ok(&import);
    goes_on(&project, 32, 100_000);
    project.ok(&["volume", "rm", &old.1, "--yes"]);
    wait_until(
        SOON,
        "the old data to be deleted",
        || !old.0.exists() && loop_devices(&project) == 1,
        || project.tell(),
    );
    project.ok(&["destroy", "--yes"]);
    wait_until(SOON, "the loop device to be free", || loop_devices(&project) == 0, String::new);
}
