//! Controls the child process that runs a user's script, which is called the executor. This code
//! runs in the parent process (the host). It starts the child, exchanges messages (frames) with it
//! over a socket, enforces time limits and cleans up after it.

use std::{
    io::{self, Read},
    os::{
        fd::OwnedFd,
        unix::{net::UnixStream, process::CommandExt},
    },
    pin::Pin,
    process::{Child, Command, ExitStatus, Stdio},
    task::Poll,
    time::{Duration, Instant},
};

use async_io::{Async, Timer};
use futures_lite::{AsyncReadExt, AsyncWriteExt, FutureExt, future};
use serde_json::Value;

use super::{
    clock::{Clock, ExceededLimit, ExecutorSample, STARVED_MAX},
    options::{HostOps, ScriptOptions},
    recording::Responses,
};
use crate::{
    frame,
    frame::{Decoder, Modules, ToChild, ToHost},
};
use disco_model::base::limits::SCRIPT_REQUESTS_MAX;
use disco_os::{process, syscall, syscall::ChildSetup};

/// How much of a dead executor's stderr is read.
const STDERR_BYTES_MAX: usize = 4096;

/// How far the executor has run the script. The first four states are in order of progress, so they
/// can be compared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    /// No module is loaded yet.
    Fresh,
    Loaded,
    /// The module is loaded, and init() has returned its cluster.
    Initialized,
    /// In addition, configure() has registered the functions that are called later.
    Configured,
    /// A load or a call is in progress. If its future is dropped, the state stays `Working`, and
    /// the executor cannot be used any more.
    Working,
}

/// The process and the socket to it.
pub(super) struct Executor {
    child: Child,
    /// The exit status, once we have reaped the process.
    ended: Option<ExitStatus>,
    socket: Async<UnixStream>,
    decoder: Decoder,
    pub state: State,
    /// The CPU time that the executor needed to become ready.
    pub start_cpu: Duration,
    /// The results of `fetch` and `run` that this executor has reported for recording.
    pub responses: Responses,
}

/// Why the executor must be killed and reaped.
pub(super) enum KillCause {
    /// The executor has closed its socket.
    SocketClosed,
    /// The script has exceeded a time limit.
    TimeLimit(ExceededLimit),
    /// The socket has failed, or a frame is invalid.
    Communication(io::Error),
}

impl From<io::Error> for KillCause {
    fn from(e: io::Error) -> KillCause {
        match e.kind() {
            io::ErrorKind::BrokenPipe
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::UnexpectedEof => KillCause::SocketClosed,
            _ => KillCause::Communication(e),
        }
    }
}

/// What `serve` handles next: a frame, a finished operation, or a deadline.
enum Wakeup {
    Frame(io::Result<Option<ToHost>>),
    OperationFinished(u64, Result<Value, String>),
    DeadlinePassed(ExceededLimit),
}

/// An operation that the host is carrying out for the script, with the id of its request.
type Operation<'a> = (u64, Pin<Box<dyn Future<Output = Result<Value, String>> + 'a>>);

