//! Runs an extra program in the environment of a running task, as `docker exec` does: with the
//! task's user, working directory, variables and container. This is for `disco exec` and for health
//! checks. The runner, which is the tasks' parent process, does this on behalf of Disco's daemon.

mod forward;
mod stdio;

use self::{
    forward::{forward_input, forward_output, until_hang_up},
    stdio::{RunnerEnds, new_terminal, pipes, terminal_stdio},
};
use super::{background, start};
use crate::{
    cgroups::groups::{self, DETACHED_EXEC, EXEC, OomCounts},
    cgroups::kill::{self, EXEC_VARIABLE},
    container::{self, Sentinel},
    error::{RunnerError, cannot},
    memory::{GuardHandle, Workload},
    record::{StopRequest, TaskFile},
    setup::context::{self, RunnerContext},
    task_logs::pipe,
};
use async_channel::{Receiver, Sender};
use disco_model::{
    base::limits::EXECS_MAX,
    projects::{builds, secret},
    services::{
        migration::awaits_program,
        runner::{ExecOptions, ExecOrder, ExecOutput, FAILURE_PREFIX, NodeInfo},
        task::ProcessExit,
    },
};
use disco_os::{
    frame, helpers, machine,
    syscall::{self, ProcessHandle, Program, SIGKILL, SIGSTOP},
};
use futures_lite::{
    FutureExt,
    future::{try_zip, zip},
};
use smol::{Async, lock::Semaphore};
use std::{
    fs::File,
    io,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

/// Bytes of output in one message: all that a pipe holds.
const CHUNK_BYTES: usize = 64 * 1024;
/// How many bytes from the end of a failed program's output go to the task's log.
pub(crate) const LOGGED_BYTES: usize = 256;
/// How many output messages may be queued.
const OUTPUT_QUEUE_LENGTH: usize = 1;
/// How long to wait in total for the output of a program's descendants after the program has ended.
/// Docker waits as long.
const WAIT_AFTER_EXIT: Duration = Duration::from_secs(2);
/// The same for a health check, whose time limit includes this wait.
const WAIT_AFTER_CHECK_EXIT: Duration = Duration::from_millis(200);
/// How long a health check may still take when the runner is being upgraded.
const CHECK_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Limits the detached programs. The daemon counts only programs that have a connection.
static DETACHED_PROGRAM_PERMITS: Semaphore = Semaphore::new(EXECS_MAX);

/// What a program is started for.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mode {
    /// A client exchanges input and output with it. It must not outlive the runner.
    Attached,
    /// `disco exec --detach`. It writes to /dev/null, so it can go on without the runner.
    Detached,
    /// A health check or hook, which has no input.
    Check,
}

/// The task beside which a program runs.
#[derive(Clone)]
pub(crate) struct ExecTarget {
    pub node: Arc<NodeInfo>,
    pub task: TaskFile,
    /// Whether the task's own program has started. `disco exec` is refused until then.
    pub has_begun: bool,
    pub context: RunnerContext,
    /// This channel closes when all programs that run beside tasks must end.
    pub cancellation: Receiver<()>,
}

impl ExecTarget {
    /// Whether this is a task of `disco run`, which exists only to run this program.
    pub(crate) fn is_run_task(&self) -> bool {
        awaits_program(&self.task.order.service)
    }

    /// Makes the program run as `user` (`name` or `name:group`), if one is given. This changes only
    /// this copy of the task's declaration, so the same rules apply as for a user that a service
    /// declares.
    pub(crate) fn with_user(mut self, user: Option<String>) -> Result<ExecTarget, String> {
        let Some(user) = user else { return Ok(self) };
        let is_container = self.task.image.is_some();
        if user.contains(':') && !is_container {
            return Err(
                "a group can be chosen only in a container: specify the user without a group"
                    .into(),
            );
        }
        self.task.order.spec.user = Some(user);
        Ok(self)
    }

    /// Adds the output of a failed program to the task's log. `name` says what the program is for.
    pub(crate) async fn log_failure(&self, name: &str, output: &[u8]) {
        let path = self.context.tasks.folder(self.task.number()).join(pipe::NAME);
        let line = format!("{FAILURE_PREFIX}{name}: {}", printable_line(output));

        // If the line is lost, the failure is still reported with its exit code.
        let _ = helpers::unblock(move || pipe::write_line(&path, &line)).await;
    }

