//! Helpers for tests of containers: a runner in a network of its own, busybox images, and functions
//! that send messages to the runner.

use disco_model::{
    base::{
        digest::Digest,
        ids::{ClusterId, NodeId},
    },
    network::table::Ipv4Address,
    projects::secret::TaskSecrets,
    services::{
        container::{ContainerSpec, Image, ImageConfig},
        runner::{ExecInput, ExecOrder, ExecOutput, NodeInfo, RUNNER_PID, Reply, Request},
        service::{PortSpec, ServiceSpec},
        task::{ProcessExit, TaskCall, TaskEvent, TaskNumber, TaskOrder},
    },
};
use disco_os::{frame, process::ProcessRecord, syscall, syscall::SIGKILL};
use disco_runner::record::{TaskFile, all_in};
use futures_lite::{future::block_on, io::AssertAsync};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    os::{
        fd::AsFd,
        unix::{
            fs::{PermissionsExt, symlink},
            net::UnixStream,
        },
    },
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use testkit::wait::{BOUND, until};

/// The node's address in its own network.
pub const HOST: &str = "127.0.5.1";

pub const CLUSTER: ClusterId = ClusterId(0xc1);

/// If a request gets no answer within this time, the tests treat it as refused.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);

/// A network namespace. It exists until this value is dropped.
pub struct Network {
    process: Child,
}

