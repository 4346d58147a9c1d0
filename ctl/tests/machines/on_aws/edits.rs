//! Tests that later edits of client.js take effect, and that a repeated bootstrap undoes nothing
//! unasked.

use crate::on_aws::cloud::{Cloud, Project};
use serde_json::Value;
use sigv4_ec2::{Peer, Rule};
use std::{
    io::Write as _,
    process::{Command, Stdio},
};

const OWN: &str = "127.0.0.1/32";
/// The source of a rule that an administrator has added by hand.
const BY_HAND: &str = "198.18.0.1/32";

fn rule(range: &str) -> Rule {
    Rule::tcp(5080, Peer::Ipv4(range.into()))
}

fn parameter(project: &Project, name: &str) -> String {
    let notes: Value = serde_json::from_str(&project.read(".disco/aws.json")).expect("it is JSON");
    notes["parameters"][name].as_str().expect("the parameter is set").to_owned()
}

/// The IPv4 ranges that may reach the nodes' port, sorted.
fn admitted(cloud: &Cloud, project: &Project) -> Vec<String> {
    let rules = cloud.client().describe_ingress(&parameter(project, "security_group"));
    let rules = rules.expect("EC2 answers").expect("the group exists").into_iter();
    let mut ranges = Vec::from_iter(rules.filter_map(|described| match described.rule.peer {
        Peer::Ipv4(range) => Some(range),
        _ => None,
    }));
    ranges.sort();
    ranges
}

