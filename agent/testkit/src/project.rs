//! Provides `Project`, a project folder with a real cluster. Tests are free to damage this cluster.
//! Dropping a `Project` ends all processes of its cluster.

use std::{
    fs::{self, OpenOptions},
    io::Write,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use crate::{
    programs::{self, kill_tasks},
    wait::wait_until,
};

/// The example scripts that a new user starts with.
const CLIENT_JS: &str = include_str!("../../../scripts/examples/local/client.js");
const CLUSTER_JS: &str = include_str!("../../../scripts/examples/local/cluster.js");
const SERVER_JS: &str = include_str!("../../../scripts/examples/local/server.js");

/// Makes a `discod` that differs from the normal one. `agent/examples/variant.rs` describes the
/// variants; `same` differs only in its digest.
pub fn variant(folder: &Path, name: &str) -> PathBuf {
    let built =
        if name == "same" { programs::discod() } else { programs::built("examples/variant") };
    let path = folder.join(format!("discod-{name}"));
    // A program without symbols saves time, because every node gets a copy.
    let stripped = Command::new("strip").arg("-o").arg(&path).arg(&built).status();
    if !stripped.is_ok_and(|status| status.success()) {
        fs::copy(&built, &path).expect("the disk works");
    }
    let mut file = OpenOptions::new().append(true).open(&path).expect("the file was just created");
    write!(file, "\nvariant: {name}").expect("the disk works");
    path
}

pub struct Project {
    folder: tempfile::TempDir,
}

impl Default for Project {
    fn default() -> Project {
        Project::new()
    }
}

impl Project {
    pub fn new() -> Project {
        let project = Project { folder: tempfile::tempdir().expect("a temporary folder") };
        project.write("client.js", CLIENT_JS);
        project.write("cluster.js", CLUSTER_JS);
        project.write("server.js", SERVER_JS);
        project
    }

    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.path().join(name), text).expect("this test made the folder");
    }

    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(programs::disco());
        // The local nodes stand for servers, which get copies of mounted files.
        command
            .arg("--dir")
            .arg(self.path())
            .args(args)
            .env("NO_COLOR", "1")
            .env("DISCO_UPLOAD", "1")
            .stdin(Stdio::null());
        command
    }

    pub fn disco(&self, args: &[&str]) -> Output {
        self.command(args).output().expect("disco starts")
    }

    /// Runs a command that must succeed. Returns its standard output.
    pub fn ok(&self, args: &[&str]) -> String {
        let output = self.disco(args);
        assert!(
            output.status.success(),
            "disco {}: {}\n{}{}",
            args.join(" "),
            output.status,
            text(&output.stdout),
            self.explain(&output)
        );
        text(&output.stdout)
    }

    /// The cluster's status and the last log lines of its daemons, for the message of a failed
    /// test.
    pub fn tell(&self) -> String {
        let output = self.disco(&["status"]);
        format!("{}{}", text(&output.stdout), self.explain(&output))
    }

    fn explain(&self, output: &Output) -> String {
        let mut all = text(&output.stderr);
        for log in self.logs() {
            let whole = fs::read_to_string(&log).unwrap_or_default();
            let tail: Vec<&str> = whole.lines().rev().take(15).collect();
            all.push_str(&format!(
                "--- {}\n{}\n",
                log.display(),
                tail.into_iter().rev().collect::<Vec<_>>().join("\n")
            ));
        }
        all
    }

    fn logs(&self) -> Vec<PathBuf> {
        self.instances().into_iter().map(|i| i.join("discod.log")).collect()
    }

    pub fn spawn(&self, args: &[&str]) -> Child {
        self.command(args)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("disco starts")
    }

    pub fn status(&self) -> Option<serde_json::Value> {
        let output = self.disco(&["status", "--json"]);
        serde_json::from_slice(&output.stdout).ok()
    }

    /// Folders of the instances that exist.
    pub fn instances(&self) -> Vec<PathBuf> {
        let entries =
            fs::read_dir(self.path().join(".disco/instances")).into_iter().flatten().flatten();
        let mut folders: Vec<PathBuf> =
            entries.map(|e| e.path()).filter(|p| p.is_dir() && !name(p).starts_with('.')).collect();
        folders.sort();
        folders
    }

    /// Addresses of the instances that exist, without ports.
    pub fn addresses(&self) -> Vec<String> {
        memprof::addresses(self.path())
    }

    /// All processes of the node at this address: its daemon, the processes that the daemon has
    /// started, and its tasks.
    pub fn processes_of(&self, address: &str) -> Vec<u32> {
        let own = self.instance_at(address).display().to_string();
        let is_own = |pid: &u32| {
            let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
            let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            program.starts_with(&own)
                || text(&arguments).split('\0').any(|argument| argument.starts_with(&own))
        };
        let all = fs::read_dir("/proc").into_iter().flatten().flatten();
        let own: Vec<u32> = all
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .filter(is_own)
            .collect();
        own.into_iter().chain(memprof::tasks_of(&[address.to_owned()])).collect()
    }

    /// The folder of the instance with this address.
    pub fn instance_at(&self, address: &str) -> PathBuf {
        let record =
            |folder: &PathBuf| fs::read_to_string(folder.join("instance.json")).unwrap_or_default();
        let found = self
            .instances()
            .into_iter()
            .find(|folder| record(folder).contains(&format!("\"{address}:")));
        found.expect("an instance has this address")
    }

    /// The process id of an instance's daemon, if it runs.
    pub fn pid(&self, instance: &str) -> Option<u32> {
        let record =
            fs::read_to_string(self.path().join(".disco/instances").join(instance).join("pid"))
                .ok()?;
        let pid: u32 = record.split_whitespace().next()?.parse().ok()?;
        is_running(pid).then_some(pid)
    }

    pub fn running(&self) -> Vec<(String, u32)> {
        self.instances().iter().filter_map(|p| Some((name(p), self.pid(&name(p))?))).collect()
    }

    /// The leader's instance, if the cluster answers and knows one.
    pub fn leader_instance(&self) -> Option<String> {
        let status = self.status()?;
        let nodes = status["nodes"].as_array()?;
        nodes.iter().find(|n| n["leader"] == true)?["instance"].as_str().map(String::from)
    }

    /// Kills these instances of [`Self::running`], and waits until the cluster has no leader.
    pub fn kill_majority(&self, lost: &[(String, u32)]) {
        let rename = |from: &str, to: &str| {
            for (instance, _) in lost {
                let folder = self.path().join(".disco/instances").join(instance);
                fs::rename(folder.join(from), folder.join(to)).expect("it has its own program");
            }
        };
        // Until the leader steps down, it would start them again.
        rename("discod", "discod.away");
        kill_together(&Vec::from_iter(lost.iter().map(|(_, pid)| *pid)));
        let has_none = || self.leader_instance().is_none();
        wait_until(Duration::from_secs(120), "the leader to step down", has_none, || self.tell());
        rename("discod.away", "discod");
    }

    /// Number of ready managers. 0 if the cluster does not answer.
    pub fn ready_managers(&self) -> usize {
        let Some(status) = self.status() else { return 0 };
        let good = |n: &&serde_json::Value| n["state"] == "ready" && n["role"] == "manager";
        status["nodes"].as_array().map_or(0, |nodes| nodes.iter().filter(good).count())
    }

    /// Number of nodes that answer a linearizable read over their own control socket. Such a read
    /// needs a leader and a majority.
    pub fn answering(&self) -> usize {
        let answers = |folder: &PathBuf| {
            let socket = folder.join("data/control.sock");
            let output = Command::new(programs::disco())
                .args(["status", "--json", "--socket"])
                .arg(socket)
                .stdin(Stdio::null())
                .output();
            output.is_ok_and(|o| o.status.success())
        };
        self.instances().iter().filter(|f| answers(f)).count()
    }

    pub fn wait_for_managers(&self, count: usize, within: Duration) -> Duration {
        let began = Instant::now();
        let exact = || {
            let total =
                self.status().and_then(|s| s["nodes"].as_array().map(Vec::len)).unwrap_or(0);
            self.ready_managers() == count && total == count && self.answering() == count
        };
        wait_until(within, &format!("{count} ready managers and no other node"), exact, || {
            self.tell()
        });
        began.elapsed()
    }
}

