//! Tests a node that is installed the same way as on a real machine, with Debian's own systemd and
//! every control group controller.
//!
//! The CI machines have neither systemd nor these controllers, so `scripts/vm` runs this program in
//! an emulated machine. While the emulated machine is busy, its clock advances with the number of
//! executed instructions, not with real time. So load on the real machine causes no timeouts.

#[path = "machine/device.rs"]
mod device;
#[path = "machine/nfs.rs"]
mod nfs;

use disco_model::base::ids::{ClusterId, NodeId};
use disco_os::{
    syscall,
    syscall::{HeldChild, Identity, Program},
};
use disco_provider::{
    unit,
    unit::{JoinMethod, NodeConfig},
};
use disco_runner::cgroups::{groups, groups::Cgroups};
use proto::v1::{self, read_reply::Result as Reply, read_request::Query, write_request::Op};
use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};
use testkit::{daemon::ask, wait::BOUND};

const INSIDE: &str = "DISCO_INSIDE_VM";
/// How many programs `starts_beside_threads` starts. This number is more than enough: if a forked
/// child wrongly needed libc's lock, even the first start would hang.
const STARTS: u32 = 100;
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

type Check = (&'static str, fn());

const CHECKS: &[Check] = &[
    (
        "the runner starts programs as other users while its threads are exiting",
        starts_beside_threads,
    ),
    (
        "the control groups that a task made are removed, and the task can start again",
        groups_inside_groups,
    ),
    ("an installed node starts, and its tasks continue while it restarts", an_installed_node),
    ("a task gets no more memory than its service says", a_task_over_its_memory_limit),
    (
        "a hostile task reaches neither the daemon nor its files, groups and credentials",
        a_hostile_task,
    ),
    ("all tasks together get no more than the node's share", a_share),
    ("systemd restarts a node that hangs", a_node_that_hangs),
    ("a runner that is killed starts again, and its tasks continue", a_killed_runner),
    ("containers share an NFS export, and a silent server holds up nothing else", nfs::shares),
    (
        "a device boots whether it can join or not, and says what it lacks",
        device::from_card_to_container,
    ),
];

fn main() -> ExitCode {
    if std::env::var_os("DISCO_BIN").is_none() {
        testkit::not_run(
            "DISCO_BIN does not name the folder of the release that the emulated machine installs",
        );
        return ExitCode::SUCCESS;
    }
    if std::env::var_os(INSIDE).is_none() {
        let me = std::env::current_exe().expect("Linux knows the path of this program");
        let status = Command::new("scripts/vm")
            .arg(me)
            .current_dir(ROOT)
            .env(INSIDE, "1")
            .stdin(Stdio::null())
            .status();
        return if status.expect("the script exists").success() {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        };
    }
    // For example, DISCO_CHECKS=installed,NFS runs only the checks whose names contain one of these
    // words.
    let words = std::env::var("DISCO_CHECKS").unwrap_or_default();
    let checks: Vec<_> = CHECKS
        .iter()
        .filter(|(name, _)| words.split(',').any(|word| name.contains(word)))
        .collect();
    assert!(!checks.is_empty(), "DISCO_CHECKS names no check");
    println!("running {} checks", checks.len());
    for (name, check) in &checks {
        // A failing check panics and ends the run, because the later checks build on the earlier
        // ones.
        check();
        println!("check {name} ... ok");
    }
    println!("check result: ok. {} passed", checks.len());
    ExitCode::SUCCESS
}

/// Calls `look` until it returns a value. Polls only twice a second, because everything is slow in
/// the emulator.
fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + BOUND;
    loop {
        if let Some(seen) = look() {
            return seen;
        }
        assert!(
            Instant::now() < deadline,
            "not within {BOUND:?}: {what}\n{:#?}\n{}",
            INSTALLED.status(),
            run("journalctl --no-pager -n 40 -u disco -u disco-runner; true")
        );
        std::thread::park_timeout(Duration::from_millis(500));
    }
}