impl Executor {
    /// Starts the child process that runs a script (the executor), which is Disco's own program
    /// with the argument `__script`. The child gets a socket to this process as descriptor 3. It
    /// has its own session, so that the programs that the script starts can be killed together with
    /// it.
    ///
    /// # Errors
    /// The script's folder does not exist, or the process cannot be started.
    pub(super) fn spawn(options: &ScriptOptions) -> io::Result<Executor> {
        let (parent_end, child_end) = UnixStream::pair()?;
        let mut command = Command::new(&options.exe);
        command.arg("__script").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        // The name that `ps` shows.
        command.arg0("disco-script");
        if let Modules::Folder(folder) = &options.modules {
            if !folder.is_dir() {
                // Without this check, the error message would say that the binary is missing.
                return Err(io::Error::new(
                    io::ErrorKind::NotFound,
                    format!("there is no folder {}", folder.display()),
                ));
            }
            command.current_dir(folder);
        }
        if let Some(environment) = &options.environment {
            command.env_clear().envs(environment);
        }
        syscall::prepare_child(
            &mut command,
            ChildSetup { descriptor_3: Some(OwnedFd::from(child_end)), own_session: true },
        );

        // Do this before the spawn. If it failed after the spawn, we would return without an
        // `Executor`, and nothing would end the new process.
        let socket = Async::new(parent_end)?;
        let child = command.spawn()?;

        // Unmap this process's code pages to save memory: the child is at its largest while it
        // starts, and this process mostly waits meanwhile.
        syscall::give_back_memory();
        Ok(Executor {
            child,
            ended: None,
            socket,
            decoder: Decoder::default(),
            state: State::Fresh,
            start_cpu: Duration::ZERO,
            responses: Responses::default(),
        })
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the current time, and the CPU time that the executor has used so far.
    pub(super) fn sample_cpu_time(&self) -> ExecutorSample {
        ExecutorSample {
            now: Instant::now(),
            cpu: syscall::processor_time(self.pid()).unwrap_or_default(),
        }
    }

    /// Sends the `start` message with the script's modules and limits, and waits until the child
    /// reports that it is ready. Records the CPU time that it needed for this, because the time
    /// limits are extended on a slow processor.
    ///
    /// # Errors
    /// The child has died, or has not answered in time.
    pub(super) async fn handshake(&mut self, start: &ToChild) -> io::Result<()> {
        let exchange = async {
            self.send(start).await?;
            match self.next_frame().await? {
                Some(ToHost::Ready) => Ok(()),
                _ => Err(io::Error::from(io::ErrorKind::UnexpectedEof)),
            }
        };
        let timeout = async {
            Timer::after(STARVED_MAX).await;
            Err(io::Error::from(io::ErrorKind::TimedOut))
        };
        exchange.or(timeout).await?;
        self.start_cpu = self.sample_cpu_time().cpu;
        Ok(())
    }

    /// Resolves when the executor has closed its end of the socket.
    pub(super) async fn gone(&mut self) {
        while self.next_frame().await.is_ok_and(|frame| frame.is_some()) {}
    }

    /// Sends `request` (load a module, or call a function) to the child, and returns its final
    /// answer.
    ///
    /// Meanwhile, the script may ask this process for operations such as `cluster.scale`, which
    /// `ops` carries out concurrently. `clock` enforces the script's time limits.
    ///
    /// # Errors
    /// The child has exited, exceeded a time limit or broken the protocol. The caller must kill and
    /// reap it.
    pub(super) async fn serve<'a>(
        &mut self,
        request: &ToChild,
        clock: &mut Clock,
        ops: &'a dyn HostOps,
    ) -> Result<ToHost, KillCause> {
        let mut operations: Vec<Operation<'a>> = Vec::new();
        self.send_with_timeout(request).await?;
        loop {
            let timeout = timeout(clock.poll_deadline());
            let frame = async { Wakeup::Frame(self.next_frame().await) };
            // Poll for frames first: if one is waiting at the deadline, the script is not hung.
            let event = frame.or(next_finished_operation(&mut operations)).or(timeout).await;

            let sample = self.sample_cpu_time();
            match event {
                Wakeup::DeadlinePassed(expected_limit) => {
                    check_time_limits(clock, sample, expected_limit)?
                }
                Wakeup::OperationFinished(id, result) => {
                    self.send_operation_result(id, result).await?;
                    // The result wakes the script.
                    clock.handle_busy(sample);
                }
                Wakeup::Frame(frame) => match frame?.ok_or(KillCause::SocketClosed)? {
                    answer @ (ToHost::Loaded { .. }
                    | ToHost::Done { .. }
                    | ToHost::Failed { .. }) => return Ok(answer),
                    ToHost::Busy => clock.handle_busy(sample),
                    ToHost::Waiting => clock.handle_waiting(sample),
                    // Keep the result of a `fetch` or `run`, to replay it in later runs.
                    ToHost::Response(response) => self.responses.push(&response),
                    ToHost::Console { level, text } => ops.console(&level, &text),
                    // The script has tried something for which it lacks the permission.
                    ToHost::Refused(reason) => ops.refused(&reason),
                    ToHost::Operation { id, .. } if operations.len() == SCRIPT_REQUESTS_MAX => {
                        self.send_operation_result(id, Err("too many calls at once".to_owned()))
                            .await?;
                    }
                    ToHost::Operation { id, op, args } => {
                        operations.push((id, Box::pin(async move { ops.call(&op, args).await })));
                    }
                    // The child may send this only once, at its start.
                    ToHost::Ready => {
                        return Err(KillCause::Communication(io::ErrorKind::InvalidData.into()));
                    }
                },
            }

            let is_waiting_for_host = !operations.is_empty();
            clock.set_waiting_for_host(is_waiting_for_host, sample.now);
        }
    }

    /// Sends the result of an operation. If it is too large for a frame, sends an error instead.
    async fn send_operation_result(
        &mut self,
        id: u64,
        result: Result<Value, String>,
    ) -> Result<(), KillCause> {
        match self.send_with_timeout(&ToChild::Answer { id, result }).await {
            Err(KillCause::Communication(e)) if e.kind() == io::ErrorKind::InvalidData => {
                self.send_with_timeout(&ToChild::Answer {
                    id,
                    result: Err(format!("the answer is too large: {e}")),
                })
                .await
            }
            other => other,
        }
    }

    /// Sends a frame, and fails if the executor does not read it in time. The executor has a
    /// separate thread that reads frames even while the script is busy. So a timeout means that the
    /// process is stopped or dead.
    pub(super) async fn send_with_timeout(&mut self, frame: &ToChild) -> Result<(), KillCause> {
        let timeout = async {
            Timer::after(STARVED_MAX).await;
            Err(KillCause::TimeLimit(ExceededLimit::Starved))
        };
        let send = async { self.send(frame).await.map_err(KillCause::from) };
        send.or(timeout).await
    }