    /// If this task builds images and has no memory limit, limits the program to the memory that is
    /// free now, and tells it that through its environment.
    fn limit_image_build_to_free_memory(mut self) -> ExecTarget {
        let spec = &mut self.task.order.spec;
        let is_image_builder = spec.builds_on.is_some();
        if is_image_builder && spec.memory.is_none() {
            let node_memory_limit = self.node.share.memory;
            let (memory, swap) = builds::free_memory(machine::memory_state(), node_memory_limit);
            spec.memory = Some(memory);
            spec.env.insert("BUILD_MEMORY".into(), (memory + swap).to_string());
            spec.env.insert("BUILD_MEMORY_IS_ALL".into(), "yes".into());
        }
        self
    }
}

/// Serves one `disco exec` request from the daemon's connection `stream`: starts the program of
/// `order` in the environment of the `target` task, and forwards its input and output until it has
/// ended or the connection is closed. If `target` is an error, the request is refused with that
/// message.
///
/// Closing the connection kills the program and its descendants, unless the program is detached. A
/// detached program is reported as finished at once, but this function still waits for it.
pub(crate) async fn serve(
    stream: &Async<UnixStream>,
    target: Result<ExecTarget, String>,
    order: ExecOrder,
    ExecOptions { user, is_detached }: ExecOptions,
) -> io::Result<()> {
    let target = target.and_then(|target| {
        if target.has_begun { Ok(target) } else { Err("the task has not started yet".into()) }
    });

    // A request with a signal only signals the task, and starts no program.
    if let Some(signal) = order.signal {
        if let Err(reason) = target.and_then(|target| signal_task(&target.task, signal.into())) {
            return frame::send(&mut &*stream, &ExecOutput::Refused(reason)).await;
        }
        frame::send(&mut &*stream, &ExecOutput::Started).await?;
        return frame::send(&mut &*stream, &ExecOutput::Ended(ProcessExit::Code(0))).await;
    }

    // Limit how many detached programs run at once. The daemon limits the other programs by
    // counting their connections, but a detached program keeps no connection open.
    let permit = if is_detached { DETACHED_PROGRAM_PERMITS.try_acquire() } else { None };
    if is_detached && permit.is_none() {
        let reason = format!(
            "this node already runs {EXECS_MAX} detached programs: wait until one has ended, or end \
             those of a service with `disco restart SERVICE`"
        );
        return frame::send(&mut &*stream, &ExecOutput::Refused(reason)).await;
    }

    // If this name is set and the program fails, its last error output goes to the task's log.
    let logged_as = order.logged_as.clone();
    let started = match target.and_then(|target| target.with_user(user)) {
        Ok(target) => {
            // Disco also runs image builds as exec requests. This call changes nothing for others.
            let target = target.limit_image_build_to_free_memory();
            let mode = if is_detached { Mode::Detached } else { Mode::Attached };
            let start_program =
                move || start(&target, &order, mode).map(|running| (running, Box::new(target)));
            helpers::unblock(start_program).await.map_err(String::from)
        }
        Err(reason) => Err(reason),
    };
    let (mut running, target) = match started {
        Ok(started) => started,
        Err(reason) => return frame::send(&mut &*stream, &ExecOutput::Refused(reason)).await,
    };
    frame::send(&mut &*stream, &ExecOutput::Started).await?;

    // Disco's own OOM killer, the memory guard, may ask to stop the program if memory runs out.
    let stop_requests = running.register_with_memory_guard(&target);
    if is_detached {
        frame::send(&mut &*stream, &ExecOutput::Ended(ProcessExit::Code(0))).await?;
        stream.get_ref().shutdown(std::net::Shutdown::Write)?;
        return running.run_detached(&target, &stop_requests).await;
    }
    running.relay(stream, &target, logged_as.as_deref(), &stop_requests).await
}

/// Sends `signal` to the task's first process, unless that has exited. The error is for the user.
fn signal_task(task: &TaskFile, signal: i32) -> Result<(), String> {
    let cannot_send = |error: io::Error| format!("cannot send the signal {signal}: {error}");
    if let Some(process) = task.process().open_handle().map_err(cannot_send)? {
        process.signal(signal).map_err(cannot_send)?;
    }
    Ok(())
}

