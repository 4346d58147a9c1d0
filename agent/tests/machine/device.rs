//! A device from its SD card to its first container. Its system is in memory at first, its server is
//! off, its network comes late, and its kernel lacks modules, as that of a Jetson does.

use super::{INSTALLED, Node, nfs::push_image, run, until};
use disco_provider::unit;
use proto::v1;
use std::{fs, net::UdpSocket, thread};
use testkit::{daemon::Daemon, programs};

const SERVER: &str = "127.0.0.2:5090";
const WATCHDOG_US: u64 = 10_000_000;
/// What a kernel without any of the optional modules of nftables lacks.
const MISSING: &str = "(NFT_CT, NFT_NAT, NFT_MASQ, NFT_FIB_IPV4, NFT_NUMGEN, NFT_REJECT_IPV4)";

/// Lets the kernel load only those modules of nftables that /run/installed-modules lists.
const MODULES: &str = r#"set -e
cat >/run/load-module <<END
#!/bin/sh
case \$3 in nft-*) grep -qx -e "\$3" /run/installed-modules || exit 1 ;; esac
exec $DISCO_TOOLS/pc/bin/busybox modprobe "\$@"
END
chmod +x /run/load-module; : >/run/installed-modules; echo /run/load-module >/proc/sys/kernel/modprobe
for module in crc32c_generic loop ext4 nf_tables; do /run/load-module -q -- $module; done"#;
/// Replaces this machine's services by one that starts last, as `cloud-final.service` does.
const BOOT_UNITS: &str = r#"set -e
rm -rf /etc/systemd/system/*.wants /lib/systemd/system/multi-user.target.wants
printf '[Unit]\nWants=multi-user.target\nAfter=multi-user.target\n[Service]\nType=oneshot\nExecStart=touch /run/booted\n' \
    >/etc/systemd/system/last-stage.service
mkdir -p /etc/systemd/system/disco.service.d
printf '[Service]\nStandardOutput=append:/run/disco.log\n' >/etc/systemd/system/disco.service.d/log.conf"#;
const SHORT_WATCHDOG: &str = "/etc/systemd/system/disco.service.d/watchdog.conf";
const DISK: &str = "set -e; truncate -s 600M /run/disk.img; mkfs.ext4 -q /run/disk.img
mkdir -p /run/disk; mount -o loop /run/disk.img /run/disk
for name in disco disco-runner; do
    mkdir -p -m 700 /run/disk/$name /var/lib/$name; mount --bind /run/disk/$name /var/lib/$name
done";
const POWER_OFF: &str = "systemctl daemon-reload; rm -f /run/booted; systemctl stop multi-user.target \
                         disco disco-runner";

type Step = (&'static str, fn(&mut Fleet));

/// The cluster that the device joins.
struct Fleet {
    daemon: Daemon,
    server: Node,
    /// It admits one device, so the device's join shows that no earlier boot has used it.
    token: String,
}

pub fn from_card_to_container() {
    run(&format!("umount -l {} 2>/dev/null; {}", unit::RUNNER_FOLDER, unit::REMOVAL));
    run(MODULES);
    run(BOOT_UNITS);
    let mut fleet = Fleet::start();
    let steps: [Step; 5] = [
        ("a system in memory is refused, and does not join", in_memory),
        ("a card that cannot join finishes booting", boots_without_a_server),
        ("missing modules are a warning", warns_about_modules),
        ("a container resolves names once the network is there", follows_a_late_network),
        ("missing modules are a problem once a task needs them", needs_the_modules),
    ];
    for (name, step) in steps {
        step(&mut fleet);
        println!("step {name} ... ok");
    }
}

fn in_memory(fleet: &mut Fleet) {
    // The emulated machine's root is an overlay, whose upper layer is a tmpfs that is out of sight.
    let said = fleet.install("; echo code $?");
    assert!(said.contains("in memory") && said.ends_with("code 2"), "{said}");
    assert!(!fs::exists(unit::CONFIG).expect("root may look"), "a refusal must change nothing");

    fleet.install("--root /");
    boot();
    until_it_says("waiting for a network");
    let waiting = INSTALLED.pid();
    run("ip address add 192.0.2.1/32 dev lo");
    until_it_says("is in memory");
    assert_eq!(INSTALLED.pid(), waiting, "the daemon must wait for its address");
    assert!(fleet.device().is_none());
}

fn boots_without_a_server(fleet: &mut Fleet) {
    run(POWER_OFF);
    run(DISK);
    fleet.install("--root /");
    fleet.daemon.stop();
    let watchdog = format!("[Service]\nWatchdogSec={WATCHDOG_US}us\n");
    fs::write(SHORT_WATCHDOG, watchdog).expect("root may do this");
    boot();
    assert!(run("systemctl show -P After multi-user.target").contains(unit::UNIT));
    until_it_says("cannot join yet");

    let waiting = INSTALLED.pid();
    let time_us = |property| -> u64 {
        run(&format!("systemctl show -P {property} disco")).parse().expect("a number")
    };
    let started_us = time_us("ActiveEnterTimestampMonotonic");
    until("the waiting daemon feeds the watchdog", || {
        (time_us("WatchdogTimestampMonotonic") > started_us + 2 * WATCHDOG_US).then_some(())
    });
    assert_eq!(INSTALLED.pid(), waiting, "the watchdog must spare a daemon that only waits");
    run(&format!("kill -STOP {waiting}"));
    until("the watchdog replaces a waiting daemon that hangs", || {
        (![0, waiting].contains(&INSTALLED.pid())).then_some(())
    });

    // From its next start on, the daemon has its usual time limit.
    fs::remove_file(SHORT_WATCHDOG).expect("the file exists");
    fleet.daemon.start();
    until("the device joins", || fleet.device().filter(|node| node.state == "ready"));
}

fn warns_about_modules(fleet: &mut Fleet) {
    let said = fleet.install("");
    assert!(said.contains("has joined") && said.contains(MISSING), "{said}");
    assert_eq!(said.matches("containers may not start").count(), 1, "{said}");
    assert!(said.contains("loses its installation") && !said.contains("its volumes"), "{said}");
    until("the device is back", || fleet.device().filter(|node| node.state == "ready"));

    // A module that is installed, but not loaded yet, is not missing.
    fs::write("/run/installed-modules", "nft-expr-masq\n").expect("root may do this");
    let missing = MISSING.replace("NFT_MASQ, ", "");
    until("the doctor names the device and its missing options", || {
        fleet.doctors_warning().filter(|warning| warning.contains(&missing))
    });
}

fn follows_a_late_network(fleet: &mut Fleet) {
    // The server stays within reach, because it has a loopback address.
    run("ip address del 192.0.2.1/32 dev lo; echo '# no lease yet' >/etc/resolv.conf");
    boot();
    push_image(&fleet.server);
    let script = "until nslookup -type=a till.example | grep 192.0.2.7; do echo unknown; sleep 1; \
                  done; sleep 1000000";
    fleet.deploy("till", script, "network: 'host'");
    let has_printed = |text: &str| {
        let found = run(&format!("grep -rlF {text} {}/logs; true", unit::DATA_DIR));
        (!found.is_empty()).then_some(())
    };
    until("the container finds no name", || has_printed("unknown"));
    let running_task = || fleet.service("till")?.tasks.into_iter().find(|it| it.state == "running");
    let before = until("the container runs", running_task);

    // The lease has another address than the last one, so the daemon restarts.
    run("ip address add 192.0.2.2/32 dev lo");
    serve_names("192.0.2.2:53");
    run("echo nameserver 192.0.2.2 >/etc/resolv.new; mv /etc/resolv.new /etc/resolv.conf");
    until("the container finds the name", || has_printed("192.0.2.7"));
    until_it_says("has changed from 192.0.2.1");
    until("the daemon answers again", || {
        fleet.doctors_warning().filter(|it| it.contains("NFT_CT"))
    });
    assert_eq!(until("the container still runs", running_task).pid, before.pid);
    assert!(fs::exists(format!("/proc/{}", before.pid)).expect("root may look"));
    assert!(!fleet.has_network_problem(), "no task needs the missing modules yet");
}

fn needs_the_modules(fleet: &mut Fleet) {
    fleet.deploy("web", "sleep 1000000", "ports: [80]");
    until("the task's failure names the options", || {
        let web = fleet.service("web")?;
        let mut errors = web.tasks.iter().map(|task| &task.last_error).chain([&web.roll_problem]);
        errors.any(|error| error.contains("lacks nftables options (NFT_CT, NFT_NAT")).then_some(())
    });
    until("the status has a problem", || fleet.has_network_problem().then_some(()));
}

/// Answers each DNS query at `address` with 192.0.2.7 (RFC 1035, 4.1).
fn serve_names(address: &str) {
    /// A response to one question, with one answer.
    const HEADER: [u8; 10] = [0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
    /// The question's name has this A record for 60 s.
    const ANSWER: [u8; 16] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 7];
    let socket = UdpSocket::bind(address).expect("the port is free");
    thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, caller)) = socket.recv_from(&mut query) {
            let (id, question) = (&query[..2], &query[12..length]);
            let reply = [id, HEADER.as_slice(), question, ANSWER.as_slice()].concat();
            let _ = socket.send_to(&reply, caller);
        }
    });
}

/// Starts the enabled units as a boot does, and waits for the last one.
fn boot() {
    run(POWER_OFF);
    run("systemctl --no-block start last-stage");
    until("the boot ends", || fs::exists("/run/booted").ok()?.then_some(()));
}

fn daemons_log() -> String {
    fs::read_to_string("/run/disco.log").unwrap_or_default()
}

fn until_it_says(words: &str) {
    until(words, || daemons_log().contains(words).then_some(()));
}

impl Fleet {
    fn start() -> Fleet {
        let config = "name = \"hub\"\ncluster_name = \"m\"\noriginate = true\n";
        let mut daemon = Daemon::placed(SERVER, SERVER, None, config);
        daemon.start();
        let socket = daemon.data().join("control.sock").display().to_string().leak();
        let server = Node { unit: "", socket };
        until("the server leads", || server.status()?.leader);
        let token = daemon.token_for("device", std::time::Duration::from_secs(3600));
        Fleet { daemon, server, token }
    }

    /// Runs `discod install`, followed by `more` in the shell. Returns all that it has printed.
    fn install(&self, more: &str) -> String {
        let (discod, token) = (programs::discod(), &self.token);
        run(&format!(
            "exec 2>&1; {} install --server {SERVER} --token {token} {more}",
            discod.display()
        ))
    }

    fn disco(&self, command: &str) -> String {
        let (disco, socket) = (programs::disco(), self.server.socket);
        run(&format!("{} --socket {socket} {command} 2>&1; true", disco.display()))
    }

    /// The line in which `disco doctor` says that containers may not start on the device.
    fn doctors_warning(&self) -> Option<String> {
        let name = self.device().expect("it has joined").name;
        let said = self.disco("doctor");
        assert!(said.contains("\nerrors: "), "{said}");
        let mut warnings = said.lines().filter(|line| line.starts_with("warning containers_fail:"));
        warnings.find(|line| line.contains(&name)).map(String::from)
    }

    /// Replaces all services by one container on the device, which runs the shell `script`.
    fn deploy(&self, name: &str, script: &str, options: &str) {
        self.server.configure(&format!(
            "cluster.service('{name}', {{ image: 'box', command: ['sh', '-c', '{script}'], stop: \
             {{ signal: 'SIGKILL' }}, replicas: 'every-node', place: {{ labels: {{ 'disco.role': \
             'device' }} }}, {options} }});"
        ));
    }

    fn service(&self, name: &str) -> Option<v1::Service> {
        self.server.status()?.services.into_iter().find(|service| service.name == name)
    }

    fn device(&self) -> Option<v1::Node> {
        self.server.status()?.nodes.into_iter().find(v1::Node::is_device)
    }

    fn has_network_problem(&self) -> bool {
        let status = until("the server answers", || self.server.status());
        status.problem_codes.iter().any(|problem| problem.code == "node_network_fails")
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}\n{:#?}", daemons_log(), self.server.status());
        }
    }
}