impl Project {
    /// Checks that all acknowledged writes of [`Writing`] still exist.
    pub fn has_all(&self, acknowledged: &[String]) {
        assert!(!acknowledged.is_empty(), "no write was acknowledged");
        let listed: Vec<serde_json::Value> =
            serde_json::from_str(&self.ok(&["kv", "ls", "w", "--json"]))
                .expect("the output is JSON");
        for key in acknowledged {
            let value = listed
                .iter()
                .find(|entry| entry["key"] == **key)
                .and_then(|entry| entry["value"].as_str());
            assert_eq!(
                value,
                Some(&*format!("v{}", key[1..].parse::<u32>().expect("a number"))),
                "{key}"
            );
        }
    }
}

/// A clock that counts sleeps of 10 ms. On an idle machine, this clock shows real time. On a busy
/// machine, each sleep ends late, so the clock runs slow. The load delays the timers of the daemons
/// by the same amount. So a duration measured with this clock does not depend on the machine's
/// load.
struct Beat {
    count: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

const BEAT: Duration = Duration::from_millis(10);

impl Beat {
    fn start() -> Beat {
        let beat = Beat { count: Arc::default(), stop: Arc::default() };
        let count = beat.count.clone();
        let stop = beat.stop.clone();
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                let due = Instant::now() + BEAT;
                while let Some(left) = due.checked_duration_since(Instant::now()) {
                    std::thread::park_timeout(left);
                }
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        beat
    }

