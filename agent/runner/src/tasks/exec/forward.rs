//! Forwards the input and output of a program of `disco exec` or a health check.

use super::stdio::resize;
use async_channel::Sender;
use disco_model::services::runner::{ExecInput, ExecOutput};
use disco_os::{
    frame,
    syscall::{self, ProcessHandle},
};
use futures_lite::{AsyncReadExt, AsyncWriteExt, FutureExt};
use smol::Async;
use std::{
    fs::File,
    io,
    os::unix::net::UnixStream,
    time::{Duration, Instant},
};

/// After the program's end, at most this much more than a pipe holds is forwarded, because its
/// descendants may write for ever. A terminal holds less than this.
const BYTES_AFTER_EXIT_MAX: usize = 1024 * 1024;
/// How often to check whether the connection is still open.
const HANG_UP_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Passes the input and the terminal size changes that arrive on `stream` to a program, until the
/// connection closes. When the user's input ends, sets `stdin` to `None`, which closes it, and calls
/// `on_end`.
pub(super) async fn forward_input(
    mut stream: &Async<UnixStream>,
    stdin: &mut Option<Async<File>>,
    on_end: impl Fn(),
) -> io::Result<()> {
    while let Some(message) = frame::receive::<ExecInput>(&mut stream).await? {
        let Some(open_stdin) = stdin else { continue };
        match message {
            // Ignore a write error, because a program may close its input without reading
            // everything.
            ExecInput::Data(data) => drop(open_stdin.write_all(&data).await),
            ExecInput::Resize(size) => resize(open_stdin.get_ref(), size)?,
            ExecInput::End => {
                *stdin = None;
                on_end();
            }
        }
    }
    Ok(())
}

/// Returns when the other side has closed the connection. `forward_input` alone may not notice
/// that, because it stops reading from the connection whenever the program is not reading its
/// input.
pub(super) async fn until_hang_up(stream: &Async<UnixStream>) -> io::Result<()> {
    while !syscall::is_hung_up(stream)? {
        async_io::Timer::after(HANG_UP_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Reads the program's output `from` in chunks of `chunk_bytes`, and sends each chunk `to` the
/// channel, wrapped by `message`, until the output is closed.
///
/// The program's descendants may keep the output open. So after `process` has exited, this function
/// waits at most `wait_budget` in total for more, and forwards only a limited amount. The time that
/// a slow receiver takes does not count.
pub(super) async fn forward_output(
    mut from: &Async<File>,
    message: fn(Vec<u8>) -> ExecOutput,
    to: &Sender<ExecOutput>,
    process: &Async<ProcessHandle>,
    chunk_bytes: usize,
    mut wait_budget: Duration,
) {
    let mut chunk = vec![0; chunk_bytes];
    let mut has_exited = false;
    // There is no limit on the amount of output until the program has exited.
    let mut bytes_left = 0;
    loop {
        if !has_exited && process.get_ref().wait(Duration::ZERO).unwrap_or(false) {
            has_exited = true;
            bytes_left = output_limit_after_exit(from);
        }

        let read_started = Instant::now();
        // A terminal reports an error when its last process has closed it.
        let read = async { from.read(&mut chunk).await.unwrap_or(0) };
        // The timeout begins only when the process has exited, and counts as the end of the output.
        let timeout = async {
            let _ = process.readable().await;
            async_io::Timer::after(wait_budget).await;
            0
        };
        let bytes = read.or(timeout).await;
        if has_exited {
            wait_budget = wait_budget.saturating_sub(read_started.elapsed());
        }

        if bytes == 0 || to.send(message(chunk[..bytes].to_vec())).await.is_err() {
            return;
        }
        bytes_left = bytes_left.saturating_sub(bytes);
        if has_exited && bytes_left == 0 {
            let note =
                b"disco: the program has exited; further output of its background processes is not \
                    shown\n";
            let _ = to.send(ExecOutput::Err(note.to_vec())).await;
            return;
        }
    }
}

/// Returns how many more bytes to forward from `pipe` once the program has exited. The program's
/// own last output may fill the whole pipe, and must not be cut off. Ask for the pipe's capacity,
/// because a program can enlarge it.
fn output_limit_after_exit(pipe: &Async<File>) -> usize {
    let pipe_capacity = rustix::pipe::fcntl_getpipe_size(pipe).unwrap_or(0);
    pipe_capacity + BYTES_AFTER_EXIT_MAX
}
