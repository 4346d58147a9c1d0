//! Tests that a volume with a `disk` follows its service to other machines. The disks of the test cloud are loop devices.

use crate::{
    SOON,
    cloud::{Cloud, Project},
    image::archive,
};
use serde_json::Value;
use sigv4_ec2::Filter;

/// Each task adds one line. The test machines share one network, so the container uses its node's network.
const SCRIPT: &str = r#"
export async function init() {
  return new Cluster({ name: "example", provider: await AwsProvider.init({ name: "aws", region: "eu-central-1" }) });
}
export function configure(cluster) {
  cluster.volume("data", { disk: "1GiB" });
  const write = "echo $DISCO_NODE_NAME >>/data/rows; /busybox sync /data/rows /data; exec /busybox sleep 9999";
  const command = ["/busybox", "sh", "-c", write];
  cluster.service("db", { image: "app", network: "host", stop: { signal: "SIGKILL" }, volumes: ["data:/data"], command });
}
"#;

#[test]
fn a_service_goes_on_with_its_disk_when_its_machine_is_terminated() {
    let (cloud, files) = (Cloud::start(), tempfile::tempdir().expect("a temporary folder"));
    let project = Project::new(&cloud);
    let prints = |args: &[&str]| String::from_utf8_lossy(&project.command(args).output().expect("disco starts").stdout).into_owned();
    let volume = || serde_json::from_str::<Value>(&prints(&["volume", "ls", "--json"])).unwrap_or_default()[0].take();
    let nodes = || project.status().expect("the cluster answers")["nodes"].as_array().cloned().unwrap_or_default();
    let text = |value: &Value| value.as_str().expect("it is a text").to_owned();
    let holder = || nodes().into_iter().find(|node| node["id"] == volume()["node"]).expect("a node has the disk");
    let rows = || prints(&["exec", "db", "--", "/busybox", "cat", "/data/rows"]);
    let disks = || cloud.client().describe_volumes(&[Filter::new("tag-key", ["disco:volume"])]).expect("EC2 answers");
    project.ok(&["bootstrap", "--yes"]);
    project.ok(&["image", "push", "app", archive(files.path(), "app").to_str().expect("the path is text")]);
    project.write("cluster.js", SCRIPT);
    cloud.order("POST", "/faults", r#"{"action": "CreateVolume", "kind": "lose_reply"}"#);
    project.ok(&["apply", "--yes"]);
    let first = holder();
    assert_eq!((rows(), disks().len()), (format!("{}\n", text(&first["name"])), 1));

    // The node ends the task and confirms that the disk is not mounted. Otherwise the test cloud would not free the disk.
    let second = nodes().into_iter().find(|node| node["id"] != first["id"] && node["leader"] == false).expect("there are three nodes");
    project.ok(&["volume", "move", "data", &text(&second["name"]), "--yes"]);
    let mut expected = format!("{}\n{}\n", text(&first["name"]), text(&second["name"]));
    project.until("the service runs on the second node", SOON, || rows() == expected);

    project.until("three nodes vote", SOON, || project.ready_managers() == 3);
    cloud.client().terminate_instances(&[text(&second["instance"])]).expect("EC2 terminates the instance");
    project.until("the service runs on a third node", SOON, || rows().lines().count() == 3);
    expected += &format!("{}\n", text(&holder()["name"]));
    assert_eq!((&rows(), &volume()["disk"]["id"]), (&expected, &disks()[0].id.as_str().into()));
    let in_zone = |launch: &Value| text(&launch["form"]).contains("Placement.AvailabilityZone");
    assert!(!cloud.seen("RunInstances").iter().any(in_zone), "no launch should name a zone, because the zone still has two machines");

    project.write("cluster.js", &SCRIPT.replace("1GiB", "2GiB"));
    assert!(project.refused(&["apply", "--yes"]).contains("`disk` cannot change"));
    // Restoring a copy creates a new disk, and the old disk stays.
    project.ok(&["volume", "backup", "data"]);
    project.ok(&["exec", "db", "--", "/busybox", "sh", "-c", "echo later >>/data/rows"]);
    project.ok(&["volume", "restore", "data", "--yes"]);
    expected += &format!("{}\n", text(&holder()["name"]));
    project.until("the service runs with the copy", SOON, || rows() == expected);
    // Restoring from a folder creates a new disk too.
    let folder = tempfile::tempdir().expect("a temporary folder");
    std::fs::write(folder.path().join("rows"), "imported\n").expect("the disk works");
    project.ok(&["volume", "restore", "data", "--from", folder.path().to_str().expect("the path is text"), "--yes"]);
    project.until("the service runs with the files", SOON, || rows().starts_with("imported\n"));
    println!("{}{}", prints(&["volume", "ls"]), prints(&["volume", "inspect", "data"]));
    assert_eq!(disks().len(), 3);
    project.ok(&["volume", "rm", "data.1", "--yes"]);
    project.until("the first disk is deleted", SOON, || disks().len() == 2);
    let said = project.ok(&["destroy", "--yes"]);
    assert!(disks().is_empty() && said.contains("deleted disk vol-"), "{said}");
}