impl Network {
    pub fn new() -> Network {
        let script = "ip link set lo up && echo ready && exec cat >/dev/null";
        let child = Command::new("unshare")
            .args(["--net", "sh", "-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut child = child.expect("this test needs root");
        let mut line = String::new();
        BufReader::new(child.stdout.take().expect("the output is piped"))
            .read_line(&mut line)
            .expect("the process prints a line");
        assert_eq!(line, "ready\n", "this test needs root, and the programs `unshare` and `ip`");
        Network { process: child }
    }

    /// The pid of a process in this network namespace. `ip` accepts this pid as a name for the
    /// namespace.
    pub fn id(&self) -> u32 {
        self.process.id()
    }

    /// Runs a function in this network namespace. Sockets that the function creates stay in the
    /// namespace after it returns.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let namespace = File::open(format!("/proc/{}/ns/net", self.process.id()))
            .expect("the process still runs");
        let enter = || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("this process is root")
        };
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                enter();
                work()
            });
            thread.join().unwrap_or_else(|cause| std::panic::resume_unwind(cause))
        })
    }

    /// Asks a web server for a page. `None`: there was no answer.
    pub fn page(&self, address: SocketAddr) -> Option<String> {
        self.inside(|| {
            let mut stream = TcpStream::connect_timeout(&address, ANSWERS_WITHIN).ok()?;
            stream.set_read_timeout(Some(ANSWERS_WITHIN)).ok()?;
            stream.write_all(b"GET /cgi-bin/who HTTP/1.0\r\n\r\n").ok()?;
            let mut text = String::new();
            stream.read_to_string(&mut text).ok()?;
            text.split("\r\n\r\n").last().and_then(|text| text.lines().last()).map(str::to_owned)
        })
    }

    /// A command that runs in this network.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/ns/net", self.process.id())).arg(program);
        command
    }

    pub fn run(&self, line: &str) -> Output {
        self.command("sh").args(["-c", line]).output().expect("the process runs")
    }

    /// Runs a command, asserts that it succeeded, and returns its output.
    pub fn text(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A temporary user account without privileges. The account is deleted when this value is dropped.
pub struct Person(pub String);

impl Person {
    pub fn new() -> Person {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let name = format!("disco-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let made = Command::new("useradd")
            .args(["--no-create-home", &name])
            .status()
            .expect("this test needs the package passwd");
        assert!(made.success(), "this test needs root");
        Person(name)
    }
}

impl Drop for Person {
    fn drop(&mut self) {
        // Use `--force`, because the user's last process may still be exiting.
        let _ = Command::new("userdel").args(["--force", &self.0]).stderr(Stdio::null()).status();
    }
}

/// A node with its folder and its network. When this value is dropped, all processes of the node
/// end, even if the test has failed.
pub struct Ground {
    folder: tempfile::TempDir,
    pub network: Arc<Network>,
    pub node: NodeId,
    /// The user that the runner runs as. `None`: root.
    pub person: Option<Person>,
    pub volumes_device: Option<String>,
    /// The file that the runner sees as /etc/resolv.conf. `None`: the machine's.
    pub resolv_conf: Option<PathBuf>,
}

impl Ground {
    pub fn new() -> Ground {
        Ground::on(Arc::new(Network::new()), None)
    }

    /// Another node on the same machine.
    pub fn beside(&self) -> Ground {
        Ground::on(self.network.clone(), None)
    }

    fn on(network: Arc<Network>, person: Option<Person>) -> Ground {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let node =
            NodeId(u64::from(std::process::id()) << 32 | NEXT.fetch_add(1, Ordering::Relaxed));
        Ground {
            folder: tempfile::tempdir().expect("a temporary folder"),
            network,
            node,
            person,
            volumes_device: None,
            resolv_conf: None,
        }
    }

    /// A node that belongs to an ordinary user.
    pub fn of_person() -> Ground {
        let ground = Ground::on(Arc::new(Network::new()), Some(Person::new()));
        // Copy the program, because the user may lack access to the folder in which it was built.
        fs::copy(env!("CARGO_BIN_EXE_discod"), ground.path().join("discod"))
            .expect("the disk works");
        ground
    }

    /// Builds the command that runs `discod runner` as this node's user.
    fn runner_command(&self) -> Command {
        let mut command = self.network.command("env");
        if let Some(file) = &self.resolv_conf {
            let script = r#"mount --bind "$0" /etc/resolv.conf && exec "$@""#;
            command.args(["unshare", "--mount", "sh", "-c", script]).arg(file);
        }
        match &self.person {
            None => command.arg(env!("CARGO_BIN_EXE_discod")),
            Some(Person(name)) => command
                .args(["setpriv", "--reuid", name, "--regid", name, "--init-groups"])
                .arg(self.path().join("discod")),
        };
        command.arg("runner");
        command
    }

    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    /// The runner's folder.
    pub fn tasks(&self) -> PathBuf {
        self.path().join("tasks")
    }

    /// The folder with the volumes of the node's cluster.
    pub fn volumes(&self) -> PathBuf {
        self.tasks().join("volumes").join(CLUSTER.to_string())
    }

    pub fn recorded(&self) -> Vec<TaskFile> {
        all_in(&self.tasks()).expect("the folder can be listed")
    }

    pub fn runner(&self) -> Option<ProcessRecord> {
        ProcessRecord::read(&self.tasks().join(RUNNER_PID)).expect("the disk works")
    }

    pub fn kill_runner(&self) {
        if let Some(runner) =
            self.runner().and_then(|runner| runner.open_handle().expect("/proc exists"))
        {
            runner.signal(SIGKILL).expect("this test started the process");
            assert!(runner.wait(BOUND).expect("the runner can be waited for"));
        }
    }

    /// Starts a runner, unless one is already running, and connects to it.
    pub fn connect(&self) -> Rig {
        self.connect_as(HOST)
    }

    /// Like `connect`, for a node that others reach at `host`.
    pub fn connect_as(&self, host: &str) -> Rig {
        self.connect_in(CLUSTER, host)
    }

    /// Like `connect_as`, for a node of another cluster.
    pub fn connect_in(&self, cluster: ClusterId, host: &str) -> Rig {
        if let Some(Person(name)) = self.person.as_ref()
            && !self.tasks().join("runner.lock").exists()
        {
            let given = Command::new("chown")
                .arg("--recursive")
                .arg(format!("{name}:"))
                .arg(self.path())
                .status();
            assert!(given.expect("the program starts").success());
        }
        let mut command = self.runner_command();
        command.args(["--node", &self.node.to_string(), "--folder"]).arg(self.tasks());
        command
            .arg("--logs")
            .arg(self.path().join("data/logs"))
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        assert!(command.status().expect("the process runs").success());
        let stream = UnixStream::connect(self.tasks().join(disco_model::services::runner::SOCKET))
            .expect("the runner listens");
        stream.set_read_timeout(Some(BOUND)).expect("the time limit is not zero");
        let mut rig = Rig {
            stream,
            last: 0,
            tasks: self.tasks(),
            logs: self.path().join("data/logs"),
            found: BTreeMap::new(),
            switch: None,
        };
        let volumes_device = self.volumes_device.clone();
        rig.send(&Request::Hello(NodeInfo {
            node: self.node,
            name: "n1".into(),
            host: host.into(),
            cluster,
            volumes_device,
            has_memory_guard: false,
            knows_exiting: true,
            knows_written_files: true,
            share: Default::default(),
        }));
        while let Reply::Found { order, event } = rig.receive() {
            rig.found.insert(order.number.0, event);
        }
        rig
    }

    /// Runs a program in the environment of a task. Returns its output and how it ended.
    pub fn exec(
        &self,
        task: u64,
        command: &[&str],
        terminal: Option<disco_model::services::runner::TerminalSize>,
    ) -> Result<(String, ProcessExit), String> {
        let stream = UnixStream::connect(self.tasks().join(disco_model::services::runner::SOCKET))
            .expect("the runner listens");
        stream.set_read_timeout(Some(BOUND)).expect("the time limit is not zero");
        let order = ExecOrder {
            signal: None,
            logged_as: None,
            task: TaskNumber(task),
            command: words(command),
            terminal,
            terminal_kind: "vt100".into(),
            secrets: TaskSecrets::new(),
        };
        block_on(async {
            let mut stream = AssertAsync::new(&stream);
            frame::send(&mut stream, &Request::Exec(order)).await.expect("the runner listens");
            frame::send(&mut stream, &ExecInput::End).await.expect("the runner listens");
            let mut text = Vec::new();
            loop {
                match frame::receive::<ExecOutput>(&mut stream)
                    .await
                    .expect("the node answers")
                    .expect("the node answers")
                {
                    ExecOutput::Started => {}
                    ExecOutput::Refused(why) => return Err(why),
                    ExecOutput::Out(more) | ExecOutput::Err(more) => text.extend(more),
                    ExecOutput::Ended(exit) => {
                        return Ok((String::from_utf8_lossy(&text).into_owned(), exit));
                    }
                }
            }
        })
    }

    /// Ends the node's runner and all its tasks, as `disco destroy` does.
    pub fn end(&self) {
        let status = self
            .runner_command()
            .arg("--end")
            .arg(self.tasks())
            .status()
            .expect("the process runs");
        assert!(status.success() || std::thread::panicking());
    }

    /// Panics if a task that has ended has left behind anything other than its record, its own
    /// files and its log.
    pub fn assert_ended(&self) {
        let left = || {
            let mut left: Vec<String> = self
                .network
                .text("ip -o link; nft list tables")
                .lines()
                .map(str::to_owned)
                .collect();
            left.retain(|line| line.contains("disco"));
            left.extend(
                self.recorded()
                    .into_iter()
                    .filter_map(|task| task.cgroup)
                    .filter(|group| Path::new(group).exists()),
            );
            left
        };
        let mut last = Vec::new();
        // Poll, because the kernel removes a network namespace only a moment after its last process
        // has ended.
        until("the remains of the tasks to be removed", BOUND, || {
            let now = left();
            if now != last && !now.is_empty() {
                eprintln!("still there: {now:?}");
            }
            last = now;
            last.is_empty().then_some(())
        });
    }

    /// Like `assert_ended`, and then checks that a forgotten task leaves only its log. Earlier
    /// connections to the runner end.
    pub fn assert_clean(&self) {
        self.assert_ended();
        let mut rig = self.connect();
        let numbers: Vec<_> = self.recorded().iter().map(TaskFile::number).collect();
        // All calls go first, because a runner without running tasks ends after ten seconds.
        for &number in &numbers {
            rig.call(TaskCall::Forget { number }, None);
        }
        for number in numbers {
            until("the files of a task to be deleted", BOUND, || {
                (!self.tasks().join(number.0.to_string()).exists()).then_some(())
            });
        }
    }
}

impl Drop for Ground {
    fn drop(&mut self) {
        self.end();
    }
}

/// A connection to the runner, on which the test acts as the daemon.
pub struct Rig {
    stream: UnixStream,
    last: u64,
    tasks: PathBuf,
    logs: PathBuf,
    /// The tasks that the runner reported when this connection was opened.
    pub found: BTreeMap<u64, TaskEvent>,
    /// The connection that holds the switch. With it, each task gets its `address_of`.
    pub switch: Option<UnixStream>,
}

impl Rig {
    fn send(&self, request: &Request) {
        block_on(frame::send(&mut AssertAsync::new(&self.stream), request))
            .expect("the runner lives");
    }

    fn receive(&self) -> Reply {
        block_on(frame::receive(&mut AssertAsync::new(&self.stream)))
            .expect("the runner lives")
            .expect("the runner lives")
    }

    pub fn call(&mut self, call: TaskCall, image: Option<&ImageConfig>) {
        // Mix the pid and this value's address into the call id, so that different connections to
        // the same runner use different ids.
        self.last += 1;
        let id =
            self.last | u64::from(std::process::id()) << 32 | (self as *const Rig as u64) << 40;
        self.send(&Request::Call { id, call, image: image.cloned().map(Box::new) });
    }

    pub fn event(&mut self) -> (u64, TaskEvent) {
        loop {
            match self.receive() {
                // The runner reports `Listening` whenever a program opens a port. `Exiting` and
                // `FileWritten` have no fixed place among the other events either.
                Reply::Task {
                    event: TaskEvent::Listening(_) | TaskEvent::Exiting | TaskEvent::FileWritten(_),
                    ..
                }
                | Reply::Done(_) => {}
                Reply::Task { number, event } => return (number.0, event),
                other => panic!("expected an event, got {other:?}"),
            }
        }
    }

    pub fn call_start(&mut self, order: &TaskOrder, image: &ImageConfig) {
        let address = self.switch.as_ref().map(|_| address_of(order.number.0)).or(order.address);
        self.call(
            TaskCall::Start {
                order: Box::new(TaskOrder { address, ..order.clone() }),
                restarts: 0,
                secrets: TaskSecrets::new(),
            },
            Some(image),
        );
    }

    /// Starts a container. Returns the process id and the ports, or why it did not start.
    pub fn try_start(
        &mut self,
        order: &TaskOrder,
        image: &ImageConfig,
    ) -> Result<(u32, BTreeMap<u16, u16>), String> {
        self.call_start(order, image);
        let mut event = self.event().1;
        // A container with a writable upload first reports that no edit is held back.
        if event == TaskEvent::HeldFiles(Vec::new()) {
            event = self.event().1;
        }
        match event {
            TaskEvent::Up { pid, ports, .. } => Ok((pid, ports)),
            TaskEvent::NotStarted { reason: why } => Err(why),
            other => panic!("expected the container to start, got {other:?}"),
        }
    }

    pub fn start(&mut self, order: &TaskOrder, image: &ImageConfig) -> (u32, BTreeMap<u16, u16>) {
        self.try_start(order, image)
            .unwrap_or_else(|why| panic!("the container did not start: {why}"))
    }

    pub fn ended(&mut self) -> ProcessExit {
        match self.event().1 {
            TaskEvent::Ended(exit) => exit,
            other => panic!("the container should have ended: {other:?}"),
        }
    }

    pub fn stop(&mut self, number: u64, signal: u32, timeout_ms: u64) -> ProcessExit {
        self.call(
            TaskCall::Stop {
                number: TaskNumber(number),
                signal,
                timeout_ms,
                failure: None,
                drains: false,
                short_drain_ms: None,
            },
            None,
        );
        self.ended()
    }

    /// Returns the output lines of a task that has ended.
    pub fn output(&self, number: u64) -> Vec<String> {
        testkit::programs::until_logged(&self.tasks, number);
        let text = fs::read_to_string(self.log(number)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    fn log(&self, number: u64) -> PathBuf {
        self.logs.join(format!("{number}.web/log"))
    }

    /// Waits until the task has printed a line for which `wanted` is true.
    pub fn line(&self, number: u64, wanted: impl Fn(&str) -> bool) -> String {
        until("a line of the task", BOUND, || {
            let text = fs::read_to_string(self.log(number)).ok()?;
            if !text.ends_with('\n') {
                return None;
            }
            text.lines().find(|line| wanted(line)).map(str::to_owned)
        })
    }

    /// Runs a container until it exits, and asserts that it succeeded. Returns its output lines.
    pub fn script(&mut self, order: &TaskOrder, image: &ImageConfig) -> Vec<String> {
        self.start(order, image);
        let exit = self.ended();
        let output = self.output(order.number.0);
        assert_eq!(exit, ProcessExit::Code(0), "{output:#?}");
        output
    }
}

/// In a block of its own.
pub fn address_of(task: u64) -> Ipv4Address {
    Ipv4Address(0x0a4d_0402 + 16 * task as u32)
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// Adds a layer to the node. `make` writes its content.
pub fn layer(ground: &Ground, number: u8, make: impl FnOnce(&Path)) -> Digest {
    let digest = Digest::new([number; 32]);
    let folder = ground.tasks().join("layers").join(digest.hex());
    fs::create_dir_all(&folder).expect("the disk works");
    make(&folder);
    digest
}

/// An image with busybox and a few users.
pub fn busybox(ground: &Ground) -> ImageConfig {
    let digest = layer(ground, 1, |root| {
        for folder in ["bin", "etc", "tmp", "root"] {
            fs::create_dir(root.join(folder)).expect("the disk works");
        }
        fs::copy(testkit::image::busybox(), root.join("bin/busybox")).expect("the disk works");
        let names = "sh cat echo env id ls mount mkdir touch chown chmod stat hostname sleep \
                     httpd wget nc ps grep kill readlink tty head su mknod cut wc ping ip true rm \
                     udpsvd sed tr unshare df tail find stty";
        for name in names.split_whitespace() {
            symlink("busybox", root.join("bin").join(name)).expect("the disk works");
        }
        fs::set_permissions(root.join("tmp"), fs::Permissions::from_mode(0o1777))
            .expect("the disk works");
        fs::write(
            root.join("etc/passwd"),
            "root:x:0:0:root:/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n",
        )
        .expect("the disk works");
        fs::write(root.join("etc/group"), "root:x:0:\napp:x:1000:\nextra:x:1001:app\n")
            .expect("the disk works");
    });
    ImageConfig { layers: vec![digest], command: words(&["sh"]), ..ImageConfig::default() }
}

pub fn order(
    number: u64,
    command: &[&str],
    change: impl FnOnce(&mut ServiceSpec, &mut ContainerSpec),
) -> TaskOrder {
    let mut container = ContainerSpec::new(Image { name: "busybox".into(), digest: None });
    let mut spec = ServiceSpec { command: words(command), ..ServiceSpec::default() };
    change(&mut spec, &mut container);
    spec.container = Some(Box::new(container));
    TaskOrder {
        number: TaskNumber(number),
        service: "web".into(),
        version: 1,
        should_run: true,
        spec: spec.into(),
        user: Some(70_001),
        ..TaskOrder::default()
    }
}

pub fn shell(number: u64, script: &str) -> TaskOrder {
    order(number, &["sh", "-c", script], |_, _| {})
}

pub fn port(port: u16, public: Option<u16>, udp: bool) -> PortSpec {
    PortSpec { port, public, udp, at: None, scope: None }
}

pub fn lives(pid: u32) -> bool {
    syscall::process_started(pid).is_some()
}
