//! Tests machines that all boot from the same machine image. The image contains only the files that
//! `disco init --image` writes, and the machines get no other configuration.

use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    time::Duration,
};
use testkit::{project::text, wait::wait_until};

const SOON: Duration = Duration::from_secs(30);

/// A machine that was started from the image. The machine has its own address and disk, and
/// everything else is from the image.
struct Machine {
    disk: PathBuf,
    child: Child,
}

impl Machine {
    fn start(folder: &Path, address: &str) -> Machine {
        let disk = folder.join(address);
        fs::create_dir_all(&disk).expect("this test made the folder");
        let log = fs::File::create(disk.join("log")).expect("this test made the folder");
        let discod = testkit::programs::discod();
        let mut command = Command::new(discod);
        command
            .arg("--config")
            .arg(folder.join("image/disco.toml"))
            .arg("--data-dir")
            .arg(disk.join("data"));
        command.args([
            "--listen",
            &format!("{address}:5080"),
            "--name",
            &address.replace('.', "-"),
        ]);
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("discod starts");
        Machine { disk, child }
    }

    /// Runs `disco` over the node's control socket, as a user on that machine would.
    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(testkit::programs::disco());
        command
            .args(args)
            .arg("--socket")
            .arg(self.disk.join("data/control.sock"))
            .env("NO_COLOR", "1")
            .stdin(Stdio::null());
        command
    }

    fn disco(&self, args: &[&str]) -> Output {
        self.command(args).output().expect("disco starts")
    }

    fn status(&self) -> Option<Value> {
        let output = self.disco(&["status", "--json"]);
        output
            .status
            .success()
            .then(|| serde_json::from_slice(&output.stdout).expect("the output is JSON"))
    }

    fn log(&self) -> String {
        fs::read_to_string(self.disk.join("log")).unwrap_or_default()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns three addresses that are not used by any other test on this machine.
fn addresses() -> [String; 3] {
    let pid = std::process::id();
    [1, 2, 3].map(|host| format!("127.{}.{}.{host}", 2 + pid % 62, pid / 62 % 256))
}

#[test]
fn machines_that_start_from_an_image_at_once_are_one_cluster_that_a_person_can_use() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let init = Command::new(testkit::programs::disco())
        .args(["init", "--image", "--dir"])
        .arg(folder.path())
        .output()
        .expect("disco starts");
    assert!(init.status.success(), "{}", text(&init.stderr));
    let addresses = addresses();

    // `discod` must refuse to start until these files are edited, because each machine would
    // otherwise create its own cluster.
    let mut careless = Machine::start(folder.path(), &addresses[0]);
    wait_until(
        SOON,
        "`discod` to refuse the unchanged files",
        || careless.child.try_wait().expect("the process is a child of this process").is_some(),
        String::new,
    );
    assert!(careless.log().contains("needs `seeds`"), "{}", careless.log());
    drop(careless);

    let toml = folder.path().join("image/disco.toml");
    let baked = fs::read_to_string(&toml)
        .expect("the file was written")
        .replace("seeds = []", &format!("seeds = {addresses:?}"));
    fs::write(&toml, baked).expect("this test made the folder");
    let machines: Vec<Machine> =
        addresses.iter().map(|address| Machine::start(folder.path(), address)).collect();
    let all_logs = || machines.iter().map(Machine::log).collect::<Vec<_>>().join("----\n");
    let seen = |wanted: &dyn Fn(&Value) -> bool| {
        machines.iter().position(|machine| machine.status().is_some_and(|status| wanted(&status)))
    };
    let count = |status: &Value, what: &str, is: &str| {
        status["nodes"]
            .as_array()
            .map_or(0, |nodes| nodes.iter().filter(|node| node[what] == is).count())
    };
    let whole = |status: &Value| {
        status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3)
            && count(status, "state", "ready") == 3
    };
    wait_until(SOON, "one cluster of three", || seen(&whole).is_some(), all_logs);

    // All machines joined with the image's token, which is for workers. So the nodes other than the
    // leader must be promoted to managers manually.
    let leader = &machines[seen(&whole).expect("the status was read above")];
    let others: Vec<String> = leader.status().expect("the leader answers")["nodes"]
        .as_array()
        .expect("a list")
        .iter()
        .filter(|node| node["leader"] != true)
        .map(|node| node["name"].as_str().expect("the value is a name").to_owned())
        .collect();
    for name in &others {
        let promoted = || {
            leader.disco(&["node", "promote", name]).status.success()
                || seen(&|status| count(status, "role", "manager") == 3).is_some()
        };
        wait_until(SOON, "a promotion", promoted, all_logs);
    }
    wait_until(
        SOON,
        "three managers",
        || seen(&|status| count(status, "role", "manager") == 3).is_some(),
        all_logs,
    );
    assert!(
        machines.iter().all(|machine| machine.disco(&["kv", "set", "k", "v"]).status.success()),
        "each node must accept writes"
    );

    // This cluster has no provider that could launch more machines, so `disco scale 5` keeps
    // waiting. It must end with an error when a second `disco scale` changes the desired number of
    // nodes.
    let wants = |nodes: u64| seen(&|status| status["cluster"]["nodes"] == nodes).is_some();
    let waiting = leader
        .command(&["scale", "5"])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("disco starts");
    wait_until(SOON, "the desired number of nodes to be five", || wants(5), all_logs);
    let mut other = leader
        .command(&["scale", "4"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("disco starts");
    let output = waiting.wait_with_output().expect("this test made it");
    let _ = other.kill();
    let _ = other.wait();
    assert_eq!(output.status.code(), Some(1), "{}", text(&output.stderr));
    assert!(
        text(&output.stderr).contains("another client changed the number of nodes to 4 meanwhile"),
        "{}",
        text(&output.stderr)
    );
}
