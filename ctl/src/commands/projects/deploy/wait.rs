//! `disco __deploy`: the main process of the service that deploys a project from a git repository.
//!
//! It only sleeps, until the repository is due to be polled, the git host calls the webhook, or the
//! node sends a Unix signal because a user has requested a deploy. It then starts a child process
//! (task.rs), which does the work and exits. So an idle repository needs very little memory.

use super::{
    task::{self, ChildArguments, MIN_POLL_INTERVAL, PollOutcome},
    webhook,
};
use crate::terminal::message::Failure;
use disco_model::projects::deploy::POLL_SIGNAL;
use disco_os::syscall::{self, PollInterest};
use std::{
    convert::Infallible,
    fs::File,
    io,
    net::TcpListener,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::process::CommandExt as _,
    },
    process::{Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

/// How often the child is started to ask the cluster for users' requests, if the node is too old to
/// announce them with a signal.
const REQUEST_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Loops forever: sleeps until a timer, a webhook or a signal says that there may be work. Then
/// runs a child process, which polls the git repository and deploys it.
///
/// Call this before starting any thread. It blocks `POLL_SIGNAL` in order to read it from a file
/// descriptor, and only threads that start later inherit that signal mask.
///
/// # Errors
/// The child has failed, and has printed why. The node then restarts this process.
pub fn run() -> Result<Infallible, Failure> {
    let to_failure = |error: io::Error| Failure::error(task::CANNOT).caused_by(&error);
    let signal_fd = File::from(syscall::signals(&[POLL_SIGNAL.into()]).map_err(to_failure)?);
    let settings = task::prepare()?;
    let poll_interval = Duration::from_millis(settings.source.every_ms);

    // The node signals this process when a user requests something, such as a redeploy. An older
    // node does not. In that case, wake up regularly, so that the child can ask the cluster for
    // requests.
    let node_sends_signals = settings.is_signalled;
    let max_sleep = if node_sends_signals { poll_interval } else { REQUEST_CHECK_INTERVAL };
    let webhook = webhook::listen()?;
    let mut last_poll = PollOutcome::NotPolled;
    let mut next_poll = Instant::now();
    loop {
        let timeout = next_poll.saturating_duration_since(Instant::now()).min(max_sleep);
        let timed_out =
            sleep_until_event(&signal_fd, webhook.as_ref(), timeout).map_err(to_failure)?;
        let has_received_signal = syscall::next_signal(&signal_fd).is_ok();
        if has_received_signal {
            next_poll = Instant::now();
        }

        let arguments = ChildArguments {
            poll_in: next_poll.saturating_duration_since(Instant::now()),
            last_poll,
            // A user's request would have ended the sleep with a signal. So after a timeout, the
            // child need not ask the cluster for requests.
            is_timer_wakeup: timed_out && node_sends_signals,
        };
        let status = run_child(arguments, webhook.as_ref()).map_err(to_failure)?;

        // The child's exit code says whether it has polled the repository, and with which result.
        let Some(outcome) = status.code().and_then(PollOutcome::of_exit_code) else {
            return Err(Failure::error(format!("{}: {status}", task::CANNOT)));
        };
        if outcome != PollOutcome::NotPolled {
            last_poll = outcome;
            next_poll = Instant::now() + with_jitter(outcome.delay_until_next_poll(poll_interval));
        }

        // Return unused memory to the kernel, and limit how often the child can be started.
        syscall::give_back_memory();
        thread::sleep(MIN_POLL_INTERVAL);
    }
}

/// Sleeps until a signal arrives on `signal_fd`, a client connects to the webhook's socket, or
/// `timeout` passes. Returns `true` if there was neither a signal nor a connection.
fn sleep_until_event(
    signal_fd: &File,
    webhook: Option<&TcpListener>,
    timeout: Duration,
) -> io::Result<bool> {
    let interests = [
        Some((signal_fd.as_fd(), PollInterest::Read)),
        webhook.map(|listener| (listener.as_fd(), PollInterest::Read)),
    ];
    let [has_signal, has_connection] = syscall::poll(interests, timeout)?;
    Ok(!has_signal && !has_connection)
}

/// Runs `disco __follow` until it exits. The child gets the webhook's socket as its standard input.
fn run_child(arguments: ChildArguments, listener: Option<&TcpListener>) -> io::Result<ExitStatus> {
    let socket = listener.map(TcpListener::try_clone).transpose()?;
    Command::new("/proc/self/exe")
        .arg0("disco")
        .arg("__follow")
        .args(arguments.arguments())
        .stdin(socket.map_or(Stdio::null(), |socket| OwnedFd::from(socket).into()))
        .status()
}

/// Adds jitter: shortens the pause by up to a tenth, so that tasks which start together do not poll
/// together.
fn with_jitter(pause: Duration) -> Duration {
    let [chance] = disco_pki::random_bytes();
    pause - pause / 2560 * u32::from(chance)
}
