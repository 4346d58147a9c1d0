//! Starts a task's program. The steps are: choose ports, user and environment; make the pipe for
//! the output; fork; write the record; run the program.
//!
//! The forked child waits until its pid, its start time and the current boot id are on the disk. So
//! even after a crash, there is a record of every program that was started.

use super::pending::{HeldProgram, PendingTask, exec_error};
use crate::{
    cgroups::kill::end_last_run,
    container,
    container::network::switch::SharedSwitch,
    error::{RunnerError, cannot},
    record::TaskFile,
    setup::{
        context::{
            RunnerContext, StartRequest, StartedTask, TaskResources, identifying_variables,
            link_variables, record_write_error,
        },
        ports,
        ports::ReservedPorts,
    },
};
use disco_model::{
    network::link::link_address_on_node,
    projects::{
        secret,
        secret::{SecretValue, TaskSecrets},
    },
    services::{migration::awaits_program, runner::NodeInfo, task::TaskOrder},
};
use disco_os::{
    own_address::own_address, reserve::DiskReserve, syscall, syscall::Program, user::User,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    ffi::CString,
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

/// The command of a task that `disco run` creates. The task only sleeps. The user's program is
/// started separately in the task's environment, as with `disco exec`.
const IDLE_COMMAND: [&str; 2] = ["sleep", "2147483647"];
const DEFAULT_PATH_VARIABLE: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Starts a task's program, in a container or directly on the node, after killing whatever is left
/// of its last run. `taken_ports` are the node's ports that must not be assigned to it.
///
/// This blocks the calling thread, and returns the forked process. If it also returns a
/// `PendingTask`, that process executes the program only after a call of `PendingTask::finish`.
///
/// # Errors
/// The program could not be started. The error is a message for the user. No process of the task is
/// left running.
pub(crate) fn start(
    node: &NodeInfo,
    context: &RunnerContext,
    switch: &SharedSwitch,
    request: StartRequest,
    taken_ports: &BTreeSet<u16>,
) -> Result<(StartedTask, Option<PendingTask>), RunnerError> {
    let last_run = context
        .tasks
        .read(request.order.number)
        .map_err(cannot("read the record of its last run"))?;
    if let Some(last_run) = &last_run {
        end_last_run(last_run).map_err(|source| RunnerError::Failed {
            what: "cannot stop the processes of its last run".into(),
            source,
        })?;
    }

    // The request itself says if one of the task's public ports is already known to be taken.
    if let Some(conflict) = &request.order.port_in_use {
        return Err(ports::port_in_use_message(conflict.port.public, &conflict.holder).into());
    }
    // Disco keeps a placeholder file on the disk. If the disk is full, shrink that file, so that
    // the task's record can be written.
    DiskReserve::of(context.tasks.runner_folder()).make_way();
    // Some tasks may run only while the node has a lease, which the cluster's leader renews.
    context.lease.check(&request.order.spec)?;

    if request.order.spec.container.is_none() {
        let last_ports = last_run.map(|task| task.ports).unwrap_or_default();
        return start_without_container(node, context, request, &last_ports, taken_ports);
    }
    let (started, setup) = container::start(node, context, switch, request, last_run, taken_ports)?;
    // The container's program must wait for the rest of its setup, and for its ports to be free.
    let ports_to_await = host_ports_in_time_wait(node, &started.task);
    Ok((started, Some(PendingTask::Container(setup, ports_to_await))))
}

/// Returns the ports for which a container must wait, because recently closed connections
/// (TIME_WAIT) block them. This concerns only a container that uses the host's network.
fn host_ports_in_time_wait(node: &NodeInfo, task: &TaskFile) -> Vec<SocketAddr> {
    match &task.order.spec.container {
        Some(container) if container.host_network => {
            ports::ports_in_time_wait(task, own_address(&node.host))
        }
        _ => Vec::new(),
    }
}

/// Starts a task whose program runs directly on the node. It gets the ports of its last run
/// (`last_ports`) if possible, and none of `taken_ports`. If the result contains a `PendingTask`,
/// the process is forked but cannot execute the program yet: it waits for its ports to become free,
/// or for its connections to other services to be set up.
fn start_without_container(
    node: &NodeInfo,
    context: &RunnerContext,
    request: StartRequest,
    last_ports: &BTreeMap<u16, u16>,
    taken_ports: &BTreeSet<u16>,
) -> Result<(StartedTask, Option<PendingTask>), RunnerError> {
    let order = &request.order;
    let user = context.users.user_of(order)?;
    let address = own_address(&node.host);
    let ports = ports::assign(&order.spec.ports, |_| address, last_ports, taken_ports)?;
    let (program, path) = task_program(node, &request, user.as_ref(), &ports)?;

    // This creates the task's folder, output pipe and cgroup.
    let mut resources =
        TaskResources::create(context, order, request.restarts, program.identity.as_ref())?;
    let program = Program { nice: resources.nice(&order.spec), ..program };

    // The child waits until it is released, so a program never runs without a record.
    let started = resources.fork(&program).and_then(|child| {
        let (task, process) = resources.build_record(node, request, child.pid, ports)?;
        context.tasks.write(&task).map_err(record_write_error)?;
        // The program could not bind a port that closed connections still hold in TIME_WAIT. So let
        // the child execute now only if it has nothing to wait for.
        let blocked_ports = ports::ports_in_time_wait(&task, address);
        log_blocked_ports(&resources, &blocked_ports);
        let pending = release_or_hold(child, path, &task, context, blocked_ports)?;
        Ok((task, process, pending))
    });

    match started {
        Ok((task, process, pending)) => {
            let reserved = ReservedPorts::default();
            Ok((StartedTask { task, process, output: resources.output, reserved }, pending))
        }
        Err(error) => {
            // Remove the task's cgroup again.
            resources.remove_cgroup(context);
            Err(error)
        }
    }
}

/// Describes how to execute a task's command directly on the node, as `user`. `ports` maps each
/// declared port to the node's port. Also returns the path of the executable.
fn task_program(
    node: &NodeInfo,
    request: &StartRequest,
    user: Option<&User>,
    ports: &BTreeMap<u16, u16>,
) -> Result<(Program, PathBuf), String> {
    let order = &request.order;
    let environment = environment(node, order, &request.secrets, user, ports);
    let cwd = PathBuf::from(order.spec.cwd.as_deref().unwrap_or("/"));
    // A task of `disco run` only sleeps. The user's program is started in it later.
    let command = match awaits_program(&order.service) {
        true => IDLE_COMMAND.map(str::to_owned).into(),
        false => secret::command_of(&order.spec, &request.secrets),
    };
    let path = resolve(&command, &environment, &cwd)?;
    Ok((program(&path, &command, &environment, &cwd, user)?, path))
}

/// Explains in the task's log why its start is delayed.
fn log_blocked_ports(resources: &TaskResources, blocked_ports: &[SocketAddr]) {
    for port in blocked_ports.iter().map(SocketAddr::port) {
        resources.write_to_log(&format!(
            "recently closed connections block port {port} for about a minute, so the \
             program's start is delayed; SO_REUSEADDR avoids this"
        ));
    }
}

/// Lets the forked, waiting `child` execute the task's program at `path`, and returns `None`. But
/// if the program must first wait for `blocked_ports` to become free, or for its connections to
/// other services (its links) to be set up, returns the child as a pending task instead.
fn release_or_hold(
    child: syscall::HeldChild,
    path: PathBuf,
    task: &TaskFile,
    context: &RunnerContext,
    blocked_ports: Vec<SocketAddr>,
) -> Result<Option<PendingTask>, RunnerError> {
    if task.order.spec.links.is_some() || !blocked_ports.is_empty() {
        let program = HeldProgram { child, path, task: task.clone(), context: context.clone() };
        return Ok(Some(PendingTask::Program(program, blocked_ports)));
    }
    child.release().map_err(|failure| exec_error(failure, &task.order.spec, &path))?;
    Ok(None)
}

/// Finds the program of `command` like `execvp`, but with the `PATH` of the task's `environment`
/// and relative to its working directory `cwd`. If `PATH` is not set, a default is used.
pub(crate) fn resolve(
    command: &[String],
    environment: &BTreeMap<String, String>,
    cwd: &Path,
) -> Result<PathBuf, String> {
    let name = command.first().filter(|name| !name.is_empty()).ok_or("its command is empty")?;
    if name.contains('/') {
        return Ok(cwd.join(name));
    }
    let path = environment.get("PATH").map_or(DEFAULT_PATH_VARIABLE, String::as_str);
    let is_executable = |file: &PathBuf| {
        fs::metadata(file)
            .is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
    };
    path.split(':').map(|folder| cwd.join(folder).join(name)).find(is_executable).ok_or_else(|| {
        format!(
            "`{}` is in none of the {} folders of this node's PATH",
            secret::shown_program(name),
            path.split(':').count()
        )
    })
}

/// Builds a task's complete environment. The task inherits only PATH and LANG from the runner, plus
/// HOME if the task has no user of its own.
pub(crate) fn environment(
    node: &NodeInfo,
    order: &TaskOrder,
    secrets: &TaskSecrets,
    user: Option<&User>,
    ports: &BTreeMap<u16, u16>,
) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    let mut set = |name: &str, value: String| variables.insert(name.to_owned(), value);
    let inherited =
        |name: &str, otherwise: &str| env::var(name).unwrap_or_else(|_| otherwise.to_owned());

    set("PATH", inherited("PATH", DEFAULT_PATH_VARIABLE));
    set("LANG", inherited("LANG", "C.UTF-8"));
    match user {
        None => set("HOME", inherited("HOME", "/")),
        Some(user) => {
            set("USER", user.name.clone());
            set("LOGNAME", user.name.clone());
            set("HOME", user.home.clone())
        }
    };

    // These variables give the local addresses at which the task reaches other services.
    let address_of_link = |index| link_address_on_node(order.number, index).to_string();
    for (name, value) in link_variables(order, |_, index| address_of_link(index)) {
        set(&name, value);
    }
    for (name, value) in &order.spec.env {
        set(name, value.clone());
    }
    for (name, secret) in order.spec.env_secrets.iter().flatten() {
        // A task is started only when all its secrets are available. A variable can hold only text.
        let text = secrets.get(secret).and_then(SecretValue::as_text).unwrap_or_default();
        set(name, text.to_owned());
    }

    // `ports` maps each declared port to the one that the program must listen on.
    for (declared, port) in ports {
        set(&format!("DISCO_PORT_{declared}"), port.to_string());
    }
    if let Some(port) = order.spec.ports.first().and_then(|first| ports.get(&first.port)) {
        set("PORT", port.to_string());
    }
    // Last come the variables that identify the task and its node, so that a service cannot
    // override them.
    variables.extend(identifying_variables(node, order));
    variables
}