/// A running program. Dropping this value kills the program and all processes that it has started.
///
/// The program is not part of the task, so a task without a container may end while it runs.
pub(crate) struct ExecProcess {
    pid: u32,
    group: Option<PathBuf>,
    process: Async<ProcessHandle>,
    input: Option<Async<File>>,
    output: Async<File>,
    error: Option<Async<File>>,
    /// Kills an attached program if the runner dies.
    sentinel: Mutex<Option<Sentinel>>,
    /// The program is being reaped, so its process id may soon belong to another process.
    is_reaping_started: AtomicBool,
    /// `None` for a health check, which is too short to be measured.
    memory_guard: Option<GuardHandle>,
}

impl ExecProcess {
    /// Registers the program with the memory guard, which stops a large process when the machine
    /// runs out of memory. Returns the channel on which the guard's stop requests arrive.
    fn register_with_memory_guard(&mut self, target: &ExecTarget) -> Receiver<StopRequest> {
        let (stop, stop_requests) = async_channel::bounded(1);
        let workload =
            Box::new(Workload::of_extra_program(&target.task, self.pid, self.group.clone(), stop));
        let guard = self.memory_guard.insert(target.context.guard.clone());
        let is_from_earlier_runner = false;
        guard.started(workload, is_from_earlier_runner);
        stop_requests
    }

    fn sentinel(&self) -> MutexGuard<'_, Option<Sentinel>> {
        self.sentinel.lock().expect("no code that holds this lock can panic")
    }

    /// Reaps the program, and returns its exit status. Its background processes become part of
    /// `adopting_task`; with `None`, they are killed, and so is the program. Only the first call
    /// does this. The work continues even if the caller drops the future.
    fn reap(
        &self,
        adopting_task: Option<Arc<TaskFile>>,
    ) -> impl Future<Output = ProcessExit> + Send + 'static {
        let pid = self.pid;
        let cgroup = self.group.clone();
        let guard = self.memory_guard.clone();
        let mut sentinel = self.sentinel().take();
        let is_first_call = !self.is_reaping_started.swap(true, Ordering::Relaxed);

        let status = helpers::unblock(move || {
            if !is_first_call {
                return None;
            }
            let are_descendants_adopted = adopting_task.is_some_and(|task| {
                // The sentinel is in the same cgroup, and must not move with the others.
                drop(sentinel.take());
                background::move_into_task(cgroup.as_deref(), &task)
            });
            if !are_descendants_adopted {
                kill::kill_exec_program(pid, cgroup.as_deref());
            }
            drop(sentinel);
            // Tell the memory guard, Disco's own OOM killer, to stop tracking the program. It reads
            // from the cgroup's final counters whether the kernel has killed any process.
            if let Some(guard) = guard {
                guard.extra_program_ended(pid, OomCounts::of(cgroup.as_deref()));
            }
            reap_and_remove_cgroup(pid, cgroup)
        });
        async { status.await.map_or(ProcessExit::Unknown, ProcessExit::from) }
    }

    /// Sends the program's standard output and standard error to the channel `to`, in chunks of at
    /// most `chunk_bytes`, until both are closed. Background processes may keep them open, so after
    /// the program's exit, this waits at most `wait_after_exit` for more output.
    async fn forward_both_outputs(
        &self,
        to: &Sender<ExecOutput>,
        chunk_bytes: usize,
        wait_after_exit: Duration,
    ) {
        let stdout = forward_output(
            &self.output,
            ExecOutput::Out,
            to,
            &self.process,
            chunk_bytes,
            wait_after_exit,
        );
        let stderr = async {
            // A terminal has no separate standard error.
            if let Some(error) = &self.error {
                forward_output(
                    error,
                    ExecOutput::Err,
                    to,
                    &self.process,
                    chunk_bytes,
                    wait_after_exit,
                )
                .await;
            }
        };
        zip(stdout, stderr).await;
    }
}

