//! While a service is being updated, waits until each new task has answered a first request.
//!
//! An open port does not prove that an app has started. For example, gunicorn opens its port first,
//! and exits seconds later if a worker cannot import the code. So the runner sends a request, and
//! the task is not ready until it has answered or the watch has timed out. The watch itself never
//! fails a task: if the program exits meanwhile, its restart policy applies as usual.

use super::probe;
use crate::{message::Message, tasks::exec::ExecTarget};
use async_channel::Sender;
use async_io::Timer;
use disco_model::{
    network::route_options::TaskProtocol,
    services::health::{ResponseWatch, RouteProbe},
};
use futures_lite::{AsyncReadExt, AsyncWriteExt, FutureExt};
use smol::{Async, Executor};
use std::{
    io,
    net::{Shutdown, TcpStream},
    time::{Duration, Instant},
};

/// If a connection is refused, or closed without a response, the pause before the next request
/// doubles from the first value to the second.
const RETRY_PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// How often the daemon is told that the task has not answered yet.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// The rest of a response is read for at most this long, and up to `DRAIN_BYTES_MAX`.
const DRAIN_MAX: Duration = Duration::from_secs(1);
const DRAIN_BYTES_MAX: u64 = 1 << 20;

/// The client's connection preface of HTTP/2, with an empty SETTINGS frame (RFC 9113, section 3.4).
const H2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Sends a request to each port on which a new task gets HTTP traffic from the ingress
/// (`watch.routes`). Waits until one request is answered, or the time allowed by `watch` is up.
/// Meanwhile, tells the runner's main loop regularly that the task is not ready yet.
///
/// `started` is when the task's process started. Returns `None` if the wait was cancelled because
/// the runner is being upgraded.
pub(super) async fn wait(
    watch: &ResponseWatch,
    started: Instant,
    target: ExecTarget,
    messages: &Sender<Message>,
    spawner: &Executor<'static>,
) -> Option<()> {
    let startup_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    let has_restarted = target.task.restarts > 0;
    let timeout = Duration::from_millis(watch.timeout_ms(startup_ms, has_restarted));

    // Dropping these tasks closes the connections that are still waiting.
    let (sender, responses) = async_channel::bounded(1);
    let mut requests = Vec::new();
    for route in &watch.routes {
        let (route, target, sender) = (route.clone(), target.clone(), sender.clone());
        requests.push(spawner.spawn(async move {
            let _ = sender.try_send(request_until_answered(&route, &target).await);
        }));
    }

    let answered = async {
        if let Ok(stream) = responses.recv().await {
            spawner.spawn(drain(stream)).detach();
        }
        Some(())
    };
    let timed_out = async {
        Timer::after(timeout).await;
        Some(())
    };
    let cancelled = async {
        let runner_ending = &target.cancellation;
        let _ = runner_ending.recv().await;
        None
    };
    let progress = async {
        loop {
            Timer::after(PROGRESS_EVERY).await;
            let reason = "it has not answered its first request".to_owned();
            let _ = messages.send(Message::HealthChecked(target.task.number(), Some(reason))).await;
        }
    };
    answered.or(timed_out).or(cancelled).or(progress).await
}

/// Returns a connection on which a response has begun. A request stays open for as long as the task
/// keeps it open, so that a slow page runs only once.
async fn request_until_answered(route: &RouteProbe, target: &ExecTarget) -> Async<TcpStream> {
    let (mut pause, pause_max) = RETRY_PAUSES;
    loop {
        if let Ok(stream) = request(route, target.clone()).await {
            return stream;
        }
        Timer::after(pause).await;
        pause = (pause * 2).min(pause_max);
    }
}

/// Sends one request, and waits for the first byte of the response, whatever it is.
async fn request(route: &RouteProbe, target: ExecTarget) -> io::Result<Async<TcpStream>> {
    let (mut stream, address) = probe::connect_to_listener(target, route.port).await?;
    // The runner speaks neither HTTP/2 nor TLS, so it sends only the greeting of these protocols.
    let request = match route.protocol {
        TaskProtocol::Http => {
            let uses_public_host = true;
            let headers = probe::Headers::for_host(&route.host);
            headers.request(&route.path, address, uses_public_host).into_bytes()
        }
        TaskProtocol::H2c => H2_PREFACE.to_vec(),
        TaskProtocol::Https => client_hello(),
    };
    stream.write_all(&request).await?;
    stream.read_exact(&mut [0]).await?;
    if route.protocol != TaskProtocol::Http {
        // Otherwise the server would wait for what follows the greeting.
        let _ = stream.get_ref().shutdown(Shutdown::Write);
    }
    Ok(stream)
}

/// Reads the rest of a response. Closing a connection with unread data resets it, which many apps
/// log as an error.
async fn drain(stream: Async<TcpStream>) {
    let read = async {
        let _ =
            futures_lite::io::copy(stream.take(DRAIN_BYTES_MAX), futures_lite::io::sink()).await;
    };
    let timed_out = async {
        Timer::after(DRAIN_MAX).await;
    };
    read.or(timed_out).await
}

/// Returns a TLS record with a ClientHello for TLS 1.2 and 1.3 (RFC 8446, section 4.1.2). The
/// handshake is never completed, so the message needs no key and no random value.
fn client_hello() -> Vec<u8> {
    let with_length = |data: &[u8]| [&(data.len() as u16).to_be_bytes()[..], data].concat();
    let extension = |kind: u8, data: &[u8]| [vec![0, kind], with_length(data)].concat();
    let extensions = [
        // supported_groups: X25519 and P-256.
        extension(10, &with_length(&[0, 29, 0, 23])),
        // signature_algorithms: ECDSA, RSA-PSS and RSA-PKCS1, each with SHA-256.
        extension(13, &with_length(&[4, 3, 8, 4, 4, 1])),
        // supported_versions: 1.3 and 1.2.
        extension(43, &[4, 3, 4, 3, 3]),
        // key_share: none, so a server of TLS 1.3 answers with a HelloRetryRequest.
        extension(51, &with_length(&[])),
    ];
    let hello = [
        // The version 1.2, the random value, and an empty session id.
        vec![3, 3],
        vec![0; 32 + 1],
        // The cipher suites: AES-128-GCM for TLS 1.3, and for ECDHE with ECDSA or RSA.
        with_length(&[0x13, 0x01, 0xc0, 0x2b, 0xc0, 0x2f]),
        // No compression.
        vec![1, 0],
        with_length(&extensions.concat()),
    ];
    // The message type is 1, and its length has three bytes. The record type is 22.
    let handshake = [vec![1, 0], with_length(&hello.concat())].concat();
    [vec![22, 3, 1], with_length(&handshake)].concat()
}
