//! The webhook that a git host calls after a push, for a project that Disco deploys from git.
//!
//! The cluster's reverse proxy forwards the request to this process. A call means only "poll the
//! repository now", so its body is ignored.

use crate::{terminal::message::Failure, web};
use async_channel::{Receiver, Sender};
use async_io::Async;
use disco_model::{
    network::public::PublicName,
    projects::{deploy::WEBHOOK_VARIABLE, project::ProjectName},
};
use disco_pki::sha256;
use http_body_util::BodyExt as _;
use hyper::{Request, StatusCode, body::Incoming, server::conn::http1, service::service_fn};
use proto::{HyperIo, SmolTimer, Spawner, with_timeout};
use std::{
    convert::Infallible,
    env, io,
    net::{Ipv4Addr, TcpListener},
    os::fd::AsFd as _,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

const CONNECTIONS_MAX: usize = 64;
const CALL_MAX: Duration = Duration::from_secs(10);

/// Opens the TCP port on which the deploy's webhook is called. Returns `None` if the deploy has no
/// webhook.
///
/// # Errors
/// The port cannot be opened.
pub fn listen() -> Result<Option<TcpListener>, Failure> {
    if env::var_os(WEBHOOK_VARIABLE).is_none() {
        return Ok(None);
    }
    let host = env::var("DISCO_ADDRESS").unwrap_or_default();
    let port = env::var("PORT").ok().and_then(|port| port.parse().ok()).unwrap_or(0);

    // Fall back to all interfaces: a node behind NAT does not have the address by which others know
    // it.
    TcpListener::bind((host.trim_matches(['[', ']']), port))
        .or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))
        .map(Some)
        .map_err(no_port)
}

fn no_port(error: io::Error) -> Failure {
    Failure::error("cannot open the port of the webhook").caused_by(&error)
}

pub struct Webhook {
    poll_sender: Sender<()>,
    poll_receiver: Receiver<()>,
    connections: Arc<AtomicUsize>,
}

impl Webhook {
    /// Starts answering webhook requests in the background, on the socket that the parent process
    /// has opened with [`listen`] and passed as standard input.
    ///
    /// Use [`Self::called`] on the result to wait for a valid request. If the project has no
    /// webhook, nothing is started, and that wait never ends.
    ///
    /// # Errors
    /// The socket cannot be used.
    pub fn serve(project: &ProjectName, spawner: &Spawner) -> Result<Webhook, Failure> {
        // Each valid request asks for a poll through this channel. One pending poll is enough.
        let (poll_sender, poll_receiver) = async_channel::bounded(1);
        let webhook = Webhook { poll_sender, poll_receiver, connections: Arc::default() };
        let Ok(secret) = env::var(WEBHOOK_VARIABLE) else { return Ok(webhook) };

        // The secret is part of the URL's path. Compare digests of the path, so that timing reveals
        // nothing about it.
        let expected_digest =
            sha256(format!("{}/{}", PublicName::webhook(project).path, secret.trim()).as_bytes());
        let socket = io::stdin().as_fd().try_clone_to_owned();
        let listener = socket.map(TcpListener::from).and_then(Async::new).map_err(no_port)?;
        let (poll_sender, connections) = (webhook.poll_sender.clone(), webhook.connections.clone());

        // Count the open connections, so that the process does not exit in the middle of a call.
        let serve_connection = move |stream| {
            let (poll_sender, connections) = (poll_sender.clone(), connections.clone());
            connections.fetch_add(1, Relaxed);
            let service =
                service_fn(move |request| answer(request, expected_digest, poll_sender.clone()));
            let served = http1::Builder::new()
                .timer(SmolTimer)
                .keep_alive(false)
                .serve_connection(HyperIo::new(stream), service);
            async move {
                drop(with_timeout(CALL_MAX, served).await);
                connections.fetch_sub(1, Relaxed);
            }
        };
        let task_spawner = spawner.clone();
        spawner
            .0
            .spawn(async move {
                web::accept_each(listener, &task_spawner, CONNECTIONS_MAX, serve_connection).await
            })
            .detach();
        Ok(webhook)
    }

    /// Waits for a call with the secret.
    pub async fn called(&self) {
        // The channel cannot close, because `self` holds a sender.
        self.poll_receiver.recv().await.expect("`caller` lives");
    }

    /// Returns whether no call is pending or being answered, so that the process may exit.
    /// Connections that it has not accepted yet stay queued in the socket, which the parent process
    /// keeps open.
    pub fn is_idle(&self) -> bool {
        self.poll_receiver.is_empty() && self.connections.load(Relaxed) == 0
    }
}

/// Answers one webhook request. If its path has the SHA-256 `expected_digest`, and so contains the
/// secret, requests a poll through `poll_sender`. The body is ignored.
async fn answer(
    mut request: Request<Incoming>,
    expected_digest: [u8; 32],
    poll_sender: Sender<()>,
) -> Result<web::Answer, Infallible> {
    let has_secret = sha256(request.uri().path().as_bytes()) == expected_digest;
    // Closing a connection with unread data would reset it, and lose the answer.
    while let Some(Ok(_)) = request.body_mut().frame().await {}
    if !has_secret {
        return Ok(web::text(StatusCode::NOT_FOUND, "nothing is public here\n"));
    }
    // If the channel is full, a poll is due already.
    let _ = poll_sender.try_send(());
    Ok(web::text(StatusCode::ACCEPTED, "looking for a new commit\n"))
}