/// Reaps the child `pid`, kills what is left in its cgroup, and removes the cgroup. If the child
/// does not exit within two seconds, this continues in the background, and the result is `None`.
fn reap_and_remove_cgroup(pid: u32, cgroup: Option<PathBuf>) -> Option<syscall::ChildStatus> {
    let reap = move || {
        let status = syscall::wait_for(pid);
        if let Some(cgroup) = cgroup {
            let _ = groups::kill(&cgroup);
            let _ = groups::remove(&cgroup);
        }
        status
    };

    // A program with unsent writes to an unresponsive NFS server survives SIGKILL. Wait for it on
    // a separate thread, so that it does not block one of the few threads of the shared pool.
    let has_exited =
        ProcessHandle::of_child(pid).and_then(|process| process.wait(Duration::from_secs(2)));
    let is_stuck = matches!(has_exited, Ok(false));
    if is_stuck && std::thread::Builder::new().spawn(reap.clone()).is_ok() {
        return None;
    }
    reap()
}

impl Drop for ExecProcess {
    fn drop(&mut self) {
        let _ = self.process.get_ref().signal(SIGKILL);
        drop(self.reap(None));
    }
}

/// Starts the program of `order` in the environment of the `target` task, in its container if it
/// has one. Does not wait for the program to exit, but starting it blocks the calling thread.
pub(crate) fn start(
    target: &ExecTarget,
    order: &ExecOrder,
    mode: Mode,
) -> Result<ExecProcess, RunnerError> {
    let mut group = create_cgroup(target, mode);
    let started = match target.task.image {
        None => start_on_node(target, order, mode, &mut group),
        Some(_) => start_in_container(target, order, mode, &mut group),
    };
    let (pid, (input, output, error), sentinel) = started.inspect_err(|_| {
        if let Some(unused_cgroup) = &group {
            let _ = groups::remove(unused_cgroup);
        }
    })?;

    let process =
        ProcessHandle::of_child(pid).and_then(Async::new_nonblocking).map_err(cannot_run)?;
    let open = |end: File| Async::new(end).map_err(cannot_run);
    Ok(ExecProcess {
        pid,
        group,
        process,
        input: Some(open(input)?),
        output: open(output)?,
        error: error.map(open).transpose()?,
        sentinel: Mutex::new(sentinel),
        is_reaping_started: AtomicBool::new(false),
        memory_guard: None,
    })
}

/// Creates a cgroup for an extra program, with the same limits as the `target` task. In the task's
/// own cgroup, the program would keep the task from ending. Returns `None` if that is not possible.
fn create_cgroup(target: &ExecTarget, mode: Mode) -> Option<PathBuf> {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    let kind = if mode == Mode::Detached { DETACHED_EXEC } else { EXEC };
    let name = format!("{}{kind}{id}", target.task.number().0);
    let spec = &target.task.order.spec;
    let cgroups = target.context.cgroups.as_ref()?;
    let (cgroup, _) = cgroups.make(&name, spec.memory, spec.cpus_milli).ok()?;
    groups::allow_swap(&cgroup, spec);

    // An image build gets a low CPU weight, so that it does not slow down services.
    let is_image_builder = spec.builds_on.is_some();
    if is_image_builder {
        groups::lower_cpu_weight(&cgroup);
    }
    Some(cgroup)
}

fn cannot_run(error: io::Error) -> RunnerError {
    cannot("run it")(error)
}

/// A program's process id, the runner's ends of its standard streams, and its sentinel.
type Started = (u32, RunnerEnds, Option<Sentinel>);

/// Starts the sentinel for the forked process `pid`, if `mode` needs one.
fn start_sentinel(
    mode: Mode,
    pid: u32,
    cgroup: Option<&Path>,
    (input, output, error): &RunnerEnds,
) -> Result<Option<Sentinel>, RunnerError> {
    if mode != Mode::Attached {
        return Ok(None);
    }
    Sentinel::start(pid, cgroup, [input, output, error.as_ref().unwrap_or(output)]).map(Some)
}

