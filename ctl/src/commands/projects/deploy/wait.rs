//! `disco __deploy`: the program of the service that `cluster.deploy` declares.
//!
//! It only waits: for the next poll, for a call of the webhook, and for the node's signal that
//! somebody has asked for a poll. A child does the rest (`task`), and ends when nothing is left to
//! do. So between commits a repository costs the few pages of this process.

use super::{
    task::{self, POLL_GAP, Polled, Wake},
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

/// Without signals, the child asks the cluster this often.
const REST_MAX: Duration = Duration::from_secs(60);

/// Starts a child whenever a poll is due or requested. Call this before starting any thread,
/// because an existing thread would not block the signal.
///
/// # Errors
/// The child has failed, and has said why. The task then starts again, with a new briefing.
pub fn run() -> Result<Infallible, Failure> {
    let broken = |error: io::Error| Failure::error(task::CANNOT).caused_by(&error);
    let signals = File::from(syscall::signals(&[POLL_SIGNAL.into()]).map_err(broken)?);
    let briefing = task::prepare()?;
    let every = Duration::from_millis(briefing.source.every_ms);
    let rest_max = if briefing.is_signalled { every } else { REST_MAX };
    let listener = webhook::listen()?;
    let mut last = Polled::Not;
    let mut due = Instant::now();
    loop {
        let awaited = [Some(signals.as_fd()), listener.as_ref().map(TcpListener::as_fd)];
        let rest = due.saturating_duration_since(Instant::now()).min(rest_max);
        let woken = syscall::poll(awaited.map(|fd| Some((fd?, PollInterest::Read))), rest);
        let is_routine = woken.map_err(broken)? == [false; 2] && briefing.is_signalled;
        if syscall::next_signal(&signals).is_ok() {
            due = Instant::now();
        }
        let poll_in = due.saturating_duration_since(Instant::now());
        let status = work(Wake { poll_in, last, is_routine }, listener.as_ref()).map_err(broken)?;
        let Some(polled) = status.code().and_then(Polled::of_exit_code) else {
            return Err(Failure::error(format!("{}: {status}", task::CANNOT)));
        };
        if polled != Polled::Not {
            (last, due) = (polled, Instant::now() + spread(polled.pause(every)));
        }
        syscall::give_back_memory();
        thread::sleep(POLL_GAP);
    }
}

/// Runs `disco __follow` until it exits. The child gets the webhook's socket as its standard input.
fn work(wake: Wake, listener: Option<&TcpListener>) -> io::Result<ExitStatus> {
    let socket = listener.map(TcpListener::try_clone).transpose()?;
    Command::new("/proc/self/exe")
        .arg0("disco")
        .arg("__follow")
        .args(wake.arguments())
        .stdin(socket.map_or(Stdio::null(), |socket| OwnedFd::from(socket).into()))
        .status()
}

/// Adds jitter: shortens the pause by up to a tenth, so that tasks which start together do not poll
/// together.
fn spread(pause: Duration) -> Duration {
    let [chance] = disco_pki::random_bytes();
    pause - pause / 2560 * u32::from(chance)
}
