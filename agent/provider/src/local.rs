//! The `local` provider simulates machines: an instance is a background process of the node daemon,
//! `discod`, on a loopback address of its own.
//!
//! The instance outlives the process that started it. To start it, we run
//! `discod --detach --await-record --config F`: that command forks, prints the child's pid and
//! exits. The child waits for one byte, which we send after we have written its `pid` file. If we
//! die before that, the child reads EOF instead, and exits. So no instance ever runs without a
//! `pid` file.

use super::{
    Capabilities, Drift, FirstLaunch, LaunchedInstance, Provider, ProviderError, file,
    first_operation,
    folder::{self, FolderContents, InstanceFile, InstanceFolder, InstanceFolders},
};
use disco_model::{
    base::{
        ids::{ClusterId, OperationId},
        limits,
    },
    cluster::node::PORT,
    machines::instance::{AddressLocation, InstanceObservation, InstanceState},
    query::LaunchRequest,
    services::runner::VOLUMES,
};
use disco_os::{probe, process::ProcessRecord, socket_path::SocketPath, syscall::SIGKILL};
use futures_lite::{
    AsyncReadExt,
    future::{block_on, or},
};
use smol::Async;
use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read, Write},
    os::unix::{fs::MetadataExt, net::UnixStream},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

/// The time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a daemon's first bytes on a new connection. This is enough for a working
/// daemon, even on a busy machine.
const ANSWERS_WITHIN: Duration = Duration::from_secs(5);
/// How many instances share the first three octets of their loopback addresses.
const PER_NET: u32 = 250;

/// Creates, starts, stops and terminates the instances of one project folder. All calls block: they
/// start processes and wait for them.
#[derive(Debug, Clone)]
pub struct LocalProvider {
    root: PathBuf,
    instances: InstanceFolders,
    cluster: ClusterId,
    cluster_name: String,
    program: PathBuf,
    /// The `discod` that is run to stop the tasks of an instance.
    cleanup_program: PathBuf,
    /// In a daemon: the inode that `root` had when the daemon started. If it changes, the project's
    /// folder was moved or replaced.
    root_inode: Option<u64>,
}

/// The address of an instance, of the form `127.a.b.c`. The octets `a` (64 to 254) and `b` depend
/// on the cluster's id, so that several clusters can run side by side.
pub fn address_of(cluster: ClusterId, ordinal: u32) -> String {
    // Cluster ids are random, so a simple remainder is evenly distributed.
    let a = 64 + cluster.0 % 191;
    let b = (cluster.0 / 191 + u64::from(ordinal / PER_NET)) % 256;
    let c = ordinal % PER_NET + 1;
    format!("127.{a}.{b}.{c}:{PORT}")
}

impl LocalProvider {
    /// Creates the provider. `root` is the project's `.disco` folder. `program` is the path of the
    /// daemon's executable, of which each new instance gets a copy.
    pub fn new(
        root: PathBuf,
        cluster: ClusterId,
        cluster_name: String,
        program: PathBuf,
    ) -> LocalProvider {
        // Instances run in `/`, so the path must be absolute. Also resolve `..`: an instance knows
        // the root as `ITS_FOLDER/../..`, and such detours would add up when it starts another one.
        let root =
            std::fs::canonicalize(&root).or_else(|_| std::path::absolute(&root)).unwrap_or(root);
        LocalProvider {
            instances: InstanceFolders::in_project(&root),
            root,
            cluster,
            cluster_name,
            // The executable that is run to stop an instance's tasks.
            cleanup_program: program.clone(),
            // A daemon sets this later, to notice when `root` is moved or replaced.
            root_inode: None,
            program,
        }
    }

    /// Adapts the provider for use inside `discod`, which may run a newer program than it gives to
    /// new instances. Also remembers the inode of `root`, to notice if the folder is moved.
    pub fn in_daemon(self) -> LocalProvider {
        LocalProvider {
            cleanup_program: "/proc/self/exe".into(),
            root_inode: inode(&self.root),
            ..self
        }
    }

    /// Lists the instances that were started under an earlier path of `root`, which no longer
    /// exists.
    pub fn moved_instances(root: &Path) -> Vec<String> {
        let instances = InstanceFolders::in_project(root);
        let all = instances.list().unwrap_or_default().into_iter();
        all.map(|(id, _)| id).filter(|id| instances.is_moved(id)).collect()
    }

