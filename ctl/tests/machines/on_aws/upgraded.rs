//! An upgrade reaches the runners, which belong to root, on the machines that the cluster has.

use crate::{
    hosts::RUNNER,
    on_aws::{
        SOON,
        cloud::{Cloud, Project},
    },
};
use disco_os::digest::Digest;
use sigv4_ec2::{Peer, Rule};
use std::path::Path;
use testkit::project::variant;

#[test]
fn an_upgrade_reaches_the_runners_and_replaces_no_machine_and_no_task() {
    let cloud = Cloud::start();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let project = Project::new(&cloud);
    let older = variant(folder.path(), "older");
    let newer = variant(folder.path(), "same");
    project.write("client.js", &project.read("client.js").replace("scale(3)", "scale(2)"));
    project.ok(&["bootstrap", "--yes", "--discod", &older.to_string_lossy()]);
    let ids: Vec<String> = project.instances().into_iter().map(|instance| instance.id).collect();
    let look = || -> (Vec<String>, Vec<String>) {
        let parts = |said: String| {
            said.split_once('\n')
                .map(|(program, processes)| (program.to_owned(), processes.to_owned()))
        };
        ids.iter()
            .map(|id| parts(cloud.prints(id, RUNNER)).expect("the runner has a process"))
            .unzip()
    };
    let both =
        |path: &Path| vec![Digest::of_file(path).expect("the file exists").as_str().to_owned(); 2];
    project.until("each runner has a task", SOON, || {
        look().1.iter().all(|processes| processes.lines().count() > 1)
    });
    let (programs, processes) = look();
    assert_eq!(programs, both(&older));

    cloud.order("POST", "/faults", r#"{"action": "SendSSHPublicKey", "kind": "refuse", "code": "AccessDeniedException", "times": 2}"#);
    let said = project.ok(&["upgrade", &newer.to_string_lossy()]);
    assert!(
        said.contains("does not have that binary yet") && said.contains("AccessDenied"),
        "{said}"
    );
    let said = project.ok(&["upgrade", &newer.to_string_lossy()]);
    assert_eq!(look(), (both(&newer), processes.clone()), "{said}");
    assert!(project.ok(&["plan"]).contains("nothing to change"), "port 22 must be closed again");
    let group = project.instances()[0].security_groups[0].clone();
    let own = Rule::tcp(22, Peer::Ipv4("203.0.113.7/32".into()));
    cloud
        .client()
        .authorize_ingress(&group, std::slice::from_ref(&own))
        .expect("EC2 opens the port");
    let said = project.ok(&["upgrade", "--back"]);
    assert_eq!(look(), (both(&older), processes), "{said}");
    let groups = cloud.client().describe_security_groups(&[group], &[]).expect("EC2 answers");
    assert_eq!(
        Vec::from_iter(groups[0].ingress.iter().filter(|rule| rule.lets_in_tcp(22))),
        [&own],
        "a rule of the user must stay"
    );

    // The folder of an earlier release learns that the nodes' role gets a new permission.
    project.write(
        ".disco/aws.json",
        &project
            .read(".disco/aws.json")
            .replace("\"pulls_images\": true", "\"pulls_images\": false"),
    );
    let tells = || project.ok(&["apply", "--yes"]).contains("ECR");
    assert_eq!([tells(), tells()], [true, false]);
    project.ok(&["destroy", "--yes"]);
}