/// Converts a command, its environment and its working directory into the C strings that execve(2)
/// needs. The program runs as `user`, at normal priority and without a terminal.
pub(crate) fn program(
    path: &Path,
    command: &[String],
    environment: &BTreeMap<String, String>,
    cwd: &Path,
    user: Option<&User>,
) -> Result<Program, String> {
    Ok(Program {
        path: c_string(path.to_string_lossy().into_owned())?,
        arguments: c_strings(command.iter().cloned())?,
        environment: environment.iter().map(variable).collect::<Result<_, _>>()?,
        cwd: c_string(cwd.to_string_lossy().into_owned())?,
        identity: user.and_then(|user| user.to_become(syscall::effective_uid())),
        nice: 0,
        terminal: false,
        // It gets no namespaces of its own.
        isolation: None,
    })
}

/// Formats an environment variable as `NAME=value`. The error does not show the value, which may be
/// a secret.
fn variable((name, value): (&String, &String)) -> Result<CString, String> {
    CString::new(format!("{name}={value}"))
        .map_err(|_| format!("the variable {name:?} contains a NUL byte"))
}

fn c_strings(texts: impl Iterator<Item = String>) -> Result<Vec<CString>, String> {
    texts.map(c_string).collect()
}

fn c_string(text: String) -> Result<CString, String> {
    CString::new(text).map_err(|error| {
        format!("{:?} contains a NUL byte", String::from_utf8_lossy(&error.into_vec()))
    })
}
