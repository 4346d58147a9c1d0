//! Tests storing copies (backups) of volumes in an S3 bucket. The Python library moto simulates S3.
//! Request signatures are not checked here, because moto miscalculates the signature of a request
//! that lists a folder. `sigv4-ec2/tests/cloud/s3.rs` tests the signatures.

use crate::copied::{SOON, declare, fails, folder_of, noise, volumes, writing};
use std::{fs, process::Command};
use testkit::{
    bucket::Storage,
    input::{PASSPHRASE, with_line},
    project::text,
    wait::wait_until,
};

#[test]
fn a_volume_comes_back_from_its_bucket_with_disco_and_with_restic() {
    let storage = Storage::start();
    let project = writing();
    let endpoint = &storage.endpoint;
    project.write(
        "cluster.js",
        &super::SCRIPT.replace("// options", "cluster.backups({ to: 's3' });"),
    );
    fails(&project, &["apply", "--yes"], "needs a cluster on AWS");
    let said = with_line(
        project.command(&["backup", &project.path().join("lab.age").display().to_string()]),
        PASSPHRASE,
    );
    assert!(
        said.as_ref().is_ok_and(
            |said| said.contains("not saved, so a restore needs their sources: app:latest")
        ),
        "{said:?}"
    );
    project.ok(&["secret", "rm", "disco backup"]);
    declare(
        &project,
        &format!("cluster.backups({{ to: 's3://copies/lab', endpoint: '{endpoint}' }});"),
    );
    fails(&project, &["volume", "backup", "data"], "`disco secret set s3`");
    with_line(project.command(&["secret", "set", "s3"]), "id:word")
        .expect("the cluster takes the secret");
    fails(&project, &["volume", "backup", "data"], "NoSuchBucket");
    storage.make_bucket();

    // This file is large enough to fill more than one pack file in the restic repository.
    let photo = noise(20 << 10);
    project.ok(&["volume", "backup", "data"]);
    fs::write(folder_of(&project, "data").join("photo"), &photo).expect("the disk works");
    project.ok(&["volume", "backup", "data"]);
    assert!(project.ok(&["volume", "ls"]).contains(" ago on S3"));
    project.ok(&["volume", "password", "data", "--saved"]);
    project.ok(&["status"]);
    project.ok(&["volume", "restore", "data", "--as", "old"]);
    assert!(
        fs::read(folder_of(&project, "old").join("photo")).is_ok_and(|restored| restored == photo)
    );

    let shown = project.ok(&["volume", "password", "data"]);
    let (password, repository) =
        shown.trim().split_once("  ").expect("a password and a repository");
    let target = tempfile::tempdir().expect("a temporary folder");
    for args in [
        &["check", "--read-data"][..],
        &["restore", "latest", "--target", &target.path().display().to_string()],
    ] {
        let keys = [
            ("RESTIC_PASSWORD", password),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "word"),
        ];
        let output = Command::new("restic")
            .args(["--no-cache", "--no-lock", "-r", repository])
            .args(args)
            .envs(keys)
            .output();
        let output = output.expect("this test needs the package restic");
        assert!(
            output.status.success(),
            "restic {args:?}: {}{}",
            text(&output.stdout),
            text(&output.stderr)
        );
    }
    assert!(fs::read(target.path().join("data/photo")).is_ok_and(|restored| restored == photo));

    // The copies outlive the data of their volume, until a person deletes them. The copies of other
    // volumes stay.
    project.ok(&["volume", "backup", "old"]);
    project.ok(&["service", "scale", "db", "0"]);
    let numbered = format!("data.{}", volumes(&project)[0]["number"]);
    project.ok(&["volume", "rm", "data", "--yes"]);
    project.ok(&["volume", "rm", &numbered, "--yes"]);
    assert_eq!(project.ok(&["volume", "password", "data"]), shown);
    project.ok(&["volume", "forget", "data", "--yes"]);
    let list = || text(&storage.get("").expect("moto answers"));
    let folder = format!("/{}/", repository.rsplit('/').next().expect("it has a folder"));
    wait_until(SOON, "the copies to be deleted", || !list().contains(&folder), || project.tell());
    assert!(list().contains("/old."));
}
