//! Prepares what every task needs before its process is forked: a folder, a pipe for its output and
//! a control group. These steps are the same for containers and for programs that run directly on
//! the node.

use super::ports::ReservedPorts;
use crate::{
    cgroups::{
        groups,
        groups::{Cgroups, Controllers},
    },
    error::{RunnerError, cannot},
    lease::NodeLease,
    memory::GuardHandle,
    record::{TaskFile, TaskRecords, id_of},
    task_logs::pipe,
};
use disco_model::{
    network::link::link_variable,
    projects::secret::TaskSecrets,
    services::{container::ImageConfig, runner::NodeInfo, service::ServiceSpec, task::TaskOrder},
};
use disco_os::{
    process::ProcessRecord,
    syscall::{HeldChild, Identity, ProcessHandle, Program},
    user::Users,
};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    os::fd::OwnedFd,
    path::PathBuf,
    sync::Arc,
};

/// The priority of a task with a CPU limit, if no cgroup can enforce that limit.
const NICE: i32 = 10;

/// What the runner needs to start tasks.
#[derive(Clone)]
pub(crate) struct RunnerContext {
    pub tasks: TaskRecords,
    pub cgroups: Option<Arc<Cgroups>>,
    pub users: Arc<Users>,
    /// Folders that belong to Disco itself. Containers may not mount them.
    pub private_folders: Arc<Vec<PathBuf>>,
    /// The daemon's data dir.
    pub daemon: Arc<std::path::Path>,
    pub lease: Arc<NodeLease>,
    pub guard: GuardHandle,
    pub imports: Arc<super::first_import::Imports>,
}

/// The task to start, and how many times it was started before.
#[derive(Debug)]
pub(crate) struct StartRequest {
    pub order: TaskOrder,
    pub restarts: u32,
    /// The secrets that `order` refers to. Never write them to the disk.
    pub secrets: TaskSecrets,
    /// The id of the daemon's call.
    pub call: u64,
    /// The configuration of its image, if it is a container.
    pub image: Option<Box<ImageConfig>>,
}

/// A task whose process has been forked and whose record has been written.
#[derive(Debug)]
pub(crate) struct StartedTask {
    pub task: TaskFile,
    pub process: ProcessHandle,
    /// The reading end of the pipe that the program writes to.
    pub output: OwnedFd,
    pub reserved: ReservedPorts,
}

/// The resources that were prepared for a task before its process is forked.
pub(crate) struct TaskResources {
    pub folder: PathBuf,
    pub output: OwnedFd,
    /// What the control group can limit.
    limits: Controllers,
    log: File,
    null: File,
    /// Takes the place of `null` and `log` for the task's program.
    terminal: Option<File>,
    cgroup: Option<PathBuf>,
    oom_score_adj: Option<i16>,
}

impl TaskResources {
    /// Creates a task's folder, output pipe and cgroup, and resets its record of a passed health
    /// check. `restarts` is how often the task was started before, and `owner` is the user that it
    /// will run as.
    pub(crate) fn create(
        context: &RunnerContext,
        order: &TaskOrder,
        restarts: u32,
        owner: Option<&Identity>,
    ) -> Result<TaskResources, RunnerError> {
        let spec = &order.spec;
        let limits = context.cgroups.as_ref().map(|cgroups| cgroups.limits()).unwrap_or_default();
        let folder = context.tasks.make_folder(order.number).map_err(record_write_error)?;
        context.tasks.set_passed(order.number, false).map_err(record_write_error)?;
        let (output, mut log) = pipe::make(&folder.join(pipe::NAME), owner)
            .map_err(cannot("make a pipe for its output"))?;

        // Warn in the task's log about limits that this node cannot enforce, but not at each
        // restart.
        let is_first_start = restarts == 0;
        if is_first_start {
            let _ = log.write_all(unenforced_limit_warnings(spec, limits).as_bytes());
        }
        let null = File::open("/dev/null").map_err(cannot("open /dev/null"))?;
        let cgroup = match &context.cgroups {
            Some(cgroups) => create_cgroup(cgroups, order, limits, is_first_start, &log)?,
            None => None,
        };
        Ok(TaskResources {
            folder,
            output,
            limits,
            log,
            null,
            terminal: None,
            cgroup,
            oom_score_adj: spec.oom_score_adj(),
        })
    }

    /// The task's nice value. A lower priority takes the place of a CPU limit that this node cannot
    /// enforce.
    pub(crate) fn nice(&self, spec: &ServiceSpec) -> i32 {
        if spec.cpus_milli.is_some() && !self.limits.cpu { NICE } else { 0 }
    }

    /// Writes a line to the task's log.
    pub(crate) fn write_to_log(&self, text: &str) {
        let _ = (&self.log).write_all(format!("disco: {text}\n").as_bytes());
    }

