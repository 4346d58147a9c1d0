//! Tests machines as people set them up: with another login shell, and with a password for sudo.

use crate::hosts::lab::Lab;
use std::{
    io::{Read as _, Write as _},
    process::{Command, Stdio},
};

/// It greets, and refuses what fish or tcsh would read in another way than `sh`. The login for the
/// node's socket takes longer than a request and a ping may usually take.
const SHELL: &str = r#"cat >/bin/odd <<'END'
#!/bin/sh
printf 'Welcome back'
case $2 in *'!'* | *'\\'* | *'
'*) exit 127 ;; esac
case $(printf %s "$2" | sed "s/'[^']*'//g") in *[\;\$\(\"]*) exit 127 ;; esac
case $2 in *__door*) sleep 6 ;; esac
exec sh "$@"
END
chmod 755 /bin/odd && sed -i '/^admin:/s|[^:]*$|/bin/odd|' /etc/passwd"#;
const PASSWORD: &str = r#"sed -i 's/NOPASSWD: //' /etc/sudoers
printf '#!/bin/sh\n[ "$(tr -d "\\0")" = open-sesame ]\n' >/bin/check && chmod 755 /bin/check
sed -i 's|^auth .*|auth requisite pam_exec.so expose_authtok quiet /bin/check\nauth required pam_permit.so|' /etc/pam.d/sudo"#;

#[test]
fn a_node_is_installed_through_any_shell_with_a_password_for_sudo_and_gets_its_labels() {
    let lab = Lab::new(&[&[]]);
    lab.machine_ok(&["run", "m1", "sh", "-ec", &format!("{SHELL}\n{PASSWORD}")]);
    let hosts = std::fs::read_to_string(lab.project.path().join("hosts.js"))
        .expect("the lab has written it");
    let label = |labels: &str| {
        lab.project
            .write("hosts.js", &hosts.replace("user:", &format!("labels: {{ {labels} }}, user:")))
    };
    let labels = || {
        serde_json::from_slice::<serde_json::Value>(&lab.disco(&["node", "ls", "--json"]).stdout)
            .expect("it is JSON")[0]["labels"]
            .to_string()
    };
    let refused = lab.refused(&["bootstrap", "--yes"]);
    assert!(refused.contains("on a terminal, `disco` asks for sudo's password"), "{refused}");

    label("place: 'home', ingress: true");
    let said = bootstrap_on_terminal(&lab, &["wrong", "open-sesame"]);
    assert!(said.contains("sudo has refused") && !said.contains("open-sesame"), "{said}");
    assert_eq!(labels(), r#"{"ingress":"true","place":"home"}"#);
    label("place: 'attic'");
    bootstrap_on_terminal(&lab, &["open-sesame"]);
    assert_eq!(labels(), r#"{"place":"attic"}"#);
}

/// Types one answer at each prompt for a password.
fn bootstrap_on_terminal(lab: &Lab, answers: &[&str]) -> String {
    let disco = lab.command(&[]);
    let mut script = Command::new("script");
    script
        .args(["-qec", &format!("{} bootstrap --yes", disco.get_program().display()), "/dev/null"])
        .current_dir(lab.project.path());
    script
        .envs(disco.get_envs().filter_map(|(name, value)| Some((name, value?))))
        .env_remove("SSH_AUTH_SOCK");
    let mut child = script
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("util-linux has `script`");
    let mut keys = child.stdin.take().expect("it is a pipe");
    let mut screen = child.stdout.take().expect("it is a pipe");
    let mut said = Vec::new();
    let mut answers = answers.iter();
    let mut byte = [0];
    while screen.read_exact(&mut byte).is_ok() {
        said.extend(byte);
        if said.ends_with(b"(not shown): ") {
            write!(keys, "{}\r", answers.next().expect("it asks once for each machine"))
                .expect("it reads");
        }
    }
    let said = String::from_utf8_lossy(&said).into_owned();
    assert!(child.wait().expect("it has started").success() && answers.next().is_none(), "{said}");
    said
}
