//! Tests the whole life cycle of a cluster in the test cloud, from an empty account to a healthy
//! cluster and back. Each running instance is a simulated machine, which has an sshd and runs the
//! instance's user-data script. Needs root.

mod account;
mod cloud;
mod credentials;
mod disks;
mod edits;
mod first;
mod hints;
mod killed;
mod later_events;
mod launches;
mod links;
mod lost;
mod repairs;
mod restored;
mod site;
mod upgraded;

use cloud::{Cloud, Project};
use sigv4_ec2::{Peer, Rule};
use std::{
    process::Stdio,
    time::{Duration, Instant},
};

/// Time limit for one step. It allows for a machine that is ten times slower than an idle one.
const SOON: Duration = Duration::from_secs(300);
const ZONES: [&str; 3] = ["eu-central-1a", "eu-central-1b", "eu-central-1c"];

#[test]
fn a_cluster_is_created_repaired_scaled_down_and_deleted_completely() {
    let cloud = Cloud::start();
    let project = Project::new(&cloud);
    let said = project.ok(&["bootstrap", "--yes"]);
    println!("{said}");
    assert_eq!((project.ready(), project.resource_counts()), (3, [3, 1, 1, 1]), "{said}");
    assert!(!project.ssh_is_open_to_all(), "port 22 must be open only during the installation");
    assert!(
        said.contains("may still be booting"),
        "the machine must have turned a login away:\n{said}"
    );
    assert_eq!(project.zones(), ZONES);
    for instance in project.instances() {
        let label = format!("zone = {:?}\n", instance.zone.expect("EC2 names the zone"));
        assert_eq!(
            cloud.prints(&instance.id, "sed '1,/^.labels.$/d' /etc/disco/disco.toml"),
            label
        );
    }
    let again = project.ok(&["bootstrap", "--yes"]);
    assert_eq!(project.resource_counts(), [3, 1, 1, 1], "{again}");

    // Every node stores a `discod` executable for the other CPU architecture, no matter whether
    // `disco` or the leader launched its machine.
    let kept = "sha256sum /var/lib/disco/artifacts/*";
    for instance in project.instances() {
        let listed = cloud.prints(&instance.id, kept);
        let (digest, path) = listed.split_once("  ").expect("the node keeps one program");
        assert!(
            listed.lines().count() == 1 && path.trim().ends_with(digest),
            "{}: {listed}",
            instance.id
        );
    }

    // Terminate a machine directly through EC2. The cluster must replace it.
    let leader = project.leader().expect("the status could be read");
    let victim = project
        .instances()
        .into_iter()
        .find(|instance| instance.id != leader)
        .expect("the cluster has three instances");
    cloud
        .client()
        .terminate_instances(std::slice::from_ref(&victim.id))
        .expect("EC2 terminates the instance");
    project.until("another one in its place", SOON, || {
        let ids: Vec<String> =
            project.instances().into_iter().map(|instance| instance.id).collect();
        ids.len() == 3 && !ids.contains(&victim.id) && project.ready_managers() == 3
    });
    assert_eq!(project.zones(), ZONES, "the new machine must be in the zone of the old one");

    // Stop the machine that has the cluster's public address. The address must move, and the
    // cluster must start the machine again. A test machine is back within seconds, so the first
    // attempt to move the address must succeed.
    cloud.order("DELETE", "/young", "");
    let holder = || project.addresses().remove(0).instance;
    let first_holder = holder().expect("a machine has the address");
    cloud
        .client()
        .stop_instances(std::slice::from_ref(&first_holder))
        .expect("EC2 stops the instance");
    project.until("the address leads to another machine", SOON, || {
        holder().is_some_and(|at| at != first_holder)
    });
    project.until("all three are back", SOON, || project.ready_managers() == 3);
    assert_eq!(
        project.resource_counts(),
        [3, 1, 1, 1],
        "the instances must be repaired, not replaced"
    );

    // Draining the node that has the public address moves the address too. Turning the drain off
    // must not move the address back.
    let drained = holder().expect("a machine has the address");
    let nodes = project.status().expect("the cluster answers")["nodes"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    let name = nodes
        .iter()
        .find(|node| node["instance"] == drained)
        .and_then(|node| node["name"].as_str())
        .expect("the machine is a node");
    project.ok(&["node", "drain", name]);
    project.until("the address has left the drained node", SOON, || {
        holder().is_some_and(|at| at != drained)
    });
    let before = holder();
    project.ok(&["node", "drain", "--off", name]);
    // An election must not move the address either: a new leader asks EC2 which machine has it.
    cloud.order("DELETE", "/young", "");
    cloud.order("DELETE", "/log", "");
    cloud.kill_daemon(&project.leader().expect("the status could be read"));
    project.until("a new leader asks EC2", SOON, || {
        !cloud.seen("DescribeAddresses").is_empty() && project.ready_managers() == 3
    });
    assert_eq!((holder(), cloud.seen("AssociateAddress").len()), (before, 0));

    // Open a port by hand. `disco plan` must report it, and `disco apply` must close it.
    let group = project.instances()[0].security_groups[0].clone();
    let anybody = Rule::tcp(22, Peer::Ipv4("0.0.0.0/0".into()));
    cloud.client().authorize_ingress(&group, &[anybody]).expect("EC2 opens the port");
    let planned = project.command(&["plan"]).output().expect("disco starts");
    let said = String::from_utf8_lossy(&planned.stderr).into_owned();
    assert!(
        planned.status.code() == Some(2)
            && said.contains(&format!("drift: security group {group} has port 22 open")),
        "{said}"
    );
    project.ok(&["apply", "--yes"]);
    assert!(!project.ssh_is_open_to_all() && project.ok(&["plan"]).contains("nothing to change"));

    // A port is open to all addresses only while a public service uses it. `disco plan` lists the
    // ports that `disco apply` will open or close.
    let open = || {
        let groups = cloud
            .client()
            .describe_security_groups(std::slice::from_ref(&group), &[])
            .expect("EC2 answers");
        let of_everybody =
            groups[0].ingress.iter().filter(|rule| rule.peer == Peer::Ipv4("0.0.0.0/0".into()));
        let mut ports: Vec<i32> = of_everybody.filter_map(|rule| Some(rule.ports?.0)).collect();
        ports.sort_unstable();
        ports
    };
    let script = project.read("cluster.js");
    let page = "cluster.service(\"page\", { command: [\"true\"], replicas: 0, ports: [{ port: 80, \
                public: 8081 }], public: true });\n  ";
    let with_page =
        script.replace("cluster.service(\"beat\"", &format!("{page}cluster.service(\"beat\""));
    for (text, sign, wanted) in [(&with_page, '+', &[80, 443, 8081][..]), (&script, '-', &[])] {
        project.write("cluster.js", text);
        let planned = project.command(&["plan"]).output().expect("disco starts").stdout;
        let planned = String::from_utf8_lossy(&planned).into_owned();
        assert!(
            [80, 443, 8081].iter().all(|port| planned.contains(&format!("{sign} port {port}/tcp"))),
            "{planned}"
        );
        let said = project.ok(&["apply", "--yes"]);
        assert_eq!(open(), wanted, "{said}");
        assert!(project.ok(&["plan"]).contains("nothing to change"));
    }

    machines_that_were_all_stopped_are_started_again_and_none_is_launched(&cloud, &project);

    project.ok(&["scale", "1"]);
    assert_eq!(project.resource_counts(), [1, 1, 1, 1]);
    let role = project.role();
    let destroyed = project.ok(&["destroy", "--yes"]);
    assert_eq!(cloud.left(&role), [""; 0], "{destroyed}");
    assert!(!project.disco_folder().exists());
}

fn machines_that_were_all_stopped_are_started_again_and_none_is_launched(
    cloud: &Cloud,
    project: &Project,
) {
    let ids = |project: &Project| {
        let mut ids: Vec<String> =
            project.instances().into_iter().map(|instance| instance.id).collect();
        ids.sort();
        ids
    };
    let before = ids(project);
    // On a busy machine, a leader that stops last would start the others again.
    for id in &before {
        assert_eq!(cloud.prints(id, "systemctl stop disco && echo stopped"), "stopped\n");
    }
    cloud.client().stop_instances(&before).expect("EC2 stops the instances");
    project.until("none of them answers", SOON, || project.status().is_none());
    let said = project.ok(&["bootstrap", "--yes"]);
    assert!(said.contains("runs again (") && said.contains("the cluster answers"), "{said}");
    assert_eq!((project.ready(), ids(project)), (3, before), "{said}");
}

#[test]
fn another_account_changes_nothing_and_a_launched_machine_runs_the_newest_setup() {
    let cloud = Cloud::start();
    let elsewhere = Cloud::without_machines();
    let project = Project::new(&cloud);
    let client =
        project.read("client.js").replace("new Cluster({", "new Cluster({ setup: './node.sh',");
    project.write("client.js", &client.replace("scale(3)", "scale(1)"));
    for word in ["first", "second"] {
        project.write(
            "node.sh",
            &format!("echo '{word} @CA@ $x' >>/etc/prepared\n{}", "#".repeat(4000)),
        );
        project.ok(&["bootstrap", "--yes"]);
    }
    let nothing = "show no resources of this cluster";

    let project = project.at(&elsewhere);
    let notes = project.read(".disco/aws.json");
    let said = project.refused(&["bootstrap", "--yes"]);
    assert!(said.contains(nothing) && project.read(".disco/aws.json") == notes, "{said}");
    project.write(".disco/aws.json", &notes.replace(cloud.endpoint(), elsewhere.endpoint()));
    let said = project.refused(&["destroy", "--yes"]);
    assert!(said.contains(nothing) && said.contains("it has security group sg-"), "{said}");
    assert!(elsewhere.instances().is_empty());
    project.write(".disco/aws.json", &notes);

    let project = project.at(&cloud);
    assert_eq!((project.ready(), project.resource_counts()), (1, [1, 1, 1, 1]));

    project.ok(&["scale", "2"]);
    project.until("the second node is ready", SOON, || project.ready() == 2);
    let mut found: Vec<_> = project
        .instances()
        .iter()
        .map(|instance| cloud.prints(&instance.id, "cat /etc/prepared"))
        .collect();
    found.sort();
    assert_eq!(found, ["first @CA@ $x\n", "second @CA@ $x\n"]);
    project.ok(&["destroy", "--yes"]);
    assert!(!project.disco_folder().exists());
}

#[test]
fn a_killed_and_repeated_bootstrap_creates_each_resource_once() {
    let cloud = Cloud::start();
    let rounds = testkit::chance::rounds(1);
    let mut whole = Duration::ZERO;
    // Keeps port 22 open until the first round's kills are over, however long that takes.
    cloud.order(
        "POST",
        "/faults",
        r#"{"action": "RevokeSecurityGroupIngress", "kind": "throttle", "times": 1000}"#,
    );
    for round in 0..rounds {
        let project = Project::new(&cloud);
        let began = Instant::now();
        // Vary the moment of the kill from round to round, in shuffled order, so that the kills
        // cover the whole bootstrap.
        let moment = whole.mul_f64(((round * 7 + 3) % rounds.max(3)) as f64 / rounds.max(3) as f64);
        let start = || {
            project
                .command(&["bootstrap", "--yes"])
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .expect("disco starts")
        };
        if round == 0 {
            // EC2 launches the first machine, but `disco` does not live to get the answer. The dry
            // run takes the first fault.
            cloud.order(
                "POST",
                "/faults",
                r#"{"action": "RunInstances", "kind": "late", "seconds": 3, "times": 2}"#,
            );
            let mut early = start();
            project.until("the first launch", SOON, || !cloud.instances().is_empty());
            early.kill().and_then(|()| early.wait()).expect("it is a child of this process");
        }
        let mut first = start();
        let admin_certificate = project.disco_folder().join("admin.crt");
        // The first round also kills the command when the cluster is already healthy, but port 22
        // is still open for the installation. The last bootstrap then installs nothing, but must
        // close the port.
        while if round == 0 { !admin_certificate.exists() } else { began.elapsed() < moment } {
            assert!(began.elapsed() < SOON, "`disco bootstrap` did not reach this step");
            std::thread::park_timeout(Duration::from_millis(1));
        }
        first.kill().and_then(|()| first.wait()).expect("it is a child of this process");
        let killed = began.elapsed();
        if round == 0 {
            project.until("port 22 is still open", SOON, || project.ssh_is_open_to_all());
            cloud.order("DELETE", "/faults", "");
        }
        let said = project.ok(&["bootstrap", "--yes"]);
        whole = whole.max(began.elapsed());
        assert_eq!(
            (project.ready(), project.resource_counts()),
            (3, [3, 1, 1, 1]),
            "killed after {killed:?}:\n{said}"
        );
        assert!(!project.ssh_is_open_to_all(), "killed after {killed:?}:\n{said}");
        println!("round {round}: killed after {killed:?}, complete after {:.1?}", began.elapsed());
        let role = project.role();
        let said = project.ok(&["destroy", "--yes"]);
        assert_eq!(cloud.left(&role), [""; 0], "{said}");
    }
}