fn run(command: &str) -> String {
    let output = Command::new("sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .output()
        .expect("the machine has a shell");
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command}: {}\n{out}{err}", output.status);
    out.trim_end().to_owned()
}

/// An installed node: its systemd unit and its control socket.
struct Node {
    unit: &'static str,
    socket: &'static str,
}

/// The node as `disco bootstrap` installs it.
const INSTALLED: Node = Node { unit: "disco", socket: "/var/lib/disco/control.sock" };

impl Node {
    fn pid(&self) -> u32 {
        run(&format!("systemctl show --property MainPID --value {}", self.unit))
            .parse()
            .expect("a number")
    }

    fn status(&self) -> Option<v1::Status> {
        let read = v1::ReadRequest { stale: false, query: Some(Query::Status(v1::StatusQuery {})) };
        match ask(Path::new(self.socket), async |mut disco| disco.read(read).await).ok()?.result {
            Some(Reply::Status(status)) => Some(status),
            _ => None,
        }
    }

    fn declare(&self, service: &str) {
        self.configure(&format!("cluster.service('it', {service});"));
    }

    fn configure(&self, statements: &str) {
        until("the node leads", || self.status()?.leader);
        let cluster_js = format!("export async function init() {{ return new Cluster({{ name: 'm', provider: await LocalProvider.init({{ name: 'l' }}) }}); }}
             export function configure(cluster) {{ {statements} }}");
        let put = v1::ModulesPut { files: [("cluster.js".to_owned(), cluster_js)].into() };
        // Use a new sequence number each time, because the cluster ignores a write whose number it
        // has already seen.
        static SEQUENCE: AtomicU64 = AtomicU64::new(1);
        let write = v1::WriteRequest {
            client: 7,
            sequence: SEQUENCE.fetch_add(1, Ordering::Relaxed),
            op: Some(Op::ModulesPut(put)),
        };
        ask(Path::new(self.socket), async |mut disco| disco.write(write).await)
            .expect("the leader accepts the request");
    }

    /// Waits until the service has a task that meets the condition.
    fn task(&self, what: &str, is_wanted: impl Fn(&v1::Task) -> bool) -> v1::Task {
        until(what, || {
            self.status()?
                .services
                .into_iter()
                .next()?
                .tasks
                .into_iter()
                .find(|task| is_wanted(task))
        })
    }

    fn running(&self) -> u32 {
        self.task("the task runs", |task| task.wanted && task.state == "running").pid
    }
}

fn an_installed_node() {
    let discod = std::env::var("DISCO_BIN").expect("`scripts/test` sets the variable") + "/discod";
    fs::copy(discod, unit::PROGRAM_NEW).expect("the disk has space");
    fs::set_permissions(unit::PROGRAM_NEW, fs::Permissions::from_mode(0o755))
        .expect("the file was just created");
    fs::create_dir_all("/etc/disco").expect("root may do this");
    let config = NodeConfig {
        name: "n1",
        instance: "",
        address: "127.0.0.1:5080",
        cluster: ClusterId(7),
        cluster_name: "m",
        beginning: JoinMethod::Originate,
        provider: Default::default(),
    };
    fs::write(unit::CONFIG_NEW, config.text()).expect("root may do this");
    fs::write("/run/setup", unit::setup()).expect("root may do this");
    // The machine's root is an overlayfs, which cannot hold the files of containers.
    run(
        "mkdir -p /var/lib/disco-runner && mount -t tmpfs -o mode=700 memory /var/lib/disco-runner",
    );
    run("sh /run/setup");
    INSTALLED.declare("{ command: ['sleep', '1000000'] }");
    let node = INSTALLED.pid();
    let before = INSTALLED.running();
    run("systemctl --no-block restart disco");
    until("systemd starts another process", || {
        Some(INSTALLED.pid()).filter(|now| *now != node && *now != 0)
    });
    goes_on(before);
}

fn a_node_that_hangs() {
    INSTALLED.declare("{ command: ['sleep', '1000002'] }");
    let node = INSTALLED.pid();
    let before = INSTALLED.running();
    run(&format!("kill -STOP {node}"));
    until("systemd replaces the process that hangs", || {
        Some(INSTALLED.pid()).filter(|now| *now != node && *now != 0)
    });
    goes_on(before);
}

/// Checks that the restarted node has found the task's process again, and that this process still
/// exists.
fn goes_on(task: u32) {
    until("the node leads", || INSTALLED.status()?.leader);
    assert_eq!(INSTALLED.running(), task);
    assert!(Path::new(&format!("/proc/{task}")).exists(), "the task's process must still exist");
}

fn a_task_over_its_memory_limit() {
    // `tail` buffers its input until a line ends, and /dev/zero has no line ends. So the memory use
    // of `tail` grows without limit.
    INSTALLED.declare(
        "{ command: ['tail', '/dev/zero'], memory: '16MiB', restart: { policy: 'never' } }",
    );
    // The new declaration starts a rolling update of the service. The update stops when the new
    // task is killed, and reports the reason.
    until("the task is killed for exceeding its memory limit", || {
        let service = INSTALLED.status()?.services.into_iter().next()?;
        service
            .roll_problem
            .contains("killed: it needed more memory than its limit of 16 MiB")
            .then_some(())
    });
}

fn a_share() {
    let limits = || {
        run("cd /sys/fs/cgroup/system.slice/disco-tasks.scope/tasks && cat memory.max cpu.max; \
             true")
    };
    run("sed -i -e '1i memory = \"24MiB\"' -e '1i cpus = 0.5' /etc/disco/disco.toml && systemctl \
         --no-block restart disco");
    until("the node offers its share", || {
        INSTALLED.status().filter(|status| status.nodes.iter().any(|node| node.memory == 24 << 20))
    });
    INSTALLED.declare("{ command: ['tail', '/dev/zero'], restart: { policy: 'never' } }");
    until("a task without a limit of its own is killed", || {
        INSTALLED
            .status()?
            .services
            .first()?
            .roll_problem
            .contains("together needed more than `memory`")
            .then_some(())
    });
    INSTALLED.declare("{ command: ['sleep', '1000002'] }");
    let task = INSTALLED.running();
    assert_eq!(limits(), "25165824\n50000 100000");
    run("sed -i 1,2d /etc/disco/disco.toml && systemctl --no-block restart disco");
    until("the limits are lifted", || (limits() == "max\nmax 100000").then_some(()));
    goes_on(task);
}

fn a_killed_runner() {
    let runner = || run("systemctl show --property MainPID --value disco-runner");
    let killed = runner();
    let before = INSTALLED.running();
    run(&format!("kill -KILL {killed}"));
    until("systemd starts another runner", || {
        Some(runner()).filter(|now| *now != killed && now != "0")
    });
    goes_on(before);
}

/// Each line tries an operation that only the node may perform, and prints a message if the
/// operation succeeds.
const HOSTILE: &str = r#"
try() { if sh -c "$1" >/dev/null 2>&1; then echo "could: $1"; fi; }
with() { grep -lazx -e "$1" /proc/[0-9]*/cmdline 2>/dev/null | cut -d/ -f3; }
daemon=$(with --config); runner=$(with runner); mover=$(with __mover)
scope=/sys/fs/cgroup/system.slice/disco-tasks.scope
for folder in /var/lib/disco /var/lib/disco-runner /etc/disco; do try "ls $folder"; done
for socket in /var/lib/disco/control.sock /run/disco/runner.sock; do
    try "test -w $socket"
done
for process in $daemon $runner $mover 1; do
    try "kill -0 $process"; try "cat /proc/$process/environ"; try "ls /proc/$process/fd"; try "head -c 1 /proc/$process/mem"
done
for group in $scope $scope/tasks $scope/tasks/*; do try "echo 0 >$group/cgroup.procs"; try "echo max >$group/memory.max"; done
[ "$(id -u)" = 0 ] || [ "$(id -u)" -ge 70000 ] || echo "could: be user $(id -u)"
echo "tried as $(id -u) with $daemon $runner $mover"
"#;

fn a_hostile_task() {
    // First check that the operations succeed as root. Otherwise it would prove nothing that they
    // fail in a task.
    fs::write("/run/hostile", HOSTILE).expect("root may do this");
    let root = run("sh /run/hostile");
    for word in ["ls /var/lib/disco", "runner.sock", "kill -0", "environ", "memory.max"] {
        assert!(
            root.lines().any(|line| line.starts_with("could: ") && line.contains(word)),
            "this must succeed as root: {word}\n{root}"
        );
    }
    // The emulated machine has no network, so only check that the routing rule exists. The rule
    // keeps tasks from reaching a cloud's metadata service.
    let rules = run("ip rule");
    assert!(
        rules
            .lines()
            .any(|rule| rule.contains("169.254.169.254") && rule.contains("uidrange 70000-99999")),
        "{rules}"
    );
    run("chmod 755 /run/hostile");
    INSTALLED.declare("{ command: ['sh', '/run/hostile'], restart: { policy: 'never' } }");
    let task = INSTALLED
        .task("the task has tried everything", |task| task.wanted && task.state == "exited");
    let log = run(&format!("cat /var/lib/disco/logs/{}.it/log", task.id.trim_start_matches("it.")));
    assert!(log.contains("tried as 7") && !log.contains("could"), "{log}");
}

/// A thread briefly holds a libc lock while it starts or ends. A child that is forked at this
/// moment must not need the lock.
fn starts_beside_threads() {
    let cgroups = Cgroups::find(NodeId(8)).expect("the machine has control groups");
    let (group, _) = cgroups.make("1", None, None).expect("the group is new");
    let inside = File::open(&group).expect("the group was just created");
    let program = Program {
        path: c"/bin/true".into(),
        arguments: vec![c"true".into()],
        environment: Vec::new(),
        cwd: c"/".into(),
        identity: Some(Identity { uid: 70_001, gid: 70_001, groups: vec![70_001] }),
        nice: 0,
        terminal: false,
        isolation: None,
    };
    // A child that waits for the lock hangs for ever. So start the children in another thread, and
    // let this thread enforce a time limit.
    let (done, all_started) = mpsc::channel();
    thread::spawn(move || {
        let null = File::open("/dev/null").expect("/dev/null exists");
        for _ in 0..STARTS {
            let ending: Vec<_> = (0..4).map(|_| thread::spawn(|| ())).collect();
            let child =
                HeldChild::fork(&program, [&null; 3], Some(&inside)).expect("root may do this");
            let pid = child.pid;
            child.release().expect("the program runs");
            syscall::wait_for(pid);
            ending.into_iter().for_each(|thread| thread.join().expect("the thread cannot panic"));
        }
        done.send(()).expect("the channel has a receiver");
    });
    all_started.recv_timeout(BOUND).expect("a program did not start in time");
    cgroups.remove(&group).expect("the group has no processes");
}

fn groups_inside_groups() {
    let cgroups = Cgroups::find(NodeId(7)).expect("the machine has control groups");
    let mut task = Command::new("sleep").arg("1000").spawn().expect("sleep(1) exists");
    let pid = task.id();
    let move_to = |group: &Path| {
        fs::write(group.join("cgroup.procs"), pid.to_string())
            .expect("this process may move its child into the group")
    };
    let mut group = PathBuf::new();
    for inner in ["a/b", "c"] {
        group = cgroups.make("1", None, None).expect("the group is new").0;
        groups::enter(&group, pid).expect("the group accepts a process");
        let deep = group.join(inner);
        fs::create_dir_all(&deep).expect("this process may create groups inside");
        move_to(&deep);
        assert_eq!(groups::members(&group), [pid]);
        groups::remove_empty(group.parent().expect("the node's group exists"));
        assert!(deep.exists(), "a group with a running process must stay");
        move_to(&groups::own().expect("the machine has control groups"));
    }
    task.kill().and_then(|()| task.wait()).expect("the process is a child of this process");
    cgroups.remove(&group).expect("the group has no processes");
    assert!(!group.parent().expect("the node's group exists").exists());
}
