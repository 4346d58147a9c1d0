//! Keeps the log writer running: the child process that moves the tasks' output from their pipes
//! into their logs. This code runs in the runner, the process that supervises the tasks.
//!
//! The runner keeps every pipe open, so no output is lost when the log writer dies. If the disk
//! hangs, the runner discards output from pipes that are getting full, so that no service blocks.
//! When the disk works again, the log says how much is missing.

use super::{
    alarm::{STALL_TIMEOUT, StallAlarm},
    packets::{FromLogWriter, LostOutput, PacketSocket, ToLogWriter},
    pipe,
};
use crate::{cgroups::scope::SystemdScope, task_logs};
use async_channel::{Receiver, Sender};
use disco_model::services::task::{TaskNumber, TaskOrder};
use disco_os::{
    helpers,
    syscall::{ChildSetup, Identity, prepare_child},
    user::Users,
};
use futures_lite::FutureExt;
use rustix::fs::MemfdFlags;
use smol::{
    Async,
    lock::{Semaphore, SemaphoreGuardArc},
};
use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    os::{
        fd::{AsFd, OwnedFd},
        unix::process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// While the disk hangs, the runner looks for nearly full pipes at this interval.
const DISCARD_EVERY: Duration = Duration::from_millis(20);
/// How many times to ask systemd to create the scope (a systemd unit with the control group for all
/// tasks). systemd briefly refuses while it is still removing an earlier scope of the same name.
const SCOPE_TRIES: u32 = 5;
const SCOPE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How often to check whether the scope exists.
const SCOPE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait before restarting a log writer that has failed.
const RESTART_AFTER: Duration = Duration::from_millis(100);
/// The wait doubles each time a log writer fails before it is ready, but at most this many times.
const FAILURES_MAX: u32 = 6;

/// Moves the output of all tasks on this node to their logs.
pub struct LogWriterHandle {
    /// The folder of all logs.
    pub logs: PathBuf,
    /// The user whose rights the log writer gets. `None`: the runner's user.
    user: Option<Identity>,
    /// The log writer is the first process of this scope.
    scope: Option<SystemdScope>,
    /// Whether the current log writer has sent any message.
    has_writer_reported: AtomicBool,
    pipes: Mutex<Pipes>,
    /// Gets a message when there is a new pipe.
    wake: Sender<()>,
    report_lost: ReportLost,
}

/// A callback that receives the total amount of a task's output that is missing from its log.
pub(crate) type ReportLost = Box<dyn Fn(TaskNumber, LostOutput) + Send + Sync>;

#[derive(Default)]
struct Pipes {
    /// The socket of the current log writer.
    writer: Option<Arc<Async<PacketSocket>>>,
    last_number: u64,
    open: BTreeMap<u64, Pipe>,
}

struct Pipe {
    task: TaskNumber,
    reader: Arc<OwnedFd>,
    log: String,
    bytes_max: Option<u64>,
    /// Whether this pipe has been sent to the current log writer.
    is_sent_to_writer: bool,
    lost: LostOutput,
    /// Released when all output is in the log.
    _completion: SemaphoreGuardArc,
}

/// One task's output.
#[derive(Debug)]
pub(crate) struct TaskOutput(Arc<Semaphore>);

impl TaskOutput {
    /// Waits until all output is in the log, but no longer than `at_most`, because the disk may
    /// hang.
    pub(crate) async fn ended(self, at_most: Duration) {
        let all_written = async {
            let _ = self.0.acquire().await;
        };
        let timeout = async {
            async_io::Timer::after(at_most).await;
        };
        all_written.or(timeout).await;
    }
}

impl LogWriterHandle {
    /// Returns a handle through which the runner adds the pipes of tasks, and the future that keeps
    /// the log writer process running. That process writes the tasks' output into the folder
    /// `logs`.
    ///
    /// If `scope` is set, the log writer has a second job: it asks systemd for the scope (a cgroup)
    /// in which the tasks run. `report_lost` is called when some of a task's output is missing from
    /// its log.
    pub fn new(
        logs: PathBuf,
        users: &Users,
        scope: Option<SystemdScope>,
        report_lost: ReportLost,
    ) -> (Arc<LogWriterHandle>, impl Future<Output = ()> + Send + 'static) {
        let (wake, woken) = async_channel::bounded(1);
        // Choose the log writer's user. It is normally that of this process (`None`). If each
        // service runs as its own user, the log writer runs as the daemon's user.
        let user = match users {
            Users::Ours => None,
            Users::OnePerService { daemon } => Some(daemon.identity.clone()),
        };
        if scope.is_some() {
            // Start the log writer now, without waiting for a pipe: it makes the scope, which must
            // exist before the first task.
            let _ = wake.try_send(());
        }
        let output = Arc::new(LogWriterHandle {
            logs,
            user,
            scope,
            has_writer_reported: AtomicBool::new(false),
            pipes: Mutex::default(),
            wake,
            report_lost,
        });
        (output.clone(), output.run(woken))
    }

    /// Registers `reader`, the reading end of a task's output pipe, so that the log writer moves
    /// its content to the task's log until no process can write to it any more. Returns a handle
    /// with which the caller can wait for that.
    pub(crate) fn add_pipe(&self, task: &TaskOrder, reader: OwnedFd) -> TaskOutput {
        // The pipe's entry holds the only permit until it is dropped. A channel would be far larger.
        let completion = Arc::new(Semaphore::new(1));
        let pipe = Pipe {
            task: task.number,
            reader: Arc::new(reader),
            log: task_logs::folder_name(task),
            bytes_max: task.spec.log_bytes_max,
            is_sent_to_writer: false,
            lost: LostOutput::default(),
            _completion: completion.try_acquire_arc().expect("the semaphore is new"),
        };
        let mut pipes = self.pipes();
        pipes.last_number += 1;
        let number = pipes.last_number;
        pipes.open.insert(number, pipe);
        drop(pipes);

        // Wake the future that sends new pipes to the log writer. A full channel already does that.
        let _ = self.wake.try_send(());
        TaskOutput(completion)
    }

    /// Waits until the log writer process has created the systemd scope for the tasks, and returns
    /// the scope's cgroup folder. Returns `None` if this node uses no scope, or could not create
    /// it.
    pub async fn scope(&self) -> Option<&Path> {
        let scope = self.scope.as_ref()?;
        while !scope.is_populated() {
            if scope.is_given_up() {
                return None;
            }
            async_io::Timer::after(SCOPE_POLL_INTERVAL).await;
        }
        Some(scope.folder())
    }

    /// Whether the runner may replace its program now. That is the case if the log writer has
    /// received every pipe, and has been told about all discarded output.
    pub fn is_settled(&self) -> bool {
        let pipes = self.pipes();
        if pipes.open.is_empty() {
            return true;
        }
        let is_handed_over = |pipe: &Pipe| pipe.is_sent_to_writer && pipe.lost.bytes == 0;
        self.has_writer_reported.load(Ordering::Relaxed) && pipes.open.values().all(is_handed_over)
    }

    /// Returns the descriptors that must stay open while the runner replaces its program: the
    /// reading ends of all output pipes, and the socket of the log writer process. A pipe's content
    /// survives as long as one of its ends is open, and the log writer works as long as its socket
    /// is open.
    ///
    /// The descriptors are duplicates, which the kernel closes at execve(2).
    pub fn descriptors(&self) -> Vec<OwnedFd> {
        let pipes = self.pipes();
        let pipe_readers = pipes.open.values().map(|pipe| pipe.reader.as_fd());
        let writer_socket = pipes.writer.as_ref().map(|socket| socket.as_fd());
        // Skip a descriptor that cannot be duplicated. The only effect is a longer gap until the
        // next log writer takes over.
        pipe_readers.chain(writer_socket).filter_map(|fd| fd.try_clone_to_owned().ok()).collect()
    }

    fn pipes(&self) -> MutexGuard<'_, Pipes> {
        self.pipes.lock().expect("no code that holds this lock can panic")
    }

    /// Keeps the log writer process running, and restarts it whenever it exits. The first one
    /// starts when `woken` gets a message, which normally announces a new pipe.
    async fn run(self: Arc<LogWriterHandle>, woken: Receiver<()>) {
        // All log writers share these two. Output passes through the in-memory `transit_file`, so
        // that it survives a writer's crash. `alarm` is a timer that expires if the writer waits
        // too long for the disk.
        let Some((transit_file, alarm)) = create_shared_descriptors(&woken).await else { return };
        let mut scope_failures = 0;
        let mut early_failures = 0;
        loop {
            // Under systemd, all tasks run in one scope unit. A scope can only be created together
            // with a first process, so the log writer serves as that process.
            let missing_scope =
                self.scope.as_ref().filter(|scope| !scope.is_given_up() && !scope.exists());
            let reason = self.run_one_writer(&transit_file, &alarm, missing_scope, &woken).await;
            // Whether the log writer had reported that it is ready before it exited.
            let was_ready = self.has_writer_reported.load(Ordering::Relaxed);

            // Creating the scope seems to have failed. systemd briefly refuses while it removes an
            // earlier scope of the same name, so retry before doing without one.
            if let Some(scope) = missing_scope
                && !was_ready
            {
                scope_failures += 1;
                if scope_failures == SCOPE_TRIES {
                    scope.give_up(&reason);
                }
                async_io::Timer::after(SCOPE_RETRY_DELAY).await;
                continue;
            }

            scope_failures = 0;
            early_failures = if was_ready { 0 } else { (early_failures + 1).min(FAILURES_MAX) };
            log::warn!(
                "the process that writes the tasks' logs has exited and will be restarted: {reason}"
            );
            self.wait_before_restart(early_failures).await;
        }
    }

    /// Starts one log writer process, serves it until it exits, and returns the reason.
    /// `missing_scope` is the systemd scope that it must create, if any. `woken` announces new
    /// pipes.
    ///
    /// The writer inherits two descriptors. `transit_file` is an in-memory file that holds output
    /// between a pipe and its log, so that the output survives a crash of the writer. `alarm` is a
    /// timer that the writer sets before each disk access, and whose expiry tells the runner that
    /// the disk hangs.
    async fn run_one_writer(
        &self,
        transit_file: &OwnedFd,
        alarm: &Async<StallAlarm>,
        missing_scope: Option<&SystemdScope>,
        woken: &Receiver<()>,
    ) -> io::Error {
        // A new log writer has none of the pipes yet, and has not yet reported that it is ready.
        self.pipes().open.values_mut().for_each(|pipe| pipe.is_sent_to_writer = false);
        self.has_writer_reported.store(false, Ordering::Relaxed);
        let (socket, child) = match self.start_writer(transit_file, alarm.get_ref(), missing_scope)
        {
            Ok(started) => started,
            Err(error) => return error,
        };
        let socket = Arc::new(socket);
        self.pipes().writer = Some(socket.clone());
        let reason = self.serve_writer(&socket, alarm, woken).await;

        // The log writer exits when its socket is closed, so drop both references to the socket.
        self.pipes().writer = None;
        drop(socket);
        // Reap it on a helper thread, because a process that waits for the disk cannot exit until
        // the disk responds.
        drop(helpers::unblock(move || reap(child)));
        reason
    }

    /// Waits before the log writer is restarted. The wait doubles with `early_failures`, the number
    /// of consecutive log writers that died before they were ready. After such a failure, output is
    /// discarded from full pipes meanwhile, so that no task is blocked.
    async fn wait_before_restart(&self, early_failures: u32) {
        for _ in 0..2u32.pow(early_failures) {
            async_io::Timer::after(RESTART_AFTER).await;
            if early_failures > 0 {
                self.discard_from_full_pipes();
            }
        }
    }

    /// Starts the log writer, and returns its socket and the process. Sends it `transit_file`, the
    /// in-memory file for output in transit, and `alarm`, the timer that detects a hanging disk.
    ///
    /// `new_scope` is the systemd scope that the process must create. With `None`, it joins the
    /// existing scope, if there is one.
    fn start_writer(
        &self,
        transit_file: &OwnedFd,
        alarm: &StallAlarm,
        new_scope: Option<&SystemdScope>,
    ) -> io::Result<(Async<PacketSocket>, Child)> {
        let (ours, theirs) = PacketSocket::pair()?;
        let mut command = self.writer_command(new_scope)?;
        prepare_child(&mut command, ChildSetup { descriptor_3: Some(theirs), own_session: true });
        let child = command.spawn()?;
        if let Some(scope) = &self.scope
            && new_scope.is_none()
            && scope.exists()
        {
            scope.move_process_in(child.id())?;
        }

        // The new process may hang on the disk before it is ready, so start the timer for it.
        alarm.set()?;
        ours.send(
            &ToLogWriter::Begin { logs: self.logs.to_string_lossy().into_owned() },
            &[transit_file.as_fd(), alarm.as_fd()],
        )?;
        Ok((Async::new_nonblocking(ours)?, child))
    }

    /// Builds the command that runs this binary as the log writer, as the user who owns the logs.
    /// With `new_scope`, the command goes through systemd, which creates that scope around the
    /// process.
    fn writer_command(&self, new_scope: Option<&SystemdScope>) -> io::Result<Command> {
        let mut command = match (new_scope, &self.user) {
            (Some(scope), Some(user)) => {
                let mut command = scope.start_command(user.uid, user.gid);
                command.arg(own_program()?);
                command
            }
            (_, user) => {
                let mut command = Command::new("/proc/self/exe");
                command.arg0("discod").env_clear();
                if let Some(user) = user {
                    command.uid(user.uid).gid(user.gid);
                }
                command
            }
        };
        // `__mover` is the hidden subcommand for the log writer.
        command.arg("__mover").current_dir("/").stdin(Stdio::null()).stdout(Stdio::null());
        Ok(command)
    }

    /// Serves one log writer process until it exits or its socket fails, and returns
    /// the reason. Hands it each new pipe that `woken` announces, and handles its messages.
    ///
    /// `alarm` goes off if the log writer waits too long for the disk. From then until the log
    /// writer reports that it is ready, this function discards output from pipes that are filling
    /// up, so that no task blocks.
    async fn serve_writer(
        &self,
        writer: &Async<PacketSocket>,
        alarm: &Async<StallAlarm>,
        woken: &Receiver<()>,
    ) -> io::Error {
        // Whether the runner must discard output. It becomes true only when the alarm goes off.
        let mut is_disk_hanging = false;
        loop {
            if let Err(error) = self.send_new_pipes(writer).await {
                return error;
            }

            match next_event(writer, alarm, woken, is_disk_hanging).await {
                Err(error) => return error,
                Ok(Event::WriterExited) => return ErrorKind::UnexpectedEof.into(),
                Ok(Event::NewPipe) => {}
                Ok(Event::Received(FromLogWriter::Ended(number))) => {
                    drop(self.pipes().open.remove(&number))
                }
                // The log writer says how much of this pipe's output is missing from the log in
                // total. Pass that on.
                Ok(Event::Received(FromLogWriter::Lost { pipe, lost })) => {
                    let task = self.pipes().open.get(&pipe).map(|pipe| pipe.task);
                    if let Some(task) = task {
                        (self.report_lost)(task, lost);
                    }
                }
                Ok(Event::Received(FromLogWriter::Ready)) => {
                    self.has_writer_reported.store(true, Ordering::Relaxed);
                    is_disk_hanging = false;
                    alarm.get_ref().acknowledge();
                    // Tell the log writer how much we have discarded meanwhile, and let it
                    // continue.
                    if let Err(error) = self.report_losses_and_resume(writer).await {
                        return error;
                    }
                }
                Ok(Event::DiskStalled) => {
                    if !is_disk_hanging {
                        log::warn!(
                            "the disk has not accepted the tasks' output for {} ms: output that \
                             does not fit into memory is discarded",
                            STALL_TIMEOUT.as_millis()
                        );
                    }
                    is_disk_hanging = true;
                    alarm.get_ref().acknowledge();
                    self.discard_from_full_pipes();
                }
            }
        }
    }

    /// Sends the log writer each output pipe that it does not have yet, with the name and size
    /// limit of the pipe's log.
    async fn send_new_pipes(&self, writer: &Async<PacketSocket>) -> io::Result<()> {
        while let Some((message, reader)) = self.take_unsent_pipe() {
            writer.write_with(|socket| socket.send(&message, &[reader.as_fd()])).await?;
        }
        Ok(())
    }

    /// Finds a pipe that the log writer does not have yet, and marks it as sent. Returns the
    /// message for the log writer, and the pipe's reading end.
    fn take_unsent_pipe(&self) -> Option<(ToLogWriter, Arc<OwnedFd>)> {
        let mut pipes = self.pipes();
        let (number, pipe) = pipes.open.iter_mut().find(|(_, pipe)| !pipe.is_sent_to_writer)?;
        pipe.is_sent_to_writer = true;
        let message = ToLogWriter::AddPipe {
            pipe: *number,
            log: pipe.log.clone(),
            bytes_max: pipe.bytes_max,
        };
        Some((message, pipe.reader.clone()))
    }

    /// Tells the log writer process how much output of each pipe the runner has discarded, so that
    /// it can note that in the logs, and then lets it continue.
    async fn report_losses_and_resume(&self, writer: &Async<PacketSocket>) -> io::Result<()> {
        let mut loss_reports = Vec::new();
        for (number, pipe) in self.pipes().open.iter_mut().filter(|(_, pipe)| pipe.lost.bytes > 0) {
            loss_reports
                .push(ToLogWriter::Lost { pipe: *number, lost: std::mem::take(&mut pipe.lost) });
        }
        for message in loss_reports.into_iter().chain([ToLogWriter::Resume]) {
            writer.write_with(|writer| writer.send(&message, &[])).await?;
        }
        Ok(())
    }

    /// Reads and drops output from each pipe that is more than half full, and counts it as lost.
    /// This keeps tasks from blocking while the logs cannot be written.
    fn discard_from_full_pipes(&self) {
        let mut output = vec![0; 64 * 1024];
        for pipe in self.pipes().open.values_mut().filter(|pipe| pipe::is_half_full(&pipe.reader)) {
            // `WouldBlock`: the pipe is empty, because the task itself has read from it.
            if let Ok(bytes) = rustix::io::read(&pipe.reader, &mut output) {
                pipe.lost.add(LostOutput::of(&output[..bytes]));
            }
        }
    }
}

