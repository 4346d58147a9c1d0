//! Asks the runner to replace its own program while the tasks keep running. The runner's side is in
//! `disco_runner::renewal`.

use disco_model::services::runner::{RenewResult, Request};
use disco_os::{digest::Digest, frame, helpers, resident};
use futures_lite::FutureExt;
use smol::Async;
use std::{
    env,
    io::{self, ErrorKind},
    os::unix::net::UnixStream,
    path::Path,
    time::Duration,
};

/// The time limit for replacing the program. In this time, the runner test-runs the new program,
/// and then the new program must find all tasks.
const ANSWERS_WITHIN: Duration = Duration::from_secs(60);
/// Like `ANSWERS_WITHIN`, if the program is first copied on an SD card.
const ADOPTS_WITHIN: Duration = Duration::from_secs(240);
/// The time limit for a request that needs no disk access.
const TELLS_WITHIN: Duration = Duration::from_secs(5);

/// The result of [`renew`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewOutcome {
    /// The runner has just switched to this program.
    Now,
    /// The runner was already running this program.
    Before,
    /// No runner listens on the socket.
    NoRunner,
}

/// Asks the runner that listens on `socket` to switch to the binary that this process runs, while
/// its tasks keep running. The outcome says when the runner got that binary: `Now`, or `Before`
/// this call.
///
/// `daemon_digest` returns the binary's digest. It may hash the file, so it runs on a helper
/// thread.
///
/// # Errors
/// The runner refuses, or it exits before it has taken over its tasks with the new binary.
pub async fn renew(
    socket: &Path,
    daemon_digest: impl FnOnce() -> io::Result<Digest> + Send + 'static,
) -> io::Result<RenewOutcome> {
    let Some(stream) = connect(socket).await? else { return Ok(RenewOutcome::NoRunner) };
    let daemon_digest = helpers::unblock(daemon_digest).await?;

    // Ask which binary the runner has. It may have to hash the file first, so allow plenty of time:
    // without an answer, it counts as outdated and is replaced.
    let is_up_to_date = matches!(
        runner_digest_within(ANSWERS_WITHIN, socket).await,
        Ok(Some(runner_digest)) if runner_digest == daemon_digest.as_str()
    );
    if is_up_to_date {
        return Ok(RenewOutcome::Before);
    }

    let path = env::current_exe()?.to_string_lossy().into_owned();
    request_renewal(&stream, &Request::Renew { program: path }, ANSWERS_WITHIN).await
}

/// Asks the runner of an installed device to switch to the daemon's stored program `digest`.
///
/// # Errors
/// As [`renew`].
pub(super) async fn adopt(socket: &Path, digest: &Digest) -> io::Result<RenewOutcome> {
    let Some(stream) = connect(socket).await? else { return Ok(RenewOutcome::NoRunner) };
    let request = Request::Adopt { sha256: digest.as_str().to_owned() };
    request_renewal(&stream, &request, ADOPTS_WITHIN).await
}

async fn request_renewal(
    mut stream: &Async<UnixStream>,
    request: &Request,
    time_limit: Duration,
) -> io::Result<RenewOutcome> {
    frame::send(&mut stream, request).await?;
    match in_time(time_limit, frame::receive(&mut stream)).await? {
        Some(RenewResult::Done) => Ok(RenewOutcome::Now),
        Some(RenewResult::Refused(reason)) => Err(io::Error::other(reason)),
        None => Err(io::Error::new(
            ErrorKind::UnexpectedEof,
            "the runner has exited, or it is too old to be replaced while tasks run",
        )),
    }
}

/// The SHA-256 of the runner's program, in hex. `None`: no runner listens on the socket.
///
/// # Errors
/// The runner does not answer, or does not know this request.
pub async fn program_of(socket: &Path) -> io::Result<Option<String>> {
    runner_digest_within(TELLS_WITHIN, socket).await
}

async fn runner_digest_within(limit: Duration, socket: &Path) -> io::Result<Option<String>> {
    let Some(stream) = connect(socket).await? else { return Ok(None) };
    frame::send(&mut &stream, &Request::Program).await?;
    in_time(limit, frame::receive(&mut &stream))
        .await?
        .ok_or_else(|| ErrorKind::UnexpectedEof.into())
        .map(Some)
}

async fn connect(socket: &Path) -> io::Result<Option<Async<UnixStream>>> {
    match resident::connect(socket).await {
        Err(error) if resident::is_absent(&error) => Ok(None),
        connected => connected.map(Some),
    }
}

async fn in_time<T>(limit: Duration, answer: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = async {
        async_io::Timer::after(limit).await;
        Err(io::Error::new(ErrorKind::TimedOut, format!("no answer within {} s", limit.as_secs())))
    };
    answer.or(late).await
}