/// Runs `disco plan`, and returns what it says on standard error.
fn plan(project: &Project) -> String {
    let output = project.command(&["plan"]).output().expect("disco starts");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Runs a command that must succeed on a terminal, at which the user types `typed`.
fn on_terminal(disco: &Command, typed: &str) -> String {
    const PROGRAM: &str = "import pty, sys; sys.exit(pty.spawn(sys.argv[1:]) != 0)";
    let mut python = Command::new("python3");
    python.args(["-c", PROGRAM]).arg(disco.get_program()).args(disco.get_args());
    python.current_dir(disco.get_current_dir().expect("the command runs in its folder"));
    for (name, value) in disco.get_envs() {
        match value {
            Some(value) => python.env(name, value),
            None => python.env_remove(name),
        };
    }
    let child = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut child = child.expect("Python starts");
    let mut keyboard = child.stdin.take().expect("it is piped");
    keyboard.write_all(typed.as_bytes()).expect("Python reads its input");
    let output = child.wait_with_output().expect("it is a child of this process");
    let shown = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{shown}");
    shown
}

#[test]
fn edits_of_client_js_take_effect_and_nothing_is_undone_unasked() {
    let cloud = Cloud::start();
    let project = Project::new(&cloud);
    let script = project.read("client.js").replace("scale(3)", "scale(1)");
    project.write("client.js", &script);
    let said = project.ok(&["bootstrap", "--yes"]);
    assert!(!said.contains("security group sg-") && !said.contains("(--yes)"), "{said}");

    a_script_that_asks_changes_the_type(&project, &script);
    a_manual_scale_is_undone_only_by_an_edit_or_a_yes(&project, &script);
    only_the_user_chooses_old_addresses_to_remove(&cloud, &project);
    the_rules_follow_allow(&cloud, &project, &script);
    the_port_opens_for_devices_after_a_yes_and_stays_open(&cloud, &project, &script);
    project.ok(&["destroy", "--yes"]);
}

fn a_script_that_asks_changes_the_type(project: &Project, script: &str) {
    const ASK: &str = "if (!(await ask('Go on?'))) return;";
    let asks_first =
        script.replace("bootstrap(cluster) {", &format!("bootstrap(cluster) {{ {ASK}"));
    let skips_no_step = asks_first.replace("await cluster.healthy()", "false");
    let skips_the_question = script.replace("const key", &format!("{ASK} const key"));
    for (script, kind) in [
        (asks_first, "t4g.large"),
        (skips_no_step, "t4g.medium"),
        (skips_the_question, "t4g.small"),
    ] {
        project.write("client.js", &script.replace("t4g.micro", kind));
        assert!(plan(project).contains("client.js asks for other machines"), "{script}");
        let said = project.ok(&["bootstrap"]);
        assert!(parameter(project, "instance_type") != kind && said.contains("? no ("), "{said}");
        let said = project.ok(&["bootstrap", "--yes"]);
        assert_eq!(parameter(project, "instance_type"), kind, "{said}");
    }

    // The answer of the first day stays in force, although a healthy cluster skips the question.
    let choice = "await ask('Large?') ? 't4g.small' : 't4g.micro'";
    project.write("client.js", &script.replace("\"t4g.micro\"", choice));
    let said = plan(project) + &project.ok(&["bootstrap"]);
    assert!(!said.contains("other machines"), "{said}");
    assert_eq!(parameter(project, "instance_type"), "t4g.small");
}

fn a_manual_scale_is_undone_only_by_an_edit_or_a_yes(project: &Project, script: &str) {
    project.ok(&["scale", "3"]);
    assert!(project.instances().iter().any(|instance| instance.instance_type == "t4g.small"));
    let said = project.ok(&["bootstrap"]);
    assert!(said.contains("the cluster keeps 3 nodes") && project.ready() == 3, "{said}");

    project.write("client.js", &script.replace("scale(1)", "scale(2)"));
    let said = project.ok(&["bootstrap"]);
    assert!(!said.contains("was scaled to") && project.ready() == 2, "{said}");

    // A run that skips the script's first call does not turn the second call into an edit.
    let twice =
        script.replace("await cluster.scale(1)", "await cluster.scale(2); await cluster.scale(1)");
    project.write("client.js", &twice);
    project.ok(&["bootstrap"]);
    project.write("client.js", script);
    project.ok(&["scale", "2"]);
    let said = project.ok(&["bootstrap", "--yes"]);
    assert!(said.contains("Remove 1 of them? yes") && project.ready() == 1, "{said}");
}

fn only_the_user_chooses_old_addresses_to_remove(cloud: &Cloud, project: &Project) {
    let (ec2, group) = (cloud.client(), parameter(project, "security_group"));
    // Without its rule, this machine is like one whose address has changed.
    let change_address = || ec2.revoke_ingress(&group, &[rule(OWN)]).expect("EC2 removes the rule");
    change_address();
    let said = project.ok(&["bootstrap"]);
    assert!(said.contains("is now open to 127.0.0.1/32") && !said.contains("AWS allows"), "{said}");

    let old = Vec::from_iter((1..=50).map(|host| rule(&format!("198.51.100.{host}/32"))));
    ec2.authorize_ingress_with_description(&group, &old, "disco: added by ci")
        .and_then(|()| ec2.authorize_ingress(&group, &[rule(BY_HAND)]))
        .expect("EC2 adds the rules");
    change_address();
    let said = project.ok(&["bootstrap", "--yes"]);
    assert!(said.contains("added by ci") && admitted(cloud, project).len() == 52, "{said}");

    change_address();
    let shown = on_terminal(&project.command(&["bootstrap"]), "51\n1 2\n");
    let left = admitted(cloud, project);
    assert!(shown.contains("type numbers from 1 to 50") && left.len() == 50, "{shown}");
    for number in ["1", "2"] {
        let words = shown.lines().map(|line| Vec::from_iter(line.split_whitespace()));
        let mut listed = words.filter(|words| words.ends_with(&["ci"]));
        let range = listed.find(|words| words[0] == number).expect("the rule is listed")[1];
        assert!(!left.contains(&range.to_owned()), "{shown}");
    }
}

fn the_port_opens_for_devices_after_a_yes_and_stays_open(
    cloud: &Cloud,
    project: &Project,
    script: &str,
) {
    let is_open = || admitted(cloud, project).iter().any(|range| range == "0.0.0.0/0");
    assert!(!project.ok(&["token", "create", "--role", "worker"]).contains("5080"));
    let said = project.ok(&["token", "create", "--role", "device"]);
    assert!(said.contains("Open port 5080") && !is_open(), "{said}");
    let said = project.ok(&["token", "create", "--role", "device", "--yes"]);
    assert!(said.contains("discod install --server") && is_open(), "{said}");

    let option = format!("name: \"aws\", allow: [{OWN:?}],");
    project.write("client.js", &script.replace("name: \"aws\",", &option));
    project.ok(&["bootstrap", "--yes"]);
    project.ok(&["apply", "--yes"]);
    let said = project.ok(&["token", "create", "--role", "device"]);
    assert!(!said.contains("Open port") && is_open(), "{said}");
}

fn the_rules_follow_allow(cloud: &Cloud, project: &Project, script: &str) {
    let allow = |ranges: &[&str]| {
        let option = format!("name: \"aws\", allow: {ranges:?},");
        project.write("client.js", &script.replace("name: \"aws\",", &option));
    };
    // An earlier release did not mark the rules of `allow`.
    let group = parameter(project, "security_group");
    cloud.client().authorize_ingress(&group, &[rule("192.0.2.0/24")]).expect("EC2 adds the rule");
    allow(&[OWN, "192.0.2.0/24"]);
    project.ok(&["bootstrap"]);
    assert_eq!(admitted(cloud, project), [OWN, "192.0.2.0/24", BY_HAND]);

    // A wider range keeps this machine's access, so nothing is asked.
    allow(&["127.0.0.0/8", "203.0.113.9/24"]);
    let said = plan(project);
    for part in ["opens it to 127.0.0.0/8, 203.0.113.9/24", "192.0.2.0/24", "also open to 198.18."]
    {
        assert!(said.contains(part) && !said.contains("nothing to change"), "{part}: {said}");
    }
    assert!(project.ok(&["apply", "--yes"]).contains("does not change port 5080/tcp"));
    project.ok(&["bootstrap"]);
    let edited = ["127.0.0.0/8", BY_HAND, "203.0.113.0/24"];
    assert_eq!(admitted(cloud, project), edited);
    assert!(plan(project).contains("nothing to change"));
    assert!(!project.ok(&["apply", "--yes"]).contains("5080"));

    allow(&["10.0.0.0/8"]);
    assert!(project.refused(&["bootstrap"]).contains("can no longer reach the cluster"));
    assert_eq!(admitted(cloud, project), edited);
    project.ok(&["bootstrap", "--yes"]);
    assert_eq!(admitted(cloud, project), ["10.0.0.0/8", BY_HAND]);

    project.write("client.js", script);
    project.ok(&["bootstrap"]);
    assert_eq!(admitted(cloud, project), [OWN, BY_HAND]);
}
