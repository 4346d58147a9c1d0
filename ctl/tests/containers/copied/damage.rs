//! Tests what happens if files are lost on a node that keeps running: a part of a copy, or the
//! folder of a volume.

use crate::copied::{SOON, fails, folder_of, noise, volumes, writing, written};
use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
};
use testkit::wait::wait_until;

/// The length and the path of the largest file in this folder and below it.
fn largest_file(path: &Path) -> Option<(u64, PathBuf)> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().filter_map(|entry| largest_file(&entry.path())).max(),
        Err(_) => Some((path.metadata().ok()?.len(), path.to_owned())),
    }
}

#[test]
fn a_damaged_copy_is_made_again_and_a_volume_without_its_folder_waits_for_it() {
    let project = writing();
    let photo = noise(2048);
    let folder = folder_of(&project, "data");
    fs::write(folder.join("photo"), &photo).expect("the disk works");
    project.ok(&["volume", "backup", "data"]);
    let copies = volumes(&project)[0]["copies"][0].clone();
    let status = project.status().expect("the cluster answers");
    let keeper = status["nodes"]
        .as_array()
        .expect("a list")
        .iter()
        .find(|node| node["id"] == copies["node"])
        .expect("it is a node");
    let instance = project.instance_at(
        keeper["address"]
            .as_str()
            .and_then(|address| address.split(':').next())
            .expect("an address"),
    );
    let (_, pack) = largest_file(&instance.join("data/copies")).expect("the node has a pack");
    fs::File::options()
        .write(true)
        .open(pack)
        .and_then(|pack| pack.write_all_at(&[0; 16], 1 << 20))
        .expect("the disk works");

    // The next copy notices the damage by itself. The damaged copy still gives back its other
    // files, but does not replace the volume.
    project.ok(&["volume", "backup", "data"]);
    let listed = project.ok(&["volume", "copies", "data"]);
    let [_, damaged, sound] = listed.lines().collect::<Vec<_>>()[..] else {
        panic!("there are two copies: {listed}")
    };
    assert!(damaged.contains("may be damaged") && !sound.contains("damaged"), "{listed}");
    let at = damaged.split("  ").next().expect("a time");
    fails(
        &project,
        &["volume", "restore", "data", "--at", at, "--yes"],
        "`--as NAME` restores the readable files",
    );
    fails(
        &project,
        &["volume", "restore", "data", "--at", at, "--as", "rest"],
        "1 of the backup's files or folders cannot be read: \"photo\"",
    );
    let rest = folder_of(&project, "rest");
    assert!(rest.join("a").exists() && !rest.join("photo").exists());

    fs::rename(&folder, folder.with_file_name("away")).expect("the disk works");
    assert!(
        Command::new("kill")
            .args(["-KILL", &project.tasks("db")[0].pid.to_string()])
            .status()
            .is_ok_and(|status| status.success())
    );
    let is_named = || {
        project.status().is_some_and(|status| {
            status["problems"].to_string().contains("the folder of volume data is gone")
        })
    };
    wait_until(SOON, "the status to name the volume", is_named, || project.tell());
    fails(&project, &["volume", "backup", "data"], "its folder is gone");
    assert!(!folder.exists());
    project.ok(&["volume", "restore", "data", "--yes"]);
    wait_until(
        SOON,
        "the service to continue from the copy",
        || written(&project).is_some(),
        || project.tell(),
    );
    assert!(
        fs::read(folder_of(&project, "data").join("photo")).is_ok_and(|restored| restored == photo)
    );
}