    /// Limits the number of the task's processes and threads. `false`: this node cannot do it.
    pub(crate) fn limit_processes(&self, context: &RunnerContext, max: u32) -> bool {
        let limited = context.cgroups.as_ref().zip(self.cgroup.as_ref());
        limited.is_some_and(|(cgroups, leaf)| cgroups.limit_processes(leaf, max))
    }

    pub(crate) fn use_terminal(&mut self, terminal: File) {
        self.terminal = Some(terminal);
    }

    /// Forks the task's process into its cgroup, with its terminal or its output pipe, and sets its
    /// OOM score. The child waits, and runs `program` only when the caller releases it.
    pub(crate) fn fork(&mut self, program: &Program) -> Result<HeldChild, RunnerError> {
        // Close our copy of the terminal afterwards, so that its other end sees when the task has
        // ended.
        let terminal = self.terminal.take();
        let stdio = match &terminal {
            Some(terminal) => [terminal; 3],
            None => [&self.null, &self.log, &self.log],
        };
        let enforces_limits = self.limits.any();
        let child = fork(program, stdio, &mut self.cgroup, enforces_limits)?;
        if !set_oom_score(child.pid, self.oom_score_adj) {
            self.write_to_log("`oom_score_adj` is ignored: this node lacks the right to lower it");
        }
        Ok(child)
    }

    /// Forks one of Disco's helper processes for the task. The helper is outside the task's control
    /// group, but its output goes to the task's log.
    pub(crate) fn fork_helper(
        &self,
        program: &Program,
        input: Option<&File>,
    ) -> Result<HeldChild, RunnerError> {
        HeldChild::fork(program, [input.unwrap_or(&self.null), &self.log, &self.log], None)
            .map_err(cannot("fork"))
    }

    /// Builds the record that the runner stores on the disk for the task that `request` starts, and
    /// opens a handle to its first process, `pid`. That process has been forked, but waits until
    /// the caller has written the record. `ports` maps each declared port to the node's port.
    pub(crate) fn build_record(
        &self,
        node: &NodeInfo,
        request: StartRequest,
        pid: u32,
        ports: BTreeMap<u16, u16>,
    ) -> Result<(TaskFile, ProcessHandle), RunnerError> {
        let gone = || "it exited before its program started".to_owned();
        // Pids are reused. Together with its start time and the boot id, a pid names one process.
        let ProcessRecord { pid, started, boot } = ProcessRecord::of(pid)?.ok_or_else(gone)?;
        let process = ProcessHandle::open(pid, started)?.ok_or_else(gone)?;
        let StartRequest { order, restarts, secrets: _, call: call_id, image } = request;
        let task = TaskFile {
            node: node.node,
            order,
            restarts,
            pid,
            started,
            boot,
            ports,
            cgroup: self.cgroup.as_ref().map(|path| path.to_string_lossy().into_owned()),
            exit: None,
            // If the daemon repeats its call, this id prevents a second start.
            call: Some(call_id),
            failure: None,
            lacks_data: false,
            image,
            stopping: None,
            // One of these two may be set later, when a container is connected to a network.
            network: None,
            switch_attachment: None,
        };
        Ok((task, process))
    }

    /// Removes the control group of a task that could not start. Its processes must have ended.
    pub(crate) fn remove_cgroup(&self, context: &RunnerContext) {
        if let (Some(cgroups), Some(leaf)) = (&context.cgroups, &self.cgroup) {
            let _ = cgroups.remove(leaf);
        }
    }
}

/// Creates the cgroup for the task of `order`, with those of its limits for which the node has
/// `controllers`, and returns its path. On the task's first start, a limit that cannot be set is
/// reported in its `log`.
///
/// If the group cannot be created, that is an error only on a node that enforces limits. Any other
/// node runs the task without a cgroup.
fn create_cgroup(
    cgroups: &Cgroups,
    order: &TaskOrder,
    controllers: Controllers,
    is_first_start: bool,
    mut log: &File,
) -> Result<Option<PathBuf>, RunnerError> {
    let spec = &order.spec;
    let memory = if controllers.memory { spec.memory } else { None };
    let cpus_milli = if controllers.cpu { spec.cpus_milli } else { None };
    let (path, are_limits_set) = match cgroups.make(&order.number.0.to_string(), memory, cpus_milli)
    {
        Ok(created) => created,
        Err(error) if controllers.any() => return Err(cannot("make its cgroup")(error)),
        Err(_) => return Ok(None),
    };
    if !are_limits_set && is_first_start {
        let _ = log.write_all(
            b"disco: this node could not set the limits of this task's cgroup: it runs without them\n",
        );
    }
    groups::allow_swap(&path, spec);
    Ok(Some(path))
}

