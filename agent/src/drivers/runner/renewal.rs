//! Replaces the runner's program while tasks run: the process becomes another program (execve(2)).
//!
//! The process keeps its id. So it stays the parent of its tasks, and learns their exit codes. The new program finds the tasks in their
//! records, as after a crash, and starts a new mover. It inherits the lock, the socket to which daemons connect, and the connection of the
//! process that asked for the renewal. It also inherits the tasks' pipes, because a pipe's content would otherwise be lost if its task
//! ended meanwhile. Finally, it inherits the old mover's socket, so that this mover works until the new program has found the tasks. The
//! new program answers the process that asked. If the new program does not answer in time, the kernel ends it, and the next runner runs the
//! program that the service manager or the daemon starts.
//!
//! The runner's program can do everything that the runner may do. So only a process with the same rights may choose it: on installed
//! machines only root, and not the daemon.

use super::{
    output::Output,
    watch,
    wire::{self, Renewal},
};
use crate::drivers::{helpers, probe, process, syscall};
use futures_lite::FutureExt;
use smol::Async;
use std::{
    env,
    ffi::OsString,
    fs::File,
    io::{self, ErrorKind, Write},
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::{
            net::{UnixListener, UnixStream},
            process::CommandExt,
        },
    },
    path::PathBuf,
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

/// What `discod runner --check` prints. A program that prints something else takes over in another way, or not at all.
pub const FORM: &str = "renewal 1\n";
/// The argument that a renewed runner gets, before the numbers of its descriptors.
pub const ARGUMENT: &str = "--renewed";
/// How long the new program may take until it has found all tasks.
const ANSWERS_WITHIN_S: u32 = 20;
/// How long to wait for a task that is just ending, and for a mover that is just starting. Meanwhile, no task starts or stops.
const SETTLED_WITHIN: Duration = Duration::from_secs(2);
const LOOK_AGAIN: Duration = Duration::from_millis(10);

/// A request to replace the runner's program.
pub struct Wish {
    program: PathBuf,
    /// The connection of the process that has asked for it.
    asker: Arc<Async<UnixStream>>,
    pub(super) asked: Instant,
}

impl Wish {
    /// # Errors
    /// The caller may not choose the runner's program, or the program does not run on this machine. The text is for people.
    pub async fn new(asker: Arc<Async<UnixStream>>, program: PathBuf) -> Result<Wish, String> {
        let caller = rustix::net::sockopt::socket_peercred(&*asker).map_err(|error| error.to_string())?.uid.as_raw();
        if ![0, syscall::effective_uid()].contains(&caller) {
            return Err(format!("user {caller} may not choose the program that runs the tasks"));
        }
        let path = program.clone();
        let said = helpers::unblock(move || probe::answer_of(&path, &["runner", "--check"])).await.map_err(|error| error.to_string())?;
        if said == FORM {
            Ok(Wish { program, asker, asked: Instant::now() })
        } else {
            Err("the program cannot take over running tasks".into())
        }
    }

    /// # Errors
    /// The connection is closed.
    pub async fn refuse(self, why: &io::Error) -> io::Result<()> {
        wire::send(&mut &*self.asker, &Renewal::Refused(why.to_string())).await
    }

    /// Becomes the program. If this returns, nothing has changed.
    pub async fn carry_out(&self, lock: &File, listener: &Async<UnixListener>, output: &Output) -> io::Error {
        let settled = async {
            let pause = watch::pause_reaping().await;
            while !output.is_settled() {
                async_io::Timer::after(LOOK_AGAIN).await;
            }
            Some(pause)
        };
        let late = async {
            async_io::Timer::after(SETTLED_WITHIN).await;
            None
        };
        let Some(_pause) = settled.or(late).await else {
            let why = "a task does not end, or the output of tasks cannot be written to the disk; try again later";
            return io::Error::new(ErrorKind::TimedOut, why);
        };
        self.execute(lock, listener, &output.descriptors()).unwrap_or_else(|error| error)
    }

    /// `Ok` contains the error of execve(2).
    fn execute(&self, lock: &File, listener: &Async<UnixListener>, output: &[OwnedFd]) -> io::Result<io::Error> {
        let first = [lock.as_fd(), listener.as_fd(), self.asker.as_fd()];
        // Unlike the originals, the duplicates stay open over execve(2).
        let kept = first.into_iter().chain(output.iter().map(AsFd::as_fd)).map(rustix::io::dup);
        let kept: Vec<OwnedFd> = kept.collect::<Result<_, _>>()?;
        let numbers = kept.iter().map(|descriptor| descriptor.as_raw_fd().to_string()).collect::<Vec<_>>().join(",");
        log::info!("the runner continues with the program {}", self.program.display());
        log::logger().flush();
        let mut command = Command::new(&self.program);
        command.arg0("discod").args(own_arguments()).arg(ARGUMENT).arg(numbers);
        Ok(process::execute(&mut command, ANSWERS_WITHIN_S))
    }
}

/// The arguments of this process, without those of an earlier renewal.
fn own_arguments() -> Vec<OsString> {
    let mut arguments: Vec<OsString> = env::args_os().skip(1).collect();
    if let Some(at) = arguments.iter().position(|argument| argument == ARGUMENT) {
        arguments.drain(at..(at + 2).min(arguments.len()));
    }
    arguments
}

/// What the program before this one has passed on.
#[derive(Debug)]
pub struct Inherited {
    pub(super) lock: File,
    pub(super) listener: UnixListener,
    pub(super) asker: UnixStream,
    /// See [`Output::descriptors`]. Keep them until this program has opened the pipes and started a mover.
    pub(super) output: Vec<OwnedFd>,
}

impl Inherited {
    /// `numbers`: the value of [`ARGUMENT`]. `None`: these are not the numbers of open descriptors. Call it once.
    pub fn take(numbers: &str) -> Option<Inherited> {
        let take = |number: &str| syscall::take_descriptor(number.parse().ok().filter(|number| *number > 2)?);
        let mut taken = numbers.split(',').map(take).collect::<Option<Vec<OwnedFd>>>()?.into_iter();
        let (lock, listener, asker) = (taken.next()?.into(), taken.next()?.into(), taken.next()?.into());
        Some(Inherited { lock, listener, asker, output: taken.collect() })
    }
}

/// Reports that this program has taken over.
pub(super) fn report_done(mut asker: UnixStream) {
    syscall::end_after(0);
    // The process that asked may be gone, and the answer does not matter then.
    let _ = wire::framed(&Renewal::Done).and_then(|answer| asker.write_all(&answer));
}
