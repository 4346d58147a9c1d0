//! Kills the leader while it launches a machine. The next leader must not launch a duplicate,
//! because that would cost money.

use crate::on_aws::cloud::{Cloud, Project};
use std::{collections::BTreeSet, time::Duration};

/// Time limit for one step. It allows for a machine that is ten times slower than an idle one.
const SOON: Duration = Duration::from_secs(300);

#[test]
fn a_leader_that_dies_during_a_launch_causes_no_additional_machine() {
    let cloud = Cloud::start();
    let project = Project::new(&cloud);
    let text = project
        .read("cluster.js")
        .replace("provider });", "provider, max_launches_per_hour: 1000 });");
    project.write("cluster.js", &text);
    project.ok(&["bootstrap", "--yes"]);
    // Make new instances appear in EC2's listings only after a delay. During this delay, only the
    // launch's client token (EC2's idempotency key) prevents the next leader from launching a
    // duplicate.
    cloud.order("POST", "/settings", r#"{"lag": 5}"#);
    let rounds = testkit::chance::rounds(1);
    // Count the launches across all rounds, because a leader may retry one round's launch after the
    // next round has begun.
    cloud.order("DELETE", "/log", "");
    let asked = || {
        let seen = cloud.seen("RunInstances");
        let machines: BTreeSet<&str> =
            seen.iter().filter_map(|seen| seen["form"].as_str()).collect();
        (machines.len(), seen.iter().filter(|seen| seen["fault"] == "late").count(), seen.len())
    };
    for round in 1..=rounds {
        cloud.order(
            "POST",
            "/faults",
            r#"{"action": "RunInstances", "kind": "late", "seconds": 3}"#,
        );
        let leader = project.leader().expect("the status could be read");
        let victim = cloud
            .instances()
            .into_iter()
            .find(|instance| !instance.state.is_gone() && instance.id != leader);
        cloud
            .client()
            .terminate_instances(&[victim.expect("the cluster has three instances").id])
            .expect("EC2 terminates the instance");
        project.until(
            "the leader must launch another instance",
            SOON,
            || matches!(asked(), (machines, late, _) if machines >= round && late >= round),
        );
        cloud.kill_daemon(&project.leader().unwrap_or(leader));
        project.until("three are ready again", SOON, || {
            cloud.instances().iter().filter(|instance| !instance.state.is_gone()).count() == 3
                && project.ready() == 3
        });
        let (machines, _, times) = asked();
        println!("round {round}: asked {times} times for {machines} machines");
        assert_eq!((machines, cloud.instances().len()), (round, 3 + round), "{}", project.tell());
    }
    cloud.order("POST", "/settings", r#"{"lag": 0}"#);
    project.ok(&["destroy", "--yes"]);
    assert!(cloud.instances().iter().all(|instance| instance.state.is_gone()));
}
