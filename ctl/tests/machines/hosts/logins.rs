//! Tests which SSH keys and settings `disco` uses to log in to machines.

use crate::hosts::lab::{Lab, SOON};
use disco_provider::unit;
use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};
use testkit::{project::text, wait::wait_until};

#[test]
fn disco_logs_in_with_the_keys_and_settings_of_ssh() {
    let lab = Lab::new(&[
        &["--become", "doas"],
        &["--become", "none", "--user", "root"],
        &["--become", "none"],
        &["--systemd", "0"],
    ]);
    let write_one = |number: usize, user: &str, key: Option<String>| {
        let host_key = key.map_or(String::new(), |key| format!(", host_key: '{key}'"));
        let host = format!("{{ address: '{}', user: '{user}'{host_key} }}", lab.address(number));
        lab.project.write("hosts.js", &format!("export const hosts = [{host}];"));
    };
    let errors = || -> Vec<String> {
        let report: serde_json::Value =
            serde_json::from_slice(&lab.disco(&["doctor", "--json"]).stdout)
                .expect("the doctor prints JSON");
        let errors = report["findings"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|finding| finding["severity"] == "error");
        errors.filter_map(|finding| finding["code"].as_str().map(String::from)).collect()
    };
    // The third machine has no way to become root, and the fourth no systemd.
    let other_program =
        std::net::TcpListener::bind(format!("{}:5080", lab.address(2))).expect("the port is free");
    assert_eq!(errors(), ["port_in_use", "host_login", "host_lacks"]);
    drop(other_program);
    let ends = |lab: &Lab, number: usize| {
        lab.ok(&["destroy", "--yes"]);
        lab.is_clean(number);
    };

    // This machine has doas, and hosts.js contains the fingerprint of its host key. The simulated
    // systemd is new enough to delegate control groups to a service.
    let public = lab.folder.path().join("m1/host_key.pub");
    let output =
        Command::new("ssh-keygen").arg("-lf").arg(&public).output().expect("ssh-keygen runs");
    write_one(1, "admin", text(&output.stdout).split(' ').nth(1).map(String::from));
    lab.ok(&["bootstrap", "--yes"]);
    lab.are_nodes(1);
    ends(&lab, 1);

    // Create a user `disco` by hand. Disco must leave this account alone: it must not run the node
    // under it, log in to it, or remove it.
    lab.machine_ok(&["run", "m1", "useradd", "--create-home", "disco"]);
    write_one(1, "admin", Some(lab.host_key(1)));
    let words = lab.refused(&["bootstrap", "--yes"]);
    assert!(
        words.contains("has a user `disco` that disco did not create")
            && words.contains("its home is /home/disco"),
        "{words}"
    );
    assert_eq!(errors(), ["host_user"]);
    write_one(1, "disco", Some(lab.host_key(1)));
    assert_eq!(errors(), ["hosts_settings"]);
    let words = lab.refused(&["bootstrap", "--yes"]);
    assert!(
        words.contains(&format!("cannot log in to host {} as `disco`", lab.address(1))),
        "{words}"
    );
    lab.ok(&["destroy", "--yes"]);
    let set_up = lab.machine(&["run", "m1", "sh", "-c", &unit::setup()]);
    assert!(
        text(&set_up.stderr).contains("this machine has another user `disco`"),
        "{}",
        text(&set_up.stderr)
    );
    assert!(lab.machine(&["run", "m1", "sh", "-c", unit::REMOVAL]).status.success());
    assert_eq!(lab.machine_ok(&["run", "m1", "id", "-un", "disco"]), "disco\n");

    // hosts.js has no host key for this machine. `disco` must refuse to log in, and print the key
    // that the machine presents.
    write_one(2, "root", None);
    let words = lab.refused(&["bootstrap", "--yes"]);
    assert!(words.contains("is unknown; it has SHA256:"), "{words}");

    // Add the host key to known_hosts under a hashed name, and add the user's key to an ssh-agent.
    let ssh = lab.folder.path().join(".ssh");
    fs::create_dir(&ssh).expect("this test made the folder");
    fs::write(ssh.join("known_hosts"), format!("{} {}\n", lab.address(2), lab.host_key(2)))
        .expect("this test made the folder");
    let hashed = Command::new("ssh-keygen")
        .arg("-H")
        .arg("-f")
        .arg(ssh.join("known_hosts"))
        .output()
        .expect("ssh-keygen runs");
    assert!(
        hashed.status.success()
            && fs::read_to_string(ssh.join("known_hosts"))
                .is_ok_and(|text| text.starts_with("|1|"))
    );
    let agent = Agent::start(lab.folder.path());
    agent.add(&lab.key());
    let output = lab
        .command(&["bootstrap", "--yes"])
        .env_remove("SSH_KEY")
        .env("SSH_AUTH_SOCK", &agent.socket)
        .output()
        .expect("the program starts");
    assert!(output.status.success(), "{}\n{}", text(&output.stderr), lab.tell());
    let output = lab
        .command(&["destroy", "--yes"])
        .env_remove("SSH_KEY")
        .env("SSH_AUTH_SOCK", &agent.socket)
        .output()
        .expect("the program starts");
    assert!(output.status.success(), "{}", text(&output.stderr));
    lab.is_clean(2);

    // Now hosts.js has only a name. The SSH configuration has the address, the user, an RSA key and
    // a jump host. The key has a passphrase, which a script cannot be asked for.
    let rsa = ssh.join("work");
    let made = Command::new("ssh-keygen")
        .args(["-q", "-t", "rsa", "-b", "2048", "-N", "sesame", "-f"])
        .arg(&rsa)
        .status();
    assert!(made.expect("ssh-keygen runs").success());
    let public = fs::read_to_string(rsa.with_extension("pub")).expect("ssh-keygen wrote it");
    lab.machine_ok(&[
        "run",
        "m2",
        "sh",
        "-c",
        &format!("echo '{}' >>/root/.ssh/authorized_keys", public.trim()),
    ]);
    let known = ssh.join("known_hosts");
    fs::write(
        &known,
        (1..=2)
            .map(|number| format!("{} {}\n", lab.address(number), lab.host_key(number)))
            .collect::<String>(),
    )
    .expect("this test made the folder");
    let config = format!(
        "Host pi\n HostName {}\n User root\n IdentityFile {}\n ProxyJump admin@{}\nHost *\n \
         IdentityFile {}\n UserKnownHostsFile {}\n",
        lab.address(2),
        rsa.display(),
        lab.address(1),
        lab.key().display(),
        known.display()
    );
    fs::write(ssh.join("config"), config).expect("this test made the folder");
    lab.project.write("hosts.js", "export const hosts = [{ address: 'pi' }];");
    let as_configured = |arguments: &[&str], askpass: Option<&Path>| {
        let mut command = lab.command(arguments);
        command.env_remove("SSH_KEY").env_remove("SSH_ASKPASS");
        if let Some(program) = askpass {
            command.env("SSH_ASKPASS", program);
        }
        command.output().expect("the program starts")
    };
    let allowed = "/root/.ssh/authorized_keys";
    lab.machine_ok(&[
        "run",
        "m2",
        "sh",
        "-c",
        &format!("cp {allowed} /root/all && grep ssh-rsa /root/all >{allowed}"),
    ]);
    let refused = text(&as_configured(&["bootstrap", "--yes"], None).stderr);
    assert!(
        refused.contains("refused the login with") && refused.contains("SSH_ASKPASS"),
        "{refused}"
    );
    let askpass = ssh.join("askpass");
    fs::write(&askpass, "#!/bin/sh\necho asked >>$0.log; echo sesame\n").expect("the disk works");
    fs::set_permissions(&askpass, fs::Permissions::from_mode(0o755)).expect("the file exists");
    let output = as_configured(&["bootstrap", "--yes"], Some(&askpass));
    assert!(output.status.success(), "{}\n{}", text(&output.stderr), lab.tell());
    let asked = fs::read_to_string(ssh.join("askpass.log")).expect("ssh has asked");
    assert_eq!(asked, "asked\n", "a command must log in only once");
    assert_eq!(
        lab.nodes("ready"),
        [format!("{}:5080", lab.address(2))],
        "the node must use its real address, not the alias `pi`"
    );
    let output = as_configured(&["destroy", "--yes"], Some(&askpass));
    assert!(output.status.success(), "{}", text(&output.stderr));
    lab.is_clean(2);
    fs::write(
        ssh.join("config"),
        "Host pi\n ProxyCommand sh -c 'echo no route to %n >&2; exit 1'\n",
    )
    .expect("this test made the folder");
    let refused = text(&as_configured(&["bootstrap", "--yes"], None).stderr);
    assert!(refused.contains("no route to pi"), "{refused}");
    fs::remove_file(ssh.join("config")).expect("the file exists");

    // `disco` must report three more problems: the user cannot become root, the machine has no
    // systemd, and the user's account does not accept our key.
    write_one(3, "admin", Some(lab.host_key(3)));
    let words = lab.refused(&["bootstrap", "--yes"]);
    assert!(words.contains("neither with sudo nor with doas"), "{words}");
    write_one(4, "admin", Some(lab.host_key(4)));
    let words = lab.refused(&["bootstrap", "--yes"]);
    assert!(words.contains("systemd does not run on this machine"), "{words}");
    write_one(1, "nobody", Some(lab.host_key(1)));
    let words = lab.refused(&["bootstrap", "--yes"]);
    assert!(words.contains("refused the login with") && words.contains("hint:"), "{words}");
}

/// An ssh-agent for one test.
struct Agent {
    process: std::process::Child,
    socket: PathBuf,
}

impl Agent {
    fn start(folder: &Path) -> Agent {
        let socket = folder.join("agent.sock");
        let process = Command::new("ssh-agent")
            .arg("-D")
            .arg("-a")
            .arg(&socket)
            .stdout(Stdio::null())
            .spawn()
            .expect("ssh-agent runs");
        let agent = Agent { process, socket };
        wait_until(SOON, "the agent listens", || agent.socket.exists(), String::new);
        agent
    }

    fn add(&self, key: &Path) {
        let added =
            Command::new("ssh-add").arg("-q").arg(key).env("SSH_AUTH_SOCK", &self.socket).status();
        assert!(added.expect("ssh-add runs").success());
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