    /// Creates the folder of a local instance, unless it exists, and starts its daemon. `operation`
    /// is the unique id of the launch, and `ordinal` is the instance's number, from which its name
    /// and address follow. `config` has the settings that make the node create or join a cluster,
    /// and the other settings are added here.
    fn launch_as(
        &self,
        operation: OperationId,
        ordinal: u32,
        mut config: toml::Table,
    ) -> Result<LaunchedInstance, ProviderError> {
        let id = folder::id_of(ordinal);
        let address = address_of(self.cluster, ordinal);
        for (key, value) in [
            ("name", format!("n{ordinal}")),
            ("instance", id.clone()),
            ("listen", address.clone()),
            ("advertise", address.clone()),
            // Paths in the file are relative to its folder, so that the project can be moved.
            ("data_dir", "data".into()),
            ("cluster_id", self.cluster.to_string()),
            ("cluster_name", self.cluster_name.clone()),
        ] {
            config.insert(key.into(), value.into());
        }
        let provider = [("kind", "local"), ("root", "../.."), ("binary", "discod")];
        config.insert(
            "provider".into(),
            toml::Value::Table(
                provider
                    .map(|(key_name, text)| (key_name.to_owned(), text.into()))
                    .into_iter()
                    .collect(),
            ),
        );

        let instance_file = InstanceFile {
            operation: operation.to_string(),
            ordinal,
            address: address.clone(),
            cluster: self.cluster.to_string(),
        };
        self.instances.make(&FolderContents {
            instance_file,
            program: &self.program,
            config: config.to_string(),
        })?;
        self.start(&id)?;
        Ok(LaunchedInstance { operation, id, address })
    }

    /// Reads the record of the instance's daemon process. Returns `None` if there is no record.
    fn process_of(&self, folder: &InstanceFolder) -> Result<Option<ProcessRecord>, ProviderError> {
        ProcessRecord::read(&folder.pid()).map_err(file("read", folder.pid()))
    }

    /// Stops the instance's daemon and its tasks, because stopping a real machine would also stop
    /// both.
    fn stop_daemon_and_tasks(&self, folder: &InstanceFolder) -> Result<(), ProviderError> {
        let process = self.process_of(folder)?;
        let this_process = process.as_ref().filter(|process| process.is_ours());
        let other_process = if this_process.is_none() { process.as_ref() } else { None };

        // Stop the daemon and wait for its exit, so that it cannot start another task.
        if let Some(process) = other_process {
            process.end(STOP_TIMEOUT).map_err(|source| ProviderError::End {
                id: folder.id.clone(),
                pid: process.pid,
                source,
            })?;
        }

        let tasks = folder.tasks();
        if tasks.exists() {
            self.run_cleanup(folder, "--end", &tasks).map_err(file("stop the tasks of", tasks))?;
        }

        // If we are that daemon ourselves, send SIGTERM last, and do not wait.
        match this_process {
            Some(process) => process.ask_to_end().map_err(|source| ProviderError::End {
                id: folder.id.clone(),
                pid: process.pid,
                source,
            }),
            None => Ok(()),
        }
    }

    /// Empties and unmounts the device of the instance's volumes, if it has one, and removes the
    /// instance's folder.
    fn remove(&self, folder: &InstanceFolder) -> Result<(), ProviderError> {
        let volumes = folder.tasks().join(VOLUMES);
        if disco_os::folder::is_mount_point(&volumes).map_err(file("look at", &volumes))? {
            self.run_cleanup(folder, "--release", &volumes)
                .map_err(file("empty and unmount", volumes))?;
        }
        self.instances.remove(folder)
    }

    /// Runs the cleanup command `discod runner FLAG PATH` for an instance, and waits for it.
    /// `--end` stops the instance's tasks, and `--release` releases the block device that holds its
    /// volumes.
    ///
    /// `discod runner` is the subcommand that starts tasks, so only it knows which resources they
    /// hold on the machine.
    fn run_cleanup(&self, folder: &InstanceFolder, flag: &str, path: &Path) -> io::Result<()> {
        // Prefer the newest daemon executable. An upgrade does not replace the one with which the
        // instance was created, so that one may be too old for the runner's current state files.
        let program = if self.cleanup_program.is_file() {
            self.cleanup_program.clone()
        } else {
            folder.program()
        };
        let mut command = Command::new(program);
        command
            .args(["runner", flag])
            .arg(path)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());

        // Spawn the command, and retry while a newly written executable is still busy (ETXTBSY).
        let output = probe::spawn_new(&mut command)?.wait_with_output()?;
        if output.status.success() {
            return Ok(());
        }
        // The daemon's executable (`discod`) may be outdated. Tell the user to put a current one
        // beside the command-line client.
        Err(io::Error::other(format!(
            "`discod runner {flag}` failed ({}): {}; put the `discod` of this release next to \
             `disco`, or pass its path with --discod",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        )))
    }

    /// The project's `.disco` folder.
    pub fn root(&self) -> &std::path::Path {
        &self.root
    }
}