enum Event {
    NewPipe,
    Received(FromLogWriter),
    WriterExited,
    DiskStalled,
}

/// Waits for a message from the log `writer`, for a new pipe (`woken`), or for the `alarm` that
/// says that the disk has stalled. While `is_disk_hanging`, the stall is reported at short
/// intervals, so that the caller keeps discarding output.
async fn next_event(
    writer: &Async<PacketSocket>,
    alarm: &Async<StallAlarm>,
    woken: &Receiver<()>,
    is_disk_hanging: bool,
) -> io::Result<Event> {
    let message = async {
        match writer.read_with(PacketSocket::receive::<FromLogWriter>).await? {
            Some((message, _descriptors)) => Ok(Event::Received(message)),
            None => Ok(Event::WriterExited),
        }
    };
    let new_pipe = async {
        match woken.recv().await {
            Ok(()) => Ok(Event::NewPipe),
            Err(_) => std::future::pending().await,
        }
    };
    let disk_stalled = async {
        if is_disk_hanging {
            async_io::Timer::after(DISCARD_EVERY).await;
            return Ok(Event::DiskStalled);
        }
        alarm.readable().await.map(|()| Event::DiskStalled)
    };
    message.or(new_pipe).or(disk_stalled).await
}

/// Creates what successive log writers share: the in-memory file that keeps output safe if one dies
/// before writing it, and the timer that detects a hanging disk. `None` means that no log writer
/// can run.
///
/// They are not needed before the first log writer starts. So this first waits for a message on
/// `woken`, which the runner sends when it adds a task's pipe. After a failure, it tries again at
/// the next message.
async fn create_shared_descriptors(woken: &Receiver<()>) -> Option<(OwnedFd, Async<StallAlarm>)> {
    let log_error =
        |error: io::Error| log::error!("cannot write the tasks' output to their logs: {error}");
    let create = || -> io::Result<(OwnedFd, StallAlarm)> {
        let transit_file = rustix::fs::memfd_create("disco-output", MemfdFlags::CLOEXEC)?;
        Ok((transit_file, StallAlarm::new()?))
    };
    loop {
        woken.recv().await.ok()?;
        match create() {
            Ok((transit_file, alarm)) => {
                let alarm = Async::new_nonblocking(alarm).map_err(log_error).ok()?;
                return Some((transit_file, alarm));
            }
            Err(error) => log_error(error),
        }
    }
}

/// The path of this program's file. If an upgrade has replaced the file, this is the path of the
/// newer program.
fn own_program() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    Ok(path.to_string_lossy().trim_end_matches(" (deleted)").into())
}

fn reap(mut child: Child) {
    let _ = child.wait();
}