/// Forks a child into `cgroup`. The child waits, and runs `program` only when the caller releases
/// it.
///
/// If the kernel refuses to put it there, `cgroup` becomes `None`, and the child runs without a
/// cgroup. But on a node where cgroups enforce the limits of tasks (`can_limit`), that is an error.
pub(crate) fn fork(
    program: &Program,
    stdio: [&File; 3],
    cgroup: &mut Option<PathBuf>,
    can_limit: bool,
) -> Result<HeldChild, RunnerError> {
    if let Some(group) = cgroup.as_deref().and_then(|path| File::open(path).ok())
        && let Ok(child) = HeldChild::fork(program, stdio, Some(&group))
    {
        return Ok(child);
    }

    // Forking directly into the cgroup was not possible, so fork first and move the child there.
    let child = HeldChild::fork(program, stdio, None).map_err(cannot("fork"))?;
    match cgroup.as_deref().map(|path| groups::enter(path, child.pid)) {
        Some(Err(error)) if can_limit => return Err(cannot("enter its cgroup")(error)),
        Some(Err(_)) => *cgroup = None,
        _ => {}
    }
    Ok(child)
}

/// Sets the `oom_score_adj` of the task's process `pid` to the `declared` value, if there is one.
/// Returns `false` if the kernel refuses that value.
pub(crate) fn set_oom_score(pid: u32, declared: Option<i16>) -> bool {
    let path = format!("/proc/{pid}/oom_score_adj");
    if declared.is_some_and(|score| fs::write(&path, score.to_string()).is_ok()) {
        return true;
    }
    // The task may have inherited a negative score from systemd's `OOMScoreAdjust=` for Disco.
    // Reset it, so that the kernel kills a task before the daemon. A positive score can stay,
    // because it only makes the kernel kill the task sooner.
    let inherited = fs::read_to_string(&path).unwrap_or_default();
    let is_negative = inherited.trim().parse::<i32>().is_ok_and(|score| score < 0);
    if is_negative && let Err(error) = fs::write(&path, "0") {
        log::warn!("cannot write {path}: {error}");
    }
    declared.is_none()
}

/// Returns the lines for a task's log that say which limits of `spec` this node cannot enforce.
/// `limits` says which cgroup controllers (memory, CPU) the node has available.
fn unenforced_limit_warnings(spec: &ServiceSpec, limits: Controllers) -> String {
    let mut text = String::new();
    // Disco does not fall back on RLIMIT_DATA here. That limit also counts memory that is only
    // reserved, such as the stacks of threads, so it would break programs that use little.
    if spec.memory.is_some() && !limits.memory {
        text.push_str(
            "disco: this node has no cgroup that limits memory: `memory` is not enforced; run \
             `disco doctor` for details\n",
        );
    }
    if spec.cpus_milli.is_some() && !limits.cpu {
        text.push_str(&format!(
            "disco: this node has no cgroup that limits CPU time: `cpus` is not enforced, and the \
             task runs with a lower priority (nice {NICE})\n"
        ));
    }
    text
}

/// Returns the environment variables by which administrators and the module `cgroups::kill` recognize
/// a task's processes, and the node's labels, like `DISCO_LABEL_SITE`. Variables from other sources
/// must not override them.
pub(crate) fn identifying_variables(node: &NodeInfo, order: &TaskOrder) -> Vec<(String, String)> {
    let fixed = [
        ("DISCO_SERVICE", order.service.clone()),
        ("DISCO_TASK", id_of(order)),
        ("DISCO_NODE", node.node.to_string()),
        ("DISCO_NODE_NAME", order.device_name.as_ref().unwrap_or(&node.name).clone()),
        ("DISCO_ADDRESS", node.host.clone()),
    ];
    let labels = order.node_labels.iter().map(|(key, value)| (label_variable(key), value.clone()));
    fixed.map(|(name, value)| (name.to_owned(), value)).into_iter().chain(labels).collect()
}

/// Returns the name of the variable for a node's label. `disco.role` gives `DISCO_LABEL_DISCO_ROLE`.
fn label_variable(key: &str) -> String {
    let name = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    format!("DISCO_LABEL_{}", name.to_ascii_uppercase())
}

/// Returns the environment variables that tell a task where to reach each service that it links to.
/// For example, a link named `db` gives `DB_HOST` and `DB_PORT`. `host` takes a link's name and
/// index, and returns the value of its host variable.
pub(crate) fn link_variables(
    order: &TaskOrder,
    host: impl Fn(&str, u8) -> String,
) -> Vec<(String, String)> {
    let mut variables = Vec::new();
    let Some(links) = &order.spec.links else { return variables };
    for (name, index) in links.keys().zip(0..) {
        variables.push((link_variable(name, "HOST"), host(name, index)));
        if let Some(port) = order.link_ports.get(name) {
            variables.push((link_variable(name, "PORT"), port.to_string()));
        }
    }
    variables
}

/// Formats the error message for a task whose record could not be written.
pub(crate) fn record_write_error(error: io::Error) -> RunnerError {
    cannot("write its record")(error)
}
