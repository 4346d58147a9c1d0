//! Tests the first bootstrap of a new user: with missing programs or keys, a cloud that lags, and a
//! machine that is slow to boot.

use crate::on_aws::cloud::{Cloud, Project};
use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
};

/// A process that ends with the test.
struct Started(Child);

impl Drop for Started {
    fn drop(&mut self) {
        // These calls fail if the process has already ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn nothing_is_launched_without_a_program_and_a_key_to_install_it() {
    let cloud = Cloud::without_machines();
    let project = Project::new(&cloud);
    let script = project.read("client.js").replace("await cluster.ssh_install();", "return;");
    let stops = |script: &str, reason: &str| {
        project.write("client.js", script);
        let planned = project.refused(&["plan"]);
        let said = project.refused(&["bootstrap", "--yes"]);
        assert!(planned.contains("would stop") && planned.contains(reason), "{planned}");
        assert!(said.contains(reason) && said.contains("hint:"), "{said}");
        assert!(
            cloud.instances().is_empty() && cloud.seen("CreateSecurityGroup").is_empty(),
            "{said}"
        );
        // Only a folder without a cluster plans the first bootstrap.
        project.ok(&["destroy", "--yes"]);
    };
    let made = Command::new("ssh-keygen")
        .args(["-q", "-t", "ed25519", "-N", "secret", "-f"])
        .arg(project.path("locked"))
        .status();
    assert!(made.expect("ssh-keygen is installed").success());
    let locked = script.replace("ENV.SSH_KEY", "'locked'");
    stops(&locked, "it has a passphrase");
    stops(&script.replace("`${key}.pub`", "'locked.pub'"), "belongs to another private key");
    stops(&script.replace("await cluster.set_key_pair", "void "), "would accept no SSH key");

    // The user has a program for one architecture: first for ARM, then for x86_64.
    let mut program = crate::on_aws::cloud::for_arm64();
    for (machine, own, other, missing) in
        [(183, "t4g.micro", "t3.micro", "x86_64"), (62, "t3.micro", "t4g.micro", "aarch64")]
    {
        program[18] = machine;
        fs::create_dir_all(project.path("programs"))
            .and_then(|()| fs::write(project.path("programs/discod"), &program))
            .expect("a file");
        let with_program = |args: &[&'static str]| [args, &["--binaries", "programs"]].concat();
        project.ok(&with_program(&["init", "--provider", "aws", "--dir", own]));
        assert!(project.read(&format!("{own}/client.js")).contains(own));
        project.write("client.js", &script.replace("t4g.micro", other));
        let missing = format!("there is no discod for {missing}");
        let planned = project.refused(&with_program(&["plan"]));
        assert!(planned.contains(&missing), "{planned}");
        let said = project.refused(&with_program(&["bootstrap", "--yes"]));
        assert!(said.contains(&missing) && said.contains(own), "{said}");
        assert!(
            cloud.instances().is_empty() && cloud.seen("CreateSecurityGroup").is_empty(),
            "{said}"
        );
        if own == "t4g.micro" {
            project.ok(&["destroy", "--yes"]);
        }
    }

    // The refused type was not stored, and the key with a passphrase works through an agent.
    project.write("client.js", &script.replace("t4g.micro", "t3.micro"));
    fs::remove_file(project.path("cluster.js")).expect("this test made the file");
    let mut agent = Command::new("ssh-agent");
    let mut agent = Started(
        agent
            .arg("-Da")
            .arg(project.path("agent"))
            .stdout(Stdio::piped())
            .spawn()
            .expect("ssh-agent is installed"),
    );
    let mut printed = BufReader::new(agent.0.stdout.take().expect("the output is piped"));
    printed.read_line(&mut String::new()).expect("the agent prints its address when it listens");
    let lock = "ssh-add -q key && ssh-keygen -q -p -P '' -N secret -f key";
    let locked = Command::new("sh")
        .args(["-c", lock])
        .current_dir(project.path(""))
        .env("SSH_AUTH_SOCK", project.path("agent"))
        .output();
    assert!(locked.expect("there is a shell").status.success());
    let done = project
        .command(&["bootstrap", "--yes"])
        .env("SSH_AUTH_SOCK", project.path("agent"))
        .output()
        .expect("disco starts");
    let types: Vec<String> =
        cloud.instances().into_iter().map(|instance| instance.instance_type).collect();
    assert_eq!(types, ["t3.micro"], "{}", String::from_utf8_lossy(&done.stderr));
}

#[test]
fn the_first_bootstrap_waits_for_new_resources_and_for_the_login() {
    let cloud = Cloud::start();
    cloud.order(
        "POST",
        "/settings",
        r#"{"unknown_for": 1, "unknown_seconds": 3600, "logins_closed": 0}"#,
    );
    let project = Project::new(&cloud);
    // The first run ends before the login, so that the test can take the key from the machine.
    let script = project.read("client.js").replace("scale(3)", "scale(1)");
    project.write(
        "client.js",
        &script.replace("await cluster.ssh_install();", "throw new Error('launched');"),
    );
    let said = project.refused(&["bootstrap", "--yes"]);
    assert!(
        said.contains("the cluster is at") && cloud.seen("AllocateAddress").len() == 1,
        "{said}"
    );
    assert!(
        said.contains("costs money: instance i-") && said.contains(", public address 127."),
        "{said}"
    );
    assert!(
        cloud.seen("RunInstances").iter().any(|seen| seen["status"] == 400),
        "the cloud must have lagged"
    );
    let instance = cloud.instances().remove(0).id;
    let rename = |from: &str, to: &str| {
        assert_eq!(
            cloud.prints(&instance, &format!("cd ~ubuntu && mv {from} {to} && echo moved")),
            "moved\n"
        )
    };
    rename(".ssh", ".ssh.later");

    project.write("client.js", &script);
    let mut bootstrap = Started(
        project
            .command(&["bootstrap", "--yes"])
            .stderr(Stdio::piped())
            .spawn()
            .expect("disco starts"),
    );
    let mut said = String::new();
    for line in BufReader::new(bootstrap.0.stderr.take().expect("the output is piped"))
        .lines()
        .map_while(Result::ok)
    {
        if line.contains("may still be booting") {
            rename(".ssh.later", ".ssh");
        }
        said.extend([&line, "\n"]);
    }
    assert!(bootstrap.0.wait().expect("it is a child of this process").success(), "{said}");
    cloud.order("POST", "/settings", r#"{"unknown_for": 0}"#);
    assert_eq!((project.ready(), project.resource_counts()), (1, [1, 1, 1, 1]), "{said}");
    assert!(!project.ssh_is_open_to_all(), "{said}");
}
