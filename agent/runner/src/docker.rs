//! Sends a fixed set of GET requests to Docker. Access to Docker's socket is equivalent to root. So
//! the runner, Disco's privileged process, sends the requests, and Disco's unprivileged daemon gets
//! only the responses.

use disco_model::services::{docker::DockerQuery, runner::LinkAnswer};
use disco_os::{frame, resident};
use futures_lite::{AsyncReadExt, AsyncWriteExt, FutureExt};
use smol::Async;
use std::{io, os::unix::net::UnixStream, path::Path};

const HEAD_BYTES_MAX: usize = 8192;
/// The events that change Docker's list of containers. Others are filtered out, because health
/// checks cause a steady flow of them.
const EVENTS: [&str; 9] =
    ["create", "start", "die", "destroy", "rename", "pause", "unpause", "connect", "disconnect"];

/// Sends `query` to the Docker daemon at `socket`, and returns the connection, positioned at the
/// start of the response's body. The body ends when the connection closes. There is no time limit.
///
/// # Errors
/// No Docker is at the socket, or it refuses.
pub async fn ask(socket: &Path, query: DockerQuery) -> io::Result<Async<UnixStream>> {
    let path = match query {
        DockerQuery::Containers => "/containers/json?all=1".to_owned(),
        DockerQuery::Events => {
            // The filter is the URL-encoded form of `{"event":["create","start",…]}`.
            format!("/events?filters=%7B%22event%22:%5B%22{}%22%5D%7D", EVENTS.join("%22,%22"))
        }
    };
    read(socket, &path).await
}

/// Sends a GET request for `path`, which has no version prefix, to the Docker daemon at `socket`.
/// Returns the connection, positioned at the start of the response's body.
///
/// # Errors
/// No Docker is at the socket, or it refuses.
pub async fn read(socket: &Path, path: &str) -> io::Result<Async<UnixStream>> {
    // Docker drops old versions of its API, so ask which version it speaks.
    let (head, _) = get(socket, "/_ping").await?;
    let version = api_version(&head)
        .ok_or_else(|| io::Error::other("the program at this socket is not Docker"))?;
    let (_head, body) = get(socket, &format!("/v{version}{path}")).await?;
    Ok(body)
}

/// Returns the value of the `Api-Version` header, such as `1.47`, from the head of an HTTP
/// response.
fn api_version(head: &str) -> Option<&str> {
    let mut headers = head.lines().filter_map(|line| line.split_once(':'));
    let (_, value) = headers.find(|(name, _)| name.eq_ignore_ascii_case("api-version"))?;
    let version = value.trim();
    let is_valid = version.chars().all(|c| c.is_ascii_digit() || c == '.');
    is_valid.then_some(version)
}

/// Sends an HTTP GET request for `path` to the Unix `socket`. Returns the response's header, and
/// the connection from which to read the body. Fails unless the status is 200.
async fn get(socket: &Path, path: &str) -> io::Result<(String, Async<UnixStream>)> {
    let mut stream = resident::connect(socket).await?;
    // An answer to HTTP/1.0 has no chunks.
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: docker\r\n\r\n").as_bytes()).await?;

    // Read one byte at a time, so that none of the body is consumed.
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == HEAD_BYTES_MAX || stream.read(&mut byte).await? == 0 {
            return Err(io::Error::other("it did not send an HTTP response"));
        }
        head.extend(byte);
    }
    let head = String::from_utf8_lossy(&head).into_owned();
    // The status is the second word, as in `HTTP/1.0 200 OK`.
    let status_text = head.split_whitespace().nth(1).unwrap_or_default();
    match status_text.parse::<u16>().unwrap_or(0) {
        200 => Ok((head, stream)),
        status => Err(io::Error::other(format!("it answers with the HTTP status {status}"))),
    }
}

/// Sends `query` to Docker's `socket` on behalf of Disco's `daemon`, which may lack access to it.
/// Answers `Done` followed by the raw response body, or `Refused`. Returns when either side closes
/// its connection.
pub(super) async fn serve(
    daemon: &Async<UnixStream>,
    socket: &Path,
    query: DockerQuery,
) -> io::Result<()> {
    let forward = async {
        match ask(socket, query).await {
            Ok(body) => {
                frame::send(&mut &*daemon, &LinkAnswer::Done).await?;
                futures_lite::io::copy(body, daemon).await.map(drop)
            }
            Err(error) => frame::send(&mut &*daemon, &LinkAnswer::Refused(error.to_string())).await,
        }
    };
    // The daemon sends nothing more, so this read ends only when it closes the connection.
    let daemon_closed = async { (&*daemon).read(&mut [0]).await.map(drop) };
    forward.or(daemon_closed).await
}
