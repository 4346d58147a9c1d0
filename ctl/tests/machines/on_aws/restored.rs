//! Tests restoring a cluster that has lost all its machines and its project folder. Only the backups in its S3 bucket are left.

use crate::on_aws::{
    SOON,
    cloud::{Cloud, Project},
};
use serde_json::Value;
use std::fs;
use testkit::{
    bucket::Storage,
    input::{PASSPHRASE, with_line},
};

const SCRIPT: &str = r#"
export async function init() { return new Cluster({ name: "example", provider: await AwsProvider.init({ name: "aws", region: "eu-central-1" }) }) }
export function configure(cluster) {
  cluster.backups({ to: "s3://copies/lab", endpoint: "ENDPOINT" });
  cluster.volume("big", { disk: "1GiB" });
  cluster.service("db", { command: ["sleep", "9999"], env: { WORD: secret("db") } });
}
"#;

#[test]
fn a_whole_cluster_comes_back_from_the_nightly_file_by_one_command() {
    // The test cloud's moto (the AWS simulator) checks signatures, but miscalculates the signature of a request that lists a folder. So the
    // bucket is in a second moto, which checks no signatures.
    let (cloud, storage, files) = (Cloud::start(), Storage::start(), tempfile::tempdir().expect("a temporary folder"));
    storage.make_bucket();
    let script = SCRIPT.replace("ENDPOINT", &storage.endpoint);
    let (lost, project) = (Project::new(&cloud), Project::new(&cloud));
    let typed = |of: &Project, args: &[&str], line: &str| with_line(of.command(args), line).unwrap_or_else(|said| panic!("{said}"));
    lost.write("client.js", &lost.read("client.js").replace("scale(3)", "scale(1)"));
    lost.write("cluster.js", &script.replace("cluster.service", "if (false) cluster.service"));
    lost.ok(&["bootstrap", "--yes"]);
    typed(&lost, &["secret", "set", "s3"], "id:word");
    typed(&lost, &["secret", "set", "db"], "hunter2");
    [&lost, &project].iter().for_each(|folder| folder.write("cluster.js", &script));
    lost.ok(&["apply", "--yes"]);
    lost.ok(&["kv", "set", "kept", "yes"]);
    // No service uses these volumes. `copied/restored.rs` tests a volume that is in use.
    fs::write(files.path().join("photo"), "photo").expect("the disk works");
    for volume in ["data", "big"] {
        lost.ok(&["volume", "import", volume, files.path().to_str().expect("the path is text")]);
        lost.ok(&["volume", "backup", volume]);
    }
    typed(&lost, &["backup", "by-hand.age"], PASSPHRASE);
    let key = format!("lab/{}/cluster.age", lost.status().expect("the cluster answers")["cluster"]["id"].as_str().expect("it has an id"));
    lost.until("the backup is in the bucket", SOON, || storage.get(&key).is_some());
    fs::write(project.disco_folder().with_file_name("cluster.age"), storage.get(&key).expect("it stays")).expect("the disk works");

    let restore = ["restore", "cluster.age", "--yes"];
    let said = with_line(project.command(&restore), PASSPHRASE).expect_err("the restore must fail while the old cluster has a machine");
    assert!(said.contains("must not run twice") && !project.disco_folder().exists(), "{said}");
    // The test cloud terminates a machine only some time after the request. Meanwhile, the machine's node could launch a replacement. So
    // stop the daemon first.
    let machine = lost.instances().remove(0).id;
    assert_eq!(cloud.prints(&machine, "systemctl stop disco && echo stopped"), "stopped\n");
    cloud.client().terminate_instances(&[machine]).expect("EC2 terminates the instance");
    lost.until("the machine is gone", SOON, || lost.instances().is_empty());

    project.write("client.js", &project.read("client.js").replace("scale(3)", "scale(2)"));
    println!("{}", typed(&project, &restore, PASSPHRASE));
    let prints = |args: &[&str]| String::from_utf8_lossy(&project.command(args).output().expect("disco starts").stdout).into_owned();
    assert_eq!(prints(&["exec", "db", "--", "sh", "-c", "echo $WORD"]), "hunter2\n");
    let volume: Value = serde_json::from_str(&prints(&["volume", "inspect", "data", "--json"])).expect("the output is JSON");
    let read = format!("cat {}/photo", volume["path"].as_str().expect("it has a path"));
    assert_eq!(project.instances().iter().map(|instance| cloud.prints(&instance.id, &read)).collect::<String>(), "photo");
    let big: Value = serde_json::from_str(&prints(&["volume", "inspect", "big", "--json"])).expect("the output is JSON");
    assert_eq!((&big["disk"]["state"], &big["files"]), (&"attached".into(), &1.into()), "the new role must be allowed to create disks");
    assert_eq!(prints(&["kv", "get", "kept"]), "yes\n");
    project.ok(&["status"]);
    assert_eq!(
        (project.ready(), project.resource_counts(), cloud.instances().len()),
        (2, [2, 1, 1, 1], 3),
        "each machine must be launched only once"
    );
    project.ok(&["destroy", "--yes"]);
}
