//! Helpers for tests of the runtime, which is the daemon's interface to the runner. The helpers
//! start the runtime in a temporary folder, send it calls, and wait for its events.

use agent::drivers::{
    images::{ImageSettings, Images},
    runtime::{RunnerLocation, TaskRuntime},
};
use async_channel::Receiver;
use disco_model::{
    base::ids::{ClusterId, NodeId},
    io::Input,
    projects::secret::TaskSecrets,
    services::{
        runner,
        runner::NodeInfo,
        service::ServiceSpec,
        task::{ProcessExit, TaskCall, TaskEvent, TaskNumber, TaskOrder},
    },
};
use disco_os::{process::ProcessRecord, syscall};
use disco_runner::task_logs::lines::{LineFilter, LogLine, LogReader};
use futures_lite::FutureExt;
use proto::Spawner;
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use testkit::wait::{BOUND, until};

/// The runtime of one node, with its own folder.
pub struct Rig {
    pub runtime: TaskRuntime,
    pub inputs: Receiver<Input>,
    /// `TaskEvent::Exiting` is kept apart, because it may overtake other events.
    pub exits: Receiver<Input>,
    /// The folder with the records of the node's tasks.
    pub tasks: PathBuf,
    pub logs: PathBuf,
}

/// Returns the paths that the runner uses for a node in `folder`.
pub fn place(folder: &Path) -> RunnerLocation {
    RunnerLocation {
        tasks: folder.join("tasks"),
        logs: folder.join("logs"),
        program: env!("CARGO_BIN_EXE_discod").into(),
        service: None,
    }
}

/// A node id that no other test uses, not even in another test process.
pub fn fresh_node() -> NodeId {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NodeId(u64::from(std::process::id()) << 32 | NEXT.fetch_add(1, Ordering::Relaxed))
}

impl Rig {
    pub fn open(folder: &Path, node: NodeId, spawner: &Spawner) -> Rig {
        let (report, inputs) = async_channel::unbounded();
        let (report_exit, exits) = async_channel::unbounded();
        let here = NodeInfo {
            node,
            name: "n1".into(),
            host: "127.0.0.1".into(),
            cluster: ClusterId(1),
            volumes_device: None,
            has_memory_guard: false,
            knows_exiting: true,
            knows_written_files: true,
            share: Default::default(),
        };
        let report = Arc::new(move |input: Input| match input {
            Input::Task { event: TaskEvent::Exiting, .. } => _ = report_exit.try_send(input),
            _ => report.try_send(input).expect("the channel is unbounded"),
        });
        let place = place(folder);
        let tasks = place.tasks.clone();
        let logs = place.logs.clone();
        let setting = ImageSettings {
            folder: folder.join("images"),
            program: place.program.clone(),
            authorities: None,
            patience: None,
            mirrors: Vec::new(),
        };
        let images = Images::open(setting).expect("the folder can be made");
        let runtime = TaskRuntime::start(place, here, images, spawner, report)
            .expect("the folder can be made");
        Rig { runtime, inputs, exits, tasks, logs }
    }

    pub async fn next(&self) -> Input {
        let late = async {
            async_io::Timer::after(BOUND).await;
            panic!("nothing was reported within {BOUND:?}");
        };
        async { self.inputs.recv().await.expect("the runtime lives") }.or(late).await
    }

    /// Waits for the next event of a task. Returns the task's number and the event.
    pub async fn event(&self) -> (u64, TaskEvent) {
        match self.next().await {
            Input::Task { number, event } => (number.0, event),
            other => panic!("a task's event was expected, not {other:?}"),
        }
    }

    pub async fn found(&self) -> Vec<TaskOrder> {
        match self.next().await {
            Input::TasksFound { orders } => orders,
            other => panic!("TasksFound was expected, not {other:?}"),
        }
    }

    pub fn call_start(&self, order: TaskOrder) {
        self.runtime.carry_out(TaskCall::Start {
            order: Box::new(order),
            restarts: 0,
            secrets: TaskSecrets::new(),
        });
    }

    pub async fn start(&self, order: TaskOrder) -> (u32, BTreeMap<u16, u16>) {
        self.call_start(order);
        match self.event().await.1 {
            TaskEvent::Up { pid, ports, ready: false, .. } => (pid, ports),
            other => panic!("the task should run: {other:?}"),
        }
    }

