//! Keeps the log writer process (the mover) running, and discards output while the disk hangs.
//!
//! The runner keeps every pipe's reading end open, so a pipe's content is not lost when the mover
//! dies. If the mover waits too long for the disk, the runner itself reads from any pipe that is
//! getting full, discards the output and counts the bytes. Otherwise a service would block when it
//! writes to its full pipe. When the disk works again, the mover notes in the log how much output
//! is missing.

use super::{
    alarm::{PATIENCE, StallAlarm},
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
use smol::Async;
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
const SCOPE_AGAIN: Duration = Duration::from_millis(200);
/// How often to check whether the scope exists.
const SCOPE_LOOK: Duration = Duration::from_millis(10);
/// How long to wait before restarting a mover that has failed.
const RESTART_AFTER: Duration = Duration::from_millis(100);
/// The wait doubles each time a mover fails before it is ready, but at most this many times.
const FAILURES_MAX: u32 = 6;

/// Moves the output of all tasks on this node to their logs.
pub struct LogWriterHandle {
    /// The folder of all logs.
    pub logs: PathBuf,
    /// The user whose rights the mover gets. `None`: the runner's user.
    user: Option<Identity>,
    /// The mover is the first process of this scope.
    scope: Option<SystemdScope>,
    /// Whether the current mover has sent any message.
    is_heard: AtomicBool,
    pipes: Mutex<Pipes>,
    /// Gets a message when there is a new pipe.
    wake: Sender<()>,
    report_lost: ReportLost,
}

/// A callback that receives the total amount of a task's output that is missing from its log.
pub(crate) type ReportLost = Box<dyn Fn(TaskNumber, LostOutput) + Send + Sync>;

#[derive(Default)]
struct Pipes {
    /// The socket of the current mover.
    mover: Option<Arc<Async<PacketSocket>>>,
    last: u64,
    open: BTreeMap<u64, Pipe>,
}

struct Pipe {
    task: TaskNumber,
    reader: Arc<OwnedFd>,
    log: String,
    bytes_max: Option<u64>,
    /// Whether this pipe has been sent to the current mover.
    attended: bool,
    lost: LostOutput,
    /// This channel closes when all output is in the log.
    _moving: Sender<()>,
}

/// One task's output.
#[derive(Debug)]
pub(crate) struct TaskOutput(Receiver<()>);

impl TaskOutput {
    /// Waits until all output is in the log, but no longer than `at_most`, because the disk may
    /// hang.
    pub(crate) async fn ended(self, at_most: Duration) {
        let over = async {
            let _ = self.0.recv().await;
        };
        let late = async {
            async_io::Timer::after(at_most).await;
        };
        over.or(late).await;
    }
}

impl LogWriterHandle {
    /// Creates an `LogWriterHandle`, and the future that does its work.
    pub fn new(
        logs: PathBuf,
        users: &Users,
        scope: Option<SystemdScope>,
        report_lost: ReportLost,
    ) -> (Arc<LogWriterHandle>, impl Future<Output = ()> + Send + 'static) {
        let (wake, woken) = async_channel::bounded(1);
        let user = match users {
            Users::Ours => None,
            Users::OnePerService { daemon } => Some(daemon.identity.clone()),
        };
        if scope.is_some() {
            // Start the mover now, without waiting for a pipe: it makes the scope, which must exist
            // before the first task.
            let _ = wake.try_send(());
        }
        let is_heard = AtomicBool::new(false);
        let output = Arc::new(LogWriterHandle {
            logs,
            user,
            scope,
            is_heard,
            pipes: Mutex::default(),
            wake,
            report_lost,
        });
        (output.clone(), output.run(woken))
    }

    /// Moves everything from this pipe to the task's log, until no process can write to the pipe
    /// any more.
    pub(crate) fn attend(&self, task: &TaskOrder, reader: OwnedFd) -> TaskOutput {
        let (moving, over) = async_channel::bounded(1);
        let mut pipes = self.pipes();
        pipes.last += 1;
        let number = pipes.last;
        let bytes_max = task.spec.log_bytes_max;
        let (task, log, lost) = (task.number, task_logs::folder_name(task), LostOutput::default());
        pipes.open.insert(
            number,
            Pipe {
                task,
                reader: Arc::new(reader),
                log,
                bytes_max,
                attended: false,
                lost,
                _moving: moving,
            },
        );
        drop(pipes);
        // If the channel is full, it already contains this message.
        let _ = self.wake.try_send(());
        TaskOutput(over)
    }

    /// Waits until the mover has made the tasks' scope, and returns its folder. `None`: there will
    /// be no scope.
    pub async fn scope(&self) -> Option<&Path> {
        let scope = self.scope.as_ref()?;
        while !scope.is_populated() {
            if scope.is_refused() {
                return None;
            }
            async_io::Timer::after(SCOPE_LOOK).await;
        }
        Some(scope.folder())
    }

    /// Whether the runner may replace its program now. That is the case if the mover has received
    /// every pipe, and has been told about all discarded output.
    pub fn is_settled(&self) -> bool {
        let pipes = self.pipes();
        let is_known = |pipe: &Pipe| pipe.attended && pipe.lost.bytes == 0;
        pipes.open.is_empty()
            || self.is_heard.load(Ordering::Relaxed) && pipes.open.values().all(is_known)
    }

    /// The reading ends of all pipes, and the mover's socket. A pipe's content survives as long as
    /// one of its ends is open, and the mover works as long as its socket is open. The returned
    /// descriptors are duplicates, which the kernel closes at execve(2).
    pub fn descriptors(&self) -> Vec<OwnedFd> {
        let pipes = self.pipes();
        let mover = pipes.mover.iter().map(|mover| mover.as_fd());
        // Skip a descriptor that cannot be duplicated. The only effect is a longer gap until the
        // next mover takes over.
        pipes
            .open
            .values()
            .map(|pipe| pipe.reader.as_fd())
            .chain(mover)
            .filter_map(|fd| fd.try_clone_to_owned().ok())
            .collect()
    }

    fn pipes(&self) -> MutexGuard<'_, Pipes> {
        self.pipes.lock().expect("no code that holds this lock can panic")
    }

    /// Keeps the mover running, and restarts it whenever it exits. The mover is the process that
    /// moves the tasks' output into their logs.
    async fn run(self: Arc<LogWriterHandle>, woken: Receiver<()>) {
        let hold = loop {
            if woken.recv().await.is_err() {
                return;
            }
            match rustix::fs::memfd_create("disco-output", MemfdFlags::CLOEXEC)
                .map_err(io::Error::from)
                .and_then(|hold| Ok((hold, StallAlarm::new()?)))
            {
                Ok(both) => break both,
                Err(error) => log::error!("cannot write the tasks' output to their logs: {error}"),
            }
        };
        let (hold, alarm) = hold;
        let alarm = match Async::new_nonblocking(alarm) {
            Ok(alarm) => alarm,
            Err(error) => {
                return log::error!("cannot write the tasks' output to their logs: {error}");
            }
        };

        let (mut scope_failures, mut failures) = (0, 0);
        loop {
            self.pipes().open.values_mut().for_each(|pipe| pipe.attended = false);
            self.is_heard.store(false, Ordering::Relaxed);
            let scope = self.scope.as_ref().filter(|scope| !scope.is_refused() && !scope.exists());
            let why = match self.start_mover(&hold, alarm.get_ref(), scope) {
                Ok((mover, child)) => {
                    let mover = Arc::new(mover);
                    self.pipes().mover = Some(mover.clone());
                    let why = self.work_with(&mover, &alarm, &woken).await;
                    // The mover ends when its socket is closed, so drop both references to the
                    // socket.
                    self.pipes().mover = None;
                    drop(mover);
                    // Reap the mover on a helper thread, because a process that waits for the disk
                    // cannot exit until the disk responds.
                    drop(helpers::unblock(move || reap(child)));
                    why
                }
                Err(error) => error,
            };

            if let Some(scope) = scope
                && !self.is_heard.load(Ordering::Relaxed)
            {
                scope_failures += 1;
                if scope_failures == SCOPE_TRIES {
                    scope.refuse(&why);
                }
                async_io::Timer::after(SCOPE_AGAIN).await;
                continue;
            }

            scope_failures = 0;
            failures = if self.is_heard.load(Ordering::Relaxed) {
                0
            } else {
                (failures + 1).min(FAILURES_MAX)
            };
            log::warn!(
                "the process that writes the tasks' logs has exited and will be restarted: {why}"
            );
            // While no mover runs, discard output from full pipes, so that no task is blocked.
            for _ in 0..1 << failures {
                async_io::Timer::after(RESTART_AFTER).await;
                if failures > 0 {
                    self.discard();
                }
            }
        }
    }

    /// Starts the process that moves the tasks' output into their logs. `scope` is the systemd
    /// scope that the process must create. With `None`, it joins the existing scope, if there is
    /// one.
    fn start_mover(
        &self,
        hold: &OwnedFd,
        alarm: &StallAlarm,
        scope: Option<&SystemdScope>,
    ) -> io::Result<(Async<PacketSocket>, Child)> {
        let (ours, theirs) = PacketSocket::pair()?;
        let mut command = match (scope, &self.user) {
            (Some(scope), Some(user)) => {
                let mut command = scope.starter(user.uid, user.gid);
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

        command.arg("__mover").current_dir("/").stdin(Stdio::null()).stdout(Stdio::null());
        prepare_child(&mut command, ChildSetup { descriptor_3: Some(theirs), own_session: true });
        let child = command.spawn()?;
        if let Some(existing) =
            self.scope.as_ref().filter(|existing| scope.is_none() && existing.exists())
        {
            existing.take_in(child.id())?;
        }

        alarm.set()?;
        ours.send(
            &ToLogWriter::Begin { logs: self.logs.to_string_lossy().into_owned() },
            &[hold.as_fd(), alarm.as_fd()],
        )?;
        Ok((Async::new_nonblocking(ours)?, child))
    }

    /// Works with one mover until it ends, and returns the reason.
    async fn work_with(
        &self,
        mover: &Async<PacketSocket>,
        alarm: &Async<StallAlarm>,
        woken: &Receiver<()>,
    ) -> io::Error {
        // Whether the runner must discard output because the disk hangs. A new mover may first have
        // to wait for an earlier one that still waits for the disk.
        let mut hangs = false;
        loop {
            if let Err(error) = self.hand_over(mover).await {
                return error;
            }

            let new = async {
                match woken.recv().await {
                    Ok(()) => Ok(Event::NewPipe),
                    Err(_) => std::future::pending().await,
                }
            };
            let said = async {
                mover
                    .read_with(PacketSocket::receive::<FromLogWriter>)
                    .await
                    .map(|said| said.map_or(Event::Gone, |(said, _)| Event::Said(said)))
            };
            let late = async {
                if hangs {
                    async_io::Timer::after(DISCARD_EVERY).await;
                    return Ok(Event::Late);
                }
                alarm.readable().await.map(|()| Event::Late)
            };

            match said.or(new).or(late).await {
                Err(error) => return error,
                Ok(Event::Gone) => return ErrorKind::UnexpectedEof.into(),
                Ok(Event::NewPipe) => {}
                Ok(Event::Said(FromLogWriter::Ended(number))) => {
                    drop(self.pipes().open.remove(&number))
                }
                Ok(Event::Said(FromLogWriter::Lost { pipe, lost })) => {
                    let task = self.pipes().open.get(&pipe).map(|pipe| pipe.task);
                    if let Some(task) = task {
                        (self.report_lost)(task, lost);
                    }
                }
                Ok(Event::Said(FromLogWriter::Ready)) => {
                    self.is_heard.store(true, Ordering::Relaxed);
                    hangs = false;
                    alarm.get_ref().acknowledge();
                    if let Err(error) = self.let_go_on(mover).await {
                        return error;
                    }
                }
                Ok(Event::Late) => {
                    if !hangs {
                        log::warn!(
                            "the disk has not accepted the tasks' output for {} ms: output that \
                             does not fit into memory is discarded",
                            PATIENCE.as_millis()
                        );
                    }
                    hangs = true;
                    alarm.get_ref().acknowledge();
                    self.discard();
                }
            }
        }
    }

    /// Gives the mover the pipes that it does not have yet.
    async fn hand_over(&self, mover: &Async<PacketSocket>) -> io::Result<()> {
        loop {
            let next = {
                let mut pipes = self.pipes();
                let next = pipes.open.iter_mut().find(|(_, pipe)| !pipe.attended);
                next.map(|(number, pipe)| {
                    pipe.attended = true;
                    (
                        ToLogWriter::Attend {
                            pipe: *number,
                            log: pipe.log.clone(),
                            bytes_max: pipe.bytes_max,
                        },
                        pipe.reader.clone(),
                    )
                })
            };
            let Some((message, reader)) = next else { return Ok(()) };
            mover.write_with(|mover| mover.send(&message, &[reader.as_fd()])).await?;
        }
    }

    async fn let_go_on(&self, mover: &Async<PacketSocket>) -> io::Result<()> {
        let mut lost = Vec::new();
        for (number, pipe) in self.pipes().open.iter_mut().filter(|(_, pipe)| pipe.lost.bytes > 0) {
            lost.push(ToLogWriter::Lost { pipe: *number, lost: std::mem::take(&mut pipe.lost) });
        }
        for message in lost.into_iter().chain([ToLogWriter::GoOn]) {
            mover.write_with(|mover| mover.send(&message, &[])).await?;
        }
        Ok(())
    }

    fn discard(&self) {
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
    Said(FromLogWriter),
    Gone,
    Late,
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