impl Provider for LocalProvider {
    fn kind(&self) -> &'static str {
        "local"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { launches: true, stops: true, attaches: false }
    }

    fn launch_first(&self, _: &FirstLaunch) -> Result<LaunchedInstance, ProviderError> {
        let mut config = toml::Table::new();
        config.insert("originate".into(), true.into());
        self.launch_as(first_operation(self.cluster), 1, config)
    }

    fn launch(&self, request: &LaunchRequest) -> Result<LaunchedInstance, ProviderError> {
        let mut config = toml::Table::new();
        config.insert("token".into(), request.token.clone().into());
        config.insert("seeds".into(), request.seeds.clone().into());
        self.launch_as(request.operation, request.ordinal, config)
    }

    /// Lists this cluster's instances from their folders. An instance is pending until it has a pid
    /// file, and after that running or stopped, depending on whether that process is alive.
    fn describe(&self) -> Result<Vec<InstanceObservation>, ProviderError> {
        // Fail if the project folder was moved. Otherwise the leader would conclude that the
        // instances are terminated.
        if self.root_inode.is_some() && self.root_inode != inode(&self.root) {
            return Err(file("find", &self.root)(io::ErrorKind::NotFound.into()));
        }

        let mut observations = Vec::new();
        for (id, instance_file) in self
            .instances
            .list()?
            .into_iter()
            .filter(|(_, instance_file)| folder::is_of(instance_file, self.cluster))
            .take(limits::INSTANCES_MAX)
        {
            let pid_file = self.instances.path_of(&id).join("pid");
            let state = match ProcessRecord::read(&pid_file).map_err(file("read", &pid_file))? {
                None => InstanceState::Pending,
                Some(process)
                    if process.alive().map_err(file("look for the process of", &pid_file))? =>
                {
                    InstanceState::Running
                }
                Some(_) => InstanceState::Stopped,
            };
            // All instances share this machine's memory, so there is no size to report for each.
            observations.push(InstanceObservation {
                operation: instance_file.operation(),
                id,
                address: instance_file.address,
                state,
                public_address: String::new(),
                memory: None,
                zone: None,
                aborted: None,
            });
        }
        Ok(observations)
    }

    fn hangs(&self, id: &str) -> bool {
        hangs(&self.instances.path_of(id).join("data/control.sock"))
    }

    /// Starts the instance's daemon, unless it is running and answers. A daemon that hangs is
    /// killed and replaced. Fails if the instance is unknown or was terminated.
    fn start(&self, id: &str) -> Result<(), ProviderError> {
        let folder =
            self.instances.open(id)?.ok_or_else(|| ProviderError::Unknown { id: id.into() })?;
        if let Some(operation) = self.instances.tombstone(id)? {
            return Err(ProviderError::Terminated { operation });
        }

        // If the folder was moved, stop the processes that still use its old path.
        if self.instances.is_moved(id) {
            self.stop_daemon_and_tasks(&folder)?;
        }

        // If the daemon is running already, keep it, unless it hangs.
        if let Some(process) = self.process_of(&folder)?
            && let Some(running) =
                process.open_handle().map_err(file("look for the process of", folder.pid()))?
        {
            if !self.hangs(id) {
                return Ok(());
            }
            // A process that hangs does not handle SIGTERM. Its tasks continue, and the new process
            // finds them.
            log::warn!(
                "process {} of {id} does not answer: killing it and starting it again",
                process.pid
            );
            let killed = running.signal(SIGKILL).and_then(|_| running.wait(STOP_TIMEOUT));
            killed.map_err(|source| ProviderError::End {
                id: id.into(),
                pid: process.pid,
                source,
            })?;
        }

        folder.note_path()?;
        let log = folder.log()?;
        spawn(&folder, log)
            .map_err(|source| ProviderError::Start { path: folder.program(), source })
    }

    fn stop(&self, id: &str) -> Result<(), ProviderError> {
        let folder =
            self.instances.open(id)?.ok_or_else(|| ProviderError::Unknown { id: id.into() })?;
        self.stop_daemon_and_tasks(&folder)?;
        // No process uses a moved folder's old path any more, so record the new one.
        if self.instances.is_moved(id) { folder.note_path() } else { Ok(()) }
    }

    /// Stops the instance's daemon and tasks, and deletes its folder with all data. If the folder
    /// is gone already, only deletes what an interrupted call has left behind.
    fn terminate(&self, id: &str) -> Result<(), ProviderError> {
        let Some(folder) = self.instances.open(id)? else { return self.instances.sweep(id) };

        // First record the termination in a file beside the folder, so that a repeated launch is
        // refused even if this process dies now.
        self.instances.mark_terminated(&folder)?;
        let is_this_process = self.process_of(&folder)?.is_some_and(|process| process.is_ours());
        self.stop_daemon_and_tasks(&folder)?;
        if is_this_process {
            // The cluster's leader is terminating itself, and cannot wait for its own exit. The
            // node that becomes leader next repeats this call, and removes the folder.
            return Ok(());
        }
        self.remove(&folder)?;
        self.instances.sweep(id)
    }

    fn attach(&self, _: &[String], _: &str) -> Result<AddressLocation, ProviderError> {
        Err(ProviderError::Unsupported { kind: self.kind(), what: "move an address" })
    }

    /// There is never any drift, because only this provider writes to the folders.
    fn drift(&self, _: &BTreeMap<String, String>) -> Result<Vec<Drift>, ProviderError> {
        Ok(Vec::new())
    }
}

