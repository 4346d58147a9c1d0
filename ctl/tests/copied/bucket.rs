//! Copies in S3, which moto simulates. `sigv4-ec2/tests/cloud/s3.rs` tests the signatures: moto cannot check those of lists of folders.

use crate::{
    SOON,
    common::{text, wait_until},
    declare, fails, folder_of, noise, volumes, writing,
};
use std::{
    fs,
    io::{BufRead, BufReader, Write},
    process::{Command, Stdio},
};

const LIBRARY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/lib.sh");
/// Prints its port, and ends with its standard input.
const MOTO: &str = "
import logging, sys
from moto.server import ThreadedMotoServer
logging.getLogger('werkzeug').setLevel(logging.ERROR)
server = ThreadedMotoServer('127.0.0.1', 0, verbose=False)
server.start()
print(server.get_host_and_port()[1], flush=True)
sys.stdin.read()
";

#[test]
fn a_volume_comes_back_from_its_bucket_with_disco_and_with_restic() {
    let start = ["-c", r#". "$0"; exec "$(cloud_python)" -c "$1""#, LIBRARY, MOTO];
    let mut moto = Command::new("bash").args(start).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("bash starts");
    let project = writing();
    let port = BufReader::new(moto.stdout.take().expect("it is piped")).lines().map_while(Result::ok).next().expect("moto starts");
    let endpoint = format!("http://127.0.0.1:{port}");
    declare(&project, &format!("cluster.backups({{ to: 's3://copies/lab', endpoint: '{endpoint}' }});"));
    fails(&project, &["volume", "backup", "data"], "`disco secret set s3`");
    let mut set = project.command(&["secret", "set", "s3"]).stdin(Stdio::piped()).spawn().expect("disco starts");
    set.stdin.take().expect("it is piped").write_all(b"id:word\n").expect("disco reads the secret");
    assert!(set.wait().is_ok_and(|status| status.success()));
    fails(&project, &["volume", "backup", "data"], "NoSuchBucket");
    ureq::put(format!("{endpoint}/copies")).send_empty().expect("moto makes the bucket");

    // More than one pack.
    let photo = noise(20 << 10);
    project.ok(&["volume", "backup", "data"]);
    fs::write(folder_of(&project, "data").join("photo"), &photo).expect("the disk works");
    project.ok(&["volume", "backup", "data"]);
    assert!(project.ok(&["volume", "ls"]).contains(" ago on S3"));
    project.ok(&["volume", "restore", "data", "--as", "old"]);
    assert!(fs::read(folder_of(&project, "old").join("photo")).is_ok_and(|restored| restored == photo));

    let shown = project.ok(&["volume", "password", "data"]);
    let (password, repository) = shown.trim().split_once("  ").expect("a password and a repository");
    let target = tempfile::tempdir().expect("a temporary folder");
    for args in [&["check", "--read-data"][..], &["restore", "latest", "--target", &target.path().display().to_string()]] {
        let keys = [("RESTIC_PASSWORD", password), ("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "word")];
        let output = Command::new("restic").args(["--no-cache", "--no-lock", "-r", repository]).args(args).envs(keys).output();
        let output = output.expect("this test needs the package restic");
        assert!(output.status.success(), "restic {args:?}: {}{}", text(&output.stdout), text(&output.stderr));
    }
    assert!(fs::read(target.path().join("data/photo")).is_ok_and(|restored| restored == photo));

    // The copies are deleted with the data of their volume, and those of other volumes stay.
    project.ok(&["volume", "backup", "old"]);
    let numbered = format!("data.{}", volumes(&project)[0]["number"]);
    project.ok(&["volume", "rm", "data", "--yes"]);
    project.ok(&["volume", "rm", &numbered, "--yes"]);
    let list =
        || ureq::get(format!("{endpoint}/copies")).call().and_then(|mut list| list.body_mut().read_to_string()).expect("moto answers");
    let folder = format!("/{}/", repository.rsplit('/').next().expect("it has a folder"));
    wait_until(SOON, "the copies to be deleted", || !list().contains(&folder), || project.tell());
    assert!(list().contains("/old."));
    moto.kill().and_then(|()| moto.wait()).expect("it is a child of this process");
}
