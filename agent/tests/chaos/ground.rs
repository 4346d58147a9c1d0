//! The network and the disks of the chaos test: each node has its own network namespace.
//!
//! The test re-executes itself inside new network, mount and process namespaces. When the first
//! process in these namespaces ends, the kernel ends all other processes there and removes the
//! mounts, so nothing remains on the machine. Inside, a bridge connects the nodes. A cut link is a
//! filter rule that drops packets without an answer, as if a cable were pulled.

use crate::NODES;
use std::{
    collections::BTreeSet,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};
use testkit::relay::Relay;

const INSIDE: &str = "DISCO_CHAOS_INSIDE";
/// The first three octets of every node's IP address.
const NET: &str = "10.77.0";
/// Nodes with this index or a higher one are behind a relay: other nodes connect to the relay,
/// which can delay the data.
const RELAYED_FROM: usize = NODES - 2;
/// Mount options for a node's small disk. The disk has just enough space for two copies of the
/// store, which compaction needs.
const SMALL_DISK: &str = "size=16m,mode=700";

/// Runs this program again inside namespaces and returns its exit code. `None` if this process is
/// already inside them.
pub fn enter() -> Option<ExitCode> {
    if std::env::var_os(INSIDE).is_some() {
        return None;
    }
    let flags = flags();
    // First check that every feature that the test needs works on this machine.
    let probe = "ip link add one type veth peer name two && iptables -t mangle -S && iptables -S \
                 && mount -t tmpfs none /run && ip netns add n";
    match unshared(&flags).args(["sh", "-ec", probe]).stdout(Stdio::null()).output() {
        Ok(output) if output.status.success() => {}
        Ok(output) => return not_run(String::from_utf8_lossy(&output.stderr).trim()),
        Err(error) => return not_run(&error.to_string()),
    }
    // The first process of a pid namespace ignores Ctrl-C (pid_namespaces(7)). So make a shell the
    // first process, and start the test as its child.
    let me = std::env::current_exe().expect("Linux knows the path of this program");
    let status = unshared(&flags)
        .args(["sh", "-c", "\"$0\" \"$@\"; exit $?"])
        .arg(me)
        .args(std::env::args().skip(1))
        .env(INSIDE, "1")
        .status();
    Some(match status {
        Ok(status) if status.success() => ExitCode::SUCCESS,
        Ok(status) => {
            ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1))
        }
        Err(error) => {
            eprintln!("error: unshare failed, although it worked a moment ago: {error}");
            ExitCode::from(2)
        }
    })
}

fn not_run(why: &str) -> Option<ExitCode> {
    testkit::not_run(&format!(
        "the chaos test needs namespaces, `ip` and `iptables`: {}",
        why.replace('\n', "; ")
    ));
    Some(ExitCode::SUCCESS)
}

fn flags() -> Vec<&'static str> {
    let mut flags = vec!["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];
    let root = Command::new("id").arg("-u").output().is_ok_and(|output| output.stdout == b"0\n");
    if !root {
        flags.push("--map-root-user");
    }
    flags
}

fn unshared(flags: &[&str]) -> Command {
    let mut command = Command::new("unshare");
    command.args(flags).arg("--");
    command
}

/// Directions in which packets are dropped: `(from, to)`.
pub type Cuts = BTreeSet<(usize, usize)>;

pub struct Ground {
    relays: Vec<Relay>,
}

impl Ground {
    pub fn prepare() -> Ground {
        build(NET);
        let mut ground = Ground { relays: Vec::new() };
        ground.relays = (RELAYED_FROM..NODES)
            .map(|node| Relay::start(&ground.advertised(node), &ground.address(node)))
            .collect();
        ground
    }

    /// The address on which the node listens.
    pub fn address(&self, node: usize) -> String {
        format!("{NET}.{}:5080", node + 1)
    }

    /// The address that the other nodes connect to: the node's own, or its relay's.
    pub fn advertised(&self, node: usize) -> String {
        if node < RELAYED_FROM { self.address(node) } else { format!("{NET}.{}:5080", node + 101) }
    }