/// Starts the program of an exec request (`order`) for a task that is not a container.
///
/// The program is put into the cgroup at the path `group`. If the kernel refuses that, the program
/// runs without that cgroup, and this function sets `group` to `None`.
fn start_on_node(
    target: &ExecTarget,
    order: &ExecOrder,
    mode: Mode,
    group: &mut Option<PathBuf>,
) -> Result<Started, RunnerError> {
    let (program, path) = program_on_node(target, order)?;
    let uid = program.identity.as_ref().map(|identity| identity.uid);
    let (mut program_ends, runner_ends) = match order.terminal {
        Some(size) => {
            new_terminal(uid).and_then(|ends| terminal_stdio(ends, size)).map_err(cannot_run)?
        }
        None => pipes().map_err(cannot_run)?,
    };
    if mode == Mode::Detached {
        for output in &mut program_ends[1..] {
            *output = File::options().write(true).open("/dev/null").map_err(cannot_run)?;
        }
    }

    // The forked child waits until it is released, and only then executes the program.
    let is_cgroup_required = false;
    let child = context::fork(&program, program_ends.each_ref(), group, is_cgroup_required)?;
    let pid = child.pid;
    context::set_oom_score(pid, target.task.order.spec.oom_score_adj());
    let sentinel = start_sentinel(mode, pid, group.as_deref(), &runner_ends)?;
    // Let the child execute the program. If that fails, the error is "cannot run NAME".
    let name_without_secrets = secret::shown_program(&path.to_string_lossy());
    child
        .release()
        .map_err(|failure| cannot(format!("run {name_without_secrets}"))(failure.source))?;
    Ok((pid, runner_ends, sentinel))
}

/// Describes how to execute the command of `order` directly on the node, with the user, working
/// directory and environment of the `target` task. Also returns the path of the executable.
fn program_on_node(
    target: &ExecTarget,
    order: &ExecOrder,
) -> Result<(Program, PathBuf), RunnerError> {
    let task = &target.task;
    let user = target.context.users.user_of(&task.order)?;
    let mut environment =
        start::environment(&target.node, &task.order, &order.secrets, user.as_ref(), &task.ports);
    // This variable distinguishes the program's processes from the task's own.
    if let Some((name, value)) = EXEC_VARIABLE.split_once('=') {
        environment.insert(name.to_owned(), value.to_owned());
    }
    if order.terminal.is_some() {
        environment.insert("TERM".into(), order.terminal_kind.clone());
    }

    let cwd = PathBuf::from(task.order.spec.cwd.as_deref().unwrap_or("/"));
    // `disco run` may leave out the command, to run the service's own.
    let command = if order.command.is_empty() {
        secret::command_of(&task.order.spec, &order.secrets)
    } else {
        order.command.clone()
    };
    let path = start::resolve(&command, &environment, &cwd)?;
    let program = start::program(&path, &command, &environment, &cwd, user.as_ref())?;
    Ok((Program { terminal: order.terminal.is_some(), ..program }, path))
}

/// Starts the command that the exec request `order` names in the task's container, connected to
/// pipes or to a terminal.
///
/// `cgroup` is the cgroup to start it in. It is set to `None` if the kernel refuses that.
fn start_in_container(
    target: &ExecTarget,
    order: &ExecOrder,
    mode: Mode,
    cgroup: &mut Option<PathBuf>,
) -> Result<Started, RunnerError> {
    let (program_ends, runner_ends) = match order.terminal {
        Some(size) => container::open_terminal(&target.task)
            .and_then(|ends| terminal_stdio(ends, size))
            .map_err(cannot_run)?,
        None => pipes().map_err(cannot_run)?,
    };
    let mut sentinel = None;
    let pid = container::start_exec(
        &target.node,
        &target.task,
        order,
        mode == Mode::Detached,
        program_ends.each_ref(),
        cgroup,
        |pid, cgroup| start_sentinel(mode, pid, cgroup, &runner_ends).map(|it| sentinel = it),
    )?;
    Ok((pid, runner_ends, sentinel))
}

impl ExecProcess {
    /// Waits until the program exits. The memory guard, which stops large processes when memory
    /// runs out, may send a request on `stop_requests` first. In that case, sends the requested
    /// signal, waits for the exit, and returns the guard's reason.
    async fn until_exit(&self, stop_requests: &Receiver<StopRequest>) -> Option<String> {
        // The process's pidfd becomes readable when it exits.
        let exited = async {
            let _ = self.process.readable().await;
            None
        };
        let stop_requested = async { stop_requests.recv().await.ok() };
        let request = stop_requested.or(exited).await?;
        let _ = self.process.get_ref().signal(request.signal.cast_signed());
        let _ = self.process.readable().await;
        request.failure
    }

