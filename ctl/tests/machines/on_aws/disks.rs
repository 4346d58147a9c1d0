//! Tests that a volume with a `disk` follows its service to other machines. The disks of the test
//! cloud are loop devices.

use crate::on_aws::{
    SOON,
    cloud::{Cloud, Project},
};
use serde_json::Value;
use sigv4_ec2::Filter;
use testkit::{image::archive, input::with_line};

/// Each task adds one line. The test machines share one network, so the container uses its node's
/// network.
const SCRIPT: &str = r#"
export async function init() {
  return new Cluster({ name: "example", provider: await AwsProvider.init({ name: "aws", region: "eu-central-1" }) });
}
export function configure(cluster) {
  cluster.volume("data", { disk: "1GiB" });
  const write = "echo $DISCO_NODE_NAME >>/data/rows; /busybox sync /data/rows /data; exec /busybox sleep 9999";
  const command = ["/busybox", "sh", "-c", write];
  const place = { on_each_node: ["network"] };
  cluster.service("db", { image: "app", network: "host", place, stop: { signal: "SIGKILL" }, volumes: ["data:/data"], command });
}
"#;

/// Whether AWS refuses to create a disk of this size for the nodes' role. If AWS allows it, the
/// disk stays until `disco destroy`.
fn is_denied(cloud: &Cloud, project: &Project, gib: u32) -> bool {
    let file =
        |name: &str| serde_json::from_str::<Value>(&project.read(name)).expect("the file is JSON");
    let node = cloud.client_of_role(&project.role());
    let cluster =
        file(".disco/cluster.json")["id"].as_str().expect("the cluster has an id").to_owned();
    let tags =
        [("disco:cluster-id".to_owned(), cluster), ("disco:volume".into(), "99".into())].into();
    match node.create_volume("eu-central-1a", gib, &format!("probe-{gib}"), &tags) {
        Ok(_) => false,
        Err(error) if error.code().is_some_and(|code| code.is_denied()) => true,
        Err(error) => panic!("the probe of {gib} GiB failed for another reason: {error}"),
    }
}