    async fn send(&mut self, frame: &ToChild) -> io::Result<()> {
        self.socket
            .write_all(&frame::encode(frame, disco_model::base::limits::SCRIPT_INPUT_BYTES_MAX)?)
            .await
    }

    /// Reads the next frame. Returns `None` when the executor is gone. Dropping this future at any
    /// time loses no bytes.
    async fn next_frame(&mut self) -> io::Result<Option<ToHost>> {
        loop {
            if let Some(frame) = self.decoder.poll_frame()? {
                return Ok(Some(frame));
            }
            let mut buffer = [0; 4096];
            match self.socket.read(&mut buffer).await? {
                0 => return Ok(None),
                n => self.decoder.handle_bytes(&buffer[..n]),
            }
        }
    }

    /// Kills the child and all programs that its script has started. Returns the child's exit
    /// status and the end of its stderr, from which the caller can tell why it has ended.
    pub(super) fn reap(mut self) -> (ExitStatus, String) {
        let status = self.end();
        let mut error_output = Vec::new();
        if let Some(mut stderr) = self.child.stderr.take() {
            // The only writer is dead, so this does not block, and reads at most one pipe buffer.
            let _ = stderr.read_to_end(&mut error_output);
            // Keep the end, because the last line says why the child has ended.
            let excess_bytes = error_output.len().saturating_sub(STDERR_BYTES_MAX);
            error_output.drain(..excess_bytes);
        }
        (status, String::from_utf8_lossy(&error_output).trim().to_owned())
    }

    /// Kills the whole session and reaps the executor. Only the first call does this.
    fn end(&mut self) -> ExitStatus {
        *self.ended.get_or_insert_with(|| {
            let _ = self.child.kill();
            // The script's programs are in the same session. We have not reaped the executor yet,
            // so its pid cannot have been reused as the id of another session.
            process::end_session(self.child.id());
            self.child.wait().unwrap_or_default()
        })
    }
}

/// The future of a call may be dropped at any time, even while the executor is starting. Dropping
/// std's `Child` would leave the process running, so we end the process here.
impl Drop for Executor {
    fn drop(&mut self) {
        self.end();
    }
}

/// Fails if the script has really exceeded a limit, now that the deadline for `expected_limit` has
/// passed. That deadline assumed full use of a CPU, so only the new `sample` can tell.
fn check_time_limits(
    clock: &mut Clock,
    sample: ExecutorSample,
    expected_limit: ExceededLimit,
) -> Result<(), KillCause> {
    if !clock.is_limit_exceeded(sample) {
        return Ok(());
    }
    let exceeded = clock.poll_deadline().map_or(expected_limit, |(_, limit)| limit);
    Err(KillCause::TimeLimit(exceeded))
}

/// Resolves at the deadline, with the limit that it belongs to. Without one, never resolves.
async fn timeout(deadline: Option<(Instant, ExceededLimit)>) -> Wakeup {
    match deadline {
        None => future::pending().await,
        Some((at, verdict)) => {
            Timer::at(at).await;
            Wakeup::DeadlinePassed(verdict)
        }
    }
}

/// Waits until one of the `operations` that the script has requested finishes. Removes it from the
/// list, and returns its id and its result.
async fn next_finished_operation(operations: &mut Vec<Operation<'_>>) -> Wakeup {
    future::poll_fn(|context| {
        for index in 0..operations.len() {
            let (_, operation) = &mut operations[index];
            if let Poll::Ready(result) = operation.as_mut().poll(context) {
                let (id, _) = operations.swap_remove(index);
                return Poll::Ready(Wakeup::OperationFinished(id, result));
            }
        }
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{collections::BTreeMap, path::Path};

    #[test]
    fn dropping_an_executor_during_its_start_ends_its_process() {
        // `yes` runs, but it never reports that it is ready.
        let options = ScriptOptions {
            exe: "yes".into(),
            ..ScriptOptions::new(Modules::Memory(BTreeMap::new()))
        };
        let mut executor = Executor::spawn(&options).expect("yes(1) is everywhere");
        let process = format!("/proc/{}", executor.pid());
        let start = ToChild::Start {
            modules: options.modules.clone(),
            home: None,
            memory_bytes: 0,
            idle_ms: 0,
            commands_max: 0,
            rehearsal: false,
            confined: false,
            converts_values: false,
        };
        let greeting = future::block_on(future::poll_once(executor.handshake(&start)));
        assert!(greeting.is_none() && Path::new(&process).exists());
        drop(executor);
        assert!(!Path::new(&process).exists(), "the process should have been killed and reaped");
    }
}