    /// Watches a program of `disco exec --detach`, until the program or its task has ended. Writes
    /// a line to the task's log if the program could not start, or if Disco had to kill it.
    ///
    /// The runner stays the program's parent. Otherwise the container's first process would inherit
    /// it, and PostgreSQL, for example, takes the failure of any child for a crash.
    async fn run_detached(
        mut self,
        target: &ExecTarget,
        stop_requests: &Receiver<StopRequest>,
    ) -> io::Result<()> {
        self.input = None;
        let Some(first_process) = target.task.process().open_handle()? else { return Ok(()) };
        let first_process = Async::new_nonblocking(first_process)?;

        // Each future returns the reason for a kill that the user has not asked for.
        let task_ended = async {
            let _ = first_process.readable().await;
            None
        };
        let runner_ending = async {
            let _ = target.cancellation.recv().await;
            Some("killed: the node's runner was upgraded".to_owned())
        };
        let failure = self.until_exit(stop_requests).or(task_ended).or(runner_ending).await;

        let _ = self.process.get_ref().signal(SIGKILL);
        // The program's background processes stay in the task, unless Disco had to kill the
        // program.
        let adopting_task =
            if failure.is_none() { Some(Arc::new(target.task.clone())) } else { None };
        let exit = self.reap(adopting_task).await;
        // With these codes, a shell says that it could not start the program.
        let failure = match exit {
            ProcessExit::Code(code @ (126 | 127)) => Some(format!("exit code {code}")),
            _ => failure,
        };
        if let Some(reason) = failure {
            target.log_failure("program of `exec --detach`", reason.as_bytes()).await;
        }
        Ok(())
    }

    /// Forwards the program's input and output over `stream`, the connection to the daemon. When
    /// this function returns, the program has exited or been killed.
    ///
    /// With `logged_as`, the end of a failed program's standard error is added to the task's log
    /// under that name. `stop_requests` arrive if the machine runs out of memory.
    async fn relay(
        mut self,
        stream: &Async<UnixStream>,
        target: &ExecTarget,
        logged_as: Option<&str>,
        stop_requests: &Receiver<StopRequest>,
    ) -> io::Result<()> {
        let (outputs, queued) = async_channel::bounded(OUTPUT_QUEUE_LENGTH);
        let mut input = self.input.take();

        let forward_all_output = async {
            let produce = async {
                self.queue_output_and_exit(&outputs, target, stop_requests).await;
                Ok(())
            };
            try_zip(produce, send_queued_output(&queued, stream, target, logged_as)).await.map(drop)
        };
        let runner_ending = async {
            let _ = target.cancellation.recv().await;
            Ok(())
        };
        let end_input = || {
            if let Some(sentinel) = &*self.sentinel() {
                sentinel.end_input();
            }
        };
        let result = forward_all_output
            .or(forward_input(stream, &mut input, end_input))
            .or(until_hang_up(stream))
            .or(runner_ending)
            .await;

        // If the connection or the runner ended first, kill the program and its descendants.
        // Stop it at once, because `reap` may have to wait for a thread.
        let _ = self.process.get_ref().signal(SIGSTOP);
        self.reap(None).await;
        result
    }

    /// Sends the program's output to the channel `outputs`, followed by its exit status, and closes
    /// the channel. If the program is stopped through `stop_requests`, the reason is added to its
    /// output.
    async fn queue_output_and_exit(
        &self,
        outputs: &Sender<ExecOutput>,
        target: &ExecTarget,
        stop_requests: &Receiver<StopRequest>,
    ) {
        // Reap at once, however slowly the output is read: a container cannot end while one of its
        // processes is not reaped.
        let reap = async {
            let stop_reason = self.until_exit(stop_requests).await;
            // If the program has exited by itself, `reap` moves its background processes into the
            // task, where they keep running. With `None`, it kills them.
            let adopting_task =
                if stop_reason.is_none() { Some(Arc::new(target.task.clone())) } else { None };
            (self.reap(adopting_task).await, stop_reason)
        };
        // Forward the output and reap concurrently. Only the reaping has a result.
        let ((), (mut exit, stop_reason)) =
            zip(self.forward_both_outputs(outputs, CHUNK_BYTES, WAIT_AFTER_EXIT), reap).await;

        if let Some(reason) = stop_reason {
            let _ = outputs.send(ExecOutput::Err(format!("disco: {reason}\n").into())).await;
            // We have stopped the program, so it has failed even if it has exited with 0. Report
            // 137, the shell's exit code for SIGKILL.
            //
            // `ProcessExit::Signal` would be wrong. The program may be an image build, and Disco
            // retries a build that a signal has ended.
            exit = ProcessExit::Code(137);
        }
        let _ = outputs.send(ExecOutput::Ended(exit)).await;
        outputs.close();
    }
}

