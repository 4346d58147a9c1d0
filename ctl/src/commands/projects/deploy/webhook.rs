//! Answers the webhook of a deploy, which the ingress passes on. A call means only "poll now", so
//! its body is not looked at.

use crate::{terminal::message::Failure, web};
use async_channel::Sender;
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
    env,
    net::{Ipv4Addr, TcpListener},
    time::Duration,
};

const CONNECTIONS_MAX: usize = 64;
const CALL_MAX: Duration = Duration::from_secs(10);

/// Does nothing if the deploy has no webhook.
///
/// # Errors
/// The port cannot be opened.
pub fn serve(project: &ProjectName, spawner: &Spawner, calls: Sender<()>) -> Result<(), Failure> {
    let Ok(secret) = env::var(WEBHOOK_VARIABLE) else { return Ok(()) };
    // The time that it takes to compare digests says nothing about the secret.
    let expected =
        sha256(format!("{}/{}", PublicName::webhook(project).path, secret.trim()).as_bytes());
    let host = env::var("DISCO_ADDRESS").unwrap_or_default();
    let port = env::var("PORT").ok().and_then(|port| port.parse().ok()).unwrap_or(0);
    // A node behind a router does not have the address by which others know it.
    let listener = TcpListener::bind((host.trim_matches(['[', ']']), port))
        .or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)));
    let listener = listener
        .and_then(async_io::Async::new)
        .map_err(|e| Failure::error("cannot open the port of the webhook").caused_by(&e))?;
    let carry = move |stream| {
        let calls = calls.clone();
        let service = service_fn(move |request| answer(request, expected, calls.clone()));
        let served = http1::Builder::new()
            .timer(SmolTimer)
            .keep_alive(false)
            .serve_connection(HyperIo(stream), service);
        async move { drop(with_timeout(CALL_MAX, served).await) }
    };
    let own = spawner.clone();
    spawner
        .0
        .spawn(async move { web::accept_each(listener, &own, CONNECTIONS_MAX, carry).await })
        .detach();
    Ok(())
}

async fn answer(
    mut request: Request<Incoming>,
    expected: [u8; 32],
    calls: Sender<()>,
) -> Result<web::Answer, Infallible> {
    let is_known = sha256(request.uri().path().as_bytes()) == expected;
    // Closing a connection with unread data would reset it, and lose the answer.
    while let Some(Ok(_)) = request.body_mut().frame().await {}
    if !is_known {
        return Ok(web::text(StatusCode::NOT_FOUND, "nothing is public here\n"));
    }
    // If the channel is full, a poll is due already.
    let _ = calls.try_send(());
    Ok(web::text(StatusCode::ACCEPTED, "looking for a new commit\n"))
}