    fn now(&self) -> Duration {
        BEAT * self.count.load(Ordering::Relaxed) as u32
    }
}

impl Drop for Beat {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// A client that writes one key after the other and notes which writes were acknowledged. The
/// client stops when this value is dropped, even if the test fails. Stopping matters because the
/// client's thread holds a reference to the project, and the daemons run until the project is
/// dropped.
pub struct Writing {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<(Vec<String>, Duration)>>,
}

impl Writing {
    pub fn start(project: Arc<Project>) -> Writing {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let beat = Beat::start();
            let mut acknowledged = Vec::new();
            let mut longest = Duration::ZERO;
            let mut last = beat.now();
            for n in 0.. {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                let key = format!("w{n:05}");
                if project.disco(&["kv", "set", &key, &format!("v{n}")]).status.success() {
                    longest = longest.max(beat.now() - last);
                    last = beat.now();
                    acknowledged.push(key);
                }
                // Each write starts a process. Without a pause, this client would take a whole
                // core.
                std::thread::park_timeout(5 * BEAT);
            }
            (acknowledged, longest)
        });
        Writing { stop, thread: Some(thread) }
    }

    /// Stops the client. Returns the acknowledged keys, and the longest time between two
    /// acknowledgements as `Beat` measures it.
    pub fn end(mut self) -> (Vec<String>, Duration) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread
            .take()
            .expect("the writer is stopped once")
            .join()
            .expect("the writer does not panic")
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        // The test may leave the cluster in any state, so kill each daemon by its recorded process
        // id. Do this three times, because a leader restarts nodes that have ended.
        let addresses = self.addresses();
        for _ in 0..3 {
            for (_, pid) in self.running() {
                kill(pid);
            }
        }
        // Tasks outlive their daemon, so kill them too, and remove their control groups.
        for instance in self.instances() {
            kill_tasks(&instance.join("data"));
        }
        for task in memprof::tasks_of(&addresses) {
            kill(task);
        }
        // Without root, the files of containers belong to other users.
        let _ = disco_os::user_namespace::delete(self.path());
    }
}

pub fn kill(pid: u32) {
    kill_together(&[pid]);
}

/// Kills these processes all at once. If they were killed one by one, the surviving nodes could
/// restart the first before the last is killed.
pub fn kill_together(pids: &[u32]) {
    let _ = Command::new("kill")
        .arg("-9")
        .args(pids.iter().map(u32::to_string))
        .stderr(Stdio::null())
        .status();
}

pub fn is_running(pid: u32) -> bool {
    let Ok(stat) = fs::read_to_string(format!("/proc/{pid}/stat")) else { return false };
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
}

pub fn name(path: &Path) -> String {
    path.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default()
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