fn inode(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|about| about.ino())
}

/// Whether a daemon's socket accepts connections but then sends nothing. An HTTP/2 server sends its
/// settings without waiting for a request (RFC 9113, 3.4), so we need not send a request.
fn hangs(socket: &Path) -> bool {
    // A daemon that does not listen is still starting or already shutting down, but not hung.
    let Ok(path) = SocketPath::of(socket) else { return false };
    block_on(async {
        let Ok(mut stream) = Async::<UnixStream>::connect(path.as_path()).await else {
            return false;
        };

        let answers = async {
            let _ = stream.read(&mut [0]).await;
            false
        };
        let silent = async {
            async_io::Timer::after(ANSWERS_WITHIN).await;
            true
        };
        or(answers, silent).await
    })
}

/// Starts the instance's `discod` as a detached daemon that writes its errors to `log`.
///
/// The started process forks, prints the daemon's pid and exits. The daemon then waits for one byte
/// on its standard input, which is sent only after the pid file is written. If this process dies
/// before that, the daemon exits, so no instance ever runs without a pid file.
fn spawn(folder: &InstanceFolder, log: std::fs::File) -> io::Result<()> {
    let mut command = Command::new(folder.program());
    // Environment variables override the configuration file, so this process's `DISCO_` variables
    // would configure the new instance. Remove them, except the one with the log filter.
    for (name, _) in std::env::vars_os()
        .filter(|(name, _)| name.as_encoded_bytes().starts_with(b"DISCO_") && name != "DISCO_LOG")
    {
        command.env_remove(name);
    }

    // glibc caches the stacks of finished threads and small freed blocks, which costs up to 1 MB on
    // a node with many tasks. This variable turns the caches off, and the node's other processes
    // inherit it. Release builds use musl, which has no such caches.
    if std::env::var_os("GLIBC_TUNABLES").is_none() {
        command.env(
            "GLIBC_TUNABLES",
            "glibc.pthread.stack_cache_size=0:glibc.malloc.tcache_count=0:glibc.malloc.mxfast=0",
        );
    }

    command.args(["--detach", "--await-record", "--config"]).arg(folder.config()).current_dir("/");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log);
    let mut starter = probe::spawn_new(&mut command)?;

    // Read the daemon's pid from the starting process.
    let to_daemon = starter.stdin.take();
    let from_starter = starter.stdout.take();
    let mut pid_line = String::new();
    // The child keeps this pipe open for a moment, so read one line instead of waiting for EOF. The
    // limit of 32 bytes is enough for a pid.
    let read_result = BufReader::new(from_starter.expect("the stream is a pipe").take(32))
        .read_line(&mut pid_line);
    let status = starter.wait()?;
    read_result?;

    let failed = |reason: String| io::Error::other(format!("{reason}; see its discod.log"));
    if !status.success() {
        return Err(failed(format!("it failed ({status})")));
    }
    let pid: u32 = pid_line
        .trim()
        .parse()
        .map_err(|_| failed(format!("it printed {pid_line:?}, not a pid")))?;
    let process = ProcessRecord::of(pid)?
        .ok_or_else(|| failed(format!("process {pid} exited immediately")))?;

    // Record the process, and only then let it continue.
    process.write(&folder.pid())?;
    to_daemon.expect("the stream is a pipe").write_all(b"\n")
}
