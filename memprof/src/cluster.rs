//! Runs a real three-node cluster in a temporary folder, with the `disco` and `discod` executables
//! that are being measured.
//!
//! Each cluster gets its own copies of the executables. The reason is how memory is measured: PSS
//! (proportional set size, see `sampler`) divides each page among all processes that map it. If a
//! second cluster on this machine ran the same files, both clusters would look smaller than they
//! are.

use crate::watch::{addresses, instances, tasks_of};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    thread,
    time::{Duration, Instant},
};

/// How long one step may take before the scenario gives up.
const STEP_LIMIT: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(100);
const COPY_BYTES: usize = 16 * 1024;
/// The function `init()`, which both client.js and cluster.js need.
const INIT_JS: &str = r#"
export async function init() {
    const provider = await LocalProvider.init({ name: "local" });
    return new Cluster({ name: "example", provider });
}
"#;

/// The function `bootstrap()` for a cluster of one node.
const BOOTSTRAP_ONE_NODE_JS: &str = r#"
export async function bootstrap(cluster) {
    await cluster.start_instance();
    await cluster.attach_ip();
    await cluster.ssh_install();
}
"#;

/// Why the cluster did not do what the scenario needs.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// A file of the folder cannot be used.
    #[error("cannot {doing} {}", path.display())]
    File {
        /// The attempted operation.
        doing: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// `disco` failed.
    #[error("`disco {args}` ended with {status}: {stderr}")]
    Disco {
        /// The arguments of `disco`.
        args: String,
        /// Its exit status.
        status: String,
        /// What it wrote to standard error.
        stderr: String,
    },
    /// `disco status --json` printed something unexpected.
    #[error("cannot parse the output of `disco status --json`")]
    Status(#[from] serde_json::Error),
    /// The cluster did not reach a state in time.
    #[error("gave up after {} s waiting for {what}; last status: {seen}", limit.as_secs())]
    TimedOut {
        /// The state.
        what: &'static str,
        /// The time limit.
        limit: Duration,
        /// The last state seen.
        seen: String,
    },
    /// There is no leader to measure, because a new one is being elected.
    #[error("the cluster has no leader")]
    Leaderless,
    /// The project folder has no pid file for this node's instance.
    #[error("no pid file for node {0}")]
    NoProcess(String),
}

/// The fields of `disco status --json` that are used here.
#[derive(Debug, Default, Deserialize)]
pub struct Status {
    /// Node id of the leader.
    pub leader: Option<String>,
    /// Members of the cluster.
    #[serde(default)]
    pub nodes: Vec<Node>,
    /// The services.
    #[serde(default)]
    pub services: Vec<Service>,
}

/// One service of [`Status`].
#[derive(Clone, Debug, Deserialize)]
pub struct Service {
    /// Its name.
    pub name: String,
    /// Number of running copies.
    pub running: u32,
    /// Its tasks.
    pub tasks: Vec<Task>,
}

/// One task of a [`Service`].
#[derive(Clone, Debug, Deserialize)]
pub struct Task {
    /// Node id.
    pub node: String,
    /// The id of its process.
    pub pid: u32,
    /// running, stopping, …
    pub state: String,
}

/// One node of [`Status`].
#[derive(Clone, Debug, Deserialize)]
pub struct Node {
    /// Node id.
    pub id: String,
    /// The node's human-readable name.
    pub name: String,
    /// host:port
    pub address: String,
    /// manager or worker
    pub role: String,
    /// joining, ready, lost …
    pub state: String,
    /// Whether it is the leader.
    pub leader: bool,
    /// The provider's name for its machine.
    pub instance: Option<String>,
}

impl Status {
    /// Whether there are three ready managers, one of them the leader.
    pub fn has_three_ready_managers(&self) -> bool {
        let ready = |node: &&Node| node.state == "ready" && node.role == "manager";
        self.nodes.len() == 3
            && self.nodes.iter().filter(ready).count() == 3
            && self.leader_node().is_some()
    }

    /// Whether there are exactly this many nodes, all ready, and a leader.
    pub fn has_ready(&self, nodes: usize) -> bool {
        self.nodes.len() == nodes
            && self.nodes.iter().all(|node| node.state == "ready")
            && self.leader_node().is_some()
    }

    /// The leader's entry.
    pub fn leader_node(&self) -> Option<&Node> {
        self.nodes.iter().find(|node| node.leader && self.leader.as_ref() == Some(&node.id))
    }
}

/// The cluster. Dropping it ends its processes and removes its folder.
pub struct Cluster {
    folder: tempfile::TempDir,
}

impl Cluster {
    /// Makes a folder, copies `disco` and `discod` into it from `bin_dir`, and runs `disco init`
    /// there.
    pub fn init(bin_dir: &Path) -> Result<Cluster, ClusterError> {
        let folder = tempfile::Builder::new().prefix("disco-memprof-").tempdir();
        let folder = folder
            .map_err(|source| file_error("make a folder in", &std::env::temp_dir(), source))?;
        let cluster = Cluster { folder };
        fs::create_dir(cluster.bin())
            .map_err(|source| file_error("make", &cluster.bin(), source))?;
        fs::create_dir(cluster.dir())
            .map_err(|source| file_error("make", &cluster.dir(), source))?;
        for name in ["disco", "discod"] {
            copy_program(&bin_dir.join(name), &cluster.bin().join(name))
                .map_err(|source| file_error("copy", &bin_dir.join(name), source))?;
        }
        cluster.disco(&["init", "--provider", "local"])?;
        // The cluster.js that `disco init` writes declares an example service. Replace it: each
        // scenario declares its own services.
        cluster.write_script("")?;
        Ok(cluster)
    }

    /// Like [`Cluster::init`], with a client.js that bootstraps only one node.
    pub fn init_for_one(bin_dir: &Path) -> Result<Cluster, ClusterError> {
        let cluster = Cluster::init(bin_dir)?;
        cluster.write_with_init("client.js", BOOTSTRAP_ONE_NODE_JS)?;
        Ok(cluster)
    }

    /// Writes a cluster.js with these functions and an init().
    pub fn write_script(&self, functions: &str) -> Result<(), ClusterError> {
        self.write_with_init("cluster.js", functions)
    }

    fn write_with_init(&self, name: &str, functions: &str) -> Result<(), ClusterError> {
        self.write_file(name, &format!("{INIT_JS}{functions}"))
    }

    pub(crate) fn write_file(&self, name: &str, text: &str) -> Result<(), ClusterError> {
        let path = self.dir().join(name);
        fs::write(&path, text).map_err(|source| file_error("write", &path, source))
    }

    /// Copies a file into the project folder.
    pub fn add_file(&self, from: &Path, name: &str) -> Result<(), ClusterError> {
        fs::copy(from, self.dir().join(name))
            .map(drop)
            .map_err(|source| file_error("copy", from, source))
    }

    /// Writes a cluster.js and applies it. Returns when all services that the script declares are
    /// running.
    pub fn apply(&self, functions: &str) -> Result<(), ClusterError> {
        self.write_script(functions)?;
        self.disco(&["apply", "--yes"]).map(drop)
    }

    /// Writes and applies a cluster.js that declares nothing and sets these options of the cluster
    /// (`name: value`).
    pub fn configure(&self, settings: &str) -> Result<(), ClusterError> {
        self.write_file(
            "cluster.js",
            &INIT_JS.replace("provider });", &format!("provider, {settings} }});")),
        )?;
        self.disco(&["apply", "--yes"]).map(drop)
    }

    /// Makes a folder like [`Cluster::init`] and bootstraps three ready managers.
    pub fn bootstrap(bin_dir: &Path) -> Result<Cluster, ClusterError> {
        let cluster = Cluster::init(bin_dir)?;
        cluster.disco(&["bootstrap", "--yes"])?;
        cluster.wait_for("three ready managers", Status::has_three_ready_managers)?;
        Ok(cluster)
    }

    /// The project folder.
    pub fn dir(&self) -> PathBuf {
        self.folder.path().join("project")
    }

    fn bin(&self) -> PathBuf {
        self.folder.path().join("bin")
    }

    /// Runs `disco` in the folder and waits until it ends.
    pub fn disco(&self, args: &[&str]) -> Result<Output, ClusterError> {
        let output = self.output(args)?;
        if output.status.success() { Ok(output) } else { Err(disco_error(args, &output)) }
    }

    fn output(&self, args: &[&str]) -> Result<Output, ClusterError> {
        self.command(args)
            .stdin(Stdio::null())
            .output()
            .map_err(|source| file_error("run", &self.bin().join("disco"), source))
    }

    /// Builds a `disco` command with these arguments, but does not start it.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(self.bin().join("disco"));
        command
            .args(args)
            .current_dir(self.dir())
            .env_remove("DISCO_DIR")
            .env_remove("DISCO_DISCOD");
        // The nodes stand for servers, which get copies of mounted files.
        command.env("DISCO_UPLOAD", "1");
        command
    }

    /// The cluster's current status, read linearizably.
    pub fn status(&self) -> Result<Status, ClusterError> {
        // `disco status` also exits with an error if the cluster is unhealthy, so ignore the exit
        // code and check whether it printed a status.
        let args = ["status", "--json"];
        let output = self.output(&args)?;
        if output.stdout.is_empty() {
            return Err(disco_error(&args, &output));
        }
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Reads the status repeatedly until `wanted` returns true, for at most ten minutes.
    pub fn wait_for(
        &self,
        what: &'static str,
        wanted: impl Fn(&Status) -> bool,
    ) -> Result<Status, ClusterError> {
        let began = Instant::now();
        loop {
            // During an election, the cluster may not answer for a moment. This is not a failure,
            // so ask again.
            let seen = match self.status() {
                Ok(status) if wanted(&status) => return Ok(status),
                Ok(status) => format!("{status:?}"),
                Err(error) => error.to_string(),
            };
            if began.elapsed() > STEP_LIMIT {
                return Err(ClusterError::TimedOut { what, limit: STEP_LIMIT, seen });
            }
            thread::sleep(POLL);
        }
    }

    /// The instances and their process ids.
    pub fn processes(&self) -> Vec<(String, u32)> {
        instances(&self.dir())
    }

    /// The id of a node's process.
    pub fn process_of(&self, node: &Node) -> Result<u32, ClusterError> {
        let instance = node.instance.clone().unwrap_or_default();
        let found = self.processes().into_iter().find(|(name, _)| *name == instance);
        found
            .map(|(_, pid)| pid)
            .ok_or_else(|| ClusterError::NoProcess(format!("{} ({instance})", node.id)))
    }

    /// A node's log.
    pub fn log_of(&self, instance: &str) -> Result<String, ClusterError> {
        let path = self.dir().join(".disco/instances").join(instance).join("discod.log");
        fs::read_to_string(&path).map_err(|source| file_error("read", &path, source))
    }

    /// Sends SIGKILL to a process if it runs a program from this cluster's folder; ignores all
    /// others.
    pub fn kill_if_owned(&self, pid: u32) {
        if self.owns(pid)
            && let Some(pid) = Pid::from_raw(pid.cast_signed())
        {
            // If the process has already ended, ignore the error.
            let _ = kill_process(pid, Signal::KILL);
        }
    }

    /// The current leader.
    pub fn leader(&self) -> Result<Node, ClusterError> {
        self.status()?.leader_node().cloned().ok_or(ClusterError::Leaderless)
    }

    /// All task processes of this cluster, even those that the cluster does not know about.
    pub fn task_processes(&self) -> Vec<u32> {
        tasks_of(&addresses(&self.dir()))
    }

    /// The administrator's CA, certificate and key (PEM).
    pub fn admin_files(&self) -> Result<[Vec<u8>; 3], ClusterError> {
        let read = |name: &str| {
            let path = self.dir().join(".disco").join(name);
            fs::read(&path).map_err(|source| file_error("read", &path, source))
        };
        Ok([read("ca.crt")?, read("admin.crt")?, read("admin.key")?])
    }

    /// A pid file can outlive its process, so only processes that run from this folder may be
    /// killed.
    fn owns(&self, pid: u32) -> bool {
        fs::read_link(format!("/proc/{pid}/exe"))
            .is_ok_and(|exe| exe.starts_with(self.folder.path()))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let addresses = addresses(&self.dir());
        // If the cluster does not answer, the code below ends its processes.
        let _ = self.disco(&["destroy", "--yes"]);
        // List the tasks only after `destroy`. An earlier list would contain the ids of tasks that
        // have ended since, and other programs may have reused those ids.
        for pid in
            tasks_of(&addresses).into_iter().filter_map(|pid| Pid::from_raw(pid.cast_signed()))
        {
            let _ = kill_process(pid, Signal::KILL);
        }
        // End all processes that still run from this folder.
        let running = fs::read_dir("/proc").into_iter().flatten().flatten();
        for pid in running.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
            self.kill_if_owned(pid);
        }
    }
}

/// Copies a program in small writes, as a node copies its own program. The page cache stores each
/// write as one block of pages (a folio), and the kernel maps a whole folio when a process touches
/// any part of it. Larger writes would therefore make a running process look larger.
pub(crate) fn copy_program(from: &Path, to: &Path) -> io::Result<()> {
    let mut target = File::create_new(to)?;
    for block in fs::read(from)?.chunks(COPY_BYTES) {
        target.write_all(block)?;
    }
    target.set_permissions(fs::metadata(from)?.permissions())
}

fn disco_error(args: &[&str], output: &Output) -> ClusterError {
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    ClusterError::Disco { args: args.join(" "), status: output.status.to_string(), stderr }
}

fn file_error(doing: &'static str, path: &Path, source: io::Error) -> ClusterError {
    ClusterError::File { doing, path: path.to_owned(), source }
}