    pub fn namespace(&self, node: usize) -> PathBuf {
        Path::new("/run/netns").join(name(node))
    }

    /// The nodes that are behind a relay. Only their traffic can be delayed.
    pub fn relayed(&self) -> std::ops::Range<usize> {
        RELAYED_FROM..NODES
    }

    /// Delays the data on all connections that others open to this node, in both directions.
    pub fn delay(&self, node: usize, ms: u64) {
        self.relays[node - RELAYED_FROM].delay(ms);
    }

    /// Mounts a small disk on this folder.
    pub fn mount_disk(&self, at: &Path) {
        run(Command::new("mount").args(["-t", "tmpfs", "-o", SMALL_DISK, "disco-chaos"]).arg(at));
    }

    pub fn unmount_disk(&self, at: &Path) {
        // Use a lazy umount(8), because a process that is about to end may still have a file open
        // on this disk.
        run(Command::new("umount").arg("-l").arg(at));
    }

    /// Cuts exactly these links, and repairs all others.
    pub fn cut(&self, cuts: &Cuts) {
        for node in 0..NODES {
            // A node has two addresses: its own, and the one that others connect to.
            let rules =
                |chain: &str, flag: &str, others: &mut dyn Iterator<Item = usize>| -> String {
                    let both = others.flat_map(|other| {
                        [node_ip(&self.address(other)), node_ip(&self.advertised(other))]
                    });
                    both.collect::<BTreeSet<String>>()
                        .iter()
                        .map(|ip| format!("-A {chain} {flag} {ip} -j DROP\n"))
                        .collect()
                };
            let outward = rules(
                "OUTPUT",
                "-d",
                &mut cuts.iter().filter(|(from, _)| *from == node).map(|(_, to)| *to),
            );
            let inward = rules(
                "INPUT",
                "-s",
                &mut cuts.iter().filter(|(_, to)| *to == node).map(|(from, _)| *from),
            );
            let table =
                format!("*filter\n:INPUT ACCEPT\n:OUTPUT ACCEPT\n{outward}{inward}COMMIT\n");
            let mut command = Command::new("nsenter");
            command.arg(format!("--net=/run/netns/{}", name(node))).arg("iptables-restore");
            let mut child = command.stdin(Stdio::piped()).spawn().expect("nsenter starts");
            child
                .stdin
                .take()
                .expect("a pipe")
                .write_all(table.as_bytes())
                .expect("the process reads its input");
            assert!(
                child.wait().expect("the process is a child of this process").success(),
                "iptables-restore refused:\n{table}"
            );
        }
    }
}

fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

fn node_ip(address: &str) -> String {
    address.split(':').next().expect("split() returns at least one item").to_owned()
}

fn build(net: &str) {
    let mut lines = vec![
        // `ip netns` stores its list of namespaces below /run. Mount a private /run, so that the
        // test does not change the machine's list.
        "mount -t tmpfs -o mode=755 none /run".to_owned(),
        "ip link set lo up".to_owned(),
        "ip link add hub type bridge".to_owned(),
        "ip link set hub up".to_owned(),
        format!("ip address add {net}.254/24 dev hub"),
    ];
    for node in RELAYED_FROM..NODES {
        lines.push(format!("ip address add {net}.{}/24 dev hub", node + 101));
    }
    for node in 0..NODES {
        let name = name(node);
        let host = node + 1;
        lines.push(format!("ip netns add {name}"));
        lines.push(format!("ip link add h{host} type veth peer name eth0 netns {name}"));
        lines.push(format!("ip link set h{host} master hub up"));
        lines.push(format!("ip -n {name} address add {net}.{host}/24 dev eth0"));
        lines.push(format!("ip -n {name} link set eth0 up"));
        lines.push(format!("ip -n {name} link set lo up"));
    }
    run(Command::new("sh").args(["-ec", &lines.join("\n")]));
}

fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