impl ExecProcess {
    /// Waits until a health check or hook has exited. When this returns, none of the program's
    /// processes is left. The result has the last `tail_bytes` of its output, and is one of:
    /// - `Some((Some(status), output))`: the program has exited by itself.
    /// - `Some((None, output))`: it was killed because the timeout `limit` completed first.
    /// - `None`: it was killed because the runner is being upgraded, which closes `runner_ending`.
    pub(crate) async fn until_ended(
        mut self,
        limit: impl Future<Output = ()>,
        tail_bytes: usize,
        runner_ending: &Receiver<()>,
    ) -> Option<(Option<ProcessExit>, Vec<u8>)> {
        self.input = None;
        let (outputs, queued) = async_channel::bounded(OUTPUT_QUEUE_LENGTH);
        let mut tail = Vec::new();

        let program = async {
            self.forward_both_outputs(&outputs, tail_bytes, WAIT_AFTER_CHECK_EXIT).await;
            outputs.close();
            let _ = self.process.readable().await;
        };

        let collect_tail = async {
            while let Ok(ExecOutput::Out(piece) | ExecOutput::Err(piece)) = queued.recv().await {
                tail.extend(piece);
                tail.drain(..tail.len().saturating_sub(tail_bytes));
            }
        };

        let exited = async {
            zip(program, collect_tail).await;
            CheckOutcome::Exited
        };
        let timed_out = async {
            limit.await;
            CheckOutcome::TimedOut
        };
        let aborted = async {
            let _ = runner_ending.recv().await;
            async_io::Timer::after(CHECK_GRACE_PERIOD).await;
            CheckOutcome::Aborted
        };
        let outcome = exited.or(timed_out).or(aborted).await;

        if outcome != CheckOutcome::Exited {
            let _ = self.process.get_ref().signal(SIGKILL);
        }
        // With `None`, this also kills any background processes that the program has left.
        let exit = self.reap(None).await;
        match outcome {
            CheckOutcome::Exited => Some((Some(exit), tail)),
            CheckOutcome::TimedOut => Some((None, tail)),
            CheckOutcome::Aborted => None,
        }
    }
}

/// How the wait for a health check or hook has ended.
#[derive(PartialEq)]
enum CheckOutcome {
    Exited,
    TimedOut,
    /// The runner is being upgraded, and cannot wait any longer.
    Aborted,
}

/// Sends a program's `queued` output and exit status to the daemon, until the channel is closed.
/// With `logged_as`, the end of a failed program's standard error is also added to the log of the
/// `target` task, under that name.
async fn send_queued_output(
    queued: &Receiver<ExecOutput>,
    mut stream: &Async<UnixStream>,
    target: &ExecTarget,
    logged_as: Option<&str>,
) -> io::Result<()> {
    let mut stderr_tail = Vec::new();
    while let Ok(output) = queued.recv().await {
        match (&output, logged_as) {
            (ExecOutput::Err(chunk), Some(_)) => {
                stderr_tail.extend_from_slice(chunk);
                stderr_tail.drain(..stderr_tail.len().saturating_sub(LOGGED_BYTES));
            }
            (ExecOutput::Ended(exit), Some(name))
                if *exit != ProcessExit::Code(0) && !stderr_tail.is_empty() =>
            {
                target.log_failure(name, &stderr_tail).await;
            }
            _ => {}
        }
        frame::send(&mut stream, &output).await?;
    }
    Ok(())
}

/// Converts a task's output to one line of text without control characters, so that a terminal can
/// show it.
fn printable_line(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let words = text
        .split(|c: char| c.is_whitespace() || c.is_control() || c == char::REPLACEMENT_CHARACTER);
    words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
}
