//! Upgrades the runner, the parent process of this node's tasks, while the tasks keep running. The
//! runner replaces its binary with execve(2), so it keeps its pid and still gets the tasks' exit
//! codes. The new binary finds the tasks through their records on disk, as after a crash.

use super::{task_logs::output::LogWriterHandle, tasks::watch};
use crate::error::RunnerError;
use disco_model::services::runner::{RenewResult, ResidentProcess};
use disco_os::{frame, helpers, probe, process, resident, syscall};
use futures_lite::FutureExt;
use smol::Async;
use std::{
    convert::Infallible,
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

/// The output of `discod runner --check`. It names the version of the protocol for upgrading the
/// runner. A program that prints anything else cannot take over this runner's tasks.
pub const PROTOCOL_VERSION: &str = "renewal 1\n";
/// The command-line option that the new program gets. Its value lists the numbers of the inherited
/// file descriptors.
pub(crate) const INHERITED_DESCRIPTORS_OPTION: &str = "--renewed";
/// How long the new program may take to find all tasks.
const TAKEOVER_TIMEOUT_S: u32 = 20;
/// How long to wait for a task that is still ending, and for a log writer that is still starting.
/// No task starts or stops during this wait.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A request to replace the runner's program.
pub struct UpgradeRequest {
    program: PathBuf,
    /// The connection of the process that made the request.
    connection: Arc<Async<UnixStream>>,
    pub(super) requested_at: Instant,
}

impl UpgradeRequest {
    /// Validates a request to replace the runner's binary with `program` while the tasks keep
    /// running. `requester` is the connection that the request came on.
    ///
    /// The new program gets all privileges of the runner, so only root or the runner's own user may
    /// ask. The program must also show, with `runner --check`, that it can take over running tasks.
    ///
    /// # Errors
    /// The caller is not allowed to choose the runner's program, or the program does not run on
    /// this machine. The message is meant for the user.
    pub async fn new(
        requester: Arc<Async<UnixStream>>,
        program: PathBuf,
    ) -> Result<UpgradeRequest, RunnerError> {
        let caller = rustix::net::sockopt::socket_peercred(&*requester)
            .map_err(io::Error::from)?
            .uid
            .as_raw();
        if ![0, syscall::effective_uid()].contains(&caller) {
            return Err(
                format!("user {caller} may not choose the program that runs the tasks").into()
            );
        }
        let path = program.clone();
        let check_output =
            helpers::unblock(move || probe::answer_of(&path, &["runner", "--check"])).await?;
        if check_output == PROTOCOL_VERSION {
            Ok(UpgradeRequest { program, connection: requester, requested_at: Instant::now() })
        } else {
            Err("the program cannot take over running tasks".into())
        }
    }

    /// Tells the requesting process that the runner's binary was not replaced, because of `error`.
    ///
    /// # Errors
    /// The connection is closed.
    pub async fn refuse(self, error: &io::Error) -> io::Result<()> {
        frame::send(&mut &*self.connection, &RenewResult::Refused(error.to_string())).await
    }

    /// Replaces this process with the new binary, which inherits the runner's `lock` file, its
    /// `listener` and the tasks' output pipes. Returns only if that fails, in which case nothing
    /// has changed.
    pub async fn carry_out(
        &self,
        lock: &File,
        listener: &Async<UnixListener>,
        output: &LogWriterHandle,
    ) -> io::Error {
        // State that is only in memory would be lost. So pause the reaping of tasks, whose exit
        // codes must be recorded, and wait briefly until the log writer has all output pipes.
        let settled = async {
            let pause = watch::pause_reaping().await;
            while !output.is_settled() {
                async_io::Timer::after(POLL_INTERVAL).await;
            }
            Some(pause)
        };
        let timeout = async {
            async_io::Timer::after(QUIESCE_TIMEOUT).await;
            None
        };
        let Some(_pause) = settled.or(timeout).await else {
            let reason = "a task is taking too long to stop, or the output of tasks cannot be written \
                to the disk; try again later";
            return io::Error::new(ErrorKind::TimedOut, reason);
        };
        let Err(error) = self.execute(lock, listener, &output.descriptors());
        error
    }

    /// Executes the new binary in this process, and returns only on failure. The new binary gets
    /// the numbers of these inherited descriptors as an argument:
    /// - the runner's `lock` file and its `listener`;
    /// - the requester's connection, on which it answers once it has found the tasks;
    /// - `output`: the tasks' output pipes, so that no unread output is lost, and the socket of the
    ///   old log writer process, which keeps working until that socket is closed.
    ///
    /// An alarm kills the new binary if it does not find the tasks in time. The service manager or
    /// the daemon then starts the usual binary again.
    fn execute(
        &self,
        lock: &File,
        listener: &Async<UnixListener>,
        output: &[OwnedFd],
    ) -> io::Result<Infallible> {
        let runner_descriptors = [lock.as_fd(), listener.as_fd(), self.connection.as_fd()];
        // Unlike the originals, the duplicates stay open across execve(2).
        let inherited = runner_descriptors
            .into_iter()
            .chain(output.iter().map(AsFd::as_fd))
            .map(rustix::io::dup);
        let inherited: Vec<OwnedFd> = inherited.collect::<Result<_, _>>()?;
        let numbers = inherited
            .iter()
            .map(|descriptor| descriptor.as_raw_fd().to_string())
            .collect::<Vec<_>>()
            .join(",");
        log::info!("the runner is switching to the binary {}", self.program.display());
        log::logger().flush();
        let mut command = Command::new(&self.program);
        command.arg0("discod").args(own_arguments()).arg(INHERITED_DESCRIPTORS_OPTION).arg(numbers);
        Err(process::execute(&mut command, TAKEOVER_TIMEOUT_S))
    }
}

/// Starts `discod runner --adopt`, which gives the runner of a device the daemon's program with this
/// digest, and answers on `requester`. That takes a process of its own, because it outlasts the
/// runner's present program.
pub(super) async fn start_adoption(
    requester: &Async<UnixStream>,
    sha256: String,
) -> io::Result<()> {
    let answer = OwnedFd::from(requester.get_ref().try_clone()?);
    helpers::unblock(move || {
        let own_program = std::path::Path::new("/proc/self/exe");
        let mut command =
            resident::command(own_program, ResidentProcess::Runner, Default::default());
        command.arg("--adopt").arg(sha256).stdout(answer);
        resident::launch(command, ResidentProcess::Runner)
    })
    .await
}

/// Returns the arguments of this process, without the option that an earlier upgrade has added.
fn own_arguments() -> Vec<OsString> {
    let mut arguments: Vec<OsString> = env::args_os().skip(1).collect();
    if let Some(option) =
        arguments.iter().position(|argument| argument == INHERITED_DESCRIPTORS_OPTION)
    {
        let after_value = (option + 2).min(arguments.len());
        arguments.drain(option..after_value);
    }
    arguments
}

/// The file descriptors that this program has inherited from the runner's previous program.
#[derive(Debug)]
pub struct InheritedDescriptors {
    pub(super) lock: File,
    pub(super) listener: UnixListener,
    pub(super) requester: UnixStream,
    /// The tasks' pipes and the old log writer's socket (see [`LogWriterHandle::descriptors`]).
    /// Keep them open until this program has opened the pipes and started a log writer.
    pub(super) output: Vec<OwnedFd>,
}

impl InheritedDescriptors {
    /// Takes ownership of the inherited descriptors, so call this function only once. `numbers` is
    /// the value of the option `INHERITED_DESCRIPTORS_OPTION`. Returns `None` if it is not a valid
    /// list of open descriptors.
    pub fn take(numbers: &str) -> Option<InheritedDescriptors> {
        let take = |number: &str| {
            let descriptor = number.parse().ok()?;
            // The descriptors 0 to 2 are the standard streams.
            if descriptor > 2 { syscall::take_descriptor(descriptor) } else { None }
        };
        let mut taken = numbers.split(',').map(take).collect::<Option<Vec<OwnedFd>>>()?.into_iter();
        let lock = taken.next()?.into();
        let listener = taken.next()?.into();
        let asker = taken.next()?.into();
        Some(InheritedDescriptors { lock, listener, requester: asker, output: taken.collect() })
    }
}

/// Cancels the alarm that would kill a new binary that fails to take over, and tells the
/// `requester` of the replacement that it has succeeded.
pub(super) fn report_done(mut requester: UnixStream) {
    syscall::end_after(0);
    // The process that asked may be gone, in which case the answer does not matter.
    let _ = frame::framed(&RenewResult::Done).and_then(|answer| requester.write_all(&answer));
}