#[test]
fn the_permissions_for_disks_follow_what_an_administrator_applies() {
    let cloud = Cloud::start();
    let [first, taker, other, deployer] = [(); 4].map(|()| Project::new(&cloud));
    let declares = |options: &str| {
        SCRIPT
            .replace("cluster.service", "if (false) cluster.service")
            .replace(r#"disk: "1GiB""#, options)
    };
    first.write("client.js", &first.read("client.js").replace("scale(3)", "scale(1)"));
    first.write("cluster.js", &declares(r#"disk: "2GiB""#));
    first.ok(&["bootstrap", "--yes"]);
    assert_eq!([2, 3].map(|gib| is_denied(&cloud, &first, gib)), [false, true]);

    for (folder, issue) in
        [(&other, &["ca", "issue", "-"][..]), (&deployer, &["ca", "issue", "--deploy", "/"])]
    {
        let line = first.command(issue).output().expect("disco starts").stdout;
        with_line(folder.command(&["connect", "-"]), String::from_utf8_lossy(&line).trim())
            .expect("the line is valid");
        folder.write("cluster.js", &declares(r#"disk: "3GiB""#));
    }
    assert!(
        deployer.refused(&["apply", "--yes"]).contains("a deploy certificate may not add a `disk`")
    );
    assert!(
        other
            .ok(&["apply", "--yes"])
            .contains("this folder cannot let the nodes create disks of 3 GiB")
    );
    deployer.ok(&["apply", "--yes"]);
    assert!(is_denied(&cloud, &first, 3));
    // A later bootstrap shows no plan, so it must not change the role.
    first.write("cluster.js", &declares(r#"disk: "3GiB""#));
    assert!(
        first.ok(&["bootstrap", "--yes"]).contains("disks of 3 GiB until you run `disco apply`")
            && is_denied(&cloud, &first, 3)
    );

    let id = first.status().expect("the cluster answers")["cluster"]["id"]
        .as_str()
        .expect("it has an id")
        .to_owned();
    taker.ok(&["bootstrap", "--yes", "--take-over", &id]);
    taker.write("cluster.js", &declares(""));
    // The old declaration counts until the new one is in force, so only the second apply removes
    // the permissions.
    assert!(
        taker.ok(&["apply", "--yes"]).contains("disks of up to 3 GiB, instead of 2 GiB")
            && !is_denied(&cloud, &taker, 3)
    );
    assert!(
        taker.ok(&["apply", "--yes"]).contains("may not create or move disks")
            && is_denied(&cloud, &taker, 1)
    );
    assert!(taker.ok(&["destroy", "--yes"]).contains("deleted disk vol-"));
}

#[test]
fn a_service_goes_on_with_its_disk_when_its_machine_is_terminated() {
    let cloud = Cloud::start();
    let files = tempfile::tempdir().expect("a temporary folder");
    // A disk moves only within its zone.
    cloud.order("POST", "/settings", r#"{"zones": 1}"#);
    let project = Project::new(&cloud);
    let prints = |args: &[&str]| {
        String::from_utf8_lossy(&project.command(args).output().expect("disco starts").stdout)
            .into_owned()
    };
    let volume = || {
        serde_json::from_str::<Value>(&prints(&["volume", "ls", "--json"])).unwrap_or_default()[0]
            .take()
    };
    let nodes = || {
        project.status().expect("the cluster answers")["nodes"]
            .as_array()
            .cloned()
            .unwrap_or_default()
    };
    let text = |value: &Value| value.as_str().expect("it is a text").to_owned();
    let holder = || {
        nodes()
            .into_iter()
            .find(|node| node["id"] == volume()["node"])
            .expect("a node has the disk")
    };
    let rows = || prints(&["exec", "db", "--", "/busybox", "cat", "/data/rows"]);
    let disks = || {
        cloud
            .client()
            .describe_volumes(&[Filter::new("tag-key", ["disco:volume"])])
            .expect("EC2 answers")
    };
    project.ok(&["bootstrap", "--yes"]);
    let is_denied = |gib| is_denied(&cloud, &project, gib);
    assert!(is_denied(1), "the nodes of a cluster without disks must not be able to create one");
    project.ok(&[
        "image",
        "push",
        "app",
        archive(files.path(), "app").to_str().expect("the path is text"),
    ]);
    project.write("cluster.js", SCRIPT);
    cloud.order("POST", "/faults", r#"{"action": "CreateVolume", "kind": "lose_reply"}"#);
    assert!(
        prints(&["plan"]).contains("may create and move disks of up to 1 GiB") && is_denied(1),
        "a plan only shows the permissions"
    );
    project.ok(&["apply", "--yes"]);
    let first = holder();
    project.until("the service writes its first row", SOON, || {
        rows() == format!("{}\n", text(&first["name"]))
    });
    assert!(
        disks().len() == 1 && is_denied(2),
        "the nodes must not be able to create a larger disk than the declared one"
    );
    // The move below needs the permissions, so a second bootstrap must keep them.
    project.ok(&["bootstrap", "--yes"]);
    assert!(!prints(&["plan"]).contains("nodes' role"));

    // The node ends the task and confirms that the disk is not mounted. Otherwise the test cloud
    // would not free the disk.
    let second = nodes()
        .into_iter()
        .find(|node| node["id"] != first["id"] && node["leader"] == false)
        .expect("there are three nodes");
    project.ok(&["volume", "move", "data", &text(&second["name"]), "--yes"]);
    let mut expected = format!("{}\n{}\n", text(&first["name"]), text(&second["name"]));
    project.until("the service runs on the second node", SOON, || rows() == expected);

    project.until("three nodes vote", SOON, || project.ready_managers() == 3);
    cloud.order("DELETE", "/log", "");
    cloud
        .client()
        .terminate_instances(&[text(&second["instance"])])
        .expect("EC2 terminates the instance");
    project.until("the service runs on a third node", SOON, || rows().lines().count() == 3);
    expected += &format!("{}\n", text(&holder()["name"]));
    assert_eq!((&rows(), &volume()["disk"]["id"]), (&expected, &disks()[0].id.as_str().into()));
    project.until("the cluster launches a new machine", SOON, || {
        !cloud.seen("RunInstances").is_empty()
    });
    let in_zone = |launch: &Value| text(&launch["form"]).contains("Placement.AvailabilityZone");
    assert!(
        !cloud.seen("RunInstances").iter().any(in_zone),
        "no launch should name a zone, because the zone still has two machines"
    );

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
    project.ok(&[
        "volume",
        "restore",
        "data",
        "--from",
        folder.path().to_str().expect("the path is text"),
        "--yes",
    ]);
    project.until("the service runs with the files", SOON, || rows().starts_with("imported\n"));
    println!("{}{}", prints(&["volume", "ls"]), prints(&["volume", "inspect", "data"]));
    assert_eq!(disks().len(), 3);
    project.ok(&["volume", "rm", "data.1", "--yes"]);
    project.until("the first disk is deleted", SOON, || disks().len() == 2);

    // The folder must stay as long as `disco` cannot see whether disks are left.
    let denial = r#"{"action": "DescribeVolumes", "kind": "refuse", "status": 403, "code": "UnauthorizedOperation", "times": 9999}"#;
    cloud.order("POST", "/faults", denial);
    for _ in 0..2 {
        let said = project.refused(&["destroy", "--yes"]);
        assert!(
            said.contains("disks may still cost money") && project.disco_folder().exists(),
            "{said}"
        );
    }
    cloud.order("DELETE", "/faults", "");
    let said = project.ok(&["destroy", "--yes"]);
    assert!(disks().is_empty() && said.contains("deleted disk vol-"), "{said}");
}