    pub async fn ended(&self) -> ProcessExit {
        let begun = std::time::Instant::now();
        loop {
            match self.event().await.1 {
                TaskEvent::Ended(exit) => return exit,
                // A failing check is reported each time, until the runner has stopped the task.
                TaskEvent::Checked { failure: Some(_) } if begun.elapsed() < BOUND => {}
                other => panic!("the task should have ended: {other:?}"),
            }
        }
    }

    /// Runs a task until it has ended and all its output is in its log.
    pub async fn run(&self, order: TaskOrder) {
        let number = order.number.0;
        self.start(order).await;
        self.ended().await;
        testkit::programs::until_logged(&self.tasks, number);
    }

    pub async fn stop(&self, number: u64, signal: u32, timeout_ms: u64) -> ProcessExit {
        self.runtime.carry_out(TaskCall::Stop {
            number: TaskNumber(number),
            signal,
            timeout_ms,
            failure: None,
            drains: false,
            short_drain_ms: None,
        });
        self.ended().await
    }

    /// Waits until a task has written a line for which `wanted` is true.
    pub fn line(&self, number: u64, wanted: impl Fn(&str) -> bool) -> String {
        let log = self.logs.join(format!("{number}.web")).join("log");
        until("a line of the task", BOUND, || {
            let text = fs::read_to_string(&log).ok()?;
            if !text.ends_with('\n') {
                return None;
            }
            text.lines().find(|line| wanted(line)).map(str::to_owned)
        })
    }

    /// Reads log lines on the helper thread for log files, as the daemon does.
    pub async fn lines(&self, wanted: LineFilter) -> Vec<LogLine> {
        let logs = self.runtime.logs.clone();
        let read = move || {
            let mut reader = LogReader::open(logs, wanted).expect("the logs can be read");
            std::iter::from_fn(|| reader.next_line().expect("the logs can be read")).collect()
        };
        self.runtime.logs.on_disk(read).await
    }
}

/// A test that must run alone locks this for writing, and all others lock it for reading.
static ALONE: RwLock<()> = RwLock::new(());

pub fn on_a_node(test: impl AsyncFnOnce(Rig, &Ground)) {
    let _with_others = ALONE.read().unwrap_or_else(PoisonError::into_inner);
    on_the_node(test);
}

/// Runs a test alone: no other test in this program runs `on_a_node` at the same time.
pub fn alone_on_a_node(test: impl AsyncFnOnce(Rig, &Ground)) {
    let _alone = ALONE.write().unwrap_or_else(PoisonError::into_inner);
    on_the_node(test);
}

fn on_the_node(test: impl AsyncFnOnce(Rig, &Ground)) {
    let folder = Ground::new();
    testkit::daemon::block_on(async |spawner| {
        let rig = Rig::open(folder.path(), fresh_node(), &spawner);
        assert_eq!(rig.found().await, vec![]);
        test(rig, &folder).await;
    });
}

/// The folder of a node. Dropping this value ends all of the node's processes, even if the test has
/// failed.
pub struct Ground(tempfile::TempDir);

impl Ground {
    pub fn new() -> Ground {
        Ground(tempfile::tempdir().expect("a temporary folder"))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    pub fn runner(&self) -> ProcessRecord {
        let record = self.path().join("tasks").join(runner::RUNNER_PID);
        ProcessRecord::read(&record)
            .expect("the disk works")
            .expect("the runner has written its record")
    }

    /// Kills the runner. Its tasks continue.
    pub fn kill_runner(&self) {
        let runner =
            self.runner().open_handle().expect("/proc exists").expect("the process still runs");
        runner.signal(syscall::SIGKILL).expect("this test started the process");
        assert!(runner.wait(BOUND).expect("the runner can be waited for"));
    }
}

impl Drop for Ground {
    fn drop(&mut self) {
        if let Err(error) = disco_runner::end_recorded(&self.path().join("tasks"), Duration::ZERO) {
            eprintln!("processes of {} may still run: {error}", self.path().display());
        }
    }
}

pub fn order(number: u64, command: &[&str]) -> TaskOrder {
    let command = command.iter().map(|word| (*word).to_owned()).collect();
    let spec = ServiceSpec { command, ..ServiceSpec::default() };
    TaskOrder {
        number: TaskNumber(number),
        service: "web".into(),
        version: 1,
        should_run: true,
        spec: spec.into(),
        ..TaskOrder::default()
    }
}

pub fn shell(number: u64, script: &str) -> TaskOrder {
    order(number, &["/bin/sh", "-c", script])
}

pub fn lives(pid: u32) -> bool {
    syscall::process_started(pid).is_some()
}
